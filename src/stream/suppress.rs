//! Suppression: a table holds its changes back and passes on only the last one.

use std::collections::BTreeMap;
use std::rc::Rc;
use std::sync::Arc;
use std::time::Duration;

use super::builder::Builder;
use super::edge::Change;
use super::fault::{Refusal, StepResult};
use super::graph::StepKind;
use super::ids::StepId;
use super::pair::Pair;
use super::serde::{Serde, Stored, bytes_of, copied};
use super::state::{Layout, Rows, StateLookup};
use super::table::{Table, TableNode};
use super::task::Task;
use super::windows::Windowed;
use crate::config::to_ms;

/// The bytes of each key in the state, by the time that decides when it leaves, and by its bytes in a topic.
type Keys = BTreeMap<(i64, Vec<u8>), Vec<u8>>;

/// When a key leaves.
struct EmitRule<K> {
    /// The time of a new key, from the key and the timestamp of its change.
    begins: fn(&K, i64) -> i64,
    /// How long a key waits after that time.
    wait: i64,
    /// How many keys can wait. Then the oldest leave early.
    max_keys: usize,
    /// Whether deletions are passed on.
    deletions: bool,
}

impl<'b, K: Serde, V: Stored> Table<'b, Windowed<K>, V> {
    /// Emits one result for each window, after the window has closed.
    ///
    /// Time advances only with records. So the last windows wait until a later record arrives.
    pub fn suppress_until_window_closes(&self) -> Table<'b, Windowed<K>, V> {
        let rule = EmitRule {
            begins: |window: &Windowed<K>, _| window.end,
            wait: self.windows.map_or(0, |windows| windows.closes_after),
            max_keys: usize::MAX,
            deletions: false,
        };
        self.suppress(rule)
    }
}

impl<'b, K: Stored, V: Stored> Table<'b, K, V> {
    /// Emits at most one change of a key in this time, namely the last one. Time advances only with records.
    ///
    /// If more than `max_keys` keys wait, the oldest leave early.
    pub fn suppress_for_ms(&self, ms: u64, max_keys: usize) -> Table<'b, K, V> {
        let wait = i64::try_from(ms).unwrap_or(i64::MAX);
        self.suppress(EmitRule { begins: |_, time| time, wait, max_keys, deletions: true })
    }

    /// Like [`Table::suppress_for_ms`], with a `Duration`. It is rounded up to whole milliseconds.
    pub fn suppress_for(&self, duration: Duration, max_keys: usize) -> Table<'b, K, V> {
        self.suppress_for_ms(to_ms(duration), max_keys)
    }

    fn suppress(&self, rule: EmitRule<K>) -> Table<'b, K, V> {
        let step = self.app.graph().step("KTABLE-SUPPRESS", &[self.step], StepKind::Processor);
        let rows = Rows::<K, Pair<V, V>>::new(self.app.graph().state::<K>(Layout::Plain, step));
        // The keys that wait are read from the state with the first change.
        let memory = self.app.memory::<Option<Keys>>();
        let node = TableNode::new();
        let table = Arc::clone(&node);
        self.node.out.add(Box::new(move |task, key, change, time| {
            if task.memory(&memory).is_none() {
                *task.memory(&memory) = Some(read(task, rows)?);
            }
            let clock = task.clock(rows.state());
            clock.now = clock.now.max(time);
            let now = clock.now;
            let first = change.new.as_ref().map(copied).transpose()?;
            let second = change.old.as_ref().map(copied).transpose()?;
            let begins = match rows.value(task, key)? {
                Some(row) => row.mark,
                None => {
                    let begins = (rule.begins)(key, time);
                    let keys = task.memory(&memory).get_or_insert_default();
                    keys.insert(sort_key(begins, key)?, bytes_of(key)?);
                    begins
                }
            };
            rows.put(task, key, &Some(Pair { mark: begins, first, second }), time)?;
            loop {
                let keys = task.memory(&memory).get_or_insert_default();
                let Some(first) = keys.first_entry() else { return Ok(()) };
                let due = first.key().0 <= now.saturating_sub(rule.wait);
                if !due && keys.len() <= rule.max_keys {
                    return Ok(());
                }
                let Some((_, key)) = keys.pop_first() else { return Ok(()) };
                let key = super::fault::stored(K::load(&key))?;
                if let Some((row, time)) = rows.get(task, &key)? {
                    rows.put(task, &key, &None, time)?;
                    if row.first.is_some() || rule.deletions {
                        table.put(task, &key, &row.first, time)?;
                        let change = Change { new: &row.first, old: &row.second };
                        task.without_headers(|task| table.out.send(task, &key, change, time))?;
                    }
                }
            }
        }));
        self.suppressed(step, node)
    }

    /// A later step that asks for old values or rows gets them from the table before this one.
    fn suppressed(&self, step: StepId, node: Arc<TableNode<K, V>>) -> Table<'b, K, V> {
        let (old, rows) = (Rc::clone(&self.hooks), Rc::clone(&self.hooks));
        let send_old = move |app: &Builder, force| (old.send_old)(app, force);
        let table = Table::new(self.app, step, node, send_old, move |app| (rows.getter)(app));
        Table { windows: self.windows, ..table }
    }
}

/// Keys with the same time leave in the order of their bytes in a topic, as in Kafka.
fn sort_key<K: Stored>(begins: i64, key: &K) -> Result<(i64, Vec<u8>), Refusal> {
    let mut bytes = Vec::new();
    key.publish(&mut bytes).map(|()| (begins, bytes))
}

fn read<K: Stored, V: Stored>(task: &Task, rows: Rows<K, Pair<V, V>>) -> StepResult<Keys> {
    let mut keys = Vec::new();
    Rows::scan_in(&mut task.state(rows.state()), None, |key: K, row: Pair<V, V>, _| {
        keys.push((row.mark, key));
        true
    })?;
    keys.iter().map(|(begins, key)| Ok((sort_key(*begins, key)?, bytes_of(key)?))).collect()
}
