//! When a store has a journal, what it saves, and what happens to it after errors and damage.

use std::time::Duration;

use logstead::admin::Maintenance;
use logstead::archive::Repair;
use logstead::testing::{FaultKind, FaultOp, SimDisk};
use logstead::{CleanupPolicy, Durability, Producer, Record, Store, TopicConfig};

use super::{
    DIR, FILE_BYTES, JOURNAL, PARTITIONS, Site, assert_has_all, contains, eager, has_journal, numbers, plain,
};
use crate::common::search::position_of;
use crate::common::{after_power_cut, crash_disk, sample, seed};

#[test]
fn a_store_has_a_journal_only_while_commits_over_several_partitions_are_frequent() {
    let mut site = Site::new(plain());
    for _ in 0..100 {
        site.flush().unwrap();
        site.wait(1_000);
    }
    for _ in 0..300 {
        site.producer.send(Record::to("t").partition(0).value("0")).unwrap().wait().unwrap();
    }
    site.wait(1);
    assert!(!has_journal(&site.disk));
    site.be_busy();
    assert_eq!(site.syncs_of(|site| site.flush()), 1);
    // The store says when it needs maintenance, and nothing else happens.
    let mut waited = Duration::ZERO;
    while has_journal(&site.disk) {
        let due = site.store.maintain().unwrap().next_due.unwrap();
        waited += if has_journal(&site.disk) { due } else { Duration::ZERO };
        assert!(waited <= Duration::from_secs(60));
        site.clock.advance(due);
    }
    site.be_busy();
    assert!(has_journal(&site.disk));
    site.store.close().unwrap();
    assert!(!has_journal(&site.disk) && !contains(&site.disk, "logstead-journal"));
}

#[test]
fn a_store_makes_no_journal_if_it_is_turned_off_or_space_is_short() {
    for (options, capacity) in [
        (plain().journal(false), None),
        (Store::options().maintenance(Maintenance::Manual), None),
        (plain().max_store_bytes(100 << 20), None),
        (plain(), Some(100 << 20)),
    ] {
        let mut site = Site::new(options);
        site.disk.set_capacity(capacity);
        site.be_busy();
        assert!(!has_journal(&site.disk));
        assert_eq!(site.syncs_of(|site| site.flush()), PARTITIONS as u64);
    }
}

#[test]
fn a_store_with_the_default_settings_makes_a_journal() {
    let mut site = Site::new(Store::options());
    // Its threads make it meanwhile.
    while site.syncs_of(|site| site.flush()) > 1 {
        assert!(site.written < 100_000);
    }
    assert!(has_journal(&site.disk));
    site.store.close().unwrap();
    assert!(!has_journal(&site.disk));
}

#[test]
fn the_journal_gives_its_space_to_records_when_the_disk_is_full() {
    let mut site = Site::journaled();
    site.disk.set_capacity(Some(crate::common::used(&site.disk)));
    site.producer
        .send(Record::to("t").partition(0).value(&format!("9 {:10000}", "")))
        .unwrap()
        .wait()
        .unwrap();
    assert!(!has_journal(&site.disk));
    site.flush().unwrap();
}

#[test]
fn syncs_that_nobody_waits_for_share_a_frame() {
    let mut site = Site::journaled();
    site.clock.advance(Duration::from_millis(20));
    // The markers of the last transaction.
    assert_eq!(site.syncs_of(|site| site.store.maintain().map(drop)), 1);
}

#[test]
fn frames_leave_the_journal_within_five_seconds() {
    let site = Site::journaled();
    site.wait(20);
    site.wait(5_000);
    let disk = after_power_cut(&site.disk);
    for file in disk.files().iter().filter(|file| file.starts_with(JOURNAL)) {
        assert!(disk.read_file(file).unwrap()[4096..].iter().all(|byte| *byte == 0), "{file:?}");
    }
    assert_has_all(
        &plain().restart_interval_bytes(512).eager_journal(FILE_BYTES, false).disk(&disk).open(DIR).unwrap(),
        site.written,
    );
}

#[test]
fn a_compaction_and_the_deletion_of_a_topic_leave_no_copy_of_a_record_in_the_journal() {
    let site = Site::journaled();
    site.store.create_topic("kept", TopicConfig::default().cleanup_policy(CleanupPolicy::COMPACT)).unwrap();
    site.store.create_topic("gone", TopicConfig::default()).unwrap();
    for values in [["first", "first"], ["old secret", "other secret"], ["new", "last"]] {
        for (topic, value) in ["kept", "gone"].into_iter().zip(values) {
            site.producer.send(Record::to(topic).key("k").value(value)).unwrap();
        }
        site.producer.flush().unwrap();
    }
    site.store.compact_now("kept").unwrap();
    assert!(!contains(&site.disk, "old secret") && !contains(&after_power_cut(&site.disk), "old secret"));
    for topic in ["kept", "gone"] {
        site.producer.send(Record::to(topic).key("k").value(&format!("{topic} secret"))).unwrap();
    }
    site.producer.flush().unwrap();
    site.store.delete_topic("gone").unwrap();
    assert!(!contains(&site.disk, "gone secret") && !contains(&site.disk, "other secret"));
}

#[test]
fn the_journal_has_no_plain_text_of_an_encrypted_topic() {
    let mut site = Site::new(eager().keyring(logstead::encryption::Key::from_bytes([7; 32])));
    site.store.create_topic("vault", TopicConfig::default().partitions(2).encrypted()).unwrap();
    let flush = |site: &mut Site| {
        let records = (0..2).map(|partition| Record::to("vault").partition(partition).value("a secret"));
        site.producer.send_all(records).map(drop)
    };
    flush(&mut site).unwrap();
    assert_eq!(site.syncs_of(flush), 1);
    assert!(!contains(&site.disk, "a secret"));
}

#[test]
fn a_failure_of_the_journal_fails_no_commit() {
    for is_atomic in [false, true] {
        let mut site = Site::journaled();
        site.disk.fail_nth(FaultOp::SyncData, 1, FaultKind::Io, false);
        if is_atomic {
            site.transact().unwrap()
        } else {
            site.flush().unwrap()
        }
        assert_has_all(&eager().disk(&after_power_cut(&site.disk)).open(DIR).unwrap(), site.written);
        site.wait(1);
        assert!(!has_journal(&site.disk));
        site.flush().unwrap();
        assert_has_all(&site.store, site.written);
    }
}

#[test]
fn a_partition_that_replay_cannot_write_keeps_its_records_and_does_not_stop_the_others() {
    let site = Site::journaled();
    let disk = after_power_cut(&site.disk);
    let segment = format!("{DIR}/t-2/{:020}.log", 0);
    disk.hold(&segment, u32::MAX).unwrap();
    let store = eager().disk(&disk).open(DIR).unwrap();
    assert_eq!(numbers(&store, "t", 1).unwrap().len(), site.written);
    assert!(numbers(&store, "t", 2).unwrap_err().to_string().contains("t-2"));
    let _ = store.close();
    disk.hold(&segment, 0).unwrap();
    assert_has_all(&eager().disk(&after_power_cut(&disk)).open(DIR).unwrap(), site.written);
}

#[test]
fn a_failed_write_of_the_replay_does_not_turn_an_unsynced_tail_into_corruption() {
    const SEEDS: u64 = 16;
    const WRITES: u64 = 8;
    let mut site = Site::new(eager());
    site.store.update_topic("t", TopicConfig::default().durability(Durability::PageCache)).unwrap();
    site.transact().unwrap();
    site.transact().unwrap();
    (0..10).for_each(|_| site.flush().unwrap());
    let all_numbers =
        |store: &Store| Vec::from_iter((0..PARTITIONS).map(|at| numbers(store, "t", at).unwrap()));
    for seed in 0..SEEDS {
        let expected = all_numbers(&eager().disk(&site.disk.crash(seed)).open(DIR).unwrap());
        for nth in 1..=WRITES {
            let disk = site.disk.crash(seed);
            let written_bytes = 1;
            disk.fail_write_short(nth, FaultKind::Io, written_bytes);
            drop(eager().flush_threads(1).disk(&disk).open(DIR));
            disk.clear_faults();
            assert_eq!(all_numbers(&eager().disk(&disk).open(DIR).unwrap()), expected, "{seed}, {nth}");
        }
    }
}

#[test]
fn an_open_that_can_neither_read_nor_replace_the_catalog_does_not_lose_the_journal() {
    const CREATIONS: u64 = 8;
    let site = Site::journaled();
    // With such a topic the catalog has a copy.
    site.store.create_topic("ledger", TopicConfig::keep_all().append_only()).unwrap();
    for nth in 1..=CREATIONS {
        let disk = after_power_cut(&site.disk);
        disk.make_unreadable(format!("{DIR}/logstead-topics")).unwrap();
        let is_sticky = true;
        disk.fail_nth(FaultOp::Create, nth, FaultKind::NoSpace, is_sticky);
        drop(plain().flush_threads(1).disk(&disk).open(DIR));
        disk.clear_faults();
        let store = plain().disk(&disk).open(DIR).unwrap();
        let unreadable = &store.recovery_report().unreadable_files;
        assert!(!unreadable.iter().any(|file| file.starts_with(JOURNAL)), "{nth}");
        assert_has_all(&store, site.written);
    }
}

#[test]
fn a_store_opens_on_a_disk_that_has_no_room_beside_its_journal() {
    let site = Site::journaled();
    let disk = after_power_cut(&site.disk);
    disk.set_capacity(Some(crate::common::used(&disk)));
    assert_has_all(&plain().disk(&disk).open(DIR).unwrap(), site.written);
}

#[test]
fn a_replay_can_be_interrupted_anywhere() {
    let site = Site::journaled();
    let disk = after_power_cut(&site.disk);
    disk.record_states(true);
    let _store = plain().journal(false).disk(&disk).open(DIR).unwrap();
    assert!(!has_journal(&disk));
    for point in sample(disk.crash_points(), 4) {
        for disk in point.states(3, seed()).chain([point.killed(1)]) {
            assert_has_all(&plain().disk(&disk).open_read_only(DIR).unwrap(), site.written);
            assert_has_all(&plain().disk(&disk).open(DIR).unwrap(), site.written);
        }
    }
}

#[test]
fn a_reader_that_was_opened_before_the_replay_goes_on_with_the_writer() {
    let site = Site::journaled();
    let (disk, clock) = (after_power_cut(&site.disk), site.clock.clone());
    let reader = plain().clock(clock.clone()).disk(&disk).open_read_only(DIR).unwrap();
    assert_has_all(&reader, site.written);
    let store = eager().clock(clock.clone()).disk(&disk).open(DIR).unwrap();
    let mut site = Site { clock, disk, producer: store.producer().unwrap(), store, written: site.written };
    site.flush().unwrap();
    assert_has_all(&reader, site.written);
    site.store.delete_topic("t").unwrap();
    site.store.create_topic("t", TopicConfig::keep_all().partitions(PARTITIONS as u32)).unwrap();
    site.written = 0;
    site.flush().unwrap();
    assert_has_all(&reader, 1);
}

#[test]
fn a_damaged_frame_is_reported_as_a_loss_and_later_frames_are_used() {
    let mut site = Site::new(eager());
    (0..4).for_each(|_| site.flush().unwrap());
    let disk = after_power_cut(&site.disk);
    disk.write_file(format!("{DIR}/t-0/logstead-committed"), b"").unwrap();
    // A byte of the first frame.
    disk.rot(format!("{JOURNAL}/frames-0"), 4096 + 100, 1).unwrap();
    assert!(!plain().disk(&disk).verify(DIR).unwrap().is_sound());
    let store = plain().disk(&disk).open(DIR).unwrap();
    assert!(store.recovery_report().to_string().contains("committed records are damaged"));
    let partition = store.topic("t").unwrap().partition(0).unwrap();
    assert!(partition.get(0).unwrap_err().is_corrupt());
    assert_eq!(partition.get(3).unwrap().unwrap().record().value(), Some(&b"3"[..]));
}

#[test]
fn a_damaged_frame_is_reported_also_if_no_later_one_has_its_partitions() {
    let mut site = Site::journaled();
    site.store.create_topic("payments", TopicConfig::keep_all().partitions(2)).unwrap();
    for value in ["first", "PAYMENT"] {
        site.producer.send_all([0, 1].map(|to| Record::to("payments").partition(to).value(value))).unwrap();
    }
    site.flush().unwrap();
    let (disk, file) = (after_power_cut(&site.disk), format!("{JOURNAL}/frames-0"));
    assert!(plain().disk(&disk).verify(DIR).unwrap().is_sound());
    let at = position_of(&disk.read_file(&file).unwrap(), "PAYMENT").unwrap();
    disk.rot(&file, at as u64, 1).unwrap();
    assert!(plain().disk(&disk).verify(DIR).unwrap().to_string().contains("logstead-journal"));
    let store = plain().disk(&disk).open(DIR).unwrap();
    assert_eq!(store.recovery_report().unreadable_files, [std::path::PathBuf::from(file)]);
    assert_has_all(&store, site.written);
}

#[test]
fn a_backup_that_was_copied_beside_the_journal_of_a_crashed_store_is_refused() {
    let mut site = Site::journaled();
    site.store.checkpoint("/copy").unwrap();
    (0..2).for_each(|_| site.flush().unwrap());
    let disk = site.disk.kill();
    for name in ["frames-0", "frames-1"] {
        let frames = disk.read_file(format!("{JOURNAL}/{name}")).unwrap();
        disk.write_file(format!("/copy/logstead-journal/{name}"), frames).unwrap();
    }
    let (before, options) = (disk.content_hash(), || plain().disk(&disk));
    let errors = [
        options().verify("/copy").err(),
        options().open_read_only("/copy").err(),
        options().open("/copy").err(),
    ];
    for error in errors.map(Option::unwrap) {
        assert!(error.to_string().contains("logstead-journal of another store"), "{error}");
    }
    assert_eq!(disk.content_hash(), before);
}

#[test]
fn a_repair_finds_nothing_to_do_after_a_power_cut() {
    let site = Site::journaled();
    let disk = after_power_cut(&site.disk);
    let repair = Repair::default().accept_loss(true).options(plain().disk(&disk));
    assert_eq!(repair.plan(DIR).unwrap(), Default::default());
    assert_eq!(repair.execute(DIR).unwrap(), Default::default());
    assert_has_all(&plain().disk(&disk).open(DIR).unwrap(), site.written);
}

#[test]
fn earlier_versions_find_a_line_that_they_refuse_whenever_the_journal_has_a_frame() {
    let site = Site::journaled();
    let catalog = after_power_cut(&site.disk).read_file(format!("{DIR}/logstead-topics")).unwrap();
    assert!(!catalog.starts_with(b"logstead-topics 1\n"));
    site.store.checkpoint("/copy").unwrap();
    assert!(site.disk.read_file("/copy/logstead-topics").unwrap().starts_with(b"logstead-topics 1\n"));
}

#[test]
fn many_threads_that_commit_while_the_journal_turns_over_lose_nothing() {
    const THREADS: usize = 4;
    const EACH: usize = 60;
    let disk = crash_disk(seed());
    disk.set_sync_time(Duration::from_micros(200));
    let store = Store::options()
        .restart_interval_bytes(512)
        .eager_journal(FILE_BYTES / 2, true)
        .disk(&disk)
        .open(DIR)
        .unwrap();
    let config = TopicConfig::keep_all().partitions(PARTITIONS as u32).segment_bytes(4_000);
    store.create_topic("t", config).unwrap();
    let commit = |producer: &Producer, number: usize| {
        let value = number.to_string();
        if number.is_multiple_of(3) {
            return producer.send_all(Site::records(&value)).map(drop);
        }
        let txn = producer.begin()?;
        Site::records(&value).try_for_each(|record| txn.send(record).map(drop))?;
        txn.commit()
    };
    let cuts: Vec<(usize, SimDisk)> = std::thread::scope(|scope| {
        let work = |thread: usize| {
            let producer = store.producer().unwrap();
            let mut cuts = Vec::new();
            for number in thread * EACH..(thread + 1) * EACH {
                commit(&producer, number).unwrap();
                cuts.extend((number % 20 == 19).then(|| (number, disk.crash(number as u64))));
            }
            cuts
        };
        let threads: Vec<_> = (0..THREADS).map(|thread| scope.spawn(move || work(thread))).collect();
        threads.into_iter().flat_map(|thread| thread.join().unwrap()).collect()
    });
    for (last, disk) in cuts {
        let store = plain().disk(&disk).open(DIR).unwrap();
        let all = Vec::from_iter((0..PARTITIONS).map(|partition| numbers(&store, "t", partition).unwrap()));
        for number in 0..THREADS * EACH {
            let count = all.iter().filter(|numbers| numbers.contains(&number)).count();
            let is_acknowledged = (last - last % EACH..=last).contains(&number);
            let may_be_partial = number.is_multiple_of(3) || count == 0;
            assert!(count == all.len() || may_be_partial && !is_acknowledged, "{number} after {last}");
        }
    }
}

#[test]
fn the_records_of_the_journal_come_back_if_their_segment_is_lost() {
    let (site, copy) = (Site::journaled(), SimDisk::new(seed()));
    let killed = site.disk.kill();
    for file in killed.files().iter().filter(|file| !file.ends_with("t-1/00000000000000000000.log")) {
        copy.write_file(file, killed.read_file(file).unwrap()).unwrap();
    }
    let store = plain().disk(&copy).open(DIR).unwrap();
    let partition = store.topic("t").unwrap().partition(1).unwrap();
    let first_bytes =
        |records: logstead::Records| Vec::from_iter(records.iter().map(|record| record.value().unwrap()[0]));
    assert!(Vec::from_iter(partition.scan(0).flatten().flat_map(first_bytes)).ends_with(b"23"));
}

#[test]
fn neither_a_flush_nor_a_transaction_is_acknowledged_a_second_after_one_of_its_segments_was_deleted() {
    for (dir, commit) in [
        ("t-1", Site::flush as fn(&mut Site) -> _),
        ("t-1", Site::transact),
        ("__transaction_state-0", Site::transact),
    ] {
        let mut site = Site::journaled();
        site.disk.delete_file(format!("{DIR}/{dir}/{:020}.log", 0)).unwrap();
        commit(&mut site).unwrap();
        let crashed = after_power_cut(&site.disk);
        site.clock.advance(std::time::Duration::from_secs(1));
        let error = commit(&mut site).unwrap_err();
        assert!(error.to_string().contains("0.log"), "{dir}: {error}");
        // The journal has kept the record that was acknowledged within that second.
        let _ = site.store.close();
        for disk in [crashed, site.disk.kill()] {
            let store = plain().disk(&disk).open(DIR).unwrap();
            let partition = store.topic("t").unwrap().partition(1).unwrap();
            let records =
                partition.isolation_level(logstead::IsolationLevel::ReadCommitted).read(6, 100).unwrap();
            assert_eq!(records.iter().next().unwrap().value().unwrap(), b"4", "{dir}");
        }
    }
}

#[cfg(unix)]
#[test]
fn no_commit_succeeds_a_second_after_another_program_has_deleted_its_segment() {
    let (dir, clock) = (tempfile::tempdir().unwrap(), logstead::clock::ManualClock::new(1_700_000_000_000));
    let store = eager().clock(clock.clone()).open(dir.path()).unwrap();
    store.create_topic("t", TopicConfig::keep_all().partitions(2)).unwrap();
    let producer = store.producer().unwrap();
    let write =
        || producer.send_all([0, 1].map(|partition| Record::to("t").partition(partition).value("a value")));
    for _ in 0..3 {
        write().unwrap();
        store.maintain().unwrap();
    }
    let mut files = std::fs::read_dir(dir.path().join(&JOURNAL[DIR.len() + 1..])).unwrap();
    assert!(
        files.any(|file| std::fs::read(file.unwrap().path())
            .unwrap()
            .windows(7)
            .any(|part| part == b"a value"))
    );
    std::fs::remove_file(dir.path().join(format!("t-1/{:020}.log", 0))).unwrap();
    clock.advance(std::time::Duration::from_secs(1));
    let error = write().unwrap_err();
    assert!(error.to_string().contains("0.log"), "{error}");
}

#[test]
fn a_reader_sees_each_commit_through_a_journal_that_is_begun_after_a_clean_restart() -> logstead::Result<()> {
    let mut site = Site::new(plain());
    site.flush()?;
    site.store.clone().close()?;
    site.store = plain().clock(site.clock.clone()).disk(&site.disk).open(DIR)?;
    site.producer = site.store.producer()?;
    // The files are opened while the store still has the mark of its clean shutdown.
    assert_has_all(&site.store, 1);
    site.be_busy();
    site.flush()?;
    assert_eq!(site.syncs_of(Site::flush), 1);
    assert_has_all(&plain().disk(&site.disk).open_read_only(DIR)?, site.written);
    Ok(())
}
