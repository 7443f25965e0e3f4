//! How long a step holds its results back.

/// Keeps the sum of a grace period, the lengths of windows and a timestamp from overflowing.
const DELAY_MAX_MS: i64 = i64::MAX / 16;

/// How far the stream time can be past the timestamp of a result when it is emitted.
#[derive(Clone, Copy, Default, PartialEq, Eq, PartialOrd, Ord)]
pub(super) struct Delay {
    pub(super) most: i64,
    pub(super) least: i64,
    /// The size of the windows, if the results are those of tumbling windows and so come window by window.
    pub(super) tumbling_size: Option<i64>,
}

/// The size of tumbling or hopping windows, and the time between their starts.
#[derive(Clone, Copy)]
pub(super) struct Grid {
    pub(super) size: i64,
    pub(super) advance: i64,
}

impl Delay {
    pub(super) fn exactly(ms: i64) -> Delay {
        Delay { most: ms, least: ms, tumbling_size: None }
    }

    pub(super) fn up_to(ms: i64) -> Delay {
        Delay { most: ms, least: 0, tumbling_size: None }
    }

    /// Adds the delay of a later step.
    pub(super) fn plus(self, later: Delay) -> Delay {
        let add = |one: i64, other| one.saturating_add(other).min(DELAY_MAX_MS);
        Delay { most: add(self.most, later.most), least: add(self.least, later.least), ..self }
    }

    /// Returns the delay of results that have one of the two.
    pub(super) fn or(self, other: Delay) -> Delay {
        Delay { most: self.most.max(other.most), least: self.least.min(other.least), tumbling_size: None }
    }

    /// The order of the results of one tumbling window does not matter to windows that contain all or none of them.
    pub(super) fn as_seen_by(self, grid: Option<Grid>) -> Delay {
        let (Some(part), Some(Grid { size, advance })) = (self.tumbling_size, grid) else { return self };
        let is_aligned = part > 0 && size % part == 0 && advance % part == 0;
        if is_aligned { Delay::exactly(self.most) } else { self }
    }
}
