//! The connection to the cluster: it creates clients with the user's settings, repeats requests while a broker is away,
//! creates topics, and reads ranges of offsets.

use std::collections::BTreeMap;
use std::ops::Range;
use std::panic::catch_unwind;
use std::sync::{Arc, Mutex};
use std::thread;
use std::time::{Duration, Instant};

use logstead::Header;
use rdkafka::admin::{
    AdminClient, AdminOptions, NewPartitions, NewTopic, ResourceSpecifier, TopicReplication,
};
use rdkafka::client::ClientContext;
use rdkafka::config::{ClientConfig, FromClientConfigAndContext, RDKafkaLogLevel};
use rdkafka::consumer::{BaseConsumer, Consumer, ConsumerContext};
use rdkafka::error::{KafkaError, KafkaResult, RDKafkaErrorCode as Code};
use rdkafka::message::{BorrowedMessage, Headers, Message};
use rdkafka::{Offset, TopicPartitionList};

use crate::Bridge;
use crate::error::{Error, Result, cannot, is_outage};
use crate::running::{Status, lock};

/// Kafka limits the compressed size of a batch. A record can be far larger.
pub(crate) const LARGEST_RECORD: usize = 64 << 20;

/// The longest time to wait for an answer of the cluster, before the bridge begins again with new clients.
pub(crate) const ANSWER: Duration = Duration::from_secs(60);

/// The longest time that one call of the client blocks. A bridge that is told to stop notices it between two calls.
pub(crate) const CALL: Duration = Duration::from_secs(5);

/// The time between two attempts of a request.
const PAUSE: Duration = Duration::from_millis(100);

pub(crate) struct Cluster<'b> {
    pub(crate) bridge: &'b Bridge,
    status: &'b Status,
    /// Reads committed records.
    committed: BaseConsumer<Log>,
    /// Reads all records, so that open transactions of others do not hold it up.
    uncommitted: BaseConsumer<Log>,
}

/// Which records a request is about.
#[derive(Clone, Copy)]
pub(crate) enum Sees {
    Committed,
    All,
}

impl<'b> Cluster<'b> {
    pub(crate) fn new(bridge: &'b Bridge, status: &'b Status) -> Result<Cluster<'b>> {
        // These consumers read short ranges, so they neither wait for more records nor fetch far ahead.
        let reader = |isolation| {
            let short = [
                ("fetch.wait.max.ms", "10"),
                ("queued.min.messages", "1000"),
                ("fetch.queue.backoff.ms", "10"),
            ];
            // With a rack they could read from a follower that lags, and take its end for the end of a range.
            let whole =
                [("enable.partition.eof", "true"), ("client.rack", ""), ("isolation.level", isolation)];
            consumer(bridge, &[short, whole].concat())
        };
        Ok(Cluster {
            bridge,
            status,
            committed: reader("read_committed")?,
            uncommitted: reader("read_uncommitted")?,
        })
    }

    fn reader(&self, sees: Sees) -> &BaseConsumer<Log> {
        match sees {
            Sees::Committed => &self.committed,
            Sees::All => &self.uncommitted,
        }
    }

    /// Makes a request, which is given its time limit, and repeats it during an outage.
    pub(crate) fn ask<T>(&self, doing: &str, request: impl Fn(Duration) -> KafkaResult<T>) -> Result<T> {
        let began = Instant::now();
        let mut limit = Duration::from_secs(1);
        loop {
            self.status.check_running()?;
            let cause = match request(limit) {
                Ok(answer) => return Ok(answer),
                Err(cause) => cause,
            };
            let has_ended = matches!(&cause, KafkaError::Transaction(error) if !error.is_retriable());
            let error = cannot(doing)(cause);
            if has_ended || !error.code().is_some_and(is_outage) || began.elapsed() > ANSWER {
                return Err(error);
            }
            // A refused password looks like an outage to the request. The client reports it as an event.
            for reader in [&self.committed, &self.uncommitted] {
                while reader.poll(PAUSE / 2).is_some() {}
                if let Some(why) = lock(&reader.context().refusal).take() {
                    return Err(Error::Settings(format!("cannot log in to Kafka: {why}")));
                }
            }
            if began.elapsed() > CALL / 2 {
                self.status.set_problem(self.bridge, error.to_string());
            }
            limit = CALL.min(2 * limit);
        }
    }

    /// Returns 0 if the topic does not exist.
    pub(crate) fn count_partitions(&self, topic: &str) -> Result<i32> {
        self.ask(&format!("find {topic} in Kafka"), |limit| {
            let found = self.committed.fetch_metadata(Some(topic), limit)?;
            let Some(found) = found.topics().first() else { return Ok(0) };
            match found.error().map(Code::from) {
                None => Ok(found.partitions().len() as i32),
                Some(Code::UnknownTopicOrPartition) => Ok(0),
                Some(code) => Err(KafkaError::MetadataFetch(code)),
            }
        })
    }

    /// Returns the offsets that can be read in a partition.
    pub(crate) fn offsets(&self, sees: Sees, topic: &str, partition: i32) -> Result<Range<i64>> {
        let doing = format!("find the end of {topic}-{partition} in Kafka");
        let (start, end) =
            self.ask(&doing, |limit| self.reader(sees).fetch_watermarks(topic, partition, limit))?;
        Ok(start..end)
    }

    /// Creates the topic if it is missing, and adds partitions if it has too few.
    pub(crate) fn open_topic(&self, name: &str, partitions: i32, settings: &[(&str, String)]) -> Result<()> {
        let found = self.count_partitions(name)?;
        if found >= partitions {
            return Ok(());
        }
        let admin = self.admin()?;
        let doing = format!("create {name} with {partitions} partitions in Kafka");
        self.ask(&doing, |limit| {
            let options = AdminOptions::new().request_timeout(Some(limit));
            let done = if found == 0 {
                // -1 is the cluster's own default.
                let topic = NewTopic::new(name, partitions, TopicReplication::Fixed(-1));
                let topic = settings.iter().fold(topic, |topic, (name, value)| topic.set(name, value));
                pollster::block_on(admin.create_topics([&topic], &options))?
            } else {
                pollster::block_on(
                    admin.create_partitions([&NewPartitions::new(name, partitions as usize)], &options),
                )?
            };
            match done.into_iter().find_map(|topic| topic.err()) {
                // An earlier attempt may have done it.
                None | Some((_, Code::TopicAlreadyExists)) => Ok(()),
                Some((_, Code::InvalidPartitions)) if found > 0 => Ok(()),
                Some((_, code)) => Err(KafkaError::AdminOp(code)),
            }
        })?;
        let began = Instant::now();
        while self.count_partitions(name)? < partitions {
            if began.elapsed() > ANSWER {
                return Err(cannot(doing)(KafkaError::AdminOp(Code::OperationTimedOut)));
            }
            thread::sleep(PAUSE / 5);
        }
        Ok(())
    }

    /// Returns `None` if the account may not read the topic's settings.
    pub(crate) fn is_compacted(&self, topic: &str) -> Result<Option<bool>> {
        Ok(self.setting(topic, "cleanup.policy")?.map(|policy| policy.contains("compact")))
    }

    /// Returns `None` if the account may not read the topic's settings.
    pub(crate) fn setting(&self, topic: &str, name: &str) -> Result<Option<String>> {
        let admin = self.admin()?;
        self.ask(&format!("read the settings of {topic} in Kafka"), |limit| {
            let options = AdminOptions::new().request_timeout(Some(limit));
            let found =
                pollster::block_on(admin.describe_configs([&ResourceSpecifier::Topic(topic)], &options))?;
            match found.into_iter().next() {
                Some(Ok(settings)) => Ok(settings.get(name).and_then(|setting| setting.value.clone())),
                Some(Err(Code::TopicAuthorizationFailed)) | None => Ok(None),
                Some(Err(code)) => Err(KafkaError::AdminOp(code)),
            }
        })
    }

    fn admin(&self) -> Result<AdminClient<Log>> {
        client(self.bridge, &[], &[], Log::new(self.bridge))
    }

    /// Passes the records at these offsets to `each`, by partition, until it returns false for the partition. The offsets
    /// must be within [`Cluster::offsets`].
    pub(crate) fn read(
        &self,
        sees: Sees,
        topic: &str,
        mut ranges: BTreeMap<i32, Range<i64>>,
        mut each: impl FnMut(&BorrowedMessage<'_>) -> bool,
    ) -> Result<()> {
        ranges.retain(|_, range| !range.is_empty());
        if ranges.is_empty() {
            return Ok(());
        }
        let reader = self.reader(sees);
        let place = match ranges.first_key_value() {
            Some((partition, range)) if ranges.len() == 1 => {
                format!("{topic}-{partition} from offset {}", range.start)
            }
            _ => topic.to_owned(),
        };
        let failed = || cannot(format!("read {place} in Kafka"));
        assign(reader, ranges.iter().map(|(partition, range)| (topic, *partition, range.start)))?;
        let mut heard = Instant::now();
        while !ranges.is_empty() {
            self.status.check_running()?;
            let ended = match poll(reader, PAUSE) {
                Ok(Some(message)) => {
                    let end = ranges.get(&message.partition()).map_or(0, |range| range.end);
                    let goes_on = message.offset() < end && each(&message) && message.offset() + 1 < end;
                    if goes_on { None } else { Some(message.partition()) }
                }
                Err(KafkaError::PartitionEOF(partition)) => Some(partition),
                Err(cause) => return Err(failed()(cause)),
                Ok(None) if heard.elapsed() < CALL => continue,
                Ok(None) => {
                    let error = failed()(KafkaError::MessageConsumption(Code::OperationTimedOut));
                    if heard.elapsed() > ANSWER {
                        return Err(error);
                    }
                    self.status.set_problem(self.bridge, error.to_string());
                    continue;
                }
            };
            heard = Instant::now();
            ended.and_then(|partition| ranges.remove(&partition));
        }
        reader.unassign().map_err(failed())
    }
}

/// Creates a client. The user's settings outrank `defaults`, and `needed` outranks them.
pub(crate) fn client<C: ClientContext, T: FromClientConfigAndContext<C>>(
    bridge: &Bridge,
    defaults: &[(&str, &str)],
    needed: &[(&str, &str)],
    context: C,
) -> Result<T> {
    let mut all = ClientConfig::new();
    // As in Kafka's own clients. librdkafka would wait up to 10 seconds after a broker is back.
    all.set("reconnect.backoff.max.ms", "1000");
    let own = bridge.settings.iter().map(|(name, value)| (name.as_str(), value.as_str()));
    for (name, value) in defaults.iter().copied().chain(own).chain(needed.iter().copied()) {
        all.set(name, value);
    }
    if all.get("bootstrap.servers").or(all.get("metadata.broker.list")).is_none_or(str::is_empty) {
        // Wrong settings are named first.
        all.create_native_config().map_err(cannot("create a client of Kafka"))?;
        return Err(Error::Settings("name the cluster with --set bootstrap.servers=HOST:PORT".to_owned()));
    }
    all.create_with_context(context).map_err(cannot("create a client of Kafka"))
}

/// Creates a consumer that never moves its position by itself.
pub(crate) fn consumer(bridge: &Bridge, needed: &[(&str, &str)]) -> Result<BaseConsumer<Log>> {
    let always = [("enable.auto.commit", "false"), ("auto.offset.reset", "error")];
    // A broker sends batches as they are on its disk, and the store would give corrupt bytes a valid checksum.
    let defaults = [("group.id", bridge.name.as_str()), ("check.crcs", "true")];
    client(bridge, &defaults, &[&always, needed].concat(), Log::new(bridge))
}

pub(crate) fn assign<'t>(
    consumer: &BaseConsumer<Log>,
    starts: impl IntoIterator<Item = (&'t str, i32, i64)>,
) -> Result<()> {
    let mut list = TopicPartitionList::new();
    let doing = "begin to read in Kafka";
    for (topic, partition, start) in starts {
        list.add_partition_offset(topic, partition, Offset::Offset(start)).map_err(cannot(doing))?;
    }
    consumer.assign(&list).map_err(cannot(doing))
}

/// Returns the next record. Lost connections are no error, because the client connects again. [`Cluster::ask`] notices
/// it if the login is refused.
pub(crate) fn poll(
    consumer: &BaseConsumer<Log>,
    limit: Duration,
) -> KafkaResult<Option<BorrowedMessage<'_>>> {
    match consumer.poll(limit).transpose() {
        Err(KafkaError::MessageConsumption(code)) if is_outage(code) || code == Code::Authentication => {
            Ok(None)
        }
        polled => polled,
    }
}

/// Returns the headers of a record, or `None` if the key of one is not UTF-8.
pub(crate) fn headers<'m>(message: &'m BorrowedMessage<'_>) -> Option<Vec<Header<'m>>> {
    let headers = message.headers().into_iter().flat_map(Headers::iter);
    let headers = headers.map(|header| Header { key: header.key, value: header.value });
    // The client panics at such a key, and has no safe call that returns its bytes.
    catch_unwind(|| headers.collect()).ok()
}

/// Passes on the errors that librdkafka logs, such as a refused connection.
pub(crate) struct Log {
    notify: Arc<dyn Fn(&str) + Send + Sync>,
    /// Why a broker has refused the password, or the client has refused a broker's certificate.
    refusal: Mutex<Option<String>>,
}

impl Log {
    pub(crate) fn new(bridge: &Bridge) -> Log {
        Log { notify: Arc::clone(&bridge.notify), refusal: Mutex::default() }
    }
}

impl ClientContext for Log {
    fn log(&self, level: RDKafkaLogLevel, _: &str, message: &str) {
        if (level as i32) <= RDKafkaLogLevel::Error as i32 {
            (self.notify)(&format!("kafka: {message}"));
        }
    }

    fn error(&self, error: KafkaError, reason: &str) {
        let is_refusal = match error.rdkafka_error_code() {
            // The client's own errors, such as a connection that broke during the login, begin with "Local".
            Some(Code::Authentication) => !reason.contains("Local: "),
            Some(Code::SSL) => reason.contains("certificate verify failed"),
            _ => false,
        };
        if is_refusal {
            *lock(&self.refusal) = Some(reason.to_owned());
        }
    }
}

impl ConsumerContext for Log {}
