//! The records that are being copied to a dead letter, and the letters that are being sent back. An erasure of these
//! waits for their copies.
//!
//! Invariant: a writer lists a record here before it checks that the record still exists, and until the copy is stored.
//! So the copy of an erased record is either never written, or stored before the erasure searches for it.

use std::collections::BTreeMap;

use parking_lot::{Condvar, Mutex};

use crate::base::sync::{Arc, AtomicU64, Ordering};
use crate::wall::Attachment;
use crate::{Offset, RecordRef, Result, Store};

/// The topic, the partition and the offset of a record.
type Place = (String, i32, Offset);

#[derive(Default)]
pub(crate) struct LettersInFlight {
    /// How often each record is listed.
    records: Mutex<BTreeMap<Place, usize>>,
    stored: Condvar,
    /// Grows whenever letters may have been sent back, before they leave the list.
    sent_back: AtomicU64,
}

impl Attachment for LettersInFlight {}

/// A letter is listed until this is dropped.
pub(crate) struct LetterInFlight {
    all: Arc<LettersInFlight>,
    record: Place,
}

impl LettersInFlight {
    /// A store has one list.
    pub(crate) fn of(store: &Store) -> Result<Arc<LettersInFlight>> {
        store.attached(0, || Ok(LettersInFlight::default()))
    }

    pub(crate) fn begin(store: &Store, record: &RecordRef<'_>) -> Result<LetterInFlight> {
        let all = LettersInFlight::of(store)?;
        let record = (record.topic().to_owned(), record.partition(), record.offset());
        *all.records.lock().entry(record.clone()).or_default() += 1;
        Ok(LetterInFlight { all, record })
    }

    #[cfg(feature = "events")]
    pub(crate) fn sent_back(&self) -> u64 {
        self.sent_back.load(Ordering::SeqCst)
    }

    pub(crate) fn count_sending_back(&self) {
        self.sent_back.fetch_add(1, Ordering::SeqCst);
    }

    /// Waits for the copies of those records of `topic` for whose partition and offset `is_gone` returns `true`. Other
    /// copies can wait for space for a long time.
    #[cfg(any(feature = "encryption", feature = "events"))]
    pub(crate) fn wait(
        store: &Store,
        topic: &str,
        is_gone: impl Fn(i32, Offset) -> Result<bool>,
    ) -> Result<()> {
        let all = LettersInFlight::of(store)?;
        let listed = all.records.lock().clone();
        for record in listed.keys().filter(|(name, _, _)| name == topic) {
            if is_gone(record.1, record.2)? {
                all.stored.wait_while(&mut all.records.lock(), |records| records.contains_key(record));
            }
        }
        Ok(())
    }
}

/// Returns `true` if an erasure or a compaction has removed a record since it was read. After an error, and if
/// retention has deleted the record, nothing says that it must not be copied.
pub(crate) fn was_removed(store: &Store, record: &RecordRef<'_>) -> bool {
    let is_missing = || -> Result<bool> {
        let partition = store.topic(record.topic())?.raw_partition(record.partition())?;
        let is_stored = partition.get(record.offset())?.is_some();
        Ok(!is_stored && record.offset() >= partition.try_log_start_offset()?)
    };
    is_missing().unwrap_or(false)
}

impl Drop for LetterInFlight {
    fn drop(&mut self) {
        let mut records = self.all.records.lock();
        if let Some((record, count @ 2..)) = records.remove_entry(&self.record) {
            records.insert(record, count - 1);
        }
        self.all.stored.notify_all();
    }
}
