//! Positions that a program stores elsewhere, with a checksum that detects whether the event there is still the same.

use std::fmt;
use std::str::FromStr;

use super::{Events, RecordedEvent};
use crate::{Error, ErrorKind, Offset, RecordRef, Result};

/// A checkpoint for a projection in your own database: the position of an event together with a checksum of that event.
/// [`RecordedEvent::bookmark`] returns one.
///
/// A store that was restored from a backup gives old positions to new events. A program that continues after a plain
/// position would skip these. With a bookmark, [`Events::follow_from`] returns an error instead. Store it as text.
///
/// The checksum covers the stream, the data, the headers and the timestamp. If the event at the position was erased,
/// there is nothing to compare, and the bookmark is accepted.
///
/// ```
/// use logstead::Store;
/// use logstead::events::{Bookmark, Event, Events, Query};
///
/// let events = Events::open(&Store::in_memory()?, "shop")?;
/// events.append("order-1", 0, [Event::new("placed", "2 apples")])?;
/// let stored: String = events.get(0)?.unwrap().bookmark().to_string();
/// assert!(events.follow_from(Query::all(), stored.parse::<Bookmark>()?).is_ok());
///
/// let restored = Events::open(&Store::in_memory()?, "shop")?;
/// restored.append("order-2", 0, [Event::new("placed", "1 pear")])?;
/// assert!(restored.follow_from(Query::all(), stored.parse::<Bookmark>()?).is_err());
/// # Ok::<(), logstead::Error>(())
/// ```
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
#[doc(alias = "checkpoint")]
pub struct Bookmark {
    position: Offset,
    sum: u32,
}

impl RecordedEvent {
    /// Returns the position in a form that can be checked later.
    pub fn bookmark(&self) -> Bookmark {
        Bookmark::of(&self.record())
    }
}

impl Bookmark {
    /// Computes the bookmark of a record. Each field enters the checksum with its length.
    fn of(record: &RecordRef<'_>) -> Bookmark {
        let headers =
            record.headers().into_iter().flat_map(|header| [Some(header.key.as_bytes()), header.value]);
        let fields = [record.key(), record.value()].into_iter().chain(headers).map(Option::unwrap_or_default);
        let mut sum = crc32c::crc32c(&record.timestamp_ms().to_le_bytes());
        for field in fields {
            sum = crc32c::crc32c_append(sum, &(field.len() as u64).to_le_bytes());
            sum = crc32c::crc32c_append(sum, field);
        }
        Bookmark { position: record.offset(), sum }
    }

    /// Returns the position of the event.
    pub fn position(&self) -> Offset {
        self.position
    }

    /// Returns [`ErrorKind::UnknownBookmark`] if the event store no longer has the bookmarked event.
    pub(super) fn check(&self, events: &Events) -> Result<()> {
        let position = self.position;
        if events.inner.partition.still_has(position, &|record| Bookmark::of(record) == *self)? {
            Ok(())
        } else {
            Err(ErrorKind::UnknownBookmark { store: events.name().to_owned(), position }.into())
        }
    }
}

/// The position, a hyphen, and eight hexadecimal digits.
impl fmt::Display for Bookmark {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}-{:08x}", self.position, self.sum)
    }
}

impl FromStr for Bookmark {
    type Err = Error;

    fn from_str(text: &str) -> Result<Bookmark> {
        let parsed = text.split_once('-').filter(|(_, sum)| sum.len() == 8).and_then(|(position, sum)| {
            Some(Bookmark { position: position.parse().ok()?, sum: u32::from_str_radix(sum, 16).ok()? })
        });
        let why = "it must be the text of a Bookmark, such as 17-09af3c2e";
        parsed.ok_or_else(|| Error::invalid_config("bookmark", text, why))
    }
}
