//! Interprets the settings of a topic for the commands: what kind of topic it is, and which records it accepts.

use logstead::inspect::{self, decode_headers};
use logstead::{Compression, ProducerConfig, TopicConfig};

use crate::rows::{ROW_BYTES_MAX, Refused, Row, refused};
use crate::when::now_ms;

pub(crate) const ENCRYPTED: &str = "logstead.encrypted";
pub(crate) const APPEND_ONLY: &str = "logstead.append.only";

/// The settings of a topic, by their names.
pub(crate) struct Settings {
    properties: Vec<(&'static str, String)>,
    is_event_store: bool,
}

impl Settings {
    pub(crate) fn of(config: &TopicConfig) -> Settings {
        Settings { properties: config.properties(), is_event_store: inspect::is_event_store(config) }
    }

    pub(crate) fn text(&self, name: &str) -> &str {
        self.properties.iter().find(|(known, _)| *known == name).map_or("", |(_, value)| value)
    }

    pub(crate) fn is_on(&self, name: &str) -> bool {
        self.text(name) == "true"
    }

    /// Returns `None` if the setting means "no limit".
    fn limit(&self, name: &str) -> Option<i64> {
        self.text(name).parse().ok().filter(|limit| (0..i64::MAX).contains(limit))
    }

    pub(crate) fn is_event_store(&self) -> bool {
        self.is_event_store
    }
}

/// Returns a producer configuration whose request size admits every row that a topic can accept.
pub(crate) fn producer_config(compression: Compression) -> ProducerConfig {
    ProducerConfig::default().compression(compression).max_request_size(4 * ROW_BYTES_MAX)
}

/// The rules of a topic for its records, so that a row can be refused before anything is stored.
#[derive(Clone, Copy)]
pub(crate) struct Limits {
    /// The size of the largest batch, and the setting that limits it.
    batch: (usize, &'static str),
    /// How many bytes a batch can grow by encryption and compression.
    growth: usize,
    needs_key: bool,
    before_ms: Option<i64>,
    after_ms: Option<i64>,
    partitions: u32,
}

impl Limits {
    /// Derives the limits from the settings of a topic, and from the compression of the producer.
    pub(crate) fn of(config: &TopicConfig, compression: Compression) -> Limits {
        const ENVELOPE_BYTES: usize = 128;
        let settings = Settings::of(config);
        // Pairs a limit with the name of its setting, so that the smaller one can be named in an error.
        let limit_with_name = |name| (settings.text(name).parse().unwrap_or(usize::MAX), name);
        let batch = limit_with_name("max.message.bytes").min(limit_with_name("segment.bytes"));
        let (batch_bytes_max, _) = batch;
        let is_compressed = match settings.text("compression.type") {
            "producer" => compression != Compression::None,
            codec => codec != "uncompressed",
        };
        let encryption_growth = if settings.is_on(ENCRYPTED) { ENVELOPE_BYTES } else { 0 };
        // Data that cannot be compressed grows by the framing of the codec.
        let compression_growth = if is_compressed { batch_bytes_max / 128 + 64 } else { 0 };
        Limits {
            batch,
            growth: encryption_growth + compression_growth,
            needs_key: settings.text("cleanup.policy").contains("compact"),
            before_ms: settings.limit("message.timestamp.before.max.ms"),
            after_ms: settings.limit("message.timestamp.after.max.ms"),
            partitions: settings.text("num.partitions").parse().unwrap_or(1),
        }
    }

    /// Allows for a header of this size that the command adds to each record.
    pub(crate) fn with_header(self, bytes: usize) -> Limits {
        Limits { growth: self.growth + bytes, ..self }
    }

    pub(crate) fn takes_time(&self, time_ms: i64) -> bool {
        time_ms < 0
            || self.before_ms.is_none_or(|limit| now_ms().saturating_sub(time_ms) <= limit)
                && self.after_ms.is_none_or(|limit| time_ms.saturating_sub(now_ms()) <= limit)
    }

    /// Returns the reason if the topic would refuse the row: for a missing key, its size, its time or its partition.
    pub(crate) fn check(&self, row: &Row<'_>) -> Result<(), String> {
        if self.needs_key && row.key.is_none() {
            return Err(
                "it has no key, but the topic is compacted; name the column of the keys with --key".into()
            );
        }
        let (limit, setting) = self.batch;
        let needed = batch_bytes(row) + self.growth;
        if needed > limit {
            return Err(format!(
                "it needs {needed} bytes, but the topic accepts at most {limit}; create or alter the topic with \
                 {setting}={needed} or more"
            ));
        }
        if row.time_ms.is_some_and(|ms| !self.takes_time(ms)) {
            let settings = "message.timestamp.before.max.ms and message.timestamp.after.max.ms";
            return Err(format!("its time is further from now than the topic allows ({settings})"));
        }
        match row.partition {
            Some(partition) if partition.unsigned_abs() >= self.partitions => Err(format!(
                "it belongs to partition {partition}, but the topic can have only 0 to {}; give it more with \
                 --create=N or \"logstead alter --partitions N\"",
                self.partitions.saturating_sub(1)
            )),
            _ => Ok(()),
        }
    }

    /// Passes on a result of `Rows::next`, unless the topic would refuse its row.
    pub(crate) fn checked<'r>(
        &self,
        next: Result<Option<(u64, Row<'r>)>, Refused>,
    ) -> Result<Option<(u64, Row<'r>)>, Refused> {
        if let Ok(Some((line, row))) = &next {
            self.check(row).map_err(|why| refused(*line, why))?;
        }
        next
    }
}

/// Returns the encoded size of an uncompressed batch that contains only this row.
fn batch_bytes(row: &Row<'_>) -> usize {
    const BATCH_HEADER_BYTES: usize = 61;
    // The size of a length as a zigzag varint.
    let varint_bytes = |length: usize| (2 * length).max(1).ilog2() as usize / 7 + 1;
    // A null field has only its length of -1, which takes one byte.
    let field_bytes = |bytes: Option<&[u8]>| bytes.map_or(1, |bytes| varint_bytes(bytes.len()) + bytes.len());
    // Without headers, their count of 0 takes one byte.
    let headers = row.headers.and_then(decode_headers).map_or(1, |headers| {
        varint_bytes(headers.len())
            + headers
                .iter_bytes()
                .map(|(name, value)| field_bytes(Some(name)) + field_bytes(value))
                .sum::<usize>()
    });
    // The attributes and the two deltas take one byte each.
    let record = 3 + field_bytes(row.key) + field_bytes(row.value) + headers;
    BATCH_HEADER_BYTES + varint_bytes(record) + record
}
