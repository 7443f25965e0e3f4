//! The commands `create`, `alter`, `delete`, `compact` and `retention`, which change topics.

use logstead::admin::Maintenance;
use logstead::inbox::Inbox;
use logstead::inbox::command::Stay;
use logstead::inspect::TopicRole;
use logstead::{ErrorKind, Topic, TopicConfig, inspect};
use serde_json::json;

use crate::Common;
use crate::failure::{Done, Failure};
use crate::output::{self, count, said, size};
use crate::settings::{APPEND_ONLY, Settings};
use crate::topics::{check_point, partitions};
use crate::when::{self, Point};

/// Create a topic, and the store if it does not exist
#[derive(Debug, clap::Args)]
#[command(after_help = "Examples:
  logstead -d data create orders --partitions 4
  logstead -d data create prices cleanup.policy=compact
  logstead -d data create flights retention.ms=-1           keep all records
  logstead -d data create patients logstead.encrypted=true

Settings have Kafka's names; \"logstead -d data describe TOPIC --json\" shows all of a topic.")]
pub(crate) struct Create {
    topic: String,
    #[arg(short, long, value_name = "N", default_value_t = 1)]
    partitions: u32,
    /// Settings that differ from the defaults
    #[arg(value_name = "NAME=VALUE")]
    settings: Vec<String>,
}

impl Create {
    pub(crate) fn run(&self, common: &Common) -> Done {
        let mut config = parse_settings(&self.settings)?;
        if !config.is_set("num.partitions") {
            config = config.partitions(self.partitions);
        }
        // Validate first, so that a refused topic does not leave a newly created store behind.
        inspect::check_new_topic(&self.topic, &config)?;
        let may_create_store = true;
        let inbox = common.inbox_with(Maintenance::Manual, Stay::Short, may_create_store)?;
        inbox.create_topic(&self.topic, config)?;
        inbox.close()?;
        said(common.json, format!("created {}", self.topic), &json!({ "created": self.topic }))
    }
}

/// Change settings of a topic, or give it more partitions
#[derive(Debug, clap::Args)]
#[command(after_help = "Examples:
  logstead -d data alter orders retention.ms=86400000       keep records for a day
  logstead -d data alter orders --partitions 8
  logstead -d data alter orders --unset segment.bytes

The other settings stay as they are.")]
pub(crate) struct Alter {
    topic: String,
    /// The new number of partitions, which cannot be lower than before
    #[arg(short, long, value_name = "N")]
    partitions: Option<u32>,
    /// Return these settings to their defaults
    #[arg(long, value_name = "NAME", value_delimiter = ',')]
    unset: Vec<String>,
    #[arg(value_name = "NAME=VALUE", required_unless_present_any = ["partitions", "unset"])]
    settings: Vec<String>,
}

impl Alter {
    /// Applies the settings, the number of partitions and the unset names as one update of the topic.
    pub(crate) fn run(&self, common: &Common) -> Done {
        let mut config = parse_settings(&self.settings)?;
        if let Some(partitions) = self.partitions
            && !config.is_set("num.partitions")
        {
            config = config.partitions(partitions);
        }
        for name in &self.unset {
            if config.is_set(check_setting_name(name)?) {
                return Err(Failure::Usage(format!(
                    "{name} gets a value and is unset; leave out one of the two"
                )));
            }
            config = config.unset(name)?;
        }
        let inbox = common.inbox()?;
        inbox.update_topic(&self.topic, config)?;
        inbox.close()?;
        said(common.json, format!("changed {}", self.topic), &json!({ "changed": self.topic }))
    }
}

/// Returns `name` if it is a topic setting, and otherwise an error that lists all settings.
fn check_setting_name(name: &str) -> Result<&str, Failure> {
    let names = inspect::topic_setting_names();
    if names.contains(&name) {
        Ok(name)
    } else {
        Err(Failure::Usage(format!("there is no setting {name:?}, only {}", names.join(", "))))
    }
}

/// Parses arguments of the form `NAME=VALUE` into a configuration with only these settings. The last value of a name
/// wins.
fn parse_settings(settings: &[String]) -> Result<TopicConfig, Failure> {
    let mut properties = Vec::new();
    for setting in settings {
        let (name, value) = setting.split_once('=').ok_or_else(|| {
            Failure::Usage(format!(
                "{setting:?} is not a setting; write NAME=VALUE, like retention.ms=86400000"
            ))
        })?;
        let name = name.trim();
        let value = value.trim();
        // A value with a unit, such as `7d`, gets an error that has the number of milliseconds.
        if name.ends_with(".ms")
            && let Ok(duration) = when::duration(value)
        {
            let ms = duration.as_millis();
            return Err(Failure::Usage(format!(
                "{name} is a number of milliseconds; for {value}, write {name}={ms}"
            )));
        }
        properties.retain(|(earlier, _)| *earlier != name);
        properties.push((check_setting_name(name)?, value));
    }
    Ok(inspect::topic_changes(&properties)?)
}

/// Delete a topic with all its records, or its records before an offset or a time
#[derive(Debug, clap::Args)]
#[command(after_help = "Examples:
  logstead -d data delete orders                   the whole topic
  logstead -d data delete orders --before -30d     up to the first record of the last 30 days")]
pub(crate) struct Delete {
    topic: String,
    /// Keep the topic, and the records from this offset or time on
    #[arg(long, value_name = "POINT", allow_hyphen_values = true)]
    before: Option<Point>,
    /// With --before: only in these partitions
    #[arg(short, long, value_name = "N", value_delimiter = ',', requires = "before")]
    partition: Vec<i32>,
    /// Delete the topic even if it is append-only, as event stores are, or has the keys of encrypted topics
    #[arg(long, conflicts_with = "before")]
    force: bool,
}

/// The topics of `PassphraseKey` and `SubjectKeys`.
const KEY_TOPICS: [&str; 2] = [TopicRole::PassphraseKey.text(), TopicRole::SubjectKeys.text()];

impl Delete {
    /// Deletes the topic, or with `--before` its old records.
    pub(crate) fn run(&self, common: &Common) -> Done {
        let inbox = common.inbox()?;
        let topic = inbox.store().topic(&self.topic)?;
        match self.before {
            None => self.delete_topic(common, inbox, topic),
            Some(before) => self.delete_records(common, inbox, topic, before),
        }
    }

    /// Deletes the whole topic. An append-only topic, and one with encryption keys, need `--force`.
    fn delete_topic(&self, common: &Common, inbox: Inbox, topic: Topic) -> Done {
        if !self.force && Settings::of(&topic.config()).is_on(APPEND_ONLY) {
            let why = "is append-only, so its records are meant to stay; add --force to delete it";
            return Err(Failure::Usage(format!("{} {why}", self.topic)));
        }
        if !self.force && KEY_TOPICS.contains(&self.topic.as_str()) {
            let why = "has keys without which encrypted records cannot be read; add --force to delete it";
            return Err(Failure::Usage(format!("{} {why}", self.topic)));
        }
        inbox.delete_topic(&self.topic)?;
        inbox.close()?;
        said(common.json, format!("deleted {}", self.topic), &json!({ "deleted": self.topic }))
    }

    /// Deletes the records before an offset or a time, and prints the new start of each partition.
    fn delete_records(&self, common: &Common, inbox: Inbox, topic: Topic, before: Point) -> Done {
        let numbers =
            if self.partition.is_empty() { partitions(&topic).collect() } else { self.partition.clone() };
        check_point(before, &topic, &numbers)?;
        // Resolve the offsets of all partitions first, so that an error there leaves all records in place.
        let mut starts = Vec::new();
        for number in numbers {
            let partition = topic.partition(number)?;
            let end = partition.try_high_watermark()?;
            let before = match before {
                Point::Offset(offset) => offset.min(end),
                Point::Time(ms) => partition.offset_for_time(ms)?.map_or(end, |(offset, _)| offset),
            };
            starts.push((number, before));
        }
        // Replace each requested start by the one that the partition has afterwards.
        for (number, start) in &mut starts {
            *start = inbox.delete_records(&self.topic, *number, *start)?;
        }
        drop(topic);
        inbox.close()?;
        if common.json {
            let starts = starts
                .iter()
                .map(|(partition, start)| json!({ "partition": partition, "start_offset": start }));
            return output::json(&starts.collect());
        }
        output::table(
            [">PARTITION", ">STARTS AT"],
            starts.iter().map(|(p, start)| [p.to_string(), start.to_string()]),
        )
    }
}

/// Compact a topic now: keep the last record of each key
#[derive(Debug, clap::Args)]
#[command(after_help = "Example:
  logstead -d data compact prices

The topic needs cleanup.policy=compact. Records younger than min.compaction.lag.ms are not compacted.")]
pub(crate) struct Compact {
    topic: String,
}

impl Compact {
    /// Compacts the topic, and prints the records and bytes of each partition before and after.
    pub(crate) fn run(&self, common: &Common) -> Done {
        let inbox = common.inbox()?;
        let is_append_only =
            || inbox.store().topic(&self.topic).is_ok_and(|topic| topic.config().get_append_only());
        let reports = inbox.compact_now(&self.topic).map_err(|error| match error.kind() {
            ErrorKind::InvalidConfig { name: "cleanup.policy", .. } if is_append_only() => {
                Failure::Usage(format!("{} is append-only, so it cannot be compacted", self.topic))
            }
            ErrorKind::InvalidConfig { name: "cleanup.policy", .. } => Failure::Usage(format!(
                "{topic} is not a compacted topic; logstead alter {topic} cleanup.policy=compact makes it one, \
                 which keeps only the last record of each key, and no record without a key",
                topic = self.topic
            )),
            _ => error.into(),
        })?;
        inbox.close()?;
        if common.json {
            let reports = reports.iter().map(|report| {
                json!({
                    "partition": report.partition, "records_before": report.records_before,
                    "records_after": report.records_after, "bytes_before": report.bytes_before,
                    "bytes_after": report.bytes_after,
                })
            });
            return output::json(&reports.collect());
        }
        if reports.is_empty() {
            return output::line(format_args!("{}: there is nothing to compact", self.topic));
        }
        output::table(
            [">PARTITION", ">RECORDS", ">NOW", ">SIZE", ">NOW"],
            reports.iter().map(|report| {
                [
                    report.partition.to_string(),
                    count(report.records_before),
                    count(report.records_after),
                    size(report.bytes_before),
                    size(report.bytes_after),
                ]
            }),
        )
    }
}

/// Delete now what the topics' retention settings do not keep
///
/// A running program does this by itself every few minutes. "logstead stats" shows what is kept, until when,
/// and why.
#[derive(Debug, clap::Args)]
#[command(after_help = "Example:
  logstead -d data retention")]
pub(crate) struct Retention {}

impl Retention {
    pub(crate) fn run(&self, common: &Common) -> Done {
        let inbox = common.inbox()?;
        let run = inbox.run_retention_now()?;
        inbox.close()?;
        said(
            common.json,
            format!("deleted {} segments, {}", run.segments, size(run.bytes)),
            &json!({ "segments": run.segments, "bytes": run.bytes }),
        )
    }
}
