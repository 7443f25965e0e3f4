//! Every reader gets each committed record once and in order, or is told what it has missed.
//!
//! All routes to the records read the same random history of one store: transactions, deletions, retention, compaction,
//! new partitions and topics, restarts, kills and power cuts. What they get, and what the lag, `is_caught_up`, gaps and
//! holds say about them, is compared with a list of all records.

use std::collections::BTreeMap;
use std::error::Error;
use std::sync::{Arc, Mutex};
use std::time::Duration;

use logstead::clock::ManualClock;
use logstead::events::{Event, Events, Expected, Query};
use logstead::pool::{OrderBy, PoolConfig};
use logstead::reading::Gap;
use logstead::retention::RetentionDecision;
use logstead::stream::Builder;
use logstead::testing::SimDisk;
use logstead::{
    AutoOffsetReset, Consumer, ConsumerConfig, Durability, ErrorKind, Partition, Record, Records, Store,
    TopicConfig, Transaction,
};

use crate::common::{Random, cases, in_parallel, manual, seed, start_pool};
use crate::tasks::{block_on, poll_and_drop};

const PATIENCE: Duration = Duration::from_secs(60);
const HOUR: Duration = Duration::from_secs(3_600);
/// It is compacted.
const FIRST: &str = "t-first";
/// It is created later, and holds its records for [`Route::Subscribe`].
const LATER: &str = "t-later";
const EVENTS: &str = "events";

#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
enum Route {
    Subscribe,
    FromBeginning,
    Pattern,
    Async,
    Assign,
    AssignLatest,
    AssignAll,
    Saved,
    ReadOnly,
    Pool,
    Jobs,
    Stream,
    Subscription,
    View,
}
use Route::*;

const CONSUMERS: [Route; 9] =
    [Subscribe, FromBeginning, Pattern, Async, Assign, AssignLatest, AssignAll, Saved, ReadOnly];

type Outcome<T = ()> = Result<T, Box<dyn Error>>;
type Place = (String, i32);

fn check(holds: bool, otherwise: impl FnOnce() -> String) -> Outcome {
    if holds { Ok(()) } else { Err(otherwise().into()) }
}

#[derive(Clone, Copy, Debug, PartialEq)]
enum State {
    Open,
    Committed,
    Aborted,
    Compacted,
}

/// The value and the state of every record that was sent and not lost in a power cut, also of deleted ones.
#[derive(Default)]
struct Reference(BTreeMap<Place, BTreeMap<i64, (String, State)>>);

impl Reference {
    fn first(&self, at: &Place, from: i64, state: State) -> Option<i64> {
        self.0.get(at)?.range(from..).find(|(_, record)| record.1 == state).map(|(offset, _)| *offset)
    }

    /// Returns whether a reader has to get a record from `from` on, and below `to`.
    fn owes(&self, at: &Place, from: i64, to: i64) -> bool {
        let to = self.first(at, 0, State::Open).map_or(to, |open| open.min(to));
        self.first(at, from, State::Committed).is_some_and(|offset| offset < to)
    }
}

struct Reader {
    route: Route,
    consumer: Option<Consumer>,
    /// Where it must continue, now and after a restart. Partitions without an entry begin at 0.
    next: BTreeMap<Place, i64>,
    stored: BTreeMap<Place, i64>,
    /// It was told that the records below these offsets are deleted.
    told: BTreeMap<Place, i64>,
}

impl Reader {
    fn next(&self, at: &Place) -> i64 {
        self.next.get(at).copied().unwrap_or(0)
    }

    fn skip_to(&self, reference: &Reference, at: &Place, offset: i64) -> Outcome {
        let next = self.next(at).max(self.told.get(at).map_or(0, |told| *told));
        check(!reference.owes(at, next, offset), || format!("it skips {next}..{offset} of {at:?} silently"))
    }

    fn gets(&mut self, reference: &Reference, at: Place, offset: i64, value: &[u8]) -> Outcome {
        let sent = reference.0.get(&at).and_then(|records| records.get(&offset));
        let is_committed = |(sent, state): &(String, State)| {
            sent.as_bytes() == value && matches!(state, State::Committed | State::Compacted)
        };
        check(sent.is_some_and(is_committed), || format!("it gets {offset} of {at:?}, which is {sent:?}"))?;
        check(offset >= self.next(&at), || format!("it gets {offset} of {at:?} again, or before its start"))?;
        self.skip_to(reference, &at, offset)?;
        self.next.insert(at, offset + 1);
        Ok(())
    }

    /// Takes the records of a poll, and the gaps before and between them. Returns whether there were any.
    fn takes(&mut self, reference: &Reference, records: &Records, gaps: Vec<Gap>) -> Outcome<bool> {
        let mut all = Vec::from_iter(gaps.iter().map(|gap| (gap.offsets.start, Err(gap))));
        all.extend(records.iter().map(|record| (record.offset(), Ok(record))));
        all.sort_by_key(|(offset, _)| *offset);
        for (offset, found) in &all {
            match found {
                Ok(record) => {
                    let at = (record.topic().to_owned(), record.partition());
                    self.gets(reference, at, *offset, record.value().unwrap())?;
                }
                Err(gap) => {
                    let at = (gap.partition.topic.to_string(), gap.partition.partition);
                    let has_missed = reference.owes(&at, self.next(&at).max(*offset), gap.offsets.end);
                    check(has_missed, || format!("it has missed nothing, but {gap}"))?;
                    self.skip_to(reference, &at, *offset)?;
                    self.next.insert(at.clone(), gap.offsets.end);
                    // With `latest`, a gap also has records that exist.
                    self.told.extend((self.route != AssignLatest).then_some((at, gap.offsets.end)));
                }
            }
        }
        Ok(!all.is_empty())
    }

    fn restart(&mut self) {
        (self.consumer, self.next) = (None, self.stored.clone());
    }
}

struct World {
    random: Random,
    clock: ManualClock,
    disk: SimDisk,
    store: Store,
    durability: Durability,
    reference: Reference,
    open: Option<Transaction>,
    /// [`FIRST`] has got a partition while it had records of the open transaction. Until that ends, a record can wait for
    /// older ones of its key.
    has_grown_in_transaction: bool,
    sent: u64,
}

impl World {
    fn config(&self, topic: &str) -> TopicConfig {
        let policy = if topic == FIRST { "compact,delete" } else { "delete" };
        let config = TopicConfig::from_properties([("cleanup.policy", policy)]).unwrap().retention(HOUR);
        config
            .durability(self.durability)
            .hold_max_bytes(1 << 30)
            .hold_for((topic == LATER).then_some("Subscribe"))
    }

    fn events(&self) -> logstead::Result<Events> {
        Events::open_with(&self.store, EVENTS, TopicConfig::default().durability(self.durability))
    }

    /// The partitions that a route reads.
    fn places(&self, route: Route) -> Vec<Place> {
        let topics: &[&str] = match route {
            Subscribe | Pattern => &[FIRST, LATER],
            Subscription | View => &[EVENTS],
            _ => &[FIRST],
        };
        let count = |topic| self.store.topic(topic).map_or(0, |topic| topic.partitions() as i32);
        let all = topics.iter().flat_map(|topic| (0..count(topic)).map(|number| (topic.to_string(), number)));
        all.take(if route == AssignLatest { 1 } else { usize::MAX }).collect()
    }

    fn partition(&self, (topic, number): &Place) -> Partition {
        self.store.topic(topic).unwrap().partition(*number).unwrap()
    }

    fn start_of(&self, at: &Place) -> i64 {
        self.partition(at).try_log_start_offset().unwrap()
    }

    fn any_place(&mut self) -> Place {
        let mut places = self.places(Pattern);
        places.swap_remove(self.random.below(places.len() as u64) as usize)
    }

    // ───────── the history

    fn send(&mut self, in_transaction: bool) {
        let (at, producer) = (self.any_place(), self.store.producer().unwrap());
        let mut sent = Vec::new();
        for _ in 0..=self.random.below(3) {
            self.sent += 1;
            let (key, value) = (self.random.below(3).to_string(), self.sent.to_string());
            let record = Record::to(at.0.as_str()).partition(at.1).key(&key).value(&value);
            let delivery = match in_transaction {
                true => self.open.get_or_insert_with(|| producer.begin().unwrap()).send(record),
                false => producer.send(record),
            };
            sent.push((delivery.unwrap(), value));
        }
        let state = if in_transaction { State::Open } else { State::Committed };
        let sent =
            sent.into_iter().map(|(delivery, value)| (delivery.wait().unwrap().offset, (value, state)));
        self.reference.0.entry(at).or_default().extend(sent);
        if !in_transaction {
            let value = self.sent.to_string();
            let appended =
                self.events().unwrap().append("s", Expected::Any, [Event::new("e", &*value)]).unwrap();
            self.reference.0.entry((EVENTS.into(), 0)).or_default().insert(appended.start, (value, state));
        }
    }

    fn end_transaction(&mut self, commits: bool) {
        if let Some(open) = self.open.take() {
            if commits { open.commit() } else { open.abort() }.unwrap();
        }
        self.settle(if commits { State::Committed } else { State::Aborted });
    }

    fn settle(&mut self, outcome: State) {
        self.has_grown_in_transaction = false;
        let all = self.reference.0.values_mut().flat_map(|records| records.values_mut());
        all.filter(|record| record.1 == State::Open).for_each(|record| record.1 = outcome);
        for partition in self.places(Pattern).iter().map(|at| self.partition(at)) {
            partition.wait_committed(partition.try_log_end_offset().unwrap(), None).unwrap();
        }
    }

    /// Returns the committed records that are gone and were not deleted.
    fn vanished(&self) -> Vec<(Place, i64)> {
        let mut gone = Vec::new();
        for (at, records) in &self.reference.0 {
            let (start, mut there) = (self.start_of(at), Vec::new());
            for records in self.partition(at).scan(start) {
                there.extend(records.unwrap().iter().map(|record| record.offset()));
            }
            let committed = records.range(start..).filter(|(_, record)| record.1 == State::Committed);
            gone.extend(
                committed.filter(|(offset, _)| !there.contains(offset)).map(|(o, _)| (at.clone(), *o)),
            );
        }
        gone
    }

    fn restart(&mut self, readers: &mut [Reader]) {
        let (how, seed) = (self.random.below(4), self.random.next());
        if how == 0 {
            self.end_transaction(false);
            readers.iter_mut().for_each(Reader::restart);
            self.store.clone().close().unwrap();
        }
        self.disk = if how <= 1 { self.disk.kill() } else { self.disk.crash(seed) };
        (self.store, self.open) = (manual(&self.clock).disk(&self.disk).open("/data").unwrap(), None);
        self.settle(State::Aborted);
        for (at, offset) in self.vanished() {
            assert!(how > 1 && self.durability == Durability::PageCache, "{offset} of {at:?} is lost");
            self.reference.0.get_mut(&at).unwrap().remove(&offset);
        }
        for reader in readers {
            for (at, stored) in &mut reader.stored {
                *stored = self.partition(at).try_high_watermark().unwrap().min(*stored);
            }
            reader.restart();
        }
    }

    fn change(&mut self, readers: &mut [Reader]) -> &'static str {
        let (choice, commits) = (self.random.below(20), !self.random.one_in(3));
        if matches!(choice, 7..=14) {
            self.end_transaction(commits);
        }
        match choice {
            0..=2 => (self.send(false), "send").1,
            3..=6 => (self.send(true), "send in a transaction").1,
            7..=9 => "end the transaction",
            10..=11 => {
                let at = self.any_place();
                let before = self.partition(&at).try_high_watermark().unwrap() - self.random.below(3) as i64;
                self.store.delete_records(&at.0, at.1, before.max(0)).unwrap();
                "delete records"
            }
            12 => {
                self.clock.advance(2 * HOUR);
                self.store.run_retention_now().unwrap();
                "retention"
            }
            13..=14 => {
                self.store.compact_now(FIRST).unwrap();
                for (at, offset) in self.vanished() {
                    self.reference.0.get_mut(&at).unwrap().get_mut(&offset).unwrap().1 = State::Compacted;
                }
                "compact"
            }
            15 if self.store.topic(LATER).is_err() => {
                self.store.create_topic(LATER, self.config(LATER)).unwrap();
                "create a topic"
            }
            15..=16 if self.places(Assign).len() < 3 => {
                let partitions = self.places(Assign).len() as u32 + 1;
                let has_open = |at: &Place| self.reference.first(at, 0, State::Open).is_some();
                self.has_grown_in_transaction |= self.places(Assign).iter().any(has_open);
                self.store.update_topic(FIRST, self.config(FIRST).partitions(partitions)).unwrap();
                "add a partition"
            }
            _ => (self.restart(readers), "restart").1,
        }
    }

    // ───────── the routes

    fn consumer(&self, route: Route) -> Outcome<Consumer> {
        let config = ConsumerConfig::default()
            .max_poll_records(2)
            .max_poll_interval(Duration::from_millis(i32::MAX as u64));
        let group = self.store.group(&format!("{route:?}"));
        let mut consumer = match route {
            Saved => self.store.consumer_with(config),
            ReadOnly => manual(&self.clock).disk(&self.disk).open_read_only("/data")?.consumer_with(config),
            FromBeginning => group.from_beginning().consumer_with(config),
            AssignLatest => group.consumer_with(config.auto_offset_reset(AutoOffsetReset::Latest)),
            _ => group.consumer_with(config),
        }?;
        match route {
            Subscribe => consumer.subscribe([FIRST, LATER]),
            FromBeginning | Async => consumer.subscribe([FIRST]),
            Pattern => consumer.subscribe_matching(|name| name.starts_with("t-")),
            Assign | AssignLatest => consumer.assign(self.places(route).iter().map(|at| (FIRST, at.1))),
            _ => consumer.assign_all([FIRST]),
        }?;
        if matches!(route, Saved | ReadOnly) && !consumer.load_positions(format!("/{route:?}"))? {
            consumer.save_positions(format!("/{route:?}"))?;
        }
        Ok(consumer)
    }

    fn poll(&mut self, reader: &mut Reader, polls: u64) -> Outcome {
        let (route, reference) = (reader.route, &self.reference);
        let mut consumer = reader.consumer.take().map_or_else(|| self.consumer(route), Ok)?;
        let assigned = |consumer: &Consumer| -> Vec<Place> {
            consumer.assignment().map(|(topic, number)| (topic.to_owned(), number)).collect()
        };
        let may_wait = |(topic, _): &Place| topic == FIRST && self.has_grown_in_transaction;
        for _ in 0..polls {
            let is_caught_up = match consumer.is_caught_up() {
                Err(error) if matches!(error.kind(), ErrorKind::UnknownTopic { .. }) => None,
                is_caught_up => Some(is_caught_up?),
            };
            reader.takes(reference, &Records::default(), consumer.take_gaps())?;
            let before = assigned(&consumer);
            if is_caught_up == Some(true) {
                let all = if route == Assign { before } else { self.places(route) };
                let mut readable = all.iter().filter(|at| !may_wait(at));
                readable.try_for_each(|at| reader.skip_to(reference, at, i64::MAX))?;
                if route == Async {
                    check(poll_and_drop(consumer.recv_async()).is_none(), || "it was not caught up".into())?;
                }
                break;
            }
            let records = match route {
                Async => poll_and_drop(consumer.recv_async()).transpose()?.unwrap_or_default(),
                _ => consumer.poll(Duration::ZERO)?,
            };
            let has_news =
                reader.takes(reference, &records, consumer.take_gaps())? || before != assigned(&consumer);
            // Only a poll finds that a record has to wait.
            let finds_wait =
                !has_news && self.has_grown_in_transaction && consumer.is_caught_up().unwrap_or(true);
            let is_right = has_news || finds_wait || is_caught_up.is_none();
            check(is_right, || "it is not caught up, but gets nothing".into())?;
        }
        let (all, has_group) = (assigned(&consumer), !matches!(route, Saved | ReadOnly));
        match self.random.below(if polls == 0 || reader.next == reader.stored { 1 } else { 5 }) {
            0 => {}
            1 if has_group => {
                consumer.seek_to_end()?;
                consumer.seek_to_committed()?;
                reader.next = reader.stored.clone();
            }
            choice => {
                match choice {
                    _ if !has_group => consumer.save_positions(format!("/{route:?}")),
                    2 | 3 if route == Async => block_on(consumer.commit_durable_async()),
                    2 => consumer.commit(),
                    // These offsets can be those of markers.
                    _ => consumer.commit_offsets(all.iter().map(|at| (&*at.0, at.1, reader.next(at)))),
                }?;
                reader.stored = reader.next.clone();
            }
        }
        reader.consumer = Some(consumer);
        Ok(())
    }

    /// Runs a reader that the library drives until it has read everything, and stops it.
    fn run(&self, reader: &mut Reader) -> Outcome {
        let (values, mut missed) = (Arc::new(Mutex::new(Vec::new())), 0);
        let (handled, places) = (Arc::clone(&values), self.places(reader.route));
        let handle =
            move |value: &[u8]| handled.lock().unwrap().push(String::from_utf8_lossy(value).into_owned());
        match reader.route {
            Pool => {
                let pool = start_pool(&self.store.group("Pool"), [FIRST], 1, move |record| {
                    handle(record.value().unwrap());
                    Ok(())
                })?;
                check(pool.wait_caught_up(PATIENCE)?, || format!("it hangs: {:?}", pool.progress()))?;
                missed = pool.progress().missed;
                pool.stop()?;
            }
            Jobs => {
                let config = PoolConfig::default()
                    .order_by(OrderBy::Key)
                    .retry_backoff(Duration::ZERO)
                    .breaker_failures(0);
                let jobs = self.store.group("Jobs").jobs([FIRST], config)?;
                let receive = || {
                    let mut done = Vec::new();
                    while let Ok(Some(job)) =
                        poll_and_drop(jobs.recv_async()).unwrap_or_else(|| block_on(jobs.recv_async()))
                    {
                        // The others are dropped, and come again.
                        if job.attempt() > 1 || job.record().offset() % 3 > 0 {
                            done.push(job.record().share());
                            job.ack();
                        }
                    }
                    done
                };
                let (is_caught_up, stopped, mut done) = std::thread::scope(|scope| {
                    let receiver = scope.spawn(receive);
                    (jobs.wait_caught_up(PATIENCE), block_on(jobs.stop_async()), receiver.join().unwrap())
                });
                check(stopped.and(is_caught_up)?, || format!("it hangs: {:?}", jobs.progress()))?;
                missed = jobs.progress().missed;
                done.sort_by_key(|record| record.offset());
                done.iter().for_each(|record| handle(record.value().unwrap()));
            }
            Stream => {
                let app = Builder::new("Stream");
                app.stream::<String, String>(FIRST).for_each(move |_, value| handle(value.as_bytes()));
                let app = app.start(&self.store)?;
                check(app.wait_caught_up(PATIENCE)?, || "it hangs".into())?;
                missed = app.dropped().missed;
                app.stop()?;
            }
            Subscription => {
                let mut subscription = self.events()?.subscribe("Subscription", Query::all())?;
                while let Some(event) = subscription.next_within(Duration::ZERO)? {
                    handle(event.data());
                }
                subscription.commit()?;
            }
            _ => {
                let view = self.events()?.view("all", Query::all(), |event, rows| {
                    let all = [rows.get("all")?.unwrap_or_default(), event.data(), b" "].concat();
                    rows.put("all", all);
                    Ok(())
                })?;
                let all = String::from_utf8(view.get("all")?.unwrap_or_default())?;
                all.split_whitespace().for_each(|value| handle(value.as_bytes()));
                reader.next.clear();
            }
        }
        // These routes only count what they have missed, and may tell it again until they get a later record.
        let is_deleted = |at: &Place| {
            self.reference.owes(at, reader.stored.get(at).map_or(0, |at| *at), self.start_of(at))
        };
        check(missed == 0 || places.iter().any(is_deleted), || {
            format!("it has missed nothing, not {missed}")
        })?;
        for at in places.iter().filter(|_| missed > 0) {
            reader.told.insert(at.clone(), self.start_of(at));
        }
        for value in values.lock().unwrap().iter() {
            let find = |at: &Place| {
                Some((at.clone(), *self.reference.0.get(at)?.iter().find(|(_, sent)| sent.0 == *value)?.0))
            };
            let (at, offset) =
                places.iter().find_map(find).ok_or(format!("it gets {value}, which is lost"))?;
            reader.gets(&self.reference, at.clone(), offset, value.as_bytes())?;
            reader.stored.insert(at, offset + 1);
        }
        places.iter().try_for_each(|at| reader.skip_to(&self.reference, at, i64::MAX))
    }

    /// Compares what the store says about a group that has committed all that it has read.
    fn check_group(&self, reader: &Reader, store: &Store) -> Outcome {
        let places = self.places(reader.route);
        let unread = |at: &Place| {
            let from = reader.next(at).max(self.start_of(at));
            [State::Committed, State::Open]
                .iter()
                .filter_map(|state| self.reference.first(at, from, *state))
                .min()
        };
        let group = store.group(&format!("{:?}", reader.route));
        for lag in group.lag_of(places.iter().map(|at| &*at.0))?.partitions {
            let at = (lag.partition.topic.to_string(), lag.partition.partition);
            let is_right = !places.contains(&at) || (lag.lag > 0) == unread(&at).is_some();
            check(is_right, || format!("its next record is {:?}, but its lag is {lag:?}", unread(&at)))?;
        }
        let at = (LATER.to_owned(), 0);
        if reader.route == Subscribe && places.contains(&at) && reader.next(&at) >= self.start_of(&at) {
            for segment in &self.store.explain_retention(LATER)?.partitions[0].segments {
                let is_held = matches!(segment.fate, RetentionDecision::Held { .. });
                let is_unread = unread(&at).is_some_and(|offset| offset < segment.end);
                let is_right = if is_unread { segment.fate != RetentionDecision::TooOld } else { !is_held };
                check(is_right, || format!("its next record is {:?}, but {segment:?}", unread(&at)))?;
            }
        }
        Ok(())
    }

    fn read(&mut self, reader: &mut Reader, polls: u64) -> Outcome {
        match reader.route {
            route if CONSUMERS.contains(&route) => self.poll(reader, polls)?,
            _ if self.open.is_none() && polls > 3 => self.run(reader)?,
            _ => return Ok(()),
        }
        if self.random.one_in(3) && reader.consumer.is_some() {
            reader.restart();
        }
        let is_committed = reader.next == reader.stored || !CONSUMERS.contains(&reader.route);
        if !is_committed || matches!(reader.route, Saved | ReadOnly | View) {
            return Ok(());
        }
        // The command line tool asks a read-only store.
        match self.random.one_in(8) {
            true => self.check_group(reader, &manual(&self.clock).disk(&self.disk).open_read_only("/data")?),
            false => self.check_group(reader, &self.store),
        }
    }
}

/// Returns the first fault of each route that has one.
fn run(seed: u64, steps: usize) -> Vec<(Route, String)> {
    let (clock, disk) = (ManualClock::new(1_800_000_000_000), SimDisk::new(seed));
    let store = manual(&clock).disk(&disk).open("/data").unwrap();
    let durability = [Durability::Disk, Durability::PageCache][seed as usize % 2];
    let (random, reference) = (Random(seed), Reference::default());
    let mut world = World {
        random,
        clock,
        disk,
        store,
        durability,
        reference,
        open: None,
        has_grown_in_transaction: false,
        sent: 0,
    };
    world.store.create_topic(FIRST, world.config(FIRST)).unwrap();
    world.send(false);
    let end = world.partition(&(FIRST.into(), 0)).try_high_watermark().unwrap();
    let reader = |route| {
        let start = if route == AssignLatest { end } else { 0 };
        let stored = BTreeMap::from([((FIRST.to_owned(), 0), start)]);
        Reader { route, consumer: None, next: stored.clone(), stored, told: BTreeMap::new() }
    };
    let mut readers =
        Vec::from_iter(CONSUMERS.into_iter().chain([Pool, Jobs, Stream, Subscription, View]).map(reader));
    let (mut faults, mut history) = (Vec::new(), Vec::new());
    for step in 0..=steps {
        readers.retain_mut(|reader| {
            let polls = match step {
                // Each route begins at once, and reads everything in the end.
                0 => 4,
                _ if step == steps => 150,
                _ if world.random.one_in(4) => world.random.below(6),
                _ => return true,
            };
            let fault = world.read(reader, polls).err();
            let history = &history[history.len().saturating_sub(8)..];
            let tell = |fault| {
                (reader.route, format!("LOGSTEAD_SEED={seed}, step {step}: {fault}; after {history:?}"))
            };
            faults.extend(fault.as_ref().map(tell));
            fault.is_none()
        });
        history.push(world.change(&mut readers));
        if step + 1 == steps {
            world.end_transaction(true);
        }
        // A read-only store notices deletions after a second.
        world.clock.advance(Duration::from_secs(2));
    }
    faults
}

#[test]
fn every_route_gets_each_record_once_or_is_told_what_it_has_missed() {
    let (first, faults) = (seed(), Mutex::new(BTreeMap::<Route, Vec<String>>::new()));
    in_parallel(crate::common::fewer(cases(8, 200)), |schedule| {
        for (route, fault) in run(first + schedule as u64, cases(40, 80)) {
            faults.lock().unwrap().entry(route).or_default().push(fault);
        }
    });
    let faults = faults.into_inner().unwrap();
    faults.iter().for_each(|(route, faults)| faults.iter().for_each(|fault| println!("{route:?}: {fault}")));
    assert!(faults.is_empty(), "these routes have faults: {:?}", faults.keys());
}
