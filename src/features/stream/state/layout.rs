//! How the keys of a state are built, and how they follow from the keys of the table.

use super::spans::{BY_KEY, BY_TIME, SHADOW, TIMES};
use crate::features::stream::clock::UNKNOWN;

/// How the keys of a state are built.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(in crate::features::stream) enum Layout {
    /// The key of a table.
    Plain,
    /// The start of a window of this size, and the key.
    Windows { size: i64, retention: i64 },
    /// The key and two times. Each row also has an entry in a time index, with the times first.
    Spans { of: SpansOf, retention: i64 },
}

/// The meaning of the two times of a row.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(in crate::features::stream) enum SpansOf {
    /// The start of a window of this size, and 0 or [`SHADOW`].
    Windows { size: i64 },
    /// The end and the start of a session.
    Sessions,
    /// The timestamp of a record, and the number of its arrival.
    Records,
}

const TIME_BYTES: usize = size_of::<i64>();
/// The start and the end of a window, and whether it is a session: see `Windowed::store`.
const WINDOW_BYTES: usize = 2 * TIME_BYTES + 1;

impl Layout {
    /// Converts a key of the table, as the user sees it, into the key under which the state stores the row. The table
    /// key of a window is the record key, followed by the window's start, its end and a session flag. Returns `None` if
    /// the layout has windows and `key` is too short to be such a key.
    pub(in crate::features::stream) fn key_in_state(self, key: &[u8]) -> Option<Vec<u8>> {
        // Splits the key of a window into the bytes of the record key, of the start and of the end.
        let split_window = |key: &[u8]| {
            let (key, window) = key.split_at_checked(key.len().checked_sub(WINDOW_BYTES)?)?;
            let (start, end) = window[..2 * TIME_BYTES].split_at(TIME_BYTES);
            Some((key.to_owned(), start.to_owned(), end.to_owned()))
        };
        Some(match self {
            Layout::Plain => key.to_owned(),
            Layout::Windows { .. } => {
                let (key, start, _) = split_window(key)?;
                [start, key].concat()
            }
            // These rows are stored as the prefix `BY_KEY`, the record key and two times. The times are the end and the
            // start for a session, and the start and 0 for a window of a fixed size.
            Layout::Spans { of, .. } => {
                let (key, start, end) = split_window(key)?;
                match of {
                    SpansOf::Sessions => [vec![BY_KEY], key, end, start].concat(),
                    _ => [vec![BY_KEY], key, start, vec![0; TIME_BYTES]].concat(),
                }
            }
        })
    }

    /// Converts the key under which the state stores a row into the key of the table, as the user sees it. Also returns
    /// the time by which the row expires. Returns `None` for entries that are no rows of a table: the records that a
    /// join of streams has buffered, shadows of sliding windows, and the entries of the index by time.
    pub(in crate::features::stream) fn key_of_table(self, key: &[u8]) -> Option<(Vec<u8>, i64)> {
        let windowed = |key: &[u8], start: i64, end: i64, is_session: bool| {
            [key, &start.to_be_bytes(), &end.to_be_bytes(), &[u8::from(is_session)]].concat()
        };
        let time_window = |key: &[u8], start: i64, size: i64| windowed(key, start, start + size, false);
        let session = |key: &[u8], start: i64, end: i64| windowed(key, start, end, true);
        Some(match self {
            Layout::Plain => (key.to_owned(), i64::MAX),
            Layout::Windows { size, .. } => {
                let (start, key) = key.split_first_chunk()?;
                let start = i64::from_be_bytes(*start);
                (time_window(key, start, size), start)
            }
            Layout::Spans { of, .. } => {
                // A row's key is the prefix `BY_KEY`, the record key and two times. The entries of the time index have
                // another prefix.
                let key = key.strip_prefix(&[BY_KEY])?;
                let (key, times) = key.split_at_checked(key.len().checked_sub(TIMES)?)?;
                let (first, second) = times.split_first_chunk()?;
                let first = i64::from_be_bytes(*first);
                let second = i64::from_be_bytes(*second.first_chunk()?);
                let key = match of {
                    SpansOf::Windows { .. } if second == SHADOW => return None,
                    SpansOf::Windows { size } => time_window(key, first, size),
                    SpansOf::Sessions => {
                        let end = first;
                        let start = second;
                        session(key, start, end)
                    }
                    SpansOf::Records => return None,
                };
                (key, first)
            }
        })
    }

    /// Parses the key under which the state stores a row. Returns the time by which the row expires, its sequence
    /// number, and the key of its entry in the index that orders the rows by time. Only the buffered records of a join
    /// of streams have a sequence number, and it is 0 for other rows. Only the layout `Spans` has such an index.
    /// Returns `None` if no row of this layout can have this key.
    pub(in crate::features::stream) fn times(self, key: &[u8]) -> Option<(i64, i64, Option<Vec<u8>>)> {
        match self {
            Layout::Plain => Some((UNKNOWN, 0, None)),
            Layout::Windows { .. } => Some((i64::from_be_bytes(*key.first_chunk()?), 0, None)),
            Layout::Spans { of, .. } => {
                // A row's key is `BY_KEY`, the record key and two numbers. Its index entry has `BY_TIME`, and the
                // numbers before the record key.
                let key = key.strip_prefix(&[BY_KEY])?;
                let (key, times) = key.split_at_checked(key.len().checked_sub(TIMES)?)?;
                let expiry_time = i64::from_be_bytes(*times.first_chunk()?);
                let second = times.last_chunk()?;
                let sequence = if of == SpansOf::Records { i64::from_be_bytes(*second) } else { 0 };
                let index_key = [&[BY_TIME], times, key].concat();
                Some((expiry_time, sequence, Some(index_key)))
            }
        }
    }

    /// Returns the key of a row without the times that the layout adds.
    pub(in crate::features::stream) fn without_times(self, key: &[u8]) -> Option<&[u8]> {
        match self {
            Layout::Plain => Some(key),
            Layout::Windows { .. } => key.get(TIME_BYTES..),
            Layout::Spans { .. } => Some(key.strip_prefix(&[BY_KEY])?.split_last_chunk::<TIMES>()?.0),
        }
    }

    /// Returns the key prefix of the first range of rows whose keys, without their times, begin with `prefix`.
    pub(super) fn first_range(self, prefix: &[u8]) -> Vec<u8> {
        match self {
            Layout::Plain => prefix.to_owned(),
            Layout::Windows { .. } => [&[0; TIME_BYTES], prefix].concat(),
            Layout::Spans { .. } => [&[BY_KEY], prefix].concat(),
        }
    }

    /// Returns the key prefix of the range after `range`, given the first row after it. Only `Windows` has several
    /// ranges, one for each start.
    pub(super) fn next_range(self, range: &[u8], row_after: &[u8]) -> Option<Vec<u8>> {
        let Layout::Windows { .. } = self else { return None };
        let (start, prefix) = range.split_first_chunk::<TIME_BYTES>()?;
        let next_start = i64::from_be_bytes(*row_after.first_chunk()?).max(i64::from_be_bytes(*start) + 1);
        Some([&next_start.to_be_bytes(), prefix].concat())
    }

    /// Whether the rows are the results of windows or sessions.
    pub(in crate::features::stream) fn has_windows(self) -> bool {
        !matches!(self, Layout::Plain | Layout::Spans { of: SpansOf::Records, .. })
    }

    /// How long rows stay after the newest one. `None` if they stay forever.
    pub(in crate::features::stream) fn retention(self) -> Option<i64> {
        match self {
            Layout::Plain => None,
            Layout::Windows { retention, .. } | Layout::Spans { retention, .. } => Some(retention),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::features::stream::Windowed;
    use crate::features::stream::serde::Stored;

    #[test]
    fn the_keys_of_a_table_and_of_its_state_follow_from_each_other() {
        let bytes = |key: Windowed<String>| {
            let mut bytes = Vec::new();
            key.store(&mut bytes).unwrap();
            bytes
        };
        let window = bytes(Windowed::new("k".to_owned(), 5, 15));
        let session = bytes(Windowed::session("k".to_owned(), 5, 15));
        let spans = |of| Layout::Spans { of, retention: 9 };
        for (layout, key, time) in [
            (Layout::Windows { size: 10, retention: 9 }, &window, 5),
            (spans(SpansOf::Windows { size: 10 }), &window, 5),
            (spans(SpansOf::Sessions), &session, 15),
        ] {
            let row = layout.key_in_state(key).unwrap();
            assert_eq!(layout.key_of_table(&row), Some((key.clone(), time)));
            assert_eq!(layout.times(&row).unwrap().0, time);
            assert_eq!(layout.times(b"short"), None);
        }
    }
}
