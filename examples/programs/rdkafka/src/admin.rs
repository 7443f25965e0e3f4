//! The requests of an admin client. A store answers them like a cluster of one broker.

use std::collections::BTreeMap;
use std::time::Duration;

use logstead::groups::{GroupDescription, GroupState};
use logstead::{IsolationLevel, Store, TopicConfig};

use crate::base::{Base, check_collision};
use crate::error::{Code, Error, Result};
use crate::offsets::{self, Entry};
use crate::stores::Node;

pub(crate) const BROKER_ID: i32 = 1;

/// The host of the members of groups, and the id of the cluster.
pub(crate) const HOST: &std::ffi::CStr = c"logstead";

const RETENTION_MS: &str = "retention.ms";

/// A broker's default of `retention.ms`. A store's default is no limit.
const KAFKA_RETENTION: Duration = Duration::from_secs(7 * 24 * 3_600);

/// Returns the settings of a topic for which a client has set none.
pub(crate) fn default_config() -> TopicConfig {
    TopicConfig::default().retention(KAFKA_RETENTION)
}

/// Returns whether a broker would list this setting as the topic's own, and not as a default.
fn is_own(config: &TopicConfig, name: &str) -> bool {
    if name == RETENTION_MS { config.get_retention() != Some(KAFKA_RETENTION) } else { config.is_set(name) }
}

/// The type of a resource whose settings are read or changed.
pub(crate) const RESOURCE_TOPIC: i32 = 2;

/// Returns whether a broker accepts the value, if this is a setting of Kafka's topics that a store does not need.
fn without_effect(name: &str, value: &str) -> Option<bool> {
    let is_pair = |pair: &str| pair.trim().split(':').map(|id| id.parse::<u32>().is_ok()).eq([true; 2]);
    let is_flag = value.trim().to_lowercase().parse::<bool>().is_ok();
    Some(match name {
        "compression.gzip.level" => is_within(value, -1, -1) || is_within(value, 1, 9),
        "compression.lz4.level" => is_within(value, 1, 17),
        "compression.zstd.level" => is_within(value, -131_072, 22),
        // A store syncs before it acknowledges, unless logstead.durability says otherwise.
        "flush.messages" => is_within(value, 1, i64::MAX),
        "follower.replication.throttled.replicas" | "leader.replication.throttled.replicas" => {
            matches!(value, "" | "*") || value.split(',').all(is_pair)
        }
        // Without tiered storage, a broker ignores these too.
        "local.retention.bytes" | "local.retention.ms" => is_within(value, -2, i64::MAX),
        "remote.log.copy.disable" | "remote.log.delete.on.disable" => is_flag,
        "preallocate" | "unclean.leader.election.enable" => is_flag,
        "min.insync.replicas" if value == "1" => true,
        "remote.storage.enable" if value == "false" => true,
        _ => return None,
    })
}

fn is_within(value: &str, low: i64, high: i64) -> bool {
    value.trim().parse().is_ok_and(|number| (low..=high).contains(&number))
}

/// Returns false for a value that a broker refuses, and that the store would accept or ignore.
fn suits_a_broker(name: &str, value: &str) -> bool {
    match name {
        "compression.type" => value != "none",
        "max.compaction.lag.ms" => is_within(value, 1, i64::MAX),
        "num.partitions" => false,
        "segment.bytes" => is_within(value, 1 << 20, i64::MAX),
        _ if value.parse::<u64>().is_ok_and(|number| number > i64::MAX as u64) => false,
        _ => without_effect(name, value).unwrap_or(true),
    }
}

#[derive(Clone, Debug, Default)]
pub(crate) struct Options {
    /// A value of the program.
    pub(crate) opaque: usize,
    pub(crate) validates_only: bool,
    pub(crate) reads_committed: bool,
    /// The states and types of the groups to list, by their numbers. Empty for all.
    pub(crate) states: Vec<i32>,
    pub(crate) types: Vec<i32>,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Edit {
    Set,
    Delete,
    Append,
    Subtract,
}

/// One topic, group or resource of a request. Each kind of request uses some of the fields.
#[derive(Clone, Debug, Default)]
pub(crate) struct Subject {
    pub(crate) name: String,
    /// `None` for the default.
    pub(crate) partitions: Option<u32>,
    pub(crate) replicas: Option<u32>,
    /// The brokers of each new partition.
    pub(crate) placement: Vec<Vec<i32>>,
    pub(crate) resource: i32,
    pub(crate) settings: Vec<(String, Edit, Option<String>)>,
    pub(crate) offsets: Option<Vec<Entry>>,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Operation {
    CreateTopics,
    DeleteTopics,
    CreatePartitions,
    DescribeTopics,
    DescribeConfigs,
    AlterConfigs,
    IncrementalAlterConfigs,
    DeleteRecords,
    ListOffsets,
    ListGroups,
    DescribeGroups,
    DeleteGroups,
    ListGroupOffsets,
    AlterGroupOffsets,
    DescribeCluster,
    /// The function with this name is not supported.
    Refused(&'static str),
}

pub(crate) struct Request {
    /// The type of the event that answers.
    pub(crate) kind: i32,
    pub(crate) operation: Operation,
    pub(crate) subjects: Vec<Subject>,
    pub(crate) options: Options,
}

pub(crate) struct Answer {
    pub(crate) kind: i32,
    pub(crate) opaque: usize,
    pub(crate) node: Option<&'static Node>,
    /// The result for each subject, by its name.
    pub(crate) outcomes: Result<Vec<(String, Result<Detail>)>>,
}

#[derive(Debug)]
pub(crate) enum Detail {
    Nothing,
    Topic {
        partitions: u32,
        id: Option<String>,
    },
    /// Names and values, and whether each was set for the topic.
    Settings(Vec<(&'static str, String, bool)>),
    Offsets(Vec<Entry>),
    /// An offset and its timestamp.
    Offset(Entry, i64),
    Group(GroupDescription),
    MissingGroup,
}

/// Returns the number that librdkafka has for the state of a group.
pub(crate) fn state_number(state: GroupState) -> i32 {
    match state {
        GroupState::Assigning => 1,
        GroupState::Reconciling => 2,
        GroupState::Stable => 3,
        GroupState::Empty => 5,
        _ => 0,
    }
}

/// The number of the state of a group that does not exist.
pub(crate) const DEAD_GROUP: i32 = 4;

/// The number of the type that all groups have here.
pub(crate) const CLASSIC_GROUP: i32 = 2;

impl Request {
    pub(crate) fn run(self, base: &Base) -> Result<Vec<(String, Result<Detail>)>> {
        use Operation::*;
        if let Refused(function) = self.operation {
            return Err(Error::unsupported(function));
        }
        let store = base.store().map_err(|error| Error { code: Code::_TIMED_OUT, ..error })?;
        let has_settings = matches!(self.operation, DescribeConfigs | AlterConfigs | IncrementalAlterConfigs);
        // The whole request fails, because the crate rdkafka ignores the error of a single resource.
        if has_settings && self.subjects.iter().any(|subject| subject.resource != RESOURCE_TOPIC) {
            return Err(Error::unsupported("the settings of brokers and groups"));
        }
        let checks = self.options.validates_only;
        let one = |subject: &Subject| {
            let name = subject.name.as_str();
            let nothing = |done: Result<()>| done.map(|()| Detail::Nothing);
            match self.operation {
                CreateTopics => nothing(create_topic(&store, subject, checks)),
                DeleteTopics => nothing(store.delete_topic(name).map_err(Error::from)),
                CreatePartitions => nothing(add_partitions(&store, subject, checks)),
                DescribeTopics => {
                    let topic = store.topic(name)?;
                    Ok(Detail::Topic { partitions: topic.partitions(), id: topic.id() })
                }
                DescribeConfigs => describe_settings(&store, name),
                AlterConfigs => nothing(alter_settings(&store, subject, false, checks)),
                IncrementalAlterConfigs => nothing(alter_settings(&store, subject, true, checks)),
                DeleteRecords => Ok(delete_records(base, &store, subject)),
                ListOffsets => list_offset(base, subject, self.options.reads_committed),
                ListGroups | DescribeGroups => {
                    Ok(describe_groups(&store, Some(name))?.pop().map_or(Detail::MissingGroup, Detail::Group))
                }
                DeleteGroups => nothing(store.group(name).delete().map_err(Error::from)),
                ListGroupOffsets => list_group_offsets(&store, subject),
                AlterGroupOffsets => Ok(alter_group_offsets(&store, subject)),
                DescribeCluster | Refused(_) => Ok(Detail::Nothing),
            }
        };
        if self.operation != ListGroups {
            return Ok(self.subjects.iter().map(|subject| (subject.name.clone(), one(subject))).collect());
        }
        let allows = |numbers: &[i32], number| numbers.is_empty() || numbers.contains(&number);
        let mut groups = describe_groups(&store, None)?;
        groups.retain(|group| {
            allows(&self.options.states, state_number(group.state))
                && allows(&self.options.types, CLASSIC_GROUP)
        });
        Ok(groups.into_iter().map(|group| (group.group.clone(), Ok(Detail::Group(group)))).collect())
    }
}

/// Returns all groups that exist, or the one with this name.
pub(crate) fn describe_groups(store: &Store, only: Option<&str>) -> Result<Vec<GroupDescription>> {
    let names = store.group_names()?.into_iter().filter(|name| only.is_none_or(|only| only == name));
    let mut groups = names.map(|name| store.group(&name).describe()).collect::<logstead::Result<Vec<_>>>()?;
    // On a broker a group is stable once its partitions have arrived. The store also waits for their last owners.
    let moving = groups.iter_mut().filter(|group| group.state == GroupState::Reconciling);
    let moved = moving.filter(|group| group.members.iter().all(|member| member.assignment == member.target));
    for group in moved {
        group.state = GroupState::Stable;
    }
    Ok(groups)
}

/// Returns the number of partitions of one topic, or else of all.
pub(crate) fn metadata(base: &Base, only: Option<&str>) -> Result<Vec<(String, Result<u32>)>> {
    let store = base.store()?;
    Ok(match only {
        Some(name) => vec![(name.to_owned(), base.find_or_create(name).map(|topic| topic.partitions()))],
        None => {
            store.topics().iter().map(|topic| (topic.name().to_owned(), Ok(topic.partitions()))).collect()
        }
    })
}

fn check_placement(subject: &Subject, new_partitions: u32) -> Result<()> {
    let placement = &subject.placement;
    if placement.is_empty()
        || placement.len() == new_partitions as usize
            && placement.iter().all(|brokers| *brokers == [BROKER_ID])
    {
        return Ok(());
    }
    let why = format!("each of the {new_partitions} new partitions must be on broker {BROKER_ID} alone");
    Err(Code::INVALID_REPLICA_ASSIGNMENT.because(why))
}

/// Returns the configuration with these settings and partitions.
fn config(settings: &BTreeMap<String, String>, partitions: u32) -> Result<TopicConfig> {
    let partitions = partitions.to_string();
    let names_retention = settings.contains_key(RETENTION_MS);
    let has_effect = |(name, value): &(&str, &str)| without_effect(name, value).is_none();
    let settings = settings.iter().map(|(name, value)| (name.as_str(), value.as_str())).filter(has_effect);
    let config = TopicConfig::from_properties(settings.chain([("num.partitions", partitions.as_str())]));
    let config =
        config.map(|config| if names_retention { config } else { config.retention(KAFKA_RETENTION) });
    config.map_err(|error| {
        let of_partitions =
            matches!(error.kind(), logstead::ErrorKind::InvalidConfig { name: "num.partitions", .. });
        Error {
            code: if of_partitions { Code::INVALID_PARTITIONS } else { Code::INVALID_CONFIG },
            ..error.into()
        }
    })
}

/// Returns the settings that were set for a topic.
fn own_settings(config: &TopicConfig) -> BTreeMap<String, String> {
    let own =
        config.properties().into_iter().filter(|(name, _)| *name != "num.partitions" && is_own(config, name));
    own.map(|(name, value)| (name.to_owned(), value)).collect()
}

fn edit(settings: &mut BTreeMap<String, String>, subject: &Subject) -> Result<()> {
    let defaults = default_config().properties();
    for (name, edit, value) in &subject.settings {
        let value = match value.as_deref() {
            Some(value) if *edit != Edit::Delete => value,
            _ => {
                settings.remove(name);
                continue;
            }
        };
        if !suits_a_broker(name, value) {
            let why =
                format!("Kafka refuses {name} = {value:?}; choose a value that its documentation lists");
            return Err(Code::INVALID_CONFIG.because(why));
        }
        let default = defaults.iter().find(|(known, _)| known == name).map(|(_, value)| value);
        let old = if *edit == Edit::Set { None } else { settings.get(name).or(default) };
        let old = old.cloned().unwrap_or_default();
        let mut list: Vec<&str> = old.split(',').filter(|item| !item.is_empty()).collect();
        list.retain(|item| !value.split(',').any(|named| named.trim() == *item));
        if *edit != Edit::Subtract {
            list.push(value);
        }
        settings.insert(name.clone(), list.join(","));
    }
    Ok(())
}

fn create_topic(store: &Store, subject: &Subject, validates_only: bool) -> Result<()> {
    if subject.replicas.is_some_and(|replicas| replicas != 1) {
        return Err(Code::INVALID_REPLICATION_FACTOR.because("a store is one broker; ask for one replica"));
    }
    let partitions = subject.partitions.unwrap_or((subject.placement.len() as u32).max(1));
    check_placement(subject, partitions)?;
    let mut settings = BTreeMap::new();
    edit(&mut settings, subject)?;
    let config = config(&settings, partitions)?;
    check_collision(store, &subject.name)?;
    if !validates_only {
        return Ok(store.create_topic(&subject.name, config).map(drop)?);
    }
    if store.topic(&subject.name).is_ok() {
        return Err(Code::TOPIC_ALREADY_EXISTS.because(format!("topic {:?} already exists", subject.name)));
    }
    // This checks the name.
    Ok(Store::in_memory()?.create_topic(&subject.name, TopicConfig::default()).map(drop)?)
}

fn add_partitions(store: &Store, subject: &Subject, validates_only: bool) -> Result<()> {
    let topic = store.topic(&subject.name)?;
    let now = topic.partitions();
    let wanted = subject.partitions.unwrap_or_default();
    if wanted <= now {
        let why = format!("topic {:?} has {now} partitions; ask for more than that", subject.name);
        return Err(Code::INVALID_PARTITIONS.because(why));
    }
    check_placement(subject, wanted - now)?;
    config(&BTreeMap::new(), wanted)?;
    if !validates_only {
        store.update_topic(&subject.name, topic.config().partitions(wanted))?;
    }
    Ok(())
}

fn describe_settings(store: &Store, name: &str) -> Result<Detail> {
    let config = store.topic(name)?.config();
    let settings = config.properties().into_iter().filter(|(name, _)| *name != "num.partitions");
    Ok(Detail::Settings(settings.map(|(name, value)| (name, value, is_own(&config, name))).collect()))
}

fn alter_settings(
    store: &Store,
    subject: &Subject,
    is_incremental: bool,
    validates_only: bool,
) -> Result<()> {
    let topic = store.topic(&subject.name)?;
    let mut settings = own_settings(&topic.config());
    // A program for Kafka does not know the store's own settings, so it must not reset them by leaving them out.
    settings.retain(|name, _| is_incremental || name.starts_with("logstead."));
    edit(&mut settings, subject)?;
    let mut config = config(&settings, topic.partitions())?;
    // `config` has given `retention.ms` a broker's default already.
    let is_reset = |name: &&String| !settings.contains_key(*name) && *name != RETENTION_MS;
    for name in own_settings(&topic.config()).keys().filter(is_reset) {
        config = config.unset(name)?;
    }
    if !validates_only {
        store.update_topic(&subject.name, config)?;
    }
    Ok(())
}

fn delete_records(base: &Base, store: &Store, subject: &Subject) -> Detail {
    let mut entries = subject.offsets.clone().unwrap_or_default();
    for entry in &mut entries {
        let before = match entry.offset {
            offsets::END => base.watermarks(&entry.key, IsolationLevel::ReadUncommitted).map(|marks| marks.1),
            offset => Ok(offset),
        };
        entry.answer(before.and_then(|before| Ok(store.delete_records(&entry.key.0, entry.key.1, before)?)));
    }
    Detail::Offsets(entries)
}

fn list_offset(base: &Base, subject: &Subject, reads_committed: bool) -> Result<Detail> {
    let level = if reads_committed { IsolationLevel::ReadCommitted } else { IsolationLevel::ReadUncommitted };
    let entry = subject.offsets.iter().flatten().next().cloned();
    let mut entry = entry.ok_or_else(|| Code::_INVALID_ARG.because("the request names no partition"))?;
    let found = base.offset_at(&entry.key, entry.offset, level);
    let timestamp = found.as_ref().map_or(-1, |found| found.1);
    entry.answer(found.map(|found| found.0));
    Ok(Detail::Offset(entry, timestamp))
}

fn list_group_offsets(store: &Store, subject: &Subject) -> Result<Detail> {
    let all = store.group(&subject.name).committed()?.into_iter();
    let all: BTreeMap<_, _> =
        all.map(|(at, offset)| ((at.topic.to_string(), at.partition), offset)).collect();
    let keys: Vec<_> = match &subject.offsets {
        Some(entries) => entries.iter().map(|entry| &entry.key).collect(),
        None => all.keys().collect(),
    };
    Ok(Detail::Offsets(
        keys.into_iter().map(|key| Entry::committed(key.clone(), all.get(key).cloned())).collect(),
    ))
}

fn alter_group_offsets(store: &Store, subject: &Subject) -> Detail {
    let group = store.group(&subject.name);
    let mut entries = subject.offsets.clone().unwrap_or_default();
    let commit =
        |entries: &[Entry]| group.commit_offsets(offsets::to_commit(entries)).map_err(offsets::commit_error);
    // The answer has only the errors of the entries.
    let _ = offsets::commit(&mut entries, commit);
    for entry in entries.iter_mut().filter(|entry| entry.offset < 0) {
        entry.error = Code::_INVALID_ARG;
    }
    Detail::Offsets(entries)
}

/// Replaces the time in each entry by the offset of the first record at or after it. Returns an error if there is no
/// answer for any.
pub(crate) fn offsets_for_times(base: &Base, entries: &mut [Entry]) -> Result<()> {
    base.cluster()?;
    let mut outcome = Err(Code::_INVALID_ARG.because("the list has no partition"));
    for entry in entries {
        let found = base.offset_at(&entry.key, entry.offset, base.isolation_level()).map_err(|error| {
            match error.code {
                Code::UNKNOWN_TOPIC_OR_PART => Error { code: Code::_UNKNOWN_PARTITION, ..error },
                _ => error,
            }
        });
        entry.answer(found.clone().map(|found| found.0));
        outcome = outcome.or(found.map(drop));
    }
    outcome
}

/// Returns the name of a group's assignor. Kafka has none for a group without members.
pub(crate) fn assignor(group: &GroupDescription) -> &str {
    if group.members.is_empty() { "" } else { group.assignor.as_deref().unwrap_or_default() }
}
