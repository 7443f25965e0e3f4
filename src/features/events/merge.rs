//! Merges the inputs of a query by position, from either end.

use std::cmp::Reverse;
use std::collections::BinaryHeap;
use std::collections::binary_heap::PeekMut;
use std::ops::Range;

use super::RecordedEvent;
use super::erasures::ErasureWatch;
use super::full_scan::FullScan;
use super::late_tags::LatePositions;
use crate::reading::KeyRecords;
use crate::wall::SearchTerm;
use crate::{Offset, Partition, Result};

/// A scan is considered once the searches have returned this many events. Callers that want only a few stay with the
/// index, which reaches them at once.
const STEPS_BEFORE_CHOICE: usize = 64;

/// An event from the index takes as long as this many events of a scan.
const SCANNED_PER_SEARCHED: usize = 5;

/// Beyond this many recent entries, the index estimates their number.
const COUNT_LIMIT: usize = 256;

/// The searches give way to a scan if their first events hold more memory than this.
const HELD_BYTES_MAX: usize = 4 << 20;

/// The sources of a query's events.
#[derive(Debug)]
#[allow(clippy::large_enum_variant, reason = "most queries have one input, which then needs no allocation")]
pub(super) enum Inputs {
    One(MergeInput),
    Merged(Merge),
}

impl Inputs {
    pub(super) fn scan(partition: &Partition, positions: Range<Offset>) -> Inputs {
        Inputs::One(MergeInput::new(RecordSource::FullScan(FullScan::new(partition, positions))))
    }

    pub(super) fn searches(
        searches: Vec<RecordSource>,
        positions: Range<Offset>,
        scan_choice: Option<ScanChoice>,
    ) -> Inputs {
        let mut inputs = searches.into_iter().map(MergeInput::new);
        if inputs.len() == 1
            && scan_choice.is_none()
            && let Some(only) = inputs.next()
        {
            return Inputs::One(only);
        }
        let inputs = inputs.collect();
        Inputs::Merged(Merge { inputs, remaining: positions, front: None, back: None, scan_choice })
    }

    /// Gives up the positions from `end` on, whose events a recovery has dropped.
    #[cold]
    pub(super) fn end_at(&mut self, end: Offset) {
        if let Inputs::Merged(merge) = self {
            merge.remaining.end = merge.remaining.end.min(end).max(merge.remaining.start);
        }
        for input in self.all() {
            input.end_at(end);
        }
    }

    /// Drops the events that were read ahead and have been erased since.
    pub(super) fn drop_erased(&mut self, watch: &ErasureWatch) -> Result<()> {
        for input in self.all() {
            input.drop_erased(watch)?;
        }
        Ok(())
    }

    fn all(&mut self) -> &mut [MergeInput] {
        match self {
            Inputs::One(only) => std::slice::from_mut(only),
            Inputs::Merged(merge) => &mut merge.inputs,
        }
    }

    /// Returns the slot with the next event from `end`, which the caller must empty. At the end of the events, there is
    /// no slot or an empty one.
    #[inline(always)]
    pub(super) fn next_slot(&mut self, end: End) -> Result<Option<&mut Option<RecordedEvent>>> {
        if let Inputs::Merged(merge) = self
            && let Some(scan) = merge.better_scan(end)?
        {
            *self = scan;
        }
        match self {
            Inputs::One(only) => only.peek(end).map(Some),
            Inputs::Merged(merge) => merge.next_slot(end),
        }
    }
}

/// The choice between searches and a scan.
#[derive(Debug)]
pub(super) struct ScanChoice {
    partition: Partition,
    terms: Vec<SearchTerm>,
    steps: usize,
}

impl ScanChoice {
    pub(super) fn new(partition: &Partition, terms: Vec<SearchTerm>) -> ScanChoice {
        ScanChoice { partition: partition.clone(), terms, steps: 0 }
    }
}

/// The index of each input that may have events, with a lower bound for the [`End::distance`] of its next one. An input
/// only loses events, so a bound stays valid.
type InputOrder = BinaryHeap<Reverse<(Offset, usize)>>;

#[derive(Debug)]
pub(super) struct Merge {
    inputs: Vec<MergeInput>,
    /// The positions that neither end has passed. Several inputs can have an event, and it is returned only once.
    remaining: Range<Offset>,
    front: Option<InputOrder>,
    back: Option<InputOrder>,
    scan_choice: Option<ScanChoice>,
}

impl Merge {
    /// Counts a step, and returns a scan of the remaining positions if that is to replace the searches.
    fn better_scan(&mut self, end: End) -> Result<Option<Inputs>> {
        let Some(choice) = &mut self.scan_choice else { return Ok(None) };
        choice.steps += 1;
        let steps = choice.steps;
        // A search that fails can be far ahead of the others, whereas a scan returns all events before the error.
        let is_better = (steps == 1 && !self.begin_within_memory(end))
            || self.nearest(end).is_err()
            || (steps == STEPS_BEFORE_CHOICE && self.are_matches_dense()?);
        match &self.scan_choice {
            Some(choice) if is_better => Ok(Some(Inputs::scan(&choice.partition, self.remaining.clone()))),
            _ => Ok(None),
        }
    }

    /// Reads the first event of each input. Returns false if that fails, or if these events hold too much memory: each
    /// has its own copy of its batch if that is compressed or not mapped.
    fn begin_within_memory(&mut self, end: End) -> bool {
        let mut held_bytes = 0;
        for input in &mut self.inputs {
            let Ok(slot) = input.peek(end) else { return false };
            held_bytes += slot.as_ref().map_or(0, |event| event.record.held_bytes());
            if held_bytes > HELD_BYTES_MAX {
                return false;
            }
        }
        true
    }

    fn are_matches_dense(&self) -> Result<bool> {
        let Some(choice) = &self.scan_choice else { return Ok(false) };
        let log = choice.partition.opened()?;
        let mut matches: usize = 0;
        for term in &choice.terms {
            matches += log.count_matches(term, self.remaining.clone(), COUNT_LIMIT)?;
        }
        let position_count = (self.remaining.end - self.remaining.start) as usize;
        Ok(matches > position_count / SCANNED_PER_SEARCHED)
    }

    /// Returns the index of the input with the next event from `end`, and the position of that event.
    fn nearest(&mut self, end: End) -> Result<Option<(usize, Offset)>> {
        let order = if end == End::Front { &mut self.front } else { &mut self.back };
        let unordered = || (0..self.inputs.len()).map(|index| Reverse((Offset::MIN, index))).collect();
        let order = order.get_or_insert_with(unordered);
        loop {
            let Some(mut nearest) = order.peek_mut() else { return Ok(None) };
            let Reverse((bound, index)) = *nearest;
            let slot = self.inputs[index].peek(end)?;
            match slot.as_ref().map(RecordedEvent::position) {
                None => drop(PeekMut::pop(nearest)),
                Some(position) if end.distance(position) != bound => {
                    *nearest = Reverse((end.distance(position), index));
                }
                Some(position) if self.remaining.contains(&position) => return Ok(Some((index, position))),
                Some(_) => *slot = None,
            }
        }
    }

    fn next_slot(&mut self, end: End) -> Result<Option<&mut Option<RecordedEvent>>> {
        let Some((index, position)) = self.nearest(end)? else { return Ok(None) };
        match end {
            End::Front => self.remaining.start = position + 1,
            End::Back => self.remaining.end = position,
        }
        Ok(Some(self.inputs[index].slot(end)))
    }
}

/// One input of the merge: records in offset order, with the event that was peeked from each end.
#[derive(Debug)]
pub(super) struct MergeInput {
    source: RecordSource,
    front: Option<RecordedEvent>,
    back: Option<RecordedEvent>,
}

#[derive(Debug)]
pub(super) enum RecordSource {
    Indexed(KeyRecords),
    Late(Partition, LatePositions),
    FullScan(FullScan),
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum End {
    Front,
    Back,
}

impl End {
    /// Returns a number that is smaller for the positions that this end reaches earlier.
    fn distance(self, position: Offset) -> Offset {
        if self == End::Front { position } else { -position }
    }
}

impl RecordSource {
    /// Puts the next event from `end`, if there is one, into the empty `slot`. Skips records that are no events.
    #[inline(always)]
    fn take_into(&mut self, slot: &mut Option<RecordedEvent>, end: End) -> Result<()> {
        loop {
            let record = match (&mut *self, end) {
                (RecordSource::FullScan(all), End::Front) => return all.next_into(slot),
                (RecordSource::FullScan(all), End::Back) => all.next_back()?,
                (RecordSource::Indexed(list), End::Front) => list.next().transpose()?,
                (RecordSource::Indexed(list), End::Back) => list.next_back().transpose()?,
                (RecordSource::Late(partition, positions), _) => {
                    let position = if end == End::Front { positions.next() } else { positions.next_back() };
                    let Some(position) = position else { return Ok(()) };
                    // The index keeps the positions of erased events.
                    let Some(record) = partition.get(position)? else { continue };
                    Some(record)
                }
            };
            if record.is_none() || RecordedEvent::fill(slot, record) {
                return Ok(());
            }
        }
    }
}

impl MergeInput {
    fn new(source: RecordSource) -> MergeInput {
        MergeInput { source, front: None, back: None }
    }

    /// Returns the slot for the front or the back of this input, as `end` says, with the next event from there. It is
    /// empty if there is none.
    #[inline(always)]
    fn peek(&mut self, end: End) -> Result<&mut Option<RecordedEvent>> {
        let (slot, other) = match end {
            End::Front => (&mut self.front, &mut self.back),
            End::Back => (&mut self.back, &mut self.front),
        };
        if slot.is_none() {
            self.source.take_into(slot, end)?;
        }
        if slot.is_none() {
            // The source is exhausted, but its last event may be in the slot of the other end.
            *slot = other.take();
        }
        Ok(slot)
    }

    /// An index search checks its own buffered records.
    fn drop_erased(&mut self, watch: &ErasureWatch) -> Result<()> {
        for slot in [&mut self.front, &mut self.back] {
            if let Some(event) = slot
                && !watch.still_has(event.position())?
            {
                *slot = None;
            }
        }
        if let RecordSource::FullScan(scan) = &mut self.source {
            scan.discard_read_ahead();
        }
        Ok(())
    }

    /// An index search notices a recovery itself.
    fn end_at(&mut self, end: Offset) {
        for slot in [&mut self.front, &mut self.back] {
            slot.take_if(|event| event.position() >= end);
        }
        match &mut self.source {
            RecordSource::FullScan(scan) => scan.end_at(end),
            RecordSource::Late(_, positions) => positions.remaining.end = positions.remaining.end.min(end),
            RecordSource::Indexed(_) => {}
        }
    }

    fn slot(&mut self, end: End) -> &mut Option<RecordedEvent> {
        if end == End::Front { &mut self.front } else { &mut self.back }
    }
}
