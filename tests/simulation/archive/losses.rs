//! Single stories in which a store could fork from its backup, or a repair could hide a loss or undo a removal.

use std::time::Duration;

use logstead::archive::{Repair, Restore};
use logstead::testing::{FaultKind, FaultOp};
use logstead::{
    Acks, CleanupPolicy, Durability, ErrorKind, IsolationLevel, Offset, ProducerConfig, Record, Result,
    Store, TopicConfig,
};

use super::support::{DATA, DAY, Site, append, append_numbered, directory, numbered, on_request, values};
use crate::common::{after_power_cut, crash_disk, fixed_sample};

const BACKUP: &str = "/backup";
const FIRST_SEGMENT: &str = "/data/t-0/00000000000000000000.log";
const LOW_BYTE_OF_EPOCH: u64 = 15;

impl Site {
    fn killed(&self) -> Site {
        self.with(self.disk.kill())
    }

    fn repair_from_checkpoint(&self) -> Repair {
        Repair::from_checkpoint(BACKUP).options(self.options())
    }

    fn without_dir(&self, dir: &str) -> Site {
        self.without(|path| path.starts_with(dir))
    }
}

fn send(store: &Store, record: Record<'_>) -> Result<Offset> {
    Ok(store.producer()?.send(record)?.wait()?.offset)
}

#[test]
fn the_offsets_of_a_backup_are_not_used_again_after_a_power_cut_and_a_lost_segment() -> Result<()> {
    for (durability, is_of_reader) in
        [(Durability::Disk, false), (Durability::PageCache, false), (Durability::Disk, true)]
    {
        let site = Site::new();
        let store = site.options().open(DATA)?;
        store.create_topic("t", TopicConfig::keep_all().durability(durability))?;
        append_numbered(&store, 0..3);
        let copier = if is_of_reader { site.options().open_read_only(DATA)? } else { store.clone() };
        copier.archive_to(directory(&site.disk), on_request())?.stop()?;
        let site = site.with(after_power_cut(&site.disk));
        site.disk.delete_file(FIRST_SEGMENT)?;
        let store = site.options().open(DATA)?;
        assert_eq!(send(&store, Record::to("t").value(&numbered(3..4)[0]))?, 3);
        store.close()?;
        assert!(site.repair().execute(DATA)?.is_complete());
        assert_eq!(site.values(), numbered(0..4));
    }
    Ok(())
}

#[test]
fn a_round_with_new_records_costs_the_store_one_sync_or_for_many_partitions_two() -> Result<()> {
    let site = Site::new();
    let store = site.options().open(DATA)?;
    store.create_topic("t", TopicConfig::keep_all().partitions(8))?;
    let archiver = store.archive_to(directory(&crash_disk(2)), on_request())?;
    let syncs_of_round = |partitions| -> Result<u64> {
        for partition in 0..partitions {
            send(&store, Record::to("t").partition(partition).value("new"))?;
        }
        let syncs = || site.disk.counts().syncs + site.disk.counts().dir_syncs;
        let before = syncs();
        archiver.wait()?;
        Ok(syncs() - before)
    };
    // The first rounds create files.
    syncs_of_round(8)?;
    syncs_of_round(1)?;
    assert_eq!([syncs_of_round(1)?, syncs_of_round(8)?], [1, 2]);
    Ok(())
}

#[test]
fn a_power_cut_in_a_round_leaves_the_proof_of_the_round_before_it() -> Result<()> {
    let site = Site::new();
    let store = site.open();
    let archiver = store.archive_to(directory(&crash_disk(2)), on_request())?;
    for number in 0..4 {
        append_numbered(&store, number..number + 1);
        site.disk.record_states(number == 3);
        archiver.wait()?;
    }
    for disk in site.disk.crash_points().iter().flat_map(|point| point.states(24, 1)) {
        disk.delete_file(FIRST_SEGMENT)?;
        assert!(send(&site.with(disk).open(), Record::to("t").value("new"))? >= 3);
    }
    Ok(())
}

#[test]
fn a_round_without_new_records_syncs_nothing() -> Result<()> {
    for is_of_reader in [false, true] {
        let site = Site::new();
        let store = site.open();
        append_numbered(&store, 0..3);
        let copier = if is_of_reader { site.options().open_read_only(DATA)? } else { store.clone() };
        let archiver = copier.archive_to(directory(&crash_disk(2)), on_request())?;
        archiver.wait()?;
        let syncs = || site.disk.counts().syncs + site.disk.counts().dir_syncs;
        let before = syncs();
        archiver.wait()?;
        assert_eq!(syncs(), before);
    }
    Ok(())
}

#[test]
fn a_repair_reports_a_fork_of_an_undamaged_store() -> Result<()> {
    let site = Site::new();
    let store = site.open();
    append_numbered(&store, 0..2);
    let other = site.killed();
    append(&store, "t", "only in the backup");
    store.checkpoint(BACKUP)?;
    let store = other.open();
    append(&store, "t", "only in the store");
    store.close()?;
    for file in site.files(BACKUP, "") {
        other.disk.write_file(&file, site.disk.read_file(&file)?)?;
    }
    let report = other.repair_from_checkpoint().execute(DATA)?;
    assert!(report.remaining.iter().any(|finding| finding.why.contains("other records")), "{report:?}");
    assert_eq!(other.values().last().unwrap(), "only in the store");
    Ok(())
}

#[test]
fn a_reader_whose_sync_has_failed_copies_the_partition_only_after_the_writer_has_proven_it() -> Result<()> {
    let site = Site::new();
    let store = site.options().open(DATA)?;
    store.create_topic("t", TopicConfig::keep_all().durability(Durability::PageCache))?;
    append_numbered(&store, 0..1);
    let reader = site.options().open_read_only(DATA)?;
    let archiver = reader.archive_to(directory(&crash_disk(2)), on_request());
    archiver?.stop()?;
    append_numbered(&store, 1..2);
    let disk = site.disk.clone();
    disk.fail_nth(FaultOp::SyncData, 1, FaultKind::Io, false);
    let back_up = || reader.archive_to(directory(&crash_disk(2)), on_request())?.stop();
    assert!(back_up().is_err());
    assert!(back_up().is_err());
    assert!(store.sync().is_err());
    store.recover("t", 0)?;
    store.close()?;
    back_up().map(drop)
}

#[test]
fn a_lost_first_segment_stops_a_compaction_so_that_a_repair_brings_no_row_back() -> Result<()> {
    let site = Site::new();
    let store = site.options().open(DATA)?;
    store.create_topic(
        "t",
        TopicConfig::default().cleanup_policy(CleanupPolicy::COMPACT).segment_bytes(300),
    )?;
    for key in ["ada", "bob", "cyd", "dan", "eve", "fay"] {
        send(&store, Record::to("t").key(key).value("an address"))?;
    }
    store.checkpoint(BACKUP)?;
    store.close()?;
    site.disk.delete_file(FIRST_SEGMENT)?;
    let store = site.options().open(DATA)?;
    send(&store, Record::to("t").key("ada"))?;
    for _ in 0..3 {
        site.clock.advance(2 * DAY);
        assert!(store.compact_now("t").is_err_and(|error| error.is_corrupt()));
    }
    store.close()?;
    assert!(site.repair_from_checkpoint().execute(DATA)?.is_complete());
    let last = site.options().open(DATA)?.topic("t")?.partition(0)?.range(..)?.last().unwrap()?;
    assert_eq!((last.key(), last.value()), (Some(&b"ada"[..]), None));
    Ok(())
}

#[test]
fn a_start_before_the_repair_leaves_no_half_of_a_commit() -> Result<()> {
    let site = Site::new();
    let store = site.open();
    store.create_topic("other", TopicConfig::keep_all())?;
    let transfer = store.producer()?.begin()?;
    for topic in ["t", "other"] {
        transfer.send(Record::to(topic).value("transfer"))?.wait()?;
    }
    store.checkpoint(BACKUP)?;
    transfer.commit()?;
    let site = site.killed();
    site.disk.delete_file(FIRST_SEGMENT)?;
    site.options().open(DATA)?.close()?;
    site.repair_from_checkpoint().accept_loss(true).execute(DATA)?;
    let store = site.options().open(DATA)?;
    assert_eq!([values(&store, "t"), values(&store, "other")], [["transfer"], ["transfer"]]);
    Ok(())
}

#[test]
fn a_named_producer_is_not_told_to_repeat_records_that_are_corrupt() -> Result<()> {
    let site = Site::new();
    let named = |store: &Store| store.producer_with(ProducerConfig::default().producer_name("import"));
    let store = site.open();
    let producer = named(&store)?;
    for value in numbered(0..3) {
        producer.send(Record::to("t").value(&value))?.wait()?;
    }
    store.checkpoint(BACKUP)?;
    let site = site.killed();
    site.rot(&numbered(2..3)[0]);
    for _ in 0..2 {
        let store = site.open();
        let error = named(&store)?.last_offset("t", 0).unwrap_err();
        assert!(matches!(error.kind(), ErrorKind::Corrupt { .. }), "{error}");
        store.close()?;
    }
    assert!(site.repair_from_checkpoint().execute(DATA)?.is_complete());
    assert_eq!(named(&site.open())?.last_offset("t", 0)?, Some(2));
    Ok(())
}

#[test]
fn a_recovery_does_not_take_a_corrupt_leader_epoch_for_that_of_the_log() -> Result<()> {
    const EPOCHS: &str = "/data/t-0/leader-epoch-checkpoint";
    let site = Site::new();
    let store = site.options().open(DATA)?;
    store.create_topic("t", TopicConfig::keep_all().durability(Durability::PageCache))?;
    append_numbered(&store, 0..1);
    let site = site.killed();
    let epochs = site.disk.read_file(EPOCHS)?;
    site.disk.rot(FIRST_SEGMENT, LOW_BYTE_OF_EPOCH, 4)?;
    site.options().open(DATA)?.close()?;
    assert_eq!(site.disk.read_file(EPOCHS)?, epochs);
    Ok(())
}

/// No repair changes the batches of a compacted segment.
#[test]
fn a_compaction_corrects_a_corrupt_leader_epoch() -> Result<()> {
    for keys_of_first_batch in [&["kept"][..], &["kept", "replaced"]] {
        let site = Site::new();
        let store = site.options().open(DATA)?;
        let topic = store.create_topic("t", TopicConfig::default().cleanup_policy(CleanupPolicy::COMPACT))?;
        for keys in [keys_of_first_batch, &["replaced"], &["replaced"]] {
            let records = keys.iter().map(|key| Record::to("t").key(key).value("v"));
            topic.partition(0)?.append(records, None, Acks::All)?;
        }
        site.disk.rot(FIRST_SEGMENT, LOW_BYTE_OF_EPOCH, 4)?;
        assert_eq!(site.options().verify(DATA)?.damaged.len(), 1);
        store.compact_now("t")?;
        assert_eq!(site.options().verify(DATA)?.damaged.len(), 0);
    }
    Ok(())
}

#[test]
fn a_checkpoint_that_is_repaired_from_a_newer_archive_keeps_its_records() -> Result<()> {
    let site = Site::new();
    let store = site.open();
    append_numbered(&store, 0..5);
    store.checkpoint(BACKUP)?;
    store.delete_records("t", 0, 2)?;
    append_numbered(&store, 5..7);
    store.archive_to(directory(&site.disk), on_request())?.stop()?;
    let (file, position) = site.find(BACKUP, &numbered(3..4)[0]).unwrap();
    site.disk.rot(file, position, 1)?;
    assert!(site.repair().execute(BACKUP)?.is_complete());
    assert_eq!(values(&site.options().open_read_only(BACKUP)?, "t"), numbered(0..5));
    Ok(())
}

#[test]
fn the_repetition_of_an_interrupted_repair_lists_its_loss_once() -> Result<()> {
    let site = Site::new();
    let store = site.open();
    append_numbered(&store, 0..3);
    store.close()?;
    site.rot(&numbered(1..2)[0]);
    let repair = |site: &Site| Repair::default().options(site.options()).accept_loss(true).execute(DATA);
    site.disk.record_states(true);
    let lost = repair(&site)?.lost;
    assert_eq!(Vec::from_iter(lost.iter().map(|loss| loss.offsets.start)), [1]);
    let mut points = site.disk.crash_points();
    // The last steps remove the file of losses, just before the call returns the report.
    points.truncate(points.len() - 2);
    for point in fixed_sample(points, 4) {
        let site = site.with(point.killed(1));
        assert_eq!(repair(&site)?.lost, lost, "after operation {}", point.op());
        assert!(site.with(after_power_cut(&site.disk)).options().verify(DATA)?.is_sound());
        assert!(repair(&site)?.is_complete());
    }
    Ok(())
}

#[test]
fn the_repetition_of_an_interrupted_restore_lists_its_loss() -> Result<()> {
    let site = Site::new();
    let store = site.open();
    append(&store, "t", &"large".repeat(100));
    append_numbered(&store, 0..3);
    store.archive_to(directory(&site.disk), on_request())?.stop()?;
    let (file, position) = site.find("/archive/pieces", &numbered(1..2)[0]).unwrap();
    site.disk.rot(file, position, 1)?;
    let restore =
        |to: &Site| site.archive().restore(DATA, Restore::latest().accept_loss(true).options(to.options()));
    let target = site.with(crash_disk(2));
    target.disk.record_states(true);
    let lost = restore(&target)?.lost;
    assert_eq!(lost.len(), 1);
    let mut points = target.disk.crash_points();
    points.truncate(points.len() - 2);
    for point in fixed_sample(points, 4) {
        // A directory that opens has no corrupt bytes.
        if let Ok(store) = site.with(point.killed(1)).options().open(DATA)
            && store.topic("t").is_ok()
        {
            assert_eq!(values(&store, "t").len(), 3);
        }
        assert_eq!(restore(&site.with(point.killed(1)))?.lost, lost, "after operation {}", point.op());
    }
    Ok(())
}

#[test]
fn a_repair_lists_the_ends_of_disk_topics_when_it_gives_up_a_corrupt_journal() -> Result<()> {
    let site = Site::new();
    let store = site.options().eager_journal(24 * 1024, true).open(DATA)?;
    store.create_topic("t", TopicConfig::keep_all().partitions(2))?;
    store.create_topic("cache", TopicConfig::keep_all().durability(Durability::PageCache))?;
    let producer = store.producer()?;
    for value in numbered(0..5) {
        let transfer = producer.begin()?;
        for partition in 0..2 {
            transfer.send(Record::to("t").partition(partition).value(&value))?;
        }
        transfer.commit()?;
    }
    let site = site.with(after_power_cut(&site.disk));
    let (file, position) = site.find("/data/logstead-journal", &numbered(2..3)[0]).unwrap();
    site.disk.rot(file, position, 1)?;
    let report = Repair::default().options(site.options()).accept_loss(true).execute(DATA)?;
    let of_users = report.lost.iter().filter(|loss| !loss.topic.starts_with("__"));
    let listed = Vec::from_iter(of_users.map(|loss| (loss.topic.as_str(), loss.partition, loss.offsets.end)));
    assert_eq!(listed, [("t", 0, Offset::MAX), ("t", 1, Offset::MAX)]);
    Ok(())
}

#[test]
fn erased_records_come_back_only_with_accept_loss_and_a_report() -> Result<()> {
    let site = Site::new();
    let store = site.open();
    append_numbered(&store, 0..3);
    store.checkpoint(BACKUP)?;
    store.erase_records("t", |record| record.offset() == 1)?;
    store.checkpoint("/newer")?;
    store.close()?;
    let lose_partition = || site.without_dir("/data/t-0");

    let site = lose_partition();
    let report = site.repair_from_checkpoint().execute(DATA)?;
    assert!(report.remaining.iter().any(|finding| finding.why.contains("could come back")), "{report:?}");
    assert_eq!(site.find(DATA, &numbered(1..2)[0]), None);
    let report = Repair::from_checkpoint("/newer").options(site.options()).execute(DATA)?;
    assert!(report.is_complete(), "{report:?}");
    assert_eq!(site.values().len(), 2);

    let site = lose_partition();
    let report = site.repair_from_checkpoint().accept_loss(true).execute(DATA)?;
    assert!(report.remaining.iter().any(|finding| finding.why.contains("may be back")), "{report:?}");
    assert_eq!(site.values(), numbered(0..3));
    Ok(())
}

#[test]
fn a_repair_does_not_call_itself_complete_if_deleted_records_can_be_back() -> Result<()> {
    let site = Site::new();
    let store = site.open();
    append_numbered(&store, 0..3);
    store.delete_records("t", 0, 2)?;
    let site = site.killed();
    for file in
        site.files("/data/t-0", "").iter().filter(|file| file.to_string_lossy().contains("logstead-start"))
    {
        site.disk.rot(file, 20, 1)?;
    }
    for accept_loss in [false, true] {
        let report = Repair::default().options(site.options()).accept_loss(accept_loss).plan(DATA)?;
        assert!(
            report.remaining.iter().any(|finding| finding.why.contains("deleted or erased")),
            "{report:?}"
        );
    }
    Ok(())
}

#[test]
fn deleted_records_come_back_only_with_accept_loss_if_their_directory_is_lost_after_a_kill() -> Result<()> {
    let site = Site::new();
    let store = site.options().open(DATA)?;
    store.create_topic("t", TopicConfig::default())?;
    append_numbered(&store, 0..3);
    store.checkpoint(BACKUP)?;
    store.delete_records("t", 0, 1)?;
    store.delete_records("t", 0, 2)?;
    let site = site.killed().without_dir("/data/t-0");
    let report = site.repair_from_checkpoint().execute(DATA)?;
    assert!(report.remaining.iter().any(|finding| finding.why.contains("could come back")), "{report:?}");
    let report = site.repair_from_checkpoint().accept_loss(true).execute(DATA)?;
    assert!(report.remaining.iter().any(|finding| finding.why.contains("may be back")), "{report:?}");
    assert_eq!(site.values(), numbered(1..3));
    Ok(())
}

#[test]
fn a_transaction_that_began_in_damage_stays_hidden_after_a_start_and_a_repair() -> Result<()> {
    const BATCH_BYTES: usize = 70;
    let site = Site::new();
    let store = site.options().open(DATA)?;
    store.create_topic("t", TopicConfig::default().durability(Durability::PageCache).segment_bytes(300))?;
    let producer = store.producer()?;
    let send_plain = |value| producer.send(Record::to("t").value(value))?.wait();
    send_plain("v0")?;
    send_plain("v1")?;
    let other = store.producer()?;
    let transaction = other.begin()?;
    transaction.send(Record::to("t").value("v2"))?.wait()?;
    store.checkpoint(BACKUP)?;
    for value in ["v3", "v4", "v5"] {
        send_plain(value)?;
    }
    let site = site.killed();
    let mut bytes = site.disk.read_file(FIRST_SEGMENT)?;
    bytes[BATCH_BYTES..].fill(0);
    site.disk.write_file(FIRST_SEGMENT, bytes)?;
    let store = site.options().open(DATA)?;
    send(&store, Record::to("t").value("v6"))?;
    store.close()?;
    site.repair_from_checkpoint().accept_loss(true).execute(DATA)?;
    for site in [site.with(after_power_cut(&site.disk)), site] {
        assert_eq!(site.values(), ["v0", "v1", "v4", "v5", "v6"]);
    }
    Ok(())
}

#[test]
fn a_repair_aborts_a_transaction_whose_indexed_marker_was_lost_in_a_power_cut() -> Result<()> {
    const COMMITTED_END: &str = "/data/t-0/logstead-committed";
    let site = Site::new();
    let store = site.options().open(DATA)?;
    store.create_topic("t", TopicConfig::default())?;
    let producer = store.producer()?;
    let transaction = producer.begin()?;
    transaction.send(Record::to("t").value("aborted"))?.wait()?;
    store.checkpoint(BACKUP)?;
    send(&store, Record::to("t").value("lost"))?;
    let before_marker = site.disk.read_file(COMMITTED_END)?;
    transaction.abort()?;
    store.topic("t")?.partition(0)?.wait_committed(3, None)?;
    let site = site.killed();
    site.disk.write_file(COMMITTED_END, before_marker)?;
    site.disk.delete_file(FIRST_SEGMENT)?;
    let store = site.options().open(DATA)?;
    assert_eq!(send(&store, Record::to("t").value("new"))?, 2);
    store.close()?;
    site.repair_from_checkpoint().accept_loss(true).execute(DATA)?;
    assert_eq!(site.values(), ["new"]);
    Ok(())
}

#[test]
fn a_failed_sync_in_a_repair_loses_no_record_that_a_kill_has_left_in_the_page_cache() -> Result<()> {
    let site = Site::new();
    let store = site.options().open(DATA)?;
    store.create_topic("t", TopicConfig::default().durability(Durability::PageCache).segment_bytes(1_000))?;
    append_numbered(&store, 0..3);
    store.checkpoint(BACKUP)?;
    append_numbered(&store, 3..40);
    let mut failures = 0;
    for nth in 1..=20 {
        let site = site.killed();
        site.disk.rot(FIRST_SEGMENT, 70, 1)?;
        site.disk.fail_nth(FaultOp::SyncData, nth, FaultKind::Io, false);
        let error = site.repair_from_checkpoint().execute(DATA).err();
        failures += u32::from(error.is_some_and(|error| error.to_string().contains(".log:")));
        site.disk.clear_faults();
        let report = site.repair_from_checkpoint().execute(DATA)?;
        assert!(report.is_complete(), "{nth}: {report:?}");
        assert_eq!(site.with(after_power_cut(&site.disk)).values(), numbered(0..40), "{nth}");
    }
    assert!(failures > 1);
    Ok(())
}

#[test]
fn a_clean_close_vouches_for_no_index_that_a_failed_read_has_left_unsynced() -> Result<()> {
    let site = Site::new();
    let mut store = site.options().open(DATA)?;
    store.create_topic("t", TopicConfig::keep_all().segment_bytes(300).index_interval_bytes(1))?;
    for number in 0..5 {
        if number == 3 {
            store.close()?;
            store = site.options().open(DATA)?;
        }
        site.clock.advance(Duration::from_millis(5));
        send(&store, Record::to("t").value("paid"))?;
    }
    for nth in 1..20 {
        let site = site.killed();
        site.disk.fail_nth(FaultOp::Read, nth, FaultKind::Io, false);
        let Ok(store) = site.options().open(DATA) else { continue };
        site.disk.clear_faults();
        if store.close().is_ok() {
            let report = site.with(after_power_cut(&site.disk)).options().verify(DATA)?;
            assert!(report.is_sound(), "read {nth}: {report}");
        }
    }
    Ok(())
}

#[test]
fn a_run_before_the_repair_does_not_make_an_open_transaction_a_committed_one() -> Result<()> {
    const SECOND_BATCH: u64 = 70;
    for seed in 0..24 {
        let site = Site::new().with(crash_disk(seed));
        let store = site.options().open(DATA)?;
        store.create_topic("t", TopicConfig::keep_all().durability(Durability::PageCache))?;
        let producer = store.producer()?;
        producer.send(Record::to("t").value("ok"))?.wait()?;
        let transaction = producer.begin()?;
        transaction.send(Record::to("t").value("no"))?.wait()?;
        store.checkpoint(BACKUP)?;
        for _ in 0..2 {
            transaction.send(Record::to("t").value("no"))?.wait()?;
        }
        let site = site.with(site.disk.crash(seed));
        site.disk.rot(FIRST_SEGMENT, SECOND_BATCH + 4, 128)?;
        let store = site.options().open(DATA)?;
        let _ = store
            .topic("t")?
            .partition(0)?
            .isolation_level(IsolationLevel::ReadCommitted)
            .range(..)
            .map(Iterator::count);
        store.close()?;
        site.repair_from_checkpoint().accept_loss(true).execute(DATA)?;
        assert_eq!(values(&site.options().open(DATA)?, "t"), ["ok"], "seed {seed}");
    }
    Ok(())
}

/// Returns a store with a checkpoint of its first record, and two later records.
fn with_records_after_the_checkpoint(site: &Site) -> Result<Store> {
    let store = site.options().open(DATA)?;
    store.create_topic("t", TopicConfig::default())?;
    append_numbered(&store, 0..1);
    store.checkpoint(BACKUP)?;
    append_numbered(&store, 1..3);
    Ok(store)
}

#[test]
fn each_repair_lists_the_records_that_a_power_cut_and_a_lost_segment_can_have_taken() -> Result<()> {
    for seed in 0..8 {
        let site = Site::new();
        let _store = with_records_after_the_checkpoint(&site)?;
        let site = site.with(site.disk.crash(seed));
        site.disk.delete_file(FIRST_SEGMENT)?;
        let first = site.repair_from_checkpoint().execute(DATA)?;
        assert!(!first.lost.is_empty(), "{seed}");
        if first.lost.iter().any(|loss| loss.offsets.end == Offset::MAX) {
            assert!(!site.repair_from_checkpoint().execute(DATA)?.is_complete(), "{seed}");
        }
        site.repair_from_checkpoint().accept_loss(true).execute(DATA)?;
        assert!(site.repair_from_checkpoint().execute(DATA)?.is_complete(), "{seed}");
    }
    Ok(())
}

#[test]
fn a_copied_partition_whose_directory_is_empty_after_a_kill_does_not_begin_anew() -> Result<()> {
    let site = Site::new();
    let _store = with_records_after_the_checkpoint(&site)?;
    let site = site.killed();
    for file in site.disk.files().iter().filter(|file| file.starts_with("/data/t-0")) {
        site.disk.delete_file(file)?;
    }
    let store = site.options().open(DATA)?;
    assert_ne!(send(&store, Record::to("t")).ok(), Some(0));
    Ok(())
}

#[test]
fn the_repair_of_a_checkpoint_brings_no_erased_record_back() -> Result<()> {
    let site = Site::new();
    let store = with_records_after_the_checkpoint(&site)?;
    store.erase_records("t", |record| record.offset() == 0)?;
    store.checkpoint("/newer")?;
    store.close()?;
    let site = site.without_dir("/newer/t-0");
    let report = site.repair_from_checkpoint().execute("/newer")?;
    assert!(report.remaining.iter().any(|finding| finding.why.contains("could come back")), "{report:?}");
    Ok(())
}

#[test]
fn a_first_checkpoint_of_active_segments_leaves_room_for_the_store() -> Result<()> {
    let site = Site::new();
    site.disk.set_capacity(Some(12 << 20));
    let store = site.options().open(DATA)?;
    let value = vec![7; 400_000];
    for number in 0..17 {
        let topic = store.create_topic(&format!("t{number}"), TopicConfig::default())?;
        send(&store, Record::to(&topic).value(&value))?;
    }
    assert!(store.checkpoint(BACKUP).unwrap_err().is_full());
    send(&store, Record::to("t0").value(&value))?;
    Ok(())
}
