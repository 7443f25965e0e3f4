//! Finds the tombstones that a compaction has to keep, because another partition can still have a value of their key.
//!
//! A topic that may have grown has a Bloom filter of the keys of each partition in memory. A partition is read for it
//! once, and again after it was compacted. If no growth is known, the filters get only the keys that are not in the
//! partition of their hash, so usually they are empty. A partition that could not be read can have any key.

use std::hash::{BuildHasher, RandomState};

use super::{History, Period};
use crate::error::{ErrorKind, Result};
use crate::log::{Cursor, Found, Log, ReadOptions};
use crate::sync::Arc;
use crate::topic::TopicInner;
use crate::topic::partitioner::murmur2;
use crate::types::Offset;

/// The size of all filters of a topic. With more than 16 million keys, more and more tombstones stay without need.
const TOPIC_BYTES_MAX: usize = 32 << 20;
const FILTER_BYTES_MIN: usize = 8 << 10;
const BYTES_PER_KEY: usize = 2;
const PROBES: u32 = 6;
const READ_BYTES: usize = 256 << 10;

/// The keys that have a value in a partition.
#[derive(Clone, Default)]
pub(super) struct KeyFilter {
    /// Empty without keys.
    bits: Vec<u8>,
    keys: usize,
    hasher: RandomState,
    read_to: Offset,
    /// The number of partitions of the topic, and the instance of the log.
    read_from: (u32, u64),
    /// The start of the log and the number of its compactions. Keys may have left when they change.
    removals: (Offset, u64),
}

impl KeyFilter {
    fn places(&self, key: &[u8]) -> impl Iterator<Item = (usize, u8)> + use<> {
        let (hash, len) = (self.hasher.hash_one(key), self.bits.len());
        (0..PROBES).map(move |probe| {
            let bit = (hash as u32).wrapping_add(probe.wrapping_mul((hash >> 32) as u32 | 1));
            (bit as usize / 8 % len, 1 << (bit % 8))
        })
    }

    fn can_have(&self, key: &[u8]) -> bool {
        self.keys > 0
            && self.places(key).all(|(at, bit)| self.bits.get(at).is_some_and(|byte| byte & bit != 0))
    }

    /// The first key decides the size.
    fn add(&mut self, key: &[u8], bytes: usize) {
        if self.keys == 0 {
            self.bits = vec![0; bytes];
        }
        self.keys += 1;
        for (at, bit) in self.places(key) {
            self.bits.get_mut(at).into_iter().for_each(|byte| *byte |= bit);
        }
    }
}

/// The keys of the other partitions, for the compaction of one.
pub(crate) struct KeysElsewhere {
    partition: i32,
    history: Arc<History>,
    /// `None` for a partition that was not read to its end.
    others: Vec<(i32, Option<Arc<KeyFilter>>)>,
}

impl KeysElsewhere {
    pub(crate) fn can_have(&self, key: &[u8]) -> bool {
        let is_older = |other: i32, period: &Period| {
            let count = |partition| period.count_for(murmur2(key), partition);
            count(other).zip(count(self.partition)).is_some_and(|(other, own)| other < own)
        };
        self.others.iter().any(|(other, filter)| {
            filter.as_ref().is_none_or(|filter| filter.can_have(key))
                && self.history.only_period().is_none_or(|period| is_older(*other, period))
        })
    }
}

impl History {
    /// Returns the period of a topic of which no growth is known.
    fn only_period(&self) -> Option<&Period> {
        self.periods.first().filter(|_| self.periods.len() == 1 && self.producers.is_empty())
    }
}

impl TopicInner {
    /// Reads what the filters of the other partitions lack, while `may_read` allows that many bytes more.
    pub(crate) fn keys_elsewhere(
        &self,
        partition: i32,
        may_read: &mut dyn FnMut(usize) -> bool,
    ) -> Result<KeysElsewhere> {
        let (history, mut others) = (self.history()?, Vec::new());
        let count = history.periods.last().map_or(0, Period::partitions);
        let may_have_grown = history.may_have_grown() && self.check_user_topic().is_ok();
        for other in (0..if may_have_grown { count as i32 } else { 0 }).filter(|other| *other != partition) {
            let known = self.growth.keys.lock().remove(&other);
            let mut filter = known.map(Arc::unwrap_or_clone).unwrap_or_default();
            let read =
                self.log_as_it_is(other).and_then(|log| filter.update(&log, &history, count, may_read));
            // The compaction of that partition reports its error.
            let is_whole =
                read.unwrap_or_else(|error| matches!(error.kind(), ErrorKind::UnknownPartition { .. }));
            let filter = Arc::new(filter);
            self.growth.keys.lock().insert(other, Arc::clone(&filter));
            others.extend((!is_whole || filter.keys > 0).then(|| (other, is_whole.then_some(filter))));
        }
        Ok(KeysElsewhere { partition, history, others })
    }
}

impl KeyFilter {
    /// Returns whether the filter has all keys of the log. Its topic has `count` partitions.
    fn update(
        &mut self,
        log: &Log,
        history: &History,
        count: u32,
        may_read: &mut dyn FnMut(usize) -> bool,
    ) -> Result<bool> {
        let (read_from, removals) = ((count, log.instance()), (log.log_start(), log.compaction.exchanges()));
        // A record with a key and a value takes at least 8 bytes.
        let records = (log.log_end() - log.log_start()).unsigned_abs().min(log.size_bytes() / 8);
        let bytes = usize::try_from(records).unwrap_or(usize::MAX).saturating_mul(BYTES_PER_KEY);
        let bytes = bytes.max(FILTER_BYTES_MIN).min(TOPIC_BYTES_MAX.div_ceil(count as usize));
        if self.read_from != read_from
            || self.keys > 0 && (self.removals != removals || bytes > 2 * self.bits.len())
        {
            *self = KeyFilter { read_from, ..KeyFilter::default() };
        }
        self.removals = removals;
        let has_moved = |key: &[u8], period: &Period| {
            period.count_for(murmur2(key), log.partition()).is_some_and(|earlier| earlier < count)
        };
        // A compaction needs no encryption keys, so encrypted tombstones count as values.
        let options =
            ReadOptions { decrypt_to: 0, up_to: log.high_watermark(), ..ReadOptions::max_bytes(READ_BYTES) };
        let (mut cursor, is_encrypted) = (Cursor::at(self.read_to), log.config().encrypted);
        while cursor.next < options.up_to {
            if !may_read(READ_BYTES) {
                return Ok(false);
            }
            match cursor.advance(log, options)? {
                Some(Found::Records(records)) => {
                    let values = records.iter().filter(|record| is_encrypted || record.value().is_some());
                    for key in values.filter_map(|record| record.key()) {
                        if history.only_period().is_none_or(|period| has_moved(key, period)) {
                            self.add(key, bytes);
                        }
                    }
                }
                Some(Found::Gap(_)) => {}
                Some(Found::Damage(..) | Found::Reopened) | None => return Ok(false),
            }
            self.read_to = cursor.next;
        }
        Ok(true)
    }
}
