//! Lets an archiver detect that its store has not changed, without reading the files of the partitions.

use crate::base::config::TopicConfig;
use crate::base::sync::Arc;
use crate::base::types::Offset;
use crate::disk::{LOCK_FILE, Open};
use crate::log::producers::names;
use crate::log::{Log, LogVersion};
use crate::store::StoreInner;
use crate::topic::catalog;

/// If two revisions are equal, no record, start, topic, setting or named producer has changed between them.
#[derive(PartialEq)]
pub(super) struct Revision {
    topics: Vec<SameConfig>,
    logs: Vec<LogRevision>,
    names: Option<String>,
    /// Only in a read-only store.
    writer: Option<WriterStamp>,
}

#[derive(PartialEq)]
struct LogRevision {
    version: LogVersion,
    start: Offset,
    end: Offset,
    size_bytes: u64,
}

impl LogRevision {
    fn of(log: &Log) -> Self {
        LogRevision {
            version: LogVersion::of(log),
            start: log.log_start(),
            end: log.log_end(),
            size_bytes: log.size_bytes(),
        }
    }
}

struct SameConfig(Arc<TopicConfig>);

impl PartialEq for SameConfig {
    fn eq(&self, other: &Self) -> bool {
        Arc::ptr_eq(&self.0, &other.0)
    }
}

#[derive(PartialEq)]
struct WriterStamp {
    /// Whether a writer may hold the lock. When it ends, its journal can add records.
    may_run: bool,
    /// The file of the catalog.
    catalog: Option<FileStamp>,
    /// The file with the names of producers.
    names: Option<FileStamp>,
}

#[derive(PartialEq)]
struct FileStamp {
    inode: u64,
    len: u64,
    modified_ms: i64,
}

impl StoreInner {
    /// Returns a summary of the store's state to compare with `before`, the previous one. Returns `None` if a change
    /// could go unnoticed, or if taking a cut is as cheap as computing the summary.
    pub(super) fn revision(&self, before: Option<&Revision>) -> Option<Revision> {
        let writer = if self.env.is_read_only() { Some(self.writer()) } else { None };
        // Only a read-only store has a watcher.
        if let Some(watcher) = self.env.watcher() {
            let has_writer_changed = before.is_none_or(|before| before.writer != writer);
            // If the writer's lock or files have changed, read the topics again.
            if has_writer_changed {
                self.follow_topics(None).ok()?;
            }
            let partitions = self.topics.sorted().iter().map(|topic| topic.partitions() as usize).sum();
            if !watcher.finds_changes_cheaply(&self.env.root, partitions) {
                return None;
            }
        }
        let topics = self.topics.sorted();
        let mut logs = Vec::new();
        for topic in &topics {
            for partition in topic.partition_numbers() {
                let log = topic.opened_log(partition).or_else(|| topic.log(partition).ok())?;
                // There is no summary if a log is no longer in use. Nor is there one if a broker has created the log,
                // because a broker can add topics without changing the catalog.
                if !log.is_in_use() || !log.is_created_here() {
                    return None;
                }
                logs.push(log);
            }
        }
        if let Some(watcher) = self.env.watcher() {
            // In a read-only store, read what the writer has appended, so that the ends of the logs are current.
            watcher.refresh_changed(&logs).ok()?;
        }
        Some(Revision {
            topics: topics.iter().map(|topic| SameConfig(topic.config())).collect(),
            logs: logs.iter().map(|log| LogRevision::of(log)).collect(),
            names: self.env.producers.names.text(),
            writer,
        })
    }

    /// Returns what a read-only store can see of its writer: the lock, and the stamps of the catalog and the producer
    /// names.
    fn writer(&self) -> WriterStamp {
        let storage = self.env.storage.as_ref();
        let root = &self.env.root;
        let stamp = |name| {
            let file = storage.open(&root.join(name), Open::Read).ok()?;
            let (_device, inode) = file.id();
            Some(FileStamp { inode, len: file.len().ok()?, modified_ms: file.modified_ms().ok()? })
        };
        WriterStamp {
            may_run: storage.may_be_locked(&root.join(LOCK_FILE)),
            catalog: stamp(catalog::FILE_NAME),
            names: stamp(names::FILE_NAME),
        }
    }
}

#[cfg(test)]
mod tests {
    use crate::{Record, Store, TopicConfig};

    #[test]
    fn a_read_only_store_with_few_partitions_has_a_new_revision_only_after_a_change() {
        let dir = tempfile::tempdir().unwrap();
        let store = Store::open(dir.path()).unwrap();
        store.create_topic("t", TopicConfig::keep_all()).unwrap();
        let outside = Store::open_read_only(dir.path()).unwrap();
        let changes: [&dyn Fn(); 5] = [
            &|| _ = store.producer().unwrap().send_all([Record::to("t").value("v"); 2]).unwrap(),
            &|| _ = store.delete_records("t", 0, 1).unwrap(),
            &|| _ = store.create_topic("u", TopicConfig::keep_all()).unwrap(),
            &|| store.update_topic("u", TopicConfig::default().partitions(2)).unwrap(),
            &|| store.delete_topic("u").unwrap(),
        ];
        for (number, change) in changes.iter().enumerate() {
            let before = outside.shared().revision(None);
            assert!(before.is_some() && outside.shared().revision(before.as_ref()) == before, "{number}");
            change();
            assert!(outside.shared().revision(before.as_ref()) != before, "{number}");
        }
    }
}
