//! What outlasts the lives of a run.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::atomic::{AtomicU64, Ordering::SeqCst};
use std::sync::{Condvar, Mutex};
use std::time::Duration;

use logstead::clock::{Clock, ManualClock, SystemClock};
use logstead::encryption::Key;
use logstead::testing::SimDisk;
use logstead::{Store, StoreOptions};

use super::ledger::{Certainty, Id, Ledger};
use super::plan::{Plan, pick};
use crate::common::Random;

/// The step of the clock on an idle machine.
pub(super) const TICK: Duration = Duration::from_millis(1);

/// How long a call may wait for other threads before that counts as a hang.
pub(super) const PATIENCE: Duration = Duration::from_secs(120);

pub(super) struct World {
    pub(super) plan: Plan,
    /// The records of the input.
    pub(super) records: Ledger,
    /// The records of the loader.
    pub(super) loaded: Ledger,
    pub(super) timers: Ledger,
    pub(super) commands: Ledger,
    /// The events of the busy stream.
    pub(super) links: Ledger,
    /// The events to which the process manager reacts.
    pub(super) orders: Ledger,
    /// The records whose dead letters are sent back.
    pub(super) parcels: Ledger,
    /// The key of each record. Only one thread sends a key, so its ids ascend.
    pub(super) keys: Mutex<BTreeMap<Id, String>>,
    /// The effects of the plain worker pool, which are outside of the store.
    pub(super) handled: Mutex<BTreeSet<Id>>,
    /// The actors whose threads have not ended, for the report of a hang.
    pub(super) running: Mutex<Vec<&'static str>>,
    story: Mutex<Vec<String>>,
    failures: Mutex<Vec<String>>,
    random: Mutex<Random>,
    next_id: AtomicU64,
    clock: ManualClock,
    ticks: Mutex<u64>,
    ticked: Condvar,
}

impl World {
    pub(super) fn new(plan: Plan, random: Random) -> World {
        World {
            plan,
            records: Ledger::default(),
            loaded: Ledger::default(),
            timers: Ledger::default(),
            commands: Ledger::default(),
            links: Ledger::default(),
            orders: Ledger::default(),
            parcels: Ledger::default(),
            keys: Mutex::default(),
            handled: Mutex::default(),
            running: Mutex::default(),
            story: Mutex::default(),
            failures: Mutex::default(),
            random: Mutex::new(random),
            next_id: AtomicU64::new(1),
            // The simulated disk dates its files by the system's clock.
            clock: ManualClock::new(SystemClock.now_ms() as u64),
            ticks: Mutex::default(),
            ticked: Condvar::new(),
        }
    }

    pub(super) fn options(&self, disk: &SimDisk) -> StoreOptions {
        let options = Store::options().disk(disk).clock(self.clock.clone());
        options.keyring(Key::from_bytes([1; 32])).flush_threads(self.plan.flush_threads)
    }

    /// Enters a new id, before the call that stores it.
    pub(super) fn new_id(&self, ledger: &Ledger) -> Id {
        let id = self.next_id.fetch_add(1, SeqCst);
        ledger.set(id, Certainty::Maybe);
        id
    }

    pub(super) fn change_written(&self, to: Certainty) {
        self.records.change_written(to);
        self.commands.change_written(to);
    }

    pub(super) fn below(&self, limit: u64) -> u64 {
        self.random.lock().unwrap().below(limit)
    }

    pub(super) fn one_in(&self, count: u64) -> bool {
        self.below(count) == 0
    }

    pub(super) fn pick<T: Clone>(&self, choices: &[T]) -> T {
        pick(&mut self.random.lock().unwrap(), choices)
    }

    pub(super) fn tick(&self, length: Duration) {
        self.clock.advance(length);
        *self.ticks.lock().unwrap() += 1;
        self.ticked.notify_all();
    }

    /// Lets the other threads work for up to this many ticks. No check depends on what they get done meanwhile.
    pub(super) fn pause(&self, most_ticks: u64) {
        let length = self.below(most_ticks + 1);
        let ticks = self.ticks.lock().unwrap();
        let end = *ticks + length;
        drop(self.ticked.wait_while(ticks, |ticks| *ticks < end).unwrap());
    }

    /// Adds a line to the story, which is printed after a failure.
    pub(super) fn tell(&self, line: impl Into<String>) {
        let line = format!("before id {}: {}", self.next_id.load(SeqCst), line.into());
        self.story.lock().unwrap().push(line);
    }

    pub(super) fn fail(&self, why: String) {
        let mut failures = self.failures.lock().unwrap();
        if failures.is_empty() {
            self.tell("the first failure");
        }
        if !failures.contains(&why) {
            failures.push(why);
        }
    }

    pub(super) fn has_failed(&self) -> bool {
        !self.failures.lock().unwrap().is_empty()
    }

    pub(super) fn report(&self) -> String {
        let failures = self.failures.lock().unwrap().join("\nthen: ");
        let story = self.story.lock().unwrap().join("\n  ");
        format!("failure: {failures}\n{:?}\n  {story}", self.plan)
    }
}
