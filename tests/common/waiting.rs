//! Waits for what other threads do, where the library has no call for that.

use std::time::{Duration, Instant};

/// How long a test waits before it fails.
pub(crate) const PATIENCE: Duration = Duration::from_secs(120);

#[track_caller]
pub(crate) fn until(mut is_so: impl FnMut() -> bool) {
    let deadline = Instant::now() + PATIENCE;
    while !is_so() {
        assert!(Instant::now() < deadline, "it did not happen");
        std::thread::park_timeout(Duration::from_micros(200));
    }
}
