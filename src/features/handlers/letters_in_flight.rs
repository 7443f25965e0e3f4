//! The dead letters that are being written, for which an erasure of their records waits.
//!
//! Invariant: a pool lists a letter here before it checks that the record still exists, and until the letter is stored.
//! So the letter of an erased record is either never written, or stored before the erasure searches for it.

use parking_lot::{Condvar, Mutex};

use crate::base::sync::Arc;
use crate::store::Attachment;
use crate::{Offset, RecordRef, Result, Store};

/// The topic, the partition and the offset of a record.
type Place = (String, i32, Offset);

#[derive(Default)]
pub(crate) struct LettersInFlight {
    records: Mutex<Vec<Place>>,
    stored: Condvar,
}

impl Attachment for LettersInFlight {}

/// A letter is listed until this is dropped.
pub(crate) struct LetterInFlight {
    all: Arc<LettersInFlight>,
    record: Place,
}

impl LettersInFlight {
    /// A store has one list.
    fn of(store: &Store) -> Result<Arc<LettersInFlight>> {
        store.attached(0, || Ok(LettersInFlight::default()))
    }

    pub(crate) fn begin(store: &Store, record: &RecordRef<'_>) -> Result<LetterInFlight> {
        let all = LettersInFlight::of(store)?;
        let record = (record.topic().to_owned(), record.partition(), record.offset());
        all.records.lock().push(record.clone());
        Ok(LetterInFlight { all, record })
    }

    /// Waits for the letters of those records of `topic` for whose partition and offset `is_gone` returns `true`. Other
    /// letters can wait for space for a long time.
    #[cfg(feature = "events")]
    pub(crate) fn wait(
        store: &Store,
        topic: &str,
        is_gone: impl Fn(i32, Offset) -> Result<bool>,
    ) -> Result<()> {
        let all = LettersInFlight::of(store)?;
        let listed = all.records.lock().clone();
        for record in listed.iter().filter(|(name, _, _)| name == topic) {
            if is_gone(record.1, record.2)? {
                all.stored.wait_while(&mut all.records.lock(), |records| records.contains(record));
            }
        }
        Ok(())
    }
}

impl Drop for LetterInFlight {
    fn drop(&mut self) {
        let mut records = self.all.records.lock();
        if let Some(index) = records.iter().position(|record| *record == self.record) {
            records.swap_remove(index);
        }
        self.all.stored.notify_all();
    }
}
