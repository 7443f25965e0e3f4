//! Turns the free space of the disk into a size limit, which leaves some of it free: the *headroom*.
//!
//! Commits, the margin of the limit and the copy that a compaction writes fit into the headroom. So a store that has
//! filled its disk by itself gets no error from the file system.
//!
//! Invariant: the limit is expressed as a size of the records. So the store's own appends and deletions count at once,
//! and all other changes on the disk count from the next measurement of its free space.

use std::path::{Path, PathBuf};

use super::Limit;
use crate::error::{Error, ErrorKind, HeldSpace};
use crate::sync::{AtomicBool, AtomicU64, Mutex, Ordering};

/// The headroom is the records and the free space together, divided by this.
const PARTS: u64 = 6;
const BYTES_MAX: u64 = 128 << 20;

/// The scale at which the headroom reaches its maximum. Margins and segments do not grow beyond those of this scale,
/// because they must fit into the headroom. With more free space than this above the headroom, the disk sets no limit.
const SCALE_MAX: u64 = BYTES_MAX * (PARTS - 1);

#[derive(Debug)]
pub(super) struct Headroom {
    root: PathBuf,
    /// `None` unless the program has set the headroom.
    chosen_bytes: Option<u64>,
    /// Whether the next three fields are valid. They are those of a [`Limit`].
    is_near: AtomicBool,
    end: AtomicU64,
    margin_start: AtomicU64,
    scale: AtomicU64,
    /// Locked while these fields are changed.
    last: Mutex<Measurement>,
    /// See [`Headroom::note_removals`].
    removals: AtomicU64,
}

/// The last measurement of the free space near the headroom, for error messages.
#[derive(Clone, Copy, Debug, Default)]
struct Measurement {
    free_bytes: u64,
    kept_bytes: u64,
}

impl Headroom {
    pub(super) fn new(root: &Path, chosen_bytes: Option<u64>) -> Headroom {
        Headroom {
            root: root.to_owned(),
            chosen_bytes,
            is_near: AtomicBool::new(false),
            end: AtomicU64::new(0),
            margin_start: AtomicU64::new(0),
            scale: AtomicU64::new(0),
            last: Mutex::default(),
            removals: AtomicU64::new(0),
        }
    }

    #[inline]
    pub(super) fn is_near(&self) -> bool {
        self.is_near.load(Ordering::Acquire)
    }

    /// Returns true if this much free space is little enough for the disk to set a limit.
    pub(super) fn is_near_with(&self, free_bytes: u64) -> bool {
        free_bytes.saturating_sub(self.chosen_bytes.unwrap_or(BYTES_MAX)) < SCALE_MAX
    }

    /// Returns the size limit that the disk sets, as of the last measurement of its free space. Returns `None` if the
    /// free space is not near the headroom, so that the disk sets no limit. `record_bytes` returns the present size of
    /// the records.
    #[inline]
    pub(super) fn limit(&self, record_bytes: impl FnOnce() -> u64) -> Option<Limit> {
        if !self.is_near() {
            return None;
        }
        Some(Limit {
            used: record_bytes(),
            end: self.end.load(Ordering::Relaxed),
            margin_start: self.margin_start.load(Ordering::Relaxed),
            scale: self.scale.load(Ordering::Relaxed),
        })
    }

    /// Lifts the limit, because there is much free space or it cannot be measured.
    pub(super) fn set_far(&self) {
        self.is_near.store(false, Ordering::Release);
    }

    /// Updates the limit from a new measurement of the free space, and returns it.
    pub(super) fn set_free(&self, free_bytes: u64, record_bytes: u64) -> Limit {
        // `end` is the size that the records can reach before they would take a part of the headroom.
        let all_bytes = record_bytes.saturating_add(free_bytes);
        let headroom_bytes = self.chosen_bytes.unwrap_or((all_bytes / PARTS).min(BYTES_MAX));
        let end = all_bytes.saturating_sub(headroom_bytes);
        // The margin and the largest segment are shares of `scale`.
        let scale = end.max(record_bytes).min(SCALE_MAX);

        let mut last = self.last.lock();
        *last = Measurement { free_bytes, kept_bytes: headroom_bytes };
        // The margin for tombstones and results of jobs begins at `end`, or at the size of the records if that is
        // already greater. That size is capped by the earlier start of the margin, so that writing into the margin does
        // not move the margin up. `is_near` says whether the disk has set a limit before, and so whether there is an
        // earlier start.
        let earlier_start = if self.is_near() { self.margin_start.load(Ordering::Relaxed) } else { u64::MAX };
        let margin_start = end.max(record_bytes.min(earlier_start));
        self.end.store(end, Ordering::Relaxed);
        self.margin_start.store(margin_start, Ordering::Relaxed);
        self.scale.store(scale, Ordering::Relaxed);
        self.is_near.store(true, Ordering::Release);
        Limit { used: record_bytes, end, margin_start, scale }
    }

    /// Stores the store's count of removals. Returns true if it has changed since the last call.
    pub(super) fn note_removals(&self, removals: u64) -> bool {
        self.removals.swap(removals, Ordering::Relaxed) != removals
    }

    pub(super) fn full(&self, held: &[HeldSpace]) -> Error {
        let Measurement { free_bytes, kept_bytes } = *self.last.lock();
        let held: String = held.iter().map(|held| format!("; {held}")).collect();
        let advice = format!(
            "its disk has {free_bytes} bytes free, and {kept_bytes} are kept free (keep_free_bytes){held}; free \
             space, then repeat the call"
        );
        Error::with_advice(ErrorKind::Full { path: self.root.clone() }, advice)
    }
}
