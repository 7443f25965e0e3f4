//! Chooses the partition of a record: by Kafka's murmur2 hash of the key, or batch by batch if there is no
//! key.

use crate::base::sync::{AtomicU32, AtomicU64, AtomicUsize, Ordering};

/// Kafka's hash of a key (`Utils.murmur2`). All Kafka clients put a key into the same partition.
pub(crate) fn murmur2(key: &[u8]) -> u32 {
    const SEED: u32 = 0x9747_b28c;
    const MULTIPLIER: u32 = 0x5bd1_e995;
    let mut hash = SEED ^ (key.len() as u32);
    let mut words = key.chunks_exact(4);
    for word in &mut words {
        let mut mixed_word = word.try_into().map_or(0, u32::from_le_bytes).wrapping_mul(MULTIPLIER);
        mixed_word = (mixed_word ^ (mixed_word >> 24)).wrapping_mul(MULTIPLIER);
        hash = hash.wrapping_mul(MULTIPLIER) ^ mixed_word;
    }
    let tail = words.remainder();
    if !tail.is_empty() {
        for (i, byte) in tail.iter().enumerate() {
            hash ^= u32::from(*byte) << (8 * i);
        }
        hash = hash.wrapping_mul(MULTIPLIER);
    }
    hash = (hash ^ (hash >> 13)).wrapping_mul(MULTIPLIER);
    hash ^ (hash >> 15)
}

/// Returns the partition of a key.
pub(crate) fn partition_of(key: &[u8], partitions: u32) -> u32 {
    partition_of_hash(murmur2(key), partitions).unsigned_abs()
}

#[inline]
pub(crate) fn partition_of_hash(hash: u32, partitions: u32) -> i32 {
    ((hash & 0x7fff_ffff) % partitions.max(1)) as i32
}

/// Chooses partitions for records without a key. It stays with one partition until a batch is full, or until
/// smaller batches add up to `batch.size`, and then picks another one at random. So no batch is cut short, and the load
/// is distributed evenly.
///
/// Kafka's built-in partitioner also considers the length of the partitions' queues. There are no such queues
/// here.
#[derive(Debug)]
pub(crate) struct Sticky {
    current: AtomicU32,
    /// About how much was sent to the current partition.
    bytes: AtomicUsize,
    seed: AtomicU64,
}

impl Sticky {
    pub(crate) fn new(seed: u64, partitions: u32) -> Self {
        let sticky =
            Sticky { current: AtomicU32::new(0), bytes: AtomicUsize::new(0), seed: AtomicU64::new(seed) };
        sticky.current.store(sticky.random_below(partitions), Ordering::Relaxed);
        sticky
    }

    /// Returns the current partition for records without a key.
    #[inline]
    pub(crate) fn current(&self) -> u32 {
        self.current.load(Ordering::Relaxed)
    }

    /// Adds a record's size to the current partition's count. The update is not atomic, so a concurrent one may be
    /// lost.
    #[inline]
    pub(crate) fn count(&self, bytes: usize) {
        self.bytes.store(self.bytes().saturating_add(bytes), Ordering::Relaxed);
    }

    #[inline]
    pub(crate) fn bytes(&self) -> usize {
        self.bytes.load(Ordering::Relaxed)
    }

    /// Switches from `partition`, which has got its share, to another one, unless another thread has already done so.
    pub(crate) fn leave(&self, partition: u32, partitions: u32) {
        self.bytes.store(0, Ordering::Relaxed);
        if partitions > 1 {
            let step = 1 + self.random_below(partitions - 1);
            let next = (partition + step) % partitions;
            let _ = self.current.compare_exchange(partition, next, Ordering::Relaxed, Ordering::Relaxed);
        }
    }

    /// Switches to `partition`, whose queue has just accepted a record.
    pub(crate) fn move_to(&self, partition: u32) {
        self.bytes.store(0, Ordering::Relaxed);
        self.current.store(partition, Ordering::Relaxed);
    }

    fn random_below(&self, limit: u32) -> u32 {
        let mut random = fastrand::Rng::with_seed(self.seed.load(Ordering::Relaxed));
        let number = random.u32(..limit.max(1));
        self.seed.store(random.get_seed(), Ordering::Relaxed);
        number
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn murmur2_gives_kafkas_values() {
        let vectors: [(&[u8], i32); 14] = [
            (b"", 275_646_681),
            (b"a", -1_563_381_124),
            (b"21", -973_932_308),
            (b"abc", 479_470_107),
            (b"k1", 1_684_045_097),
            (b"foobar", -790_332_482),
            (b"hello", 2_132_663_229),
            (b"a-little-bit-long-string", -985_981_536),
            (b"a-little-bit-longer-string", -1_486_304_829),
            (b"lkjh234lh9fiuh90y23oiuhsafujhadof229phr9h19h89h8", -58_897_971),
            (b"user-1", 1_404_122_828),
            (b"user-2", -324_981_792),
            (b"user-3", 1_141_442_267),
            (&[0, 0, 0, 1], -173_113_808),
        ];
        for (key, hash) in vectors {
            assert_eq!(murmur2(key) as i32, hash, "{key:?}");
        }
    }

    #[test]
    fn keys_land_on_kafkas_partitions() {
        let vectors: [(&[u8], [u32; 4]); 4] =
            [(b"", [0, 3, 1, 9]), (b"a", [1, 4, 4, 4]), (b"k1", [2, 5, 7, 5]), (b"user-3", [2, 5, 7, 11])];
        for (key, expected) in vectors {
            assert_eq!([3, 6, 10, 12].map(|partitions| partition_of(key, partitions)), expected, "{key:?}");
        }
    }

    #[test]
    fn records_without_a_key_change_the_partition_when_a_batch_is_full() {
        let sticky = Sticky::new(7, 4);
        let mut counts = [0; 4];
        for _ in 0..4_000 {
            let here = sticky.current();
            assert_eq!(sticky.current(), here);
            counts[here as usize] += 1;
            sticky.leave((here + 1) % 4, 4);
            assert_eq!(sticky.current(), here, "another partition's full batch is no reason to leave");
            sticky.leave(here, 4);
            assert_ne!(sticky.current(), here);
        }
        assert!(counts.iter().all(|count| (700..1_300).contains(count)), "{counts:?}");
        let alone = Sticky::new(7, 1);
        alone.leave(0, 1);
        assert_eq!(alone.current(), 0);
    }
}
