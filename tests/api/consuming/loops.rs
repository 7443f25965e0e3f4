//! A model of the loops that programs write around `poll`. Each round draws a loop, and the place at which it is left
//! or fails. No record may be lost, and the loops must get to the end once nothing fails any more.

use std::time::Duration;

use logstead::testing::SimDisk;
use logstead::{Consumer, ConsumerConfig, ErrorKind, Offset, Producer, Record, Records, Store, TopicConfig};

use crate::common::{Random, cases, seed, telling};

const RECORDS: Offset = 12;
const FAULTY_ROUNDS: usize = 25;
const POSITIONS: &str = "/positions";

/// The partition and the offset of a record.
type Place = (i32, Offset);

/// An error of the program, or a refusal of the store.
struct Failed;

/// How a program keeps its positions.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Keeping {
    Member,
    Assigned,
    File,
    FileOfReadOnlyStore,
}

struct Program {
    disk: SimDisk,
    store: Store,
    partitions: i32,
    keeping: Keeping,
    random: Random,
    has_faults: bool,
}

impl Program {
    fn new(seed: u64, keeping: Keeping) -> Program {
        let mut random = Random(seed);
        let disk = SimDisk::in_memory();
        let store = Store::options().disk(&disk).open("/data").unwrap();
        let partitions = 1 + random.below(3) as i32;
        store.create_topic("in", TopicConfig::default().partitions(partitions.cast_unsigned())).unwrap();
        store.create_topic("out", TopicConfig::default()).unwrap();
        let batch_records = [1, 4, RECORDS][random.below(3) as usize];
        for partition in 0..partitions {
            for _ in 0..RECORDS / batch_records {
                let batch = (0..batch_records).map(|_| Record::to("in").partition(partition));
                store.producer().unwrap().send_all(batch).unwrap();
            }
        }
        Program { disk, store, partitions, keeping, random, has_faults: true }
    }

    fn consumer(&mut self) -> Consumer {
        let config = ConsumerConfig::default().max_poll_records([1, 3, 500][self.random.below(3) as usize]);
        let mut consumer = match self.keeping {
            Keeping::Member | Keeping::Assigned => self.store.group("g").consumer_with(config),
            Keeping::File => self.store.consumer_with(config),
            Keeping::FileOfReadOnlyStore => {
                Store::options().disk(&self.disk).open_read_only("/data").unwrap().consumer_with(config)
            }
        }
        .unwrap();
        if self.keeping == Keeping::Member {
            consumer.subscribe(["in"]).unwrap();
        } else {
            consumer.assign_all(["in"]).unwrap();
        }
        if self.has_file() {
            consumer.load_positions(POSITIONS).unwrap();
        }
        consumer
    }

    fn has_file(&self) -> bool {
        matches!(self.keeping, Keeping::File | Keeping::FileOfReadOnlyStore)
    }

    fn commit(&self, consumer: &mut Consumer) {
        if self.has_file() { consumer.save_positions(POSITIONS) } else { consumer.commit() }.unwrap();
    }

    fn may_fail(&mut self) -> Result<(), Failed> {
        if self.has_faults && self.random.one_in(6) { Err(Failed) } else { Ok(()) }
    }

    /// Returns one of the iterators over a poll, which may end early.
    fn iterate<'r>(&mut self, records: &'r Records) -> impl Iterator<Item = Place> + use<'r> {
        let all: Box<dyn Iterator<Item = Place>> = match self.random.below(3) {
            0 => Box::new(records.iter().map(|record| (record.partition(), record.offset()))),
            1 => Box::new(records.clone().into_shared().map(|record| (record.partition(), record.offset()))),
            _ => {
                let records = records.by_partition().flat_map(|(.., records)| records);
                Box::new(records.map(|record| (record.partition(), record.offset())))
            }
        };
        all.take([1, 2, usize::MAX, usize::MAX][self.random.below(4) as usize])
    }

    /// Runs rounds with faults, and then without, until the consumer has caught up. `restart` is called when the
    /// program has given up its consumer.
    fn run(
        &mut self,
        mut round: impl FnMut(&mut Program, &mut Consumer) -> Result<(), Failed>,
        mut restart: impl FnMut(),
    ) {
        let mut consumer = self.consumer();
        for _ in 0..FAULTY_ROUNDS {
            let _logged = round(self, &mut consumer);
            if self.random.one_in(4) {
                consumer.is_caught_up().unwrap();
            }
            if self.random.one_in(12) {
                drop(consumer);
                restart();
                consumer = self.consumer();
            }
        }
        self.has_faults = false;
        // One round may be refused, and each other one gets at least one record further.
        for _ in 0..=RECORDS * Offset::from(self.partitions) {
            let _logged = round(self, &mut consumer);
        }
        assert!(consumer.is_caught_up().unwrap());
    }
}

fn for_each_seed(check: impl Fn(u64)) {
    let mut seeds = Random(seed());
    for _ in 0..cases(40, 600) {
        let seed = seeds.next();
        telling(|| format!("the program with the seed {seed}"), || check(seed));
    }
}

#[test]
fn a_loop_that_fails_or_breaks_handles_each_record_once_in_a_run() {
    for_each_seed(|seed| {
        let ways = [Keeping::Member, Keeping::Assigned, Keeping::File, Keeping::FileOfReadOnlyStore];
        let mut program = Program::new(seed, ways[(seed % 4) as usize]);
        // For each partition, the offset after the handled records, and the same at the last commit.
        let handled = std::cell::RefCell::new(vec![0; program.partitions as usize]);
        let committed = handled.clone();
        let commit = |program: &Program, consumer: &mut Consumer| {
            program.commit(consumer);
            committed.replace(handled.borrow().clone());
        };
        let round = |program: &mut Program, consumer: &mut Consumer| {
            let commits_each = program.random.one_in(3);
            let records = consumer.poll(Duration::ZERO).unwrap();
            program.may_fail()?;
            for (partition, offset) in program.iterate(&records) {
                program.may_fail()?;
                assert_eq!(offset, handled.borrow()[partition as usize]);
                handled.borrow_mut()[partition as usize] += 1;
                if commits_each {
                    commit(program, consumer);
                }
            }
            if program.random.one_in(2) {
                drop(records);
                consumer.is_caught_up().unwrap();
            }
            commit(program, consumer);
            Ok(())
        };
        program.run(round, || drop(handled.replace(committed.borrow().clone())));
        assert!(handled.borrow().iter().all(|end| *end == RECORDS));
    });
}

/// The program has no output for the other records.
fn is_wanted(offset: Offset) -> bool {
    offset % 3 != 1
}

/// Copies records in a transaction, and commits it with the consumer's positions.
fn copy(
    program: &mut Program,
    transaction: logstead::Transaction,
    places: impl Iterator<Item = Place>,
    consumer: &Consumer,
) -> Result<(), Failed> {
    for (partition, offset) in places {
        program.may_fail()?;
        if is_wanted(offset) {
            transaction.send(Record::to("out").key(&[partition as u8]).timestamp_ms(offset)).unwrap();
        }
    }
    if let Err(error) = transaction.commit_offsets(consumer) {
        assert!(matches!(error.kind(), ErrorKind::TransactionAborted { .. }), "{error}");
        return Err(Failed);
    }
    program.may_fail()?;
    transaction.commit().unwrap();
    Ok(())
}

fn transactional_round(
    program: &mut Program,
    producer: &Producer,
    consumer: &mut Consumer,
) -> Result<(), Failed> {
    let begun_first = program.random.one_in(3).then(|| producer.begin().unwrap());
    let records = consumer.poll(Duration::ZERO).unwrap();
    program.may_fail()?;
    let mut places = program.iterate(&records);
    if begun_first.is_some() || program.random.one_in(2) {
        return copy(program, begun_first.unwrap_or_else(|| producer.begin().unwrap()), places, consumer);
    }
    places.try_for_each(|place| copy(program, producer.begin().unwrap(), [place].into_iter(), consumer))
}

#[test]
fn transactions_that_fail_anywhere_copy_each_record_once() {
    for_each_seed(|seed| {
        let mut program = Program::new(seed, [Keeping::Member, Keeping::Assigned][(seed % 2) as usize]);
        let producer = program.store.producer().unwrap();
        program.run(|program, consumer| transactional_round(program, &producer, consumer), || ());
        let output = program.store.topic("out").unwrap().partition(0).unwrap().last(999).unwrap();
        for partition in 0..program.partitions {
            let copies = output.iter().filter(|record| record.key() == Some(&[partition as u8]));
            let wanted = Vec::from_iter((0..RECORDS).filter(|offset| is_wanted(*offset)));
            assert_eq!(Vec::from_iter(copies.map(|record| record.timestamp_ms())), wanted);
        }
    });
}
