//! Groups of records, and how they are counted, reduced and aggregated.

use std::sync::Arc;

use super::edge::{Edge, Records};
use super::fault::{Refusal, StepResult, stored};
use super::graph::StepKind;
use super::ids::TopicId;
use super::serde::{Data, Stored, copy, store_some};
use super::steps::{Partitioning, Stream, decode};
use super::table::{Table, TableNode, rows_getter};
use crate::base::debug::debug_fields;

/// Records grouped by key, for an aggregation over all of them or over windows.
#[must_use = "a group does nothing until it is aggregated"]
pub struct GroupedStream<'b, K, V> {
    pub(super) stream: Stream<'b, K, V>,
    /// The internal topic that the records came through.
    pub(super) fed_by: Option<TopicId>,
    /// The subset of the steps after `stream` that only need to know whether a record has a value.
    counts: Arc<Records<K, Option<()>>>,
    /// Returns `false` for a record without a value.
    pub(super) has_value: fn(&V) -> bool,
}

debug_fields!(GroupedStream<'_, K, V>, self => stream: self.stream);

impl<'b, K: Data, V: Data> Stream<'b, K, V> {
    /// Groups the records by their keys, for an aggregation. Records without a key are left out. For values that
    /// have only a codec, see [`Stream::group_by_key_with`].
    ///
    /// ```
    /// use logstead::stream::{Builder, TestDriver};
    ///
    /// let app = Builder::new("statistics");
    /// app.stream::<String, u64>("orders").group_by_key().count().named("counts");
    ///
    /// let mut driver = TestDriver::new(app)?;
    /// driver.push("orders", "ada".to_owned(), 20_u64, 0)?;
    /// assert_eq!(driver.table::<String, u64>("counts")?.get(&"ada".to_owned())?, Some(1));
    /// # Ok::<(), logstead::Error>(())
    /// ```
    pub fn group_by_key(&self) -> GroupedStream<'b, K, V> {
        self.grouped(
            |value| value.inner().is_some(),
            |value, out| store_some(value.inner(), out),
            |value| decode(value, V::Inner::load, "the value cannot be decoded"),
        )
    }

    /// Groups the records by another key, for an aggregation. The records are repartitioned, so
    /// that each group is in one partition. Records for which `select` returns `None` are left out.
    pub fn group_by<K2: Data>(
        &self,
        select: impl Fn(&K, &V) -> K2 + Send + Sync + 'static,
    ) -> GroupedStream<'b, K2, V> {
        self.select_key(select).group_by_key()
    }
}

impl<'b, K: Data, V: 'static> Stream<'b, K, V> {
    /// Groups the records by their keys. If they are repartitioned, `store` and `load` convert their values.
    pub(super) fn grouped(
        &self,
        has_value: fn(&V) -> bool,
        store: impl Fn(&V, &mut Vec<u8>) -> Result<bool, Refusal> + Send + Sync + 'static,
        load: impl Fn(Option<&[u8]>) -> StepResult<V> + Send + Sync + 'static,
    ) -> GroupedStream<'b, K, V> {
        if !self.is_rekeyed() {
            return GroupedStream::of(self.clone(), None, has_value);
        }
        // The records are repartitioned. If only counts follow, their values are neither encoded nor decoded. So there
        // are two output edges: `counts` without the values, and `out` with them.
        let counts: Arc<Records<K, Option<()>>> = Edge::new();
        let out: Arc<Records<K, V>> = Edge::new();
        let with_values = Arc::clone(&out);
        let without_values = Arc::clone(&counts);
        // A later step subscribes to an edge by adding a function to it. A count subscribes to both edges, and any
        // other aggregation only to `out`. So the values are needed if `out` has more subscribers than `counts`.
        let needs_values = move || with_values.functions().len() > without_values.functions().len();
        let stores_values = needs_values.clone();
        let keeps_keyless = false;
        let topic = self.send_by_key(keeps_keyless, move |value, out| {
            if stores_values() { store(value, out) } else { Ok(has_value(value)) }
        });
        let with_values = Arc::clone(&out);
        let without_values = Arc::clone(&counts);
        let step = self.app.read_raw(topic, move |task, key, value, time| {
            let key = decode(key, K::Inner::load, "the key cannot be decoded")?;
            if value.is_none() || needs_values() {
                with_values.send(task, &key, &load(value)?, time)
            } else {
                without_values.send(task, &key, &Some(()), time)
            }
        });
        let stream = Stream::new(self.app, step, out, Partitioning::ByKey);
        GroupedStream { stream, fed_by: Some(topic), counts, has_value }
    }
}

impl<'b, K: 'static, V: Data> Stream<'b, K, V> {
    /// Puts all records into one group with the key `()`, for a total or for windows without a key. One task processes
    /// this group.
    ///
    /// ```
    /// use logstead::stream::Builder;
    ///
    /// let app = Builder::new("shop");
    /// app.stream::<String, u64>("orders").group_all().reduce(|sum, euros| sum + euros).named("revenue");
    /// ```
    pub fn group_all(&self) -> GroupedStream<'b, (), V> {
        self.select_key(|_, _| ()).group_by_key()
    }
}

/// Adds a record to the result of its group, which is `None` for the first record. Returns the new result.
type Add<K, V, R> = dyn Fn(&<K as Data>::Inner, &V, Option<R>) -> StepResult<Option<R>> + Send + Sync;
/// Combines two values.
pub(super) type Reduce<V> = Arc<dyn Fn(V, &V) -> V + Send + Sync>;

/// The kind of aggregation. Applications store its name.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) enum Method {
    Count,
    Reduce,
    Aggregate,
}

impl Method {
    pub(super) fn name(self) -> &'static str {
        match self {
            Method::Count => "count",
            Method::Reduce => "reduce",
            Method::Aggregate => "aggregate",
        }
    }
}

/// How a record changes the result of its group. `K` and `V` are the types of the stream, and `R` that of the
/// result.
pub(super) struct Fold<K: Data, V, R> {
    pub(super) method: Method,
    /// Returns the new result. A missing result means that the group has none.
    pub(super) add: Box<Add<K, V, R>>,
}

impl<K: Data, V: 'static> Fold<K, V, u64> {
    pub(super) fn count() -> Self {
        let add = |_: &K::Inner, _: &V, count: Option<u64>| Ok(Some(count.unwrap_or(0) + 1));
        Fold { method: Method::Count, add: Box::new(add) }
    }
}

impl<K: Data> Fold<K, u64, u64> {
    /// A count whose records are partial counts.
    pub(super) fn sum_of_counts() -> Self {
        let add = |_: &K::Inner, more: &u64, count: Option<u64>| Ok(Some(count.unwrap_or(0) + more));
        Fold { add: Box::new(add), ..Fold::count() }
    }
}

impl<K: Data, V: Data> Fold<K, V, V::Inner> {
    pub(super) fn reduce(reduce: Reduce<V>) -> Self {
        let add = move |_: &K::Inner, value: &V, result: Option<V::Inner>| match result {
            Some(result) => Ok(reduce(data(Some(result))?, value).into_inner()),
            None => stored(value.inner().map(copy).transpose()),
        };
        Fold { method: Method::Reduce, add: Box::new(add) }
    }
}

impl<K: Data, V: 'static, R: Stored> Fold<K, V, R> {
    /// Builds the fold of an aggregation from the user's functions: `init` returns the result of no records, and `add`
    /// adds a record to a result.
    pub(super) fn aggregate<A: Data<Inner = R>>(
        init: Arc<dyn Fn() -> A + Send + Sync>,
        add: impl Fn(&K::Inner, &V, A) -> A + Send + Sync + 'static,
    ) -> Self {
        let add = move |key: &K::Inner, value: &V, result: Option<R>| {
            let result = if result.is_some() { data(result)? } else { init() };
            Ok(add(key, value, result).into_inner())
        };
        Fold { method: Method::Aggregate, add: Box::new(add) }
    }
}

/// Converts a stored value into the type that the user's function takes. Fails if the value is missing and that type
/// cannot express that.
pub(super) fn data<D: Data>(inner: Option<D::Inner>) -> StepResult<D> {
    stored(D::from_inner(inner))
}

impl<'b, K: Data, V: 'static> GroupedStream<'b, K, V> {
    /// Groups records that are already partitioned by their keys.
    pub(super) fn of(stream: Stream<'b, K, V>, fed_by: Option<TopicId>, has_value: fn(&V) -> bool) -> Self {
        GroupedStream { stream, fed_by, counts: Edge::new(), has_value }
    }

    /// Counts the records of each key. Records without a value are left out.
    pub fn count(&self) -> Table<'b, K::Inner, u64> {
        self.without_values().fold(Fold::count())
    }

    /// Returns the same records for a step that only needs to know whether they have a value.
    pub(super) fn without_values(&self) -> GroupedStream<'b, K, Option<()>> {
        let out: Arc<Records<K, Option<()>>> = Edge::new();
        let of_all = Arc::clone(&out);
        let of_counts = Arc::clone(&out);
        let has_value = self.has_value;
        // The records arrive on one of two edges: with their values, or on `counts` if the repartition has left the
        // values out.
        self.stream.out.add(Box::new(move |task, key, value, time| {
            of_all.send(task, key, &has_value(value).then_some(()), time)
        }));
        self.counts.add(Box::new(move |task, key, value, time| of_counts.send(task, key, value, time)));
        let stream = Stream::new(self.stream.app, self.stream.step, out, Partitioning::ByKey);
        GroupedStream::of(stream, self.fed_by, Option::is_some)
    }

    /// Combines the values of each key into one of the same type. The first value is the result as it is.
    ///
    /// Records without a value are left out. If the type of the values is an `Option`, and `reduce` returns
    /// `None`, the result is deleted.
    pub fn reduce(&self, reduce: impl Fn(V, &V) -> V + Send + Sync + 'static) -> Table<'b, K::Inner, V::Inner>
    where
        V: Data,
    {
        self.fold(Fold::reduce(Arc::new(reduce)))
    }

    /// Combines the values of each key into a result of another type. `init` returns the result of no records,
    /// and `add` adds a record to a result.
    ///
    /// Records without a value are left out. If `A` is an `Option`, and `add` returns `None`, the result is
    /// deleted.
    pub fn aggregate<A: Data>(
        &self,
        init: impl Fn() -> A + Send + Sync + 'static,
        add: impl Fn(&K::Inner, &V, A) -> A + Send + Sync + 'static,
    ) -> Table<'b, K::Inner, A::Inner> {
        self.fold(Fold::aggregate(Arc::new(init), add))
    }

    /// Adds the step of an aggregation without windows: it applies `fold` to the row of each record's key, and sends
    /// the change on. A row has the greatest timestamp of its records.
    pub(super) fn fold<R: Stored>(&self, fold: Fold<K, V, R>) -> Table<'b, K::Inner, R> {
        let app = self.stream.app;
        let name = if fold.method == Method::Reduce { "KSTREAM-REDUCE" } else { "KSTREAM-AGGREGATE" };
        let step = app.graph().step(name, &[self.stream.step], StepKind::Processor);
        let node = TableNode::new();
        let rows = node.keep_rows(app, step);
        app.graph().states[rows.state().0].method = fold.method.name().to_owned();
        let results = Arc::clone(&node);
        let has_value = self.has_value;
        self.stream.out.add(Box::new(move |task, key, value, time| {
            // Records without a key or without a value are left out.
            let (Some(key), true) = (key.inner(), has_value(value)) else { return Ok(()) };
            let before = rows.get(task, key)?;
            let time = before.as_ref().map_or(time, |(_, row_time)| time.max(*row_time));
            // The row is read again for the old value, because `fold.add` consumes `before`.
            let old = if results.sends_old() && before.is_some() { rows.value(task, key)? } else { None };
            let new = (fold.add)(key, value, before.map(|(result, _)| result))?;
            rows.put(task, key, &new, time)?;
            results.send(task, key, &new, &old, time)
        }));
        Table::aggregated(app, step, node, rows_getter(rows), self.fed_by)
    }
}

impl<K, V> Clone for GroupedStream<'_, K, V> {
    fn clone(&self) -> Self {
        GroupedStream { stream: self.stream.clone(), counts: Arc::clone(&self.counts), ..*self }
    }
}
