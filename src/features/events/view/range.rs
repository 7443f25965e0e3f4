//! Reading the rows of a view in the order of their keys.

use std::fmt;
use std::ops::{Bound, RangeBounds};

use super::codecs::{AsKey, Codecs};
use super::page::{Page, PageLimit};
use super::{Removals, View};
use crate::Result;
use crate::base::sync::Arc;
use crate::features::codec::Prefix;
use crate::features::state::KeyRange;

/// How much an iterator reads at once.
const ITERATOR_PAGE: PageLimit = PageLimit { rows: 256, bytes: 256 * 1024 };

/// Where a page begins: the last key of the page before it, or an `Option` of that key.
pub trait PageCursor<K> {
    /// Calls `work` with the key, if there is one.
    fn with_last<R>(&self, work: impl FnOnce(&K) -> R) -> Option<R>;
}

impl<K> PageCursor<K> for K {
    fn with_last<R>(&self, work: impl FnOnce(&K) -> R) -> Option<R> {
        Some(work(self))
    }
}

impl<K> PageCursor<K> for &K {
    fn with_last<R>(&self, work: impl FnOnce(&K) -> R) -> Option<R> {
        Some(work(self))
    }
}

impl<K> PageCursor<K> for Option<K> {
    fn with_last<R>(&self, work: impl FnOnce(&K) -> R) -> Option<R> {
        self.as_ref().map(work)
    }
}

impl PageCursor<String> for &str {
    fn with_last<R>(&self, work: impl FnOnce(&String) -> R) -> Option<R> {
        Some(self.with_key(work))
    }
}

/// Some rows of a view, in the order of their keys. [`RowRange::take`] reads a page of them, and a `for` loop reads
/// all.
#[must_use = "nothing is read until take is called, or the rows are iterated"]
pub struct RowRange<K, V> {
    view: View,
    codecs: Arc<Codecs<K, V>>,
    /// An error if a key could not be encoded.
    keys: Result<EncodedRange>,
}

/// The encoded keys of a range.
#[derive(Debug, Default)]
struct EncodedRange {
    from: Vec<u8>,
    /// The first key after the range.
    to: Option<Vec<u8>>,
    cursor: Option<Vec<u8>>,
    is_backward: bool,
}

/// Returns the smallest key that is greater than `key`.
fn successor(mut key: Vec<u8>) -> Vec<u8> {
    key.push(0);
    key
}

/// Returns the smallest key that is greater than all keys with this prefix, or `None` if there is no such key.
fn end_of_prefix(prefix: &[u8]) -> Option<Vec<u8>> {
    let last = prefix.iter().rposition(|byte| *byte != 0xff)?;
    Some([&prefix[..last], &[prefix[last] + 1]].concat())
}

impl EncodedRange {
    /// Encodes the bounds of `keys` as a half-open range of bytes.
    fn within<K: 'static, V: 'static, Q: AsKey<K>>(
        codecs: &Codecs<K, V>,
        keys: &impl RangeBounds<Q>,
    ) -> Result<EncodedRange> {
        let from = match keys.start_bound() {
            Bound::Included(key) => codecs.key_to_vec(key)?,
            Bound::Excluded(key) => successor(codecs.key_to_vec(key)?),
            Bound::Unbounded => Vec::new(),
        };
        let to = match keys.end_bound() {
            Bound::Included(key) => Some(successor(codecs.key_to_vec(key)?)),
            Bound::Excluded(key) => Some(codecs.key_to_vec(key)?),
            Bound::Unbounded => None,
        };
        Ok(EncodedRange { from, to, ..EncodedRange::default() })
    }

    /// Narrows the range to the keys after the cursor, in the direction of reading, and returns it.
    fn narrow_to_cursor(&mut self) -> KeyRange<'_> {
        match self.cursor.take() {
            Some(last) if self.is_backward => self.to = self.to.take().into_iter().chain([last]).min(),
            Some(last) => self.from = successor(last).max(std::mem::take(&mut self.from)),
            None => {}
        }
        KeyRange { from: &self.from, to: self.to.as_deref(), is_backward: self.is_backward }
    }
}

impl<K: 'static, V: 'static> RowRange<K, V> {
    pub(super) fn all(view: &View, codecs: &Arc<Codecs<K, V>>) -> Self {
        RowRange { view: view.clone(), codecs: Arc::clone(codecs), keys: Ok(EncodedRange::default()) }
    }

    pub(super) fn with_prefix(mut self, prefix: &impl Prefix<K>) -> Self {
        let from = self.codecs.encode_prefix(prefix);
        self.keys =
            from.map(|from| EncodedRange { to: end_of_prefix(&from), from, ..EncodedRange::default() });
        self
    }

    pub(super) fn within<Q: AsKey<K>>(mut self, keys: &impl RangeBounds<Q>) -> Self {
        self.keys = EncodedRange::within(&self.codecs, keys);
        self
    }

    /// Begins after this key, in the direction in which the rows are read. The key need not exist any more. With `None`
    /// the page is the first one.
    pub fn after(mut self, cursor: impl PageCursor<K>) -> Self {
        let cursor = cursor.with_last(|key| self.codecs.key_to_vec(&key)).transpose();
        // An error is kept until the rows are read.
        self.keys = self.keys.and_then(|keys| Ok(EncodedRange { cursor: cursor?, ..keys }));
        self
    }

    /// Reverses the direction, so that the greatest key comes first.
    pub fn rev(mut self) -> Self {
        self.keys = self.keys.map(|keys| EncodedRange { is_backward: !keys.is_backward, ..keys });
        self
    }

    /// Returns the first `count` rows, or all if there are fewer. They are the rows of one moment, after all events
    /// that were committed before this call.
    ///
    /// # Errors
    /// Returns the errors of [`View::all`], [`ErrorKind::UndecodableRow`](crate::ErrorKind::UndecodableRow), and
    /// [`ErrorKind::Unencodable`](crate::ErrorKind::Unencodable) for a key of the range.
    pub fn take(mut self, count: usize) -> Result<Vec<(K, V)>> {
        let page = self.next_page(PageLimit::rows(count))?;
        page.iter().map(|(key, value)| self.decode(key, value)).collect()
    }

    fn next_page(&mut self, limit: PageLimit) -> Result<Page> {
        let keys = self.keys.as_mut().map_err(|error| error.clone())?;
        self.view.page(keys.narrow_to_cursor(), limit)
    }

    fn decode(&self, key: &[u8], value: &[u8]) -> Result<(K, V)> {
        Ok((self.codecs.decode_key(key)?, self.codecs.decode_value(key, value)?))
    }
}

impl<K, V> fmt::Debug for RowRange<K, V> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("RowRange").field("view", &self.view).field("keys", &self.keys).finish()
    }
}

impl<K: 'static, V: 'static> IntoIterator for RowRange<K, V> {
    type Item = Result<(K, V)>;
    type IntoIter = RowIter<K, V>;

    fn into_iter(self) -> RowIter<K, V> {
        RowIter { range: Some(self), page: Page::default(), returned: 0, removals: None }
    }
}

/// An iterator over the rows of a [`RowRange`]. It ends after an error.
///
/// It reads one page after the other, so the rows need not fit into memory. Later pages include newer events. After an
/// erasure, or after a subject was forgotten, it reads the rest of its page again.
pub struct RowIter<K, V> {
    /// The range of the current page and all later rows. `None` when the iteration has ended.
    range: Option<RowRange<K, V>>,
    page: Page,
    /// How many rows of the page were returned.
    returned: usize,
    /// The counters of removals before the page was read. `None` before the first page.
    removals: Option<Removals>,
}

impl<K: 'static, V: 'static> RowIter<K, V> {
    /// Returns the next row. Rows are read in pages. A new page, which begins after the last returned key, is read when
    /// the current page is used up, or when its remaining rows may have been erased since it was read.
    fn next_row(&mut self) -> Result<Option<(K, V)>> {
        let Some(range) = &mut self.range else { return Ok(None) };
        // These counters change with each erasure, compaction and deletion of an encryption key. There are none at
        // first, so the first call reads a page.
        let removals = Some(range.view.removals()?);
        let is_used_up = self.returned == self.page.len() && self.page.reaches(ITERATOR_PAGE);
        if is_used_up || removals != self.removals {
            let last_returned = self.returned.checked_sub(1).and_then(|index| self.page.get(index));
            // If a bound of the range could not be encoded, `next_page` returns the error.
            if let (Some((key, _)), Ok(keys)) = (last_returned, &mut range.keys) {
                keys.cursor = Some(key.to_owned());
            }
            self.page = range.next_page(ITERATOR_PAGE)?;
            self.returned = 0;
            self.removals = removals;
        }
        let Some((key, value)) = self.page.get(self.returned) else { return Ok(None) };
        self.returned += 1;
        range.decode(key, value).map(Some)
    }
}

impl<K: 'static, V: 'static> Iterator for RowIter<K, V> {
    type Item = Result<(K, V)>;

    fn next(&mut self) -> Option<Self::Item> {
        let row = self.next_row().transpose();
        if !matches!(row, Some(Ok(_))) {
            self.range = None;
            self.page = Page::default();
        }
        row
    }
}

impl<K, V> fmt::Debug for RowIter<K, V> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("RowIter").field("rest", &self.range).finish_non_exhaustive()
    }
}
