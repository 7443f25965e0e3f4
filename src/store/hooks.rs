//! Answers the calls that lower layers make to the store.

use super::{StoreInner, space};
use crate::config::TopicConfig;
use crate::error::{ErrorKind, Result};
use crate::group::OFFSETS_TOPIC;
use crate::log::env::hooks::{Need, StoreHooks};
use crate::log::{Decided, Decision};
use crate::sync::Arc;
use crate::types::TopicName;

/// The number of partitions of internal topics. Kafka's `offsets.topic.num.partitions` is 50, to distribute
/// the groups over the brokers of a cluster. Here one process coordinates all groups, and each partition is a
/// file that has to be synced. With a single partition, the commits of all groups share their syncs. Any
/// number works, as with Kafka's broker: to use another one, create the topic `__consumer_offsets` before the
/// first commit.
const INTERNAL_PARTITIONS: u32 = 1;

impl StoreHooks for StoreInner {
    fn free_space(&self, need: Need) -> bool {
        if self.env.is_read_only() {
            return false;
        }
        let released = self.archivers.release_segments(&self.env);
        let deleted = self.scheduler.cleaner.free_space(need, &self.scheduler.compactor);
        // An archiver may have taken a new cut meanwhile.
        let freed = self.archivers.release_segments(&self.env) || released || deleted;
        // The journal does not count for the limit of the store, so removing it only helps a full disk.
        freed || need == Need::Now && !self.env.quota.is_tight() && self.free_journal()
    }

    fn apply_retention(&self, topic: &str, partition: i32) {
        self.scheduler.apply_retention(topic, partition);
    }

    fn trim_queue(&self, topic: &str, partition: i32, sync: bool) {
        if sync {
            let queue = self.topics.known(topic).ok().and_then(|topic| topic.opened_log(partition));
            let offsets = self.topics.known(OFFSETS_TOPIC).into_iter().flat_map(|topic| topic.opened_logs());
            for log in offsets.map(|(_, log)| log).chain(queue) {
                // The users of a partition get the error of its sync.
                let _ = log.wait_committed(log.log_end(), None);
            }
        }
        self.scheduler.cleaner.clean_one(topic, partition);
    }

    fn measure_space(&self) {
        space::measure(&self.env, &self.topics);
    }

    fn check_opened_logs(&self) {
        self.groups.check_opened_logs();
    }

    fn create_internal_topic(&self, name: &str) -> Result<()> {
        let created =
            self.create_topic(TopicName::new(name)?, TopicConfig::default().partitions(INTERNAL_PARTITIONS));
        self.topics.notify_change();
        match created {
            Err(error) if !matches!(error.kind(), ErrorKind::TopicExists { .. }) => Err(error),
            _ => Ok(()),
        }
    }

    fn refresh_topic(&self, name: &str) -> Result<()> {
        self.follow_topics(Some(name))
    }

    fn decided(&self) -> Result<Arc<Decided>> {
        self.coordinator.decided()
    }

    fn decided_after(&self, before: &Decided) -> Result<Vec<Decision>> {
        self.coordinator.decided_after(before)
    }
}
