//! `logstead-growth`, in the first partition of a topic that has got more partitions:
//! ```text
//! logstead-growth 1
//! partitions 2 4 1200 1187
//! producer 4107553126871306240 2
//! placement hash
//! crc32 0a1b2c3d
//! ```
//! A `partitions` line has the old and the new number, and where each old partition ended. It has no ends if one of
//! them was not known. A `producer` line has the id of a named producer, and the number of partitions that it keeps
//! using. The line `placement` says who has placed the records with a key since the first growth: see `promise`. It is
//! missing if that was not recorded.
//!
//! Earlier versions wrote only the producers, to `logstead-spread`. That file is still read.

use std::collections::BTreeMap;
use std::path::Path;
use std::str::Lines;

use crate::base::error::Result;
use crate::base::types::Offset;
use crate::disk::{Storage, TextFile};

pub(crate) const FILE_NAME: &str = "logstead-growth";
pub(crate) const OLD_FILE_NAME: &str = "logstead-spread";
const FILE: TextFile = TextFile(FILE_NAME);
const OLD_FILE: TextFile = TextFile(OLD_FILE_NAME);

#[derive(Debug, Default, PartialEq, Eq)]
pub(crate) struct GrowthFile {
    pub(super) growths: Vec<Growth>,
    pub(super) producers: BTreeMap<i64, u32>,
    pub(super) placement: Option<Placement>,
}

/// Who has chosen the partitions of keys since the first growth.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Placement {
    /// The default partitioner, for every record.
    Hash,
    /// A sender may have done so.
    Sender,
}

impl Placement {
    fn line(self) -> &'static str {
        match self {
            Placement::Hash => "placement hash",
            Placement::Sender => "placement sender",
        }
    }
}

#[derive(Debug, PartialEq, Eq)]
pub(super) struct Growth {
    pub(super) from: u32,
    pub(super) to: u32,
    pub(super) ends: Option<Vec<Offset>>,
}

impl GrowthFile {
    pub(crate) fn read(storage: &dyn Storage, dir: &Path) -> Result<GrowthFile> {
        Ok(FILE.read(storage, dir, parse)?.unwrap_or_default())
    }

    pub(crate) fn read_old(storage: &dyn Storage, dir: &Path) -> Result<BTreeMap<i64, u32>> {
        Ok(OLD_FILE.read(storage, dir, parse_old)?.unwrap_or_default())
    }

    /// Returns the partitions' end offsets at the last growth. Returns none if the file lacks the promise that the hash
    /// has placed all keys.
    pub(super) fn into_promised_ends(mut self) -> Vec<Offset> {
        if self.placement != Some(Placement::Hash) {
            return Vec::new();
        }
        self.growths.pop().and_then(|last| last.ends).unwrap_or_default()
    }

    pub(super) fn write(&self, storage: &dyn Storage, dir: &Path) -> Result<()> {
        FILE.write(storage, dir, &self.lines())
    }

    fn lines(&self) -> String {
        let growths = self.growths.iter().map(|Growth { from, to, ends }| {
            let ends: String = ends.iter().flatten().map(|end| format!(" {end}")).collect();
            format!("partitions {from} {to}{ends}\n")
        });
        let producers = self.producers.iter().map(|(id, count)| format!("producer {id} {count}\n"));
        let placement = self.placement.map(|placement| format!("{}\n", placement.line()));
        growths.chain(producers).chain(placement).collect()
    }
}

/// Withdraws the promise in the bytes of a growth file, for a copy that may be older than the topic's records.
pub(crate) fn without_promise(bytes: &[u8]) -> Vec<u8> {
    match FILE.parse(bytes, parse) {
        Ok(file) if file.placement == Some(Placement::Hash) => {
            FILE.encode(&GrowthFile { placement: Some(Placement::Sender), ..file }.lines())
        }
        _ => bytes.to_vec(),
    }
}

/// Parses the lines of a growth file. Returns `None` if one is malformed, or if the growths are not ascending.
fn parse(lines: Lines<'_>) -> Option<GrowthFile> {
    let mut file = GrowthFile::default();
    for line in lines {
        if let Some(rest) = line.strip_prefix("producer ") {
            file.producers.extend([parse_producer(rest)?]);
            continue;
        }
        if let Some(placement) =
            [Placement::Hash, Placement::Sender].into_iter().find(|one| one.line() == line)
        {
            file.placement = Some(placement);
            continue;
        }
        let mut words = line.strip_prefix("partitions ")?.split(' ');
        let from: u32 = words.next()?.parse().ok()?;
        let to: u32 = words.next()?.parse().ok()?;
        let ends: Vec<Offset> =
            words.map(|end| end.parse().ok().filter(|end| *end >= 0)).collect::<Option<_>>()?;
        let previous_count = file.growths.last().map_or(1, |last| last.to);
        let is_ascending = previous_count <= from && from < to;
        let has_all_ends_or_none = ends.is_empty() || ends.len() == from as usize;
        if !is_ascending || !has_all_ends_or_none {
            return None;
        }
        let ends = if ends.is_empty() { None } else { Some(ends) };
        file.growths.push(Growth { from, to, ends });
    }
    Some(file)
}

fn parse_old(lines: Lines<'_>) -> Option<BTreeMap<i64, u32>> {
    lines.map(parse_producer).collect()
}

fn parse_producer(line: &str) -> Option<(i64, u32)> {
    let (id, partitions) = line.split_once(' ')?;
    Some((id.parse().ok()?, partitions.parse().ok()?))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn invalid_bytes_are_errors() {
        let old = |bytes: &[u8]| OLD_FILE.parse(bytes, parse_old);
        let good = |body: &str| format!("{body}crc32 {:08x}\n", crc32fast::hash(body.as_bytes()));
        assert_eq!(old(good("logstead-spread 1\n7 2\n").as_bytes()).unwrap(), BTreeMap::from([(7, 2)]));
        for body in ["", "logstead-spread 2\n", "logstead-spread 1\n7\n", "logstead-spread 1\n7 -2\n"] {
            assert!(old(good(body).as_bytes()).is_err(), "{body:?}");
        }
        assert!(old(b"logstead-spread 1\n7 2\n").is_err());

        assert_eq!(parse("partitions 1 2 5\npartitions 3 4\nproducer 7 1".lines()).unwrap().growths.len(), 2);
        for rest in
            ["0 1", "2 2", "2 3 5", "1 2 -1", "1 3\npartitions 2 4", "1 2\nproducer 7", "1 2\nplacement"]
        {
            assert_eq!(parse(format!("partitions {rest}").lines()), None, "{rest:?}");
        }
    }
}
