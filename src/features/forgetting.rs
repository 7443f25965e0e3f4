//! What a store does when its keyring deletes the keys of subjects.

use crate::features::handlers::LettersInFlight;
use crate::wall::Forgets;
use crate::{Error, ErrorKind, Result, Store};

impl Forgets for Store {
    fn store_pending(&self) -> Result<()> {
        let topics = self.topics().into_iter().filter(|topic| topic.settings().get_encrypted());
        let topics = Vec::from_iter(topics);
        for topic in &topics {
            self.wait_for_firing(topic);
            LettersInFlight::wait(self, topic.name(), |partition, offset| {
                let record = topic.raw_partition(partition).and_then(|partition| partition.get(offset));
                Ok(matches!(record, Ok(Some(record)) if record.record().is_erased()))
            })?;
        }
        topics.iter().map(|topic| self.append_held(topic)).fold(Ok(()), Result::and)
    }

    #[cfg_attr(not(any(feature = "events", feature = "stream")), allow(unused_mut, unused_variables))]
    fn remove_forgotten(&self) -> Result<()> {
        let Some(deletions @ 1..) = self.keyring().deletions()? else { return Ok(()) };
        // An error in one place does not keep the others from being cleaned.
        let mut results: Vec<Result<Vec<String>>> = Vec::new();
        #[cfg(feature = "events")]
        for topic in self.topics() {
            if topic.settings().get_encrypted() && topic.settings().is_event_store() {
                let events = super::events::Events::open(self, topic.name());
                results.push(events.and_then(|events| events.remove_forgotten(deletions)));
            }
        }
        #[cfg(feature = "stream")]
        results.push(super::stream::remove_forgotten(self, deletions));
        let is_deleted = |error: &Error| matches!(error.kind(), ErrorKind::TopicDeleted { .. });
        results.retain(|result| !result.as_ref().is_err_and(is_deleted));
        Error::check_no_copies(results.into_iter().collect::<Result<Vec<_>>>()?.concat())
    }
}
