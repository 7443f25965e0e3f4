//! One pass of a poll over the partitions, each of which has its turn.

use super::Consumer;
use super::poll_limit::TurnLimit;
use super::position::Assigned;
use crate::base::config::IsolationLevel;
use crate::base::error::{Error, ErrorKind, Result};
use crate::base::sync::Arc;
use crate::log::checkpoint::between_refreshes;
use crate::log::{LogEnv, Records, stable_ends_of};

impl Consumer {
    /// Reads from each partition once, starting with the one whose turn it is. A partition keeps its turn until
    /// everything that was fetched from it is returned or discarded, so at most one fetch is buffered. Only a
    /// pause or a [`TurnLimit`] ends the turn earlier. With `ReadCommitted` and several partitions, all are read
    /// up to the ends that they had at one moment.
    pub(super) fn gather(&mut self, records: &mut Records) -> Result<Gathered> {
        // From time to time, make the partitions that are read to their end idle, so that polls skip them.
        self.assigned.sweep_if_due();
        self.watch_if_due();
        self.take_reports();
        if self.topics.is_closed() {
            // Make all partitions active, because a closed log does not flag the idle ones.
            self.assigned.all_mut();
        }
        self.assigned.activate_changed();
        let needs_consistent_ends =
            self.config.isolation_level == IsolationLevel::ReadCommitted && self.assigned.len() > 1;
        if needs_consistent_ends {
            // In a read-only store the ends cost reads of the writer's decisions, even if there are no records.
            if self.topics.env.is_read_only() && self.assigned.active().all(Assigned::is_at_end) {
                return Ok(Gathered::Nothing);
            }
            let env = Arc::clone(&self.topics.env);
            if between_refreshes(&env, || self.record_ends(&env))?.is_none() {
                return Ok(Gathered::DuringRefresh);
            }
        } else if let [alone] = self.assigned.in_place() {
            // A limit of an earlier poll with more partitions no longer applies.
            alone.up_to = None;
        }
        if self.is_in_turn && self.assigned.get(self.turn).is_none_or(Assigned::is_drained) {
            // A seek has discarded the rest of the fetch.
            self.turn += 1;
            self.is_in_turn = false;
        }
        self.read_in_turn(records, needs_consistent_ends)
    }

    /// Visits the active partitions round-robin, beginning at the index `self.turn`, and adds their records until
    /// `records` is full or each was visited. With `needs_consistent_ends`, each partition is read up to the end that
    /// `record_ends` has set for this poll.
    ///
    /// A fetch is one read from a log, whose records are buffered until polls have returned them all. `is_in_turn` is
    /// true while the partition at `turn` has such records left.
    fn read_in_turn(&mut self, records: &mut Records, needs_consistent_ends: bool) -> Result<Gathered> {
        let partitions = self.assigned.len();
        let mut gathered = Gathered::Nothing;
        // `records` may already have some of the partition that is read next. The new ones are then merged with them.
        let mut must_merge = !records.is_empty();
        let mut visits_left = partitions;
        while visits_left > 0 {
            let records_max = self.config.max_poll_records.saturating_sub(records.len());
            let bytes_max = self.config.fetch_max_bytes.saturating_sub(records.stored_bytes());
            if records_max == 0 || bytes_max == 0 {
                return Ok(Gathered::Something);
            }
            self.turn %= partitions;
            // Skip the idle partitions up to the next active one.
            let idle_count = self.assigned.idle_from(self.turn).min(visits_left);
            if idle_count > 0 {
                visits_left -= idle_count;
                self.turn += idle_count;
                self.is_in_turn = false;
                continue;
            }
            let Some(assigned) = self.assigned.in_place().get_mut(self.turn) else { break };
            visits_left -= 1;
            let is_at_end = assigned.is_at_end();
            if !is_at_end {
                gathered = Gathered::Something;
            }
            if is_at_end || assigned.paused {
                // Drop its buffered records if some of them may have been removed from the log since the fetch.
                assigned.discard_deleted();
                self.turn += 1;
                self.is_in_turn = false;
                continue;
            }
            let has_earlier_fetch = !assigned.is_drained();
            let limit =
                if records.is_empty() { self.poll_limit.first_turn } else { self.poll_limit.later_turns };
            let taken = self.take_in_turn(records_max, bytes_max, limit);
            let assigned = &self.assigned[self.turn];
            // A partition that has reached its limit keeps the rest of its fetch for its next turn.
            let has_reached_limit =
                taken.as_ref().is_ok_and(|taken| taken.len() < records_max) && !assigned.is_drained();
            self.is_in_turn = !assigned.is_drained() && !has_reached_limit;
            // Return the records of the other partitions first. This partition keeps its turn, so the next poll begins
            // with its error.
            if taken.is_err() && !records.is_empty() {
                return Ok(Gathered::Error);
            }
            // The turn passes on once the partition's fetch is used up.
            self.turn += usize::from(!self.is_in_turn);
            match taken {
                Ok(fetched) if must_merge => records.extend_partition(fetched),
                Ok(fetched) => records.extend(fetched),
                // The group takes these partitions away, so the caller has nothing to do.
                Err(error) if self.is_subscribed_to_deleted(&error) => break,
                Err(error) => return Err(error),
            }
            // If this visit has returned the rest of an earlier poll's fetch, it may have stopped before the end that
            // was set for this poll. So all partitions are visited once more, this one last.
            if needs_consistent_ends && has_earlier_fetch && !has_reached_limit {
                visits_left = partitions;
                must_merge = true;
            }
        }
        Ok(gathered)
    }

    /// Returns the next records of the partition whose turn it is, up to the first one that waits for older records of
    /// its key.
    fn take_in_turn(&mut self, records_max: usize, bytes_max: usize, limit: TurnLimit) -> Result<Records> {
        let index = self.turn;
        if self.is_held(&self.assigned[index]) {
            return Ok(Records::default());
        }
        let assigned = &mut self.assigned.in_place()[index];
        assigned.held_by = None;
        assigned.fill(bytes_max.min(limit.bytes), &self.config, &mut self.gaps)?;
        let held = self.first_held(index, records_max)?;
        let assigned = &mut self.assigned.in_place()[index];
        let count = held.map_or(records_max, |(count, _)| count);
        let records = assigned.take(count, limit, self.key_order.poll);
        if let Some((_, end)) = held {
            assigned.hold(end, &self.config);
        }
        Ok(records)
    }

    /// Records the last stable offset of each partition, all as of one moment. So this poll returns the records of a
    /// transaction from all partitions or from none.
    fn record_ends(&mut self, env: &LogEnv) {
        let publishes_before = env.producers.outcomes.publish_count();
        // As a shortcut, a partition that is paused or read to its end gets its position as its end, and only the other
        // logs are asked. These ends are consistent if no transaction becomes visible to readers (is published)
        // meanwhile: each published transaction is then below all ends, and every other one is above them.
        self.record_ends_of(env, |assigned| !assigned.paused && !assigned.is_at_end());
        if env.producers.outcomes.publish_count() != publishes_before {
            // A transaction was published meanwhile, so ask every log. `all_mut` is called only because it makes the
            // idle partitions active.
            self.assigned.all_mut();
            self.record_ends_of(env, |_| true);
        }
    }

    /// Sets the read limit of each active partition: its last stable offset if `has_news` accepts it, and otherwise its
    /// position.
    fn record_ends_of(&mut self, env: &LogEnv, has_news: impl Fn(&Assigned) -> bool) {
        let mut with_news = Vec::new();
        let ends = stable_ends_of(env, || {
            self.assigned.activate_changed();
            let mut logs = Vec::new();
            for number in 0..self.assigned.active_len() {
                let assigned = self.assigned.active_mut(number);
                if has_news(assigned) {
                    with_news.push(number);
                    logs.push(assigned.polled_log().ok());
                } else {
                    assigned.stop_at_position();
                }
            }
            logs
        });
        for (number, end) in with_news.into_iter().zip(ends) {
            self.assigned.active_mut(number).up_to = end;
        }
    }

    /// Returns `true` if the error is caused by the deletion of a subscribed topic. The topic's partitions
    /// are then removed.
    fn is_subscribed_to_deleted(&mut self, error: &Error) -> bool {
        self.is_deletion_for_subscriber(error) && self.drop_deleted()
    }

    pub(super) fn is_deletion_for_subscriber(&self, error: &Error) -> bool {
        let deleted = matches!(error.kind(), ErrorKind::TopicDeleted { .. });
        deleted && self.member.as_ref().is_some_and(|member| member.is_subscribed())
    }
}

/// The result of one pass over the assigned partitions.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) enum Gathered {
    /// Nothing was read, because the store is a checkpoint that is being refreshed.
    DuringRefresh,
    /// Everything that was written had been returned before. So no records wait for a commit either.
    Nothing,
    Something,
    /// Records, and then a partition that cannot be read.
    Error,
}
