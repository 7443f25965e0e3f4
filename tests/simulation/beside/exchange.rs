//! A compaction renames the first segment of a partition away, while `verify` reads that partition.

use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::{Arc, Mutex, mpsc};

use logstead::clock::ManualClock;
use logstead::testing::SimDisk;
use logstead::{Acks, CleanupPolicy, Record, TopicConfig};

use crate::common::manual;

const FIRST_SEGMENT: &str = "/data/t-0/00000000000000000000.log";
const MANIFEST: &str = "/data/t-0/logstead-cleaned";

/// How far the compaction has come when `verify` begins.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Start {
    BeforeCompaction,
    AfterManifest,
}

/// Lets a compaction run up to that rename before this operation of `verify`. Returns `false` if it has fewer.
fn check_verify_at(start: Start, operation: u64) -> bool {
    let disk = SimDisk::new(1);
    let options = || manual(&ManualClock::new(1_800_000_000_000)).disk(&disk);
    let store = options().open("/data").unwrap();
    let config = TopicConfig::default().cleanup_policy(CleanupPolicy::COMPACT).segment_bytes(4_096);
    let partition = store.create_topic("t", config).unwrap().partition(0).unwrap();
    for _ in 0..6 {
        partition.append([Record::without_topic().key("k").value(&[7; 1_500])], None, Acks::All).unwrap();
    }
    // The two closed segments now fit into one.
    store.update_topic("t", TopicConfig::default().segment_bytes(1 << 20)).unwrap();
    let (advance, advances) = mpsc::channel::<()>();
    let (pause, has_paused) = mpsc::channel();
    let (resume, resumes) = mpsc::channel::<()>();
    let has_paused = Arc::new(Mutex::new(has_paused));
    let (advances, resumes) = (Mutex::new(Some(advances)), Mutex::new(resumes));
    let verifying_thread = std::thread::current().id();
    let operations = Arc::new(AtomicU64::new(0));
    let (observed, counter, pauses) = (disk.clone(), Arc::clone(&operations), Arc::clone(&has_paused));
    let advance_there = advance.clone();
    disk.observe(move |_| {
        if std::thread::current().id() == verifying_thread {
            if counter.fetch_add(1, Ordering::SeqCst) == operation && advance_there.send(()).is_ok() {
                pauses.lock().unwrap().recv().unwrap();
            }
            return;
        }
        let has_manifest =
            observed.read_file(MANIFEST).is_ok_and(|bytes| bytes.windows(4).any(|word| word == b"swap"));
        let is_at_start = start == Start::BeforeCompaction || has_manifest;
        if let Some(advances) = advances.lock().unwrap().take_if(|_| is_at_start) {
            pause.send(()).unwrap();
            advances.recv().unwrap();
        }
        if !observed.files().iter().any(|file| file.to_str() == Some(FIRST_SEGMENT)) {
            pause.send(()).unwrap();
            // This returns at once when the sender is dropped.
            let _ = resumes.lock().unwrap().recv();
        }
    });
    std::thread::scope(|scope| {
        scope.spawn(|| store.compact_now("t").unwrap());
        has_paused.lock().unwrap().recv().unwrap();
        let report = options().verify("/data");
        drop(resume);
        let _ = advance.send(());
        let report = report.unwrap();
        assert!(report.is_sound(), "{start:?}, operation {operation}: {report}");
    });
    disk.observe(|_| ());
    operations.load(Ordering::SeqCst) > operation
}

fn check_verify_at_each_operation(start: Start) {
    let operations = (0..).take_while(|operation| check_verify_at(start, *operation)).count();
    assert!(operations > 10, "{operations}");
}

#[test]
fn verify_does_not_miss_the_first_segment_during_its_exchange() {
    check_verify_at_each_operation(Start::BeforeCompaction);
}

#[test]
fn verify_does_not_check_a_merged_segment_by_the_bounds_of_an_old_one() {
    check_verify_at_each_operation(Start::AfterManifest);
}
