//! An interrupted run gives the results of an uninterrupted one.
//!
//! A random topology, three worker pools, subscriptions, a view and timers run on the simulated disk, with their own
//! threads. They are stopped, killed, lose power, run out of space, are slow and pause for weeks, while retention and
//! compaction run at random moments. The reference is the same topology, which gets all records in one run with one
//! thread.
//!
//! The seed decides the topology, the input and the interruptions. How far the threads have got at an interruption
//! differs from run to run.

mod deadlines;
mod programs;
mod topology;

use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::sync::{Arc, Mutex};
use std::time::{Duration, Instant};

use logstead::admin::Maintenance;
use logstead::clock::ManualClock;
use logstead::events::{Aggregate, Event, Events, RecordedEvent};
use logstead::stream::AppConfig;
use logstead::testing::SimDisk;
use logstead::writing::TimestampType;
use logstead::{Acks, IsolationLevel, Record, Result, Store, StoreOptions, TopicConfig};

use crate::common::{Random, cases, in_parallel, seed, soak, telling, used};
use crate::tasks::poll_and_drop;
use programs::{Effects, Programs, number};

const PATIENCE: Duration = Duration::from_secs(60);
const WEEK: Duration = Duration::from_secs(7 * 24 * 3_600);
/// Two streams and a table.
const INPUTS: [&str; 3] = ["left", "right", "rows"];
/// The usual time between two records.
const STEP_MS: u64 = 1_000;

/// One call in six takes longer than all of Kafka's time-outs.
fn be_slow(clock: &ManualClock, value: i64) {
    if value % 6 == 0 {
        clock.advance(Duration::from_secs(20 * 60));
    }
}

#[derive(Clone)]
struct Input {
    topic: &'static str,
    key: String,
    /// The number of the record.
    value: i64,
    time_ms: i64,
}

/// Counts the events of a key, each of which has the number of a record.
#[derive(Clone, Default)]
struct Counter(u64);

impl Aggregate for Counter {
    type Event = i64;

    fn apply(&mut self, _: &i64) {
        self.0 += 1;
    }

    fn encode(value: &i64) -> Event {
        Event::new("input", value.to_be_bytes())
    }

    fn decode(event: &RecordedEvent) -> Result<i64, Box<dyn std::error::Error + Send + Sync>> {
        Ok(number(Some(event.data())))
    }
}

/// Returns records with different timestamps from 1970, some of them late. They are in the order in which an
/// application merges their partitions, so it makes no difference how many of them have arrived when it reads.
fn input(random: &mut Random, store: &Store) -> Vec<Input> {
    let mut partitions: BTreeMap<_, VecDeque<Input>> = BTreeMap::new();
    for value in 0..20 + random.below(30) as i64 {
        let (topic, key) = (INPUTS[random.below(5) as usize / 2], format!("k{}", random.below(5)));
        let late = if random.one_in(5) { random.below(10) as i64 } else { 0 };
        let time_ms = (100 + value - late) * STEP_MS as i64 + value;
        let partition = store.topic(topic).unwrap().partition_for_key(&key);
        partitions.entry((topic, partition)).or_default().push_back(Input { topic, key, value, time_ms });
    }
    let next = || partitions.values_mut().filter(|p| !p.is_empty()).min_by_key(|p| p[0].time_ms)?.pop_front();
    std::iter::from_fn(next).collect()
}

fn create_topics(store: &Store, partitions: u32) {
    for topic in INPUTS {
        // Only the groups keep the records.
        let groups: &[&str] =
            if topic == INPUTS[0] { &["app", "acting", "batching", "copying"] } else { &["app"] };
        let config = TopicConfig::default().retention_bytes(0).partitions(partitions).segment_bytes(300);
        store.create_topic(topic, config.hold_for(groups.iter().copied()).hold_max_bytes(1 << 30)).unwrap();
    }
    store.create_topic("results", TopicConfig::keep_all().partitions(partitions)).unwrap();
    store.create_topic("copies", TopicConfig::keep_all()).unwrap();
    store
        .create_topic(deadlines::FIRED, TopicConfig::keep_all().timestamp_type(TimestampType::LogAppendTime))
        .unwrap();
}

fn append(store: &Store, input: &Input) {
    let (topic, value) = (store.topic(input.topic).unwrap(), input.value.to_be_bytes());
    // Some records of the table delete a row.
    let record = Record::to(&topic).key(&input.key).timestamp_ms(input.time_ms);
    let record = if input.topic == INPUTS[2] && input.value % 4 == 0 { record } else { record.value(&value) };
    topic.partition(topic.partition_for_key(&input.key)).unwrap().append([record], None, Acks::All).unwrap();
}

/// Returns what `of` makes of the committed records, for each partition.
fn read<T>(store: &Store, topic: &str, of: impl Fn(logstead::RecordRef<'_>) -> T) -> Vec<Vec<T>> {
    let topic = store.topic(topic).unwrap();
    let of_partition = |number| {
        let partition = topic.partition(number).unwrap().isolation_level(IsolationLevel::ReadCommitted);
        partition.scan(0).flat_map(|records| Vec::from_iter(records.unwrap().iter().map(&of))).collect()
    };
    (0..topic.partitions() as i32).map(of_partition).collect()
}

fn results(store: &Store) -> Vec<Vec<String>> {
    let text = |bytes: Option<&[u8]>| String::from_utf8_lossy(bytes.unwrap()).into_owned();
    read(store, "results", |record| {
        format!("{} at {}, {}", text(record.key()), record.timestamp_ms(), text(record.value()))
    })
}

struct World {
    seed: u64,
    random: Random,
    exactly_once: bool,
    clock: ManualClock,
    disk: SimDisk,
    store: Store,
    effects: Arc<Mutex<Effects>>,
    /// What has happened, for the message of a failure.
    history: Arc<Mutex<Vec<String>>>,
}

fn options(disk: &SimDisk, clock: &ManualClock, random: &mut Random) -> StoreOptions {
    let maintenance = if random.one_in(2) { Maintenance::Manual } else { Maintenance::Threads };
    crate::common::options().disk(disk).clock(clock.clone()).maintenance(maintenance)
}

impl World {
    fn note(&self, what: impl Into<String>) {
        self.history.lock().unwrap().push(what.into());
    }

    fn start(&mut self) -> Result<Programs> {
        let (threads, interval) = (1 + self.random.below(3), [0, 100, 30_000][self.random.below(3) as usize]);
        self.note(format!("start with {threads} threads, commits every {interval} ms"));
        let config = AppConfig::default().exactly_once(self.exactly_once).threads(threads as usize);
        Programs::start(
            &self.store,
            (self.seed, config.commit_interval(Duration::from_millis(interval))),
            &self.clock,
            &self.effects,
        )
    }

    /// Lets the programs run until the disk has done some more operations, or until they have nothing to do.
    fn run(&self, programs: &Programs, operations: u64) -> Result<()> {
        let (until, given_up) = (self.disk.op_count().saturating_add(operations), Instant::now() + PATIENCE);
        while self.disk.op_count() < until && !programs.wait_caught_up(Duration::from_micros(100))? {
            assert!(Instant::now() < given_up, "the programs neither catch up nor fail");
            // Pauses between retries end only if the clock moves.
            self.clock.advance(Duration::from_millis(5));
        }
        Ok(())
    }

    fn run_a_while(&mut self, programs: &Programs) -> Result<()> {
        let operations = 1 << self.random.below(9);
        let operations = self.random.below(operations);
        self.run(programs, operations)
    }

    fn pause(&mut self) {
        self.note("a pause of weeks");
        self.clock.advance(WEEK * (2 + self.random.below(4) as u32));
        self.store.maintain().unwrap();
    }

    fn clean(&self) {
        self.note("retention and compaction");
        self.store.run_retention_now().unwrap();
        for topic in
            self.store.topics().iter().filter(|topic| {
                topic.config().properties().contains(&("cleanup.policy", "compact".to_owned()))
            })
        {
            self.store.compact_now(topic.name()).unwrap();
        }
    }

    fn open(&mut self, disk: SimDisk) {
        self.store = options(&disk, &self.clock, &mut self.random).open("/data").unwrap();
        self.disk = disk;
    }

    /// Ends the process or cuts the power.
    fn crash(&mut self, programs: Option<Programs>) {
        let mut effects = self.effects.lock().unwrap();
        effects.run += 1;
        let is_kill = self.random.one_in(2);
        let left = if is_kill { self.disk.kill() } else { self.disk.crash(self.random.next()) };
        drop(effects);
        self.note(if is_kill { "kill" } else { "power cut" });
        // What they still do on the old disk does not matter.
        drop(programs.map(Programs::stop));
        left.set_capacity(None);
        self.open(left);
    }

    /// The programs may fail now. Afterwards there is space again.
    fn fill_disk(&mut self, programs: Programs) {
        self.note("full disk");
        self.disk.set_capacity(Some(used(&self.disk) + self.random.below(3_000)));
        let operations = self.random.below(300);
        drop(self.run(&programs, operations));
        if self.random.one_in(3) {
            return self.crash(Some(programs));
        }
        self.note(format!("stop: {:?}", programs.stop().map_err(|error| error.to_string())));
        self.disk.set_capacity(None);
        for topic in self.store.topics() {
            for partition in 0..topic.partitions() as i32 {
                self.store.recover(topic.name(), partition).unwrap();
            }
        }
    }

    /// Starts the programs, gives them `live` one by one, and interrupts them.
    fn one_run(&mut self, live: &[Input]) {
        let programs = self.start().unwrap();
        for input in live {
            self.run(&programs, u64::MAX).unwrap();
            append(&self.store, input);
        }
        for _ in 0..self.random.below(3) {
            self.run_a_while(&programs).unwrap();
            if self.random.one_in(2) { self.pause() } else { self.clean() }
        }
        self.run_a_while(&programs).unwrap();
        match self.random.below(5) {
            0 | 1 => self.crash(Some(programs)),
            2 => self.fill_disk(programs),
            _ => {
                self.note("stop");
                programs.stop().unwrap();
                if self.random.one_in(2) {
                    self.note("close");
                    self.store.clone().close().unwrap();
                    self.open(self.disk.clone());
                }
            }
        }
        if self.random.one_in(2) {
            self.pause();
            self.clean();
        }
    }
}

/// Returns the number of results of the topology.
fn schedule(seed: u64, history: &Arc<Mutex<Vec<String>>>) -> usize {
    let mut random = Random(!seed);
    let (partitions, exactly_once) = (1 + random.below(4) as u32, !random.one_in(3));
    history.lock().unwrap().push(format!("{partitions} partitions, exactly once: {exactly_once}"));

    let reference = crate::common::options()
        .disk(&SimDisk::new(seed))
        .maintenance(Maintenance::Manual)
        .open("/data")
        .unwrap();
    create_topics(&reference, partitions);
    let inputs = input(&mut random, &reference);
    inputs.iter().for_each(|input| append(&reference, input));
    let (app, tables) = topology::build(seed, None);
    let app = app.start(&reference).unwrap();
    assert!(app.wait_caught_up(PATIENCE).unwrap());
    let (expected_rows, expected) = (programs::rows(&app, &tables), results(&reference));
    app.stop().unwrap();

    let (disk, clock) = (SimDisk::new(seed), ManualClock::new(1_700_000_000_000));
    let store = options(&disk, &clock, &mut random).open("/data").unwrap();
    create_topics(&store, partitions);
    let (effects, history) = (Arc::default(), Arc::clone(history));
    let mut world = World { seed, random, exactly_once, clock, disk, store, effects, history };
    let (mut rest, mut view) = (&inputs[..], BTreeMap::<String, Vec<u8>>::new());
    while !rest.is_empty() {
        let arrived;
        (arrived, rest) = rest.split_at(rest.len().min(world.random.below(25) as usize));
        let live = if world.random.one_in(3) { world.random.below(4) as usize } else { 0 };
        let (backlog, live) = arrived.split_at(arrived.len().saturating_sub(live));
        world.note(format!("{} records, and {} while they run", backlog.len(), live.len()));
        backlog.iter().for_each(|input| append(&world.store, input));
        let counters = Events::open(&world.store, "events").unwrap().aggregates::<Counter>();
        for input in arrived {
            // A client gives up on some requests, and repeats them.
            let request = || counters.command(&input.key).once(input.value.to_string());
            let decide = |_: &Counter| Ok::<_, logstead::Error>([input.value]);
            if input.value % 3 == 0 {
                poll_and_drop(request().run(decide));
            }
            request().execute(decide).unwrap();
            view.entry(input.key.clone()).or_default().extend(input.value.to_be_bytes());
        }
        drop(counters);
        world.one_run(live);
    }

    let programs = world.start().unwrap();
    world.run(&programs, u64::MAX).unwrap();
    assert_eq!(programs.rows(), (expected_rows, view));
    assert_eq!((programs.app.dropped().failed, programs.app.dropped().missed), (0, 0));
    programs.deadlines.check(&world.store, &world.clock, inputs.len() as i64);
    programs.stop().unwrap();
    let found = results(&world.store);
    if exactly_once {
        assert_eq!(found, expected);
    } else {
        let set = |results: &[Vec<String>]| BTreeSet::from_iter(results.concat());
        assert_eq!(set(&found), set(&expected));
    }
    let pooled =
        BTreeSet::from_iter(inputs.iter().filter(|input| input.topic == INPUTS[0]).map(|input| input.value));
    let mut copies = read(&world.store, "copies", |record| number(record.value())).concat();
    copies.sort_unstable();
    assert_eq!(copies, Vec::from_iter(pooled.iter().copied()), "the transactional pool");
    let effects = world.effects.lock().unwrap();
    assert_eq!(effects.records, pooled, "the other pool");
    assert_eq!(effects.batched, pooled, "the pool with batches");
    assert_eq!(effects.events, inputs.iter().map(|input| input.value).collect(), "the subscription");
    expected.concat().len()
}

fn run_schedules(count: usize) {
    let (first, results) = (seed(), Mutex::new(0));
    in_parallel(count, |i| {
        let (seed, history) = (first + i as u64, Arc::<Mutex<Vec<String>>>::default());
        let which = || format!("LOGSTEAD_SEED={seed}, its first schedule: {:#?}", history.lock().unwrap());
        let more = telling(which, || schedule(seed, &history));
        *results.lock().unwrap() += more;
    });
    let results = results.into_inner().unwrap();
    assert!(results > 5 * count, "only {results} results");
}

#[test]
fn interrupted_programs_give_the_results_of_uninterrupted_ones() {
    run_schedules(crate::common::plain_or(2, cases(6, 60)));
}

#[test]
#[ignore = "takes minutes; .ci/soak runs it"]
fn interrupted_programs_give_the_same_results_in_two_thousand_schedules() {
    run_schedules(if soak() { 20_000 } else { 2_000 });
}
