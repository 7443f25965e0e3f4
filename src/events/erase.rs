//! Erasing streams for good.

use super::{Events, RecordedEvent, snapshot};
use crate::{Acks, ErrorKind, Offset, Record, Result};

impl Events {
    /// Erases all events of these streams for good, for example those of a customer who wants to be forgotten. After
    /// this the streams do not exist, and all other events have the same positions and versions as before.
    ///
    /// This writes the segments again that contain such events, so it takes as long as copying them. Erase many
    /// streams with one call. If a crash interrupts it, the next call erases the rest. Events that are appended to the
    /// streams at the same time remain, with their versions. Events whose encryption key is lost are erased too.
    ///
    /// [`guide::events`](crate::guide::events) lists the places that can still have the data, such as checkpoints,
    /// backups, and views.
    ///
    /// ```
    /// use logstead::Store;
    /// use logstead::events::{Event, Events, Expected};
    ///
    /// let events = Events::open(&Store::in_memory()?, "shop")?;
    /// for customer in ["ada", "bob", "ada"] {
    ///     events.append(customer, Expected::Any, [Event::new("ordered", "2 apples")])?;
    /// }
    /// events.erase(["ada"])?;
    /// assert_eq!((events.version("ada")?, events.version("bob")?), (0, 1));
    /// # Ok::<(), logstead::Error>(())
    /// ```
    ///
    /// # Errors
    /// Returns [`ErrorKind::Corrupt`] if a segment with such events is damaged, and the
    /// errors of [`Events::append`]. Some of the events may be erased then.
    pub fn erase<'s>(&self, streams: impl IntoIterator<Item = &'s str>) -> Result<()> {
        // With a wrong key all events would look lost, and the last step would fail.
        self.inner.partition.log()?.prepare_keys([])?;
        let streams: Vec<&str> = streams.into_iter().collect();
        let mut positions: Vec<Offset> = Vec::new();
        for stream in &streams {
            self.find_for_erasure(stream, &mut positions)?;
        }
        positions.sort_unstable();
        self.inner.partition.log()?.compactor().erase("Events::erase", &positions)?;
        snapshot::erase(self, &streams)?;
        // An empty record moves the end of the log. So every handle forgets what it remembers of the streams.
        self.inner.partition.append([Record::to(&self.inner.topic)], None, Acks::All)?;
        Ok(())
    }

    /// Adds the positions of a stream's events, including those that cannot be decrypted.
    fn find_for_erasure(&self, stream: &str, positions: &mut Vec<Offset>) -> Result<()> {
        let mut keys_only = self.inner.partition.clone();
        keys_only.without_values = true;
        let mut records = self.inner.partition.of_key(stream, ..)?;
        while let Some(record) = records.next() {
            match record {
                Ok(record) => {
                    let (position, is_erased) = (record.record().offset(), record.record().is_erased());
                    positions.extend((is_erased || RecordedEvent::new(record).is_some()).then_some(position));
                }
                Err(error) => {
                    let (&ErrorKind::KeyNotFound { offset, .. } | &ErrorKind::Forged { offset, .. }) =
                        error.kind()
                    else {
                        return Err(error);
                    };
                    let found = keys_only.read(offset, 1)?;
                    let found = found.iter().next().filter(|record| record.key() == Some(stream.as_bytes()));
                    positions.extend(found.map(|record| record.offset()));
                    records = self.inner.partition.of_key(stream, offset + 1..)?;
                }
            }
        }
        Ok(())
    }
}
