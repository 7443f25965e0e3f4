//! The streams that a command reads and writes besides its own.

use std::fmt;

use super::aggregate::{Limit, Scope};
use super::{Aggregate, Aggregates, Append, Event, Events, Expected, Loaded};
use crate::sorted::SortedSet;
use crate::{ErrorKind, Result};

/// Loads and appends to further streams, as a part of one command. The decision of
/// [`Command::execute_across`](super::Command::execute_across) gets it.
///
/// The events for all streams are appended together, and only if no stream that was loaded has changed.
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
    /// The version that was loaded, if the decision has looked at the stream.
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
        let other = self.entry(aggregates, stream)?;
        let scope = Scope::stream(stream);
        let mut known = aggregates.known(&scope, other.version.map_or(Limit::NONE, Limit::version))?;
        aggregates.remember(&scope, known.clone(), false);
        let stored = *other.version.get_or_insert(known.state.version());
        for (event, version) in other.events.iter().zip(stored + 1..) {
            known.apply(&scope, &aggregates.events.preview(stream, version, event)?, &mut Vec::new())?;
        }
        Ok(known.state)
    }

    /// Adds events for a stream. They get the headers and tags of the command.
    ///
    /// # Errors
    /// Returns [`ErrorKind::UnencodableEvent`] if an event could not be read again, and [`ErrorKind::InvalidRecord`]
    /// like [`OtherStreams::load`]. Then none of these events is added.
    pub fn append<A: Aggregate>(
        &mut self,
        aggregates: &Aggregates<A>,
        stream: &str,
        events: impl IntoIterator<Item = A::Event>,
    ) -> Result<()> {
        let complete = self.complete;
        let other = self.entry(aggregates, stream)?;
        let first = other.version.unwrap_or(0) + other.events.len() as u64 + 1;
        let encode = |(event, version)| {
            let (mut event, decoded) = A::encode_and_decode(&event);
            complete(&mut event);
            if decoded.is_none() {
                aggregates.readable(stream, version, &event)?;
            }
            Ok(event)
        };
        other.events.extend(events.into_iter().zip(first..).map(encode).collect::<Result<Vec<_>>>()?);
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

impl Touched {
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
