//! The circuit breaker: it pauses all attempts when every attempt fails.
//!
//! Invariants:
//! - While the breaker is open, no attempt begins. After its pause, one attempt, the *trial*, may begin. If that has
//!   not ended after the longest pause, another one may, so that a handler which hangs does not stop the pool.
//! - A retry that fails as the trial says little about other records. So after it, a record that was never tried waits
//!   only for the initial pause.
//! - Any success closes it.

use std::time::Duration;

use super::config::PoolConfig;
use super::schedule::Choice;

/// The state of a pool's circuit breaker.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Hash)]
pub enum BreakerState {
    /// The handler is called as usual.
    #[default]
    Closed,
    /// The handler is not called for now, because too many attempts in a row have failed.
    Open,
    /// One record is being tried, to find out whether the handler still fails.
    Trying,
}

#[derive(Debug)]
pub(super) struct CircuitBreaker {
    /// Consecutive failures.
    failures: u32,
    /// No attempt begins before this time. `None` while the breaker is closed.
    open_until: Option<Duration>,
    /// A record that was never tried may begin from this time on, even before `open_until`.
    new_from: Option<Duration>,
    /// The length of the current pause. It doubles with each failed trial.
    pause: Duration,
    has_trial: bool,
}

impl CircuitBreaker {
    pub(super) fn new() -> Self {
        CircuitBreaker {
            failures: 0,
            open_until: None,
            new_from: None,
            pause: Duration::ZERO,
            has_trial: false,
        }
    }

    pub(super) fn view(&self) -> BreakerState {
        match (self.open_until, self.has_trial) {
            (None, _) => BreakerState::Closed,
            (_, false) => BreakerState::Open,
            (_, true) => BreakerState::Trying,
        }
    }

    /// Returns which records may be tried at `now`. `None` while the breaker blocks all attempts.
    pub(super) fn choice(&self, now: Duration) -> Option<Choice> {
        match self.open_until {
            None => Some(Choice::Any),
            Some(until) if now >= until => Some(Choice::NewFirst),
            Some(_) if self.new_from.is_some_and(|from| now >= from) => Some(Choice::OnlyNew),
            Some(_) => None,
        }
    }

    /// Returns the next time at which [`CircuitBreaker::choice`] changes.
    pub(super) fn due(&self, now: Duration) -> Option<Duration> {
        self.open_until.into_iter().chain(self.new_from).filter(|due| now < *due).min()
    }

    /// Notes the beginning of an attempt. Returns `true` if it is a trial, whose outcome decides whether the breaker
    /// closes.
    pub(super) fn begin(&mut self, now: Duration, config: &PoolConfig) -> bool {
        let longest = Duration::from_millis(config.breaker_pause_max_ms);
        // The breaker stays open during the trial. If the trial hangs, the next trial may begin after the longest
        // pause.
        if self.open_until.is_some() {
            self.open_until = Some(now.saturating_add(longest));
        }
        // `new_from` would let a record that was never tried begin while the breaker is open. That permission ends with
        // any attempt that begins.
        self.new_from = None;
        self.has_trial = self.open_until.is_some();
        self.has_trial
    }

    /// Closes the breaker. A permanent error counts as a success here, because the handler itself works.
    pub(super) fn succeeded(&mut self) {
        *self = CircuitBreaker::new();
    }

    /// Lets another trial begin at once, because the current one has ended without a result.
    pub(super) fn cancel_trial(&mut self, now: Duration) {
        if self.open_until.is_some() {
            self.open_until = Some(now);
            self.has_trial = false;
        }
    }

    /// Counts a failed attempt. Opens the breaker after too many in a row, and doubles its pause if the attempt was the
    /// trial. `is_trial` is what [`CircuitBreaker::begin`] returned for it.
    pub(super) fn failed(&mut self, is_trial: bool, now: Duration, config: &PoolConfig) {
        self.failures = self.failures.saturating_add(1);
        let initial_pause = Duration::from_millis(config.breaker_pause_ms);
        let longest = Duration::from_millis(config.breaker_pause_max_ms);
        let pause = match self.open_until {
            Some(_) if is_trial => (self.pause * 2).min(longest),
            // The breaker opened while this attempt was running.
            Some(_) => return,
            // The breaker is disabled, or there were too few failures to open it.
            None if config.breaker_failures == 0 || self.failures < config.breaker_failures => return,
            None => initial_pause,
        };
        self.pause = pause;
        self.open_until = Some(now + pause);
        self.has_trial = false;
    }

    /// Lets a record that was never tried begin after the initial pause. Call it when the trial that has just failed
    /// was a retry, and will be retried again.
    pub(super) fn allow_new_record(&mut self, now: Duration, config: &PoolConfig) {
        let is_open = self.open_until.is_some();
        self.new_from = is_open.then(|| now + Duration::from_millis(config.breaker_pause_ms));
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const fn ms(ms: u64) -> Duration {
        Duration::from_millis(ms)
    }

    fn config() -> PoolConfig {
        PoolConfig::default()
            .breaker_failures(3)
            .breaker_pause(Duration::from_millis(100))
            .breaker_pause_max(Duration::from_millis(350))
    }

    #[test]
    fn it_opens_after_consecutive_failures_and_allows_one_attempt_after_each_pause() {
        let (config, mut breaker) = (config(), CircuitBreaker::new());
        for _ in 0..2 {
            assert!(!breaker.begin(ms(0), &config));
            breaker.failed(false, ms(0), &config);
        }
        assert!(breaker.choice(ms(0)).is_some());
        breaker.failed(false, ms(0), &config);
        let mut now = ms(0);
        for pause in [100, 200, 350, 350] {
            assert_eq!((breaker.view(), breaker.due(ms(0))), (BreakerState::Open, Some(now + ms(pause))));
            assert!(breaker.choice(now + ms(pause - 1)).is_none());
            now += ms(pause);
            assert!(breaker.choice(now).is_some());
            assert!(breaker.begin(now, &config));
            assert_eq!((breaker.view(), breaker.due(ms(0))), (BreakerState::Trying, Some(now + ms(350))));
            assert!(
                breaker.choice(now + ms(349)).is_none() && breaker.choice(now + ms(350)).is_some(),
                "one at a time, unless it hangs"
            );
            breaker.failed(true, now, &config);
        }
        now += ms(350);
        assert!(breaker.choice(now).is_some() && breaker.begin(now, &config));
        breaker.succeeded();
        assert_eq!(breaker.view(), BreakerState::Closed);
        assert!(breaker.choice(ms(0)).is_some() && !breaker.begin(ms(0), &config));
    }

    #[test]
    fn a_success_between_failures_keeps_it_closed() {
        let (config, mut breaker) = (config(), CircuitBreaker::new());
        for _ in 0..10 {
            breaker.failed(false, ms(0), &config);
            breaker.failed(false, ms(0), &config);
            breaker.succeeded();
        }
        assert_eq!(breaker.view(), BreakerState::Closed);
    }

    #[test]
    fn attempts_that_began_before_it_opened_do_not_lengthen_the_pause() {
        let (config, mut breaker) = (config(), CircuitBreaker::new());
        for _ in 0..3 {
            breaker.failed(false, ms(0), &config);
        }
        breaker.failed(false, ms(50), &config);
        assert_eq!(breaker.due(ms(0)), Some(ms(100)));
        assert!(breaker.begin(ms(100), &config));
        breaker.failed(false, ms(120), &config);
        assert_eq!(breaker.view(), BreakerState::Trying, "the other one decides");
    }

    #[test]
    fn it_can_be_switched_off() {
        let (config, mut breaker) = (config().breaker_failures(0), CircuitBreaker::new());
        for _ in 0..1_000 {
            breaker.failed(false, ms(0), &config);
        }
        assert!(breaker.choice(ms(0)).is_some());
    }

    #[test]
    fn by_default_it_opens_at_the_tenth_failure_and_pauses_from_a_second_to_a_minute() {
        let (config, mut breaker) = (PoolConfig::default(), CircuitBreaker::new());
        for _ in 0..10 {
            assert_eq!(breaker.view(), BreakerState::Closed);
            breaker.failed(false, ms(0), &config);
        }
        for seconds in [1, 2, 4, 8, 16, 32, 60, 60] {
            assert_eq!(breaker.due(ms(0)), Some(ms(seconds * 1_000)));
            breaker.failed(true, ms(0), &config);
        }
    }
}
