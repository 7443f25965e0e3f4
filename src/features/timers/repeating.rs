//! Stores the next run of a repeating timer as an ordinary timer: at the start, and again whenever it is lost.
//!
//! Invariant: a timer is set again only while writers of its id wait, as they do while it fires. So that never undoes a
//! cancellation.

use std::time::Duration;

use super::Timers;
use super::due::DueTime;
use super::firing::FiringPass;
use super::queue::{Entry, IdHash};
use super::repetitions::Repetition;
use super::shared::{Hold, SharedTimers};
use super::timer::{Change, Timer};
use crate::base::config::to_ms;
use crate::base::sync::Arc;
use crate::{Acks, Error, ErrorKind, Record, Result};

/// The topic's entry for the id of a repeating timer.
enum Stored {
    Timer(Box<Timer>),
    /// The index knows when it is due, but its record is damaged.
    Unreadable {
        due_ms: i64,
    },
    /// Its encryption key was deleted.
    Forgotten,
    /// There is none, or damaged records may have replaced it.
    Missing,
}

impl Stored {
    /// Returns the timer that takes the place of this one. A run that is known to be due is not lost.
    fn replacement(&self, repetition: &Repetition, now_ms: i64) -> Change {
        match self {
            Stored::Unreadable { due_ms } => {
                repetition.timer.at(DueTime(repetition.next_ms(now_ms).min(*due_ms)))
            }
            _ => repetition.next_timer(now_ms),
        }
    }
}

impl Timers {
    /// Sends `record` at each multiple of `period` since 1970, for example at each full hour, until the store closes.
    /// Call it at each start. Runs that were missed meanwhile become one, which is sent at once.
    ///
    /// An ordinary timer with this id waits for the next run, and the transaction that fires it sets the next one. It
    /// is also set again if it is missing, corrupt, or more than two periods away. So a run comes again only if the
    /// clock is set back by more than a period.
    ///
    /// A further call replaces the period and the record, and keeps the next run unless it is that far away.
    /// [`Timers::send_at`] replaces only the next run, with the same limit. A later time is discarded, so cancel first.
    /// [`Timers::cancel`] ends the repetition. A program that no longer calls this gets one more run, unless it cancels
    /// the timer.
    ///
    /// ```
    /// use std::time::Duration;
    /// use logstead::{Record, Store, TopicConfig};
    ///
    /// let store = Store::in_memory()?;
    /// store.open_topic("reports", TopicConfig::default())?;
    /// let timers = store.timers("schedule")?;
    /// timers.repeat("sales", Duration::from_secs(3_600), Record::to("reports").key("sales"))?;
    /// assert_eq!(timers.get("sales")?.unwrap().due_ms() % 3_600_000, 0);
    /// # Ok::<(), logstead::Error>(())
    /// ```
    ///
    /// # Errors
    /// Returns [`ErrorKind::InvalidConfig`] if `period` is zero, and the errors of [`Timers::send_at`] and
    /// [`Timers::status`]. If the timer is stored already, nothing is written, so the call works on a full disk.
    pub fn repeat(&self, id: &str, period: Duration, record: Record<'_>) -> Result<()> {
        let shared = self.writable("Timers::repeat")?;
        if period.is_zero() {
            let why = "a timer that repeats needs a period of at least a millisecond";
            return Err(Error::invalid_config("period", "0", why));
        }
        let timer = Change::set(&shared.store, &shared.topic, id, shared.after(period), record)?;
        let repetition = Repetition { period_ms: to_ms(period).try_into().unwrap_or(i64::MAX), timer };
        let hash = shared.hash(id.as_bytes());
        let _hold = Hold::for_append(shared, vec![hash]);
        shared.catch_up_fully()?;
        let since = shared.partition.try_log_end_offset()?;
        let entry = shared.state().index.get(hash);
        let stored = shared.stored(entry)?;
        let now_ms = shared.now_ms();
        let change = match &stored {
            Stored::Timer(timer) if !repetition.is_too_far(timer.due_ms(), now_ms) => {
                repetition.timer.at(DueTime(timer.due_ms()))
            }
            _ => stored.replacement(&repetition, now_ms),
        };
        if !matches!(&stored, Stored::Timer(timer) if change.is_stored_as(timer)) {
            shared.check_free_space(std::slice::from_ref(&change))?;
            self.append(&change)?;
        }
        shared.state().repetitions.begin(hash, repetition, since);
        Ok(())
    }
}

impl SharedTimers {
    /// Reads the timer of an entry of the index.
    fn stored(&self, entry: Option<Entry>) -> Result<Stored> {
        let Some(entry) = entry else { return Ok(Stored::Missing) };
        if self.state().index.damage_after(entry.offset).is_some() {
            return Ok(Stored::Missing);
        }
        match self.read(entry.offset) {
            Ok(Some(timer)) => Ok(Stored::Timer(Box::new(timer))),
            Ok(None) if self.topic.settings().get_encrypted() => Ok(Stored::Forgotten),
            Ok(None) => Ok(Stored::Missing),
            Err(error) if error.is_corrupt() || matches!(error.kind(), ErrorKind::Undecodable { .. }) => {
                Ok(Stored::Unreadable { due_ms: entry.due_ms })
            }
            Err(error) => Err(error),
        }
    }

    /// Sets the repeating timers again that are missing, damaged or more than a period away. The caller has the turn
    /// for firing.
    pub(super) fn mend_repetitions(&self) -> Result<()> {
        let now_ms = self.now_ms();
        if !self.state().repetitions.is_check_due(now_ms) {
            return Ok(());
        }
        self.catch_up()?;
        // No timer in the index was set at a later time than this.
        let now_ms = self.now_ms();
        let doubtful = self.take_doubtful(now_ms);
        if !doubtful.is_empty() {
            let mut pass = FiringPass::begin(self, now_ms);
            for (id, repetition, entry) in doubtful {
                match self.stored(entry)? {
                    // It fails for another reason, such as a full queue.
                    Stored::Timer(timer) if !repetition.is_too_far(timer.due_ms(), now_ms) => {}
                    Stored::Forgotten => self.state().repetitions.end(id),
                    stored => {
                        pass.written.push(id);
                        let change = stored.replacement(&repetition, now_ms);
                        self.partition.append([change.record(&self.topic)], None, Acks::Leader)?;
                    }
                }
            }
            pass.end()?;
        }
        self.state().repetitions.checked_ms = Some(now_ms);
        Ok(())
    }

    /// Returns the repeating timers that may have to be set again, and marks them as firing.
    fn take_doubtful(&self, now_ms: i64) -> Vec<(IdHash, Arc<Repetition>, Option<Entry>)> {
        let state = &mut *self.state();
        let mut doubtful = Vec::new();
        for (id, repetition) in state.repetitions.iter() {
            let entry = state.index.get(id);
            let is_in_order = entry.is_some_and(|entry| {
                !repetition.is_too_far(entry.due_ms, now_ms)
                    && !state.index.is_failing(id)
                    && state.index.damage_after(entry.offset).is_none()
            });
            if !is_in_order && state.index.begin_replacing(id) {
                doubtful.push((id, Arc::clone(repetition), entry));
            }
        }
        doubtful
    }
}
