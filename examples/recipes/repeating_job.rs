//! A repeating timer adds a job at each full hour. Each report has its own key, so one that fails holds up no other. It
//! becomes a dead letter after ten retries, so that its runs do not pile up.
//!
//! After a crash, the last run can be repeated. The runs that were due while the program was down become one. To end a
//! report, remove its name from the list and call `Timers::cancel`, or it runs once more.

use logstead::pool::{HandlerError, OrderBy, PoolConfig, WorkerPool};
use logstead::timers::Timers;
use logstead::{Record, Result, Store, TopicConfig};
use std::time::Duration;

/// Writes each of the `reports` once an hour, for as long as you keep the pool.
fn start_reports<F>(store: &Store, reports: &[&str], write: F) -> Result<(Timers, WorkerPool)>
where
    F: Fn(&str) -> std::result::Result<(), HandlerError> + Send + Sync + 'static,
{
    store.declare_topic("reports", TopicConfig::queue_for("reporters", 1_000_000))?;
    let timers = store.timers("schedule")?;
    for name in reports {
        timers.repeat(name, Duration::from_secs(3_600), Record::to("reports").key(*name).value(*name))?;
    }
    let group = store.group("reporters");
    let config = PoolConfig::service().order_by(OrderBy::Key).retries(10);
    let pool = group.run_with(group.consume(["reports"])?, config, move |job| {
        write(&String::from_utf8_lossy(job.value().unwrap_or_default()))
    })?;
    Ok((timers, pool))
}

fn main() -> std::result::Result<(), Box<dyn std::error::Error>> {
    let dir = tempfile::tempdir()?;
    let store = Store::open(dir.path())?;
    let (timers, pool) = start_reports(&store, &["sales", "stock"], |_name| Ok(()))?;
    assert_eq!(timers.status()?.waiting, 2);
    pool.stop()?; // a service waits in `pool.join()` instead
    Ok(store.close()?)
}
