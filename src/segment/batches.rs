//! Finds the batches of a segment that are in their place, and the damage between them.
//!
//! Kafka's checksum does not cover the first fields of a batch, such as its base offset. If offsets have no
//! gaps, a batch is in its place when it follows the previous batch. After damage there is no previous batch,
//! so something else must confirm the base offset: the next batch, the known end of the segment, or the
//! header of the damaged batch. A batch with a damaged base offset counts as part of the damage, so that it
//! does not hide the batches after it.
//!
//! All code that skips damage uses this module: reads, searches, recovery, verification, and rebuilding
//! indexes.

use super::scan::{Scan, Step};
use crate::error::Result;
use crate::record::{BatchHeader, Invalid};
use crate::types::Offset;

/// Returns true if a batch that begins with these bytes was written at this position.
pub(crate) type BatchCheck<'f> = Box<dyn Fn(u64, &[u8]) -> bool + 'f>;

/// What is known about the offsets of a segment without reading its batches.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Range {
    pub(crate) base: Offset,
    /// Whether the offsets have no gaps.
    pub(crate) contiguous: bool,
    /// The base offset of the next segment. All offsets are below it.
    pub(crate) next_base: Option<Offset>,
    /// The offset after the last batch, if it is known.
    pub(crate) end: Option<Offset>,
}

/// The result of [`Batches::next`].
#[derive(Debug)]
pub(crate) enum Found {
    Batch {
        position: u64,
        header: BatchHeader,
    },
    /// No batch at `position` is known to be in its place. The next call continues after the damage.
    Damage {
        position: u64,
        why: Invalid,
    },
    /// No more batches follow.
    End,
}

/// A scan that returns the batches that are whole and in their place.
pub(crate) struct Batches<'f> {
    scan: Scan<'f>,
    range: Range,
    knows: Option<BatchCheck<'f>>,
    /// The offset after the last batch that was found.
    next_offset: Offset,
    /// Whether there is no damage after that batch.
    follows: bool,
    /// Damage that the next call must skip.
    damage: Option<Damage>,
    /// The position and the base offset of the next batch, according to the header of the damaged one.
    told: Option<(u64, Offset)>,
}

#[derive(Clone, Copy, Debug)]
struct Damage {
    position: u64,
    /// The length of the batch at this position, if it is whole but not in its place.
    whole: Option<u64>,
}

impl<'f> Batches<'f> {
    /// Scans the part that `scan` covers. `next_offset` is the offset of the first batch; if `follows` is
    /// false, it is only a lower bound.
    pub(crate) fn new(
        scan: Scan<'f>,
        range: Range,
        knows: Option<BatchCheck<'f>>,
        next_offset: Offset,
        follows: bool,
    ) -> Self {
        Batches { scan, range, knows, next_offset, follows, damage: None, told: None }
    }

    /// Accepts no batches with offsets of the next segment.
    pub(crate) fn below(mut self, next_base: Option<Offset>) -> Self {
        self.range.next_base = next_base;
        self
    }

    /// See [`Scan::reading_ahead`].
    pub(crate) fn reading_ahead(self) -> Self {
        Batches { scan: self.scan.reading_ahead(), ..self }
    }

    pub(crate) fn position(&self) -> u64 {
        self.scan.position()
    }

    /// Returns the offset that the next batch must have, or `None` if there is damage before it.
    pub(crate) fn expected(&self) -> Option<Offset> {
        if self.follows && self.damage.is_none() { Some(self.next_offset) } else { None }
    }

    /// Returns the bytes of the batch that was found last.
    pub(crate) fn batch(&mut self, position: u64, header: &BatchHeader) -> Result<&[u8]> {
        self.scan.batch(position, header)
    }

    /// Returns the next batch or the next damage. Checksums are verified.
    pub(crate) fn next(&mut self) -> Result<Found> {
        self.resume()?;
        let (position, why, whole) = match self.scan.next(true)? {
            Step::End => return Ok(Found::End),
            Step::Bad { position, why } => (position, why, None),
            Step::Batch { position, header } => match self.place(position, &header)? {
                Ok(()) => {
                    self.next_offset = header.next_offset();
                    self.follows = true;
                    return Ok(Found::Batch { position, header });
                }
                Err(why) => (position, why, Some(header.size() as u64)),
            },
        };
        self.scan.move_to(position);
        self.damage = Some(Damage { position, whole });
        Ok(Found::Damage { position, why })
    }

    /// Skips the damage that was found last. Returns `false` if no batch in its place follows.
    pub(crate) fn resume(&mut self) -> Result<bool> {
        if let Some(damage) = self.damage.take()
            && !self.pass(damage)?
        {
            self.scan.end_here();
            return Ok(false);
        }
        Ok(true)
    }

    /// Skips damage and moves to the next batch in its place. Returns `false` if there is none.
    fn pass(&mut self, damage: Damage) -> Result<bool> {
        self.told = self.told_by(damage.position)?;
        self.follows = false;
        if let Some((position, next_offset)) = self.told {
            // Often only records are damaged, and the header still leads to the next batch. This is tried
            // first, because the records may contain bytes that look like batches.
            if self.range.end == Some(next_offset) && self.scan.ends_at(position)? {
                return Ok(false);
            }
            if self.is_in_place(position)? {
                let next = self.skipped_by_length(damage.position, position, next_offset)?;
                self.scan.move_to(next.unwrap_or(position));
                return Ok(true);
            }
        }
        let (mut from, offsets) = match damage.whole {
            Some(len) => (damage.position + len, self.scan.offsets()),
            None => (damage.position + 1, self.scan.offsets_behind(damage.position)?),
        };
        while let Some(position) = self.scan.seek(from, &offsets)? {
            match self.try_at(position)? {
                Some((_, true)) => return Ok(true),
                // Everything inside this batch is part of the damage.
                Some((len, false)) => from = position + len,
                None => from = position + 1,
            }
        }
        Ok(false)
    }

    /// Searches between the positions `damage` and `told` for an intact batch with the base offset `next_offset`, and
    /// returns its position. Such a batch exists if the length field at `damage` is too large.
    fn skipped_by_length(&mut self, damage: u64, told: u64, next_offset: Offset) -> Result<Option<u64>> {
        if self.scan.base_at(told)? == Some(next_offset) {
            return Ok(None);
        }
        let offsets = self.scan.offsets();
        let Some(first) = self.scan.seek(damage + 1, &offsets)? else { return Ok(None) };
        let is_next =
            first < told && self.scan.base_at(first)? == Some(next_offset) && self.is_in_place(first)?;
        Ok(if is_next { Some(first) } else { None })
    }

    fn is_in_place(&mut self, position: u64) -> Result<bool> {
        Ok(self.try_at(position)?.is_some_and(|(_, in_place)| in_place))
    }

    /// Moves to `position` and checks the batch there. Returns its length and whether it is in its place, or
    /// `None` if there is no whole batch.
    fn try_at(&mut self, position: u64) -> Result<Option<(u64, bool)>> {
        self.scan.move_to(position);
        let found = match self.scan.next(true)? {
            Step::Batch { header, .. } => {
                Some((header.size() as u64, self.place(position, &header)?.is_ok()))
            }
            Step::End | Step::Bad { .. } => None,
        };
        self.scan.move_to(position);
        Ok(found)
    }

    /// Returns what a damaged header says about the next batch, if its own offset is known.
    fn told_by(&mut self, damage: u64) -> Result<Option<(u64, Offset)>> {
        if !self.follows || !self.range.contiguous {
            return Ok(None);
        }
        let header = self.scan.header_at(damage)?;
        Ok(header.map(|header| {
            let count = Offset::from(header.last_offset_delta) + 1;
            (damage + header.size() as u64, self.next_offset.saturating_add(count))
        }))
    }

    /// Checks the fields of a whole batch that its checksum does not cover.
    fn place(&mut self, position: u64, header: &BatchHeader) -> Result<Result<(), Invalid>> {
        if let Some(knows) = &self.knows
            && !knows(position, self.scan.batch(position, header)?)
        {
            return Ok(Err(NOT_KNOWN));
        }
        let wrong = |why| Ok(Err(Invalid::Field { name: "base offset", why }));
        if header.base_offset < self.next_offset {
            return wrong("it is smaller than that of the previous batch");
        }
        if self.range.contiguous && self.follows && header.base_offset != self.next_offset {
            return wrong("it does not follow the previous batch");
        }
        if header.last_offset() - self.range.base > Offset::from(i32::MAX) {
            return wrong("it is too far from the first offset of its segment");
        }
        if self.range.next_base.is_some_and(|next| header.last_offset() >= next) {
            return wrong("it belongs to the next segment");
        }
        if self.knows.is_none() && !self.is_confirmed(position, header)? {
            return wrong("it does not match the batches and index entries around it");
        }
        Ok(Ok(()))
    }

    /// Returns true if something near a batch confirms its base offset.
    fn is_confirmed(&mut self, position: u64, header: &BatchHeader) -> Result<bool> {
        let behind = position + header.size() as u64;
        let next = header.next_offset();
        if !self.range.contiguous {
            // Offsets may have gaps, but the next whole batch never has a lower offset.
            let goes_back =
                self.scan.base_at(behind)?.is_some_and(|base| (self.next_offset..next).contains(&base));
            return Ok(!(goes_back && self.is_whole(behind)?));
        }
        Ok(self.follows
            || self.told == Some((position, header.base_offset))
            || self.scan.base_at(behind)? == Some(next)
            || (self.range.end == Some(next) && self.scan.ends_at(behind)?))
    }

    /// Returns true if a whole batch begins at `position`. The scan does not move.
    fn is_whole(&mut self, position: u64) -> Result<bool> {
        let back = self.scan.position();
        self.scan.move_to(position);
        let is_whole = matches!(self.scan.next(true)?, Step::Batch { .. });
        self.scan.move_to(back);
        Ok(is_whole)
    }
}

/// Why a batch is rejected that is not the one that was written at this position.
pub(super) const NOT_KNOWN: Invalid =
    Invalid::Field { name: "header", why: "it differs from the segment's checksum file" };
