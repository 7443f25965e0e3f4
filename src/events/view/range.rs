//! Reading the rows of a view in the order of their keys.

use std::fmt;
use std::ops::{Bound, RangeBounds};

use super::View;
use super::codecs::{AsKey, Codecs};
use crate::Result;
use crate::codec::Prefix;
use crate::state::KeyRange;
use crate::sync::Arc;

/// How many rows an iterator reads at once.
const ROWS_AT_ONCE: usize = 256;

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
    keys: Result<Keys>,
}

/// The encoded keys of a range.
#[derive(Debug, Default)]
struct Keys {
    from: Vec<u8>,
    /// The first key after the range.
    to: Option<Vec<u8>>,
    cursor: Option<Vec<u8>>,
    is_backward: bool,
}

/// Returns the smallest key that is greater.
fn successor(mut key: Vec<u8>) -> Vec<u8> {
    key.push(0);
    key
}

/// Returns the smallest key that is greater than all with this prefix.
fn end_of_prefix(prefix: &[u8]) -> Option<Vec<u8>> {
    let last = prefix.iter().rposition(|byte| *byte != 0xff)?;
    Some([&prefix[..last], &[prefix[last] + 1]].concat())
}

impl Keys {
    fn within<K: 'static, V: 'static, Q: AsKey<K>>(
        codecs: &Codecs<K, V>,
        keys: &impl RangeBounds<Q>,
    ) -> Result<Keys> {
        let from = match keys.start_bound() {
            Bound::Included(key) => codecs.encode_key(key)?,
            Bound::Excluded(key) => successor(codecs.encode_key(key)?),
            Bound::Unbounded => Vec::new(),
        };
        let to = match keys.end_bound() {
            Bound::Included(key) => Some(successor(codecs.encode_key(key)?)),
            Bound::Excluded(key) => Some(codecs.encode_key(key)?),
            Bound::Unbounded => None,
        };
        Ok(Keys { from, to, ..Keys::default() })
    }

    /// Leaves out the keys up to the cursor.
    fn pass_cursor(&mut self) -> KeyRange<'_> {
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
        RowRange { view: view.clone(), codecs: Arc::clone(codecs), keys: Ok(Keys::default()) }
    }

    pub(super) fn with_prefix(mut self, prefix: &impl Prefix<K>) -> Self {
        let from = self.codecs.encode_prefix(prefix);
        self.keys = from.map(|from| Keys { to: end_of_prefix(&from), from, ..Keys::default() });
        self
    }

    pub(super) fn within<Q: AsKey<K>>(mut self, keys: &impl RangeBounds<Q>) -> Self {
        self.keys = Keys::within(&self.codecs, keys);
        self
    }

    /// Begins after this key, in the direction in which the rows are read. The key need not exist any more. With `None`
    /// the page is the first one.
    pub fn after(mut self, cursor: impl PageCursor<K>) -> Self {
        let cursor = cursor.with_last(|key| self.codecs.encode_key(&key)).transpose();
        // An error is kept until the rows are read.
        self.keys = self.keys.and_then(|keys| Ok(Keys { cursor: cursor?, ..keys }));
        self
    }

    /// Reverses the direction, so that the greatest key comes first.
    pub fn rev(mut self) -> Self {
        self.keys = self.keys.map(|keys| Keys { is_backward: !keys.is_backward, ..keys });
        self
    }

    /// Returns the first `count` rows, or all if there are fewer. They are the rows of one moment, after all events
    /// that were committed before this call.
    ///
    /// # Errors
    /// Returns the errors of [`View::all`], [`ErrorKind::UndecodableRow`](crate::ErrorKind::UndecodableRow), and
    /// [`ErrorKind::Unencodable`](crate::ErrorKind::Unencodable) for a key of the range.
    pub fn take(mut self, count: usize) -> Result<Vec<(K, V)>> {
        self.next_page(count)
    }

    fn next_page(&mut self, count: usize) -> Result<Vec<(K, V)>> {
        let keys = self.keys.as_mut().map_err(|error| error.clone())?;
        let page = self.view.page(keys.pass_cursor(), count)?;
        let mut rows = Vec::with_capacity(page.len());
        for (key, value) in page.iter() {
            rows.push((self.codecs.decode_key(key)?, self.codecs.decode_value(key, value)?));
        }
        keys.cursor = page.iter().next_back().map(|(key, _)| key.to_owned());
        Ok(rows)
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
        RowIter { rest: Some(self), page: Vec::new().into_iter() }
    }
}

/// An iterator over the rows of a [`RowRange`]. It ends after an error.
///
/// It reads one page after the other, so the rows need not fit into memory. Later pages include newer events.
#[derive(Debug)]
pub struct RowIter<K, V> {
    rest: Option<RowRange<K, V>>,
    page: std::vec::IntoIter<(K, V)>,
}

impl<K: 'static, V: 'static> Iterator for RowIter<K, V> {
    type Item = Result<(K, V)>;

    fn next(&mut self) -> Option<Self::Item> {
        if self.page.len() == 0 {
            let mut rest = self.rest.take()?;
            match rest.next_page(ROWS_AT_ONCE) {
                Ok(page) => self.page = page.into_iter(),
                Err(error) => return Some(Err(error)),
            }
            if self.page.len() == ROWS_AT_ONCE {
                self.rest = Some(rest);
            }
        }
        self.page.next().map(Ok)
    }
}
