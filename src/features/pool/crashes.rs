//! Finds the record that crashes the process, with notes in the metadata of a partition's committed offset.
//!
//! A note is written in advance, and describes the state if the process ends now. In `logstead-attempts 12000 57-60:1
//! 71:2`:
//!
//! 1. The first number is an upper bound of the offsets that the handler has got. It is written once for many records,
//!    and removed when the pool stops.
//! 2. A pool that finds this number *watches* the records below it: it writes their offsets before each call of the
//!    handler, with the number of their crashes plus one, and removes them afterwards.
//! 3. Records that have such a number are *suspects*, and are handled alone. So only the first crash can be shared by
//!    several records, and a number above 1 belongs to one record.
//!
//! Notes are not synced. They survive the end of the process, and a power loss is not the fault of a record.

use std::fmt::Write;

use crate::Offset;

const PREFIX: &str = "logstead-attempts ";

/// How far the upper bound in a note is set ahead of the current record.
const OFFSETS_AHEAD: Offset = 10_000;

/// With this many ranges a note is below the limit for metadata.
const RANGES_MAX: usize = 64;

/// The records from `first` to `last` had this many crashes.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) struct Suspects {
    pub(super) first: Offset,
    pub(super) last: Offset,
    pub(super) crashes: u32,
}

impl Suspects {
    /// Parses `57-60:1` or `71:2`.
    fn parse(word: &str) -> Option<Suspects> {
        let (offsets, crashes) = word.split_once(':')?;
        let (first, last) = offsets.split_once('-').unwrap_or((offsets, offsets));
        Some(Suspects {
            first: first.parse().ok()?,
            last: last.parse().ok()?,
            crashes: crashes.parse().ok()?,
        })
    }
}

/// The crash history of one partition, from which its note is built.
#[derive(Debug, Default)]
pub(super) struct CrashNotes {
    /// An upper bound of the offsets that the handler has got.
    handed_to: Offset,
    /// The value of `handed_to` at the last commit of a note.
    noted_to: Offset,
    /// The records below this offset are watched, because the last pool may have crashed on them.
    watched_to: Offset,
    /// The records that were running at an earlier crash.
    suspects: Vec<Suspects>,
    /// The watched records that the handler has now, each range with the number of its thread.
    running: Vec<(usize, Suspects)>,
    /// Whether the committed offset has a note, or may have one.
    is_written: bool,
}

impl CrashNotes {
    /// Parses the crash note that the previous pool has left in the metadata of the committed offset. The note has an
    /// upper bound of the offsets that the handler has got, followed by the suspects: ranges of records that were
    /// running at a crash. Other metadata counts as no note. `end` returns the end offset of the partition.
    pub(super) fn read(metadata: &str, end: impl FnOnce() -> Option<Offset>) -> CrashNotes {
        let mut words = metadata.strip_prefix(PREFIX).unwrap_or_default().split(' ');
        let Some(handed_to) = words.next().and_then(|word| word.parse::<Offset>().ok()) else {
            return CrashNotes::default();
        };
        // The records below `watched_to` may have crashed the previous pool, so this pool lists each in its note while
        // the handler has it. Records beyond the end of the partition cannot have caused the crash.
        let watched_to = end().map_or(handed_to, |end| end.min(handed_to));
        let suspects =
            words.filter_map(Suspects::parse).filter(|suspects| suspects.first < watched_to).collect();
        CrashNotes { watched_to, suspects, is_written: true, ..CrashNotes::default() }
    }

    pub(super) fn is_written(&self) -> bool {
        self.is_written
    }

    pub(super) fn crashes_of(&self, offset: Offset) -> u32 {
        let having =
            self.suspects.iter().filter(|suspects| (suspects.first..=suspects.last).contains(&offset));
        having.map(|suspects| suspects.crashes).max().unwrap_or(0)
    }

    /// Returns `true` if a note must be written before the handler gets this record.
    pub(super) fn is_needed_for(&self, offset: Offset) -> bool {
        offset < self.watched_to || offset >= self.noted_to
    }

    /// Notes that the current note is committed. Before that, other threads cannot rely on its upper bound.
    pub(super) fn set_committed(&mut self) {
        self.noted_to = self.handed_to;
    }

    /// Records for the crash note that a thread passes a record to the handler. `crashes` is the number of the record's
    /// earlier crashes. If the record is listed in the note, it gets one more, in case the process crashes now.
    pub(super) fn begin(&mut self, thread: usize, offset: Offset, crashes: u32) {
        // From now on the committed offset may have a note.
        self.is_written = true;
        // The bound is set far ahead, so that one note covers many records.
        if offset >= self.handed_to {
            self.handed_to = offset.saturating_add(OFFSETS_AHEAD);
        }
        // Only the records below `watched_to`, which may have crashed the previous pool, are listed one by one. For the
        // others the upper bound is enough.
        if offset >= self.watched_to {
            return;
        }
        // The records of a batch extend the one range of their thread.
        match self.running.iter_mut().find(|(running_thread, _)| *running_thread == thread) {
            Some((_, range)) => {
                range.first = range.first.min(offset);
                range.last = range.last.max(offset);
            }
            None => {
                let range = Suspects { first: offset, last: offset, crashes: crashes.saturating_add(1) };
                self.running.push((thread, range));
            }
        }
    }

    /// Records that the handler has returned on a thread. Returns `true` if that changes the crash note.
    pub(super) fn end(&mut self, thread: usize) -> bool {
        let Some(at) = self.running.iter().position(|(other, _)| *other == thread) else { return false };
        let (_, ended) = self.running.swap_remove(at);
        // `crashes` includes the one that `begin` has added, so a value above 1 means that the record was a suspect: it
        // was running at an earlier crash. It has not crashed the process now, so it is no longer a suspect.
        if ended.crashes > 1 {
            self.suspects.retain(|suspects| (suspects.first, suspects.last) != (ended.first, ended.last));
        }
        true
    }

    /// Returns the crash note for the committed offset `done`, or an empty string if none is needed. The note tells the
    /// next pool which records may have crashed the process: an upper bound of their offsets, followed by ranges of
    /// records with their numbers of crashes.
    ///
    /// `is_leaving` means that the pool gives the partition back without a crash. The note then has only the suspicions
    /// that earlier pools have left.
    pub(super) fn text(&self, done: Offset, is_leaving: bool) -> String {
        // No note is needed if all records below the bound are done.
        let to = if is_leaving { self.watched_to } else { self.watched_to.max(self.handed_to) };
        if to <= done {
            return String::new();
        }
        let mut ranges = Vec::from_iter(self.suspects.iter().copied());
        if !is_leaving {
            ranges.extend(self.running.iter().map(|(_, range)| *range));
        }
        ranges.retain(|range| range.last >= done);
        if ranges.len() > RANGES_MAX {
            // Too many ranges would not fit into the metadata, so those with the fewest crashes are merged into one. A
            // listed record is handled alone, so the merge only makes more records run alone.
            ranges.sort_by_key(|range| std::cmp::Reverse(range.crashes));
            let join = |a: Suspects, b: Suspects| Suspects {
                first: a.first.min(b.first),
                last: a.last.max(b.last),
                crashes: 1,
            };
            let joined = ranges.drain(RANGES_MAX - 1..).reduce(join);
            ranges.extend(joined);
        }
        let mut text = format!("{PREFIX}{to}");
        for Suspects { first, last, crashes } in ranges {
            // Writing to a string cannot fail.
            let _ = if first == last {
                write!(text, " {first}:{crashes}")
            } else {
                write!(text, " {first}-{last}:{crashes}")
            };
        }
        text
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::base::limits::OFFSET_METADATA_BYTES_MAX;

    #[test]
    fn other_metadata_makes_no_suspects() {
        for metadata in [
            "",
            "host a",
            "7 1:3",
            "logstead-attempts ",
            "logstead-attempts x 1:3",
            "logstead-attempts 9 1:x :",
        ] {
            assert_eq!(CrashNotes::read(metadata, || Some(100)).crashes_of(1), 0, "{metadata:?}");
        }
    }

    #[test]
    fn no_record_relies_on_a_note_that_another_thread_is_still_writing() {
        let mut notes = CrashNotes::default();
        notes.begin(0, 0, 0);
        assert!(notes.is_needed_for(1));
        notes.set_committed();
        assert!(!notes.is_needed_for(1));
    }

    #[test]
    fn a_note_fits_into_the_metadata_and_keeps_every_suspect() {
        let base = Offset::MAX - 100_000;
        let mut notes = CrashNotes::read(&format!("{PREFIX}{} {base}:2", base + 9_000), || None);
        for thread in 1..1_000 {
            notes.begin(thread, base + 3 * thread as Offset, 0);
            notes.begin(thread, base + 3 * thread as Offset + 1, 0);
        }
        let text = notes.text(0, false);
        assert!(text.len() <= OFFSET_METADATA_BYTES_MAX);
        let next = CrashNotes::read(&text, || None);
        assert_eq!(next.crashes_of(base), 2);
        assert!((1..1_000).all(|thread| next.crashes_of(base + 3 * thread) == 1));
    }
}
