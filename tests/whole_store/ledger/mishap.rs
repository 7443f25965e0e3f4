//! Outages and crashes inside one call that works on another disk than the writer's: an archive, a restore or a repair.

use logstead::testing::{FaultKind, FaultOp, SimDisk};

use super::steps::any_crash;
use super::trap::Trap;
use super::world::{World, add};
use crate::plan::Dice;

const READS: [FaultOp; 5] = [FaultOp::Read, FaultOp::Read, FaultOp::Open, FaultOp::List, FaultOp::Metadata];
const CHANGES: [FaultOp; 10] = [
    FaultOp::Write,
    FaultOp::Write,
    FaultOp::SyncData,
    FaultOp::SyncData,
    FaultOp::SyncDir,
    FaultOp::Rename,
    FaultOp::Create,
    FaultOp::Remove,
    FaultOp::SetLen,
    FaultOp::Any,
];

pub(super) fn any_read(dice: &mut Dice) -> FaultOp {
    dice.pick(&READS)
}

pub(super) fn any_operation(dice: &mut Dice) -> FaultOp {
    if dice.one_in(3) { any_read(dice) } else { dice.pick(&CHANGES) }
}

#[derive(Clone, Copy, Debug)]
enum Outage {
    Operations(u64),
    UntilHealed,
}

/// Which mishaps the manual allows for a call.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) enum Mishaps {
    Any,
    /// A repair that accepts losses takes a failed read for a bad block.
    NoFailedReads,
}

/// A call that has met a mishap.
pub(super) struct Disturbed<T> {
    /// `None` if the process has died in the call.
    pub(super) answer: Option<T>,
    /// The disk afterwards, which works again.
    pub(super) disk: SimDisk,
}

impl World {
    /// Lets operations of one kind fail on `disk`, beginning with one of the next `within`.
    pub(super) fn fail_on(&mut self, disk: &SimDisk, dice: &mut Dice, op: FaultOp, within: usize) {
        const SHORT_WRITE_BYTES: usize = 30;
        let kind = match op {
            FaultOp::Write | FaultOp::SetLen | FaultOp::Rename => {
                dice.pick(&[FaultKind::NoSpace, FaultKind::Io])
            }
            FaultOp::Create => dice.pick(&[FaultKind::NoSpace, FaultKind::TooManyFiles]),
            FaultOp::Open => dice.pick(&[FaultKind::TooManyFiles, FaultKind::Io]),
            _ => FaultKind::Io,
        };
        let first = 1 + dice.below(within) as u64;
        let outage = if dice.one_in(6) {
            Outage::UntilHealed
        } else {
            Outage::Operations(dice.pick(&[1, 1, 1, 2, 3, 10]))
        };
        add!(self, "{op:?} {first} fails with {kind:?}, {outage:?}");
        let is_sticky = matches!(outage, Outage::UntilHealed);
        match outage {
            Outage::Operations(1) if op == FaultOp::Write && dice.one_in(2) => {
                add!(self, "short");
                disk.fail_write_short(first, kind, SHORT_WRITE_BYTES);
            }
            Outage::Operations(count) => {
                for nth in first..first + count {
                    disk.fail_nth(op, nth, kind, is_sticky);
                }
            }
            Outage::UntilHealed => disk.fail_nth(op, first, kind, is_sticky),
        }
    }

    /// Makes a call during which `disk` has an outage, or its process or machine dies.
    pub(super) fn disturb<T>(
        &mut self,
        dice: &mut Dice,
        disk: &SimDisk,
        mishaps: Mishaps,
        call: impl FnOnce() -> T,
    ) -> Disturbed<T> {
        let within = dice.pick(&[3, 10, 40, 150]);
        let op = any_operation(dice);
        let can_fail = mishaps == Mishaps::Any || !matches!(op, FaultOp::Read | FaultOp::Any);
        let mut trap = Trap::default();
        if can_fail && !dice.one_in(3) {
            self.fail_on(disk, dice, op, within);
        } else {
            let crash = any_crash(dice);
            let changes = dice.below(within);
            add!(self, "{crash:?} after {changes} changes");
            trap = Trap::set(disk, crash, changes);
        }
        let answer = call();
        disk.clear_faults();
        match trap.remains() {
            Some((_, remains)) => Disturbed { answer: None, disk: remains },
            None => Disturbed { answer: Some(answer), disk: disk.clone() },
        }
    }
}
