//! Durations in settings: in milliseconds, and as text.

use std::time::Duration;

use jiff::{Span, SpanRelativeTo};

/// Converts a duration to milliseconds. It rounds up, because 0 often has a meaning of its own. The result is at most
/// Kafka's value for "no limit".
pub(crate) fn to_ms(duration: Duration) -> u64 {
    i64::try_from(duration.as_nanos().div_ceil(1_000_000)).unwrap_or(i64::MAX).unsigned_abs()
}

/// Parses a duration of ISO 8601, such as Kafka's `P1DT2H`, or one like `90m`. Returns `None` for anything else, and
/// for durations that are negative or have no fixed length, such as a month.
pub(super) fn parse_duration(text: &str) -> Option<Duration> {
    let span: Span = text.parse().ok()?;
    let signed = span.to_duration(SpanRelativeTo::days_are_24_hours()).ok()?;
    Duration::try_from(signed).ok()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_durations_of_kafkas_settings_are_parsed() {
        let seconds = |text| parse_duration(text).map(|duration| duration.as_secs_f64());
        assert_eq!(seconds("PT1H"), Some(3_600.0));
        assert_eq!(seconds("P2DT3H4M5.5S"), Some(2.0 * 86_400.0 + 3.0 * 3_600.0 + 4.0 * 60.0 + 5.5));
        assert_eq!(seconds("pt0.001s"), Some(0.001));
        assert_eq!(seconds("P7D"), Some(7.0 * 86_400.0));
        for bad in [
            "", "P", "PT", "-PT1H", "P1M", "PT1", "PT1D", "P1H", "PT-1H", "PT1M1H", "PTS", "PT1.2.3S", "P1DT",
        ] {
            assert_eq!(parse_duration(bad), None, "{bad}");
        }
        assert_eq!(parse_duration("P999999999999999999D"), None);
    }
}
