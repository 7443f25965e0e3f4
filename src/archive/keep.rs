//! How long an archive keeps its history. An archiver with this setting stores it in the archive, for those without it.
//!
//! Each change is an object `keep/<n>` with the next number. Its text is the time in milliseconds, and a checksum.

use std::time::Duration;

use super::reader::{Archive, is_full, unless_damaged};
use super::state::{ObjectKind, ObjectName};
use crate::error::{Error, Result};
use crate::storage::TextFile;
use crate::sync::{AtomicBool, Ordering};

const DEFAULT: Duration = Duration::from_secs(30 * 86_400);

const FILE: TextFile = TextFile("logstead-keep");

const BYTES_MAX: u64 = 1_024;

pub(super) struct Keep {
    /// The setting of this archiver.
    own: Option<Duration>,
    /// Whether the archive has had it. A value that another archiver stores later is not replaced.
    is_stored: AtomicBool,
}

impl Keep {
    pub(super) fn new(own: Option<Duration>) -> Keep {
        let in_ms = |own: Duration| Duration::from_millis(own.as_millis().try_into().unwrap_or(u64::MAX));
        Keep { own: own.map(in_ms), is_stored: AtomicBool::new(false) }
    }

    pub(super) fn is_to_store(&self) -> bool {
        self.own.is_some() && !self.is_stored.load(Ordering::Acquire)
    }

    /// Stores the setting of this archiver if that is due, and returns the time by which it prunes.
    pub(super) fn settle(&self, archive: &Archive) -> Result<Duration> {
        let numbers = archive.numbered_objects(ObjectKind::Keep)?;
        let stored = numbers.last().map(|number| unless_damaged(read(archive, *number))).transpose()?;
        let own = match (self.own, stored) {
            (None, stored) => return stored.unwrap_or(Ok(DEFAULT)),
            (Some(own), Some(Ok(stored))) if own == stored || !self.is_to_store() => {
                self.is_stored.store(true, Ordering::Release);
                return Ok(own.max(stored));
            }
            (Some(own), _) => own,
        };
        let next = numbers.last().map_or(1, |last| last.saturating_add(1));
        let text = FILE.encode(&format!("keep.ms={}\n", own.as_millis()));
        match archive.put(name(next), &text) {
            // The archive is full. A later call stores the setting, after pruning has freed space.
            Err(error) if is_full(&error) => return Ok(own),
            put => self.is_stored.store(put?, Ordering::Release),
        }
        // The one before the new one stays, so that a listing at this moment has at least one of them.
        for number in numbers.iter().rev().skip(1) {
            archive.delete(name(*number))?;
        }
        Ok(own)
    }
}

/// Returns the error for a stored setting that is damaged.
pub(super) fn damage(archive: &Archive) -> Result<Option<Error>> {
    let Some(last) = archive.numbered_objects(ObjectKind::Keep)?.pop() else { return Ok(None) };
    Ok(unless_damaged(read(archive, last))?.err())
}

fn name(number: u64) -> ObjectName {
    ObjectName { kind: ObjectKind::Keep, round: number, id: 0 }
}

fn read(archive: &Archive, number: u64) -> Result<Duration> {
    let bytes = archive.get_some(name(number), 0..BYTES_MAX)?.unwrap_or_default();
    let ms = FILE.parse(&bytes, |mut lines| lines.next()?.strip_prefix("keep.ms=")?.parse().ok()).ok();
    let why =
        "it says how long the history is kept, so nothing is pruned until an archiver sets \"keep\" again";
    ms.map(Duration::from_millis).ok_or_else(|| archive.damaged(name(number), why))
}
