//! Sending, flushing, transactions, and the partitioners.

use std::mem::ManuallyDrop;
use std::sync::{Arc, OnceLock};

use super::client::Handle;
use super::conf::REPORTS;
use super::consumer::ShownMembership;
use super::errors::{Outcome, set_last_error};
use super::lists::List;
use super::messages::Fields;
use super::raw::{Array, Opaque, Text};
use crate::client::Client;
use crate::error::{Code, Result};
use crate::fork::check_process;
use crate::message::{ANY_PARTITION, Header, Headers, Message, Sent, Timestamp, Topic};
use crate::partitioner::Partitioner;
use crate::producer::Producer;
use crate::queue::Deadline;

/// The flags of a message.
const FREE: i32 = 1;
const COPY: i32 = 2;
const BLOCK: i32 = 4;
const OWN_PARTITION: i32 = 8;

/// The flags of a purge.
const PURGE_QUEUE: i32 = 1;
const PURGE_IN_FLIGHT: i32 = 2;
const PURGE_NON_BLOCKING: i32 = 4;

/// `rd_kafka_vu_t`.
#[repr(C)]
struct Field {
    kind: i32,
    value: Value,
}

#[repr(C)]
union Value {
    text: Text,
    topic: *const Topic,
    number: i32,
    time: i64,
    opaque: Opaque,
    bytes: ManuallyDrop<Bytes>,
    header: ManuallyDrop<RawHeader>,
    headers: *mut Headers,
    padding: [u8; 64],
}

#[repr(C)]
struct Bytes(Array<u8>, usize);

#[repr(C)]
struct RawHeader(Text, Array<u8>, isize);

/// The arguments of a send.
#[derive(Default)]
struct Draft<'a> {
    partition: i32,
    flags: i32,
    key: Option<&'a [u8]>,
    value: Option<&'a [u8]>,
    timestamp: i64,
    opaque: Opaque,
    headers: Headers,
}

impl Draft<'_> {
    /// Queues a copy of the message.
    fn send(self, client: &Client, topic: Arc<Topic>) -> Result<()> {
        let address = self.value.map(|value| value.as_ptr().expose_provenance());
        let lent = if self.flags & COPY == 0 { address } else { None };
        // It is filled only if the message is accepted, and then lives until the report was handled.
        let given =
            if lent.is_some() && self.flags & FREE != 0 { Some(Arc::new(OnceLock::new())) } else { None };
        let kept = given.clone().map(|given| given as _);
        let timestamp = Some(self.timestamp).filter(|ms| *ms != 0);
        let message = Message {
            timestamp: timestamp.map_or(Timestamp::Missing, Timestamp::Created),
            key: self.key.map(<[u8]>::to_vec),
            value: self.value.map(<[u8]>::to_vec),
            headers: self.headers,
            sent: Some(Box::new(Sent { opaque: self.opaque.0, lent, _kept: kept, ..Sent::default() })),
            ..Message::new(topic, self.partition)
        };
        let space = if self.flags & BLOCK == 0 { Deadline::Now } else { Deadline::Never };
        client.producer()?.produce(message, space)?;
        given.zip(lent).map(|(given, address)| given.set(Given(address)));
        Ok(())
    }
}

/// The address of a value that the program has given to us.
struct Given(usize);

impl Drop for Given {
    fn drop(&mut self) {
        // SAFETY: with the flag `FREE` the contract gives the value to us. It is null or comes from `malloc`.
        unsafe { libc::free(std::ptr::with_exposed_provenance_mut(self.0)) };
    }
}

/// Sends a message that is given as a list of fields.
///
/// # Safety
/// Each field must have the value that belongs to its kind.
unsafe fn send_fields(client: &Client, fields: &[Field]) -> Result<()> {
    let mut draft = Draft { partition: ANY_PARTITION, ..Draft::default() };
    let mut topic = None;
    let mut headers = std::ptr::null_mut();
    for Field { kind, value } in fields {
        // SAFETY: each arm reads the member of its kind. By the contract, its pointers are valid during the call.
        unsafe {
            match kind {
                0 => break,
                1 => topic = value.text.get().map(|name| client.base.topic(&name, None)),
                2 => topic = value.topic.as_ref().map(|topic| client.base.topic(&topic.name, None)),
                3 => draft.partition = value.number,
                4 => draft.value = value.bytes.0.get(value.bytes.1),
                5 => draft.key = value.bytes.0.get(value.bytes.1),
                6 => draft.opaque = value.opaque,
                7 => draft.flags = value.number,
                8 => draft.timestamp = value.time,
                9 => {
                    let RawHeader(name, bytes, len) = &*value.header;
                    draft
                        .headers
                        .push(Header::new(name.bytes().unwrap_or_default(), bytes.get_or_text(*len)));
                }
                10 => headers = value.headers,
                _ => {
                    return Err(
                        Code::_INVALID_ARG.because(format!("a message has no field of the kind {kind}"))
                    );
                }
            }
        }
    }
    // SAFETY: by the contract, this is null or a list of headers.
    if let Some(list) = unsafe { headers.as_ref() } {
        if !draft.headers.is_empty() {
            return Err(
                Code::_CONFLICT.because("a message has single headers or a list of them, but not both")
            );
        }
        draft.headers.clone_from(list);
    }
    draft.send(client, topic.ok_or_else(|| Code::_INVALID_ARG.because("the message has no topic"))?)?;
    if !headers.is_null() {
        // SAFETY: the list comes from a `Box`, and the contract gives it to us if the message is accepted.
        drop(unsafe { Box::from_raw(headers) });
    }
    Ok(())
}

fn send_to(topic: &Topic, draft: Draft<'_>) -> Code {
    let Some(client) = topic.client.upgrade() else { return Code::_DESTROY };
    Code::of(&draft.send(&client, client.base.topic(&topic.name, None)))
}

impl Handle {
    /// Waits until the program has handled all reports. Returns false if the time is up before.
    fn flush(&self, producer: &Producer, deadline: Deadline) -> bool {
        producer.hurry();
        if self.conf.has_enabled(REPORTS) || !self.client.base.wanted.reports {
            return producer.load.wait_for_none(deadline);
        }
        while producer.load.amount().0 > 0 {
            // Another thread may take the last reports, which does not end this poll.
            self.poll(&self.client.base.main, deadline.at_most_ms(10));
            if Handle::has_yielded() || deadline.has_passed() {
                break;
            }
        }
        producer.load.amount().0 == 0
    }

    /// Calls the callbacks of a transaction's reports. A program that takes them as events may do that later.
    fn serve_reports(&self, producer: &Producer, deadline: Deadline) -> bool {
        self.conf.has_enabled(REPORTS) || self.flush(producer, deadline)
    }

    fn with_producer(&self, run: impl FnOnce(&Producer) -> Result<()>) -> Outcome {
        self.client.producer().and_then(|producer| run(producer)).into()
    }
}

macro_rules! partitioners {
    ($($function:ident = $name:literal,)*) => {$(exports!(
        fn $function(_topic: Opaque, key: Array<u8>, len: usize, count: i32, _of_topic: Opaque, _own: Opaque) -> i32 {
            // SAFETY: `len` is the length of `key`.
            let key = unsafe { key.get(len) };
            if count > 0 { Partitioner::named($name).of_key(key, count) } else { ANY_PARTITION }
        }
    );)*};
}

partitioners! {
    rd_kafka_msg_partitioner_random = "random",
    rd_kafka_msg_partitioner_consistent = "consistent",
    rd_kafka_msg_partitioner_consistent_random = "consistent_random",
    rd_kafka_msg_partitioner_murmur2 = "murmur2",
    rd_kafka_msg_partitioner_murmur2_random = "murmur2_random",
    rd_kafka_msg_partitioner_fnv1a = "fnv1a",
    rd_kafka_msg_partitioner_fnv1a_random = "fnv1a_random",
}

exports!(
    fn rd_kafka_produceva(handle: &Handle, fields: Array<Field>, count: usize) -> Outcome {
        // SAFETY: `count` is the length of `fields`, and by the contract each has the value of its kind.
        unsafe { send_fields(&handle.client, fields.get(count).unwrap_or_default()) }.into()
    }

    fn rd_kafka_produce(
        topic: &Topic,
        partition: i32,
        flags: i32,
        value: Array<u8>,
        value_len: usize,
        key: Array<u8>,
        key_len: usize,
        opaque: Opaque,
    ) -> i32 {
        // SAFETY: each length belongs to the array before it.
        let (bytes, key) = unsafe { (value.get(value_len), key.get(key_len)) };
        let code = send_to(topic, Draft { partition, flags, key, value: bytes, opaque, ..Draft::default() });
        set_last_error(code)
    }

    fn rd_kafka_produce_batch(
        topic: &Topic,
        partition: i32,
        flags: i32,
        messages: *mut Fields,
        count: i32,
    ) -> i32 {
        let mut accepted = 0;
        for at in 0..usize::try_from(count).unwrap_or(0) {
            // SAFETY: by the contract there are `count` messages, and each length belongs to its pointer.
            let (message, key, value) = unsafe {
                let message = &mut *messages.add(at);
                let bytes = |start: *const u8, len| {
                    if start.is_null() { None } else { Some(std::slice::from_raw_parts(start, len)) }
                };
                let key = bytes(message.key, message.key_len);
                let value = bytes(message.value, message.value_len);
                (message, key, value)
            };
            let partition = if flags & OWN_PARTITION == 0 { partition } else { message.partition };
            let draft = Draft { partition, flags, key, value, opaque: message.opaque, ..Draft::default() };
            message.error = send_to(topic, draft);
            accepted += i32::from(message.error == Code::NO_ERROR);
        }
        accepted
    }

    fn rd_kafka_outq_len(handle: &Handle) -> i32 {
        let messages = handle.client.producer.as_ref().map_or(0, |producer| producer.load.amount().0);
        i32::try_from(messages).unwrap_or(i32::MAX)
    }

    fn rd_kafka_flush(handle: &Handle, timeout_ms: i32) -> Code {
        match &handle.client.producer {
            Some(_) if check_process().is_err() => Code::_STATE,
            Some(producer) if handle.flush(producer, Deadline::after_ms(timeout_ms)) => Code::NO_ERROR,
            Some(_) => Code::_TIMED_OUT,
            None => Code::_NOT_IMPLEMENTED,
        }
    }

    fn rd_kafka_purge(handle: &Handle, flags: i32) -> Code {
        let Some(producer) = &handle.client.producer else { return Code::_NOT_IMPLEMENTED };
        if flags & !(PURGE_QUEUE | PURGE_IN_FLIGHT | PURGE_NON_BLOCKING) != 0 {
            return Code::_INVALID_ARG;
        }
        if flags & PURGE_QUEUE != 0 {
            producer.purge();
        }
        // Messages that are being written cannot be taken back. After this call they have their real reports.
        if flags & PURGE_IN_FLIGHT != 0 && flags & PURGE_NON_BLOCKING == 0 {
            producer.wait_for_round();
        }
        Code::NO_ERROR
    }

    fn rd_kafka_init_transactions(handle: &Handle, _timeout_ms: i32) -> Outcome {
        handle.with_producer(Producer::init_transactions)
    }

    fn rd_kafka_begin_transaction(handle: &Handle) -> Outcome {
        handle.with_producer(Producer::begin_transaction)
    }

    fn rd_kafka_send_offsets_to_transaction(
        handle: &Handle,
        offsets: Option<&List>,
        member: Option<&ShownMembership>,
        _timeout_ms: i32,
    ) -> Outcome {
        let missing = || Code::_INVALID_ARG.because("the call needs offsets and the metadata of their group");
        handle.with_producer(|producer| {
            let (offsets, member) = offsets.zip(member).ok_or_else(missing)?;
            producer.send_offsets(&offsets.entries(), &member.membership)
        })
    }

    fn rd_kafka_commit_transaction(handle: &Handle, timeout_ms: i32) -> Outcome {
        let deadline = Deadline::after_ms(timeout_ms);
        handle.with_producer(|producer| {
            producer.commit_transaction(deadline, || handle.serve_reports(producer, deadline))
        })
    }

    fn rd_kafka_abort_transaction(handle: &Handle, timeout_ms: i32) -> Outcome {
        let deadline = Deadline::after_ms(timeout_ms);
        handle.with_producer(|producer| {
            producer.abort_transaction(deadline, || handle.serve_reports(producer, deadline))
        })
    }
);
