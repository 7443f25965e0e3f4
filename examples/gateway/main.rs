//! A gateway for the readings of devices. It keeps their settings in a table, uploads the readings in batches, and sums
//! up each minute. It also reads what its first release has stored.
//!
//! ```text
//! cargo run --features stream --example gateway
//! ```
//!
//! `gateway.rs` is the program. This file runs it in another process, kills that again and again, and checks the result.

// The crate itself may not use files in this way, but a program that uses it may.
#![allow(clippy::disallowed_methods, reason = "files stand in for the server")]

mod gateway;

use std::collections::BTreeMap;
use std::fs;
use std::io::{BufRead, BufReader};
use std::path::Path;
use std::process::{Command, Stdio};
use std::time::Duration;

use gateway::{Gateway, Minute, Reading, Settings};
use logstead::codec::{Codec, Json};
use logstead::pool::WorkerPool;
use logstead::{Record, Store, TopicConfig};

type Result<T> = std::result::Result<T, Box<dyn std::error::Error + Send + Sync>>;

const KILLS: u64 = 4;
const READINGS_PER_RUN: u64 = 100;
/// A reading is taken each ten seconds.
const READINGS_PER_MINUTE: u64 = 6;
const DEVICE: &str = "boiler";
const PATIENCE: Duration = Duration::from_secs(600);
/// If this variable names a directory, the program is the gateway. The other one has the number of its first reading.
const DIR: &str = "GATEWAY_DIR";
const FIRST: &str = "GATEWAY_FIRST";

fn time_ms(number: u64) -> i64 {
    (number * 60_000 / READINGS_PER_MINUTE) as i64
}

/// The server has an empty file for each reading, so a repeated upload changes nothing.
fn start_uploads(gateway: &Gateway, dir: &Path) -> logstead::Result<WorkerPool> {
    let server = dir.join("server");
    gateway.start_uploads(move |readings| {
        let name = |reading: &Reading| format!("{} {}", reading.number, reading.milli_c);
        readings.iter().try_for_each(|(_, reading)| fs::write(server.join(name(reading)), ""))
    })
}

/// Runs until it is killed, and prints the number of each reading that is stored. The device measures 20 degrees, and
/// its offset is set to the number of the reading.
fn serve(dir: &Path, first: u64) -> Result<()> {
    let gateway = Gateway::open(&Store::open(dir.join("store"))?)?;
    let _running = (start_uploads(&gateway, dir)?, gateway.start_minutes()?);
    for number in first.. {
        gateway.settings.put(DEVICE, &Settings { offset_milli_c: number as i64 })?;
        gateway.record(DEVICE, time_ms(number), Reading { number, milli_c: 20_000 })?.wait()?;
        println!("\nstored {number}");
    }
    Ok(())
}

/// Starts the gateway, and kills it after some readings. Returns the numbers of those that it has reported as stored.
fn run_and_kill(dir: &Path, arguments: &[&str], first: u64) -> Result<Vec<u64>> {
    let mut command = Command::new(std::env::current_exe()?);
    command.args(arguments).env(DIR, dir).env(FIRST, first.to_string());
    let mut child = command.stdout(Stdio::piped()).spawn()?;
    let lines = BufReader::new(child.stdout.take().ok_or("the gateway has no output")?).lines();
    let mut numbers = lines.filter_map(|line| line.ok()?.strip_prefix("stored ")?.parse().ok());
    let mut stored = Vec::from_iter(numbers.by_ref().take(READINGS_PER_RUN as usize));
    child.kill()?;
    child.wait()?;
    assert_eq!(stored.len() as u64, READINGS_PER_RUN, "the gateway runs until it is killed");
    stored.extend(numbers);
    Ok(stored)
}

/// `arguments` make this program run [`main`].
fn experiment(dir: &Path, arguments: &[&str]) -> Result<()> {
    // The first release has left a reading in its own form, and a limit of age that the second one drops.
    fs::create_dir(dir.join("server"))?;
    let store = Store::open(dir.join("store"))?;
    store.declare_topic("readings", TopicConfig::buffer_for("upload", 50_000_000).hold_max(PATIENCE))?;
    let old = Record::to("readings").key(DEVICE).value(r#"{"number":1,"celsius":20.001}"#);
    store.producer()?.send_all([old.timestamp_ms(time_ms(1))])?;
    store.close()?;

    let (mut stored, mut last) = (vec![1], 1);
    for _ in 0..KILLS {
        // The reading after the last reported one may be stored too.
        stored.extend(run_and_kill(dir, arguments, last + 2)?);
        last = stored[stored.len() - 1];
    }

    let store = Store::open(dir.join("store"))?;
    let gateway = Gateway::open(&store)?;
    let settings = gateway.settings.get(DEVICE)?.ok_or("the settings are lost")?;
    assert!(settings.offset_milli_c >= last as i64, "the table has the last put that has returned");
    // A much later reading closes all minutes before it.
    let late = last + 1_000_000;
    gateway.record("clock", time_ms(late), Reading { number: late, milli_c: 0 })?.wait()?;
    let (uploads, minutes) = (start_uploads(&gateway, dir)?, gateway.start_minutes()?);
    assert!(uploads.wait_caught_up(PATIENCE)? && minutes.wait_caught_up(PATIENCE)?);
    uploads.stop()?;
    minutes.stop()?;

    let mut uploaded = BTreeMap::<u64, i64>::new();
    for file in fs::read_dir(dir.join("server"))? {
        let name = file?.file_name().to_string_lossy().into_owned();
        let (number, milli_c) = name.split_once(' ').ok_or("the server has another file")?;
        uploaded.insert(number.parse()?, milli_c.parse()?);
    }
    uploaded.remove(&late);
    let is_uploaded = |number: &u64| uploaded.get(number) == Some(&(20_000 + *number as i64));
    assert!(stored.iter().all(is_uploaded), "each stored reading is uploaded, with its offset");

    let mut expected = BTreeMap::<u64, Minute>::new();
    for (number, milli_c) in &uploaded {
        let minute = expected.entry(number / READINGS_PER_MINUTE).or_default();
        minute.count += 1;
        minute.sum_milli_c += milli_c;
    }
    let mut sums = Vec::<Minute>::new();
    for record in store.topic("per-minute")?.partition(0)?.range(..)? {
        sums.push(Json.decode(record?.value().unwrap_or_default())?);
    }
    assert!(sums.iter().eq(expected.values()), "each reading counts once in its minute");
    println!(
        "after {KILLS} kills, {} readings are uploaded, and counted once in {} minutes",
        uploaded.len(),
        sums.len()
    );
    Ok(store.close()?)
}

fn main() -> Result<()> {
    match std::env::var_os(DIR) {
        Some(dir) => serve(Path::new(&dir), std::env::var(FIRST)?.parse()?),
        None => experiment(tempfile::tempdir()?.path(), &[]),
    }
}

#[test]
fn under_kills_each_reading_is_uploaded_and_counted_once() -> Result<()> {
    if std::env::var_os(DIR).is_some() {
        return main();
    }
    experiment(tempfile::tempdir()?.path(), &["--nocapture"])
}
