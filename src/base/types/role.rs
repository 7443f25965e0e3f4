//! The purposes of topics, and the names that belong to them.
//!
//! A name can fit several roles, as `bank.view.audit-changelog` does, and a program can give such a name to a topic of
//! its own. So the catalog records the role: see `base/config/topic/role.rs`. Only a fixed name is enough by itself.

/// The purpose of a topic.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum TopicRole {
    /// It is a copy of a topic without a recorded role.
    Unknown,
    /// The records of the program.
    Program,
    /// The events of an event store.
    EventStore,
    /// The committed offsets of groups.
    Offsets,
    /// The states of transactions.
    Transactions,
    /// The records that worker pools have done ahead of their offsets.
    DoneRecords,
    /// The key of the store, encrypted with a passphrase.
    PassphraseKey,
    /// The keys of subjects.
    SubjectKeys,
    /// A table of a stream application.
    Changelog,
    /// The records of a stream application that have got new keys.
    Repartition,
    /// The requests or the responses of a stream application's join by a foreign key.
    ForeignKeyJoin,
    /// The clocks and the description of a stream application.
    StreamProgress,
    /// A view of an event store.
    View,
    /// Snapshots of an event store.
    Snapshots,
    /// The deadlines of a process manager that have come, or the timers of those that wait.
    Deadlines,
    /// The timers with one name.
    Timers,
    /// Which letters of a dead-letter topic were sent back.
    SentBack,
    /// The letters that were sent back to a group. The name has no owner.
    Returns,
    /// How far the command has written an input to a topic.
    Position,
}

/// How a name is made of the text of its role, the name of its owner, and any other text.
enum Form {
    Text,
    OwnerText,
    OwnerTextAny,
    /// A dash follows the owner.
    OwnerAnyText,
}

impl TopicRole {
    /// The catalog stores these words, so they must not change.
    const WORDS: [(Self, &'static str); 19] = [
        (Self::Unknown, "unknown"),
        (Self::Program, "program"),
        (Self::EventStore, "events"),
        (Self::Offsets, "offsets"),
        (Self::Transactions, "transactions"),
        (Self::DoneRecords, "done"),
        (Self::PassphraseKey, "passphrase"),
        (Self::SubjectKeys, "subjects"),
        (Self::Changelog, "changelog"),
        (Self::Repartition, "repartition"),
        (Self::ForeignKeyJoin, "join"),
        (Self::StreamProgress, "progress"),
        (Self::View, "view"),
        (Self::Snapshots, "snapshots"),
        (Self::Deadlines, "deadlines"),
        (Self::Timers, "timers"),
        (Self::SentBack, "sent-back"),
        (Self::Returns, "returns"),
        (Self::Position, "position"),
    ];

    /// The roles of the topics that a stream application writes.
    pub const OF_APPLICATIONS: [Self; 3] = [Self::Changelog, Self::Repartition, Self::StreamProgress];

    /// The roles of the topics that an event store has besides its own.
    pub const OF_EVENT_STORES: [Self; 3] = [Self::View, Self::Snapshots, Self::Deadlines];

    /// Returns the fixed text in the names of topics with this role, and where it stands. A `Form` lists the parts of a
    /// name in their order: `Text` is the fixed text, `Owner` the name of the application, event store or topic that
    /// owns the topic, and `Any` any further text.
    const fn pattern(self) -> (Form, &'static str) {
        match self {
            Self::Unknown | Self::Program | Self::EventStore => (Form::OwnerText, ""),
            Self::Offsets => (Form::Text, "__consumer_offsets"),
            Self::Transactions => (Form::Text, "__transaction_state"),
            Self::DoneRecords => (Form::Text, "__logstead_done"),
            Self::PassphraseKey => (Form::Text, "passphrase-key"),
            Self::SubjectKeys => (Form::Text, "subject-keys"),
            Self::Changelog => (Form::OwnerAnyText, "-changelog"),
            Self::Repartition => (Form::OwnerAnyText, "-repartition"),
            Self::ForeignKeyJoin => (Form::OwnerAnyText, "-topic"),
            Self::StreamProgress => (Form::OwnerText, "-stream-progress"),
            Self::View => (Form::OwnerTextAny, ".view."),
            Self::Snapshots => (Form::OwnerTextAny, ".snapshots"),
            Self::Deadlines => (Form::OwnerTextAny, ".deadlines."),
            Self::Timers => (Form::OwnerText, ".timers"),
            Self::SentBack => (Form::OwnerText, ".sent-back"),
            Self::Returns => (Form::OwnerTextAny, "__returns."),
            Self::Position => (Form::OwnerTextAny, ".position."),
        }
    }

    pub(crate) fn word(self) -> &'static str {
        Self::WORDS.iter().find(|(role, _)| *role == self).map_or("", |(_, word)| word)
    }

    pub(crate) fn of_word(word: &str) -> Option<Self> {
        Self::WORDS.iter().find(|(_, known)| *known == word).map(|(role, _)| *role)
    }

    /// Returns the text that all names of this role have.
    pub const fn text(self) -> &'static str {
        self.pattern().1
    }

    /// Returns the name of the topic with this role that begins with `stem`. See [`TopicRole::stem`].
    pub fn name(self, stem: &str) -> String {
        self.name_with(stem, "")
    }

    /// Like [`TopicRole::name`], for a role whose names go on after its text, as that of a view does.
    pub fn name_with(self, stem: &str, rest: &str) -> String {
        format!("{stem}{}{rest}", self.text())
    }

    /// Returns what a name has before the text of this role, or `None` if it does not fit the role.
    pub fn stem(self, topic: &str) -> Option<&str> {
        match self.pattern() {
            (Form::Text, text) if topic == text => Some(""),
            (Form::Text, _) => None,
            (Form::OwnerText | Form::OwnerAnyText, text) => topic.strip_suffix(text),
            (Form::OwnerTextAny, text) => topic.rsplit_once(text).map(|(stem, _)| stem),
        }
    }

    /// Returns true if a topic with this name can have this role.
    pub fn fits(self, topic: &str) -> bool {
        self.stem(topic).is_some()
    }

    /// Returns true if a topic with this name can have this role for an application, an event store or another topic.
    pub fn fits_for(self, topic: &str, owner: &str) -> bool {
        topic.strip_prefix(owner).is_some_and(|rest| match self.pattern() {
            (Form::Text, _) => false,
            (Form::OwnerText, text) => rest == text,
            (Form::OwnerTextAny, text) => rest.starts_with(text),
            (Form::OwnerAnyText, text) => rest.starts_with('-') && rest.ends_with(text),
        })
    }
}
