//! A sorted map, a sorted set and a sort that are cheap to compile.
//!
//! The compiler instantiates `BTreeMap` for each type of key and value, and the standard sort for each closure. With
//! those, the first debug build of a program (`benches/first-build.sh`) takes a fifth more processor time. Use the
//! standard ones only where a benchmark shows a difference, or where the public API returns the map.

mod map;
mod set;
#[cfg(test)]
mod tests;

use std::cmp::Ordering;

pub(crate) use map::SortedMap;
pub(crate) use set::SortedSet;

pub(crate) fn sort<T: Ord>(items: &mut [T]) {
    sort_by(items, T::cmp);
}

pub(crate) fn sort_by_key<T, K: Ord>(items: &mut [T], key: impl Fn(&T) -> K) {
    sort_by(items, |one, other| key(one).cmp(&key(other)));
}

/// A stable sort.
pub(crate) fn sort_by<T>(items: &mut [T], compare: impl Fn(&T, &T) -> Ordering) {
    for (one, other) in swaps(items.len(), &|one, other| compare(&items[one], &items[other])) {
        items.swap(one, other);
    }
}

/// Returns the swaps that sort `len` items, which are compared by their indexes.
fn swaps(len: usize, compare: &dyn Fn(usize, usize) -> Ordering) -> Vec<(usize, usize)> {
    let mut swaps = Vec::new();
    if (1..len).all(|index| compare(index - 1, index).is_le()) {
        return swaps;
    }
    // For each position, the index of the item that belongs there.
    let mut sources: Vec<usize> = (0..len).collect();
    sources.sort_by(|one, other| compare(*one, *other));
    for start in 0..len {
        // Follow one cycle of the permutation. Each swap puts one item in its final position, and carries the item from
        // `start` along.
        let mut place = start;
        while sources[place] != start {
            let source = std::mem::replace(&mut sources[place], place);
            swaps.push((place, source));
            place = source;
        }
        sources[place] = place;
    }
    swaps
}
