//! Finds a topic in the metadata log of a Kafka cluster, of which each broker has a copy in one of its directories.
//!
//! The value of each record begins with three bytes: 1, the type of the record, and the version of that type. The
//! fields that are read here come first in all versions.

use std::path::Path;

use crate::base::error::{Result, if_found};
use crate::base::types::{Offset, TopicName};
use crate::disk::{Open, Storage};
use crate::format::record::{RecordIter, decompress};
use crate::format::segment::name::logs_among;
use crate::format::segment::{Scan, ScanStep};
use crate::topic::catalog::TopicId;

pub(super) const DIRECTORY: &str = "__cluster_metadata-0";

/// The types of the records that create a topic, create a partition, and delete a topic.
const TOPIC: u8 = 2;
const PARTITION: u8 = 3;
const DELETION: u8 = 9;

/// The state of a topic according to the cluster's metadata log.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum InCluster {
    /// The directory has no metadata log, or it is damaged or incomplete.
    Unknown,
    Missing,
    Exists {
        id: TopicId,
        partitions: u32,
    },
}

/// Replays the newest snapshot of the cluster's metadata and the log after it, and returns the state of `topic`.
pub(super) fn find(storage: &dyn Storage, root: &Path, topic: &TopicName) -> Result<InCluster> {
    let dir = root.join(DIRECTORY);
    let Some(files) = if_found(storage.list(&dir))? else { return Ok(InCluster::Unknown) };
    let snapshot = files.iter().filter_map(|file| Some((end_of_snapshot(&file.name)?, file)));
    let snapshot = snapshot.max_by_key(|(end, _)| *end);
    let logs = logs_among(&files);

    let name = compact_string(topic);
    let mut state = InCluster::Missing;
    // The first offset of the metadata log that is not applied yet.
    let mut next_offset = snapshot.map_or(0, |(end, _)| end);
    let snapshot_file = snapshot.map(|(_, file)| (file, MetadataFile::Snapshot));
    let segment_files = logs.into_iter().map(|(_, file)| (file, MetadataFile::Segment));
    for (entry, kind) in snapshot_file.into_iter().chain(segment_files) {
        let file = storage.open(&dir.join(&entry.name), Open::Read)?;
        let mut scan = Scan::new(file.as_ref(), 0, entry.len);
        loop {
            let (position, header) = match scan.next()? {
                ScanStep::Batch { position, header } => (position, header),
                ScanStep::End => break,
                ScanStep::Bad { .. } => return Ok(InCluster::Unknown),
            };
            if kind == MetadataFile::Segment {
                let is_applied = header.next_offset() <= next_offset;
                if is_applied {
                    continue;
                }
                let follows_gap = header.base_offset > next_offset;
                if follows_gap {
                    return Ok(InCluster::Unknown);
                }
                next_offset = header.next_offset();
            }
            let Ok(records) = decompress(&header, scan.batch(position, &header)?) else {
                return Ok(InCluster::Unknown);
            };
            if header.is_control() {
                continue;
            }
            for record in RecordIter::new(&records) {
                if let Some(changed) = record.value.and_then(|value| apply_record(state, &name, value)) {
                    state = changed;
                }
            }
        }
    }
    // With neither a snapshot nor a batch, the log says nothing.
    Ok(if next_offset == 0 { InCluster::Unknown } else { state })
}

#[derive(Clone, Copy, PartialEq, Eq)]
enum MetadataFile {
    Snapshot,
    Segment,
}

/// A snapshot has the name `END-EPOCH.checkpoint`.
fn end_of_snapshot(name: &str) -> Option<Offset> {
    name.strip_suffix(".checkpoint")?.split_once('-')?.0.parse().ok()
}

/// Encodes a topic name as Kafka's compact string: its length plus one as a varint, and then its bytes. A name has at
/// most 249 bytes.
fn compact_string(topic: &TopicName) -> Vec<u8> {
    let name = topic.as_str().as_bytes();
    // The varint has one byte below 128. From 128 to 250 the first byte already has the continuation bit, and the
    // second is 1.
    let len = [name.len() as u8 + 1, 1];
    [&len[..if len[0] < 0x80 { 1 } else { 2 }], name].concat()
}

/// Applies the metadata record `value` to the state of the topic with the encoded `name`. Returns `None` if the record
/// is about something else.
fn apply_record(before: InCluster, name: &[u8], value: &[u8]) -> Option<InCluster> {
    // A value begins with three bytes: the version of Kafka's framing, which must be 1, the type of the record, and the
    // version of that type.
    let ([1, kind, _], fields) = value.split_first_chunk()? else { return None };
    let leading_id = |bytes: &[u8]| bytes.first_chunk().copied().map(TopicId::of_bytes);
    // A topic record begins with the name and the id, a partition record with the number and the topic id, and a
    // deletion with the id.
    match (*kind, before) {
        (TOPIC, _) => Some(InCluster::Exists { id: leading_id(fields.strip_prefix(name)?)?, partitions: 0 }),
        (PARTITION, InCluster::Exists { id, partitions }) => {
            let (number, after_number) = fields.split_first_chunk()?;
            let partitions = partitions.max(u32::from_be_bytes(*number).saturating_add(1));
            (leading_id(after_number)? == id).then_some(InCluster::Exists { id, partitions })
        }
        (DELETION, InCluster::Exists { id, .. }) if leading_id(fields)? == id => Some(InCluster::Missing),
        _ => None,
    }
}
