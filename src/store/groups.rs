//! The consumer groups of a store, by name.

use super::Store;
use crate::base::error::{ErrorKind, Result, each};
use crate::base::sync::Arc;
use crate::client::group::Group;
use crate::client::group::returns::has_group;

impl Store {
    /// Returns the time between two commits of a group, which is shorter while one of its queues is nearly full.
    pub(crate) fn commit_interval(&self, group: &str, interval: std::time::Duration) -> std::time::Duration {
        self.shared().groups.commit_interval(group, crate::base::config::to_ms(interval))
    }

    /// Returns a consumer group by name, whether it exists or not. See [`Group`].
    pub fn group(&self, id: &str) -> Group {
        Group::new(&self.shared().groups, id, self.keep())
    }

    /// Returns the names of all groups that have members or committed offsets, sorted. A group whose members have
    /// left stays until it is deleted or expires. In a store without any commit it ends with the store.
    ///
    /// # Errors
    /// Returns an error if the records about groups cannot be read.
    pub fn group_names(&self) -> Result<Vec<String>> {
        self.shared().check_open()?;
        self.shared().groups.names()
    }

    /// Deletes the return topics with these names, and returns whether there were any.
    pub(super) fn delete_returns(&self, is_chosen: impl Fn(&str) -> bool) -> Result<bool> {
        let mut topics = self.shared().topics.sorted();
        topics.retain(|topic| is_chosen(topic.name.as_str()));
        each(topics.iter().map(|topic| self.delete_topic(topic.name.as_str())))?;
        Ok(!topics.is_empty())
    }
}

impl Group {
    /// Returns the store to which the group belongs.
    pub fn store(&self) -> Store {
        Store::of(Arc::clone(&self.store))
    }

    /// Deletes the group, all its committed offsets, and the dead letters that were sent back and wait for it.
    ///
    /// # Errors
    /// Returns [`ErrorKind::UnknownGroup`] if the group does not exist, and [`ErrorKind::GroupNotEmpty`] if
    /// it has members: close its consumers first.
    pub fn delete(&self) -> Result<()> {
        let deleted = self.delete_offsets();
        if deleted.as_ref().is_err_and(|error| !matches!(error.kind(), ErrorKind::UnknownGroup { .. })) {
            return deleted;
        }
        let had_returns = self.store().delete_returns(|returns| has_group(returns, self.id()))?;
        if had_returns { Ok(()) } else { deleted }
    }
}
