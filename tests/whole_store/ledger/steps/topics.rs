//! Creating, changing and deleting topics.

use std::time::Duration;

use logstead::{CleanupPolicy, Compression, Durability, TopicConfig};

use super::{Step, step};
use crate::ledger::entries::{Group, Policy, Topic};
use crate::ledger::lives::numbered;
use crate::ledger::plan::Space;
use crate::ledger::records::ID_HEADER;
use crate::ledger::removal::{DELETE_RETENTION, RETENTION};
use crate::ledger::world::{World, add};
use crate::outcome::{Outcome, Stop};
use crate::plan::Dice;

pub(super) const CREATE: Step = step!(create_topic, 4);
pub(super) const DELETE: Step = step!(delete_topic, 2);
pub(super) const STEPS: &[Step] =
    &[CREATE, DELETE, step!(add_partition, 2), step!(change_durability, 1), step!(change_setting, 1)];

const MOST_PARTITIONS: u32 = 4;

fn any_policy(dice: &mut Dice) -> Policy {
    let group = dice.pick(&Group::ALL);
    let holders = dice.pick::<&[Group]>(&[&[Group::Committing], &[Group::Copying], &Group::ALL]);
    if dice.one_in(4) {
        dice.pick(&[Policy::CompactAndExpire, Policy::Expire, Policy::Buffer(group)])
    } else {
        dice.pick(&[Policy::Keep, Policy::Compact, Policy::Hold(holders), Policy::Queue(group)])
    }
}

fn config_of(dice: &mut Dice, policy: Policy) -> TopicConfig {
    let lag = Duration::from_millis(dice.pick(&[0, 0, 1_500]));
    let compacted = TopicConfig::default()
        .delete_retention(DELETE_RETENTION)
        .min_cleanable_dirty_ratio(0.1)
        .min_compaction_lag(lag);
    let expiring = TopicConfig::default().retention(RETENTION);
    match policy {
        Policy::Keep => TopicConfig::keep_all(),
        Policy::Compact => compacted.cleanup_policy(CleanupPolicy::COMPACT),
        Policy::CompactAndExpire => {
            compacted.cleanup_policy(CleanupPolicy::COMPACT_DELETE).retention(RETENTION)
        }
        Policy::Expire => expiring,
        Policy::Hold(groups) => {
            expiring.hold_for(groups.iter().map(|group| group.name())).hold_max_bytes(1 << 30)
        }
        Policy::Queue(group) => TopicConfig::queue_for(group.name(), dice.pick(&[4_000, 20_000, 1 << 20])),
        Policy::Buffer(group) => TopicConfig::buffer_for(group.name(), 6_000),
    }
}

fn create_topic(world: &mut World, dice: &mut Dice) -> Outcome {
    let name = world.any_name(dice);
    if world.ledger.live.contains_key(name) {
        return Err(Stop::Impossible);
    }
    let policy = any_policy(dice);
    let partitions = dice.pick(&[1, 1, 2, 3]);
    let durability = dice.pick(&[Durability::Disk, Durability::Disk, Durability::PageCache]);
    let is_encrypted = dice.one_in(4);
    let segment_bytes = match world.space {
        Space::Unlimited => dice.pick(&[None, Some(450), Some(900), Some(3_000)]),
        _ => dice.pick(&[None, None, Some(3_000), Some(12_000)]),
    };
    let mut config = config_of(dice, policy).partitions(partitions).durability(durability);
    if let Some(bytes) = segment_bytes {
        config = config.segment_bytes(bytes).index_interval_bytes(100);
    }
    if is_encrypted {
        config = config.encrypted();
    }
    if dice.one_in(4) {
        config = config.compression(dice.pick(&[Compression::Lz4, Compression::Zstd]));
    }
    let number = world.ledger.topics.len();
    add!(world, "{name}#{number}, {policy:?}, {durability:?}, {partitions} partitions,");
    add!(world, "encrypted {is_encrypted}, segments {segment_bytes:?}");
    world.ledger.topics.push(Topic { durability, is_encrypted, ..Topic::new(name, policy, partitions) });
    if world.tries(
        "create",
        world.store().create_topic(name, crate::common::plain_by_default(numbered(config, number))),
    )? {
        for (other, topic) in
            world.ledger.topics.iter_mut().enumerate().filter(|(_, topic)| topic.name == name)
        {
            topic.exists = Some(other == number);
        }
    }
    world.adopt_topics()
}

fn delete_topic(world: &mut World, dice: &mut Dice) -> Outcome {
    let (name, number) = world.existing(dice)?;
    world.ledger.topics[number].exists = None;
    world.ledger.has_failed_deletion |= !world.is_reliable();
    if world.tries(name, world.store().delete_topic(name))? {
        world.ledger.topics[number].exists = Some(false);
    }
    world.adopt_topics()?;
    if dice.one_in(2) { create_topic(world, dice) } else { Ok(()) }
}

fn add_partition(world: &mut World, dice: &mut Dice) -> Outcome {
    let (name, number) = world.existing(dice)?;
    let partitions = world.ledger.topics[number].partitions + 1;
    if partitions > MOST_PARTITIONS {
        return Err(Stop::Impossible);
    }
    world.ledger.topics[number].may_have_grown = true;
    if world.tries(name, world.store().update_topic(name, TopicConfig::default().partitions(partitions)))? {
        world.ledger.topics[number].partitions = partitions;
    }
    world.adopt_topics()
}

fn change_durability(world: &mut World, dice: &mut Dice) -> Outcome {
    let (name, number) = world.existing(dice)?;
    let topic = &mut world.ledger.topics[number];
    let durability =
        if topic.durability == Durability::Disk { Durability::PageCache } else { Durability::Disk };
    topic.durability = Durability::PageCache;
    topic.is_durability_in_doubt = true;
    add!(world, "{durability:?}");
    world.call(name, world.store().update_topic(name, TopicConfig::default().durability(durability)))?;
    let topic = &mut world.ledger.topics[number];
    topic.durability = durability;
    topic.is_durability_in_doubt = false;
    Ok(())
}

fn change_setting(world: &mut World, dice: &mut Dice) -> Outcome {
    let (name, _) = world.existing(dice)?;
    let config = TopicConfig::default();
    let config = match dice.below(3) {
        0 => config.segment_bytes(dice.pick(&[2_500, 4_000])).index_interval_bytes(dice.pick(&[1, 200])),
        1 => config.compression(dice.pick(&[Compression::None, Compression::Lz4, Compression::Gzip])),
        _ => config.index_headers(dice.pick(&[None, Some(ID_HEADER)])),
    };
    add!(world, "{:?}", config.properties());
    world.call(name, world.store().update_topic(name, config)).map(drop)
}
