//! The file `logstead-progress`, with which compaction continues after a restart: when tombstones are due, and where a
//! pass was interrupted.
//!
//! The file is a hint, so it is neither synced nor copied. It is valid only for the count of swaps that it names.
//! Without it the next pass reads all keys again, from the start of the log.

use std::path::Path;

use crate::base::types::Offset;
use crate::disk::{Open, Storage, TextFile, read_small};

const FILE: TextFile = TextFile("logstead-progress");

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) struct Progress {
    /// Records from this offset on must be compacted, even if the store's offset file names a later one.
    pub(super) cleaned_to: Offset,
    /// The time from which the first tombstone can be removed, or `i64::MAX` if there is none.
    pub(super) first_horizon: i64,
    pub(super) paused: Option<Paused>,
    /// See [`super::CompactionState::replaced_to`]. It is 0 unless the topic may have grown.
    pub(super) replaced_to: Offset,
    /// The mean size of the records with a value that the last pass has kept.
    pub(super) record_bytes: Option<u64>,
    /// About how many bytes of tombstones the last pass has kept, if it has kept any.
    pub(super) tombstone_bytes: Option<u64>,
}

/// A pass that began at [`Progress::cleaned_to`] and has not ended.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) struct Paused {
    /// The pass uses the keys below this offset.
    pub(super) end: Offset,
    /// The segments below this offset are already rewritten.
    pub(super) rewritten_to: Offset,
    /// Like [`Progress::first_horizon`], for the rewritten segments.
    pub(super) first_horizon: i64,
}

impl Progress {
    /// Returns what is safe to assume without the file, after this many exchanges of segments. `is_compacted` is also
    /// true if only a broker has compacted the log.
    ///
    /// After an exchange, all keys are read again from offset 0. In any compacted log, tombstones count as due at once.
    pub(super) fn assumed(exchanges: u64, is_compacted: bool) -> Progress {
        Progress {
            cleaned_to: if exchanges > 0 { 0 } else { Offset::MAX },
            first_horizon: if exchanges > 0 || is_compacted { i64::MIN } else { i64::MAX },
            paused: None,
            replaced_to: 0,
            record_bytes: None,
            tombstone_bytes: None,
        }
    }

    /// Returns what is assumed for a log that only a broker has compacted.
    pub(super) fn compacted_by_broker() -> Progress {
        let exchanges = 0;
        let is_compacted = true;
        Progress::assumed(exchanges, is_compacted)
    }

    /// Returns `None` if the file cannot be read, or if segments were exchanged since it was written.
    pub(super) fn read(storage: &dyn Storage, dir: &Path, exchanges: u64) -> Option<Progress> {
        Progress::parse(&read_small(storage, &dir.join(FILE.0)).ok()??, exchanges)
    }

    /// Parses the file. It is valid only for the number of segment exchanges that it names, so this returns `None` if
    /// that number differs from `exchanges`, or if the file is damaged.
    fn parse(bytes: &[u8], exchanges: u64) -> Option<Progress> {
        let mut lines = FILE.decode(bytes).ok()?;
        if lines.next()? != format!("exchanges {exchanges}") {
            return None;
        }
        // These lines are optional, and are searched by name. The others have a fixed order.
        let replaced_to = lines.clone().find_map(|line| line.strip_prefix("replaced-to ")?.parse().ok());
        let record_bytes = lines.clone().find_map(|line| line.strip_prefix("record-bytes ")?.parse().ok());
        let tombstone_bytes =
            lines.clone().find_map(|line| line.strip_prefix("tombstone-bytes ")?.parse().ok());
        let mut next_field =
            |name: &str| lines.next()?.strip_prefix(name)?.strip_prefix(' ')?.parse::<i64>().ok();
        let cleaned_to = next_field("cleaned-to")?;
        let first_horizon = next_field("horizon")?;
        let paused = match next_field("paused-end") {
            Some(end) => Some(Paused {
                end,
                rewritten_to: next_field("paused-at")?,
                first_horizon: next_field("paused-horizon")?,
            }),
            None => None,
        };
        Some(Progress {
            cleaned_to,
            first_horizon,
            paused,
            replaced_to: replaced_to.unwrap_or(0),
            record_bytes,
            tombstone_bytes,
        })
    }

    fn encode(&self, exchanges: u64) -> Vec<u8> {
        let Progress { cleaned_to, first_horizon, .. } = self;
        let mut text = format!("exchanges {exchanges}\ncleaned-to {cleaned_to}\nhorizon {first_horizon}\n");
        if let Some(Paused { end, rewritten_to, first_horizon }) = self.paused {
            text.push_str(&format!(
                "paused-end {end}\npaused-at {rewritten_to}\npaused-horizon {first_horizon}\n"
            ));
        }
        if self.replaced_to > 0 {
            text.push_str(&format!("replaced-to {}\n", self.replaced_to));
        }
        if let Some(bytes) = self.record_bytes {
            text.push_str(&format!("record-bytes {bytes}\n"));
        }
        if let Some(bytes) = self.tombstone_bytes {
            text.push_str(&format!("tombstone-bytes {bytes}\n"));
        }
        FILE.encode(&text)
    }

    /// Writes the file without a sync. Errors are ignored, because without it the next run only has more work.
    pub(super) fn write(&self, storage: &dyn Storage, dir: &Path, exchanges: u64) {
        let file = storage.open(&dir.join(FILE.0), Open::Truncate);
        let _ = file.and_then(|file| file.write_hint(&self.encode(exchanges), 0));
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_file_counts_only_if_it_is_whole_and_no_segment_was_exchanged_since() {
        let paused = Paused { end: 90, rewritten_to: 40, first_horizon: i64::MAX };
        for (paused, replaced_to) in [(None, 0), (None, 30), (Some(paused), 0), (Some(paused), 30)] {
            let record_bytes = paused.map(|_| 120);
            let tombstone_bytes = paused.map(|_| 7_000);
            let progress = Progress {
                cleaned_to: 70,
                first_horizon: i64::MIN,
                paused,
                replaced_to,
                record_bytes,
                tombstone_bytes,
            };
            let bytes = progress.encode(3);
            assert_eq!((Progress::parse(&bytes, 3), Progress::parse(&bytes, 4)), (Some(progress), None));
            assert!((0..bytes.len() - 1).all(|len| Progress::parse(&bytes[..len], 3).is_none()));
        }
    }
}
