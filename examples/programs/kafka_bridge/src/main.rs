//! Copies topics between a store and a Kafka cluster, while programs on both sides write and read.
//!
//! ```text
//! cargo run --release -p kafka_bridge -- data --to-kafka orders --set bootstrap.servers=localhost:9092
//! ```
//!
//! Use it when one machine is no longer enough: other machines read your topics from Kafka, and their results come
//! back with `--from-kafka`. This file only reads the arguments and prints the progress. The bridge is the library in
//! `lib.rs`, and `README.md` is its manual.
//!
//! With `--from-kafka`, the bridge is the one program that writes to the store. Otherwise it opens the store read-only,
//! so the program that writes to it keeps running. A program that needs both runs the library itself.

use std::path::{Path, PathBuf};
use std::process::ExitCode;
use std::time::Duration;

use clap::Parser;
use kafka_bridge::{Bridge, Error, Moved, Progress};
use logstead::encryption::{Key, SubjectKeys};
use logstead::{ErrorKind, Store};

type Result<T> = std::result::Result<T, Box<dyn std::error::Error>>;

/// The time between two lines about the progress.
const REPORT: Duration = Duration::from_secs(5);

/// Copies topics between a store and a Kafka cluster, each record once
#[derive(Parser)]
struct Args {
    /// The directory of the store
    store: PathBuf,
    /// Copies this topic from the store to Kafka. Can be given several times
    #[arg(long, value_name = "TOPIC")]
    to_kafka: Vec<String>,
    /// Copies this topic from Kafka to the store. Can be given several times
    #[arg(long, value_name = "TOPIC")]
    from_kafka: Vec<String>,
    /// Gives this group its positions in Kafka, and ends. The bridge of the same --name can keep running
    #[arg(long, value_name = "GROUP", conflicts_with_all = ["to_kafka", "from_kafka"])]
    move_group: Option<String>,
    /// A file with settings of the Kafka client, one name=value on each line
    #[arg(long, value_name = "FILE")]
    properties: Option<PathBuf>,
    /// A setting of the Kafka client, such as bootstrap.servers=localhost:9092. It outranks the file
    #[arg(long, value_name = "NAME=VALUE")]
    set: Vec<String>,
    /// Identifies this bridge and its positions in the cluster and in the store
    #[arg(long, default_value = Bridge::DEFAULT_NAME)]
    name: String,
    /// Ends when everything is copied
    #[arg(long)]
    until_end: bool,
    /// Continues at this offset of the source, if the saved position is before it or cannot be used
    #[arg(long, value_name = "TOPIC-PARTITION=OFFSET", value_parser = place)]
    continue_at: Vec<(String, i32, i64)>,
    /// A file with the keys of encrypted topics, as for the command logstead. Kafka gets the records decrypted, and topics
    /// that --from-kafka creates are encrypted
    #[arg(long, env = "LOGSTEAD_KEY_FILE", value_name = "FILE")]
    key_file: Option<PathBuf>,
    /// The store with the keys of the subjects, if the topics have a key for each. --key-file has the keys of that store
    #[arg(long, value_name = "DIR", conflicts_with = "from_kafka")]
    vault: Option<PathBuf>,
}

fn main() -> ExitCode {
    match run(&Args::parse()) {
        Ok(()) => ExitCode::SUCCESS,
        Err(error) => {
            eprintln!("kafka_bridge: {error}");
            if let Some(Error::Store(error)) = error.downcast_ref()
                && matches!(error.kind(), ErrorKind::NoKeyring { .. } | ErrorKind::KeyNotFound { .. })
            {
                eprintln!("Name the keys with --key-file, and those of subjects with --vault.");
            }
            ExitCode::FAILURE
        }
    }
}

fn run(args: &Args) -> Result<()> {
    let mut bridge = Bridge::new(&open(args)?).name(&args.name);
    if let Some(file) = &args.properties {
        bridge = bridge.properties(file)?;
    }
    for setting in &args.set {
        let (name, value) = setting.split_once('=').ok_or_else(|| format!("{setting}: not name=value"))?;
        bridge = bridge.set(name, value);
    }
    if let Some(group) = &args.move_group {
        for moved in &bridge.move_group(group)? {
            print_move(moved);
        }
        return Ok(());
    }
    for topic in &args.to_kafka {
        bridge = bridge.to_kafka(topic);
    }
    for topic in &args.from_kafka {
        bridge = bridge.from_kafka(topic);
    }
    for (topic, partition, offset) in &args.continue_at {
        bridge = bridge.continue_at(topic, *partition, *offset);
    }
    if args.key_file.is_some() {
        bridge = bridge.encrypt_new_topics();
    }

    let mut running = bridge.start()?;
    if args.until_end {
        running.stop_at_end();
    }
    for Progress { direction, topics, .. } in running.progress() {
        println!("{direction:<10}  {}", topics.join(", "));
    }
    let mut reported = [(0, 0); 2];
    while !running.wait(REPORT)? {
        for (now, before) in running.progress().iter().zip(&mut reported) {
            print_progress(now, *before);
            *before = (now.records, now.bytes);
        }
    }
    for Progress { direction, records, took, .. } in running.progress() {
        let rate = records as f64 / took.as_secs_f64().max(1e-3);
        println!("{direction:<10}  {records} records in {:.2} s, {rate:.0}/s", took.as_secs_f64());
    }
    Ok(())
}

fn open(args: &Args) -> Result<Store> {
    let mut options = Store::options();
    if let Some(file) = &args.key_file {
        options = options.keyring(read_keys(file).map_err(|why| format!("{}: {why}", file.display()))?);
    }
    if let Some(vault) = &args.vault {
        options = Store::options().keyring(SubjectKeys::open(&options.open_read_only(vault)?)?);
    }
    Ok(if args.from_kafka.is_empty() {
        options.open_read_only(&args.store)?
    } else {
        options.open(&args.store)?
    })
}

fn read_keys(file: &Path) -> Result<Vec<Key>> {
    let key = |line: &str| {
        let byte = |at: usize| u8::from_str_radix(line.get(at..at + 2)?, 16).ok();
        let bytes: Option<Vec<u8>> = (0..line.len()).step_by(2).map(byte).collect();
        Some(Key::from_bytes(bytes?.try_into().ok()?))
    };
    let keys: Option<Vec<Key>> = std::fs::read_to_string(file)?.split_whitespace().map(key).collect();
    Ok(keys.filter(|keys| !keys.is_empty()).ok_or("each line must be a key of 64 hexadecimal digits")?)
}

fn place(text: &str) -> std::result::Result<(String, i32, i64), &'static str> {
    let parse = || {
        let (at, offset) = text.split_once('=')?;
        let (topic, partition) = at.rsplit_once('-')?;
        Some((topic.to_owned(), partition.parse().ok()?, offset.parse().ok()?))
    };
    parse().ok_or("write it like orders-0=120")
}

/// `before`: the records and bytes in the last line.
fn print_progress(now: &Progress, before: (u64, u64)) {
    let per_second = |more: u64| more as f64 / REPORT.as_secs_f64();
    println!(
        "{:<10}  {} records  {:.0}/s  {:.1} MB/s  {} behind",
        now.direction,
        now.records,
        per_second(now.records - before.0),
        per_second(now.bytes - before.1) / 1e6,
        now.behind.map_or("?".to_owned(), |behind| behind.to_string()),
    );
}

fn print_move(Moved { topic, partition, in_store, in_kafka, .. }: &Moved) {
    let from = in_store.map_or("no offset".to_owned(), |offset| format!("offset {offset}"));
    let to = in_kafka.map_or("not moved: the bridge does not copy this topic".to_owned(), |offset| {
        format!("offset {offset} in Kafka")
    });
    println!("{topic}-{partition}  {from} in the store, {to}");
}
