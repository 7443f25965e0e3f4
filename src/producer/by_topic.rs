//! The lanes of a producer, by topic.
//!
//! Invariants:
//! - A sender finds the lanes of a topic without a lock. The exception is a topic whose place in the table
//!   was used by an earlier topic.
//! - Memory use depends on the topics that exist now. A new topic reuses the place of a deleted one.

use std::collections::HashMap;

use super::Shared;
use super::delivery::Delivery;
use super::queue::{Incoming, Lane};
use super::resume::Spread;
use crate::error::{ErrorKind, Result};
use crate::sync::{Arc, Rank, RwLock};
use crate::topic::TopicInner;
use crate::topic::partitioner::Sticky;
use crate::topic::table::Table;

/// The lanes to the partitions of one topic. Each is created when it is first used.
#[derive(Debug)]
pub(super) struct TopicLanes {
    shared: Arc<Shared>,
    topic: Arc<TopicInner>,
    lanes: Table<Arc<Lane>>,
    sticky: Sticky,
    pub(super) spread: Spread,
}

impl TopicLanes {
    #[cold]
    fn new(shared: &Arc<Shared>, topic: &Arc<TopicInner>, now_ms: i64) -> Self {
        let seed = u64::try_from(now_ms).unwrap_or(1) ^ (topic.index as u64) << 32;
        let sticky = Sticky::new(seed, topic.partitions());
        let (shared, topic) = (Arc::clone(shared), Arc::clone(topic));
        TopicLanes { shared, topic, lanes: Table::default(), sticky, spread: Spread::default() }
    }

    /// Returns the lane of a partition, or `None` if there is no such partition.
    #[inline]
    pub(super) fn lane(&self, partition: u32) -> Option<&Arc<Lane>> {
        if partition >= self.topic.partitions() {
            return None;
        }
        self.lanes.get_or_init(partition as usize, || {
            let lane = Arc::new(Lane::new(&self.shared, &self.topic, partition as i32));
            self.shared.lanes.lock().push(Arc::downgrade(&lane));
            lane
        })
    }

    /// Sends a record that may go to any partition. It changes the partition only when a batch is full.
    #[inline]
    pub(super) fn send_anywhere(&self, record: Incoming<'_>) -> Result<Delivery> {
        // If the record does not fit into the batch, it begins one in the partition to which `sticky` has moved.
        for sticky in [Some(&self.sticky), None] {
            if let Some(lane) = self.lane(self.sticky.current())
                && let Some(delivery) = lane.send(record, sticky)?
            {
                return Ok(delivery);
            }
        }
        Err(ErrorKind::Closed.into())
    }

    fn is_of(&self, topic: &Arc<TopicInner>) -> bool {
        Arc::ptr_eq(&self.topic, topic)
    }

    /// Returns `true` if the topic was deleted and `flush` has no more errors to return for it.
    fn is_done(&self) -> bool {
        self.topic.is_deleted() && !self.lanes.iter().any(|lane| lane.needs_flush())
    }
}

/// The lanes to all topics to which a producer has sent records.
#[derive(Debug)]
pub(super) struct ByTopic {
    /// By the place of the topic. Entries stay as long as the producer exists.
    first: Table<Arc<TopicLanes>>,
    /// The topics whose place was used by an earlier topic, by their index.
    later: RwLock<HashMap<usize, Arc<TopicLanes>>>,
}

impl Default for ByTopic {
    fn default() -> Self {
        ByTopic { first: Table::default(), later: RwLock::ranked(Rank::LaterTopics, HashMap::new()) }
    }
}

impl ByTopic {
    /// Returns the lanes to a topic, if they exist and no earlier topic had the same place.
    #[inline]
    pub(super) fn get(&self, topic: &Arc<TopicInner>) -> Option<&TopicLanes> {
        self.first.get(topic.place()).filter(|lanes| lanes.is_of(topic)).map(|lanes| &**lanes)
    }

    /// Returns the lanes to a topic that [`ByTopic::get`] does not find. Creates them if necessary.
    pub(super) fn get_or_make(
        &self,
        shared: &Arc<Shared>,
        topic: &Arc<TopicInner>,
    ) -> Result<Arc<TopicLanes>> {
        if !Arc::ptr_eq(&topic.context, &shared.context) {
            let why = "its handle belongs to another store than the producer; get it from that store with Store::topic";
            return Err(ErrorKind::InvalidTopic { topic: topic.name.to_string(), why }.into());
        }
        if let Some(lanes) = self.later.read().get(&topic.index) {
            return Ok(Arc::clone(lanes));
        }
        topic.check_user_topic()?;
        // The clock may be the user's code and may send to the same topic. So it is read before the table is
        // used.
        let now_ms = shared.clock.now_ms();
        let new = || Arc::new(TopicLanes::new(shared, topic, now_ms));
        let first = self.first.get_or_init(topic.place(), new).ok_or(ErrorKind::Closed)?;
        if first.is_of(topic) {
            return Ok(Arc::clone(first));
        }
        let mut later = self.later.write();
        if later.len() == later.capacity() {
            later.retain(|_, lanes| !lanes.is_done());
            let more = later.len().max(4);
            later.reserve(more);
        }
        Ok(Arc::clone(later.entry(topic.index).or_insert_with(new)))
    }

    pub(super) fn lanes(&self) -> Vec<Arc<Lane>> {
        let later: Vec<_> = self.later.read().values().cloned().collect();
        self.first.iter().chain(&later).flat_map(|topic| topic.lanes.iter().cloned()).collect()
    }
}
