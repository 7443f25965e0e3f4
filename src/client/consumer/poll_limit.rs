//! How much one poll returns of each partition.

/// The most that a partition returns in one turn, for a caller that keeps the records of many partitions.
#[derive(Clone, Copy, Debug)]
pub(crate) struct TurnLimit {
    /// At least one batch is read, whatever its size.
    pub(crate) bytes: usize,
    /// The limit for records below `small_record_bytes`. Larger ones are not held back, because the rest of their fetch
    /// would take more memory than the caller needs for them.
    pub(crate) small_records: usize,
    pub(crate) small_record_bytes: usize,
}

/// The limits for the turns of one poll.
#[derive(Clone, Copy, Debug)]
pub(crate) struct PollLimit {
    /// For the first partition that has records.
    pub(crate) first_turn: TurnLimit,
    pub(crate) later_turns: TurnLimit,
}

impl PollLimit {
    pub(super) const NONE: PollLimit = {
        let turn = TurnLimit { bytes: usize::MAX, small_records: usize::MAX, small_record_bytes: 0 };
        PollLimit { first_turn: turn, later_turns: turn }
    };
}
