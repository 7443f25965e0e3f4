//! Appends events if the log is as their caller expects.
//!
//! The versions are compared while [`Heads`] is locked, and the batch is written at the end of the log that
//! belongs to these versions (compare-and-append). So a program with several handles for one event store
//! misses no conflict. Nothing is read from the log and nothing is synced while the lock is held: what is not
//! remembered is looked up before, and the threads that have written wait for their commit together.
//!
//! Invariants:
//! - The end of the log is compared before the versions. Otherwise a conflict with an outdated version would
//!   be reported, again and again.
//! - A conflict is reported after everything that it depends on is committed. So nobody decides anew because
//!   of events that a crash can remove.

use std::collections::HashMap;
use std::ops::Range;

use super::append::{Append, Condition, Expected, Part};
use super::heads::{Head, Heads, LogEnd, RecentEvent};
use super::query::Item;
use super::wait::{Wait, on_this_thread};
use super::{Event, Events, Query, RecordedEvent, deciding};
use crate::cipher::Prepared;
use crate::record::{BatchBuilder, Compression};
use crate::sync::{Arc, MutexGuard, callback};
use crate::time::ClockFreeze;
use crate::{Acks, Error, ErrorKind, Header, Offset, Record, Result};

/// The locked heads. No code of the user runs until they are unlocked.
struct HeadsGuard<'e> {
    /// This field is dropped first. The notifications that follow may run code that appends events.
    heads: MutexGuard<'e, Heads>,
    _frozen: ClockFreeze,
    _hold: callback::DelayedNotifications,
}

/// The data that a call has read from the log, because it was not in memory.
#[derive(Default)]
struct Lookups {
    /// The generation of the heads for which this is valid.
    generation: Option<u64>,
    heads: HashMap<Arc<str>, Head>,
    /// For each condition: no event before this position fails it.
    checked: Vec<Offset>,
}

/// The result of one attempt to append. All but the first need everything up to an offset to be committed.
enum Attempt {
    Again,
    /// Others have written, so the heads of this generation are outdated.
    Behind {
        generation: u64,
        end: LogEnd,
    },
    Conflict {
        error: Error,
        end: Offset,
    },
    /// An append without events has found what it expects.
    Checked {
        end: Offset,
    },
    Written(Range<Offset>),
}

impl Events {
    /// Appends events to a stream if it has the expected version, which is the number of its events. Either
    /// all events are appended or none. When this returns, they are committed. Returns their positions. Without
    /// events, only the version is checked.
    ///
    /// ```
    /// use logstead::events::{Event, Events, Expected};
    /// use logstead::{ErrorKind, Store};
    ///
    /// let events = Events::open(&Store::in_memory()?, "bank")?;
    /// events.append("account-1", 0, [Event::new("opened", "Ada"), Event::new("deposited", "50")])?;
    /// events.append("account-1", 2, [Event::new("withdrawn", "20")])?;
    ///
    /// let late = events.append("account-1", 2, [Event::new("withdrawn", "40")]).unwrap_err();
    /// assert!(matches!(late.kind(), ErrorKind::VersionConflict { actual: 3, .. }));
    /// events.append("account-1", Expected::Any, [Event::new("noted", "no version is needed for this")])?;
    /// # Ok::<(), logstead::Error>(())
    /// ```
    ///
    /// # Errors
    /// Nothing was appended with these errors:
    ///
    /// - [`ErrorKind::VersionConflict`] if the stream has another version
    /// - [`ErrorKind::InvalidRecord`] or [`ErrorKind::UnencodableEvent`] if an event is invalid
    /// - [`ErrorKind::RecordTooLarge`] if the events together exceed `max.message.bytes` of the topic
    /// - [`ErrorKind::Full`], [`ErrorKind::StoreFull`], [`ErrorKind::TopicDeleted`], [`ErrorKind::Closed`] or
    ///   [`ErrorKind::ReadOnly`]
    /// - [`ErrorKind::WouldWaitForItself`] if a delivery hook calls this
    ///
    /// With [`ErrorKind::Poisoned`] and [`ErrorKind::TooManyOpenFiles`] the events may or may not be stored.
    pub fn append(
        &self,
        stream: impl AsRef<str>,
        expected: impl Into<Expected>,
        events: impl IntoIterator<Item = Event>,
    ) -> Result<Range<Offset>> {
        self.commit(Append::new().to(stream, expected, events))
    }

    /// Appends events to one or several streams if all versions and conditions hold. Either everything is
    /// appended or nothing. When this returns, it is committed. Returns the positions of the events. An append
    /// without events only checks its versions and conditions, and returns an empty range.
    ///
    /// ```
    /// use logstead::events::{Append, Event, Events, Expected, Query};
    /// use logstead::{ErrorKind, Store};
    ///
    /// let events = Events::open(&Store::in_memory()?, "flights")?;
    /// let take = |guest: &str| {
    ///     let taken = Event::new("taken", "").tag("seat:12A");
    ///     let append = Append::new().to(guest, Expected::Any, [taken]);
    ///     // Whoever asks: a seat is taken only once.
    ///     events.commit(append.unless(Query::matching(["taken"], ["seat:12A"]), None))
    /// };
    /// take("ada")?;
    /// assert!(matches!(take("bob").unwrap_err().kind(), ErrorKind::ConditionFailed { position: 0, .. }));
    /// # Ok::<(), logstead::Error>(())
    /// ```
    ///
    /// # Errors
    /// Returns [`ErrorKind::ConditionFailed`] if an event fails a condition, and the errors of
    /// [`Events::append`].
    pub fn commit(&self, append: Append) -> Result<Range<Offset>> {
        on_this_thread(self.commit_with(append, Wait::Thread))
    }

    /// Appends like [`Events::append`], from a task of any async runtime. If the future is dropped, either all events
    /// are committed or none: see [`Events::commit_async`].
    ///
    /// # Errors
    /// Returns the errors of [`Events::append`].
    pub async fn append_async(
        &self,
        stream: impl AsRef<str>,
        expected: impl Into<Expected>,
        events: impl IntoIterator<Item = Event>,
    ) -> Result<Range<Offset>> {
        self.commit_async(Append::new().to(stream, expected, events)).await
    }

    /// Appends like [`Events::commit`], from a task of any async runtime. The task compares and writes. Then it sleeps
    /// while the threads of the store sync for all tasks together. In a store with
    /// [`Maintenance::Manual`](crate::admin::Maintenance::Manual), [`Store::maintain`](crate::Store::maintain) syncs.
    ///
    /// Nothing happens before the first poll. If the future is dropped after that, either all events are committed or
    /// none: those that were written are not taken back, and those that were not written never will be.
    ///
    /// The task blocks its thread for a sync if the append starts a new segment, finds 16 MiB unsynced, has to free
    /// space, collides with an append of another handle, or makes a new encryption key.
    ///
    /// # Errors
    /// Returns the errors of [`Events::commit`].
    pub async fn commit_async(&self, append: Append) -> Result<Range<Offset>> {
        self.commit_with(append, Wait::Task).await
    }

    pub(super) async fn commit_with(&self, mut append: Append, wait: Wait) -> Result<Range<Offset>> {
        callback::check_outside("Events::commit")?;
        append.prepare(self.is_encrypted())?;
        let partition = &self.inner.partition;
        partition.topic().check_process()?;
        let types = append.conditions.iter_mut().map(|condition| self.widen(&mut condition.query)).max();
        for condition in append.conditions.iter().filter(|condition| condition.query.has_kinds()) {
            self.inner.types.now().check_kinds(&condition.query)?;
        }
        let mut keys = self.prepare_keys(&append)?;
        let mut found = Lookups::default();
        loop {
            if partition.are_outdated(&keys)? {
                keys = self.prepare_keys(&append)?;
                found = Lookups::default();
            }
            match self.attempt(&mut append, types.unwrap_or(0), &keys, &mut found)? {
                Attempt::Again => {}
                Attempt::Behind { generation, end } => {
                    wait.until_committed(partition, end.offset).await?;
                    let mut heads = self.inner.heads.lock();
                    // If another thread was faster, there may be events again that are not committed.
                    if heads.generation == generation {
                        heads.reset(end);
                    }
                }
                Attempt::Conflict { error, end } => {
                    wait.until_committed(partition, end).await?;
                    if !self.is_forgotten(&error)? {
                        return Err(error);
                    }
                    self.inner.heads.lock().invalidate();
                }
                Attempt::Checked { end } => {
                    return wait.until_committed(partition, end).await.map(|()| end..end);
                }
                Attempt::Written(offsets) => {
                    deciding::note_append(self, &offsets);
                    let committed = wait.until_committed(partition, offsets.end).await;
                    if committed.is_err() {
                        self.inner.heads.lock().invalidate();
                    }
                    return committed.map(|()| offsets);
                }
            }
        }
    }

    /// Adds the earlier names of its kinds to a query. Returns how many types have to be asked about an event to know
    /// whether the query means it.
    fn widen(&self, query: &mut Query) -> usize {
        if !query.has_kinds() {
            return 0;
        }
        let types = self.inner.types.now();
        types.widen(query);
        if types.converts() { types.len() } else { 0 }
    }

    /// Returns the end of the events that a query may mean, and that are written but not committed yet.
    pub(super) fn uncommitted_end(&self, query: &Query) -> Result<Option<Offset>> {
        let log = self.inner.partition.opened()?;
        let committed = log.high_watermark();
        if committed >= log.log_end() {
            return Ok(None);
        }
        self.inner.topic.check_process()?;
        let mut query = query.clone();
        let types = self.widen(&mut query);
        let locked = self.lock()?;
        let end = self.log_end()?;
        let heads = &locked.heads;
        let end = match &query.items[..] {
            _ if heads.end != Some(end) || heads.types < types => Some(end.offset),
            [Item { stream: Some(stream), .. }] => heads.of(stream).map(|head| head.end),
            _ => heads.last_match(&query, committed).map(|last| last + 1),
        };
        Ok(end.filter(|end| *end > committed))
    }

    /// Returns an event as it would be read if it were appended now.
    pub(super) fn preview(&self, stream: &str, version: u64, event: &Event) -> Result<RecordedEvent> {
        event.check(self.is_encrypted())?;
        let version = version.to_string();
        let time = event.timestamp_ms.unwrap_or_else(|| self.inner.topic.clock().now_ms());
        let headers = event.record_headers(&version);
        let record =
            Record::to(&self.inner.topic).key(event.key(stream)).value(&event.data).headers(&headers);
        let mut builder = BatchBuilder::new(event.data.len());
        builder.push(time, record.key, record.value, record.all_headers())?;
        let batch = builder.seal(Compression::None, None, &mut Vec::new())?;
        Ok(RecordedEvent::new(self.inner.partition.preview(batch)?).expect("it has a kind and a version"))
    }

    /// Compares and writes, or finds out what has to be done first. `types` is the result of [`Events::widen`].
    fn attempt(
        &self,
        append: &mut Append,
        types: usize,
        keys: &Prepared,
        found: &mut Lookups,
    ) -> Result<Attempt> {
        let mut locked = self.lock()?;
        if locked.heads.types < types {
            locked.heads.types = types;
            locked.heads.invalidate();
        }
        if append.types < locked.heads.types {
            drop(locked);
            let types = self.inner.types.now();
            append.later_kinds =
                append.events().map(|event| types.later_kinds(&event.kind, &event.data)).collect();
            append.types = types.len();
            return Ok(Attempt::Again);
        }
        // Nobody tells the heads when a key is deleted. The stream then gets another one.
        let has_other_key = |part: &Part| {
            locked.heads.of(&part.stream).is_some_and(|head| head.key != keys.id_of(part.stream.as_bytes()))
        };
        if append.parts.iter().any(has_other_key) {
            locked.heads.invalidate();
        }
        let heads = &locked.heads;
        let end = self.log_end()?;
        if heads.end != Some(end) {
            return Ok(Attempt::Behind { generation: heads.generation, end });
        }
        // An erasure ends with a record of its own, so this append is refused or comes before that.
        if append.removals.is_some_and(|before| before != self.removals()) {
            return Err(self.condition_failed(end.offset - 1));
        }
        if found.generation != Some(heads.generation) {
            let checked = append.conditions.iter().map(|condition| condition.from).collect();
            *found = Lookups { generation: Some(heads.generation), checked, heads: HashMap::new() };
        }
        let Some(versions) = self.versions(append, heads, found) else {
            drop(locked);
            return self.look_up(append, found).map(|()| Attempt::Again);
        };
        if let Some((error, end)) = self.conflict(append, heads, found, &versions) {
            return Ok(Attempt::Conflict { error, end });
        }
        if !append.has_events() {
            return Ok(Attempt::Checked { end: end.offset });
        }
        match self.write(locked, append, &versions, keys) {
            // Somebody has written past this handle since the end was compared.
            Err(error) if matches!(error.kind(), ErrorKind::OffsetMismatch { .. }) => Ok(Attempt::Again),
            written => written.map(Attempt::Written),
        }
    }

    fn prepare_keys(&self, append: &Append) -> Result<Prepared> {
        let streams = append.parts.iter().map(|part| &*part.stream);
        let subjects = append.events().filter_map(|event| event.subject.as_deref());
        self.inner.partition.prepare_keys(streams.chain(subjects).map(str::as_bytes))
    }

    fn lock(&self) -> Result<HeadsGuard<'_>> {
        let _hold = callback::DelayedNotifications::begin();
        let _frozen = self.inner.topic.freeze_clock();
        Ok(HeadsGuard { heads: self.inner.heads.lock_yielding(), _frozen, _hold })
    }

    fn log_end(&self) -> Result<LogEnd> {
        let log = self.inner.partition.opened()?;
        Ok(LogEnd { instance: log.instance(), offset: log.log_end() })
    }

    /// Returns the head of each stream, or `None` if something has to be looked up first.
    fn versions(&self, append: &Append, heads: &Heads, found: &Lookups) -> Option<Vec<Head>> {
        if !found.checked.iter().all(|checked| heads.has_events_from(*checked)) {
            return None;
        }
        let head = |part: &Part| {
            if part.has_stream() {
                heads.of(&part.stream).or_else(|| found.heads.get(&part.stream).copied())
            } else {
                Some(Head::default())
            }
        };
        append.parts.iter().map(head).collect()
    }

    /// Reads from the log what is not remembered, without a lock.
    fn look_up(&self, append: &Append, found: &mut Lookups) -> Result<()> {
        for part in &append.parts {
            if part.has_stream() && !found.heads.contains_key(&part.stream) {
                let last = self.last_of(&part.stream)?;
                let head =
                    last.map(|last| Head { version: last.version(), end: last.position() + 1, key: None });
                found.heads.insert(Arc::clone(&part.stream), head.unwrap_or_default());
            }
        }
        for (condition, checked) in append.conditions.iter().zip(&mut found.checked) {
            let committed = self.inner.partition.try_high_watermark()?;
            if *checked < committed {
                if let Some(event) = self.read(&condition.query, *checked..committed)?.next_back() {
                    return Err(self.condition_failed(event?.position()));
                }
                *checked = committed;
            }
        }
        Ok(())
    }

    /// Returns the first conflict, and the end of the events that it depends on.
    fn conflict(
        &self,
        append: &Append,
        heads: &Heads,
        found: &Lookups,
        versions: &[Head],
    ) -> Option<(Error, Offset)> {
        let mut parts = append.parts.iter().zip(versions);
        if let Some((part, head)) = parts.find(|(part, head)| !part.expected.accepts(head.version)) {
            let expected = match part.expected {
                Expected::Exactly(version) => Some(version),
                Expected::Any | Expected::Exists => None,
            };
            let store = self.name().to_owned();
            let stream = part.stream.to_string();
            let conflict = ErrorKind::VersionConflict { store, stream, expected, actual: head.version };
            return Some((conflict.into(), head.end));
        }
        let matched =
            |(condition, checked): (&Condition, &Offset)| heads.last_match(&condition.query, *checked);
        let position = append.conditions.iter().zip(&found.checked).find_map(matched)?;
        Some((self.condition_failed(position), position + 1))
    }

    /// Returns whether the event that fails a condition cannot be read any more, because its key was deleted.
    pub(super) fn is_forgotten(&self, conflict: &Error) -> Result<bool> {
        if !self.is_encrypted() {
            return Ok(false);
        }
        match conflict.kind() {
            ErrorKind::ConditionFailed { position, .. } => {
                let event = self.inner.partition.get(*position)?;
                Ok(event.is_some_and(|event| event.record().is_erased()))
            }
            _ => Ok(false),
        }
    }

    fn condition_failed(&self, position: Offset) -> Error {
        ErrorKind::ConditionFailed { store: self.name().to_owned(), position }.into()
    }

    /// Writes the events as one batch at the end of the log that the heads know, and takes them in.
    fn write(
        &self,
        mut locked: HeadsGuard<'_>,
        append: &mut Append,
        versions: &[Head],
        keys: &Prepared,
    ) -> Result<Range<Offset>> {
        let topic = &self.inner.topic;
        let partition = &self.inner.partition;
        let Some(end) = locked.heads.end else { return Err(ErrorKind::Closed.into()) };
        let numbered = append.parts.iter().zip(versions).flat_map(|(part, head)| {
            let version = move |count| part.version_after(head.version, count).to_string();
            part.events.iter().zip(1..).map(move |(event, count)| (part, event, version(count)))
        });
        let numbered: Vec<(&Part, &Event, String)> = numbered.collect();
        let headers: Vec<Vec<Header<'_>>> =
            numbered.iter().map(|(_, event, version)| event.record_headers(version)).collect();
        let records = numbered.iter().zip(&headers).map(|((part, event, _), headers)| {
            let record = Record::to(topic).key(event.key(&part.stream)).value(&event.data).headers(headers);
            event.timestamp_ms.map_or(record, |timestamp| record.timestamp_ms(timestamp))
        });
        // An earlier value only makes the heads remember more.
        let committed = partition.try_high_watermark()?;
        let offsets = keys.use_for(|| partition.append(records, Some(end.offset), Acks::Leader))?.offsets;
        let new = append.parts.iter().zip(versions).filter(|(part, _)| !part.events.is_empty());
        let new = new.map(|(part, head)| {
            let version = part.version_after(head.version, part.events.len());
            (
                Arc::clone(&part.stream),
                Head { version, end: offsets.end, key: keys.id_of(part.stream.as_bytes()) },
            )
        });
        let new: Vec<_> = new.collect();
        let events = append.parts.iter_mut().flat_map(|part| {
            let stream = &part.stream;
            part.events.iter_mut().map(|event| RecentEvent {
                position: 0,
                stream: Arc::clone(stream),
                kind: std::mem::take(&mut event.kind),
                later_kinds: Vec::new(),
                tags: std::mem::take(&mut event.tags),
            })
        });
        let mut later_kinds = append.later_kinds.drain(..);
        let events = events.zip(offsets.clone()).map(|(event, position)| RecentEvent {
            position,
            later_kinds: later_kinds.next().unwrap_or_default(),
            ..event
        });
        let end = LogEnd { offset: offsets.end, ..end };
        locked.heads.appended(end, committed, new.into_iter(), events);
        Ok(offsets)
    }

    /// Returns the last committed event of a stream.
    pub(super) fn last_of(&self, stream: &str) -> Result<Option<RecordedEvent>> {
        self.read(&Query::stream(stream), ..)?.next_back().transpose()
    }
}
