//! A service that uses most features with their default settings, and checks their results.

use std::path::Path;
use std::time::Duration;

use logstead::admin::Maintenance;
use logstead::archive::{Archive, ArchiveConfig, Directory, Restore};
use logstead::codec::Json;
use logstead::encryption::Key;
use logstead::events::{Event, Events, Expected, Query, ViewConfig};
use logstead::inbox::Inbox;
use logstead::pool::PoolConfig;
use logstead::state::StateStorage;
use logstead::stream::Builder;
use logstead::{CleanupPolicy, Durability, ProducerConfig, Record, Result, Store, TopicConfig};

const HANG: Duration = Duration::from_secs(120);
const ORDERS: usize = 40;

/// The records of a compacted topic that wait for their first compaction.
#[derive(Clone, Copy, Debug)]
pub(super) struct Backlog {
    pub(super) records: u32,
    pub(super) keys: u32,
}

pub(super) fn prepare(home: &Path, backlog: Backlog) -> Result<()> {
    let store = Store::options().maintenance(Maintenance::Manual).open(home.join("data"))?;
    let topic = store.open_topic("sensors", TopicConfig::default().cleanup_policy(CleanupPolicy::COMPACT))?;
    let mut writer = topic.partition(0)?.writer(ProducerConfig::default())?;
    for number in 0..backlog.records {
        writer.send(Record::to(&topic).key(&(number % backlog.keys).to_be_bytes()).value("21.5 deg"))?;
    }
    writer.flush()?;
    store.close()
}

pub(super) fn count(store: &Store, topic: &str) -> Result<usize> {
    let (mut consumer, mut count) = (store.consumer()?, 0);
    consumer.assign_all([topic])?;
    consumer.seek_to_beginning()?;
    while !consumer.is_caught_up()? {
        count += consumer.poll(Duration::ZERO)?.len();
    }
    Ok(count)
}

/// Runs in the working directory. Calls `started` when all parts run, and `done` before they stop.
pub(super) fn run(backlog: Backlog, started: fn(), done: fn()) -> Result<()> {
    let home = std::env::current_dir().unwrap();
    let store = Store::options().inbox(true).keyring(Key::from_bytes([7; 32])).open("data")?;
    let orders = store.open_topic("orders", TopicConfig::default().partitions(4).index_keys(true).plain())?;
    store.open_topic("invoices", TopicConfig::default().encrypted())?;
    store.open_topic("pictures", TopicConfig::default().durability(Durability::PageCache).plain())?;
    store.open_topic("reminders", TopicConfig::default().plain())?;
    let billing = store.group("billing");
    let config = PoolConfig::default().threads(2);
    let pool = billing.run_transactional_with(billing.consume(["orders"])?, config, |order, txn| {
        txn.send(Record::to("invoices").value(order.value().unwrap()))?;
        Ok(())
    })?;
    let app = Builder::new("counts");
    app.stream::<String, String>("orders").group_by(|key, _| key.len() as u64).count().named("all");
    let app = app.start(&store)?;
    let (events, timers) = (
        Events::open_with(&store, "shop", TopicConfig::default().plain())?,
        store.timers_with("due", TopicConfig::default().plain())?,
    );
    let config = ViewConfig::<String, u64>::new(Json).storage(StateStorage::database(1 << 20));
    let view =
        events.view_with("carts", Query::all(), config, |event, rows| Ok(rows.put(event.stream(), &1)?))?;
    let archiver = store.archive_to(Directory::new("archive"), ArchiveConfig::default())?;
    let (inbox, reader) = (Inbox::open("data")?.timeout(HANG), Store::open_read_only("data")?);
    let mut reminders = reader.consumer()?;
    reminders.assign_all(["reminders"])?;
    reminders.seek_to_beginning()?;
    assert!(reminders.poll(Duration::from_millis(1))?.is_empty());
    started();

    let (producer, keys) = (store.producer()?, Vec::from_iter((1..ORDERS).map(|key| key.to_string())));
    producer.send_all(keys.iter().map(|key| Record::to("orders").key(key).value("2 apples")))?;
    inbox.send_all([Record::to("orders").key("0").value("3 pears")])?;
    assert!(orders.last_of("0")?.is_some());
    producer.send_all((0..30).map(|_| Record::to("pictures").value(&[7; 100_000][..])))?;
    events.append("cart", Expected::Any, [Event::new("filled", "")])?;
    assert_eq!(view.rows().take(9)?.len(), 1);
    timers.send_after("first", Duration::ZERO, Record::to("reminders").value("pay"))?;
    assert_eq!(reminders.poll(HANG)?.len(), 1);
    assert!(pool.wait_caught_up(HANG)? && app.wait_caught_up(HANG)?);
    store.compact_now("sensors")?;
    inbox.run_retention_now()?;
    assert_eq!(count(&store, "sensors")?, backlog.keys as usize);
    let first = store.topic("sensors")?.partition(0)?.read(0, 1)?.iter().next().unwrap().offset();
    assert_eq!(first, i64::from(backlog.records - backlog.keys));
    assert_eq!((count(&store, "invoices")?, count(&store, "pictures")?), (ORDERS, 30));
    store.checkpoint(home.join("copy"))?;
    archiver.wait()?;
    done();

    store.delete_records("pictures", 0, 30)?;
    pool.stop().and(app.stop()).and(reader.close()).and(store.close())?;
    Archive::new(Directory::new(home.join("archive"))).restore(home.join("restored"), Restore::latest())?;
    for dir in ["data", "copy", "restored"].map(|name| home.join(name)) {
        assert!(Store::verify(&dir)?.is_sound());
        assert_eq!(count(&Store::open_read_only(&dir)?, "orders")?, ORDERS);
    }
    Ok(())
}
