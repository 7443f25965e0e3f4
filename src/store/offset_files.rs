//! Kafka's offset files in the root of a store: recovery points, log starts, cleaner offsets and high watermarks.
//!
//! Invariants:
//! - The files never claim more than what is synced.
//! - No file depends on another, so those that change together share the sync of the directory.
//! - A file is written before its copy in memory changes. So after an error the next call still finds a difference.

use std::time::Duration;

use crate::base::error::{Result, each};
use crate::base::failures::Work;
use crate::base::sync::{Arc, Mutex, Ordering, Rank};
use crate::base::types::{Offset, TopicName};
use crate::disk::replace_name;
use crate::log::compact::erased;
use crate::log::offset_files::{
    CLEANER_OFFSETS, HIGH_WATERMARKS, LOG_STARTS, Offsets, RECOVERY_POINTS, offsets_text, read_offsets,
    write_offsets,
};
use crate::log::space::reserve::is_disk_full;
use crate::log::{FEW_COMMITS_INTERVAL, Log, LogEnv, OFFSET_FILES_INTERVAL, Purpose};
use crate::topic::Topics;

/// The contents of the offset files.
#[derive(Clone, Debug, Default)]
pub(super) struct SavedOffsets {
    pub(super) recovery_points: Offsets,
    pub(super) log_starts: Offsets,
    pub(super) cleaned: Offsets,
    /// Whether the file of high watermarks exists.
    pub(super) has_high_watermarks: bool,
    /// A write has failed, so the files may have later offsets and more partitions than this copy.
    pub(super) is_uncertain: bool,
}

pub(super) struct OffsetFiles {
    env: Arc<LogEnv>,
    topics: Arc<Topics>,
    /// The offsets in the files, and the monotonic time of the last write. The lock is held while the files are
    /// written and synced, so that older offsets cannot replace newer ones.
    saved: Mutex<(SavedOffsets, Duration)>,
}

impl OffsetFiles {
    pub(super) fn new(env: &Arc<LogEnv>, topics: &Arc<Topics>, saved: SavedOffsets) -> Self {
        let saved = Mutex::ranked(Rank::OffsetFiles, (saved, env.clock.monotonic()));
        OffsetFiles { env: Arc::clone(env), topics: Arc::clone(topics), saved }
    }

    /// Returns when the files should be written, or `None` if nothing has changed or another thread writes them.
    pub(super) fn due(&self) -> Option<Duration> {
        let (_, written_at) = *self.saved.try_lock()?;
        let flush = &self.env.flush;
        // A requested write is due after the normal interval. If records were only committed, the write waits longer.
        if flush.offset_files_due.load(Ordering::SeqCst) {
            Some(written_at + OFFSET_FILES_INTERVAL)
        } else if flush.committed_bytes.load(Ordering::SeqCst) > 0 {
            Some(written_at + FEW_COMMITS_INTERVAL)
        } else {
            None
        }
    }

    /// Calls `ask` with the recovery points that are durable in their file.
    pub(super) fn with_recovery_points<T>(&self, ask: impl FnOnce(&Offsets) -> T) -> T {
        ask(&self.saved.lock().0.recovery_points)
    }

    /// Writes the files whose offsets have changed.
    pub(super) fn write(&self) -> Result<()> {
        self.write_with(false)
    }

    /// Writes the files of a store that is being closed.
    pub(super) fn write_last(&self) -> Result<()> {
        self.write_with(true)
    }

    /// Writes the changed files, and stays due if that fails. `is_last` is set when the store closes.
    fn write_with(&self, is_last: bool) -> Result<()> {
        let _frozen = self.env.freeze_clock();
        let is_due = &self.env.flush.offset_files_due;
        let (saved, written_at) = &mut *self.saved.lock();
        // Reset the count of committed bytes and the flag `is_due` before the logs are read, so that later changes
        // cause another write.
        self.env.flush.committed_bytes.store(0, Ordering::SeqCst);
        is_due.store(false, Ordering::SeqCst);
        let written = self.write_changed(saved, is_last);
        self.env.failures.report(Work::Files, "the offset files", &written);
        *written_at = self.env.clock.monotonic();
        written.inspect_err(|_| is_due.store(true, Ordering::SeqCst))
    }

    /// Collects the offsets of the open logs, replaces the files that differ from `saved`, syncs the directory once,
    /// and updates `saved`. The file of high watermarks gets current values only at the close (`is_last`). Before that
    /// it is only created if it is missing, with the recovery points as its values.
    fn write_changed(&self, saved: &mut SavedOffsets, is_last: bool) -> Result<()> {
        let storage = self.env.storage.as_ref();
        let root = &self.env.root;
        let mut new = saved.clone();
        let logs = Vec::from_iter(self.topics.sorted().iter().flat_map(|topic| topic.opened_logs()));
        // This also does two deferred writes of each log: its `leader-epoch-checkpoint` here, and the indexes of its
        // last sealed segment in `close_late_index`. An error in `epochs_written` is returned only at the end.
        let epochs_written = each(logs.iter().map(|(_, log)| log.retention().update_epochs()));
        for (_, log) in &logs {
            log.close_late_index();
            new.update_from(log);
        }
        // Replace the files that differ. `replace_name` does not sync the directory. After a failure, `is_uncertain`
        // records that the files may be newer than `saved`.
        let mut has_written = false;
        let mut write = |file, offsets: &Offsets| -> Result<()> {
            replace_name(storage, &root.join(file), offsets_text(offsets).as_bytes())?;
            has_written = true;
            Ok(())
        };
        for (file, before, offsets) in [
            (RECOVERY_POINTS, &saved.recovery_points, &new.recovery_points),
            (LOG_STARTS, &saved.log_starts, &new.log_starts),
            (CLEANER_OFFSETS, &saved.cleaned, &new.cleaned),
        ] {
            if before != offsets {
                write(file, offsets).inspect_err(|_| saved.is_uncertain = true)?;
            }
        }
        // Only a broker that takes over the directory reads the high watermarks.
        let mut high_watermarks = new.recovery_points.clone();
        let mut watermarks_written = Ok(());
        if is_last {
            high_watermarks.extend(logs.iter().map(|(_, log)| (log.key(), log.high_watermark())));
            let is_current = || match read_offsets(storage, &root.join(HIGH_WATERMARKS)) {
                Ok(stored) => stored == high_watermarks,
                Err(error) if error.discards_hint() => false,
                // The error has nothing to do with the file, such as a lack of descriptors. The file then
                // counts as current if the store is unchanged since its last clean close, which wrote it.
                Err(error) => error.is_passing() && self.env.clean_mark.is_kept(),
            };
            if !saved.has_high_watermarks || !is_current() {
                watermarks_written = write(HIGH_WATERMARKS, &high_watermarks);
            }
        } else if !saved.has_high_watermarks && !high_watermarks.is_empty() {
            // The file is missing, for example because `write_for_deletion` has removed it to free space.
            new.has_high_watermarks = write(HIGH_WATERMARKS, &high_watermarks).is_ok();
        }
        if has_written {
            storage.sync_dir(root).inspect_err(|_| saved.is_uncertain = true)?;
        }
        *saved = SavedOffsets { is_uncertain: false, ..new };
        epochs_written.and(watermarks_written)
    }

    /// Durably raises the log start offsets, and then calls `publish`, which applies them to the logs. The lock is held
    /// throughout, because a write in between would save the old starts that the logs still report.
    pub(super) fn raise_log_starts(
        &self,
        starts: impl IntoIterator<Item = ((String, i32), Offset)>,
        publish: impl FnOnce(),
    ) -> Result<()> {
        let (saved, _) = &mut *self.saved.lock();
        let mut log_starts = saved.log_starts.clone();
        for (partition, to) in starts {
            let start = log_starts.entry(partition).or_insert(0);
            *start = to.max(*start);
        }
        replace(&self.env, LOG_STARTS, &mut saved.log_starts, log_starts)?;
        publish();
        Ok(())
    }

    /// Durably saves the start of a log, unless the file has one for it already.
    pub(super) fn save_first_log_start(&self, partition: (String, i32), start: Offset) -> Result<()> {
        if self.saved.lock().0.log_starts.contains_key(&partition) {
            return Ok(());
        }
        self.raise_log_starts([(partition, start)], || ())
    }

    /// Calls `write`, which is about to free space, and lets it use the store's reserve. A small store has no reserve,
    /// nor has one that an earlier version has filled. So if the disk is still full, this removes the file of high
    /// watermarks, which only a broker reads, and retries.
    pub(super) fn write_for_deletion<T>(&self, mut write: impl FnMut() -> Result<T>) -> Result<T> {
        let written = self.env.space.with_reserve(Purpose::Deletion, &mut write);
        if is_disk_full(&written) && self.remove_high_watermarks() { write() } else { written }
    }

    fn remove_high_watermarks(&self) -> bool {
        let (saved, _) = &mut *self.saved.lock();
        saved.has_high_watermarks = false;
        self.env.storage.remove_file(&self.env.root.join(HIGH_WATERMARKS)).is_ok()
    }

    /// See [`SavedOffsets::forget`].
    pub(super) fn forget(&self, name: &TopicName) -> Result<()> {
        self.saved.lock().0.forget(&self.env, name)
    }
}

impl SavedOffsets {
    /// Sets the entries of `log` to the values that the offset files should have: its recovery point, its cleaner
    /// offset and its start.
    fn update_from(&mut self, log: &Log) {
        self.recovery_points.insert(log.key(), log.recovery_point_to_remember());
        if let Some(cleaned_to) = log.compaction.cleaned_to() {
            self.cleaned.insert(log.key(), cleaned_to);
        }
        match log.log_start_to_remember() {
            Some(start) => self.log_starts.insert(log.key(), start),
            None => self.log_starts.remove(&log.key()),
        };
    }

    /// Removes a topic. Its offsets would be wrong for a later topic with the same name.
    pub(super) fn forget(&mut self, env: &LogEnv, name: &TopicName) -> Result<()> {
        let files = [
            (RECOVERY_POINTS, &mut self.recovery_points),
            (LOG_STARTS, &mut self.log_starts),
            (CLEANER_OFFSETS, &mut self.cleaned),
        ];
        erased::forget(env, name);
        let partitions = (name.to_string(), 0)..=(name.to_string(), i32::MAX);
        for (file, saved) in files {
            let has_topic = saved.range(partitions.clone()).next().is_some();
            // After a failed write, the file can list the topic although the copy in memory does not.
            if has_topic || self.is_uncertain {
                let mut remaining = saved.clone();
                remaining.retain(|(topic, _), _| topic != name.as_str());
                write_offsets(env.storage.as_ref(), &env.root.join(file), &remaining)?;
                *saved = remaining;
            }
        }
        Ok(())
    }
}

/// Writes a file if its offsets have changed.
fn replace(env: &LogEnv, file: &str, saved: &mut Offsets, new: Offsets) -> Result<()> {
    if new != *saved {
        write_offsets(env.storage.as_ref(), &env.root.join(file), &new)?;
        *saved = new;
    }
    Ok(())
}
