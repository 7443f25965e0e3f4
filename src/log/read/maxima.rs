//! Finds where a search by time begins, in a log with many segments.
//!
//! Invariant: the list of maxima describes the first segments of the log as it is now. It grows with the list
//! of segments locked for reading. It is cleared, with that list locked for writing, when segments are
//! removed or replaced.

use crate::base::sync::{Arc, Mutex};
use crate::format::segment::Segment;

/// With fewer segments than this, a search checks each segment and keeps no list.
const MANY: usize = 64;

/// For each of the first segments of a log, the largest timestamp up to its end. It contains closed segments
/// that a search has read. Logs with few segments have no list.
#[derive(Debug, Default)]
pub(in crate::log) struct Maxima {
    list: Mutex<Option<Box<List>>>,
    /// How many segments were checked.
    #[cfg(test)]
    asked: crate::base::sync::AtomicUsize,
}

#[derive(Debug, Default)]
struct List(Vec<i64>);

impl Maxima {
    /// Returns the index of the first segment, from `first` on, that may have a record with at least this timestamp, or
    /// the number of segments if there is none. Uses only cached timestamps and does no I/O.
    pub(in crate::log) fn first_as_young(
        &self,
        segments: &[Arc<Segment>],
        first: usize,
        timestamp: i64,
    ) -> usize {
        let begin = if segments.len() < MANY { first } else { self.search(segments, first, timestamp) };
        let mut remaining = segments.iter().skip(begin);
        let found = remaining.position(|segment| !self.is_older(segment, timestamp));
        found.map_or(segments.len(), |older| begin + older)
    }

    /// Returns the index of the segment at which a search for `timestamp` can begin: `first`, or a later index if all
    /// segments before that one have only smaller timestamps. It bisects the running maxima, which have for each
    /// segment the largest timestamp up to its end.
    fn search(&self, segments: &[Arc<Segment>], first: usize, timestamp: i64) -> usize {
        let mut list = self.list.lock();
        // Extend the running maxima over the segments that the list lacks, up to the first whose timestamp is not
        // cached.
        let running_maxima = &mut list.get_or_insert_default().0;
        for segment in segments.iter().skip(running_maxima.len()) {
            let Some(max_timestamp) = segment.cached_max_timestamp() else { break };
            running_maxima
                .push(running_maxima.last().map_or(max_timestamp, |before| max_timestamp.max(*before)));
        }
        // If a segment before `first` already reaches `timestamp`, all later running maxima do too. Then nothing can be
        // skipped, and the result is `first`.
        running_maxima.partition_point(|max_timestamp| *max_timestamp < timestamp).max(first)
    }

    fn is_older(&self, segment: &Segment, timestamp: i64) -> bool {
        #[cfg(test)]
        self.asked.fetch_add(1, crate::base::sync::Ordering::Relaxed);
        segment.cached_max_timestamp().is_some_and(|youngest| youngest < timestamp)
    }

    /// Clears the cached maxima. The list of segments must be locked for writing.
    pub(in crate::log) fn forget(&self) {
        *self.list.lock() = None;
    }
}

#[cfg(test)]
mod tests {
    use crate::base::config::TopicConfig;
    use crate::base::sync::Ordering;
    use crate::base::types::{Acks, Durability, Offset};
    use crate::store::Store;
    use crate::topic::Record;

    #[test]
    fn a_search_by_time_checks_few_segments_of_many() {
        let store = Store::in_memory().unwrap();
        let config = TopicConfig::keep_all().durability(Durability::PageCache).segment_bytes(110);
        let topic = store.create_topic("t", config).unwrap();
        let partition = topic.partition(0).unwrap();
        // Each record gets a segment of its own. Some timestamps decrease.
        let times: Vec<i64> = (0..400).map(|i| 1_000 + i * 10 - (i % 7) * 25).collect();
        for time in &times {
            let record = Record::to(&topic).value([1; 40].as_slice()).timestamp_ms(*time);
            partition.append([record], None, Acks::All).unwrap();
        }
        let log = partition.log().unwrap();
        assert!(log.segments.all().len() >= times.len());

        let search = |start: Offset| {
            let before = log.segments.maxima.asked.load(Ordering::Relaxed);
            for time in (900..5_100).step_by(37) {
                let mut known = (0..).zip(&times).skip(start as usize);
                let expected = known.find(|(_, of)| **of >= time).map(|(offset, of)| (offset, *of));
                assert_eq!(partition.offset_for_time(time).unwrap(), expected, "{time} from {start}");
            }
            log.segments.maxima.asked.load(Ordering::Relaxed) - before
        };
        // The first search reads each segment once.
        search(0);
        let asked = search(0);
        assert!(asked < 4 * 114, "{asked} segments asked by 114 searches");
        for start in [1, 150, 390] {
            store.delete_records("t", 0, start).unwrap();
            search(start);
            search(start);
        }
    }
}
