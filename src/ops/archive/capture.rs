//! Captures a cut of a store for an archive: the content of its small files, and its segments with their versions.
//!
//! The log start, the leader epochs and `logstead-cleaned` come from the cut and never from their files, which may be
//! newer. Only the producer snapshots at the first and the last segment are captured. A restore computes the others.

use std::collections::BTreeMap;
use std::hash::Hasher as _;
use std::path::Path;

use super::state::{ArchivedSegment, Files, LastBatch, PartitionId, RoundState, Summary, Version};
use crate::base::error::{Error, ErrorKind, Result, op};
use crate::base::sync::{Arc, Weak};
use crate::base::types::Offset;
use crate::disk::{Open, check_sum, read_small, with_sum};
use crate::format::segment::{Segment, name};
use crate::log::checkpoint::FirstProducers;
use crate::log::compact::{self, Cleaned};
use crate::log::offset_files::{LEADER_EPOCHS, epochs_text};
use crate::log::producers::{names, snapshot};
use crate::log::recovery::start;
use crate::log::{LogSnapshot, origin};
use crate::store::{ArchivedStore, ChangingPartitions, Cut, METADATA, SmallFile};
use crate::topic::catalog::{self, Catalog, TopicId, TopicState};

pub(super) struct Capture {
    /// The time of the wall clock after the cut.
    pub(super) time_ms: i64,
    pub(super) files: Files,
    pub(super) partitions: BTreeMap<PartitionId, CapturedPartition>,
    /// The partitions that are left out, with the reasons.
    pub(super) failed: Vec<(PartitionId, Error)>,
    /// Strong references, which keep the segments readable after the store has deleted them.
    pub(super) held: Vec<Arc<Segment>>,
}

pub(super) struct CapturedPartition {
    /// Whether the catalog has its topic.
    pub(super) has_settings: bool,
    pub(super) summary: Summary,
    pub(super) segments: BTreeMap<Offset, CapturedSegment>,
}

pub(super) struct CapturedSegment {
    pub(super) segment: Weak<Segment>,
    pub(super) base: Offset,
    /// Whether its batches must reach `end`. If not, a gap there is normal, as after a compaction.
    reaches_end: bool,
    pub(super) version: Version,
    pub(super) len: u64,
    /// The base of the next segment, or the end of the log.
    pub(super) end: Offset,
}

impl CapturedSegment {
    /// Upgrades the reference to the segment. Returns an error if the store has deleted the segment and reclaimed its
    /// space. Keep the result only for one read, because it pins the file.
    pub(super) fn segment(&self) -> Result<Arc<Segment>> {
        let not_found =
            || Error::io(name::log(self.base).as_ref(), op::READ, &std::io::ErrorKind::NotFound.into());
        self.segment.upgrade().ok_or_else(not_found)
    }

    /// Returns whether records are missing at the end of the segment, if its last batch ends at `next_offset`.
    pub(super) fn lacks_end(&self, next_offset: Offset) -> bool {
        self.reaches_end && next_offset < self.end
    }

    /// Returns whether `archived` has all batches of this segment.
    pub(super) fn is_in(&self, archived: &ArchivedSegment) -> bool {
        // The file can be longer than its batches, because zeros may follow the last one.
        let has_end = archived.last().is_some_and(|last| last.next_offset == self.end);
        archived.version == self.version
            && (archived.len() == self.len || archived.len() < self.len && has_end)
    }

    /// Returns whether this segment extends `archived`: it has the last archived batch at the same position.
    pub(super) fn continues(&self, archived: &ArchivedSegment) -> Result<bool> {
        let Some(last) = archived.last() else { return Ok(true) };
        let len = archived.len();
        let mut header = [0; LastBatch::SUMMED_BYTES];
        if len > self.len {
            return Ok(false);
        }
        self.segment()?.file(Open::Read)?.read_at(&mut header, len - u64::from(last.len))?;
        Ok(LastBatch::sum_of(&header) == last.sum)
    }
}

impl Capture {
    /// Takes a cut of the store. `archived` is the state of the last round, and the `.snapshot` files of producers that
    /// it already has are not read again. A partition that cannot be captured is listed in `failed`.
    ///
    /// `busy` collects the partitions that have changed during earlier attempts, so that the next attempt reads their
    /// files first.
    pub(super) fn take(
        store: &ArchivedStore,
        busy: &mut ChangingPartitions,
        archived: &RoundState,
    ) -> Result<Capture> {
        let env = store.env();
        let Cut { topics, catalog, .. } = store.cut(busy)?;
        let mut capture = Capture {
            time_ms: env.clock.now_ms(),
            files: Files::new(),
            partitions: BTreeMap::new(),
            failed: Vec::new(),
            held: Vec::new(),
        };
        for (topic, snapshots) in topics {
            let own_entry = catalog.get(&topic.name).filter(|entry| entry.state == TopicState::Ready);
            for (number, snapshot) in (0..).zip(snapshots) {
                let id = PartitionId { topic: topic.name.clone(), number };
                // The partition's small files in the last round. They are reused only if the topic has not changed
                // between being a broker's and being ours.
                let archived_files = match archived.partitions.get(&id) {
                    Some(archived) if archived.summary.is_ours == own_entry.is_some() => {
                        Some(&archived.summary.files)
                    }
                    _ => None,
                };
                let has_settings = catalog.contains_key(&topic.name);
                let topic_id = own_entry.map(|entry| entry.id);
                let captured = snapshot.and_then(|snapshot| {
                    capture_partition(&snapshot, topic_id, archived_files, &mut capture.held)
                });
                match captured {
                    Ok(partition) => {
                        capture.partitions.insert(id, CapturedPartition { has_settings, ..partition });
                    }
                    // This is a broker's topic, and the directory contains only some of its partitions.
                    Err(error) if matches!(error.kind(), ErrorKind::UnknownPartition { .. }) => {}
                    Err(error) => capture.failed.push((id, error)),
                }
            }
        }
        // The files of the store itself: its ids, the catalog as of the cut, and the names of producers.
        let mut catalog_at_cut = Catalog::empty(&env.root);
        catalog_at_cut.topics = catalog;
        let meta = read_small(env.storage.as_ref(), &env.root.join(origin::FILE_NAME))?;
        let files = [
            (origin::FILE_NAME, meta.map(|meta| intact_meta(meta, archived))),
            (catalog::FILE_NAME, Some(with_sum(catalog_at_cut.text()))),
            // Read after the cut, so that each named producer has at least the epoch of its records in the cut.
            (names::FILE_NAME, env.producers.names.text().map(with_sum)),
        ];
        capture.files = existing_files(files);
        Ok(capture)
    }

    /// Returns the id of the captured store. See [`store_id`].
    pub(super) fn store(&self) -> u64 {
        store_id(self.files.get(origin::FILE_NAME).map_or(&[], |meta| meta))
    }
}

/// Returns the store's `meta.properties`. If that is corrupt outside of its ids, the archive keeps its own.
fn intact_meta(own: Vec<u8>, archived: &RoundState) -> Vec<u8> {
    match archived.files.get(origin::FILE_NAME) {
        Some(kept) if origin::has_wrong_sum(&own) && store_id(kept) == store_id(&own) => kept.to_vec(),
        _ => own,
    }
}

/// Returns a hash of the ids in the text of `meta.properties`.
pub(super) fn store_id(meta: &[u8]) -> u64 {
    let mut hasher = siphasher::sip::SipHasher24::new();
    for key in ["cluster.id=", "directory.id="] {
        let line = meta.split(|byte| *byte == b'\n').find(|line| line.starts_with(key.as_bytes()));
        hasher.write(line.unwrap_or_default().trim_ascii());
    }
    hasher.finish()
}

/// Returns the catalog among the files of a cut, for a store in `root`.
pub(super) fn parse_catalog(files: &Files, root: &Path) -> Option<Catalog> {
    let mut parsed = Catalog::empty(root);
    catalog::parse(check_sum(files.get(catalog::FILE_NAME)?).ok()?, &mut parsed.topics).ok()?;
    Some(parsed)
}

fn existing_files<const N: usize>(files: [(&str, Option<Vec<u8>>); N]) -> Files {
    files.into_iter().filter_map(|(name, bytes)| Some((name.to_owned(), bytes?.into()))).collect()
}

/// Returns the version of a segment whose digest has this content.
pub(super) fn compacted(digest: &[u8]) -> Version {
    Version::Compacted(digest.last_chunk().map_or(0, |sum| u32::from_be_bytes(*sum)))
}

/// Captures the segments and small files of one partition, and pins the segments by adding them to `held`. `id` is the
/// id of the topic, or `None` if a broker has created it. `archived_files` are the partition's files in the last round.
fn capture_partition(
    snapshot: &LogSnapshot,
    id: Option<TopicId>,
    archived_files: Option<&Files>,
    held: &mut Vec<Arc<Segment>>,
) -> Result<CapturedPartition> {
    let segments = capture_segments(snapshot, held)?;
    let start = snapshot.log_start;
    let first_base = snapshot.sealed.first().unwrap_or(&snapshot.last).base();
    if id.is_some() && start < first_base {
        return Err(snapshot.damaged(format!("the offsets {start}..{first_base} are missing")));
    }
    let files = capture_small_files(snapshot, id, archived_files, &segments, first_base)?;
    Ok(CapturedPartition {
        has_settings: id.is_some(),
        summary: Summary { is_ours: id.is_some(), start, end: snapshot.end, files },
        segments,
    })
}

/// Describes each segment of a partition by its version, length and offsets, and pins it by adding it to `held`. The
/// version tells apart segments with the same base offset, such as one before and after a compaction.
fn capture_segments(
    snapshot: &LogSnapshot,
    held: &mut Vec<Arc<Segment>>,
) -> Result<BTreeMap<Offset, CapturedSegment>> {
    let mut segments = BTreeMap::new();
    let all = || snapshot.sealed.iter().chain([&snapshot.last]);
    // Pair each segment with its end offset: the base of the next one, or the end of the log.
    for (segment, end) in all().zip(all().skip(1).map(|next| next.base()).chain([snapshot.end])) {
        // A compacted segment is identified by the checksum of its digest.
        let version = if segment.is_contiguous() {
            Version::Contiguous
        } else {
            segment.digest_bytes()?.map_or(Version::Sparse, compacted)
        };
        let len = if Arc::ptr_eq(segment, &snapshot.last) { snapshot.position } else { segment.written() };
        let base = segment.base();
        // The batches must reach `end` if records would be missing from a segment without any batch.
        let reaches_end = segment.lacks_end(segment.base(), end);
        held.push(Arc::clone(segment));
        let segment = Arc::downgrade(segment);
        segments.insert(base, CapturedSegment { segment, base, reaches_end, version, len, end });
    }
    Ok(segments)
}

/// Collects the small files of a partition. The log start, the leader epochs and `logstead-cleaned` are encoded from
/// `snapshot`, the state of the log at the cut, because their files may be newer. `archived_files` are the partition's
/// small files in the last round, and `first_base` is the base of its first segment.
fn capture_small_files(
    snapshot: &LogSnapshot,
    id: Option<TopicId>,
    archived_files: Option<&Files>,
    segments: &BTreeMap<Offset, CapturedSegment>,
    first_base: Offset,
) -> Result<Files> {
    let start = snapshot.log_start;
    let read = |name: &str| read_small(snapshot.storage(), &snapshot.dir().join(name));
    // An exchange of compacted segments that is under way (`swap`) is not archived.
    let cleaned = Cleaned { swap: None, ..snapshot.cleaned };
    let metadata = match id {
        Some(id) => Some(id.metadata().into_bytes()),
        None => read(METADATA)?,
    };
    let mut files = existing_files([(METADATA, metadata)]);
    let mut add = |name: &str, bytes: Vec<u8>| files.insert(name.to_owned(), bytes.into());
    if !snapshot.epochs.is_empty() {
        add(LEADER_EPOCHS, epochs_text(&snapshot.epochs).into_bytes());
    }
    // The log start needs its own file if it is not the base of a segment, or if the offsets `records_end..start`
    // before it have never had records.
    if !segments.contains_key(&start) || snapshot.records_end < start {
        add(start::FILE_NAME, start::start_file(snapshot.records_end..start));
    }
    if cleaned != Cleaned::default() {
        add(compact::FILE_NAME, cleaned.encode());
    }
    // Ignore archived files of an earlier topic with the same name.
    let archived_files =
        archived_files.filter(|archived_files| archived_files.get(METADATA) == files.get(METADATA));
    // The files that belong to the whole topic are in the directory of partition 0.
    if snapshot.partition() == 0 {
        for file in SmallFile::of_topic() {
            let own = read(file.name)?.filter(|bytes| check_sum(bytes).is_ok()).map(Arc::from);
            // If the file is lost or damaged, reuse the one from the last round. That one may be older than the
            // records, so `of_stale_copy` removes the promise of `logstead-growth` from it.
            let bytes = own.or_else(|| Some(file.of_stale_copy(archived_files?.get(file.name)?).into()));
            files.extend(bytes.map(|bytes| (file.name.to_owned(), bytes)));
        }
    }
    // Add Kafka's `.snapshot` files of the producers, at the bases of the first and the last segment.
    for base in [first_base, snapshot.last.base()].into_iter().filter(|base| *base > 0) {
        let name = name::snapshot(base);
        let archived = archived_files.and_then(|archived_files| archived_files.get(&name));
        let kept = if base == first_base { snapshot.first_producers.as_ref() } else { None };
        let bytes = match (archived, kept) {
            (Some(bytes), _) => Some(Arc::clone(bytes)),
            (None, Some(FirstProducers::File(bytes))) => Some(Arc::from(bytes.as_slice())),
            (None, Some(FirstProducers::NoFile)) => continue,
            (None, None) => read(&name)?.filter(|bytes| snapshot::decode(bytes, base).is_ok()).map(Arc::from),
        };
        if bytes.is_none() && base == first_base && !snapshot.is_still_in_log() {
            // The first segment has left the log since the cut, so retention may have deleted its `.snapshot` file. The
            // error `Closed` makes the archiver take a new cut, which reads the file at once.
            return Err(ErrorKind::Closed.into());
        }
        files.extend(bytes.map(|bytes| (name, bytes)));
    }
    Ok(files)
}
