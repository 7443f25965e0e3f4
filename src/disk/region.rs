//! Byte slices that keep their memory alive, which is either a mapped file or a buffer.

use std::fmt;
use std::ops::Range;

use super::{File, Map};
use crate::base::error::Result;
use crate::base::metrics::{Pin, Pins};
use crate::base::sync::Arc;

/// How much of a file is read at once, to learn whether the device can supply it.
const PROBE_BYTES: u64 = 64 * 1024;

/// A shared slice that is cheap to clone. It keeps its map or buffer alive.
#[derive(Clone)]
pub(crate) struct Region {
    owner: Owner,
    start: usize,
    end: usize,
}

#[derive(Clone)]
enum Owner {
    Map(Arc<Map>),
    Heap(Arc<Held>),
}

/// A buffer, and its entry in the count of memory that readers keep alive.
struct Held {
    bytes: Vec<u8>,
    _pin: Option<Pin>,
}

impl AsRef<[u8]> for Region {
    fn as_ref(&self) -> &[u8] {
        self.bytes()
    }
}

impl Region {
    pub(crate) fn heap(bytes: Vec<u8>) -> Region {
        Region::held(bytes, None)
    }

    /// Creates a region of a whole buffer, which counts as pinned until its last part is dropped.
    pub(crate) fn pinned(bytes: Vec<u8>, pins: &Arc<Pins>) -> Region {
        let pin = Pin::new(pins, bytes.capacity() as u64);
        Region::held(bytes, Some(pin))
    }

    fn held(bytes: Vec<u8>, pin: Option<Pin>) -> Region {
        Region { start: 0, end: bytes.len(), owner: Owner::Heap(Arc::new(Held { bytes, _pin: pin })) }
    }

    /// Returns the first `len` bytes of a file that does not change, from a map if `may_map` is set and one is
    /// available. The file is read in any case, because a bad block is an error only there, and kills the process in a
    /// map.
    pub(crate) fn of_file(file: &dyn File, len: u64, may_map: bool) -> Result<Region> {
        let map = if may_map && len > 0 { file.map(len, len)? } else { None };
        if let Some(map) = map {
            let mut probe = vec![0; len.min(PROBE_BYTES) as usize];
            let mut readable = 0;
            for position in (0..len).step_by(probe.len()) {
                readable += file.read_at(&mut probe, position)? as u64;
            }
            map.publish(len);
            if readable >= len
                && let Some(region) = Region::map(map, 0..len)
            {
                return Ok(region);
            }
        }
        let mut bytes = vec![0; usize::try_from(len).unwrap_or(usize::MAX)];
        if !bytes.is_empty() {
            let read = file.read_at(&mut bytes, 0)?;
            bytes.truncate(read);
        }
        Ok(Region::heap(bytes))
    }

    /// Creates a region of a range of a map. Returns `None` if the range is not published.
    pub(crate) fn map(map: Arc<Map>, range: Range<u64>) -> Option<Region> {
        map.slice(range.clone())?;
        let start = usize::try_from(range.start).ok()?;
        let end = usize::try_from(range.end).ok()?;
        Some(Region { owner: Owner::Map(map), start, end })
    }

    #[inline]
    pub(crate) fn bytes(&self) -> &[u8] {
        match &self.owner {
            Owner::Heap(held) => &held.bytes[self.start..self.end],
            // The range was published when the region was created, and the published end never decreases.
            Owner::Map(map) => map.slice(self.start as u64..self.end as u64).unwrap_or_default(),
        }
    }

    #[inline]
    pub(crate) fn len(&self) -> usize {
        self.end - self.start
    }

    /// Returns whether the region is a part of a map.
    pub(crate) fn is_mapped(&self) -> bool {
        matches!(self.owner, Owner::Map(_))
    }

    /// Returns a part of the region, which shares its memory.
    ///
    /// # Panics
    ///
    /// Panics if `range` is not inside the region.
    pub(crate) fn slice(&self, range: Range<usize>) -> Region {
        assert!(
            range.start <= range.end && range.end <= self.len(),
            "{range:?} is outside 0..{}",
            self.len()
        );
        Region { owner: self.owner.clone(), start: self.start + range.start, end: self.start + range.end }
    }
}

impl fmt::Debug for Region {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let owner = match self.owner {
            Owner::Map(_) => "map",
            Owner::Heap(_) => "heap",
        };
        write!(f, "Region({owner}, {}..{})", self.start, self.end)
    }
}

const _: () = {
    const fn shared<T: Send + Sync + 'static>() {}
    shared::<Region>();
};

#[cfg(test)]
mod tests {
    use super::*;
    use crate::disk::{Disk, Open, Storage};

    #[test]
    fn a_heap_region_is_sliced_without_a_copy() {
        let whole = Region::heap(b"abcdef".to_vec());
        let part = whole.slice(1..5).slice(1..3);
        assert_eq!(part.bytes(), b"cd");
        assert_eq!(part.bytes().as_ptr(), whole.bytes()[2..].as_ptr());
        assert_eq!((part.len(), whole.slice(6..6).len()), (2, 0));
    }

    #[test]
    fn a_pinned_buffer_counts_until_its_last_part_is_dropped() {
        let pins = Arc::default();
        let whole = Region::pinned(vec![0; 100], &pins);
        let part = whole.slice(10..20);
        assert_eq!(pins.bytes(), 100);
        drop(whole);
        assert_eq!(pins.bytes(), 100);
        drop(part);
        assert_eq!(pins.bytes(), 0);
    }

    #[test]
    #[should_panic(expected = "outside")]
    fn a_slice_outside_the_region_panics() {
        Region::heap(vec![0; 4]).slice(2..3).slice(0..2);
    }

    #[test]
    fn a_region_of_a_map_stays_valid_after_the_file_is_removed() {
        let dir = tempfile::tempdir().unwrap();
        let path = dir.path().join("a");
        let disk = Disk::new(8);
        let file = disk.open(&path, Open::New).unwrap();
        file.write_at(b"0123456789", 0).unwrap();
        let map = file.map(10, 10).unwrap().unwrap();
        assert!(Region::map(Arc::clone(&map), 0..10).is_none());
        map.publish(10);
        let region = Region::map(map, 2..8).unwrap();
        disk.remove_file(&path).unwrap();
        drop((file, disk));
        assert_eq!(region.slice(1..4).bytes(), b"345");
    }
}
