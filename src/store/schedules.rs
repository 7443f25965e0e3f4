//! Runs concurrent code with many thread schedules, because a single run does not show all of its states.
//! `.ci/run` does this in its step "schedules". `LOGSTEAD_SOAK` runs forty times as many schedules.
//!
//! A lost wake-up, or two threads that wait for each other, end in a deadlock. The checker reports it,
//! together with the schedule that reproduces it.

use std::time::Duration;

use shuttle::scheduler::{PctScheduler, RandomScheduler};

use super::{Maintenance, Store};
use crate::base::config::{AutoOffsetReset, ConsumerConfig, IsolationLevel, ProducerConfig, TopicConfig};
use crate::base::sync::{AtomicUsize, Ordering};
use crate::base::time::ManualClock;
use crate::base::types::{Acks, Durability};
use crate::client::consumer::{Consumer, Waker};
use crate::disk::SimDisk;
use crate::topic::{Record, Topic};

pub(crate) fn check(test: impl Fn() + Send + Sync + 'static) {
    check_some(500, test);
}

fn check_some(schedules: usize, test: impl Fn() + Send + Sync + 'static) {
    let schedules = if std::env::var_os("LOGSTEAD_SOAK").is_some() { 10 * schedules } else { schedules / 4 };
    let test = std::sync::Arc::new(test);
    for chance in [true, false] {
        let test = std::sync::Arc::clone(&test);
        let mut config = shuttle::Config::new();
        // The default stack size of the checker is too small for opening a store.
        config.stack_size = 1 << 19;
        if chance {
            let scheduler = RandomScheduler::new(schedules);
            shuttle::Runner::new(scheduler, config).run(move || test());
        } else {
            let scheduler = PctScheduler::new(3, schedules);
            shuttle::Runner::new(scheduler, config).run(move || test());
        }
    }
}

pub(crate) fn open(disk: &SimDisk, dir: &str) -> Store {
    Store::options().maintenance(Maintenance::Manual).clock(ManualClock::new(1)).disk(disk).open(dir).unwrap()
}

fn store(durability: Durability) -> (Store, Topic, SimDisk) {
    let disk = SimDisk::new(1);
    let store = open(&disk, "/s");
    let topic = store.create_topic("t", TopicConfig::default().durability(durability)).unwrap();
    (store, topic, disk)
}

#[test]
fn every_waiting_thread_is_served_when_the_sync_leader_changes() {
    check(|| {
        let (store, topic, _disk) = store(Durability::Disk);
        let shared = store.producer().unwrap();
        let own = store.producer_with(ProducerConfig::default().batch_size(0)).unwrap();
        let threads: Vec<_> = [shared.clone(), shared, own]
            .into_iter()
            .map(|producer| {
                let topic = topic.clone();
                shuttle::thread::spawn(move || {
                    let receipt = producer.send(Record::to(&topic).value("v")).unwrap().wait().unwrap();
                    assert!(topic.partition(0).unwrap().try_high_watermark().unwrap() > receipt.offset);
                    receipt.offset
                })
            })
            .collect();
        let mut offsets: Vec<_> = threads.into_iter().map(|thread| thread.join().unwrap()).collect();
        offsets.sort_unstable();
        assert_eq!(offsets, [0, 1, 2]);
    });
}

#[test]
fn a_failed_sync_wakes_everyone_with_the_error() {
    check(|| {
        let (store, topic, disk) = store(Durability::Disk);
        let producer = store.producer().unwrap();
        disk.fail_nth(crate::disk::FaultOp::SyncData, 1, crate::disk::FaultKind::Io, false);
        let threads: Vec<_> = (0..2)
            .map(|_| {
                let producer = producer.clone();
                let topic = topic.clone();
                shuttle::thread::spawn(move || {
                    producer.send(Record::to(&topic).value("v")).and_then(|d| d.wait()).is_err()
                })
            })
            .collect();
        assert!(threads.into_iter().all(|thread| thread.join().unwrap()));
    });
}

#[test]
fn a_reader_that_sleeps_is_woken_by_what_is_committed() {
    for durability in [Durability::PageCache, Durability::Disk] {
        check(move || {
            let (store, topic, _disk) = store(durability);
            let mut consumer = store.consumer_with(ConsumerConfig::default()).unwrap();
            consumer.assign_all(["t"]).unwrap();
            consumer.seek_to_beginning().unwrap();
            let reader = shuttle::thread::spawn(move || {
                let mut seen = 0;
                while seen < 2 {
                    seen += consumer.poll(Duration::from_secs(1_000)).unwrap().len();
                }
            });
            for _ in 0..2 {
                topic.partition(0).unwrap().append([Record::to(&topic).value("v")], None, Acks::All).unwrap();
            }
            reader.join().unwrap();
        });
    }
}

#[test]
fn opening_a_partition_never_moves_back_an_offset_that_is_committed_afterwards() {
    for reopen in [false, true] {
        check(move || {
            let (store, topic, _disk) = store(Durability::PageCache);
            let other = store.clone();
            let opener = shuttle::thread::spawn(move || {
                if reopen {
                    assert_eq!(other.recover("t", 0).unwrap(), None)
                } else {
                    drop(other.topic("t").unwrap().partition(0).unwrap())
                }
            });
            // Both calls fail if they meet the partition while it is closed.
            let appended =
                topic.partition(0).and_then(|p| p.append([Record::to(&topic).value("v")], None, Acks::All));
            let committed = appended.and_then(|_| store.group("g").commit_offsets([("t", 0, 1)]));
            opener.join().unwrap();
            match committed {
                Ok(()) => assert_eq!(store.group("g").committed().unwrap()[0].1.offset, 1),
                Err(error) => assert!(reopen, "{error}"),
            }
        });
    }
}

#[test]
fn a_commit_does_not_repeat_itself_while_another_thread_asks_to_open_its_partition() {
    check_some(100, || {
        let (store, _, _disk) = store(Durability::PageCache);
        let topic = store.shared().topics.get("t").unwrap();
        let opener = shuttle::thread::spawn(move || {
            for _ in 0..200 {
                topic.open(0).unwrap();
            }
        });
        store.group("g").commit_offsets([("t", 0, 0)]).unwrap();
        opener.join().unwrap();
    });
}

/// Sends a record to both partitions of `u`, and commits or aborts. Returns false unless it is known to be committed.
fn transact(store: &Store, value: &str, commits: bool) -> bool {
    let run = || {
        let txn = store.producer()?.begin()?;
        for p in 0..2 {
            txn.send(Record::to("u").partition(p).value(value))?.wait()?;
        }
        if commits { txn.commit() } else { txn.abort() }
    };
    run().is_ok() && commits
}

/// Returns the committed values of `u`. Both partitions must have the same ones, and no open transaction.
fn whole_transactions(store: &Store) -> Vec<String> {
    assert_eq!(store.transactions().unwrap(), []);
    let [first, second] = [0, 1].map(|p| {
        let partition = store.topic("u").unwrap().partition(p).unwrap();
        let records = partition.isolation_level(IsolationLevel::ReadCommitted).read(0, 1 << 20).unwrap();
        records.iter().map(|r| String::from_utf8_lossy(r.value().unwrap()).into_owned()).collect::<Vec<_>>()
    });
    assert_eq!(first, second);
    first
}

#[test]
fn recovering_a_partition_does_not_change_the_outcome_of_running_transactions() {
    check_some(100, || {
        let (store, _, disk) = store(Durability::Disk);
        store.create_topic("u", TopicConfig::default().partitions(2)).unwrap();
        let other = store.clone();
        let recovery = shuttle::thread::spawn(move || {
            for _ in 0..3 {
                other.recover("u", 0).unwrap();
            }
        });
        let done: Vec<_> = ["no", "yes"].into_iter().filter(|v| transact(&store, v, *v == "yes")).collect();
        recovery.join().unwrap();
        store.close().unwrap();
        assert_eq!(whole_transactions(&open(&disk, "/s")), done);
    });
}

#[test]
fn a_failed_sync_aborts_only_the_transactions_of_its_partition() {
    check_some(100, || {
        let (store, _, disk) = store(Durability::Disk);
        store.create_topic("u", TopicConfig::default().partitions(4)).unwrap();
        let producer = store.producer().unwrap();
        let open = [0, 1, 2, 3].map(|p| {
            producer.send_all([Record::to("u").partition(p).value("plain")]).unwrap();
            let txn = producer.begin().unwrap();
            txn.send(Record::to("u").partition(p).value("v")).unwrap();
            txn
        });
        // No decision is synced before a partition.
        disk.fail_nth(crate::disk::FaultOp::SyncData, 1, crate::disk::FaultKind::Io, false);
        let threads = open.map(|txn| shuttle::thread::spawn(move || txn.commit().is_ok()));
        let committed = threads.map(|thread| usize::from(thread.join().unwrap()));
        assert_eq!(committed.iter().sum::<usize>(), 3);
        for (p, committed) in (0..).zip(committed) {
            store.recover("u", p).unwrap();
            let partition = store.topic("u").unwrap().partition(p).unwrap();
            let records = partition.isolation_level(IsolationLevel::ReadCommitted).read(0, 1 << 20).unwrap();
            assert_eq!(records.iter().count(), 1 + committed);
        }
    });
}

#[test]
fn a_checkpoint_has_no_part_of_the_first_transaction_or_of_an_aborted_one() {
    check_some(100, || {
        let (store, _, disk) = store(Durability::Disk);
        store.create_topic("u", TopicConfig::default().partitions(2)).unwrap();
        let other = store.clone();
        let copier = shuttle::thread::spawn(move || other.checkpoint("/copy").unwrap());
        assert!(transact(&store, "yes", true) && !transact(&store, "no", false));
        copier.join().unwrap();
        assert!(whole_transactions(&open(&disk, "/copy")).iter().all(|value| value == "yes"));
    });
}

#[test]
fn members_that_sleep_are_woken_by_each_other_and_by_records() {
    check(|| {
        let (store, _, _disk) = store(Durability::PageCache);
        let topic = store.create_topic("u", TopicConfig::default().partitions(2)).unwrap();
        let config = ConsumerConfig::default().auto_offset_reset(AutoOffsetReset::Earliest);
        let consumers: Vec<Consumer> = (0..2)
            .map(|_| {
                let mut consumer = store.group("g").consumer_with(config.clone()).unwrap();
                consumer.subscribe(["u"]).unwrap();
                consumer
            })
            .collect();
        let wakers: Vec<Waker> = consumers.iter().map(Consumer::waker).collect();
        let seen = std::sync::Arc::new(AtomicUsize::new(0));
        let threads: Vec<_> = consumers
            .into_iter()
            .map(|mut consumer| {
                let wakers = wakers.clone();
                let seen = std::sync::Arc::clone(&seen);
                shuttle::thread::spawn(move || {
                    while let Ok(records) = consumer.poll(Duration::from_secs(1_000)) {
                        consumer.commit_async().unwrap();
                        if seen.fetch_add(records.len(), Ordering::SeqCst) + records.len() == 2 {
                            wakers.iter().for_each(Waker::wake);
                        }
                    }
                })
            })
            .collect();
        for p in 0..2 {
            topic.partition(p).unwrap().append([Record::to(&topic).value("v")], None, Acks::All).unwrap();
        }
        for thread in threads {
            thread.join().unwrap();
        }
        assert_eq!(seen.load(Ordering::SeqCst), 2);
        assert_eq!(store.group("g").lag().unwrap().total, 0);
    });
}

#[test]
fn threads_that_share_frames_are_all_served_and_their_records_survive_a_power_cut() {
    const LOGS: i32 = 5;
    check_some(200, || {
        let disk = SimDisk::new(1);
        let options = Store::options().maintenance(Maintenance::Manual).clock(ManualClock::new(1));
        let store = options.eager_journal(1 << 20, true).disk(&disk).open("/s").unwrap();
        let topic = store.create_topic("t", TopicConfig::default().partitions(LOGS as u32)).unwrap();
        let first_records = (0..LOGS).map(|partition| Record::to(&topic).partition(partition).value("v"));
        store.producer().unwrap().send_all(first_records).unwrap();
        let mut threads = Vec::new();
        for partition in topic.iter_partitions() {
            threads.push(shuttle::thread::spawn(move || {
                partition.append([Record::to("t").value("v")], None, Acks::All).unwrap();
                assert_eq!(partition.try_high_watermark().unwrap(), 2);
            }));
        }
        for thread in threads {
            thread.join().unwrap();
        }
        let recovered = open(&disk.crash(1), "/s");
        for partition in recovered.topic("t").unwrap().iter_partitions() {
            assert_eq!(partition.try_high_watermark().unwrap(), 2);
        }
    });
}

#[test]
fn a_record_wakes_a_reader_whose_partitions_become_idle_meanwhile() {
    /// One of the next polls makes the partitions idle.
    const POLLS_BEFORE: usize = 30;
    for durability in [Durability::PageCache, Durability::Disk] {
        check_some(200, move || {
            let (store, _, _disk) = store(durability);
            let topic = store.create_topic("u", TopicConfig::default().durability(durability).partitions(6));
            let topic = topic.unwrap();
            let mut consumer = store.consumer().unwrap();
            consumer.assign_all(["u"]).unwrap();
            consumer.seek_to_beginning().unwrap();
            for _ in 0..POLLS_BEFORE {
                assert!(consumer.poll(Duration::ZERO).unwrap().is_empty());
            }
            let reader = shuttle::thread::spawn(move || {
                let mut seen = 0;
                for _ in 0..3 {
                    seen += consumer.poll(Duration::ZERO).unwrap().len();
                }
                while seen < 3 {
                    seen += consumer.poll(Duration::from_secs(1_000)).unwrap().len();
                }
            });
            for number in [0, 5, 0] {
                let partition = topic.partition(number).unwrap();
                partition.append([Record::to(&topic).value("v")], None, Acks::All).unwrap();
            }
            reader.join().unwrap();
        });
    }
}
