//! Kafka's strict judge accepts stores that were restored or repaired.
//!
//! The test needs Kafka's classes, see `tests/kafka/support/oracle.rs`, and prints a message when it skips.

use logstead::archive::{Archive, ArchiveConfig, Directory, Repair, Restore};
use logstead::clock::ManualClock;
use logstead::{CleanupPolicy, Record, TopicConfig};

use crate::common::{copy_dir, manual};
use crate::support::oracle::{Oracle, problems, workplace};

#[test]
#[ignore = "needs Kafka; .ci/run runs it"]
fn kafka_accepts_restored_and_repaired_stores() {
    let oracle = Oracle::find();
    let (home, clock) = (workplace(), ManualClock::new(1_700_000_000_000));
    let (path, options) = (|name: &str| home.path().join(name), manual(&clock));
    let (store, place) = (options.clone().open(path("data")).unwrap(), Directory::new(path("archive")));
    let small = TopicConfig::keep_all().segment_bytes(1_000);
    store.create_topic("t", small.clone()).unwrap();
    store.create_topic("c", small.cleanup_policy(CleanupPolicy::COMPACT)).unwrap();
    let archiver = store.archive_to(place.clone(), ArchiveConfig::default().interval(None)).unwrap();
    let producer = store.producer().unwrap();
    for n in 0..24 {
        let txn = producer.begin().unwrap();
        for topic in ["t", "c"] {
            txn.send(Record::to(topic).key(&format!("key {}", n % 7)).value("value"))
                .unwrap()
                .wait()
                .unwrap();
        }
        // The transaction is open in this round.
        archiver.wait().unwrap();
        if n % 3 == 1 { txn.abort() } else { txn.commit() }.unwrap();
        if n == 18 {
            store.compact_now("c").unwrap();
            store.delete_records("t", 0, 15).unwrap();
            store.group("g").commit_offsets([("t", 0, 20)]).unwrap();
        }
    }
    store.close().unwrap();
    let archive = Archive::new(place);
    let restores = [
        ("latest", Restore::latest()),
        ("open", Restore::round(22)),
        ("topic", Restore::latest().topic("c")),
    ];
    for (name, what) in restores {
        archive.restore(path(name), what.options(options.clone())).unwrap();
    }
    for (name, repair) in
        [("repaired", Repair::from_archive(&archive)), ("given-up", Repair::default().accept_loss(true))]
    {
        copy_dir(&path("data"), &path(name));
        let mut files =
            Vec::from_iter(std::fs::read_dir(path(name).join("t-0")).unwrap().map(|it| it.unwrap().path()));
        files.retain(|file| file.extension().is_some_and(|extension| extension == "log"));
        files.sort();
        // This cuts a marker off.
        let bytes = std::fs::read(&files[1]).unwrap();
        std::fs::write(&files[1], &bytes[..bytes.len() - 100]).unwrap();
        std::fs::remove_file(files[1].with_extension("index")).unwrap();
        assert!(repair.options(options.clone()).execute(path(name)).unwrap().remaining.is_empty());
    }
    let dirs = ["latest", "open", "topic", "repaired", "given-up"].map(path);
    for (dir, verdict) in dirs.iter().zip(oracle.judge(&["--strict"], &dirs)) {
        assert!(
            verdict["ok"] == true && verdict["clean"] == true,
            "{}: {}",
            dir.display(),
            problems(&verdict)
        );
    }
}
