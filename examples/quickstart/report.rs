//! Compares what was read with what was written, and prints the figures.

use std::collections::HashMap;
use std::error::Error;
use std::fmt;
use std::hash::{DefaultHasher, Hash, Hasher};
use std::io;
use std::time::Duration;

use jiff::Timestamp;

use crate::Result;
use crate::input::{BadLine, Row};
use crate::options::{Directory, Options};

pub(crate) const HOUR_MS: i64 = 3_600_000;

#[derive(Default)]
pub(crate) struct Report {
    input: String,
    topic: String,
    compression: String,
    directory: String,
    sent: Tally,
    read: Tally,
    order: Order,
    /// The number of sent records by hour (hours since 1970).
    hours: HashMap<i64, u64>,
    pub(crate) partitions: u32,
    pub(crate) bytes_on_disk: u64,
    pub(crate) writing: Duration,
    pub(crate) reading: Duration,
    pub(crate) found: Option<Found>,
}

/// The records of one hour.
pub(crate) struct Found {
    pub(crate) hour_ms: i64,
    pub(crate) count: u64,
    /// The partition and the offset of the first one that was found.
    pub(crate) first: Option<(i32, i64)>,
    pub(crate) took: Duration,
}

impl Report {
    pub(crate) fn new(options: &Options, directory: &Directory) -> Report {
        Report {
            input: options.input.to_string(),
            topic: options.topic.clone(),
            compression: options.compression.to_string(),
            directory: directory.to_string(),
            ..Report::default()
        }
    }

    pub(crate) fn sent(&mut self, row: &Row) {
        self.sent.count(row.key(), row.timestamp_ms, row.value.as_bytes());
        *self.hours.entry(row.timestamp_ms.div_euclid(HOUR_MS)).or_default() += 1;
    }

    pub(crate) fn rows_sent(&self) -> u64 {
        self.sent.records
    }

    pub(crate) fn read(&mut self, key: Option<&[u8]>, timestamp_ms: i64, value: &[u8]) {
        self.read.count(key, timestamp_ms, value);
    }

    pub(crate) fn check_order(
        &mut self,
        key: Option<&[u8]>,
        partition: i32,
        row: Option<&[u8]>,
    ) -> Result<()> {
        self.order.check(key, partition, row)
    }

    /// The beginning of the hour with the most records.
    pub(crate) fn busiest_hour_ms(&self) -> Option<i64> {
        self.hours.iter().max_by_key(|(hour, count)| (**count, -**hour)).map(|(hour, _)| hour * HOUR_MS)
    }

    /// Checks that each record was read once, and that all records of the hour were found.
    pub(crate) fn check(&self) -> Result<()> {
        if self.read != self.sent {
            return Err(mismatch(&format!("{:?}, written were {:?}", self.read, self.sent)));
        }
        if let Some(Found { hour_ms, count, .. }) = self.found {
            let expected = self.hours[&(hour_ms / HOUR_MS)];
            if count != expected {
                return Err(mismatch(&format!("{count} records of {}, not {expected}", utc(hour_ms))));
            }
        }
        Ok(())
    }

    /// Adds the name of the input to its errors, and says where the records before a bad line are.
    pub(crate) fn explain(&self, error: Box<dyn Error>) -> String {
        let Report { input, directory, sent, .. } = self;
        if error.is::<BadLine>() {
            let before = format!("the records before it ({}) were stored, nothing after it", sent.records);
            format!("{input}, {error}; {before}, in {directory}")
        } else if error.is::<io::Error>() || error.is::<csv::Error>() {
            format!("{input}: {error}")
        } else {
            error.to_string()
        }
    }
}

impl fmt::Display for Report {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let Report { input, topic, compression, directory, partitions, sent, bytes_on_disk, .. } = self;
        let ratio = sent.value_bytes as f64 / (*bytes_on_disk).max(1) as f64;
        let order = match self.order.last_by_key.len() {
            0 => "in order in each partition".to_owned(),
            keys => format!("in order for each of {} keys", grouped(keys as u64)),
        };
        writeln!(f, "input      {input}")?;
        writeln!(f, "topic      {topic}, {partitions} partitions, compression {compression}")?;
        writeln!(f, "records    {} in {} bytes of values", grouped(sent.records), grouped(sent.value_bytes))?;
        writeln!(f, "on disk    {} bytes, ratio {ratio:.2}", grouped(*bytes_on_disk))?;
        writeln!(f, "written    {}, all of it committed", rate(sent, self.writing))?;
        writeln!(f, "read back  {}, {order}", rate(sent, self.reading))?;
        if let Some(Found { hour_ms, count, first: Some((partition, offset)), took }) = self.found {
            let hour = utc(hour_ms);
            let count = grouped(count);
            let ms = took.as_secs_f64() * 1e3;
            let at = format!("first at offset {offset} of partition {partition}");
            writeln!(f, "one hour   {hour}: {count} records, {at}, {ms:.1} ms")?;
        }
        write!(f, "files      {directory}")
    }
}

fn mismatch(what: &str) -> Box<dyn Error> {
    format!("read back something else than was written: {what}").into()
}

/// A summary of the records that were written or read, for comparing both.
#[derive(Debug, Default, PartialEq)]
struct Tally {
    records: u64,
    value_bytes: u64,
    /// The sum of the hashes of key, timestamp and value. It does not depend on the order.
    digest: u64,
}

impl Tally {
    fn count(&mut self, key: Option<&[u8]>, timestamp_ms: i64, value: &[u8]) {
        let mut hasher = DefaultHasher::new();
        (key, timestamp_ms, value).hash(&mut hasher);
        self.records += 1;
        self.value_bytes += value.len() as u64;
        self.digest = self.digest.wrapping_add(hasher.finish());
    }
}

/// Checks that the row numbers increase for each key, and within each partition for records without a key.
#[derive(Default)]
struct Order {
    last_by_key: HashMap<Vec<u8>, u64>,
    last_keyless: HashMap<i32, u64>,
}

impl Order {
    fn check(&mut self, key: Option<&[u8]>, partition: i32, row: Option<&[u8]>) -> Result<()> {
        let row: u64 = row
            .and_then(|digits| std::str::from_utf8(digits).ok()?.parse().ok())
            .ok_or_else(|| mismatch("a record without its row number"))?;
        let last = match key {
            Some(key) => match self.last_by_key.get_mut(key) {
                Some(last) => Some(std::mem::replace(last, row)),
                None => self.last_by_key.insert(key.to_vec(), row),
            },
            None => self.last_keyless.insert(partition, row),
        };
        match last {
            Some(last) if last >= row => {
                let key = key.map_or("none".into(), String::from_utf8_lossy);
                Err(mismatch(&format!("key {key}: row {row} comes after row {last}")))
            }
            _ => Ok(()),
        }
    }
}

fn rate(tally: &Tally, took: Duration) -> String {
    let seconds = took.as_secs_f64().max(1e-6);
    let per_second = grouped((tally.records as f64 / seconds) as u64);
    format!("{per_second} records/s, {:.0} MB/s, {seconds:.3} s", tally.value_bytes as f64 / seconds / 1e6)
}

/// Formats 1234567 as `1,234,567`.
fn grouped(n: u64) -> String {
    let digits = n.to_string();
    let mut out = String::with_capacity(digits.len() * 4 / 3);
    for (i, digit) in digits.chars().enumerate() {
        if i > 0 && (digits.len() - i).is_multiple_of(3) {
            out.push(',');
        }
        out.push(digit);
    }
    out
}

/// Formats an hour in UTC.
fn utc(ms: i64) -> String {
    Timestamp::from_millisecond(ms).map_or_else(|_| ms.to_string(), |time| time.to_string())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn order_is_kept_per_key() {
        let mut order = Order::default();
        assert!(order.check(Some(b"a"), 0, Some(b"5")).is_ok());
        assert!(order.check(Some(b"b"), 0, Some(b"1")).is_ok());
        assert!(order.check(Some(b"a"), 0, Some(b"5")).is_err());
        assert!(order.check(None, 1, Some(b"9")).is_ok());
        assert!(order.check(None, 2, Some(b"3")).is_ok());
        assert!(order.check(None, 1, None).is_err());
    }

    #[test]
    fn numbers_are_grouped() {
        assert_eq!([0, 12, 999, 1_000, 1_234_567].map(grouped), ["0", "12", "999", "1,000", "1,234,567"]);
    }
}
