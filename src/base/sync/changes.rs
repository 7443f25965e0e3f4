//! A bitset with one flag for each partition of a reader. A partition sets its flag when it changes.

use super::{Arc, AtomicU64, Ordering, Weak};

const WORD_BITS: usize = u64::BITS as usize;

#[derive(Debug)]
pub(crate) struct ChangeFlags(Vec<AtomicU64>);

impl ChangeFlags {
    pub(crate) fn new(len: usize) -> Arc<ChangeFlags> {
        let words = (0..len.div_ceil(WORD_BITS)).map(|_| AtomicU64::new(0));
        Arc::new(ChangeFlags(words.collect()))
    }

    pub(crate) fn flag(self: &Arc<Self>, index: usize) -> ChangeFlag {
        ChangeFlag { flags: Arc::downgrade(self), index }
    }

    pub(crate) fn is_any_set(&self) -> bool {
        self.0.iter().any(|word| word.load(Ordering::SeqCst) != 0)
    }

    /// Clears the flags, and adds the indexes of those that were set to `changed`.
    pub(crate) fn take(&self, changed: &mut Vec<usize>) {
        for (number, word) in self.0.iter().enumerate() {
            // Read first, so that a word without flags is not written.
            if word.load(Ordering::SeqCst) == 0 {
                continue;
            }
            let mut bits = word.swap(0, Ordering::SeqCst);
            while bits != 0 {
                let bit = bits.trailing_zeros() as usize;
                changed.push(number * WORD_BITS + bit);
                bits &= !(1 << bit);
            }
        }
    }
}

/// One of the [`ChangeFlags`] of a reader.
#[derive(Debug)]
pub(crate) struct ChangeFlag {
    flags: Weak<ChangeFlags>,
    index: usize,
}

impl ChangeFlag {
    pub(super) fn set(&self) {
        if let Some(flags) = self.flags.upgrade() {
            flags.0[self.index / WORD_BITS].fetch_or(1 << (self.index % WORD_BITS), Ordering::SeqCst);
        }
    }

    /// Returns false if the reader has dropped its flags.
    pub(super) fn is_in_use(&self) -> bool {
        self.flags.strong_count() > 0
    }
}
