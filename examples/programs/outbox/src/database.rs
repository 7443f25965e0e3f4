//! The tables of the service. Each task has a connection of its own.

use std::path::Path;
use std::time::Duration;

use logstead::{Offset, Records};
use rusqlite::{Connection, Transaction, TransactionBehavior, params};

use crate::Result;

/// With less than `FULL`, a power cut could take rows whose records are stored, or a position that was committed.
const TABLES: &str = "
    PRAGMA journal_mode = WAL;
    PRAGMA synchronous = FULL;
    CREATE TABLE IF NOT EXISTS orders (id INTEGER PRIMARY KEY, goods TEXT NOT NULL);
    CREATE TABLE IF NOT EXISTS outbox (offset INTEGER PRIMARY KEY, key TEXT NOT NULL, value TEXT NOT NULL);
    CREATE TABLE IF NOT EXISTS invoices (id INTEGER PRIMARY KEY, order_id INTEGER NOT NULL, goods TEXT NOT NULL);
    CREATE TABLE IF NOT EXISTS offsets (name TEXT PRIMARY KEY, next INTEGER NOT NULL);
    INSERT OR IGNORE INTO offsets VALUES ('outbox', 0), ('billing', 0);
    INSERT OR IGNORE INTO offsets SELECT 'relayed', next FROM offsets WHERE name = 'outbox';";

/// The rows of one append must fit into `max.message.bytes`, so their number and their size are limited.
const ROWS_PER_APPEND: i64 = 100;
const GOODS_BYTES_MAX: usize = 10_000;
const BUSY_TIMEOUT: Duration = Duration::from_secs(30);

pub(crate) struct Database(Connection);

pub(crate) struct OutboxRow {
    pub(crate) key: String,
    pub(crate) value: String,
}

impl Database {
    pub(crate) fn open(path: &Path) -> Result<Database> {
        let connection = Connection::open(path)?;
        connection.busy_timeout(BUSY_TIMEOUT)?;
        connection.execute_batch(TABLES)?;
        Ok(Database(connection))
    }

    fn begin(&mut self) -> Result<Transaction<'_>> {
        Ok(self.0.transaction_with_behavior(TransactionBehavior::Immediate)?)
    }

    pub(crate) fn last_order(&mut self) -> Result<i64> {
        Ok(self.0.query_row("SELECT coalesce(max(id), 0) FROM orders", [], |row| row.get(0))?)
    }

    pub(crate) fn invoice_count(&mut self) -> Result<i64> {
        Ok(self.0.query_row("SELECT coalesce(max(id), 0) FROM invoices", [], |row| row.get(0))?)
    }

    /// Stores an order together with its record, or neither. Returns its id.
    pub(crate) fn place_order(&mut self, goods: &str) -> Result<i64> {
        if goods.len() > GOODS_BYTES_MAX {
            return Err(
                format!("an order can have {GOODS_BYTES_MAX} bytes, and this has {}", goods.len()).into()
            );
        }
        let transaction = self.begin()?;
        transaction.execute("INSERT INTO orders (goods) VALUES (?)", [goods])?;
        let id = transaction.last_insert_rowid();
        let offset = next_offset(&transaction, "outbox")?;
        transaction.execute("INSERT INTO outbox VALUES (?, ?, ?)", params![offset, id.to_string(), goods])?;
        set_next_offset(&transaction, "outbox", offset + 1)?;
        transaction.commit()?;
        Ok(id)
    }

    /// Deletes the rows that a log with this committed end has, and returns the next ones. Notes that the relay appends
    /// them: a log that goes beyond that note has records of which this database knows nothing.
    pub(crate) fn outbox_from(&mut self, end: Offset) -> Result<Vec<OutboxRow>> {
        let transaction = self.begin()?;
        let next = next_offset(&transaction, "outbox")?;
        let relayed_to = next_offset(&transaction, "relayed")?;
        let first_missing: Offset = transaction.query_row(
            "SELECT coalesce(min(offset), ?) FROM outbox WHERE offset >= ?",
            [next, end],
            |row| row.get(0),
        )?;
        if end > relayed_to || end != first_missing {
            let why = format!(
                "the log ends at {end}, which does not fit the outbox; restore the store and the database from the same \
                 time, or follow \"After a restore\" in examples/recipes/outbox.rs and run \"outbox DIR continue\""
            );
            return Err(why.into());
        }
        transaction.execute("DELETE FROM outbox WHERE offset < ?", [end])?;
        let mut numbered: Vec<(Offset, OutboxRow)> = transaction
            .prepare("SELECT offset, key, value FROM outbox ORDER BY offset LIMIT ?")?
            .query_map([ROWS_PER_APPEND], |row| {
                Ok((row.get(0)?, OutboxRow { key: row.get(1)?, value: row.get(2)? }))
            })?
            .collect::<rusqlite::Result<_>>()?;
        // A row after a hole in the numbers would get the offset of another.
        let before_hole =
            numbered.iter().zip(end..).take_while(|((offset, _), expected)| offset == expected).count();
        numbered.truncate(before_hole);
        set_next_offset(&transaction, "relayed", relayed_to.max(end + before_hole as Offset))?;
        transaction.commit()?;
        Ok(numbered.into_iter().map(|(_, row)| row).collect())
    }

    /// Makes the database fit a log that has the records from `start` to `end`: gives the rows of the outbox the next
    /// offsets, and moves the position into the log.
    pub(crate) fn continue_with(&mut self, start: Offset, end: Offset) -> Result<()> {
        let transaction = self.begin()?;
        let position = next_offset(&transaction, "billing")?;
        // A row below the position has its invoice, even if a restored log lacks its record.
        let first_to_relay = end.max(position).min(next_offset(&transaction, "relayed")?);
        let rows: Vec<OutboxRow> = transaction
            .prepare("SELECT key, value FROM outbox WHERE offset >= ? ORDER BY offset")?
            .query_map([first_to_relay], |row| Ok(OutboxRow { key: row.get(0)?, value: row.get(1)? }))?
            .collect::<rusqlite::Result<_>>()?;
        transaction.execute("DELETE FROM outbox", [])?;
        for (offset, row) in (end..).zip(&rows) {
            transaction
                .execute("INSERT INTO outbox VALUES (?, ?, ?)", params![offset, row.key, row.value])?;
        }
        set_next_offset(&transaction, "outbox", end + rows.len() as Offset)?;
        set_next_offset(&transaction, "relayed", end)?;
        set_next_offset(&transaction, "billing", position.clamp(start, end))?;
        Ok(transaction.commit()?)
    }

    /// Returns the offset of the first order without an invoice.
    pub(crate) fn position(&mut self) -> Result<Offset> {
        next_offset(&self.0, "billing")
    }

    /// Stores the invoices for these orders together with the position after them, or neither.
    pub(crate) fn write_invoices(&mut self, orders: &Records, position: Offset) -> Result<()> {
        let transaction = self.begin()?;
        for order in orders {
            let id: i64 = str::from_utf8(order.key().unwrap_or_default())?.parse()?;
            let goods = str::from_utf8(order.value().unwrap_or_default())?;
            transaction
                .execute("INSERT INTO invoices (order_id, goods) VALUES (?, ?)", params![id, goods])?;
        }
        set_next_offset(&transaction, "billing", position)?;
        Ok(transaction.commit()?)
    }
}

fn next_offset(connection: &Connection, name: &str) -> Result<Offset> {
    Ok(connection.query_row("SELECT next FROM offsets WHERE name = ?", [name], |row| row.get(0))?)
}

fn set_next_offset(connection: &Connection, name: &str, next: Offset) -> Result<()> {
    connection.execute("UPDATE offsets SET next = ? WHERE name = ?", params![next, name])?;
    Ok(())
}
