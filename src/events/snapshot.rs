//! Snapshots of aggregates, in compacted topics beside the event store.
//!
//! | event store | topic | key |
//! |---|---|---|
//! | not encrypted | `<event store>.snapshots` | the stream, a zero byte, and the name of the snapshots |
//! | encrypted | `<event store>.snapshots.<name>` | the stream, so that its snapshots are forgotten with it |
//!
//! The snapshot of a query has a zero byte and the text of the query in place of a stream. It can include the events of
//! any stream, so each erasure removes it, and an encrypted event store has none.
//!
//! A snapshot has its version, and the position and a checksum of the last event that it can include, so that it can be
//! compared with the event store. Snapshots of earlier versions of this crate have no checksum.

use super::derived::LOST_KEYS;
use super::{Events, Query};
use crate::sync::Arc;
use crate::{
    Acks, CleanupPolicy, Durability, ErrorKind, Offset, Partition, Record, RecordRef, Result, Topic,
    TopicConfig, header,
};

const VERSION: &str = "version";
const NEXT: &str = "next";
const SUM: &str = "sum";

/// The last snapshot of each stream, or of any other key, for programs that build their state without
/// [`Aggregates`](super::Aggregates). Created by [`Events::snapshots`].
///
/// Snapshots are disposable: nothing waits for a sync, and a power cut can take the last ones. [`Events::erase`] erases
/// those whose key is the name of the stream.
///
/// ```
/// use logstead::events::{Event, Events};
///
/// let events = Events::open(&logstead::Store::in_memory()?, "bank")?;
/// events.append("account-1", 0, [Event::new("deposited", "50"), Event::new("deposited", "20")])?;
/// let balances = events.snapshots("balances")?;
/// assert!(balances.save("account-1", 2, b"70")?);
/// assert!(!balances.save("account-1", 1, b"50")?); // a slower thread
/// let last = balances.load("account-1").unwrap();
/// assert_eq!((last.version, last.state), (2, b"70".to_vec()));
/// # Ok::<(), logstead::Error>(())
/// ```
#[derive(Clone, Debug)]
pub struct Snapshots {
    events: Events,
    topic: Topic,
    partition: Partition,
    /// The end of each key, behind the name of the stream.
    suffix: Arc<str>,
}

/// A stored state, returned by [`Snapshots::load`].
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Snapshot {
    /// The version with which it was saved.
    pub version: u64,
    /// The position after the last event that it can include.
    pub(super) next: Offset,
    /// The bytes that were saved.
    pub state: Vec<u8>,
}

impl Events {
    /// Opens the snapshots with this name. See [`Aggregates::snapshots`](super::Aggregates::snapshots) for their topic.
    ///
    /// # Errors
    /// Returns the errors of [`Store::open_topic`](crate::Store::open_topic).
    pub fn snapshots(&self, name: &str) -> Result<Snapshots> {
        Snapshots::open(self, name)
    }
}

impl Snapshots {
    fn open(events: &Events, name: &str) -> Result<Snapshots> {
        // A lost snapshot is no loss, so nothing waits for a sync.
        let config =
            TopicConfig::default().cleanup_policy(CleanupPolicy::COMPACT).durability(Durability::PageCache);
        let (topic, suffix) = match events.is_encrypted() {
            true => (format!("{}.snapshots.{name}", events.name()), String::new()),
            false => (format!("{}.snapshots", events.name()), format!("\0{name}")),
        };
        let topic = events.open_derived(&topic, config.index_keys(true))?;
        let partition = topic.partition(0)?;
        Ok(Snapshots { events: events.clone(), topic, partition, suffix: suffix.into() })
    }

    fn key(&self, stream: &str) -> String {
        format!("{stream}{}", self.suffix)
    }

    /// Returns the last snapshot of a key. Returns `None` if there is none that can be read, or if the event store has
    /// lost events that it had when the snapshot was saved. Read the events instead then.
    pub fn load(&self, key: &str) -> Option<Snapshot> {
        self.decode(&self.partition.last_of(&self.key(key)).ok()??.record(), &|_, _| true)
    }

    /// Returns the last snapshot of a key whose version and `next` fit. Earlier ones exist until a compaction.
    pub(super) fn load_earlier(&self, key: &str, fits: impl Fn(u64, Offset) -> bool) -> Option<Snapshot> {
        let all = self.partition.of_key(&self.key(key), ..).ok()?;
        all.rev().map_while(Result::ok).find_map(|found| self.decode(&found.record(), &fits))
    }

    /// Returns the key for the snapshots of a query, if it can have some.
    pub(super) fn key_of(&self, query: &Query) -> Option<String> {
        (!self.events.is_encrypted()).then(|| format!("\0{}", query.stable_text()))
    }

    fn decode(&self, record: &RecordRef<'_>, fits: &dyn Fn(u64, Offset) -> bool) -> Option<Snapshot> {
        let number =
            |name: &str| std::str::from_utf8(record.headers().get(name)?).ok()?.parse::<Offset>().ok();
        let version = std::str::from_utf8(record.headers().get(VERSION)?).ok()?.parse().ok()?;
        let next = number(NEXT).filter(|next| *next >= 0 && fits(version, *next))?;
        if record.headers().get(SUM).is_some() && number(SUM)? != i64::from(self.sum_before(next).ok()??) {
            return None;
        }
        let state = record.value()?.to_vec();
        self.events.has_same_keys(record).ok()?.then_some(Snapshot { version, next, state })
    }

    /// Stores the state of a key, which follows from events that are committed. Returns `false` and stores nothing if
    /// [`Snapshots::load`] returns a snapshot with this version or a later one.
    ///
    /// # Errors
    /// Returns the errors of [`Partition::append`].
    pub fn save(&self, key: &str, version: u64, state: &[u8]) -> Result<bool> {
        let last = self.events.last_position()?;
        let snapshot = Snapshot { version, next: last.map_or(0, |last| last + 1), state: state.to_vec() };
        loop {
            let end = self.partition.try_log_end_offset()?;
            if self.load(key).is_some_and(|stored| stored.version >= version) {
                return Ok(false);
            }
            match self.write(key, &snapshot, Some(end)) {
                Err(error) if matches!(error.kind(), ErrorKind::OffsetMismatch { .. }) => {}
                written => return written,
            }
        }
    }

    /// Stores a snapshot. Returns `false` if its last event was erased or forgotten meanwhile.
    pub(super) fn write(&self, key: &str, saved: &Snapshot, expected_end: Option<Offset>) -> Result<bool> {
        let (key, version, next) = (self.key(key), saved.version.to_string(), saved.next.to_string());
        let Some(sum) = self.sum_before(saved.next)? else { return Ok(false) };
        let (sum, lost) = (sum.to_string(), self.events.lost_keys()?);
        let mut headers = vec![header(VERSION, &version), header(NEXT, &next), header(SUM, &sum)];
        headers.extend(lost.as_ref().map(|lost| header(LOST_KEYS, lost)));
        let record = Record::to(&self.topic).key(&key).value(&saved.state).headers(&headers);
        let is_current = || Ok(self.sum_before(saved.next)?.is_some());
        let (records, to) = ([record].into_iter(), &self.partition);
        Ok(self.events.append_derived(to, records, expected_end, Acks::Leader, &is_current)?.is_some())
    }

    fn sum_before(&self, next: Offset) -> Result<Option<u32>> {
        if next == 0 { Ok(Some(0)) } else { self.events.sum_before(next) }
    }
}

/// Erases all snapshots of these streams, and those of queries.
pub(super) fn erase(events: &Events, streams: &[&str]) -> Result<()> {
    let all = format!("{}.snapshots", events.name());
    let is_erased = |key: &[u8]| {
        let mut behind = streams.iter().filter_map(|stream| key.strip_prefix(stream.as_bytes()));
        key.first() == Some(&0) || behind.any(|behind| behind.first().is_none_or(|byte| *byte == 0))
    };
    for topic in events.inner.store.topics() {
        let has_snapshots =
            topic.name().strip_prefix(&all).is_some_and(|name| name.is_empty() || name.starts_with('.'));
        if !has_snapshots || topic.config().get_cleanup_policy() != CleanupPolicy::COMPACT {
            continue;
        }
        let partition = topic.partition(0)?;
        let mut offsets: Vec<Offset> = Vec::new();
        for records in partition.keys_only().scan(partition.try_log_start_offset()?) {
            for record in records?.iter().filter(|record| record.key().is_some_and(is_erased)) {
                // A topic of the program can have such a name too.
                offsets.extend(is_snapshot(&partition, record.offset())?.then_some(record.offset()));
            }
        }
        partition.erase("Events::erase", &offsets)?;
    }
    Ok(())
}

/// Returns `true` if the record at this offset is a snapshot, or cannot be decrypted.
fn is_snapshot(partition: &Partition, offset: Offset) -> Result<bool> {
    let fits = |record: RecordRef<'_>| record.is_erased() || record.headers().get(NEXT).is_some();
    match partition.get(offset) {
        Err(error) if matches!(error.kind(), ErrorKind::KeyNotFound { .. } | ErrorKind::Forged { .. }) => {
            Ok(true)
        }
        found => Ok(found?.is_some_and(|found| fits(found.record()))),
    }
}
