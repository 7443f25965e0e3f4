//! Work that a store must not do in unusual but healthy programs, or must not repeat while something else is broken.

use std::collections::HashSet;
use std::sync::{Arc, Condvar, Mutex};
use std::thread::{self, ThreadId};
use std::time::Duration;

use logstead::clock::ManualClock;
use logstead::encryption::{Key, KeyId, KeyLookup, Keyring, KeyringError};
use logstead::events::{Event, Events};
use logstead::testing::{FaultOp, SimDisk};
use logstead::{Acks, CleanupPolicy, Durability, Record, Result, Store, StoreOptions, TopicConfig};

use crate::common::manual;

const DIR: &str = "/data";
const NOW_MS: i64 = 1_800_000_000_000;
const HANG: Duration = Duration::from_secs(30);

fn clock() -> ManualClock {
    ManualClock::new(NOW_MS.cast_unsigned())
}

fn send(store: &Store, topic: &str) -> Result<()> {
    store.producer()?.send_all([Record::to(topic).value("v")]).map(drop)
}

/// Returns the disk of a closed store with the topics `orders` and `audit`, and a committed offset.
fn with_a_group() -> Result<SimDisk> {
    let disk = SimDisk::new(1);
    let store = manual(&clock()).disk(&disk).open(DIR)?;
    store.create_topic("orders", TopicConfig::keep_all())?;
    store.create_topic("audit", TopicConfig::keep_all().durability(Durability::PageCache))?;
    send(&store, "orders")?;
    send(&store, "audit")?;
    store.group("g").commit_offsets([("orders", 0, 1), ("audit", 0, 1)])?;
    store.close()?;
    Ok(disk)
}

#[test]
fn the_first_append_of_a_hook_creates_no_file_in_a_healthy_store() -> Result<()> {
    let disk = with_a_group()?;
    let store = manual(&clock()).disk(&disk).open(DIR)?;
    send(&store, "orders")?;
    let audit = store.topic("audit")?;
    let (tell, told) = crossbeam_channel::unbounded();
    let producer = store.producer()?;
    producer.on_delivery(move |_| {
        let before = disk.counts();
        let record = Record::to("audit").value("v");
        let appended =
            audit.partition(0).and_then(|partition| partition.append([record], None, Acks::Leader));
        let after = disk.counts();
        tell.send(appended.map(|_| [after.creates - before.creates, after.dir_syncs - before.dir_syncs]))
            .unwrap();
    })?;
    producer.send_all([Record::to("orders").value("v")])?;
    assert_eq!(told.recv_timeout(HANG).unwrap()?, [0, 0]);
    store.close()
}

#[test]
fn unreadable_offsets_are_opened_ever_more_rarely() -> Result<()> {
    let disk = with_a_group()?;
    disk.make_unreadable("/data/__consumer_offsets-0/00000000000000000000.log")?;
    let clock = clock();
    let store = manual(&clock).disk(&disk).open(DIR)?;
    send(&store, "orders")?;
    let listings_in = |seconds| {
        let before = disk.counts().lists;
        for _ in 0..seconds {
            clock.advance(Duration::from_secs(1));
            // The error is that of the unreadable file.
            let _ = store.maintain();
        }
        disk.counts().lists - before
    };
    assert!(listings_in(10) >= 3);
    listings_in(60);
    // Each open lists the directory. The offsets and the partition itself are each tried twice a minute.
    let listings = listings_in(300);
    assert!((10..=30).contains(&listings), "{listings}");
    Ok(())
}

/// Fills a table whose lag is a week, in an hour. Returns the bytes that were written.
fn bytes_written_for_table(timestamp_ms: i64) -> Result<u64> {
    let disk = SimDisk::new(1);
    let clock = clock();
    disk.set_time_ms(NOW_MS);
    let store = manual(&clock).disk(&disk).open(DIR)?;
    let config = TopicConfig::keep_all().cleanup_policy(CleanupPolicy::COMPACT).segment_bytes(30_000);
    let partition = store
        .create_topic("t", config.max_compaction_lag(Duration::from_millis(7 * 86_400_000)))?
        .partition(0)?;
    for round in 1..=180_i64 {
        let key = (round % 90).to_be_bytes();
        let record = Record::to("t").key(&key).value(&[1; 10_000]).timestamp_ms(timestamp_ms);
        partition.append([record], None, Acks::All)?;
        clock.advance(Duration::from_secs(20));
        disk.set_time_ms(NOW_MS + 20_000 * round);
        store.maintain()?;
    }
    Ok(disk.counts().bytes_written)
}

#[test]
fn a_table_with_the_timestamp_0_is_compacted_as_rarely_as_any_other() -> Result<()> {
    let with_time = bytes_written_for_table(NOW_MS)?;
    let without_time = bytes_written_for_table(0)?;
    assert!(without_time <= with_time * 5 / 4, "{without_time} and {with_time}");
    Ok(())
}

struct Vault {
    is_down: bool,
}

impl Keyring for Vault {
    fn key_for(&self, _: &str, _: Option<&[u8]>) -> Result<Key, KeyringError> {
        Ok(Key::from_bytes([1; 32]))
    }

    fn find(&self, id: KeyId) -> Result<KeyLookup, KeyringError> {
        if self.is_down { Err("no answer".into()) } else { Key::from_bytes([1; 32]).find(id) }
    }
}

#[test]
fn the_index_by_key_outlasts_an_outage_of_the_keyring() -> Result<()> {
    let disk = SimDisk::new(1);
    let open = |is_down| manual(&clock()).memory_maps(false).keyring(Vault { is_down }).disk(&disk).open(DIR);
    let store = open(false)?;
    let events = Events::open_with(&store, "e", TopicConfig::keep_all().encrypted())?;
    for number in 0..100 {
        let data = crate::common::value(1, number, 5_000);
        events.append(format!("s{number}"), 0, [Event::new("k", data)])?;
    }
    store.close()?;

    let store = open(true)?;
    Events::open(&store, "e").and_then(|events| events.version("s7")).unwrap_err();
    store.close()?;

    let store = open(false)?;
    let before = disk.counts().bytes_read;
    assert_eq!(Events::open(&store, "e")?.version("s7")?, 1);
    let bytes_read = disk.counts().bytes_read - before;
    assert!(bytes_read < 250_000, "{bytes_read}");
    Ok(())
}

/// The threads that have synced a file during a close, and the number of these syncs.
#[derive(Default)]
struct Syncs {
    threads: HashSet<ThreadId>,
    count: usize,
    has_timed_out: bool,
}

/// Closes a store with this many written topics. Each sync waits until `together` threads have begun one.
fn close_topics(options: StoreOptions, topics: usize, together: usize) -> Result<Syncs> {
    let disk = SimDisk::new(1);
    let store = options.clock(clock()).journal(false).disk(&disk).open(DIR)?;
    for number in 0..topics {
        let topic = store.create_topic(&format!("t{number}"), TopicConfig::keep_all())?;
        topic.partition(0)?.append([Record::to(&topic).value("v")], None, Acks::All)?;
    }
    let shared = Arc::new((Mutex::new(Syncs::default()), Condvar::new()));
    let for_observer = Arc::clone(&shared);
    let closer = thread::current().id();
    disk.observe(move |op| {
        let thread = thread::current();
        // The maintenance can write the offset files at any time.
        let is_closing = thread.id() == closer || thread.name() == Some("logstead-io");
        if op != FaultOp::SyncData || !is_closing {
            return;
        }
        let (syncs, changed) = &*for_observer;
        let mut syncs = syncs.lock().unwrap();
        syncs.threads.insert(thread.id());
        syncs.count += 1;
        changed.notify_all();
        let must_wait = |syncs: &mut Syncs| syncs.threads.len() < together && !syncs.has_timed_out;
        let (mut syncs, wait) = changed.wait_timeout_while(syncs, HANG, must_wait).unwrap();
        syncs.has_timed_out |= wait.timed_out();
    });
    store.close()?;
    Ok(std::mem::take(&mut *shared.0.lock().unwrap()))
}

#[test]
fn the_logs_of_all_topics_are_closed_together_with_the_same_syncs() -> Result<()> {
    let together = close_topics(Store::options(), 20, 8)?;
    assert!(!together.has_timed_out);
    let in_turn = close_topics(Store::options().flush_threads(1), 20, 1)?;
    // Whether the close has to write the three offset files depends on the maintenance.
    assert!(together.count.abs_diff(in_turn.count) <= 3, "{} and {}", together.count, in_turn.count);
    Ok(())
}

#[test]
fn a_small_store_is_closed_on_the_thread_of_the_caller() -> Result<()> {
    assert_eq!(close_topics(Store::options(), 2, 1)?.threads, HashSet::from([thread::current().id()]));
    Ok(())
}
