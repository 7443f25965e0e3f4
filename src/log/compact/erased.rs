//! `logstead-erased`: where records were erased. It is in the root, so that a repair knows of an erasure even if the
//! directory of its partition is lost.
//!
//! It is a text file, which the first erasure creates. A line has a partition and the fields of [`Erasures`]:
//! ```text
//! logstead-erased 1
//! people 0 4 96 17
//! crc32 0a1b2c3d
//! ```
//! Invariant: the line is durable before a record is erased.

use std::collections::BTreeMap;
use std::path::Path;
use std::str::Lines;

use crate::base::error::Result;
use crate::base::types::{Offset, TopicName};
use crate::disk::{Storage, TextFile};
use crate::log::LogEnv;

const FILE: TextFile = TextFile("logstead-erased");

/// The offsets of the erased records of one partition.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct Erasures {
    pub(crate) lowest: Offset,
    pub(crate) highest: Offset,
    /// The record that was erased last. A backup that once had it and now lacks it is newer than all erasures.
    pub(crate) latest: Offset,
}

pub(crate) type ErasuresByPartition = BTreeMap<(String, i32), Erasures>;

/// Reads the file. A missing or corrupt one counts as empty.
pub(crate) fn read(storage: &dyn Storage, root: &Path) -> Result<ErasuresByPartition> {
    let parse_line = |line: &str| {
        let [topic, partition, lowest, highest, latest] = *Vec::from_iter(line.split(' ')) else {
            return None;
        };
        let erasures = Erasures {
            lowest: lowest.parse().ok()?,
            highest: highest.parse().ok()?,
            latest: latest.parse().ok()?,
        };
        Some(((topic.to_owned(), partition.parse().ok()?), erasures))
    };
    match FILE.read(storage, root, |lines: Lines<'_>| lines.map(parse_line).collect()) {
        Err(error) if error.is_corrupt() => Ok(BTreeMap::new()),
        read => Ok(read?.unwrap_or_default()),
    }
}

/// Notes that the records at these ascending offsets are about to be erased.
pub(super) fn note(env: &LogEnv, partition: (String, i32), offsets: &[Offset]) -> Result<()> {
    let (Some(&first), Some(&last)) = (offsets.first(), offsets.last()) else { return Ok(()) };
    let _turn = env.erased_file.take();
    let mut all = read(env.storage.as_ref(), &env.root)?;
    let own = all.entry(partition).or_insert(Erasures { lowest: first, highest: last, latest: last });
    *own = Erasures { lowest: own.lowest.min(first), highest: own.highest.max(last), latest: last };
    write(env.storage.as_ref(), &env.root, &all)
}

/// Removes the lines of a deleted topic. Errors are ignored, because a line that stays only makes a repair ask first.
pub(crate) fn forget(env: &LogEnv, name: &TopicName) {
    let _turn = env.erased_file.take();
    let Ok(mut all) = read(env.storage.as_ref(), &env.root) else { return };
    let lines_before = all.len();
    all.retain(|(topic, _), _| topic != name.as_str());
    if all.len() < lines_before {
        let _ = write(env.storage.as_ref(), &env.root, &all);
    }
}

/// Gives a checkpoint in `root` the lines of the store, so that its own repair knows them too.
pub(crate) fn copy(env: &LogEnv, storage: &dyn Storage, root: &Path) -> Result<()> {
    let all = read(env.storage.as_ref(), &env.root)?;
    if all.is_empty() || all == read(storage, root)? {
        return Ok(());
    }
    write(storage, root, &all)
}

fn write(storage: &dyn Storage, root: &Path, all: &ErasuresByPartition) -> Result<()> {
    let lines =
        String::from_iter(all.iter().map(|((topic, partition), Erasures { lowest, highest, latest })| {
            format!("{topic} {partition} {lowest} {highest} {latest}\n")
        }));
    FILE.write(storage, root, &lines)
}
