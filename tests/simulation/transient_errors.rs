//! Errors that pass: each operation but a sync fails, once or for a while. Afterwards the store goes on without
//! `Store::recover`, and lists no failure. A power cut right after an error brings no refused record back.

use std::collections::BTreeSet;
use std::time::Duration;

use logstead::clock::ManualClock;
use logstead::testing::{FaultKind, FaultOp, OpCounts, SimDisk};
use logstead::{
    Acks, CleanupPolicy, ConsumerConfig, ErrorKind, IsolationLevel, ProducerConfig, Record, Result, Store,
    TopicConfig,
};

use crate::common::{self, crash_disk, in_parallel, manual, seed, telling};

const DIR: &str = "/data";

struct Run {
    disk: SimDisk,
    clock: ManualClock,
    store: Store,
    next: u64,
    /// The numbers that the topic `all` must have, and those that it must not have.
    acked: BTreeSet<u64>,
    refused: BTreeSet<u64>,
}

fn value(number: u64) -> Vec<u8> {
    common::value(1, number, 300)
}

fn committed(store: &Store, topic: &str) -> Result<BTreeSet<u64>> {
    let mut consumer =
        store.consumer_with(ConsumerConfig::default().isolation_level(IsolationLevel::ReadCommitted))?;
    consumer.assign([(topic, 0)])?;
    consumer.seek(topic, 0, 0)?;
    let mut numbers = BTreeSet::new();
    loop {
        let records = consumer.poll(Duration::ZERO)?;
        if records.is_empty() {
            return Ok(numbers);
        }
        for record in &records {
            assert!(numbers.insert(common::prove(1, record.value().unwrap())), "a record is stored twice");
        }
    }
}

impl Run {
    /// Returns a run whose store has records, and no open partition.
    fn new() -> Run {
        let (disk, clock) = (crash_disk(seed()), ManualClock::new(1_700_000_000_000));
        let store = manual(&clock).disk(&disk).open(DIR).unwrap();
        let small = || TopicConfig::keep_all().segment_bytes(1_024);
        store.create_topic("all", small().segment_bytes(2_048)).unwrap();
        store.create_topic("pairs", small()).unwrap();
        store.create_topic("recent", small().retention_bytes(1_024)).unwrap();
        store.create_topic("state", small().cleanup_policy(CleanupPolicy::COMPACT).index_keys(true)).unwrap();
        let mut run = Run { disk, clock, store, next: 0, acked: BTreeSet::new(), refused: BTreeSet::new() };
        run.round(|_, result| result.unwrap());
        run.store.clone().close().unwrap();
        run.store = manual(&run.clock).disk(&run.disk).open(DIR).unwrap();
        run
    }

    fn number(&mut self) -> u64 {
        self.next += 1;
        self.next
    }

    fn note<T>(&mut self, number: u64, result: Result<T>) -> Result<()> {
        match result.as_ref().map_err(logstead::Error::kind) {
            Ok(_) => drop(self.acked.insert(number)),
            Err(ErrorKind::Full { .. }) => drop(self.refused.insert(number)),
            Err(_) => {}
        }
        result.map(drop)
    }

    /// Sends batches that are appended with one write.
    fn send(&mut self) -> Result<()> {
        let producer = self.store.producer_with(ProducerConfig::default().batch_size(400))?;
        let numbers = [self.number(), self.number()];
        let sent = numbers.map(|number| (number, producer.send(Record::to("all").value(&value(number)))));
        let results = sent.map(|(number, sent)| self.note(number, sent.and_then(|delivery| delivery.wait())));
        results.into_iter().collect()
    }

    fn transaction(&mut self, commits: bool) -> Result<()> {
        let (number, producer) = (self.number(), self.store.producer()?);
        let txn = producer.begin()?;
        txn.send(Record::to("pairs").value(&value(number)))?;
        let delivery = txn.send(Record::to("all").value(&value(number)))?;
        if commits {
            return self.note(number, txn.commit());
        }
        self.refused.insert(number);
        delivery.wait()?;
        txn.abort()
    }

    fn append(&mut self, topic: &str) -> Result<()> {
        let partition = self.store.topic(topic)?.partition(0)?;
        let value = value(self.number());
        partition.append([Record::to(topic).key("k").value(&value); 2], None, Acks::All).map(drop)
    }

    fn maintain(&mut self) -> Result<()> {
        self.clock.advance(Duration::from_secs(700));
        self.store.maintain().map(drop)
    }

    fn round(&mut self, mut after: impl FnMut(&Run, Result<()>)) {
        let steps: [fn(&mut Run) -> Result<()>; 10] = [
            Run::send,
            |run| run.transaction(false),
            |run| run.transaction(true),
            |run| run.append("recent").and(run.append("recent")),
            |run| run.append("state").and(run.append("state")),
            |run| run.store.group("g").commit_offsets([("all", 0, 1)]),
            Run::maintain,
            Run::send,
            |run| run.store.group("g").committed().map(drop),
            |run| committed(&run.store, "all").map(drop),
        ];
        for step in steps {
            let result = step(self);
            after(self, result);
        }
    }

    fn check(&self, store: &Store) {
        let all = committed(store, "all").unwrap();
        assert!(all.is_superset(&self.acked), "{all:?} lacks some of {:?}", self.acked);
        assert!(all.is_disjoint(&self.refused), "{all:?} has some of {:?}", self.refused);
        assert!(all.is_superset(&committed(store, "pairs").unwrap()), "a part of a transaction is stored");
    }

    fn cut_power(&self, seed: u64) {
        self.check(&manual(&self.clock).disk(&self.disk.crash(seed)).open(DIR).unwrap());
    }
}

fn passes(inject: impl FnOnce(&SimDisk)) {
    let mut run = Run::new();
    inject(&run.disk);
    let mut errors = 0;
    run.round(|run, result| {
        let Err(error) = result else { return };
        assert!(!error.is_corrupt(), "{error}");
        errors += 1;
        if errors == 1 {
            run.cut_power(run.disk.op_count());
        }
    });
    run.disk.clear_faults();
    run.disk.set_capacity(None);
    run.cut_power(0);
    for _ in 0..3 {
        run.maintain().unwrap();
    }
    run.round(|_, result| result.unwrap());
    run.maintain().unwrap();
    run.check(&run.store);
    let stats = run.store.stats();
    assert!(stats.failures.is_empty(), "{stats}");
    for topic in ["recent", "state"] {
        assert!(stats.topic(topic).unwrap().total().bytes < 2_200, "{topic} is not cleaned:\n{stats}");
    }
    run.store.close().unwrap();
    let report = manual(&run.clock).disk(&run.disk).verify(DIR).unwrap();
    assert!(report.is_sound(), "{report}");
}

#[test]
fn after_any_error_but_a_failed_sync_the_store_goes_on_by_itself() {
    use FaultKind::{Io, NoSpace, ReadOnly, TooManyFiles};
    let mut run = Run::new();
    let before = run.disk.counts();
    run.round(|_, result| result.unwrap());
    let calls = |of: fn(OpCounts) -> u64| 1..=of(run.disk.counts()) - of(before);
    let mut cases = Vec::new();
    for (op, calls, kinds) in [
        (FaultOp::Write, calls(|it| it.writes), &[NoSpace, Io, ReadOnly][..]),
        (FaultOp::Create, calls(|it| it.creates), &[NoSpace, TooManyFiles, Io]),
        (FaultOp::SetLen, calls(|it| it.set_lens), &[NoSpace, Io]),
        (FaultOp::Rename, calls(|it| it.renames), &[NoSpace, Io]),
        (FaultOp::Remove, calls(|it| it.removes), &[ReadOnly, Io]),
        (FaultOp::Open, calls(|it| it.opens), &[TooManyFiles, Io]),
        (FaultOp::Read, calls(|it| it.reads), &[Io]),
    ] {
        for (kind, lasts) in kinds.iter().flat_map(|kind| [(*kind, false), (*kind, true)]) {
            cases.extend(calls.clone().map(|nth| (op, nth, kind, lasts)));
        }
    }
    let cases = common::sample(cases, 10);
    in_parallel(cases.len(), |i| {
        let (op, nth, kind, lasts) = cases[i];
        telling(|| format!("{:?}", cases[i]), || passes(|disk| disk.fail_nth(op, nth, kind, lasts)));
    });
}

#[test]
fn after_a_full_disk_the_store_goes_on_by_itself() {
    let rooms = common::sample((0..9_000).step_by(61), 4);
    in_parallel(rooms.len(), |i| {
        telling(
            || format!("{} free bytes", rooms[i]),
            || passes(|disk| disk.set_capacity(Some(common::used(disk) + rooms[i]))),
        );
    });
}

#[test]
fn a_power_cut_brings_back_no_batch_of_a_write_that_was_refused() {
    let mut run = Run::new();
    run.send().unwrap();
    run.store.update_topic("all", TopicConfig::default().segment_bytes(1 << 20)).unwrap();
    // The first of the two batches is written whole, also by further attempts.
    (1..=20).for_each(|nth| run.disk.fail_write_short(nth, FaultKind::NoSpace, 500));
    assert!(matches!(run.send().unwrap_err().kind(), ErrorKind::Full { .. }));
    (0..40).for_each(|seed| run.cut_power(seed));
}
