//! The stores that earlier commits have left of [`program`](super::program), and the answers that they gave about
//! them. The archives are never replaced: if a format changes, another one is added.

use std::io::Read;
use std::time::Duration;

use logstead::IsolationLevel;
use logstead::admin::RecoveryEvent;
use logstead::clock::ManualClock;
use logstead::testing::{FaultKind, FaultOp, SimDisk};

use super::program::{Files, NOW_MS, Texts, disk_of, files_of, importer, options};
use super::questions::ask;
use super::{billing, jobs, members, policy};
use crate::common::{sample, telling};

const OF_0CEDBFD: &[u8] = include_bytes!("../../fixtures/every-feature-0cedbfd.tar.zst");
const OF_54085A6: &[u8] = include_bytes!("../../fixtures/every-feature-54085a6.tar.zst");
/// Its stores have a journal.
const OF_6B012E2: &[u8] = include_bytes!("../../fixtures/every-feature-6b012e2.tar.zst");
const OF_3196F112: &[u8] = include_bytes!("../../fixtures/every-feature-3196f112.tar.zst");
/// Its killed store has a journal in the second format. The store in `cut` also has a restart point, and the report of
/// a command's recovery.
const OF_E0F0CD3E: &[u8] = include_bytes!("../../fixtures/every-feature-e0f0cd3e.tar.zst");
/// The store in `shards` has a reserve, a skip, a release, and a compacted topic that has grown.
const OF_9A1361F0: &[u8] = include_bytes!("../../fixtures/every-feature-9a1361f0.tar.zst");
/// The store in `grown` has a recorded growth, and an application with sliding windows.
const OF_8BF55798: &[u8] = include_bytes!("../../fixtures/every-feature-8bf55798.tar.zst");
/// The store in `late` has sliding windows that have had a late record.
const OF_4A8E9C34: &[u8] = include_bytes!("../../fixtures/every-feature-4a8e9c34.tar.zst");
/// The store in `failing` has a service with the history of a failing job, and a repeating timer.
const OF_746D01F7: &[u8] = include_bytes!("../../fixtures/every-feature-746d01f7.tar.zst");
const OF_43FBD3D9: &[u8] = include_bytes!("../../fixtures/every-feature-43fbd3d9.tar.zst");
/// The store in `unsettled` has a `logstead-unsettled`. `tests/features/events/process/stored.rs` has its deadlines.
const OF_76EEF8A2: &[u8] = include_bytes!("../../fixtures/every-feature-76eef8a2.tar.zst");
/// Version 0.1.12. It also has what [`billing`], [`jobs`] and [`policy`] have left, in folders with these names.
const OF_203338B9: &[u8] = include_bytes!("../../fixtures/every-feature-203338b9.tar.zst");
/// Version 0.2.0. It also has the folders of [`billing`], [`jobs`], [`policy`], [`members`] and [`ages`](super::ages).
pub(super) const OF_AA24DA0A: &[u8] = include_bytes!("../../fixtures/every-feature-aa24da0a.tar.zst");

/// Returns the files below a folder of an archive.
fn unpacked(archive: &[u8], folder: &str) -> Files {
    let bytes = zstd::decode_all(archive).unwrap();
    let mut files = Files::new();
    for entry in tar::Archive::new(&bytes[..]).entries().unwrap() {
        let mut entry = entry.unwrap();
        let path = entry.path().unwrap().to_str().unwrap().to_owned();
        if let Some(name) = path.strip_prefix(folder).filter(|_| entry.header().entry_type().is_file()) {
            entry.read_to_end(files.entry(name.to_owned()).or_default()).unwrap();
        }
    }
    files
}

#[test]
fn stores_of_0cedbfd_give_the_same_answers() {
    check_answers(OF_0CEDBFD);
}

#[test]
fn stores_of_54085a6_give_the_same_answers() {
    check_answers(OF_54085A6);
}

#[test]
fn stores_of_6b012e2_give_the_same_answers() {
    check_answers(OF_6B012E2);
}

#[test]
fn stores_of_3196f112_give_the_same_answers() {
    check_answers(OF_3196F112);
}

#[test]
fn stores_of_e0f0cd3e_give_the_same_answers() {
    check_answers(OF_E0F0CD3E);
}

#[test]
fn stores_of_9a1361f0_give_the_same_answers() {
    check_answers(OF_9A1361F0);
}

#[test]
fn stores_of_8bf55798_give_the_same_answers() {
    check_answers(OF_8BF55798);
}

#[test]
fn stores_of_4a8e9c34_give_the_same_answers() {
    check_answers(OF_4A8E9C34);
}

#[test]
fn stores_of_746d01f7_give_the_same_answers() {
    check_answers(OF_746D01F7);
}

#[test]
fn stores_of_43fbd3d9_give_the_same_answers() {
    check_answers(OF_43FBD3D9);
}

#[test]
fn stores_of_76eef8a2_give_the_same_answers() {
    check_answers(OF_76EEF8A2);
}

#[test]
fn stores_of_203338b9_give_the_same_answers() {
    check_answers(OF_203338B9);
}

#[test]
fn stores_of_aa24da0a_give_the_same_answers() {
    check_answers(OF_AA24DA0A);
}

#[test]
fn views_snapshots_deadlines_and_tables_of_aa24da0a_continue() {
    check_program(OF_AA24DA0A, "billing", &billing::DIRS, None, billing::answers, &[]);
}

#[test]
fn the_hashed_keys_of_aa24da0a_are_found_again_and_stay_hidden() {
    for folder in ["billing/closed/", "billing/killed/"] {
        let disk = disk_of(&unpacked(OF_AA24DA0A, folder));
        assert_eq!(billing::logins(&disk, || {}).unwrap().0, [1; 4]);
        assert_eq!(files_with_emails(&disk), Vec::<String>::new());
    }
}

#[test]
fn queues_timers_windows_and_the_archive_of_aa24da0a_continue() {
    check_program(OF_AA24DA0A, "jobs", &[jobs::DIR], None, jobs::answers, &[]);
}

#[test]
fn claims_deadlines_and_returned_letters_of_aa24da0a_continue() {
    let today = SimDisk::new(7);
    members::work(&today).unwrap().close().unwrap();
    // Version 0.2 has appended the first two letters to their topic again.
    let mails = [("mails".to_owned(), r#"["one", "two", "three", "three"]"#)];
    check_program(OF_AA24DA0A, "members", &[members::DIR], Some(&today), members::answers, &mails);
}

#[test]
fn views_snapshots_deadlines_and_tables_of_203338b9_continue() {
    let today = SimDisk::new(7);
    billing::work(&today).unwrap().close().unwrap();
    // The totals of 0.1.12 include the erased and the forgotten customer, and keep their rows. Today's leave them out.
    let totals = ["plain", "plain, after the deadlines", "encrypted"]
        .map(|name| (format!("{name}: row all of total"), "Some(3033)"));
    check_program(OF_203338B9, "billing", &billing::DIRS, Some(&today), billing::answers, &totals);
}

/// Returns the files that have an email address, apart from those of the event store that is not encrypted.
fn files_with_emails(disk: &SimDisk) -> Vec<String> {
    let has_email = |bytes: &[u8]| String::from_utf8_lossy(bytes).contains("@example.com");
    let files = files_of(disk, "/home").into_iter().filter(|(name, _)| !name.starts_with("billing/plain"));
    files.filter(|(_, bytes)| has_email(bytes)).map(|(name, _)| name).collect()
}

#[test]
fn the_first_start_hides_the_encrypted_keys_of_203338b9_also_if_it_is_interrupted() {
    let check = |disk: &SimDisk| {
        assert_eq!(billing::logins(disk, || {}).unwrap().0, [1; 4]);
        assert_eq!(files_with_emails(disk), Vec::<String>::new());
    };
    check(&disk_of(&unpacked(OF_203338B9, "billing/killed/")));
    let disk = disk_of(&unpacked(OF_203338B9, "billing/closed/"));
    let plain = files_with_emails(&disk).concat();
    for topic in ["subject-keys", "encrypted.view.by-email", "security-by-email-changelog"] {
        assert!(plain.contains(topic), "{plain}");
    }
    billing::logins(&disk, || disk.record_states(true)).unwrap();
    for point in sample(disk.crash_points(), 4) {
        for disk in point.states(1, 1).chain([point.killed(1)]) {
            telling(|| format!("operation {}", point.op()), || check(&disk));
        }
    }
}

#[test]
fn a_table_of_203338b9_goes_on_with_plain_keys_if_there_is_no_space_for_its_copy() {
    // The first new files record the roles of the topics, and the start goes on without these too.
    const FILES_MAX: u64 = 10;
    let without_copy = |number| {
        let disk = disk_of(&unpacked(OF_203338B9, "billing/closed/"));
        let fail_file = || disk.fail_nth(FaultOp::Create, number, FaultKind::NoSpace, false);
        let (counts, failures) = billing::logins(&disk, fail_file).unwrap();
        assert_eq!(counts, [1; 4]);
        failures.contains("in plain text").then_some(disk)
    };
    let disk = (1..=FILES_MAX).find_map(without_copy).expect("the copy fails, and that is listed");
    assert_eq!(billing::logins(&disk, || {}).unwrap().0, [1; 4]);
    assert_eq!(files_with_emails(&disk), Vec::<String>::new());
}

#[test]
fn queues_timers_windows_and_the_archive_of_203338b9_continue() {
    let today = SimDisk::new(7);
    for run in 0..2 {
        jobs::work(&today, run).unwrap().close().unwrap();
    }
    check_program(OF_203338B9, "jobs", &[jobs::DIR], Some(&today), jobs::answers, &[]);
}

/// Checks that the stores of a program give the recorded answers: the closed and the killed ones of an archive, and
/// those that it has left on the disk `today`. These differ in the answers `corrected`.
fn check_program(
    archive: &[u8],
    name: &str,
    dirs: &[&str],
    today: Option<&SimDisk>,
    answers: fn(&SimDisk) -> logstead::Result<Texts>,
    corrected: &[(String, &str)],
) {
    let recorded = unpacked(archive, name).remove("/answers.txt").unwrap();
    let recorded = String::from_utf8(recorded).unwrap();
    let recorded = recorded.lines().map(|line| line.split_once('\t').unwrap());
    let recorded = Texts::from_iter(recorded.map(|(question, answer)| (question.into(), answer.into())));
    let stores = ["closed", "killed"].map(|state| (state, unpacked(archive, &format!("{name}/{state}/"))));
    for (state, files) in stores.into_iter().chain(today.map(|disk| ("today", files_of(disk, "/home")))) {
        let disk = disk_of(&files);
        let mut expected = recorded.clone();
        if state == "today" {
            expected
                .extend(corrected.iter().map(|(question, answer)| (question.clone(), (*answer).to_owned())));
        }
        assert_eq!(answers(&disk).unwrap(), expected, "{state}");
        for dir in dirs {
            let report = options(&disk).verify(dir).unwrap();
            assert!(report.is_sound(), "{state}: {report}");
        }
    }
}

/// The plain program does not call `Timers::repeat`, so it gets one more run of the timer.
#[test]
fn the_failing_record_and_the_repeating_timer_of_203338b9_and_aa24da0a_continue() {
    for archive in [OF_203338B9, OF_AA24DA0A] {
        let (files, handled, reports) = policy::run_plainly(&unpacked(archive, "policy/"), 2);
        assert_eq!((handled, reports), (vec![0], 2));
        let (_, reports) = policy::run_as_service(&files, 5);
        assert_eq!(reports, 3);
    }
}

/// A power cut has left one of three records that the group had read. While the offsets were unreadable, the program
/// appended three new ones, and was killed.
#[test]
fn the_unsettled_end_of_76eef8a2_moves_the_group_back() {
    let disk = disk_of(&unpacked(OF_76EEF8A2, "unsettled/"));
    let store = options(&disk).open("/home/data").unwrap();
    let lag = store.group("g").lag_of(["t"]).unwrap();
    assert_eq!(lag.partitions[0].committed, Some(1));
}

/// The only job has failed for 30 hours, and the timer has fired in each of them. Then the program was killed.
#[test]
fn the_failure_history_and_the_repeating_timer_of_746d01f7_continue() {
    use logstead::pool::{PoolConfig, Received};

    const HOUR: Duration = Duration::from_secs(3_600);
    const PATIENCE: Duration = Duration::from_secs(60);
    let disk = disk_of(&unpacked(OF_746D01F7, "failing/"));
    let clock = ManualClock::new(NOW_MS as u64);
    clock.advance(30 * HOUR);
    let store = options(&disk).clock(clock.clone()).open("/home/data").unwrap();
    let count = |topic: &str| store.topic(topic).unwrap().partition(0).unwrap().last(100).unwrap().len();
    let timers = store.timers("schedule").unwrap();
    timers.repeat("sales", HOUR, logstead::Record::to("reports").value("sales")).unwrap();
    let jobs = store.group("workers").jobs(["jobs"], PoolConfig::service()).unwrap();
    // Other threads read the job and store its dead letter.
    let fail_unless_given_up = || {
        let deadline = std::time::Instant::now() + PATIENCE;
        while count("workers.dead") == 0 {
            if let Received::Job(job) = jobs.try_recv().unwrap() {
                job.fail("no such invoice");
                return;
            }
            assert!(std::time::Instant::now() < deadline, "the job has neither come again nor been given up");
            std::thread::yield_now();
        }
    };
    fail_unless_given_up();
    for (hours, dead_letters) in [(4, 0), (4, 1)] {
        for _ in 0..hours {
            clock.advance(HOUR);
            timers.fire_due().unwrap();
            fail_unless_given_up();
        }
        assert_eq!(count("workers.dead"), dead_letters);
    }
    assert_eq!(count("reports"), 38);
}

/// The hash has put one key into the first partition, and after the growth into the second.
#[test]
fn a_topic_that_8bf55798_has_grown_is_compacted_across_its_partitions() {
    let disk = disk_of(&unpacked(OF_8BF55798, "grown/"));
    let store = options(&disk).open("/home/data").unwrap();
    store.compact_now("states").unwrap();
    let states = store.topic("states").unwrap();
    assert_eq!([0, 1].map(|number| states.partition(number).unwrap().last(5).unwrap().len()), [0, 1]);
}

/// It has counted payments of `ada` at the seconds 100 and 103, and one of `bob` at 105.
#[test]
fn the_sliding_windows_of_8bf55798_continue_with_a_late_record() {
    check_sliding_windows(&unpacked(OF_8BF55798, "grown/"), &[104, 111]);
}

/// It has counted the same payments, and then the late one of `ada` at 104.
#[test]
fn the_sliding_windows_of_4a8e9c34_remember_their_late_record() {
    check_sliding_windows(&unpacked(OF_4A8E9C34, "late/"), &[111]);
}

/// Adds payments of `ada` at these seconds.
fn check_sliding_windows(files: &Files, seconds: &[i64]) {
    use logstead::stream::{Builder, Sliding, Windowed};

    let disk = disk_of(files);
    let store = options(&disk).open("/home/data").unwrap();
    // Without its input, the table cannot be built again.
    store.delete_records("payments", 0, -1).unwrap();
    let payment =
        |second: &i64| logstead::Record::to("payments").key("ada").value("").timestamp_ms(second * 1_000);
    store.producer().unwrap().send_all(seconds.iter().map(payment)).unwrap();

    let app = Builder::new("cards");
    let payments = app.stream::<String, ()>("payments");
    payments.group_by_key().windowed_by(Sliding::of_seconds(10)).count().named("counts");
    let running = app.start(&store).unwrap();
    assert!(running.wait_caught_up(super::program::PATIENCE).unwrap());
    let counts = running.table::<Windowed<String>, u64>("counts").unwrap();
    let count_until = |end: i64| counts.get(&Windowed::new("ada".to_owned(), end - 10_000, end)).unwrap();
    assert_eq!([103_000, 104_000, 111_000].map(count_until), [Some(2), None, Some(3)]);
}

/// The log of `wal` has skipped to 1,000, got ten records there, and released the first four.
#[test]
fn a_log_that_9a1361f0_has_skipped_and_released_continues() {
    let disk = disk_of(&unpacked(OF_9A1361F0, "shards/"));
    assert!(options(&disk).verify("/home/data").unwrap().is_sound());
    let store = options(&disk).open("/home/data").unwrap();
    let wal = store.topic("wal").unwrap().partition(0).unwrap();
    let last = wal.last(6).unwrap();
    assert!(last.iter().map(|record| record.offset()).eq(1_004..1_010));
    let appended = wal.append([logstead::Record::to("wal").value("more")], None, logstead::Acks::All);
    assert_eq!(appended.unwrap().offsets, 1_010..1_011);
}

/// Two shards have stored their states under one key, the second one after its partition was added.
#[test]
fn a_topic_that_9a1361f0_has_grown_is_compacted_in_each_partition_alone() {
    let disk = disk_of(&unpacked(OF_9A1361F0, "shards/"));
    let store = options(&disk).open("/home/data").unwrap();
    store.update_topic("states", logstead::TopicConfig::default().partitions(3)).unwrap();
    store.compact_now("states").unwrap();
    for shard in 0..2 {
        assert_eq!(store.topic("states").unwrap().partition(shard).unwrap().last(5).unwrap().len(), 1);
    }
}

#[test]
fn the_journals_of_earlier_commits_are_replayed() {
    for archive in [OF_6B012E2, OF_3196F112, OF_E0F0CD3E] {
        check_replay(archive);
    }
}

/// A command has cut 30 bytes from the partition `t-0`.
#[test]
fn the_kept_report_of_e0f0cd3e_reaches_the_program() {
    let disk = disk_of(&unpacked(OF_E0F0CD3E, "cut/"));
    let store = options(&disk).open("/home/data").unwrap();
    let report = store.recovery_report();
    let mut events = report.partitions.iter().flat_map(|partition| &partition.events);
    assert!(events.any(|event| matches!(event, RecoveryEvent::TailCut { bytes: 30, .. })), "{report}");
    assert!(report.unreadable_files.is_empty(), "{report}");
}

/// The named producer has written the offsets 0 to 69 of a segment with more than 4 MiB.
#[test]
fn the_restart_point_of_e0f0cd3e_spares_reading_the_segment() {
    let reads = |files: &Files| {
        let disk = disk_of(files);
        let store = options(&disk).open("/home/data").unwrap();
        assert_eq!(importer(&store).unwrap().last_offset("large", 0).unwrap(), Some(69));
        disk.counts().bytes_read
    };
    let mut files = unpacked(OF_E0F0CD3E, "cut/");
    let with_point = reads(&files);
    files.remove("data/large-0/logstead-restart").unwrap();
    assert!(with_point < reads(&files));
}

/// Each of four partitions has got the values 0 to 9. After a power cut, only the journal has the later ones.
fn check_replay(archive: &[u8]) {
    let disk = disk_of(&unpacked(archive, "cut/"));
    for store in [options(&disk).open_read_only("/home/data"), options(&disk.kill()).open("/home/data")] {
        assert!(store.as_ref().unwrap().recovery_report().unreadable_files.is_empty());
        let topic = store.as_ref().unwrap().topic("t").unwrap();
        for number in 0..4 {
            let records = topic.partition(number).unwrap().last(20).unwrap();
            assert_eq!(
                Vec::from_iter(records.iter().map(|record| record.value().unwrap()[0])),
                b"0123456789"
            );
        }
    }
}

fn check_answers(archive: &[u8]) {
    let recorded = String::from_utf8(unpacked(archive, "").remove("answers.txt").unwrap()).unwrap();
    let recorded: Vec<(&str, &str)> = recorded.lines().map(|line| line.split_once('\t').unwrap()).collect();
    for folder in ["closed/", "killed/"] {
        let disk = disk_of(&unpacked(archive, folder));
        let verify = || {
            for dir in ["/home/data", "/home/vault"] {
                let report = options(&disk).verify(dir).unwrap();
                assert!(report.is_sound(), "{folder}: {report}");
            }
        };
        verify();
        for read_only in [true, false] {
            let answers = ask(&disk, read_only).unwrap().0;
            assert!(answers.len() > 150);
            for (question, expected) in &recorded {
                match answers.get(*question) {
                    Some(answer) => {
                        let answer = answer.clone().unwrap_or_else(|error| error.to_string());
                        assert_eq!(answer, *expected, "{folder} {question}, read-only: {read_only}");
                    }
                    None => assert!(read_only, "nobody asks for {question:?} any more"),
                }
            }
        }
        verify();
    }
}

/// A pool has handled "1" and "3", and made "two" a dead letter. Of four timers, one has fired and one was cancelled.
/// Then the program was killed.
#[test]
fn timers_and_dead_letters_of_54085a6_are_continued() {
    let (disk, clock) = (disk_of(&unpacked(OF_54085A6, "jobs/")), ManualClock::new(NOW_MS as u64));
    let store = options(&disk).clock(clock.clone()).open("/home/data").unwrap();
    let values = |topic: &str| {
        let partition = store.topic(topic).unwrap().partition(0).unwrap();
        let records = partition.isolation_level(IsolationLevel::ReadCommitted).last(10).unwrap();
        Vec::from_iter(
            records.iter().map(|record| String::from_utf8(record.value().unwrap().to_vec()).unwrap()),
        )
    };
    let timers = store.timers("deadlines").unwrap();
    assert_eq!(timers.fire_due().unwrap(), 0);
    clock.advance(Duration::from_secs(60));
    assert_eq!(timers.fire_due().unwrap(), 2);
    assert_eq!(values("reminders"), ["fired", "sooner", "later"]);
    assert_eq!(store.group("sums").committed().unwrap()[0].1.offset, 3);
    assert_eq!(store.dead_letters("numbers.dead").unwrap().send_back().unwrap().sent, 1);
    let is_two = |record: logstead::RecordRef<'_>| {
        if record.value() == Some(b"two") { Ok(()) } else { Err("other".into()) }
    };
    assert_eq!((store.group("sums").catch_up(["numbers"], is_two).unwrap(), values("numbers").len()), (1, 3));
}
