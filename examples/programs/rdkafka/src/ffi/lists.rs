//! Lists of partitions. Programs read and write their fields directly.

use std::ffi::{CStr, c_char, c_void};
use std::ptr;

use super::callback::Foreign;
use super::raw::{Opaque, Text, allocated};
use crate::error::Code;
use crate::offsets::{self, Entry, Key};

/// `rd_kafka_topic_partition_t`.
#[repr(C)]
pub(super) struct Element {
    /// From `malloc`.
    topic: *mut c_char,
    partition: i32,
    offset: i64,
    /// Null, or from `malloc`. Programs set it themselves.
    metadata: *mut u8,
    metadata_size: usize,
    opaque: Opaque,
    error: Code,
    /// Has the size of the pointer that librdkafka keeps here.
    leader_epoch: isize,
}

impl Drop for Element {
    fn drop(&mut self) {
        // SAFETY: the element owns both, and they come from `malloc`.
        unsafe {
            libc::free(self.topic.cast());
            libc::free(self.metadata.cast());
        }
    }
}

impl Element {
    fn at(topic: &[u8], partition: i32) -> Element {
        Element {
            topic: allocated(topic),
            partition,
            offset: offsets::INVALID,
            metadata: ptr::null_mut(),
            metadata_size: 0,
            opaque: Opaque(0),
            error: Code::NO_ERROR,
            leader_epoch: -1,
        }
    }

    pub(super) fn new(entry: &Entry) -> Element {
        let mut element = Element::at(entry.key.0.as_bytes(), entry.key.1);
        element.take(entry);
        element
    }

    fn topic(&self) -> &[u8] {
        // SAFETY: the element owns the text, which ends with a zero.
        if self.topic.is_null() { &[] } else { unsafe { CStr::from_ptr(self.topic) }.to_bytes() }
    }

    fn metadata(&self) -> &[u8] {
        if self.metadata.is_null() {
            &[]
        } else {
            // SAFETY: by the contract, the element owns this many bytes there.
            unsafe { std::slice::from_raw_parts(self.metadata, self.metadata_size) }
        }
    }

    fn set_metadata(&mut self, metadata: &[u8]) {
        // SAFETY: the element owns the old metadata, which is null or comes from `malloc`.
        unsafe { libc::free(self.metadata.cast()) };
        self.metadata = if metadata.is_empty() { ptr::null_mut() } else { allocated(metadata).cast() };
        self.metadata_size = metadata.len();
    }

    fn entry(&self) -> Entry {
        let text = |bytes| String::from_utf8_lossy(bytes).into_owned();
        Entry {
            metadata: text(self.metadata()),
            ..Entry::new((text(self.topic()), self.partition), self.offset)
        }
    }

    fn take(&mut self, entry: &Entry) {
        self.offset = entry.offset;
        self.error = entry.error;
        self.set_metadata(entry.metadata.as_bytes());
    }

    fn copy(&self) -> Element {
        let mut copy = Element::at(self.topic(), self.partition);
        copy.offset = self.offset;
        copy.opaque = self.opaque;
        copy.error = self.error;
        copy.leader_epoch = self.leader_epoch;
        copy.set_metadata(self.metadata());
        copy
    }
}

/// `rd_kafka_topic_partition_list_t`. Its first three fields show `elements` to C.
#[repr(C)]
pub(super) struct List {
    count: i32,
    capacity: i32,
    first: *mut Element,
    elements: Vec<Element>,
}

impl List {
    fn of(elements: Vec<Element>) -> Box<List> {
        let mut list = Box::new(List { count: 0, capacity: 0, first: ptr::null_mut(), elements });
        list.change(|_| ());
        list
    }

    pub(super) fn new(entries: &[Entry]) -> Box<List> {
        List::of(entries.iter().map(Element::new).collect())
    }

    fn change<T>(&mut self, change: impl FnOnce(&mut Vec<Element>) -> T) -> T {
        let result = change(&mut self.elements);
        self.count = self.elements.len() as i32;
        self.capacity = self.elements.capacity() as i32;
        self.first = self.elements.as_mut_ptr();
        result
    }

    pub(super) fn entries(&self) -> Vec<Entry> {
        self.elements.iter().map(Element::entry).collect()
    }

    pub(super) fn keys(&self) -> Vec<Key> {
        self.elements.iter().map(|element| element.entry().key).collect()
    }

    /// Lets a function change the offsets and the errors.
    pub(super) fn update<T>(&mut self, update: impl FnOnce(&mut [Entry]) -> T) -> T {
        let mut entries = self.entries();
        let result = update(&mut entries);
        for (element, entry) in self.elements.iter_mut().zip(entries) {
            element.offset = entry.offset;
            element.error = entry.error;
        }
        result
    }

    /// Takes the offsets, the metadata and the errors of entries for the same partitions.
    pub(super) fn take(&mut self, entries: &[Entry]) {
        for (element, entry) in self.elements.iter_mut().zip(entries) {
            element.take(entry);
        }
    }

    fn position(&self, topic: Text, partition: i32) -> Option<usize> {
        let is_it =
            |element: &Element| Some(element.topic()) == topic.bytes() && element.partition == partition;
        self.elements.iter().position(is_it)
    }

    fn remove(&mut self, at: Option<usize>) -> i32 {
        let at = at.filter(|at| *at < self.elements.len());
        at.map(|at| self.change(|elements| elements.remove(at))).is_some().into()
    }
}

type Compare = Foreign<extern "C-unwind" fn(*const Element, *const Element, *mut c_void) -> i32>;

exports!(
    fn rd_kafka_topic_partition_destroy(element: Option<Box<Element>>) {
        drop(element);
    }

    fn rd_kafka_topic_partition_set_leader_epoch(element: &mut Element, epoch: i32) {
        element.leader_epoch = epoch as isize;
    }

    fn rd_kafka_topic_partition_get_leader_epoch(element: &Element) -> i32 {
        element.leader_epoch as i32
    }

    fn rd_kafka_topic_partition_list_new(capacity: i32) -> Option<Box<List>> {
        // The capacity is only a hint.
        Some(List::of(Vec::with_capacity(capacity.clamp(0, 1 << 16) as usize)))
    }

    fn rd_kafka_topic_partition_list_destroy(list: Option<Box<List>>) {
        drop(list);
    }

    fn rd_kafka_topic_partition_list_copy(list: &List) -> Option<Box<List>> {
        let mut elements = Vec::with_capacity(list.elements.capacity());
        elements.extend(list.elements.iter().map(Element::copy));
        Some(List::of(elements))
    }

    fn rd_kafka_topic_partition_list_add(list: &mut List, topic: Text, partition: i32) -> *mut Element {
        list.change(|elements| elements.push(Element::at(topic.bytes().unwrap_or_default(), partition)));
        list.first.wrapping_add(list.elements.len() - 1)
    }

    fn rd_kafka_topic_partition_list_add_range(list: &mut List, topic: Text, first: i32, last: i32) {
        let topic = topic.bytes().unwrap_or_default();
        list.change(|elements| {
            elements.extend((first..=last).map(|partition| Element::at(topic, partition)))
        });
    }

    fn rd_kafka_topic_partition_list_del(list: &mut List, topic: Text, partition: i32) -> i32 {
        list.remove(list.position(topic, partition))
    }

    fn rd_kafka_topic_partition_list_del_by_idx(list: &mut List, at: i32) -> i32 {
        list.remove(usize::try_from(at).ok())
    }

    fn rd_kafka_topic_partition_list_find(list: &List, topic: Text, partition: i32) -> *mut Element {
        list.position(topic, partition).map_or(ptr::null_mut(), |at| list.first.wrapping_add(at))
    }

    fn rd_kafka_topic_partition_list_set_offset(
        list: &mut List,
        topic: Text,
        partition: i32,
        offset: i64,
    ) -> Code {
        let Some(at) = list.position(topic, partition) else { return Code::_UNKNOWN_PARTITION };
        list.change(|elements| elements[at].offset = offset);
        Code::NO_ERROR
    }

    fn rd_kafka_topic_partition_list_sort(list: &mut List, compare: Option<Compare>, opaque: *mut c_void) {
        list.change(|elements| match compare {
            Some(compare) => elements.sort_by(|a, b| compare.call(|f| f(a, b, opaque)).cmp(&0)),
            None => elements.sort_by(|a, b| (a.topic(), a.partition).cmp(&(b.topic(), b.partition))),
        });
    }
);
