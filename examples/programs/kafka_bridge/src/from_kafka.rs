//! From Kafka to the store: each transaction of the store has records, and the positions behind them.

use std::collections::HashMap;
use std::time::{Duration, Instant};

use logstead::{
    CleanupPolicy, Delivery, ErrorKind, Header, ProducerConfig, Record, Store, Topic, TopicConfig,
    Transaction,
};
use rdkafka::Offset;
use rdkafka::consumer::Consumer;
use rdkafka::message::{BorrowedMessage, Message};

use crate::error::{Error, Result, cannot};
use crate::kafka::{self, Cluster, LARGEST_RECORD, Sees};
use crate::position::{self, Positions, key};
use crate::resume::{Pair, Route};
use crate::running::{Copied, Status, TRANSACTION, Tally, WAIT};
use crate::sides::{Fingerprint, KafkaTopic};
use crate::{Bridge, Direction};

/// How long a transaction waits for another record.
const PAUSE: Duration = Duration::from_millis(5);
/// The time between two looks at the partitions in Kafka and their ends.
const LOOK: Duration = Duration::from_secs(1);

pub(crate) fn copy(bridge: &Bridge, status: &Status) -> Result<Copied> {
    match run(bridge, status) {
        Err(Error::Store(error)) if matches!(error.kind(), ErrorKind::ProducerFenced { .. }) => {
            Err(Error::Replaced { name: bridge.name.clone() })
        }
        copied => copied,
    }
}

fn run(bridge: &Bridge, status: &Status) -> Result<Copied> {
    let cluster = Cluster::new(bridge, status)?;
    // Opened first, because this ends a transaction that is still open.
    let config = ProducerConfig::default().producer_name(&bridge.name);
    let producer = bridge
        .store
        .producer_with(config.max_request_size(LARGEST_RECORD).buffer_memory(2 * LARGEST_RECORD))?;
    let mut routes = open_routes(&cluster)?;
    commit(bridge, producer.begin()?, &mut routes)?;

    let consumer =
        kafka::consumer(bridge, &[("isolation.level", "read_committed"), ("enable.partition.eof", "false")])?;
    let starts =
        routes.iter().flat_map(|route| (0..).zip(&route.positions).map(|(p, at)| (route.name(), p, at.next)));
    kafka::assign(&consumer, starts)?;
    let failed = || cannot(format!("read {} in Kafka", bridge.from_kafka.join(", ")));
    let mut looked: Option<Instant> = None;
    loop {
        status.check_running()?;
        let stops_at_end = status.stops_at_end();
        let mut corrupt = None;
        let mut poll = |limit| match kafka::poll(&consumer, limit).map_err(|cause| failed()(cause)) {
            // The records before the batch are committed, so that continuing after it skips no other one. The consumer
            // must not be polled again, because it may go on after the batch.
            Err(error) if error.is_corrupt_batch() => {
                corrupt = Some(error);
                Ok(None)
            }
            polled => polled,
        };
        let first = poll(WAIT)?;
        let is_idle = first.is_none();
        let mut tally = Tally::new();
        let txn = producer.begin()?;
        let mut lasts = HashMap::new();
        let mut next = first;
        let mut refused = None;
        while let Some(message) = next {
            let delivery = match send(&txn, &message) {
                // The records before it are committed, so that continuing after it skips no other one.
                Err(cause) if is_of_record(&cause) => {
                    refused = Some((key(message.topic(), message.partition()), message.offset(), cause));
                    break;
                }
                sent => sent?,
            };
            tally.add(message.key(), message.payload());
            if let Some(route) = routes.iter().position(|route| route.name() == message.topic()) {
                lasts.insert((route, message.partition() as usize), (message, delivery));
            }
            let goes_on = tally.began.elapsed() < TRANSACTION;
            next = if goes_on { poll(PAUSE)? } else { None };
        }
        for ((route, partition), (message, delivery)) in lasts {
            routes[route].copied(partition, Fingerprint::in_kafka(&message), delivery.wait()?.offset);
        }
        // The position also passes markers and aborted records, so that retention may delete them.
        for at in consumer.position().map_err(failed())?.elements() {
            let route = routes.iter_mut().find(|route| route.name() == at.topic());
            if let (Some(route), Offset::Offset(next)) = (route, at.offset()) {
                let position = &mut route.positions[at.partition() as usize];
                let stop =
                    refused.as_ref().filter(|(partition, ..)| *partition == key(at.topic(), at.partition()));
                position.next = position.next.max(stop.map_or(next, |(_, offset, _)| *offset));
            }
        }
        let mut behind = None;
        if (stops_at_end && is_idle) || looked.is_none_or(|looked| looked.elapsed() >= LOOK) {
            behind = look(&cluster, &mut routes, is_idle)?;
            looked = Some(Instant::now());
            if behind.is_none() {
                return Ok(Copied::UntilChange);
            }
        }
        for route in &routes {
            if bridge.store.topic(route.name())?.id() != route.pair.topic.id() || !route.source_is_same()? {
                return Ok(Copied::UntilChange);
            }
        }
        commit(bridge, txn, &mut routes)?;
        status.committed(&tally, &routes);
        if let Some(behind) = behind {
            status.set_behind_kafka(behind);
        }
        if let Some((partition, offset, cause)) = refused {
            return Err(Error::Refused { partition, offset, cause });
        }
        if let Some(error) = corrupt {
            // This reads each partition alone at its position, so its error names the partition and the offset.
            look(&cluster, &mut routes, true)?;
            return Err(error);
        }
        if stops_at_end && is_idle && behind == Some(0) {
            return Ok(Copied::All);
        }
    }
}

fn open_routes<'c>(cluster: &'c Cluster<'c>) -> Result<Vec<Route<'c>>> {
    let bridge = cluster.bridge;
    let config = TopicConfig::keep_all().cleanup_policy(CleanupPolicy::COMPACT).index_keys(true).plain();
    open_topic(&bridge.store, &bridge.positions_topic(), 1, config)?;
    let open = |name: &'c String| {
        let partitions = cluster.count_partitions(name)?;
        if partitions == 0 {
            return Err(Error::Settings(format!("Kafka has no topic {name}")));
        }
        let topic = open_topic(&bridge.store, name, partitions as u32, bridge.new_topics.clone())?;
        let positions = Positions::in_store(bridge, (0..partitions).map(|partition| key(name, partition)))?;
        let pair = Pair::new(topic, KafkaTopic { cluster, name }, Direction::FromKafka);
        Route::new(bridge, pair, partitions, &positions)
    };
    bridge.from_kafka.iter().map(open).collect()
}

/// Returns the number of offsets that are not copied yet, or `None` if a topic has other partitions than it had, or ends
/// before a position.
fn look(cluster: &Cluster<'_>, routes: &mut [Route<'_>], is_idle: bool) -> Result<Option<u64>> {
    let mut behind = 0;
    for route in routes {
        let name = route.pair.kafka.name;
        if cluster.count_partitions(name)? as usize != route.positions.len() {
            return Ok(None);
        }
        for (partition, position) in (0..).zip(&mut route.positions) {
            let unread = position.next..cluster.offsets(Sees::Committed, name, partition)?.end;
            if unread.end < unread.start {
                return Ok(None);
            }
            if is_idle {
                // The consumer's position does not pass offsets at the end whose records compaction has removed.
                let mut next = unread.end;
                cluster.read(Sees::Committed, name, [(partition, unread.clone())].into(), |_| {
                    next = unread.start;
                    false
                })?;
                position.next = next;
            }
            behind += unread.end.abs_diff(position.next);
        }
    }
    Ok(Some(behind))
}

/// Adds the positions that have moved to the transaction, and commits it.
fn commit(bridge: &Bridge, txn: Transaction, routes: &mut [Route<'_>]) -> Result<()> {
    if routes.iter().any(Route::has_moved) {
        let topic = bridge.positions_topic();
        for (key, position) in routes.iter_mut().flat_map(Route::take_unsaved) {
            let (value, header) = position.encode();
            let headers = [Header { key: position::HEADER, value: Some(header.as_bytes()) }];
            txn.send(
                Record::to(&topic).partition(position::PARTITION).key(&key).value(&value).headers(&headers),
            )?;
        }
        txn.commit()?;
    }
    Ok(())
}

fn send(txn: &Transaction, message: &BorrowedMessage<'_>) -> logstead::Result<Delivery> {
    let Some(headers) = kafka::headers(message) else {
        return Err(ErrorKind::InvalidRecord { why: "the key of a header is not UTF-8" }.into());
    };
    let mut record = Record::to(message.topic()).partition(message.partition()).headers(&headers);
    record = record.timestamp_ms(message.timestamp().to_millis().unwrap_or(-1));
    if let Some(key) = message.key() {
        record = record.key(key);
    }
    if let Some(value) = message.payload() {
        record = record.value(value);
    }
    txn.send(record)
}

/// Returns true if the topic can never store the record.
fn is_of_record(error: &logstead::Error) -> bool {
    use ErrorKind::{InvalidRecord, InvalidTimestamp, RecordTooLarge};
    matches!(error.kind(), InvalidRecord { .. } | InvalidTimestamp { .. } | RecordTooLarge { .. })
}

/// Creates the topic if it is missing, and adds partitions if it has too few.
fn open_topic(store: &Store, name: &str, partitions: u32, config: TopicConfig) -> Result<Topic> {
    if !store.topic_names().iter().any(|known| known == name) {
        return Ok(store.create_topic(name, config.partitions(partitions))?);
    }
    let topic = store.topic(name)?;
    if topic.partitions() < partitions {
        store.update_topic(name, topic.config().partitions(partitions))?;
    }
    Ok(topic)
}
