//! Removes frames from the journal, after the files of their logs are synced. This calls no code of the user, so the
//! caller may hold locks, and it leads no sync, so commits go on meanwhile.

use super::files::{self, Content};
use super::format::{self, Entry, FIRST_FRAME};
use super::{Journal, Journaled, Member, Phase, replay};
use crate::error::{ErrorKind, Result};
use crate::log::{Log, LogEnv};
use crate::sync::{Arc, Mutex, MutexGuard, Ordering, in_parallel};
use crate::types::Offset;

/// A turnover syncs few files at once, because commits share the device with it. It uses a thread for this many.
const LOGS_PER_THREAD: usize = 64;

/// The locked [`Journal::turnover`].
struct Turnover<'t> {
    journal: &'t Journal,
    env: &'t LogEnv,
    _lock: MutexGuard<'t, ()>,
}

impl Journal {
    fn begin_turnover<'t>(&'t self, env: &'t LogEnv) -> Turnover<'t> {
        Turnover { journal: self, env, _lock: self.turnover.lock() }
    }

    /// Empties the file with the older frames.
    pub(crate) fn turn_over(&self, env: &LogEnv) -> Result<()> {
        let _frozen = env.freeze_clock();
        self.begin_turnover(env).empty_older()
    }

    /// Tells the users of the logs that a turnover has poisoned. This can run user code.
    pub(crate) fn report_poisoned(&self) {
        let poisoned = std::mem::take(&mut self.state.lock().poisoned);
        for (log, error) in poisoned {
            // The files of a closed log may belong to the next one.
            if let Some(_lead) = log.lead_until(None).filter(|_| !log.is_closed()) {
                log.sync_failed(&error);
            }
        }
    }

    /// Takes no more frames, and empties the files. Returns false if they have to keep entries.
    pub(super) fn stop(&self, env: &LogEnv) -> Result<bool> {
        let _frozen = env.freeze_clock();
        self.begin_turnover(env).stop()?;
        Ok(self.state.lock().kept.is_empty())
    }

    /// Removes the entries of a log's segments that begin below `end`, because these are going to be replaced.
    pub(in crate::log) fn release_segments(&self, log: &Log, end: Offset) -> Result<()> {
        self.release(&log.env, |member| member.log.instance() == log.instance() && member.first_base < end)
    }

    /// Removes the entries of a topic that is deleted. Its logs are abandoned.
    pub(crate) fn release_topic(&self, env: &LogEnv, topic: &str) -> Result<()> {
        self.release(env, |member| member.log.topic() == topic)?;
        self.release_kept(env, |kept| kept.0 == topic, |_, _| Ok(()))
    }

    /// Removes the entries of a partition that is going to be opened, after its files have got them.
    pub(in crate::log) fn release_partition(&self, env: &LogEnv, topic: &str, partition: i32) -> Result<()> {
        self.release(env, |member| member.log.partition() == partition && member.log.topic() == topic)?;
        let write = |entries: &[Entry<'_>], journal_ms| {
            replay::write_partition(env.storage.as_ref(), &env.root, entries, journal_ms)
        };
        self.release_kept(env, |kept| (kept.0.as_str(), kept.1) == (topic, partition), write)
    }

    /// Empties the files that have entries of such logs.
    fn release(&self, env: &LogEnv, is_meant: impl Fn(&Member) -> bool) -> Result<()> {
        let has_entries = || self.state.lock().files.iter().any(|file| file.logs.values().any(&is_meant));
        if !self.exists() {
            return Ok(());
        }
        // A frame that is being written may have such entries.
        drop(self.frame.lock());
        if has_entries() {
            let _frozen = env.freeze_clock();
            let turnover = self.begin_turnover(env);
            // There are two files.
            for _ in 0..2 {
                if has_entries() {
                    turnover.empty_older()?;
                }
            }
        }
        Ok(())
    }

    /// Removes the entries that were kept for such partitions, after `before` has got those of each.
    fn release_kept(
        &self,
        env: &LogEnv,
        is_meant: impl Fn(&(String, i32)) -> bool,
        before: impl Fn(&[Entry<'_>], i64) -> Result<()>,
    ) -> Result<()> {
        if !self.state.lock().kept.iter().any(&is_meant) {
            return Ok(());
        }
        let _turnover = self.begin_turnover(env);
        let (meant, others): (Vec<_>, Vec<_>) = self.state.lock().kept.iter().cloned().partition(is_meant);
        let content = Content::read(env.storage.as_ref(), &env.root, |_| Ok(()))?;
        let entries = content.entries();
        format::by_partition(&of(&entries, &meant))
            .try_for_each(|entries| before(entries, content.modified_ms))?;
        files::keep_only(env.storage.as_ref(), &env.root, &of(&entries, &others))?;
        self.state.lock().kept = others;
        env.flush.timer.wake();
        Ok(())
    }
}

/// Returns the entries of these partitions.
fn of<'b>(entries: &[Entry<'b>], partitions: &[(String, i32)]) -> Vec<Entry<'b>> {
    let is_named = |entries: &&[Entry<'_>]| {
        let first = &entries[0];
        partitions
            .iter()
            .any(|(topic, partition)| (topic.as_str(), *partition) == (first.topic, first.partition))
    };
    format::by_partition(entries).filter(is_named).flatten().copied().collect()
}

impl Turnover<'_> {
    fn empty_older(&self) -> Result<()> {
        let older = {
            let _no_frame = self.journal.frame.lock();
            let mut state = self.journal.state.lock();
            let is_open = state.phase == Phase::Open;
            if is_open && state.files[1].logs.is_empty() {
                state.files.swap(0, 1);
            }
            let older = state.files.get(1).filter(|_| is_open);
            older.map(|older| (Arc::clone(&older.file), older.end, older.logs.values().cloned().collect()))
        };
        let Some((file, end, members)) = older else { return self.stop() };
        if !self.sync(members)?.is_empty() || files::clear(file.as_ref(), end).is_err() {
            let now = self.env.clock.monotonic();
            self.journal.give_up(&mut self.journal.state.lock(), now);
            return self.stop();
        }
        let released = {
            let older = &mut self.journal.state.lock().files[1];
            older.end = FIRST_FRAME;
            std::mem::take(&mut older.logs)
        };
        drop(released);
        Ok(())
    }

    /// Takes no more frames. Replaces the files by ones that have only the entries of logs that cannot be synced.
    fn stop(&self) -> Result<()> {
        let (mut members, mut ends) = (Vec::new(), Vec::new());
        {
            let _no_frame = self.journal.frame.lock();
            let mut state = self.journal.state.lock();
            self.journal.set_phase(&mut state, Phase::Closing);
            if state.files.is_empty() {
                return Ok(());
            }
            for file in &state.files {
                members.extend(file.logs.values().cloned());
                ends.push((file.number, file.mark, file.end));
            }
        }
        self.env.flush.timer.wake();
        let kept = self.sync(members)?;
        let (storage, root) = (self.env.storage.as_ref(), &self.env.root);
        let mut content =
            if kept.is_empty() { Content::default() } else { Content::read(storage, root, |_| Ok(()))? };
        ends.into_iter().for_each(|(number, mark, end)| content.truncate(number, mark, end));
        files::keep_only(storage, root, &of(&content.entries(), &kept))?;
        let released = {
            let mut state = self.journal.state.lock();
            state.kept = kept;
            std::mem::take(&mut state.files)
        };
        drop(released);
        Ok(())
    }

    /// Syncs the files of these logs. Returns the partitions for which that is not possible any more.
    fn sync(&self, members: Vec<Member>) -> Result<Vec<(String, i32)>> {
        let failed = Mutex::new(Vec::new());
        let threads = members.len().div_ceil(LOGS_PER_THREAD).min(self.env.pool.threads_max());
        let synced = in_parallel(threads, &members, |Member { log, end, .. }| {
            let Some(Err(error)) = end.as_ref().map(|end| sync_journaled(log, end)) else { return Ok(()) };
            match error.kind() {
                ErrorKind::TooManyOpenFiles { .. } => return Err(error),
                ErrorKind::TopicDeleted { .. } => return Ok(()),
                ErrorKind::Poisoned { .. } | ErrorKind::Closed => {}
                _ => self.journal.state.lock().poisoned.push((Arc::clone(log), error)),
            }
            failed.lock().push(log.key());
            Ok(())
        });
        self.env.ask_for_offset_files();
        synced.map(|()| std::mem::take(&mut *failed.lock()))
    }
}

/// Syncs the file up to the end of an entry, and moves the recovery point there. If the sync fails, the log is
/// poisoned, and this returns the error of the sync.
fn sync_journaled(log: &Log, end: &Journaled) -> Result<()> {
    log.writer.lock_end().release_copies();
    let _one_at_a_time = log.flush.file_sync.take_turn();
    if log.is_synced(end.offset) {
        return Ok(());
    }
    log.sync_files(|| end.segment.sync_to(end.position))?;
    // The index of the active segment is only a hint, and that of a closed one is written with its next sync.
    let _ = end.segment.flush_index(false);
    log.ends.recovery_point.fetch_max(end.offset, Ordering::AcqRel);
    Ok(())
}
