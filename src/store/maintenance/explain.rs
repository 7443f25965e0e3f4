//! Explains why a topic still has its segments, and until when.

use std::fmt;
use std::time::Duration;

use super::retention::Cleaner;
use crate::base::config::CleanupPolicy;
use crate::base::error::{Error, Result};
use crate::base::types::Offset;
use crate::log::{AgeBasis, RetentionDecision, retried};
use crate::store::Store;
use crate::store::stats::{size, table};
use crate::topic::TopicInner;

/// The result of [`Store::explain_retention`]. `Display` prints it as a table.
#[derive(Clone, Debug)]
#[non_exhaustive]
pub struct RetentionReport {
    /// The name of the topic.
    pub topic: String,
    /// Its `cleanup.policy`.
    pub cleanup: CleanupPolicy,
    /// Its `retention.ms`, or `None` if there is no limit.
    pub retention_ms: Option<u64>,
    /// Its `retention.bytes`, or `None` if there is no limit.
    pub retention_bytes: Option<u64>,
    /// The current time with which ages were calculated, in milliseconds since 1970.
    pub now_ms: i64,
    /// How far the wall clock has jumped ahead, if it did so in this run and within the last day. Ages leave out the
    /// longest such gap. See [`Store::trust_clock`].
    pub clock_ahead: Duration,
    /// The partitions, sorted by number.
    pub partitions: Vec<PartitionRetention>,
    /// The first error of the last retention check, in any topic. It may come from the user's
    /// [`GroupPositions`](crate::retention::GroupPositions).
    pub failure: Option<Error>,
}

/// The part of a [`RetentionReport`] for one partition. It says which records retention keeps there, and why.
#[derive(Clone, Debug)]
#[non_exhaustive]
pub struct PartitionRetention {
    /// The number of the partition.
    pub partition: i32,
    /// The first offset that can be read.
    pub log_start: Offset,
    /// The segments in ascending order. The last one is the active segment.
    pub segments: Vec<SegmentRetention>,
    /// In a compacted topic, the slowest of the groups for which tombstones stay until they are read. `None` if all
    /// have read to the end, or if the topic has set `delete.retention.ms`.
    pub tombstones_kept_for: Option<String>,
}

/// Whether retention deletes one segment (a file of a partition) or keeps it, why, and until when.
#[derive(Clone, Debug)]
#[non_exhaustive]
pub struct SegmentRetention {
    /// The first offset of the segment.
    pub base: Offset,
    /// One past the last offset of the segment.
    pub end: Offset,
    /// The size of the segment in bytes.
    pub bytes: u64,
    /// Whether the segment is deleted, or why it is kept.
    pub fate: RetentionDecision,
    /// The timestamp from which the segment's age was calculated, in milliseconds since 1970. `None` if the
    /// age did not matter.
    pub aged_ms: Option<i64>,
    /// The source of that timestamp.
    pub aged_by: Option<AgeBasis>,
    /// When the segment becomes old enough to be deleted, in milliseconds since 1970, if nothing else
    /// changes. `None` if it is not deleted because of its age.
    pub until_ms: Option<i64>,
}

impl Store {
    /// Returns for each segment of a topic why it is kept, and until when. Retention uses the same rules.
    /// This opens the topic's partitions, but deletes nothing.
    ///
    /// ```
    /// use logstead::retention::RetentionDecision;
    /// use logstead::{Acks, Record, Store, TopicConfig};
    ///
    /// let store = Store::in_memory()?;
    /// let hour = std::time::Duration::from_secs(3_600);
    /// let topic = store.create_topic("orders", TopicConfig::default().retention(hour))?;
    /// topic.partition(0)?.append([Record::to(&topic).value("2 apples")], None, Acks::All)?;
    ///
    /// let report = store.explain_retention("orders")?;
    /// let segment = &report.partitions[0].segments[0];
    /// assert_eq!(segment.fate, RetentionDecision::Young);
    /// assert_eq!(segment.until_ms, segment.aged_ms.map(|youngest| youngest + 3_600_001));
    /// println!("{report}");
    /// # Ok::<(), logstead::Error>(())
    /// ```
    ///
    /// # Errors
    /// Returns [`UnknownTopic`](crate::ErrorKind::UnknownTopic) if there is no such topic, or an error if a
    /// partition cannot be opened or read.
    pub fn explain_retention(&self, topic: &str) -> Result<RetentionReport> {
        self.shared().check_open()?;
        explain(&self.shared().scheduler.cleaner, &*self.shared().topics.get(topic)?)
    }
}

/// Runs the decisions of retention for all segments of a topic, without applying them.
fn explain(cleaner: &Cleaner, topic: &TopicInner) -> Result<RetentionReport> {
    let config = topic.config();
    let time = topic.env.checked_now();
    let mut partitions = Vec::new();
    for partition in topic.partition_numbers() {
        let log = match topic.log(partition) {
            // This is a broker's topic, and the directory contains only some of its partitions.
            Err(error) if matches!(error.kind(), crate::base::error::ErrorKind::UnknownPartition { .. }) => {
                continue;
            }
            log => log?,
        };
        let held = cleaner.held(topic, partition, &config);
        let (decisions, input) = retried(&log, || {
            let input = log.retention().input(time, held.clone());
            Ok((log.retention().decide_all(&input)?, input))
        })?;
        let segments = input.views.iter().zip(decisions).map(|(view, decision)| SegmentRetention {
            base: view.base,
            end: view.end,
            bytes: view.bytes,
            fate: decision.fate,
            aged_ms: decision.age_time.map(|age_time| age_time.ms),
            aged_by: decision.age_time.map(|age_time| age_time.by),
            until_ms: decision.until_ms,
        });
        partitions.push(PartitionRetention {
            partition,
            log_start: input.rules.log_start,
            segments: segments.collect(),
            tombstones_kept_for: cleaner.group_keeping_tombstones(topic, &log),
        });
    }
    Ok(RetentionReport {
        topic: topic.name.to_string(),
        cleanup: config.cleanup,
        retention_ms: config.retention.ms,
        retention_bytes: config.retention.bytes,
        now_ms: time.now_ms,
        clock_ahead: Duration::from_millis(time.ahead_ms),
        partitions,
        failure: cleaner.failure(),
    })
}

const COLUMNS: [&str; 6] = ["segment", "offsets", "bytes", "youngest", "until", "why"];

impl fmt::Display for RetentionReport {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let limit = |limit: Option<String>| limit.unwrap_or_else(|| "none".to_owned());
        write!(
            f,
            "{} | cleanup.policy: {} | retention.ms: {} | retention.bytes: {} | now: {}",
            self.topic,
            self.cleanup,
            limit(self.retention_ms.map(span)),
            limit(self.retention_bytes.map(size)),
            date(self.now_ms),
        )?;
        if !self.clock_ahead.is_zero() {
            let ahead = u64::try_from(self.clock_ahead.as_millis()).unwrap_or(u64::MAX);
            write!(
                f,
                "\nthe system clock jumped ahead by {} and is ignored; if it is right, call Store::trust_clock",
                span(ahead)
            )?;
        }
        if let Some(failure) = &self.failure {
            write!(f, "\nthe last run of retention failed: {failure}")?;
        }
        for partition in &self.partitions {
            writeln!(f, "\n{}-{} starts at {}", self.topic, partition.partition, partition.log_start)?;
            if let Some(group) = &partition.tombstones_kept_for {
                writeln!(
                    f,
                    "its tombstones stay until group {group:?} has read them or is idle for 30 days"
                )?;
            }
            let mut rows = vec![COLUMNS.map(str::to_owned)];
            rows.extend(partition.segments.iter().map(SegmentRetention::row));
            let left_aligned_columns = [0, 1, 3, 4, 5];
            table(f, &rows, &left_aligned_columns)?;
        }
        Ok(())
    }
}

impl SegmentRetention {
    /// Formats the row of the table for this segment. If its age does not come from its records, the row says from
    /// what.
    fn row(&self) -> [String; COLUMNS.len()] {
        let aged_by = match self.aged_by {
            Some(AgeBasis::File) => " (file)",
            Some(AgeBasis::FileSinceFuture { .. }) => " (file: its records are from the future)",
            Some(AgeBasis::FileSinceDamaged) => " (file: it is damaged)",
            Some(AgeBasis::LaterFile) => " (later file: records and file are from the future)",
            Some(AgeBasis::Opened) => " (opened: records and file are from the future)",
            Some(AgeBasis::WrongClock) => " (corrected: the clock was behind at the write)",
            Some(AgeBasis::Records) | None => "",
        };
        let at = |ms: Option<i64>| ms.map_or("-".to_owned(), date);
        [
            self.base.to_string(),
            format!("{}..{}", self.base, self.end),
            size(self.bytes),
            format!("{}{aged_by}", at(self.aged_ms)),
            at(self.until_ms),
            self.fate.to_string(),
        ]
    }
}

/// Formats a duration in the largest unit that makes it a whole number.
fn span(ms: u64) -> String {
    const UNITS: [(u64, &str); 5] =
        [(86_400_000, "d"), (3_600_000, "h"), (60_000, "min"), (1_000, "s"), (1, "ms")];
    let whole = UNITS.iter().find(|(unit, _)| ms >= *unit && ms.is_multiple_of(*unit));
    let (unit, name) = whole.copied().unwrap_or((1, "ms"));
    format!("{} {name}", ms / unit)
}

/// Formats a time as date and time in UTC, or as its number if it has no year of four digits.
fn date(ms: i64) -> String {
    match jiff::Timestamp::from_millisecond(ms) {
        Ok(time) => time.strftime("%F %T").to_string(),
        Err(_) => format!("{ms} ms"),
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::base::config::TopicConfig;
    use crate::base::types::Acks;
    use crate::topic::Record;

    #[test]
    fn dates_follow_the_calendar() {
        assert_eq!(date(0), "1970-01-01 00:00:00");
        assert_eq!(date(1_700_000_000_123), "2023-11-14 22:13:20");
        assert_eq!(date(951_782_399_999), "2000-02-28 23:59:59");
        assert_eq!(date(951_782_400_000), "2000-02-29 00:00:00");
        assert_eq!(date(-1), "1969-12-31 23:59:59");
        assert_eq!(date(4_107_542_400_000), "2100-03-01 00:00:00");
        assert_eq!(date(i64::MAX), "9223372036854775807 ms");
    }

    #[test]
    fn records_may_have_any_timestamp() {
        let store = Store::in_memory().unwrap();
        let config =
            TopicConfig::default().retention(Duration::MAX).cleanup_policy(CleanupPolicy::COMPACT_DELETE);
        for (i, timestamp) in [-1, 0, i64::MAX - 1, i64::MAX].into_iter().enumerate() {
            let name = format!("t{i}");
            let topic = store.create_topic(&name, config.clone()).unwrap();
            let partition = topic.partition(0).unwrap();
            for value in ["a", "b"] {
                let record = Record::to(&topic).key("k").value(value).timestamp_ms(timestamp);
                partition.append([record], None, Acks::All).unwrap();
            }
            for closed in [false, true] {
                let report = store.explain_retention(&name).unwrap();
                let by = match timestamp {
                    -1 => AgeBasis::File,
                    0 => AgeBasis::Records,
                    claimed_ms => AgeBasis::FileSinceFuture { claimed_ms },
                };
                assert_eq!(report.partitions[0].segments[0].aged_by, Some(by), "{timestamp}, {closed}");
                assert!(!report.to_string().contains("damaged"), "{report}");
                let first = i64::from(closed);
                for asked in [i64::MIN, -1, 0, i64::MAX] {
                    let found = (asked <= timestamp).then_some((first, timestamp));
                    assert_eq!(partition.offset_for_time(asked).unwrap(), found, "{timestamp}, {closed}");
                }
                store.compact_now(&name).unwrap();
                store.run_retention_now().unwrap();
            }
        }
    }

    #[test]
    fn durations_are_printed_in_whole_units() {
        let told = [604_800_000, 3_600_000, 90_000, 1_001, 0].map(span);
        assert_eq!(told, ["7 d", "1 h", "90 s", "1001 ms", "0 ms"]);
    }
}
