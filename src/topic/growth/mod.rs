//! Records when a topic has got more partitions. This tells where the records of a key can be, and in which order.
//!
//! The id of a topic says how many partitions it had first, and `file` has each growth since. Where these numbers do
//! not follow each other, a broker or an earlier version has added partitions, or the file was lost. Then the topic may
//! have had any number in between, at any offset.
//!
//! Invariants:
//! - A growth is durable in the file before the catalog has the new partitions. So one to more partitions than the
//!   topic has did not happen.
//! - The records below the recorded ends are durable, so no later record gets their offsets.
//! - The records that producers have placed by the old number are below these ends (`pause`).

pub(crate) mod file;
mod newer;
pub(crate) mod pause;
mod promise;
mod replaced;

use super::TopicInner;
use super::catalog::TopicId;
use super::partitioner::{murmur2, partition_of_hash};
use crate::error::Result;
use crate::log::origin::is_of_ours;
use crate::log::{Log, LogEnv, RecordRef};
use crate::sorted::{SortedMap, sort};
use crate::storage::read_small;
use crate::sync::Arc;
use crate::types::{Offset, TopicName};
use file::{Growth, GrowthFile, Placement};
use promise::Promise;

/// Each open topic keeps this state about its growth.
pub(super) struct GrowthState {
    promise: Arc<Promise>,
    pauses: pause::Pauses,
    replacing: replaced::Replacing,
}

impl GrowthState {
    pub(super) fn new(
        env: &Arc<LogEnv>,
        name: &TopicName,
        id: Option<TopicId>,
        partitions: u32,
    ) -> GrowthState {
        let dir = env.root.join(format!("{name}-0"));
        let promise = Arc::new(Promise::new(env, dir, !has_never_grown(id, partitions)));
        GrowthState { promise, pauses: pause::Pauses::default(), replacing: replaced::Replacing::default() }
    }
}

/// Whether that is certain without a look at the growth file.
fn has_never_grown(id: Option<TopicId>, partitions: u32) -> bool {
    partitions == 1 || id.is_some_and(|id| id.first_partitions() == partitions)
}

#[derive(Debug)]
pub(crate) struct History {
    /// The oldest first. There is at least one.
    pub(crate) periods: Vec<Period>,
    /// The named producers that keep using an earlier number of partitions, by their ids.
    pub(crate) producers: SortedMap<i64, u32>,
    /// It is certain that the topic has had fewer partitions.
    pub(crate) has_grown: bool,
    /// It is recorded that the default partitioner has placed every record with a key since the first growth.
    is_hashed: bool,
}

/// The place of a record among those of its key.
#[derive(Clone, Copy, Debug)]
struct KeyPlace {
    order: Order,
    /// The key belongs to another partition now.
    has_moved: bool,
    /// Another partition can have an older record of the key.
    has_others: bool,
}

/// Of two records of a key in different partitions, the one with the greater value is newer.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
struct Order {
    period: usize,
    /// The rank, in a period in which it decides before the timestamp.
    group: u32,
    timestamp_ms: i64,
    /// The last number of partitions that has certainly put the key into the record's partition, or 0.
    rank: u32,
    partition: i32,
}

/// The time between two growths whose offsets are known.
#[derive(Debug, Default)]
pub(crate) struct Period {
    /// The numbers of partitions that the topic may have had, ascending, each with whether that is certain.
    counts: Vec<(u32, bool)>,
    /// Where each partition ended. The last period has no ends.
    pub(crate) ends: Option<Vec<Offset>>,
}

impl Period {
    /// The number of partitions at its end.
    pub(crate) fn partitions(&self) -> u32 {
        self.counts.last().map_or(1, |(count, _)| *count)
    }

    /// Whether the topic may have grown during it.
    pub(crate) fn may_have_grown(&self) -> bool {
        self.counts.len() > 1
    }

    /// The offset after its records in a partition.
    pub(crate) fn end(&self, partition: i32) -> Offset {
        self.ends.as_ref().map_or(Offset::MAX, |ends| ends.get(partition as usize).copied().unwrap_or(0))
    }

    /// Returns the greatest number of partitions in this period with which a key of this hash belongs in `partition`.
    pub(crate) fn count_for(&self, hash: u32, partition: i32) -> Option<u32> {
        self.counts
            .iter()
            .rev()
            .map(|(count, _)| *count)
            .find(|count| partition_of_hash(hash, *count) == partition)
    }
}

/// The offsets of a partition that can have records of a key.
pub(super) type KeyRange = (i32, std::ops::Range<Offset>);

impl History {
    pub(super) fn may_have_grown(&self) -> bool {
        self.periods.len() > 1 || self.periods.iter().any(Period::may_have_grown)
    }

    fn partitions(&self) -> u32 {
        self.periods.last().map_or(1, Period::partitions)
    }

    /// Whether the numbers of partitions tell the order of a key's records within a period, and not their timestamps.
    fn is_ordered(&self, period: &Period) -> bool {
        period.may_have_grown() && self.producers.is_empty()
    }

    /// Returns where a record is in the order of [`History::ranges_of`], or `None` if it is in none of these ranges.
    fn place_of(&self, key: &[u8], record: RecordRef<'_>) -> Option<KeyPlace> {
        let hash = murmur2(key);
        let partition = record.partition();
        let period = self.periods.iter().position(|period| record.offset() < period.end(partition))?;
        let mut rank = None;
        let mut has_others = false;
        for (count, is_certain) in self.periods[..=period].iter().flat_map(|period| &period.counts) {
            if partition_of_hash(hash, *count) != partition {
                has_others = true;
            } else if *is_certain {
                rank = Some(*count);
            } else {
                rank = rank.or(Some(0));
            }
        }
        let rank = rank?;
        let group = if self.is_ordered(&self.periods[period]) { rank } else { 0 };
        let order = Order { period, group, timestamp_ms: record.timestamp_ms(), rank, partition };
        Some(KeyPlace {
            order,
            has_moved: partition_of_hash(hash, self.partitions()) != partition,
            has_others,
        })
    }

    /// Returns the other partitions that had the key of a record before it was written, each with the end that it had
    /// then. There are none if the key has not chosen the record's partition.
    pub(crate) fn earlier_ends(&self, record: RecordRef<'_>) -> impl Iterator<Item = (i32, Offset)> {
        let hash = record.key().map_or(0, murmur2);
        let partition = record.partition();
        let own = self.periods.iter().position(|period| record.offset() < period.end(partition));
        let own = own
            .filter(|own| record.key().is_some() && self.periods[*own].count_for(hash, partition).is_some());
        self.periods[..own.unwrap_or(0)].iter().flat_map(move |period| {
            let earlier = period.counts.iter().map(move |(count, _)| partition_of_hash(hash, *count));
            earlier.filter(move |other| *other != partition).map(|other| (other, period.end(other)))
        })
    }

    /// Returns where the records of a key can be, in groups. Those of a group were written before those of the next
    /// one. Within a group only timestamps tell the order, and the partition that has got the key last comes last.
    pub(super) fn ranges_of(&self, key: &[u8]) -> Vec<Vec<KeyRange>> {
        let hash = murmur2(key);
        let mut groups = Vec::new();
        let mut before = None::<&Period>;
        // For each partition, the last number that has certainly put the key there, or 0.
        let mut ranks = SortedMap::<i32, u32>::new();
        for period in &self.periods {
            for (count, is_certain) in &period.counts {
                let rank = ranks.entry(partition_of_hash(hash, *count)).or_insert(0);
                *rank = if *is_certain { *count } else { *rank };
            }
            // A sender that names its partitions can keep using earlier ones.
            let mut ranked = Vec::from_iter(ranks.iter().map(|(partition, rank)| (*rank, *partition)));
            sort(&mut ranked);
            let is_ordered = self.is_ordered(period);
            let range = |&(_, partition): &(u32, i32)| {
                (partition, before.map_or(0, |before| before.end(partition))..period.end(partition))
            };
            let together = ranked.chunk_by(|one, next| !is_ordered || one.0 == next.0);
            groups.extend(together.map(|group| group.iter().map(range).collect()));
            before = Some(period);
        }
        groups
    }
}

impl TopicInner {
    /// Makes a log that was just opened report its appends, as far as they matter for a growth.
    pub(super) fn watch_placement(&self, log: &Log) {
        if self.check_user_topic().is_ok() {
            log.placement.set_watch(Arc::clone(&self.growth.promise) as _);
        }
    }

    /// In a read-only store, takes over the partitions that the writer has added.
    pub(super) fn follow_growth(&self) -> Result<()> {
        let next =
            || self.env.root.join(format!("{}-{}", self.name, self.partitions())).join("partition.metadata");
        if self.env.is_read_only()
            && !matches!(read_small(self.env.storage.as_ref(), &next()), Ok(None))
            && let Some(store) = self.env.hooks()
        {
            store.refresh_topic(self.name.as_str())?;
        }
        Ok(())
    }

    /// Returns the growth file without the growths that did not happen. The lock of the promise must be held.
    fn read_growths(&self, partitions: u32) -> Result<GrowthFile> {
        let storage = self.env.storage.as_ref();
        let dir = &self.growth.promise.dir;
        let mut file = GrowthFile::read(storage, dir)?;
        file.growths.retain(|growth| growth.to <= partitions);
        file.producers.extend(GrowthFile::read_old(storage, dir)?);
        // A broker appends records and adds partitions without changing the file.
        let is_complete = file.growths.last().is_some_and(|last| last.to == partitions);
        if file.placement == Some(Placement::Hash) && !(is_complete && is_of_ours(storage, &self.env.root)?) {
            file.placement = Some(Placement::Sender);
        }
        Ok(file)
    }

    pub(crate) fn history(&self) -> Result<Arc<History>> {
        let partitions = self.partitions();
        let config = self.config();
        let mut known = self.growth.promise.known.lock();
        if let Some((_, history)) = known.history.as_ref().filter(|(of, _)| *of == partitions) {
            return Ok(Arc::clone(history));
        }
        let GrowthFile { growths, producers, placement } = self.read_growths(partitions)?;
        let first = growths.first().map_or(partitions, |first| first.from);
        let created = self.id.map(|id| id.first_partitions()).filter(|created| (1..=first).contains(created));
        let mut least = created.unwrap_or(1);
        let has_grown = !growths.is_empty()
            || created.is_some_and(|created| created < partitions)
            || !config.index.earlier_partitions.is_empty();
        let mut periods = Vec::new();
        let mut period = Period::default();
        for Growth { from, to, ends } in
            growths.into_iter().chain([Growth { from: partitions, to: 0, ends: None }])
        {
            let is_certain = |count| count == from || config.index.earlier_partitions.contains(&count);
            period.counts.extend((least..=from).map(|count| (count, is_certain(count))));
            least = to;
            if ends.is_some() {
                periods.push(Period { ends, ..std::mem::take(&mut period) });
            }
        }
        periods.push(period);
        let is_hashed = placement == Some(Placement::Hash);
        let history = Arc::new(History { periods, producers, has_grown, is_hashed });
        known.history = Some((partitions, Arc::clone(&history)));
        Ok(history)
    }

    /// Must be called before the topic gets `to` partitions. These named producers keep the number that it has now.
    pub(crate) fn record_growth(&self, to: u32, producers: &[i64]) -> Result<()> {
        let from = self.partitions();
        let has_grown_before = self.history()?.has_grown;
        // Close the active segments. Retention deletes whole segments, so an old value that shares one with later
        // records could outlive its replacement in another partition.
        if self.config().cleanup.delete && self.config().retention.ms.is_some() {
            for number in 0..from as i32 {
                // A topic can grow on a full disk too. The users of a partition that has failed get its error.
                let _ = self.log(number).and_then(|log| log.roll_active());
            }
        }
        let promise = &self.growth.promise;
        promise.arm();
        // A topic can grow although a partition is damaged. The users of that partition get its error.
        let ends: Result<Vec<Offset>> =
            (0..from as i32).map(|number| Ok(self.log(number)?.end_between_appends())).collect();
        let ends = ends.and_then(|ends| self.sync_all().map(|()| ends)).ok();

        let mut known = promise.known.lock();
        let mut file = self.read_growths(from)?;
        for id in producers {
            file.producers.entry(*id).or_insert(from);
        }
        if !has_grown_before {
            file.placement = Some(Placement::Hash);
        }
        if known.is_broken || ends.is_none() {
            file.placement = Some(Placement::Sender);
        }
        file.growths.push(Growth { from, to, ends });
        match promise.write(&mut known, &file) {
            // Without a first partition the growth counts as unknown.
            Err(error) if error.is_not_found() && producers.is_empty() => Ok(()),
            written => written,
        }
    }
}
