//! What runs on the store: a stream application, worker pools, a subscription, a view and timers.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, Mutex};
use std::thread::JoinHandle;
use std::time::Duration;

use logstead::clock::ManualClock;
use logstead::events::{Events, Query, RecordedEvent, View};
use logstead::pool::{PoolConfig, WorkerPool};
use logstead::stream::{AppConfig, RunningApp, Windowed};
use logstead::{Record, RecordRef, Result, Store};

use super::deadlines::Deadlines;
use super::topology::{self, Tables};
use super::{INPUTS, be_slow};
use crate::common::start_pool;
use crate::tasks::Task;

/// What handlers have done outside of the store.
#[derive(Default)]
pub(super) struct Effects {
    /// The number of the run. Threads of a run that was killed go on for a while, and must have no effect.
    pub(super) run: u64,
    pub(super) records: BTreeSet<i64>,
    pub(super) batched: BTreeSet<i64>,
    pub(super) events: BTreeSet<i64>,
}

pub(super) struct Programs {
    pub(super) app: RunningApp,
    tables: Tables,
    pools: [WorkerPool; 3],
    pub(super) deadlines: Deadlines,
    view: View,
    /// Reads the subscription and the view to their ends.
    reader: JoinHandle<Result<()>>,
    stop: Arc<AtomicBool>,
}

pub(super) fn number(bytes: Option<&[u8]>) -> i64 {
    i64::from_be_bytes(bytes.unwrap().try_into().unwrap())
}

/// Returns the rows of all tables as text.
pub(super) fn rows(app: &RunningApp, tables: &Tables) -> BTreeSet<String> {
    let mut rows = BTreeSet::new();
    for name in &tables.plain {
        let table = app.table::<String, i64>(name).unwrap().rows().unwrap();
        rows.extend(table.iter().map(|row| format!("{name}: {} = {}", row.key, row.value)));
    }
    for name in &tables.windowed {
        let table = app.table::<Windowed<String>, i64>(name).unwrap().rows().unwrap();
        rows.extend(table.iter().map(|row| format!("{name}: {:?} = {}", row.key, row.value)));
    }
    rows
}

impl Programs {
    pub(super) fn start(
        store: &Store,
        (seed, config): (u64, AppConfig),
        clock: &ManualClock,
        effects: &Arc<Mutex<Effects>>,
    ) -> Result<Programs> {
        let (app, tables) = topology::build(seed, Some(clock.clone()));
        let app = app.start_with(store, config)?;
        let run = effects.lock().unwrap().run;
        let act = |of: fn(&mut Effects) -> &mut BTreeSet<i64>| {
            let (clock, effects) = (clock.clone(), Arc::clone(effects));
            move |value: i64| {
                be_slow(&clock, value + 1);
                let mut effects = effects.lock().unwrap();
                if effects.run == run {
                    of(&mut effects).insert(value);
                }
            }
        };

        let act_on_record = act(|effects| &mut effects.records);
        let acting = start_pool(&store.group("acting"), [INPUTS[0]], 2, move |record| {
            act_on_record(number(record.value()));
            Ok(())
        })?;
        let member = |name: &str| {
            let group = store.group(name).from_beginning();
            let mut consumer = group.consumer()?;
            consumer.subscribe([INPUTS[0]]).map(|()| (group, consumer))
        };
        let (act_on_batch, (batching, consumer)) = (act(|effects| &mut effects.batched), member("batching")?);
        // The pool also writes notes about crashes. Its limit is never reached, because any record can be hit by many.
        let config = PoolConfig::default().threads(2).crash_limit(1_000);
        let batches = config.clone().batch_records(4).batch_wait(Duration::from_millis(10));
        let batching = batching.run_batches(consumer, batches, move |records| {
            if records.len() > 1 && records.iter().any(|record| number(record.value()) % 7 == 0) {
                return Err(logstead::pool::HandlerError::permanent("this one must come alone"));
            }
            records.iter().for_each(|record| act_on_batch(number(record.value())));
            Ok(())
        })?;
        let (slow, (copying, consumer)) = (clock.clone(), member("copying")?);
        let config = if seed % 4 < 2 { config.batch_records(5) } else { PoolConfig::default().threads(2) };
        let copying =
            copying.run_transactional_with(consumer, config, move |record: RecordRef<'_>, txn| {
                txn.send(Record::to("copies").value(record.value().unwrap()))?;
                be_slow(&slow, number(record.value()) + 2);
                Ok(())
            })?;

        let events = Events::open(store, "events")?;
        let deadlines = Deadlines::start(store, &events, clock)?;
        let view = events.view("history", Query::all(), |event, rows| {
            let before = rows.get(event.stream())?.unwrap_or_default();
            let after = [before, event.data()].concat();
            rows.put(event.stream(), after);
            Ok(())
        })?;
        let mut subscription = events.subscribe("subscriber", Query::all())?;
        let mut next: Box<dyn FnMut() -> Result<Option<RecordedEvent>> + Send> = if seed.is_multiple_of(2) {
            Box::new(move || subscription.next_within(Duration::ZERO))
        } else {
            let mut awaited = subscription.into_async();
            Box::new(move || Task::new(awaited.next()).run().flatten().transpose())
        };
        let (act_on_event, stop) = (act(|effects| &mut effects.events), Arc::new(AtomicBool::new(false)));
        let (stopped, updated) = (Arc::clone(&stop), view.clone());
        let reader = std::thread::spawn(move || {
            while !stopped.load(Ordering::SeqCst)
                && let Some(event) = next()?
            {
                act_on_event(number(Some(event.data())));
                if event.position() % 3 == 0 {
                    updated.update()?;
                }
            }
            Ok(())
        });
        Ok(Programs { app, tables, pools: [acting, batching, copying], deadlines, view, reader, stop })
    }

    pub(super) fn wait_caught_up(&self, timeout: Duration) -> Result<bool> {
        let [acting, batching, copying] = &self.pools;
        Ok(self.app.wait_caught_up(timeout)?
            && acting.wait_caught_up(timeout)?
            && batching.wait_caught_up(timeout)?
            && self.deadlines.is_caught_up()
            && copying.wait_caught_up(timeout)?
            && self.reader.is_finished())
    }

    pub(super) fn rows(&self) -> (BTreeSet<String>, BTreeMap<String, Vec<u8>>) {
        (rows(&self.app, &self.tables), self.view.all().unwrap())
    }

    /// Stops all of them, and returns the first error.
    pub(super) fn stop(self) -> Result<()> {
        self.stop.store(true, Ordering::SeqCst);
        let ([acting, batching, copying], deadlines) =
            (self.pools.map(WorkerPool::stop), self.deadlines.stop());
        self.app.stop().and(acting).and(batching).and(copying).and(deadlines).and(self.reader.join().unwrap())
    }
}
