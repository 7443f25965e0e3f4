//! Parses dates and times as databases, web servers and spreadsheets write them, where that is not ISO 8601.

use jiff::civil::{Date, DateTime, Time};
use jiff::fmt::strtime::BrokenDownTime;
use jiff::tz::TimeZone;

/// The forms of a date, between bars. All are tried, so that a text that fits two of them is noticed. Where dates have
/// dots, the day comes before the month.
const DATES: &str = "%Y-%m-%d|%Y/%m/%d|%Y.%m.%d|%d/%m/%Y|%m/%d/%Y|%d.%m.%Y|%d. %m. %Y|%d-%m-%Y|%m-%d-%Y|\
    %d %b %Y|%d %B %Y|%d-%b-%Y|%d/%b/%Y|%b %d, %Y|%B %d, %Y|%b %d %Y|%B %d %Y|%Y-%b-%d";
/// The forms of a month, which stands for its first day.
const MONTHS: [&str; 6] = ["%Y-%m", "%Y/%m", "%m/%Y", "%b %Y", "%B %Y", "%b-%Y"];
const CLOCKS: &str = "%H:%M:%S%.f|%H:%M:%S,%f|%H:%M|%I:%M:%S%.f %p|%I:%M %p|%H-%M-%S%.f|%H-%M|%H.%M.%S%.f";
/// No zone is further behind UTC.
const HOURS_BEHIND_MAX: u8 = 12;
const OFFSETS: [&str; 3] = ["%:z", "%z", "%:::z"];
/// A year with fewer digits does not name its century, and can be taken for a day.
const FIRST_YEAR: i16 = 1_000;

/// Returns the date and time in `text`, and its zone if it names one. The error continues a sentence about the text.
pub(super) fn parse(text: &str) -> Result<(DateTime, Option<TimeZone>), String> {
    let text = in_usual_order(text);
    let mut dates = DATES.split('|').filter_map(|form| date(form, &text));
    let Some((day, form, rest)) = dates.next() else {
        let first_day = MONTHS.iter().find_map(|form| month(form, &text)).ok_or_else(not_a_time)?;
        return Ok((first_day.into(), None));
    };
    let (clock, zone) = clock_and_zone(rest)?;
    if let Some((other_day, other_form, _)) = dates.find(|(other_day, ..)| *other_day != day) {
        let clock_form =
            if rest.is_empty() { "" } else { ", followed by the form of the clock, such as %H:%M" };
        return Err(format!(
            "can be {day} or {other_day}; add --time-format with {form} or {other_form}{clock_form}"
        ));
    }
    Ok((day.to_datetime(clock), zone))
}

/// Returns whether a text ends like `14.03.2026 14:00-15:30`. After a space, a clock needs seconds for a minus to
/// begin an offset from UTC, and that offset must exist.
pub(super) fn is_time_slot(text: &str) -> bool {
    let Some((start, end)) = text.rsplit_once('-') else { return false };
    let Some((_date, clock)) = start.rsplit_once(' ') else { return false };
    let colons = |text: &str| text.matches(':').count();
    let is_figures = |text: &str| text.bytes().all(|byte| byte.is_ascii_digit() || byte == b':');
    let is_beyond_zones = end.get(..2).and_then(|hours| hours.parse::<u8>().ok()) > Some(HOURS_BEHIND_MAX);
    let is_short_clock = clock.len() > 2 && is_figures(clock) || ["AM", "PM"].contains(&clock);
    is_figures(end) && if colons(clock) == 2 { colons(end) == 2 || is_beyond_zones } else { is_short_clock }
}

pub(super) fn not_a_time() -> String {
    "is not a time; write 2013-02-04T10:00:00Z, \"2013-02-04 10:00\", or seconds since 1970, or name its form with \
     --time-format"
        .to_owned()
}

/// Returns the words of `text` with single spaces, without a weekday, and with the year before the clock. C and the
/// command `date` print it last.
fn in_usual_order(text: &str) -> String {
    let mut words: Vec<&str> = text.split_whitespace().collect();
    let is_weekday = |word: &str| {
        ["%a", "%A"].iter().any(|form| BrokenDownTime::parse(form, word.trim_end_matches(',')).is_ok())
    };
    if words.first().is_some_and(|word| is_weekday(word)) {
        words.remove(0);
    }
    if let [_month, _day, clock, .., year] = words[..]
        && clock.contains(':')
        && year.bytes().all(|byte| byte.is_ascii_digit())
    {
        words[2..].rotate_right(1);
    }
    words.join(" ")
}

/// Parses the start of `text`, and returns the rest too.
fn prefix<'t>(form: &str, text: &'t str) -> Option<(BrokenDownTime, &'t str)> {
    let (parsed, bytes) = BrokenDownTime::parse_prefix(form, text).ok()?;
    Some((parsed, text.get(bytes..)?))
}

fn date<'t>(form: &'static str, text: &'t str) -> Option<(Date, &'static str, &'t str)> {
    let (parsed, rest) = prefix(form, text)?;
    let day = parsed.to_date().ok().filter(|day| day.year() >= FIRST_YEAR)?;
    (!rest.starts_with(|c: char| c.is_ascii_digit())).then_some((day, form, rest))
}

fn month(form: &str, text: &str) -> Option<Date> {
    let parsed = BrokenDownTime::parse(form, text).ok()?;
    Date::new(parsed.year().filter(|year| *year >= FIRST_YEAR)?, parsed.month()?, 1).ok()
}

/// Parses what follows a date.
fn clock_and_zone(text: &str) -> Result<(Time, Option<TimeZone>), String> {
    let text = text.trim_start_matches([' ', ',', 'T', ':', '_']);
    if text.is_empty() {
        return Ok((Time::midnight(), None));
    }
    let clocks = CLOCKS.split('|').filter_map(|form| prefix(form, text));
    // The "Am" of "America" is no part of a clock.
    let ends_word = |(_, rest): &(_, &str)| !rest.starts_with(char::is_lowercase);
    let clocks = clocks.filter(ends_word);
    let longest = clocks.min_by_key(|(_, rest)| rest.len());
    let Some((parsed, rest)) = longest else { return Err(not_a_time()) };
    let clock = parsed.to_time().map_err(|_| not_a_time())?;
    let rest = rest.trim_start();
    if rest.is_empty() {
        return Ok((clock, None));
    }
    match zone(rest) {
        Some(zone) => Ok((clock, Some(zone))),
        None if is_abbreviation(rest) => Err(format!(
            "ends with {rest:?}, and such a name does not fix an offset from UTC; write one such as +01:00, or set TZ \
             and add --time-format with a form that ends with {rest}"
        )),
        None => Err(not_a_time()),
    }
}

fn zone(text: &str) -> Option<TimeZone> {
    if text.contains('/') {
        return TimeZone::get(text).ok();
    }
    let offset = ["UTC", "GMT", "Z"].iter().find_map(|name| text.strip_prefix(name)).unwrap_or(text);
    if offset.is_empty() {
        return Some(TimeZone::UTC);
    }
    // Go and JavaScript print the name of the zone after its offset.
    let is_name = |rest: &str| {
        rest.strip_prefix(' ').is_some_and(|name| is_abbreviation(name) || name.starts_with('('))
    };
    let mut offsets = OFFSETS.iter().filter_map(|form| prefix(form, offset));
    let (parsed, _) = offsets.find(|(_, rest)| rest.is_empty() || is_name(rest))?;
    parsed.offset().map(TimeZone::fixed)
}

fn is_abbreviation(text: &str) -> bool {
    (3..=5).contains(&text.len()) && text.bytes().all(|byte| byte.is_ascii_uppercase())
}
