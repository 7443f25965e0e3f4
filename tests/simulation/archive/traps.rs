//! Cases in which a simpler archive or repair gives a wrong store without an error.

use std::path::PathBuf;

use logstead::archive::{Repair, Restore};
use logstead::encryption::Key;
use logstead::testing::{FaultKind, FaultOp};
use logstead::{ErrorKind, Record, Store, TopicConfig};

use super::support::{
    DATA, DAY, Site, append, append_numbered, assert_same, directory, numbered, on_request, values,
};
use crate::tasks::{block_on, drop_after};

#[test]
fn a_segment_that_is_encrypted_again_with_the_same_name_and_length_is_sent_again() {
    let (site, [old, new]) = (Site::new(), [1, 2].map(|byte| move || Key::from_bytes([byte; 32])));
    let store = site.options().keyring(old()).open(DATA).unwrap();
    store.create_topic("t", TopicConfig::keep_all().encrypted()).unwrap();
    append_numbered(&store, 0..3);
    store.close().unwrap();
    let store = site.options().keyring(vec![new(), old()]).open(DATA).unwrap();
    append_numbered(&store, 3..4);
    let archiver = store.archive_to(directory(&site.disk), on_request()).unwrap();
    archiver.wait().unwrap();
    store.reencrypt_all().unwrap();
    archiver.wait().unwrap();
    let restored = site.restore(Restore::latest()).unwrap();
    assert_same(&restored.contents(), &site.contents());
    assert_eq!(values(&restored.options().keyring(new()).open(DATA).unwrap(), "t"), numbered(0..4));
}

/// Copies the store as `cp -r` does, and opens the copy.
fn copy_of(site: &Site) -> Store {
    for path in site.files(DATA, "") {
        let to = PathBuf::from("/copy").join(path.strip_prefix(DATA).unwrap());
        site.disk.write_file(to, site.disk.read_file(&path).unwrap()).unwrap();
    }
    site.options().open("/copy").unwrap()
}

#[test]
fn a_copy_of_the_directory_or_an_empty_store_continues_the_archive_only_on_request_and_mixes_nothing() {
    for count in [0, 2, 5] {
        let site = Site::new();
        let (store, archiver) = site.archived(on_request());
        append_numbered(&store, 0..15);
        let copy = copy_of(&site);
        append_numbered(&store, 15..17);
        archiver.wait().unwrap();
        append_numbered(&copy, 100..100 + count);
        for other in [&copy, &site.options().open("/empty").unwrap()] {
            let error = other.archive_to(directory(&site.disk), on_request()).unwrap_err();
            assert!(matches!(error.kind(), ErrorKind::ArchiveDiverged { .. }), "{error}");
        }
        copy.archive_to(directory(&site.disk), on_request().take_over(true)).unwrap().wait().unwrap();
        assert_eq!(site.restore(Restore::latest()).unwrap().values(), values(&copy, "t"));
        assert_eq!(site.restore(Restore::round(1)).unwrap().values(), numbered(0..17));
    }
}

#[test]
fn a_restored_store_takes_its_archive_over_without_sending_everything_again() {
    let site = Site::new();
    let (store, _) = site.archived(on_request());
    append_numbered(&store, 0..40);
    store.close().unwrap();
    let (restored, pieces) =
        (site.restore(Restore::latest()).unwrap().open(), site.files("/archive/pieces", ""));
    assert!(restored.archive_to(directory(&site.disk), on_request()).is_err());
    restored.archive_to(directory(&site.disk), on_request().take_over(true)).unwrap().drop_history().unwrap();
    assert_eq!((site.rounds(), site.files("/archive/pieces", "")), (vec![2], pieces));
    assert_eq!(site.restore(Restore::latest()).unwrap().values(), numbered(0..40));
}

#[test]
fn a_replaced_writer_gets_an_error_also_if_its_next_number_is_free_again() {
    for is_pruned in [false, true] {
        let site = Site::new();
        let (store, old) = site.archived(on_request().take_over(true));
        append_numbered(&store, 0..3);
        old.wait().unwrap();
        let copy = copy_of(&site);
        let new = copy.archive_to(directory(&site.disk), on_request()).unwrap();
        for n in 100..102 {
            append_numbered(&copy, n..n + 1);
            if is_pruned { new.drop_history() } else { new.wait() }.unwrap();
        }
        append_numbered(&store, 3..4);
        for _ in 0..2 {
            let error = old.wait().unwrap_err();
            assert!(matches!(error.kind(), ErrorKind::ArchiveTaken { .. }), "{error}");
        }
        assert_eq!(site.rounds(), if is_pruned { vec![3] } else { vec![1, 2, 3] });
        new.prune().unwrap();
        assert_eq!(site.restore(Restore::latest()).unwrap().values(), values(&copy, "t"));
    }
}

#[test]
fn a_wrong_base_offset_is_not_archived_although_the_checksum_is_right() {
    let site = Site::new();
    let (store, archiver) = site.archived(on_request());
    archiver.wait().unwrap();
    append_numbered(&store, 0..3);
    let log = site.files(DATA, ".log").remove(0);
    let batch = 12 + u64::from(site.disk.read_file(&log).unwrap()[11]);
    site.disk.rot(&log, 2 * batch + 7, 8).unwrap();
    let error = archiver.wait().unwrap_err();
    assert!(error.is_corrupt() && error.to_string().contains("base offset"), "{error}");
    assert_eq!(site.rounds(), [1]);
}

#[test]
fn a_restore_names_the_topics_that_retention_would_empty_and_can_lift_their_limits() {
    let site = Site::new();
    let (store, _) = site.archived(on_request());
    store.create_topic("weekly", TopicConfig::default().retention(DAY * 7).retention_bytes(0)).unwrap();
    ["t", "weekly"].iter().for_each(|topic| append(&store, topic, "old"));
    store.close().unwrap();
    site.clock.advance(DAY * 8);
    for (dir, keep_all) in [("/as-it-was", false), ("/lifted", true)] {
        let report = site
            .archive()
            .restore(dir, Restore::latest().keep_all(keep_all).options(site.options()))
            .unwrap();
        assert_eq!(report.expiring, Vec::from_iter((!keep_all).then_some("weekly")));
        let restored = site.options().open(dir).unwrap();
        assert_eq!(values(&restored, "weekly"), ["old"]);
        site.clock.advance(DAY);
        restored.maintain().unwrap();
        assert_eq!(values(&restored, "weekly").len(), usize::from(keep_all));
    }
}

/// Returns a closed store with one transaction for each outcome, one after the other.
fn transactions(commits: &[bool]) -> Site {
    let site = Site::new();
    let store = site.open();
    let producer = store.producer().unwrap();
    for (value, commits) in numbered(0..99).iter().zip(commits) {
        let txn = producer.begin().unwrap();
        txn.send(Record::to("t").value(value)).unwrap().wait().unwrap();
        if *commits { txn.commit() } else { txn.abort() }.unwrap();
    }
    store.close().unwrap();
    site
}

#[test]
fn giving_up_a_marker_shows_no_aborted_record_and_lists_each_committed_one_that_it_hides() {
    let commits = [false, true, true, true, false, false, true, false, true];
    let sound = transactions(&commits);
    for (value, has_index) in
        numbered(0..commits.len() as u32).iter().flat_map(|it| [(it, true), (it, false)])
    {
        let site = sound.without(|path| !has_index && path.extension().is_some_and(|it| it == "txnindex"));
        // The marker follows the record, in the same segment or at the start of the next one.
        let (log, at) = site.find(DATA, value).unwrap();
        let marker = at + value.len() as u64 + 1;
        match site.disk.read_file(&log).unwrap().len() as u64 > marker {
            true => site.disk.rot(log, marker + 70, 1),
            false => {
                site.disk.rot(site.files("/data/t-0", ".log").iter().find(|it| **it > log).unwrap(), 70, 1)
            }
        }
        .unwrap();
        let report = Repair::default().accept_loss(true).options(site.options()).execute(DATA).unwrap();
        let is_listed = report.lost.iter().any(|loss| loss.transaction.is_some());
        let mut expected = sound.values();
        // The index proves an abort. It proves no commit, because a run on the damaged log may have written it.
        let is_proven = has_index && !expected.contains(value);
        assert!(report.remaining.is_empty() && !(is_proven && is_listed), "{value}: {report:?}");
        expected.retain(|other| other != value || !is_listed);
        assert_eq!(site.values(), expected, "{value}, {has_index}");
    }
}

#[test]
fn one_restored_topic_has_a_transaction_that_was_decided_before_its_marker_was_synced() {
    let site = Site::new();
    let store = site.open();
    store.create_topic("other", TopicConfig::keep_all()).unwrap();
    let txn = store.producer().unwrap().begin().unwrap();
    ["t", "other"].iter().for_each(|topic| drop(txn.send(Record::to(*topic).value("paid")).unwrap()));
    txn.commit().unwrap();
    // A second process sees only what is synced.
    let reader = site.options().open_read_only(DATA).unwrap();
    let round = reader.archive_to(directory(&site.disk), on_request()).unwrap().wait().unwrap();
    let archived = site.archive().partitions(round.number).unwrap();
    assert_eq!(archived.iter().find(|it| it.topic == "t").unwrap().offsets, 0..1);
    let restored = site.restore(Restore::latest().topic("t")).unwrap();
    assert_eq!(restored.values(), ["paid"]);
    assert!(restored.open().topic("other").is_err());
}

#[test]
fn a_segment_that_is_put_back_gets_its_indexes() {
    let sound =
        transactions(&[false, true, false, true, true, false, true, true, false, true, true, true, true]);
    sound.archived(on_request()).0.close().unwrap();
    let is_of_first =
        |path: &PathBuf| path.starts_with("/data/t-0") && path.file_stem().unwrap() == "00000000000000000000";
    let site = sound.without(is_of_first);
    assert!(site.repair().execute(DATA).unwrap().is_complete());
    let files = Vec::from_iter(sound.disk.files().into_iter().filter(is_of_first));
    assert_eq!(files.len(), 4);
    for path in files {
        assert_eq!(site.disk.read_file(&path).unwrap(), sound.disk.read_file(&path).unwrap(), "{path:?}");
    }
}

#[test]
fn a_checkpoint_of_a_store_that_was_set_back_keeps_the_records_and_topics_that_only_it_has() {
    // The store shows it by fewer records, by other records, by the time of its catalog, or by none of these.
    for (lost, written, catalog_ms) in [(1, 0, 0), (1, 2, 0), (0, 0, 1_000), (0, 0, 0), (0, 2, 0)] {
        let site = Site::new();
        site.disk.set_time_ms(0);
        let store = site.open();
        append_numbered(&store, 0..3);
        store.close().unwrap();
        let (older, store) = (site.with(site.disk.kill()), site.open());
        site.disk.set_time_ms(catalog_ms);
        append_numbered(&store, 3..3 + lost);
        store.create_topic("invoices", TopicConfig::keep_all()).unwrap();
        append(&store, "invoices", "the only copy");
        store.checkpoint("/copy").unwrap();
        for path in site.files("/copy", "") {
            older.disk.write_file(&path, site.disk.read_file(&path).unwrap()).unwrap();
        }
        let store = older.open();
        append_numbered(&store, 100..100 + written);
        if (lost, written) == (0, 2) {
            // This is another topic with the same name.
            store.create_topic("invoices", TopicConfig::keep_all()).unwrap();
            store.delete_topic("invoices").unwrap();
        }
        let error = store.checkpoint("/copy").unwrap_err();
        assert!(error.to_string().contains("set back to an older state"), "{error}");
        let copy = older.options().open_read_only("/copy").unwrap();
        assert_eq!(values(&copy, "t"), numbered(0..3 + lost));
        assert_eq!(values(&copy, "invoices"), ["the only copy"]);
    }
}

#[test]
fn a_refresh_follows_a_deletion_that_a_power_cut_or_a_full_disk_has_disturbed() {
    for is_full in [false, true] {
        let site = Site::new();
        let store = site.open();
        store.create_topic("old", TopicConfig::keep_all()).unwrap();
        store.checkpoint("/copy").unwrap();
        site.disk.record_states(!is_full);
        if is_full {
            site.disk.fail_nth(FaultOp::Write, 1, FaultKind::NoSpace, false);
        }
        store.delete_topic("old").unwrap();
        let points = site.disk.crash_points();
        for disk in points.iter().flat_map(|point| point.states(1, 1)).chain([site.disk.crash(1)]) {
            let site = site.with(disk);
            let store = site.open();
            store.checkpoint("/copy").unwrap();
            let copy = site.options().open_read_only("/copy").unwrap();
            assert_eq!(copy.topic("old").is_ok(), store.topic("old").is_ok());
        }
    }
}

#[test]
fn a_wait_for_the_archive_does_not_take_the_answer_of_one_that_was_dropped() {
    let site = Site::new();
    let store = site.open();
    let archiver = store.archive_to(directory(&site.disk), on_request()).unwrap();
    for (polls, end) in (0..3).zip(1..) {
        drop_after(polls, archiver.wait_async()).transpose().unwrap();
        append_numbered(&store, end - 1..end);
        block_on(archiver.wait_async()).unwrap();
        assert_eq!(values(&site.restore(Restore::latest()).unwrap().open(), "t"), numbered(0..end));
    }
}
