//! Applications that process streams on a store: their tables after a restart, threads, errors, and the order
//! in which they take records from several topics.

use std::collections::BTreeMap;
use std::time::Duration;

use logstead::pool::OnError;
use logstead::stream::{AppConfig, Builder, Hopping, JoinWithin, RunningApp, Session, Tumbling, Windowed};
use logstead::testing::SimDisk;
use logstead::{ErrorKind, Record, Store, TopicConfig};

use super::{DIR, caught_up, run, send, store, values};

/// Counts the words of all lines, which needs another partition for each word than for its line.
fn words() -> Builder {
    let app = Builder::new("words");
    let words = app
        .stream::<(), String>("lines")
        .flat_map_values(|_, line| line.split(' ').map(str::to_owned).collect::<Vec<_>>());
    let words = words.group_by(|_, word| word.clone());
    words.count().named("counts").to_stream().flatten().map_values(|_, count| count.to_string()).to("counts");
    words.windowed_by(Tumbling::of_ms(10).grace_ms(0)).count().named("by-window");
    words.windowed_by(Hopping::of_ms(10).every_ms(5).grace_ms(0)).count().named("by-hopping-window");
    words.by_session(Session::of_ms(5).grace_ms(0)).count().named("by-session");
    app
}

#[test]
fn tables_are_there_again_after_a_restart_and_go_on_from_there() {
    let disk = SimDisk::new(1);
    let open = || Store::options().disk(&disk).open(DIR).unwrap();
    let first = open();
    for (topic, partitions) in [("lines", 3), ("counts", 2)] {
        first.create_topic(topic, TopicConfig::keep_all().partitions(partitions)).unwrap();
    }
    send(&first, "lines", &[("1", "a b a", 1), ("2", "b c", 4)]);
    let running = words().start(&first).unwrap();
    caught_up(&running);
    running.stop().unwrap();
    first.close().unwrap();

    let second = open();
    send(&second, "lines", &[("3", "a c", 8)]);
    let running = words().start(&second).unwrap();
    caught_up(&running);
    let count = |table: &str| {
        let rows = running.table::<String, u64>(table).unwrap().rows().unwrap();
        rows.into_iter().map(|row| (row.key, row.value)).collect::<BTreeMap<_, _>>()
    };
    let expected = [("a", 3), ("b", 2), ("c", 2)].map(|(word, count)| (word.to_owned(), count));
    assert_eq!(count("counts"), expected.into());
    let windows = |table: &str| {
        let rows = running.table::<Windowed<String>, u64>(table).unwrap().rows().unwrap();
        let rows = rows.into_iter().map(|row| ((row.key.key, row.key.start, row.key.end), row.value));
        rows.collect::<BTreeMap<_, _>>()
    };
    let key = |word: &str, start, end| (word.to_owned(), start, end);
    assert_eq!(windows("by-window")[&key("a", 0, 10)], 3);
    assert_eq!(windows("by-hopping-window")[&key("a", 5, 15)], 1);
    // The gap between 1 and 8 is longer than 5, and the one between 4 and 8 is not.
    assert_eq!(windows("by-session")[&key("a", 8, 8)], 1);
    assert_eq!(windows("by-session")[&key("c", 4, 8)], 2);
    running.stop().unwrap();
    assert_eq!(values(&second, "counts")["a"], ["1", "2", "3"]);
}

#[test]
fn several_threads_give_the_result_of_one() {
    let store = store(&[("lines", 8), ("counts", 4)]);
    let lines: Vec<(String, String)> =
        (0..500).map(|n| (n.to_string(), format!("w{} w{} all", n % 7, n % 11))).collect();
    let lines: Vec<_> = lines.iter().map(|(key, line)| (&**key, &**line, 1)).collect();
    let running = words().start_with(&store, AppConfig::default().threads(3)).unwrap();
    send(&store, "lines", &lines);
    caught_up(&running);
    let counts = running.table::<String, u64>("counts").unwrap();
    assert_eq!(counts.get(&"all".to_owned()).unwrap(), Some(500));
    let expected = (0..500).flat_map(|n| [n % 7, n % 11]).filter(|word| *word == 3).count() as u64;
    assert_eq!(counts.get(&"w3".to_owned()).unwrap(), Some(expected));
    running.stop().unwrap();
    let all: Vec<String> = (1..=500).map(|count| count.to_string()).collect();
    assert_eq!(values(&store, "counts")["all"], all);
}

#[test]
fn records_of_several_topics_are_taken_by_their_time() {
    let store = store(&[("orders", 2), ("prices", 2), ("out", 1)]);
    let times: Vec<String> = (0..3_000).map(|time| time.to_string()).collect();
    let records: Vec<_> = times.iter().enumerate().map(|(at, time)| ("k", &**time, 2 * at as i64)).collect();
    send(&store, "prices", &records);
    let records: Vec<_> =
        times.iter().enumerate().map(|(at, time)| ("k", &**time, 2 * at as i64 + 1)).collect();
    send(&store, "orders", &records);

    let app = Builder::new("shop");
    let prices = app.table::<String, String>("prices");
    let priced = app
        .stream::<String, String>("orders")
        .join_table(&prices, |order, price| (order.clone(), price.clone()));
    priced
        .filter(|_, (order, price)| order != price)
        .map_values(|_, (order, price)| format!("{order} {price}"))
        .to("out");
    let running = app.start(&store).unwrap();
    caught_up(&running);
    running.stop().unwrap();
    assert_eq!(values(&store, "out"), BTreeMap::new(), "each order has the price of its time");
}

#[test]
fn a_join_of_streams_continues_after_a_restart() {
    let store = store(&[("left", 1), ("right", 1), ("out", 1)]);
    let start = || {
        let app = Builder::new("join");
        let (left, right) = (app.stream::<String, String>("left"), app.stream::<String, String>("right"));
        let within = JoinWithin::of_ms(10).grace_ms(0);
        left.outer_join(&right, within, |a, b| format!("{a:?} {b:?}")).to("out");
        app.start(&store).unwrap()
    };
    send(&store, "left", &[("a", "l1", 1), ("b", "l2", 1)]);
    let running = start();
    caught_up(&running);
    running.stop().unwrap();
    assert_eq!(values(&store, "out"), BTreeMap::new());

    send(&store, "right", &[("a", "r1", 5), ("c", "r2", 100)]);
    let running = start();
    caught_up(&running);
    running.stop().unwrap();
    let out = values(&store, "out");
    assert_eq!(out["a"], [r#"Some("l1") Some("r1")"#]);
    assert_eq!(out["b"], [r#"Some("l2") None"#], "its time is over");
    assert!(!out.contains_key("c"), "it still waits");
}

#[test]
fn tables_are_joined_by_a_foreign_key_across_partitions() {
    let store = store(&[("orders", 3), ("customers", 2), ("out", 1)]);
    let app = Builder::new("shop");
    let customers = app.table::<String, String>("customers");
    let orders = app.table::<String, String>("orders");
    orders
        .join_foreign(&customers, |customer| customer.clone(), |order, name| format!("{order}={name}"))
        .named("named-orders");
    let running = app.start_with(&store, AppConfig::default().threads(2)).unwrap();
    let numbers: Vec<String> = (0..20).map(|n| n.to_string()).collect();
    let ids: Vec<String> = (0..20).map(|n| format!("c{}", n % 5)).collect();
    let records: Vec<_> = numbers.iter().zip(&ids).map(|(number, id)| (&**number, &**id, 1)).collect();
    send(&store, "orders", &records);
    send(&store, "customers", &[("c1", "ann", 1), ("c2", "bob", 2), ("c2", "eve", 3)]);
    caught_up(&running);
    let orders = running.table::<String, String>("named-orders").unwrap();
    assert_eq!(orders.rows().unwrap().len(), 8);
    assert_eq!(orders.get(&"7".to_owned()).unwrap().unwrap(), "c2=eve");
    running.stop().unwrap();
}

#[test]
fn mistakes_are_reported_before_anything_runs() {
    let store = store(&[("two", 2), ("three", 3)]);
    let error = |app: Builder| match app.start(&store) {
        Ok(_) => panic!("the application has started"),
        Err(error) => error,
    };
    let app = Builder::new("a");
    app.stream::<String, String>("nowhere").to("two");
    assert!(matches!(error(app).kind(), ErrorKind::UnknownTopic { topic } if topic == "nowhere"));

    let app = Builder::new("a");
    app.stream::<String, String>("two").to("nowhere");
    assert!(matches!(error(app).kind(), ErrorKind::UnknownTopic { topic } if topic == "nowhere"));

    let app = Builder::new("a");
    app.stream::<String, String>("two")
        .group_by_key()
        .windowed_by(Tumbling::of_ms(0).grace_ms(0))
        .count()
        .named("n");
    assert!(matches!(error(app).kind(), ErrorKind::InvalidTopology { .. }));

    let app = || {
        let app = Builder::new("b");
        app.stream::<String, String>("two").group_by_key().count().named("n");
        app
    };
    let running = app().start(&store).unwrap();
    assert!(matches!(error(app()).kind(), ErrorKind::AppRuns { app } if app == "b"));
    assert!(matches!(running.table::<String, u64>("m"), Err(error) if error.to_string().contains("only n")));
    running.stop().unwrap();
    app().start(&store).unwrap().stop().unwrap();
}

#[test]
fn a_stream_with_other_partitions_can_be_joined_with_and_without_a_repartition() {
    let store = store(&[("two", 2), ("three", 3), ("out", 1)]);
    let app = Builder::new("a");
    let three = app.table::<String, String>("three");
    let joined =
        app.stream::<String, String>("two").repartition().join_table(&three, |a, b| format!("{a}{b}"));
    joined.to("out");
    app.stream::<String, String>("two").join_table(&three, |a, b| format!("{b}{a}")).to("out");
    send(&store, "three", &[("k", "3", 1), ("l", "3", 1), ("m", "3", 1)]);
    let running = app.start(&store).unwrap();
    caught_up(&running);
    send(&store, "two", &[("k", "2", 1), ("l", "2", 1), ("m", "2", 1)]);
    caught_up(&running);
    running.stop().unwrap();
    assert_eq!(Vec::from_iter(values(&store, "out").into_values()), [["32", "23"]; 3]);
}

#[test]
fn a_bad_record_stops_the_application_is_skipped_or_goes_to_the_dead_letters() {
    let store = store(&[("numbers", 1), ("dead", 1), ("out", 1)]);
    let records = [("k", b"1234".as_slice()), ("k", b"bad"), ("k", b"\0\0\0\0"), ("k", b"5678")];
    let records = records.map(|(key, value)| Record::to("numbers").key(key).value(value));
    store.producer().unwrap().send_all(records).unwrap();
    let start = |name: &str, on_error| {
        let app = Builder::new(name);
        let checked = app.stream::<String, u32>("numbers").peek(|_, number| assert!(*number != 0, "a zero"));
        checked.group_by_key().count().named("good");
        app.start_with(&store, AppConfig::default().on_error(on_error)).unwrap()
    };
    let good =
        |running: &RunningApp| running.table::<String, u64>("good").unwrap().get(&"k".to_owned()).unwrap();

    let error = start("stops", OnError::Stop).join().unwrap_err();
    assert!(error.to_string().contains("offset 1 of numbers-0"), "{error}");

    let running = start("skips", OnError::Skip);
    caught_up(&running);
    assert_eq!((good(&running), running.skipped()), (Some(2), 2));
    running.stop().unwrap();

    let running = start("keeps", OnError::dead_letter("dead"));
    caught_up(&running);
    assert_eq!(good(&running), Some(2));
    running.stop().unwrap();
    let dead = store.topic("dead").unwrap().partition(0).unwrap().read(0, 1 << 20).unwrap();
    let why = dead
        .iter()
        .map(|record| record.headers().get("__connect.errors.exception.message").unwrap().to_vec());
    let why: Vec<String> = why.map(|why| String::from_utf8(why).unwrap()).collect();
    assert!(why.len() == 2 && why[0].contains("3 bytes") && why[1].contains("a zero"), "{why:?}");
}

#[test]
fn a_named_table_after_suppress_has_the_rows_that_were_emitted() {
    let app = Builder::new("final");
    let counts = app
        .stream::<String, ()>("clicks")
        .group_by_key()
        .windowed_by(Tumbling::of_ms(10).grace_ms(0))
        .count();
    counts.suppress_until_window_closes().named("closed");
    let mut driver = logstead::stream::TestDriver::new(app).unwrap();
    for time in [1, 2, 25] {
        driver.push("clicks", "ann".to_owned(), (), time).unwrap();
    }
    let rows = driver.table::<Windowed<String>, u64>("closed").unwrap().rows().unwrap();
    assert_eq!(Vec::from_iter(rows.iter().map(|row| (row.key.start, row.value))), [(0, 2)]);
}

#[test]
fn a_lookup_in_a_named_table_after_suppress_finds_no_change_that_is_still_on_its_way() {
    let app = Builder::new("app");
    let rows = app.table::<u64, u64>("in").named("rows");
    // This step is declared first, so it gets each change before the suppression does.
    let changes = rows.to_stream().flatten();
    let emitted = rows.suppress_for(Duration::from_millis(10), usize::MAX).named("emitted");
    changes.left_join_table(&emitted, |_, row| row.copied().unwrap_or(0)).to("out");
    let mut driver = logstead::stream::TestDriver::new(app).unwrap();
    for (value, time) in [(1_u64, 0), (2, 9), (3, 10), (4, 11)] {
        driver.push("in", 7_u64, value, time).unwrap();
    }
    let found = driver.read::<u64, u64>("out").unwrap();
    assert_eq!(Vec::from_iter(found.iter().map(|record| record.value)), [0, 0, 0, 3]);
}

#[test]
fn each_record_of_a_split_stream_goes_to_the_first_branch_that_takes_it() {
    let store = store(&[("in", 1), ("long", 1), ("with-a", 1), ("rest", 1)]);
    send(&store, "in", &[("k", "banana", 1), ("k", "fig", 2), ("k", "pear", 3), ("k", "cherry", 4)]);
    let app = Builder::new("app");
    let fruits = app.stream::<String, String>("in").split();
    fruits.branch(|_, name| name.len() > 4).to("long");
    fruits.branch(|_, name| name.contains('a')).to("with-a");
    fruits.rest().to("rest");
    run(app, &store, AppConfig::default()).stop().unwrap();
    assert_eq!(values(&store, "long")["k"], ["banana", "cherry"]);
    assert_eq!(values(&store, "with-a")["k"], ["pear"]);
    assert_eq!(values(&store, "rest")["k"], ["fig"]);
}
