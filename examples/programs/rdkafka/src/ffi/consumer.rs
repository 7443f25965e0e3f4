//! Subscribing, assigning, seeking, committing and closing.

use std::ffi::{CString, c_char};
use std::ptr;
use std::sync::Arc;

use super::client::Handle;
use super::conf::OnOffsets;
use super::errors::Outcome;
use super::lists::List;
use super::messages::{Fields, Shown};
use super::queues::QueueRef;
use super::raw::{Array, Opaque, Out, Text, allocated, put};
use crate::consumer::{Change, CommitCallback, Committed, Consumer, Membership};
use crate::error::{Code, Result};
use crate::member::Protocol;
use crate::message::{ANY_PARTITION, Topic, c_text};
use crate::offsets::{Entry, INVALID};
use crate::queue::{Deadline, Event};

/// `rd_kafka_consumer_group_metadata_t`.
pub(super) struct ShownMembership {
    pub(super) membership: Membership,
    group: CString,
    member_id: CString,
    instance_id: Option<CString>,
}

impl ShownMembership {
    fn new(membership: Membership) -> Box<ShownMembership> {
        let group = c_text(&membership.group);
        let member_id = c_text(&membership.member_id);
        let instance_id = membership.instance_id.as_deref().map(c_text);
        Box::new(ShownMembership { membership, group, member_id, instance_id })
    }
}

impl Handle {
    fn with_consumer(&self, run: impl FnOnce(&Arc<Consumer>) -> Result<()>) -> Code {
        self.code(self.client.consumer().and_then(run))
    }

    fn change(&self, list: Option<&List>, change: fn(Vec<Entry>) -> Change) -> Outcome {
        let list = list.ok_or_else(|| Code::_INVALID_ARG.because("the call needs a list of partitions"));
        self.client.consumer().and_then(|consumer| consumer.assign(None, change(list?.entries()))).into()
    }

    fn pause(&self, list: &mut List, is_paused: bool) -> Code {
        self.with_consumer(|consumer| {
            list.update(|entries| {
                consumer.for_each(entries, |readers, entry| readers.pause(&entry.key, is_paused))
            });
            Ok(())
        })
    }

    fn commit(&self, entries: Option<Vec<Entry>>, is_async: bool) -> Code {
        let is_wanted = self.client.base.wanted.other_commits;
        self.with_consumer(|consumer| {
            if is_async {
                let own = Arc::clone(consumer);
                return consumer.commit_later(entries, move |committed| own.announce(committed, is_wanted));
            }
            let committed = consumer.commit(entries);
            let outcome = committed.outcome.clone();
            if is_wanted {
                consumer.announce(committed, true);
            }
            outcome
        })
    }
}

fn consumer_of(topic: &Topic) -> Result<Arc<Consumer>> {
    let client = topic.client.upgrade().ok_or_else(|| Code::_DESTROY.because("the client was destroyed"))?;
    client.consumer().cloned()
}

/// Returns the topic of a message, and the entry with which the group continues after it.
fn after(message: &Fields) -> Result<(&Topic, Entry)> {
    // SAFETY: by the contract, the message is ours, and so it keeps its topic alive.
    let topic = match unsafe { message.topic.as_ref() } {
        Some(topic) if message.error == Code::NO_ERROR => topic,
        _ => return Err(Code::_INVALID_ARG.because("the message is an error, and has no offset")),
    };
    Ok((topic, Entry::new((topic.name.clone(), message.partition), message.offset.saturating_add(1))))
}

exports!(
    fn rd_kafka_consumer_poll(handle: &Handle, timeout_ms: i32) -> Option<Box<Shown>> {
        match handle.client.consumer() {
            Ok(consumer) => handle.next_message(&consumer.queue, Deadline::after_ms(timeout_ms)),
            Err(error) => Some(Box::new(Shown::of_error(error, None))),
        }
    }

    fn rd_kafka_subscribe(handle: &Handle, topics: Option<&List>) -> Code {
        let topics = topics.iter().flat_map(|list| list.keys()).map(|(topic, _)| topic).collect();
        handle.with_consumer(|consumer| consumer.subscribe(topics))
    }

    fn rd_kafka_unsubscribe(handle: &Handle) -> Code {
        Code::of(&handle.client.consumer().map(|consumer| consumer.unsubscribe()))
    }

    fn rd_kafka_subscription(handle: &Handle, out: Out<'_, Box<List>>) -> Code {
        let topics = handle.client.consumer().map(|consumer| consumer.state.lock().subscription.clone());
        let entry = |topic| Entry::new((topic, ANY_PARTITION), INVALID);
        Code::of(
            &topics.map(|topics| put(out, List::new(&topics.into_iter().map(entry).collect::<Vec<_>>()))),
        )
    }

    fn rd_kafka_assign(handle: &Handle, list: Option<&List>) -> Code {
        let change = Change::Replace(list.map(List::entries).unwrap_or_default());
        handle.with_consumer(|consumer| consumer.assign(None, change))
    }

    fn rd_kafka_incremental_assign(handle: &Handle, list: Option<&List>) -> Outcome {
        handle.change(list, Change::Add)
    }

    fn rd_kafka_incremental_unassign(handle: &Handle, list: Option<&List>) -> Outcome {
        handle.change(list, Change::Remove)
    }

    fn rd_kafka_assignment(handle: &Handle, out: Out<'_, Box<List>>) -> Code {
        Code::of(&handle.client.consumer().map(|consumer| put(out, List::new(&consumer.assignment()))))
    }

    fn rd_kafka_assignment_lost(handle: &Handle) -> i32 {
        handle.client.consumer().is_ok_and(|consumer| consumer.state.lock().is_lost).into()
    }

    fn rd_kafka_rebalance_protocol(handle: &Handle) -> *const c_char {
        let joined = handle.client.consumer.as_ref().filter(|consumer| consumer.state.lock().has_joined);
        joined
            .map_or(c"NONE", |c| if c.protocol == Protocol::Eager { c"EAGER" } else { c"COOPERATIVE" })
            .as_ptr()
    }

    fn rd_kafka_memberid(handle: &Handle) -> *mut c_char {
        let id = handle.client.consumer().map(|consumer| consumer.state.lock().membership.member_id.clone());
        id.map_or(ptr::null_mut(), |id| allocated(id.as_bytes()))
    }

    fn rd_kafka_pause_partitions(handle: &Handle, list: &mut List) -> Code {
        handle.pause(list, true)
    }

    fn rd_kafka_resume_partitions(handle: &Handle, list: &mut List) -> Code {
        handle.pause(list, false)
    }

    fn rd_kafka_seek(topic: &Topic, partition: i32, offset: i64, _timeout_ms: i32) -> Code {
        let key = (topic.name.clone(), partition);
        Code::of(
            &consumer_of(topic)
                .and_then(|consumer| consumer.change(|state| state.readers.seek(&key, offset))),
        )
    }

    fn rd_kafka_seek_partitions(handle: &Handle, list: &mut List, _timeout_ms: i32) -> Outcome {
        let seek = |consumer: &Arc<Consumer>| {
            list.update(|entries| {
                consumer.for_each(entries, |readers, entry| readers.seek(&entry.key, entry.offset))
            });
        };
        handle.client.consumer().map(seek).into()
    }

    fn rd_kafka_position(handle: &Handle, list: &mut List) -> Code {
        Code::of(&handle.client.consumer().map(|consumer| list.update(|entries| consumer.positions(entries))))
    }

    fn rd_kafka_committed(handle: &Handle, list: &mut List, _timeout_ms: i32) -> Code {
        handle.with_consumer(|consumer| consumer.committed(None, list.keys()).map(|found| list.take(&found)))
    }

    fn rd_kafka_offset_store(topic: &Topic, partition: i32, offset: i64) -> Code {
        let entry = Entry::new((topic.name.clone(), partition), offset.saturating_add(1));
        Code::of(&consumer_of(topic).and_then(|consumer| consumer.store(&mut [entry])))
    }

    fn rd_kafka_offset_store_message(message: &Fields) -> Outcome {
        after(message).and_then(|(topic, entry)| consumer_of(topic)?.store(&mut [entry])).into()
    }

    fn rd_kafka_offsets_store(handle: &Handle, list: &mut List) -> Code {
        if handle.client.base.settings.flag("enable.auto.offset.store") {
            return Code::_INVALID_ARG;
        }
        handle.with_consumer(|consumer| list.update(|entries| consumer.store(entries)))
    }

    fn rd_kafka_commit(handle: &Handle, list: Option<&List>, is_async: i32) -> Code {
        handle.commit(list.map(List::entries), is_async != 0)
    }

    fn rd_kafka_commit_message(handle: &Handle, message: &Fields, is_async: i32) -> Code {
        after(message)
            .map_or_else(|error| error.code, |(_, entry)| handle.commit(Some(vec![entry]), is_async != 0))
    }

    fn rd_kafka_commit_queue(
        handle: &Handle,
        list: Option<&List>,
        queue: QueueRef,
        callback: Option<OnOffsets>,
        opaque: Opaque,
    ) -> Code {
        let entries = list.map(List::entries);
        let me = handle.me.clone();
        let callback = callback.map(|callback| -> CommitCallback {
            Box::new(move |code, entries| {
                drop(me.upgrade().inspect(|h| callback.call(|f| f(h, code, &mut List::new(entries), opaque))))
            })
        });
        match (queue.queue(), callback) {
            (None, None) => handle.commit(entries, false),
            (None, Some(callback)) => handle.with_consumer(|consumer| {
                let Committed { outcome, entries, .. } = consumer.commit(entries);
                callback(Code::of(&outcome), &entries);
                outcome
            }),
            (Some(queue), callback) => handle.with_consumer(|consumer| {
                consumer.commit_later(entries, move |done| {
                    queue.push(Event::Committed(Committed { callback, ..done }))
                })
            }),
        }
    }

    fn rd_kafka_consumer_close(handle: &Handle) -> Code {
        Code::of(&handle.close_consumer())
    }

    fn rd_kafka_consumer_close_queue(handle: &Handle, queue: QueueRef) -> Outcome {
        let close = |consumer: &Arc<Consumer>| {
            let queue = queue.queue().ok_or_else(|| Code::_INVALID_ARG.because("the call needs a queue"))?;
            consumer.begin_close()?;
            consumer.queue.forward(Some(&queue));
            Ok(())
        };
        handle.client.consumer().and_then(close).into()
    }

    /// This waits a moment, because the crate rdkafka otherwise polls for 100 ms before it asks again.
    fn rd_kafka_consumer_closed(handle: &Handle) -> i32 {
        handle.client.consumer().is_ok_and(|consumer| consumer.is_closed(Deadline::after_ms(50))).into()
    }

    fn rd_kafka_consumer_group_metadata(handle: &Handle) -> Option<Box<ShownMembership>> {
        Some(ShownMembership::new(handle.client.consumer.as_ref()?.state.lock().membership.clone()))
    }

    fn rd_kafka_consumer_group_metadata_new(group: Text) -> Option<Box<ShownMembership>> {
        Some(ShownMembership::new(Membership::outside(&group.string())))
    }

    fn rd_kafka_consumer_group_metadata_new_with_genid(
        group: Text,
        generation: i32,
        member_id: Text,
        instance_id: Text,
    ) -> Option<Box<ShownMembership>> {
        let group = group.string();
        let member_id = member_id.string();
        let instance_id = instance_id.get().map(Into::into);
        Some(ShownMembership::new(Membership { group, member_id, instance_id, generation }))
    }

    fn rd_kafka_consumer_group_metadata_destroy(member: Option<Box<ShownMembership>>) {
        drop(member);
    }

    fn rd_kafka_consumer_group_metadata_group_id(member: &ShownMembership) -> *const c_char {
        member.group.as_ptr()
    }

    fn rd_kafka_consumer_group_metadata_member_id(member: &ShownMembership) -> *const c_char {
        member.member_id.as_ptr()
    }

    fn rd_kafka_consumer_group_metadata_group_instance_id(member: &ShownMembership) -> *const c_char {
        member.instance_id.as_ref().map_or(ptr::null(), |id| id.as_ptr())
    }

    fn rd_kafka_consumer_group_metadata_generation_id(member: &ShownMembership) -> i32 {
        member.membership.generation
    }

    fn rd_kafka_consumer_group_metadata_write(
        member: &ShownMembership,
        out: Out<'_, *mut c_char>,
        len: Out<'_, usize>,
    ) -> Outcome {
        let bytes = member.membership.to_bytes();
        put(out, allocated(&bytes));
        put(len, bytes.len());
        Ok(()).into()
    }

    fn rd_kafka_consumer_group_metadata_read(
        out: Out<'_, Box<ShownMembership>>,
        bytes: Array<u8>,
        len: usize,
    ) -> Outcome {
        // SAFETY: `len` is the length of `bytes`.
        let membership = Membership::from_bytes(unsafe { bytes.get(len) }.unwrap_or_default());
        membership.map(|membership| put(out, ShownMembership::new(membership))).into()
    }
);
