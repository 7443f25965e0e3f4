//! A second process reports and copies no damage while the writer replaces a segment or a whole topic.

use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::{Arc, Mutex};
use std::time::Duration;

use logstead::clock::ManualClock;
use logstead::testing::SimDisk;
use logstead::{
    Acks, CleanupPolicy, ConsumerConfig, ErrorKind, IsolationLevel, Record, Result, Store, TopicConfig,
};

use crate::common::manual;

const DIR: &str = "/s";
const COPY: &str = "/copy";

fn create_with_record(store: &Store, value: &str) -> Result<()> {
    let partition = store.create_topic("t", TopicConfig::keep_all())?.partition(0)?;
    partition.append([Record::to("t").value(value)], None, Acks::All).map(drop)
}

/// Calls `event` with the number of each file operation of this thread, before that operation. Returns their count.
fn before_each_operation(disk: &SimDisk, event: impl Fn(u64) + Send + Sync + 'static) -> Arc<AtomicU64> {
    let count = Arc::new(AtomicU64::new(0));
    let counted = Arc::clone(&count);
    let observed = std::thread::current().id();
    disk.observe(move |_| {
        if std::thread::current().id() == observed {
            let number = counted.fetch_add(1, Ordering::SeqCst);
            // The observed thread may hold locks.
            std::thread::scope(|scope| drop(scope.spawn(|| event(number))));
        }
    });
    count
}

/// A real listing takes time, so it can miss both the segment that a skip removes and the one that it creates. A
/// simulated one is atomic, so the test hides the segment from it.
#[test]
fn verify_lists_a_partition_again_if_a_listing_has_missed_its_only_segment() -> Result<()> {
    const SEGMENT: &str = "/s/t-0/00000000000000000000.log";
    let mut listings = 0;
    for hidden_from in 0.. {
        let disk = SimDisk::new(1);
        let options = manual(&ManualClock::new(0)).disk(&disk);
        let store = options.clone().open(DIR)?;
        create_with_record(&store, "v")?;
        let bytes = disk.read_file(SEGMENT)?;
        let listings_around = Arc::new(Mutex::new(Vec::new()));
        let (same_disk, noted) = (disk.clone(), Arc::clone(&listings_around));
        let operations = before_each_operation(&disk, move |number| {
            if number == hidden_from {
                same_disk.delete_file(SEGMENT).unwrap();
            } else if number == hidden_from + 1 {
                same_disk.write_file(SEGMENT, &bytes).unwrap();
            } else {
                return;
            }
            noted.lock().unwrap().push(same_disk.counts().lists);
        });
        let report = options.verify(DIR);
        let operations = operations.load(Ordering::SeqCst);
        disk.observe(|_| ());
        if operations <= hidden_from {
            break;
        }
        if matches!(listings_around.lock().unwrap()[..], [before, after] if after > before) {
            listings += 1;
            assert_eq!(report?.damaged, [], "operation {hidden_from}");
        }
    }
    assert!(listings >= 2);
    Ok(())
}

#[test]
fn verify_reports_a_partition_that_stays_without_a_segment() -> Result<()> {
    let disk = SimDisk::new(1);
    let options = manual(&ManualClock::new(0)).disk(&disk);
    let store = options.clone().open(DIR)?;
    create_with_record(&store, "v")?;
    disk.delete_file("/s/t-0/00000000000000000000.log")?;
    let damaged = options.verify(DIR)?.damaged;
    assert!(damaged.iter().any(|finding| finding.to_string().contains("no segment file")), "{damaged:?}");
    Ok(())
}

#[test]
fn a_reader_gets_its_record_or_topic_deleted_while_the_topic_is_created_again() -> Result<()> {
    for has_new_record in [false, true] {
        for stop in (0..).step_by(crate::common::plain_or(5, 1)) {
            let disk = SimDisk::new(1);
            let options = manual(&ManualClock::new(0)).disk(&disk);
            let store = options.clone().open(DIR)?;
            create_with_record(&store, "old")?;
            let topic = options.open_read_only(DIR)?.topic("t")?;
            // The observer is dropped with the disk locked, so it must not have the last handle.
            let _kept_open = store.clone();
            let operations = before_each_operation(&disk, move |number| {
                if number == stop {
                    store.delete_topic("t").unwrap();
                    if has_new_record {
                        create_with_record(&store, "new").unwrap();
                    } else {
                        store.create_topic("t", TopicConfig::keep_all()).unwrap();
                    }
                }
            });
            let last = topic.partition(0).and_then(|partition| partition.last(1));
            let operations = operations.load(Ordering::SeqCst);
            disk.observe(|_| ());
            match last {
                Ok(records) => {
                    let values = Vec::from_iter(records.iter().map(|record| record.value()));
                    assert_eq!(values, [Some(b"old".as_slice())], "operation {stop}");
                }
                Err(error) => {
                    assert!(
                        matches!(error.kind(), ErrorKind::TopicDeleted { .. }),
                        "operation {stop}: {error}"
                    );
                }
            }
            if operations <= stop {
                break;
            }
        }
    }
    Ok(())
}

#[test]
fn verify_reports_no_damage_for_a_topic_that_is_deleted_meanwhile() -> Result<()> {
    for stop in (0..).step_by(crate::common::plain_or(3, 1)) {
        let disk = SimDisk::new(1);
        let options = manual(&ManualClock::new(0)).disk(&disk);
        let store = options.clone().open(DIR)?;
        create_with_record(&store, "v")?;
        let writer = store.clone();
        let operations = before_each_operation(&disk, move |number| {
            if number == stop {
                writer.delete_topic("t").unwrap();
            }
        });
        let report = options.verify(DIR);
        disk.observe(|_| ());
        assert_eq!(report?.damaged, [], "operation {stop}");
        if operations.load(Ordering::SeqCst) <= stop {
            break;
        }
    }
    Ok(())
}

/// The deleted topic has the name of a directory of the other one.
#[test]
fn a_checkpoint_leaves_out_a_topic_that_is_deleted_after_its_cut_and_keeps_the_others() -> Result<()> {
    for is_refresh in [false, true] {
        let disk = SimDisk::new(1);
        let options = manual(&ManualClock::new(0)).disk(&disk);
        let store = options.clone().open(DIR)?;
        let deleted = store.create_topic("t-1", TopicConfig::keep_all())?;
        deleted.partition(0)?.append([Record::to(&deleted).value("deleted")], None, Acks::All)?;
        if is_refresh {
            store.checkpoint(COPY)?;
        }
        let kept = store.create_topic("t", TopicConfig::keep_all().partitions(2))?;
        kept.partition(1)?.append(["a", "b"].map(|value| Record::to(&kept).value(value)), None, Acks::All)?;
        store.delete_records("t", 1, 1)?;
        let same_disk = disk.clone();
        let writer = store.clone();
        before_each_operation(&disk, move |_| {
            let has_begun = same_disk.read_file(format!("{COPY}/t-0/partition.metadata")).is_ok();
            if has_begun && writer.topic("t-1").is_ok() {
                writer.delete_topic("t-1").unwrap();
            }
        });
        let copied = store.checkpoint(COPY);
        disk.observe(|_| ());
        copied?;

        assert_eq!(options.clone().verify(COPY)?.damaged, []);
        assert!(!disk.files().iter().any(|file| file.starts_with(format!("{COPY}/t-1-0"))));
        let copy = options.open(COPY)?;
        assert!(matches!(copy.topic("t-1").unwrap_err().kind(), ErrorKind::UnknownTopic { .. }));
        let partition = copy.topic("t")?.partition(1)?;
        assert_eq!(partition.try_log_start_offset()?..partition.try_high_watermark()?, 1..2);
    }
    Ok(())
}

/// The reader lists a partition twice in a row, and opens the listed segments a few operations later.
#[test]
fn the_checkpoint_of_a_reader_has_the_last_value_if_a_listed_segment_is_compacted() -> Result<()> {
    for stop in 0.. {
        let disk = SimDisk::new(1);
        let options = manual(&ManualClock::new(0)).disk(&disk);
        let store = options.clone().open(DIR)?;
        let config = TopicConfig::keep_all().cleanup_policy(CleanupPolicy::COMPACT);
        let partition = store.create_topic("t", config)?.partition(0)?;
        for value in ["first", "last"] {
            partition.append([Record::to("t").key("k").value(value)], None, Acks::All)?;
        }
        let reader = options.clone().open_read_only(DIR)?;
        let writer = store.clone();
        let same_disk = disk.clone();
        let listings_before = Mutex::new(Vec::new());
        let pairs = Arc::new(AtomicU64::new(0));
        let counted = Arc::clone(&pairs);
        before_each_operation(&disk, move |_| {
            let mut listings = listings_before.lock().unwrap();
            listings.push(same_disk.counts().lists);
            let follows_pair = matches!(listings[..], [.., before, _, after, _, _, _] if after == before + 2);
            if follows_pair && counted.fetch_add(1, Ordering::SeqCst) == stop {
                writer.compact_now("t").unwrap();
                listings.clear();
            }
        });
        let copied = reader.checkpoint(COPY);
        disk.observe(|_| ());
        copied?;
        assert_eq!(options.clone().verify(COPY)?.damaged, [], "pair {stop}");
        let last = options.open_read_only(COPY)?.topic("t")?.partition(0)?.get(1)?.unwrap();
        assert_eq!(last.value(), Some(b"last".as_slice()), "pair {stop}");
        if pairs.load(Ordering::SeqCst) <= stop {
            assert!(stop > 0);
            break;
        }
    }
    Ok(())
}

#[test]
fn a_reader_gives_up_its_checkpoint_if_the_writer_deletes_records_without_a_pause() -> Result<()> {
    const OPERATIONS_PER_DELETION: u64 = 30;
    let disk = SimDisk::new(1);
    let options = manual(&ManualClock::new(0)).disk(&disk);
    let store = options.clone().open(DIR)?;
    let partition = store.create_topic("t", TopicConfig::keep_all())?.partition(0)?;
    partition.append(std::iter::repeat_n(Record::to("t").value("v"), 2_000), None, Acks::All)?;
    store.group("g").commit_offsets([("t", 0, 0)])?;
    let reader = options.clone().open_read_only(DIR)?;
    let writer = store.clone();
    let operations = AtomicU64::new(0);
    let observed = std::thread::current().id();
    disk.observe(move |_| {
        if std::thread::current().id() != observed {
            return;
        }
        let number = operations.fetch_add(1, Ordering::SeqCst);
        if number.is_multiple_of(OPERATIONS_PER_DELETION) {
            let delete = || writer.delete_records("t", 0, (number / OPERATIONS_PER_DELETION) as i64).unwrap();
            std::thread::scope(|scope| drop(scope.spawn(delete)));
        }
    });
    let refused = reader.checkpoint(COPY);
    disk.observe(|_| ());
    assert!(matches!(refused.unwrap_err().kind(), ErrorKind::TransactionsInCopy { .. }));
    reader.checkpoint(COPY)?;
    assert_eq!(options.verify(COPY)?.damaged, []);
    Ok(())
}

#[test]
fn a_poll_beside_a_commit_gets_all_or_none_of_a_transaction_that_begins_at_offset_0() -> Result<()> {
    for stop in 0.. {
        let disk = SimDisk::new(1);
        let clock = ManualClock::new(0);
        let options = manual(&clock).disk(&disk);
        let store = options.clone().open(DIR)?;
        store.create_topic("t", TopicConfig::keep_all().partitions(2))?;
        let transaction = store.producer()?.begin()?;
        for partition in 0..2 {
            transaction.send(Record::to("t").partition(partition).value("v"))?.wait()?;
        }
        let reader = options.open_read_only(DIR)?;
        let config = ConsumerConfig::default().isolation_level(IsolationLevel::ReadCommitted);
        let mut consumer = reader.consumer_with(config)?;
        consumer.assign_all(["t"])?;
        consumer.seek_to_beginning()?;
        assert!(consumer.poll(Duration::ZERO)?.is_empty());
        clock.advance(Duration::from_secs(1));
        // The observer is dropped with the disk locked, so it must not have the last handle.
        let open = Arc::new(Mutex::new(Some(transaction)));
        let (to_commit, writer) = (Arc::clone(&open), store.clone());
        let commit = move || {
            let transaction = to_commit.lock().unwrap().take().unwrap();
            transaction.commit().unwrap();
            // Another process sees the markers only after their sync.
            writer.sync().unwrap();
        };
        let operations = AtomicU64::new(0);
        disk.observe(move |_| {
            if operations.fetch_add(1, Ordering::SeqCst) == stop {
                // The observed thread may hold locks.
                std::thread::scope(|scope| drop(scope.spawn(&commit)));
            }
        });
        let polled = consumer.poll(Duration::ZERO);
        disk.observe(|_| ());
        assert_ne!(polled?.len(), 1, "operation {stop}");
        if open.lock().unwrap().is_some() {
            assert!(stop > 0, "the poll does not use the disk");
            break;
        }
    }
    Ok(())
}
