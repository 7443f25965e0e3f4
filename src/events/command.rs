//! Commands: load a state, decide, append, and decide again if the state was outdated.
//!
//! Invariants:
//! - The events of a command are appended only if no event that the state depends on was appended since it was read.
//! - The id of a request is looked up after the state was read. So a state that includes the first attempt is never
//!   used to decide the second one. If the first attempt comes later, the append fails, and the id is looked up again.

use std::fmt;
use std::ops::{Deref, Range};

use super::aggregate::{CachedAggregate, decode};
use super::wait::{Wait, on_this_thread};
use super::{Aggregate, Aggregates, Append, Event, Loaded, Query, RecordedEvent};
use crate::{Error, ErrorKind, Offset, Result};

impl<A: Aggregate> Aggregates<A> {
    /// Begins a command on the state of a stream. Its events are appended to this stream.
    pub fn command(&self, stream: impl Into<String>) -> Command<'_, A> {
        let stream = stream.into();
        Command::new(self, Query::stream(&stream), Some(stream))
    }

    /// Begins a command on the state that follows from the events of a query, whatever their streams. Its events belong
    /// to no stream, and are appended only if the query has matched nothing new since. Each such command reads all
    /// events of the query.
    pub fn command_over(&self, query: Query) -> Command<'_, A> {
        Command::new(self, query, None)
    }

    /// Executes a command: loads the state, lets `decide` return the events that happen or an error, and appends the
    /// events. If other events were appended to the stream in the meantime, `decide` is called again with the new
    /// state. Returns the state after the command. [`Aggregates::command`] has more options, and can be awaited.
    ///
    /// ```
    /// # use std::error::Error;
    /// # use logstead::events::{Aggregate, Event, Events, RecordedEvent};
    /// # #[derive(Clone, Default)]
    /// # struct Counter(u64);
    /// # impl Aggregate for Counter {
    /// #     type Event = ();
    /// #     fn apply(&mut self, _: &()) { self.0 += 1; }
    /// #     fn encode(_: &()) -> Event { Event::new("counted", "") }
    /// #     fn decode(_: &RecordedEvent) -> Result<(), Box<dyn Error + Send + Sync>> { Ok(()) }
    /// # }
    /// let events = Events::open(&logstead::Store::in_memory()?, "counters")?;
    /// let counters = events.aggregates::<Counter>();
    /// let counter = counters.execute("visits", |counter| {
    ///     assert_eq!(counter.0, 0);
    ///     Ok::<_, logstead::Error>([()])
    /// })?;
    /// assert_eq!(counter.0, 1);
    /// # Ok::<(), logstead::Error>(())
    /// ```
    ///
    /// # Errors
    /// Returns the error of `decide`, and the errors of [`Aggregates::load`] and
    /// [`Events::append`](super::Events::append) except for [`ErrorKind::VersionConflict`].
    pub fn execute<D, E>(&self, stream: &str, decide: impl FnMut(&A) -> Result<D, E>) -> Result<Loaded<A>, E>
    where
        D: IntoIterator<Item = A::Event>,
        E: From<Error>,
    {
        self.command(stream).execute(decide).map(|outcome| outcome.state)
    }
}

/// A command with its options. Created by [`Aggregates::command`] and [`Aggregates::command_over`]. The
/// [guide](crate::guide::events) has examples.
///
/// Commands on the same stream or query take turns, so each one is usually decided once. This holds for all clones of
/// one [`Events`](super::Events). A turn lasts until the events are committed.
#[must_use = "a command does nothing until `run` or `execute` is called"]
pub struct Command<'a, A> {
    aggregates: &'a Aggregates<A>,
    /// The events that make up the state.
    query: Query,
    stream: Option<String>,
    headers: Vec<(String, Vec<u8>)>,
    tags: Vec<String>,
    /// An append with only the caller's conditions.
    conditions: Append,
    request: Option<String>,
}

/// The result of a [`Command`]. It dereferences to the state after the command.
pub struct Outcome<A: Aggregate> {
    state: Loaded<A>,
    events: Vec<A::Event>,
    positions: Range<Offset>,
    is_repeated: bool,
}

impl<'a, A: Aggregate> Command<'a, A> {
    fn new(aggregates: &'a Aggregates<A>, query: Query, stream: Option<String>) -> Self {
        let (headers, tags, conditions) = Default::default();
        Command { aggregates, query, stream, headers, tags, conditions, request: None }
    }

    /// Adds metadata to each event of the command. See [`Event::header`].
    pub fn header(mut self, name: impl Into<String>, value: impl Into<Vec<u8>>) -> Self {
        self.headers.push((name.into(), value.into()));
        self
    }

    /// Adds a tag to each event of the command.
    pub fn tag(mut self, tag: impl Into<String>) -> Self {
        self.tags.push(tag.into());
        self
    }

    /// Adds a condition like [`Append::unless`]. If an event fails it, the command returns
    /// [`ErrorKind::ConditionFailed`] and is not decided again. A command without events checks no condition.
    pub fn unless(mut self, query: Query, after: impl Into<Option<Offset>>) -> Self {
        self.conditions = self.conditions.unless(query, after);
        self
    }

    /// Sets the id of the request. If a command with this id has appended events before, this one is not decided, and
    /// returns the outcome of that one. This holds after a restart too, and if both run at the same time.
    ///
    /// An id counts for one stream or for one query, so a repeated request must use the same one. It is stored with the
    /// events, as the tag `once:<id>` or `once-over:<hash of the query>:<id>`. So a request that was refused or had no
    /// events is decided again.
    pub fn once(mut self, id: impl Into<String>) -> Self {
        self.request = Some(id.into());
        self
    }

    /// Executes the command and blocks until its events are committed. `decide` gets the state, and returns the events
    /// that happen or an error. It is called again if the state was outdated.
    ///
    /// # Errors
    /// Returns the error of `decide`, [`ErrorKind::InvalidRecord`] if the id of the request is empty, and the errors of
    /// [`Aggregates::load`] and [`Events::commit`](super::Events::commit) except for [`ErrorKind::VersionConflict`].
    pub fn execute<D, E>(self, decide: impl FnMut(&A) -> Result<D, E>) -> Result<Outcome<A>, E>
    where
        D: IntoIterator<Item = A::Event>,
        E: From<Error>,
    {
        on_this_thread(self.run_with(decide, Wait::Thread))
    }

    /// Executes the command like [`Command::execute`], from a task of any async runtime.
    ///
    /// If the future is dropped, the command has happened completely or not at all, as described for
    /// [`Events::commit_async`](super::Events::commit_async). Repeat it with the same [id](Command::once) to make sure
    /// that it happens once. A future that is kept and no longer polled keeps its turn, so other tasks wait for it.
    ///
    /// # Errors
    /// Returns the errors of [`Command::execute`].
    pub async fn run<D, E>(self, decide: impl FnMut(&A) -> Result<D, E>) -> Result<Outcome<A>, E>
    where
        D: IntoIterator<Item = A::Event>,
        E: From<Error>,
    {
        self.run_with(decide, Wait::Task).await
    }

    async fn run_with<D, E>(
        self,
        mut decide: impl FnMut(&A) -> Result<D, E>,
        wait: Wait,
    ) -> Result<Outcome<A>, E>
    where
        D: IntoIterator<Item = A::Event>,
        E: From<Error>,
    {
        let store = &self.aggregates.events;
        let _turn = store.inner.turns.take(&self.query, wait).await;
        loop {
            let known = self.load()?;
            if let Some(outcome) = self.first_outcome()? {
                self.remember(known);
                return Ok(outcome);
            }
            let events = Vec::from_iter(decide(&known.state).inspect_err(|_| self.remember(known.clone()))?);
            if events.is_empty() {
                let positions = known.next..known.next;
                return Ok(self.outcome(known, events, &[], positions));
            }
            let encoded: Vec<Event> = events.iter().map(|event| self.encode(event)).collect();
            let left_out = self.left_out(&encoded);
            match store.commit_with(self.append(&known, encoded), wait).await {
                Ok(positions) => return Ok(self.outcome(known, events, &left_out, positions)),
                Err(error) if self.is_outdated(&error, known.next)? => self.remember(known),
                Err(error) => return Err(error.into()),
            }
        }
    }

    fn load(&self) -> Result<CachedAggregate<A>> {
        match &self.stream {
            Some(stream) => self.aggregates.known(stream),
            None => self.follow(CachedAggregate::default(), Offset::MAX),
        }
    }

    /// Applies the committed events of the query before `end`. Afterwards `next` is the end of what was searched.
    fn follow(&self, mut known: CachedAggregate<A>, end: Offset) -> Result<CachedAggregate<A>> {
        let events = &self.aggregates.events;
        let end = end.min(events.inner.partition.try_high_watermark()?);
        events.read(&self.query, known.next..end)?.try_for_each(|event| known.apply(&event?))?;
        known.next = end;
        Ok(known)
    }

    fn remember(&self, known: CachedAggregate<A>) {
        if let Some(stream) = &self.stream {
            self.aggregates.remember(stream, known);
        }
    }

    fn request_tag(&self) -> Option<String> {
        self.request.as_ref().map(|id| match self.stream {
            Some(_) => format!("once:{id}"),
            None => format!("once-over:{:016x}:{id}", self.query.stable_hash()),
        })
    }

    /// Returns the committed events of an earlier command with the same id.
    fn first_events(&self) -> Result<Vec<RecordedEvent>> {
        let Some(tag) = self.request_tag() else { return Ok(Vec::new()) };
        if self.request.as_ref().is_some_and(String::is_empty) {
            return Err(ErrorKind::InvalidRecord { why: "the id of a request must not be empty" }.into());
        }
        let scope = self.stream.as_ref().map_or_else(Query::all, Query::stream);
        self.aggregates.events.read(&scope.with_tags([tag]), ..)?.collect()
    }

    fn first_outcome(&self) -> Result<Option<Outcome<A>>> {
        let recorded = self.first_events()?;
        let (Some(first), Some(last)) = (recorded.first(), recorded.last()) else { return Ok(None) };
        let positions = first.position()..last.position() + 1;
        let state = match &self.stream {
            Some(stream) => self.aggregates.load_at_version(stream, last.version())?,
            None => self.follow(CachedAggregate::default(), positions.end)?.state,
        };
        let events = recorded.iter().map(decode::<A>).collect::<Result<_>>()?;
        Ok(Some(Outcome { state, events, positions, is_repeated: true }))
    }

    fn encode(&self, event: &A::Event) -> Event {
        let mut event = A::encode(event);
        event.headers.extend_from_slice(&self.headers);
        event.tags.extend(self.tags.iter().cloned().chain(self.request_tag()));
        event
    }

    /// Returns the numbers of the new events that the query does not mean, so that the state does not include them.
    fn left_out(&self, events: &[Event]) -> Vec<usize> {
        let is_left_out = |event| self.stream.is_none() && !self.query.matches(event);
        events.iter().enumerate().filter(|(_, event)| is_left_out(*event)).map(|(number, _)| number).collect()
    }

    fn append(&self, known: &CachedAggregate<A>, events: Vec<Event>) -> Append {
        let append = self.conditions.clone();
        if let Some(stream) = &self.stream {
            return append.to(stream, known.state.version(), events);
        }
        let read =
            self.request_tag().iter().fold(self.query.clone(), |read, tag| read.or(Query::tags([tag])));
        append.without_stream(events).unless(read, known.next - 1)
    }

    /// Returns whether the append has failed because of events that were appended since the state was read, up to
    /// `next`. Otherwise the error is the caller's.
    fn is_outdated(&self, error: &Error, next: Offset) -> Result<bool> {
        Ok(match error.kind() {
            ErrorKind::VersionConflict { .. } => true,
            ErrorKind::ConditionFailed { .. } => {
                let has_news = || self.aggregates.events.read(&self.query, next..)?.next().transpose();
                !self.first_events()?.is_empty() || has_news()?.is_some()
            }
            _ => false,
        })
    }

    /// Reads nothing, so that a command whose events are committed cannot fail any more.
    fn outcome(
        &self,
        mut known: CachedAggregate<A>,
        events: Vec<A::Event>,
        left_out: &[usize],
        positions: Range<Offset>,
    ) -> Outcome<A> {
        if !events.is_empty() {
            let meant =
                events.iter().enumerate().filter(|(number, _)| left_out.binary_search(number).is_err());
            known.apply_new(meant.map(|(_, event)| event), positions.end);
        }
        let state = known.state.clone();
        self.remember(known);
        Outcome { state, events, positions, is_repeated: false }
    }
}

impl<A> fmt::Debug for Command<'_, A> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Command")
            .field("query", &self.query)
            .field("request", &self.request)
            .finish_non_exhaustive()
    }
}

impl<A: Aggregate> Outcome<A> {
    /// Returns the version of the stream after the command. For a command over a query it is the number of events in
    /// the state.
    pub fn version(&self) -> u64 {
        self.state.version()
    }

    /// Returns the events that the command has appended.
    pub fn events(&self) -> &[A::Event] {
        &self.events
    }

    /// Returns the positions of these events.
    pub fn positions(&self) -> Range<Offset> {
        self.positions.clone()
    }

    /// Returns `true` if this is the outcome of an earlier command with the same [id](Command::once).
    pub fn is_repeated(&self) -> bool {
        self.is_repeated
    }
}

impl<A: Aggregate> Deref for Outcome<A> {
    type Target = A;

    fn deref(&self) -> &A {
        &self.state
    }
}

impl<A: Aggregate + fmt::Debug> fmt::Debug for Outcome<A> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let mut fields = f.debug_struct("Outcome");
        fields.field("state", &self.state).field("positions", &self.positions);
        fields.field("is_repeated", &self.is_repeated).finish_non_exhaustive()
    }
}
