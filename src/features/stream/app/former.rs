//! Keeps the windows of a key closed that had closed before a growth of the topic sent the key to another partition.
//!
//! The task of the new partition can be behind the *former task* of the key, whose rows for such a window may have
//! expired. A late record would then begin the window again, and replace its result with a smaller one.
//!
//! Invariant: a former task decides only about windows that meet all of these conditions. Every other window follows
//! the time of the record's own partition, so a partition that lags loses no records.
//! - The topic of the record has recorded the growth, and the record came after it.
//! - A record of the key from before the growth is stored in the former partition, and the window can include it.
//! - The records of that partition had passed the window at the growth, and its task has closed the window.

use std::collections::HashMap;
use std::sync::Arc;

use super::plan::{Plan, SubTopology};
use super::topics::{numbers, read_last_keys};
use crate::features::stream::clock::{Closing, UNKNOWN};
use crate::features::stream::ids::TopicId;
use crate::features::stream::messages::Message;
use crate::features::stream::state::KeyHasher;
use crate::wall::History;
use crate::{Offset, Result, Topic};

/// The former tasks of the keys in one part of the topology, in which an input of windows has grown.
pub(super) struct FormerTasks {
    inputs: Vec<GrownInput>,
    /// The shortest grace period of the part's steps.
    grace: i64,
    /// An upper bound of the stream times of the part's tasks.
    latest: i64,
}

struct GrownInput {
    id: TopicId,
    topic: Topic,
    history: Arc<History>,
    /// Read on first use.
    keys: Option<KeysBeforeGrowth>,
}

/// The keys of the last records before each growth.
#[derive(Default)]
struct KeysBeforeGrowth {
    hasher: KeyHasher,
    /// The former tasks, by the hash of the key and the former partition.
    times: HashMap<(u64, i32), FormerTask>,
    /// The greatest timestamp of these records.
    latest: i64,
}

/// A task that had a key before a growth.
#[derive(Clone, Copy)]
pub(super) struct FormerTask {
    pub(super) task: i32,
    /// The index of the last period in which its partition had the key.
    period: usize,
    /// The greatest timestamp of the key in that period, and that of all keys of the partition.
    key_time: i64,
    partition_time: i64,
}

impl FormerTask {
    /// Returns the stream time that applies to a record of the key in a step, whose stream time in the former task is
    /// `now`. It is limited to the time of the partition at the growth, and to the time that closes all windows of the
    /// key.
    pub(super) fn time_for_key(&self, closing: Closing, now: i64, record_time: i64) -> Option<i64> {
        // A step whose time is before the key's last record has not seen that record, for example because of a filter.
        let has_taken_key = self.key_time <= now;
        let may_share_window =
            closing.shared_within.is_none_or(|within| record_time <= self.key_time.saturating_add(within));
        let closes_key_at = self.key_time.saturating_add(closing.reach());
        (has_taken_key && may_share_window).then_some(now.min(self.partition_time).min(closes_key_at))
    }
}

impl FormerTasks {
    /// Prepares the search for the tasks that had a key before a topic grew, in one part of the topology (a
    /// sub-topology). Returns `None` if no growth has moved keys between the tasks of the part. `stream_time_max` is
    /// the greatest stream time of these tasks.
    pub(super) fn new(plan: &Plan, part: &SubTopology, stream_time_max: i64) -> Result<Option<FormerTasks>> {
        let mut inputs = Vec::new();
        for &id in &part.inputs {
            let planned = &plan.topics[id.0];
            // Collect the user's inputs whose new keys go to the task of their partition, and whose rows depend on the
            // stream time of that task.
            if let Some(topic) = &planned.stored
                && planned.has_own_tasks
                && planned.is_timed
            {
                inputs.push(GrownInput { id, topic: topic.clone(), history: topic.history()?, keys: None });
            }
        }
        inputs.retain(|input| input.history.has_grown);
        let closings = part.states.iter().filter_map(|id| plan.topology.states[id.0].closing);
        let grace = closings.map(|closing| closing.grace).min().unwrap_or(0);
        Ok((!inputs.is_empty()).then_some(FormerTasks { inputs, grace, latest: stream_time_max }))
    }

    pub(super) fn has_grown(&self, topic: TopicId) -> bool {
        self.inputs.iter().any(|input| input.id == topic)
    }

    /// Returns whether the topic had a timestamp at least as late as this record's before it got more partitions. The
    /// record's windows may then have begun in the former task of its key. Returns false if the topic has not grown.
    pub(super) fn is_time_before_growth(&mut self, plan: &Plan, message: &Message<'_>) -> Result<bool> {
        let Some(input) = self.grown_input(message.topic) else { return Ok(false) };
        let latest_before_growth = input.keys_before_growth(plan)?.latest;
        Ok(message.time <= latest_before_growth)
    }

    fn grown_input(&mut self, topic: TopicId) -> Option<&mut GrownInput> {
        self.inputs.iter_mut().find(|input| input.id == topic)
    }

    /// Returns the tasks that had a record's key before the topic grew, and that may have closed a window of the record
    /// already. `message` has the partition from which the record was read, and `key` is the key that chooses its task.
    pub(super) fn ahead_of(
        &mut self,
        plan: &Plan,
        message: &Message<'_>,
        offset: Offset,
        key: &[u8],
    ) -> Result<Vec<FormerTask>> {
        self.latest = self.latest.max(message.time);
        // No window of the record closes before the stream time has passed `open_until`, so up to there no task can
        // have closed one.
        let open_until = message.time.saturating_add(self.grace);
        if self.latest <= open_until {
            return Ok(Vec::new());
        }
        let Some(input) = self.grown_input(message.topic) else { return Ok(Vec::new()) };
        let history = Arc::clone(&input.history);
        let keys = input.keys_before_growth(plan)?;
        // If no timestamp before a growth has passed `open_until` either, no window of the record had closed by then.
        if keys.latest <= open_until {
            return Ok(Vec::new());
        }
        let hash = keys.hasher.hash(key);
        let mut ahead = Vec::new();
        // Check each other partition that had the key before a growth.
        for partition in numbers(plan.topics[message.topic.0].partitions) {
            let Some(former) = keys.times.get(&(hash, partition)) else { continue };
            if partition == message.partition {
                continue;
            }
            let came_after_growth = offset >= history.periods[former.period].end(message.partition);
            let may_have_closed_window = former.partition_time > open_until;
            if came_after_growth && may_have_closed_window {
                ahead.push(*former);
            }
        }
        Ok(ahead)
    }
}

impl GrownInput {
    /// The first call reads them from the topic.
    fn keys_before_growth(&mut self, plan: &Plan) -> Result<&KeysBeforeGrowth> {
        Ok(match &mut self.keys {
            Some(keys) => keys,
            unread => unread.insert(KeysBeforeGrowth::read(plan, self.id, &self.topic, &self.history)?),
        })
    }
}

impl KeysBeforeGrowth {
    /// Reads the last records of each partition before each growth, and notes the greatest timestamp of each key.
    #[cold]
    fn read(plan: &Plan, id: TopicId, topic: &Topic, history: &History) -> Result<KeysBeforeGrowth> {
        let planned = &plan.topics[id.0];
        let mut keys = KeysBeforeGrowth { latest: UNKNOWN, ..KeysBeforeGrowth::default() };
        let mut buffer = Vec::new();
        // The task of a partition has the same number.
        for task in numbers(planned.partitions) {
            let mut start = 0;
            let mut partition_time = UNKNOWN;
            // A period is the time between two growths. The current one has no `ends`.
            let ended_periods =
                history.periods.iter().enumerate().filter(|(_, period)| period.ends.is_some());
            for (period_index, period) in ended_periods {
                let mut key_times = HashMap::new();
                read_last_keys(topic, task, start..period.end(task), &mut |key, time| {
                    let key = planned.task_key(Some(key), &mut buffer).unwrap_or(key);
                    let key_time = key_times.entry(keys.hasher.hash(key)).or_insert(time);
                    *key_time = time.max(*key_time);
                    partition_time = time.max(partition_time);
                })?;
                for (hash, key_time) in key_times {
                    keys.times.insert(
                        (hash, task),
                        FormerTask { task, period: period_index, key_time, partition_time },
                    );
                }
                start = period.end(task);
            }
            keys.latest = keys.latest.max(partition_time);
        }
        Ok(keys)
    }
}
