//! Keeps a buffer (`TopicConfig::buffer_for`) below its ceiling: a writer that outruns retention applies it itself.

use std::time::Instant;

use super::Tail;
use crate::base::sync::{Arc, callback};
use crate::format::record::Sealed;
use crate::log::Log;
use crate::log::sizes::BufferBounds;

/// Returns how many of the batches may be appended before retention has to run, which is all of them unless the
/// topic is a buffer. The result is 0 if retention has fallen behind the writers.
pub(super) fn count_below_ceiling(log: &Log, tail: &Tail, batches: &[Sealed]) -> usize {
    let Some(bounds) = BufferBounds::of(&tail.config) else { return batches.len() };
    // A writer has already applied retention since the last roll, and that has freed nothing. So the limit is not
    // enforced.
    if tail.is_trimming_futile {
        return batches.len();
    }
    let mut bytes = size_at(log, tail);
    let mut count = 0;
    for batch in batches {
        bytes += batch.bytes().len() as u64;
        if bytes > bounds.ceiling_bytes {
            break;
        }
        count += 1;
    }
    // If retention can free a segment now, the count may be 0, so that the caller applies retention first. If it
    // cannot, at least one batch is allowed, even beyond the ceiling.
    if must_trim(log, tail) { count } else { count.max(1) }
}

/// Returns true if the topic is a buffer whose hold is complete without its oldest segment.
#[inline]
pub(super) fn is_trimmable(log: &Log, tail: &Tail) -> bool {
    let Some(bounds) = BufferBounds::of(&tail.config) else { return false };
    size_at(log, tail) >= bounds.trimmable_bytes
}

/// Returns the total length of the `.log` files, without locking the list of segments.
#[inline]
fn size_at(log: &Log, tail: &Tail) -> u64 {
    log.segments.closed_bytes() + tail.active.written()
}

/// Returns true if an append that reaches the ceiling of a buffer has to apply retention first.
fn must_trim(log: &Log, tail: &Tail) -> bool {
    !tail.is_trimming_futile && is_trimmable(log, tail) && !callback::is_inside()
}

/// Applies retention to a buffer that [has to be trimmed](must_trim). If that frees nothing, it is not tried
/// again before the next roll, so a failure of retention blocks no writer. Returns false on timeout.
pub(in crate::log) fn trim_if_overfull(log: &Arc<Log>, deadline: Option<Instant>) -> bool {
    let first_base = log.segments.first_base();
    if !must_trim(log, &log.writer.tail.lock()) {
        return true;
    }
    // Retention deletes only committed records. If the commit fails, retention frees nothing.
    if let Some(first_end) = first_base.and_then(|base| log.segments.next_base(base))
        && matches!(log.wait_committed_alone(first_end, deadline), Ok(false))
    {
        return false;
    }
    if let Some(store) = log.env.reclaim.get() {
        store.apply_retention(log.topic(), log.partition);
    }
    if log.segments.first_base() == first_base {
        log.writer.tail.lock().is_trimming_futile = true;
    }
    true
}
