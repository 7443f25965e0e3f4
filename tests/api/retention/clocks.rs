//! What retention and compaction keep between runs about the clock, and what they do without it.

use std::time::Duration;

use logstead::admin::Maintenance;
use logstead::clock::{Clock, ManualClock};
use logstead::testing::SimDisk;
use logstead::{Acks, CleanupPolicy, Offset, Record, Store, TopicConfig};

const FILE: &str = "/s/logstead-clock";
const NOW_MS: i64 = 1_800_000_000_000;
const DAY_MS: i64 = 86_400_000;
const DAY: Duration = Duration::from_secs(86_400);

/// One run of a program on a machine that has just booted.
struct Run {
    disk: SimDisk,
    clock: ManualClock,
    store: Store,
}

impl Run {
    fn on_day(disk: &SimDisk, day: i64) -> Run {
        Run::with(disk, day, Maintenance::Manual)
    }

    fn with(disk: &SimDisk, day: i64, maintenance: Maintenance) -> Run {
        let clock = ManualClock::new(0);
        clock.jump(NOW_MS + day * DAY_MS);
        disk.set_time_ms(clock.now_ms());
        let store =
            Store::options().disk(disk).clock(clock.clone()).maintenance(maintenance).open("/s").unwrap();
        store.open_topic("t", TopicConfig::default().retention(7 * DAY)).unwrap();
        Run { disk: disk.clone(), clock, store }
    }

    fn append(self) -> Run {
        let partition = self.store.topic("t").unwrap().partition(0).unwrap();
        partition.append([Record::to("t").value(&[7; 20_000])], None, Acks::All).unwrap();
        self
    }

    fn start(&self) -> Offset {
        self.store.topic("t").unwrap().partition(0).unwrap().try_log_start_offset().unwrap()
    }

    fn start_after(&self, time: Duration) -> Offset {
        self.clock.advance(time);
        self.disk.set_time_ms(self.clock.now_ms());
        self.store.run_retention_now().unwrap();
        self.start()
    }

    fn close(self) {
        self.store.close().unwrap();
    }
}

/// Returns a disk with one record from day 0.
fn with_record() -> SimDisk {
    let disk = SimDisk::new(1);
    Run::on_day(&disk, 0).append().close();
    disk
}

#[test]
fn a_gap_before_a_boot_adds_to_no_age_unless_it_is_trusted() {
    let run = Run::on_day(&with_record(), 365);
    assert_eq!([run.start_after(7 * DAY), run.start_after(DAY / 24)], [0, 1]);
    let run = Run::on_day(&with_record(), 365);
    run.store.trust_clock();
    assert_eq!(run.start_after(Duration::ZERO), 1);
}

#[test]
fn without_the_file_the_gap_begins_at_the_last_change_of_the_store() {
    let harms: [fn(&SimDisk); 2] =
        [|disk| disk.delete_file(FILE).unwrap(), |disk| disk.rot(FILE, 25, 1).unwrap()];
    for harm in harms {
        let run = Run::on_day(&with_record(), 0);
        run.start_after(5 * DAY);
        let disk = run.disk.clone();
        run.append().close();
        harm(&disk);
        assert!(Store::options().disk(&disk).verify("/s").unwrap().is_sound());
        let run = Run::on_day(&disk, 365);
        assert_eq!([run.start_after(DAY), run.start_after(2 * DAY)], [0, 1]);
    }
}

#[test]
fn the_marks_of_a_recovery_are_no_change_of_a_store_without_the_file() {
    let disk = Run::on_day(&SimDisk::new(1), 0).append().disk.kill();
    let _ = disk.delete_file(FILE);
    let run = Run::on_day(&disk, 365);
    assert_eq!([run.start_after(6 * DAY), run.start_after(2 * DAY)], [0, 1]);
}

#[test]
fn compactions_after_each_pause_do_not_keep_old_records_with_new_ones() {
    let run = Run::on_day(&SimDisk::new(1), 0);
    let config = TopicConfig::default().cleanup_policy(CleanupPolicy::COMPACT_DELETE).retention(4 * DAY);
    let rows = run.store.create_topic("rows", config).unwrap().partition(0).unwrap();
    for day in 0..20 {
        rows.append([Record::to("rows").key(&day.to_string()).value("v")], None, Acks::All).unwrap();
        run.store.compact_now("rows").unwrap();
        run.clock.jump(DAY_MS);
        run.start_after(Duration::from_secs(60));
    }
    assert!((14..=16).contains(&rows.try_log_start_offset().unwrap()));
}

#[test]
fn a_read_only_store_leaves_out_the_same_gap() {
    let disk = with_record();
    let run = Run::on_day(&disk, 365);
    run.start_after(2 * DAY);
    let reader = Store::options().disk(&disk).clock(run.clock.clone()).open_read_only("/s").unwrap();
    let report = reader.explain_retention("t").unwrap();
    assert_eq!(report.partitions[0].segments[0].aged_ms, Some(NOW_MS + 365 * DAY_MS));
}

#[test]
fn a_short_step_back_and_its_correction_make_no_record_as_old_as_the_run() {
    let run = Run::on_day(&SimDisk::new(1), 0);
    run.start_after(100 * DAY);
    for step_ms in [-600_000, 600_000] {
        run.clock.jump(step_ms);
        run.start_after(Duration::from_secs(60));
    }
    let run = run.append();
    assert_eq!([run.start_after(6 * DAY), run.start_after(2 * DAY)], [0, 1]);
}

/// Boots with the same date on each of 12 days. Calls `before` with the day, sets the clock, and counts the days on
/// which `after` returns `true`.
fn days_without_a_battery(before: impl Fn(&Store, i64), after: impl Fn(&Store) -> bool) -> usize {
    let disk = SimDisk::new(1);
    Run::on_day(&disk, -1).close();
    let days = (0..12).filter(|day| {
        let clock = ManualClock::new(0);
        let set = |wall_ms: i64| {
            clock.jump(wall_ms - clock.now_ms());
            disk.set_time_ms(wall_ms);
        };
        set(NOW_MS - 200 * DAY_MS);
        let options = Store::options().disk(&disk).clock(clock.clone()).maintenance(Maintenance::Manual);
        let store = options.offsets_retention(7 * DAY).open("/s").unwrap();
        before(&store, *day);
        for wall_ms in [clock.now_ms(), NOW_MS + day * DAY_MS] {
            set(wall_ms);
            clock.advance(DAY / 24);
            store.maintain().unwrap();
        }
        let answer = after(&store);
        store.close().unwrap();
        answer
    });
    days.count()
}

#[test]
fn an_offset_that_was_committed_before_the_clock_was_set_expires() {
    let commit = |store: &Store, day| {
        if day == 0 {
            store.group("g").commit_offsets([("t", 0, 0)]).unwrap();
        }
    };
    let days = days_without_a_battery(commit, |store| !store.group("g").committed().unwrap().is_empty());
    assert!((8..=9).contains(&days), "{days}");
}

#[test]
fn a_tombstone_that_was_compacted_before_the_clock_was_set_is_removed() {
    let config = TopicConfig::default().cleanup_policy(CleanupPolicy::COMPACT).delete_retention(2 * DAY);
    let rows = |store: &Store| store.open_topic("rows", config.clone()).unwrap().partition(0).unwrap();
    let compact_with = |store: &Store, record: Record<'_>| {
        rows(store).append([record], None, Acks::All).unwrap();
        store.compact_now("rows").unwrap();
    };
    let delete = |store: &Store, day| {
        if day == 0 {
            compact_with(store, Record::to("rows").key("deleted"));
        }
    };
    let days = days_without_a_battery(delete, |store| {
        compact_with(store, Record::to("rows").key("other").value("v"));
        rows(store).get(0).unwrap().is_some()
    });
    assert!((2..=4).contains(&days), "{days}");
}

#[test]
fn short_runs_delete_although_each_ends_with_a_power_cut() {
    let mut disk = with_record();
    disk.delete_file(FILE).unwrap();
    for (day, start) in [(10, 0), (18, 1)] {
        let run = Run::on_day(&disk, day);
        assert_eq!(run.start_after(Duration::ZERO), start);
        disk = disk.crash(day as u64);
    }
}

#[test]
fn short_runs_free_a_disk_that_was_full_before_the_store_had_the_file() {
    let disk = SimDisk::new(1);
    disk.set_capacity(Some(4 << 20));
    let run = Run::on_day(&disk, 0).append();
    // On the simulated disk a file takes no whole blocks. This topic makes the offset files as large as one.
    let other = run.store.create_topic(&"n".repeat(200), TopicConfig::default().partitions(20)).unwrap();
    run.store
        .producer()
        .unwrap()
        .send_all((0..20).map(|number| Record::to(&other).partition(number)))
        .unwrap();
    run.close();
    disk.delete_file(FILE).unwrap();
    disk.set_capacity(Some(disk.used_bytes()));
    for (day, start) in [(10, 0), (18, 1)] {
        let run = Run::on_day(&disk, day);
        assert_eq!(run.start_after(Duration::ZERO), start);
        run.close();
    }
}

#[test]
fn records_from_before_the_clock_was_set_keep_their_age_in_later_runs() {
    let disk = SimDisk::new(1);
    let run = Run::on_day(&disk, -100).append();
    run.clock.jump(100 * DAY_MS);
    run.close();
    let run = Run::on_day(&disk, 0);
    run.store.trust_clock();
    assert_eq!([run.start_after(6 * DAY), run.start_after(2 * DAY)], [0, 1]);
}

#[test]
fn a_checkpoint_that_is_opened_long_after_keeps_its_records_for_their_retention() {
    let disk = with_record();
    Run::on_day(&disk, 0).store.checkpoint("/copy").unwrap();
    let clock = ManualClock::new((NOW_MS + 100 * DAY_MS) as u64);
    let copy = Store::options()
        .disk(&disk)
        .clock(clock.clone())
        .maintenance(Maintenance::Manual)
        .open("/copy")
        .unwrap();
    clock.advance(7 * DAY);
    assert_eq!(copy.run_retention_now().unwrap().segments, 0);
    clock.advance(DAY);
    assert_eq!(copy.run_retention_now().unwrap().segments, 1);
}

#[test]
fn a_program_that_always_exits_without_a_close_has_its_old_records_deleted() {
    let mut disk = SimDisk::new(1);
    let mut start = 0;
    for day in 0..20 {
        // The clock stands still, so no background check becomes due.
        let run = Run::with(&disk, day, Maintenance::Threads).append();
        start = run.start();
        disk = disk.kill();
    }
    assert!((7..=12).contains(&start), "{start}");
}

#[test]
fn a_jump_of_the_clock_removes_no_tombstone() {
    let run = Run::on_day(&SimDisk::new(1), 0);
    let config = TopicConfig::default().cleanup_policy(CleanupPolicy::COMPACT).delete_retention(2 * DAY);
    let partition = run.store.create_topic("rows", config).unwrap().partition(0).unwrap();
    let count_after_compaction = || {
        partition.append([Record::to("rows").key("other").value("v")], None, Acks::All).unwrap();
        run.store.compact_now("rows").unwrap();
        partition.last(9).unwrap().len()
    };
    partition.append([Record::to("rows").key("deleted")], None, Acks::All).unwrap();
    assert_eq!(count_after_compaction(), 2);
    run.clock.jump(365 * DAY_MS);
    assert_eq!(count_after_compaction(), 2);
    run.clock.advance(2 * DAY);
    assert_eq!(count_after_compaction(), 1);
}
