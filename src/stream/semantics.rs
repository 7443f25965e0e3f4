//! Where the results differ from the wrong ones of Kafka Streams. `docs/kafka-streams.md` has the cases.

/// Which results the steps of a topology give.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(super) enum Semantics {
    #[default]
    Corrected,
    /// See [`Builder::with_kafkas_faults`](super::Builder::with_kafkas_faults).
    Kafka,
}

impl Semantics {
    /// How much longer than its length a period lasts whose last millisecond belongs to it, as that of sliding windows,
    /// sessions and joins does. Kafka Streams ends it at the beginning of that millisecond.
    pub(super) fn last_ms(self) -> i64 {
        i64::from(self == Semantics::Corrected)
    }

    /// Whether the old value of a change is always the one that later steps have got. Kafka Streams sends the initial
    /// value for a new row, and no old value for a session that grows.
    pub(super) fn has_exact_old_values(self) -> bool {
        self == Semantics::Corrected
    }

    /// Whether a record closes windows before it is added, and closed sessions are final. Kafka Streams adds it first,
    /// and loses the windows that expire by that.
    pub(super) fn closes_first(self) -> bool {
        self == Semantics::Corrected
    }

    /// Whether a record without a partner is emitted as soon as its join and the grace period have passed.
    pub(super) fn ends_joins_in_time(self) -> bool {
        self == Semantics::Corrected
    }

    /// Whether a join of tables stores its pairs where a lookup could find other rows than it has joined.
    pub(super) fn stores_pairs(self) -> bool {
        self == Semantics::Corrected
    }
}
