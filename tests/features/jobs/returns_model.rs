//! A pool without transactions gives records up, skips them and gets them back, between stops, kills, power cuts,
//! growths and erasures. `whole_store/threads` has transactional pools and failing disks.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use logstead::pool::{Job, Jobs, OrderBy, PoolConfig, Received};
use logstead::{CleanupPolicy, Record, TopicConfig};

use super::{World, number, until};
use crate::common::{Random, cases, fewer, seed};

const KEYS: u64 = 5;
const STEPS: usize = 60;
const PARTITIONS_MAX: u32 = 3;

struct Run {
    world: World,
    config: PoolConfig,
    is_by_key: bool,
    is_compacted: bool,
    in_hand: Vec<Job>,
    /// The key of each record, which is numbered by its index.
    keys: Vec<u64>,
    /// How often each record was done, and those that are erased.
    done: BTreeMap<u32, u32>,
    erased: BTreeSet<u32>,
    has_crashed: bool,
}

impl Run {
    fn send(&mut self, key: u64) {
        let (name, value) = (key.to_string(), self.keys.len().to_string());
        self.world.store.producer().unwrap().send_all([Record::to("t").key(&name).value(&value)]).unwrap();
        self.keys.push(key);
    }

    /// Takes a job, and checks that it runs beside no other of its queue. Returns `false` if none can begin.
    fn receive(&mut self, jobs: &Jobs) -> bool {
        let Received::Job(job) = jobs.try_recv().unwrap() else { return false };
        let record = job.record();
        let shares_queue = |other: &Job| {
            other.record().partition() == record.partition()
                && (!self.is_by_key || other.record().key() == record.key())
        };
        assert!(!self.in_hand.iter().any(shares_queue), "{job:?} beside {:?}", self.in_hand);
        assert!(record.topic() == "t" && !self.erased.contains(&number(record)), "{job:?}");
        self.in_hand.push(job);
        true
    }

    fn ack(&mut self, job: Job) {
        *self.done.entry(number(job.record())).or_default() += 1;
        job.ack();
    }

    fn send_back(&self) {
        let report = self.world.store.dead_letters("g.dead").unwrap().send_back().unwrap();
        assert!(self.is_compacted || report.refused.is_empty(), "{report:?}");
    }

    fn step(&mut self, jobs: Jobs, random: &mut Random) -> Jobs {
        let store = self.world.store.clone();
        match random.below(20) {
            0..4 => self.send(random.below(KEYS)),
            4..8 => drop(self.receive(&jobs)),
            8..13 if self.in_hand.is_empty() => drop(self.receive(&jobs)),
            8 => self.in_hand.pop().into_iter().for_each(|job| self.ack(job)),
            9..11 => self.in_hand.remove(0).reject("a bug"),
            11..13 => self.in_hand.remove(0).fail("no connection"),
            // A record that was in hand at a crash runs alone, so a skip would wait for this thread.
            13 if self.has_crashed && !self.in_hand.is_empty() => {}
            13 => {
                // The list also has letters that the pool has not noticed yet.
                let records = store.failing_records().unwrap().into_iter();
                for failing in records.filter(|failing| failing.attempts.is_some()) {
                    let number = failing.partition.partition;
                    let skipped = store.group("g").skip("t", number, failing.offset);
                    // A record that was erased or compacted away gets no letter.
                    let stored = store.topic("t").unwrap().partition(number).unwrap().get(failing.offset);
                    assert!(skipped.is_ok() || stored.unwrap().is_none(), "{skipped:?}");
                }
            }
            14..16 => self.send_back(),
            16 => {
                let partitions = PARTITIONS_MAX.min(store.topic("t").unwrap().partitions() + 1);
                store.update_topic("t", TopicConfig::default().partitions(partitions)).unwrap();
            }
            17 if !self.is_compacted => {
                let erased = random.below(self.keys.len() as u64 + 1) as u32;
                store.erase_records("t", |record| number(record) == erased).unwrap();
                self.erased.extend((erased < self.keys.len() as u32).then_some(erased));
            }
            17 => drop(store.compact_now("t").unwrap()),
            _ => return self.restart(jobs, random),
        }
        // Another thread stores the letters of jobs.
        until(|| jobs.progress().in_hand.len() == self.in_hand.len());
        jobs
    }

    fn restart(&mut self, jobs: Jobs, random: &mut Random) -> Jobs {
        let crashed = match random.below(4) {
            0 => Some(self.world.disk.kill()),
            1 => Some(self.world.disk.crash(random.below(1_000))),
            _ => None,
        };
        self.in_hand.drain(..).for_each(Job::release);
        jobs.stop().unwrap();
        if let Some(disk) = crashed {
            self.world = World::on(disk, self.world.clock.clone());
            self.has_crashed = true;
        }
        self.world.jobs(self.config.clone())
    }
}

fn run(seed: u64) {
    let mut random = Random(seed);
    let (is_by_key, is_compacted) = (random.below(2) == 0, random.below(3) == 0);
    let world = World::new();
    if is_compacted {
        world.store.update_topic("t", TopicConfig::default().cleanup_policy(CleanupPolicy::COMPACT)).unwrap();
    }
    let order = if is_by_key { OrderBy::Key } else { OrderBy::Partition };
    // The clock stands still, so a failing record waits until it is skipped or the pool starts again.
    let config =
        PoolConfig::service().order_by(order).breaker_failures(0).retry_backoff(Duration::from_secs(1));
    let config = config.crash_limit(1_000);
    let mut jobs = world.jobs(config.clone());
    let (in_hand, keys, done, erased, has_crashed) = Default::default();
    let mut run = Run { world, config, is_by_key, is_compacted, in_hand, keys, done, erased, has_crashed };
    for _ in 0..STEPS {
        jobs = run.step(jobs, &mut random);
    }
    jobs = run.restart(jobs, &mut random);
    run.send_back();
    until(|| {
        while run.receive(&jobs) {
            run.in_hand.pop().into_iter().for_each(|job| run.ack(job));
        }
        jobs.progress().lag() == 0
    });
    jobs.stop().unwrap();

    for (index, key) in run.keys.iter().enumerate() {
        let times = run.done.get(&(index as u32)).copied().unwrap_or(0);
        let is_superseded = is_compacted && run.keys[index + 1..].contains(key);
        assert!(
            times > 0 || is_superseded || run.erased.contains(&(index as u32)),
            "seed {seed}: {index} is lost"
        );
        assert!(times < 2 || run.has_crashed, "seed {seed}: {index} is done twice");
    }
    let of_other_group = run.world.take("other", number);
    assert_eq!(BTreeSet::from_iter(&of_other_group).len(), of_other_group.len(), "seed {seed}");
    assert_eq!(run.world.store.group("g").lag().unwrap().total, 0, "seed {seed}");
}

#[test]
fn each_record_that_is_sent_back_reaches_its_group_and_no_other() {
    let first = seed();
    (first..).take(fewer(cases(64, 2_000))).for_each(run);
}
