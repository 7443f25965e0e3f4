//! Counters and histograms, which are always active, and the spans of the feature `tracing`.
//!
//! Invariants:
//! - Nothing is updated per record. An append or a read updates relaxed atomic counters once. A sync takes a
//!   lock that other threads hardly ever wait for.
//! - Every metric uses a bounded amount of memory. A partition that was never synced has no histogram.
//! - A gauge decreases by exactly the amount by which it increased, when the counted value is dropped.

use std::time::Duration;

use crate::base::sync::{Arc, AtomicU64, Mutex, Ordering, WeakList};

/// Opens a `tracing` span that lasts until the end of the block. Does nothing without the feature.
///
/// A subscriber is the user's code, so no lock may be held when a span begins or ends.
macro_rules! span {
    ($($name_and_fields:tt)*) => {
        #[cfg(feature = "tracing")]
        let _span = ::tracing::info_span!(target: "logstead", $($name_and_fields)*).entered();
    };
}
pub(crate) use span;

/// Emits a `tracing` event. Does nothing without the feature.
macro_rules! event {
    ($($fields_and_text:tt)*) => {
        #[cfg(feature = "tracing")]
        ::tracing::info!(target: "logstead", $($fields_and_text)*);
    };
}
pub(crate) use event;

/// A number of records and bytes that were written or read.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
#[non_exhaustive]
pub struct Traffic {
    /// The number of records.
    pub records: u64,
    /// The size of their batches as stored, which may be compressed.
    pub bytes: u64,
}

impl Traffic {
    pub(crate) fn plus(self, other: Traffic) -> Traffic {
        Traffic { records: self.records + other.records, bytes: self.bytes + other.bytes }
    }

    pub(crate) fn since(self, earlier: Traffic) -> Traffic {
        Traffic {
            records: self.records.saturating_sub(earlier.records),
            bytes: self.bytes.saturating_sub(earlier.bytes),
        }
    }
}

#[derive(Debug, Default)]
pub(crate) struct TrafficCounter {
    records: AtomicU64,
    bytes: AtomicU64,
}

impl TrafficCounter {
    /// Adds without atomic read-modify-write instructions. The caller must hold a lock that excludes other
    /// writers.
    #[inline]
    pub(crate) fn add_alone(&self, records: u64, bytes: u64) {
        let add = |to: &AtomicU64, more| to.store(to.load(Ordering::Relaxed) + more, Ordering::Relaxed);
        add(&self.records, records);
        add(&self.bytes, bytes);
    }

    #[inline]
    pub(crate) fn add(&self, records: u64, bytes: u64) {
        self.records.fetch_add(records, Ordering::Relaxed);
        self.bytes.fetch_add(bytes, Ordering::Relaxed);
    }

    pub(crate) fn get(&self) -> Traffic {
        Traffic { records: self.records.load(Ordering::Relaxed), bytes: self.bytes.load(Ordering::Relaxed) }
    }
}

/// Counts the bytes of a partition that readers keep alive.
#[derive(Debug, Default)]
pub(crate) struct Pins(AtomicU64);

impl Pins {
    pub(crate) fn bytes(&self) -> u64 {
        self.0.load(Ordering::Relaxed)
    }
}

/// A part of the bytes in [`Pins`], which is subtracted when this is dropped.
#[derive(Debug)]
pub(crate) struct Pin {
    pins: Arc<Pins>,
    bytes: u64,
}

impl Pin {
    #[inline]
    pub(crate) fn new(pins: &Arc<Pins>, bytes: u64) -> Pin {
        pins.0.fetch_add(bytes, Ordering::Relaxed);
        Pin { pins: Arc::clone(pins), bytes }
    }
}

impl Drop for Pin {
    #[inline]
    fn drop(&mut self) {
        self.pins.0.fetch_sub(self.bytes, Ordering::Relaxed);
    }
}

/// The pins of all partitions of a store. A deleted topic is included while readers keep some of its bytes
/// alive.
#[derive(Debug, Default)]
pub(crate) struct AllPins(Mutex<WeakList<Pins>>);

impl AllPins {
    /// Creates the pins of a partition that was opened.
    pub(crate) fn add(&self) -> Arc<Pins> {
        self.0.lock().add(Pins::default())
    }

    pub(crate) fn bytes(&self) -> u64 {
        self.0.lock().all().iter().map(|pins| pins.bytes()).sum()
    }
}

/// The first 4 buckets are one microsecond wide. Then each power of two has 4 buckets, up to 2^25 µs (33 s).
/// The last bucket also contains everything above.
const BUCKETS: usize = 4 * 24;

/// Returns the bucket of a duration. Its highest bit selects the power of two, and the next two bits the quarter.
fn bucket_of(micros: u64) -> usize {
    let Some(octave) = micros.checked_ilog2().filter(|octave| *octave >= 2) else {
        return usize::try_from(micros).unwrap_or(0);
    };
    let quarter = (micros >> (octave - 2)) & 3;
    (4 * (octave as usize - 1) + quarter as usize).min(BUCKETS - 1)
}

/// Returns the end of a bucket. All times in it are shorter.
fn bucket_end(bucket: usize) -> Duration {
    let micros = match bucket {
        0..4 => bucket as u64 + 1,
        _ => (4 + bucket as u64 % 4 + 1) << (bucket / 4 - 1),
    };
    Duration::from_micros(micros)
}

/// Counts syncs and their durations. The durations of one device are similar, so only a few buckets are ever
/// used.
#[derive(Debug, Default)]
pub(crate) struct SyncCounter(Mutex<SyncBuckets>);

#[derive(Debug, Default)]
struct SyncBuckets {
    nanos: u64,
    /// The buckets that are not empty, in ascending order, with the number of syncs in each.
    counts: Vec<(u8, u32)>,
}

impl SyncCounter {
    /// Counts a sync that took this long.
    pub(crate) fn add(&self, took: Duration) {
        let bucket = bucket_of(u64::try_from(took.as_micros()).unwrap_or(u64::MAX)) as u8;
        let mut buckets = self.0.lock();
        buckets.nanos = buckets.nanos.saturating_add(u64::try_from(took.as_nanos()).unwrap_or(u64::MAX));
        match buckets.counts.binary_search_by_key(&bucket, |(listed_bucket, _)| *listed_bucket) {
            Ok(index) => {
                if let Some((_, count)) = buckets.counts.get_mut(index) {
                    *count = count.saturating_add(1);
                }
            }
            Err(index) => {
                // Grow by one entry only, because each partition has such a list.
                buckets.counts.reserve_exact(1);
                buckets.counts.insert(index, (bucket, 1));
            }
        }
    }

    /// Returns the histogram, with the empty buckets filled in.
    pub(crate) fn get(&self) -> SyncTimes {
        let buckets = self.0.lock();
        let mut counts = Vec::new();
        for (bucket, count) in &buckets.counts {
            counts.resize(usize::from(*bucket), 0);
            counts.push(u64::from(*count));
        }
        SyncTimes { total: Duration::from_nanos(buckets.nanos), counts }
    }
}

/// The number of syncs and their durations.
///
/// One sync here is one group commit: the time that the device took to sync everything that was waiting, in
/// any number of files. The durations are kept in a histogram of fixed size. So a percentile is never too
/// short, and it is too long by at most a quarter or one microsecond.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct SyncTimes {
    total: Duration,
    /// The number of syncs by bucket, up to the last bucket that is not empty.
    counts: Vec<u64>,
}

impl SyncTimes {
    /// Returns the number of syncs.
    pub fn count(&self) -> u64 {
        self.counts.iter().sum()
    }

    /// Returns the average duration, or `None` if there was no sync.
    pub fn mean(&self) -> Option<Duration> {
        let count = self.count();
        if count == 0 {
            return None;
        }
        Some(Duration::from_secs_f64(self.total.as_secs_f64() / count as f64))
    }

    /// Returns the time within which `percent` of the syncs ended, or `None` if there was no sync. `percent`
    /// is from 0 to 100, where 100 returns the longest duration.
    ///
    /// Durations of more than 33 seconds count as 33 seconds.
    pub fn percentile(&self, percent: f64) -> Option<Duration> {
        // The position of the wanted sync among all, counted from the shortest and from 1.
        let rank = (self.count() as f64 * percent.clamp(0.0, 100.0) / 100.0).ceil().max(1.0);
        let mut syncs_so_far = 0;
        for (end, count) in self.buckets() {
            syncs_so_far += count;
            if syncs_so_far as f64 >= rank {
                return Some(end);
            }
        }
        None
    }

    /// Returns the end of each bucket that is not empty, in ascending order, with the number of syncs in it.
    pub(crate) fn buckets(&self) -> impl Iterator<Item = (Duration, u64)> {
        let all = self.counts.iter().enumerate();
        all.filter(|(_, count)| **count > 0).map(|(bucket, count)| (bucket_end(bucket), *count))
    }

    pub(crate) fn add(&mut self, other: &SyncTimes) {
        self.total = self.total.saturating_add(other.total);
        if self.counts.len() < other.counts.len() {
            self.counts.resize(other.counts.len(), 0);
        }
        for (count, more) in self.counts.iter_mut().zip(&other.counts) {
            *count += more;
        }
    }

    /// Returns the syncs that were counted after `earlier`.
    pub(crate) fn since(&self, earlier: &SyncTimes) -> SyncTimes {
        let before = earlier.counts.iter().copied().chain(std::iter::repeat(0));
        let between = self.counts.iter().zip(before).map(|(now, before)| now.saturating_sub(before));
        let mut counts: Vec<u64> = between.collect();
        counts.truncate(counts.iter().rposition(|count| *count > 0).map_or(0, |last| last + 1));
        SyncTimes { total: self.total.saturating_sub(earlier.total), counts }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn buckets_are_contiguous_and_at_most_a_quarter_wide() {
        let mut begin = 0;
        for bucket in 0..BUCKETS {
            let end = u64::try_from(bucket_end(bucket).as_micros()).unwrap();
            assert_eq!((bucket_of(begin), bucket_of(end - 1)), (bucket, bucket), "{begin}..{end}");
            assert!(end - begin == 1 || (end - begin) * 4 <= begin, "{begin}..{end}");
            begin = end;
        }
        assert_eq!(begin, 1 << 25);
        assert_eq!(bucket_of(u64::MAX), BUCKETS - 1);
    }

    #[test]
    fn a_percentile_is_never_too_short_and_at_most_a_quarter_too_long() {
        let syncs = SyncCounter::default();
        assert_eq!((syncs.get().count(), syncs.get().percentile(50.0), syncs.get().mean()), (0, None, None));
        for micros in 1..=10_000 {
            syncs.add(Duration::from_micros(micros));
        }
        let times = syncs.get();
        assert_eq!((times.count(), times.mean()), (10_000, Some(Duration::from_nanos(5_000_500))));
        for (percent, exact) in [(0.0, 1), (1.0, 100), (50.0, 5_000), (99.0, 9_900), (100.0, 10_000)] {
            let found = times.percentile(percent).unwrap().as_micros();
            assert!((exact..=exact + exact / 4 + 1).contains(&found), "{percent} %: {found} for {exact}");
        }
    }

    #[test]
    fn sums_and_differences_of_sync_times_are_correct() {
        let syncs = SyncCounter::default();
        syncs.add(Duration::from_millis(1));
        let before = syncs.get();
        syncs.add(Duration::from_secs(100));
        let mut sum = before.clone();
        let between = syncs.get().since(&before);
        assert_eq!((between.count(), between.mean()), (1, Some(Duration::from_secs(100))));
        assert_eq!(between.percentile(50.0), Some(bucket_end(BUCKETS - 1)));
        sum.add(&between);
        assert_eq!(sum, syncs.get());
        let mut none = SyncTimes::default();
        none.add(&sum);
        assert_eq!(none, sum);
    }

    #[test]
    fn pinned_bytes_count_until_dropped_even_if_the_partition_is_gone() {
        let all = AllPins::default();
        let first = all.add();
        let second = all.add();
        let pin = Pin::new(&first, 100);
        let other = Pin::new(&second, 7);
        drop(first);
        assert_eq!((all.bytes(), second.bytes()), (107, 7));
        drop(pin);
        drop(other);
        assert_eq!((all.bytes(), second.bytes()), (0, 0));
        for _ in 0..1_000 {
            all.add();
        }
        assert!(all.0.lock().len() < 100, "gone partitions are forgotten");
    }
}
