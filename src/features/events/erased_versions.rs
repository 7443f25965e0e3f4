//! Keeps a stream from using the versions of its erased last events again.
//!
//! The erasure first appends a *marker*: a record with the name of the stream and the last of these versions. The
//! stream has the version of its last remaining event, and its next event follows the marker.
//!
//! Invariant: a stream without events has no marker, so that no file has its name.

use std::ops::Range;
use std::sync::atomic::Ordering;

use super::heads::Head;
use super::{Events, Query};
use crate::wall::Purpose;
use crate::{Acks, Offset, Record, RecordRef, Result, header};

impl Events {
    /// Appends the markers for an erasure of the events at the sorted `positions`, which belong to `streams`. Returns
    /// the positions of the markers that must be erased too.
    pub(super) fn mark_versions(&self, streams: &[&str], positions: &[Offset]) -> Result<Vec<Offset>> {
        let mut obsolete = Vec::new();
        for stream in streams.iter().filter(|stream| !stream.is_empty()) {
            let mut erased_version = None;
            // An event that cannot be read stays.
            let has_others = self.read(&Query::stream(*stream), ..)?.rev().any(|event| {
                let erased = event.ok().filter(|event| positions.binary_search(&event.position()).is_ok());
                erased_version = erased_version.max(erased.as_ref().map(|event| event.version()));
                erased.is_none()
            });
            if !has_others {
                obsolete.extend(self.markers(stream, 0)?.into_iter().map(|(position, _)| position));
            } else if let Some(version) = erased_version.map(|version| version.to_string()) {
                let headers = [header(RecordRef::ERASED_VERSION, &version)];
                let marker = Record::to(&self.inner.topic).key(stream).headers(&headers);
                self.inner.partition.append([marker.for_purpose(Purpose::Deletion)], None, Acks::Leader)?;
            }
        }
        self.inner.topic.sync().map(|()| obsolete)
    }

    /// Reads the head of a stream from the log, which does not show its encryption key.
    pub(super) fn stored_head(&self, stream: &str) -> Result<Head> {
        let Some(last) = self.last_of(stream)? else { return Ok(Head::default()) };
        let version = last.version();
        let end = last.position() + 1;
        // Most event stores have had no erasure, and need no second search.
        let markers =
            if self.inner.partition.was_rewritten()? { self.markers(stream, end)? } else { Vec::new() };
        let used_version = markers.into_iter().map(|(_, version)| version).fold(version, u64::max);
        Ok(Head { version, used_version, end, key: None })
    }

    /// Returns the position and the version of each marker of a stream, from the position `from` on.
    fn markers(&self, stream: &str, from: Offset) -> Result<Vec<(Offset, u64)>> {
        let mut markers = Vec::new();
        for record in self.inner.partition.of_key(stream, from..)? {
            let record = record?;
            let version =
                record.headers().get(RecordRef::ERASED_VERSION).filter(|_| record.value().is_none());
            let version = version.and_then(|version| str::from_utf8(version).ok()?.parse().ok());
            markers.extend(version.map(|version| (record.offset(), version)));
        }
        Ok(markers)
    }

    /// Notes that an append which ends at `end` has followed a marker.
    pub(super) fn note_skipped_versions(&self, end: Offset) {
        self.inner.erasures.skipped_to.fetch_max(end, Ordering::SeqCst);
    }

    /// Returns `false` if the events at `positions` are known to continue the versions of their streams without a gap.
    pub(super) fn may_skip_versions(&self, positions: &Range<Offset>) -> bool {
        self.inner.erasures.skipped_to.load(Ordering::SeqCst) > positions.start
    }
}
