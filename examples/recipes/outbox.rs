//! An outbox in your own database. A service cannot commit a row there and a record in the store together, and two
//! tables close that gap:
//!
//! - The outbox gets the record in the same transaction as the row, and a relay appends it to the log. The number of an
//!   outbox row is the offset of its record, so after a crash the end of the log tells which rows are stored.
//! - The position of a consumer is committed in the same transaction as the rows that follow from the records.
//!
//! So each committed row gets one record, and each record takes effect in the database once. An append takes one sync
//! of the store and one commit of the database, and a poll one more commit, however many orders they have.
//! `examples/programs/outbox` is a whole service with SQLite and tokio.
//!
//! # Rules
//!
//! - Only the relay writes to the partition, and without transactions, whose markers take offsets too. For several
//!   partitions, keep a next offset and a position for each.
//! - Each append must fit into `max.message.bytes`, so limit the size and the number of the rows that `outbox_from`
//!   returns.
//! - `outbox_from` records the highest offset that it has returned. It fails if the log has later records, or if the
//!   row for `end` is gone, because then the store or the database was restored.
//! - Take the next offset from a counter, because the outbox is often empty. Delete no row by hand.
//! - The database must sync its commits, as SQLite does with `PRAGMA synchronous = FULL`.
//!
//! # After a restore
//!
//! If the log does not fit the database, the relay and the consumer return an error and change nothing. Unless you can
//! restore both from the same time, stop the service and do this:
//!
//! - If the store was restored, it lacks the records that were relayed since the backup. Add outbox rows for those of
//!   their orders that have no invoice.
//! - If the database was restored, delete its outbox rows below the end of the log. Enter the lost orders, and the
//!   invoices for records that the queue has deleted, from your other sources.
//!
//! Then call `continue_with` of `examples/programs/outbox` with the start and the end of the log. It drops the rows
//! that the log has or whose invoices exist, renumbers the others, and moves the position to an offset that the log
//! has.

use logstead::{
    Acks, AutoOffsetReset, ConsumerConfig, Offset, Partition, Record, Records, Store, TopicConfig,
};
use std::time::Duration;

type Result<T> = std::result::Result<T, Box<dyn std::error::Error>>;

trait Database {
    /// Deletes the outbox rows that a log with this end has, and returns the next ones.
    fn outbox_from(&mut self, end: Offset) -> Result<Vec<String>>;
    fn position(&mut self) -> Result<Offset>;
    /// Stores the invoices for these orders together with the position after them.
    fn write_invoices(&mut self, orders: &Records, position: Offset) -> Result<()>;
}

/// Call it at each start, after each commit, and after a pause while rows are left.
fn relay(database: &mut impl Database, log: &Partition) -> Result<()> {
    loop {
        let end = log.try_high_watermark()?;
        let rows = database.outbox_from(end)?;
        if rows.is_empty() {
            return Ok(());
        }
        // The append is refused unless the log ends at `end`.
        match log.append(rows.iter().map(|goods| Record::without_topic().value(goods)), Some(end), Acks::All)
        {
            Err(error) if error.is_full() => return Ok(()), // the rows stay in the outbox
            appended => appended?,
        };
    }
}

fn bill(database: &mut impl Database, store: &Store) -> Result<()> {
    // A position that the log does not have is an error, and no reason to skip records.
    let config = ConsumerConfig::default().auto_offset_reset(AutoOffsetReset::None);
    let mut consumer = store.group("billing").consumer_with(config)?;
    consumer.assign([("orders", 0)])?;
    consumer.seek("orders", 0, database.position()?)?;
    loop {
        let orders = consumer.poll(Duration::ZERO)?;
        database.write_invoices(&orders, consumer.position("orders", 0)?)?;
        consumer.commit_async()?; // only so that the queue deletes these records
        if consumer.is_caught_up()? {
            return Ok(());
        }
    }
}

/// Stands in for a real database. `examples/programs/outbox/src/database.rs` has the SQL, and the checks for a restore.
struct InMemory {
    /// The offset of the first row of the outbox.
    first_offset: Offset,
    outbox: Vec<String>,
    position: Offset,
    invoices: usize,
}

impl Database for InMemory {
    fn outbox_from(&mut self, end: Offset) -> Result<Vec<String>> {
        self.outbox.drain(..usize::try_from(end - self.first_offset)?);
        self.first_offset = end;
        Ok(self.outbox.clone())
    }

    fn position(&mut self) -> Result<Offset> {
        Ok(self.position)
    }

    fn write_invoices(&mut self, orders: &Records, position: Offset) -> Result<()> {
        self.invoices += orders.len();
        self.position = position;
        Ok(())
    }
}

fn main() -> Result<()> {
    let store = Store::in_memory()?;
    let log = store.declare_topic("orders", TopicConfig::queue_for("billing", 20_000_000))?.partition(0)?;
    let outbox = vec!["2 apples".to_owned(), "1 pear".to_owned()];
    let mut database = InMemory { first_offset: 0, outbox, position: 0, invoices: 0 };
    relay(&mut database, &log)?;
    bill(&mut database, &store)?;
    assert_eq!((database.outbox.len(), database.invoices), (0, 2));
    Ok(store.close()?)
}
