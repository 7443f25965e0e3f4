//! Encodes and decodes the records of `__consumer_offsets` in Kafka's schemas. Pure functions.
//!
//! Invariants:
//! - Bytes from outside never cause a panic, and never an allocation larger than their own size.
//! - Values are written in version 3 (keys in versions 1 and 2), and offsets that never expire in version 1;
//!   versions 0 to 4 are read. Bytes after the
//!   last known field are ignored, as in Kafka.
//! - Encoded values decode to the same values.
//!
//! Schemas: `OffsetCommitKey`, `OffsetCommitValue`, `GroupMetadataKey`, `GroupMetadataValue`,
//! `ConsumerProtocolSubscription`, `ConsumerProtocolAssignment`.

use crate::format::record::fields::{Malformed, Reader, Writer};

type Result<T> = std::result::Result<T, Malformed>;

/// The versions of the key schemas: two for a committed offset, and one for the members of a group.
const OLD_OFFSET_KEY: i16 = 0;
const OFFSET_KEY: i16 = 1;
const GROUP_KEY: i16 = 2;

/// The newest version of both value schemas that is read.
const NEWEST_VALUE_VERSION: i16 = 4;
/// The first version of both value schemas that has tagged fields.
const FIRST_FLEXIBLE_VERSION: i16 = 4;

/// A decoded key: what the record is about.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) enum Key {
    /// A committed offset.
    Offset { group: String, topic: String, partition: i32 },
    /// The members of a group.
    Group { group: String },
    /// A record of a kind that Kafka added later.
    Other(i16),
}

impl Key {
    pub(crate) fn decode(bytes: &[u8]) -> Result<Key> {
        let mut reader = Reader::new(bytes);
        Ok(match reader.number::<i16>()? {
            // The key begins with the version of its schema.
            OLD_OFFSET_KEY | OFFSET_KEY => Key::Offset {
                group: reader.string()?,
                topic: reader.string()?,
                partition: reader.number::<i32>()?,
            },
            GROUP_KEY => Key::Group { group: reader.string()? },
            other => Key::Other(other),
        })
    }

    /// Encodes the key of a committed offset.
    pub(crate) fn offset(group: &str, topic: &str, partition: i32) -> Vec<u8> {
        let mut writer = Writer::default();
        writer.i16(OFFSET_KEY);
        writer.string(Some(group));
        writer.string(Some(topic));
        writer.i32(partition);
        writer.0
    }

    /// Encodes the key of a record about a group's members.
    pub(crate) fn group(group: &str) -> Vec<u8> {
        let mut writer = Writer::default();
        writer.i16(GROUP_KEY);
        writer.string(Some(group));
        writer.0
    }
}

/// A committed offset.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct OffsetValue {
    pub(crate) offset: i64,
    /// -1 if unknown.
    pub(crate) leader_epoch: i32,
    pub(crate) metadata: String,
    pub(crate) commit_ms: i64,
    /// The expiration time that clients could set with version 1 of the record.
    pub(crate) expire_ms: Option<i64>,
}

/// Begins the last word of the metadata if a worker pool has finished records beyond the committed offset. The greatest
/// of their offsets and a comma follow.
pub(crate) const DONE_AHEAD: &str = "logstead-done=";

/// The metadata of an offset at which a group began.
pub(super) const START: &str = "logstead:start";

/// The metadata of a start at offset 0 in a topic that did not exist yet. In the topic of offsets, it stands for all
/// topics that are going to match a pattern.
pub(super) const AWAITED: &str = "logstead:start-of-new";

impl OffsetValue {
    /// Returns the offset after the last record that the group has finished, including those that the metadata lists.
    pub(super) fn done_to(&self) -> i64 {
        let last = || self.metadata.split_once(DONE_AHEAD)?.1.split_once(',')?.0.parse::<i64>().ok();
        last().map_or(self.offset, |last| self.offset.max(last.saturating_add(1)))
    }

    /// Returns this value moved back to `offset`, for a partition that has lost records. The list of finished records
    /// is removed from the metadata.
    pub(super) fn moved_back_to(self, offset: i64) -> OffsetValue {
        let kept = self.metadata.split_once(DONE_AHEAD).map_or(&*self.metadata, |(kept, _)| kept.trim_end());
        OffsetValue { offset, metadata: kept.to_owned(), ..self }
    }
}

/// The expiration time of an offset that never expires.
const NEVER: i64 = i64::MAX;

impl OffsetValue {
    /// Returns the same offset, so that it never expires. The version of the record that can say this has no leader
    /// epoch.
    pub(crate) fn kept(self) -> OffsetValue {
        OffsetValue { expire_ms: Some(NEVER), leader_epoch: -1, ..self }
    }

    /// Returns `true` if the offset never expires.
    pub(crate) fn is_kept(&self) -> bool {
        self.expire_ms == Some(NEVER)
    }

    /// Encodes the value in Kafka's format: version 1 if the offset must never expire (`is_kept`), and else version 3.
    pub(crate) fn encode(&self) -> Vec<u8> {
        let mut writer = Writer::default();
        // Only version 1 has a field for the expiration time, but it lacks the leader epoch.
        writer.i16(if self.is_kept() { 1 } else { 3 });
        writer.i64(self.offset);
        if !self.is_kept() {
            writer.i32(self.leader_epoch);
        }
        writer.string(Some(&self.metadata));
        writer.i64(self.commit_ms);
        if self.is_kept() {
            writer.i64(NEVER);
        }
        writer.0
    }

    pub(crate) fn decode(bytes: &[u8]) -> Result<OffsetValue> {
        let mut reader = Reader::new(bytes);
        let version = reader.version(NEWEST_VALUE_VERSION, FIRST_FLEXIBLE_VERSION)?;
        let offset = reader.number::<i64>()?;
        let leader_epoch = if version >= 3 { reader.number::<i32>()? } else { -1 };
        let metadata = reader.string()?;
        let commit_ms = reader.number::<i64>()?;
        // Only version 1 has an expiration time. A negative one means that none was set.
        let stored_expire_ms = if version == 1 { Some(reader.number::<i64>()?) } else { None };
        let expire_ms = stored_expire_ms.filter(|ms| *ms >= 0);
        reader.tags()?;
        Ok(OffsetValue { offset, leader_epoch, metadata, commit_ms, expire_ms })
    }
}

/// The members of a group in one generation.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct GroupValue {
    pub(crate) protocol_type: String,
    pub(crate) generation: i32,
    /// The assignor, or `None` if the group is empty.
    pub(crate) protocol: Option<String>,
    pub(crate) leader: Option<String>,
    /// When the group entered its current state, or -1 if unknown.
    pub(crate) state_ms: i64,
    pub(crate) members: Vec<MemberValue>,
}

/// A member of a [`GroupValue`].
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct MemberValue {
    pub(crate) member_id: String,
    pub(crate) instance_id: Option<String>,
    pub(crate) client_id: String,
    pub(crate) client_host: String,
    pub(crate) rebalance_timeout_ms: i32,
    pub(crate) session_timeout_ms: i32,
    pub(crate) subscription: Vec<u8>,
    pub(crate) assignment: Vec<u8>,
}

impl GroupValue {
    pub(crate) fn encode(&self) -> Vec<u8> {
        let mut writer = Writer::default();
        // The version.
        writer.i16(3);
        writer.string(Some(&self.protocol_type));
        writer.i32(self.generation);
        writer.string(self.protocol.as_deref());
        writer.string(self.leader.as_deref());
        writer.i64(self.state_ms);
        writer.count(self.members.len());
        for member in &self.members {
            writer.string(Some(&member.member_id));
            writer.string(member.instance_id.as_deref());
            writer.string(Some(&member.client_id));
            writer.string(Some(&member.client_host));
            writer.i32(member.rebalance_timeout_ms);
            writer.i32(member.session_timeout_ms);
            writer.bytes(&member.subscription);
            writer.bytes(&member.assignment);
        }
        writer.0
    }

    pub(crate) fn decode(bytes: &[u8]) -> Result<GroupValue> {
        let mut reader = Reader::new(bytes);
        let version = reader.version(NEWEST_VALUE_VERSION, FIRST_FLEXIBLE_VERSION)?;
        let protocol_type = reader.string()?;
        let generation = reader.number::<i32>()?;
        let protocol = reader.nullable_string()?;
        let leader = reader.nullable_string()?;
        let state_ms = if version >= 2 { reader.number::<i64>()? } else { -1 };
        let mut members = Vec::new();
        for _ in 0..reader.count()? {
            let member_id = reader.string()?;
            let instance_id = if version >= 3 { reader.nullable_string()? } else { None };
            let client_id = reader.string()?;
            let client_host = reader.string()?;
            let rebalance_timeout_ms = if version >= 1 { Some(reader.number::<i32>()?) } else { None };
            let session_timeout_ms = reader.number::<i32>()?;
            let subscription = reader.bytes()?;
            let assignment = reader.bytes()?;
            reader.tags()?;
            members.push(MemberValue {
                member_id,
                instance_id,
                client_id,
                client_host,
                rebalance_timeout_ms: rebalance_timeout_ms.unwrap_or(session_timeout_ms),
                session_timeout_ms,
                subscription,
                assignment,
            });
        }
        reader.tags()?;
        Ok(GroupValue { protocol_type, generation, protocol, leader, state_ms, members })
    }
}

/// Encodes the topics that a member subscribes to, for [`MemberValue::subscription`].
pub(crate) fn subscription<'t>(topics: impl ExactSizeIterator<Item = &'t str>) -> Vec<u8> {
    let mut writer = Writer::default();
    // The version.
    writer.i16(3);
    writer.count(topics.len());
    for topic in topics {
        writer.string(Some(topic));
    }
    writer.i32(-1); // no user data
    writer.count(0); // nothing owned
    writer.i32(-1); // no generation
    writer.string(None); // no rack
    writer.0
}

/// Encodes the partitions that a member has, by topic, for [`MemberValue::assignment`].
pub(crate) fn assignment<'t>(topics: impl ExactSizeIterator<Item = (&'t str, Vec<i32>)>) -> Vec<u8> {
    let mut writer = Writer::default();
    // The version.
    writer.i16(3);
    writer.count(topics.len());
    for (topic, partitions) in topics {
        writer.string(Some(topic));
        writer.count(partitions.len());
        for partition in partitions {
            writer.i32(partition);
        }
    }
    writer.i32(-1); // no user data
    writer.0
}

#[cfg(test)]
mod tests {
    use super::*;

    fn hex(text: &str) -> Vec<u8> {
        let digits: Vec<u8> = text.bytes().filter(u8::is_ascii_hexdigit).collect();
        let pair = |pair: &[u8]| u8::from_str_radix(std::str::from_utf8(pair).unwrap(), 16).unwrap();
        digits.chunks(2).map(pair).collect()
    }

    const T: i64 = 0x018b_cfe5_6800;

    fn committed(offset: i64, leader_epoch: i32) -> OffsetValue {
        OffsetValue { offset, leader_epoch, metadata: String::new(), commit_ms: T, expire_ms: None }
    }

    #[test]
    fn keys_and_values_are_encoded_as_in_kafka() {
        assert_eq!(Key::offset("g1", "t", 0), hex("0001 0002 6731 0001 74 00000000"));
        assert_eq!(Key::group("g1"), hex("0002 0002 6731"));
        let value = hex("0003 000000000000002b ffffffff 0000 0000018bcfe56800");
        assert_eq!(committed(43, -1).encode(), value);
        let group = GroupValue {
            protocol_type: "consumer".into(),
            generation: 1,
            protocol: Some("range".into()),
            leader: Some("m1".into()),
            state_ms: T,
            members: vec![MemberValue {
                member_id: "m1".into(),
                instance_id: None,
                client_id: "c".into(),
                client_host: "/127.0.0.1".into(),
                rebalance_timeout_ms: 300_000,
                session_timeout_ms: 45_000,
                subscription: subscription(["t"].into_iter()),
                assignment: assignment([("t", vec![0, 1])].into_iter()),
            }],
        };
        let bytes = hex(
            "00030008636f6e73756d657200000001000572616e676500026d310000018bcfe568000000000100026d31ffff000163000a2f3132372e302e302e31000493e00000afc800000017000300000001000174ffffffff00000000ffffffffffff00000019000300000001000174000000020000000000000001ffffffff",
        );
        assert_eq!(group.encode(), bytes);
        assert_eq!(GroupValue::decode(&bytes), Ok(group));
    }

    #[test]
    fn values_of_older_and_newer_versions_are_read() {
        let plain = OffsetValue { leader_epoch: -1, metadata: "m".into(), ..committed(7, -1) };
        let v0 = hex("0000 0000000000000007 0001 6d 0000018bcfe56800");
        assert_eq!(OffsetValue::decode(&v0), Ok(plain.clone()));
        let v1 = hex("0001 0000000000000007 0001 6d 0000018bcfe56800 0000018bcfe56801");
        assert_eq!(OffsetValue::decode(&v1), Ok(OffsetValue { expire_ms: Some(T + 1), ..plain.clone() }));
        let v1 = hex("0001 0000000000000007 0001 6d 0000018bcfe56800 ffffffffffffffff");
        assert_eq!(OffsetValue::decode(&v1), Ok(plain.clone()), "-1 is no time");
        let v2 = hex("0002 0000000000000007 0001 6d 0000018bcfe56800");
        assert_eq!(OffsetValue::decode(&v2), Ok(plain));
        let v4 = hex("0004 000000000000002b ffffffff 01 0000018bcfe56800 00");
        assert_eq!(OffsetValue::decode(&v4), Ok(committed(43, -1)));
        let with_id = hex(
            "0004 0000000000000003 00000000 01 0000018bcfe56800 01 00 10 00112233445566778899aabbccddeeff",
        );
        assert_eq!(OffsetValue::decode(&with_id), Ok(committed(3, 0)));
        assert_eq!(OffsetValue::decode(&hex("0005 00")), Err(Malformed::Version(5)));
        assert_eq!(OffsetValue::decode(&hex("ffff 00")), Err(Malformed::Version(-1)));

        let empty = GroupValue {
            protocol_type: "consumer".into(),
            generation: 2,
            protocol: None,
            leader: None,
            state_ms: T,
            members: Vec::new(),
        };
        let text = "0008636f6e73756d6572 00000002 ffff ffff";
        let v0 = hex(&format!("0000 {text} 00000000"));
        assert_eq!(GroupValue::decode(&v0), Ok(GroupValue { state_ms: -1, ..empty.clone() }));
        let v2 = hex(&format!("0002 {text} 0000018bcfe56800 00000000"));
        assert_eq!(GroupValue::decode(&v2), Ok(empty.clone()));
        let v4 = hex("0004 09636f6e73756d6572 00000002 00 00 0000018bcfe56800 01 00");
        assert_eq!(GroupValue::decode(&v4), Ok(empty.clone()));
        let v4 = hex(
            "0004 09636f6e73756d6572 00000002 00 00 0000018bcfe56800 02 036d31 00 0263 0268 00000001 00000002 02aa 03bbcc 00 00",
        );
        let member = MemberValue {
            member_id: "m1".into(),
            instance_id: None,
            client_id: "c".into(),
            client_host: "h".into(),
            rebalance_timeout_ms: 1,
            session_timeout_ms: 2,
            subscription: vec![0xaa],
            assignment: vec![0xbb, 0xcc],
        };
        assert_eq!(GroupValue::decode(&v4), Ok(GroupValue { members: vec![member], ..empty }));
    }

    #[test]
    fn unknown_kinds_of_keys_are_recognized() {
        assert_eq!(Key::decode(&hex("0063 01")), Ok(Key::Other(99)));
        assert_eq!(Key::decode(&hex("0003 0001 67")), Ok(Key::Other(3)));
        assert_eq!(
            Key::decode(&hex("0000 0001 67 0001 74 00000005")),
            Ok(Key::Offset { group: "g".into(), topic: "t".into(), partition: 5 })
        );
        assert_eq!(Key::decode(&[]), Err(Malformed::Short));
        assert_eq!(Key::decode(&hex("0001 0002 67")), Err(Malformed::Short));
        assert_eq!(Key::decode(&hex("0001 ffff")), Err(Malformed::Null));
        assert_eq!(Key::decode(&hex("0002 0001 ff")), Err(Malformed::Text));
    }

    #[test]
    fn every_truncated_record_is_an_error() {
        let group = GroupValue {
            protocol_type: "consumer".into(),
            generation: 1,
            protocol: Some("range".into()),
            leader: Some("m".into()),
            state_ms: T,
            members: Vec::new(),
        };
        let (offset, group) = (committed(1, 2).encode(), group.encode());
        (0..offset.len()).for_each(|len| assert!(OffsetValue::decode(&offset[..len]).is_err(), "{len}"));
        (0..group.len()).for_each(|len| assert!(GroupValue::decode(&group[..len]).is_err(), "{len}"));
        for key in [Key::offset("g", "t", 1), Key::group("g")] {
            (0..key.len()).for_each(|len| assert!(Key::decode(&key[..len]).is_err(), "{len}"));
        }
        // A huge count without any elements must not cause an allocation.
        let wild = hex("0003 0001 67 00000001 ffff ffff 0000000000000000 7fffffff");
        assert_eq!(GroupValue::decode(&wild), Err(Malformed::Short));
    }
}
