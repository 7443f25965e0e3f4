//! Counts that are added up in each task before they go to the task of their key.
//!
//! A task holds its partial counts only in memory. So the application flushes (*releases*) them before each commit,
//! which keeps the committed tables consistent with the committed offsets.

use std::ops::Range;
use std::sync::Arc;

use hashbrown::HashTable;

use super::edge::{Edge, Records};
use super::fault::StepResult;
use super::graph::{Release, StepKind};
use super::grouped::{Fold, GroupedStream};
use super::ids::TopicId;
use super::serde::{Data, Stored};
use super::state::KeyHasher;
use super::steps::{Partitioning, Stream, decode};
use super::table::Table;
use super::task::{MemorySlot, Task, TaskLocal};

/// The counts are released when those of a task take about this much memory.
const BYTES_MAX: usize = 4 << 20;

/// The prefix of a partial count in the internal topic. Any other value counts as one record: it is left over in a
/// stored repartition topic of `group_by`.
const COUNT_PREFIX: &[u8; 8] = b"\xff\0counts";

/// The counts of one task since the last release. All keys share one buffer, because the speed depends on how much of
/// the table fits into the CPU's cache.
#[derive(Default)]
struct PartialCounts {
    counts: HashTable<PartialCount>,
    keys: Vec<u8>,
    hasher: KeyHasher,
    /// The undo log of the current input record: the key of each count that it has incremented, and the previous value
    /// of [`PartialCount::latest`].
    undo_log: Vec<(Range<usize>, i64)>,
}

struct PartialCount {
    /// Where the key is in [`PartialCounts::keys`].
    key: Range<usize>,
    records: u64,
    /// The greatest timestamp of the counted records.
    latest: i64,
}

impl<'b, K: 'static, V: Data> Stream<'b, K, V> {
    /// Counts the records of each key that `select` returns. The rows become those of `group_by(select).count()`, but
    /// this is faster if there are few keys, because each task adds up its records before the repartition.
    ///
    /// So a row does not change with each record. It changes about every 100 ms, at each commit, and when the input is
    /// at its end. The counts in between depend on timing, so use `group_by` if a window or a join with a stream
    /// follows. A [`TestDriver`](super::TestDriver) changes the row after each record.
    ///
    /// Its results have no headers. If a later step fails for a change, there is no dead letter, and the count stays
    /// right. An application can change between this and `group_by`, and the table continues.
    ///
    /// ```
    /// use logstead::stream::{Builder, TestDriver};
    ///
    /// let app = Builder::new("pages");
    /// app.stream::<(), String>("visits").count_by(|_, page| page.clone()).named("popular");
    ///
    /// let mut driver = TestDriver::new(app)?;
    /// for page in ["/a", "/b", "/a"] {
    ///     driver.push("visits", (), page.to_owned(), 0)?;
    /// }
    /// assert_eq!(driver.table::<String, u64>("popular")?.get(&"/a".to_owned())?, Some(2));
    /// # Ok::<(), logstead::Error>(())
    /// ```
    pub fn count_by<K2: Data>(
        &self,
        select: impl Fn(&K, &V) -> K2 + Send + Sync + 'static,
    ) -> Table<'b, K2::Inner, u64> {
        let slot = Arc::new(self.app.memory::<PartialCounts>());
        let released_slot = Arc::clone(&slot);
        // The steps have the names of those of `group_by`, so a table without a name continues after a change.
        let mut graph = self.app.graph();
        let step = graph.step("KSTREAM-KEY-SELECT", &[self.step], StepKind::Processor);
        let topic = graph.repartition_after::<K2::Inner>("KSTREAM", step);
        // Register how the counts in a task's memory are flushed (released) to the repartition topic, for example
        // before each commit.
        graph
            .releases
            .push(Release { to: topic, send: Box::new(move |task, to| release(task, &released_slot, to)) });
        drop(graph);
        // Before the repartition, each task adds up its records in memory.
        self.out.add(Box::new(move |task, key, value, time| {
            let key = select(key, value);
            let (Some(key), Some(_)) = (key.inner(), value.inner()) else { return Ok(()) };
            // A task that skips failed records must be able to take back what such a record has counted.
            let can_undo = task.skips();
            let partial = task.memory(&slot);
            partial.add(key, time, can_undo)?;
            // If the counts take too much memory, `is_full` makes the engine flush them.
            task.is_full |= partial.bytes() > BYTES_MAX;
            Ok(())
        }));

        // After the repartition, the partial counts are decoded and summed up for each key.
        let out: Arc<Records<K2::Inner, u64>> = Edge::new();
        let next = Arc::clone(&out);
        let step = self.app.read_raw(topic, move |task, key, value, time| {
            let Some(value) = value else { return Ok(()) };
            // A value without `COUNT_PREFIX` is an ordinary record of `group_by`, and counts as one.
            let records = value.strip_prefix(COUNT_PREFIX).and_then(|count| count.try_into().ok());
            let key = decode(key, K2::Inner::load, "the key cannot be decoded")?;
            next.send(task, &key, &records.map_or(1, u64::from_be_bytes), time)
        });
        let stream = Stream::new(self.app, step, out, Partitioning::ByKey);
        GroupedStream::of(stream, Some(topic), |_| true).fold(Fold::sum_of_counts())
    }
}

impl PartialCounts {
    /// Counts one record of `key`. With `can_undo`, the increment is noted in the undo log.
    #[inline]
    fn add(&mut self, key: &impl Stored, time: i64, can_undo: bool) -> StepResult {
        let PartialCounts { counts, keys, hasher, undo_log } = self;
        // The key is encoded at the end of the buffer, and removed again if it has a count already.
        let start = keys.len();
        key.store(keys).inspect_err(|_| keys.truncate(start))?;
        let key = &keys[start..];
        let key_of = |count: &PartialCount| &keys[count.key.clone()];
        let hash = hasher.hash(key);
        if let Some(count) = counts.find_mut(hash, |count| key_of(count) == key) {
            if can_undo {
                undo_log.push((count.key.clone(), count.latest));
            }
            count.records += 1;
            count.latest = count.latest.max(time);
            keys.truncate(start);
        } else {
            let count = PartialCount { key: start..keys.len(), records: 1, latest: time };
            if can_undo {
                undo_log.push((count.key.clone(), time));
            }
            counts.insert_unique(hash, count, |count| hasher.hash(key_of(count)));
        }
        Ok(())
    }

    #[inline]
    fn bytes(&self) -> usize {
        self.keys.len() + self.counts.len() * size_of::<PartialCount>()
    }
}

impl TaskLocal for PartialCounts {
    fn commit_record(&mut self) {
        self.undo_log.clear();
    }

    /// Takes back the increments in the undo log, the last first. A count that drops to zero is removed.
    fn roll_back_record(&mut self) {
        for (key, latest) in self.undo_log.drain(..).rev() {
            let hash = self.hasher.hash(&self.keys[key.clone()]);
            let Ok(mut entry) = self.counts.find_entry(hash, |count| count.key == key) else { continue };
            let count = entry.get_mut();
            count.records -= 1;
            count.latest = latest;
            if count.records == 0 {
                entry.remove();
            }
        }
    }
}

/// Sends the counts of a task to the topic `to` and clears them. They are ordered by timestamp, and then by the arrival
/// of their first records.
fn release(task: &mut Task, slot: &MemorySlot<PartialCounts>, to: TopicId) -> StepResult {
    let partial = task.memory(slot);
    let keys = std::mem::take(&mut partial.keys);
    partial.undo_log.clear();
    if partial.counts.is_empty() {
        return Ok(());
    }
    let mut counts: Vec<_> = partial.counts.drain().collect();
    // Keys are appended to their buffer as they arrive, so their ranges sort by arrival.
    counts.sort_unstable_by_key(|count| (count.latest, count.key.start, count.key.end));
    // The counts do not follow from the task's current input record, so they do not get its headers.
    task.detached(|task| {
        for count in counts {
            let write = |out: &mut Vec<u8>, parts: &[&[u8]]| {
                for part in parts {
                    out.extend_from_slice(part);
                }
                Ok(true)
            };
            let key = &keys[count.key];
            let records = count.records.to_be_bytes();
            // The value is the count after the prefix `COUNT_PREFIX`, which tells it from an ordinary record in that
            // topic.
            task.send(
                to,
                |out| write(out, &[key]),
                |out| write(out, &[COUNT_PREFIX, &records]),
                count.latest,
            )?;
        }
        Ok(())
    })
}
