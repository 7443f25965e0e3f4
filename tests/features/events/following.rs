//! Subscriptions with a backlog: they stop, let other tasks run, and commit several events at once.

use std::time::Duration;

use logstead::events::{Event, Events, Query, RecordedEvent};
use logstead::testing::SimDisk;
use logstead::{Error, ErrorKind, IsolationLevel, Record, Result, Store, TopicConfig, Transaction};

use super::room::{Failure, open_manual, open_threaded};
use crate::common::{Caller, Random, seed};
use crate::tasks::{block_on, drop_after, poll_and_drop};

fn with_backlog((store, events): (Store, Events), count: usize) -> (Store, Events) {
    store.create_topic("out", TopicConfig::keep_all()).unwrap();
    events.append("s", 0, vec![Event::new("happened", ""); count]).unwrap();
    (store, events)
}

fn copy(events: &[RecordedEvent], txn: &Transaction) -> Result<()> {
    events.iter().try_for_each(|event| txn.send(Record::to("out").value(&[event.position() as u8])).map(drop))
}

fn copied(store: &Store) -> Vec<u8> {
    let out =
        store.topic("out").unwrap().partition(0).unwrap().isolation_level(IsolationLevel::ReadCommitted);
    let values =
        |records: logstead::Records| Vec::from_iter(records.iter().map(|record| record.value().unwrap()[0]));
    out.scan(0).map(Result::unwrap).flat_map(values).collect()
}

#[test]
fn a_waker_stops_a_subscription_after_the_event_in_hand_and_no_event_is_lost() {
    let (_store, events) = with_backlog(open_manual(&SimDisk::new(1)), 10);
    let mut saga = events.subscribe("saga", Query::all()).unwrap();
    let waker = saga.waker();
    assert_eq!(saga.by_ref().inspect(|_| waker.wake()).count(), 1);
    let stop = |_: &RecordedEvent, _: &Transaction| {
        waker.wake();
        Ok::<_, Error>(())
    };
    assert_eq!([(); 2].map(|()| saga.next_transactional(Duration::MAX, stop).unwrap()), [true, false]);
    let mut saga = saga.into_async();
    assert_eq!(block_on(saga.next()).unwrap().unwrap().position(), 2);
    waker.wake();
    assert!(block_on(saga.next()).is_none());
    drop(saga);
    assert_eq!(events.subscription_position("saga").unwrap(), Some(2));
}

#[test]
fn an_awaited_subscription_lets_other_tasks_run_during_a_backlog() {
    let (_store, events) = with_backlog(open_manual(&SimDisk::new(1)), 200);
    let mut feed = events.follow(Query::all(), None).unwrap().into_async();
    let polls = Vec::from_iter((0..100).map(|_| poll_and_drop(feed.next()).flatten()));
    assert!(polls.split(Option::is_none).all(|in_a_row| (1..=32).contains(&in_a_row.len())));
    let next = polls.iter().flatten().count() as i64;
    // The task wakes itself.
    assert!((next..200).all(|position| block_on(feed.next()).unwrap().unwrap().position() == position));
}

#[test]
fn a_batch_of_events_is_committed_with_its_position_or_comes_again() {
    let disk = SimDisk::new(1);
    let (_store, events) = with_backlog(open_manual(&disk), 10);
    let mut saga = events.subscribe("saga", Query::all()).unwrap();
    assert_eq!(saga.next_batch_transactional(4, Duration::ZERO, copy).unwrap(), 4);
    let fails =
        |events: &[RecordedEvent], txn: &Transaction| Err(Failure::from(format!("{:?}", copy(events, txn))));
    assert!(saga.next_batch_transactional(4, Duration::ZERO, fails).is_err());
    assert_eq!(saga.next_batch_transactional(3, Duration::ZERO, copy).unwrap(), 3);

    let (store, events) = open_manual(&disk.crash(1));
    let mut saga = events.subscribe("saga", Query::all()).unwrap();
    assert_eq!([(); 2].map(|()| saga.next_batch_transactional(4, Duration::ZERO, copy).unwrap()), [3, 0]);
    assert_eq!(copied(&store), Vec::from_iter(0..10));
}

#[test]
fn each_event_takes_effect_once_whichever_awaited_transactions_are_dropped() {
    let (store, events) = with_backlog(open_threaded(), 60);
    let mut saga = events.subscribe("saga", Query::all()).unwrap().into_async();
    fn sent<T: Send>(future: T) -> T {
        future
    }
    while saga.progress().position() != Some(59) {
        drop(poll_and_drop(sent(saga.next_batch_transactional(3, copy))));
        if saga.progress().position().is_none_or(|position| position < 50) {
            assert!(
                block_on(saga.next_transactional(|event, txn| copy(std::slice::from_ref(event), txn)))
                    .unwrap()
            );
        }
    }
    assert_eq!(copied(&store), Vec::from_iter(0..60));
    assert_eq!(events.subscription_position("saga").unwrap(), Some(59));
}

#[test]
fn each_event_takes_effect_once_at_whichever_poll_a_future_or_its_subscription_is_dropped() {
    let ((store, events), mut random) = (with_backlog(open_threaded(), 250), Random(seed()));
    let subscribe = || events.subscribe("saga", Query::all()).unwrap().into_async();
    let (mut saga, mut feed) = (subscribe(), events.follow(Query::all(), None).unwrap().into_async());
    let mut followed = Vec::new();
    for _ in 0..100 {
        let polls = random.below(3);
        followed.extend(drop_after(polls, feed.next()).map(|event| event.unwrap().unwrap().position()));
        match random.below(7) {
            0 | 1 => _ = drop_after(polls, saga.next_batch_transactional(2, copy)).transpose().unwrap(),
            2 | 3 => {
                let one = saga.next_transactional(|event, txn| copy(std::slice::from_ref(event), txn));
                drop_after(polls, one).transpose().unwrap();
            }
            4 => _ = drop_after(polls, saga.commit()).transpose().unwrap(),
            5 => {
                drop(saga);
                saga = subscribe();
            }
            _ => {
                let position = events.subscription_position("saga").unwrap();
                block_on(saga.commit()).unwrap();
                assert_eq!(position, copied(&store).last().map(|last| i64::from(*last)));
            }
        }
    }
    block_on(saga.commit()).unwrap();
    let last = events.subscription_position("saga").unwrap().unwrap();
    assert_eq!(copied(&store), Vec::from_iter(0..=last as u8));
    assert_eq!(followed, Vec::from_iter(0..followed.len() as i64));
}

#[test]
fn a_thread_that_waits_for_the_progress_of_a_subscription_is_woken_by_it_and_by_its_end() {
    let (_store, events) = with_backlog(open_manual(&SimDisk::new(1)), 2);
    let mut feed = events.follow(Query::all(), None).unwrap();
    let progress = feed.progress();
    let wait_for = |position| {
        let progress = progress.clone();
        Caller::start(move || progress.wait_for(position, Duration::MAX))
    };
    let handled = wait_for(0);
    assert_eq!(feed.by_ref().take(2).count(), 2);
    assert!(handled.finish().unwrap());
    let never_handled = wait_for(1);
    drop(feed);
    assert!(matches!(never_handled.finish().unwrap_err().kind(), ErrorKind::Closed));
}
