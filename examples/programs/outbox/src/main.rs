//! A service that takes orders and writes one invoice for each, whenever it is stopped or killed.
//!
//! `outbox DIR COUNT` takes orders until its database has COUNT of them, and ends when all have their invoices.
//! Ctrl-C and SIGTERM stop it earlier. `examples/recipes/outbox.rs` explains the pattern.
//!
//! After a restore of the store or the database alone, it refuses to work until you run `outbox DIR continue`.

mod database;

use std::path::Path;
use std::sync::Arc;
use std::time::Duration;

use database::Database;
use logstead::{Acks, AutoOffsetReset, Consumer, ConsumerConfig, Partition, Record, Store, TopicConfig};
use tokio::sync::{Notify, watch};
use tokio::task::block_in_place;

type Result<T> = std::result::Result<T, Box<dyn std::error::Error + Send + Sync>>;

const TOPIC: &str = "orders";
const GROUP: &str = "billing";
const QUEUE_BYTES: u64 = 20_000_000;
const TIME_BETWEEN_ORDERS: Duration = Duration::from_millis(2);
const FULL_PAUSE: Duration = Duration::from_millis(100);

/// Becomes `true` when the service has to stop.
type Stop = watch::Receiver<bool>;

#[tokio::main]
async fn main() -> Result<()> {
    let arguments = Vec::from_iter(std::env::args().skip(1));
    let [dir, count] = &arguments[..] else { return Err("usage: outbox DIR COUNT|continue".into()) };
    let dir = Path::new(dir);
    let count: Option<i64> = match count.as_str() {
        "continue" => None,
        count => Some(count.parse().map_err(|_| format!("COUNT must be a number, not {count:?}"))?),
    };
    let signal = stop_signal()?;

    let store = Store::open(dir.join("store"))?;
    let orders = store.declare_topic(TOPIC, TopicConfig::queue_for(GROUP, QUEUE_BYTES))?.partition(0)?;
    let open_database = || Database::open(&dir.join("shop.db"));
    let Some(count) = count else {
        open_database()?.continue_with(orders.try_log_start_offset()?, orders.try_high_watermark()?)?;
        return Ok(store.close()?);
    };
    let of_shop = open_database()?;
    let of_billing = open_database()?;
    let mut of_relay = open_database()?;
    // The first round also checks that the store and the database belong together, before any order is taken.
    relay_once(&mut of_relay, &orders)?;
    // A position that the log does not have is an error, and no reason to skip records.
    let config = ConsumerConfig::default().auto_offset_reset(AutoOffsetReset::None);
    let consumer = store.group(GROUP).consumer_with(config)?;

    let (stopper, stop) = watch::channel(false);
    let has_rows = Arc::new(Notify::new());
    let mut tasks = tokio::task::JoinSet::new();
    tasks.spawn(take_orders(of_shop, count, has_rows.clone(), stop.clone()));
    tasks.spawn(relay(of_relay, orders, has_rows, stop.clone()));
    tasks.spawn(bill(of_billing, consumer, count, stop));

    // The first task that ends has failed, or has written the last invoice.
    let mut outcome = tokio::select! {
        () = signal => Ok(()),
        Some(ended) = tasks.join_next() => ended?,
    };
    stopper.send_replace(true);
    while let Some(ended) = tasks.join_next().await {
        outcome = outcome.and(ended?);
    }
    block_in_place(|| store.close())?;
    outcome
}

/// Listens from now on, so that no early signal kills the process.
#[cfg(unix)]
fn stop_signal() -> Result<impl Future<Output = ()>> {
    use tokio::signal::unix::{SignalKind, signal};
    let mut terminate = signal(SignalKind::terminate())?;
    let mut interrupt = signal(SignalKind::interrupt())?;
    Ok(async move {
        tokio::select! {
            _ = terminate.recv() => {}
            _ = interrupt.recv() => {}
        }
    })
}

#[cfg(windows)]
fn stop_signal() -> Result<impl Future<Output = ()>> {
    let mut interrupt = tokio::signal::windows::ctrl_c()?;
    Ok(async move {
        interrupt.recv().await;
    })
}

/// Stands for the handlers of requests.
async fn take_orders(
    mut database: Database,
    count: i64,
    has_rows: Arc<Notify>,
    mut stop: Stop,
) -> Result<()> {
    let mut last = block_in_place(|| database.last_order())?;
    while last < count && !*stop.borrow() {
        last = block_in_place(|| database.place_order("2 apples"))?;
        has_rows.notify_one();
        println!("placed {last}");
        tokio::time::sleep(TIME_BETWEEN_ORDERS).await;
    }
    stop.wait_for(|is_due| *is_due).await?;
    Ok(())
}

/// Appends the rows of the outbox. The number of a row is the offset of its record, so the end of the log tells which
/// rows are stored, also after a crash between the append and their deletion.
async fn relay(mut database: Database, log: Partition, has_rows: Arc<Notify>, mut stop: Stop) -> Result<()> {
    while !*stop.borrow() {
        match block_in_place(|| relay_once(&mut database, &log))? {
            Round::Appended => {}
            Round::Full => tokio::time::sleep(FULL_PAUSE).await,
            Round::OutboxEmpty => tokio::select! {
                () = has_rows.notified() => {}
                _ = stop.changed() => {}
            },
        }
    }
    Ok(())
}

/// How a round of the relay has ended.
enum Round {
    Appended,
    /// The queue or the disk is full. The rows stay in the outbox until there is space.
    Full,
    OutboxEmpty,
}

fn relay_once(database: &mut Database, log: &Partition) -> Result<Round> {
    let end = log.try_high_watermark()?;
    let rows = database.outbox_from(end)?;
    if rows.is_empty() {
        return Ok(Round::OutboxEmpty);
    }
    let records = rows.iter().map(|row| Record::without_topic().key(&row.key).value(&row.value));
    match log.append(records, Some(end), Acks::All) {
        Ok(_) => Ok(Round::Appended),
        Err(error) if error.is_full() => Ok(Round::Full),
        Err(error) => Err(error.into()),
    }
}

/// Writes invoices. The position is committed in the same transaction as they are.
async fn bill(mut database: Database, mut consumer: Consumer, count: i64, mut stop: Stop) -> Result<()> {
    let position = block_in_place(|| database.position())?;
    consumer.assign([(TOPIC, 0)])?;
    consumer.seek(TOPIC, 0, position)?;
    // A kill can have come before the last commit, and a full queue gets no record that would cause another.
    consumer.commit_async()?;
    while block_in_place(|| database.invoice_count())? < count {
        let records = tokio::select! {
            records = consumer.recv_async() => records?,
            _ = stop.changed() => break,
        };
        let position = consumer.position(TOPIC, 0)?;
        block_in_place(|| database.write_invoices(&records, position))?;
        // The commit only lets the queue delete processed records. A restart never reads it.
        consumer.commit_async()?;
    }
    Ok(block_in_place(|| consumer.close())?)
}
