//! The streams that a command reads and writes besides its own.

use std::fmt;

use super::aggregate::{CachedAggregate, Limit, Scope, decode_preview};
use super::{Aggregate, Aggregates, Append, Event, Events, Expected, Loaded, RecordedEvent};
use crate::sorted::SortedSet;
use crate::{ErrorKind, Result};

/// Loads and appends to further streams, as a part of one command. The decision of
/// [`Command::execute_across`](super::Command::execute_across) gets it.
///
/// The events for all streams are appended together, and only if none of these streams has changed.
pub struct OtherStreams<'c> {
    events: &'c Events,
    /// The stream of the command.
    own: Option<&'c str>,
    /// Adds the headers and tags of the command.
    complete: &'c dyn Fn(&mut Event),
    touched: Touched,
}

/// The other streams of one decision.
#[derive(Debug, Default)]
pub(super) struct Touched(Vec<Other>);

#[derive(Debug)]
struct Other {
    name: String,
    /// The version that was loaded. `None` if that has failed.
    version: Option<u64>,
    events: Vec<Event>,
}

impl<'c> OtherStreams<'c> {
    pub(super) fn new(events: &'c Events, own: Option<&'c str>, complete: &'c dyn Fn(&mut Event)) -> Self {
        OtherStreams { events, own, complete, touched: Touched::default() }
    }

    pub(super) fn into_touched(self) -> Touched {
        self.touched
    }

    /// Returns the state of a stream, with the events that this decision has added to it.
    ///
    /// # Errors
    /// Returns the errors of [`Aggregates::load`], and [`ErrorKind::InvalidRecord`] if this is the stream of the
    /// command, or if `aggregates` belongs to another event store.
    pub fn load<A: Aggregate>(&mut self, aggregates: &Aggregates<A>, stream: &str) -> Result<Loaded<A>> {
        Ok(self.entry(aggregates, stream)?.load(aggregates, &Scope::stream(stream))?.state)
    }

    /// Adds events for a stream. They get the headers and tags of the command. The stream is loaded and the events are
    /// applied to its state, so that it can still be loaded when they are stored. If the stream has events that this
    /// aggregate cannot decode, it has no such state, and the new events are only decoded.
    ///
    /// # Errors
    /// Returns [`ErrorKind::UnencodableEvent`] if an event could not be read again, and the other errors of
    /// [`OtherStreams::load`]. Then none of these events is added.
    pub fn append<A: Aggregate>(
        &mut self,
        aggregates: &Aggregates<A>,
        stream: &str,
        events: impl IntoIterator<Item = A::Event>,
    ) -> Result<()> {
        let store = self.events;
        let complete = self.complete;
        let scope = Scope::stream(stream);
        let other = self.entry(aggregates, stream)?;
        let mut known = match other.load(aggregates, &scope) {
            Err(error) if matches!(error.kind(), ErrorKind::UnknownEvent { .. }) => None,
            known => Some(known?),
        };
        let first = other.version.unwrap_or(0) + other.events.len() as u64 + 1;
        let check = |(event, version)| {
            let (mut event, decoded) = A::encode_and_decode(&event);
            complete(&mut event);
            match (decoded, &mut known) {
                (Some(decoded), Some(known)) => known.apply_decoded(&decoded),
                (Some(_), None) => {}
                (None, Some(known)) => {
                    known.apply_preview(store, &scope, &store.preview(stream, version, &event)?)?
                }
                (None, None) => {
                    decode_preview::<A>(store, &store.preview(stream, version, &event)?)?;
                }
            }
            Ok(event)
        };
        other.events.extend(events.into_iter().zip(first..).map(check).collect::<Result<Vec<_>>>()?);
        Ok(())
    }

    fn entry<A>(&mut self, aggregates: &Aggregates<A>, stream: &str) -> Result<&mut Other> {
        let refuse = |why| Err(ErrorKind::InvalidRecord { why }.into());
        if aggregates.events.inner.topic.identity() != self.events.inner.topic.identity() {
            return refuse("all streams of a command must be in one event store");
        }
        if self.own == Some(stream) {
            return refuse("the decision gets the state of the command's own stream, and returns its events");
        }
        let all = &mut self.touched.0;
        let at = all.iter().position(|other| other.name == stream).unwrap_or_else(|| {
            all.push(Other { name: stream.to_owned(), version: None, events: Vec::new() });
            all.len() - 1
        });
        Ok(&mut all[at])
    }
}

impl Other {
    /// Returns the state with the events that the decision has added.
    fn load<A: Aggregate>(
        &mut self,
        aggregates: &Aggregates<A>,
        scope: &Scope,
    ) -> Result<CachedAggregate<A>> {
        let mut known = aggregates.known(scope, self.version.map_or(Limit::NONE, Limit::version))?;
        aggregates.remember(scope, known.clone(), false);
        self.version.get_or_insert(known.state.version());
        for preview in self.previews(&aggregates.events) {
            known.apply(scope, &preview?, &mut Vec::new())?;
        }
        Ok(known)
    }

    fn previews(&self, store: &Events) -> impl Iterator<Item = Result<RecordedEvent>> {
        let numbered = self.events.iter().zip(self.version.unwrap_or(0) + 1..);
        numbered.map(|(event, version)| store.preview(&self.name, version, event))
    }
}

impl Touched {
    /// Returns the added events as they are going to be read.
    pub(super) fn previews(&self, store: &Events) -> impl Iterator<Item = Result<RecordedEvent>> {
        self.0.iter().flat_map(|other| other.previews(store))
    }

    pub(super) fn has_events(&self) -> bool {
        self.0.iter().any(|other| !other.events.is_empty())
    }

    /// Returns the streams that were loaded, with their versions.
    pub(super) fn loaded(&self) -> impl Iterator<Item = (&str, u64)> {
        self.0.iter().filter_map(|other| Some((other.name.as_str(), other.version?)))
    }

    pub(super) fn loaded_names(&self) -> SortedSet<String> {
        self.loaded().map(|(name, _)| name.to_owned()).collect()
    }

    pub(super) fn add_to(self, append: Append) -> Append {
        self.0.into_iter().fold(append, |append, Other { name, version, events }| {
            append.to(name, version.map_or(Expected::Any, Expected::Exactly), events)
        })
    }
}

impl fmt::Debug for OtherStreams<'_> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_list().entries(self.touched.0.iter().map(|other| &other.name)).finish()
    }
}
