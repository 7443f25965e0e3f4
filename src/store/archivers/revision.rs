//! Tells an archiver that its store has not changed, without reading the files of its partitions.

use crate::config::TopicConfig;
use crate::log::producers::names;
use crate::storage::{LOCK_FILE, Open};
use crate::store::StoreInner;
use crate::sync::Arc;
use crate::topic::catalog;

/// If two revisions are equal, no record, start, topic, setting or named producer has changed between them.
#[derive(PartialEq)]
pub(super) struct Revision {
    topics: Vec<SameConfig>,
    logs: Vec<[u64; 5]>,
    names: Option<String>,
    /// Only in a read-only store.
    writer: Option<Writer>,
}

struct SameConfig(Arc<TopicConfig>);

impl PartialEq for SameConfig {
    fn eq(&self, other: &Self) -> bool {
        Arc::ptr_eq(&self.0, &other.0)
    }
}

#[derive(PartialEq)]
struct Writer {
    /// When it ends, its journal can add records.
    may_run: bool,
    /// The inode, length and time of the catalog and of the names of producers.
    files: [Option<(u64, u64, i64)>; 2],
}

impl StoreInner {
    /// Returns `None` if a change could go unnoticed, or if a cut is as cheap.
    pub(super) fn revision(&self, before: Option<&Revision>) -> Option<Revision> {
        let writer = self.env.is_read_only().then(|| self.writer());
        if let Some(watcher) = self.env.watcher() {
            if before.is_none_or(|before| before.writer != writer) {
                self.follow_topics(None).ok()?;
            }
            let partitions = self.topics.sorted().iter().map(|topic| topic.partitions() as usize).sum();
            watcher.finds_changes_cheaply(&self.env.root, partitions).then_some(())?;
        }
        let (topics, mut logs) = (self.topics.sorted(), Vec::new());
        for topic in &topics {
            for partition in 0..topic.partitions().cast_signed() {
                let log = topic.opened_log(partition).or_else(|| topic.log(partition).ok())?;
                // A broker adds topics without a catalog.
                logs.push(Some(log).filter(|log| log.is_in_use() && log.is_contiguous())?);
            }
        }
        self.env.watcher().map_or(Ok(()), |watcher| watcher.refresh_changed(&logs)).ok()?;
        Some(Revision {
            topics: topics.iter().map(|topic| SameConfig(topic.config())).collect(),
            logs: Vec::from_iter(logs.iter().map(|log| {
                let [start, end] = [log.log_start(), log.log_end()].map(i64::cast_unsigned);
                [log.instance(), start, end, log.size_bytes(), log.compaction.exchanges()]
            })),
            names: self.env.producers.names.text(),
            writer,
        })
    }

    fn writer(&self) -> Writer {
        let (storage, root) = (self.env.storage.as_ref(), &self.env.root);
        let stamp = |name| {
            let file = storage.open(&root.join(name), Open::Read).ok()?;
            Some((file.id().1, file.len().ok()?, file.modified_ms().ok()?))
        };
        Writer {
            may_run: storage.may_be_locked(&root.join(LOCK_FILE)),
            files: [catalog::FILE_NAME, names::FILE_NAME].map(stamp),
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
