//! Replaces the encrypted records of a read by decrypted copies.

use std::ops::Range;

use super::{Backing, BatchSlice, Records};
use crate::base::error::Result;
use crate::base::sync::Arc;
use crate::base::types::Offset;
use crate::disk::Region;
use crate::format::cipher::{Decryption, LogCipher};

/// Small batches share a buffer of up to this size. A record that the program keeps holds its whole buffer.
const SHARED_BYTES_MAX: usize = 1_536;

/// The records that a read decrypts.
pub(in crate::log) struct Wanted {
    pub(in crate::log) offsets: Range<Offset>,
    /// The read ends at this size, which compressed content can reach earlier than the stored batches did.
    pub(in crate::log) max_bytes: usize,
    pub(in crate::log) counts_unpacked: bool,
}

impl Records {
    /// Decrypts the wanted records, and drops the later ones. The result ends before a record that cannot be decrypted,
    /// so the next read returns its error.
    pub(in crate::log) fn decrypted(mut self, cipher: &LogCipher, wanted: &Wanted) -> Result<Records> {
        let wanted_parts = self.parts.partition_point(|part| part.header.base_offset < wanted.offsets.end);
        self.parts.truncate(wanted_parts);
        self.next = self.next.map(|next| next.min(wanted.offsets.end));
        self.len = 0;
        if self.parts.iter().all(|part| part.visible_len() == 0) {
            return Ok(self);
        }
        self.bytes = 0;
        let mut decryption = cipher.decryption()?;
        let mut first = 0;
        while first < self.parts.len() {
            first = self.decrypt_into_one_buffer(first, &mut decryption, wanted)?;
        }
        Ok(self)
    }

    /// Decrypts the parts from the index `first` on, as far as they fit into a buffer. Returns the index after them.
    fn decrypt_into_one_buffer(
        &mut self,
        first: usize,
        decryption: &mut Decryption<'_>,
        wanted: &Wanted,
    ) -> Result<usize> {
        let mut end = first;
        let mut stored_bytes = 0;
        while let Some(part) = self.parts.get(end)
            && (end == first || stored_bytes + part.bytes().len() <= SHARED_BYTES_MAX)
        {
            // Of a part that is cut, perhaps only one record is needed.
            if part.next() <= wanted.offsets.end {
                stored_bytes += part.bytes().len();
            }
            end += 1;
        }
        decryption.reserve(end - first, stored_bytes);
        for index in first..end {
            let part = &mut self.parts[index];
            let stored_next = part.next();
            let first_offset = part.header.base_offset.max(wanted.offsets.start);
            if let Err(error) = part.decrypt(decryption, wanted.offsets.end)
                && index == 0
                && part.next() <= first_offset
            {
                return Err(error);
            }
            self.len += part.visible_len();
            self.bytes += part.counted_bytes(wanted.counts_unpacked);
            if part.next() < stored_next || (self.len > 0 && self.bytes >= wanted.max_bytes) {
                self.next = Some(part.next());
                self.parts.truncate(index + 1);
                break;
            }
        }
        let end = end.min(self.parts.len());
        let (buffer, keys) = decryption.take();
        let source = self.parts[first].source();
        let backing = Backing::new(source, Region::pinned(buffer, &source.pins), Some(Box::new(keys)));
        for part in self.parts[first..end].iter_mut().filter(|part| !part.header.is_control()) {
            part.backing = Arc::clone(&backing);
        }
        Ok(end)
    }
}

impl BatchSlice {
    /// Adds the records before the offset `end` to the buffer of `decryption`, and refers to their place there. The
    /// caller must make that buffer the backing. After an error, the slice ends at the record that has failed.
    fn decrypt(&mut self, decryption: &mut Decryption<'_>, end: Offset) -> Result<()> {
        if self.header.is_control() {
            return Ok(());
        }
        let start = decryption.bytes();
        let mut next = self.next().min(end);
        let mut count = 0;
        let mut result = Ok(());
        for record in self.iter().take_while(|record| record.offset() < end) {
            result = decryption.add(&record.raw, record.offset(), record.timestamp_ms(), start);
            if result.is_err() {
                next = record.offset();
                break;
            }
            count += 1;
        }
        self.section_at = start as u32;
        self.section_len = (decryption.bytes() - start) as u32;
        self.start = 0;
        self.len = count;
        self.next_delta = (next - self.header.base_offset) as u32;
        result
    }
}
