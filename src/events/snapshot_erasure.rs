//! Finds and erases the snapshots that can have the data of erased events.
//!
//! These are the snapshots of the erased streams, those of queries, and those whose last event is gone: a power cut can
//! have taken events that they include, and nothing tells any more whose these were. The same holds for snapshots
//! without the header [`FORMAT`], which can have events that an earlier erasure has removed.
//!
//! Invariants:
//! - Events are lost only while their log is closed, or by an erasure. So each snapshot is checked once after the logs
//!   were opened. Later erasures find it by its key, or by the position of its last event.
//! - A [`Survey`] is kept only if the snapshots that were found are erased. Without one, all snapshots are checked.

use std::collections::{HashMap, HashSet};
use std::ops::Range;

use super::Events;
use super::snapshot::{FORMAT, NEXT, VERSION, has_last_event, number};
use crate::sorted::SortedSet;
use crate::sync::Mutex;
use crate::types::TopicRole;
use crate::{CleanupPolicy, ErrorKind, Offset, Partition, Result};

/// With more different ends of keys than this, reading all snapshots replaces the search for each of them.
const SUFFIXES_MAX: usize = 64;

/// How many snapshots a [`Block`] has.
const BLOCK_SNAPSHOTS: usize = 64;

/// The surveys of one event store, by the names of the topics.
#[derive(Debug, Default)]
pub(super) struct Surveys(Mutex<HashMap<String, Survey>>);

/// Describes the snapshots that earlier erasures have checked, so that later ones need not read them all.
#[derive(Debug, Default)]
struct Survey {
    instances: Instances,
    /// The records before this offset were checked.
    next: Offset,
    /// In the key of a snapshot, one of these suffixes follows the name of the stream.
    suffixes: SortedSet<Vec<u8>>,
    blocks: Vec<Block>,
}

/// The instances of the two logs that a [`Survey`] holds for.
#[derive(Debug, Default, PartialEq)]
struct Instances {
    events: u64,
    snapshots: u64,
}

/// Neighbouring snapshots.
#[derive(Debug)]
struct Block {
    offsets: Range<Offset>,
    count: usize,
    /// Their last events are among these.
    positions: Range<Offset>,
}

/// Erases the snapshots of these streams, and the others that must go. `erased` are the ascending positions of the
/// events that are going to be erased.
pub(super) fn erase(events: &Events, streams: &[&str], erased: &[Offset]) -> Result<()> {
    let all = TopicRole::Snapshots.name(events.name());
    let surveys = &events.inner.erasures.surveys.0;
    let streams = &streams.iter().map(|stream| stream.as_bytes()).collect();
    for topic in events.inner.store.topics() {
        let has_snapshots =
            topic.name().strip_prefix(&all).is_some_and(|name| name.is_empty() || name.starts_with('.'));
        if !has_snapshots || topic.config().get_cleanup_policy() != CleanupPolicy::COMPACT {
            continue;
        }
        let snapshots = &topic.partition(0)?;
        commit_written(snapshots)?;
        let instances = Instances {
            events: events.inner.partition.opened()?.instance(),
            snapshots: snapshots.opened()?.instance(),
        };
        let mut search = Search { events, snapshots, streams, erased, found: Vec::new() };
        let known = surveys.lock().remove(topic.name());
        // The index can be off, and a search in it stops at a record whose encryption key is lost.
        let mut survey = known
            .filter(|known| known.instances == instances && known.suffixes.len() <= SUFFIXES_MAX)
            .filter(|known| search.among_checked(known).is_ok())
            .unwrap_or_else(|| Survey { instances, ..Survey::default() });
        search.scan(survey.next..Offset::MAX, &mut survey)?;
        search.found.sort_unstable();
        search.found.dedup();
        snapshots.erase("Events::erase", &search.found)?;
        surveys.lock().insert(topic.name().to_owned(), survey);
    }
    Ok(())
}

/// A search finds only committed records, but the others are in the files too.
pub(super) fn commit_written(partition: &Partition) -> Result<()> {
    if partition.topic().is_read_only() {
        return Ok(());
    }
    partition.wait_committed(partition.try_log_end_offset()?, None).map(drop)
}

/// Returns each way to divide a key into the name of a stream and the rest.
fn divisions(key: &[u8]) -> impl Iterator<Item = (&[u8], &[u8])> {
    (0..=key.len()).map(|at| key.split_at(at)).filter(|(_, rest)| rest.first().is_none_or(|byte| *byte == 0))
}

impl Survey {
    fn add(&mut self, offset: Offset, key: &[u8], last_event: Option<Offset>) {
        for (_, suffix) in divisions(key) {
            if self.suffixes.len() <= SUFFIXES_MAX {
                self.suffixes.insert(suffix.to_owned());
            }
        }
        let Some(last) = last_event else { return };
        match self.blocks.last_mut().filter(|block| block.count < BLOCK_SNAPSHOTS) {
            Some(Block { offsets, count, positions }) => {
                offsets.end = offset + 1;
                *count += 1;
                *positions = positions.start.min(last)..positions.end.max(last + 1);
            }
            None => {
                self.blocks.push(Block { offsets: offset..offset + 1, count: 1, positions: last..last + 1 })
            }
        }
    }
}

enum Verdict {
    Goes,
    /// With the position of its last event, if it is a snapshot that names one.
    Stays(Option<Offset>),
}

/// Collects the offsets of the snapshots that must go from one topic.
struct Search<'s> {
    events: &'s Events,
    snapshots: &'s Partition,
    streams: &'s HashSet<&'s [u8]>,
    erased: &'s [Offset],
    found: Vec<Offset>,
}

impl Search<'_> {
    fn among_checked(&mut self, survey: &Survey) -> Result<()> {
        for stream in self.streams {
            for suffix in survey.suffixes.iter() {
                for record in self.snapshots.of_key(&[stream, &suffix[..]].concat(), ..survey.next)? {
                    self.check(record?.record().offset(), true)?;
                }
            }
        }
        for Block { offsets, positions, .. } in &survey.blocks {
            let first = self.erased.get(self.erased.partition_point(|position| *position < positions.start));
            if first.is_some_and(|first| positions.contains(first)) {
                self.scan(offsets.clone(), &mut Survey::default())?;
            }
        }
        Ok(())
    }

    /// Checks the records at these offsets, and adds those that stay to a survey.
    fn scan(&mut self, offsets: Range<Offset>, survey: &mut Survey) -> Result<()> {
        let from = offsets.start.max(self.snapshots.try_log_start_offset()?);
        for records in self.snapshots.keys_only().scan(from) {
            for record in &records? {
                let offset = record.offset();
                let key = record.key().unwrap_or_default();
                if offset >= offsets.end {
                    return Ok(());
                }
                let is_named =
                    key.first() == Some(&0) || divisions(key).any(|(name, _)| self.streams.contains(name));
                if let Verdict::Stays(last_event) = self.check(offset, is_named)? {
                    survey.add(offset, key, last_event);
                }
                survey.next = offset + 1;
            }
        }
        Ok(())
    }

    fn check(&mut self, offset: Offset, is_named: bool) -> Result<Verdict> {
        let verdict = match self.judge(offset, is_named) {
            Err(error)
                if matches!(error.kind(), ErrorKind::KeyNotFound { .. } | ErrorKind::Forged { .. }) =>
            {
                if is_named {
                    Verdict::Goes
                } else {
                    Verdict::Stays(None)
                }
            }
            verdict => verdict?,
        };
        if matches!(verdict, Verdict::Goes) {
            self.found.push(offset);
        }
        Ok(verdict)
    }

    /// The record at this offset goes if it is a snapshot that must be erased: see the top of this file.
    fn judge(&self, offset: Offset, is_named: bool) -> Result<Verdict> {
        let Some(found) = self.snapshots.get(offset)? else { return Ok(Verdict::Stays(None)) };
        let record = found.record();
        // A topic of the program can have such a name too.
        if is_named && (record.is_erased() || record.headers().get(NEXT).is_some()) {
            return Ok(Verdict::Goes);
        }
        let [Some(_), Some(next @ 0..)] = [VERSION, NEXT].map(|name| number::<Offset>(&record, name)) else {
            return Ok(Verdict::Stays(None));
        };
        let loses_last_event = self.erased.binary_search(&(next - 1)).is_ok();
        if loses_last_event || record.headers().get(FORMAT).is_none() {
            return Ok(Verdict::Goes);
        }
        match has_last_event(self.events, &record, next) {
            // Damage to the events of others must not stop an erasure.
            Err(error) if error.is_corrupt() => Ok(Verdict::Goes),
            has => Ok(if has? { Verdict::Stays(Some(next - 1)) } else { Verdict::Goes }),
        }
    }
}
