//! Whatever remembers something of a log notices its recovery: it continues rightly, or says what to do.
//!
//! Each record has one letter. In most tests "ab" is synced, a recovery drops "cde", and "WXYZ" gets their offsets.

use std::error::Error as StdError;
use std::fmt::Debug;
use std::sync::{Arc, Mutex};
use std::time::Duration;

use logstead::archive::{Archive, ArchiveConfig, Directory, Restore};
use logstead::clock::ManualClock;
use logstead::encryption::{Keyring, SubjectKeys};
use logstead::events::{Aggregate, Event, Events, Expected, Query, RecordedEvent, Subscription, View};
use logstead::pool::{Job, Jobs, PoolConfig, Received};
use logstead::reading::SharedRecord;
use logstead::stream::{AppConfig, Builder};
use logstead::testing::{FaultKind, FaultOp, SimDisk};
use logstead::{
    Acks, Consumer, Durability, Error, ErrorKind, Offset, Partition, Producer, ProducerConfig, Record,
    RecordRef, Result, Store, StoreOptions, TopicConfig,
};

use crate::common::{Caller, manual};
use crate::waiting::{PATIENCE, until};

const LINGER: Duration = Duration::from_millis(100);
const HOUR: Duration = Duration::from_secs(3_600);

/// A store with the topic `t`.
#[derive(Clone)]
struct Site {
    disk: SimDisk,
    clock: ManualClock,
    options: StoreOptions,
    store: Store,
    events: Option<Events>,
}

fn page_cache() -> TopicConfig {
    TopicConfig::default().durability(Durability::PageCache)
}

impl Site {
    fn without_topic() -> Site {
        let disk = SimDisk::new(1);
        let clock = ManualClock::new(1_700_000_000_000);
        // A journal could bring the records back.
        let options = crate::common::with_key(&clock).disk(&disk).journal(false);
        let store = options.clone().open("/store").unwrap();
        Site { disk, clock, options, store, events: None }
    }

    fn empty(config: TopicConfig) -> Site {
        let site = Site::without_topic();
        site.store.create_topic("t", crate::common::plain_by_default(config)).unwrap();
        site
    }

    fn with_records() -> Site {
        Site::empty(page_cache().index_keys(true)).filled()
    }

    fn with_events() -> (Site, Events) {
        let site = Site::without_topic();
        let events =
            Events::open_with(&site.store, "t", crate::common::plain_by_default(page_cache())).unwrap();
        (Site { events: Some(events.clone()), ..site }.filled(), events)
    }

    fn filled(self) -> Site {
        self.append("ab");
        self.store.sync().unwrap();
        self.append("cde");
        self
    }

    fn partition(&self) -> Partition {
        self.store.topic("t").unwrap().partition(0).unwrap()
    }

    fn append(&self, letters: &str) {
        for letter in letters.as_bytes().chunks(1) {
            if let Some(events) = &self.events {
                events.append("k", Expected::Any, [Event::new("letter", letter)]).unwrap();
            } else {
                self.partition().append([record(letter)], None, Acks::All).unwrap();
            }
        }
    }

    fn drop_unsynced(&self, topic: &str) {
        self.disk.fail_nth(FaultOp::SyncData, 1, FaultKind::Io, false);
        self.store.topic(topic).unwrap().sync().unwrap_err();
        self.store.recover(topic, 0).unwrap();
    }

    /// The second recovery drops nothing, and must not hide the first.
    fn replace_unsynced(&self) {
        self.drop_unsynced("t");
        self.append("WXYZ");
        self.store.recover("t", 0).unwrap();
        assert_eq!(self.stored(), "abWXYZ");
    }

    fn stored(&self) -> String {
        stored_in(&self.store)
    }

    fn named_producer(&self) -> Producer {
        let config = ProducerConfig::default().producer_name("import").linger(LINGER);
        self.store.producer_with(config).unwrap()
    }

    fn member(&self) -> Consumer {
        let mut consumer = self.store.group("g").from_beginning().consumer().unwrap();
        consumer.subscribe(["t"]).unwrap();
        consumer
    }

    fn committed(&self) -> Offset {
        self.store.group("g").committed().unwrap()[0].1.offset
    }
}

fn record(letter: &(impl AsRef<[u8]> + ?Sized)) -> Record<'_> {
    Record::to("t").key("k").value(letter)
}

fn letter(record: RecordRef<'_>) -> char {
    record.value().unwrap()[0].into()
}

fn letters(records: impl Iterator<Item = Result<SharedRecord>>) -> String {
    records.map(|record| letter(record.unwrap().record())).collect()
}

fn stored_in(store: &Store) -> String {
    letters(store.topic("t").unwrap().partition(0).unwrap().range(..).unwrap())
}

#[track_caller]
fn told(result: Result<impl Debug>, advice: &str) {
    let error = result.unwrap_err().to_string();
    assert!(error.contains(advice), "{error}");
}

// ───────── writers

fn send(producer: &Producer, letter: &str) -> Result<()> {
    producer.send(record(letter))?.wait().map(drop)
}

/// Returns a named producer whose "a" is synced, and whose "b" is not.
fn importing(config: TopicConfig) -> (Site, Producer) {
    let site = Site::empty(config);
    let producer = site.named_producer();
    send(&producer, "a").unwrap();
    site.store.sync().unwrap();
    producer.send(record("b")).unwrap();
    // The batch is appended after its linger time. Waiting for it would sync it.
    site.clock.advance(LINGER);
    site.store.maintain().unwrap();
    until(|| site.partition().try_log_end_offset().unwrap() == 2);
    (site, producer)
}

#[test]
fn a_named_producer_stores_nothing_after_a_dropped_record() {
    let (site, producer) = importing(page_cache());
    site.drop_unsynced("t");
    site.append("W");
    told(send(&producer, "c"), "open the producer again");
    let producer = site.named_producer();
    assert_eq!(producer.last_offset("t", 0).unwrap(), Some(0));
    send(&producer, "b").unwrap();
    assert_eq!(site.stored(), "aWb");
}

#[test]
fn a_named_producer_stores_nothing_after_a_batch_that_was_never_committed() {
    let (site, producer) = importing(TopicConfig::default());
    site.drop_unsynced("t");
    assert!(matches!(send(&producer, "c").unwrap_err().kind(), ErrorKind::Poisoned { .. }));
    assert_eq!(producer.last_offset("t", 0).unwrap(), Some(0));
    assert_eq!(site.stored(), "a");
}

#[test]
fn a_failed_flush_does_not_let_a_named_producer_leave_a_gap() {
    let (site, producer) = importing(TopicConfig::default());
    site.drop_unsynced("t");
    producer.flush().unwrap_err();
    told(send(&producer, "c"), "open the producer again");
}

#[test]
fn a_named_producer_goes_on_after_last_offset_even_if_it_has_lost_all() {
    let site = Site::empty(page_cache());
    let producer = site.named_producer();
    for (letter, last_offset) in [("a", None), ("b", Some(0))] {
        send(&producer, letter).unwrap();
        site.drop_unsynced("t");
        assert_eq!(producer.last_offset("t", 0).unwrap(), last_offset);
        send(&producer, letter).unwrap();
        site.store.sync().unwrap();
    }
    assert_eq!(site.stored(), "ab");
}

#[test]
fn a_named_producer_goes_on_if_only_records_of_others_were_dropped() {
    let (site, producer) = importing(page_cache());
    site.store.sync().unwrap();
    site.append("W");
    site.drop_unsynced("t");
    send(&producer, "c").unwrap();
    assert_eq!(site.stored(), "abc");
}

#[test]
fn a_record_that_was_sent_before_last_offset_does_not_follow_a_gap() {
    let (site, producer) = importing(page_cache());
    let lingering = producer.send(record("c")).unwrap();
    // Unlike `Topic::sync`, saving a position syncs the partition without the record that lingers.
    let mut consumer = site.store.consumer().unwrap();
    consumer.assign_all(["t"]).unwrap();
    site.disk.fail_nth(FaultOp::SyncData, 1, FaultKind::Io, false);
    consumer.save_positions("/positions").unwrap_err();
    site.store.recover("t", 0).unwrap();
    assert_eq!(producer.last_offset("t", 0).unwrap(), Some(0));
    told(lingering.wait(), "open the producer again");
}

#[test]
fn a_named_producer_does_not_resume_after_a_last_offset_that_was_dropped() {
    let (site, earlier) = importing(page_cache());
    drop(earlier);
    let producer = site.named_producer();
    assert_eq!(producer.last_offset("t", 0).unwrap(), Some(1));
    site.drop_unsynced("t");
    told(send(&producer, "c"), "open the producer again");
}

#[test]
fn other_producers_and_writers_go_on() {
    let site = Site::with_records();
    let producer = site.store.producer().unwrap();
    let mut writer = site.partition().writer(ProducerConfig::default()).unwrap();
    let mut write = || {
        send(&producer, "p").unwrap();
        writer.send(record("w")).unwrap();
        writer.flush().unwrap();
    };
    write();
    site.drop_unsynced("t");
    write();
    assert_eq!(site.stored(), "abpw");
}

#[test]
fn a_transaction_with_a_dropped_record_is_aborted() {
    let site = Site::with_records();
    let producer = site.store.producer().unwrap();
    let txn = producer.begin().unwrap();
    txn.send(record("f")).unwrap().wait().unwrap();
    site.drop_unsynced("t");
    txn.send(record("g")).and_then(|_| txn.commit()).unwrap_err();
    let txn = producer.begin().unwrap();
    txn.send(record("W")).unwrap();
    txn.commit().unwrap();
    assert_eq!(site.stored(), "abW");
}

#[test]
fn an_inbox_goes_on() {
    let site = Site::empty(page_cache());
    site.store.clone().close().unwrap();
    let options = || Store::options().disk(&site.disk).journal(false);
    let site = Site { store: options().inbox(true).open("/store").unwrap(), ..site.clone() };
    let inbox = options().open_inbox("/store").unwrap();
    inbox.send_all([record("a")]).unwrap();
    site.store.sync().unwrap();
    inbox.send_all([record("b")]).unwrap();
    site.drop_unsynced("t");
    assert_eq!(inbox.send_all([record("W")]).unwrap()[0].offset, 1);
    assert_eq!(site.stored(), "aW");
}

// ───────── readers

fn poll(consumer: &mut Consumer) -> String {
    consumer.poll(Duration::ZERO).unwrap().iter().map(letter).collect()
}

#[test]
fn a_consumer_and_its_group_go_back_to_the_first_new_record() {
    let site = Site::with_records();
    let mut consumer = site.member();
    assert_eq!(poll(&mut consumer), "abcde");
    consumer.commit().unwrap();
    site.replace_unsynced();
    assert_eq!(site.committed(), 2);
    assert_eq!(poll(&mut consumer), "WXYZ");
}

#[test]
fn a_recovery_of_another_topic_moves_no_consumer() {
    let site = Site::with_records();
    let mut consumer = site.member();
    assert_eq!(poll(&mut consumer), "abcde");
    site.store.create_topic("u", crate::common::plain_by_default(page_cache())).unwrap();
    site.store.producer().unwrap().send_all([Record::to("u").value("u")]).unwrap();
    let txn = site.store.producer().unwrap().begin().unwrap();
    txn.commit_offsets(&consumer).unwrap();
    site.drop_unsynced("u");
    site.store.recover("t", 0).unwrap();
    txn.commit().unwrap();
    assert_eq!(site.committed(), 5);
    assert_eq!(poll(&mut consumer), "");
}

#[test]
fn a_transaction_commits_no_offset_beyond_dropped_records() {
    let site = Site::with_records();
    let mut consumer = site.member();
    assert_eq!(poll(&mut consumer), "abcde");
    let txn = site.store.producer().unwrap().begin().unwrap();
    txn.commit_offsets(&consumer).unwrap();
    site.replace_unsynced();
    txn.commit().unwrap();
    assert_eq!(site.committed(), 2);
}

#[test]
fn catch_up_passes_on_no_dropped_record_and_skips_no_new_one() {
    let site = Site::with_records();
    let group = site.store.group("g").from_beginning();
    let mut handled = String::new();
    for _ in 0..2 {
        let caught_up = group.catch_up(["t"], |record| {
            handled.push(letter(record));
            if handled == "abc" {
                site.replace_unsynced();
            }
            Ok(())
        });
        caught_up.unwrap();
    }
    assert_eq!(handled, "abcWXYZ");
}

#[test]
fn a_range_ends_before_the_dropped_records() {
    let site = Site::with_records();
    let mut range = site.partition().range(..).unwrap();
    range.next();
    site.replace_unsynced();
    assert_eq!(letters(range), "b");
}

#[test]
fn a_scan_that_has_passed_dropped_records_says_where_to_continue() {
    let site = Site::with_records();
    let [mut before, mut beyond] = [2, 3].map(|from| site.partition().scan(from));
    site.replace_unsynced();
    assert_eq!(String::from_iter(before.next().unwrap().unwrap().iter().map(letter)), "WXYZ");
    told(beyond.next().unwrap(), "use an offset in 0..=2");
}

#[test]
fn a_search_by_key_finds_no_dropped_record() {
    for new in ["", "WXYZ"] {
        let site = Site::with_records();
        let partition = site.partition();
        let mut search = partition.of_key("k", ..).unwrap();
        search.next();
        assert_eq!(letter(partition.last_of("k").unwrap().unwrap().record()), 'e');
        site.drop_unsynced("t");
        assert_eq!(letter(partition.last_of("k").unwrap().unwrap().record()), 'b');
        site.append(new);
        assert_eq!(letters(search), "b");
        assert_eq!(letters(partition.of_key("k", ..).unwrap()), site.stored());
    }
}

#[test]
fn an_archive_gets_the_new_records() {
    let site = Site::empty(page_cache());
    let backup = manual(&site.clock).disk(&SimDisk::new(2));
    let place = || Directory::with_options("/archive", backup.clone());
    site.append("ab");
    let archiver = site.store.archive_to(place(), ArchiveConfig::default()).unwrap();
    archiver.wait().unwrap();
    site.append("cde");
    site.replace_unsynced();
    archiver.stop().unwrap();
    Archive::new(place()).restore("/new", Restore::latest().options(backup.clone())).unwrap();
    assert_eq!(stored_in(&backup.open("/new").unwrap()), "abWXYZ");
}

// ───────── events

fn data(events: impl Iterator<Item = Result<RecordedEvent>>) -> String {
    events.map(|event| char::from(event.unwrap().data()[0])).collect()
}

fn take(subscription: &mut Subscription, count: usize) -> String {
    data((0..count).map_while(|_| subscription.next_within(Duration::ZERO).transpose()))
}

#[derive(Clone, Debug, Default)]
struct Word(String);

impl Aggregate for Word {
    type Event = String;

    fn apply(&mut self, letter: &String) {
        self.0 += letter;
    }

    fn encode(letter: &String) -> Event {
        Event::new("letter", letter.as_str())
    }

    fn decode(event: &RecordedEvent) -> Result<String, Box<dyn StdError + Send + Sync>> {
        Ok(String::from_utf8(event.data().to_vec())?)
    }

    fn save(&self) -> Option<Vec<u8>> {
        Some(self.0.clone().into_bytes())
    }

    fn load(snapshot: &[u8]) -> Option<Self> {
        String::from_utf8(snapshot.to_vec()).ok().map(Word)
    }
}

#[test]
fn a_read_of_events_ends_before_the_dropped_ones() {
    for query in [Query::all(), Query::stream("k"), Query::stream("k").or(Query::matching(["letter"], []))] {
        let (site, events) = Site::with_events();
        let mut read = events.read(&query, ..).unwrap();
        read.next();
        site.replace_unsynced();
        assert_eq!(data(read), "b");
        assert_eq!(data(events.read(&query, ..).unwrap()), "abWXYZ");
    }
}

#[test]
fn versions_aggregates_and_snapshots_forget_dropped_events() {
    let (site, events) = Site::with_events();
    events.append("dropped", 0, [Event::new("letter", "f")]).unwrap();
    let words = events.aggregates::<Word>().snapshots("words", 1).unwrap();
    assert_eq!(words.load("k").unwrap().0, "abcde");
    assert_eq!(events.streams("").unwrap().count(), 2);
    site.replace_unsynced();
    assert_eq!(words.load("k").unwrap().0, "abWXYZ");
    assert_eq!(events.streams("").unwrap().count(), 1);
    assert_eq!(["k", "dropped"].map(|stream| events.version(stream).unwrap()), [6, 0]);
}

/// Runs `work` as another thread of the program would, because a callback must not wait for the store.
fn meanwhile(work: impl FnOnce() + Send) {
    std::thread::scope(|scope| scope.spawn(work).join().unwrap());
}

#[test]
fn a_command_that_has_seen_dropped_events_decides_again() {
    let (site, events) = Site::with_events();
    let executed = events.aggregates::<Word>().execute("k", |word| {
        if word.0 == "abcde" {
            meanwhile(|| {
                site.drop_unsynced("t");
                site.append("WXY");
            });
        }
        Ok::<_, Error>([word.0[4..].to_owned()])
    });
    executed.unwrap();
    assert_eq!(site.stored(), "abWXYY");
}

#[test]
fn a_subscription_returns_no_dropped_event_and_skips_no_new_one() {
    for (taken, rest) in [(1, "bWXYZ"), (4, "WXYZ"), (9, "WXYZ")] {
        let (site, events) = Site::with_events();
        let mut named = events.subscribe("g", Query::all()).unwrap();
        let mut unnamed = events.follow(Query::all(), None).unwrap();
        assert_eq!(take(&mut named, taken), take(&mut unnamed, taken));
        site.replace_unsynced();
        for subscription in [&mut named, &mut unnamed] {
            let first = take(subscription, 1);
            assert!(subscription.progress().position() < Some(2));
            assert_eq!(first + &take(subscription, 9), rest);
        }
        assert_eq!(site.committed(), 6);
    }
}

#[test]
fn a_subscription_stores_no_position_beyond_dropped_events() {
    for is_transactional in [false, true] {
        let (site, events) = Site::with_events();
        let mut subscription = events.subscribe("g", Query::all()).unwrap();
        assert_eq!(take(&mut subscription, 4), "abcd");
        if is_transactional {
            let handled = subscription.next_transactional(PATIENCE, |_, _| {
                site.replace_unsynced();
                Ok::<_, Error>(())
            });
            assert!(handled.unwrap());
        } else {
            site.replace_unsynced();
        }
        drop(subscription);
        assert_eq!(site.committed(), 2);
    }
}

/// Opens a view with one row of all letters. `applied` gets each new value of that row.
fn view_with(events: &Events, applied: impl FnMut(&[u8]) + Send + 'static) -> View {
    view_with_box(events, Box::new(applied))
}

type Applied = Box<dyn FnMut(&[u8]) + Send>;

/// It is not generic, so all handles of the view have one closure.
fn view_with_box(events: &Events, mut applied: Applied) -> View {
    let view = events.view("word", Query::all(), move |event, rows| {
        let word = [rows.get("k")?.unwrap_or_default(), event.data()].concat();
        applied(&word);
        rows.put("k", word);
        Ok(())
    });
    view.unwrap()
}

fn view_of(events: &Events) -> View {
    view_with(events, |_| ())
}

fn word(view: &View) -> String {
    let word = view.get("k").unwrap().unwrap();
    assert_eq!(view.all().unwrap()["k"], word);
    String::from_utf8(word).unwrap()
}

#[test]
fn a_view_computes_its_dropped_rows_again() {
    let (site, events) = Site::with_events();
    let view = view_of(&events);
    assert_eq!(word(&view), "abcde");
    site.drop_unsynced("t.view.word");
    assert_eq!(word(&view), "abcde");
}

#[test]
fn a_view_that_has_stored_dropped_events_is_built_again_by_a_new_handle() {
    for new in ["", "WXYZ"] {
        let (site, events) = Site::with_events();
        let view = view_of(&events);
        assert_eq!(word(&view), "abcde");
        site.drop_unsynced("t");
        site.append(new);
        told(view.get("k"), "open the view again");
        told(view.all(), "open the view again");
        told(view.update(), "open the view again");
        assert_eq!(word(&view_of(&events)), site.stored());
    }
}

#[test]
fn a_view_that_has_stored_no_dropped_event_goes_on() {
    let (site, events) = Site::with_events();
    let view = view_of(&events);
    view.update().unwrap();
    site.store.sync().unwrap();
    site.append("f");
    site.drop_unsynced("t");
    site.append("W");
    assert_eq!(word(&view), "abcdeW");
}

#[test]
fn a_view_does_not_store_events_that_are_dropped_while_it_applies_them() {
    for new in ["", "WXYZ"] {
        let (site, events) = Site::with_events();
        let recovering = site.clone();
        let view = view_with(&events, move |word| {
            if word == b"abcde" {
                meanwhile(|| {
                    recovering.drop_unsynced("t");
                    recovering.append(new);
                });
            }
        });
        assert_eq!(word(&view), format!("ab{new}"));
        assert_eq!(word(&view_of(&events)), site.stored());
    }
}

#[test]
fn the_caches_of_a_read_only_store_forget_dropped_events() {
    let (site, written) = Site::with_events();
    written.append("dropped", 0, [Event::new("letter", "f")]).unwrap();
    let reader = site.options.clone().open_read_only("/store").unwrap();
    let events = Events::open(&reader, "t").unwrap();
    let words = events.aggregates::<Word>();
    assert_eq!(words.load("k").unwrap().0, "abcde");
    assert_eq!(events.streams("").unwrap().count(), 2);
    site.replace_unsynced();
    site.append("!");
    site.clock.advance(HOUR);
    assert_eq!(stored_in(&reader), "abWXYZ!");
    assert_eq!(words.load("k").unwrap().0, "abWXYZ!");
    assert_eq!(events.streams("").unwrap().count(), 1);
}

// ───────── pools, stream applications, timers and keys

/// Starts a pool, and takes its first job. Its buffer is full then.
fn busy_pool(site: &Site) -> (Jobs, Job) {
    let config = PoolConfig::default().buffered_records(2);
    let jobs = site.store.group("g").from_beginning().jobs(["t"], config).unwrap();
    let first = jobs.recv().unwrap().unwrap();
    assert!(!matches!(jobs.try_recv().unwrap(), Received::Job(_)));
    (jobs, first)
}

/// Handles the jobs up to "Z".
fn work_off(jobs: &Jobs) -> String {
    let mut handled = String::new();
    while !handled.ends_with('Z') {
        let job = jobs.recv_timeout(PATIENCE).unwrap().unwrap();
        handled.push(letter(job.record()));
        job.ack();
    }
    jobs.stop().unwrap();
    handled
}

#[test]
fn a_pool_hands_out_no_dropped_record_and_skips_no_new_one() {
    let site = Site::with_records();
    let (jobs, first) = busy_pool(&site);
    site.replace_unsynced();
    first.ack();
    assert_eq!(work_off(&jobs), "bWXYZ");
    assert_eq!(site.committed(), 6);
}

#[test]
fn a_pool_that_stops_commits_no_offset_beyond_dropped_records() {
    let site = Site::with_records();
    let (jobs, mut job) = busy_pool(&site);
    while letter(job.record()) != 'd' {
        job.ack();
        job = jobs.recv().unwrap().unwrap();
    }
    site.replace_unsynced();
    job.ack();
    jobs.stop().unwrap();
    assert_eq!(site.committed(), 2);
}

#[test]
fn a_pool_handles_the_new_records_of_a_consumer_that_has_read_dropped_ones() {
    let site = Site::with_records();
    let mut consumer = site.member();
    assert_eq!(poll(&mut consumer), "abcde");
    site.replace_unsynced();
    let jobs = site.store.group("g").jobs_with(consumer, PoolConfig::default()).unwrap();
    assert_eq!(work_off(&jobs), "WXYZ");
}

#[test]
fn a_pool_does_not_go_back_in_a_partition_that_it_gets_after_the_recovery() {
    let site = Site::with_records();
    let mut owner = site.member();
    assert_eq!(poll(&mut owner), "abcde");
    let jobs = site.store.group("g").jobs(["t"], PoolConfig::default()).unwrap();
    site.replace_unsynced();
    owner.commit_offsets([("t", 0, 5)]).unwrap();
    owner.close().unwrap();
    assert_eq!(work_off(&jobs), "Z");
}

#[test]
fn a_pool_that_has_read_no_dropped_record_goes_on() {
    let site = Site::empty(page_cache());
    site.append("ab");
    site.store.sync().unwrap();
    let (jobs, first) = busy_pool(&site);
    site.append("cde");
    site.replace_unsynced();
    first.ack();
    assert_eq!(work_off(&jobs), "bWXYZ");
    assert_eq!(site.committed(), 6);
}

#[test]
fn a_pool_that_has_read_up_to_the_first_dropped_record_keeps_the_wait_of_a_retry() {
    let site = Site::empty(page_cache());
    site.append("ab");
    site.store.sync().unwrap();
    let (jobs, first) = busy_pool(&site);
    first.retry_after(HOUR, "not ready");
    // After this call the partition is paused, so the pool reads no further record.
    assert!(!matches!(jobs.try_recv().unwrap(), Received::Job(_)));
    site.append("cde");
    site.replace_unsynced();
    assert!(!matches!(jobs.try_recv().unwrap(), Received::Job(_)));
    site.clock.advance(HOUR);
    assert_eq!(work_off(&jobs), "abWXYZ");
}

#[test]
fn an_idle_transactional_pool_catches_up_with_each_new_record_once() {
    let site = Site::with_records();
    let copies = site.store.create_topic("copies", TopicConfig::default().plain()).unwrap();
    let pool =
        site.store.group("g").run_transactional_with(site.member(), PoolConfig::default(), |record, txn| {
            txn.send(Record::to("copies").value(record.value().unwrap()))?;
            Ok(())
        });
    let pool = pool.unwrap();
    assert!(pool.wait_caught_up(PATIENCE).unwrap());
    site.drop_unsynced("t");
    site.append("W");
    assert!(pool.wait_caught_up(PATIENCE).unwrap());
    assert_eq!(letters(copies.partition(0).unwrap().range(..).unwrap()), "abcdeW");
    pool.stop().unwrap();
    assert_eq!(site.committed(), 3);
}

#[test]
fn an_idle_pool_catches_up_with_a_marker_that_a_recovery_has_written_again() {
    let site = Site::empty(page_cache());
    let transaction = site.store.producer().unwrap().begin().unwrap();
    transaction.send(record(b"a")).unwrap();
    transaction.commit().unwrap();
    let pool = site.store.group("g").run_with(site.member(), PoolConfig::default(), |_| Ok(())).unwrap();
    assert!(pool.wait_caught_up(PATIENCE).unwrap());
    site.drop_unsynced("t");
    assert_eq!(site.partition().try_log_end_offset().unwrap(), 2);
    assert!(pool.wait_caught_up(PATIENCE).unwrap());
}

#[test]
fn a_wait_for_a_stream_application_ends_without_the_records_that_are_dropped_meanwhile() {
    let site = Site::empty(page_cache());
    site.append("a");
    site.store.sync().unwrap();
    let (tell_call, calls) = crossbeam_channel::unbounded();
    let (release, released) = crossbeam_channel::unbounded::<()>();
    let app = Builder::new("g");
    app.stream::<String, String>("t").for_each(move |_, _| {
        tell_call.send(()).unwrap();
        let _ = released.recv();
    });
    let running = app.start(&site.store).unwrap();
    calls.recv_timeout(PATIENCE).unwrap();
    site.append("bc");
    let waiter = Caller::start(move || running.wait_caught_up(PATIENCE));
    site.drop_unsynced("t");
    drop(release);
    assert!(waiter.finish().unwrap());
}

#[test]
fn an_idle_stream_application_catches_up_with_the_new_records() {
    let site = Site::with_records();
    let app = Builder::new("g");
    app.stream::<String, String>("t").group_by_key().count().named("counts");
    let running = app.start(&site.store).unwrap();
    let counts = running.table::<String, u64>("counts").unwrap();
    assert!(running.wait_caught_up(PATIENCE).unwrap());
    site.drop_unsynced("t");
    site.append("W");
    assert!(running.wait_caught_up(PATIENCE).unwrap());
    assert_eq!(counts.get(&"k".to_owned()).unwrap(), Some(6));
    running.stop().unwrap();
    assert_eq!(site.committed(), 3);
}

#[test]
fn a_stream_application_processes_each_new_record_once() {
    for exactly_once in [false, true] {
        let site = Site::with_records();
        let processed = Arc::new(Mutex::new(String::new()));
        let (seen, recovering) = (Arc::clone(&processed), site.clone());
        let app = Builder::new("g");
        let letters = app.stream::<String, String>("t").filter(move |_, letter| {
            seen.lock().unwrap().push_str(letter);
            if letter == "c" {
                meanwhile(|| recovering.replace_unsynced());
            }
            true
        });
        letters.group_by_key().count().named("counts");
        let config = AppConfig::default().threads(1).exactly_once(exactly_once);
        let running = app.start_with(&site.store, config).unwrap();
        until(|| processed.lock().unwrap().ends_with('Z'));
        assert!(running.wait_caught_up(PATIENCE).unwrap());
        assert_eq!(*processed.lock().unwrap(), "abcWXYZ");
        assert_eq!(running.table::<String, u64>("counts").unwrap().get(&"k".to_owned()).unwrap(), Some(7));
        running.stop().unwrap();
        assert_eq!(site.committed(), 6);
    }
}

#[test]
fn a_dropped_timer_does_not_fire_and_a_new_one_does() {
    let site = Site::empty(page_cache());
    let timers = site.store.timers_with("later", crate::common::plain_by_default(page_cache())).unwrap();
    let set = |letter| timers.send_after(letter, HOUR, record(letter)).unwrap();
    set("a");
    site.store.sync().unwrap();
    set("b");
    assert_eq!(timers.list().unwrap().count(), 2);
    site.drop_unsynced("later.timers");
    set("c");
    site.clock.advance(HOUR);
    assert_eq!(timers.fire_due().unwrap(), 2);
    assert_eq!(site.stored(), "ac");
}

#[test]
fn subject_keys_use_only_keys_that_no_recovery_drops() {
    let site = Site::without_topic();
    let keys = SubjectKeys::open(&site.store).unwrap();
    site.store.update_topic("subject-keys", page_cache()).unwrap_err();
    let id =
        |keys: &SubjectKeys, subject: &str| keys.key_for("t", Some(subject.as_bytes())).map(|key| key.id());
    id(&keys, "ada").unwrap();
    site.disk.fail_nth(FaultOp::SyncData, 1, FaultKind::Io, false);
    id(&keys, "bob").unwrap_err();
    id(&keys, "bob").unwrap_err();
    site.store.recover("subject-keys", 0).unwrap();
    let ids = |keys| ["ada", "cyd", "bob"].map(|subject| id(keys, subject).unwrap());
    let used = ids(&keys);
    let reopened = SubjectKeys::open(&site.store).unwrap();
    assert_eq!(ids(&reopened), used);
}
