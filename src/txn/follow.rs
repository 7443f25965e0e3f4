//! A read-only store reads here which transactions its writer has decided.
//!
//! The markers of a committed transaction are written after the decision, one partition after the other. If the
//! writer is killed meanwhile, some are missing until a program opens the store for writing. So readers of committed
//! records go by the decisions: see `log::producers::stable_offset`. As long as there is a writer, only those count
//! that it has synced. If there is none, what it has written last counts too, after a sync, because a recovery would
//! find it.
//!
//! A decision has a header that says where the transaction begins in each partition. With it, the reader leaves out the
//! records of transactions that were decided while it looked.

use std::time::Duration;

use super::states::read_states;
use super::{Coordinator, STATE_TOPIC, StateValue};
use crate::error::Result;
use crate::log::state::may_continue;
use crate::log::{Cursor, Decided, Decision, Log, open_written};
use crate::sorted::sort_by;
use crate::storage::Entry;
use crate::sync::{Arc, Mutex, Rank};
use crate::types::{Offset, TopicName};

/// How often to look for the topic as long as there is none.
const TOPIC_AGE: Duration = Duration::from_secs(1);

pub(super) struct WriterDecisions(Mutex<DecisionCache>);

#[derive(Default)]
struct DecisionCache {
    /// Some records could not be read, so a later state of an id may be missing.
    is_damaged: bool,
    decided: Arc<Decided>,
    /// The outcomes of all transactions after the end of the writer, and the files in which they were found.
    last: Option<(Vec<Entry>, Arc<Decided>)>,
    /// When the topic was last looked for, on the monotonic clock.
    missed_at: Option<Duration>,
}

impl Default for WriterDecisions {
    fn default() -> Self {
        WriterDecisions(Mutex::ranked(Rank::Followed, DecisionCache::default()))
    }
}

impl Coordinator {
    /// Returns the committed transactions of this crate that may lack markers.
    pub(crate) fn decided(&self) -> Result<Arc<Decided>> {
        if !self.states.topics.contains(STATE_TOPIC) && !self.may_be_new() {
            return Ok(Arc::clone(&self.followed.0.lock().decided));
        }
        // This looks for new topics and records, so nothing is locked.
        let logs = self.states.logs()?;
        if !self.has_writer()
            && let Some(decided) = self.decided_last(&logs)?
        {
            return Ok(decided);
        }
        let _frozen = self.env.freeze_clock();
        let mut state = self.followed.0.lock();
        if logs.iter().all(|log| state.has_read(log)) {
            return Ok(Arc::clone(&state.decided));
        }
        if logs.iter().any(|log| state.is_ahead_of(log)) {
            // The writer has recovered its log, and lost records that were never committed.
            *state = DecisionCache::default();
        }
        for log in &logs {
            state.read(log)?;
        }
        Ok(Arc::clone(&state.decided))
    }

    /// Returns the transactions of this crate that were committed after `before` was returned.
    pub(crate) fn decided_after(&self, before: &Decided) -> Result<Vec<Decision>> {
        let mut found = Vec::new();
        for log in &self.states.logs()? {
            let from = before.read_to.get(&log.partition()).map_or(0, |(_, next)| *next);
            read_states(log, &mut Cursor::at(from), |at, _, state| {
                found.extend(state.and_then(|state| decision(at, state.ok()?)).map(|(_, decision)| decision));
            })?;
        }
        Ok(found)
    }

    fn has_writer(&self) -> bool {
        may_continue(self.env.storage.as_ref(), &self.env.root)
    }

    /// Returns the outcomes that a recovery will find. `None`: a program has opened the store for writing meanwhile, or
    /// they are not known because of damage.
    fn decided_last(&self, logs: &[Arc<Log>]) -> Result<Option<Arc<Decided>>> {
        let files = || -> Result<Vec<Entry>> {
            let storage = self.env.storage.as_ref();
            let dirs = logs.iter().map(|log| format!("{STATE_TOPIC}-{}", log.partition()));
            let files = dirs.map(|dir| storage.list(&self.env.root.join(dir))).collect::<Result<Vec<_>>>()?;
            let mut files: Vec<Entry> = files.into_iter().flatten().collect();
            sort_by(&mut files, |a, b| a.name.cmp(&b.name));
            Ok(files)
        };
        let now = files()?;
        if let Some((known, decided)) = &self.followed.0.lock().last
            && *known == now
        {
            return Ok(Some(Arc::clone(decided)));
        }
        self.env.read_journal()?;
        let before = files()?;
        let topic = TopicName::new(STATE_TOPIC)?;
        let mut last = DecisionCache::default();
        for log in logs {
            last.read(&open_written(&self.env, &topic, log.partition(), log.config())?)?;
        }
        if last.is_damaged || self.has_writer() || files()? != before {
            return Ok(None);
        }
        let decided = Arc::new(Decided { is_final: true, ..Decided::clone(&last.decided) });
        self.followed.0.lock().last = Some((before, Arc::clone(&decided)));
        Ok(Some(decided))
    }

    /// Returns true once a second, to look for the topic. Most stores have none.
    fn may_be_new(&self) -> bool {
        let now = self.env.clock.monotonic();
        let missed_at = &mut self.followed.0.lock().missed_at;
        let is_due = missed_at.is_none_or(|at| now.saturating_sub(at) >= TOPIC_AGE);
        if is_due {
            *missed_at = Some(now);
        }
        is_due
    }
}

/// Returns the id of the producer, and the decision, if this state says that a transaction of this crate is committed.
fn decision(at: Offset, state: StateValue) -> Option<(i64, Decision)> {
    if !state.is_our_commit() {
        return None;
    }
    let StateValue { producer_id, epoch, partitions, first_offsets, .. } = state;
    Some((producer_id, Decision { epoch, partitions, first_offsets, at }))
}

impl DecisionCache {
    fn read_of(&self, log: &Log) -> Option<Offset> {
        self.decided
            .read_to
            .get(&log.partition())
            .filter(|(instance, _)| *instance == log.instance())
            .map(|(_, next)| *next)
    }

    fn has_read(&self, log: &Log) -> bool {
        self.read_of(log) == Some(log.high_watermark())
    }

    fn is_ahead_of(&self, log: &Log) -> bool {
        self.decided.read_to.contains_key(&log.partition())
            && self.read_of(log).is_none_or(|next| next > log.high_watermark())
    }

    fn read(&mut self, log: &Arc<Log>) -> Result<()> {
        let mut cursor = Cursor::at(self.read_of(log).unwrap_or(0));
        let mut decided = Decided::clone(&self.decided);
        self.is_damaged |= read_states(log, &mut cursor, |at, _, state| {
            let Some(Ok(state)) = state else { return };
            decided.commits.remove(&state.producer_id);
            decided.commits.extend(decision(at, state));
        })?;
        decided.read_to.insert(log.partition(), (log.instance(), cursor.next));
        if self.is_damaged {
            decided.commits.clear();
        }
        self.decided = Arc::new(decided);
        Ok(())
    }
}
