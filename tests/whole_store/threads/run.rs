//! Runs the lives of one plan.

use std::panic::{AssertUnwindSafe, catch_unwind};
use std::sync::Arc;
use std::sync::atomic::Ordering::SeqCst;
use std::sync::mpsc::{self, RecvTimeoutError};
use std::thread;
use std::time::{Duration, Instant};

use logstead::stats::{Failure, Work};
use logstead::testing::SimDisk;
use logstead::{Result, Store, TopicConfig};

use super::actors::{self, Actor};
use super::endings;
use super::ledger::Certainty;
use super::life::{Life, Phase};
use super::plan::{Ending, INPUT, Plan, STORE};
use super::world::{PATIENCE, TICK, World};
use crate::common::Random;

const MOST_STEPS: u64 = 70;
const QUEUE_BYTES: u64 = 8_000;
const JOURNAL_BYTES: usize = 16_384;
const LONGEST_TICK: Duration = Duration::from_millis(50);

/// After this time, the store repeats background work that has failed.
const RETRY_INTERVAL: Duration = Duration::from_secs(1);

/// Runs the plan of this seed, and returns the report of a failure.
///
/// This thread moves the store's clock. If the machine stalls, so does the clock, and no transaction or member expires.
pub(super) fn execute(seed: u64) -> Result<(), String> {
    let mut random = Random(seed);
    let actors = actors::draw(&mut random);
    let world = Arc::new(World::new(Plan::draw(&mut random, actors), random));
    let (tell_end, end) = mpsc::channel::<()>();
    let shared_world = world.clone();
    // The thread is not joined, because it may hang.
    thread::spawn(move || {
        supervise(&shared_world, "the run", || all_lives(&shared_world));
        drop(tell_end);
    });
    let deadline = Instant::now() + 2 * PATIENCE;
    let mut last_tick = Instant::now();
    while end.recv_timeout(TICK) == Err(RecvTimeoutError::Timeout) {
        let length = last_tick.elapsed().min(LONGEST_TICK);
        last_tick = Instant::now();
        world.tick(length);
        if last_tick > deadline {
            world.fail(format!("these do not end: {:?}", world.running.lock().unwrap()));
            break;
        }
    }
    if world.has_failed() { Err(world.report()) } else { Ok(()) }
}

/// Lists `work` as running, and turns its error or panic into a failure.
fn supervise(world: &World, name: &'static str, work: impl FnOnce() -> Result<()>) {
    world.running.lock().unwrap().push(name);
    match catch_unwind(AssertUnwindSafe(work)) {
        Ok(Ok(())) => {}
        Ok(Err(error)) => world.fail(format!("{name}: {error}")),
        Err(panic) => {
            world.fail(format!("{name}: {}", panic.downcast_ref().map_or("a panic", String::as_str)))
        }
    }
    let mut running = world.running.lock().unwrap();
    let place = running.iter().position(|other| *other == name).unwrap();
    running.remove(place);
}

fn all_lives(world: &Arc<World>) -> Result<()> {
    let mut disk = SimDisk::new(world.below(u64::MAX));
    create_topics(world, &disk)?;
    let mut open_store = None;
    let mut had_outage = false;
    for &ending in &world.plan.endings {
        let store = open_store.map_or_else(|| open(world, &disk, world.plan.max_store_bytes), Ok)?;
        let life = Life::new(world, store, disk, Phase::Busy);
        life.had_outage.store(had_outage, SeqCst);
        disk = busy_life(&life, ending);
        if world.has_failed() {
            return Ok(());
        }
        open_store = (ending == Ending::CatchUp).then(|| life.store.clone());
        // An open store can still report what an outage has done in an earlier life.
        had_outage = open_store.is_some() && life.had_outage.load(SeqCst);
    }
    let store = open_store.map_or_else(|| open(world, &disk, None), Ok)?;
    let life = Life::new(world, store, disk, Phase::Calm);
    life.had_outage.store(had_outage, SeqCst);
    calm_life(&life)
}

fn open(world: &World, disk: &SimDisk, max_store_bytes: Option<u64>) -> Result<Store> {
    // The copy of a full disk is full too.
    disk.set_capacity(None);
    let mut options = world.options(disk).inbox(world.plan.has("inbox"));
    if world.plan.has_journal {
        options = options.eager_journal(JOURNAL_BYTES, true);
    }
    if let Some(bytes) = max_store_bytes {
        options = options.max_store_bytes(bytes);
    }
    options.open(STORE)
}

fn create_topics(world: &World, disk: &SimDisk) -> Result<()> {
    let plan = &world.plan;
    let store = open(world, disk, None)?;
    let groups = actors::groups(plan);
    let input = match groups.first() {
        Some(&first) if plan.is_queue => TopicConfig::queue_for(first, QUEUE_BYTES).hold_for(groups),
        _ => TopicConfig::keep_all(),
    };
    store.create_topic(INPUT, plan.topic(input.partitions(plan.partitions).durability(plan.durability)))?;
    for name in actors::of(plan).flat_map(|actor| actor.topics) {
        store.create_topic(name, plan.topic(TopicConfig::keep_all().partitions(2)))?;
    }
    store.close()
}

/// Lets the actors work, ends their life, and returns the disk of the next one.
fn busy_life(life: &Arc<Life>, ending: Ending) -> SimDisk {
    life.disk.set_sync_time(life.plan.sync_time);
    let next_disk = thread::scope(|scope| {
        let mut threads = Vec::new();
        for actor in actors::of(&life.plan) {
            for _ in 0..(actor.threads)(&life.plan) {
                let builder = thread::Builder::new().name(actor.name.into());
                threads.push(builder.spawn_scoped(scope, || repeat_work(life, actor)).unwrap());
            }
        }
        let steps = life.below(MOST_STEPS);
        while life.steps.load(SeqCst) <= steps && !life.has_failed() {
            life.pause(2);
        }
        let next_disk = endings::end(life, ending);
        life.tick(RETRY_INTERVAL);
        // A sync that began in the last outage can poison its partition after it.
        while ending == Ending::CatchUp && !threads.iter().all(|thread| thread.is_finished()) {
            life.recover();
            life.pause(10);
        }
        next_disk
    });
    if ending == Ending::CatchUp {
        get_over_outages(life);
    }
    let keeps_page_cache = matches!(ending, Ending::CatchUp | Ending::Close | Ending::Kill);
    if !keeps_page_cache || life.had_failed_sync.load(SeqCst) {
        life.change_written(Certainty::Maybe);
    } else if ending != Ending::Kill && !life.had_outage.load(SeqCst) {
        life.change_written(Certainty::Durable);
    }
    next_disk.unwrap_or_else(|| life.disk.clone())
}

/// Waits until the open store has recovered, and has ended the transactions that an outage has interrupted.
fn get_over_outages(life: &Life) {
    // This waits for the syncs that are still under way.
    life.attempt(life.store.sync());
    life.recover();
    life.tick(RETRY_INTERVAL);
    life.attempt(life.store.maintain());
    let is_retried = |failure: &Failure| failure.work == Work::Transactions && failure.place.is_empty();
    while life.store.stats().failures.iter().any(is_retried) {
        life.pause(10);
    }
}

fn repeat_work(life: &Arc<Life>, actor: &Actor) {
    supervise(life, actor.name, || {
        while life.goes_on() {
            life.attempt((actor.work)(life));
            life.pause(10);
        }
        Ok(())
    });
}

fn calm_life(life: &Arc<Life>) -> Result<()> {
    life.disk.set_sync_time(Duration::ZERO);
    for actor in actors::of(&life.plan) {
        supervise(life, actor.name, || (actor.settle)(life));
    }
    // A close returns the error with which a dropped producer has lost records, however long ago.
    life.enter(Phase::Closing);
    life.attempt(life.store.clone().close());
    let damaged = life.options(&life.disk).verify(STORE)?.damaged;
    life.require(damaged.is_empty(), "the closed store is intact", &damaged);
    Ok(())
}
