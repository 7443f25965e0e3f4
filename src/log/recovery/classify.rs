//! What opening a partition has found and done, and the rule that distinguishes what a crash leaves from
//! damage to committed data (rot).
//!
//! An invalid byte in the synced part is damage. So is one that is followed by more valid batches than a crash can
//! leave unsynced. A `PageCache` topic has no such limit, so there the kind of damage decides. A power loss leaves
//! pages that were never written: they have zeros, or the file ends before them. The log then ends at the first gap,
//! whatever the time of the file, which a copy does not keep. Other wrong bytes before valid batches are damage, unless
//! the machine is known to have rebooted since: some file systems then expose the old content of a block.
//!
//! Bytes that cannot be read are never truncated, because `logstead-committed` can be behind the committed end. A
//! failed write can leave such bytes, so the thread whose sync fails truncates the log at its committed end
//! (`log/flush/group_commit.rs`).

use std::fmt;
use std::ops::Range;
use std::path::{Path, PathBuf};

use crate::base::error::Result;
use crate::base::limits::PAGE_BYTES;
use crate::base::types::Offset;
use crate::disk::{File, Open, Storage};
use crate::format::record::BatchHeader;
use crate::format::segment::{Scan, ScanStep, Segment, name};

/// Something that opening a partition has found or done. Nothing is discarded or moved without such an event.
#[derive(Clone, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub enum RecoveryEvent {
    /// The unsynced end of a segment was truncated, because a crash had left it incomplete.
    TailCut {
        /// The segment.
        file: PathBuf,
        /// Where the segment ends now.
        position: u64,
        /// How many bytes were truncated.
        bytes: u64,
        /// What was wrong where it was truncated.
        why: String,
        /// The file where the bytes were put, if they contained a whole batch.
        quarantine: Option<PathBuf>,
    },
    /// A segment was taken out of the log. Its records no longer follow the remaining ones after the log was truncated,
    /// or the log ended below the start that a broker's offset file gives it.
    SegmentSetAside {
        /// The segment.
        file: PathBuf,
        /// Its new name, or `None` if it was empty and was removed.
        quarantine: Option<PathBuf>,
    },
    /// Committed bytes are corrupt. Nothing was truncated, and reads report the corruption and continue after it.
    Rot {
        /// The segment.
        file: PathBuf,
        /// Where the corruption begins.
        position: u64,
        /// What is wrong there.
        why: String,
    },
    /// A file was removed that an interrupted operation had left.
    LeftoverRemoved {
        /// The file.
        file: PathBuf,
    },
    /// A compaction that a crash had interrupted was completed: its segment has replaced the old ones.
    SwapFinished {
        /// The segment.
        file: PathBuf,
    },
    /// A compaction that a crash had interrupted was reverted: the old segments remain.
    SwapUndone {
        /// The segment that it would have created.
        file: PathBuf,
        /// Why.
        why: String,
    },
    /// A group had committed an offset beyond the end of the log. It continues at the end.
    OffsetMovedBack {
        /// The group.
        group: String,
        /// The offset that it had committed.
        from: i64,
        /// The end of the log.
        to: i64,
    },
    /// A producer of a broker has started a transaction and never ended it. Readers of committed records
    /// ([`IsolationLevel::ReadCommitted`](crate::IsolationLevel::ReadCommitted)) stop before it until
    /// [`Store::abort_transaction`](crate::Store::abort_transaction) aborts it. Other readers are not affected.
    OpenTransaction {
        /// The producer's id.
        producer_id: i64,
        /// The offset of its first record.
        first_offset: i64,
    },
    /// The store was a checkpoint whose last refresh did not finish. Some partitions may have a transaction that
    /// others lack. This is reported for `__transaction_state`.
    RefreshUnfinished,
    /// The partition cannot be used.
    Damaged {
        /// Why.
        why: String,
    },
}

impl RecoveryEvent {
    /// Returns true unless the event is a mere cleanup, which loses no records. A segment that was set aside without a
    /// quarantine file was empty, so that is a cleanup too.
    pub(crate) fn is_loss(&self) -> bool {
        use RecoveryEvent::{LeftoverRemoved, SegmentSetAside, SwapFinished, SwapUndone};
        !matches!(
            self,
            LeftoverRemoved { .. }
                | SwapFinished { .. }
                | SwapUndone { .. }
                | SegmentSetAside { quarantine: None, .. }
        )
    }
}

impl fmt::Display for RecoveryEvent {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            RecoveryEvent::TailCut { file, position, bytes, why, quarantine } => {
                write!(f, "removed {bytes} bytes at byte {position} of {} ({why})", file.display())?;
                quarantine.iter().try_for_each(|to| write!(f, " and kept a copy in {}", to.display()))
            }
            RecoveryEvent::SegmentSetAside { file, quarantine: None } => {
                write!(f, "deleted the empty file {}", file.display())
            }
            RecoveryEvent::SegmentSetAside { file, quarantine: Some(to) } => {
                write!(f, "renamed {} to {}", file.display(), to.display())
            }
            RecoveryEvent::Rot { file, position, why } => {
                write!(
                    f,
                    "committed records are damaged at byte {position} of {} ({why}); nothing was removed",
                    file.display()
                )
            }
            RecoveryEvent::LeftoverRemoved { file } => {
                write!(f, "deleted the leftover file {}", file.display())
            }
            RecoveryEvent::SwapFinished { file } => {
                write!(f, "finished the interrupted compaction of {}", file.display())
            }
            RecoveryEvent::SwapUndone { file, why } => {
                write!(f, "undid the interrupted compaction of {} ({why})", file.display())
            }
            RecoveryEvent::OffsetMovedBack { group, from, to } => {
                write!(
                    f,
                    "group {group:?} had committed offset {from}, but the log ends at {to}, so the group \
                     continues there"
                )
            }
            RecoveryEvent::OpenTransaction { producer_id, first_offset } => {
                write!(
                    f,
                    "producer {producer_id} never ended its transaction that starts at offset {first_offset}; \
                     read_committed consumers stop before it until Store::abort_transaction(\"{producer_id}\") aborts it"
                )
            }
            RecoveryEvent::RefreshUnfinished => f.write_str(
                "the last refresh of this checkpoint did not finish, so a transaction can be here in part",
            ),
            RecoveryEvent::Damaged { why } => write!(f, "damaged: {why}"),
        }
    }
}

/// What opening one partition has found and done.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct PartitionReport {
    /// The topic.
    pub topic: String,
    /// The partition.
    pub partition: i32,
    /// The events, in the order in which they happened.
    pub events: Vec<RecoveryEvent>,
}

/// How to treat invalid bytes in a segment.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(in crate::log) enum Verdict {
    /// A crash has left them, and they were never committed.
    Residue,
    /// They were committed, or are followed by more whole batches than a crash can leave.
    Rot,
}

/// Decides whether invalid bytes are corruption of committed records (`Rot`) or were left by a crash (`Residue`). They
/// are corruption if `expected`, the offset that should be there, is below the synced end `proven`. They are also
/// corruption if valid batches reach further after them (`valid_after`, in bytes) than a crash can leave unsynced
/// (`window`, which is `None` without a limit).
pub(in crate::log) fn classify(
    expected: Offset,
    proven: Offset,
    valid_after: Option<u64>,
    window: Option<u64>,
) -> Verdict {
    let beyond_window = match (valid_after, window) {
        (Some(bytes), Some(window)) => bytes > window,
        _ => false,
    };
    if expected < proven || beyond_window { Verdict::Rot } else { Verdict::Residue }
}

/// Returns how many bytes of valid batches a crash can leave after the start of invalid bytes, or `None` if there is no
/// limit. The invalid bytes are at the start of `bad`, which reaches to the end of the segment, and a batch with the
/// offset `expected` should be there. `unsynced_window` is the limit on unsynced bytes of a `Disk` topic, and `None` in
/// a `PageCache` topic.
pub(in crate::log) fn crash_window(
    storage: &dyn Storage,
    unsynced_window: Option<u64>,
    file: &dyn File,
    bad: Range<u64>,
    expected: Offset,
) -> Result<Option<u64>> {
    if unsynced_window.is_some() {
        return Ok(unsynced_window);
    }
    // In a `PageCache` topic a power cut can lose any page. One may have happened if the machine has restarted since
    // the file was written, or if a page of the batch is missing.
    if storage.has_restarted_since(file.modified_ms()?) || lacks_page(file, bad, expected)? {
        return Ok(None);
    }
    // The death of a process loses nothing that the operating system already has, so only the last write can be
    // incomplete.
    Ok(Some(0))
}

/// Returns true if the batch at the start of `bad` looks like the result of a power loss: the file ends inside it at a
/// page boundary, or its part of some page is all zeros.
fn lacks_page(file: &dyn File, bad: Range<u64>, expected: Offset) -> Result<bool> {
    /// The base offset and the length, which does not count these bytes.
    const PREFIX_BYTES: usize = 12;
    // No bytes at all: the file ends where the batch should begin.
    if bad.is_empty() {
        return Ok(true);
    }
    let mut prefix = [0; PREFIX_BYTES];
    file.read_at(&mut prefix, bad.start)?;
    // Find where the batch ends. Its length field is trusted only if the base offset before it is right.
    let [.., length_0, length_1, length_2, length_3] = prefix;
    let length_field = u32::from_be_bytes([length_0, length_1, length_2, length_3]);
    let length = if prefix.starts_with(&expected.to_be_bytes()) { length_field } else { 0 };
    let claimed_end = bad.start + PREFIX_BYTES as u64 + u64::from(length);
    // The length field may be the damaged part, so the batch ends at the next valid one at the latest.
    let next_batch = Scan::new(file, bad.start, bad.end).resync()?;
    let batch_end = claimed_end.min(next_batch.unwrap_or(u64::MAX));
    if batch_end > bad.end && bad.end.is_multiple_of(PAGE_BYTES) {
        return Ok(true);
    }
    // Look for a page whose bytes are all zero, from the start of the batch on.
    let mut page = [0; PAGE_BYTES as usize];
    let mut position = bad.start;
    while position < batch_end.min(bad.end) {
        let page_end = (position + 1).next_multiple_of(PAGE_BYTES).min(bad.end);
        let (part, _) = page.split_at_mut((page_end - position) as usize);
        file.read_at(part, position)?;
        // The high bytes of the base offset are legitimately zero.
        let is_start_of_offset = position == bad.start && expected.to_be_bytes().starts_with(part);
        if !is_start_of_offset && part.iter().all(|byte| *byte == 0) {
            return Ok(true);
        }
        position = page_end;
    }
    Ok(false)
}

/// The whole batches after invalid bytes.
#[derive(Clone, Copy, Debug)]
pub(in crate::log) struct ValidBatches {
    /// Where the last of them ends.
    pub(in crate::log) end: u64,
    /// The offset after the last of them, according to its header.
    pub(in crate::log) next_offset: Offset,
}

/// Returns the distance in bytes from the start of `bad` to the end of the log's last valid batch, or `None` if no
/// valid batch follows. `bad` reaches from an invalid byte to the end of its segment, and `here` says where the last
/// valid batch in that range ends. `later` has the bases and lengths of the later segments, and `last_valid_in` finds
/// the last valid batch of one of them. The bytes after the last valid batch of a segment, such as preallocated zeros,
/// do not count.
pub(in crate::log) fn distance_to_last_valid(
    bad: Range<u64>,
    here: Option<ValidBatches>,
    later: &[(Offset, u64)],
    last_valid_in: impl Fn(Offset, u64) -> Result<Option<ValidBatches>>,
) -> Result<Option<u64>> {
    // Both count bytes from the start of `bad`, in the segments that were examined so far.
    let mut to_last_valid = here.map(|last| last.end.saturating_sub(bad.start));
    let mut to_end_of_data = to_last_valid.unwrap_or(bad.end - bad.start);
    for &(base, len) in later.iter().filter(|(_, len)| *len > 0) {
        match last_valid_in(base, len)? {
            Some(last) => {
                to_end_of_data += last.end;
                to_last_valid = Some(to_end_of_data);
            }
            None => to_end_of_data += len,
        }
    }
    Ok(to_last_valid)
}

/// Finds the last valid batch with offsets from `expected` on in `bad`, which begins with an invalid byte.
pub(in crate::log) fn last_valid_after(
    segment: &Segment,
    bad: Range<u64>,
    expected: Offset,
) -> Result<Option<ValidBatches>> {
    let file = segment.file(Open::Read)?;
    last_valid(segment.scan(file.as_ref(), bad.start, bad.end), segment.base(), expected)
}

/// Returns where the last whole batch ends that `scan` finds, skipping invalid bytes. A batch counts only if its
/// offsets are at least `expected` and fit into the segment with this base, because a crash can also leave copies of
/// older batches.
pub(in crate::log) fn last_valid(
    mut scan: Scan<'_>,
    base: Offset,
    expected: Offset,
) -> Result<Option<ValidBatches>> {
    let mut last_valid_batch = None;
    loop {
        match scan.next()? {
            ScanStep::Batch { header, .. } if can_belong_to(base, &header, expected) => {
                last_valid_batch =
                    Some(ValidBatches { end: scan.position(), next_offset: header.next_offset() });
            }
            ScanStep::Batch { .. } => {}
            ScanStep::End => return Ok(last_valid_batch),
            ScanStep::Bad { .. } if scan.resync()?.is_none() => return Ok(last_valid_batch),
            ScanStep::Bad { .. } => {}
        }
    }
}

/// Returns true if a batch can belong to the segment, after the batches below `expected`.
fn can_belong_to(base: Offset, header: &BatchHeader, expected: Offset) -> bool {
    header.base_offset >= expected && header.last_offset() - base <= Offset::from(i32::MAX)
}

/// Returns true if these bytes begin with the batch that has the base offset `expected`.
pub(in crate::log) fn is_whole(segment: &Segment, bytes: Range<u64>, expected: Offset) -> Result<bool> {
    let mut scan = segment.scan(segment.file(Open::Read)?.as_ref(), bytes.start, bytes.end);
    Ok(matches!(scan.next()?, ScanStep::Batch { header, .. } if header.base_offset == expected))
}

/// Copies the bytes from `position` to `len` of a segment to a quarantine file, durably, before they are truncated.
/// Returns its path.
pub(in crate::log) fn set_aside(
    storage: &dyn Storage,
    dir: &Path,
    segment: &Segment,
    position: u64,
    len: u64,
) -> Result<PathBuf> {
    const CHUNK_BYTES: u64 = 1 << 20;
    let quarantine_path = dir.join(name::quarantine(segment.base(), position));
    let copy = storage.open(&quarantine_path, Open::Truncate)?;
    let mut chunk = vec![0; usize::try_from(CHUNK_BYTES.min(len - position)).unwrap_or(0)];
    let mut read_position = position;
    while read_position < len {
        let read = segment.file(Open::Write)?.read_at(&mut chunk, read_position)?;
        let bytes =
            chunk.get(..read.min(usize::try_from(len - read_position).unwrap_or(read))).unwrap_or_default();
        if bytes.is_empty() {
            break;
        }
        copy.write_at(bytes, read_position - position)?;
        read_position += bytes.len() as u64;
    }
    copy.sync_data()?;
    storage.sync_dir(dir)?;
    Ok(quarantine_path)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn invalid_bytes_are_rot_below_the_proven_end_and_residue_after_it() {
        assert_eq!(classify(99, 100, None, Some(10)), Verdict::Rot);
        assert_eq!(classify(100, 100, None, Some(10)), Verdict::Residue);
    }

    #[test]
    fn invalid_bytes_are_rot_if_whole_batches_follow_beyond_the_window() {
        assert_eq!(classify(100, 100, Some(10), Some(10)), Verdict::Residue);
        assert_eq!(classify(100, 100, Some(11), Some(10)), Verdict::Rot);
        assert_eq!(classify(100, 100, Some(1 << 30), None), Verdict::Residue);
    }
}
