//! Copies, dry runs and second processes see the store that the program sees.

use std::collections::BTreeMap;
use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::{Arc, Mutex};

use logstead::admin::Maintenance;
use logstead::archive::{Repair, RepairReport, Restore};
use logstead::groups::ResetTo;
use logstead::testing::CrashPoint;
use logstead::{Acks, CleanupPolicy, Durability, ErrorKind, IsolationLevel, Record, Store, TopicConfig};

use crate::archive::support::{DATA, Site, append, append_numbered, directory, numbered, on_request, values};
use crate::common::{Random, cases, fewer, in_parallel, seed, telling};

/// Returns the moments of a run with commits over several partitions, a compaction, a deletion and a close. The
/// archive has the store as it was before that run.
fn moments(has_journal: bool) -> (Site, Vec<CrashPoint>) {
    let site = Site::new();
    let (store, archiver) = site.archived(on_request());
    let small = || TopicConfig::keep_all().segment_bytes(500);
    store.create_topic("wide", small().partitions(2)).unwrap();
    store.create_topic("cached", small().durability(Durability::PageCache)).unwrap();
    store.create_topic("c", small().cleanup_policy(CleanupPolicy::COMPACT)).unwrap();
    (0..12).for_each(|n| append(&store, "c", &format!("key {:03} has {n}", n % 8)));
    append_numbered(&store, 0..4);
    store.group("g").commit_offsets([("t", 0, 0)]).unwrap();
    archiver.stop().unwrap();
    store.close().unwrap();
    let options = if has_journal {
        site.options().restart_interval_bytes(512).eager_journal(16_000, true)
    } else {
        site.options()
    };
    site.disk.record_states(true);
    let store = options.open(DATA).unwrap();
    let producer = store.producer().unwrap();
    for (n, value) in (0..).zip(numbered(4..10)) {
        let records = [("wide", 0), ("wide", 1), ("t", 0)]
            .map(|(topic, at)| Record::to(topic).partition(at).value(&value));
        producer.send_all(records).unwrap();
        (0..2).for_each(|_| append(&store, "cached", &value));
        let txn = producer.begin().unwrap();
        records.into_iter().for_each(|record| drop(txn.send(record).unwrap()));
        txn.commit().unwrap();
        store.group("g").commit_offsets([("t", 0, n)]).unwrap();
        if n == 2 {
            store.delete_records("t", 0, 2).unwrap();
            store.compact_now("c").unwrap();
        }
    }
    store.close().unwrap();
    let moments = site.disk.crash_points();
    (site, moments)
}

/// Calls `check` with stores after a kill or a power cut.
fn with_crashed(count: usize, is_meant: impl Fn(&Site) -> bool, check: impl Fn(&Site, &mut Random) + Sync) {
    let (seed, mut runs) = (seed(), [false, true].map(moments));
    for (site, moments) in &mut runs {
        moments.retain(|moment| is_meant(&site.with(moment.killed(0))));
    }
    in_parallel(count, |case| {
        let ((site, moments), mut random) =
            (&runs[case % 2], Random(seed.wrapping_mul(1_000).wrapping_add(case as u64)));
        let moment = &moments[random.below(moments.len() as u64) as usize];
        let disk = match case % 3 {
            0 => moment.states(1, seed).next().unwrap(),
            1 => moment.killed(seed).crash(random.next()),
            _ => moment.killed(seed),
        };
        telling(|| format!("LOGSTEAD_SEED={seed}, case {case}"), || check(&site.with(disk), &mut random));
    });
}

/// Returns the committed records, the latest ones of the compacted topic, and the plan for a reset of the group.
fn seen(store: &Store) -> Vec<String> {
    let mut seen = Vec::new();
    for (topic, number) in [("t", 0), ("wide", 0), ("wide", 1)] {
        let partition = store.topic(topic).unwrap().partition(number).unwrap();
        let start = partition.try_log_start_offset().unwrap();
        for records in partition.isolation_level(IsolationLevel::ReadCommitted).scan(start) {
            for record in &records.unwrap() {
                seen.push(format!(
                    "{topic}-{number} {} {}",
                    record.offset(),
                    record.value().unwrap().escape_ascii()
                ));
            }
        }
    }
    seen.extend(
        BTreeMap::from_iter(values(store, "c").into_iter().map(|value| (value[..7].to_owned(), value)))
            .into_values(),
    );
    seen.push(format!("{:?}", store.group("g").plan_reset("t", ResetTo::Earliest).unwrap().moves));
    seen
}

#[test]
fn a_copy_with_new_times_or_without_dot_files_has_the_same_records_on_every_route() {
    with_crashed(
        fewer(cases(24, 300)),
        |_| true,
        |site, random| {
            let recovered = site.with(site.disk.kill()).open();
            let (expected, cached) = (seen(&recovered), values(&recovered, "cached"));
            let report = site.options().verify(DATA).unwrap();
            assert!(report.is_sound(), "{report}");
            let hidden = ["/.", "/.lock", "no file"][random.below(3) as usize];
            let copy =
                site.without(|path| !path.starts_with(DATA) || path.to_str().unwrap().contains(hidden));
            let report = copy.options().verify(DATA).unwrap();
            // Only the time of a file shows that a gap in a `PageCache` topic comes from a power cut. Without it the gap
            // is reported, and nothing is cut.
            assert!(
                report.damaged.iter().all(|finding| finding.file.starts_with("/data/cached-0")),
                "{report}"
            );
            let check = |route: &str, store: &Store| {
                assert_eq!(seen(store), expected, "{route}");
                assert!(!report.is_sound() || values(store, "cached") == cached, "{route}");
            };
            let reader = copy.options().open_read_only(DATA).unwrap();
            check("reader", &reader);
            if report.is_sound() {
                reader.checkpoint("/copy").unwrap();
                check("checkpoint", &copy.options().open("/copy").unwrap());
                reader.archive_to(directory(&copy.disk), on_request()).unwrap().stop().unwrap();
                check("archive", &copy.restore(Restore::latest()).unwrap().open());
            }
            check("writer", &copy.open());
        },
    );
}

fn check_plan(site: &Site, random: &mut Random, dir: &str) {
    let mut logs = [".log", ".log.swap", ".log.cleaned"].map(|end| site.files(dir, end)).concat();
    logs.retain(|log| site.disk.read_file(log).unwrap().len() > 65);
    if !logs.is_empty() && !random.one_in(5) {
        site.disk.rot(&logs[random.below(logs.len() as u64) as usize], 65, 1).unwrap();
    }
    let repair = if random.one_in(4) { Repair::default().options(site.options()) } else { site.repair() };
    let (repair, before) = (repair.accept_loss(random.one_in(3)), site.disk.content_hash());
    let plan = repair.plan(DATA).unwrap();
    assert_eq!(site.disk.content_hash(), before);
    let done = repair.execute(DATA).unwrap();
    let outcome =
        |report: &RepairReport| (report.repaired.clone(), report.lost.clone(), report.remaining.is_empty());
    assert!(outcome(&plan) == outcome(&done), "{plan:?}\n{done:?}");
}

#[test]
fn the_plan_of_a_repair_says_what_it_does_after_a_crash() {
    with_crashed(
        fewer(cases(24, 300)),
        |_| true,
        |site, random| {
            let dir = ["/data/t-0", "/data/c-0", "/data/cached-0"][random.below(3) as usize];
            check_plan(site, random, dir);
        },
    );
}

#[test]
fn the_plan_of_a_repair_says_what_it_does_after_an_interrupted_compaction() {
    let is_compacting =
        |site: &Site| [".cleaned", ".swap", ".deleted"].iter().any(|end| !site.files(DATA, end).is_empty());
    with_crashed(fewer(cases(40, 300)), is_compacting, |site, random| check_plan(site, random, "/data/c-0"));
}

/// A callback may not wait for a store on its own thread.
fn on_other_thread<T: Send>(work: impl FnOnce() -> T + Send) -> T {
    std::thread::scope(|scope| scope.spawn(work).join().unwrap())
}

#[test]
fn a_backup_during_a_recovery_continues_the_one_from_before_it() {
    let site = Site::new();
    let store = site.open();
    append_numbered(&store, 0..2);
    store
        .topic("t")
        .unwrap()
        .partition(0)
        .unwrap()
        .append([Record::to("t").value("written")], None, Acks::Leader)
        .unwrap();
    let killed = site.with(site.disk.kill());
    killed.options().open_read_only(DATA).unwrap().checkpoint("/copy").unwrap();
    // A repair holds the lock before the partitions are recovered, as a start does.
    let (beside, counts) = (killed.clone(), Arc::new(Mutex::new(Vec::new())));
    let noted = Arc::clone(&counts);
    let repair = Repair::default().options(killed.options()).progress(move |_, _| {
        let report = on_other_thread(|| beside.options().open_read_only(DATA)?.checkpoint("/copy"));
        noted.lock().unwrap().push((report.is_ok(), beside.values().len()));
    });
    repair.execute(DATA).unwrap();
    assert_eq!(counts.lock().unwrap().first(), Some(&(true, 3)));
    let _store = killed.open();
    assert!(killed.files(DATA, "recovering").is_empty());
}

/// Returns a store with two topics that was closed and is open again. It still has the mark of a clean stop.
fn reopened() -> (Site, Store) {
    let site = Site::new();
    let store = site.open();
    store.create_topic("a", TopicConfig::keep_all()).unwrap();
    append_numbered(&store, 0..5);
    store.group("g").commit_offsets([("t", 0, 4)]).unwrap();
    store.close().unwrap();
    // The journal that some runs of the tests ask for would be a change.
    let store = Store::options()
        .maintenance(Maintenance::Manual)
        .clock(site.clock.clone())
        .disk(&site.disk)
        .open(DATA)
        .unwrap();
    assert_eq!(site.files(DATA, "cleanshutdown").len(), 1);
    (site, store)
}

#[test]
fn a_check_finds_no_damage_if_the_writer_makes_its_first_change_meanwhile() {
    for closes in [false, true] {
        let (site, store) = reopened();
        let writer = Mutex::new(Some(store.clone()));
        let repair = Repair::default().options(site.options()).progress(move |_, _| {
            let Some(store) = writer.lock().unwrap().take() else { return };
            on_other_thread(|| {
                append_numbered(&store, 5..8);
                store.delete_records("t", 0, 2).unwrap();
                if closes {
                    store.close().unwrap();
                }
            });
        });
        assert_eq!(repair.plan(DATA).unwrap(), RepairReport::default());
        assert_eq!(site.values(), numbered(2..8));
    }
}

#[test]
fn a_store_with_a_writer_that_has_changed_nothing_is_in_use() {
    let (site, store) = reopened();
    let error = Repair::default().options(site.options()).execute(DATA).unwrap_err();
    assert!(matches!(error.kind(), ErrorKind::Locked { .. }), "{error}");
    let error = site
        .options()
        .open("/other")
        .unwrap()
        .take_from_broker(DATA, "t", TopicConfig::keep_all())
        .unwrap_err();
    assert!(matches!(error.kind(), ErrorKind::Locked { .. }), "{error}");
    let reader = site.options().open_read_only(DATA).unwrap();
    let archiver = reader.archive_to(directory(&site.disk), on_request()).unwrap();
    let check = |numbers| {
        let expected = numbered(numbers);
        site.clock.advance(std::time::Duration::from_secs(1));
        assert_eq!((values(&reader, "t"), site.values()), (expected.clone(), expected.clone()));
        reader.checkpoint("/copy").unwrap();
        assert_eq!(values(&site.options().open_read_only("/copy").unwrap(), "t"), expected);
        archiver.wait().unwrap();
        assert_eq!(site.restore(Restore::latest()).unwrap().values(), expected);
        for report in [DATA, "/copy"].map(|dir| site.options().verify(dir).unwrap()) {
            assert!(report.is_sound(), "{report}");
        }
    };
    check(0..5);
    let (partition, value) = (store.topic("t").unwrap().partition(0).unwrap(), numbered(5..6).remove(0));
    partition.append([Record::to("t").value(&value)], None, Acks::Leader).unwrap();
    check(0..5);
    append_numbered(&store, 6..8);
    check(0..8);
    // Kafka's files get this start only with the next maintenance.
    store.delete_records("t", 0, 3).unwrap();
    check(3..8);
}

/// Returns a killed store whose journal has records of `wide`.
fn journaled(value: &str) -> Site {
    let site = Site::new();
    let store = site.options().restart_interval_bytes(512).eager_journal(16_000, true).open(DATA).unwrap();
    store.create_topic("wide", TopicConfig::keep_all().partitions(2)).unwrap();
    let producer = store.producer().unwrap();
    for _ in 0..4 {
        producer.send_all((0..2).map(|at| Record::to("wide").partition(at).value(value))).unwrap();
    }
    assert!(site.find("/data/logstead-journal", value).is_some());
    site.with(site.disk.kill())
}

#[test]
fn the_journal_does_not_enter_a_new_topic_with_the_same_name() {
    let site = journaled("old").without(|path| {
        ["wide-", "-topics", "-settings"].iter().any(|part| path.to_str().unwrap().contains(part))
    });
    let store = site.open();
    store.create_topic("wide", TopicConfig::keep_all().partitions(2)).unwrap();
    let store = site.with(site.disk.kill()).open();
    append(&store, "wide", "new");
    assert_eq!(values(&store, "wide"), ["new"]);
}

#[test]
fn the_journal_does_not_enter_the_topic_of_another_store() {
    let (site, other) = (journaled("own"), journaled("other"));
    for file in other.files("/data/logstead-journal", "") {
        site.disk.write_file(&file, other.disk.read_file(&file).unwrap()).unwrap();
    }
    let (before, repair) = (site.disk.content_hash(), Repair::default().options(site.options()));
    for error in [
        site.options().open_read_only(DATA).err(),
        site.options().verify(DATA).err(),
        repair.plan(DATA).err(),
        repair.execute(DATA).err(),
        site.options().open(DATA).err(),
    ] {
        assert!(error.unwrap().to_string().contains("another topic"));
    }
    assert_eq!(site.disk.content_hash(), before);
    // A damaged id is not that of another topic.
    other.disk.rot("/data/wide-0/partition.metadata", 22, 1).unwrap();
    assert!(Repair::default().options(other.options()).execute(DATA).unwrap().is_complete());
    assert_eq!(values(&other.open(), "wide"), ["other"; 4]);
}

/// Windows does not move a directory with open files.
#[cfg(unix)]
mod moved {
    use std::fs::rename;
    use std::time::Duration;

    use logstead::clock::ManualClock;
    use logstead::inbox::Inbox;

    use super::*;
    use crate::common::{copy_dir, manual};

    #[test]
    fn a_reader_of_a_store_that_was_replaced_by_an_older_copy_gets_an_error_and_commits_nothing() {
        for durability in [Durability::Disk, Durability::PageCache] {
            for (saved, added, commits_first) in
                [(2, 0, false), (2, 2, true), (2, 9, false), (3, 2, false), (4, 2, true)]
            {
                let (home, clock) = (tempfile::tempdir().unwrap(), ManualClock::new(1_800_000_000_000));
                let [data, backup, old] = ["data", "backup", "old"].map(|name| home.path().join(name));
                let store = manual(&clock).open(&data).unwrap();
                store
                    .create_topic("t", TopicConfig::keep_all().segment_bytes(600).durability(durability))
                    .unwrap();
                let reader = manual(&clock).open_read_only(&data).unwrap();
                let mut consumer = reader.group("g").from_beginning().consumer().unwrap();
                consumer.assign_all(["t"]).unwrap();
                append_numbered(&store, 0..saved);
                store.checkpoint(&backup).unwrap();
                let early = consumer.poll(Duration::ZERO).unwrap().len();
                append_numbered(&store, saved..4);
                assert_eq!(early + consumer.poll(Duration::ZERO).unwrap().len(), 4);
                store.close().unwrap();
                match saved {
                    // The open files are overwritten.
                    3 => copy_dir(&backup, &data),
                    _ => rename(&data, old).and_then(|()| rename(backup, &data)).unwrap(),
                }
                append_numbered(&manual(&clock).open(&data).unwrap(), 100..100 + added);
                let inbox = Inbox::open(&data).unwrap();
                assert!(!commits_first || inbox.commit(&mut consumer).is_ok() == (saved == 4));
                clock.advance(Duration::from_secs(1));
                if saved == 4 {
                    assert_eq!(consumer.poll(Duration::ZERO).unwrap().len(), 2, "this copy lacks nothing");
                    continue;
                }
                for error in [consumer.poll(Duration::ZERO).err(), inbox.commit(&mut consumer).err()] {
                    assert!(error.unwrap().to_string().contains("older copy"));
                }
                assert!(Store::open_read_only(&data).unwrap().group("g").committed().unwrap().is_empty());
            }
        }
    }

    #[test]
    fn a_writer_refuses_records_while_its_partition_is_moved_away() {
        for durability in [Durability::Disk, Durability::PageCache] {
            let (home, clock) = (tempfile::tempdir().unwrap(), ManualClock::new(1_800_000_000_000));
            let [data, dir, away] = ["data", "data/t-0", "away"].map(|name| home.path().join(name));
            let store = manual(&clock).open(data).unwrap();
            store.create_topic("t", TopicConfig::keep_all().durability(durability)).unwrap();
            append_numbered(&store, 0..1);
            rename(&dir, &away).unwrap();
            copy_dir(&away, &dir);
            clock.advance(Duration::from_secs(1));
            for _ in 0..2 {
                let error = store.producer().unwrap().send_all([Record::to("t").value("lost")]).unwrap_err();
                assert!(matches!(error.kind(), ErrorKind::LockLost { .. }), "{error}");
            }
            std::fs::remove_dir_all(&dir).and_then(|()| rename(away, dir)).unwrap();
            append_numbered(&store, 1..2);
            assert_eq!(values(&store, "t"), numbered(0..2));
        }
    }
}

#[test]
fn a_copy_by_a_second_process_has_all_or_nothing_of_the_first_transaction() {
    const TOPICS: [&str; 3] = ["t", "u", "v"];
    // The cut needs more operations than this to get from the first topic to the last.
    const STEP: usize = 8;
    for nth in (0..).step_by(STEP) {
        let site = Site::new();
        let store = site.open();
        for topic in TOPICS {
            store.open_topic(topic, TopicConfig::keep_all()).unwrap();
            append(&store, topic, "before");
        }
        let reader = site.options().open_read_only(DATA).unwrap();
        let writer = store.clone();
        let operations = AtomicU64::new(0);
        site.disk.observe(move |_| {
            if operations.fetch_add(1, Ordering::SeqCst) == nth {
                on_other_thread(|| {
                    let txn = writer.producer().unwrap().begin().unwrap();
                    for topic in TOPICS {
                        txn.send(Record::to(topic).value("together")).unwrap();
                    }
                    txn.commit().unwrap();
                    writer.sync().unwrap();
                });
            }
        });
        reader.checkpoint("/copy").unwrap();
        site.disk.observe(|_| {});
        let copy = site.with(site.disk.kill()).options().open("/copy").unwrap();
        let counts = TOPICS.map(|topic| values(&copy, topic).len());
        if counts == [1; 3] {
            assert!(nth > 0, "the transaction never came before the cut");
            break;
        }
        assert_eq!(counts, [2; 3], "at operation {nth}");
    }
}

/// A broker's metadata log, a user's file, and copies whose numbers no store or broker would write.
#[test]
fn names_that_only_resemble_a_partition_are_no_topics_and_stay_untouched() {
    use crate::archive::support::{DATA, Site, append_numbered};

    const LOG: &str = "00000000000000000000.log";
    let site = Site::new();
    append_numbered(&site.open(), 0..1);
    let directories = ["__cluster_metadata-0", "t-00", "t-+0", "t-2147483648"];
    let mut planted = Vec::from(directories.map(|dir| format!("{DATA}/{dir}/{LOG}")));
    planted.push(format!("{DATA}/report-0"));
    for file in &planted {
        site.disk.write_file(file, "no batch").unwrap();
    }
    site.disk.delete_file(format!("{DATA}/.kafka_cleanshutdown")).unwrap();
    let store = site.open();
    assert_eq!(store.topic_names(), ["t"]);
    store.delete_topic("t").unwrap();
    store.create_topic("t", logstead::TopicConfig::keep_all()).unwrap();
    store.close().unwrap();
    for file in &planted {
        assert_eq!(site.disk.read_file(file).unwrap(), b"no batch", "{file}");
    }
}
