//! Random sends on all routes, reads, dropped futures, kills and power cuts, against a list of the accepted records.
//!
//! An accepted record is stored, a refused one is not, the limits hold, and a queue that was read has all its room.

use std::collections::BTreeSet;
use std::time::Duration;

use logstead::encryption::Key;
use logstead::{Acks, Compression, ProducerConfig, Record, Result, StoreOptions, TopicConfig};

use super::{LIMIT, Site};
use crate::common::{Random, cases, fewer, manual, prove, seed, telling, value};
use crate::tasks::Task;

/// The records by their numbers.
#[derive(Default)]
struct Model {
    sent: u64,
    accepted: BTreeSet<u64>,
    acknowledged: BTreeSet<u64>,
    read: BTreeSet<u64>,
    position: i64,
    refusals: u64,
}

impl Model {
    fn accept<T>(&mut self, number: u64, result: Result<T>) -> Option<T> {
        let error = result.as_ref().err();
        assert!(error.is_none_or(|error| error.is_full()), "{error:?}");
        self.refusals += u64::from(error.is_some());
        self.accepted.extend(result.is_ok().then_some(number));
        result.ok()
    }

    /// Reads up to `count` records, and commits.
    fn read(&mut self, site: &Site, count: usize) {
        let queue = site.partition("q");
        let from = self.position.max(queue.try_log_start_offset().unwrap());
        let all = Vec::from_iter(queue.scan(from).map(Result::unwrap));
        for record in all.iter().flatten().take(count) {
            let number = prove(0, record.value().unwrap());
            assert!(self.accepted.contains(&number) && self.read.insert(number), "record {number}");
            self.position = record.offset() + 1;
        }
        site.store.group("g").commit_offsets([("q", 0, self.position)]).unwrap();
    }

    /// Uses one open store. Returns the disk after its end.
    fn run(&mut self, site: &Site, limit: u64, random: &mut Random) -> logstead::testing::SimDisk {
        let config = ProducerConfig::default()
            .batch_size([0, 3_000, 1 << 20][random.below(3) as usize])
            .compression([Compression::None, Compression::Lz4][random.below(2) as usize]);
        let patient = &site.store.producer_with(config.clone()).unwrap();
        let config = config.max_block(Duration::ZERO);
        let producer = site.store.producer_with(config.clone()).unwrap();
        let (queue, mut writer) = (site.partition("q"), site.partition("q").writer(config).unwrap());
        let (mut tasks, mut unflushed, mut open) = (Vec::new(), Vec::new(), None);
        for _ in 0..random.below(300) {
            self.sent += 1;
            let most = [30, 3_000, 20_000][random.below(3) as usize];
            let (number, value) = (self.sent, value(0, self.sent, random.below(most) as usize));
            let record = Record::to("q").key("k").value(&value);
            match random.below(16) {
                0..=2 => unflushed.extend(self.accept(number, producer.send(record)).map(|_| number)),
                3..=4 => unflushed.extend(self.accept(number, writer.send(record)).map(|()| number)),
                5 => {
                    let receipt = self.accept(number, queue.append([record], None, Acks::All));
                    self.acknowledged.extend(receipt.map(|_| number));
                }
                6..=7 => {
                    let task =
                        async move { patient.send_async(Record::to("q").key("k").value(&value)).await };
                    tasks.push((number, Task::new(task)));
                }
                8..=9 => tasks.retain_mut(|(number, task)| match task.step() {
                    Some(result) => {
                        unflushed.extend(self.accept(*number, result).map(|_| *number));
                        false
                    }
                    None => !random.one_in(3),
                }),
                10..=11 => {
                    let (txn, mut numbers) =
                        open.take().unwrap_or_else(|| (producer.begin().unwrap(), Vec::new()));
                    numbers.extend(self.accept(number, txn.send(record)).map(|_| number));
                    match random.below(4) {
                        0 => self.accepted.retain(|number| !numbers.contains(number)),
                        1..=2 if numbers.len() < 3 => open = Some((txn, numbers)),
                        _ => txn.commit().map(|()| self.acknowledged.extend(numbers)).unwrap(),
                    }
                }
                12 => {
                    producer.flush().and(patient.flush()).and(writer.flush()).unwrap();
                    self.acknowledged.extend(unflushed.drain(..));
                }
                13 => self.read(site, random.below(12) as usize),
                _ => {
                    site.clock.advance(Duration::from_millis(random.below(500)));
                    site.store.maintain().unwrap();
                }
            }
            // Markers of transactions need no room.
            assert!(queue.try_size_bytes().unwrap() <= limit + 500, "{}", queue.try_size_bytes().unwrap());
        }
        open.iter().for_each(|(_, numbers)| self.accepted.retain(|number| !numbers.contains(number)));
        match random.below(3) {
            0 => site.disk.kill(),
            1 => site.disk.crash(random.next()),
            _ => {
                drop((tasks, open));
                producer.flush().and(patient.flush()).and(writer.flush()).unwrap();
                self.acknowledged.extend(unflushed);
                self.drain(site, limit);
                site.disk.kill()
            }
        }
    }

    fn drain(&mut self, site: &Site, limit: u64) {
        site.partition("q").wait_committed(site.end("q"), None).unwrap();
        self.read(site, usize::MAX);
        assert_eq!(self.acknowledged.difference(&self.read).next(), None, "it is lost");
        assert_eq!(site.store.group("g").unread_bytes("q").unwrap(), 0);
        // In the store, offsets and states of transactions need space too.
        let all = vec![0; limit as usize - if limit == LIMIT { 200 } else { 20_000 }];
        site.producer(0).begin().unwrap().send(Record::to("q").key("k").value(&all)).unwrap();
    }
}

#[test]
fn a_queue_stores_what_it_has_accepted_within_its_limit_on_every_route() {
    let mut refusals = 0;
    for case in 0..cases(fewer(16), 300) {
        let (mut random, mut model) = (Random(seed() * 1_000 + case), Model::default());
        let limit = if case % 2 == 0 { LIMIT } else { LIMIT - 10_000 };
        let set = |options: StoreOptions| {
            let options = options.keyring(Key::from_bytes([1; 32]));
            if limit < LIMIT { options.max_store_bytes(limit) } else { options }
        };
        let mut site = Site::with(set);
        if case % 3 == 2 {
            site.store.delete_topic("q").unwrap();
            site.store.create_topic("q", TopicConfig::queue_for("g", LIMIT).encrypted()).unwrap();
        }
        telling(
            || format!("case {case}"),
            || {
                for _ in 0..3 {
                    site.disk = model.run(&site, limit, &mut random);
                    site.store = set(manual(&site.clock)).disk(&site.disk).open("/s").unwrap();
                }
                model.drain(&site, limit);
            },
        );
        refusals += model.refusals;
    }
    assert!(refusals > 0, "no queue was ever full");
}
