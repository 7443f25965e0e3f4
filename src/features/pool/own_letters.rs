//! The dead letters that a pool sends back by itself: those of an outage when a record has succeeded, and those of
//! damaged records when it starts, because only a closed store is repaired.

use std::time::Duration;

use super::context::{Activity, PoolContext};
use super::dead_letters::DeadLetter;

/// The pause after an attempt that has failed. Each one reads all letters.
const RETRY_PAUSE: Duration = Duration::from_secs(60);

/// Sends the letters back that are due. Returns the time until it has to be called again.
pub(super) fn send_back_if_due(context: &PoolContext) -> Duration {
    let Some(letters) = &context.dead_letters else { return Duration::MAX };
    let outage = context.schedule(|schedule| schedule.outage);
    match outage.retry_at.map(|at| at.saturating_sub(context.clock.monotonic())) {
        Some(Duration::ZERO) => {}
        Some(left) => return context.watch.sleep_time(left),
        None if outage.is_due() => {}
        None => return Duration::MAX,
    }
    let mut has_earlier_outage = false;
    let is_due = |letter: &DeadLetter| {
        if letter.is_sent_back() == Some(true) || letter.group().as_deref() != Some(context.group.id()) {
            return false;
        }
        let is_of_outage = letter.detail("outage").is_some();
        has_earlier_outage |= is_of_outage && outage.is_starting;
        if outage.is_starting { letter.detail("end").is_some() } else { is_of_outage }
    };
    let sent =
        context.group.store().dead_letters(letters.topic()).and_then(|letters| letters.send_back_if(is_due));
    context.report(Activity::SendingBack, &sent);
    let retry_at = sent.is_err().then(|| context.clock.monotonic().saturating_add(RETRY_PAUSE));
    context.advance(|schedule| {
        let now = &mut schedule.outage;
        now.retry_at = retry_at;
        match retry_at {
            Some(_) => {}
            None if outage.is_starting => {
                now.is_starting = false;
                now.written += u64::from(has_earlier_outage);
            }
            None => now.sent = outage.ended,
        }
    });
    Duration::ZERO
}
