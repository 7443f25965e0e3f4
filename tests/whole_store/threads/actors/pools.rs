//! Worker pools whose handlers fail now and then: one with effects outside of the store, and one with transactions.

use std::sync::Arc;
use std::sync::atomic::Ordering::SeqCst;

use logstead::pool::{HandlerError, Jobs, OnError, OrderBy, PoolConfig};
use logstead::{Record, RecordRef, Result};

use super::administration::GROWTH;
use super::{Actor, DEFAULT, join, serve, timers, two_if_rivals};
use crate::tasks::block_on;
use crate::threads::ledger::{Certainty, Id, Times, id_of};
use crate::threads::life::{Life, Phase};
use crate::threads::plan::SCRATCH;
use crate::threads::world::TICK;

pub(super) const PLAIN: Actor = Actor {
    name: "pool",
    threads: two_if_rivals,
    is_group: true,
    topics: &[PLAIN_DEAD_LETTERS],
    work: run_plain,
    settle: settle_plain,
    ..DEFAULT
};

pub(super) const TRANSACTIONAL: Actor = Actor {
    name: "transactional-pool",
    threads: two_if_rivals,
    is_group: true,
    topics: &[COPIES, REMINDERS, DEAD_LETTERS],
    work: run_transactional,
    settle: settle_transactional,
    ..DEFAULT
};

const PLAIN_DEAD_LETTERS: &str = "pool-dead";
const DEAD_LETTERS: &str = "transactional-dead";
const COPIES: &str = "transactional-copies";
/// Gets the timers that the transactions set.
const REMINDERS: &str = "transactional-reminders";

fn is_poison(id: Id) -> bool {
    id.is_multiple_of(23)
}

fn config(life: &Life, dead_letters: &str) -> PoolConfig {
    let config = if life.one_in(2) { PoolConfig::service() } else { PoolConfig::default().retries(u32::MAX) };
    config
        .threads(life.pick(&[1, 2, 3]))
        .on_error(OnError::dead_letter(dead_letters))
        .retry_backoff(TICK)
        .retry_backoff_max(4 * TICK)
        .breaker_pause(5 * TICK)
        .breaker_pause_max(20 * TICK)
        .commit_interval(life.pick(&[5, 100, 5_000]) * TICK)
        .buffered_records(life.pick(&[4, 1_000]))
        .crash_limit(1_000)
}

fn fail_now_and_then(life: &Life, id: Id) -> Result<(), HandlerError> {
    match life.below(30) {
        _ if is_poison(id) => Err(HandlerError::permanent("poison")),
        0 => Err(HandlerError::retry_after(2 * TICK, "later")),
        1 => Err(std::io::Error::other("flaky").into()),
        _ => Ok(()),
    }
}

fn run_plain(life: &Arc<Life>) -> Result<()> {
    let order = if life.plan.pools_order_by_key { OrderBy::Key } else { OrderBy::Partition };
    let config = config(life, PLAIN_DEAD_LETTERS).order_by(order);
    let consumer = join(life, PLAIN.name)?;
    let group = life.store.group(PLAIN.name);
    let shared = life.clone();
    let pool = match life.below(3) {
        0 => group.run_with(consumer, config, move |record| handle(&shared, record))?,
        1 => group.run_batches(consumer, config.batch_records(5).batch_wait(2 * TICK), move |records| {
            records.iter().try_for_each(|record| handle(&shared, *record))
        })?,
        _ => return receive_jobs(life, &group.jobs_with(consumer, config)?),
    };
    serve(life, PLAIN.name, |timeout| pool.wait_caught_up(timeout));
    pool.stop()
}

fn receive_jobs(life: &Life, jobs: &Jobs) -> Result<()> {
    let receive = || if life.one_in(2) { jobs.recv() } else { block_on(jobs.recv_async()) };
    let work = || {
        while let Some(job) = life.attempt(receive()).flatten() {
            if life.one_in(12) {
                job.release();
                continue;
            }
            match handle(life, job.record()) {
                Ok(()) => job.ack(),
                Err(error) => job.fail(error),
            }
        }
    };
    std::thread::scope(|scope| {
        scope.spawn(work);
        scope.spawn(work);
        serve(life, "jobs", |timeout| jobs.wait_caught_up(timeout));
        jobs.stop()
    })
}

fn handle(life: &Life, record: RecordRef<'_>) -> Result<(), HandlerError> {
    if record.topic() == SCRATCH {
        return Ok(());
    }
    let id = id_of(record);
    life.check_offered(PLAIN.name, id);
    hold_key(life, record.partition(), id);
    fail_now_and_then(life, id)?;
    check_order(life, id);
    if life.phase() != Phase::Dead {
        life.handled.lock().unwrap().insert(id);
    }
    Ok(())
}

fn hold_key(life: &Life, partition: i32, id: Id) {
    let key = (partition, life.keys.lock().unwrap()[&id].clone());
    let is_alone = life.keys_in_hand.lock().unwrap().insert(key.clone());
    // A pool that has failed leaves its group while a receiver can still have a job.
    let may_have_failed = life.had_outage.load(SeqCst) || life.phase() == Phase::Closing;
    life.require(is_alone || may_have_failed, "one handler has a key at a time", id);
    if life.one_in(8) {
        life.pause(2);
    }
    life.keys_in_hand.lock().unwrap().remove(&key);
}

fn check_order(life: &Life, id: Id) {
    let follows_moved_keys = life.plan.pools_order_by_key && !life.plan.has_rivals;
    if life.plan.has(GROWTH.name) && !follows_moved_keys {
        return;
    }
    let mut skipped = life.records.at_least(Certainty::Durable);
    let keys = life.keys.lock().unwrap();
    let handled = life.handled.lock().unwrap();
    skipped.retain(|other| *other < id && keys[other] == keys[&id]);
    skipped.retain(|other| !is_poison(*other) && !handled.contains(other));
    life.require(skipped.is_empty(), "a pool keeps the order of a key", (id, &skipped));
}

fn settle_plain(life: &Arc<Life>) -> Result<()> {
    run_plain(life)?;
    let mut done = life.read(PLAIN_DEAD_LETTERS)?;
    let handled = life.handled.lock().unwrap();
    // While a backup is made, the pool handles records that are too late for it.
    done.extend(handled.iter().filter(|id| life.records.get(**id) != Certainty::Never));
    life.records.check("the effects of the pool", &done, Times::AtLeastOnce);
    Ok(())
}

fn run_transactional(life: &Arc<Life>) -> Result<()> {
    let timers = life.plan.has(timers::TIMERS.name).then(|| timers::open(life)).transpose()?;
    let config = config(life, DEAD_LETTERS).batch_records(life.pick(&[1, 6]));
    let consumer = join(life, TRANSACTIONAL.name)?;
    let group = life.store.group(TRANSACTIONAL.name);
    let shared = life.clone();
    let pool = group.run_transactional_with(consumer, config, move |record, transaction| {
        if record.topic() == SCRATCH {
            return Ok(());
        }
        let id = id_of(record);
        shared.check_offered(TRANSACTIONAL.name, id);
        let value = id.to_string();
        transaction.send(Record::to(COPIES).key(&value).value(&value))?;
        if let Some(timers) = &timers {
            let reminder = Record::to(REMINDERS).value(&value);
            timers.within(transaction).send_after(&value, timers::delay(&shared), reminder)?;
        }
        fail_now_and_then(&shared, id)
    })?;
    serve(life, TRANSACTIONAL.name, |timeout| pool.wait_caught_up(timeout));
    pool.stop()
}

fn settle_transactional(life: &Arc<Life>) -> Result<()> {
    run_transactional(life)?;
    let dead_letters = life.read(DEAD_LETTERS)?;
    let copies = [life.read(COPIES)?, dead_letters.clone()].concat();
    life.records.check("the copies of the pool", &copies, Times::Once);
    if life.plan.has(timers::TIMERS.name) {
        timers::wait_until_all_have_fired(life)?;
        let reminders = [life.read(REMINDERS)?, dead_letters].concat();
        life.records.check("the timers of the pool", &reminders, Times::Once);
        assert_eq!(reminders.len(), copies.len(), "a copy and its timer are committed together");
    }
    Ok(())
}
