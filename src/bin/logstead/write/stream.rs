//! Stores the rows of standard input as they arrive.

use std::io;
use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::mpsc::{RecvTimeoutError, channel};
use std::sync::{Arc, OnceLock};
use std::time::Duration;

use logstead::inbox::Inbox;
use logstead::inbox::command::Stay;
use logstead::{Error, Topic, TopicConfig};

use super::outlet::{Outlet, lock};
use super::sender::record;
use super::{Write, Written};
use crate::Common;
use crate::failure::{Failure, warn};
use crate::output::count;
use crate::rows::{Notes, Reading, Rows, refused};
use crate::settings::{Limits, Settings};

/// How long a row waits for others before it goes to an inbox.
const LINGER: Duration = Duration::from_millis(20);

/// What has become of the records that were sent.
#[derive(Default)]
struct Delivered {
    stored: AtomicU64,
    /// The input may never end, so the command must not learn of an error only when it closes the producer.
    error: OnceLock<Error>,
}

struct Stream<'a> {
    command: &'a Write,
    settings: Settings,
    limits: Limits,
    delivered: Arc<Delivered>,
    sent: u64,
}

pub(super) fn write(command: &Write, common: &Common, reading: &Reading) -> Result<Written, Failure> {
    let (settings, limits) = command.look(common)?;
    let mut stream = Stream { command, settings, limits, delivered: Arc::default(), sent: 0 };
    command.with_topic(common, 1, Stay::Long, |inbox, topic| {
        let outlet = Outlet::open(inbox, topic, None, command.compression)?;
        let delivered = Arc::clone(&stream.delivered);
        let (notes, closed) = match &outlet {
            Outlet::Own(producer) => {
                producer.on_delivery(move |batch| match batch {
                    Ok(batch) => drop(
                        delivered
                            .stored
                            .fetch_add(batch.offsets.end.abs_diff(batch.offsets.start), Ordering::SeqCst),
                    ),
                    Err(error) => drop(delivered.error.set(error.clone())),
                })?;
                (stream.send(inbox, topic, &outlet, reading), producer.clone().close())
            }
            Outlet::Beside(feed) => std::thread::scope(|scope| {
                let (_reading, ended) = channel::<()>();
                // The next send returns the error.
                scope.spawn(move || {
                    while ended.recv_timeout(LINGER) == Err(RecvTimeoutError::Timeout)
                        && lock(feed).flush().is_ok()
                    {}
                });
                let done = (stream.send(inbox, topic, &outlet, reading), outlet.flush());
                delivered.stored.store(lock(feed).stored, Ordering::SeqCst);
                done
            }),
        };
        if let Err(error) = closed {
            let stored = count(stream.delivered.stored.load(Ordering::SeqCst));
            let (why, read) = (Failure::from(error), count(stream.sent));
            return Err(Failure::Data(format!(
                "standard input: {why}; {stored} of the first {read} rows were stored"
            )));
        }
        let notes = notes.map_err(|why| {
            Failure::Data(format!(
                "standard input, {why}; the {} records before it were stored",
                count(stream.sent)
            ))
        })?;
        Ok(Written { stored: stream.sent, stored_before: 0, notes })
    })
}

impl Stream<'_> {
    fn send(
        &mut self,
        inbox: &Inbox,
        topic: &Topic,
        producer: &Outlet,
        reading: &Reading,
    ) -> Result<Notes, Failure> {
        let mut rows = Rows::of_stream(io::stdin(), reading)?;
        let mut has_warned = false;
        while let Some((line, row)) = rows.next()? {
            if let Some(error) = self.delivered.error.get() {
                return Err(error.clone().into());
            }
            self.limits.check(&row).map_err(|why| refused(line, why))?;
            // The limits allow this only in a topic that was just created without a number of partitions.
            if let Some(partition) = row.partition.map(i32::unsigned_abs).filter(|p| *p >= topic.partitions())
            {
                inbox.update_topic(topic.name(), TopicConfig::default().partitions(partition + 1))?;
                // A read-only store learns of the change here.
                inbox.store().topic(topic.name())?;
            }
            if !has_warned && row.time_ms.is_some_and(|ms| self.settings.has_expired(ms)) {
                self.command.warn_of_retention();
                has_warned = true;
            }
            producer
                .send(record(topic, &row))
                .map_err(|error| refused(line, Failure::from(error).to_string()))?;
            self.sent += 1;
            rows.doubts.take_units().into_iter().for_each(warn);
        }
        rows.doubts.take_all().for_each(warn);
        Ok(rows.notes().clone())
    }
}
