//! One thread makes durable commits that touch several partitions. The peers have no partitions, so each commit is one
//! transaction or batch there, with the partition as a part of the key.

use std::path::Path;
use std::time::{Duration, Instant};

use logstead::{Consumer, ConsumerConfig, Producer, Record, Store, Topic, TopicConfig};
use protobuf::well_known_types::BytesValue;
use rusqlite::params;

use crate::logs::blocking::{Entries, entry, open_raft_engine};
use crate::step::{Cache, Group, Step, Workload, report, scatter};

pub const GROUP: Group = Group::of(&[Workload {
    id: "commits",
    sides: || vec!["logstead", "logstead-no-journal", "SQLite", "fjall", "raft-engine"],
    run,
}])
.with(Cache::AsIs)
.also_on_image();

pub const VALUE: &[u8] = &[7; 100];

const WARM_UP: Duration = Duration::from_millis(300);

/// The commits whose delay is measured take this long, so that the journal turns over several times.
const DELAY_TIME: Duration = Duration::from_secs(4);

/// The work of one commit.
#[derive(Clone, Copy)]
enum Work {
    /// So many records with keys, into so many partitions.
    Flush(u64, u64),
    /// One record into each of two topics, in a transaction.
    TwoTopics,
    /// Reads so many records, writes them into so many partitions, and commits the position, in a transaction.
    Copy(u64, u64),
}

const ROWS: [(&str, Work); 7] = [
    ("commits-flush-1", Work::Flush(100, 1)),
    ("commits-flush-4", Work::Flush(100, 4)),
    ("commits-flush-16", Work::Flush(100, 16)),
    ("commits-flush-64", Work::Flush(100, 64)),
    ("commits-two-topics", Work::TwoTopics),
    ("commits-copy-1", Work::Copy(1, 1)),
    ("commits-copy-100", Work::Copy(100, 16)),
];

/// Makes the commit with this number.
type Commit = Box<dyn FnMut(u64)>;

impl Work {
    /// Returns the number of records in a commit, and of the partitions.
    fn size(self) -> (u64, u64) {
        match self {
            Work::Flush(records, partitions) | Work::Copy(records, partitions) => (records, partitions),
            Work::TwoTopics => (2, 2),
        }
    }

    /// Returns the numbers of the records of a commit, each with its partition.
    fn records(self, commit: u64) -> impl Iterator<Item = (u64, u64)> {
        let (records, partitions) = self.size();
        let place = move |number| if records == partitions { number } else { scatter(number) } % partitions;
        (commit * records..(commit + 1) * records).map(move |number| (number, place(number)))
    }

    /// Returns how many records are there to be read. The commits read them again and again.
    fn inputs(self) -> u64 {
        if matches!(self, Work::Copy(..)) { 200_000 } else { 0 }
    }
}

fn run(step: &Step<'_>) {
    for (figure, work) in ROWS {
        let dir = step.dir.join(figure);
        std::fs::create_dir_all(&dir).unwrap();
        let mut commit = match step.side {
            "SQLite" => sqlite(&dir, work),
            "fjall" => fjall(&dir, work),
            "raft-engine" => raft_engine(&dir, work),
            side => logstead(open(side, &dir), work),
        };
        rustix::fs::sync();
        let mut numbers = 0..;
        let mut delays_within = |time: Duration| {
            let (start, mut delays) = (Instant::now(), Vec::new());
            while start.elapsed() < time {
                let began = Instant::now();
                commit(numbers.next().unwrap());
                delays.push(began.elapsed());
            }
            delays
        };
        // A store makes its journal when it has seen enough commits, and that is not measured.
        while !matches!(work, Work::Flush(_, 1)) && lacks_journal(step.side, &dir) {
            delays_within(WARM_UP);
        }
        delays_within(WARM_UP);
        let is_for_delays = matches!(work, Work::Flush(_, 16));
        let mut delays = delays_within(if is_for_delays { DELAY_TIME } else { step.size.time * 2 });
        report(figure, delays.len() as f64 / delays.iter().sum::<Duration>().as_secs_f64());
        if is_for_delays {
            delays.sort();
            report("commits-delay-99.9", delays[delays.len() * 999 / 1000].as_secs_f64() * 1e3);
        }
    }
}

/// Returns true if this side has no journal yet, but will get one with more commits.
pub fn lacks_journal(side: &str, dir: &Path) -> bool {
    let catalog = || std::fs::read_to_string(dir.join("logstead-topics")).unwrap();
    side == "logstead" && !catalog().lines().next().unwrap().contains("journal")
}

/// The side `logstead` has the default settings.
pub fn open(side: &str, dir: &Path) -> Store {
    if side == "logstead" { Store::open(dir) } else { Store::options().journal(false).open(dir) }.unwrap()
}

fn logstead(store: Store, work: Work) -> Commit {
    let create = |name: &str, partitions: u64| {
        store.create_topic(name, TopicConfig::keep_all().partitions(partitions as u32)).unwrap()
    };
    let producer = store.producer().unwrap();
    if let Work::TwoTopics = work {
        let topics = ["a", "b"].map(|name| create(name, 1));
        return Box::new(move |_| {
            let txn = producer.begin().unwrap();
            topics.iter().for_each(|topic| drop(txn.send(Record::to(topic).value(VALUE)).unwrap()));
            txn.commit().unwrap();
        });
    }
    let (input, output) = (create("in", 1), create("out", work.size().1));
    send(&producer, &input, 0..work.inputs());
    if let Work::Flush(..) = work {
        return Box::new(move |commit| {
            send(&producer, &output, work.records(commit).map(|(number, _)| number))
        });
    }
    let config = ConsumerConfig::default().max_poll_records(work.size().0 as usize);
    let mut consumer = store.group("g").from_beginning().consumer_with(config).unwrap();
    consumer.subscribe(["in"]).unwrap();
    Box::new(move |_| copy(&mut consumer, &producer, &output))
}

pub fn send(producer: &Producer, topic: &Topic, numbers: impl Iterator<Item = u64>) {
    for number in numbers {
        producer.send(Record::to(topic).key(&number.to_be_bytes()).value(VALUE)).unwrap();
    }
    producer.flush().unwrap();
}

fn copy(consumer: &mut Consumer, producer: &Producer, output: &Topic) {
    let mut records = consumer.poll(Duration::ZERO).unwrap();
    if records.is_empty() {
        consumer.seek_to_beginning().unwrap();
        records = consumer.poll(Duration::from_secs(10)).unwrap();
    }
    let txn = producer.begin().unwrap();
    for record in &records {
        txn.send(Record::to(output).key(record.key().unwrap()).value(record.value().unwrap())).unwrap();
    }
    txn.commit_offsets(consumer).unwrap();
    txn.commit().unwrap();
}

fn sqlite(dir: &Path, work: Work) -> Commit {
    const SCHEMA: &str = "CREATE TABLE input (v); CREATE TABLE a (p, k, v); CREATE TABLE b (p, k, v);
        CREATE TABLE position (next); INSERT INTO position VALUES (0)";
    let mut db = super::sqlite(dir, true, SCHEMA);
    let txn = db.transaction().unwrap();
    for _ in 0..work.inputs() {
        txn.execute("INSERT INTO input VALUES (?1)", [VALUE]).unwrap();
    }
    txn.commit().unwrap();
    Box::new(move |commit| {
        let txn = db.transaction().unwrap();
        let mut values = Vec::new();
        if let Work::Copy(count, _) = work {
            let first = commit * count % work.inputs();
            let mut select = txn.prepare_cached("SELECT v FROM input WHERE rowid > ?1 LIMIT ?2").unwrap();
            let rows = select.query_map([first as i64, count as i64], |row| row.get::<_, Vec<u8>>(0));
            values.extend(rows.unwrap().map(Result::unwrap));
            txn.prepare_cached("UPDATE position SET next = ?1")
                .unwrap()
                .execute([(first + count) as i64])
                .unwrap();
        }
        for (at, (number, partition)) in work.records(commit).enumerate() {
            let sql = match (work, partition) {
                (Work::TwoTopics, 1) => "INSERT INTO b VALUES (?1, ?2, ?3)",
                _ => "INSERT INTO a VALUES (?1, ?2, ?3)",
            };
            let row = params![partition as i64, number as i64, values.get(at).map_or(VALUE, Vec::as_slice)];
            txn.prepare_cached(sql).unwrap().execute(row).unwrap();
        }
        txn.commit().unwrap();
    })
}

fn fjall(dir: &Path, work: Work) -> Commit {
    let db = fjall::Database::builder(dir).open().unwrap();
    let [input, output, positions] = ["in", "out", "positions"]
        .map(|name| db.keyspace(name, fjall::KeyspaceCreateOptions::default).unwrap());
    (0..work.inputs()).for_each(|number| input.insert(number.to_be_bytes(), VALUE).unwrap());
    Box::new(move |commit| {
        let (mut batch, mut values) = (db.batch().durability(Some(fjall::PersistMode::SyncData)), Vec::new());
        if let Work::Copy(count, _) = work {
            let first = commit * count % work.inputs();
            let rows = input.range(first.to_be_bytes()..(first + count).to_be_bytes());
            values.extend(rows.map(|row| row.value().unwrap()));
            batch.insert(&positions, "g", (first + count).to_be_bytes());
        }
        for (at, (number, partition)) in work.records(commit).enumerate() {
            let value = values.get(at).map_or(VALUE, |value| value);
            batch.insert(&output, (u128::from(partition) << 64 | u128::from(number)).to_be_bytes(), value);
        }
        batch.commit().unwrap();
    })
}

/// Each partition is a region, and so is the input.
fn raft_engine(dir: &Path, work: Work) -> Commit {
    const INPUT: u64 = 1_000;
    let (engine, mut log) = (open_raft_engine(dir), raft_engine::LogBatch::default());
    for first in (0..work.inputs()).step_by(100) {
        let entries: Vec<_> = (first..first + 100).map(|index| entry(index, VALUE)).collect();
        log.add_entries::<Entries>(INPUT, &entries).unwrap();
        engine.write(&mut log, false).unwrap();
    }
    let mut ends = vec![0; work.size().1 as usize];
    Box::new(move |commit| {
        let mut values = Vec::new();
        if let Work::Copy(count, _) = work {
            let first = commit * count % work.inputs();
            engine.fetch_entries_to::<Entries>(INPUT, first, first + count, None, &mut values).unwrap();
            log.put(INPUT, b"g".to_vec(), (first + count).to_be_bytes().to_vec()).unwrap();
        }
        let mut regions: Vec<Vec<BytesValue>> = vec![Vec::new(); ends.len()];
        for (at, (_, partition)) in work.records(commit).enumerate() {
            let (value, end) =
                (values.get(at).map_or(VALUE, |read| &read.value[8..]), &mut ends[partition as usize]);
            regions[partition as usize].push(entry(*end, value));
            *end += 1;
        }
        for (region, entries) in (1..).zip(&regions).filter(|(_, entries)| !entries.is_empty()) {
            log.add_entries::<Entries>(region, entries).unwrap();
        }
        engine.write(&mut log, true).unwrap();
    })
}
