//! A pool goes on rightly if a stop, a commit or a recovery comes while one of its threads waits. The clock stands
//! still, so no timeout makes up for a missing wake-up.

use std::sync::atomic::{AtomicBool, AtomicUsize, Ordering::SeqCst};
use std::sync::{Arc, OnceLock};
use std::time::Duration;

use logstead::clock::ManualClock;
use logstead::pool::{Job, Jobs, OnError, OrderBy, PoolConfig, Received, WorkerPool};
use logstead::testing::{FaultKind, FaultOp, SimDisk};
use logstead::{Acks, ConsumerConfig, Durability, Producer, ProducerConfig, Record, RecordRef, TopicConfig};

use super::{DIR, PATIENCE, World, next, number, ready, until, until_buffered};
use crate::common::{Caller, ThreadState, manual};

const HOUR: Duration = Duration::from_secs(3_600);

/// Holds the threads that pass it until it is opened.
#[derive(Default)]
struct Gate {
    is_reached: AtomicBool,
    is_open: AtomicBool,
}

impl Gate {
    fn pass(&self) {
        self.is_reached.store(true, SeqCst);
        until(|| self.is_open.load(SeqCst));
    }

    fn is_reached(&self) -> bool {
        self.is_reached.load(SeqCst)
    }

    fn open(&self) {
        self.is_open.store(true, SeqCst);
    }
}

fn is_thread(name: &str) -> bool {
    std::thread::current().name() == Some(name)
}

/// The thread of the next pool that polls and commits. It is known from its first use of the disk on.
struct Reader(Arc<OnceLock<Option<ThreadState>>>);

impl Reader {
    fn watch(world: &World) -> Reader {
        let state = Arc::new(OnceLock::new());
        let shared = Arc::clone(&state);
        world.disk.observe(move |_| {
            if is_thread("logstead-pool") {
                shared.get_or_init(ThreadState::of_this_thread);
            }
        });
        Reader(state)
    }

    /// Only Linux shows whether a thread sleeps. Several looks tell that from a short wait for a lock.
    fn wait_until_asleep(&self) {
        const LOOKS: u32 = 20;
        until(|| self.0.get().is_some());
        let Some(Some(state)) = self.0.get() else { return };
        let mut asleep = 0;
        until(|| {
            asleep = if state.is_asleep() == Some(false) { 0 } else { asleep + 1 };
            asleep >= LOOKS
        });
    }
}

fn committed(world: &World, group: &str) -> Option<i64> {
    world.store.group(group).committed().unwrap().first().map(|(_, committed)| committed.offset)
}

fn start(
    world: &World,
    group: &str,
    config: PoolConfig,
    handler: impl Fn(RecordRef<'_>) + Send + Sync + 'static,
) -> WorkerPool {
    let (group, consumer) = world.member(group, &["t"]);
    let pool = group.run_with(consumer, config, move |record| {
        handler(record);
        Ok(())
    });
    pool.unwrap()
}

/// Starts a pool whose handler waits at a gate with the record `held`.
fn start_holding(world: &World, held: u32) -> (WorkerPool, Arc<Gate>) {
    let gate = Arc::new(Gate::default());
    let shared = Arc::clone(&gate);
    let pool = start(world, "g", PoolConfig::default(), move |record| {
        if number(record) == held {
            shared.pass();
        }
    });
    until(|| gate.is_reached());
    (pool, gate)
}

/// Takes the job 0, and lets the pool commit it after an hour. The first commits of a pool come sooner, and would wake
/// its threads.
fn hourly_jobs(world: &World) -> Jobs {
    let jobs = world.jobs(PoolConfig::default().commit_interval(HOUR));
    world.send("t", [0]);
    next(&jobs).ack();
    world.clock.advance(HOUR);
    until(|| committed(world, "g") == Some(1));
    jobs
}

#[test]
fn a_wait_for_the_pool_ends_with_the_last_record_and_not_with_the_next_commit() {
    let world = World::new();
    let reader = Reader::watch(&world);
    let jobs = hourly_jobs(&world);
    world.send("t", 1..3);
    // The reader now knows that a commit is needed, so the last record does not wake it.
    next(&jobs).ack();
    let last = next(&jobs);
    reader.wait_until_asleep();
    let wait = Caller::start(move || jobs.wait_caught_up(HOUR).unwrap());
    reader.wait_until_asleep();
    last.ack();
    assert!(wait.finish());
}

#[test]
fn a_record_that_ends_after_the_commit_interval_is_committed_at_once() {
    let world = World::new();
    let reader = Reader::watch(&world);
    let jobs = hourly_jobs(&world);
    world.send("t", [1]);
    let job = next(&jobs);
    world.clock.advance(HOUR);
    reader.wait_until_asleep();
    job.ack();
    until(|| committed(&world, "g") == Some(2));
}

#[test]
fn a_commit_that_can_never_succeed_ends_the_pool() {
    let world = World::new();
    world.send("t", [0]);
    let (pool, gate) = start_holding(&world, 0);
    world.disk.fail_nth(FaultOp::SyncData, 1, FaultKind::Io, true);
    gate.open();
    world.run_until(|| pool.progress().ended.is_some());
    let error = pool.join().unwrap_err();
    assert!(error.to_string().contains("__consumer_offsets"), "{error}");
}

// ───────── full queues

static LARGE: [u8; 33_000] = [0; 33_000];

/// Fills the queue `q` with three jobs, and takes the first two.
fn full_queue(world: &World) -> (Jobs, [Job; 2]) {
    world.store.create_topic("q", TopicConfig::queue_for("g", 100_000)).unwrap();
    for _ in 0..3 {
        world.store.producer().unwrap().send_all([Record::to("q").value(&LARGE)]).unwrap();
    }
    let jobs = world.store.group("g").jobs(["q"], PoolConfig::default().order_by(OrderBy::Key)).unwrap();
    let taken = [(); 2].map(|()| next(&jobs));
    (jobs, taken)
}

fn patient_producer(world: &World) -> Producer {
    world.store.producer_with(ProducerConfig::default().max_block(HOUR)).unwrap()
}

fn exceed_queue(producer: &Producer, oldest: &Job) {
    for _ in 0..4 {
        oldest.send(producer, Record::to("q").value(&LARGE)).unwrap().wait().unwrap();
    }
}

#[test]
fn the_oldest_job_exceeds_its_full_queue_without_a_wait_if_all_is_committed() {
    let world = World::new();
    let (_jobs, [oldest, _later]) = full_queue(&world);
    let producer = patient_producer(&world);
    Caller::start(move || exceed_queue(&producer, &oldest)).finish();
}

#[test]
fn the_oldest_job_exceeds_its_full_queue_after_a_commit_that_frees_too_little() {
    let world = World::new();
    let (_jobs, [first, second]) = full_queue(&world);
    let producer = patient_producer(&world);
    exceed_queue(&producer, &first);
    let gate = Arc::new(Gate::default());
    let shared = Arc::clone(&gate);
    world.disk.observe(move |op| {
        if op == FaultOp::SyncData && is_thread("logstead-pool") {
            shared.pass();
        }
    });
    first.ack();
    world.run_until(|| gate.is_reached());
    let send = Caller::start(move || second.send(&producer, Record::to("q").value(&LARGE)).map(drop));
    gate.open();
    send.finish().unwrap();
}

// ───────── suspects of a crash

fn counting_crashes() -> PoolConfig {
    PoolConfig::default().on_error(OnError::dead_letter("dead"))
}

fn jobs_of(world: &World, group: &str) -> Jobs {
    world.store.group(group).jobs(["t"], counting_crashes()).unwrap()
}

/// Returns a store in which the only record of `t` is a suspect for the groups `g` and `other`.
fn with_suspects() -> World {
    let mut world = World::new();
    world.store.update_topic("t", TopicConfig::keep_all().partitions(2)).unwrap();
    world.store.producer().unwrap().send_all([Record::to("t").partition(0).value("0")]).unwrap();
    for _ in 0..2 {
        let pools = ["g", "other"].map(|group| jobs_of(&world, group));
        let _in_hand = pools.each_ref().map(next);
        world = world.killed();
    }
    world
}

/// Returns whether the record of the group `other` has to wait for the suspect of `g`, and so is one itself.
fn is_still_suspect(world: &World) -> bool {
    let first = jobs_of(world, "g");
    let _in_hand = next(&first);
    let second = jobs_of(world, "other");
    until_buffered(&second, 1);
    ready(&second).is_none()
}

#[test]
fn a_pool_that_stops_while_its_suspect_waits_for_another_calls_no_handler_and_keeps_the_count_of_crashes() {
    let world = with_suspects();
    let first = jobs_of(&world, "g");
    let _in_hand = next(&first);
    let calls = Arc::new(AtomicUsize::new(0));
    let counter = Arc::clone(&calls);
    let second = start(&world, "other", counting_crashes(), move |_| {
        counter.fetch_add(1, SeqCst);
    });
    until(|| !second.progress().in_hand.is_empty());
    second.stop().unwrap();
    assert_eq!((calls.load(SeqCst), committed(&world, "other")), (0, Some(0)));
    assert!(is_still_suspect(&world.killed()));
}

#[test]
fn a_stop_between_the_note_of_a_suspect_and_its_call_does_not_count_as_a_return_of_the_handler() {
    let world = with_suspects();
    let gate = Arc::new(Gate::default());
    let shared = Arc::clone(&gate);
    world.disk.observe(move |op| {
        if op == FaultOp::Write && is_thread("logstead-pool-0") {
            shared.pass();
        }
    });
    let pool = start(&world, "other", counting_crashes(), |_| {});
    until(|| gate.is_reached());
    pool.stopper().stop();
    gate.open();
    pool.join().unwrap();
    let is_handled = committed(&world, "other") == Some(1);
    assert!(is_handled || is_still_suspect(&world.killed()));
}

#[test]
fn all_threads_go_on_after_a_suspect() {
    let world = with_suspects();
    let gate = Arc::new(Gate::default());
    let shared = Arc::clone(&gate);
    let begun = AtomicUsize::new(0);
    let reader = Reader::watch(&world);
    let pool = start(&world, "g", counting_crashes().threads(2), move |record| {
        if number(record) == 0 {
            return shared.pass();
        }
        begun.fetch_add(1, SeqCst);
        until(|| begun.load(SeqCst) == 2);
    });
    until(|| gate.is_reached());
    let records = [0, 1].map(|partition| Record::to("t").partition(partition).value("1"));
    world.store.producer().unwrap().send_all(records).unwrap();
    until(|| pool.progress().partitions.iter().map(|partition| partition.buffered).sum::<usize>() == 3);
    reader.wait_until_asleep();
    gate.open();
    until(|| pool.progress().handled == 3);
    assert_eq!(pool.progress().panics, 0);
}

// ───────── recoveries

/// Returns a store whose topics `t` and `other` lose their unsynced records in a recovery.
fn with_page_cache() -> World {
    let clock = ManualClock::new(1_800_000_000_000);
    let disk = SimDisk::new(1);
    // A journal could bring the records back.
    let store = manual(&clock).disk(&disk).journal(false).open(DIR).unwrap();
    for topic in ["t", "other"] {
        store.create_topic(topic, TopicConfig::keep_all().durability(Durability::PageCache)).unwrap();
    }
    World { clock, disk, store }
}

fn append(world: &World, topic: &str, numbers: impl IntoIterator<Item = u32>) {
    let partition = world.store.topic(topic).unwrap().partition(0).unwrap();
    for text in numbers.into_iter().map(|number| number.to_string()) {
        partition.append([Record::to(topic).key(&text).value(&text)], None, Acks::All).unwrap();
    }
}

fn drop_unsynced(world: &World, topic: &str) {
    world.disk.fail_nth(FaultOp::SyncData, 1, FaultKind::Io, false);
    world.store.topic(topic).unwrap().sync().unwrap_err();
    world.store.recover(topic, 0).unwrap();
}

#[test]
fn an_idle_pool_has_caught_up_after_a_recovery_of_another_topic() {
    let world = with_page_cache();
    let reader = Reader::watch(&world);
    append(&world, "t", [0]);
    append(&world, "other", [0]);
    let pool = start(&world, "g", PoolConfig::default(), |_| {});
    world.run_until(|| committed(&world, "g") == Some(1));
    reader.wait_until_asleep();
    drop_unsynced(&world, "other");
    reader.wait_until_asleep();
    assert!(pool.wait_caught_up(PATIENCE).unwrap());
}

#[test]
fn a_pool_that_is_stopped_while_it_follows_a_recovery_leaves_all_new_records_to_the_next() {
    let world = with_page_cache();
    let reader = Reader::watch(&world);
    append(&world, "t", 0..5);
    world.store.sync().unwrap();
    append(&world, "t", 5..10);
    let (pool, gate) = start_holding(&world, 8);
    reader.wait_until_asleep();
    drop_unsynced(&world, "t");
    append(&world, "t", 100..110);
    assert!(!pool.wait_caught_up(Duration::ZERO).unwrap());
    // The reader now waits for the handler.
    reader.wait_until_asleep();
    pool.stopper().stop();
    reader.wait_until_asleep();
    gate.open();
    pool.join().unwrap();
    assert_eq!(number(next(&world.jobs(PoolConfig::default())).record()), 100);
}

#[test]
fn a_new_record_at_the_last_offset_that_an_earlier_pool_has_done_is_handled() {
    let world = with_page_cache();
    append(&world, "t", 0..6);
    world.store.sync().unwrap();
    append(&world, "t", [6]);
    let by_key = PoolConfig::default().order_by(OrderBy::Key);
    let earlier = world.jobs(by_key.clone());
    let mut taken = Vec::from_iter((0..7).map(|_| next(&earlier)));
    taken.pop().unwrap().ack();
    drop(taken);
    earlier.stop().unwrap();

    // The small buffer keeps this pool from reading as far as the record that is dropped.
    let group = world.store.group("g");
    let mut consumer = group.consumer_with(ConsumerConfig::default().max_poll_records(2)).unwrap();
    consumer.subscribe(["t"]).unwrap();
    let jobs = group.jobs_with(consumer, PoolConfig::default().buffered_records(2)).unwrap();
    let first = next(&jobs);
    assert!(!matches!(jobs.try_recv().unwrap(), Received::Job(_)));
    assert!(jobs.progress().partitions[0].buffered < 6);
    drop_unsynced(&world, "t");
    append(&world, "t", [100, 101]);
    first.ack();
    for expected in [1, 2, 3, 4, 5, 100, 101] {
        let job = next(&jobs);
        assert_eq!(number(job.record()), expected);
        job.ack();
    }
}
