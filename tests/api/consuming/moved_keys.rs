//! Consumers keep the order of each key when its topic gets more partitions.

use std::collections::HashMap;
use std::time::Duration;

use logstead::testing::SimDisk;
use logstead::{Consumer, ConsumerConfig, Record, RecordRef, Store, TopicConfig};

use crate::common::{Random, cases, seed, telling};

const KEYS: usize = 20;
const ROUNDS: i64 = 3;

/// Sends a record for each key, with the round as its timestamp.
fn send_round(store: &Store, round: i64) {
    let keys = Vec::from_iter((0..KEYS).map(|key| key.to_string()));
    let records = keys.iter().map(|key| Record::to("t").key(key).timestamp_ms(round));
    store.producer().unwrap().send_all(records).unwrap();
}

fn grow(store: &Store, partitions: u32) {
    store.update_topic("t", TopicConfig::default().partitions(partitions)).unwrap();
}

/// Returns a store whose topic has grown before each round but the first.
fn grown(disk: &SimDisk) -> Store {
    let store = Store::options().disk(disk).open("/data").unwrap();
    store.create_topic("t", TopicConfig::default().partitions(2)).unwrap();
    send_round(&store, 0);
    for (round, partitions) in [(1, 3), (2, 5)] {
        grow(&store, partitions);
        send_round(&store, round);
    }
    store
}

/// The rounds of each key, as they were read.
#[derive(Default)]
struct Read(HashMap<Vec<u8>, Vec<i64>>);

impl Read {
    fn add(&mut self, record: RecordRef<'_>) {
        self.0.entry(record.key().unwrap().to_vec()).or_default().push(record.timestamp_ms());
    }

    /// Lets the consumers poll in turn, until all records can have been read one by one.
    fn by(consumers: &mut [Consumer]) -> Read {
        let mut read = Read::default();
        for _ in 0..KEYS as i64 * ROUNDS {
            for consumer in consumers.iter_mut() {
                let records = consumer.poll(Duration::ZERO).unwrap();
                // A program may handle the partitions of a poll in any order.
                for (_, _, part) in Vec::from_iter(records.by_partition()).into_iter().rev() {
                    part.for_each(|record| read.add(record));
                }
                consumer.commit().ok();
            }
        }
        read
    }

    fn is_whole_and_in_order(&self) -> bool {
        self.0.len() == KEYS && self.0.values().all(|rounds| rounds.iter().copied().eq(0..ROUNDS))
    }
}

#[test]
fn one_consumer_gets_each_key_in_order() {
    let disk = SimDisk::new(1);
    let store = grown(&disk);
    let reader = Store::options().disk(&disk).open_read_only("/data").unwrap();
    for store in [&store, &reader] {
        for poll_records in [1, 7, 500] {
            let config = ConsumerConfig::default().max_poll_records(poll_records);
            let mut consumer = store.consumer_with(config).unwrap();
            consumer.assign_all(["t"]).unwrap();
            consumer.seek_to_beginning().unwrap();
            assert!(Read::by(&mut [consumer]).is_whole_and_in_order());
        }
    }
}

#[test]
fn the_members_of_a_group_get_each_key_in_order() {
    let store = grown(&SimDisk::new(1));
    let member = |poll_records| {
        let config = ConsumerConfig::default().max_poll_records(poll_records);
        let mut consumer = store.group("g").consumer_with(config).unwrap();
        consumer.subscribe(["t"]).unwrap();
        consumer
    };
    assert!(Read::by(&mut [member(1), member(500), member(3)]).is_whole_and_in_order());
}

#[test]
fn catch_up_gets_each_key_in_order() {
    let store = grown(&SimDisk::new(1));
    let mut read = Read::default();
    let add = |record: RecordRef<'_>| {
        read.add(record);
        Ok(())
    };
    store.group("g").catch_up(["t"], add).unwrap();
    assert!(read.is_whole_and_in_order());
}

#[test]
fn without_the_order_of_keys_one_poll_returns_all() {
    let store = grown(&SimDisk::new(1));
    let mut consumer =
        store.group("g").consumer_with(ConsumerConfig::default().keep_key_order(false)).unwrap();
    consumer.subscribe(["t"]).unwrap();
    assert_eq!(consumer.poll(Duration::ZERO).unwrap().len(), KEYS * ROUNDS as usize);
}

#[test]
fn no_record_waits_for_a_partition_that_is_paused_or_not_read() {
    let store = grown(&SimDisk::new(1));
    let in_last = store.topic("t").unwrap().partition(4).unwrap().last(99).unwrap().len();
    assert!(in_last > 0);
    let mut single = store.group("a").consumer().unwrap();
    single.assign([("t", 4)]).unwrap();
    let mut pausing = store.group("b").consumer().unwrap();
    pausing.assign_all(["t"]).unwrap();
    for partition in 0..4 {
        pausing.pause("t", partition).unwrap();
    }
    for mut consumer in [single, pausing] {
        assert_eq!(consumer.poll(Duration::ZERO).unwrap().len(), in_last);
    }
}

#[test]
fn records_without_a_key_pass_an_old_backlog() {
    let store = Store::in_memory().unwrap();
    store.create_topic("t", TopicConfig::default()).unwrap();
    send_round(&store, 0);
    grow(&store, 2);
    store.producer().unwrap().send_all([Record::to("t").partition(1)]).unwrap();
    let records = store.group("g").consume(["t"]).unwrap().poll(Duration::ZERO).unwrap();
    assert_eq!(records.len(), KEYS + 1);
}

/// Lets the members of a group on a grown topic take random turns, in which they may fail, leave or join. Then they take
/// turns without faults until all records can have been read. `turn` gets `true` while there are faults.
fn take_turns(store: &Store, random: &mut Random, mut turn: impl FnMut(&mut Consumer, &mut Random, bool)) {
    let member = |random: &mut Random| {
        let config = ConsumerConfig::default().max_poll_records([4, 500][random.below(2) as usize]);
        let mut consumer = store.group("g").consumer_with(config).unwrap();
        consumer.subscribe(["t"]).unwrap();
        consumer
    };
    let mut members = vec![member(random), member(random)];
    for _ in 0..random.below(40) {
        let index = random.below(members.len() as u64) as usize;
        match random.below(16) {
            0 if members.len() > 1 => drop(members.remove(index)),
            1 => members.push(member(random)),
            2 => members = vec![member(random), member(random)],
            _ => turn(&mut members[index], random, true),
        }
    }
    for _ in 0..KEYS {
        members.iter_mut().for_each(|member| turn(member, random, false));
    }
    assert_eq!(store.group("g").lag().unwrap().total, 0);
}

fn for_each_history(check: impl Fn(&Store, &mut Random)) {
    let mut seeds = Random(seed());
    for _ in 0..cases(24, 400) {
        let seed = seeds.next();
        let check = || check(&grown(&SimDisk::in_memory()), &mut Random(seed));
        telling(|| format!("the history with the seed {seed}"), check);
    }
}

#[test]
fn the_last_value_that_a_group_gets_for_a_key_is_its_newest_whichever_members_fail() {
    for_each_history(|store, random| {
        let mut read = Read::default();
        take_turns(store, random, |member, random, has_faults| {
            member.poll(Duration::ZERO).unwrap().iter().for_each(|record| read.add(record));
            if !has_faults || random.one_in(4) {
                member.commit().unwrap();
            } else if random.one_in(8) {
                member.seek_to_committed().unwrap();
            }
        });
        assert_eq!(read.0.len(), KEYS);
        assert!(read.0.values().all(|rounds| rounds.last() == Some(&(ROUNDS - 1))), "{:?}", read.0);
    });
}

#[test]
fn transactions_copy_each_key_once_and_in_order_whichever_of_them_fail() {
    for_each_history(|store, random| {
        let output = store.create_topic("out", TopicConfig::default()).unwrap();
        let mut producers = HashMap::new();
        take_turns(store, random, |member, random, has_faults| {
            let records = member.poll(Duration::ZERO).unwrap();
            let id = member.member_id().unwrap().to_owned();
            let transaction =
                producers.entry(id).or_insert_with(|| store.producer().unwrap()).begin().unwrap();
            for record in &records {
                let copy = Record::to(&output).key(record.key().unwrap()).timestamp_ms(record.timestamp_ms());
                transaction.send(copy).unwrap();
            }
            let fails = has_faults && random.one_in(4);
            if !fails && transaction.commit_offsets(member).is_ok() {
                transaction.commit().unwrap();
            }
        });
        let mut read = Read::default();
        output.partition(0).unwrap().last(999).unwrap().iter().for_each(|record| read.add(record));
        assert!(read.is_whole_and_in_order(), "{:?}", read.0);
    });
}

#[test]
fn members_that_never_commit_get_each_key_once_and_in_order() {
    let store = grown(&SimDisk::new(1));
    let mut members = [(); 2].map(|()| store.group("g").consume(["t"]).unwrap());
    while members.iter().any(|member| member.assignment().count() < 2) {
        members.iter_mut().for_each(|member| drop(member.poll(Duration::ZERO).unwrap()));
    }
    let mut read = Read::default();
    for _ in 0..KEYS {
        for member in &mut members {
            member.poll(Duration::ZERO).unwrap().iter().for_each(|record| read.add(record));
        }
    }
    assert!(read.is_whole_and_in_order());
}
