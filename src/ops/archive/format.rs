//! The bytes of a round, in version 1 of the format. All numbers are big-endian, and all checksums are CRC-32.
//!
//! ```text
//! header   "lsarchiv", version (4), level (1), number (8), the parent's number (8) and checksum (4), time (8),
//!          store (8), size of the store (8), position (4), length (4) and checksum (4) of the list, checksum (4)
//! data     new batches
//! list     changes since the parent, each with a tag (1):
//!   1, 2   a small file, or its removal: name; for 1 also length (4) and content
//!   3, 4   a partition, or its removal: topic, number (4); for 3 also whether it is ours (1), start (8) and end (8)
//!   5, 6   a segment, or its removal: base (8); for 5 also version (1 + 4), kept (4) and new extents (4), and these
//! extent   kind (1), round (8) and id (8) of its object, position (4), length (4), checksum (4), and of its last batch
//!          length (4), checksum (4) and next offset (8)
//! ```
//! A name is its length (1) and ASCII text. Later versions keep the first two fields, and the length and the checksum
//! of the header.
//!
//! Limits: a list has at most [`ARCHIVE_LIST_BYTES_MAX`] bytes, and decoding it needs at most 16 times its length.

use super::state::{
    ArchivedSegment, Change, Extent, LastBatch, ObjectKind, ObjectName, PartitionId, Version,
};
use crate::base::limits::{ARCHIVE_LIST_BYTES_MAX, SEGMENT_BYTES_MAX};
use crate::base::types::{Offset, TopicName};
use crate::format::record::Input;
use crate::format::segment::name::SegmentFile;
use crate::log::origin;
use crate::log::producers::names;
use crate::store::{SMALL_FILES, Scope};
use crate::topic::catalog;

const MAGIC: [u8; 8] = *b"lsarchiv";
const VERSION: u32 = 1;

const SET_FILE: u8 = 1;
const REMOVE_FILE: u8 = 2;
const SET_PARTITION: u8 = 3;
const REMOVE_PARTITION: u8 = 4;
const SET_SEGMENT: u8 = 5;
const REMOVE_SEGMENT: u8 = 6;

/// The level of a round without a parent.
pub(super) const FULL: u8 = 3;

/// Returns whether `name` is one of the small files that are archived, apart from producer snapshots. A restore writes
/// no others.
fn is_archived(name: &str) -> bool {
    [origin::FILE_NAME, catalog::FILE_NAME, names::FILE_NAME].contains(&name)
        || SMALL_FILES.iter().any(|file| file.name == name && file.scope != Scope::Tail)
}

/// Identifies a round, and distinguishes it from another one that has reused its number.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord)]
pub(super) struct RoundId {
    pub(super) number: u64,
    /// The checksum of its header.
    pub(super) sum: u32,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) struct Header {
    /// The parent is the last round with this level or a higher one.
    pub(super) level: u8,
    pub(super) number: u64,
    /// `None` if the round is full.
    pub(super) parent: Option<RoundId>,
    pub(super) time_ms: i64,
    /// A hash of the store's `directory.id`.
    pub(super) store: u64,
    /// The size of all segments.
    pub(super) bytes: u64,
    pub(super) list_position: u32,
    pub(super) list_len: u32,
    pub(super) list_sum: u32,
}

/// Why a header cannot be decoded.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum BadHeader {
    Damaged(&'static str),
    Version(u32),
}

impl Header {
    pub(super) const BYTES: usize = 73;

    pub(super) fn id(&self) -> RoundId {
        RoundId { number: self.number, sum: self.sum() }
    }

    fn fields(&self) -> Vec<u8> {
        let parent = self.parent.unwrap_or_default();
        [
            &MAGIC[..],
            &VERSION.to_be_bytes(),
            &[self.level],
            &self.number.to_be_bytes(),
            &parent.number.to_be_bytes(),
            &parent.sum.to_be_bytes(),
            &self.time_ms.to_be_bytes(),
            &self.store.to_be_bytes(),
            &self.bytes.to_be_bytes(),
            &self.list_position.to_be_bytes(),
            &self.list_len.to_be_bytes(),
            &self.list_sum.to_be_bytes(),
        ]
        .concat()
    }

    /// Returns the checksum of the header. It identifies the whole round, because the header has the checksum of the
    /// list.
    pub(super) fn sum(&self) -> u32 {
        crc32fast::hash(&self.fields())
    }

    pub(super) fn encode(&self) -> Vec<u8> {
        [self.fields(), self.sum().to_be_bytes().to_vec()].concat()
    }

    /// Decodes the header at the start of a round's object. The last four bytes of the header are the checksum of the
    /// fields before them.
    pub(super) fn decode(bytes: &[u8]) -> Result<Header, BadHeader> {
        let whole = bytes.get(..Self::BYTES).and_then(<[u8]>::split_last_chunk);
        let (fields, sum) = whole.ok_or(BadHeader::Damaged("it is cut off"))?;
        let mut input = Input(fields);
        if input.array() != Some(MAGIC) || u32::from_be_bytes(*sum) != crc32fast::hash(fields) {
            return Err(BadHeader::Damaged("the checksum of its header is wrong"));
        }
        match input.number() {
            Some(version) if version != VERSION => Err(BadHeader::Version(version)),
            _ => decode_header(&mut input).ok_or(BadHeader::Damaged("its header is invalid")),
        }
    }
}

/// Encodes the list of a round: its changes since the parent round. Each change begins with a tag of one byte.
pub(super) fn encode_list(changes: &[Change]) -> Vec<u8> {
    let mut out = Vec::new();
    let push_tag_and_name = |out: &mut Vec<u8>, tag: u8, text: &str| {
        // Topics and files have names of at most 249 bytes.
        out.extend([tag, text.len() as u8]);
        out.extend(text.as_bytes());
    };
    for change in changes {
        match change {
            Change::File(name, bytes) => {
                push_tag_and_name(&mut out, if bytes.is_some() { SET_FILE } else { REMOVE_FILE }, name);
                if let Some(bytes) = bytes {
                    out.extend((bytes.len() as u32).to_be_bytes());
                    out.extend_from_slice(bytes);
                }
            }
            Change::Partition(id, summary) => {
                push_tag_and_name(
                    &mut out,
                    if summary.is_some() { SET_PARTITION } else { REMOVE_PARTITION },
                    id.topic.as_str(),
                );
                out.extend(id.number.to_be_bytes());
                if let Some((is_ours, start, end)) = *summary {
                    out.push(is_ours.into());
                    out.extend([start, end].map(Offset::to_be_bytes).as_flattened());
                }
            }
            Change::Segment(base, added) => {
                out.push(if added.is_some() { SET_SEGMENT } else { REMOVE_SEGMENT });
                out.extend(base.to_be_bytes());
                if let Some((kept_extents, added)) = added {
                    encode_segment(&mut out, *kept_extents, added);
                }
            }
        }
    }
    out
}

/// Encodes the change of a segment since the parent round. Its first `kept_extents` extents are as in the parent, and
/// `added` has those that follow.
fn encode_segment(out: &mut Vec<u8>, kept_extents: u32, added: &ArchivedSegment) {
    // The version tells apart segments with the same base offset. Only a compacted one has a checksum with it, which is
    // that of its digest.
    let (version, digest) = match added.version {
        Version::Contiguous => (0, 0),
        Version::Sparse => (1, 0),
        Version::Compacted(digest) => (2, digest),
    };
    out.push(version);
    out.extend([digest, kept_extents, added.extents.len() as u32].map(u32::to_be_bytes).as_flattened());
    for Extent { object, position, len, sum, last } in &added.extents {
        out.push(object.kind as u8);
        out.extend([object.round, object.id].map(u64::to_be_bytes).as_flattened());
        out.extend([*position, *len, *sum, last.len, last.sum].map(u32::to_be_bytes).as_flattened());
        out.extend(last.next_offset.to_be_bytes());
    }
}

pub(super) fn decode_list(bytes: &[u8]) -> Option<Vec<Change>> {
    let mut input = Input(bytes);
    let mut changes = Vec::new();
    while !input.0.is_empty() {
        changes.push(decode_change(&mut input)?);
    }
    Some(changes)
}

fn offset(input: &mut Input<'_>) -> Option<Offset> {
    input.number().filter(|offset| *offset >= 0)
}

fn text<'b>(input: &mut Input<'b>) -> Option<&'b str> {
    std::str::from_utf8(input.counted::<u8>()?).ok()
}

/// Decodes the fields after the magic and the version. Returns `None` if they are inconsistent.
fn decode_header(input: &mut Input<'_>) -> Option<Header> {
    let level = input.number::<u8>()?;
    let number = input.number::<u64>()?;
    let parent = RoundId { number: input.number()?, sum: input.number()? };
    let header = Header {
        level,
        number,
        parent: (level != FULL).then_some(parent),
        time_ms: input.number()?,
        store: input.number()?,
        bytes: input.number()?,
        list_position: input.number()?,
        list_len: input.number()?,
        list_sum: input.number()?,
    };
    // The parent of a round is the last round with its level or a higher one. `FULL` is the highest level: such a round
    // has no parent, and stores zeros in place of one. Any other round builds on an earlier one.
    let is_parent_valid =
        if level == FULL { parent == RoundId::default() } else { level < FULL && parent.number < number };
    if !is_parent_valid || header.list_len > ARCHIVE_LIST_BYTES_MAX {
        return None;
    }
    Some(header)
}

/// Decodes one change of a round's list. `None` inside a change means that the item is removed.
fn decode_change(input: &mut Input<'_>) -> Option<Change> {
    Some(match input.number::<u8>()? {
        SET_FILE => Change::File(file_name(input)?, Some(input.counted::<u32>()?.into())),
        REMOVE_FILE => Change::File(file_name(input)?, None),
        SET_PARTITION => {
            let id = partition(input)?;
            let is_ours = input.number::<u8>().filter(|flag| *flag < 2)? == 1;
            let start = offset(input)?;
            let end = offset(input)?;
            Change::Partition(id, Some((is_ours, start, end)))
        }
        REMOVE_PARTITION => Change::Partition(partition(input)?, None),
        SET_SEGMENT => Change::Segment(offset(input)?, Some(segment(input)?)),
        REMOVE_SEGMENT => Change::Segment(offset(input)?, None),
        _ => return None,
    })
}

fn file_name(input: &mut Input<'_>) -> Option<String> {
    let name = text(input)?;
    let is_snapshot = matches!(SegmentFile::parse(name), Some(SegmentFile::Snapshot(_)));
    (is_snapshot || is_archived(name)).then(|| name.to_owned())
}

fn partition(input: &mut Input<'_>) -> Option<PartitionId> {
    Some(PartitionId {
        topic: TopicName::new(text(input)?).ok()?,
        number: input.number::<u32>()?.try_into().ok()?,
    })
}

/// Decodes the change of a segment since the parent round. Returns how many leading extents are as in the parent, and
/// the segment with only the extents that follow them.
fn segment(input: &mut Input<'_>) -> Option<(u32, ArchivedSegment)> {
    let version = match (input.number::<u8>()?, input.number::<u32>()?) {
        (0, 0) => Version::Contiguous,
        (1, 0) => Version::Sparse,
        (2, digest) => Version::Compacted(digest),
        _ => return None,
    };
    let kept_extents = input.number::<u32>()?;
    let count = input.number::<u32>()?;
    // The count is untrusted input, so no capacity is allocated for it in advance.
    let extents = (0..count).map(|_| extent(input)).collect::<Option<_>>()?;
    Some((kept_extents, ArchivedSegment { version, extents }))
}

/// Decodes an extent. Returns `None` if it ends beyond the largest size of a segment, or if the length of its last
/// batch is 0 or exceeds its own.
fn extent(input: &mut Input<'_>) -> Option<Extent> {
    let kind =
        *[ObjectKind::Round, ObjectKind::Extra, ObjectKind::Piece].get(usize::from(input.number::<u8>()?))?;
    let object = ObjectName { kind, round: input.number()?, id: input.number()? };
    let position = input.number::<u32>()?;
    let len = input.number::<u32>()?;
    let sum = input.number::<u32>()?;
    let last = LastBatch { len: input.number()?, sum: input.number()?, next_offset: offset(input)? };
    let fits = u64::from(position) + u64::from(len) <= SEGMENT_BYTES_MAX;
    if !fits || !(1..=len).contains(&last.len) {
        return None;
    }
    Some(Extent { object, position, len, sum, last })
}

/// Fuzz target: parses `data` as a round with a corrected header checksum, or else as a bare list. Panics if accepted
/// input does not survive a round trip.
#[cfg(feature = "testing")]
pub(crate) fn check_parsers(data: &[u8]) {
    let mut list = data;
    if let Some(fields) = data.get(..Header::BYTES - 4) {
        let summed = [fields, &crc32fast::hash(fields).to_be_bytes()].concat();
        if let Ok(header) = Header::decode(&summed) {
            assert_eq!(header.encode(), summed);
            list = data.get(header.list_position as usize..).unwrap_or_default();
        }
    }
    let Some(changes) = decode_list(list) else { return };
    assert_eq!(encode_list(&changes), list);
    let mut state = super::state::RoundState::default();
    // Apply the changes twice, because keeping extents and removing entries needs a parent state that is not empty.
    for _ in 0..2 {
        let parent = state.clone();
        if state.apply(changes.clone()).and_then(|()| state.check()).is_err() {
            return;
        }
        let mut again = parent.clone();
        let changes = decode_list(&encode_list(&state.changes_since(&parent)));
        assert_eq!(changes.map(|changes| again.apply(changes)), Some(Ok(())));
        assert_eq!(again, state);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// The checksum catches accidents, so only a crafted header gets this far.
    #[test]
    fn an_inconsistent_header_with_the_right_checksum_is_refused() {
        let valid = Header {
            level: 0,
            number: 2,
            parent: Some(RoundId { number: 1, sum: 0 }),
            time_ms: 0,
            store: 0,
            bytes: 0,
            list_position: 0,
            list_len: ARCHIVE_LIST_BYTES_MAX,
            list_sum: 0,
        };
        assert_eq!(Header::decode(&valid.encode()), Ok(valid));
        let inconsistent = [
            Header { level: FULL + 1, ..valid },
            Header { level: FULL, ..valid },
            Header { number: 1, ..valid },
            Header { list_len: ARCHIVE_LIST_BYTES_MAX + 1, ..valid },
        ];
        for header in inconsistent {
            assert!(Header::decode(&header.encode()).is_err(), "{header:?}");
        }
    }
}
