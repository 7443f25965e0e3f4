//! From a table to a topic.
//!
//! A position is the last row that was copied, in an order in which new and changed rows come last. Where no such order
//! exists, or the saved position does not fit it, the topic itself tells what was copied: each row is compared with the
//! last record of its key.

use std::collections::HashMap;
use std::hash::{BuildHasher, RandomState};

use logstead::{
    CleanupPolicy, Header, IsolationLevel, Producer, ProducerConfig, Record, Store, Topic, TopicConfig,
};
use rusqlite::types::Value;
use rusqlite::{Connection, params_from_iter};
use serde_json::{Map, Value as Json};

use crate::table::{Table, quoted, to_json, to_sql};
use crate::times::Times;
use crate::{BATCH, Result};

/// The header of a position that says for which topic and order it holds. Earlier versions write none.
const SCOPE: &str = "scope";

/// The time of a row's last change, or 0 without such a column, and then its row id or primary key.
type Place = Vec<Value>;

/// Copies rows of a table to the topic of the same name, until none is left. Returns their number.
///
/// | table | what is copied | what is read for it |
/// |---|---|---|
/// | with `changed` | new and changed rows | only these rows |
/// | with `INTEGER PRIMARY KEY AUTOINCREMENT` | rows with a higher id than the last one | only these rows |
/// | any other | rows that differ from the last record of their key | the whole table and the whole topic |
///
/// `changed` is the name of a column with the time of the last change: milliseconds or seconds since 1970, a Julian day, or
/// a text in UTC such as `CURRENT_TIMESTAMP`. This waits until the second of the newest change is over, or its
/// millisecond. Give the column an index, and let a trigger set it as in `main.rs`: a time that a program takes before its
/// transaction begins can be too old to be noticed, and so can one after the clock was set back. Rows whose time is NULL
/// are compared with the topic.
///
/// Deleted rows are not noticed in any case.
///
/// Consumers of the topic need [`IsolationLevel::ReadCommitted`].
///
/// # Errors
/// Returns an error if the table or the column does not exist, if the table has no primary key, or if a time cannot be
/// understood or is in the future. After any error, call this again: it continues after the last batch that was stored.
pub fn to_topic(
    database: &mut Connection,
    table: &str,
    changed: Option<&str>,
    store: &Store,
    mut stored: impl FnMut(usize),
) -> Result<usize> {
    let table = Table::describe(database, table)?;
    if table.key.is_empty() {
        return Err(format!("the table {} has no primary key", table.name).into());
    }
    let times = changed
        .map(|name| table.column(name))
        .transpose()?
        .map(|column| Times::new(&table.name, &column.name));
    let time = times.as_ref().map_or("0", |times| &times.column);
    let rows = store.open_topic(&table.name, TopicConfig::default())?;
    let compacted = TopicConfig::default().cleanup_policy(CleanupPolicy::COMPACT).index_keys(true);
    let positions = store.declare_topic("positions", compacted)?;
    // Because of the name, an earlier program that still copies this table cannot commit anything from now on.
    let producer =
        store.producer_with(ProducerConfig::default().producer_name(&format!("rows-of-{}", table.name)))?;
    let identity = identity(database, &table)?;
    let scope = format!("{} {time}, {}", rows.id().unwrap_or_default(), identity.join(", "));
    let mut copy =
        Copier { table: &table, identity, rows, positions, scope, producer, stored: &mut stored, count: 0 };

    if let Some(times) = &times {
        copy.compare(
            database,
            &Rows { time: "0", condition: format!("{time} IS NULL"), limit: None },
            false,
        )?;
        if let Some(newest) = times.newest(database)? {
            let saved = copy.saved_place(database, 0, &newest)?;
            copy.continue_at(
                database,
                &Rows { time, condition: format!("{time} <= ?"), limit: Some(newest) },
                saved,
            )?;
        }
        times.check_none_ahead(database)?;
    } else {
        let all = Rows { time, condition: "TRUE".to_owned(), limit: None };
        match highest_id(database, &table)? {
            Some(highest) => {
                let saved = copy.saved_place(database, 1, &Value::Integer(highest))?;
                copy.continue_at(database, &all, saved)?;
            }
            // Without AUTOINCREMENT, a new row can get the id of one that was deleted.
            None => copy.compare(database, &all, false)?,
        }
    }
    Ok(copy.count)
}

/// Returns the columns by which rows of the same time are sorted.
fn identity(database: &Connection, table: &Table) -> Result<Vec<String>> {
    let without_rowid = "SELECT max(wr OR type != 'table') FROM pragma_table_list(?1)";
    let has_rowid = !database.query_row(without_rowid, [&table.name], |row| row.get::<_, bool>(0))?;
    // A column can hide each of these names.
    let rowid = ["rowid", "_rowid_", "oid"].into_iter().find(|name| has_rowid && table.column(name).is_err());
    Ok(rowid
        .map_or_else(|| table.key.iter().map(|name| quoted(name)).collect(), |name| vec![name.to_owned()]))
}

/// Returns the highest id that the table has ever had, if it has AUTOINCREMENT.
fn highest_id(database: &Connection, table: &Table) -> Result<Option<i64>> {
    if !database.table_exists(None, "sqlite_sequence")? {
        return Ok(None);
    }
    let query = "SELECT max(seq) FROM sqlite_sequence WHERE name = ?1 COLLATE NOCASE";
    Ok(database.query_row(query, [&table.name], |row| row.get(0))?)
}

/// Some rows of the table, in the order of their places.
struct Rows<'t> {
    /// SQL for the first value of a place.
    time: &'t str,
    condition: String,
    /// The parameter of the condition.
    limit: Option<Value>,
}

struct Row {
    place: Place,
    key: String,
    value: String,
}

struct Copier<'c> {
    table: &'c Table,
    identity: Vec<String>,
    rows: Topic,
    positions: Topic,
    scope: String,
    producer: Producer,
    stored: &'c mut dyn FnMut(usize),
    count: usize,
}

impl Copier<'_> {
    /// Returns `None` if no position was saved for this topic and this order, or if its value at `index` is above the
    /// highest one of the table. Then the table was created again or restored, or its times have another form now.
    fn saved_place(&self, database: &Connection, index: usize, highest: &Value) -> Result<Option<Place>> {
        let positions = self.positions.partition(0)?.isolation_level(IsolationLevel::ReadCommitted);
        let Some(last) = positions.last_of(&self.table.name)? else { return Ok(None) };
        let record = last.record();
        let Some(place) = record.value() else { return Ok(None) };
        let place =
            serde_json::from_slice::<Vec<Json>>(place)?.into_iter().map(to_sql).collect::<Result<Place>>()?;
        let fits = match record.headers().iter().find(|header| header.key == SCOPE) {
            Some(scope) => scope.value == Some(self.scope.as_bytes()),
            // Earlier versions could pass rows without copying them, except in the order of rising ids.
            None => index == 1 && place.first() == Some(&Value::Integer(0)),
        };
        let is_in_table = fits
            && place.len() == 1 + self.identity.len()
            && database.query_row("SELECT ?1 <= ?2", [&place[index], highest], |row| row.get(0))?;
        Ok(if is_in_table { Some(place) } else { None })
    }

    fn continue_at(&mut self, database: &Connection, rows: &Rows<'_>, saved: Option<Place>) -> Result<()> {
        let Some(mut place) = saved else { return self.compare(database, rows, true) };
        loop {
            let batch = self.read(database, rows, Some(&place))?;
            let Some(last) = batch.last() else { return Ok(()) };
            place.clone_from(&last.place);
            self.store(&batch, Some(&place))?;
        }
    }

    /// Copies the rows that differ from the last records of their keys. With `saves`, the position is the last row then.
    fn compare(&mut self, database: &Connection, rows: &Rows<'_>, saves: bool) -> Result<()> {
        let mut batch = self.read(database, rows, None)?;
        if batch.is_empty() {
            return Ok(());
        }
        let hasher = RandomState::new();
        let known = self.last_records(&hasher)?;
        while let Some(last) = batch.last() {
            let place = last.place.clone();
            let next = self.read(database, rows, Some(&place))?;
            batch.retain(|row| {
                let hash = hasher.hash_one(row.value.as_bytes());
                !known.get(&row.key).is_some_and(|known| known.contains(&hash))
            });
            // Rows after an earlier place may be in the topic already, so only the last place can be a position.
            let position = if saves && next.is_empty() { Some(&place) } else { None };
            self.store(&batch, position)?;
            batch = next;
        }
        Ok(())
    }

    /// Returns the hash of the last value of each key in the topic. Several rows can have a key with NULL, so all values of
    /// such a key count.
    fn last_records(&self, hasher: &RandomState) -> Result<HashMap<String, Vec<u64>>> {
        let mut known = HashMap::<String, Vec<u64>>::new();
        for number in 0..self.rows.partitions() as i32 {
            let partition = self.rows.partition(number)?.isolation_level(IsolationLevel::ReadCommitted);
            for records in partition.scan(partition.try_log_start_offset()?) {
                for record in &records? {
                    let Some(value) = record.value() else {
                        known.remove(&*String::from_utf8_lossy(record.key().unwrap_or_default()));
                        continue;
                    };
                    // The key is taken from the value, because earlier versions used only its first column.
                    let Ok(row) = serde_json::from_slice::<Map<String, Json>>(value) else { continue };
                    let hashes = known.entry(self.table.key_of(&row)).or_default();
                    if !self.table.key.iter().any(|column| row.get(column).is_some_and(Json::is_null)) {
                        hashes.clear();
                    }
                    hashes.push(hasher.hash_one(value));
                }
            }
        }
        Ok(known)
    }

    /// Returns the next rows after a place.
    fn read(&self, database: &Connection, rows: &Rows<'_>, after: Option<&Place>) -> Result<Vec<Row>> {
        let (Rows { time, condition, limit }, identity) = (rows, self.identity.join(", "));
        // SQLite would take the constant for the number of a column, and would use no index.
        let (order, skipped) =
            if *time == "0" { (identity.clone(), 1) } else { (format!("{time}, {identity}"), 0) };
        let after = after.map_or(&[][..], |place| &place[skipped..]);
        let mut query =
            format!("SELECT {time}, {identity}, * FROM {} WHERE {condition}", quoted(&self.table.name));
        if !after.is_empty() {
            query += &format!(" AND ({order}) > ({})", vec!["?"; after.len()].join(", "));
        }
        let mut query = database.prepare(&format!("{query} ORDER BY {order} LIMIT {BATCH}"))?;
        let width = 1 + self.identity.len();
        let columns: Vec<String> = query.column_names().skip(width).map(str::to_owned).collect();
        let mut found = query.query(params_from_iter(limit.iter().chain(after)))?;
        let mut batch = Vec::new();
        while let Some(row) = found.next()? {
            let mut fields = Map::new();
            for (index, column) in (width..).zip(&columns) {
                let value =
                    to_json(row.get_ref(index)?).map_err(|why| format!("the column {column}: {why}"))?;
                fields.insert(column.clone(), value);
            }
            let place = (0..width).map(|index| row.get(index)).collect::<rusqlite::Result<_>>()?;
            batch.push(Row {
                place,
                key: self.table.key_of(&fields),
                value: Json::Object(fields).to_string(),
            });
        }
        Ok(batch)
    }

    /// Stores rows and the position after them in one transaction. Without a position, the saved one is deleted, because
    /// these rows may come after it.
    fn store(&mut self, batch: &[Row], place: Option<&Place>) -> Result<()> {
        if batch.is_empty() && place.is_none() {
            return Ok(());
        }
        let transaction = self.producer.begin()?;
        for row in batch {
            transaction.send(Record::to(&self.rows).key(&row.key).value(&row.value))?;
        }
        let place =
            place.map(|place| place.iter().map(|value| to_json(value.into())).collect::<Result<Json>>());
        let place = place.transpose()?.map(|place| place.to_string());
        let scope = [Header { key: SCOPE, value: Some(self.scope.as_bytes()) }];
        let position = Record::to(&self.positions).key(&self.table.name).headers(&scope);
        transaction.send(place.as_ref().map_or(position, |place| position.value(place)))?;
        transaction.commit()?;
        if !batch.is_empty() {
            self.count += batch.len();
            (self.stored)(batch.len());
        }
        Ok(())
    }
}
