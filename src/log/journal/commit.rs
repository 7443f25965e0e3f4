//! Makes the new batches of several logs durable with one frame.
//!
//! A commit is the group commit leader of each of its logs. It waits for no leader while it leads another log, because
//! that leader may be waiting for this one. A log that cannot take part is left to the caller, which syncs its file.
//!
//! After the sync, `logstead-committed` is written for all logs of the frame together, on Linux through maps
//! (`base/sys/unix/scatter.rs`).

use std::time::{Duration, Instant};

use super::format::{Entry, FIRST_FRAME, FrameBuilder};
use super::replay::read_tag;
use super::sharing::LentLog;
use super::{FRAME_AGE, FrameSpace, FrameState, Journal, Journaled, JournaledLog};
use crate::base::error::{Result, each};
use crate::base::failures::Work;
use crate::base::limits::JOURNAL_ENTRY_BYTES_MAX;
use crate::base::sync::{Arc, MutexGuard, callback};
use crate::disk::{HintMap, Open};
use crate::format::record::Sealed;
use crate::format::segment::Segment;
use crate::log::flush::committed_file::Committed;
use crate::log::flush::group_commit::{LeaderGuard, SyncScope};
use crate::log::flush::unsynced::Covered;
use crate::log::{Log, LogEnv};

/// With fewer logs than this, writing each committed end separately is as cheap as writing them through maps.
const MAPPED_ENDS_MIN: usize = 4;

/// A frame and its logs. If it is dropped before it is published, their batches wait for a sync as before.
struct Commit<'c> {
    env: &'c LogEnv,
    frame: MutexGuard<'c, FrameState>,
    place: FrameSpace,
    /// The logs that were added.
    members: Vec<FrameLog<'c>>,
}

/// A log whose batches are in the frame.
struct FrameLog<'c> {
    log: &'c Arc<Log>,
    end: Journaled,
    covered: Covered,
    /// Whether the frame commits the batches. In a `PageCache` topic it only makes them durable.
    commits: bool,
    /// Where the committed end can be written together with those of other logs.
    map: Option<&'c HintMap>,
    lead: Lead<'c>,
}

/// The right to sync one log of the frame. This thread holds it, or a waiting thread has lent it.
enum Lead<'c> {
    Own { _guard: LeaderGuard<'c> },
    Lent(&'c LentLog),
}

impl FrameLog<'_> {
    /// Publishes the batches of this log once the frame is durable: advances the offset up to which the log is durable
    /// in the journal. If `commits` is set, as it is in a `Disk` topic, it also advances the high watermark and writes
    /// `logstead-committed`. `has_written_maps` says that the caller has already written that file for each log that
    /// has a memory map of it. `took` is the duration of the sync.
    fn publish(&self, took: Duration, has_written_maps: bool) {
        let log = self.log;
        let Journaled { segment, position, offset } = &self.end;
        log.flush.times.add(took);
        log.report(Work::Sync, &Ok(()));
        segment.set_journaled(*position);
        let is_end_written = has_written_maps && self.map.is_some();
        if self.commits && !is_end_written {
            log.flush.committed_file.write(log, segment, *position, *offset);
        }
        let committed = self.commits.then_some((segment.as_ref(), *position));
        let publish = || log.publish_durable(&log.ends.journaled, *offset, committed);
        match self.lead {
            Lead::Own { .. } => publish(),
            // The log's leader is another thread, which has lent this one its right to sync. Collect the wake-ups and
            // delivery hooks, so that the leader runs them.
            Lead::Lent(lent) => lent.notifications.hold(publish),
        };
    }
}

impl LogEnv {
    /// Commits the unsynced batches of these logs with one frame of the journal. A log is left out if another thread
    /// leads its sync, or if the frame cannot take its batches. The caller has to sync the files of the logs that
    /// remain uncommitted.
    pub(crate) fn commit_in_journal(&self, logs: &[Arc<Log>]) {
        // Readers and delivery hooks are notified only at the end, when the frame is unlocked.
        let _later = callback::DelayedNotifications::begin();
        let _frozen = self.freeze_clock();
        let Some(mut commit) = Commit::begin(self, logs.len()) else { return };
        for log in logs {
            if let Some(lead) = log.try_lead() {
                // `add` leaves out a log that the frame cannot take.
                commit.add(log, Lead::Own { _guard: lead }, &mut []);
            }
        }
        // Write the frame only for two or more logs, because for one log the sync of its own file is as fast.
        if commit.members.len() >= 2
            && let Some(began) = commit.write()
        {
            commit.publish(began);
        }
    }

    /// Commits the unsynced batches of these logs with one frame of the journal. The leader of each log has lent this
    /// thread its right to sync, and waits for this call. A frame is written even for a single log, because other logs
    /// queue up for the next frame meanwhile.
    pub(super) fn commit_lent(&self, logs: &[Arc<LentLog>]) {
        let Some(mut commit) = Commit::begin(self, logs.len()) else { return };
        for lent in logs {
            commit.add(&lent.log, Lead::Lent(lent), &mut []);
        }
        if !commit.members.is_empty()
            && let Some(began) = commit.write()
        {
            commit.publish(began);
        }
    }

    /// Makes one frame durable that has all unsynced records of the logs in `others`, followed by `final_batches`,
    /// which this call appends to `log`. So if `final_batches` survive a crash, the records of `others` survive it too.
    /// Returns `None`, and has appended nothing, if the journal cannot take all of it.
    ///
    /// The OS may write a page back at any time. So zeros are appended in place of `final_batches`, and overwritten
    /// when the frame is durable. After an error `log` is poisoned, and `final_batches` are in doubt until the log is
    /// recovered.
    pub(crate) fn commit_in_journal_with(
        &self,
        others: &[Arc<Log>],
        log: &Arc<Log>,
        final_batches: &mut [Sealed],
    ) -> Option<Result<()>> {
        // Readers and delivery hooks are notified only when `_later` is dropped, after the frame is unlocked.
        let _later = callback::DelayedNotifications::begin();
        let _frozen = self.freeze_clock();
        // Load the producer state, which an append needs.
        log.producers.prepare_to_write().ok()?;
        let lead = log.lead();
        // From here on, each `?` drops the frame unwritten.
        let mut commit = Commit::begin(self, others.len() + 1)?;
        for other in others {
            other.check_writable().ok()?;
            if !other.is_durable(other.log_end()) {
                // The empty slice means that no batches are appended to `other`.
                commit.add(other, Lead::Own { _guard: other.try_lead()? }, &mut [])?;
            }
        }
        let added = commit.add(log, Lead::Own { _guard: lead }, final_batches);
        // Wake the threads that wait for `log`, if the zeros were appended or the log has failed.
        log.notify_appended(added.is_some());
        let (segment, position) = added?;
        let overwrite_placeholders = || {
            let parts: Vec<&[u8]> = final_batches.iter().map(Sealed::bytes).collect();
            segment.file(Open::Write)?.write_all_at(&parts, position)
        };
        Some(commit.finish_with(overwrite_placeholders))
    }
}

impl<'c> Commit<'c> {
    fn begin(env: &'c LogEnv, logs: usize) -> Option<Commit<'c>> {
        let mut frame = env.journal.frame.lock();
        frame.builder.clear();
        Some(Commit { env, place: env.journal.place()?, frame, members: Vec::with_capacity(logs) })
    }

    /// Adds the bytes of `log` that are not durable yet to the frame, followed by `final_batches`.
    ///
    /// `final_batches` are new batches that must not survive a crash without the rest of the frame, and most callers
    /// have none. The log itself gets only placeholders for them: zeros, which the caller overwrites once the frame is
    /// durable. Returns the segment and the position of the placeholders, or `None` if the log cannot take part.
    fn add(
        &mut self,
        log: &'c Arc<Log>,
        lead: Lead<'c>,
        final_batches: &mut [Sealed],
    ) -> Option<(Arc<Segment>, u64)> {
        let topic = log.topic();
        let partition = log.partition();
        // The tag is a part of the topic's id, read once. It keeps a replay from writing into a later topic of this
        // name.
        if log.flush.topic_tag.get().is_none() {
            let _ = log.flush.topic_tag.set(read_tag(self.env.storage.as_ref(), &log.dir).ok()?);
        }
        let tag = *log.flush.topic_tag.get()?;
        // Build the entry for the bytes that are not durable, and check that the frame can take it together with
        // `final_batches`.
        let mut tail = log.writer.lock_end();
        let segment = Arc::clone(tail.active());
        let next_offset = tail.next_offset();
        // The bytes come from the copies of its last batches that the log keeps in memory for the journal.
        let (position, bytes) = tail.copies().not_durable(&segment)?;
        let entry = Entry { tag, topic, partition, base: segment.base(), position, next_offset, bytes };
        let final_len: usize =
            final_batches.iter().map(|batch| Entry { bytes: batch.bytes(), ..entry }.encoded_len()).sum();
        if !can_be_journaled(log, &segment, self.place.device)
            || self.frame.builder.len_with(entry.encoded_len() + final_len) > self.place.max_bytes
        {
            return None;
        }
        self.frame.builder.push(&entry);
        // Each batch of `final_batches` gets an entry of its own, which begins where the previous entry ends. The empty
        // entry below is not added to the frame: it only gives the first batch its position.
        let final_position = entry.end();
        let mut entry = Entry {
            tag,
            topic,
            partition,
            base: segment.base(),
            position: final_position,
            next_offset,
            bytes: &[],
        };
        // If this fails, the caller drops the whole frame.
        log.append_placeholders(&mut tail, final_batches)?;
        for batch in &*final_batches {
            let next_offset = batch.header().next_offset();
            entry = Entry { position: entry.end(), next_offset, bytes: batch.bytes(), ..entry };
            self.frame.builder.push(&entry);
        }
        let end =
            Journaled { segment: Arc::clone(&segment), position: entry.end(), offset: entry.next_offset };
        // From here on the frame, and no sync of the file, is responsible for the log's unsynced bytes. If the frame is
        // not written, they are put back, so that they wait for a sync again.
        let covered = log.flush.unsynced.cover_active();
        // In a `Disk` topic the frame commits the batches. In a `PageCache` topic it only makes them durable.
        let commits = log.settings.on_disk();
        // The map of `logstead-committed` is looked up later if needed.
        self.members.push(FrameLog { log, end, covered, commits, map: None, lead });
        Some((segment, final_position))
    }

    /// Writes and syncs the frame. Returns when that began, or `None` if it has failed.
    fn write(&mut self) -> Option<Instant> {
        let began = Instant::now();
        let ends = self.members.iter().map(|member| (member.log, &member.end));
        let is_durable = self.env.journal.write(self.env, &mut self.frame.builder, ends);
        is_durable.then_some(began)
    }

    /// Commits the logs in their order, after the frame has become durable.
    fn publish(&mut self, began: Instant) {
        let took = began.elapsed();
        let has_written_maps = self.members.len() >= MAPPED_ENDS_MIN && self.write_maps();
        for member in self.members.drain(..) {
            member.publish(took, has_written_maps);
        }
    }

    /// Writes the committed ends of the logs that have a map for it. Returns false if their files must be written
    /// too: this has failed, or a reader in another process waits for inotify.
    fn write_maps(&mut self) -> bool {
        let ends = self.members.iter_mut().filter(|member| member.commits).filter_map(|member| {
            member.map = member.log.flush.committed_file.map();
            let Journaled { segment, position, offset } = &member.end;
            Some((member.map?, Committed::at(segment, *position, *offset).encode()))
        });
        self.frame.ends.write(&self.env.root, ends)
    }

    /// Writes the frame and commits its logs, the `members`. The last log has zeros in place of its final batches, and
    /// `overwrite_placeholders` writes the real bytes there once all other records are durable. If the frame fails, the
    /// logs' own files are synced instead, the last log after all others.
    fn finish_with(mut self, overwrite_placeholders: impl FnOnce() -> Result<()>) -> Result<()> {
        let written = self.write();
        let Some(last) = self.members.pop() else { return Ok(()) };
        let result = match written {
            Some(began) => {
                // Readers in other processes must see the records of the other logs before they see the end of the last
                // one.
                self.publish(began);
                let has_written_maps = false;
                overwrite_placeholders().map(|()| last.publish(began.elapsed(), has_written_maps))
            }
            None => {
                // The frame has failed. `put_back` makes the bytes that it was to cover count as unsynced again, so
                // that the sync of each log's own file includes them.
                last.log.flush.unsynced.put_back(last.covered);
                let others_synced =
                    each(self.members.drain(..).map(|FrameLog { log, covered, lead: _lead, .. }| {
                        log.flush.unsynced.put_back(covered);
                        log.sync(SyncScope::All).map(drop)
                    }));
                others_synced
                    .and_then(|()| overwrite_placeholders())
                    .and_then(|()| last.log.sync(SyncScope::All).map(drop))
            }
        };
        result.inspect_err(|error| drop(last.log.sync_failed(error)))
    }
}

impl Drop for Commit<'_> {
    fn drop(&mut self) {
        for member in self.members.drain(..) {
            member.log.flush.unsynced.put_back(member.covered);
            // Its flush deadline was hidden from maintenance while the frame covered it, and may have passed.
            self.env.flush.timer.wake();
        }
    }
}

impl Journal {
    /// Returns true if the journal can probably take what a log has not made durable yet.
    pub(crate) fn can_take(&self, log: &Log) -> bool {
        let (Some(device), Some(active)) = (self.device_if_free(), log.segments.last()) else {
            return false;
        };
        let not_durable = active.written().saturating_sub(active.durable());
        not_durable <= JOURNAL_ENTRY_BYTES_MAX && can_be_journaled(log, &active, device)
    }

    /// Writes and syncs a frame that fits into its [`FrameSpace`], switching files if the current one is full. `ends`
    /// has each log of the frame, with the place in that log where the frame's bytes end. After a failure it returns
    /// false, and the journal takes no more frames.
    fn write<'l>(
        &self,
        env: &LogEnv,
        frame: &mut FrameBuilder,
        ends: impl Iterator<Item = (&'l Arc<Log>, &'l Journaled)>,
    ) -> bool {
        let now = env.clock.monotonic();
        let (file, salt, frame_position, has_switched) = {
            let files = &mut self.state.lock().files;
            let is_full =
                self.options.is_some_and(|options| files[0].end + frame.padded_len() > options.frames_end);
            if is_full {
                files.swap(0, 1);
            }
            (Arc::clone(&files[0].file), files[0].salt, files[0].end, is_full)
        };
        let bytes = frame.finish(salt);
        let written = file.write_at(bytes, frame_position as u64).and_then(|()| file.sync_data());
        env.failures.report(Work::Journal, "", &written);
        let is_durable = written.is_ok();
        // Record the frame in the state of its file, whose `logs` lists the logs with entries in that file. A log gets
        // its item (`member`) there even if the frame has failed. But `member.end`, how far the file has that log,
        // advances only if the frame is durable.
        let mut state = self.state.lock();
        state.used_at = now;
        let current = &mut state.files[0];
        if frame_position == FIRST_FRAME {
            current.began_at = now;
        }
        current.end += if is_durable { bytes.len() } else { 0 };
        // These can be the last references to deleted segments, whose files must not be closed under the lock.
        let mut earlier_segments = Vec::new();
        for (log, end) in ends {
            let new = || JournaledLog { log: Arc::clone(log), first_base: end.segment.base(), end: None };
            let member = current.logs.entry(log.id()).or_insert_with(new);
            if is_durable
                && let Some(earlier) = member.end.replace(end.clone())
                && !Arc::ptr_eq(&earlier.segment, &end.segment)
            {
                earlier_segments.push(earlier);
            }
        }
        if !is_durable {
            self.give_up(&mut state, now);
        }
        drop(state);
        drop(earlier_segments);
        // Wake the maintenance at once after a switch, to empty the full file, and after a failure, to close the
        // journal. After the first frame of a file, wake it within `FRAME_AGE`, to empty that file.
        if has_switched || !is_durable {
            env.flush.timer.wake();
        } else if frame_position == FIRST_FRAME {
            env.flush.timer.wake_by(now, now + FRAME_AGE);
        }
        is_durable
    }
}

/// Returns true if a frame can replace a sync of the log: only data of the active segment is unsynced, and it is on the
/// journal's device, so that both fail together. The log of a broker is never journaled.
fn can_be_journaled(log: &Log, active: &Segment, device: u64) -> bool {
    log.is_created_here
        && log.is_in_use()
        && log.flush.unsynced.sealed_len() == 0
        && active.needs_only_data_sync()
        && active.file(Open::Write).is_ok_and(|file| file.id().0 == device)
}
