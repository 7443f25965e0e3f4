//! A record that a program keeps holds the buffer that has its bytes, and nothing else of its read.

use std::sync::PoisonError;

use logstead::admin::Maintenance;
use logstead::encryption::Key;
use logstead::events::{Event, Events};
use logstead::reading::SharedRecord;
use logstead::{Compression, Durability, ProducerConfig, Record, Records, Store, TopicConfig};

use super::{ALONE, VALUE, live_bytes};

const BATCHES: usize = 200;
const READ_BYTES: usize = 1 << 20;

/// A decompressed or decrypted batch with its bookkeeping. All batches together take far more.
const ONE_BATCH_BYTES_MAX: usize = 2_048;

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Form {
    Mapped,
    Compressed,
    Encrypted,
}

/// Reads batches of one record each, and returns the memory that is held by what `keep` takes from them. Only
/// `Form::Mapped` is read through a map.
fn held_bytes<T>(form: Form, keep: fn(Records) -> T) -> usize {
    let _alone = ALONE.lock().unwrap_or_else(PoisonError::into_inner);
    let dir = tempfile::tempdir().unwrap();
    let options = Store::options().maintenance(Maintenance::Manual).memory_maps(form == Form::Mapped);
    let store = options.keyring(Key::random().unwrap()).open(dir.path()).unwrap();
    let config = TopicConfig::keep_all().durability(Durability::PageCache);
    let config = if form == Form::Encrypted { config.encrypted() } else { config };
    let topic = store.create_topic("t", crate::plain_by_default(config)).unwrap();
    let compression = if form == Form::Compressed { Compression::Lz4 } else { Compression::None };
    let producer = store.producer_with(ProducerConfig::default().compression(compression)).unwrap();
    for number in 0..BATCHES {
        producer.send(Record::to(&topic).key(&number.to_string()).value(&VALUE)).unwrap();
        producer.flush().unwrap();
    }
    producer.close().unwrap();
    let measure = |_| {
        let records = topic.partition(0).unwrap().read(0, READ_BYTES).unwrap();
        assert_eq!(records.batches().count(), BATCHES);
        let kept = keep(records);
        let before = live_bytes();
        drop(kept);
        size_of::<T>() + before.saturating_sub(live_bytes())
    };
    // The test harness can free memory in another thread at the same moment.
    let held = (0..3).map(measure).min().unwrap();
    println!("{form:?}: {held} bytes");
    held
}

fn one_record(records: Records) -> SharedRecord {
    let record = records.into_shared().nth(7).unwrap();
    assert_eq!((record.key(), record.value()), (Some(&b"7"[..]), Some(&VALUE[..])));
    record
}

fn one_key(records: Records) -> bytes::Bytes {
    let key = one_record(records).record().key_bytes().unwrap();
    assert_eq!(key, "7");
    key
}

#[test]
fn a_kept_record_does_not_hold_the_other_batches_of_its_read() {
    for form in [Form::Compressed, Form::Encrypted] {
        assert!(held_bytes(form, one_record) <= ONE_BATCH_BYTES_MAX);
        assert!(held_bytes(form, one_key) <= ONE_BATCH_BYTES_MAX);
    }
}

// Other systems may not map the active segment.
#[cfg(all(unix, target_pointer_width = "64"))]
#[test]
fn a_kept_record_of_a_mapped_file_takes_a_fixed_size() {
    const RECORD_BYTES_MAX: usize = 136;
    assert!(held_bytes(Form::Mapped, one_record) <= RECORD_BYTES_MAX);
    assert!(held_bytes(Form::Mapped, one_key) <= RECORD_BYTES_MAX);
}

#[test]
fn an_event_store_keeps_no_data_of_a_committed_event() {
    const DATA_BYTES: usize = 900_000;
    let _alone = ALONE.lock().unwrap_or_else(PoisonError::into_inner);
    let dir = tempfile::tempdir().unwrap();
    let store = Store::options().maintenance(Maintenance::Manual).open(dir.path()).unwrap();
    let append = |name: &str| {
        let events = Events::open_with(&store, name, TopicConfig::default().plain()).unwrap();
        events.append("scan", 0, [Event::new("scanned", vec![7; DATA_BYTES])]).unwrap();
        events
    };
    // The first append leaves a buffer for later ones.
    let _first = append("first");
    let before = live_bytes();
    let _second = append("second");
    assert!(live_bytes().saturating_sub(before) < DATA_BYTES / 2);
}
