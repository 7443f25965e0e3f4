//! The report of `statistics.interval.ms`, in the JSON format of librdkafka. It has no brokers, and all figures of the
//! network are 0. As in librdkafka, an unknown offset is -1001 and an unknown lag is -1.

use std::collections::BTreeMap;
use std::fmt::Display;
use std::sync::atomic::Ordering;

use logstead::IsolationLevel;

use crate::admin::BROKER_ID;
use crate::base::Base;
use crate::client::Client;
use crate::consumer::Consumer;
use crate::message::now;
use crate::offsets::{INVALID, Key};

/// The fields of a JSON object.
#[derive(Default)]
struct Object(Vec<String>);

impl Object {
    fn with(mut self, name: &str, value: impl Display) -> Object {
        self.0.push(format!("{}:{value}", quoted(name)));
        self
    }

    fn text(self, name: &str, value: &str) -> Object {
        self.with(name, quoted(value))
    }

    fn zeros(self, names: &str) -> Object {
        names.split(' ').fold(self, |object, name| object.with(name, 0))
    }
}

impl Display for Object {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        write!(f, "{{{}}}", self.0.join(","))
    }
}

fn quoted(text: &str) -> String {
    let escape = |c: char| match c {
        '"' | '\\' | ..' ' => format!("\\u{:04x}", u32::from(c)),
        _ => c.to_string(),
    };
    format!("\"{}\"", text.chars().map(escape).collect::<String>())
}

pub(crate) fn report(client: &Client) -> String {
    let base = &client.base;
    let age = base.created.elapsed().as_micros();
    let mut report = Object::default()
        .text("name", &base.name)
        .text("client_id", base.settings.text("client.id").unwrap_or_default())
        .text("type", base.kind.name())
        .with("ts", age)
        .with("time", now().as_secs())
        .with("age", age)
        .with("replyq", base.main.target().count(|_| true))
        .zeros("tx tx_bytes rx rx_bytes simple_cnt metadata_cache_cnt")
        .with("brokers", "{}");
    report = match &client.producer {
        Some(producer) => {
            let (count, bytes) = producer.load.amount();
            report
                .with("msg_cnt", count)
                .with("msg_size", bytes)
                .with("msg_max", base.settings.number::<u64>("queue.buffering.max.messages"))
                .with("msg_size_max", producer.limits.1)
                .with("txmsgs", producer.delivered[0].load(Ordering::Relaxed))
                .with("txmsg_bytes", producer.delivered[1].load(Ordering::Relaxed))
        }
        None => report.zeros("msg_cnt msg_size msg_max msg_size_max txmsgs txmsg_bytes"),
    };
    match &client.consumer {
        Some(consumer) => with_consumer(report, consumer),
        None => report.zeros("rxmsgs rxmsg_bytes").with("topics", "{}"),
    }
    .to_string()
}

fn with_consumer(report: Object, consumer: &Consumer) -> Object {
    let state = consumer.state.lock();
    let is_waiting = state.is_rebalancing() || !state.has_joined;
    let group = Object::default()
        .text("state", "up")
        .text("join_state", if is_waiting { "init" } else { "steady" })
        .text("rebalance_reason", "")
        .zeros("stateage rebalance_age")
        .with("rebalance_cnt", state.rebalances)
        .with("assignment_size", state.readers.all().len());
    let (records, bytes) = state.readers.returned;
    let readers = state.readers.all().iter().map(|reader| {
        let stored = reader.stored.as_ref().map(|stored| stored.offset);
        let fields = Object::default()
            .text("fetch_state", if reader.is_paused { "stopped" } else { "active" })
            .with("fetchq_cnt", reader.buffer.len())
            .with("fetchq_size", reader.buffer_bytes)
            .with("query_offset", reader.assigned_at)
            .with("next_offset", reader.position.unwrap_or(INVALID))
            .with("app_offset", reader.position.unwrap_or(INVALID))
            .with("stored_offset", stored.unwrap_or(INVALID))
            .with("committed_offset", reader.committed.unwrap_or(INVALID))
            .with("eof_offset", reader.end_reported.unwrap_or(INVALID))
            .with("msgs", reader.returned.0)
            .with("rxmsgs", reader.returned.0)
            .with("rxbytes", reader.returned.1);
        (reader.key.clone(), fields, [reader.committed, stored])
    });
    let readers: Vec<_> = readers.collect();
    drop(state);
    let mut partitions = BTreeMap::<String, Object>::new();
    for (key, fields, offsets) in readers {
        let fields = with_lag(fields, &consumer.base, &key, offsets);
        let topic = partitions.entry(key.0).or_default();
        *topic = std::mem::take(topic).with(&key.1.to_string(), fields);
    }
    let window = || {
        Object::default().zeros("min max avg sum cnt stddev hdrsize p50 p75 p90 p95 p99 p99_99 outofrange")
    };
    let topics = partitions.into_iter().fold(Object::default(), |topics, (name, partitions)| {
        let topic = Object::default().text("topic", &name).zeros("age metadata_age");
        topics.with(
            &name,
            topic.with("batchsize", window()).with("batchcnt", window()).with("partitions", partitions),
        )
    });
    report.with("rxmsgs", records).with("rxmsg_bytes", bytes).with("topics", topics).with("cgrp", group)
}

fn with_lag(fields: Object, base: &Base, key: &Key, [committed, stored]: [Option<i64>; 2]) -> Object {
    let marks = |level| base.watermarks(key, level).ok();
    let all = marks(IsolationLevel::ReadUncommitted);
    let stable = marks(IsolationLevel::ReadCommitted);
    let end = if base.isolation_level() == IsolationLevel::ReadCommitted { stable } else { all };
    let lag = |from: Option<i64>| end.zip(from).map_or(-1, |((_, end), from)| (end - from).max(0));
    fields
        .with("partition", key.1)
        .with("broker", BROKER_ID)
        .with("leader", BROKER_ID)
        .with("desired", true)
        .with("unknown", all.is_none())
        .with("lo_offset", all.map_or(INVALID, |marks| marks.0))
        .with("hi_offset", all.map_or(INVALID, |marks| marks.1))
        .with("ls_offset", stable.map_or(INVALID, |marks| marks.1))
        .with("consumer_lag", lag(committed))
        .with("consumer_lag_stored", lag(stored))
        .zeros("msgq_cnt msgq_bytes xmit_msgq_cnt xmit_msgq_bytes txmsgs txbytes rx_ver_drops msgs_inflight")
        .zeros("next_ack_seq next_err_seq acked_msgid")
}
