//! The shared state of a client: settings, store, topics, logging and the fatal error.

use std::collections::HashMap;
use std::io::Write;
use std::panic::{AssertUnwindSafe, catch_unwind};
use std::sync::atomic::{AtomicI32, AtomicU32, Ordering};
use std::sync::{Arc, OnceLock, Weak};
use std::thread::{self, JoinHandle};
use std::time::Instant;

use logstead::{IsolationLevel, Store};
use parking_lot::{Mutex, RwLock};

use crate::admin::default_config;
use crate::client::Client;
use crate::error::{Code, Consequence, Error, Result};
use crate::fork::check_process;
use crate::message::{Topic, TopicOptions, c_text};
use crate::offsets::{self, Key};
use crate::queue::{Event, Queue};
use crate::settings::Settings;
use crate::stores::{BROKERS_VARIABLE, Cluster, Lease, Node};

/// Levels of syslog.
pub(crate) const ERROR: i32 = 3;
pub(crate) const WARNING: i32 = 4;

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Kind {
    Producer,
    Consumer,
}

impl Kind {
    pub(crate) fn name(self) -> &'static str {
        match self {
            Kind::Producer => "producer",
            Kind::Consumer => "consumer",
        }
    }
}

/// The events that a program handles. The others are not queued.
#[derive(Clone, Copy, Debug, Default)]
pub(crate) struct Wanted {
    pub(crate) reports: bool,
    pub(crate) rebalances: bool,
    pub(crate) automatic_commits: bool,
    pub(crate) other_commits: bool,
    pub(crate) statistics: bool,
}

/// A function of the program that gets the level, the facility and the text of a line.
pub(crate) type Logger = Arc<dyn Fn(i32, &str, &str) + Send + Sync>;

pub(crate) struct Base {
    pub(crate) kind: Kind,
    pub(crate) name: String,
    pub(crate) settings: Settings,
    pub(crate) wanted: Wanted,
    pub(crate) created: Instant,
    pub(crate) main: Arc<Queue>,
    /// Has the lines of the log if `log.queue` is set.
    pub(crate) logs: Arc<Queue>,
    pub(crate) log_level: AtomicI32,
    pub(crate) logger: Mutex<Option<Logger>>,
    pub(crate) client: OnceLock<Weak<Client>>,
    /// `None` without a store.
    pub(crate) node: Option<&'static Node>,
    lease: RwLock<Option<Lease>>,
    topic_options: TopicOptions,
    topics: RwLock<HashMap<String, Arc<Topic>>>,
    fatal: OnceLock<Error>,
}

impl Base {
    pub(crate) fn new(
        kind: Kind,
        settings: Settings,
        topic_options: TopicOptions,
        wanted: Wanted,
    ) -> Result<Base> {
        static CLIENTS: AtomicU32 = AtomicU32::new(1);
        let brokers = std::env::var(BROKERS_VARIABLE).unwrap_or_default();
        let lease = settings.text("bootstrap.servers").map(|servers| Lease::take(servers, &brokers));
        let lease = lease.transpose()?.flatten();
        let id = settings.text("client.id");
        let number = CLIENTS.fetch_add(1, Ordering::Relaxed);
        Ok(Base {
            kind,
            name: format!("{}#{}-{number}", id.unwrap_or_default(), kind.name()),
            node: lease.as_ref().map(|lease| lease.node),
            lease: RwLock::new(lease),
            log_level: AtomicI32::new(settings.number("log_level")),
            settings,
            wanted,
            created: Instant::now(),
            main: Arc::default(),
            logs: Arc::default(),
            logger: Mutex::default(),
            client: OnceLock::new(),
            topic_options,
            topics: RwLock::default(),
            fatal: OnceLock::new(),
        })
    }

    /// Returns the store, or the error of a broker that is down.
    pub(crate) fn cluster(&self) -> Result<Arc<Cluster>> {
        check_process()?;
        self.lease.read().as_ref().map(|lease| Arc::clone(&lease.cluster)).ok_or_else(|| {
            let servers = self.settings.text("bootstrap.servers").unwrap_or_default();
            Code::_TRANSPORT.because(format!(
                "bootstrap.servers = {servers:?} names no store, and logstead-rdkafka has no network; write \
                 logstead:DIR, map the address in {BROKERS_VARIABLE}, or link librdkafka"
            ))
        })
    }

    pub(crate) fn store(&self) -> Result<Store> {
        Ok(self.cluster()?.store.clone())
    }

    /// Ends the use of the store.
    pub(crate) fn release(&self) {
        let lease = self.lease.write().take();
        if let Some(Err(error)) = lease.map(|mut lease| lease.release()) {
            // Nobody polls the queues any more.
            self.write_log(ERROR, "CLOSE", &error.text);
        }
    }

    /// Returns the handle of a topic. The options count only for the first call with this name.
    pub(crate) fn topic(&self, name: &str, options: Option<TopicOptions>) -> Arc<Topic> {
        if let Some(topic) = self.topics.read().get(name) {
            return Arc::clone(topic);
        }
        let topic = Arc::new(Topic {
            name: name.to_owned(),
            c_name: c_text(name),
            options: options.unwrap_or_else(|| self.topic_options.clone()),
            client: self.client.get().cloned().unwrap_or_default(),
            partitions: AtomicI32::new(0),
            sticky: Mutex::default(),
        });
        Arc::clone(self.topics.write().entry(name.to_owned()).or_insert(topic))
    }

    /// Returns a topic of the store. A missing one is created if the settings allow that, which they do by default for
    /// a producer.
    pub(crate) fn find_or_create(&self, name: &str) -> Result<logstead::Topic> {
        let store = self.store()?;
        let setting = "allow.auto.create.topics";
        let creates =
            self.settings.flag(setting) || self.kind == Kind::Producer && !self.settings.is_set(setting);
        match store.topic(name) {
            Err(_) if creates => {
                check_collision(&store, name)?;
                Ok(store.open_topic(name, default_config())?)
            }
            found => Ok(found?),
        }
    }

    pub(crate) fn isolation_level(&self) -> IsolationLevel {
        if self.settings.is("isolation.level", "read_committed") {
            IsolationLevel::ReadCommitted
        } else {
            IsolationLevel::ReadUncommitted
        }
    }

    /// Returns the offset and the timestamp of the first record at or after a time, or those of
    /// [`offsets::BEGINNING`], [`offsets::END`] or [`offsets::NEWEST`]. What does not exist is -1, as in Kafka's
    /// protocol.
    pub(crate) fn offset_at(&self, key: &Key, time: i64, level: IsolationLevel) -> Result<(i64, i64)> {
        let partition = self.store()?.topic(&key.0)?.partition(key.1)?.isolation_level(level);
        Ok(match time {
            offsets::BEGINNING => (partition.try_log_start_offset()?, -1),
            offsets::END if level == IsolationLevel::ReadCommitted => (partition.last_stable_offset()?, -1),
            offsets::END => (partition.try_high_watermark()?, -1),
            0.. => partition.offset_for_time(time)?.unwrap_or((-1, -1)),
            offsets::NEWEST => {
                // This finds the highest time at or after which there is a record, one bit after the other.
                let mut highest = 0;
                let mut found = partition.offset_for_time(0)?;
                for bit in (0..63).rev() {
                    if let Some(later) = partition.offset_for_time(highest | 1 << bit)? {
                        highest |= 1 << bit;
                        found = Some(later);
                    }
                }
                found.unwrap_or((-1, -1))
            }
            _ => {
                return Err(
                    Code::UNSUPPORTED_VERSION.because(format!("{time} is no time; use one from 0 on"))
                );
            }
        })
    }

    /// Returns the first offset of a partition and its end.
    pub(crate) fn watermarks(&self, key: &Key, level: IsolationLevel) -> Result<(i64, i64)> {
        Ok((self.offset_at(key, offsets::BEGINNING, level)?.0, self.offset_at(key, offsets::END, level)?.0))
    }

    /// Adds a line to the log. This may call the program, so no lock may be held.
    pub(crate) fn log(&self, level: i32, facility: &'static str, text: &str) {
        if level > self.log_level.load(Ordering::Relaxed) {
            return;
        }
        if self.settings.flag("log.queue") {
            self.logs.push(Event::Log { level, facility, text: text.to_owned() })
        } else {
            self.write_log(level, facility, text)
        }
    }

    /// Passes a line to the program's logger, or else prints it.
    pub(crate) fn write_log(&self, level: i32, facility: &str, text: &str) {
        let logger = self.logger.lock().clone();
        match logger {
            Some(logger) => logger(level, facility, text),
            None => print(&format!("{}: {facility}: {text}", self.name)),
        }
    }

    pub(crate) fn fatal(&self) -> Option<&Error> {
        self.fatal.get()
    }

    /// Makes the client unusable, and tells the program. Returns the first such error.
    pub(crate) fn raise_fatal(&self, error: Error) -> Error {
        let error = error.with(Consequence::Fatal);
        if self.fatal.set(error.clone()).is_ok() {
            self.main.push(match self.kind {
                Kind::Producer => Event::Error(error.clone()),
                Kind::Consumer => Event::ConsumerError(error.clone(), None),
            });
        }
        self.fatal().cloned().unwrap_or(error)
    }

    /// Runs work of one of the client's threads. A panic becomes a fatal error, and the result `None`.
    pub(crate) fn guarded<T>(&self, work: impl FnOnce() -> T) -> Option<T> {
        let done = catch_unwind(AssertUnwindSafe(work)).ok();
        if done.is_none() {
            self.raise_fatal(
                Code::_FAIL.because("a thread of logstead-rdkafka has panicked; create a new client"),
            );
        }
        done
    }
}

/// A broker refuses a new topic whose name differs from another one only in `.` and `_`.
pub(crate) fn check_collision(store: &Store, name: &str) -> Result<()> {
    let plain = name.replace('.', "_");
    match store.topic_names().into_iter().find(|other| other != name && other.replace('.', "_") == plain) {
        Some(other) => Err(Code::TOPIC_EXCEPTION
            .because(format!("topic {name:?} collides with {other:?}; choose another name"))),
        None => Ok(()),
    }
}

/// Prints a line to standard error. Unlike `eprintln!`, this does not panic if that is closed.
pub(crate) fn print(text: &str) {
    let _ = writeln!(std::io::stderr(), "logstead-rdkafka: {text}");
}

/// A thread of a client.
#[derive(Default)]
pub(crate) struct Thread(Mutex<Option<JoinHandle<()>>>);

impl Thread {
    pub(crate) fn start(&self, name: &str, work: impl FnOnce() + Send + 'static) -> Result<()> {
        let failed =
            |error| Code::_CRIT_SYS_RESOURCE.because(format!("could not start the thread {name}: {error}"));
        *self.0.lock() = Some(thread::Builder::new().name(name.to_owned()).spawn(work).map_err(failed)?);
        Ok(())
    }

    /// Waits for the end of the thread, unless a callback on that thread has called this.
    pub(crate) fn join(&self) {
        let thread = self.0.lock().take();
        if let Some(thread) = thread.filter(|thread| thread.thread().id() != thread::current().id()) {
            // A panic was reported as a fatal error.
            let _ = thread.join();
        }
    }
}
