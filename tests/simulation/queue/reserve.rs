//! Which stores keep a reserve for a full disk, and which writes go on with it.

use std::time::Duration;

use logstead::{Acks, CleanupPolicy, Error, ErrorKind, Record, TopicConfig};

use super::{Site, job};
use crate::common::manual;

const PARTS: [&str; 2] = ["/s/logstead-reserve", "/s/logstead-reserve.more"];

fn reserve_bytes(site: &Site) -> Option<usize> {
    PARTS
        .iter()
        .filter_map(|part| site.disk.read_file(part).ok())
        .map(|bytes| bytes.len())
        .reduce(|a, b| a + b)
}

fn write(site: &Site, bytes: usize) -> Result<(), Error> {
    site.partition("t").append([Record::to("t").value(&vec![1; bytes])], None, Acks::All).map(drop)
}

/// Returns a store with a reserve, whose disk another program has filled.
fn full_site(prepare: impl Fn(&Site)) -> Site {
    // A store frees its journal before it touches the reserve.
    let site = Site::with(|options| options.journal(false));
    site.disk.set_block_size(4_096);
    prepare(&site);
    for _ in 0..7 {
        write(&site, 100_000).unwrap();
    }
    site.disk.set_capacity(Some(site.disk.used_bytes()));
    site.fill("t");
    site
}

#[test]
fn a_small_store_and_a_run_that_only_reads_get_no_reserve() {
    let mut site = Site::manual();
    for _ in 0..5 {
        write(&site, 100_000).unwrap();
    }
    assert_eq!(reserve_bytes(&site), None);
    write(&site, 100_000).unwrap();
    site.store.clone().close().unwrap();
    assert_eq!(reserve_bytes(&site), None);

    site.store = manual(&site.clock).disk(&site.disk).open("/s").unwrap();
    assert_eq!(site.partition("t").scan(0).map(|records| records.unwrap().len()).sum::<usize>(), 6);
    site.store.maintain().unwrap();
    assert_eq!(reserve_bytes(&site), None);
    write(&site, 1).unwrap();
    assert_eq!(reserve_bytes(&site), Some(512 * 1024));

    site.store.create_topic("many", TopicConfig::keep_all().partitions(64)).unwrap();
    write(&site, 100_000).unwrap();
    write(&site, 1).unwrap();
    assert_eq!(reserve_bytes(&site), Some(640 * 1024));
}

#[test]
fn new_records_are_refused_until_the_reserve_is_whole_and_the_statistics_say_so() {
    let site = full_site(|_| {});
    site.store.group("g").commit_offsets([("t", 0, 1)]).unwrap();
    assert!(site.disk.read_file(PARTS[1]).is_err(), "a part is removed whole");
    site.disk.set_capacity(Some(site.disk.used_bytes() + 8_192));
    let error = write(&site, 1).unwrap_err();
    assert!(matches!(error.kind(), ErrorKind::Full { .. }), "{error}");
    let is_listed = || site.store.stats().failures.iter().any(|failure| failure.place == "the reserve");
    assert!(is_listed());

    site.disk.set_capacity(None);
    write(&site, 1).unwrap();
    assert_eq!(reserve_bytes(&site), Some(512 * 1024));
    assert!(!is_listed());
}

#[test]
fn commits_that_are_larger_than_the_reserve_go_on_and_leave_enough_for_a_deletion() {
    let site = full_site(|_| {});
    let group = site.store.group("g");
    for number in 0..200 {
        let offset = logstead::groups::OffsetAndMetadata::from(1).metadata(format!("{number:3000}"));
        group.commit_offsets([("t", 0, offset)]).unwrap();
    }
    site.disk.set_capacity(Some(site.disk.used_bytes()));
    site.store.delete_records("t", 0, -1).unwrap();
    write(&site, 100_000).unwrap();
}

#[test]
fn timers_are_cancelled_on_a_full_disk_but_not_set() {
    let site = full_site(|site| {
        let timers = site.store.timers("later").unwrap();
        for id in 0..100 {
            timers.send_after(&id.to_string(), Duration::from_secs(60), job("t")).unwrap();
        }
    });
    let timers = site.store.timers("later").unwrap();
    for id in 0..100 {
        assert!(timers.cancel(&id.to_string()).unwrap());
    }
    assert!(
        timers
            .send_after("new", Duration::from_secs(60), job("t").value(&[0; 200_000]))
            .unwrap_err()
            .is_full()
    );
}

#[test]
fn a_store_that_has_become_small_takes_records_although_its_reserve_does_not_fit() {
    let site = full_site(|_| {});
    site.store.group("g").commit_offsets([("t", 0, 1)]).unwrap();
    site.store.delete_topic("t").unwrap();
    site.store.create_topic("t", TopicConfig::keep_all()).unwrap();
    site.disk.set_capacity(Some(site.disk.used_bytes() + 100_000));
    site.clock.advance(Duration::from_secs(2));
    write(&site, 50_000).unwrap();
}

#[test]
fn tombstones_leave_half_of_the_reserve_for_commits_and_deletions() {
    let site = Site::with(|options| options.keep_free_bytes(0).journal(false));
    let config = TopicConfig::default().cleanup_policy(CleanupPolicy::COMPACT);
    let table = site.store.create_topic("table", config).unwrap().partition(0).unwrap();
    (0..7).for_each(|_| write(&site, 100_000).unwrap());
    site.disk.set_capacity(Some(site.disk.used_bytes()));
    let delete = |key: u32| table.append([Record::to("table").key(&format!("{key:20000}"))], None, Acks::All);
    assert!((10..14).contains(&(0..).take_while(|key| delete(*key).is_ok()).count()));
    site.disk.set_capacity(Some(site.disk.used_bytes()));
    site.store.group("g").commit_offsets([("t", 0, 1)]).unwrap();
    assert!(delete(100).unwrap_err().is_full());
    site.store.delete_records("t", 0, -1).unwrap();
}

#[test]
fn the_reserve_of_a_store_with_a_limit_is_at_most_a_twentieth_of_it() {
    let site = Site::with(|options| options.max_store_bytes(2_000_000));
    (0..7).for_each(|_| write(&site, 100_000).unwrap());
    assert_eq!(reserve_bytes(&site), Some(100_000));
}

#[test]
fn a_name_gives_a_topic_no_more_room() {
    let mut ends = Vec::new();
    for name in ["egg.alarms", "egg.timers"] {
        let site = Site::with(|options| options.max_store_bytes(400_000));
        let config = TopicConfig::default().cleanup_policy(CleanupPolicy::COMPACT);
        let partition = site.store.create_topic(name, config).unwrap().partition(0).unwrap();
        let append = |key: u32| partition.append([job(name).key(&key.to_be_bytes())], None, Acks::Leader);
        ends.push((0..1_000).take_while(|key| append(*key).is_ok()).count());
    }
    assert_eq!(ends[0], ends[1]);
}

#[test]
fn deleting_all_records_frees_a_small_segment_only_if_space_is_short() {
    const FREE_BYTES: u64 = 1 << 20;
    for is_short in [false, true] {
        let site = Site::manual();
        write(&site, 100_000).unwrap();
        if is_short {
            site.disk.set_capacity(Some(site.disk.used_bytes() + FREE_BYTES));
        }
        site.store.delete_records("t", 0, -1).unwrap();
        write(&site, 1).unwrap();
        assert_eq!(site.partition("t").try_size_bytes().unwrap() < 100_000, is_short);
    }
}

#[test]
fn partitions_that_are_too_small_to_gain_from_a_compaction_do_not_use_up_the_reserve() {
    let site = full_site(|site| {
        let config = TopicConfig::default().cleanup_policy(CleanupPolicy::COMPACT).partitions(20);
        let topic = site.store.create_topic("small", config).unwrap();
        for partition in topic.iter_partitions() {
            let record = Record::to(&topic).key("key").value(&[1; 1_000]);
            partition.append([record; 2], None, Acks::All).unwrap();
        }
        // The first retention creates the file of the clock, which takes a block.
        site.store.run_retention_now().unwrap();
    });
    site.clock.advance(Duration::from_secs(60));
    assert!(write(&site, 100_000).unwrap_err().is_full());
    assert_eq!(reserve_bytes(&site), Some(512 * 1024));
}

#[test]
fn compactions_that_free_nothing_leave_enough_of_the_reserve_for_a_commit() {
    let site = full_site(|site| {
        let config = TopicConfig::default().cleanup_policy(CleanupPolicy::COMPACT).partitions(20);
        let topic = site.store.create_topic("distinct", config).unwrap();
        for partition in topic.iter_partitions() {
            let record = Record::to(&topic).key("key").value(&[1; 40_000]);
            partition.append([record], None, Acks::All).unwrap();
        }
    });
    site.clock.advance(Duration::from_secs(60));
    assert!(write(&site, 100_000).unwrap_err().is_full());
    site.store.group("g").commit_offsets([("t", 0, 1)]).unwrap();
}

#[test]
fn a_store_is_recovered_on_a_full_disk_while_a_handle_of_the_closed_one_lives() {
    let site = Site::manual();
    let old_handle = site.partition("t");
    for _ in 0..40 {
        old_handle.append([Record::to("t").value(&[1; 20_000])], None, Acks::All).unwrap();
    }
    assert_eq!(old_handle.last(40).unwrap().len(), 40);
    site.store.close().unwrap();
    // A close on a full disk cannot write this mark.
    site.disk.delete_file("/s/.kafka_cleanshutdown").unwrap();
    site.disk.set_capacity(Some(site.disk.used_bytes() + 100_000));
    let store = manual(&site.clock).disk(&site.disk).open("/s").unwrap();
    assert_eq!(store.topic("t").unwrap().partition(0).unwrap().last(40).unwrap().len(), 40);
}
