//! Joins of two tables where the left row names the key of the right one.
//!
//! The two rows can be in different partitions, so they exchange messages through two internal topics. A left row
//! subscribes to its foreign key with a request. The right side answers with the row of this key, at once and after
//! each change. An answer is applied only if the left row has not changed since the request.
//!
//! An inner join gets no answer for a right row that is still missing. So it cannot ignore an outdated answer that
//! deletes the result, unless the left row has changed its foreign key. Such a change is always answered.
//!
//! A request and its answers have a hash of the left value. That value can have other bytes when it is read and encoded
//! again, for example after its type has changed. So while messages are in flight, the hash of an answer is compared
//! with that of the last request ([`RequestHashes`]). At other times the subscription is that of the current row.

use std::collections::HashMap;
use std::sync::{Arc, OnceLock};

use siphasher::sip::SipHasher13;

use super::builder::Builder;
use super::fault::{Refusal, StepResult, stored};
use super::graph::StepKind;
use super::ids::TopicId;
use super::join::JoinKind;
use super::pair::{self, Pair};
use super::serde::{Data, Stored, bytes_of, copied, store_some};
use super::state::{Layout, Rows, StateLookup};
use super::table::{Getter, Table, TableNode};
use super::task::{MemorySlot, Task, TaskLocal};
use crate::base::types::TopicRole;
use crate::features::handlers::HandlerError;

/// What a left row requests from the right side, for its former or its current foreign key.
#[derive(Clone, Copy, PartialEq, Eq)]
enum Instruction {
    /// Unsubscribe: the row now has another foreign key.
    Unsubscribe,
    /// Unsubscribe, and answer so that the result is deleted: the row no longer has a foreign key.
    UnsubscribeAndDelete,
    /// Subscribe, and answer if the right row exists.
    IfFound,
    /// Subscribe, and answer in any case.
    Always,
}

impl Instruction {
    const ALL: [Instruction; 4] = [
        Instruction::Unsubscribe,
        Instruction::UnsubscribeAndDelete,
        Instruction::IfFound,
        Instruction::Always,
    ];

    fn from_tag(tag: i64) -> Option<Instruction> {
        Instruction::ALL.into_iter().find(|instruction| *instruction as i64 == tag)
    }
}

/// The value hash in the last request of each left row whose messages may be in flight, by the bytes of its key.
#[derive(Default)]
struct RequestHashes(HashMap<Vec<u8>, Option<u64>>);

/// With more hashes than this, a task sets `is_full`, so that all messages are delivered and the hashes can be dropped.
const REQUEST_HASHES_MAX: usize = 10_000;

impl TaskLocal for RequestHashes {
    fn commit_record(&mut self) {
        self.all_delivered();
    }

    fn roll_back_record(&mut self) {
        self.all_delivered();
    }

    fn all_delivered(&mut self) {
        self.0.clear();
    }
}

/// The data that the two stages on the left side of a join share.
struct ForeignJoin<F> {
    /// `Inner` or `Left`.
    kind: JoinKind,
    requests: TopicId,
    answers: TopicId,
    /// Returns the foreign key of a left row.
    foreign_key: F,
    request_hashes: MemorySlot<RequestHashes>,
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
        self.foreign::<K2, T, R::Inner>(JoinKind::Inner, other, select, move |left, right| {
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
        self.foreign::<K2, T, R::Inner>(JoinKind::Left, other, select, move |left, right| {
            join(left, right).into_inner()
        })
    }

    /// Builds a foreign key join of this (left) table with `other` (right). The two rows can be in different tasks, so
    /// they exchange messages through two internal topics, in three stages.
    fn foreign<K2: Data, T: Stored, R: Stored>(
        &self,
        kind: JoinKind,
        other: &Table<'b, K2::Inner, T>,
        select: impl Fn(&V) -> K2 + Send + Sync + 'static,
        join: impl Fn(&V, Option<&T>) -> Option<R> + Send + Sync + 'static,
    ) -> Table<'b, K, R> {
        let app = self.app;
        self.require_old_values();
        other.require_old_values();
        let left_row = self.getter();
        let right_row = other.getter();
        let (requests, answers) = {
            let mut graph = app.graph();
            let id = graph.steps.len();
            let requests =
                TopicRole::ForeignKeyJoin.name(&format!("KTABLE-FK-JOIN-SUBSCRIPTION-REGISTRATION-{id:010}"));
            let answers =
                TopicRole::ForeignKeyJoin.name(&format!("KTABLE-FK-JOIN-SUBSCRIPTION-RESPONSE-{id:010}"));
            let requests = graph.internal_topic::<K2::Inner>(requests);
            let answers = graph.internal_topic::<K>(answers);
            graph.step("KTABLE-SINK", &[self.step], StepKind::Sink(requests));
            (requests, answers)
        };
        let foreign_key = move |value: &Option<V>| select(value.as_ref()?).into_inner();
        let request_hashes = app.memory();
        let foreign_join = Arc::new(ForeignJoin { kind, requests, answers, foreign_key, request_hashes });
        // The stages are added in this order, because the names of stored states contain the numbers of their steps.
        self.add_request_stage(Arc::clone(&foreign_join));
        other.add_subscription_stage::<K>(app, right_row, requests, answers);
        self.add_result_stage(foreign_join, left_row, join)
    }

    /// Adds the first stage to the left table: a changed row unsubscribes from its old foreign key and subscribes to
    /// the new one.
    fn add_request_stage<K2, F>(&self, foreign_join: Arc<ForeignJoin<F>>)
    where
        K2: Stored,
        F: Fn(&Option<V>) -> Option<K2> + Send + Sync + 'static,
    {
        let ForeignJoin { kind, requests, .. } = *foreign_join;
        self.node.out.add(Box::new(move |task, key, change, time| {
            let new_foreign = (foreign_join.foreign_key)(change.new);
            let old_foreign = (foreign_join.foreign_key)(change.old);
            let has_same_foreign_key = key_bytes(&new_foreign)? == key_bytes(&old_foreign)?;
            let hash = change.new.as_ref().map(hash).transpose()?;
            let RequestHashes(hashes) = task.memory(&foreign_join.request_hashes);
            hashes.insert(bytes_of(key)?, hash);
            // With too many hashes, ask the owner of the task to deliver all messages, after which the hashes are
            // dropped.
            task.is_full |= hashes.len() > REQUEST_HASHES_MAX;
            let mut request = |foreign: &Option<K2>, instruction| {
                send_request(task, requests, foreign, key, instruction, hash, time)
            };
            let has_or_had_row = change.new.is_some() || change.old.is_some();
            let has_or_had_foreign_key = new_foreign.is_some() || old_foreign.is_some();
            let result_can_change =
                if kind == JoinKind::Left { has_or_had_row } else { has_or_had_foreign_key };
            if !result_can_change {
                return Ok(());
            }
            if kind == JoinKind::Inner && new_foreign.is_none() {
                return request(&old_foreign, Instruction::UnsubscribeAndDelete);
            }
            let leaves_old_foreign_key = old_foreign.is_some() && !has_same_foreign_key;
            if leaves_old_foreign_key {
                request(&old_foreign, Instruction::Unsubscribe)?;
            }
            // A left join has a result without a right row too. After a change of the foreign key, the result of the
            // old one must be deleted even if the new right row is missing.
            let must_answer = kind == JoinKind::Left || leaves_old_foreign_key;
            request(&new_foreign, if must_answer { Instruction::Always } else { Instruction::IfFound })
        }));
    }

    /// Adds the second stage to the right table: it stores the subscriptions, and answers each request and each change
    /// of a row. `L` is the key type of the left table.
    fn add_subscription_stage<L: Stored>(
        &self,
        app: &Builder,
        right_row: Getter<K, V>,
        requests: TopicId,
        answers: TopicId,
    ) {
        // The source step needs the state with the subscriptions, but that state can only be added to the graph after
        // the source. So the source gets a cell, which is filled below.
        let subscriptions_cell = Arc::new(OnceLock::new());
        let subscriptions: Arc<OnceLock<Subscriptions<K, L>>> = Arc::clone(&subscriptions_cell);
        let source = app.read_raw(requests, move |task, foreign, request, time| {
            let subscriptions = *subscriptions.get().expect("it is set before the first record");
            handle_request(task, subscriptions, &right_row, answers, foreign, request, time)
        });
        let subscriptions = {
            let mut graph = app.graph();
            let step = graph.join("KTABLE-FK-JOIN-SUBSCRIPTION", &[source, self.step], StepKind::TableChange);
            graph.step("KTABLE-SINK", &[step], StepKind::Sink(answers));
            *subscriptions_cell.get_or_init(|| {
                let state = graph.state::<Subscription<K, L>, u64>(Layout::Plain, step);
                graph.states[state.0].rows_begin_with_key = false;
                Rows::new(state)
            })
        };
        self.node.out.add(Box::new(move |task, key, change, time| {
            for (left, hash) in subscribers(task, subscriptions, key)? {
                send_answer(task, answers, &left, Some(key), change.new.as_ref(), Some(hash), time)?;
            }
            Ok(())
        }));
    }

    /// Adds the third stage to the left table: an answer is joined with the current row, unless it is outdated. Returns
    /// the joined table.
    fn add_result_stage<K2, F, T: Stored, R: Stored>(
        &self,
        foreign_join: Arc<ForeignJoin<F>>,
        left_row: Getter<K, V>,
        join: impl Fn(&V, Option<&T>) -> Option<R> + Send + Sync + 'static,
    ) -> Table<'b, K, R>
    where
        K2: Stored,
        F: Fn(&Option<V>) -> Option<K2> + Send + Sync + 'static,
    {
        let app = self.app;
        let ForeignJoin { kind, requests, answers, .. } = *foreign_join;
        let node = TableNode::new();
        let results = Arc::clone(&node);
        let source = app.read_raw(answers, move |task, key, answer, time| {
            let requested_hash =
                task.memory(&foreign_join.request_hashes).0.get(key.unwrap_or_default()).copied().flatten();
            let key: K = stored(K::load(key.unwrap_or_default()))?;
            // `foreign_key_tag` is a hash of the foreign key that the answer is about, or `NO_KEY` if the left row had
            // no foreign key. `answered_hash` is the hash of the left value in the request.
            let Pair { tag: foreign_key_tag, first: right_value, second: answered_hash } =
                stored(Pair::<T, u64>::load(answer.unwrap_or_default()))?;
            let current = left_row(task, &key)?.map(|(value, _)| value);
            let names_current_foreign_key = || -> Result<bool, Refusal> {
                Ok(foreign_key_tag != NO_KEY
                    && foreign_key_tag == key_tag((foreign_join.foreign_key)(&current).as_ref())?)
            };
            // The hash that an up-to-date answer has. If a request for this row is in flight, it is the hash in that
            // request. If none is, the subscription belongs to the current row, so any answer about its foreign key is
            // up to date.
            let current_hash = match &current {
                None => None,
                Some(_) if requested_hash.is_some() => requested_hash,
                Some(_) if names_current_foreign_key()? => answered_hash,
                // No request is in flight, and the answer does not name the row's foreign key. So an earlier version of
                // this crate has left it in a stored topic. Compare with the hash of the current value.
                Some(value) => Some(hash(value)?),
            };
            let has_result = right_value.is_some() || kind == JoinKind::Left;
            // An outdated answer is ignored if it would produce a result. An outdated answer that deletes the result of
            // an inner join may still have to be applied, because an inner join gets no later answer while the right
            // row is missing.
            let is_outdated = current_hash != answered_hash;
            if is_outdated {
                if has_result {
                    return Ok(());
                }
                let foreign = (foreign_join.foreign_key)(&current);
                match foreign_key_tag {
                    // Apply the deletion if it is about the row's current foreign key. Answers about one foreign key
                    // come in order, so no newer one has been applied.
                    tag if tag == key_tag(foreign.as_ref())? => {}
                    // The row had lost its foreign key and has one again. The answer for that key may have come
                    // already, or may never come, so request an answer again.
                    NO_KEY => {
                        return send_request(
                            task,
                            requests,
                            &foreign,
                            &key,
                            Instruction::Always,
                            current_hash,
                            time,
                        );
                    }
                    // Ignore the deletion: the row has another foreign key now, and such a change is always answered.
                    _ => return Ok(()),
                }
            }
            let result = match current {
                Some(value) if has_result => join(&value, right_value.as_ref()),
                _ => None,
            };
            results.replace(task, &key, &result, time)
        });
        let parents = [source, self.step];
        let step = app.graph().join("KTABLE-FK-JOIN-OUTPUT", &parents, StepKind::TableChange);
        Table::replaced_by_records(app, step, node)
    }
}

fn key_bytes<K: Stored>(key: &Option<K>) -> Result<Option<Vec<u8>>, Refusal> {
    key.as_ref().map(bytes_of).transpose()
}

/// The tag of an answer that does not name a foreign key.
const NO_KEY: i64 = 0;

/// Returns the hash that identifies the foreign key in an answer. It is odd, so it differs from [`NO_KEY`].
fn key_tag<K2: Stored>(foreign: Option<&K2>) -> Result<i64, Refusal> {
    let Some(foreign) = foreign else { return Ok(NO_KEY) };
    Ok(hash(foreign)? as i64 | 1)
}

/// Identifies the value of a left row, or a foreign key.
fn hash<V: Stored>(value: &V) -> Result<u64, Refusal> {
    Ok(SipHasher13::new().hash(&bytes_of(value)?))
}

/// Sends the request of the left row `key` to the task of the foreign key. `hash` is that of the left value.
fn send_request<K2: Stored, K: Stored>(
    task: &mut Task,
    requests: TopicId,
    foreign: &Option<K2>,
    key: &K,
    instruction: Instruction,
    hash: Option<u64>,
    time: i64,
) -> StepResult {
    let value = |out: &mut Vec<u8>| pair::write_value(out, instruction as i64, Some(key), hash.as_ref());
    task.send(requests, |out| store_some(foreign.as_ref(), out), value, time)
}

/// Sends an answer from the right table of the join to the task of the left row with the key `key`.
///
/// `foreign` is the foreign key that the answer is about, and `row` the value that the right table has for it, if any.
/// Both are `None` in the answer to a left row that has lost its foreign key. `hash` is the hash of the left row's
/// value, as sent in its request. The receiver recognizes an outdated answer by it.
fn send_answer<K: Stored, K2: Stored, T: Stored>(
    task: &mut Task,
    answers: TopicId,
    key: &K,
    foreign: Option<&K2>,
    row: Option<&T>,
    hash: Option<u64>,
    time: i64,
) -> StepResult {
    // The answer carries only a hash of the foreign key, or `NO_KEY`. By it the receiver checks whether the left row
    // still has this foreign key.
    let tag = key_tag(foreign)?;
    let value = |out: &mut Vec<u8>| pair::write_value(out, tag, row, hash.as_ref());
    task.send(answers, |out| store_some(Some(key), out), value, time)
}

/// The right side of a foreign key join: handles a request in which a left row subscribes to the right row with the key
/// `foreign`, or unsubscribes from it. Stores or deletes the subscription, and sends the right row to the topic
/// `answers` if the request's `Instruction` asks for an answer.
fn handle_request<K2: Stored, K: Stored, T: Stored>(
    task: &mut Task,
    subscriptions: Subscriptions<K2, K>,
    right_row: &Getter<K2, T>,
    answers: TopicId,
    foreign: Option<&[u8]>,
    request: Option<&[u8]>,
    time: i64,
) -> StepResult {
    // A request has the number of its instruction (`tag`), the key of the left row, and a hash of the left value.
    let Pair { tag, first: left, second: left_hash } =
        stored(Pair::<K, u64>::load(request.unwrap_or_default()))?;
    let (Some(instruction), Some(left)) = (Instruction::from_tag(tag), left) else {
        return Ok(());
    };
    let mut foreign: Option<K2> = stored(foreign.map(K2::load).transpose())?;
    let mut row = None;
    let mut time = time;
    if let Some(key) = foreign {
        if let Some((value, row_time)) = right_row(task, &key)? {
            row = Some(value);
            time = time.max(row_time);
        }
        let subscription = Subscription { foreign: key, left: copied(&left)? };
        let subscribes = matches!(instruction, Instruction::IfFound | Instruction::Always);
        let hash = if subscribes { left_hash } else { None };
        subscriptions.put(task, &subscription, &hash, time)?;
        foreign = Some(subscription.foreign);
    }
    match instruction {
        Instruction::Unsubscribe => Ok(()),
        Instruction::IfFound if row.is_none() => Ok(()),
        Instruction::UnsubscribeAndDelete => {
            // The left row has lost its foreign key, so the answer has no foreign key and no right row.
            send_answer::<K, K2, T>(task, answers, &left, None, None, left_hash, time)
        }
        Instruction::IfFound | Instruction::Always => {
            send_answer(task, answers, &left, foreign.as_ref(), row.as_ref(), left_hash, time)
        }
    }
}

/// Returns the keys of the left rows that subscribe to `foreign`, in key order, with the hashes of their values.
fn subscribers<K2: Stored, K: Stored>(
    task: &Task,
    subscriptions: Subscriptions<K2, K>,
    foreign: &K2,
) -> StepResult<Vec<(K, u64)>> {
    let mut subscribers = Vec::new();
    let foreign = prefix_of(foreign)?;
    let state = &mut *task.state(subscriptions.state());
    Rows::scan_prefix(state, &foreign, |subscription: Subscription<K2, K>, hash: u64| {
        subscribers.push((subscription.left, hash));
    })?;
    Ok(subscribers)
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
    pair::write_with_length(&mut bytes, Some(foreign)).map(|()| bytes)
}

impl<K2: Stored, K: Stored> Stored for Subscription<K2, K> {
    fn encodings() -> Vec<&'static str> {
        [K2::encodings(), K::encodings()].concat()
    }

    fn store(&self, out: &mut Vec<u8>) -> Result<(), Refusal> {
        pair::write_with_length(out, Some(&self.foreign))?;
        self.left.store(out)
    }

    fn task_key(mut stored: &[u8], without_times: bool) -> Option<&[u8]> {
        K2::task_key(pair::take_with_length(&mut stored)?, without_times)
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
