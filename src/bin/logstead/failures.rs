//! The commands `failures` and `skip`, which show what holds a running program up, and give up one record.

use std::time::{Duration, SystemTime};

use logstead::inbox::command::{OtherFailure, has_writer};
use logstead::pool::FailingRecord;
use logstead::{ErrorKind, Offset};
use serde_json::json;

use crate::Common;
use crate::failure::{Done, Failure};
use crate::output::{self, or_dash};
use crate::when::{self, Times};

/// Show the records and events that are failing now, and the other failures of the running program
///
/// It asks the program through its inbox. Without one, it shows what the files tell. Causes quote no data of encrypted
/// topics. The exit code is 0 if nothing fails, 1 if something does, and 2 if that is not known because no program with
/// an inbox is running.
#[derive(Debug, clap::Args)]
#[command(after_help = "Examples:
  logstead -d data failures
  logstead -d data failures --longer-than 5m --json      as a health check")]
pub(crate) struct Failures {
    /// Only what has failed for at least this time: 30s, 5m
    #[arg(long, value_name = "DURATION", value_parser = when::duration)]
    longer_than: Option<Duration>,
}

impl Failures {
    pub(crate) fn run(&self, common: &Common) -> Done {
        let store = common.open_read_only()?;
        let answer = match has_writer(&store).then(|| common.options().map(|it| it.open_inbox(&common.dir))) {
            Some(inbox) => match inbox??.failures() {
                Err(error) if matches!(error.kind(), ErrorKind::Locked { .. }) => {
                    Err("the program has no inbox; let it open the store with the setting inbox(true)")
                }
                answer => Ok(answer?),
            },
            None => Err("no program has the store open"),
        };
        let (unknown, (mut records, mut others)) = match answer {
            Ok(failures) => (None, failures),
            Err(why) => (Some(why), (store.failing_records()?, Vec::new())),
        };
        if let Some(time) = self.longer_than {
            let since_1970 = SystemTime::UNIX_EPOCH.elapsed().unwrap_or_default();
            let latest_ms = since_1970.saturating_sub(time).as_millis() as i64;
            records.retain(|record| record.since_ms.is_none_or(|since_ms| since_ms <= latest_ms));
            others.retain(|other| other.since_ms <= latest_ms);
        }
        let is_failing = !records.is_empty() || !others.is_empty();
        if common.json {
            print_json(&records, &others, unknown)?;
        } else if is_failing || unknown.is_none() {
            print_tables(&records, &others)?;
        }
        let Some(why) = unknown else { return if is_failing { Err(Failure::Told) } else { Ok(()) } };
        let text = format!(
            "{why}. So this is only what the files tell: they have no causes, and nothing of process managers; \
             \"logstead groups\" shows who is behind"
        );
        Err(if is_failing { Failure::Data(text) } else { Failure::Usage(text) })
    }
}

fn print_json(records: &[FailingRecord], others: &[OtherFailure], unknown: Option<&str>) -> Done {
    let records = records.iter().map(|FailingRecord { group, partition, offset, attempts, since_ms, cause, .. }| {
        json!({
            "group": group, "topic": &*partition.topic, "partition": partition.partition, "offset": offset,
            "attempts": attempts, "since": since_ms, "cause": cause,
        })
    });
    let others = others.iter().map(|OtherFailure { work, place, since_ms, cause }| {
        json!({ "work": work, "place": place, "since": since_ms, "cause": cause })
    });
    let others = unknown.is_none().then(|| Vec::from_iter(others));
    output::json(&json!({ "records": Vec::from_iter(records), "others": others, "unknown": unknown }))
}

fn print_tables(records: &[FailingRecord], others: &[OtherFailure]) -> Done {
    let times = Times::local();
    let row = |record: &FailingRecord| {
        [
            record.group.clone(),
            record.partition.topic.to_string(),
            record.partition.partition.to_string(),
            record.offset.to_string(),
            or_dash(record.attempts),
            or_dash(record.since_ms.map(|since_ms| times.show_seconds(since_ms))),
            record.cause.clone(),
        ]
    };
    if !records.is_empty() {
        let names = ["GROUP", "TOPIC", ">PARTITION", ">OFFSET", ">ATTEMPTS", "SINCE", "CAUSE"];
        output::table(names, records.iter().map(row))?;
    } else if others.is_empty() {
        output::line("nothing is failing")?;
    }
    others.iter().try_for_each(|OtherFailure { work, place, since_ms, cause }| {
        let subject = if place.is_empty() { work.clone() } else { format!("{work} ({place})") };
        output::line(format_args!("{subject} fails since {}: {cause}", times.show_seconds(*since_ms)))
    })
}

/// Give up one record or event that "logstead failures" lists, while the program runs
///
/// A worker pool makes the record a dead letter. A process manager goes on without the event, and never gets it again.
/// Nothing else is skipped or repeated.
#[derive(Debug, clap::Args)]
#[command(after_help = "Example:
  logstead -d data skip billing orders -p 0 --offset 0")]
pub(crate) struct Skip {
    /// The group, or the name of the process manager
    group: String,
    /// The topic, or the name of the event store
    topic: String,
    /// The partition of the record
    #[arg(short, long, value_name = "N", default_value_t = 0)]
    partition: i32,
    /// Its offset
    #[arg(long, value_name = "N")]
    offset: Offset,
}

impl Skip {
    pub(crate) fn run(&self, common: &Common) -> Done {
        let Skip { group, topic, partition, offset } = self;
        let inbox = common.inbox()?;
        inbox.skip(group, topic, *partition, *offset).map_err(|error| match error.kind() {
            ErrorKind::RequestRefused { why, .. } => Failure::Usage(why.clone()),
            _ => error.into(),
        })?;
        inbox.close()?;
        let text = format!("group {group} has given up offset {offset} of {topic}-{partition}");
        let skipped = json!({ "group": group, "topic": topic, "partition": partition, "offset": offset });
        output::said(common.json, text, &json!({ "skipped": skipped }))
    }
}
