//! The command `dead-letters`, which lists the records that a worker pool or an application has given up, and sends
//! them back.

mod journal;
mod send_back;

use logstead::{IsolationLevel, RecordRef, SharedRecord, Store};
use serde_json::json;

use crate::Common;
use crate::failure::{Done, Failure, Problems, lacks_key};
use crate::output::{self, or_dash, short};
use crate::topics::present_partitions;
use crate::when::Times;
pub(crate) use journal::JOURNAL;
use journal::Journal;

/// The headers that describe the failure begin with this, as in Kafka Connect.
const ERRORS: &str = "__connect.errors.";

/// List the records of a dead-letter topic with their causes, or send them back
///
/// --send-back stores each record again in the partition from which it came, where all groups read it. Each is sent
/// once, also if the command is repeated or interrupted. The dead letters stay, and are listed as sent.
#[derive(Debug, clap::Args)]
#[command(after_help = "Examples:
  logstead -d data dead-letters orders.dead
  logstead -d data dead-letters orders.dead --cause 'timed out' --send-back")]
pub(crate) struct DeadLetters {
    /// The dead-letter topic
    topic: String,
    /// Only the letters whose cause contains this text
    #[arg(long, value_name = "TEXT")]
    cause: Option<String>,
    /// Only the letters in these partitions of the dead-letter topic
    #[arg(short, long, value_name = "N", value_delimiter = ',')]
    partition: Vec<i32>,
    /// Only the letters at these offsets of the dead-letter topic
    #[arg(long, value_name = "N", value_delimiter = ',')]
    offset: Vec<i64>,
    /// Store the records again in the topics from which they came
    #[arg(long)]
    send_back: bool,
}

/// The record that has failed. Several letters have the same origin after a crash, or if several groups failed.
#[derive(Clone, Debug, PartialEq, Eq, Hash)]
struct Origin {
    topic: String,
    partition: i32,
    offset: i64,
    time_ms: i64,
}

struct Letter {
    record: SharedRecord,
    origin: Origin,
}

/// Returns the text of one of the headers that describe the failure.
fn described(record: &RecordRef<'_>, name: &str) -> Option<String> {
    Some(String::from_utf8_lossy(record.headers().get(&format!("{ERRORS}{name}"))?).into_owned())
}

impl Letter {
    /// Returns `None` if the record does not say from where it came.
    fn of(record: &RecordRef<'_>) -> Option<Letter> {
        let text = |name| described(record, name);
        let origin = Origin {
            topic: text("topic")?,
            partition: text("partition")?.parse().ok()?,
            offset: text("offset")?.parse().ok()?,
            time_ms: text("timestamp").map_or(Some(record.timestamp_ms()), |time| time.parse().ok())?,
        };
        Some(Letter { record: record.share(), origin })
    }

    fn described(&self, name: &str) -> Option<String> {
        described(&self.record.record(), name)
    }
}

impl DeadLetters {
    pub(crate) fn run(&self, common: &Common) -> Done {
        if self.send_back {
            return send_back::run(self, common);
        }
        let store = common.open_read_only()?;
        let (journal, times) = (Journal::read(&store, &self.topic)?, Times::local());
        let (mut rows, mut objects, mut problems) = (Vec::new(), Vec::new(), Problems::default());
        self.each(&store, &mut problems, |letter, _| {
            let (record, Origin { topic, partition, offset, time_ms }) = (letter.record.record(), &letter.origin);
            let (group, cause) = (letter.described("connector.name"), letter.described("exception.message"));
            let state = journal.state(&letter.origin);
            if common.json {
                objects.push(json!({
                    "partition": record.partition(), "offset": record.offset(), "group": group, "cause": cause,
                    "from": { "topic": topic, "partition": partition, "offset": offset, "timestamp": time_ms },
                    "trace": letter.described("exception.stacktrace"), "omitted": letter.described("omitted"),
                    "sent_back": state,
                }));
            } else {
                rows.push([
                    record.partition().to_string(),
                    record.offset().to_string(),
                    format!("{topic}-{partition} at {offset}"),
                    times.show_seconds(*time_ms),
                    or_dash(group),
                    state.map_or("maybe", |is_sent| if is_sent { "yes" } else { "no" }).to_owned(),
                    or_dash(cause.as_deref().map(short)),
                ]);
            }
            Ok(())
        })?;
        if common.json {
            output::json(&objects.into())?;
        } else {
            output::table([">PARTITION", ">OFFSET", "FROM", "TIME", "GROUP", "SENT BACK", "CAUSE"], rows)?;
        }
        problems.end()
    }

    /// Calls `see` for the committed letters that the options choose.
    fn each(
        &self,
        store: &Store,
        problems: &mut Problems,
        mut see: impl FnMut(Letter, &mut Problems) -> Done,
    ) -> Done {
        let topic = store.topic(&self.topic)?;
        let chosen: Vec<_> = match self.partition.as_slice() {
            [] => present_partitions(&topic).filter_map(|partition| problems.ok(partition)).collect(),
            numbers => numbers.iter().map(|number| topic.partition(*number)).collect::<Result<_, _>>()?,
        };
        let mut others = 0;
        for partition in chosen {
            let partition = partition.isolation_level(IsolationLevel::ReadCommitted);
            for records in partition.scan(partition.try_log_start_offset()?) {
                let records = match records {
                    Err(error) if lacks_key(&error) => return Err(error.into()),
                    records => problems.ok(records).unwrap_or_default(),
                };
                for record in records.iter().filter(|record| self.takes(record)) {
                    match Letter::of(&record) {
                        Some(letter) => see(letter, problems)?,
                        None => others += 1,
                    }
                }
            }
        }
        if others > 0 {
            let why = format!("records of {} that do not say from where they came: {others}", self.topic);
            problems.tell(Failure::Data(format!("{why}; is it a dead-letter topic?")));
        }
        Ok(())
    }

    fn takes(&self, record: &RecordRef<'_>) -> bool {
        let has = |text: &String| {
            let causes = ["exception.message", "exception.stacktrace"].map(|name| described(record, name));
            causes.iter().flatten().any(|cause| cause.contains(text))
        };
        (self.offset.is_empty() || self.offset.contains(&record.offset()))
            && self.cause.as_ref().is_none_or(has)
    }
}
