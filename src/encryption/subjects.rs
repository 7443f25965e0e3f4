//! A key for each subject, which can be deleted.
//!
//! The keys are records of a compacted, encrypted topic:
//!
//! | key of the record | value |
//! |---|---|
//! | `s` and the subject | the secret key, or nothing if it was deleted |
//! | `f` and the id of a deleted key | `forgotten` and the fingerprint of the subject, which older records lack |
//! | `u` and 8 random bytes | the fingerprint of a subject that was forgotten while it had no key here |
//!
//! Deleting a key writes its segment again, so the segments are small.

use std::collections::{HashMap, HashSet};
use std::fmt;
use std::panic::{AssertUnwindSafe, catch_unwind};
use std::time::{Duration, Instant};

use super::{Key, KeyId, KeyLookup, Keyring, KeyringError, json_key};
use crate::cipher::{fingerprint, random};
use crate::failures::{Failures, Work};
use crate::sync::{Arc, Mutex, Rank, RwLock, ThreadPool};
use crate::topic::internal::{Cursor, Found, Purpose};
use crate::{
    Acks, CleanupPolicy, ErrorKind, IsolationLevel, Offset, Partition, Record, RecordRef, Result, Store,
    TopicConfig,
};

const TOPIC: &str = TopicConfig::SUBJECTS_TOPIC;

const FORGOTTEN: &[u8] = b"forgotten";

const SEGMENT_BYTES: u64 = 256 * 1024;

/// How many bytes of subjects and keys are moved out of a large segment with one batch.
const MOVED_BYTES: usize = 64 * 1024;

/// How many bytes of new keys are stored with one batch, and about how many a key takes besides its subject.
const NEW_BYTES: usize = 128 * 1024;
const KEY_BYTES: usize = 100;

/// The subject whose key is used for the tombstones of subjects without a key.
const TOMBSTONES: &[u8] = b"\xfftombstones";

/// Recognizes a subject without containing its name.
type Fingerprint = [u8; 16];

/// How long a key is used after it was deleted by another process, or by other `SubjectKeys` of the same store.
const MAX_DELAY: Duration = Duration::from_millis(100);

type SubjectOf = dyn Fn(&str, Option<&[u8]>) -> Vec<u8> + Send + Sync;

/// A keyring that has a key for each subject, for example for each customer. When a subject is forgotten, all of its
/// records become unreadable, also those in backups and copies.
///
/// The keys are in a store of their own, which has a main key. Do not copy it together with the data, because whoever
/// has an old copy of the keys can read old copies of the data.
///
/// If the keys were restored from an older backup than the data, the records of the newest subjects return
/// `ErrorKind::KeyNotFound`, and queries by tag, views and subscriptions stop there. `SubjectKeys::forget` gives them
/// up. If a subject was forgotten before, the records of its lost new key count as forgotten at once.
///
/// ```
/// use logstead::encryption::{Key, SubjectKeys};
/// use logstead::{Acks, Record, Store, TopicConfig};
///
/// # let data = tempfile::tempdir().unwrap();
/// # let vault = tempfile::tempdir().unwrap();
/// let main_key = Key::random()?;
/// let vault = Store::options().keyring(main_key).open(vault.path())?;
/// let keys = SubjectKeys::open(&vault)?;
/// let store = Store::options().keyring(keys.clone()).open(data.path())?;
///
/// let topic = store.create_topic("letters", TopicConfig::keep_all().encrypted())?;
/// let partition = topic.partition(0)?;
/// let letters = [Record::to(&topic).key("ada").value("Dear Ada"), Record::to(&topic).key("bob").value("Hi")];
/// partition.append(letters, None, Acks::All)?;
///
/// keys.forget("ada")?;
/// let letters = partition.read(0, 1 << 20)?;
/// let values: Vec<_> = letters.iter().map(|letter| (letter.is_erased(), letter.value())).collect();
/// assert_eq!(values, [(true, None), (false, Some(b"Hi".as_slice()))]);
/// # Ok::<(), logstead::Error>(())
/// ```
///
/// The keys are in memory: about 200 bytes for each subject.
#[derive(Clone)]
pub struct SubjectKeys {
    inner: Arc<SubjectKeysInner>,
}

struct SubjectKeysInner {
    partition: Partition,
    failures: Failures,
    subject_of: Box<SubjectOf>,
    /// Held while a key is made or deleted, so that a subject never has two.
    changing: Mutex<()>,
    known: RwLock<KeyCache>,
    threads: ThreadPool,
}

/// The keys that were read from the topic.
#[derive(Default)]
struct KeyCache {
    /// The key that was last taken from its subject.
    last_removed: Option<KeyId>,
    /// One past the last record that was read.
    next: Offset,
    /// When the topic was last read to its end.
    read_at: Option<Instant>,
    /// The key of each subject, and the offset of its record.
    subjects: HashMap<Vec<u8>, (Key, Offset)>,
    ids: HashMap<KeyId, KeyStatus>,
    /// The subjects that were forgotten. Their records with unknown keys count as erased.
    forgotten: HashSet<Fingerprint>,
    /// The records with keys that were deleted or moved, and are still in the topic.
    left: Vec<Offset>,
    /// How many keys were deleted.
    deletions: u64,
}

#[derive(Clone)]
enum KeyStatus {
    Kept(Key),
    /// With the subject that had the key, if that is known.
    Deleted(Option<Fingerprint>),
}

impl KeyCache {
    fn take(&mut self, record: &RecordRef<'_>) {
        let Some((kind, name)) = record.key().and_then(<[u8]>::split_first) else { return };
        match (kind, record.value().map(<[u8; 32]>::try_from)) {
            (b's', Some(Ok(secret))) => {
                let key = Key::from_bytes(secret);
                self.ids.insert(key.id(), KeyStatus::Kept(key.clone()));
                self.forget(name);
                self.subjects.insert(name.to_owned(), (key, record.offset()));
            }
            (b's', _) => self.forget(name),
            (b'f', _) => {
                if let Ok(id) = name.try_into() {
                    let subject =
                        record.value().and_then(|value| value.strip_prefix(FORGOTTEN)?.try_into().ok());
                    let id = KeyId::from_bytes(id);
                    let was_known =
                        matches!(self.ids.insert(id, KeyStatus::Deleted(subject)), Some(KeyStatus::Kept(_)));
                    if was_known && self.last_removed != Some(id) {
                        // A compaction has removed the tombstone before this record, while nothing was read.
                        self.subjects.retain(|_, (key, _)| key.id() != id);
                    }
                    self.forgotten.extend(subject);
                    self.deletions += 1;
                }
            }
            (b'u', _) => {
                self.forgotten.extend(record.value().and_then(|value| Fingerprint::try_from(value).ok()))
            }
            _ => {}
        }
    }

    fn forget(&mut self, subject: &[u8]) {
        if let Some((key, offset)) = self.subjects.remove(subject) {
            self.last_removed = Some(key.id());
            self.left.push(offset);
        }
    }
}

impl SubjectKeys {
    /// Opens the keys in this store, where the topic `subject-keys` has them. The store needs a keyring with the main
    /// key. The subject of a record is its key. Records without a key all belong to the subject with the empty name.
    ///
    /// # Errors
    /// Returns the errors of [`Store::open_topic`] and of reading, for example
    /// [`ErrorKind::KeyNotFound`](crate::ErrorKind::KeyNotFound) or
    /// [`ErrorKind::WrongKey`](crate::ErrorKind::WrongKey) if the main key is not the right one.
    pub fn open(store: &Store) -> Result<SubjectKeys> {
        SubjectKeys::open_by(store, |_, key| key.unwrap_or_default().to_owned())
    }

    /// Opens the keys like [`SubjectKeys::open`], and finds the subject of a record by its topic and key. `subject_of`
    /// must always return the same for the same record.
    ///
    /// `subject_of` also gets the keys of rows and the ids of timers. In a tuple, a zero byte follows each string. The
    /// rows of windows and joins belong to the subject of their records' key.
    ///
    /// Keys in JSON, such as the tuples of a stream application, need no case of their own. If `subject_of` returns the
    /// beginning of the JSON text or all of it, it is called again with the values in that text, each followed by two
    /// zero bytes: `7\0\01\0\0` for `["7", 1]` or `{"customer": 7, "order": 1}`. That result counts, unless it is empty
    /// or the whole argument.
    ///
    /// ```
    /// # use logstead::Store;
    /// # use logstead::encryption::{Key, SubjectKeys};
    /// # let dir = tempfile::tempdir().unwrap();
    /// # let vault = Store::options().keyring(Key::random()?).open(dir.path())?;
    /// // The stream "ada/order-17" belongs to the subject "ada".
    /// let keys = SubjectKeys::open_by(&vault, |_topic, key| {
    ///     key.unwrap_or_default().split(|byte| *byte == b'/').next().unwrap_or_default().to_owned()
    /// })?;
    /// # drop(keys);
    /// # Ok::<(), logstead::Error>(())
    /// ```
    ///
    /// # Errors
    /// Returns the errors of [`SubjectKeys::open`].
    pub fn open_by(
        store: &Store,
        subject_of: impl Fn(&str, Option<&[u8]>) -> Vec<u8> + Send + Sync + 'static,
    ) -> Result<SubjectKeys> {
        let config = TopicConfig::default().cleanup_policy(CleanupPolicy::COMPACT).encrypted();
        let topic = store.open_topic(TOPIC, config)?;
        let inner = SubjectKeysInner {
            partition: topic.partition(0)?,
            failures: store.failures().clone(),
            subject_of: Box::new(subject_of),
            changing: Mutex::ranked(Rank::SubjectKeys, ()),
            known: RwLock::new(KeyCache::default()),
            threads: ThreadPool::new("logstead-keys", 0),
        };
        inner.catch_up()?;
        // A store without the main key could not keep the first key that is made.
        inner.partition.check_keyring()?;
        // A crash may have interrupted `forget`. The keys must open on a full disk too, so if one of these fails, it is
        // left to the next call.
        if !inner.is_read_only() && topic.config().get_segment_bytes() > SEGMENT_BYTES {
            let _ = store.update_topic(TOPIC, TopicConfig::default().segment_bytes(SEGMENT_BYTES));
        }
        let _ = inner.erase_left();
        Ok(SubjectKeys { inner: Arc::new(inner) })
    }

    /// Deletes the key of a subject. After that, the subject's records are unreadable in the store, in its backups and
    /// in its copies. Returns `false` if the subject has no key. If records of the subject other than tombstones are
    /// written later, it gets a new key. These can be records that a producer has not stored yet, so call
    /// [`Producer::flush`](crate::Producer::flush) first.
    ///
    /// Clones notice the deletion at once. `SubjectKeys` that were opened by another call or process use the deleted
    /// key for up to 100 ms.
    ///
    /// The file that contained the key, which has up to 256 KiB, is written again without it. The device may keep the
    /// old content of the file for some time, but only encrypted with the main key.
    ///
    /// The subject may have had other keys that are lost, because the keys were restored from an older backup. So from
    /// now on its records with unknown keys count as erased too, and no longer stop readers.
    ///
    /// # Errors
    /// Returns the errors of an append. If another error comes after the deletion was stored, the next call of this or
    /// of [`SubjectKeys::open`] completes it.
    pub fn forget(&self, subject: impl AsRef<[u8]>) -> Result<bool> {
        let inner = &*self.inner;
        let subject = subject.as_ref();
        let _changing = inner.changing.lock();
        let topic = inner.partition.topic();
        let print = fingerprint(subject);
        let mut had_key = false;
        inner.catch_up()?;
        loop {
            let (end, id, is_forgotten) = {
                let known = inner.known.read();
                (
                    known.next,
                    known.subjects.get(subject).map(|(key, _)| key.id()),
                    known.forgotten.contains(&print),
                )
            };
            let is_appended = if let Some(id) = id {
                let deleted = named(b's', subject);
                let forgotten = named(b'f', &id.to_bytes());
                let value = [FORGOTTEN, &print].concat();
                had_key = true;
                let records =
                    [Record::to(topic).key(&deleted), Record::to(topic).key(&forgotten).value(&value)];
                inner.append_at(end, records.map(|record| record.for_purpose(Purpose::Deletion)))?
            } else if !is_forgotten && !inner.is_read_only() {
                let name = named(b'u', &random::<8>()?);
                inner.append_at(
                    end,
                    [Record::to(topic).key(&name).value(&print).for_purpose(Purpose::Deletion)],
                )?
            } else {
                true
            };
            inner.catch_up()?;
            if is_appended {
                return inner.erase_left().map(|()| had_key);
            }
        }
    }

    /// Returns whether the subject has a key.
    ///
    /// # Errors
    /// Returns the errors of reading.
    pub fn contains(&self, subject: impl AsRef<[u8]>) -> Result<bool> {
        self.inner.catch_up()?;
        Ok(self.inner.known.read().subjects.contains_key(subject.as_ref()))
    }
}

impl SubjectKeysInner {
    /// Returns the subject of a record: see [`SubjectKeys::open_by`].
    fn subject(&self, topic: &str, key: Option<&[u8]>) -> Vec<u8> {
        let subject = (self.subject_of)(topic, key);
        let in_parts = || {
            let key = key.filter(|key| key.starts_with(&subject))?;
            let parts = json_key::parts(key)?;
            // A function that expects JSON may panic for anything else.
            let found = catch_unwind(AssertUnwindSafe(|| (self.subject_of)(topic, Some(&parts)))).ok()?;
            // A number can have the bytes of a string in JSON, and its subject is then a fixed number of them.
            let is_binary = key.starts_with(b"\"") && found.len() == subject.len();
            if found.is_empty() || found == parts || is_binary { None } else { Some(found) }
        };
        in_parts().unwrap_or(subject)
    }

    /// Reads what was appended since the last call.
    fn catch_up(&self) -> Result<()> {
        let now = Instant::now();
        let log = self.partition.opened()?;
        let mut cursor = Cursor::at(self.known.read().next);
        while let Some(found) = log.advance(&mut cursor, IsolationLevel::ReadUncommitted)? {
            let mut known = self.known.write();
            match found {
                Found::Records(records) => {
                    // Another thread may have read some of them.
                    let next = known.next;
                    for record in &records {
                        if record.offset() >= next {
                            known.take(&record);
                        }
                    }
                }
                Found::Damage(_, error) => return Err(error),
                Found::Gap(_) | Found::Reopened => {}
            }
            known.next = known.next.max(cursor.next);
        }
        self.known.write().read_at = Some(now);
        Ok(())
    }

    fn is_read_only(&self) -> bool {
        self.partition.topic().is_read_only()
    }

    /// Removes the records with the keys of forgotten subjects from the files.
    fn erase_left(&self) -> Result<()> {
        if self.known.read().left.is_empty() || self.is_read_only() {
            return Ok(());
        }
        let erased = self.empty_large_segments().and_then(|()| self.erase_records());
        self.failures.report(Work::Keys, TOPIC, &erased);
        erased
    }

    fn erase_records(&self) -> Result<()> {
        let mut left = self.known.read().left.clone();
        left.sort_unstable();
        self.partition.erase("SubjectKeys::forget", &left)?;
        self.known.write().left.retain(|offset| left.binary_search(offset).is_err());
        Ok(())
    }

    /// Appends the keys again that are stored in large segments. So such a segment is written again
    /// only once, and not for each key that is deleted.
    fn empty_large_segments(&self) -> Result<()> {
        let end = self.partition.end_of_segments_above(2 * SEGMENT_BYTES)?;
        let topic = self.partition.topic();
        if end == 0 || topic.config().get_segment_bytes() > SEGMENT_BYTES {
            return Ok(());
        }
        let is_there = |(_, offset): &&(Key, Offset)| *offset < end;
        let subjects: Vec<Vec<u8>> = {
            let known = self.known.read();
            known
                .subjects
                .iter()
                .filter(|(_, key)| is_there(key))
                .map(|(subject, _)| subject.clone())
                .collect()
        };
        let longest = subjects.iter().map(Vec::len).max().unwrap_or(0);
        for subjects in subjects.chunks((MOVED_BYTES / (longest + 32)).max(1)) {
            loop {
                let (next, keys): (Offset, Vec<(Vec<u8>, Key)>) = {
                    let known = self.known.read();
                    let key = |subject: &Vec<u8>| {
                        Some((named(b's', subject), known.subjects.get(subject).filter(is_there)?.0.clone()))
                    };
                    (known.next, subjects.iter().filter_map(key).collect())
                };
                if keys.is_empty() {
                    break;
                }
                let records = keys.iter().map(|(name, key)| Record::to(topic).key(name).value(key.secret()));
                self.append_at(next, records)?;
                self.catch_up()?;
            }
        }
        Ok(())
    }

    /// Appends records, unless others have appended something at `end`, which may concern the same subjects.
    /// Returns `false` then.
    fn append_at<'r>(&self, end: Offset, records: impl IntoIterator<Item = Record<'r>>) -> Result<bool> {
        match self.partition.append(records, Some(end), Acks::All) {
            Err(error) if matches!(error.kind(), ErrorKind::OffsetMismatch { .. }) => Ok(false),
            Err(error) => Err(error),
            Ok(_) => Ok(true),
        }
    }

    /// Reads what others have appended, if that was not done lately.
    fn refresh_if_stale(self: &Arc<Self>) -> Result<(), KeyringError> {
        let is_old = self.known.read().read_at.is_none_or(|read_at| read_at.elapsed() > MAX_DELAY);
        if is_old { on_own_thread(self, Self::catch_up) } else { Ok(()) }
    }

    fn key_of(&self, subject: &[u8]) -> Option<Key> {
        self.known.read().subjects.get(subject).map(|(key, _)| key.clone())
    }

    fn key_or_new(self: &Arc<Self>, subject: &[u8]) -> Result<Key, KeyringError> {
        if let Some(key) = self.key_of(subject) {
            return Ok(key);
        }
        let subject = subject.to_owned();
        on_own_thread(self, move |keys| Ok(keys.make_keys(&[subject])?.remove(0)))
    }

    /// Returns the keys of these subjects, and makes those that are missing.
    fn make_keys(&self, subjects: &[Vec<u8>]) -> Result<Vec<Key>> {
        let _changing = self.changing.lock();
        let topic = self.partition.topic();
        let mut keys = Vec::with_capacity(subjects.len());
        let limit = NEW_BYTES.min(topic.settings().get_segment_bytes() as usize / 2);
        loop {
            self.catch_up()?;
            let end = self.known.read().next;
            keys.extend(subjects.iter().skip(keys.len()).map_while(|subject| self.key_of(subject)));
            if keys.len() == subjects.len() {
                return Ok(keys);
            }
            let mut new = Vec::new();
            let mut seen = HashSet::new();
            let mut bytes = 0;
            for subject in subjects.iter().skip(keys.len()) {
                if self.key_of(subject).is_none() && seen.insert(subject) {
                    bytes += subject.len() + KEY_BYTES;
                    if bytes > limit && !new.is_empty() {
                        break;
                    }
                    new.push((named(b's', subject), Key::random()?));
                }
            }
            if !new.is_empty() {
                // A key must be durable before a record that needs it.
                self.append_at(
                    end,
                    new.iter().map(|(name, key)| Record::to(topic).key(name).value(key.secret())),
                )?;
            }
        }
    }
}

/// Uses the store of the keys in a thread of its own. The calling thread can hold locks of its store, after which it
/// may not take those of another one. It can also run a delivery hook, which may not wait. An error becomes a text,
/// because its kind would say something about the store of the records.
fn on_own_thread<T: Send + 'static>(
    keys: &Arc<SubjectKeysInner>,
    work: impl FnOnce(&SubjectKeysInner) -> Result<T> + Send + 'static,
) -> Result<T, KeyringError> {
    let own = Arc::clone(keys);
    let answer = Arc::new(Mutex::new(None));
    let answered = Arc::clone(&answer);
    let run = move || {
        let done = work(&own);
        *answered.lock() = Some(done);
    };
    keys.threads.call(Box::new(run))?.ends_within(Duration::MAX);
    let done = answer.lock().take().ok_or("a thread that uses the keys has panicked")?;
    done.map_err(|error| format!("the store with the keys of the subjects: {error}").into())
}

impl Keyring for SubjectKeys {
    fn key_for(&self, topic: &str, record_key: Option<&[u8]>) -> Result<Key, KeyringError> {
        let subject = self.inner.subject(topic, record_key);
        self.inner.refresh_if_stale()?;
        self.inner.key_or_new(&subject)
    }

    fn keys_for(&self, topic: &str, record_keys: &[Option<&[u8]>]) -> Result<Vec<Key>, KeyringError> {
        let subjects = Vec::from_iter(record_keys.iter().map(|key| self.inner.subject(topic, *key)));
        self.inner.refresh_if_stale()?;
        let known: Option<Vec<Key>> = subjects.iter().map(|subject| self.inner.key_of(subject)).collect();
        match known {
            Some(known) => Ok(known),
            None => on_own_thread(&self.inner, move |keys| keys.make_keys(&subjects)),
        }
    }

    fn key_for_tombstone(&self, topic: &str, record_key: Option<&[u8]>) -> Result<Key, KeyringError> {
        let subject = self.inner.subject(topic, record_key);
        self.inner.refresh_if_stale()?;
        match self.inner.key_of(&subject) {
            Some(key) => Ok(key),
            None => self.inner.key_or_new(TOMBSTONES),
        }
    }

    fn find(&self, id: KeyId) -> Result<KeyLookup, KeyringError> {
        self.inner.refresh_if_stale()?;
        let known = || self.inner.known.read().ids.get(&id).cloned();
        let found = match known() {
            Some(found) => Some(found),
            None => {
                // Another process may have made the key.
                on_own_thread(&self.inner, SubjectKeysInner::catch_up)?;
                known()
            }
        };
        Ok(match found {
            Some(KeyStatus::Kept(key)) => KeyLookup::Key(key),
            Some(KeyStatus::Deleted(_)) => KeyLookup::Erased,
            None => KeyLookup::Unknown,
        })
    }

    fn is_erased(&self, id: KeyId, topic: &str, record_key: Option<&[u8]>) -> Result<bool, KeyringError> {
        // Earlier versions have passed a key in JSON only as it is.
        let subjects = [self.inner.subject(topic, record_key), (self.inner.subject_of)(topic, record_key)];
        let prints = subjects.map(|subject| fingerprint(&subject));
        let known = self.inner.known.read();
        Ok(match known.ids.get(&id) {
            Some(KeyStatus::Kept(_)) => false,
            Some(KeyStatus::Deleted(subject)) => subject.is_none_or(|subject| prints.contains(&subject)),
            None => prints.iter().any(|print| known.forgotten.contains(print)),
        })
    }

    fn deletions(&self) -> Result<Option<u64>, KeyringError> {
        self.inner.refresh_if_stale()?;
        Ok(Some(self.inner.known.read().deletions))
    }
}

fn named(kind: u8, name: &[u8]) -> Vec<u8> {
    [&[kind], name].concat()
}

impl fmt::Debug for SubjectKeys {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("SubjectKeys").field("subjects", &self.inner.known.read().subjects.len()).finish()
    }
}
