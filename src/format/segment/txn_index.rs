//! The `.txnindex` file. It lists the aborted transactions whose markers are in the segment, in the format of
//! Kafka's `TransactionIndex`: 34 bytes each for version, producer, first offset, offset of the marker, and
//! last stable offset.
//!
//! Invariants:
//! - The offsets of the markers increase. If there is no file, there are no aborted transactions.
//! - Entries that are only in memory are written and synced before any bytes of a sealed segment count as synced,
//!   and before a clean stop. After a crash, recovery and a broker rebuild those of the active segment.
//! - The file is only truncated together with a sync.
//! - The file has no checksum. Readers use only entries that were compared with the log (`log::producers::aborted`).

use std::ops::Range;
use std::path::PathBuf;

use super::{Segment, name};
use crate::base::error::Result;
use crate::base::sync::{Arc, Ordering};
use crate::base::types::Offset;
use crate::disk::{Open, read_small, replace};

pub(crate) const ENTRY_BYTES: usize = 34;

const VERSION: i16 = 0;

/// An aborted transaction, whose records must be ignored.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct AbortedTxn {
    pub(crate) producer_id: i64,
    /// The offset of its first record.
    pub(crate) first_offset: Offset,
    /// The offset of its marker.
    pub(crate) last_offset: Offset,
    /// The last stable offset when the marker was written: the start of the first transaction that was still
    /// open, or the offset after the marker.
    pub(crate) last_stable_offset: Offset,
}

impl AbortedTxn {
    pub(crate) fn encode(&self) -> [u8; ENTRY_BYTES] {
        let mut bytes = [0; ENTRY_BYTES];
        bytes[..2].copy_from_slice(&VERSION.to_be_bytes());
        let fields = [self.producer_id, self.first_offset, self.last_offset, self.last_stable_offset];
        for (field, into) in fields.iter().zip(bytes[2..].as_chunks_mut::<8>().0) {
            *into = field.to_be_bytes();
        }
        bytes
    }

    fn decode(bytes: &[u8; ENTRY_BYTES]) -> AbortedTxn {
        let mut fields = [0; 4];
        for (field, from) in fields.iter_mut().zip(bytes[2..].as_chunks::<8>().0) {
            *field = i64::from_be_bytes(*from);
        }
        let [producer_id, first_offset, last_offset, last_stable_offset] = fields;
        AbortedTxn { producer_id, first_offset, last_offset, last_stable_offset }
    }
}

/// Decodes entries. An incomplete one at the end is ignored.
pub(crate) fn entries(bytes: &[u8]) -> impl Iterator<Item = AbortedTxn> + '_ {
    bytes.as_chunks().0.iter().map(AbortedTxn::decode)
}

pub(crate) fn encoded(entries: &[AbortedTxn]) -> Vec<u8> {
    entries.iter().flat_map(AbortedTxn::encode).collect()
}

/// Returns the longest prefix of the `.txnindex` entries in `bytes` that is plausible in a segment with this base: all
/// fields are in range, and the offsets of the abort markers (`last_offset`) increase.
pub(crate) fn sane_prefix(bytes: &[u8], base: Offset) -> &[u8] {
    // The first marker must be above this value, so at `base` or later. It must also be above 0, because a marker
    // follows a record. That rejects an entry of zeros in the first segment too.
    let mut previous_marker = base.saturating_sub(1).max(0);
    let sane_entries = bytes.as_chunks::<ENTRY_BYTES>().0.iter().take_while(|bytes| {
        let entry = AbortedTxn::decode(bytes);
        let rising = entry.last_offset > previous_marker;
        previous_marker = entry.last_offset;
        rising
            && bytes.starts_with(&VERSION.to_be_bytes())
            && entry.producer_id >= 0
            && (0..=entry.last_offset).contains(&entry.first_offset)
            && entry.last_offset < Offset::MAX
    });
    bytes.get(..sane_entries.count() * ENTRY_BYTES).unwrap_or_default()
}

fn is_sane(bytes: &[u8], base: Offset) -> bool {
    sane_prefix(bytes, base).len() / ENTRY_BYTES == bytes.len() / ENTRY_BYTES
}

/// The aborted transactions of a segment.
#[derive(Debug)]
pub(super) enum Aborted {
    /// The entries are in the file, and not in memory.
    InFile,
    /// The entries are in memory. `in_file` is how many of their `bytes` the file holds, or `None` if it must be
    /// rewritten. `is_sane` says that all entries pass [`sane_prefix`].
    Known { bytes: Vec<u8>, in_file: Option<usize>, is_sane: bool },
}

impl Aborted {
    fn known(bytes: Vec<u8>, in_file: Option<usize>, base: Offset) -> Self {
        Aborted::Known { is_sane: is_sane(&bytes, base), bytes, in_file }
    }

    /// No aborted transactions, and no file.
    pub(super) fn none() -> Self {
        Aborted::known(Vec::new(), Some(0), 0)
    }
}

/// Records of a transaction that is in doubt, because its marker may have been in a damaged part of the log.
#[derive(Clone, Debug)]
pub(crate) struct InDoubtTransaction {
    pub(crate) producer_id: i64,
    pub(crate) epoch: i16,
    pub(crate) offsets: Range<Offset>,
    /// Where the damage is.
    pub(crate) file: PathBuf,
    pub(crate) position: u64,
}

/// The transaction state that a scan of the segment's batches returns, in addition to the aborted transactions.
#[derive(Debug)]
pub(crate) struct Findings {
    /// The first offsets, producers and epochs of the transactions that are open at its end, if they are known.
    pub(crate) open: Option<Vec<(Offset, i64, i16)>>,
    pub(crate) doubts: Vec<InDoubtTransaction>,
}

/// The largest `.txnindex` of a sealed segment that is cached although no reader has searched it.
const KEPT_BYTES_MAX: usize = 4_096;

impl Segment {
    /// Returns the transactions that were aborted in this segment, in the order of their markers. The first implausible
    /// entry ends the list, and a corrupt file gives an empty one.
    pub(crate) fn aborted(&self) -> Result<Vec<AbortedTxn>> {
        match self.with_aborted(|bytes| entries(sane_prefix(bytes, self.base)).collect()) {
            Err(error) if error.is_corrupt() => Ok(Vec::new()),
            entries => entries,
        }
    }

    /// Records that the entries for the markers from the offset `from` on were compared with the log and agree.
    /// `findings` has what a scan has found besides, such as transactions in doubt.
    pub(crate) fn set_compared(&self, from: Offset, findings: Option<Findings>) {
        *self.aborted.findings.write() = findings.map(Arc::new);
        self.aborted.compared_from.fetch_min(from, Ordering::AcqRel);
    }

    pub(crate) fn compared_from(&self) -> Offset {
        self.aborted.compared_from.load(Ordering::Acquire)
    }

    /// Returns true if the entries that a reader of the offsets from `offset` on needs were compared with the log.
    pub(crate) fn is_compared_from(&self, offset: Offset) -> bool {
        self.compared_from() <= offset.max(self.base)
    }

    /// Returns true if [`Segment::is_compared_from`] holds, and that comparison has left no [`Findings`].
    pub(crate) fn has_no_findings_from(&self, offset: Offset) -> bool {
        self.is_compared_from(offset) && self.aborted.findings.read().is_none()
    }

    pub(crate) fn findings(&self) -> Option<Arc<Findings>> {
        self.aborted.findings.read().clone()
    }

    /// Adds the aborted transactions that overlap the offsets `from..upper` to `into`, like Kafka's
    /// `TransactionIndex.collectAbortedTxns`.
    ///
    /// Returns `Some(true)` if the search is complete, `Some(false)` if later segments must be searched too, and `None`
    /// if the file has implausible entries.
    pub(crate) fn collect_aborted(
        &self,
        from: Offset,
        upper: Offset,
        into: &mut Vec<AbortedTxn>,
    ) -> Result<Option<bool>> {
        // A reader searches these entries, so they are cached whatever their size.
        self.with_entries(usize::MAX, |bytes, is_sane| {
            if !is_sane {
                return None;
            }
            let (all, _) = bytes.as_chunks::<ENTRY_BYTES>();
            let first = all.partition_point(|entry| AbortedTxn::decode(entry).last_offset < from);
            for entry in all[first..].iter().map(AbortedTxn::decode) {
                if entry.first_offset < upper {
                    into.push(entry);
                }
                // All transactions that began before `upper` had ended when this marker was written.
                if entry.last_stable_offset >= upper {
                    return Some(true);
                }
            }
            Some(false)
        })
    }

    /// Returns true if there are aborted transactions, or if that is not known yet.
    pub(crate) fn may_have_aborted(&self) -> bool {
        !matches!(&*self.aborted.entries.read(), Aborted::Known { bytes, .. } if bytes.is_empty())
    }

    fn with_aborted<T>(&self, query: impl FnOnce(&[u8]) -> T) -> Result<T> {
        self.with_entries(KEPT_BYTES_MAX, |bytes, _| query(bytes))
    }

    /// Calls `query` with the encoded entries of the `.txnindex`, and with whether all are plausible. Reads the file if
    /// the entries are not in memory. They then stay in memory if the segment is active, or if they have at most
    /// `cached_bytes_max` bytes.
    fn with_entries<T>(&self, cached_bytes_max: usize, query: impl FnOnce(&[u8], bool) -> T) -> Result<T> {
        if let Aborted::Known { bytes, is_sane, .. } = &*self.aborted.entries.read() {
            return Ok(query(bytes, *is_sane));
        }
        // The file is never mapped, because a repair may truncate it.
        let file = read_small(self.storage.as_ref(), &self.current_path(name::txn_index(self.base)))?;
        let bytes = file.unwrap_or_default();
        let mut aborted = self.aborted.entries.write();
        // Another thread may have loaded the entries meanwhile.
        if let Aborted::Known { bytes, is_sane, .. } = &*aborted {
            return Ok(query(bytes, *is_sane));
        }
        let is_sane = is_sane(&bytes, self.base);
        let answer = query(&bytes, is_sane);
        if !self.is_sealed() || bytes.len() <= cached_bytes_max {
            // A file that ends in a partial entry must be rewritten, which is left to the next sync.
            let in_file = bytes.len().is_multiple_of(ENTRY_BYTES).then_some(bytes.len());
            self.aborted.is_due.store(in_file.is_none(), Ordering::Release);
            *aborted = Aborted::Known { bytes, in_file, is_sane };
        }
        Ok(answer)
    }

    /// Keeps the entries in memory from now on, because the file is going to be removed or replaced.
    pub(super) fn hold_aborted(&self) -> Result<()> {
        let bytes = self.with_aborted(<[u8]>::to_vec)?;
        match &mut *self.aborted.entries.write() {
            // The file no longer counts as holding the entries, so `forget_aborted` does not evict them.
            Aborted::Known { in_file, .. } => *in_file = None,
            aborted => *aborted = Aborted::known(bytes, None, self.base),
        }
        Ok(())
    }

    /// Evicts the entries from memory if the file has all of them. They stay if another process writes the segment: it
    /// can remove the file, and a missing file means that nothing was aborted.
    pub(super) fn forget_aborted(&self) {
        if self.config.followed {
            return;
        }
        let mut aborted = self.aborted.entries.write();
        if matches!(&*aborted, Aborted::Known { bytes, in_file, .. } if *in_file == Some(bytes.len())) {
            *aborted = Aborted::InFile;
        }
    }

    /// Loads the entries of the `.txnindex` into memory, which `add_aborted` requires. `end` is the end of the log.
    pub(crate) fn load_aborted(&self, end: Offset) -> Result<()> {
        // `aborted` leaves out implausible entries, and `retain` drops those whose markers are beyond the end of the
        // log, so that new entries do not follow either kind. Entries that are missing afterwards are recovered from
        // the log when a reader needs them.
        let mut valid_entries = self.aborted()?;
        valid_entries.retain(|txn| txn.last_offset < end);
        let len = valid_entries.len() * ENTRY_BYTES;
        // `valid_entries` comes from the current entries, so the same length means that nothing was dropped.
        let is_up_to_date =
            matches!(&*self.aborted.entries.read(), Aborted::Known { bytes, .. } if bytes.len() == len);
        if !is_up_to_date {
            self.set_aborted(&valid_entries)?;
        }
        // The entries from the offset `compared_from` on are known to agree with the log, so readers need not verify
        // them. That holds from `end` on, because those entries will be added together with their markers.
        self.aborted.compared_from.fetch_min(end, Ordering::AcqRel);
        Ok(())
    }

    /// Appends an entry in memory. [`Segment::sync_aborted`] writes it to the file.
    pub(crate) fn add_aborted(&self, txn: &AbortedTxn) {
        if let Aborted::Known { bytes, is_sane: were_sane, .. } = &mut *self.aborted.entries.write() {
            let last = (bytes.len() / ENTRY_BYTES).saturating_sub(1) * ENTRY_BYTES;
            bytes.extend_from_slice(&txn.encode());
            *were_sane &= is_sane(&bytes[last..], self.base);
            self.aborted.is_due.store(true, Ordering::Release);
        }
    }

    /// Replaces the entries in memory by those that were found in the log. If the file holds a prefix of them, the next
    /// flush appends the rest; otherwise it rewrites the file.
    pub(crate) fn set_aborted(&self, found: &[AbortedTxn]) -> Result<()> {
        let bytes = encoded(found);
        // How many bytes of the new entries the file already holds, or `None` if it must be rewritten.
        let in_file = match read_small(self.storage.as_ref(), &self.dir.join(name::txn_index(self.base))) {
            Ok(None) if bytes.is_empty() => Some(0),
            Ok(Some(file_bytes)) if bytes.starts_with(&file_bytes) => Some(file_bytes.len()),
            Err(error) if !error.discards_hint() => return Err(error),
            _ => None,
        };
        self.aborted.is_due.store(in_file != Some(bytes.len()), Ordering::Release);
        *self.aborted.entries.write() = Aborted::known(bytes, in_file, self.base);
        Ok(())
    }

    /// Makes the `.txnindex` correct and durable after a recovery, by replacing it with a new file. A sync is not
    /// enough: the entries that were read from it may be only in the page cache, and after a failed sync another sync
    /// would not save them.
    pub(crate) fn rewrite_aborted(&self) -> Result<()> {
        let bytes = self.with_aborted(<[u8]>::to_vec)?;
        if !bytes.is_empty() {
            let in_file =
                match replace(self.storage.as_ref(), &self.dir.join(name::txn_index(self.base)), &bytes) {
                    Ok(()) => Some(bytes.len()),
                    // There is no space for a second file, so `sync_aborted` below truncates and rewrites the existing
                    // one.
                    Err(error) if error.is_full() => None,
                    Err(error) => return Err(error),
                };
            *self.aborted.entries.write() = Aborted::known(bytes, in_file, self.base);
            self.aborted.is_due.store(in_file.is_none(), Ordering::Release);
        }
        self.sync_aborted()
    }

    /// Returns the encoded entries that are not in the `.txnindex` yet, and the length of the file's valid part. That
    /// length is `None` if the file must be rewritten, and all entries are returned then. The whole result is `None` if
    /// there is nothing to write.
    fn unflushed_aborted(&self) -> Option<(Vec<u8>, Option<usize>)> {
        if !self.aborted.is_due.load(Ordering::Acquire) {
            return None;
        }
        match &*self.aborted.entries.read() {
            Aborted::Known { bytes, in_file, .. } if *in_file != Some(bytes.len()) => {
                Some((bytes.get(in_file.unwrap_or(0)..).unwrap_or_default().to_vec(), *in_file))
            }
            _ => None,
        }
    }

    /// Appends the entries that are only in memory to the `.txnindex`, without a sync. A crash may lose them, so they
    /// stay due for [`Segment::sync_aborted`].
    pub(crate) fn write_aborted_hint(&self) -> Result<()> {
        let Some((unwritten, flushed_len)) = self.unflushed_aborted() else { return Ok(()) };
        // A rewrite of the whole file is left to `sync_aborted`.
        let Some(position) = flushed_len else { return Ok(()) };
        let path = self.dir.join(name::txn_index(self.base));
        // Never truncate here, because another thread may be syncing the same entries.
        let file = match self.storage.open(&path, Open::Write) {
            Err(error) if position == 0 && error.is_not_found() => {
                match self.storage.open(&path, Open::New) {
                    // That thread has created the file meanwhile.
                    Err(error) if error.is_already_exists_error() => self.storage.open(&path, Open::Write)?,
                    created => created?,
                }
            }
            file => file?,
        };
        file.write_hint(&unwritten, position as u64)
    }

    /// Writes the entries that are only in memory to the `.txnindex`, and makes them durable.
    pub(crate) fn sync_aborted(&self) -> Result<()> {
        let Some((unwritten, flushed_len)) = self.unflushed_aborted() else { return Ok(()) };
        let path = self.dir.join(name::txn_index(self.base));
        let position = flushed_len.unwrap_or(0);
        // If the file has no valid entries, its content is removed. The sync below makes that durable.
        let how = if position == 0 { Open::Truncate } else { Open::Write };
        let file = self.storage.open(&path, how)?;
        file.write_at(&unwritten, position as u64)?;
        file.sync_data()?;
        // The file may be new.
        if position == 0 {
            self.storage.sync_dir(&self.dir)?;
        }
        // Record the progress, unless another thread has flushed or replaced the entries meanwhile.
        if let Aborted::Known { bytes, in_file, .. } = &mut *self.aborted.entries.write()
            && *in_file == flushed_len
        {
            let synced_len = position + unwritten.len();
            *in_file = Some(synced_len);
            self.aborted.is_due.store(bytes.len() != synced_len, Ordering::Release);
        }
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const TXN: AbortedTxn =
        AbortedTxn { producer_id: 1_000, first_offset: 50, last_offset: 57, last_stable_offset: 58 };

    #[test]
    fn an_entry_has_the_bytes_of_kafka() {
        let hex = "000000000000000003e80000000000000032000000000000\
                   0039000000000000003a";
        let bytes = TXN.encode();
        assert_eq!(bytes.iter().map(|byte| format!("{byte:02x}")).collect::<String>(), hex);
        assert_eq!(entries(&bytes).collect::<Vec<_>>(), [TXN]);
        assert_eq!(entries(&bytes[..33]).count(), 0);
    }

    #[test]
    fn decreasing_entries_and_those_before_the_segment_are_not_valid() {
        let later = AbortedTxn { first_offset: 55, last_offset: 60, ..TXN };
        let bytes = encoded(&[TXN, later]);
        assert_eq!(sane_prefix(&bytes, 57), bytes);
        assert_eq!(sane_prefix(&bytes, 58), b"");
        assert_eq!(sane_prefix(&encoded(&[later, TXN]), 0).len(), ENTRY_BYTES);
        assert_eq!(sane_prefix(&encoded(&[TXN, TXN]), 0).len(), ENTRY_BYTES);
        for wrong in [AbortedTxn { producer_id: -1, ..TXN }, AbortedTxn { first_offset: 58, ..TXN }] {
            assert_eq!(sane_prefix(&encoded(&[wrong]), 0), b"");
        }
        let mut version = bytes.clone();
        version[1] = 1;
        assert_eq!(sane_prefix(&version, 0), b"");
    }
}
