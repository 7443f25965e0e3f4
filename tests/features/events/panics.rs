//! A thread that panics in the middle of a call leaves no other thread waiting. The panics come from the store's
//! clock: at its first reading in a call, then at its second, and so on.

use std::cell::Cell;
use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::mpsc;
use std::time::Duration;

use logstead::clock::Clock;
use logstead::events::{Event, Events, Expected, Query};
use logstead::testing::SimDisk;
use logstead::{ErrorKind, Store};

const PATIENCE: Duration = Duration::from_secs(60);

thread_local! {
    /// How many readings of the clock succeed on this thread before one panics.
    static READINGS_LEFT: Cell<Option<usize>> = const { Cell::new(None) };
}

#[derive(Debug, Default)]
struct PanickingClock(AtomicU64);

impl Clock for PanickingClock {
    fn now_ms(&self) -> i64 {
        1_700_000_000_000 + self.monotonic().as_millis() as i64
    }

    fn monotonic(&self) -> Duration {
        let left = READINGS_LEFT.replace(READINGS_LEFT.get().and_then(|left| left.checked_sub(1)));
        assert!(left != Some(0), "this panic is a part of the test");
        Duration::from_micros(self.0.fetch_add(1, Ordering::Relaxed))
    }
}

fn open() -> Events {
    let store =
        Store::options().clock(PanickingClock::default()).disk(&SimDisk::new(1)).open("/data").unwrap();
    Events::open(&store, "events").unwrap()
}

fn append(events: &Events) {
    events.append("s", Expected::Any, [Event::new("happened", "")]).unwrap();
}

/// Runs `call` on another thread, and fails if it hangs. Returns `None` if it has panicked.
fn on_thread<T: Send + 'static>(
    readings: Option<usize>,
    call: impl FnOnce() -> T + Send + 'static,
) -> Option<T> {
    let (sender, receiver) = mpsc::channel();
    std::thread::spawn(move || {
        READINGS_LEFT.set(readings);
        let result = call();
        READINGS_LEFT.set(None);
        sender.send(result).unwrap();
    });
    match receiver.recv_timeout(PATIENCE) {
        Err(mpsc::RecvTimeoutError::Timeout) => panic!("a call hangs"),
        result => result.ok(),
    }
}

/// Calls `attempt` with 0, 1, 2 and so on, until it returns `true` because nothing has panicked.
fn at_each_reading(attempt: impl FnMut(usize) -> bool) {
    let panics = (0..1_000).position(attempt).unwrap();
    assert!(panics > 0, "the call did not read the clock");
}

#[test]
fn appends_continue_after_one_has_panicked() {
    at_each_reading(|readings| {
        let events = open();
        let (first, second) = (events.clone(), events.clone());
        let is_done = on_thread(Some(readings), move || append(&first)).is_some();
        on_thread(None, move || append(&second)).unwrap();
        let versions = events.read_stream("s", ..).unwrap().map(|event| event.unwrap().version());
        let versions: Vec<u64> = versions.collect();
        assert!(versions == [1, 2] || versions == [1] && !is_done, "{versions:?}");
        is_done
    });
}

#[test]
fn a_view_counts_each_event_once_after_an_update_has_panicked() {
    at_each_reading(|readings| {
        let events = open();
        (0..3).for_each(|_| append(&events));
        let view = events.view("count", Query::all(), |_, rows| {
            let marks = [rows.get("count")?.unwrap_or_default(), b"x"].concat();
            rows.put("count", marks);
            Ok(())
        });
        let view = view.unwrap();
        let first = view.clone();
        let is_done = on_thread(Some(readings), move || first.update().unwrap()).is_some();
        assert_eq!(on_thread(None, move || view.get("count").unwrap()).unwrap().unwrap(), b"xxx");
        is_done
    });
}

#[test]
fn waiting_for_a_subscription_ends_when_its_drop_panics() {
    let events = open();
    (0..2).for_each(|_| append(&events));
    let mut subscription = events.subscribe("name", Query::all()).unwrap();
    subscription.next_within(PATIENCE).unwrap().unwrap();
    // This marks the first event as handled, and leaves it to the drop to store that.
    subscription.next_within(PATIENCE).unwrap().unwrap();
    let progress = subscription.progress();
    assert!(on_thread(Some(0), move || drop(subscription)).is_none());
    assert!(matches!(progress.wait_for(1, PATIENCE).unwrap_err().kind(), ErrorKind::Closed));
}
