//! A command does not fail because of other commands, and its priority stops none of them for good.

use std::thread;
use std::time::Duration;

use logstead::admin::Maintenance;
use logstead::events::{Aggregate, Aggregates, Events, Expected, Query};
use logstead::testing::SimDisk;
use logstead::{Error, Result};

use super::single::Counter;
use crate::common::options;
use crate::tasks::{Task, block_on, run_all};

/// The decision that follows the tenth conflict.
const WITH_PRIORITY: u64 = 11;

fn open(disk: &SimDisk, maintenance: Maintenance) -> Events {
    Events::open(&options().maintenance(maintenance).disk(disk).open("/s").unwrap(), "e").unwrap()
}

/// The queries of all clients match all events, but they differ, so their commands take no turns.
fn query_of(client: u64) -> Query {
    Query::tags(["counter"]).or(Query::tags([format!("client:{client}")]))
}

async fn count(counters: &Aggregates<Counter>, client: u64) -> Result<()> {
    counters.command_over(query_of(client)).run(|_| Ok::<_, Error>([()])).await.map(drop)
}

fn on_another_thread(work: impl FnOnce() + Send) {
    thread::scope(|scope| drop(scope.spawn(work)));
}

#[test]
fn after_its_tenth_conflict_a_command_decides_while_no_other_one_appends() {
    let events = open(&SimDisk::new(1), Maintenance::Threads);
    let (counters, mut rivals) = (events.aggregates::<Counter>(), Vec::new());
    let mut decisions = 0;
    let outcome = counters.command_over(query_of(0)).execute(|_| {
        decisions += 1;
        // The first poll writes the event of the rival, unless that has to give way.
        let mut rival = Task::new(count(&counters, decisions));
        on_another_thread(|| {
            if rival.step().is_none() {
                rivals.push(rival);
            }
        });
        Ok::<_, Error>([()])
    });
    assert_eq!(outcome.unwrap().positions().start as u64, WITH_PRIORITY - 1);
    assert_eq!(decisions, WITH_PRIORITY);
    for rival in rivals {
        rival.finish().unwrap();
    }
    assert_eq!(events.read(&Query::all(), ..).unwrap().count() as u64, WITH_PRIORITY + 1);
}

#[test]
fn many_tasks_over_different_queries_do_not_keep_outdating_each_other() {
    const TASKS: u64 = 36;
    let disk = SimDisk::new(1);
    let events = open(&disk, Maintenance::Threads);
    // While one append waits for its sync, all other tasks decide, and have a conflict with it.
    disk.set_sync_time(Duration::from_millis(20));
    let counters = &events.aggregates::<Counter>();
    let decisions = run_all((0..TASKS).map(|client| async move {
        let mut decisions = 0;
        let decide = |_: &Counter| {
            decisions += 1;
            Ok::<_, Error>([()])
        };
        counters.command_over(query_of(client)).run(decide).await.unwrap();
        decisions
    }));
    // A pause of the machine can cost a task its first priority.
    assert!(decisions.iter().all(|count: &u64| *count < 2 * WITH_PRIORITY), "{decisions:?}");
    assert_eq!(events.read(&Query::all(), ..).unwrap().count() as u64, TASKS);
}

/// Returns a decision that plain appends outdate until it has the priority. Then it calls `with_priority`.
fn outdated_ten_times(
    events: &Events,
    stream: &str,
    mut with_priority: impl FnMut(),
) -> impl FnMut(&Counter) -> Result<[(); 1]> {
    let mut decisions = 0;
    move |_| {
        decisions += 1;
        if decisions < WITH_PRIORITY {
            on_another_thread(|| {
                events.append(stream, Expected::Any, [Counter::encode(&())]).unwrap();
            });
        } else {
            with_priority();
        }
        Ok([()])
    }
}

#[test]
fn a_task_that_is_no_longer_polled_loses_its_turn_to_a_task_and_to_a_thread() {
    for rival_is_task in [true, false] {
        let events = open(&SimDisk::new(1), Maintenance::Threads);
        let counters = events.aggregates::<Counter>();
        // It gives way to the first command, and gets the turn when that has appended.
        let mut abandoned = Task::new(counters.command("abandoned").run(|_| Ok::<_, Error>([()])));
        let begin_task = || on_another_thread(|| assert!(abandoned.step().is_none()));
        counters.execute("first", outdated_ten_times(&events, "first", begin_task)).unwrap();
        assert_eq!(events.version("abandoned").unwrap(), 0);

        let (rival, decide) = (counters.command("rival"), outdated_ten_times(&events, "rival", || {}));
        if rival_is_task { block_on(rival.run(decide)) } else { rival.execute(decide) }.unwrap();
        abandoned.finish().unwrap();
        let versions = ["first", "rival", "abandoned"].map(|stream| events.version(stream).unwrap());
        assert_eq!(versions, [WITH_PRIORITY, WITH_PRIORITY, 1]);
    }
}

#[test]
fn a_decision_with_the_priority_can_execute_commands_and_wait_for_those_of_other_threads() {
    let events = open(&SimDisk::new(1), Maintenance::Manual);
    let counters = events.aggregates::<Counter>();
    let count_in = |stream| drop(counters.execute(stream, |_| Ok::<_, Error>([()])).unwrap());
    let count_in_others = || {
        count_in("nested");
        on_another_thread(|| count_in("awaited"));
    };
    counters.execute("own", outdated_ten_times(&events, "own", count_in_others)).unwrap();
    let versions = ["own", "nested", "awaited"].map(|stream| events.version(stream).unwrap());
    assert_eq!(versions, [WITH_PRIORITY, 1, 1]);
}
