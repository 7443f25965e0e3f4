//! Events, for programs that take them from a queue themselves.

use std::ffi::{CStr, CString, c_char};
use std::ptr;

use super::answers::{Item, OnNode};
use super::conf::{COMMIT, ERROR, LOG, REBALANCE, RECORD, REPORTS, STATISTICS, TOKEN};
use super::errors::{ErrorObject, text_of};
use super::lists::{Element, List};
use super::messages::Shown;
use super::raw::{Buffer, Opaque, Out, Pointers, Size, put};
use crate::consumer::Rebalance;
use crate::error::{Code, Consequence};
use crate::message::c_text;
use crate::offsets::Entry;
use crate::producer::Share;
use crate::queue::Event;

/// `rd_kafka_event_t`.
#[repr(C)]
pub(super) struct ShownEvent {
    /// It comes first: see [`OnNode`].
    node: OnNode,
    pub(super) kind: i32,
    error: Option<ErrorObject>,
    body: Body,
}

enum Body {
    Nothing,
    /// The flag says whether the program has taken it.
    Record(Shown, bool),
    /// The number is that of the reports that the program has taken.
    Reports(Vec<Shown>, usize, #[expect(dead_code, reason = "dropping it makes room in the queue")] Share),
    Place(Entry),
    Offsets(Box<List>, #[expect(dead_code, reason = "dropping it ends the rebalance")] Option<Rebalance>),
    Statistics(CString),
    Log(i32, CString, CString),
    Answer(Opaque, Pointers<Item>),
}

impl ShownEvent {
    pub(super) fn new(event: Event) -> Box<ShownEvent> {
        let node = if let Event::Admin(answer) = &event { answer.node } else { None };
        let (kind, error, body) = match event {
            Event::Record(message) => (RECORD, None, Body::Record(Shown::new(message), false)),
            Event::Error(error) | Event::ConsumerError(error, None) => (ERROR, Some(error), Body::Nothing),
            Event::ConsumerError(error, Some(place)) => {
                let entry = Entry::new((place.topic.name.clone(), place.partition), place.offset);
                (ERROR, Some(error.clone()), Body::Place(Entry { error: error.code, ..entry }))
            }
            Event::Reports(reports) => {
                let messages = reports.messages.into_iter().map(Shown::new).collect();
                (REPORTS, None, Body::Reports(messages, 0, reports.share))
            }
            Event::Rebalance(rebalance) => {
                let code =
                    if rebalance.assigns { Code::_ASSIGN_PARTITIONS } else { Code::_REVOKE_PARTITIONS };
                let error = code.because(text_of(code).to_string_lossy());
                (REBALANCE, Some(error), Body::Offsets(List::new(&rebalance.partitions), Some(rebalance)))
            }
            Event::Committed(commit) => {
                (COMMIT, commit.outcome.err(), Body::Offsets(List::new(&commit.entries), None))
            }
            Event::Statistics(json) => (STATISTICS, None, Body::Statistics(c_text(&json))),
            Event::Log { level, facility, text } => {
                (LOG, None, Body::Log(level, c_text(facility), c_text(&text)))
            }
            Event::TokenWanted => (TOKEN, None, Body::Nothing),
            Event::Admin(answer) => {
                let items = answer.outcomes.iter().flatten().map(|one| Item::new(one, node)).collect();
                (answer.kind, answer.outcomes.err(), Body::Answer(Opaque(answer.opaque), items))
            }
        };
        Box::new(ShownEvent { node, kind, error: error.map(ErrorObject::from), body })
    }

    /// Returns the results of an admin request, and their number in `count`.
    pub(super) fn show_items(&self, count: Out<'_, usize>) -> *const *const Item {
        match &self.body {
            Body::Answer(_, items) => items.show(count),
            _ => Pointers::default().show(count),
        }
    }

    pub(super) fn items(&self) -> &[Item] {
        if let Body::Answer(_, items) = &self.body { items.values() } else { &[] }
    }

    fn next_message(&mut self) -> Option<&Shown> {
        match &mut self.body {
            Body::Record(message, is_taken) if !*is_taken => {
                *is_taken = true;
                Some(message)
            }
            Body::Reports(messages, taken, _) => messages.get(*taken).inspect(|_| *taken += 1),
            _ => None,
        }
    }
}

fn name_of(kind: i32) -> &'static CStr {
    match kind {
        0 => c"none",
        REPORTS => c"delivery reports",
        RECORD => c"record",
        LOG => c"log",
        ERROR => c"error",
        REBALANCE => c"rebalance",
        COMMIT => c"commit",
        STATISTICS => c"statistics",
        TOKEN => c"request for a token",
        _ => c"result of an admin request",
    }
}

exports!(
    fn rd_kafka_event_destroy(event: Option<Box<ShownEvent>>) {
        drop(event);
    }

    fn rd_kafka_event_type(event: Option<&ShownEvent>) -> i32 {
        event.map_or(0, |event| event.kind)
    }

    fn rd_kafka_event_name(event: Option<&ShownEvent>) -> *const c_char {
        name_of(event.map_or(0, |event| event.kind)).as_ptr()
    }

    fn rd_kafka_event_error(event: &ShownEvent) -> Code {
        event.error.as_ref().map_or(Code::NO_ERROR, |error| error.code)
    }

    fn rd_kafka_event_error_string(event: &ShownEvent) -> *const c_char {
        event.error.as_ref().map_or(text_of(Code::NO_ERROR), |error| &error.text).as_ptr()
    }

    fn rd_kafka_event_error_is_fatal(event: &ShownEvent) -> i32 {
        event.error.as_ref().is_some_and(|error| error.consequence == Consequence::Fatal).into()
    }

    fn rd_kafka_event_opaque(event: &ShownEvent) -> Opaque {
        if let Body::Answer(opaque, _) = event.body { opaque } else { Opaque(0) }
    }

    fn rd_kafka_event_message_count(event: &ShownEvent) -> usize {
        match &event.body {
            Body::Record(..) => 1,
            Body::Reports(messages, taken, _) => messages.len() - taken,
            _ => 0,
        }
    }

    fn rd_kafka_event_message_next(event: &mut ShownEvent) -> *const Shown {
        event.next_message().map_or(ptr::null(), ptr::from_ref)
    }

    fn rd_kafka_event_message_array(event: &mut ShownEvent, out: *mut *const Shown, room: usize) -> usize {
        for count in 0..room {
            let Some(message) = event.next_message() else { return count };
            // SAFETY: by the contract, `out` has room for this many pointers.
            unsafe { out.add(count).write(message) };
        }
        room
    }

    fn rd_kafka_event_topic_partition_list(event: &mut ShownEvent) -> *mut List {
        if let Body::Offsets(list, _) = &mut event.body { &raw mut **list } else { ptr::null_mut() }
    }

    fn rd_kafka_event_topic_partition(event: &ShownEvent) -> Option<Box<Element>> {
        if let Body::Place(entry) = &event.body { Some(Box::new(Element::new(entry))) } else { None }
    }

    fn rd_kafka_event_stats(event: &ShownEvent) -> *const c_char {
        if let Body::Statistics(json) = &event.body { json.as_ptr() } else { ptr::null() }
    }

    fn rd_kafka_event_log(
        event: &ShownEvent,
        facility: Out<'_, *const c_char>,
        text: Out<'_, *const c_char>,
        level: Out<'_, i32>,
    ) -> i32 {
        let Body::Log(own_level, own_facility, own_text) = &event.body else { return -1 };
        put(facility, own_facility.as_ptr());
        put(text, own_text.as_ptr());
        put(level, *own_level);
        0
    }

    /// No line of the log belongs to a context of `debug`.
    fn rd_kafka_event_debug_contexts(event: &ShownEvent, buffer: Buffer, size: Size) -> i32 {
        buffer.write(size, "");
        if event.kind == LOG { 0 } else { -1 }
    }

    fn rd_kafka_event_config_string(_event: &ShownEvent) -> *const c_char {
        ptr::null()
    }
);
