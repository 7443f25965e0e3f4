//! Serves the figures of a store to Prometheus, at `http://ADDRESS/metrics`. Copy this file into your program: the
//! counters are in the process that writes to the store.
//!
//! Most figures come from the library's feature `metrics`: `docs/reference.md` lists them. This file adds those that are
//! computed only when somebody asks: the lag of the groups, and what keeps records on the disk. [`TimedProducer`] adds
//! the time from send to commit.

use std::collections::BTreeMap;
use std::fmt::{Display, Write};
use std::net::SocketAddr;
use std::path::Path;
use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::thread;
use std::time::{Duration, Instant};

use logstead::retention::RetentionDecision;
use logstead::stats::Stats;
use logstead::{Delivery, ErrorKind, Producer, Record, Store};
use metrics::Histogram;
use metrics_exporter_prometheus::formatting::sanitize_label_value;
use metrics_exporter_prometheus::{Matcher, PrometheusBuilder};
use tiny_http::{Header, Response, Server};

type Error = Box<dyn std::error::Error + Send + Sync>;

/// The upper ends of the buckets for the times of syncs and commits, in seconds.
const SECONDS: [f64; 12] = [0.000_1, 0.000_3, 0.001, 0.003, 0.01, 0.03, 0.1, 0.3, 1.0, 3.0, 10.0, 30.0];

const COMMIT_SECONDS: &str = "logstead_send_to_commit_seconds";

/// Starts a thread that answers until the store is closed. Returns its address, which has a free port if `address` has
/// the port 0. `dir` is the path with which the store was opened.
pub(crate) fn serve(store: &Store, dir: &Path, address: SocketAddr) -> Result<SocketAddr, Error> {
    let mut recorder = PrometheusBuilder::new();
    for name in ["logstead_sync_seconds", COMMIT_SECONDS] {
        recorder = recorder.set_buckets_for_metric(Matcher::Full(name.to_owned()), &SECONDS)?;
    }
    let recorder = recorder.install_recorder()?;
    let label =
        format!("store=\"{}\"", sanitize_label_value(&std::path::absolute(dir)?.display().to_string()));
    let server = Server::http(address)?;
    let address = server.server_addr().to_ip().ok_or("not an IP address")?;
    let store = store.clone();
    thread::spawn(move || {
        loop {
            // This summarizes the recorded times. Otherwise they would use more and more memory while there are no
            // requests.
            recorder.run_upkeep();
            let Ok(Some(request)) = server.recv_timeout(Duration::from_secs(5)) else { continue };
            let answer = match on_request(&store) {
                Ok(more) => {
                    Response::from_string(without_deleted(&recorder.render(), &label, &store.stats()) + &more)
                }
                Err(error) if matches!(error.kind(), ErrorKind::Closed) => return,
                Err(error) => Response::from_string(error.to_string()).with_status_code(500),
            };
            let kind = "Content-Type: text/plain; version=0.0.4; charset=utf-8".parse::<Header>();
            // A client that has gone needs no answer.
            let _ = request.respond(kind.into_iter().fold(answer, Response::with_header));
        }
    });
    Ok(address)
}

/// Leaves out the lines about partitions that the store with this label no longer has. The recorder never forgets one.
fn without_deleted(text: &str, store: &str, stats: &Stats) -> String {
    let is_deleted = |line: &str| {
        let (topic, rest) =
            line.split_once(store)?.1.strip_prefix(",topic=\"")?.split_once("\",partition=\"")?;
        let number: i32 = rest.split_once('"')?.0.parse().ok()?;
        let partitions = stats.topic(topic).map_or(&[][..], |topic| &topic.partitions);
        // The figures of a topic that was created again replace the old ones only when its partition is opened.
        let found = partitions.binary_search_by_key(&number, |partition| partition.partition);
        Some(!found.is_ok_and(|at| partitions[at].opened))
    };
    text.split_inclusive('\n').filter(|line| is_deleted(line) != Some(true)).collect()
}

fn on_request(store: &Store) -> logstead::Result<String> {
    let mut text = String::new();

    let (groups, mut unknown) = match store.group_names() {
        Ok(groups) => (groups, Vec::new()),
        Err(error) if matches!(error.kind(), ErrorKind::Closed) => return Err(error),
        // The empty name stands for all groups.
        Err(_) => (Vec::new(), vec![(vec![("group", String::new())], 1)]),
    };
    let mut lags = Vec::new();
    for group in groups {
        let found = store.group(&group).lag();
        // A sum that lacks a partition would look like progress, so it is left out.
        let mut topics = BTreeMap::<String, Option<u64>>::new();
        for lag in found.iter().flat_map(|lag| &lag.partitions) {
            let sum = topics.entry(lag.partition.topic.to_string()).or_insert(Some(0));
            *sum = if lag.unavailable.is_some() { None } else { sum.map(|sum| sum + lag.lag) };
        }
        let is_unknown = found.is_err() || topics.values().any(Option::is_none);
        unknown.push((vec![("group", group.clone())], u8::from(is_unknown)));
        let series = |(topic, lag): (String, Option<u64>)| {
            Some((vec![("group", group.clone()), ("topic", topic)], lag?))
        };
        lags.extend(topics.into_iter().filter_map(series));
    }
    gauge(&mut text, "logstead_group_lag", "offsets that the group has not committed yet", lags);
    gauge(
        &mut text,
        "logstead_group_lag_unknown",
        "1 if the group's offsets or partitions cannot be read",
        unknown,
    );

    let mut kept = Vec::new();
    let mut failed = false;
    for topic in store.topic_names() {
        // A partition that cannot be opened counts in logstead_failed_partitions.
        let Ok(report) = store.explain_retention(&topic) else { continue };
        failed |= report.failure.is_some();
        let mut reasons = BTreeMap::<(&str, String), u64>::new();
        for segment in report.partitions.iter().flat_map(|partition| &partition.segments) {
            *reasons.entry(reason(&segment.fate)).or_default() += segment.bytes;
        }
        kept.extend(reasons.into_iter().map(|((why, group), bytes)| {
            (vec![("topic", topic.clone()), ("why", why.to_owned()), ("group", group)], bytes)
        }));
    }
    gauge(&mut text, "logstead_kept_bytes", "bytes of segments, by the reason why they are kept", kept);
    let failed = [(vec![], u64::from(failed))];
    gauge(&mut text, "logstead_retention_failed", "1 if the last check of retention failed", failed);

    let oldest = store.stats().oldest_transaction.unwrap_or_default().as_secs_f64();
    let help = "how long the oldest open transaction has been open";
    gauge(&mut text, "logstead_oldest_transaction_seconds", help, [(vec![], oldest)]);
    Ok(text)
}

/// Why a segment is kept, and the group that needs it, if that is the reason.
fn reason(fate: &RetentionDecision) -> (&'static str, String) {
    let why = match fate {
        RetentionDecision::Held { group, .. } => return ("a group has not read it", group.clone()),
        RetentionDecision::Young => "newer than retention.ms",
        RetentionDecision::WithinBytes => "within retention.bytes",
        RetentionDecision::Unlimited | RetentionDecision::NotDeleted => "kept for ever",
        fate if fate.goes() => "deleted at the next check",
        _ => "in use",
    };
    (why, String::new())
}

type Labels = Vec<(&'static str, String)>;

/// Adds one metric in Prometheus' text format.
fn gauge<V: Display>(
    text: &mut String,
    name: &str,
    help: &str,
    values: impl IntoIterator<Item = (Labels, V)>,
) {
    let _ = writeln!(text, "# HELP {name} {help}\n# TYPE {name} gauge");
    for (labels, value) in values {
        let escaped = |value: String| value.replace('\\', r"\\").replace('"', "\\\"").replace('\n', r"\n");
        let labels: Vec<_> =
            labels.into_iter().map(|(name, value)| format!("{name}=\"{}\"", escaped(value))).collect();
        let _ = writeln!(text, "{name}{{{}}} {value}", labels.join(","));
    }
}

/// A producer that measures the time from `send` to the commit, for one of so many records. Measuring does not change
/// when batches are appended or synced. It uses the producer's delivery hook, and needs `Acks::All`, the default.
pub(crate) struct TimedProducer {
    producer: Producer,
    one_of: u64,
    sent: AtomicU64,
    samples: Arc<Mutex<Samples>>,
}

struct Samples {
    waiting: Vec<(Instant, Delivery)>,
    seconds: Histogram,
    /// `Producer::flush` does not return an error that a `Delivery` has returned.
    failure: Option<logstead::Error>,
}

impl TimedProducer {
    /// `name` becomes the label `producer`. Call [`serve`] first.
    pub(crate) fn new(producer: Producer, name: &str, one_of: u64) -> logstead::Result<TimedProducer> {
        metrics::describe_histogram!(COMMIT_SECONDS, "time from send to commit, for a sample of the records");
        let seconds = metrics::histogram!(COMMIT_SECONDS, "producer" => name.to_owned());
        let samples = Arc::new(Mutex::new(Samples { waiting: Vec::new(), seconds, failure: None }));
        // A delivery refers to the hook, so the hook must not own the samples.
        let of_hook = Arc::downgrade(&samples);
        producer.on_delivery(move |_| {
            if let Some(samples) = of_hook.upgrade() {
                lock(&samples).collect();
            }
        })?;
        Ok(TimedProducer { producer, one_of, sent: AtomicU64::new(0), samples })
    }

    /// Sends a record. [`TimedProducer::flush`] returns the error if it cannot be stored.
    pub(crate) fn send(&self, record: Record<'_>) -> logstead::Result<()> {
        let is_sampled = self.sent.fetch_add(1, Ordering::Relaxed).is_multiple_of(self.one_of);
        let began = if is_sampled { Some(Instant::now()) } else { None };
        let delivery = self.producer.send(record)?;
        if let Some(began) = began {
            let mut samples = lock(&self.samples);
            samples.waiting.push((began, delivery));
            // The hook may have been called already.
            samples.collect();
        }
        Ok(())
    }

    pub(crate) fn flush(&self) -> logstead::Result<()> {
        let flushed = self.producer.flush();
        let mut samples = lock(&self.samples);
        samples.collect();
        samples.failure.take().map_or(flushed, Err)
    }
}

impl Samples {
    fn collect(&mut self) {
        self.waiting.retain(|(began, delivery)| {
            let Some(outcome) = delivery.try_receipt() else { return true };
            match outcome {
                Ok(_) => self.seconds.record(began.elapsed()),
                Err(error) => self.failure = Some(error),
            }
            false
        });
    }
}

fn lock(samples: &Mutex<Samples>) -> MutexGuard<'_, Samples> {
    samples.lock().unwrap_or_else(PoisonError::into_inner)
}
