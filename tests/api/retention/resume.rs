//! Positions after slow handlers, frozen processes, pauses of weeks and retention.

use std::sync::mpsc;
use std::time::Duration;

use logstead::clock::ManualClock;
use logstead::pool::{OnError, PoolConfig};
use logstead::testing::SimDisk;
use logstead::{
    AutoOffsetReset, Consumer, ConsumerConfig, ErrorKind, Group, IsolationLevel, Offset, Record, Store,
    StoreOptions, TopicConfig,
};

use crate::common::{manual, start_pool};

const DAY: Duration = Duration::from_secs(86_400);
/// Less than the time for which an idle pool sleeps.
const PATIENCE: Duration = Duration::from_secs(50);

struct Bench {
    disk: SimDisk,
    clock: ManualClock,
    store: Store,
}

impl Bench {
    /// A store with the topic `t`, which has a size limit that is never reached.
    fn new() -> Bench {
        let (disk, clock) = (SimDisk::new(1), ManualClock::new(1_700_000_000_000));
        let store = manual(&clock).disk(&disk).open("/s").unwrap();
        store.create_topic("t", TopicConfig::keep_all().retention_bytes(1 << 30)).unwrap();
        Bench { disk, clock, store }
    }

    fn send(&self, count: usize) {
        self.store.producer().unwrap().send_all((0..count).map(|_| Record::to("t").value("v"))).unwrap();
    }

    fn restart(&mut self, set: impl Fn(StoreOptions) -> StoreOptions) {
        self.store.clone().close().unwrap();
        self.store = set(manual(&self.clock)).disk(&self.disk).open("/s").unwrap();
    }

    fn pass(&self, days: u32) {
        for _ in 0..days {
            self.clock.advance(DAY);
            self.store.maintain().unwrap();
        }
    }

    fn committed(&self, group: &str) -> Option<Offset> {
        self.store.group(group).committed().unwrap().first().map(|(_, at)| at.offset)
    }
}

fn member(group: &Group, config: ConsumerConfig) -> Consumer {
    let mut consumer = group.consumer_with(config).unwrap();
    consumer.subscribe(["t"]).unwrap();
    consumer
}

fn polled(consumer: &mut Consumer) -> Vec<Offset> {
    consumer.poll(Duration::ZERO).unwrap().iter().map(|record| record.offset()).collect()
}

fn gaps(consumer: &mut Consumer) -> Vec<(Offset, Offset)> {
    consumer.take_gaps().iter().map(|gap| (gap.offsets.start, gap.offsets.end)).collect()
}

/// Runs a pool until it has caught up. Returns how many records it has handled and missed.
fn run_pool(group: &Group) -> (u64, u64) {
    let pool = start_pool(group, ["t"], 1, |_| Ok(())).unwrap();
    assert!(pool.wait_caught_up(PATIENCE).unwrap());
    let progress = pool.progress();
    pool.stop().unwrap();
    (progress.handled, progress.missed)
}

#[test]
fn a_deleted_position_continues_at_the_oldest_record_wherever_it_came_from() {
    let bench = Bench::new();
    bench.send(2);
    let assigned = || {
        let mut consumer = bench.store.consumer().unwrap();
        consumer.assign_all(["t"]).unwrap();
        consumer
    };
    let mut running = assigned();
    assert_eq!(running.position("t", 0).unwrap(), 2, "without a position, reading begins at the end");
    running.save_positions("/saved").unwrap();
    bench.store.group("g").commit_offsets([("t", 0, 2)]).unwrap();
    bench.send(6);
    bench.store.delete_records("t", 0, 5).unwrap();

    let (mut loaded, mut sought) = (assigned(), assigned());
    assert!(loaded.load_positions("/saved").unwrap());
    sought.seek("t", 0, 2).unwrap();
    let before = bench.store.stats();
    for mut consumer in [running, loaded, sought, member(&bench.store.group("g"), ConsumerConfig::default())]
    {
        assert_eq!(polled(&mut consumer), [5, 6, 7]);
        assert_eq!(gaps(&mut consumer), [(2, 5)]);
        assert_eq!((polled(&mut consumer), gaps(&mut consumer)), (vec![], vec![]));
    }
    let after = bench.store.stats();
    assert_eq!((after.since(&before).total().missed, after.since(&after).total().missed), (12, 0));
    assert!(after.to_string().contains("t-0: consumers missed 12"), "{after}");
}

#[test]
fn a_reset_that_the_program_has_set_decides_about_a_deleted_position() {
    let bench = Bench::new();
    bench.send(8);
    bench.store.group("g").commit_offsets([("t", 0, 2)]).unwrap();
    bench.store.delete_records("t", 0, 5).unwrap();
    let with = |reset| member(&bench.store.group("g"), ConsumerConfig::default().auto_offset_reset(reset));
    for (reset, offsets, end) in
        [(AutoOffsetReset::Latest, vec![], 8), (AutoOffsetReset::Earliest, vec![5, 6, 7], 5)]
    {
        let mut consumer = with(reset);
        assert_eq!((polled(&mut consumer), gaps(&mut consumer)), (offsets, vec![(2, end)]));
    }
    let mut strict = with(AutoOffsetReset::None);
    let error = strict.poll(Duration::ZERO).unwrap_err();
    assert!(matches!(error.kind(), ErrorKind::OffsetOutOfRange { .. }), "{error}");
    assert_eq!(gaps(&mut strict), []);
}

#[test]
fn a_pool_counts_what_was_deleted_before_it_was_read() {
    let bench = Bench::new();
    bench.send(10);
    bench.store.group("g").commit_offsets([("t", 0, 1)]).unwrap();
    bench.store.delete_records("t", 0, 4).unwrap();
    assert_eq!(run_pool(&bench.store.group("g")), (6, 3));
    bench.send(5);
    bench.store.delete_records("t", 0, -1).unwrap();
    assert_eq!(run_pool(&bench.store.group("g")), (0, 5));
    assert_eq!(bench.committed("g"), Some(15));
}

#[test]
fn a_group_continues_after_any_pause_whether_it_subscribes_or_assigns() {
    let mut bench = Bench::new();
    bench.store.update_topic("t", TopicConfig::keep_all().retention(20 * DAY)).unwrap();
    let readers = |store: &Store| {
        let mut by_hand = store.group("by hand").consumer().unwrap();
        by_hand.assign([("t", 0)]).unwrap();
        [by_hand, member(&store.group("member"), ConsumerConfig::default())]
    };
    bench.send(2);
    for mut consumer in readers(&bench.store) {
        polled(&mut consumer);
        consumer.commit().unwrap();
    }
    // The second pause is longer than the topic keeps its records.
    for (days, next) in [(8, 2), (30, 3)] {
        bench.pass(days);
        bench.send(1);
        bench.restart(|options| options);
        for mut consumer in readers(&bench.store) {
            assert_eq!((polled(&mut consumer), gaps(&mut consumer)), (vec![next], vec![]));
            consumer.commit().unwrap();
        }
    }
}

#[test]
fn the_offsets_of_a_held_group_live_as_long_as_the_hold() {
    let mut bench = Bench::new();
    bench.restart(|options| options.offsets_retention(7 * DAY));
    let config = bench.store.topic("t").unwrap().config();
    bench.store.update_topic("t", config.clone().hold_for(["held"]).hold_max_bytes(1 << 30)).unwrap();
    bench.send(3);
    for group in ["held", "other"] {
        bench.store.group(group).commit_offsets([("t", 0, 1)]).unwrap();
    }
    bench.pass(30);
    assert_eq!((bench.committed("held"), bench.committed("other")), (Some(1), None));
    bench.store.update_topic("t", config).unwrap();
    bench.pass(1);
    assert_eq!(bench.committed("held"), None);
}

#[test]
fn the_offsets_of_a_pool_stay_until_its_group_is_deleted() {
    let mut bench = Bench::new();
    bench.send(3);
    // The pools of the groups `idle` and `reset` find nothing to do, so they commit nothing.
    for group in ["idle", "reset", "plain"] {
        bench.store.group(group).commit_offsets([("t", 0, 3)]).unwrap();
    }
    for group in ["busy", "idle", "reset"] {
        run_pool(&bench.store.group(group).from_beginning());
    }
    bench.restart(|options| options);
    bench.store.group("reset").commit_offsets([("t", 0, 1)]).unwrap();
    bench.store.compact_now("__consumer_offsets").unwrap();
    bench.restart(|options| options.offsets_retention(Duration::from_secs(3_600)));
    bench.pass(60);
    assert_eq!(
        ["busy", "idle", "reset", "plain"].map(|id| bench.committed(id)),
        [Some(3), Some(3), Some(1), None]
    );

    bench.store.group("busy").delete().unwrap();
    bench.store.group("busy").commit_offsets([("t", 0, 2)]).unwrap();
    bench.pass(2);
    assert_eq!(bench.committed("busy"), None, "the name belongs to an ordinary group now");
}

#[test]
fn a_transactional_pool_goes_on_after_its_process_was_frozen_for_weeks() {
    let bench = Bench::new();
    let results = bench.store.create_topic("results", TopicConfig::keep_all()).unwrap();
    bench.send(3);
    let group = bench.store.group("g").from_beginning();
    let mut consumer = member(&group, ConsumerConfig::default().max_poll_records(1));
    // The consumer is a member before the pool gets it.
    assert_eq!(polled(&mut consumer), [0]);
    let id = consumer.member_id().unwrap().to_owned();
    let (clock, store) = (bench.clock.clone(), bench.store.clone());
    let pool = group.run_transactional_with(consumer, PoolConfig::default(), move |_, txn| {
        txn.send(Record::to("results").value("done"))?.wait()?;
        clock.advance(40 * DAY);
        Ok(store.maintain().map(drop)?)
    });
    let pool = pool.unwrap();
    assert!(pool.wait_caught_up(PATIENCE).unwrap());
    assert_eq!((pool.progress().handled, pool.progress().failures), (2, 0));
    assert_eq!(group.describe().unwrap().members[0].member_id, id);
    pool.stop().unwrap();
    let results = results.partition(0).unwrap().isolation_level(IsolationLevel::ReadCommitted);
    assert_eq!(results.scan(0).map(|records| records.unwrap().len()).sum::<usize>(), 2);
}

#[test]
fn a_transactional_pool_skips_no_record_because_the_store_is_full() {
    let mut bench = Bench::new();
    bench.store.create_topic("results", TopicConfig::keep_all()).unwrap();
    bench.send(1);
    bench.restart(|options| options.max_store_bytes(100_000));
    let group = bench.store.group("g").from_beginning();
    let (called, waits) = mpsc::channel();
    let config = PoolConfig::default().retries(0).on_error(OnError::Skip);
    let pool =
        group.run_transactional_with(member(&group, ConsumerConfig::default()), config, move |_, txn| {
            called.send(())?;
            txn.send(Record::to("results").value(&vec![1; 200_000]))?;
            Ok(())
        });
    waits.recv().unwrap();
    let error = pool.unwrap().stop().unwrap_err();
    assert!(matches!(error.kind(), ErrorKind::HandlerFailed { .. }), "{error}");
    assert_eq!(bench.committed("g"), Some(0));
}
