//! A job queue. Four threads work on the jobs, and those of one customer stay in order. A job that fails is retried,
//! and then moved to the topic `workers.dead`. A timer adds a job later.
//!
//! A crash repeats the jobs since the pool's last commit, so a job must tolerate running twice. If the queue is full,
//! `send` waits for space.
//!
//! Return `HandlerError::permanent` for a job that can never succeed. With another error, the bad jobs of one customer
//! take an hour each, and the queue cannot delete the jobs after them. Once it is full, no newer job can succeed, so
//! each bad job takes 36 hours.

use logstead::pool::{HandlerError, OrderBy, PoolConfig, WorkerPool};
use logstead::{Record, Result, Store, TopicConfig};
use std::time::Duration;

fn start_workers(
    store: &Store,
    print: impl Fn(u32) -> std::io::Result<()> + Send + Sync + 'static,
) -> Result<WorkerPool> {
    store.declare_topic("jobs", TopicConfig::queue_for("workers", 20_000_000))?; // bytes for each partition
    let group = store.group("workers");
    let config = PoolConfig::service().threads(4).order_by(OrderBy::Key);
    group.run_with(group.consume(["jobs"])?, config, move |job| {
        let text = std::str::from_utf8(job.value().unwrap_or_default()).map_err(HandlerError::permanent)?;
        let invoice = text.parse().map_err(HandlerError::permanent)?; // a retry would not help
        Ok(print(invoice)?) // an error that you return with `?` is retried
    })
}

fn main() -> std::result::Result<(), Box<dyn std::error::Error>> {
    let dir = tempfile::tempdir()?;
    let store = Store::open(dir.path())?;
    let pool = start_workers(&store, |invoice| {
        println!("print invoice {invoice}");
        Ok(())
    })?;

    let jobs = [("alice", "17"), ("bob", "no number"), ("alice", "18")];
    store.producer()?.send_all(jobs.map(|(customer, job)| Record::to("jobs").key(customer).value(job)))?;
    let timers = store.timers("later")?;
    timers.send_after(
        "reminder-17",
        Duration::from_secs(86_400),
        Record::to("jobs").key("alice").value("17"),
    )?;

    assert!(pool.wait_caught_up(Duration::from_secs(30))?); // a service waits in `pool.join()` instead
    let given_up = pool.progress().dead_lettered; // Bob's job, and at a later start his earlier ones
    pool.stop()?;

    // When the cause is fixed, the dead letters become jobs again.
    let report = store.dead_letters("workers.dead")?.send_back()?;
    println!("{given_up} jobs were given up, and {} sent back", report.sent);
    assert!(report.sent > 0 && report.refused.is_empty());
    Ok(store.close()?)
}
