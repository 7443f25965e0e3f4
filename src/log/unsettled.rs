//! Persists the ends with which a log was opened, as long as offsets of groups may lie beyond them.
//!
//! The next open compares these offsets with the end of the log (`group::moving_back`). After an append, that end no
//! longer shows that they refer to lost records. `logstead-unsettled` has one line for each [`UnsettledEnd`]: the
//! partition of the offsets topic, the end, and `compared_to` if it is known.
//! ```text
//! logstead-unsettled 1
//! 0 33 120
//! 1 33
//! crc32 0a1b2c3d
//! ```
//!
//! Invariants:
//! - No record is appended beyond an unsettled end before the file durably has that end. Markers are exempt, because a
//!   group that skips one misses nothing.
//! - The file is brought up to date before an offset of this partition is committed. A line without `compared_to` would
//!   apply to that offset too.
//! - A log whose ends are settled before its first append never has the file.

use std::path::Path;
use std::str::Lines;

use super::LogCore;
use super::env::LogEnv;
use super::env::opened::UnsettledEnd;
use crate::base::error::Result;
use crate::base::sync::{AtomicBool, Mutex, Ordering, Rank};
use crate::disk::{TextFile, remove_if_exists};

pub(super) const FILE_NAME: &str = "logstead-unsettled";

const FILE: TextFile = TextFile(FILE_NAME);

/// The state of [`FILE_NAME`] in the directory of a log.
#[derive(Debug)]
pub(crate) struct UnsettledFile {
    /// The durable content, which is empty without a file. `None` if the file is corrupt, or in doubt after a failed
    /// change. Locked while the file changes.
    stored: Mutex<Option<Vec<UnsettledEnd>>>,
    /// Whether `stored` is anything but empty.
    may_exist: AtomicBool,
    /// Set until the first update, because the end of this open is not in the file yet.
    is_due: AtomicBool,
}

impl UnsettledFile {
    /// Reads the file if the listing of `dir` has it. A corrupt file is logged, and replaced by the next update.
    pub(super) fn open(env: &LogEnv, dir: &Path, is_listed: bool) -> Result<Self> {
        let is_needed = is_listed && !env.is_read_only();
        let read = if is_needed { FILE.read(env.storage.as_ref(), dir, parse) } else { Ok(None) };
        let stored = match read {
            Ok(None) => Some(Vec::new()),
            // A removal that was interrupted can leave a file without ends.
            Ok(Some(ends)) if ends.is_empty() => None,
            Ok(Some(ends)) => Some(ends),
            Err(error) if error.is_corrupt() => {
                env.failures.warn(format_args!(
                    "{error}; groups may skip records that were appended after this partition had lost others, so \
                     check their offsets"
                ));
                None
            }
            Err(error) => return Err(error),
        };
        if is_needed {
            env.opened.note_file();
        }
        let stored = Mutex::ranked(Rank::Unsettled, stored);
        Ok(UnsettledFile { stored, may_exist: is_needed.into(), is_due: true.into() })
    }

    /// Returns the ends that the file is known to have.
    pub(crate) fn ends(&self) -> Vec<UnsettledEnd> {
        self.stored.lock().clone().unwrap_or_default()
    }

    pub(crate) fn may_exist(&self) -> bool {
        self.may_exist.load(Ordering::Acquire)
    }

    /// Must precede an append of records. It can sync a file, so the tail must not be locked.
    #[inline]
    pub(super) fn before_append(&self, log: &LogCore) -> Result<()> {
        if self.is_due.load(Ordering::Acquire) { self.before_first_append(log) } else { Ok(()) }
    }

    #[cold]
    fn before_first_append(&self, log: &LogCore) -> Result<()> {
        // A move is itself an append to the offsets log, and waits for decisions in the state log.
        if log.has_commits() {
            self.is_due.store(false, Ordering::Release);
            return Ok(());
        }
        let Some(store) = log.env.settling.get() else { return Ok(()) };
        self.update(log, || store.unsettled_ends(log.topic(), log.partition))
    }

    /// Durably replaces the file by the result of `unsettled`, or removes it if that is empty. A closed log changes
    /// nothing, because its directory may belong to the next log.
    pub(crate) fn update(
        &self,
        log: &LogCore,
        unsettled: impl FnOnce() -> Result<Vec<UnsettledEnd>>,
    ) -> Result<()> {
        let mut stored = self.stored.lock();
        if log.is_closed() {
            return Ok(());
        }
        let ends = lowest(unsettled()?);
        if stored.as_ref() != Some(&ends) {
            let is_in_doubt = stored.is_none();
            *stored = None;
            self.may_exist.store(true, Ordering::Release);
            if let Err(error) = write(log, &ends, is_in_doubt) {
                log.env.opened.note_file();
                return Err(error);
            }
        }
        if !ends.is_empty() {
            log.env.opened.note_file();
        }
        self.may_exist.store(!ends.is_empty(), Ordering::Release);
        self.is_due.store(false, Ordering::Release);
        *stored = Some(ends);
        Ok(())
    }

    /// Waits for an update that began before the log was closed.
    pub(super) fn wait_for_update(&self) {
        drop(self.stored.lock());
    }
}

/// Drops each end that a lower one implies, so that the file does not grow with each open.
fn lowest(mut ends: Vec<UnsettledEnd>) -> Vec<UnsettledEnd> {
    ends.sort_by_key(|end| (end.offsets_partition, end.compared_to, end.offset));
    ends.dedup_by_key(|end| (end.offsets_partition, end.compared_to));
    ends
}

fn write(log: &LogCore, ends: &[UnsettledEnd], is_in_doubt: bool) -> Result<()> {
    let storage = log.env.storage.as_ref();
    if !ends.is_empty() {
        return FILE.write(storage, &log.dir, &text(ends));
    }
    if is_in_doubt {
        // After a failed sync of the directory, a repeated one can succeed without writing the removal.
        FILE.write(storage, &log.dir, "")?;
    }
    remove_if_exists(storage, &log.dir.join(FILE_NAME))?;
    storage.sync_dir(&log.dir)
}

fn text(ends: &[UnsettledEnd]) -> String {
    let line = |UnsettledEnd { offsets_partition, offset, compared_to }: &UnsettledEnd| match compared_to {
        Some(compared_to) => format!("{offsets_partition} {offset} {compared_to}\n"),
        None => format!("{offsets_partition} {offset}\n"),
    };
    ends.iter().map(line).collect()
}

fn parse(lines: Lines<'_>) -> Option<Vec<UnsettledEnd>> {
    let parse_line = |line: &str| {
        let mut numbers =
            line.split(' ').map(|number| number.parse::<i64>().ok().filter(|number| *number >= 0));
        let offsets_partition = i32::try_from(numbers.next()??).ok()?;
        let offset = numbers.next()??;
        let compared_to = match numbers.next() {
            Some(number) => Some(number?),
            None => None,
        };
        numbers.next().is_none().then_some(UnsettledEnd { offsets_partition, offset, compared_to })
    };
    lines.map(parse_line).collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    fn end(offsets_partition: i32, offset: i64, compared_to: Option<i64>) -> UnsettledEnd {
        UnsettledEnd { offsets_partition, offset, compared_to }
    }

    #[test]
    fn the_format_is_fixed() {
        let ends = vec![end(0, 33, Some(120)), end(1, 33, None)];
        assert_eq!(text(&ends), "0 33 120\n1 33\n");
        assert_eq!(parse(text(&ends).lines()), Some(ends));
        for invalid in ["0", "0 -1", "-1 3", "0 3 x", "0 3 4 5", "4294967296 3"] {
            assert_eq!(parse(invalid.lines()), None, "{invalid:?}");
        }
    }

    #[test]
    fn only_the_lowest_end_for_the_same_commits_is_kept() {
        let ends = vec![end(0, 9, None), end(1, 9, None), end(0, 5, None), end(0, 7, Some(3))];
        assert_eq!(lowest(ends), [end(0, 5, None), end(0, 7, Some(3)), end(1, 9, None)]);
    }
}
