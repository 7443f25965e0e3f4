//! The steps of a poll: it gathers records, and otherwise commits them or waits for them.

use std::task;
use std::time::{Duration, Instant};

use super::Consumer;
use super::gather::Gathered;
use super::membership::AutoCommit;
use super::position::Assigned;
#[cfg(doc)]
use super::{RebalanceListener, Waker};
#[cfg(doc)]
use crate::base::error::Error;
use crate::base::error::{ErrorKind, Result};
use crate::base::limits::FOLLOW_INTERVAL;
use crate::base::sync::{Arc, Ordering};
use crate::base::time::sleep_for;
use crate::base::types::Offset;
use crate::client::group::PollEnd;
use crate::log::{Log, Records};

impl Consumer {
    /// Returns the next records and moves the positions past them. Waits up to `timeout` for records, and
    /// returns an empty value if none arrive.
    ///
    /// A record of the last poll comes again unless the program has moved past it: it has asked an iterator for the
    /// next one, or has committed. So this returns a poll that was dropped unread, and the record at which a loop was
    /// left. That one record counts as done if the consumer commits automatically, or has neither a group nor
    /// [saved positions](Consumer::load_positions). After an aborted transaction this begins at the committed offsets:
    /// see [`Transaction::commit_offsets`](crate::Transaction::commit_offsets).
    ///
    /// The result has at most `max.poll.records` records and about `fetch.max.bytes`, but at least one record
    /// if there is one, however large it is. If records have been written but not committed, and there is
    /// nothing else to return, `poll` commits them. If this requires a sync, `poll` finishes it even after
    /// `timeout`.
    ///
    /// A consumer reads only the partitions that are assigned to it; [`Consumer::assignment`] lists them. Without
    /// any, `poll` waits until the timeout and returns nothing. This is the case before [`Consumer::assign`],
    /// [`Consumer::assign_all`] or [`Consumer::subscribe`], while the topics do not exist yet, and while the other
    /// members of the group read all partitions.
    ///
    /// A consumer that has subscribed to topics first does what its group requires: it joins, gives
    /// partitions back and takes new ones. It informs its [`RebalanceListener`] of these changes.
    ///
    /// ```
    /// # use std::time::Duration;
    /// # use logstead::{Record, Store, TopicConfig};
    /// # let store = Store::in_memory()?;
    /// # store.open_topic("orders", TopicConfig::default())?;
    /// # store.producer()?.send(Record::to("orders").value("2 apples"))?.wait()?;
    /// let mut consumer = store.group("billing").consume(["orders"])?;
    /// let records = consumer.poll(Duration::from_secs(1))?;
    /// # assert_eq!(records.len(), 1);
    /// for record in &records {
    ///     assert_eq!(record.value(), Some(b"2 apples".as_slice()));
    /// }
    /// assert!(consumer.poll(Duration::ZERO)?.is_empty()); // the position has moved past the record
    /// # Ok::<(), logstead::Error>(())
    /// ```
    ///
    /// # Errors
    /// - [`ErrorKind::RemovedFromGroup`] if the consumer did not poll in time. The next poll joins the group
    ///   again and starts from the committed offsets.
    /// - [`ErrorKind::FencedInstance`], [`ErrorKind::InconsistentStrategies`],
    ///   [`ErrorKind::InvalidAssignment`] or [`ErrorKind::OffsetsDamaged`] if the consumer cannot take part
    ///   in its group
    /// - [`ErrorKind::Corrupt`] if the next records are corrupt. The position does not change. Seek to
    ///   [`Error::resume_at`] to continue after the corruption.
    /// - [`ErrorKind::Damaged`] in a read-only store, at a transaction whose marker may be corrupt
    /// - [`ErrorKind::OffsetOutOfRange`] if the position is beyond the end and `auto.offset.reset` is not set. If
    ///   that is `none`, also if the position was deleted, and [`ErrorKind::NoPosition`] if there is none.
    /// - [`ErrorKind::MissedTombstones`] if a compaction has removed tombstones after the position
    /// - the error of the [`RebalanceListener`]
    /// - [`ErrorKind::Woken`] if a [`Waker`] was used
    /// - [`ErrorKind::Closed`] if the store is closed, and [`ErrorKind::TopicDeleted`] if an assigned topic
    ///   was deleted
    /// - [`ErrorKind::WouldWaitForItself`] if a delivery hook calls this and records have to be committed
    ///   first
    #[doc(alias = "recv")]
    pub fn poll(&mut self, timeout: Duration) -> Result<Records> {
        let start = Instant::now();
        let deadline = start.checked_add(timeout).unwrap_or(start + MAX_TIMEOUT);
        // The poll waits until `deadline` for the first record, and until `full_by` for `fetch.min.bytes`.
        let full_by = deadline.min(start + Duration::from_millis(self.config.fetch_max_wait_ms));
        let partitions = self.assigned.len();
        let polled = self.poll_for(Caller::Thread { deadline, full_by, partitions, has_committed: false });
        polled.map(Option::unwrap_or_default)
    }

    /// Polls from a task of an async runtime, like [`Consumer::poll`]. It never waits for records, but wakes the task
    /// when there are more, and it ignores `fetch.min.bytes`. Where `poll` would commit records, this asks the store's
    /// maintenance to do it at once. A member of a group may block for a sync of the committed offsets when it takes
    /// partitions, gives them back, or commits automatically.
    ///
    /// # Errors
    /// Returns the errors of [`Consumer::poll`].
    pub fn poll_ready(&mut self, cx: &mut task::Context<'_>) -> task::Poll<Result<Records>> {
        self.poll_for(Caller::Task(cx.waker())).transpose().map_or(task::Poll::Pending, task::Poll::Ready)
    }

    /// Runs the steps of a poll until it has a result. Returns `None` if an async task has to park.
    fn poll_for(&mut self, mut caller: Caller<'_>) -> Result<Option<Records>> {
        self.rewind_unprocessed()?;
        // A program that still holds the records of the last poll is going to handle all of them.
        self.seen = None;
        self.key_order.poll += 1;
        self.begin_poll()?;
        let mut records = Records::default();
        let mut next = Ok(PollAction::Step);
        while matches!(next, Ok(PollAction::Step)) {
            next = self.step(&mut records, &mut caller);
        }
        let end = if matches!(next, Ok(PollAction::Park)) { PollEnd::Parked } else { PollEnd::Returned };
        self.end_poll(end);
        // Drop the logs and the fetched records of deleted topics, which would keep their files open.
        if next.as_ref().is_err_and(|error| matches!(error.kind(), ErrorKind::TopicDeleted { .. })) {
            self.assigned.all_mut().iter_mut().for_each(Assigned::release_if_deleted);
        }
        // Records are returned even after an error, because the positions have already moved past them.
        if records.is_empty() && next? == PollAction::Park {
            return Ok(None);
        }
        self.note_returned(&records);
        self.watch_poll(&mut records);
        Ok(Some(records))
    }

    /// One iteration of a poll. It applies the group's changes and adds the records that can be read now. If these are
    /// not enough, it makes more records readable by committing those above the high watermark, commits offsets, or
    /// waits. A blocking caller (`Caller::Thread`) sleeps here, and an async one (`Caller::Task`) is registered for a
    /// wake-up.
    fn step(&mut self, records: &mut Records, caller: &mut Caller<'_>) -> Result<PollAction> {
        // End the registration for wake-ups that an earlier step has left when its async task parked.
        self.disarm();
        // A wake-up and a rebalance are handled only while the poll has no records. Otherwise they wait for the next
        // poll.
        if records.is_empty() {
            if self.woken.swap(false, Ordering::SeqCst) {
                return Err(ErrorKind::Woken.into());
            }
            self.reconcile()?;
            self.rewind_overtaken();
            self.publish_progress();
        }
        // The poll of a driven consumer also returns when a position moves without records, so note the positions.
        let positions_before = self.is_driven.then(|| self.sum_of_positions());
        let gathered = self.gather(records)?;
        let is_empty = records.is_empty();
        // Decide whether to return, and if not, until when a thread waits.
        let until = match caller {
            Caller::Task(_) if !is_empty => return Ok(PollAction::Return),
            Caller::Task(task) => {
                self.notify.wake_task(task);
                None
            }
            Caller::Thread { deadline, full_by, partitions, has_committed } => {
                let until = if is_empty { *deadline } else { *full_by };
                let has_skipped =
                    is_empty && positions_before.is_some_and(|sum| sum != self.sum_of_positions());
                if self.is_enough(records) || has_skipped || gathered == Gathered::Error {
                    return Ok(PollAction::Return);
                }
                // Commit once even if the time is up. Only once, because others may write faster than this commits.
                let may_commit = gathered != Gathered::Nothing
                    && (!std::mem::replace(has_committed, true) || Instant::now() < until);
                if may_commit && self.commit_pending(until)? {
                    return Ok(PollAction::Step);
                }
                // The poll of a driven consumer also returns when the number of its partitions has changed.
                let has_new_assignment = self.is_driven && self.assigned.len() != *partitions;
                if Instant::now() >= until || has_new_assignment {
                    return Ok(PollAction::Return);
                }
                Some(until)
            }
        };
        let commit_in = if is_empty { self.until_auto_commit() } else { None };
        // Commit offsets if that is due. A task commits early, because nothing would wake it at the deadline.
        let is_task = until.is_none();
        if commit_in.is_some_and(|left| left.is_zero() || is_task) {
            return self.auto_commit(AutoCommit::Now).map(|()| PollAction::Step);
        }
        // Prepare to wait: from now on writers wake this consumer.
        self.arm()?;
        // A poll that has records does not assign new partitions.
        let growth_check_at = if is_empty { self.whole.next_check } else { None };
        // Check again after `arm`, so that no wake-up is lost.
        match until {
            // No change of a partition tells that a refresh has ended, so the poll looks again after a pause.
            Some(until) if gathered == Gathered::DuringRefresh => {
                self.notify.wait_until(until.min(Instant::now() + FOLLOW_INTERVAL));
            }
            None if gathered == Gathered::DuringRefresh => {
                self.prepare_to_park(Some(Instant::now()));
                return Ok(PollAction::Park);
            }
            _ if self.has_news() || is_empty && self.whole.have_grown() => {}
            // Records wait for a commit, which the next step does instead of sleeping.
            Some(_) if self.pending_logs().next().is_some() => {}
            Some(until) => self.sleep(until, commit_in, growth_check_at),
            None => {
                self.prepare_to_park(growth_check_at);
                return Ok(PollAction::Park);
            }
        }
        self.disarm();
        if self.topics.is_closed() { Err(ErrorKind::Closed.into()) } else { Ok(PollAction::Step) }
    }

    /// Sleeps until the consumer is woken, until `until`, or until the first of these is due: a check of the writer's
    /// files or for expired members, the automatic commit, and the check for new partitions.
    fn sleep(&self, until: Instant, commit_in: Option<Duration>, growth_check_at: Option<Instant>) {
        let must_poll_files = self.assigned.active().any(|assigned| assigned.topic.needs_regular_checks());
        let expiry_check_in = self.member.as_ref().and_then(|member| member.next_expiry_check());
        let check_in = if must_poll_files { Some(FOLLOW_INTERVAL) } else { expiry_check_in };
        let check_in = check_in.map(|left| left.max(Duration::from_millis(1)));
        let commit_in = commit_in.map(|left| sleep_for(left.min(MAX_TIMEOUT)));
        let deadlines = check_in.into_iter().chain(commit_in).map(|left| Instant::now() + left);
        let wake_at = deadlines.chain(growth_check_at).fold(until, Instant::min);
        self.notify.wait_until(wake_at);
    }

    /// Hands over the work that an async task cannot do while it is suspended (parked). The maintenance is asked to
    /// sync the written records that the task waits for, which are above the high watermark. In a read-only store, the
    /// thread that watches the files is asked to wake the task later, so that it can check for new partitions.
    fn prepare_to_park(&self, growth_check_at: Option<Instant>) {
        for log in self.pending_logs() {
            log.ask_for_sync_once();
        }
        if growth_check_at.is_some()
            && let Some(watcher) = self.topics.env.watcher()
        {
            watcher.remind(&self.notify);
        }
    }

    /// Returns a number that changes when a position moves forward.
    pub(super) fn sum_of_positions(&self) -> Offset {
        self.assigned.iter().filter_map(Assigned::known_position).fold(0, Offset::wrapping_add)
    }

    /// Returns `true` if `poll` need not wait for more records.
    fn is_enough(&self, records: &Records) -> bool {
        !records.is_empty()
            && (records.stored_bytes() >= self.config.fetch_min_bytes
                || records.len() >= self.config.max_poll_records)
    }

    /// Commits records of assigned partitions that are above the high watermark. Returns `true` if new
    /// records may be readable.
    pub(super) fn commit_pending(&self, deadline: Instant) -> Result<bool> {
        let may_have_pending = |a: &&Assigned| !a.paused && !a.is_at_end() && a.is_written_here();
        for assigned in self.assigned.active().filter(may_have_pending) {
            // The first partition with pending records decides the result.
            let committed_in_time = match assigned.log() {
                Ok(log) if !self.is_pending(assigned, &log) => continue,
                Ok(log) => log.wait_committed(log.log_end(), Some(deadline)),
                Err(error) => Err(error),
            };
            match committed_in_time {
                // The topic was deleted, so the group takes the partition away.
                Err(error) if self.is_deletion_for_subscriber(&error) => {}
                committed_in_time => return committed_in_time,
            }
        }
        Ok(false)
    }

    /// Registers this consumer as a sleeping waiter of every active partition. A writer that misses the registration
    /// has already stored its new high watermark, so the check that follows this call finds the new records.
    fn arm(&mut self) -> Result<()> {
        self.armed = true;
        if let Some(watcher) = self.topics.env.watcher() {
            watcher.begin_wait();
        }
        // A consumer in a group, or one that reads whole topics (`assign_all`), also waits for changes of topics and
        // their partitions.
        if self.member.is_some() || !self.whole.is_empty() {
            self.topics.changes().begin_wait();
        }
        for number in 0..self.assigned.active_len() {
            let assigned = self.assigned.active_mut(number);
            assigned.topic.waiters(assigned.partition)?.begin_wait();
            assigned.is_armed = true;
        }
        self.announce_active();
        Ok(())
    }

    /// Undoes `arm`: ends this consumer's registration as a sleeping waiter for changes of topics and for each active
    /// partition, so that writers no longer wake it.
    pub(super) fn disarm(&mut self) {
        if std::mem::take(&mut self.armed) {
            if let Some(watcher) = self.topics.env.watcher() {
                watcher.end_wait();
            }
            if self.member.is_some() || !self.whole.is_empty() {
                self.topics.changes().end_wait();
            }
            for number in 0..self.assigned.active_len() {
                let assigned = self.assigned.active_mut(number);
                if std::mem::take(&mut assigned.is_armed)
                    && let Ok(waiters) = assigned.topic.waiters(assigned.partition)
                {
                    waiters.end_wait();
                }
            }
        }
    }

    /// Returns `true` if a partition has records that are written but not committed, and this consumer wants them now.
    pub(super) fn is_pending(&self, assigned: &Assigned, log: &Log) -> bool {
        let committed = log.high_watermark();
        let end = log.log_end();
        committed < end
            && log.failure().is_none()
            && self.wants_sync.as_ref().is_none_or(|wants| wants(&assigned.name(), end.abs_diff(committed)))
    }

    fn pending_logs(&self) -> impl Iterator<Item = Arc<Log>> {
        let own = self.assigned.active().filter(|assigned| !assigned.paused && assigned.is_written_here());
        own.filter_map(|assigned| assigned.log().ok().filter(|log| self.is_pending(assigned, log)))
    }

    fn has_news(&self) -> bool {
        self.assigned.active().any(|assigned| assigned.has_more(&self.config) && !self.is_held(assigned))
            || self.assigned.has_changes()
            || self.woken.load(Ordering::SeqCst)
            || self.member.as_ref().is_some_and(|member| member.has_news(&self.topics))
            || self.topics.is_closed()
    }
}

/// The caller of a poll.
enum Caller<'t> {
    /// A thread, which waits until `deadline` for the first record, and until `full_by` for more. `partitions` is the
    /// number of assigned partitions when the poll began. `has_committed` says that it has tried to commit pending
    /// records.
    Thread {
        deadline: Instant,
        full_by: Instant,
        partitions: usize,
        has_committed: bool,
    },
    Task(&'t task::Waker),
}

/// Tells the poll loop whether to take another step, return, or park its task.
#[derive(Clone, Copy, PartialEq, Eq)]
enum PollAction {
    Step,
    Return,
    /// The task returns `Pending`, and is woken when something changes.
    Park,
}

/// Replaces a timeout that is too long for the clock's range.
const MAX_TIMEOUT: Duration = Duration::from_secs(100 * 365 * 24 * 3_600);
