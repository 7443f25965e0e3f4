//! Which stream each row of a view belongs to.
//!
//! While no event has read, replaced or deleted a row of another stream, the rows of a stream follow from its own
//! events alone. An erasure then removes them, and the other rows stay right. The subject of an event without a stream
//! counts as its stream.

use siphasher::sip::SipHasher13;

use crate::{Header, RecordRef, header};

/// The header of a row or a tombstone with its [`Writer`], unless that is [`Writer::NAMED_BY_KEY`].
const WRITER: &str = "stream";

/// What holds for all rows of a view. It only moves to later variants, until the view is emptied. The numbers are
/// stored.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(super) enum Ownership {
    /// Each row belongs to the stream whose name is its key.
    #[default]
    ByKey = 0,
    /// Each row belongs to its [`Writer`].
    ByWriter = 1,
    /// A row can depend on the events of several streams.
    Shared = 2,
}

impl Ownership {
    pub(super) fn from_number(number: u8) -> Option<Ownership> {
        [Ownership::ByKey, Ownership::ByWriter, Ownership::Shared]
            .into_iter()
            .find(|known| *known as u8 == number)
    }
}

/// The hash of the stream whose event has written a row.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
pub(super) struct Writer(pub(super) [u8; Writer::BYTES]);

impl Writer {
    pub(super) const BYTES: usize = 8;

    /// Stands for the stream whose name is the key of the row. The rows of a shared view have it too.
    pub(super) const NAMED_BY_KEY: Writer = Writer([0; Writer::BYTES]);

    /// The result is stored, so it must not change.
    pub(super) fn of_stream(stream: &[u8]) -> Writer {
        Writer(SipHasher13::new().hash(stream).to_le_bytes())
    }

    pub(super) fn of_record(row: &RecordRef<'_>) -> Writer {
        row.headers().get(WRITER).and_then(|hash| hash.try_into().ok()).map_or(Writer::NAMED_BY_KEY, Writer)
    }

    pub(super) fn header(&self) -> Option<Header<'_>> {
        (*self != Writer::NAMED_BY_KEY).then(|| header(WRITER, &self.0))
    }
}
