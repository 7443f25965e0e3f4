//! A second process reports no damage while the writer replaces a segment or a whole topic.

use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::{Arc, Mutex};

use logstead::testing::SimDisk;
use logstead::{Acks, ErrorKind, ManualClock, Record, Result, Store, TopicConfig};

use crate::common::manual;

const DIR: &str = "/s";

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
