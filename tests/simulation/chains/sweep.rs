//! The sweep of two failures in a row. A run is killed or loses its power at each operation of a workload. The next run
//! opens the store, appends to each partition and closes it, and is stopped at each operation of that.

use std::collections::HashSet;
use std::hash::{DefaultHasher, Hash, Hasher};
use std::rc::Rc;

use logstead::testing::{CrashPoint, SimDisk};
use logstead::{Result, Store, StoreOptions};

use super::files::{check_close_is_durable, check_recovery_is_durable};
use super::{
    DIR, Model, check_all, check_power_cuts, check_store, has_all_states_of, now, only_synced, options,
    read_logs, send_named,
};
use crate::common::{Random, cases, plain_or, sample, seed, soak, telling};

/// A moment at which a run can be stopped, and what the store must have then.
struct Stop {
    point: CrashPoint,
    model: Rc<Model>,
}

/// An open store, and the moments at which it could have been stopped so far.
pub(super) struct Run {
    disk: SimDisk,
    store: Store,
    model: Model,
    stops: Vec<Stop>,
}

impl Run {
    /// Opens the store on `disk`, which must fit `model`. What the recovery finds is durable from then on.
    pub(super) fn open(disk: &SimDisk, options: StoreOptions, model: Model) -> Result<Run> {
        disk.record_states(true);
        let store = options.open(DIR)?;
        let logs = check_store(&store, &model, true)?;
        let mut run = Run { disk: disk.clone(), store, model, stops: Vec::new() };
        run.note_stops();
        run.model.settle(logs);
        Ok(run)
    }

    /// Does `work` without stopping in it or before it. It must leave the store durable.
    pub(super) fn prepare(&mut self, work: impl FnOnce(&Store) -> Result<()>) -> Result<()> {
        self.step(work)?;
        self.stops.clear();
        Ok(())
    }

    /// Does `work`, whose result must be durable when it returns.
    pub(super) fn step(&mut self, work: impl FnOnce(&Store) -> Result<()>) -> Result<()> {
        self.unsynced_step(work)?;
        self.model.settle(self.model.after.clone());
        Ok(())
    }

    /// Does `work`, whose result a power cut may take until the end of the next [`Run::step`].
    pub(super) fn unsynced_step(&mut self, work: impl FnOnce(&Store) -> Result<()>) -> Result<()> {
        self.model.unsynced = self.model.after.clone();
        work(&self.store)?;
        self.model.after = read_logs(&self.store)?;
        self.note_stops();
        Ok(())
    }

    fn note_stops(&mut self) {
        let model = Rc::new(self.model.clone());
        let mut points = self.disk.crash_points();
        // The present moment is the first one of the next step.
        points.pop();
        self.stops.extend(points.into_iter().map(|point| Stop { point, model: Rc::clone(&model) }));
        self.disk.record_states(true);
    }

    /// Cuts the power now.
    pub(super) fn check_power_cut(&self) {
        check_power_cuts(&now(&self.disk), 1, &self.model);
    }

    /// Closes the store, and returns what it must have from now on.
    pub(super) fn close(self) -> Result<Model> {
        self.store.close()?;
        check_close_is_durable(&self.disk);
        Ok(self.model)
    }

    /// Closes the store, and walks the chains that begin in this run or in its close.
    pub(super) fn close_and_sweep(mut self) -> Result<()> {
        self.close_with_stops()?;
        self.sweep();
        Ok(())
    }

    fn close_with_stops(&mut self) -> Result<()> {
        self.store.clone().close()?;
        self.note_stops();
        check_close_is_durable(&self.disk);
        Ok(())
    }

    /// Walks the chains that begin in this run.
    pub(super) fn sweep(&mut self) {
        let mut stops = std::mem::take(&mut self.stops);
        stops.push(Stop { point: now(&self.disk), model: Rc::new(self.model.clone()) });
        // The last operations of a change are those that commit it.
        let (early, last) = stops.split_at(stops.len().saturating_sub(3));
        let mut sweep = Sweep { random: Random(seed()), seen: HashSet::new() };
        for stop in sample(early, 1).into_iter().chain(last) {
            let place = || format!("first stop at operation {}", stop.point.op());
            telling(place, || sweep.begin_at(stop).unwrap());
        }
    }

    /// Kills this run at each operation so far, also in a plain `cargo test`, and cuts the power after a reader.
    pub(super) fn check_reader_after_each_kill(&self) {
        for stop in &self.stops {
            telling(
                || format!("kill at operation {}", stop.point.op()),
                || read_then_power_cut(stop).unwrap(),
            );
        }
    }
}

/// A read-only store opens what a killed run has left, and then the power fails.
fn read_then_power_cut(stop: &Stop) -> Result<()> {
    let disk = stop.point.killed(seed());
    let shown = read_logs(&options(&disk).open_read_only(DIR)?)?;
    stop.model.check(&shown);
    let mut model = Model::clone(&stop.model);
    model.keep_shown(shown);
    model.check(&read_logs(&options(&only_synced(&now(&disk))).open_read_only(DIR)?)?);
    Ok(())
}

struct Sweep {
    random: Random,
    /// The hashes of the disks that were checked, each with its model. Many chains end in the same state.
    seen: HashSet<u64>,
}

impl Sweep {
    fn begin_at(&mut self, stop: &Stop) -> Result<()> {
        telling(|| "a reader".to_owned(), || read_then_power_cut(stop).unwrap());
        telling(|| "a kill".to_owned(), || self.next_run(&stop.point.killed(seed()), &stop.model).unwrap());
        // A kill leaves no torn write, so only a power cut gives the recovery something to truncate.
        if self.random.one_in(cases(4, 1)) {
            let disk = stop.point.killed(seed()).crash(self.random.next());
            telling(|| "a power cut".to_owned(), || self.next_run(&disk, &stop.model).unwrap());
        }
        Ok(())
    }

    /// Opens a store that was stopped, uses it, and checks what a second stop can leave.
    fn next_run(&mut self, disk: &SimDisk, model: &Model) -> Result<()> {
        let mut run = Run::open(disk, options(disk), model.clone())?;
        check_recovery_is_durable(disk);
        for (topic, partition) in run.model.after.clone().into_keys() {
            run.step(|store| {
                send_named(store, &topic, partition)?;
                store.topic(&topic)?.sync()
            })?;
        }
        run.model.check(&read_logs(&options(&only_synced(&now(disk))).open_read_only(DIR)?)?);
        run.close_with_stops()?;
        let count = run.stops.len() as u64;
        let chosen = Vec::from_iter((0..plain_or(1, 2)).map(|_| self.random.below(count) as usize));
        for index in cases(chosen, Vec::from_iter(0..run.stops.len())) {
            let stop = &run.stops[index];
            let place = || format!("second stop at operation {}", stop.point.op());
            telling(place, || self.end_at(stop, run.stops.get(index + 1)));
        }
        Ok(())
    }

    /// Checks the disks that a kill or a power cut leaves at `stop`: one of them, or with `LOGSTEAD_FULL` all that the
    /// `next` stop does not have too.
    fn end_at(&mut self, stop: &Stop, next: Option<&Stop>) {
        let is_covered =
            |next: &Stop| Rc::ptr_eq(&next.model, &stop.model) && has_all_states_of(&next.point, &stop.point);
        let mut states = vec![stop.point.killed(seed())];
        if cases(true, !next.is_some_and(is_covered)) {
            let limit = if soak() { 64 } else { 8 };
            states.extend(stop.point.states(limit, self.random.next()));
        }
        let chosen = self.random.below(states.len() as u64) as usize;
        for number in cases(chosen..chosen + 1, 0..states.len()) {
            let disk = &states[number];
            let mut hasher = DefaultHasher::new();
            (disk.content_hash(), &stop.model).hash(&mut hasher);
            if self.seen.insert(hasher.finish()) {
                telling(|| format!("state {number}"), || check_all(disk, &stop.model).unwrap());
            }
        }
    }
}
