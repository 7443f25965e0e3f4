//! The settings of a producer.

use std::fmt;
use std::time::Duration;

use siphasher::sip128::SipHasher24;

use super::{check, each_once, parse, parse_bool, to_ms, unknown};
use crate::base::error::Result;
use crate::base::limits::BATCH_BYTES_MAX;
use crate::base::sync::Arc;
use crate::base::types::{Acks, Compression, TopicName};

/// The settings of a [`Producer`](crate::Producer). Durations are rounded up to whole milliseconds.
///
/// ```
/// use logstead::{Acks, Compression, ProducerConfig};
///
/// let config = ProducerConfig::default().acks(Acks::Leader).compression(Compression::Lz4);
/// let config = config.linger(std::time::Duration::from_millis(20));
/// assert_ne!(config, ProducerConfig::default());
/// ```
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct ProducerConfig {
    pub(crate) acks: Acks,
    /// `None` enables it if `acks` allows it.
    enable_idempotence: Option<bool>,
    pub(crate) name: Option<Arc<str>>,
    pub(crate) compression: Compression,
    /// The compression levels that were set, by codec.
    levels: Levels,
    pub(crate) batch_size: usize,
    pub(crate) linger_ms: u64,
    pub(crate) buffer_memory: usize,
    pub(crate) max_block_ms: u64,
    pub(crate) max_request_size: usize,
    pub(crate) delivery_timeout_ms: u64,
    pub(crate) transaction_timeout_ms: u64,
    pub(crate) partitioner_ignore_keys: bool,
    /// Whether `send` refuses a record that is too large for its topic, instead of failing its batch later.
    pub(crate) checks_sizes: bool,
    /// How long a sender waits for free space in a queue, if that is not `max.block.ms`.
    pub(crate) space_wait_ms: Option<u64>,
    pub(crate) partitioner: Option<SharedPartitioner>,
}

/// The levels of the codecs that have levels.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
struct Levels {
    zstd: Option<i32>,
    gzip: Option<i32>,
    /// This level is validated but has no effect.
    lz4: Option<i32>,
}

/// Chooses partitions for records that do not name one.
///
/// The thread that calls `send` calls this, with no lock held. If the result is not a valid partition, `send`
/// returns an error.
pub trait Partitioner: Send + Sync {
    /// Returns the partition for a record, from 0 to `partitions` - 1.
    fn partition(&self, topic: &str, key: Option<&[u8]>, value: Option<&[u8]>, partitions: u32) -> i32;
}

/// A partitioner in a configuration. It is equal only to itself.
#[derive(Clone)]
pub(crate) struct SharedPartitioner(pub(crate) Arc<dyn Partitioner>);

impl PartialEq for SharedPartitioner {
    fn eq(&self, other: &Self) -> bool {
        Arc::ptr_eq(&self.0, &other.0)
    }
}

impl Eq for SharedPartitioner {}

impl fmt::Debug for SharedPartitioner {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("Partitioner")
    }
}

impl Default for ProducerConfig {
    fn default() -> Self {
        ProducerConfig {
            acks: Acks::All,
            enable_idempotence: None,
            name: None,
            compression: Compression::None,
            levels: Levels::default(),
            batch_size: 16_384,
            linger_ms: 5,
            buffer_memory: 8 << 20,
            max_block_ms: 60_000,
            max_request_size: 1 << 20,
            delivery_timeout_ms: 120_000,
            transaction_timeout_ms: 60_000,
            partitioner_ignore_keys: false,
            checks_sizes: false,
            space_wait_ms: None,
            partitioner: None,
        }
    }
}

impl ProducerConfig {
    /// `acks`: when a delivery counts as complete. Default [`Acks::All`].
    #[must_use]
    pub fn acks(mut self, acks: Acks) -> Self {
        self.acks = acks;
        self
    }

    /// `enable.idempotence`: whether each batch carries a producer id and a sequence number. With them the
    /// log detects duplicate and missing batches. Enabled by default with [`Acks::All`], and disabled
    /// otherwise, as in Kafka. Enabling it with another value of `acks` is an error.
    ///
    /// | the batch | result |
    /// |---|---|
    /// | continues where the last batch ended | It is appended. |
    /// | is one of the last five batches, sent again | Nothing is written. The delivery returns the original offsets. |
    /// | leaves a gap, or overlaps another batch | It is refused with `OutOfOrderSequence`. |
    /// | has an older epoch | It is refused with `InvalidProducerEpoch`. |
    ///
    /// A `Writer` keeps the batches that it could not append, and sends them again with the same numbers. A producer
    /// without a name has a random id of 62 bits, so opening one writes nothing.
    #[doc(alias = "enable.idempotence")]
    #[must_use]
    pub fn enable_idempotence(mut self, enable: bool) -> Self {
        self.enable_idempotence = Some(enable);
        self
    }

    /// Returns `true` if batches carry a producer id and a sequence number.
    pub(crate) fn is_idempotent(&self) -> bool {
        self.enable_idempotence.unwrap_or(self.acks == Acks::All)
    }

    /// `producer.name` (not in Kafka): identifies the producer across restarts of the program. A name has 1
    /// to 249 characters of `[a-zA-Z0-9._-]`. Default: no name.
    ///
    /// A store allows one producer per name at a time. Opening another one ends the earlier one, which then fails with
    /// [`ErrorKind::ProducerFenced`](crate::ErrorKind::ProducerFenced). The guide to [named
    /// producers](crate::guide::transactions#named-producers) describes what a name guarantees.
    ///
    /// ```
    /// # use logstead::{ProducerConfig, Record, Store, TopicConfig};
    /// # let store = Store::in_memory()?;
    /// # store.create_topic("orders", TopicConfig::default())?;
    /// let config = ProducerConfig::default().producer_name("import");
    /// store.producer_with(config.clone())?.send(Record::to("orders").value("2 apples"))?.wait()?;
    ///
    /// // After a restart, the producer knows how far it had come.
    /// assert_eq!(store.producer_with(config)?.last_offset("orders", 0)?, Some(0));
    /// # Ok::<(), logstead::Error>(())
    /// ```
    #[doc(alias = "idempotent producer", alias = "exactly-once")]
    #[doc(alias = "producer.name")]
    #[must_use]
    pub fn producer_name(mut self, name: &str) -> Self {
        self.name = Some(name.into());
        self
    }

    /// `transactional.id`: sets [`ProducerConfig::producer_name`] from any text that is not empty, as Kafka accepts
    /// it. A text that is a valid name is used as it is. Any other becomes a name that ends with a hash of the text.
    #[doc(alias = "transactional.id")]
    #[must_use]
    pub fn transactional_id(self, id: &str) -> Self {
        self.producer_name(&name_of_transactional_id(id))
    }

    /// `compression.type`: the codec for batches. Default none.
    #[doc(alias = "compression.type")]
    #[must_use]
    pub fn compression(mut self, compression: Compression) -> Self {
        self.compression = compression;
        self
    }

    /// `compression.zstd.level`: from -131,072 to 22. Default 3.
    #[doc(alias = "compression.zstd.level")]
    #[must_use]
    pub fn zstd_level(mut self, level: i32) -> Self {
        self.levels.zstd = Some(level);
        self
    }

    /// `compression.gzip.level`: from 1 to 9, or -1 for the default, which is 6.
    #[doc(alias = "compression.gzip.level")]
    #[must_use]
    pub fn gzip_level(mut self, level: i32) -> Self {
        self.levels.gzip = Some(level);
        self
    }

    /// `compression.lz4.level`: from 1 to 17, as in Kafka. It has no effect, because LZ4 has only one level
    /// here, the fast one.
    #[doc(alias = "compression.lz4.level")]
    #[must_use]
    pub fn lz4_level(mut self, level: i32) -> Self {
        self.levels.lz4 = Some(level);
        self
    }

    /// Returns the level that was set for a codec.
    pub(crate) fn level(&self, codec: Compression) -> Option<i32> {
        match codec {
            Compression::Zstd => self.levels.zstd,
            Compression::Gzip => self.levels.gzip,
            _ => None,
        }
    }

    /// `batch.size`: the size at which a batch is sent, in bytes and including its header. Default 16,384, at
    /// most 2 GiB - 1.
    ///
    /// A larger record gets a batch of its own. With 0, every record gets a batch of its own.
    #[doc(alias = "batch.size")]
    #[must_use]
    pub fn batch_size(mut self, bytes: usize) -> Self {
        self.batch_size = bytes;
        self
    }

    /// `linger.ms`: how long a batch that is not full waits for more records. Default 5 ms, as in Kafka 4.
    ///
    /// Waiting for a delivery, flushing and closing send the batch at once.
    #[doc(alias = "linger.ms")]
    #[must_use]
    pub fn linger(mut self, duration: Duration) -> Self {
        self.linger_ms = to_ms(duration);
        self
    }

    /// `buffer.memory`: the maximum size of all batches that are not written yet or wait for the
    /// [delivery hook](crate::Producer::on_delivery), in bytes. It must be at least `batch.size`. Default 8 MiB.
    ///
    /// Kafka's default of 32 MiB allows for network delays. Here a batch waits only for the disk.
    #[doc(alias = "buffer.memory")]
    #[must_use]
    pub fn buffer_memory(mut self, bytes: usize) -> Self {
        self.buffer_memory = bytes;
        self
    }

    /// `max.block.ms`: how long `send` may wait for the disk when the buffer is full, and for free space in a
    /// [queue](crate::TopicConfig::queue_for). Default one minute.
    #[doc(alias = "max.block.ms")]
    #[must_use]
    pub fn max_block(mut self, duration: Duration) -> Self {
        self.max_block_ms = to_ms(duration);
        self
    }

    /// `max.request.size`: the maximum size of an uncompressed record in bytes. Default 1 MiB, less than 2 GiB.
    ///
    /// The topic's `max.message.bytes` applies to the stored batch. So a record can pass this check and be
    /// rejected later, in which case its delivery returns the error.
    #[doc(alias = "max.request.size")]
    #[must_use]
    pub fn max_request_size(mut self, bytes: usize) -> Self {
        self.max_request_size = bytes;
        self
    }

    /// `delivery.timeout.ms`: the longest time that `wait` takes, at least `linger.ms`. Default 2 minutes. If
    /// `wait` has started a sync itself, it finishes that sync even after this time.
    #[doc(alias = "delivery.timeout.ms", alias = "message.timeout.ms")]
    #[must_use]
    pub fn delivery_timeout(mut self, duration: Duration) -> Self {
        self.delivery_timeout_ms = to_ms(duration);
        self
    }

    /// `transaction.timeout.ms`: how long a transaction may stay open, counted from its first write to a
    /// partition. Then it is aborted, because consumers that read only committed records wait for its end.
    /// Default one minute. It must be from 1 to 2,147,483,647 ms, and that largest value means no limit.
    ///
    /// ```
    /// # use std::time::Duration;
    /// # use logstead::ProducerConfig;
    /// let config = ProducerConfig::default().transaction_timeout(Duration::from_secs(300));
    /// ```
    #[doc(alias = "transaction.timeout.ms")]
    #[must_use]
    pub fn transaction_timeout(mut self, duration: Duration) -> Self {
        self.transaction_timeout_ms = to_ms(duration);
        self
    }

    /// Removes the time-outs and the size limit, for a producer that the library drives itself. Its records are not
    /// lost because a function is slow or the process was frozen, and only the topic limits their size.
    pub(crate) fn driven(self) -> Self {
        const CENTURY_MS: u64 = 100 * 365 * 86_400_000;
        // The wait for space in a queue keeps its limit, because it depends on readers that may never come.
        let checked = ProducerConfig { checks_sizes: true, space_wait_ms: Some(self.max_block_ms), ..self };
        let waits = checked
            .max_block(Duration::from_millis(CENTURY_MS))
            .delivery_timeout(Duration::from_millis(CENTURY_MS));
        waits.transaction_timeout(Duration::from_millis(i32::MAX as u64)).max_request_size(BATCH_BYTES_MAX)
    }

    pub(crate) fn is_driven(&self) -> bool {
        self.space_wait_ms.is_some()
    }

    /// Returns how long a sender waits for free space in a queue.
    pub(crate) fn space_wait(&self) -> std::time::Duration {
        std::time::Duration::from_millis(self.space_wait_ms.unwrap_or(self.max_block_ms))
    }

    /// `partitioner.ignore.keys`: whether records with a key are distributed like records without one.
    /// Default false.
    #[doc(alias = "partitioner.ignore.keys")]
    #[must_use]
    pub fn partitioner_ignore_keys(mut self, ignore: bool) -> Self {
        self.partitioner_ignore_keys = ignore;
        self
    }

    /// `partitioner.class`: chooses partitions for records that do not name one. The default is Kafka's
    /// algorithm: the murmur2 hash of the key decides, and records without a key go to another partition after
    /// every `batch.size` bytes.
    #[doc(alias = "partitioner.class")]
    #[must_use]
    pub fn partitioner(mut self, partitioner: impl Partitioner + 'static) -> Self {
        self.partitioner = Some(SharedPartitioner(Arc::new(partitioner)));
        self
    }

    /// Creates a configuration from properties with Kafka's names. Settings that are not named keep their
    /// defaults.
    ///
    /// ```
    /// use logstead::{Acks, ProducerConfig};
    ///
    /// let config = ProducerConfig::from_properties([("acks", "1"), ("linger.ms", "20")])?;
    /// let linger = std::time::Duration::from_millis(20);
    /// assert_eq!(config, ProducerConfig::default().acks(Acks::Leader).linger(linger));
    /// assert!(ProducerConfig::from_properties([("linger", "20")]).is_err());
    /// # Ok::<(), logstead::Error>(())
    /// ```
    ///
    /// # Errors
    /// Returns [`ErrorKind::InvalidConfig`](crate::ErrorKind::InvalidConfig) if a name is unknown, a value is
    /// invalid, or values contradict each other.
    pub fn from_properties<'a>(properties: impl IntoIterator<Item = (&'a str, &'a str)>) -> Result<Self> {
        let mut config = ProducerConfig::default();
        each_once(properties, |name, value| config.set(name, value))?;
        config.validate()?;
        Ok(config)
    }

    /// Parses and sets one property. An unknown name is an error.
    fn set(&mut self, name: &str, value: &str) -> Result<()> {
        let level = |name| -> Result<Option<i32>> { parse(name, value).map(Some) };
        match name {
            "acks" => self.acks = value.parse()?,
            "enable.idempotence" => self.enable_idempotence = Some(parse_bool("enable.idempotence", value)?),
            "producer.name" => self.name = Some(value.trim().into()),
            "transactional.id" => self.name = Some(name_of_transactional_id(value.trim()).into()),
            "compression.type" => self.compression = parse("compression.type", value)?,
            "compression.zstd.level" => self.levels.zstd = level("compression.zstd.level")?,
            "compression.gzip.level" => self.levels.gzip = level("compression.gzip.level")?,
            "compression.lz4.level" => self.levels.lz4 = level("compression.lz4.level")?,
            "batch.size" => self.batch_size = parse("batch.size", value)?,
            "linger.ms" => self.linger_ms = parse("linger.ms", value)?,
            "buffer.memory" => self.buffer_memory = parse("buffer.memory", value)?,
            "max.block.ms" => self.max_block_ms = parse("max.block.ms", value)?,
            "max.request.size" => self.max_request_size = parse("max.request.size", value)?,
            "delivery.timeout.ms" => self.delivery_timeout_ms = parse("delivery.timeout.ms", value)?,
            "transaction.timeout.ms" => {
                self.transaction_timeout_ms = parse("transaction.timeout.ms", value)?;
            }
            "partitioner.ignore.keys" => {
                self.partitioner_ignore_keys = parse_bool("partitioner.ignore.keys", value)?
            }
            _ => return Err(unknown(name)),
        }
        Ok(())
    }

    /// Checks each value, that the values do not contradict each other, and that the codec is in this build.
    pub(crate) fn validate(&self) -> Result<()> {
        check(
            self.batch_size <= BATCH_BYTES_MAX,
            "batch.size",
            self.batch_size,
            "it must be at most 2147483647",
        )?;
        check(
            (1..=BATCH_BYTES_MAX).contains(&self.max_request_size),
            "max.request.size",
            self.max_request_size,
            "it must be 1 to 2147483647",
        )?;
        check(
            self.buffer_memory >= self.batch_size,
            "buffer.memory",
            self.buffer_memory,
            "it must be at least batch.size",
        )?;
        check(
            self.delivery_timeout_ms >= self.linger_ms,
            "delivery.timeout.ms",
            self.delivery_timeout_ms,
            "it must be at least linger.ms",
        )?;
        check(
            (1..=i32::MAX as u64).contains(&self.transaction_timeout_ms),
            "transaction.timeout.ms",
            self.transaction_timeout_ms,
            "it must be 1 to 2147483647",
        )?;
        check(
            !(self.partitioner_ignore_keys && self.partitioner.is_some()),
            "partitioner.ignore.keys",
            true,
            "it cannot be combined with a custom partitioner, which gets the keys",
        )?;
        let idempotent = self.is_idempotent();
        check(
            !idempotent || self.acks == Acks::All,
            "enable.idempotence",
            true,
            "it needs acks=all, because otherwise the producer does not know what is stored",
        )?;
        if let Some(name) = &self.name {
            let is_name = TopicName::new(name).is_ok();
            check(
                is_name,
                "producer.name",
                name,
                "it must have 1 to 249 characters from a-z, A-Z, 0-9, '.', \
                 '_' and '-'",
            )?;
            check(idempotent, "producer.name", name, "a producer with a name needs enable.idempotence")?;
        }
        if let Some(level) = self.levels.gzip {
            let is_valid = level == -1 || (1..=9).contains(&level);
            check(is_valid, "compression.gzip.level", level, "it must be 1 to 9, or -1 for the default")?;
        }
        if let Some(level) = self.levels.lz4 {
            check((1..=17).contains(&level), "compression.lz4.level", level, "it must be 1 to 17")?;
        }
        if let Some(level) = self.levels.zstd {
            check(
                (-131_072..=22).contains(&level),
                "compression.zstd.level",
                level,
                "it must be -131072 to 22",
            )?;
        }
        self.compression.available()
    }
}

/// Returns the name of the producer with this `transactional.id`. Names are stored, so this must never change.
fn name_of_transactional_id(id: &str) -> String {
    if id.is_empty() || TopicName::new(id).is_ok() {
        return id.to_owned();
    }
    let allowed = |c: char| if c.is_ascii_alphanumeric() || "._-".contains(c) { c } else { '_' };
    let start: String = id.chars().take(200).map(allowed).collect();
    format!("{start}.{:032x}", SipHasher24::new().hash(id.as_bytes()).as_u128())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn contradictions_are_errors() {
        ProducerConfig::default().validate().unwrap();
        assert!(ProducerConfig::default().buffer_memory(100).validate().is_err());
        assert!(ProducerConfig::default().batch_size(usize::MAX).validate().is_err());
        assert!(ProducerConfig::default().linger(Duration::from_secs(200)).validate().is_err());
        assert!(ProducerConfig::default().producer_name("").validate().is_err());
        assert!(ProducerConfig::default().producer_name("a b").validate().is_err());
        let without = ProducerConfig::default().enable_idempotence(false);
        assert!(without.validate().is_ok() && without.producer_name("a").validate().is_err());
        assert!(ProducerConfig::default().gzip_level(10).validate().is_err());
        assert!(ProducerConfig::default().zstd_level(23).validate().is_err());
        assert!(ProducerConfig::from_properties([("acks", "all"), ("acks", "0")]).is_err());
        for (name, value) in
            [("acks", "2"), ("batch.size", "-1"), ("batch.sise", "1"), ("compression.type", "lz5")]
        {
            assert!(ProducerConfig::from_properties([(name, value)]).is_err(), "{name}={value}");
        }
    }

    #[test]
    fn the_same_compression_levels_are_valid_as_in_kafka() {
        let levels: [(&str, &[&str], &[&str]); 3] = [
            ("compression.gzip.level", &["-1", "1", "9"], &["-2", "0", "10"]),
            ("compression.lz4.level", &["1", "9", "17"], &["-1", "0", "18"]),
            ("compression.zstd.level", &["-131072", "-1", "0", "3", "22"], &["-131073", "23"]),
        ];
        for (name, good, bad) in levels {
            for level in good {
                ProducerConfig::from_properties([(name, *level)]).unwrap();
            }
            for level in bad {
                assert!(ProducerConfig::from_properties([(name, *level)]).is_err(), "{name}={level}");
            }
        }
    }

    #[test]
    fn idempotence_requires_all_acks_and_is_off_by_default_without_them() {
        for (acks, default) in [(Acks::All, true), (Acks::Leader, false), (Acks::None, false)] {
            let config = ProducerConfig::default().acks(acks);
            assert_eq!(config.is_idempotent(), default, "{acks:?}");
            assert_eq!(config.clone().enable_idempotence(true).validate().is_ok(), default, "{acks:?}");
            assert!(config.enable_idempotence(false).validate().is_ok());
        }
    }

    #[test]
    fn every_property_is_set_by_its_kafka_name() {
        let config = ProducerConfig::from_properties([
            ("acks", "all"),
            ("enable.idempotence", "true"),
            ("producer.name", "import"),
            ("compression.type", "none"),
            ("batch.size", "1000"),
            ("linger.ms", "7"),
            ("buffer.memory", "5000"),
            ("max.block.ms", "9"),
            ("max.request.size", "800"),
            ("delivery.timeout.ms", "70"),
            ("transaction.timeout.ms", "80"),
            ("partitioner.ignore.keys", "True"),
        ])
        .unwrap();
        let same = ProducerConfig::default()
            .enable_idempotence(true)
            .producer_name("import")
            .batch_size(1_000)
            .linger(Duration::from_millis(7))
            .buffer_memory(5_000)
            .max_block(Duration::from_millis(9))
            .max_request_size(800)
            .delivery_timeout(Duration::from_millis(70))
            .transaction_timeout(Duration::from_millis(80))
            .partitioner_ignore_keys(true);
        assert_eq!(config, same);
    }
}
