//! Stores what the first pass of a compaction has decided about each record. The second pass, which rewrites the
//! segments, then does not have to look up the key again.

use crate::base::types::Offset;
use crate::disk::Buffer;

const FATE_BITS: usize = 2;
const FATES_PER_BYTE: usize = 8 / FATE_BITS;
const FATE_MASK: u8 = (1 << FATE_BITS) - 1;

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Fate {
    /// The record was not read, or there was no memory for its offset.
    Unknown = 0,
    /// No later record has its key.
    Last = 1,
    Replaced = 2,
}

/// The fates of a range of offsets.
#[derive(Debug, Default)]
pub(super) struct Fates {
    first: Offset,
    bits: Buffer,
}

impl Fates {
    /// Takes at most `bytes_max` for the offsets from `first` on. If the system refuses them, all fates are unknown.
    pub(super) fn new(first: Offset, offsets: u64, bytes_max: usize) -> Fates {
        let offsets = usize::try_from(offsets).unwrap_or(usize::MAX);
        let bytes = offsets.div_ceil(FATES_PER_BYTE).min(bytes_max);
        Fates { first, bits: Buffer::try_zeroed(bytes).unwrap_or_default() }
    }

    #[inline]
    pub(super) fn set(&mut self, offset: Offset, fate: Fate) {
        let Some(index) = self.index_of(offset) else { return };
        let Some(byte) = self.bits.get_mut(index / FATES_PER_BYTE) else { return };
        let shift = index % FATES_PER_BYTE * FATE_BITS;
        *byte &= !(FATE_MASK << shift);
        *byte |= (fate as u8) << shift;
    }

    /// Returns what the first pass of the compaction has found out about the record at `offset`: `Last` if no later
    /// record has its key, `Replaced` if one has, and `Unknown` if nothing was stored for the offset.
    #[inline]
    pub(super) fn get(&self, offset: Offset) -> Fate {
        let Some(index) = self.index_of(offset) else { return Fate::Unknown };
        let Some(byte) = self.bits.get(index / FATES_PER_BYTE) else { return Fate::Unknown };
        let shift = index % FATES_PER_BYTE * FATE_BITS;
        match (byte >> shift) & FATE_MASK {
            bits if bits == Fate::Last as u8 => Fate::Last,
            bits if bits == Fate::Replaced as u8 => Fate::Replaced,
            _ => Fate::Unknown,
        }
    }

    fn index_of(&self, offset: Offset) -> Option<usize> {
        usize::try_from(offset.checked_sub(self.first)?).ok()
    }
}
