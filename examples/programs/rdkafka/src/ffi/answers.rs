//! Reading the answers to admin requests. The result of a request is its event, and each of its parts is an [`Item`].

use std::ffi::{CStr, CString, c_char};
use std::ptr;

use logstead::TopicPartition;
use logstead::groups::MemberDescription;

use super::admin::kind;
use super::errors::{ErrorObject, text_or_null};
use super::events::ShownEvent;
use super::lists::{Element, List};
use super::metadata::name_in;
use super::raw::{Opaque, Out, Pointers, put};
use crate::admin::{
    self, BROKER_ID, CLASSIC_GROUP, DEAD_GROUP, Detail, HOST, RESOURCE_TOPIC, Subject, state_number,
};
use crate::error::{Code, Result};
use crate::message::c_text;
use crate::offsets::{Entry, INVALID};
use crate::stores::{Node, PORT};

/// The first field of each object that has a broker, which is also the array of all its brokers. `rd_kafka_Node_t` is a
/// [`Node`].
pub(super) type OnNode = Option<&'static Node>;

/// `rd_kafka_TopicPartitionInfo_t`.
#[repr(C)]
struct Partition(OnNode, i32);

/// A topic, group, resource or offset, in a request or in an answer. Each uses some of the fields.
#[derive(Default)]
#[repr(C)]
pub(super) struct Item {
    node: OnNode,
    pub(super) subject: Subject,
    name: CString,
    error: Option<ErrorObject>,
    offsets: Option<Box<List>>,
    offset: Option<(Element, i64)>,
    settings: Pointers<Setting>,
    partitions: Pointers<Partition>,
    id: Uuid,
    state: i32,
    assignor: CString,
    members: Vec<Member>,
}

/// `rd_kafka_ConfigEntry_t`.
struct Setting {
    name: CString,
    value: CString,
    is_set: bool,
}

/// `rd_kafka_MemberDescription_t`.
struct Member {
    id: CString,
    client_id: CString,
    instance_id: Option<CString>,
    assignment: Box<List>,
}

/// `rd_kafka_Uuid_t`.
#[derive(Clone)]
struct Uuid {
    bits: u128,
    base64: CString,
}

const BASE64: &[u8; 64] = b"ABCDEFGHIJKLMNOPQRSTUVWXYZabcdefghijklmnopqrstuvwxyz0123456789+/";

impl Uuid {
    fn new(bits: u128) -> Uuid {
        // The last of the 22 characters has only two bits.
        let digits = (0..21).map(|at| bits >> (122 - 6 * at)).chain([bits << 4]);
        let text: String = digits.map(|digit| char::from(BASE64[digit as usize & 63])).collect();
        Uuid { bits, base64: c_text(&text) }
    }

    /// Reads the id of a topic, which has the alphabet for URLs.
    fn of_topic(id: &str) -> Uuid {
        let id = id.replace('-', "+").replace('_', "/");
        let digits =
            id.bytes().map(|byte| BASE64.iter().position(|known| *known == byte).unwrap_or(0) as u128);
        Uuid::new(
            digits
                .enumerate()
                .fold(0, |bits, (at, six)| if at < 21 { bits << 6 | six } else { bits << 2 | six >> 4 }),
        )
    }
}

impl Default for Uuid {
    fn default() -> Uuid {
        Uuid::new(0)
    }
}

impl Item {
    pub(super) fn of_subject(subject: Subject) -> Item {
        Item { name: c_text(&subject.name), subject, ..Item::default() }
    }

    pub(super) fn new((name, outcome): &(String, Result<Detail>), node: OnNode) -> Item {
        let mut item =
            Item::of_subject(Subject { name: name.clone(), resource: RESOURCE_TOPIC, ..Subject::default() });
        item.node = node;
        match outcome {
            Err(error) => item.error = Some(error.clone().into()),
            Ok(Detail::Nothing) => {}
            Ok(Detail::MissingGroup) => item.state = DEAD_GROUP,
            Ok(Detail::Offsets(entries)) => item.offsets = Some(List::new(entries)),
            Ok(Detail::Offset(entry, timestamp)) => item.offset = Some((Element::new(entry), *timestamp)),
            Ok(Detail::Topic { partitions, id }) => {
                item.partitions = (0..partitions.cast_signed()).map(|id| Partition(node, id)).collect();
                item.id = id.as_deref().map(Uuid::of_topic).unwrap_or_default();
            }
            Ok(Detail::Settings(settings)) => {
                let setting = |(name, value, is_set): &(&str, String, bool)| Setting {
                    name: c_text(name),
                    value: c_text(value),
                    is_set: *is_set,
                };
                item.settings = settings.iter().map(setting).collect();
            }
            Ok(Detail::Group(group)) => {
                item.state = state_number(group.state);
                item.assignor = c_text(admin::assignor(group));
                item.members = group.members.iter().map(Member::new).collect();
            }
        }
        item
    }

    fn code(&self) -> Code {
        self.error.as_ref().map_or(Code::NO_ERROR, |error| error.code)
    }

    fn offsets(&self) -> *const List {
        self.offsets.as_deref().map_or(ptr::null(), ptr::from_ref)
    }
}

impl Member {
    fn new(member: &MemberDescription) -> Member {
        let entry = |one: &TopicPartition| Entry::new((one.topic.to_string(), one.partition), INVALID);
        Member {
            id: c_text(&member.member_id),
            client_id: c_text(&member.client_id),
            instance_id: member.instance_id.as_deref().map(c_text),
            assignment: List::new(&member.assignment.iter().map(entry).collect::<Vec<_>>()),
        }
    }
}

/// Defines the functions that return an event as the result of its kind.
macro_rules! results {
    ($($name:ident = $kind:ident,)*) => {$(exports!(
        fn $name(event: Option<&ShownEvent>) -> *const ShownEvent {
            event.filter(|event| event.kind == kind::$kind).map_or(ptr::null(), ptr::from_ref)
        }
    );)*};
}

results! {
    rd_kafka_event_CreateTopics_result = CREATE_TOPICS,
    rd_kafka_event_DeleteTopics_result = DELETE_TOPICS,
    rd_kafka_event_CreatePartitions_result = CREATE_PARTITIONS,
    rd_kafka_event_AlterConfigs_result = ALTER_CONFIGS,
    rd_kafka_event_IncrementalAlterConfigs_result = INCREMENTAL_ALTER_CONFIGS,
    rd_kafka_event_DescribeConfigs_result = DESCRIBE_CONFIGS,
    rd_kafka_event_DeleteRecords_result = DELETE_RECORDS,
    rd_kafka_event_DeleteGroups_result = DELETE_GROUPS,
    rd_kafka_event_ListConsumerGroups_result = LIST_GROUPS,
    rd_kafka_event_DescribeConsumerGroups_result = DESCRIBE_GROUPS,
    rd_kafka_event_ListConsumerGroupOffsets_result = LIST_GROUP_OFFSETS,
    rd_kafka_event_AlterConsumerGroupOffsets_result = ALTER_GROUP_OFFSETS,
    rd_kafka_event_DescribeTopics_result = DESCRIBE_TOPICS,
    rd_kafka_event_DescribeCluster_result = DESCRIBE_CLUSTER,
    rd_kafka_event_ListOffsets_result = LIST_OFFSETS,
}

alike! {
    rd_kafka_CreateTopics_result_topics
    | rd_kafka_DeleteTopics_result_topics
    | rd_kafka_CreatePartitions_result_topics
    | rd_kafka_DescribeTopics_result_topics
    | rd_kafka_AlterConfigs_result_resources
    | rd_kafka_IncrementalAlterConfigs_result_resources
    | rd_kafka_DescribeConfigs_result_resources
    | rd_kafka_DeleteGroups_result_groups
    // Python's client reads the result of DeleteGroups with this function.
    | rd_kafka_DeleteConsumerGroupOffsets_result_groups
    | rd_kafka_DescribeConsumerGroups_result_groups
    | rd_kafka_ListConsumerGroupOffsets_result_groups
    | rd_kafka_AlterConsumerGroupOffsets_result_groups
    | rd_kafka_ListConsumerGroups_result_valid
    | rd_kafka_ListOffsets_result_infos: fn(result: &ShownEvent, count: Out<'_, usize>) -> *const *const Item {
        result.show_items(count)
    }

    rd_kafka_topic_result_name
    | rd_kafka_group_result_name
    | rd_kafka_ConfigResource_name
    | rd_kafka_TopicDescription_name
    | rd_kafka_ConsumerGroupListing_group_id
    | rd_kafka_ConsumerGroupDescription_group_id: fn(item: &Item) -> *const c_char {
        item.name.as_ptr()
    }

    rd_kafka_topic_result_error | rd_kafka_ConfigResource_error: fn(item: &Item) -> Code {
        item.code()
    }

    rd_kafka_topic_result_error_string | rd_kafka_ConfigResource_error_string: fn(item: &Item) -> *const c_char {
        text_or_null(item.error.as_ref())
    }

    rd_kafka_group_result_error
    | rd_kafka_TopicDescription_error
    | rd_kafka_ConsumerGroupDescription_error: fn(item: &Item) -> *const ErrorObject {
        item.error.as_ref().map_or(ptr::null(), ptr::from_ref)
    }

    rd_kafka_ConsumerGroupListing_state | rd_kafka_ConsumerGroupDescription_state: fn(item: &Item) -> i32 {
        item.state
    }

    rd_kafka_ConsumerGroupListing_type | rd_kafka_ConsumerGroupDescription_type: fn(_item: &Item) -> i32 {
        CLASSIC_GROUP
    }

    rd_kafka_TopicPartitionInfo_leader
    | rd_kafka_ConsumerGroupDescription_coordinator
    | rd_kafka_DescribeCluster_result_controller: fn(of: &OnNode) -> OnNode {
        *of
    }

    rd_kafka_TopicPartitionInfo_isr
    | rd_kafka_TopicPartitionInfo_replicas
    | rd_kafka_DescribeCluster_result_nodes: fn(of: &OnNode, count: Out<'_, usize>) -> *const OnNode {
        put(count, usize::from(of.is_some()));
        of
    }

    rd_kafka_MemberDescription_host
    | rd_kafka_DescribeCluster_result_cluster_id: fn(_of: Opaque) -> *const c_char {
        HOST.as_ptr()
    }

    // These lists are always empty.
    rd_kafka_ConfigEntry_synonyms
    | rd_kafka_ListConsumerGroups_result_errors
    | rd_kafka_TopicDescription_authorized_operations
    | rd_kafka_DescribeCluster_result_authorized_operations
    | rd_kafka_ConsumerGroupDescription_authorized_operations: fn(_of: Opaque, count: Out<'_, usize>) -> *const u8 {
        put(count, 0);
        ptr::null()
    }

    // These are always false, null or 0.
    rd_kafka_ConfigEntry_is_read_only
    | rd_kafka_ConfigEntry_is_sensitive
    | rd_kafka_ConfigEntry_is_synonym
    | rd_kafka_ConsumerGroupListing_is_simple_consumer_group
    | rd_kafka_ConsumerGroupDescription_is_simple_consumer_group
    | rd_kafka_MemberDescription_target_assignment
    | rd_kafka_Node_rack: fn(_of: Opaque) -> usize {
        0
    }
}

/// The numbers of `rd_kafka_ConfigSource_t` that a topic's setting can have.
const SET_FOR_TOPIC: i32 = 1;
const DEFAULT: i32 = 5;

const SOURCES: [&CStr; 6] = [
    c"UNKNOWN_CONFIG",
    c"DYNAMIC_TOPIC_CONFIG",
    c"DYNAMIC_BROKER_CONFIG",
    c"DYNAMIC_DEFAULT_BROKER_CONFIG",
    c"STATIC_BROKER_CONFIG",
    c"DEFAULT_CONFIG",
];

exports!(
    fn rd_kafka_DeleteRecords_result_offsets(result: &ShownEvent) -> *const List {
        result.items().first().map_or(ptr::null(), Item::offsets)
    }

    fn rd_kafka_group_result_partitions(item: &Item) -> *const List {
        item.offsets()
    }

    fn rd_kafka_ListOffsetsResultInfo_topic_partition(item: &Item) -> *const Element {
        item.offset.as_ref().map_or(ptr::null(), |(element, _)| element)
    }

    fn rd_kafka_ListOffsetsResultInfo_timestamp(item: &Item) -> i64 {
        item.offset.as_ref().map_or(-1, |(_, timestamp)| *timestamp)
    }

    fn rd_kafka_ConfigResource_type(item: &Item) -> i32 {
        item.subject.resource
    }

    fn rd_kafka_ConfigResource_configs(item: &Item, count: Out<'_, usize>) -> *const *const Setting {
        item.settings.show(count)
    }

    fn rd_kafka_ConfigEntry_name(setting: &Setting) -> *const c_char {
        setting.name.as_ptr()
    }

    fn rd_kafka_ConfigEntry_value(setting: &Setting) -> *const c_char {
        setting.value.as_ptr()
    }

    fn rd_kafka_ConfigEntry_source(setting: &Setting) -> i32 {
        if setting.is_set { SET_FOR_TOPIC } else { DEFAULT }
    }

    fn rd_kafka_ConfigEntry_is_default(setting: &Setting) -> i32 {
        (!setting.is_set).into()
    }

    fn rd_kafka_ConfigSource_name(source: i32) -> *const c_char {
        name_in(&SOURCES, source)
    }

    fn rd_kafka_ResourceType_name(resource: i32) -> *const c_char {
        name_in(&[c"UNKNOWN", c"ANY", c"TOPIC", c"GROUP", c"BROKER", c"TRANSACTIONAL_ID"], resource)
    }

    fn rd_kafka_TopicDescription_partitions(item: &Item, count: Out<'_, usize>) -> *const *const Partition {
        item.partitions.show(count)
    }

    fn rd_kafka_TopicDescription_topic_id(item: &Item) -> *const Uuid {
        &item.id
    }

    fn rd_kafka_TopicDescription_is_internal(item: &Item) -> i32 {
        [c"__consumer_offsets", c"__transaction_state"].contains(&&*item.name).into()
    }

    fn rd_kafka_TopicPartitionInfo_partition(partition: &Partition) -> i32 {
        partition.1
    }

    fn rd_kafka_Node_id(_node: &Node) -> i32 {
        BROKER_ID
    }

    fn rd_kafka_Node_host(node: &Node) -> *const c_char {
        node.host.as_ptr()
    }

    fn rd_kafka_Node_port(_node: &Node) -> u16 {
        PORT
    }

    fn rd_kafka_ConsumerGroupDescription_partition_assignor(item: &Item) -> *const c_char {
        item.assignor.as_ptr()
    }

    fn rd_kafka_ConsumerGroupDescription_member_count(item: &Item) -> usize {
        item.members.len()
    }

    fn rd_kafka_ConsumerGroupDescription_member(item: &Item, at: usize) -> *const Member {
        item.members.get(at).map_or(ptr::null(), ptr::from_ref)
    }

    fn rd_kafka_MemberDescription_consumer_id(member: &Member) -> *const c_char {
        member.id.as_ptr()
    }

    fn rd_kafka_MemberDescription_client_id(member: &Member) -> *const c_char {
        member.client_id.as_ptr()
    }

    fn rd_kafka_MemberDescription_group_instance_id(member: &Member) -> *const c_char {
        member.instance_id.as_ref().map_or(ptr::null(), |id| id.as_ptr())
    }

    fn rd_kafka_MemberDescription_assignment(member: &Member) -> *const List {
        &*member.assignment
    }

    /// An assignment is its list.
    fn rd_kafka_MemberAssignment_partitions(assignment: *const List) -> *const List {
        assignment
    }

    fn rd_kafka_Uuid_new(high: i64, low: i64) -> Option<Box<Uuid>> {
        Some(Box::new(Uuid::new(u128::from(high.cast_unsigned()) << 64 | u128::from(low.cast_unsigned()))))
    }

    fn rd_kafka_Uuid_copy(id: &Uuid) -> Option<Box<Uuid>> {
        Some(Box::new(id.clone()))
    }

    fn rd_kafka_Uuid_destroy(id: Option<Box<Uuid>>) {
        drop(id);
    }

    fn rd_kafka_Uuid_base64str(id: &Uuid) -> *const c_char {
        id.base64.as_ptr()
    }

    fn rd_kafka_Uuid_most_significant_bits(id: &Uuid) -> i64 {
        (id.bits >> 64) as i64
    }

    fn rd_kafka_Uuid_least_significant_bits(id: &Uuid) -> i64 {
        id.bits as i64
    }
);

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_id_of_a_topic_keeps_its_bits() {
        let id = Uuid::of_topic("S44MOp8dTieKVhwtPk9aaw");
        assert_eq!(id.bits, 0x4b8e_0c3a_9f1d_4e27_8a56_1c2d_3e4f_5a6b);
        assert_eq!(&*id.base64, c"S44MOp8dTieKVhwtPk9aaw");
        assert_eq!(&*Uuid::of_topic("_-4MOp8dTieKVhwtPk9aaw").base64, c"/+4MOp8dTieKVhwtPk9aaw");
    }
}
