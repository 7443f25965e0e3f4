//! How long an archive keeps its history. An archiver that has the setting `keep` stores it in the archive, so that
//! archivers without it use the same value.
//!
//! Each change is an object `keep/<n>` with the next number. Its text is the time in milliseconds, and a checksum.

use std::time::Duration;

use super::reader::{Archive, catch_damage, is_full};
use super::state::{ObjectKind, ObjectName};
use crate::base::error::{Error, Result};
use crate::base::sync::{AtomicBool, Ordering};
use crate::disk::TextFile;

const DEFAULT: Duration = Duration::from_secs(30 * 86_400);

const FILE: TextFile = TextFile("logstead-keep");

const BYTES_MAX: u64 = 1_024;

pub(super) struct Keep {
    /// The setting of this archiver.
    configured: Option<Duration>,
    /// Whether this archiver has stored its setting or found it stored. After that it does not overwrite the value of
    /// another archiver.
    is_stored: AtomicBool,
}

impl Keep {
    pub(super) fn new(configured: Option<Duration>) -> Keep {
        let truncate_to_ms = |configured: Duration| {
            Duration::from_millis(configured.as_millis().try_into().unwrap_or(u64::MAX))
        };
        Keep { configured: configured.map(truncate_to_ms), is_stored: AtomicBool::new(false) }
    }

    pub(super) fn needs_storing(&self) -> bool {
        self.configured.is_some() && !self.is_stored.load(Ordering::Acquire)
    }

    /// Stores this archiver's setting in the archive if that is still needed, and returns the retention time to prune
    /// by. If another archiver has stored a different value since, the longer one applies.
    pub(super) fn store_and_resolve(&self, archive: &Archive) -> Result<Duration> {
        let numbers = archive.numbered_objects(ObjectKind::Keep)?;
        let newest = numbers.last().map(|number| catch_damage(read(archive, *number))).transpose()?;
        let configured = match (self.configured, newest) {
            (None, newest) => return newest.unwrap_or(Ok(DEFAULT)),
            // Nothing to write: the archive has this value, or another archiver has replaced it after it was stored.
            (Some(configured), Some(Ok(stored))) if configured == stored || !self.needs_storing() => {
                self.is_stored.store(true, Ordering::Release);
                return Ok(configured.max(stored));
            }
            (Some(configured), _) => configured,
        };
        let next_number = numbers.last().map_or(1, |last| last.saturating_add(1));
        let text = FILE.encode(&format!("keep.ms={}\n", configured.as_millis()));
        match archive.put(name(next_number), &text) {
            // The archive is full. A later call stores the setting, after pruning has freed space.
            Err(error) if is_full(&error) => return Ok(configured),
            // If another archiver has taken this number, a later call tries again.
            is_created => self.is_stored.store(is_created?, Ordering::Release),
        }
        // Delete the old settings but keep the previous one, so that a concurrent listing finds at least one.
        for number in numbers.iter().rev().skip(1) {
            archive.delete(name(*number))?;
        }
        Ok(configured)
    }
}

/// Returns the error for a stored setting that is damaged.
pub(super) fn damage(archive: &Archive) -> Result<Option<Error>> {
    let Some(last) = archive.numbered_objects(ObjectKind::Keep)?.pop() else { return Ok(None) };
    Ok(catch_damage(read(archive, last))?.err())
}

fn name(number: u64) -> ObjectName {
    ObjectName { kind: ObjectKind::Keep, round: number, id: 0 }
}

fn read(archive: &Archive, number: u64) -> Result<Duration> {
    let bytes = archive.get_if_exists(name(number), 0..BYTES_MAX)?.unwrap_or_default();
    let ms = FILE.parse(&bytes, |mut lines| lines.next()?.strip_prefix("keep.ms=")?.parse().ok()).ok();
    let why =
        "it says how long the history is kept, so nothing is pruned until an archiver sets \"keep\" again";
    ms.map(Duration::from_millis).ok_or_else(|| archive.damaged(name(number), why))
}
