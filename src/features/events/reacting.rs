//! The rules for the commands of one reaction of a process manager.
//!
//! Invariants:
//! - All commands of a reaction have its request id, so at most one of them may succeed on each stream.
//! - A command stores nothing that another thread has erased while the reaction ran.

use std::collections::BTreeSet;

use parking_lot::Mutex;

use super::Events;
use super::holds::ReactionWatch;
use crate::base::sync::Arc;
use crate::{Error, Offset, Result};

/// The state that the commands of a reaction share.
pub(super) struct ReactionCommands {
    /// The event store of the manager.
    events: Events,
    /// The position of the event that the reaction answers.
    cause: Offset,
    watch: Arc<ReactionWatch>,
    /// The streams that have had their command, each with the identity of its event store.
    streams: Mutex<BTreeSet<(usize, String)>>,
}

impl ReactionCommands {
    pub(super) fn new(events: &Events, cause: Offset) -> ReactionCommands {
        let watch = events.inner.erasures.holds.watch();
        ReactionCommands { events: events.clone(), cause, watch, streams: Mutex::default() }
    }

    /// Returns `false` if the event was erased.
    pub(super) fn has_cause(&self) -> Result<bool> {
        Ok(!self.events.has_had_erasure() || self.events.inner.partition.get(self.cause)?.is_some())
    }

    /// Returns whether an erasure has refused one of the commands.
    pub(super) fn must_be_repeated(&self) -> bool {
        self.watch.has_refused()
    }
}

/// One command of a reaction.
pub(super) struct ReactionCommand<'a> {
    reaction: &'a ReactionCommands,
    request_id: String,
    /// The identity of the event store, and the stream.
    target: (usize, String),
}

impl<'a> ReactionCommand<'a> {
    pub(super) fn new(
        reaction: &'a ReactionCommands,
        request_id: String,
        events: &Events,
        stream: &str,
    ) -> Self {
        ReactionCommand { reaction, request_id, target: (events.inner.topic.identity(), stream.to_owned()) }
    }

    /// `request_id` is the one that the command has when it is executed.
    pub(super) fn check(&self, request_id: Option<&str>) -> Result<()> {
        let why = if request_id != Some(&self.request_id) {
            "its command has an id already, by which a repeated reaction is recognized; leave out Command::once"
        } else if self.reaction.streams.lock().contains(&self.target) {
            "a second command on one stream would count as a repetition of the first; return all events for the stream \
             from one decision"
        } else {
            return Ok(());
        };
        Err(Error::invalid_config("reaction", &self.request_id, why))
    }

    /// Returns `None` for a command in another event store, whose erasures the reaction does not see.
    pub(super) fn watch(&self) -> Option<&'a ReactionWatch> {
        let is_in_own_store = self.target.0 == self.reaction.events.inner.topic.identity();
        is_in_own_store.then_some(&*self.reaction.watch)
    }

    /// Returns `true` if an erasure has refused the command, and has taken the cause too. Nothing will repeat the
    /// reaction then, so the command must not end it.
    pub(super) fn excuse_refusal(&self) -> Result<bool> {
        if !self.reaction.must_be_repeated() || self.reaction.has_cause()? {
            return Ok(false);
        }
        self.reaction.watch.forget_refusal();
        Ok(true)
    }

    pub(super) fn note_success(&self) {
        self.reaction.streams.lock().insert(self.target.clone());
    }
}
