//! The topic `__transaction_state`, which has the last state of each transactional id.
//!
//! This store writes to one partition of it, so that all decisions share their syncs. A topic that a broker created has
//! 50 partitions, and the hash of an id determines its partition. In such a topic, only ids that hash to this store's
//! partition are given out.

use std::collections::BTreeMap;
use std::ops::Range;

use super::codec::{self, StateValue};
use crate::base::error::{Error, ErrorKind, Result, if_found};
use crate::base::sync::Arc;
use crate::base::types::Offset;
use crate::format::record::fields::{Malformed, partition_of};
use crate::format::record::{BatchBuilder, Compression, Sealed, header};
use crate::log::{Log, LogEnv, LogId, Purpose, Records, Replay, Replayable};
use crate::topic::Topics;

pub(crate) use crate::topic::checks::STATE_TOPIC;

/// The header with [`StateValue::first_offsets`]. Kafka ignores it.
const FIRST_OFFSETS: &str = "logstead-first-offsets";

/// The number of tombstones in a batch.
const TOMBSTONES_MAX: usize = 256;

pub(crate) struct States {
    pub(super) env: Arc<LogEnv>,
    pub(super) topics: Arc<Topics>,
}

/// The last record of each transactional id.
#[derive(Debug, Default)]
pub(super) struct LatestStates {
    pub(super) by_id: BTreeMap<String, (i32, StateValue)>,
    /// Some records could not be read, so the state of an id may be missing or outdated.
    pub(super) is_damaged: bool,
    /// The error of a partition that could not be opened, and that a recovery may bring back.
    pub(super) unopened: Option<Error>,
}

/// The last state of each transactional id in one partition.
#[derive(Default)]
pub(super) struct PartitionStates {
    replay: Replay,
    /// Each with the offset of its record.
    pub(super) by_id: BTreeMap<String, (Offset, StateValue)>,
    pub(super) has_damaged_batch: bool,
    has_undecodable_value: bool,
}

impl Replayable for PartitionStates {
    fn replay(&mut self) -> &mut Replay {
        &mut self.replay
    }

    fn clear(&mut self) -> Result<()> {
        *self = PartitionStates::default();
        Ok(())
    }

    fn apply(&mut self, records: &Records) -> Result<()> {
        for (at, id, state) in states_in(records) {
            match state {
                Some(Ok(state)) => drop(self.by_id.insert(id, (at, state))),
                Some(Err(_)) => self.has_undecodable_value = true,
                // A tombstone: the id has expired.
                None => drop(self.by_id.remove(&id)),
            }
        }
        Ok(())
    }

    fn damaged(&mut self, _: Range<Offset>, _: Error) -> Result<()> {
        self.has_damaged_batch = true;
        Ok(())
    }
}

/// Caches the result of [`States::read`] for each log, so that many transactions in doubt need only one read.
#[derive(Default)]
pub(super) struct StateCache(BTreeMap<LogId, Result<LatestStates>>);

impl StateCache {
    /// Returns states that were read after `log` was opened.
    pub(super) fn since_opening(&mut self, log: &Log, states: &States) -> Result<&LatestStates> {
        self.0.entry(log.id()).or_insert_with(|| states.read()).as_ref().map_err(Error::clone)
    }
}

/// The result of [`States::write`], which can succeed in part.
pub(super) struct StatesWritten {
    /// The number of records that were appended.
    pub(super) count: usize,
    /// The offset after the last one.
    pub(super) end: Offset,
    /// The error that stopped the remaining records, if any.
    pub(super) outcome: Result<()>,
}

impl States {
    pub(super) fn new(env: &Arc<LogEnv>, topics: &Arc<Topics>) -> Self {
        States { env: Arc::clone(env), topics: Arc::clone(topics) }
    }

    /// Schedules maintenance to retry a failed step.
    pub(super) fn retry_later(&self) {
        let now = self.env.clock.monotonic();
        self.env.flush.timer.wake_by(now, now + super::RETRY);
    }

    /// Returns the log to which this store writes: the first partition in the directory.
    pub(super) fn log(&self) -> Result<Arc<Log>> {
        let unknown = || ErrorKind::UnknownTopic { topic: STATE_TOPIC.to_owned() };
        Topics::internal_logs(self.topics.find(STATE_TOPIC)?).next().ok_or_else(unknown)?
    }

    /// Like [`States::log`], but creates the topic if it does not exist.
    pub(super) fn log_to_write(&self) -> Result<Arc<Log>> {
        if self.topics.find(STATE_TOPIC)?.is_none() {
            self.topics.store.get().ok_or(ErrorKind::Closed)?.create_internal_topic(STATE_TOPIC)?;
        }
        self.log()
    }

    /// Returns a predicate for the ids that hash to the partition of `log`.
    pub(super) fn id_filter_for(&self, log: &Log) -> Result<impl Fn(&str) -> bool> {
        let partitions = self.topics.get(STATE_TOPIC)?.partitions();
        Ok(move |id: &str| partition_of(id, partitions) == log.partition())
    }

    /// Returns the logs of all partitions in the directory.
    pub(super) fn logs(&self) -> Result<Vec<Arc<Log>>> {
        let mut topic = self.topics.known(STATE_TOPIC).ok();
        // Most stores never have the topic, and each poll asks. A look for its directory costs least.
        let first_dir = || self.env.root.join(format!("{STATE_TOPIC}-0"));
        if topic.is_none() && if_found(self.env.storage.list(&first_dir()))?.is_some() {
            topic = self.topics.find(STATE_TOPIC)?;
        }
        Topics::internal_logs(topic).collect()
    }

    /// Reads the last committed record of every id, in all partitions. Damaged partitions and records are skipped, and
    /// noted in the result.
    pub(super) fn read(&self) -> Result<LatestStates> {
        let mut latest = LatestStates::default();
        for log in Topics::internal_logs(self.topics.find(STATE_TOPIC)?) {
            let log = match log {
                Err(error) if matches!(error.kind(), ErrorKind::Damaged { .. }) => {
                    latest.is_damaged = true;
                    latest.unopened = Some(error);
                    continue;
                }
                log => log?,
            };
            let mut states = PartitionStates::default();
            Replay::catch_up(&log, &mut states)?;
            latest.is_damaged |= states.has_damaged_batch || states.has_undecodable_value;
            latest
                .by_id
                .extend(states.by_id.into_iter().map(|(id, (_, state))| (id, (log.partition(), state))));
        }
        Ok(latest)
    }

    /// Returns a batch for each of these states.
    pub(super) fn seal(&self, states: &[(&str, StateValue)]) -> Result<Vec<Sealed>> {
        let now_ms = self.env.clock.now_ms();
        states.iter().map(|(id, state)| batch(id, state, now_ms)).collect()
    }

    /// Appends the new states of some ids, without syncing them. Blocks if the log must be synced first, or if space
    /// must be freed.
    pub(super) fn write(&self, log: &Arc<Log>, states: &[(&str, StateValue)]) -> StatesWritten {
        let mut written = StatesWritten { count: 0, end: log.log_end(), outcome: Ok(()) };
        let mut batches = match self.seal(states) {
            Ok(batches) => batches,
            Err(error) => return StatesWritten { outcome: Err(error), ..written },
        };
        // An append can take only some of the batches, but at least one.
        while let Some(unwritten) = batches.get_mut(written.count..).filter(|unwritten| !unwritten.is_empty())
        {
            match log.append_blocking(unwritten, None, Purpose::Commit) {
                Ok(count) => {
                    written.count += count;
                    written.end =
                        unwritten.get(count - 1).map_or(written.end, |last| last.header().next_offset());
                }
                Err(error) => return StatesWritten { outcome: Err(error), ..written },
            }
        }
        written
    }

    /// Appends tombstones for these ids. Waits like [`States::write`].
    pub(super) fn remove(&self, log: &Arc<Log>, ids: &[&str]) -> Result<()> {
        let now_ms = self.env.clock.now_ms();
        for ids in ids.chunks(TOMBSTONES_MAX) {
            let mut builder = BatchBuilder::new(0);
            for id in ids {
                builder.push(now_ms, Some(&codec::key(id)), None, &[]).map_err(Error::from)?;
            }
            // The batch has no compression level, and is appended without a condition on the end of the log.
            let batch = builder.seal(Compression::None, None, &mut Vec::new())?;
            log.append_blocking(&mut [batch], None, Purpose::Commit)?;
        }
        Ok(())
    }

    /// Appends the new state of an id and returns the offset after it. It wakes no other thread, so the caller may hold
    /// a lock, and must call [`Log::notify_appended`] after unlocking. The append may wait for a sync of `log`. That
    /// cannot deadlock, because the thread that syncs takes no lock of a transaction.
    pub(super) fn write_without_notifying(
        &self,
        log: &Arc<Log>,
        id: &str,
        state: &StateValue,
    ) -> Result<Offset> {
        let mut end = 0;
        log.append_without_notifying(&mut [batch(id, state, self.env.clock.now_ms())?], &mut end)?;
        Ok(end)
    }
}

/// Encodes the state of an id as a batch of its own, as Kafka does.
fn batch(id: &str, state: &StateValue, now_ms: i64) -> Result<Sealed> {
    let mut builder = BatchBuilder::new(256);
    let first_offsets = state.encode_first_offsets();
    let header = [header(FIRST_OFFSETS, &first_offsets)];
    let headers = if first_offsets.is_empty() { &[] } else { header.as_slice() };
    builder.push(now_ms, Some(&codec::key(id)), Some(&state.encode()), headers).map_err(Error::from)?;
    Ok(builder.seal(Compression::None, None, &mut Vec::new())?)
}

/// Returns the offset, the id and the state of each record. The state is `None` for a tombstone. A record without a
/// valid key is skipped, and does not count as damage.
pub(super) fn states_in(
    records: &Records,
) -> impl Iterator<Item = (Offset, String, Option<Result<StateValue, Malformed>>)> {
    records.batches().flat_map(|batch| batch.records()).filter_map(|record| {
        let id = codec::decode_key(record.key()?).ok()?;
        let mut state = record.value().map(StateValue::decode);
        if let Some(Ok(state)) = &mut state
            && let Some(first_offsets) = record.headers().get(FIRST_OFFSETS)
        {
            state.decode_first_offsets(first_offsets);
        }
        Some((record.offset(), id, state))
    })
}
