//! The job queue and the event store of `examples/recipes/small_memory.rs`, with the settings there, in 64 MiB.

#![allow(dead_code, reason = "the program comes with its `main`, which `tests/features` runs")]

include_guide::recipe!(small_memory);

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU32, Ordering};
use std::time::Duration;

use logstead::events::{Append, Event, Expected};
use logstead::{Compression, Record};

use super::conditions::LITTLE_MEMORY;
use crate::common::ran_alone;

const HANG: Duration = Duration::from_secs(300);

/// The jobs that wait for the outage, the events and the rows of the view each take more than the limit.
const JOBS: u32 = 8_000;
const JOB_BYTES: usize = 10_000;
const STREAMS: u32 = 40_000;
const EVENT_BYTES: usize = 1_800;

/// A few jobs and events nearly fill a batch.
const LARGE_EVERY: u32 = 2_000;
const LARGE_BYTES: usize = 900_000;

const EVENTS_PER_APPEND: u32 = 50;

/// The first byte of a job says whose it is.
const OF_FAILING_CUSTOMER: u8 = 1;

fn payload(first_byte: u8, number: u32, usual_bytes: usize) -> Vec<u8> {
    let mut bytes =
        vec![first_byte; if number.is_multiple_of(LARGE_EVERY) { LARGE_BYTES } else { usual_bytes }];
    bytes[1..5].copy_from_slice(&number.to_be_bytes());
    bytes
}

#[derive(Default)]
struct Work {
    is_outage_over: AtomicBool,
    failed: AtomicU32,
    done: AtomicU32,
}

impl Work {
    fn start(self: &Arc<Self>, store: &Store) -> Result<WorkerPool> {
        let work = Arc::clone(self);
        start_workers(store, move |job| {
            if job[0] == OF_FAILING_CUSTOMER && !work.is_outage_over.load(Ordering::SeqCst) {
                work.failed.fetch_add(1, Ordering::SeqCst);
                return Err(HandlerError::retry_after(Duration::from_millis(50), "the server is down"));
            }
            work.done.fetch_add(1, Ordering::SeqCst);
            Ok(())
        })
    }
}

/// The jobs are compressed, because a pool reads other ones through maps, which the limit does not count.
fn send_jobs(store: &Store) -> Result<()> {
    let producer = store.producer_with(producer_config().compression(Compression::Lz4))?;
    for number in 0..JOBS {
        let customer = if number.is_multiple_of(10) { 0 } else { OF_FAILING_CUSTOMER };
        producer.send(Record::to("jobs").key(&[customer]).value(&payload(customer, number, JOB_BYTES)))?;
    }
    producer.flush()
}

fn append_events(events: &Events) -> Result<()> {
    for first in (0..STREAMS).step_by(EVENTS_PER_APPEND as usize) {
        let mut append = Append::new();
        for number in first..first + EVENTS_PER_APPEND {
            let event = Event::new("changed", payload(0, number, EVENT_BYTES));
            append = append.to(stream(number), Expected::Any, [event]);
        }
        events.commit(append)?;
    }
    Ok(())
}

fn stream(number: u32) -> String {
    format!("cart-{number:06}")
}

#[test]
#[ignore = "it takes too long without an optimized library; .ci/run runs it"]
fn a_job_queue_and_an_event_store_work_in_64_mib() {
    if ran_alone(a_job_queue_and_an_event_store_work_in_64_mib) {
        return;
    }
    (LITTLE_MEMORY.before)();
    let dir = tempfile::tempdir().unwrap();
    let work = Arc::new(Work::default());

    // The backlogs grow during an outage.
    let store = open_small_store(dir.path()).unwrap();
    let pool = work.start(&store).unwrap();
    send_jobs(&store).unwrap();
    append_events(&Events::open(&store, "shop").unwrap()).unwrap();
    pool.stop().and(store.close()).unwrap();
    assert!(work.failed.load(Ordering::SeqCst) > 0);

    // The next run builds the view while the outage lasts, and then works off the jobs.
    let store = open_small_store(dir.path()).unwrap();
    let pool = work.start(&store).unwrap();
    let events = Events::open(&store, "shop").unwrap();
    let latest = open_latest(&events).unwrap();
    for number in [0, 1, STREAMS - 1] {
        assert_eq!(latest.get(stream(number)).unwrap(), Some(payload(0, number, EVENT_BYTES)));
        assert_eq!(events.version(&stream(number)).unwrap(), 1);
    }
    let mut subscription = events.subscribe("all", Query::all()).unwrap();
    for number in 0..STREAMS {
        assert_eq!(subscription.next_within(HANG).unwrap().unwrap().stream(), stream(number));
    }
    work.is_outage_over.store(true, Ordering::SeqCst);
    assert!(pool.wait_caught_up(HANG).unwrap());
    assert_eq!(work.done.load(Ordering::SeqCst), JOBS);
    drop(subscription);
    pool.stop().and(store.close()).unwrap();
}
