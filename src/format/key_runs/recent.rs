//! The in-memory entries that are not in a run yet. The entries of each hash form a chain from the newest to the
//! oldest.
//!
//! Entries are added to the chains lazily, by [`Recent::link`]. Most entries of a busy log are flushed before a search
//! needs that.
//!
//! Each entry has a pseudo-random rank, and a skip link to the latest earlier entry of its chain with a higher rank. As
//! in a skip list, these links reach any offset of a long chain in few steps.

use std::ops::Range;

use super::Entry;
use crate::base::sys::MappedVec;
use crate::base::types::Offset;

#[derive(Clone, Copy, Debug)]
struct ChainEntry {
    hash: u64,
    /// The offset, relative to `from`.
    delta: u32,
    position: u32,
    /// The number of the previous entry with this hash, plus one. 0 if there is none.
    previous: u32,
    /// Like `previous`, for the last earlier entry that also has a higher [`rank`].
    skip: u32,
}

/// Returns the pseudo-random rank of the entry with this number.
fn rank(number: u32) -> u32 {
    let mixed = number.wrapping_mul(0x9e37_79b1);
    (mixed ^ mixed >> 15).wrapping_mul(0x85eb_ca6b)
}

/// Entries of consecutive offsets. The memory grows with their number.
#[derive(Debug)]
pub(crate) struct Recent {
    from: Offset,
    /// One past the last offset that is covered.
    to: Offset,
    links: MappedVec<ChainEntry>,
    /// How many of `links` are in the chains.
    linked: usize,
    /// An open-addressing hash table with the number, plus one, of the newest entry of each hash. It is at most half
    /// full.
    last: MappedVec<u32>,
}

impl Recent {
    pub(crate) fn new(from: Offset) -> Self {
        Recent { from, to: from, links: MappedVec::new(), linked: 0, last: MappedVec::new() }
    }

    pub(crate) fn from(&self) -> Offset {
        self.from
    }

    pub(crate) fn to(&self) -> Offset {
        self.to
    }

    /// Returns the offset below which all entries are in the chains.
    pub(crate) fn linked_to(&self) -> Offset {
        self.links.get(self.linked).map_or(self.to, |next| self.from + Offset::from(next.delta))
    }

    pub(crate) fn len(&self) -> usize {
        self.links.len()
    }

    /// Returns the memory in use.
    pub(crate) fn bytes(&self) -> usize {
        self.links.capacity() * size_of::<ChainEntry>() + self.last.capacity() * size_of::<u32>()
    }

    /// Removes all entries and continues at `from`. The memory is kept.
    pub(crate) fn restart(&mut self, from: Offset) {
        self.from = from;
        self.to = from;
        self.links.truncate(0);
        if self.linked > 0 {
            self.last.fill(0);
        }
        self.linked = 0;
    }

    /// Records that all offsets below `to` are indexed.
    pub(crate) fn cover(&mut self, to: Offset) {
        self.to = to;
    }

    /// Adds an entry. Its offset must not be smaller than that of an earlier one, nor 2^32 or more above the first
    /// offset. Searches find the entry only after the next call of `link`, which chains it to the earlier entries with
    /// its hash by setting `previous` and `skip`.
    pub(crate) fn push(&mut self, entry: Entry) {
        let delta = u32::try_from(entry.offset - self.from).unwrap_or(u32::MAX);
        self.links.push(ChainEntry {
            hash: entry.hash,
            delta,
            position: entry.position,
            previous: 0,
            skip: 0,
        });
    }

    /// Removes the entries for whose offsets `is_removed` returns `true`.
    pub(crate) fn remove(&mut self, is_removed: &dyn Fn(Offset) -> bool) {
        let mut kept_count = 0;
        for number in 0..self.links.len() {
            if !is_removed(self.entry(&self.links[number]).offset) {
                self.links[kept_count] = self.links[number];
                kept_count += 1;
            }
        }
        // The entries of each hash are chained by their indexes, which have changed if any entry was removed. So clear
        // the hash table `last`, and chain all entries again.
        if kept_count < self.links.len() {
            self.links.truncate(kept_count);
            self.last.fill(0);
            self.linked = 0;
            self.link();
        }
    }

    /// Adds the entries that were pushed since the last call to the chains, so that searches find them.
    pub(crate) fn link(&mut self) {
        // Keep the hash table at most half full.
        if self.links.len() > self.last.len() / 2 {
            self.grow();
        }
        for index in self.linked..self.links.len() {
            // Entry numbers in the table and in the links are 1-based, so that 0 means none.
            let number = index as u32 + 1;
            // This entry becomes the newest one of its hash.
            let slot = self.slot(self.links[index].hash);
            let previous = std::mem::replace(&mut self.last[slot], number);
            // As in a skip list, each entry has a pseudo-random rank. Its skip link leads to the latest earlier entry
            // of its chain that does not have a lower rank.
            let mut skip = previous;
            while let Some(earlier) = self.by_number(skip)
                && rank(skip) < rank(number)
            {
                skip = earlier.skip;
            }
            self.links[index].previous = previous;
            self.links[index].skip = skip;
        }
        self.linked = self.links.len();
    }

    /// Makes the hash table large enough for all entries. The chains stay as they are.
    fn grow(&mut self) {
        self.last = MappedVec::filled(0, (self.links.len() * 2).next_power_of_two().max(64));
        for number in 0..self.linked {
            let slot = self.slot(self.links[number].hash);
            self.last[slot] = number as u32 + 1;
        }
    }

    /// Returns the slot of a hash in the table, or the free slot for it, by linear probing.
    fn slot(&self, hash: u64) -> usize {
        let mask = self.last.len().wrapping_sub(1);
        let mut slot = hash as usize & mask;
        while let Some(link) = self.link_at(slot)
            && link.hash != hash
        {
            slot = (slot + 1) & mask;
        }
        slot
    }

    fn link_at(&self, slot: usize) -> Option<&ChainEntry> {
        self.by_number(*self.last.get(slot)?)
    }

    /// Returns the entry with this 1-based number, or `None` for 0.
    fn by_number(&self, number: u32) -> Option<&ChainEntry> {
        self.links.get(number.checked_sub(1)? as usize)
    }

    /// Returns the entries with a hash, the last one first.
    pub(crate) fn back(&self, hash: u64) -> impl Iterator<Item = Entry> + '_ {
        self.back_from(self.link_at(self.slot(hash)))
    }

    /// Returns the entries with a hash at these offsets, the last one first.
    pub(crate) fn back_within(&self, hash: u64, offsets: Range<Offset>) -> impl Iterator<Item = Entry> + '_ {
        let last = match self.first_link(hash, offsets.end) {
            Some(following) => self.by_number(following.previous),
            None => self.link_at(self.slot(hash)),
        };
        self.back_from(last).take_while(move |entry| entry.offset >= offsets.start)
    }

    /// Counts the entries with a hash at these offsets. Beyond the last `enough` ones, it assumes that the earlier
    /// offsets have them at the same rate.
    pub(crate) fn count_within(&self, hash: u64, offsets: Range<Offset>, enough: usize) -> usize {
        let start = offsets.start.max(self.from);
        let end = offsets.end.min(self.to);
        let mut count = 0;
        for entry in self.back_within(hash, offsets) {
            count += 1;
            if count == enough {
                return count.saturating_mul((end - start) as usize) / (end - entry.offset).max(1) as usize;
            }
        }
        count
    }

    fn back_from<'r>(&'r self, last: Option<&'r ChainEntry>) -> impl Iterator<Item = Entry> + 'r {
        std::iter::successors(last, |link| self.by_number(link.previous)).map(|link| self.entry(link))
    }

    /// Returns the first offset from `from` on that has an entry with this hash.
    pub(crate) fn first_offset(&self, hash: u64, from: Offset) -> Option<Offset> {
        self.first_link(hash, from).map(|link| self.entry(link).offset)
    }

    /// Returns the oldest entry with this hash whose offset is at least `from`, using the skip links.
    fn first_link(&self, hash: u64, from: Offset) -> Option<&ChainEntry> {
        let within = |number| self.by_number(number).filter(|link| self.entry(link).offset >= from);
        let last = within(*self.last.get(self.slot(hash))?);
        std::iter::successors(last, |link| within(link.skip).or_else(|| within(link.previous))).last()
    }

    /// Returns all entries in the order in which they were added.
    pub(crate) fn entries(&self) -> impl ExactSizeIterator<Item = Entry> + Clone + '_ {
        self.links.iter().map(|link| self.entry(link))
    }

    fn entry(&self, link: &ChainEntry) -> Entry {
        Entry { hash: link.hash, offset: self.from + Offset::from(link.delta), position: link.position }
    }
}
