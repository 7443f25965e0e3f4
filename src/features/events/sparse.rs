//! Finds the events of a query by the index, where few of the polled ones match.

use crate::features::events::selector::Selector;
use crate::features::events::{Events, RecordedEvent};
use crate::{Offset, Result};

/// The index is used if the backlog has more positions than this, and fewer than one in [`SPARSE_RATIO`] of the polled
/// records match the query.
const MIN_INDEXED_BACKLOG: Offset = 128;

pub(super) const SPARSE_RATIO: usize = 16;

/// How many events are taken from the index after one poll, and how many bytes: as many as the poll has.
const SEARCHED_EVENTS: usize = 256;

const SEARCHED_BYTES: usize = 1 << 20;

/// If the backlog from `from` on is large, takes the next events that match `query` from the index. Returns them with
/// the end of the searched range.
pub(super) fn search_candidates(
    events: &Events,
    selector: &Selector,
    from: Offset,
) -> Result<Option<(Vec<RecordedEvent>, Offset)>> {
    let end = events.inner.partition.try_high_watermark()?;
    if end - from <= MIN_INDEXED_BACKLOG || !events.is_indexed(selector.candidates()) {
        return Ok(None);
    }
    let mut candidates = Vec::new();
    let mut bytes = 0;
    for event in events.read_candidates(selector, from..end)? {
        // The events are far apart, so each would keep another batch in memory.
        let event = event?.detached();
        let next = event.position() + 1;
        bytes += event.record.encoded().len();
        candidates.push(event);
        if candidates.len() == SEARCHED_EVENTS || bytes >= SEARCHED_BYTES {
            return Ok(Some((candidates, next)));
        }
    }
    Ok(Some((candidates, end)))
}
