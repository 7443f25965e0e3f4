//! Indexes: the rows of a view in other orders. They are derived in memory from the rows, and are never stored.

use std::any::Any;
use std::fmt;
use std::marker::PhantomData;
use std::ops::RangeBounds;
use std::panic::Location;

use super::View;
use super::codecs::{AsKey, Codecs, RowCodec};
use super::entries::{split, unescape, write_terminated};
use super::indexer::{Index, KeyBuffer};
use super::range::{EncodedRange, RowRange};
use super::typed::TypedView;
use crate::Result;
use crate::base::sync::Arc;
use crate::features::codec::{Key, Prefix};

/// The allowed return types of an index function. A plain `IntoIterator` bound would also accept a `Result`, and a row
/// for which the function returns an error would then be missing from the index without notice.
#[diagnostic::on_unimplemented(
    message = "the function of an index cannot return `{Self}`",
    note = "return `[key]` for one index key, an `Option` to leave rows out, or a `Vec` for several keys"
)]
pub trait IndexKeys: IntoIterator {}

impl<I, const N: usize> IndexKeys for [I; N] {}
impl<I> IndexKeys for Option<I> {}
impl<I> IndexKeys for Vec<I> {}

impl<K: 'static, V: 'static> TypedView<K, V> {
    /// Creates an index, which has the rows of this view in another order. `keys` gets the key and the value of a row,
    /// and returns its index keys: `[key]` for one, an `Option` to leave rows out, or a `Vec` for several, such as
    /// tags. So a key that is itself a `Vec<u8>` needs the brackets too, or each of its bytes is a key.
    ///
    /// An index is in memory, even if the view has a database, and is never stored. [`TypedView::update`] or the first
    /// read of an index derives all new indexes in one scan of the rows. So create them once, when the program starts.
    ///
    /// ```
    /// # use logstead::codec::Plain;
    /// # use logstead::events::{Event, Events, Query, ViewConfig};
    /// # let events = Events::open(&logstead::Store::in_memory()?, "shop")?;
    /// let config = ViewConfig::<String, String>::new(Plain);
    /// let orders = events.view_with("orders", Query::all(), config, |event, rows| {
    ///     Ok(rows.put(event.stream(), &event.kind().to_owned())?)
    /// })?;
    /// let by_status = orders.index_by(|_order, status| [status.clone()]);
    /// events.append("order-1", 0, [Event::new("placed", ""), Event::new("paid", "")])?;
    /// events.append("order-2", 0, [Event::new("placed", "")])?;
    /// let ((_status, order), _row) = &by_status.equal("placed").take(50)?[0];
    /// assert_eq!(order, "order-2");
    /// assert_eq!(by_status.equal("paid").count()?, 1);
    /// # Ok::<(), logstead::Error>(())
    /// ```
    ///
    /// `keys` must depend only on the row. It runs while other pages of the view wait, and calls of this crate that
    /// wait return [`ErrorKind::WouldWaitForItself`](crate::ErrorKind::WouldWaitForItself) in it. [`ViewIndex`] says
    /// what happens if it panics.
    ///
    /// # Cost
    /// An entry takes up to two copies of its index key and of the key of its row, which is at most 100 bytes for a few
    /// numbers or a short name. While the index is built, it takes up to 80 bytes more, and 32 more in an encrypted
    /// view. An index is built again when the view reloads its rows. On a full disk, a view keeps three copies of the
    /// changes that it cannot store, and each read of an index looks at all of them.
    #[doc(alias = "secondary index", alias = "order by", alias = "sort")]
    #[must_use = "an index is freed when its last handle is dropped"]
    #[track_caller]
    pub fn index_by<I: Key + 'static, Keys: IndexKeys<Item = I>>(
        &self,
        keys: impl Fn(&K, &V) -> Keys + Send + Sync + 'static,
    ) -> ViewIndex<I, K, V> {
        let function = move |row: &dyn Any, buffer: &mut KeyBuffer| {
            let (key, value) = row.downcast_ref::<(K, V)>().expect("an index has the codecs of its view");
            for index_key in keys(key, value) {
                buffer.add(&index_key);
            }
        };
        let index = Arc::new(Index::new(self.codecs.clone(), Box::new(function), Location::caller()));
        self.view.inner.indexes.lock().add(&index);
        let codec = EntryCodec { rows: Arc::clone(&self.codecs), index_key: PhantomData };
        ViewIndex { view: self.view.clone(), index, codec: Arc::new(codec) }
    }
}

/// The rows of a view, sorted by index keys of the type `I`, and then by their own keys. Created by
/// [`TypedView::index_by`]. The handle is cheap to clone, and can be used from any thread. Dropping the last handle and
/// its ranges frees the memory of the index.
///
/// A row comes once for each of its distinct index keys, with the pair of that key and its own. The pair is unique, so
/// it is the cursor for [`RowRange::after`]. A row whose index key changes between two pages can come twice, or not at
/// all.
///
/// If the function panics for a row, each read of this index returns
/// [`ErrorKind::InvalidConfig`](crate::ErrorKind::InvalidConfig) until that row is changed, deleted or forgotten. The
/// error names the place of the call of `index_by`, and the row unless the view is encrypted. A row that cannot be
/// decoded fails the index in the same way, with the error of its codec. Neither affects [`TypedView::update`] or the
/// reads of the view itself.
#[doc(alias = "secondary index")]
pub struct ViewIndex<I, K, V> {
    view: View,
    index: Arc<Index>,
    codec: Arc<dyn RowCodec<(I, K), V>>,
}

impl<I: Key + 'static, K: 'static, V: 'static> ViewIndex<I, K, V> {
    /// Selects all rows that have an index key.
    pub fn rows(&self) -> RowRange<(I, K), V> {
        self.select(Ok(EncodedRange::default()))
    }

    /// Selects the rows that have this index key.
    pub fn equal(&self, key: impl AsKey<I>) -> RowRange<(I, K), V> {
        key.with_key(|key| self.range::<&I>(key..=key))
    }

    /// Selects the rows whose index keys begin with this text, or with these first parts of a tuple. So `prefix("ann")`
    /// also finds "anna", which [`ViewIndex::equal`] does not.
    pub fn prefix(&self, prefix: impl Prefix<I>) -> RowRange<(I, K), V> {
        let mut bytes = Vec::new();
        prefix.write_prefix(&mut bytes);
        self.select(Ok(EncodedRange::with_prefix(bytes)))
    }

    /// Selects the rows whose index keys are in a range. A range that ends before its start has no rows.
    pub fn range<Q: AsKey<I>>(&self, keys: impl RangeBounds<Q>) -> RowRange<(I, K), V> {
        self.select(EncodedRange::within(&keys, |key| Ok(key.with_key(encode))))
    }

    /// Selects the entries of a range of index keys. An entry is at or after a terminated key exactly if its index key
    /// is at or after that key.
    fn select(&self, index_keys: Result<EncodedRange>) -> RowRange<(I, K), V> {
        let entries = index_keys.map(|keys| keys.map_bounds(terminated));
        RowRange::new(&self.view, Some(Arc::clone(&self.index)), Arc::clone(&self.codec), entries)
    }
}

impl<I, K, V> Clone for ViewIndex<I, K, V> {
    fn clone(&self) -> Self {
        ViewIndex { view: self.view.clone(), index: Arc::clone(&self.index), codec: Arc::clone(&self.codec) }
    }
}

impl<I, K, V> fmt::Debug for ViewIndex<I, K, V> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_tuple("ViewIndex").field(&self.view).finish()
    }
}

fn encode(index_key: &impl Key) -> Vec<u8> {
    let mut bytes = Vec::new();
    index_key.write_whole(&mut bytes);
    bytes
}

fn terminated(index_key: &[u8]) -> Vec<u8> {
    let mut bytes = Vec::new();
    write_terminated(index_key, &mut bytes);
    bytes
}

/// Encodes and decodes the entries of an index. Its errors name the row, and never the entry, because the index key is
/// a part of the row's value.
struct EntryCodec<I, K, V> {
    rows: Arc<Codecs<K, V>>,
    index_key: PhantomData<fn() -> I>,
}

impl<I: Key, K: 'static, V: 'static> RowCodec<(I, K), V> for EntryCodec<I, K, V> {
    fn encode_cursor(&self, (index_key, row_key): &(I, K)) -> Result<Vec<u8>> {
        let mut entry = terminated(&encode(index_key));
        entry.extend(self.rows.encode_cursor(row_key)?);
        Ok(entry)
    }

    fn decode_row(&self, entry: &[u8], value: &[u8]) -> Result<((I, K), V)> {
        let (index_key, row_key) = split(entry);
        let index_key = I::read_whole(&unescape(index_key)).map_err(|why| {
            self.rows.undecodable(row_key, &format_args!("in its index key: {}", self.rows.reason(&why)))
        })?;
        let (row_key, value) = self.rows.decode_row(row_key, value)?;
        Ok(((index_key, row_key), value))
    }
}
