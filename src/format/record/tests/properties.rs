use super::*;
use proptest::collection::vec;
use proptest::option;
use proptest::prelude::*;

#[derive(Clone, Debug)]
struct Input {
    gap: i32,
    record: Owned,
}

fn input() -> impl Strategy<Value = Input> {
    let bytes = || option::of(prop_oneof![vec(any::<u8>(), 0..80), vec(0u8..3, 0..3000)]);
    let headers = vec((".{0,6}", option::of(vec(any::<u8>(), 0..20))), 0..4);
    let timestamp = prop_oneof![Just(-1), T..T + 1000, 0..i64::MAX];
    (prop_oneof![4 => Just(1), 1 => 1..1000i32], timestamp, bytes(), bytes(), headers).prop_map(
        |(gap, timestamp, key, value, headers)| Input {
            gap,
            record: Owned { offset: 0, timestamp, key, value, headers },
        },
    )
}

fn build(inputs: &[Input], codec: Compression) -> (Sealed, Vec<Owned>) {
    let mut builder = BatchBuilder::new(256);
    let mut offset = -1;
    let mut expected = Vec::new();
    for Input { gap, record } in inputs {
        offset += gap;
        let headers: Vec<Header<'_>> =
            record.headers.iter().map(|(key, value)| Header { key, value: value.as_deref() }).collect();
        let (key, value) = (record.key.as_deref(), record.value.as_deref());
        let before = builder.bytes();
        builder.push_at(offset, record.timestamp, key, value, &headers).unwrap();
        assert!(builder.bytes() - before <= BatchBuilder::size_bound(key, value, &headers));
        expected.push(Owned { offset: 500 + i64::from(offset), ..record.clone() });
    }
    let mut sealed = builder.seal(codec, None, &mut Vec::new()).unwrap();
    sealed.place(500, 1);
    (sealed, expected)
}

proptest! {
    #![proptest_config(ProptestConfig::with_cases(crate::base::cases::fewer(64)))]

    #[test]
    fn every_codec_round_trips(inputs in vec(input(), 1..40)) {
        for codec in CODECS.into_iter().filter(|codec| codec.is_built()) {
            let (sealed, expected) = build(&inputs, codec);
            let (header, records) = read(sealed.bytes()).unwrap();
            prop_assert_eq!(header, *sealed.header());
            prop_assert_eq!(header.compression(), codec);
            prop_assert_eq!(header.max_timestamp, expected.iter().map(|r| r.timestamp).max().unwrap());
            prop_assert_eq!(header.last_offset(), expected.last().unwrap().offset);
            prop_assert_eq!(records, expected);
            prop_assert_eq!(find_batch(sealed.bytes(), 0), Some(0));
        }
    }

    #[test]
    fn mutated_batches_never_panic(
        inputs in vec(input(), 1..6),
        changes in vec((any::<prop::sample::Index>(), any::<u8>()), 1..8),
        cut in any::<prop::sample::Index>(),
    ) {
        for codec in CODECS.into_iter().filter(|codec| codec.is_built()) {
            let mut bytes = build(&inputs, codec).0.bytes().to_vec();
            for (at, byte) in &changes {
                let at = at.index(bytes.len());
                bytes[at] = *byte;
            }
            bytes.truncate(bytes.len() - cut.index(bytes.len()) / 8);
            look_at(&bytes);
        }
    }

    #[test]
    fn records_of_one_size_are_checked_like_any_others(
        first in input(),
        count in 2..100usize,
        change in option::of((any::<prop::sample::Index>(), 0..8u32)),
    ) {
        let sealed = build(&vec![first; count], Compression::None).0;
        let mut section = decompress(sealed.header(), sealed.bytes()).unwrap();
        if let Some((at, bit)) = change {
            let at = at.index(section.len());
            section[at] ^= 1 << bit;
        }
        let together = check_records(sealed.header(), &section);
        prop_assert_eq!(together.is_ok(), are_correct_alone(sealed.header(), &section), "{:?}", together);
    }

    #[test]
    fn random_bytes_never_panic(bytes in vec(any::<u8>(), 0..300)) {
        look_at(&bytes);
        let mut header = [0; 61];
        example(Compression::None).header().write(&mut header);
        for codec in 0..5 {
            look_at(&batch_around(2, 1, codec, &bytes));
        }
    }
}

/// Checks each record as if it were the only one of its batch, and then the order of their offsets.
fn are_correct_alone(header: &BatchHeader, section: &[u8]) -> bool {
    let mut records = RecordIter::new(section);
    let mut last = -1;
    for _ in 0..header.count {
        let rest = records.rest();
        records.step_over(1);
        let record = &rest[..rest.len() - records.rest().len()];
        let offset = RecordIter::new(record).next().map_or(-1, |record| record.offset_delta);
        let alone = BatchHeader { count: 1, ..*header };
        if check_records(&alone, record).is_err() || offset <= last {
            return false;
        }
        last = offset;
    }
    records.rest().is_empty()
}

/// Calls every function that reads batches, even if the checksum is wrong.
fn look_at(bytes: &[u8]) {
    let _ = find_batch(bytes, 0);
    let Ok(header) = BatchHeader::parse(bytes) else { return };
    let _ = (verify_crc(bytes, &header), header.last_sequence(), empty_batch(&header));
    let Ok(section) = decompress(&header, bytes) else { return };
    let checked = check_records(&header, &section);
    let found = RecordIter::new(&section).filter(|record| owned(&header, record).offset >= 0).count();
    if checked.is_ok() {
        assert_eq!(found, header.count as usize);
    }
}
