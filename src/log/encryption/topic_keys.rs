//! The keys of a topic. Records under a wrong key would stop every reader, so a keyring may write to a topic only if it
//! has, or has deleted, at least one of them.
//!
//! The records tell the keys. A topic may have no records yet, or no more. So the file [`TOPIC_KEYS`] in its first
//! partition names one key: that of the creation, of the last re-encryption, or of the first record since the store
//! was opened.
//! ```text
//! logstead-keys 1
//! 0123456789abcdef
//! crc32 0a1b2c3d
//! ```

use std::collections::BTreeSet;
use std::path::{Path, PathBuf};

use super::{Encryption, TOPIC_KEYS};
use crate::cipher::{Found, KeyId, LogCipher, key_ids};
use crate::error::{ErrorKind, Result};
use crate::log::{Context, Log, LogCore, Moment};
use crate::segment::name::SegmentFile;
use crate::segment::{self, Scan, Step};
use crate::storage::{Open, Storage, check_sum, read_small, replace_summed};
use crate::sync::{Arc, AtomicBool, Mutex, Ordering};
use crate::types::TopicName;

const VERSION_LINE: &str = "logstead-keys 1";

/// The search for a known key ends when it has found this many unknown ones.
const UNKNOWN_MAX: usize = 1_024;

/// What a log knows about the store's keyring.
#[derive(Debug, Default)]
pub(super) struct Checked {
    is_accepted: AtomicBool,
    is_noted: AtomicBool,
    /// The topic's keys, if the keyring was refused. It may get one of them later.
    unknown: Mutex<BTreeSet<KeyId>>,
}

impl Encryption {
    /// Returns [`ErrorKind::WrongKey`] if the topic has keys, and the keyring knows none of them.
    pub(super) fn check_keyring(&self, log: &LogCore) -> Result<()> {
        let Encryption { cipher, checked, .. } = self;
        if checked.is_accepted.load(Ordering::Acquire) {
            return Ok(());
        }
        cipher.check_keyring()?;
        let before = checked.unknown.lock().clone();
        let mut search = Search { cipher, unknown: BTreeSet::new() };
        let is_known = match before.is_empty() {
            true => search.topic(&log.context, &log.topic)?,
            false => search.any_of(before)?,
        };
        let Some(key) = search.unknown.first().filter(|_| !is_known).map(KeyId::to_string) else {
            checked.is_accepted.store(true, Ordering::Release);
            return Ok(());
        };
        *checked.unknown.lock() = search.unknown;
        Err(ErrorKind::WrongKey { topic: log.topic.to_string(), key }.into())
    }

    /// Notes the key of a record that is about to be written, if it is the topic's first since the store was opened.
    pub(super) fn note_first_key(&self, log: &LogCore, id: Option<KeyId>) {
        if let Some(id) = id.filter(|_| !self.checked.is_noted.load(Ordering::Relaxed))
            && log.check_writable().is_ok()
        {
            self.checked.is_noted.store(true, Ordering::Relaxed);
            if log.context.keyring.is_first_use(log.topic()) {
                // If this fails, the records tell the key.
                let _ = write(&log.context, &log.topic, id);
            }
        }
    }
}

/// Returns the keys of all records in the files of the log. This reads all of them, and needs no keyring.
pub(crate) fn keys_in_use(log: &Arc<Log>) -> Result<BTreeSet<KeyId>> {
    let (moment, mut ids) = (Moment::take(log)?, BTreeSet::new());
    let _names = moment.keep_file_names()?;
    let sealed = moment.sealed.iter().map(|segment| (segment, segment.written()));
    for (segment, len) in sealed.chain([(&moment.last, moment.position)]).filter(|(_, len)| *len > 0) {
        let file = segment.file(Open::Read)?;
        let mut batches = segment.batches(file.as_ref(), 0..len, segment.base(), true)?.reading_ahead();
        loop {
            match batches.next()? {
                segment::Found::Batch { position, header } => {
                    key_ids(&header, batches.batch(position, &header)?, |id| ids.extend([id]))?;
                }
                segment::Found::Damage { position, why } => {
                    let path = segment.path();
                    return Err(
                        moment.damaged(format!("{} is damaged at byte {position}: {why}", path.display()))
                    );
                }
                segment::Found::End => break,
            }
        }
    }
    Ok(ids)
}

/// Notes the key that new records of a topic get, in place of the one that was noted before.
pub(crate) fn note_newest(context: &Context, topic: &TopicName) -> Result<()> {
    write(context, topic, LogCipher::new(&context.keyring, topic, 0).key_for(None)?.id())
}

fn path(context: &Context, topic: &TopicName) -> PathBuf {
    context.root.join(format!("{topic}-0")).join(TOPIC_KEYS)
}

fn write(context: &Context, topic: &TopicName, id: KeyId) -> Result<()> {
    if read(context, topic)? == Some(id) {
        return Ok(());
    }
    replace_summed(context.storage.as_ref(), &path(context, topic), format!("{VERSION_LINE}\n{id}\n"))
}

/// Returns `None` if the file is missing or damaged.
fn read(context: &Context, topic: &TopicName) -> Result<Option<KeyId>> {
    let bytes = match read_small(context.storage.as_ref(), &path(context, topic)) {
        Err(error) if error.is_corrupt() || error.is_unreadable() => None,
        bytes => bytes?,
    };
    Ok(bytes.and_then(|bytes| {
        let id = check_sum(&bytes).ok()?.strip_prefix(VERSION_LINE)?.trim();
        Some(KeyId::from_bytes(u64::from_str_radix(id, 16).ok()?.to_be_bytes()))
    }))
}

/// Looks for a key that the keyring knows. The methods return true when they have found one.
struct Search<'s> {
    cipher: &'s LogCipher,
    unknown: BTreeSet<KeyId>,
}

impl Search<'_> {
    fn any_of(&mut self, ids: impl IntoIterator<Item = KeyId>) -> Result<bool> {
        for id in ids {
            if self.unknown.insert(id) && !matches!(self.cipher.find(id)?, Found::Unknown) {
                return Ok(true);
            }
        }
        Ok(false)
    }

    /// Asks for the noted key, and then for those in each partition. It reads their files, because the caller may not
    /// open other logs.
    fn topic(&mut self, context: &Context, topic: &TopicName) -> Result<bool> {
        if self.any_of(read(context, topic)?)? {
            return Ok(true);
        }
        let storage = context.storage.as_ref();
        for entry in storage.list(&context.root)? {
            let is_partition =
                |(name, number): (&str, &str)| name == topic.as_str() && number.parse::<u32>().is_ok();
            if entry.name.rsplit_once('-').is_some_and(is_partition) {
                match self.partition(storage, &context.root.join(&entry.name)) {
                    // The other partitions can still tell.
                    Err(error) if error.is_not_found() || error.is_corrupt() || error.is_unreadable() => {}
                    Ok(false) => {}
                    found => return found,
                }
            }
        }
        Ok(false)
    }

    /// Asks for the keys at the beginning of each segment, and for all of the last one.
    fn partition(&mut self, storage: &dyn Storage, dir: &Path) -> Result<bool> {
        let mut logs = storage.list(dir)?;
        logs.retain(|entry| {
            entry.len > 0 && matches!(SegmentFile::parse(&entry.name), Some(SegmentFile::Log(_)))
        });
        logs.sort_unstable_by(|a, b| a.name.cmp(&b.name));
        for (i, entry) in logs.iter().enumerate() {
            let file = match storage.open(&dir.join(&entry.name), Open::Read) {
                Err(error) if error.is_not_found() => continue,
                file => file?,
            };
            let mut scan = Scan::new(file.as_ref(), 0, file.len()?);
            while let Step::Batch { position, header } = scan.next(true)? {
                let mut ids = BTreeSet::new();
                key_ids(&header, scan.batch(position, &header)?, |id| ids.extend([id]))?;
                let is_enough = !ids.is_empty() && (i + 1 < logs.len() || self.unknown.len() >= UNKNOWN_MAX);
                if self.any_of(ids)? {
                    return Ok(true);
                }
                if is_enough {
                    break;
                }
            }
        }
        Ok(false)
    }
}
