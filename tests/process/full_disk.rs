//! A device fills a small real file system again and again, and has no operator.
//!
//! Readings expire, and jobs wait in a queue that is larger than the disk. Writers keep trying. From time to time the
//! store is opened again, and another program takes all free space for a moment. `.ci/run` and `.ci/soak` mount the
//! file system, and name it in `LOGSTEAD_SMALL_DISK`.

use std::collections::HashSet;
use std::io::Write;
use std::path::Path;
use std::time::{Duration, Instant};

use logstead::pool::{PoolConfig, Received};
use logstead::{Producer, ProducerConfig, Record, Store, TopicConfig};

use crate::common::{Random, seed};

const PARTITIONS: u32 = 16;
const RETENTION: Duration = Duration::from_secs(4);

/// How long all writes may fail. Readings expire much sooner.
const REFUSED_MAX: Duration = Duration::from_secs(60);

#[derive(Default)]
struct Device {
    sent: u64,
    done: HashSet<(i32, i64)>,
    refusals: u64,
}

impl Device {
    /// Returns false if a record was refused.
    fn send(&mut self, producer: &Producer, topic: &str, count: u64) -> bool {
        let keys = Vec::from_iter((self.sent..self.sent + count).map(u64::to_le_bytes));
        self.sent += count;
        match producer.send_all(keys.iter().map(|key| Record::to(topic).key(key).value(&[7; 4_000]))) {
            Ok(_) => true,
            Err(error) if error.is_full() => {
                self.refusals += 1;
                false
            }
            Err(error) => panic!("{error}"),
        }
    }

    /// Fills the disk, and goes on until writes succeed again.
    fn run(&mut self, disk: &Path, random: &mut Random) {
        let store = Store::open(disk.join("store")).unwrap();
        store
            .open_topic("readings", TopicConfig::default().partitions(PARTITIONS).retention(RETENTION))
            .unwrap();
        store.open_topic("jobs", TopicConfig::queue_for("workers", 1 << 30).partitions(4)).unwrap();
        let producer = store.producer_with(ProducerConfig::default().max_block_ms(0)).unwrap();
        let topic = if random.one_in(2) { "readings" } else { "jobs" };
        let began = Instant::now();
        // On a slow machine, readings can expire as fast as they are written.
        while self.send(&producer, topic, 32) && began.elapsed() < 3 * RETENTION {}

        let other_file = disk.join("other");
        if random.one_in(2) {
            take_all_space(&other_file);
        }
        let jobs = store.group("workers").jobs(["jobs"], PoolConfig::default()).unwrap();
        let refused_since = Instant::now();
        let mut has_written = false;
        loop {
            match jobs.try_recv().unwrap() {
                Received::Job(job) => {
                    let place = (job.record().partition(), job.record().offset());
                    assert!(self.done.insert(place), "the finished job {place:?} runs again");
                    job.ack();
                    continue;
                }
                Received::NoneNow if has_written => break,
                Received::NoneNow => {}
                Received::Stopped => panic!("{}", jobs.progress()),
            }
            // The other program may have left room for only a few records.
            has_written = self.send(&producer, "readings", 1);
            assert!(refused_since.elapsed() < REFUSED_MAX, "no write succeeds: {:?}", store.stats().failures);
            if !has_written {
                assert!(jobs.recv_timeout(Duration::from_millis(50)).unwrap().is_none());
            }
        }
        jobs.stop().unwrap();
        // The deliveries have returned the errors of the refused records.
        let _ = producer.close();
        drop(jobs);
        match store.close() {
            Err(error) if !error.is_full() => panic!("{error}"),
            _ => {}
        }
        let _ = std::fs::remove_file(&other_file);
    }
}

fn take_all_space(path: &Path) {
    let Ok(mut file) = std::fs::File::create(path) else { return };
    while file.write_all(&[1; 4_096]).is_ok() {}
}

#[test]
#[ignore = "needs a small file system; .ci/run mounts one"]
fn a_device_that_fills_its_disk_goes_on_without_an_operator() {
    let disk =
        std::env::var_os("LOGSTEAD_SMALL_DISK").expect("LOGSTEAD_SMALL_DISK names a small file system");
    let seconds = std::env::var("LOGSTEAD_SECONDS").map_or(10, |seconds| seconds.parse().unwrap());
    let mut random = Random(seed());
    let mut device = Device::default();
    let began = Instant::now();
    let mut runs = 0;
    while began.elapsed().as_secs() < seconds || device.refusals == 0 {
        device.run(Path::new(&disk), &mut random);
        runs += 1;
    }
    let report = Store::options().verify(Path::new(&disk).join("store")).unwrap();
    assert!(report.is_sound(), "{report}");
    println!("{runs} runs, {} refusals, {} jobs", device.refusals, device.done.len());
}
