//! When results are committed.
//!
//! A commit writes far more than a record does, so it should collect the results of several records. But a sender that
//! waits for each result sends nothing meanwhile. So if the input falls silent while results wait, the next commits
//! come at once, and then the application tries waiting again.
//!
//! This goes by real time, so that results also come while a `ManualClock` stands still.

use std::time::{Duration, Instant};

/// How long a commit collects results.
const PAUSE_MIN: Duration = Duration::from_millis(200);
const PAUSE_MAX: Duration = Duration::from_secs(1);
/// Within these limits, the pause is this many times as long as the commit before it.
const PAUSE_FACTOR: u32 = 10;
/// After this time without a record, the sender may be waiting for its results.
const SILENCE: Duration = Duration::from_millis(100);
/// Each silence in a row allows this many times more prompt commits. An irregular input is silent by chance, so the
/// first allowance is small.
const PROMPT_FACTOR: u32 = 8;
const PROMPT_MAX: u32 = 512;

pub(super) struct Pace {
    committed_at: Instant,
    worked_at: Instant,
    pause: Duration,
    /// How many commits the last silence has allowed without a pause, and how many of them are left.
    prompt_allowed: u32,
    prompt_left: u32,
}

impl Pace {
    pub(super) fn new(now: Instant) -> Pace {
        let prompt = PROMPT_FACTOR;
        Pace {
            committed_at: now,
            worked_at: now,
            pause: PAUSE_MIN,
            prompt_allowed: prompt,
            prompt_left: prompt,
        }
    }

    pub(super) fn note_work(&mut self, now: Instant) {
        self.worked_at = now;
        // These records are no reaction to the last results.
        if self.worked_at > self.committed_at + SILENCE {
            self.prompt_left = 0;
        }
    }

    /// Returns how long the results that there are now should wait for further ones.
    pub(super) fn until_commit(&self, is_busy: bool, now: Instant) -> Duration {
        if !is_busy && self.prompt_left > 0 {
            return Duration::ZERO;
        }
        (self.committed_at + self.pause).min(self.worked_at + SILENCE).saturating_duration_since(now)
    }

    pub(super) fn note_commit(&mut self, began_at: Instant, now: Instant) {
        self.committed_at = now;
        self.pause = ((self.committed_at - began_at) * PAUSE_FACTOR).clamp(PAUSE_MIN, PAUSE_MAX);
        if began_at >= self.worked_at + SILENCE {
            self.prompt_allowed = PROMPT_MAX.min(self.prompt_allowed * PROMPT_FACTOR);
            self.prompt_left = self.prompt_allowed;
        } else if self.prompt_left > 0 {
            self.prompt_left -= 1;
        } else {
            self.prompt_allowed = 1;
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const MS: Duration = Duration::from_millis(1);
    const COMMIT: Duration = Duration::from_millis(2);

    /// Returns the number of commits for records that come after these gaps, whatever the application does.
    fn commits_for(gaps: impl Iterator<Item = Duration>) -> u32 {
        let mut now = Instant::now();
        let (mut pace, mut commits) = (Pace::new(now), 0);
        for gap in gaps {
            pace.note_work(now);
            let wait = pace.until_commit(false, now);
            if wait < gap {
                pace.note_commit(now + wait, now + gap.min(wait + COMMIT));
                commits += 1;
            }
            now += gap;
        }
        commits
    }

    #[test]
    fn a_trickle_and_bursts_share_their_commits() {
        assert!(commits_for((0..4_000).map(|_| 25 * MS)) < 550);
        assert!(
            commits_for((1..=4_000).map(|number| if number % 40 == 0 { 900 * MS } else { 2 * MS })) < 250
        );
    }

    #[test]
    fn a_sender_that_waits_for_each_result_is_seldom_held_up() {
        const ROUNDS: u32 = 100;
        let began_at = Instant::now();
        let mut pace = Pace::new(began_at);
        let idle_until = began_at + Duration::from_secs(60);
        let mut now = idle_until;
        for _ in 0..ROUNDS {
            pace.note_work(now);
            now += pace.until_commit(false, now);
            pace.note_commit(now, now + COMMIT);
            now += COMMIT + MS;
        }
        assert!((now - idle_until) / ROUNDS < 10 * MS);
    }
}
