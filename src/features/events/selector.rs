//! Matches events against a query as the registered event types read them: with today's kinds and tags.
//!
//! Invariant: a reader gets an error if it has skipped an event that matches its query with the types that are known
//! now.

use std::fmt;
use std::ops::Range;

use super::kinds::{Content, KnownType, Types};
use super::query::{EventFields, Query, WithKind};
use super::{Events, EventsInner};
use crate::base::failures::logs_decisions;
use crate::base::sync::{Arc, Mutex, Weak};
use crate::{Error, Offset, Result};

#[derive(Clone, Debug)]
pub(super) enum Selector {
    /// Only the stored kinds and tags count.
    Plain(Query),
    WithTypes(Arc<TypeFilter>),
}

/// A query with kinds or tags, and the types that were known when a reader began to use it.
pub(super) struct TypeFilter {
    /// It includes the other names of its kinds.
    query: Query,
    /// See [`Types::candidates`]. `None` if no conversion can make an event match.
    candidates: Option<Query>,
    types: Types,
    /// See [`Query::has_own_tags`].
    has_own_tags: bool,
    #[cfg_attr(not(feature = "serde"), allow(dead_code, reason = "only decoding a typed event needs it"))]
    events: Weak<EventsInner>,
    read: Mutex<ReadProgress>,
}

#[derive(Clone)]
struct ReadProgress {
    /// The range of positions that the reader has covered.
    positions: Range<Offset>,
    /// The number of known types with which the reader is verified to have skipped no matching event.
    checked_types: usize,
}

// Each `RecordedEvent` refers to its filter. A panic cannot leave the filter inconsistent, because each change is a
// single assignment.
impl std::panic::RefUnwindSafe for TypeFilter {}

impl Selector {
    pub(super) fn new(events: &Events, mut query: Query) -> Selector {
        let has_kinds = query.has_kinds();
        let has_own_tags = query.has_own_tags();
        if !has_kinds && !has_own_tags {
            return Selector::Plain(query);
        }
        let types = events.inner.types.now();
        if logs_decisions() {
            types.log_unknown_kinds(&events.inner, &query, false);
        }
        types.widen(&mut query);
        let candidates = if has_kinds && types.converts() { Some(types.candidates(&query)) } else { None };
        let events = Arc::downgrade(&events.inner);
        let read = Mutex::new(ReadProgress { positions: 0..0, checked_types: types.len() });
        Selector::WithTypes(Arc::new(TypeFilter { query, candidates, types, has_own_tags, events, read }))
    }

    /// Returns the query with the former names of its kinds. It matches the events that need no conversion.
    pub(super) fn query(&self) -> &Query {
        match self {
            Selector::Plain(query) => query,
            Selector::WithTypes(filter) => &filter.query,
        }
    }

    /// Returns a query that matches a superset of the selected events, by their stored kinds alone.
    pub(super) fn candidates(&self) -> &Query {
        match self {
            Selector::Plain(query) => query,
            Selector::WithTypes(filter) => filter.candidates.as_ref().unwrap_or(&filter.query),
        }
    }

    /// Returns the types whose late tags count.
    pub(super) fn tagging_types(&self) -> &[Arc<KnownType>] {
        match self {
            Selector::WithTypes(filter) if filter.has_own_tags => filter.types.all(),
            _ => &[],
        }
    }

    /// Returns `false` if [`Selector::begin`] has picked up a type since `earlier` was cloned from this selector.
    pub(super) fn has_types_of(&self, earlier: &Selector) -> bool {
        self.filter().map(|filter| filter.types.len()) == earlier.filter().map(|filter| filter.types.len())
    }

    /// Records that the reader is about to filter the events at `positions`, and picks up event types that were
    /// registered since the last call. Returns an error if the reader has already skipped an event that matches the
    /// query once such a type renames, converts or tags it.
    pub(super) fn begin(&mut self, events: &Events, positions: &Range<Offset>) -> Result<()> {
        let Selector::WithTypes(filter) = self else { return Ok(()) };
        let mut covered = filter.read.lock().positions.clone();
        // Types are only added, so another count means that a type was registered since this filter was made.
        if filter.types.len() != events.inner.types.now().len() {
            let renewed = Selector::new(events, filter.query.clone());
            filter.check(events)?;
            *self = renewed;
        }
        if !positions.is_empty() {
            events.find_late_tags(self.tagging_types())?;
            let start = if covered.is_empty() { positions.start } else { covered.start.min(positions.start) };
            covered = start..covered.end.max(positions.end);
        }
        if let Selector::WithTypes(filter) = self {
            filter.types.check_kinds(&filter.query)?;
            filter.read.lock().positions = covered;
        }
        Ok(())
    }

    #[inline(always)]
    pub(super) fn matches<'d>(
        &self,
        event: &impl EventFields,
        content: impl FnOnce() -> Content<'d>,
    ) -> bool {
        match self {
            Selector::Plain(query) => query.matches(event),
            Selector::WithTypes(filter) => filter.matches(event, content),
        }
    }

    /// Returns whether the event matches [`Selector::candidates`]. That runs no code of the user.
    pub(super) fn may_match(&self, event: &impl EventFields) -> bool {
        match self {
            Selector::Plain(query) => query.matches(event),
            Selector::WithTypes(filter) => self.candidates().matches(&WithLateTags(event, filter)),
        }
    }

    #[inline]
    pub(super) fn filter(&self) -> Option<Arc<TypeFilter>> {
        match self {
            Selector::Plain(_) => None,
            Selector::WithTypes(filter) => Some(Arc::clone(filter)),
        }
    }
}

impl TypeFilter {
    /// Returns whether the event matches by its stored kind, or by a kind to which a known type converts it. `content`
    /// is called only for a conversion.
    fn matches<'d>(&self, event: &impl EventFields, content: impl FnOnce() -> Content<'d>) -> bool {
        let event = &WithLateTags(event, self);
        if self.query.matches(event) {
            return true;
        }
        let may_be_converted = self.candidates.as_ref().is_some_and(|candidates| candidates.matches(event));
        if !may_be_converted {
            return false;
        }
        let later_kinds = self.types.later_kinds(event.kind(), content());
        later_kinds.iter().any(|kind| self.query.matches(&WithKind(event, kind)))
    }

    pub(super) fn has_late_tag(&self, position: Offset, tag: &str) -> bool {
        self.types.all().iter().any(|known| known.late_tags.contains(tag, position))
    }

    /// Registers the type as which `event`, one of the returned events, is being decoded. Returns an error if the reader
    /// has skipped events because that type was not known, or if the event only shares its kind with that type.
    #[cfg(feature = "serde")]
    pub(super) fn check_type(
        &self,
        changes: super::kinds::Changes,
        event: &super::RecordedEvent,
    ) -> Result<()> {
        let is_known = self.types.has(&changes);
        if is_known && !self.has_matched_by_shared_kind(&self.types, event) {
            return Ok(());
        }
        // All handles of the event store were dropped, so there is nothing to register the type with.
        let Some(inner) = self.events.upgrade() else { return Ok(()) };
        let events = Events { inner };
        let types = events.inner.types.now();
        // An earlier event of this reader can have registered the type and checked the reader.
        let is_checked = is_known || types.has(&changes) && self.read.lock().checked_types == types.len();
        if !is_checked {
            events.inner.types.add(changes);
            self.check(&events)?;
        }
        if self.has_matched_by_shared_kind(&types, event) {
            super::owner::check_reader(&events, event, changes.name)?;
        }
        Ok(())
    }

    #[cfg(feature = "serde")]
    fn has_matched_by_shared_kind(&self, types: &Types, event: &super::RecordedEvent) -> bool {
        let is_by_kind = |item: &super::query::QueryItem| !item.kinds.is_empty() && !item.names_streams();
        types.is_shared(event.kind_bytes()) && self.query.items.iter().any(is_by_kind)
    }

    /// Returns an error if the reader has skipped an event that matches its query with the event types that are
    /// registered now. If a newly registered type renames, converts or tags stored events, this reads the positions
    /// again that the reader has filtered so far.
    fn check(&self, events: &Events) -> Result<()> {
        let types = events.inner.types.now();
        let ReadProgress { positions, checked_types } = self.read.lock().clone();
        types.check_kinds(&self.query)?;
        let new_types = &types.all()[checked_types..];
        if self.has_own_tags && !positions.is_empty() {
            events.find_late_tags(new_types)?;
        }
        let can_add_matches = |known: &Arc<KnownType>| {
            self.query.has_kinds() && known.changes_kinds()
                || self.has_own_tags && !known.late_tags.is_empty()
        };
        if new_types.iter().any(can_add_matches) {
            // This read uses all types that are known now, while `self.matches` uses those that the reader had.
            for event in events.read(&self.query, positions)? {
                let mut event = event?;
                event.chosen_by = None;
                if !self.matches(&event, || event.content()) {
                    let value =
                        format!("{}: {} at position {}", events.name(), event.kind(), event.position());
                    let why = "it has left out this event, which has one of its kinds or tags today; call \
                               Events::with_type before you read, and give a view a new version or set a \
                               subscription back";
                    return Err(Error::invalid_config("query", value, why));
                }
            }
        }
        self.read.lock().checked_types = types.len();
        Ok(())
    }
}

impl fmt::Debug for TypeFilter {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        self.query.fmt(f)
    }
}

/// Presents an event with the tags that the types of a filter give it today, besides the stored ones.
struct WithLateTags<'e, E>(&'e E, &'e TypeFilter);

impl<E: EventFields> EventFields for WithLateTags<'_, E> {
    fn stream(&self) -> &str {
        self.0.stream()
    }

    fn kind(&self) -> &str {
        self.0.kind()
    }

    fn is_of_kind(&self, kinds: &[String]) -> bool {
        self.0.is_of_kind(kinds)
    }

    fn has_tag(&self, tag: &str) -> bool {
        self.0.has_tag(tag) || self.0.stored_at().is_some_and(|position| self.1.has_late_tag(position, tag))
    }
}
