//! Writes, compares and removes the files of an index.

use super::Plan;
use super::tail::Tail;
use crate::error::{Error, ErrorKind, Result};
use crate::key_index::{Entry, Head, Mark, Run};
use crate::log::{BatchRef, Log, ReadOptions};
use crate::sync::Arc;
use crate::types::Offset;

impl Log {
    /// Whether files of the index may be written and removed.
    pub(super) fn may_write_index(&self) -> bool {
        !self.context.read_only && self.is_in_use()
    }

    /// Returns whether the log still has the records that a run was made of.
    pub(super) fn still_has(&self, run: &Run) -> bool {
        let Head { to, last, .. } = run.head;
        // A crash can take the last records of a `PageCache` topic, and others can get their offsets.
        if to > self.high_watermark().min(self.durable_when_opened) || last == Mark::NONE {
            return false;
        }
        let at = last.base_offset.max(self.log_start());
        let found = self.read(at, ReadOptions::max_bytes(1));
        let is_same =
            |batch: BatchRef<'_>| (batch.base_offset(), batch.crc()) == (last.base_offset, last.crc);
        found.is_ok_and(|records| records.batches().next().is_some_and(is_same))
    }

    pub(super) fn write_run(&self, plan: &Plan, tail: &Tail) -> Result<Run> {
        self.write_entries(tail.head(plan), tail.recent.entries())
    }

    /// Creates a run, in a file if that is possible.
    pub(super) fn write_entries(
        &self,
        head: Head,
        entries: impl ExactSizeIterator<Item = Entry> + Clone,
    ) -> Result<Run> {
        let storage =
            (self.may_write_index() && head.last != Mark::NONE).then_some(self.context.storage.as_ref());
        let run = Run::write(storage.map(|storage| (storage, &*self.dir)), head, entries)?;
        if run.memory_bytes() > 0 && self.context.index_memory.is_full() {
            return Err(self.index_is_behind(head.from));
        }
        Ok(run)
    }

    /// Returns `None` if the runs cannot be merged now, for example because the disk is full.
    pub(super) fn merge_runs(&self, runs: &[Arc<Run>], sync: bool) -> Option<Arc<Run>> {
        if !self.may_write_index() {
            return None;
        }
        let stop = || !self.is_in_use();
        Run::merge(self.context.storage.as_ref(), &self.dir, runs, sync, &stop).ok().map(Arc::new)
    }

    /// Removes the files of runs. Searches that use them can continue.
    pub(super) fn remove_runs(&self, runs: &[Arc<Run>]) {
        for run in runs.iter().filter(|run| run.memory_bytes() == 0 && self.may_write_index()) {
            // If this fails, the next open removes the file.
            let _ = self.context.storage.remove_file(&self.dir.join(run.head.name()));
        }
    }

    fn index_is_behind(&self, indexed_to: Offset) -> Error {
        let (topic, partition) = (self.topic.to_string(), self.partition);
        ErrorKind::IndexBehind { topic, partition, indexed_to, end: self.high_watermark() }.into()
    }
}
