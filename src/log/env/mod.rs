//! What the logs of a store share, and how they wake its maintenance threads.

pub(super) mod opened;
pub(crate) mod quota;

use std::path::PathBuf;
use std::time::Duration;

use super::flush::multi_log::Rounds;
use super::flush::unsynced::UnsyncedLogs;
use super::follower::watcher::Lookout;
use super::key_index::IndexMemory;
use super::producers::names::ProducerNames;
use super::producers::stable_offset::Outcomes;
use crate::cipher::SharedKeyring;
use crate::error::{Error, ErrorKind};
use crate::metrics::AllPins;
use crate::storage::Storage;
use crate::sync::{Arc, AtomicBool, Helpers, Mutex, Ordering, Wake, callback};
use crate::time::{Clock, Still, Trusted};
use crate::types::ReadOnly;
use quota::Upkeep;

/// What all logs of a store share.
#[derive(Debug)]
pub(crate) struct Context {
    pub(crate) storage: Arc<dyn Storage>,
    pub(crate) clock: Arc<dyn Clock>,
    pub(crate) root: PathBuf,
    pub(crate) read_only: bool,
    /// Whether the store is in memory and does not outlive the process.
    pub(crate) in_memory: bool,
    /// How many threads may sync, create or recover partitions together.
    pub(crate) threads: usize,
    pub(crate) helpers: Helpers,
    pub(crate) rounds: Rounds,
    pub(crate) outcomes: Outcomes,
    /// How many logs may have unsynced files.
    pub(crate) dirty_max: usize,
    /// Set if a recovery point has changed since the offset files were written.
    pub(crate) offset_files_due: AtomicBool,
    /// The first error that lost records after their producer or writer was dropped. Closing the store
    /// returns it.
    pub(crate) unheard: Mutex<Option<Error>>,
    /// Which records a read-only store shows.
    pub(crate) shows: ReadOnly,
    /// Finds new records for waiting readers, in a read-only store.
    pub(crate) lookout: Option<Arc<Lookout>>,
    pub(crate) unsynced: UnsyncedLogs,
    pub(crate) wake: Wake,
    pub(crate) pins: AllPins,
    /// Producers that have a name.
    pub(crate) producer_names: Arc<ProducerNames>,
    /// How long a partition remembers a producer that writes nothing.
    pub(crate) producer_id_expiration_ms: u64,
    pub(crate) upkeep: Upkeep,
    pub(crate) index_memory: Arc<IndexMemory>,
    pub(crate) keyring: SharedKeyring,
}

impl Context {
    /// Returns the context for logs of the same store that are read from another disk, such as one that does
    /// not change, or that show other records.
    pub(super) fn with_storage(&self, storage: Arc<dyn Storage>, shows: ReadOnly) -> Context {
        let context = Context {
            storage,
            clock: Arc::clone(&self.clock),
            root: self.root.clone(),
            read_only: true,
            in_memory: self.in_memory,
            threads: 1,
            helpers: Helpers::new(1),
            rounds: Rounds::default(),
            outcomes: Outcomes::default(),
            dirty_max: self.dirty_max,
            offset_files_due: AtomicBool::default(),
            unheard: Mutex::default(),
            shows,
            lookout: None,
            unsynced: UnsyncedLogs::default(),
            wake: Wake::default(),
            pins: AllPins::default(),
            producer_names: Arc::clone(&self.producer_names),
            producer_id_expiration_ms: self.producer_id_expiration_ms,
            upkeep: Upkeep::default(),
            index_memory: Arc::clone(&self.index_memory),
            keyring: self.keyring.clone(),
        };
        context.upkeep.begin(context.clock.as_ref());
        context
    }

    /// Syncs the logs that have waited longest if too many have unsynced files, because such files must stay
    /// open. For threads that have appended; a leader must not call it.
    pub(crate) fn bound_dirty(&self) {
        // Other stores of the process may have been opened since, and get a share of the descriptors.
        let max = self.dirty_max.min(self.storage.max_open_files() / 2);
        // An append from inside a delivery hook must not wait for a sync. The next append does it.
        if callback::is_inside() {
            return;
        }
        for log in self.unsynced.oldest_over(max) {
            // If this fails, the users of that partition get the error.
            let _ = log.sync_all();
        }
    }

    /// Requests that the offset files are written soon.
    pub(crate) fn ask_for_offset_files(&self) {
        if !self.offset_files_due.swap(true, Ordering::SeqCst) {
            let now = self.clock.monotonic();
            self.wake.wake_by(now, now.saturating_add(OFFSET_FILES_INTERVAL));
        }
    }

    /// Keeps this thread from calling the user's clock until the guard is dropped. Called before taking a
    /// lock under which the time is needed.
    pub(crate) fn hold_clock(&self) -> Still {
        Still::begin(self.clock.as_ref())
    }

    /// Keeps the first error that could not be returned to anyone.
    pub(crate) fn note_unheard(&self, error: Error) {
        // If the topic was deleted, its records are not missed.
        if !matches!(error.kind(), ErrorKind::TopicDeleted { .. }) {
            self.unheard.lock().get_or_insert(error);
        }
    }

    /// Returns the time that determines the age of records.
    pub(crate) fn trusted_now(&self) -> Trusted {
        self.upkeep.now(self.clock.as_ref())
    }
}

/// The shortest time between two writes of the offset files.
pub(crate) const OFFSET_FILES_INTERVAL: Duration = Duration::from_secs(1);
