//! The topics that a consumer reads with all their partitions, including those that are added later.

use std::collections::HashSet;
use std::time::{Duration, Instant};

use super::Consumer;
use super::position::Assigned;
use crate::base::error::{ErrorKind, Result};
use crate::base::sync::Arc;
use crate::topic::TopicInner;

/// How often a poll in a read-only store checks the writer's list of topics, which takes longer than the poll itself.
const TOPIC_CHECK_INTERVAL: Duration = Duration::from_secs(1);

/// The topics of [`Consumer::assign_all`].
#[derive(Debug, Default)]
pub(super) struct WholeTopics {
    /// Each with the number of its partitions that are assigned.
    topics: Vec<(Arc<TopicInner>, u32)>,
    /// When a read-only store next checks for new partitions.
    pub(super) next_check: Option<Instant>,
}

impl WholeTopics {
    pub(super) fn is_empty(&self) -> bool {
        self.topics.is_empty()
    }

    pub(super) fn includes(&self, topic: &TopicInner) -> bool {
        self.topics.iter().any(|(whole, _)| whole.index == topic.index)
    }

    /// Returns `true` if the store knows partitions that are not assigned yet.
    #[inline]
    pub(super) fn have_grown(&self) -> bool {
        self.topics.iter().any(|(topic, assigned)| topic.partitions() > *assigned)
    }
}

impl Consumer {
    /// Reads from all partitions of these topics, each from where [`Consumer::assign`] would start. Partitions that
    /// are added later are included, and are read from their first record, unless `auto.offset.reset` is `none` or a
    /// duration. In a read-only store, `poll` finds them within a second.
    ///
    /// # Errors
    /// Returns an error if a topic does not exist, and changes nothing in that case.
    pub fn assign_all<'t>(&mut self, topics: impl IntoIterator<Item = &'t str>) -> Result<()> {
        let mut whole: Vec<(Arc<TopicInner>, u32)> = Vec::new();
        let mut seen = HashSet::new();
        for name in topics {
            let topic = self.topics.get(name)?;
            if seen.insert(topic.index) {
                whole.push((Arc::clone(&topic), topic.partitions()));
            }
        }
        // Partitions that were added since an earlier call still begin with their first record.
        self.assign_added()?;
        let all_partitions =
            whole.iter().flat_map(|(topic, count)| (0..*count as i32).map(|p| (Arc::clone(topic), p)));
        self.replace_assignment(all_partitions.collect())?;
        let next_check = self.topics.env.is_read_only().then(|| Instant::now() + TOPIC_CHECK_INTERVAL);
        self.whole = WholeTopics { topics: whole, next_check };
        self.topics.changes().add(&self.notify);
        Ok(())
    }

    /// Stops assigning partitions that are added.
    pub(super) fn forget_whole_topics(&mut self) {
        self.disarm();
        if !std::mem::take(&mut self.whole).is_empty() {
            self.topics.changes().remove(&self.notify);
        }
    }

    /// Assigns the partitions that were added. A read-only store reads the writer's topics only once in
    /// `TOPIC_CHECK_INTERVAL`.
    #[inline]
    pub(super) fn follow_topics_if_due(&mut self) -> Result<()> {
        match self.whole.next_check {
            Some(at) if at <= Instant::now() => self.follow_topics(),
            _ => self.assign_added(),
        }
    }

    /// Assigns all partitions that were added up to now, also by another process.
    pub(super) fn follow_topics(&mut self) -> Result<()> {
        // In a read-only store, another process adds the partitions.
        if let Some(next_check) = &mut self.whole.next_check {
            *next_check = Instant::now() + TOPIC_CHECK_INTERVAL;
            // A look-up takes over all changes of the catalog, so one is enough for the topics that it defines. The
            // partitions of a broker's topic are found by their directories.
            let topics = || self.whole.topics.iter().map(|(topic, _)| topic);
            let first_of_ours = topics().find(|topic| topic.is_created_here());
            for topic in first_of_ours.into_iter().chain(topics().filter(|topic| !topic.is_created_here())) {
                // In a read-only store, `get` updates the topic from the writer's files. Only that effect is needed.
                match self.topics.get(topic.name.as_str()) {
                    // If the topic was deleted, reading its partitions reports that.
                    Err(error) if !matches!(error.kind(), ErrorKind::UnknownTopic { .. }) => {
                        return Err(error);
                    }
                    _ => {}
                }
            }
        }
        self.assign_added()
    }

    /// Assigns the partitions that were added to the topics of `assign_all` (the *whole* topics), as far as this store
    /// knows them.
    fn assign_added(&mut self) -> Result<()> {
        if !self.whole.have_grown() {
            return Ok(());
        }
        // End this consumer's registration as a sleeping waiter before its list of partitions changes.
        self.disarm();
        for (topic, assigned_count) in &mut self.whole.topics {
            while *assigned_count < topic.partitions() {
                let partition = *assigned_count as i32;
                topic.waiters(partition)?.add(&self.notify);
                let mut added = Assigned::new(Arc::clone(topic), partition);
                added.was_added = true;
                self.assigned.all_mut().push(added);
                self.has_unstarted = true;
                *assigned_count += 1;
            }
        }
        Ok(())
    }
}
