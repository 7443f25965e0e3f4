//! Durations in settings: as a `Duration` instead of milliseconds, and as text in the format of Kafka's settings,
//! which is ISO 8601 as `java.time.Duration` reads it.
//!
//! A time has one setter for a `Duration` and one for milliseconds. One method for both types would break calls whose
//! argument is inferred, such as `linger_ms(text.parse()?)`.

use std::time::Duration;

/// Converts a duration to milliseconds. It rounds up, because 0 often has a meaning of its own. The result is at most
/// Kafka's value for "no limit".
pub(crate) fn to_ms(duration: Duration) -> u64 {
    i64::try_from(duration.as_nanos().div_ceil(1_000_000)).unwrap_or(i64::MAX).unsigned_abs()
}

const UNITS: [(char, u64); 4] = [('D', 86_400), ('H', 3_600), ('M', 60), ('S', 1)];

/// Parses `PnDTnHnMn.nS`. Returns `None` for anything else, including negative durations.
pub(super) fn parse_iso(text: &str) -> Option<Duration> {
    let text = text.to_ascii_uppercase();
    let text = text.strip_prefix('P')?;
    // Without a `T` there is no time part, which counts as 0 seconds.
    let (days, time) = text.split_once('T').unwrap_or((text, "0S"));
    let is_time_empty = time.is_empty();
    let is_only_prefix = text.is_empty();
    if is_time_empty || is_only_prefix {
        return None;
    }
    let (day_unit, time_units) = UNITS.split_at(1);
    add_parts(days, day_unit)?.checked_add(add_parts(time, time_units)?)
}

/// Parses numbers with unit letters, such as `1H30M`, and returns their sum. `units` has the allowed letters with their
/// lengths in seconds, in the order in which they must appear. Only seconds may have a fraction.
fn add_parts(mut text: &str, mut units: &[(char, u64)]) -> Option<Duration> {
    let mut total = Duration::ZERO;
    while let Some(unit_position) = text.find(|c: char| c.is_ascii_alphabetic()) {
        let number = text.get(..unit_position)?;
        let unit = text[unit_position..].chars().next()?;
        text = text.get(unit_position + 1..)?;
        let unit_index = units.iter().position(|(letter, _)| *letter == unit)?;
        let (_, unit_seconds) = units.get(unit_index)?;
        // Only later units may follow, so none appears twice or out of order.
        units = units.get(unit_index + 1..)?;
        let (whole, fraction) = number.split_once('.').unwrap_or((number, ""));
        let is_number = |text: &str| text.bytes().all(|b| b.is_ascii_digit());
        if whole.is_empty() || !is_number(whole) || !is_number(fraction) {
            return None;
        }
        total =
            total.checked_add(Duration::from_secs(whole.parse::<u64>().ok()?.checked_mul(*unit_seconds)?))?;
        if !fraction.is_empty() {
            if unit != 'S' || fraction.len() > 9 {
                return None;
            }
            // Padding the fraction with zeros to 9 digits gives nanoseconds.
            total = total.checked_add(Duration::from_nanos(format!("{fraction:0<9}").parse().ok()?))?;
        }
    }
    // Text that is left over is a number without a unit.
    text.is_empty().then_some(total)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn durations_are_parsed_as_in_java() {
        let seconds = |text| parse_iso(text).map(|duration| duration.as_secs_f64());
        assert_eq!(seconds("PT1H"), Some(3_600.0));
        assert_eq!(seconds("P2DT3H4M5.5S"), Some(2.0 * 86_400.0 + 3.0 * 3_600.0 + 4.0 * 60.0 + 5.5));
        assert_eq!(seconds("pt0.001s"), Some(0.001));
        assert_eq!(seconds("P7D"), Some(7.0 * 86_400.0));
        for bad in [
            "", "P", "PT", "1H", "PT1", "PT1D", "P1H", "PT-1H", "PT1M1H", "PTS", "PT1.5H", "PT1.2.3S", "P1DT",
        ] {
            assert_eq!(parse_iso(bad), None, "{bad}");
        }
        assert_eq!(parse_iso("P999999999999999999D"), None);
    }
}
