//! An array in an anonymous map. Its memory goes back to the system when it is dropped, while an allocator would keep
//! it for the thread.
#![allow(unsafe_code)]

use std::ops::{Deref, DerefMut};

use memmap2::MmapMut;

/// A smaller array is not worth two system calls.
const MAPPED_BYTES_MIN: usize = 64 << 10;

pub(crate) struct MappedArray<T>(Memory<T>);

enum Memory<T> {
    /// `items` points to the initialized part of the map.
    Map { items: *mut [T], _map: MmapMut },
    /// The array is small, or the system has refused a map.
    Heap(Vec<T>),
}

impl<T: Copy> MappedArray<T> {
    pub(crate) fn of(items: impl ExactSizeIterator<Item = T>) -> Self {
        const { assert!(align_of::<T>() <= 4_096) };
        let capacity = items.len();
        let bytes = capacity.checked_mul(size_of::<T>()).filter(|bytes| *bytes >= MAPPED_BYTES_MIN);
        let Some(mut map) = bytes.and_then(|bytes| MmapMut::map_anon(bytes).ok()) else {
            return MappedArray(Memory::Heap(items.collect()));
        };
        let (first, mut len) = (map.as_mut_ptr().cast::<T>(), 0);
        for item in items.take(capacity) {
            // SAFETY: `first` is page-aligned, so it is aligned for `T`. The write is in bounds, because the
            // map holds `capacity` items and `len < capacity`.
            unsafe { first.add(len).write(item) };
            len += 1;
        }
        MappedArray(Memory::Map { items: std::ptr::slice_from_raw_parts_mut(first, len), _map: map })
    }
}

impl<T> Deref for MappedArray<T> {
    type Target = [T];

    fn deref(&self) -> &[T] {
        match &self.0 {
            // SAFETY: these items were written, and `self` owns their private map.
            Memory::Map { items, .. } => unsafe { &**items },
            Memory::Heap(items) => items,
        }
    }
}

impl<T> DerefMut for MappedArray<T> {
    fn deref_mut(&mut self) -> &mut [T] {
        match &mut self.0 {
            // SAFETY: as in `deref`, and `self` is borrowed exclusively.
            Memory::Map { items, .. } => unsafe { &mut **items },
            Memory::Heap(items) => items,
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn an_array_of_any_size_keeps_its_items() {
        for len in [0_u32, 3, 100_001] {
            let mut array = MappedArray::of(0..len);
            assert_eq!(matches!(array.0, Memory::Map { .. }), len > 3);
            array.reverse();
            assert!(array.iter().copied().eq((0..len).rev()));
        }
    }
}
