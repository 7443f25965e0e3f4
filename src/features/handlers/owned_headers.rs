//! Headers that are kept apart from their record.

use crate::Headers;

/// An owned copy of encoded headers. Unlike a list of [`Header`](crate::Header)s, it can have names that are not UTF-8.
#[derive(Clone, Default)]
pub(crate) struct OwnedHeaders(Vec<u8>);

impl OwnedHeaders {
    pub(crate) fn new(all: &[(&[u8], Option<&[u8]>)]) -> Self {
        let mut owned = OwnedHeaders::default();
        if !all.is_empty() {
            Headers::collect(&mut Vec::new(), || all.iter().copied()).append_to(&mut owned.0);
        }
        owned
    }

    /// Returns the headers whose names do not begin with `prefix`.
    pub(crate) fn without(headers: Headers<'_>, prefix: &str) -> Self {
        Self::new(&Vec::from_iter(
            headers.iter_bytes().filter(|(name, _)| !name.starts_with(prefix.as_bytes())),
        ))
    }

    pub(crate) fn get(&self) -> Headers<'_> {
        Headers::from_appended(&self.0)
    }

    pub(crate) fn bytes(&self) -> usize {
        self.0.len()
    }
}
