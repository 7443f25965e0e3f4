//! For the command line tool: describes stored batches as Kafka's `kafka-dump-log` does or as JSON, reads encrypted
//! topics without their keys, and makes headers whose names are any bytes. Other programs read records instead.

use std::borrow::Cow;
use std::fmt::Write as _;

use base64::Engine as _;
use base64::engine::general_purpose::STANDARD;
use serde_json::{Value, json};

use crate::base::limits::BATCH_HEADER_BYTES;
use crate::format::record::control::coordinator_epoch;
use crate::format::record::varint::push_unsigned;
use crate::format::record::{
    BatchHeader, Compression, ControlType, RawRecord, RecordIter, check_records, decompress,
    increment_sequence, parse_zeroed, verify_crc,
};
use crate::{Headers, Partition, TopicConfig};

pub use crate::base::types::TopicRole;

/// The calls that differ between operating systems, for the files of the user.
pub mod files {
    pub use crate::base::sys::FileInfo;
    pub use crate::base::sys::fs::{info_of, info_of_entry, info_of_target, is_output_a_file, read_at};
}

/// Returns a handle that also works without the keys of encrypted topics. Its methods `read`, `scan` and `last` return
/// neither values nor headers there.
pub fn without_values(partition: Partition) -> Partition {
    partition.keys_only()
}

/// For `logstead describe`: whether a record of a compacted topic also replaces those of its key in the partitions that
/// the key had before a growth.
#[doc(hidden)]
pub fn compacts_across_partitions(topic: &crate::Topic) -> crate::Result<bool> {
    topic.inner.compacts_across_partitions()
}

/// For `logstead views`: the value that a program has stored for a key of a view.
#[cfg(feature = "cli")]
#[doc(hidden)]
pub fn stored_row(events: &crate::events::Events, view: &str, key: &[u8]) -> crate::Result<Option<Vec<u8>>> {
    events.stored_row(view, key)
}

/// Like [`TopicConfig::from_properties`], but the values are not yet checked against each other: the topic that they
/// change may have the rest.
///
/// # Errors
/// Returns [`ErrorKind::InvalidConfig`](crate::ErrorKind::InvalidConfig) for an unknown name or a wrong type.
pub fn topic_changes(properties: &[(&str, &str)]) -> crate::Result<TopicConfig> {
    TopicConfig::from_changes(properties.iter().copied())
}

/// Returns true if the program is known to have made a topic with these settings for its own records.
pub fn is_of_program(config: &TopicConfig) -> bool {
    config.is_of_program()
}

/// Returns true if a topic with these settings is an event store.
pub fn is_event_store(config: &TopicConfig) -> bool {
    config.is_event_store()
}

/// Returns the settings for a new topic that has this role.
pub fn with_role(config: TopicConfig, role: TopicRole) -> TopicConfig {
    config.with_role(role)
}

/// Returns the names of all settings of a topic, also of those that `TopicConfig::properties` leaves out.
pub fn topic_setting_names() -> Vec<&'static str> {
    TopicConfig::default().every_property().into_iter().map(|(name, _)| name).collect()
}

/// Returns an error if no topic can have this name or these settings.
pub fn check_new_topic(name: &str, config: &TopicConfig) -> crate::Result<()> {
    crate::base::types::TopicName::new(name).and_then(|_| config.validate())
}

/// Encodes headers for [`decode_headers`], as a record without a key and a value. A [`Header`](crate::Header) cannot
/// have a name that is not UTF-8, but these can.
pub fn encode_headers<N: AsRef<[u8]>, V: AsRef<[u8]>>(headers: &[(N, Option<V>)]) -> Vec<u8> {
    // A length is a zigzag varint. `None` is -1, which stands for null.
    let push_length = |out: &mut Vec<u8>, length: Option<usize>| {
        push_unsigned(length.map_or(1, |length| length << 1) as u64, out)
    };
    // The attributes, the timestamp and offset deltas, and the lengths of a null key and value (-1 in zigzag encoding).
    let mut body = vec![0, 0, 0, 1, 1];
    push_length(&mut body, Some(headers.len()));
    for (name, value) in headers {
        for field in [Some(name.as_ref()), value.as_ref().map(V::as_ref)] {
            push_length(&mut body, field.map(<[u8]>::len));
            body.extend_from_slice(field.unwrap_or_default());
        }
    }
    let mut record = Vec::new();
    push_length(&mut record, Some(body.len()));
    record.append(&mut body);
    record
}

/// Returns the headers that [`encode_headers`] has encoded, or `None` for other bytes.
pub fn decode_headers(encoded: &[u8]) -> Option<Headers<'_>> {
    RecordIter::new(encoded).next().map(|record| record.headers).filter(|headers| headers.check().is_ok())
}

/// How much is printed about a batch.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Detail {
    /// One line for the batch.
    Batch,
    /// Also one line for each record.
    Records,
    /// Also the keys and values of the records.
    Contents,
}

/// Returns the size of the batch that begins with `bytes`, or `None` if they are not the start of a batch.
/// The first 61 bytes are sufficient.
pub fn batch_size(bytes: &[u8]) -> Option<usize> {
    header_of(bytes).map(|header| header.size())
}

fn header_of(bytes: &[u8]) -> Option<BatchHeader> {
    BatchHeader::parse(bytes).ok().or_else(|| parse_zeroed(bytes))
}

/// Appends the `kafka-dump-log` lines for a whole batch to `lines`. `position` is its position in the file. Returns
/// `false` if the batch is damaged.
pub fn describe_batch(bytes: &[u8], position: u64, detail: Detail, lines: &mut Vec<u8>) -> bool {
    let Some(header) = header_of(bytes) else { return false };
    let is_sound = verify_crc(bytes, &header).is_ok();
    let mut line = String::new();
    if header.is_legacy() {
        let _ = write!(line, "offset: {}", header.last_offset());
    } else {
        let horizon = header.delete_horizon().map_or(".empty".to_owned(), |ms| format!("[{ms}]"));
        let _ = write!(
            line,
            "baseOffset: {} lastOffset: {} count: {} baseSequence: {} lastSequence: {} producerId: {} producerEpoch: {} \
             partitionLeaderEpoch: {} isTransactional: {} isControl: {} deleteHorizonMs: OptionalLong{horizon}",
            header.base_offset,
            header.last_offset(),
            header.count,
            header.base_sequence,
            sequence(&header, header.last_offset_delta),
            header.producer_id,
            header.producer_epoch,
            header.leader_epoch,
            header.is_transactional(),
            header.is_control(),
        );
    }
    let kind =
        if header.magic == 0 { "NoTimestampType".to_owned() } else { header.timestamp_type().to_string() };
    let codec = header.compression();
    let _ = writeln!(
        line,
        " position: {position} {kind}: {} size: {} magic: {} compresscodec: {codec} crc: {} isvalid: {is_sound}",
        header.max_timestamp,
        header.size(),
        header.magic,
        header.crc,
    );
    // A crash can leave a batch of zeros after its length. Kafka's tool shows that as one empty message.
    if detail != Detail::Batch && parse_zeroed(bytes).is_some() {
        let contents = if detail == Detail::Contents { " key:  payload: " } else { "" };
        let _ = writeln!(
            line,
            "| offset: {} {kind}: -1 keySize: 0 valueSize: 0 isValid: {is_sound} crc: {}{contents}",
            header.base_offset, header.crc,
        );
    }
    lines.extend_from_slice(line.as_bytes());
    // The records of legacy formats are not shown.
    if detail == Detail::Batch || header.is_legacy() {
        return is_sound;
    }
    describe_records(&header, bytes, detail, lines) && is_sound
}

/// Returns what [`describe_batch`] prints as a JSON object, with keys and values in base64. The field `valid` is
/// `false` if the batch is damaged.
pub fn batch_json(bytes: &[u8], position: u64, detail: Detail) -> Value {
    let Some(header) = header_of(bytes) else { return json!({ "position": position, "valid": false }) };
    let mut is_sound = verify_crc(bytes, &header).is_ok();
    let timestamp_type = if header.magic > 0 { Some(header.timestamp_type().to_string()) } else { None };
    let mut batch = json!({
        "position": position, "bytes": header.size(), "magic": header.magic, "crc": header.crc,
        "last_offset": header.last_offset(), "max_timestamp": header.max_timestamp,
        "timestamp_type": timestamp_type,
        "compression": header.compression().to_string(),
    });
    if !header.is_legacy() {
        for (name, value) in [
            ("base_offset", json!(header.base_offset)),
            ("count", json!(header.count)),
            ("base_sequence", json!(header.base_sequence)),
            ("producer_id", json!(header.producer_id)),
            ("producer_epoch", json!(header.producer_epoch)),
            ("leader_epoch", json!(header.leader_epoch)),
            ("transactional", json!(header.is_transactional())),
            ("control", json!(header.is_control())),
            ("delete_horizon_ms", json!(header.delete_horizon())),
        ] {
            batch[name] = value;
        }
    }
    if detail != Detail::Batch && !header.is_legacy() {
        let mut records = Vec::new();
        if let Err((_unread_count, why)) =
            each_record(&header, bytes, |record| records.push(record_json(&header, record, detail)))
        {
            batch["damage"] = why.into();
            is_sound = false;
        }
        batch["records"] = records.into();
    }
    batch["valid"] = is_sound.into();
    batch
}

/// Describes one record as JSON. Its key and value are included only with [`Detail::Contents`].
fn record_json(header: &BatchHeader, record: &RawRecord<'_>, detail: Detail) -> Value {
    let names: Vec<_> = record.headers.iter_bytes().map(|(name, _)| String::from_utf8_lossy(name)).collect();
    let mut described = json!({
        "offset": header.base_offset + i64::from(record.offset_delta),
        "timestamp": header.timestamp(record.timestamp_delta), "header_names": names,
        "key_bytes": record.key.map(<[u8]>::len), "value_bytes": record.value.map(<[u8]>::len),
    });
    if header.is_control() {
        described["marker"] = marker(record).into();
    } else if detail == Detail::Contents {
        described["key"] = record.key.map(|key| STANDARD.encode(key)).into();
        described["value"] = record.value.map(|value| STANDARD.encode(value)).into();
    }
    described
}

/// Describes the records of a batch up to the first one that cannot be read. Kafka's tool ends with an exception there;
/// this adds a line with the cause. Returns `false` if the records are damaged.
fn describe_records(header: &BatchHeader, bytes: &[u8], detail: Detail, lines: &mut Vec<u8>) -> bool {
    let checked = each_record(header, bytes, |record| describe_record(header, record, detail, lines));
    if let Err((left @ 1.., why)) = &checked {
        lines.extend_from_slice(
            format!("| {left} of {} records cannot be read: {why}\n", header.count).as_bytes(),
        );
    }
    checked.is_ok()
}

/// Calls `visit` for each readable record of a batch. If the records are damaged, returns the number that could not be
/// read, and the cause.
fn each_record(
    header: &BatchHeader,
    bytes: &[u8],
    mut visit: impl FnMut(&RawRecord<'_>),
) -> Result<(), (i64, String)> {
    let section = match header.compression() {
        Compression::None => Ok(Cow::from(bytes.get(BATCH_HEADER_BYTES..header.size()).unwrap_or_default())),
        _ => decompress(header, bytes).map(Cow::from),
    };
    let mut unread_count = i64::from(header.count);
    let checked = section.and_then(|section| {
        let records = RecordIter::new(&section).take(header.count as usize);
        for record in records.take_while(|record| record.headers.check().is_ok()) {
            visit(&record);
            unread_count -= 1;
        }
        check_records(header, &section)
    });
    checked.map(drop).map_err(|why| (unread_count, why.to_string()))
}

/// Returns the type of a transaction marker, as `kafka-dump-log` prints it.
fn marker(record: &RawRecord<'_>) -> Option<&'static str> {
    match record.key.map(ControlType::parse) {
        Some(Ok(ControlType::Abort)) => Some("ABORT"),
        Some(Ok(ControlType::Commit)) => Some("COMMIT"),
        _ => None,
    }
}

/// Returns the sequence number of a record, or -1 if it has none. Only a damaged header has other negative numbers.
fn sequence(header: &BatchHeader, offset_delta: i32) -> i32 {
    match header.base_sequence {
        -1 => -1,
        base @ 0.. => increment_sequence(base, offset_delta),
        base => base.wrapping_add(offset_delta),
    }
}

/// Appends the `kafka-dump-log` line for one record to `lines`.
fn describe_record(header: &BatchHeader, record: &RawRecord<'_>, detail: Detail, lines: &mut Vec<u8>) {
    let size =
        |bytes: Option<&[u8]>| bytes.map_or(-1, |bytes| i64::try_from(bytes.len()).unwrap_or(i64::MAX));
    let sequence = sequence(header, record.offset_delta);
    let names = record.headers.iter_bytes().map(|(name, _)| String::from_utf8_lossy(name));
    let mut line = format!(
        "| offset: {} {}: {} keySize: {} valueSize: {} sequence: {sequence} headerKeys: [{}]",
        header.base_offset + i64::from(record.offset_delta),
        header.timestamp_type(),
        header.timestamp(record.timestamp_delta),
        size(record.key),
        size(record.value),
        names.collect::<Vec<_>>().join(","),
    );
    if header.is_control() {
        let epoch = record.value.and_then(|value| coordinator_epoch(value).ok());
        if let (Some(marker), Some(epoch)) = (marker(record), epoch) {
            let _ = write!(line, " endTxnMarker: {marker} coordinatorEpoch: {epoch}");
        }
    } else if detail == Detail::Contents {
        for (name, bytes) in [("key", record.key), ("payload", record.value)] {
            if let Some(bytes) = bytes {
                let _ = write!(line, " {name}: {}", text(bytes));
            }
        }
    }
    lines.extend_from_slice(line.as_bytes());
    lines.push(b'\n');
}

/// Decodes bytes as UTF-8 the way Java does. The two differ for an encoded surrogate, which is invalid: Java replaces
/// it by one replacement character, but Rust replaces each of its bytes.
fn text(bytes: &[u8]) -> String {
    let mut text = Vec::with_capacity(bytes.len());
    let mut rest = bytes;
    while let [first, after @ ..] = rest {
        rest = match rest {
            // A surrogate begins with these two bytes. Its third byte may be missing.
            [0xed, 0xa0..=0xbf, 0x80..=0xbf, after @ ..] | [0xed, 0xa0..=0xbf, after @ ..] => {
                text.extend_from_slice("\u{fffd}".as_bytes());
                after
            }
            _ => {
                text.push(*first);
                after
            }
        };
    }
    String::from_utf8_lossy(&text).into_owned()
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::format::record::{BatchBuilder, Header};

    #[test]
    fn records_before_the_damage_of_a_batch_are_described() {
        let mut builder = BatchBuilder::new(0);
        let mut ends = Vec::new();
        for value in ["one", "two", "three"] {
            let headers = [Header { key: "name", value: Some(b"text") }];
            builder.push(7, Some(b"key"), Some(value.as_bytes()), &headers).unwrap();
            ends.push(builder.bytes());
        }
        let sealed = builder.seal(Compression::None, None, &mut Vec::new()).unwrap();
        let describe = |bytes: &[u8]| {
            let mut lines = Vec::new();
            let is_sound = describe_batch(bytes, 0, Detail::Contents, &mut lines);
            let lines = String::from_utf8(lines).unwrap();
            (is_sound, lines.lines().skip(1).map(str::to_owned).collect::<Vec<_>>())
        };
        let (is_sound, whole) = describe(sealed.bytes());
        assert!(
            is_sound && whole.len() == ends.len() && whole[2].ends_with("key: key payload: three"),
            "{whole:?}"
        );
        for end in BATCH_HEADER_BYTES..sealed.bytes().len() {
            let mut torn = sealed.bytes().to_vec();
            torn[end..].fill(0);
            let (is_sound, described) = describe(&torn);
            let before = ends.iter().filter(|record| **record <= end).count();
            assert!(!is_sound && described.get(..before) == Some(&whole[..before]), "{end}: {described:?}");
        }
    }

    #[test]
    fn invalid_text_is_replaced_as_java_does() {
        assert_eq!(text(b"a\xed\xa0\x80b"), "a\u{fffd}b");
        assert_eq!(text(b"\xed\xbfA\xed\xa0"), "\u{fffd}A\u{fffd}");
        assert_eq!(text(b"\xff\xc3"), "\u{fffd}\u{fffd}");
        assert_eq!(text("gr\u{f6}\u{df}e".as_bytes()), "gr\u{f6}\u{df}e");
    }
}
