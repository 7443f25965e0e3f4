//! Joins of a stream with a table, and of two tables.

use std::rc::Rc;
use std::sync::Arc;

use super::builder::Builder;
use super::graph::StepKind;
use super::paired_join::Join;
use super::serde::{Data, Stored};
use super::steps::{Partitioning, Stream};
use super::table::{Getter, Table, TableNode, rows_getter};
use super::windows::TableWindows;

impl<'b, K: Data, V: Data> Stream<'b, K, V> {
    /// Joins each record with the current row of its key in a table. Records whose key has no row are left
    /// out. Only records of the stream give results, not changes of the table.
    ///
    /// ```
    /// use logstead::stream::Builder;
    ///
    /// let app = Builder::new("billing");
    /// let prices = app.table::<String, u64>("prices");
    /// app.stream::<String, u64>("orders").join_table(&prices, |count, cents| count * cents).to("invoices");
    /// ```
    pub fn join_table<T: Stored, R: 'static>(
        &self,
        table: &Table<'b, K::Inner, T>,
        join: impl Fn(&V::Inner, &T) -> R + Send + Sync + 'static,
    ) -> Stream<'b, K, R> {
        self.with_table(table, JoinKind::Inner, move |value, row| row.map(|row| join(value, row)))
    }

    /// Like [`Stream::join_table`], but also with the records whose key has no row.
    ///
    /// ```
    /// use logstead::stream::Builder;
    ///
    /// let app = Builder::new("billing");
    /// let discounts = app.table::<String, u64>("discounts");
    /// app.stream::<String, u64>("orders")
    ///     .left_join_table(&discounts, |cents, discount| cents.saturating_sub(*discount.unwrap_or(&0)))
    ///     .to("invoices");
    /// ```
    pub fn left_join_table<T: Stored, R: 'static>(
        &self,
        table: &Table<'b, K::Inner, T>,
        join: impl Fn(&V::Inner, Option<&T>) -> R + Send + Sync + 'static,
    ) -> Stream<'b, K, R> {
        self.with_table(table, JoinKind::Left, move |value, row| Some(join(value, row)))
    }

    /// Adds a join of this stream with a table. Records without a value are dropped, and so are those for which `join`
    /// returns `None`.
    fn with_table<T: Stored, R: 'static>(
        &self,
        table: &Table<'b, K::Inner, T>,
        kind: JoinKind,
        join: impl Fn(&V::Inner, Option<&T>) -> Option<R> + Send + Sync + 'static,
    ) -> Stream<'b, K, R> {
        // Only a left join has results for records without a key.
        let keeps_keyless = kind == JoinKind::Left;
        let (stream, _) = self.by_key(keeps_keyless);
        let get_row = table.getter();
        let joined = stream.step("KSTREAM-JOIN", Partitioning::ByKey, |next| {
            Box::new(move |task, key, value, time| {
                let Some(value) = value.inner() else { return Ok(()) };
                let row = match key.inner() {
                    Some(key) => get_row(task, key)?.map(|(row, _)| row),
                    None => None,
                };
                match join(value, row.as_ref()) {
                    Some(result) => next.send(task, key, &result, time),
                    None => Ok(()),
                }
            })
        });
        // The table is a second input of the step, and must be co-partitioned with the stream.
        let mut graph = self.app.graph();
        graph.steps[joined.step.0].parents.push(table.step);
        graph.joins.push(joined.step);
        // Record that the step only looks rows up in the table, so that a change of the table causes no result.
        graph.lookups.push((table.step, stream.step));
        drop(graph);
        joined
    }
}

/// The kind of a join, which decides whether a record or a row without a partner gives a result.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) enum JoinKind {
    Inner,
    Left,
    Outer,
}

impl<'b, K: Stored, V: Stored> Table<'b, K, V> {
    /// Joins the rows with the same key in both tables.
    pub fn join<T: Stored, R: Data>(
        &self,
        other: &Table<'b, K, T>,
        join: impl Fn(&V, &T) -> R + Send + Sync + 'static,
    ) -> Table<'b, K, R::Inner> {
        self.join_as(JoinKind::Inner, other, Arc::new(move |a, b| join(a?, b?).into_inner()))
    }

    /// Joins each row with the row of the same key in another table, if there is one.
    pub fn left_join<T: Stored, R: Data>(
        &self,
        other: &Table<'b, K, T>,
        join: impl Fn(&V, Option<&T>) -> R + Send + Sync + 'static,
    ) -> Table<'b, K, R::Inner> {
        self.join_as(JoinKind::Left, other, Arc::new(move |a, b| join(a?, b).into_inner()))
    }

    /// Joins the rows with the same key, and includes keys that only one of the tables has.
    pub fn outer_join<T: Stored, R: Data>(
        &self,
        other: &Table<'b, K, T>,
        join: impl Fn(Option<&V>, Option<&T>) -> R + Send + Sync + 'static,
    ) -> Table<'b, K, R::Inner> {
        let join: Join<V, T, R::Inner> = Arc::new(move |a, b| match (a, b) {
            (None, None) => None,
            _ => join(a, b).into_inner(),
        });
        self.join_as(JoinKind::Outer, other, join)
    }

    /// Adds a join of two tables. Usually it needs no state: when a row of one table changes, it looks up the row with
    /// the same key in the other table, the partner.
    fn join_as<T: Stored, R: Stored>(
        &self,
        kind: JoinKind,
        other: &Table<'b, K, T>,
        join: Join<V, T, R>,
    ) -> Table<'b, K, R> {
        if kind != JoinKind::Inner {
            self.require_old_values();
        }
        if kind == JoinKind::Outer {
            other.require_old_values();
        }
        let left = self.getter();
        let right = other.getter();
        let step = self.app.graph().join("KTABLE-JOIN", &[self.step, other.step], StepKind::TableChange);
        // A lookup is not enough if one record can change both tables, or if a window can expire in one table first.
        // Such a join stores the last pair of rows of each key.
        if self.needs_pairs(other) {
            return self.paired_join(other, step, join);
        }
        let node = TableNode::new();

        let apply = Arc::clone(&join);
        let is_left_outer = kind != JoinKind::Inner;
        self.join_changes(
            other,
            Arc::clone(&right),
            Arc::clone(&node),
            is_left_outer,
            move |row, partner| apply(row, partner),
        );
        let apply = Arc::clone(&join);
        let is_right_outer = kind == JoinKind::Outer;
        other.join_changes(
            self,
            Arc::clone(&left),
            Arc::clone(&node),
            is_right_outer,
            move |row, partner| apply(partner, row),
        );

        // Later steps call `send_old` to get the old result with each change, and `getter` to look results up. An old
        // result is computed from the old rows, so both input tables must send their old rows, even if they need a
        // state for that.
        let left_hooks = Rc::clone(&self.hooks);
        let right_hooks = Rc::clone(&other.hooks);
        let joined_node = Arc::clone(&node);
        let send_old = move |app: &Builder, _| {
            let may_add_state = true;
            (left_hooks.send_old)(app, may_add_state);
            (right_hooks.send_old)(app, may_add_state);
            joined_node.send_old()
        };
        let joined_node = Arc::clone(&node);
        let getter = move |_: &Builder| match joined_node.rows.get() {
            Some(rows) => rows_getter(*rows),
            None => joined_row(Arc::clone(&left), Arc::clone(&right), Arc::clone(&join)),
        };
        let table = Table::new(self.app, step, node, send_old, getter);
        Table { windows: TableWindows::joined(self.windows, other.windows), ..table }
    }

    /// Connects one side of a join: each change of this table is joined with its partner in `other`, and goes to
    /// `joined`. `is_outer` says whether a row of this side has a result without a partner.
    fn join_changes<T: Stored, R: Stored>(
        &self,
        other: &Table<'b, K, T>,
        get_partner: Getter<K, T>,
        joined: Arc<TableNode<K, R>>,
        is_outer: bool,
        join: impl Fn(Option<&V>, Option<&T>) -> Option<R> + Send + Sync + 'static,
    ) {
        let has_expired = other.has_expired();
        self.node.out.add(Box::new(move |task, key, change, time| {
            let (partner, partner_time) = get_partner(task, key)?.unzip();
            // The partner is missing because its window has expired in the other table, so this change is late.
            if partner.is_none() && change.new.is_some() && has_expired(task, key) {
                task.count_late();
            }
            let has_no_row_before_or_after = change.new.is_none() && change.old.is_none();
            // Without a partner only an outer side has a result, and only if its row exists or has existed.
            if partner.is_none() && (!is_outer || has_no_row_before_or_after) {
                return Ok(());
            }
            let new = join(change.new.as_ref(), partner.as_ref());
            let old = if joined.sends_old() { join(change.old.as_ref(), partner.as_ref()) } else { None };
            let time = partner_time.map_or(time, |partner_time| time.max(partner_time));
            joined.put(task, key, &new, time)?;
            joined.send(task, key, &new, &old, time)
        }));
    }
}

/// Returns the getter of a join that has no state. It looks up both rows and joins them on each call.
fn joined_row<K: Stored, A: Stored, B: Stored, R: Stored>(
    left: Getter<K, A>,
    right: Getter<K, B>,
    join: Join<A, B, R>,
) -> Getter<K, R> {
    Arc::new(move |task, key| {
        let (a, a_time) = left(task, key)?.unzip();
        let (b, b_time) = right(task, key)?.unzip();
        let joined = join(a.as_ref(), b.as_ref());
        // The joined row has the later timestamp.
        let time = a_time.max(b_time);
        Ok(joined.zip(time))
    })
}
