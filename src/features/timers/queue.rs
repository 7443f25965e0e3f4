//! A priority queue of timers by their due times, in which a timer can also be found by its id.
//!
//! It is a binary heap with a hash table that points into it. A million timers take 32 bytes each in the heap and 8 in
//! the table. The standard collections would need more than twice as much.
//!
//! Invariant: `table[heap[n].slot] == n`, and no empty slot lies between the home slot of an id and its actual one.

use std::cmp::Reverse;
use std::collections::BinaryHeap;

use crate::Offset;

/// 96 bits of a keyed hash of a timer's id. Two of a billion ids collide with a probability of 10⁻¹¹.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub(super) struct IdHash(pub(super) [u32; 3]);

impl IdHash {
    /// Returns the slot at which the probe for this id begins. `mask` is the length of the table minus one.
    fn home_slot(self, mask: usize) -> usize {
        self.0[0] as usize & mask
    }
}

/// A timer and the offset of its record. Timers are ordered as they fire.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(super) struct Entry {
    pub(super) due_ms: i64,
    pub(super) offset: Offset,
    pub(super) id: IdHash,
    slot: u32,
}

impl Entry {
    pub(super) fn new(id: IdHash, due_ms: i64, offset: Offset) -> Entry {
        Entry { due_ms, offset, id, slot: EMPTY }
    }
}

const EMPTY: u32 = u32::MAX;
const SLOTS_MIN: usize = 16;

#[derive(Debug, Default)]
pub(super) struct TimerQueue {
    heap: Vec<Entry>,
    /// Positions in the heap, with linear probing. Its length is a power of two, and at most three quarters are used.
    table: Vec<u32>,
}

impl TimerQueue {
    pub(super) fn len(&self) -> usize {
        self.heap.len()
    }

    pub(super) fn is_empty(&self) -> bool {
        self.heap.is_empty()
    }

    /// Returns all timers, in no order.
    pub(super) fn entries(&self) -> &[Entry] {
        &self.heap
    }

    /// Returns the timers from the earliest on, by a best-first walk of the heap. The cost depends only on how many are
    /// taken.
    pub(super) fn in_order(&self) -> impl Iterator<Item = Entry> {
        let candidate = |at: usize| Some(Reverse((*self.heap.get(at)?, at)));
        let mut candidates = BinaryHeap::from_iter(candidate(0));
        std::iter::from_fn(move || {
            let Reverse((entry, at)) = candidates.pop()?;
            candidates.extend([2 * at + 1, 2 * at + 2].into_iter().filter_map(candidate));
            Some(entry)
        })
    }

    pub(super) fn get(&self, id: IdHash) -> Option<Entry> {
        self.position(id).map(|at| self.heap[at])
    }

    /// Adds a timer, or replaces the one with its id.
    pub(super) fn insert(&mut self, entry: Entry) {
        // Double the table before it is more than three quarters full.
        if (self.heap.len() + 1) * 4 > self.table.len() * 3 {
            self.resize((2 * self.table.len()).max(SLOTS_MIN));
        }
        let slot = self.probe(entry.id);
        let entry = Entry { slot: slot as u32, ..entry };
        // The id exists, so its entry in the heap is replaced.
        if self.table[slot] != EMPTY {
            return self.sift(self.table[slot] as usize, entry);
        }
        // The heap grows by a quarter instead of doubling, to save memory.
        if self.heap.len() == self.heap.capacity() {
            self.heap.reserve_exact(self.heap.len() / 4 + 1);
        }
        self.heap.push(entry);
        self.sift(self.heap.len() - 1, entry);
    }

    /// Removes the timer with this id, and shrinks the table if it is mostly empty.
    pub(super) fn remove(&mut self, id: IdHash) -> Option<Entry> {
        let at = self.position(id)?;
        let removed = self.heap[at];
        self.free(removed.slot as usize);
        // The last entry of the heap fills the gap, unless it was the removed one.
        if let Some(last) = self.heap.pop()
            && at < self.heap.len()
        {
            self.sift(at, last);
        }
        if self.table.len() > SLOTS_MIN && self.heap.len() < self.table.len() / 8 {
            self.heap.shrink_to_fit();
            self.resize(self.table.len() / 2);
        }
        Some(removed)
    }

    fn position(&self, id: IdHash) -> Option<usize> {
        if self.is_empty() {
            return None;
        }
        match self.table[self.probe(id)] {
            EMPTY => None,
            at => Some(at as usize),
        }
    }

    /// Returns the slot of an id, or the empty slot that it would get.
    fn probe(&self, id: IdHash) -> usize {
        let mask = self.table.len() - 1;
        let mut slot = id.home_slot(mask);
        while self.table[slot] != EMPTY && self.heap[self.table[slot] as usize].id != id {
            slot = (slot + 1) & mask;
        }
        slot
    }

    /// Empties the slot `hole` by backward-shift deletion: later ids move back if the hole would hide them from a
    /// probe.
    fn free(&mut self, mut hole: usize) {
        let mask = self.table.len() - 1;
        let mut slot = (hole + 1) & mask;
        while self.table[slot] != EMPTY {
            let entry = &mut self.heap[self.table[slot] as usize];
            let distance_from_home = slot.wrapping_sub(entry.id.home_slot(mask)) & mask;
            let distance_from_hole = slot.wrapping_sub(hole) & mask;
            // The id moves if the hole is between its home slot and its present one.
            if distance_from_home >= distance_from_hole {
                entry.slot = hole as u32;
                self.table[hole] = self.table[slot];
                hole = slot;
            }
            slot = (slot + 1) & mask;
        }
        self.table[hole] = EMPTY;
    }

    /// Rebuilds the hash table with this many slots.
    fn resize(&mut self, slots: usize) {
        self.table = vec![EMPTY; slots];
        let mask = slots - 1;
        for (heap_index, entry) in self.heap.iter_mut().enumerate() {
            let mut slot = entry.id.home_slot(mask);
            while self.table[slot] != EMPTY {
                slot = (slot + 1) & mask;
            }
            self.table[slot] = heap_index as u32;
            entry.slot = slot as u32;
        }
    }

    /// Replaces the timer at `at` by `entry`, and sifts that up or down until the heap is in order.
    fn sift(&mut self, mut at: usize, entry: Entry) {
        let parent_of = |index: usize| (index - 1) / 2;
        while at > 0 && entry < self.heap[parent_of(at)] {
            self.place(at, self.heap[parent_of(at)]);
            at = parent_of(at);
        }
        loop {
            let children = 2 * at + 1..self.heap.len().min(2 * at + 3);
            let Some(child) = children.min_by_key(|child| self.heap[*child]) else { break };
            if entry < self.heap[child] {
                break;
            }
            self.place(at, self.heap[child]);
            at = child;
        }
        self.place(at, entry);
    }

    fn place(&mut self, at: usize, entry: Entry) {
        self.heap[at] = entry;
        self.table[entry.slot as usize] = at as u32;
    }
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeMap;

    use proptest::prelude::*;

    use super::*;

    proptest! {
        #![proptest_config(ProptestConfig::with_cases(crate::base::cases::fewer(32)))]

        #[test]
        fn it_has_the_last_timer_of_each_id_in_order(
            changes in proptest::collection::vec((0..80_u32, proptest::option::of(0..20_i64)), 1..300),
        ) {
            let (mut queue, mut model) = (TimerQueue::default(), BTreeMap::new());
            let removals = (0..80).map(|id| (id, None));
            for (offset, (number, due_ms)) in (0..).zip(changes.into_iter().chain(removals)) {
                // Several ids have the same first slot, and some are at the end of the table.
                let id = IdHash([(number / 3).wrapping_sub(4), number, 0]);
                let before = match due_ms {
                    Some(due_ms) => {
                        let before = queue.get(id);
                        queue.insert(Entry::new(id, due_ms, offset));
                        (before, model.insert(id, (due_ms, offset)))
                    }
                    None => (queue.remove(id), model.remove(&id)),
                };
                prop_assert_eq!(before.0.map(|entry| (entry.due_ms, entry.offset)), before.1);
                let mut expected = Vec::from_iter(model.values().copied());
                expected.sort_unstable();
                prop_assert!(queue.in_order().map(|entry| (entry.due_ms, entry.offset)).eq(expected));
            }
            prop_assert_eq!(queue.table.len().max(SLOTS_MIN), SLOTS_MIN);
        }
    }

    #[test]
    fn a_timer_takes_32_bytes_in_the_heap() {
        assert_eq!(size_of::<Entry>(), 32);
    }
}
