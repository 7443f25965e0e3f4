//! Notices lost records where compactions and erasures have left gaps between offsets. There the offsets prove nothing,
//! so the other files of a segment must: its digest, its index, and the end of the compacted part.
//!
//! A broker that compacts a log leaves the files of this crate behind. So they count only if no broker has used the
//! store.

use super::classify::RecoveryEvent;
use super::marks::{Marks, WITHOUT_LOG};
use super::open::{CompactedPart, Opening};
use crate::error::Result;
use crate::log::{compact, origin};
use crate::segment::name;
use crate::segment::{Digested, Fault, Segment};
use crate::sorted::SortedSet;
use crate::sync::Arc;
use crate::types::Offset;

impl Opening<'_> {
    /// Compares the `.log` files with the other files of the directory. Returns the bases of missing ones, whose other
    /// files must stay.
    pub(super) fn survey_compacted(&mut self) -> Result<SortedSet<Offset>> {
        if !self.hints.is_created_here {
            return Ok(SortedSet::new());
        }
        let storage = self.env.storage.as_ref();
        let sparse_below = self.marks.cleaned.sparse_below;
        let bases = self.marks.bases();
        let lost = self.marks.lost_logs();
        let Marks { entries, logs, cleaned, .. } = &mut self.marks;
        let names: SortedSet<&str> = entries.iter().map(|entry| entry.name.as_str()).collect();
        let mut found = CompactedPart::default();
        if sparse_below > 0 && origin::is_of_ours(storage, &self.env.root)? {
            found.missing.extend(&lost);
            // A compaction ends where a segment begins.
            found.missing.extend(Some(sparse_below).filter(|base| bases.binary_search(base).is_err()));
            let swap = cleaned.swap;
            let is_exchanged = |base| swap.is_some_and(|swap| (swap.base..swap.end).contains(&base));
            for (i, &(base, len)) in logs.iter().enumerate() {
                if is_exchanged(base) || !names.contains(name::digest(base).as_str()) {
                    continue;
                }
                match (Digested::read(storage, &self.dir, base, len)?, bases.get(i + 1)) {
                    (None, _) => {}
                    (Some(Digested::WithoutGaps), _) => drop(found.without_gaps.insert(base)),
                    (Some(Digested::Compacted(told)), Some(next)) => {
                        if told != len {
                            found.changed.insert(base, told);
                        }
                        if base >= sparse_below {
                            // The file that says how far compactions went is older than this segment.
                            cleaned.sparse_below = *next;
                        }
                    }
                    (Some(Digested::Compacted(told)), None) if told == len => found.has_last = true,
                    (Some(Digested::Compacted(_)), None) if self.env.is_read_only() => {}
                    // The segment is going to grow, so the digest would never fit.
                    (Some(Digested::Compacted(_)), None) => {
                        storage.remove_file(&self.dir.join(name::digest(base)))?
                    }
                }
            }
        } else {
            found
                .missing
                .extend(lost.iter().filter(|base| names.contains(name::time_index(**base).as_str())));
        }
        if self.env.is_read_only()
            && !found.changed.is_empty()
            && compact::readable(storage, &self.dir)?.exchanges != self.marks.cleaned.exchanges
        {
            self.in_flux = Some(compact::FILE_NAME.to_owned());
        }
        for base in &lost {
            let file = self.dir.join(name::log(*base));
            self.events.push(RecoveryEvent::Rot { file, position: 0, why: WITHOUT_LOG.to_owned() });
        }
        self.compacted = found;
        Ok(lost)
    }

    /// Tells the segments behind which records are lost, so that reads return errors there.
    pub(super) fn record_losses(&mut self, segments: &[Arc<Segment>]) -> Result<()> {
        for (segment, next) in segments.iter().zip(segments.iter().skip(1)) {
            let file = segment.path();
            let position = segment.written();
            let why = if let Some(len) = self.compacted.changed.get(&segment.base()) {
                segment.set_lost_from(segment.base());
                format!("it was cut or replaced: a compaction has written it with {len} bytes")
            } else if let Some(&base) =
                self.compacted.missing.range(segment.base() + 1..next.base()).next_back()
                && !segment.is_contiguous()
            {
                match segment.find(base) {
                    // The missing segment has become a part of this one.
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
