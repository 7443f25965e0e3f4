//! Event stores, the tables of stream applications, and the report about all of them.

use std::time::Duration;

use logstead::codec::Plain;
use logstead::events::{Event, Events, Expected, Query, ViewConfig};
use logstead::stream::{Builder, Session, Sliding, Tumbling};
use logstead::{Record, Store, TopicConfig};
use serde_json::json;

use crate::shell::{Shell, assert_has, flip_last_byte, orders, words};

fn add_bank(store: &Store) {
    let events = Events::open(store, "bank").unwrap();
    for (stream, kind, data, tag) in [
        ("account-1", "opened", "Ada", "ada"),
        ("account-2", "opened", "Bob", "bob"),
        ("account-1", "paid", r#"{"sum": 5}"#, "ada"),
    ] {
        events.append(stream, Expected::Any, [Event::new(kind, data).tag(tag).timestamp_ms(1_000)]).unwrap();
    }
    let view = events.view("kinds", Query::all(), |event, rows| {
        rows.put(event.stream(), event.kind());
        Ok(())
    });
    view.unwrap().update().unwrap();
}

fn add_traffic(store: &Store) {
    for topic in ["departures", "windows", "sessions"] {
        store.create_topic(topic, TopicConfig::keep_all()).unwrap();
    }
    let departure =
        |seconds: i64| Record::to("departures").key("JFK").value("").timestamp_ms(seconds * 1_000);
    store.producer().unwrap().send_all([610, 620].map(departure)).unwrap();
    let app = Builder::new("air-traffic");
    let departures = app.stream::<String, ()>("departures");
    departures
        .group_by_key()
        .windowed_by(Tumbling::of_minutes(10))
        .count()
        .named("by-time")
        .to_stream()
        .to("windows");
    departures.group_by_key().windowed_by(Sliding::of_minutes(1)).count().named("sliding");
    departures
        .group_by_key()
        .by_session(Session::of_minutes(1))
        .count()
        .named("busy")
        .to_stream()
        .to("sessions");
    departures.map_values(|_, _| -4_i64).group_by_key().reduce(|a, b| a + b).named("sum");
    let running = app.start(store).unwrap();
    assert!(running.wait_caught_up(Duration::from_secs(120)).unwrap());
    running.stop().unwrap();
}

fn shell_with(add: impl Fn(&Store)) -> Shell {
    let shell = orders();
    let store = Store::open(shell.store()).unwrap();
    add(&store);
    store.close().unwrap();
    shell
}

#[test]
fn streams_are_listed_and_events_are_chosen() {
    let shell = shell_with(add_bank);
    let streams = shell.json(&words("events bank"));
    assert_eq!((&streams[0]["stream"], &streams[0]["version"]), (&json!("account-1"), &json!(2)));
    assert_has(&shell.good(&words("events bank")), &["account-2        1  1970-01-01 00:00:01  opened"]);
    for (options, positions) in [
        ("account-1", &[0, 2][..]),
        ("--kind opened", &[0, 1]),
        ("--tag bob", &[1]),
        ("account-1 --kind opened --last 1", &[0]),
        ("--last 2", &[1, 2]),
        ("--last 0", &[]),
    ] {
        let events = shell.objects(&words(&format!("events bank {options}")));
        assert!(
            events.iter().map(|event| event["position"].as_i64().unwrap()).eq(positions.iter().copied()),
            "{options}"
        );
    }
    let line = shell.good(&words("events bank --kind paid"));
    assert_eq!(line, "2\t1970-01-01 00:00:01.000\taccount-1\t2\tpaid\tada\t{\"sum\":5}\n");
    assert_eq!(shell.objects(&words("events bank --kind paid"))[0]["data"]["sum"], 5);
    assert_has(&shell.bad(2, &words("events bank nobody")), &["there is no stream"]);
    assert_has(&shell.bad(2, &words("events orders")), &["is no event store"]);
    shell.bad(2, &words("delete bank"));
    flip_last_byte(&shell.path("data/bank-0/00000000000000000000.log"));
    assert_has(&shell.bad(1, &words("events bank")), &["damaged"]);
}

#[test]
fn views_are_listed_with_their_lag_rows_are_found_and_events_have_their_headers() {
    let shell = shell_with(|store| {
        add_bank(store);
        let events = Events::open(store, "bank").unwrap();
        let config = ViewConfig::<(String, i64), Vec<u8>>::new(Plain).version(3);
        let view = events.view_with("data", Query::all(), config, |event, rows| {
            Ok(rows.put((event.stream().to_owned(), -event.position()), &event.data().to_vec())?)
        });
        let closed = Event::new("closed", "").header("user", "ada").header("id", [0xff]);
        events.append("account-2", 1, [closed]).unwrap();
        view.unwrap().update().unwrap();
    });
    let view = |name, version, position, lag| json!({ "event_store": "bank", "view": name, "version": version, "position": position, "lag": lag });
    assert_eq!(shell.json(&words("views")), json!([view("data", 3, 3, 0), view("kinds", 0, 2, 1)]));
    assert_eq!(shell.json(&words("views bank kinds")), json!([view("kinds", 0, 2, 1)]));
    assert_has(&shell.good(&words("views bank")), &["LAG", "kinds"]);
    assert_eq!(shell.good(&words("views bank kinds account-1")), "paid\n");
    let row = shell.json(&words("views bank data account-1 -2 --key-as text,i64"));
    assert_eq!((&row["value"], &row["lag"]), (&json!({ "sum": 5 }), &json!(0)));
    for (code, arguments, text) in [
        (1, "bank data account-1 -2", "has no row"),
        (2, "bank data account-1 x --key-as text,i64", "is no i64"),
        (2, "bank data account-1 --key-as text,i64", "one for each"),
        (2, "bank nothing", "there is no view"),
        (2, "orders", "is no event store"),
    ] {
        assert_has(&shell.bad(code, &words(&format!("views {arguments}"))), &[text]);
    }
    assert_has(&shell.good(&words("events bank --kind closed")), &["\tclosed\t\t\tuser=ada,id="]);
    let headers = &shell.objects(&words("events bank --kind closed"))[0]["headers"];
    assert_eq!((&headers[0]["name"], &headers[0]["value"]), (&json!("user"), &json!("ada")));
    assert_eq!(headers[1], json!({ "name": "id", "value": "/w==", "value_as": "base64" }));
}

#[test]
fn windows_and_numbers_of_tables_are_printed_as_people_read_them() {
    let shell = shell_with(add_traffic);
    let window = |from: &str, to: &str| format!("JFK @ 1970-01-01 00:{from} to 1970-01-01 00:{to}\t2\n");
    for (options, row) in [
        ("air-traffic-by-time-changelog --key JFK", window("10:00", "20:00")),
        ("air-traffic-sliding-changelog", window("09:20", "10:20")),
        ("air-traffic-busy-changelog", window("10:10", "10:20")),
        ("air-traffic-sum-changelog --value-as i64", "JFK\t-8\n".to_owned()),
        ("windows --key-as window:text --value-as u64", "JFK @ 1970-01-01 00:10:00\t2\n".to_owned()),
        ("sessions --key-as session:text --value-as u64", window("10:10", "10:20")),
    ] {
        assert_has(&shell.good(&words(&format!("read {options} --show key"))), &[&row]);
    }
    let row = &shell.objects(&words("read air-traffic-by-time-changelog --readable --last 1"))[0];
    assert_eq!(
        (&row["key"]["key"], &row["key"]["end_ms"], &row["value"]),
        (&json!("JFK"), &json!(1_200_000), &json!(2))
    );
}

#[test]
fn the_report_is_one_page_without_scripts() {
    let shell = orders();
    let store = Store::open(shell.store()).unwrap();
    store.group("<script>billing").commit_offsets([("orders", 0, 1)]).unwrap();
    store.close().unwrap();
    let page = shell.good(&["report", "--verify"]);
    assert!(page.starts_with("<!doctype html>") && page.trim_end().ends_with("</html>"), "{page}");
    assert!(
        page.contains("orders")
            && page.contains("&lt;script&gt;billing")
            && page.contains("nothing is damaged")
    );
    assert!(!page.contains("<script") && !page.contains("http") && !page.contains("src="), "{page}");
    assert_eq!(shell.json(&["report"])["groups"][0]["lag"]["total"], 2);

    flip_last_byte(&shell.store().join("orders-0/00000000000000000000.log"));
    let ran = shell.run(&["report", "--verify"]);
    assert_eq!(ran.code, 1);
    assert!(ran.out.contains("Something is damaged") && ran.out.contains("00000000000000000000.log"));
}

#[test]
fn the_report_has_internal_topics_under_their_owners_and_the_newest_records() {
    let shell = shell_with(|store| {
        add_bank(store);
        add_traffic(store);
    });
    let page = shell.good(&["report"]);
    let section = |heading: &str| page.split("<h2>").find(|part| part.starts_with(heading)).unwrap();
    assert_has(section("Topics"), &["<b>orders</b>", "2 apples", "one scale", "<div class=\"axis\"><span"]);
    assert_has(section("Event stores"), &["<b>bank</b>", "<b>bank.view.kinds</b>", "opened: Bob"]);
    assert_has(
        section("Applications"),
        &["<h3>air-traffic</h3>", "Reads departures", "air-traffic-busy-changelog", "JFK @"],
    );
    assert_has(section("The store's own"), &["__consumer_offsets"]);
    assert!(["bank", "changelog", "__"].iter().all(|name| !section("Topics").contains(name)), "{page}");
    assert!(!shell.good(&words("report --no-records")).contains("2 apples"));
    let report = shell.json(&["report"]);
    let view = report["topics"].as_array().unwrap().iter().find(|topic| topic["topic"] == "bank.view.kinds");
    assert_eq!(view.unwrap()["owner"], json!({ "type": "event_store", "name": "bank" }));
}

#[test]
fn the_deadlines_of_a_process_manager_belong_to_its_event_store() {
    let shell = shell_with(|store| {
        let manager =
            Events::open(store, "bank").unwrap().process_manager("fees", Query::all(), |_, _| Ok(()));
        drop(manager.on_deadline(|_, _| Ok(())).unwrap());
    });
    let report = shell.json(&["report"]);
    for name in ["bank.deadlines.fees", "bank.deadlines.fees.timers"] {
        let topic = report["topics"].as_array().unwrap().iter().find(|topic| topic["topic"] == name);
        assert_eq!(topic.unwrap()["owner"], json!({ "type": "event_store", "name": "bank" }));
    }
}
