//! Views that the store keeps: values by key, which follow from the events.
//!
//! A view is a compacted topic with an index by key. The values that events change and the position after these events
//! are written as one batch. So a crash leaves both or none, and each event takes effect once.
//!
//! Invariants:
//! - A batch is written only if the topic still ends where it did when its values were calculated. If another handle of
//!   the view was faster, they are calculated again.
//! - One thread at a time applies events. The user's function runs without a lock, and calls that wait return an error
//!   in it.
//! - A view never has events that the event store does not have. See [`Position::is_known`].
//! - Changes for which there is no space stay in memory, and readers get them from there.

use std::collections::{BTreeMap, HashMap};
use std::error::Error as StdError;
use std::fmt;
use std::panic::{AssertUnwindSafe, catch_unwind, resume_unwind};
use std::time::Duration;

use super::{Events, Query, RecordedEvent};
use crate::sync::{Arc, Condvar, Mutex, callback};
use crate::{
    Acks, CleanupPolicy, Durability, Error, ErrorKind, Offset, Partition, Record, Result, Topic, TopicConfig,
};

/// The key of the position. Keys of values are UTF-8, so none of them is equal.
const POSITION: &[u8] = b"\xffposition";

/// How many bytes of changed values are written at once, about. One event can change more.
const CHANGED_BYTES: usize = 256 * 1024;

/// How often changed values are written while many events are applied.
const STORE_INTERVAL: Duration = Duration::from_secs(1);

/// How many bytes of values are kept in memory for the next events.
const KNOWN_BYTES: usize = 4 * 1024 * 1024;

/// After so many events that change nothing, the position is written nevertheless.
const POSITIONS: Offset = 10_000;

/// Values by key. `None` if the value was deleted.
type Changes = HashMap<String, Option<Vec<u8>>>;
type Failure = Box<dyn StdError + Send + Sync>;
type Apply = dyn FnMut(&RecordedEvent, &mut Rows) -> Result<(), Failure> + Send;

/// Values by key that follow from the events, kept by the store. Created by [`Events::view`].
///
/// Each call first applies the events that were committed since the last one, so what it returns is never outdated. The
/// handle is cheap to clone, and can be used from any thread. Clone it instead of opening the view again.
#[derive(Clone)]
pub struct View {
    inner: Arc<ViewInner>,
}

struct ViewInner {
    events: Events,
    query: Query,
    topic: Topic,
    partition: Partition,
    state: Mutex<ViewState>,
    moved: Condvar,
}

struct ViewState {
    /// Everything before this position has taken effect.
    seen: Offset,
    /// The changes before this position that are not in the topic, because there was no space.
    unstored: Option<Arc<Unstored>>,
    /// `None` while a thread applies events.
    projector: Option<Box<Projector>>,
}

/// Changes that are only in memory.
struct Unstored {
    changes: Changes,
    /// The end of the view's topic, which they continue.
    end: Offset,
}

/// The function of the user, with the state that it needs to apply events.
struct Projector {
    apply: Box<Apply>,
    /// `None` if it must be read.
    cursor: Option<Cursor>,
    rows: Rows,
    /// Why the current call has stopped storing changes.
    no_space: Option<Error>,
}

/// The positions after which the next batch continues.
#[derive(Clone, Copy)]
struct Cursor {
    /// Everything before this position has taken effect, perhaps without any change.
    seen: Offset,
    /// The position that is stored.
    stored: Offset,
    /// The end of the view's topic.
    end: Offset,
}

impl Events {
    /// Opens a view: values by key, which `apply` calculates from the events that `query` means. The store keeps them,
    /// so a program that starts again continues where the view was. Each event takes effect exactly once, also after a
    /// crash, and also if several handles of the view are used at the same time.
    ///
    /// `apply` is called with each event and with the [`Rows`] of the view, to read, put and delete values. It must
    /// depend on nothing else: after a crash or a conflict it is called again for events whose changes were not stored.
    /// Calls of this crate that wait return [`ErrorKind::WouldWaitForItself`] in it.
    ///
    /// ```
    /// use logstead::Store;
    /// use logstead::events::{Event, Events, Expected, Query};
    ///
    /// let events = Events::open(&Store::in_memory()?, "bank")?;
    /// let deposits = events.view("deposits", Query::matching(["deposited"], []), |event, rows| {
    ///     let amount: u64 = std::str::from_utf8(event.data())?.parse()?;
    ///     let before = match rows.get(event.stream())? {
    ///         Some(sum) => std::str::from_utf8(sum)?.parse()?,
    ///         None => 0,
    ///     };
    ///     rows.put(event.stream(), (before + amount).to_string());
    ///     Ok(())
    /// })?;
    /// for amount in ["50", "20"] {
    ///     events.append("account-1", Expected::Any, [Event::new("deposited", amount)])?;
    /// }
    /// assert_eq!(deposits.get("account-1")?.unwrap(), b"70");
    /// # Ok::<(), logstead::Error>(())
    /// ```
    ///
    /// When the query or the function changes, choose another name, and the view is built from the first event. The
    /// values are in the topic `<event store>.view.<name>`. Delete it with
    /// [`Store::delete_topic`](crate::Store::delete_topic) when no program uses the view any more.
    ///
    /// A power cut can take the last events of an event store with [`Durability::PageCache`], and a checkpoint can have
    /// fewer events than its views. Such a view is built again, too.
    ///
    /// In a [read-only store](crate::Store::open_read_only) a view has the values that the writer has stored, and
    /// `apply` is not called.
    ///
    /// # Errors
    /// Returns the errors of [`Store::open_topic`](crate::Store::open_topic) and [`Events::read`].
    pub fn view<F>(&self, name: &str, query: Query, apply: F) -> Result<View>
    where
        F: FnMut(&RecordedEvent, &mut Rows) -> Result<(), Box<dyn StdError + Send + Sync>> + Send + 'static,
    {
        let store = &self.inner.store;
        let is_read_only = self.inner.topic.inner.env.is_read_only();
        let mut topic = self.view_topic(name)?;
        if !is_read_only && !Position::read(&topic.partition(0)?)?.is_known(self)? {
            store.delete_topic(topic.name())?;
            topic = self.view_topic(name)?;
        }
        let partition = topic.partition(0)?;
        let rows = Rows::new(&partition);
        let projector =
            Some(Box::new(Projector { apply: Box::new(apply), cursor: None, rows, no_space: None }));
        // In a read-only store there is nothing to apply.
        let seen = if is_read_only { Offset::MAX } else { 0 };
        let (state, events) = (Mutex::new(ViewState { seen, unstored: None, projector }), self.clone());
        let inner = ViewInner { events, query, topic, partition, state, moved: Condvar::new() };
        Ok(View { inner: Arc::new(inner) })
    }

    fn view_topic(&self, name: &str) -> Result<Topic> {
        let (store, name) = (&self.inner.store, format!("{}.view.{name}", self.name()));
        match store.topic(&name) {
            Err(error) if matches!(error.kind(), ErrorKind::UnknownTopic { .. }) => {
                // What a power cut takes is calculated again, so nothing waits for a sync.
                let config = TopicConfig::default().cleanup_policy(CleanupPolicy::COMPACT).index_keys(true);
                // Otherwise the size of the topic would depend on how many rows were deleted in a day.
                let config = config.durability(Durability::PageCache).delete_retention_ms(0);
                store.open_topic(&name, config.encrypted_if(self.is_encrypted()))
            }
            Ok(topic) if self.is_encrypted() && !topic.config().get_encrypted() => {
                let why =
                    "it is not encrypted, but the event store is; delete it, and the view is built again";
                Err(ErrorKind::InvalidTopic { topic: name, why }.into())
            }
            topic => topic,
        }
    }
}

impl View {
    /// Returns the value of a key after all events that were committed before this call. Returns `None` if there is no
    /// value. This needs no free space: changes that cannot be stored are kept in memory.
    ///
    /// # Errors
    /// Returns the errors of [`View::update`] except for a full disk or store, and those of [`Partition::last_of`].
    pub fn get(&self, key: &str) -> Result<Option<Vec<u8>>> {
        match self.prepare_read()?.as_ref().and_then(|unstored| unstored.changes.get(key)) {
            Some(value) => Ok(value.clone()),
            None => value_of(&self.inner.partition, key),
        }
    }

    /// Returns all keys and values, after all events that were committed before this call. They must fit into memory.
    ///
    /// # Errors
    /// Returns the errors of [`View::update`] except for a full disk or store, and those of [`Partition::read`].
    pub fn all(&self) -> Result<BTreeMap<String, Vec<u8>>> {
        loop {
            let unstored = self.prepare_read()?;
            let exchanges = self.inner.partition.log()?.compaction.exchanges();
            let mut all = self.all_stored()?;
            if self.inner.partition.log()?.compaction.exchanges() != exchanges {
                // Compaction may have removed the tombstone of a value that was read.
                continue;
            }
            let Some(unstored) = unstored else { return Ok(all) };
            if self.inner.partition.log()?.log_end() != unstored.end {
                // There is space again, and the topic may have newer values than these.
                self.catch_up(true)?;
                continue;
            }
            for (key, value) in &unstored.changes {
                match value {
                    Some(value) => drop(all.insert(key.clone(), value.clone())),
                    None => drop(all.remove(key)),
                }
            }
            return Ok(all);
        }
    }

    fn all_stored(&self) -> Result<BTreeMap<String, Vec<u8>>> {
        let partition = &self.inner.partition;
        let (mut all, mut next) = (BTreeMap::new(), partition.try_log_start_offset()?);
        // This reads up to the end, even if that moves. An older value may be removed as soon as there is a newer one.
        loop {
            let records = partition.read(next, CHANGED_BYTES)?;
            let Some(after) = records.next_offset() else { return Ok(all) };
            next = after;
            for record in &records {
                let Ok(key) = std::str::from_utf8(record.key().unwrap_or(POSITION)) else { continue };
                match record.value() {
                    Some(value) => drop(all.insert(key.to_owned(), value.to_vec())),
                    None => drop(all.remove(key)),
                }
            }
        }
    }

    /// Applies all events that were committed before this call. The other calls do this, too. If there are many events,
    /// for example because the view is new, call it before the view is needed, in a thread of its own.
    ///
    /// # Errors
    /// Returns [`ErrorKind::ViewFailed`] if the function of the view fails. The view stays before this event then, and
    /// the next call tries again. Other errors are those of [`Events::read`] and [`Partition::append`]. After
    /// [`ErrorKind::Full`] or [`ErrorKind::StoreFull`] the events are applied, and their changes are kept in memory
    /// until this call or the next event stores them.
    pub fn update(&self) -> Result<()> {
        self.catch_up(true)?.map_or(Ok(()), Err)
    }

    /// Applies all committed events. Returns the changes that are not in the topic.
    fn prepare_read(&self) -> Result<Option<Arc<Unstored>>> {
        // In an encrypted view, the keys of rows that are in memory can have been deleted since.
        self.catch_up(self.inner.events.is_encrypted())?;
        Ok(self.inner.state.lock().unstored.clone())
    }

    /// Applies all committed events. With `retries`, changes that could not be stored are tried again even if there
    /// is no new event. Returns the reason if there was no space for changes.
    fn catch_up(&self, retries: bool) -> Result<Option<Error>> {
        callback::check_outside("View::update")?;
        let view = &*self.inner;
        let end = view.events.inner.partition.log()?.high_watermark();
        let mut projector = {
            let mut state = view.state.lock();
            loop {
                if state.seen >= end && !(retries && state.unstored.is_some()) {
                    return Ok(None);
                }
                match state.projector.take() {
                    Some(projector) => break projector,
                    None => view.moved.wait(&mut state),
                }
            }
        };
        let end = end.max(view.state.lock().seen);
        // The clock and the errors of the user can panic. Other threads wait for the projector, so it must go back.
        let followed = catch_unwind(AssertUnwindSafe(|| {
            projector.follow(view, end).map(|()| projector.no_space.take())
        }));
        if followed.is_err() {
            projector.reset();
        }
        view.state.lock().projector = Some(projector);
        view.moved.notify_all();
        followed.unwrap_or_else(|panic| resume_unwind(panic))
    }
}

impl fmt::Debug for View {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let (topic, seen) = (self.inner.topic.name(), self.inner.state.lock().seen);
        f.debug_struct("View").field("topic", &topic).field("seen", &seen).finish_non_exhaustive()
    }
}

impl ViewInner {
    /// Everything before this position has taken effect: in the topic, or in `unstored`.
    fn reach(&self, seen: Offset, unstored: Option<Arc<Unstored>>) {
        let mut state = self.state.lock();
        if seen >= state.seen {
            (state.seen, state.unstored) = (seen, unstored);
            self.moved.notify_all();
        }
    }
}

impl Projector {
    /// Drops the changes that are not stored. The next call continues at the stored position.
    fn reset(&mut self) {
        self.cursor = None;
        self.rows.forget();
    }

    /// Applies the events before `end`.
    fn follow(&mut self, view: &ViewInner, end: Offset) -> Result<()> {
        if view.events.is_encrypted() {
            // The keys of rows can have been deleted since the last call. Such rows must not be stored again.
            self.cursor = self.cursor.filter(|_| self.rows.changed.is_empty());
            self.rows.forget();
        }
        loop {
            self.no_space = None;
            let followed = self.apply_events(view, end);
            if !matches!(followed, Ok(true)) {
                self.reset();
            }
            match followed {
                Ok(false) => {}
                followed => return followed.map(drop),
            }
        }
    }

    /// Returns `false` if another handle of the view has stored something in the meantime.
    fn apply_events(&mut self, view: &ViewInner, end: Offset) -> Result<bool> {
        let cursor = self.cursor.map_or_else(|| Cursor::read(&view.partition), Ok)?;
        self.cursor = Some(cursor);
        if self.rows.changed.is_empty() {
            view.reach(cursor.seen, None);
        }
        let mut stored_at = view.events.now();
        for event in view.events.read(&view.query, cursor.seen..end.max(cursor.seen))? {
            let event = event?;
            self.apply(view, &event)?;
            let now = view.events.now();
            if self.rows.changed_bytes >= CHANGED_BYTES || now >= stored_at + STORE_INTERVAL {
                stored_at = now;
                if !self.store(view, event.position() + 1)? {
                    return Ok(false);
                }
            }
        }
        let end = end.max(cursor.seen);
        if !self.store(view, end)? {
            return Ok(false);
        }
        if let (Some(cursor), Some(_)) = (&mut self.cursor, &self.no_space) {
            // The rows that were read belong to this cursor only if no other handle has stored something.
            if view.partition.log()?.log_end() != cursor.end {
                return Ok(false);
            }
            cursor.seen = end;
            let unstored = || Arc::new(Unstored { changes: self.rows.changed.clone(), end: cursor.end });
            view.reach(end, (!self.rows.changed.is_empty()).then(unstored));
        }
        Ok(true)
    }

    fn apply(&mut self, view: &ViewInner, event: &RecordedEvent) -> Result<()> {
        let mut applied = Err("it panicked".into());
        callback::run(|| applied = (self.apply)(event, &mut self.rows));
        applied.map_err(|why| match why.downcast::<Error>() {
            Ok(error) => *error,
            Err(why) => {
                let (view, why) = (view.topic.name().to_owned(), why.to_string());
                ErrorKind::ViewFailed { view, position: event.position(), why }.into()
            }
        })
    }

    /// Stores what has changed, and that everything before `seen` has taken effect. Returns `false` if another handle
    /// has stored something since the cursor was read. Stores nothing once `no_space` is set.
    fn store(&mut self, view: &ViewInner, seen: Offset) -> Result<bool> {
        let is_due = |cursor: &&mut Cursor| cursor.seen < seen || !self.rows.changed.is_empty();
        let Some(cursor) = self.cursor.as_mut().filter(is_due).filter(|_| self.no_space.is_none()) else {
            return Ok(true);
        };
        if !self.rows.changed.is_empty() || seen - cursor.stored >= POSITIONS {
            let position = Position { seen, last: view.events.sum_before(seen)? }.to_string();
            let rows = self.rows.changed.iter().map(|(key, value)| {
                let record = Record::to(&view.topic).key(key);
                value.iter().fold(record, |record, value| record.value(value))
            });
            let records = rows.chain([Record::to(&view.topic).key(POSITION).value(&position)]);
            match view.events.append_derived(&view.partition, records, Some(cursor.end), Acks::All) {
                Err(error) if matches!(error.kind(), ErrorKind::OffsetMismatch { .. }) => return Ok(false),
                Err(full) if full.is_full() => {
                    self.no_space = Some(full);
                    return Ok(true);
                }
                receipt => cursor.end = receipt?.offsets.end,
            }
            cursor.stored = seen;
            self.rows.keep();
        }
        cursor.seen = seen;
        view.reach(seen, None);
        Ok(true)
    }
}

impl Cursor {
    fn read(partition: &Partition) -> Result<Cursor> {
        let end = partition.log()?.log_end();
        partition.wait_committed(end, None)?;
        let seen = Position::read(partition)?.seen;
        Ok(Cursor { seen, stored: seen, end })
    }
}

/// The position that a view stores.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
struct Position {
    /// Everything before it has taken effect.
    seen: Offset,
    /// A checksum of the last record before it. `None` if that record was erased.
    last: Option<u32>,
}

impl Position {
    fn read(view: &Partition) -> Result<Position> {
        let Some(found) = view.last_of(POSITION)? else { return Ok(Position::default()) };
        let position =
            std::str::from_utf8(found.record().value().unwrap_or_default()).ok().and_then(|text| {
                let (seen, last) = text.split_once(' ')?;
                let last = if last.is_empty() { None } else { Some(last.parse().ok()?) };
                Some(Position { seen: seen.parse().ok().filter(|seen| *seen > 0)?, last })
            });
        let (topic, why) = (view.topic().name().to_owned(), "it is not the view of an event store");
        position.ok_or_else(|| ErrorKind::InvalidTopic { topic, why }.into())
    }

    /// Returns whether the event store still has the events before this position. A power cut can have taken the last
    /// ones of a `PageCache` topic, and others can be there now. Erased events do not count as lost.
    fn is_known(&self, events: &Events) -> Result<bool> {
        if self.seen == 0 || self.seen > events.inner.partition.log()?.high_watermark() {
            return Ok(self.seen == 0);
        }
        let found = events.sum_before(self.seen)?;
        Ok(found.is_none() || self.last.is_none() || found == self.last)
    }
}

impl fmt::Display for Position {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{} ", self.seen)?;
        self.last.map_or(Ok(()), |last| write!(f, "{last}"))
    }
}

/// The values of a [`View`], for the function that applies an event. They include the changes of earlier events.
pub struct Rows {
    partition: Partition,
    /// The changes that are not stored yet.
    changed: Changes,
    changed_bytes: usize,
    /// Values that were read or stored.
    known: Changes,
    known_bytes: usize,
}

impl Rows {
    fn new(partition: &Partition) -> Rows {
        let (changed, known) = (HashMap::new(), HashMap::new());
        Rows { partition: partition.clone(), changed, changed_bytes: 0, known, known_bytes: 0 }
    }

    /// Returns the value of a key, or `None` if there is none.
    ///
    /// # Errors
    /// Returns the errors of [`Partition::last_of`].
    pub fn get(&mut self, key: &str) -> Result<Option<&[u8]>> {
        if !self.changed.contains_key(key) && !self.known.contains_key(key) {
            let value = value_of(&self.partition, key)?;
            self.known_bytes += size(key, value.as_deref());
            self.known.insert(key.to_owned(), value);
        }
        let value = self.changed.get(key).or_else(|| self.known.get(key));
        Ok(value.and_then(Option::as_deref))
    }

    /// Sets the value of a key.
    pub fn put(&mut self, key: impl Into<String>, value: impl Into<Vec<u8>>) {
        self.change(key.into(), Some(value.into()));
    }

    /// Deletes the value of a key. Does nothing if there is none.
    pub fn delete(&mut self, key: impl Into<String>) {
        self.change(key.into(), None);
    }

    fn change(&mut self, key: String, value: Option<Vec<u8>>) {
        self.changed_bytes += size(&key, value.as_deref());
        self.changed.insert(key, value);
    }

    /// The changes are stored.
    fn keep(&mut self) {
        self.known_bytes += self.changed_bytes;
        self.known.extend(self.changed.drain());
        self.changed_bytes = 0;
        if self.known_bytes > KNOWN_BYTES {
            self.forget();
        }
    }

    /// Drops the changes, and everything that was read.
    fn forget(&mut self) {
        self.changed.clear();
        self.known.clear();
        (self.changed_bytes, self.known_bytes) = (0, 0);
    }
}

impl fmt::Debug for Rows {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Rows").field("changed", &self.changed).finish_non_exhaustive()
    }
}

/// The memory of a value, about.
fn size(key: &str, value: Option<&[u8]>) -> usize {
    const ENTRY: usize = 64;
    key.len() + value.map_or(0, <[u8]>::len) + ENTRY
}

fn value_of(view: &Partition, key: &str) -> Result<Option<Vec<u8>>> {
    Ok(view.last_of(key)?.and_then(|last| last.record().value().map(<[u8]>::to_vec)))
}
