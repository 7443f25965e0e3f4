//! The consumer groups of a store: handles by name, and the topic that stores their offsets.

use super::{Shared, Store};
use crate::config::TopicConfig;
use crate::error::{ErrorKind, Result};
use crate::group::{Group, OFFSETS_TOPIC};
use crate::sync::Arc;
use crate::types::TopicName;

/// The number of partitions of the offsets topic. Kafka's `offsets.topic.num.partitions` is 50, to distribute
/// the groups over the brokers of a cluster. Here one process coordinates all groups, and each partition is a
/// file that has to be synced. With a single partition, the commits of all groups share their syncs. Any
/// number works, as with Kafka's broker: to use another one, create the topic `__consumer_offsets` before the
/// first commit.
const OFFSETS_PARTITIONS: u32 = 1;

impl Store {
    /// Returns a consumer group by name, whether it exists or not. See [`Group`].
    pub fn group(&self, id: &str) -> Group {
        Group::new(&self.shared().groups, id, self.keep())
    }

    /// Returns the names of all groups that have members or committed offsets, sorted.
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

/// Sets the functions that create the offsets topic when it is needed, and that compare committed offsets
/// with the ends of newly opened logs.
pub(super) fn begin(shared: &Arc<Shared>) {
    let store = Arc::downgrade(shared);
    let groups = Arc::downgrade(&shared.groups);
    shared.context.upkeep.opened.settle_by(move || {
        if let Some(groups) = groups.upgrade() {
            groups.settle_opened();
        }
    });
    shared.groups.make_topic_by(move || {
        let store = store.upgrade().ok_or(ErrorKind::Closed)?;
        let config = TopicConfig::default().partitions(OFFSETS_PARTITIONS);
        store.create_topic(TopicName::new(OFFSETS_TOPIC)?, config).map(drop)
    });
}
