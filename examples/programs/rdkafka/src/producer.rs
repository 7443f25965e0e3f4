//! Sending messages. The program's threads only queue them, so they never wait for the disk. One thread writes them in
//! rounds, waits until they are committed, and queues the reports.
//!
//! Invariants:
//! - Each accepted message gets exactly one report, unless the client is destroyed before.
//! - A message counts against the limits of the queue until the program has handled its report.

use std::collections::{HashMap, VecDeque};
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::{Duration, Instant};

use logstead::writing::TimestampType;
use logstead::{Delivery, ProducerConfig, Record};
use parking_lot::{Condvar, Mutex};

use crate::base::{Base, ERROR, Thread};
use crate::error::{Code, Error, Result};
use crate::message::{self, ANY_PARTITION, Message, Timestamp, Topic};
use crate::partitioner;
use crate::queue::{Deadline, Event};
use crate::settings::Settings;
use crate::transactions::{Phase, Session};

/// The most messages of one round. With more, the program would wait for space while the round is written.
const ROUND_MAX: usize = 10_000;

/// How far a timestamp may lie in the future on a broker with its default settings.
const AHEAD_MAX_MS: i64 = 3_600_000;

/// The messages whose reports the program has not handled yet.
#[derive(Default)]
pub(crate) struct Load {
    /// Their number, and the bytes of their values.
    amount: Mutex<(usize, usize)>,
    changed: Condvar,
}

impl Load {
    pub(crate) fn amount(&self) -> (usize, usize) {
        *self.amount.lock()
    }

    /// Waits until there are none. Returns false if the time is up before.
    pub(crate) fn wait_for_none(&self, deadline: Deadline) -> bool {
        deadline.wait(&self.changed, &mut self.amount.lock(), |amount| amount.0 == 0)
    }
}

/// A part of the [`Load`], which ends when this is dropped.
pub(crate) struct Share {
    load: Arc<Load>,
    amount: (usize, usize),
}

impl Drop for Share {
    fn drop(&mut self) {
        let mut amount = self.load.amount.lock();
        *amount = (amount.0 - self.amount.0, amount.1 - self.amount.1);
        self.load.changed.notify_all();
    }
}

/// Messages that were delivered or have failed.
pub(crate) struct Reports {
    pub(crate) messages: VecDeque<Message>,
    pub(crate) share: Share,
}

pub(crate) struct State {
    queue: VecDeque<(Instant, Message)>,
    /// The bytes that were queued since the queue was empty.
    bytes: usize,
    pub(crate) phase: Phase,
    is_writing: bool,
    /// The number of rounds that have begun.
    rounds: u64,
    /// Somebody waits or a batch is full, so the queue is written without `linger.ms`.
    is_urgent: bool,
    is_stopped: bool,
}

pub(crate) struct Producer {
    pub(crate) base: Arc<Base>,
    pub(crate) state: Mutex<State>,
    changed: Condvar,
    pub(crate) session: Mutex<Session>,
    pub(crate) load: Arc<Load>,
    /// The most messages and bytes of the load.
    pub(crate) limits: (usize, usize),
    /// The messages and bytes that were delivered.
    pub(crate) delivered: [AtomicU64; 2],
    message_max: usize,
    /// The messages and bytes that make a full batch.
    batch_max: (usize, usize),
    thread: Thread,
}

/// Returns the settings of the store's producer.
pub(crate) fn config(settings: &Settings) -> Result<ProducerConfig> {
    // Each partition allocates a batch, and larger ones are not faster.
    const BATCH_MAX: usize = 128 << 10;
    let of_topics = settings.text("topic.compression.type").filter(|codec| *codec != "inherit");
    let codec = of_topics.or(settings.text("compression.type")).unwrap_or("none");
    let codec = if codec == "gzip" && settings.is("compression.level", "0") { "none" } else { codec };
    let config = ProducerConfig::from_properties([("compression.type", codec)])?
        .enable_idempotence(
            settings.flag("enable.idempotence") || settings.text("transactional.id").is_some(),
        )
        .batch_size(settings.number::<usize>("batch.size").min(BATCH_MAX))
        .max_request_size(i32::MAX as usize)
        .transaction_timeout(Duration::from_millis(settings.number("transaction.timeout.ms")));
    Ok(match (codec, settings.number::<i32>("compression.level")) {
        ("gzip", level @ 1..) => config.gzip_level(level.min(9)),
        ("zstd", level @ 1..) => config.zstd_level(level),
        _ => config,
    })
}

impl Producer {
    pub(crate) fn start(base: &Arc<Base>) -> Result<Arc<Producer>> {
        let settings = &base.settings;
        let phase = if settings.text("transactional.id").is_some() { Phase::New } else { Phase::Plain };
        let messages_max = Some(settings.number("queue.buffering.max.messages")).filter(|max| *max > 0);
        let (queue, is_writing, is_urgent, is_stopped) = Default::default();
        let producer = Arc::new(Producer {
            base: Arc::clone(base),
            state: Mutex::new(State { queue, bytes: 0, phase, is_writing, rounds: 0, is_urgent, is_stopped }),
            changed: Condvar::new(),
            session: Mutex::default(),
            load: Arc::default(),
            limits: (
                messages_max.unwrap_or(usize::MAX),
                settings.number::<usize>("queue.buffering.max.kbytes") << 10,
            ),
            delivered: Default::default(),
            message_max: settings.number("message.max.bytes"),
            batch_max: (ROUND_MAX.min(settings.number("batch.num.messages")), settings.number("batch.size")),
            thread: Thread::default(),
        });
        let own = Arc::clone(&producer);
        producer.thread.start("rdkafka-send", move || own.work())?;
        Ok(producer)
    }

    /// Queues a message. If the queue is full, this waits until `space`.
    pub(crate) fn produce(&self, mut message: Message, space: Deadline) -> Result<()> {
        if let Some(fatal) = self.base.fatal() {
            return Err(Error { code: Code::_FATAL, ..fatal.clone() });
        }
        let size = message.encoded_size();
        let value = message.value_size();
        if size > self.message_max {
            let why =
                format!("a record of {size} bytes is too large; shorten it, or raise message.max.bytes");
            return Err(Code::MSG_SIZE_TOO_LARGE.because(why));
        }
        self.check_partition(&message)?;
        if message.timestamp == Timestamp::Missing {
            message.timestamp = Timestamp::Created(message::now().as_millis() as i64);
        }
        let mut amount = self.load.amount.lock();
        let fits = |amount: &(usize, usize)| amount.0 < self.limits.0 && amount.1 + value <= self.limits.1;
        if value > self.limits.1 || !space.wait(&self.load.changed, &mut amount, fits) {
            return Err(Code::_QUEUE_FULL.because("the queue is full; poll for reports, and send again"));
        }
        let mut state = self.state.lock();
        state.phase.check_sending()?;
        *amount = (amount.0 + 1, amount.1 + value);
        state.bytes = size + if state.queue.is_empty() { 0 } else { state.bytes };
        state.queue.push_back((Instant::now(), message));
        let is_full = state.queue.len() >= self.batch_max.0 || state.bytes >= self.batch_max.1;
        if is_full && !std::mem::replace(&mut state.is_urgent, true) || state.queue.len() == 1 {
            self.changed.notify_all();
        }
        Ok(())
    }

    /// librdkafka refuses a missing partition at once if it knows the topic, and otherwise in the report.
    fn check_partition(&self, message: &Message) -> Result<()> {
        let known = message.topic.partitions.load(Ordering::Relaxed);
        if known == 0 || (ANY_PARTITION..known).contains(&message.partition) {
            return Ok(());
        }
        match self.base.store()?.topic(&message.topic.name) {
            Ok(topic) => Ok(topic.partition(message.partition).map(drop)?),
            Err(_) => Ok(()),
        }
    }

    /// Makes the thread write the queue without further waiting.
    pub(crate) fn hurry(&self) {
        let mut state = self.state.lock();
        state.is_urgent = !state.queue.is_empty();
        self.changed.notify_all();
    }

    /// Waits until all messages have their reports in the main queue. Returns false if the time is up before.
    pub(crate) fn wait_until_written(&self, deadline: Deadline) -> bool {
        self.hurry();
        deadline
            .wait(&self.changed, &mut self.state.lock(), |state| state.queue.is_empty() && !state.is_writing)
    }

    /// Waits until the messages that are being written have their reports.
    pub(crate) fn wait_for_round(&self) {
        let mut state = self.state.lock();
        let round = state.rounds;
        Deadline::Never.wait(&self.changed, &mut state, |state| !state.is_writing || state.rounds != round);
    }

    /// Fails the messages that are still queued. Those that are being written get their real result.
    pub(crate) fn purge(&self) {
        let purged = std::mem::take(&mut self.state.lock().queue);
        self.changed.notify_all();
        let mut messages: Vec<Message> = purged.into_iter().map(|(_, message)| message).collect();
        fail_all(&mut messages, &Code::_PURGE_QUEUE.because("the message was purged before it was written"));
        self.report(messages);
    }

    pub(crate) fn stop(&self) {
        self.state.lock().is_stopped = true;
        self.changed.notify_all();
        self.thread.join();
        let dropped = std::mem::take(&mut self.state.lock().queue).len();
        if dropped > 0 {
            let text =
                format!("{dropped} queued messages were not written; flush a producer before destroying it");
            self.base.write_log(ERROR, "TERMINATE", &text);
        }
        // This aborts an open transaction.
        *self.session.lock() = Session::default();
    }

    fn work(&self) {
        let settings = &self.base.settings;
        // librdkafka looks for expired messages once a second, so programs can still purge them until then.
        let timeout = settings.period("message.timeout.ms").map(|limit| limit.max(Duration::from_secs(1)));
        // Without a store, messages wait for their timeout, as they do for a broker that is down.
        let down = self.base.cluster().err().map(|error| Error { code: Code::_MSG_TIMED_OUT, ..error });
        let wait = if down.is_some() { timeout } else { Some(settings.duration("linger.ms")) };
        let why = "a broker accepts only acks = 0, 1 or all";
        let refusal = if settings.number::<i32>("acks") > 1 {
            Some(Code::INVALID_REQUIRED_ACKS.because(why))
        } else {
            None
        };
        while let Some(round) = self.next_round(wait, down.is_none()) {
            let (queued, mut messages): (Vec<Instant>, Vec<Message>) = round.into_iter().unzip();
            match down.as_ref().or(self.base.fatal()).or(refusal.as_ref()) {
                Some(error) => fail_all(&mut messages, error),
                None if self.base.guarded(|| self.write(&mut messages)).is_some() => {}
                None => fail_all(&mut messages, &Code::_FATAL.because("logstead-rdkafka has panicked")),
            }
            let now = Instant::now();
            for (message, queued) in messages.iter_mut().zip(queued) {
                message.sent.get_or_insert_default().latency = Some(now - queued);
            }
            self.report(messages);
            self.state.lock().is_writing = false;
            self.changed.notify_all();
        }
    }

    /// Returns the next messages when the first of them has waited for `wait`, or `None` at the end.
    fn next_round(&self, wait: Option<Duration>, can_write: bool) -> Option<Vec<(Instant, Message)>> {
        let mut state = self.state.lock();
        while !state.is_stopped {
            let (Some((first, _)), Some(wait)) = (state.queue.front(), wait) else {
                self.changed.wait(&mut state);
                continue;
            };
            let due = *first + wait;
            let now = Instant::now();
            let count = if !can_write {
                state.queue.partition_point(|(queued, _)| *queued + wait <= now)
            } else if due <= now || state.is_urgent {
                state.queue.len()
            } else {
                0
            };
            if count > 0 {
                let round = state.queue.drain(..count.min(ROUND_MAX)).collect();
                state.is_writing = true;
                state.is_urgent = state.is_urgent && !state.queue.is_empty();
                state.rounds += 1;
                return Some(round);
            }
            self.changed.wait_until(&mut state, due);
        }
        None
    }

    /// Writes a round, and gives each message its offset or its error.
    fn write(&self, messages: &mut [Message]) {
        let mut targets = HashMap::new();
        let settings = &self.base.settings;
        let name = "sticky.partitioning.linger.ms";
        let stay =
            if settings.is_set(name) { settings.duration(name) } else { 2 * settings.duration("linger.ms") };
        for message in messages.iter_mut() {
            let topic = &message.topic;
            match targets.entry(Arc::as_ptr(topic)).or_insert_with(|| self.target(topic, stay)) {
                Ok(target) if message.partition == ANY_PARTITION => {
                    let partitioner = &message.topic.options.partitioner;
                    message.partition = if !stay.is_zero() && partitioner.is_free(message.key.as_deref()) {
                        target.sticky
                    } else {
                        partitioner.choose(message, target.partitions)
                    };
                }
                Ok(_) => {}
                Err(error) => message.fail(error.clone()),
            }
        }
        // The partitioner is the program's code, so the lock is taken only now.
        let mut session = self.session.lock();
        let mut send = |message: &Message| -> Option<Result<(Delivery, bool)>> {
            let target = targets.get(&Arc::as_ptr(&message.topic))?.as_ref().ok()?;
            let delivery = with_record(message, target, |record| session.send(&self.base, record));
            Some(delivery.map(|delivery| (delivery, target.stamps)))
        };
        let deliveries: Vec<_> = messages.iter().map(&mut send).collect();
        session.flush(messages);
        drop(session);
        // Without acknowledgements, a broker does not tell the offsets.
        let tells = !settings.is("acks", "0");
        for (message, delivery) in messages.iter_mut().zip(deliveries) {
            match delivery {
                Some(Ok((delivery, stamps))) => self.finish(message, delivery, stamps && tells, tells),
                Some(Err(error)) => message.fail(error),
                None => {}
            }
        }
    }

    fn target(&self, own: &Topic, stay: Duration) -> Result<Target> {
        let topic = self.base.find_or_create(&own.name)?;
        let partitions = topic.partitions().cast_signed();
        own.partitions.store(partitions, Ordering::Relaxed);
        let config = topic.config();
        let mut sticky = own.sticky.lock();
        sticky.take_if(|(partition, since)| *partition >= partitions || since.elapsed() >= stay);
        let sticky = sticky.get_or_insert_with(|| (partitioner::random(partitions), Instant::now())).0;
        let stamps = config.get_timestamp_type() == TimestampType::LogAppendTime;
        let is_free = stamps || config.is_set("message.timestamp.after.max.ms");
        let latest = if is_free { i64::MAX } else { message::now().as_millis() as i64 + AHEAD_MAX_MS };
        Ok(Target { topic, partitions, sticky, stamps, latest })
    }

    fn finish(&self, message: &mut Message, delivery: Delivery, stamps: bool, tells: bool) {
        match delivery.wait().map_err(Error::from) {
            Ok(receipt) => {
                message.offset = if tells { receipt.offset } else { message.offset };
                if stamps {
                    message.timestamp = Timestamp::Appended(receipt.timestamp_ms);
                }
                self.delivered[0].fetch_add(1, Ordering::Relaxed);
                self.delivered[1].fetch_add(message.size() as u64, Ordering::Relaxed);
            }
            Err(error) => {
                let is_unknown = matches!(error.code, Code::KAFKA_STORAGE_ERROR | Code::_MSG_TIMED_OUT);
                message.sent.get_or_insert_default().may_be_stored = is_unknown;
                message.fail(error);
            }
        }
    }

    fn report(&self, mut messages: Vec<Message>) {
        if let Some(error) = messages.iter().find_map(Message::error) {
            self.note_failure(error);
        }
        let amount = (messages.len(), messages.iter().map(Message::value_size).sum());
        let share = Share { load: Arc::clone(&self.load), amount };
        if self.base.settings.flag("delivery.report.only.error") {
            messages.retain(|message| message.error().is_some());
        }
        if self.base.wanted.reports && !messages.is_empty() {
            self.base.main.push(Event::Reports(Reports { messages: messages.into(), share }));
        }
    }
}

/// A topic during one round.
struct Target {
    topic: logstead::Topic,
    partitions: i32,
    /// The partition of all messages that may go to any.
    sticky: i32,
    /// The store sets the timestamps.
    stamps: bool,
    /// The highest timestamp that is accepted, if the store does not check that.
    latest: i64,
}

fn fail_all(messages: &mut [Message], error: &Error) {
    for message in messages.iter_mut() {
        message.fail(error.clone());
    }
}

fn with_record<T>(message: &Message, to: &Target, send: impl FnOnce(Record<'_>) -> Result<T>) -> Result<T> {
    if message.timestamp.ms() > Some(to.latest) {
        let why =
            "the timestamp is more than an hour ahead; correct it, or set message.timestamp.after.max.ms";
        return Err(Code::INVALID_TIMESTAMP.because(why));
    }
    let mut headers = Vec::with_capacity(message.headers.len());
    for header in &message.headers {
        let invalid =
            |_| Code::INVALID_RECORD.because("the name of a header is not UTF-8; choose another one");
        let key = str::from_utf8(header.name.bytes()).map_err(invalid)?;
        headers.push(logstead::Header { key, value: header.value() });
    }
    let mut record = Record::to(&to.topic).partition(message.partition).headers(&headers);
    if let Some(key) = &message.key {
        record = record.key(key);
    }
    if let Some(value) = &message.value {
        record = record.value(value);
    }
    send(message.timestamp.ms().map_or(record, |ms| record.timestamp_ms(ms)))
}
