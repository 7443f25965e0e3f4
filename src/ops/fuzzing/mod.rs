//! The functions that the fuzz targets under `fuzz/` call, one for each. Their input is arbitrary bytes.

mod archive;
mod directory;
#[cfg(feature = "encryption")]
mod envelope;
mod keys;
mod producers;

use std::path::Path;

use crate::base::config::TopicConfig;
use crate::base::limits::BATCH_HEADER_BYTES;
use crate::client::group::{GroupValue, Key, OFFSETS_TOPIC, OffsetValue};
use crate::disk::SimDisk;
use crate::format::record::{self, BatchBuilder, BatchHeader, Compression, RecordIter};
use crate::format::segment::name::SegmentFile;
use crate::format::segment::{offset_index, time_index};
use crate::log::flush::committed_file::Committed;
use crate::log::offset_files::{epochs_text, read_epochs, read_offsets, write_offsets};
use crate::store::Store;
use crate::topic::catalog::{self, Catalog};

pub use crate::ops::inbox::fuzz::inbox;
pub use archive::archive;
pub use directory::directory;
#[cfg(feature = "encryption")]
pub use envelope::envelope;
pub use keys::keys;
pub use producers::producers;

/// Reads the input as the frames of a journal, and as the entries of a frame. Nothing may panic, and readers must see
/// what a replay writes.
pub fn journal(data: &[u8]) {
    crate::log::journal::fuzz::journal(data);
}

/// The input. If it is too short, numbers are padded with zeros.
struct Bytes<'d>(&'d [u8]);

impl<'d> Bytes<'d> {
    fn take(&mut self, len: usize) -> &'d [u8] {
        let (taken, rest) = self.0.split_at(len.min(self.0.len()));
        self.0 = rest;
        taken
    }

    fn number<const N: usize>(&mut self) -> u64 {
        self.take(N).iter().fold(0, |number, byte| number << 8 | u64::from(*byte))
    }

    fn byte(&mut self) -> u8 {
        self.number::<1>() as u8
    }

    fn below(&mut self, n: usize) -> usize {
        usize::from(self.byte()) % n
    }
}

/// Reads the input as a batch, with and without checks. Nothing may panic, and an accepted batch must be
/// consistent.
pub fn batch(data: &[u8]) {
    if let Some(position) = record::find_batch(data, 0) {
        let found = &data[position..];
        let header = BatchHeader::parse(found).expect("find_batch parsed it");
        record::verify_crc(found, &header).expect("find_batch verified it");
    }
    let Ok(header) = BatchHeader::parse(data) else { return };
    let _ = record::verify_crc(data, &header);
    if !header.is_legacy() {
        let _ = record::empty_batch(&header);
    }
    // These calls must not overflow, whatever the header holds.
    let _ = (header.last_sequence(), header.next_offset(), header.timestamp(i64::MIN));

    // The checksum is not required from here on, because a hostile writer can compute a valid one.
    let Some(batch) = data.get(..header.size()) else { return };
    let (header, section) = if header.is_legacy() {
        let Ok((unpacked, section)) = record::unpack(&header, batch) else { return };
        assert_eq!(unpacked.next_offset(), header.next_offset());
        // Unpacked messages of old formats always form a valid batch.
        assert!(record::check_records(&unpacked, &section).is_ok());
        (unpacked, section)
    } else {
        let Ok(section) = record::decompress(&header, batch) else { return };
        if header.compression() == Compression::None {
            assert_eq!(section, &batch[BATCH_HEADER_BYTES..]);
        }
        (header, section)
    };
    assert!(section.len() <= record::unpacked::limit().max(batch.len()));
    let checked = record::check_records(&header, &section);
    let mut records = 0;
    for record in RecordIter::new(&section) {
        records += 1;
        let headers = record.headers.into_iter().count();
        if checked.is_ok() {
            assert_eq!(headers, record.headers.len());
            assert!((0..=header.last_offset_delta).contains(&record.offset_delta));
        }
    }
    if checked.is_ok() {
        assert_eq!(records, header.count);
    }
}

/// Reads the input as the two indexes of a segment. Nothing may panic, and in a valid index a lookup must
/// find the same entry as a linear search.
pub fn index(data: &[u8]) {
    let mut bytes = Bytes(data);
    // The base comes from a file name, so it is never negative.
    let base = (bytes.number::<8>() >> 1) as i64;
    let log_bytes = bytes.number::<4>();
    let target = bytes.number::<8>() as i64;
    let targets = [target, base.saturating_add(target & 0xffff), i64::MIN, i64::MAX, base];
    let entries = bytes.0;
    check_offset_index(entries, base, log_bytes, target, targets);
    check_time_index(entries, base, target, targets);
}

/// Compares lookups of `targets` in the valid prefix of an offset index with a linear search. Then appends to that
/// prefix, and truncates it at `target`.
fn check_offset_index(entries: &[u8], base: i64, log_bytes: u64, target: i64, targets: [i64; 5]) {
    let sane = offset_index::sane_prefix(entries, log_bytes);
    assert_eq!(offset_index::is_sane(entries, log_bytes), sane.len() == entries.len());
    for target in targets {
        // A lookup in the unchecked entries only has to return without a panic.
        let _ = offset_index::lookup(entries, base, target);
        let scanned = sane
            .chunks_exact(offset_index::ENTRY_BYTES)
            .map(|entry| entry.split_at(4))
            .map(|(relative, position)| {
                (u32::from_be_bytes(relative.try_into().expect("its length")), position)
            })
            .rfind(|(relative, _)| i64::from(*relative) <= target.saturating_sub(base))
            .map(|(relative, position)| {
                (
                    base.saturating_add(relative.into()),
                    u32::from_be_bytes(position.try_into().expect("its length")),
                )
            });
        let found = offset_index::lookup(sane, base, target);
        assert_eq!(found.map(|found| (found.offset, found.position)), scanned);
    }
    // The size limit of the index (4,096) and the file position of the new entry (7) are arbitrary.
    let mut index = offset_index::OffsetIndex::from_bytes(base, sane.to_vec(), 4_096);
    // An offset is never negative.
    index.append(target & i64::MAX, 7);
    index.truncate_to(target);
    assert!(index.last().is_none_or(|last| last.offset < target));
    let _ = index.slots_free();
}

/// Compares lookups of `targets` in the valid prefix of a time index with a linear search. Then appends to that prefix,
/// and truncates it at `target`.
fn check_time_index(entries: &[u8], base: i64, target: i64, targets: [i64; 5]) {
    let sane = time_index::sane_prefix(entries, base);
    assert_eq!(time_index::is_sane(entries, base), sane.len() == entries.len());
    for target in targets {
        let _ = (time_index::lookup(entries, base, target), time_index::last(entries, base));
        let scanned = sane
            .chunks_exact(time_index::ENTRY_BYTES)
            .map(|entry| (i64::from_be_bytes(entry[..8].try_into().expect("its length")), &entry[8..]))
            .map(|(time, relative)| {
                (
                    time,
                    base.saturating_add(u32::from_be_bytes(relative.try_into().expect("its length")).into()),
                )
            })
            .rfind(|(time, _)| *time <= target);
        let found = time_index::lookup(sane, base, target);
        assert_eq!(found.map(|found| (found.timestamp, found.offset)), scanned);
    }
    let mut index = time_index::TimeIndex::from_bytes(base, sane.to_vec(), 4_096);
    index.append(target, base);
    index.append_last(i64::MAX, base.saturating_add(1));
    index.truncate_to(target);
    assert!(index.last().is_none_or(|last| last.offset < target));
}

/// Reads the input as each of the small files. Nothing may panic, and accepted content must be the same after
/// it was written and read again.
pub fn checkpoint(data: &[u8]) {
    let Some((kind, content)) = data.split_first() else { return };
    let disk = SimDisk::in_memory();
    let root = Path::new("/");
    let path = root.join("x");
    let plant = |name: &Path, bytes: &[u8]| disk.write_file(name, bytes).expect("planted");
    // The first byte selects the file: an offset file, the leader epochs, the catalog, the committed end of a
    // partition, or the name of a segment's file.
    match kind % 5 {
        0 => {
            plant(&path, content);
            if let Ok(offsets) = read_offsets(&disk, &path) {
                write_offsets(&disk, &path, &offsets).expect("written");
                assert_eq!(read_offsets(&disk, &path).expect("our own"), offsets);
            }
        }
        1 => {
            plant(&path, content);
            if let Ok(epochs) = read_epochs(&disk, &path) {
                crate::disk::replace(&disk, &path, epochs_text(&epochs).as_bytes()).expect("written");
                assert_eq!(read_epochs(&disk, &path).expect("our own"), epochs);
            }
        }
        2 => {
            // The checksum is valid, because a hostile writer can compute it too.
            let sum = format!("crc32 {:08x}\n", crc32fast::hash(content));
            plant(&root.join(catalog::FILE_NAME), &[content, sum.as_bytes()].concat());
            if let Ok(mut catalog) = Catalog::read(&disk, root) {
                catalog.write(&disk).expect("written");
                assert_eq!(Catalog::read(&disk, root).expect("our own").topics, catalog.topics);
            }
            plant(&root.join(catalog::FILE_NAME), content);
            let _ = Catalog::read(&disk, root);
        }
        3 => {
            // Also try the input with a valid checksum after its first 20 bytes.
            let mut slot = content.to_vec();
            slot.resize(20, 0);
            slot.extend(crc32fast::hash(&slot).to_be_bytes());
            for bytes in [content, &slot] {
                if let Some(committed) = Committed::decode(bytes) {
                    assert_eq!(committed.encode(), bytes);
                }
            }
        }
        _ => {
            let name = String::from_utf8_lossy(content);
            let _ = SegmentFile::parse(&name);
        }
    }
}

/// Reads the input as records of `__consumer_offsets`. Nothing may panic, accepted records must be the same
/// after they were written and read again, and a store that contains them must answer for its groups.
pub fn offsets(data: &[u8]) {
    if let Ok(value) = OffsetValue::decode(data) {
        let again = OffsetValue::decode(&value.encode()).expect("our own");
        // An expiry time survives the encoding only if it says that the offset never expires (`is_kept`).
        assert_eq!(again, if value.is_kept() { value } else { OffsetValue { expire_ms: None, ..value } });
    }
    if let Ok(value) = GroupValue::decode(data) {
        assert_eq!(GroupValue::decode(&value.encode()).expect("our own"), value);
    }
    match Key::decode(data) {
        Ok(Key::Offset { group, topic, partition }) => {
            let key = Key::offset(&group, &topic, partition);
            assert_eq!(Key::decode(&key), Ok(Key::Offset { group, topic, partition }));
        }
        Ok(Key::Group { group }) => {
            assert_eq!(Key::decode(&Key::group(&group)), Ok(Key::Group { group }));
        }
        _ => {}
    }
    check_store_with_offset_records(data);
}

/// Appends records that are made from the input to `__consumer_offsets` of a new store, and queries its groups.
fn check_store_with_offset_records(data: &[u8]) {
    let store = Store::in_memory().expect("opened");
    let topic = store.create_topic(OFFSETS_TOPIC, TopicConfig::default()).expect("made");
    let mut bytes = Bytes(data);
    while !bytes.0.is_empty() {
        let kind = bytes.byte();
        // Half of the kinds give a valid key, of an offset or of a group. The other half take raw bytes as the key.
        let key = match kind % 4 {
            0 => Key::offset("g", "t", i32::from(kind >> 4)),
            1 => Key::group("g"),
            _ => {
                let len = bytes.below(32);
                bytes.take(len).to_vec()
            }
        };
        let len = bytes.below(64);
        let value = bytes.take(len);
        let is_tombstone = kind & 8 != 0;
        let value = if is_tombstone { None } else { Some(value) };
        // No public call appends to this topic, so the batch is built here: one record with the timestamp 0 and no
        // headers, without compression.
        let mut builder = BatchBuilder::new(0);
        builder.push(0, Some(&key), value, &[]).expect("pushed");
        let batch = builder.seal(Compression::None, None, &mut Vec::new()).expect("sealed");
        let log = topic.inner.log(0).expect("opened");
        let expected_end = None;
        log.append_blocking(&mut [batch], expected_end, crate::log::Purpose::Records)
            .and_then(|_| log.sync_all())
            .expect("appended");
    }
    for name in store.group_names().expect("whatever it holds") {
        let group = store.group(&name);
        let _ = (group.describe(), group.committed(), group.lag());
    }
}
