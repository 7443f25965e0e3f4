//! The paths of the parts that have survived a round trip, for all types and threads of the process.
//!
//! This is a set-associative cache of a fixed size. An evicted path only causes one more value to be decoded.

use std::sync::atomic::Ordering::Relaxed;

use serde::Serialize;

use super::parts::{Parts, mix, walk};
use crate::base::sync::atomic64::AtomicU64;

const BUCKET_BITS: u32 = 11;

/// A path is in one of the slots of the bucket that its highest bits choose. An empty slot is 0.
static BUCKETS: [[AtomicU64; 4]; 1 << BUCKET_BITS] =
    [const { [const { AtomicU64::new(0) }; 4] }; 1 << BUCKET_BITS];

/// Mixed into the path of a type to get the entry which says that the type reads by content.
const READS_CONTENT: u64 = u64::MAX;

#[inline]
fn bucket(path: u64) -> &'static [AtomicU64; 4] {
    &BUCKETS[(path >> (u64::BITS - BUCKET_BITS)) as usize]
}

#[inline]
fn has(path: u64) -> bool {
    bucket(path).iter().any(|slot| slot.load(Relaxed) == path | 1)
}

/// Puts the path first in its bucket, and evicts the oldest one. The lowest bit is set, so that no entry is 0.
fn add(path: u64) {
    bucket(path).iter().fold(path | 1, |entry, slot| slot.swap(entry, Relaxed));
}

/// Looks up the paths of a value, and adds the missing ones if `adds` is set. One type does both, so that both see the
/// same addresses of field names.
struct Lookup {
    adds: bool,
    has_all: bool,
}

impl Parts for Lookup {
    /// The address of a name is enough to find it again, and takes no time to compute.
    #[inline]
    fn name(name: &'static str) -> u64 {
        name.as_ptr().addr() as u64 ^ (name.len() as u64).rotate_right(16)
    }

    #[inline]
    fn add(&mut self, path: u64, _: impl FnOnce() -> u64) {
        if !has(path) {
            self.miss(path);
        }
    }

    fn add_flattened(&mut self) {
        self.has_all = false;
    }
}

impl Lookup {
    #[cold]
    fn miss(&mut self, path: u64) {
        self.has_all = false;
        if self.adds {
            add(path);
        }
    }

    #[inline(never)]
    fn run<T: Serialize>(mut self, value: &T, root: u64) -> bool {
        walk(value, root, &mut self).is_ok() && self.has_all
    }
}

/// Returns whether all parts of a value have paths that were added. `root` is the path of its type.
#[inline]
pub(super) fn has_all<T: Serialize>(value: &T, root: u64) -> bool {
    Lookup { adds: false, has_all: true }.run(value, root)
}

pub(super) fn add_all<T: Serialize>(value: &T, root: u64) {
    Lookup { adds: true, has_all: true }.run(value, root);
}

/// Returns whether a value of this type was found to choose what it reads by the content.
pub(super) fn reads_content(root: u64) -> bool {
    has(mix(root, READS_CONTENT))
}

pub(super) fn set_reads_content(root: u64) {
    add(mix(root, READS_CONTENT));
}
