//! Applications that version 0.1.3 has stored. Their rows are in the tasks of their input's partitions, and their
//! joins of windows have no state.

use logstead::stream::{Builder, Tumbling, Windowed};
use logstead::{ErrorKind, Record, Store};

use super::{count, old, once, run, send};

/// Each of the keys `k0` to `k5` has one record in each topic. `web` has 4 partitions and `shop` has 1. `manual` has 2,
/// and each of its records is in the other partition than that of its key.
fn stored() -> Store {
    old::load(include_str!("upgrade.txt"))
}

fn merged() -> Builder {
    let app = Builder::new("merged");
    let counts =
        app.stream::<String, ()>("web").merge(&app.stream("shop")).group_by_key().count().named("counts");
    counts.group_by(|_, _| ("keys".to_owned(), ())).count().named("total");
    app
}

fn manual() -> Builder {
    let app = Builder::new("manual");
    app.stream::<String, ()>("manual").group_by_key().count().named("counts");
    app
}

fn joined() -> Builder {
    let app = Builder::new("joined");
    let [left, right] = ["web", "clicks"].map(|topic| {
        app.stream::<String, ()>(topic).group_by_key().windowed_by(Tumbling::of_ms(100)).count().named(topic)
    });
    let sums = left.join(&right, |a, b| a + b).named("sums");
    let all = sums.group_by(|_, sum| ("sum".to_owned(), *sum));
    all.reduce(|total, sum| total + sum, |total, sum| total - sum).named("total");
    app
}

fn delete_all(store: &Store, topic: &str) {
    let topic = store.topic(topic).unwrap();
    for number in 0..topic.partitions() as i32 {
        let end = topic.partition(number).unwrap().try_high_watermark().unwrap();
        store.delete_records(topic.name(), number, end).unwrap();
    }
}

#[test]
fn a_table_with_a_key_in_two_tasks_is_built_again_with_the_tables_after_it_or_the_start_is_refused() {
    let store = stored();
    for _ in 0..2 {
        let running = run(merged(), &store, once());
        let rows = running.table::<String, u64>("counts").unwrap().rows().unwrap();
        assert_eq!(Vec::from_iter(rows.iter().map(|row| row.value)), [2; 6]);
        assert_eq!(count(&running, "total", "keys"), Some(6));
        running.stop().unwrap();
        // The second start continues with the new rows.
        delete_all(&store, "web");
    }

    let store = stored();
    delete_all(&store, "web");
    for table in ["counts", "total"] {
        let (error, changelog) = (merged().start(&store).unwrap_err(), format!("merged-{table}-changelog"));
        assert!(matches!(error.kind(), ErrorKind::AppChanged { .. }), "{error}");
        assert!(
            error.to_string().contains("not in the tasks") && error.to_string().contains(&changelog),
            "{error}"
        );
        store.delete_topic(&changelog).unwrap();
    }
    assert_eq!(count(&run(merged(), &store, once()), "counts", "k0"), Some(1));
}

#[test]
fn a_table_whose_input_has_a_partitioner_of_its_own_continues() {
    let store = stored();
    delete_all(&store, "manual");
    let other = 1 - store.topic("manual").unwrap().partition_for_key("k0");
    for expected in [2, 3] {
        store.producer().unwrap().send_all([Record::to("manual").key("k0").partition(other)]).unwrap();
        let running = run(manual(), &store, once());
        assert_eq!(count(&running, "counts", "k0"), Some(expected));
        assert_eq!(running.table::<String, u64>("counts").unwrap().rows().unwrap().len(), 6);
    }
}

#[test]
fn the_new_state_of_a_join_has_the_rows_whose_input_was_deleted() {
    let store = stored();
    delete_all(&store, "web");
    send(&store, "clicks", &[("k0", "", 2)]);
    let running = run(joined(), &store, once());
    let window = Windowed::new("k0".to_owned(), 0, 100);
    assert_eq!(running.table::<Windowed<String>, u64>("sums").unwrap().get(&window).unwrap(), Some(3));
    assert_eq!(count(&running, "total", "sum"), Some(13));
}

#[test]
fn a_new_total_agrees_with_the_table_before_it_although_the_input_was_deleted() {
    let store = stored();
    delete_all(&store, "manual");
    let app = Builder::new("manual");
    let counts = app.stream::<String, ()>("manual").group_by_key().count().named("counts");
    counts.group_by(|_, _| ("keys".to_owned(), ())).count().named("total");
    assert_eq!(count(&run(app, &store, once()), "total", "keys"), Some(6));
}

#[test]
fn a_table_whose_input_was_deleted_continues_when_that_input_grows() {
    let store = stored();
    delete_all(&store, "manual");
    let running = run(manual(), &store, once());
    store.update_topic("manual", logstead::TopicConfig::default().partitions(5)).unwrap();
    send(&store, "manual", &[("k0", "", 2)]);
    super::caught_up(&running);
    assert_eq!(["k0", "k1"].map(|key| count(&running, "counts", key)), [Some(2), Some(1)]);
}
