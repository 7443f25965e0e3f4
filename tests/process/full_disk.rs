//! A device with default settings fills a small real file system again and again, and has no operator.
//!
//! It has readings that expire, a compacted table with deletes, timers, and a queue that is larger than the disk, whose
//! jobs write results and dead letters. Its program runs as a child process, which is killed when the disk is full, and
//! while it works off the queue. In some rounds another program takes all free space too.
//!
//! `.ci/run` and `.ci/soak` mount the file system, and name it in `LOGSTEAD_SMALL_DISK`. `LOGSTEAD_ROUNDS` says how
//! often it is filled, and `LOGSTEAD_OWN_DISK=1` leaves out the other program.

use std::collections::HashSet;
use std::fs::File;
use std::io::{BufRead, BufReader, Write};
use std::path::{Path, PathBuf};
use std::process::Stdio;
use std::time::{Duration, Instant};

use logstead::pool::{HandlerError, OnError, PoolConfig};
use logstead::timers::Timers;
use logstead::{CleanupPolicy, ErrorKind, Producer, Record, Store, TopicConfig};

use crate::common::{Random, only, seed};

const DISK: &str = "LOGSTEAD_SMALL_DISK";
const TASK: &str = "LOGSTEAD_DEVICE_TASK";
const SEED: &str = "LOGSTEAD_DEVICE_SEED";

const RETENTION: Duration = Duration::from_secs(2);
const JOB_PARTITIONS: i32 = 2;
const JOB_BYTES: usize = 40_000;
/// One of so many jobs becomes a dead letter.
const JOBS_PER_LETTER: i64 = 150;
const ROWS: u64 = 400;

/// How long a task of the program may take.
const PATIENCE: Duration = Duration::from_secs(120);

/// A job: its partition and its offset.
type Place = (i32, i64);

fn disk() -> Option<PathBuf> {
    std::env::var_os(DISK).map(PathBuf::from)
}

// ───────── the program

struct Program {
    store: Store,
    producer: Producer,
    timers: Timers,
    random: Random,
    /// Cannot be compressed.
    noise: Vec<u8>,
    began: Instant,
}

/// Returns false if the disk has refused the write.
fn is_stored<T>(result: logstead::Result<T>) -> bool {
    match result {
        Ok(_) => true,
        Err(error) if matches!(error.kind(), ErrorKind::Full { .. }) => false,
        Err(error) => panic!("{error}"),
    }
}

impl Program {
    fn start(disk: &Path) -> Program {
        let store = Store::open(disk.join("store")).unwrap();
        let expiring = TopicConfig::default().retention(RETENTION);
        let topics = [
            ("readings", expiring.clone().partitions(4)),
            ("alarms", expiring),
            ("table", TopicConfig::default().cleanup_policy(CleanupPolicy::COMPACT)),
            ("jobs", TopicConfig::queue_for("workers", 1 << 30).partitions(JOB_PARTITIONS as u32)),
            ("results", TopicConfig::keep_all()),
            ("dead", TopicConfig::keep_all()),
        ];
        for (name, config) in topics {
            store.open_topic(name, config).unwrap();
        }
        let mut random = Random(std::env::var(SEED).unwrap().parse().unwrap());
        let noise = (0..JOB_BYTES).map(|_| random.below(256) as u8).collect();
        let (producer, timers) = (store.producer().unwrap(), store.timers("later").unwrap());
        Program { store, producer, timers, random, noise, began: Instant::now() }
    }

    fn check_time(&self) {
        assert!(self.began.elapsed() < PATIENCE, "the task does not end: {:?}", self.store.stats().failures);
    }

    fn send_job(&mut self) -> bool {
        let partition = self.random.below(JOB_PARTITIONS as u64) as i32;
        let job = Record::to("jobs").partition(partition).value(&self.noise);
        let sent = self.producer.send(job).and_then(|delivery| delivery.wait());
        is_stored(sent.inspect(|stored| println!("\nsent {partition} {}", stored.offset)))
    }

    /// Sends readings, changes rows and sets timers. Returns false if any of them was refused. Deletes and cancels too,
    /// which must succeed.
    fn write_others(&mut self) -> bool {
        let keys = [(); 8].map(|()| self.random.below(ROWS).to_string());
        let [deleted, changed @ ..] = &keys;
        let readings = keys.iter().map(|key| Record::to("readings").key(key).value(&self.noise[..4_000]));
        let rows = changed.iter().map(|key| Record::to("table").key(key).value(&self.noise[..4_000]));
        let alarm = Record::to("alarms").value(&self.noise[..200]);
        let stored = [
            is_stored(self.producer.send_all(readings)),
            is_stored(self.producer.send_all(rows)),
            is_stored(self.timers.send_after(&changed[0], Duration::from_millis(100), alarm)),
        ];
        self.producer.send(Record::to("table").key(deleted)).unwrap().wait().unwrap();
        self.timers.cancel(deleted).unwrap();
        stored == [true; 3]
    }

    /// Writes until it is killed.
    fn fill(&mut self) {
        let jobs_per_step = 4 + self.random.below(12);
        loop {
            self.check_time();
            self.write_others();
            if !(0..jobs_per_step).all(|_| self.send_job()) {
                println!("\nfull");
            }
        }
    }

    /// Works off the queue while the other writers go on, until each kind of write succeeds.
    fn work(mut self) {
        let group = self.store.group("workers");
        let mut consumer = group.consumer().unwrap();
        consumer.subscribe(["jobs"]).unwrap();
        let producer = self.store.producer().unwrap();
        let config = PoolConfig::default().threads(2).on_error(OnError::dead_letter("dead"));
        let pool = group.run_with(consumer, config, move |job| {
            let place = format!("{} {}", job.partition(), job.offset());
            println!("\nran {place}");
            if job.offset() % JOBS_PER_LETTER == 1 {
                return Err(HandlerError::permanent("it cannot be done"));
            }
            producer.send(Record::to("results").key(&place).value(&[1; 100]))?.wait()?;
            Ok(())
        });
        let pool = pool.unwrap();
        while !(self.write_others() && pool.wait_caught_up(Duration::from_millis(10)).unwrap()) {
            self.check_time();
        }
        pool.stop().unwrap();
        while self.timers.list().unwrap().next().is_some() {
            self.check_time();
            self.timers.fire_due().unwrap();
        }
        assert!(self.send_job());
        self.store.close().unwrap();
    }

    /// Commits and deletes on a disk that another program has filled.
    fn free(mut self) {
        // Readings that expired before this start make space for some jobs, as do the extents that Btrfs frees late.
        while self.send_job() {
            self.check_time();
        }
        let group = self.store.group(&format!("upload-{}", std::process::id()));
        let end = self.store.topic("jobs").unwrap().partition(0).unwrap().try_high_watermark().unwrap();
        for step in 0..400 {
            group.commit_offsets([("jobs", 0, step % end)]).unwrap();
        }
        for partition in 0..4 {
            self.store.delete_records("readings", partition, -1).unwrap();
        }
        self.store.delete_topic("table").unwrap();
        self.store.close().unwrap();
    }
}

/// This is not a test. It is the program of the device.
#[test]
#[ignore = "the child process of the other test"]
fn program() {
    let Some((disk, task)) = disk().zip(std::env::var(TASK).ok()) else { return };
    let mut program = Program::start(&disk);
    match task.as_str() {
        "fill" => program.fill(),
        "work" => program.work(),
        _ => program.free(),
    }
}

// ───────── the device

#[derive(Default)]
struct Device {
    /// The seed of the last process.
    seed: u64,
    sent: HashSet<Place>,
    /// The jobs that have run in a process that was not killed.
    finished: HashSet<Place>,
}

impl Device {
    /// Runs a task of the program to its end, or kills it after `count` lines that begin with `word`.
    fn run(&mut self, task: &str, kill_after: Option<(&str, u64)>) {
        self.seed = self.seed.wrapping_add(1);
        let variables = [(TASK, task.to_owned()), (SEED, self.seed.to_string())];
        let mut child = only(program).envs(variables).stdout(Stdio::piped()).spawn().unwrap();
        let mut ran = HashSet::new();
        let mut count = 0;
        let mut is_killed = false;
        for line in BufReader::new(child.stdout.take().unwrap()).lines().map(Result::unwrap) {
            let (word, rest) = line.split_once(' ').unwrap_or((&line, ""));
            match (word, place_of(rest)) {
                ("sent", Some(job)) => assert!(self.sent.insert(job), "the job {job:?} was lost"),
                ("ran", Some(job)) => {
                    assert!(ran.insert(job) && !self.finished.contains(&job), "the job {job:?} runs again");
                }
                _ => {}
            }
            count += u64::from(kill_after.is_some_and(|(wanted, _)| wanted == word));
            if !is_killed && kill_after.is_some_and(|(_, lines)| lines == count) {
                child.kill().unwrap();
                is_killed = true;
            }
        }
        assert!(child.wait().unwrap().success() || is_killed, "the task {task} has failed");
        if !is_killed {
            self.finished.extend(ran);
        }
    }

    fn check_that_each_job_has_an_outcome(&self, disk: &Path) {
        let report = Store::options().verify(disk.join("store")).unwrap();
        assert!(report.is_sound(), "{report}");
        let store = Store::open(disk.join("store")).unwrap();
        let mut done = HashSet::new();
        for records in store.topic("results").unwrap().partition(0).unwrap().scan(0) {
            let records = records.unwrap();
            let keys = records.iter().map(|result| str::from_utf8(result.key().unwrap()).unwrap());
            done.extend(keys.map(|key| place_of(key).unwrap()));
        }
        for letter in store.dead_letters("dead").unwrap().list().unwrap().map(Result::unwrap) {
            let origin = letter.origin().unwrap();
            done.insert((origin.partition, origin.offset));
        }
        // The last job was sent after the pool had stopped.
        assert_eq!(self.sent.difference(&done).count(), 1);
    }
}

fn place_of(text: &str) -> Option<Place> {
    let (partition, offset) = text.split_once(' ')?;
    partition.parse().ok().zip(offset.parse().ok())
}

fn take_all_space(path: &Path, random: &mut Random) {
    let mut file = File::create(path).unwrap();
    let block = Vec::from_iter((0..4_096).map(|_| random.below(256) as u8));
    // A sync frees what the file system had set aside for the writes.
    for _ in 0..3 {
        while file.write_all(&block).is_ok() {}
        let _ = file.sync_all();
    }
}

#[test]
#[ignore = "needs a small file system; .ci/run mounts one"]
fn a_device_that_fills_its_disk_goes_on_without_an_operator() {
    let disk = disk().expect("LOGSTEAD_SMALL_DISK names a small file system");
    let rounds = std::env::var("LOGSTEAD_ROUNDS").map_or(10, |rounds| rounds.parse().unwrap());
    let is_shared = std::env::var_os("LOGSTEAD_OWN_DISK").is_none();
    let mut random = Random(seed());
    let mut device = Device { seed: random.below(1 << 32), ..Device::default() };
    for round in 0..rounds {
        device.run("fill", Some(("full", 1 + random.below(10))));
        if is_shared && round % 3 == 0 {
            let other_file = disk.join("other");
            take_all_space(&other_file, &mut random);
            device.run("free", None);
            std::fs::remove_file(&other_file).unwrap();
        }
        if round % 2 == 1 {
            device.run("work", Some(("ran", 1 + random.below(100))));
        }
        device.run("work", None);
    }
    device.check_that_each_job_has_an_outcome(&disk);
    println!("{rounds} rounds, {} jobs", device.sent.len());
}
