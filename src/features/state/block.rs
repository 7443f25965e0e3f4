//! A sorted block of rows with prefix-compressed keys: each row stores only the part of its key that differs from the
//! key before it.
//!
//! A row consists of three numbers (the length of the part that its key shares with the key before it, the
//! length of the rest, and that of the value), the rest of the key, and the value.

use std::cmp::Ordering;

use crate::wall::push_unsigned;

/// A block is split when it has more bytes than this.
const BYTES_MAX: usize = 1_024;
/// Blocks grow in steps of this size, because doubling them would waste too much memory.
const GROWS_BY: usize = 64;
/// Few blocks have more rows than this.
const ROWS_USUAL: usize = 64;

#[derive(Default)]
pub(super) struct Block {
    /// The beginning of the first key. Most searches compare only this and need not read `bytes`.
    head: Head,
    bytes: Vec<u8>,
}

/// The first bytes of a key as numbers, which have the order of the keys. Short keys end with zeros.
type Head = (u64, u64);

pub(crate) fn head(key: &[u8]) -> Head {
    let mut bytes = [0; 16];
    let length = key.len().min(bytes.len());
    bytes[..length].copy_from_slice(&key[..length]);
    let bytes = u128::from_be_bytes(bytes);
    ((bytes >> 64) as u64, bytes as u64)
}

/// The position of a row's parts in the block.
#[derive(Clone, Copy)]
struct Row {
    /// The length of the prefix that its key shares with the key of the row before.
    shared: usize,
    key_at: usize,
    value_at: usize,
    end: usize,
}

/// The position of a key in a block, or where it would be inserted.
#[derive(Clone, Copy)]
pub(super) struct Position {
    at: usize,
    /// The length of the prefix that the key shares with the key of the row before.
    shared: usize,
    /// The length of the prefix that the key shares with the key of the row at this position.
    shared_with_next: usize,
    pub(super) exists: bool,
}

/// Returns the length of the common prefix.
#[inline]
fn common_prefix_len(a: &[u8], b: &[u8]) -> usize {
    let mut shared = 0;
    let shorter = a.len().min(b.len());
    while shared < shorter && a[shared] == b[shared] {
        shared += 1;
    }
    shared
}

impl Block {
    /// Fills a block with the first of these ascending keys, and with empty values. The block keeps spare capacity.
    #[cfg(feature = "events")]
    pub(super) fn of_sorted_keys<'a>(
        keys: &mut impl Iterator<Item = &'a [u8]>,
        scratch: &mut Vec<u8>,
    ) -> Block {
        scratch.clear();
        let mut previous: &[u8] = &[];
        while scratch.len() < BYTES_MAX / 2
            && let Some(key) = keys.next()
        {
            let shared = common_prefix_len(previous, key);
            write_key(shared, &key[shared..], 0, scratch);
            previous = key;
        }
        let mut block = Block::default();
        block.replace(0, 0, &[scratch]);
        block
    }

    /// Reads a varint at `at`, and advances `at` past it.
    fn read_length(&self, at: &mut usize) -> usize {
        let mut length = 0;
        let mut shift = 0;
        loop {
            let byte = self.bytes[*at];
            *at += 1;
            length |= usize::from(byte & 0x7f) << shift;
            if byte < 0x80 {
                return length;
            }
            shift += 7;
        }
    }

    /// Parses the header of the row at `at`.
    #[inline(always)]
    fn row(&self, at: usize) -> Row {
        match self.bytes[at..] {
            // Most numbers have one byte.
            [shared, key, value, ..] if (shared | key | value) < 0x80 => {
                let key_at = at + 3;
                let value_at = at + 3 + usize::from(key);
                Row { shared: shared.into(), key_at, value_at, end: value_at + usize::from(value) }
            }
            _ => self.long_row(at),
        }
    }

    fn long_row(&self, mut at: usize) -> Row {
        let shared = self.read_length(&mut at);
        let key = self.read_length(&mut at);
        let value = self.read_length(&mut at);
        Row { shared, key_at: at, value_at: at + key, end: at + key + value }
    }

    fn rest_of_key(&self, row: Row) -> &[u8] {
        &self.bytes[row.key_at..row.value_at]
    }

    /// The first key, which is stored as a whole.
    fn first_key(&self) -> &[u8] {
        if self.bytes.is_empty() { &[] } else { self.rest_of_key(self.row(0)) }
    }

    /// Returns true if the first key is at most `key`. `start` is the [`head`] of `key`.
    #[inline]
    pub(super) fn begins_by(&self, start: Head, key: &[u8]) -> bool {
        self.head < start || (self.head == start && self.first_key() <= key)
    }

    /// Returns the memory of the block, with its place in a vector that can be half empty.
    pub(super) fn memory(&self) -> usize {
        self.bytes.capacity() + 2 * size_of::<Block>()
    }

    pub(super) fn is_empty(&self) -> bool {
        self.bytes.is_empty()
    }

    /// Finds a key without reconstructing the keys of the rows, which are prefix-compressed: `row.shared` is the length
    /// of the prefix that a row has in common with the row before it.
    ///
    /// The variable `shared` is the length of the prefix that `key` has in common with the last row passed, which is
    /// smaller than `key`. If the next row has a greater `row.shared`, that row is smaller than `key` too. If it has a
    /// smaller `row.shared`, that row is greater than `key`. Only if the two lengths are equal must bytes be compared.
    pub(super) fn find(&self, key: &[u8]) -> Position {
        let mut at = 0;
        let mut shared = 0;
        while at < self.bytes.len() {
            let row = self.row(at);
            match row.shared.cmp(&shared) {
                Ordering::Greater => {}
                Ordering::Less => {
                    return Position { at, shared, shared_with_next: row.shared, exists: false };
                }
                Ordering::Equal => {
                    let row_suffix = self.rest_of_key(row);
                    let key_suffix = &key[shared..];
                    let common = common_prefix_len(row_suffix, key_suffix);
                    // Compare the first bytes that differ. A key that ends there is the smaller one, and if both end
                    // they are equal.
                    match row_suffix[common..].first().cmp(&key_suffix[common..].first()) {
                        Ordering::Less => shared += common,
                        order => {
                            let exists = order == Ordering::Equal;
                            return Position { at, shared, shared_with_next: shared + common, exists };
                        }
                    }
                }
            }
            at = row.end;
        }
        Position { at, shared, shared_with_next: 0, exists: false }
    }

    pub(super) fn value(&self, position: &Position) -> &[u8] {
        let row = self.row(position.at);
        &self.bytes[row.value_at..row.end]
    }

    /// Replaces the bytes in `from..to` by these parts, and keeps the capacity close to the length. A value is a part
    /// of its own, so that no scratch buffer grows to its size.
    fn replace(&mut self, from: usize, to: usize, parts: &[&[u8]]) {
        let added: usize = parts.iter().map(|part| part.len()).sum();
        let new_len = (self.bytes.len() + added).saturating_sub(to - from);
        if new_len > self.bytes.capacity() {
            self.bytes.reserve_exact(new_len.next_multiple_of(GROWS_BY) - self.bytes.len());
        }
        let old_len = self.bytes.len();
        self.bytes.resize(new_len.max(old_len), 0);
        self.bytes.copy_within(to..old_len, from + added);
        let mut at = from;
        for part in parts {
            self.bytes[at..at + part.len()].copy_from_slice(part);
            at += part.len();
        }
        self.bytes.truncate(new_len);
        if self.bytes.capacity() > new_len + 4 * GROWS_BY {
            self.bytes.shrink_to(new_len.next_multiple_of(GROWS_BY));
        }
        // The first row has changed, so the cached beginning of its key is computed again.
        if from == 0 {
            self.head = head(self.first_key());
        }
    }

    /// Replaces the value of the row at `position`.
    pub(super) fn set_value(&mut self, position: &Position, value: &[u8], scratch: &mut Vec<u8>) {
        let row = self.row(position.at);
        if row.end - row.value_at == value.len() {
            return self.bytes[row.value_at..row.end].copy_from_slice(value);
        }
        scratch.clear();
        write_key(row.shared, self.rest_of_key(row), value.len(), scratch);
        self.replace(position.at, row.end, &[scratch, value]);
    }

    /// Inserts a row at the position that [`Block::find`] has returned for its key.
    pub(super) fn insert(&mut self, position: &Position, key: &[u8], value: &[u8], scratch: &mut Vec<u8>) {
        scratch.clear();
        write_key(position.shared, &key[position.shared..], value.len(), scratch);
        let own_len = scratch.len();
        let mut end = position.at;
        if position.at < self.bytes.len() {
            let next = self.row(position.at);
            // If the next row has a longer prefix in common with the new key than with its former predecessor, its key
            // is written again without these further bytes.
            let further_shared = position.shared_with_next - next.shared;
            if further_shared > 0 {
                let rest = &self.rest_of_key(next)[further_shared..];
                write_key(position.shared_with_next, rest, next.end - next.value_at, scratch);
                end = next.value_at;
            }
        }
        let (own_key, next_key) = scratch.split_at(own_len);
        self.replace(position.at, end, &[own_key, value, next_key]);
    }

    /// Removes the row at `position`. A row omits the prefix that its key has in common with the row before it
    /// (`shared`). So if the next row omits more bytes than the removed row, its key is written again with the
    /// bytes that only the removed row has stored.
    pub(super) fn remove(&mut self, position: &Position, scratch: &mut Vec<u8>) {
        let row = self.row(position.at);
        let mut end = row.end;
        scratch.clear();
        if row.end < self.bytes.len() {
            let next = self.row(row.end);
            if next.shared > row.shared {
                let shared_with_removed = &self.rest_of_key(row)[..next.shared - row.shared];
                let rest = [shared_with_removed, self.rest_of_key(next)].concat();
                write_key(row.shared, &rest, next.end - next.value_at, scratch);
                end = next.value_at;
            }
        }
        self.replace(position.at, end, &[scratch]);
    }

    /// Calls `visit` with the rows from the key `from` on, until it returns `false`. Returns whether it reached the end
    /// of the block. `key` is a scratch buffer.
    pub(super) fn scan(
        &self,
        from: &[u8],
        key: &mut Vec<u8>,
        visit: &mut dyn FnMut(&[u8], &[u8]) -> bool,
    ) -> bool {
        // A row omits the prefix that its key has in common with the row before it, so `key` must have that prefix
        // before the row is read. For the first row to visit, the omitted prefix is also a prefix of `from`. So `key`
        // starts as a copy of `from`.
        let mut at = self.find(from).at;
        from.clone_into(key);
        while at < self.bytes.len() {
            let row = self.row(at);
            key.truncate(row.shared);
            key.extend_from_slice(self.rest_of_key(row));
            if !visit(key, &self.bytes[row.value_at..row.end]) {
                return false;
            }
            at = row.end;
        }
        true
    }

    /// Calls `visit` with all rows from the last to the first, until it returns `false`. Returns whether it went to the
    /// start.
    pub(super) fn scan_backward(&self, visit: &mut dyn FnMut(&[u8], &[u8]) -> bool) -> bool {
        // A key can only be reconstructed from those before it, so all keys are collected first.
        let mut keys = Vec::with_capacity(2 * BYTES_MAX);
        let mut rows = Vec::with_capacity(ROWS_USUAL);
        let mut at = 0;
        let mut previous_key_start = 0;
        while at < self.bytes.len() {
            let row = self.row(at);
            let start = keys.len();
            keys.extend_from_within(previous_key_start..previous_key_start + row.shared);
            keys.extend_from_slice(self.rest_of_key(row));
            rows.push((start..keys.len(), row.value_at..row.end));
            at = row.end;
            previous_key_start = start;
        }
        rows.into_iter().rev().all(|(key, value)| visit(&keys[key], &self.bytes[value]))
    }

    /// Splits the block in the middle if it is too large, and returns its second half.
    pub(super) fn split(&mut self) -> Option<Block> {
        if self.bytes.len() <= BYTES_MAX {
            return None;
        }
        let mut at = 0;
        let mut key = Vec::new();
        loop {
            let row = self.row(at);
            key.truncate(row.shared);
            key.extend_from_slice(self.rest_of_key(row));
            // A last row that begins before the middle is large, and each change before it would have to move it.
            let is_last = row.end == self.bytes.len();
            if at > 0 && (at >= self.bytes.len() / 2 || is_last) {
                // This row begins the second half, so it is written with its whole key.
                let mut second = Vec::new();
                write_key(0, &key, row.end - row.value_at, &mut second);
                second.extend_from_slice(&self.bytes[row.value_at..]);
                second.shrink_to_fit();
                self.bytes.truncate(at);
                self.bytes.shrink_to_fit();
                return Some(Block { head: head(&key), bytes: second });
            }
            // A single row can be larger than a block.
            if is_last {
                return None;
            }
            at = row.end;
        }
    }
}

/// Writes the part of a row that precedes its value.
fn write_key(shared: usize, rest_of_key: &[u8], value_len: usize, out: &mut Vec<u8>) {
    push_unsigned(shared as u64, out);
    push_unsigned(rest_of_key.len() as u64, out);
    push_unsigned(value_len as u64, out);
    out.extend_from_slice(rest_of_key);
}
