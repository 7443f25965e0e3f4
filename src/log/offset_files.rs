//! Kafka's small text files: the offset files of a store and the leader epochs of a partition.

use std::collections::BTreeMap;
use std::fmt::Write as _;
use std::path::Path;

use crate::base::error::{Error, Result};
use crate::base::types::Offset;
use crate::disk::{Storage, read_small, replace};

/// The recovery point of each partition: everything below it is synced.
pub(crate) const RECOVERY_POINTS: &str = "recovery-point-offset-checkpoint";
/// The log start of each partition, if it is inside a segment.
pub(crate) const LOG_STARTS: &str = "log-start-offset-checkpoint";
/// Where the next compaction begins, for each partition that was compacted.
pub(crate) const CLEANER_OFFSETS: &str = "cleaner-offset-checkpoint";
/// The high watermark of each partition.
pub(crate) const HIGH_WATERMARKS: &str = "replication-offset-checkpoint";
/// The leader epochs of a partition and their first offsets. This file is in the partition's directory.
pub(crate) const LEADER_EPOCHS: &str = "leader-epoch-checkpoint";

/// `topic partition offset` lines.
pub(crate) type Offsets = BTreeMap<(String, i32), Offset>;

/// Reads an offset file. A missing or empty file has no entries.
pub(crate) fn read_offsets(storage: &dyn Storage, path: &Path) -> Result<Offsets> {
    let mut offsets = Offsets::new();
    for line in read_lines(storage, path)? {
        let entry = match *line.split_whitespace().collect::<Vec<_>>() {
            [topic, partition, offset] => match (partition.parse(), offset.parse::<Offset>()) {
                (Ok(partition), Ok(offset @ 0..)) => Some(((topic.to_owned(), partition), offset)),
                _ => None,
            },
            _ => None,
        };
        let why = || format!("the line {line:?} does not have the form `topic partition offset`");
        let (key, offset) = entry.ok_or_else(|| Error::bad_file(path, why()))?;
        offsets.insert(key, offset);
    }
    Ok(offsets)
}

pub(crate) fn write_offsets(storage: &dyn Storage, path: &Path, offsets: &Offsets) -> Result<()> {
    replace(storage, path, offsets_text(offsets).as_bytes())
}

pub(crate) fn offsets_text(offsets: &Offsets) -> String {
    let lines = offsets.iter().map(|((topic, partition), offset)| format!("{topic} {partition} {offset}"));
    text_of(lines)
}

pub(crate) fn epoch_at(epochs: &[(i32, Offset)], offset: Offset) -> Option<i32> {
    epochs.iter().rfind(|(_, start)| *start <= offset).map(|(epoch, _)| *epoch)
}

/// Reads `epoch start-offset` lines. The epochs must increase, and the offsets must not decrease.
pub(crate) fn read_epochs(storage: &dyn Storage, path: &Path) -> Result<Vec<(i32, Offset)>> {
    let mut epochs: Vec<(i32, Offset)> = Vec::new();
    for line in read_lines(storage, path)? {
        let entry = match *line.split_whitespace().collect::<Vec<_>>() {
            [epoch, start] => match (epoch.parse::<i32>(), start.parse::<Offset>()) {
                (Ok(epoch @ 0..), Ok(start @ 0..)) => Some((epoch, start)),
                _ => None,
            },
            _ => None,
        };
        if let Some((epoch, start)) = entry
            && epochs.last().is_none_or(|&(last_epoch, last_start)| last_epoch < epoch && last_start <= start)
        {
            epochs.push((epoch, start));
        } else {
            let why = format!(
                "the line {line:?} does not have the form `epoch start-offset` with increasing numbers"
            );
            return Err(Error::bad_file(path, why));
        }
    }
    Ok(epochs)
}

/// The content of a leader epoch file.
pub(crate) fn epochs_text(epochs: &[(i32, Offset)]) -> String {
    text_of(epochs.iter().map(|(epoch, start)| format!("{epoch} {start}")))
}

/// Returns the lines after the version and the number of entries, as in Kafka's `CheckpointFile`.
fn read_lines(storage: &dyn Storage, path: &Path) -> Result<Vec<String>> {
    let Some(bytes) = read_small(storage, path)? else { return Ok(Vec::new()) };
    let text = String::from_utf8(bytes).map_err(|_| Error::bad_file(path, "it is not UTF-8"))?;
    let mut lines = text.lines().map(str::trim);
    match lines.next() {
        None => return Ok(Vec::new()),
        Some("0") => {}
        Some(version) => return Err(Error::bad_file(path, format!("its version {version:?} is unknown"))),
    }
    let count = lines.next().unwrap_or_default();
    let entries: Vec<String> = lines.filter(|line| !line.is_empty()).map(str::to_owned).collect();
    if count.parse() != Ok(entries.len()) {
        return Err(Error::bad_file(
            path,
            format!("it should have {count:?} entries, but has {}", entries.len()),
        ));
    }
    Ok(entries)
}

fn text_of(lines: impl ExactSizeIterator<Item = String>) -> String {
    let mut text = String::new();
    // Writing to a `String` cannot fail.
    let _ = writeln!(text, "0\n{}", lines.len());
    for line in lines {
        let _ = writeln!(text, "{line}");
    }
    text
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::disk::SimDisk;

    fn disk(name: &str, text: &str) -> SimDisk {
        let disk = SimDisk::in_memory();
        disk.create_dir(Path::new("/d")).unwrap();
        disk.write_file(Path::new("/d").join(name), text.as_bytes()).unwrap();
        disk
    }

    #[test]
    fn offsets_round_trip_in_the_format_of_kafka() {
        let disk = disk("x", "");
        let path = Path::new("/d/x");
        let offsets = Offsets::from([(("orders".to_owned(), 0), 1500), (("my-topic".to_owned(), 3), 42)]);
        write_offsets(&disk, path, &offsets).unwrap();
        assert_eq!(disk.read_file(path).unwrap(), b"0\n2\nmy-topic 3 42\norders 0 1500\n");
        assert_eq!(read_offsets(&disk, path).unwrap(), offsets);
    }

    #[test]
    fn spaces_and_crlf_are_accepted_wrong_counts_and_versions_are_not() {
        let read = |text| read_offsets(&disk("x", text), Path::new("/d/x"));
        assert_eq!(read("0\r\n1\r\na   0  7\r\n").unwrap(), Offsets::from([(("a".to_owned(), 0), 7)]));
        assert!(read("").unwrap().is_empty());
        for wrong in
            ["1\n1\na 0 7\n", "0\n2\na 0 7\n", "0\n1\na 0\n", "0\n1\na x 7\n", "0\nx\n", "0\n1\na 0 -7\n"]
        {
            assert!(read(wrong).is_err_and(|e| e.is_corrupt()), "{wrong:?}");
        }
    }

    #[test]
    fn epochs_must_increase() {
        let read = |text| read_epochs(&disk("x", text), Path::new("/d/x"));
        assert_eq!(read("0\n2\n0 0\n3 150\n").unwrap(), [(0, 0), (3, 150)]);
        for wrong in ["0\n2\n3 0\n3 150\n", "0\n2\n0 9\n1 8\n", "0\n1\n-1 0\n"] {
            assert!(read(wrong).is_err(), "{wrong:?}");
        }
    }
}
