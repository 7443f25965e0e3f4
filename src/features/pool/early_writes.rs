//! Writes what a pool has finished without waiting for its next commit: soon after each reaction of a process manager,
//! and when the store closes. Such a write has no sync, so it survives a kill and not a power loss.
//!
//! Invariant: the schedule does not count it as a commit, so the next commit has the same offsets.

use std::time::{Duration, Instant};

use super::context::PoolContext;
use super::done_topic;
use super::handler::commit_without_sync;
use crate::features::handlers::Stoppable;
use crate::groups::OffsetAndMetadata;
use crate::wall::Attachment;
use crate::{ErrorKind, TopicPartition};

/// The shortest pause between two writes of a pool.
const POOL_PAUSE: Duration = Duration::from_millis(10);

/// Long done lists are written at about 40 KB a second.
const PAUSE_PER_BYTE: Duration = Duration::from_micros(25);

/// The time from which the next write is allowed. It is real time, because a kill does not follow the store's clock.
#[derive(Default)]
pub(super) struct Pace(Option<Instant>);

impl Pace {
    pub(super) fn time_left(&self) -> Option<Duration> {
        self.0?.checked_duration_since(Instant::now())
    }

    /// Begins the pause after a write with this many bytes of done lists.
    pub(super) fn pause(&mut self, at_least: Duration, bytes: usize) {
        let for_bytes = PAUSE_PER_BYTE * u32::try_from(bytes).unwrap_or(u32::MAX);
        self.0 = Some(Instant::now() + at_least + for_bytes);
    }
}

/// Writes the finished reactions of a process manager, if there are new ones and the pause is over. Returns the time
/// until it must be called again.
pub(super) fn write_if_due(context: &PoolContext, pace: &mut Pace) -> Duration {
    if !context.schedule(|schedule| schedule.has_unwritten) {
        return Duration::MAX;
    }
    if let Some(time_left) = pace.time_left() {
        return time_left;
    }
    // The flag is cleared before the write, so that a reaction which finishes meanwhile sets it again.
    context.schedule(|schedule| schedule.has_unwritten = false);
    let bytes = if context.group.has_space_for_early_writes() { write(context) } else { 0 };
    pace.pause(POOL_PAUSE, bytes);
    Duration::MAX
}

/// Writes the offsets that have changed since the last commit, with their whole done lists. Returns the size of these.
fn write(context: &PoolContext) -> usize {
    let _turn = context.committing.take();
    let mut offsets = context.schedule(|schedule| schedule.changed_offsets());
    let stored_bytes = store_long_done_lists(context, &mut offsets, LongLists::All);
    commit_without_sync(context, &offsets);
    stored_bytes + offsets.iter().map(|(_, offset)| offset.metadata.len()).sum::<usize>()
}

impl Attachment for PoolContext {
    /// Stops the pool and writes what it has finished, which the close then syncs. It waits for no handler.
    fn before_close(&self) {
        // Transactions have committed their own offsets.
        if self.exactly_once.is_some() {
            return;
        }
        // A record that began after the write would be handled again.
        if !self.is_stopping() {
            self.fail(ErrorKind::Closed.into());
        }
        self.read_clocks();
        write(self);
    }
}

/// The partitions whose done lists are stored in a topic if they do not fit into the metadata of an offset.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) enum LongLists {
    All,
    /// Those that are being given back.
    OfLeaving,
}

/// Stores the long done lists of these offsets in their topic, and makes the metadata refer to them. Returns their
/// size.
pub(super) fn store_long_done_lists(
    context: &PoolContext,
    offsets: &mut [(TopicPartition, OffsetAndMetadata)],
    which: LongLists,
) -> usize {
    let mut bytes = 0;
    for (name, offset) in offsets {
        let list = context.schedule(|schedule| schedule.done_list_to_store(name, offset.offset, which));
        let Some(list) = list else { continue };
        bytes += list.len();
        match done_topic::store(&context.group, name, &list) {
            Ok(stored) => context.schedule(|schedule| schedule.refer_to(name, stored, offset)),
            Err(error) => context.keep_last_error(&error),
        }
    }
    bytes
}
