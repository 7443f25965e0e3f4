//! Keeps a deadline of a process manager out of the queues until its process has handled the events that were stored
//! before it came.
//!
//! The *barrier* of a deadline is the end of the events when it was read. The *root* of an event is its own offset, or
//! the root of the event whose reaction has appended it. A deadline passes when its process has no open event with a
//! root below its barrier.
//!
//! Invariants:
//! - When a deadline arrives here, all wanted events below its barrier have left the line.
//! - An inherited root is kept only while a deadline waits. The barrier of a later deadline is above the event itself.

use std::collections::{BTreeMap, BTreeSet, HashMap, VecDeque};
use std::ops::Range;

use super::Schedule;
use crate::Offset;
use crate::features::pool::task::{ALL_EVENTS, Item, QueueId};

/// A deadline waits for this many reactions in a row. A chain that never ends would hold it back for ever.
const CHAIN_MAX: u8 = 16;

/// The place of an event in a chain of reactions, which says whether a deadline waits for it.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Lineage {
    root: Offset,
    /// The number of reactions from the root to the event.
    depth: u8,
}

impl Lineage {
    /// Returns the lineage of an event that inherits no root.
    pub(crate) fn of_root(root: Offset) -> Lineage {
        Lineage { root, depth: 0 }
    }

    /// Returns the lineage of the events that a reaction to this one appends, unless the chain is too long.
    pub(crate) fn of_effects(self) -> Option<Lineage> {
        if self.depth == CHAIN_MAX { None } else { Some(Lineage { depth: self.depth + 1, ..self }) }
    }

    /// Returns true if a deadline with this barrier waits for the event.
    pub(crate) fn is_before(self, barrier: Offset) -> bool {
        self.root < barrier
    }
}

/// The origin of an event that a reaction has appended.
#[derive(Clone, Copy, Debug)]
struct Cause {
    /// The process of the reaction.
    key: u64,
    lineage: Lineage,
}

#[derive(Debug, Default)]
pub(super) struct Gate {
    /// The appended events that are open. One that has not left the line counts for the process of its cause.
    causes: BTreeMap<Offset, Cause>,
    /// The same events, by process, root and offset.
    roots: BTreeSet<(u64, Offset, Offset)>,
    /// All wanted events below this offset have left the line.
    lined_to: Offset,
    /// The deadlines with their barriers, by the process for which they wait.
    waiting: HashMap<u64, VecDeque<(Item, Offset)>>,
}

impl Gate {
    fn insert(&mut self, offset: Offset, cause: Cause) {
        self.remove(offset);
        self.causes.insert(offset, cause);
        self.roots.insert((cause.key, cause.lineage.root, offset));
        debug_assert!(cause.lineage.root < offset && self.roots.len() == self.causes.len());
    }

    fn remove(&mut self, offset: Offset) -> Option<Cause> {
        let cause = self.causes.remove(&offset)?;
        self.roots.remove(&(cause.key, cause.lineage.root, offset));
        Some(cause)
    }

    fn first_inherited_root(&self, key: u64) -> Option<Offset> {
        let mut of_process = self.roots.range((key, Offset::MIN, 0)..=(key, Offset::MAX, 0));
        of_process.next().map(|(_, root, _)| *root)
    }

    pub(super) fn take_deadlines(&mut self) -> impl Iterator<Item = Item> {
        self.waiting.drain().flat_map(|(_, waiting)| waiting).map(|(item, _)| item)
    }
}

impl Schedule {
    pub(super) fn is_event(&self, item: &Item) -> bool {
        let Some(leading) = &self.config.leading else { return false };
        leading.partition == item.record.partition() && *leading.topic == *item.record.topic()
    }

    /// Notes that an event has left the line, and belongs to the process `key`.
    pub(super) fn open_event(&mut self, offset: Offset, key: u64) {
        self.pass_unwanted(offset);
        self.gate.lined_to = offset + 1;
        if self.gate.causes.get(&offset).is_some_and(|cause| cause.key != key) {
            self.forget_cause(offset);
        }
    }

    /// Forgets the appended events below `end` that have not come through the line, because the query leaves them out.
    pub(super) fn pass_unwanted(&mut self, end: Offset) {
        let start = self.gate.lined_to.min(end);
        self.gate.lined_to = self.gate.lined_to.max(end);
        while let Some((&offset, _)) = self.gate.causes.range(start..end).next() {
            self.forget_cause(offset);
        }
    }

    fn forget_cause(&mut self, offset: Offset) {
        if let Some(cause) = self.gate.remove(offset) {
            self.open_gate(cause.key);
        }
    }

    /// Notes that an event is done, and lets the deadlines pass that have waited for it.
    pub(super) fn close_event(&mut self, event: &Item) {
        let id = QueueId::shared(event.queue.key);
        let next = self.queues.get(&id).and_then(|queue| queue.items.get(self.deadlines_in(id)));
        let next_offset = next.map(|next| next.offset);
        if let Some(queue) = self.queues.get_mut(&id) {
            queue.first_event = next_offset;
        }
        self.forget_cause(event.offset);
        self.open_gate(id.key);
    }

    /// Lets the events that the running reaction to `item` has appended count as stored with it.
    pub(in crate::features::pool) fn note_appended(&mut self, item: &Item, appended: &[Range<Offset>]) {
        let key = item.queue.key;
        let has_deadline = self.gate.waiting.contains_key(&key) || self.line_may_have_deadline();
        if !has_deadline || self.leading_assignment() != Some(item.queue.assignment) {
            return;
        }
        let own = self.gate.causes.get(&item.offset).copied();
        let own = own.unwrap_or(Cause { key, lineage: Lineage::of_root(item.offset) });
        let Some(lineage) = own.lineage.of_effects() else { return };
        for offset in appended.iter().cloned().flatten() {
            if offset >= self.gate.lined_to || self.is_queued(offset, key) {
                self.gate.insert(offset, Cause { lineage, ..own });
            }
        }
    }

    /// Returns whether an event that was just appended is in the queue of the process `key`.
    fn is_queued(&self, offset: Offset, key: u64) -> bool {
        let Some(queue) = self.queues.get(&QueueId::shared(key)) else { return false };
        let mut newest_first = queue.items.iter().rev().filter(|item| self.is_event(item));
        newest_first.find(|event| event.offset <= offset).is_some_and(|event| event.offset == offset)
    }

    /// Takes a deadline that has left the line.
    pub(super) fn wait_at_gate(&mut self, mut item: Item, barrier: Offset) {
        let key = if self.config.is_one_process { ALL_EVENTS } else { item.queue.key };
        // The deadlines of other processes must be read meanwhile.
        if !self.config.is_one_process && self.queues.contains_key(&QueueId::shared(key)) {
            self.try_set_aside(&mut item);
        }
        self.gate.waiting.entry(key).or_default().push_back((item, barrier));
        self.open_gate(key);
    }

    /// Moves the deadlines that need not wait for the process `key` any more to their queues.
    fn open_gate(&mut self, key: u64) {
        let Some(mut waiting) = self.gate.waiting.remove(&key) else { return };
        let first_event = self.queues.get(&QueueId::shared(key)).and_then(|queue| queue.first_event);
        let first_root =
            first_event.into_iter().chain(self.gate.first_inherited_root(key)).min().map(Lineage::of_root);
        while waiting
            .front()
            .is_some_and(|(_, barrier)| !first_root.is_some_and(|root| root.is_before(*barrier)))
            && let Some((item, _)) = waiting.pop_front()
        {
            self.join_shared_queue(item);
        }
        if !waiting.is_empty() {
            self.gate.waiting.insert(key, waiting);
        }
    }
}
