//! One life of the store, as its actors see it: what counts as acknowledged, and which errors have a cause.
//!
//! A crash copies the disk, and the threads go on with the old one until they notice. So an acknowledgement counts only
//! if it came before the copy began, and nothing counts after the copy has ended.

use std::collections::BTreeSet;
use std::fmt::Debug;
use std::ops::Deref;
use std::panic::Location;
use std::path::Path;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering::SeqCst};
use std::sync::{Arc, Mutex};

use logstead::testing::SimDisk;
use logstead::{Durability, Error, ErrorKind, Result, Store};

use super::ledger::{Certainty, Id, Ledger, id_of};
use super::plan::SCRATCH;
use super::world::World;

#[derive(Clone, Copy, Debug, PartialEq)]
pub(super) enum Phase {
    Busy,
    /// No new work begins, and the services finish what there is.
    CatchingUp,
    Closing,
    /// The disk of the next life is being made.
    Copying,
    Dead,
    /// The last life, in which no call may fail.
    Calm,
}

pub(super) struct Life {
    world: Arc<World>,
    pub(super) store: Store,
    pub(super) disk: SimDisk,
    phase: Mutex<Phase>,
    /// The steps of the senders. They measure the length of a life, so that a slow machine tests as much.
    pub(super) steps: AtomicU64,
    /// Set before the disk is told to fail.
    pub(super) had_outage: AtomicBool,
    /// Set before the disk is told to fail a sync, which can take records that were only written.
    pub(super) had_failed_sync: AtomicBool,
    /// The partitions and keys that a handler of the plain worker pool has now.
    pub(super) keys_in_hand: Mutex<BTreeSet<(i32, String)>>,
}

impl Deref for Life {
    type Target = World;

    fn deref(&self) -> &World {
        &self.world
    }
}

impl Life {
    pub(super) fn new(world: &Arc<World>, store: Store, disk: SimDisk, phase: Phase) -> Arc<Life> {
        Arc::new(Life {
            world: world.clone(),
            store,
            disk,
            phase: Mutex::new(phase),
            steps: AtomicU64::default(),
            had_outage: AtomicBool::default(),
            had_failed_sync: AtomicBool::default(),
            keys_in_hand: Mutex::default(),
        })
    }

    pub(super) fn phase(&self) -> Phase {
        *self.phase.lock().unwrap()
    }

    pub(super) fn enter(&self, phase: Phase) {
        *self.phase.lock().unwrap() = phase;
    }

    pub(super) fn goes_on(&self) -> bool {
        matches!(self.phase(), Phase::Busy | Phase::Copying)
    }

    /// Pauses, and returns whether the actor takes another step with its handles. It takes `steps` on average.
    pub(super) fn keeps_handles(&self, steps: u64) -> bool {
        self.pause(5);
        self.goes_on() && !self.one_in(steps)
    }

    /// Notes the answer of a call, unless the next life may not know of that call.
    pub(super) fn note(&self, ledger: &Ledger, id: Id, certainty: Certainty) {
        if !matches!(self.phase(), Phase::Copying | Phase::Dead) {
            ledger.set(id, certainty);
        }
    }

    /// Notes that the input or the event store has acknowledged an id.
    pub(super) fn acknowledge(&self, ledger: &Ledger, id: Id) {
        let is_synced = self.plan.durability == Durability::Disk;
        self.note(ledger, id, if is_synced { Certainty::Durable } else { Certainty::Written });
    }

    /// Fails the run without a panic, which a worker pool would catch.
    pub(super) fn require(&self, holds: bool, rule: &str, detail: impl Debug) {
        if !holds && self.phase() != Phase::Dead {
            self.fail(format!("broken rule: {rule}: {detail:?}"));
        }
    }

    /// Checks a record that a reader has got.
    pub(super) fn check_offered(&self, reader: &str, id: Id) {
        let may_exist = self.records.get(id) != Certainty::Never;
        self.require(may_exist, "no reader gets an aborted or refused record", (reader, id));
    }

    /// Returns the value of a call. An error fails the run unless it has a cause.
    #[track_caller]
    pub(super) fn attempt<T>(&self, result: Result<T>) -> Option<T> {
        if let Err(error) = &result {
            let thread = std::thread::current();
            let actor = thread.name().unwrap_or_default();
            let place = Location::caller();
            let detail = format_args!("{actor} at {place}: {:?}", error.kind());
            self.require(self.has_cause(error), "each error has a cause", detail);
        }
        result.ok()
    }

    fn has_cause(&self, error: &Error) -> bool {
        use ErrorKind::*;

        let had_outage = self.had_outage.load(SeqCst);
        let is_closing = self.phase() == Phase::Closing;
        let says = |words: &str| error.to_string().contains(words);
        match error.kind() {
            _ if self.phase() == Phase::Calm => false,
            // Another handle has rebuilt a view that had dropped events.
            TopicDeleted { .. } if says(".view.") => {
                self.had_failed_sync.load(SeqCst) && self.plan.has_rivals
            }
            TopicDeleted { .. } | UnknownTopic { .. } | UnknownPartition { .. } => says(SCRATCH),
            // The last commit of a pool fails if one of its topics was replaced during its stop.
            NotOwner { .. } => says(SCRATCH),
            TransactionAborted { .. } if says(SCRATCH) => true,
            // The letter of a skipped record quotes its error, and a long one does not fit into the smallest segments.
            RecordTooLarge { bytes, .. } => *bytes as u64 > self.plan.segment_bytes,
            QueueFull { .. } => self.plan.is_queue,
            StoreFull { .. } => self.plan.max_store_bytes.is_some(),
            // A recovery closes its partition.
            Closed | AppStopped { .. } | TransactionAborted { .. } => had_outage || is_closing,
            CommitInterrupted { .. } => had_outage,
            StreamFailed { .. } => had_outage || (is_closing && says("was closed")),
            Io { .. } | Full { .. } | TooManyOpenFiles { .. } | Poisoned { .. } => had_outage,
            TransactionInDoubt { .. } | TimersUnknown { .. } | IndexBehind { .. } => had_outage,
            HandlerFailed { .. } | ArchiveUnavailable { .. } => had_outage,
            // A partition whose recovery meets an outage needs another one.
            Damaged { .. } => had_outage && says("os error 5"),
            // Until the recovery, readers can reach the records that a failed sync has taken from the page cache.
            Corrupt { file, .. } => self.had_failed_sync.load(SeqCst) && self.is_of_page_cache_topic(file),
            InvalidTopic { .. } => self.had_failed_sync.load(SeqCst) && says("open the view again"),
            _ => false,
        }
    }

    fn is_of_page_cache_topic(&self, file: &Path) -> bool {
        let directory = file.parent().and_then(Path::file_name).unwrap_or_default().to_string_lossy();
        let Some((name, _partition)) = directory.rsplit_once('-') else { return false };
        match self.store.topic(name) {
            Ok(topic) => topic.config().get_durability() == Durability::PageCache,
            Err(error) => matches!(error.kind(), ErrorKind::Closed),
        }
    }

    /// Recovers the partitions that have failed, as a program's supervisor would.
    pub(super) fn recover(&self) {
        for topic in self.store.stats().topics {
            for failed in topic.partitions.iter().filter(|partition| partition.failure.is_some()) {
                let report = self.attempt(self.store.recover(&topic.name, failed.partition));
                let outcome = if report.is_some() { "recovered" } else { "could not recover" };
                self.tell(format!("{outcome} {}-{}", topic.name, failed.partition));
            }
        }
    }

    /// Returns the ids of the committed records of a topic.
    pub(super) fn read(&self, topic: &str) -> Result<Vec<Id>> {
        let mut ids = Vec::new();
        for partition in self.store.topic(topic)?.iter_partitions() {
            for record in partition.range(..)? {
                ids.push(id_of(record?.record()));
            }
        }
        Ok(ids)
    }
}
