//! Decides where the copying of a topic continues. A saved position is used only if the source and the target are still
//! those for which it was saved.

use std::collections::BTreeMap;
use std::ops::Range;

use logstead::Topic;

use crate::error::{Error, Mismatch, Result};
use crate::position::{Evidence, Position, Positions, Saved, former_key, key};
use crate::sides::{Backwards, Fingerprint, KafkaTopic, Side, has_setting};
use crate::{Bridge, Direction};

/// A topic of the store and the topic of the same name in Kafka.
pub(crate) struct Pair<'c> {
    pub(crate) topic: Topic,
    pub(crate) kafka: KafkaTopic<'c>,
    pub(crate) direction: Direction,
    id: String,
}

/// The copying of one topic.
pub(crate) struct Route<'c> {
    pub(crate) pair: Pair<'c>,
    /// By partition. These include the open transaction.
    pub(crate) positions: Vec<Position>,
    /// By partition, what the target has committed.
    saved: Vec<Option<Position>>,
    /// Positions of other topics of this name, with the keys under which to keep them.
    former: Vec<(String, Position)>,
    is_encrypted: bool,
}

impl<'c> Pair<'c> {
    pub(crate) fn new(topic: Topic, kafka: KafkaTopic<'c>, direction: Direction) -> Pair<'c> {
        Pair { id: topic.id().unwrap_or_else(|| "-".to_owned()), topic, kafka, direction }
    }

    /// Returns the source and the target.
    fn sides(&self) -> (&dyn Side, &dyn Side) {
        match self.direction {
            Direction::ToKafka => (&self.topic, &self.kafka),
            Direction::FromKafka => (&self.kafka, &self.topic),
        }
    }

    /// Returns the position of a partition. It is that of another topic of this name only if this one has none.
    pub(crate) fn saved(&self, positions: &Positions, partition: i32) -> Result<Option<Saved>> {
        let name = self.topic.name();
        Ok(match positions.get(&key(name, partition))? {
            Some(saved) if self.is_foreign(&saved) => {
                positions.get(&former_key(name, partition, &self.id))?.or(Some(saved))
            }
            saved => saved,
        })
    }

    fn is_foreign(&self, saved: &Saved) -> bool {
        saved.evidence.as_ref().is_some_and(|evidence| evidence.topic_id != self.id)
    }

    /// Returns why a position cannot be used. Takes the last record out of its evidence if the source has removed it.
    pub(crate) fn check(&self, partition: i32, saved: &mut Saved) -> Result<Option<Mismatch>> {
        if self.is_foreign(saved) {
            return Ok(Some(Mismatch::OtherTopic));
        }
        let ((source, target), next) = (self.sides(), saved.next);
        let from = source.offsets(partition)?;
        let to = target.offsets(partition)?;
        if next > from.end {
            return Ok(Some(Mismatch::SourceChanged(next)));
        }
        let target_lacks_copies = match &mut saved.evidence {
            None => to.end == 0 && Backwards::new(source, partition, from.start..next).peek()?.is_some(),
            Some(Evidence { target_end, last: kept, .. }) => {
                let mut lacks = *target_end > to.end;
                if let Some(last) = kept.take() {
                    match look(source, partition, &from, last.offset, |found| found.is(&last))? {
                        Found::Other => return Ok(Some(Mismatch::SourceChanged(next))),
                        Found::Same => *kept = Some(last),
                        Found::Removed => {}
                    }
                    let is_copy = |found: &Fingerprint| found.has_content_of(&last);
                    lacks = lacks || look(target, partition, &to, *target_end - 1, is_copy)? == Found::Other;
                }
                lacks
            }
        };
        if target_lacks_copies {
            return Ok(Some(Mismatch::TargetChanged(next)));
        }
        if next < from.start {
            return Ok(Some(Mismatch::Deleted(next..from.start)));
        }
        Ok(None)
    }

    pub(crate) fn refusal(&self, partition: i32, why: Mismatch) -> Error {
        Error::Position { topic: self.topic.name().to_owned(), partition, why }
    }

    /// Returns where the user wants to continue instead of at a position that cannot be used.
    fn instead(&self, bridge: &Bridge, partition: i32, why: Mismatch) -> Result<i64> {
        let offsets = || self.sides().0.offsets(partition);
        match (self.chosen(bridge, partition), bridge.setting("auto.offset.reset")) {
            (Some(offset), _) => Ok(offset),
            (None, Some("earliest" | "smallest" | "beginning")) => Ok(offsets()?.start),
            (None, Some("latest" | "largest" | "end")) => Ok(offsets()?.end),
            (None, _) => Err(self.refusal(partition, why)),
        }
    }

    fn chosen(&self, bridge: &Bridge, partition: i32) -> Option<i64> {
        bridge.continue_at.get(&key(self.topic.name(), partition)).copied()
    }

    /// Returns an error if the positions are those of another store. This needs no final positions, so it can come before
    /// the bridge of that store is fenced.
    pub(crate) fn check_owner(&self, bridge: &Bridge, positions: &Positions) -> Result<()> {
        for partition in 0..self.topic.partitions() as i32 {
            if self.saved(positions, partition)?.is_some_and(|saved| self.is_foreign(&saved)) {
                self.instead(bridge, partition, Mismatch::OtherTopic)?;
            }
        }
        Ok(())
    }

    /// Looks for the last record of the target in the source, and returns the offset after it.
    fn end_of_copies(&self, partition: i32) -> Result<Option<i64>> {
        let (source, target) = self.sides();
        let Some(last) = Backwards::new(target, partition, target.committed(partition)?).peek()? else {
            return Ok(None);
        };
        let mut records = Backwards::new(source, partition, source.committed(partition)?);
        while let Some(record) = records.take()? {
            if record.is(&last) {
                return Ok(Some(record.offset + 1));
            }
        }
        Ok(None)
    }

    fn start(&self, bridge: &Bridge, partition: i32, saved: Option<Saved>) -> Result<Position> {
        let ((source, target), at) = (self.sides(), key(self.topic.name(), partition));
        let chosen = self.chosen(bridge, partition);
        let target_end = target.offsets(partition)?.end;
        let (next, notice) = match saved {
            None => match self.end_of_copies(partition)?.map(Mismatch::AlreadyCopied) {
                Some(why) => (self.instead(bridge, partition, why.clone())?, Some(why.to_string())),
                None => {
                    let notice =
                        format!("the target has records, but {} has no position", bridge.positions_topic());
                    let next = chosen.unwrap_or(source.offsets(partition)?.start);
                    (next, if target_end > 0 { Some(notice) } else { None })
                }
            },
            Some(mut saved) => {
                match (self.check(partition, &mut saved)?, chosen.filter(|to| *to > saved.next)) {
                    (Some(why), _) => (self.instead(bridge, partition, why.clone())?, Some(why.to_string())),
                    (None, Some(next)) => {
                        (next, Some(format!("the offsets {:?} are skipped", saved.next..next)))
                    }
                    (None, None) => match saved.complete() {
                        Some(position) => return Ok(position),
                        None => (saved.next, None),
                    },
                }
            }
        };
        if chosen == Some(next) {
            let Range { start, end } = source.offsets(partition)?;
            if !(start..=end).contains(&next) {
                let why = format!("cannot continue {at} at offset {next}: choose one from {start} to {end}");
                return Err(Error::Settings(why));
            }
        }
        if let Some(notice) = notice {
            (bridge.notify)(&format!("{at}: {notice}. The bridge continues at offset {next}."));
        }
        Ok(Position { next, evidence: Evidence { topic_id: self.id.clone(), target_end, last: None } })
    }
}

#[derive(PartialEq)]
enum Found {
    Same,
    Other,
    /// Retention or compaction has removed the record, so it shows nothing.
    Removed,
}

fn look(
    side: &dyn Side,
    partition: i32,
    offsets: &Range<i64>,
    offset: i64,
    is_same: impl Fn(&Fingerprint) -> bool,
) -> Result<Found> {
    if offset < offsets.start {
        return Ok(Found::Removed);
    }
    Ok(match side.records_at(&[(partition, offset)].into())?.get(&partition) {
        Some(found) if is_same(found) => Found::Same,
        None if side.removes_records()? != Some(false) => Found::Removed,
        _ => Found::Other,
    })
}

impl<'c> Route<'c> {
    /// `partitions`: how many the source has. No earlier bridge may still be able to change `found`.
    pub(crate) fn new(
        bridge: &Bridge,
        pair: Pair<'c>,
        partitions: i32,
        found: &Positions,
    ) -> Result<Route<'c>> {
        let mut positions = Vec::new();
        let mut saved = Vec::new();
        let mut former = Vec::new();
        for partition in 0..partitions {
            positions.push(pair.start(bridge, partition, pair.saved(found, partition)?)?);
            let current = found.get(&key(pair.topic.name(), partition))?.as_ref().and_then(Saved::complete);
            // If two stores take turns under one name, neither begins again.
            if let Some(other) = current.as_ref().filter(|current| current.evidence.topic_id != pair.id) {
                former.push((
                    former_key(pair.topic.name(), partition, &other.evidence.topic_id),
                    other.clone(),
                ));
            }
            saved.push(current);
        }
        let is_encrypted = has_setting(&pair.topic, "logstead.encrypted", "true");
        Ok(Route { pair, positions, saved, former, is_encrypted })
    }

    pub(crate) fn name(&self) -> &str {
        self.pair.topic.name()
    }

    /// Notes the last record that was copied in a partition, and the offset of its copy.
    pub(crate) fn copied(&mut self, partition: usize, mut last: Fingerprint, copy: i64) {
        // Positions are not encrypted, and a hash allows guesses.
        if self.is_encrypted {
            last.value = None;
        }
        let position = &mut self.positions[partition];
        position.next = position.next.max(last.offset + 1);
        position.evidence.last = Some(last);
        position.evidence.target_end = copy + 1;
    }

    /// Whether the source still has the last committed record in each partition whose position has moved. Neither client
    /// notices it in every case if its topic is replaced while it reads.
    pub(crate) fn source_is_same(&self) -> Result<bool> {
        let moved = self.moved().filter_map(|(partition, _, saved)| Some((partition, saved?.evidence.last?)));
        let lasts: BTreeMap<i32, Fingerprint> = moved.collect();
        let offsets = lasts.iter().map(|(partition, last)| (*partition, last.offset)).collect();
        let found = self.pair.sides().0.records_at(&offsets)?;
        Ok(lasts.iter().all(|(partition, last)| found.get(partition).is_some_and(|found| found.is(last))))
    }

    fn moved(&self) -> impl Iterator<Item = (i32, &Position, Option<&Position>)> {
        let all = (0..).zip(&self.positions).zip(&self.saved);
        all.map(|((partition, now), saved)| (partition, now, saved.as_ref()))
            .filter(|(_, now, saved)| *saved != Some(now))
    }

    pub(crate) fn has_moved(&self) -> bool {
        self.moved().next().is_some()
    }

    /// Returns the positions that have to be written, with their keys. They count as saved from now on, so the route must
    /// be dropped if their transaction fails.
    pub(crate) fn take_unsaved(&mut self) -> Vec<(String, Position)> {
        let mut unsaved = std::mem::take(&mut self.former);
        unsaved.extend(self.moved().map(|(partition, now, _)| (key(self.name(), partition), now.clone())));
        self.saved = self.positions.iter().cloned().map(Some).collect();
        unsaved
    }
}
