//! Changes the settings of a log that is in use.
//!
//! Invariants:
//! - Settings change with the tail locked, so each write uses either the old or the new ones.
//! - The high watermark never moves back. Records that were committed in a `PageCache` topic stay committed,
//!   and [`Log::durability`] reports them as `Disk` once they are synced.
//! - Readers in other processes follow `logstead-committed` if it has an end. So it is written before the
//!   first record that must be synced, and cleared once records need no sync.

mod oversized;

use super::Log;
use crate::base::config::TopicConfig;
use crate::base::error::Result;
use crate::base::sync::{Arc, Ordering};
use crate::base::types::Durability;

impl Log {
    /// Applies `config` from the next append on. A change to `PageCache` commits all written records at once.
    pub(crate) fn set_config(self: &Arc<Self>, config: &Arc<TopicConfig>) {
        // `source` caches whether the records of the log are events, which depends on the settings.
        self.source.configure(config);
        if self.env.is_read_only() {
            self.settings.replace(config);
            return;
        }
        let was_indexed = self.config().index.is_on();
        let changes_durability = config.durability != self.config().durability;
        if changes_durability && config.durability == Durability::Disk {
            // Readers in other processes need the committed end in `logstead-committed` before a record waits for a
            // sync. So open or create that file, and then sync the log and write its end there.
            self.flush.committed_file.open(self);
            self.start_committed_file();
        }
        self.writer.set_config(config, |next_offset| {
            self.settings.replace(config);
            // Publish the written records, unless a sync has failed: the page cache may have lost them then.
            if config.durability == Durability::PageCache && self.failure().is_none() {
                for segment in self.segments.all() {
                    segment.publish_to_readers(segment.written());
                }
                self.ends.high_watermark.fetch_max(next_offset, Ordering::SeqCst);
            }
        });
        if changes_durability && config.durability == Durability::PageCache {
            // Without an end in `logstead-committed`, readers in other processes return everything that is written.
            self.clear_committed_file();
        }
        // Records written under the old settings may have no flush deadline yet.
        if self.settings.syncs_page_cache() && !self.is_durable(self.log_end()) {
            self.ask_for_sync();
        }
        // A compaction holds `file_names` while it exchanges segments, so taking the lock waits for that. Its next
        // exchange sees the new settings.
        drop(self.file_names.lock());
        self.key_index().settings_changed(was_indexed);
        // Whatever waits under the old settings checks its condition again: syncs, readers, senders and deliveries.
        self.flush.wake_all();
        self.waiters.notify();
        // If the log is a queue under the new settings, register it with the groups that read it.
        self.env.space.queues.add(self);
        self.space().withdraw_exemption();
        self.env.space.wake_senders();
        self.run_completions();
    }

    /// Makes everything durable that was appended before the call, whatever the topic's durability.
    pub(crate) fn sync_all(self: &Arc<Self>) -> Result<()> {
        self.sync_everything().map(drop)
    }
}
