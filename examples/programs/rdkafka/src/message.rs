//! Messages, their headers, and the handles of their topics.

use std::ffi::CString;
use std::sync::atomic::AtomicI32;
use std::sync::{Arc, Weak};
use std::time::{Duration, Instant, SystemTime};

use parking_lot::Mutex;

use crate::client::Client;
use crate::error::Error;
use crate::offsets;
use crate::partitioner::Partitioner;

/// The number of a partition that the partitioner has not chosen yet.
pub(crate) const ANY_PARTITION: i32 = -1;

/// The settings that a program can set for each topic.
#[derive(Clone)]
pub(crate) struct TopicOptions {
    pub(crate) partitioner: Partitioner,
    /// A value of the program.
    pub(crate) opaque: usize,
}

/// A topic as a client knows it. Messages keep it alive, also after their client is destroyed.
pub(crate) struct Topic {
    pub(crate) name: String,
    pub(crate) c_name: CString,
    pub(crate) options: TopicOptions,
    pub(crate) client: Weak<Client>,
    /// How many partitions the producer has last found in the store. 0 before it has looked.
    pub(crate) partitions: AtomicI32,
    /// The partition of the messages that may go to any, and when it was chosen.
    pub(crate) sticky: Mutex<Option<(i32, Instant)>>,
}

/// Bytes that are followed by a zero, because C programs read the names and values of headers as strings.
#[derive(Clone, Debug)]
pub(crate) struct Terminated(Vec<u8>);

impl Terminated {
    fn new(bytes: &[u8]) -> Terminated {
        Terminated([bytes, &[0]].concat())
    }

    pub(crate) fn bytes(&self) -> &[u8] {
        &self.0[..self.0.len() - 1]
    }

    pub(crate) fn as_ptr(&self) -> *const u8 {
        self.0.as_ptr()
    }
}

#[derive(Clone, Debug)]
pub(crate) struct Header {
    pub(crate) name: Terminated,
    pub(crate) value: Option<Terminated>,
}

impl Header {
    pub(crate) fn new(name: &[u8], value: Option<&[u8]>) -> Header {
        Header { name: Terminated::new(name), value: value.map(Terminated::new) }
    }

    pub(crate) fn value(&self) -> Option<&[u8]> {
        self.value.as_ref().map(Terminated::bytes)
    }
}

pub(crate) type Headers = Vec<Header>;

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Timestamp {
    Missing,
    Created(i64),
    Appended(i64),
}

impl Timestamp {
    pub(crate) fn ms(self) -> Option<i64> {
        match self {
            Timestamp::Missing => None,
            Timestamp::Created(ms) | Timestamp::Appended(ms) => Some(ms),
        }
    }
}

/// A record that is sent or was read. It owns its bytes, because programs may change them in place.
pub(crate) struct Message {
    pub(crate) topic: Arc<Topic>,
    pub(crate) partition: i32,
    pub(crate) offset: i64,
    pub(crate) timestamp: Timestamp,
    pub(crate) key: Option<Vec<u8>>,
    pub(crate) value: Option<Vec<u8>>,
    pub(crate) headers: Headers,
    /// Only for a message that is sent.
    pub(crate) sent: Option<Box<Sent>>,
}

/// What belongs to the delivery of a message.
#[derive(Debug, Default)]
pub(crate) struct Sent {
    /// A value of the program.
    pub(crate) opaque: usize,
    /// The address of the value, if the program wants to find it in the report.
    pub(crate) lent: Option<usize>,
    /// What must live as long as the message.
    pub(crate) _kept: Option<Arc<dyn std::any::Any + Send + Sync>>,
    pub(crate) error: Option<Error>,
    /// The delivery has failed after the store took the record.
    pub(crate) may_be_stored: bool,
    pub(crate) latency: Option<Duration>,
}

impl Message {
    pub(crate) fn new(topic: Arc<Topic>, partition: i32) -> Message {
        let offset = offsets::INVALID;
        let timestamp = Timestamp::Missing;
        Message {
            topic,
            partition,
            offset,
            timestamp,
            key: None,
            value: None,
            headers: Vec::new(),
            sent: None,
        }
    }

    /// Returns the bytes of key, value and headers.
    pub(crate) fn size(&self) -> usize {
        let header = |header: &Header| header.name.bytes().len() + header.value().map_or(0, <[u8]>::len);
        let headers: usize = self.headers.iter().map(header).sum();
        self.key.as_ref().map_or(0, Vec::len) + self.value_size() + headers
    }

    pub(crate) fn value_size(&self) -> usize {
        self.value.as_ref().map_or(0, Vec::len)
    }

    /// Returns the size that librdkafka assumes: each header has two lengths, and the record 36 more bytes at most.
    pub(crate) fn encoded_size(&self) -> usize {
        let varint = |bytes: &[u8]| (2 * bytes.len() + 1).ilog2() as usize / 7 + 1;
        let lengths = |one: &Header| varint(one.name.bytes()) + varint(one.value().unwrap_or_default());
        self.size() + self.headers.iter().map(lengths).sum::<usize>() + 36
    }

    pub(crate) fn error(&self) -> Option<&Error> {
        self.sent.as_ref()?.error.as_ref()
    }

    pub(crate) fn fail(&mut self, error: Error) {
        self.sent.get_or_insert_default().error = Some(error);
    }
}

/// Returns the time since 1970. The store's own clock has steps of several milliseconds, so with it a record could
/// seem older than the call that sent it.
pub(crate) fn now() -> Duration {
    SystemTime::UNIX_EPOCH.elapsed().unwrap_or_default()
}

/// Converts a text for C, where it must not contain a zero.
pub(crate) fn c_text(text: &str) -> CString {
    CString::new(text.replace('\0', "\\0")).unwrap_or_default()
}
