//! Which records an application hands to its functions: committed ones, and few after it was told to stop.

use std::sync::atomic::{AtomicU64, Ordering::SeqCst};
use std::sync::{Arc, Mutex, mpsc};

use logstead::stream::{AppConfig, Builder, RunningApp};
use logstead::{IsolationLevel, Record};

use super::{PATIENCE, run, send, store};

fn counting(name: &str, calls: &Arc<AtomicU64>, then: impl Fn(u64) + Send + Sync + 'static) -> Builder {
    let (app, calls) = (Builder::new(name), Arc::clone(calls));
    app.stream::<String, String>("in").for_each(move |_, _| then(calls.fetch_add(1, SeqCst) + 1));
    app
}

#[test]
fn after_a_stop_each_thread_gets_at_most_200_records_and_the_next_run_gets_the_rest() {
    const RECORDS: u64 = 20_000;
    let store = store(&[("in", 2)]);
    let records = (0..RECORDS).map(|n| Record::to("in").partition(n as i32 % 2).key("k").value("v"));
    store.producer().unwrap().send_all(records).unwrap();
    let (calls, (hand_over, own), (tell, stopped)) =
        (Arc::default(), mpsc::channel::<RunningApp>(), mpsc::channel());
    let (own, counted) = (Mutex::new(own), Arc::clone(&calls));
    let app = counting("app", &calls, move |call| {
        if call == RECORDS / 2 {
            // A function cannot wait for its own application, but this stops it.
            own.lock().unwrap().recv_timeout(PATIENCE).unwrap().stop().unwrap_err();
            tell.send(counted.load(SeqCst)).unwrap();
        }
    });
    let config = AppConfig::default().threads(2);
    hand_over.send(app.start_with(&store, config.clone()).unwrap()).unwrap();
    let at_stop = stopped.recv_timeout(PATIENCE).unwrap();
    // The application drops its function, and with it the sender, after its last commit.
    assert_eq!(stopped.recv_timeout(PATIENCE), Err(mpsc::RecvTimeoutError::Disconnected));
    assert!(calls.load(SeqCst) - at_stop <= 400, "{calls:?} calls, and {at_stop} at the stop");
    run(counting("app", &calls, drop), &store, config).stop().unwrap();
    assert_eq!(calls.load(SeqCst), RECORDS);
}

#[test]
fn records_that_are_deleted_after_the_application_has_read_them_are_not_processed() {
    const RECORDS: u64 = 5_000;
    let store = store(&[("in", 1)]);
    store.producer().unwrap().send_all((0..RECORDS).map(|_| Record::to("in").key("k").value("v"))).unwrap();
    let calls = Arc::default();
    let own = store.clone();
    let app = counting("app", &calls, move |call| {
        if call == 1 {
            own.delete_records("in", 0, RECORDS as i64 - 10).unwrap();
        }
    });
    let running = run(app, &store, AppConfig::default());
    // The records of the round that has begun are processed.
    let processed = calls.load(SeqCst);
    assert!((11..1_000).contains(&processed), "{processed}");
    assert_eq!(running.dropped().missed, RECORDS - processed);
}

#[test]
fn records_of_aborted_transactions_are_read_only_if_the_program_asks_for_them() {
    let store = store(&[("in", 1)]);
    let txn = store.producer().unwrap().begin().unwrap();
    txn.send(Record::to("in").key("k").value("aborted")).unwrap().wait().unwrap();
    txn.abort().unwrap();
    send(&store, "in", &[("k", "v", 1)]);
    let uncommitted = AppConfig::default().isolation_level(IsolationLevel::ReadUncommitted);
    for (name, config, expected) in [("a", AppConfig::default(), 1), ("b", uncommitted, 2)] {
        let calls = Arc::default();
        run(counting(name, &calls, drop), &store, config).stop().unwrap();
        assert_eq!(calls.load(SeqCst), expected);
    }
}

#[test]
fn an_application_commits_soon_after_its_start() {
    let clock = logstead::clock::ManualClock::new(1_000);
    let store =
        crate::common::manual(&clock).disk(&logstead::testing::SimDisk::new(1)).open(super::DIR).unwrap();
    let store = super::with_topics(store, &[("in", 1)]);
    super::send(&store, "in", &[("a", "v", 1)]);
    let _running = super::run(super::counter(), &store, AppConfig::default());
    clock.advance(std::time::Duration::from_millis(100));
    let deadline = std::time::Instant::now() + super::PATIENCE;
    while store.group("app").lag().unwrap().total > 0 {
        assert!(std::time::Instant::now() < deadline, "nothing was committed");
        std::thread::yield_now();
    }
}

#[test]
fn after_a_crash_tables_count_once_and_results_are_sent_again_only_if_the_program_allows_it() {
    let at_least_once = AppConfig::default().exactly_once(false);
    for (config, results) in [(AppConfig::default(), &["1", "2"][..]), (at_least_once, &["1", "2", "2"])] {
        let (clock, disk) = (logstead::clock::ManualClock::new(1_000), logstead::testing::SimDisk::new(1));
        let open = |disk: &logstead::testing::SimDisk| {
            crate::common::manual(&clock).disk(disk).open(super::DIR).unwrap()
        };
        let start = |store: &logstead::Store| {
            let app = Builder::new("app");
            let counts = app.stream::<String, String>("in").group_by_key().count().named("counts");
            counts.to_stream().flatten().map(|key, count| (key.clone(), count.to_string())).to("out");
            run(app, store, config.clone())
        };
        let store = super::with_topics(open(&disk), &[("in", 1), ("out", 1)]);
        send(&store, "in", &[("a", "v", 1)]);
        start(&store).stop().unwrap();
        send(&store, "in", &[("a", "v", 2)]);
        let _running = start(&store);
        let next = open(&disk.kill());
        assert_eq!(super::count(&start(&next), "counts", "a"), Some(2));
        assert_eq!(super::values(&next, "out")["a"], results);
    }
}
