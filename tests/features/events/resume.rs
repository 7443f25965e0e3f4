//! Subscriptions, views and snapshots after slow handlers, pauses, power cuts and a full disk, and their disk use.

use std::collections::BTreeMap;
use std::error::Error as StdError;
use std::time::Duration;

use logstead::clock::ManualClock;
use logstead::events::{Aggregate, Event, Events, Expected, Query, RecordedEvent, Subscription, View};
use logstead::testing::SimDisk;
use logstead::{Acks, CleanupPolicy, Durability, Offset, Record, Store, TopicConfig, header};

use crate::common::{Random, cases, manual, seed};

const DAY: Duration = Duration::from_secs(86_400);

fn clock() -> ManualClock {
    ManualClock::new(1_700_000_000_000)
}

fn open(disk: &SimDisk, clock: &ManualClock, config: TopicConfig) -> (Store, Events) {
    let store = crate::common::with_key(clock).disk(disk).open("/s").unwrap();
    let events = Events::open_with(&store, "e", crate::common::plain_by_default(config)).unwrap();
    (store, events)
}

fn add(events: &Events, stream: &str, data: impl Into<Vec<u8>>) {
    events.append(stream, Expected::Any, [Event::new("added", data)]).unwrap();
}

fn next(subscription: &mut Subscription) -> Option<Offset> {
    subscription.next_within(Duration::ZERO).unwrap().map(|event| event.position())
}

#[test]
fn a_slow_subscription_gets_each_event_once_and_repeats_only_the_last_after_a_kill() {
    let (disk, clock) = (SimDisk::new(1), clock());
    let (store, events) = open(&disk, &clock, TopicConfig::default());
    (0..5).for_each(|_| add(&events, "s", ""));
    let mut slow = events.subscribe("slow", Query::all()).unwrap();
    for position in 0..5 {
        assert_eq!(next(&mut slow), Some(position));
        let (_, killed) = open(&disk.kill(), &clock, TopicConfig::default());
        assert_eq!(next(&mut killed.subscribe("slow", Query::all()).unwrap()), Some(position));
        clock.advance(30 * DAY);
        store.maintain().unwrap();
    }
    assert_eq!(next(&mut slow), None);
}

#[test]
fn the_position_of_a_subscription_does_not_expire() {
    let clock = clock();
    let store =
        manual(&clock).offsets_retention(Duration::from_secs(60)).disk(&SimDisk::new(1)).open("/s").unwrap();
    let events = Events::open(&store, "e").unwrap();
    (0..2).for_each(|_| add(&events, "s", ""));
    for position in 0..2 {
        let mut monthly = events.subscribe("monthly", Query::all()).unwrap();
        assert_eq!(next(&mut monthly), Some(position));
        monthly.commit().unwrap();
        drop(monthly);
        for _ in 0..30 {
            clock.advance(DAY);
            store.maintain().unwrap();
        }
    }
}

#[test]
fn a_subscription_that_does_not_know_its_position_commits_nothing() {
    let (store, events) = open(&SimDisk::new(1), &clock(), TopicConfig::default());
    (0..3).for_each(|_| add(&events, "s", ""));
    let subscribe = || events.subscribe("mail", Query::all()).unwrap();
    let mut active = subscribe();
    while next(&mut active).is_some() {}
    let (mut unused, mut standby, mut woken) = (subscribe(), subscribe(), subscribe());
    assert_eq!(next(&mut standby), None);
    standby.commit().unwrap();
    drop(active);
    woken.waker().wake();
    assert_eq!(next(&mut woken), None);
    for subscription in [&mut unused, &mut standby, &mut woken] {
        subscription.commit().unwrap();
        assert_eq!(subscription.progress().position(), None);
    }
    drop((unused, standby, woken));
    assert_eq!(store.group("mail").committed().unwrap()[0].1.offset, 3);
}

/// The data of all events of a stream, one after the other.
#[derive(Clone, Debug, Default, PartialEq)]
struct Joined {
    data: Vec<u8>,
    /// How many events were applied after the snapshot.
    applied: usize,
}

impl Aggregate for Joined {
    type Event = Vec<u8>;

    fn apply(&mut self, data: &Vec<u8>) {
        self.data.extend(data);
        self.applied += 1;
    }

    fn encode(data: &Vec<u8>) -> Event {
        Event::new("added", data.clone())
    }

    fn decode(event: &RecordedEvent) -> Result<Vec<u8>, Box<dyn StdError + Send + Sync>> {
        Ok(event.data().to_vec())
    }

    fn save(&self) -> Option<Vec<u8>> {
        Some(self.data.clone())
    }

    fn load(snapshot: &[u8]) -> Option<Joined> {
        Some(Joined { data: snapshot.to_vec(), applied: 0 })
    }
}

fn load(events: &Events) -> Joined {
    Joined::clone(&events.aggregates::<Joined>().snapshots("joined", 1).unwrap().load("s").unwrap())
}

/// The same as a view. An event without data deletes the row.
fn joined(events: &Events, name: &str) -> View {
    let view = events.view(name, Query::all(), |event, rows| {
        let row = [rows.get(event.stream())?.unwrap_or_default(), event.data()].concat();
        if event.data().is_empty() {
            rows.delete(event.stream())
        } else {
            rows.put(event.stream(), row)
        }
        Ok(())
    });
    view.unwrap()
}

#[test]
fn a_snapshot_of_events_that_a_power_cut_took_is_not_used() {
    let (disk, clock) = (SimDisk::new(1), clock());
    let config = || TopicConfig::default().durability(Durability::PageCache);
    let (store, events) = open(&disk, &clock, config());
    add(&events, "s", "lost");
    assert_eq!(load(&events).data, b"lost");
    // This syncs the snapshot, and not the event.
    store.compact_now("e.snapshots").unwrap();
    let mut losses = 0;
    for cut in 0..10 {
        let (_, events) = open(&disk.crash(cut), &clock, config());
        let is_lost = events.version("s").unwrap() == 0;
        losses += usize::from(is_lost);
        add(&events, "s", "new");
        assert_eq!(load(&events).data, if is_lost { &b"new"[..] } else { b"lostnew" });
    }
    assert!(losses > 0);
}

#[test]
fn a_snapshot_of_an_earlier_version_is_replaced_once() {
    let (store, events) = open(&SimDisk::new(1), &clock(), TopicConfig::default());
    add(&events, "s", "a");
    events.aggregates::<Joined>().snapshots("joined", 1).unwrap();
    let (topic, headers) =
        (store.topic("e.snapshots").unwrap(), [header("version", "1"), header("next", "1")]);
    let snapshot = Record::to(&topic).key("s\0joined").value("old").headers(&headers);
    topic.partition(0).unwrap().append([snapshot], None, Acks::All).unwrap();
    assert_eq!(load(&events), Joined { data: b"a".to_vec(), applied: 1 });
    assert_eq!(load(&events), Joined { data: b"a".to_vec(), applied: 0 });
}

#[test]
fn rows_and_snapshots_can_be_larger_than_any_event() {
    for config in [TopicConfig::default(), TopicConfig::default().encrypted()] {
        let (_, events) = open(&SimDisk::in_memory(), &clock(), config);
        let live = joined(&events, "live");
        for _ in 0..2 {
            add(&events, "s", vec![1; 600_000]);
            live.update().unwrap();
        }
        for view in [live, joined(&events, "rebuilt")] {
            view.update().unwrap();
            assert_eq!(view.get("s").unwrap().unwrap().len(), 1_200_000);
        }
        assert_eq!([load(&events).applied, load(&events).applied], [2, 0]);
    }
}

#[test]
fn views_give_the_same_values_with_and_without_free_space() {
    let mut random = Random(seed());
    for config in [TopicConfig::default(), TopicConfig::default().encrypted()] {
        let (disk, clock) = (SimDisk::new(1), clock());
        let (store, events) = open(&disk, &clock, config.clone());
        let views = [joined(&events, "v"), joined(&events, "v")];
        let mut model: BTreeMap<String, Vec<u8>> = BTreeMap::new();
        let mut refused = 0;
        for step in 0..200 {
            disk.set_capacity(None);
            let stream = format!("s{}", random.below(4));
            let data = if random.below(5) == 0 { Vec::new() } else { vec![step] };
            match data.is_empty() {
                true => drop(model.remove(&stream)),
                false => model.entry(stream.clone()).or_default().push(step),
            }
            add(&events, &stream, data);
            let is_full = random.below(3) > 0;
            disk.set_capacity(is_full.then_some(0));
            let (view, key) = (&views[random.below(2) as usize], format!("s{}", random.below(4)));
            match random.below(3) {
                0 => assert_eq!(view.get(&key).unwrap().as_ref(), model.get(&key)),
                1 => assert_eq!(view.all().unwrap(), model),
                _ => {
                    refused +=
                        usize::from(view.update().inspect_err(|error| assert!(is_full, "{error}")).is_err())
                }
            }
        }
        assert!(refused > 0);
        disk.set_capacity(None);
        views[0].update().unwrap();
        store.close().unwrap();
        let reader = crate::common::with_key(&clock).disk(&disk).open_read_only("/s").unwrap();
        assert_eq!(joined(&Events::open_with(&reader, "e", config).unwrap(), "v").all().unwrap(), model);
    }
}

#[test]
fn views_and_snapshots_are_as_large_after_ten_times_the_history() {
    let (store, events) = open(&SimDisk::in_memory(), &clock(), TopicConfig::default());
    // Earlier versions created the topics of views like this.
    let earlier = TopicConfig::default().cleanup_policy(CleanupPolicy::COMPACT).index_keys(true);
    store
        .create_topic(
            "e.view.old",
            crate::common::plain_by_default(
                earlier.durability(Durability::PageCache).segment_bytes(64 << 20),
            ),
        )
        .unwrap();
    let views = [joined(&events, "old"), joined(&events, "new")];
    let aggregates = events.aggregates::<Joined>().snapshots("joined", 1).unwrap();
    add(&events, "s", vec![1; 100_000]);
    let mut sizes = Vec::new();
    for _ in 0..120 {
        add(&events, "s", "x");
        aggregates.load("s").unwrap();
        views.iter().for_each(|view| view.update().unwrap());
        sizes.push(store.stats().total().bytes);
        (0..3).for_each(|_| store.maintain().map(drop).unwrap());
    }
    let (early, all) = (sizes[..12].iter().max().unwrap(), sizes.iter().max().unwrap());
    assert!(*all <= 2 * early, "{early} {all}");
    assert!(views.iter().all(|view| view.get("s").unwrap().unwrap().len() == 100_120));
}

#[test]
fn deleted_rows_do_not_make_a_view_grow() {
    let (store, events) = open(&SimDisk::in_memory(), &clock(), TopicConfig::default());
    let queue = events.view("queue", Query::all(), |event, rows| {
        let key = |position: Offset| format!("{position:50000}");
        rows.put(key(event.position()), "waiting");
        rows.delete(key(event.position() - 1));
        Ok(())
    });
    let (queue, mut largest) = (queue.unwrap(), 0);
    for _ in 0..100 {
        add(&events, "s", "");
        queue.update().unwrap();
        largest = largest.max(store.stats().total().bytes);
        store.maintain().unwrap();
    }
    assert!(largest < 3 << 20, "{largest}");
    assert_eq!(queue.all().unwrap().len(), 1);
}

#[test]
fn a_slow_view_keeps_its_progress_when_it_is_interrupted() {
    let clock = clock();
    let (_, events) = open(&SimDisk::new(1), &clock, TopicConfig::default());
    (0..3).for_each(|_| add(&events, "s", ""));
    for first in 0..3 {
        let clock = clock.clone();
        let view = events.view("slow", Query::all(), move |event, rows| {
            if event.position() != first {
                return Err("interrupted".into());
            }
            clock.advance(Duration::from_secs(1));
            rows.put("last", first.to_string());
            Ok(())
        });
        assert_eq!(view.unwrap().update().is_ok(), first == 2);
    }
}

#[test]
fn all_rows_of_a_view_include_no_deleted_one_while_it_is_compacted() {
    let (store, events) = open(&SimDisk::in_memory(), &clock(), TopicConfig::default());
    let ring = events.view("ring", Query::all(), |event, rows| {
        rows.put(event.position().to_string(), event.data());
        rows.delete((event.position() - 8).to_string());
        Ok(())
    });
    let ring = ring.unwrap();
    let step = || {
        add(&events, "s", vec![1; 100_000]);
        ring.update().unwrap();
        store.compact_now("e.view.ring").unwrap();
    };
    (0..8).for_each(|_| step());
    std::thread::scope(|scope| {
        let writer = scope.spawn(|| (0..cases(10, 300)).for_each(|_| step()));
        while !writer.is_finished() {
            assert_eq!(ring.all().unwrap().len(), 8);
        }
    });
}
