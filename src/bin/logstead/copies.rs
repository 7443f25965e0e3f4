//! The commands `verify`, `backup`, `restore-topic`, `to-kafka` and `from-kafka`, which check and copy whole stores
//! and topics.

use std::path::{Path, PathBuf};

use logstead::retention::PartitionRetention;
use logstead::{ErrorKind, Store};
use serde_json::json;

use crate::Common;
use crate::archive::{expiring, findings_json};
use crate::failure::{Done, Failure, REPAIR, not_a_store, warn};
use crate::output::{self, count, size};
use crate::write::restore_positions;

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
        let report = crate::store_options().verify(&common.dir)?;
        if common.json {
            output::json(&json!({
                "sound": report.is_sound(), "partitions": report.partitions, "segments": report.segments,
                "records": report.records, "bytes": report.bytes, "damaged": findings_json(&report.damaged),
                "damaged_more": report.damaged_more, "unchecked": findings_json(&report.unchecked),
            }))?;
        } else {
            let partitions = count(report.partitions);
            let segments = count(report.segments);
            let records = count(report.records);
            let bytes = size(report.bytes);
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
        // `Told` sets the exit code without a further message.
        if report.is_sound() { Ok(()) } else { Err(Failure::Told) }
    }
}

/// Copy the store to a directory; later calls add what is new
///
/// This works while another program writes to the store. For a copy that survives the loss of the device, name a
/// directory on another one.
#[derive(Debug, clap::Args)]
#[command(after_help = "Example:
  logstead -d data backup /backup/data && logstead -d /backup/data verify")]
pub(crate) struct Backup {
    /// A new or an empty directory, or an earlier backup of this store
    to: PathBuf,
}

impl Backup {
    pub(crate) fn run(&self, common: &Common) -> Done {
        let store = common.open_read_only()?;
        let copied = common.waiting(|| store.checkpoint(&self.to))?;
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
    /// The one of the broker's log.dirs that has all partitions of the topic
    log_dir: PathBuf,
}

impl ToKafka {
    pub(crate) fn run(&self, common: &Common) -> Done {
        let store = common.open_existing()?;
        let copied = common.waiting(|| store.hand_to_broker(&self.topic, &self.log_dir))?;
        store.close()?;
        print_transfer(
            common,
            &copied,
            format!("{}: {copied} are in {}; start the broker", self.topic, self.log_dir.display()),
        )
    }
}

/// Copy a topic out of the log directory of a stopped Kafka broker into the store
///
/// The topic keeps all its records until "logstead alter" gives it a retention.ms. If the directory is that of a
/// logstead store, the topic keeps its settings instead.
#[derive(Debug, clap::Args)]
#[command(after_help = "Example:
  logstead -d data from-kafka orders /var/lib/kafka/data")]
pub(crate) struct FromKafka {
    topic: String,
    /// The one of the broker's log.dirs that has all partitions of the topic
    log_dir: PathBuf,
}

impl FromKafka {
    pub(crate) fn run(&self, common: &Common) -> Done {
        // Read the source first, so that a missing topic is reported before a new store is created.
        let config = open_with_topic(&self.log_dir, &self.topic)?.topic(&self.topic)?.config();
        let copied = import_topic(common, &self.topic, |store| {
            common.waiting(|| store.take_from_broker(&self.log_dir, &self.topic, config.clone()))
        })?;
        print_transfer(common, &copied, format!("{}: {copied} are in {}", self.topic, common.dir.display()))
    }
}

/// Copy a topic of a restored store or of a backup into the store, with all its settings
///
/// The store must lack the topic. An encrypted topic stays encrypted, and this needs no keys. The positions of
/// "write --follow" in the topic are restored with it.
#[derive(Debug, clap::Args)]
#[command(after_help = "Example:
  logstead -d new restore /backup/archive --to -2h --topic orders
  logstead -d data restore-topic orders new")]
pub(crate) struct RestoreTopic {
    topic: String,
    /// The directory of "logstead restore" or "logstead backup"
    from: PathBuf,
}

impl RestoreTopic {
    pub(crate) fn run(&self, common: &Common) -> Done {
        let from = open_with_topic(&self.from, &self.topic)?;
        // Fail if the store does not exist, instead of creating it.
        drop(common.open_read_only()?);
        import_topic(common, &self.topic, |store| {
            store.restore_topic(&self.topic, &from)?;
            restore_positions(store, &self.topic, &from)
        })?;
        let text = format!("{} is in {} with its settings", self.topic, common.dir.display());
        output::said(common.json, text, &json!({ "topic": self.topic }))
    }
}

/// Opens another store or a broker's directory read-only, and checks that it has `topic`.
fn open_with_topic(dir: &Path, topic: &str) -> Result<Store, Failure> {
    let opened =
        crate::store_options().open_read_only(dir).and_then(|store| store.topic(topic).map(|_| store));
    opened.map_err(|error| match error.kind() {
        ErrorKind::NotAStore { path, why } => Failure::Usage(not_a_store(path, why)),
        ErrorKind::UnknownTopic { topic } => {
            Failure::Usage(format!("there is no topic {topic:?} in {}", dir.display()))
        }
        _ => error.into(),
    })
}

/// Opens or creates the store, calls `copy` to import `topic` into it, and closes it. Retention does not run meanwhile,
/// but a warning is printed if it is going to delete records of the topic.
fn import_topic<T>(
    common: &Common,
    topic: &str,
    copy: impl FnOnce(&Store) -> logstead::Result<T>,
) -> Result<T, Failure> {
    let may_create = true;
    let store = common.open(may_create)?;
    let copied = copy(&store)?;
    let deletes_records = |partition: &PartitionRetention| {
        partition.segments.iter().any(|segment| segment.fate.goes() && segment.end > partition.log_start)
    };
    if store.explain_retention(topic)?.partitions.iter().any(deletes_records) {
        warn(expiring(&common.dir, topic));
    }
    store.close()?;
    Ok(copied)
}

/// Prints the result of a transfer to or from a broker, with a warning if partitions may be missing.
fn print_transfer(common: &Common, copied: &logstead::admin::TransferReport, text: String) -> Done {
    if copied.may_lack_partitions {
        warn(format_args!(
            "warning: the broker's directory does not tell how many partitions the topic has; if kafka-topics.sh \
             --describe shows more than {}, delete the copy, bring all into one directory, and repeat this",
            copied.partitions
        ));
    }
    if !common.json {
        return output::line(text);
    }
    output::json(&json!({
        "partitions": copied.partitions, "segments": copied.segments, "batches": copied.batches, "bytes": copied.bytes,
        "may_lack_partitions": copied.may_lack_partitions, "has_open_transaction": copied.open_transaction.is_some(),
    }))
}
