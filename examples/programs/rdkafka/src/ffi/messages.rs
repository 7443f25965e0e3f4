//! Messages and headers.

use std::ffi::{CString, c_char};
use std::ptr;
use std::sync::Arc;

use super::errors::text_of;
use super::raw::{Array, Opaque, Out, Text, parts, put};
use crate::admin::BROKER_ID;
use crate::error::{Code, Error};
use crate::message::{ANY_PARTITION, Header, Headers, Message, Timestamp, Topic, c_text};
use crate::offsets;

/// `rd_kafka_message_t`, as C sees it.
#[repr(C)]
pub(super) struct Fields {
    pub(super) error: Code,
    pub(super) topic: *const Topic,
    pub(super) partition: i32,
    pub(super) value: *const u8,
    pub(super) value_len: usize,
    pub(super) key: *const u8,
    pub(super) key_len: usize,
    pub(super) offset: i64,
    pub(super) opaque: Opaque,
}

/// A message that the program has got. The fields point into what follows them.
#[repr(C)]
pub(super) struct Shown {
    pub(super) fields: Fields,
    /// `None` for an error that belongs to no partition.
    pub(super) message: Option<Message>,
    error_text: Option<CString>,
}

impl Shown {
    fn with(message: Option<Message>, error: Option<Error>) -> Shown {
        let (code, error_text) =
            error.map_or((Code::NO_ERROR, None), |error| (error.code, Some(c_text(&error.text))));
        let (key, key_len) = parts(message.as_ref().and_then(|message| message.key.as_deref()));
        let (value, value_len) = parts(message.as_ref().and_then(|message| message.value.as_deref()));
        let sent = message.as_ref().and_then(|message| message.sent.as_deref());
        let fields = Fields {
            error: code,
            topic: message.as_ref().map_or(ptr::null(), |message| Arc::as_ptr(&message.topic)),
            partition: message.as_ref().map_or(ANY_PARTITION, |message| message.partition),
            value: sent.and_then(|sent| sent.lent).map_or(value, ptr::with_exposed_provenance),
            value_len,
            key,
            key_len,
            offset: message.as_ref().map_or(offsets::INVALID, |message| message.offset),
            opaque: Opaque(sent.map_or(0, |sent| sent.opaque)),
        };
        Shown { fields, message, error_text }
    }

    /// Shows a record or a report.
    pub(super) fn new(message: Message) -> Shown {
        let error = message.error().cloned();
        Shown::with(Some(message), error)
    }

    /// Shows the error of a consumer. Its text is the value.
    pub(super) fn of_error(error: Error, place: Option<Message>) -> Shown {
        let mut shown = Shown::with(place, Some(error));
        (shown.fields.value, shown.fields.value_len) =
            parts(shown.error_text.as_ref().map(CString::as_bytes));
        shown
    }

    fn headers(&mut self) -> Option<&mut Headers> {
        self.message.as_mut().map(|message| &mut message.headers).filter(|headers| !headers.is_empty())
    }

    fn error_text(&self) -> *const c_char {
        match (self.fields.error, &self.error_text) {
            (Code::NO_ERROR, _) => ptr::null(),
            (_, Some(text)) => text.as_ptr(),
            (code, None) => text_of(code).as_ptr(),
        }
    }
}

fn show_value(header: Option<&Header>, value: Out<'_, *const u8>, len: Out<'_, usize>) -> Code {
    let Some(header) = header else { return Code::_NOENT };
    put(value, header.value.as_ref().map_or(ptr::null(), |value| value.as_ptr()));
    put(len, header.value().map_or(0, <[u8]>::len));
    Code::NO_ERROR
}

fn is_named(header: &Header, name: Text) -> bool {
    Some(header.name.bytes()) == name.bytes()
}

exports!(
    fn rd_kafka_message_destroy(message: Option<Box<Shown>>) {
        drop(message);
    }

    fn rd_kafka_message_errstr(message: &Shown) -> *const c_char {
        message.error_text()
    }

    fn rd_kafka_message_produce_errstr(message: &Shown) -> *const c_char {
        message.error_text()
    }

    fn rd_kafka_message_timestamp(shown: &Shown, kind: Out<'_, i32>) -> i64 {
        let message = if shown.fields.error == Code::NO_ERROR { shown.message.as_ref() } else { None };
        let (number, ms) = match message.map_or(Timestamp::Missing, |message| message.timestamp) {
            Timestamp::Missing => (0, -1),
            Timestamp::Created(ms) => (1, ms),
            Timestamp::Appended(ms) => (2, ms),
        };
        put(kind, number);
        ms
    }

    fn rd_kafka_message_latency(shown: &Shown) -> i64 {
        let latency = shown.message.as_ref().and_then(|message| message.sent.as_ref()?.latency);
        latency.map_or(-1, |latency| latency.as_micros() as i64)
    }

    /// Returns 0 if the message is not stored, 1 if it may be, and 2 if it is.
    fn rd_kafka_message_status(shown: &Shown) -> i32 {
        match shown.message.as_ref().and_then(|message| message.sent.as_deref()) {
            Some(sent) if sent.error.is_some() => sent.may_be_stored.into(),
            _ => 2,
        }
    }

    fn rd_kafka_message_broker_id(shown: &Shown) -> i32 {
        if shown.fields.error == Code::NO_ERROR { BROKER_ID } else { -1 }
    }

    /// A store has no leaders, and -1 means that the epoch is not known.
    fn rd_kafka_message_leader_epoch(_message: &Shown) -> i32 {
        -1
    }

    /// Only share groups count deliveries.
    fn rd_kafka_message_delivery_count(_message: &Shown) -> i16 {
        0
    }

    fn rd_kafka_message_headers(shown: &Shown, out: Out<'_, *const Headers>) -> Code {
        let headers =
            shown.message.as_ref().map(|message| &message.headers).filter(|headers| !headers.is_empty());
        headers.map(|headers| put(out, headers)).map_or(Code::_NOENT, |()| Code::NO_ERROR)
    }

    fn rd_kafka_message_detach_headers(shown: &mut Shown, out: Out<'_, Box<Headers>>) -> Code {
        let headers = shown.headers().map(|headers| Box::new(std::mem::take(headers)));
        headers.map(|headers| put(out, headers)).map_or(Code::_NOENT, |()| Code::NO_ERROR)
    }

    fn rd_kafka_message_set_headers(shown: &mut Shown, headers: Option<Box<Headers>>) {
        if let Some(message) = &mut shown.message {
            message.headers = *headers.unwrap_or_default();
        }
    }

    fn rd_kafka_headers_new(_capacity: usize) -> Option<Box<Headers>> {
        Some(Box::default())
    }

    fn rd_kafka_headers_destroy(headers: Option<Box<Headers>>) {
        drop(headers);
    }

    fn rd_kafka_headers_copy(headers: &Headers) -> Option<Box<Headers>> {
        Some(Box::new(headers.clone()))
    }

    fn rd_kafka_header_cnt(headers: &Headers) -> usize {
        headers.len()
    }

    fn rd_kafka_header_add(
        headers: &mut Headers,
        name: Array<u8>,
        name_len: isize,
        value: Array<u8>,
        len: isize,
    ) -> Code {
        // SAFETY: each length belongs to the array before it.
        let (name, value) = unsafe { (name.get_or_text(name_len), value.get_or_text(len)) };
        headers.push(Header::new(name.unwrap_or_default(), value));
        Code::NO_ERROR
    }

    fn rd_kafka_header_remove(headers: &mut Headers, name: Text) -> Code {
        let removed = headers.extract_if(.., |header| is_named(header, name)).count();
        if removed > 0 { Code::NO_ERROR } else { Code::_NOENT }
    }

    fn rd_kafka_header_get_last(
        headers: &Headers,
        name: Text,
        value: Out<'_, *const u8>,
        len: Out<'_, usize>,
    ) -> Code {
        show_value(headers.iter().rfind(|header| is_named(header, name)), value, len)
    }

    fn rd_kafka_header_get(
        headers: &Headers,
        at: usize,
        name: Text,
        value: Out<'_, *const u8>,
        len: Out<'_, usize>,
    ) -> Code {
        show_value(headers.iter().filter(|header| is_named(header, name)).nth(at), value, len)
    }

    fn rd_kafka_header_get_all(
        headers: &Headers,
        at: usize,
        name: Out<'_, *const u8>,
        value: Out<'_, *const u8>,
        len: Out<'_, usize>,
    ) -> Code {
        show_value(headers.get(at).inspect(|header| put(name, header.name.as_ptr())), value, len)
    }
);
