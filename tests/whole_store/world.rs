//! The stores of a run, the handles that are kept, and the references that they are compared with.

use std::time::Duration;

use logstead::clock::{Clock, ManualClock};
use logstead::encryption::Key;
use logstead::testing::SimDisk;
use logstead::{IsolationLevel, Partition, Producer, Store, StoreOptions, Topic};

use crate::common::manual;
use crate::log::{Content, Log};
use crate::outcome::{Outcome, Stop, refused_if};
use crate::plan::{Dice, KEYS, Plan, Settings, TOPICS};
use crate::reference::{self, Reference, TopicNumber};
use crate::run::Model;
use crate::steps::{self, KeptConsumer, KeptEvents, KeptTransaction, KeptWriter, Step};
use crate::tasks::Task;

pub(crate) const DIR: &str = "/data";
pub(crate) const COPY_DIR: &str = "/copy";

/// A read-only store can return what was deleted for up to a second.
const READER_DELAY: Duration = Duration::from_millis(1_001);

/// Adds a line to the calls that a failure prints.
macro_rules! note {
    ($world:expr, $($text:tt)*) => {{
        let line = format!($($text)*);
        $world.trace.push(line);
    }};
}
pub(crate) use note;

/// The store that a handle belongs to.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Side {
    Writer,
    FirstReader,
    SecondReader,
    /// The reader of the checkpoint.
    Copy,
}

/// A handle, with the topic for which it was made.
#[derive(Clone)]
pub(crate) struct Kept<T> {
    pub(crate) side: Side,
    pub(crate) name: &'static str,
    pub(crate) number: TopicNumber,
    pub(crate) handle: T,
}

#[derive(Default)]
pub(crate) struct Handles {
    pub(crate) topics: Vec<Kept<Topic>>,
    pub(crate) partitions: Vec<Kept<Partition>>,
    pub(crate) producers: Vec<Producer>,
    pub(crate) writers: Vec<Kept<KeptWriter>>,
    pub(crate) transactions: Vec<KeptTransaction>,
    pub(crate) consumers: Vec<KeptConsumer>,
    pub(crate) member: Option<KeptConsumer>,
    pub(crate) events: Vec<KeptEvents>,
    pub(crate) timers: Option<logstead::timers::Timers>,
}

impl Handles {
    /// Drops the handles of one store.
    pub(crate) fn drop_of(&mut self, side: Side) {
        self.topics.retain(|kept| kept.side != side);
        self.partitions.retain(|kept| kept.side != side);
        self.consumers.retain(|kept| kept.side != side);
        self.events.retain(|kept| kept.side != side);
        if side == Side::Writer {
            self.transactions.clear();
            self.producers.clear();
            self.writers.clear();
            self.member = None;
            self.timers = None;
        }
    }
}

pub(crate) struct World {
    pub(crate) settings: Settings,
    pub(crate) clock: ManualClock,
    pub(crate) disk: SimDisk,
    pub(crate) handles: Handles,
    /// The stores that are open.
    pub(crate) stores: Vec<(Side, Store)>,
    pub(crate) live: Reference,
    /// The reference as it was at the last checkpoint. `None` while there is no complete one.
    pub(crate) copy: Option<Reference>,
    /// The newest key of the keyring, which also has all older ones.
    pub(crate) key_generation: u8,
    pub(crate) trace: Vec<String>,
}

impl World {
    pub(crate) fn new(settings: &Settings) -> World {
        let mut world = World {
            settings: settings.clone(),
            clock: ManualClock::new(1_800_000_000_000),
            disk: SimDisk::new(settings.seed),
            handles: Handles::default(),
            stores: Vec::new(),
            live: Reference::default(),
            copy: None,
            key_generation: 0,
            trace: Vec::new(),
        };
        world.advance(Duration::ZERO);
        world
    }

    pub(crate) fn options(&self) -> StoreOptions {
        const JOURNAL_BYTES: usize = 24 * 1024;
        const BYTES_FOR_THREE_KEYS: usize = 96;
        let keys = Vec::from_iter((0..=self.key_generation).rev().map(|byte| Key::from_bytes([byte; 32])));
        let mut options =
            manual(&self.clock).disk(&self.disk).keyring(keys).offsets_retention(None).flush_threads(1);
        if self.settings.has_journal {
            let replays = true;
            options = options.eager_journal(JOURNAL_BYTES, replays);
        }
        if self.settings.has_small_map {
            options = options.cleaner_dedupe_buffer_bytes(BYTES_FOR_THREE_KEYS);
        }
        if let Some(bytes) = self.settings.max_store_bytes {
            options = options.max_store_bytes(bytes);
        }
        options
    }

    pub(crate) fn now_ms(&self) -> i64 {
        self.clock.now_ms()
    }

    pub(crate) fn advance(&mut self, time: Duration) {
        self.clock.advance(time);
        self.disk.set_time_ms(self.now_ms());
        self.live.allow_cleaning(self.now_ms());
    }

    /// Returns a store, and opens it if it is not open.
    pub(crate) fn store(&mut self, side: Side) -> Outcome<Store> {
        if let Some((_, store)) = self.stores.iter().find(|(of, _)| *of == side) {
            return Ok(store.clone());
        }
        note!(self, "{side:?} = open()");
        let store = match side {
            Side::Writer => self.options().open(DIR)?,
            Side::FirstReader | Side::SecondReader => self.options().open_read_only(DIR)?,
            Side::Copy => self.options().open_read_only(COPY_DIR)?,
        };
        self.stores.push((side, store.clone()));
        Ok(store)
    }

    pub(crate) fn writer(&mut self) -> Outcome<Store> {
        self.store(Side::Writer)
    }

    /// Drops a store with all its handles.
    pub(crate) fn drop_store(&mut self, side: Side) {
        self.handles.drop_of(side);
        self.stores.retain(|(of, _)| *of != side);
    }

    pub(crate) fn drop_stores(&mut self) {
        for side in [Side::Copy, Side::SecondReader, Side::FirstReader, Side::Writer] {
            self.drop_store(side);
        }
    }

    /// Draws a store for a call that reads, and gives it the time to notice all changes.
    pub(crate) fn any_side(&mut self, dice: &mut Dice) -> Side {
        let sides = [
            Side::Writer,
            Side::Writer,
            Side::FirstReader,
            Side::FirstReader,
            Side::SecondReader,
            Side::Copy,
        ];
        let side = dice.pick(&sides);
        let side = if side == Side::Copy && self.copy.is_none() { Side::Writer } else { side };
        self.wait_for(side);
        side
    }

    pub(crate) fn wait_for(&mut self, side: Side) {
        if side != Side::Writer {
            self.advance(READER_DELAY);
        }
    }

    pub(crate) fn reference(&self, side: Side) -> &Reference {
        if side == Side::Copy { self.copy.as_ref().unwrap() } else { &self.live }
    }

    pub(crate) fn any_name(&self, dice: &mut Dice) -> &'static str {
        dice.pick(&TOPICS[..self.settings.topic_count])
    }

    /// Draws a topic that exists, and one of its partitions.
    pub(crate) fn existing(&self, side: Side, dice: &mut Dice) -> Outcome<(&'static str, i32)> {
        let topics = &self.reference(side).topics;
        let (name, topic) = topics.iter().nth(dice.below(topics.len())).ok_or(Stop::Impossible)?;
        Ok((name, dice.below(topic.logs.len()) as i32))
    }

    pub(crate) fn any_key(&self, dice: &mut Dice) -> &'static str {
        dice.pick(&KEYS[..self.settings.key_count])
    }

    pub(crate) fn new_content(&mut self, dice: &mut Dice) -> Content {
        let padding = "-".repeat(dice.pick(&[0, 0, 60]));
        let value = format!("v{}{padding}", self.live.next_number());
        Content {
            key: self.any_key(dice).to_owned(),
            value: (!dice.one_in(5)).then_some(value),
            tag: dice.pick(&[None, Some("x"), Some("y")]).map(str::to_owned),
            timestamp_ms: self.now_ms(),
        }
    }

    /// Returns a handle of a topic: mostly one that is kept, whose topic may be gone.
    pub(crate) fn topic(&mut self, side: Side, dice: &mut Dice) -> Outcome<Kept<Topic>> {
        if let Some(kept) = reuse(&self.handles.topics, side, dice) {
            return Ok(kept);
        }
        let (name, _) = self.existing(side, dice)?;
        let number = self.reference(side).topics[name].number;
        let store = self.store(side)?;
        note!(self, "{side:?}.topic({name}) is {name}#{number}");
        let kept = Kept { side, name, number, handle: store.topic(name)? };
        self.handles.topics.push(kept.clone());
        Ok(kept)
    }

    /// Like [`World::topic`], for a partition with any isolation level.
    pub(crate) fn partition(
        &mut self,
        side: Side,
        dice: &mut Dice,
    ) -> Outcome<(Kept<Partition>, IsolationLevel)> {
        let level = any_level(dice);
        let mut kept = match reuse(&self.handles.partitions, side, dice) {
            Some(kept) => kept,
            None => self.new_partition(side, dice)?,
        };
        kept.handle = kept.handle.isolation_level(level);
        note!(self, "p = {side:?}.{}#{}.{} at {level:?}", kept.name, kept.number, kept.handle.number());
        Ok((kept, level))
    }

    fn new_partition(&mut self, side: Side, dice: &mut Dice) -> Outcome<Kept<Partition>> {
        let topic = self.topic(side, dice)?;
        let partitions = self.reference(side).by_number(topic.number).map_or(1, |topic| topic.logs.len());
        let partition = dice.below(partitions) as i32;
        note!(self, "{side:?}.{}#{}.partition({partition})", topic.name, topic.number);
        let handle = self.of_topic(&topic, topic.handle.partition(partition))?.0;
        let kept = Kept { side, name: topic.name, number: topic.number, handle };
        self.handles.partitions.push(kept.clone());
        Ok(kept)
    }

    /// Requires `TopicDeleted` if the topic of a handle is gone. Otherwise returns the answer with the reference.
    pub(crate) fn of_topic<H, T>(
        &self,
        kept: &Kept<H>,
        result: logstead::Result<T>,
    ) -> Outcome<(T, &reference::Topic)> {
        let topic = self.reference(kept.side).by_number(kept.number);
        let answer = refused_if(topic.is_none(), result, &["TopicDeleted"])?;
        Ok((answer, topic.unwrap()))
    }

    /// Like [`World::of_topic`], but leaves the other errors to the caller.
    pub(crate) fn of_partition<T>(
        &self,
        kept: &Kept<Partition>,
        result: logstead::Result<T>,
    ) -> Outcome<(logstead::Result<T>, &Log)> {
        match self.log_of(kept) {
            Some(log) => Ok((result, log)),
            None => self.of_topic(kept, result).and(Err(Stop::Refused)),
        }
    }

    pub(crate) fn log_of(&self, kept: &Kept<Partition>) -> Option<&Log> {
        let topic = self.reference(kept.side).by_number(kept.number)?;
        topic.logs.get(kept.handle.number() as usize)
    }
}

impl Model for World {
    type Settings = Settings;

    const LAST: &Step = steps::LAST;

    fn steps() -> impl Iterator<Item = &'static Step> {
        steps::all()
    }

    fn draw(seed: u64) -> Plan<World> {
        Plan::draw(seed)
    }

    fn begin(settings: &Settings) -> World {
        World::new(settings)
    }

    fn take(&mut self, step: &Step, dice: &mut Dice) -> Outcome {
        let outcome = self.writer().map(drop).and_then(|()| (step.run)(self, dice));
        self.live.allow_cleaning(self.now_ms());
        let has_size_limit = self.settings.max_store_bytes.is_some();
        match outcome {
            Err(Stop::Failed(error)) if error.is_full() && has_size_limit => Err(Stop::Refused),
            outcome => outcome,
        }
    }

    fn trace(&mut self) -> &mut Vec<String> {
        &mut self.trace
    }

    fn end(&mut self) {
        self.drop_stores();
    }
}

/// Runs an async call to its end. No thread syncs for it in this store, so this does.
pub(crate) fn complete<T>(
    store: &Store,
    call: impl Future<Output = logstead::Result<T>>,
) -> logstead::Result<T> {
    const SYNCS_MAX: usize = 8;
    let mut call = Task::new(call);
    for _ in 0..SYNCS_MAX {
        if let Some(result) = call.run() {
            return result;
        }
        store.sync()?;
    }
    panic!("an async call is pending after {SYNCS_MAX} syncs");
}

pub(crate) fn any_level(dice: &mut Dice) -> IsolationLevel {
    dice.pick(&[IsolationLevel::ReadCommitted, IsolationLevel::ReadUncommitted])
}

fn reuse<T: Clone>(pool: &[Kept<T>], side: Side, dice: &mut Dice) -> Option<Kept<T>> {
    let of_side = Vec::from_iter(pool.iter().filter(|kept| kept.side == side));
    // The more handles there are, the rarer a new one is.
    of_side.get(dice.below(of_side.len() + 1)).map(|kept| Kept::clone(kept))
}
