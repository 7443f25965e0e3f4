//! Reads the times of rows. A text that can mean two instants is refused with both, and `--time-format` decides.
//!
//! The private functions return errors that continue a sentence about the text, such as "is not a time".

use std::ops::Range;

use jiff::Timestamp;
use jiff::civil::DateTime;
use jiff::fmt::strtime::BrokenDownTime;
use jiff::tz::TimeZone;

use super::{Reading, dates};
use crate::output::short;
use crate::when;

/// The first of January 2400. A later time comes from a number in another unit.
const FUTURE_MS: i64 = 13_569_465_600_000;
/// As seconds these end in 1973. More often they are years, the days of a spreadsheet, or dates without separators.
const DOUBTFUL_SECONDS: Range<i64> = 1_000..100_000_000;
/// The seconds of the years 2001 to 2036. In these, the number of digits tells the unit.
const PRESENT_SECONDS: Range<i64> = 1_000_000_000..2_100_000_000;
/// The days from 1970 to 2099, as spreadsheets count them.
const SPREADSHEET_DAYS: Range<i64> = 25_569..73_051;
/// The digits of a day without separators, which ISO 8601 allows.
const DAY_DIGITS: usize = 8;
/// The digits of milliseconds since the year 2001. No date has as many.
const MILLISECOND_DIGITS: usize = 13;

/// Checks the value of `--time-format`.
pub(crate) fn time_format(text: &str) -> Result<String, &'static str> {
    let is_format = matches!(text, "seconds" | "milliseconds") || text.contains('%');
    is_format
        .then(|| text.to_owned())
        .ok_or("write seconds, milliseconds, or a pattern such as '%d/%m/%Y %H:%M'")
}

/// The column or the JSON field with the times.
pub(super) struct TimeColumn {
    name: String,
    format: Option<String>,
    /// The zone of times without an offset.
    zone: TimeZone,
    /// A direct-mapped cache of recently parsed texts and their times. In most files many rows have the same time.
    cache: [(String, i64); 16],
}

impl TimeColumn {
    pub(super) fn new(reading: &Reading) -> TimeColumn {
        TimeColumn {
            name: reading.time.clone().unwrap_or_default(),
            format: reading.time_format.clone(),
            zone: when::Times::local().0,
            cache: Default::default(),
        }
    }

    /// Returns the time in `field`, in milliseconds since 1970, or `None` if the table has no time column.
    pub(super) fn read(&mut self, field: Option<&str>) -> Result<Option<i64>, String> {
        let Some(text) = field else { return Ok(None) };
        let slot = usize::from(text.bytes().fold(0_u8, u8::wrapping_add)) % self.cache.len();
        // An empty text would match an unused slot, so it is always parsed.
        if self.cache[slot].0 != text || text.is_empty() {
            self.cache[slot].1 = self.time_of(text)?;
            text.clone_into(&mut self.cache[slot].0);
        }
        Ok(Some(self.cache[slot].1))
    }

    /// Like [`TimeColumn::read`], without the cache.
    fn time_of(&self, text: &str) -> Result<i64, String> {
        let why = match self.parse(text.trim()) {
            Ok(ms @ 0..) => return Ok(ms),
            Ok(_) => "is before 1970, and no record can have such a time".to_owned(),
            Err(why) => why,
        };
        Err(format!("{} {:?} {why}", self.name, short(text)))
    }

    fn parse(&self, text: &str) -> Result<i64, String> {
        match (self.format.as_deref(), Number::of(text)) {
            (None, Some(number)) => self.number(&number),
            (None, None) => self.date(text),
            (Some("seconds"), Some(number)) => before_2400(number.seconds_as_ms()),
            (Some("milliseconds"), Some(number)) => before_2400(number.whole),
            (Some(unit @ ("seconds" | "milliseconds")), None) => Err(format!("is not a number of {unit}")),
            (Some(pattern), _) => self.by_pattern(pattern, text),
        }
    }

    fn date(&self, text: &str) -> Result<i64, String> {
        if dates::is_time_slot(text) {
            return Err(
                "ends with a second clock, or with an offset from UTC that looks like one; keep only the \
                        first clock, or add --time-format with a form that ends with %:z"
                    .to_owned(),
            );
        }
        let may_be_iso = !when::has_dashed_clock(text);
        if may_be_iso && let Ok(time) = text.parse::<Timestamp>() {
            return Ok(time.as_millisecond());
        }
        // A `DateTime` would ignore the name of a zone in brackets.
        if matches!(text.as_bytes(), [.., b']']) && when::is_date(text) {
            let time = when::time(text, Timestamp::UNIX_EPOCH, &self.zone);
            return time.map_err(|why| format!("is refused: {why}"));
        }
        if may_be_iso && let Ok(time) = text.parse::<DateTime>() {
            return self.in_zone(time, None);
        }
        let (time, zone) = dates::parse(text)?;
        self.in_zone(time, zone.as_ref())
    }

    /// Reads digits as a date without separators, or as a time since 1970 in the unit that their number suggests.
    fn number(&self, number: &Number<'_>) -> Result<i64, String> {
        let Number { digits, whole, fraction } = *number;
        if digits.starts_with('-') {
            return Ok(number.seconds_as_ms());
        }
        if digits.len() == MILLISECOND_DIGITS {
            return before_2400(whole);
        }
        let is_present = |per_second: i64| PRESENT_SECONDS.contains(&(whole / per_second));
        let as_date = if digits.len() == DAY_DIGITS { digits.parse().ok() } else { when::as_date(digits) };
        let (ms, unit) = match (digits.len(), as_date) {
            (DAY_DIGITS, Some(day)) => return before_2400(self.whole_date(day, number)?),
            (14, Some(time)) => return Ok(self.in_zone(time, None)? + thousandths(fraction)),
            (17, Some(time)) => return Ok(self.whole_date(time, number)? + thousandths(&digits[14..])),
            (16, None) if is_present(1_000_000) => return Ok(whole / 1_000),
            (19, None) if is_present(1_000_000_000) => return Ok(whole / 1_000_000),
            (..=11, _) => (before_2400(number.seconds_as_ms())?, "seconds"),
            _ => (before_2400(whole)?, "milliseconds"),
        };
        match other_reading(number, as_date) {
            None => Ok(ms),
            Some((other, advice)) => Err(format!(
                "can be {other}, or {unit} since 1970 ({}); {advice}, or add --time-format {unit}",
                Timestamp::from_millisecond(ms).unwrap_or_default()
            )),
        }
    }

    /// Converts the date in the digits of `number`, which no fraction may follow.
    fn whole_date(&self, time: DateTime, number: &Number<'_>) -> Result<i64, String> {
        if number.fraction.bytes().all(|digit| digit == b'0') {
            self.in_zone(time, None)
        } else {
            Err(dates::not_a_time())
        }
    }

    fn by_pattern(&self, pattern: &str, text: &str) -> Result<i64, String> {
        let misfit = |error: jiff::Error| format!("does not fit --time-format {pattern:?}: {error}");
        let mut parsed = BrokenDownTime::parse(pattern, text).map_err(misfit)?;
        // A year or a month stands for its first day.
        let has_week =
            parsed.iso_week().or(parsed.monday_based_week()).or(parsed.sunday_based_week()).is_some();
        if !has_week && parsed.day().is_none() && parsed.to_date().is_err() && parsed.timestamp().is_none() {
            parsed.set_month(parsed.month().or(Some(1))).map_err(misfit)?;
            parsed.set_day(Some(1)).map_err(misfit)?;
        }
        // The timestamp of `%s` lacks the fraction that follows it.
        if let Some(time) = parsed.timestamp() {
            let fraction_ms = i64::from(parsed.subsec_nanosecond().unwrap_or(0) / 1_000_000);
            return Ok(time.as_second() * 1_000 + fraction_ms);
        }
        if parsed.offset().is_some() {
            return Ok(parsed.to_timestamp().map_err(misfit)?.as_millisecond());
        }
        let zone = parsed.iana_time_zone().map(TimeZone::get).transpose().map_err(misfit)?;
        let has_literal_utc = pattern.contains("UTC") || pattern.contains("GMT") || pattern.ends_with('Z');
        let zone = if has_literal_utc { Some(TimeZone::UTC) } else { zone };
        self.in_zone(parsed.to_datetime().map_err(misfit)?, zone.as_ref())
    }

    /// Converts a time in the zone that its text names, or else in the user's.
    fn in_zone(&self, time: DateTime, named: Option<&TimeZone>) -> Result<i64, String> {
        let instants = named.unwrap_or(&self.zone).to_ambiguous_timestamp(time);
        if instants.is_ambiguous() {
            return Err(
                "occurs twice or not at all in its time zone, because the clocks change; write it with its \
                        offset, such as +01:00, or set TZ=UTC if the times are in UTC"
                    .to_owned(),
            );
        }
        instants.unambiguous().map(|time| time.as_millisecond()).map_err(|_| dates::not_a_time())
    }
}

/// A decimal number, with a point or a comma before its fraction.
struct Number<'t> {
    /// The text before the fraction.
    digits: &'t str,
    whole: i64,
    fraction: &'t str,
}

impl<'t> Number<'t> {
    fn of(text: &'t str) -> Option<Number<'t>> {
        // ISO 8601 is the most common form, and this keeps it from being scanned twice.
        if matches!(text.as_bytes(), [_, _, _, _, b'-', ..]) {
            return None;
        }
        if let Ok(whole) = text.parse() {
            return Some(Number { digits: text, whole, fraction: "" });
        }
        let (digits, fraction) = text.split_once(['.', ','])?;
        if !fraction.bytes().all(|byte| byte.is_ascii_digit()) {
            return None;
        }
        Some(Number { digits, whole: digits.parse().ok()?, fraction })
    }

    fn seconds_as_ms(&self) -> i64 {
        let fraction_ms = thousandths(self.fraction);
        let signed_ms = if self.digits.starts_with('-') { -fraction_ms } else { fraction_ms };
        self.whole.saturating_mul(1_000).saturating_add(signed_ms)
    }
}

fn thousandths(fraction: &str) -> i64 {
    fraction.bytes().zip([100, 10, 1]).map(|(digit, worth)| i64::from(digit - b'0') * worth).sum()
}

fn before_2400(ms: i64) -> Result<i64, String> {
    if ms < FUTURE_MS {
        return Ok(ms);
    }
    Err("would be after the year 2400; --time-format says whether a number is seconds or milliseconds since 1970, or a \
         date"
        .to_owned())
}

/// Returns what a number can be besides a time since 1970, and how the user says so. `as_date` is the date in its
/// digits, if they begin with a year.
fn other_reading(number: &Number<'_>, as_date: Option<DateTime>) -> Option<(String, String)> {
    const WITH_CENTURY: &str = "%Y%m%d%H%M";
    const WITHOUT_CENTURY: &str = "%y%m%d%H%M%S";
    const WITH_YEAR_LAST: [&str; 2] = ["%d%m%Y%H%M", "%m%d%Y%H%M"];
    let Number { digits, whole, fraction } = *number;
    let by_pattern =
        |time: DateTime, pattern: &str| Some((time.to_string(), format!("add --time-format {pattern}")));
    // Each field has as many characters in a pattern as it has digits, but for the century.
    if let Some(time) = as_date {
        return by_pattern(time, WITH_CENTURY.get(..digits.len() - 2)?);
    }
    let may_lack_century = digits.len() == 12 || (digits.len() == 10 && whole >= PRESENT_SECONDS.end);
    if may_lack_century && let Ok(time) = DateTime::strptime(&WITHOUT_CENTURY[..digits.len()], digits) {
        return by_pattern(time, &WITHOUT_CENTURY[..digits.len()]);
    }
    let with_year_last = |pattern: &'static str| {
        let time =
            DateTime::strptime(pattern, digits).ok().filter(|time| (1970..2100).contains(&time.year()))?;
        by_pattern(time, pattern)
    };
    if digits.len() == 12
        && let Some(reading) = WITH_YEAR_LAST.into_iter().find_map(with_year_last)
    {
        return Some(reading);
    }
    // Such as the clocks 0930 and 9.30.
    let is_padded = digits.starts_with('0') && whole > 0;
    let is_short_decimal = whole < DOUBTFUL_SECONDS.start && !fraction.is_empty();
    let (other, advice) = if SPREADSHEET_DAYS.contains(&whole) {
        ("a day as spreadsheets count them", "format the column as a date before you save it")
    } else if DOUBTFUL_SECONDS.contains(&whole) || is_padded || is_short_decimal {
        ("a date or a time of day", "name its form with --time-format, such as %d%m%Y")
    } else if digits.len() == 11 {
        ("milliseconds in 1970", "add --time-format milliseconds")
    } else {
        return None;
    };
    Some((other.to_owned(), advice.to_owned()))
}

#[cfg(test)]
mod tests {
    use super::*;

    /// 2026-03-14 09:30 UTC, which is 10:30 in the zone of [`read`].
    const MS: i64 = 1_773_480_600_000;

    fn read(text: &str, format: Option<&str>) -> Result<i64, String> {
        let zone = TimeZone::posix("CET-1CEST,M3.5.0,M10.5.0/3").unwrap();
        let format = format.map(str::to_owned);
        TimeColumn { name: "at".to_owned(), format, zone, cache: Default::default() }.time_of(text)
    }

    #[test]
    fn a_time_that_can_mean_only_one_instant_is_read() {
        let whole = "2026-03-14 09:30:00 UTC|2026-03-14 10:30:00 +0100|2026-03-14 04:30 -05:00|2026/03/14 10:30:00|\
            2026-03-14 10:30:00 +0100 CET|2026-03-14 11:30:00 +02|2026.3.14 10:30|Sat, 14 Mar 2026 09:30:00 GMT|\
            Sat Mar 14 09:30:00 UTC 2026|Sat Mar 14 10:30:00 2026|Sat Mar 14 2026 10:30:00 GMT+0100 (Mitteleuropa)|\
            14/Mar/2026:09:30:00 +0000|14.03.2026 10:30|3/14/2026 10:30:00 AM|3/14/2026 9:30\u{202f}PM +12:00|\
            Saturday, March 14, 2026 10:30 am|14-MAR-2026 10:30|2026-03-14T18:30[+09:00]|20260314103000|\
            2026-03-14 10-30|2026-03-14_10-30-00|2026-03-14T09-30-00Z|14.3.2026 10.30.00|14. 3. 2026 10:30|\
            2026-03-14T04:30-05|20260314T093000Z|1773480600|1773480600000|1773480600000.0|1773480600000000|1773480600000000000";
        let with_fraction = "1773480600.25|1773480600,2509|20260314103000250|20260314103000.25|\
            2026-03-14 09:30:00.25 UTC|2026/03/14 10:30:00,250";
        for (texts, ms) in
            [(whole, MS), (with_fraction, MS + 250), ("20260314|14 March 2026", MS - 37_800_000)]
        {
            for text in texts.split('|') {
                assert_eq!(read(text, None), Ok(ms), "{text}");
            }
        }
    }

    #[test]
    fn a_time_with_two_readings_is_refused_with_both_and_its_format_decides() {
        for (text, readings, format, meant) in [
            ("202603140930", ["2026-03-14T09:30", "1976-06-02"], "%Y%m%d%H%M", "2026-03-14 09:30"),
            ("2026031409", ["2026-03-14T09:00", "2034-03-15"], "%Y%m%d%H", "2026-03-14 09:00"),
            ("260314093000", ["2026-03-14T09:30", "1978-04-01"], "%y%m%d%H%M%S", "2026-03-14 09:30"),
            ("140320260930", ["2026-03-14T09:30", "1974-06-13"], "%d%m%Y%H%M", "2026-03-14 09:30"),
            ("0930", ["a time of day", "1970-01-01"], "seconds", "1970-01-01T00:15:30Z"),
            ("202603", ["2026-03-01", "1970-01-03"], "%Y%m", "2026-03-01"),
            ("2026", ["2026-01-01", "1970-01-01"], "%Y", "2026-01-01"),
            ("2026", ["2026-01-01", "1970-01-01"], "seconds", "1970-01-01T00:33:46Z"),
            ("14032026", ["a date", "1970-06-12"], "%d%m%Y", "2026-03-14"),
            ("46095.5", ["spreadsheets", "1970-01-01"], "seconds", "1970-01-01T12:48:15.5Z"),
            ("10000000000", ["in 1970", "2286"], "milliseconds", "1970-04-26T17:46:40Z"),
            ("01/02/2026", ["2026-02-01", "2026-01-02"], "%m/%d/%Y", "2026-01-02"),
        ] {
            let why = read(text, None).unwrap_err();
            assert!(readings.iter().chain([&format]).all(|part| why.contains(part)), "{why}");
            assert_eq!(read(text, Some(format)).unwrap(), read(meant, None).unwrap(), "{text}");
        }
    }

    #[test]
    fn a_text_that_names_no_instant_is_refused_with_the_cause() {
        for (texts, cause) in [
            (
                "|NA|-2h|14/03/26|26/03/14|Mar 26|2026-13|03.14.2026|2026-03-14 10-0500|\
                 20260314 10-15|2026-03-14 10.5|1.77348E+09|2026/02/30|2026/03/14 25:00|10:30|é",
                "is not a time",
            ),
            ("2026-10-25 02:30|2026/03/29 02:30|20261025023000", "the clocks change"),
            ("Sat, 14 Mar 2026 09:30:00 IST|2026-03-14 09:30 CST", "does not fix an offset"),
            ("-1|-0.5|31 Dec 1969|19691231", "before 1970"),
            ("639090774000000000|2026031409300000", "after the year 2400"),
        ] {
            for text in texts.split('|') {
                assert!(
                    read(text, None).is_err_and(|why| why.contains(cause)),
                    "{text}: {:?}",
                    read(text, None)
                );
            }
        }
    }
}
