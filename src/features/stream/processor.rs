//! Processors: steps whose code a program writes itself, with actions at intervals.

use std::fmt;
use std::sync::Arc;
use std::time::Duration;

use super::edge::{Edge, Records};
use super::fault::{Fault, StepResult};
use super::graph::{CUSTOM_STEP, StepKind, TimerClock, TimerSpec};
use super::serde::{Stored, bytes_of, row_bytes};
use super::state::{Layout, Rows, StateLookup};
use super::steps::{Partitioning, Stream};
use super::task::Task;
use crate::Headers;

/// A step that has state, can return any number of records, and can act at intervals.
///
/// A processor gets all records of its keys: see [`Stream::process`]. What it keeps in its fields is lost when the
/// application stops, and when it panics.
/// Rows that it writes with [`Output::put`] are kept. If a record fails, its changes of the rows are undone, but not
/// those of the fields.
///
/// ```
/// use logstead::stream::{Builder, Every, Output, Processor, TestDriver};
///
/// /// Reports every minute how many records came.
/// #[derive(Default)]
/// struct Meter {
///     records: u64,
/// }
///
/// impl Processor<String, String> for Meter {
///     type Key = String;
///     type Value = u64;
///
///     fn process(&mut self, _: &String, _: &String, _: i64, _: &mut Output<'_, String, u64>) {
///         self.records += 1;
///     }
///
///     fn punctuate(&mut self, now_ms: i64, output: &mut Output<'_, String, u64>) {
///         output.send("records".to_owned(), std::mem::take(&mut self.records), now_ms);
///     }
/// }
///
/// let app = Builder::new("meter");
/// app.stream("in").process(Every::stream_minutes(1), Meter::default).to("out");
///
/// let mut driver = TestDriver::new(app)?;
/// for seconds in [0, 30, 59, 60] {
///     driver.push("in", "key".to_owned(), "value".to_owned(), seconds * 1_000)?;
/// }
/// let counts = driver.read::<String, u64>("out")?;
/// assert_eq!(counts.iter().map(|count| count.value).collect::<Vec<_>>(), [1, 3]);
/// # Ok::<(), logstead::Error>(())
/// ```
pub trait Processor<K, V>: Send + 'static {
    /// The keys of the records that this step returns.
    type Key: 'static;
    /// The values of the records that this step returns.
    type Value: 'static;

    /// Called for each record, with its timestamp.
    fn process(&mut self, key: &K, value: &V, time_ms: i64, output: &mut Output<'_, Self::Key, Self::Value>);

    /// Called at the intervals of [`Every`], with the time of its clock. If several intervals have passed at
    /// once, it is called once.
    fn punctuate(&mut self, now_ms: i64, output: &mut Output<'_, Self::Key, Self::Value>) {
        let _ = (now_ms, output);
    }
}

/// When [`Processor::punctuate`] is called.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Every {
    clock: TimerClock,
    every: i64,
}

impl Every {
    fn new(clock: TimerClock, every: Duration) -> Self {
        Every { clock, every: i64::try_from(every.as_millis()).unwrap_or(i64::MAX / 8) }
    }

    /// At intervals of stream time, which is the greatest timestamp of the task's records so far. The first call
    /// comes with the first record. For calls in a task without new records, use [`Every::wall_clock`].
    pub fn stream_time(interval: Duration) -> Self {
        Every::new(TimerClock::Stream, interval)
    }

    /// Like [`Every::stream_time`], in milliseconds.
    pub fn stream_ms(ms: u64) -> Self {
        Every::stream_time(Duration::from_millis(ms))
    }

    /// Like [`Every::stream_time`], in minutes.
    pub fn stream_minutes(minutes: u64) -> Self {
        Every::stream_time(Duration::from_secs(minutes.saturating_mul(60)))
    }

    /// At intervals of the clock of the store, which advances without records too. They count from the first start
    /// of the application. If a call became due while the application did not run, it comes at the next start.
    pub fn wall_clock(interval: Duration) -> Self {
        Every::new(TimerClock::Wall, interval)
    }
}

/// Where a [`Processor`] puts its results, and the rows that it keeps.
pub struct Output<'a, K, V> {
    task: &'a mut Task,
    next: &'a Records<K, V>,
    state: Rows<Vec<u8>, Vec<u8>>,
    /// The first error. After it, nothing more is sent or written.
    outcome: StepResult,
}

impl<K, V> fmt::Debug for Output<'_, K, V> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Output").finish_non_exhaustive()
    }
}

impl<K, V> Output<'_, K, V> {
    /// Passes a record to the next steps.
    pub fn send(&mut self, key: K, value: V, time_ms: i64) {
        if self.outcome.is_ok() {
            self.outcome = self.next.send(self.task, &key, &value, time_ms);
        }
    }

    /// Returns the headers of the current record. There are none without
    /// [`Builder::pass_headers`](super::Builder::pass_headers).
    pub fn headers(&self) -> Headers<'_> {
        self.task.headers()
    }

    /// Returns the value that this processor has stored for the key with [`Output::put`], or `None`.
    pub fn get<RK: Stored, RV: Stored>(&mut self, key: &RK) -> Option<RV> {
        let read = || {
            let row = self.state.value(self.task, &bytes_of(key)?)?;
            super::fault::stored(row.map(|row| RV::load(&row)).transpose())
        };
        match read() {
            Ok(row) => row,
            Err(fault) => {
                self.fail(fault);
                None
            }
        }
    }

    /// Stores a row, which is a key with its value, in the state of this processor, and replaces any earlier value of
    /// the key. The row is committed with the application, so [`Output::get`] also returns it after a restart.
    pub fn put<RK: Stored, RV: Stored>(&mut self, key: &RK, value: &RV) {
        self.write(key, Some(value));
    }

    /// Deletes the key and its value from the state of this processor.
    pub fn delete<RK: Stored>(&mut self, key: &RK) {
        self.write(key, None::<&()>);
    }

    fn write<RK: Stored>(&mut self, key: &RK, value: Option<&impl Stored>) {
        if self.outcome.is_ok() {
            self.outcome = match (bytes_of(key), value.map(row_bytes).transpose()) {
                (Ok(key), Ok(value)) => self.state.put(self.task, &key, &value, 0),
                (Err(refusal), _) | (_, Err(refusal)) => Err(refusal.into()),
            };
        }
    }

    fn fail(&mut self, fault: Box<Fault>) {
        if self.outcome.is_ok() {
            self.outcome = Err(fault);
        }
    }
}

/// The step that creates and calls the processor of each task.
struct ProcessorNode<K, V, M> {
    next: Arc<Records<K, V>>,
    state: Rows<Vec<u8>, Vec<u8>>,
    make: M,
}

impl<P: Send + 'static, K, V, M: Fn() -> P> ProcessorNode<K, V, M> {
    /// Calls `act` with the processor of the task, which is created on first use. Does nothing during a rebuild.
    /// Returns the first error of the processor's [`Output`].
    fn call(&self, task: &mut Task, act: impl FnOnce(&mut P, &mut Output<'_, K, V>)) -> StepResult {
        if task.is_rebuilding() {
            return Ok(());
        }
        // The processor is taken out of the task during the call, because its output borrows the task. A panic drops
        // it.
        let existing =
            task.state(self.state.state()).processor.take().and_then(|existing| existing.downcast().ok());
        let mut processor: Box<P> = existing.unwrap_or_else(|| Box::new((self.make)()));
        let mut output = Output { task, next: &self.next, state: self.state, outcome: Ok(()) };
        act(&mut processor, &mut output);
        let outcome = output.outcome;
        task.state(self.state.state()).processor = Some(processor);
        outcome
    }
}

impl<'b, K: 'static, V: 'static> Stream<'b, K, V> {
    /// Passes the records to a processor of the program. `make` creates one for each task.
    ///
    /// All records of a key reach the same processor. So after a step that can change the keys, such as `map` or
    /// another processor, the tasks share one processor and run on one thread. Call [`Stream::repartition`] first to
    /// avoid that.
    pub fn process<P: Processor<K, V>>(
        &self,
        every: Every,
        make: impl Fn() -> P + Send + Sync + 'static,
    ) -> Stream<'b, P::Key, P::Value> {
        let app = self.app;
        let out = Edge::new();
        let (step, state) = {
            let mut graph = app.graph();
            let step = graph.step(CUSTOM_STEP, &[self.step], StepKind::Custom);
            if every.every == 0 {
                graph.record_mistake("a processor acts at intervals of 0 ms".to_owned());
            }
            let state = graph.state::<Vec<u8>, Vec<u8>>(Layout::Plain, step);
            graph.states[state.0].has_new_keys = self.is_rekeyed();
            graph.states[state.0].method = match every.clock {
                TimerClock::Stream => "by stream time".to_owned(),
                TimerClock::Wall => "by the wall clock".to_owned(),
            };
            (step, Rows::new(state))
        };
        // Call the processor for each record of this stream, and from a timer at each interval of `every`.
        let next: Arc<Records<P::Key, P::Value>> = Arc::clone(&out);
        let node = Arc::new(ProcessorNode { next, state, make });
        let timer_node = Arc::clone(&node);
        self.out.add(Box::new(move |task, key, value, time| {
            node.call(task, |processor: &mut P, output| processor.process(key, value, time, output))
        }));
        app.graph().timers.push(TimerSpec {
            state: state.state(),
            clock: every.clock,
            every: every.every.max(1),
            fire: Box::new(move |task, now| {
                timer_node.call(task, |processor: &mut P, output| processor.punctuate(now, output))
            }),
        });
        // A processor can change the keys.
        Stream::new(app, step, out, Partitioning::Rekeyed)
    }
}
