//! Neither a verification, a backup nor a repair calls a damaged store sound, and what they vouch for is durable.

use std::path::PathBuf;

use logstead::archive::{Archive, Repair, RepairReport};
use logstead::testing::{FaultKind, FaultOp};
use logstead::{CleanupPolicy, Durability, ErrorKind, Record, Store, TopicConfig};

use super::support::{DATA, Site, append, append_numbered, directory, numbered, on_request, values};
use crate::common::{after_power_cut, crash_disk};

const COPY: &str = "/copy";
const FIRST_LOG: &str = "/data/t-0/00000000000000000000.log";

/// Returns an open store with the topic `t`. Its checkpoints share no file with it.
fn with_topic(config: TopicConfig) -> (Site, Store) {
    let site = Site::new();
    site.disk.set_hard_links(false);
    let store = site.options().open(DATA).unwrap();
    store.create_topic("t", config).unwrap();
    (site, store)
}

fn killed(site: &Site) -> Site {
    let disk = site.disk.kill();
    disk.set_hard_links(false);
    site.with(disk)
}

fn from_copy(site: &Site) -> Repair {
    Repair::from_checkpoint(COPY).options(site.options())
}

fn is_sound(site: &Site, dir: &str) -> bool {
    site.options().verify(dir).unwrap().is_sound()
}

/// Replaces the batch with this value, and all after it in its file, by zeros.
fn zero_from(site: &Site, dir: &str, value: &str) {
    const LENGTH_POSITION: usize = 8;
    const LOG_OVERHEAD: usize = 12;
    let (path, value_position) = site.find(dir, value).unwrap();
    let mut bytes = site.disk.read_file(&path).unwrap();
    let mut batch = 0;
    loop {
        let length = u32::from_be_bytes(*bytes[batch + LENGTH_POSITION..].first_chunk().unwrap());
        let next_batch = batch + LOG_OVERHEAD + length as usize;
        if next_batch as u64 > value_position {
            break;
        }
        batch = next_batch;
    }
    bytes[batch..].fill(0);
    site.disk.write_file(path, bytes).unwrap();
}

const TABLE: [&str; 3] = ["key one, new", "key two", "key six"];

/// Returns a table with the rows [`TABLE`] in a compacted segment, and a checkpoint of it.
fn compacted_table() -> (Site, Store) {
    let (site, store) = with_topic(TopicConfig::default().cleanup_policy(CleanupPolicy::COMPACT));
    append(&store, "t", "key one, old");
    for row in TABLE {
        append(&store, "t", row);
    }
    store.compact_now("t").unwrap();
    store.checkpoint(COPY).unwrap();
    (site, store)
}

#[test]
fn zeros_at_the_end_of_a_compacted_segment_are_found_and_repaired() {
    for is_closed in [false, true] {
        for has_digest in [false, true] {
            let (site, store) = compacted_table();
            if is_closed {
                store.close().unwrap();
            }
            let site = killed(&site);
            zero_from(&site, DATA, "key six");
            if !has_digest {
                site.disk.delete_file(&site.files(DATA, ".sum")[0]).unwrap();
            }
            assert!(!is_sound(&site, DATA), "closed: {is_closed}, digest: {has_digest}");
            let report = from_copy(&site).execute(DATA).unwrap();
            // Only the digest shows that the backup has the same version of the segment.
            if has_digest {
                assert!(report.is_complete(), "{report:?}");
                assert_eq!(site.values(), TABLE);
            } else {
                assert_eq!(Vec::from_iter(report.lost.iter().map(|loss| loss.offsets.start)), [3]);
            }
        }
    }
}

#[test]
fn zeros_at_the_end_of_a_compacted_segment_fail_each_new_backup_and_survive_a_compaction() {
    let (site, store) = compacted_table();
    store.close().unwrap();
    zero_from(&site, DATA, "key six");
    let store = site.options().open(DATA).unwrap();
    assert!(store.checkpoint("/other").unwrap_err().is_corrupt());
    let round = store.archive_to(directory(&site.disk), on_request()).and_then(|archiver| archiver.stop());
    assert!(round.unwrap_err().is_corrupt());

    append(&store, "t", "key two, new");
    let _ = store.compact_now("t");
    store.close().unwrap();
    assert!(!is_sound(&site, DATA));
}

#[test]
fn an_outdated_committed_end_does_not_make_a_merged_segment_count_as_lost() {
    const COMMITTED: &str = "/data/t-0/logstead-committed";
    let (site, store) = with_topic(TopicConfig::default().cleanup_policy(CleanupPolicy::COMPACT));
    let set = |key| store.producer().unwrap().send_all([Record::to("t").key(key).value(key)]).unwrap();
    set("first");
    store.compact_now("t").unwrap();
    set("second");
    // This file is not synced, so a power cut can leave it as it was before the merge.
    let outdated = site.disk.read_file(COMMITTED).unwrap();
    store.compact_now("t").unwrap();
    store.checkpoint(COPY).unwrap();
    let site = killed(&site);
    site.disk.write_file(COMMITTED, outdated).unwrap();
    site.rot("second");
    let report = from_copy(&site).accept_loss(true).execute(DATA).unwrap();
    assert_eq!(report.lost, []);
    assert_eq!(site.values(), ["first", "second"]);
}

#[test]
fn a_refresh_replaces_zeros_at_the_end_of_the_copy() {
    let (site, store) = with_topic(TopicConfig::keep_all());
    append_numbered(&store, 0..3);
    store.checkpoint(COPY).unwrap();
    zero_from(&site, COPY, "record number 002");
    append_numbered(&store, 3..4);
    store.checkpoint(COPY).unwrap();
    assert_eq!(values(&site.options().open_read_only(COPY).unwrap(), "t"), numbered(0..4));
}

#[test]
fn a_refresh_fails_for_lost_records_that_the_copy_never_had() {
    let (site, store) = with_topic(TopicConfig::keep_all());
    store.checkpoint(COPY).unwrap();
    append_numbered(&store, 0..1);
    store.close().unwrap();
    site.disk.delete_file(FIRST_LOG).unwrap();
    let error = site.options().open(DATA).unwrap().checkpoint(COPY).unwrap_err();
    assert!(matches!(error.kind(), ErrorKind::Damaged { .. }), "{error}");
    assert!(is_sound(&site, COPY));
}

/// With new offsets, a group would be beyond the end of that partition in the copy.
#[test]
fn a_refresh_that_leaves_out_a_damaged_partition_keeps_the_earlier_offsets_of_groups() {
    let (site, store) = with_topic(TopicConfig::keep_all());
    // A read-only store limits an offset to the end of its partition, so only that of a sound topic shows the state.
    store.create_topic("sound", TopicConfig::keep_all()).unwrap();
    append(&store, "sound", "read later");
    append_numbered(&store, 0..1);
    store.group("g").commit_offsets([("sound", 0, 0), ("t", 0, 1)]).unwrap();
    store.checkpoint(COPY).unwrap();
    append_numbered(&store, 1..3);
    store.group("g").commit_offsets([("sound", 0, 1), ("t", 0, 3)]).unwrap();
    store.close().unwrap();
    site.rot("record number 001");
    assert!(site.options().open(DATA).unwrap().checkpoint(COPY).unwrap_err().is_corrupt());
    let committed = site.options().open_read_only(COPY).unwrap().group("g").committed().unwrap();
    assert_eq!(Vec::from_iter(committed.iter().map(|(_, stored)| stored.offset)), [0, 1]);
}

#[test]
fn a_refresh_follows_a_deletion_that_was_made_while_the_clock_was_set_back() {
    const NOW_MS: i64 = 1_800_000_000_000;
    let (site, store) = with_topic(TopicConfig::keep_all());
    site.disk.set_time_ms(NOW_MS);
    store.create_topic("scratch", TopicConfig::keep_all()).unwrap();
    store.checkpoint(COPY).unwrap();
    site.disk.set_time_ms(0);
    store.delete_topic("scratch").unwrap();
    site.disk.set_time_ms(NOW_MS + 1);
    store.checkpoint(COPY).unwrap();
    assert_eq!(site.files("/copy/scratch-0", ""), Vec::<PathBuf>::new());
}

#[test]
fn a_round_that_is_returned_after_an_outage_of_its_disk_is_durable() {
    let mut outages = 0;
    for nth in 1..=4 {
        let (_site, store) = with_topic(TopicConfig::keep_all());
        let archive_disk = crash_disk(2);
        let archiver = store.archive_to(directory(&archive_disk), on_request()).unwrap();
        archiver.wait().unwrap();
        append_numbered(&store, 0..1);
        archive_disk.fail_nth(FaultOp::SyncDir, nth, FaultKind::Io, true);
        outages += usize::from(archiver.wait().is_err());
        archive_disk.clear_faults();
        let round = archiver.wait().unwrap();
        let archive = Archive::new(directory(&after_power_cut(&archive_disk)));
        assert_eq!(archive.latest().unwrap(), round, "from sync {nth} on");
    }
    assert!(outages > 0);
}

#[test]
fn a_round_that_another_archiver_has_left_unsynced_is_durable_when_it_is_returned() {
    for nth in 1..=8 {
        let (site, store) = with_topic(TopicConfig::keep_all());
        let archive_disk = crash_disk(2);
        let reader = site.options().open_read_only(DATA).unwrap();
        let other = reader.archive_to(directory(&archive_disk), on_request()).unwrap();
        let archiver = store.archive_to(directory(&archive_disk), on_request()).unwrap();
        archiver.wait().unwrap();
        append_numbered(&store, 0..1);
        archive_disk.fail_nth(FaultOp::SyncDir, nth, FaultKind::Io, true);
        let _ = other.wait();
        archive_disk.clear_faults();
        let round = archiver.wait().unwrap();
        let archive = Archive::new(directory(&after_power_cut(&archive_disk)));
        assert_eq!(archive.latest().unwrap(), round, "from sync {nth} on");
    }
}

/// Returns a closed store with three records and a checkpoint of them.
fn closed_with_copy() -> Site {
    let (site, store) = with_topic(TopicConfig::keep_all());
    append_numbered(&store, 0..3);
    store.checkpoint(COPY).unwrap();
    store.close().unwrap();
    site
}

/// Returns the number of operations of this kind that a repair makes.
fn count_in_repair(site: &Site, count: impl Fn(logstead::testing::OpCounts) -> u64) -> u64 {
    let site = killed(site);
    let before = count(site.disk.counts());
    assert!(from_copy(&site).execute(DATA).unwrap().is_complete());
    count(site.disk.counts()) - before
}

#[test]
fn an_outage_of_the_checkpoint_is_not_taken_for_a_loss() {
    let damaged = closed_with_copy();
    damaged.rot("record number 001");
    for nth in 1..=count_in_repair(&damaged, |counts| counts.opens) {
        let site = killed(&damaged);
        site.disk.fail_nth(FaultOp::Open, nth, FaultKind::TooManyFiles, false);
        if let Ok(report) = from_copy(&site).accept_loss(true).execute(DATA) {
            assert_eq!(report.lost, [], "open {nth}");
        }
    }
}

#[test]
fn an_unreadable_partition_of_the_checkpoint_stops_only_a_repair_that_needs_its_records() {
    let (site, store) = with_topic(TopicConfig::keep_all());
    store.create_topic("u", TopicConfig::keep_all()).unwrap();
    append_numbered(&store, 0..3);
    append(&store, "u", "in the other topic");
    store.checkpoint(COPY).unwrap();
    store.close().unwrap();
    site.disk.make_unreadable("/copy/t-0/00000000000000000000.log").unwrap();
    site.rot("in the other topic");
    assert!(from_copy(&site).execute(DATA).unwrap().is_complete());

    site.rot("in the other topic");
    site.rot("record number 001");
    let error = from_copy(&site).execute(DATA).unwrap_err();
    assert!(matches!(error.kind(), ErrorKind::Io { .. }), "{error}");
    assert_eq!(values(&site.options().open_read_only(DATA).unwrap(), "u"), ["in the other topic"]);
}

#[test]
fn failed_reads_do_not_hide_a_truncated_segment_from_a_repair() {
    let (site, store) = with_topic(TopicConfig::keep_all());
    append_numbered(&store, 0..3);
    store.checkpoint(COPY).unwrap();
    let damaged = killed(&site);
    let (log, position) = damaged.find(DATA, "record number 002").unwrap();
    damaged.disk.write_file(&log, &damaged.disk.read_file(&log).unwrap()[..position as usize]).unwrap();
    for nth in 1..=count_in_repair(&damaged, |counts| counts.reads) {
        let site = killed(&damaged);
        for read in [nth, nth + 1] {
            site.disk.fail_nth(FaultOp::Read, read, FaultKind::Io, false);
        }
        let report = from_copy(&site).execute(DATA);
        site.disk.clear_faults();
        if report.is_ok_and(|report| report.is_complete()) {
            assert!(is_sound(&site, DATA), "reads from {nth} on");
        }
    }
}

#[test]
fn an_unreadable_committed_end_of_a_closed_store_does_not_stop_a_repair() {
    let (site, store) = with_topic(TopicConfig::keep_all());
    store.create_topic("u", TopicConfig::keep_all()).unwrap();
    append_numbered(&store, 0..3);
    append(&store, "u", "in the other topic");
    store.checkpoint(COPY).unwrap();
    store.close().unwrap();
    site.rot("in the other topic");
    site.disk.make_unreadable("/data/t-0/logstead-committed").unwrap();
    assert!(!is_sound(&site, DATA));
    from_copy(&site).execute(DATA).unwrap();
    assert_eq!(values(&site.options().open(DATA).unwrap(), "u"), ["in the other topic"]);
}

#[test]
fn a_repair_after_a_kill_syncs_all_segments_that_it_declares_committed() {
    let config = TopicConfig::keep_all().durability(Durability::PageCache).segment_bytes(1_000);
    let (site, store) = with_topic(config);
    append_numbered(&store, 0..1);
    store.checkpoint(COPY).unwrap();
    append_numbered(&store, 1..30);
    let site = killed(&site);
    // A checkpoint of version 0.1 has left no proof in the store, so the repair must look for its records.
    site.disk.delete_file("/data/recovery-point-offset-checkpoint").unwrap();
    assert!(from_copy(&site).execute(DATA).unwrap().is_complete());
    assert_eq!(site.with(after_power_cut(&site.disk)).values(), numbered(0..30));
}

#[test]
fn a_repeated_repair_makes_durable_what_a_failed_sync_has_left() {
    let damaged = closed_with_copy();
    damaged.rot("record number 001");
    damaged.disk.rot("/data/logstead-topics", 0, 1).unwrap();
    damaged.disk.write_file("/data/t-0/00000000000000000000.timeindex", "nonsense").unwrap();
    let file_syncs = count_in_repair(&damaged, |counts| counts.syncs);
    let directory_syncs = count_in_repair(&damaged, |counts| counts.dir_syncs);
    for (op, count) in [(FaultOp::SyncData, file_syncs), (FaultOp::SyncDir, directory_syncs)] {
        for nth in 1..=count {
            let site = killed(&damaged);
            site.disk.fail_nth(op, nth, FaultKind::Io, true);
            let _ = from_copy(&site).execute(DATA);
            site.disk.clear_faults();
            assert!(from_copy(&site).execute(DATA).unwrap().is_complete());
            let report = site.with(after_power_cut(&site.disk)).options().verify(DATA).unwrap();
            assert!(report.is_sound(), "{op:?} {nth}: {report}");
        }
    }
}

#[test]
fn a_lost_page_cache_partition_gets_the_records_of_the_backup_before_it_is_opened() {
    let (site, store) = with_topic(TopicConfig::keep_all().durability(Durability::PageCache));
    append_numbered(&store, 0..5);
    store.sync().unwrap();
    store.checkpoint(COPY).unwrap();
    let site = killed(&site);
    site.disk.delete_file(FIRST_LOG).unwrap();
    from_copy(&site).execute(DATA).unwrap();
    assert_eq!(site.values(), numbered(0..5));
}

#[test]
fn a_partition_that_has_lost_its_segment_and_its_start_stays_damaged_until_a_repair() {
    let (site, store) = with_topic(TopicConfig::keep_all());
    append_numbered(&store, 0..3);
    store.checkpoint(COPY).unwrap();
    let site = killed(&site);
    site.disk.delete_file(FIRST_LOG).unwrap();
    site.disk.delete_file("/data/t-0/leader-epoch-checkpoint").unwrap();
    let store = site.options().open(DATA).unwrap();
    let end = store.topic("t").unwrap().partition(0).and_then(|partition| partition.try_log_end_offset());
    assert!(end.unwrap_err().is_corrupt());
    let _ = store.close();
    assert!(from_copy(&site).execute(DATA).unwrap().is_complete());
    assert_eq!(site.values(), numbered(0..3));
}

#[test]
fn a_repair_names_the_topics_whose_settings_are_newer_than_the_backup() {
    let (site, store) = with_topic(TopicConfig::keep_all());
    store.create_topic("again", TopicConfig::keep_all()).unwrap();
    store.checkpoint(COPY).unwrap();
    store.delete_topic("again").unwrap();
    for name in ["again", "newer"] {
        store.create_topic(name, TopicConfig::default().cleanup_policy(CleanupPolicy::COMPACT)).unwrap();
    }
    store.close().unwrap();
    site.disk.rot("/data/logstead-topics", 0, 1).unwrap();
    site.disk.delete_file("/data/logstead-settings").unwrap();
    let without_backup = Repair::default().options(site.options()).execute(DATA).unwrap_err();
    assert!(without_backup.to_string().contains("Store::update_topic"), "{without_backup}");

    let named =
        |report: RepairReport| Vec::from_iter(report.remaining.into_iter().map(|finding| finding.file));
    let expected = ["/data/again-0", "/data/newer-0"].map(PathBuf::from);
    assert_eq!(named(from_copy(&site).plan(DATA).unwrap()), expected);
    assert_eq!(named(from_copy(&site).execute(DATA).unwrap()), expected);
}

/// The program runs once between the corruption and the repair, which is how a user learns of the corruption.
mod after_a_run {
    use super::*;

    /// Opens the store, reads what can be read, lets open transactions time out, and closes the store.
    fn run_once(site: &Site) {
        let store = site.options().open(DATA).unwrap();
        let partition = store.topic("t").unwrap().partition(0).unwrap();
        let _ = partition.range(..).map(Iterator::count);
        site.clock.advance(std::time::Duration::from_secs(3_600));
        let _ = store.maintain();
        let _ = store.close();
    }

    /// Returns the committed values, and checks that no transaction is left open.
    fn committed(site: &Site) -> Vec<String> {
        let store = site.options().open(DATA).unwrap();
        let partition = store.topic("t").unwrap().partition(0).unwrap();
        assert_eq!(partition.last_stable_offset().unwrap(), partition.try_log_end_offset().unwrap());
        values(&store, "t")
    }

    fn commit(store: &Store, producer: &logstead::Producer, value: &str) {
        let transaction = producer.begin().unwrap();
        transaction.send(Record::to("t").value(value)).unwrap();
        transaction.commit().unwrap();
        store.sync().unwrap();
    }

    #[test]
    fn a_restored_batch_of_an_interrupted_transaction_is_aborted() {
        for is_power_cut in [false, true] {
            let (site, store) = with_topic(TopicConfig::keep_all());
            append(&store, "t", "before");
            let transaction = store.producer().unwrap().begin().unwrap();
            transaction.send(Record::to("t").value("never committed")).unwrap().wait().unwrap();
            append(&store, "t", "after");
            store.archive_to(directory(&site.disk), on_request()).unwrap().stop().unwrap();
            let site = if is_power_cut { site.with(after_power_cut(&site.disk)) } else { killed(&site) };
            // With a journal, only a replay puts the batch into its segment.
            if site.find("/data/t-0", "never committed").is_none() {
                continue;
            }
            let (log, position) = site.find("/data/t-0", "never committed").unwrap();
            site.disk.rot(log, position, 1).unwrap();
            run_once(&site);
            assert!(site.repair().execute(DATA).unwrap().is_complete());
            assert_eq!(committed(&site), ["before", "after"], "power cut: {is_power_cut}");
        }
    }

    #[test]
    fn the_restored_half_of_an_interrupted_transaction_is_not_committed() {
        const COMMITTED: usize = 6;
        let (site, store) = with_topic(TopicConfig::keep_all());
        let producer = store.producer().unwrap();
        // After so many transactions, the producer uses its ids again.
        for _ in 0..COMMITTED {
            commit(&store, &producer, "committed");
        }
        let transaction = producer.begin().unwrap();
        transaction.send(Record::to("t").value("first half")).unwrap().wait().unwrap();
        store.checkpoint(COPY).unwrap();
        transaction.send(Record::to("t").value("second half")).unwrap().wait().unwrap();
        let site = killed(&site);
        let (log, position) = site.find("/data/t-0", "first half").unwrap();
        site.disk.write_file(&log, &site.disk.read_file(&log).unwrap()[..position as usize]).unwrap();
        run_once(&site);
        from_copy(&site).accept_loss(true).execute(DATA).unwrap();
        assert_eq!(committed(&site), ["committed"; COMMITTED]);
    }

    #[test]
    fn a_transaction_that_a_recovery_has_aborted_stays_aborted_when_its_lost_segment_is_restored() {
        let (site, store) = with_topic(TopicConfig::keep_all());
        let transaction = store.producer().unwrap().begin().unwrap();
        transaction.send(Record::to("t").value("never committed")).unwrap().wait().unwrap();
        store.checkpoint(COPY).unwrap();
        let site = killed(&site);
        run_once(&site);
        site.disk.delete_file(FIRST_LOG).unwrap();
        run_once(&site);
        from_copy(&site).accept_loss(true).execute(DATA).unwrap();
        assert_eq!(committed(&site), [""; 0]);
    }

    #[test]
    fn a_committed_transaction_that_a_run_has_aborted_for_its_corrupt_marker_is_listed() {
        let (site, store) = with_topic(TopicConfig::keep_all());
        let producer = store.producer().unwrap();
        commit(&store, &producer, "committed");
        let marker_end = store.topic("t").unwrap().partition(0).unwrap().try_size_bytes().unwrap();
        append(&store, "t", "after");
        store.sync().unwrap();
        let site = killed(&site);
        site.disk.rot(FIRST_LOG, marker_end - 3, 1).unwrap();
        run_once(&site);
        let report = Repair::default().options(site.options()).accept_loss(true).execute(DATA).unwrap();
        let is_listed = report.lost.iter().any(|loss| loss.offsets.contains(&0));
        assert_ne!(is_listed, committed(&site).contains(&"committed".to_owned()), "{report:?}");
    }

    #[test]
    fn an_interrupted_transaction_ends_once_the_log_of_decisions_is_repaired() {
        const DECISIONS: &str = "/data/__transaction_state-0/00000000000000000000.log";
        let (crashed, store) = with_topic(TopicConfig::keep_all());
        commit(&store, &store.producer().unwrap(), "committed");
        let transaction = store.producer().unwrap().begin().unwrap();
        transaction.send(Record::to("t").value("interrupted")).unwrap().wait().unwrap();
        store.checkpoint(COPY).unwrap();
        let last_byte =
            crashed.disk.read_file(DECISIONS).unwrap().iter().rposition(|byte| *byte != 0).unwrap();
        for has_backup in [true, false] {
            let site = killed(&crashed);
            site.disk.rot(DECISIONS, last_byte as u64, 1).unwrap();
            run_once(&site);
            let without_backup = Repair::default().options(site.options()).accept_loss(true);
            let repair = if has_backup { from_copy(&site) } else { without_backup };
            assert_eq!(repair.execute(DATA).unwrap().remaining, []);
            assert_eq!(committed(&site), ["committed"], "backup: {has_backup}");
        }
    }

    #[test]
    fn each_restored_batch_of_a_log_with_transactions_gives_the_earlier_outcomes() {
        let (site, store) = with_topic(TopicConfig::keep_all());
        commit(&store, &store.producer().unwrap(), "first");
        let aborted = store.producer().unwrap().begin().unwrap();
        aborted.send(Record::to("t").value("aborted")).unwrap().wait().unwrap();
        aborted.abort().unwrap();
        commit(&store, &store.producer().unwrap(), "second");
        store.checkpoint(COPY).unwrap();
        store.close().unwrap();
        // A close does not sync its snapshot, so a power cut can take it.
        let sound = site
            .without(|path| path.starts_with("/data/t-0") && path.extension() == Some("snapshot".as_ref()));
        const BELOW_BATCH_BYTES: usize = 60;
        for position in (0..sound.disk.read_file(FIRST_LOG).unwrap().len()).step_by(BELOW_BATCH_BYTES) {
            let site = killed(&sound);
            site.disk.rot(FIRST_LOG, position as u64, 1).unwrap();
            run_once(&site);
            assert!(from_copy(&site).execute(DATA).unwrap().is_complete());
            assert_eq!(committed(&site), ["first", "second"], "byte {position}");
        }
    }
}
