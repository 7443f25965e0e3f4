//! The headers of a record in their stored form, for code that keeps them apart from the record.

use super::record::Headers;
use super::varint::{Writer, len_size, nullable_size, write_nullable};

impl<'a> Headers<'a> {
    /// Returns the headers that [`Headers::append_to`] has written. An empty slice means no headers.
    #[inline]
    pub(crate) fn from_appended(bytes: &'a [u8]) -> Self {
        if bytes.is_empty() { Headers::default() } else { Headers { stored: bytes } }
    }

    /// Appends the stored form, or nothing if there are no headers.
    #[inline]
    pub(crate) fn append_to(&self, out: &mut Vec<u8>) {
        if !self.are_absent() {
            out.extend_from_slice(self.stored);
        }
    }

    /// Encodes the names and values that `all` yields into `buffer`, and returns them as headers. `all` is called three
    /// times: to count, to measure and to write them.
    pub(crate) fn collect<'h, I>(buffer: &'a mut Vec<u8>, all: impl Fn() -> I) -> Self
    where
        I: Iterator<Item = (&'h [u8], Option<&'h [u8]>)>,
    {
        let count = all().count();
        let size: usize = all().map(|(name, value)| nullable_size(Some(name)) + nullable_size(value)).sum();
        buffer.resize(len_size(count) + size + Writer::OVERSHOOT, 0);
        let mut writer = Writer::new(buffer);
        writer.varint(count as i32);
        for (name, value) in all() {
            write_nullable(&mut writer, Some(name));
            write_nullable(&mut writer, value);
        }
        let length = writer.len();
        Headers { stored: &buffer[..length] }
    }
}
