//! Timers that a subscription sets, replaces and cancels. Each that is not cancelled must fire once, and not early.
//!
//! Each event sets a timer that is soon due. It also sets a timer for the next century, which the following event
//! cancels, replaces by one that is soon due, or leaves alone.

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::thread::JoinHandle;
use std::time::Duration;

use logstead::clock::{Clock, ManualClock};
use logstead::events::{Events, Query, RecordedEvent};
use logstead::timers::{Timers, TransactionTimers};
use logstead::{Record, Result, Store};

pub(super) const FIRED: &str = "fired";
/// Later than all pauses of a schedule together.
const FAR_MS: i64 = 100 * 365 * 86_400_000;

pub(super) struct Deadlines {
    timers: Timers,
    /// Reads the subscription to its end.
    reader: JoinHandle<Result<()>>,
    stop: Arc<AtomicBool>,
}

fn change(timers: TransactionTimers<'_>, event: &RecordedEvent) -> Result<()> {
    let set =
        |id: String, due: i64| timers.send_at(&id, due, Record::to(FIRED).key(&id).value(&due.to_string()));
    let (n, time) = (event.position(), event.timestamp_ms());
    set(format!("soon {n}"), time + [0, 30, 3_600_000][n as usize % 3])?;
    set(format!("far {n}"), time + FAR_MS)?;
    match n % 3 {
        1 => timers.cancel(&format!("far {}", n - 1)),
        2 => set(format!("far {}", n - 1), time + 10),
        _ => Ok(()),
    }
}

impl Deadlines {
    pub(super) fn start(store: &Store, events: &Events, clock: &ManualClock) -> Result<Deadlines> {
        let (timers, mut subscription) =
            (store.timers("deadlines")?, events.subscribe("deadlines", Query::all())?);
        let stop = Arc::new(AtomicBool::new(false));
        let (own, stopped, clock) = (timers.clone(), Arc::clone(&stop), clock.clone());
        let reader = std::thread::spawn(move || {
            let handle = |event: &RecordedEvent, txn: &_| {
                change(own.within(txn), event)?;
                super::be_slow(&clock, event.position() + 3);
                // A store without threads fires only when it is told to.
                if event.position() % 4 == 0 { own.fire_due().map(drop) } else { Ok(()) }
            };
            while !stopped.load(Ordering::SeqCst)
                && subscription.next_transactional(Duration::ZERO, handle)?
            {}
            Ok(())
        });
        Ok(Deadlines { timers, reader, stop })
    }

    pub(super) fn is_caught_up(&self) -> bool {
        self.reader.is_finished()
    }

    pub(super) fn stop(self) -> Result<()> {
        self.stop.store(true, Ordering::SeqCst);
        self.reader.join().unwrap()
    }

    /// Lets all timers of so many events become due, and checks what has fired.
    pub(super) fn check(&self, store: &Store, clock: &ManualClock, events: i64) {
        self.timers.fire_due().unwrap();
        clock.jump(FAR_MS);
        self.timers.fire_due().unwrap();
        let text = |bytes: Option<&[u8]>| String::from_utf8_lossy(bytes.unwrap()).into_owned();
        let mut fired = super::read(store, FIRED, |record| {
            let due: i64 = text(record.value()).parse().unwrap();
            assert!((due..=clock.now_ms()).contains(&record.timestamp_ms()), "{record:?} was due at {due}");
            text(record.key())
        })
        .concat();
        let far = (0..events).filter(|n| n % 3 > 0 || n + 1 == events).map(|n| format!("far {n}"));
        let mut expected = Vec::from_iter((0..events).map(|n| format!("soon {n}")).chain(far));
        fired.sort();
        expected.sort();
        assert_eq!((fired, self.timers.status().unwrap().waiting), (expected, 0), "the timers");
    }
}
