//! Limits the size of a store. Records are counted as they are written. The other files are measured from time to time,
//! and more often the less room is left.

use crate::error::{Error, ErrorKind, HeldSpace, Result};
use crate::sync::{Arc, AtomicBool, AtomicI64, AtomicU64, Mutex, OnceLock, Ordering};

/// Commits are never refused, because without them a hold would never release its records. Their logs are compacted
/// each time that they have added this much to a full store or a full disk.
const EXCESS_BYTES: u64 = 16 * 1024;

/// The margin for the other writes that lead to free space is the limit divided by this.
const MARGIN_PARTS: u64 = 20;
/// This is more than the smallest segment.
const MARGIN_MIN: u64 = 20 * 1024;

/// Files besides the records count as far as they exceed the limit divided by this. So in most stores the records can
/// use all of it.
const OTHER_FILES_PARTS: u64 = 20;

/// What a new segment adds besides its records: two indexes, a snapshot, and the rest of its last block.
const SEGMENT_FILES_BYTES: u64 = 16 * 1024;

/// A store is tight if less than its limit divided by this is left.
const TIGHT_PARTS: u64 = 16;

/// The other files are measured again after the free space divided by this is written.
const STEPS_IN_FREE_SPACE: u64 = 16;
/// They are not measured more often than this while a store fills up to its limit.
const STEPS_IN_LIMIT: u64 = 64;

/// See [`Quota::few_commits_bytes`], which is at most the limit divided by this.
const FEW_COMMITS_PARTS: u64 = 16;

/// Returns the size above which a store with this limit is tight.
fn tight_above(limit: u64) -> u64 {
    limit - limit / TIGHT_PARTS
}

/// How many bytes a store may have, and how many it has.
#[derive(Debug, Default)]
pub(crate) struct Quota {
    limit: OnceLock<u64>,
    /// The bytes of records.
    used: AtomicU64,
    /// The bytes of records that are accepted and not written yet.
    reserved: AtomicU64,
    /// Where the margin begins: at the limit, or at the size of a store that was opened above it.
    margin_start: AtomicU64,
    /// See [`EXCESS_BYTES`].
    excess: AtomicU64,
    /// How often commits were appended to a full store or a full disk, or records were released.
    commits: AtomicU64,
    /// How often files with records were removed.
    removals: AtomicU64,
    /// What counts of the other files.
    other_files: AtomicU64,
    /// How much may still be written before they are measured again.
    unmeasured: AtomicI64,
    /// Whether little or nothing of it is left.
    tight: AtomicBool,
    /// What uses most of the space, according to the last check.
    held: Mutex<Arc<[HeldSpace]>>,
    /// How many archivers keep segments open, and how much of `used` the store has deleted meanwhile.
    holders: AtomicU64,
    deleted: AtomicU64,
}

impl Quota {
    pub(crate) fn begin(&self, limit: u64, used: u64) {
        // This is called only once, when the store is opened.
        let _ = self.limit.set(limit);
        self.margin_start.store(limit.max(used), Ordering::Relaxed);
        self.add(used);
    }

    pub(crate) fn limit(&self) -> Option<u64> {
        self.limit.get().copied()
    }

    pub(crate) fn used(&self) -> u64 {
        self.used.load(Ordering::Relaxed) + self.other_files.load(Ordering::Relaxed)
    }

    /// Returns true if the other files should be measured, and then false until more is written.
    #[inline]
    pub(crate) fn take_measurement(&self) -> bool {
        self.unmeasured.load(Ordering::Relaxed) < 0
            && self.unmeasured.swap(self.step(), Ordering::Relaxed) < 0
    }

    /// Returns how much may be written between two measurements.
    fn step(&self) -> i64 {
        let Some(limit) = self.limit() else { return 0 };
        let free = limit.saturating_sub(self.used());
        let step = (free / STEPS_IN_FREE_SPACE).max(limit / STEPS_IN_LIMIT).max(SEGMENT_FILES_BYTES);
        step.cast_signed()
    }

    /// Sets what the store needs besides its records.
    pub(crate) fn set_other_files(&self, bytes: u64) {
        let Some(limit) = self.limit() else { return };
        self.other_files.store(bytes.saturating_sub(limit / OTHER_FILES_PARTS), Ordering::Relaxed);
        self.unmeasured.store(self.step(), Ordering::Relaxed);
        self.tight.store(self.used() > tight_above(limit), Ordering::Relaxed);
    }

    pub(crate) fn add_segment(&self) {
        if self.limit().is_some() {
            self.unmeasured.fetch_sub(SEGMENT_FILES_BYTES.cast_signed(), Ordering::Relaxed);
        }
    }

    /// Returns true if less than a sixteenth is left.
    #[inline]
    pub(crate) fn is_tight(&self) -> bool {
        self.tight.load(Ordering::Relaxed)
    }

    pub(crate) fn add(&self, bytes: u64) {
        if let Some(limit) = self.limit() {
            self.used.fetch_add(bytes, Ordering::Relaxed);
            self.unmeasured.fetch_sub(bytes.cast_signed(), Ordering::Relaxed);
            if self.used() > tight_above(limit) {
                self.tight.store(true, Ordering::Relaxed);
            }
        }
    }

    pub(crate) fn subtract(&self, bytes: u64) {
        self.deleted.fetch_add(bytes, Ordering::SeqCst);
        if self.holders.load(Ordering::SeqCst) == 0 {
            self.subtract_deleted();
        }
        if bytes > 0 {
            self.note_removal();
        }
    }

    /// Notes that space has become free.
    pub(in crate::log) fn note_removal(&self) {
        self.removals.fetch_add(1, Ordering::SeqCst);
    }

    /// Returns a number that changes whenever the store frees space.
    #[inline]
    pub(crate) fn removals(&self) -> u64 {
        self.removals.load(Ordering::SeqCst)
    }

    /// From now on deleted bytes count as used, because their files may stay open.
    pub(crate) fn hold(&self) {
        self.holders.fetch_add(1, Ordering::SeqCst);
    }

    /// Ends a [`Quota::hold`]. Returns true if less is used now.
    pub(crate) fn release(&self) -> bool {
        self.holders.fetch_sub(1, Ordering::SeqCst) == 1 && self.subtract_deleted()
    }

    fn subtract_deleted(&self) -> bool {
        let bytes = self.deleted.swap(0, Ordering::SeqCst);
        if let Some(limit) = self.limit() {
            let less = |used: u64| Some(used.saturating_sub(bytes));
            let _ = self.used.fetch_update(Ordering::Relaxed, Ordering::Relaxed, less);
            // Indexes have gone with the records.
            if bytes > 0 && self.other_files.load(Ordering::Relaxed) > 0 {
                self.unmeasured.store(-1, Ordering::Relaxed);
            }
            if self.used() <= tight_above(limit) {
                self.tight.store(false, Ordering::Relaxed);
            }
        }
        bytes > 0
    }

    /// Returns an error if the store has no room for this many more bytes.
    #[inline]
    pub(crate) fn admit(&self, bytes: u64) -> Result<()> {
        if self.has_room(bytes) { Ok(()) } else { Err(self.full()) }
    }

    #[inline]
    pub(in crate::log) fn has_room(&self, bytes: u64) -> bool {
        self.limit().is_none_or(|limit| self.taken().saturating_add(bytes) <= limit)
    }

    /// Returns true if these bytes exceed the margin by at most `extra`.
    pub(in crate::log) fn has_margin(&self, bytes: u64, extra: u64) -> bool {
        let over = (self.taken() + bytes).saturating_sub(self.margin_start.load(Ordering::Relaxed));
        self.limit().is_none_or(|limit| over <= (limit / MARGIN_PARTS).max(MARGIN_MIN) + extra)
    }

    fn taken(&self) -> u64 {
        self.reserved.load(Ordering::SeqCst) + self.used()
    }

    pub(in crate::log) fn reserve(&self, bytes: u64) {
        self.reserved.fetch_add(bytes, Ordering::SeqCst);
    }

    pub(in crate::log) fn unreserve(&self, bytes: u64) {
        self.reserved.fetch_sub(bytes, Ordering::SeqCst);
    }

    /// Counts a commit that was appended to a full store or a full disk.
    pub(in crate::log) fn add_excess(&self, bytes: u64) {
        self.excess.fetch_add(bytes, Ordering::Relaxed);
        self.note_commit();
    }

    /// Notes a commit or a release, after which more records may be deletable.
    pub(in crate::log) fn note_commit(&self) {
        self.commits.fetch_add(1, Ordering::Relaxed);
    }

    /// Returns a number that changes with each of these.
    pub(crate) fn commits(&self) -> u64 {
        self.commits.load(Ordering::Relaxed)
    }

    /// Returns true once for every [`EXCESS_BYTES`].
    pub(crate) fn take_excess(&self) -> bool {
        self.excess.load(Ordering::Relaxed) >= EXCESS_BYTES && self.excess.swap(0, Ordering::Relaxed) > 0
    }

    /// Returns how many bytes an internal topic of commits may gain before it is worth compacting it to free space.
    pub(crate) fn few_commits_bytes(&self) -> u64 {
        self.limit().map_or(u64::MAX, |limit| limit / FEW_COMMITS_PARTS).min(EXCESS_BYTES / 2)
    }

    #[cold]
    pub(in crate::log) fn full(&self) -> Error {
        let max_store_bytes = self.limit().unwrap_or(u64::MAX);
        let held = Arc::clone(&self.held.lock());
        ErrorKind::StoreFull { max_store_bytes, used_bytes: self.taken(), held }.into()
    }

    pub(crate) fn set_held(&self, held: Vec<HeldSpace>) {
        *self.held.lock() = held.into();
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_quota_counts_used_bytes_and_reports_when_little_is_left() {
        let quota = Quota::default();
        quota.add(1 << 60);
        quota.admit(1 << 60).unwrap();
        assert!(!quota.is_tight(), "without a limit nothing is full");
        let quota = Quota::default();
        quota.begin(1_600, 1_000);
        quota.add(400);
        assert!(!quota.is_tight());
        quota.add(101);
        assert!(quota.is_tight());
        quota.admit(99).unwrap();
        let error = quota.admit(100).unwrap_err();
        assert!(error.is_retriable());
        assert!(matches!(
            error.kind(),
            ErrorKind::StoreFull { max_store_bytes: 1_600, used_bytes: 1_501, .. }
        ));
        quota.add(99);
        quota.subtract(1_500);
        assert!(!quota.is_tight());
        assert_eq!(quota.used(), 100);
        quota.subtract(1_000);
        assert_eq!(quota.used(), 0);
    }
}
