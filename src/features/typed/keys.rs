//! The keys of a table in their order, which the index of its topic does not know.
//!
//! Invariant: each key that has a row is listed. A listed key need not have one, because its record can belong to an
//! open transaction, or be replaced in another partition. So only the index says whether a row exists.

use std::collections::{BTreeMap, BTreeSet};
use std::ops::{Bound, RangeBounds};

use crate::base::sync::{Mutex, MutexGuard};
use crate::wall::{Replay, Replayable};
use crate::{IsolationLevel, Offset, Partition, Records, Result, Topic};

/// The lower and the upper bound of encoded keys.
pub(super) type KeyRange = [Bound<Vec<u8>>; 2];

/// The keys of each partition, by its number.
#[derive(Default)]
pub(super) struct SortedKeys(Mutex<BTreeMap<i32, PartitionKeys>>);

struct PartitionKeys {
    /// Where the log began at the first read. Retention deletes rows without tombstones, whose keys must not pile up.
    log_start: Offset,
    /// The keys up to the first open transaction.
    stable: Keys,
    /// The keys from there on, because the index finds the committed records among these too.
    unstable: Keys,
}

struct Keys {
    replay: Replay,
    /// With `ReadUncommitted` a tombstone may never be committed, so it removes no key.
    level: IsolationLevel,
    keys: BTreeSet<Box<[u8]>>,
}

impl SortedKeys {
    /// Returns the smallest listed key in `range`, or the greatest with `from_back`.
    pub(super) fn outermost(
        &self,
        topic: &Topic,
        range: &KeyRange,
        from_back: bool,
    ) -> Result<Option<Vec<u8>>> {
        topic.follow_growth()?;
        let mut found = Vec::new();
        for partition in topic.iter_partitions() {
            let keys = self.caught_up(&partition)?;
            let PartitionKeys { stable, unstable, .. } = &keys[&partition.number()];
            found.extend([stable, unstable].into_iter().filter_map(|keys| keys.outermost(range, from_back)));
        }
        Ok(if from_back { found.into_iter().max() } else { found.into_iter().min() })
    }

    /// Applies the records that the partition has now, and locks the keys.
    fn caught_up(&self, partition: &Partition) -> Result<MutexGuard<'_, BTreeMap<i32, PartitionKeys>>> {
        let log_start = partition.try_log_start_offset()?;
        let mut goal = None;
        loop {
            // In this order the log is never older than the replays, which another thread can move to a later log.
            let replays @ [stable, unstable] =
                PartitionKeys::of(&mut self.0.lock(), partition, log_start).replays();
            let log = partition.opened()?;
            // A compaction can replace a record before the goal by one after it, so the goal moves then.
            let version = log.version();
            goal.take_if(|(of, _)| *of != version);
            let (_, end) = *goal.get_or_insert((version, log.high_watermark()));
            let stable_step = log.read_step(stable, end)?;
            let unstable_step = if stable_step.is_none() { log.read_step(unstable, end)? } else { None };
            // A compaction during the read can have removed the abort of a tombstone that was read.
            if log.version() != version {
                continue;
            }

            let mut all = self.0.lock();
            let keys = PartitionKeys::of(&mut all, partition, log_start);
            if let Some(step) = stable_step {
                step.apply_to(&mut keys.stable)?;
                keys.unstable = Keys::new(keys.stable.replay.next(), IsolationLevel::ReadUncommitted);
            } else if let Some(step) = unstable_step {
                step.apply_to(&mut keys.unstable)?;
            } else if keys.replays() == replays {
                return Ok(all);
            }
        }
    }
}

impl PartitionKeys {
    /// Returns the keys of a partition. They are begun again if its log has lost its beginning since.
    fn of<'a>(all: &'a mut BTreeMap<i32, Self>, partition: &Partition, log_start: Offset) -> &'a mut Self {
        let new = || PartitionKeys {
            log_start,
            stable: Keys::new(0, IsolationLevel::ReadCommitted),
            unstable: Keys::new(0, IsolationLevel::ReadUncommitted),
        };
        let keys = all.entry(partition.number()).or_insert_with(new);
        if keys.log_start < log_start {
            *keys = new();
        }
        keys
    }

    fn replays(&self) -> [Replay; 2] {
        [self.stable.replay, self.unstable.replay]
    }
}

impl Keys {
    fn new(start: Offset, level: IsolationLevel) -> Keys {
        Keys { replay: Replay::new(start, level), level, keys: BTreeSet::new() }
    }

    fn outermost(&self, range: &KeyRange, from_back: bool) -> Option<Vec<u8>> {
        let [start, end] = range.each_ref().map(|bound| bound.as_ref().map(Vec::as_slice));
        // The set panics if a range ends before it starts, so it gets only the near bound.
        let key = if from_back {
            self.keys.range::<[u8], _>((Bound::Unbounded, end)).next_back()
        } else {
            self.keys.range::<[u8], _>((start, Bound::Unbounded)).next()
        }?;
        RangeBounds::<[u8]>::contains(&(start, end), &**key).then(|| key.to_vec())
    }
}

impl Replayable for Keys {
    fn replay(&mut self) -> &mut Replay {
        &mut self.replay
    }

    fn clear(&mut self) -> Result<()> {
        self.keys.clear();
        Ok(())
    }

    fn apply(&mut self, records: &Records) -> Result<()> {
        for record in records {
            let Some(key) = record.key() else { continue };
            // An erased record gets its value back if its lost encryption key is found.
            if record.value().is_some() || record.is_erased() {
                self.keys.insert(key.into());
            } else if self.level == IsolationLevel::ReadCommitted {
                self.keys.remove(key);
            }
        }
        Ok(())
    }
}
