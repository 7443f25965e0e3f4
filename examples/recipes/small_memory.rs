//! A job queue and an event store that work together in one process with `LimitDATA=64M`, on backlogs that are larger
//! than that, and through an outage.
//!
//! That limit counts the whole stack of each thread, which is 2 MiB. Your own threads and data come on top, and so does
//! each further partition, producer, pool and projection.

use logstead::codec::Plain;
use logstead::events::{Events, Query, TypedView, ViewConfig};
use logstead::pool::{HandlerError, OrderBy, PoolConfig, WorkerPool};
use logstead::state::StateStorage;
use logstead::{ProducerConfig, Result, Store, TopicConfig};
use std::path::Path;

const MIB: usize = 1 << 20;

fn open_small_store(dir: &Path) -> Result<Store> {
    Store::options()
        .flush_threads(2)
        .index_memory_bytes(4 * MIB)
        .cleaner_dedupe_buffer_bytes(4 * MIB)
        .open(dir)
}

fn producer_config() -> ProducerConfig {
    ProducerConfig::default().buffer_memory(2 * MIB)
}

fn start_workers<F>(store: &Store, work: F) -> Result<WorkerPool>
where
    F: Fn(&[u8]) -> std::result::Result<(), HandlerError> + Send + Sync + 'static,
{
    store.declare_topic("jobs", TopicConfig::queue_for("workers", 1 << 30))?;
    let config = PoolConfig::service()
        .threads(2)
        .order_by(OrderBy::Key)
        .buffered_bytes(2 * MIB)
        .waiting_bytes(4 * MIB);
    let group = store.group("workers");
    group.run_with(group.consume(["jobs"])?, config, move |job| work(job.value().unwrap_or_default()))
}

/// A view with the last event of each stream.
fn open_latest(events: &Events) -> Result<TypedView<String, Vec<u8>>> {
    let config = ViewConfig::new(Plain).storage(StateStorage::database(4 * MIB));
    events.view_with("latest", Query::all(), config, |event, rows| {
        Ok(rows.put(event.stream(), &event.data().to_vec())?)
    })
}

fn main() -> std::result::Result<(), Box<dyn std::error::Error>> {
    let dir = tempfile::tempdir()?;
    let store = open_small_store(dir.path())?;
    let pool = start_workers(&store, |_job| Ok(()))?;
    let _producer = store.producer_with(producer_config())?; // one for all threads
    open_latest(&Events::open(&store, "shop")?)?.update()?;
    pool.stop()?;
    Ok(store.close()?)
}
