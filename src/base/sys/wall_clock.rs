//! Reads the wall clock, which a producer does for each record.
//!
//! A coarse clock would be fast, but a record could then be older than a time that the program has read before it sent
//! the record. So the result is always the present millisecond. The processor's counter, which takes a quarter of the
//! time to read, only tells that the millisecond of a thread's last reading cannot have ended yet.

use std::cell::Cell;
use std::time::{Duration, SystemTime, UNIX_EPOCH};

/// For how many ticks of the counter a reading can be used. A sleep of the thread or the machine takes more, so it does
/// not matter whether the counter stops then.
const VALID_TICKS: u64 = 4_096;

/// More than these ticks take at 100 MHz. So the frequency of the counter need not be measured.
const VALID_NANOS_MAX: u32 = 50_000;

const NANOS_PER_MS: u32 = 1_000_000;

/// A time of the wall clock whose millisecond lasts for at least [`VALID_TICKS`] after `ticks`.
#[derive(Clone, Copy)]
struct Reading {
    ticks: u64,
    ms: i64,
}

thread_local! {
    static LAST: Cell<Option<Reading>> = const { Cell::new(None) };
}

/// Returns the wall-clock time in milliseconds since 1970.
#[inline]
pub(crate) fn now_ms() -> i64 {
    let ticks = counter();
    match (LAST.get(), ticks) {
        (Some(last), Some(ticks)) if ticks.wrapping_sub(last.ticks) < VALID_TICKS => last.ms,
        _ => read(ticks),
    }
}

/// Reads the system's clock. The counter must have been read before, so that the reading is not older than `ticks`.
fn read(ticks: Option<u64>) -> i64 {
    let whole_ms = |time: Duration| i64::try_from(time.as_millis()).unwrap_or(i64::MAX);
    let time = match SystemTime::now().duration_since(UNIX_EPOCH) {
        Ok(time) => time,
        Err(before_1970) => return -whole_ms(before_1970.duration()),
    };
    let ms = whole_ms(time);
    let lasts = time.subsec_nanos() % NANOS_PER_MS < NANOS_PER_MS - VALID_NANOS_MAX;
    LAST.set(if lasts { ticks.map(|ticks| Reading { ticks, ms }) } else { None });
    ms
}

#[cfg(target_arch = "x86_64")]
#[inline]
fn counter() -> Option<u64> {
    Some(safe_arch::read_timestamp_counter())
}

/// The counters of other processors can be much slower.
#[cfg(not(target_arch = "x86_64"))]
fn counter() -> Option<u64> {
    None
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_time_is_never_earlier_than_one_that_the_program_has_read() {
        let system_ms = || SystemTime::now().duration_since(UNIX_EPOCH).unwrap().as_millis() as i64;
        let mut before = system_ms();
        for _ in 0..500_000 {
            let now = now_ms();
            let after = system_ms();
            assert!((before..=after).contains(&now) || after < before, "{now} is not in {before}..={after}");
            before = after;
        }
    }
}
