//! An append wakes only the live feeds that it can concern, and no feed sleeps through one of its events.

use std::time::Duration;

use logstead::events::{Append, Event, EventType, Events, Expected, Query, RecordedEvent, Subscription};
use logstead::testing::{FaultKind, FaultOp, SimDisk};
use logstead::{Acks, ErrorKind, Record, Result, Store, header};
use serde::{Deserialize, Serialize};

use super::room::{Change, open_manual, open_threaded};
use crate::common::Caller;
use crate::tasks::{Task, run_all};

type Next = Option<Result<RecordedEvent>>;

/// Returns a task that sleeps until the subscription has an event.
fn asleep(subscription: Subscription) -> Task<impl Future<Output = Next> + use<>> {
    let mut subscription = subscription.into_async();
    let mut task = Task::new(async move { subscription.next().await });
    assert!(task.run().is_none());
    task
}

/// Returns a sleeping feed for each query, after an append of another stream.
fn feeds<const N: usize>(
    events: &Events,
    queries: [Query; N],
) -> [Task<impl Future<Output = Next> + use<N>>; N] {
    let mut feeds =
        queries.map(|query| asleep(events.follow(query, events.last_position().unwrap()).unwrap()));
    say(events, "lobby");
    assert!(feeds.iter_mut().all(|feed| feed.run().is_none()));
    feeds
}

fn say(events: &Events, stream: &str) -> i64 {
    events.append(stream, Expected::Any, [Event::new("said", "")]).unwrap().start
}

fn position(next: Option<Next>) -> i64 {
    next.expect("the feed was not woken").unwrap().unwrap().position()
}

fn produce(store: &Store, stream: &str, acks: Acks) -> Result<i64> {
    let topic = store.topic("hotel")?;
    let headers = [header("type", "said"), header("version", "1")];
    let record = Record::to(&topic).key(stream).value("").headers(&headers);
    Ok(topic.partition(0)?.append([record], None, acks)?.offsets.start)
}

#[test]
fn an_append_wakes_only_the_feeds_of_its_streams_and_tags() -> Result<()> {
    let (store, events) = open_manual(&SimDisk::new(1));
    let matching = [
        Query::stream("a"),
        Query::stream("b").with_kinds(["said"]),
        Query::tags(["red", "blue"]),
        Query::stream("c").or(Query::tags(["blue"])),
        Query::stream("c").or(Query::stream_prefix("a")),
        Query::stream(""),
    ];
    let matching = feeds(&events, matching);
    let mut others = feeds(&events, [Query::stream("c"), Query::stream("red"), Query::tags(["a"])]);

    let append = Append::new().to("a", 0, [Event::new("said", "")]).to("b", 0, [Event::new("said", "")]);
    let append = append.without_stream([Event::new("said", "").tag("blue").tag("red")]);
    let first = Events::open(&store, "hotel")?.commit(append)?.start;
    assert_eq!(matching.map(|mut feed| position(feed.run()) - first), [0, 1, 2, 2, 0, 2]);
    assert!(others.iter_mut().all(|feed| !feed.is_woken()));
    Ok(())
}

#[test]
fn a_feed_that_was_woken_sleeps_through_later_appends_of_others() {
    let (_store, events) = open_manual(&SimDisk::new(1));
    let [mut feed] = feeds(&events, [Query::stream("a").with_kinds(["left"])]);
    say(&events, "a");
    assert!(feed.is_woken() && feed.run().is_none());
    say(&events, "b");
    assert!(!feed.is_woken());
}

#[test]
fn a_feed_is_woken_by_the_commit_of_an_event_that_was_written_before_or_after_it_began() -> Result<()> {
    let (_store, events) = open_manual(&SimDisk::new(1));
    let [mut early] = feeds(&events, [Query::stream("a")]);
    let _appending = Task::pending(events.append_async("a", 0, [Event::new("said", "")]));
    assert!(early.run().is_none());
    let mut late = asleep(events.follow(Query::stream("a"), None)?);
    let after = say(&events, "b");
    assert_eq!([position(early.run()), position(late.run())], [after - 1; 2]);
    Ok(())
}

#[test]
fn the_records_of_a_producer_wake_a_feed() -> Result<()> {
    let (store, events) = open_manual(&SimDisk::new(1));
    let [mut first, mut second] = feeds(&events, [Query::stream("a"), Query::stream("b")]);
    let committed = produce(&store, "a", Acks::All)?;
    assert_eq!(position(first.run()), committed);

    let written = produce(&store, "b", Acks::Leader)?;
    assert!(second.run().is_none());
    say(&events, "c");
    assert_eq!(position(second.run()), written);
    Ok(())
}

#[test]
fn a_refused_append_hides_no_record_of_a_producer() -> Result<()> {
    let (store, events) = open_manual(&SimDisk::new(1));
    let [mut feed] = feeds(&events, [Query::stream("a")]);
    events.append("b", 0, [Event::new("said", vec![0; 20 << 20])]).unwrap_err();
    assert!(!feed.is_woken());
    let produced = produce(&store, "a", Acks::All)?;
    assert_eq!(position(feed.run()), produced);
    Ok(())
}

#[test]
fn a_late_tag_wakes_its_feed_and_typed_events_wake_no_other() -> Result<()> {
    let (_store, events) = open_manual(&SimDisk::new(1));
    let events = events.with_type::<Change>();
    let [mut tagged, mut other] = feeds(&events, [Query::tags(["day:7"]), Query::stream("b")]);
    events.append("a", 0, [Event::encode(&Change::Booked { day: 1 })])?;
    assert!(!tagged.is_woken());
    let untagged = events.append("a", 1, [Event::new("Booked", r#"{"day":7}"#)])?;
    assert_eq!(position(tagged.run()), untagged.start);
    assert!(!other.is_woken());
    Ok(())
}

#[test]
fn the_append_after_a_new_type_wakes_a_feed_for_the_tags_that_it_gives() -> Result<()> {
    let (_store, events) = open_manual(&SimDisk::new(1));
    let [mut feed] = feeds(&events, [Query::tags(["day:7"])]);
    let untagged = events.append("a", 0, [Event::new("Booked", r#"{"day":7}"#)])?;
    events.with_type::<Change>().append("a", 1, [Event::encode(&Change::Cleared)])?;
    assert_eq!(position(feed.run()), untagged.start);
    Ok(())
}

#[test]
fn an_event_that_another_type_can_tag_wakes_the_feeds_with_tags() -> Result<()> {
    #[derive(Serialize, Deserialize)]
    enum Older {
        Booked { day: u32 },
    }
    impl EventType for Older {}

    let (_store, events) = open_manual(&SimDisk::new(1));
    let events = events.with_type::<Change>().with_type::<Older>();
    let [mut feed] = feeds(&events, [Query::tags(["day:7"])]);
    events.append("a", 0, [Event::encode(&Older::Booked { day: 7 })])?;
    assert!(feed.is_woken());
    Ok(())
}

#[test]
fn a_feed_gets_the_next_event_after_an_erasure_and_after_a_recovery() -> Result<()> {
    let disk = SimDisk::new(1);
    let (store, events) = open_manual(&disk);
    let [mut erased, mut failed] = feeds(&events, [Query::stream("a"), Query::stream("b")]);
    events.erase(["lobby"])?;
    assert!(erased.run().is_none());
    let said = say(&events, "a");
    assert_eq!(position(erased.run()), said);

    assert!(failed.run().is_none());
    disk.fail_nth(FaultOp::SyncData, 1, FaultKind::Io, false);
    events.append("c", 0, [Event::new("lost", "")]).unwrap_err();
    assert!(failed.is_woken());
    store.recover("hotel", 0)?;
    assert!(failed.run().is_none());
    let said = say(&events, "b");
    assert_eq!(position(failed.run()), said);
    Ok(())
}

#[test]
fn a_close_and_a_deletion_end_a_sleeping_feed() -> Result<()> {
    let (store, events) = open_manual(&SimDisk::new(1));
    let [mut feed] = feeds(&events, [Query::stream("a")]);
    let mut blocking = events.follow(Query::stream("a"), None)?;
    let blocked = Caller::start(move || blocking.next().is_none());
    say(&events, "b");
    store.close()?;
    assert!(feed.run().unwrap().is_none() && blocked.finish());

    let (store, events) = open_manual(&SimDisk::new(1));
    let [mut feed] = feeds(&events, [Query::stream("a")]);
    store.delete_topic("hotel")?;
    assert!(matches!(feed.run().unwrap().unwrap().unwrap_err().kind(), ErrorKind::TopicDeleted { .. }));
    Ok(())
}

#[test]
fn a_feed_of_a_read_only_store_is_woken_by_the_writer() -> Result<()> {
    let disk = SimDisk::new(1);
    let (_store, events) = open_manual(&disk);
    let reader = Store::options().disk(&disk).open_read_only("/data")?;
    let feed = asleep(Events::open(&reader, "hotel")?.follow(Query::stream("a"), None)?);
    say(&events, "b");
    let said = say(&events, "a");
    assert_eq!(position(Some(feed.finish())), said);
    Ok(())
}

#[test]
fn a_progress_and_a_stored_position_pass_the_events_of_others() -> Result<()> {
    let (_store, events) = open_manual(&SimDisk::new(1));
    let watched = events.follow(Query::stream("a"), None)?;
    let progress = watched.progress();
    let mut watched = asleep(watched);
    let mut named = asleep(events.subscribe("mail", Query::stream("a"))?);
    for _ in 0..3 {
        let said = Some(say(&events, "b"));
        assert!(watched.run().is_none() && named.run().is_none());
        assert_eq!((progress.position(), events.subscription_position("mail")?), (said, said));
    }
    Ok(())
}

#[test]
fn a_feed_reads_few_of_the_events_that_it_has_slept_through() -> Result<()> {
    const EVENT_BYTES: usize = 1_000;
    const SLEPT_THROUGH: usize = 900;
    let disk = SimDisk::new(1);
    let (_store, events) = open_manual(&disk);
    let [mut feed] = feeds(&events, [Query::stream("a")]);
    for _ in 0..SLEPT_THROUGH {
        events.append("b", Expected::Any, [Event::new("said", [0; EVENT_BYTES])])?;
    }
    let said = say(&events, "a");
    // This brings the index up to date.
    events.version("a")?;
    let before = disk.counts().bytes_read;
    assert_eq!(position(feed.run()), said);
    let bytes = (disk.counts().bytes_read - before) as usize;
    assert!((1..SLEPT_THROUGH * EVENT_BYTES / 10).contains(&bytes), "{bytes}");
    Ok(())
}

#[test]
fn feeds_that_begin_beside_appends_and_a_producer_get_all_their_events() {
    const EVENTS: usize = 100;
    const STREAMS: [&str; 4] = ["a", "b", "c", "produced"];
    let (store, events) = open_threaded();
    // Each event gets a new feed, and a second one lasts.
    let follow = async |stream: &str| {
        let mut lasting = events.follow(Query::stream(stream), None).unwrap().into_async();
        let mut positions = Vec::new();
        while positions.len() < EVENTS {
            let mut new =
                events.follow(Query::stream(stream), positions.last().copied()).unwrap().into_async();
            positions.push(position(Some(new.next().await)));
            assert_eq!(Some(&position(Some(lasting.next().await))), positions.last());
        }
        positions
    };
    let write = |stream| match stream {
        "produced" => produce(&store, stream, Acks::Leader).unwrap(),
        _ => say(&events, stream),
    };
    std::thread::scope(|scope| {
        let write = &write;
        let writers =
            STREAMS.map(|stream| scope.spawn(move || Vec::from_iter((0..EVENTS).map(|_| write(stream)))));
        assert_eq!(run_all(STREAMS.map(follow)), writers.map(|writer| writer.join().unwrap()));
    });
}

#[test]
fn a_thread_that_waits_in_a_feed_is_woken_by_its_event() -> Result<()> {
    let (_store, events) = open_manual(&SimDisk::new(1));
    let mut feed = events.follow(Query::tags(["red"]), None)?;
    let waiting = Caller::start(move || feed.next_within(Duration::MAX));
    say(&events, "a");
    let tagged = events.append("a", 1, [Event::new("said", "").tag("red")])?;
    assert_eq!(waiting.finish()?.unwrap().position(), tagged.start);
    Ok(())
}
