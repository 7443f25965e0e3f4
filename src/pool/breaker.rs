//! The circuit breaker: it pauses all attempts when every attempt fails.
//!
//! Invariants:
//! - While the breaker is open, no attempt begins. After its pause, one attempt may begin. If that one has not ended
//!   after the longest pause, another one may, so that a handler which hangs does not stop the pool.
//! - Any success closes it.

use std::time::Duration;

use super::config::PoolConfig;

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
    pause: Duration,
    trying: bool,
}

impl CircuitBreaker {
    pub(super) fn new() -> Self {
        CircuitBreaker { failures: 0, open_until: None, pause: Duration::ZERO, trying: false }
    }

    pub(super) fn view(&self) -> BreakerState {
        match (self.open_until, self.trying) {
            (None, _) => BreakerState::Closed,
            (_, false) => BreakerState::Open,
            (_, true) => BreakerState::Trying,
        }
    }

    /// Returns `true` if an attempt may begin now.
    pub(super) fn allows(&self, now: Duration) -> bool {
        self.open_until.is_none_or(|until| now >= until)
    }

    pub(super) fn is_closed(&self) -> bool {
        self.open_until.is_none()
    }

    /// Returns when the next attempt may begin, or `None` while the breaker is closed.
    pub(super) fn due(&self) -> Option<Duration> {
        self.open_until
    }

    /// Marks the beginning of an attempt. Returns `true` if its outcome decides whether the breaker closes.
    pub(super) fn begin(&mut self, now: Duration, config: &PoolConfig) -> bool {
        let longest = Duration::from_millis(config.breaker_pause_max_ms);
        self.open_until = self.open_until.map(|_| now.saturating_add(longest));
        self.trying = self.open_until.is_some();
        self.trying
    }

    /// Closes the breaker. A permanent error counts as a success here, because the handler itself works.
    pub(super) fn succeeded(&mut self) {
        *self = CircuitBreaker::new();
    }

    /// Counts a failed attempt. `decisive` is what [`CircuitBreaker::begin`] returned for it.
    pub(super) fn failed(&mut self, decisive: bool, now: Duration, config: &PoolConfig) {
        self.failures = self.failures.saturating_add(1);
        let first = Duration::from_millis(config.breaker_pause_ms);
        let longest = Duration::from_millis(config.breaker_pause_max_ms);
        let pause = match self.open_until {
            Some(_) if decisive => (self.pause * 2).min(longest),
            // The breaker opened while this attempt was running.
            Some(_) => return,
            None if config.breaker_failures == 0 || self.failures < config.breaker_failures => return,
            None => first,
        };
        (self.pause, self.open_until, self.trying) = (pause, Some(now + pause), false);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const fn ms(ms: u64) -> Duration {
        Duration::from_millis(ms)
    }

    fn config() -> PoolConfig {
        PoolConfig::default().breaker_failures(3).breaker_pause_ms(100).breaker_pause_max_ms(350)
    }

    #[test]
    fn it_opens_after_consecutive_failures_and_allows_one_attempt_after_each_pause() {
        let (config, mut breaker) = (config(), CircuitBreaker::new());
        for _ in 0..2 {
            assert!(!breaker.begin(ms(0), &config));
            breaker.failed(false, ms(0), &config);
        }
        assert!(breaker.allows(ms(0)));
        breaker.failed(false, ms(0), &config);
        let mut now = ms(0);
        for pause in [100, 200, 350, 350] {
            assert_eq!((breaker.view(), breaker.due()), (BreakerState::Open, Some(now + ms(pause))));
            assert!(!breaker.allows(now + ms(pause - 1)));
            now += ms(pause);
            assert!(breaker.allows(now));
            assert!(breaker.begin(now, &config));
            assert_eq!((breaker.view(), breaker.due()), (BreakerState::Trying, Some(now + ms(350))));
            assert!(
                !breaker.allows(now + ms(349)) && breaker.allows(now + ms(350)),
                "one at a time, unless it hangs"
            );
            breaker.failed(true, now, &config);
        }
        now += ms(350);
        assert!(breaker.allows(now) && breaker.begin(now, &config));
        breaker.succeeded();
        assert_eq!(breaker.view(), BreakerState::Closed);
        assert!(breaker.allows(ms(0)) && !breaker.begin(ms(0), &config));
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
        assert_eq!(breaker.due(), Some(ms(100)));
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
        assert!(breaker.allows(ms(0)));
    }
}
