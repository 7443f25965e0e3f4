//! A buffer that stores and forwards: a device keeps its readings in a topic with a size limit, and uploads them in
//! batches to a server that is sometimes unreachable.
//!
//! ```text
//! cargo run --release --example uploader
//! ```
//!
//! The program starts itself as the device, and kills it again and again. After a short outage the server has every
//! reading. In a long one the buffer reaches its limit and drops the oldest readings, and the server is told how many.

// The crate itself may not use files in this way, but a program that uses it may.
#![allow(clippy::disallowed_methods, reason = "files stand in for the server and the network")]

use std::collections::BTreeSet;
use std::error::Error;
use std::fs;
use std::io::{BufRead, BufReader};
use std::path::{Path, PathBuf};
use std::process::{Command, Stdio};
use std::time::Duration;

use logstead::pool::{HandlerError, OrderBy, PoolConfig, WorkerPool};
use logstead::{Acks, Record, RecordRef, Store, TopicConfig};

type Result<T> = std::result::Result<T, Box<dyn Error + Send + Sync>>;

/// The size of the buffer. Readings that are not uploaded are safe up to four fifths of it.
const BUFFER_BYTES: u64 = 320 * 1024;
const READING_BYTES: usize = 200;
const READINGS_AT_ONCE: i64 = 25;
const FULL_DISK_PAUSE: Duration = Duration::from_secs(1);
/// If this variable names a directory, the program is the device.
const DEVICE: &str = "UPLOADER_DEVICE";

// ───────── the device

fn open(dir: &Path) -> Result<Store> {
    let store = Store::open(dir.join("buffer"))?;
    store.declare_topic("readings", TopicConfig::buffer_for("upload", BUFFER_BYTES))?;
    Ok(store)
}

fn upload(store: &Store, server: Server) -> Result<WorkerPool> {
    let group = store.group("upload");
    let config = PoolConfig::service()
        // Readings have no key, so one that fails holds up no other.
        .order_by(OrderBy::Key)
        .batch_records(100)
        .batch_wait(Duration::from_millis(20))
        // The device has little memory.
        .buffered_records(200)
        .waiting_bytes(0)
        .commit_interval(Duration::from_millis(100))
        // The backlog does not flood the server after an outage.
        .records_per_second(20_000);
    Ok(group.run_batches(group.consume(["readings"])?, config, move |readings| server.receive(readings))?)
}

/// Measures until it is killed, and prints how many readings are stored.
fn device(dir: &Path) -> Result<()> {
    let store = open(dir)?;
    let pool = upload(&store, Server(dir.to_owned()))?;
    let readings = store.topic("readings")?.partition(0)?;
    loop {
        // The offset of a reading is its number.
        let first = readings.try_log_end_offset()?;
        let values = Vec::from_iter((first..first + READINGS_AT_ONCE).map(reading));
        let records = values.iter().map(|value| Record::to("readings").value(value));
        match readings.append(records, Some(first), Acks::All) {
            // These readings are lost, and the device goes on measuring.
            Err(error) if error.is_full() => std::thread::park_timeout(FULL_DISK_PAUSE),
            appended => println!("\nstored {}", appended?.offsets.end),
        }
        // This returns the error if the pool has ended.
        pool.wait_caught_up(Duration::ZERO)?;
    }
}

fn reading(number: i64) -> String {
    format!("{number:0READING_BYTES$}")
}

// ───────── the server

/// It is unreachable while its directory has the file `outage`.
struct Server(PathBuf);

#[derive(Clone, Copy, Debug, Default)]
struct Totals {
    received: i64,
    dropped: i64,
}

/// The offset and the timestamp of a reading.
type ReadingId = (i64, i64);

impl Server {
    /// After a crash the device repeats some readings. Only the offset and the timestamp together show that: a device
    /// that was restored from a backup uses offsets again, and its clock may show any time.
    fn receive(&self, readings: &[RecordRef<'_>]) -> std::result::Result<(), HandlerError> {
        if self.0.join("outage").exists() {
            return Err(HandlerError::retry_after(Duration::from_millis(50), "503 Service Unavailable"));
        }
        let mut ids = self.ids()?;
        for record in readings {
            if record.value() != Some(reading(record.offset()).as_bytes()) {
                return Err(HandlerError::permanent("400 Bad Request"));
            }
            ids.insert((record.offset(), record.timestamp_ms()));
        }
        let lines = ids.iter().map(|(offset, time_ms)| format!("{offset} {time_ms}\n"));
        fs::write(self.0.join("received.new"), String::from_iter(lines))?;
        Ok(fs::rename(self.0.join("received.new"), self.0.join("received"))?)
    }

    fn ids(&self) -> Result<BTreeSet<ReadingId>> {
        let mut ids = BTreeSet::new();
        if self.0.join("received").exists() {
            for line in fs::read_to_string(self.0.join("received"))?.lines() {
                let (offset, time_ms) = line.split_once(' ').ok_or("the list of readings is damaged")?;
                ids.insert((offset.parse()?, time_ms.parse()?));
            }
        }
        Ok(ids)
    }

    /// The readings that a long outage has dropped are gaps in the offsets. `PoolProgress::missed` counts them too, but
    /// only those since the start of the pool.
    fn totals(&self) -> Result<Totals> {
        let mut totals = Totals::default();
        let mut next_offset = 0;
        for (offset, _) in self.ids()? {
            totals.received += 1;
            totals.dropped += (offset - next_offset).max(0);
            next_offset = offset + 1;
        }
        Ok(totals)
    }
}

// ───────── the experiment

fn main() -> Result<()> {
    if let Some(dir) = std::env::var_os(DEVICE) {
        return device(Path::new(&dir));
    }
    let dir = std::env::temp_dir().join(format!("uploader-{}", std::process::id()));
    fs::create_dir(&dir)?;
    experiment(&dir, &[])?;
    Ok(fs::remove_dir_all(dir)?)
}

/// `arguments` make this program run [`main`].
fn experiment(dir: &Path, arguments: &[&str]) -> Result<()> {
    // How many readings the buffer holds at least.
    let capacity = BUFFER_BYTES as i64 / 5 * 4 / (READING_BYTES as i64 + 20);
    let mut before = Totals::default();
    for (name, readings) in [("a short outage", capacity / 4), ("a long outage", 4 * capacity)] {
        let mut stored = before.received + before.dropped;
        fs::write(dir.join("outage"), "")?;
        for _ in 0..3 {
            stored = kill_device(dir, arguments, stored + readings / 3)?;
        }
        fs::remove_file(dir.join("outage"))?;
        stored = kill_device(dir, arguments, stored + capacity / 8)?;

        let store = open(dir)?;
        let pool = upload(&store, Server(dir.to_owned()))?;
        let end = store.topic("readings")?.partition(0)?.try_high_watermark()?;
        assert!(pool.wait_caught_up(Duration::from_secs(600))?);
        pool.stop()?;
        let after = Server(dir.to_owned()).totals()?;
        let received = after.received - before.received;
        let dropped = after.dropped - before.dropped;
        println!("{name} and 4 kills: {received} readings were uploaded, {dropped} were dropped");
        assert!(
            end >= stored && after.received + after.dropped == end,
            "each reading is uploaded or counted"
        );
        assert!(dropped == 0 || received >= capacity, "none is dropped below the limit");
        assert!(dropped > 0 || readings < capacity, "the store does not grow beyond the limit");
        before = after;
    }
    Ok(())
}

/// Starts the device, and kills it when it has stored this many readings. Returns the last number that it has printed.
fn kill_device(dir: &Path, arguments: &[&str], readings: i64) -> Result<i64> {
    let mut command = Command::new(std::env::current_exe()?);
    let mut device = command.args(arguments).env(DEVICE, dir).stdout(Stdio::piped()).spawn()?;
    let mut lines = BufReader::new(device.stdout.take().ok_or("the device has no output")?).lines();
    let stored = |line: std::io::Result<String>| line.ok()?.strip_prefix("stored ")?.parse::<i64>().ok();
    let reached = lines.by_ref().filter_map(stored).find(|stored| *stored >= readings);
    device.kill()?;
    device.wait()?;
    let last = lines.filter_map(stored).last();
    let reached = reached.ok_or("the device has ended")?;
    Ok(last.unwrap_or(reached))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn under_kills_no_reading_is_lost_below_the_limit_and_dropped_ones_are_counted() -> Result<()> {
        if std::env::var_os(DEVICE).is_some() {
            return main();
        }
        experiment(tempfile::tempdir()?.path(), &["--nocapture"])
    }

    #[test]
    fn the_server_gets_the_readings_after_an_invalid_one_and_after_a_restore() -> Result<()> {
        let server = tempfile::tempdir()?;
        // The later stores stand for a backup from before the first reading. The last one has its clock set back.
        for (time_ms, received) in [(2_000, 2), (3_000, 4), (1_000, 6)] {
            let dir = tempfile::tempdir()?;
            let store = open(dir.path())?;
            let values = [reading(0), "invalid".to_owned(), reading(2)];
            let records = (time_ms..)
                .zip(&values)
                .map(|(ms, value)| Record::to("readings").value(value).timestamp_ms(ms));
            store.producer()?.send_all(records)?;
            let pool = upload(&store, Server(server.path().to_owned()))?;
            assert!(pool.wait_caught_up(Duration::from_secs(600))?);
            assert_eq!(pool.progress().dead_lettered, 1);
            assert_eq!(Server(server.path().to_owned()).totals()?.received, received);
        }
        Ok(())
    }
}
