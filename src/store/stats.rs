//! The metrics of a store. They are collected without opening partitions and without waiting for other
//! threads.

use std::fmt;
use std::time::Duration;

use super::StoreInner;
use crate::base::error::Error;
use crate::base::failures::{Failure, Work};
use crate::base::metrics::{SyncTimes, Traffic};
use crate::base::types::Offset;
use crate::log::LogId;
use crate::topic::PartitionStatus;

/// The metrics of a store at one moment, returned by [`Store::stats`](crate::Store::stats).
///
/// `Display` prints a table with one line per partition that is open or contains records.
///
/// The counters (records and bytes written, read and deleted, and syncs) start at 0 when a partition is
/// opened, which happens at its first use. They start again when [`Store::recover`](crate::Store::recover)
/// reopens it. [`Store::stats`](crate::Store::stats) covers the time since the store was opened. Use
/// [`Stats::since`] to get the difference between two results, for example to compute current rates.
///
/// ```
/// use logstead::{Acks, Record, Store, TopicConfig};
///
/// let store = Store::in_memory()?;
/// let topic = store.create_topic("flights", TopicConfig::default().partitions(2))?;
/// let before = store.stats();
/// topic.partition(1)?.append([Record::to(&topic).value("EWR,IAH")], None, Acks::All)?;
///
/// let now = store.stats().since(&before);
/// let flights = now.topic("flights").unwrap();
/// assert_eq!(flights.partitions[1].figures.written.records, 1);
/// assert_eq!(flights.partitions[1].high_watermark, 1);
/// assert_eq!(flights.total().syncs.count(), 1);
/// println!("{now}\n{:.1} records a second", now.per_second(now.total().written.records));
/// # Ok::<(), logstead::Error>(())
/// ```
#[derive(Clone, Debug)]
#[non_exhaustive]
pub struct Stats {
    /// The time that the counters cover.
    pub interval: Duration,
    /// The topics, sorted by name.
    pub topics: Vec<TopicStats>,
    /// The number of open files, without directories and the lock file. A store in memory has none.
    /// [`StoreOptions::max_open_files`](crate::StoreOptions::max_open_files) limits it.
    pub open_files: usize,
    /// The sum of [`PartitionMetrics::pinned_bytes`] over all partitions, including those of deleted topics.
    pub pinned_bytes: u64,
    /// The number of transactions that have written something and are not complete, without those that a broker has
    /// left.
    pub open_transactions: usize,
    /// How long the oldest of them has been open.
    pub oldest_transaction: Option<Duration>,
    /// The archives that this handle of the store writes to: see [`Store::archive_to`](crate::Store::archive_to).
    pub archives: Vec<ArchiveStats>,
    /// The worker pools that an error has ended. Each is listed until its group starts another pool.
    pub failed_pools: Vec<FailedPool>,
    /// All work without a caller that has failed and has not succeeded since, including that of partitions, archives
    /// and pools. It is empty in a healthy store. See [Watching a store](crate::guide::running#watching-a-store).
    pub failures: Vec<Failure>,
    /// When the metrics were collected, on the store's monotonic clock.
    taken_at: Duration,
}

/// A worker pool that an error has ended.
#[derive(Clone, Debug)]
#[non_exhaustive]
pub struct FailedPool {
    /// The group of the pool.
    pub group: String,
    /// The error.
    pub failure: Error,
}

/// The state of an archiver.
#[derive(Clone, Debug)]
#[non_exhaustive]
pub struct ArchiveStats {
    /// Where the archive is.
    pub location: String,
    /// The number of the last [round](crate::archive::Round) that this archiver has made or confirmed.
    pub round: Option<u64>,
    /// How long ago the archive was last known to have everything. What was committed since then can be missing. In an
    /// idle store this stays small too. `None` until the first [round](crate::archive::Round) of this archiver has
    /// succeeded.
    pub age: Option<Duration>,
    /// Why the last [round](crate::archive::Round) has failed, or else the last attempt to delete old history.
    ///
    /// Otherwise it is an [`ArchiveDamaged`](crate::ErrorKind::ArchiveDamaged) if the archive has lost objects. The
    /// archiver has sent again what the store still has, but earlier rounds cannot be restored. This error stays for a
    /// day, or until [`resend`](crate::archive::Archiver::resend) or
    /// [`drop_history`](crate::archive::Archiver::drop_history) has succeeded.
    pub failure: Option<Error>,
    /// How many [rounds](crate::archive::Round) this archiver has deleted.
    pub rounds_removed: u64,
    /// The time of the oldest [round](crate::archive::Round), in milliseconds since 1970. `None` until this archiver
    /// has pruned.
    pub oldest_ms: Option<i64>,
    /// The size of the segments that the store has deleted, and that stay on its disk until they are sent or the store
    /// needs the space. `None` in a read-only store, which is not told what its writer deletes.
    pub held_bytes: Option<u64>,
}

impl fmt::Display for ArchiveStats {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self.age {
            Some(age) => write!(f, "archive {}: up to date {} ago", self.location, seconds(age))?,
            None => write!(f, "archive {}: no round has succeeded yet", self.location)?,
        }
        if let Some(failure) = &self.failure {
            write!(f, "; FAILED: {failure}")?;
        }
        Ok(())
    }
}

/// The metrics of a topic.
#[derive(Clone, Debug)]
#[non_exhaustive]
pub struct TopicStats {
    /// The name of the topic.
    pub name: String,
    /// The partitions, sorted by number. For a topic that a broker created, these are only the partitions in
    /// this directory.
    pub partitions: Vec<PartitionStats>,
}

/// The metrics of a partition.
#[derive(Clone, Debug)]
#[non_exhaustive]
pub struct PartitionStats {
    /// The number of the partition.
    pub partition: i32,
    /// Whether the partition is open, which happens at its first use. Before that its offsets and sizes are
    /// determined from its files, without reading records, and its counters are 0. In a read-only store the
    /// offsets can be older than those of the writer: they are the last that it has saved, or for an open partition
    /// those of its last use. After a power loss, the end of a `PageCache` partition can be too high there until the
    /// partition is opened. Offsets are -1 if they are not known, because the partition is being opened or its files
    /// cannot be read.
    pub opened: bool,
    /// The error if the partition accepts no more records ([`Poisoned`](crate::ErrorKind::Poisoned)) or
    /// cannot be used at all ([`Damaged`](crate::ErrorKind::Damaged)).
    pub failure: Option<Error>,
    /// The first offset that can be read.
    pub log_start: Offset,
    /// Where consumers of committed records ([`ReadCommitted`](crate::IsolationLevel::ReadCommitted)) stop. If a
    /// transaction is open, this is less than the high watermark.
    pub last_stable_offset: Offset,
    /// The high watermark: one past the last committed record.
    pub high_watermark: Offset,
    /// One past the last record that was written.
    pub log_end: Offset,
    /// The amount of data, and the counters.
    pub figures: PartitionMetrics,
    /// The counters of two logs cannot be subtracted.
    log_id: LogId,
}

/// The amount of data and the counters of a partition, or a sum of them.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
#[non_exhaustive]
pub struct PartitionMetrics {
    /// The number of offsets from the start of the log to its end. This is the number of records, unless
    /// compaction or transactions left gaps.
    pub records: u64,
    /// The size of the segments in bytes, without their indexes.
    pub bytes: u64,
    /// The number of segments, including the active one.
    pub segments: u64,
    /// Bytes that [`Records`](crate::Records) keep alive. This includes the memory into which records were
    /// read or decompressed. It also includes mapped segments that were deleted from the log, whose disk
    /// space is released only when they are dropped. Segments that still belong to the log do not count.
    pub pinned_bytes: u64,
    /// Records that were appended.
    pub written: Traffic,
    /// Records that were read, by consumers and otherwise. Searches by time do not count.
    pub read: Traffic,
    /// Deleted offsets and the size of deleted segments, by retention and by
    /// [`Store::delete_records`](crate::Store::delete_records).
    pub deleted: Traffic,
    /// Offsets that consumers have skipped, because unread records were deleted: the sum of their
    /// [gaps](crate::Consumer::take_gaps).
    pub missed: u64,
    /// The entries of the index by keys and headers, for the partitions in which it was used.
    pub index_entries: u64,
    /// The size of the files of this index.
    pub index_bytes: u64,
    /// The memory that this index uses for entries that are in no file yet.
    pub index_memory_bytes: u64,
    /// Successful syncs. A `PageCache` topic syncs when a segment is full and when the store is closed.
    pub syncs: SyncTimes,
}

impl Stats {
    /// Returns the metrics of a topic.
    pub fn topic(&self, name: &str) -> Option<&TopicStats> {
        let found = self.topics.binary_search_by(|topic| topic.name.as_str().cmp(name)).ok()?;
        self.topics.get(found)
    }

    /// Returns the sum over all topics. It includes [`Stats::pinned_bytes`].
    pub fn total(&self) -> PartitionMetrics {
        let sum = sum(self.topics.iter().flat_map(|topic| &topic.partitions));
        PartitionMetrics { pinned_bytes: self.pinned_bytes, ..sum }
    }

    /// Returns the same metrics, but with counters that cover only the time since `earlier`.
    ///
    /// If a partition was opened or reopened in between, its counters cover the time since then.
    #[must_use]
    pub fn since(&self, earlier: &Stats) -> Stats {
        let mut stats = self.clone();
        stats.interval = self.taken_at.saturating_sub(earlier.taken_at);
        for topic in &mut stats.topics {
            let Some(before) = earlier.topic(&topic.name) else { continue };
            for partition in &mut topic.partitions {
                // Counters can be subtracted only if the log was not reopened in between.
                let Some(before) = before.partition(partition.partition) else { continue };
                let is_same_log = before.opened && before.log_id == partition.log_id;
                if is_same_log {
                    let now = &mut partition.figures;
                    let before = &before.figures;
                    now.written = now.written.since(before.written);
                    now.read = now.read.since(before.read);
                    now.deleted = now.deleted.since(before.deleted);
                    now.missed = now.missed.saturating_sub(before.missed);
                    now.syncs = now.syncs.since(&before.syncs);
                }
            }
        }
        stats
    }

    /// Divides a count by [`Stats::interval`] in seconds. Returns 0 if no time has passed.
    pub fn per_second(&self, count: u64) -> f64 {
        if self.interval.is_zero() { 0.0 } else { count as f64 / self.interval.as_secs_f64() }
    }
}

impl TopicStats {
    /// Returns the sum over the partitions.
    pub fn total(&self) -> PartitionMetrics {
        sum(self.partitions.iter())
    }

    pub(super) fn partition(&self, number: i32) -> Option<&PartitionStats> {
        let found = self.partitions.binary_search_by_key(&number, |partition| partition.partition).ok()?;
        self.partitions.get(found)
    }
}

fn sum<'p>(partitions: impl Iterator<Item = &'p PartitionStats>) -> PartitionMetrics {
    let mut sum = PartitionMetrics::default();
    for partition in partitions {
        let figures = &partition.figures;
        sum.records += figures.records;
        sum.bytes += figures.bytes;
        sum.segments += figures.segments;
        sum.pinned_bytes += figures.pinned_bytes;
        sum.index_entries += figures.index_entries;
        sum.index_bytes += figures.index_bytes;
        sum.index_memory_bytes += figures.index_memory_bytes;
        sum.written = sum.written.plus(figures.written);
        sum.read = sum.read.plus(figures.read);
        sum.deleted = sum.deleted.plus(figures.deleted);
        sum.missed += figures.missed;
        sum.syncs.add(&figures.syncs);
    }
    sum
}

impl PartitionStats {
    #[cfg(feature = "metrics")]
    pub(super) fn is_same(&self, other: &PartitionStats) -> bool {
        let of =
            |p: &PartitionStats| (p.log_id, p.log_start, p.last_stable_offset, p.high_watermark, p.log_end);
        self.opened == other.opened && of(self) == of(other) && self.figures == other.figures
    }

    /// Converts the status of a partition. Offsets that are not known are -1.
    fn new(partition: i32, status: PartitionStatus) -> Self {
        let mut stats = PartitionStats {
            partition,
            opened: false,
            failure: None,
            log_start: -1,
            last_stable_offset: -1,
            high_watermark: -1,
            log_end: -1,
            figures: PartitionMetrics::default(),
            log_id: LogId::default(),
        };
        match status {
            PartitionStatus::NotOpened(None) => {}
            PartitionStatus::NotOpened(Some(on_disk)) => {
                stats.log_start = on_disk.log_start;
                stats.high_watermark = on_disk.log_end;
                stats.log_end = on_disk.log_end;
                stats.last_stable_offset = on_disk.log_end;
                stats.figures = PartitionMetrics {
                    bytes: on_disk.bytes,
                    segments: on_disk.segments,
                    ..PartitionMetrics::default()
                };
            }
            PartitionStatus::Damaged(error) => stats.failure = Some(error),
            PartitionStatus::Open(log) => {
                stats.opened = true;
                stats.failure = log.failure;
                stats.log_id = log.log_id;
                stats.log_start = log.log_start;
                stats.high_watermark = log.high_watermark;
                stats.log_end = log.log_end;
                stats.last_stable_offset = log.last_stable_offset;
                stats.figures = PartitionMetrics {
                    bytes: log.bytes,
                    segments: log.segments,
                    pinned_bytes: log.pinned_bytes,
                    index_entries: log.index.entries,
                    index_bytes: log.index.bytes,
                    index_memory_bytes: log.index.memory_bytes,
                    written: log.written,
                    read: log.read,
                    deleted: log.deleted,
                    missed: log.missed,
                    syncs: log.syncs,
                    ..PartitionMetrics::default()
                };
            }
        }
        stats.figures.records = u64::try_from(stats.log_end - stats.log_start).unwrap_or(0);
        stats
    }
}

impl StoreInner {
    /// Collects the current metrics of the store, without opening partitions.
    pub(super) fn stats(&self) -> Stats {
        // If changes by another process cannot be read, the known topics are listed.
        let _ = self.follow_topics(None);
        let taken_at = self.env.clock.monotonic();
        let topics = self.topics.sorted().into_iter().map(|topic| {
            let partitions = topic.figures().into_iter();
            TopicStats {
                name: topic.name.to_string(),
                partitions: partitions.map(|(number, status)| PartitionStats::new(number, status)).collect(),
            }
        });
        let transactions = self.coordinator.list();
        Stats {
            interval: taken_at.saturating_sub(self.opened_at),
            topics: topics.collect(),
            open_files: self.env.storage.open_files(),
            pinned_bytes: self.env.pins.bytes(),
            open_transactions: transactions.len(),
            oldest_transaction: transactions.iter().filter_map(|transaction| transaction.age).max(),
            archives: self.archivers.stats(taken_at),
            failed_pools: self.attached.failed_pools(),
            failures: self.env.failures.current(),
            taken_at,
        }
    }
}

const COLUMNS: [&str; 14] = [
    "partition",
    "records",
    "bytes",
    "segments",
    "log start",
    "committed",
    "log end",
    "written/s",
    "",
    "read/s",
    "",
    "syncs",
    "p50/p99/max",
    "pinned",
];

impl fmt::Display for Stats {
    /// Prints a line with the totals, a table of the partitions, and then the failures and the archives.
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let partitions: Vec<_> =
            self.topics.iter().flat_map(|topic| topic.partitions.iter().map(move |p| (topic, p))).collect();
        let opened_count = partitions.iter().filter(|(_, partition)| partition.opened).count();
        let listed =
            partitions.iter().filter(|(_, partition)| partition.opened || partition.figures.bytes > 0);
        let mut rows = vec![COLUMNS.map(str::to_owned)];
        rows.extend(
            listed.map(|(topic, p)| self.row(format!("{}-{}", topic.name, p.partition), &p.figures, Some(p))),
        );
        rows.push(self.row("total".to_owned(), &self.total(), None));
        write!(
            f,
            "over {} | topics: {} | partitions opened: {opened_count} of {} | open files: {} | pinned: {}",
            seconds(self.interval),
            self.topics.len(),
            partitions.len(),
            self.open_files,
            size(self.pinned_bytes),
        )?;
        if let Some(age) = self.oldest_transaction {
            write!(f, " | open transactions: {}, the oldest for {}", self.open_transactions, seconds(age))?;
        }
        writeln!(f)?;
        // Only column 0, the name, is aligned to the left.
        table(f, &rows, &[0])?;
        self.write_failures(f, &partitions)?;
        for archive in &self.archives {
            write!(f, "\n{archive}")?;
        }
        Ok(())
    }
}

impl Stats {
    /// Prints a line for each failed partition, each partition with missed offsets, each failed pool, and each other
    /// failure except those of archives.
    fn write_failures(
        &self,
        f: &mut fmt::Formatter<'_>,
        partitions: &[(&TopicStats, &PartitionStats)],
    ) -> fmt::Result {
        // Failures that have a line of their own are not repeated in the general list below.
        let mut printed = Vec::new();
        for (topic, partition) in partitions {
            if let Some(failure) = &partition.failure {
                write!(f, "\n{}-{} FAILED: {failure}", topic.name, partition.partition)?;
                printed.push((Work::Partition, format!("{}-{}", topic.name, partition.partition)));
            }
            let missed = partition.figures.missed;
            if missed > 0 {
                write!(
                    f,
                    "\n{}-{}: consumers missed {missed} deleted offsets",
                    topic.name, partition.partition
                )?;
            }
        }
        for FailedPool { group, failure } in &self.failed_pools {
            write!(f, "\na pool of group {group:?} has ENDED: {failure}")?;
            printed.push((Work::Pool, group.clone()));
        }
        printed.extend(self.archives.iter().map(|archive| (Work::Archive, archive.location.clone())));
        for failure in &self.failures {
            if !printed.contains(&(failure.work, failure.place.clone())) {
                write!(f, "\n{failure}")?;
            }
        }
        Ok(())
    }

    /// Formats a row of the table. `partition` is `None` for the row of totals, which has no offsets.
    fn row(
        &self,
        name: String,
        figures: &PartitionMetrics,
        partition: Option<&PartitionStats>,
    ) -> [String; COLUMNS.len()] {
        let offset =
            |of: fn(&PartitionStats) -> Offset| partition.map(|p| of(p).to_string()).unwrap_or_default();
        let records_per_second = |traffic: Traffic| rate(self.per_second(traffic.records));
        let bytes_per_second = |traffic: Traffic| size(self.per_second(traffic.bytes).round() as u64);
        let percentiles = [50.0, 99.0, 100.0].map(|percent| figures.syncs.percentile(percent).map(seconds));
        let sync_times = match percentiles.into_iter().collect::<Option<Vec<_>>>() {
            Some(times) => times.join(" / "),
            None => "-".to_owned(),
        };
        [
            name,
            figures.records.to_string(),
            size(figures.bytes),
            figures.segments.to_string(),
            offset(|p| p.log_start),
            offset(|p| p.high_watermark),
            offset(|p| p.log_end),
            records_per_second(figures.written),
            bytes_per_second(figures.written),
            records_per_second(figures.read),
            bytes_per_second(figures.read),
            figures.syncs.count().to_string(),
            sync_times,
            size(figures.pinned_bytes),
        ]
    }
}

/// Prints a table. The columns whose indexes are in `text_columns` are aligned to the left, and the others to the
/// right.
pub(super) fn table<const N: usize>(
    f: &mut fmt::Formatter<'_>,
    rows: &[[String; N]],
    text_columns: &[usize],
) -> fmt::Result {
    let width =
        |column: usize| rows.iter().filter_map(|row| row.get(column)).map(|cell| cell.chars().count()).max();
    let widths: Vec<usize> = (0..N).map(|column| width(column).unwrap_or(0)).collect();
    for (i, row) in rows.iter().enumerate() {
        if i > 0 {
            writeln!(f)?;
        }
        for (column, (cell, &width)) in row.iter().zip(&widths).enumerate() {
            if column > 0 {
                f.write_str("  ")?;
            }
            if !text_columns.contains(&column) {
                write!(f, "{cell:>width$}")?;
            } else if column + 1 < N {
                write!(f, "{cell:<width$}")?;
            } else {
                // The last column needs no padding.
                f.write_str(cell)?;
            }
        }
    }
    Ok(())
}

/// Formats a number of bytes with a binary unit, such as `1.5 MiB`.
pub(super) fn size(bytes: u64) -> String {
    bytesize::ByteSize(bytes).display().iec().to_string()
}

fn rate(per_second: f64) -> String {
    if per_second == 0.0 || per_second >= 10.0 {
        format!("{per_second:.0}")
    } else {
        format!("{per_second:.2}")
    }
}

fn seconds(time: Duration) -> String {
    match time.as_secs_f64() {
        s if s >= 1.0 => format!("{s:.1} s"),
        s if s >= 0.001 => format!("{:.1} ms", s * 1e3),
        s => format!("{:.0} µs", s * 1e6),
    }
}
