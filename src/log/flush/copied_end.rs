//! The last bytes of `logstead-committed`: an offset up to which a backup has copied the log, in topics of every
//! durability. Everything below it is synced.
//!
//! It proves the same as a recovery point, and takes one sync in place of two and a new file. There are two slots, each
//! with an offset and its CRC-32. A write replaces the lower one, so that a torn write leaves the earlier proof.

use std::path::Path;

use super::committed_file::{Committed, FILE_NAME, LISTING_AT};
use crate::base::error::{Result, if_found};
use crate::base::sync::Mutex;
use crate::base::types::Offset;
use crate::disk::{Open, Storage};
use crate::log::LogCore;

/// The slots follow the checksum of the listing.
const SLOTS_AT: usize = LISTING_AT as usize + 4;
const SLOT_BYTES: usize = 12;

/// The length of a file with both slots.
const FILE_BYTES: usize = SLOTS_AT + 2 * SLOT_BYTES;

/// Reads the committed end and the copied end from a partition's directory, each if the file has it.
pub(in crate::log) fn read_ends(
    storage: &dyn Storage,
    dir: &Path,
) -> Result<(Option<Committed>, Option<Offset>)> {
    let Some(file) = if_found(storage.open(&dir.join(FILE_NAME), Open::Read))? else {
        return Ok((None, None));
    };
    let mut content = [0; FILE_BYTES];
    file.read_at(&mut content, 0)?;
    let (first_bytes, _) = content.split_at(Committed::BYTES);
    let committed = match Committed::decode(first_bytes) {
        // A writer may be changing these bytes.
        None if first_bytes != [0; Committed::BYTES] => Committed::read(storage, dir)?,
        committed => committed,
    };
    Ok((committed, decode_slot(&content, 0).max(decode_slot(&content, 1))))
}

fn decode_slot(file: &[u8; FILE_BYTES], slot: usize) -> Option<Offset> {
    let bytes = file.get(SLOTS_AT + slot * SLOT_BYTES..)?;
    let end = Offset::from_be_bytes(*bytes.first_chunk()?);
    (end > 0 && bytes.starts_with(&encode_slot(end))).then_some(end)
}

fn encode_slot(end: Offset) -> Vec<u8> {
    let end = end.to_be_bytes();
    [&end[..], &crc32fast::hash(&end).to_be_bytes()].concat()
}

/// The offset that this run has made durable in the file, or 0.
#[derive(Debug, Default)]
pub(in crate::log) struct CopiedEnd(Mutex<Offset>);

impl CopiedEnd {
    pub(in crate::log) fn get(&self) -> Offset {
        *self.0.lock()
    }

    /// Saves `end` durably. The records below it must be synced, and the caller must keep the log's file names.
    pub(in crate::log) fn save(&self, log: &LogCore, end: Offset) -> Result<()> {
        let saved_end = self.get();
        if end <= saved_end {
            return Ok(());
        }
        let storage = log.env.storage.as_ref();
        let path = log.dir.join(FILE_NAME);
        let file = match storage.open(&path, Open::Write) {
            Err(error) if error.is_not_found() => storage.open(&path, Open::New)?,
            file => file?,
        };
        let mut content = [0; FILE_BYTES];
        file.read_at(&mut content, 0)?;
        let lower_slot = usize::from(decode_slot(&content, 1) < decode_slot(&content, 0));
        file.write_at(&encode_slot(end), (SLOTS_AT + lower_slot * SLOT_BYTES) as u64)?;
        file.sync_data()?;
        if saved_end == 0 {
            // Nothing else makes the name of the file durable.
            storage.sync_dir(&log.dir)?;
        }
        *self.0.lock() = end;
        Ok(())
    }
}
