//! Stores the rows of standard input as they arrive. If another process wants the store, the command closes it, and
//! opens it or its inbox again when the next row arrives.

use std::io;
use std::sync::mpsc::{RecvTimeoutError, channel};
use std::sync::{Arc, Mutex, OnceLock};
use std::time::{Duration, Instant};

use logstead::inbox::Inbox;
use logstead::inbox::command::Stay;
use logstead::{Error, Topic, TopicConfig};

use super::outlet::{Outlet, lock};
use super::sender::record;
use super::{HANDOVER_TIME, Write, Written, can_hand_over};
use crate::Common;
use crate::failure::{Done, Failure, warn};
use crate::output::count;
use crate::rows::{Notes, Reading, Row, Rows, refused};
use crate::settings::{Limits, Settings};

/// The interval at which buffered rows are flushed to an inbox, and at which the command checks whether the store is
/// wanted.
const LINGER: Duration = Duration::from_millis(20);

/// The delivery results of the records that were sent.
#[derive(Default)]
struct Delivered {
    stored: Mutex<u64>,
    /// The first delivery error. The input may never end, so it must be noticed before the producer is closed.
    error: OnceLock<Error>,
}

/// The open store, until a handover or the end of the input.
struct Session {
    inbox: Inbox,
    topic: Topic,
    outlet: Outlet,
}

/// The reading thread shares this state with the thread that flushes and hands the store over.
struct Stream<'a> {
    command: &'a Write,
    common: &'a Common,
    stay: Stay,
    session: Option<Session>,
    closed_at: Option<Instant>,
    delivered: Arc<Delivered>,
    sent: u64,
}

/// Stores the rows of standard input until it ends, while a second thread calls [`Stream::tick`]. An error says how
/// many rows were stored.
pub(super) fn write(command: &Write, common: &Common, reading: &Reading) -> Result<Written, Failure> {
    let (settings, limits) = command.topic_rules(common)?;
    // If the topic can also be written through the inbox of another process, the command closes the store whenever
    // another process wants it. If not, it keeps the store until the end.
    let stay = if can_hand_over(&settings) { Stay::UntilWanted } else { Stay::Long };
    let mut stream =
        Stream { command, common, stay, session: None, closed_at: None, delivered: Arc::default(), sent: 0 };
    stream.session = Some(stream.open()?);
    let stream = &Mutex::new(stream);
    let notes = std::thread::scope(|scope| {
        // Nothing is sent on this channel. Its sender `_reading` is dropped when `send_rows` has returned, and that
        // ends the loop of the second thread.
        let (_reading, ended) = channel::<()>();
        let tick = move || {
            while ended.recv_timeout(LINGER) == Err(RecvTimeoutError::Timeout) {
                lock(stream).tick();
            }
        };
        let started = std::thread::Builder::new().spawn_scoped(scope, tick);
        started.map_err(|error| Failure::Data(format!("could not start a thread: {error}")))?;
        send_rows(stream, reading, &settings, &limits)
    });
    let mut stream = lock(stream);
    stream.close();
    let read = count(stream.sent);
    if let Some(error) = stream.delivered.error.get() {
        let why = Failure::from(error.clone());
        let stored = count(*lock(&stream.delivered.stored));
        return Err(Failure::Data(format!(
            "standard input: {why}; {stored} of the first {read} rows were stored"
        )));
    }
    let notes = notes.map_err(|why| {
        Failure::Data(format!("standard input, {why}; the {read} records before it were stored"))
    })?;
    Ok(Written { stored: stream.sent, stored_before: 0, notes })
}

/// Validates and sends each row of standard input, and prints the warnings about them.
fn send_rows(
    stream: &Mutex<Stream<'_>>,
    reading: &Reading,
    settings: &Settings,
    limits: &Limits,
) -> Result<Notes, Failure> {
    let mut rows = Rows::of_stream(io::stdin(), reading)?;
    let command = lock(stream).command;
    command.warn_if_times_are_replaced(settings, rows.notes().is_export);
    loop {
        let (line, row) = match limits.checked(rows.next()) {
            Ok(Some(next)) => next,
            Ok(None) => break,
            Err(why) => {
                let why = command.skippable(why)?;
                warn(format_args!("standard input, {}", rows.leave_out(&why)));
                continue;
            }
        };
        lock(stream).send(&row).map_err(|why| refused(line, why.to_string()))?;
        // A doubt is a warning about a row that may not be data. One about the row directly below the header is printed
        // at once, and the others at the end of the input.
        if let Some(doubt) = rows.doubts.take_below_header() {
            warn(doubt);
        }
    }
    for doubt in rows.doubts.take_all() {
        warn(doubt);
    }
    Ok(rows.notes().clone())
}

impl Stream<'_> {
    /// Opens the store, the topic and a producer. If the command has closed the store because another process wanted it
    /// (a handover), it first waits, so that the other process can take the store.
    fn open(&self) -> Result<Session, Failure> {
        if let Some(closed_at) = self.closed_at {
            std::thread::sleep(HANDOVER_TIME.saturating_sub(closed_at.elapsed()));
        }
        // After a handover no topic is created.
        let default_partitions = if self.closed_at.is_none() { Some(1) } else { None };
        let (inbox, topic) = self.command.open(self.common, default_partitions, self.stay)?;
        let producer_name = None;
        let outlet = Outlet::open(&inbox, &topic, producer_name, self.command.compression)?;
        if let Outlet::Own(producer) = &outlet {
            let delivered = Arc::clone(&self.delivered);
            producer.on_delivery(move |batch| match batch {
                Ok(batch) => {
                    let records = batch.offsets.end.abs_diff(batch.offsets.start);
                    *lock(&delivered.stored) += records;
                }
                Err(error) => {
                    let _ = delivered.error.set(error.clone());
                }
            })?;
        }
        Ok(Session { inbox, topic, outlet })
    }

    /// Sends one row. Opens the store again if it was closed for another process. If an earlier delivery has failed,
    /// returns that error instead.
    fn send(&mut self, row: &Row<'_>) -> Done {
        if let Some(error) = self.delivered.error.get() {
            return Err(error.clone().into());
        }
        let Session { inbox, topic, outlet } = match &self.session {
            Some(session) => session,
            None => self.session.insert(self.open()?),
        };
        // A row from an export can name a partition that the topic lacks, if `--create` has just created the topic
        // without a partition count. Add partitions up to that one. If the count was given or the topic existed,
        // `Limits::check` has already refused such a row.
        if let Some(partition) = row.partition.map(i32::unsigned_abs).filter(|p| *p >= topic.partitions()) {
            inbox.update_topic(topic.name(), TopicConfig::default().partitions(partition + 1))?;
            // Look the topic up again, so that a read-only store notices the new partitions.
            inbox.store().topic(topic.name())?;
        }
        outlet.send(record(topic, row))?;
        self.sent += 1;
        Ok(())
    }

    /// Runs every `LINGER`. If the rows go to the inbox of another process (`Outlet::Beside`), flushes those that are
    /// buffered. If this process has the store open, closes it when another process wants it, unless the command has to
    /// keep it until the end (`Stay::Long`).
    fn tick(&mut self) {
        match &self.session {
            // Ignore an error, which the next send returns.
            Some(Session { outlet: outlet @ Outlet::Beside(_), .. }) => {
                let _ = outlet.flush();
            }
            Some(session) if self.stay != Stay::Long && session.inbox.is_wanted() => self.close(),
            _ => {}
        }
    }

    /// Commits the rows that were sent, and closes the store. An error is recorded in `delivered`.
    fn close(&mut self) {
        let Some(Session { inbox, outlet, .. }) = self.session.take() else { return };
        let committed = match outlet {
            // The rows went to a producer of this process, whose delivery hook counts those that are stored.
            Outlet::Own(producer) => producer.close(),
            // The rows went to the inbox of another process. The feed has counted the stored ones itself.
            Outlet::Beside(feed) => {
                let flushed = lock(&feed).flush();
                let stored = lock(&feed).stored;
                *lock(&self.delivered.stored) += stored;
                flushed
            }
        };
        if let Err(error) = committed.and(inbox.close()) {
            self.delivered.error.get_or_init(|| error);
        }
        self.closed_at = Some(Instant::now());
    }
}
