//! The table of the recipe has the rows of a `BTreeMap`, through restarts and power cuts, in a store that is often full.

#![allow(dead_code, reason = "the program comes with its `main`, which `tests/features` runs")]

include_guide::recipe!(sorted_table);

use std::time::Duration;

use logstead::ErrorKind;
use logstead::clock::ManualClock;
use logstead::testing::SimDisk;

use crate::common::{self, Random, manual};

const STORE_BYTES: u64 = 1 << 20;
const VALUE_BYTES_MAX: u64 = 40_000;

fn open(disk: &SimDisk, clock: &ManualClock) -> (Store, Table) {
    let store = manual(clock).disk(disk).max_store_bytes(STORE_BYTES).open("/data").unwrap();
    let table = Table::open(&store, "table").unwrap();
    (store, table)
}

fn check_random_steps(seed: u64) {
    let mut random = Random(seed);
    let mut disk = SimDisk::new(seed);
    let clock = ManualClock::new(1_800_000_000_000);
    let (mut store, mut table) = open(&disk, &clock);
    let mut model = BTreeMap::<String, Vec<u8>>::new();
    let mut refusals = 0;
    for step in 0..500 {
        let prefix = format!("{}/", random.below(4));
        let key = format!("{prefix}{}", random.below(60));
        match random.below(50) {
            0 => {
                store.close().unwrap();
                (store, table) = open(&disk, &clock);
            }
            1 => {
                disk = disk.crash(random.next());
                (store, table) = open(&disk, &clock);
            }
            2 => {
                clock.advance(Duration::from_secs(random.below(200_000)));
                store.maintain().unwrap();
            }
            3..12 => {
                let last = table.keys(&prefix).next_back().unwrap_or(key.clone());
                table.delete(&last).unwrap();
                model.remove(&last);
            }
            _ => {
                let value = vec![step as u8; random.below(VALUE_BYTES_MAX) as usize];
                match table.put(&key, &value) {
                    Ok(()) => drop(model.insert(key.clone(), value)),
                    Err(error) if matches!(error.kind(), ErrorKind::StoreFull { .. }) => refusals += 1,
                    Err(error) => panic!("step {step}: {error}"),
                }
            }
        }
        assert!(table.get(&key).unwrap().as_ref() == model.get(&key), "{key} in step {step}");
        let expected = model.keys().filter(|key| key.starts_with(&prefix)).cloned();
        assert!(table.keys(&prefix).eq(expected), "{prefix} in step {step}");
        assert_eq!(table.count(), model.len());
    }
    assert!(refusals > 0, "the store was never full");
    for (key, value) in &model {
        assert!(table.get(key).unwrap().as_ref() == Some(value), "{key}");
        table.delete(key).unwrap();
    }
    table.put("again", &[1; VALUE_BYTES_MAX as usize]).unwrap();
}

#[test]
fn the_table_has_the_rows_of_a_map_and_takes_deletions_when_its_store_is_full() {
    let first = common::seed();
    common::in_parallel(common::fewer(common::cases(8_usize, 200)), |number| {
        let seed = first + number as u64;
        common::telling(|| format!("replay with LOGSTEAD_SEED={seed}"), || check_random_steps(seed));
    });
}
