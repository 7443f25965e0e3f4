//! Building the requests of an admin client, and sending them.

use super::answers::Item;
use super::client::Handle;
use super::errors::{Outcome, explain};
use super::lists::List;
use super::queues::QueueRef;
use super::raw::{Array, Buffer, Opaque, Size, Text};
use crate::admin::{BROKER_ID, Edit, Operation, Options, Request, Subject};
use crate::error::Code;
use crate::settings::require;

/// The types of the events that answer.
pub(super) mod kind {
    pub(in crate::ffi) const CREATE_TOPICS: i32 = 100;
    pub(in crate::ffi) const DELETE_TOPICS: i32 = 101;
    pub(in crate::ffi) const CREATE_PARTITIONS: i32 = 102;
    pub(in crate::ffi) const ALTER_CONFIGS: i32 = 103;
    pub(in crate::ffi) const DESCRIBE_CONFIGS: i32 = 104;
    pub(in crate::ffi) const DELETE_RECORDS: i32 = 105;
    pub(in crate::ffi) const DELETE_GROUPS: i32 = 106;
    pub(in crate::ffi) const LIST_GROUPS: i32 = 1 << 13;
    pub(in crate::ffi) const DESCRIBE_GROUPS: i32 = 1 << 14;
    pub(in crate::ffi) const LIST_GROUP_OFFSETS: i32 = 1 << 15;
    pub(in crate::ffi) const ALTER_GROUP_OFFSETS: i32 = 1 << 16;
    pub(in crate::ffi) const INCREMENTAL_ALTER_CONFIGS: i32 = 1 << 17;
    pub(in crate::ffi) const DESCRIBE_TOPICS: i32 = 1 << 20;
    pub(in crate::ffi) const DESCRIBE_CLUSTER: i32 = 1 << 21;
    pub(in crate::ffi) const LIST_OFFSETS: i32 = 1 << 22;
}

impl Handle {
    pub(super) fn request(
        &self,
        (operation, kind): (Operation, i32),
        subjects: Vec<Subject>,
        options: Option<&Options>,
        queue: QueueRef,
    ) {
        let request = Request { kind, operation, subjects, options: options.cloned().unwrap_or_default() };
        self.client.request(request, queue.queue().unwrap_or_else(|| self.client.base.main.clone()));
    }
}

fn named(name: Text) -> Subject {
    Subject { name: name.string(), ..Subject::default() }
}

fn item(subject: Subject) -> Option<Box<Item>> {
    Some(Box::new(Item::of_subject(subject)))
}

/// Adds the brokers of the next new partition.
fn place(item: &mut Item, at: i32, brokers: Option<&[i32]>) -> crate::error::Result<()> {
    let subject = &mut item.subject;
    require(subject.replicas.is_none(), "name the number of replicas or their brokers, but not both")?;
    require(
        usize::try_from(at) == Ok(subject.placement.len()),
        "name the brokers of the partitions in order",
    )?;
    subject.placement.push(brokers.unwrap_or_default().to_vec());
    Ok(())
}

fn add_setting(item: &mut Item, name: Text, edit: Edit, value: Text) -> crate::error::Result<()> {
    require(name.bytes().is_some_and(|name| !name.is_empty()), "a setting needs a name")?;
    item.subject.settings.push((name.string(), edit, value.get().map(Into::into)));
    Ok(())
}

/// Defines the functions that destroy a part of a request, and the one that sends an array of such parts.
macro_rules! requests {
    ($($($send:ident = $operation:ident $kind:ident),+; $destroy:ident, $destroy_array:ident;)*) => {$(exports!(
        $(fn $send(handle: &Handle, items: Array<&Item>, count: usize, options: Option<&Options>, queue: QueueRef) {
            // SAFETY: `count` is the length of `items`.
            let subjects = unsafe { items.get(count) }.unwrap_or_default().iter().map(|item| item.subject.clone());
            handle.request((Operation::$operation, kind::$kind), subjects.collect(), options, queue);
        })+

        fn $destroy(item: Option<Box<Item>>) {
            drop(item);
        }

        fn $destroy_array(items: *mut Option<Box<Item>>, count: usize) {
            for at in 0..count {
                // SAFETY: by the contract, the array has this many parts, which the program does not use again.
                drop(unsafe { items.add(at).read() });
            }
        }
    );)*};
}

requests! {
    rd_kafka_CreateTopics = CreateTopics CREATE_TOPICS;
    rd_kafka_NewTopic_destroy, rd_kafka_NewTopic_destroy_array;

    rd_kafka_DeleteTopics = DeleteTopics DELETE_TOPICS;
    rd_kafka_DeleteTopic_destroy, rd_kafka_DeleteTopic_destroy_array;

    rd_kafka_CreatePartitions = CreatePartitions CREATE_PARTITIONS;
    rd_kafka_NewPartitions_destroy, rd_kafka_NewPartitions_destroy_array;

    rd_kafka_DescribeConfigs = DescribeConfigs DESCRIBE_CONFIGS,
    rd_kafka_AlterConfigs = AlterConfigs ALTER_CONFIGS,
    rd_kafka_IncrementalAlterConfigs = IncrementalAlterConfigs INCREMENTAL_ALTER_CONFIGS;
    rd_kafka_ConfigResource_destroy, rd_kafka_ConfigResource_destroy_array;

    rd_kafka_DeleteRecords = DeleteRecords DELETE_RECORDS;
    rd_kafka_DeleteRecords_destroy, rd_kafka_DeleteRecords_destroy_array;

    rd_kafka_DeleteGroups = DeleteGroups DELETE_GROUPS;
    rd_kafka_DeleteGroup_destroy, rd_kafka_DeleteGroup_destroy_array;

    rd_kafka_ListConsumerGroupOffsets = ListGroupOffsets LIST_GROUP_OFFSETS;
    rd_kafka_ListConsumerGroupOffsets_destroy, rd_kafka_ListConsumerGroupOffsets_destroy_array;

    rd_kafka_AlterConsumerGroupOffsets = AlterGroupOffsets ALTER_GROUP_OFFSETS;
    rd_kafka_AlterConsumerGroupOffsets_destroy, rd_kafka_AlterConsumerGroupOffsets_destroy_array;
}

/// `rd_kafka_TopicCollection_t`.
struct Topics(Vec<Subject>);

exports!(
    fn rd_kafka_AdminOptions_new(_handle: Opaque, _operation: i32) -> Option<Box<Options>> {
        Some(Box::default())
    }

    fn rd_kafka_AdminOptions_destroy(options: Option<Box<Options>>) {
        drop(options);
    }

    fn rd_kafka_AdminOptions_set_opaque(options: &mut Options, opaque: Opaque) {
        options.opaque = opaque.0;
    }

    /// A request waits for nothing but the disk, so it always runs to its end.
    fn rd_kafka_AdminOptions_set_request_timeout(
        _options: &mut Options,
        ms: i32,
        buffer: Buffer,
        size: Size,
    ) -> Code {
        explain(require(ms >= 0, "the timeout must not be negative"), buffer, size)
    }

    fn rd_kafka_AdminOptions_set_operation_timeout(
        _options: &mut Options,
        ms: i32,
        buffer: Buffer,
        size: Size,
    ) -> Code {
        explain(require(ms >= -1, "the timeout must be at least -1"), buffer, size)
    }

    fn rd_kafka_AdminOptions_set_validate_only(
        options: &mut Options,
        is_on: i32,
        _buffer: Buffer,
        _size: Size,
    ) -> Code {
        options.validates_only = is_on != 0;
        Code::NO_ERROR
    }

    fn rd_kafka_AdminOptions_set_broker(_options: &mut Options, id: i32, buffer: Buffer, size: Size) -> Code {
        explain(require(id == BROKER_ID, "a store is one broker, whose id is 1"), buffer, size)
    }

    /// The offsets that a store returns are always stable.
    fn rd_kafka_AdminOptions_set_require_stable_offsets(_options: &mut Options, _is_on: i32) -> Outcome {
        Ok(()).into()
    }

    fn rd_kafka_AdminOptions_set_include_authorized_operations(
        _options: &mut Options,
        is_on: i32,
    ) -> Outcome {
        if is_on == 0 { Ok(()) } else { Err(crate::error::Error::unsupported("authorized operations")) }
            .into()
    }

    fn rd_kafka_AdminOptions_set_isolation_level(options: &mut Options, level: i32) -> Outcome {
        options.reads_committed = level == 1;
        require(matches!(level, 0 | 1), "the isolation level must be 0 or 1").into()
    }

    fn rd_kafka_AdminOptions_set_match_consumer_group_states(
        options: &mut Options,
        all: Array<i32>,
        count: usize,
    ) -> Outcome {
        // SAFETY: `count` is the length of `all`.
        options.states = unsafe { all.get(count) }.unwrap_or_default().to_vec();
        Ok(()).into()
    }

    fn rd_kafka_AdminOptions_set_match_consumer_group_types(
        options: &mut Options,
        all: Array<i32>,
        count: usize,
    ) -> Outcome {
        // SAFETY: `count` is the length of `all`.
        options.types = unsafe { all.get(count) }.unwrap_or_default().to_vec();
        Ok(()).into()
    }

    fn rd_kafka_NewTopic_new(
        name: Text,
        partitions: i32,
        replicas: i32,
        buffer: Buffer,
        size: Size,
    ) -> Option<Box<Item>> {
        if partitions < -1 || replicas < -1 {
            buffer.write(
                size,
                "the numbers of partitions and replicas must be positive, or -1 for the default",
            );
            return None;
        }
        item(Subject {
            partitions: partitions.try_into().ok(),
            replicas: replicas.try_into().ok(),
            ..named(name)
        })
    }

    fn rd_kafka_NewTopic_set_config(item: &mut Item, name: Text, value: Text) -> Code {
        Code::of(&add_setting(item, name, Edit::Set, value))
    }

    fn rd_kafka_NewTopic_set_replica_assignment(
        item: &mut Item,
        partition: i32,
        brokers: Array<i32>,
        count: usize,
        buffer: Buffer,
        size: Size,
    ) -> Code {
        // SAFETY: `count` is the length of `brokers`.
        explain(place(item, partition, unsafe { brokers.get(count) }), buffer, size)
    }

    fn rd_kafka_NewPartitions_new(
        name: Text,
        total: usize,
        _buffer: Buffer,
        _size: Size,
    ) -> Option<Box<Item>> {
        item(Subject { partitions: Some(total.try_into().unwrap_or(u32::MAX)), ..named(name) })
    }

    fn rd_kafka_NewPartitions_set_replica_assignment(
        item: &mut Item,
        at: i32,
        brokers: Array<i32>,
        count: usize,
        buffer: Buffer,
        size: Size,
    ) -> Code {
        // SAFETY: `count` is the length of `brokers`.
        explain(place(item, at, unsafe { brokers.get(count) }), buffer, size)
    }

    fn rd_kafka_DeleteTopic_new(name: Text) -> Option<Box<Item>> {
        item(named(name))
    }

    fn rd_kafka_DeleteGroup_new(name: Text) -> Option<Box<Item>> {
        item(named(name))
    }

    fn rd_kafka_ConfigResource_new(resource: i32, name: Text) -> Option<Box<Item>> {
        item(Subject { resource, ..named(name) })
    }

    fn rd_kafka_ConfigResource_set_config(item: &mut Item, name: Text, value: Text) -> Code {
        Code::of(&add_setting(item, name, Edit::Set, value))
    }

    fn rd_kafka_ConfigResource_add_incremental_config(
        item: &mut Item,
        name: Text,
        edit: i32,
        value: Text,
    ) -> Outcome {
        let edit = usize::try_from(edit)
            .ok()
            .and_then(|at| [Edit::Set, Edit::Delete, Edit::Append, Edit::Subtract].get(at));
        let edit = edit.filter(|edit| **edit == Edit::Delete || value.bytes().is_some());
        let edit =
            edit.ok_or_else(|| Code::_INVALID_ARG.because("the operation is unknown, or it needs a value"));
        edit.and_then(|edit| add_setting(item, name, *edit, value)).into()
    }

    fn rd_kafka_DeleteRecords_new(offsets: &List) -> Option<Box<Item>> {
        item(Subject { offsets: Some(offsets.entries()), ..Subject::default() })
    }

    fn rd_kafka_ListConsumerGroupOffsets_new(group: Text, partitions: Option<&List>) -> Option<Box<Item>> {
        item(Subject { offsets: partitions.map(List::entries), ..named(group) })
    }

    fn rd_kafka_AlterConsumerGroupOffsets_new(group: Text, offsets: Option<&List>) -> Option<Box<Item>> {
        item(Subject { offsets: offsets.map(List::entries), ..named(group) })
    }

    fn rd_kafka_TopicCollection_of_topic_names(names: Array<Text>, count: usize) -> Option<Box<Topics>> {
        // SAFETY: `count` is the length of `names`.
        Some(Box::new(Topics(
            unsafe { names.get(count) }.unwrap_or_default().iter().copied().map(named).collect(),
        )))
    }

    fn rd_kafka_TopicCollection_destroy(topics: Option<Box<Topics>>) {
        drop(topics);
    }

    fn rd_kafka_DescribeTopics(handle: &Handle, topics: &Topics, options: Option<&Options>, queue: QueueRef) {
        handle.request((Operation::DescribeTopics, kind::DESCRIBE_TOPICS), topics.0.clone(), options, queue);
    }

    fn rd_kafka_DescribeCluster(handle: &Handle, options: Option<&Options>, queue: QueueRef) {
        handle.request((Operation::DescribeCluster, kind::DESCRIBE_CLUSTER), Vec::new(), options, queue);
    }

    fn rd_kafka_ListConsumerGroups(handle: &Handle, options: Option<&Options>, queue: QueueRef) {
        handle.request((Operation::ListGroups, kind::LIST_GROUPS), Vec::new(), options, queue);
    }

    fn rd_kafka_DescribeConsumerGroups(
        handle: &Handle,
        names: Array<Text>,
        count: usize,
        options: Option<&Options>,
        queue: QueueRef,
    ) {
        // SAFETY: `count` is the length of `names`.
        let subjects = unsafe { names.get(count) }.unwrap_or_default().iter().copied().map(named).collect();
        handle.request((Operation::DescribeGroups, kind::DESCRIBE_GROUPS), subjects, options, queue);
    }

    fn rd_kafka_ListOffsets(handle: &Handle, times: &List, options: Option<&Options>, queue: QueueRef) {
        let subjects = times
            .entries()
            .into_iter()
            .map(|entry| Subject { offsets: Some(vec![entry]), ..Subject::default() });
        handle.request((Operation::ListOffsets, kind::LIST_OFFSETS), subjects.collect(), options, queue);
    }
);
