//! After a growth, no record is removed from another partition unless the hash is known to have placed all keys.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Barrier;
use std::time::Duration;

use logstead::archive::Repair;
use logstead::clock::{Clock, ManualClock};
use logstead::writing::Partitioner;
use logstead::{Acks, CleanupPolicy, ProducerConfig, Record, Store, TopicConfig};

use crate::common::{self, Random, manual};
use crate::growth::{Bench, LAG, compacted, keys, record, text};
use crate::world::DAY;

const GROWTH_FILE: &str = "/data/t-0/logstead-growth";

struct Always(i32);

impl Partitioner for Always {
    fn partition(&self, _: &str, _: Option<&[u8]>, _: Option<&[u8]>, _: u32) -> i32 {
        self.0
    }
}

/// Stores a record durably in a partition that the sender has chosen.
type Route = fn(&Store, Record<'_>, i32);

const ROUTES: [(&str, Route); 5] = [
    ("a named partition", |store, record, partition| {
        store.producer().unwrap().send_all([record.partition(partition)]).unwrap();
    }),
    ("a transaction", |store, record, partition| {
        let transaction = store.producer().unwrap().begin().unwrap();
        transaction.send(record.partition(partition)).unwrap();
        transaction.commit().unwrap();
    }),
    ("an own partitioner", |store, record, partition| {
        let config = ProducerConfig::default().partitioner(Always(partition));
        store.producer_with(config).unwrap().send_all([record]).unwrap();
    }),
    ("Partition::append", |store, record, partition| {
        store.topic("t").unwrap().partition(partition).unwrap().append([record], None, Acks::All).unwrap();
    }),
    ("Writer", |store, record, partition| {
        let partition = store.topic("t").unwrap().partition(partition).unwrap();
        let mut writer = partition.writer(ProducerConfig::default()).unwrap();
        writer.send(record).unwrap();
        writer.flush().unwrap();
    }),
];

/// Returns a key whose hash chooses the second of two partitions.
fn moving_key() -> String {
    let bench = Bench::new(compacted().partitions(2));
    keys().into_iter().find(|key| bench.topic().partition_for_key(key) == 1).unwrap()
}

/// Returns a topic that had one partition when the key got the value "first", and has two now.
fn grown(key: &str, config: TopicConfig) -> Bench {
    let bench = Bench::new(config);
    bench.send(record(key, Some("first")));
    bench.grow();
    bench
}

fn keeps_first_value(bench: &Bench) -> bool {
    bench.pass(LAG);
    bench.store.compact_now("t").unwrap();
    bench.count(Some("first")) == 1
}

#[test]
fn a_record_that_its_sender_puts_into_the_partition_of_its_hash_replaces_none_in_another() {
    let key = moving_key();
    for (name, route) in ROUTES {
        for config in [compacted(), compacted().encrypted()] {
            let bench = grown(&key, config).reopened();
            route(&bench.store, record(&key, Some("second")), 1);
            assert!(keeps_first_value(&bench), "{name}");

            // Neither a restart, nor the hash, nor a further growth changes the rule back.
            let bench = bench.reopened();
            bench.grow();
            bench.send(record(&key, Some("third")));
            assert!(keeps_first_value(&bench), "{name}");
        }
    }
}

#[test]
fn an_append_that_is_refused_leaves_the_rule_as_it_is() {
    let key = moving_key();
    let bench = grown(&key, compacted().max_message_bytes(1_000));
    let partition = bench.topic().partition(0).unwrap();
    let large = "v".repeat(2_000);
    assert!(partition.append([record(&key, Some("unexpected"))], Some(7), Acks::All).is_err());
    assert!(partition.append([record(&key, Some(&large))], None, Acks::All).is_err());
    bench.send(record(&key, Some("second")));
    assert!(!keeps_first_value(&bench));
}

/// Version 0.1.6 appends without withdrawing the promise. Putting the old growth file back has the same effect.
#[test]
fn a_record_that_is_not_where_the_hash_put_its_key_is_not_replaced_despite_the_promise() {
    let key = moving_key();
    let bench = grown(&key, compacted());
    bench.send(record(&key, Some("second")));
    let promise = bench.disk.read_file(GROWTH_FILE).unwrap();
    bench.pass(Duration::from_secs(1));
    bench.send(record(&key, Some("third")).partition(0));
    bench.store.close().unwrap();
    bench.disk.write_file(GROWTH_FILE, &promise).unwrap();

    let bench = Bench::open(bench.disk, bench.clock);
    assert!(!keeps_first_value(&bench));
    assert_eq!(bench.last_of(&key).as_deref(), Some("third"));
}

#[test]
fn a_producer_that_ignores_keys_chooses_partitions_too() {
    let key = moving_key();
    let bench = grown(&key, compacted());
    let producer = bench.store.producer_with(ProducerConfig::default().partitioner_ignore_keys(true));
    producer.unwrap().send_all([record("other", Some("value"))]).unwrap();
    bench.send(record(&key, Some("second")));
    assert!(keeps_first_value(&bench));
}

#[test]
fn records_without_keys_markers_timers_and_choices_before_the_growth_leave_the_rule_as_it_is() {
    let key = moving_key();
    let bench = Bench::new(TopicConfig::keep_all());
    bench.send(record(&key, Some("first")).partition(0));
    bench.grow();
    let partition = bench.topic().partition(1).unwrap();
    partition.append([Record::to("t").value("no key")], None, Acks::All).unwrap();
    bench.store.delete_records("t", 1, -1).unwrap();
    let timers = bench.store.timers_with("timers", TopicConfig::default().plain()).unwrap();
    timers.send_after("id", Duration::ZERO, record(&key, Some("second"))).unwrap();
    assert_eq!(timers.fire_due().unwrap(), 1);
    bench.store.update_topic("t", compacted()).unwrap();
    assert!(!keeps_first_value(&bench));
    assert_eq!(bench.last_of(&key).as_deref(), Some("second"));
}

#[test]
fn the_hash_does_not_replace_what_a_sender_had_put_into_another_partition_before_the_growth() {
    let bench = Bench::new(compacted().partitions(2));
    let keys = keys();
    let others = Vec::from_iter(keys.iter().map(|key| 1 - bench.topic().partition_for_key(key)));
    for (key, other) in keys.iter().zip(&others) {
        bench.send(record(key, Some("of a shard")).partition(*other));
    }
    bench.set_all(Some("old"));
    // Some keys belong to the partition of their shard between the two growths.
    bench.grow();
    bench.grow();
    bench.set_all(Some("new"));
    bench.pass(LAG);
    let is_elsewhere = |(key, other): &(&String, &i32)| bench.topic().partition_for_key(*key) != **other;
    assert_eq!(bench.count(Some("of a shard")), keys.iter().zip(&others).filter(is_elsewhere).count());
    assert_eq!(bench.count(Some("old")), 0);
}

#[test]
fn no_power_cut_keeps_a_record_of_a_sender_and_loses_the_note_of_it() {
    let key = moving_key();
    let bench = grown(&key, compacted());
    bench.disk.record_states(true);
    bench.send(record(&key, Some("second")).partition(1));
    for point in bench.disk.crash_points() {
        for disk in point.states(2, 1) {
            let next = Bench::open(disk, ManualClock::new(bench.clock.now_ms() as u64));
            assert!(keeps_first_value(&next), "{}", point.op());
        }
    }
}

#[test]
fn a_record_that_a_sender_appends_during_the_growth_counts_as_its_choice() {
    // The key moves from the second of two partitions to the first of three.
    let two = Bench::new(compacted().partitions(2)).topic();
    let three = Bench::new(compacted().partitions(3)).topic();
    let mut names = (0..).map(|number| format!("key-{number}"));
    let key = names.find(|key| (two.partition_for_key(key), three.partition_for_key(key)) == (1, 0)).unwrap();
    for _ in 0..common::fewer(common::cases(20, 400)) {
        let bench = Bench::new(compacted().partitions(2));
        bench.send(record(&key, Some("first")));
        bench.disk.set_sync_time(Duration::from_micros(50));
        let partition = bench.topic().partition(0).unwrap();
        let start = Barrier::new(2);
        std::thread::scope(|scope| {
            scope.spawn(|| {
                start.wait();
                while partition.topic().partitions() == 2 {
                    partition.append([record(&key, Some("of a shard"))], None, Acks::Leader).unwrap();
                }
            });
            start.wait();
            bench.grow();
        });
        assert!(keeps_first_value(&bench));
    }
}

#[test]
fn a_growth_file_from_a_backup_promises_nothing_about_later_records() {
    let key = moving_key();
    let bench = grown(&key, compacted());
    bench.store.checkpoint("/copy").unwrap();
    bench.store.checkpoint("/refreshed").unwrap();
    bench.store.close().unwrap();
    bench.disk.rot(GROWTH_FILE, 20, 1).unwrap();
    let bench = Bench::open(bench.disk, bench.clock);
    bench.send(record(&key, Some("second")).partition(1));
    bench.store.checkpoint("/refreshed").unwrap();
    bench.store.close().unwrap();

    let options = || manual(&bench.clock).disk(&bench.disk);
    Repair::from_checkpoint("/copy").options(options()).execute("/data").unwrap();
    for dir in ["/data", "/refreshed"] {
        let store = options().open(dir).unwrap();
        assert!(
            keeps_first_value(&Bench { disk: bench.disk.clone(), clock: bench.clock.clone(), store }),
            "{dir}"
        );
    }
}

#[test]
fn a_topic_that_a_broker_has_had_is_compacted_in_each_partition_alone() {
    let key = moving_key();
    let bench = grown(&key, compacted());
    bench.send(record(&key, Some("second")));
    bench.store.close().unwrap();

    let store = manual(&bench.clock).disk(&bench.disk).open("/taken").unwrap();
    store.take_from_broker("/data", "t", compacted()).unwrap();
    assert!(keeps_first_value(&Bench { disk: bench.disk.clone(), clock: bench.clock.clone(), store }));

    // A broker that takes over the directory writes the file again, with a comment.
    let meta = bench.disk.read_file("/data/meta.properties").unwrap();
    bench.disk.write_file("/data/meta.properties", [b"#\n", &meta[..]].concat()).unwrap();
    assert!(keeps_first_value(&Bench::open(bench.disk, bench.clock)));
}

/// The records that a topic must still have. It follows Kafka, apart from records that the hash has replaced.
#[derive(Default)]
struct Reference {
    /// The value of each record, by its partition and offset.
    needed: BTreeMap<(i32, i64), Needed>,
    has_grown: bool,
    /// A sender has chosen a partition since the first growth.
    has_choice: bool,
}

struct Needed {
    key: String,
    value: String,
    is_where_its_hash_was: bool,
}

impl Reference {
    fn add(&mut self, bench: &Bench, key: &str, value: Option<&str>, chosen: Option<i32>) {
        let hashed = bench.topic().partition_for_key(key);
        let partition = chosen.unwrap_or(hashed);
        self.has_choice |= self.has_grown && chosen.is_some();
        if bench.topic().config().get_cleanup_policy() != CleanupPolicy::DELETE {
            let replaces_elsewhere = self.has_grown && !self.has_choice;
            self.needed.retain(|(other, _), old| {
                old.key != key || *other != partition && !(replaces_elsewhere && old.is_where_its_hash_was)
            });
        }
        let Some(value) = value else { return };
        let log = bench.topic().partition(partition).unwrap();
        let is_where_its_hash_was = partition == hashed;
        let offset = log.last(1).unwrap().iter().next().unwrap().offset();
        let needed = Needed { key: key.to_owned(), value: value.to_owned(), is_where_its_hash_was };
        self.needed.insert((partition, offset), needed);
    }

    fn check(&self, bench: &Bench, step: u32) {
        let mut stored = BTreeSet::new();
        for partition in bench.topic().iter_partitions() {
            for records in partition.scan(partition.try_log_start_offset().unwrap()) {
                for record in &records.unwrap() {
                    stored.insert((record.partition(), record.offset(), record.value().map(text)));
                }
            }
        }
        for (&(partition, offset), Needed { key, value, .. }) in &self.needed {
            let is_stored = stored.contains(&(partition, offset, Some(value.clone())));
            assert!(is_stored, "step {step} has lost {key} at offset {offset} of partition {partition}");
        }
    }
}

/// Sends, deletes, grows, restarts and cuts the power at random.
fn check_nothing_is_lost(seed: u64) {
    let mut random = Random(seed);
    let policies = [CleanupPolicy::COMPACT, CleanupPolicy::COMPACT_DELETE, CleanupPolicy::DELETE];
    let policy = policies[random.below(3) as usize];
    let config = compacted().cleanup_policy(policy).retention(None);
    let mut bench = Bench::new(config.partitions(1 + random.below(2) as u32));
    // With few keys, chosen partitions are often those of the hash, so the records do not tell who has placed them.
    let keys = &keys()[..1 + random.below(6) as usize];
    let choices_from = random.below(120) as u32;
    let chooses_before_growth = random.one_in(2);
    let mut reference = Reference::default();
    for step in 0..100 {
        let key = &keys[random.below(keys.len() as u64) as usize];
        let partition = random.below(bench.topic().partitions().into()) as i32;
        bench.clock.advance(Duration::from_millis(1));
        match random.below(24) {
            0 => {
                bench.grow();
                reference.has_grown = true;
            }
            1 => bench = bench.reopened(),
            2 => bench = Bench::open(bench.disk.crash(random.next()), bench.clock),
            3 | 4 => bench.pass([LAG, 2 * DAY][random.below(2) as usize]),
            5 if policy != CleanupPolicy::COMPACT => {
                let end = bench.topic().partition(partition).unwrap().try_high_watermark().unwrap();
                let before = random.below(end as u64 + 1) as i64;
                bench.store.delete_records("t", partition, before).unwrap();
                reference.needed.retain(|place, _| place.0 != partition || place.1 >= before);
            }
            _ => {
                let value = (!random.one_in(4)).then(|| step.to_string());
                let record = record(key, value.as_deref());
                let may_choose = step >= choices_from || chooses_before_growth && !reference.has_grown;
                let chosen = (may_choose && random.one_in(2)).then_some(partition);
                match chosen {
                    Some(partition) => ROUTES[random.below(5) as usize].1(&bench.store, record, partition),
                    None => bench.send(record),
                }
                reference.add(&bench, key, value.as_deref(), chosen);
            }
        }
        reference.check(&bench, step);
    }
    bench.pass(2 * DAY);
    reference.check(&bench, 100);
}

#[test]
fn random_programs_on_a_growing_topic_lose_no_record_that_kafka_keeps_unless_the_hash_has_replaced_it() {
    let first = common::seed();
    common::in_parallel(common::fewer(common::cases(24_usize, 600)), |number| {
        let seed = first + number as u64;
        common::telling(|| format!("replay with LOGSTEAD_SEED={seed}"), || check_nothing_is_lost(seed));
    });
}
