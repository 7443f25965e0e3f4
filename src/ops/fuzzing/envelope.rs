//! The content of an encrypted record, from any bytes.

use super::Bytes;
use crate::base::limits::BATCH_HEADER_BYTES;
use crate::base::sync::Arc;
use crate::base::types::TopicName;
use crate::format::cipher::{Key, LogCipher, SharedKeyring};
use crate::format::record::{BatchBuilder, Compression, RecordIter, unpacked};

/// Decrypts two batches that are made from the input. An encrypted record has an envelope as its value, which contains
/// its real value and its headers. In the first batch, the input is the content of an envelope that was made with the
/// right key. In the second, the input is the envelope itself. Nothing may panic, and no result may exceed the limit
/// for unpacked records by more than the size of the input.
pub fn envelope(data: &[u8]) {
    let key = Key::from_bytes([7; 32]);
    let mut bytes = Bytes(data);
    let keyring = SharedKeyring::new(Arc::new(key.clone()));
    let cipher = LogCipher::new(&keyring, &TopicName::new("t").expect("a valid name"), 0);
    let codec = Compression::from_id(bytes.byte() % 5).expect("a known codec");
    let has_value = bytes.byte() % 2 == 0;
    let encrypted = cipher.with_content(&key, codec, bytes.0, has_value).expect("a small record");
    let mut builder = BatchBuilder::new(bytes.0.len());
    builder.push(0, None, Some(bytes.0), &[]).expect("a small record");
    let forged = builder.seal(Compression::None, None, &mut Vec::new()).expect("no compression");
    for batch in [&encrypted, &forged] {
        let stored = RecordIter::new(&batch.bytes()[BATCH_HEADER_BYTES..]).next().expect("it has a record");
        let mut decryption = cipher.decryption().expect("it has a keyring");
        let is_added = decryption.add(&stored, 0, 0, 0).is_ok();
        let (records, _) = decryption.take();
        assert!(records.len() <= unpacked::limit() + data.len());
        assert_eq!(RecordIter::new(&records).count(), usize::from(is_added));
    }
}
