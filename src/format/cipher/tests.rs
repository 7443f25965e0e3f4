//! Changes what is stored, and checks that no change gives a wrong value.

use std::collections::BTreeSet;

use super::*;
use crate::base::error::{Error, ErrorKind};
use crate::base::sync::Arc;
use crate::base::types::TopicName;
use crate::format::record::{
    BatchBuilder, BatchFields, BatchHeader, Compression, RawRecord, RecordIter, Sealed, header,
};

const HOME: (&str, i32, Offset) = ("t", 3, 1_000);

fn cipher(keyring: impl Keyring, topic: &str, partition: i32) -> LogCipher {
    LogCipher::new(&SharedKeyring::new(Arc::new(keyring)), &TopicName::new(topic).unwrap(), partition)
}

fn keys() -> Vec<Key> {
    vec![Key::from_bytes([1; 32]), Key::from_bytes([2; 32])]
}

/// The key, timestamp, value and headers of a record.
type Said = (Option<Vec<u8>>, i64, Option<Vec<u8>>, Vec<(String, Option<Vec<u8>>)>);

fn said(header: &BatchHeader, record: &RawRecord<'_>) -> Said {
    let owned = |bytes: Option<&[u8]>| bytes.map(<[u8]>::to_vec);
    let headers = record.headers.iter().map(|header| (header.key.to_owned(), owned(header.value)));
    let timestamp = header.timestamp(record.timestamp_delta);
    (owned(record.key), timestamp, owned(record.value), headers.collect())
}

fn records_of(sealed: &Sealed) -> &[u8] {
    &sealed.bytes()[crate::base::limits::BATCH_HEADER_BYTES..]
}

fn sample(count: u8, codec: Compression, append_time: Option<i64>) -> Sealed {
    let mut builder = BatchBuilder::new(4_000);
    builder.set_fields(BatchFields { append_time, ..BatchFields::default() });
    let long = "a long value that compresses well, ".repeat(20);
    for i in 0..count {
        let key = (i % 5 != 0).then(|| vec![b'k', i % 7]);
        let value =
            (i % 6 != 1).then(|| if i % 2 == 0 { long.as_bytes() } else { &long.as_bytes()[..i.into()] });
        let headers = [header("trace", "12"), header("trace", long.as_str())];
        builder.push(i64::from(i) * 10, key.as_deref(), value, &headers[..usize::from(i % 3)]).unwrap();
    }
    builder.seal(codec, None, &mut Vec::new()).unwrap()
}

fn encrypted(cipher: &LogCipher, plain: Sealed) -> Sealed {
    let chosen = cipher.choose_keys(std::slice::from_ref(&plain)).unwrap();
    let mut sealed = cipher.seal(&[plain], &chosen, HOME.2).unwrap().remove(0);
    sealed.place(HOME.2, 0);
    sealed
}

/// Returns the records up to the first that cannot be decrypted, and its error.
fn opened_part(cipher: &LogCipher, header: &BatchHeader, section: &[u8]) -> (Vec<Said>, Result<(), Error>) {
    let mut decryption = match cipher.decryption() {
        Ok(decryption) => decryption,
        Err(error) => return (Vec::new(), Err(error)),
    };
    let result = RecordIter::new(section).try_for_each(|record| {
        let offset = header.base_offset + Offset::from(record.offset_delta);
        decryption.add(&record, offset, header.timestamp(record.timestamp_delta), 0)
    });
    let (buffer, _) = decryption.take();
    (RecordIter::new(&buffer).map(|record| said(header, &record)).collect(), result)
}

fn opened(cipher: &LogCipher, header: &BatchHeader, section: &[u8]) -> Result<Vec<Said>, Error> {
    let (records, result) = opened_part(cipher, header, section);
    result.map(|()| records)
}

#[test]
fn what_was_encrypted_is_read_again() {
    let cipher = cipher(keys(), HOME.0, HOME.1);
    let codecs =
        [Compression::None, Compression::Gzip, Compression::Snappy, Compression::Lz4, Compression::Zstd];
    for codec in codecs.into_iter().filter(|codec| codec.available().is_ok()) {
        for append_time in [None, Some(77)] {
            let plain = sample(20, Compression::None, append_time);
            let expected: Vec<Said> =
                RecordIter::new(records_of(&plain)).map(|record| said(plain.header(), &record)).collect();
            let stored = encrypted(&cipher, sample(20, codec, append_time));
            assert!(!stored.bytes().windows(10).any(|window| window == b"compresses"));
            assert_eq!(opened(&cipher, stored.header(), records_of(&stored)).unwrap(), expected);
        }
    }
}

#[test]
fn an_envelope_opens_only_in_its_place() {
    let home = cipher(keys(), HOME.0, HOME.1);
    let stored = encrypted(&home, sample(20, Compression::None, None));
    let (header, section) = (stored.header(), records_of(&stored));
    let is_forged = |cipher: &LogCipher, header: &BatchHeader| {
        let error = opened(cipher, header, section).unwrap_err();
        assert!(matches!(error.kind(), ErrorKind::Forged { .. }), "{error}");
    };
    is_forged(&cipher(keys(), "u", HOME.1), header);
    is_forged(&cipher(keys(), HOME.0, HOME.1 + 1), header);
    is_forged(&home, &BatchHeader { base_offset: header.base_offset + 1, ..*header });
    is_forged(&home, &BatchHeader { base_timestamp: header.base_timestamp + 1, ..*header });
    let error = opened(&cipher(Key::from_bytes([3; 32]), HOME.0, HOME.1), header, section).unwrap_err();
    assert!(matches!(error.kind(), ErrorKind::KeyNotFound { offset: 1_000, .. }), "{error}");
    let error =
        opened(&LogCipher::new(&SharedKeyring::default(), &TopicName::new("t").unwrap(), 0), header, section);
    assert!(matches!(error.unwrap_err().kind(), ErrorKind::NoKeyring { .. }));
}

/// Two copies of a virtual machine have the same cipher, and append other records at the same offsets.
#[test]
fn appends_at_the_same_offsets_share_a_salt_and_no_nonce() {
    let cipher = cipher(keys(), HOME.0, HOME.1);
    let mut salts = BTreeSet::new();
    let mut nonces = Vec::new();
    for _ in 0..100 {
        let stored = encrypted(&cipher, sample(5, Compression::None, None));
        for envelope in RecordIter::new(records_of(&stored)).filter_map(|record| record.value) {
            salts.insert(envelope[9..13].to_vec());
            nonces.push(envelope[13..25].to_vec());
        }
    }
    assert_eq!(salts.len(), 1);
    assert_eq!(BTreeSet::from_iter(&nonces).len(), 400);
}

#[test]
fn a_salt_serves_a_limited_range_of_offsets() {
    let cipher = cipher(keys(), HOME.0, HOME.1);
    let plain = [sample(1, Compression::None, None)];
    let chosen = cipher.choose_keys(&plain).unwrap();
    let salt_at = |offset| {
        let stored = cipher.seal(&plain, &chosen, offset).unwrap().remove(0);
        RecordIter::new(records_of(&stored)).next().unwrap().value.unwrap()[9..13].to_vec()
    };
    assert_eq!(salt_at(0), salt_at((1 << 20) - 1));
    assert_ne!(salt_at(0), salt_at(1 << 20));
}

/// Changes bytes, exchanges envelopes, and repeats records, and makes the batch valid again for Kafka.
#[test]
fn of_five_thousand_changes_none_gives_a_wrong_value() {
    no_change_gives_a_wrong_value(5_000);
}

#[test]
#[ignore = "takes long without optimization; .ci/soak runs it"]
fn of_a_hundred_thousand_changes_none_gives_a_wrong_value() {
    no_change_gives_a_wrong_value(100_000);
}

fn no_change_gives_a_wrong_value(changes: usize) {
    let cipher = cipher(keys(), HOME.0, HOME.1);
    let stored = encrypted(&cipher, sample(4, Compression::None, None));
    let header = stored.header();
    let expected = opened(&cipher, header, records_of(&stored)).unwrap();
    let originals: Vec<RawRecord<'_>> = RecordIter::new(records_of(&stored)).collect();
    let seed: u64 = std::env::var("LOGSTEAD_SEED").map_or(1, |seed| seed.parse().unwrap());
    println!("replay with LOGSTEAD_SEED={seed}");
    let (mut seed, mut noticed) = (seed as u32, 0);
    let mut random = |below: usize| {
        seed = seed.wrapping_mul(1_664_525).wrapping_add(1_013_904_223);
        (seed >> 8) as usize % below
    };
    for _ in 0..changes {
        let (at, other) = (random(originals.len()), random(originals.len()));
        let mut builder = BatchBuilder::new(3_000);
        let mut value = originals[at].value.unwrap_or_default().to_vec();
        let kind = random(5);
        for (i, original) in originals.iter().enumerate() {
            let mut record = *original;
            if i == at {
                match kind {
                    0 if !value.is_empty() => {
                        let flipped = random(value.len());
                        value[flipped] ^= 1 << random(8);
                        record.value = Some(&value);
                    }
                    1 => record = RawRecord { offset_delta: record.offset_delta, ..originals[other] },
                    2 => (record.value, record.headers) = (originals[other].value, originals[other].headers),
                    3 => record.key = originals[other].key,
                    _ => record.value = Some(&value[..random(value.len() + 1)]),
                }
            }
            let timestamp = header.timestamp(record.timestamp_delta);
            builder.push_stored(timestamp, &record).unwrap();
        }
        let changed = builder.seal(Compression::None, None, &mut Vec::new()).unwrap();
        let (records, result) = opened_part(&cipher, header, records_of(&changed));
        let end = records.len();
        // A record is either the original one, or it is refused.
        assert_eq!(records, expected[..end]);
        assert_eq!(result.is_ok(), end == originals.len());
        assert!(end == at || end == originals.len());
        noticed += usize::from(end == at);
    }
    assert!(noticed > changes / 5 * 4, "{noticed}");
}

#[test]
fn bytes_without_meaning_are_refused() {
    let cipher = cipher(keys(), HOME.0, HOME.1);
    for value in [
        None,
        Some(&b""[..]),
        Some(b"plain"),
        Some(&[0x10; 41]),
        Some(&[0x20; 41]),
        Some(&[0xff; 60]),
        Some(&[0x17; 60]),
    ] {
        let mut builder = BatchBuilder::new(100);
        builder.push(0, Some(b"k"), value, &[]).unwrap();
        let stored = builder.seal(Compression::None, None, &mut Vec::new()).unwrap();
        let error = opened(&cipher, stored.header(), records_of(&stored)).unwrap_err();
        assert!(matches!(error.kind(), ErrorKind::Forged { .. } | ErrorKind::KeyNotFound { .. }), "{error}");
    }
}
