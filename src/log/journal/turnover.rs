//! Removes frames from the journal, after the files of their logs are synced. This calls no code of the user, so the
//! caller may hold locks, and it leads no sync, so commits go on meanwhile.

use std::ops::Range;
use std::time::Duration;

use super::files::{self, Content};
use super::format::{Entry, FIRST_FRAME};
use super::{IDLE_TIME, Journal, Journaled, JournaledLog, KeptPartition, Phase, replay};
use crate::base::error::{ErrorKind, Result, Unreadable, each};
use crate::base::failures::Work;
use crate::base::sync::{Arc, Mutex, MutexGuard, Ordering, in_parallel};
use crate::base::types::Offset;
use crate::log::{Log, LogEnv};

/// A turnover uses one thread for this many logs. It syncs few files at once, because commits share the device with it.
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

    /// Truncates the logs whose sync has failed while the journal was being emptied, and wakes their waiters. That can
    /// run code of the user.
    pub(crate) fn report_poisoned(&self) {
        let poisoned = std::mem::take(&mut self.state.lock().poisoned);
        for (log, error) in poisoned {
            // A closed log is left alone, because its files may already belong to the log that replaces it.
            let _lead = log.lead();
            if !log.is_closed() {
                log.sync_failed(&error);
            }
        }
    }

    /// Stops taking frames, and empties the files. Returns false if they have to keep entries.
    pub(super) fn stop(&self, env: &LogEnv) -> Result<bool> {
        let _frozen = env.freeze_clock();
        let turnover = self.begin_turnover(env);
        if self.has_kept(|_| true) {
            // The journal has kept entries that could not be written to their partitions before, so try that again. The
            // inner error is ignored: the users of a partition that cannot be written get it.
            let _ = turnover.release_kept(|_| true)?;
        } else if self.state.lock().files.is_empty() {
            // The journal has no open files, because it is left from an earlier process or was stopped before. The disk
            // may have been too full for the replay to record damage, so record it now, before the files are removed.
            let storage = env.storage.as_ref();
            let root = &env.root;
            let damaged = Content::read(storage, root, Unreadable::Fail, |_| Ok(()))?.judge(storage, root)?;
            files::note_damage(storage, root, &damaged)?;
        } else {
            // The journal has open files: sync the logs that have entries in them, and empty the files.
            turnover.stop()?;
        }
        let is_empty = self.state.lock().kept.is_empty();
        if !is_empty {
            self.postpone(env.clock.monotonic());
        }
        Ok(is_empty)
    }

    /// Removes the entries of a log's segments that begin below `end`, because these are going to be replaced.
    pub(in crate::log) fn release_segments(&self, log: &Log, end: Offset) -> Result<()> {
        self.release(&log.env, |member| member.log.id() == log.id() && member.first_base < end)?;
        self.release_kept(&log.env, |kept| kept.is(log.topic(), log.partition()))
    }

    /// Removes the entries of a topic that is deleted. Its logs are abandoned.
    pub(crate) fn release_topic(&self, env: &LogEnv, topic: &str) -> Result<()> {
        self.release(env, |member| member.log.topic() == topic)?;
        self.discard_kept(env, &|kept| kept.topic == topic)
    }

    /// Removes the entries for partitions that are going to be created. They are of an earlier topic with this name,
    /// whose files another program has removed.
    pub(crate) fn release_names(&self, env: &LogEnv, topic: &str, partitions: &Range<u32>) -> Result<()> {
        let is_selected = |kept: &KeptPartition| {
            kept.topic == topic && partitions.contains(&kept.partition.cast_unsigned())
        };
        if self.has_kept(is_selected) {
            env.failures.warn(format_args!(
                "the journal discards the records of an earlier topic {topic}, whose files are gone"
            ));
        }
        self.discard_kept(env, &is_selected)
    }

    /// Discards the entries that the journal has kept for the matching partitions, such as those whose sync has failed.
    /// The entries are not written to the partitions' files.
    fn discard_kept(&self, env: &LogEnv, is_selected: &dyn Fn(&KeptPartition) -> bool) -> Result<()> {
        if self.has_kept(is_selected) {
            let _turnover = self.begin_turnover(env);
            let mut state = self.state.lock();
            for kept in state.kept.iter_mut().filter(|kept| is_selected(kept)) {
                // Any `Some` counts as written, so `release_kept` below only removes the entries.
                kept.written_to = Some(0);
            }
        }
        self.release_kept(env, is_selected)
    }

    /// Makes a partition's journal entries durable in its own files, removes them from the journal, and then calls
    /// `open`. If the disk is too full to remove the entries, the log is still opened, provided that its files have all
    /// bytes of the entries.
    pub(in crate::log) fn open_partition<T>(
        &self,
        env: &LogEnv,
        (topic, partition): (&str, i32),
        open: impl FnOnce() -> Result<(Arc<Log>, T)>,
    ) -> Result<(Arc<Log>, T)> {
        // `release` handles the entries in the journal's open files, by syncing their logs. `release_kept` handles
        // those that were kept after a failure, by writing them to the partition's files again.
        self.release(env, |member| member.log.partition() == partition && member.log.topic() == topic)?;
        let is_selected = |kept: &KeptPartition| kept.is(topic, partition);
        let full = match self.release_kept(env, is_selected) {
            Err(full) if full.is_full() => full,
            released => return released.and_then(|()| open()),
        };
        // The disk is full. If the entries were written to the files, up to the offset `written_to`, they can stay in
        // the journal: they remain valid, unless recovery truncates some of their bytes.
        let written_to =
            self.state.lock().kept.iter().find(|kept| is_selected(kept)).and_then(|kept| kept.written_to);
        let Some(written_to) = written_to else { return Err(full) };
        let opened = open()?;
        // The log can be used if its recovery has left all journaled records in place.
        let (log, _) = &opened;
        if log.log_end() >= written_to {
            return Ok(opened);
        }
        // Recovery has truncated journaled records, so mark the entries as not written, and fail.
        for kept in self.state.lock().kept.iter_mut().filter(|kept| is_selected(kept)) {
            kept.written_to = None;
        }
        Err(full)
    }

    /// Empties each journal file that has entries of the matching logs. That syncs all logs with entries in such a
    /// file.
    fn release(&self, env: &LogEnv, is_selected: impl Fn(&JournaledLog) -> bool) -> Result<()> {
        let has_entries = || self.state.lock().files.iter().any(|file| file.logs.values().any(&is_selected));
        if !self.exists() {
            return Ok(());
        }
        // Wait for a frame that is being written, because it may have such entries.
        drop(self.frame.lock());
        if has_entries() {
            let _frozen = env.freeze_clock();
            let turnover = self.begin_turnover(env);
            // Each call empties the older of the journal's two files, so two calls reach both.
            for _ in 0..2 {
                if has_entries() {
                    turnover.empty_older()?;
                }
            }
        }
        Ok(())
    }

    fn has_kept(&self, is_selected: impl Fn(&KeptPartition) -> bool) -> bool {
        self.state.lock().kept.iter().any(is_selected)
    }

    /// Writes the kept entries of the matching partitions to their files, and removes them from the journal.
    fn release_kept(&self, env: &LogEnv, is_selected: impl Fn(&KeptPartition) -> bool) -> Result<()> {
        if !self.has_kept(&is_selected) {
            return Ok(());
        }
        self.begin_turnover(env).release_kept(is_selected)?
    }
}

impl KeptPartition {
    fn is(&self, topic: &str, partition: i32) -> bool {
        self.topic == topic && self.partition == partition
    }

    /// Returns the entries of this partition. `entries` must be sorted by topic and partition.
    fn entries_of<'e, 'b>(&self, entries: &'e [Entry<'b>]) -> &'e [Entry<'b>] {
        let rest =
            &entries[entries.partition_point(|e| (e.topic, e.partition) < (&self.topic, self.partition))..];
        &rest[..rest.partition_point(|entry| self.is(entry.topic, entry.partition))]
    }
}

impl Turnover<'_> {
    /// Syncs the logs with entries in the older of the journal's two files, and clears that file. If the older file has
    /// no entries, the two files change roles first. If the clearing fails, or a sync fails with an error that is not
    /// transient, the journal is stopped.
    fn empty_older(&self) -> Result<()> {
        // No frame is in progress while the files are switched.
        let older = {
            let _no_frame = self.journal.frame.lock();
            let mut state = self.journal.state.lock();
            let is_open = state.phase == Phase::Open;
            if is_open && state.files[1].logs.is_empty() {
                state.files.swap(0, 1);
            }
            let older = if is_open { state.files.get(1) } else { None };
            older.map(|older| {
                let members = Vec::from_iter(older.logs.values().cloned());
                (Arc::clone(&older.file), older.salt, older.end, members)
            })
        };
        // A journal that is no longer open is stopped altogether.
        let (Some((file, salt, end, members)), Some(options)) = (older, self.journal.options) else {
            return self.stop();
        };
        if members.is_empty() {
            // Another thread has emptied the file already. It is not cleared again, because commits may begin to write
            // frames to an empty file at any time.
            return Ok(());
        }
        let is_all_synced = self.sync(members)?.is_empty();
        let mut is_cleared = false;
        if is_all_synced {
            let cleared = files::clear(file.as_ref(), salt, end, options.frames_end);
            // The empty string is the place of the failure: the whole store.
            self.env.failures.report(Work::Journal, "", &cleared);
            is_cleared = cleared.is_ok();
        }
        if !is_cleared {
            let now = self.env.clock.monotonic();
            self.journal.give_up(&mut self.journal.state.lock(), now);
            return self.stop();
        }
        // The logs are taken out under the lock, and dropped after it is released.
        let released = {
            let older = &mut self.journal.state.lock().files[1];
            older.end = FIRST_FRAME;
            std::mem::take(&mut older.logs)
        };
        drop(released);
        Ok(())
    }

    /// Stops taking frames, and syncs all logs with entries. If the sync of a log fails, its entries are written to its
    /// files again. Then the journal's files are replaced by ones that have only the entries for which that has failed
    /// too.
    fn stop(&self) -> Result<()> {
        let mut members = Vec::new();
        let mut file_ends = Vec::new();
        {
            let mut no_frame = self.journal.frame.lock();
            // With this lock held, no frame is in progress. Free the buffers for building frames.
            *no_frame = Default::default();
            let mut state = self.journal.state.lock();
            self.journal.set_phase(&mut state, Phase::Closing);
            if state.files.is_empty() {
                return Ok(());
            }
            for file in &state.files {
                members.extend(file.logs.values().cloned());
                file_ends.push((file.number, file.salt, file.end));
            }
        }
        // Wake maintenance, which removes a journal that is closing.
        self.env.flush.timer.wake();
        // The entries of the logs that cannot be synced are kept.
        let mut kept = Vec::<KeptPartition>::new();
        for log in self.sync(members)? {
            if !kept.iter().any(|kept| kept.is(log.topic(), log.partition())) {
                let (topic, partition) = log.key();
                kept.push(KeptPartition { topic, partition, log: Some(log), written_to: None });
            }
        }
        if kept.is_empty() {
            files::keep_only(self.env.storage.as_ref(), &self.env.root, &[])?;
        } else {
            let now = self.env.clock.monotonic();
            // After this failure, no new journal may be created for `IDLE_TIME`.
            self.journal.state.lock().not_before = now + IDLE_TIME;
            let content = Content::read_durable(self.env.storage.as_ref(), &self.env.root, file_ends)?;
            // The error is ignored: the users of these logs have got one already, and the write is retried later.
            let _ = self.write_again(&content, &mut kept, |_| true);
            self.remove_written(&content, &mut kept)?;
        }
        let released = {
            let mut state = self.journal.state.lock();
            state.kept = kept;
            std::mem::take(&mut state.files)
        };
        drop(released);
        Ok(())
    }

    /// Handles the entries that the journal has kept after a failure: writes those of the matching partitions to the
    /// partitions' own files, and then removes all written entries from the journal. The outer error is the journal's,
    /// and the inner one that of a partition.
    fn release_kept(&self, is_selected: impl Fn(&KeptPartition) -> bool) -> Result<Result<()>> {
        let mut kept = self.journal.state.lock().kept.clone();
        let content = Content::read(self.env.storage.as_ref(), &self.env.root, Unreadable::Fail, |_| Ok(()))?;
        let written = self.write_again(&content, &mut kept, is_selected);
        let is_none_written = kept.iter().all(|kept| kept.written_to.is_none());
        let removed = if is_none_written { Ok(()) } else { self.remove_written(&content, &mut kept) };
        let is_empty = kept.is_empty();
        // The old list has references to logs, so it is dropped after the lock is released.
        let old_list = std::mem::replace(&mut self.journal.state.lock().kept, kept);
        drop(old_list);
        // Nothing is kept any more, so maintenance can remove the journal at once.
        if is_empty {
            self.journal.state.lock().retry_at = Duration::ZERO;
            self.env.flush.timer.wake();
        }
        removed.map(|()| written)
    }

    /// Writes the entries that the journal has kept for the selected partitions to their segment files again, durably.
    /// For each partition where that succeeds, sets `written_to` to the offset after its last entry.
    fn write_again(
        &self,
        content: &Content,
        kept: &mut [KeptPartition],
        is_selected: impl Fn(&KeptPartition) -> bool,
    ) -> Result<()> {
        let storage = self.env.storage.as_ref();
        let root = &self.env.root;
        let entries = content.entries();
        each(kept.iter_mut().filter(|kept| kept.written_to.is_none() && is_selected(kept)).map(|kept| {
            // Unmap first: mapped pages cannot be dropped from the page cache, even if the device lacks them.
            if let Some(log) = &kept.log {
                for segment in log.segments.all() {
                    segment.unmap_log();
                }
            }
            let entries = kept.entries_of(&entries);
            replay::write_partition(storage, root, entries, content.modified_ms)?;
            kept.written_to = Some(entries.last().map_or(0, |last| last.next_offset));
            if let Some(log) = kept.log.take() {
                // The files durably have the journaled records now.
                log.ends.recovery_point.fetch_max(log.only_in_journal().end, Ordering::AcqRel);
            }
            Ok(())
        }))
    }

    /// Replaces the journal's files by ones that have only the entries of those partitions in `kept` whose own files
    /// still lack them. Removes the other partitions from `kept`.
    fn remove_written(&self, content: &Content, kept: &mut Vec<KeptPartition>) -> Result<()> {
        let storage = self.env.storage.as_ref();
        let root = &self.env.root;
        let entries = content.entries();
        // Replacing the files would hide any damage to them, so it is recorded durably first.
        files::note_damage(storage, root, &content.judge(storage, root)?)?;
        let waiting = kept.iter().filter(|kept| kept.written_to.is_none());
        files::keep_only(
            storage,
            root,
            &Vec::from_iter(waiting.flat_map(|kept| kept.entries_of(&entries)).copied()),
        )?;
        kept.retain(|kept| kept.written_to.is_none());
        Ok(())
    }

    /// Syncs the files of these logs up to their last journal entries, so that the entries can be removed. Returns the
    /// logs that have failed or are closed, and so cannot be synced. A transient error is returned as an error.
    fn sync(&self, members: Vec<JournaledLog>) -> Result<Vec<Arc<Log>>> {
        let failed = Mutex::new(Vec::new());
        let threads = members.len().div_ceil(LOGS_PER_THREAD).min(self.env.pool.threads_max());
        let synced = in_parallel(threads, &members, |JournaledLog { log, end, .. }| {
            // A log without an `end` has only an entry in a failed frame, and needs no sync.
            let Some(end) = end else { return Ok(()) };
            let Err(error) = sync_journaled(log, end) else { return Ok(()) };
            match error.kind() {
                _ if error.is_transient() => return Err(error),
                ErrorKind::TopicDeleted { .. } => return Ok(()),
                ErrorKind::Poisoned { .. } | ErrorKind::Closed => {}
                // This sync has just poisoned the log. `report_poisoned` truncates it and wakes its waiters later.
                _ => self.journal.state.lock().poisoned.push((Arc::clone(log), error)),
            }
            failed.lock().push(Arc::clone(log));
            Ok(())
        });
        // The syncs have moved recovery points, so have the store's offset files written soon.
        self.env.ask_for_offset_files();
        synced.map(|()| std::mem::take(&mut *failed.lock()))
    }
}

/// Syncs a log's segment file up to `end`, the end of a journal entry, and moves the recovery point there. If the sync
/// fails, this returns its error, which poisons the log unless it is transient.
fn sync_journaled(log: &Log, end: &Journaled) -> Result<()> {
    // Free the copies of batches that the log keeps in memory for the journal, unless a frame still needs them.
    log.writer.lock_end().release_copies();
    let file_sync_turn = log.flush.file_sync.take_turn();
    if log.is_synced(end.offset) {
        return Ok(());
    }
    log.sync_files(|| end.segment.sync_to(end.position))?;
    log.ends.recovery_point.fetch_max(end.offset, Ordering::AcqRel);
    drop(file_sync_turn);
    // A large `synced_bytes` indicates a bulk load, and makes the log write its index less often. These records were
    // committed in small frames, so pass 0.
    let synced_bytes = 0;
    log.write_recovery_hints(&end.segment, synced_bytes);
    Ok(())
}
