//! Actors that only look: a read-only store, a monitor, and `verify`.

use std::collections::BTreeSet;
use std::sync::Arc;
use std::sync::atomic::Ordering::SeqCst;

use logstead::{ErrorKind, Result};

use super::{Actor, DEFAULT, consumer_config, groups};
use crate::threads::ledger::id_of;
use crate::threads::life::Life;
use crate::threads::plan::{INPUT, STORE};
use crate::threads::world::TICK;

pub(super) const FOLLOWER: Actor = Actor { name: "follower", percent: 20, work: follow, ..DEFAULT };
pub(super) const MONITOR: Actor = Actor { name: "monitor", work: monitor, ..DEFAULT };
pub(super) const VERIFIER: Actor = Actor { name: "verifier", percent: 20, work: verify, ..DEFAULT };

fn follow(life: &Arc<Life>) -> Result<()> {
    let store = life.options(&life.disk).open_read_only(STORE)?;
    let mut consumer = store.consumer_with(consumer_config(life))?;
    consumer.assign_all([INPUT])?;
    let mut seen = BTreeSet::new();
    while life.keeps_handles(30) {
        let Some(records) = life.attempt(consumer.poll(3 * TICK)) else { continue };
        for id in records.iter().map(id_of) {
            life.check_offered(FOLLOWER.name, id);
            life.require(seen.insert(id), "a read-only store returns a record once", id);
        }
    }
    Ok(())
}

/// Asks for figures. That must neither fail nor change the input.
fn monitor(life: &Arc<Life>) -> Result<()> {
    life.store.stats();
    life.store.transactions()?;
    life.store.explain_retention(INPUT)?;
    for name in groups(&life.plan) {
        life.store.group(name).lag_of([INPUT])?;
    }
    // The unread records of a group that is nearly up to date are in the segments that are being closed.
    let group = life.store.group(MONITOR.name);
    let mut ends = Vec::new();
    for (number, partition) in (0..).zip(life.store.topic(INPUT)?.iter_partitions()) {
        ends.push((INPUT, number, partition.try_high_watermark()?));
    }
    if let Err(error) = group.commit_offsets(ends) {
        // A recovery may have dropped records since their end was read.
        let is_beyond_end = matches!(error.kind(), ErrorKind::OffsetOutOfRange { .. });
        return if is_beyond_end && life.had_failed_sync.load(SeqCst) { Ok(()) } else { Err(error) };
    }
    while life.goes_on() && !life.one_in(30) {
        group.unread_bytes(INPUT)?;
        life.pause(1);
    }
    Ok(())
}

fn verify(life: &Arc<Life>) -> Result<()> {
    life.pause(30);
    let damaged = life.options(&life.disk).verify(STORE)?.damaged;
    life.require(damaged.is_empty() || life.had_outage.load(SeqCst), "the running store is intact", &damaged);
    Ok(())
}
