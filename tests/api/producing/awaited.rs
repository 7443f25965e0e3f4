//! Awaiting deliveries and the commits of transactions from async code, with the simplest possible executors.

use std::future::{Future, poll_fn};
use std::pin::Pin;
use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::task::{Context, Poll, Wake, Waker};
use std::time::Duration;

use logstead::admin::Maintenance;
use logstead::clock::ManualClock;
use logstead::testing::{FaultKind, FaultOp, SimDisk};
use logstead::{
    Acks, ConsumerConfig, Delivery, Durability, ErrorKind, IsolationLevel, ProducerConfig, Record, Store,
    TopicConfig,
};

use crate::common::{Random, cases, seed, telling};
use crate::tasks::{Task, block_on, drop_after, poll_and_drop, run_all};

#[derive(Default)]
struct Count(AtomicUsize);

impl Wake for Count {
    fn wake(self: Arc<Self>) {
        self.0.fetch_add(1, Ordering::SeqCst);
    }
}

fn poll(delivery: &mut Delivery, waker: &Waker) -> Poll<logstead::Result<logstead::Receipt>> {
    Pin::new(delivery).poll(&mut Context::from_waker(waker))
}

/// A producer and a topic whose background work does not run during a test.
fn slow(store: &Store, acks: Acks) -> (logstead::Topic, logstead::Producer) {
    let topic =
        store.create_topic("t", TopicConfig::default().flush_interval(Duration::from_secs(3_600))).unwrap();
    let config = ProducerConfig::default()
        .acks(acks)
        .linger(Duration::from_secs(60))
        .delivery_timeout(Duration::from_secs(120));
    (topic, store.producer_with(config).unwrap())
}

#[test]
fn an_awaited_record_is_committed_without_waiting_for_linger_ms_or_flush_ms() {
    for acks in [Acks::None, Acks::Leader, Acks::All] {
        let dir = tempfile::tempdir().unwrap();
        let store = Store::open(dir.path()).unwrap();
        let (topic, producer) = slow(&store, acks);
        for offset in 0..5 {
            let receipt = block_on(producer.send(Record::to(&topic).value("v")).unwrap()).unwrap();
            if acks != Acks::None {
                assert_eq!(receipt.offset, offset);
            }
            assert_eq!(receipt.durability == Some(Durability::Disk), acks == Acks::All);
        }
        store.close().unwrap();
    }
}

#[test]
fn records_that_many_threads_await_are_all_delivered() {
    let dir = tempfile::tempdir().unwrap();
    let store = Store::open(dir.path()).unwrap();
    let (topic, producer) = slow(&store, Acks::All);
    std::thread::scope(|scope| {
        for thread in 0..4 {
            let (topic, producer) = (&topic, &producer);
            scope.spawn(move || {
                for round in 0..20 {
                    let sent: Vec<Delivery> = (0..=round % 3)
                        .map(|_| producer.send(Record::to(topic).value(&[thread][..])).unwrap())
                        .collect();
                    let offsets: Vec<i64> =
                        sent.into_iter().map(|sent| block_on(sent).unwrap().offset).collect();
                    assert!(offsets.is_sorted());
                }
            });
        }
    });
    assert_eq!(topic.partition(0).unwrap().try_high_watermark().unwrap(), 4 * 39);
}

#[test]
fn without_threads_maintain_delivers_and_wakes_each_task_once() {
    let (disk, clock) = (SimDisk::new(1), ManualClock::new(1_000_000));
    let options = Store::options().maintenance(Maintenance::Manual).clock(clock.clone()).disk(&disk);
    let store = options.open("/s").unwrap();
    let (topic, producer) = slow(&store, Acks::All);
    let mut sent: Vec<Delivery> =
        (0..3).map(|_| producer.send(Record::to(&topic).value("v")).unwrap()).collect();
    let counts: Vec<Arc<Count>> = (0..3).map(|_| Arc::default()).collect();
    for _ in 0..100 {
        for (delivery, count) in sent.iter_mut().zip(&counts).take(2) {
            assert!(poll(delivery, &Arc::clone(count).into()).is_pending());
        }
    }
    while topic.partition(0).unwrap().try_high_watermark().unwrap() < 3 {
        store.maintain().unwrap();
    }
    let woken: Vec<usize> = counts.iter().map(|count| count.0.load(Ordering::SeqCst)).collect();
    assert_eq!(woken, [1, 1, 0]);
    for (offset, delivery) in sent.iter_mut().enumerate() {
        let Poll::Ready(receipt) = poll(delivery, Waker::noop()) else { panic!("{offset} is not delivered") };
        assert_eq!(receipt.unwrap().offset, offset as i64);
    }
}

#[test]
fn a_task_is_woken_and_told_when_its_record_cannot_be_written_or_synced() {
    for op in [FaultOp::Write, FaultOp::SyncData] {
        let (disk, clock) = (SimDisk::new(1), ManualClock::new(1_000_000));
        let options = Store::options().maintenance(Maintenance::Manual).clock(clock.clone()).disk(&disk);
        let store = options.open("/s").unwrap();
        let (topic, producer) = slow(&store, Acks::All);
        let mut sent = Task::pending(producer.send(Record::to(&topic).value("v")).unwrap());
        disk.fail_nth(op, 1, FaultKind::Io, false);
        for _ in 0..3 {
            let _ = store.maintain();
        }
        let Some(Err(error)) = sent.step() else { panic!("{op:?}: no error") };
        assert!(!matches!(error.kind(), ErrorKind::TimedOut { .. }), "{error}");
    }
}

#[test]
fn a_compare_and_append_that_came_too_late_shows_what_was_appended_before_it() {
    let (disk, clock) = (SimDisk::new(1), ManualClock::new(1_000_000));
    let options = Store::options().maintenance(Maintenance::Manual).clock(clock).disk(&disk);
    let store = options.open("/s").unwrap();
    let topic = store.create_topic("t", TopicConfig::default()).unwrap();
    let partition = topic.partition(0).unwrap();
    partition.append([Record::to(&topic).value("first")], Some(0), Acks::Leader).unwrap();
    assert_eq!(partition.try_high_watermark().unwrap(), 0, "not committed yet");
    let late = partition.append([Record::to(&topic).value("second")], Some(0), Acks::All).unwrap_err();
    assert!(matches!(late.kind(), ErrorKind::OffsetMismatch { expected: 0, actual: 1, .. }), "{late}");
    let new = partition.read(0, 1_000).unwrap();
    assert_eq!(new.iter().next().and_then(|record| record.value()), Some(&b"first"[..]));
    partition.append([Record::to(&topic).value("second")], new.next_offset(), Acks::All).unwrap();
}

/// Returns the values of all committed transactions in the topic `t`.
fn committed(store: &Store) -> Vec<u8> {
    let partition =
        store.topic("t").unwrap().partition(0).unwrap().isolation_level(IsolationLevel::ReadCommitted);
    let values =
        |records: logstead::Records| Vec::from_iter(records.iter().map(|record| record.value().unwrap()[0]));
    let mut all: Vec<u8> = partition.scan(0).flat_map(|records| values(records.unwrap())).collect();
    all.sort_unstable();
    all
}

fn transaction(producer: &logstead::Producer, value: u8) -> logstead::Transaction {
    let txn = producer.begin().unwrap();
    txn.send(Record::to("t").value(&[value][..])).unwrap();
    txn
}

#[test]
fn awaited_commits_are_durable_and_one_that_fails_or_is_dropped_affects_no_other() {
    for maintenance in [Maintenance::Threads, Maintenance::Manual] {
        let disk = SimDisk::new(1);
        let store = Store::options().maintenance(maintenance).disk(&disk).open("/s").unwrap();
        let (_topic, producer) = slow(&store, Acks::All);
        let aborted = transaction(&producer, 100);
        aborted.send(Record::to("t").value(&[100][..])).unwrap().wait().unwrap();
        assert!(store.abort_transaction(&store.transactions().unwrap()[0].transactional_id).unwrap());
        drop(transaction(&producer, 101).commit_async());
        // A store without threads commits in the first poll.
        let dropped = poll_and_drop(transaction(&producer, 0).commit_async());
        assert!(dropped.is_some() || maintenance == Maintenance::Threads);

        let all =
            (1..50).map(|value| transaction(&producer, value)).chain([producer.begin().unwrap(), aborted]);
        let commits: Vec<_> = all.map(logstead::Transaction::commit_async).collect();
        let outcomes = std::thread::spawn(|| run_all(commits)).join().unwrap();
        assert_eq!(outcomes.iter().position(Result::is_err), Some(50));
        assert_eq!(
            committed(&Store::options().disk(&disk.crash(1)).open("/s").unwrap()),
            Vec::from_iter(0..50)
        );
    }
}

#[test]
fn a_task_is_told_when_its_transaction_cannot_be_synced() {
    let disk = SimDisk::new(1);
    let store = Store::options().disk(&disk).open("/s").unwrap();
    let (_topic, producer) = slow(&store, Acks::All);
    block_on(transaction(&producer, 0).commit_async()).unwrap();
    let commits = [1, 2].map(|value| transaction(&producer, value).commit_async());
    disk.fail_nth(FaultOp::SyncData, 1, FaultKind::Io, true);
    assert!(run_all(commits).iter().all(Result::is_err));
    assert_eq!(committed(&Store::options().disk(&disk.crash(1)).open("/s").unwrap()), [0]);
}

/// Copies each input once, while it drops the futures of deliveries and commits after any number of polls.
fn copy_with_time_outs(random: &mut Random) {
    const INPUTS: u8 = 30;
    let store = Store::options().disk(&SimDisk::new(1)).open("/s").unwrap();
    let (_topic, producer) = slow(&store, Acks::All);
    store.create_topic("in", TopicConfig::keep_all()).unwrap();
    for input in 0..INPUTS {
        drop_after(random.below(3), producer.send(Record::to("in").value(&[input][..])).unwrap())
            .transpose()
            .unwrap();
    }
    producer.flush().unwrap();
    let group = store.group("g").from_beginning();
    let join = || {
        let mut consumer = group.consumer_with(ConsumerConfig::default().max_poll_records(1)).unwrap();
        consumer.subscribe(["in"]).unwrap();
        consumer
    };
    let position = || group.committed().unwrap().first().map_or(0, |(_, committed)| committed.offset);
    let mut consumer = join();
    while let Some(input) = consumer.poll(Duration::ZERO).unwrap().iter().next() {
        let txn = producer.begin().unwrap();
        let sent = txn.send(Record::to("t").value(input.value().unwrap())).unwrap();
        drop_after(random.below(3), sent).transpose().unwrap();
        txn.commit_offsets(&consumer).unwrap();
        let polls = [0, 1, 1, 1, 2][random.below(5) as usize];
        if drop_after(polls, txn.commit_async()).transpose().unwrap().is_some() {
            continue;
        }
        let next = input.offset() + i64::from(polls > 0);
        match random.below(5) {
            0 => assert_eq!(position(), next),
            1 if next > 0 => assert_eq!(group.lag().unwrap().total as i64, i64::from(INPUTS) - next),
            2 => {
                drop(consumer);
                consumer = join();
                continue;
            }
            _ => {}
        }
        consumer.seek_to_committed().unwrap();
    }
    assert_eq!((position(), committed(&store)), (INPUTS.into(), Vec::from_iter(0..INPUTS)));
}

#[test]
fn each_input_counts_once_at_whichever_poll_deliveries_and_commits_are_dropped() {
    for seed in (seed() * 1_000..).take(cases(3, 100)) {
        telling(|| format!("seed {seed}"), || copy_with_time_outs(&mut Random(seed)));
    }
}

#[test]
fn a_dropped_commit_does_not_undo_a_later_change_of_its_group() {
    let store = Store::options().disk(&SimDisk::new(1)).open("/s").unwrap();
    let (_topic, producer) = slow(&store, Acks::All);
    producer.send_all([Record::to("t").value("v"); 2]).unwrap();
    for round in 0..15 {
        let group = store.group(&format!("g{round}"));
        let member = group.consumer().unwrap().group_metadata().unwrap();
        let [first, second] = [1, 2].map(|offset| {
            let txn = producer.begin().unwrap();
            txn.commit_offsets_of(&member, [("t", 0, offset)]).unwrap();
            txn
        });
        drop_after(1, first.commit_async());
        let expected = match round % 3 {
            0 => second.commit().map(|()| Some(2)),
            1 => group.commit_offsets([("t", 0, 2)]).map(|()| Some(2)),
            _ => group.delete().map(|()| None),
        };
        block_on(transaction(&producer, 0).commit_async()).unwrap();
        assert_eq!(group.committed().unwrap().first().map(|(_, at)| at.offset), expected.unwrap(), "{round}");
    }
}

fn sendable<F: Future + Send>(future: F) -> F {
    future
}

#[test]
fn a_task_sends_reads_and_commits_durably_while_the_clock_stands_still() {
    let disk = SimDisk::new(1);
    let store = Store::options().clock(ManualClock::new(0)).disk(&disk).open("/data").unwrap();
    let partition = store.create_topic("t", TopicConfig::keep_all()).unwrap().partition(0).unwrap();
    let (producer, mut consumer) =
        (store.producer().unwrap(), store.group("g").from_beginning().consumer().unwrap());
    consumer.subscribe(["t"]).unwrap();
    for round in 1..=6 {
        assert!(poll_and_drop(consumer.recv_async()).is_none());
        partition.append([Record::to("t").value("nobody waits for it")], None, Acks::Leader).unwrap();
        assert_eq!(block_on(sendable(consumer.recv_async())).unwrap().len(), 1);

        producer.send(Record::to("t").value("it lingers")).unwrap();
        drop_after(round % 2, producer.flush_async());
        block_on(sendable(producer.flush_async())).unwrap();
        assert_eq!(partition.try_high_watermark().unwrap(), 2 * round as i64);

        assert_eq!(block_on(consumer.recv_async()).unwrap().len(), 1);
        drop_after(round % 2, consumer.commit_durable_async());
        block_on(sendable(consumer.commit_durable_async())).unwrap();
        let after = Store::options().disk(&disk.crash(round)).open("/data").unwrap();
        assert_eq!(after.group("g").committed().unwrap()[0].1.offset, 2 * round as i64);
    }
    producer.send(Record::to("t").value("it is read")).unwrap().wait().unwrap();
    assert_eq!(block_on(consumer.recv_async()).unwrap().len(), 1);
    disk.fail_nth(FaultOp::SyncData, 1, FaultKind::Io, true);
    assert!(block_on(consumer.commit_durable_async()).is_err());
    producer.send(Record::to("t").value("it is lost")).unwrap();
    assert!(
        poll_and_drop(producer.flush_async()).unwrap_or_else(|| block_on(producer.flush_async())).is_err()
    );
}

#[test]
fn a_member_that_has_dropped_its_future_must_poll_again_in_time() {
    let clock = ManualClock::new(0);
    let store = crate::common::manual(&clock).disk(&SimDisk::new(1)).open("/data").unwrap();
    store.create_topic("t", TopicConfig::keep_all()).unwrap();
    // The only member of a group expires only if the interval is set.
    let config = ConsumerConfig::default().max_poll_interval(Duration::from_secs(300));
    let mut consumer = store.group("g").consumer_with(config).unwrap();
    consumer.subscribe(["t"]).unwrap();
    let members_later = || {
        clock.advance(Duration::from_secs(3_600));
        store.maintain().unwrap();
        store.group("g").describe().unwrap().members.len()
    };
    let future = Task::pending(consumer.recv_async());
    assert_eq!(members_later(), 1);
    drop(future);
    assert_eq!(members_later(), 0);
}

#[test]
fn the_stream_of_a_consumer_ends_with_its_store() {
    use futures_core::Stream;
    let store = Store::in_memory().unwrap();
    store.create_topic("t", TopicConfig::keep_all()).unwrap();
    let mut consumer = store.group("g").from_beginning().consumer().unwrap();
    consumer.subscribe(["t"]).unwrap();
    let next = Task::pending(poll_fn(|cx| Pin::new(&mut consumer).poll_next(cx)));
    store.producer().unwrap().send_all([Record::to("t"); 2]).unwrap();
    assert_eq!(next.finish().unwrap().unwrap().len(), 2);
    let next = Task::pending(poll_fn(|cx| Pin::new(&mut consumer).poll_next(cx)));
    store.close().unwrap();
    assert!(next.finish().is_none());
}
