//! The state of a store in one round of an archive, and the changes between two such states. This file does no I/O.
//!
//! Small files are part of the state. A segment is a list of extents, which are byte ranges of objects: first pieces,
//! then ranges of round and extra objects. Indexes and digests are not archived, because they are derived from the
//! batches.
//!
//! An *extent* always consists of whole batches. A *piece* is an object with one extent of one segment, and outlives
//! its round while a later one references it.

use std::collections::{BTreeMap, BTreeSet};
use std::fmt;

use crate::base::limits::SEGMENT_BYTES_MAX;
use crate::base::sync::Arc;
use crate::base::types::{Offset, TopicName};

/// Small files by their names.
pub(super) type Files = BTreeMap<String, Arc<[u8]>>;

#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(super) struct PartitionId {
    pub(super) topic: TopicName,
    pub(super) number: i32,
}

impl PartitionId {
    /// Returns the key in the store's offset files.
    pub(super) fn key(&self) -> (String, i32) {
        (self.topic.to_string(), self.number)
    }
}

/// Prints the name of the partition's directory.
impl fmt::Display for PartitionId {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}-{}", self.topic, self.number)
    }
}

/// The kinds of objects. The first three have records, and pruning deletes them in this order.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(super) enum ObjectKind {
    Round,
    /// New bytes that did not fit into the object of their round. It is deleted with the round.
    Extra,
    /// A chunk of one segment, made of whole batches. It is kept as long as a round references it.
    Piece,
    /// See [`super::known`].
    Index,
    /// See [`super::keep`].
    Keep,
}

impl ObjectKind {
    pub(super) fn folder(self) -> &'static str {
        match self {
            ObjectKind::Round => "rounds",
            ObjectKind::Extra => "extra",
            ObjectKind::Piece => "pieces",
            ObjectKind::Index => "index",
            ObjectKind::Keep => "keep",
        }
    }
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(super) struct ObjectName {
    pub(super) kind: ObjectKind,
    /// The round for which it was put.
    pub(super) round: u64,
    /// 0 if there is only one object with this kind and number.
    pub(super) id: u64,
}

impl ObjectName {
    pub(super) fn round(number: u64) -> ObjectName {
        ObjectName { kind: ObjectKind::Round, round: number, id: 0 }
    }

    /// Parses a name in the folder of this kind. Returns `None` unless an archiver would have written exactly this
    /// name.
    pub(super) fn parse(kind: ObjectKind, file: &str) -> Option<ObjectName> {
        let (round, id) = file.split_once('-').unwrap_or((file, "0"));
        let name = ObjectName { kind, round: round.parse().ok()?, id: u64::from_str_radix(id, 16).ok()? };
        let path = name.to_string();
        let (_, written) = path.split_once('/')?;
        (written == file).then_some(name)
    }
}

impl fmt::Display for ObjectName {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}/{:020}", self.kind.folder(), self.round)?;
        match self.kind {
            ObjectKind::Round | ObjectKind::Keep => Ok(()),
            _ => write!(f, "-{:016x}", self.id),
        }
    }
}

/// A fingerprint of the last batch of an extent, for checking that a store continues the archive.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(super) struct LastBatch {
    pub(super) len: u32,
    /// The CRC-32 of its first [`LastBatch::SUMMED_BYTES`].
    pub(super) sum: u32,
    pub(super) next_offset: Offset,
}

impl LastBatch {
    /// The prefix of a batch header with Kafka's CRC and all fields that the CRC does not cover.
    pub(super) const SUMMED_BYTES: usize = 21;

    pub(super) fn sum_of(batch: &[u8]) -> u32 {
        crc32fast::hash(batch.get(..Self::SUMMED_BYTES).unwrap_or(batch))
    }
}

/// Whole batches in an object.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) struct Extent {
    pub(super) object: ObjectName,
    pub(super) position: u32,
    pub(super) len: u32,
    /// The CRC-32 of the bytes.
    pub(super) sum: u32,
    pub(super) last: LastBatch,
}

/// Distinguishes segments with the same base offset. While its version stays the same, a segment is only appended to.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Version {
    /// Its offsets have no gaps.
    Contiguous,
    /// A broker has written it, or it has lost its digest.
    Sparse,
    /// It was rewritten, and has a digest with this checksum.
    Compacted(u32),
}

#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) struct ArchivedSegment {
    pub(super) version: Version,
    pub(super) extents: Vec<Extent>,
}

impl ArchivedSegment {
    pub(super) fn len(&self) -> u64 {
        len_of(&self.extents)
    }

    pub(super) fn last(&self) -> Option<LastBatch> {
        self.extents.last().map(|extent| extent.last)
    }

    /// Returns the number of leading extents that are pieces.
    pub(super) fn pieces(&self) -> usize {
        self.extents.iter().take_while(|extent| extent.object.kind == ObjectKind::Piece).count()
    }

    /// Returns the total size of the leading pieces.
    pub(super) fn piece_bytes(&self) -> u64 {
        len_of(self.extents.get(..self.pieces()).unwrap_or_default())
    }

    /// Returns the extents with their positions in the segment.
    pub(super) fn extents_with_positions(&self) -> impl Iterator<Item = (u64, &Extent)> {
        self.extents.iter().scan(0, |end: &mut u64, extent| {
            Some((std::mem::replace(end, *end + u64::from(extent.len)), extent))
        })
    }
}

pub(super) fn len_of(extents: &[Extent]) -> u64 {
    extents.iter().map(|extent| u64::from(extent.len)).sum()
}

/// The metadata and small files of a partition.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub(super) struct Summary {
    /// Whether this crate has created the topic.
    pub(super) is_ours: bool,
    pub(super) start: Offset,
    pub(super) end: Offset,
    pub(super) files: Files,
}

#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub(super) struct Partition {
    pub(super) summary: Summary,
    pub(super) segments: BTreeMap<Offset, Arc<ArchivedSegment>>,
}

impl Partition {
    pub(super) fn bytes(&self) -> u64 {
        self.segments.values().map(|segment| segment.len()).sum()
    }
}

/// The files and partitions of a store in one round. States share their unchanged parts.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub(super) struct RoundState {
    pub(super) files: Files,
    pub(super) partitions: BTreeMap<PartitionId, Arc<Partition>>,
}

/// An entry in the list of a round. Files and segments belong to the partition that was named last. Files before the
/// first partition belong to the root directory. `None` removes something.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) enum Change {
    File(String, Option<Arc<[u8]>>),
    /// The tuple has `is_ours`, the log start and the log end.
    Partition(PartitionId, Option<(bool, Offset, Offset)>),
    /// The tuple has the number of the parent's extents that are kept, and the extents that follow them.
    Segment(Offset, Option<(u32, ArchivedSegment)>),
}

impl RoundState {
    pub(super) fn bytes(&self) -> u64 {
        self.partitions.values().map(|partition| partition.bytes()).sum()
    }

    /// Returns the object of each extent.
    pub(super) fn objects(&self) -> impl Iterator<Item = ObjectName> {
        let segments = self.partitions.values().flat_map(|partition| partition.segments.values());
        segments.flat_map(|segment| &segment.extents).map(|extent| extent.object)
    }

    /// Removes from each segment the first extent that lies in one of `objects`, and all later extents.
    pub(super) fn truncate_before(&mut self, objects: &BTreeSet<ObjectName>) {
        for partition in self.partitions.values_mut() {
            for segment in Arc::make_mut(partition).segments.values_mut() {
                if let Some(first) =
                    segment.extents.iter().position(|extent| objects.contains(&extent.object))
                {
                    Arc::make_mut(segment).extents.truncate(first);
                }
            }
        }
    }

    /// Returns the changes that turn `parent` into this state. [`RoundState::apply`] is the inverse.
    pub(super) fn changes_since(&self, parent: &RoundState) -> Vec<Change> {
        let file_change =
            |(name, _, now): (&String, _, Option<&Arc<[u8]>>)| Change::File(name.clone(), now.cloned());
        let mut changes: Vec<Change> = differences(&parent.files, &self.files).map(file_change).collect();
        let empty = Arc::default();
        for (id, before, now) in differences(&parent.partitions, &self.partitions) {
            let ends = now.map(|now| (now.summary.is_ours, now.summary.start, now.summary.end));
            changes.push(Change::Partition(id.clone(), ends));
            let Some(now) = now else { continue };
            let before = before.unwrap_or(&empty);
            changes.extend(differences(&before.summary.files, &now.summary.files).map(file_change));
            for (base, before, now) in differences(&before.segments, &now.segments) {
                // Store only the number of leading extents that are as in the parent, and the extents after them.
                let added = now.map(|now| {
                    let pairs = before.iter().flat_map(|before| &before.extents).zip(&now.extents);
                    let kept = pairs.take_while(|(before, now)| before == now).count();
                    let extents = now.extents.iter().skip(kept).copied().collect();
                    (kept as u32, ArchivedSegment { version: now.version, extents })
                });
                changes.push(Change::Segment(*base, added));
            }
        }
        changes
    }

    /// Applies the list of a round to the state of its parent. After an error the state is inconsistent and must not be
    /// used.
    pub(super) fn apply(&mut self, changes: Vec<Change>) -> Result<(), &'static str> {
        const PARENT_MISMATCH: &str = "its changes do not fit the round before it";
        // The partition that was named last, to which the following files and segments belong. `None` is the root
        // directory.
        let mut partition: Option<&mut Partition> = None;
        for change in changes {
            match change {
                Change::File(name, bytes) => {
                    let files = match &mut partition {
                        Some(partition) => &mut partition.summary.files,
                        None => &mut self.files,
                    };
                    if let Some(bytes) = bytes {
                        files.insert(name, bytes);
                    } else {
                        files.remove(&name).ok_or(PARENT_MISMATCH)?;
                    }
                }
                Change::Partition(id, None) => {
                    partition = None;
                    self.partitions.remove(&id).ok_or(PARENT_MISMATCH)?;
                }
                Change::Partition(id, Some((is_ours, start, end))) => {
                    let changed = Arc::make_mut(self.partitions.entry(id).or_default());
                    changed.summary.is_ours = is_ours;
                    changed.summary.start = start;
                    changed.summary.end = end;
                    partition = Some(changed);
                }
                Change::Segment(base, added) => {
                    let segments = &mut partition.as_mut().ok_or(PARENT_MISMATCH)?.segments;
                    let before = segments.remove(&base);
                    let Some((kept_extents, added)) = added else { continue };
                    let mut extents =
                        before.map(|before| Arc::unwrap_or_clone(before).extents).unwrap_or_default();
                    if extents.len() < kept_extents as usize {
                        return Err(PARENT_MISMATCH);
                    }
                    extents.truncate(kept_extents as usize);
                    extents.extend(added.extents);
                    segments.insert(base, Arc::new(ArchivedSegment { version: added.version, extents }));
                }
            }
        }
        Ok(())
    }

    /// Returns an error if no store can have this state.
    pub(super) fn check(&self) -> Result<(), &'static str> {
        let is_possible = |partition: &Arc<Partition>| {
            let Summary { start, end, .. } = partition.summary;
            let fits = |segment: &Arc<ArchivedSegment>| segment.len() <= SEGMENT_BYTES_MAX;
            start <= end
                && partition.segments.keys().next_back().is_some_and(|last| *last <= end)
                && partition.segments.values().all(fits)
        };
        if self.partitions.values().all(is_possible) {
            Ok(())
        } else {
            Err("it describes an impossible partition")
        }
    }
}

/// Returns the keys whose values differ, each with the old and the new value.
fn differences<'m, K: Ord, V: Eq + ?Sized>(
    before: &'m BTreeMap<K, Arc<V>>,
    now: &'m BTreeMap<K, Arc<V>>,
) -> impl Iterator<Item = (&'m K, Option<&'m Arc<V>>, Option<&'m Arc<V>>)> {
    let removed =
        before.iter().filter(|(key, _)| !now.contains_key(key)).map(|(key, old)| (key, Some(old), None));
    let others = now.iter().map(|(key, new)| (key, before.get(key), Some(new)));
    removed.chain(others.filter(|(_, old, new)| old != new))
}
