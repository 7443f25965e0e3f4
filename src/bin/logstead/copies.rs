//! The commands `verify`, `backup`, `to-kafka` and `from-kafka`, which check and copy whole stores and
//! topics.

use std::path::PathBuf;

use logstead::{ErrorKind, Store, TopicConfig};
use serde_json::json;

use crate::Common;
use crate::archive::findings_json;
use crate::failure::{Done, Failure, REPAIR, not_a_store};
use crate::output::{self, count, size};

/// Read every byte of the store, and name each damaged place
///
/// It changes nothing and works beside a writer. The exit code is 1 when something is damaged.
#[derive(Debug, clap::Args)]
#[command(after_help = "Examples:
  logstead -d data verify
  logstead -d /backup/data verify && echo good")]
pub(crate) struct Verify {}

impl Verify {
    pub(crate) fn run(&self, common: &Common) -> Done {
        let report = Store::verify(&common.dir)?;
        if common.json {
            output::json(&json!({
                "sound": report.is_sound(), "partitions": report.partitions, "segments": report.segments,
                "records": report.records, "bytes": report.bytes, "damaged": findings_json(&report.damaged),
                "damaged_more": report.damaged_more, "unchecked": findings_json(&report.unchecked),
            }))?;
        } else {
            let (partitions, segments) = (count(report.partitions), count(report.segments));
            let (records, bytes) = (count(report.records), size(report.bytes));
            output::line(format_args!(
                "{partitions} partitions, {segments} segments, {records} records, {bytes}"
            ))?;
            for finding in &report.damaged {
                output::line(format_args!("damaged: {finding}"))?;
            }
            if report.damaged_more > 0 {
                output::line(format_args!("and {} more places", report.damaged_more))?;
            }
            for finding in &report.unchecked {
                output::line(format_args!("not checked: {finding}"))?;
            }
            output::line(if report.is_sound() { "nothing is damaged" } else { REPAIR })?;
        }
        if report.is_sound() { Ok(()) } else { Err(Failure::Told) }
    }
}

/// Copy the store to a directory; later calls add what is new
///
/// This works while another program writes to the store. On the same device, closed segments are hard links. For a copy
/// that survives the loss of the device, name a directory on another one.
#[derive(Debug, clap::Args)]
#[command(after_help = "Example:
  logstead -d data backup /backup/data && logstead -d /backup/data verify")]
pub(crate) struct Backup {
    /// A new or an empty directory, or an earlier backup of this store
    to: PathBuf,
}

impl Backup {
    pub(crate) fn run(&self, common: &Common) -> Done {
        let copied = common.open_read_only()?.checkpoint(&self.to)?;
        if common.json {
            return output::json(&json!({
                "segments_linked": copied.segments_linked, "segments_copied": copied.segments_copied,
                "segments_kept": copied.segments_kept, "bytes_copied": copied.bytes_copied,
            }));
        }
        output::line(format_args!("{}: {copied}", self.to.display()))
    }
}

/// Copy a topic into the log directory of a stopped Kafka broker
///
/// The broker must have an empty topic with this name and as many partitions. docs/kafka.md describes all steps.
#[derive(Debug, clap::Args)]
#[command(after_help = "Example:
  logstead -d data to-kafka orders /var/lib/kafka/data")]
pub(crate) struct ToKafka {
    topic: String,
    /// The broker's log.dirs
    log_dir: PathBuf,
}

impl ToKafka {
    pub(crate) fn run(&self, common: &Common) -> Done {
        let store = common.open_existing()?;
        let copied = store.hand_to_broker(&self.topic, &self.log_dir)?;
        store.close()?;
        told(
            common,
            &copied,
            format!("{}: {copied} are in {}; start the broker", self.topic, self.log_dir.display()),
        )
    }
}

/// Copy a topic out of the log directory of a stopped Kafka broker into the store
///
/// The topic keeps all its records until "logstead alter" gives it a retention.ms.
#[derive(Debug, clap::Args)]
#[command(after_help = "Example:
  logstead -d data from-kafka orders /var/lib/kafka/data")]
pub(crate) struct FromKafka {
    topic: String,
    /// The broker's log.dirs
    log_dir: PathBuf,
}

impl FromKafka {
    pub(crate) fn run(&self, common: &Common) -> Done {
        // This returns an error if the topic does not exist, before a new store is created.
        let broker = Store::open_read_only(&self.log_dir).map_err(|error| match error.kind() {
            ErrorKind::NotAStore { path, why } => Failure::Usage(not_a_store(path, why)),
            _ => error.into(),
        })?;
        broker.topic(&self.topic).map_err(|error| match error.kind() {
            ErrorKind::UnknownTopic { topic } => {
                Failure::Usage(format!("there is no topic {topic:?} in {}", self.log_dir.display()))
            }
            _ => error.into(),
        })?;
        drop(broker);
        let store = common.open()?;
        let copied = store.take_from_broker(&self.log_dir, &self.topic, TopicConfig::keep_all())?;
        store.close()?;
        told(common, &copied, format!("{}: {copied} are in {}", self.topic, common.dir.display()))
    }
}

fn told(common: &Common, copied: &logstead::Transfer, text: String) -> Done {
    if !common.json {
        return output::line(text);
    }
    output::json(&json!({
        "partitions": copied.partitions, "segments": copied.segments, "batches": copied.batches, "bytes": copied.bytes,
    }))
}
