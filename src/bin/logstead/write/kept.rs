//! Buffers the rows of a file in memory, between their validation and their sending.

use crate::rows::Row;

/// Blocks of this size are filled one after the other, because one growing buffer would need twice the memory.
const BLOCK_BYTES: usize = 1 << 20;

/// Each row is encoded as one byte with a bit for each part that it has, followed by these parts, each with its length.
pub(super) struct Kept {
    blocks: Vec<Vec<u8>>,
    /// The remaining capacity in bytes.
    free_bytes: usize,
}

impl Kept {
    pub(super) fn new(free_bytes: usize) -> Kept {
        Kept { blocks: Vec::new(), free_bytes }
    }

    /// Appends a row. Returns `false` and adds nothing if it exceeds the remaining capacity.
    pub(super) fn add(&mut self, row: &Row<'_>) -> bool {
        let time = row.time_ms.map(i64::to_le_bytes);
        let partition = row.partition.map(i32::to_le_bytes);
        let parts = [
            row.key,
            row.value,
            row.headers,
            time.as_ref().map(|t| &t[..]),
            partition.as_ref().map(|p| &p[..]),
        ];
        let bytes = 1 + parts.iter().flatten().map(|part| size_of::<u32>() + part.len()).sum::<usize>();
        let Some(free_bytes) = self.free_bytes.checked_sub(bytes) else { return false };
        self.free_bytes = free_bytes;
        if self.blocks.last().is_none_or(|block| block.capacity() - block.len() < bytes) {
            if let Some(full) = self.blocks.last_mut() {
                full.shrink_to_fit();
            }
            self.blocks.push(Vec::with_capacity(bytes.max(BLOCK_BYTES)));
        }
        let Some(block) = self.blocks.last_mut() else { return false };
        // The first byte has a bit for each part that is present. Bit 0 stands for the first of `parts`.
        block.push(parts.iter().rev().fold(0, |present, part| present << 1 | u8::from(part.is_some())));
        for part in parts.into_iter().flatten() {
            block.extend_from_slice(&(part.len() as u32).to_le_bytes());
            block.extend_from_slice(part);
        }
        true
    }

    pub(super) fn rows(&self) -> impl Iterator<Item = Row<'_>> {
        self.blocks.iter().flat_map(|block| {
            let mut rest = block.as_slice();
            std::iter::from_fn(move || take_row(&mut rest))
        })
    }
}

/// Decodes the row at the start of `rest`, and advances `rest` past it. A row is one byte with a bit for each part that
/// is present, followed by these parts, each with its length.
fn take_row<'b>(rest: &mut &'b [u8]) -> Option<Row<'b>> {
    let present = *rest.split_off_first()?;
    let mut part = |bit: u8| {
        if present >> bit & 1 == 0 {
            return None;
        }
        let (length, after_length) = rest.split_first_chunk()?;
        *rest = after_length;
        rest.split_off(..u32::from_le_bytes(*length) as usize)
    };
    let key = part(0);
    let value = part(1);
    let headers = part(2);
    let time_ms = part(3).and_then(<[u8]>::first_chunk).map(|bytes| i64::from_le_bytes(*bytes));
    let partition = part(4).and_then(<[u8]>::first_chunk).map(|bytes| i32::from_le_bytes(*bytes));
    Some(Row { key, value, headers, time_ms, partition })
}
