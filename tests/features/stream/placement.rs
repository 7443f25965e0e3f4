//! An application keeps its state when its records go to other tasks: after a growth, a new join or an upgrade.

use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};

use logstead::clock::ManualClock;
use logstead::pool::OnError;
use logstead::stream::{AppConfig, Builder, Every, Output, Processor, Tumbling, Windowed};
use logstead::testing::{FaultKind, FaultOp, SimDisk};
use logstead::{CleanupPolicy, ErrorKind, Record, Store, TopicConfig};

use super::{DIR, PATIENCE, caught_up, count, old, once, run, send, store, values, with_topics};
use crate::common::{cases, manual, seed};

fn grow(store: &Store, topic: &str, partitions: u32) {
    store.update_topic(topic, TopicConfig::default().partitions(partitions)).unwrap();
}

fn send_to_each_key(store: &Store, value: &str, time: i64) {
    let keys = Vec::from_iter((0..20).map(|number| format!("k{number}")));
    send(store, "in", &Vec::from_iter(keys.iter().map(|key| (key.as_str(), value, time))));
}

/// Passes on the first record of each key. It has no rows, and counts the calls of its timer.
struct Remembers(Vec<String>, Arc<AtomicU64>);

impl Processor<String, String> for Remembers {
    type Key = String;
    type Value = String;

    fn process(&mut self, key: &String, value: &String, time: i64, output: &mut Output<'_, String, String>) {
        if !self.0.contains(key) {
            self.0.push(key.clone());
            output.send(key.clone(), value.clone(), time);
        }
    }

    fn punctuate(&mut self, _: i64, _: &mut Output<'_, String, String>) {
        self.1.fetch_add(1, Ordering::SeqCst);
    }
}

#[test]
fn a_processor_keeps_its_fields_and_its_timer_while_its_input_grows() {
    for (is_shared, processors) in [(false, 2), (true, 1)] {
        let (store, app, calls) = (store(&[("in", 2), ("out", 1)]), Builder::new("app"), Arc::default());
        let (input, counted) = (app.stream::<String, String>("in"), Arc::clone(&calls));
        let input = if is_shared { input.select_key(|key, _| key.clone()) } else { input };
        input.process(Every::stream_ms(100), move || Remembers(Vec::new(), Arc::clone(&counted))).to("out");
        send_to_each_key(&store, "first", 1);
        let running = run(app, &store, AppConfig::default().threads(2));
        grow(&store, "in", 5);
        send_to_each_key(&store, "second", 2);
        caught_up(&running);
        assert_eq!(Vec::from_iter(values(&store, "out").into_values().flatten()), ["first"; 20]);
        assert_eq!(calls.load(Ordering::SeqCst), processors);
        // Whichever task gets a record, one timer follows it.
        (1..9).for_each(|number| send(&store, "in", &[(&format!("k{number}"), "", number * 100)]));
        caught_up(&running);
        assert_eq!(calls.load(Ordering::SeqCst), processors + 8);
    }
}

/// Numbers the records of all its keys together, in one row. So its results show which records it has got.
struct Total;

impl Processor<String, String> for Total {
    type Key = String;
    type Value = String;

    fn process(&mut self, key: &String, value: &String, time: i64, output: &mut Output<'_, String, String>) {
        let total = output.get(&0_u64).unwrap_or(0_u64) + 1;
        output.put(&0_u64, &total);
        assert_ne!(value, "fails");
        output.send(key.clone(), total.to_string(), time);
    }

    fn punctuate(&mut self, now: i64, output: &mut Output<'_, String, String>) {
        let total = output.get(&0_u64).unwrap_or(0_u64);
        output.send("timer".to_owned(), format!("{total} at {now}"), now);
    }
}

#[test]
fn windows_that_follow_partitions_change_no_result_of_a_processor_beside_them() {
    let results = |rounds_with_windows: std::ops::Range<i64>, threads| {
        let store = store(&[("in", 2), ("out", 1)]);
        for round in 0..5 {
            let (app, has_windows) = (Builder::new("app"), rounds_with_windows.contains(&round));
            let input = app.stream::<String, String>("in");
            input.process(Every::stream_ms(7), || Total).to("out");
            if has_windows {
                input.group_by_key().windowed_by(Tumbling::of_ms(10).grace_ms(0)).count().named("counts");
            }
            let running = run(app, &store, once().threads(threads).on_error(OnError::Skip));
            if round == 2 {
                grow(&store, "in", 3);
            }
            for site in 0..if round < 2 { 2 } else { 3 } {
                let keys = Vec::from_iter((0..12).map(|number| format!("{site}/{number}")));
                let records = (0..).zip(&keys).map(|(number, key)| {
                    let record = Record::to("in").partition(site).key(key);
                    let time = 1_000 * (round + 1) - 100 * i64::from(site) + number;
                    record.value(if number == 5 + round { "fails" } else { "" }).timestamp_ms(time)
                });
                store.producer().unwrap().send_all(records).unwrap();
                caught_up(&running);
            }
            assert_eq!(running.dropped().late, 0, "round {round}");
            running.stop().unwrap();
        }
        values(&store, "out")
    };
    let expected = results(0..0, 1);
    assert_eq!(results(0..5, 1), expected);
    assert_eq!(results(1..4, 3), expected);
}

#[test]
fn a_growth_opens_no_window_again() {
    let (store, app) = (store(&[("in", 1)]), Builder::new("app"));
    app.stream::<String, ()>("in")
        .group_by_key()
        .windowed_by(Tumbling::of_ms(10).grace_ms(0))
        .count()
        .named("counts");
    send_to_each_key(&store, "", 1);
    send(&store, "in", &[("k0", "", 100)]);
    let running = run(app, &store, once());
    grow(&store, "in", 3);
    send_to_each_key(&store, "", 2);
    send_to_each_key(&store, "", 101);
    caught_up(&running);
    let rows = running.table::<Windowed<String>, u64>("counts").unwrap().rows().unwrap();
    assert_eq!(
        (running.dropped().late, rows.len(), rows.iter().map(|row| row.value).sum()),
        (20, 20, 21_u64)
    );
}

#[test]
fn a_table_waits_for_a_transaction_from_before_a_growth() {
    for commits in [true, false] {
        let (store, app) = (store(&[("in", 1)]), Builder::new("app"));
        app.table::<String, String>("in").named("rows");
        let transaction = store.producer().unwrap().begin().unwrap();
        for key in (0..20).map(|number| format!("k{number}")) {
            transaction.send(Record::to("in").key(&key).value("old")).unwrap();
        }
        grow(&store, "in", 4);
        send_to_each_key(&store, "new", 1);
        let running = app.start(&store).unwrap();
        let table = running.table::<String, String>("rows").unwrap();
        assert_eq!(table.rows().unwrap(), []);
        if commits {
            transaction.commit().unwrap()
        } else {
            transaction.abort().unwrap()
        };
        caught_up(&running);
        assert_eq!(Vec::from_iter(table.rows().unwrap().into_iter().map(|row| row.value)), ["new"; 20]);
    }
}

#[test]
fn the_row_of_a_joined_table_moves_with_its_waiting_changes_and_stays_if_the_record_fails() {
    let app = |has_more: bool| {
        let app = Builder::new("app");
        let table = app.table::<String, String>("in").named("rows");
        let joined = app.stream::<String, String>("sites").join_table(&table, |_, row| row.clone());
        joined.to("out");
        for name in ["counts", "more"].iter().take(1 + usize::from(has_more)) {
            joined.group_by_key().windowed_by(Tumbling::of_ms(10).grace_ms(0)).count().named(name);
        }
        app
    };
    for threads in [1, 3] {
        let store = store(&[("in", 1), ("sites", 3), ("out", 1)]);
        for round in 0..2 {
            send_to_each_key(&store, &round.to_string(), 2 * round);
            for (number, value) in (0..20).flat_map(|number| [(number, b"\xff"), (number, b"v")]) {
                let key = format!("k{number}");
                let record = Record::to("sites").partition(number % 3).key(&key).value(value);
                store.producer().unwrap().send_all([record.timestamp_ms(2 * round + 1)]).unwrap();
            }
            let running = run(app(round > 0), &store, once().threads(threads).on_error(OnError::Skip));
            assert_eq!(running.table::<String, String>("rows").unwrap().rows().unwrap().len(), 20);
            let counts = running.table::<Windowed<String>, u64>(["counts", "more"][round as usize]).unwrap();
            assert_eq!(
                Vec::from_iter(counts.rows().unwrap().iter().map(|row| row.value)),
                [round as u64 + 1; 20]
            );
            running.stop().unwrap();
        }
        assert_eq!(Vec::from_iter(values(&store, "out").into_values()), [["0", "1"]; 20]);
    }
}

type Id = (String, u32);

/// Numbers the records of each key, in its rows.
struct Numbers;

impl Processor<Id, ()> for Numbers {
    type Key = String;
    type Value = u64;

    fn process(&mut self, key: &Id, (): &(), time: i64, output: &mut Output<'_, String, u64>) {
        let number = output.get(key).unwrap_or(0_u64) + 1;
        output.put(key, &number);
        output.send(key.1.to_string(), number, time);
    }
}

fn upgraded() -> Builder {
    let app = Builder::new("app");
    for topic in ["spaced", "mixed"] {
        app.stream::<Id, ()>(topic).group_by_key().count().named(topic);
    }
    let numbered = [
        ("own", app.stream::<Id, ()>("own")),
        ("rekeyed", app.stream::<Id, ()>("rekeyed").select_key(|key, ()| key.clone())),
        ("split", app.stream::<Id, ()>("split").select_key(|_, ()| (String::new(), 0))),
    ];
    for (name, stream) in numbered {
        stream.process(Every::stream_ms(1_000), || Numbers).to_table().named(name);
    }
    app.stream::<Id, ()>("sites")
        .group_by_key()
        .windowed_by(Tumbling::of_ms(10).grace_ms(0))
        .count()
        .named("sites");
    app
}

fn send_ids(store: &Store, topic: &str, space: &str, numbers: std::ops::Range<i32>, time: i64) {
    for number in numbers {
        let key = format!("[\"eu\",{space}{number}]");
        let record = Record::to(topic).key(&key).value("v").timestamp_ms(time);
        let record = if topic == "sites" { record.partition(number / 4) } else { record };
        store.producer().unwrap().send_all([record]).unwrap();
    }
}

const TOPICS: [&str; 6] = ["spaced", "mixed", "own", "rekeyed", "split", "sites"];

/// Version 0.1.4 has processed 8 keys with a space in each topic, and in `mixed` also without one.
#[test]
fn rows_that_were_placed_by_the_bytes_of_the_sender_continue() {
    let store = old::load(include_str!("placement.txt"));
    // This table cannot be built again.
    store.delete_records("spaced", 0, 1).unwrap();
    for round in 2..4 {
        TOPICS.iter().for_each(|topic| send_ids(&store, topic, " ", 0..8, 1));
        let running = run(upgraded(), &store, once());
        for (table, expected) in [("spaced", round), ("mixed", round + 1)] {
            let rows = running.table::<Id, u64>(table).unwrap().rows().unwrap();
            assert_eq!(Vec::from_iter(rows.iter().map(|row| row.value)), [expected; 8], "{table}");
        }
        for key in (0..8).map(|number| number.to_string()) {
            assert_eq!(["own", "rekeyed"].map(|table| count(&running, table, &key)), [Some(round); 2]);
        }
        running.stop().unwrap();
    }
    send_ids(&store, "sites", " ", 0..4, 500);
    let running = run(upgraded(), &store, once());
    send_ids(&store, "sites", " ", 4..8, 2);
    caught_up(&running);
    let lagging = running.table::<Windowed<Id>, u64>("sites").unwrap().windows(..10).unwrap();
    assert_eq!(Vec::from_iter(lagging.iter().map(|row| row.value)), [4; 4]);
}

#[test]
fn rows_are_moved_once_whichever_write_fails_before_a_power_cut() {
    let app = |joins: bool| {
        let app = Builder::new("app");
        let [narrow, wide] =
            ["in", "wide"].map(|topic| app.stream::<String, ()>(topic).group_by_key().count().named(topic));
        if joins {
            narrow.join(&wide, |a, b| a + b).named("both");
        }
        app
    };
    let open = |disk: &SimDisk| Store::options().disk(disk).open(DIR).unwrap();
    let before = SimDisk::new(seed());
    let store = with_topics(open(&before), &[("in", 2), ("wide", 3)]);
    send_to_each_key(&store, "", 1);
    send(&store, "wide", &[("k0", "", 1)]);
    run(app(false), &store, once()).stop().unwrap();
    store.delete_records("in", 0, 1).unwrap();
    store.close().unwrap();
    for nth in (1..).step_by(cases(5, 1)) {
        let disk = before.kill();
        let store = open(&disk);
        disk.fail_nth(FaultOp::Write, nth, FaultKind::Io, true);
        let release = app(true).start(&store).and_then(|running| running.wait_caught_up(PATIENCE));
        let store = open(&disk.crash(nth));
        send_to_each_key(&store, "", 2);
        let running = run(app(true), &store, once());
        let rows = running.table::<String, u64>("in").unwrap().rows().unwrap();
        assert_eq!(Vec::from_iter(rows.iter().map(|row| row.value)), [2; 20], "write {nth}");
        assert_eq!(count(&running, "both", "k0"), Some(3), "write {nth}");
        if release.is_ok() {
            assert!(nth > 1);
            break;
        }
    }
}

/// Returns a store whose topic `in` has grown to two partitions, and a key that has its old value in partition 0 and
/// its new one in partition 1. The new value has the earlier timestamp.
fn with_moved_key(disk: &SimDisk, config: TopicConfig) -> (Store, String) {
    let store = manual(&ManualClock::new(10)).disk(disk).open(DIR).unwrap();
    store.create_topic("in", config).unwrap();
    let grown = super::store(&[("in", 2)]).topic("in").unwrap();
    let key = (0..20).map(|n| n.to_string()).find(|key| grown.partition_for_key(key) == 1).unwrap();
    send(&store, "in", &[(&key, "old", 2)]);
    grow(&store, "in", 2);
    send(&store, "in", &[(&key, "new", 1)]);
    (store, key)
}

#[test]
fn a_table_has_the_new_value_of_a_moved_key_although_the_growth_is_not_recorded() {
    let disk = SimDisk::new(1);
    let (store, key) = with_moved_key(&disk, TopicConfig::keep_all());
    store.close().unwrap();
    disk.delete_file(format!("{DIR}/in-0/logstead-growth")).unwrap();
    let store = manual(&ManualClock::new(10)).disk(&disk).open(DIR).unwrap();
    let app = Builder::new("app");
    app.table::<String, String>("in").named("rows");
    let running = run(app, &store, once());
    assert_eq!(running.table::<String, String>("rows").unwrap().get(&key).unwrap().unwrap(), "new");
}

#[test]
fn the_new_value_of_a_moved_key_is_not_deleted_if_its_old_one_cannot_be_read() {
    let disk = SimDisk::new(1);
    let config = TopicConfig::keep_all().cleanup_policy(CleanupPolicy::COMPACT_DELETE);
    let (store, _) = with_moved_key(&disk, config);
    disk.make_unreadable(format!("{DIR}/in-0/00000000000000000000.log")).unwrap();
    let error = store.delete_records("in", 1, 1).unwrap_err();
    assert!(matches!(error.kind(), ErrorKind::Io { .. }) && error.to_string().contains("in-0"), "{error}");
    assert_eq!(store.topic("in").unwrap().partition(1).unwrap().try_log_start_offset().unwrap(), 0);
}

#[test]
fn no_failed_read_lets_a_deletion_uncover_the_old_value_of_a_moved_key() {
    for nth in 1..=4 {
        let disk = SimDisk::new(1);
        let config = TopicConfig::keep_all().cleanup_policy(CleanupPolicy::COMPACT_DELETE);
        let (store, _) = with_moved_key(&disk, config);
        disk.fail_nth(FaultOp::Read, nth, FaultKind::Io, false);
        store.delete_records("in", 1, 1).or_else(|_| store.delete_records("in", 1, 1)).unwrap();
        disk.clear_faults();
        let former = store.topic("in").unwrap().partition(0).unwrap();
        assert_eq!(former.last(1).unwrap().len(), 0, "read {nth} has failed");
    }
}

#[test]
fn a_join_by_a_foreign_key_follows_its_right_rows_to_other_tasks() {
    let store = store(&[("orders", 1), ("customers", 3)]);
    let ids = Vec::from_iter((0..8).map(|n| (format!("order {n}"), format!("customer {n}"))));
    send(&store, "orders", &Vec::from_iter(ids.iter().map(|(order, customer)| (&**order, &**customer, 1))));
    for (name, has_one_task) in [("ann", false), ("bob", true), ("eve", false)] {
        send(&store, "customers", &Vec::from_iter(ids.iter().map(|(_, customer)| (&**customer, name, 1))));
        let app = Builder::new("app");
        let customers = app.table::<String, String>("customers").named("customers");
        let orders = app.table::<String, String>("orders").named("orders");
        orders.join_foreign(&customers, String::clone, |_, name| name.clone()).named("names");
        if has_one_task {
            // A table without keys needs all records of its topic in one task.
            app.table::<(), String>("customers").named("last");
        }
        let running = run(app, &store, once());
        let rows = running.table::<String, String>("names").unwrap().rows().unwrap();
        assert_eq!(Vec::from_iter(rows.iter().map(|row| &*row.value)), [name; 8]);
        running.stop().unwrap();
    }
}
