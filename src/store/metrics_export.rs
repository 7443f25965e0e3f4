//! Passes the metrics of a store to the recorder of the `metrics` facade, every few seconds and when the
//! store is closed.
//!
//! The recorder is the user's code, so it is called with no lock held.

use std::time::Duration;

use ::metrics::{Label, SharedString, Unit};

use super::StoreInner;
use super::stats::{PartitionStats, Stats};
use crate::base::error::ErrorKind;
use crate::base::sync::{Mutex, Rank};

/// How often the metrics are exported.
const INTERVAL: Duration = Duration::from_secs(5);

#[derive(Clone, Copy)]
enum MetricKind {
    Counter,
    Gauge,
    Histogram,
}

const RECORDS_WRITTEN: &str = "logstead_records_written_total";
const BYTES_WRITTEN: &str = "logstead_bytes_written_total";
const RECORDS_READ: &str = "logstead_records_read_total";
const BYTES_READ: &str = "logstead_bytes_read_total";
const RECORDS_DELETED: &str = "logstead_records_deleted_total";
const BYTES_DELETED: &str = "logstead_bytes_deleted_total";
const RECORDS_MISSED: &str = "logstead_records_missed_total";
const SYNC_SECONDS: &str = "logstead_sync_seconds";
const RECORDS: &str = "logstead_records";
const BYTES: &str = "logstead_bytes";
const SEGMENTS: &str = "logstead_segments";
const INDEX_ENTRIES: &str = "logstead_index_entries";
const INDEX_BYTES: &str = "logstead_index_bytes";
const LOG_START: &str = "logstead_log_start_offset";
const HIGH_WATERMARK: &str = "logstead_high_watermark";
const LOG_END: &str = "logstead_log_end_offset";
const PINNED_BYTES: &str = "logstead_pinned_bytes";
const OPEN_FILES: &str = "logstead_open_files";
const FAILED_PARTITIONS: &str = "logstead_failed_partitions";
const FAILURES: &str = "logstead_failures";
const CLOCK_AHEAD: &str = "logstead_clock_ahead_seconds";
const ARCHIVE_AGE: &str = "logstead_archive_age_seconds";
const ARCHIVE_FAILING: &str = "logstead_archive_failing";
const POOL_FAILED: &str = "logstead_pool_failed";

/// All metrics. `docs/reference.md` describes them in more detail.
const DESCRIPTIONS: [(&str, MetricKind, Unit, &str); 24] = [
    (RECORDS_WRITTEN, MetricKind::Counter, Unit::Count, "records appended"),
    (BYTES_WRITTEN, MetricKind::Counter, Unit::Bytes, "bytes of appended batches, as stored"),
    (RECORDS_READ, MetricKind::Counter, Unit::Count, "records read"),
    (BYTES_READ, MetricKind::Counter, Unit::Bytes, "bytes of read batches, as stored"),
    (RECORDS_DELETED, MetricKind::Counter, Unit::Count, "offsets deleted at the start of the log"),
    (BYTES_DELETED, MetricKind::Counter, Unit::Bytes, "bytes of deleted segments"),
    (
        RECORDS_MISSED,
        MetricKind::Counter,
        Unit::Count,
        "offsets that consumers skipped because they were deleted",
    ),
    (SYNC_SECONDS, MetricKind::Histogram, Unit::Seconds, "duration of each sync"),
    (RECORDS, MetricKind::Gauge, Unit::Count, "offsets between the start and the end of the log"),
    (BYTES, MetricKind::Gauge, Unit::Bytes, "bytes of the segments"),
    (SEGMENTS, MetricKind::Gauge, Unit::Count, "segments"),
    (INDEX_ENTRIES, MetricKind::Gauge, Unit::Count, "entries of the index by keys and headers"),
    (INDEX_BYTES, MetricKind::Gauge, Unit::Bytes, "bytes of the files of this index"),
    (LOG_START, MetricKind::Gauge, Unit::Count, "first offset that can be read"),
    (HIGH_WATERMARK, MetricKind::Gauge, Unit::Count, "one past the last committed offset"),
    (LOG_END, MetricKind::Gauge, Unit::Count, "one past the last written offset"),
    (
        PINNED_BYTES,
        MetricKind::Gauge,
        Unit::Bytes,
        "bytes that cannot be freed because the program holds records",
    ),
    (OPEN_FILES, MetricKind::Gauge, Unit::Count, "open file descriptors of logs"),
    (FAILED_PARTITIONS, MetricKind::Gauge, Unit::Count, "partitions that are poisoned or damaged"),
    (FAILURES, MetricKind::Gauge, Unit::Count, "failures that have no caller, and have not ended"),
    (CLOCK_AHEAD, MetricKind::Gauge, Unit::Seconds, "how far the system clock jumped ahead"),
    (
        ARCHIVE_AGE,
        MetricKind::Gauge,
        Unit::Seconds,
        "time since the archive was last known to have everything",
    ),
    (ARCHIVE_FAILING, MetricKind::Gauge, Unit::Count, "1 while the archiver fails, otherwise 0"),
    (
        POOL_FAILED,
        MetricKind::Gauge,
        Unit::Count,
        "1 after an error has ended a worker pool, until the next one starts",
    ),
];

pub(super) struct MetricsExporter {
    /// The metrics that were exported last.
    exported: Mutex<Option<Stats>>,
    /// When the next export is due, on the monotonic clock. It has a lock of its own, because the task that plans the
    /// maintenance must learn the deadline also during an export.
    due: Mutex<Duration>,
}

impl Default for MetricsExporter {
    fn default() -> Self {
        MetricsExporter { exported: Mutex::ranked(Rank::Exported, None), due: Mutex::default() }
    }
}

impl MetricsExporter {
    /// Returns when the next export is due, on the monotonic clock.
    pub(super) fn due(&self) -> Duration {
        *self.due.lock()
    }

    /// Passes everything to the recorder that has changed since the last export.
    pub(super) fn export(&self, store: &StoreInner) {
        let (stats, before) = {
            let _frozen = store.env.freeze_clock();
            let next_due = store.env.clock.monotonic() + INTERVAL;
            *self.due.lock() = next_due;
            let mut exported = self.exported.lock();
            let stats = store.stats();
            let before = exported.replace(stats.clone());
            (stats, before)
        };
        // The descriptions of the metrics are sent with each export, because the recorder may be installed after the
        // store was opened.
        describe();
        let root = Label::new("store", store.env.root.display().to_string());
        export_changed_partitions(&stats, before.as_ref(), &root);
        let partitions = stats.topics.iter().flat_map(|topic| &topic.partitions);
        let failed_partitions = partitions.filter(|partition| partition.failure.is_some()).count();
        for archive in &stats.archives {
            let labels = [root.clone(), Label::new("archive", archive.location.clone())];
            if let Some(age) = archive.age {
                set(ARCHIVE_AGE, &labels, age.as_secs_f64());
            }
            set(ARCHIVE_FAILING, &labels, archive.failure.is_some().into());
        }
        // Reset the gauges of the pools that had failed at the last export, and then set those that are failed now.
        let earlier = before.iter().flat_map(|before| &before.failed_pools).map(|pool| (pool, 0.0));
        for (pool, value) in earlier.chain(stats.failed_pools.iter().map(|pool| (pool, 1.0))) {
            let is_handler = matches!(pool.failure.kind(), ErrorKind::HandlerFailed { .. });
            let cause = Label::new("cause", if is_handler { "handler" } else { "store" });
            set(POOL_FAILED, &[root.clone(), Label::new("group", pool.group.clone()), cause], value);
        }
        let labels = [root];
        set(PINNED_BYTES, &labels, stats.pinned_bytes as f64);
        set(OPEN_FILES, &labels, stats.open_files as f64);
        set(FAILED_PARTITIONS, &labels, failed_partitions as f64);
        set(FAILURES, &labels, stats.failures.len() as f64);
        let ahead_ms = store.env.checked_now().ahead_ms;
        set(CLOCK_AHEAD, &labels, ahead_ms as f64 / 1e3);
    }
}

/// Exports the metrics of the open partitions that have changed since `before`, the last export. `root` is the label of
/// the store.
fn export_changed_partitions(stats: &Stats, before: Option<&Stats>, root: &Label) {
    // `changes` has the same topics and partitions as `stats`, so the two can be zipped.
    let changes = match before {
        Some(before) => stats.since(before),
        None => stats.clone(),
    };
    for (topic, topic_changes) in stats.topics.iter().zip(&changes.topics) {
        let topic_before = before.and_then(|before| before.topic(&topic.name));
        let name = SharedString::from(topic.name.clone());
        for (partition, changed) in topic.partitions.iter().zip(&topic_changes.partitions) {
            let partition_before = topic_before.and_then(|before| before.partition(partition.partition));
            if partition.opened && !partition_before.is_some_and(|before| before.is_same(partition)) {
                let number = partition.partition.to_string();
                let labels =
                    [root.clone(), Label::new("topic", name.clone()), Label::new("partition", number)];
                export_partition(partition, changed, &labels);
            }
        }
    }
}

fn describe() {
    for (name, kind, unit, what) in DESCRIPTIONS {
        match kind {
            MetricKind::Counter => ::metrics::describe_counter!(name, unit, what),
            MetricKind::Gauge => ::metrics::describe_gauge!(name, unit, what),
            MetricKind::Histogram => ::metrics::describe_histogram!(name, unit, what),
        }
    }
}

/// Passes the metrics of one partition to the recorder. The gauges come from `partition`. The counters come from
/// `changed`, which covers the time since the last export.
fn export_partition(partition: &PartitionStats, changed: &PartitionStats, labels: &[Label]) {
    let figures = &partition.figures;
    let changed = &changed.figures;
    let count = |name: &'static str, more| ::metrics::counter!(name, labels.iter()).increment(more);
    count(RECORDS_WRITTEN, changed.written.records);
    count(BYTES_WRITTEN, changed.written.bytes);
    count(RECORDS_READ, changed.read.records);
    count(BYTES_READ, changed.read.bytes);
    count(RECORDS_DELETED, changed.deleted.records);
    count(BYTES_DELETED, changed.deleted.bytes);
    count(RECORDS_MISSED, changed.missed);
    let times = ::metrics::histogram!(SYNC_SECONDS, labels.iter());
    // The single durations are not kept, so each sync is recorded with the upper bound of its bucket.
    for (end, syncs) in changed.syncs.buckets() {
        times.record_many(end, usize::try_from(syncs).unwrap_or(usize::MAX));
    }
    set(RECORDS, labels, figures.records as f64);
    set(BYTES, labels, figures.bytes as f64);
    set(SEGMENTS, labels, figures.segments as f64);
    if figures.index_entries > 0 {
        set(INDEX_ENTRIES, labels, figures.index_entries as f64);
        set(INDEX_BYTES, labels, figures.index_bytes as f64);
    }
    set(LOG_START, labels, partition.log_start as f64);
    set(HIGH_WATERMARK, labels, partition.high_watermark as f64);
    set(LOG_END, labels, partition.log_end as f64);
}

fn set(name: &'static str, labels: &[Label], value: f64) {
    ::metrics::gauge!(name, labels.iter()).set(value);
}
