//! Reads the times of rows.

use jiff::Timestamp;
use jiff::civil::DateTime;
use jiff::tz::TimeZone;

use crate::output::short;

/// The first of January 2400. A later time comes from a number in another unit, such as microseconds.
const FUTURE_MS: i64 = 13_569_465_600_000;

/// The column with the times of a table.
pub(super) struct TimeColumn {
    name: String,
    /// A direct-mapped cache of recently parsed texts and their times. In most files many rows have the same time.
    cache: [(String, i64); 16],
}

impl TimeColumn {
    pub(super) fn new(name: String) -> TimeColumn {
        TimeColumn { name, cache: Default::default() }
    }

    /// Returns the time in `field`, in milliseconds since 1970, or `None` if the table has no time column.
    pub(super) fn read(&mut self, field: Option<&str>) -> Result<Option<i64>, String> {
        let Some(text) = field else { return Ok(None) };
        // Many rows have the same time, so parsed texts are cached in 16 slots. The sum of a text's bytes selects its
        // slot, which therefore always exists.
        let slot = text.bytes().fold(0_u8, u8::wrapping_add) % 16;
        let Some((cached_text, time_ms)) = self.cache.get_mut(usize::from(slot)) else { return Ok(None) };
        // An empty text would match an unused slot, so it is always parsed.
        if cached_text.as_str() != text || text.is_empty() {
            *time_ms = time_of(&self.name, text)?;
            text.clone_into(cached_text);
        }
        Ok(Some(*time_ms))
    }
}

/// Parses the time `text` into milliseconds since 1970, and checks that it is plausible. `column` is named in errors. A
/// time without an offset is in the user's time zone.
pub(super) fn time_of(column: &str, text: &str) -> Result<i64, String> {
    match parse_time(text) {
        Some(FUTURE_MS..) if text.trim().parse::<i64>().is_ok() => Err(format!(
            "{column} {:?} would be after the year 2400; a number must be seconds or milliseconds since 1970",
            short(text)
        )),
        Some(ms @ 0..) => Ok(ms),
        Some(_) => {
            Err(format!("{column} {:?} is before 1970, and no record can have such a time", short(text)))
        }
        None => Err(format!(
            "{column} {:?} is not a time; write 2013-02-04T10:00:00Z, \"2013-02-04 10:00\", or seconds since 1970",
            short(text)
        )),
    }
}

/// Parses a time in any common form, and returns it in milliseconds since 1970. A number counts as seconds if
/// the result is before the year 5138, and otherwise as milliseconds.
fn parse_time(text: &str) -> Option<i64> {
    const SECONDS_BELOW: i64 = 100_000_000_000;
    let text = text.trim();
    if let Ok(time) = text.parse::<Timestamp>() {
        return Some(time.as_millisecond());
    }
    if let Ok(time) = text.parse::<DateTime>() {
        return Some(TimeZone::system().to_timestamp(time).ok()?.as_millisecond());
    }
    let number: i64 = text.parse().ok()?;
    Some(if number < SECONDS_BELOW { number.saturating_mul(1_000) } else { number })
}
