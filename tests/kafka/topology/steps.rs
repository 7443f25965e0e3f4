//! Builds a topology from its declared steps.

use std::collections::HashMap;
use std::time::Duration;

use logstead::stream::{
    Builder, Data, Every, GroupedStream, GroupedTable, Hopping, JoinWithin, Output, Processor, Serde,
    Session, Sliding, Stored, Stream, Table, TimeWindows, Tumbling, Windowed,
};
use serde_json::{Value as Json, json};

use crate::functions::{Function, Key, Value};

type Result<T> = std::result::Result<T, String>;
type Keys = Option<String>;
type Values = Option<Value>;

/// The result of a step.
#[derive(Clone)]
enum Node<'b> {
    Stream(Stream<'b, Keys, Values>),
    /// The changes of a table. They need new keys before they can be grouped or joined.
    Changes(Stream<'b, String, Values>),
    WindowChanges(Stream<'b, Windowed<String>, Values>),
    Table(Table<'b, String, Value>),
    Windows(Table<'b, Windowed<String>, Value>),
    Grouped(GroupedStream<'b, Keys, Values>),
    GroupedTable(GroupedTable<'b, String, Value>),
}

/// How the rows of a named table look.
#[derive(Clone, Copy, Default)]
pub(crate) struct Rows {
    pub(crate) windowed: bool,
    pub(crate) session: bool,
    count: bool,
}

impl Rows {
    pub(crate) fn value(self, bytes: &[u8]) -> Result<Value> {
        let value = if self.count { i64::decode(bytes).map(Value::Number) } else { Value::decode(bytes) };
        value.map_err(|error| error.to_string())
    }
}

/// Adds steps to a topology.
pub(crate) struct Steps<'b> {
    app: &'b Builder,
    named: HashMap<String, Node<'b>>,
    last: Option<Node<'b>>,
    tables: Vec<(String, Rows)>,
}

impl<'b> Steps<'b> {
    pub(crate) fn new(app: &'b Builder) -> Self {
        Steps { app, named: HashMap::new(), last: None, tables: Vec::new() }
    }

    /// The names of the tables, and how their rows look.
    pub(crate) fn into_tables(self) -> Vec<(String, Rows)> {
        self.tables
    }

    pub(crate) fn add(&mut self, step: &Json) -> Result<()> {
        let before = match step["from"].as_str() {
            Some(id) => Some(self.named(id)?),
            None => self.last.clone(),
        };
        let op = string(step, "op")?;
        self.last = match op {
            "stream" => Some(Node::Stream(self.app.stream(string(step, "topic")?))),
            "table" => {
                Some(Node::Table(self.keep(step, self.app.table(string(step, "topic")?), Rows::default())))
            }
            _ => match (op, before.ok_or("there is no step before")?) {
                ("split", Node::Stream(stream)) => {
                    self.split(step, &stream)?;
                    None
                }
                (_, Node::Stream(stream)) => Some(self.on_stream(op, step, &stream)?),
                (_, Node::Changes(stream)) => Some(on_changes(op, step, &stream, Node::Changes)?),
                (_, Node::WindowChanges(stream)) => Some(on_changes(op, step, &stream, Node::WindowChanges)?),
                (_, Node::Table(table)) => Some(self.on_table(op, step, &table)?),
                (_, Node::Windows(table)) => Some(self.on_windows(op, step, &table)?),
                (_, Node::Grouped(grouped)) => Some(self.aggregate(op, step, &grouped)?),
                (_, Node::GroupedTable(grouped)) => Some(self.aggregate_table(op, step, &grouped)?),
            },
        };
        if let (Some(id), Some(node)) = (step["id"].as_str(), &self.last) {
            self.named.insert(id.to_owned(), node.clone());
        }
        Ok(())
    }

    fn named(&self, id: &str) -> Result<Node<'b>> {
        self.named.get(id).cloned().ok_or_else(|| format!("no step has the id {id:?}"))
    }

    /// Names a table if the step has a `store`.
    fn keep<K: Stored, V: Stored>(
        &mut self,
        step: &Json,
        table: Table<'b, K, V>,
        rows: Rows,
    ) -> Table<'b, K, V> {
        let Some(name) = step["store"].as_str() else { return table };
        self.tables.push((name.to_owned(), rows));
        table.named(name)
    }

    fn split(&mut self, step: &Json, stream: &Stream<'b, Keys, Values>) -> Result<()> {
        let split = stream.split();
        for branch in step["into"].as_array().into_iter().flatten() {
            let stream = match branch.get("if") {
                Some(condition) => {
                    let condition = Function::new(condition)?;
                    split.branch(move |key, value| condition.test(key, value.as_ref()))
                }
                None => split.rest(),
            };
            self.named.insert(string(branch, "id")?.to_owned(), Node::Stream(stream));
        }
        Ok(())
    }

    fn on_stream(&mut self, op: &str, step: &Json, stream: &Stream<'b, Keys, Values>) -> Result<Node<'b>> {
        Ok(match op {
            "repartition" => Node::Stream(stream.repartition()),
            "group_by_key" => Node::Grouped(stream.group_by_key()),
            "group_by" => {
                let key = function(step, "key")?;
                Node::Grouped(stream.group_by(move |k, v| key.key(k, v.as_ref())))
            }
            "to_table" => Node::Table(self.keep(step, stream.to_table(), Rows::default())),
            "punctuate" => {
                let ms = step["every"].as_u64().ok_or("every is missing")?;
                let every = match step["clock"].as_str() {
                    Some("wall") => Every::wall_clock(std::time::Duration::from_millis(ms)),
                    _ => Every::stream_ms(ms),
                };
                Node::Stream(stream.process(every, || Ticks))
            }
            "merge" => match self.named(string(step, "with")?)? {
                Node::Stream(other) => Node::Stream(stream.merge(&other)),
                _ => return Err("only streams can be merged".to_owned()),
            },
            "join" | "left_join" | "outer_join" => {
                let join = function(step, "value")?;
                match self.named(string(step, "with")?)? {
                    Node::Stream(other) => Node::Stream(join_streams(op, step, stream, &other, join)?),
                    Node::Table(table) if op == "join" => {
                        Node::Stream(stream.join_table(&table, move |a, b| join.combine(Some(a), Some(b))))
                    }
                    Node::Table(table) => {
                        Node::Stream(stream.left_join_table(&table, move |a, b| join.combine(Some(a), b)))
                    }
                    _ => return Err("a stream can be joined with streams and tables".to_owned()),
                }
            }
            _ => on_changes(op, step, stream, Node::Stream)?,
        })
    }

    fn on_table(&mut self, op: &str, step: &Json, table: &Table<'b, String, Value>) -> Result<Node<'b>> {
        Ok(match op {
            "group_by" => {
                let key = function(step, "key")?;
                let value = step.get("value").map(Function::new).transpose()?;
                Node::GroupedTable(table.group_by(move |k, v| {
                    let new = value.as_ref().map_or_else(|| Some(v.clone()), |value| value.value(k, Some(v)));
                    (key.key(k, Some(v)), new)
                }))
            }
            "to_stream" => Node::Changes(table.to_stream()),
            "join" | "left_join" if step.get("foreign_key").is_some() => {
                let Node::Table(other) = self.named(string(step, "with")?)? else {
                    return Err("only tables have foreign keys".to_owned());
                };
                let join = function(step, "value")?;
                let key = function(step, "foreign_key")?;
                let foreign = move |value: &Value| key.key(&None::<String>, Some(value));
                let joined = match op {
                    "join" => table.join_foreign(&other, foreign, move |a, b| join.combine(Some(a), Some(b))),
                    _ => table.left_join_foreign(&other, foreign, move |a, b| join.combine(Some(a), b)),
                };
                Node::Table(self.keep(step, joined, Rows::default()))
            }
            "join" | "left_join" | "outer_join" => {
                let Node::Table(other) = self.named(string(step, "with")?)? else {
                    return Err("a table can be joined with tables".to_owned());
                };
                Node::Table(self.join_tables(op, step, table, &other, Rows::default())?)
            }
            _ => self.on_any_table(op, step, table, Rows::default(), Node::Table)?,
        })
    }

    fn on_windows(
        &mut self,
        op: &str,
        step: &Json,
        table: &Table<'b, Windowed<String>, Value>,
    ) -> Result<Node<'b>> {
        let rows = Rows { windowed: true, ..Rows::default() };
        Ok(match op {
            "to_stream" => Node::WindowChanges(table.to_stream()),
            "suppress" if step["until"] == "window_closes" => {
                Node::Windows(table.suppress_until_window_closes())
            }
            "join" | "left_join" | "outer_join" => {
                let Node::Windows(other) = self.named(string(step, "with")?)? else {
                    return Err("a windowed table can be joined with windowed tables".to_owned());
                };
                Node::Windows(self.join_tables(op, step, table, &other, rows)?)
            }
            "group_by" => {
                let key = function(step, "key")?;
                Node::GroupedTable(table.group_by(move |k, v| (key.key(k, Some(v)), v.clone())))
            }
            _ => self.on_any_table(op, step, table, rows, Node::Windows)?,
        })
    }

    fn join_tables<K: Stored>(
        &mut self,
        op: &str,
        step: &Json,
        table: &Table<'b, K, Value>,
        other: &Table<'b, K, Value>,
        rows: Rows,
    ) -> Result<Table<'b, K, Value>> {
        let join = function(step, "value")?;
        let joined = match op {
            "join" => table.join(other, move |a, b| join.combine(Some(a), Some(b))),
            "left_join" => table.left_join(other, move |a, b| join.combine(Some(a), b)),
            _ => table.outer_join(other, move |a, b| join.combine(a, b)),
        };
        Ok(self.keep(step, joined, rows))
    }

    /// Steps that any table can have.
    fn on_any_table<K: Stored + Key>(
        &mut self,
        op: &str,
        step: &Json,
        table: &Table<'b, K, Value>,
        rows: Rows,
        node: fn(Table<'b, K, Value>) -> Node<'b>,
    ) -> Result<Node<'b>> {
        let result = match op {
            "filter" | "filter_not" => {
                let condition = function(step, "if")?;
                let wanted = op == "filter";
                table.filter(move |key, value| condition.test(key, Some(value)) == wanted)
            }
            "map_values" => {
                let map = function(step, "value")?;
                table.map_values(move |key, value| map.value(key, Some(value)))
            }
            "suppress" => {
                let limit = step["limit"].as_u64().ok_or("limit is missing")?;
                let max_keys = step["max_records"].as_u64().map_or(usize::MAX, |max| max as usize);
                table.suppress_for_ms(limit, max_keys)
            }
            "to" => {
                write(&table.to_stream(), string(step, "topic")?);
                return Ok(node(table.clone()));
            }
            _ => return Err(format!("a table has no step {op:?}")),
        };
        Ok(node(self.keep(step, result, rows)))
    }

    fn aggregate(
        &mut self,
        op: &str,
        step: &Json,
        grouped: &GroupedStream<'b, Keys, Values>,
    ) -> Result<Node<'b>> {
        let Some(window) = step.get("window") else {
            return Ok(Node::Table(match op {
                "count" => {
                    let rows = Rows { count: true, ..Rows::default() };
                    self.keep(step, grouped.count(), rows).map_values(|_, count| number(*count))
                }
                "reduce" => self.keep(step, grouped.reduce(reduce(step)?), Rows::default()),
                _ => self.keep(step, grouped.aggregate(init(step), add(step)?), Rows::default()),
            }));
        };
        let ms = |name: &str| window[name].as_u64();
        let grace = ms("grace").unwrap_or_default();
        let on_close = step["emit"] == "on_window_close";
        let retention = step["retention"].as_u64();
        let mut rows = Rows { windowed: true, count: op == "count", session: false };
        let table = if let Some(gap) = ms("session") {
            rows.session = true;
            let mut sessions = grouped.by_session(Session::of_ms(gap).grace_ms(grace));
            if on_close {
                sessions = sessions.emit_on_window_close();
            }
            if let Some(ms) = retention {
                sessions = sessions.retention(Duration::from_millis(ms));
            }
            match op {
                "count" => return self.counted(step, sessions.count(), rows),
                "reduce" => sessions.reduce(reduce(step)?),
                _ => {
                    let merge = function(step, "merge")?;
                    let merge = move |a: Values, b: Values| merge.combine(a.as_ref(), b.as_ref());
                    sessions.aggregate(init(step), add(step)?, merge)
                }
            }
        } else {
            let windows: TimeWindows = match (ms("tumbling"), ms("hopping"), ms("sliding")) {
                (Some(size), ..) => Tumbling::of_ms(size).grace_ms(grace).into(),
                (_, Some(size), _) => {
                    let every = ms("advance").ok_or("advance is missing")?;
                    Hopping::of_ms(size).every_ms(every).grace_ms(grace).into()
                }
                (.., Some(difference)) => Sliding::of_ms(difference).grace_ms(grace).into(),
                _ => return Err(format!("{window} is no window")),
            };
            let mut windows = grouped.windowed_by(windows);
            if on_close {
                windows = windows.emit_on_window_close();
            }
            if let Some(ms) = retention {
                windows = windows.retention(Duration::from_millis(ms));
            }
            match op {
                "count" => return self.counted(step, windows.count(), rows),
                "reduce" => windows.reduce(reduce(step)?),
                _ => windows.aggregate(init(step), add(step)?),
            }
        };
        Ok(Node::Windows(self.keep(step, table, rows)))
    }

    fn counted(
        &mut self,
        step: &Json,
        counts: Table<'b, Windowed<String>, u64>,
        rows: Rows,
    ) -> Result<Node<'b>> {
        let counts = self.keep(step, counts, rows);
        Ok(Node::Windows(counts.map_values(|_, count| number(*count))))
    }

    fn aggregate_table(
        &mut self,
        op: &str,
        step: &Json,
        grouped: &GroupedTable<'b, String, Value>,
    ) -> Result<Node<'b>> {
        if op == "count" {
            let rows = Rows { count: true, ..Rows::default() };
            return Ok(Node::Table(self.keep(step, grouped.count(), rows).map_values(|_, n| number(*n))));
        }
        let add = function(step, "add")?;
        let remove = function(step, "remove")?;
        let table = match op {
            "reduce" => grouped.reduce(
                move |old, value| add.combine(Some(&old), Some(value)),
                move |old, value| remove.combine(Some(&old), Some(value)),
            ),
            _ => grouped.aggregate(
                init(step),
                move |value, old: Values| add.combine(old.as_ref(), Some(value)),
                move |value, old: Values| remove.combine(old.as_ref(), Some(value)),
            ),
        };
        Ok(Node::Table(self.keep(step, table, Rows::default())))
    }
}

fn number(count: u64) -> Value {
    Value::Number(count as i64)
}

fn string<'j>(step: &'j Json, name: &str) -> Result<&'j str> {
    step[name].as_str().ok_or_else(|| format!("{name} is missing"))
}

fn function(step: &Json, name: &str) -> Result<Function> {
    Function::new(step.get(name).ok_or_else(|| format!("{name} is missing"))?)
}

fn reduce(step: &Json) -> Result<impl Fn(Values, &Values) -> Values + Send + Sync + 'static> {
    let add = function(step, "add")?;
    Ok(move |old: Values, value: &Values| add.combine(old.as_ref(), value.as_ref()))
}

fn init(step: &Json) -> impl Fn() -> Values + Send + Sync + 'static {
    let init = Value::from_json(&step["init"]);
    move || init.clone()
}

fn add(step: &Json) -> Result<impl Fn(&String, &Values, Values) -> Values + Send + Sync + 'static> {
    let add = function(step, "add")?;
    Ok(move |_: &String, value: &Values, old: Values| add.combine(old.as_ref(), value.as_ref()))
}

/// Steps that any stream can have.
fn on_changes<'b, K: Key + Data>(
    op: &str,
    step: &Json,
    stream: &Stream<'b, K, Values>,
    node: fn(Stream<'b, K, Values>) -> Node<'b>,
) -> Result<Node<'b>> {
    Ok(match op {
        "filter" | "filter_not" => {
            let condition = function(step, "if")?;
            let wanted = op == "filter";
            node(stream.filter(move |key, value| condition.test(key, value.as_ref()) == wanted))
        }
        "map_values" => {
            let map = function(step, "value")?;
            node(stream.map_values(move |key, value| map.value(key, value.as_ref())))
        }
        "flat_map_values" => {
            let map = function(step, "value")?;
            node(stream.flat_map_values(move |_, value| map.values(value.as_ref())))
        }
        "select_key" => {
            let key = function(step, "key")?;
            Node::Stream(stream.select_key(move |k, v| key.key(k, v.as_ref())))
        }
        "map" => {
            let key = function(step, "key")?;
            let value = function(step, "value")?;
            Node::Stream(stream.map(move |k, v| (key.key(k, v.as_ref()), value.value(k, v.as_ref()))))
        }
        "to" => {
            write(stream, string(step, "topic")?);
            node(stream.clone())
        }
        _ => return Err(format!("this stream has no step {op:?}; select_key may be missing before it")),
    })
}

/// Writes the results with their keys as JSON, because a key in a topic does not have the end of its window.
fn write<K: Key + 'static>(stream: &Stream<'_, K, Values>, topic: &str) {
    let shown = stream.select_key(|key, _| match key.window() {
        Some(window) => json!({"key": key.plain(), "window": window}).to_string(),
        None => json!({"key": key.plain()}).to_string(),
    });
    shown.to(topic);
}

fn join_streams<'b>(
    op: &str,
    step: &Json,
    left: &Stream<'b, Keys, Values>,
    right: &Stream<'b, Keys, Values>,
    join: Function,
) -> Result<Stream<'b, Keys, Values>> {
    let ms = |name: &str| std::time::Duration::from_millis(step["window"][name].as_u64().unwrap_or_default());
    let within = JoinWithin::of_ms(0).before(ms("before")).after(ms("after")).grace(ms("grace"));
    Ok(match op {
        "join" => left.join(right, within, move |a, b| join.combine(Some(a), Some(b))),
        "left_join" => left.left_join(right, within, move |a, b| join.combine(Some(a), b)),
        _ => left.outer_join(right, within, move |a, b| join.combine(a, b)),
    })
}

/// Counts the records between two ticks of a clock. The count is in a row, so that it outlasts a restart.
struct Ticks;

/// The key of that row.
const COUNT: u8 = 0;

impl Processor<Keys, Values> for Ticks {
    type Key = Keys;
    type Value = Values;

    fn process(&mut self, _: &Keys, _: &Values, _: i64, output: &mut Output<'_, Keys, Values>) {
        let count: i64 = output.get(&COUNT).unwrap_or(0);
        output.put(&COUNT, &(count + 1));
    }

    fn punctuate(&mut self, now_ms: i64, output: &mut Output<'_, Keys, Values>) {
        let count = Value::Number(output.get(&COUNT).unwrap_or(0));
        output.delete(&COUNT);
        output.send(Some("tick".to_owned()), Some(count), now_ms);
    }
}
