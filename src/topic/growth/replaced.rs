//! Lets a record of a compacted topic replace the older records of its key in other partitions, after the topic has
//! got more partitions. They are removed when the newer one was compacted, or before it is deleted.
//!
//! That needs the promise that the hash has placed all keys (`promise`). Without it, the same key can mean different
//! things in two partitions. Then the older values stay, and so do the tombstones that hide them.
//!
//! Invariants:
//! - A tombstone is compacted away only after the other partitions were searched for its key, and have no older value.
//! - With the promise, retention and `delete_records` pass a record only after that search, unless it fails while
//!   space is needed.
//! - The newer record is committed and durable before an older one is removed.
//! - One thread at a time does this for a topic.

use std::collections::BTreeMap;
use std::ops::Range;
use std::time::{Duration, Instant};

use super::newer::{Interrupted, MovedKeysSurvey, NewerKeys, ReplacedRecords};
use super::{History, has_never_grown};
use crate::base::config::IsolationLevel;
use crate::base::error::{ErrorKind, Result};
use crate::base::sync::{Arc, Mutex, Turn};
use crate::base::types::Offset;
use crate::log::compact::CompactOptions;
use crate::log::{Log, LogId, sync_below};
use crate::topic::TopicInner;

/// The limit of needed tombstones that are listed for a partition. Beyond it, all later tombstones are kept.
const NEEDED_MAX: usize = 1 << 20;

/// How often a thread that waits for the topic's turn checks whether it has to stop.
const STOP_CHECK_INTERVAL: Duration = Duration::from_millis(100);

#[derive(Default)]
pub(super) struct Replacing {
    turn: Turn,
    partitions: Mutex<BTreeMap<i32, SearchProgress>>,
}

/// The progress of the search for the records that one partition replaces.
#[derive(Default)]
struct SearchProgress {
    /// The log to which the progress applies.
    log: LogId,
    /// The records below this offset need no further search: none of them is a tombstone that is still needed.
    done_to: Offset,
    /// The other partitions were searched for the keys below this offset.
    searched_to: Offset,
    /// Retention waits until the search reaches this offset.
    wanted_to: Offset,
    tombstones: NeededTombstones,
    survey: MovedKeysSurvey,
}

/// The tombstones of a partition that a compaction must keep, because they can hide a value in another partition.
#[derive(Clone, Default)]
pub(crate) struct NeededTombstones {
    /// Ascending.
    offsets: Arc<Vec<Offset>>,
    /// All tombstones from this offset on are kept, because they were not searched for or are too many to list.
    all_from: Offset,
}

impl NeededTombstones {
    pub(crate) fn contains(&self, offset: Offset) -> bool {
        offset >= self.all_from || self.offsets.binary_search(&offset).is_ok()
    }

    /// Adds the `needed` tombstones that a search has found from `all_from` to `end`. If the list would become too
    /// long, all tombstones from the first of them on are kept instead.
    fn extend(&mut self, mut needed: Vec<Offset>, end: Offset) {
        needed.sort();
        self.all_from = end;
        if self.offsets.len() + needed.len() > NEEDED_MAX {
            self.all_from = needed.first().copied().unwrap_or(end);
        } else {
            Arc::make_mut(&mut self.offsets).append(&mut needed);
        }
    }

    fn first(&self) -> Offset {
        self.offsets.first().copied().unwrap_or(self.all_from)
    }
}

/// The result of searching for the keys of one offset range.
struct SearchResult {
    end: Offset,
    /// The tombstones that are still needed, or `None` if a damaged partition can have a value of any key.
    needed: Option<Vec<Offset>>,
}

impl TopicInner {
    /// Returns the history of a compacted topic that may have grown.
    fn compacted_history(&self) -> Result<Option<Arc<History>>> {
        if has_never_grown(self.id, self.partitions())
            || !self.config().cleanup.compact
            || self.check_user_topic().is_err()
        {
            return Ok(None);
        }
        Ok(Some(self.history()?).filter(|history| history.may_have_grown()))
    }

    /// Whether a record replaces those of its key in the partitions that the key had before a growth.
    pub(crate) fn compacts_across_partitions(&self) -> Result<bool> {
        Ok(self.compacted_history()?.is_some_and(|history| history.is_hashed))
    }

    /// Calls `work` with the progress of `log`, which says up to which offset the other partitions were searched for
    /// older records of its keys. For a new log, the progress begins at the offset that was last saved
    /// on the disk.
    fn with_progress<T>(&self, log: &Log, work: impl FnOnce(&mut SearchProgress) -> T) -> T {
        let stored = log.compaction.replaced_to();
        let mut partitions = self.growth.replacing.partitions.lock();
        let progress = partitions.entry(log.partition()).or_default();
        if progress.log != log.id() {
            *progress = SearchProgress {
                log: log.id(),
                done_to: stored,
                searched_to: stored,
                tombstones: NeededTombstones { all_from: stored, ..NeededTombstones::default() },
                ..SearchProgress::default()
            };
        }
        work(progress)
    }

    pub(crate) fn needed_tombstones(&self, log: &Log) -> Result<NeededTombstones> {
        if self.compacted_history()?.is_none() {
            return Ok(NeededTombstones { all_from: Offset::MAX, ..NeededTombstones::default() });
        }
        Ok(self.with_progress(log, |progress| progress.tombstones.clone()))
    }

    /// After a compaction, makes the next search cover the kept tombstones again, because the values that they hid may
    /// be gone.
    pub(crate) fn note_compaction(&self, log: &Log) {
        if let Some(progress) = self.growth.replacing.partitions.lock().get_mut(&log.partition()) {
            progress.searched_to = progress.done_to;
        }
    }

    /// Returns how far the start of a log may move towards `to`. In a compacted topic that has grown, and whose keys
    /// were all placed by the hash, a record may be deleted only after the other partitions were searched for older
    /// records of its key. If that search has not reached `to`, it is requested up to there (`wanted_to`), which makes
    /// `remove_replaced` due.
    pub(crate) fn deletable_to(&self, log: &Log, to: Offset) -> Result<Offset> {
        if self.env.is_read_only() || !self.compacts_across_partitions()? {
            return Ok(to);
        }
        let wanted_to = to.min(log.read_end(IsolationLevel::ReadCommitted)?);
        let start = log.log_start();
        Ok(self.with_progress(log, |progress| {
            progress.wanted_to = progress.wanted_to.max(wanted_to);
            let searched_to = progress.searched_to.max(start);
            if searched_to >= wanted_to { to } else { searched_to }
        }))
    }

    /// Returns the offset up to which the search is due, if it is.
    fn replacing_due_to(&self, log: &Log) -> Option<Offset> {
        let cleaned_to = log.compaction.cleaned_to().unwrap_or(0).min(log.high_watermark());
        let start = log.log_start();
        self.with_progress(log, |progress| {
            let to = progress.wanted_to.max(cleaned_to);
            (progress.searched_to.max(start) < to).then_some(to)
        })
    }

    pub(crate) fn is_replacing_due(&self, log: &Log) -> Result<bool> {
        if self.env.is_read_only() || !log.is_in_use() {
            return Ok(false);
        }
        Ok(self.compacted_history()?.is_some() && self.replacing_due_to(log).is_some())
    }

    /// Removes from the other partitions the older records of the keys in `log`, as far as `log` was compacted or is
    /// about to be deleted. Also finds the tombstones of `log` that are *needed*, because they still hide a value in
    /// another partition. Returns `false` if `options.stop` has interrupted it. The next call then continues.
    pub(crate) fn remove_replaced(&self, log: &Arc<Log>, options: &CompactOptions<'_>) -> Result<bool> {
        if !self.is_replacing_due(log)? {
            return Ok(true);
        }
        // One thread at a time does this for a topic. Wait for the turn, unless the caller has to stop.
        let _turn = loop {
            if let Some(turn) = self.growth.replacing.turn.take_until(Instant::now() + STOP_CHECK_INTERVAL) {
                break turn;
            }
            if (options.stop)() {
                return Ok(false);
            }
        };
        // Another thread may have done the work during the wait.
        let Some(to) = self.replacing_due_to(log) else { return Ok(true) };
        let mut from = self.with_progress(log, |progress| progress.done_to).max(log.log_start());
        let mut tombstones = NeededTombstones { all_from: from, ..NeededTombstones::default() };
        while from < to {
            let searched = match self.remove_replaced_by(log, from..to, options) {
                Ok(searched) => searched,
                Err(Interrupted::Stopped) => return Ok(false),
                Err(Interrupted::Failed(error)) => return Err(error),
            };
            // The list of needed tombstones must have no holes, so it is extended only if this search was complete and
            // begins where the list ends.
            if let Some(needed) = searched.needed
                && tombstones.all_from == from
            {
                tombstones.extend(needed, searched.end);
            }
            from = searched.end;
            self.with_progress(log, |progress| {
                progress.done_to = tombstones.first();
                progress.searched_to = from;
                progress.tombstones = tombstones.clone();
            });
            // Save the progress, so that a later run continues at the first tombstone that is still needed.
            log.compactor().note_replaced_to(tombstones.first());
        }
        Ok(true)
    }

    /// Reads keys from `log` at `offsets`, as many as fit into memory, and removes their older records from the other
    /// partitions. The result says where the keys that were read end. One search collects a limited number of older
    /// records (`has_more` if there are more), so it is repeated until all are removed.
    fn remove_replaced_by(
        &self,
        log: &Arc<Log>,
        offsets: Range<Offset>,
        options: &CompactOptions<'_>,
    ) -> Result<SearchResult, Interrupted> {
        loop {
            let history = self.history()?;
            let mut keys = NewerKeys::read(log, offsets.clone(), &history, options)?;
            if keys.is_empty() {
                return Ok(SearchResult { end: keys.end, needed: Some(Vec::new()) });
            }
            let replaced = self.find_older(&mut keys, &history)?;
            // The history is a new object if meanwhile the topic has grown, or has withdrawn its promise that the hash
            // places all keys. The search may then have misjudged new records, so begin again.
            if !Arc::ptr_eq(&history, &self.history()?) {
                continue;
            }
            let mut needs_repeat = false;
            for (older_log, older) in replaced.older.iter().filter(|(_, older)| !older.offsets.is_empty()) {
                // The newer records must be durable before an older one is removed.
                sync_below(log, keys.end)?;
                let is_finished = older_log.compactor().remove(&older.offsets, options)?;
                if !is_finished {
                    return Err(Interrupted::Stopped);
                }
                needs_repeat |= replaced.has_more;
            }
            // Finish, unless something was removed and the search had found more than it could collect. The tombstones
            // that still hide a value (`needed`) are known only after a complete search.
            if !needs_repeat {
                let is_complete = !replaced.has_damage && !replaced.has_more;
                let needed = is_complete.then(|| keys.needed_tombstones().collect());
                return Ok(SearchResult { end: keys.end, needed });
            }
        }
    }

    /// Searches all partitions of the topic for the records that `keys` replace. A damaged partition sets `has_damage`,
    /// and nothing is removed from it.
    fn find_older(
        &self,
        keys: &mut NewerKeys<'_>,
        history: &History,
    ) -> Result<ReplacedInTopic, Interrupted> {
        let mut replaced = ReplacedInTopic::default();
        for partition in 0..history.partitions() as i32 {
            let log = match self.log_without_offset_check(partition) {
                Ok(log) => log,
                // The directory of a broker need not have all partitions.
                Err(error) if matches!(error.kind(), ErrorKind::UnknownPartition { .. }) => continue,
                // A damaged partition does not fail the search. Its readers and writers get the error.
                Err(error) if matches!(error.kind(), ErrorKind::Damaged { .. }) => {
                    replaced.has_damage = true;
                    continue;
                }
                Err(error) => return Err(error.into()),
            };
            // The survey remembers where this partition has records whose keys have moved, so that later searches can
            // skip the rest. `older_in` updates the copy, which is stored again below.
            let mut survey = self.with_progress(&log, |progress| progress.survey.clone());
            let older = keys.older_in(&log, &mut survey)?;
            replaced.has_damage |= older.has_damage;
            replaced.has_more |= older.has_more;
            self.with_progress(&log, |progress| progress.survey = survey);
            // Nothing is removed from a damaged log, because a damaged segment cannot be rewritten.
            if !older.has_damage {
                replaced.older.push((log, older));
            }
        }
        Ok(replaced)
    }
}

/// What a search has found in all partitions.
#[derive(Default)]
struct ReplacedInTopic {
    older: Vec<(Arc<Log>, ReplacedRecords)>,
    has_more: bool,
    has_damage: bool,
}
