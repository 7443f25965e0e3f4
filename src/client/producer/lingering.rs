//! The lists of queues and producers that have a batch waiting to become due.
//!
//! The timer checks only these lists, so other open producers cost it nothing.
//!
//! Invariants:
//! - A queue or a producer is listed before the timer is woken for its batch.
//! - The thread that finds no waiting batch removes the entry from the list, once. The next batch adds it
//!   again.

use std::collections::{HashSet, VecDeque};
use std::time::Duration;

use super::ProducerShared;
use super::queue::{Linger, PartitionQueue};
use crate::base::sync::{Arc, Mutex, Ordering, WeakList};

/// The producers of a store that have queues with waiting batches.
#[derive(Debug, Default)]
pub(crate) struct Lingering {
    listed: Mutex<WeakList<ProducerShared>>,
    /// All producers. One whose batches are being appended is not listed, although these still claim capacity.
    all: Mutex<WeakList<ProducerShared>>,
}

impl Lingering {
    pub(super) fn add_producer(&self, producer: &Arc<ProducerShared>) {
        self.all.lock().push(Arc::downgrade(producer));
    }

    /// Calls `visit` with no lock held.
    pub(super) fn for_each_producer(&self, visit: impl Fn(&ProducerShared)) {
        let producers = self.all.lock().all();
        for producer in producers {
            visit(&producer);
        }
    }

    /// Returns the producers with lingering batches, each with the time when its first batch is due. Removes the other
    /// producers from the list.
    pub(crate) fn due(&self) -> Vec<(Arc<ProducerShared>, Duration)> {
        // Holding references to all producers keeps their addresses in `delisted` from being reused.
        let producers = self.listed.lock().all();
        let mut due = Vec::new();
        let mut delisted = HashSet::new();
        for producer in &producers {
            match producer.next_due() {
                Some(due_at) => due.push((Arc::clone(producer), due_at)),
                // `delist` fails if a queue was listed meanwhile, or if another thread removes the producer.
                None if producer.delist() => drop(delisted.insert(Arc::as_ptr(producer))),
                None => {}
            }
        }
        if !delisted.is_empty() {
            // Remove only the first entry of each delisted producer. If a producer has got a new batch meanwhile, it
            // has a second entry, which must stay.
            self.listed.lock().retain(|producer| !delisted.remove(&producer));
        }
        due
    }

    fn push(&self, producer: &Arc<ProducerShared>) {
        self.listed.lock().push(Arc::downgrade(producer));
    }

    #[cfg(test)]
    pub(crate) fn len(&self) -> usize {
        self.listed.lock().len()
    }
}

impl ProducerShared {
    /// Marks the producer as removed from the store's list, if none of its batches waits. If this returns
    /// `true`, the caller has to remove it there.
    fn delist(&self) -> bool {
        let lingering = self.lingering.lock();
        lingering.is_empty() && self.listed.swap(false, Ordering::Relaxed)
    }

    /// Registers a queue that has got a lingering batch: adds it to the producer's list of such queues, and adds the
    /// producer to the store's list of producers with such queues. Makes the timer wake by `due`. Called with the queue
    /// locked.
    pub(super) fn list(&self, queue: &Arc<PartitionQueue>, now: Duration, due: Duration) {
        {
            let mut lingering = self.lingering.lock();
            lingering.push_back(Arc::clone(queue));
            if !self.listed.swap(true, Ordering::Relaxed) {
                self.store_lingering.push(&queue.shared);
            }
        }
        self.env.flush.timer.wake_by(now, due);
    }

    /// Returns a queue with a lingering batch, which a blocked sender can append to free buffer memory. The list is
    /// rotated, so this is roughly the queue that has waited longest.
    pub(super) fn next_to_append(&self) -> Option<Arc<PartitionQueue>> {
        let queue_count = self.lingering.lock().len();
        for _ in 0..queue_count {
            let queue = self.move_first_to_end()?;
            if queue.due().is_some() {
                return Some(queue);
            }
        }
        // Other senders move queues too, so the loop may have missed one.
        let queues = self.lingering.lock().clone();
        queues.into_iter().find(|queue| queue.due().is_some())
    }

    fn move_first_to_end(&self) -> Option<Arc<PartitionQueue>> {
        let mut lingering = self.lingering.lock();
        let queue = lingering.pop_front()?;
        lingering.push_back(Arc::clone(&queue));
        Some(queue)
    }

    /// Appends the batches that are due.
    pub(crate) fn drain_due(&self, now: Duration) {
        // The queues stay in the list for now, so that `close` and senders that need memory can find them.
        let queues = self.lingering.lock().clone();
        for queue in &queues {
            queue.drain_due(now);
        }
        self.due_or_delist(&queues);
    }

    /// Returns when the next batch is due, on the monotonic clock.
    pub(crate) fn next_due(&self) -> Option<Duration> {
        let queues = self.lingering.lock().clone();
        self.due_or_delist(&queues)
    }

    /// Returns when the first batch of these queues is due. Queues without a batch are removed from `self.lingering`,
    /// the producer's list of queues with lingering batches. Their next batch adds them again and wakes the timer.
    fn due_or_delist(&self, queues: &VecDeque<Arc<PartitionQueue>>) -> Option<Duration> {
        let mut earliest_due = None;
        let mut delisted = HashSet::new();
        for queue in queues {
            match queue.due_or_delist() {
                Linger::DueAt(due) => {
                    earliest_due = Some(earliest_due.map_or(due, |earlier: Duration| earlier.min(due)))
                }
                Linger::JustDelisted => drop(delisted.insert(Arc::as_ptr(queue))),
                Linger::AlreadyDelisted => {}
            }
        }
        if !delisted.is_empty() {
            // Remove only the first entry of each delisted queue. If a queue has got a new batch meanwhile, it has a
            // second entry, which must stay.
            self.lingering.lock().retain(|queue| !delisted.remove(&Arc::as_ptr(queue)));
        }
        earliest_due
    }
}
