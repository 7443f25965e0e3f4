//! The column with the time of a row's last change, and up to which of its values rows can be copied.

use std::thread;
use std::time::{Duration, SystemTime};

use rusqlite::types::Value;
use rusqlite::{Connection, OptionalExtension, TransactionBehavior};

use crate::Result;
use crate::table::quoted;

/// How far a time may be ahead of the clock, for example because it was rounded up.
const AHEAD_MS: i64 = 1_000;
/// Numbers from here on are milliseconds since 1970, which is a day in 1973. As seconds it would be the year 5138.
const FIRST_MS: i64 = 100_000_000_000;

pub(crate) struct Times {
    table: String,
    pub(crate) column: String,
}

impl Times {
    pub(crate) fn new(table: &str, column: &str) -> Times {
        Times { table: quoted(table), column: quoted(column) }
    }

    /// Returns SQL for a time in milliseconds since 1970. A counter is a time long ago.
    fn in_ms(time: &str) -> String {
        format!(
            "CAST(CASE WHEN typeof({time}) IN ('text', 'blob') OR (typeof({time}) = 'real' AND {time} BETWEEN 2.4e6 AND 2.5e6) \
             THEN unixepoch({time}, 'subsec') * 1000 WHEN {time} < {FIRST_MS} THEN {time} * 1000 ELSE {time} END AS INTEGER)"
        )
    }

    fn first(
        &self,
        database: &Connection,
        condition: &str,
        value: &Value,
    ) -> Result<Option<(Value, Option<i64>)>> {
        let Times { table, column } = self;
        let query = format!(
            "SELECT {column}, {} FROM {table} WHERE {column} NOT NULL AND ({condition}) ORDER BY {column} DESC LIMIT 1",
            Times::in_ms(column)
        );
        Ok(database.query_row(&query, [value], |row| Ok((row.get(0)?, row.get(1)?))).optional()?)
    }

    /// Returns the newest time in the table that is not in the future, once no more rows can get it.
    pub(crate) fn newest(&self, database: &mut Connection) -> Result<Option<Value>> {
        let column = &self.column;
        let limit = Value::Integer(now_ms()? + AHEAD_MS);
        let in_ms = Times::in_ms(column);
        let Some((newest, ms)) = self.first(database, &format!("({in_ms} > ?1) IS NOT TRUE"), &limit)? else {
            return Ok(None);
        };
        // Rows are found in the order of the values, and texts are in the order of time only if they have one form.
        let odd = format!(
            "typeof({column}) != 'text' OR substr({column}, 11, 1) != substr(?1, 11, 1) \
             OR strftime('%H:%M', {column}) IS NOT substr({column}, 12, 5)"
        );
        if matches!(newest, Value::Text(_) | Value::Blob(_))
            && let Some((odd, _)) = self.first(database, &odd, &newest)?
        {
            return Err(self
                .refusal(&odd, "all times must be numbers, or all texts like 2024-01-31 12:00:00, in UTC"));
        }
        let ms = ms.ok_or_else(|| self.refusal(&newest, "this is not a time"))?;
        let has_milliseconds = matches!(newest, Value::Integer(FIRST_MS..));
        let over = if has_milliseconds { ms + 1 } else { (ms.div_euclid(1_000) + 1).saturating_mul(1_000) };
        while let Ok(rest @ 1..) = u64::try_from(over.saturating_sub(now_ms()?)) {
            thread::sleep(Duration::from_millis(rest));
        }
        // SQLite has one write lock. When this gets it, every change that has taken its time earlier is committed.
        drop(database.transaction_with_behavior(TransactionBehavior::Immediate)?);
        Ok(Some(newest))
    }

    /// Returns an error if a row cannot be copied yet, because its time is in the future.
    pub(crate) fn check_none_ahead(&self, database: &Connection) -> Result<()> {
        // The newest time is read before the clock.
        match self.first(database, "?1", &Value::Integer(1))? {
            Some((time, Some(ms))) if ms > now_ms()? + AHEAD_MS => Err(self.refusal(
                &time,
                "this is in the future, so its row was not copied. Times must be in UTC, and no finer than milliseconds",
            )),
            _ => Ok(()),
        }
    }

    fn refusal(&self, time: &Value, why: &str) -> Box<dyn std::error::Error + Send + Sync> {
        let time = crate::table::to_json(time.into()).unwrap_or_default();
        format!("the column {} of {} has {time}: {why}", self.column, self.table).into()
    }
}

fn now_ms() -> Result<i64> {
    Ok(SystemTime::UNIX_EPOCH.elapsed()?.as_millis().try_into()?)
}
