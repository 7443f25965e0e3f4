//! A vector that moves to an anonymous map when it is large. Dropping it returns the memory to the system, whereas an
//! allocator would keep that memory.
#![allow(unsafe_code)]

use std::mem::MaybeUninit;
use std::ops::{Deref, DerefMut};

use memmap2::MmapMut;

/// A smaller vector is not worth two system calls.
const MAPPED_BYTES_MIN: usize = 64 << 10;

#[derive(Debug)]
pub(crate) struct MappedVec<T>(Memory<T>);

#[derive(Debug)]
enum Memory<T> {
    /// The map is aligned for `T`, and its first `len` items are initialized.
    Map { map: MmapMut, len: usize },
    /// The vector is small, or the system has refused a map.
    Heap(Vec<T>),
}

impl<T: Copy> MappedVec<T> {
    pub(crate) fn new() -> Self {
        MappedVec::default()
    }

    fn with_capacity(capacity: usize) -> Self {
        const { assert!(align_of::<T>() <= 4_096 && size_of::<T>() > 0) };
        let bytes = capacity.checked_mul(size_of::<T>()).filter(|bytes| *bytes >= MAPPED_BYTES_MIN);
        MappedVec(match bytes.and_then(|bytes| MmapMut::map_anon(bytes).ok()) {
            Some(map) => Memory::Map { map, len: 0 },
            None => Memory::Heap(Vec::with_capacity(capacity)),
        })
    }

    pub(crate) fn of(items: impl ExactSizeIterator<Item = T>) -> Self {
        let mut vector = MappedVec::with_capacity(items.len());
        vector.extend_to_capacity(items);
        vector
    }

    pub(crate) fn filled(item: T, len: usize) -> Self {
        let mut vector = MappedVec::new();
        vector.resize(len, item);
        vector
    }

    pub(crate) fn capacity(&self) -> usize {
        match &self.0 {
            Memory::Map { map, .. } => map.len() / size_of::<T>(),
            Memory::Heap(items) => items.capacity(),
        }
    }

    pub(crate) fn push(&mut self, item: T) {
        self.make_room(self.len() + 1);
        self.extend_to_capacity(std::iter::once(item));
    }

    pub(crate) fn resize(&mut self, len: usize, item: T) {
        self.truncate(len);
        self.make_room(len);
        match &mut self.0 {
            Memory::Map { map, len: current_len } => {
                // SAFETY: the map is page-aligned, so the pointer is aligned for `T`. `make_room` has ensured a
                // capacity of at least `len` items. A slice of `MaybeUninit<T>` may refer to uninitialized memory.
                let places: &mut [MaybeUninit<T>] =
                    unsafe { std::slice::from_raw_parts_mut(map.as_mut_ptr().cast(), len) };
                let (_, added) = places.split_at_mut(*current_len);
                added.fill(MaybeUninit::new(item));
                *current_len = len;
            }
            Memory::Heap(items) => items.resize(len, item),
        }
    }

    /// Raises the capacity to at least `len`. If the vector must grow, its capacity at least doubles.
    pub(crate) fn make_room(&mut self, len: usize) {
        if len > self.capacity() {
            let mut larger = MappedVec::with_capacity(len.max(2 * self.capacity()));
            larger.extend_to_capacity(self.iter().copied());
            *self = larger;
        }
    }

    /// Appends as many of the items as fit into the capacity.
    fn extend_to_capacity(&mut self, added: impl Iterator<Item = T>) {
        let added = added.take(self.capacity() - self.len());
        match &mut self.0 {
            Memory::Map { map, len } => {
                let first = map.as_mut_ptr().cast::<T>();
                *len = added.fold(*len, |at, item| {
                    // SAFETY: the map is aligned for `T`, and `take` keeps `at` below the capacity.
                    unsafe { first.add(at).write(item) };
                    at + 1
                });
            }
            Memory::Heap(items) => items.extend(added),
        }
    }

    /// Removes the items after the first `kept`. The capacity stays.
    pub(crate) fn truncate(&mut self, kept: usize) {
        match &mut self.0 {
            Memory::Map { len, .. } => *len = kept.min(*len),
            Memory::Heap(items) => items.truncate(kept),
        }
    }
}

impl MappedVec<u8> {
    /// Returns `None` if the system refuses the memory. Only the pages that are written take memory.
    pub(crate) fn try_zeroed(len: usize) -> Option<Self> {
        let map = MmapMut::map_anon(len).ok()?;
        Some(MappedVec(Memory::Map { map, len }))
    }

    /// Adds this many bytes, and returns them for the caller to fill.
    pub(crate) fn grow(&mut self, added: usize) -> &mut [u8] {
        let old_len = self.len();
        self.make_room(old_len + added);
        match &mut self.0 {
            // All bytes of a map are initialized.
            Memory::Map { len, .. } => *len += added,
            Memory::Heap(bytes) => bytes.resize(old_len + added, 0),
        }
        self.split_at_mut(old_len).1
    }
}

impl<T> Default for MappedVec<T> {
    fn default() -> Self {
        MappedVec(Memory::Heap(Vec::new()))
    }
}

impl<T> Deref for MappedVec<T> {
    type Target = [T];

    fn deref(&self) -> &[T] {
        match &self.0 {
            // SAFETY: these items are initialized and aligned, and `self` owns their private map.
            Memory::Map { map, len } => unsafe { std::slice::from_raw_parts(map.as_ptr().cast(), *len) },
            Memory::Heap(items) => items,
        }
    }
}

impl<T> DerefMut for MappedVec<T> {
    fn deref_mut(&mut self) -> &mut [T] {
        match &mut self.0 {
            // SAFETY: as in `deref`, and `self` is borrowed exclusively.
            Memory::Map { map, len } => unsafe {
                std::slice::from_raw_parts_mut(map.as_mut_ptr().cast(), *len)
            },
            Memory::Heap(items) => items,
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_vector_of_any_size_keeps_its_items_when_it_grows() {
        for len in [0_u32, 3, 100_001] {
            let mut vector = MappedVec::of((0..len).rev());
            assert_eq!(matches!(vector.0, Memory::Map { .. }), len > 3);
            vector.reverse();
            (len..150_000).for_each(|item| vector.push(item));
            assert!(matches!(vector.0, Memory::Map { .. }));
            assert!(vector.iter().copied().eq(0..150_000));
            vector.truncate(1);
            vector.truncate(2);
            vector.resize(3, 7);
            assert_eq!(*vector, [0, 7, 7]);
        }
    }
}
