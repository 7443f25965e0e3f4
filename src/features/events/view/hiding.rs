//! Hides the keys of the rows that an encrypted view of 0.1 keeps.
//!
//! The rows are copied to a new segment with hashed keys, and synced. A position with the secret and the new base then
//! commits the copy, and the old records are deleted as after an emptying. Until that position is stored, the old rows
//! count, and the next open begins again.

use super::changes::Changes;
use super::ownership::Writer;
use super::position::Position;
use super::shared::SharedView;
use super::stored::RowLookup;
use crate::features::events::Events;
use crate::features::hashes::HashSecret;
use crate::{Acks, Partition, Result};

/// About this many bytes of records are copied with one batch.
const COPY_BYTES: usize = 128 * 1024;

impl Events {
    /// If the rows cannot be copied, for example on a full disk, they stay in use and `Stats::failures` says so.
    pub(super) fn hide_keys(&self, view: &Partition, shared: &SharedView) -> Result<()> {
        let cutting = shared.begin_cut();
        // Nothing says from which subjects these rows were computed. They are older than all counted deletions, and a
        // subject can have been forgotten before this open.
        shared.note_mixed(self.key_deletions()?.map(|_| 0));
        let plain = shared.position(view)?;
        let plain = Position { mixed_at: shared.mixed_at(), ..plain };
        let hashed = RowLookup { base: view.try_log_end_offset()?, secret: Some(HashSecret::random()?) };
        let work = format!("{} has the keys of its rows in plain text", view.topic().name());
        let copied = self.copy_rows(view, plain.rows, hashed);
        if copied.is_err() {
            self.report(work, &copied);
            // This gives the space back. Readers skip the records that it cannot remove.
            let _ = view.erase("Events::view", &Vec::from_iter(hashed.base..view.try_log_end_offset()?));
            return self.write_position(view, &plain);
        }
        let position = Position {
            rows: hashed,
            cuts: plain.cuts.wrapping_add(1),
            deletions_end: None,
            // Rows whose keys are lost were not copied, so the view is built again when these are found.
            lost_keys: self.lost_keys()?,
            ..plain
        };
        let committed = self.write_position(view, &position);
        self.report(work, &committed);
        committed?;
        shared.position(view)?;
        cutting.drop_copies(view, None)
    }

    /// Appends the rows that `from` finds, so that `to` finds them.
    fn copy_rows(&self, view: &Partition, from: RowLookup, to: RowLookup) -> Result<()> {
        view.roll()?;
        let mut next = from.base.max(view.try_log_start_offset()?);
        while next < to.base {
            let deletions = self.key_deletions()?;
            let records = view.read(next, COPY_BYTES)?;
            let mut rows = Changes::default();
            for record in records.iter().filter(|record| from.is_of_row(record)) {
                let key = record.key().unwrap_or_default();
                if from.find(view, key)?.is_some_and(|row| row.record().offset() == record.offset()) {
                    rows.push(key, record.value(), Writer::of_record(&record));
                }
            }
            let is_current = || Ok(self.key_deletions()? == deletions);
            let encoded = to.encode(&rows);
            let copies = encoded.records(view.topic());
            // After the deletion of a key, the same records are read again.
            if rows.is_empty() || self.append_derived(view, copies, None, Acks::All, &is_current)?.is_some() {
                next = records.next_offset().unwrap_or(to.base);
            }
        }
        view.topic().sync()
    }
}
