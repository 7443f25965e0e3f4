//! Makes the disk fail for a moment, and then recovers the partitions while the other actors keep their handles.

use std::sync::Arc;
use std::sync::atomic::Ordering::SeqCst;

use logstead::testing::{FaultKind, FaultOp};
use logstead::{Durability, Result};

use super::observers::FOLLOWER;
use super::{Actor, DEFAULT};
use crate::threads::life::Life;

pub(super) const OUTAGES: Actor = Actor { name: "outages", percent: 65, work, ..DEFAULT };

const MOST_FREE_BYTES: u64 = 3_000;

const FAULTS: [(FaultOp, FaultKind); 9] = [
    (FaultOp::Write, FaultKind::Io),
    (FaultOp::Write, FaultKind::NoSpace),
    (FaultOp::Create, FaultKind::Io),
    (FaultOp::Create, FaultKind::NoSpace),
    (FaultOp::SyncDir, FaultKind::Io),
    (FaultOp::Rename, FaultKind::Io),
    (FaultOp::Remove, FaultKind::Io),
    (FaultOp::Read, FaultKind::Io),
    (FaultOp::Open, FaultKind::TooManyFiles),
];

fn work(life: &Arc<Life>) -> Result<()> {
    while life.keeps_handles(12) {}
    if !life.goes_on() {
        return Ok(());
    }
    life.had_outage.store(true, SeqCst);
    let begin = life.pick(&[fill_disk, fail_operation, fail_operation, fail_sync, fail_sync]);
    begin(life);
    life.pause(20);
    life.disk.clear_faults();
    life.disk.set_capacity(None);
    life.recover();
    Ok(())
}

fn fill_disk(life: &Life) {
    life.tell("the disk is full");
    life.disk.set_capacity(Some(life.disk.used_bytes() + life.below(MOST_FREE_BYTES)));
}

fn fail_operation(life: &Life) {
    let (operation, kind) = life.pick(&FAULTS);
    inject(life, operation, kind);
}

fn fail_sync(life: &Life) {
    // A read-only store does not learn what a failed sync has lost, as `open_read_only` says.
    if life.plan.has(FOLLOWER.name) {
        return;
    }
    life.had_failed_sync.store(true, SeqCst);
    inject(life, FaultOp::SyncData, FaultKind::Io);
    // Topics in the page cache, such as that of a view, would hardly ever meet the fault.
    if !life.one_in(3) {
        let mut topics = life.store.topics();
        topics.retain(|topic| topic.config().get_durability() == Durability::PageCache);
        for topic in topics.iter().filter(|_| !life.one_in(3)) {
            life.disk.fail_nth(FaultOp::SyncData, 1, FaultKind::Io, false);
            life.attempt(topic.sync());
        }
    }
}

fn inject(life: &Life, operation: FaultOp, kind: FaultKind) {
    let is_sticky = life.one_in(3);
    let how_often = if is_sticky { "for a while" } else { "once" };
    life.tell(format!("{operation:?} fails {how_often} with {kind:?}"));
    life.disk.fail_nth(operation, 1 + life.below(4), kind, is_sticky);
}
