//! Deletes the views and snapshots that would be wrong after records are given up.
//!
//! A view with a hole would lack rows, and would never compute them again. The views and snapshots of events with a
//! hole would keep what no longer exists. A loss at the end of a topic needs nothing, because their positions show it.
//!
//! Invariant: such a topic is marked as deleted in the catalog before the records are given up. The next open removes
//! its files, and the program builds it again.

use super::{Loss, RepairReport};
use crate::base::config::{CleanupPolicy, TopicConfig};
use crate::base::error::Result;
use crate::base::types::{Durability, Offset, TopicRole};
use crate::store::ClosedStore;
use crate::topic::catalog::{Catalog, TopicState};

/// Returns whether `topic` has the name and the settings of a view of the event store `events`. Its name alone could be
/// that of any topic.
fn is_view_of(events: &str, topic: &str, config: &TopicConfig) -> bool {
    topic.starts_with(&TopicRole::View.name(events))
        && config.has_role(topic, TopicRole::View)
        && is_keyed_state(config)
        && config.get_delete_retention().is_zero()
}

fn are_snapshots_of(events: &str, topic: &str, config: &TopicConfig) -> bool {
    let rest = topic.strip_prefix(&TopicRole::Snapshots.name(events));
    let has_name = rest.is_some_and(|rest| rest.is_empty() || rest.starts_with('.'));
    has_name
        && config.has_role(topic, TopicRole::Snapshots)
        && is_keyed_state(config)
        && config.durability == Durability::PageCache
}

fn is_keyed_state(config: &TopicConfig) -> bool {
    config.get_cleanup_policy() == CleanupPolicy::COMPACT && config.get_index_keys()
}

/// Returns the topics that have to be deleted if `topic` gets a hole.
pub(super) fn topics_to_delete(catalog: &Catalog, topic: &str) -> Vec<String> {
    let ready = || catalog.topics.iter().filter(|(_, entry)| entry.state == TopicState::Ready);
    let event_stores =
        Vec::from_iter(ready().filter(|(_, entry)| entry.config.append_only).map(|(name, _)| name));
    let would_be_wrong = |name: &str, config: &TopicConfig| {
        event_stores.iter().map(|events| events.as_str()).any(|events| {
            let is_view = is_view_of(events, name, config);
            if events == topic {
                is_view || are_snapshots_of(events, name, config)
            } else {
                is_view && name == topic
            }
        })
    };
    let wrong = ready().filter(|(name, entry)| would_be_wrong(name.as_str(), &entry.config));
    wrong.map(|(name, _)| name.as_str().to_owned()).collect()
}

pub(super) fn is_hole(loss: &Loss) -> bool {
    loss.offsets.end != Offset::MAX
}

/// Marks these topics as deleted, and lists them in the report.
pub(super) fn delete(
    store: &ClosedStore,
    topics: &[&String],
    writes: bool,
    report: &mut RepairReport,
) -> Result<()> {
    for topic in topics {
        let how = "it is deleted, because it depends on lost records; the program builds it again";
        report.note(store.root.join(format!("{topic}-0")), 0, how);
    }
    if !writes || topics.is_empty() {
        return Ok(());
    }
    let storage = store.storage.as_ref();
    let mut catalog = Catalog::read(storage, &store.root)?;
    for (name, entry) in &mut catalog.topics {
        if topics.iter().any(|topic| *topic == name.as_str()) {
            entry.state = TopicState::Deleting;
        }
    }
    catalog.write(storage)
}
