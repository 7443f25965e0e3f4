//! Opens whole directories that are made from the input: files of a store, or arbitrary ones, that are
//! damaged, truncated or extended.

use std::path::PathBuf;
use std::time::Duration;

use super::Bytes;
use crate::base::config::{IsolationLevel, TopicConfig};
use crate::base::error::Result;
use crate::base::time::ManualClock;
use crate::base::types::{Acks, Durability, Offset};
use crate::disk::SimDisk;
use crate::format::record::{BatchBuilder, Compression};
use crate::store::{Maintenance, Store};
use crate::topic::{Partition, Record};

const ROOT: &str = "/s";

const ROOT_FILES: &[&str] = &[
    "logstead-topics",
    "recovery-point-offset-checkpoint",
    "log-start-offset-checkpoint",
    "replication-offset-checkpoint",
    "meta.properties",
    ".kafka_cleanshutdown",
    "logstead-topics.tmp",
];
const DIRS: &[&str] = &["t-0", "t-0", "t-0", "t-1", "u-0", "u-3", "x-delete", "__cluster_metadata-0"];
const FILES: &[&str] = &[
    "00000000000000000000.log",
    "00000000000000000000.index",
    "00000000000000000000.timeindex",
    "00000000000000000005.log",
    "00000000000000000005.index",
    "00000000000000000005.timeindex",
    "00000000002147483648.log",
    "09223372036854775807.log",
    "logstead-committed",
    "leader-epoch-checkpoint",
    "partition.metadata",
    "00000000000000000000.log.deleted",
    "00000000000000000000.log.cleaned",
    "00000000000000000000.log.swap",
    "00000000000000000000.txnindex",
    "00000000000000000007.snapshot",
];

/// Creates a directory from the input, opens it read-only and for writing, reads everything, appends, and
/// opens it again.
///
/// Nothing may panic, hang or use too much memory. A read-only open must change nothing, reads must make
/// progress, and acknowledged records must be there after the next open.
pub fn directory(data: &[u8]) {
    let mut bytes = Bytes(data);
    let disk = SimDisk::in_memory();
    let flags = bytes.byte();
    let starts_from_valid_store = flags & 1 != 0;
    let skips_first_close = flags & 4 != 0;
    let was_closed_cleanly = flags & 8 != 0;
    if starts_from_valid_store {
        make_store(&disk, flags);
    }
    if !was_closed_cleanly {
        let _ = remove(&disk, ".kafka_cleanshutdown");
    }
    while !bytes.0.is_empty() {
        change(&disk, &mut bytes);
    }

    let before = disk.content_hash();
    if let Ok(store) = options(&disk).open_read_only(ROOT) {
        for level in [IsolationLevel::ReadCommitted, IsolationLevel::ReadUncommitted] {
            each_partition(&store, |partition| read_all(&partition.clone().isolation_level(level)));
        }
        let _ = store.close();
    }
    assert_eq!(disk.content_hash(), before, "a read-only open changed something");

    let mut acknowledged: Vec<(String, i32, Offset)> = Vec::new();
    for round in 0..2 {
        let Ok(store) = options(&disk).open(ROOT) else { return };
        for (topic, partition, offset) in &acknowledged {
            let partition =
                store.topic(topic).expect("it was there").partition(*partition).expect("it was sound");
            let kept = partition.get(*offset).expect("it was acknowledged").expect("it was appended");
            assert_eq!(kept.record().value(), Some(b"fuzz".as_slice()));
        }
        each_partition(&store, |partition| {
            read_all(partition);
            let record = Record::to("t").value("fuzz").timestamp_ms(5);
            if let Ok(receipt) = partition.append([record], None, Acks::All) {
                let kept = partition.get(receipt.offsets.start).expect("it was acknowledged");
                assert!(kept.is_some());
                let name = partition.topic().name().to_owned();
                acknowledged.push((name, partition.number(), receipt.offsets.start));
            }
        });
        let _ = store.create_topic("new", TopicConfig::default());
        let _ = store.maintain();
        if round == 0 && skips_first_close {
            continue; // dropped without `close`
        }
        let _ = store.close();
    }
}

fn options(disk: &SimDisk) -> crate::store::StoreOptions {
    Store::options().disk(disk).maintenance(Maintenance::Manual).clock(ManualClock::new(1_000))
}

/// Creates a store with several segments and closes it in order.
fn make_store(disk: &SimDisk, flags: u8) {
    let made: Result<()> = (|| {
        let store = options(disk).open(ROOT)?;
        let durability = if flags & 2 != 0 { Durability::PageCache } else { Durability::Disk };
        let config = TopicConfig::default().durability(durability).segment_bytes(400).index_interval_bytes(1);
        let topic = store.create_topic("t", config.partitions(2))?;
        for i in 0..12 {
            topic.partition(0)?.append(
                [Record::to(&topic).value("value").timestamp_ms(i)],
                None,
                Acks::All,
            )?;
        }
        store.close()
    })();
    made.expect("a store in memory");
}

fn remove(disk: &SimDisk, name: &str) -> Result<()> {
    use crate::disk::Storage;
    disk.remove_file(&PathBuf::from(ROOT).join(name))
}

/// Creates, extends, truncates, damages or removes one file.
fn change(disk: &SimDisk, bytes: &mut Bytes<'_>) {
    let operation = bytes.byte();
    let name = match bytes.below(4) {
        0 => ROOT_FILES[bytes.below(ROOT_FILES.len())].to_owned(),
        _ => format!("{}/{}", DIRS[bytes.below(DIRS.len())], FILES[bytes.below(FILES.len())]),
    };
    let path = PathBuf::from(ROOT).join(&name);
    let mut content = disk.read_file(&path).unwrap_or_default();
    match operation % 8 {
        0 => {
            let len = usize::from(bytes.byte());
            content = bytes.take(len).to_vec();
        }
        1 => {
            let len = usize::from(bytes.byte());
            content.extend(bytes.take(len));
        }
        2 => content.truncate(bytes.number::<2>() as usize),
        3 => {
            let position = bytes.number::<2>() as usize;
            let mask = bytes.byte();
            if let Some(byte) = content.get_mut(position) {
                *byte ^= mask;
            }
        }
        4 => content.extend(vec![0; bytes.number::<2>() as usize]),
        5 => {
            let _ = remove(disk, &name);
            return;
        }
        _ => content.extend(batch(bytes)),
    }
    // If there is a directory with this name, nothing changes.
    let _ = disk.write_file(&path, content);
}

/// Returns a message of format 0 or 1, or a wrapper with arbitrary content.
fn old_message(bytes: &mut Bytes<'_>, flags: u8, offset: Offset) -> Vec<u8> {
    let len = usize::from(bytes.byte());
    let value = bytes.take(len);
    let magic = flags >> 5 & 1;
    let attributes = if flags & 4 != 0 { bytes.byte() } else { 0 };
    let mut body = vec![magic, attributes];
    // Only format 1 has a timestamp.
    if magic == 1 {
        body.extend(bytes.number::<1>().to_be_bytes());
    }
    // A null key, then the value after its length.
    body.extend((-1i32).to_be_bytes());
    body.extend((value.len() as i32).to_be_bytes());
    body.extend(value);
    // The offset, the length (which includes the 4 bytes of the checksum) and the checksum precede the body.
    let mut message = offset.to_be_bytes().to_vec();
    message.extend((body.len() as i32 + 4).to_be_bytes());
    message.extend(crc32fast::hash(&body).to_be_bytes());
    message.extend(body);
    message
}

/// Returns a whole batch with an arbitrary offset, which is often small.
fn batch(bytes: &mut Bytes<'_>) -> Vec<u8> {
    let flags = bytes.byte();
    let offset = match flags & 3 {
        0 => bytes.number::<8>() as i64,
        1 => i64::from(i32::MAX) + bytes.number::<1>() as i64 - 8,
        _ => bytes.number::<1>() as i64,
    };
    let is_old_format = flags & 0x40 != 0;
    if is_old_format {
        return old_message(bytes, flags, offset);
    }
    let has_offset_gaps = flags & 4 != 0;
    let mut builder = BatchBuilder::new(0);
    for i in 0..1 + bytes.below(4) as i32 {
        let delta = if has_offset_gaps { i * 3 } else { i };
        let timestamp = i64::from(bytes.byte()) - 1;
        let value_len = usize::from(bytes.byte() & 31);
        let value = bytes.take(value_len);
        if builder.push_at(delta, timestamp, None, Some(value), &[]).is_err() {
            return Vec::new();
        }
    }
    let codec =
        if flags & 8 != 0 && Compression::Lz4.is_built() { Compression::Lz4 } else { Compression::None };
    let Ok(mut sealed) = builder.seal(codec, None, &mut Vec::new()) else { return Vec::new() };
    let leader_epoch = i32::from(flags >> 4);
    sealed.place(offset, leader_epoch);
    sealed.bytes().to_vec()
}

/// Calls `visit` for each partition that can be opened, and then polls all topics once with a consumer.
fn each_partition(store: &Store, mut visit: impl FnMut(&Partition)) {
    for name in store.topic_names() {
        let Ok(topic) = store.topic(&name) else { continue };
        for partition in 0..i32::try_from(topic.partitions()).unwrap_or(0) {
            if let Ok(partition) = topic.partition(partition) {
                visit(&partition);
            }
        }
    }
    let Ok(mut consumer) = store.consumer() else { return };
    let names = store.topic_names();
    if consumer.assign_all(names.iter().map(String::as_str)).is_ok() && consumer.seek_to_beginning().is_ok() {
        let _ = consumer.poll(Duration::ZERO);
    }
}

/// Reads from the start to the end, and continues after damage.
fn read_all(partition: &Partition) {
    let (Ok(start), Ok(end)) = (partition.try_log_start_offset(), partition.try_high_watermark()) else {
        return;
    };
    let mut at = start;
    while at < end {
        let next = match partition.read(at, 1_000) {
            Ok(records) => {
                let mut last = at - 1;
                for record in &records {
                    assert!(record.offset() > last && record.offset() < end);
                    last = record.offset();
                }
                match records.next_offset() {
                    Some(next) => next,
                    None => break,
                }
            }
            Err(error) => match error.resume_at() {
                Some((_, offset)) => offset,
                None => break,
            },
        };
        assert!(next > at, "reading at {at} goes on at {next}");
        at = next;
    }
    for time in [i64::MIN, -1, 0, 5, 11, 250, i64::MAX] {
        if let Ok(Some((offset, found))) = partition.offset_for_time(time) {
            assert!(found >= time && (start..end).contains(&offset));
        }
    }
    let _ = (partition.try_size_bytes(), partition.get(at), partition.get(end - 1));
}
