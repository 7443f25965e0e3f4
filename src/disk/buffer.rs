//! A large buffer whose memory goes back to the operating system when it is dropped.
//!
//! It is for work that needs much memory for a short time: compactions, and the rounds of archives. An allocator would
//! keep the freed memory in the arena of each thread that has done such work. The allocator of glibc would also keep
//! more for all other threads, because it adapts its thresholds to the largest freed block.

use std::ops::{Deref, DerefMut};
use std::sync::LazyLock;

use crate::base::limits::ARCHIVE_OBJECT_BYTES;
use crate::base::sys::MappedVec;

#[derive(Debug, Default)]
pub(crate) struct Buffer(MappedVec<u8>);

impl Buffer {
    /// Returns the initial capacity of a growing buffer, up to which an archive fills its objects. It is smaller
    /// under a memory limit, and does not change while the process runs.
    pub(crate) fn usual_bytes() -> usize {
        static BYTES: LazyLock<usize> =
            LazyLock::new(|| ARCHIVE_OBJECT_BYTES.min(crate::base::sys::memory_share(64)));
        *BYTES
    }

    /// Returns `None` if the system refuses the memory.
    pub(crate) fn try_zeroed(len: usize) -> Option<Buffer> {
        MappedVec::try_zeroed(len).map(Buffer)
    }

    pub(crate) fn zeroed(len: usize) -> Buffer {
        Buffer::try_zeroed(len).unwrap_or_else(|| Buffer(MappedVec::filled(0, len)))
    }

    pub(crate) fn copy_of(bytes: &[u8]) -> Buffer {
        let mut buffer = Buffer::zeroed(bytes.len());
        buffer.copy_from_slice(bytes);
        buffer
    }

    /// Adds this many bytes, and returns them for the caller to fill.
    pub(crate) fn grow(&mut self, added: usize) -> &mut [u8] {
        let len = self.len() + added;
        if len > self.0.capacity() {
            self.0.make_room(len.max(Buffer::usual_bytes()));
        }
        self.0.grow(added)
    }

    pub(crate) fn extend_from_slice(&mut self, bytes: &[u8]) {
        self.grow(bytes.len()).copy_from_slice(bytes);
    }

    pub(crate) fn clear(&mut self) {
        self.0.truncate(0);
    }
}

impl Deref for Buffer {
    type Target = [u8];

    fn deref(&self) -> &[u8] {
        &self.0
    }
}

impl DerefMut for Buffer {
    fn deref_mut(&mut self) -> &mut [u8] {
        &mut self.0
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
