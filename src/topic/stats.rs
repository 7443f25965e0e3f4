//! Metrics of the partitions of a topic, whether they are open or not.

use super::{Slot, State, TopicInner};
use crate::error::Error;
use crate::log::{AtRest, LogFigures, OpenHints};

/// The state of a partition, with its metrics if it is open.
pub(crate) enum Found {
    /// With its offsets and sizes, if its files can be read.
    NotOpened(Option<AtRest>),
    Damaged(Error),
    Open(LogFigures),
}

impl TopicInner {
    /// Returns all partitions in this directory, by number. Does not open partitions, and does not wait for
    /// one that is being opened.
    pub(crate) fn figures(&self) -> Vec<(i32, Found)> {
        (0..)
            .zip(self.slots())
            .filter_map(|(number, slot)| Some((number, self.found(number, slot)?)))
            .collect()
    }

    fn found(&self, number: i32, slot: &Slot) -> Option<Found> {
        let Some(state) = slot.state.try_read() else { return Some(Found::NotOpened(None)) };
        let hints = match &*state {
            State::Open(log) | State::Closed(Some(log)) => return Some(Found::Open(LogFigures::of(log))),
            State::Damaged(error, _) => return Some(Found::Damaged(error.clone())),
            State::Closed(None) => return Some(Found::NotOpened(None)),
            State::Absent | State::Deleted => return None,
            State::NotOpened(hints) => OpenHints::clone(hints),
        };
        // Opening the partition does not have to wait while its directory is listed.
        drop(state);
        Some(Found::NotOpened(self.at_rest(number, slot, &hints)))
    }

    /// Returns offsets and sizes of a partition that is not open. After a clean stop they are determined once, because
    /// the files do not change before the partition is opened. In a read-only store another process can change them.
    fn at_rest(&self, number: i32, slot: &Slot, hints: &OpenHints) -> Option<AtRest> {
        if let Some(known) = slot.at_rest.get().filter(|_| hints.clean) {
            return Some(**known);
        }
        let dir = self.context.root.join(format!("{}-{number}", self.name));
        let read = AtRest::read(&self.context, &dir, hints).ok()?;
        if hints.clean {
            // If another thread has set it in the meantime, the value is the same.
            let _ = slot.at_rest.set(Box::new(read));
        }
        Some(read)
    }
}
