//! Uploads the bytes of one round.
//!
//! The tail of a segment that is not in a piece yet goes into the round's own object. It becomes a piece when it
//! reaches the size of one, or in a full round. A round of a higher level has an older parent, so it uploads the tails
//! of the rounds since then again.
//!
//! The name of a piece is derived from its round and its content. So a new process finds the pieces of a killed one.
//!
//! Invariants:
//! - New bytes are verified as whole batches with the right offsets (`segment::batches`). Damage there fails the round.
//! - Bytes that are uploaded again must have their original checksum. If they are damaged in the store, they are read
//!   from the archive, so that pruning never removes the last good copy.
//! - Three buffers of [`Buffer::usual_bytes`] are in memory, or one batch if that is larger.

use std::hash::{Hash as _, Hasher as _};

use super::capture::CapturedSegment;
use super::format::Header;
use super::objects::random_id;
use super::progress::Counter;
use super::reader::Archive;
use super::sent::{SegmentId, SentObjects, SentPieces};
use super::state::{ArchivedSegment, Extent, LastBatch, ObjectKind, ObjectName, len_of};
use crate::base::error::{Error, ErrorKind, Result};
use crate::base::limits::ARCHIVE_LIST_BYTES_MAX;
use crate::base::sync::Arc;
use crate::disk::Buffer;
use crate::disk::Open;
use crate::format::segment::{BatchOrDamage, name};

/// Tells a full round how to proceed. It needs a put for each segment that has grown, so it can take long.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Pace {
    Steady,
    /// An ordinary round is wanted. The full one is interrupted as soon as it has come closer to its end.
    Interrupt,
    /// The archiver is stopping. The tails of segments are packed into shared objects, and become pieces in the next
    /// full round.
    Hurry,
}

/// The part of a segment that a round has to send.
pub(super) struct UploadJob<'c> {
    pub(super) id: SegmentId,
    pub(super) captured: &'c CapturedSegment,
    /// The extents that the archive already has of this version of the segment.
    pub(super) reusable: Option<Arc<ArchivedSegment>>,
    /// How many of these extents are kept. The bytes of the others are uploaded again.
    pub(super) kept: usize,
    /// See [`SentPieces::are_new`].
    pub(super) are_new: bool,
    /// Whether its tail becomes a piece too, however short it is.
    pub(super) ends_in_piece: bool,
}

impl UploadJob<'_> {
    /// Returns the extents that are kept, and those whose bytes are uploaded again.
    fn extents(&self) -> (&[Extent], &[Extent]) {
        self.reusable
            .as_ref()
            .and_then(|reusable| reusable.extents.split_at_checked(self.kept))
            .unwrap_or_default()
    }

    pub(super) fn bytes(&self) -> u64 {
        self.captured.len.saturating_sub(len_of(self.extents().0))
    }

    /// Returns about how many pieces the job puts.
    fn pieces(&self) -> u64 {
        let piece_bytes = Buffer::usual_bytes() as u64;
        if self.ends_in_piece { self.bytes().div_ceil(piece_bytes) } else { self.bytes() / piece_bytes }
    }

    #[cold]
    fn damaged(&self, why: String) -> Error {
        let (topic, partition) = self.id.0.key();
        ErrorKind::Damaged { topic, partition, why }.into()
    }
}

#[derive(Clone, Copy, PartialEq, Eq)]
enum PieceKind {
    /// The next batch of the segment does not fit into the piece.
    Full,
    /// The piece has the last batches of the segment.
    Tail,
}

pub(super) struct Upload<'u> {
    archive: &'u Archive,
    sent: &'u mut SentObjects,
    number: u64,
    store: u64,
    progress: Counter<'u>,
    pace: &'u dyn Fn() -> Pace,
    /// The object of the round. It begins with a placeholder for its header.
    round: Buffer,
    extra: Option<(ObjectName, Buffer)>,
    /// The segments that end in `extra`.
    packed: Vec<(SegmentId, Arc<ArchivedSegment>)>,
    /// The buffered batches of the current segment that are in no extent yet.
    batches: Buffer,
    last_batch: LastBatch,
    has_put_piece: bool,
    /// About how many pieces this attempt still has to put.
    pieces_left: u64,
    /// The attempt may be interrupted only with fewer pieces left than this.
    interruptible_below: u64,
}

impl<'u> Upload<'u> {
    /// Begins the upload of the round `number` for the store with the id `store`.
    pub(super) fn new(
        archive: &'u Archive,
        sent: &'u mut SentObjects,
        (number, store): (u64, u64),
        jobs: &[UploadJob<'_>],
        progress: Counter<'u>,
        pace: &'u dyn Fn() -> Pace,
    ) -> Self {
        let mut round = Buffer::default();
        round.grow(Header::BYTES);
        let pieces_left: u64 = jobs.iter().map(UploadJob::pieces).sum();
        // An attempt first makes up for the pieces that the store has added since the last one, and then gains more
        // than as many. So the attempts get longer for as long as the store undoes most of their work.
        let interruptible_below = match sent.pieces_left {
            Some(left_before) => left_before.saturating_sub(pieces_left.saturating_sub(left_before)),
            None => u64::MAX,
        };
        Upload {
            archive,
            sent,
            number,
            store,
            progress,
            pace,
            round,
            extra: Default::default(),
            packed: Vec::new(),
            batches: Buffer::default(),
            last_batch: Default::default(),
            has_put_piece: false,
            pieces_left,
            interruptible_below,
        }
    }

    /// Uploads the part of a segment that `job` describes, and returns all extents of the segment. Returns `None` if
    /// the round is interrupted.
    ///
    /// Each full buffer becomes a piece. The remaining bytes, the tail, either become a piece too, or share an object
    /// with other segments. The shared object is that of the round, or an extra object if the tail does not fit there.
    pub(super) fn upload_segment(&mut self, job: &UploadJob<'_>) -> Result<Option<Arc<ArchivedSegment>>> {
        let CapturedSegment { base, version, end, .. } = *job.captured;
        let (kept, to_resend) = job.extents();
        let mut archived = ArchivedSegment { version, extents: kept.to_vec() };
        let mut position = len_of(kept);
        self.last_batch = archived.last().unwrap_or(LastBatch { next_offset: base, ..LastBatch::default() });
        // Buffer the bytes that the archive has, but that this round must upload again.
        for extent in to_resend {
            self.reread_extent(job.captured, position, extent)?;
            position += u64::from(extent.len);
        }
        // Then the new batches. Each time the buffer is full, it becomes a piece.
        while let Some(next) = self.buffer_batches(job, position)? {
            let is_put = self.put_piece(job, &mut archived, PieceKind::Full)?;
            if !is_put {
                return Ok(None);
            }
            position = next;
        }
        let next = self.last_batch.next_offset;
        if job.captured.lacks_end(next) {
            return Err(
                job.damaged(format!("the offsets {next}..{end} are missing in or after {}", name::log(base)))
            );
        }
        if self.batches.is_empty() {
            return Ok(Some(Arc::new(archived)));
        }
        // The tail becomes a piece if the job asks for that and there is time, or if it is too large for a shared
        // object.
        let is_hurried = (self.pace)() == Pace::Hurry;
        let is_too_large_to_share = self.batches.len() > Buffer::usual_bytes();
        if (job.ends_in_piece && !is_hurried) || is_too_large_to_share {
            let is_put = self.put_piece(job, &mut archived, PieceKind::Tail)?;
            return Ok(is_put.then(|| Arc::new(archived)));
        }
        let extent = self.add_to_round()?;
        archived.extents.push(extent);
        let archived = Arc::new(archived);
        // If the tail went into an extra object, a later attempt can reuse this segment as soon as that object is put.
        if extent.object.kind == ObjectKind::Extra {
            self.packed.push((job.id.clone(), Arc::clone(&archived)));
        }
        Ok(Some(archived))
    }

    /// Verifies the batches from `position` on, and adds them to the buffer. Returns the position of the first batch
    /// that no longer fits into the buffer, or `None` at the end of the segment.
    fn buffer_batches(&mut self, job: &UploadJob<'_>, position: u64) -> Result<Option<u64>> {
        let CapturedSegment { len, end, .. } = *job.captured;
        if position >= len {
            return Ok(None);
        }
        let segment = job.captured.segment()?;
        let file = segment.file(Open::Read)?.as_ref();
        let is_next_offset_exact = true;
        let batches =
            segment.batches(file, position..len, self.last_batch.next_offset, is_next_offset_exact)?;
        let mut batches = batches.below(Some(end)).reading_ahead();
        loop {
            match batches.next()? {
                BatchOrDamage::Batch { position, header } => {
                    // A batch that is larger than a piece is accepted into an empty buffer.
                    let overflows_piece = self.batches.len() + header.size() > Buffer::usual_bytes();
                    if overflows_piece && !self.batches.is_empty() {
                        return Ok(Some(position));
                    }
                    let batch = batches.batch(position, &header)?;
                    self.batches.extend_from_slice(batch);
                    let len = batch.len() as u32;
                    let next_offset = header.next_offset();
                    self.last_batch = LastBatch { len, sum: LastBatch::sum_of(batch), next_offset };
                }
                BatchOrDamage::Damage { position, why } => {
                    let path = segment.path();
                    return Err(
                        job.damaged(format!("{} is damaged at byte {position}: {why}", path.display()))
                    );
                }
                BatchOrDamage::End => return Ok(None),
            }
        }
    }

    /// Buffers the bytes of `extent`, which the archive already has and which begins at `position` of the segment. The
    /// bytes are read from the store, or from the archive if the store's copy is unreadable or damaged.
    fn reread_extent(&mut self, captured: &CapturedSegment, position: u64, extent: &Extent) -> Result<()> {
        let into = self.batches.grow(extent.len as usize);
        let read = captured.segment().and_then(|segment| segment.file(Open::Read)?.read_at(into, position));
        if read.is_err() || crc32fast::hash(into) != extent.sum {
            self.archive.fetch([extent].into_iter(), |_, bytes| {
                into.copy_from_slice(bytes);
                Ok(())
            })?;
        }
        self.last_batch = extent.last;
        Ok(())
    }

    /// Clears the buffered batches, and returns the extent that describes them at `position` of `object`. `sum` is
    /// their checksum.
    fn take_extent(&mut self, object: ObjectName, position: usize, sum: u32) -> Extent {
        let len = self.batches.len() as u32;
        self.batches.clear();
        self.progress.add(len.into());
        Extent { object, position: position as u32, len, sum, last: self.last_batch }
    }

    /// Uploads the buffered batches as a piece, and appends its extent to `archived`. Returns `false` and puts nothing
    /// if the round is interrupted. An attempt at a round is interrupted only after it has put a piece, and when it has
    /// fewer left than the last attempt had. So the round ends, however many segments the store adds or rewrites.
    fn put_piece(
        &mut self,
        job: &UploadJob<'_>,
        archived: &mut ArchivedSegment,
        kind: PieceKind,
    ) -> Result<bool> {
        let has_gained = self.has_put_piece && self.pieces_left < self.interruptible_below;
        if (self.pace)() == Pace::Interrupt && has_gained {
            self.sent.pieces_left = Some(self.pieces_left);
            return Ok(false);
        }
        // Derive the name from the content. The two CRCs have 64 bits together. The hash is keyed with the id of the
        // store, so that the authors of records cannot choose a name.
        let sum = crc32fast::hash(&self.batches);
        let mut hasher = siphasher::sip::SipHasher24::new_with_keys(self.store, 0);
        let (partition, base) = &job.id;
        (partition.to_string(), *base, archived.len(), self.batches.len() as u64).hash(&mut hasher);
        (sum, crc32c::crc32c(&self.batches)).hash(&mut hasher);
        let name = ObjectName { kind: ObjectKind::Piece, round: self.number, id: hasher.finish() };
        // An earlier attempt may have put a piece with this name. The put is skipped if the archive really has it.
        let is_new = self.sent.uploaded.insert(name);
        if is_new || !self.archive.has(name)? {
            self.archive.put(name, &self.batches)?;
        }
        // The batches begin at position 0 of the object.
        archived.extents.push(self.take_extent(name, 0, sum));
        let segment = Arc::new(archived.clone());
        let has_end = kind == PieceKind::Tail && job.ends_in_piece;
        self.sent.add_pieces(job.id.clone(), SentPieces { segment, are_new: job.are_new, has_end });
        self.has_put_piece = true;
        self.pieces_left = self.pieces_left.saturating_sub(1);
        Ok(true)
    }

    fn put_extra(&mut self) -> Result<()> {
        if let Some((name, bytes)) = self.extra.take() {
            self.sent.uploaded.insert(name);
            self.archive.put(name, &bytes)?;
            self.sent.packed.extend(self.packed.drain(..));
        }
        Ok(())
    }

    /// Moves the buffered batches into the object of the round, and returns their location. If they do not fit there,
    /// they go into an extra object, which holds the overflow of the round for several segments.
    fn add_to_round(&mut self) -> Result<Extent> {
        let added = self.batches.len();
        let fits = |object: &[u8]| object.len() + added <= Buffer::usual_bytes();
        let (name, object) = if fits(&self.round) {
            (ObjectName::round(self.number), &mut self.round)
        } else {
            // Continue the open extra object if the batches fit. Otherwise put it, and begin a new one.
            let extra = match self.extra.take_if(|(_, bytes)| fits(bytes)) {
                Some(extra) => extra,
                None => {
                    self.put_extra()?;
                    let name = ObjectName { kind: ObjectKind::Extra, round: self.number, id: random_id()? };
                    (name, Buffer::default())
                }
            };
            let (name, bytes) = self.extra.insert(extra);
            (*name, bytes)
        };
        let position = object.len();
        object.extend_from_slice(&self.batches);
        Ok(self.take_extent(name, position, crc32fast::hash(&self.batches)))
    }

    /// Returns the bytes of the round's object: the header, the batches, and `list`, which is the encoded list of
    /// changes since the parent round. Completes `header` with the position, length and checksum of `list`. Before
    /// that, uploads the open extra object, which has batches that did not fit into the round's object.
    pub(super) fn finish(mut self, header: &mut Header, list: &[u8]) -> Result<Buffer> {
        // Free the batch buffer, which is no longer needed.
        self.batches = Buffer::default();
        self.put_extra()?;
        let Upload { archive, mut round, .. } = self;
        let list_len = u32::try_from(list.len()).ok().filter(|len| *len <= ARCHIVE_LIST_BYTES_MAX);
        header.list_len =
            list_len.ok_or_else(|| archive.refused("the store has too many segments for one round"))?;
        header.list_position = round.len() as u32;
        header.list_sum = crc32fast::hash(list);
        let (header_placeholder, _) = round.split_at_mut(Header::BYTES);
        header_placeholder.copy_from_slice(&header.encode());
        round.extend_from_slice(list);
        Ok(round)
    }
}
