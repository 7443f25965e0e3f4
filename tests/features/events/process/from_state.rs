//! Deadlines that follow from the state of an aggregate.

use std::sync::Arc;
use std::sync::atomic::{AtomicU32, Ordering};
use std::time::Duration;

use logstead::encryption::{Key, SubjectKeys};
use logstead::events::{Append, Event, EventType, Events, ProcessManager, Query, TypedAggregate};
use logstead::testing::SimDisk;
use logstead::{Error, ErrorKind, Result, Store, TopicConfig};
use serde::{Deserialize, Serialize};

use super::{
    DEADLINES, MINUTE, NAME, OF_EVENTS, RUNNERS, START_MS, Shop, assert_says, run_in_pool, settle, wait_for,
};
use crate::common::options;
use crate::common::search::files_with;
use crate::waiting::until;

const MINUTE_MS: i64 = 60_000;

#[derive(Debug, Serialize, Deserialize)]
pub(super) enum Change {
    Set(i64),
    /// Rings so often, once in a minute.
    Repeat(u32),
    Cancelled,
    Rang,
    Named(String),
}

impl EventType for Change {}

#[derive(Clone, Debug, Default)]
pub(super) struct Alarm {
    pub(super) due_ms: Option<i64>,
    pub(super) name: Option<String>,
    repetitions: u32,
    rings: u32,
}

impl TypedAggregate for Alarm {
    type Event = Change;

    fn apply(&mut self, change: &Change) {
        match change {
            Change::Set(due_ms) => self.due_ms = Some(*due_ms),
            Change::Repeat(count) => self.repetitions = *count,
            Change::Cancelled => self.due_ms = None,
            Change::Named(name) => self.name = Some(name.clone()),
            Change::Rang => {
                self.rings += 1;
                let rings_again = self.rings < self.repetitions;
                self.due_ms = if rings_again { self.due_ms.map(|due_ms| due_ms + MINUTE_MS) } else { None };
            }
        }
    }
}

pub(super) fn alarms(events: &Events) -> Result<ProcessManager> {
    let next = |alarm: &Alarm| Some((alarm.due_ms?, Change::Rang));
    events.aggregates().deadlines(NAME, Query::stream_prefix("alarm-"), next)
}

fn minute(number: i64) -> i64 {
    START_MS.cast_signed() + number * MINUTE_MS
}

impl Shop {
    fn alarms(&self) -> ProcessManager {
        alarms(&self.events).unwrap()
    }

    fn change<const N: usize>(&self, stream: &str, changes: [Change; N]) {
        let mut changes = Some(changes);
        let decide = |_: &Alarm| Ok::<_, Error>(changes.take().unwrap());
        self.events.aggregates().execute(stream, decide).unwrap();
    }

    fn rings(&self, stream: &str) -> u32 {
        self.events.aggregates::<Alarm>().load(stream).unwrap().rings
    }

    fn waiting_timers(&self) -> usize {
        self.store.timers(DEADLINES).unwrap().status().unwrap().waiting
    }
}

#[test]
fn a_deadline_comes_once_at_its_last_time_and_never_after_a_cancellation() {
    const STREAMS: [&str; 4] = ["alarm-kept", "alarm-later", "alarm-earlier", "alarm-cancelled"];
    for run in RUNNERS {
        let shop = Shop::new();
        for stream in STREAMS {
            shop.change(stream, [Change::Set(minute(2))]);
        }
        run(shop.alarms());
        shop.change("alarm-later", [Change::Set(minute(3))]);
        shop.change("alarm-earlier", [Change::Set(minute(1))]);
        shop.change("alarm-cancelled", [Change::Cancelled]);
        for expected in [[0, 0, 0, 0], [0, 0, 1, 0], [1, 0, 1, 0], [1, 1, 1, 0], [1, 1, 1, 0]] {
            run(shop.alarms());
            assert_eq!(STREAMS.map(|stream| shop.rings(stream)), expected);
            shop.clock.advance(MINUTE);
        }
        assert_eq!(shop.waiting_timers(), 0);
    }
}

#[test]
fn a_timer_that_has_fired_appends_nothing_if_the_deadline_has_moved_since() {
    let shop = Shop::new();
    shop.change("alarm-1", [Change::Set(minute(1))]);
    settle(shop.alarms());
    shop.clock.advance(MINUTE);
    shop.fire_deadlines();
    shop.change("alarm-1", [Change::Set(minute(2))]);
    settle(shop.alarms());
    assert_eq!(shop.rings("alarm-1"), 0);
    shop.clock.advance(MINUTE);
    settle(shop.alarms());
    assert_eq!(shop.rings("alarm-1"), 1);
}

#[test]
fn all_deadlines_that_were_missed_come_at_the_next_start() {
    let shop = Shop::new();
    shop.change("alarm-1", [Change::Repeat(9), Change::Set(minute(1))]);
    settle(shop.alarms());
    shop.change("alarm-unseen", [Change::Set(minute(1))]);
    let shop = Shop::on(shop.disk.crash(1), "/data");
    shop.clock.advance(3 * MINUTE);
    let pool = shop.alarms().start().unwrap();
    until(|| shop.rings("alarm-1") == 3 && shop.rings("alarm-unseen") == 1);
    wait_for(&pool);
    pool.stop().unwrap();
    shop.events.set_subscription_position(NAME, None).unwrap();
    settle(shop.alarms());
    assert_eq!([shop.rings("alarm-1"), shop.rings("alarm-unseen")], [3, 1]);
}

#[test]
fn a_deadline_that_moves_later_writes_no_timer() {
    let shop = Shop::new();
    for number in 1..20 {
        shop.change("alarm-1", [Change::Set(minute(number))]);
        settle(shop.alarms());
    }
    let timers = shop.store.topic(&format!("{DEADLINES}.timers")).unwrap();
    assert_eq!(timers.partition(0).unwrap().try_log_end_offset().unwrap(), 1);
}

#[test]
fn an_erasure_removes_the_timers_of_its_stream_and_a_new_stream_of_that_name_gets_its_own() {
    for is_tagged in [false, true] {
        let shop = Shop::new();
        for stream in ["alarm-ada", "alarm-bob"] {
            let events =
                [Change::Repeat(9), Change::Set(minute(1))].map(|change| Event::encode(&change).tag(stream));
            shop.events.append(stream, 0, events).unwrap();
        }
        settle(shop.alarms());
        shop.clock.advance(MINUTE);
        settle(shop.alarms());
        // The erasure finds the topics of a manager that this run has not made.
        let shop = Shop::on(shop.disk.kill(), "/data");
        shop.clock.advance(MINUTE);
        if is_tagged {
            shop.events.append("alarm-ada", 3, [Event::encode(&Change::Rang).tag("other")]).unwrap();
            shop.events.erase_tagged(["other"]).unwrap();
            settle(shop.alarms());
            assert_eq!(shop.waiting_timers(), 2, "a stream that still has events has lost its timer");
        }
        shop.events.erase(["alarm-ada"]).unwrap();
        assert_eq!(files_with(&shop.disk, "alarm-ada"), [""; 0]);
        assert_eq!(shop.waiting_timers(), 1);

        shop.change("alarm-ada", [Change::Set(minute(5))]);
        settle(shop.alarms());
        shop.clock.advance(4 * MINUTE);
        settle(shop.alarms());
        assert_eq!([shop.rings("alarm-ada"), shop.rings("alarm-bob")], [1, 5]);
    }
}

#[test]
fn a_deadline_comes_after_its_events_were_restored_without_the_timers() {
    let earlier = Shop::new();
    earlier.change("alarm-1", [Change::Set(minute(1))]);
    settle(earlier.alarms());
    let mut shop = Shop::on(earlier.disk.clone(), "/restored");
    shop.store.delete_topic("shop").unwrap();
    shop.store.restore_topic("shop", &earlier.store).unwrap();
    shop.events = Events::open(&shop.store, "shop").unwrap();
    shop.clock.advance(MINUTE);
    settle(shop.alarms());
    assert_eq!(shop.rings("alarm-1"), 1);
}

#[test]
fn a_stream_without_events_has_no_deadline() {
    let shop = Shop::new();
    let always = |alarm: &Alarm| Some((minute(1 + i64::from(alarm.rings)), Change::Rang));
    let manager = || shop.events.aggregates().deadlines(NAME, Query::all(), always).unwrap();
    shop.events.commit(Append::new().without_stream([Event::encode(&Change::Cancelled)])).unwrap();
    shop.change("alarm-1", [Change::Cancelled]);
    settle(manager());
    shop.clock.advance(MINUTE);
    shop.store
        .timers(DEADLINES)
        .unwrap()
        .send_at("alarm-2", 0, logstead::Record::to(DEADLINES).key("alarm-2"))
        .unwrap();
    settle(manager());
    assert_eq!([shop.rings("alarm-1"), shop.rings("alarm-2")], [1, 0]);
    assert_eq!(shop.waiting_timers(), 1);
}

#[test]
fn an_encrypted_store_hides_the_time_and_a_forgotten_stream_gets_no_new_key() {
    let disk = SimDisk::new(1);
    let vault = Store::options().disk(&disk).keyring(Key::from_bytes([7; 32])).open("/vault").unwrap();
    let keys = SubjectKeys::open_by(&vault, |_, key| key.unwrap_or_default().to_owned()).unwrap();
    let shop = Shop::with(disk, "/data", options().keyring(keys.clone()), TopicConfig::default().encrypted());
    let due_ms = minute(1) + 4_711;
    for stream in ["alarm-gone", "alarm-back", "alarm-kept"] {
        shop.change(stream, [Change::Set(due_ms)]);
    }
    settle(shop.alarms());
    assert!(files_with(&shop.disk, due_ms.to_string()).is_empty());
    keys.forget("alarm-gone").unwrap();
    keys.forget("alarm-back").unwrap();
    shop.change("alarm-back", [Change::Set(minute(2))]);
    settle(shop.alarms());
    shop.clock.advance(2 * MINUTE);
    settle(shop.alarms());
    assert_eq!(["alarm-gone", "alarm-back", "alarm-kept"].map(|stream| shop.rings(stream)), [0, 1, 1]);
    assert!(!keys.forget("alarm-gone").unwrap(), "it has got a new key");
}

#[test]
fn a_stream_that_is_forgotten_while_the_manager_decides_gets_no_timer() {
    let disk = SimDisk::new(1);
    let vault = Store::options().disk(&disk).keyring(Key::from_bytes([7; 32])).open("/vault").unwrap();
    let keys = SubjectKeys::open_by(&vault, |_, key| key.unwrap_or_default().to_owned()).unwrap();
    let shop = Shop::with(disk, "/data", options().keyring(keys.clone()), TopicConfig::default().encrypted());
    shop.change("alarm-1", [Change::Set(minute(1))]);
    let forgetting_keys = keys.clone();
    let next = move |alarm: &Alarm| {
        forgetting_keys.forget("alarm-1").unwrap();
        Some((alarm.due_ms?, Change::Rang))
    };
    settle(shop.events.aggregates().deadlines(NAME, Query::all(), next).unwrap());
    assert_eq!(shop.waiting_timers(), 0);
    assert!(!keys.contains("alarm-1").unwrap());
}

#[test]
fn a_deadline_that_its_event_does_not_end_is_listed_and_holds_up_no_other_stream() {
    let shop = Shop::new();
    let next = |alarm: &Alarm| {
        let event = alarm.name.clone().map_or(Change::Rang, Change::Named);
        Some((alarm.due_ms?, event))
    };
    shop.change("alarm-endless", [Change::Named("x".into()), Change::Set(minute(0))]);
    shop.change("alarm-1", [Change::Set(minute(0))]);
    let pool = shop.events.aggregates().deadlines(NAME, Query::all(), next).unwrap().start().unwrap();
    until(|| shop.rings("alarm-1") == 1 && shop.failure_at(OF_EVENTS).contains("alarm-endless"));
    assert_eq!(shop.events.version("alarm-endless").unwrap(), 2);
    shop.change("alarm-endless", [Change::Cancelled]);
    shop.retry_until(|| shop.failing().is_empty());
    pool.stop().unwrap();
}

#[test]
fn equal_deadlines_all_come_and_events_that_alternate_for_ever_are_refused() {
    let shop = Shop::new();
    shop.change("alarm-1", [Change::Cancelled]);
    let twice = |alarm: &Alarm| (alarm.rings < 2).then_some((minute(0), Change::Rang));
    settle(shop.events.aggregates().deadlines(NAME, Query::all(), twice).unwrap());
    assert_eq!(shop.rings("alarm-1"), 2);

    let alternate = |alarm: &Alarm| {
        let event = if alarm.due_ms.is_some() { Change::Cancelled } else { Change::Set(0) };
        Some((minute(0), event))
    };
    let endless = shop.events.aggregates().deadlines("endless", Query::all(), alternate).unwrap();
    assert_says(endless.catch_up(), "for ever");
}

#[test]
fn one_name_cannot_serve_both_kinds_of_deadlines() {
    let shop = Shop::new();
    assert_says(shop.alarms().on_deadline(|_, _| Ok(())), "has a function for deadlines already");
    let ordinary = shop.events.process_manager(NAME, Query::all(), |_, _| Ok(()));
    assert_says(ordinary.on_deadline(|_, _| Ok(())), DEADLINES);

    let shop = Shop::new();
    drop(shop.manager());
    assert!(matches!(alarms(&shop.events).unwrap_err().kind(), ErrorKind::TopicDiffers { .. }));
}

#[test]
fn concurrent_sets_only_the_number_of_threads() {
    let shop = Shop::new();
    shop.change("alarm-1", [Change::Set(minute(1))]);
    let manager = || shop.alarms().concurrent(2, |_| Err("this is not called".into()));
    settle(manager());
    shop.clock.advance(Duration::from_secs(60));
    settle(manager());
    assert_eq!(shop.rings("alarm-1"), 1);
}

#[test]
fn each_of_many_deadlines_at_one_time_costs_a_few_calls() {
    const RINGS: u32 = 100;
    let shop = Shop::new();
    shop.change("alarm-1", [Change::Cancelled]);
    let calls = Arc::new(AtomicU32::new(0));
    let counted = Arc::clone(&calls);
    let next = move |alarm: &Alarm| {
        counted.fetch_add(1, Ordering::Relaxed);
        (alarm.rings < RINGS).then_some((minute(0), Change::Rang))
    };
    settle(shop.events.aggregates().deadlines(NAME, Query::all(), next).unwrap());
    assert_eq!(shop.rings("alarm-1"), RINGS);
    assert!(calls.load(Ordering::Relaxed) < 10 * RINGS, "{calls:?} calls");
}

#[test]
fn an_erasure_of_many_streams_cancels_their_timers_with_as_many_syncs_as_that_of_a_few() {
    let syncs_of = |count: usize| {
        let shop = Shop::new();
        let streams = Vec::from_iter((0..count).map(|number| format!("alarm-{number}")));
        for stream in &streams {
            shop.change(stream, [Change::Set(minute(1))]);
        }
        settle(shop.alarms());
        let before = shop.disk.counts().syncs;
        shop.events.erase(streams.iter().map(String::as_str)).unwrap();
        let syncs = shop.disk.counts().syncs - before;
        assert_eq!(shop.waiting_timers(), 0);
        syncs
    };
    let [of_few, of_many] = [2, 100].map(syncs_of);
    assert!(of_many <= of_few + 20, "{of_few} syncs, and then {of_many}");
}

#[test]
fn deadlines_leave_their_topic_when_they_are_handled_and_never_before() {
    const WEEK: Duration = Duration::from_secs(7 * 86_400);
    for is_of_earlier_version in [false, true] {
        let shop = Shop::new();
        if is_of_earlier_version {
            shop.store.create_topic(DEADLINES, TopicConfig::keep_all().index_keys(true)).unwrap();
        }
        let stored_after_a_week = || {
            shop.clock.advance(WEEK);
            shop.store.run_retention_now().unwrap();
            shop.store.topic(DEADLINES).unwrap().partition(0).unwrap().range(..).unwrap().count()
        };
        for rings in [1, 2] {
            shop.change("alarm-1", [Change::Set(shop.events.now_ms() + MINUTE_MS)]);
            settle(shop.alarms());
            shop.clock.advance(MINUTE);
            shop.fire_deadlines();
            assert_eq!([stored_after_a_week(), stored_after_a_week()], [1, 1]);
            settle(shop.alarms());
            assert_eq!(shop.rings("alarm-1"), rings);
            assert_eq!(stored_after_a_week(), 0);
        }
    }
}

/// The manager of a release in which each alarm rings so many minutes early.
fn early_alarms(shop: &Shop, minutes: u32) -> ProcessManager {
    let next = move |alarm: &Alarm| Some((alarm.due_ms? - i64::from(minutes) * MINUTE_MS, Change::Rang));
    shop.events.aggregates().deadlines(NAME, Query::stream_prefix("alarm-"), next).unwrap().version(minutes)
}

#[test]
fn a_new_rule_reaches_the_streams_that_wait_also_after_a_rollback() {
    for run in RUNNERS {
        let shop = Shop::new();
        shop.change("alarm-1", [Change::Set(minute(5))]);
        run(early_alarms(&shop, 0));
        run(early_alarms(&shop, 4));
        shop.clock.advance(MINUTE);
        run(early_alarms(&shop, 4));
        assert_eq!(shop.rings("alarm-1"), 1);
        shop.change("alarm-2", [Change::Set(minute(5))]);
        run(early_alarms(&shop, 0));
        run(early_alarms(&shop, 4));
        assert_eq!([shop.rings("alarm-1"), shop.rings("alarm-2")], [1, 1]);
    }
}

#[test]
fn a_review_holds_up_no_deadline_and_no_timeout_and_is_not_repeated() {
    let shop = Shop::new();
    shop.change("alarm-old", [Change::Named("old".into())]);
    settle(early_alarms(&shop, 0));
    let (gate, reviews) = (Arc::new(std::sync::RwLock::new(())), Arc::new(AtomicU32::new(0)));
    let release = || {
        let (gate, reviews) = (Arc::clone(&gate), Arc::clone(&reviews));
        let next = move |alarm: &Alarm| {
            if alarm.name.is_some() {
                reviews.fetch_add(1, Ordering::SeqCst);
                drop(gate.read());
            }
            Some((alarm.due_ms?, Change::Rang))
        };
        shop.events.aggregates().deadlines(NAME, Query::stream_prefix("alarm-"), next).unwrap().version(1)
    };
    let closed = gate.write().unwrap();
    let pool = release().start().unwrap();
    shop.change("alarm-new", [Change::Set(minute(0))]);
    until(|| shop.rings("alarm-new") == 1);
    assert!(!pool.wait_caught_up(Duration::from_millis(1)).unwrap());
    drop(closed);
    wait_for(&pool);
    pool.stop().unwrap();
    settle(release());
    assert_eq!(reviews.load(Ordering::SeqCst), 1);
}

#[test]
fn the_events_of_a_failing_stream_do_not_fill_the_buffer_of_its_manager() {
    let shop = Shop::new();
    // Together they are larger than all that a manager keeps in memory.
    for _ in 0..160 {
        let unknown = Event::new("OfANewerRelease", vec![b' '; 512 << 10]);
        shop.events.append("alarm-bad", logstead::events::Expected::Any, [unknown]).unwrap();
    }
    shop.change("alarm-good", [Change::Set(minute(0))]);
    let _pool = shop.alarms().start().unwrap();
    until(|| shop.rings("alarm-good") == 1);
}

#[test]
fn a_new_manager_can_skip_the_history_but_not_its_own_backlog() {
    let shop = Shop::new();
    shop.place("order-1");
    assert_eq!(shop.manager().skip_history().catch_up().unwrap(), 0);
    shop.place("order-2");
    assert_eq!(shop.manager().skip_history().catch_up().unwrap(), 1);
    assert_eq!([shop.kinds("order-1").len(), shop.kinds("order-2").len()], [1, 2]);
}

#[test]
fn a_manager_that_skips_the_history_does_not_take_the_name_of_a_subscription() {
    let shop = Shop::new();
    shop.place("order-1");
    drop(shop.events.subscribe("mail", Query::kinds(["Paid"])).unwrap());
    let manager = shop.events.process_manager("mail", Query::kinds(["Other"]), |_, _| Ok(())).skip_history();
    assert!(manager.catch_up().unwrap_err().to_string().contains("choose another name"));
}

#[test]
fn a_release_with_a_narrower_query_drops_the_deadlines_of_other_streams_until_its_rollback() {
    for narrow in [Query::stream_prefix("alarm-n"), Query::kinds(["Named"])] {
        let shop = Shop::new();
        let run = |query: Query| {
            let next = |alarm: &Alarm| Some((alarm.due_ms?, Change::Rang));
            settle(shop.events.aggregates().deadlines(NAME, query, next).unwrap());
            // As after a restart, the name is free for another query.
            shop.events.set_subscription_position(NAME, shop.events.last_position().unwrap()).unwrap();
            [shop.rings("alarm-named"), shop.rings("alarm-other")]
        };
        shop.change("alarm-named", [Change::Named("early".into()), Change::Set(minute(1))]);
        shop.change("alarm-other", [Change::Set(minute(1))]);
        assert_eq!(run(Query::all()), [0, 0]);
        shop.clock.advance(MINUTE);
        assert_eq!(run(narrow), [1, 0]);
        assert_eq!(run(Query::all()), [1, 1]);
    }
}

/// The later events are merged into the second bad one, which waits behind the first.
#[test]
fn a_deadline_comes_although_the_events_that_have_held_up_its_stream_are_erased() {
    let shop = Shop::new();
    let pool = shop.alarms().start().unwrap();
    let bad = || Event::new("Set", "\"soon\"").tag("bad");
    shop.events.append("alarm-1", 0, [bad()]).unwrap();
    until(|| !shop.failing().is_empty());
    shop.events.append("alarm-1", 1, [bad(), Event::encode(&Change::Set(minute(60)))]).unwrap();
    shop.change("alarm-2", [Change::Set(minute(60))]);
    until(|| shop.waiting_timers() == 1);
    pool.stop().unwrap();
    shop.events.erase_tagged(["bad"]).unwrap();
    run_in_pool(shop.alarms());
    shop.clock.advance(60 * MINUTE);
    run_in_pool(shop.alarms());
    assert_eq!(shop.rings("alarm-1"), 1);
}
