//! How long pools and stream applications wait between two commits.

use std::time::Duration;

const FIRST_PAUSE: Duration = Duration::from_millis(100);

/// Returns how long after a commit the next one is due. The pause doubles from the start until it is `interval`. So a
/// program that is killed before each interval has passed still makes progress.
pub(crate) fn commit_pause(interval: Duration, started_at: Duration, committed_at: Duration) -> Duration {
    interval.min(committed_at.saturating_sub(started_at).max(FIRST_PAUSE))
}
