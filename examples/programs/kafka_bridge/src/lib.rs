//! Copies topics between a store and a Kafka cluster, while programs on both sides write and read.
//!
//! Partitions, order, keys, headers and timestamps stay the same; offsets can differ. Each record arrives once, whenever
//! the program or a broker is killed and started again, because the bridge saves its position together with the records,
//! in one transaction of the target. `README.md` describes how to run it, and how to move to a cluster with it.
//!
//! ```no_run
//! use kafka_bridge::Bridge;
//! use logstead::{Record, Store};
//!
//! let store = Store::open("data")?;
//! let bridge = Bridge::new(&store).name("shop").set("bootstrap.servers", "localhost:9092");
//! let running = bridge.to_kafka("orders").from_kafka("results").start()?;
//!
//! store.producer()?.send(Record::to("orders").value("2 apples"))?.wait()?;
//!
//! running.finish()?; // returns when everything is copied
//! # Ok::<(), Box<dyn std::error::Error>>(())
//! ```

mod error;
mod from_kafka;
mod groups;
mod kafka;
mod position;
mod resume;
mod running;
mod sides;
mod to_kafka;

use std::collections::BTreeMap;
use std::fmt;
use std::path::Path;
use std::sync::Arc;

use logstead::{Store, TopicConfig};

pub use error::{Error, Mismatch, Result};
pub use groups::Moved;
pub use running::{Direction, Progress, Running};

/// What to copy, and how to reach the cluster. [`Bridge::start`] begins to copy.
///
/// The bridge reads and writes through the store that it is given, so it uses that store's keyring. **Records of
/// encrypted topics arrive in Kafka decrypted.** A read-only store is enough for everything but
/// [`Bridge::from_kafka`].
#[derive(Clone)]
pub struct Bridge {
    store: Store,
    name: String,
    /// In the order in which they were given.
    settings: Vec<(String, String)>,
    to_kafka: Vec<String>,
    from_kafka: Vec<String>,
    new_topics: TopicConfig,
    /// By [`position::key`].
    continue_at: BTreeMap<String, i64>,
    notify: Arc<dyn Fn(&str) + Send + Sync>,
}

impl Bridge {
    /// The name of a bridge that was given none.
    pub const DEFAULT_NAME: &str = "logstead-bridge";

    /// Returns a bridge without topics.
    pub fn new(store: &Store) -> Bridge {
        Bridge {
            store: store.clone(),
            name: Bridge::DEFAULT_NAME.to_owned(),
            settings: Vec::new(),
            to_kafka: Vec::new(),
            from_kafka: Vec::new(),
            new_topics: TopicConfig::keep_all().max_message_bytes(kafka::LARGEST_RECORD).plain(),
            continue_at: BTreeMap::new(),
            notify: Arc::new(|notice| eprintln!("{notice}")),
        }
    }

    /// Sets the name, which is the transactional id on both sides. The positions are in the topic `NAME-positions` of
    /// the target. Each bridge to a cluster needs its own name: a new one stops the earlier one with the same name.
    #[must_use]
    pub fn name(mut self, name: &str) -> Bridge {
        name.clone_into(&mut self.name);
        self
    }

    /// Sets a setting of librdkafka, such as `bootstrap.servers` or `security.protocol`. The last value counts.
    #[must_use]
    pub fn set(mut self, name: &str, value: &str) -> Bridge {
        self.settings.push((name.trim().to_owned(), value.trim().to_owned()));
        self
    }

    /// Adds the settings of a file, which has one `name=value` on each line. Lines that begin with `#` are comments.
    ///
    /// # Errors
    /// Returns [`Error::Settings`] if the file cannot be read, or has another kind of line.
    pub fn properties(mut self, file: impl AsRef<Path>) -> Result<Bridge> {
        let unusable = |why: String| Error::Settings(format!("{}: {why}", file.as_ref().display()));
        let text = std::fs::read_to_string(&file).map_err(|error| unusable(error.to_string()))?;
        for (number, line) in (1..).zip(text.lines().map(str::trim)) {
            if !line.is_empty() && !line.starts_with('#') {
                // The line is not quoted, because it may have a password.
                let why = || unusable(format!("line {number} is not name=value"));
                let (name, value) = line.split_once('=').ok_or_else(why)?;
                self = self.set(name, value);
            }
        }
        Ok(self)
    }

    /// Copies this topic from the store to Kafka. It is created there if it is missing, with the same partitions,
    /// cleanup policy, retention and size limit.
    #[must_use]
    pub fn to_kafka(mut self, topic: &str) -> Bridge {
        add(&mut self.to_kafka, topic);
        self
    }

    /// Copies this topic from Kafka to the store. If it is missing there, it is created and keeps all its records.
    #[must_use]
    pub fn from_kafka(mut self, topic: &str) -> Bridge {
        add(&mut self.from_kafka, topic);
        self
    }

    /// Encrypts the topics that [`Bridge::from_kafka`] creates in the store.
    #[must_use]
    pub fn encrypt_new_topics(mut self) -> Bridge {
        self.new_topics = self.new_topics.encrypted();
        self
    }

    /// Says at which offset of the source to continue after an [`Error::Position`]. If the saved position can be used,
    /// this only moves it forward. So it has no effect when the bridge is started with it again.
    #[must_use]
    pub fn continue_at(mut self, topic: &str, partition: i32, offset: i64) -> Bridge {
        self.continue_at.insert(position::key(topic, partition), offset);
        self
    }

    /// Sets the function that gets the bridge's messages for people: that the cluster does not answer, or that offsets
    /// were skipped. By default they are printed to standard error.
    #[must_use]
    pub fn on_notice(mut self, notify: impl Fn(&str) + Send + Sync + 'static) -> Bridge {
        self.notify = Arc::new(notify);
        self
    }

    /// Starts a thread for each direction. This does not wait for the cluster: while that is away, the bridge keeps
    /// trying, and [`Progress::problem`] says why.
    ///
    /// # Errors
    /// Returns [`Error::Settings`] if a topic would be copied in both directions. Other errors end the bridge later:
    /// see [`Running::wait`].
    pub fn start(&self) -> Result<Running> {
        if let Some(topic) = self.to_kafka.iter().find(|topic| self.from_kafka.contains(topic)) {
            return Err(Error::Settings(format!(
                "{topic} would be copied in a circle: choose one direction"
            )));
        }
        Ok(Running::start(self))
    }

    /// Gives the Kafka group of the same name the positions of a group of the store, so that its consumers continue in
    /// Kafka with the first record that they have not committed. Stop them first. Only the process that writes
    /// to the store sees whether the group has members.
    ///
    /// This covers the topics that a bridge of this name copies, in either direction. That bridge can keep running, also
    /// in another process. If the group is ahead of it, this waits. In a partition without a committed offset the group
    /// begins with the first record.
    ///
    /// Offsets differ between the two sides, so the unread records are compared on both. That takes as long as reading
    /// them.
    ///
    /// # Errors
    /// Returns [`Error::Group`], and changes nothing, if the group has members, if it has already read these topics in
    /// Kafka, if one side lacks records that it has not read, or if the bridge does not catch up.
    pub fn move_group(&self, group: &str) -> Result<Vec<Moved>> {
        groups::move_group(self, group)
    }

    fn setting(&self, name: &str) -> Option<&str> {
        self.settings.iter().rev().find(|(known, _)| known == name).map(|(_, value)| value.as_str())
    }

    fn positions_topic(&self) -> String {
        format!("{}-positions", self.name)
    }
}

fn add(topics: &mut Vec<String>, topic: &str) {
    if !topics.iter().any(|known| known == topic) {
        topics.push(topic.to_owned());
    }
}

/// Leaves out the settings, which may have passwords.
impl fmt::Debug for Bridge {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Bridge")
            .field("name", &self.name)
            .field("to_kafka", &self.to_kafka)
            .field("from_kafka", &self.from_kafka)
            .finish_non_exhaustive()
    }
}
