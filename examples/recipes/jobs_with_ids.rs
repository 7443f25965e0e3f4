//! A job queue in which you can ask for the state of a job, cancel it, and submit each id only once. A second topic
//! keeps the state of each job under its id. One transaction stores a job and its state, and a mutex makes each change
//! depend on the state before it.
//!
//! After a crash, a job that was running runs again, and one that was done or cancelled does not. A job is `failed`
//! while it waits for a retry, and as a dead letter. The states are kept for a month. That must be longer than a job
//! can stay in the queue, because a cancelled job whose state has expired would run.
//!
//! Each job takes three transactions in a row, so the syncs of the disk limit the jobs per second. For more, use
//! several mutexes, and choose one by the hash of the id.

use logstead::pool::{HandlerError, OrderBy, PoolConfig, WorkerPool};
use logstead::{CleanupPolicy, Producer, ProducerConfig, Record, Result, Store, Topic, TopicConfig};
use std::panic::{AssertUnwindSafe, catch_unwind, resume_unwind};
use std::sync::{Arc, Mutex, PoisonError};
use std::time::Duration;

struct JobBook {
    states: Topic,
    producer: Mutex<Producer>,
}

impl JobBook {
    fn open(store: &Store) -> Result<JobBook> {
        store.declare_topic("jobs", TopicConfig::queue_for("workers", 20_000_000))?;
        let month = Duration::from_secs(30 * 86_400); // then an id is forgotten
        let config = TopicConfig::default().cleanup_policy(CleanupPolicy::COMPACT_DELETE).retention(month);
        let states = store.declare_topic("job-states", config.index_keys(true))?;
        // A sender must not block on a full queue while it holds the mutex, which the workers need to drain the queue.
        let producer = store.producer_with(ProducerConfig::default().max_block(Duration::ZERO))?;
        Ok(JobBook { states, producer: Mutex::new(producer) })
    }

    fn state(&self, id: &str) -> Result<String> {
        let last = self.states.last_of(id)?;
        let state = last.as_ref().and_then(|last| last.value()).unwrap_or(b"unknown");
        Ok(String::from_utf8_lossy(state).into_owned())
    }

    /// Changes the state of a job if it is one of `from`, and sends `job` along.
    fn change(&self, id: &str, from: &[&str], to: &str, job: Option<&str>) -> Result<bool> {
        let producer = self.producer.lock().unwrap_or_else(PoisonError::into_inner);
        if !from.contains(&self.state(id)?.as_str()) {
            return Ok(false);
        }
        let transaction = producer.begin()?;
        transaction.send(Record::to(&self.states).key(id).value(to))?;
        if let Some(job) = job {
            transaction.send(Record::to("jobs").key(id).value(job))?;
        }
        transaction.commit()?;
        Ok(true)
    }

    /// Returns `false` if there is a job with this id, and `ErrorKind::QueueFull` if the queue is full.
    fn submit(&self, id: &str, job: &str) -> Result<bool> {
        self.change(id, &["unknown"], "waiting", Some(job))
    }

    /// Returns `false` unless the job is waiting or has failed.
    fn cancel(&self, id: &str) -> Result<bool> {
        self.change(id, &["waiting", "failed"], "cancelled", None)
    }
}

fn start_workers<F>(store: &Store, book: Arc<JobBook>, run: F) -> Result<WorkerPool>
where
    F: Fn(&[u8]) -> std::result::Result<(), HandlerError> + Send + Sync + 'static,
{
    let group = store.group("workers");
    let config = PoolConfig::service().threads(4).order_by(OrderBy::Key);
    group.run_with(group.consume(["jobs"])?, config, move |job| {
        let id = String::from_utf8_lossy(job.key().unwrap_or_default());
        // A job that is "running" was interrupted. An "unknown" one has waited for over a month.
        if !book.change(&id, &["waiting", "failed", "running", "unknown"], "running", None)? {
            return Ok(());
        }
        let outcome = catch_unwind(AssertUnwindSafe(|| run(job.value().unwrap_or_default())));
        book.change(&id, &["running"], if matches!(outcome, Ok(Ok(()))) { "done" } else { "failed" }, None)?;
        outcome.unwrap_or_else(|panic| resume_unwind(panic))
    })
}

fn main() -> std::result::Result<(), Box<dyn std::error::Error>> {
    let dir = tempfile::tempdir()?;
    let store = Store::open(dir.path())?;
    let book = Arc::new(JobBook::open(&store)?);
    if book.submit("invoice-17", "print 17")? {
        println!("invoice 17 is new"); // only at the first start
    }
    assert!(!book.submit("invoice-17", "print 17")?);
    if book.submit("invoice-18", "print 18")? {
        assert!(book.cancel("invoice-18")?);
    }

    let pool = start_workers(&store, Arc::clone(&book), |_job| Ok(()))?;
    assert!(pool.wait_caught_up(Duration::from_secs(30))?); // a service waits in `pool.join()` instead
    pool.stop()?;
    assert_eq!([book.state("invoice-17")?, book.state("invoice-18")?], ["done", "cancelled"]);
    Ok(store.close()?)
}
