//! `verify` lists a partition while a compaction has renamed its first segment away.

use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::{Mutex, mpsc};

use logstead::testing::SimDisk;
use logstead::{Acks, CleanupPolicy, ManualClock, Record, TopicConfig};

use crate::common::manual;

const FIRST_SEGMENT: &str = "/data/t-0/00000000000000000000.log";

/// Lets a compaction run up to that state before this operation of `verify`. Returns `false` if it has fewer.
fn check_verify_at(operation: u64) -> bool {
    let disk = SimDisk::new(1);
    let options = || manual(&ManualClock::new(1_800_000_000_000)).disk(&disk);
    let store = options().open("/data").unwrap();
    let config = TopicConfig::default().cleanup_policy(CleanupPolicy::COMPACT).segment_bytes(4_096);
    let partition = store.create_topic("t", config).unwrap().partition(0).unwrap();
    for _ in 0..6 {
        partition.append([Record::without_topic().key("k").value(&[7; 1_500])], None, Acks::All).unwrap();
    }
    let (begin, begins) = mpsc::channel();
    let (pause, has_paused) = mpsc::channel();
    let (resume, resumes) = mpsc::channel::<()>();
    let channels = (Mutex::new(has_paused), Mutex::new(resumes));
    let verifying_thread = std::thread::current().id();
    let operations = AtomicU64::new(0);
    let observed = disk.clone();
    let begin_there = begin.clone();
    disk.observe(move |_| {
        if std::thread::current().id() != verifying_thread {
            if !observed.files().iter().any(|file| file.to_str() == Some(FIRST_SEGMENT)) {
                pause.send(()).unwrap();
                // This returns at once when the sender is dropped.
                let _ = channels.1.lock().unwrap().recv();
            }
        } else if operations.fetch_add(1, Ordering::SeqCst) == operation && begin_there.send(true).is_ok() {
            channels.0.lock().unwrap().recv().unwrap();
        }
    });
    let has_compacted = std::thread::scope(|scope| {
        let store = &store;
        let compaction = scope.spawn(move || begins.recv().unwrap() && store.compact_now("t").is_ok());
        let report = options().verify("/data");
        drop(resume);
        let _ = begin.send(false);
        let has_compacted = compaction.join().unwrap();
        let report = report.unwrap();
        assert!(report.is_sound(), "operation {operation}: {report}");
        has_compacted
    });
    disk.observe(|_| ());
    has_compacted
}

#[test]
fn verify_does_not_miss_the_first_segment_during_its_exchange() {
    let operations = (0..).take_while(|operation| check_verify_at(*operation)).count();
    assert!(operations > 10, "{operations}");
}
