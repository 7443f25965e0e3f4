//! Handles of queues, and polling with callbacks.

use std::cell::Cell;
use std::ffi::c_void;
use std::sync::Arc;

use super::Failure;
use super::callback::Foreign;
use super::client::Handle;
use super::conf::{OnRecord, REBALANCE};
use super::events::ShownEvent;
use super::lists::List;
use super::messages::Shown;
use super::raw::{Array, Opaque, Text, allocated};
use crate::base::{ERROR, WARNING};
use crate::consumer::Committed;
use crate::error::{Code, Error, Result};
use crate::message::c_text;
use crate::producer::Reports;
use crate::queue::{Callback, Deadline, Event, Queue};

/// A queue and its client, which the program may have destroyed already.
struct Owned {
    handle: Arc<Handle>,
    queue: Arc<Queue>,
}

/// `rd_kafka_queue_t *`: null, a boxed [`Owned`], or for the main queue the client's address plus one.
///
/// The main queue has no allocation, because the crate rdkafka never destroys one of its handles, and destroys another
/// after the client.
#[derive(Clone, Copy)]
#[repr(transparent)]
pub(super) struct QueueRef(*mut c_void);

impl QueueRef {
    const NULL: QueueRef = QueueRef(std::ptr::null_mut());

    fn new(handle: &Handle, queue: Arc<Queue>) -> QueueRef {
        let owned = |handle| QueueRef(Box::into_raw(Box::new(Owned { handle, queue })).cast());
        handle.me.upgrade().map_or(QueueRef::NULL, owned)
    }

    fn is_main(self) -> bool {
        self.0.addr() % 2 == 1
    }

    fn get(&self) -> Option<(&Handle, &Arc<Queue>)> {
        if self.is_main() {
            // SAFETY: this was made from a client's address, and by the contract the client still exists.
            let handle = unsafe { &*self.0.wrapping_byte_sub(1).cast::<Handle>() };
            return Some((handle, &handle.client.base.main));
        }
        // SAFETY: by the contract, this is null or a handle that was not destroyed.
        unsafe { self.0.cast::<Owned>().as_ref() }.map(|owned| (&*owned.handle, &owned.queue))
    }

    pub(super) fn queue(self) -> Option<Arc<Queue>> {
        self.get().map(|(_, queue)| Arc::clone(queue))
    }
}

impl Failure for QueueRef {
    fn after(_: Error) -> QueueRef {
        QueueRef::NULL
    }
}

thread_local! {
    /// A callback has asked the poll that runs it to return.
    static YIELDS: Cell<bool> = const { Cell::new(false) };
}

impl Handle {
    /// Calls the program's callback for an event. A record, or an error of the consumer, is returned instead.
    fn serve(&self, event: Event, queue: &Queue) -> Option<Shown> {
        let conf = &self.conf;
        let base = &self.client.base;
        match event {
            Event::Record(message) => return Some(Shown::new(message)),
            Event::ConsumerError(error, place) => return Some(Shown::of_error(as_called_back(error), place)),
            Event::Error(error) => self.call_error(&as_called_back(error)),
            Event::Reports(reports) => self.call_reports(reports, queue),
            Event::Rebalance(rebalance) => match (conf.on_rebalance, &self.client.consumer) {
                (Some(callback), _) => {
                    let code =
                        if rebalance.assigns { Code::_ASSIGN_PARTITIONS } else { Code::_REVOKE_PARTITIONS };
                    callback.call(|f| f(self, code, &mut List::new(&rebalance.partitions), conf.opaque));
                }
                (None, Some(consumer)) => _ = consumer.follow(&rebalance, None),
                (None, None) => {}
            },
            Event::Committed(Committed { outcome, entries, callback }) => match (callback, conf.on_commit) {
                (Some(callback), _) => callback(Code::of(&outcome), &entries),
                (None, Some(callback)) => {
                    callback.call(|f| f(self, Code::of(&outcome), &mut List::new(&entries), conf.opaque))
                }
                (None, None) => {}
            },
            Event::Statistics(json) => {
                if let Some(callback) = conf.on_statistics {
                    let copy = allocated(json.as_bytes());
                    if callback.call(|f| f(self, copy, json.len(), conf.opaque)) == 0 {
                        // SAFETY: the copy comes from `malloc`, and with 0 the program says that it has not kept it.
                        unsafe { libc::free(copy.cast()) };
                    }
                }
            }
            Event::Log { level, facility, text } => base.write_log(level, facility, &text),
            Event::TokenWanted => {
                if let Some(callback) = conf.on_token_wanted {
                    let config = base.settings.text("sasl.oauthbearer.config").map(c_text);
                    let config = config.as_ref().map_or(std::ptr::null(), |text| text.as_ptr());
                    callback.call(|f| f(self, config, conf.opaque));
                }
            }
            Event::Admin(_) => {
                base.write_log(WARNING, "ADMIN", "a result was dropped; use rd_kafka_queue_poll")
            }
        }
        None
    }

    /// Like [`Handle::serve`], for a caller that cannot return a message.
    pub(super) fn serve_all(&self, event: Event, queue: &Queue) {
        match (event, self.conf.on_record) {
            (Event::ConsumerError(error, _), None) => self.call_error(&as_called_back(error)),
            (event, callback) => {
                if let (Some(mut message), Some(callback)) = (self.serve(event, queue), callback) {
                    callback.call(|f| f(&mut message, self.conf.opaque));
                }
            }
        }
    }

    fn call_error(&self, error: &Error) {
        match self.conf.on_error {
            Some(own) => own.call(|f| f(self, error.code, c_text(&error.text).as_ptr(), self.conf.opaque)),
            None => self.client.base.write_log(ERROR, "ERROR", &error.text),
        }
    }

    fn call_reports(&self, mut reports: Reports, queue: &Queue) {
        while let Some(message) = reports.messages.pop_front() {
            let mut shown = Shown::new(message);
            let opaque = self.conf.opaque;
            if let Some(callback) = self.conf.on_report {
                callback.call(|f| f(self, &mut shown, opaque));
            } else if let (Some(callback), sent) = (self.conf.on_value_report, &shown.fields) {
                callback.call(|f| f(self, sent.value, sent.value_len, sent.error, opaque, sent.opaque));
            }
            if YIELDS.get() && !reports.messages.is_empty() {
                return queue.push_front(Event::Reports(reports));
            }
        }
    }

    /// Waits for an event, and then serves those that are there. Returns their number.
    pub(super) fn poll(&self, queue: &Arc<Queue>, mut deadline: Deadline) -> i32 {
        // Otherwise the call would not return while events arrive faster than the callbacks handle them.
        const LATER_MAX: usize = 100;
        let mut served = 0;
        let most = queue.target().count(|_| true) + LATER_MAX;
        // Without a callback, a record would be dropped after its offset was stored.
        let takes_records = self.conf.on_record.is_some();
        YIELDS.set(false);
        while let Some(event) = self.client.poll_for(takes_records, queue, deadline) {
            self.serve_all(event, queue);
            served += 1;
            deadline = Deadline::Now;
            if YIELDS.get() || served == most {
                break;
            }
        }
        i32::try_from(served).unwrap_or(i32::MAX)
    }

    /// Returns whether a callback of the last poll on this thread has ended it.
    pub(super) fn has_yielded() -> bool {
        YIELDS.get()
    }

    /// Serves events until there is a message.
    pub(super) fn next_message(&self, queue: &Arc<Queue>, deadline: Deadline) -> Option<Box<Shown>> {
        YIELDS.set(false);
        loop {
            let event = self.client.poll(queue, deadline)?;
            let is_rebalance = matches!(event, Event::Rebalance(_));
            if let Some(message) = self.serve(event, queue) {
                return Some(Box::new(message));
            }
            // With a broker, the first record comes some time after the assignment, and programs rely on that.
            if YIELDS.get() || is_rebalance && deadline.has_passed() {
                return None;
            }
        }
    }

    pub(super) fn close_consumer(&self) -> Result<()> {
        let consumer = self.client.consumer()?;
        consumer.begin_close()?;
        while !consumer.is_closed(Deadline::Never) {
            self.poll(&consumer.queue, Deadline::Now);
        }
        Ok(())
    }
}

/// Callbacks get a fatal error with one code. `rd_kafka_fatal_error` has its cause.
fn as_called_back(error: Error) -> Error {
    if error.is_fatal() { Error { code: Code::_FATAL, ..error } } else { error }
}

exports!(
    fn rd_kafka_poll(handle: &Handle, timeout_ms: i32) -> i32 {
        handle.poll(&handle.client.base.main, Deadline::after_ms(timeout_ms))
    }

    fn rd_kafka_yield(_handle: Opaque) {
        YIELDS.set(true);
    }

    fn rd_kafka_poll_set_consumer(handle: &Handle) -> Code {
        Code::of(
            &handle.client.consumer().map(|consumer| handle.client.base.main.forward(Some(&consumer.queue))),
        )
    }

    fn rd_kafka_set_log_queue(handle: &Handle, queue: QueueRef) -> Code {
        let base = &handle.client.base;
        if !base.settings.flag("log.queue") {
            return Code::_NOT_CONFIGURED;
        }
        base.logs.forward(Some(queue.queue().as_ref().unwrap_or(&base.main)));
        Code::NO_ERROR
    }

    fn rd_kafka_queue_new(handle: &Handle) -> QueueRef {
        QueueRef::new(handle, Arc::default())
    }

    fn rd_kafka_queue_get_main(handle: *mut Handle) -> QueueRef {
        QueueRef(handle.wrapping_byte_add(1).cast())
    }

    fn rd_kafka_queue_get_consumer(handle: &Handle) -> QueueRef {
        handle
            .client
            .consumer()
            .map_or(QueueRef::NULL, |consumer| QueueRef::new(handle, Arc::clone(&consumer.queue)))
    }

    fn rd_kafka_queue_get_partition(handle: &Handle, topic: Text, partition: i32) -> QueueRef {
        let Ok(consumer) = handle.client.consumer() else { return QueueRef::NULL };
        let queue = consumer.state.lock().readers.queue(&(topic.string(), partition));
        QueueRef::new(handle, queue)
    }

    fn rd_kafka_queue_get_background(handle: &Handle) -> QueueRef {
        QueueRef::new(handle, Arc::clone(&handle.background))
    }

    /// Null means that the client needs no events for SASL.
    fn rd_kafka_queue_get_sasl(_handle: &Handle) -> QueueRef {
        QueueRef::NULL
    }

    fn rd_kafka_queue_destroy(queue: QueueRef) {
        if !queue.0.is_null() && !queue.is_main() {
            // SAFETY: the handle comes from `QueueRef::new`, and by the contract it is not used again.
            drop(unsafe { Box::from_raw(queue.0.cast::<Owned>()) });
        }
    }

    fn rd_kafka_queue_forward(queue: QueueRef, to: QueueRef) {
        if let Some(queue) = queue.queue() {
            queue.forward(to.queue().as_ref());
        }
    }

    fn rd_kafka_queue_length(queue: QueueRef) -> usize {
        queue.get().map_or(0, |(handle, queue)| handle.client.length(&queue.target()))
    }

    fn rd_kafka_queue_yield(queue: QueueRef) {
        if let Some(queue) = queue.queue() {
            queue.interrupt();
        }
    }

    fn rd_kafka_queue_cb_event_enable(
        queue: QueueRef,
        callback: Option<Foreign<extern "C-unwind" fn(&Handle, Opaque)>>,
        opaque: Opaque,
    ) {
        let Some((handle, queue)) = queue.get() else { return };
        let me = handle.me.clone();
        queue.set_callback(callback.map(|callback| -> Callback {
            Arc::new(move || drop(me.upgrade().inspect(|handle| callback.call(|f| f(handle, opaque)))))
        }));
    }

    fn rd_kafka_queue_io_event_enable(queue: QueueRef, descriptor: i32, bytes: Array<u8>, len: usize) {
        let Some(queue) = queue.queue() else { return };
        // SAFETY: `len` is the length of `bytes`.
        let bytes = unsafe { bytes.get(len) }.unwrap_or_default().to_vec();
        // SAFETY: `write` only reads the bytes. If it fails, the descriptor is full, so the program wakes up anyway.
        let write = move || _ = unsafe { libc::write(descriptor, bytes.as_ptr().cast(), bytes.len()) };
        let callback: Option<Callback> = if descriptor >= 0 { Some(Arc::new(write)) } else { None };
        queue.set_callback(callback);
    }

    fn rd_kafka_queue_poll(queue: QueueRef, timeout_ms: i32) -> Option<Box<ShownEvent>> {
        let ((handle, queue), deadline) = (queue.get()?, Deadline::after_ms(timeout_ms));
        loop {
            match handle.client.poll(queue, deadline)? {
                event @ Event::Rebalance(_) if !handle.conf.has_enabled(REBALANCE) => {
                    handle.serve_all(event, queue)
                }
                event => return Some(ShownEvent::new(event)),
            }
        }
    }

    fn rd_kafka_queue_poll_callback(queue: QueueRef, timeout_ms: i32) -> i32 {
        queue.get().map_or(0, |(handle, queue)| handle.poll(queue, Deadline::after_ms(timeout_ms)))
    }

    fn rd_kafka_consume_queue(queue: QueueRef, timeout_ms: i32) -> Option<Box<Shown>> {
        let (handle, queue) = queue.get()?;
        handle.next_message(queue, Deadline::after_ms(timeout_ms))
    }

    fn rd_kafka_consume_callback_queue(
        queue: QueueRef,
        timeout_ms: i32,
        callback: OnRecord,
        opaque: Opaque,
    ) -> i32 {
        let Some((handle, queue)) = queue.get() else { return -1 };
        let mut deadline = Deadline::after_ms(timeout_ms);
        let mut count = 0;
        while let Some(mut message) = handle.next_message(queue, deadline) {
            callback.call(|f| f(&mut message, opaque));
            deadline = Deadline::Now;
            count += 1;
            if YIELDS.get() {
                break;
            }
        }
        count
    }

    fn rd_kafka_consume_batch_queue(
        queue: QueueRef,
        timeout_ms: i32,
        out: *mut Box<Shown>,
        room: usize,
    ) -> isize {
        let Some((handle, queue)) = queue.get() else { return -1 };
        let deadline = Deadline::after_ms(timeout_ms);
        let mut count = 0;
        while count < room {
            // The offsets of these messages are stored, so a rebalance would commit them before the program has them.
            let message = match count {
                0 => handle.next_message(queue, deadline),
                _ => handle
                    .client
                    .poll_records(queue, deadline)
                    .and_then(|e| handle.serve(e, queue))
                    .map(Box::new),
            };
            let Some(message) = message else { break };
            // SAFETY: by the contract, `out` has room for this many pointers.
            unsafe { out.add(count).write(message) };
            count += 1;
        }
        count as isize
    }
);
