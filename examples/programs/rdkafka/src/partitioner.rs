//! The partitioners of librdkafka. A key must get the same partition as on a cluster.

use std::hash::{BuildHasher, RandomState};
use std::sync::Arc;

use crate::message::Message;

/// A function of the program. It gets a message and the number of partitions.
pub(crate) type Custom = Arc<dyn Fn(&Message, i32) -> i32 + Send + Sync>;

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Hash {
    Crc32,
    Murmur2,
    Fnv1a,
}

#[derive(Clone)]
pub(crate) enum Partitioner {
    Random,
    /// A missing key counts as an empty one.
    Always(Hash),
    /// Messages without a key go to any partition.
    WithKey(Hash),
    Custom(Custom),
}

impl Partitioner {
    /// Returns the partitioner for a value of the setting `partitioner`.
    pub(crate) fn named(name: &str) -> Partitioner {
        match name {
            "random" => Partitioner::Random,
            "consistent" => Partitioner::Always(Hash::Crc32),
            "murmur2" => Partitioner::Always(Hash::Murmur2),
            "fnv1a" => Partitioner::Always(Hash::Fnv1a),
            "murmur2_random" => Partitioner::WithKey(Hash::Murmur2),
            "fnv1a_random" => Partitioner::WithKey(Hash::Fnv1a),
            _ => Partitioner::WithKey(Hash::Crc32),
        }
    }

    /// Returns whether a message with this key may go to any partition.
    pub(crate) fn is_free(&self, key: Option<&[u8]>) -> bool {
        match self {
            Partitioner::Always(_) => false,
            Partitioner::WithKey(Hash::Crc32) => key.is_none_or(<[u8]>::is_empty),
            _ => key.is_none(),
        }
    }

    /// Returns the partition of a key by a built-in rule. `count` must be positive.
    pub(crate) fn of_key(&self, key: Option<&[u8]>, count: i32) -> i32 {
        let hash = match self {
            Partitioner::Always(hash) | Partitioner::WithKey(hash) if !self.is_free(key) => hash,
            _ => return random(count),
        };
        let key = key.unwrap_or_default();
        let number = match hash {
            Hash::Crc32 => crc32fast::hash(key),
            Hash::Murmur2 => murmur2(key) & 0x7fff_ffff,
            Hash::Fnv1a => fnv1a(key).cast_signed().unsigned_abs(),
        };
        (number % count.cast_unsigned()).cast_signed()
    }

    /// Returns the partition of a message. This may call the program.
    pub(crate) fn choose(&self, message: &Message, count: i32) -> i32 {
        match self {
            Partitioner::Custom(choose) => choose(message, count),
            _ => self.of_key(message.key.as_deref(), count),
        }
    }
}

pub(crate) fn random(count: i32) -> i32 {
    (RandomState::new().hash_one(()) % u64::from(count.cast_unsigned())) as i32
}

fn fnv1a(key: &[u8]) -> u32 {
    key.iter().fold(0x811c_9dc5, |hash, byte| (hash ^ u32::from(*byte)).wrapping_mul(0x0100_0193))
}

/// MurmurHash2 with Kafka's seed.
fn murmur2(key: &[u8]) -> u32 {
    let mix = |number: u32| number.wrapping_mul(0x5bd1_e995);
    let (words, rest) = key.as_chunks::<4>();
    let mut hash = 0x9747_b28c ^ key.len() as u32;
    for word in words {
        let word = mix(u32::from_le_bytes(*word));
        hash = mix(hash) ^ mix(word ^ word >> 24);
    }
    if !rest.is_empty() {
        hash = mix(hash ^ rest.iter().rev().fold(0, |word, byte| word << 8 | u32::from(*byte)));
    }
    hash = mix(hash ^ hash >> 13);
    hash ^ hash >> 15
}
