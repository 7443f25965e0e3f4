//! Read-ahead for point reads: requests the batch of a single record from the device before it is accessed through the
//! map.
//!
//! A page fault makes the system read hundreds of KiB around the page. That is right for a scan, and wasted for one
//! record. Everything here is a hint: errors are left to the read that follows.

use std::ops::Range;

use super::table::Table;
use super::{Segment, offset_index};
use crate::base::limits::PAGE_BYTES;
use crate::base::sync::{AtomicU64, Ordering};
use crate::base::types::Offset;
use crate::disk::Open;

/// If two index entries are closer than this, several batches can lie between them.
const SMALL_BATCHES_BYTES: u64 = 8 << 10;

/// The default of `batch.size`. This many bytes are requested if the size of a batch is not known.
const BATCH_BYTES: u64 = 16 << 10;

/// The largest request. For a larger batch, the system's own read-ahead is as good.
const REQUEST_BYTES_MAX: u64 = 1 << 20;

/// A read this close to the previous one is assumed to be part of a scan.
const NEAR_BYTES: u64 = 64 << 10;

/// This many of the last bytes that this process has written to the active segment are assumed to be in the page cache.
const RECENT_BYTES: u64 = 16 << 20;

/// The read-ahead requests that were made for a segment. A request costs a system call, so it is not repeated.
#[derive(Debug, Default)]
pub(super) struct Requests {
    /// A bit for each page in which a request has started.
    begun: Table<AtomicU64>,
    /// The start of the last request, or 0.
    last: AtomicU64,
}

impl Segment {
    /// Asks the operating system to read ahead the bytes that a read of the record at `offset` will need.
    pub(crate) fn will_read_offset(&self, offset: Offset) {
        if !self.config.maps {
            return;
        }
        let end = self.visible();
        let around = |offsets: &[u8], _: &[u8]| offset_index::lookup_around(offsets, self.base, offset, end);
        let Ok([before, here, after]) = self.with_index(around) else { return };
        // If batches are small, the record can be anywhere between the neighbouring index entries. If they are large,
        // it is usually in the batch at `here`, and only otherwise in an unindexed batch before it.
        let are_batches_small = here.saturating_sub(before) <= SMALL_BATCHES_BYTES;
        if here == end || are_batches_small {
            self.request_once(before..after);
            return;
        }
        let is_requested = self.request_once(here..after);
        if !is_requested {
            return;
        }
        let is_in_earlier_batch =
            matches!(self.batch_at(here), Ok(Some(batch)) if batch.header.base_offset > offset);
        if is_in_earlier_batch {
            // `request_once` has already found that this read needs read-ahead, so this request is unconditional.
            self.request(before..here);
        }
    }

    /// Requests the batch at `position`: first a default size, then the rest once its header gives the length.
    pub(crate) fn will_read_position(&self, position: u64) {
        if self.config.maps
            && self.request_once(position..position + BATCH_BYTES)
            && let Ok(Some(batch)) = self.batch_at(position)
        {
            self.request(position + BATCH_BYTES..position + batch.header.size() as u64);
        }
    }

    /// Requests read-ahead of `bytes` and returns true, unless they are probably in the page cache (recently written,
    /// or requested before) or the read seems to be part of a scan.
    fn request_once(&self, bytes: Range<u64>) -> bool {
        let is_recent = !self.is_sealed() && self.visible().saturating_sub(bytes.start) <= RECENT_BYTES;
        if is_recent && self.is_written_here(bytes.start) {
            return false;
        }
        let requests = self.requests.get_or_init(Box::default);
        // Test and set the bit of the page in which the request starts.
        let page = usize::try_from(bytes.start / PAGE_BYTES).unwrap_or(usize::MAX);
        let Some(word) = requests.begun.get_or_create(page / 64) else { return false };
        let bit = 1 << (page % 64);
        let was_requested = word.load(Ordering::Relaxed) & bit != 0;
        if was_requested {
            return false;
        }
        word.fetch_or(bit, Ordering::Relaxed);
        // A scan is left to the system's own read-ahead.
        let previous_start = requests.last.swap(bytes.start, Ordering::Relaxed);
        let is_random_read = previous_start == 0 || previous_start.abs_diff(bytes.start) > NEAR_BYTES;
        if is_random_read {
            self.request(bytes);
        }
        is_random_read
    }

    /// Asks the system to read `bytes`, limited to the visible end and to [`REQUEST_BYTES_MAX`].
    fn request(&self, bytes: Range<u64>) {
        let bytes = bytes.start..bytes.end.min(self.visible()).min(bytes.start + REQUEST_BYTES_MAX);
        if !bytes.is_empty()
            && let Ok(file) = self.file(Open::Read)
        {
            file.read_ahead(bytes);
        }
    }
}
