//! Decides what a partition's copy lacks, and checks these bytes before anything in the copy is changed.

use std::path::Path;

use super::Names;
use crate::error::Result;
use crate::log::LogSnapshot;
use crate::segment::name::{self, SegmentFile};
use crate::segment::{IndexBytes, Segment};
use crate::sorted::sort_by_key;
use crate::storage::{Entry, Open, Storage};
use crate::store::checkpoint::marker::Tail;
use crate::sync::Arc;
use crate::types::Offset;

/// How many bytes at the end of a copied segment are compared with the source before it is extended.
const COMPARED_BYTES: u64 = 4_096;

/// How much memory the indexes may have that the check makes on its way. Others are made again when they are written.
const INDEX_BYTES_MAX: usize = 64 << 20;

/// The way in which a segment gets into the copy.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Step {
    Keep,
    /// The copy has the `.log`, but its indexes may be missing or incomplete.
    Index,
    /// The segment is added, or replaces a shorter one.
    Put,
    /// It is a compacted one, and replaces those that it was made of.
    Exchange,
}

/// A segment, as far as it belongs to the copy.
pub(super) struct SegmentPart<'m> {
    pub(super) segment: &'m Segment,
    pub(super) len: u64,
    /// The first offset after it.
    pub(super) end: Offset,
    /// Whether its file is closed and still has its name, so that it can be shared.
    pub(super) can_link: bool,
    /// How many of its bytes the copy has in a file that can be extended.
    pub(super) copied: Option<u64>,
    pub(super) step: Step,
    pub(super) index: Option<IndexBytes>,
    /// Whether the bytes that the copy lacks contain markers of transactions.
    pub(super) has_markers: bool,
}

pub(super) struct Plan<'m> {
    pub(super) pieces: Vec<SegmentPart<'m>>,
    /// Damage that is copied, because no sound copy is lost by that.
    pub(super) damage: Option<String>,
}

/// The two directories of a partition.
pub(super) struct DirectoryPair<'s> {
    pub(super) here: &'s Names,
    pub(super) storage: &'s dyn Storage,
    pub(super) to: &'s Path,
    pub(super) there: &'s Names,
    /// The partition's entry in the marker of the previous checkpoint.
    pub(super) known: Option<Tail>,
    /// The copy may have got damage from the source, so the segments that it has are checked too.
    pub(super) rechecks: bool,
}

impl DirectoryPair<'_> {
    /// Returns [`ErrorKind::Damaged`](crate::ErrorKind::Damaged) if a sound copy would get damage, or lose records.
    pub(super) fn plan<'m>(&self, snapshot: &'m LogSnapshot) -> Result<Plan<'m>> {
        let logs = self.logs();
        let refuse =
            |why| snapshot.damaged(format!("{why}, so the checkpoint keeps its previous copy of it"));
        if let Some(why) = self.why_behind(snapshot, &logs)? {
            return Err(refuse(why));
        }
        let mut plan = Plan { pieces: Vec::new(), damage: None };
        let mut room = INDEX_BYTES_MAX;
        let first = snapshot.sealed.first().unwrap_or(&snapshot.last).base();
        if (logs.is_empty() || self.rechecks) && snapshot.log_start < first {
            plan.damage = Some(format!("the offsets {}..{first} are missing", snapshot.log_start));
        }
        let ends = snapshot.sealed.iter().chain([&snapshot.last]).skip(1).map(|next| next.base());
        for (segment, end) in snapshot.sealed.iter().zip(ends).chain([(&snapshot.last, snapshot.end)]) {
            let mut piece = self.piece(snapshot, segment, end, &logs)?;
            if self.rechecks && self.there.contains_key(&name::log(segment.base())) {
                let damage = segment.check(0..piece.len, end)?.damage;
                if damage.is_none() && piece.step != Step::Exchange && self.is_damaged(segment)? {
                    let is_put = segment.is_contiguous() || Arc::ptr_eq(segment, &snapshot.last);
                    piece.step = if is_put { Step::Put } else { Step::Exchange };
                    piece.copied = None;
                }
                plan.damage = plan.damage.or(damage);
            }
            if matches!(piece.step, Step::Put | Step::Exchange) {
                // A link replaces all bytes of the copy.
                let from = if piece.can_link { 0 } else { piece.copied.unwrap_or(0) };
                let checked = segment.check(from..piece.len, end)?;
                piece.has_markers = checked.has_markers;
                match checked.damage {
                    Some(why) if !logs.is_empty() && !self.is_damaged(segment)? => return Err(refuse(why)),
                    damage => plan.damage = plan.damage.or(damage),
                }
                let left = room.checked_sub(checked.index.offsets.len() + checked.index.times.len());
                if let (0, Some(left)) = (from, left) {
                    piece.index = Some(checked.index);
                    room = left;
                }
            }
            plan.pieces.push(piece);
        }
        Ok(plan)
    }

    /// Returns [`ErrorKind::Damaged`](crate::ErrorKind::Damaged) if the source lacks records of the copy.
    pub(super) fn check_continues(&self, snapshot: &LogSnapshot) -> Result<()> {
        match self.why_behind(snapshot, &self.logs())? {
            Some(why) => Err(snapshot.damaged(why)),
            None => Ok(()),
        }
    }

    fn logs(&self) -> Vec<(Offset, &Entry)> {
        let mut logs: Vec<(Offset, &Entry)> = Vec::new();
        for entry in self.there.values() {
            if let Some(SegmentFile::Log(base)) = SegmentFile::parse(&entry.name) {
                logs.push((base, entry));
            }
        }
        sort_by_key(&mut logs, |(base, _)| *base);
        logs
    }

    /// Says so if the source lacks records of the copy, or has others in their place, as after a rollback.
    fn why_behind(&self, snapshot: &LogSnapshot, logs: &[(Offset, &Entry)]) -> Result<Option<String>> {
        if let Some(base) = self.first_lost(snapshot, logs) {
            return Ok(Some(format!("it lacks records that the checkpoint has in {}", name::log(base))));
        }
        let Some((base, known)) = self.known else { return Ok(None) };
        let all = || snapshot.sealed.iter().chain([&snapshot.last]);
        let ends = all().skip(1).map(|next| next.base()).chain([snapshot.end]);
        let same = all().zip(ends).find(|(segment, _)| segment.base() == base && segment.is_contiguous());
        let is_there = self.there.get(&name::log(base)).is_some_and(|there| there.len >= known);
        if !is_there {
            return Ok(None);
        }
        let Some((segment, end)) = same else { return Ok(None) };
        let len = if Arc::ptr_eq(segment, &snapshot.last) { snapshot.position } else { segment.written() };
        // If one of the two is damaged, that explains the difference.
        let is_other = !self.ends_alike(segment, known)?
            && !self.is_damaged(segment)?
            && segment.check(0..len, end)?.damage.is_none();
        if !is_other {
            return Ok(None);
        }
        Ok(Some(format!("it has other records than the checkpoint has in {}", name::log(base))))
    }

    /// Returns true if the copy and the source have the same bytes just before a position.
    fn ends_alike(&self, segment: &Segment, position: u64) -> Result<bool> {
        let copy = self.storage.open(&self.to.join(name::log(segment.base())), Open::Read)?;
        let from = position.saturating_sub(COMPARED_BYTES);
        let mut ours = vec![0; (position - from) as usize];
        let mut theirs = vec![0; (position - from) as usize];
        let read = segment.file(Open::Read)?.read_at(&mut theirs, from)?;
        Ok(copy.read_at(&mut ours, from)? == read && ours == theirs)
    }

    /// Returns the first segment of the copy with records that the source has neither kept, deleted nor compacted.
    fn first_lost(&self, snapshot: &LogSnapshot, logs: &[(Offset, &Entry)]) -> Option<Offset> {
        let last = snapshot.last.base();
        let is_lost = |base: Offset| {
            let after = snapshot.sealed.partition_point(|segment| segment.base() <= base);
            match after.checked_sub(1).and_then(|at| snapshot.sealed.get(at)) {
                _ if base > last => true,
                _ if base == last => self.known.is_some_and(|known| known > (last, snapshot.position)),
                Some(covering) => covering.base() < base && covering.is_contiguous(),
                None => snapshot.log_start < snapshot.sealed.first().unwrap_or(&snapshot.last).base(),
            }
        };
        logs.iter().find(|(base, entry)| entry.len > 0 && is_lost(*base)).map(|(base, _)| *base)
    }

    fn piece<'m>(
        &self,
        snapshot: &LogSnapshot,
        segment: &'m Arc<Segment>,
        end: Offset,
        logs: &[(Offset, &Entry)],
    ) -> Result<SegmentPart<'m>> {
        let base = segment.base();
        let is_last = Arc::ptr_eq(segment, &snapshot.last);
        let here = match self.here.get(&name::log(base)) {
            Some(here) if snapshot.has_name(segment) => Some(here),
            _ => None,
        };
        let len = if is_last { snapshot.position } else { segment.written() };
        let there = self.there.get(&name::log(base)).filter(|there| there.len == len);
        let has_indexes = [name::offset_index(base), name::time_index(base)]
            .iter()
            .all(|name| self.there.contains_key(name));
        // The last segment of a copy is written in place, so it never counts as complete.
        let was_last =
            self.known.is_some_and(|known| known.0 == base) || logs.last().is_some_and(|last| last.0 == base);
        let is_finished = has_indexes && !was_last;
        let is_shared = there.zip(here).is_some_and(|(there, here)| there.file == here.file);
        let below = |offset| logs.partition_point(|(other, _)| *other < offset);
        let covered = below(end) - below(base);
        // A copy is written after its source. Another file of the same time was shared before the store replaced it.
        let is_newer = |there: &Entry| here.is_none_or(|here| there.modified_ms > here.modified_ms);
        let step = if is_last {
            let is_own = there.is_some_and(|there| there.links == 1);
            if self.known == Some((base, len)) && is_own && has_indexes { Step::Keep } else { Step::Put }
        } else if is_shared && covered == 1 {
            if is_finished { Step::Keep } else { Step::Index }
        } else if !segment.is_contiguous() && covered > 0 {
            let is_same = covered == 1 && there.is_some_and(is_newer) && self.has_digest_of(segment)?;
            if is_same { Step::Keep } else { Step::Exchange }
        } else if is_finished && there.is_some_and(is_newer) {
            Step::Keep
        } else {
            Step::Put
        };
        let copied = if step == Step::Put { self.copied(segment, len)? } else { None };
        let can_link = !is_last && here.is_some_and(|here| here.len == len);
        Ok(SegmentPart { segment, len, end, can_link, copied, step, index: None, has_markers: false })
    }

    fn has_digest_of(&self, segment: &Segment) -> Result<bool> {
        let Some(digest) = segment.digest_bytes()? else { return Ok(false) };
        has_content(self.storage, &self.to.join(name::digest(segment.base())), digest)
    }

    /// Returns how many of the `len` bytes of a segment the previous checkpoint has copied, if its file is as expected.
    fn copied(&self, segment: &Segment, len: u64) -> Result<Option<u64>> {
        let log = name::log(segment.base());
        let Some((_, known)) = self.known.filter(|(base, known)| *base == segment.base() && *known < len)
        else {
            return Ok(None);
        };
        if !self.there.get(&log).is_some_and(|there| there.len >= known && there.links == 1) {
            return Ok(None);
        }
        Ok(if self.ends_alike(segment, known)? { Some(known) } else { None })
    }

    /// Returns true if the copy has this segment, and it is damaged there.
    fn is_damaged(&self, segment: &Segment) -> Result<bool> {
        let Some(there) = self.there.get(&name::log(segment.base())) else { return Ok(false) };
        let len =
            self.known.filter(|(base, _)| *base == segment.base()).map_or(there.len, |(_, known)| known);
        segment.is_damaged_in(self.storage.open(&self.to.join(&there.name), Open::Read)?.as_ref(), len)
    }
}

/// Returns true if a file of any size exists and has exactly this content.
pub(super) fn has_content(storage: &dyn Storage, path: &Path, bytes: &[u8]) -> Result<bool> {
    let file = match storage.open(path, Open::Read) {
        Err(error) if error.is_not_found() => return Ok(false),
        file => file?,
    };
    let mut found = vec![0; bytes.len() + 1];
    let read = file.read_at(&mut found, 0)?;
    Ok(found.get(..read) == Some(bytes))
}
