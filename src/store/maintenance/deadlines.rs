//! When each partition is checked next. All times are on the monotonic clock, and nothing here reads it.
//!
//! A deadline is at most one interval away, by default five minutes. That limit is needed because no event reports the
//! end of a hold, the sleep of the machine, or a change of the clock. A log asks for an earlier check when it is opened
//! or has closed a segment, so other appends do nothing for this. Deadlines are not stored: the first check of each run
//! derives them from the files.
//!
//! Invariant: from its first check on, a partition is checked at least once in each interval. Callers can only make a
//! check earlier, so an error or a panic does not take a partition off the schedule.

use std::collections::{BTreeMap, VecDeque};
use std::time::Duration;

/// The default of `log.retention.check.interval.ms`.
const INTERVAL: Duration = Duration::from_secs(300);

/// The longest time before the first deletion, as in Kafka, however long the interval of the program is.
const FIRST: Duration = Duration::from_secs(30);

#[derive(Clone, Copy, Debug)]
struct Deadline {
    due: Duration,
    /// When the last check began.
    last: Option<Duration>,
    /// Checks before this time delete nothing.
    deletes_from: Duration,
}

/// A check that is due.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) struct Check {
    pub(super) topic: String,
    pub(super) partition: i32,
    pub(super) may_delete: bool,
}

/// The partitions that `Deadlines::check_now` makes due.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) enum Partitions {
    All,
    /// Those that still wait for their first check or their first deletion.
    BeforeFirstDeletion,
}

#[derive(Debug)]
pub(super) struct Deadlines {
    /// `log.retention.check.interval.ms`, if the program has set it. Then nothing is deleted in between.
    interval: Option<Duration>,
    /// When the first checks may delete.
    first_deletion: Duration,
    /// By topic and partition.
    topics: BTreeMap<String, Vec<Deadline>>,
    /// A lower bound of all deadlines.
    earliest_due: Duration,
    /// The partitions whose deadline has passed.
    waiting: VecDeque<(String, usize)>,
}

impl Deadlines {
    /// Creates a schedule without partitions. `interval` is `log.retention.check.interval.ms`, if the program has set
    /// it. Checks then delete nothing until that interval has passed, or `FIRST` if that is shorter. Without an
    /// interval, checks may delete at once.
    pub(super) fn new(interval: Option<Duration>, now: Duration) -> Self {
        let first_deletion = interval.map_or(Duration::ZERO, |interval| now + interval.min(FIRST));
        Deadlines {
            interval,
            first_deletion,
            topics: BTreeMap::new(),
            earliest_due: Duration::MAX,
            waiting: VecDeque::new(),
        }
    }

    pub(super) fn due(&self) -> Duration {
        if self.waiting.is_empty() { self.earliest_due } else { Duration::ZERO }
    }

    /// Moves the next check of each partition of a topic forward to `due`, and adds the partitions that are new.
    pub(super) fn check_topic_by(&mut self, topic: String, partitions: u32, due: Duration) {
        let deadlines = self.topics.entry(topic).or_default();
        deadlines
            .resize(partitions as usize, Deadline { due, last: None, deletes_from: self.first_deletion });
        for deadline in deadlines.iter_mut() {
            deadline.due = deadline.due.min(due);
        }
        self.earliest_due = self.earliest_due.min(due);
    }

    pub(super) fn remove_topic(&mut self, topic: &str) {
        self.topics.remove(topic);
    }

    /// Schedules the next check of a partition for `pause` after its last check, unless it is already due earlier. A
    /// pause of zero makes it due now. Any other pause has no effect on a partition that was never checked.
    pub(super) fn check_after(&mut self, topic: &str, partition: i32, pause: Duration) {
        let deadline = usize::try_from(partition).ok().and_then(|at| self.topics.get_mut(topic)?.get_mut(at));
        let Some(deadline) = deadline else { return };
        let due = match deadline.last {
            _ if pause.is_zero() => Duration::ZERO,
            Some(last) => whole_seconds(last.saturating_add(pause)),
            None => return,
        };
        deadline.due = deadline.due.min(due);
        self.earliest_due = self.earliest_due.min(due);
    }

    /// Makes checks due now, and lets them delete. With `Partitions::All` that applies to every partition, and with
    /// `Partitions::BeforeFirstDeletion` to those that still wait for their first check or their first deletion.
    pub(super) fn check_now(&mut self, partitions: Partitions) {
        for deadline in self.topics.values_mut().flatten() {
            let was_never_checked = deadline.last.is_none();
            let awaits_first_deletion =
                self.interval.is_some() && deadline.deletes_from == self.first_deletion;
            if partitions == Partitions::All || was_never_checked || awaits_first_deletion {
                deadline.due = Duration::ZERO;
                deadline.deletes_from = Duration::ZERO;
                self.earliest_due = Duration::ZERO;
            }
        }
    }

    /// Takes up to `count` checks that are due, and schedules the next regular check of their partitions. `waiting` has
    /// the partitions that are due and not taken yet. If there are more than `count`, the pseudo-random number `start`
    /// decides which comes first, so that a program that runs only briefly does not leave out the same partitions in
    /// every run.
    pub(super) fn take(&mut self, now: Duration, count: usize, start: u64) -> Vec<Check> {
        if self.waiting.is_empty() && self.earliest_due <= now {
            self.collect_due(now);
            if self.waiting.len() > count {
                self.waiting.rotate_left((start % self.waiting.len() as u64) as usize);
            }
        }
        let mut checks = Vec::new();
        for (topic, partition) in self.waiting.drain(..count.min(self.waiting.len())) {
            let Some(deadline) = self.topics.get_mut(&topic).and_then(|all| all.get_mut(partition)) else {
                continue;
            };
            let may_delete = deadline.deletes_from <= now;
            if may_delete && let Some(interval) = self.interval {
                deadline.deletes_from = now.saturating_add(interval);
            }
            // If the program has set `log.retention.check.interval.ms` (`self.interval`), a partition deletes only once
            // in each interval, and its next regular check is at the time from which it may delete again.
            deadline.due =
                if self.interval.is_some() { deadline.deletes_from } else { now.saturating_add(INTERVAL) };
            deadline.last = Some(now);
            self.earliest_due = self.earliest_due.min(deadline.due);
            checks.push(Check { topic, partition: i32::try_from(partition).unwrap_or(i32::MAX), may_delete });
        }
        checks
    }

    /// Adds the partitions that are due to `waiting`, and recomputes `earliest_due` from the others.
    fn collect_due(&mut self, now: Duration) {
        self.earliest_due = Duration::MAX;
        for (topic, deadlines) in &self.topics {
            for (partition, deadline) in deadlines.iter().enumerate() {
                if deadline.due <= now {
                    self.waiting.push_back((topic.clone(), partition));
                } else {
                    self.earliest_due = self.earliest_due.min(deadline.due);
                }
            }
        }
    }
}

/// Rounds up, so that the checks of many partitions come together.
fn whole_seconds(time: Duration) -> Duration {
    Duration::from_secs(time.as_secs().saturating_add(u64::from(time.subsec_nanos() > 0)))
}

#[cfg(test)]
mod tests {
    use super::*;

    const SECOND: Duration = Duration::from_secs(1);

    fn take(deadlines: &mut Deadlines, seconds: u32) -> Vec<(i32, bool)> {
        deadlines
            .take(SECOND * seconds, 2, 0)
            .iter()
            .map(|check| (check.partition, check.may_delete))
            .collect()
    }

    #[test]
    fn a_partition_is_checked_at_its_deadline_and_after_each_interval() {
        let mut deadlines = Deadlines::new(None, Duration::ZERO);
        deadlines.check_topic_by("t".to_owned(), 3, SECOND);
        assert_eq!((take(&mut deadlines, 0), deadlines.due()), (vec![], SECOND));
        assert_eq!((take(&mut deadlines, 1), deadlines.due()), (vec![(0, true), (1, true)], Duration::ZERO));
        assert_eq!((take(&mut deadlines, 1), deadlines.due()), (vec![(2, true)], SECOND + INTERVAL));
        deadlines.check_after("t", 1, Duration::from_millis(6_500));
        assert_eq!((take(&mut deadlines, 7), deadlines.due()), (vec![], 8 * SECOND));
        assert_eq!(take(&mut deadlines, 8), [(1, true)]);
        assert_eq!(take(&mut deadlines, 301), [(0, true), (2, true)]);
    }

    #[test]
    fn with_an_interval_of_the_program_earlier_checks_delete_nothing() {
        let mut deadlines = Deadlines::new(Some(60 * SECOND), Duration::ZERO);
        deadlines.check_topic_by("t".to_owned(), 1, Duration::ZERO);
        assert_eq!((take(&mut deadlines, 0), deadlines.due()), (vec![(0, false)], FIRST));
        deadlines.check_now(Partitions::BeforeFirstDeletion);
        assert_eq!(take(&mut deadlines, 0), [(0, true)]);
        deadlines.check_after("t", 0, Duration::ZERO);
        assert_eq!((take(&mut deadlines, 5), deadlines.due()), (vec![(0, false)], 60 * SECOND));
        assert_eq!(take(&mut deadlines, 60), [(0, true)]);
    }

    #[test]
    fn runs_that_end_early_reach_different_partitions() {
        let first = |start| {
            let mut deadlines = Deadlines::new(None, Duration::ZERO);
            deadlines.check_topic_by("t".to_owned(), 3, Duration::ZERO);
            deadlines.take(SECOND, 1, start)[0].partition
        };
        assert_eq!([0, 1, 2, 3].map(first), [0, 1, 2, 0]);
    }
}
