//! Writes each line of a file as a record, opens the store again, reads everything back, finds the records of
//! one hour, and prints how long each step took.
//!
//! ```text
//! cargo run --release -p quickstart                       # the flights in examples/data
//! cargo run --release -p quickstart -- --dir data my.csv  # your own file; the directory is kept
//! ```
//!
//! If the file is a CSV file with the columns `tailnum` and `time_hour`, these become the key and the timestamp.
//! Records from other files have no key, and the current time as timestamp.
//!
//! This file has everything that uses the store. The modules beside it handle the options, read the input, and
//! compare and print the results.

mod input;
mod options;
mod report;

use std::process::ExitCode;
use std::time::{Duration, Instant};

use logstead::{ErrorKind, Offset, Producer, ProducerConfig, Record, Store, Topic, TopicConfig, header};

use input::Rows;
use options::Options;
use report::{Found, HOUR_MS, Report};

type Result<T> = std::result::Result<T, Box<dyn std::error::Error>>;

fn main() -> ExitCode {
    options::run_with_arguments(run)
}

fn run(options: &Options) -> Result<Report> {
    let rows = Rows::open(&options.input)?;
    let dir = options.directory()?;
    let mut report = Report::new(options, &dir);

    // A store is a directory with topics. A topic has partitions, and each partition numbers its records with
    // offsets. The records of this run begin where the partitions end now.
    let store = Store::open(dir.path())?;
    let topic = open_topic(&store, options)?;
    let mut starts = Vec::new();
    let mut bytes_before = 0;
    for p in 0..topic.partitions() as i32 {
        starts.push((p, topic.partition(p)?.try_log_end_offset()?));
        bytes_before += topic.partition(p)?.try_size_bytes()?;
    }

    let producer = store.producer_with(ProducerConfig::default().compression(options.compression))?;
    let started = Instant::now();
    let sent = send(&producer, &topic, rows, &mut report);
    producer.close()?; // returns when all records are synced to the disk, also those before a bad line
    report.writing = started.elapsed();
    store.close()?;
    sent.map_err(|error| report.explain(error))?;

    // Everything is read from the files, as by the next run of a program.
    let store = Store::open(dir.path())?;
    let topic = store.topic(&options.topic)?;
    read_back(&store, &topic, &starts, &mut report)?;
    if let Some(hour_ms) = report.busiest_hour_ms() {
        report.found = Some(find_hour(&topic, &starts, hour_ms)?);
    }
    for (p, _) in starts {
        report.bytes_on_disk += topic.partition(p)?.try_size_bytes()?;
    }
    report.bytes_on_disk = report.bytes_on_disk.saturating_sub(bytes_before);
    report.partitions = topic.partitions();
    store.close()?;

    report.check()?;
    Ok(report)
}

/// Creates the topic, unless an earlier run has done so.
fn open_topic(store: &Store, options: &Options) -> Result<Topic> {
    match store.topic(&options.topic) {
        Ok(topic) => options.check_partitions(topic.partitions()).map(|()| topic),
        Err(error) if matches!(error.kind(), ErrorKind::UnknownTopic { .. }) => {
            let config = TopicConfig::default().partitions(options.partitions.unwrap_or(4));
            Ok(store.create_topic(&options.topic, config)?)
        }
        Err(error) => Err(error.into()),
    }
}

/// Sends a record for each row. `send` does not wait for the disk: the producer collects records in batches.
fn send(producer: &Producer, topic: &Topic, mut rows: Rows, report: &mut Report) -> Result<()> {
    while let Some(row) = rows.next()? {
        let number = report.rows_sent().to_string();
        let headers = [header("row", &number)];
        let mut record = Record::to(topic).value(&row.value).timestamp_ms(row.timestamp_ms).headers(&headers);
        if let Some(key) = row.key() {
            record = record.key(key); // records with the same key go to the same partition, in order
        }
        producer.send(record).map_err(|error| row.blame(error))?;
        report.sent(row);
    }
    Ok(())
}

/// Reads all partitions with a consumer.
fn read_back(store: &Store, topic: &Topic, starts: &[(i32, Offset)], report: &mut Report) -> Result<()> {
    let started = Instant::now();
    let mut consumer = store.consumer()?;
    consumer.assign_all([topic.name()])?;
    for &(p, start) in starts {
        consumer.seek(topic.name(), p, start)?;
    }
    while !consumer.is_caught_up()? {
        for record in &consumer.poll(Duration::from_secs(1))? {
            let key = record.key();
            let value = record.value().unwrap_or_default();
            report.check_order(key, record.partition(), record.headers().get("row"))?;
            report.read(key, record.timestamp_ms(), value);
        }
    }
    report.reading = started.elapsed();
    Ok(())
}

/// Finds the records of one hour, without a consumer. The time index tells where the first one can be. The rows
/// are not ordered by time, so the rest of each partition is read.
fn find_hour(topic: &Topic, starts: &[(i32, Offset)], hour_ms: i64) -> Result<Found> {
    let started = Instant::now();
    let mut count = 0;
    let mut first = None;
    for &(p, start) in starts {
        let partition = topic.partition(p)?;
        let Some((offset, _)) = partition.offset_for_time(hour_ms)? else { continue };
        for records in partition.scan(offset.max(start)) {
            for record in &records? {
                if record.timestamp_ms().div_euclid(HOUR_MS) == hour_ms / HOUR_MS {
                    count += 1;
                    first.get_or_insert((p, record.offset()));
                }
            }
        }
    }
    Ok(Found { hour_ms, count, first, took: started.elapsed() })
}
