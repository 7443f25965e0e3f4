//! Retention and compaction under difficult conditions: slow work beside them, a full disk, and wrong clocks.

use std::time::{Duration, Instant};

use logstead::clock::{Clock, ManualClock};
use logstead::testing::{FaultKind, FaultOp, SimDisk};
use logstead::{Acks, CleanupPolicy, Durability, Partition, Record, Store, TopicConfig};

use crate::common::manual;

const HOUR: Duration = Duration::from_secs(3_600);

fn append(store: &Store, topic: &str, count: usize) -> Partition {
    let partition = store.topic(topic).unwrap().partition(0).unwrap();
    for _ in 0..count {
        partition.append([Record::to(topic).key("k").value(&[7; 1_000])], None, Acks::All).unwrap();
    }
    partition
}

fn wait_until(what: &str, is_so: impl Fn() -> bool) {
    let began = Instant::now();
    while !is_so() {
        assert!(began.elapsed() < Duration::from_secs(60), "{what}");
        std::thread::yield_now();
    }
}

/// A disk and a clock that show the same time.
struct Machine {
    disk: SimDisk,
    clock: ManualClock,
}

impl Machine {
    fn new() -> Machine {
        let machine = Machine { disk: SimDisk::new(1), clock: ManualClock::new(1_790_000_000_000) };
        machine.pass(Duration::ZERO);
        machine
    }

    fn open(&self) -> Store {
        manual(&self.clock).disk(&self.disk).open("/s").unwrap()
    }

    fn pass(&self, time: Duration) {
        self.clock.advance(time);
        self.disk.set_time_ms(self.clock.now_ms());
    }

    fn jump(&self, days: i64) {
        self.clock.jump(days * 86_400_000);
        self.pass(Duration::ZERO);
    }
}

#[test]
fn retention_does_not_wait_for_a_throttled_compaction() {
    let store = Store::options().disk(&SimDisk::in_memory()).cleaner_bytes_per_second(1).open("/s").unwrap();
    let config = TopicConfig::default().durability(Durability::PageCache);
    store.create_topic("state", config.clone().cleanup_policy(CleanupPolicy::COMPACT)).unwrap();
    store.create_topic("clicks", config.retention_bytes(20_000)).unwrap();
    let state = append(&store, "state", 1_100);
    for _ in 0..5 {
        let clicks = append(&store, "clicks", 100);
        wait_until("nothing is deleted", || clicks.try_size_bytes().unwrap() < 60_000);
    }
    assert!(state.try_size_bytes().unwrap() > 1_000_000);
    store.close().unwrap();
}

#[test]
fn a_store_that_was_closed_after_a_full_disk_is_sound() {
    let mut closed = 0;
    for (durability, nth) in
        [Durability::Disk, Durability::PageCache].into_iter().flat_map(|it| (1..30).map(move |nth| (it, nth)))
    {
        let machine = Machine::new();
        let store = machine.open();
        let topic = store
            .create_topic("t", TopicConfig::keep_all().durability(durability).segment_bytes(4_096))
            .unwrap();
        let producer = store.producer().unwrap();
        let send =
            |_| drop(producer.send(Record::to(&topic).value(&[7; 1_000])).and_then(|sent| sent.wait()));
        machine.disk.fail_nth(FaultOp::Write, nth, FaultKind::NoSpace, true);
        (0..8).for_each(send);
        drop(store.maintain());
        if nth % 3 > 0 {
            machine.disk.clear_faults();
        }
        (0..8).for_each(send);
        if store.close().is_ok() {
            assert!(nth % 3 == 0 || machine.open().recovery_report().clean);
            closed += 1;
            let report = Store::options().disk(&machine.disk).verify("/s").unwrap();
            assert!(report.is_sound(), "{durability}, full from write {nth} on: {report}");
        }
    }
    assert!(closed > 30);
}

#[test]
fn records_that_are_old_when_they_arrive_stay_for_the_whole_retention() {
    let machine = Machine::new();
    let store = machine.open();
    let config = TopicConfig::default().retention(168 * HOUR);
    let partition = store.create_topic("t", config).unwrap().partition(0).unwrap();
    partition.append([Record::to("t").value("v").timestamp_ms(5)], None, Acks::All).unwrap();
    for (hours, start) in [(167, 0), (2, 1)] {
        machine.pass(hours * HOUR);
        store.maintain().unwrap();
        assert_eq!(partition.try_log_start_offset().unwrap(), start);
    }
}

#[test]
fn records_age_from_their_write_while_a_jump_of_the_clock_is_ignored() {
    let machine = Machine::new();
    let store = machine.open();
    store.create_topic("t", TopicConfig::default().retention(4 * HOUR)).unwrap();
    machine.jump(3_650);
    store.maintain().unwrap();
    machine.pass(9 * HOUR);
    let partition = append(&store, "t", 1);
    for (hours, start) in [(3, 0), (2, 1)] {
        machine.pass(hours * HOUR);
        store.maintain().unwrap();
        assert_eq!(partition.try_log_start_offset().unwrap(), start);
    }
}

#[test]
fn short_runs_delete_what_was_written_while_the_clock_was_years_ahead() {
    let machine = Machine::new();
    let run = |records| {
        let store = machine.open();
        store.open_topic("t", TopicConfig::default().retention(4 * HOUR)).unwrap();
        let partition = append(&store, "t", records);
        store.maintain().unwrap();
        machine.pass(3 * HOUR);
        partition.try_log_start_offset().unwrap()
    };
    machine.jump(3_650);
    assert_eq!(run(2), 0);
    machine.jump(-3_650);
    // The store accepts the earlier time after a day.
    let starts = [(); 12].map(|()| run(0));
    assert_eq!((starts[1], starts[11]), (0, 2));
}

#[test]
fn a_short_run_removes_the_files_whose_delay_an_earlier_run_has_not_seen_end() {
    let machine = Machine::new();
    let has_deleted =
        || machine.disk.files().iter().any(|file| file.extension().is_some_and(|it| it == "deleted"));
    let store = machine.open();
    store.create_topic("t", TopicConfig::keep_all().segment_bytes(1_500).file_delete_delay(HOUR)).unwrap();
    append(&store, "t", 3);
    store.delete_records("t", 0, 2).unwrap();
    store.close().unwrap();
    assert!(has_deleted());
    machine.pass(2 * HOUR);
    Store::options().clock(machine.clock.clone()).disk(&machine.disk).open("/s").unwrap().close().unwrap();
    assert!(!has_deleted());
}

#[test]
fn a_running_compaction_removes_nothing_that_new_settings_keep() {
    let compacted = TopicConfig::keep_all().cleanup_policy(CleanupPolicy::COMPACT);
    for new in [TopicConfig::keep_all(), compacted.clone().min_compaction_lag(Duration::from_secs(86_400))] {
        let Machine { disk, clock } = Machine::new();
        let store = manual(&clock).disk(&disk).cleaner_bytes_per_second(400_000).open("/s").unwrap();
        store.create_topic("t", compacted.clone()).unwrap();
        let partition = append(&store, "t", 100);
        let count = || partition.scan(0).map(|records| records.unwrap().len()).sum::<usize>();
        std::thread::scope(|scope| {
            let pass = scope.spawn(|| store.compact_now("t").unwrap());
            let is_writing =
                || disk.files().iter().any(|file| file.extension().is_some_and(|end| end == "cleaned"));
            wait_until("no compaction begins", || is_writing() || pass.is_finished());
            store.update_topic("t", new).unwrap();
            let kept = count();
            pass.join().unwrap();
            assert_eq!(count(), kept);
        });
    }
}

#[test]
fn compaction_continues_when_the_damaged_segment_is_deleted() {
    let machine = Machine::new();
    let store = machine.open();
    store.create_topic("t", TopicConfig::keep_all().cleanup_policy(CleanupPolicy::COMPACT_DELETE)).unwrap();
    append(&store, "t", 3);
    machine.disk.rot("/s/t-0/00000000000000000000.log", 500, 1).unwrap();
    assert!(store.compact_now("t").is_err());
    let partition = append(&store, "t", 3);
    store.delete_records("t", 0, 3).unwrap();
    store.compact_now("t").unwrap();
    assert_eq!(partition.scan(3).map(|records| records.unwrap().len()).sum::<usize>(), 1);
}

#[test]
fn an_idle_topic_frees_its_records_soon_after_the_group_has_read_them() {
    let clock = ManualClock::new(1_800_000_000_000);
    let store = manual(&clock).disk(&SimDisk::new(1)).open("/data").unwrap();
    let topic = store
        .create_topic(
            "t",
            TopicConfig::default()
                .retention(Duration::from_secs(1))
                .hold_for(["g"])
                .hold_max(Duration::from_secs(3_600)),
        )
        .unwrap();
    let partition = topic.partition(0).unwrap();
    partition.append([Record::to("t").value("v")], None, Acks::All).unwrap();
    let start_after = |seconds| {
        for _ in 0..seconds {
            clock.advance(Duration::from_secs(1));
            store.maintain().unwrap();
        }
        partition.try_log_start_offset().unwrap()
    };
    assert_eq!(start_after(100), 0);
    store.group("g").commit_offsets([("t", 0, 1)]).unwrap();
    assert_eq!(start_after(16), 1);
}

/// A compaction that removes nothing writes a new segment that equals the old one.
#[test]
fn a_damaged_new_segment_does_not_replace_an_equal_old_one_after_a_kill() -> logstead::Result<()> {
    let on = |disk: &SimDisk| manual(&ManualClock::new(1_800_000_000_000)).disk(disk);
    let disk = SimDisk::new(1);
    let store = on(&disk).open("/s")?;
    store.create_topic("t", TopicConfig::default().cleanup_policy(logstead::CleanupPolicy::COMPACT))?;
    store.producer()?.send_all(["ada", "bob"].map(|key| Record::to("t").key(key).value("v")))?;
    disk.record_states(true);
    store.compact_now("t")?;

    let mut damaged_files = 0;
    for point in disk.crash_points() {
        let killed = point.killed(1);
        for suffix in ["cleaned", "swap"] {
            let new_log = format!("/s/t-0/00000000000000000000.log.{suffix}");
            if killed.rot(&new_log, 70, 1).is_ok() {
                damaged_files += 1;
                let store = on(&killed).open("/s")?;
                assert_eq!(store.topic("t")?.partition(0)?.last(10)?.len(), 2, "{new_log}");
            }
        }
    }
    assert!(damaged_files > 5, "{damaged_files}");
    Ok(())
}

#[test]
fn compactions_do_not_keep_a_record_without_a_usable_timestamp_from_expiring() {
    for timestamp_ms in [-1, i64::MAX / 2] {
        let machine = Machine::new();
        let store = machine.open();
        let config =
            TopicConfig::default().cleanup_policy(CleanupPolicy::COMPACT_DELETE).retention(24 * HOUR);
        let partition = store.create_topic("t", config).unwrap().partition(0).unwrap();
        let odd = Record::to("t").key("odd").value("v").timestamp_ms(timestamp_ms);
        partition.append([odd], None, Acks::All).unwrap();
        for hour in 1..=48 {
            machine.pass(HOUR);
            append(&store, "t", 1);
            store.maintain().unwrap();
            assert!(hour >= 24 || partition.get(0).unwrap().is_some());
        }
        assert!(partition.try_log_start_offset().unwrap() > 0, "{timestamp_ms}");
    }
}

#[test]
fn a_tombstone_with_the_timestamp_0_removes_its_value_within_the_maximum_lag() {
    let machine = Machine::new();
    let store = machine.open();
    let config = TopicConfig::default().cleanup_policy(CleanupPolicy::COMPACT).max_compaction_lag(4 * HOUR);
    let partition = store.create_topic("t", config).unwrap().partition(0).unwrap();
    for key in 0..50 {
        partition.append([Record::to("t").key(&key.to_string()).value("v")], None, Acks::All).unwrap();
    }
    store.compact_now("t").unwrap();
    partition.append([Record::to("t").key("7").timestamp_ms(0)], None, Acks::All).unwrap();
    for _ in 0..6 {
        machine.pass(HOUR);
        store.maintain().unwrap();
    }
    assert!(partition.get(7).unwrap().is_none());
}

#[test]
fn a_corrupt_batch_at_the_log_start_does_not_stop_a_shortened_retention() {
    let machine = Machine::new();
    let store = machine.open();
    store.create_topic("t", TopicConfig::keep_all()).unwrap();
    for _ in 0..100 {
        append(&store, "t", 1);
        machine.pass(HOUR);
    }
    store.close().unwrap();
    machine.disk.rot("/s/t-0/00000000000000000000.log", 500, 0xff).unwrap();
    let store = machine.open();
    store.update_topic("t", TopicConfig::default().retention(24 * HOUR)).unwrap();
    machine.pass(24 * HOUR);
    store.run_retention_now().unwrap();
    assert_eq!(store.topic("t").unwrap().partition(0).unwrap().try_log_start_offset().unwrap(), 100);
}
