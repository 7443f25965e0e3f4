//! Sends the bytes of one round.
//!
//! The end of a segment that is in no piece yet goes into the object of the round. When it has the size of a piece, and
//! in a full round, it becomes one. A round of a higher level has an older parent, so it sends again what the rounds
//! since then have.
//!
//! Invariants:
//! - New bytes are whole batches in their places (`segment::batches`). Damage there fails the round.
//! - Bytes that are sent again have the checksum that they had. If the store has damaged them, they are read from the
//!   archive, so that pruning never removes the last good copy.
//! - Three buffers of [`ARCHIVE_OBJECT_BYTES`] are in memory, or one batch if that is larger.

use std::collections::BTreeMap;

use super::capture::CapturedSegment;
use super::format::{Header, encode_list};
use super::objects::random_id;
use super::progress::Counter;
use super::reader::Archive;
use super::state::{ArchivedSegment, Change, Extent, LastBatch, ObjectKind, ObjectName, PartitionId, len_of};
use crate::error::{Error, ErrorKind, Result};
use crate::limits::{ARCHIVE_LIST_BYTES_MAX, ARCHIVE_OBJECT_BYTES};
use crate::segment::Found;
use crate::storage::Open;
use crate::sync::Arc;
use crate::types::Offset;

/// The pieces that were put for a round that has not succeeded yet. The next attempt does not send them again.
#[derive(Default)]
pub(super) struct Sent {
    pub(super) round: u64,
    pub(super) segments: BTreeMap<(PartitionId, Offset), Arc<ArchivedSegment>>,
}

/// The part of a segment that a round has to send.
pub(super) struct Job<'c> {
    pub(super) partition: &'c PartitionId,
    pub(super) captured: &'c CapturedSegment,
    /// What the archive has of this version.
    pub(super) known: Option<Arc<ArchivedSegment>>,
    /// How many of these extents stay.
    pub(super) kept: usize,
}

impl Job<'_> {
    fn extents(&self) -> (&[Extent], &[Extent]) {
        self.known.as_ref().and_then(|known| known.extents.split_at_checked(self.kept)).unwrap_or_default()
    }

    pub(super) fn bytes(&self) -> u64 {
        self.captured.len.saturating_sub(len_of(self.extents().0))
    }

    #[cold]
    fn damaged(&self, why: String) -> Error {
        let (topic, partition) = self.partition.key();
        ErrorKind::Damaged { topic, partition, why }.into()
    }
}

pub(super) struct Upload<'u> {
    archive: &'u Archive,
    sent: &'u mut Sent,
    is_full: bool,
    progress: Counter<'u>,
    /// The object of the round, with room for its header.
    round: Vec<u8>,
    extra: Option<(ObjectName, Vec<u8>)>,
    /// Batches of the current segment that are in no extent yet.
    batches: Vec<u8>,
    last: LastBatch,
}

impl<'u> Upload<'u> {
    /// Begins the round with the number in `sent`.
    pub(super) fn new(
        archive: &'u Archive,
        sent: &'u mut Sent,
        is_full: bool,
        progress: Counter<'u>,
    ) -> Self {
        let (round, batches, last) = (vec![0; Header::BYTES], Vec::new(), LastBatch::default());
        Upload { archive, sent, is_full, progress, round, extra: None, batches, last }
    }

    pub(super) fn segment(&mut self, job: &Job<'_>) -> Result<ArchivedSegment> {
        let CapturedSegment { segment, version, len, end } = job.captured;
        let (kept, again) = job.extents();
        let mut copy = ArchivedSegment { version: *version, extents: kept.to_vec() };
        let mut position = len_of(kept);
        self.last = copy.last().unwrap_or(LastBatch { next_offset: segment.base(), ..LastBatch::default() });
        self.batches.reserve_exact(job.bytes().min(ARCHIVE_OBJECT_BYTES as u64) as usize);
        for extent in again {
            self.read_again(job.captured, position, extent)?;
            position += u64::from(extent.len);
        }
        if position < *len {
            let file = segment.file(Open::Read)?.as_ref();
            let batches = segment.batches(file, position..*len, self.last.next_offset, true)?;
            let mut batches = batches.below(Some(*end)).reading_ahead();
            loop {
                match batches.next()? {
                    Found::Batch { position, header } => {
                        if self.batches.len() + header.size() > ARCHIVE_OBJECT_BYTES {
                            self.put_piece(job, &mut copy)?;
                        }
                        let batch = batches.batch(position, &header)?;
                        self.batches.extend_from_slice(batch);
                        let (len, next_offset) = (batch.len() as u32, header.next_offset());
                        self.last = LastBatch { len, sum: LastBatch::sum_of(batch), next_offset };
                    }
                    Found::Damage { position, why } => {
                        let path = segment.path();
                        return Err(
                            job.damaged(format!("{} is damaged at byte {position}: {why}", path.display()))
                        );
                    }
                    Found::End => break,
                }
            }
        }
        let next = self.last.next_offset;
        if segment.lacks_end(next, *end) {
            let path = segment.path();
            return Err(
                job.damaged(format!("the offsets {next}..{end} are missing in or after {}", path.display()))
            );
        }
        if self.is_full || self.batches.len() > ARCHIVE_OBJECT_BYTES {
            self.put_piece(job, &mut copy)?;
        } else if !self.batches.is_empty() {
            copy.extents.push(self.add_to_round()?);
        }
        Ok(copy)
    }

    fn read_again(&mut self, captured: &CapturedSegment, position: u64, extent: &Extent) -> Result<()> {
        let at = self.batches.len();
        self.batches.resize(at + extent.len as usize, 0);
        let into = self.batches.get_mut(at..).unwrap_or_default();
        let read = captured.segment.file(Open::Read).and_then(|file| file.read_at(into, position));
        if read.is_err() || crc32fast::hash(into) != extent.sum {
            self.archive.fetch([extent].into_iter(), |_, bytes| {
                into.copy_from_slice(bytes);
                Ok(())
            })?;
        }
        self.last = extent.last;
        Ok(())
    }

    /// Returns the extent for the collected batches, and forgets them.
    fn take_extent(&mut self, object: ObjectName, position: usize) -> Extent {
        let (len, sum) = (self.batches.len() as u32, crc32fast::hash(&self.batches));
        self.batches.clear();
        self.progress.add(len.into());
        Extent { object, position: position as u32, len, sum, last: self.last }
    }

    fn new_name(&self, kind: ObjectKind) -> Result<ObjectName> {
        Ok(ObjectName { kind, round: self.sent.round, id: random_id()? })
    }

    fn put_piece(&mut self, job: &Job<'_>, copy: &mut ArchivedSegment) -> Result<()> {
        if self.batches.is_empty() {
            return Ok(());
        }
        let name = self.new_name(ObjectKind::Piece)?;
        // The name is random. If it exists, the backend has repeated the request.
        self.archive.put(name, &self.batches)?;
        copy.extents.push(self.take_extent(name, 0));
        self.sent
            .segments
            .insert((job.partition.clone(), job.captured.segment.base()), Arc::new(copy.clone()));
        Ok(())
    }

    fn add_to_round(&mut self) -> Result<Extent> {
        let fits = |object: &[u8]| object.len() + self.batches.len() <= ARCHIVE_OBJECT_BYTES;
        let (name, object) = if fits(&self.round) {
            (ObjectName::round(self.sent.round), &mut self.round)
        } else {
            let extra = match self.extra.take() {
                Some(extra) if fits(&extra.1) => extra,
                full => {
                    full.map(|(name, bytes)| self.archive.put(name, &bytes)).transpose()?;
                    (self.new_name(ObjectKind::Extra)?, Vec::with_capacity(ARCHIVE_OBJECT_BYTES))
                }
            };
            let (name, bytes) = self.extra.insert(extra);
            (*name, bytes)
        };
        let position = object.len();
        let len = position + self.batches.len();
        if len > object.capacity() {
            object.reserve_exact((2 * len).min(ARCHIVE_OBJECT_BYTES) - position);
        }
        object.extend_from_slice(&self.batches);
        Ok(self.take_extent(name, position))
    }

    /// Adds the list to the header and puts the round. Returns false if its number is taken.
    pub(super) fn commit(self, header: &mut Header, changes: &[Change]) -> Result<bool> {
        let Upload { archive, mut round, extra, batches, .. } = self;
        drop(batches);
        extra.map(|(name, bytes)| archive.put(name, &bytes)).transpose()?;
        let list = encode_list(changes);
        let list_len = u32::try_from(list.len()).ok().filter(|len| *len <= ARCHIVE_LIST_BYTES_MAX);
        header.list_len =
            list_len.ok_or_else(|| archive.refused("the store has too many segments for one round"))?;
        (header.list_position, header.list_sum) = (round.len() as u32, crc32fast::hash(&list));
        round.splice(..Header::BYTES, header.encode());
        round.reserve_exact(list.len());
        round.extend(list);
        archive.put(ObjectName::round(header.number), &round)
    }
}
