//! Appends, commands and subscriptions in async tasks.

use std::future::poll_fn;
use std::pin::Pin;
use std::time::Duration;

use futures_core::Stream;
use logstead::events::{Event, Events, Expected, Query};
use logstead::testing::{FaultKind, FaultOp, SimDisk};
use logstead::{Durability, Error, ErrorKind, TopicConfig};

use super::room::{Room, book, open_manual, open_threaded};
use crate::tasks::{Task, block_on, poll_and_drop, run_all};

fn happened() -> [Event; 1] {
    [Event::new("happened", "")]
}

fn sent<T: Send>(future: T) -> T {
    future
}

#[test]
fn no_task_syncs_and_one_sync_completes_them_all() {
    let disk = SimDisk::new(1);
    let (store, events) = open_manual(&disk);
    let rooms = events.aggregates::<Room>();
    events.append("first", 0, happened()).unwrap();
    let before = disk.counts().syncs;
    let append = |expected| Task::pending(sent(events.append_async("a", expected, happened())));
    let mut appends = Vec::from_iter((0..50).map(|_| append(Expected::Any)));
    let mut late = append(0.into());
    let mut command = Task::pending(sent(rooms.command("room").once("r").run(book(1))));
    assert_eq!((disk.counts().syncs, events.last_position().unwrap()), (before, Some(0)));

    store.maintain().unwrap();
    assert!(appends.iter_mut().map(|append| append.run().unwrap().unwrap().start).eq(1..=50));
    assert!(late.run().unwrap().unwrap_err().is_conflict());
    assert_eq!(command.run().unwrap().unwrap().positions(), 51..52);
    assert_eq!(open_manual(&disk.crash(1)).1.last_position().unwrap(), Some(51));
}

/// If it waited for a moment without uncommitted events, steady appends through the other handle would starve it.
#[test]
fn an_append_does_not_wait_for_the_commit_of_a_handle_that_was_opened_separately() {
    let disk = SimDisk::new(1);
    let (store, events) = open_manual(&disk);
    let other = Events::open(&store, events.name()).unwrap();
    let mut first = Task::pending(events.append_async("a", 0, happened()));
    let mut second = Task::pending(other.append_async("a", 1, happened()));
    let mut third = Task::pending(events.append_async("b", 0, happened()));
    let mut late = Task::pending(other.append_async("b", 0, happened()));

    store.maintain().unwrap();
    assert_eq!(first.run().unwrap().unwrap(), 0..1);
    assert_eq!(second.run().expect("it was written before the commit").unwrap(), 1..2);
    assert_eq!(third.run().unwrap().unwrap(), 2..3);
    assert!(late.run().unwrap().unwrap_err().is_conflict());
}

#[test]
fn a_dropped_append_is_committed_if_it_was_polled_and_never_otherwise() {
    let (_store, events) = open_threaded();
    drop(events.append_async("a", 0, [Event::new("never", "")]));
    poll_and_drop(events.append_async("a", 0, happened()));
    let mut feed = events.follow(Query::all(), None).unwrap().into_async();
    assert_eq!(block_on(feed.next()).unwrap().unwrap().kind(), "happened");
    assert_eq!(block_on(events.append_async("a", 1, happened())).unwrap(), 1..2);
}

#[test]
fn a_waiting_task_is_woken_by_a_failed_sync_a_deleted_topic_and_a_closed_store() {
    for end in ["failure", "deletion", "close"] {
        let disk = SimDisk::new(1);
        let (store, events) = open_manual(&disk);
        let mut feed = events.follow(Query::kinds(["other"]), None).unwrap().into_async();
        let (mut appended, mut followed) = (None, None);
        let tasks: [Pin<Box<dyn Future<Output = ()>>>; 3] = [
            Box::pin(async { appended = Some(events.append_async("a", 0, happened()).await) }),
            Box::pin(async { followed = if end == "failure" { None } else { feed.next().await } }),
            Box::pin(async {
                match end {
                    "failure" => {
                        disk.fail_nth(FaultOp::SyncData, 1, FaultKind::Io, false);
                        assert!(store.maintain().is_err());
                    }
                    "deletion" => store.delete_topic("hotel").unwrap(),
                    _ => store.clone().close().unwrap(),
                }
            }),
        ];
        run_all(tasks);
        let (appended, followed) = (appended.unwrap(), followed.transpose());
        match end {
            "failure" => assert!(matches!(appended.unwrap_err().kind(), ErrorKind::Poisoned { .. })),
            "deletion" => assert!(matches!(followed.unwrap_err().kind(), ErrorKind::TopicDeleted { .. })),
            _ => assert!(appended.is_ok() && followed.unwrap().is_none()),
        }
    }
}

#[test]
fn feeds_and_appends_share_one_thread_and_no_feed_misses_an_event() {
    let (_store, events) = open_threaded();
    let events = &events;
    let task = |number: u64| async move {
        if number % 2 == 1 {
            for version in 0..5 {
                let stream = format!("{}-{number}", if number % 4 == 1 { "room" } else { "other" });
                events.append_async(stream, version, happened()).await.unwrap();
            }
            return Vec::new();
        }
        let mut feed = events.follow(Query::stream_prefix("room-"), None).unwrap().into_async();
        let mut positions = Vec::new();
        while positions.len() < 50 {
            positions
                .push(poll_fn(|cx| Pin::new(&mut feed).poll_next(cx)).await.unwrap().unwrap().position());
        }
        feed.waker().wake();
        assert!(sent(feed.next()).await.is_none());
        positions
    };
    let seen = run_all((0..40).map(task));
    let stored = events.read(&Query::stream_prefix("room-"), ..).unwrap();
    let stored: Vec<_> = stored.map(|event| event.unwrap().position()).collect();
    assert!(seen.iter().step_by(2).all(|positions| *positions == stored));
}

#[test]
fn an_awaited_subscription_stores_its_position_and_another_one_takes_over() {
    let disk = SimDisk::new(1);
    let (store, events) = open_manual(&disk);
    events.append("a", 0, ["one", "skipped", "two", "three"].map(|kind| Event::new(kind, ""))).unwrap();
    let subscribe = || events.subscribe("mail", Query::kinds(["one", "two", "three"])).unwrap().into_async();
    let (mut first, mut standby) = (subscribe(), subscribe());
    assert_eq!(block_on(first.next()).unwrap().unwrap().kind(), "one");
    assert_eq!(block_on(first.next()).unwrap().unwrap().kind(), "two");
    assert_eq!(first.progress().position(), Some(1));
    {
        let mut commit = Task::pending(sent(first.commit()));
        store.maintain().unwrap();
        commit.run().unwrap().unwrap();
    }
    assert_eq!(open_manual(&disk.crash(1)).1.subscription_position("mail").unwrap(), Some(2));
    let tasks: [Pin<Box<dyn Future<Output = ()>>>; 2] = [
        Box::pin(async { assert_eq!(standby.next().await.unwrap().unwrap().kind(), "three") }),
        Box::pin(async { drop(first) }),
    ];
    run_all(tasks);
}

#[test]
fn a_waiting_subscription_gets_its_event_behind_thousands_of_others() {
    let (_store, events) = open_manual(&SimDisk::new(1));
    let mut feed = events.follow(Query::kinds(["rare"]), None).unwrap().into_async();
    let mut next = Task::pending(feed.next());
    events.append("a", 0, vec![Event::new("usual", ""); 2_000]).unwrap();
    events.append("b", 0, [Event::new("rare", "")]).unwrap();
    assert_eq!(next.run().unwrap().unwrap().unwrap().position(), 2_000);
}

#[test]
fn a_waiting_transactional_subscription_is_woken_by_its_events() {
    let (_store, events) = open_threaded();
    let mut saga = events.subscribe("saga", Query::all()).unwrap().into_async();
    let one = Task::pending(saga.next_transactional(|_, _| Ok::<_, Error>(())));
    events.append("a", 0, happened()).unwrap();
    assert!(one.finish().unwrap());
    let batch = Task::pending(saga.next_batch_transactional(5, |_, _| Ok::<_, Error>(())));
    events.append("a", 1, vec![Event::new("happened", ""); 2]).unwrap();
    assert_eq!(batch.finish().unwrap(), 2);
    assert_eq!(events.subscription_position("saga").unwrap(), Some(2));
}

#[test]
fn an_awaited_append_to_a_page_cache_topic_causes_no_sync() {
    let disk = SimDisk::new(1);
    let (store, _) = open_manual(&disk);
    // Without `flush.ms` the maintenance would not look at this topic.
    let config =
        TopicConfig::default().durability(Durability::PageCache).flush_interval(Duration::from_secs(1));
    let events = Events::open_with(&store, "cached", config).unwrap();
    events.append("a", 0, happened()).unwrap();
    store.maintain().unwrap();
    let before = disk.counts().syncs;
    let appended = poll_and_drop(events.append_async("a", 1, happened()));
    assert_eq!(appended.unwrap().unwrap(), 1..2);
    store.maintain().unwrap();
    assert_eq!(disk.counts().syncs, before);
}
