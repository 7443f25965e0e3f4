//! Aggregates: the state that the events of a stream lead to, and commands that are decided on it.

use std::any::type_name;
use std::error::Error as StdError;
use std::fmt;
use std::ops::Deref;

use super::cache::TwoGenerationCache;
use super::snapshot::{Snapshot, Snapshots};
use super::{Event, Events, Query, RecordedEvent};
use crate::sync::{Arc, Mutex};
use crate::{Error, ErrorKind, Offset, Result};

/// How many states an [`Aggregates`] remembers, at least. At most it is twice as many.
const STATES: usize = 1 << 10;

/// The state that the events of a stream lead to.
///
/// ```
/// use std::error::Error;
/// use logstead::events::{Aggregate, Event, RecordedEvent, given};
///
/// #[derive(Clone, Default)]
/// struct Account { balance: u64 }
///
/// #[derive(Debug, PartialEq)]
/// enum Change { Deposited(u64), Withdrawn(u64) }
///
/// impl Account {
///     fn withdraw(&self, amount: u64) -> Result<[Change; 1], &'static str> {
///         if amount > self.balance { Err("too little money") } else { Ok([Change::Withdrawn(amount)]) }
///     }
/// }
///
/// impl Aggregate for Account {
///     type Event = Change;
///
///     fn apply(&mut self, change: &Change) {
///         match change {
///             Change::Deposited(amount) => self.balance += amount,
///             Change::Withdrawn(amount) => self.balance -= amount,
///         }
///     }
///
///     fn encode(change: &Change) -> Event {
///         match change {
///             Change::Deposited(amount) => Event::new("deposited", amount.to_string()),
///             Change::Withdrawn(amount) => Event::new("withdrawn", amount.to_string()),
///         }
///     }
///
///     fn decode(event: &RecordedEvent) -> Result<Change, Box<dyn Error + Send + Sync>> {
///         let amount = std::str::from_utf8(event.data())?.parse()?;
///         match event.kind() {
///             "deposited" => Ok(Change::Deposited(amount)),
///             "withdrawn" => Ok(Change::Withdrawn(amount)),
///             _ => Err("an unknown kind".into()),
///         }
///     }
/// }
///
/// // Rules are tested without a store: given these events, when this happens, then that is the result.
/// let rich = || given::<Account>([Change::Deposited(50)]);
/// assert_eq!(rich().withdraw(20), Ok([Change::Withdrawn(20)]));
/// assert_eq!(rich().withdraw(60), Err("too little money"));
/// ```
pub trait Aggregate: Clone + Default {
    /// The events that change the state.
    type Event;

    /// Changes the state as the event says. It cannot refuse an event, because the event has already happened.
    fn apply(&mut self, event: &Self::Event);

    /// Returns the event in the form in which it is stored.
    fn encode(event: &Self::Event) -> Event;

    /// Returns a stored event. If kinds or their data have changed since, convert the old forms here.
    ///
    /// # Errors
    /// Return an error if no version of the program has written such an event. Then the stream cannot be loaded,
    /// and the caller gets [`ErrorKind::UnknownEvent`].
    fn decode(event: &RecordedEvent) -> Result<Self::Event, Box<dyn StdError + Send + Sync>>;

    /// Returns the state as a snapshot, or `None` if there are no snapshots. See [`Aggregates::snapshots`].
    fn save(&self) -> Option<Vec<u8>> {
        None
    }

    /// Returns the state of a snapshot, or `None` if its form is outdated. Then the events are read instead.
    fn load(snapshot: &[u8]) -> Option<Self> {
        let _ = snapshot;
        None
    }
}

/// Returns the state after these events, for tests that need no store. See [`Aggregate`].
pub fn given<A: Aggregate>(events: impl IntoIterator<Item = A::Event>) -> A {
    let mut state = A::default();
    events.into_iter().for_each(|event| state.apply(&event));
    state
}

/// Loads aggregates of one type and executes commands on them. Created by [`Events::aggregates`].
///
/// It remembers the states that were used last, so that only new events have to be read. Clones share them.
pub struct Aggregates<A> {
    events: Events,
    states: Arc<Mutex<TwoGenerationCache<String, CachedAggregate<A>>>>,
    snapshots: Option<Snapshots>,
}

/// The state of a stream at one version. It dereferences to the aggregate. Clones share it.
pub struct Loaded<A> {
    state: Arc<A>,
    version: u64,
}

impl<A> Loaded<A> {
    /// Returns the version of the stream, for an append that depends on this state.
    pub fn version(&self) -> u64 {
        self.version
    }
}

impl<A> Deref for Loaded<A> {
    type Target = A;

    fn deref(&self) -> &A {
        &self.state
    }
}

impl<A> Clone for Loaded<A> {
    fn clone(&self) -> Self {
        Loaded { state: Arc::clone(&self.state), version: self.version }
    }
}

impl<A: fmt::Debug> fmt::Debug for Loaded<A> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Loaded").field("version", &self.version).field("state", &self.state).finish()
    }
}

/// A loaded state, and where its events end.
struct CachedAggregate<A> {
    state: Loaded<A>,
    /// The position after its last event.
    next: Offset,
    /// The version of the last snapshot, or 0.
    saved: u64,
}

impl<A: Default> Default for CachedAggregate<A> {
    fn default() -> Self {
        CachedAggregate { state: Loaded { state: Arc::default(), version: 0 }, next: 0, saved: 0 }
    }
}

impl<A> Clone for CachedAggregate<A> {
    fn clone(&self) -> Self {
        CachedAggregate { state: self.state.clone(), ..*self }
    }
}

impl Events {
    /// Returns a handle for commands on aggregates of this type. Keep it, because it remembers their states.
    pub fn aggregates<A: Aggregate>(&self) -> Aggregates<A> {
        let states = TwoGenerationCache::new(STATES);
        Aggregates { events: self.clone(), states: Arc::new(Mutex::new(states)), snapshots: None }
    }
}

impl<A: Aggregate> Aggregates<A> {
    /// Stores a snapshot of an aggregate whenever its stream has grown by `every` events. This shortens the first load
    /// of long streams. [`Aggregate::save`] and [`Aggregate::load`] must be implemented for it.
    ///
    /// Snapshots are disposable. One that is missing or cannot be loaded is replaced by the events, and a snapshot that
    /// cannot be stored is no error. They are in the topic `<event store>.snapshots`, which keeps the last one of
    /// each stream and `name`. An encrypted event store has a topic `<event store>.snapshots.<name>` for each `name`.
    /// Choose another `name` for another type, or when the form of the snapshots changes.
    ///
    /// # Errors
    /// Returns the errors of [`Store::open_topic`](crate::Store::open_topic).
    pub fn snapshots(mut self, name: &str, every: u64) -> Result<Self> {
        self.snapshots = Some(Snapshots::open(&self.events, name, every)?);
        Ok(self)
    }

    /// Returns the current state of a stream. If there are no events, this is the default.
    ///
    /// # Errors
    /// Returns [`ErrorKind::UnknownEvent`] if an event cannot be decoded, and the errors of [`Events::read`].
    pub fn load(&self, stream: &str) -> Result<Loaded<A>> {
        let known = self.known(stream)?;
        let state = known.state.clone();
        self.remember(stream, known);
        Ok(state)
    }

    /// Executes a command: loads the state, lets `decide` return the events that happen or an error, and appends the
    /// events. If other events were appended to the stream in the meantime, `decide` is called again with the new
    /// state. Returns the state after the command.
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
    /// Returns the error of `decide`, and the errors of [`Aggregates::load`] and [`Events::append`] except for
    /// [`ErrorKind::VersionConflict`].
    pub fn execute<D, E>(
        &self,
        stream: &str,
        mut decide: impl FnMut(&A) -> Result<D, E>,
    ) -> Result<Loaded<A>, E>
    where
        D: IntoIterator<Item = A::Event>,
        E: From<Error>,
    {
        loop {
            let mut known = self.known(stream)?;
            let events: Vec<A::Event> = decide(&known.state)?.into_iter().collect();
            if !events.is_empty() {
                match self.events.append(stream, known.state.version, events.iter().map(A::encode)) {
                    Err(error) if matches!(error.kind(), ErrorKind::VersionConflict { .. }) => {
                        self.remember(stream, known);
                        continue;
                    }
                    appended => known.next = appended?.end,
                }
                let state = Arc::make_mut(&mut known.state.state);
                events.iter().for_each(|event| state.apply(event));
                known.state.version += events.len() as u64;
            }
            let state = known.state.clone();
            self.remember(stream, known);
            return Ok(state);
        }
    }

    /// Returns the state after all committed events: the remembered one, the last snapshot, or none, with the
    /// events after it.
    fn known(&self, stream: &str) -> Result<CachedAggregate<A>> {
        let remembered = self.states.lock().get(stream).cloned();
        let known = match remembered {
            Some(known) => self.follow(stream, known)?,
            None => None,
        };
        let known = match known {
            None => self.snapshot(stream).map(|known| self.follow(stream, known)).transpose()?.flatten(),
            known => known,
        };
        // Without a version to compare, there is always a result.
        known.map_or_else(
            || self.follow(stream, CachedAggregate::default()).map(Option::unwrap_or_default),
            Ok,
        )
    }

    /// Applies the events after a known state. Returns `None` if the last event of that state no longer exists. This
    /// is so if the stream was erased, or if a power cut has removed events of a `PageCache` topic.
    fn follow(&self, stream: &str, mut known: CachedAggregate<A>) -> Result<Option<CachedAggregate<A>>> {
        let is_new = known.state.version == 0;
        let from = if is_new { 0 } else { known.next - 1 };
        let mut events = self.events.read(&Query::stream(stream), from..)?;
        if !is_new {
            let last = events.next().transpose()?.map(|last| (last.version(), last.position()));
            if last != Some((known.state.version, from)) {
                return Ok(None);
            }
        }
        for event in events {
            let event = event?;
            let decoded = A::decode(&event).map_err(|why| self.unknown_event(&event, why.as_ref()))?;
            Arc::make_mut(&mut known.state.state).apply(&decoded);
            (known.state.version, known.next) = (event.version(), event.position() + 1);
        }
        Ok(Some(known))
    }

    fn snapshot(&self, stream: &str) -> Option<CachedAggregate<A>> {
        let Snapshot { version, next, state } = self.snapshots.as_ref()?.last(stream)?;
        let state = Loaded { state: Arc::new(A::load(&state)?), version };
        Some(CachedAggregate { state, next, saved: version })
    }

    fn remember(&self, stream: &str, mut known: CachedAggregate<A>) {
        if let Some(snapshots) = &self.snapshots
            && known.state.version >= known.saved + snapshots.every()
            && let Some(state) = known.state.save()
        {
            snapshots.save(stream, &Snapshot { version: known.state.version, next: known.next, state });
            known.saved = known.state.version;
        }
        let mut states = self.states.lock();
        // Another thread may have loaded a newer state.
        if states.get(stream).is_none_or(|other| other.next <= known.next) {
            states.insert(stream.to_owned(), known);
            states.evict(|_| false);
        }
    }

    fn unknown_event(&self, event: &RecordedEvent, why: &(dyn StdError + Send + Sync)) -> Error {
        let (store, kind) = (self.events.name().to_owned(), event.kind().to_owned());
        ErrorKind::UnknownEvent { store, position: event.position(), kind, why: why.to_string() }.into()
    }
}

impl<A> Clone for Aggregates<A> {
    fn clone(&self) -> Self {
        let (events, states) = (self.events.clone(), Arc::clone(&self.states));
        Aggregates { events, states, snapshots: self.snapshots.clone() }
    }
}

impl<A> fmt::Debug for Aggregates<A> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Aggregates").field("type", &type_name::<A>()).finish_non_exhaustive()
    }
}
