//! Consumers, and the offsets of groups.

use std::collections::BTreeSet;
use std::time::Duration;

use logstead::groups::ResetTo;
use logstead::testing::SimDisk;
use logstead::{Durability, Result};

use super::Sweep;
use super::site::{NOW_MS, Site, small};

/// Returns a closed store with three records, of which the group `g` has read one.
fn with_group() -> SimDisk {
    let site = Site::with(small(), &["a", "b", "c"]);
    site.store().group("g").commit_offsets([("t", 0, 1)]).unwrap();
    site.closed()
}

#[test]
fn committing_the_first_offsets() {
    Sweep::on(Site::with(small(), &["a"]).closed())
        .with_optional(3)
        .run(|site| site.store().group("g").commit_offsets([("t", 0, 1)]));
}

#[test]
fn polling_and_committing() {
    Sweep::on(with_group()).with_optional(6).run(|site| {
        let mut consumer = site.store().group("g").consume(["t"])?;
        while !consumer.is_caught_up()? {
            consumer.poll(Duration::ZERO)?.iter().for_each(drop);
        }
        consumer.commit()?;
        consumer.close()
    });
}

#[test]
fn catching_up() {
    let prepare = |site: &mut Site| {
        site.open().unwrap();
        BTreeSet::new()
    };
    Sweep::on(with_group()).with_optional(6).run_after(prepare, |site, handled| {
        site.store().group("g").catch_up(["t"], |record| {
            handled.insert(record.offset());
            Ok(())
        })?;
        Ok(handled.clone())
    });
}

#[test]
fn resetting_a_group() {
    Sweep::on(with_group())
        .with_optional(2)
        .run(|site| site.store().group("g").plan_reset("t", ResetTo::Time(NOW_MS + 2))?.apply());
}

#[test]
fn deleting_a_group() {
    Sweep::on(with_group()).with_optional(2).run(|site| {
        if site.is_retry && site.store().group_names()?.is_empty() {
            return Ok(());
        }
        site.store().group("g").delete()
    });
}

#[test]
fn saving_positions() {
    const FILE: &str = "/positions";
    let prepare = |site: &mut Site| {
        site.open().unwrap();
        site.write(&["b"]);
    };
    let disk = Site::with(small().durability(Durability::PageCache), &["a"]).closed();
    Sweep::on(disk).run_after(prepare, |site, ()| -> Result<i64> {
        if site.is_retry && !site.has_stored("= b") {
            site.write(&["b"]);
        }
        let mut consumer = site.store().consumer()?;
        consumer.assign_all(["t"])?;
        consumer.seek_to_end()?;
        consumer.save_positions(FILE)?;
        consumer.seek_to_beginning()?;
        consumer.load_positions(FILE)?;
        consumer.position("t", 0)
    });
}
