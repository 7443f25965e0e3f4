//! Encrypts and decrypts whole batches of one partition.

mod decryption;

use std::borrow::Cow;

use super::envelope::{self, Envelopes, OVERHEAD, Visible};
use super::hashed::{ROW, is_hashed};
use super::keyring::ask;
use super::prepared::Prepared;
use super::{ERASED, Key, KeyId, KeyLookup, SUBJECT, SharedKeyring};
use crate::base::error::{Error, ErrorKind, Result};
use crate::base::random::random_number;
use crate::base::types::{Offset, TopicName, TopicRole};
use crate::format::record::{
    BatchBuilder, BatchFields, BatchHeader, Compression, Fill, Header, Invalid, RawRecord, RecordIter,
    Sealed, check_records, compression, decompress, unpacked,
};
use decryption::{Opener, push_copy};

pub(crate) use decryption::Decryption;

/// The header that has the envelope of a record without a value.
const SEALED: &str = "logstead-sealed";

/// How many buffers of encrypted batches a store keeps for later ones, and up to which size.
const BUFFERS_MAX: usize = 16;
const BUFFER_BYTES_MAX: usize = 64 * 1024;

/// Encrypts and decrypts the records of one log.
#[derive(Debug)]
pub(crate) struct LogCipher {
    keyring: SharedKeyring,
    topic: TopicName,
    partition: i32,
    is_changelog: bool,
    is_view: bool,
    /// It is chosen for each open of the log, so that logs with the same key rarely share a derived key.
    first_salt: u32,
}

/// The key for each record of some batches.
pub(crate) struct Chosen(Vec<Key>);

impl Chosen {
    pub(crate) fn first(&self) -> Option<KeyId> {
        self.0.first().map(Key::id)
    }
}

impl LogCipher {
    pub(crate) fn new(keyring: &SharedKeyring, topic: &TopicName, partition: i32) -> LogCipher {
        // The name decides where a header names the subject, because the files must decrypt without the catalog.
        let is_changelog = TopicRole::Changelog.fits(topic.as_str());
        let is_view = TopicRole::View.fits(topic.as_str());
        let first_salt = random_number() as u32;
        LogCipher {
            keyring: keyring.clone(),
            topic: topic.clone(),
            partition,
            is_changelog,
            is_view,
            first_salt,
        }
    }

    /// Asks the keyring for the key of a new record. That can be slow, so no lock should be held.
    pub(crate) fn key_for(&self, record_key: Option<&[u8]>) -> Result<Key> {
        let topic = self.topic.as_str();
        let keyring = self.keyring.get(topic)?;
        ask(|| keyring.key_for(topic, record_key))
    }

    pub(crate) fn find(&self, id: KeyId) -> Result<KeyLookup> {
        let keyring = self.keyring.get(self.topic.as_str())?;
        ask(|| keyring.find(id))
    }

    /// Returns the secret with which an index hashes headers, or `None` if the keyring has no key with this id.
    pub(crate) fn index_secret(&self, id: [u8; 8], salt: &[u8]) -> Result<Option<[u8; 16]>> {
        Ok(match self.find(KeyId(id))? {
            KeyLookup::Key(key) if key.id() == KeyId(id) => Some(key.for_index(salt)),
            _ => None,
        })
    }

    /// Returns a test for the records whose keys were deleted on purpose, if any were. Lost keys may be found again.
    pub(crate) fn forgotten_records(&self) -> Option<impl Fn(&RawRecord<'_>) -> bool> {
        self.keyring.deletions().ok()?.filter(|deletions| *deletions != 0)?;
        let lost = ask(|| self.keyring.get(self.topic.as_str())?.lost()).ok()?;
        Some(move |record: &RawRecord<'_>| {
            let head = envelope_of(record).and_then(envelope::parse_head);
            head.is_some_and(|(id, _)| !lost.contains(&id) && matches!(self.find(id), Ok(KeyLookup::Erased)))
        })
    }

    /// Returns an error if the store has no keyring.
    pub(crate) fn check_keyring(&self) -> Result<()> {
        self.keyring.get(self.topic.as_str()).map(drop)
    }

    /// Returns the encryption key for each record of these batches, in order. Like [`LogCipher::key_for`], it can be
    /// slow.
    pub(crate) fn choose_keys(&self, batches: &[Sealed]) -> Result<Chosen> {
        let mut keys = Vec::new();
        for batch in batches {
            let records = records_section(batch.header(), batch.bytes())?;
            // The keys of a batch are requested from the keyring in one call. Tombstones are left out, and so are
            // records with a prepared key, which the caller has chosen before the append.
            let is_in_bulk_request = |record: &RawRecord<'_>| {
                batch.header().count > 1 && record.value.is_some() && prepared_key(record).is_none()
            };
            let in_bulk = RecordIter::new(&records).filter(is_in_bulk_request);
            // The keyring chooses a key by the record's subject, the owner of the key. That is the record key, unless a
            // row names another subject in a header.
            let subjects = Vec::from_iter(in_bulk.map(|record| self.named_subject(&record).or(record.key)));
            let mut bulk_keys = self.keys_for(&subjects)?.into_iter();
            // That call has covered all records of the batch.
            if i32::try_from(subjects.len()) == Ok(batch.header().count) {
                keys.extend(bulk_keys);
                continue;
            }
            // Merge the keys of that call with the others, in the order of the records.
            for record in RecordIter::new(&records) {
                let chosen_key =
                    if is_in_bulk_request(&record) { bulk_keys.next() } else { prepared_key(&record) };
                let key = match chosen_key {
                    Some(key) => key,
                    None => self.key_of(&record)?,
                };
                keys.push(key);
            }
        }
        Ok(Chosen(keys))
    }

    /// Asks the keyring for the keys of several new records at once.
    fn keys_for(&self, record_keys: &[Option<&[u8]>]) -> Result<Vec<Key>> {
        if record_keys.is_empty() {
            return Ok(Vec::new());
        }
        let keyring = self.keyring.get(self.topic.as_str())?;
        ask(|| match keyring.keys_for(self.topic.as_str(), record_keys)? {
            keys if keys.len() == record_keys.len() => Ok(keys),
            _ => Err("Keyring::keys_for must return one key for each record".into()),
        })
    }

    /// Asks the keyring for the encryption key of a record that is not encrypted yet. The keyring chooses it by the
    /// record's subject, the owner of the key: the record key, unless a row names another subject in a header. For a
    /// tombstone without any other header or with [`ERASED`], it calls `Keyring::key_for_tombstone`.
    fn key_of(&self, record: &RawRecord<'_>) -> Result<Key> {
        let topic = self.topic.as_str();
        let named_subject = self.named_subject(record);
        let keyring = self.keyring.get(topic)?;
        let subject = named_subject.or(record.key);
        let names_subject =
            |header: Header<'_>| named_subject.is_some() && [SUBJECT, ROW].contains(&header.key);
        if record.value.is_none()
            && (record.headers.iter().all(names_subject) || record.headers.get(ERASED).is_some())
        {
            ask(|| keyring.key_for_tombstone(topic, subject))
        } else {
            ask(|| keyring.key_for(topic, subject))
        }
    }

    /// Returns true if a record with this key can name its subject in a header.
    fn has_subjects(&self, record_key: Option<&[u8]>) -> bool {
        self.is_changelog || (self.is_view && is_hashed(record_key))
    }

    /// Returns the header [`SUBJECT`] of a row, encrypted or not, or else its header [`ROW`]. The keyring gets it in
    /// place of the record's key.
    fn named_subject<'r>(&self, record: &RawRecord<'r>) -> Option<&'r [u8]> {
        if !self.has_subjects(record.key) {
            return None;
        }
        record.headers.get(SUBJECT).or_else(|| record.headers.get(ROW))
    }

    /// Returns the subject that is stored in plain text, outside of the envelope. It must be a part of the record's
    /// key, because anything else could be secret.
    fn visible_subject<'r>(&self, record: &RawRecord<'r>) -> Option<&'r [u8]> {
        // A short subject can be a part of a hash by chance.
        if is_hashed(record.key) {
            return None;
        }
        let key = record.key?;
        self.named_subject(record)
            .filter(|name| name.is_empty() || key.windows(name.len()).any(|part| part == *name))
    }

    /// Returns encrypted copies of `batches`, for an append at the offset `from`.
    pub(crate) fn seal(&self, batches: &[Sealed], keys: &Chosen, from: Offset) -> Result<Vec<Sealed>> {
        let mut envelopes = self.envelopes();
        let mut keys = keys.0.iter();
        // The base offset that the next batch will get. An envelope is bound to its offset.
        let mut next_base_offset = from;
        let mut sealed = Vec::with_capacity(batches.len());
        for batch in batches {
            let records = records_section(batch.header(), batch.bytes())?;
            let count = usize::try_from(batch.header().count).unwrap_or(0);
            // Besides the envelope, each record gets a header count and longer length fields.
            let size = records.len() + count * (OVERHEAD + 8);
            // Reuse the buffer of an earlier batch if it is large enough.
            let buffer = self.keyring.buffers.0.lock().pop().filter(|buffer| buffer.capacity() >= size);
            let mut builder = buffer.map_or_else(|| BatchBuilder::new(size), BatchBuilder::from_buffer);
            builder.set_fields(BatchFields::of(batch.header()));
            encrypt_records(
                self,
                &mut builder,
                batch.header(),
                next_base_offset,
                &records,
                &mut keys,
                &mut envelopes,
            )?;
            sealed.push(builder.seal(Compression::None, None, &mut Vec::new())?);
            next_base_offset += Offset::from(batch.header().last_offset_delta) + 1;
        }
        Ok(sealed)
    }

    /// Returns the size of a batch after its encryption. That is the same with each key, so the keyring is not asked.
    pub(crate) fn sealed_len(&self, batch: &Sealed) -> Result<usize> {
        let count = usize::try_from(batch.header().count).unwrap_or(0);
        let keys = Chosen(vec![Key::from_bytes([0; 32]); count]);
        Ok(self.seal(std::slice::from_ref(batch), &keys, 0)?.iter().map(|sealed| sealed.bytes().len()).sum())
    }

    /// Keeps the buffers of encrypted batches that were written, for reuse.
    pub(crate) fn recycle(&self, sealed: Vec<Sealed>) {
        let mut pool = self.keyring.buffers.0.lock();
        let buffers = sealed.into_iter().map(Sealed::into_buffer);
        let free_slots = BUFFERS_MAX.saturating_sub(pool.len());
        pool.extend(buffers.filter(|buffer| buffer.capacity() <= BUFFER_BYTES_MAX).take(free_slots));
    }

    fn envelopes(&self) -> Envelopes<'_> {
        Envelopes::new(self.topic.as_str(), self.partition, self.first_salt, &self.keyring.derived)
    }

    /// Re-encrypts the records of a batch whose key differs from the one that a new record would get. Returns `None` if
    /// there are none. Records whose keys were deleted stay as they are.
    pub(crate) fn renew(&self, header: &BatchHeader, records: &[u8]) -> Result<Option<Sealed>> {
        if header.is_control() {
            return Ok(None);
        }
        let mut opener = Opener::new(self)?;
        let mut is_up_to_date = true;
        let mut envelopes = self.envelopes();
        let mut builder = BatchBuilder::new(records.len());
        builder.set_fields(BatchFields::of(header));
        let mut content = Vec::new();
        for record in RecordIter::new(records) {
            let offset = header.base_offset + Offset::from(record.offset_delta);
            let timestamp = header.timestamp(record.timestamp_delta);
            // The envelope is the encrypted value and headers of a record, and is `None` if the record's encryption key
            // was deleted. A record that is not re-encrypted in this block is copied unchanged after it.
            if let Some(envelope) = opener.find_envelope(offset, &record)? {
                let old_key_id = envelope.key;
                let codec = envelope.codec;
                content.resize(envelope.content_size(), 0);
                let visible = Visible { offset, timestamp, key: record.key };
                opener.decrypt(visible, envelope, &mut content)?;
                let new_key = self.new_key(header, &record, codec, &content)?;
                // Re-encrypt if the key differs and the old key still exists. The old key is looked up again, because
                // it may have been deleted since the decryption, and an erased record must not become readable with a
                // new key.
                if new_key.id() != old_key_id && !matches!(self.find(old_key_id)?, KeyLookup::Erased) {
                    is_up_to_date = false;
                    let outer_fields =
                        (record.offset_delta, record.value.is_some(), self.visible_subject(&record));
                    push_envelope(&mut builder, outer_fields, content.len(), visible, |into| {
                        envelopes.seal(&new_key, visible, codec, into, |into| {
                            into[..content.len()].copy_from_slice(&content);
                        })
                    })?;
                    continue;
                }
            }
            builder.push_stored(timestamp, &record)?;
        }
        if is_up_to_date {
            return Ok(None);
        }
        let mut sealed = builder.seal(Compression::None, None, &mut Vec::new())?;
        sealed.place(header.base_offset, header.leader_epoch);
        Ok(Some(sealed))
    }

    /// Returns the encryption key that a stored record would get if it were written now. `content` is its decrypted
    /// value and headers, compressed with `codec`.
    fn new_key(
        &self,
        header: &BatchHeader,
        stored: &RawRecord<'_>,
        codec: Compression,
        content: &[u8],
    ) -> Result<Key> {
        // Unless a header can name the subject, the encryption key of a record with a value depends only on its record
        // key.
        if !self.has_subjects(stored.key) && stored.value.is_some() {
            return self.key_for(stored.key);
        }
        // The encryption key can depend on the headers, so rebuild the plain record.
        let content = match codec {
            Compression::None => Cow::Borrowed(content),
            codec => Cow::Owned(compression::decompress(codec, content, unpacked::limit())?),
        };
        let mut plain = Vec::new();
        push_copy(&mut plain, stored, &content)?;
        let record = RecordIter::new(&plain).next();
        let offset = header.base_offset + Offset::from(stored.offset_delta);
        self.key_of(&record.ok_or_else(|| self.forged(offset))?)
    }

    /// For tests: returns a batch with one record whose envelope has this content, which need not be valid.
    #[cfg(feature = "testing")]
    pub(crate) fn with_content(
        &self,
        key: &Key,
        codec: Compression,
        content: &[u8],
        has_value: bool,
    ) -> Result<Sealed> {
        let mut builder = BatchBuilder::new(content.len() + OVERHEAD);
        let visible = Visible { offset: 0, timestamp: 0, key: None };
        push_envelope(&mut builder, (0, has_value, None), content.len(), visible, |into| {
            self.envelopes().seal(key, visible, codec, into, |into| {
                into[..content.len()].copy_from_slice(content);
            })
        })?;
        Ok(builder.seal(Compression::None, None, &mut Vec::new())?)
    }

    fn forged(&self, offset: Offset) -> Error {
        ErrorKind::Forged { topic: self.topic.to_string(), partition: self.partition, offset }.into()
    }

    /// Chooses the encryption keys for these record keys ahead of an append: see [`Prepared`].
    pub(crate) fn prepare_keys<'k>(
        &self,
        record_keys: impl IntoIterator<Item = &'k [u8]>,
    ) -> Result<Prepared> {
        let names = Vec::from_iter(record_keys.into_iter().map(Some));
        let keys = self.keys_for(&names)?;
        Ok(Prepared::new(names.into_iter().flatten().map(<[u8]>::to_vec).zip(keys).collect()))
    }

    /// Returns true if one of the keys was deleted since they were prepared.
    pub(crate) fn is_outdated(&self, prepared: &Prepared) -> Result<bool> {
        for key in prepared.keys() {
            if matches!(self.find(key.id())?, KeyLookup::Erased) {
                return Ok(true);
            }
        }
        Ok(false)
    }
}

/// Returns the key that was chosen for a record before its append.
fn prepared_key(record: &RawRecord<'_>) -> Option<Key> {
    let row_key = if is_hashed(record.key) { record.headers.get(ROW) } else { None };
    super::prepared::key_of(row_key.or(record.key))
}

/// Adds the encrypted records of a batch to `builder`, for an append at `base_offset`. The content of each record is
/// compressed with the batch's codec before its encryption, if that makes it smaller.
fn encrypt_records<'k>(
    cipher: &LogCipher,
    builder: &mut BatchBuilder,
    header: &BatchHeader,
    base_offset: Offset,
    records: &[u8],
    keys: &mut impl Iterator<Item = &'k Key>,
    envelopes: &mut Envelopes<'_>,
) -> Result<()> {
    let codec = header.compression();
    let mut content = Vec::new();
    let mut compressed = Vec::new();
    for record in RecordIter::new(records) {
        let key = keys.next().ok_or(Invalid::Field { name: "record count", why: "it has changed" })?;
        let timestamp = header.timestamp(record.timestamp_delta);
        let visible =
            Visible { offset: base_offset + Offset::from(record.offset_delta), timestamp, key: record.key };
        let outer_fields = (record.offset_delta, record.value.is_some(), cipher.visible_subject(&record));
        // The content is the encoded value and headers, which follow the key in a record.
        let content_size = record.size_behind_key();
        if codec != Compression::None {
            // `write_behind_key` needs 8 spare bytes.
            content.resize(content_size + 8, 0);
            record.write_behind_key(&mut content);
            compressed.clear();
            compression::compress(codec, None, &content[..content_size], &mut compressed)?;
            if compressed.len() < content_size {
                push_envelope(builder, outer_fields, compressed.len(), visible, |into| {
                    envelopes.seal(key, visible, codec, into, |into| {
                        into[..compressed.len()].copy_from_slice(&compressed)
                    })
                })?;
                continue;
            }
        }
        // The batch has no codec, or compression did not make this content smaller.
        push_envelope(builder, outer_fields, content_size, visible, |into| {
            envelopes.seal(key, visible, Compression::None, into, |into| record.write_behind_key(into))
        })?;
    }
    Ok(())
}

/// Adds a record with an envelope in place of its value and headers. `fill` writes the envelope for a content of
/// `content_size` bytes. If the record had no value, it stays a tombstone, and the envelope goes into the header
/// [`SEALED`]. `subject` is stored in plain text.
fn push_envelope(
    builder: &mut BatchBuilder,
    (offset_delta, has_value, subject): (i32, bool, Option<&[u8]>),
    content_size: usize,
    visible: Visible<'_>,
    fill: impl FnOnce(&mut [u8]) -> Result<()>,
) -> Result<()> {
    let subject = subject.map(|subject| (SUBJECT, subject));
    let target = if has_value { Fill::Value(subject) } else { Fill::Header(SEALED, subject) };
    builder.push_filled((offset_delta, visible.timestamp, visible.key), target, content_size + OVERHEAD, fill)
}

fn envelope_of<'r>(record: &RawRecord<'r>) -> Option<&'r [u8]> {
    record.value.or_else(|| record.headers.get(SEALED))
}

/// Passes the key id of each record of a stored batch to `visit`.
pub(crate) fn key_ids(header: &BatchHeader, batch: &[u8], mut visit: impl FnMut(KeyId)) -> Result<()> {
    if header.is_control() || header.is_legacy() {
        return Ok(());
    }
    let records = records_section(header, batch)?;
    check_records(header, &records)?;
    for record in RecordIter::new(&records) {
        if let Some((id, _)) = envelope_of(&record).and_then(envelope::parse_head) {
            visit(id);
        }
    }
    Ok(())
}

/// Returns the records section of a batch, decompressed if necessary.
fn records_section<'b>(header: &BatchHeader, batch: &'b [u8]) -> Result<Cow<'b, [u8]>> {
    Ok(match header.compression() {
        Compression::None => {
            Cow::Borrowed(batch.get(crate::base::limits::BATCH_HEADER_BYTES..).unwrap_or_default())
        }
        _ => Cow::Owned(decompress(header, batch)?),
    })
}
