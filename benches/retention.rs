//! `Store::run_retention_now` deletes the old segments of a partition, because of their size or their age.
//!
//! The segments are synced and have 600 KiB each. Rates are in segments per second, and include the removal of the
//! files and the syncs that make the new start of the log durable.
#![allow(missing_docs, clippy::unwrap_used, reason = "a benchmark")]

mod support;

use std::time::{Duration, Instant};

use criterion::Throughput;
use logstead::admin::Maintenance;
use logstead::clock::ManualClock;
use logstead::{Acks, Record, Store, TopicConfig};
use support::{Bench, MIB, TOPIC, page_cache};

const HOUR: Duration = Duration::from_secs(3_600);
const START_MS: u64 = 1_700_000_000_000;
const VALUE: [u8; 1_024] = [7; 1_024];
/// Two batches of this many records do not fit into a segment.
const SEGMENT_RECORDS: u64 = 600;

fn config() -> TopicConfig {
    page_cache().segment_bytes(MIB).retention(None)
}

fn append_segment(bench: &Bench) {
    let records = (0..SEGMENT_RECORDS).map(|_| Record::to(&bench.topic).value(&VALUE));
    bench.topic.partition(0).unwrap().append(records, None, Acks::Leader).unwrap();
}

/// Writes `old` segments, and another one two hours later. Returns the time in which `limited` deletes the old ones.
fn delete(old: u64, limited: &TopicConfig) -> Duration {
    let clock = ManualClock::new(START_MS);
    let bench = Bench::with(Store::options().maintenance(Maintenance::Manual).clock(clock.clone()), config());
    for _ in 0..old {
        append_segment(&bench);
    }
    clock.advance(2 * HOUR);
    append_segment(&bench);
    bench.store.sync().unwrap();
    // The limit comes last, because appends can apply it too.
    bench.store.update_topic(TOPIC, limited.clone()).unwrap();

    let start = Instant::now();
    let run = bench.store.run_retention_now().unwrap();
    let time = start.elapsed();

    assert_eq!(run.segments, old);
    assert_eq!(bench.segments().len(), 1);
    let log_start = bench.topic.partition(0).unwrap().try_log_start_offset().unwrap();
    assert_eq!(log_start as u64, old * SEGMENT_RECORDS);
    time
}

fn main() {
    let old = support::size(2, 8);
    let mut criterion = support::criterion();
    let mut group = support::long_group(&mut criterion, "retention", Duration::from_secs(6));
    group.throughput(Throughput::Elements(old));
    for (name, limited) in
        [("by-size", config().retention_bytes(MIB / 2)), ("by-age", config().retention(HOUR))]
    {
        group.bench_function(name, |bencher| support::iterate(bencher, || delete(old, &limited)));
    }
    group.finish();
    support::finish(criterion);
}
