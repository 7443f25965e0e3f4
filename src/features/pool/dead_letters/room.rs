//! Limits how much one call of `send_back` stores in a buffer, which would drop unread records if it got more.

use std::collections::HashMap;

use crate::{Error, ErrorKind, Result, Store, Topic};

/// The bytes that a record needs besides its key, value and headers, if it is alone in its batch.
const RECORD_OVERHEAD: u64 = 100;

/// The bytes that a call may still send to each partition of a buffer. After the first record that does not fit, a
/// partition has the error for all later ones, which keeps their order.
#[derive(Default)]
pub(super) struct BufferRoom(HashMap<(String, i32), Result<u64>>);

impl BufferRoom {
    /// Subtracts a record's size from the bytes that the partition can still take. Fails if the record does not fit.
    pub(super) fn take(&mut self, store: &Store, topic: &Topic, partition: i32, bytes: usize) -> Result<()> {
        let Some(safe_bytes) = safe_bytes(topic) else { return Ok(()) };
        let bytes = bytes as u64 + RECORD_OVERHEAD;
        let budget = self.0.entry((topic.name().to_owned(), partition)).or_insert_with(|| {
            // The other half is for the records that the program sends meanwhile.
            let share = safe_bytes / 2;
            match unread_bytes(store, topic, partition)? {
                // Otherwise a record that is larger than the share could never be sent.
                0 => Ok(share.max(bytes)),
                unread => Ok(share.saturating_sub(unread)),
            }
        });
        let free_bytes = budget.clone()?;
        if bytes > free_bytes {
            let error = no_room(topic, partition);
            *budget = Err(error.clone());
            return Err(error);
        }
        *budget = Ok(free_bytes - bytes);
        Ok(())
    }
}

/// Returns how many unread bytes a partition keeps for its groups, or `None` if it drops none because of their size.
fn safe_bytes(topic: &Topic) -> Option<u64> {
    let config = topic.settings();
    let has_retention = config.get_retention().is_some() || config.get_retention_bytes().is_some();
    if !config.get_cleanup_policy().delete || !has_retention || config.get_hold_for().is_empty() {
        return None;
    }
    Some(config.get_hold_max_bytes()?.max(config.get_retention_bytes().unwrap_or(0)))
}

/// Returns how many bytes the slowest group of the hold has not read.
fn unread_bytes(store: &Store, topic: &Topic, partition: i32) -> Result<u64> {
    let mut most = 0;
    for group in topic.settings().get_hold_for() {
        most = most.max(store.group(group).groups.unread_bytes(group, topic.name(), partition)?);
    }
    Ok(most)
}

fn no_room(topic: &Topic, partition: i32) -> Error {
    let path = topic.store_dir().join(format!("{}-{partition}", topic.name()));
    let groups = topic.settings().get_hold_for().join(" and the group ");
    let advice = format!(
        "it is a buffer, and more dead letters could make it drop unread records; send them back when the group \
         {groups} has committed more records"
    );
    Error::with_advice(ErrorKind::Full { path }, advice)
}
