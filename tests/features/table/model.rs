//! A table has the rows of a `BTreeMap`, beside crashes, compactions, transactions, added partitions and a full store.
//! So has its table in a read-only store, and a copy that is made from its changes.

use std::collections::BTreeMap;
use std::time::Duration;

use logstead::clock::ManualClock;
use logstead::codec::{Codec, Ordered, Plain};
use logstead::testing::SimDisk;
use logstead::typed::Table;
use logstead::{Record, Result, Store, TopicConfig, Transaction};

use crate::common::{self, Random, manual};

const STEPS: u64 = 300;
const STORE_BYTES: u64 = 1 << 20;

type Key = (u8, i16);
type Changes = BTreeMap<Key, Option<Vec<u8>>>;
type Rows = BTreeMap<Key, Vec<u8>>;

/// One run of the program, and a reader in another process.
struct Life {
    store: Store,
    table: Table<Key, Vec<u8>>,
    follower: Table<Key, Vec<u8>>,
    /// With the changes that a commit makes. A later write of a key outside of the transaction replaces its change.
    open: Option<(Transaction, Changes)>,
}

struct World {
    random: Random,
    disk: SimDisk,
    clock: ManualClock,
    /// With a limit the store is often full. It has no transactions then, which would hold up the compactions.
    has_limit: bool,
    life: Life,
    rows: Rows,
    refusals: u64,
}

impl Life {
    fn begin(disk: &SimDisk, clock: &ManualClock, has_limit: bool) -> Result<Life> {
        let options = manual(clock).disk(disk);
        let config = TopicConfig::default().delete_retention(Duration::from_secs(60));
        let (store, config) = match has_limit {
            true => (options.clone().max_store_bytes(STORE_BYTES).open("/s")?, config),
            false => (options.clone().open("/s")?, config.segment_bytes(2_000)),
        };
        let table = Table::open(&store, "t", Plain, config)?;
        let follower = Table::open(&options.open_read_only("/s")?, "t", Plain, TopicConfig::default())?;
        Ok(Life { store, table, follower, open: None })
    }
}

impl World {
    fn key(&mut self) -> Key {
        (self.random.below(4) as u8, self.random.below(if self.has_limit { 60 } else { 8 }) as i16 - 4)
    }

    fn value(&mut self) -> Vec<u8> {
        vec![self.random.next() as u8; self.random.below(if self.has_limit { 60_000 } else { 200 }) as usize]
    }

    fn restart(&mut self, disk: SimDisk) -> Result<()> {
        self.disk = disk;
        self.life = Life::begin(&self.disk, &self.clock, self.has_limit)?;
        Ok(())
    }

    fn write(&mut self, key: Key, value: Option<Vec<u8>>) -> Result<()> {
        match value
            .as_ref()
            .map_or_else(|| self.life.table.delete(&key), |value| self.life.table.put(&key, value))
        {
            Err(error) if error.is_full() && value.is_some() && self.has_limit => self.refusals += 1,
            written => {
                written?;
                self.life.open.as_mut().map(|(_, changes)| changes.remove(&key));
                apply(&mut self.rows, key, value);
            }
        }
        Ok(())
    }

    fn write_in_transaction(&mut self, key: Key, value: Option<Vec<u8>>) -> Result<()> {
        let Life { store, table, open, .. } = &mut self.life;
        let (transaction, changes) = match open {
            Some(open) => open,
            None => open.insert((store.producer()?.begin()?, BTreeMap::new())),
        };
        match &value {
            Some(value) => table.put_in(transaction, &key, value)?,
            None => table.delete_in(transaction, &key)?,
        }
        // The order of the records in the log decides, so the record must not wait in its producer. Waiting for a later
        // record of its partition writes it too.
        let (topic, bytes_of) = (store.topic("t")?, |key: Key| Ordered.to_vec(&key).unwrap());
        let is_beside =
            |other: &Vec<u8>| topic.partition_for_key(other) == topic.partition_for_key(&bytes_of(key));
        let unused_key = (0..).map(|number| bytes_of((9, number))).find(is_beside).unwrap();
        transaction.send(Record::to(&topic).key(&unused_key))?.wait()?;
        changes.insert(key, value);
        Ok(())
    }

    fn end_transaction(&mut self) -> Result<()> {
        let Some((transaction, changes)) = self.life.open.take() else { return Ok(()) };
        if self.random.one_in(3) {
            return transaction.abort();
        }
        changes.into_iter().for_each(|(key, value)| apply(&mut self.rows, key, value));
        transaction.commit()
    }

    /// Cuts the power at some operation of a put. The row has its old value or the new one afterwards.
    fn crash_in_put(&mut self, key: Key, value: Vec<u8>) -> Result<()> {
        self.disk.record_states(true);
        let _ = self.life.table.put(&key, &value);
        let points = self.disk.crash_points();
        let point = &points[self.random.below(points.len() as u64) as usize];
        let disk = point.states(4, self.random.next()).last().unwrap();
        self.restart(disk)?;
        if self.life.table.get(&key)?.as_ref() == Some(&value) {
            self.rows.insert(key, value);
        }
        Ok(())
    }

    fn step(&mut self) -> Result<()> {
        let (key, value) = (self.key(), self.value());
        match self.random.below(100) {
            0 => {
                self.life.store.clone().close()?;
                self.restart(self.disk.clone())?;
            }
            1 => {
                let disk = self.disk.crash(self.random.next());
                self.restart(disk)?;
            }
            2 => self.restart(self.disk.kill())?,
            3 => self.crash_in_put(key, value)?,
            4..9 => {
                self.end_transaction()?;
                self.clock.advance(Duration::from_secs(self.random.below(200_000)));
                self.life.store.maintain()?;
            }
            9..15 if !self.has_limit => drop(self.life.store.compact_now("t")?),
            15 if !self.has_limit && self.random.one_in(2) => {
                let partitions = self.life.store.topic("t")?.partitions() + 1;
                self.life.store.update_topic("t", TopicConfig::default().partitions(partitions))?;
            }
            16..24 => self.end_transaction()?,
            24..44 if !self.has_limit => {
                let value = Some(value).filter(|_| !self.random.one_in(3));
                self.write_in_transaction(key, value)?;
            }
            44..60 => self.write(key, None)?,
            _ => self.write(key, Some(value))?,
        }
        // A table that is seldom iterated falls behind the compactions.
        for (table, rarity) in [(self.life.table.clone(), 3), (self.life.follower.clone(), 12)] {
            assert!(table.get(&key)?.as_ref() == self.rows.get(&key), "the value of {key:?}");
            if self.random.one_in(rarity) {
                self.check_order(&table)?;
            }
        }
        Ok(())
    }

    fn check_order(&mut self, table: &Table<Key, Vec<u8>>) -> Result<()> {
        let (from, to) = (self.key(), self.key());
        let expect = |found: Result<Vec<_>>, is_wanted: &dyn Fn(&Key) -> bool| -> Result<()> {
            let (found, mut expected) = (found?, Vec::from_iter(self.rows.clone()));
            expected.retain(|(key, _)| is_wanted(key));
            let keys = |rows: &[(Key, _)]| Vec::from_iter(rows.iter().map(|(key, _)| *key));
            assert_eq!(keys(&found), keys(&expected));
            assert!(found == expected, "the values differ");
            Ok(())
        };
        let backwards = table.prefix((from.0,)).rev().collect::<Result<Vec<_>>>();
        expect(backwards.map(|rows| rows.into_iter().rev().collect()), &|key| key.0 == from.0)?;
        expect(table.range(from..to).collect(), &|key| (from..to).contains(key))?;
        expect(table.range(..).collect(), &|_| true)
    }

    fn check_changes(&mut self) -> Result<()> {
        self.end_transaction()?;
        let (changes, mut copy) = (self.life.table.changes(), Rows::new());
        self.life.store.group("copy").catch_up([changes.name()], |record| {
            let change = changes.decode(record)?;
            apply(&mut copy, change.key, change.value);
            Ok(())
        })?;
        assert!(copy == self.rows, "the copy differs");
        Ok(())
    }
}

fn apply(rows: &mut Rows, key: Key, value: Option<Vec<u8>>) {
    match value {
        Some(value) => rows.insert(key, value),
        None => rows.remove(&key),
    };
}

fn run(seed: u64) -> Result<()> {
    let (disk, clock, has_limit) = (SimDisk::new(seed), super::clock(), seed.is_multiple_of(4));
    let life = Life::begin(&disk, &clock, has_limit)?;
    let mut world =
        World { random: Random(seed), disk, clock, has_limit, life, rows: Rows::new(), refusals: 0 };
    for step in 0..STEPS {
        common::telling(|| format!("in step {step}"), || world.step().unwrap());
    }
    world.check_changes()?;
    if has_limit {
        assert!(world.refusals > 0, "the store was never full");
        world.rows.keys().try_for_each(|key| world.life.table.delete(key))?;
        world.life.table.put(&(0, 0), &vec![1; 40_000])?;
    }
    Ok(())
}

#[test]
fn a_table_has_the_rows_of_a_map() {
    let first = common::seed();
    common::in_parallel(common::cases(8_usize, 400), |number| {
        let seed = first + number as u64;
        common::telling(|| format!("replay with LOGSTEAD_SEED={seed}"), || run(seed).unwrap());
    });
}

/// In these runs, the snapshot at the base of a segment lists a transaction as open, and a compaction removes that
/// transaction with its marker. A change of the steps needs other seeds.
#[test]
fn a_transaction_that_a_compaction_has_removed_is_not_in_doubt_after_a_crash() -> Result<()> {
    [11, 33].into_iter().try_for_each(run)
}
