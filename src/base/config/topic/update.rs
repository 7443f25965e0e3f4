//! Changes the settings that a configuration names, and no others.

use super::{TopicConfig, table};
use crate::base::config::{check, each_once, unknown};
use crate::base::error::Result;

/// One setting of a configuration, in the form in which it is passed to another process.
#[derive(Debug)]
pub(crate) struct Setting {
    pub(crate) name: String,
    pub(crate) value: String,
    /// The program has set or unset it, so an update applies it.
    pub(crate) is_specified: bool,
    /// The program has set it: see [`TopicConfig::is_set`].
    pub(crate) is_set: bool,
}

impl TopicConfig {
    /// Returns the setting with this name to its default, so that [`TopicConfig::is_set`] is false for it.
    /// [`Store::update_topic`](crate::Store::update_topic) then does the same in the topic.
    ///
    /// ```
    /// use logstead::{Store, TopicConfig};
    ///
    /// let store = Store::in_memory()?;
    /// let topic = store.create_topic("t", TopicConfig::default().segment_bytes(1 << 20))?;
    /// store.update_topic("t", TopicConfig::default().unset("segment.bytes")?)?;
    /// assert_eq!(topic.config(), TopicConfig::default());
    /// # Ok::<(), logstead::Error>(())
    /// ```
    ///
    /// # Errors
    /// Returns [`ErrorKind::InvalidConfig`](crate::ErrorKind::InvalidConfig) if there is no such setting.
    pub fn unset(mut self, name: &str) -> Result<Self> {
        let defaults = TopicConfig::default().every_property();
        let (name, value) =
            defaults.into_iter().find(|(known, _)| *known == name).ok_or_else(|| unknown(name))?;
        self.set(name, &value)?;
        self.named.set.remove(name);
        self.named.specified.insert(name);
        Ok(self)
    }

    /// Like [`TopicConfig::from_properties`], but without validation, because the values may be valid only together
    /// with the other settings of a topic.
    pub(crate) fn from_changes<'a>(properties: impl IntoIterator<Item = (&'a str, &'a str)>) -> Result<Self> {
        let mut config = TopicConfig::default();
        each_once(properties, |name, value| {
            config.set(name, value)?;
            // Record that the program has set this property explicitly.
            config.name_property(name);
            Ok(())
        })?;
        Ok(config)
    }

    /// Returns a copy of these settings in which those that `changes` has set or unset have their new values. An event
    /// store keeps the settings that it needs to be opened.
    pub(crate) fn updated(&self, changes: &TopicConfig) -> Result<TopicConfig> {
        // Validate the lists first: they are copied as text, where a name with a comma would become two names.
        changes.retention.validate_groups()?;
        changes.index.validate()?;
        let mut new = self.clone();
        for (name, value) in changes.every_property() {
            if changes.named.specified.contains(name) {
                new.set(name, &value)?;
                if changes.named.set.contains(name) {
                    new.named.set.insert(name);
                } else {
                    new.named.set.remove(name);
                }
            }
        }
        // Every topic of 0.1 has a limit that its program may never have chosen. It must not prevent this update.
        if new.append_only && !self.append_only && !changes.named.specified.contains(table::RETENTION_MS) {
            new.retention.ms = None;
        }
        let keeps_limit_unasked =
            new.deletes_read_records() && !changes.named.specified.contains(table::RETENTION_BYTES);
        if self.deletes_read_records() && keeps_limit_unasked {
            let why = "the topic is a buffer or a queue, whose retention.bytes=0 would still delete each record once it \
                       is read; name retention.bytes too";
            let value = new.retention.ms.map_or_else(|| "-1".to_owned(), |ms| ms.to_string());
            check(new.retention.ms == self.retention.ms, table::RETENTION_MS, value, why)?;
        }
        if self.is_event_store() && self.partitions == 1 {
            new.keep_event_store_settings()?;
        }
        Ok(new)
    }

    /// Returns the changes that give a topic with the settings `current` exactly these, but not fewer partitions.
    /// Returns `None` if it has them.
    pub(crate) fn changes_from(mut self, current: &TopicConfig) -> Option<TopicConfig> {
        self.named.specified = self.every_property().into_iter().map(|(name, _)| name).collect();
        if self.partitions <= current.partitions {
            self.named.specified.remove(table::PARTITIONS);
        }
        // Some settings have another effect if they are set to their defaults, so that is a change too.
        let stored = |config: &TopicConfig| (config.values(), config.named_defaults());
        let is_same = current.updated(&self).is_ok_and(|new| stored(&new) == stored(current));
        (!is_same).then_some(self)
    }

    /// Keeps an event store usable after an update of its settings, which `self` already contains. Refuses more than
    /// one partition and the removal of the index by key. Restores the index of the header `tag` if the update has
    /// dropped it.
    fn keep_event_store_settings(&mut self) -> Result<()> {
        let why = "the topic is an event store, which could not be opened any more";
        check(self.partitions == 1, table::PARTITIONS, self.partitions, why)?;
        check(self.index.keys, table::INDEX_KEYS, false, why)?;
        // A program lists only its own headers, as for `Events::open_with`, so an update can have dropped `tag` from
        // the indexed headers. `is_event_store` is false then, because it requires that index.
        if !self.is_event_store() {
            self.index.headers.push("tag".to_owned());
            self.index.headers.sort();
            self.index.headers.dedup();
        }
        Ok(())
    }

    /// Returns the settings from which [`TopicConfig::from_settings`] rebuilds this configuration in another process:
    /// those that the program has set or unset, and those that differ from their defaults.
    pub(crate) fn to_settings(&self) -> Result<Vec<Setting>> {
        // The lists are passed as text, where a name with a comma would become two names.
        self.retention.validate_groups()?;
        self.index.validate()?;
        let defaults = TopicConfig::default().every_property();
        let mut properties = self.clone().with_role_shown().every_property();
        properties.retain(|property @ (name, _)| {
            self.named.specified.contains(name) || !defaults.contains(property)
        });
        let setting = |(name, value): (&'static str, String)| Setting {
            name: name.to_owned(),
            value,
            is_specified: self.named.specified.contains(name),
            is_set: self.named.set.contains(name),
        };
        Ok(properties.into_iter().map(setting).collect())
    }

    /// Rebuilds a configuration from the result of [`TopicConfig::to_settings`].
    pub(crate) fn from_settings(settings: &[Setting]) -> Result<TopicConfig> {
        let mut config = TopicConfig::default();
        for Setting { name, value, is_specified, is_set } in settings {
            let name = config.set(name, value)?;
            if *is_specified {
                config.named.specified.insert(name);
            }
            if *is_set {
                config.named.set.insert(name);
            }
        }
        Ok(config)
    }
}
