//! Where the results differ from the wrong ones of Kafka Streams. The module `stream` lists the cases.

/// Which results the steps of a topology give.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(super) enum Semantics {
    #[default]
    Corrected,
    /// See [`Builder::with_kafkas_faults`](super::Builder::with_kafkas_faults).
    Kafka,
}

impl Semantics {
    /// Returns the milliseconds to add to the length of a period with an inclusive end, such as a sliding window, a
    /// session or a join window: 1, or 0 for Kafka Streams, which closes the period at the beginning of its last
    /// millisecond.
    pub(super) fn last_ms(self) -> i64 {
        i64::from(self == Semantics::Corrected)
    }

    /// Whether the old value of a change is always the value that was last sent for the row. Kafka Streams sends the
    /// initial value for a new row, and no old value for a session that grows.
    pub(super) fn has_exact_old_values(self) -> bool {
        self == Semantics::Corrected
    }

    /// Whether the windows that a record closes are collected before it is added, and closed sessions are final. Kafka
    /// Streams adds the record first, and loses the windows that expire through that write.
    pub(super) fn closes_first(self) -> bool {
        self == Semantics::Corrected
    }

    /// Whether an unmatched record of a stream join is emitted exactly when its join window and the grace period have
    /// passed. Kafka Streams can emit it later, and does not wait for the grace period if the record is late itself.
    pub(super) fn ends_joins_in_time(self) -> bool {
        self == Semantics::Corrected
    }

    /// Whether a late record is kept for the sliding windows that later records define, and whether a record counts as
    /// late that has reached no sliding window, or whose partners in a join may have expired.
    pub(super) fn tracks_late_records(self) -> bool {
        self == Semantics::Corrected
    }

    /// Whether a lookup in a suppressed table with a name returns the row that was emitted last. Kafka Streams can
    /// return a change that is still on its way to the suppression.
    pub(super) fn looks_up_emitted_rows(self) -> bool {
        self == Semantics::Corrected
    }

    /// Whether a suppression emits a key at most once in its time, and a window once. Kafka Streams counts the wait
    /// from the timestamp of the change, and after a join follows the table that is furthest ahead.
    pub(super) fn suppresses_lagging_changes(self) -> bool {
        self == Semantics::Corrected
    }

    /// Whether a count over the rows of a table is deleted at 0. Kafka Streams keeps a row for each group forever.
    pub(super) fn deletes_empty_groups(self) -> bool {
        self == Semantics::Corrected
    }

    /// Whether a join of tables stores its pairs where a lookup could find other rows than it has joined.
    pub(super) fn stores_pairs(self) -> bool {
        self == Semantics::Corrected
    }
}
