//! The free space of the disk is a size limit, with the rules of `max_store_bytes`.

use std::time::{Duration, Instant};

use logstead::pool::{HandlerError, OnError, PoolConfig};
use logstead::{Acks, CleanupPolicy, Error, ErrorKind, Record, StoreOptions, TopicConfig};

use super::{PATIENCE, Site, job};
use crate::common::options;

pub(super) const MIB: u64 = 1 << 20;

/// Returns a store whose disk has so many bytes free.
pub(super) fn site_with(free_bytes: u64, set: impl Fn(StoreOptions) -> StoreOptions) -> Site {
    let site = Site::with(set);
    site.disk.set_block_size(4_096);
    site.disk.set_capacity(Some(site.disk.used_bytes() + free_bytes));
    site
}

pub(super) fn put(site: &Site, topic: &str, key: u64, bytes: usize) -> Result<(), Error> {
    let (key, value) = (key.to_string(), vec![7; bytes]);
    site.partition(topic).append([Record::to(topic).key(&key).value(&value)], None, Acks::All).map(drop)
}

/// Returns the number of records that fit, and the error of the next one.
pub(super) fn fill(site: &Site, topic: &str, bytes: usize) -> (u64, Error) {
    (0..).find_map(|key| Some((key, put(site, topic, key, bytes).err()?))).unwrap()
}

#[test]
fn a_store_leaves_a_sixth_of_what_it_could_have_or_what_the_program_has_set() {
    let cases = [
        (3 * MIB, None, 350_000..480_000),
        (122_000, None, 10_000..30_000),
        (3 * MIB, Some(MIB), MIB - 50_000..MIB + 50_000),
        (3 * MIB, Some(0), 0..20_000),
    ];
    for (free_bytes, kept_bytes, left) in cases {
        let site = site_with(free_bytes, |options| match kept_bytes {
            Some(bytes) => options.keep_free_bytes(bytes),
            None => options,
        });
        let capacity = site.disk.used_bytes() + free_bytes;
        let (_, error) = fill(&site, "t", 10_000);
        assert!(matches!(error.kind(), ErrorKind::Full { .. }), "{error}");
        let free_bytes = capacity - site.disk.used_bytes();
        assert!(left.contains(&free_bytes), "{kept_bytes:?}: {free_bytes}");
    }
}

#[test]
fn the_error_and_the_statistics_say_what_is_free_until_there_is_space_again() {
    let site = site_with(2 * MIB, |options| options.keep_free_bytes(500_000));
    let capacity = site.disk.used_bytes() + 2 * MIB;
    let error = fill(&site, "t", 20_000).1.to_string();
    let free_bytes = capacity - site.disk.used_bytes();
    assert!(error.contains(&format!("has {free_bytes} bytes free, and 500000 are kept free")), "{error}");
    assert!(error.contains("the topic has no retention limit"), "{error}");
    assert_eq!(site.store.stats().failures[0].error.to_string(), error);

    site.disk.set_capacity(Some(capacity + MIB));
    put(&site, "t", 0, 20_000).unwrap();
    assert!(site.store.stats().failures.is_empty());
}

#[test]
fn the_lower_of_the_two_limits_decides_the_error() {
    for (max_store_bytes, is_disk) in [(MIB, false), (4 * MIB, true)] {
        let site = site_with(2 * MIB, |options| options.max_store_bytes(max_store_bytes));
        let (_, error) = fill(&site, "t", 50_000);
        assert_eq!(matches!(error.kind(), ErrorKind::Full { .. }), is_disk, "{error}");
    }
}

#[test]
fn a_sender_to_a_queue_does_not_wait_for_the_disk() {
    let site = site_with(300_000, |options| options);
    fill(&site, "t", 500);
    let began = Instant::now();
    let error = site.producer(2 * PATIENCE.as_millis() as u64).send(job("q")).unwrap_err();
    assert!(matches!(error.kind(), ErrorKind::Full { .. }), "{error}");
    assert!(began.elapsed() < PATIENCE);
}

#[test]
fn a_store_that_is_far_from_the_headroom_lists_no_files_and_a_near_one_does_so_once() {
    let lists = [1 << 40, 500 * MIB].map(|free_bytes| {
        let site = site_with(free_bytes, |options| options);
        let partition = site.partition("t");
        let before = site.disk.counts().lists;
        for _ in 0..40 {
            partition.append([Record::to("t").value(&[0; 500_000])], None, Acks::All).unwrap();
        }
        site.disk.counts().lists - before
    });
    assert_eq!(lists, [0, 2]);
}

#[test]
fn a_queue_that_has_filled_the_disk_drains_although_its_jobs_write_results_and_dead_letters() {
    let site = site_with(3 * MIB, |_| options());
    site.store.create_topic("jobs", TopicConfig::queue_for("workers", 1 << 30)).unwrap();
    site.store.create_topic("dead", TopicConfig::keep_all()).unwrap();
    let (jobs, _) = fill(&site, "jobs", 10_000);
    fill(&site, "t", 100);
    let others = site.end("t");

    let group = site.store.group("workers");
    let mut consumer = group.consumer().unwrap();
    consumer.subscribe(["jobs"]).unwrap();
    let producer = site.store.producer().unwrap();
    let config = PoolConfig::default().on_error(OnError::dead_letter("dead"));
    let pool = group.run_with(consumer, config, move |job| {
        if job.offset() == 0 {
            return Err(HandlerError::permanent("bad"));
        }
        producer.send(Record::to("t").value(&[1; 5_000]))?.wait()?;
        Ok(())
    });
    assert!(pool.unwrap().wait_caught_up(PATIENCE).unwrap());
    assert_eq!((site.end("t") - others, site.end("dead")), (jobs as i64 - 1, 1));
}

#[test]
fn a_table_whose_rows_take_most_of_the_disk_can_be_changed_for_ever() {
    const ROWS: u64 = 100;
    let site = site_with(4 * MIB, |options| options);
    site.store.create_topic("table", TopicConfig::default().cleanup_policy(CleanupPolicy::COMPACT)).unwrap();
    for number in 0..3 * ROWS {
        put(&site, "table", number % ROWS, 24_000).unwrap();
    }
}

#[test]
fn events_that_have_filled_the_disk_can_be_erased() {
    use logstead::events::{Event, Events};

    let site = site_with(3 * MIB, |options| options);
    let events = Events::open(&site.store, "shop").unwrap();
    let append = |number: u32| events.append(number.to_string(), 0, [Event::new("seen", vec![7; 20_000])]);
    assert!((0..).find_map(|number| append(number).err()).unwrap().is_full());
    events.erase(["3"]).unwrap();
    assert_eq!((events.version("3").unwrap(), events.version("4").unwrap()), (0, 1));
}

#[test]
fn tombstones_and_commits_are_accepted_after_another_program_has_taken_a_part_of_the_headroom() {
    let site = site_with(3 * MIB, |options| options);
    site.store.create_topic("table", TopicConfig::default().cleanup_policy(CleanupPolicy::COMPACT)).unwrap();
    let (rows, _) = fill(&site, "table", 20_000);
    site.disk.set_capacity(Some(site.disk.used_bytes() + 250_000));
    site.clock.advance(Duration::from_secs(2));
    assert!(put(&site, "t", 0, 1).unwrap_err().is_full());
    site.store.group("g").commit_offsets([("table", 0, 1)]).unwrap();
    for key in 0..rows {
        site.partition("table").append([Record::to("table").key(&key.to_string())], None, Acks::All).unwrap();
    }
    put(&site, "t", 0, 500_000).unwrap();
}
