//! Searches by key and by header, in any store.

use logstead::reading::{KeyRecords, SharedRecord};
use logstead::{IsolationLevel, Offset};

use super::{Step, step};
use crate::log::{Content, Seen, Selection, TAG, Visible};
use crate::outcome::{Outcome, Stop, refused_if, require};
use crate::plan::Dice;
use crate::reference::Topic;
use crate::world::{World, any_level, note};

pub(super) const STEPS: &[Step] = &[
    step!(search_partition, 3, "Partition::last_of Partition::of_key Partition::of_header"),
    step!(
        search_topic,
        3,
        "Topic::last_of Topic::of_key Topic::of_header Topic::isolation_level Topic::partition_for_key"
    ),
];

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Search {
    LastOf(&'static str),
    OfKey(&'static str),
    OfKeyBackwards(&'static str),
    OfTag(&'static str),
}

impl Search {
    fn draw(world: &World, dice: &mut Dice) -> Search {
        let key = world.any_key(dice);
        dice.pick(&[Search::LastOf(key), Search::OfKey(key), Search::OfKeyBackwards(key), Search::OfTag("x")])
    }

    fn matches(self, content: &Content) -> bool {
        match self {
            Search::LastOf(key) | Search::OfKey(key) | Search::OfKeyBackwards(key) => content.key == key,
            Search::OfTag(tag) => content.tag.as_deref() == Some(tag),
        }
    }
}

type Found = logstead::Result<Vec<SharedRecord>>;

fn backwards(records: KeyRecords) -> Found {
    let mut found = records.rev().collect::<Found>()?;
    found.reverse();
    Ok(found)
}

/// Requires `NotIndexed` from a topic without an index, and `TopicDeleted` from one that is gone.
fn answer_of(topic: Option<&Topic>, found: Found) -> Outcome<(Vec<SharedRecord>, &Topic)> {
    let found = match topic {
        Some(topic) => refused_if(!topic.config.get_index_keys(), found, &["NotIndexed"])?,
        None => refused_if(true, found, &["TopicDeleted"])?,
    };
    Ok((found, topic.unwrap()))
}

fn search_partition(world: &mut World, dice: &mut Dice) -> Outcome {
    let side = world.any_side(dice);
    let (kept, level) = world.partition(side, dice)?;
    let search = Search::draw(world, dice);
    note!(world, "p.{search:?}");
    let found = match search {
        Search::LastOf(key) => kept.handle.last_of(key).map(Vec::from_iter),
        Search::OfKey(key) => kept.handle.of_key(key, ..).and_then(Iterator::collect),
        Search::OfKeyBackwards(key) => kept.handle.of_key(key, ..).and_then(backwards),
        Search::OfTag(tag) => kept.handle.of_header(TAG, tag, ..).and_then(Iterator::collect),
    };
    let (found, topic) = answer_of(world.reference(side).by_number(kept.number), found)?;
    let found = Vec::from_iter(found.iter().map(|record| Seen::of(record.record())));
    let from = match (search, found.first()) {
        (Search::LastOf(_), Some(last)) => last.offset,
        _ => 0,
    };
    let visible = Visible::to_look_up(level);
    let selection =
        Selection { offsets: from..Offset::MAX, visible, matches: &|content| search.matches(content) };
    topic.logs[kept.handle.number() as usize].check(&selection, &found)
}

fn search_topic(world: &mut World, dice: &mut Dice) -> Outcome {
    let side = world.any_side(dice);
    let kept = world.topic(side, dice)?;
    let level = any_level(dice);
    let search = Search::draw(world, dice);
    note!(world, "{side:?}.{}#{}.{search:?} at {level:?}", kept.name, kept.number);
    let handle = kept.handle.isolation_level(level);
    let found = match search {
        Search::LastOf(key) => handle.last_of(key).map(Vec::from_iter),
        Search::OfKey(key) => handle.of_key(key, ..).and_then(Iterator::collect),
        Search::OfKeyBackwards(key) => handle.of_key(key, ..).and_then(backwards),
        Search::OfTag(tag) => handle.of_header(TAG, tag, ..).and_then(Iterator::collect),
    };
    let (found, topic) = answer_of(world.reference(side).by_number(kept.number), found)?;
    let is_by_key = !matches!(search, Search::OfTag(_));
    // A search by key covers only the partitions into which the hash puts or has put the key.
    if is_by_key && !topic.is_all_hashed && topic.logs.len() > 1 {
        return Err(Stop::Impossible);
    }
    let row_of =
        |record: &SharedRecord| topic.logs.get(record.partition() as usize)?.rows.get(&record.offset());
    let numbers = Vec::from_iter(found.iter().map(|record| row_of(record).map(|row| row.number)));
    require(
        !is_by_key || numbers.is_sorted(),
        "the records of a key come in the order of their appends",
        &numbers,
    )?;
    let first_number =
        if matches!(search, Search::LastOf(_)) { numbers.first().copied().flatten() } else { None };
    let visible =
        if level == IsolationLevel::ReadCommitted { Visible::Committed } else { Visible::NotAborted };
    for (partition, log) in (0..).zip(&topic.logs) {
        let of_partition = found.iter().filter(|record| record.partition() == partition);
        let seen = Vec::from_iter(of_partition.map(|record| Seen::of(record.record())));
        let mut wanted = log.rows.iter().filter(|(_, row)| Some(row.number) >= first_number);
        let from = wanted.next().map_or(Offset::MAX, |(offset, _)| *offset);
        let matches = |content: &Content| search.matches(content);
        log.check(&Selection { offsets: from..Offset::MAX, visible, matches: &matches }, &seen)?;
    }
    let partition = handle.partition_for_key("ada") as usize;
    require(partition < topic.logs.len(), "the partition of a key exists", partition)
}
