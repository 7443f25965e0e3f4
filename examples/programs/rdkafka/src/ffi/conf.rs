//! Configurations. One type serves for clients and for topics, so a client's configuration is also that of its topics.

use std::ffi::{c_char, c_void};
use std::ptr;
use std::sync::Arc;

use super::callback::Foreign;
use super::client::Handle;
use super::events::ShownEvent;
use super::lists::List;
use super::messages::Shown;
use super::raw::{Array, Buffer, Opaque, Out, Size, Text, allocated, parts, put};
use crate::base::Wanted;
use crate::error::{Code, Result};
use crate::message::{Message, Topic, TopicOptions};
use crate::partitioner::Partitioner;
use crate::settings::{Settings, of_topic};

/// The types of events, which are also the bits of `enabled_events`.
pub(super) const REPORTS: i32 = 1;
pub(super) const RECORD: i32 = 2;
pub(super) const LOG: i32 = 4;
pub(super) const ERROR: i32 = 8;
pub(super) const REBALANCE: i32 = 16;
pub(super) const COMMIT: i32 = 32;
pub(super) const STATISTICS: i32 = 64;
pub(super) const TOKEN: i32 = 256;

pub(super) type OnOffsets = Foreign<extern "C-unwind" fn(&Handle, Code, &mut List, Opaque)>;
pub(super) type OnLog = Foreign<extern "C-unwind" fn(&Handle, i32, *const c_char, *const c_char)>;
pub(super) type OnRecord = Foreign<extern "C-unwind" fn(&mut Shown, Opaque)>;
type OnReport = Foreign<extern "C-unwind" fn(&Handle, &mut Shown, Opaque)>;
type OnValueReport = Foreign<extern "C-unwind" fn(&Handle, *const u8, usize, Code, Opaque, Opaque)>;
type OnError = Foreign<extern "C-unwind" fn(&Handle, Code, *const c_char, Opaque)>;
type OnStatistics = Foreign<extern "C-unwind" fn(&Handle, *mut c_char, usize, Opaque) -> i32>;
type OnEvent = Foreign<extern "C-unwind" fn(&Handle, Box<ShownEvent>, Opaque)>;
type OnTokenWanted = Foreign<extern "C-unwind" fn(&Handle, *const c_char, Opaque)>;
type ChoosePartition =
    Foreign<extern "C-unwind" fn(*const Topic, *const u8, usize, i32, Opaque, Opaque) -> i32>;

/// `rd_kafka_conf_t` and `rd_kafka_topic_conf_t`.
#[derive(Clone, Default)]
pub(super) struct Conf {
    pub(super) settings: Settings,
    pub(super) opaque: Opaque,
    pub(super) on_report: Option<OnReport>,
    pub(super) on_value_report: Option<OnValueReport>,
    pub(super) on_record: Option<OnRecord>,
    pub(super) on_rebalance: Option<OnOffsets>,
    pub(super) on_commit: Option<OnOffsets>,
    pub(super) on_error: Option<OnError>,
    pub(super) on_log: Option<OnLog>,
    pub(super) on_statistics: Option<OnStatistics>,
    pub(super) on_background: Option<OnEvent>,
    pub(super) on_token_wanted: Option<OnTokenWanted>,
    topic_opaque: Opaque,
    partitioner: Option<ChoosePartition>,
}

impl Conf {
    /// Returns whether the program takes this type of event from a queue itself.
    pub(super) fn has_enabled(&self, event: i32) -> bool {
        self.settings.number::<i32>("enabled_events") & event != 0
    }

    pub(super) fn wanted(&self) -> Wanted {
        Wanted {
            reports: self.has_enabled(REPORTS) || self.on_report.is_some() || self.on_value_report.is_some(),
            rebalances: self.has_enabled(REBALANCE) || self.on_rebalance.is_some(),
            automatic_commits: self.has_enabled(COMMIT) || self.on_commit.is_some(),
            other_commits: self.on_commit.is_some(),
            statistics: self.has_enabled(STATISTICS) || self.on_statistics.is_some(),
        }
    }

    pub(super) fn topic_options(&self) -> TopicOptions {
        let custom = |choose: ChoosePartition| {
            Partitioner::Custom(Arc::new(move |message: &Message, count| {
                let (key, len) = parts(message.key.as_deref());
                let opaque = Opaque(message.sent.as_ref().map_or(0, |sent| sent.opaque));
                let topic = Arc::as_ptr(&message.topic);
                let of_topic = Opaque(message.topic.options.opaque);
                choose.call(|f| f(topic, key, len, count, of_topic, opaque))
            }))
        };
        let named = || Partitioner::named(self.settings.text("partitioner").unwrap_or_default());
        TopicOptions { partitioner: self.partitioner.map_or_else(named, custom), opaque: self.topic_opaque.0 }
    }

    fn set(&mut self, name: &str, value: Text, buffer: Buffer, size: Size) -> i32 {
        let set = self.settings.set(name, value.get().as_deref());
        result_number(set.inspect_err(|error| buffer.write(size, &error.text)))
    }

    fn get(&self, name: &str, buffer: Buffer, size: &mut Size) -> i32 {
        let value = self.settings.get(name).ok_or_else(|| Code::_NOENT.because(""));
        result_number(value.map(|value| {
            buffer.write(*size, value);
            Size::ask_for(size, value);
        }))
    }
}

/// Returns the name under which a client has a setting of a topic, or else one that no setting has.
fn for_topic(name: Text) -> String {
    of_topic(&name.string()).map_or(format!("{} of a topic", name.string()), |name| format!("topic.{name}"))
}

/// Returns the `rd_kafka_conf_res_t` of a result.
fn result_number(result: Result<()>) -> i32 {
    match Code::of(&result) {
        Code::NO_ERROR => 0,
        Code::_NOENT => -2,
        _ => -1,
    }
}

alike! {
    rd_kafka_conf_new | rd_kafka_topic_conf_new: fn() -> Option<Box<Conf>> {
        Some(Box::default())
    }

    rd_kafka_conf_destroy | rd_kafka_topic_conf_destroy: fn(conf: Option<Box<Conf>>) -> () {
        drop(conf);
    }

    rd_kafka_conf_dup | rd_kafka_topic_conf_dup: fn(conf: &Conf) -> Option<Box<Conf>> {
        Some(Box::new(conf.clone()))
    }

    // Returns names and values in turn. The array and its texts are freed by `rd_kafka_conf_dump_free`.
    rd_kafka_conf_dump | rd_kafka_topic_conf_dump: fn(conf: &Conf, count: Out<'_, usize>) -> *mut *mut c_char {
        let texts = conf.settings.all().flat_map(|(name, value)| [name, value]);
        let texts: Box<[*mut c_char]> = texts.map(|text| allocated(text.as_bytes())).collect();
        put(count, texts.len());
        Box::into_raw(texts).cast()
    }
}

exports!(
    fn rd_kafka_conf_dup_filter(conf: &Conf, count: usize, starts: Array<Text>) -> Option<Box<Conf>> {
        let mut copy = conf.clone();
        // SAFETY: `count` is the length of `starts`.
        let starts = unsafe { starts.get(count) }.unwrap_or_default();
        for start in starts.iter() {
            copy.settings.remove_all(&start.string());
        }
        Some(Box::new(copy))
    }

    fn rd_kafka_conf_set(conf: &mut Conf, name: Text, value: Text, buffer: Buffer, size: Size) -> i32 {
        conf.set(&name.string(), value, buffer, size)
    }

    fn rd_kafka_topic_conf_set(conf: &mut Conf, name: Text, value: Text, buffer: Buffer, size: Size) -> i32 {
        conf.set(&for_topic(name), value, buffer, size)
    }

    fn rd_kafka_conf_get(conf: &Conf, name: Text, buffer: Buffer, size: &mut Size) -> i32 {
        conf.get(&name.string(), buffer, size)
    }

    fn rd_kafka_topic_conf_get(conf: &Conf, name: Text, buffer: Buffer, size: &mut Size) -> i32 {
        conf.get(&for_topic(name), buffer, size)
    }

    fn rd_kafka_conf_dump_free(texts: *mut *mut c_void, count: usize) {
        // SAFETY: by the contract, these are the array and the length of a dump, whose texts come from `malloc`.
        unsafe {
            let texts = Box::from_raw(ptr::slice_from_raw_parts_mut(texts, count));
            for text in texts.iter() {
                libc::free(*text);
            }
        }
    }

    fn rd_kafka_conf_get_default_topic_conf(conf: *mut Conf) -> *mut Conf {
        conf
    }

    fn rd_kafka_conf_set_default_topic_conf(conf: *mut Conf, topics: *mut Conf) {
        if topics.is_null() || conf == topics {
            return;
        }
        // SAFETY: by the contract both are configurations, and the call takes over the second. They are not the same.
        let (conf, topics) = unsafe { (&mut *conf, Box::from_raw(topics)) };
        conf.topic_opaque = topics.topic_opaque;
        conf.partitioner = topics.partitioner;
        conf.settings.merge(topics.settings);
    }

    fn rd_kafka_conf_set_events(conf: &mut Conf, events: i32) {
        // Only a negative number is refused, and it has no meaning.
        let _ = conf.settings.set("enabled_events", Some(&events.to_string()));
    }

    fn rd_kafka_conf_set_opaque(conf: &mut Conf, opaque: Opaque) {
        conf.opaque = opaque;
    }

    fn rd_kafka_topic_conf_set_opaque(conf: &mut Conf, opaque: Opaque) {
        conf.topic_opaque = opaque;
    }

    fn rd_kafka_topic_conf_set_partitioner_cb(conf: &mut Conf, callback: Option<ChoosePartition>) {
        conf.partitioner = callback;
    }

    fn rd_kafka_conf_set_dr_msg_cb(conf: &mut Conf, callback: Option<OnReport>) {
        conf.on_report = callback;
    }

    fn rd_kafka_conf_set_dr_cb(conf: &mut Conf, callback: Option<OnValueReport>) {
        conf.on_value_report = callback;
    }

    fn rd_kafka_conf_set_consume_cb(conf: &mut Conf, callback: Option<OnRecord>) {
        conf.on_record = callback;
    }

    fn rd_kafka_conf_set_rebalance_cb(conf: &mut Conf, callback: Option<OnOffsets>) {
        conf.on_rebalance = callback;
    }

    fn rd_kafka_conf_set_offset_commit_cb(conf: &mut Conf, callback: Option<OnOffsets>) {
        conf.on_commit = callback;
    }

    fn rd_kafka_conf_set_error_cb(conf: &mut Conf, callback: Option<OnError>) {
        conf.on_error = callback;
    }

    fn rd_kafka_conf_set_log_cb(conf: &mut Conf, callback: Option<OnLog>) {
        conf.on_log = callback;
    }

    fn rd_kafka_conf_set_stats_cb(conf: &mut Conf, callback: Option<OnStatistics>) {
        conf.on_statistics = callback;
    }

    fn rd_kafka_conf_set_background_event_cb(conf: &mut Conf, callback: Option<OnEvent>) {
        conf.on_background = callback;
    }

    fn rd_kafka_conf_set_oauthbearer_token_refresh_cb(conf: &mut Conf, callback: Option<OnTokenWanted>) {
        conf.on_token_wanted = callback;
    }
);
