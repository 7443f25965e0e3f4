//! The command `read`: selects records and puts them in order. `records.rs` prints them.

use std::collections::VecDeque;
use std::path::PathBuf;
use std::time::Duration;

use logstead::encryption::SubjectKeys;
use logstead::{BatchRef, ErrorKind, Partition, RecordRef, SharedRecord, Store, Topic};

use crate::Common;
use crate::failure::{Done, Failure, explain};
use crate::records::{Field, Format, Printer};
use crate::topics::partitions;
use crate::when::Point;

/// Print the records of a topic
///
/// Records come partition by partition, each in the order of its offsets; with --last they are merged by
/// their times. Times without an offset are in your time zone; TZ=UTC before the command makes them UTC.
#[derive(Debug, clap::Args)]
#[command(after_help = "Examples:
  logstead -d data read orders                            all values
  logstead -d data read orders --last 10 --follow         the last ten, then new ones
  logstead -d data read orders --from -2h --grep apples   those that say apples
  logstead -d data read orders --key alice --show all     with time, offset, key, …
  logstead -d data read orders --from '2026-01-02 15:04' --to 2026-01-03 --format csv > orders.csv

Formats:
  text  control characters and bytes that are not UTF-8 are shown as escapes like \\n and \\xff
  json  one object a line; keys, values and header values are base64, so that no byte is lost
  csv   for spreadsheets: text that would be taken for a formula gets a ' in front
  raw   the bytes of each value, and a line feed")]
pub(crate) struct Read {
    topic: String,
    /// Read these partitions only
    #[arg(short, long, value_name = "N", value_delimiter = ',')]
    partition: Vec<i32>,
    /// Begin at an offset or a time: 1200, 2026-01-02, "2026-01-02 15:04", -2h
    #[arg(long, value_name = "POINT", allow_hyphen_values = true)]
    from: Option<Point>,
    /// Stop before an offset or a time
    #[arg(long, value_name = "POINT", allow_hyphen_values = true)]
    to: Option<Point>,
    /// Print only records with this key
    #[arg(short, long)]
    key: Option<String>,
    /// Print only records whose key or value contains this text
    #[arg(short, long, value_name = "TEXT")]
    grep: Option<String>,
    /// Print only the last N of the records
    #[arg(short = 'n', long, value_name = "N")]
    last: Option<usize>,
    /// Then wait for new records and print them, until the command is interrupted
    #[arg(short, long, conflicts_with = "to")]
    follow: bool,
    /// How to print records
    #[arg(long, value_enum, default_value_t)]
    format: Format,
    /// The fields to print before each value, as text
    #[arg(short, long, value_name = "FIELDS", value_delimiter = ',')]
    show: Vec<Field>,
    /// The store with the keys of the subjects, if the topic has a key for each. --key-file has the keys of that store
    #[arg(long, value_name = "DIR")]
    vault: Option<PathBuf>,
}

impl Read {
    pub(crate) fn run(&self, common: &Common) -> Done {
        let store = match &self.vault {
            Some(vault) => {
                let keys =
                    common.options()?.open_read_only(vault).and_then(|store| SubjectKeys::open(&store));
                let keys = keys.map_err(|error| match error.kind() {
                    // The topic with the keys does not exist, and cannot be made here.
                    ErrorKind::NotAStore { .. } | ErrorKind::ReadOnly { .. } => {
                        let vault = vault.display();
                        Failure::Usage(format!(
                            "{vault} has no keys of subjects; name their store with --vault"
                        ))
                    }
                    _ => error.into(),
                })?;
                Store::options().keyring(keys).open_read_only(&common.dir)?
            }
            None => common.open_read_only()?,
        };
        let topic = store.topic(&self.topic)?;
        let format = if common.json { Format::Json } else { self.format };
        let mut printer = Printer::new(format, &self.show)?;
        let mut damaged = false;
        let mut ranges = Vec::new();
        for partition in self.partitions(&topic)? {
            match self.range(&partition) {
                Ok((from, to)) => ranges.push((partition, from, to)),
                // A broker's directory may contain only some partitions of a topic.
                Err(error) if matches!(error.kind(), ErrorKind::UnknownPartition { .. }) => {}
                Err(error) => damaged |= tell(&error),
            }
        }
        match self.last {
            None => {
                for (partition, from, to) in &ranges {
                    damaged |= self.each(partition, *from, *to, |batch, record| {
                        printer.print(partition, batch, record)
                    })?;
                }
            }
            Some(last) => damaged |= self.print_last(last, &ranges, &mut printer)?,
        }
        printer.flush()?;
        if self.follow {
            self.follow(&store, &ranges, &mut printer)?;
        }
        if damaged { Err(Failure::Told) } else { Ok(()) }
    }

    fn partitions(&self, topic: &Topic) -> Result<Vec<Partition>, Failure> {
        if self.partition.is_empty() {
            return Ok(partitions(topic).filter_map(|number| topic.partition(number).ok()).collect());
        }
        self.partition.iter().map(|number| Ok(topic.partition(*number)?)).collect()
    }

    /// Returns the first offset to read, and one past the last.
    fn range(&self, partition: &Partition) -> logstead::Result<(i64, i64)> {
        let end = partition.try_high_watermark()?;
        let start = partition.try_log_start_offset()?;
        let offset = |point: Option<Point>, default: i64| -> logstead::Result<i64> {
            Ok(match point {
                None => default,
                Some(Point::Offset(offset)) => offset.clamp(start, end),
                Some(Point::Time(ms)) => partition.offset_for_time(ms)?.map_or(end, |(offset, _)| offset),
            })
        };
        Ok((offset(self.from, start)?, offset(self.to, end)?))
    }

    fn takes(&self, record: &RecordRef<'_>) -> bool {
        let has = |bytes: Option<&[u8]>, text: &str| {
            bytes.is_some_and(|bytes| String::from_utf8_lossy(bytes).contains(text))
        };
        self.key.as_ref().is_none_or(|key| record.key() == Some(key.as_bytes()))
            && self.grep.as_ref().is_none_or(|text| has(record.value(), text) || has(record.key(), text))
    }

    /// Calls `see` for the records of a range that match the filters. Returns `true` if some could not be
    /// read. The command has printed an error for them.
    fn each(
        &self,
        partition: &Partition,
        from: i64,
        to: i64,
        mut see: impl FnMut(&BatchRef<'_>, &RecordRef<'_>) -> Done,
    ) -> Result<bool, Failure> {
        let mut damaged = false;
        for records in partition.scan(from) {
            let records = match records {
                Ok(records) => records,
                Err(error) if lacks_key(&error) => return Err(error.into()),
                Err(error) => {
                    damaged |= tell(&error);
                    continue;
                }
            };
            for batch in records.batches().filter(|batch| !batch.is_control()) {
                if batch.base_offset() >= to {
                    return Ok(damaged);
                }
                for record in batch.records().filter(|record| (from..to).contains(&record.offset())) {
                    if self.takes(&record) {
                        see(&batch, &record)?;
                    }
                }
            }
        }
        Ok(damaged)
    }

    /// Prints the last records of all partitions, sorted by time. Records of the same partition keep their
    /// order.
    fn print_last(
        &self,
        count: usize,
        ranges: &[(Partition, i64, i64)],
        printer: &mut Printer,
    ) -> Result<bool, Failure> {
        let mut damaged = false;
        let mut all: Vec<(i64, usize, SharedRecord)> = Vec::new();
        for (at, (partition, from, to)) in ranges.iter().enumerate() {
            // Without a filter, this begins as many offsets before the end as records are wanted, or further
            // back if offsets are missing.
            let filtered = self.key.is_some() || self.grep.is_some();
            let mut back = i64::try_from(count).unwrap_or(i64::MAX);
            let last = loop {
                let begin = if filtered { *from } else { to.saturating_sub(back).max(*from) };
                let mut last = VecDeque::new();
                damaged |= self.each(partition, begin, *to, |_, record| {
                    if last.len() == count {
                        last.pop_front();
                    }
                    if count > 0 {
                        last.push_back(record.share());
                    }
                    Ok(())
                })?;
                if last.len() >= count || begin == *from {
                    break last;
                }
                back = back.saturating_mul(2);
            };
            let mut newest = i64::MIN;
            all.extend(last.into_iter().map(|record| {
                newest = newest.max(record.record().timestamp_ms());
                (newest, at, record)
            }));
        }
        all.sort_by_key(|(time, at, record)| (*time, *at, record.record().offset()));
        for (_, at, record) in all.iter().skip(all.len().saturating_sub(count)) {
            let Some((partition, ..)) = ranges.get(*at) else { continue };
            let offset = record.record().offset();
            // The record is read again with its batch, because some formats print fields of the batch.
            self.each(partition, offset, offset + 1, |batch, record| {
                printer.print(partition, batch, record)
            })?;
        }
        Ok(damaged)
    }

    fn follow(&self, store: &Store, ranges: &[(Partition, i64, i64)], printer: &mut Printer) -> Done {
        let mut consumer = store.consumer()?;
        consumer.assign(ranges.iter().map(|(partition, ..)| (self.topic.as_str(), partition.number())))?;
        for (partition, _, to) in ranges {
            consumer.seek(&self.topic, partition.number(), *to)?;
        }
        loop {
            let records = match consumer.poll(Duration::from_secs(3_600)) {
                Ok(records) => records,
                Err(error) => match error.kind() {
                    ErrorKind::Forged { partition, offset, .. } => {
                        tell(&error);
                        consumer.seek(&self.topic, *partition, offset + 1)?;
                        continue;
                    }
                    ErrorKind::Corrupt { file, resume_at, .. } => {
                        tell(&error);
                        // The name of the directory shows to which partition the file belongs.
                        let is_it = |partition: &&(Partition, i64, i64)| {
                            file.parent().is_some_and(|dir| {
                                dir.ends_with(format!("{}-{}", self.topic, partition.0.number()))
                            })
                        };
                        let Some((partition, ..)) = ranges.iter().find(is_it) else {
                            return Err(error.into());
                        };
                        consumer.seek(&self.topic, partition.number(), *resume_at)?;
                        continue;
                    }
                    _ => return Err(error.into()),
                },
            };
            for batch in records.batches().filter(|batch| !batch.is_control()) {
                for record in batch.records().filter(|record| self.takes(record)) {
                    let from = ranges.iter().find(|(partition, ..)| partition.number() == record.partition());
                    if let Some((partition, ..)) = from {
                        printer.print(partition, &batch, &record)?;
                    }
                }
            }
            printer.flush()?;
        }
    }
}

/// Whether the records are encrypted, and the command did not get their keys.
fn lacks_key(error: &logstead::Error) -> bool {
    matches!(error.kind(), ErrorKind::NoKeyring { .. } | ErrorKind::KeyNotFound { .. })
}

/// Prints an error about damaged records. Reading continues after them.
fn tell(error: &logstead::Error) -> bool {
    eprintln!("logstead: {}", explain(error).0);
    true
}
