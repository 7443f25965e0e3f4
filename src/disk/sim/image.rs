//! The content of a simulated file, in shared pages. A write copies only the pages that it changes.

use std::hash::{Hash, Hasher};

use crate::base::sync::Arc;

/// The size of a page in bytes. Crashes tear writes at page borders.
pub(super) const PAGE: usize = 4096;

type Page = [u8; PAGE];

/// A sparse file. In its last page, the bytes beyond the length are zero.
#[derive(Clone, Default)]
pub(super) struct Image {
    len: u64,
    pages: Arc<Vec<Option<Arc<Page>>>>,
}

impl Image {
    pub(super) fn len(&self) -> u64 {
        self.len
    }

    /// Reads from `position` and returns the number of bytes read. Holes read as zeros.
    pub(super) fn read(&self, into: &mut [u8], position: u64) -> usize {
        let n = into.len().min(usize::try_from(self.len.saturating_sub(position)).unwrap_or(usize::MAX));
        for (page, position_in_page, range) in spans(position, n) {
            match self.page(page) {
                Some(bytes) => into[range.clone()]
                    .copy_from_slice(&bytes[position_in_page..position_in_page + range.len()]),
                None => into[range].fill(0),
            }
        }
        n
    }

    /// Writes at `position`, extending the file if necessary. Shared pages are copied first.
    pub(super) fn write(&mut self, bytes: &[u8], position: u64) {
        if bytes.is_empty() {
            return;
        }
        self.len = self.len.max(position + bytes.len() as u64);
        let pages = Arc::make_mut(&mut self.pages);
        for (page, position_in_page, range) in spans(position, bytes.len()) {
            let page = page as usize;
            if pages.len() <= page {
                pages.resize(page + 1, None);
            }
            let slot = pages[page].get_or_insert_with(|| Arc::new([0; PAGE]));
            Arc::make_mut(slot)[position_in_page..position_in_page + range.len()]
                .copy_from_slice(&bytes[range]);
        }
    }

    /// Truncates or extends the file. A truncation zeroes the rest of the last page.
    pub(super) fn set_len(&mut self, len: u64) {
        if len < self.len {
            let pages = Arc::make_mut(&mut self.pages);
            pages.truncate(usize::try_from(len.div_ceil(PAGE as u64)).unwrap_or(usize::MAX));
            let last = (len / PAGE as u64) as usize;
            let position_in_page = (len % PAGE as u64) as usize;
            if let Some(Some(page)) = pages.get_mut(last) {
                Arc::make_mut(page)[position_in_page..].fill(0);
            }
        }
        self.len = len;
    }

    /// Replaces the content of one page by that of `from`. The length does not change.
    pub(super) fn take_page(&mut self, page: u64, from: &Image) {
        let mut bytes = from.page(page).map_or([0; PAGE], |page| **page);
        let start = page * PAGE as u64;
        let valid_bytes = self.len.saturating_sub(start).min(PAGE as u64) as usize;
        bytes[valid_bytes..].fill(0);
        self.write(&bytes[..valid_bytes], start);
    }

    pub(super) fn to_vec(&self) -> Vec<u8> {
        let mut bytes = vec![0; self.len as usize];
        self.read(&mut bytes, 0);
        bytes
    }

    /// Hashes the differences from `base`. For the same `base`, equal hashes mean equal bytes.
    pub(super) fn hash_changes(&self, base: &Image, hasher: &mut impl Hasher) {
        self.len.hash(hasher);
        for i in 0..self.pages.len().max(base.pages.len()) as u64 {
            let own_page = self.page(i);
            let base_page = base.page(i);
            let same = match (own_page, base_page) {
                (Some(a), Some(b)) => Arc::ptr_eq(a, b) || a == b,
                (Some(page), None) | (None, Some(page)) => **page == [0; PAGE],
                (None, None) => true,
            };
            if !same {
                i.hash(hasher);
                own_page.map_or(&[0; PAGE], |page| &**page).hash(hasher);
            }
        }
    }

    fn page(&self, page: u64) -> Option<&Arc<Page>> {
        self.pages.get(usize::try_from(page).ok()?)?.as_ref()
    }
}

/// Splits `len` bytes at `position` at page borders. Each item has the number of the page, the position in that page,
/// and the matching range of the caller's buffer.
fn spans(position: u64, len: usize) -> impl Iterator<Item = (u64, usize, std::ops::Range<usize>)> {
    let mut bytes_done = 0;
    std::iter::from_fn(move || {
        if bytes_done == len {
            return None;
        }
        let position = position + bytes_done as u64;
        let position_in_page = (position % PAGE as u64) as usize;
        let span_len = (PAGE - position_in_page).min(len - bytes_done);
        bytes_done += span_len;
        Some((position / PAGE as u64, position_in_page, bytes_done - span_len..bytes_done))
    })
}
