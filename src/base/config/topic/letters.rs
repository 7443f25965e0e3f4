//! The marks by which an erasure finds dead letters. The store sets them, and they are only in the catalog:
//! `Topic::config` leaves them out.

use super::{TopicConfig, table};

#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(crate) struct LetterMarks {
    /// A pool or an application writes its dead letters to this topic, or has done so.
    pub(crate) has_letters: bool,
    /// An erasure in this topic has marked the dead-letter topics that 0.1 has left in the store.
    pub(crate) has_marked_old_topics: bool,
}

impl TopicConfig {
    /// Sets [`LetterMarks::has_letters`].
    pub(crate) fn with_letters(mut self) -> Self {
        self.letters.has_letters = true;
        self.name(table::HAS_LETTERS)
    }

    /// Sets [`LetterMarks::has_marked_old_topics`].
    pub(crate) fn with_old_topics_marked(mut self) -> Self {
        self.letters.has_marked_old_topics = true;
        self.name(table::OLD_TOPICS_MARKED)
    }
}
