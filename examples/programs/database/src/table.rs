//! The columns and the key of a table, and its values as JSON.

use rusqlite::Connection;
use rusqlite::types::{Value, ValueRef};
use serde_json::{Map, Value as Json};

use crate::Result;

pub(crate) struct Table {
    pub(crate) name: String,
    columns: Vec<Column>,
    /// The columns of the primary key, in its order.
    pub(crate) key: Vec<String>,
}

pub(crate) struct Column {
    pub(crate) name: String,
    pub(crate) is_generated: bool,
}

impl Table {
    pub(crate) fn describe(database: &Connection, name: &str) -> Result<Table> {
        let mut query = database.prepare("SELECT name, hidden > 1, pk FROM pragma_table_xinfo(?1)")?;
        let mut found = query.query([name])?;
        let mut columns = Vec::new();
        let mut key = Vec::<(i64, String)>::new();
        while let Some(row) = found.next()? {
            columns.push(Column { name: row.get(0)?, is_generated: row.get(1)? });
            key.push((row.get(2)?, row.get(0)?));
        }
        if columns.is_empty() {
            return Err(format!("the database has no table {name}").into());
        }
        key.sort();
        let key = key.into_iter().filter(|(number, _)| *number > 0).map(|(_, name)| name).collect();
        Ok(Table { name: name.to_owned(), columns, key })
    }

    /// SQLite itself takes a quoted name that is no column for a text.
    pub(crate) fn column(&self, name: &str) -> Result<&Column> {
        self.columns.iter().find(|column| column.name.eq_ignore_ascii_case(name)).ok_or_else(|| {
            let names: Vec<&str> = self.columns.iter().map(|column| column.name.as_str()).collect();
            format!("the table {} has no column {name}, only {}", self.name, names.join(", ")).into()
        })
    }

    /// Returns the key of the record of a row.
    pub(crate) fn key_of(&self, row: &Map<String, Json>) -> String {
        let values: Vec<Json> =
            self.key.iter().map(|column| row.get(column).cloned().unwrap_or_default()).collect();
        match &values[..] {
            [Json::String(text)] => text.clone(),
            [value] => value.to_string(),
            _ => Json::Array(values).to_string(),
        }
    }
}

pub(crate) fn to_json(value: ValueRef<'_>) -> Result<Json> {
    Ok(match value {
        ValueRef::Null => Json::Null,
        ValueRef::Integer(number) => number.into(),
        ValueRef::Real(number) if number.is_finite() => number.into(),
        ValueRef::Real(_) => return Err("JSON has no infinite numbers".into()),
        ValueRef::Text(text) => str::from_utf8(text)?.into(),
        ValueRef::Blob(bytes) => bytes.into(),
    })
}

pub(crate) fn to_sql(value: Json) -> Result<Value> {
    Ok(match value {
        Json::Null => Value::Null,
        Json::Bool(value) => Value::Integer(value.into()),
        Json::Number(number) => match number.as_i64() {
            Some(number) => Value::Integer(number),
            None => Value::Real(number.as_f64().ok_or("the number is too large")?),
        },
        Json::String(text) => Value::Text(text),
        Json::Array(_) => Value::Blob(serde_json::from_value(value)?),
        Json::Object(_) => return Err("a column cannot hold an object".into()),
    })
}

pub(crate) fn quoted(name: &str) -> String {
    format!("\"{}\"", name.replace('"', "\"\""))
}

/// Returns the names for a query, separated by commas.
pub(crate) fn listed<'n>(names: impl IntoIterator<Item = &'n String>) -> String {
    names.into_iter().map(|name| quoted(name)).collect::<Vec<_>>().join(", ")
}
