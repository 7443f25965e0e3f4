//! Metadata, the list of groups, and the offsets of partitions. Programs read these structures directly.

use std::any::Any;
use std::collections::BTreeMap;
use std::ffi::{CStr, c_char};

use logstead::TopicPartition;
use logstead::groups::{GroupDescription, MemberDescription};

use super::client::Handle;
use super::lists::List;
use super::raw::{Out, Text, put};
use crate::admin::{self, BROKER_ID, HOST, state_number};
use crate::error::{Code, Result};
use crate::message::{Topic, c_text};
use crate::offsets::INVALID;
use crate::stores::PORT;

/// Owns what the pointers of a structure point to.
#[derive(Default)]
struct Owner(Vec<Box<dyn Any>>);

impl Owner {
    fn array<T: 'static>(&mut self, values: Vec<T>) -> (*const T, i32) {
        let shown = (values.as_ptr(), values.len() as i32);
        self.0.push(Box::new(values));
        shown
    }

    fn text(&mut self, text: &str) -> *const c_char {
        self.array(c_text(text).into_bytes_with_nul()).0.cast()
    }
}

#[repr(C)]
struct Broker {
    id: i32,
    host: *const c_char,
    port: i32,
}

fn broker(handle: &Handle) -> Broker {
    let host = handle.client.base.node.map_or(HOST, |node| &node.host).as_ptr();
    Broker { id: BROKER_ID, host, port: PORT.into() }
}

#[repr(C)]
struct PartitionInfo {
    id: i32,
    error: Code,
    leader: i32,
    replica_count: i32,
    replicas: &'static i32,
    in_sync_count: i32,
    in_sync: &'static i32,
}

#[repr(C)]
struct TopicInfo {
    name: *const c_char,
    partition_count: i32,
    partitions: *const PartitionInfo,
    error: Code,
}

#[repr(C)]
struct Metadata {
    broker_count: i32,
    brokers: *const Broker,
    topic_count: i32,
    topics: *const TopicInfo,
    origin_id: i32,
    origin_name: *const c_char,
    owner: Owner,
}

#[repr(C)]
struct MemberInfo {
    id: *const c_char,
    client_id: *const c_char,
    host: *const c_char,
    subscription: *const u8,
    subscription_len: i32,
    assignment: *const u8,
    assignment_len: i32,
}

#[repr(C)]
struct GroupInfo {
    broker: Broker,
    name: *const c_char,
    error: Code,
    state: *const c_char,
    protocol_type: *const c_char,
    protocol: *const c_char,
    members: *const MemberInfo,
    member_count: i32,
}

#[repr(C)]
struct Groups {
    groups: *const GroupInfo,
    count: i32,
    owner: Owner,
}

/// Kafka's names for the states and the types of groups, by their numbers.
const STATES: [&CStr; 6] =
    [c"Unknown", c"PreparingRebalance", c"CompletingRebalance", c"Stable", c"Dead", c"Empty"];
const TYPES: [&CStr; 3] = [c"Unknown", c"Consumer", c"Classic"];

pub(super) fn name_in(names: &[&'static CStr], number: i32) -> *const c_char {
    usize::try_from(number).ok().and_then(|at| names.get(at)).unwrap_or(&names[0]).as_ptr()
}

fn number_in(names: &[&CStr], name: Text) -> i32 {
    let is_it = |known: &&CStr| name.bytes().is_some_and(|name| name.eq_ignore_ascii_case(known.to_bytes()));
    names.iter().position(is_it).unwrap_or(0) as i32
}

fn show_topics(handle: &Handle, topics: Vec<(String, Result<u32>)>) -> Box<Metadata> {
    let mut owner = Owner::default();
    let partition = |id: u32| PartitionInfo {
        id: id.cast_signed(),
        error: Code::NO_ERROR,
        leader: BROKER_ID,
        replica_count: 1,
        replicas: &BROKER_ID,
        in_sync_count: 1,
        in_sync: &BROKER_ID,
    };
    let topic = |(name, found): (String, Result<u32>)| {
        let error = Code::of(&found);
        let (partitions, partition_count) = owner.array((0..found.unwrap_or(0)).map(partition).collect());
        TopicInfo { name: owner.text(&name), partition_count, partitions, error }
    };
    let topics = topics.into_iter().map(topic).collect();
    let (topics, topic_count) = owner.array(topics);
    let (brokers, broker_count) = owner.array(vec![broker(handle)]);
    let origin_id = BROKER_ID;
    let origin_name = broker(handle).host;
    Box::new(Metadata { broker_count, brokers, topic_count, topics, origin_id, origin_name, owner })
}

/// Encodes topics, each followed by more bytes, in version 0 of the protocol of Kafka's consumers.
fn encode<'t>(topics: impl ExactSizeIterator<Item = (&'t str, Vec<u8>)>) -> Vec<u8> {
    let mut bytes = [&[0, 0][..], &(topics.len() as i32).to_be_bytes()].concat();
    for (name, rest) in topics {
        bytes.extend([&(name.len() as i16).to_be_bytes(), name.as_bytes(), &rest].concat());
    }
    // There is no user data.
    bytes.extend(0_i32.to_be_bytes());
    bytes
}

fn encode_assignment(assignment: &[TopicPartition]) -> Vec<u8> {
    let mut topics = BTreeMap::<&str, Vec<i32>>::new();
    for one in assignment.iter() {
        topics.entry(&one.topic).or_default().push(one.partition);
    }
    let counted =
        |numbers: Vec<i32>| [numbers.len() as i32].into_iter().chain(numbers).flat_map(i32::to_be_bytes);
    encode(topics.into_iter().map(|(name, numbers)| (name, counted(numbers).collect())))
}

fn show_member(owner: &mut Owner, member: &MemberDescription) -> MemberInfo {
    let (subscription, subscription_len) =
        owner.array(encode(member.topics.iter().map(|t| (t.as_str(), Vec::new()))));
    let (assignment, assignment_len) = owner.array(encode_assignment(&member.assignment));
    let id = owner.text(&member.member_id);
    let client_id = owner.text(&member.client_id);
    MemberInfo {
        id,
        client_id,
        host: HOST.as_ptr(),
        subscription,
        subscription_len,
        assignment,
        assignment_len,
    }
}

fn show_groups(handle: &Handle, groups: &[GroupDescription]) -> Box<Groups> {
    let mut owner = Owner::default();
    let group = |group: &GroupDescription| {
        let members = group.members.iter().map(|member| show_member(&mut owner, member)).collect();
        let (members, member_count) = owner.array(members);
        GroupInfo {
            broker: broker(handle),
            name: owner.text(&group.group),
            error: Code::NO_ERROR,
            state: name_in(&STATES, state_number(group.state)),
            protocol_type: c"consumer".as_ptr(),
            protocol: owner.text(admin::assignor(group)),
            members,
            member_count,
        }
    };
    let groups = groups.iter().map(group).collect();
    let (groups, count) = owner.array(groups);
    Box::new(Groups { groups, count, owner })
}

exports!(
    /// Without a topic this returns all, also if the program asks only for those that it has used.
    fn rd_kafka_metadata(
        handle: &Handle,
        wants_all: i32,
        only: Option<&Topic>,
        out: Out<'_, Box<Metadata>>,
        _timeout_ms: i32,
    ) -> Code {
        let only = if wants_all == 0 { only.map(|topic| topic.name.as_str()) } else { None };
        let topics = admin::metadata(&handle.client.base, only);
        handle.code(topics.map(|topics| put(out, show_topics(handle, topics))))
    }

    fn rd_kafka_metadata_destroy(metadata: Option<Box<Metadata>>) {
        drop(metadata);
    }

    fn rd_kafka_list_groups(
        handle: &Handle,
        only: Text,
        out: Out<'_, Box<Groups>>,
        _timeout_ms: i32,
    ) -> Code {
        let groups = handle
            .client
            .base
            .store()
            .and_then(|store| admin::describe_groups(&store, only.get().as_deref()));
        handle.code(groups.map(|groups| put(out, show_groups(handle, &groups))))
    }

    fn rd_kafka_group_list_destroy(groups: Option<Box<Groups>>) {
        drop(groups);
    }

    fn rd_kafka_consumer_group_state_name(state: i32) -> *const c_char {
        name_in(&STATES, state)
    }

    fn rd_kafka_consumer_group_state_code(name: Text) -> i32 {
        number_in(&STATES, name)
    }

    fn rd_kafka_consumer_group_type_name(kind: i32) -> *const c_char {
        name_in(&TYPES, kind)
    }

    fn rd_kafka_consumer_group_type_code(name: Text) -> i32 {
        number_in(&TYPES, name)
    }

    fn rd_kafka_query_watermark_offsets(
        handle: &Handle,
        topic: Text,
        partition: i32,
        low: Out<'_, i64>,
        high: Out<'_, i64>,
        _timeout_ms: i32,
    ) -> Code {
        let base = &handle.client.base;
        let marks = base.watermarks(&(topic.string(), partition), base.isolation_level());
        match handle.code(marks.map(|marks| (put(low, marks.0), put(high, marks.1)))) {
            Code::UNKNOWN_TOPIC_OR_PART => Code::_UNKNOWN_PARTITION,
            code => code,
        }
    }

    fn rd_kafka_get_watermark_offsets(
        handle: &Handle,
        topic: Text,
        partition: i32,
        low: Out<'_, i64>,
        high: Out<'_, i64>,
    ) -> Code {
        let consumer = handle.client.consumer.as_ref();
        let key = (topic.string(), partition);
        let marks = consumer.and_then(|consumer| consumer.state.lock().readers.watermarks(&key));
        put(low, marks.map_or(INVALID, |marks| marks.0));
        put(high, marks.map_or(INVALID, |marks| marks.1));
        Code::NO_ERROR
    }

    fn rd_kafka_offsets_for_times(handle: &Handle, list: &mut List, _timeout_ms: i32) -> Code {
        handle.code(list.update(|entries| admin::offsets_for_times(&handle.client.base, entries)))
    }
);
