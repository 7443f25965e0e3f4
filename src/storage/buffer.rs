//! A large buffer whose memory goes back to the operating system when it is dropped.
//!
//! It is for work that needs much memory for a short time: compactions, and the rounds of archives. An allocator would
//! keep the freed memory for each thread that has done such work. That of glibc would also keep more for all other
//! threads, because it adapts its limits to the largest block.

use std::alloc::{Layout, handle_alloc_error};
use std::ops::{Deref, DerefMut};
use std::sync::LazyLock;

use memmap2::MmapMut;

use crate::limits::ARCHIVE_OBJECT_BYTES;

#[derive(Debug, Default)]
pub(crate) struct Buffer {
    /// Only the pages that were written take memory.
    map: Option<MmapMut>,
    len: usize,
}

impl Buffer {
    /// Returns the initial capacity of a growing buffer, up to which an archive fills its objects. It is smaller
    /// under a memory limit, and does not change while the process runs.
    pub(crate) fn usual_bytes() -> usize {
        static BYTES: LazyLock<usize> =
            LazyLock::new(|| ARCHIVE_OBJECT_BYTES.min(crate::sys::memory_share(64)));
        *BYTES
    }

    /// Returns `None` if the system refuses the memory.
    pub(crate) fn try_zeroed(len: usize) -> Option<Buffer> {
        Some(Buffer { map: Some(MmapMut::map_anon(len).ok()?), len })
    }

    pub(crate) fn zeroed(len: usize) -> Buffer {
        Buffer { map: Some(map(len)), len }
    }

    pub(crate) fn copy_of(bytes: &[u8]) -> Buffer {
        let mut buffer = Buffer::zeroed(bytes.len());
        buffer.copy_from_slice(bytes);
        buffer
    }

    /// Adds this many bytes, and returns them for the caller to fill.
    pub(crate) fn grow(&mut self, added: usize) -> &mut [u8] {
        let at = self.len;
        let len = self.len + added;
        if len > self.map.as_ref().map_or(0, |map| map.len()) {
            let mut larger = map(len.max(2 * at).max(Buffer::usual_bytes()));
            larger.split_at_mut(at).0.copy_from_slice(self);
            self.map = Some(larger);
        }
        self.len = len;
        self.split_at_mut(at).1
    }

    pub(crate) fn extend_from_slice(&mut self, bytes: &[u8]) {
        self.grow(bytes.len()).copy_from_slice(bytes);
    }

    pub(crate) fn clear(&mut self) {
        self.len = 0;
    }
}

/// Without memory, this ends the process as a `Vec` does.
fn map(len: usize) -> MmapMut {
    MmapMut::map_anon(len)
        .unwrap_or_else(|_| handle_alloc_error(Layout::array::<u8>(len).unwrap_or(Layout::new::<u8>())))
}

impl Deref for Buffer {
    type Target = [u8];

    fn deref(&self) -> &[u8] {
        self.map.as_ref().map_or(&[], |map| map.split_at(self.len).0)
    }
}

impl DerefMut for Buffer {
    fn deref_mut(&mut self) -> &mut [u8] {
        self.map.as_mut().map_or(&mut [], |map| map.split_at_mut(self.len).0)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_buffer_has_the_same_bytes_as_a_vector() {
        let mut buffer = Buffer::default();
        let mut vector = Vec::new();
        for (byte, len) in (1..).zip([0, 3, ARCHIVE_OBJECT_BYTES - 3, 1, 2 * ARCHIVE_OBJECT_BYTES]) {
            buffer.extend_from_slice(&vec![byte; len]);
            vector.extend_from_slice(&vec![byte; len]);
            assert!(*buffer == *vector && *Buffer::copy_of(&buffer) == *vector);
        }
        buffer.clear();
        buffer.grow(2).fill(9);
        assert_eq!(*buffer, [9, 9]);
    }
}
