//! Which events are meant: for reading, for subscriptions, and for the conditions of appends.

/// A choice of events, used to read them, to follow them, and to make an append depend on them.
///
/// ```
/// use logstead::events::Query;
///
/// let all = Query::all();
/// let account = Query::stream("account-1");
/// // Events that have one of these kinds and all of these tags.
/// let seat = Query::matching(["taken", "released"], ["flight:LH400", "seat:12A"]);
/// // Events that one of both means.
/// let either = account.or(seat);
/// # let _ = (all, either);
/// ```
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Query {
    /// An event is meant if one of them matches.
    pub(super) items: Vec<Item>,
}

/// Matches events that satisfy all that is given.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub(super) struct Item {
    pub(super) stream: Option<String>,
    /// One of them; none means any.
    pub(super) kinds: Vec<String>,
    /// All of them.
    pub(super) tags: Vec<String>,
}

/// The parts of an event that queries examine.
pub(super) trait EventFields {
    fn stream(&self) -> &str;
    fn kind(&self) -> &str;
    fn has_tag(&self, tag: &str) -> bool;
}

impl Query {
    /// Means all events.
    pub fn all() -> Query {
        Query { items: vec![Item::default()] }
    }

    /// Means the events of a stream.
    pub fn stream(stream: impl Into<String>) -> Query {
        Query { items: vec![Item { stream: Some(stream.into()), ..Item::default() }] }
    }

    /// Means the events that have one of these kinds and all of these tags. Without kinds, events of every
    /// kind are meant; without tags, the tags do not matter.
    pub fn matching<'a>(
        kinds: impl IntoIterator<Item = &'a str>,
        tags: impl IntoIterator<Item = &'a str>,
    ) -> Query {
        let kinds = kinds.into_iter().map(str::to_owned).collect();
        let tags = tags.into_iter().map(str::to_owned).collect();
        Query { items: vec![Item { stream: None, kinds, tags }] }
    }

    /// Means the events of both queries.
    #[must_use]
    pub fn or(mut self, other: Query) -> Query {
        self.items.extend(other.items);
        self
    }

    pub(super) fn matches(&self, event: &impl EventFields) -> bool {
        self.items.iter().any(|item| item.matches(event))
    }
}

impl Item {
    fn matches(&self, event: &impl EventFields) -> bool {
        self.stream.as_ref().is_none_or(|stream| stream == event.stream())
            && (self.kinds.is_empty() || self.kinds.iter().any(|kind| kind == event.kind()))
            && self.tags.iter().all(|tag| event.has_tag(tag))
    }
}

impl EventFields for super::RecordedEvent {
    fn stream(&self) -> &str {
        self.stream()
    }

    fn kind(&self) -> &str {
        self.kind()
    }

    fn has_tag(&self, tag: &str) -> bool {
        self.tags().any(|own| own == tag)
    }
}
