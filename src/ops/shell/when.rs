//! Parses and prints times and offsets. Times without a UTC offset are in the user's time zone (`TZ`).

use std::str::FromStr;
use std::time::Duration;

use jiff::civil::DateTime;
use jiff::tz::TimeZone;
use jiff::{Span, Timestamp, ZonedDateTime};

use crate::base::sys::HAS_WINDOWS_RULES;

const WITH_OFFSET: &str = "write the time with its offset from UTC, such as 2026-01-02T15:04+01:00";

/// A position in a log: an offset, or a time in milliseconds since 1970.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Point {
    Offset(i64),
    Time(i64),
}

impl FromStr for Point {
    type Err = String;

    fn from_str(text: &str) -> Result<Self, String> {
        let text = text.trim();
        if !text.is_empty() && text.bytes().all(|byte| byte.is_ascii_digit()) {
            return text.parse().map(Point::Offset).map_err(|_| "the offset is too large".to_owned());
        }
        time(text, Timestamp::now(), &local_zone()?).map(Point::Time)
    }
}

impl Point {
    /// Returns an error if this is an offset beyond `end` that can also be read as a time, because the user probably
    /// meant the time.
    pub fn check(self, topic: &str, end: i64) -> Result<(), String> {
        let Point::Offset(number) = self else { return Ok(()) };
        match as_time(number) {
            Some(time) if number > end => Err(format!(
                "{number} can be an offset or a time, and {topic} ends at offset {end}; write the time as {time}, or an \
                 offset of at most {end}. A day is written like 2026-01-02"
            )),
            _ => Ok(()),
        }
    }
}

/// If `number` can be read as a time, returns that time in the notation that the command accepts. The number can be a
/// date and time without separators, from a bare year down to nanoseconds, or a Unix time of the years 2001 to 2036 in
/// seconds or a smaller unit.
fn as_time(number: i64) -> Option<String> {
    let digits = number.to_string();
    // A Unix time in seconds, milliseconds, microseconds or nanoseconds has this many digits, and the first ten are the
    // seconds. If the digits are also a date, that reading wins.
    if let 10 | 13 | 16 | 19 = digits.len()
        && let Ok(seconds @ 1_000_000_001..2_100_000_000) = digits[..10].parse()
        && as_date(&digits).is_none()
    {
        return Timestamp::from_second(seconds).ok().map(|time| time.to_string());
    }
    as_date(&digits).map(|time| time.to_string())
}

/// Parses digits of the form `YYYY[MM[DD[hh[mm[ss]]]]]`, with a year from 1970 to 2099. Further digits are ignored.
pub fn as_date(digits: &str) -> Option<DateTime> {
    let two_digits = |at: usize, default: i8| match digits.get(at..at + 2) {
        Some(two_digits) => two_digits.parse().ok(),
        None => Some(default),
    };
    let year = digits.get(..4)?.parse().ok().filter(|year| (1970..2100).contains(year))?;
    // Each field has two digits, except for a fraction after the seconds.
    let has_whole_fields = digits.len() > 14 || digits.len().is_multiple_of(2);
    if !has_whole_fields {
        return None;
    }
    DateTime::new(
        year,
        two_digits(4, 1)?,
        two_digits(6, 1)?,
        two_digits(8, 0)?,
        two_digits(10, 0)?,
        two_digits(12, 0)?,
        0,
    )
    .ok()
}

/// Returns the user's time zone. Each command calls this first, so that none reads or prints times in another zone.
pub fn local_zone() -> Result<TimeZone, String> {
    let zone = TimeZone::try_system().ok().filter(|zone| !zone.is_unknown());
    let unknown = match (zone, std::env::var_os("TZ")) {
        (Some(zone), _) => return Ok(zone),
        // Unix defines that a system without a configured zone is in UTC.
        (None, None) if !HAS_WINDOWS_RULES => return Ok(TimeZone::UTC),
        (None, None) => "of the system".to_owned(),
        (None, Some(name)) => format!("{name:?} in TZ"),
    };
    Err(format!("the time zone {unknown} is not known; set TZ to a name such as Europe/Berlin or UTC"))
}

/// Returns whether a dash follows the hour, as in `2026-03-14 10-15`. ISO 8601 takes the minutes of such a clock for an
/// offset from UTC.
pub fn has_dashed_clock(text: &str) -> bool {
    let clock = text.split_once([' ', 'T', 't']).map(|(_date, clock)| clock.as_bytes());
    matches!(clock, Some([_, _, b'-', minutes @ ..]) if !minutes.contains(&b':'))
}

/// Returns whether the text has the form of a date and time, even if that is ambiguous or does not exist in the time
/// zone.
pub fn is_date(text: &str) -> bool {
    text.trim().parse::<DateTime>().is_ok()
}

/// Parses a time, or a duration before `now` such as `-2h` or `2h ago`, and returns it in milliseconds since 1970.
/// `zone` is the user's time zone. The error is a message for the user.
pub fn time(text: &str, now: Timestamp, zone: &TimeZone) -> Result<i64, String> {
    if has_dashed_clock(text) {
        return Err("write the clock with colons, such as \"2026-01-02 15:04\"".to_owned());
    }
    // A time with the name of its zone in brackets, such as `2026-01-02T15:04[Europe/Berlin]`.
    if let Some((_, name)) = text.strip_suffix(']').and_then(|text| text.split_once('[')) {
        let time = text.parse::<ZonedDateTime>().map_err(|error| format!("{error}; {WITH_OFFSET}"))?;
        return match text.parse::<Timestamp>() {
            // Only a text with a UTC offset parses as a `Timestamp`, and the offset makes it unambiguous.
            Ok(_) => Ok(time.timestamp().as_millisecond()),
            // Without an offset, `time` is a guess if the clocks change at that time. So the date and time are parsed
            // again as they were written, and `in_zone` refuses them in that case.
            Err(_) => in_zone(text.parse().unwrap_or(time.datetime()), time.time_zone(), name),
        };
    }
    // A time with a UTC offset.
    if let Ok(time) = text.parse::<Timestamp>() {
        return Ok(time.as_millisecond());
    }
    // A date, or a date and time, in the user's zone.
    if let Ok(time) = text.parse::<DateTime>() {
        return in_zone(time, zone, "the local time zone");
    }
    // A duration before now.
    if text.starts_with('-') || text.ends_with("ago") {
        // Both `-2h` and `2h ago` parse as a negative span, so it is added.
        let before = text.parse::<Span>().map_err(|error| error.to_string())?;
        // The zone determines the length of calendar units such as days.
        let now = ZonedDateTime::new(now, zone.clone());
        let time = now.checked_add(before).map_err(|error| error.to_string())?;
        return Ok(time.timestamp().as_millisecond());
    }
    Err("this is neither an offset nor a time; write 1200, 2026-01-02, \"2026-01-02 15:04\", \
         2026-01-02T15:04:00Z or -2h"
        .to_owned())
}

/// Converts a local time in `zone` to milliseconds since 1970. Refuses a time that a clock change makes ambiguous or
/// skips.
fn in_zone(time: DateTime, zone: &TimeZone, name: &str) -> Result<i64, String> {
    let why = || {
        format!("in {name} this time occurs twice or not at all, because the clocks change; {WITH_OFFSET}")
    };
    zone.to_ambiguous_timestamp(time).unambiguous().map(|time| time.as_millisecond()).map_err(|_| why())
}

/// Parses a duration with a unit, such as `10s` or `7d`.
pub fn duration(text: &str) -> Result<Duration, String> {
    let day = jiff::SpanRelativeTo::days_are_24_hours();
    let duration = text.parse::<Span>().ok().and_then(|span| span.to_duration(day).ok()?.try_into().ok());
    duration.ok_or_else(|| {
        "write a duration with its unit, such as 10s, 2m (minutes) or 180d, and months in days".to_owned()
    })
}

pub fn now_ms() -> i64 {
    Timestamp::now().as_millisecond()
}

/// Formats milliseconds since 1970 as dates in a time zone.
#[derive(Debug)]
pub struct Times(pub TimeZone);

impl Times {
    /// Uses the user's time zone, which the command has checked with [`local_zone`].
    pub fn local() -> Self {
        Times(TimeZone::system())
    }

    pub fn zone(&self) -> &TimeZone {
        &self.0
    }

    /// Formats a time, such as `2026-01-02 15:04:05.678`. The timestamp of a record can be any number, so one
    /// that is not a date is printed as a number.
    pub fn show(&self, ms: i64) -> String {
        match Timestamp::from_millisecond(ms) {
            Ok(time) if ms != -1 => self.0.to_datetime(time).strftime("%Y-%m-%d %H:%M:%S%.3f").to_string(),
            _ => ms.to_string(),
        }
    }

    /// Like `show`, without milliseconds.
    pub fn show_seconds(&self, ms: i64) -> String {
        let mut text = self.show(ms);
        if let Some(point) = text.find('.') {
            text.truncate(point);
        }
        text
    }
}
