//! Runs a topology in a test, without a store, threads or a clock.

use std::collections::VecDeque;
use std::sync::Arc;
use std::time::Duration;

use parking_lot::Mutex;

use super::builder::Builder;
use super::fault::{Fault, Refusal, StepResult};
use super::graph::{TimerClock, Topology};
use super::ids::TopicId;
use super::messages::Message;
use super::serde::{Data, Stored, publish};
use super::state::{LocalState, SharedState};
use super::task::Task;
use super::view::View;
use crate::base::config::to_ms;
use crate::base::debug::debug_fields;
use crate::{ErrorKind, Header, Headers, Result};

/// Runs a topology without threads, files or a clock, record by record.
///
/// All topics have one partition. The driver processes each record completely before it returns, with all
/// internal topics that it goes through.
///
/// ```
/// use logstead::stream::{Builder, TestDriver};
///
/// let app = Builder::new("orders");
/// app.stream::<String, u64>("orders").group_by_key().reduce(|sum, euros| sum + euros).named("sums");
///
/// let mut driver = TestDriver::new(app)?;
/// driver.push("orders", "alice".to_owned(), 20_u64, 0)?;
/// driver.push("orders", "alice".to_owned(), 22_u64, 1)?;
/// assert_eq!(driver.table::<String, u64>("sums")?.get(&"alice".to_owned())?, Some(42));
/// # Ok::<(), logstead::Error>(())
/// ```
pub struct TestDriver {
    topology: Topology,
    states: Vec<SharedState>,
    task: Task,
    /// The records that the task has sent and that the driver has not routed yet.
    sent: VecDeque<RawRecord>,
    /// The records that went to topics of the user and were not read yet.
    results: Vec<RawRecord>,
    now: i64,
}

debug_fields!(TestDriver, self => now_ms: self.now);

/// A record that the topology has sent.
#[derive(Clone, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub struct TestRecord<K, V> {
    /// The topic.
    pub topic: String,
    /// The key.
    pub key: K,
    /// The value.
    pub value: V,
    /// The timestamp in milliseconds.
    pub timestamp_ms: i64,
    /// The names and values of the headers: see [`Builder::pass_headers`].
    pub headers: Vec<(String, Option<Vec<u8>>)>,
}

struct RawRecord {
    topic: TopicId,
    key: Option<Vec<u8>>,
    value: Option<Vec<u8>>,
    headers: Vec<u8>,
    time: i64,
    is_detached: bool,
}

impl TestDriver {
    /// Starts a topology with empty states, at the time 0.
    ///
    /// # Errors
    /// Returns [`ErrorKind::InvalidTopology`] if the topology contains a mistake.
    pub fn new(app: Builder) -> Result<TestDriver> {
        let topology = app.build()?;
        let states = topology.states.iter();
        let states: Vec<SharedState> =
            states.map(|state| Arc::new(Mutex::new(LocalState::temporary(&state.name)))).collect();
        let shared = states.iter().cloned().map(Some).collect();
        let mut task = Task::new(topology.memories, shared);
        topology.start_timers(&mut task, 0);
        // A task that is set to skip failed records keeps undo logs, with which `finish` rolls back a record that
        // fails.
        let task = task.skipping();
        Ok(TestDriver { topology, states, task, sent: VecDeque::new(), results: Vec::new(), now: 0 })
    }

    /// Adds a record to a topic and processes it.
    ///
    /// # Errors
    /// - [`ErrorKind::UnknownTopic`] if the topology does not read the topic
    /// - [`ErrorKind::StreamFailed`] if the record cannot be decoded, or a function panics. As with
    ///   [`OnError::Skip`](crate::pool::OnError::Skip), a record that fails changes no table and has no results.
    pub fn push<K: Data, V: Data>(&mut self, topic: &str, key: K, value: V, timestamp_ms: i64) -> Result<()> {
        self.push_with_headers(topic, key, value, timestamp_ms, &[])
    }

    /// Like [`TestDriver::push`], for a record with headers.
    ///
    /// # Errors
    /// Returns the errors of [`TestDriver::push`].
    pub fn push_with_headers<K: Data, V: Data>(
        &mut self,
        topic: &str,
        key: K,
        value: V,
        timestamp_ms: i64,
        headers: &[Header<'_>],
    ) -> Result<()> {
        let mut key_bytes = Vec::new();
        let mut value_bytes = Vec::new();
        let unencodable =
            |why: Refusal| ErrorKind::Unencodable { topic: topic.to_owned(), why: why.to_string() };
        let has_key = publish(&key, &mut key_bytes).map_err(unencodable)?;
        let has_value = publish(&value, &mut value_bytes).map_err(unencodable)?;
        let key = has_key.then_some(&key_bytes[..]);
        let value = has_value.then_some(&value_bytes[..]);
        let unknown_topic = || ErrorKind::UnknownTopic { topic: topic.to_owned() };
        let topic = self.source(topic).ok_or_else(unknown_topic)?;
        let mut header_bytes = Vec::new();
        let mut passed_bytes = Vec::new();
        let headers = Headers::collect(&mut header_bytes, || {
            headers.iter().map(|header| (header.key.as_bytes(), header.value))
        });
        let headers = self.topology.passed_headers(headers, &mut passed_bytes);
        let outcome = self.process(&Message { headers, ..Message::new(topic, key, value, timestamp_ms) });
        self.finish(outcome)
    }

    /// Finds the topic of the user with this name, if the topology reads it.
    fn source(&self, name: &str) -> Option<TopicId> {
        let mut sources = self.topology.sources.iter().map(|source| source.topic);
        sources.find(|topic| {
            let topic = &self.topology.topics[topic.0];
            topic.name == name && !topic.internal
        })
    }

    /// Advances the wall clock, and calls the processors that are due.
    ///
    /// # Errors
    /// Returns [`ErrorKind::StreamFailed`] if a function panics.
    pub fn advance_ms(&mut self, ms: u64) -> Result<()> {
        self.now = self.now.saturating_add_unsigned(ms);
        let outcome = self.topology.fire(&mut self.task, TimerClock::Wall, self.now);
        self.finish(outcome)
    }

    /// Like [`TestDriver::advance_ms`], with a `Duration`. It is rounded up to whole milliseconds.
    ///
    /// # Errors
    /// Returns the errors of [`TestDriver::advance_ms`].
    pub fn advance(&mut self, duration: Duration) -> Result<()> {
        self.advance_ms(to_ms(duration))
    }

    /// Processes one message, and then fires the stream-time timers that it makes due.
    fn process(&mut self, message: &Message<'_>) -> StepResult {
        if message.is_detached {
            self.task.detached(|task| self.topology.process(task, message))?;
        } else {
            self.topology.process(&mut self.task, message)?;
        }
        self.topology.fire(&mut self.task, TimerClock::Stream, message.time)
    }

    /// Processes all that follows from an input record or a timer, and then commits the changes of the task, or rolls
    /// them back if anything has failed. `outcome` is the result of processing the record or firing the timer.
    fn finish(&mut self, outcome: StepResult) -> Result<()> {
        let results_before = self.results.len();
        let outcome = outcome.and_then(|()| self.route_sent());
        let rollback = if outcome.is_ok() {
            self.task.commit_record();
            Ok(())
        } else {
            self.task.sent.clear();
            self.sent.clear();
            self.results.truncate(results_before);
            self.task.roll_back_record()
        };
        // Tell the steps that no message is in flight any more.
        self.task.all_delivered();
        // The failures of results that come from timers or closed windows cause no rollback. The first of them is
        // reported if nothing else has failed, and the rest are dropped.
        let detached_fault = self.task.faults.drain(..).next();
        if let Err(fault) = rollback.and(outcome) {
            return Err(self.error(*fault));
        }
        match detached_fault {
            Some(fault) => Err(self.error(fault)),
            None => Ok(()),
        }
    }

    /// Routes the records that the task has sent, until none is left. Those for topics that the topology reads are
    /// processed, and those for topics of the user are kept as results.
    fn route_sent(&mut self) -> StepResult {
        loop {
            // Flush the partial counts of `count_by`, so that its table changes after each record.
            self.topology.release(&mut self.task)?;
            self.queue_sent();
            let Some(record) = self.sent.pop_front() else { return Ok(()) };
            let is_read_by_topology = self.topology.sources.iter().any(|source| source.topic == record.topic);
            if is_read_by_topology {
                let message =
                    Message::new(record.topic, record.key.as_deref(), record.value.as_deref(), record.time);
                let headers = Headers::from_appended(&record.headers);
                self.process(&Message { headers, is_detached: record.is_detached, ..message })?;
            }
            if !self.topology.topics[record.topic.0].internal {
                self.results.push(record);
            }
        }
    }

    /// Moves the records that the task has sent to the end of the driver's queue.
    fn queue_sent(&mut self) {
        self.sent.extend(self.task.sent.iter().map(|message| {
            let Message { topic, key, value, time, is_detached, .. } = message;
            let mut headers = Vec::new();
            message.headers.append_to(&mut headers);
            let key = key.map(<[u8]>::to_vec);
            let value = value.map(<[u8]>::to_vec);
            RawRecord { topic, key, value, headers, time, is_detached }
        }));
        self.task.sent.clear();
    }

    fn error(&self, fault: Fault) -> crate::Error {
        fault.into_error(&self.topology.name, None, false)
    }

    /// Returns the records that the topology has sent to this topic since the last call.
    ///
    /// # Errors
    /// Returns [`ErrorKind::StreamFailed`] if the keys or values have other types.
    pub fn read<K: Data, V: Data>(&mut self, topic: &str) -> Result<Vec<TestRecord<K, V>>> {
        let of_topic = |raw: &mut RawRecord| self.topology.topics[raw.topic.0].name == topic;
        let found: Vec<RawRecord> = self.results.extract_if(.., of_topic).collect();
        found.into_iter().map(|raw| self.decode(raw)).collect()
    }

    /// Returns the records that the topology has sent to any topic since the last call, in their order.
    ///
    /// ```
    /// use logstead::stream::{Builder, TestDriver};
    ///
    /// let app = Builder::new("shipping");
    /// app.stream::<String, u64>("orders").to("parcels");
    ///
    /// let mut driver = TestDriver::new(app)?;
    /// driver.push("orders", "ada".to_owned(), 20_u64, 0)?;
    /// assert_eq!(driver.read_all::<String, u64>()?[0].topic, "parcels");
    /// # Ok::<(), logstead::Error>(())
    /// ```
    ///
    /// # Errors
    /// Returns [`ErrorKind::StreamFailed`] if the keys or values have other types.
    pub fn read_all<K: Data, V: Data>(&mut self) -> Result<Vec<TestRecord<K, V>>> {
        let found = std::mem::take(&mut self.results);
        found.into_iter().map(|raw| self.decode(raw)).collect()
    }

    /// Decodes the key and the value of a result.
    fn decode<K: Data, V: Data>(&self, raw: RawRecord) -> Result<TestRecord<K, V>> {
        let decode = || {
            let key = K::from_inner(raw.key.as_deref().map(K::Inner::receive).transpose()?)?;
            let value = V::from_inner(raw.value.as_deref().map(V::Inner::receive).transpose()?)?;
            Ok((key, value))
        };
        let topic = self.topology.topic_name(raw.topic);
        let (key, value) = decode().map_err(|error| {
            self.error(*Fault::record(&format!("a record of {topic:?} has other types"), &error))
        })?;
        let headers = Headers::from_appended(&raw.headers).iter();
        let headers =
            headers.map(|header| (header.key.to_owned(), header.value.map(<[u8]>::to_vec))).collect();
        Ok(TestRecord { topic, key, value, timestamp_ms: raw.time, headers })
    }

    /// Returns the rows of a table, by the name that [`Table::named`](super::Table::named) gave it.
    ///
    /// # Errors
    /// Returns [`ErrorKind::UnknownTable`] if no table has this name.
    pub fn table<K: Stored, V: Stored>(&self, name: &str) -> Result<View<K, V>> {
        let states = self.states.clone();
        View::find(&self.topology, name, false, move |state| Ok(vec![Arc::clone(&states[state.0])]))
    }
}
