//! The manual's reasons for which a record that was stored may be missing.

use std::collections::BTreeMap;
use std::time::Duration;

use logstead::Offset;

use super::entries::{Certainty, Entry, Fate, Group, Id, Ledger, Place, Policy};

pub(super) const RETENTION: Duration = Duration::from_secs(4);
pub(super) const DELETE_RETENTION: Duration = Duration::from_secs(2);

/// The records and log start offsets of a topic, as read by an audit.
#[derive(Debug, Default)]
pub(super) struct Contents {
    pub(super) log_starts: Vec<Offset>,
    pub(super) committed: BTreeMap<Id, Place>,
    /// The records from the first open transaction on.
    pub(super) unstable: Vec<Id>,
}

impl Contents {
    pub(super) fn has(&self, id: Id) -> bool {
        self.committed.contains_key(&id) || self.unstable.contains(&id)
    }
}

impl Ledger {
    pub(super) fn may_be_removed(&self, id: Id, contents: &Contents, now_ms: i64) -> bool {
        let entry = &self.entries[id];
        let may_have_age = |age: Duration| now_ms - entry.sent_ms >= age.as_millis() as i64;
        let is_before_start = match entry.place {
            Some(place) => Some(&place.offset) < contents.log_starts.get(place.partition as usize),
            None => contents.log_starts.iter().any(|start| *start > 0),
        };
        let is_expired = is_before_start && may_have_age(RETENTION);
        let is_old_tombstone = entry.value_bytes.is_none() && may_have_age(DELETE_RETENTION);
        let is_compacted =
            || is_old_tombstone || (0..self.entries.len()).any(|later| self.may_replace(later, id, contents));
        let by_policy = match self.topic_of(id).policy {
            Policy::Keep => false,
            Policy::Compact => is_compacted(),
            Policy::CompactAndExpire => is_expired || is_compacted(),
            Policy::Expire => is_expired,
            Policy::Hold(groups) => is_expired && groups.iter().all(|group| self.may_be_consumed(id, *group)),
            Policy::Queue(group) => is_before_start && self.may_be_consumed(id, group),
            Policy::Buffer(_) => is_before_start,
        };
        entry.may_be_deleted || by_policy
    }

    fn may_be_consumed(&self, id: Id, group: Group) -> bool {
        let is_copy = |copy: &Entry| copy.copy_of == Some(id) && self.may_be_committed(copy);
        match group {
            Group::Committing => self.entries[id].consumed >= Certainty::Maybe,
            Group::Copying => self.entries.iter().any(is_copy),
        }
    }

    fn may_replace(&self, new_id: Id, old_id: Id, contents: &Contents) -> bool {
        let new = &self.entries[new_id];
        let old = &self.entries[old_id];
        let topic = self.topic_of(old_id);
        let may_share_topic =
            new.topic == old.topic || new.timer.is_some() && self.topic_of(new_id).name == topic.name;
        let may_be_later = match old.place.zip(new.place) {
            Some((old, new)) if old.partition == new.partition => old.is_before(new),
            Some(_) => topic.may_have_grown,
            None => new_id != old_id,
        };
        // A record that a crash has taken replaces nothing.
        let may_have_lasted = contents.has(new_id)
            || new.value_bytes.is_none()
            || new.may_be_deleted
            || topic.policy == Policy::CompactAndExpire
            || self.fate_of(new) == Some(Fate::InDoubt);
        may_share_topic && new.key == old.key && self.may_be_committed(new) && may_be_later && may_have_lasted
    }
}
