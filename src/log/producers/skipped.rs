//! `logstead-skipped`: an offset in the last damage that a replay of the producers has skipped.
//!
//! A named producer may have had its last batches there. The snapshots of that run lack them, and later runs do not
//! read the damage again. So without this file they would tell the program to send these records a second time.
//!
//! The file is only a pointer: the damage counts as long as the segment has it.

use super::Producers;
use super::aborted::SegmentTransactions;
use super::state::ProducerState;
use crate::base::error::{ErrorKind, Result, unless_lost};
use crate::base::types::Offset;
use crate::disk::{TextFile, remove_if_exists};

const FILE_NAME: &str = "logstead-skipped";
const FILE: TextFile = TextFile(FILE_NAME);

impl Producers {
    /// Notes that the state lacks the batches from `offset` on, up to the next readable one.
    pub(super) fn note_skipped(&self, offset: Offset) {
        if self.env.is_read_only() || self.env.producers.names.is_empty() {
            return;
        }
        let earlier = self.skipped_offset().unwrap_or(None);
        if earlier < Some(offset) {
            *self.skipped.lock() = Some(offset);
            // A damaged log must open on a full disk too. This run knows the offset without the file.
            let _ = FILE.write(self.env.storage.as_ref(), &self.dir, &format!("{offset}\n"));
        }
    }

    /// Returns an error if a producer can have batches after `last_offset` that the state lacks because of damage.
    pub(crate) fn check_none_skipped_after(&self, last_offset: Option<Offset>) -> Result<()> {
        let log_start = self.ends.log_start();
        let Some(skipped) = self.skipped_offset()?.filter(|skipped| Some(*skipped) > last_offset) else {
            return Ok(());
        };
        let Some(located) = self.segments.of(skipped.max(log_start)) else { return Ok(()) };
        let mut found = SegmentTransactions::default();
        let mut state = ProducerState::new(located.segment.base(), []);
        self.walk_batches(&located, &mut state, self.ends.log_end(), &mut found)?;
        match found.last_lost.filter(|(offsets, _)| offsets.end > log_start) {
            Some((offsets, position)) => {
                let file = located.segment.path();
                let resume_at = offsets.end;
                let why = "the last records of this producer may be among them".to_owned();
                Err(ErrorKind::Corrupt { file, position, offsets, resume_at, why }.into())
            }
            None => {
                // The damage was repaired or deleted. If the file stays, the next call finds that again.
                *self.skipped.lock() = None;
                let _ = remove_if_exists(self.env.storage.as_ref(), &self.dir.join(FILE_NAME));
                Ok(())
            }
        }
    }

    fn skipped_offset(&self) -> Result<Option<Offset>> {
        let saved = FILE.read(self.env.storage.as_ref(), &self.dir, |mut lines| lines.next()?.parse().ok());
        Ok(unless_lost(saved)?.flatten().max(*self.skipped.lock()))
    }
}
