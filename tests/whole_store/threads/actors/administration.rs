//! Changes topics while the other actors use them.

use std::sync::Arc;

use logstead::{CleanupPolicy, Durability, ErrorKind, Result, TopicConfig};

use super::{Actor, DEFAULT};
use crate::threads::life::Life;
use crate::threads::plan::{INPUT, SCRATCH};

pub(super) const GROWTH: Actor = Actor { name: "growth", percent: 30, work: add_partition, ..DEFAULT };
pub(super) const CLEANUP: Actor = Actor { name: "cleanup", work: clean_up, ..DEFAULT };
pub(super) const DELETION: Actor =
    Actor { name: "deletion", percent: 30, topics: &[SCRATCH], work: delete_and_create, ..DEFAULT };

const MOST_PARTITIONS: u32 = 6;

fn add_partition(life: &Arc<Life>) -> Result<()> {
    while life.keeps_handles(20) {}
    let partitions = life.store.topic(INPUT)?.partitions() + 1;
    if partitions <= MOST_PARTITIONS {
        life.tell(format!("the input grows to {partitions} partitions"));
        life.store.update_topic(INPUT, TopicConfig::default().partitions(partitions))?;
    }
    Ok(())
}

fn clean_up(life: &Arc<Life>) -> Result<()> {
    life.pause(20);
    let mut compacted = life.store.topics();
    compacted.retain(|topic| topic.config().get_cleanup_policy() == CleanupPolicy::COMPACT);
    if !compacted.is_empty() {
        let topic = life.pick(&compacted);
        if let Err(error) = life.store.compact_now(topic.name()) {
            // The open of a view replaces its topic if it has applied events that were lost.
            let may_be_rebuilt =
                topic.name().contains(".view.") && life.plan.durability == Durability::PageCache;
            let is_gone =
                matches!(error.kind(), ErrorKind::TopicDeleted { .. } | ErrorKind::UnknownTopic { .. });
            if !(may_be_rebuilt && is_gone) {
                return Err(error);
            }
        }
    }
    life.store.run_retention_now()?;
    Ok(())
}

fn delete_and_create(life: &Arc<Life>) -> Result<()> {
    while life.keeps_handles(15) {}
    life.tell(format!("{SCRATCH} is deleted"));
    life.attempt(life.store.delete_topic(SCRATCH));
    life.pause(3);
    life.store.open_topic(SCRATCH, life.plan.topic(TopicConfig::keep_all()))?;
    Ok(())
}
