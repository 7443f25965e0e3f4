//! A service on tokio. Tasks await their deliveries, and share their syncs. Other tasks receive the records as jobs,
//! with the retries and dead letters of a worker pool.
//!
//! It needs tokio's features `macros` and `rt-multi-thread`. Calls without an async form, such as `Store::close` and
//! `WorkerPool::join`, go to `spawn_blocking`. Service managers stop a program with SIGTERM, which `ctrl_c` does not
//! catch, so wait for both signals, as `examples/programs/outbox` does.

use logstead::pool::{HandlerError, Jobs, OrderBy, PoolConfig};
use logstead::{Record, Store, TopicConfig};

fn open_orders(store: &Store) -> logstead::Result<Jobs> {
    store.declare_topic("orders", TopicConfig::queue_for("billing", 20_000_000))?;
    let group = store.group("billing");
    group.jobs_with(group.consume(["orders"])?, PoolConfig::service().order_by(OrderBy::Key))
}

/// Returns only when the pool has ended. `charge` returns `HandlerError::permanent` for an invalid order.
async fn bill<F>(jobs: Jobs, charge: impl Fn(Vec<u8>) -> F) -> logstead::Result<()>
where
    F: Future<Output = Result<(), HandlerError>> + Send + 'static,
{
    while let Some(job) = jobs.recv_async().await? {
        let order = job.record().value().unwrap_or_default().to_vec();
        // With `?`, or with a panic in this task, one order would end the service at each start.
        match tokio::spawn(charge(order)).await {
            Ok(Ok(())) => job.ack(),
            Ok(Err(error)) => job.fail(error),
            Err(panic) => job.fail(panic),
        }
    }
    Ok(())
}

#[tokio::main]
async fn main() -> Result<(), Box<dyn std::error::Error>> {
    let dir = tempfile::tempdir()?;
    let store = Store::open(dir.path())?; // before the service takes requests
    let jobs = open_orders(&store)?;
    let mut tasks = tokio::task::JoinSet::new();
    for _ in 0..8 {
        tasks.spawn(bill(jobs.clone(), |order| async move {
            println!("bill {}", String::from_utf8(order).map_err(HandlerError::permanent)?);
            Ok(())
        }));
    }

    let producer = store.producer()?; // give each request a clone
    let delivery = producer.send_async(Record::to("orders").value("2 apples")).await?; // the queue has room
    println!("order {} is on the disk", delivery.await?.offset);

    let signal = std::future::ready(()); // in a service, SIGTERM or Ctrl-C
    tokio::select! {
        _ = signal => {}
        Some(ended) = tasks.join_next() => ended??, // the service stops if a task has ended
    }
    jobs.stop_async().await?; // the next start gets the jobs that are left
    Ok(tokio::task::spawn_blocking(move || store.close()).await??)
}
