//! Joins of two tables where the left row names the key of the right one.
//!
//! Both rows can be in different partitions, so they exchange messages through two internal topics. A left row
//! subscribes to the key that it names. The other side answers with the row of this key, now and after each
//! change. An answer counts only if the left row is still the one that asked.
//!
//! An inner join gets no answer for a right row that is still missing. So it cannot ignore an outdated answer that
//! deletes the result, unless the left row has changed its foreign key. Such a change is always answered.
//!
//! A request and its answers have a hash of the left value. That value can have other bytes when it is read and encoded
//! again, for example after its type has changed. So the hash of an answer is compared with that of the last request
//! while messages are on their way ([`Asked`]). At other times the subscription is that of the current row.

use std::collections::HashMap;
use std::hash::Hasher;
use std::sync::{Arc, OnceLock};

use siphasher::sip::SipHasher13;

use super::fault::{Refusal, StepResult, stored};
use super::graph::StepKind;
use super::ids::TopicId;
use super::pair::Pair;
use super::serde::{Data, Stored, bytes_of, copied, store_some};
use super::state::{Layout, Rows, StateLookup};
use super::table::{Table, TableNode};
use super::task::{Remembered, Task};
use crate::HandlerError;
use crate::types::TopicRole;

/// The request of a left row to the key that it named before or names now.
#[derive(Clone, Copy, PartialEq, Eq)]
enum Instruction {
    /// The row no longer names this key.
    Leave,
    /// The row no longer names any key, so its result must be deleted.
    LeaveAndDelete,
    /// An answer if the right row exists.
    IfFound,
    /// An answer in any case.
    Always,
}

impl Instruction {
    const ALL: [Instruction; 4] =
        [Instruction::Leave, Instruction::LeaveAndDelete, Instruction::IfFound, Instruction::Always];

    fn from_mark(mark: i64) -> Option<Instruction> {
        Instruction::ALL.into_iter().find(|ask| *ask as i64 == mark)
    }
}

/// The hash in the last request of each left row that has changed lately, by the bytes of its key.
#[derive(Default)]
struct Asked(HashMap<Vec<u8>, Option<u64>>);

/// With more rows than this, a task asks its owner to let it forget them.
const ASKED_MAX: usize = 10_000;

impl Remembered for Asked {
    fn settle(&mut self, _: bool) {
        self.all_delivered();
    }

    fn all_delivered(&mut self) {
        self.0.clear();
    }
}

impl<'b, K: Stored, V: Stored> Table<'b, K, V> {
    /// Joins each row with the row of another table whose key `select` returns. Rows for which it returns
    /// `None`, or a key that the other table does not have, are left out.
    ///
    /// ```
    /// # use logstead::stream::Builder;
    /// let app = Builder::new("shop");
    /// let customers = app.table::<String, String>("customers");
    /// app.table::<u64, String>("orders")
    ///     .join_foreign(&customers, |customer| customer.clone(), |order, name| format!("{order}: {name}"))
    ///     .named("orders-with-names");
    /// ```
    pub fn join_foreign<K2: Data, T: Stored, R: Data>(
        &self,
        other: &Table<'b, K2::Inner, T>,
        select: impl Fn(&V) -> K2 + Send + Sync + 'static,
        join: impl Fn(&V, &T) -> R + Send + Sync + 'static,
    ) -> Table<'b, K, R::Inner> {
        self.foreign::<K2, T, R::Inner>(false, other, select, move |left, right| {
            join(left, right?).into_inner()
        })
    }

    /// Like [`Table::join_foreign`], but also with the rows that have no partner.
    pub fn left_join_foreign<K2: Data, T: Stored, R: Data>(
        &self,
        other: &Table<'b, K2::Inner, T>,
        select: impl Fn(&V) -> K2 + Send + Sync + 'static,
        join: impl Fn(&V, Option<&T>) -> R + Send + Sync + 'static,
    ) -> Table<'b, K, R::Inner> {
        self.foreign::<K2, T, R::Inner>(true, other, select, move |left, right| {
            join(left, right).into_inner()
        })
    }

    fn foreign<K2: Data, T: Stored, R: Stored>(
        &self,
        is_left: bool,
        other: &Table<'b, K2::Inner, T>,
        select: impl Fn(&V) -> K2 + Send + Sync + 'static,
        join: impl Fn(&V, Option<&T>) -> Option<R> + Send + Sync + 'static,
    ) -> Table<'b, K, R> {
        let app = self.app;
        self.send_old(true);
        other.send_old(true);
        let left_row = self.getter();
        let right_row = other.getter();
        let (asks, answers) = {
            let mut graph = app.graph();
            let id = graph.steps.len();
            let asks =
                TopicRole::ForeignKeyJoin.name(&format!("KTABLE-FK-JOIN-SUBSCRIPTION-REGISTRATION-{id:010}"));
            let answers =
                TopicRole::ForeignKeyJoin.name(&format!("KTABLE-FK-JOIN-SUBSCRIPTION-RESPONSE-{id:010}"));
            let asks = graph.internal_topic::<K2::Inner>(asks);
            let answers = graph.internal_topic::<K>(answers);
            graph.step("KTABLE-SINK", &[self.step], StepKind::Sink(asks));
            (asks, answers)
        };

        // A left row changes: it leaves the old key and asks for the new one.
        let foreign_key = Arc::new(move |value: &Option<V>| select(value.as_ref()?).into_inner());
        let foreign = Arc::clone(&foreign_key);
        let asked = Arc::new(app.memory::<Asked>());
        let noted = Arc::clone(&asked);
        self.node.out.add(Box::new(move |task, key, change, time| {
            let new = foreign(change.new);
            let old = foreign(change.old);
            let same = bytes(&new)? == bytes(&old)?;
            let hash = change.new.as_ref().map(hash).transpose()?;
            let Asked(hashes) = task.memory(&noted);
            hashes.insert(bytes_of(key)?, hash);
            task.is_full |= hashes.len() > ASKED_MAX;
            let mut ask =
                |foreign: &Option<K2::Inner>, ask| send_ask(task, asks, foreign, key, ask, hash, time);
            let is_known = change.old.is_some();
            if is_left && change.new.is_none() && !is_known || !is_left && new.is_none() && old.is_none() {
                return Ok(());
            }
            if !is_left && new.is_none() {
                return ask(&old, Instruction::LeaveAndDelete);
            }
            if old.is_some() && !same {
                ask(&old, Instruction::Leave)?;
            }
            let must_answer = is_left || old.is_some() && !same;
            ask(&new, if must_answer { Instruction::Always } else { Instruction::IfFound })
        }));

        // The right side remembers who asked, and answers.
        let read = Arc::clone(&right_row);
        let known = Arc::new(OnceLock::new());
        let subscriptions: Arc<OnceLock<Subscriptions<K2::Inner, K>>> = Arc::clone(&known);
        let source = app.read_raw(asks, move |task, foreign, ask, time| {
            let subscriptions = *subscriptions.get().expect("it is set before the first record");
            receive(task, subscriptions, &read, answers, foreign, ask, time)
        });
        let subscriptions = {
            let mut graph = app.graph();
            let step =
                graph.join("KTABLE-FK-JOIN-SUBSCRIPTION", &[source, other.step], StepKind::TableChange);
            graph.step("KTABLE-SINK", &[step], StepKind::Sink(answers));
            *known.get_or_init(|| {
                let state = graph.state::<Subscription<K2::Inner, K>, u64>(Layout::Plain, step);
                graph.states[state.0].rows_begin_with_key = false;
                Rows::new(state)
            })
        };
        other.node.out.add(Box::new(move |task, key, change, time| {
            for (left, hash) in subscribers(task, subscriptions, key)? {
                send_answer(task, answers, &left, Some(key), change.new.as_ref(), Some(hash), time)?;
            }
            Ok(())
        }));

        // The answer meets the left row again.
        let node = TableNode::new();
        let results = Arc::clone(&node);
        let source = app.read_raw(answers, move |task, key, answer, time| {
            let last_hash = task.memory(&asked).0.get(key.unwrap_or_default()).copied().flatten();
            let key: K = stored(K::load(key.unwrap_or_default()))?;
            let answer = stored(Pair::<T, u64>::load(answer.unwrap_or_default()))?;
            let current = left_row(task, &key)?.map(|(value, _)| value);
            let is_about_current = || -> Result<bool, Refusal> {
                Ok(answer.mark != NO_KEY && answer.mark == key_mark(foreign_key(&current).as_ref())?)
            };
            let current_hash = match &current {
                None => None,
                Some(_) if last_hash.is_some() => last_hash,
                Some(_) if is_about_current()? => answer.second,
                // An earlier version has left this answer in a topic.
                Some(value) => Some(hash(value)?),
            };
            let found = answer.first.is_some() || is_left;
            if current_hash != answer.second {
                if found {
                    return Ok(());
                }
                let foreign = foreign_key(&current);
                match answer.mark {
                    // Answers about one foreign key come in order, so no newer one has been applied.
                    mark if mark == key_mark(foreign.as_ref())? => {}
                    // The row has a foreign key again, and its answer may or may not have come.
                    NO_KEY => {
                        return send_ask(task, asks, &foreign, &key, Instruction::Always, current_hash, time);
                    }
                    _ => return Ok(()),
                }
            }
            let result = match current {
                Some(value) if found => join(&value, answer.first.as_ref()),
                _ => None,
            };
            results.replace(task, &key, &result, time)
        });
        let after = [source, self.step];
        let step = app.graph().join("KTABLE-FK-JOIN-OUTPUT", &after, StepKind::TableChange);
        Table::replaced_by_records(app, step, node)
    }
}

fn bytes<K: Stored>(key: &Option<K>) -> Result<Option<Vec<u8>>, Refusal> {
    key.as_ref().map(bytes_of).transpose()
}

/// The mark of an answer that does not name a foreign key.
const NO_KEY: i64 = 0;

/// Identifies the foreign key in an answer.
fn key_mark<K2: Stored>(foreign: Option<&K2>) -> Result<i64, Refusal> {
    let Some(foreign) = foreign else { return Ok(NO_KEY) };
    Ok(hash(foreign)? as i64 | 1)
}

/// Identifies the value of a left row, or a foreign key.
fn hash<V: Stored>(value: &V) -> Result<u64, Refusal> {
    let mut hasher = SipHasher13::new();
    hasher.write(&bytes_of(value)?);
    Ok(hasher.finish())
}

fn send_ask<K2: Stored, K: Stored>(
    task: &mut Task,
    asks: TopicId,
    foreign: &Option<K2>,
    key: &K,
    ask: Instruction,
    hash: Option<u64>,
    time: i64,
) -> StepResult {
    let value =
        |out: &mut Vec<u8>| super::pair::write(out, ask as i64, Some(key), hash.as_ref()).map(|()| true);
    task.send(asks, |out| store_some(foreign.as_ref(), out), value, time)
}

fn send_answer<K: Stored, K2: Stored, T: Stored>(
    task: &mut Task,
    answers: TopicId,
    key: &K,
    foreign: Option<&K2>,
    row: Option<&T>,
    hash: Option<u64>,
    time: i64,
) -> StepResult {
    let mark = key_mark(foreign)?;
    let value = |out: &mut Vec<u8>| super::pair::write(out, mark, row, hash.as_ref()).map(|()| true);
    task.send(answers, |out| store_some(Some(key), out), value, time)
}

fn receive<K2: Stored, K: Stored, T: Stored>(
    task: &mut Task,
    subscriptions: Subscriptions<K2, K>,
    read: &super::table::Getter<K2, T>,
    answers: TopicId,
    foreign: Option<&[u8]>,
    ask: Option<&[u8]>,
    time: i64,
) -> StepResult {
    let message = stored(Pair::<K, u64>::load(ask.unwrap_or_default()))?;
    let (Some(ask), Some(left)) = (Instruction::from_mark(message.mark), message.first) else {
        return Ok(());
    };
    let mut foreign: Option<K2> = stored(foreign.map(K2::load).transpose())?;
    let mut row = None;
    let mut time = time;
    if let Some(key) = foreign {
        if let Some((value, row_time)) = read(task, &key)? {
            row = Some(value);
            time = time.max(row_time);
        }
        let subscription = Subscription { foreign: key, left: copied(&left)? };
        let stays = matches!(ask, Instruction::IfFound | Instruction::Always);
        let hash = if stays { message.second } else { None };
        subscriptions.put(task, &subscription, &hash, time)?;
        foreign = Some(subscription.foreign);
    }
    match ask {
        Instruction::Leave => Ok(()),
        Instruction::IfFound if row.is_none() => Ok(()),
        Instruction::LeaveAndDelete => {
            send_answer::<K, K2, T>(task, answers, &left, None, None, message.second, time)
        }
        _ => send_answer(task, answers, &left, foreign.as_ref(), row.as_ref(), message.second, time),
    }
}

/// The left rows that name this key, with the hashes of their values, by key.
fn subscribers<K2: Stored, K: Stored>(
    task: &Task,
    subscriptions: Subscriptions<K2, K>,
    foreign: &K2,
) -> StepResult<Vec<(K, u64)>> {
    let mut found = Vec::new();
    let foreign = prefix_of(foreign)?;
    let state = &mut *task.state(subscriptions.state());
    Rows::scan_prefix(state, &foreign, |subscription: Subscription<K2, K>, hash: u64| {
        found.push((subscription.left, hash));
    })?;
    Ok(found)
}

/// The hash of each left row, by the key that it names and its own key.
type Subscriptions<K2, K> = Rows<Subscription<K2, K>, u64>;

/// The key of a right row and that of a left row that names it.
struct Subscription<K2, K> {
    foreign: K2,
    left: K,
}

/// The bytes with which all subscriptions to a key begin: its length and itself.
fn prefix_of<K2: Stored>(foreign: &K2) -> Result<Vec<u8>, Refusal> {
    let mut bytes = Vec::new();
    super::pair::write_with_length(&mut bytes, Some(foreign)).map(|()| bytes)
}

impl<K2: Stored, K: Stored> Stored for Subscription<K2, K> {
    fn encodings() -> Vec<&'static str> {
        [K2::encodings(), K::encodings()].concat()
    }

    fn store(&self, out: &mut Vec<u8>) -> Result<(), Refusal> {
        super::pair::write_with_length(out, Some(&self.foreign))?;
        self.left.store(out)
    }

    fn task_key(mut stored: &[u8], without_times: bool) -> Option<&[u8]> {
        K2::task_key(super::pair::take_with_length(&mut stored)?, without_times)
    }

    fn record_key(stored: &[u8]) -> Option<&[u8]> {
        let (length, rest) = stored.split_first_chunk()?;
        K::record_key(rest.get(u32::from_be_bytes(*length) as usize..)?)
    }

    fn load(bytes: &[u8]) -> Result<Self, HandlerError> {
        let split = || {
            let (length, rest) = bytes.split_first_chunk()?;
            rest.split_at_checked(u32::from_be_bytes(*length) as usize)
        };
        let (foreign, left) = split().ok_or("the row is no subscription")?;
        Ok(Subscription { foreign: K2::load(foreign)?, left: K::load(left)? })
    }
}
