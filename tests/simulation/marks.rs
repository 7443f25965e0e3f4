//! What is known of a store follows from its bytes: not from one wrong mark, the times of its files, the path to it, or
//! an error that passes.

use std::time::Duration;

use logstead::archive::Repair;
use logstead::clock::ManualClock;
use logstead::testing::{FaultKind, FaultOp, SimDisk};
use logstead::{
    Acks, CleanupPolicy, Durability, ErrorKind, ProducerConfig, Record, Result, Store, TopicConfig,
};

use crate::common::{manual, manual_on, seed, telling};

const DIR: &str = "/data";
const RECOVERY_POINTS: &str = "/data/recovery-point-offset-checkpoint";
const SEGMENT: &str = "/data/t-0/00000000000000000000.log";

fn append(store: &Store, topic: &str, count: usize) -> Result<()> {
    let partition = store.topic(topic)?.partition(0)?;
    for _ in 0..count {
        partition.append([Record::to(topic).key("k").value(&[7; 300])], None, Acks::All)?;
    }
    Ok(())
}

fn count(store: &Store, topic: &str) -> Result<usize> {
    let partition = store.topic(topic)?.partition(0)?;
    partition.scan(partition.try_log_start_offset()?).map(|records| Ok(records?.len())).sum()
}

fn page_cache() -> TopicConfig {
    TopicConfig::keep_all().durability(Durability::PageCache)
}

#[test]
fn a_wrong_recovery_point_of_a_closed_store_misleads_nobody_and_is_named_and_repaired() -> Result<()> {
    for config in [page_cache(), TopicConfig::keep_all()] {
        let disk = SimDisk::new(1);
        let store = manual_on(&disk).open(DIR)?;
        store.create_topic("t", config)?;
        append(&store, "t", 10)?;
        store.close()?;
        disk.write_file(RECOVERY_POINTS, "0\n1\nt 0 90\n")?;
        let report = manual_on(&disk).verify(DIR)?;
        let blamed = Vec::from_iter(report.damaged.iter().map(|finding| finding.file.to_str().unwrap()));
        assert_eq!(blamed, [RECOVERY_POINTS], "{report}");
        for store in [manual_on(&disk).open_read_only(DIR)?, manual_on(&disk.kill()).open(DIR)?] {
            assert_eq!(store.stats().total().records, 10);
            assert_eq!(count(&store, "t")?, 10);
        }
        let repaired = Repair::default().options(manual_on(&disk)).execute(DIR)?;
        assert!(repaired.lost.is_empty() && repaired.remaining.is_empty(), "{repaired:?}");
        assert!(manual_on(&disk).verify(DIR)?.is_sound());
    }
    Ok(())
}

/// Nothing tells this from records that were zeroed after the last write of `logstead-committed`.
#[test]
fn a_recovery_point_that_is_too_high_after_a_crash_is_a_gap_and_costs_no_record() -> Result<()> {
    let disk = SimDisk::new(1);
    let store = manual_on(&disk).open(DIR)?;
    store.create_topic("t", TopicConfig::keep_all())?;
    append(&store, "t", 10)?;
    let disk = disk.kill();
    disk.write_file(RECOVERY_POINTS, "0\n1\nt 0 90\n")?;
    let store = manual_on(&disk).open(DIR)?;
    append(&store, "t", 1)?;
    store.close()?;
    let lost = Repair::default().options(manual_on(&disk)).accept_loss(true).execute(DIR)?.lost;
    assert_eq!(Vec::from_iter(lost.iter().map(|loss| (loss.offsets.start, loss.offsets.end))), [(10, 90)]);
    assert_eq!(count(&manual_on(&disk).open(DIR)?, "t")?, 11);
    Ok(())
}

/// Returns a disk that was never restarted, with new files of the same content.
fn copy_of(disk: &SimDisk) -> Result<SimDisk> {
    let copy = SimDisk::new(1);
    for file in disk.files() {
        copy.write_file(&file, disk.read_file(&file)?)?;
    }
    Ok(copy)
}

#[test]
fn a_copy_with_new_file_times_recovers_like_the_original() -> Result<()> {
    const PAGE: usize = 4_096;
    let disk = SimDisk::new(1);
    let store = manual_on(&disk).open(DIR)?;
    store.create_topic("t", page_cache().segment_bytes(4 * PAGE as u64))?;
    append(&store, "t", 60)?;
    let whole = disk.read_file(SEGMENT)?;
    let batch_bytes = 12 + u32::from_be_bytes(whole[8..12].try_into().unwrap()) as usize;
    // What a power cut can leave of the first segment, while the second one has reached the device.
    let remains = [
        [&whole[..PAGE], &[0; PAGE], &whole[2 * PAGE..]].concat(),
        [&whole[..3 * batch_bytes], &vec![0; PAGE - 3 * batch_bytes], &whole[PAGE..]].concat(),
        whole[..PAGE].to_vec(),
        whole[..5 * batch_bytes].to_vec(),
    ];
    for (number, bytes) in remains.iter().enumerate() {
        let written = copy_of(&disk)?;
        written.write_file(SEGMENT, bytes)?;
        let original = written.crash(seed());
        let copy = copy_of(&original)?;
        let mut counts = Vec::new();
        for disk in [original, copy] {
            let report = manual_on(&disk).verify(DIR)?;
            assert!(report.is_sound(), "case {number}: {report}");
            counts.push(count(&manual_on(&disk).open_read_only(DIR)?, "t")?);
            counts.push(count(&manual_on(&disk).open(DIR)?, "t")?);
        }
        let whole_batches =
            whole.iter().zip(bytes).take_while(|(sent, left)| sent == left).count() / batch_bytes;
        assert_eq!(counts, [whole_batches; 4], "case {number}");
    }
    Ok(())
}

#[test]
fn a_store_goes_on_when_the_directory_through_which_it_was_opened_is_removed() -> Result<()> {
    let home = tempfile::tempdir().unwrap();
    let release = home.path().join("release");
    std::fs::create_dir(&release).unwrap();
    let store = Store::open(release.join("../data"))?;
    store.create_topic("t", TopicConfig::keep_all().segment_bytes(1_000))?;
    let reader = Store::options().open_read_only(release.join("../data"))?;
    std::fs::remove_dir(&release).unwrap();
    append(&store, "t", 4)?;
    assert_eq!(count(&reader, "t")?, 4);
    store.close()
}

#[test]
fn a_reader_notices_that_a_compacted_topic_was_deleted() -> Result<()> {
    let disk = SimDisk::new(1);
    let store = manual_on(&disk).open(DIR)?;
    store.create_topic("t", TopicConfig::keep_all().cleanup_policy(CleanupPolicy::COMPACT))?;
    append(&store, "t", 3)?;
    store.compact_now("t")?;
    let clock = ManualClock::new(1_700_000_000_000);
    let reader = manual(&clock).disk(&disk).open_read_only(DIR)?;
    let partition = reader.topic("t")?.partition(0)?;
    assert_eq!(partition.read(0, 1_000)?.len(), 1);
    store.delete_topic("t")?;
    clock.advance(Duration::from_secs(2));
    let error = partition.read(0, 1_000).unwrap_err();
    assert!(matches!(error.kind(), ErrorKind::TopicDeleted { .. }), "{error}");
    Ok(())
}

fn read_topics(disk: &SimDisk) -> Result<()> {
    // A journal that is made in each run would write files, whatever is read.
    let store = manual_on(disk).journal(false).open(DIR)?;
    let report = store.recovery_report();
    assert!(report.unreadable_files.is_empty() && report.partitions.is_empty(), "{report}");
    assert_eq!(count(&store, "trimmed")?, 2);
    assert_eq!(count(&store, "compacted")?, 1);
    store.close()
}

fn closed_store() -> Result<SimDisk> {
    let closed = SimDisk::new(1);
    let store = manual_on(&closed).journal(false).open(DIR)?;
    store.create_topic("idle", page_cache())?;
    store.create_topic("trimmed", page_cache().segment_bytes(1_200))?;
    store.create_topic("compacted", page_cache().cleanup_policy(CleanupPolicy::COMPACT).index_keys(true))?;
    store.producer_with(ProducerConfig::default().producer_name("import"))?;
    for topic in ["idle", "trimmed", "compacted"] {
        append(&store, topic, 6)?;
    }
    store.delete_records("trimmed", 0, 4)?;
    store.compact_now("compacted")?;
    store.topic("compacted")?.last_of("k")?;
    store.close()?;
    Ok(closed)
}

#[test]
fn a_lack_of_descriptors_is_no_damage_and_changes_no_file() -> Result<()> {
    let closed = closed_store()?;
    let probe = closed.kill();
    read_topics(&probe)?;
    for nth in 1..=probe.counts().opens {
        for stays in [false, true] {
            let disk = closed.kill();
            disk.fail_nth(FaultOp::Open, nth, FaultKind::TooManyFiles, stays);
            if let Err(error) = telling(|| format!("open {nth} fails"), || read_topics(&disk)) {
                assert!(error.is_retriable(), "open {nth}: {error}");
            }
            disk.clear_faults();
            let counts = disk.counts();
            assert_eq!([counts.writes, counts.renames, counts.removes], [0; 3], "open {nth}");
            let stats = manual_on(&disk).open(DIR)?.stats();
            assert_eq!(stats.topic("idle").unwrap().partitions[0].log_end, 6, "open {nth}");
        }
    }
    Ok(())
}

#[test]
fn a_search_without_descriptors_leaves_the_index_as_it_is() -> Result<()> {
    let disk = closed_store()?;
    let index = disk.files().into_iter().find(|file| file.to_string_lossy().contains("keys-")).unwrap();
    let before = disk.read_file(&index)?;
    let store = manual_on(&disk).open(DIR)?;
    assert_eq!(count(&store, "compacted")?, 1);
    for op in [FaultOp::Open, FaultOp::Create] {
        disk.fail_nth(op, 1, FaultKind::TooManyFiles, true);
    }
    assert!(store.topic("compacted")?.last_of("k")?.is_some());
    assert_eq!(disk.read_file(&index)?, before);
    Ok(())
}
