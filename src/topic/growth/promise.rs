//! Keeps the line `placement` of the growth file true. `placement hash` promises that the default partitioner has
//! placed every record with a key since the topic first grew. Only then may a record replace one in another partition.
//!
//! A copy of the file that can be older than the records never has the promise, because it may have missed the
//! withdrawal.
//!
//! Invariants:
//! - The promise is withdrawn durably before a record that breaks it is appended, and is never given again.
//! - The file is read and written only under the lock of [`Promise`]. No log is synced or opened under that lock.

use std::path::PathBuf;

use super::History;
use super::file::{GrowthFile, Placement};
use crate::base::error::Result;
use crate::base::sync::{Arc, AtomicBool, Mutex, Ordering, Rank};
use crate::base::types::Offset;
use crate::log::{LogEnv, PlacementWatch};

pub(super) struct Promise {
    env: Arc<LogEnv>,
    /// The directory of the first partition, which has the growth file.
    pub(super) dir: PathBuf,
    /// Appends must be checked, because the file may have the promise, or a running growth may give it.
    is_armed: AtomicBool,
    may_have_grown: AtomicBool,
    pub(super) known: Mutex<KnownGrowth>,
}

/// What is kept in memory of the growth file.
#[derive(Default)]
pub(super) struct KnownGrowth {
    /// The cached history, with the number of partitions for which it was built.
    pub(super) history: Option<(u32, Arc<History>)>,
    /// Where the partitions ended at the last growth. It is empty if there is no promise, and `None` until it is read.
    promised_ends: Option<Vec<Offset>>,
    /// A sender has chosen the partition of a key since [`Promise::arm`].
    pub(super) is_broken: bool,
}

impl Promise {
    pub(super) fn new(env: &Arc<LogEnv>, dir: PathBuf, may_have_grown: bool) -> Promise {
        let known = Mutex::ranked(Rank::Growth, KnownGrowth::default());
        Promise {
            env: Arc::clone(env),
            dir,
            is_armed: may_have_grown.into(),
            may_have_grown: may_have_grown.into(),
            known,
        }
    }

    /// Makes appends report to the promise. Call it before a growth reads the ends of the partitions.
    pub(super) fn arm(&self) {
        let mut known = self.known.lock();
        known.is_broken = false;
        self.may_have_grown.store(true, Ordering::SeqCst);
        self.is_armed.store(true, Ordering::SeqCst);
    }

    /// Replaces the growth file, and invalidates what is cached of it.
    pub(super) fn write(&self, known: &mut KnownGrowth, file: &GrowthFile) -> Result<()> {
        known.history = None;
        known.promised_ends = None;
        file.write(self.env.storage.as_ref(), &self.dir)
    }

    /// A damaged file promises nothing, and neither does the copy that a repair puts in its place.
    fn read_unless_damaged(&self) -> Result<GrowthFile> {
        match GrowthFile::read(self.env.storage.as_ref(), &self.dir) {
            Err(error) if error.is_corrupt() => Ok(GrowthFile::default()),
            read => read,
        }
    }

    /// Whether new records would get offsets from before the last growth, and so would count as older than they are.
    /// A repair or a copy of the store can end a log that early.
    fn reuses_offsets(&self, known: &mut KnownGrowth, partition: i32, log_end: Offset) -> Result<bool> {
        let ends = match &mut known.promised_ends {
            Some(ends) => ends,
            unread => unread.insert(self.read_unless_damaged()?.into_promised_ends()),
        };
        Ok(ends.get(partition as usize).is_some_and(|end| log_end < *end))
    }
}

impl PlacementWatch for Promise {
    fn is_armed(&self) -> bool {
        self.is_armed.load(Ordering::SeqCst)
    }

    fn growth_ends(&self, partition: i32) -> Result<Vec<Offset>> {
        if !self.may_have_grown.load(Ordering::SeqCst) {
            return Ok(Vec::new());
        }
        let growths = self.read_unless_damaged()?.growths;
        Ok(growths.into_iter().filter_map(|growth| growth.ends?.get(partition as usize).copied()).collect())
    }

    /// Durably withdraws the promise that the hash has placed all keys, if this append breaks it: if a sender has
    /// chosen the partition of a key, or if the append reuses offsets from before the last growth.
    fn before_append(&self, partition: i32, log_end: Offset, has_chosen_keys: bool) -> Result<()> {
        let mut known = self.known.lock();
        let breaks_promise = has_chosen_keys || self.reuses_offsets(&mut known, partition, log_end)?;
        if !breaks_promise || !self.is_armed() {
            return Ok(());
        }
        known.is_broken = true;
        let mut file = self.read_unless_damaged()?;
        // A file without a `placement` line promises nothing. A file with one is rewritten even if it already says
        // `Sender`, because a kill or an error may have come before the sync of that earlier withdrawal.
        if file.placement.is_some() {
            file.placement = Some(Placement::Sender);
            self.write(&mut known, &file)?;
        }
        self.is_armed.store(false, Ordering::SeqCst);
        Ok(())
    }
}
