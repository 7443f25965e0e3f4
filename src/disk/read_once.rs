//! Keeps a sequential pass over a whole file from evicting other data from the page cache.

use std::collections::VecDeque;
use std::ops::Range;

use super::File;

/// Pages are released in steps of this size. The system keeps a group of pages (a large folio) that is released only in
/// part, and such a group has up to 2 MiB.
const STEP_BYTES: u64 = 2 << 20;

/// A sequential pass over a file. The pages that were not cached when it began are evicted once the pass has left them
/// behind, or when it is dropped. Pages that a reader has mapped meanwhile stay.
pub(crate) struct ReadOnce<'f> {
    file: &'f dyn File,
    /// The parts that were not in the cache and are not released yet, in ascending order.
    uncached: VecDeque<Range<u64>>,
}

impl<'f> ReadOnce<'f> {
    pub(crate) fn begin(file: &'f dyn File, range: Range<u64>) -> Self {
        ReadOnce { file, uncached: file.uncached(range).into() }
    }

    /// Returns true if the rest of the pass brings pages into the cache.
    pub(crate) fn is_cold(&self) -> bool {
        !self.uncached.is_empty()
    }

    /// Notes that the sequential read of the file has reached `position`, and evicts the pages before it that this read
    /// has brought into the page cache.
    pub(crate) fn reach(&mut self, position: u64) {
        let end = position - position % STEP_BYTES;
        while let Some(first) = self.uncached.front_mut().filter(|first| first.start < end) {
            self.file.release(first.start..first.end.min(end));
            // If the part ends at or before `end`, this makes it empty.
            first.start = end;
            if first.is_empty() {
                self.uncached.pop_front();
            }
        }
    }
}

impl Drop for ReadOnce<'_> {
    fn drop(&mut self) {
        self.reach(u64::MAX);
    }
}

#[cfg(test)]
mod tests {
    use std::path::Path;

    use crate::base::sync::Arc;
    use crate::disk::{Disk, File, Open, Storage};
    use crate::{Acks, CleanupPolicy, Partition, Record, Store, TopicConfig};

    const RECORDS: u64 = 600;
    const HOT_BYTES: u64 = 2 << 20;

    /// A store whose first segment has 5 MiB and is not in the cache.
    struct ColdStore {
        store: Store,
        partition: Partition,
        log: Arc<dyn File>,
    }

    impl ColdStore {
        fn new(dir: &Path) -> ColdStore {
            let open = || Store::options().maintenance(crate::admin::Maintenance::Manual).open(dir).unwrap();
            let store = open();
            let config = TopicConfig::default().cleanup_policy(CleanupPolicy::COMPACT).index_keys(true);
            let topic = store.create_topic("t", config.segment_bytes(5 << 20)).unwrap();
            for key in (0..RECORDS).map(u64::to_be_bytes) {
                let record = Record::to(&topic).key(&key).value(&[7; 10_000][..]);
                topic.partition(0).unwrap().append([record], None, Acks::Leader).unwrap();
            }
            store.close().unwrap();
            let store = open();
            let partition = store.topic("t").unwrap().partition(0).unwrap();
            let log =
                Disk::new(1).open(&dir.join("t-0").join("00000000000000000000.log"), Open::Read).unwrap();
            log.drop_cache().unwrap();
            let cold = ColdStore { store, partition, log };
            assert_eq!(cold.cached(), 0, "the file was not removed from the cache");
            cold
        }

        fn cached(&self) -> u64 {
            let len = self.log.len().unwrap();
            len.saturating_sub(self.log.uncached(0..len).iter().map(|part| part.end - part.start).sum())
        }
    }

    #[test]
    #[ignore = "it needs Linux, a disk and no filter of system calls; .ci/run runs it"]
    fn passes_over_a_whole_log_leave_the_cache_as_they_found_it() {
        let dir = tempfile::tempdir().unwrap();
        let cold = ColdStore::new(&dir.path().join("store"));
        // Loading the indexes reads the end of the segment.
        cold.partition.get(0).unwrap();
        cold.log.read_at(&mut vec![0; HOT_BYTES as usize / 4], 0).unwrap();
        let before = cold.cached();
        let passes: [(&str, &dyn Fn()); 3] = [
            ("verify", &|| drop(Store::verify(dir.path().join("store")).unwrap())),
            ("checkpoint", &|| _ = cold.store.checkpoint(dir.path().join("copy")).unwrap()),
            ("compaction", &|| drop(cold.store.compact_now("t").unwrap())),
        ];
        for (name, pass) in passes {
            pass();
            assert!(cold.cached() < before.max(HOT_BYTES) + HOT_BYTES, "{name}: {before}, {}", cold.cached());
        }
    }

    #[test]
    #[ignore = "it needs Linux, a disk and no filter of system calls; .ci/run runs it"]
    fn a_read_of_one_record_brings_little_more_than_its_batch_into_the_cache() {
        let dir = tempfile::tempdir().unwrap();
        let cold = ColdStore::new(dir.path());
        cold.partition.get(0).unwrap();
        let before = cold.cached();
        for offset in [300, 100, 200] {
            assert_eq!(cold.partition.get(offset).unwrap().unwrap().record().offset(), offset);
        }
        assert!(cold.cached() <= before + 3 * (64 << 10), "{before}, {}", cold.cached());
    }
}
