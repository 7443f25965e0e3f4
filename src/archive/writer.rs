//! Adds rounds to an archive: reads where it ends, checks that the store continues it, and decides what to send.
//!
//! Two writers are kept apart by the numbers of rounds, which can be put only once. A number becomes free again when
//! its round is pruned. So each writer has an object in [`WRITERS`], pruning deletes those of other writers first, and
//! a round counts only if the writer's object is still there after the put.
//!
//! Invariants:
//! - After any doubt about the last round, the archive is read again, and only then is the next cut taken.
//! - Extents are used again only in a partition that has the last batch that the archive has of it.

use std::io;

use super::capture::{Capture, CapturedPartition, CapturedSegment};
use super::config::ArchiveConfig;
use super::format::{FULL, Header};
use super::reader::{Archive, unless_damaged};
use super::state::{ArchivedSegment, Partition, PartitionId, State, Version, len_of};
use super::upload::{Job, Sent, Upload};
use crate::error::{Error, ErrorKind, Result};
use crate::limits::ARCHIVE_OBJECT_BYTES;
use crate::store::{ArchivedStore, ChangingPartitions, METADATA};
use crate::sync::Arc;

/// The folder with an object for each writer.
pub(super) const WRITERS: &str = "writers";

/// A full round follows after this time, so that what the store has deleted can expire.
const FULL_AFTER_MS: u64 = 86_400_000;

/// How often a round begins again because the store or the archive has changed meanwhile.
const ATTEMPTS: u32 = 10;

/// What kind of round is asked for. Each kind is also one of those before it.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord)]
pub(super) enum Wanted {
    #[default]
    Any,
    /// It builds on no other round.
    Full,
    /// It uses no object that the archive has.
    Resent,
}

#[derive(Clone)]
struct Link {
    header: Header,
    state: Arc<State>,
}

/// Where the archive ends.
#[derive(Default)]
struct End {
    /// The number of the last round, or 0 if there is none.
    number: u64,
    /// The store of the last round that can be read.
    store: Option<u64>,
    /// For each level, the last round with that level or a higher one. Empty if the last round cannot be read.
    links: Vec<Link>,
    /// Whether all partitions were compared with the store.
    is_compared: bool,
}

impl End {
    fn add(&mut self, header: Header, state: State) {
        let link = Link { header, state: Arc::new(state) };
        self.links.resize(usize::from(FULL) + 1, link.clone());
        self.links.iter_mut().take(usize::from(header.level) + 1).for_each(|older| *older = link.clone());
        (self.number, self.store) = (header.number, Some(header.store));
    }

    fn state(&self, level: u8) -> Arc<State> {
        self.links.get(usize::from(level)).map(|link| Arc::clone(&link.state)).unwrap_or_default()
    }
}

/// A cut that was compared with the archive.
struct Compared {
    capture: Capture,
    /// The partitions of the last round that the store continues.
    known: State,
    is_changed: bool,
    /// Whether the archive has another history, which this store takes over.
    takes_over: bool,
}

pub(super) struct Writer {
    archive: Archive,
    store: ArchivedStore,
    config: ArchiveConfig,
    /// The name of this writer's object.
    name: String,
    end: Option<End>,
    sent: Sent,
    busy: ChangingPartitions,
    /// Whether the archive has had the state of this store.
    has_succeeded: bool,
}

impl Writer {
    pub(super) fn new(archive: Archive, store: ArchivedStore, config: ArchiveConfig, name: String) -> Writer {
        let (end, sent, busy) = Default::default();
        Writer { archive, store, config, name, end, sent, busy, has_succeeded: false }
    }

    /// Returns an error if rounds cannot succeed. This adds no round.
    pub(super) fn check(&mut self) -> Result<()> {
        self.repeat(|writer, end| {
            // An empty archive continues every store.
            if end.number == 0 { Ok(Some(())) } else { writer.compare(end).map(|_| Some(())) }
        })
    }

    /// Returns a round that has everything that was committed before the call.
    pub(super) fn round(&mut self, wanted: Wanted) -> Result<Header> {
        let header = self.repeat(|writer, end| writer.try_round(end, wanted))?;
        self.has_succeeded = true;
        Ok(header)
    }

    /// Removes the object of this writer. If that fails, the next pruning does it.
    pub(super) fn leave(self) {
        if self.end.is_some() {
            let _ = self.archive.delete(&self.name);
        }
    }

    /// Repeats an attempt while the store changes, or while it returns `None` because the archive has changed.
    fn repeat<T>(&mut self, attempt: impl Fn(&mut Writer, &mut End) -> Result<Option<T>>) -> Result<T> {
        let mut failure = None;
        for _ in 0..ATTEMPTS {
            let mut end = self.end.take().map_or_else(|| self.read_end(), Ok)?;
            let outcome = attempt(self, &mut end);
            // A put without an answer may have happened.
            let is_known = outcome.as_ref().map_or_else(|error| !is_of_request(error), Option::is_some);
            self.end = is_known.then_some(end);
            match outcome {
                Ok(Some(done)) => return Ok(done),
                Ok(None) => failure = None,
                Err(error) if self.is_temporary(&error) => failure = Some(error),
                Err(error) => return Err(error),
            }
        }
        let (archive, why) =
            (self.archive.location.to_string(), "another archiver adds rounds all the time".to_owned());
        Err(failure.unwrap_or_else(|| ErrorKind::ArchiveUnavailable { archive, why }.into()))
    }

    /// Returns true if a partition was recovered, deleted or replaced after the cut.
    fn is_temporary(&self, error: &Error) -> bool {
        matches!(error.kind(), ErrorKind::Closed | ErrorKind::TopicDeleted { .. })
            || error.is_not_found()
            || error.is_moved() && self.store.env().is_read_only()
    }

    fn read_end(&mut self) -> Result<End> {
        let archive = &self.archive;
        if !self.is_registered()? {
            // If the object was there before, the pieces may be gone too.
            self.sent = Sent::default();
            archive.put(&self.name, b"1")?;
        }
        if archive.put(&self.name, b"1")? {
            let _ = archive.delete(&self.name);
            return Err(archive.refused(
                "it overwrites objects, so two writers could destroy it; use storage with conditional writes",
            ));
        }
        let (numbers, mut end) = (archive.numbers()?, End::default());
        for number in numbers.iter().rev() {
            let Ok(header) = unless_damaged(archive.header(*number))? else { continue };
            let replayed = archive.replay(&header, |header, state| end.add(*header, state.clone()));
            if unless_damaged(replayed)?.is_err() || numbers.last() != Some(number) {
                // The next round sends everything again.
                end.links.clear();
            }
            end.store = Some(header.store);
            break;
        }
        end.number = numbers.last().copied().unwrap_or(0);
        Ok(end)
    }

    fn is_registered(&self) -> Result<bool> {
        match self.archive.objects.get(&self.name, 0..1) {
            Ok(_) => Ok(true),
            Err(error) if error.kind() == io::ErrorKind::NotFound => Ok(false),
            Err(error) => Err(self.archive.failed("read", &self.name, &error)),
        }
    }

    fn compare(&mut self, end: &mut End) -> Result<Compared> {
        let last = end.state(0);
        // Snapshots of another history must not be used.
        let none = State::default();
        let capture =
            Capture::take(&self.store, &mut self.busy, if end.is_compared { &last } else { &none })?;
        if let Some((id, error)) = capture.failed.first() {
            self.busy.insert(id.key());
            return Err(error.clone());
        }
        let is_other = end.store.is_some_and(|store| store != capture.store());
        let mut difference = is_other.then(|| "its last round is of another store".to_owned());
        let mut is_changed = capture.files != last.files || capture.partitions.len() != last.partitions.len();
        let mut known = State::default();
        for (id, captured) in &capture.partitions {
            let is_same_topic = |archived: &&Arc<Partition>| {
                // A topic that was restored and taken back in keeps its id, but counts as a broker's.
                let is_taken_in =
                    archived.summary.is_ours && !captured.summary.is_ours && captured.has_settings;
                !is_taken_in && archived.summary.files.get(METADATA) == captured.summary.files.get(METADATA)
            };
            let Some(archived) = last.partitions.get(id).filter(is_same_topic) else {
                is_changed = true;
                continue;
            };
            let is_same = is_archived(captured, archived);
            is_changed |= !is_same;
            match if is_same && end.is_compared { None } else { difference_in(id, captured, archived)? } {
                None => drop(known.partitions.insert(id.clone(), Arc::clone(archived))),
                why => difference = difference.or(why),
            }
        }
        let archive = self.archive.location.to_string();
        match difference {
            Some(_) if self.has_succeeded && !end.is_compared => {
                Err(ErrorKind::ArchiveTaken { archive }.into())
            }
            Some(why) if self.has_succeeded || !self.config.take_over => {
                Err(ErrorKind::ArchiveDiverged { archive, why }.into())
            }
            _ => {
                end.is_compared = difference.is_none();
                Ok(Compared { capture, known, is_changed, takes_over: difference.is_some() })
            }
        }
    }

    /// Returns `None` if another writer has changed the archive.
    fn try_round(&mut self, end: &mut End, wanted: Wanted) -> Result<Option<Header>> {
        let Compared { capture, mut known, is_changed, takes_over } = self.compare(end)?;
        if wanted == Wanted::Resent {
            (known, self.sent) = Default::default();
        }
        let number =
            end.number.checked_add(1).ok_or_else(|| self.archive.refused("it has no free number"))?;
        let mut level = FULL;
        if let (Some(last), Some(full), false) =
            (end.links.first(), end.links.last(), takes_over || wanted == Wanted::Resent)
        {
            let is_full_due =
                wanted == Wanted::Full || capture.time_ms.abs_diff(full.header.time_ms) >= FULL_AFTER_MS;
            if !is_changed && (!is_full_due || last.header.level == FULL) {
                return Ok(Some(last.header));
            }
            if !is_full_due {
                level =
                    (0..=FULL).rfind(|level| number.is_multiple_of(self.config.period(*level))).unwrap_or(0);
            }
        }
        let parent = end.links.get(usize::from(level)).filter(|_| level < FULL);
        let parent_state = parent.map(|parent| Arc::clone(&parent.state)).unwrap_or_default();
        if self.sent.round != number {
            self.sent = Sent { round: number, ..Sent::default() };
        }
        let (mut state, jobs) = self.plan(&capture, &known, &parent_state, level)?;
        let progress = self.config.progress.counter(jobs.iter().map(Job::bytes).sum());
        let mut upload = Upload::new(&self.archive, &mut self.sent, level == FULL, progress);
        for job in &jobs {
            let segment = upload.segment(job).inspect_err(|_| self.busy.extend([job.partition.key()]))?;
            let partition = Arc::make_mut(state.partitions.entry(job.partition.clone()).or_default());
            partition.segments.insert(job.captured.segment.base(), Arc::new(segment));
        }
        let mut header = Header {
            level,
            number,
            parent: parent.map(|parent| (parent.header.number, parent.header.sum())),
            time_ms: capture.time_ms,
            store: capture.store(),
            bytes: state.bytes(),
            list_position: 0,
            list_len: 0,
            list_sum: 0,
        };
        if !upload.commit(&mut header, &state.changes_since(&parent_state))? || !self.is_registered()? {
            return Ok(None);
        }
        end.add(header, state);
        (end.is_compared, self.sent) = (true, Sent::default());
        Ok(Some(header))
    }

    /// Returns the next state without the segments of which something has to be sent, and a job for each of those.
    fn plan<'c>(
        &self,
        capture: &'c Capture,
        known: &State,
        parent: &State,
        level: u8,
    ) -> Result<(State, Vec<Job<'c>>)> {
        let (mut state, mut jobs) = (State { files: capture.files.clone(), ..State::default() }, Vec::new());
        for (id, captured) in &capture.partitions {
            let (known, parent) = (known.partitions.get(id), parent.partitions.get(id));
            if let Some(known) = known.filter(|known| parent == Some(known) && is_archived(captured, known)) {
                state.partitions.insert(id.clone(), Arc::clone(known));
                continue;
            }
            let mut partition = Partition { summary: captured.summary.clone(), ..Partition::default() };
            for (base, captured) in &captured.segments {
                let sent = self.sent.segments.get(&(id.clone(), *base));
                let known = match usable(captured, sent, true)? {
                    None => usable(captured, known.and_then(|known| known.segments.get(base)), false)?,
                    sent => sent,
                };
                let parent = parent.and_then(|parent| parent.segments.get(base));
                let kept = known.map_or(0, |known| kept_extents(captured, known, parent, level));
                let next = known.and_then(|known| known.last()).map_or(*base, |last| last.next_offset);
                let is_whole = !captured.segment.lacks_end(next, captured.end);
                match known.filter(|known| kept == known.extents.len() && captured.is_in(known) && is_whole) {
                    Some(known) => drop(partition.segments.insert(*base, Arc::clone(known))),
                    None => jobs.push(Job { partition: id, captured, known: known.cloned(), kept }),
                }
            }
            state.partitions.insert(id.clone(), Arc::new(partition));
        }
        Ok((state, jobs))
    }
}

fn is_of_request(error: &Error) -> bool {
    use ErrorKind::{ArchiveDamaged, ArchiveRefused, ArchiveUnavailable};
    matches!(error.kind(), ArchiveUnavailable { .. } | ArchiveRefused { .. } | ArchiveDamaged { .. })
}

fn is_archived(captured: &CapturedPartition, archived: &Partition) -> bool {
    let mut segments = captured.segments.values().zip(archived.segments.values());
    captured.summary == archived.summary
        && captured.segments.keys().eq(archived.segments.keys())
        && segments.all(|(captured, archived)| captured.is_in(archived))
}

/// Returns why a partition of the store does not continue the one in the archive.
fn difference_in(
    id: &PartitionId,
    captured: &CapturedPartition,
    archived: &Partition,
) -> Result<Option<String>> {
    let (now, before) = (&captured.summary, &archived.summary);
    if now.end < before.end {
        return Ok(Some(format!("{id} ends at offset {}, but at {} in the archive", now.end, before.end)));
    }
    if before.is_ours && !now.is_ours {
        return Ok(Some(format!("the store has lost the settings of {id}")));
    }
    // The newest batch that both have decides. Nothing is used again of segments that were deleted or rewritten.
    for (base, archived) in archived.segments.iter().rev().filter(|(_, segment)| !segment.extents.is_empty())
    {
        let is_same = match captured.segments.range(..=base).next_back() {
            Some((found, captured)) if found == base && captured.version == archived.version => {
                captured.continues(archived)?
            }
            Some((_, other)) if other.version == Version::Contiguous => false,
            _ => continue,
        };
        return Ok(
            (!is_same).then(|| format!("{id} has other records than the archive from offset {base} on"))
        );
    }
    Ok(None)
}

/// Returns `archived` if its extents are the first bytes of the segment. `may_be_other`: it may be of another topic.
fn usable<'a>(
    captured: &CapturedSegment,
    archived: Option<&'a Arc<ArchivedSegment>>,
    may_be_other: bool,
) -> Result<Option<&'a Arc<ArchivedSegment>>> {
    let Some(archived) = archived.filter(|archived| archived.version == captured.version) else {
        return Ok(None);
    };
    // A broker rewrites segments without a trace in their version.
    let is_certain = !may_be_other && archived.version != Version::Sparse && archived.len() <= captured.len;
    Ok((is_certain || captured.continues(archived)?).then_some(archived))
}

/// Returns how many extents of a segment a round keeps: the pieces, and those that its parent has too.
fn kept_extents(
    captured: &CapturedSegment,
    known: &ArchivedSegment,
    parent: Option<&Arc<ArchivedSegment>>,
    level: u8,
) -> usize {
    let pieces = known.pieces();
    let rest = captured.len.saturating_sub(len_of(known.extents.get(..pieces).unwrap_or_default()));
    let becomes_piece = level == FULL || rest > ARCHIVE_OBJECT_BYTES as u64;
    let parent = parent.filter(|parent| !becomes_piece && known.extents.starts_with(&parent.extents));
    parent.map_or(0, |parent| parent.extents.len()).max(pieces)
}
