//! The command `dead-letters`, which lists the records that a worker pool or an application has given up, and sends
//! them back.

use logstead::Store;
use logstead::pool::{DeadLetter, DeadLetterTopic, Origin};
use serde_json::json;

use crate::Common;
use crate::failure::{Done, Failure, Problems, lacks_key};
use crate::output::{self, count, or_dash, short};
use crate::when::Times;

/// List the records of a dead-letter topic with their causes, or send them back
///
/// --send-back gives each record to the group that has given it up, and to no other. Each letter is sent once, also if
/// the command is repeated or interrupted. The letters stay, and are listed as sent.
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
    /// Give the records to their groups again
    #[arg(long)]
    send_back: bool,
    /// Give them to this group instead, for example after a renaming
    #[arg(long, value_name = "GROUP", requires = "send_back")]
    to_group: Option<String>,
}

impl DeadLetters {
    /// Lists or sends back the selected letters. Selected records without an origin are no dead letters, and are
    /// counted and reported as a problem.
    pub(crate) fn run(&self, common: &Common) -> Done {
        let mut problems = Problems::default();
        let mut without_origin = 0;
        let is_chosen = |letter: &DeadLetter| {
            if !self.passes_filters(letter) {
                return false;
            }
            let has_origin = letter.origin().is_some();
            if !has_origin {
                without_origin += 1;
            }
            has_origin
        };
        if self.send_back {
            self.send(common, is_chosen, &mut problems)?;
        } else {
            self.list(common, is_chosen, &mut problems)?;
        }
        if without_origin > 0 {
            let why =
                format!("records of {} that do not say from where they came: {without_origin}", self.topic);
            problems.tell(Failure::Data(format!("{why}; is it a dead-letter topic?")));
        }
        problems.end()
    }

    fn letters(&self, store: &Store) -> logstead::Result<DeadLetterTopic> {
        let mut letters = store.dead_letters(&self.topic)?;
        if let Some(group) = &self.to_group {
            letters = letters.to_group(group);
        }
        if self.partition.is_empty() {
            Ok(letters)
        } else {
            letters.only_partitions(self.partition.iter().copied())
        }
    }

    /// Returns whether a letter passes the filters `--offset` and `--cause`.
    fn passes_filters(&self, letter: &DeadLetter) -> bool {
        let cause_contains = |text: &String| {
            [letter.cause(), letter.detail("exception.stacktrace")]
                .iter()
                .flatten()
                .any(|cause| cause.contains(text))
        };
        (self.offset.is_empty() || self.offset.contains(&letter.record().offset()))
            && self.cause.as_ref().is_none_or(cause_contains)
    }

    /// Prints the letters that `is_chosen` accepts. Unreadable ones go to `problems`, but a missing encryption key ends
    /// the command.
    fn list(
        &self,
        common: &Common,
        mut is_chosen: impl FnMut(&DeadLetter) -> bool,
        problems: &mut Problems,
    ) -> Done {
        let mut rows = Vec::new();
        let mut objects = Vec::new();
        let times = Times::local();
        for letter in self.letters(&common.open_read_only()?)?.list()? {
            let letter = match letter {
                Err(error) if lacks_key(&error) => return Err(error.into()),
                letter => problems.ok(letter),
            };
            let Some(letter) = letter.filter(&mut is_chosen) else { continue };
            let Some(origin) = letter.origin() else { continue };
            let record = letter.record();
            let Origin { topic, partition, offset, timestamp_ms, .. } = origin;
            let group = letter.group();
            let cause = letter.cause();
            let is_sent_back = letter.is_sent_back();
            if common.json {
                objects.push(json!({
                    "partition": record.partition(), "offset": record.offset(), "group": group, "cause": cause,
                    "from": { "topic": topic, "partition": partition, "offset": offset, "timestamp": timestamp_ms },
                    "trace": letter.detail("exception.stacktrace"), "omitted": letter.detail("omitted"),
                    "sent_back": is_sent_back,
                }));
            } else {
                rows.push([
                    record.partition().to_string(),
                    record.offset().to_string(),
                    format!("{topic}-{partition} at {offset}"),
                    times.show_seconds(*timestamp_ms),
                    or_dash(group),
                    is_sent_back.map_or("maybe", |is_sent| if is_sent { "yes" } else { "no" }).to_owned(),
                    or_dash(cause.as_deref().map(short)),
                ]);
            }
        }
        if common.json {
            return output::json(&objects.into());
        }
        output::table([">PARTITION", ">OFFSET", "FROM", "TIME", "GROUP", "SENT BACK", "CAUSE"], rows)
    }

    /// Sends the letters that `is_chosen` accepts back to their groups, and reports those that are unreadable or
    /// refused.
    fn send(
        &self,
        common: &Common,
        mut is_chosen: impl FnMut(&DeadLetter) -> bool,
        problems: &mut Problems,
    ) -> Done {
        let inbox = common.inbox()?;
        let letters = self.letters(inbox.store())?;
        let is_selected_partition =
            |partition| self.partition.is_empty() || self.partition.contains(&partition);
        // If another program has the store open, ask that program through the inbox to send the letters. The inbox
        // reads all partitions, so they are filtered here. `letters` is already limited to the selected partitions.
        let report = if inbox.is_beside() {
            inbox.send_back_to(&self.topic, self.to_group.as_deref(), |letter| {
                is_selected_partition(letter.record().partition()) && is_chosen(letter)
            })?
        } else {
            letters.send_back_if(is_chosen)?
        };
        inbox.close()?;
        for error in report.unreadable {
            problems.tell(error);
        }
        for letter in report.refused {
            let place = format!("{}-{} at {}", self.topic, letter.partition, letter.offset);
            let why = Failure::from(letter.error);
            problems.tell(Failure::Data(format!("{place} is not sent back: {why}")));
        }
        let sent = report.sent;
        let sent_before = report.sent_before;
        let earlier = if sent_before > 0 {
            format!("; {} were sent before", count(sent_before))
        } else {
            String::new()
        };
        let text = format!("sent back {} records{earlier}", count(sent));
        output::said(common.json, text, &json!({ "sent": sent, "sent_before": sent_before }))
    }
}
