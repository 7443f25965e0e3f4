//! The command `write`: stores each row of its input once, as a record of a topic.
//!
//! There are three kinds of input: a whole file (`file.rs`), standard input (`stream.rs`), and a file that grows
//! (`follow.rs`).

mod file;
mod follow;
mod kept;
mod outlet;
mod position;
mod rotation;
mod sender;
mod stream;

use std::path::{Path, PathBuf};
use std::time::Duration;

use encoding_rs::Encoding;
use logstead::admin::Maintenance;
use logstead::inbox::Inbox;
use logstead::inbox::command::Stay;
use logstead::{Compression, Error, ErrorKind, Topic, TopicConfig, inspect};

use crate::Common;
use crate::failure::{Done, Failure, warn};
use crate::output::{self, count};
use crate::rows::{Dialect, Format, Notes, Reading, Refused, refused, time_format};
use crate::settings::{ENCRYPTED, Limits, Settings};

pub(crate) use position::restore_positions;

/// Store lines, CSV rows, JSON lines or exported records
///
/// A file is checked first, and stored only if all of it is valid. If the command is interrupted, run it again:
/// it continues where it stopped, and stores no row twice. Rows of standard input are stored as they arrive.
#[derive(Debug, clap::Args)]
#[command(after_help = "Examples:
  logstead -d data write orders orders.txt                    each line is a record
  logstead -d data write flights flights.csv --key tailnum --time time_hour --create=4
  logstead -d data write events events.jsonl --key user
  logstead -d data write log --follow app.log                 each line once, also over rotation
  logstead -d copy write orders export.jsonl --create         an export keeps its keys and times
  logstead -d data write flights flights.csv --time time_hour --skip-invalid --create

A key that is empty is no key.
Times without an offset are in your time zone; TZ=UTC before the command makes them UTC.
A row can have 32 MiB and 65,536 fields.
In a file of more than 1,000 rows, each row has a fixed partition, so it cannot avoid a full one.

Text is UTF-8, or UTF-16 with a byte-order mark, unless --encoding names another.
Unpack a compressed file first. Plain lines end with a line feed, and other rows with any line end.

A time can be ISO 8601, a month, or a date like 2026/03/14, 14.03.2026 or Sat, 14 Mar 2026, with a clock
and with UTC, GMT or an offset. With dots, the day is before the month. A number is seconds, milliseconds,
microseconds or nanoseconds since 1970, unless it is a date like 20260102 or 20260102150405. No time may
be before 1970. What can mean two instants is refused, such as 01/02/2026, 202603140930, 2026 or a
spreadsheet's 46095. --time-format then says what is meant.

A record's value is the row as standard CSV, with commas between the fields. Spaces in a field are
kept. Empty rows are left out, and so is a header that comes again. The names of columns may differ
in letter case.

The header is the first row that has the columns of --key and --time. Without these options it is
the first row. A title above the header is left out. Lines count as a title if each has only one
field, and either an empty line follows them or a column of the table has only numbers or dates. For
the separator, the command tries comma, semicolon, tab and |, and takes the one with which the first
100 lines have the same number of fields. If either is not certain, the input is refused. A first
row that has only words cannot be told from a header, so check the summary, or use --no-header. The
command warns of units or dashes below the header and of a last row of totals, and stores them.

A pipe that is named as the file can have 192 MiB of rows, because it cannot be read twice. An
export's records that were not committed or are erased are left out and counted.

With --follow the file must be UTF-8, and the position is in the topic TOPIC.position.NUMBER. Delete
that topic to begin again. A renamed file is read until the new one has content and the old one has
not changed for a second. After a copy and truncation, the rest is read from the copy; lines written
between these two steps can be in neither file. Files that were rotated while the command was off
are read in the order of their times. If one is gone or compressed, the start stops; with logrotate,
use delaycompress. If a symbolic link has got another target, the rest of the old one is read first.
In a page-cache topic, a power cut can lose lines for good.")]
pub(crate) struct Write {
    topic: String,
    /// The file; standard input if it is - or missing
    file: Option<PathBuf>,
    /// The format of the rows; by default it follows from the extension: .csv or .tsv; .jsonl, .ndjson or
    /// .json; else lines, or csv with --key or --time. An export is recognized by its first line
    #[arg(long, value_enum)]
    format: Option<Format>,
    /// The column or JSON field that gives each record its key; user.id is a field inside another
    #[arg(short, long, value_name = "COLUMN")]
    key: Option<String>,
    /// The column or JSON field that gives each record its time; it can be nested too, or be a $date of MongoDB
    #[arg(short, long, value_name = "COLUMN")]
    time: Option<String>,
    /// How the times are written: seconds, milliseconds, or a pattern of strptime such as '%d/%m/%Y %H:%M'
    #[arg(long, value_name = "FORMAT", requires = "time", value_parser = time_format)]
    time_format: Option<String>,
    /// Name each row that cannot be stored and continue, instead of refusing the input
    #[arg(long)]
    skip_invalid: bool,
    /// Create the topic if it does not exist, with N partitions; it keeps all its records. With --key-file it is
    /// encrypted
    #[arg(long, value_name = "N", num_args = 0..=1, require_equals = true)]
    create: Option<Option<u32>>,
    /// Create the topic without encryption, although the store has keys
    #[arg(long, requires = "create")]
    plain: bool,
    /// How batches are compressed: none, lz4, zstd, snappy or gzip
    #[arg(long, value_name = "CODEC", default_value = "none")]
    compression: Compression,
    /// Leave out the first N lines; the header, or the first row, comes next
    #[arg(long, value_name = "N")]
    skip_lines: Option<u64>,
    /// The encoding of text without a byte-order mark, such as windows-1250, windows-1252, shift_jis or utf-16le
    #[arg(long, value_name = "NAME", value_parser = encoding, conflicts_with = "follow")]
    encoding: Option<&'static Encoding>,
    /// The character between the fields, or "tab"
    #[arg(long, value_name = "CHAR", value_parser = separator, help_heading = "Tables")]
    separator: Option<u8>,
    /// The first row is the header, even if it looks like data
    #[arg(long, help_heading = "Tables")]
    header: bool,
    /// The first row is data. --key and --time take the number of a column, from 1
    #[arg(long, conflicts_with = "header", help_heading = "Tables")]
    no_header: bool,
    /// Quotes are ordinary text, and each line is a row
    #[arg(long, help_heading = "Tables")]
    no_quotes: bool,
    /// Leave out the spaces at the start and the end of each field
    #[arg(long, help_heading = "Tables")]
    trim: bool,
    /// Keep storing the lines that are added to the file, and continue where the last run has stopped
    #[arg(short, long, requires = "file", help_heading = "A file that grows")]
    follow: bool,
    /// Continue although a rotated file with unread lines is gone
    #[arg(long, requires = "follow", help_heading = "A file that grows")]
    skip_missing: bool,
}

fn encoding(name: &str) -> Result<&'static Encoding, &'static str> {
    Encoding::for_label_no_replacement(name.as_bytes()).ok_or("no encoding has this name; --help names some")
}

fn separator(text: &str) -> Result<u8, String> {
    match text.as_bytes() {
        b"tab" | b"\\t" => Ok(b'\t'),
        [byte] if !b"\"\r\n".contains(byte) => Ok(*byte),
        _ => Err("write one ASCII character other than a quote, such as ';', or tab".to_owned()),
    }
}

/// What a run has done.
struct Written {
    stored: u64,
    /// By runs that were interrupted.
    stored_before: u64,
    notes: Notes,
}

/// The most partitions that a topic can have.
const PARTITIONS_MAX: u32 = 10_000;

/// After a handover, how long the command waits before it opens the store again, so that the other process can take it.
const HANDOVER_TIME: Duration = Duration::from_millis(100);

/// Returns whether the command may hand the store over to another process. It must be able to continue through that
/// process's inbox, which refuses encrypted topics and event stores.
fn can_hand_over(settings: &Settings) -> bool {
    !settings.is_on(ENCRYPTED) && !settings.is_event_store()
}

impl Write {
    /// Stores the input by the method for its kind, and prints a summary.
    pub(crate) fn run(&self, common: &Common) -> Done {
        // The name `-` means standard input.
        let file = self.file.as_deref().filter(|file| *file != Path::new("-"));
        let reading = self.reading(file)?;
        let Written { stored, stored_before, notes } = match (file, self.follow) {
            (Some(file), true) => return follow::write(self, common, file, &reading),
            (None, true) => {
                return Err(Failure::Usage("--follow needs a file, not standard input".to_owned()));
            }
            (Some(file), false) => file::write(self, common, file, &reading)?,
            (None, false) => stream::write(self, common, &reading)?,
        };
        if common.json {
            let mut summary = notes.json();
            summary.insert("topic".to_owned(), self.topic.as_str().into());
            summary.insert("stored".to_owned(), stored.into());
            summary.insert("stored_before".to_owned(), stored_before.into());
            return output::json(&summary.into());
        }
        let earlier = if stored_before > 0 {
            format!("; {} were stored before", count(stored_before))
        } else {
            String::new()
        };
        output::line(format_args!("stored {} records in {}{earlier}", count(stored), self.topic))?;
        for line in notes.lines() {
            output::line(line)?;
        }
        Ok(())
    }

    /// Derives the parsing options from the arguments and the file's extension, and refuses contradictory ones.
    fn reading(&self, file: Option<&Path>) -> Result<Reading, Failure> {
        let extension = file.and_then(Path::extension).unwrap_or_default().to_ascii_lowercase();
        let is_table =
            self.separator.is_some() || self.header || self.no_header || self.no_quotes || self.trim;
        let has_columns = self.key.is_some() || self.time.is_some();
        let format = match (self.format, extension.to_str()) {
            (Some(format), _) => format,
            (None, Some("csv" | "tsv")) => Format::Csv,
            (None, Some("jsonl" | "ndjson" | "json")) => Format::Jsonl,
            (None, _) if is_table || has_columns => Format::Csv,
            (None, _) => Format::Lines,
        };
        if is_table && format != Format::Csv {
            let why = "--separator, --header, --no-header, --no-quotes and --trim are for --format csv";
            return Err(Failure::Usage(why.to_owned()));
        }
        if has_columns && format == Format::Records {
            let why = "exported records have their keys and times, so leave out --key and --time";
            return Err(Failure::Usage(why.to_owned()));
        }
        let dialect = Dialect {
            separator: self.separator,
            likely_separator: if extension == "tsv" { Some(b'\t') } else { None },
            has_header: if self.header || self.no_header { Some(self.header) } else { None },
            no_quotes: self.no_quotes,
            trims: self.trim,
        };
        Ok(Reading {
            format,
            is_format_named: self.format.is_some(),
            time_format: self.time_format.clone(),
            key: self.key.clone(),
            time: self.time.clone(),
            skip_lines: self.skip_lines,
            encoding: self.encoding,
            dialect,
        })
    }

    /// Returns the settings and limits of the topic, or those that `--create` would give it. Opens the store read-only,
    /// so nothing is changed.
    fn topic_rules(&self, common: &Common) -> Result<(Settings, Limits), Failure> {
        let existing =
            common.options()?.open_read_only(&common.dir).and_then(|store| store.topic(&self.topic));
        let config = match (existing, self.create) {
            (Ok(topic), _) => topic.config(),
            // The topic will be created. Assume the most partitions for now, because an input of exported records names
            // their partitions, and it has not been read yet.
            (Err(error), Some(_)) if is_missing(&error) => self.new_config(common, PARTITIONS_MAX),
            (Err(error), None) if matches!(error.kind(), ErrorKind::UnknownTopic { .. }) => {
                let why = format!("there is no topic {:?}; add --create to create it", self.topic);
                return Err(Failure::Usage(why));
            }
            (Err(error), _) => return Err(error.into()),
        };
        let settings = Settings::of(&config);
        if common.key_file.is_none() && settings.is_on(ENCRYPTED) {
            let topic = self.topic.clone();
            let why = "there is no --key-file";
            return Err(Error::from(ErrorKind::NoKeyring { topic, why }).into());
        }
        Ok((settings, Limits::of(&config, self.compression)))
    }

    fn warn_if_times_are_replaced(&self, settings: &Settings, is_export: bool) {
        let replaces_times = settings.text("message.timestamp.type") == "LogAppendTime";
        if replaces_times && (self.time.is_some() || is_export) {
            warn(format_args!(
                "warning: {} replaces the times of the rows (message.timestamp.type)",
                self.topic
            ));
        }
    }

    /// Decides on an error in the rows of a file or of standard input. Returns it if the row may be left out, and
    /// otherwise fails with it.
    fn skippable(&self, why: Refused) -> Result<Refused, Refused> {
        match why {
            Refused::Text { .. } if self.skip_invalid => Ok(why),
            Refused::Text { line, why } => Err(refused(line, why + "; --skip-invalid leaves out such rows")),
            why => Err(why),
        }
    }

    /// Returns the configuration of a topic for `--create`. `partitions` applies if that option has no number.
    fn new_config(&self, common: &Common, partitions: u32) -> TopicConfig {
        let config = TopicConfig::default().partitions(self.create.flatten().unwrap_or(partitions));
        match common.key_file {
            _ if self.plain => config.plain(),
            Some(_) => config.encrypted(),
            None => config,
        }
    }

    /// Opens the store and the topic, and with `--create` creates them. `stay` says how long the command keeps the
    /// store if another process wants it.
    ///
    /// `partitions` is the default for a new topic. It is `None` when the command opens the store again after handing
    /// it over to another process, so that a topic that was deleted meanwhile is not created again.
    fn open(&self, common: &Common, partitions: Option<u32>, stay: Stay) -> Result<(Inbox, Topic), Failure> {
        let new_config = match partitions {
            Some(partitions) if self.create.is_some() => Some(self.new_config(common, partitions)),
            _ => None,
        };
        // Validate first, so that a refused topic does not leave a newly created store behind.
        if let Some(config) = &new_config {
            inspect::check_new_topic(&self.topic, config)?;
        }
        let may_create_store = new_config.is_some();
        let inbox = common.inbox_with(Maintenance::Threads, stay, may_create_store)?;
        if let Some(config) = new_config
            && inbox.store().topic(&self.topic).is_err_and(|error| is_missing(&error))
        {
            match inbox.create_topic(&self.topic, config) {
                // If another process has the store, this is a request to its inbox, and another command may have
                // created the topic since the check above.
                Err(error) if matches!(error.kind(), ErrorKind::TopicExists { .. }) => {}
                created => created?,
            }
        }
        let topic = inbox.store().topic(&self.topic)?;
        Ok((inbox, topic))
    }

    /// Opens the store and the topic for `work`. The store is closed after an error too, because the records before it
    /// are stored.
    fn with_topic<T>(
        &self,
        common: &Common,
        partitions: Option<u32>,
        stay: Stay,
        work: impl FnOnce(&Inbox, &Topic) -> Result<T, Failure>,
    ) -> Result<T, Failure> {
        let (inbox, topic) = self.open(common, partitions, stay)?;
        let done = work(&inbox, &topic);
        drop(topic);
        let closed = inbox.close();
        let done = done?;
        closed?;
        Ok(done)
    }
}

fn is_missing(error: &Error) -> bool {
    matches!(error.kind(), ErrorKind::UnknownTopic { .. } | ErrorKind::NotAStore { .. })
}
