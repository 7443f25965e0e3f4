//! Determines where a log starts, from three small files.
//!
//! Two of them are Kafka's and have no checksum: the store's offset file of log starts, and the partition's
//! file of leader epochs, whose first entry begins at the log's start. The third one, `logstead-start`,
//! has a checksum. It is written when the start is inside a segment, where nothing else proves that the earlier records
//! were deleted. It is also written when the last deleted offsets had no records. Then it has the first of these too:
//! ```text
//! logstead-start 1
//! 33
//! 31
//! crc32 0a1b2c3d
//! ```
//! The start moves in `logstead-start` first, then in the leader epochs, then in the store's offset file. Only
//! then are files removed.
//!
//! Invariants:
//! - Records below the offset in `logstead-start` are never available again.
//! - A single wrong number in one of Kafka's files neither hides nor removes a record.
//! - If only one of Kafka's files says that more was deleted, the records stay available and the file is
//!   reported.

use std::ops::Range;
use std::path::Path;
use std::str::Lines;

use crate::error::{Result, unless_lost};
use crate::log::offset_files::{LEADER_EPOCHS, LOG_STARTS, epochs_text};
use crate::log::recovery::classify::RecoveryEvent;
use crate::log::recovery::open::Opening;
use crate::segment::{Segment, name};
use crate::storage::{Storage, TextFile, remove_if_exists, replace};
use crate::sync::Arc;
use crate::types::Offset;

/// The file with a start inside a segment, in a partition's directory.
pub(crate) const FILE_NAME: &str = "logstead-start";

const FILE: TextFile = TextFile(FILE_NAME);

/// Reads [`FILE_NAME`]. Returns `None` if it does not exist.
pub(crate) fn read_start(storage: &dyn Storage, dir: &Path) -> Result<Option<Offset>> {
    Ok(read(storage, dir)?.map(|without_records| without_records.end))
}

/// Returns the first of the offsets directly before `start` that are known to have had no records, or `start`. A file
/// that is lost or damaged knows none.
pub(crate) fn read_records_end(storage: &dyn Storage, dir: &Path, start: Offset) -> Result<Offset> {
    if start == 0 {
        return Ok(start);
    }
    Ok(records_end_before(start, unless_lost(read(storage, dir))?.flatten()))
}

/// Like [`read_records_end`], for the content of the file.
pub(crate) fn records_end_in(content: &[u8], start: Offset) -> Offset {
    records_end_before(start, FILE.parse(content, parse).ok())
}

fn records_end_before(start: Offset, without_records: Option<Range<Offset>>) -> Offset {
    without_records.filter(|known| known.end >= start).map_or(start, |known| known.start.min(start))
}

fn read(storage: &dyn Storage, dir: &Path) -> Result<Option<Range<Offset>>> {
    FILE.read(storage, dir, parse)
}

fn parse(mut lines: Lines<'_>) -> Option<Range<Offset>> {
    let mut offset = || lines.next()?.parse().ok().filter(|offset| *offset >= 0);
    let start = offset()?;
    Some(offset().unwrap_or(start)..start)
}

fn text(Range { start, end }: Range<Offset>) -> String {
    if start < end { format!("{end}\n{start}\n") } else { format!("{end}\n") }
}

/// Writes [`FILE_NAME`], durably. The log starts at the end of `without_records`.
pub(in crate::log) fn write_start(
    storage: &dyn Storage,
    dir: &Path,
    without_records: Range<Offset>,
) -> Result<()> {
    FILE.write(storage, dir, &text(without_records))
}

/// The content of [`FILE_NAME`] for a log that starts at the end of `without_records`.
pub(crate) fn start_file(without_records: Range<Offset>) -> Vec<u8> {
    FILE.encode(&text(without_records))
}

/// The log's start according to each of the files.
pub(super) struct StartSources<'t> {
    /// In [`FILE_NAME`].
    pub(super) own: Option<Offset>,
    /// In the store's offset file of log starts.
    pub(super) offset_file: Option<Offset>,
    /// The partition's leader epochs.
    pub(super) epochs: Option<&'t [(i32, Offset)]>,
}

impl StartSources<'_> {
    /// Returns the start that is confirmed, or `None` if nothing is known to be deleted. `bases` are the
    /// bases of the segments, in increasing order.
    pub(super) fn start(&self, bases: &[Offset]) -> Option<Offset> {
        confirmed(self.offset_file, self.epochs, bases.iter().copied()).max(self.own)
    }

    /// Returns the name of one of Kafka's two files if it claims a later log start than the files confirm together, and
    /// the reason to report it. The claim may be right, because the other files may be damaged, or older than the
    /// deletion. `bases` are the bases of the segments.
    pub(super) fn unconfirmed(&self, bases: &[Offset]) -> Option<(&'static str, String)> {
        let start = self.start(bases).unwrap_or(0);
        let files = [(LEADER_EPOCHS, first_of(self.epochs)), (LOG_STARTS, self.offset_file)];
        let (file, claimed) = files.into_iter().find_map(|(file, claimed)| {
            // Look for a claim beyond the confirmed start. A claim at a segment's base is not reported, because it was
            // left by a deletion that a crash has interrupted.
            let claimed = claimed.filter(|claimed| *claimed > start && !bases.contains(claimed))?;
            Some((file, claimed))
        })?;
        let why = format!(
            "only this file says that the log starts at {claimed}, so it is ignored and the log starts at {start}; \
             if the records before {claimed} were deleted, delete them again, otherwise delete this file"
        );
        // Report the file only if there is no `logstead-start` (`self.own`). That file has a checksum, so it settles
        // where the log starts, and the user has nothing to decide.
        self.own.is_none().then_some((file, why))
    }

    /// Returns a file that names another start, and the reason to report it. After a clean shutdown there should be
    /// none.
    pub(super) fn difference(&self, bases: &[Offset]) -> Option<(&'static str, String)> {
        let start = self.start(bases).unwrap_or(0).max(bases.first().copied().unwrap_or(0));
        let files = [(LEADER_EPOCHS, first_of(self.epochs)), (LOG_STARTS, self.offset_file)];
        let (file, claimed) = files
            .into_iter()
            .find_map(|(file, claimed)| Some((file, claimed.filter(|claimed| *claimed != start)?)))?;
        Some((file, format!("it says that the log starts at {claimed}, but the log starts at {start}")))
    }
}

impl Opening<'_> {
    /// Returns the bases and lengths of the segments, without those that an interrupted deletion has left below the log
    /// start. A writable store removes the files of those segments.
    pub(in crate::log) fn without_deleted(&mut self) -> Result<Vec<(Offset, u64)>> {
        // Report each file that alone claims that more records were deleted. It may be right, so the user must decide.
        for wrong in self.marks.wrong.iter().filter(|wrong| wrong.needs_decision) {
            self.events.push(RecoveryEvent::Rot {
                file: wrong.file.clone(),
                position: 0,
                why: wrong.why.clone(),
            });
        }
        let mut deleted = self.marks.logs.clone();
        let remaining = deleted.split_off(self.marks.deleted_logs());
        if !self.env.is_read_only() && !deleted.is_empty() {
            self.snapshots.retain(|offset| deleted.iter().all(|(base, _)| base != offset));
            let storage = &self.env.storage;
            for file in
                deleted.iter().flat_map(|(base, _)| name::files_of(*base)).map(|name| self.dir.join(name))
            {
                if remove_if_exists(storage.as_ref(), &file)? {
                    self.events.push(RecoveryEvent::LeftoverRemoved { file });
                }
            }
            storage.sync_dir(&self.dir)?;
        }
        Ok(remaining)
    }

    /// Returns the first offset: that of the first segment, unless the log is known to start elsewhere.
    pub(in crate::log) fn log_start(&mut self, segments: &[Arc<Segment>]) -> Offset {
        let first = segments.first().map_or(0, |first| first.base());
        if let Some(lost) = self.marks.lost_before(first) {
            let why = format!("offsets {lost:?} before it are missing");
            self.events.push(RecoveryEvent::Rot {
                file: self.dir.join(name::log(lost.end)),
                position: 0,
                why,
            });
            return lost.start;
        }
        let stored_start = self.marks.own_start;
        // In a log that this crate has created, recovery has already cleared `hints.log_start` if it was after the
        // log's end, because Kafka's files may be wrong. `logstead-start` has a checksum, so it counts even after the
        // log's end: all remaining records were deleted then.
        let start = self.hints.log_start.max(stored_start).unwrap_or(0).max(first);
        if !self.env.is_read_only() {
            self.repair_starts(segments, stored_start, start);
        }
        start
    }

    /// Returns true if the leader epochs have an earlier start, because they could not be written.
    pub(in crate::log) fn has_epochs_before(&self, start: Offset) -> bool {
        let is_behind = first_of(self.marks.epochs.as_deref()).is_some_and(|first| first < start);
        is_behind && self.hints.is_created_here && !self.env.is_read_only()
    }

    /// Rewrites `logstead-start` and the leader epochs if they do not name `start`, so that the loss of one file does
    /// no harm. Errors are ignored: nothing depends on the repair yet, and the next open tries again.
    fn repair_starts(&mut self, segments: &[Arc<Segment>], stored_start: Option<Offset>, start: Offset) {
        let is_segment_base = |offset| segments.iter().any(|segment| segment.base() == offset);
        let storage = self.env.storage.as_ref();
        // Only a start inside a segment needs `logstead-start`.
        if !is_segment_base(start) && stored_start != Some(start) {
            let without_records = start..start;
            let _ = write_start(storage, &self.dir, without_records);
        }
        if !self.hints.is_created_here {
            return;
        }
        let epochs = match &self.marks.epochs {
            // Only the file of leader epochs claims a later start. It may be right, so it is left as it is until the
            // user decides.
            Some(epochs)
                if stored_start.is_none()
                    && first_of(Some(epochs))
                        .is_some_and(|first| first > start && !is_segment_base(first)) =>
            {
                return;
            }
            // The file has a single epoch, which differs from `seen_epoch`, the highest epoch of the batches that
            // recovery has read. Prefer the epoch of the batches, if they all have the same.
            Some(epochs)
                if epochs.len() == 1 && epochs.iter().all(|(epoch, _)| *epoch != self.seen_epoch) =>
            {
                let epoch =
                    self.only_epoch(segments, start).or_else(|| epochs.first().map(|(epoch, _)| *epoch));
                epoch.map(|epoch| (epoch, start)).into_iter().collect()
            }
            Some(epochs) => epochs_from(epochs, start),
            // Without a file, the epoch is known only if the log is empty, or if all batches have the same one.
            None if segments.iter().all(|segment| segment.written() == 0) => vec![(self.seen_epoch, start)],
            None => self.only_epoch(segments, start).map(|epoch| (epoch, start)).into_iter().collect(),
        };
        // The first epoch must begin at the log start.
        let begins_later = epochs.first().is_some_and(|(_, begin)| *begin > start);
        let epochs: Vec<_> = match epochs.split_first() {
            Some(((epoch, _), rest)) if begins_later => [&[(*epoch, start)], rest].concat(),
            _ => epochs,
        };
        if !epochs.is_empty()
            && self.marks.epochs.as_ref() != Some(&epochs)
            && replace(storage, &self.dir.join(LEADER_EPOCHS), epochs_text(&epochs).as_bytes()).is_ok()
        {
            self.marks.epochs = Some(epochs);
        }
    }

    /// Returns the leader epoch that all batches from the offset `start` on have. Returns `None` if there are several
    /// epochs or no batches, or if damage hides them.
    fn only_epoch(&self, segments: &[Arc<Segment>], start: Offset) -> Option<i32> {
        let epoch_of = |segment: &Arc<Segment>| {
            let first = segment.find(segment.base().max(start)).ok()??;
            Some(first.header.leader_epoch)
        };
        // Epochs never decrease, so if the first and the last are the same, all are. `epoch_of` reads only the first
        // batch of a segment. Later batches count through `seen_epoch`, the highest epoch of the batches that recovery
        // has read.
        let first = segments.iter().find_map(epoch_of)?;
        let last = segments.iter().rev().find_map(epoch_of)?.max(self.seen_epoch);
        (first == last).then_some(first)
    }
}

pub(in crate::log) fn first_of(epochs: Option<&[(i32, Offset)]>) -> Option<Offset> {
    epochs.and_then(|epochs| epochs.first()).map(|(_, start)| *start)
}

/// Returns the log start that Kafka's two files prove, in a log that this crate has created, or `None` if nothing is
/// known to be deleted. `checkpointed` is the start in `log-start-offset-checkpoint`. `epochs` are the entries of
/// `leader-epoch-checkpoint`, whose first one begins at the start. `bases` are the bases of the segments in increasing
/// order.
///
/// A deletion writes the leader epochs first, and the offset file of log starts after them. So if the two files differ,
/// only the lower start is confirmed by both.
fn confirmed(
    checkpointed: Option<Offset>,
    epochs: Option<&[(i32, Offset)]>,
    mut bases: impl Iterator<Item = Offset>,
) -> Option<Offset> {
    let first_base = bases.next();
    let epoch_start = first_of(epochs);
    if first_base.is_some() && (checkpointed == first_base || epoch_start == first_base) {
        // Everything before the first segment is already gone.
        return first_base;
    }
    match (checkpointed, epoch_start) {
        (Some(checkpointed), Some(epoch_start)) => Some(checkpointed.min(epoch_start)),
        // Without the epochs to confirm it, the offset file counts only if it names the base of a segment.
        (Some(checkpointed), None) => bases.find(|base| *base == checkpointed),
        (None, _) => None,
    }
}

/// Returns how many segments are completely below a start. `bases` must increase.
pub(in crate::log) fn below(start: Offset, bases: impl Iterator<Item = Offset>) -> usize {
    bases.take_while(|base| *base <= start).count().saturating_sub(1)
}

/// Cuts the epochs before `start`, like Kafka's `LeaderEpochFileCache.truncateFromStart`.
pub(crate) fn epochs_from(epochs: &[(i32, Offset)], start: Offset) -> Vec<(i32, Offset)> {
    let gone = epochs.partition_point(|(_, begin)| *begin <= start);
    let (gone, rest) = epochs.split_at_checked(gone).unwrap_or_default();
    gone.last().map(|(epoch, _)| (*epoch, start)).into_iter().chain(rest.iter().copied()).collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_start_is_confirmed_by_the_epochs_or_by_a_segment() {
        let bases = || [0, 10, 20].into_iter();
        assert_eq!(confirmed(None, Some(&[(0, 7)]), bases()), None);
        assert_eq!(confirmed(None, Some(&[(0, 10)]), bases()), None);
        assert_eq!(confirmed(Some(12), Some(&[(0, 12)]), bases()), Some(12));
        // The leader epochs change first, so they may be ahead.
        assert_eq!(confirmed(Some(12), Some(&[(0, 15)]), bases()), Some(12));
        // An offset file that is ahead of the epochs is wrong.
        assert_eq!(confirmed(Some(10), Some(&[(0, 5)]), bases()), Some(5));
        assert_eq!(confirmed(Some(10), Some(&[(0, 0)]), bases()), Some(0));
        assert_eq!(confirmed(Some(10), None, bases()), Some(10));
        assert_eq!(confirmed(Some(92), Some(&[(0, 12)]), bases()), Some(12));
        assert_eq!(confirmed(Some(92), None, bases()), None);
        // Nothing comes before the first segment, so a file that names its base is right.
        for (checkpointed, epochs) in [(Some(5), 1), (Some(1), 5), (None, 5), (Some(7), 5), (Some(5), 7)] {
            assert_eq!(confirmed(checkpointed, Some(&[(0, epochs)]), [5, 9].into_iter()), Some(5));
        }
    }

    #[test]
    fn no_single_wrong_file_brings_deleted_records_back_or_hides_others() {
        let (bases, right) = ([0, 20, 40], 33);
        for wrong in [None, Some(0), Some(3), Some(20), Some(34), Some(40), Some(99)] {
            let epochs = wrong.map(|wrong| vec![(0, wrong)]);
            let of_epochs =
                StartSources { own: Some(right), offset_file: Some(right), epochs: epochs.as_deref() };
            let of_starts =
                StartSources { own: Some(right), offset_file: wrong, epochs: Some(&[(0, right)]) };
            assert_eq!([of_epochs.start(&bases), of_starts.start(&bases)], [Some(right); 2], "{wrong:?}");
            assert!(of_epochs.unconfirmed(&bases).is_none() && of_starts.unconfirmed(&bases).is_none());
        }
        let own_lost = StartSources { own: None, offset_file: Some(right), epochs: Some(&[(0, right)]) };
        assert_eq!((own_lost.start(&bases), own_lost.unconfirmed(&bases)), (Some(right), None));
    }

    #[test]
    fn a_start_that_only_one_file_contains_is_reported() {
        let bases = [0, 20];
        let epochs = StartSources { own: None, offset_file: None, epochs: Some(&[(0, 7)]) };
        assert_eq!((epochs.start(&bases), epochs.unconfirmed(&bases).unwrap().0), (None, LEADER_EPOCHS));
        let starts = StartSources { own: None, offset_file: Some(7), epochs: Some(&[(0, 0)]) };
        assert_eq!((starts.start(&bases), starts.unconfirmed(&bases).unwrap().0), (Some(0), LOG_STARTS));
        // A crash came after only one of the files was written.
        assert_eq!(
            StartSources { own: None, offset_file: None, epochs: Some(&[(0, 20)]) }.unconfirmed(&bases),
            None
        );
    }

    #[test]
    fn a_segment_is_below_a_start_when_the_next_one_begins_at_or_below_it() {
        let count = |start| below(start, [5, 10, 20].into_iter());
        assert_eq!([0, 5, 9, 10, 19, 20, 99].map(count), [0, 0, 0, 1, 1, 2, 2]);
        assert_eq!(below(7, std::iter::empty()), 0);
    }

    #[test]
    fn epochs_are_cut_at_the_start_as_in_kafka() {
        let epochs = [(2, 6), (4, 9), (7, 20)];
        assert_eq!(epochs_from(&epochs, 5), epochs);
        assert_eq!(epochs_from(&epochs, 6), epochs);
        assert_eq!(epochs_from(&epochs, 8), [(2, 8), (4, 9), (7, 20)]);
        assert_eq!(epochs_from(&epochs, 9), [(4, 9), (7, 20)]);
        assert_eq!(epochs_from(&epochs, 99), [(7, 99)]);
        assert_eq!(epochs_from(&[], 3), []);
    }
}
