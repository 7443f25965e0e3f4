//! The consumer groups of a store, by name.

use super::Store;
use crate::base::error::Result;
use crate::base::sync::Arc;
use crate::client::group::Group;

impl Store {
    /// Returns the time between two commits of a group, which is shorter while one of its queues is nearly full.
    #[cfg(feature = "stream")]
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
}

impl Group {
    /// Returns the store to which the group belongs.
    pub fn store(&self) -> Store {
        Store::of(Arc::clone(&self.store))
    }
}
