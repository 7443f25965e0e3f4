//! The ways in which a record stops being valid.

use std::time::Duration;

use logstead::{CleanupPolicy, ErrorKind, Record, Result, TopicConfig, header};

use crate::world::{COMMON_TAG, DAY, GROUP, SECRET, TOPIC, World, keys};

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Source {
    Topic,
    Events,
}

pub(crate) struct Deletion {
    pub(crate) name: &'static str,
    pub(crate) source: Source,
    /// Changes the settings of the topic.
    pub(crate) configure: fn(TopicConfig) -> TopicConfig,
    /// Whether the secrets are written before the readers begin.
    pub(crate) has_secrets: bool,
    /// Whether rows that tables and views have computed from the secrets go too.
    pub(crate) reaches_rows: bool,
    /// Whether the secrets are still valid, and only `Topic::last_of` and tables must not return them.
    pub(crate) keeps_history: bool,
    /// Whether no file of the topic, its snapshots or its views may have the secrets afterwards.
    pub(crate) clears_files: bool,
    /// Whether it only applies if no record follows the ones that it deletes.
    pub(crate) takes_whole_log: bool,
    /// Runs before the readers begin.
    pub(crate) prepare: fn(&World) -> Result<()>,
    /// Makes all secrets invalid. It is repeated after a kill.
    pub(crate) delete: fn(&World) -> Result<()>,
}

const OF_TOPIC: Deletion = Deletion {
    name: "",
    source: Source::Topic,
    configure: |config| config,
    has_secrets: true,
    reaches_rows: false,
    keeps_history: false,
    clears_files: false,
    takes_whole_log: false,
    prepare: |_| Ok(()),
    delete: |_| Ok(()),
};

const OF_EVENTS: Deletion = Deletion { source: Source::Events, ..OF_TOPIC };

pub(crate) static ALL: &[Deletion] = &[
    Deletion { name: "abort", has_secrets: false, reaches_rows: true, delete: abort, ..OF_TOPIC },
    Deletion { name: "delete_records", delete: delete_records, ..OF_TOPIC },
    Deletion { name: "retention", configure: with_retention, delete: let_secrets_expire, ..OF_TOPIC },
    Deletion { name: "release_before", takes_whole_log: true, delete: release, ..OF_TOPIC },
    Deletion { name: "skip_to", takes_whole_log: true, delete: delete_and_skip, ..OF_TOPIC },
    Deletion { name: "newer value", reaches_rows: true, keeps_history: true, delete: overwrite, ..OF_TOPIC },
    Deletion {
        name: "newer value and compaction",
        clears_files: true,
        configure: compacted,
        reaches_rows: true,
        delete: |world| overwrite(world).and_then(|()| pass_lag(world)),
        ..OF_TOPIC
    },
    Deletion {
        name: "tombstone and compaction",
        clears_files: true,
        configure: compacted,
        delete: |world| send_tombstones(world).and_then(|()| pass_lag(world)),
        ..OF_TOPIC
    },
    Deletion { name: "newer value that is deleted", delete: overwrite_and_delete, ..OF_TOPIC },
    Deletion { name: "erase_records", clears_files: true, delete: erase_records, ..OF_TOPIC },
    Deletion {
        name: "forget",
        configure: TopicConfig::encrypted,
        reaches_rows: true,
        delete: forget,
        ..OF_TOPIC
    },
    Deletion { name: "delete_topic", prepare: commit_all, delete: delete_topic, ..OF_TOPIC },
    Deletion {
        name: "deletion of the group",
        has_secrets: false,
        reaches_rows: true,
        prepare: commit_all,
        delete: delete_group,
        ..OF_TOPIC
    },
    Deletion { name: "erase", clears_files: true, reaches_rows: true, delete: erase, ..OF_EVENTS },
    Deletion {
        name: "erase_tagged",
        clears_files: true,
        reaches_rows: true,
        delete: erase_tagged,
        ..OF_EVENTS
    },
    Deletion {
        name: "forget of events",
        configure: TopicConfig::encrypted,
        reaches_rows: true,
        delete: forget,
        ..OF_EVENTS
    },
    Deletion { name: "delete_topic of events", prepare: commit_all, delete: delete_topic, ..OF_EVENTS },
];

const MAX_LAG: Duration = Duration::from_secs(3_600);

fn with_retention(config: TopicConfig) -> TopicConfig {
    config.retention(100 * DAY)
}

fn compacted(config: TopicConfig) -> TopicConfig {
    // Until the lag is set, the secrets of a key stay although they replace each other.
    config.cleanup_policy(CleanupPolicy::COMPACT).min_cleanable_dirty_ratio(1.0)
}

/// Waits as long as `TopicConfig::max_compaction_lag` allows a replaced value to stay.
fn pass_lag(world: &World) -> Result<()> {
    let config = TopicConfig::default().max_compaction_lag(MAX_LAG);
    world.store.update_topic(TOPIC, config)?;
    world.pass(MAX_LAG + Duration::from_secs(1))
}

fn abort(world: &World) -> Result<()> {
    let producer = world.store.producer()?;
    let transaction = producer.begin()?;
    let tags = [header("tag", COMMON_TAG)];
    for key in [keys("gone"), keys("kept")].concat() {
        transaction.send(Record::to(TOPIC).key(&key).value(SECRET).headers(&tags))?.wait()?;
    }
    transaction.abort()
}

fn delete_records(world: &World) -> Result<()> {
    for (partition, end) in (0..).zip(&world.secrets_end) {
        world.store.delete_records(TOPIC, partition, *end)?;
    }
    Ok(())
}

/// Only whole segments go, so this releases all records. Those that are to stay are then written again.
fn release(world: &World) -> Result<()> {
    for partition in world.store.topic(TOPIC)?.iter_partitions() {
        partition.release_before(partition.try_high_watermark()?)?;
    }
    world.store.run_retention_now()?;
    world.write_own_keys("kept")
}

fn delete_and_skip(world: &World) -> Result<()> {
    for partition in world.store.topic(TOPIC)?.iter_partitions() {
        let end = world.store.delete_records(TOPIC, partition.number(), -1)?;
        partition.skip_to(end + 1_000)?;
    }
    world.write_own_keys("kept")
}

fn let_secrets_expire(world: &World) -> Result<()> {
    world.pass(20 * DAY)
}

fn overwrite(world: &World) -> Result<()> {
    for key in keys("gone") {
        world.write(&key, &["newer".to_owned()])?;
    }
    Ok(())
}

fn send_tombstones(world: &World) -> Result<()> {
    let keys = keys("gone");
    world.store.producer()?.send_all(keys.iter().map(|key| Record::to(TOPIC).key(key))).map(drop)
}

/// Replaces the secrets, and empties the partitions that have the newer values, the last partition first. After each
/// one, no secret may have taken the place of its newer value.
fn overwrite_and_delete(world: &World) -> Result<()> {
    overwrite(world)?;
    let topic = world.store.topic(TOPIC)?;
    for partition in (0..topic.partitions() as i32).rev() {
        world.store.delete_records(TOPIC, partition, -1)?;
        for key in keys("gone") {
            let last = topic.last_of(&key)?;
            if last.is_some_and(|last| last.value() != Some(b"newer")) {
                return Err(ErrorKind::InvalidRecord { why: "a value has outlived the newer one" }.into());
            }
        }
    }
    world.write_own_keys("kept")
}

fn erase_records(world: &World) -> Result<()> {
    world
        .store
        .erase_records(TOPIC, |record| record.key().is_some_and(|key| key.starts_with(b"gone")))
        .map(drop)
}

fn forget(world: &World) -> Result<()> {
    for key in keys("gone") {
        world.subjects.forget(key)?;
    }
    Ok(())
}

/// Lets [`GROUP`] skip all records, as long as its offsets count.
fn commit_all(world: &World) -> Result<()> {
    let ends = (0..).zip(world.ends()?);
    world.store.group(GROUP).commit_offsets(ends.map(|(partition, end)| (TOPIC, partition, end)))
}

fn delete_topic(world: &World) -> Result<()> {
    match world.store.delete_topic(TOPIC) {
        Err(error) if matches!(error.kind(), ErrorKind::UnknownTopic { .. }) => {}
        deleted => deleted?,
    }
    world.create_topic()?;
    world.write_own_keys("kept")
}

fn delete_group(world: &World) -> Result<()> {
    if world.store.group_names()?.iter().any(|name| name == GROUP) {
        world.store.group(GROUP).delete()?;
    }
    Ok(())
}

fn erase(world: &World) -> Result<()> {
    world.events()?.erase(keys("gone").iter().map(String::as_str))
}

fn erase_tagged(world: &World) -> Result<()> {
    world.events()?.erase_tagged(keys("gone").iter().map(String::as_str))
}
