//! The command `views`, which lists the views of event stores with their lag, and finds a row by its key.

use std::path::PathBuf;

use logstead::codec::Key;
use logstead::events::{Events, ViewStatus};
use logstead::{Store, inspect};
use serde_json::json;

use crate::Common;
use crate::decode::{Decoder, Decoding};
use crate::events::open_event_store;
use crate::failure::{Done, Failure, Problems};
use crate::output::{self, count, or_dash};
use crate::settings::Settings;

/// List the views of event stores with their lag, or print a row of one
///
/// The command applies no events: it shows what the program has stored. The lag is the number of positions after the
/// one that a view has stored. Events that change nothing count until 10,000 of them have come.
#[derive(Debug, clap::Args)]
#[command(after_help = "Examples:
  logstead -d data views
  logstead -d data views bank balances account-1
  logstead -d data views hotel guests 7 31 --key-as u32,u32")]
pub(crate) struct Views {
    /// Only the views of this event store
    name: Option<String>,
    /// Only this view
    view: Option<String>,
    /// Print the row with this key. A tuple has one argument for each part
    #[arg(allow_negative_numbers = true)]
    key: Vec<String>,
    /// The type of each part of the key [default: text]
    #[arg(long, value_name = "TYPES", value_delimiter = ',', requires = "key")]
    key_as: Vec<KeyPart>,
    /// The store with the keys of the subjects, if each has a key. --key-file has the keys of that store
    #[arg(long, value_name = "DIR")]
    vault: Option<PathBuf>,
}

/// The types that the codec `Ordered` encodes.
#[derive(Clone, Copy, Debug, PartialEq, Eq, clap::ValueEnum)]
enum KeyPart {
    Text,
    Bool,
    U8,
    U16,
    U32,
    U64,
    U128,
    I8,
    I16,
    I32,
    I64,
    I128,
}

impl KeyPart {
    /// Appends the bytes of a part of a tuple. Returns `None` if the text is no value of this type.
    fn write(self, text: &str, out: &mut Vec<u8>) -> Option<()> {
        fn write<K: Key + std::str::FromStr>(text: &str, out: &mut Vec<u8>) -> Option<()> {
            text.parse::<K>().ok().map(|key| key.write(out))
        }
        let write = match self {
            KeyPart::Text => write::<String>,
            KeyPart::Bool => write::<bool>,
            KeyPart::U8 => write::<u8>,
            KeyPart::U16 => write::<u16>,
            KeyPart::U32 => write::<u32>,
            KeyPart::U64 => write::<u64>,
            KeyPart::U128 => write::<u128>,
            KeyPart::I8 => write::<i8>,
            KeyPart::I16 => write::<i16>,
            KeyPart::I32 => write::<i32>,
            KeyPart::I64 => write::<i64>,
            KeyPart::I128 => write::<i128>,
        };
        write(text, out)
    }
}

impl Views {
    /// Lists the views of all event stores, of one store, or one view. With a key, prints that row of the view.
    pub(crate) fn run(&self, common: &Common) -> Done {
        let store = common.open_with_vault(self.vault.as_deref())?;
        let Some(name) = &self.name else {
            let topics =
                store.topics().into_iter().filter(|topic| Settings::of(&topic.config()).is_event_store());
            let all = topics.map(|topic| Events::open(&store, topic.name()));
            return list(common, &all.collect::<Result<Vec<_>, _>>()?, None);
        };
        let events = open_event_store(&store, name)?;
        match &self.view {
            Some(view) if !events.view_names().contains(view) => Err(Failure::Usage(format!(
                "there is no view {view:?}; \"logstead views {name}\" lists them"
            ))),
            Some(view) if !self.key.is_empty() => self.row(common, &store, &events, view),
            view => list(common, &[events], view.as_ref()),
        }
    }

    /// Encodes the key arguments as the codec `Ordered` does. A single text is used as it is, and the parts of a tuple
    /// are encoded by the types in `--key-as`.
    fn key_bytes(&self) -> Result<Vec<u8>, Failure> {
        let types =
            if self.key_as.is_empty() { vec![KeyPart::Text; self.key.len()] } else { self.key_as.clone() };
        if types.len() != self.key.len() {
            let types = types.len();
            let parts = self.key.len();
            return Err(Failure::Usage(format!(
                "--key-as names {types} types for {parts} parts; name one for each"
            )));
        }
        if let ([KeyPart::Text], [whole]) = (&types[..], &self.key[..]) {
            return Ok(whole.clone().into_bytes());
        }
        let mut bytes = Vec::new();
        for (part, text) in types.iter().zip(&self.key) {
            let wrong =
                || format!("{text:?} is no {}; correct it or --key-as", format!("{part:?}").to_lowercase());
            part.write(text, &mut bytes).ok_or_else(|| Failure::Usage(wrong()))?;
        }
        Ok(bytes)
    }

    /// Prints the row of the view `name` that has the key of the arguments.
    fn row(&self, common: &Common, store: &Store, events: &Events, name: &str) -> Done {
        let status = events.view_status(name)?;
        let Some(value) = inspect::stored_row(events, name, &self.key_bytes()?)? else {
            let key = self.key.join(" ");
            let lag = status.lag;
            return Err(Failure::Data(format!(
                "view {name:?} has no row {key:?} (its lag is {lag}); if its keys have numbers, name their types with \
                 --key-as"
            )));
        };
        let value = Decoder::new(store, events.name(), &Decoding::readable()).value(&value);
        if !common.json {
            return output::line(output::text(&value.bytes()));
        }
        // The value is added as text, so that its numbers keep all their digits.
        let (value, value_as) = value.json();
        let position = json!(status.position);
        let lag = status.lag;
        let row = format!(r#"{{"value":{value},"value_as":"{value_as}","position":{position},"lag":{lag}}}"#);
        output::line(output::json_text(&row))
    }
}

/// Prints the version, the position and the lag of each view of `stores`, or only of the view `only`.
fn list(common: &Common, stores: &[Events], only: Option<&String>) -> Done {
    let mut problems = Problems::default();
    let mut all = Vec::new();
    for events in stores {
        for view in events.view_names().into_iter().filter(|view| only.is_none_or(|only| only == view)) {
            all.extend(problems.ok(events.view_status(&view)).map(|status| (events.name(), view, status)));
        }
    }
    if common.json {
        let object = |(store, view, status)| {
            let ViewStatus { version, position, lag, .. } = status;
            json!({ "event_store": store, "view": view, "version": version, "position": position, "lag": lag })
        };
        output::json(&all.into_iter().map(object).collect())?;
    } else {
        let row = |(store, view, status): (&str, String, ViewStatus)| {
            [store.to_owned(), view, status.version.to_string(), or_dash(status.position), count(status.lag)]
        };
        output::table(["EVENT STORE", "VIEW", ">VERSION", ">POSITION", ">LAG"], all.into_iter().map(row))?;
    }
    problems.end()
}
