//! Finds the topics of an application.

use crate::{ErrorKind, Result, Store, Topic};

pub(super) fn changelog_name(app: &str, state: &str) -> String {
    format!("{app}-{state}-changelog")
}

/// Returns a topic, or `None` if it does not exist.
pub(super) fn find_topic(store: &Store, name: &str) -> Result<Option<Topic>> {
    match store.topic(name) {
        Err(error) if matches!(error.kind(), ErrorKind::UnknownTopic { .. }) => Ok(None),
        found => found.map(Some),
    }
}

/// The numbers of this many partitions.
pub(super) fn numbers(partitions: u32) -> std::ops::Range<i32> {
    0..i32::try_from(partitions).unwrap_or(i32::MAX)
}

/// Whether anything was ever written to a topic.
pub(super) fn is_used(topic: &Topic) -> Result<bool> {
    for number in numbers(topic.partitions()) {
        if topic.partition(number)?.try_log_end_offset()? > 0 {
            return Ok(true);
        }
    }
    Ok(false)
}
