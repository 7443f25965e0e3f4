//! The queues of a producer, by topic.
//!
//! Invariants:
//! - A sender finds the queues of a topic without a lock. The exception is a topic whose table index was used by an
//!   earlier topic.
//! - Memory use depends on the topics that exist now. A new topic reuses the table index of a deleted one.

use std::collections::HashMap;

use super::ProducerShared;
use super::capacity::is_queue_full;
use super::delivery::Delivery;
use super::queue::{Incoming, PartitionQueue};
use super::resume::PartitionCounts;
use crate::base::error::{Error, ErrorKind, Result};
use crate::base::sync::{Arc, Rank, RwLock};
use crate::topic::partitioner::Sticky;
use crate::topic::table::Table;
use crate::topic::{TopicIndex, TopicInner};

/// The queues to the partitions of one topic. Each is created when it is first used.
#[derive(Debug)]
pub(super) struct TopicQueues {
    shared: Arc<ProducerShared>,
    topic: Arc<TopicInner>,
    queues: Table<Arc<PartitionQueue>>,
    sticky: Sticky,
    pub(super) partition_counts: PartitionCounts,
}

impl TopicQueues {
    #[cold]
    fn new(shared: &Arc<ProducerShared>, topic: &Arc<TopicInner>, now_ms: i64) -> Self {
        let seed = u64::try_from(now_ms).unwrap_or(1) ^ (topic.index.0 as u64) << 32;
        let sticky = Sticky::new(seed, topic.partitions());
        let shared = Arc::clone(shared);
        let topic = Arc::clone(topic);
        TopicQueues {
            shared,
            topic,
            queues: Table::default(),
            sticky,
            partition_counts: PartitionCounts::default(),
        }
    }

    /// Returns the queue of a partition, or `None` if there is no such partition.
    #[inline]
    pub(super) fn queue(&self, partition: u32) -> Option<&Arc<PartitionQueue>> {
        if partition >= self.topic.partitions() {
            return None;
        }
        self.queues.get_or_init(partition as usize, || {
            let queue = Arc::new(PartitionQueue::new(&self.shared, &self.topic, partition as i32));
            self.shared.queues.lock().push(Arc::downgrade(&queue));
            queue
        })
    }

    pub(super) fn existing_queue(&self, partition: u32) -> Option<&Arc<PartitionQueue>> {
        self.queues.get(partition as usize)
    }

    /// The fast path of a send: adds a record to the open batch of `partition`, or of the sticky partition if none is
    /// given. Returns `None`, and adds nothing, unless there is an open batch with space for the record and nothing
    /// else is due. The caller then takes the slow path.
    #[inline(always)]
    pub(super) fn try_send_to_open_batch(
        &self,
        partition: Option<i32>,
        record: &Incoming<'_>,
    ) -> Option<Delivery> {
        let index = match partition {
            Some(partition) => u32::try_from(partition).ok()?,
            None => self.sticky.current(),
        };
        let delivery = self.queues.get(index as usize)?.try_send_to_open_batch(record)?;
        if partition.is_none() {
            self.sticky.count(record.bytes);
        }
        Some(delivery)
    }

    /// Sends a record to a partition, or to any if it has none. If necessary, this opens a batch and waits for space.
    /// Returns `None` if the topic has begun to grow since the partition was chosen.
    pub(super) fn send(&self, partition: Option<i32>, record: &Incoming<'_>) -> Result<Option<Delivery>> {
        let Some(partition) = partition else {
            return self.shared.send_or_wait(record, |record| self.send_anywhere(record)).map(Some);
        };
        let queue = u32::try_from(partition).ok().and_then(|partition| self.queue(partition));
        let queue = queue.ok_or_else(|| self.topic.unknown(partition))?;
        self.shared.send_or_wait(record, |record| queue.send(record, None))
    }

    /// Sends a record without a partition or key to the sticky partition. If that partition has reached its queue
    /// limit, a sender that is prepared to wait tries the other partitions first.
    fn send_anywhere(&self, record: &Incoming<'_>) -> Result<Delivery> {
        match self.send_to_current(record) {
            Err(full) if is_queue_full(&full) && record.wait.is_some() => self.send_to_other(record, full),
            sent => sent,
        }
    }

    /// Tries the partitions after the one that has returned `full` in turn, and makes the first that accepts the record
    /// the sticky one. Returns the error `full` if all have reached their queue limit.
    #[cold]
    fn send_to_other(&self, record: &Incoming<'_>, full: Error) -> Result<Delivery> {
        let partitions = self.topic.partitions();
        // The sticky partition is not the one to leave out, because another thread may have moved it since.
        let ErrorKind::QueueFull { partition: refusing, .. } = *full.kind() else { return Err(full) };
        for step in 1..partitions {
            let partition = (refusing.unsigned_abs() + step) % partitions;
            let Some(queue) = self.queue(partition) else { continue };
            // Without `sticky`, the queue opens a new batch if necessary instead of moving on to another partition.
            match queue.send(record, None) {
                Ok(Some(delivery)) => {
                    self.sticky.move_to(partition);
                    self.sticky.count(record.bytes);
                    return Ok(delivery);
                }
                Err(error) if !is_queue_full(&error) => return Err(error),
                // The partition is full too, or has not taken the record because the topic is growing. Try the next
                // one.
                Ok(None) | Err(_) => {}
            }
        }
        Err(full)
    }

    /// Sends a record to the sticky partition, in at most two attempts.
    fn send_to_current(&self, record: &Incoming<'_>) -> Result<Delivery> {
        // If the record does not fit into the open batch, the first attempt only moves `sticky` to another partition.
        // The second passes no `sticky`, so it opens a batch there if necessary.
        for sticky in [Some(&self.sticky), None] {
            if let Some(queue) = self.queue(self.sticky.current())
                && let Some(delivery) = queue.send(record, sticky)?
            {
                self.sticky.count(record.bytes);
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
        self.topic.is_deleted() && !self.queues.iter().any(|queue| queue.needs_flush())
    }
}

/// The queues to all topics to which a producer has sent records.
#[derive(Debug)]
pub(super) struct ByTopic {
    /// By [`TopicInner::table_index`]: the first topic that had each index. Entries stay as long as the producer
    /// exists.
    by_table_index: Table<Arc<TopicQueues>>,
    /// By `TopicInner::index`: the topics whose entry in `by_table_index` belongs to an earlier topic.
    later: RwLock<HashMap<TopicIndex, Arc<TopicQueues>>>,
}

impl Default for ByTopic {
    fn default() -> Self {
        ByTopic { by_table_index: Table::default(), later: RwLock::ranked(Rank::LaterTopics, HashMap::new()) }
    }
}

impl ByTopic {
    /// Returns the queues to a topic, if they exist and no earlier topic had the same table index.
    #[inline]
    pub(super) fn get(&self, topic: &Arc<TopicInner>) -> Option<&TopicQueues> {
        self.by_table_index
            .get(topic.table_index())
            .filter(|queues| queues.is_of(topic))
            .map(|queues| &**queues)
    }

    /// Returns the queues for a topic that the fast lookup `ByTopic::get` does not find, and creates them if necessary.
    ///
    /// A topic has two numbers. `table_index` is small, and is reused after the topic is deleted, while `index` is
    /// never reused. `by_table_index` has the queues of the first topic with each `table_index`, and `later` has those
    /// of all other topics, by `index`.
    pub(super) fn get_or_make(
        &self,
        shared: &Arc<ProducerShared>,
        topic: &Arc<TopicInner>,
    ) -> Result<Arc<TopicQueues>> {
        if !Arc::ptr_eq(&topic.env, &shared.env) {
            let why = "its handle belongs to another store than the producer; get it from that store with Store::topic";
            return Err(ErrorKind::InvalidTopic { topic: topic.name.to_string(), why }.into());
        }
        if let Some(queues) = self.later.read().get(&topic.index) {
            return Ok(Arc::clone(queues));
        }
        topic.check_user_topic()?;
        if shared.slot.is_some() && topic.config().is_event_store() {
            let why = "it is an event store, whose readers would take an aborted record for an event; append events \
                       with Events::append, or with Command::once if that can be repeated";
            return Err(ErrorKind::InvalidTopic { topic: topic.name.to_string(), why }.into());
        }
        // The clock may be the user's code and may send to the same topic. So it is read before the table is
        // used.
        let now_ms = shared.clock.now_ms();
        let new = || Arc::new(TopicQueues::new(shared, topic, now_ms));
        let first_at_index =
            self.by_table_index.get_or_init(topic.table_index(), new).ok_or(ErrorKind::Closed)?;
        if first_at_index.is_of(topic) {
            return Ok(Arc::clone(first_at_index));
        }
        // The table index belongs to an earlier topic, so the queues of this one go into the map `later`.
        let mut later = self.later.write();
        // Before the map grows, remove the entries of deleted topics.
        if later.len() == later.capacity() {
            later.retain(|_, queues| !queues.is_done());
            let additional = later.len().max(4);
            later.reserve(additional);
        }
        Ok(Arc::clone(later.entry(topic.index).or_insert_with(new)))
    }

    pub(super) fn queues(&self) -> Vec<Arc<PartitionQueue>> {
        let later: Vec<_> = self.later.read().values().cloned().collect();
        self.by_table_index.iter().chain(&later).flat_map(|topic| topic.queues.iter().cloned()).collect()
    }
}
