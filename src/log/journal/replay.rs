//! Writes the entries of the journal to the files of their partitions. This can be interrupted and repeated.

use std::path::{Path, PathBuf};

use super::files::{self, Content, DIR_NAME};
use super::format::{self, Entry, TopicTag};
use crate::base::error::{Error, ErrorKind, Result, Unreadable, is_code_of_bad_block, op};
use crate::base::sync::{Mutex, in_parallel};
use crate::disk::{self, File, Open, Storage, detach, detach_without, find_bad_blocks, read_small};
use crate::format::segment::name::{self, SegmentFile};
use crate::log::flush::committed_file::{self, Committed};

const BAD_BLOCK_ADVICE: &str = "the journal keeps its records for this file, so try again, and if a block of it \
     stays unreadable, run \"logstead repair --from BACKUP --accept-loss --execute\"";

/// The result of [`replay_all`].
#[derive(Debug, Default)]
pub(crate) struct Replayed {
    /// The files of the journal that are missing or damaged.
    pub(crate) damaged: Vec<PathBuf>,
    /// The partitions whose entries the journal still has, and why.
    pub(crate) failed: Vec<((String, i32), Error)>,
}

/// Replays the journal that an earlier process has left, and removes the replayed entries from it. The store must be
/// locked. The journal keeps the entries of each partition that cannot be written. It keeps all entries if the disk is
/// too full to rewrite it.
pub(crate) fn replay_all(
    storage: &dyn Storage,
    root: &Path,
    threads: usize,
    unreadable: Unreadable,
) -> Result<Replayed> {
    // A frame must not be used before it is durable, because a later replay has to find it again.
    let content =
        Content::read(storage, root, unreadable, |file| file.sync_data().and_then(|()| file.drop_cache()))?;
    let damaged = content.judge(storage, root)?;
    let entries = content.entries();
    // Refuse the store if the directory of a partition now belongs to another topic than its entries do. If the topic
    // id cannot be read, that error is ignored here, because the write of that partition fails with it below.
    let is_foreign = |entries: &&[Entry<'_>]| is_of_other_topic(storage, root, entries).unwrap_or(false);
    if let Some(entries) = format::by_partition(&entries).find(is_foreign) {
        return Err(other_topic(root, &entries[0]));
    }
    // Damage must be recorded before the journal is changed. If that fails, the partitions are still written, and the
    // error is handled below.
    let damage_recorded = files::note_damage(storage, root, &damaged);
    let partitions: Vec<_> = format::by_partition(&entries).collect();
    let write_all = || write_partitions(storage, root, threads, &partitions, content.modified_ms, unreadable);
    let mut failed = write_all();
    if damage_recorded.is_ok() && failed.iter().any(|(_, error)| error.is_full()) {
        // Free the unused space of the journal's own files, and try again.
        content.release_zeros(storage, root);
        failed = write_all();
    }
    // Rewrite the journal with only the entries that could not be written.
    let unwritten: Vec<Entry<'_>> = failed.iter().flat_map(|(entries, _)| *entries).copied().collect();
    match damage_recorded.and_then(|()| files::keep_only(storage, root, &unwritten)) {
        // The journal still has all entries, so every partition counts as failed.
        Err(full) if full.is_full() => {
            failed = partitions.iter().map(|entries| (*entries, full.clone())).collect()
        }
        rewritten => rewritten?,
    }
    let key = |entries: &[Entry<'_>]| entries.first().map(|first| (first.topic.to_owned(), first.partition));
    let failed = failed.into_iter().filter_map(|(entries, error)| Some((key(entries)?, error))).collect();
    Ok(Replayed { damaged, failed })
}

/// Writes the entries of each partition, in parallel. Returns the entries of those that have failed, with the error.
fn write_partitions<'e, 'b>(
    storage: &dyn Storage,
    root: &Path,
    threads: usize,
    partitions: &[&'e [Entry<'b>]],
    journal_ms: i64,
    unreadable: Unreadable,
) -> Vec<(&'e [Entry<'b>], Error)> {
    let failed = Mutex::new(Vec::new());
    // The result is not needed, because `failed` collects each error.
    let _ = in_parallel(threads, partitions, |entries| {
        let written = write_despite_bad_blocks(storage, root, entries, journal_ms, unreadable);
        written.inspect_err(|error| failed.lock().push((*entries, error.clone())))
    });
    std::mem::take(&mut *failed.lock())
}

/// Like [`write_partition`]. A write to a part of a block must read the rest, so it fails if the block is unreadable.
/// If the loss is accepted, such blocks become zeros, which the repair then treats as corruption.
fn write_despite_bad_blocks(
    storage: &dyn Storage,
    root: &Path,
    entries: &[Entry<'_>],
    journal_ms: i64,
    unreadable: Unreadable,
) -> Result<()> {
    let error = match write_partition(storage, root, entries, journal_ms) {
        Err(error) if has_device_failed_in_segment(&error) => error,
        written => return written,
    };
    if unreadable == Unreadable::Fail {
        return Err(error.advising(BAD_BLOCK_ADVICE));
    }
    let dir = root.join(entries[0].dir_name());
    let listed = storage.list(&dir)?;
    let mut has_replaced = false;
    for log in format::by_segment(entries).filter_map(|entries| target(&listed, &entries[0])) {
        let path = dir.join(&log.name);
        let bad_blocks = find_bad_blocks(storage.open(&path, Open::Read)?.as_ref(), 0..log.len)?;
        if bad_blocks.is_empty() {
            continue;
        }
        detach_without(storage, &path, log.len, &bad_blocks)?;
        has_replaced = true;
    }
    if has_replaced { write_partition(storage, root, entries, journal_ms) } else { Err(error) }
}

fn has_device_failed_in_segment(error: &Error) -> bool {
    let ErrorKind::Io { path, op: op::READ | op::WRITE, code: Some(code), .. } = error.kind() else {
        return false;
    };
    is_code_of_bad_block(*code) && path.to_string_lossy().ends_with(name::LOG_SUFFIX)
}

/// Returns the tag of the topic to which a directory belongs, or `None` if its id is missing or damaged.
pub(super) fn read_tag(storage: &dyn Storage, dir: &Path) -> Result<Option<TopicTag>> {
    let text = match read_small(storage, &dir.join("partition.metadata")) {
        Err(error) if error.is_corrupt() => return Ok(None),
        text => text?.unwrap_or_default(),
    };
    let tag = text.strip_prefix(b"version: 0\ntopic_id: ").and_then(|id| id.first_chunk().copied());
    Ok(tag.filter(|tag: &TopicTag| tag.iter().all(u8::is_ascii_graphic)))
}

/// Returns true if the directory for the entries of a partition has another topic id. `partition.metadata` has no
/// checksum, so an id that differs in up to two characters counts as damaged and not as different.
pub(super) fn is_of_other_topic(storage: &dyn Storage, root: &Path, entries: &[Entry<'_>]) -> Result<bool> {
    let Some(found) = read_tag(storage, &root.join(entries[0].dir_name()))? else { return Ok(false) };
    let differs = |tag: TopicTag| tag.into_iter().zip(found).filter(|(one, other)| one != other).count() > 2;
    Ok(entries.iter().filter_map(|entry| entry.tag).any(differs))
}

#[cold]
pub(super) fn other_topic(root: &Path, entry: &Entry<'_>) -> Error {
    let why = format!(
        "its {DIR_NAME} has records for {}, but that directory is now of another topic; put the original directory \
         back, or remove {DIR_NAME} if it is left from another store",
        entry.dir_name()
    );
    ErrorKind::NotAStore { path: root.to_owned(), why }.into()
}

/// Returns the `.log` in `listed` to which an entry must be written, or `None` if retention has removed it or it was
/// compacted. A segment with a digest was compacted, so only a journal that was copied at another time has entries for
/// it.
pub(super) fn target<'l>(listed: &'l [disk::Entry], entry: &Entry<'_>) -> Option<&'l disk::Entry> {
    let find = |name: String| listed.iter().find(|file| file.name == name);
    let log = find(name::log(entry.base))?;
    let is_compacted = find(name::digest(entry.base)).is_some();
    if is_compacted { None } else { Some(log) }
}

/// Returns true if the `.log` of an entry is missing although it was the last one, which is never removed.
fn is_lost(listed: &[disk::Entry], entry: &Entry<'_>) -> bool {
    let mut files = listed.iter().filter_map(|file| SegmentFile::parse(&file.name));
    !files.any(|file| matches!(file, SegmentFile::Log(base) if base >= entry.base))
}

/// Returns the end of the last of a partition's sorted entries.
pub(super) fn end_of(entries: &[Entry<'_>]) -> Option<Committed> {
    let last = entries.last()?;
    let position = u32::try_from(last.end()).ok()?;
    Some(Committed { segment_base: last.base, position, end_offset: last.next_offset })
}

/// Returns true if the partition in `dir` has a `logstead-committed` that lags behind `end`.
pub(super) fn lags_behind(storage: &dyn Storage, dir: &Path, end: Committed) -> Result<bool> {
    let stored = committed_file::read_consistent(storage, dir)?;
    Ok(stored.is_some_and(|stored| end.is_later_than(&stored)))
}

/// Writes the sorted entries of one partition, durably. `journal_ms` is when the journal was last written.
pub(super) fn write_partition(
    storage: &dyn Storage,
    root: &Path,
    entries: &[Entry<'_>],
    journal_ms: i64,
) -> Result<()> {
    let Some(first) = entries.first() else { return Ok(()) };
    let dir = root.join(first.dir_name());
    let listed = storage.list(&dir)?;
    if is_of_other_topic(storage, root, entries)? {
        return Err(other_topic(root, first));
    }
    for entries in format::by_segment(entries) {
        let path = dir.join(name::log(entries[0].base));
        match target(&listed, &entries[0]) {
            // The file is hard-linked. Replace it by a copy, so that the write does not change the other link.
            Some(log_file) if log_file.links > 1 => detach(storage, &path, log_file.len)?,
            Some(_) => {}
            // The directory is empty, so its disk may not be mounted. The write below fails, and the journal keeps the
            // entries.
            None if listed.is_empty() => {}
            // The segment is missing and no later one exists. The last segment is never deleted, so it was lost, and is
            // created again.
            None if is_lost(&listed, &entries[0]) => {
                storage.open(&path, Open::New).and_then(|_| storage.sync_dir(&dir))?
            }
            // Retention or a compaction has removed or replaced the segment, so its entries are no longer needed.
            None => continue,
        }
        write_segment(storage, &path, entries, journal_ms)?;
    }
    // If `logstead-committed` is behind the last entry, advance it to that entry's end. Recovery then reports the
    // records of a damaged frame before it as lost. The end is only a hint, so errors are ignored.
    if let Some(end) = end_of(entries)
        && lags_behind(storage, &dir, end).unwrap_or(false)
    {
        let _ = storage.open(&dir.join(committed_file::FILE_NAME), Open::Write).and_then(|file| {
            keeping_time(storage, file.as_ref(), journal_ms, || file.write_hint(&end.encode(), 0))
        });
    }
    Ok(())
}

/// Writes the sorted entries of one segment to its `.log` at `path`, durably, and preserves the modification time of
/// the file. `journal_ms` is when the journal was last written.
fn write_segment(storage: &dyn Storage, path: &Path, entries: &[Entry<'_>], journal_ms: i64) -> Result<()> {
    let file = storage.open(path, Open::Write)?;
    // After a failed write-back, the page cache can have pages that the device lacks. So sync the file and evict it
    // from the cache before writing to it.
    file.sync_data()?;
    file.drop_cache()?;
    keeping_time(storage, file.as_ref(), journal_ms, || {
        for run in entries.chunk_by(|one, next| one.end() == next.position) {
            let parts: Vec<_> = run.iter().map(|entry| entry.bytes).collect();
            file.write_all_at(&parts, run[0].position)?;
        }
        Ok(())
    })?;
    file.sync_data()
}

/// Calls `write`, and restores the file's modification time, from which recovery and readers determine whether the
/// machine has rebooted since the last write. `journal_ms` is when the journal was last written.
fn keeping_time(
    storage: &dyn Storage,
    file: &dyn File,
    journal_ms: i64,
    write: impl FnOnce() -> Result<()>,
) -> Result<()> {
    let modified_ms = match file.modified_ms()? {
        // The machine has rebooted since the journal was written, but the file was modified after that reboot. So an
        // interrupted replay has changed the file's time, and the journal's time is used instead.
        ms if storage.has_restarted_since(journal_ms) && !storage.has_restarted_since(ms) => journal_ms,
        ms => ms,
    };
    // A failed write can change the time too, and the next attempt would keep that one.
    let written = write();
    // Only the owner of a file may set its time, so an error is ignored. If the time is not restored, recovery may take
    // the effect of a crash for damage.
    let _ = file.set_modified_ms(modified_ms);
    written
}
