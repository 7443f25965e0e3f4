//! Aggregates: the state that the events of a stream lead to.

use std::any::type_name;
use std::error::Error as StdError;
use std::fmt;
use std::ops::Deref;

use super::cache::TwoGenerationCache;
use super::snapshot::{Snapshot, Snapshots};
use super::{Event, Events, Query, RecordedEvent};
use crate::codec::Codec;
use crate::sync::{Arc, Mutex};
use crate::{Offset, Result};

/// How many states an [`Aggregates`] remembers, at least. At most it is twice as many.
const STATES: usize = 1 << 10;

/// The state that the events of a stream lead to. If the events are a type with `serde`, implement `TypedAggregate`
/// instead, which needs no `encode` and `decode`.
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
    /// and the caller gets [`ErrorKind::UnknownEvent`](crate::ErrorKind::UnknownEvent).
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
    pub(super) events: Events,
    states: Arc<Mutex<TwoGenerationCache<String, CachedAggregate<A>>>>,
    snapshots: Option<Snapshots>,
    /// After how many events a snapshot is stored.
    every: u64,
    /// `None` if the aggregate encodes its snapshots itself.
    codec: Option<Arc<dyn SnapshotCodec<A>>>,
}

/// A [`Codec`] without its errors. Unlike `dyn Codec<A>` it does not need `A: 'static`.
trait SnapshotCodec<A>: Send + Sync {
    fn save(&self, state: &A) -> Option<Vec<u8>>;
    fn load(&self, snapshot: &[u8]) -> Option<A>;
}

impl<A, C: Codec<A>> SnapshotCodec<A> for C {
    fn save(&self, state: &A) -> Option<Vec<u8>> {
        self.to_vec(state).ok()
    }

    fn load(&self, snapshot: &[u8]) -> Option<A> {
        self.decode(snapshot).ok()
    }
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
pub(super) struct CachedAggregate<A> {
    pub(super) state: Loaded<A>,
    /// The position after its last event.
    pub(super) next: Offset,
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

impl<A: Aggregate> CachedAggregate<A> {
    /// Applies a stored event.
    pub(super) fn apply(&mut self, event: &RecordedEvent) -> Result<()> {
        Arc::make_mut(&mut self.state.state).apply(&decode::<A>(event)?);
        // Events of several streams are counted.
        (self.state.version, self.next) = (self.state.version + 1, event.position() + 1);
        Ok(())
    }

    /// Applies a stored event of the stream to which this state belongs.
    fn apply_own(&mut self, event: &RecordedEvent) -> Result<()> {
        self.apply(event).map(|()| self.state.version = event.version())
    }

    /// Applies events that were just appended, and end before `next`.
    pub(super) fn apply_new<'e>(&mut self, events: impl Iterator<Item = &'e A::Event>, next: Offset)
    where
        A::Event: 'e,
    {
        for event in events {
            Arc::make_mut(&mut self.state.state).apply(event);
            self.state.version += 1;
        }
        self.next = next;
    }
}

pub(super) fn decode<A: Aggregate>(event: &RecordedEvent) -> Result<A::Event> {
    A::decode(event).map_err(|why| event.undecodable(&why))
}

impl Events {
    /// Returns a handle for commands on aggregates of this type. Keep it, because it remembers their states.
    pub fn aggregates<A: Aggregate>(&self) -> Aggregates<A> {
        let states = Arc::new(Mutex::new(TwoGenerationCache::new(STATES)));
        Aggregates { events: self.clone(), states, snapshots: None, every: u64::MAX, codec: None }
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
        (self.snapshots, self.every, self.codec) = (Some(self.events.snapshots(name)?), every.max(1), None);
        Ok(self)
    }

    /// Stores snapshots like [`Aggregates::snapshots`], but encodes them with a codec such as `Json`. A snapshot that
    /// the codec cannot decode is replaced by the events.
    ///
    /// # Errors
    /// Returns the errors of [`Aggregates::snapshots`].
    pub fn snapshots_with(self, name: &str, every: u64, codec: impl Codec<A>) -> Result<Self> {
        Ok(Aggregates { codec: Some(Arc::new(codec)), ..self.snapshots(name, every)? })
    }

    /// Returns the current state of a stream. If there are no events, this is the default.
    ///
    /// # Errors
    /// Returns [`ErrorKind::UnknownEvent`](crate::ErrorKind::UnknownEvent) if an event cannot be decoded, and the
    /// errors of [`Events::read`].
    pub fn load(&self, stream: &str) -> Result<Loaded<A>> {
        let known = self.known(stream)?;
        let state = known.state.clone();
        self.remember(stream, known);
        Ok(state)
    }

    /// Returns the state that a stream had at a version. If it has fewer events, this is the current state, as
    /// [`Loaded::version`] shows.
    ///
    /// # Errors
    /// Returns the errors of [`Aggregates::load`].
    pub fn load_at_version(&self, stream: &str, version: u64) -> Result<Loaded<A>> {
        Ok(self.known_at(stream, version)?.state)
    }

    /// Returns the state that a stream had at a time, in milliseconds since 1970: the state before its first event with
    /// a later timestamp. This reads the stream from its first event.
    ///
    /// # Errors
    /// Returns the errors of [`Aggregates::load`].
    pub fn load_at_time(&self, stream: &str, timestamp_ms: i64) -> Result<Loaded<A>> {
        let known =
            self.follow(stream, CachedAggregate::default(), |event| event.timestamp_ms() <= timestamp_ms)?;
        Ok(known.unwrap_or_default().state)
    }

    /// Returns the state after all committed events: the remembered one, the last snapshot, or none, with the
    /// events after it.
    pub(super) fn known(&self, stream: &str) -> Result<CachedAggregate<A>> {
        self.known_at(stream, u64::MAX)
    }

    /// Like [`Aggregates::known`], but without the events after a version.
    fn known_at(&self, stream: &str, version: u64) -> Result<CachedAggregate<A>> {
        let follow =
            |known: Option<CachedAggregate<A>>| match known.filter(|known| known.state.version <= version) {
                Some(known) => self.follow(stream, known, |event| event.version() <= version),
                None => Ok(None),
            };
        let remembered = self.states.lock().get(stream).cloned();
        if let Some(known) = follow(remembered)? {
            return Ok(known);
        }
        match follow(self.snapshot(stream))? {
            Some(known) => Ok(known),
            // Without a version to compare, there is always a result.
            None => Ok(follow(Some(CachedAggregate::default()))?.unwrap_or_default()),
        }
    }

    /// Applies the events after a known state, as long as they are wanted. Returns `None` if the last event of that
    /// state no longer exists. This is so if the stream was erased, or if a power cut has removed events of a
    /// `PageCache` topic.
    fn follow(
        &self,
        stream: &str,
        mut known: CachedAggregate<A>,
        is_wanted: impl Fn(&RecordedEvent) -> bool,
    ) -> Result<Option<CachedAggregate<A>>> {
        let is_new = known.next == 0;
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
            if !is_wanted(&event) {
                break;
            }
            known.apply_own(&event)?;
        }
        Ok(Some(known))
    }

    fn snapshot(&self, stream: &str) -> Option<CachedAggregate<A>> {
        let Snapshot { version, next, state } =
            self.snapshots.as_ref()?.load(stream).filter(|last| last.next > 0)?;
        let state = self.codec.as_ref().map_or_else(|| A::load(&state), |codec| codec.load(&state))?;
        let state = Loaded { state: Arc::new(state), version };
        Some(CachedAggregate { state, next, saved: version })
    }

    pub(super) fn remember(&self, stream: &str, mut known: CachedAggregate<A>) {
        if let Some(snapshots) = &self.snapshots
            && known.state.version >= known.saved.saturating_add(self.every)
            && let Some(state) = self.encode(&known.state)
        {
            // An error does not matter, because the events are stored already.
            let _ = snapshots.write(
                stream,
                &Snapshot { version: known.state.version, next: known.next, state },
                None,
            );
            known.saved = known.state.version;
        }
        let mut states = self.states.lock();
        // Another thread may have loaded a newer state.
        if states.get(stream).is_none_or(|other| other.next <= known.next) {
            states.insert(stream.to_owned(), known);
            states.evict(|_| false);
        }
    }

    fn encode(&self, state: &A) -> Option<Vec<u8>> {
        self.codec.as_ref().map_or_else(|| state.save(), |codec| codec.save(state))
    }
}

impl<A> Clone for Aggregates<A> {
    fn clone(&self) -> Self {
        let (events, states) = (self.events.clone(), Arc::clone(&self.states));
        Aggregates {
            events,
            states,
            snapshots: self.snapshots.clone(),
            every: self.every,
            codec: self.codec.clone(),
        }
    }
}

impl<A> fmt::Debug for Aggregates<A> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Aggregates").field("type", &type_name::<A>()).finish_non_exhaustive()
    }
}
