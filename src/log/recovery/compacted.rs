//! Detects lost records where compactions and erasures have left gaps between offsets. There a gap proves no loss, so
//! other files must: a segment's digest, its index, and the end of the compacted part.
//!
//! A broker that compacts a log does not update the files of this crate. So they count only if no broker has used the
//! store.

use std::collections::BTreeSet;

use super::bounds::{SavedBounds, WITHOUT_LOG};
use super::classify::RecoveryEvent;
use super::open::{CompactedPart, Opening};
use crate::base::error::Result;
use crate::base::sync::Arc;
use crate::base::types::Offset;
use crate::format::segment::name;
use crate::format::segment::{Digested, Fault, Segment};
use crate::log::{compact, origin};

impl Opening<'_> {
    /// Looks for lost records in the compacted part of the log, where a gap between offsets proves no loss. Compares
    /// the `.log` files with their digests, which have the length that a compaction wrote, and with their indexes.
    /// Records missing or changed segments in `compacted`. Returns the bases of the segments that have lost their
    /// `.log`, whose other files must be kept.
    ///
    /// A writable store also removes an outdated digest of the last segment.
    pub(super) fn reconcile_compacted(&mut self) -> Result<BTreeSet<Offset>> {
        if !self.hints.is_created_here {
            return Ok(BTreeSet::new());
        }
        let storage = self.env.storage.as_ref();
        let sparse_below = self.bounds.cleaned.sparse_below;
        let bases = self.bounds.bases();
        let lost = self.bounds.lost_logs();
        let SavedBounds { entries, logs, cleaned, .. } = &mut self.bounds;
        let names: BTreeSet<&str> = entries.iter().map(|entry| entry.name.as_str()).collect();
        let mut part = CompactedPart::default();
        // A broker does not update the files of this crate, so they are trusted only if no broker has taken the store
        // over.
        if sparse_below > 0 && origin::is_of_ours(storage, &self.env.root)? {
            part.missing.extend(&lost);
            // The compacted part always ends at the base of a segment, so that segment must exist.
            if bases.binary_search(&sparse_below).is_err() {
                part.missing.insert(sparse_below);
            }
            let swap = cleaned.swap;
            let is_exchanged = |base| swap.is_some_and(|swap| (swap.base..swap.end).contains(&base));
            // Compare each segment that has a digest file with that file, unless the segment is being exchanged.
            for (i, &(base, len)) in logs.iter().enumerate() {
                if is_exchanged(base) || !names.contains(name::digest(base).as_str()) {
                    continue;
                }
                let next_base = bases.get(i + 1);
                match (Digested::read(storage, &self.dir, base, len)?, next_base) {
                    (None, _) => {}
                    // The file is only a marker, which says that the segment was never compacted.
                    (Some(Digested::WithoutGaps), _) => drop(part.without_gaps.insert(base)),
                    (Some(Digested::Compacted(compacted_len)), Some(next_base)) => {
                        if compacted_len != len {
                            part.changed.insert(base, compacted_len);
                        }
                        if base >= sparse_below {
                            // `logstead-cleaned` is older than this compacted segment, so extend the compacted part
                            // over the segment.
                            cleaned.sparse_below = *next_base;
                        }
                    }
                    // A compaction has written the last segment. It never writes the active one, so the segment after
                    // this one is missing.
                    (Some(Digested::Compacted(compacted_len)), None) if compacted_len == len => {
                        part.has_last = true
                    }
                    (Some(Digested::Compacted(_)), None) if self.env.is_read_only() => {}
                    // The last segment has another length than its digest, and is going to be appended to, so the
                    // digest would never match.
                    (Some(Digested::Compacted(_)), None) => {
                        storage.remove_file(&self.dir.join(name::digest(base)))?
                    }
                }
            }
        } else {
            // Without a compacted part that can be trusted, a lost segment counts only if its time index exists.
            part.missing.extend(lost.iter().filter(|base| names.contains(name::time_index(**base).as_str())));
        }
        // A length may differ just because the writer has swapped segments meanwhile. `in_flux` makes the reader try
        // again.
        if self.env.is_read_only()
            && !part.changed.is_empty()
            && compact::readable(storage, &self.dir)?.exchanges != self.bounds.cleaned.exchanges
        {
            self.in_flux = Some(compact::FILE_NAME.to_owned());
        }
        for base in &lost {
            let file = self.dir.join(name::log(*base));
            self.events.push(RecoveryEvent::Rot { file, position: 0, why: WITHOUT_LOG.to_owned() });
        }
        self.compacted = part;
        Ok(lost)
    }

    /// Marks the segments in which `reconcile_compacted` has found losses, so that reads return errors there, and
    /// reports each as damage to committed records (`Rot`). Such a segment has another length than a compaction gave it
    /// (`changed`), or is followed by a segment whose `.log` is gone (`missing`).
    pub(super) fn record_losses(&mut self, segments: &[Arc<Segment>]) -> Result<()> {
        for (segment, next) in segments.iter().zip(segments.iter().skip(1)) {
            let file = segment.path();
            let position = segment.written();
            let why = if let Some(len) = self.compacted.changed.get(&segment.base()) {
                segment.set_lost_from(segment.base());
                format!("it was cut or replaced: a compaction has written it with {len} bytes")
            } else if let Some(&base) = self.compacted.missing.range(..next.base()).next_back()
                && base > segment.base()
                && !segment.is_contiguous()
            {
                // A segment with the base `base` is missing, and the one before it may have gaps, so reads would not
                // notice the loss by themselves.
                match segment.find(base) {
                    // A compaction has merged the missing segment into this one, so nothing is lost.
                    Ok(Some(_)) => continue,
                    Ok(None) | Err(Fault::Bytes { .. }) => segment.set_lost_from(base),
                    Err(Fault::Disk(error)) => return Err(error),
                }
                format!("the records from offset {base} up to the next segment are missing")
            } else {
                continue;
            };
            self.events.push(RecoveryEvent::Rot { file, position, why });
        }
        Ok(())
    }
}
