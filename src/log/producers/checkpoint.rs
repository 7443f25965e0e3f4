//! The producers of a log for a copy of it.

use super::state::ProducerState;
use super::{Producers, SegmentTransactions, snapshot};
use crate::base::error::Result;
use crate::base::sync::Arc;
use crate::base::types::Offset;
use crate::format::segment::Segment;
use crate::log::segments::LocatedSegment;

impl Producers {
    /// Returns the state at the end of the log.
    pub(in crate::log) fn state(&self) -> Result<ProducerState> {
        self.with(|state| state.clone())
    }

    /// Advances `state`, an earlier state of the producers, over the batches of `segments` up to the offset `end`.
    /// Returns the result as the content of a `.snapshot` file. The segments may have been removed from the log
    /// meanwhile.
    pub(in crate::log) fn snapshot_after(
        &self,
        mut state: ProducerState,
        segments: &[Arc<Segment>],
        end: Offset,
    ) -> Result<Vec<u8>> {
        let first = segments.partition_point(|segment| segment.base() <= state.end()).saturating_sub(1);
        for (i, segment) in segments.iter().enumerate().skip(first) {
            if state.end() < end {
                let next_base = segments.get(i + 1).map_or(Offset::MAX, |next| next.base());
                let located = LocatedSegment { segment: Arc::clone(segment), next_base };
                self.walk_batches(&located, &mut state, end, &mut SegmentTransactions::default())?;
            }
        }
        state.set_end(end);
        Ok(snapshot::encode(&state))
    }
}
