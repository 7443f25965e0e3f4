//! Reads the batches of a closed segment once, in chunks, and verifies and decompresses each.
//!
//! Invariants:
//! - Each returned batch has passed all checks of a regular read: checksum, offsets, digest and records.
//! - Memory is limited to one chunk or one batch, and one decompressed batch.

use std::borrow::Cow;
use std::ops::Range;

use crate::base::error::{Error, ErrorKind, Result};
use crate::base::limits::BATCH_HEADER_BYTES;
use crate::base::sys::MappedVec;
use crate::base::types::Offset;
use crate::disk::{Open, ReadOnce, Region};
use crate::format::record::{
    BatchHeader, Compression, Invalid, check_records, decompress, unpack, verify_crc,
};
use crate::format::segment::{END_IS_MISSING, Fault, Segment};
use crate::log::read::end_of_damage;

/// How many bytes are read at once.
const CHUNK_BYTES: u64 = 1 << 20;

/// A batch as it is stored, and its decompressed records.
#[derive(Debug)]
pub(super) struct Batch<'s> {
    pub(super) header: BatchHeader,
    pub(super) bytes: &'s [u8],
    pub(super) section: Cow<'s, [u8]>,
}

/// Reads the batches of a segment one after the other.
pub(super) struct BatchReader<'s> {
    segment: &'s Segment,
    next_base: Offset,
    position: u64,
    expected: Offset,
    /// The current chunk, or `None` if it is in `copy`.
    region: Option<Region>,
    copy: MappedVec<u8>,
    /// The position of the chunk in the segment.
    chunk_at: u64,
    /// `None` if there is nothing to read.
    read_once: Option<ReadOnce<'s>>,
}

impl<'s> BatchReader<'s> {
    /// Starts with the batch that contains `from`, or the first one after it.
    pub(super) fn open(segment: &'s Segment, next_base: Offset, from: Offset) -> Result<BatchReader<'s>> {
        // If no batch reaches `from`, start at the end.
        let (position, expected) = if from <= segment.base() {
            (0, segment.base())
        } else {
            match segment.find(from) {
                Ok(Some(batch)) => (batch.position, batch.header.base_offset),
                Ok(None) => (segment.visible(), next_base),
                Err(fault) => return Err(damage(segment, from..next_base, fault)),
            }
        };
        let file = if position < segment.visible() { Some(segment.file(Open::Read)?) } else { None };
        // Tracks this one sequential read of the file, and knows whether the file was in the page cache.
        let read_once = file.map(|file| ReadOnce::begin(file.as_ref(), position..segment.visible()));
        Ok(BatchReader {
            segment,
            next_base,
            position,
            expected,
            region: None,
            copy: MappedVec::new(),
            chunk_at: position,
            read_once,
        })
    }

    pub(super) fn position(&self) -> u64 {
        self.position
    }

    /// Returns the next batch, or `None` after the last one.
    pub(super) fn next(&mut self) -> Result<Option<Batch<'_>>> {
        let segment = self.segment;
        let position = self.position;
        let end = segment.visible();
        if position >= end {
            // Report a truncated segment: after compaction its missing records would be indistinguishable from removed
            // ones.
            if segment.lacks_end(self.expected, self.next_base) {
                return Err(corrupt(segment, position, self.expected..self.next_base, END_IS_MISSING));
            }
            return Ok(None);
        }
        let offsets = self.expected..self.next_base;
        let corrupt_here = |why| corrupt(segment, position, offsets.clone(), why);
        let header = BatchHeader::parse(self.bytes(BATCH_HEADER_BYTES as u64)?).map_err(corrupt_here)?;
        let size = header.size();
        if size as u64 > end - position {
            let have = usize::try_from(end - position).unwrap_or(usize::MAX);
            return Err(corrupt_here(Invalid::Short { have, need: size }));
        }
        let expected = self.expected;
        let next_base = self.next_base;
        let damage_here = |fault| damage(segment, expected..next_base, fault);
        segment.confirm_length(position, &header).map_err(damage_here)?;
        let bytes = self.bytes(size as u64)?;
        check(segment, position, bytes, expected, next_base).map_err(damage_here)?;
        self.position += size as u64;
        self.expected = header.next_offset();
        // The same bytes are borrowed again, because the first borrow had to end before `self` was updated.
        let bytes = self.slice(position, size);
        let (header, section) = unpacked(bytes).map_err(corrupt_here)?;
        Ok(Some(Batch { header, bytes, section }))
    }

    /// Returns `len` bytes at the current position, or fewer at the end of the segment.
    fn bytes(&mut self, len: u64) -> Result<&[u8]> {
        let left = self.segment.visible() - self.position;
        let len = len.min(left);
        let chunk_end = self.chunk_at + self.chunk().len() as u64;
        if self.position + len > chunk_end {
            self.read_chunk(len.max(CHUNK_BYTES).min(left))?;
        }
        Ok(self.slice(self.position, usize::try_from(len).unwrap_or(usize::MAX)))
    }

    /// Reads the chunk of `len` bytes at the current position.
    fn read_chunk(&mut self, len: u64) -> Result<()> {
        // Cleared first, so that the chunk is empty after an error.
        let mut copy = std::mem::replace(&mut self.copy, MappedVec::new());
        self.region = None;
        self.chunk_at = self.position;
        match self.read_once.as_mut().filter(|read_once| read_once.is_cold()) {
            // The file was not in the page cache. Read into a copy, because pages that are read through the map cannot
            // be evicted afterwards.
            Some(read_once) => {
                // Evict the pages before this position that this reader has brought into the page cache.
                read_once.reach(self.position);
                copy.resize(usize::try_from(len).unwrap_or(usize::MAX), 0);
                let read = self.segment.file(Open::Read)?.read_at(&mut copy, self.position)?;
                copy.truncate(read);
                self.copy = copy;
            }
            None => self.region = Some(self.segment.read(self.position, len)?),
        }
        Ok(())
    }

    fn chunk(&self) -> &[u8] {
        self.region.as_ref().map_or(&self.copy, Region::bytes)
    }

    /// Returns bytes at `position` that were already read.
    fn slice(&self, position: u64, len: usize) -> &[u8] {
        let at = usize::try_from(position - self.chunk_at).unwrap_or(usize::MAX);
        let rest = self.chunk().get(at..).unwrap_or_default();
        rest.get(..len).unwrap_or(rest)
    }
}

/// Checks everything about a batch except its records.
fn check(
    segment: &Segment,
    position: u64,
    bytes: &[u8],
    expected: Offset,
    next_base: Offset,
) -> Result<(), Fault> {
    let fault = |why| Fault::Bytes { position, why };
    let wrong = |why| Err(fault(Invalid::Field { name: "base offset", why }));
    let header = BatchHeader::parse(bytes).map_err(fault)?;
    verify_crc(bytes, &header).map_err(fault)?;
    // The CRC does not cover the base offset. So a compacted segment has a file with checksums of its batch headers,
    // the digest, with which the batch is compared.
    segment.check_digest(position, bytes)?;
    if header.last_offset() >= next_base {
        return wrong("it belongs to the next segment");
    }
    // The header of a wrapper (old message formats) has only its last offset. Unpacking checks the others.
    let first_offset = if header.is_legacy() { header.last_offset() } else { header.base_offset };
    if first_offset < expected {
        return wrong("it is smaller than that of the previous batch");
    }
    if segment.is_contiguous() && first_offset != expected {
        return wrong("it does not follow the previous batch");
    }
    Ok(())
}

/// Decompresses a batch, converts it if it has an old format, and validates its records.
fn unpacked(bytes: &[u8]) -> Result<(BatchHeader, Cow<'_, [u8]>), Invalid> {
    let header = BatchHeader::parse(bytes)?;
    let (header, section) = if header.is_legacy() {
        let (header, section) = unpack(&header, bytes)?;
        (header, Cow::Owned(section))
    } else if header.compression() == Compression::None {
        (header, Cow::Borrowed(bytes.get(BATCH_HEADER_BYTES..).unwrap_or_default()))
    } else {
        let section = decompress(&header, bytes)?;
        (header, Cow::Owned(section))
    };
    check_records(&header, &section)?;
    Ok((header, section))
}

#[cold]
pub(super) fn damage(segment: &Segment, offsets: Range<Offset>, fault: Fault) -> Error {
    match fault {
        Fault::Disk(error) => error,
        Fault::Bytes { position, why } => corrupt(segment, position, offsets, why),
    }
}

/// Builds the error for invalid bytes somewhere in `offsets`. Like that of a read, it names only the unreadable ones.
#[cold]
fn corrupt(segment: &Segment, position: u64, offsets: Range<Offset>, why: Invalid) -> Error {
    let file = segment.path();
    match why {
        Invalid::CodecMissing(codec) => ErrorKind::CodecMissing { codec },
        Invalid::TooLarge { needed, limit } => ErrorKind::UnpackedTooLarge { file, position, needed, limit },
        why => {
            let from = offsets.start;
            let resume_at = match end_of_damage(segment, position, offsets) {
                Ok(resume_at) => resume_at,
                Err(error) => return error,
            };
            ErrorKind::Corrupt { file, position, offsets: from..resume_at, resume_at, why: why.to_string() }
        }
    }
    .into()
}
