//! The dead letters that a pool sends back by itself: those of an outage when a record has succeeded, and those of
//! damaged records when it starts, because only a closed store is repaired.

use std::time::Duration;

use super::DeadLetter;
use super::config::PoolConfig;
use super::context::{Activity, PoolContext};
use crate::features::handlers::OnError;

/// The pause after an attempt that has failed. Each one reads all letters.
const RETRY_PAUSE: Duration = Duration::from_secs(60);

/// Counts the letters of outages.
#[derive(Clone, Copy, Debug, Default)]
pub(super) struct Outage {
    /// Those that were written, those after which a record has succeeded, and those that were sent back.
    written: u64,
    ended: u64,
    sent: u64,
    /// Whether the letters of earlier pools have yet to be read.
    is_starting: bool,
    retry_at: Option<Duration>,
}

impl Outage {
    pub(super) fn new(config: &PoolConfig) -> Outage {
        let has_letters = matches!(config.on_error, OnError::DeadLetter(_));
        Outage {
            is_starting: has_letters && (config.is_service || config.skips_damaged),
            ..Outage::default()
        }
    }

    pub(super) fn add_letter(&mut self) {
        self.written += 1;
    }

    /// Notes that a record has succeeded. Returns whether letters have waited for that.
    pub(super) fn end(&mut self) -> bool {
        std::mem::replace(&mut self.ended, self.written) < self.written
    }

    /// Returns whether the reader is about to send letters back.
    pub(super) fn is_due(&self) -> bool {
        self.retry_at.is_none() && (self.is_starting || self.sent < self.ended)
    }
}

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
