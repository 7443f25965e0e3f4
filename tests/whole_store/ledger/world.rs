//! The store of a run, the handles that are kept, and what has happened to the disk.

use std::collections::BTreeMap;
use std::time::Duration;

use logstead::clock::{Clock, ManualClock};
use logstead::encryption::{Key, SubjectKeys};
use logstead::testing::{FaultOp, SimDisk};
use logstead::timers::Timers;
use logstead::{Store, StoreOptions, Topic};

use super::entries::{self, Certainty, Fate, Group, Ledger, Policy, TopicNumber, TransactionNumber};
use super::plan::{Settings, Space, Switch};
use super::steps::{KeptEvents, KeptProducer, KeptReader, KeptTransaction, KeptWriter, Member, Pending};
use super::trap::Trap;
use crate::common::manual;
use crate::outcome::{Outcome, Stop};
use crate::plan::{Dice, TOPICS};
use crate::tasks::Task;

pub(super) const OUTPUT_NAME: &str = "out";

/// How many producers, writers and transactions are kept.
pub(super) const SLOTS: usize = 2;

/// Adds to the last line of the calls that a failure prints.
macro_rules! add {
    ($world:expr, $($text:tt)*) => {{
        let text = format!(" {}", format_args!($($text)*));
        $world.trace.last_mut().unwrap().push_str(&text);
    }};
}
pub(super) use add;

/// The handles of the writer.
#[derive(Default)]
pub(super) struct Handles {
    pub(super) deliveries: Vec<Pending>,
    pub(super) transactions: BTreeMap<usize, KeptTransaction>,
    pub(super) members: BTreeMap<(Group, usize), Member>,
    pub(super) writers: BTreeMap<usize, KeptWriter>,
    pub(super) producers: BTreeMap<usize, KeptProducer>,
    pub(super) topics: BTreeMap<&'static str, (Topic, TopicNumber)>,
    pub(super) timers: Option<Timers>,
    pub(super) events: KeptEvents,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(super) enum Health {
    Sound,
    /// The disk works again, but the open store may still report its errors.
    HasFailed,
    Failing,
}

pub(crate) struct World {
    pub(super) settings: Settings,
    pub(super) ledger: Ledger,
    pub(super) handles: Handles,
    pub(super) reader: Option<KeptReader>,
    pub(super) writer: Option<Store>,
    pub(super) subjects: Option<SubjectKeys>,
    pub(super) clock: ManualClock,
    /// How far the wall clock is ahead of the right time.
    clock_error_ms: i64,
    pub(super) disk: SimDisk,
    pub(super) archive_disk: SimDisk,
    pub(super) trap: Trap,
    pub(super) space: Space,
    pub(super) health: Health,
    /// A sync may have failed since the last power cut, so the cache can have bytes that no sync will save.
    pub(super) may_have_lost_pages: bool,
    /// A write of `logstead-committed` may have failed since the last crash.
    pub(super) may_have_unpublished_end: bool,
    /// A reader that found no committed end may have synced and returned records before the writer has committed them.
    pub(super) may_have_reader_ahead: bool,
    /// The operations that fail in the current outage.
    pub(super) failing_operations: Vec<FaultOp>,
    /// An outage may have failed both the sync of an index and its removal.
    pub(super) may_have_kept_unsynced_index: bool,
    /// `Store::recover` was called on the open store.
    pub(super) has_recovered: bool,
    /// The indexes with a flipped bit, by their path in the store.
    pub(super) corrupt_hints: Vec<std::path::PathBuf>,
    pub(super) trace: Vec<String>,
    last_number: usize,
}

impl World {
    pub(super) fn new(settings: &Settings) -> World {
        let has_windows_rules = settings.switches.contains(&Switch::WindowsRules);
        let output = entries::Topic::new(OUTPUT_NAME, Policy::Keep, 2);
        let mut world = World {
            settings: settings.clone(),
            ledger: Ledger { topics: vec![output], ..Ledger::default() },
            handles: Handles::default(),
            reader: None,
            writer: None,
            subjects: None,
            clock: ManualClock::new(1_800_000_000_000),
            clock_error_ms: 0,
            disk: if has_windows_rules {
                SimDisk::windows(settings.seed)
            } else {
                SimDisk::new(settings.seed)
            },
            archive_disk: SimDisk::new(!settings.seed),
            trap: Trap::default(),
            space: settings.space,
            health: Health::Sound,
            may_have_lost_pages: false,
            may_have_unpublished_end: false,
            may_have_reader_ahead: false,
            has_recovered: false,
            failing_operations: Vec::new(),
            may_have_kept_unsynced_index: false,
            corrupt_hints: Vec::new(),
            trace: Vec::new(),
            last_number: 0,
        };
        if world.has(Switch::SubjectKeys) {
            let vault =
                crate::common::with_key(&world.clock).disk(&SimDisk::in_memory()).open("/vault").unwrap();
            world.subjects = Some(SubjectKeys::open(&vault).unwrap());
        }
        world.configure_disk();
        world
    }

    pub(super) fn has(&self, switch: Switch) -> bool {
        self.settings.switches.contains(&switch)
    }

    pub(super) fn configure_disk(&self) {
        const BLOCK_BYTES: u64 = 512;
        if let Space::SmallDisk { bytes } = self.space {
            self.disk.set_capacity(Some(bytes));
        }
        if self.has(Switch::Blocks) {
            self.disk.set_block_size(BLOCK_BYTES);
        }
        self.disk.set_hard_links(self.has(Switch::HardLinks));
        self.disk.set_time_ms(self.now_ms());
    }

    pub(super) fn options_on(&self, disk: &SimDisk) -> StoreOptions {
        const BYTES_FOR_THREE_KEYS: usize = 96;
        let mut keys = Vec::from([1, 2].map(|byte| Key::from_bytes([byte; 32])));
        // The current key changes between the opens.
        keys.rotate_left(self.last_number % 2);
        let mut options = manual(&self.clock).disk(disk).flush_threads(1).keyring(keys);
        if let Some(subjects) = &self.subjects {
            options = options.keyring(subjects.clone());
        }
        if self.has(Switch::SmallMap) {
            options = options.cleaner_dedupe_buffer_bytes(BYTES_FOR_THREE_KEYS);
        }
        if self.has(Switch::SmallIndexRuns) {
            options = options.index_run_entries(4).restart_interval_bytes(400);
        }
        options
    }

    pub(super) fn options(&self) -> StoreOptions {
        self.options_on(&self.disk)
    }

    /// Returns the writer, which is opened before each step that needs it.
    pub(super) fn store(&self) -> Store {
        self.writer.clone().unwrap()
    }

    pub(super) fn now_ms(&self) -> i64 {
        self.clock.now_ms()
    }

    pub(super) fn right_time_ms(&self) -> i64 {
        self.now_ms() - self.clock_error_ms
    }

    pub(super) fn advance(&self, time_ms: u64) {
        self.clock.advance(Duration::from_millis(time_ms));
        self.disk.set_time_ms(self.now_ms());
    }

    /// Changes the wall clock, but not the monotonic one.
    pub(super) fn jump(&mut self, time_ms: i64) {
        self.clock_error_ms += time_ms;
        self.clock.jump(time_ms);
        self.disk.set_time_ms(self.now_ms());
    }

    /// Runs an async call to its end, with the maintenance for which it waits.
    pub(super) fn complete<T>(&self, call: impl Future<Output = T>) -> T {
        const MOST_ROUNDS: usize = 8;
        let mut call = Task::new(call);
        for _ in 0..MOST_ROUNDS {
            if let Some(result) = call.run() {
                return result;
            }
            // The call returns the errors that concern it.
            let _ = self.store().maintain();
        }
        panic!("an async call is pending after {MOST_ROUNDS} rounds of maintenance");
    }

    pub(super) fn next_number(&mut self) -> usize {
        self.last_number += 1;
        self.last_number
    }

    pub(super) fn has_small_disk(&self) -> bool {
        matches!(self.space, Space::SmallDisk { .. })
    }

    /// Returns true if no call has a reason to return an error of the disk.
    pub(super) fn is_reliable(&self) -> bool {
        self.health == Health::Sound && !self.has_small_disk()
    }

    pub(super) fn end_faults(&mut self) {
        self.disk.clear_faults();
        self.failing_operations.clear();
        self.health = self.health.min(Health::HasFailed);
    }

    /// Notes that a sync of the whole store has succeeded.
    pub(super) fn note_synced(&mut self) {
        for entry in &mut self.ledger.entries {
            entry.stored.replace_written(Certainty::Durable);
        }
    }

    pub(super) fn end_transaction(&mut self, number: TransactionNumber, fate: Fate) {
        self.ledger.end_transaction(number, fate, self.clock.now_ms());
    }

    pub(super) fn any_name(&self, dice: &mut Dice) -> &'static str {
        dice.pick(&TOPICS[..self.settings.topic_count])
    }

    pub(super) fn existing(&self, dice: &mut Dice) -> Outcome<(&'static str, TopicNumber)> {
        let first = self.any_name(dice);
        let mut names = [first].into_iter().chain(TOPICS);
        names.find_map(|name| Some((name, *self.ledger.live.get(name)?))).ok_or(Stop::Impossible)
    }

    pub(super) fn any_partition(&self, dice: &mut Dice, topic: TopicNumber) -> i32 {
        dice.below(self.ledger.topics[topic].partitions as usize) as i32
    }

    /// Returns a handle of a topic: at times one that is kept, whose topic may be gone.
    pub(super) fn topic(&mut self, dice: &mut Dice) -> Outcome<(Topic, TopicNumber)> {
        let kept = self.handles.topics.get(self.any_name(dice));
        if dice.one_in(3)
            && let Some(kept) = kept
        {
            return Ok(kept.clone());
        }
        let (name, number) = self.existing(dice)?;
        let topic = self.store().topic(name)?;
        self.handles.topics.insert(name, (topic.clone(), number));
        Ok((topic, number))
    }
}
