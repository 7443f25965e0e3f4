//! Creating, changing, deleting and listing topics.

use logstead::{Durability, TopicConfig};

use super::{Step, step};
use crate::log::{Log, TAG};
use crate::outcome::{Outcome, Stop, refused_if, require, require_equal};
use crate::plan::{Dice, TOPICS};
use crate::world::{Side, World, note};

pub(super) const CREATE: Step = step!(create_topic, 4, "Store::create_topic Store::open_topic");

pub(super) const STEPS: &[Step] = &[
    CREATE,
    step!(delete_topic, 1, "Store::delete_topic"),
    step!(change_setting, 2, "Store::update_topic"),
    step!(add_partitions, 2, "Store::update_topic"),
    step!(list_topics, 1, "Store::topic Store::topics Store::topic_names Topic::name"),
    step!(
        describe_topic,
        2,
        "Topic::partitions Topic::config Topic::iter_partitions Topic::partition Topic::id"
    ),
    step!(statistics, 1, "Store::stats Store::used_bytes"),
];

const MOST_PARTITIONS: usize = 4;

fn create_topic(world: &mut World, dice: &mut Dice) -> Outcome {
    let missing =
        TOPICS[..world.settings.topic_count].iter().filter(|name| !world.live.topics.contains_key(*name));
    let missing = Vec::from_iter(missing.copied());
    let name = if missing.is_empty() { world.any_name(dice) } else { dice.pick(&missing) };
    let settings = dice.topic_settings();
    let partitions = dice.pick(&[1, 1, 1, 2]);
    let is_indexed = !dice.one_in(4);
    let is_encrypted = dice.one_in(4);
    let mut config = TopicConfig::default().partitions(partitions).index_interval_bytes(100);
    for setting in &settings {
        config = setting.apply(config);
    }
    if is_indexed {
        config = config.index_keys(true).index_headers([TAG]);
    }
    if is_encrypted {
        config = config.encrypted();
    }
    note!(
        world,
        "create({name}, {partitions} partitions, indexed {is_indexed}, encrypted {is_encrypted}, {settings:?})"
    );
    let exists = world.live.topics.contains_key(name);
    let store = world.writer()?;
    let created = if exists || dice.one_in(2) {
        store.create_topic(name, crate::common::plain_by_default(config.clone()))
    } else {
        store.open_topic(name, crate::common::plain_by_default(config.clone()))
    };
    refused_if(exists, created, &["TopicExists"])?;
    world.live.create(name, config);
    Ok(())
}

fn delete_topic(world: &mut World, dice: &mut Dice) -> Outcome {
    let name = world.any_name(dice);
    note!(world, "delete_topic({name})");
    let deleted = world.writer()?.delete_topic(name);
    refused_if(!world.live.topics.contains_key(name), deleted, &["UnknownTopic"])?;
    world.live.delete(name);
    if dice.one_in(2) { create_topic(world, dice) } else { Ok(()) }
}

fn change_setting(world: &mut World, dice: &mut Dice) -> Outcome {
    let (name, _) = world.existing(Side::Writer, dice)?;
    let settings = dice.topic_settings();
    let setting = dice.pick(&settings);
    note!(world, "update_topic({name}, {setting:?})");
    world.writer()?.update_topic(name, setting.apply(TopicConfig::default()))?;
    let topic = world.live.topics.get_mut(name).unwrap();
    let was_page_cache = topic.config.get_durability() == Durability::PageCache;
    topic.config = setting.apply(topic.config.clone());
    if was_page_cache && topic.config.get_durability() == Durability::Disk {
        for log in &mut topic.logs {
            log.note_synced();
        }
    }
    Ok(())
}

fn add_partitions(world: &mut World, dice: &mut Dice) -> Outcome {
    let (name, _) = world.existing(Side::Writer, dice)?;
    let partitions = world.live.topics[name].logs.len() + 1 + dice.below(2);
    if partitions > MOST_PARTITIONS {
        return Err(Stop::Impossible);
    }
    note!(world, "update_topic({name}, {partitions} partitions)");
    world.writer()?.update_topic(name, TopicConfig::default().partitions(partitions as u32))?;
    let topic = world.live.topics.get_mut(name).unwrap();
    topic.config = topic.config.clone().partitions(partitions as u32);
    topic.logs.resize(partitions, Log::default());
    topic.has_grown = true;
    Ok(())
}

fn list_topics(world: &mut World, dice: &mut Dice) -> Outcome {
    let side = world.any_side(dice);
    let store = world.store(side)?;
    note!(world, "{side:?}.topics()");
    let mut names = if dice.one_in(2) {
        store.topic_names()
    } else {
        store.topics().iter().map(|topic| topic.name().to_owned()).collect()
    };
    names.retain(|name| TOPICS.contains(&name.as_str()));
    let topics = &world.reference(side).topics;
    require(names.iter().eq(topics.keys()), "the topics are those that exist", &names)?;
    let name = world.any_name(dice);
    refused_if(!topics.contains_key(name), store.topic(name), &["UnknownTopic"]).map(drop)
}

fn describe_topic(world: &mut World, dice: &mut Dice) -> Outcome {
    let side = world.any_side(dice);
    let kept = world.topic(side, dice)?;
    note!(world, "{side:?}.{}#{}: partitions(), config(), id()", kept.name, kept.number);
    let store = world.store(side)?;
    let Some(topic) = world.reference(side).by_number(kept.number) else {
        let id_of_next = store.topic(kept.name).ok().and_then(|next| next.id());
        return require(
            id_of_next != kept.handle.id(),
            "a topic that is created again has a new id",
            id_of_next,
        );
    };
    let partitions = match dice.below(3) {
        0 => kept.handle.partitions() as usize,
        1 => kept.handle.iter_partitions().len(),
        _ => (0..).take_while(|number| kept.handle.partition(*number).is_ok()).count(),
    };
    require_equal(partitions, topic.logs.len(), "a handle has the partitions of its topic")?;
    require_equal(
        kept.handle.config().properties(),
        topic.config.properties(),
        "a handle has the current settings",
    )
}

fn statistics(world: &mut World, dice: &mut Dice) -> Outcome {
    let side = world.any_side(dice);
    let store = world.store(side)?;
    note!(world, "{side:?}.stats()");
    let stats = store.stats();
    let has_size_limit = world.settings.max_store_bytes.is_some();
    let is_expected = |failure: &logstead::stats::Failure| has_size_limit && failure.error.is_full();
    require(stats.failures.iter().all(is_expected), "no work fails", &stats.failures)?;
    for name in TOPICS {
        let partitions = stats.topic(name).map(|topic| topic.partitions.len());
        let topic = world.reference(side).topics.get(name);
        require_equal(partitions, topic.map(|topic| topic.logs.len()), "the statistics list each partition")?;
        let (Some(figures), Some(topic)) = (stats.topic(name), topic) else { continue };
        // The offsets in the statistics of a read-only store can be older than those of the writer.
        if side != Side::Writer {
            continue;
        }
        for (figures, log) in figures.partitions.iter().zip(&topic.logs) {
            log.check_start(figures.log_start)?;
            log.check_high_watermark(figures.high_watermark)?;
        }
    }
    let used_bytes = store.used_bytes()?;
    let least_bytes = if side == Side::Writer { stats.total().bytes } else { 0 };
    require(used_bytes >= least_bytes, "each record counts as used", (used_bytes, stats.total()))
}
