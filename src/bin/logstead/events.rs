//! The command `events`, which shows the streams and the events of an event store.

use std::collections::BTreeMap;
use std::io::Write as _;
use std::path::PathBuf;

use logstead::Store;
use logstead::events::{self, Query, RecordedEvent};
use serde_json::json;

use crate::Common;
use crate::decode::{Decoded, Decoder, Decoding};
use crate::failure::{Done, Failure};
use crate::output;
use crate::settings::Settings;
use crate::when::Times;

/// List the streams of an event store with their versions, or print events
///
/// A stream, --kind, --tag or --last chooses events. Each is printed on one line: position, time, stream, version,
/// kind, tags, data, and its headers if it has any.
#[derive(Debug, clap::Args)]
#[command(after_help = "Examples:
  logstead -d data events bank                         the streams
  logstead -d data events bank account-1               the events of one stream
  logstead -d data events bank --kind withdrawn --tag customer:ada --last 10")]
pub(crate) struct Events {
    /// The event store
    name: String,
    /// Print the events of this stream
    stream: Option<String>,
    /// Print events that have one of these kinds, or a former name of one
    #[arg(long)]
    kind: Vec<String>,
    /// Print events that have all of these tags
    #[arg(long)]
    tag: Vec<String>,
    /// Print only the last N of the events
    #[arg(short = 'n', long, value_name = "N")]
    last: Option<usize>,
    /// The store with the keys of the subjects, if each has a key. --key-file has the keys of that store
    #[arg(long, value_name = "DIR")]
    vault: Option<PathBuf>,
}

impl Events {
    /// Lists the streams if no filter is given, and otherwise prints the matching events.
    pub(crate) fn run(&self, common: &Common) -> Done {
        let store = common.open_with_vault(self.vault.as_deref())?;
        let events = open_event_store(&store, &self.name)?;
        let kinds = with_former_names(&events, &self.kind)?;
        let query = match &self.stream {
            Some(stream) if events.version(stream)? == 0 => {
                let name = &self.name;
                return Err(Failure::Usage(format!(
                    "there is no stream {stream:?}; \"logstead events {name}\" lists them"
                )));
            }
            Some(stream) => Query::stream(stream),
            None if self.kind.is_empty() && self.tag.is_empty() && self.last.is_none() => {
                return streams(common, &events);
            }
            None => Query::matching(kinds.iter().map(String::as_str), self.tag.iter().map(String::as_str)),
        };
        // An error passes the filter, so that it is reported.
        let is_selected = |event: &logstead::Result<RecordedEvent>| match event {
            Ok(event) => self.passes_filters(event, &kinds),
            Err(_) => true,
        };
        // For `--last`, read backwards to find the position of the first event to print. If no event matches, the
        // position stays at `i64::MAX`, and nothing is printed.
        let from = match self.last {
            None => 0,
            Some(last) => {
                let mut newest = events.read(&query, ..)?.rev().filter(is_selected).take(last);
                newest.try_fold(i64::MAX, |_, event| event.map(|event| event.position()))?
            }
        };
        let decoder = Decoder::new(&store, &self.name, &Decoding::readable());
        let times = Times::local();
        let mut out = output::out();
        for event in events.read(&query, from..)?.filter(is_selected).take(self.last.unwrap_or(usize::MAX)) {
            let event = event?;
            let line =
                if common.json { event_json(&event, &decoder) } else { event_line(&event, &decoder, &times) };
            writeln!(out, "{line}")?;
        }
        Ok(out.flush()?)
    }

    /// Returns whether an event passes `--kind` and `--tag`. The query for a stream does not include these filters.
    fn passes_filters(&self, event: &RecordedEvent, kinds: &[String]) -> bool {
        (kinds.is_empty() || names_of_kind(event).any(|name| kinds.contains(&name)))
            && self.tag.iter().all(|tag| event.tags().any(|own| own == tag))
    }
}

/// Returns the kind of an event, after the former names with which it was stored.
fn names_of_kind(event: &RecordedEvent) -> impl Iterator<Item = String> {
    let names = event.record().headers().into_iter().filter(|header| header.key == "type");
    names.map(|header| String::from_utf8_lossy(header.value.unwrap_or_default()).into_owned())
}

/// Adds the other names that the last event of each kind has, so that the events from before a renaming are found.
fn with_former_names(events: &events::Events, kinds: &[String]) -> logstead::Result<Vec<String>> {
    let mut names = kinds.to_vec();
    for kind in kinds {
        // The read of the events reports an error in its place.
        if let Some(Ok(last)) = events.read(&Query::kinds([kind]), ..)?.next_back() {
            names.extend(names_of_kind(&last));
        }
    }
    Ok(names)
}

pub(crate) fn open_event_store(store: &Store, name: &str) -> Result<events::Events, Failure> {
    if !Settings::of(&store.topic(name)?.config()).is_event_store() {
        return Err(Failure::Usage(format!(
            "{name} is no event store; \"logstead read {name}\" prints its records"
        )));
    }
    Ok(events::Events::open(store, name)?)
}

/// Formats an event as tab-separated fields: position, time, stream, version, kind, tags, data and headers.
fn event_line(event: &RecordedEvent, decoder: &Decoder, times: &Times) -> String {
    let tags = event.tags().collect::<Vec<_>>().join(",");
    let [stream, kind, tags] =
        [event.stream(), event.kind(), &tags].map(|text| output::text(text.as_bytes()));
    let time = times.show(event.timestamp_ms());
    let data = decoder.value_line(&event.record());
    let mut line =
        format!("{}\t{time}\t{stream}\t{}\t{kind}\t{tags}\t{data}", event.position(), event.version());
    for (number, (name, value)) in event.headers().enumerate() {
        line.push(if number == 0 { '\t' } else { ',' });
        line.extend([&*output::text(name.as_bytes()), "=", &output::text(value)]);
    }
    line
}

/// Formats an event as one JSON object. The fields `data_as` and `value_as` say how the data and each header value are
/// represented.
fn event_json(event: &RecordedEvent, decoder: &Decoder) -> String {
    let (data, data_as) = decoder.value(event.data()).json();
    let header = |(name, value)| {
        let (value, value_as) = Decoded::Bytes(value).json();
        json!({ "name": name, "value": value.parse::<serde_json::Value>().ok(), "value_as": value_as })
    };
    let fields = json!({
        "headers": event.headers().map(header).collect::<Vec<_>>(), "subject": event.subject(),
        "position": event.position(), "timestamp": event.timestamp_ms(), "stream": event.stream(),
        "version": event.version(), "kind": event.kind(), "tags": event.tags().collect::<Vec<_>>(), "data_as": data_as,
    });
    // The data is spliced in as text after the opening brace, so that its numbers keep all their digits.
    output::json_text(&fields.to_string().replacen('{', &format!("{{\"data\":{data},"), 1)).into_owned()
}

/// The last event of a stream.
struct LastEvent {
    version: u64,
    position: i64,
    time_ms: i64,
    kind: String,
}

/// Prints each stream with its last event. This reads all events, newest first.
fn streams(common: &Common, events: &events::Events) -> Done {
    let mut streams = BTreeMap::new();
    for event in events.read(&Query::all(), ..)?.rev() {
        let event = event?;
        if !streams.contains_key(event.stream()) {
            let version = event.version();
            let position = event.position();
            let time_ms = event.timestamp_ms();
            streams.insert(
                event.stream().to_owned(),
                LastEvent { version, position, time_ms, kind: event.kind().to_owned() },
            );
        }
    }
    if common.json {
        let streams = streams.iter().map(|(stream, LastEvent { version, position, time_ms, kind })| {
            json!({
                "stream": stream, "version": version, "last_position": position, "last_ms": time_ms, "last_kind": kind,
            })
        });
        return output::json(&streams.collect());
    }
    let times = Times::local();
    let row = |(stream, last): (String, LastEvent)| {
        [stream, last.version.to_string(), times.show_seconds(last.time_ms), last.kind]
    };
    output::table(["STREAM", ">VERSION", "LAST EVENT", "ITS KIND"], streams.into_iter().map(row))
}
