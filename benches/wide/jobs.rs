//! Worker pools, dead letters and timers.

use std::collections::BTreeMap;
use std::hint::black_box;
use std::sync::mpsc::sync_channel;
use std::time::Duration;

use logstead::clock::ManualClock;
use logstead::pool::{OnError, OrderBy, PoolConfig};
use logstead::{Record, Store, TopicConfig};

use crate::floor::{self, Frames, drain, each};
use crate::input::{Pair, fill, pairs, picks};
use crate::run::{LONG, Result, Run, new_name};

pub fn pools(run: &mut Run) -> Result {
    let store = run.store()?;
    let path = run.path("floor");
    let all = pairs(run.size);
    let config = TopicConfig::keep_all().partitions(6);
    fill(&store, &store.create_topic("parcels", config.clone())?, &all)?;
    for (name, config) in
        [("run", PoolConfig::default()), ("run-by-key", PoolConfig::default().order_by(OrderBy::Key))]
    {
        let handle_all = || {
            let group = store.group(&new_name());
            let pool = group.run_with(group.consume(["parcels"])?, config.clone().threads(4), |record| {
                black_box(record.value());
                Ok(())
            })?;
            assert!(pool.wait_caught_up(LONG)?);
            Ok(pool.stop()?)
        };
        run.row(name, all.len(), handle_all, || hand_over(&all))?;
    }

    let failing = &all[..all.len() / 10];
    fill(&store, &store.create_topic("failing", config)?, failing)?;
    store.create_topic("dead", TopicConfig::keep_all())?;
    let reject_all = || {
        let config = PoolConfig::default().on_error(OnError::dead_letter("dead"));
        let jobs = store.group("rejecting").jobs(["failing"], config)?;
        for _ in failing {
            jobs.recv()?.unwrap().reject("no such address");
        }
        assert!(jobs.wait_caught_up(LONG)?);
        Ok(jobs.stop()?)
    };
    run.once("dead-letters", failing.len(), reject_all, || {
        floor::write_each(&path, failing.iter().cloned())
    })?;
    let send_back = || {
        assert_eq!(store.dead_letters("dead")?.send_back()?.sent, failing.len() as u64);
        Ok(())
    };
    run.once("send_back", failing.len(), send_back, || floor::write_all(&path, failing))?;
    let take_returned = || {
        assert_eq!(store.group("rejecting").catch_up(["failing"], |_| Ok(()))?, failing.len());
        Ok(())
    };
    let frames = Frames::new(&path, failing)?;
    run.once("returned", failing.len(), take_returned, || frames.get_each(0..failing.len()))
}

/// Passes a copy of each value to another thread.
fn hand_over(pairs: &[Pair]) -> Result {
    let (sender, receiver) = sync_channel(1_000);
    std::thread::scope(move |scope| {
        scope.spawn(move || receiver.into_iter().map(black_box).count());
        for (_, value) in pairs {
            sender.send(value.clone())?;
        }
        Ok(())
    })
}

pub fn timers(run: &mut Run) -> Result {
    const HOUR_SECONDS: usize = 3_600;
    const TIMERS_PER_COMMIT: usize = 200;
    let clock = ManualClock::new(1_800_000_000_000);
    let store = Store::options().clock(clock.clone()).open(run.path("data"))?;
    store.create_topic("parcels", TopicConfig::keep_all())?;
    let timers = store.timers("reminders")?;
    let producer = store.producer()?;
    let path = run.path("floor");
    let all = pairs(run.size);
    let delays = picks(all.len(), HOUR_SECONDS);
    let numbers = Vec::from_iter(0..all.len());

    let set = |numbers: &[usize]| {
        let transaction = producer.begin()?;
        for &number in numbers {
            let delay = Duration::from_secs(60 + delays[number] as u64);
            let record = Record::to("parcels").value(&all[number].1);
            timers.within(&transaction).send_after(&number.to_string(), delay, record)?;
        }
        transaction.commit()
    };
    let set_by_hand = || {
        black_box(BTreeMap::from_iter(
            numbers.iter().map(|number| ((delays[*number], number.to_string()), number)),
        ));
        floor::write_all(&path, &all)
    };
    run.once("set", all.len(), || each(numbers.chunks(TIMERS_PER_COMMIT), set), set_by_hand)?;
    let frames = Frames::new(&path, &all)?;
    let get_all = || frames.get_each(picks(all.len(), all.len()));
    run.row("list", all.len(), || drain(timers.list()?), get_all)?;
    let fire = || {
        clock.advance(Duration::from_secs(2 * HOUR_SECONDS as u64));
        timers.fire_due()?;
        assert_eq!(timers.status()?.waiting, 0);
        Ok(())
    };
    run.once("fire", all.len(), fire, || get_all().and_then(|()| frames.copy()))
}
