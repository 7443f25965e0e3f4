//! The commands `topics`, `describe` and `stats`, which show the content of a store and why it needs its disk
//! space.

use std::collections::BTreeMap;

use logstead::admin::RecoveryEvent;
use logstead::inspect::without_values;
use logstead::retention::RetentionReport;
use logstead::stats::PartitionStats;
use logstead::{ErrorKind, Partition, Store, Topic, TopicConfig};
use serde_json::json;

use crate::Common;
use crate::failure::{Done, Failure, Problems, warn};
use crate::output::{self, count, or_dash, size};
use crate::when::{Point, Times};

/// List the topics: partitions, offsets, bytes, and settings that differ from the defaults
///
/// OFFSETS is the distance from the start to the end of the partitions. A topic that is compacted or has transactions
/// has fewer records.
#[derive(Debug, clap::Args)]
#[command(after_help = "Examples:
  logstead -d data topics
  logstead -d data topics --json | jq -r '.[].topic'")]
pub(crate) struct Topics {
    /// Show offsets and sizes even if there are more than 1,000 partitions, which opens each of them
    #[arg(long)]
    sizes: bool,
}

/// Up to this many partitions are opened without the option `--sizes`.
const OPENED_PARTITIONS_MAX: u32 = 1_000;

impl Topics {
    /// Lists the topics. Offsets and sizes are shown only for topics whose partitions could all be opened.
    pub(crate) fn run(&self, common: &Common) -> Done {
        let store = common.open_read_only()?;
        let all_topics = store.topics();
        let shows_sizes =
            self.sizes || all_topics.iter().map(Topic::partitions).sum::<u32>() <= OPENED_PARTITIONS_MAX;
        let mut problems = Problems::default();
        // Open all partitions of a topic, because the statistics are complete only for open ones.
        let opens_completely = |topic: &&Topic| open_all_partitions(topic, &mut problems);
        let complete_topics: Vec<&str> = if shows_sizes {
            all_topics.iter().filter(opens_completely).map(Topic::name).collect()
        } else {
            Vec::new()
        };
        // Without sizes no partition was opened above, so report at least the damage that the open of the store has
        // found.
        if !shows_sizes {
            tell_missing(&store, &mut problems);
        }
        // Skip the statistics if no sizes are shown, because they need a listing of each partition's directory.
        let stats = if shows_sizes { Some(store.stats()) } else { None };
        let total = |name: &str| {
            if !complete_topics.contains(&name) {
                return None;
            }
            Some(stats.as_ref()?.topic(name)?.total())
        };
        let defaults = TopicConfig::default().properties();
        if common.json {
            let topics = all_topics.iter().map(|topic| {
                let total = total(topic.name());
                json!({
                    "topic": topic.name(), "partitions": topic.partitions(), "records": total.as_ref().map(|t| t.records),
                    "bytes": total.as_ref().map(|t| t.bytes), "settings": changed(&topic.config(), &defaults),
                })
            });
            output::json(&topics.collect())?;
        } else {
            output::table(
                ["TOPIC", ">PARTITIONS", ">OFFSETS", ">SIZE", "SETTINGS"],
                all_topics.iter().map(|topic| {
                    let total = total(topic.name());
                    [
                        topic.name().to_owned(),
                        topic.partitions().to_string(),
                        or_dash(total.as_ref().map(|total| count(total.records))),
                        or_dash(total.as_ref().map(|total| size(total.bytes))),
                        line_of(changed(&topic.config(), &defaults)),
                    ]
                }),
            )?;
        }
        if all_topics.is_empty() && !common.json {
            // The user may have named the wrong directory.
            warn(format_args!(
                "there are no topics in {}; --dir names another directory",
                common.dir.display()
            ));
        }
        problems.end()
    }
}

/// Opens all partitions of a topic, and reports those that fail. Returns whether none has failed.
fn open_all_partitions(topic: &Topic, problems: &mut Problems) -> bool {
    let results: Vec<_> = present_partitions(topic).map(|partition| check_start(partition?)).collect();
    let partition_count = results.len();
    let opened_count = results.into_iter().filter_map(|result| problems.ok(result)).count();
    opened_count == partition_count
}

/// Reports the partitions that the open of the store has found damaged, without opening any.
pub(crate) fn tell_missing(store: &Store, problems: &mut Problems) {
    for report in &store.recovery_report().partitions {
        for event in &report.events {
            if let RecoveryEvent::Damaged { why } = event {
                let topic = report.topic.clone();
                let partition = report.partition;
                let why = why.clone();
                problems.tell(logstead::Error::from(ErrorKind::Damaged { topic, partition, why }));
            }
        }
    }
}

/// Show the partitions of a topic: offsets, records, bytes, and the times of the oldest and the newest record
///
/// Records need not be in the order of their times, so this reads all of them.
#[derive(Debug, clap::Args)]
#[command(after_help = "Example:
  logstead -d data describe orders")]
pub(crate) struct Describe {
    topic: String,
    /// Leave out the times, and read no records
    #[arg(long)]
    no_times: bool,
}

impl Describe {
    /// Prints the settings of a topic, and the figures of each partition. A partition that cannot be read is reported,
    /// and has no figures.
    pub(crate) fn run(&self, common: &Common) -> Done {
        let store = common.open_read_only()?;
        let topic = store.topic(&self.topic)?;
        let mut problems = Problems::default();
        // By partition: its oldest and newest timestamp, or why it could not be read.
        let mut time_ranges = BTreeMap::new();
        let mut failures = BTreeMap::new();
        for number in partitions(&topic) {
            let time_range = open_partition(&topic, number).and_then(|partition| {
                let Some(partition) = partition else { return Ok(None) };
                let partition = check_start(partition)?;
                if self.no_times { Ok(None) } else { oldest_and_newest(partition) }
            });
            if let Err(error) = &time_range {
                failures.insert(number, error.to_string());
            }
            if let Some(Some(time_range)) = problems.ok(time_range) {
                time_ranges.insert(number, time_range);
            }
        }
        let compaction = problems.ok(compaction_rule(&topic)).flatten();
        let stats = store.stats();
        let partitions =
            stats.topic(&self.topic).map(|topic| topic.partitions.as_slice()).unwrap_or_default();
        let time_range = |p: &PartitionStats| time_ranges.get(&p.partition).copied().unzip();
        if common.json {
            let partitions = partitions.iter().map(|p| {
let (oldest, newest) = time_range(p);
                let opened = if p.opened { Some(p) } else { None };
                json!({
                    "partition": p.partition, "start_offset": opened.map(|p| p.log_start),
                    "end_offset": opened.map(|p| p.high_watermark), "records": opened.map(|p| p.figures.records),
                    "bytes": opened.map(|p| p.figures.bytes), "segments": opened.map(|p| p.figures.segments),
                    "oldest_ms": oldest, "newest_ms": newest, "failure": failures.get(&p.partition),
                })
            });
            let all: BTreeMap<_, _> =
                TopicConfig::default().properties().into_iter().chain(topic.config().properties()).collect();
            output::json(&json!({
                "topic": self.topic, "id": topic.id(), "settings": all, "compaction": compaction,
                "partitions": partitions.collect::<Vec<_>>(),
            }))?;
        } else {
            let settings = settings(&topic.config());
            let settings = if settings.is_empty() { "defaults" } else { &settings };
            output::line(format_args!("{}, settings: {settings}", self.topic))?;
            if let Some(rule) = compaction {
                output::line(format_args!("compaction: {rule}"))?;
            }
            let times = Times::local();
            let time = |ms: Option<i64>| or_dash(ms.map(|ms| times.show_seconds(ms)));
            output::table(
                [">PARTITION", ">START", ">END", ">OFFSETS", ">SIZE", ">SEGMENTS", "OLDEST", "NEWEST"],
                partitions.iter().map(|p| {
                    let (oldest, newest) = time_range(p);
                    let opened = if p.opened { Some(p) } else { None };
                    [
                        p.partition.to_string(),
                        or_dash(opened.map(|p| p.log_start)),
                        or_dash(opened.map(|p| p.high_watermark)),
                        or_dash(opened.map(|p| count(p.figures.records))),
                        or_dash(opened.map(|p| size(p.figures.bytes))),
                        or_dash(opened.map(|p| p.figures.segments)),
                        time(oldest),
                        time(newest),
                    ]
                }),
            )?;
        }
        problems.end()
    }
}

/// Returns a text that says whether compaction works across partitions or within each. Returns `None` if the topic is
/// not compacted.
fn compaction_rule(topic: &logstead::Topic) -> logstead::Result<Option<&'static str>> {
    let compacting = [logstead::CleanupPolicy::COMPACT, logstead::CleanupPolicy::COMPACT_DELETE];
    if !compacting.contains(&topic.config().get_cleanup_policy()) {
        return Ok(None);
    }
    let is_across = logstead::inspect::compacts_across_partitions(topic)?;
    Ok(Some(if is_across { "across partitions" } else { "each partition alone" }))
}

/// Reads the first record, and returns an error if the start of the log is lost. The offsets of a partition do not
/// reveal such a loss.
fn check_start(partition: Partition) -> logstead::Result<Partition> {
    match without_values(partition.clone()).read(partition.try_log_start_offset()?, 1) {
        // `OffsetOutOfRange` is no loss: the writer has deleted these records meanwhile.
        Err(error) if !matches!(error.kind(), ErrorKind::OffsetOutOfRange { .. }) => Err(error),
        _ => Ok(partition),
    }
}

/// Returns the lowest and the highest timestamp, or `None` if no record has one.
fn oldest_and_newest(partition: Partition) -> logstead::Result<Option<(i64, i64)>> {
    let partition = without_values(partition);
    let start = partition.try_log_start_offset()?;
    let bar = output::progress(partition.try_high_watermark()?.abs_diff(start), "reading times");
    let mut oldest = i64::MAX;
    // Stays negative if no record has a timestamp.
    let mut newest = -1;
    for records in partition.scan(start) {
        let records = records?;
        for time in records.iter().map(|record| record.timestamp_ms()).filter(|time| *time >= 0) {
            oldest = oldest.min(time);
            newest = newest.max(time);
        }
        bar.inc(records.len() as u64);
    }
    Ok(if newest >= 0 { Some((oldest, newest)) } else { None })
}

/// Show what holds disk space, until when, and why
///
/// Without a topic there is one line for each topic, the largest first. With a topic, each of its segments is
/// listed.
#[derive(Debug, clap::Args)]
#[command(after_help = "Examples:
  logstead -d data stats
  logstead -d data stats orders")]
pub(crate) struct Stats {
    topic: Option<String>,
}

impl Stats {
    /// Explains the retention of one topic segment by segment, or of all topics with one row for each. Only the error
    /// of a named topic ends the command.
    pub(crate) fn run(&self, common: &Common) -> Done {
        let store = common.open_read_only()?;
        let names = self.topic.clone().map_or_else(|| store.topic_names(), |topic| vec![topic]);
        let mut reports = Vec::new();
        let mut problems = Problems::default();
        for name in names {
            match store.explain_retention(&name) {
                Ok(report) => reports.push(report),
                Err(error) if self.topic.is_some() => return Err(error.into()),
                Err(error) => problems.tell(error),
            }
        }
        reports.sort_by_key(|report| std::cmp::Reverse(bytes_of(report)));
        if common.json {
            output::json(&reports.iter().map(segments_json).collect())?;
        } else if self.topic.is_some() {
            segments_table(&reports)?;
        } else {
            topics_table(&reports)?;
        }
        problems.end()
    }
}

/// Prints one row for each topic with its size, the time of its next deletion and why its data is kept, and a total.
fn topics_table(reports: &[RetentionReport]) -> Done {
    let times = Times::local();
    let total = reports.iter().map(bytes_of).sum();
    let rows = reports.iter().map(|report| {
        let segments = || report.partitions.iter().flat_map(|partition| &partition.segments);
        let next_deletion_ms = segments().filter_map(|segment| segment.until_ms).min();
        // The oldest segment of a partition determines the reason, because later segments stay at least as
        // long.
        let mut reasons: Vec<_> = report
            .partitions
            .iter()
            .filter_map(|partition| partition.segments.iter().find(|segment| segment.bytes > 0))
            .map(|segment| segment.fate.to_string())
            .collect();
        reasons.sort_unstable();
        reasons.dedup();
        [
            report.topic.clone(),
            size(bytes_of(report)),
            segments().count().to_string(),
            or_dash(next_deletion_ms.map(|ms| times.show_seconds(ms))),
            reasons.join("; "),
        ]
    });
    let sum = ["total".to_owned(), size(total), String::new(), String::new(), String::new()];
    output::table(["TOPIC", ">SIZE", ">SEGMENTS", "NEXT GOES", "WHY IT IS KEPT"], rows.chain([sum]))
}

/// Prints one row for each segment, with the time at which retention deletes it and why it is kept.
fn segments_table(reports: &[RetentionReport]) -> Done {
    let times = Times::local();
    let time = |ms: Option<i64>| or_dash(ms.map(|ms| times.show_seconds(ms)));
    let segments = reports.iter().flat_map(|report| &report.partitions);
    let segments =
        segments.flat_map(|partition| partition.segments.iter().map(move |s| (partition.partition, s)));
    output::table(
        [">PARTITION", ">FROM", ">TO", ">SIZE", "NEWEST", "GOES", "WHY IT IS KEPT"],
        segments.map(|(partition, segment)| {
            [
                partition.to_string(),
                segment.base.to_string(),
                segment.end.to_string(),
                size(segment.bytes),
                time(segment.aged_ms),
                time(segment.until_ms),
                segment.fate.to_string(),
            ]
        }),
    )
}

pub(crate) fn segments_json(report: &RetentionReport) -> serde_json::Value {
    let segments = report.partitions.iter().flat_map(|partition| {
        partition.segments.iter().map(|segment| {
            json!({
                "partition": partition.partition, "base_offset": segment.base, "end_offset": segment.end,
                "bytes": segment.bytes, "newest_ms": segment.aged_ms, "until_ms": segment.until_ms,
                "why": segment.fate.to_string(),
            })
        })
    });
    json!({ "topic": report.topic, "bytes": bytes_of(report), "segments": segments.collect::<Vec<_>>() })
}

pub(crate) fn bytes_of(report: &RetentionReport) -> u64 {
    report.partitions.iter().flat_map(|partition| &partition.segments).map(|segment| segment.bytes).sum()
}

/// Returns the numbers of a topic's partitions. A broker's directory may lack some of them.
pub(crate) fn partitions(topic: &Topic) -> std::ops::Range<i32> {
    0..i32::try_from(topic.partitions()).unwrap_or(i32::MAX)
}

/// Returns an error if `point` is an offset beyond the end of these partitions that was probably meant as a time. An
/// empty `numbers` means all partitions.
pub(crate) fn check_point(point: Point, topic: &Topic, numbers: &[i32]) -> Done {
    let Point::Offset(_) = point else { return Ok(()) };
    let chosen = partitions(topic).filter(|number| numbers.is_empty() || numbers.contains(number));
    // Skip a partition that cannot be opened. The calling command reports that error.
    let ends = chosen.filter_map(|number| topic.partition(number).ok()?.try_high_watermark().ok());
    let Some(end) = ends.max() else { return Ok(()) };
    point.check(topic.name(), end).map_err(Failure::Usage)
}

/// Opens a partition. Returns `None` if a broker keeps it in another directory.
pub(crate) fn open_partition(topic: &Topic, number: i32) -> logstead::Result<Option<Partition>> {
    match topic.partition(number).and_then(|partition| partition.try_log_start_offset().map(|_| partition)) {
        Err(error) if matches!(error.kind(), ErrorKind::UnknownPartition { .. }) => Ok(None),
        opened => opened.map(Some),
    }
}

/// Opens the partitions of a topic, except those that a broker keeps in another directory.
pub(crate) fn present_partitions(topic: &Topic) -> impl Iterator<Item = logstead::Result<Partition>> {
    partitions(topic).filter_map(|number| open_partition(topic, number).transpose())
}

type Properties = Vec<(&'static str, String)>;

/// Returns the settings that differ from the defaults.
fn changed(config: &TopicConfig, defaults: &Properties) -> BTreeMap<&'static str, String> {
    let own = config.properties().into_iter().filter(|own| !defaults.contains(own));
    own.filter(|(name, _)| *name != "num.partitions").collect()
}

pub(crate) fn settings(config: &TopicConfig) -> String {
    line_of(changed(config, &TopicConfig::default().properties()))
}

fn line_of(settings: BTreeMap<&'static str, String>) -> String {
    settings.into_iter().map(|(name, value)| format!("{name}={value}")).collect::<Vec<_>>().join(" ")
}
