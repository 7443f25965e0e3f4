//! Aggregates: the state that the events of a stream, or of a query, lead to.
//!
//! Invariants:
//! - A state follows from decoded events only, so it is the same after a restart.
//! - A state is used only in the [`Epoch`] in which its first event or its snapshot was read.
//! - The last state never changes, because readers use it while a command waits for its commit. A large state is not
//!   copied for that: the state before it gets the events between them, and then the new ones.

use std::any::type_name;
use std::collections::HashSet;
use std::error::Error as StdError;
use std::fmt;
use std::ops::Deref;

use super::cache::TwoGenerationCache;
use super::erase::Epoch;
use super::kinds::{Changes, Selector};
use super::query::WithKind;
use super::snapshot::{Snapshot, Snapshots};
use super::snapshot_form::{self, Encoded, SnapshotCodec, WithCodec};
use super::{Event, Events, Query, RecordedEvent};
use crate::codec::{self, Codec, CodecError};
use crate::sync::{Arc, Mutex};
use crate::{ErrorKind, Offset, Result};

/// How many states an [`Aggregates`] remembers, at least. At most it is twice as many.
const STATES: usize = 1 << 10;

/// The earlier states that are remembered for repeated requests are at least this many events apart.
const EARLIER_EVENTS: u64 = 32;

/// From this version on, a state with memory on the heap counts as large.
const LARGE_VERSION: u64 = 256;

/// Copying a large state is taken to cost as much as reading this part of its events.
const COPY_SHARE: u64 = 32;

/// The beginning of the tag with the id of a request over a query. The hash of the query and the id follow.
pub(super) const ONCE_OVER: &str = "once-over:";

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

    /// Kinds that earlier versions of the program have stored, each with the kind that has replaced it. Queries for the
    /// new kind find such events, and [`Aggregate::decode`] gets them with their stored kind.
    const RENAMED: &'static [(&'static str, &'static str)] = &[];

    /// Changes the state as the event says. It cannot refuse an event, because the event has already happened. A
    /// command applies its events before it stores them, so it stores nothing if this panics.
    fn apply(&mut self, event: &Self::Event);

    /// Returns the event in the form in which it is stored.
    fn encode(event: &Self::Event) -> Event;

    /// Returns a stored event. If kinds or their data have changed since, convert the old forms here. A command also
    /// calls it for each new event, and refuses one for which it fails.
    ///
    /// # Errors
    /// Return an error if no version of the program has written such an event. Then the stream cannot be loaded,
    /// and the caller gets [`ErrorKind::UnknownEvent`](crate::ErrorKind::UnknownEvent).
    fn decode(event: &RecordedEvent) -> Result<Self::Event, Box<dyn StdError + Send + Sync>>;

    /// Adds the events that a stored one stands for to `events`. By default that is the result of
    /// [`Aggregate::decode`]. Implement it to make several events of an old one, or none.
    ///
    /// # Errors
    /// See [`Aggregate::decode`].
    fn decode_into(
        event: &RecordedEvent,
        events: &mut Vec<Self::Event>,
    ) -> Result<(), Box<dyn StdError + Send + Sync>> {
        Self::decode(event).map(|event| events.push(event))
    }

    /// Returns the stored form, and the event that it is going to be read as, if that is known without reading it.
    #[doc(hidden)]
    fn encode_and_decode(event: &Self::Event) -> (Event, Option<Self::Event>) {
        (Self::encode(event), None)
    }

    #[doc(hidden)]
    fn changes() -> Changes {
        Changes {
            name: type_name::<Self::Event>(),
            renamed: Self::RENAMED,
            kinds: Vec::new,
            converted: None,
            converter: || None,
        }
    }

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
    for event in events {
        state.apply(&event);
    }
    state
}

/// Loads aggregates of one type and executes commands on them. Created by [`Events::aggregates`].
///
/// It remembers the states that were used last, so that only new events have to be read. Clones share them. From 256
/// events on it keeps two states of a stream, and applies each event to both instead of cloning one. A command still
/// clones the state if the program holds on to earlier results, or if the aggregate has its own `decode`.
pub struct Aggregates<A> {
    pub(super) events: Events,
    states: Arc<Mutex<TwoGenerationCache<Scope, Remembered<A>>>>,
    snapshots: Option<Snapshots>,
    /// After how many events a snapshot is stored.
    every: u64,
    codec: Arc<dyn SnapshotCodec<A>>,
}

/// Lets the aggregate encode its snapshots itself.
struct OwnEncoding;

impl<A: Aggregate> SnapshotCodec<A> for OwnEncoding {
    fn save(&self, state: &A) -> Result<Option<Encoded>, CodecError> {
        Ok(state.save().map(|bytes| (bytes, 0)))
    }

    fn load(&self, snapshot: &[u8]) -> Option<A> {
        A::load(snapshot)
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

/// The events that make up a state.
#[derive(Clone, Debug, PartialEq, Eq, Hash)]
pub(super) struct Scope {
    pub(super) query: Arc<Query>,
    is_stream: bool,
}

impl Scope {
    pub(super) fn stream(name: impl Into<String>) -> Scope {
        Scope { query: Arc::new(Query::stream(name)), is_stream: true }
    }

    pub(super) fn query(query: Query) -> Scope {
        Scope { query: Arc::new(query), is_stream: false }
    }

    pub(super) fn stream_name(&self) -> Option<&str> {
        if !self.is_stream {
            return None;
        }
        self.query.items.first()?.stream.as_deref()
    }

    /// Returns the key of all its records, if they have the same one. Events without a stream can have any.
    fn record_key(&self) -> Option<&str> {
        self.stream_name().filter(|name| !name.is_empty())
    }
}

/// Where a state ends at the latest.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) struct Limit {
    version: u64,
    /// It includes no event from this position on.
    end: Offset,
}

impl Limit {
    pub(super) const NONE: Limit = Limit { version: u64::MAX, end: Offset::MAX };

    pub(super) fn version(version: u64) -> Limit {
        Limit { version, ..Limit::NONE }
    }

    pub(super) fn end(end: Offset) -> Limit {
        Limit { end, ..Limit::NONE }
    }

    fn allows(self, version: u64, next: Offset) -> bool {
        version <= self.version && next <= self.end
    }
}

/// A loaded state, and where its events end.
pub(super) struct CachedAggregate<A> {
    pub(super) state: Loaded<A>,
    /// The position after its last event. For a query it is the end of what was searched.
    pub(super) next: Offset,
    /// The version of the last snapshot, or 0.
    saved: u64,
    /// `None` if it would not be noticed when the state becomes invalid.
    epoch: Option<Epoch>,
    /// The ids of the requests whose events are in the state only because their kinds were converted. `None` if there
    /// are no such events.
    pub(super) converted: Option<Arc<HashSet<String>>>,
}

impl<A> Clone for CachedAggregate<A> {
    fn clone(&self) -> Self {
        CachedAggregate { state: self.state.clone(), converted: self.converted.clone(), ..*self }
    }
}

impl<A> CachedAggregate<A> {
    /// Returns how many events can be read in the time of one copy, or `None` if the state is small.
    fn copy_cost(&self) -> Option<u64> {
        let version = self.state.version;
        let is_large = std::mem::needs_drop::<A>() && version >= LARGE_VERSION;
        if is_large { Some(version / COPY_SHARE) } else { None }
    }

    fn is_shared(&self) -> bool {
        Arc::strong_count(&self.state.state) > 1
    }
}

impl<A: Aggregate> CachedAggregate<A> {
    fn empty(epoch: Option<Epoch>) -> Self {
        let state = Loaded { state: Arc::default(), version: 0 };
        CachedAggregate { state, next: 0, saved: 0, epoch, converted: None }
    }

    /// Applies a stored event. `parts` is a buffer.
    pub(super) fn apply(
        &mut self,
        scope: &Scope,
        event: &RecordedEvent,
        parts: &mut Vec<A::Event>,
    ) -> Result<()> {
        decode_into::<A>(event, parts).map(|()| self.apply_parts(scope, event, parts))
    }

    /// Applies an event that is not stored yet. Returns an error if the aggregate cannot decode it.
    pub(super) fn apply_preview(
        &mut self,
        events: &Events,
        scope: &Scope,
        preview: &RecordedEvent,
    ) -> Result<()> {
        decode_preview::<A>(events, preview).map(|mut parts| self.apply_parts(scope, preview, &mut parts))
    }

    fn apply_parts(&mut self, scope: &Scope, event: &RecordedEvent, parts: &mut Vec<A::Event>) {
        if parts.len() > 1 && scope.query.has_kinds() {
            // The state must be the same as if the parts had been stored one by one.
            let is_meant = |part: &A::Event| scope.query.matches(&WithKind(event, &A::encode(part).kind));
            if parts.iter().any(is_meant) {
                parts.retain(is_meant);
            }
        }
        let state = Arc::make_mut(&mut self.state.state);
        for part in parts.drain(..) {
            state.apply(&part);
        }
        // Events of several streams are counted.
        self.state.version = if scope.is_stream { event.version() } else { self.state.version + 1 };
        self.next = event.position() + 1;
    }

    /// Applies an event that is not stored yet and is decoded already. The caller sets `next` when it is stored.
    pub(super) fn apply_decoded(&mut self, event: &A::Event) {
        Arc::make_mut(&mut self.state.state).apply(event);
        self.state.version += 1;
    }

    fn note_converted(&mut self, event: &RecordedEvent) {
        let ids =
            event.tags().filter_map(|tag| Some(tag.strip_prefix(ONCE_OVER)?.split_once(':')?.1.to_owned()));
        Arc::make_mut(self.converted.get_or_insert_default()).extend(ids);
    }
}

/// The last state of a stream or a query, and some earlier ones.
struct Remembered<A> {
    last: CachedAggregate<A>,
    /// The state that was the last one before, if it is large.
    spare: Option<CachedAggregate<A>>,
    /// In the order of their versions.
    earlier: Option<Arc<[CachedAggregate<A>]>>,
}

impl<A> Remembered<A> {
    fn earlier(&self) -> &[CachedAggregate<A>] {
        self.earlier.as_deref().unwrap_or_default()
    }

    /// Keeps a state for repeated requests. The distance between two states that stay grows with their age, so their
    /// number is about the logarithm of the version, and a request costs at most about as much as what came after it.
    fn keep(&mut self, known: &CachedAggregate<A>) {
        let version = known.state.version;
        let now = self.last.state.version;
        let at = self.earlier().partition_point(|other| other.state.version <= version);
        let before = self.earlier()[..at].last().map_or(0, |before| before.state.version);
        // Each state that is kept costs a copy.
        if version < before + EARLIER_EVENTS.max(known.copy_cost().unwrap_or(0)) {
            return;
        }
        let mut all = self.earlier().to_vec();
        all.insert(at, known.clone());
        for at in (1..all.len().saturating_sub(1)).rev() {
            let before = all[at - 1].state.version;
            let own = all[at].state.version;
            let after = all[at + 1].state.version;
            if own != version && after - before <= 2 * now.saturating_sub(after) {
                all.remove(at);
            }
        }
        self.earlier = Some(all.into());
    }
}

pub(super) fn decode_into<A: Aggregate>(event: &RecordedEvent, events: &mut Vec<A::Event>) -> Result<()> {
    A::decode_into(event, events).map_err(|why| event.undecodable(&why))
}

/// Decodes an event that is not stored yet.
pub(super) fn decode_preview<A: Aggregate>(
    events: &Events,
    preview: &RecordedEvent,
) -> Result<Vec<A::Event>> {
    let mut parts = Vec::new();
    A::decode_into(preview, &mut parts).map_err(|why| {
        let why = codec::reason(&*why, events.is_encrypted());
        let why = format!("Aggregate::decode could not read it again ({why})");
        ErrorKind::UnencodableEvent { event_type: type_name::<A::Event>(), why }
    })?;
    Ok(parts)
}

impl Events {
    /// Returns a handle for commands on aggregates of this type. Keep it, because it remembers their states.
    ///
    /// From now on, queries by kind also mean the events that this type reads as one of their kinds: see
    /// [`guide::changing_events`](crate::guide::changing_events).
    pub fn aggregates<A: Aggregate>(&self) -> Aggregates<A> {
        self.inner.types.add(A::changes());
        let states = Arc::new(Mutex::new(TwoGenerationCache::new(STATES)));
        Aggregates {
            events: self.clone(),
            states,
            snapshots: None,
            every: u64::MAX,
            codec: Arc::new(OwnEncoding),
        }
    }
}

impl<A: Aggregate> Aggregates<A> {
    /// Stores a snapshot of an aggregate whenever its stream has grown by `every` events. This shortens the first load
    /// of long streams. [`Aggregate::save`] and [`Aggregate::load`] must be implemented for it.
    ///
    /// Snapshots are disposable. One that is missing or cannot be loaded is replaced by the events, and a snapshot that
    /// cannot be stored is no error. They are in the topic `<event store>.snapshots`, which keeps the last one of
    /// each stream and `name`. An encrypted event store has a topic `<event store>.snapshots.<name>` for each `name`.
    /// The queries of [commands](Aggregates::command_over) get snapshots too, unless the event store is encrypted.
    ///
    /// A snapshot is loaded only by the type that has stored it, as [`std::any::type_name`] names it. Two types that
    /// load the same stream need two names, or they replace each other's snapshots.
    ///
    /// A snapshot is used only if its state would be saved with the same bytes again, in any order. So the events
    /// replace it after a field was added, removed or renamed. Choose another `name` when [`Aggregate::apply`] changes
    /// what it makes of old events, or when a new field does not show in the bytes while it is empty.
    ///
    /// # Errors
    /// Returns the errors of [`Store::open_topic`](crate::Store::open_topic).
    pub fn snapshots(mut self, name: &str, every: u64) -> Result<Self> {
        let snapshots = self.events.snapshots(name)?.of_type(type_name::<A>());
        self.snapshots = Some(snapshots);
        self.every = every.max(1);
        self.codec = Arc::new(OwnEncoding);
        Ok(self)
    }

    /// Stores snapshots like [`Aggregates::snapshots`], but encodes them with a codec such as `Json`. A state that
    /// the codec would not give back is not stored, and a snapshot that it cannot decode is replaced by the events.
    ///
    /// `Json` also notices a new field with `#[serde(skip_serializing_if)]`, except in or beside a flattened struct.
    /// A field with `#[serde(skip)]` is not stored, and has its default value when the snapshot is loaded.
    ///
    /// # Errors
    /// Returns the errors of [`Aggregates::snapshots`].
    pub fn snapshots_with(self, name: &str, every: u64, codec: impl Codec<A>) -> Result<Self> {
        Ok(Aggregates { codec: Arc::new(WithCodec(codec)), ..self.snapshots(name, every)? })
    }

    /// Returns the current state of a stream. If there are no events, this is the default.
    ///
    /// # Errors
    /// Returns [`ErrorKind::UnknownEvent`](crate::ErrorKind::UnknownEvent) if an event cannot be decoded, and the
    /// errors of [`Events::read`].
    pub fn load(&self, stream: &str) -> Result<Loaded<A>> {
        let scope = Scope::stream(stream);
        let known = self.known(&scope, Limit::NONE)?;
        let state = known.state.clone();
        self.remember(&scope, known, false);
        Ok(state)
    }

    /// Returns the state that a stream had at a version. If it has fewer events, this is the current state, as
    /// [`Loaded::version`] shows.
    ///
    /// # Errors
    /// Returns the errors of [`Aggregates::load`].
    pub fn load_at_version(&self, stream: &str, version: u64) -> Result<Loaded<A>> {
        Ok(self.known(&Scope::stream(stream), Limit::version(version))?.state)
    }

    /// Returns the state that a stream had at a time, in milliseconds since 1970: the state before its first event with
    /// a later timestamp. This reads the stream from its first event.
    ///
    /// # Errors
    /// Returns the errors of [`Aggregates::load`].
    pub fn load_at_time(&self, stream: &str, timestamp_ms: i64) -> Result<Loaded<A>> {
        let scope = Scope::stream(stream);
        let mut known = CachedAggregate::empty(None);
        let mut parts = Vec::new();
        for event in self.events.read(&scope.query, ..)? {
            let event = event?;
            if event.timestamp_ms() > timestamp_ms {
                break;
            }
            known.apply(&scope, &event, &mut parts)?;
        }
        Ok(known.state)
    }

    /// Returns the state after the committed events up to a limit: a remembered one, a snapshot, or none, with the
    /// events after it.
    pub(super) fn known(&self, scope: &Scope, limit: Limit) -> Result<CachedAggregate<A>> {
        let epoch = self.epoch(scope)?;
        let fits = |known: &&CachedAggregate<A>| {
            known.epoch == epoch && limit.allows(known.state.version, known.next)
        };
        let remembered = self.states.lock().get(scope).and_then(|remembered| {
            remembered.earlier().iter().chain([&remembered.last]).rev().find(fits).cloned()
        });
        let follow = |start: Option<_>| match start {
            Some(known) => self.follow(scope, known, limit),
            None => Ok(None),
        };
        // A snapshot can be nearer to an earlier version than the state that is remembered for it.
        let reached = remembered.as_ref().map_or(0, |known| known.next);
        let nearer = if limit == Limit::NONE { None } else { self.snapshot(scope, limit, reached, epoch) };
        for start in [nearer, remembered] {
            if let Some(known) = follow(start)? {
                return Ok(known);
            }
        }
        if limit == Limit::NONE
            && let Some(known) = follow(self.snapshot(scope, limit, 0, epoch))?
        {
            return Ok(known);
        }
        // Without a version to compare, there is always a result.
        Ok(follow(Some(CachedAggregate::empty(epoch)))?.unwrap_or_else(|| CachedAggregate::empty(epoch)))
    }

    /// A stream has one subject, so its last event shows whether it was forgotten. A query can have any number.
    fn epoch(&self, scope: &Scope) -> Result<Option<Epoch>> {
        let mut epoch = self.events.epoch()?;
        epoch.snapshots = self.snapshots.as_ref().and_then(Snapshots::writers_generation);
        if scope.record_key().is_none() && self.events.is_encrypted() {
            let Some(deletions) = self.events.key_deletions()? else {
                return Ok(None);
            };
            epoch.deleted_keys = deletions;
        }
        Ok(Some(epoch))
    }

    /// Applies the committed events after a known state, up to a limit. Returns `None` if the last event of a stream's
    /// state no longer exists. This is so if the stream was forgotten, or if a power cut has removed events of a
    /// `PageCache` topic.
    pub(super) fn follow(
        &self,
        scope: &Scope,
        mut known: CachedAggregate<A>,
        limit: Limit,
    ) -> Result<Option<CachedAggregate<A>>> {
        let compares = scope.is_stream && known.next > 0;
        let from = known.next - Offset::from(compares);
        let end = limit.end.min(self.events.inner.partition.try_high_watermark()?);
        let selector = Selector::new(&self.events, (*scope.query).clone());
        let by_kind = selector.filter().map(Selector::ByKind);
        let mut events = self.events.read_with(selector, from..end)?;
        if compares {
            let last = events.next().transpose()?.map(|last| (last.version(), last.position()));
            if last != Some((known.state.version, from)) {
                return Ok(None);
            }
        }
        let mut parts = Vec::new();
        for event in events {
            let event = event?;
            if event.version() > limit.version {
                break;
            }
            self.unshare(scope, &mut known);
            known.apply(scope, &event, &mut parts)?;
            if by_kind.as_ref().is_some_and(|selector| !selector.query().matches(&event)) {
                known.note_converted(&event);
            }
        }
        if !scope.is_stream {
            known.next = known.next.max(end);
        }
        Ok(Some(known))
    }

    /// Gives `known` an equal state that nothing else uses, if the spare one can become that. Otherwise its next change
    /// makes a copy.
    pub(super) fn unshare(&self, scope: &Scope, known: &mut CachedAggregate<A>) {
        let Some(cost) = known.copy_cost() else { return };
        if !known.is_shared() {
            return;
        }
        let fits = |spare: &mut CachedAggregate<A>| {
            let is_near =
                spare.next <= known.next && known.state.version.abs_diff(spare.state.version) <= cost;
            spare.epoch == known.epoch && is_near && !spare.is_shared()
        };
        let spare = self.states.lock().get_mut(scope).and_then(|remembered| remembered.spare.take_if(fits));
        if let Some(Ok(Some(equal))) = spare.map(|spare| self.follow(scope, spare, Limit::end(known.next)))
            && equal.state.version == known.state.version
            && self.epoch(scope).is_ok_and(|now| now == known.epoch)
        {
            known.state = equal.state;
        }
    }

    fn snapshot_key(&self, scope: &Scope) -> Option<(&Snapshots, String)> {
        let snapshots = self.snapshots.as_ref()?;
        let key = match scope.stream_name() {
            Some("") => return None,
            Some(stream) => stream.to_owned(),
            None => snapshots.key_of(&scope.query)?,
        };
        Some((snapshots, key))
    }

    /// Returns the last snapshot up to a limit, if it ends after the position `after`.
    fn snapshot(
        &self,
        scope: &Scope,
        limit: Limit,
        after: Offset,
        epoch: Option<Epoch>,
    ) -> Option<CachedAggregate<A>> {
        let (snapshots, key) = self.snapshot_key(scope)?;
        let found = if limit == Limit::NONE {
            snapshots.load(&key)
        } else {
            snapshots.load_earlier(&key, |version, next| limit.allows(version, next))
        };
        let found = found.filter(|found| found.next > after)?;
        let Snapshot { version, next, .. } = found;
        let state = snapshot_form::decode(&*self.codec, &found)?;
        let state = Loaded { state: Arc::new(state), version };
        Some(CachedAggregate { state, next, saved: version, epoch, converted: None })
    }

    /// Remembers a state, and stores it as a snapshot if one is due. With `for_repeats` it is also kept for requests
    /// that are repeated after later events.
    pub(super) fn remember(&self, scope: &Scope, mut known: CachedAggregate<A>, for_repeats: bool) {
        if known.epoch.is_none() {
            return;
        }
        let last = self.states.lock().get(scope).map(|other| (other.last.epoch, other.last.next));
        if last.is_none_or(|(epoch, next)| epoch != known.epoch || next <= known.next) {
            self.save(scope, &mut known);
        }
        let mut states = self.states.lock();
        let other = states.get(scope).filter(|other| other.last.epoch == known.epoch);
        // Another thread may have loaded a newer state.
        let last =
            other.map(|other| &other.last).filter(|last| last.next > known.next).unwrap_or(&known).clone();
        let spare = other.and_then(|other| {
            if other.last.state.version < last.state.version {
                let is_large = other.last.copy_cost().is_some();
                if is_large { Some(other.last.clone()) } else { None }
            } else {
                other.spare.clone()
            }
        });
        let mut remembered =
            Remembered { last, spare, earlier: other.and_then(|other| other.earlier.clone()) };
        if for_repeats {
            remembered.keep(&known);
        }
        states.insert(scope.clone(), remembered);
        states.evict(|_| false);
    }

    /// Stores a snapshot if one is due. An error is only reported, because the events are stored already.
    fn save(&self, scope: &Scope, known: &mut CachedAggregate<A>) {
        let is_due = known.state.version >= known.saved.saturating_add(self.every);
        // A snapshot would not show which kinds were converted, and the ids of requests depend on that.
        if !is_due || known.converted.is_some() {
            return;
        }
        let Some((snapshots, key)) = self.snapshot_key(scope) else { return };
        let (state, omitted) = match snapshot_form::encode(&*self.codec, &*known.state) {
            Ok(Some(encoded)) => encoded,
            Ok(None) => return,
            Err(why) => {
                let why = format!("its snapshot: {}", codec::reason(&*why, self.events.is_encrypted()));
                let refused = ErrorKind::Unencodable { topic: self.events.name().to_owned(), why };
                return snapshots.report::<()>("writing", &Err(refused.into()));
            }
        };
        let Some(writing) = snapshots.begin_writing() else { return };
        // No erasure begins now, so a state that is current stays so until it is written.
        if !self.epoch(scope).is_ok_and(|now| now == known.epoch) {
            return;
        }
        let snapshot = Snapshot { version: known.state.version, next: known.next, state, omitted };
        let written = snapshots.write(&writing, &key, &snapshot, None);
        drop(writing);
        snapshots.report("writing", &written);
        known.saved = known.state.version;
    }
}

impl<A> Clone for Aggregates<A> {
    fn clone(&self) -> Self {
        let events = self.events.clone();
        let states = Arc::clone(&self.states);
        Aggregates {
            events,
            states,
            snapshots: self.snapshots.clone(),
            every: self.every,
            codec: Arc::clone(&self.codec),
        }
    }
}

impl<A> fmt::Debug for Aggregates<A> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Aggregates").field("type", &type_name::<A>()).finish_non_exhaustive()
    }
}
