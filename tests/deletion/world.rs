//! The store of one row of the table.
//!
//! It has one topic, which can be an event store. The keys `gone-N` have values with the word [`SECRET`], which the
//! deletion makes invalid. The keys `kept-N` are written after them, and `last-N` after the deletion. Each of these
//! has its key as its value.

use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::mpsc::Sender;
use std::time::Duration;

use logstead::clock::{Clock, ManualClock};
use logstead::codec::Json;
use logstead::encryption::SubjectKeys;
use logstead::events::{Aggregates, Event, EventType, Events, Expected, TypedAggregate};
use logstead::testing::SimDisk;
use logstead::{ErrorKind, Record, Result, Store, TopicConfig, header};
use serde::{Deserialize, Serialize};

use crate::common::manual;
use crate::deletions::{Deletion, Source};

pub(crate) const DATA_DIR: &str = "/data";
pub(crate) const VAULT_DIR: &str = "/vault";
pub(crate) const TOPIC: &str = "shop";
pub(crate) const SECRET: &str = "secret";

/// The value of the header `tag` that all records have.
pub(crate) const COMMON_TAG: &str = "all";

/// A group whose offsets some deletions commit first.
pub(crate) const GROUP: &str = "report";

pub(crate) const DAY: Duration = Duration::from_secs(86_400);

/// With this many keys of a kind, each partition has some.
const KEYS: usize = 8;

/// Each key that is deleted has this many values, which are in one batch.
const SECRETS_PER_KEY: usize = 3;

pub(crate) fn keys(kind: &str) -> Vec<String> {
    (0..KEYS).map(|number| format!("{kind}-{number}")).collect()
}

pub(crate) fn all_keys() -> Vec<String> {
    [keys("gone"), keys("kept"), keys("last")].concat()
}

#[derive(Serialize, Deserialize)]
pub(crate) enum Note {
    Written(String),
    Counted,
}

impl EventType for Note {}

/// The state of a stream: all its texts.
#[derive(Clone, Default, PartialEq, Serialize, Deserialize)]
pub(crate) struct Notes(pub(crate) Vec<String>);

impl TypedAggregate for Notes {
    type Event = Note;

    fn apply(&mut self, note: &Note) {
        if let Note::Written(text) = note {
            self.0.push(text.clone());
        }
    }
}

pub(crate) fn with_snapshots(events: &Events) -> Result<Aggregates<Notes>> {
    events.aggregates::<Notes>().snapshots_with("notes", 1, Json)
}

/// Appends an event that changes no text. A command is what stores snapshots.
pub(crate) fn count(notes: &Aggregates<Notes>, stream: &str) -> Result<()> {
    notes.execute(stream, |_| Ok::<_, logstead::Error>([Note::Counted])).map(drop)
}

pub(crate) struct World {
    pub(crate) deletion: &'static Deletion,
    pub(crate) disk: SimDisk,
    pub(crate) clock: ManualClock,
    pub(crate) subjects: SubjectKeys,
    pub(crate) store: Store,
    /// Where the partitions ended before the keys `kept-N` were written.
    pub(crate) secrets_end: Vec<i64>,
}

impl World {
    fn open(deletion: &'static Deletion, disk: SimDisk, now_ms: i64) -> Result<World> {
        let clock = ManualClock::new(now_ms as u64);
        disk.set_time_ms(now_ms);
        let vault = crate::common::with_key(&clock).disk(&disk).open(VAULT_DIR)?;
        let subjects = SubjectKeys::open(&vault)?;
        let store = manual(&clock).keyring(subjects.clone()).disk(&disk).open(DATA_DIR)?;
        Ok(World { deletion, disk, clock, subjects, store, secrets_end: Vec::new() })
    }

    pub(crate) fn create(deletion: &'static Deletion) -> Result<World> {
        let mut world = World::open(deletion, SimDisk::new(1), 1_800_000_000_000)?;
        world.create_topic()?;
        if deletion.has_secrets {
            world.write_secrets()?;
        }
        world.secrets_end = world.ends()?;
        // So retention can delete the secrets alone.
        world.pass_days(90)?;
        world.write_own_keys("kept")?;
        Ok(world)
    }

    /// Opens the disk that a kill has left.
    pub(crate) fn next_run(&self, disk: SimDisk) -> Result<World> {
        let world = World::open(self.deletion, disk, self.clock.now_ms())?;
        Ok(World { secrets_end: self.secrets_end.clone(), ..world })
    }

    pub(crate) fn read_only(&self) -> Result<Store> {
        manual(&self.clock).keyring(self.subjects.clone()).disk(&self.disk).open_read_only(DATA_DIR)
    }

    pub(crate) fn create_topic(&self) -> Result<()> {
        match self.deletion.source {
            Source::Topic => {
                let config = TopicConfig::keep_all().partitions(2).index_keys(true).index_headers(["tag"]);
                self.store
                    .open_topic(TOPIC, crate::common::plain_by_default((self.deletion.configure)(config)))
                    .map(drop)
            }
            Source::Events => {
                let config = (self.deletion.configure)(TopicConfig::default());
                Events::open_with(&self.store, TOPIC, crate::common::plain_by_default(config)).map(drop)
            }
        }
    }

    pub(crate) fn events(&self) -> Result<Events> {
        // A kill can have come between the deletion of the topic and its creation.
        if self.store.topic(TOPIC).is_err() {
            self.create_topic()?;
        }
        Events::open(&self.store, TOPIC)
    }

    pub(crate) fn grow(&self) -> Result<()> {
        self.store.update_topic(TOPIC, TopicConfig::default().partitions(3)).map(drop)
    }

    pub(crate) fn ends(&self) -> Result<Vec<i64>> {
        self.store.topic(TOPIC)?.iter_partitions().map(|partition| partition.try_high_watermark()).collect()
    }

    /// Writes values of one key, as one batch. The key is also a tag.
    pub(crate) fn write(&self, key: &str, values: &[String]) -> Result<()> {
        if self.deletion.source == Source::Events {
            let event =
                |value: &String| Event::encode(&Note::Written(value.clone())).tag(COMMON_TAG).tag(key);
            return self.events()?.append(key, Expected::Any, values.iter().map(event)).map(drop);
        }
        let tags = [header("tag", COMMON_TAG)];
        let records = values.iter().map(|value| Record::to(TOPIC).key(key).value(value).headers(&tags));
        self.store.producer()?.send_all(records).map(drop)
    }

    fn write_secrets(&self) -> Result<()> {
        for key in keys("gone") {
            let values =
                Vec::from_iter((0..SECRETS_PER_KEY).map(|number| format!("{SECRET} {number} of {key}")));
            self.write(&key, &values)?;
            if self.deletion.source == Source::Events {
                count(&with_snapshots(&self.events()?)?, &key)?;
            }
        }
        Ok(())
    }

    pub(crate) fn write_own_keys(&self, kind: &str) -> Result<()> {
        for key in keys(kind) {
            self.write(&key, std::slice::from_ref(&key))?;
        }
        Ok(())
    }

    pub(crate) fn write_last(&self) -> Result<()> {
        self.write_own_keys("last")?;
        // A read-only store looks at the names of files once a second.
        self.advance(Duration::from_secs(2));
        Ok(())
    }

    pub(crate) fn valid_values(&self) -> Vec<String> {
        [keys("kept"), keys("last")].concat()
    }

    pub(crate) fn advance(&self, time: Duration) {
        self.clock.advance(time);
        self.disk.set_time_ms(self.clock.now_ms());
    }

    /// Lets time pass, and does the maintenance that is due then.
    pub(crate) fn pass(&self, time: Duration) -> Result<()> {
        const SLICES_MAX: usize = 100;
        self.advance(time);
        for _ in 0..SLICES_MAX {
            if self.store.maintain()?.next_due != Some(Duration::ZERO) {
                break;
            }
        }
        Ok(())
    }

    /// Lets days pass in steps, between which another group commits. So old tombstones are removed in all topics.
    pub(crate) fn pass_days(&self, days: u32) -> Result<()> {
        const STEPS: u32 = 3;
        for _ in 0..STEPS {
            self.store.group("other").commit_offsets([(TOPIC, 0, 0)])?;
            self.pass(DAY * days / STEPS)?;
        }
        Ok(())
    }

    /// Writes and reads until `is_done`, and reports each round.
    pub(crate) fn keep_busy(&self, is_done: &AtomicBool, rounds: Sender<()>) -> Result<()> {
        let mut notes = None;
        let key = &keys("gone")[0];
        while !is_done.load(Ordering::SeqCst) {
            let round = match self.deletion.source {
                Source::Topic => self.write_and_search(key),
                Source::Events => self.count_with(&mut notes, key),
            };
            if let Err(error) = round {
                if !matches!(error.kind(), ErrorKind::TopicDeleted { .. } | ErrorKind::UnknownTopic { .. }) {
                    return Err(error);
                }
                notes = None;
            }
            rounds.send(()).unwrap();
        }
        Ok(())
    }

    fn write_and_search(&self, key: &str) -> Result<()> {
        self.write("busy", &["busy".to_owned()])?;
        self.store.topic(TOPIC)?.last_of(key).map(drop)
    }

    /// Runs a command on a stream that is being deleted, with a handle that keeps its cache.
    fn count_with(&self, notes: &mut Option<Aggregates<Notes>>, stream: &str) -> Result<()> {
        let notes = match notes {
            Some(notes) => notes,
            None => notes.insert(with_snapshots(&self.events()?)?),
        };
        count(notes, stream)
    }
}
