//! A pool says what it does, and commits soon after its start.

use std::error::Error;
use std::fmt;
use std::time::Duration;

use logstead::TopicConfig;
use logstead::pool::{HandlerError, PoolConfig};
use logstead::stats::Work;

use super::{PATIENCE, World, until};
use crate::common::start_pool;

#[test]
fn a_pool_that_has_ended_says_so_and_names_the_setting_that_waits_out_an_outage() {
    let world = World::new();
    world.send("t", [1]);
    let start = |config: PoolConfig| {
        let (group, consumer) = world.member("g", &["t"]);
        let fails_ten_times = |_: logstead::RecordRef<'_>| match logstead::pool::current_attempt() {
            Some(..=10) => Err("503".into()),
            _ => Ok(()),
        };
        group.run_with(consumer, config, fails_ten_times).unwrap()
    };
    let pool = start(PoolConfig::default());
    world.run_until(|| pool.progress().ended.is_some());
    let (progress, stats) = (pool.progress().to_string(), world.store.stats());
    assert!(
        progress.contains("has ended") && progress.contains("PoolConfig::retries(u32::MAX)"),
        "{progress}"
    );
    assert!(stats.to_string().contains("ENDED") && stats.failed_pools[0].failure.to_string().contains("503"));
    drop(pool);
    assert_eq!(world.store.stats().failed_pools[0].group, "g");

    let pool = start(PoolConfig::default().retries(u32::MAX));
    world.run_until(|| pool.progress().handled == 1);
    assert_eq!(pool.progress().ended, None);
    pool.stopper().stop();
    assert_eq!(pool.progress().ended.as_deref(), Some("it was stopped"));
    assert!(world.store.stats().failed_pools.is_empty());
}

#[test]
fn the_progress_names_a_topic_until_it_exists() {
    let world = World::new();
    let pool = start_pool(&world.store.group("g"), ["t", "odrers"], 1, |_| Ok(())).unwrap();
    assert_eq!(pool.progress().missing_topics, ["odrers"]);
    assert!(pool.progress().to_string().contains("\"odrers\" does not exist"));
    world.store.create_topic("odrers", TopicConfig::default()).unwrap();
    assert!(pool.progress().missing_topics.is_empty());
}

#[test]
fn a_pool_that_is_killed_soon_after_each_start_advances() {
    let mut world = World::new();
    for round in 0..3 {
        world.send("t", [round]);
        let pool = start_pool(&world.store.group("g"), ["t"], 1, |_| Ok(())).unwrap();
        assert!(pool.wait_caught_up(PATIENCE).unwrap());
        assert_eq!(pool.progress().handled, 1);
        world.clock.advance(Duration::from_millis(100));
        until(|| pool.progress().partitions[0].committed == Some(i64::from(round) + 1));
        world = world.killed();
    }
}

#[test]
fn a_pool_counts_what_its_buffer_has_dropped_before_its_first_start() {
    let world = World::new();
    world.store.create_topic("buffer", TopicConfig::buffer_for("g", 1 << 20)).unwrap();
    world.send("buffer", 0..10);
    world.store.delete_records("buffer", 0, 7).unwrap();
    for (group, missed) in [("g", 7), ("another", 0)] {
        let pool = start_pool(&world.store.group(group), ["buffer"], 1, |_| Ok(())).unwrap();
        assert!(pool.wait_caught_up(PATIENCE).unwrap());
        assert_eq!((pool.progress().handled, pool.progress().missed), (3, missed));
    }
}

#[test]
fn a_pool_has_not_caught_up_with_a_new_topic_by_what_it_has_done_in_the_old_one() {
    let world = World::new();
    let pool = start_pool(&world.store.group("g"), ["t"], 1, |_| Ok(())).unwrap();
    let mut sent = 0;
    for count in (1..=10).rev() {
        world.send("t", 0..count);
        sent += u64::from(count);
        assert!(pool.wait_caught_up(PATIENCE).unwrap());
        assert_eq!(pool.progress().handled, sent);
        world.store.delete_topic("t").unwrap();
        world.store.create_topic("t", TopicConfig::keep_all()).unwrap();
    }
}

#[derive(Debug)]
struct Chain(&'static str, Option<Box<Chain>>);

impl fmt::Display for Chain {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(self.0)
    }
}

impl Error for Chain {
    fn source(&self) -> Option<&(dyn Error + 'static)> {
        self.1.as_deref().map(|cause| cause as _)
    }
}

#[test]
fn a_pool_that_stops_keeps_the_causes_of_its_error_and_is_a_failure_until_the_next_one_starts() {
    let world = World::new();
    world.send("t", [1]);
    let group = world.store.group("g").from_beginning();
    let error = || Chain("upload failed", Some(Box::new(Chain("certificate expired", None))));
    let error = start_pool(&group, ["t"], 1, move |_| Err(HandlerError::permanent(error())))
        .unwrap()
        .join()
        .unwrap_err();
    let causes = std::iter::successors(error.source(), |cause| (*cause).source()).map(ToString::to_string);
    assert_eq!(Vec::from_iter(causes), ["upload failed", "certificate expired"]);
    let failures =
        || Vec::from_iter(world.store.stats().failures.into_iter().map(|one| (one.work, one.place)));
    assert_eq!(failures(), [(Work::Pool, "g".to_owned())]);
    let _next = start_pool(&group, ["t"], 1, |_| Ok(())).unwrap();
    assert_eq!(failures(), []);
}
