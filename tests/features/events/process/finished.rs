//! Neither a kill nor a close repeats a reaction that has finished. The clock stands still, so no periodic commit helps.

use std::sync::{Arc, Mutex};

use super::concurrent::{MODES, Script};
use super::*;
use crate::common::seed;

/// Returns the calls that a manager makes after a restart on this disk, when nothing fails any more.
fn calls_after_restart(disk: SimDisk) -> Vec<String> {
    let script = Script::default();
    settle(script.concurrent(&Shop::on(disk, "/data")));
    script.sorted_done()
}

/// Appends one event for each of `2 * stuck` processes. Returns the kinds of every other one.
fn add_processes(shop: &Shop, stuck: usize) -> Vec<String> {
    let names = Vec::from_iter((0..2 * stuck).map(|number| format!("{number:04}")));
    for some in names.chunks(500) {
        let events = some.iter().map(|name| Event::new(name, "").header("order", name.as_str()));
        shop.events.append("orders", Expected::Any, events).unwrap();
    }
    names.into_iter().step_by(2).collect()
}

/// The list of the second number does not fit into the metadata of a position.
const STUCK_PROCESSES: [usize; 2] = [2, 1_100];

#[test]
fn a_pool_soon_writes_its_finished_events_and_deadlines() {
    for mode in MODES {
        let shop = Shop::new();
        let script = Script::default();
        shop.add(&["placed a", "placed b"]);
        settle(mode(&script, &shop));
        shop.clock.advance(TIME_TO_PAY);
        let pool = mode(&script, &shop).start().unwrap();
        for kind in ["noted a", "noted b"] {
            shop.add(&[kind]);
            wait_for(&pool);
        }
        assert_eq!(script.done().len(), 6);
        until(|| calls_after_restart(shop.disk.kill()).is_empty());
    }
}

#[test]
fn a_pool_soon_writes_what_it_has_finished_behind_failing_processes() {
    for count in STUCK_PROCESSES {
        let shop = Shop::new();
        let stuck = add_processes(&shop, count);
        let script = Script::failing(&stuck);
        let _pool = script.concurrent(&shop).start().unwrap();
        until(|| script.done().len() == count);
        until(|| calls_after_restart(shop.disk.kill()) == stuck);
    }
}

#[test]
fn a_close_under_a_running_pool_repeats_no_finished_reaction() {
    for count in STUCK_PROCESSES {
        let shop = Shop::new();
        let stuck = add_processes(&shop, count);
        let pool = Script::failing(&stuck).concurrent(&shop).start().unwrap();
        until(|| pool.progress().handled == count as u64);
        shop.store.close().unwrap();
        assert_eq!(calls_after_restart(shop.disk.crash(seed())), stuck);
    }
}

#[test]
fn a_round_stores_what_it_has_finished_behind_failing_processes() {
    for count in STUCK_PROCESSES {
        let shop = Shop::new();
        let stuck = add_processes(&shop, count);
        Script::failing(&stuck).concurrent(&shop).catch_up().unwrap_err();
        assert_eq!(calls_after_restart(shop.disk.crash(seed())), stuck);
    }
}

#[test]
fn a_kill_in_a_round_repeats_only_the_running_reaction() {
    let shop = Shop::new();
    shop.add(&["placed a", "placed b"]);
    settle(Script::default().manager(&shop));
    shop.add(&["noted a", "noted b"]);
    shop.clock.advance(TIME_TO_PAY);
    let kills = Arc::new(Mutex::new(Vec::new()));
    let hook = || {
        let (disk, kills) = (shop.disk.clone(), Arc::clone(&kills));
        move |_: &RecordedEvent, _: &logstead::events::Reaction<'_>| {
            kills.lock().unwrap().push(disk.kill());
            Ok(())
        }
    };
    let manager = shop.events.process_manager(NAME, Query::all(), hook()).on_deadline(hook()).unwrap();
    assert_eq!(manager.catch_up().unwrap(), 4);
    let left =
        kills.lock().unwrap().drain(..).map(|disk| calls_after_restart(disk).len()).collect::<Vec<_>>();
    assert_eq!(left, [4, 3, 2, 1]);
}

#[test]
fn a_manager_leaves_a_nearly_full_disk_to_its_commits() {
    const CAPACITY: usize = 8 << 20;
    const EVENTS: usize = 900;
    for run in RUNNERS {
        let disk = SimDisk::new(1);
        disk.set_capacity(Some(CAPACITY as u64));
        let shop = Shop::with(disk, "/data", Store::options(), TopicConfig::default());
        let manager = || shop.events.process_manager(NAME, Query::all(), |_, _| Ok(()));
        shop.append_many("a", "noted", 1);
        settle(manager());
        shop.append_many("a", "noted", EVENTS);
        shop.disk.write_file("/other", vec![0; CAPACITY - shop.disk.used_bytes() as usize - 4096]).unwrap();
        let before = shop.disk.counts().bytes_written;
        run(manager());
        let written = shop.disk.counts().bytes_written - before;
        assert!(written < 30_000, "{written} bytes");
        assert_eq!(shop.events.subscription_position(NAME).unwrap(), Some(EVENTS as i64));
    }
}

#[test]
fn a_restored_event_store_has_the_position_and_the_finished_reactions_of_its_checkpoint() {
    let shop = Shop::new();
    let stuck = add_processes(&shop, 2);
    Script::failing(&stuck).concurrent(&shop).catch_up().unwrap_err();
    shop.store.checkpoint("/backup").unwrap();
    shop.store.delete_topic("shop").unwrap();
    let backup = options().disk(&shop.disk).open_read_only("/backup").unwrap();
    shop.store.restore_topic("shop", &backup).unwrap();
    assert_eq!(calls_after_restart(shop.disk.crash(seed())), stuck);
}

#[test]
fn a_close_also_commits_for_a_plain_pool_whose_handler_is_running() {
    let shop = Shop::new();
    shop.add(&["noted a", "noted b", "noted c"]);
    let meeting = Arc::new(std::sync::Barrier::new(2));
    let shared = Arc::clone(&meeting);
    let group = shop.store.group("plain");
    let pool = group.run_with(group.consume(["shop"]).unwrap(), Default::default(), move |record| {
        if record.offset() == 2 {
            shared.wait();
            shared.wait();
        }
        Ok(())
    });
    meeting.wait();
    let closed = shop.store.close();
    meeting.wait();
    closed.unwrap();
    assert!(matches!(pool.unwrap().join().unwrap_err().kind(), logstead::ErrorKind::Closed));
    let shop = Shop::on(shop.disk.crash(seed()), "/data");
    assert_eq!(shop.store.group("plain").committed().unwrap()[0].1.offset, 2);
}
