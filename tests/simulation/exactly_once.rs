//! Programs that send their input through a named producer and continue after each restart where they
//! stopped. They are interrupted by errors, failed syncs, kills, power cuts and clean shutdowns, and are
//! replaced while the previous run still has its producer. The records of a name in a partition must always
//! be the first ones that it sent there, each once, and include all acknowledged ones.
//!
//! Each schedule is derived from its seed. A producer without a name and plain appends write to the same
//! partitions.

use std::time::Duration;

use logstead::clock::ManualClock;
use logstead::testing::{FaultKind, FaultOp, SimDisk};
use logstead::{
    Acks, CleanupPolicy, Compression, Delivery, Durability, ErrorKind, Partition, Producer, Record, Store,
    TopicConfig,
};

use crate::common::{
    self, Random, crash_disk, in_parallel, manual, producer_config, prove, seed, soak, telling, value,
};

const DIR: &str = "/data";
const PARTITIONS: u64 = 2;
const NAMES: [&str; 3] = ["import", "b.2", "c_3-d"];

/// The partition of the record with this number.
fn partition_of(number: u64) -> usize {
    (number.wrapping_mul(0x9e37_79b9_7f4a_7c15) >> 40) as usize % PARTITIONS as usize
}

/// The numbers of the records for one partition, in order.
fn input(partition: usize) -> impl Iterator<Item = u64> {
    (1..).filter(move |number| partition_of(*number) == partition)
}

/// A program that sends the records 1, 2, 3, …
struct Program {
    name: &'static str,
    producer: Option<Producer>,
    /// The next number to send, unless it is stored already.
    next: u64,
    /// For each partition, the last number that was stored when the program started.
    done: [u64; PARTITIONS as usize],
    waiting: Vec<(u64, Delivery)>,
    /// The largest acknowledged number of each partition.
    acked: [u64; PARTITIONS as usize],
}

struct World {
    seed: u64,
    random: Random,
    clock: ManualClock,
    disk: SimDisk,
    store: Store,
    programs: Vec<Program>,
    nameless: Producer,
    durability: Durability,
    faulty: bool,
}

impl World {
    fn new(seed: u64) -> World {
        let mut random = Random(seed);
        let (disk, clock) = (crash_disk(seed), ManualClock::new(1_700_000_000_000));
        let durability = if random.one_in(2) { Durability::Disk } else { Durability::PageCache };
        let store = manual(&clock).disk(&disk).open(DIR).unwrap();
        let config = TopicConfig::default().durability(durability).segment_bytes(2_000).retention(None);
        store.create_topic("t", config.partitions(PARTITIONS as u32)).unwrap();
        let nameless = store.producer_with(producer_config(Acks::All).batch_size(400)).unwrap();
        let count = 1 + random.below(NAMES.len() as u64) as usize;
        let program = |name| Program {
            name,
            producer: None,
            next: 1,
            done: [0; PARTITIONS as usize],
            waiting: Vec::new(),
            acked: [0; PARTITIONS as usize],
        };
        let programs = NAMES[..count].iter().map(|name| program(name)).collect();
        World { seed, random, clock, disk, store, programs, nameless, durability, faulty: false }
    }

    fn partition(&self, p: usize) -> logstead::Result<Partition> {
        self.store.topic("t")?.partition(p as i32)
    }

    fn step(&mut self) {
        let i = self.random.below(self.programs.len() as u64) as usize;
        match self.random.below(100) {
            0..45 => self.send(i),
            45..55 => self.wait(i),
            55..60 => self.flush(i),
            60..66 => self.replace(i),
            66..72 => self.noise(),
            72..80 => {
                let days = u64::from(self.random.one_in(10)) * 3 * 86_400;
                self.clock
                    .advance(Duration::from_secs(days) + Duration::from_millis(self.random.below(1_500)));
                let maintained = self.store.maintain();
                assert!(maintained.is_ok() || self.faulty, "{maintained:?}");
            }
            80..86 => self.fault(),
            86..90 => self.heal(),
            90..93 => {
                self.disk.clear_faults();
                self.faulty |= self.store.clone().close().is_err();
                self.begin_life(self.disk.clone(), false);
            }
            93..97 => self.begin_life(self.disk.kill(), false),
            _ => {
                let disk = self.disk.crash(self.random.next());
                self.begin_life(disk, true);
            }
        }
    }

    /// Starts the program and finds out where its previous run stopped.
    fn begin(&mut self, i: usize) -> logstead::Result<()> {
        let config = producer_config(Acks::All).batch_size(300).producer_name(self.programs[i].name);
        let producer = self.store.producer_with(config)?;
        let mut done = [0; PARTITIONS as usize];
        for (p, done) in done.iter_mut().enumerate() {
            if let Some(offset) = producer.last_offset("t", p as i32)? {
                let last = self.partition(p)?.get(offset)?.expect("it names a record");
                let record = last.record();
                assert_eq!(record.key(), Some(self.programs[i].name.as_bytes()), "a record of another");
                *done = prove(self.seed, record.value().unwrap());
                assert_eq!(partition_of(*done), p);
            }
        }
        let program = &mut self.programs[i];
        // Deliveries of an earlier run no longer matter.
        program.waiting.clear();
        (program.next, program.done) = (1, done);
        program.producer = Some(producer);
        Ok(())
    }

    fn send(&mut self, i: usize) {
        if self.programs[i].producer.is_none()
            && let Err(error) = self.begin(i)
        {
            return self.failed(i, &error);
        }
        for _ in 0..1 + self.random.below(4) {
            let program = &mut self.programs[i];
            while program.next <= program.done[partition_of(program.next)] {
                program.next += 1;
            }
            let number = program.next;
            let value = value(self.seed, number, self.random.below(150) as usize);
            let record =
                Record::to("t").partition(partition_of(number) as i32).key(program.name).value(&value);
            match program.producer.as_ref().unwrap().send(record) {
                Ok(delivery) => {
                    program.waiting.push((number, delivery));
                    program.next += 1;
                }
                Err(error) => return self.failed(i, &error),
            }
        }
    }

    /// A program stops at its first error. Its next run continues after the last stored record.
    fn failed(&mut self, i: usize, error: &logstead::Error) {
        assert!(self.faulty, "without a fault: {error}");
        let wrong = matches!(
            error.kind(),
            ErrorKind::OutOfOrderSequence { .. }
                | ErrorKind::InvalidProducerEpoch { .. }
                | ErrorKind::ProducerFenced { .. }
        );
        assert!(!wrong, "{error}");
        self.programs[i].producer = None;
        self.programs[i].waiting.clear();
    }

    fn wait(&mut self, i: usize) {
        if self.programs[i].waiting.is_empty() {
            return;
        }
        let at = self.random.below(self.programs[i].waiting.len() as u64) as usize;
        let (number, delivery) = self.programs[i].waiting.swap_remove(at);
        match delivery.wait() {
            Ok(receipt) => self.acknowledged(i, number, receipt.offset),
            Err(error) => self.failed(i, &error),
        }
    }

    fn acknowledged(&mut self, i: usize, number: u64, offset: i64) {
        let p = partition_of(number);
        let acked = &mut self.programs[i].acked[p];
        *acked = number.max(*acked);
        if !self.faulty {
            let found = self.partition(p).unwrap().get(offset).unwrap().expect("acknowledged");
            assert_eq!(prove(self.seed, found.record().value().unwrap()), number);
        }
    }

    fn flush(&mut self, i: usize) {
        let Some(producer) = &self.programs[i].producer else { return };
        match producer.flush() {
            Ok(()) => {
                for (number, delivery) in std::mem::take(&mut self.programs[i].waiting) {
                    let receipt = delivery.try_receipt().expect("flushed").unwrap();
                    self.acknowledged(i, number, receipt.offset);
                }
            }
            Err(error) => self.failed(i, &error),
        }
    }

    /// Starts another run of a program while the previous one still has its producer and unfinished
    /// deliveries.
    fn replace(&mut self, i: usize) {
        let Some(old) = self.programs[i].producer.clone() else { return };
        if let Err(error) = self.begin(i) {
            return self.failed(i, &error);
        }
        let late = old.send(Record::to("t").partition(0).value("too late"));
        assert!(matches!(late.unwrap_err().kind(), ErrorKind::ProducerFenced { .. }));
        assert!(matches!(old.last_offset("t", 0).unwrap_err().kind(), ErrorKind::ProducerFenced { .. }));
    }

    fn noise(&mut self) {
        let (p, len) = (self.random.below(PARTITIONS) as usize, self.random.below(200) as usize);
        let value = vec![b'x'; len];
        let record = Record::to("t").partition(p as i32).key("noise").value(&value);
        let sent = match self.random.below(2) {
            0 => self.nameless.send(record).map(drop),
            _ => self.partition(p).and_then(|p| p.append([record], None, Acks::Leader)).map(drop),
        };
        assert!(sent.is_ok() || self.faulty, "{sent:?}");
    }

    fn fault(&mut self) {
        use FaultOp::{Create, Read, Rename, SetLen, SyncData, SyncDir, Write};
        let ops = match self.durability {
            Durability::Disk => [Write, Write, SetLen, SyncData, SyncData, SyncDir, Create, Read, Rename],
            // No failed syncs here: in a `PageCache` topic they leave no defined state to compare with.
            Durability::PageCache => [Write, Write, SetLen, Create, Create, Write, Create, Read, Rename],
        };
        let op = ops[self.random.below(ops.len() as u64) as usize];
        let kind = if self.random.one_in(2) { FaultKind::Io } else { FaultKind::NoSpace };
        self.disk.fail_nth(op, 1 + self.random.below(4), kind, self.random.one_in(4));
        self.faulty = true;
    }

    /// Ends the faults. Programs that saw no error continue with their producers.
    fn heal(&mut self) {
        self.disk.clear_faults();
        for p in 0..PARTITIONS as i32 {
            self.store.recover("t", p).unwrap();
        }
        self.look();
        // `faulty` stays set, because some programs learn of the failure only now.
    }

    fn begin_life(&mut self, disk: SimDisk, power_cut: bool) {
        self.store = manual(&self.clock).disk(&disk).open(DIR).unwrap();
        self.nameless = self.store.producer_with(producer_config(Acks::All).batch_size(400)).unwrap();
        self.disk = disk;
        for program in &mut self.programs {
            program.producer = None;
            program.waiting.clear();
            if power_cut && self.durability == Durability::PageCache {
                program.acked = Default::default();
            }
        }
        self.faulty = false;
        self.look();
    }

    /// Compares all stored records with those that were sent.
    fn look(&mut self) {
        for p in 0..PARTITIONS as usize {
            let mut stored = vec![0; self.programs.len()];
            let mut expected: Vec<_> = self.programs.iter().map(|_| input(p)).collect();
            for records in self.partition(p).unwrap().scan(0) {
                for record in &records.unwrap() {
                    let key = record.key().unwrap();
                    let Some(i) = self.programs.iter().position(|program| program.name.as_bytes() == key)
                    else {
                        continue;
                    };
                    stored[i] = prove(self.seed, record.value().unwrap());
                    let wanted = expected[i].next();
                    assert_eq!(Some(stored[i]), wanted, "{} in partition {p}", self.programs[i].name);
                }
            }
            for (program, stored) in self.programs.iter().zip(stored) {
                assert!(stored >= program.acked[p], "{}: {} acknowledged", program.name, program.acked[p]);
            }
        }
    }
}

#[test]
fn restarted_programs_store_each_record_once() {
    run_schedules(crate::common::fewer(common::cases(50, 1_000)));
}

#[test]
#[ignore = "takes a minute; .ci/soak runs it with more cases"]
fn restarted_programs_store_each_record_once_in_five_thousand_schedules() {
    run_schedules(if soak() { 200_000 } else { 5_000 });
}

fn run_schedules(schedules: usize) {
    let seed = seed();
    in_parallel(schedules, |i| {
        let seed = seed.wrapping_add(i as u64);
        telling(
            || format!("LOGSTEAD_SEED={seed}, its first schedule"),
            || {
                let mut world = World::new(seed);
                let steps = 20 + world.random.below(60);
                for _ in 0..steps {
                    world.step();
                }
                world.begin_life(world.disk.kill(), false);
                for i in 0..world.programs.len() {
                    world.begin(i).unwrap();
                    world.send(i);
                    world.flush(i);
                }
                world.look();
            },
        );
    });
    eprintln!("{schedules} schedules");
}

/// The example of `docs/transactions.md`, with a crash at every possible moment.
#[test]
fn a_file_that_is_sent_again_after_any_crash_is_stored_once() {
    let lines: Vec<String> = (1..=40).map(|number| format!("line {number}")).collect();
    let import = |store: &Store| -> logstead::Result<()> {
        let config = producer_config(Acks::All).batch_size(150).producer_name("import");
        let producer = store.producer_with(config)?;
        let partition = store.topic("lines")?.partition(0)?;
        let last =
            producer.last_offset("lines", 0)?.map(|offset| partition.get(offset)).transpose()?.flatten();
        let done = last.map(|last| String::from_utf8(last.record().value().unwrap().to_vec()).unwrap());
        let from = done.map_or(0, |done| lines.iter().position(|line| *line == done).unwrap() + 1);
        for line in &lines[from..] {
            producer.send(Record::to("lines").value(line))?;
        }
        producer.close()
    };
    let sim = crash_disk(seed());
    let clock = ManualClock::new(1_700_000_000_000);
    let store = manual(&clock).disk(&sim).open(DIR).unwrap();
    store.create_topic("lines", TopicConfig::default().segment_bytes(600)).unwrap();
    sim.record_states(true);
    import(&store).unwrap();
    store.close().unwrap();
    let points = sim.crash_points();
    assert!(points.len() > 10, "{}", points.len());
    for point in points {
        for disk in point.states(8, 1) {
            let store = manual(&clock).disk(&disk).open(DIR).unwrap();
            import(&store).unwrap();
            let mut found = Vec::new();
            for records in store.topic("lines").unwrap().partition(0).unwrap().scan(0) {
                found.extend(records.unwrap().iter().map(|record| record.value().unwrap().to_vec()));
            }
            assert_eq!(found, lines.iter().map(|line| line.as_bytes().to_vec()).collect::<Vec<_>>());
        }
    }
}

/// An import runs once a month, and retention deletes all its records in between. The power is cut at every
/// moment of the deletion.
#[test]
fn last_offset_survives_retention_and_power_cuts() {
    let (sim, clock) = (crash_disk(seed()), ManualClock::new(1_700_000_000_000));
    let store = manual(&clock).disk(&sim).open(DIR).unwrap();
    let config = TopicConfig::default().segment_bytes(600).retention(Duration::from_secs(3_600));
    store.create_topic("lines", config).unwrap();
    let named = || producer_config(Acks::All).batch_size(150).producer_name("import");
    let producer = store.producer_with(named()).unwrap();
    for number in 0..20 {
        producer.send(Record::to("lines").value(&value(1, number, 60))).unwrap();
    }
    producer.close().unwrap();
    clock.advance(Duration::from_secs(7_200));
    sim.record_states(true);
    assert!(store.run_retention_now().unwrap().segments > 1);
    let mut points = sim.crash_points();
    // Also cuts the power later, when nothing is being deleted.
    store.create_topic("other", TopicConfig::default()).unwrap();
    points.extend(sim.crash_points());
    assert!(points.len() > 10, "{}", points.len());
    for point in points {
        for disk in point.states(common::cases(2, 16), 1) {
            let store = manual(&clock).disk(&disk).open(DIR).unwrap();
            let last = store.producer_with(named()).unwrap().last_offset("lines", 0).unwrap();
            assert_eq!(last, Some(19), "before operation {}", point.op());
        }
    }
}

/// `remove` takes the only durable record of a named producer, whose next record is in the page cache. The power is cut
/// at every moment of the removal.
fn check_last_offset_after_a_removal(config: TopicConfig, remove: impl Fn(&Store)) {
    let disk = crash_disk(seed());
    let clock = ManualClock::new(1_700_000_000_000);
    let store = manual(&clock).disk(&disk).open(DIR).unwrap();
    let config = config.durability(Durability::PageCache).segment_duration(Duration::from_secs(60));
    let topic = store.create_topic("t", config).unwrap();
    let partition = topic.partition(0).unwrap();
    let named = || producer_config(Acks::All).producer_name("import");
    let producer = store.producer_with(named()).unwrap();
    producer.send_all([Record::to("t").key("k").value("old")]).unwrap();
    partition.append([Record::to("t").key("k").value("new")], None, Acks::Leader).unwrap();
    clock.advance(Duration::from_secs(61));
    partition
        .append([Record::to("t").key("first").value("in the next segment")], None, Acks::Leader)
        .unwrap();
    store.sync().unwrap();
    producer.send_all([Record::to("t").key("other").value("not durable")]).unwrap();

    disk.record_states(true);
    remove(&store);
    assert!(partition.get(0).unwrap().is_none());

    let mut lost_both = false;
    for point in disk.crash_points() {
        for disk in point.states(common::cases(4, 16), 1) {
            let store = manual(&clock).disk(&disk).open(DIR).unwrap();
            let partition = store.topic("t").unwrap().partition(0).unwrap();
            let is_lost = partition.try_high_watermark().unwrap() == 3;
            let is_removed = partition.get(0).unwrap().is_none();
            lost_both |= is_lost && is_removed;
            let expected = if is_lost { 0 } else { 3 };
            let last = store.producer_with(named()).unwrap().last_offset("t", 0).unwrap();
            assert_eq!(last, Some(expected), "before operation {}", point.op());
        }
    }
    assert!(lost_both);
}

#[test]
fn last_offset_survives_a_compaction_and_a_power_cut_that_takes_later_records() {
    let config = TopicConfig::default().cleanup_policy(CleanupPolicy::COMPACT);
    check_last_offset_after_a_removal(config, |store| {
        store.maintain().unwrap();
    });
}

#[cfg(feature = "events")]
#[test]
fn last_offset_survives_an_erasure_and_a_power_cut_that_takes_later_records() {
    check_last_offset_after_a_removal(TopicConfig::keep_all(), |store| {
        store.erase_records("t", |record| record.offset() == 0).unwrap();
    });
}

/// After a write that failed and could not be undone, it is not known which batches are on the disk. The
/// writer sends the same batches again, and those that did reach the disk must not be stored twice.
#[test]
fn a_writer_retries_failed_batches_without_storing_any_twice() {
    for nth in 1..12 {
        let (disk, clock) = (crash_disk(nth), ManualClock::new(1_700_000_000_000));
        let store = manual(&clock).disk(&disk).open(DIR).unwrap();
        let topic = store.create_topic("t", TopicConfig::default().segment_bytes(2_000)).unwrap();
        let partition = topic.partition(0).unwrap();
        let mut writer = partition.writer(producer_config(Acks::All).batch_size(200)).unwrap();
        disk.fail_nth(FaultOp::Any, nth, FaultKind::Io, true);
        let mut failed = 0;
        let mut mend = || {
            failed += 1;
            assert!(failed < 5, "it does not go on");
            disk.clear_faults();
            store.recover("t", 0).unwrap();
        };
        for number in 0..40_u64 {
            let value = value(nth, number, 60);
            while writer.send(Record::to(&topic).value(&value)).is_err() {
                mend();
            }
            if number % 10 == 9 {
                while writer.flush().is_err() {
                    mend();
                }
            }
        }
        let mut found = Vec::new();
        for records in partition.scan(0) {
            found.extend(records.unwrap().iter().map(|record| prove(nth, record.value().unwrap())));
        }
        assert!(found.is_sorted_by(|a, b| a < b), "operation {nth}: {found:?}");
        assert_eq!(found.last(), Some(&39), "operation {nth}");
    }
}

/// The first five characters of each value in a topic.
fn stored(store: &Store, topic: &str) -> Vec<String> {
    let mut found = Vec::new();
    for records in store.topic(topic).unwrap().partition(0).unwrap().scan(0) {
        for record in &records.unwrap() {
            found.push(String::from_utf8_lossy(&record.value().unwrap()[..5]).into_owned());
        }
    }
    found
}

#[test]
fn send_refuses_a_record_that_can_never_be_stored_and_the_name_continues() {
    let codecs = [Compression::None, Compression::Lz4, Compression::Zstd];
    for codec in codecs.into_iter().filter(|codec| codec.is_built()) {
        let (disk, clock) = (crash_disk(1), ManualClock::new(1_700_000_000_000));
        let store = manual(&clock).disk(&disk).open(DIR).unwrap();
        store.create_topic("t", TopicConfig::default().max_message_bytes(2_000)).unwrap();
        let mut noise = vec![b'n'; 5];
        noise.extend(value(7, 1, 3_000));
        let zeros = [b'z'; 3_000];
        let input: [&[u8]; 4] = [b"one..", &noise, &zeros, b"two.."];
        // This program skips the records that `send` refuses. It runs twice.
        let run = |store: &Store| {
            let config = producer_config(Acks::All).compression(codec).producer_name("import");
            let producer = store.producer_with(config).unwrap();
            let mut refused = 0;
            for value in input {
                match producer.send(Record::to("t").value(value)) {
                    Ok(_) => {}
                    Err(error) if matches!(error.kind(), ErrorKind::RecordTooLarge { .. }) => refused += 1,
                    Err(error) => panic!("{error}"),
                }
            }
            producer.close().unwrap();
            refused
        };
        let (refused, once) = match codec {
            Compression::None => (2, vec!["one..", "two.."]),
            // The record of zeros is small enough when it is compressed.
            _ => (1, vec!["one..", "zzzzz", "two.."]),
        };
        assert_eq!(run(&store), refused, "{codec}");
        store.close().unwrap();
        let store = manual(&clock).disk(&disk).open(DIR).unwrap();
        assert_eq!(run(&store), refused, "{codec}");
        assert_eq!(stored(&store, "t"), [once.clone(), once].concat(), "{codec}");
    }
}

#[test]
fn after_a_lost_record_a_named_producer_is_stopped_until_it_is_opened_again() {
    let (disk, clock) = (crash_disk(1), ManualClock::new(1_700_000_000_000));
    // The space of a journal would save the record.
    let store = manual(&clock).journal(false).disk(&disk).open(DIR).unwrap();
    store.create_topic("t", TopicConfig::default().partitions(2)).unwrap();
    let open =
        || store.producer_with(producer_config(Acks::All).batch_size(0).producer_name("import")).unwrap();
    let send = |producer: &Producer, value: &str| {
        producer.send(Record::to("t").partition(0).value(value)).and_then(|delivery| delivery.wait())
    };
    let producer = open();
    send(&producer, "one..").unwrap();
    let behind = producer.send(Record::to("t").partition(0).value("two..")).unwrap();
    let later = producer.send(Record::to("t").partition(0).value("three")).unwrap();
    disk.fail_nth(FaultOp::Write, 1, FaultKind::NoSpace, false);
    let error = behind.wait().unwrap_err();
    assert!(matches!(error.kind(), ErrorKind::Full { .. }), "the record itself says why: {error}");
    for error in [later.wait().unwrap_err(), send(&producer, "four.").unwrap_err()] {
        let ErrorKind::ProducerStopped { producer, partition: 0, last_offset: Some(0), why, .. } =
            error.kind()
        else {
            panic!("{error}");
        };
        assert!(producer == "import" && why.contains("space"), "{error}");
    }
    producer.send(Record::to("t").partition(1).value("other partitions go on")).unwrap().wait().unwrap();
    let again = open();
    assert_eq!(again.last_offset("t", 0).unwrap(), Some(0));
    for value in ["two..", "three", "four."] {
        send(&again, value).unwrap();
    }
    assert_eq!(stored(&store, "t"), ["one..", "two..", "three", "four."]);
}

/// Sends each line once, with the line as its key, and skips those that earlier runs stored. With `new_way`
/// the partitions come from `Producer::partition_for_key`, otherwise from `Topic::partition_for_key`.
fn import(store: &Store, lines: &[String], new_way: bool) -> logstead::Result<()> {
    let topic = store.topic("lines")?;
    let producer = store.producer_with(producer_config(Acks::All).producer_name("import"))?;
    let mut done = Vec::new();
    for p in 0..topic.partitions() as i32 {
        let last = producer.last_offset("lines", p)?.map(|offset| topic.partition(p)?.get(offset));
        let last = last.transpose()?.flatten().map(|last| last.record().value().unwrap().to_vec());
        done.push(last.map_or(0, |last| lines.iter().position(|line| line.as_bytes() == last).unwrap() + 1));
    }
    for (number, line) in (1..).zip(lines) {
        let p =
            if new_way { producer.partition_for_key("lines", line)? } else { topic.partition_for_key(line) };
        if number > done[p as usize] {
            let record = Record::to(&topic).key(line).value(line);
            producer.send(if new_way { record.partition(p) } else { record })?;
        }
    }
    producer.close()
}

#[test]
fn a_name_stores_nothing_twice_after_its_topic_got_more_partitions() {
    let lines: Vec<String> = (0..60).map(|number| format!("line {number}")).collect();
    for restarted in [false, true] {
        let (mut disk, clock) = (crash_disk(1), ManualClock::new(1_700_000_000_000));
        let mut store = manual(&clock).disk(&disk).open(DIR).unwrap();
        store.create_topic("lines", TopicConfig::default().partitions(2)).unwrap();
        let grow = |store: &Store, partitions| {
            let config = store.topic("lines").unwrap().config().partitions(partitions);
            store.update_topic("lines", config).unwrap();
        };
        import(&store, &lines[..30], false).unwrap();
        for (partitions, sent) in [(3, 40), (5, 50), (7, 60)] {
            grow(&store, partitions);
            if restarted {
                disk = disk.kill();
                store = manual(&clock).disk(&disk).open(DIR).unwrap();
            }
            let refused = import(&store, &lines[..sent], false).unwrap_err();
            assert!(
                matches!(refused.kind(), ErrorKind::KeysMoved { before: 2, partitions: now, .. } if *now == partitions),
                "{refused}"
            );
            import(&store, &lines[..sent], true).unwrap();
        }
        // Not affected are a producer that never asks for `last_offset`, and a producer with a new name.
        let config = producer_config(Acks::All).producer_name("import");
        store.producer_with(config).unwrap().send_all([Record::to("lines").key("k").value("other")]).unwrap();
        let new = store.producer_with(producer_config(Acks::All).producer_name("new")).unwrap();
        assert_eq!(new.last_offset("lines", 6).unwrap(), None);
        new.send_all([Record::to("lines").key("k").value("other")]).unwrap();
        let topic = store.topic("lines").unwrap();
        assert_eq!(new.partition_for_key("lines", "k").unwrap(), topic.partition_for_key("k"));
        let mut found = Vec::new();
        for p in 0..7 {
            for records in topic.partition(p).unwrap().scan(0) {
                found.extend(records.unwrap().iter().map(|record| record.value().unwrap().to_vec()));
            }
        }
        found.retain(|value| value != b"other");
        found.sort();
        let mut wanted: Vec<_> = lines.iter().map(|line| line.as_bytes().to_vec()).collect();
        wanted.sort();
        assert_eq!(found, wanted);
    }
}

/// What the program is doing with its last record when the topic gets more partitions.
#[derive(Clone, Copy, Debug, PartialEq)]
enum Grown {
    BeforeItAsks,
    BeforeItSends,
    WhileItIsHeld,
    WhenItIsFlushed,
}

#[test]
fn a_name_stores_nothing_twice_when_its_topic_gets_more_partitions_while_it_sends() {
    let lines: Vec<String> = (0..20).map(|number| format!("line {number}")).collect();
    let moments = [Grown::BeforeItAsks, Grown::BeforeItSends, Grown::WhileItIsHeld, Grown::WhenItIsFlushed];
    for (grown, sent) in moments.into_iter().flat_map(|grown| (1..=10).map(move |sent| (grown, sent))) {
        let (disk, clock) = (crash_disk(1), ManualClock::new(1_700_000_000_000));
        let mut store = manual(&clock).disk(&disk).open(DIR).unwrap();
        let topic = store.create_topic("lines", TopicConfig::default().partitions(2)).unwrap();
        let producer = store.producer_with(producer_config(Acks::All).producer_name("import")).unwrap();
        for (number, line) in (1..).zip(&lines[..sent]) {
            let grow_at = |moment| {
                if number == sent && grown == moment {
                    store.update_topic("lines", topic.config().partitions(5)).unwrap();
                }
            };
            grow_at(Grown::BeforeItAsks);
            let p = producer.partition_for_key("lines", line).unwrap();
            grow_at(Grown::BeforeItSends);
            producer.send(Record::to("lines").partition(p).key(line).value(line)).unwrap();
            grow_at(Grown::WhileItIsHeld);
            if grown == Grown::WhenItIsFlushed {
                producer.flush().unwrap();
            }
            grow_at(Grown::WhenItIsFlushed);
        }
        producer.close().unwrap();
        if sent % 2 == 0 {
            store = manual(&clock).disk(&disk.kill()).open(DIR).unwrap();
        }
        import(&store, &lines, true).unwrap();
        let topic = store.topic("lines").unwrap();
        let mut found = Vec::new();
        for p in 0..5 {
            for records in topic.partition(p).unwrap().scan(0) {
                found.extend(records.unwrap().iter().map(|record| record.value().unwrap().to_vec()));
            }
        }
        found.sort();
        let mut wanted: Vec<_> = lines.iter().map(|line| line.as_bytes().to_vec()).collect();
        wanted.sort();
        assert!(found == wanted, "{grown:?}, {sent} sent: {} of {} lines", found.len(), wanted.len());
    }
}
