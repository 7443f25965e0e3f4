//! Which errors a call may return. The other model checks when exactly the usual ones are due.

use std::path::Path;

use logstead::{Durability, Error, ErrorKind};

use super::plan::Space;
use super::world::{Health, World, add};
use crate::outcome::{Outcome, Stop, name_of};

/// The errors that other steps cause on a sound disk.
const USUAL: &str = "TopicDeleted UnknownTopic UnknownPartition TopicExists KeysMoved QueueFull BufferFull \
                     RecordTooLarge WriterNotFlushed ProducerStopped ProducerFenced TransactionAborted \
                     RemovedFromGroup NotOwner NotAssigned UnknownGroup GroupNotEmpty VersionConflict";

const OF_FAILED_DISK: &str =
    "Io Poisoned Full TooManyOpenFiles TransactionInDoubt TimersUnknown IndexBehind Closed TimedOut";

/// Returns true if the error has one of these names, which are separated by spaces.
pub(super) fn is_one_of(error: &Error, names: &str) -> bool {
    let name = name_of(error.kind());
    names.split_whitespace().any(|listed| listed == name)
}

fn is_damage_with(error: &Error, words: &str) -> bool {
    is_one_of(error, "Damaged") && error.to_string().contains(words)
}

pub(super) fn is_failed_sync_at_open(error: &Error) -> bool {
    is_damage_with(error, "could not sync")
}

/// Lets a step go on after a part that was refused or impossible.
pub(super) fn optional<T>(outcome: Outcome<T>) -> Outcome<Option<T>> {
    match outcome {
        Err(Stop::Refused | Stop::Impossible) => Ok(None),
        outcome => outcome.map(Some),
    }
}

impl World {
    /// Returns the result of a call. Ends the step if the process has died, or if the error has no cause.
    pub(super) fn attempt<T>(
        &mut self,
        call: &str,
        result: logstead::Result<T>,
    ) -> Outcome<logstead::Result<T>> {
        add!(self, "{call}");
        self.check_alive()?;
        let Err(error) = result else { return Ok(result) };
        add!(self, "-> {}", name_of(error.kind()));
        if self.has_small_disk() && is_one_of(&error, "Full Poisoned") {
            self.health = self.health.max(Health::HasFailed);
        }
        if self.has_cause(call, &error) { Ok(Err(error)) } else { Err(Stop::Failed(error)) }
    }

    /// Like [`World::attempt`], but each error ends the step.
    pub(super) fn call<T>(&mut self, call: &str, result: logstead::Result<T>) -> Outcome<T> {
        self.attempt(call, result)?.map_err(|_| Stop::Refused)
    }

    /// Like [`World::attempt`], and returns true if the call has succeeded.
    pub(super) fn tries<T>(&mut self, call: &str, result: logstead::Result<T>) -> Outcome<bool> {
        Ok(self.attempt(call, result)?.is_ok())
    }

    pub(super) fn check_alive(&self) -> Outcome {
        if self.trap.remains().is_some() { Err(Stop::Crashed) } else { Ok(()) }
    }

    fn has_cause(&self, call: &str, error: &Error) -> bool {
        // A skip needs an empty partition, and a plain timer a plain topic.
        let can_refuse_topic = matches!(call, "skip_to" | "send_at");

        // The manual states that these are reported as damage.
        let has_failed_at_open = self.may_have_lost_pages && is_failed_sync_at_open(error);
        let lacks_note = self.ledger.has_failed_deletion && is_damage_with(error, "no note of its deletion");
        let is_unreadable = matches!(call, "checkpoint" | "round")
            && self.health == Health::Failing
            && is_damage_with(error, "could not read");
        let reads_lost_pages =
            matches!(error.kind(), ErrorKind::Corrupt { file, .. } if self.shows_lost_pages(file));
        is_one_of(error, USUAL)
            || reads_lost_pages
            || is_unreadable
            || has_failed_at_open
            || lacks_note
            || self.health != Health::Sound && is_one_of(error, OF_FAILED_DISK)
            || self.space != Space::Unlimited && error.is_full()
            || self.has_recovered && is_one_of(error, "Closed")
            || can_refuse_topic && is_one_of(error, "InvalidTopic")
            || is_one_of(error, "InvalidRecord") && error.to_string().contains("too large for the queue")
    }

    /// Until its recovery, a poisoned partition lets readers reach what it has published without a sync.
    fn shows_lost_pages(&self, segment: &Path) -> bool {
        if !self.may_have_lost_pages || self.writer.is_none() {
            return false;
        }
        let directory = segment.parent().and_then(Path::file_name).unwrap_or_default().to_string_lossy();
        let Some((name, partition)) = directory.rsplit_once('-') else { return false };
        let topic = self.ledger.live.get(name).map(|number| &self.ledger.topics[*number]);
        if topic.is_some_and(|topic| topic.durability == Durability::Disk && !topic.is_durability_in_doubt) {
            return false;
        }
        // If the failed sync was that of a read-only store, the writer learns of it only with its own next one.
        let _poisoned = self.store().topic(name).and_then(|topic| topic.sync());
        let stats = self.store().stats();
        let figures =
            stats.topic(name).and_then(|topic| topic.partitions.get(partition.parse::<usize>().ok()?));
        figures.is_some_and(|figures| figures.failure.is_some())
    }

    /// Returns true if the error promises that nothing of the batch is stored. A sync can lack space too.
    pub(super) fn is_refusal(&self, error: &Error) -> bool {
        is_one_of(error, "RecordTooLarge") || error.is_full() && !self.may_have_lost_pages
    }
}
