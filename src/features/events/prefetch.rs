//! Reads and parses the next events of a long scan on a thread of the store, while the reader uses the last ones.
//!
//! Invariants:
//! - The reader never waits for a read that has not begun. It takes the read back, and does it itself.
//! - Once a [`Prefetch`] is finished or dropped, no thread works for it, and nothing of it keeps the store open.

use std::ops::Range;

use super::RecordedEvent;
use crate::base::sync::{Arc, Task};
use crate::{Offset, Partition, Result};

/// The events of one read.
#[derive(Debug)]
pub(super) struct ParsedEvents {
    pub(super) events: Vec<RecordedEvent>,
    /// The position at which the next read begins.
    pub(super) next: Offset,
    pub(super) buffer_count: usize,
}

#[derive(Debug, Default)]
enum State {
    Queued {
        partition: Partition,
        positions: Range<Offset>,
        max_bytes: usize,
    },
    Done(ParsedEvents),
    /// The read has failed, or was taken.
    #[default]
    Empty,
}

/// The thread holds the lock during its read. The lock has no rank, because the read calls the keyring.
#[derive(Debug)]
struct SharedRead(parking_lot::Mutex<State>);

#[derive(Debug)]
pub(super) struct Prefetch(Arc<SharedRead>);

impl Prefetch {
    /// Queues a read of up to `max_bytes`. Returns `None` if the store has no thread for it.
    pub(super) fn start(
        partition: &Partition,
        positions: Range<Offset>,
        max_bytes: usize,
    ) -> Option<Prefetch> {
        let state = State::Queued { partition: partition.clone(), positions, max_bytes };
        let read = Arc::new(SharedRead(state.into()));
        let is_queued = partition.topic().run_on_spare_core(Arc::clone(&read) as Arc<dyn Task>);
        if is_queued { Some(Prefetch(read)) } else { None }
    }

    /// Returns the events, or `None` if the caller has to read them. After a failure, that read returns the error.
    pub(super) fn finish(self) -> Option<ParsedEvents> {
        match self.take() {
            State::Done(parsed) => Some(parsed),
            State::Queued { .. } | State::Empty => None,
        }
    }

    fn take(&self) -> State {
        std::mem::take(&mut *self.0.0.lock())
    }
}

impl Drop for Prefetch {
    fn drop(&mut self) {
        self.take();
    }
}

impl Task for SharedRead {
    fn run(self: Arc<Self>) {
        let mut state = self.0.lock();
        if let State::Queued { partition, positions, max_bytes } = std::mem::take(&mut *state)
            && let Ok(parsed) = read(&partition, positions, max_bytes)
        {
            *state = State::Done(parsed);
        }
    }
}

fn read(partition: &Partition, positions: Range<Offset>, max_bytes: usize) -> Result<ParsedEvents> {
    let end = positions.end;
    let records = partition.read_within(positions, max_bytes)?;
    let next = records.next_offset().unwrap_or(end);
    let buffer_count = records.buffer_count();
    let mut events = Vec::with_capacity(records.len());
    events.extend(records.into_shared().filter_map(RecordedEvent::new));
    Ok(ParsedEvents { events, next, buffer_count })
}
