//! Keeps the events of `tracing` in a topic. [`layer`] writes them, and [`find`] finds them by time and level.
//!
//! The program that logs never waits for the disk: its threads put each line into a queue, and one thread writes them to
//! the topic. Lines are dropped if the queue is full, or if there are more than the limit allows. Their number is written
//! to the topic as a warning.

use std::io;
use std::ops::Range;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::mpsc::{Receiver, RecvTimeoutError, SyncSender, sync_channel};
use std::thread::JoinHandle;
use std::time::{Duration, Instant};

use logstead::{Durability, Producer, Record, Result, Store, TopicConfig, header};
use tracing::{Event, Level, Metadata, Subscriber};
use tracing_subscriber::fmt::MakeWriter;
use tracing_subscriber::layer::{Context, Filter, Layer};
use tracing_subscriber::registry::LookupSpan;

const TOPIC: &str = "logs";
const LEVEL: &str = "level";
/// The number of lines that can wait for the writing thread.
const QUEUE: usize = 8_192;
/// The number of dropped lines is written at most this often.
const REPORT_EVERY: Duration = Duration::from_secs(1);

/// Returns a layer for a subscriber of `tracing`, which writes at most `lines` in each `period`. What a quiet time leaves
/// over can be used at once. Drop the [`Writer`] at the end of the program: this waits until all lines are written.
///
/// # Errors
/// Returns an error if the topic cannot be created.
pub fn layer<S>(store: &Store, lines: u32, period: Duration) -> Result<(impl Layer<S> + use<S>, Writer)>
where
    S: Subscriber + for<'s> LookupSpan<'s>,
{
    // The last lines before a power cut may be lost, but not those before a crash of the program.
    let config = TopicConfig::default().durability(Durability::PageCache).index_headers([LEVEL]);
    store.declare_topic(TOPIC, config)?;
    let (queue, waiting) = sync_channel(QUEUE);
    let producer = store.producer()?;
    let dropped = Arc::new(AtomicU64::new(0));
    let limit =
        Limit { lines, period, began: Instant::now(), used: AtomicU64::new(0), dropped: dropped.clone() };
    let sender = Sender { queue: queue.clone(), dropped: dropped.clone() };
    let thread = std::thread::spawn(move || write(&waiting, &producer, &dropped));
    // The record has the time and the level.
    let format = tracing_subscriber::fmt::layer().without_time().with_level(false).with_ansi(false);
    Ok((format.with_writer(sender).with_filter(limit), Writer { queue, thread: Some(thread) }))
}

/// A line, or `None` to end the writing thread.
type Line = Option<(Level, Vec<u8>)>;

/// Ends the writing thread when it is dropped, after all lines are written.
pub struct Writer {
    queue: SyncSender<Line>,
    thread: Option<JoinHandle<Result<()>>>,
}

impl Drop for Writer {
    fn drop(&mut self) {
        // If this fails, the thread has ended already.
        let _ = self.queue.send(None);
        if let Some(Ok(Err(error))) = self.thread.take().map(JoinHandle::join) {
            eprintln!("some lines are not in the topic {TOPIC}: {error}");
        }
    }
}

fn write(waiting: &Receiver<Line>, producer: &Producer, dropped: &AtomicU64) -> Result<()> {
    let send = |level: Level, text: &[u8]| {
        let headers = [header(LEVEL, level.as_str())];
        producer.send(Record::to(TOPIC).value(text.trim_ascii_end()).headers(&headers)).map(drop)
    };
    let mut reported = Instant::now();
    loop {
        let line = waiting.recv_timeout(REPORT_EVERY);
        let ends = matches!(line, Ok(None) | Err(RecvTimeoutError::Disconnected));
        if let Ok(Some((level, text))) = line
            && send(level, &text).is_err()
        {
            // A full disk, for example, must not end the logging for ever.
            dropped.fetch_add(1, Ordering::Relaxed);
        }
        if ends || reported.elapsed() >= REPORT_EVERY {
            reported = Instant::now();
            let count = dropped.swap(0, Ordering::Relaxed);
            if count > 0 && send(Level::WARN, format!("{count} lines were dropped").as_bytes()).is_err() {
                dropped.fetch_add(count, Ordering::Relaxed);
            }
        }
        if ends {
            return producer.flush();
        }
    }
}

/// Drops events before they are formatted, if there are too many.
struct Limit {
    lines: u32,
    period: Duration,
    began: Instant,
    /// The time that the lines so far have used up, in nanoseconds. A line needs the `lines`th part of a period.
    used: AtomicU64,
    dropped: Arc<AtomicU64>,
}

impl<S> Filter<S> for Limit {
    fn enabled(&self, _: &Metadata<'_>, _: &Context<'_, S>) -> bool {
        true
    }

    fn event_enabled(&self, _: &Event<'_>, _: &Context<'_, S>) -> bool {
        let period = self.period.as_nanos() as u64;
        let passed = self.began.elapsed().as_nanos() as u64;
        let used = self.used.fetch_update(Ordering::Relaxed, Ordering::Relaxed, |used| {
            let used = used.max(passed) + period / u64::from(self.lines.max(1));
            if used <= passed + period { Some(used) } else { None }
        });
        if used.is_err() {
            self.dropped.fetch_add(1, Ordering::Relaxed);
        }
        used.is_ok()
    }
}

/// Puts formatted lines into the queue.
struct Sender {
    queue: SyncSender<Line>,
    dropped: Arc<AtomicU64>,
}

impl<'s> MakeWriter<'s> for Sender {
    type Writer = LineWriter<'s>;

    fn make_writer(&'s self) -> LineWriter<'s> {
        LineWriter(self, Level::INFO)
    }

    fn make_writer_for(&'s self, event: &Metadata<'_>) -> LineWriter<'s> {
        LineWriter(self, *event.level())
    }
}

struct LineWriter<'s>(&'s Sender, Level);

impl io::Write for LineWriter<'_> {
    /// The subscriber calls this once for each event.
    fn write(&mut self, line: &[u8]) -> io::Result<usize> {
        if self.0.queue.try_send(Some((self.1, line.to_vec()))).is_err() {
            self.0.dropped.fetch_add(1, Ordering::Relaxed);
        }
        Ok(line.len())
    }

    fn flush(&mut self) -> io::Result<()> {
        Ok(())
    }
}

/// A line that was found.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Found {
    /// When it was written, in milliseconds since 1970.
    pub time_ms: i64,
    /// How severe it is.
    pub level: Level,
    /// The names and fields of its spans, its target, its message and its fields.
    pub text: String,
}

/// Returns the lines of these times, in milliseconds since 1970, that are at least as severe as `level`. The store can be
/// open for reading only, while another program writes its logs there.
///
/// # Errors
/// Returns an error if the topic does not exist or cannot be read.
pub fn find(store: &Store, level: Level, times: Range<i64>) -> Result<Vec<Found>> {
    let logs = store.topic(TOPIC)?.partition(0)?;
    let offset_at = |time| -> Result<i64> {
        logs.offset_for_time(time)?.map_or_else(|| logs.try_high_watermark(), |(offset, _)| Ok(offset))
    };
    let offsets = offset_at(times.start)?..offset_at(times.end)?;
    let mut lines = Vec::new();
    for level in
        [Level::ERROR, Level::WARN, Level::INFO, Level::DEBUG, Level::TRACE].iter().filter(|l| **l <= level)
    {
        // The index finds these lines without reading the others.
        for line in logs.of_header(LEVEL, level.as_str(), offsets.clone())? {
            let line = line?;
            let record = line.record();
            let text = String::from_utf8_lossy(record.value().unwrap_or_default()).into_owned();
            lines.push((record.offset(), Found { time_ms: record.timestamp_ms(), level: *level, text }));
        }
    }
    lines.sort_by_key(|(offset, _)| *offset);
    Ok(lines.into_iter().map(|(_, found)| found).collect())
}
