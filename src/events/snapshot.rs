//! Snapshots of aggregates, in compacted topics beside the event store.
//!
//! | event store | topic | key |
//! |---|---|---|
//! | not encrypted | `<event store>.snapshots` | the stream, a zero byte, and the name of the snapshots |
//! | encrypted | `<event store>.snapshots.<name>` | the stream, so that its snapshots are forgotten with it |
//!
//! A snapshot has the version, the position and a checksum of the last event that it includes, so that it can be
//! compared with the event store. Snapshots of earlier versions of this crate have no checksum.

use super::Events;
use crate::sync::Arc;
use crate::{Acks, CleanupPolicy, Durability, Offset, Partition, Record, Result, Topic, TopicConfig, header};

const VERSION: &str = "version";
const NEXT: &str = "next";
const SUM: &str = "sum";

#[derive(Clone, Debug)]
pub(super) struct Snapshots {
    events: Events,
    topic: Topic,
    partition: Partition,
    /// The end of each key, behind the name of the stream.
    suffix: Arc<str>,
    every: u64,
}

/// The state of an aggregate, and the place of the last event that it includes.
pub(super) struct Snapshot {
    pub(super) version: u64,
    /// The position after that event.
    pub(super) next: Offset,
    pub(super) state: Vec<u8>,
}

impl Snapshots {
    pub(super) fn open(events: &Events, name: &str, every: u64) -> Result<Snapshots> {
        // A lost snapshot is no loss, so nothing waits for a sync.
        let config =
            TopicConfig::default().cleanup_policy(CleanupPolicy::COMPACT).durability(Durability::PageCache);
        let config = config.index_keys(true).encrypted_if(events.is_encrypted());
        let (topic, suffix) = match events.is_encrypted() {
            true => (format!("{}.snapshots.{name}", events.name()), String::new()),
            false => (format!("{}.snapshots", events.name()), format!("\0{name}")),
        };
        let topic = events.inner.store.open_topic(&topic, config)?;
        let partition = topic.partition(0)?;
        Ok(Snapshots { events: events.clone(), topic, partition, suffix: suffix.into(), every: every.max(1) })
    }

    pub(super) fn every(&self) -> u64 {
        self.every
    }

    fn key(&self, stream: &str) -> String {
        format!("{stream}{}", self.suffix)
    }

    /// Returns the last snapshot of a stream. If there is none that can be read, or if its last event was lost, the
    /// events are read instead.
    pub(super) fn last(&self, stream: &str) -> Option<Snapshot> {
        let found = self.partition.last_of(&self.key(stream)).ok()??;
        let record = found.record();
        let number =
            |name: &str| std::str::from_utf8(record.headers().get(name)?).ok()?.parse::<Offset>().ok();
        let version = u64::try_from(number(VERSION)?).ok().filter(|version| *version > 0)?;
        let next = number(NEXT).filter(|next| *next > 0)?;
        if record.headers().get(SUM).is_some()
            && number(SUM)? != i64::from(self.events.sum_before(next).ok()??)
        {
            return None;
        }
        Some(Snapshot { version, next, state: record.value()?.to_vec() })
    }

    /// Stores a snapshot. Errors are ignored, because the events are stored already.
    pub(super) fn save(&self, stream: &str, saved: &Snapshot) {
        let (key, version, next) = (self.key(stream), saved.version.to_string(), saved.next.to_string());
        let Ok(Some(sum)) = self.events.sum_before(saved.next) else { return };
        let sum = sum.to_string();
        let headers = [header(VERSION, &version), header(NEXT, &next), header(SUM, &sum)];
        let record = Record::to(&self.topic).key(&key).value(&saved.state).headers(&headers);
        let _ = self.events.append_derived(&self.partition, [record].into_iter(), None, Acks::Leader);
    }
}

/// Erases all snapshots of these streams.
pub(super) fn erase(events: &Events, streams: &[&str]) -> Result<()> {
    let all = format!("{}.snapshots", events.name());
    let is_erased = |key: &[u8]| {
        let mut behind = streams.iter().filter_map(|stream| key.strip_prefix(stream.as_bytes()));
        behind.any(|behind| behind.first().is_none_or(|byte| *byte == 0))
    };
    for topic in events.inner.store.topics() {
        let has_snapshots =
            topic.name().strip_prefix(&all).is_some_and(|name| name.is_empty() || name.starts_with('.'));
        if !has_snapshots || topic.config().get_cleanup_policy() != CleanupPolicy::COMPACT {
            continue;
        }
        let mut partition = topic.partition(0)?;
        partition.without_values = true;
        let mut offsets: Vec<Offset> = Vec::new();
        for records in partition.scan(partition.try_log_start_offset()?) {
            let records = records?;
            // A topic of the program can have such a name too.
            let snapshots =
                records.iter().filter(|record| record.is_erased() || record.headers().get(NEXT).is_some());
            let erased = snapshots.filter(|record| record.key().is_some_and(is_erased));
            offsets.extend(erased.map(|record| record.offset()));
        }
        partition.log()?.compactor().erase("Events::erase", &offsets)?;
    }
    Ok(())
}
