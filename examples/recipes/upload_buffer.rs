//! A device stores readings, and uploads them whenever the server can be reached. The buffer deletes what is uploaded.
//! Unread readings are safe up to four fifths of its size, and beyond that the oldest are dropped.
//!
//! The server recognizes a repeated reading by its offset and its timestamp together, because a device that was
//! restored from a backup uses offsets again. Readings have no key, so a batch that fails holds up no other, and they
//! can arrive in any order.
//!
//! When the server refuses a batch, the pool splits it until it has found the readings that are refused alone. These
//! stay in `upload.dead` until you delete them. To limit that topic, create it first with `retention_bytes`, and give
//! it more than the buffer, because the headers of a dead letter take several hundred bytes. Both must fit on the disk:
//! without space for a dead letter, the pool keeps retrying that reading, and later ones wait.
//!
//! In an outage of more than 36 hours, a few readings become dead letters too. They are uploaded when it has ended.
//!
//! To spare flash memory, raise `flush.ms` and `batch_wait`. `examples/uploader.rs` runs such a buffer through outages
//! and kills.

use logstead::pool::{HandlerError, OrderBy, PoolConfig, WorkerPool};
use logstead::{Producer, Record, Result, Store, TopicConfig};
use std::time::Duration;

/// `post` sends a body to the server, and returns the HTTP status.
fn start_uploads(
    store: &Store,
    post: impl Fn(&str) -> std::io::Result<u16> + Send + Sync + 'static,
) -> Result<WorkerPool> {
    store.declare_topic("readings", TopicConfig::buffer_for("upload", 20_000_000))?; // bytes
    let group = store.group("upload");
    let config = PoolConfig::service().order_by(OrderBy::Key).batch_wait(Duration::from_millis(50));
    group.run_batches(group.consume(["readings"])?, config, move |readings| {
        let lines = readings.iter().map(|reading| {
            let value = String::from_utf8_lossy(reading.value().unwrap_or_default());
            format!("{},{},{value}\n", reading.offset(), reading.timestamp_ms())
        });
        match post(&lines.collect::<String>())? {
            200..300 => Ok(()),
            status @ (400 | 413 | 422) => Err(HandlerError::permanent(format!("refused with {status}"))),
            status => Err(format!("failed with {status}").into()),
        }
    })
}

/// Returns `false` if the reading is lost because the disk is full. The device goes on measuring.
fn store_reading(producer: &Producer, value: &str) -> Result<bool> {
    match producer.send_all([Record::to("readings").value(value)]) {
        Err(error) if error.is_full() => Ok(false),
        stored => stored.map(|_| true),
    }
}

fn main() -> std::result::Result<(), Box<dyn std::error::Error>> {
    let dir = tempfile::tempdir()?;
    let store = Store::open(dir.path())?;
    let pool = start_uploads(&store, |_body| Ok(200))?;
    assert!(store_reading(&store.producer()?, "21.5")?);
    assert!(pool.wait_caught_up(Duration::from_secs(30))?); // returns the error if the pool has ended
    let progress = pool.progress();
    println!("{} readings were refused, {} dropped or damaged", progress.dead_lettered, progress.missed);
    // When the server takes them again:
    assert!(store.dead_letters("upload.dead")?.send_back()?.refused.is_empty());
    pool.stop()?;
    Ok(store.close()?)
}
