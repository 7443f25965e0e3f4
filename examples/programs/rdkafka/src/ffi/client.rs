//! Creating and destroying clients, their topics, their log, and their fatal errors.

use std::ffi::{CString, c_char};
use std::ptr;
use std::sync::atomic::Ordering;
use std::sync::{Arc, Once, Weak};

use super::conf::{Conf, OnLog};
use super::errors::{Outcome, set_last_error};
use super::events::ShownEvent;
use super::mock::Mock;
use super::raw::{Buffer, Opaque, Size, Text, allocated};
use crate::admin::{BROKER_ID, HOST};
use crate::base::{Kind, Logger, WARNING, print};
use crate::client::Client;
use crate::error::{Code, Result};
use crate::fork::{check_process, note_child};
use crate::message::{Topic, c_text};
use crate::queue::{Event, Queue};

/// A flag of `rd_kafka_destroy_flags`.
const NO_CONSUMER_CLOSE: i32 = 8;

/// `rd_kafka_t`. The program owns one reference, and each handle of a queue has another.
pub(super) struct Handle {
    pub(super) client: Arc<Client>,
    pub(super) conf: Conf,
    pub(super) me: Weak<Handle>,
    /// Its events go to the program's callback for the background.
    pub(super) background: Arc<Queue>,
    /// The cluster of `test.mock.num.brokers`.
    pub(super) mock: Option<Mock>,
    name: CString,
}

impl Handle {
    fn new(kind: i32, conf: &Conf) -> Result<Arc<Handle>> {
        static WATCHES_FORKS: Once = Once::new();
        // SAFETY: the handler uses only atomics, which the child of a `fork()` may do.
        WATCHES_FORKS.call_once(|| _ = unsafe { libc::pthread_atfork(None, None, Some(note_child)) });
        check_process()?;
        let kind = match kind {
            0 => Kind::Producer,
            1 => Kind::Consumer,
            _ => return Err(Code::_INVALID_ARG.because("a client is a producer (0) or a consumer (1)")),
        };
        let mut conf = conf.clone();
        let mock = if conf.settings.is("test.mock.num.brokers", "0") { None } else { Some(Mock::new(0)?) };
        if let Some(mock) = &mock {
            conf.settings.set("bootstrap.servers", Some(&mock.address()))?;
        }
        let client = Client::new(kind, conf.settings.clone(), conf.topic_options(), conf.wanted())?;
        let name = c_text(&client.base.name);
        let background = Arc::default();
        let handle = Arc::new_cyclic(|me| Handle { client, conf, me: me.clone(), background, mock, name });
        handle.set_logger(handle.conf.on_log);
        let me = handle.me.clone();
        handle.background.set_callback(Some(Arc::new(move || {
            if let Some(handle) = me.upgrade() {
                Arc::clone(&handle.client).background.run(move || handle.serve_background());
            }
        })));
        handle.client.warn_about_settings();
        Ok(handle)
    }

    fn set_logger(&self, callback: Option<OnLog>) {
        let me = self.me.clone();
        *self.client.base.logger.lock() = callback.map(|callback| -> Logger {
            Arc::new(move |level, facility, text| {
                if let Some(handle) = me.upgrade() {
                    callback.call(|f| f(&handle, level, c_text(facility).as_ptr(), c_text(text).as_ptr()));
                }
            })
        });
    }

    fn serve_background(&self) {
        while let Ok(event) = self.background.pop() {
            match self.conf.on_background {
                Some(callback) if !matches!(event, Event::TokenWanted) => {
                    let event = ShownEvent::new(event);
                    callback.call(|f| f(self, event, self.conf.opaque));
                }
                _ => self.serve_all(event, &self.background),
            }
        }
    }

    /// Returns the code of a result. The text of an error goes to the log, if the code alone does not explain it.
    pub(super) fn code<T>(&self, result: Result<T>) -> Code {
        if let Err(error) = &result
            && matches!(error.code, Code::_NOT_IMPLEMENTED | Code::KAFKA_STORAGE_ERROR | Code::_BAD_MSG)
        {
            self.client.base.log(crate::base::ERROR, "FAIL", &error.text);
        }
        Code::of(&result)
    }
}

fn destroy(handle: *const Handle, flags: i32) {
    if handle.is_null() || check_process().is_err() {
        return;
    }
    // SAFETY: by the contract, this is the program's reference from `rd_kafka_new`, which it does not use again.
    let handle = unsafe { Arc::from_raw(handle) };
    if flags & NO_CONSUMER_CLOSE == 0 && handle.client.base.fatal().is_none() {
        // It fails if the client is no consumer, or is closed already.
        let _ = handle.close_consumer();
    }
    handle.client.shut_down();
    handle.background.clear();
}

exports!(
    /// Takes over the configuration only if it succeeds.
    fn rd_kafka_new(kind: i32, conf: *mut Conf, buffer: Buffer, size: Size) -> *const Handle {
        // SAFETY: by the contract, this is null or a configuration.
        match Handle::new(kind, unsafe { conf.as_ref() }.unwrap_or(&Conf::default())) {
            Ok(handle) => {
                if !conf.is_null() {
                    // SAFETY: the configuration comes from a `Box`, and the program must not use it after this call.
                    drop(unsafe { Box::from_raw(conf) });
                }
                Arc::into_raw(handle)
            }
            Err(error) => {
                buffer.write(size, &error.text);
                set_last_error(error.code);
                ptr::null()
            }
        }
    }

    fn rd_kafka_destroy(handle: *const Handle) {
        destroy(handle, 0);
    }

    fn rd_kafka_destroy_flags(handle: *const Handle, flags: i32) {
        destroy(handle, flags);
    }

    /// A client's threads have ended when `rd_kafka_destroy` returns, so there is nothing to wait for.
    fn rd_kafka_wait_destroyed(_timeout_ms: i32) -> i32 {
        0
    }

    fn rd_kafka_name(handle: &Handle) -> *const c_char {
        handle.name.as_ptr()
    }

    fn rd_kafka_type(handle: &Handle) -> i32 {
        (handle.client.base.kind == Kind::Consumer).into()
    }

    fn rd_kafka_opaque(handle: &Handle) -> Opaque {
        handle.conf.opaque
    }

    fn rd_kafka_conf(handle: &Handle) -> *const Conf {
        &handle.conf
    }

    fn rd_kafka_default_topic_conf_dup(handle: &Handle) -> Option<Box<Conf>> {
        Some(Box::new(handle.conf.clone()))
    }

    fn rd_kafka_clusterid(handle: &Handle, _timeout_ms: i32) -> *mut c_char {
        handle.client.base.cluster().map_or(ptr::null_mut(), |_| allocated(HOST.to_bytes()))
    }

    fn rd_kafka_controllerid(handle: &Handle, _timeout_ms: i32) -> i32 {
        handle.client.base.cluster().map_or(-1, |_| BROKER_ID)
    }

    fn rd_kafka_fatal_error(handle: &Handle, buffer: Buffer, size: Size) -> Code {
        let fatal = handle.client.base.fatal().inspect(|error| buffer.write(size, &error.text));
        fatal.map_or(Code::NO_ERROR, |error| error.code)
    }

    fn rd_kafka_test_fatal_error(handle: &Handle, code: Code, reason: Text) -> Code {
        if handle.client.base.fatal().is_some() {
            return Code::_PREV_IN_PROGRESS;
        }
        handle.client.base.raise_fatal(code.because(format!("test_fatal_error: {}", reason.string())));
        Code::NO_ERROR
    }

    /// The client owns its topics, because the crate rdkafka uses one after it has destroyed it.
    fn rd_kafka_topic_new(handle: &Handle, name: Text, conf: Option<Box<Conf>>) -> *const Topic {
        let base = &handle.client.base;
        let mut merged = handle.client.base.settings.clone();
        if let Some(conf) = &conf {
            merged.merge(conf.settings.clone());
        }
        let name = match name.get() {
            Some(name) if merged.check(base.kind).is_ok() => name,
            _ => {
                set_last_error(Code::_INVALID_ARG);
                return ptr::null();
            }
        };
        let differs = |name: &&str| *name != "partitioner" && merged.get(name) != base.settings.get(name);
        for setting in merged.names().filter(differs) {
            let text = format!("{setting} has no effect for one topic; set it for the client");
            base.log(WARNING, "CONFWARN", &text);
        }
        Arc::as_ptr(&base.topic(&name, conf.map(|conf| conf.topic_options())))
    }

    fn rd_kafka_topic_destroy(_topic: *const Topic) {}

    fn rd_kafka_topic_name(topic: &Topic) -> *const c_char {
        topic.c_name.as_ptr()
    }

    fn rd_kafka_topic_opaque(topic: &Topic) -> Opaque {
        Opaque(topic.options.opaque)
    }

    fn rd_kafka_topic_partition_available(topic: &Topic, partition: i32) -> i32 {
        (0..topic.partitions.load(Ordering::Relaxed)).contains(&partition).into()
    }

    fn rd_kafka_set_logger(handle: &Handle, callback: Option<OnLog>) {
        handle.set_logger(callback);
    }

    fn rd_kafka_set_log_level(handle: &Handle, level: i32) {
        handle.client.base.log_level.store(level, Ordering::Relaxed);
    }

    fn rd_kafka_log_print(handle: Option<&Handle>, _level: i32, facility: Text, text: Text) {
        let name = handle.map_or("", |handle| &handle.client.base.name);
        print(&format!("{name}: {}: {}", facility.string(), text.string()));
    }

    /// Asks for a token once. It is not used, but Python's client waits for this when it is created.
    fn rd_kafka_sasl_background_callbacks_enable(handle: &Handle) -> Outcome {
        handle.background.push(Event::TokenWanted);
        Ok(()).into()
    }

    /// Like the settings of SASL, credentials are accepted and have no effect.
    fn rd_kafka_sasl_set_credentials(_handle: &Handle, user: Text, password: Text) -> Outcome {
        let is_complete = user.bytes().is_some() && password.bytes().is_some();
        crate::settings::require(is_complete, "credentials need a user and a password").into()
    }
);
