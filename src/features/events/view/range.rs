//! Reading the rows of a view in the order of their keys, or of an index.

use std::fmt;
use std::ops::{Bound, RangeBounds};

use super::codecs::{AsKey, Codecs, RowCodec};
use super::indexer::Index;
use super::page::{Page, PageLimit};
use super::past::Past;
use super::replica::Selection;
use super::{Removals, View};
use crate::Result;
use crate::base::debug::debug_fields;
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

/// Some rows of a view, in the order of their keys or of an [index](super::ViewIndex). [`RowRange::take`] reads a page
/// of them, a `for` loop reads all, and [`RowRange::count`] counts them.
#[must_use = "nothing is read until take or count is called, or the rows are iterated"]
pub struct RowRange<K, V> {
    view: View,
    /// With an index, the keys of the range are its entries.
    index: Option<Arc<Index>>,
    codec: Arc<dyn RowCodec<K, V>>,
    /// An error if a key could not be encoded.
    keys: Result<EncodedRange>,
}

/// The encoded keys of a range.
#[derive(Debug, Default)]
pub(super) struct EncodedRange {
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
    pub(super) fn within<Q>(
        keys: &impl RangeBounds<Q>,
        encode: impl Fn(&Q) -> Result<Vec<u8>>,
    ) -> Result<EncodedRange> {
        let from = match keys.start_bound() {
            Bound::Included(key) => encode(key)?,
            Bound::Excluded(key) => successor(encode(key)?),
            Bound::Unbounded => Vec::new(),
        };
        let to = match keys.end_bound() {
            Bound::Included(key) => Some(successor(encode(key)?)),
            Bound::Excluded(key) => Some(encode(key)?),
            Bound::Unbounded => None,
        };
        Ok(EncodedRange { from, to, ..EncodedRange::default() })
    }

    pub(super) fn with_prefix(prefix: Vec<u8>) -> EncodedRange {
        EncodedRange { to: end_of_prefix(&prefix), from: prefix, ..EncodedRange::default() }
    }

    pub(super) fn map_bounds(self, map: fn(&[u8]) -> Vec<u8>) -> EncodedRange {
        EncodedRange { from: map(&self.from), to: self.to.as_deref().map(map), ..self }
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
    pub(super) fn new(
        view: &View,
        index: Option<Arc<Index>>,
        codec: Arc<dyn RowCodec<K, V>>,
        keys: Result<EncodedRange>,
    ) -> Self {
        RowRange { view: view.clone(), index, codec, keys }
    }

    pub(super) fn with_prefix(view: &View, codecs: Arc<Codecs<K, V>>, prefix: &impl Prefix<K>) -> Self {
        let keys = codecs.encode_prefix(prefix).map(EncodedRange::with_prefix);
        RowRange::new(view, None, codecs, keys)
    }

    pub(super) fn within<Q: AsKey<K>>(
        view: &View,
        codecs: Arc<Codecs<K, V>>,
        keys: &impl RangeBounds<Q>,
    ) -> Self {
        let keys = EncodedRange::within(keys, |key| codecs.key_to_vec(key));
        RowRange::new(view, None, codecs, keys)
    }

    /// Begins after this key, in the direction in which the rows are read. The key need not exist any more. With `None`
    /// the page is the first one.
    pub fn after(mut self, cursor: impl PageCursor<K>) -> Self {
        let cursor = cursor.with_last(|key| self.codec.encode_cursor(key)).transpose();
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
    /// [`ErrorKind::Unencodable`](crate::ErrorKind::Unencodable) for a key of the range. An index also returns the
    /// errors of its function: see [`ViewIndex`](super::ViewIndex).
    pub fn take(mut self, count: usize) -> Result<Vec<(K, V)>> {
        let (view, selection) = self.selection()?;
        let page = view.page(selection, PageLimit::rows(count))?;
        page.iter().map(|(key, value)| self.codec.decode_row(key, value)).collect()
    }

    /// Returns how many rows [`RowRange::take`] would return without a limit. It decodes none of them, but its time
    /// grows with their number, and other pages of the view wait for it. An encrypted view reads its rows only after a
    /// key was deleted, to leave out those that are forgotten.
    ///
    /// ```
    /// # use logstead::events::{Event, Events, Query};
    /// # let events = Events::open(&logstead::Store::in_memory()?, "hotel")?;
    /// let places = events.view("places", Query::all(), |event, rows| {
    ///     rows.put(event.stream(), event.kind());
    ///     Ok(())
    /// })?;
    /// for place in ["room/7", "hall", "room/8"] {
    ///     events.append(place, 0, [Event::new("cleaned", "")])?;
    /// }
    /// assert_eq!(places.prefix("room/").count()?, 2);
    /// # Ok::<(), logstead::Error>(())
    /// ```
    ///
    /// # Errors
    /// Returns the errors of [`RowRange::take`].
    pub fn count(mut self) -> Result<usize> {
        let (view, selection) = self.selection()?;
        view.count(selection)
    }

    /// Returns the view, and its rows after the cursor.
    fn selection(&mut self) -> Result<(&View, Selection<'_>)> {
        let keys = self.keys.as_mut().map_err(|error| error.clone())?;
        Ok((&self.view, Selection { index: self.index.as_deref(), range: keys.narrow_to_cursor() }))
    }
}

impl<K, V> fmt::Debug for RowRange<K, V> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let mut fields = f.debug_struct("RowRange");
        fields.field("view", &self.view);
        // Index keys are parts of values, which can be encrypted.
        if self.index.is_some() {
            fields.finish_non_exhaustive()
        } else {
            fields.field("keys", &self.keys).finish()
        }
    }
}

impl<K: 'static, V: 'static> IntoIterator for RowRange<K, V> {
    type Item = Result<(K, V)>;
    type IntoIter = RowIter<K, V>;

    fn into_iter(self) -> RowIter<K, V> {
        RowIter {
            range: Some(self),
            page: Page::default(),
            returned: 0,
            has_more: true,
            removals: None,
            past: None,
        }
    }
}

/// An iterator over the rows of a [`RowRange`]. It ends after an error.
///
/// It returns the rows of the moment of its first call. It reads one page after the other, and keeps the old values of
/// the rows that change meanwhile. So only these must fit into memory. An erasure, or a subject that is forgotten, takes
/// effect at once, so the remaining rows are then those of the moment after it.
pub struct RowIter<K, V> {
    /// The range of the current page and all later rows. `None` when the iteration has ended.
    range: Option<RowRange<K, V>>,
    page: Page,
    /// How many rows of the page were returned.
    returned: usize,
    /// Whether rows may follow those of the page.
    has_more: bool,
    /// The counters of removals before the page was read, and its moment. `None` before the first page.
    removals: Option<Removals>,
    past: Option<Past>,
}

impl<K: 'static, V: 'static> RowIter<K, V> {
    /// Returns the next row. Rows are read in pages. A new page, which begins after the last returned key, is read when
    /// the current page is used up, or when its remaining rows may have been erased since it was read.
    fn next_row(&mut self) -> Result<Option<(K, V)>> {
        let Some(range) = &mut self.range else { return Ok(None) };
        // These counters change with each erasure, compaction and deletion of an encryption key. There are none at
        // first, so the first call reads a page.
        let removals = Some(range.view.removals()?);
        let is_used_up = self.returned == self.page.len() && self.has_more;
        if is_used_up || removals != self.removals {
            let last_returned = self.returned.checked_sub(1).and_then(|index| self.page.get(index));
            // If a bound of the range could not be encoded, `selection` returns the error.
            if let (Some((key, _)), Ok(keys)) = (last_returned, &mut range.keys) {
                keys.cursor = Some(key.to_owned());
            }
            // Each page copies the old values, so it grows with their number.
            let pages = 1 + self.past.as_ref().map_or(0, |past| past.rows.len()) / ITERATOR_PAGE.rows;
            let limit = PageLimit {
                rows: pages * ITERATOR_PAGE.rows,
                bytes: pages.saturating_mul(ITERATOR_PAGE.bytes),
            };
            let (view, selection) = range.selection()?;
            let (page, past) = view.page_at(selection, limit, self.past.as_ref())?;
            self.has_more = page.reaches(limit);
            self.page = page;
            self.past = Some(past);
            self.returned = 0;
            self.removals = removals;
        }
        let Some((key, value)) = self.page.get(self.returned) else { return Ok(None) };
        self.returned += 1;
        range.codec.decode_row(key, value).map(Some)
    }
}

impl<K: 'static, V: 'static> Iterator for RowIter<K, V> {
    type Item = Result<(K, V)>;

    fn next(&mut self) -> Option<Self::Item> {
        let row = self.next_row().transpose();
        if !matches!(row, Some(Ok(_))) {
            self.range = None;
            self.page = Page::default();
            self.past = None;
        }
        row
    }
}

debug_fields!(RowIter<K, V>, self => rest: self.range);
