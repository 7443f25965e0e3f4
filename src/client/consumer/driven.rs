//! A consumer whose owner reads ahead, and keeps offsets of its own.
//!
//! A recovery can drop records that were polled, and give their offsets to others. A consumer moves its own positions
//! back. Its owner is told by the next poll.
//!
//! Invariants:
//! - No poll returns records of a partition that has a truncation which the owner has not acknowledged.
//! - No offset that the owner names is committed beyond such a truncation.

use std::ops::{Deref, DerefMut};
use std::task;
use std::time::Duration;

#[cfg(doc)]
use super::Waker;
use super::position::Assigned;
use super::{Consumer, PollLimit, WantsSync};
use crate::base::config::AutoOffsetReset;
use crate::base::error::{Error, ErrorKind, Result};
use crate::base::sync::{Arc, Notify, Ordering};
use crate::base::types::{Offset, TopicPartition};
use crate::client::group::{Group, PollEnd};
use crate::log::{Records, TruncationCount};
use crate::topic::ReadOrigin;

pub(crate) struct DrivenConsumer {
    consumer: Consumer,
    /// The error of a poll that has returned a truncation in its place. The next poll returns it.
    deferred: Option<Error>,
}

pub(crate) enum Polled {
    Records(Records),
    /// The poll was undone, because its records can be from before or after the recovery.
    Truncated(Truncation),
}

/// Lists the partitions that recoveries have truncated since the owner last called `acknowledge`.
pub(crate) struct Truncation {
    /// The partitions that were truncated while they were assigned, each with the first offset that was dropped.
    pub(crate) ends: Vec<(TopicPartition, Offset)>,
    count: TruncationCount,
}

impl DrivenConsumer {
    pub(crate) fn new(mut consumer: Consumer) -> DrivenConsumer {
        consumer.known_truncations = Some(consumer.topics.env.truncations.count());
        DrivenConsumer { consumer, deferred: None }
    }

    pub(crate) fn poll(&mut self, timeout: Duration) -> Result<Polled> {
        self.poll_by(|consumer| consumer.poll(timeout))
    }

    /// Like [`Consumer::poll_ready`]. If it returns no records, the task is woken when there are some.
    pub(crate) fn poll_ready(&mut self, cx: &mut task::Context<'_>) -> Result<Polled> {
        self.poll_by(|consumer| match consumer.poll_ready(cx) {
            task::Poll::Ready(records) => records,
            task::Poll::Pending => Ok(Records::default()),
        })
    }

    fn poll_by(&mut self, poll: impl FnOnce(&mut Consumer) -> Result<Records>) -> Result<Polled> {
        let polled = match self.deferred.take() {
            Some(error) => Err(error),
            None => poll(&mut self.consumer),
        };
        let Some(truncation) = self.new_truncation() else { return polled.map(Polled::Records) };
        match polled {
            Ok(records) => self.put_back(&records),
            Err(error) => self.deferred = Some(error),
        }
        Ok(Polled::Truncated(truncation))
    }

    /// Returns the truncation that a poll would return now. Those of other partitions need no acknowledgement.
    pub(crate) fn new_truncation(&mut self) -> Option<Truncation> {
        let truncations = &self.topics.env.truncations;
        let count = truncations.count();
        let known = self.known_truncations.filter(|known| *known != count)?;
        let with_end = |assigned: &Assigned| {
            let known = known.max(assigned.truncations);
            let end = truncations.since(known, assigned.topic.name.as_str(), assigned.partition)?;
            Some((assigned.name(), end))
        };
        let truncation = Truncation { ends: self.assigned.iter().filter_map(with_end).collect(), count };
        if truncation.ends.is_empty() {
            self.acknowledge(&truncation);
            return None;
        }
        Some(truncation)
    }

    /// Notes that the owner keeps no offset beyond this truncation.
    pub(crate) fn acknowledge(&mut self, truncation: &Truncation) {
        self.known_truncations = Some(truncation.count);
    }

    /// Returns the count up to which the truncations are acknowledged.
    pub(crate) fn known_truncations(&self) -> TruncationCount {
        self.known_truncations.unwrap_or_default()
    }

    /// Undoes the last poll, which has returned `records`.
    pub(crate) fn put_back(&mut self, records: &Records) {
        for (topic, partition, mut records) in records.by_partition() {
            if let Some(first) = records.next()
                && let Ok(assigned) = self.find(topic, partition)
                && assigned.known_position() > Some(first.offset())
            {
                assigned.rewind(first.offset());
            }
        }
    }

    pub(crate) fn close(self) -> Result<()> {
        self.consumer.close()
    }
}

impl Deref for DrivenConsumer {
    type Target = Consumer;

    fn deref(&self) -> &Consumer {
        &self.consumer
    }
}

impl DerefMut for DrivenConsumer {
    fn deref_mut(&mut self) -> &mut Consumer {
        &mut self.consumer
    }
}

impl Consumer {
    /// Makes polls sync uncommitted records only if `wants_sync` returns `true`. The caller must wake the consumer when
    /// that answer changes to `true`.
    pub(crate) fn sync_only_if(&mut self, wants_sync: Box<WantsSync>) {
        self.wants_sync = Some(wants_sync);
    }

    /// Sets a limit for each partition, in addition to those of the configuration.
    pub(crate) fn limit_polls(&mut self, limit: PollLimit) {
        self.poll_limit = limit;
    }

    /// Limits the size of each fetch, which still has at least one batch.
    pub(crate) fn limit_fetches(&mut self, bytes: usize) {
        self.poll_limit.first_turn.bytes = bytes;
    }

    /// Keeps the assigned partitions from waking this consumer. The caller must do that with the returned value.
    pub(crate) fn hand_over_wake_ups(&self) -> Arc<Notify> {
        self.unregister_waiter();
        Arc::clone(&self.notify)
    }

    /// Discards the records that were fetched and not returned, so that the next poll reads them again.
    pub(crate) fn discard_fetched(&mut self) {
        for assigned in self.assigned.all_mut() {
            assigned.discard_fetched();
        }
    }

    /// Returns the read origin of each partition that has returned records since the last call, for a caller that keeps
    /// records for later.
    pub(crate) fn take_origins(&mut self) -> Vec<(TopicPartition, ReadOrigin)> {
        let with_name =
            |assigned: &mut Assigned| assigned.take_origin().map(|origin| (assigned.name(), origin));
        self.assigned.in_place().iter_mut().filter_map(with_name).collect()
    }

    /// Returns `true` once after a [`Waker`] was used, for callers that have records left from an earlier poll.
    pub(crate) fn take_wake(&self) -> bool {
        // This runs for each event, and a load costs far less than a swap.
        self.woken.load(Ordering::SeqCst) && self.woken.swap(false, Ordering::SeqCst)
    }
}

impl Consumer {
    /// Like [`Consumer::drive`], for a worker pool. The records that it keeps count with their real size. Returns an
    /// error unless this consumer has subscribed as a member of `group` and does not commit automatically.
    pub(crate) fn drive_for_handlers(&mut self, group: &Group) -> Result<()> {
        let member = self.member.as_ref().ok_or(ErrorKind::NoGroup)?;
        if !Arc::ptr_eq(&member.groups, &group.groups) || *member.cell.id != *group.id() {
            let why = "the consumer belongs to another group or store; create it with Group::consumer_with of this group";
            return Err(Error::invalid_config("group.id", &member.cell.id, why));
        }
        if self.config.enable_auto_commit {
            let why = "a worker pool commits only the records that are handled; turn automatic commits off";
            return Err(Error::invalid_config("enable.auto.commit", "true", why));
        }
        if !member.is_subscribed() {
            let why = "a worker pool gets its partitions from its group; call Consumer::subscribe first";
            return Err(Error::invalid_config("subscription", "none", why));
        }
        self.drive();
        self.config.counts_unpacked = true;
        Ok(())
    }

    /// Joins the group and chooses the starts now, if a first poll at a later time would skip records.
    pub(crate) fn start_now(&mut self) {
        if self.config.start() != AutoOffsetReset::Earliest {
            // The first poll tries again, and returns the error.
            let _ = self.take_assignment();
        }
    }

    /// Takes the partitions that the group has assigned, as a poll would, and reads no record.
    pub(crate) fn take_assignment(&mut self) -> Result<()> {
        let reconciled = self.reconcile();
        self.end_poll(PollEnd::Returned);
        reconciled.map(drop)
    }

    /// Returns the partitions of the chosen topics that have records to read, also if they are paused.
    pub(crate) fn partitions_with_more(&self, is_chosen: impl Fn(&str) -> bool) -> Vec<TopicPartition> {
        let has_more = |a: &&Assigned| is_chosen(a.topic.name.as_str()) && a.is_behind(&self.config);
        self.assigned.iter().filter(has_more).map(Assigned::name).collect()
    }

    /// Returns the positions that have changed since the last call.
    pub(crate) fn take_moved_positions(&mut self) -> Vec<(TopicPartition, Offset)> {
        let moved =
            |assigned: &mut Assigned| assigned.take_moved().map(|position| (assigned.name(), position));
        self.assigned.in_place().iter_mut().filter_map(moved).collect()
    }
}
