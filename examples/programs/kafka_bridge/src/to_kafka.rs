//! From the store to Kafka: each Kafka transaction has records, and the positions behind them.

use std::collections::HashMap;
use std::sync::Mutex;
use std::thread;
use std::time::{Duration, Instant, SystemTime};

use logstead::{AutoOffsetReset, ConsumerConfig, IsolationLevel, RecordRef, Records, Topic};
use rdkafka::client::ClientContext;
use rdkafka::config::RDKafkaLogLevel;
use rdkafka::error::{KafkaError, RDKafkaErrorCode as Code};
use rdkafka::message::{DeliveryResult, Header, Message, OwnedHeaders};
use rdkafka::producer::{BaseRecord, Producer, ProducerContext, ThreadedProducer};

use crate::error::{Error, Result, cannot, is_fenced};
use crate::kafka::{self, CALL, Cluster, LARGEST_RECORD, Log};
use crate::position::{self, Positions};
use crate::resume::{Pair, Route};
use crate::running::{Copied, Status, TRANSACTION, Tally, WAIT, lock};
use crate::sides::{Fingerprint, KafkaTopic};
use crate::{Bridge, Direction};

/// The settings of a topic that matter for what its copy in Kafka accepts and keeps.
const SHARED_SETTINGS: [&str; 7] = [
    "cleanup.policy",
    "delete.retention.ms",
    "max.message.bytes",
    "message.timestamp.after.max.ms",
    "min.compaction.lag.ms",
    "retention.bytes",
    "retention.ms",
];

/// Kafka's default of `retention.ms`. A copy gets it if the program has not set one, so that it cannot fill a cluster.
const KAFKA_RETENTION: Duration = Duration::from_secs(7 * 24 * 3_600);

/// The time between two looks at the producer's queue.
const PAUSE: Duration = Duration::from_millis(1);

/// Where a record goes: the index of its route, and its partition.
type Place = (usize, usize);

pub(crate) fn copy(bridge: &Bridge, status: &Status) -> Result<Copied> {
    let topics = bridge.to_kafka.iter().map(|name| bridge.store.topic(name));
    let topics = topics.collect::<logstead::Result<Vec<_>>>()?;
    let cluster = Cluster::new(bridge, status)?;
    cluster.open_topic(&bridge.positions_topic(), 1, &[("cleanup.policy", "compact".to_owned())])?;
    if cluster.is_compacted(&bridge.positions_topic())? == Some(false) {
        let why = "or retention can delete the positions, and records are copied again";
        (bridge.notify)(&format!(
            "Give {} in Kafka cleanup.policy=compact, {why}.",
            bridge.positions_topic()
        ));
    }
    let positions = Positions::in_kafka(&cluster)?;
    let mut pairs = Vec::new();
    for topic in &topics {
        let pair = Pair::new(
            topic.clone(),
            KafkaTopic { cluster: &cluster, name: topic.name() },
            Direction::ToKafka,
        );
        pair.check_owner(bridge, &positions)?;
        let partitions = topic.partitions() as i32;
        open_copy(&cluster, topic, partitions)?;
        pairs.push((pair, partitions));
    }
    let mut sender = Sender::new(&cluster, status, &topics)?;
    let copied = run(&mut sender, pairs);
    sender.end(copied)
}

/// Creates the topic in Kafka if it is missing, and adds partitions if it has too few.
fn open_copy(cluster: &Cluster<'_>, topic: &Topic, partitions: i32) -> Result<()> {
    let config = topic.config();
    let config = if config.is_set("retention.ms") { config } else { config.retention(KAFKA_RETENTION) };
    let mut settings = config.properties();
    settings.retain(|(name, _)| SHARED_SETTINGS.contains(name));
    match cluster.open_topic(topic.name(), partitions, &settings) {
        // Kafka before 3.6 does not know this setting, and by default takes every timestamp. Kafka 4 needs it, or it
        // refuses records that are more than an hour ahead.
        Err(error) if error.code() == Some(Code::InvalidConfig) => {
            settings.retain(|(name, _)| *name != "message.timestamp.after.max.ms");
            cluster.open_topic(topic.name(), partitions, &settings)
        }
        opened => opened,
    }
}

fn run(sender: &mut Sender<'_>, pairs: Vec<(Pair<'_>, i32)>) -> Result<Copied> {
    let cluster = sender.cluster;
    let status = sender.status;
    let bridge = sender.cluster.bridge;
    // This aborts a transaction that an earlier run has left open, and stops that run if it is still alive. So the
    // positions that are read next are final.
    cluster.ask("begin to write to Kafka", |limit| sender.producer.init_transactions(limit))?;
    let positions = Positions::in_kafka(cluster)?;
    let routes = pairs.into_iter().map(|(pair, partitions)| Route::new(bridge, pair, partitions, &positions));
    let mut routes = routes.collect::<Result<Vec<_>>>()?;
    sender.commit(&Tally::new(), &mut routes)?;

    let config = ConsumerConfig::default()
        .isolation_level(IsolationLevel::ReadCommitted)
        .keep_key_order(false)
        .max_poll_records(5_000);
    let mut consumer = bridge.store.consumer_with(config.auto_offset_reset(AutoOffsetReset::None))?;
    consumer.assign(
        routes.iter().flat_map(|route| (0..route.positions.len() as i32).map(|p| (route.name(), p))),
    )?;
    for route in &routes {
        for (partition, position) in (0..).zip(&route.positions) {
            consumer.seek(route.name(), partition, position.next)?;
        }
    }
    loop {
        status.check_running()?;
        let stops_at_end = status.stops_at_end();
        let mut records = consumer.poll(if stops_at_end { PAUSE } else { WAIT })?;
        let mut tally = Tally::new();
        let mut lasts = HashMap::new();
        let was_idle = records.is_empty();
        while !records.is_empty() {
            for (topic, partition, records) in records.by_partition() {
                let Some(route) = routes.iter().position(|route| route.name() == topic) else { continue };
                let mut last = None;
                for record in records {
                    sender.send(to_kafka(&record, route))?;
                    tally.add(record.key(), record.value());
                    last = Some(record);
                }
                lasts.extend(last.map(|last| ((route, partition as usize), Fingerprint::in_store(&last))));
            }
            let goes_on = tally.began.elapsed() < TRANSACTION;
            records = if goes_on { consumer.poll(Duration::ZERO)? } else { Records::default() };
        }
        for ((route, partition), (first, last)) in sender.delivered()? {
            let Some(original) = lasts.get(&(route, partition)) else { continue };
            if first < routes[route].positions[partition].evidence.target_end {
                return Ok(Copied::UntilChange);
            }
            routes[route].copied(partition, *original, last);
        }
        for route in &mut routes {
            let now = bridge.store.topic(route.name())?;
            // The position also passes markers and aborted records, so that retention may delete them.
            for (partition, position) in (0..).zip(&mut route.positions) {
                position.next = consumer.position(now.name(), partition)?;
            }
            let is_same =
                now.id() == route.pair.topic.id() && now.partitions() as usize == route.positions.len();
            if !is_same || !route.source_is_same()? {
                return Ok(Copied::UntilChange);
            }
        }
        sender.commit(&tally, &mut routes)?;
        if stops_at_end && was_idle && consumer.is_caught_up()? {
            return Ok(Copied::All);
        }
    }
}

/// Returns the number of offsets from these positions, by topic and partition, to the ends in the store.
pub(crate) fn behind(bridge: &Bridge, next: &HashMap<String, Vec<i64>>) -> logstead::Result<u64> {
    let mut behind = 0;
    for (topic, next) in next {
        let topic = bridge.store.topic(topic)?;
        for partition in 0..topic.partitions() {
            let end = topic.partition(partition as i32)?.last_stable_offset()?;
            // A partition without a position is new.
            behind += u64::try_from(end - next.get(partition as usize).unwrap_or(&0)).unwrap_or(0);
        }
    }
    Ok(behind)
}

fn to_kafka<'r>(record: &RecordRef<'r>, route: usize) -> BaseRecord<'r, [u8], [u8], usize> {
    // librdkafka replaces the timestamp 0 by the current time.
    let timestamp = if record.timestamp_ms() == 0 { 1 } else { record.timestamp_ms() };
    let mut copy =
        BaseRecord::with_opaque_to(record.topic(), route).partition(record.partition()).timestamp(timestamp);
    copy.key = record.key();
    copy.payload = record.value();
    if !record.headers().is_empty() {
        let mut headers = OwnedHeaders::new_with_capacity(record.headers().len());
        for header in record.headers().iter() {
            headers = headers.insert(Header { key: header.key, value: header.value });
        }
        copy.headers = Some(headers);
    }
    copy
}

/// The transactional producer.
struct Sender<'c> {
    cluster: &'c Cluster<'c>,
    status: &'c Status,
    producer: ThreadedProducer<Reports>,
    /// The number of records since [`Sender::delivered`].
    sent: usize,
    /// When the open transaction began. Only the system clock counts the time while the machine is suspended.
    open_since: Option<(Instant, SystemTime)>,
}

impl<'c> Sender<'c> {
    fn new(cluster: &'c Cluster<'c>, status: &'c Status, topics: &[Topic]) -> Result<Sender<'c>> {
        let bridge = cluster.bridge;
        let settings = topics.iter().flat_map(|topic| topic.config().properties());
        let in_store = settings.filter(|(name, _)| *name == "max.message.bytes").map(|(_, limit)| limit);
        let in_kafka = topics.iter().map(|topic| cluster.setting(topic.name(), "max.message.bytes"));
        let in_kafka = in_kafka.collect::<Result<Vec<_>>>()?.into_iter().flatten();
        let limits = in_store.chain(in_kafka).filter_map(|limit| limit.parse().ok());
        // A batch must fit into every topic, and the client must take every record that a topic can have.
        let (batch, record) = limits
            .fold((1_000_000, LARGEST_RECORD), |(batch, record): (usize, usize), limit| {
                (batch.min(limit), record.max(limit).min(1_000_000_000))
            });
        let [batch, queue, record] = [batch, record.div_ceil(1_024), record].map(|size| size.to_string());
        let defaults = [
            ("linger.ms", "20"),
            ("batch.size", &batch),
            ("message.max.bytes", &record),
            ("queue.buffering.max.kbytes", &queue),
        ];
        let needed = [("transactional.id", bridge.name.as_str()), ("delivery.report.only.error", "false")];
        let reports = Reports { log: Log::new(bridge), delivered: Mutex::default() };
        let producer = kafka::client(bridge, &defaults, &needed, reports)?;
        Ok(Sender { cluster, status, producer, sent: 0, open_since: None })
    }

    /// Puts the record into the producer's queue, and waits while that is full. Begins a transaction if none is open.
    fn send(&mut self, mut record: BaseRecord<'_, [u8], [u8], usize>) -> Result<()> {
        if self.open_since.is_none() {
            self.producer.begin_transaction().map_err(cannot("begin a transaction in Kafka"))?;
            self.open_since = Some((Instant::now(), SystemTime::now()));
        }
        let mut was_empty = false;
        while let Err((cause, back)) = self.producer.send(record) {
            // An empty queue that has no room for the record will never have any.
            if cause.rdkafka_error_code() != Some(Code::QueueFull) || was_empty {
                return Err(cannot(format!("write a record to {} in Kafka", back.topic))(cause));
            }
            self.pause()?;
            record = back;
            was_empty = self.producer.in_flight_count() == 0;
        }
        self.sent += 1;
        Ok(())
    }

    /// Waits until the cluster has all records that were sent. Returns the first and the last offset in each place.
    fn delivered(&mut self) -> Result<HashMap<Place, (i64, i64)>> {
        loop {
            let mut delivered = lock(&self.producer.context().delivered);
            if delivered.count == self.sent && delivered.failure.is_none() {
                self.sent = 0;
                return Ok(std::mem::take(&mut *delivered).offsets);
            }
            drop(delivered);
            self.pause()?;
        }
    }

    /// Waits a moment for the cluster. The client gives a record up after `transaction.timeout.ms`.
    fn pause(&self) -> Result<()> {
        self.status.check_running()?;
        if let Some(error) = &lock(&self.producer.context().delivered).failure {
            return Err(error.clone());
        }
        if self.open_since.is_some_and(|(since, _)| since.elapsed() > CALL) {
            self.status.set_problem(self.cluster.bridge, "Kafka does not confirm the records".to_owned());
        }
        thread::sleep(PAUSE);
        Ok(())
    }

    /// Adds the positions that have moved to the transaction, and commits it.
    fn commit(&mut self, tally: &Tally, routes: &mut [Route<'_>]) -> Result<()> {
        if routes.iter().any(Route::has_moved) {
            let topic = self.cluster.bridge.positions_topic();
            for (key, position) in routes.iter_mut().flat_map(Route::take_unsaved) {
                let (value, header) = position.encode();
                let headers =
                    OwnedHeaders::new().insert(Header { key: position::HEADER, value: Some(&header) });
                let record = BaseRecord::with_opaque_to(&topic, usize::MAX).partition(position::PARTITION);
                self.send(record.key(key.as_bytes()).payload(value.as_bytes()).headers(headers))?;
            }
            self.delivered()?;
            self.cluster
                .ask("commit a transaction in Kafka", |limit| self.producer.commit_transaction(limit))?;
            self.open_since = None;
        }
        self.status.committed(tally, routes);
        Ok(())
    }

    /// Returns an error if the open transaction has failed because the account may not write to one of its topics. The
    /// delivery reports then say only that the records were purged, as they do after temporary errors.
    fn denial(&self) -> Option<Error> {
        self.open_since?;
        // In an open transaction this call changes nothing, and returns the error with which that has failed.
        let cause = self.producer.begin_transaction().err()?;
        if cause.rdkafka_error_code() != Some(Code::TopicAuthorizationFailed) {
            return None;
        }
        let bridge = self.cluster.bridge;
        let doing =
            format!("write to {} or {} in Kafka", bridge.to_kafka.join(", "), bridge.positions_topic());
        Some(cannot(doing)(cause))
    }

    /// Aborts the open transaction, and finds the cause of an error.
    fn end(self, copied: Result<Copied>) -> Result<Copied> {
        let bridge = self.cluster.bridge;
        let refused = lock(&self.producer.context().delivered).failure.clone();
        let denial = self.denial();
        if self.open_since.is_some() {
            // Consumers of committed records wait for it. If this fails, the next run or the time-out aborts it.
            let _ = self.producer.abort_transaction(CALL);
        }
        let Err(error @ Error::Kafka { .. }) = copied else { return copied };
        if self.status.check_running().is_err() && error.code().is_none() {
            return Err(error);
        }
        // After the first failure the client refuses everything, with errors that do not name the cause.
        let fatal = self.producer.client().fatal_error();
        let fatal =
            fatal.map(|(code, why)| cannot(format!("write to Kafka ({why})"))(KafkaError::Global(code)));
        // A denial comes first, because the abort fails fatally if the broker has added no partition to the
        // transaction.
        let error = denial.or(fatal).or(refused).unwrap_or(error);
        let timeout = bridge.setting("transaction.timeout.ms").and_then(|ms| ms.parse().ok());
        let timeout = Duration::from_millis(timeout.unwrap_or(60_000));
        let has_timed_out = self
            .open_since
            .is_some_and(|(since, time)| since.elapsed().max(time.elapsed().unwrap_or_default()) >= timeout);
        if error.code().is_some_and(is_fenced) && !has_timed_out {
            return Err(Error::Replaced { name: bridge.name.clone() });
        }
        Err(error)
    }
}

/// Collects the producer's delivery reports. Each record has the index of its route.
struct Reports {
    log: Log,
    delivered: Mutex<Delivered>,
}

#[derive(Default)]
struct Delivered {
    count: usize,
    offsets: HashMap<Place, (i64, i64)>,
    /// The first error.
    failure: Option<Error>,
}

impl ClientContext for Reports {
    fn log(&self, level: RDKafkaLogLevel, facility: &str, message: &str) {
        self.log.log(level, facility, message);
    }

    fn error(&self, _: KafkaError, _: &str) {}
}

impl ProducerContext for Reports {
    type DeliveryOpaque = usize;

    fn delivery(&self, result: &DeliveryResult<'_>, route: usize) {
        let mut delivered = lock(&self.delivered);
        delivered.count += 1;
        match result {
            // A batch that the client has sent twice may be confirmed without offsets. Another attempt finds them.
            Ok(copy) if copy.offset() < 0 => {
                let cause = KafkaError::MessageProduction(Code::Outdated);
                delivered
                    .failure
                    .get_or_insert_with(|| cannot("learn the offsets of records in Kafka")(cause));
            }
            Ok(copy) => {
                let place = (route, copy.partition() as usize);
                let offset = copy.offset();
                let (first, last) = delivered.offsets.entry(place).or_insert((offset, offset));
                *first = offset.min(*first);
                *last = offset.max(*last);
            }
            Err((cause, copy)) => {
                let doing = || format!("write a record to {}-{} in Kafka", copy.topic(), copy.partition());
                delivered.failure.get_or_insert_with(|| cannot(doing())(cause.clone()));
            }
        }
    }
}
