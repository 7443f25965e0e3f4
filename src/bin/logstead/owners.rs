//! Finds the application, the event store or the other topic to which a topic belongs.

use std::collections::BTreeSet;

use logstead::inspect::{TopicRole, is_of_program};
use logstead::{IsolationLevel, Store, Topic};
use serde_json::Value;

use crate::settings::Settings;

const OF_THE_STORE: [TopicRole; 4] =
    [TopicRole::Offsets, TopicRole::Transactions, TopicRole::DoneRecords, TopicRole::PassphraseKey];

#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) enum Owner {
    /// The topic has the records of a program.
    User,
    /// The topic stores a position of this tool for the topic with this name.
    Topic(String),
    /// It has the events, a view, snapshots or deadlines of this event store.
    EventStore(String),
    Application(String),
    /// It has offsets or returned letters of groups, transactions, or the key of the store.
    Store,
}

pub(crate) struct Owners {
    topics: BTreeSet<String>,
    of_program: BTreeSet<String>,
    event_stores: Vec<String>,
    applications: Vec<String>,
}

impl Owners {
    /// Collects the names of all that can own a topic: the topics themselves, the event stores and the stream
    /// applications.
    pub(crate) fn of(topics: &[Topic]) -> Owners {
        let name = |topic: &Topic| topic.name().to_owned();
        let event_stores = topics.iter().filter(|topic| Settings::of(&topic.config()).is_event_store());
        let (of_program, others): (Vec<_>, Vec<_>) =
            topics.iter().partition(|topic| is_of_program(&topic.config()));
        // Each application has a progress topic, whose name is that of the application (the stem) with a suffix.
        let applications = others.iter().filter_map(|topic| TopicRole::StreamProgress.stem(topic.name()));
        Owners {
            topics: topics.iter().map(name).collect(),
            of_program: of_program.into_iter().map(name).collect(),
            event_stores: event_stores.map(name).collect(),
            applications: applications.map(str::to_owned).collect(),
        }
    }

    /// Returns the owner of a topic. If its name fits several, the store comes first, then an event store, an
    /// application, and another topic.
    pub(crate) fn owner(&self, topic: &str) -> Owner {
        if OF_THE_STORE.iter().any(|role| role.fits(topic)) || TopicRole::Returns.fits_for(topic, "") {
            return Owner::Store;
        }
        if self.of_program.contains(topic) {
            return Owner::User;
        }
        if self.event_stores.iter().any(|name| name == topic) {
            return Owner::EventStore(topic.to_owned());
        }
        if let Some(name) = longest_owner(topic, &self.event_stores, &TopicRole::OF_EVENT_STORES) {
            return Owner::EventStore(name);
        }
        if let Some(name) = longest_owner(topic, &self.applications, &TopicRole::OF_APPLICATIONS) {
            return Owner::Application(name);
        }
        // The topic for which this one stores positions, if its name has such a suffix.
        let served = [TopicRole::Position, TopicRole::SentBack].iter().find_map(|role| role.stem(topic));
        match served {
            Some(name) if self.topics.contains(name) && self.owner(name) == Owner::User => {
                Owner::Topic(name.to_owned())
            }
            _ => Owner::User,
        }
    }
}

/// Returns the longest of `names` for which `topic` has one of `roles`. Of `shop` and `shop-eu`, the longer one owns
/// `shop-eu-totals-changelog`.
fn longest_owner(topic: &str, names: &[String], roles: &[TopicRole]) -> Option<String> {
    let owners = names.iter().filter(|name| roles.iter().any(|role| role.fits_for(topic, name)));
    owners.max_by_key(|name| name.len()).cloned()
}

/// If `topic` is the changelog of a table, returns the description of how its rows are computed. Both the application's
/// and the table's name can contain dashes, so each split of the name is tried.
pub(crate) fn meaning_of_changelog(store: &Store, topic: &str) -> Option<String> {
    let name = TopicRole::Changelog.stem(topic)?;
    name.rmatch_indices('-').find_map(|(at, _)| {
        let description = description(store, &name[..at])?;
        let state = description["states"].as_array()?.iter().find(|state| state["name"] == name[at + 1..])?;
        state["meaning"].as_str().map(str::to_owned)
    })
}

/// Returns the last committed description that a stream application has stored in its progress topic.
fn description(store: &Store, application: &str) -> Option<Value> {
    let partition = store.topic(&TopicRole::StreamProgress.name(application)).ok()?.partition(0).ok()?;
    let partition = partition.isolation_level(IsolationLevel::ReadCommitted);
    let mut last = None;
    for records in partition.scan(partition.try_log_start_offset().ok()?) {
        for record in records.ok()?.iter().filter(|record| record.key() == Some(b"description")) {
            last = serde_json::from_slice(record.value().unwrap_or_default()).ok();
        }
    }
    last
}
