//! Requests the batch of a single record from the device, before it is touched in the map.
//!
//! The first touch of a page that is not in memory makes the system read hundreds of KiB around it. That is right for a
//! scan, and wasted for one record. Everything here is a hint: errors are left to the read that follows.

use std::ops::Range;

use super::read::Table;
use super::{Segment, offset_index};
use crate::storage::Open;
use crate::sync::{AtomicU64, Ordering};
use crate::types::Offset;

const PAGE_BYTES: u64 = 4_096;

/// Between index entries that are closer than this, there can be several batches.
const SMALL_BATCHES_BYTES: u64 = 8 << 10;

/// The default of `batch.size`. So much is requested if the size of a batch is not known.
const BATCH_BYTES: u64 = 16 << 10;

/// For a larger batch, the reading ahead of the system is as good.
const REQUEST_BYTES_MAX: u64 = 1 << 20;

/// A read this close to the one before is taken for a part of a scan.
const NEAR_BYTES: u64 = 64 << 10;

/// The last bytes that this process has written to the active segment are taken to be in memory.
const RECENT_BYTES: u64 = 16 << 20;

/// What was requested of a segment. A request costs a system call, so it is not repeated.
#[derive(Debug, Default)]
pub(super) struct Requests {
    /// A bit for each page in which a request has begun.
    begun: Table<AtomicU64>,
    /// Where the last request has begun, or 0.
    last: AtomicU64,
}

impl Segment {
    /// Prepares a read of the record at this offset.
    pub(crate) fn will_read_offset(&self, offset: Offset) {
        if !self.config.maps {
            return;
        }
        let end = self.visible();
        let around = |offsets: &[u8], _: &[u8]| offset_index::lookup_around(offsets, self.base, offset, end);
        let Ok([before, here, after]) = self.with_index(around) else { return };
        if here == end || here.saturating_sub(before) <= SMALL_BATCHES_BYTES {
            self.request_once(before..after);
        } else if self.request_once(here..after)
            && matches!(self.batch_at(here), Ok(Some(batch)) if batch.header.base_offset > offset)
        {
            self.request(before..here);
        }
    }

    /// Prepares a read of the batch at this position.
    pub(crate) fn will_read_position(&self, position: u64) {
        if self.config.maps
            && self.request_once(position..position + BATCH_BYTES)
            && let Ok(Some(batch)) = self.batch_at(position)
        {
            self.request(position + BATCH_BYTES..position + batch.header.size() as u64);
        }
    }

    /// Returns `false` if the bytes were not requested, because they are probably in memory or part of a scan.
    fn request_once(&self, bytes: Range<u64>) -> bool {
        let is_recent = !self.is_sealed() && self.visible().saturating_sub(bytes.start) <= RECENT_BYTES;
        if is_recent && self.is_written_here(bytes.start) {
            return false;
        }
        let requests = self.requests.get_or_init(Box::default);
        let page = usize::try_from(bytes.start / PAGE_BYTES).unwrap_or(usize::MAX);
        let (Some(word), bit) = (requests.begun.get_or_create(page / 64), 1 << (page % 64)) else {
            return false;
        };
        if word.load(Ordering::Relaxed) & bit != 0 {
            return false;
        }
        word.fetch_or(bit, Ordering::Relaxed);
        let last = requests.last.swap(bytes.start, Ordering::Relaxed);
        let is_alone = last == 0 || last.abs_diff(bytes.start) > NEAR_BYTES;
        if is_alone {
            self.request(bytes);
        }
        is_alone
    }

    fn request(&self, bytes: Range<u64>) {
        let bytes = bytes.start..bytes.end.min(self.visible()).min(bytes.start + REQUEST_BYTES_MAX);
        if !bytes.is_empty()
            && let Ok(file) = self.file(Open::Read)
        {
            file.read_ahead(bytes);
        }
    }
}
