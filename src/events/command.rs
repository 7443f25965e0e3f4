//! Commands: load a state, decide, append, and decide again if the state was outdated.
//!
//! Invariants:
//! - The events of a command are appended only if no event that the state depends on was appended since it was read.
//! - Before the append, each event is decoded and applied to every state that the command knows and that includes it.
//!   So a command stores only what can be loaded again.
//! - The id of a request is looked up after the state was read. So a state that includes the first attempt is never
//!   used to decide the second one. If the first attempt comes later, the append fails, and the id is looked up again.
//! - A command first waits until the events are committed that were written for its state or its id before it began. So
//!   a refusal, which appends nothing and has no condition, does not miss a request whose future was dropped.
//! - A command that needs several turns takes them in the order of the streams' names, while it has none.

use std::fmt;
use std::ops::{Deref, Range};
use std::time::Instant;

use super::aggregate::{CachedAggregate, Limit, ONCE_OVER, Scope, decode_into};
use super::kinds::Selector;
use super::others::Touched;
use super::turns::{Claim, CommandTurn};
use super::wait::{Wait, on_this_thread};
use super::{Aggregate, Aggregates, Append, Event, Loaded, OtherStreams, Query, RecordedEvent, deciding};
use crate::sorted::SortedSet;
use crate::sync::{Arc, callback};
use crate::{Error, ErrorKind, Offset, Result};

/// The beginning of the tag with the id of a request, on its events in other streams.
const ONCE_ACROSS: &str = "once-across:";

/// A command fails when its decision has outdated its own state this many times.
const OWN_CONFLICTS_MAX: u32 = 3;

/// The maximum number of forms that the query of a request can have had before its kinds were renamed.
const QUERY_FORMS_MAX: usize = 4_096;

impl<A: Aggregate> Aggregates<A> {
    /// Begins a command on the state of a stream. Its events are appended to this stream.
    pub fn command(&self, stream: impl Into<String>) -> Command<'_, A> {
        Command::new(self, Scope::stream(stream))
    }

    /// Begins a command on the state that follows from the events of a query, whatever their streams. Its events belong
    /// to no stream, and are appended only if the query has matched nothing new since. The state of a query is
    /// remembered like that of a stream, so the next command reads only newer events.
    ///
    /// An encrypted event store remembers it only if its keyring implements `Keyring::deletions`, as those of this
    /// crate do.
    pub fn command_over(&self, query: Query) -> Command<'_, A> {
        Command::new(self, Scope::query(query))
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
/// Commands on the same stream or query take turns, so each one is usually decided once. A turn lasts until the
/// events are committed. After a second, a waiting thread goes ahead, because the command may be waiting for that
/// thread. If this outdates the command, it is decided again in a turn that is long enough. Plain appends, and commands
/// over other queries, wait for no turn.
#[must_use = "a command does nothing until `run` or `execute` is called"]
pub struct Command<'a, A> {
    aggregates: &'a Aggregates<A>,
    scope: Scope,
    subject: Option<String>,
    headers: Vec<(String, Vec<u8>)>,
    tags: Vec<String>,
    /// An append with only the caller's conditions.
    conditions: Append,
    request: Option<String>,
    /// Whether the decision gets other streams.
    is_across: bool,
}

/// What follows from one decision.
#[allow(
    clippy::large_enum_variant,
    reason = "it is returned once and taken apart; a box would be an allocation"
)]
enum Step<A: Aggregate> {
    Done(Outcome<A>),
    /// The request has appended these events before.
    Repeated(Vec<RecordedEvent>),
    /// Nothing is to be appended, but these other streams have changed or are going to.
    Outdated(SortedSet<String>),
    Append(Append, Decided<A>),
}

/// The events of a decision, before they are appended.
struct Decided<A: Aggregate> {
    known: CachedAggregate<A>,
    events: Vec<A::Event>,
    after: After<A>,
    /// The other streams that the decision has loaded.
    others: SortedSet<String>,
    /// What the decision has appended by calls of its own.
    appended: Vec<Range<Offset>>,
}

/// The state with the events of a decision.
enum After<A> {
    /// Only the position of its end is not known yet.
    Exact(CachedAggregate<A>),
    /// The aggregate may use the positions and times of the events, so they are read after the commit. This is used if
    /// that fails.
    Preview(CachedAggregate<A>),
}

/// The result of a [`Command`]. It dereferences to the state after the command.
pub struct Outcome<A: Aggregate> {
    state: Loaded<A>,
    events: Vec<A::Event>,
    positions: Range<Offset>,
    is_repeated: bool,
}

impl<'a, A: Aggregate> Command<'a, A> {
    fn new(aggregates: &'a Aggregates<A>, scope: Scope) -> Self {
        let (subject, headers, tags, conditions, request) = Default::default();
        Command { aggregates, scope, subject, headers, tags, conditions, request, is_across: false }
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

    /// Says to whom the events of a command over a query belong. See [`Event::subject`].
    pub fn subject(mut self, subject: impl Into<String>) -> Self {
        self.subject = Some(subject.into());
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
    /// events is decided again. It still counts after a kind of the query was renamed.
    ///
    /// A repeated request returns the state as it was after the first attempt, computed from the nearest earlier state
    /// in memory or in a snapshot. Without one, the stream is read from its first event. If only `upgrade` renames a
    /// kind, and `RENAMED` does not list it, a repeated request over a query can return an error.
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
    ///
    /// A command that `decide` executes on the same stream or query returns [`ErrorKind::WouldWaitForItself`]. So does
    /// this one if `decide` keeps appending events that change its state.
    ///
    /// # Panics
    /// A panic of `decide`, or of [`Aggregate::apply`] for a new event, is passed on. No event is stored then.
    pub fn execute<D, E>(self, mut decide: impl FnMut(&A) -> Result<D, E>) -> Result<Outcome<A>, E>
    where
        D: IntoIterator<Item = A::Event>,
        E: From<Error>,
    {
        on_this_thread(self.run_with(move |state, _| decide(state), Wait::Thread))
    }

    /// Executes the command like [`Command::execute`], from a task of any async runtime.
    ///
    /// If the future is dropped, the command has happened completely or not at all, as described for
    /// [`Events::commit_async`](super::Events::commit_async). Repeat it with the same [id](Command::once) to make sure
    /// that it happens once. A future that is kept and no longer polled keeps its turn, so other tasks wait for it.
    ///
    /// # Errors
    /// Returns the errors of [`Command::execute`].
    pub async fn run<D, E>(self, mut decide: impl FnMut(&A) -> Result<D, E>) -> Result<Outcome<A>, E>
    where
        D: IntoIterator<Item = A::Event>,
        E: From<Error>,
    {
        self.run_with(move |state, _| decide(state), Wait::Task).await
    }

    /// Executes the command like [`Command::execute`], and lets `decide` load and append to [`OtherStreams`] of any
    /// type. All events are appended together or not at all, and the [id](Command::once) counts for all of them. The
    /// [guide](crate::guide::events) has an example.
    ///
    /// The outcome has the state and the events of the command's own stream or query, and the positions of all events.
    ///
    /// # Errors
    /// Returns the errors of [`Command::execute`].
    pub fn execute_across<D, E>(
        self,
        decide: impl FnMut(&A, &mut OtherStreams<'_>) -> Result<D, E>,
    ) -> Result<Outcome<A>, E>
    where
        D: IntoIterator<Item = A::Event>,
        E: From<Error>,
    {
        on_this_thread(Command { is_across: true, ..self }.run_with(decide, Wait::Thread))
    }

    /// Executes the command like [`Command::execute_across`], from a task like [`Command::run`]. If the future is
    /// dropped, the events of all streams are committed or none.
    ///
    /// # Errors
    /// Returns the errors of [`Command::execute`].
    pub async fn run_across<D, E>(
        self,
        decide: impl FnMut(&A, &mut OtherStreams<'_>) -> Result<D, E>,
    ) -> Result<Outcome<A>, E>
    where
        D: IntoIterator<Item = A::Event>,
        E: From<Error>,
    {
        Command { is_across: true, ..self }.run_with(decide, Wait::Task).await
    }

    async fn run_with<D, E>(
        self,
        mut decide: impl FnMut(&A, &mut OtherStreams<'_>) -> Result<D, E>,
        wait: Wait,
    ) -> Result<Outcome<A>, E>
    where
        D: IntoIterator<Item = A::Event>,
        E: From<Error>,
    {
        let store = &self.aggregates.events;
        if self.request.as_ref().is_some_and(String::is_empty) {
            return Err(Error::from(ErrorKind::InvalidRecord {
                why: "the id of a request must not be empty",
            })
            .into());
        }
        let mut others = SortedSet::new();
        let mut own_conflicts = 0;
        let mut claim = Claim::first(wait);
        let mut turns = self.take_turns(&others, claim).await?;
        loop {
            self.wait_for_written(&others, wait).await?;
            let removals = store.removals();
            let began = Instant::now();
            let mut step = self.step(&mut decide, &others)?;
            claim = claim.after(began.elapsed());
            if let Step::Append(append, _) = &mut step {
                append.removals = Some(removals);
            }
            let loaded = match step {
                Step::Done(outcome) => return Ok(outcome),
                Step::Repeated(first) => {
                    drop(turns);
                    return Ok(self.first_outcome(&first)?);
                }
                Step::Outdated(loaded) => loaded,
                Step::Append(_, decided) if self.would_overtake(&decided.others, &others) => {
                    self.remember(decided.known);
                    decided.others
                }
                Step::Append(append, decided) => match store.commit_with(append, wait).await {
                    Ok(positions) => return Ok(self.outcome(decided, positions)),
                    Err(error)
                        if error.is_conflict() && removals != store.removals()
                            || self.is_outdated(&error, decided.known.next)? =>
                    {
                        own_conflicts += u32::from(self.has_outdated_itself(&decided)?);
                        if own_conflicts == OWN_CONFLICTS_MAX {
                            return Err(deciding::nested().into());
                        }
                        self.remember(decided.known);
                        decided.others
                    }
                    Err(error) => return Err(error.into()),
                },
            };
            let has_lost = !turns.iter().all(|turn| turn.keep(claim));
            if has_lost {
                claim = claim.doubled();
            }
            if has_lost || loaded.difference(&others).next().is_some() {
                others.extend(loaded);
                turns.clear();
                turns = self.take_turns(&others, claim).await?;
            }
        }
    }

    /// Returns whether a decision has used a stream without its turn, while another command is decided again there.
    fn would_overtake(&self, used: &SortedSet<String>, with_turn: &SortedSet<String>) -> bool {
        let store = &self.aggregates.events;
        let mut without_turn = used.difference(with_turn).map(Query::stream);
        without_turn.any(|query| store.inner.turns.has_repeat(&query) && !deciding::has_turn(store, &query))
    }

    async fn take_turns(&self, others: &SortedSet<String>, claim: Claim) -> Result<Vec<CommandTurn<'a>>> {
        let store = &self.aggregates.events;
        let mut queries = Vec::from_iter(others.iter().map(|stream| Arc::new(Query::stream(stream))));
        let before = |own| others.iter().filter(|other| other.as_str() < own).count();
        queries.insert(self.scope.stream_name().map_or(0, before), Arc::clone(&self.scope.query));
        let mut turns = Vec::with_capacity(queries.len());
        for query in queries {
            deciding::check_outside(store, &query)?;
            if !deciding::has_turn(store, &query) {
                turns.push(store.inner.turns.take(query, claim).await);
            }
        }
        Ok(turns)
    }

    /// Waits for the commit of the events that were written for the state, the id and these other streams.
    async fn wait_for_written(&self, others: &SortedSet<String>, wait: Wait) -> Result<()> {
        let store = &self.aggregates.events;
        // The events of a request on one stream are in that stream.
        let own = if self.scope.stream_name().is_some() { None } else { self.own_tag() };
        let tags = own.into_iter().chain(self.across_tag()).map(|tag| Query::tags([tag]));
        let mut end = store.uncommitted_end(&self.scope.query)?;
        for query in tags.chain(others.iter().map(Query::stream)) {
            end = end.max(store.uncommitted_end(&query)?);
        }
        let Some(end) = end else { return Ok(()) };
        callback::check_outside("Command::execute")?;
        wait.until_committed(&store.inner.partition, end).await
    }

    /// Loads the state, and decides unless the request is repeated. `awaited` are the other streams whose written
    /// events were waited for.
    fn step<D, E>(
        &self,
        decide: &mut impl FnMut(&A, &mut OtherStreams<'_>) -> Result<D, E>,
        awaited: &SortedSet<String>,
    ) -> Result<Step<A>, E>
    where
        D: IntoIterator<Item = A::Event>,
        E: From<Error>,
    {
        let store = &self.aggregates.events;
        let known = self.aggregates.known(&self.scope, Limit::NONE)?;
        let first = self.first_events()?;
        if !first.is_empty() {
            self.remember(known);
            return Ok(Step::Repeated(first));
        }
        self.check_converted(&known)?;
        let across_tag = self.across_tag();
        let complete = |event: &mut Event| self.complete(event, across_tag.as_ref());
        let mut others = OtherStreams::new(store, self.scope.stream_name(), &complete);
        let (decided, appended) =
            deciding::run(store, &self.scope.query, || decide(&known.state, &mut others).map(Vec::from_iter));
        let touched = others.into_touched();
        match decided {
            Ok(events) if !events.is_empty() || touched.has_events() => {
                let others = touched.loaded_names();
                let (encoded, after) = self.encode(&known, &events, &touched)?;
                let append = touched.add_to(self.append(&known, encoded));
                Ok(Step::Append(append, Decided { known, events, after, others, appended }))
            }
            decided => {
                self.remember(known.clone());
                if appended.is_empty() && self.have_changed(&known, &touched, awaited)? {
                    return Ok(Step::Outdated(touched.loaded_names()));
                }
                let positions = known.next..known.next;
                Ok(Step::Done(Outcome {
                    state: known.state,
                    events: decided?,
                    positions,
                    is_repeated: false,
                }))
            }
        }
    }

    /// Returns whether the states of a decision over several streams may not be those of one moment, or may lack events
    /// that were written before the command began.
    fn have_changed(
        &self,
        known: &CachedAggregate<A>,
        touched: &Touched,
        awaited: &SortedSet<String>,
    ) -> Result<bool> {
        let store = &self.aggregates.events;
        for (stream, version) in touched.loaded() {
            let is_open =
                !awaited.contains(stream) && store.uncommitted_end(&Query::stream(stream))?.is_some();
            if is_open || store.version(stream)? != version {
                return Ok(true);
            }
        }
        Ok(touched.loaded().next().is_some()
            && self.has_events_at(&self.scope.query, known.next..Offset::MAX)?)
    }

    fn has_events_at(&self, query: &Query, positions: Range<Offset>) -> Result<bool> {
        Ok(self.aggregates.events.read(query, positions)?.next().transpose()?.is_some())
    }

    fn remember(&self, known: CachedAggregate<A>) {
        self.aggregates.remember(&self.scope, known, self.request.is_some());
    }

    /// Returns the tag with the id of the request, for the events that `decide` returns.
    fn own_tag(&self) -> Option<String> {
        self.request.as_ref().map(|id| match self.scope.stream_name() {
            Some(_) => format!("once:{id}"),
            None => request_tag(ONCE_OVER, &self.scope.query, id),
        })
    }

    /// Returns the tag for the events in other streams. It does not make the id count for commands on those streams.
    fn across_tag(&self) -> Option<String> {
        if !self.is_across {
            return None;
        }
        let id = self.request.as_ref()?;
        Some(request_tag(ONCE_ACROSS, &self.scope.query, id))
    }

    /// Returns the query of the command in each form that it can have had before its kinds were renamed.
    fn query_forms(&self) -> Result<Vec<Query>> {
        let query = &*self.scope.query;
        let types = self.aggregates.events.inner.types.now();
        let mut forms = vec![query.clone()];
        for kind in SortedSet::from_iter(query.items.iter().flat_map(|item| &item.kinds)) {
            let names = types.names_in_queries(kind);
            if forms.len() * names.len() > QUERY_FORMS_MAX {
                let why =
                    "too many of its kinds were renamed to look up the id of a request; use fewer kinds";
                return Err(
                    ErrorKind::InvalidConfig { name: "query", value: format!("{query:?}"), why }.into()
                );
            }
            if names.len() > 1 {
                forms =
                    forms.iter().flat_map(|form| names.iter().map(|name| form.renamed(kind, name))).collect();
            }
        }
        Ok(forms)
    }

    /// Returns the committed events of an earlier command with the same id.
    fn first_events(&self) -> Result<Vec<RecordedEvent>> {
        let Some(id) = &self.request else { return Ok(Vec::new()) };
        let with_tag = |tag| Query::tags([tag]);
        let query = match self.scope.stream_name() {
            Some(stream) => {
                let own = Query::stream(stream).with_tags(self.own_tag());
                self.across_tag().into_iter().map(with_tag).fold(own, Query::or)
            }
            None => {
                let forms = self.query_forms()?;
                let prefixes: &[_] = if self.is_across { &[ONCE_OVER, ONCE_ACROSS] } else { &[ONCE_OVER] };
                let mut items = Vec::new();
                for prefix in prefixes {
                    for form in &forms {
                        items.extend(with_tag(request_tag(prefix, form, id)).items);
                    }
                }
                Query { items }
            }
        };
        self.aggregates.events.read(&query, ..)?.collect()
    }

    /// Returns an error if the id is on an event of an earlier kind, and belongs to none of the known forms of the
    /// query.
    fn check_converted(&self, known: &CachedAggregate<A>) -> Result<()> {
        match (&self.request, &known.converted) {
            (Some(id), Some(converted)) if converted.contains(id) => {
                let why = "a request with this id has stored an event whose kind has changed since, perhaps for this \
                           query; list all earlier kinds of the query in EventType::RENAMED, or use another id";
                Err(ErrorKind::InvalidConfig { name: "once", value: id.clone(), why }.into())
            }
            _ => Ok(()),
        }
    }

    fn first_outcome(&self, recorded: &[RecordedEvent]) -> Result<Outcome<A>> {
        let position = |event: Option<&RecordedEvent>| event.map_or(0, RecordedEvent::position);
        let positions = position(recorded.first())..position(recorded.last()) + 1;
        let known = self.aggregates.known(&self.scope, Limit::end(positions.end))?;
        let state = known.state.clone();
        let mut events = Vec::new();
        self.remember(known);
        for event in recorded.iter().filter(|event| event.stream() == self.scope.stream_name().unwrap_or(""))
        {
            decode_into::<A>(event, &mut events)?;
        }
        Ok(Outcome { state, events, positions, is_repeated: true })
    }

    fn complete(&self, event: &mut Event, request_tag: Option<&String>) {
        event.headers.extend_from_slice(&self.headers);
        event.tags.extend(self.tags.iter().chain(request_tag).cloned());
    }

    /// Encodes the events of a decision, and applies them. Returns an error if the state could not be loaded with them.
    fn encode(
        &self,
        known: &CachedAggregate<A>,
        events: &[A::Event],
        touched: &Touched,
    ) -> Result<(Vec<Event>, After<A>)> {
        let store = &self.aggregates.events;
        let stream = self.scope.stream_name();
        let tag = self.own_tag();
        let selector = match stream {
            Some(_) => None,
            None => Some(Selector::new(store, (*self.scope.query).clone())),
        };
        let mut after = known.clone();
        let mut encoded = Vec::with_capacity(events.len());
        let mut is_exact = true;
        self.aggregates.unshare(&self.scope, &mut after);
        for event in events {
            let (mut event, decoded) = A::encode_and_decode(event);
            self.complete(&mut event, tag.as_ref());
            event.subject = self.subject.clone().or(event.subject);
            match decoded {
                _ if selector.as_ref().is_some_and(|query| !query.matches(&event, || &event.data)) => {}
                Some(decoded) => after.apply_decoded(&decoded),
                None => {
                    let version = stream.map_or(0, |_| after.state.version() + 1);
                    after.apply_preview(
                        store,
                        &self.scope,
                        &store.preview(stream.unwrap_or(""), version, &event)?,
                    )?;
                    is_exact = false;
                }
            }
            encoded.push(event);
        }
        // A query can mean the events for other streams too.
        if let Some(selector) = &selector {
            for preview in touched.previews(store) {
                if let Some(preview) = preview?.chosen(selector) {
                    after.apply_preview(store, &self.scope, &preview)?;
                    is_exact = false;
                }
            }
        }
        Ok((encoded, if is_exact { After::Exact(after) } else { After::Preview(after) }))
    }

    fn append(&self, known: &CachedAggregate<A>, events: Vec<Event>) -> Append {
        let mut append = self.conditions.clone();
        if let Some(tag) = self.across_tag() {
            append = append.unless(Query::tags([tag]), None);
        }
        if let Some(stream) = self.scope.stream_name() {
            // A stream that was forgotten meanwhile can have the same version again, with other events.
            if self.aggregates.events.is_encrypted() && known.next > 0 {
                append = append.unless(Query::stream(stream), known.next - 1);
            }
            return append.to(stream, known.state.version(), events);
        }
        let read =
            self.own_tag().iter().fold((*self.scope.query).clone(), |read, tag| read.or(Query::tags([tag])));
        append.without_stream(events).unless(read, known.next - 1)
    }

    /// Returns whether the append has failed because of events that were appended since the state was read, up to
    /// `next`. Otherwise the error is the caller's.
    fn is_outdated(&self, error: &Error, next: Offset) -> Result<bool> {
        Ok(match error.kind() {
            ErrorKind::VersionConflict { .. } => true,
            ErrorKind::ConditionFailed { .. } => {
                !self.first_events()?.is_empty()
                    || self.has_events_at(&self.scope.query, next..Offset::MAX)?
                    || self.aggregates.events.is_forgotten(error)?
            }
            _ => false,
        })
    }

    /// Returns whether a decision has appended events that change a state which it has read.
    fn has_outdated_itself(&self, decided: &Decided<A>) -> Result<bool> {
        for positions in &decided.appended {
            let read = decided.others.iter().map(Query::stream).fold((*self.scope.query).clone(), Query::or);
            if self.has_events_at(&read, positions.clone())? {
                return Ok(true);
            }
        }
        Ok(false)
    }

    /// Depends on no read, so that a command whose events are committed does not fail any more.
    fn outcome(&self, decided: Decided<A>, positions: Range<Offset>) -> Outcome<A> {
        let Decided { known, events, after, .. } = decided;
        let (state, stored) = match after {
            After::Exact(mut after) => {
                after.next = match self.scope.stream_name() {
                    Some(_) if events.is_empty() => known.next,
                    // The events for the stream come first.
                    Some(_) => positions.start + events.len() as Offset,
                    None => positions.end,
                };
                (after.state.clone(), Some(after))
            }
            After::Preview(after) => {
                let read =
                    self.aggregates.follow(&self.scope, known, Limit::end(positions.end)).ok().flatten();
                (read.as_ref().map_or(after.state, |read| read.state.clone()), read)
            }
        };
        if let Some(stored) = stored {
            self.remember(stored);
        }
        Outcome { state, events, positions, is_repeated: false }
    }
}

fn request_tag(prefix: &str, query: &Query, id: &str) -> String {
    format!("{prefix}{:016x}:{id}", query.stable_hash())
}

impl<A> fmt::Debug for Command<'_, A> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Command")
            .field("query", &self.scope.query)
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

    /// Returns the positions of these events, and of those for [`OtherStreams`], which follow them.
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
