//! Writes runs, from entries in memory or by merging adjacent runs.

use std::ops::Range;
use std::path::Path;

use super::run::{BLOCK_BYTES, BUCKETS, ENTRY_BYTES, HEAD_BYTES};
use super::{Entry, Head, LastIndexed, Run};
use crate::base::error::{ErrorKind, Result};
use crate::base::sync::Arc;
use crate::base::sys::MappedVec;
use crate::base::types::Offset;
use crate::disk::{File, Open, Storage};

/// How many bytes a merge collects before it writes whole blocks.
const BUFFER_BYTES: usize = 64 * 1024;

/// How many entries of each run a merge reads at once.
const READ_ENTRIES: usize = 1024;

/// The file of a run that is being written. The head is written last, so that an incomplete file is never valid.
struct RunWriter {
    file: Arc<dyn File>,
    buffer: Vec<u8>,
    position: usize,
    sums: Vec<u8>,
}

impl RunWriter {
    fn new(file: &Arc<dyn File>) -> RunWriter {
        let buffer = Vec::with_capacity(BUFFER_BYTES + ENTRY_BYTES);
        RunWriter { file: Arc::clone(file), buffer, position: HEAD_BYTES, sums: Vec::new() }
    }

    fn put(&mut self, bytes: &[u8]) -> Result<()> {
        self.buffer.extend_from_slice(bytes);
        if self.buffer.len() >= BUFFER_BYTES {
            self.flush(self.buffer.len() / BLOCK_BYTES * BLOCK_BYTES)
        } else {
            Ok(())
        }
    }

    fn flush(&mut self, len: usize) -> Result<()> {
        let bytes = &self.buffer[..len];
        self.sums.extend(sums(bytes));
        // An index can be rebuilt, so these bytes do not count as unsynced data.
        self.file.write_hint(bytes, self.position as u64)?;
        self.position += len;
        self.buffer.drain(..len);
        Ok(())
    }

    fn finish(mut self, head: &Head) -> Result<()> {
        self.flush(self.buffer.len())?;
        self.file.write_hint(&self.sums, self.position as u64)?;
        self.file.write_hint(&head.encode(), 0)
    }
}

/// Returns the checksum of each block of `bytes`, which must begin at a block boundary.
fn sums(bytes: &[u8]) -> impl Iterator<Item = u8> + '_ {
    bytes.chunks(BLOCK_BYTES).flat_map(|block| crc32c::crc32c(block).to_le_bytes())
}

/// Fills the directory of a run. The entries of a run are grouped into buckets by their hashes, and the directory says
/// where each bucket is. `starts` has the index of the first entry of each bucket, followed by the number of entries.
fn fill_directory(directory: &mut [u8], head: &Head, starts: &[u32]) {
    if head.has_full_directory() {
        let slots = directory.as_chunks_mut().0.iter_mut();
        for (slot, start) in slots.zip(starts) {
            *slot = start.to_le_bytes();
        }
        return;
    }
    // A run with few entries has a shorter form of the directory: one slot for each entry, with the number of that
    // entry's bucket.
    let slots = directory.as_chunks_mut().0;
    for (bucket, bounds) in starts.windows(2).enumerate() {
        let entries = bounds[0] as usize..bounds[1] as usize;
        if !entries.is_empty() {
            slots[entries].fill((bucket as u16).to_le_bytes());
        }
    }
}

/// Encodes an entry.
fn entry(sort_key: u64, position: u32) -> [u8; ENTRY_BYTES] {
    let mut bytes = [0; ENTRY_BYTES];
    bytes[..8].copy_from_slice(&sort_key.to_le_bytes());
    bytes[8..].copy_from_slice(&position.to_le_bytes());
    bytes
}

/// Decodes an entry into its sort key and its position.
fn parse(entry: &[u8; ENTRY_BYTES]) -> (u64, u32) {
    let [a, b, c, d, e, f, g, h, position @ ..] = *entry;
    (u64::from_le_bytes([a, b, c, d, e, f, g, h]), u32::from_le_bytes(position))
}

/// Creates the file for a run. An older file with this name may be mapped or have other hard links, so it is removed
/// and not overwritten.
fn create(storage: &dyn Storage, dir: &Path, head: &Head) -> Result<Arc<dyn File>> {
    let path = dir.join(head.name());
    match storage.open(&path, Open::New) {
        Err(error) if error.is_already_exists_error() => {
            storage.remove_file(&path)?;
            storage.open(&path, Open::New)
        }
        file => file,
    }
}

impl Run {
    /// Creates a run from entries in any order, and writes it to a file in the directory `location`. Without a
    /// directory, or if the write fails, for example on a full disk, the run exists only in memory.
    pub(crate) fn write(
        location: Option<(&dyn Storage, &Path)>,
        mut head: Head,
        entries: impl ExactSizeIterator<Item = Entry> + Clone,
    ) -> Result<Run> {
        head.count = u32::try_from(entries.len()).unwrap_or(u32::MAX);
        let bytes = encode(&head, entries);
        if let Some((storage, dir)) = location
            && let Ok(file) = create(storage, dir, &head)
        {
            // An index can be rebuilt, so it is written with `write_hint`, whose bytes may be lost and need no sync.
            let written = file.write_hint(&bytes, 0).and_then(|()| Run::open(storage, dir, &head.name()));
            drop(file);
            if let Ok(Some(run)) = written {
                return Ok(run);
            }
            let _ = storage.remove_file(&dir.join(head.name()));
        }
        Ok(Run::in_memory(head, bytes.to_vec()))
    }

    /// Merges runs with adjacent ranges of offsets into a new file, and opens it. The file is synced if `sync` is set.
    /// Returns [`ErrorKind::Closed`] if `stop` returns `true`, or if `runs` is empty.
    pub(crate) fn merge(
        storage: &dyn Storage,
        dir: &Path,
        runs: &[Arc<Run>],
        sync: bool,
        stop: &dyn Fn() -> bool,
    ) -> Result<Run> {
        let (Some(first), Some(last)) = (runs.first(), runs.last()) else {
            return Err(ErrorKind::Closed.into());
        };
        // The merged run gets the last indexed batch of the newest run
        // that has one.
        let last_batches = runs.iter().rev().map(|run| run.head.last);
        let last_batch =
            last_batches.into_iter().find(|last| *last != LastIndexed::NONE).unwrap_or(LastIndexed::NONE);
        let head = Head { from: first.head.from, last: last_batch, ..last.head };
        let inputs = runs.iter().map(|run| MergeInput::new(run, head.from)).collect::<Result<_>>()?;
        Run::of_inputs(storage, dir, head, inputs, sync, stop)
    }

    /// Rewrites this run: drops its entries for `offsets`, and merges in the entries of the runs `parts` instead. The
    /// new file takes the name of the old one. Returns `ErrorKind::Closed` if `stop` returns `true`.
    pub(crate) fn patched(
        &self,
        storage: &dyn Storage,
        dir: &Path,
        offsets: &Range<Offset>,
        parts: &[Arc<Run>],
        stop: &dyn Fn() -> bool,
    ) -> Result<Run> {
        let mut head = self.head;
        let mut inputs = vec![MergeInput::new(self, head.from)?.without(offsets)?];
        for part in parts {
            inputs.push(MergeInput::new(part, head.from)?);
            // The head of a run identifies the last batch that it has indexed. If the replaced offsets reach the end of
            // this run, that batch comes from `parts`.
            if offsets.end == head.to && part.head.last != LastIndexed::NONE {
                head.last = part.head.last;
            }
        }
        let sync = true;
        Run::of_inputs(storage, dir, head, inputs, sync, stop)
    }

    /// Copies the entries before the offset `to` into a new file, and opens it. `last` is the last batch before `to`.
    pub(crate) fn truncated(
        &self,
        storage: &dyn Storage,
        dir: &Path,
        to: Offset,
        last: LastIndexed,
        stop: &dyn Fn() -> bool,
    ) -> Result<Run> {
        let input = MergeInput::new(self, self.head.from)?.without(&(to..self.head.to))?;
        let sync = false;
        Run::of_inputs(storage, dir, Head { to, last, ..self.head }, vec![input], sync, stop)
    }

    /// Merges `inputs` into a new file with this `head`, and opens it. After an error the file is removed.
    fn of_inputs(
        storage: &dyn Storage,
        dir: &Path,
        mut head: Head,
        inputs: Vec<MergeInput<'_>>,
        sync: bool,
        stop: &dyn Fn() -> bool,
    ) -> Result<Run> {
        // `last_run` is needed only so that an error about damage can name a file.
        let last_run = inputs.last().ok_or(ErrorKind::Closed)?.run;
        // The last of the bucket starts is the number of entries.
        let entry_count = inputs.iter().map(|input| u64::from(input.kept_starts()[BUCKETS])).sum::<u64>();
        head.count = u32::try_from(entry_count).map_err(|_| last_run.damaged())?;
        let file = create(storage, dir, &head)?;
        let merged = merge_into(&file, &head, inputs, stop).and_then(|()| {
            if sync {
                file.sync_data()?;
            }
            Run::open(storage, dir, &head.name())?.ok_or_else(|| last_run.damaged())
        });
        if merged.is_err() {
            let _ = storage.remove_file(&dir.join(head.name()));
        }
        merged
    }
}

/// Returns the bytes of a run's file. The entries are distributed to buckets by their hashes with a counting sort, and
/// each bucket is then sorted. They are preceded by the directory, a table that says where each bucket is.
fn encode(head: &Head, entries: impl Iterator<Item = Entry> + Clone) -> MappedVec<u8> {
    let bucket = |entry: &Entry| (entry.hash >> 32) as usize % BUCKETS;
    let starts = &mut *MappedVec::filled(0, BUCKETS + 1);
    // Count the entries of each bucket, and sum the counts up to get the index of each bucket's first entry.
    for entry in entries.clone() {
        starts[bucket(&entry) + 1] += 1;
    }
    for bucket in 0..BUCKETS {
        starts[bucket + 1] += starts[bucket];
    }
    file_of(head, |body| {
        let (directory, slots) = body.split_at_mut(head.directory_bytes());
        fill_directory(directory, head, starts);
        let slots = slots.as_chunks_mut().0;
        // Each start is used as the write cursor of its bucket, so it ends up as the bucket's end.
        let ends = starts;
        for source in entries {
            let end = &mut ends[bucket(&source)];
            slots[*end as usize] = entry(sort_key(source.hash, source.offset - head.from), source.position);
            *end += 1;
        }
        // Sort each bucket.
        let mut start = 0;
        for end in ends.iter().map(|end| *end as usize) {
            if end - start > 1 {
                slots[start..end].sort_unstable_by_key(parse);
            }
            start = end;
        }
    })
}

/// Returns a file with its head and its checksums. `fill` writes the directory and the entries.
fn file_of(head: &Head, fill: impl FnOnce(&mut [u8])) -> MappedVec<u8> {
    let mut bytes = MappedVec::filled(0, head.file_bytes());
    bytes[..HEAD_BYTES].copy_from_slice(&head.encode());
    let (body, rest) = bytes[HEAD_BYTES..].split_at_mut(head.body_bytes());
    fill(body);
    for (slot, byte) in rest.iter_mut().zip(sums(body)) {
        *slot = byte;
    }
    bytes
}

#[cfg(feature = "testing")]
impl Head {
    /// Returns a file with correct checksums, whose directory and entries begin with any bytes.
    pub(crate) fn file_with(&self, bytes: &[u8]) -> Vec<u8> {
        let file = file_of(self, |body| {
            for (slot, byte) in body.iter_mut().zip(bytes) {
                *slot = *byte;
            }
        });
        file.to_vec()
    }
}

/// Returns the key by which the entries of a bucket are sorted: the low 32 bits of the hash, then the relative offset.
fn sort_key(hash: u64, delta: i64) -> u64 {
    u64::from(hash as u32) << 32 | u64::from(u32::try_from(delta).unwrap_or(u32::MAX))
}

/// A run that is being merged.
struct MergeInput<'r> {
    run: &'r Run,
    /// The index of the first entry of each bucket.
    starts: MappedVec<u32>,
    /// The difference between the first offsets of this run and of the merged one.
    shift: u64,
    next: usize,
    chunk: Vec<u8>,
    /// The index of the first entry in `chunk`.
    chunk_start: usize,
    /// The offsets whose entries are dropped, and the values of `starts` without those entries.
    excluded: Option<(Range<Offset>, MappedVec<u32>)>,
}

impl<'r> MergeInput<'r> {
    /// `from` is the first offset of the merged run.
    fn new(run: &'r Run, from: Offset) -> Result<Self> {
        let starts = run.directory()?;
        let shift = (run.head.from - from) as u64;
        Ok(MergeInput { run, starts, shift, next: 0, chunk: Vec::new(), chunk_start: 0, excluded: None })
    }

    /// Excludes the entries for `offsets` from the merge. The merged run must have the same first offset as the run of
    /// this input, because `keeps` takes the offset in a sort key as relative to that of this input.
    fn without(mut self, offsets: &Range<Offset>) -> Result<Self> {
        // Set `excluded` first, because `keeps` reads it. One pass then counts the kept entries of each bucket, and the
        // input is rewound.
        self.excluded = Some((offsets.clone(), MappedVec::new()));
        let mut kept_starts = MappedVec::filled(0, BUCKETS + 1);
        for bucket in 0..BUCKETS {
            kept_starts[bucket + 1] = kept_starts[bucket];
            while let Some((sort_key, _)) = self.peek(bucket)? {
                kept_starts[bucket + 1] += u32::from(self.keeps(sort_key));
                self.next += 1;
            }
        }
        Ok(MergeInput {
            next: 0,
            chunk: Vec::new(),
            chunk_start: 0,
            excluded: Some((offsets.clone(), kept_starts)),
            ..self
        })
    }

    /// Returns the bucket starts of the entries that this input contributes.
    fn kept_starts(&self) -> &[u32] {
        self.excluded.as_ref().map_or(&self.starts, |(_, kept_starts)| kept_starts)
    }

    fn keeps(&self, sort_key: u64) -> bool {
        let offset = self.run.head.from.saturating_add(Offset::from(sort_key as u32));
        self.excluded.as_ref().is_none_or(|(offsets, _)| !offsets.contains(&offset))
    }

    /// Returns the next entry of this input without consuming it: its sort key, and the position of its batch in the
    /// segment. Returns `None` at the end of `bucket`.
    fn peek(&mut self, bucket: usize) -> Result<Option<(u64, u32)>> {
        if self.next >= self.starts[bucket + 1] as usize {
            return Ok(None);
        }
        // Read the next chunk of entries if the current one is used up.
        if self.next >= self.chunk_start + self.chunk.len() / ENTRY_BYTES {
            let end = (self.next + READ_ENTRIES).min(self.run.head.count as usize);
            self.run.copy_entries(self.next..end, &mut self.chunk)?;
            self.chunk_start = self.next;
        }
        let entry = self.chunk.as_chunks::<ENTRY_BYTES>().0.get(self.next - self.chunk_start);
        let (sort_key, position) = entry.map(parse).ok_or_else(|| self.run.damaged())?;
        // The low bits of a sort key are the record's offset, relative to the first offset of its index file. Adding
        // `shift` makes it relative to the first offset of the merged file.
        Ok(Some((sort_key.wrapping_add(self.shift), position)))
    }
}

/// Writes the k-way merge of `inputs` to `file`, bucket by bucket. The memory does not depend on the number of entries.
fn merge_into(
    file: &Arc<dyn File>,
    head: &Head,
    mut inputs: Vec<MergeInput<'_>>,
    stop: &dyn Fn() -> bool,
) -> Result<()> {
    // First write the directory, the table that says at which entry each hash bucket starts. A bucket of the merged
    // file starts at the sum of its starts in the inputs.
    let mut starts = MappedVec::filled(0, BUCKETS + 1);
    for input in &inputs {
        for (merged_start, input_start) in starts.iter_mut().zip(input.kept_starts()) {
            *merged_start += input_start;
        }
    }
    let mut directory = MappedVec::filled(0, head.directory_bytes());
    fill_directory(&mut directory, head, &starts);
    let mut output = RunWriter::new(file);
    for chunk in directory.chunks(BUFFER_BYTES) {
        output.put(chunk)?;
    }
    for bucket in 0..BUCKETS {
        if bucket % 256 == 0 && stop() {
            return Err(ErrorKind::Closed.into());
        }
        merge_bucket(&mut inputs, bucket, &mut output)?;
    }
    output.finish(head)
}

/// Writes the entries that `inputs` have in `bucket` to `output` in ascending order, except the excluded ones.
#[inline]
fn merge_bucket(inputs: &mut [MergeInput<'_>], bucket: usize, output: &mut RunWriter) -> Result<()> {
    loop {
        // The least next entry of all inputs, and the index of its input.
        let mut least = None;
        for (i, input) in inputs.iter_mut().enumerate() {
            if let Some(entry) = input.peek(bucket)?
                && least.is_none_or(|(least, _)| entry < least)
            {
                least = Some((entry, i));
            }
        }
        let Some(((sort_key, position), i)) = least else { return Ok(()) };
        if inputs[i].keeps(sort_key) {
            output.put(&entry(sort_key, position))?;
        }
        inputs[i].next += 1;
    }
}
