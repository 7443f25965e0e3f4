//! The directory of the journal, and its two files.

use std::path::{Path, PathBuf};
use std::sync::LazyLock;

use super::format::{self, ALIGNMENT, Entry, FIRST_FRAME, Frame, FrameBuilder, Header, Mark};
use crate::error::{Error, ErrorKind, Result};
use crate::limits::JOURNAL_FILE_BYTES_MAX;
use crate::storage::{File, Open, Storage, replace};
use crate::sync::Arc;

/// The directory in the root of a store. A broker does not start while it exists, because no partition has this name.
pub(crate) const DIR_NAME: &str = "logstead-journal";

const FILE_NAMES: [&str; 2] = ["frames-0", "frames-1"];

/// Zeros are synced in pieces of this size, so that a commit on the same device waits for one piece at most.
const ZEROS_BYTES: usize = 256 * 1024;

pub(super) fn paths(root: &Path) -> [PathBuf; 2] {
    FILE_NAMES.map(|name| root.join(DIR_NAME).join(name))
}

pub(super) fn new_mark() -> Result<Mark> {
    let mut mark = Mark::default();
    getrandom::fill(&mut mark).map_err(|error| Error::io(Path::new("getrandom"), "read", &error.into()))?;
    // Zeros must not look like a frame.
    mark[0] |= 1;
    Ok(mark)
}

/// Creates both files without frames, durably. Their blocks are written, so that a later sync changes no metadata.
pub(super) fn create(
    storage: &dyn Storage,
    root: &Path,
    len: usize,
    mark: Mark,
) -> Result<[Arc<dyn File>; 2]> {
    let dir = root.join(DIR_NAME);
    storage.create_dir(&dir)?;
    let [first, second] = paths(root).map(|path| {
        let file = storage.open(&path, Open::Truncate)?;
        let mut header = Header::encode(mark);
        header.resize(FIRST_FRAME, 0);
        file.write_at(&header, 0)?;
        clear(file.as_ref(), len).map(|()| file)
    });
    let files = [first?, second?];
    storage.sync_dir(&dir)?;
    storage.sync_dir(root)?;
    Ok(files)
}

/// Writes zeros from the first frame up to `end`, durably. The header of the first frame is zeroed and synced
/// before the rest, so that recovery does not take a partly emptied file for a [damaged](format::has_gap) one.
pub(super) fn clear(file: &dyn File, end: usize) -> Result<()> {
    if end > FIRST_FRAME + ALIGNMENT {
        file.write_at(&[0; ALIGNMENT], FIRST_FRAME as u64)?;
        file.sync_data()?;
    }
    // Any worker can do this, and the allocator would keep a freed buffer for each of them.
    static ZEROS: LazyLock<Vec<u8>> = LazyLock::new(|| vec![0; ZEROS_BYTES]);
    for at in (FIRST_FRAME..end).step_by(ZEROS_BYTES) {
        file.write_at(ZEROS.get(..end - at).unwrap_or(&ZEROS), at as u64)?;
        file.sync_data()?;
    }
    Ok(())
}

/// Replaces the files, durably, by ones that have only these entries. Without entries both are empty.
pub(super) fn keep_only(storage: &dyn Storage, root: &Path, entries: &[Entry<'_>]) -> Result<()> {
    let mut bytes = Vec::new();
    if !entries.is_empty() {
        let (mark, mut frame) = (new_mark()?, FrameBuilder::default());
        bytes = Header::encode(mark);
        bytes.resize(FIRST_FRAME, 0);
        frame.clear();
        entries.iter().for_each(|entry| frame.push(entry));
        bytes.extend_from_slice(frame.finish(mark));
    }
    let [first, second] = paths(root);
    replace(storage, &first, &bytes)?;
    replace(storage, &second, &[])
}

/// Removes the directory, durably, if it exists. Files of others stay, and then so does the directory.
pub(super) fn remove(storage: &dyn Storage, root: &Path) -> Result<()> {
    let dir = root.join(DIR_NAME);
    let entries = match storage.list(&dir) {
        Err(error) if error.is_not_found() => return Ok(()),
        entries => entries?,
    };
    let is_ours = |name: &str| FILE_NAMES.contains(&name.strip_suffix(".tmp").unwrap_or(name));
    for entry in entries.iter().filter(|entry| is_ours(&entry.name)) {
        storage.remove_file(&dir.join(&entry.name))?;
    }
    if entries.iter().all(|entry| is_ours(&entry.name)) {
        storage.remove_dir(&dir)?;
        storage.sync_dir(root)?;
    }
    Ok(())
}

/// Returns true if a journal that no process writes to has lost a file or a frame.
pub(crate) fn is_damaged(storage: &dyn Storage, root: &Path) -> Result<bool> {
    let content = Content::read(storage, root, |file| file.drop_cache())?;
    Ok(!content.damaged(root, &content.frames()).is_empty())
}

pub(crate) fn has_entries(storage: &dyn Storage, root: &Path) -> Result<bool> {
    Ok(!Content::read(storage, root, |_| Ok(()))?.entries().is_empty())
}

/// The content of both files. A missing file is empty.
#[derive(Debug, Default)]
pub(super) struct Content {
    files: [Vec<u8>; 2],
    marks: [Option<Mark>; 2],
    /// The files that are missing, or of which a part cannot be read.
    unreadable: [bool; 2],
    /// When the journal was last written, in milliseconds since 1970.
    pub(super) modified_ms: i64,
}

impl Content {
    /// Reads both files. `prepare` is called with each of them first.
    pub(super) fn read(
        storage: &dyn Storage,
        root: &Path,
        prepare: impl Fn(&dyn File) -> Result<()>,
    ) -> Result<Content> {
        let mut content = Content::default();
        for (number, path) in paths(root).into_iter().enumerate() {
            let file = match storage.open(&path, Open::Read) {
                Err(error) if error.is_not_found() => {
                    content.unreadable[number] = true;
                    continue;
                }
                file => file?,
            };
            prepare(file.as_ref())?;
            content.modified_ms = content.modified_ms.max(file.modified_ms()?);
            let (bytes, mut is_whole) = read_all(file.as_ref(), &path)?;
            match Header::decode(&bytes) {
                Header::Valid(mark) => content.marks[number] = Some(mark),
                Header::Damaged => is_whole &= bytes.is_empty(),
                Header::Unknown => {
                    let why = format!(
                        "a later version of logstead has left its {DIR_NAME}; open and close the store with that \
                         version"
                    );
                    return Err(ErrorKind::NotAStore { path: root.to_owned(), why }.into());
                }
            }
            content.unreadable[number] = !is_whole;
            content.files[number] = bytes;
        }
        Ok(content)
    }

    /// Forgets what follows `end` in a file, unless [`keep_only`] has replaced it by one with another mark.
    pub(super) fn truncate(&mut self, number: usize, mark: Mark, end: usize) {
        if self.marks[number].is_none_or(|found| found == mark) {
            self.files[number].truncate(end);
        }
    }

    /// Returns the whole frames of each file. Both files have the same mark, so one header is enough.
    pub(super) fn frames(&self) -> [Vec<Frame<'_>>; 2] {
        [0, 1].map(|number| {
            let mark = self.marks[number].or(self.marks[1 - number]);
            mark.map(|mark| format::frames(&self.files[number], mark)).unwrap_or_default()
        })
    }

    /// Returns the files that may have lost a frame. `frames` is the result of [`Content::frames`].
    pub(super) fn damaged(&self, root: &Path, frames: &[Vec<Frame<'_>>; 2]) -> Vec<PathBuf> {
        let is_damaged =
            |number: usize| self.unreadable[number] || format::has_gap(&self.files[number], &frames[number]);
        paths(root)
            .into_iter()
            .enumerate()
            .filter(|(number, _)| is_damaged(*number))
            .map(|(_, path)| path)
            .collect()
    }

    /// Returns the entries of all whole frames, [sorted](format::sort).
    pub(super) fn entries(&self) -> Vec<Entry<'_>> {
        sorted_entries(self.frames())
    }
}

/// Returns the entries of these frames, [sorted](format::sort) and without repeats.
pub(super) fn sorted_entries(frames: [Vec<Frame<'_>>; 2]) -> Vec<Entry<'_>> {
    let mut entries: Vec<_> = frames.into_iter().flatten().flat_map(|frame| frame.entries).collect();
    format::sort(&mut entries);
    entries.dedup();
    entries
}

/// Returns the bytes of a file, with zeros for blocks that the device cannot read, and whether it has read all.
fn read_all(file: &dyn File, path: &Path) -> Result<(Vec<u8>, bool)> {
    let len = file.len()?;
    let Some(len) = usize::try_from(len).ok().filter(|len| *len <= JOURNAL_FILE_BYTES_MAX) else {
        let why = format!("it has {len} bytes, but at most {JOURNAL_FILE_BYTES_MAX} are allowed");
        return Err(ErrorKind::BadFile { file: path.to_owned(), why }.into());
    };
    let read = |into: &mut [u8], at: usize| match file.read_at(into, at as u64) {
        Err(error) if error.is_unreadable() => Ok(false),
        read => read.map(|_| true),
    };
    let mut bytes = vec![0; len];
    let is_whole = read(&mut bytes, 0)?;
    for (number, block) in bytes.chunks_mut(FIRST_FRAME).enumerate().filter(|_| !is_whole) {
        read(block, number * FIRST_FRAME)?;
    }
    Ok((bytes, is_whole))
}
