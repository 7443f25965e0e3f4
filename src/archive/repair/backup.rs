//! The files of an archive or a checkpoint, in one form.

use std::path::{Path, PathBuf};

use crate::archive::capture::{Capture, store_id};
use crate::archive::reader::Archive;
use crate::archive::state::{ArchivedSegment, Files, PartitionId, State, Summary, Version};
use crate::error::Result;
use crate::log::origin;
use crate::segment::Segment;
use crate::sorted::SortedMap;
use crate::storage::{Open, read_small};
use crate::store::{ArchivedStore, ClosedStore, METADATA, StoreOptions};
use crate::sync::Arc;
use crate::topic::catalog::Catalog;
use crate::types::Offset;

#[derive(Default)]
pub(super) struct Backup {
    pub(super) files: Files,
    partitions: SortedMap<PartitionId, BackupPartition>,
}

pub(super) struct BackupPartition {
    pub(super) summary: Summary,
    pub(super) segments: SortedMap<Offset, BackupSegment>,
}

#[derive(Debug)]
pub(super) struct BackupSegment {
    pub(super) version: Version,
    pub(super) len: u64,
    place: Place,
}

#[derive(Debug)]
enum Place {
    Archive(Archive, Arc<ArchivedSegment>),
    Checkpoint(Arc<Segment>),
}

/// Bytes of a segment that were fetched, and their position.
#[derive(Debug, Default)]
pub(super) struct Fetched {
    position: u64,
    bytes: Vec<u8>,
}

impl Backup {
    pub(super) fn of_archive(archive: &Archive) -> Result<Backup> {
        let State { files, partitions } = archive.state(&archive.last_header()?)?;
        let partitions = partitions.into_iter().map(|(id, partition)| {
            let segments = partition.segments.iter().map(|(base, segment)| {
                let place = Place::Archive(archive.clone(), Arc::clone(segment));
                (*base, BackupSegment { version: segment.version, len: segment.len(), place })
            });
            (id, BackupPartition { summary: partition.summary.clone(), segments: segments.collect() })
        });
        Ok(Backup { files, partitions: partitions.collect() })
    }

    /// Partitions that cannot be opened are left out.
    pub(super) fn of_checkpoint(options: &StoreOptions, dir: &Path) -> Result<Backup> {
        let store = options.clone().open_read_only(dir)?;
        let capture = Capture::take(&ArchivedStore::of(&store), &mut Default::default(), &State::default())?;
        let partitions = capture.partitions.into_iter().map(|(id, partition)| {
            let segments = partition.segments.into_iter().filter_map(|(base, it)| {
                let place = Place::Checkpoint(it.segment.upgrade()?);
                Some((base, BackupSegment { version: it.version, len: it.len, place }))
            });
            (id, BackupPartition { summary: partition.summary, segments: segments.collect() })
        });
        Ok(Backup { files: capture.files, partitions: partitions.collect() })
    }

    /// Returns true if it is a backup of this store, or of one that shares a topic with it.
    pub(super) fn is_of(&self, store: &ClosedStore) -> bool {
        let storage = store.storage.as_ref();
        let root = &store.root;
        let read = |path: PathBuf| read_small(storage, &path).ok().flatten();
        let mut metas = read(root.join(origin::FILE_NAME)).into_iter().zip(self.files.get(origin::FILE_NAME));
        let catalog = Catalog::read(storage, root).unwrap_or_else(|_| Catalog::empty(root));
        let is_shared = |id: &PartitionId| {
            let listed = catalog.topics.get(&id.topic).map(|entry| entry.id.metadata().into_bytes());
            let mut both = listed.into_iter().chain(read(root.join(id.to_string()).join(METADATA)));
            both.any(|metadata| self.partition(id, Some(&metadata)).is_some())
        };
        metas.any(|(own, saved)| store_id(&own) == store_id(saved)) || self.partitions.keys().any(is_shared)
    }

    /// Returns a partition if it is of the topic with this `partition.metadata`.
    pub(super) fn partition(&self, id: &PartitionId, metadata: Option<&[u8]>) -> Option<&BackupPartition> {
        self.partitions.get(id).filter(|found| found.summary.files.get(METADATA).map(Arc::as_ref) == metadata)
    }
}

impl BackupSegment {
    /// Fills `into`, which must end inside the segment. `fetched` keeps the last extent for the next call.
    pub(super) fn read(&self, mut into: &mut [u8], mut position: u64, fetched: &mut Fetched) -> Result<()> {
        let (archive, segment) = match &self.place {
            Place::Checkpoint(segment) => return segment.file(Open::Read)?.read_at(into, position).map(drop),
            Place::Archive(archive, segment) => (archive, segment),
        };
        for (begin, extent) in segment.placed() {
            if into.is_empty() || position >= begin + u64::from(extent.len) {
                continue;
            }
            if fetched.position != begin || fetched.bytes.is_empty() {
                archive.fetch([extent].into_iter(), |_, bytes| {
                    *fetched = Fetched { position: begin, bytes: bytes.to_vec() };
                    Ok(())
                })?;
            }
            let bytes = fetched.bytes.get((position - begin) as usize..).unwrap_or_default();
            let len = bytes.len().min(into.len());
            let (part, rest) = std::mem::take(&mut into).split_at_mut(len);
            part.copy_from_slice(bytes.split_at(len).0);
            into = rest;
            position += len as u64;
        }
        Ok(())
    }
}
