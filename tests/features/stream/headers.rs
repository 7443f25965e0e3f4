//! Results get the headers of the records that have caused them, and never those of other records.

use std::time::Duration;

use logstead::stream::{
    AppConfig, Builder, Every, JoinWithin, Output, Processor, Session, TestDriver, Tumbling,
};
use logstead::{Header, Record, header};

use super::{run, store};

#[test]
fn headers_pass_through_repartitions_tables_and_topics_only_on_request() {
    for (passes, threads) in [(false, 1), (true, 1), (true, 2)] {
        let store = store(&[("in", 2), ("between", 2), ("out", 1)]);
        let producer = store.producer().unwrap();
        for id in (0..50).map(|id| id.to_string()) {
            let headers =
                [header("trace", &id), header("logstead.own", "x"), Header { key: "trace", value: None }];
            let headers = if id.ends_with('0') { &[][..] } else { &headers };
            producer.send(Record::to("in").key(&id).value(&id).headers(headers)).unwrap();
        }
        producer.flush().unwrap();
        let app = if passes { Builder::new("app").pass_headers() } else { Builder::new("app") };
        let ids = app.stream::<String, String>("in").through("between").group_by(|_, id| id.len() as u64);
        ids.reduce(|_, last| last.clone()).to_stream().to("out");
        run(app, &store, AppConfig::default().threads(threads)).stop().unwrap();

        let results = store.topic("out").unwrap().partition(0).unwrap().read(0, 1 << 20).unwrap();
        assert_eq!(results.len(), 50);
        for result in &results {
            let id = result.value().unwrap();
            let expected = [header("trace", id), Header { key: "trace", value: None }];
            let expected = if passes && !id.ends_with(b"0") { &expected[..] } else { &[] };
            assert_eq!(result.headers().iter().collect::<Vec<_>>(), expected);
        }
    }
}

struct Echo;

impl Processor<String, String> for Echo {
    type Key = ();
    type Value = u64;

    fn process(&mut self, _: &String, _: &String, time: i64, output: &mut Output<'_, (), u64>) {
        assert_eq!(output.headers().get("trace"), Some(time.to_string().as_bytes()));
    }

    fn punctuate(&mut self, now: i64, output: &mut Output<'_, (), u64>) {
        output.send((), 0, now);
    }
}

#[test]
fn a_result_that_comes_later_does_not_get_the_headers_of_another_record() {
    let app = Builder::new("app").pass_headers();
    let records = app.stream::<String, String>("in");
    let (grouped, windows) = (records.group_by_key(), Tumbling::of_ms(10).grace_ms(0));
    grouped.windowed_by(windows).count().suppress_until_window_closes().to_stream().to("suppressed");
    grouped.windowed_by(windows).emit_on_window_close().count().to_stream().to("closed");
    grouped
        .by_session(Session::of_ms(2).grace_ms(0))
        .retention(Duration::from_millis(100))
        .emit_on_window_close()
        .count()
        .to_stream()
        .to("sessions");
    records
        .left_join(&app.stream::<String, String>("other"), JoinWithin::of_ms(2).grace_ms(0), |_, _| 0_u64)
        .to("unmatched");
    records.process(Every::stream_ms(10), || Echo).to("timer");
    records.to("at-once");
    let mut driver = TestDriver::new(app).unwrap();
    for (key, time) in [("alice", 1), ("bob", 11)] {
        let trace = time.to_string();
        driver
            .push_with_headers("in", key.to_owned(), "v".to_owned(), time, &[header("trace", &trace)])
            .unwrap();
    }
    for topic in ["suppressed", "closed", "sessions", "unmatched", "timer"] {
        let results = driver.read::<(), ()>(topic).unwrap();
        assert!(!results.is_empty() && results.iter().all(|result| result.headers.is_empty()), "{results:?}");
    }
    let results = driver.read::<(), ()>("at-once").unwrap();
    assert_eq!(results[1].headers, [("trace".to_owned(), Some(b"11".to_vec()))]);
}
