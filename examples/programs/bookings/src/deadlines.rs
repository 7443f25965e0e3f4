//! Cancels bookings that are not paid in time.
//!
//! A subscription sets a timer for each booking, and cancels it at the payment. The record of the timer makes a worker
//! pool cancel the booking.

use std::thread::JoinHandle;
use std::time::Duration;

use logstead::events::{Aggregates, Events, Query, RecordedEvent, Subscription};
use logstead::pool::{HandlerError, PoolConfig, WorkerPool};
use logstead::reading::Waker;
use logstead::timers::Timers;
use logstead::{ErrorKind, Record, RecordRef, Store, TopicConfig, Transaction};

use crate::room::{Canceller, Change, Room};

/// The header of a booking that says how many milliseconds the guest has to pay. Early bookings have none.
pub(crate) const PAY_WITHIN: &str = "pay-within-ms";
const UNPAID: &str = "unpaid";

pub(crate) struct Deadlines {
    subscriber: JoinHandle<logstead::Result<()>>,
    waker: Waker,
    pool: WorkerPool,
}

impl Deadlines {
    pub(crate) fn start(
        store: &Store,
        events: &Events,
        rooms: Aggregates<Room>,
    ) -> logstead::Result<Deadlines> {
        store.declare_topic(UNPAID, TopicConfig::default())?;
        let group = store.group("cancel-unpaid");
        let events_of_pool = events.clone();
        let pool = group.run_with(group.consume([UNPAID])?, PoolConfig::service(), move |record| {
            cancel(&events_of_pool, &rooms, record)
        })?;

        let timers = store.timers("payments")?;
        let changes = events.subscribe("deadlines", events.query_of::<Change>())?;
        let waker = changes.waker();
        Ok(Deadlines { subscriber: std::thread::spawn(move || follow(changes, &timers)), waker, pool })
    }

    /// Returns true if an error has ended the subscription or the pool. `stop` returns that error.
    pub(crate) fn have_ended(&self) -> bool {
        self.subscriber.is_finished() || self.pool.progress().ended.is_some()
    }

    pub(crate) fn stop(self) -> logstead::Result<()> {
        self.waker.wake();
        let followed = self.subscriber.join().unwrap_or_else(|panic| std::panic::resume_unwind(panic));
        followed.and(self.pool.stop())
    }
}

/// Runs until the waker is used.
fn follow(mut changes: Subscription, timers: &Timers) -> logstead::Result<()> {
    loop {
        match changes.next_transactional(Duration::MAX, |event, txn| update_timer(timers, event, txn)) {
            Ok(true) => {}
            Ok(false) => return Ok(()),
            // The disk is full. The same event comes again.
            Err(error) if error.is_retriable() => std::thread::sleep(Duration::from_secs(1)),
            Err(error) => {
                eprintln!("unpaid bookings are no longer cancelled: {error}");
                return Err(error);
            }
        }
    }
}

fn update_timer(timers: &Timers, event: &RecordedEvent, txn: &Transaction) -> logstead::Result<()> {
    let change: Change = event.decode()?;
    let within = event.header(PAY_WITHIN).and_then(|ms| std::str::from_utf8(ms).ok()?.parse::<i64>().ok());
    match (&change, within) {
        (Change::Booked { .. }, Some(ms)) => {
            let due = event.timestamp_ms().saturating_add(ms);
            let position = event.position().to_string();
            timers.within(txn).send_at(&change.tag(), due, Record::to(UNPAID).value(&position))
        }
        _ => timers.within(txn).cancel(&change.tag()),
    }
}

/// Cancels an unpaid booking. Does nothing if a newer event exists for the same room and day: the guest may have paid
/// just before the timer fired, or this record was already handled before a crash.
fn cancel(events: &Events, rooms: &Aggregates<Room>, record: RecordRef<'_>) -> Result<(), HandlerError> {
    let position: i64 = String::from_utf8_lossy(record.value().unwrap_or_default())
        .parse()
        .map_err(HandlerError::permanent)?;
    let Some(event) = events.get(position)? else { return Ok(()) };
    let booking @ Change::Booked { room, day, .. } = &event.decode()? else { return Ok(()) };
    let command = rooms
        .command(event.stream())
        .header("user", "deadline")
        .unless(Query::tags([booking.tag()]), position);
    let cancelled = || Change::Cancelled { room: *room, day: *day, by: Canceller::Deadline };
    match command.execute(|_| Ok::<_, logstead::Error>([cancelled()])) {
        Err(error) if !matches!(error.kind(), ErrorKind::ConditionFailed { .. }) => Err(error.into()),
        _ => Ok(()),
    }
}
