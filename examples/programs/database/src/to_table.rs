//! From a topic to a table.

use std::time::Duration;

use logstead::{AutoOffsetReset, ConsumerConfig, IsolationLevel, Store, Topic};
use rusqlite::types::Value;
use rusqlite::{Connection, TransactionBehavior, params_from_iter};
use serde_json::{Map, Value as Json};

use crate::table::{Table, listed, quoted, to_sql};
use crate::{BATCH, Result};

/// What [`to_table()`] does with a record whose key is in the table already.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Write {
    /// Inserts another row. If the table does not allow that, the copying ends with an error.
    Insert,
    /// Updates the row.
    Upsert,
}

/// Copies records of a topic to a table, until none is left. Returns their number.
///
/// The fields of a record go to the columns of the same names, except for generated ones.
/// A record without a value deletes the row with its key.
/// The store can be open for reading only, so another program can write to it at the same time.
///
/// # Errors
/// Returns an error if retention has deleted records that were not copied yet, or if the topic was created again. After
/// any other error, call this again: it continues after the last batch that was stored.
pub fn to_table(
    store: &Store,
    topic: &str,
    database: &mut Connection,
    table: &str,
    write: Write,
    mut stored: impl FnMut(usize),
) -> Result<usize> {
    let target = Table::describe(database, table)?;
    let config = ConsumerConfig::default()
        .isolation_level(IsolationLevel::ReadCommitted)
        .auto_offset_reset(AutoOffsetReset::None)
        .max_poll_records(BATCH);
    let mut consumer = store.consumer_with(config)?;
    consumer.assign_all([topic])?;
    database.execute_batch(
        "CREATE TABLE IF NOT EXISTS copied (topic TEXT, number INTEGER, target TEXT, next INTEGER NOT NULL, \
         PRIMARY KEY (topic, number, target))",
    )?;
    check_same_topic(database, &store.topic(topic)?, table)?;
    let mut places: Vec<i64> = Vec::new();
    for (number, start) in (0..).zip(consumer.beginning_offsets(partitions(store, topic)?)?) {
        let place = (topic, number, table);
        database
            .execute("INSERT OR IGNORE INTO copied VALUES (?1, ?2, ?3, ?4)", (topic, number, table, start))?;
        let next = "SELECT next FROM copied WHERE topic = ?1 AND number = ?2 AND target = ?3";
        places.push(database.query_row(next, place, |row| row.get(0))?);
        consumer.seek(topic, number, places[number as usize])?;
    }
    let mut count = 0;
    while !consumer.is_caught_up()? {
        let records = consumer.poll(Duration::from_millis(100))?;
        let transaction = database.transaction_with_behavior(TransactionBehavior::Immediate)?;
        for record in &records {
            match record.value() {
                Some(fields) => put(&transaction, &target, fields, write),
                None => delete(&transaction, &target, record.key().unwrap_or_default()),
            }
            .map_err(|why| {
                format!("the record at offset {} of {topic}-{}: {why}", record.offset(), record.partition())
            })?;
        }
        for (number, place) in (0..).zip(&mut places) {
            let next = consumer.position(topic, number)?;
            let moved = transaction.execute(
                "UPDATE copied SET next = ?1 WHERE topic = ?2 AND number = ?3 AND target = ?4 AND next = ?5",
                (next, topic, number, table, *place),
            )?;
            if moved == 0 {
                return Err("another program copies this topic to the same table".into());
            }
            *place = next;
        }
        transaction.commit()?;
        count += records.len();
        stored(records.len());
    }
    Ok(count)
}

fn partitions<'t>(store: &Store, topic: &'t str) -> Result<Vec<(&'t str, i32)>> {
    Ok((0..store.topic(topic)?.partitions() as i32).map(|number| (topic, number)).collect())
}

/// The offsets in `copied` mean nothing in a topic that was created again.
fn check_same_topic(database: &Connection, topic: &Topic, table: &str) -> Result<()> {
    database.execute_batch(
        "CREATE TABLE IF NOT EXISTS copied_topics (topic TEXT, target TEXT, id TEXT, PRIMARY KEY (topic, target))",
    )?;
    let name = topic.name();
    let id = topic.id();
    database.execute(
        "INSERT INTO copied_topics VALUES (?1, ?2, ?3) ON CONFLICT DO UPDATE SET id = ?3 \
         WHERE NOT EXISTS (SELECT * FROM copied WHERE topic = ?1 AND target = ?2)",
        (name, table, &id),
    )?;
    let known = "SELECT id FROM copied_topics WHERE topic = ?1 AND target = ?2";
    if database.query_row(known, (name, table), |row| row.get::<_, Option<String>>(0))? != id {
        let advice = "To copy the new one from its beginning, delete its rows in the table copied";
        return Err(format!("{table} has records of another topic with the name {name}. {advice}").into());
    }
    Ok(())
}

fn put(database: &Connection, table: &Table, record: &[u8], write: Write) -> Result<()> {
    let mut columns = Vec::new();
    let mut values = Vec::new();
    for (name, value) in serde_json::from_slice::<Map<String, Json>>(record)? {
        if !table.column(&name)?.is_generated {
            columns.push(name);
            values.push(to_sql(value)?);
        }
    }
    let names = listed(&columns);
    let places = vec!["?"; columns.len()].join(", ");
    let mut insert = format!("INSERT INTO {} ({names}) VALUES ({places})", quoted(&table.name));
    if write == Write::Upsert {
        if table.key.is_empty() {
            return Err("a table without a primary key cannot update".into());
        }
        let new: Vec<String> =
            columns.iter().map(|column| format!("{0} = excluded.{0}", quoted(column))).collect();
        insert += &format!(" ON CONFLICT ({}) DO UPDATE SET {}", listed(&table.key), new.join(", "));
    }
    database.prepare_cached(&insert)?.execute(params_from_iter(values))?;
    Ok(())
}

fn delete(database: &Connection, table: &Table, key: &[u8]) -> Result<()> {
    let name = quoted(&table.name);
    let columns = listed(&table.key);
    let (condition, values) = match table.key.len() {
        0 => return Err("a table without a primary key cannot delete".into()),
        1 => {
            // The key does not tell a text from a number or bytes that are written in the same way.
            let text = str::from_utf8(key)?;
            let is_other = |json: &Json| {
                (json.is_number() || json.is_array())
                    && serde_json::to_vec(json).is_ok_and(|bytes| bytes == key)
            };
            let other = serde_json::from_str(text).ok().filter(is_other).and_then(|json| to_sql(json).ok());
            (format!("{columns} IN (?, ?)"), vec![Value::Text(text.to_owned()), other.unwrap_or(Value::Null)])
        }
        count => {
            let values = serde_json::from_slice::<Vec<Json>>(key).ok().filter(|values| values.len() == count);
            let values =
                values.ok_or_else(|| format!("its key must be a JSON array with the values of {columns}"))?;
            let values = values.into_iter().map(to_sql).collect::<Result<_>>()?;
            (format!("({columns}) IS ({})", vec!["?"; count].join(", ")), values)
        }
    };
    database
        .prepare_cached(&format!("DELETE FROM {name} WHERE {condition}"))?
        .execute(params_from_iter(values))?;
    Ok(())
}
