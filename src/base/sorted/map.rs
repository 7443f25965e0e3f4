//! A map in the order of its keys. Its methods work like those of `BTreeMap`.
//!
//! The entries are in chunks, so that a change moves only those of one chunk. A search takes logarithmic time. A change
//! moves at most [`CHUNK_ENTRIES`] entries, or about the cube root of the length if that is more.
//!
//! Invariant: no chunk is empty, and the keys ascend within each chunk and from one chunk to the next.

use std::borrow::Borrow;
use std::cmp::Ordering;
use std::ops::{Bound, Index, RangeBounds};
use std::{fmt, slice, vec};

/// A chunk is split only if it has more entries than this.
const CHUNK_ENTRIES: usize = 32;

#[derive(Clone)]
pub(crate) struct SortedMap<K, V> {
    chunks: Vec<Vec<(K, V)>>,
    len: usize,
}

/// The position of an entry, or the position at which it would be inserted.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
struct EntryPosition {
    chunk: usize,
    index: usize,
}

impl EntryPosition {
    const fn start_of(chunk: usize) -> EntryPosition {
        EntryPosition { chunk, index: 0 }
    }

    /// Returns the position `count` entries later in a chunk of `len` entries, or the start of the next chunk if that
    /// is past its end.
    fn skip(self, count: usize, len: usize) -> EntryPosition {
        let index = self.index + count;
        if index < len { EntryPosition { index, ..self } } else { EntryPosition::start_of(self.chunk + 1) }
    }
}

/// Returns whether a chunk with this many `entries` must be split. A split shifts the later chunks, so chunks may grow
/// longer in a large map, which makes splits rarer.
fn is_too_long(entries: usize, chunks: usize) -> bool {
    entries > CHUNK_ENTRIES && entries > chunks.isqrt()
}

impl<K, V> SortedMap<K, V> {
    pub(crate) const fn new() -> Self {
        SortedMap { chunks: Vec::new(), len: 0 }
    }

    pub(crate) fn len(&self) -> usize {
        self.len
    }

    pub(crate) fn is_empty(&self) -> bool {
        self.len == 0
    }

    pub(crate) fn clear(&mut self) {
        *self = SortedMap::new();
    }

    pub(crate) fn iter(&self) -> Iter<'_, K, V> {
        Iter { entries: self.full_range(), len: self.len }
    }

    fn full_range(&self) -> Range<'_, K, V> {
        Range {
            chunks: &self.chunks,
            front: EntryPosition::start_of(0),
            back: EntryPosition::start_of(self.chunks.len()),
        }
    }

    pub(crate) fn iter_mut(&mut self) -> IterMut<'_, K, V> {
        IterMut { chunks: self.chunks.iter_mut(), entries: slice::IterMut::default() }
    }

    pub(crate) fn keys(&self) -> Keys<'_, K, V> {
        Keys(self.full_range())
    }

    pub(crate) fn values(&self) -> impl DoubleEndedIterator<Item = &V> {
        self.full_range().map(|(_, value)| value)
    }

    pub(crate) fn values_mut(&mut self) -> impl Iterator<Item = &mut V> {
        self.iter_mut().map(|(_, value)| value)
    }

    pub(crate) fn into_keys(self) -> IntoKeys<K, V> {
        IntoKeys(self.into_iter())
    }

    pub(crate) fn into_values(self) -> impl Iterator<Item = V> {
        self.into_iter().map(|(_, value)| value)
    }

    pub(crate) fn first_key_value(&self) -> Option<(&K, &V)> {
        self.full_range().next()
    }

    pub(crate) fn last_key_value(&self) -> Option<(&K, &V)> {
        self.full_range().next_back()
    }

    pub(crate) fn pop_first(&mut self) -> Option<(K, V)> {
        if self.is_empty() { None } else { Some(self.remove_at(EntryPosition::start_of(0))) }
    }

    pub(crate) fn pop_last(&mut self) -> Option<(K, V)> {
        let index = self.chunks.last()?.len() - 1;
        Some(self.remove_at(EntryPosition { chunk: self.chunks.len() - 1, index }))
    }

    pub(crate) fn retain(&mut self, mut keep: impl FnMut(&K, &mut V) -> bool) {
        self.retain_dyn(&mut keep);
    }

    /// Takes a `dyn` closure, so that it is compiled once for all closures.
    #[inline(never)]
    fn retain_dyn(&mut self, keep: &mut dyn FnMut(&K, &mut V) -> bool) {
        self.chunks.retain_mut(|chunk| {
            chunk.retain_mut(|(key, value)| {
                let is_kept = keep(key, value);
                self.len -= usize::from(!is_kept);
                is_kept
            });
            shrink_if_sparse(chunk);
            !chunk.is_empty()
        });
    }

    fn at(&self, position: EntryPosition) -> &(K, V) {
        &self.chunks[position.chunk][position.index]
    }

    fn value_at(&mut self, position: EntryPosition) -> &mut V {
        &mut self.chunks[position.chunk][position.index].1
    }

    /// Inserts an entry, and splits its chunk if it has become too long. Returns the final position of the entry.
    #[inline(never)]
    fn insert_at(&mut self, position: EntryPosition, entry: (K, V)) -> EntryPosition {
        if self.chunks.is_empty() {
            self.chunks.insert(0, Vec::new());
        }
        let chunk_count = self.chunks.len();
        let chunk = &mut self.chunks[position.chunk];
        chunk.insert(position.index, entry);
        self.len += 1;
        if !is_too_long(chunk.len(), chunk_count) {
            return position;
        }
        let half = chunk.len() / 2;
        let second_half = chunk.split_off(half);
        shrink_if_sparse(chunk);
        self.chunks.insert(position.chunk + 1, second_half);
        if position.index < half {
            position
        } else {
            EntryPosition { chunk: position.chunk + 1, index: position.index - half }
        }
    }

    #[inline(never)]
    fn remove_at(&mut self, position: EntryPosition) -> (K, V) {
        let chunk = &mut self.chunks[position.chunk];
        let entry = chunk.remove(position.index);
        self.len -= 1;
        if chunk.is_empty() {
            self.chunks.remove(position.chunk);
        } else {
            shrink_if_sparse(chunk);
        }
        entry
    }

    /// Searches for a key. Like `slice::binary_search`, returns its position, or in `Err` the position for inserting
    /// it.
    #[inline(never)]
    fn find<Q: Ord + ?Sized>(&self, key: &Q) -> Result<EntryPosition, EntryPosition>
    where
        K: Borrow<Q>,
    {
        if self.is_empty() {
            return Err(EntryPosition::start_of(0));
        }
        // The key belongs to the last chunk that does not begin after it, or else to the first.
        let mut chunk = 0;
        let mut end = self.chunks.len();
        while end - chunk > 1 {
            let middle = (chunk + end) / 2;
            match self.at(EntryPosition::start_of(middle)).0.borrow().cmp(key) {
                Ordering::Greater => end = middle,
                _ => chunk = middle,
            }
        }
        // Then a binary search within that chunk.
        let mut index = 0;
        let mut end = self.chunks[chunk].len();
        while index < end {
            let middle = EntryPosition { chunk, index: (index + end) / 2 };
            match self.at(middle).0.borrow().cmp(key) {
                Ordering::Less => index = middle.index + 1,
                Ordering::Equal => return Ok(middle),
                Ordering::Greater => end = middle.index,
            }
        }
        Err(EntryPosition { chunk, index })
    }

    /// Returns the position of the first entry whose key is at least `key`, in the form that a [`Range`] needs.
    fn seek_at_least<Q: Ord + ?Sized>(&self, key: &Q) -> EntryPosition
    where
        K: Borrow<Q>,
    {
        self.seek(key, 0)
    }

    /// Returns the position of the first entry whose key is greater than `key`, in the form that a `Range` needs.
    fn seek_after<Q: Ord + ?Sized>(&self, key: &Q) -> EntryPosition
    where
        K: Borrow<Q>,
    {
        self.seek(key, 1)
    }

    /// Returns the position `skipped` entries after that of `key`, or the position of the next greater key if the map
    /// does not have `key`.
    fn seek<Q: Ord + ?Sized>(&self, key: &Q, skipped: usize) -> EntryPosition
    where
        K: Borrow<Q>,
    {
        match self.find(key) {
            Err(position) if self.is_empty() => position,
            // `skip(0, ..)` turns a position at the end of a chunk into the start of the next one.
            Err(position) => position.skip(0, self.chunks[position.chunk].len()),
            Ok(position) => position.skip(skipped, self.chunks[position.chunk].len()),
        }
    }

    pub(crate) fn contains_key<Q: Ord + ?Sized>(&self, key: &Q) -> bool
    where
        K: Borrow<Q>,
    {
        self.find(key).is_ok()
    }

    pub(crate) fn get<Q: Ord + ?Sized>(&self, key: &Q) -> Option<&V>
    where
        K: Borrow<Q>,
    {
        let Ok(position) = self.find(key) else { return None };
        Some(&self.at(position).1)
    }

    pub(crate) fn get_mut<Q: Ord + ?Sized>(&mut self, key: &Q) -> Option<&mut V>
    where
        K: Borrow<Q>,
    {
        let Ok(position) = self.find(key) else { return None };
        Some(self.value_at(position))
    }

    pub(crate) fn remove<Q: Ord + ?Sized>(&mut self, key: &Q) -> Option<V>
    where
        K: Borrow<Q>,
    {
        let Ok(position) = self.find(key) else { return None };
        Some(self.remove_at(position).1)
    }

    /// A range that ends before it begins is empty.
    pub(crate) fn range<Q: Ord + ?Sized, R: RangeBounds<Q>>(&self, range: R) -> Range<'_, K, V>
    where
        K: Borrow<Q>,
    {
        let mut entries = self.full_range();
        match range.start_bound() {
            Bound::Included(key) => entries.front = self.seek_at_least(key),
            Bound::Excluded(key) => entries.front = self.seek_after(key),
            Bound::Unbounded => {}
        }
        match range.end_bound() {
            Bound::Included(key) => entries.back = self.seek_after(key),
            Bound::Excluded(key) => entries.back = self.seek_at_least(key),
            Bound::Unbounded => {}
        }
        entries
    }
}

/// Shrinks a chunk that uses only a small part of its capacity.
fn shrink_if_sparse<T>(chunk: &mut Vec<T>) {
    if chunk.capacity() > 3 * chunk.len() + 4 {
        chunk.shrink_to(2 * chunk.len());
    }
}

impl<K: Ord, V> SortedMap<K, V> {
    pub(crate) fn insert(&mut self, key: K, value: V) -> Option<V> {
        match self.find(&key) {
            Ok(position) => Some(std::mem::replace(self.value_at(position), value)),
            Err(position) => {
                self.insert_at(position, (key, value));
                None
            }
        }
    }

    pub(crate) fn entry(&mut self, key: K) -> Entry<'_, K, V> {
        Entry { found: self.find(&key), map: self, key }
    }

    /// Removes the entries from a key on, and returns them.
    pub(crate) fn split_off(&mut self, key: &K) -> Self {
        let EntryPosition { chunk, index } = self.seek_at_least(key);
        // Move the whole chunks first. If the key is inside a chunk, that chunk's tail is put in front of them.
        let is_inside_chunk = index > 0;
        let first_whole_chunk = if is_inside_chunk { chunk + 1 } else { chunk };
        let mut chunks = self.chunks.split_off(first_whole_chunk);
        if is_inside_chunk {
            chunks.insert(0, self.chunks[chunk].split_off(index));
        }
        let len = chunks.iter().map(Vec::len).sum();
        self.len -= len;
        SortedMap { chunks, len }
    }
}

pub(crate) struct Entry<'m, K, V> {
    map: &'m mut SortedMap<K, V>,
    key: K,
    found: Result<EntryPosition, EntryPosition>,
}

impl<'m, K, V> Entry<'m, K, V> {
    pub(crate) fn or_insert_with(self, value: impl FnOnce() -> V) -> &'m mut V {
        let position = match self.found {
            Ok(position) => position,
            Err(position) => self.map.insert_at(position, (self.key, value())),
        };
        self.map.value_at(position)
    }

    pub(crate) fn or_insert(self, value: V) -> &'m mut V {
        self.or_insert_with(|| value)
    }

    pub(crate) fn or_default(self) -> &'m mut V
    where
        V: Default,
    {
        self.or_insert_with(V::default)
    }
}

// ───────── traits

impl<K, V> Default for SortedMap<K, V> {
    fn default() -> Self {
        SortedMap::new()
    }
}

impl<K: fmt::Debug, V: fmt::Debug> fmt::Debug for SortedMap<K, V> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_map().entries(self).finish()
    }
}

impl<K: PartialEq, V: PartialEq> PartialEq for SortedMap<K, V> {
    fn eq(&self, other: &Self) -> bool {
        let mut others = other.full_range();
        self.len == other.len && self.full_range().all(|entry| Some(entry) == others.next())
    }
}

impl<K: Eq, V: Eq> Eq for SortedMap<K, V> {}

impl<K: Borrow<Q>, Q: Ord + ?Sized, V> Index<&Q> for SortedMap<K, V> {
    type Output = V;

    fn index(&self, key: &Q) -> &V {
        self.get(key).expect("the map has the key")
    }
}

impl<K: Ord, V> Extend<(K, V)> for SortedMap<K, V> {
    fn extend<I: IntoIterator<Item = (K, V)>>(&mut self, entries: I) {
        for (key, value) in entries {
            self.insert(key, value);
        }
    }
}

impl<K: Ord, V> FromIterator<(K, V)> for SortedMap<K, V> {
    fn from_iter<I: IntoIterator<Item = (K, V)>>(entries: I) -> Self {
        let mut map = SortedMap::new();
        map.extend(entries);
        map
    }
}

impl<K: Ord, V, const N: usize> From<[(K, V); N]> for SortedMap<K, V> {
    fn from(entries: [(K, V); N]) -> Self {
        SortedMap::from_iter(entries)
    }
}

// ───────── iterators

/// The entries from `front` up to, but not including, `back`. Each of the two is the position of an entry, or the
/// position after the last chunk.
pub(crate) struct Range<'m, K, V> {
    chunks: &'m [Vec<(K, V)>],
    front: EntryPosition,
    back: EntryPosition,
}

impl<'m, K, V> Iterator for Range<'m, K, V> {
    type Item = (&'m K, &'m V);

    fn next(&mut self) -> Option<Self::Item> {
        if self.front >= self.back {
            return None;
        }
        let chunk = self.chunks[self.front.chunk].as_slice();
        let (key, value) = &chunk[self.front.index];
        self.front = self.front.skip(1, chunk.len());
        Some((key, value))
    }
}

impl<K, V> DoubleEndedIterator for Range<'_, K, V> {
    fn next_back(&mut self) -> Option<Self::Item> {
        if self.front >= self.back {
            return None;
        }
        if self.back.index == 0 {
            self.back.chunk -= 1;
            self.back.index = self.chunks[self.back.chunk].len();
        }
        self.back.index -= 1;
        let (key, value) = &self.chunks[self.back.chunk].as_slice()[self.back.index];
        Some((key, value))
    }
}

/// A range of all entries, which knows how many are left.
pub(crate) struct Iter<'m, K, V> {
    entries: Range<'m, K, V>,
    len: usize,
}

impl<'m, K, V> Iterator for Iter<'m, K, V> {
    type Item = (&'m K, &'m V);

    fn next(&mut self) -> Option<Self::Item> {
        self.len = self.len.saturating_sub(1);
        self.entries.next()
    }

    fn size_hint(&self) -> (usize, Option<usize>) {
        (self.len, Some(self.len))
    }
}

impl<K, V> DoubleEndedIterator for Iter<'_, K, V> {
    fn next_back(&mut self) -> Option<Self::Item> {
        self.len = self.len.saturating_sub(1);
        self.entries.next_back()
    }
}

impl<K, V> ExactSizeIterator for Iter<'_, K, V> {}

impl<'m, K, V> IntoIterator for &'m SortedMap<K, V> {
    type Item = (&'m K, &'m V);
    type IntoIter = Iter<'m, K, V>;

    fn into_iter(self) -> Self::IntoIter {
        self.iter()
    }
}

pub(crate) struct Keys<'m, K, V>(pub(super) Range<'m, K, V>);

impl<'m, K, V> Iterator for Keys<'m, K, V> {
    type Item = &'m K;

    fn next(&mut self) -> Option<&'m K> {
        Some(self.0.next()?.0)
    }
}

impl<K, V> DoubleEndedIterator for Keys<'_, K, V> {
    fn next_back(&mut self) -> Option<Self::Item> {
        Some(self.0.next_back()?.0)
    }
}

pub(crate) struct IterMut<'m, K, V> {
    chunks: slice::IterMut<'m, Vec<(K, V)>>,
    entries: slice::IterMut<'m, (K, V)>,
}

impl<'m, K, V> Iterator for IterMut<'m, K, V> {
    type Item = (&'m K, &'m mut V);

    fn next(&mut self) -> Option<Self::Item> {
        loop {
            match self.entries.next() {
                Some((key, value)) => return Some((key, value)),
                None => self.entries = self.chunks.next()?.iter_mut(),
            }
        }
    }
}

impl<'m, K, V> IntoIterator for &'m mut SortedMap<K, V> {
    type Item = (&'m K, &'m mut V);
    type IntoIter = IterMut<'m, K, V>;

    fn into_iter(self) -> Self::IntoIter {
        self.iter_mut()
    }
}

pub(crate) struct IntoIter<K, V> {
    chunks: vec::IntoIter<Vec<(K, V)>>,
    entries: vec::IntoIter<(K, V)>,
}

impl<K, V> Iterator for IntoIter<K, V> {
    type Item = (K, V);

    fn next(&mut self) -> Option<(K, V)> {
        loop {
            match self.entries.next() {
                None => self.entries = self.chunks.next()?.into_iter(),
                entry => return entry,
            }
        }
    }
}

impl<K, V> IntoIterator for SortedMap<K, V> {
    type Item = (K, V);
    type IntoIter = IntoIter<K, V>;

    fn into_iter(self) -> Self::IntoIter {
        IntoIter { chunks: self.chunks.into_iter(), entries: vec::IntoIter::default() }
    }
}

pub(crate) struct IntoKeys<K, V>(IntoIter<K, V>);

impl<K, V> Iterator for IntoKeys<K, V> {
    type Item = K;

    fn next(&mut self) -> Option<K> {
        Some(self.0.next()?.0)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_change_of_a_large_map_moves_few_entries() {
        let mut map: SortedMap<u32, ()> = (0..200_000).rev().map(|key| (key, ())).collect();
        let longest = map.chunks.iter().map(Vec::len).max().unwrap();
        assert!(longest < 100 && map.chunks.len() < 10_000, "{longest} in {} chunks", map.chunks.len());
        map.retain(|key, ()| key % 100 == 0);
        assert!(map.chunks.iter().map(Vec::capacity).sum::<usize>() <= 7 * map.len());
    }
}
