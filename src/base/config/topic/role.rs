//! `logstead.role`: what a topic is for. The store records it in the catalog, and a program does not see it.
//!
//! A topic of an earlier version or of a broker has no recorded role. Only then is the role guessed, and only here.

use super::{TopicConfig, table};
use crate::base::types::TopicRole;

impl TopicConfig {
    /// Gives the role to a new topic, and to one that the program has created for it beforehand.
    pub(crate) fn with_role(mut self, role: TopicRole) -> Self {
        self.role = Some(role);
        self
    }

    /// Returns the settings for records that may have had another use than the topic from which the settings come.
    pub(crate) fn without_role(mut self) -> Self {
        self.role = None;
        self.named.copied_role = None;
        self
    }

    /// Returns `None` if the role has to be guessed.
    fn known_role(&self) -> Option<TopicRole> {
        self.role.or(self.named.copied_role).filter(|role| *role != TopicRole::Unknown)
    }

    /// Takes the role out of the settings that a program gets. A topic that it creates with them has the same role.
    pub(super) fn hide_role(&mut self) {
        // A copy lacks the mark of dead letters, so its name has to count.
        let role = self.role.take().filter(|role| *role != TopicRole::Program || !self.letters.has_letters);
        self.named.copied_role = role.or(Some(TopicRole::Unknown));
    }

    /// Undoes [`TopicConfig::hide_role`].
    pub(super) fn with_role_shown(mut self) -> Self {
        self.role = self.role.or(self.named.copied_role.take());
        self
    }

    /// Returns the settings for a new topic, which is the program's own unless they have a role that fits its name.
    pub(crate) fn for_new_topic(self, topic: &str) -> Self {
        let config = self.with_role_shown();
        let has_role = config.role.is_some_and(|role| role.fits(topic));
        if has_role { config } else { config.with_role(TopicRole::Program) }
    }

    /// Returns the update by which a topic of the program or of an earlier version gets the role that `wanted` names.
    pub(crate) fn role_change(&self, topic: &str, wanted: &TopicConfig) -> Option<TopicConfig> {
        let role = wanted.role.filter(|role| *role != TopicRole::Program && role.fits(topic))?;
        let has_none = self.known_role().is_none_or(|known| known == TopicRole::Program);
        has_none.then(|| TopicConfig::default().with_role(role).name(table::ROLE))
    }

    /// Returns true if the program is known to have made the topic for its own records.
    pub(crate) fn is_of_program(&self) -> bool {
        self.has_recorded_role(TopicRole::Program)
    }

    /// Returns whether the topic with these settings and this name has a role.
    pub(crate) fn has_role(&self, topic: &str, role: TopicRole) -> bool {
        self.known_role().is_none_or(|known| known == role) && role.fits(topic)
    }

    /// Like [`TopicConfig::has_role`], without a guess.
    pub(crate) fn has_recorded_role(&self, role: TopicRole) -> bool {
        self.known_role() == Some(role)
    }

    /// Returns true if these are the settings of an event store.
    pub(crate) fn is_event_store(&self) -> bool {
        let has_tags = self.get_index_keys() && self.get_index_headers().iter().any(|name| name == "tag");
        self.append_only && has_tags && !self.is_of_program()
    }

    /// Returns true if the topic can have dead letters although it lacks their mark, which 0.1 did not set.
    pub(crate) fn may_have_unmarked_letters(&self, topic: &str) -> bool {
        self.known_role().is_none() && topic.ends_with(".dead")
    }

    /// Returns the group whose position in the topic `source` is valid only together with the records of `topic`, which
    /// has these settings. That is a process manager whose deadlines follow from the state: its topic has an index.
    /// Without a position it looks at all streams again, which repeats no event.
    pub(crate) fn group_bound_to<'t>(&self, topic: &'t str, source: &str) -> Option<&'t str> {
        let group = topic.strip_prefix(source)?.strip_prefix(TopicRole::Deadlines.text())?;
        (self.get_index_keys() && !self.is_of_program()).then_some(group)
    }
}
