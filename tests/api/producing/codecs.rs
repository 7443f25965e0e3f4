//! Every accepted record can be read back: with every codec and level, through every way of writing, before
//! and after a compaction.

use std::collections::BTreeMap;
use std::time::Duration;

use logstead::CleanupPolicy;
use logstead::*;
use proptest::prelude::*;

use crate::common::{cases, codecs};

/// A value that compresses well, like JSON, or not at all.
fn value(len: usize, noise: bool, seed: u32) -> Vec<u8> {
    let mut state = seed | 1;
    let line = format!("{{\"service\":\"checkout\",\"number\":{seed},\"message\":\"nothing to do\"}}\n");
    (0..len)
        .map(|i| {
            state = state.wrapping_mul(0x9e37_79b1).rotate_left(7);
            if noise { state as u8 } else { line.as_bytes()[i % line.len()] }
        })
        .collect()
}

fn config(codec: Compression, level: Option<i32>) -> ProducerConfig {
    let config =
        ProducerConfig::default().compression(codec).max_request_size(64 << 20).buffer_memory(128 << 20);
    match (codec, level) {
        (Compression::Gzip, Some(level)) => config.gzip_level(level),
        (Compression::Zstd, Some(level)) => config.zstd_level(level),
        (_, Some(level)) => config.lz4_level(level),
        (_, None) => config,
    }
}

/// Every record of the topic, by offset.
fn all(store: &Store, topic: &str) -> BTreeMap<i64, (Vec<u8>, Vec<u8>)> {
    let mut consumer = store.consumer().unwrap();
    consumer.assign_all([topic]).unwrap();
    consumer.seek_to_beginning().unwrap();
    let mut all = BTreeMap::new();
    loop {
        let records = consumer.poll(Duration::ZERO).unwrap();
        if records.is_empty() {
            return all;
        }
        all.extend(
            records.iter().map(|r| (r.offset(), (r.key().unwrap().to_vec(), r.value().unwrap().to_vec()))),
        );
    }
}

/// Writes the values in three ways, with few distinct keys, and reads them before and after a compaction.
fn accepted_is_read(codec: Compression, level: Option<i32>, values: &[Vec<u8>]) {
    let store = Store::in_memory().unwrap();
    // With a size of its own no segment is closed, so only the test compacts.
    let plain = TopicConfig::default()
        .segment_bytes(1 << 29)
        .cleanup_policy(CleanupPolicy::COMPACT)
        .max_message_bytes(64 << 20);
    let sent = store.create_topic("sent", plain.clone()).unwrap();
    // `Partition::append` compresses with the topic's codec.
    let appended = store.create_topic("appended", plain.clone().compression(codec)).unwrap();
    let producer = store.producer_with(config(codec, level)).unwrap();
    let mut writer = sent.partition(0).unwrap().writer(config(codec, level)).unwrap();
    let mut expected: [Vec<(Vec<u8>, Vec<u8>)>; 2] = Default::default();
    for (i, value) in values.iter().enumerate() {
        let key = format!("key-{}", i % 3);
        let record = |value: &[u8]| (key.clone().into_bytes(), value.to_vec());
        producer.send(Record::to(&sent).key(&key).value(value)).unwrap().wait().unwrap();
        writer.send(Record::to(&sent).key(&key).value(value)).unwrap();
        writer.flush().unwrap();
        expected[0].extend([record(value), record(value)]);
        // A compaction removes one of the two records, so it has to compress the other one again.
        let other = Record::to(&appended).key("other").value(value);
        let two = [other, Record::to(&appended).key(&key).value(value)];
        appended.partition(0).unwrap().append(two, None, Acks::All).unwrap();
        expected[1].extend([(b"other".to_vec(), value.clone()), record(value)]);
    }
    for compacted in [false, true] {
        for (topic, expected) in [&sent, &appended].into_iter().zip(&expected) {
            if compacted {
                store.compact_now(topic.name()).unwrap();
            }
            let expected: BTreeMap<i64, _> = (0..)
                .zip(expected)
                .filter(|(at, (key, _))| {
                    !compacted || !expected[*at as usize + 1..].iter().any(|(later, _)| later == key)
                })
                .map(|(at, record)| (at, record.clone()))
                .collect();
            let all = all(&store, topic.name());
            assert!(all == expected, "{codec}, {level:?}, {}, compacted: {compacted}", topic.name());
        }
    }
}

#[test]
fn large_values_can_be_read_with_every_codec() {
    for codec in codecs() {
        accepted_is_read(codec, None, &[value(cases(300 << 10, 17 << 20), false, 1)]);
    }
    // In the full run this is larger than the 8 MiB window of the lower levels.
    accepted_is_read(Compression::Zstd, Some(20), &[value(cases(100 << 10, 9 << 20), false, 2)]);
}

proptest! {
    #![proptest_config(ProptestConfig::with_cases(cases(6, 24)))]

    #[test]
    fn accepted_records_can_be_read_with_every_codec_and_level(
        codec in prop::sample::select(codecs()),
        level in any::<prop::sample::Index>(),
        values in prop::collection::vec((0..150_000_usize, any::<bool>(), any::<u32>()), 1..8),
    ) {
        let levels = match codec {
            Compression::Gzip => vec![-1, 1, 2, 3, 4, 5, 6, 7, 8, 9],
            Compression::Zstd => [-131_072, -7, -1, 0].into_iter().chain(1..=22).collect(),
            _ => (1..=17).collect(),
        };
        let values: Vec<_> = values.into_iter().map(|(len, noise, seed)| value(len, noise, seed)).collect();
        accepted_is_read(codec, Some(*level.get(&levels)), &values);
    }
}
