//! A run: an immutable file with the entries of a range of offsets, sorted by hash and then by offset.
//!
//! ```text
//! head        64 bytes: magic, range of offsets, number of entries, last batch, secret of the hashes,
//!             checksum of the indexed settings, checksum of the head
//! directory   where the entries begin whose hashes have the same first 16 bits: 65,537 numbers of 4 bytes,
//!             or, if that is less, these 16 bits of each entry
//! entries     12 bytes each: offset minus the first one, the other 32 bits of the hash, position of the batch
//! checksums   CRC-32C of each 4 KiB of directory and entries
//! ```
//! All numbers are little-endian. A new file is not synced. If a power loss leaves it incomplete, the checksums detect
//! that, and the caller indexes the records again.

use std::ops::Range;
use std::path::Path;

use crate::base::error::{ErrorKind, Result};
use crate::base::sync::{Arc, AtomicU64, Ordering};
use crate::base::sys::MappedVec;
use crate::base::types::Offset;
use crate::disk::{File, Open, Region, Storage};

use super::Entry;

const MAGIC: [u8; 8] = *b"lskeys01";
pub(super) const HEAD_BYTES: usize = 64;
pub(super) const ENTRY_BYTES: usize = 12;
pub(super) const BLOCK_BYTES: usize = 4096;
pub(super) const BUCKETS: usize = 1 << 16;
const SUM_BYTES: usize = 4;

/// The size of a full directory, which has the index of the first entry of each bucket.
const FULL_DIRECTORY_BYTES: usize = (BUCKETS + 1) * 4;

const PREFIX: &str = "keys-";

/// Returns the offsets that a run covers, according to the name of its file.
pub(crate) fn range_of(name: &str) -> Option<Range<Offset>> {
    let (from, to) = name.strip_prefix(PREFIX)?.split_once('-')?;
    let number = |text: &str| {
        let is_number = text.len() == 20 && text.bytes().all(|byte| byte.is_ascii_digit());
        if is_number { text.parse::<Offset>().ok() } else { None }
    };
    let range = number(from)?..number(to)?;
    if range.is_empty() { None } else { Some(range) }
}

/// Identifies the last batch that was indexed. As long as the log has it, it also has all batches indexed before it.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct LastIndexed {
    pub(crate) base_offset: Offset,
    pub(crate) crc: u32,
}

impl LastIndexed {
    /// Stands for a range of offsets without any batch.
    pub(crate) const NONE: LastIndexed = LastIndexed { base_offset: -1, crc: 0 };
}

/// The header of a run. The offsets of its entries are less than 2^32 above `from`.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct Head {
    pub(crate) from: Offset,
    pub(crate) to: Offset,
    pub(crate) count: u32,
    pub(crate) last: LastIndexed,
    pub(crate) secret: [u8; 16],
    /// A checksum of the settings that determine what is indexed.
    pub(crate) settings: u32,
}

impl Head {
    pub(super) fn encode(&self) -> [u8; HEAD_BYTES] {
        let mut bytes = [0; HEAD_BYTES];
        let mut at = 0;
        let mut put = |field: &[u8]| {
            bytes[at..at + field.len()].copy_from_slice(field);
            at += field.len();
        };
        put(&MAGIC);
        put(&self.from.to_le_bytes());
        put(&self.to.to_le_bytes());
        put(&self.count.to_le_bytes());
        put(&self.last.base_offset.to_le_bytes());
        put(&self.last.crc.to_le_bytes());
        put(&self.secret);
        put(&self.settings.to_le_bytes());
        let sum = crc32c::crc32c(&bytes[..HEAD_BYTES - SUM_BYTES]);
        bytes[HEAD_BYTES - SUM_BYTES..].copy_from_slice(&sum.to_le_bytes());
        bytes
    }

    /// Returns `None` if these bytes are not a valid head.
    pub(crate) fn decode(bytes: &[u8; HEAD_BYTES]) -> Option<Head> {
        let mut rest = bytes.as_slice();
        let magic = take::<8>(&mut rest)?;
        let head = Head {
            from: i64::from_le_bytes(take(&mut rest)?),
            to: i64::from_le_bytes(take(&mut rest)?),
            count: u32::from_le_bytes(take(&mut rest)?),
            last: LastIndexed {
                base_offset: i64::from_le_bytes(take(&mut rest)?),
                crc: u32::from_le_bytes(take(&mut rest)?),
            },
            secret: take(&mut rest)?,
            settings: u32::from_le_bytes(take(&mut rest)?),
        };
        let sum = crc32c::crc32c(&bytes[..HEAD_BYTES - SUM_BYTES]);
        let is_range = 0 <= head.from && head.from < head.to;
        let stored_sum = rest;
        (magic == MAGIC && stored_sum == sum.to_le_bytes() && is_range).then_some(head)
    }

    pub(crate) fn name(&self) -> String {
        format!("{PREFIX}{:020}-{:020}", self.from, self.to)
    }

    /// Returns whether the directory has the start of each bucket. A small run instead stores the 16-bit bucket of each
    /// entry, which takes less space.
    pub(super) fn has_full_directory(&self) -> bool {
        self.count as usize * 2 > FULL_DIRECTORY_BYTES
    }

    pub(super) fn directory_bytes(&self) -> usize {
        if self.has_full_directory() { FULL_DIRECTORY_BYTES } else { self.count as usize * 2 }
    }

    pub(super) fn body_bytes(&self) -> usize {
        self.directory_bytes() + self.count as usize * ENTRY_BYTES
    }

    pub(super) fn file_bytes(&self) -> usize {
        HEAD_BYTES + self.body_bytes() + self.body_bytes().div_ceil(BLOCK_BYTES) * SUM_BYTES
    }
}

#[inline]
fn take<const N: usize>(rest: &mut &[u8]) -> Option<[u8; N]> {
    let (taken, behind) = rest.split_first_chunk::<N>()?;
    *rest = behind;
    Some(*taken)
}

#[derive(Debug)]
enum RunSource {
    /// The whole file, which could not be written.
    Memory(Region),
    /// A block is first read from the file, because a bad one would kill the process in the map.
    Mapped(Region, Arc<dyn File>),
    /// Blocks are read when they are needed, because the file cannot be mapped.
    File(Arc<dyn File>),
}

/// The entries of a range of offsets.
#[derive(Debug)]
pub(crate) struct Run {
    pub(crate) head: Head,
    source: RunSource,
    /// One bit for each block of the region whose checksum is already verified.
    checked: Box<[AtomicU64]>,
}

impl Run {
    /// Opens a file. Only its head and its length are checked. Returns `None` if these are wrong.
    pub(crate) fn open(storage: &dyn Storage, dir: &Path, name: &str) -> Result<Option<Run>> {
        let file = storage.open(&dir.join(name), Open::Read)?;
        let mut bytes = [0; HEAD_BYTES];
        if file.read_at(&mut bytes, 0)? < HEAD_BYTES {
            return Ok(None);
        }
        let len = file.len()?;
        let Some(head) = Head::decode(&bytes) else { return Ok(None) };
        if head.file_bytes() as u64 != len || head.name() != name {
            return Ok(None);
        }
        let region = match file.map(len, len)? {
            Some(map) => {
                // Only published bytes of a map can be read, so publish the whole file.
                map.publish(len);
                Region::map(map, 0..len)
            }
            None => None,
        };
        let source = match region {
            Some(region) => RunSource::Mapped(region, file),
            None => RunSource::File(file),
        };
        Ok(Some(Run::new(head, source)))
    }

    /// Creates a run that exists only in memory. `bytes` are those of a file.
    pub(crate) fn in_memory(head: Head, bytes: Vec<u8>) -> Run {
        Run::new(head, RunSource::Memory(Region::heap(bytes)))
    }

    fn new(head: Head, source: RunSource) -> Run {
        let blocks = match &source {
            RunSource::Memory(_) | RunSource::Mapped(..) => head.body_bytes().div_ceil(BLOCK_BYTES),
            RunSource::File(_) => 0,
        };
        Run { head, source, checked: (0..blocks.div_ceil(64)).map(|_| AtomicU64::new(0)).collect() }
    }

    /// Returns the memory that the run occupies besides mapped files.
    pub(crate) fn memory_bytes(&self) -> usize {
        match &self.source {
            RunSource::Memory(region) => region.len(),
            _ => 0,
        }
    }

    /// Returns the size of the file.
    pub(crate) fn file_bytes(&self) -> u64 {
        self.head.file_bytes() as u64
    }

    /// Returns the indexes of the entries with this hash whose offsets are in `offsets`. They are sorted by offset.
    pub(crate) fn find(&self, hash: u64, offsets: &Range<Offset>) -> Result<Range<usize>> {
        let Head { from, to, .. } = self.head;
        let start = offsets.start.clamp(from, to);
        let end = offsets.end.clamp(from, to);
        if start >= end || self.head.count == 0 {
            return Ok(0..0);
        }
        // The top 16 of the hash's 48 bits select the bucket.
        let bucket = self.bucket((hash >> 32) as usize % BUCKETS)?;
        // A bucket is sorted by one number: the low 32 bits of the hash, followed by 32 bits of the offset relative to
        // `from`. A relative offset that does not fit is capped at 2^32, which sorts after all entries of this hash.
        let sort_key = |offset: Offset| {
            let delta = ((offset - from) as u64).min(1 << 32);
            (u64::from(hash as u32) << 32).saturating_add(delta)
        };
        let begin = self.lower_bound(sort_key(start), bucket.clone())?;
        // Most hashes have few entries, so try a short linear scan before the binary search for the end.
        for next in begin..bucket.end.min(begin + 8) {
            let (next_key, _) = self.read_entry(next)?;
            if next_key >= sort_key(end) {
                return Ok(begin..next);
            }
        }
        Ok(begin..self.lower_bound(sort_key(end), begin..bucket.end)?)
    }

    /// Returns an entry without the first 16 bits of its hash.
    pub(crate) fn entry(&self, index: usize) -> Result<Entry> {
        let (sort_key, position) = self.read_entry(index)?;
        let offset = self.head.from + (sort_key & u64::from(u32::MAX)) as Offset;
        Ok(Entry { hash: sort_key >> 32, offset, position })
    }

    /// Like [`Run::entry`], for a hint. Returns `None` if it would need a read of the file, or is damaged.
    pub(crate) fn peek(&self, index: usize) -> Option<Entry> {
        match self.source {
            RunSource::Memory(_) | RunSource::Mapped(..) => self.entry(index).ok(),
            RunSource::File(_) => None,
        }
    }

    /// Returns the index of the first of `entries` whose sort key is at least `least`, by binary search.
    fn lower_bound(&self, least: u64, entries: Range<usize>) -> Result<usize> {
        let mut low = entries.start;
        let mut high = entries.end;
        while low < high {
            let middle = low + (high - low) / 2;
            if self.read_entry(middle)?.0 < least { low = middle + 1 } else { high = middle }
        }
        Ok(low)
    }

    /// Returns the indexes of the entries in a bucket, which is given by the top 16 bits of their hashes.
    fn bucket(&self, bucket: usize) -> Result<Range<usize>> {
        let mut buffer = Vec::new();
        let count = self.head.count as usize;
        if self.head.has_full_directory() {
            // The directory has the index of the first entry of each bucket, in 4 bytes. The next bucket's is the end.
            let mut bytes = self.body(bucket * 4..bucket * 4 + 8, &mut buffer)?;
            let mut number = || take(&mut bytes).map_or(0, u32::from_le_bytes) as usize;
            let begin = number();
            let end = number();
            return if begin <= end && end <= count { Ok(begin..end) } else { Err(self.damaged()) };
        }
        let begin = self.first_in_bucket(bucket, 0)?;
        Ok(begin..self.first_in_bucket(bucket + 1, begin)?)
    }

    /// For a run without a full directory: returns the index of the first entry from `low` on whose bucket is at least
    /// `bucket`.
    fn first_in_bucket(&self, bucket: usize, mut low: usize) -> Result<usize> {
        // Hashes are uniform, so begin with an interpolation search. That converges slowly next to a key with many
        // entries, so switch to bisection after a few steps.
        const ESTIMATES: usize = 8;
        let count = self.head.count as usize;
        // The expected number of entries in that many buckets.
        let entries_of = |buckets: usize| (buckets as u64 * count as u64 / BUCKETS as u64) as usize;
        let mut high = count;
        let mut estimate = if low == 0 { entries_of(bucket) } else { low };
        let mut buffer = Vec::new();
        let mut steps = 0;
        while low < high {
            let probe =
                if steps < ESTIMATES { estimate.clamp(low, high - 1) } else { low + (high - low) / 2 };
            // The directory has the bucket of each entry, in 2 bytes.
            let mut bytes = self.body(probe * 2..probe * 2 + 2, &mut buffer)?;
            let probed_bucket = usize::from(take(&mut bytes).map_or(0, u16::from_le_bytes));
            if probed_bucket < bucket {
                low = probe + 1;
                estimate = probe + entries_of(bucket - probed_bucket);
            } else {
                high = probe;
                estimate = probe.saturating_sub(entries_of(probed_bucket - bucket));
            }
            steps += 1;
        }
        Ok(low)
    }

    /// Returns the sort key of an entry, and the position of its batch.
    fn read_entry(&self, index: usize) -> Result<(u64, u32)> {
        let at = self.head.directory_bytes() + index * ENTRY_BYTES;
        let mut copy = Vec::new();
        let mut bytes = self.body(at..at + ENTRY_BYTES, &mut copy)?;
        let sort_key = take(&mut bytes).map_or(0, u64::from_le_bytes);
        Ok((sort_key, take(&mut bytes).map_or(0, u32::from_le_bytes)))
    }

    /// Returns the index of the first entry of each bucket, followed by the number of entries.
    pub(super) fn directory(&self) -> Result<MappedVec<u32>> {
        let mut copy = Vec::new();
        let bytes = self.body(0..self.head.directory_bytes(), &mut copy)?;
        if self.head.has_full_directory() {
            let starts = MappedVec::of(bytes.as_chunks().0.iter().map(|start| u32::from_le_bytes(*start)));
            let is_valid =
                starts.is_sorted() && starts.first() == Some(&0) && starts.last() == Some(&self.head.count);
            return if is_valid { Ok(starts) } else { Err(self.damaged()) };
        }
        // The small form has the bucket of each entry. Count the entries of each bucket, and then sum the counts up.
        let mut starts = MappedVec::filled(0, BUCKETS + 1);
        for bucket in bytes.as_chunks().0 {
            starts[usize::from(u16::from_le_bytes(*bucket)) + 1] += 1;
        }
        for bucket in 0..BUCKETS {
            starts[bucket + 1] += starts[bucket];
        }
        Ok(starts)
    }

    /// Copies the bytes of several entries.
    pub(super) fn copy_entries(&self, entries: Range<usize>, into: &mut Vec<u8>) -> Result<()> {
        let at = |index: usize| self.head.directory_bytes() + index * ENTRY_BYTES;
        let mut copy = Vec::new();
        into.clear();
        into.extend_from_slice(self.body(at(entries.start)..at(entries.end), &mut copy)?);
        Ok(())
    }

    /// Verifies the checksums of all blocks.
    pub(crate) fn check(&self) -> Result<()> {
        let mut copy = Vec::new();
        let mut at = 0;
        while at < self.head.body_bytes() {
            let end = (at + 64 * BLOCK_BYTES).min(self.head.body_bytes());
            self.body(at..end, &mut copy)?;
            at = end;
        }
        Ok(())
    }

    /// Returns a byte range of the body (the directory and the entries), after verifying the checksums of its blocks. A
    /// mapped block is verified only once. `copy` is the buffer if the file is not mapped.
    fn body<'b>(&'b self, range: Range<usize>, copy: &'b mut Vec<u8>) -> Result<&'b [u8]> {
        let blocks = range.start / BLOCK_BYTES..range.end.div_ceil(BLOCK_BYTES);
        let bytes = match &self.source {
            RunSource::Memory(region) | RunSource::Mapped(region, _) => {
                self.verify_blocks_once(region, blocks)?;
                region.bytes().get(HEAD_BYTES + range.start..HEAD_BYTES + range.end)
            }
            RunSource::File(file) => {
                let copy_start = blocks.start * BLOCK_BYTES;
                self.read_verified_blocks(file.as_ref(), blocks, copy)?;
                copy.get(range.start - copy_start..range.end - copy_start)
            }
        };
        bytes.ok_or_else(|| self.damaged())
    }

    /// Verifies the checksums of these blocks in `region`, the whole file, except those that were verified before.
    #[inline]
    fn verify_blocks_once(&self, region: &Region, blocks: Range<usize>) -> Result<()> {
        for block in blocks {
            let word = self.checked.get(block / 64);
            let bit = 1 << (block % 64);
            let is_verified = word.is_some_and(|word| word.load(Ordering::Relaxed) & bit != 0);
            if is_verified {
                continue;
            }
            if let RunSource::Mapped(_, file) = &self.source {
                self.read_verified_blocks(file.as_ref(), block..block + 1, &mut Vec::new())?;
            } else {
                let sum = region.bytes().get(self.sum_at(block)..).and_then(<[u8]>::first_chunk);
                self.verify_block(region.bytes().get(self.block(block)), sum)?;
            }
            if let Some(word) = word {
                word.fetch_or(bit, Ordering::Relaxed);
            }
        }
        Ok(())
    }

    /// Replaces the content of `into` by these blocks of the body, read from `file`, and verifies their checksums.
    fn read_verified_blocks(&self, file: &dyn File, blocks: Range<usize>, into: &mut Vec<u8>) -> Result<()> {
        let start = blocks.start * BLOCK_BYTES;
        // The last block of the body can be shorter.
        let end = (blocks.end * BLOCK_BYTES).min(self.head.body_bytes());
        into.resize(end.saturating_sub(start), 0);
        if file.read_at(into, (HEAD_BYTES + start) as u64)? < into.len() {
            return Err(self.damaged());
        }
        let mut sums = vec![0; blocks.len() * SUM_BYTES];
        file.read_at(&mut sums, self.sum_at(blocks.start) as u64)?;
        for (bytes, sum) in into.chunks(BLOCK_BYTES).zip(sums.as_chunks().0) {
            self.verify_block(Some(bytes), Some(sum))?;
        }
        Ok(())
    }

    /// Returns the byte range of a block in the file.
    fn block(&self, block: usize) -> Range<usize> {
        let at = |block: usize| HEAD_BYTES + (block * BLOCK_BYTES).min(self.head.body_bytes());
        at(block)..at(block + 1)
    }

    /// Returns the position of a block's checksum in the file.
    fn sum_at(&self, block: usize) -> usize {
        HEAD_BYTES + self.head.body_bytes() + block * SUM_BYTES
    }

    fn verify_block(&self, block: Option<&[u8]>, sum: Option<&[u8; SUM_BYTES]>) -> Result<()> {
        let is_valid = block.is_some_and(|block| Some(&crc32c::crc32c(block).to_le_bytes()) == sum);
        if is_valid { Ok(()) } else { Err(self.damaged()) }
    }

    #[cold]
    pub(crate) fn damaged(&self) -> crate::base::error::Error {
        let why = "it is a damaged index, which is built again when it is needed".to_owned();
        ErrorKind::BadFile { file: self.head.name().into(), why }.into()
    }
}
