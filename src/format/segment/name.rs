//! The names of files in a partition's directory, such as `00000000000000000042.log`.

use crate::base::types::Offset;
use crate::disk::Entry;

/// The kind of a file in a partition's directory, according to its name.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum SegmentFile {
    Log(Offset),
    OffsetIndex(Offset),
    TimeIndex(Offset),
    TransactionIndex(Offset),
    Snapshot(Offset),
    Digest(Offset),
    /// Any of these files, renamed before it is removed.
    Deleted,
    /// Output of an unfinished compaction.
    Cleaned,
    /// Output of a finished compaction whose last rename is missing.
    Swap,
}

/// Returns the base offset of a `.log` file with this name.
pub(crate) fn base_of_log(name: &str) -> Option<Offset> {
    if let SegmentFile::Log(base) = SegmentFile::parse(name)? { Some(base) } else { None }
}

/// Returns the `.log` files among these entries with their base offsets, in ascending order.
pub(crate) fn logs_among<'e>(entries: impl IntoIterator<Item = &'e Entry>) -> Vec<(Offset, &'e Entry)> {
    let mut logs =
        Vec::from_iter(entries.into_iter().filter_map(|entry| Some((base_of_log(&entry.name)?, entry))));
    logs.sort_by_key(|(base, _)| *base);
    logs
}

impl SegmentFile {
    /// Classifies a file name. Returns `None` for names that logs ignore, as Kafka's `LogLoader` does.
    pub(crate) fn parse(name: &str) -> Option<SegmentFile> {
        if name.starts_with(DIGEST_PREFIX)
            && let Some((base, _, suffix)) = split_suffix(name)
        {
            return match suffix {
                "" => Some(SegmentFile::Digest(base)),
                ".deleted" => Some(SegmentFile::Deleted),
                ".cleaned" => Some(SegmentFile::Cleaned),
                // `split_suffix` accepts only one other suffix: `.swap`.
                _ => Some(SegmentFile::Swap),
            };
        }
        let digits = name.split('.').next()?;
        if !is_offset(digits) {
            return None;
        }
        let base: Offset = digits.parse().ok()?;
        match name.get(digits.len()..)? {
            LOG_SUFFIX => Some(SegmentFile::Log(base)),
            ".index" => Some(SegmentFile::OffsetIndex(base)),
            ".timeindex" => Some(SegmentFile::TimeIndex(base)),
            ".txnindex" => Some(SegmentFile::TransactionIndex(base)),
            ".snapshot" => Some(SegmentFile::Snapshot(base)),
            rest if rest.ends_with(".deleted") => Some(SegmentFile::Deleted),
            rest if rest.ends_with(".cleaned") => Some(SegmentFile::Cleaned),
            rest if rest.ends_with(".swap") => Some(SegmentFile::Swap),
            _ => None,
        }
    }
}

const DIGEST_PREFIX: &str = "seg-";

/// Offsets in names have twenty digits, so a file such as `2024.log` is not a segment.
fn is_offset(digits: &str) -> bool {
    digits.len() == 20 && digits.bytes().all(|byte| byte.is_ascii_digit())
}

/// Splits the name of a segment's file into its base offset (for a snapshot, its offset), its regular name,
/// and its temporary suffix, if any (`.cleaned`, `.swap` or `.deleted`).
pub(crate) fn split_suffix(name: &str) -> Option<(Offset, &str, &str)> {
    const KINDS: [&str; 5] = [".log", ".index", ".timeindex", ".txnindex", ".snapshot"];
    let (from_digits, kinds) = match name.strip_prefix(DIGEST_PREFIX) {
        Some(after_prefix) => (after_prefix, &[".sum"][..]),
        None => (name, &KINDS[..]),
    };
    let first_dot = from_digits.find('.')?;
    let (digits, kind_and_suffix) = from_digits.split_at_checked(first_dot)?;
    if !is_offset(digits) {
        return None;
    }
    let base = digits.parse().ok()?;
    let mut after_each_kind = kinds.iter().filter_map(|kind| kind_and_suffix.strip_prefix(*kind));
    let suffix = after_each_kind.find(|suffix| suffix.is_empty() || suffix.starts_with('.'))?;
    let regular_name = name.strip_suffix(suffix)?;
    match suffix {
        "" | ".cleaned" | ".swap" | DELETED_SUFFIX => Some((base, regular_name, suffix)),
        _ => None,
    }
}

pub(crate) fn log(base: Offset) -> String {
    format!("{base:020}{LOG_SUFFIX}")
}

pub(crate) fn offset_index(base: Offset) -> String {
    format!("{base:020}.index")
}

pub(crate) fn time_index(base: Offset) -> String {
    format!("{base:020}.timeindex")
}

/// Returns the name for the digest of a compacted segment. It does not begin with the offset, because a
/// broker removes such files when it completes a swap.
pub(crate) fn digest(base: Offset) -> String {
    format!("seg-{base:020}.sum")
}

/// Returns the names of all files that are removed with a segment. All but the first may be missing.
pub(crate) fn files_of(base: Offset) -> [String; 6] {
    let of = |suffix| format!("{base:020}.{suffix}");
    [log(base), offset_index(base), time_index(base), of("txnindex"), of("snapshot"), digest(base)]
}

/// The suffix of files that contain records.
pub(crate) const LOG_SUFFIX: &str = ".log";

/// The suffix of files that are about to be removed, as in Kafka.
pub(crate) const DELETED_SUFFIX: &str = ".deleted";

pub(crate) fn txn_index(base: Offset) -> String {
    format!("{base:020}.txnindex")
}

/// Returns the name of the snapshot of the producers' state at `offset`.
pub(crate) fn snapshot(offset: Offset) -> String {
    format!("{offset:020}.snapshot")
}

/// Returns the name of the file in which recovery saves bytes that it truncates. It is a plain file, because a broker
/// ignores an unknown file but refuses a sub-directory.
pub(crate) fn quarantine(base: Offset, position: u64) -> String {
    format!("{QUARANTINE_PREFIX}{base:020}-{position}")
}

pub(crate) const QUARANTINE_PREFIX: &str = "quarantine-";

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_name_is_split_and_joined() {
        for plain in files_of(7) {
            for suffix in ["", ".cleaned", ".swap", DELETED_SUFFIX] {
                let name = format!("{plain}{suffix}");
                assert_eq!(split_suffix(&name), Some((7, plain.as_str(), suffix)), "{name}");
            }
        }
        for other in
            ["seg-7.log", "7.sum", "x7.log", "7.log.tmp", "7.logs", "7", "seg-.sum", "partition.metadata"]
        {
            assert_eq!(split_suffix(other), None, "{other}");
        }
    }

    #[test]
    fn names_are_twenty_digits_and_round_trip() {
        assert_eq!(log(42), "00000000000000000042.log");
        assert_eq!(SegmentFile::parse(&log(42)), Some(SegmentFile::Log(42)));
        assert_eq!(SegmentFile::parse(&offset_index(i64::MAX)), Some(SegmentFile::OffsetIndex(i64::MAX)));
        assert_eq!(SegmentFile::parse(&time_index(0)), Some(SegmentFile::TimeIndex(0)));
        assert_eq!(SegmentFile::parse(&txn_index(7)), Some(SegmentFile::TransactionIndex(7)));
        assert_eq!(SegmentFile::parse(&snapshot(7)), Some(SegmentFile::Snapshot(7)));
        assert_eq!(SegmentFile::parse("00000000000000000007.log.deleted"), Some(SegmentFile::Deleted));
        assert_eq!(SegmentFile::parse("00000000000000000007.index.cleaned"), Some(SegmentFile::Cleaned));
        assert_eq!(SegmentFile::parse("00000000000000000007.log.swap"), Some(SegmentFile::Swap));
        for name in files_of(7).iter().take(5) {
            assert!(SegmentFile::parse(name).is_some(), "{name}");
            assert_eq!(SegmentFile::parse(&format!("{name}{DELETED_SUFFIX}")), Some(SegmentFile::Deleted));
        }
        assert_eq!(SegmentFile::parse(&digest(7)), Some(SegmentFile::Digest(7)));
        assert_eq!(SegmentFile::parse("seg-00000000000000000007.sum.cleaned"), Some(SegmentFile::Cleaned));
        for other in
            ["leader-epoch-checkpoint", "99999999999999999999.log", &quarantine(0, 7), "x.log", ".log", ""]
        {
            assert_eq!(SegmentFile::parse(other), None, "{other}");
        }
    }
}
