//! Decides how the transactions have ended whose markers may have been in a hole.
//!
//! Without its marker a transaction would end like the next one of its producer. So the marker is put back. An abort is
//! proven by its entry in a `.txnindex`. That file may be lost too, so a commit needs a proof of its own: each abort
//! raises the epoch of the producer, and none of those that can be seen was this one.

use std::ops::Range;

use super::survey::{Seen, Survey};
use crate::archive::indexes::{marker_in, read_snapshot};
use crate::error::Result;
use crate::log::marker;
use crate::log::producers::state::{ProducerEntry, ProducerState};
use crate::record::{ControlType, Sealed};
use crate::segment::name::SegmentFile;
use crate::segment::{AbortedTxn, txn_index};
use crate::sorted::SortedMap;
use crate::storage::read_small;
use crate::types::Offset;

/// A transaction that was open at a hole.
struct Open {
    id: i64,
    entry: ProducerEntry,
    /// From its first record to the hole.
    offsets: Range<Offset>,
    /// The offsets of the holes before the next batch of its producer.
    room: Vec<Range<Offset>>,
    has_next_batch: bool,
    /// Whether the next marker of its producer is an abort, and its epoch.
    next_marker: Option<(bool, i16)>,
}

#[derive(Default)]
pub(super) struct Outcomes {
    /// The markers to put into the holes, by their offsets.
    pub(super) markers: SortedMap<Offset, Sealed>,
    /// The transactions that are aborted because their outcome is not known: the producer and the offsets.
    pub(super) unknown: Vec<(i64, Range<Offset>)>,
    /// Whether a transaction needs a marker, and the holes have no free offset.
    pub(super) lacks_room: bool,
}

pub(super) fn outcomes(survey: &mut Survey<'_>) -> Result<Outcomes> {
    let open = open_at_holes(survey)?;
    let mut outcomes = Outcomes::default();
    let storage = survey.facts.storage;
    let dir = survey.facts.dir;
    let mut aborted = Vec::<AbortedTxn>::new();
    let mut snapshots = Vec::new();
    for entry in &survey.entries {
        match SegmentFile::parse(&entry.name) {
            Some(SegmentFile::TransactionIndex(base)) => {
                let bytes = read_small(storage, &dir.join(&entry.name)).ok().flatten().unwrap_or_default();
                aborted.extend(txn_index::entries(txn_index::sane_prefix(&bytes, base)));
            }
            Some(SegmentFile::Snapshot(offset)) => snapshots.push(offset),
            _ => {}
        }
    }
    snapshots.sort_unstable();
    let mut without_place = Vec::new();
    for txn in &open {
        let first = txn.offsets.start;
        let epoch = txn.entry.epoch;
        let later = aborted.iter().filter(|abort| abort.producer_id == txn.id && abort.last_offset > first);
        let next_abort = later.min_by_key(|abort| abort.last_offset);
        let after = txn.room.last().map_or(first, |room| room.end);
        let snapshot =
            snapshots.iter().filter(|at| **at >= after).find_map(|at| read_snapshot(storage, dir, *at));
        let then = snapshot.as_ref().and_then(|snapshot| snapshot.get(txn.id));
        match next_abort {
            Some(abort) if abort.first_offset <= first => {
                if txn.room.iter().any(|room| room.contains(&abort.last_offset)) {
                    outcomes.put(survey, txn, ControlType::Abort, Some(abort.last_offset))?;
                }
            }
            _ if txn.next_marker == Some((false, epoch)) => {}
            _ if then.is_some_and(|then| then.txn_first.is_some_and(|begin| begin <= first)) => {}
            _ if then.is_some_and(|then| then.epoch == epoch) => {
                without_place.push((txn, ControlType::Commit))
            }
            Some(_) if txn.next_marker.is_none_or(|(_, next)| next <= epoch.saturating_add(1)) => {
                without_place.push((txn, ControlType::Commit));
            }
            _ => {
                outcomes.unknown.push((txn.id, txn.offsets.clone()));
                without_place.push((txn, ControlType::Abort));
            }
        }
    }
    for (txn, kind) in without_place {
        let free = txn.room.iter().cloned().flatten().find(|offset| !outcomes.markers.contains_key(offset));
        outcomes.put(survey, txn, kind, free)?;
    }
    Ok(outcomes)
}

impl Outcomes {
    fn put(
        &mut self,
        survey: &Survey<'_>,
        txn: &Open,
        kind: ControlType,
        offset: Option<Offset>,
    ) -> Result<()> {
        let Some(offset) = offset else {
            self.lacks_room = true;
            return Ok(());
        };
        let ProducerEntry { epoch, coordinator_epoch, last_timestamp, .. } = txn.entry;
        let mut batch = marker((txn.id, epoch), kind, coordinator_epoch.max(0), last_timestamp.max(0))?;
        batch.place(
            offset,
            survey.epochs.iter().rfind(|(_, start)| *start <= offset).map_or(0, |epoch| epoch.0),
        );
        self.markers.insert(offset, batch);
        Ok(())
    }
}

fn open_at_holes(survey: &mut Survey<'_>) -> Result<Vec<Open>> {
    let facts = survey.facts;
    let start = survey.start;
    let mut open = Vec::<Open>::new();
    let mut producers = ProducerState::default();
    for segment in &mut survey.segments {
        producers = read_snapshot(facts.storage, facts.dir, segment.base).unwrap_or(producers);
        segment.scan(&facts, |seen| {
            match seen {
                Seen::Batch(_, header, batch) => {
                    let marker = marker_in(header, batch);
                    for txn in open.iter_mut().filter(|txn| txn.id == header.producer_id) {
                        txn.has_next_batch = true;
                        if txn.next_marker.is_none() {
                            txn.next_marker = marker.map(|marker| (marker.is_abort, header.producer_epoch));
                        }
                    }
                    producers.apply(header, marker.as_ref(), true);
                    if producers.has_too_many() {
                        producers.forget_closed(|_| false);
                    }
                }
                Seen::Hole(hole) if hole.offsets.is_empty() => {}
                Seen::Hole(hole) => {
                    for (first, id) in Vec::from_iter(producers.open_transactions(start)) {
                        let is_new = !open
                            .iter()
                            .any(|txn| txn.id == id && txn.offsets.start == first && !txn.has_next_batch);
                        if is_new && let Some(entry) = producers.get(id) {
                            open.push(Open {
                                id,
                                entry: entry.clone(),
                                offsets: first..hole.offsets.start,
                                room: Vec::new(),
                                has_next_batch: false,
                                next_marker: None,
                            });
                        }
                        producers.end_without_marker(id);
                    }
                    for txn in &mut open {
                        if !txn.has_next_batch {
                            txn.room.push(hole.offsets.clone());
                        }
                    }
                }
            }
            Ok(())
        })?;
    }
    Ok(open)
}
