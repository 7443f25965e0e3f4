//! What a new event tells an older release of the program, so that it is read rightly or not at all.
//!
//! - Its former kinds precede its kind, as further headers `type`. The index has all of them, and the last one counts.
//!   So the query of an older release finds the event, which its type then cannot decode.
//! - The header `logstead-needs` has the number of the last step in `EventType::UPGRADES` that changes a value of its
//!   kind. A type with fewer steps refuses the event.
//!
//! A step is code, so only stored events show what it changes. No step is ever called with a new event.

use super::kinds::Changes;
use super::selector::Selector;
use super::{Event, Events, Query, RecordedEvent};
use crate::{Offset, Result};

/// The steps are tried on this many of the last events of a kind, once in each run.
const SAMPLED_EVENTS: usize = 100;

impl Events {
    /// Sets the header `logstead-needs` of an event that a type with these changes has encoded.
    pub(super) fn add_needed_steps(&self, changes: &Changes, event: &mut Event) {
        if changes.steps == 0 {
            return;
        }
        let by_type = &self.inner.types.needed_steps;
        let key = (changes.name, changes.steps);
        let known = by_type.lock().get(&key).and_then(|by_kind| by_kind.get(&event.kind).copied());
        let needed = known.unwrap_or_else(|| {
            // If no stored event tells, each step may change this kind.
            let needed = self.sample_steps(changes, &event.kind).ok().flatten().unwrap_or(changes.steps);
            by_type.lock().entry(key).or_default().insert(event.kind.clone(), needed);
            needed
        });
        event.encoding.needed_steps = (needed > 0).then(|| format!("{needed} {}", event.kind));
    }

    /// Returns the last step that changes one of the last events of a kind, or that these need themselves.
    fn sample_steps(&self, changes: &Changes, kind: &str) -> Result<Option<usize>> {
        let query = Query::kinds(Changes::former_names(changes.renamed, kind).chain([kind]));
        let stored = self.read_with(Selector::Plain(query), 0..Offset::MAX)?;
        let sample: Vec<RecordedEvent> = stored.rev().take(SAMPLED_EVENTS).collect::<Result<_>>()?;
        let last_change = |event: &RecordedEvent| {
            event.needed_steps().max((changes.last_change)(event.kind(), event.content()))
        };
        Ok(sample.iter().map(last_change).max().map(|step| step.min(changes.steps)))
    }
}
