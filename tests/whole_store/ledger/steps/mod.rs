//! The steps. Each makes a few calls, and notes in the ledger what their answers promise.

mod archives;
mod cleaning;
mod clock;
mod copies;
mod corruption;
mod crashes;
mod ending;
mod events;
mod faults;
mod groups;
mod reading;
mod repairs;
mod timers;
mod topics;
mod transactions;
mod writing;

pub(super) use crashes::any_crash;
pub(super) use events::KeptEvents;
pub(super) use groups::Member;
pub(super) use reading::KeptReader;
pub(super) use transactions::KeptTransaction;
pub(super) use writing::{KeptProducer, KeptWriter, Pending};

use crate::steps::step;

pub(super) type Step = crate::steps::Step<super::World>;

pub(super) const FIRST: &Step = &topics::CREATE;

/// No run leaves these out, because without records the other steps would check nothing.
pub(super) const ALWAYS: [&Step; 2] = [&topics::CREATE, &writing::SEND];

pub(super) const LAST: &Step = &ending::FINISH;

pub(super) const SUBJECTS: [&[Step]; 15] = [
    archives::STEPS,
    cleaning::STEPS,
    clock::STEPS,
    copies::STEPS,
    corruption::STEPS,
    crashes::STEPS,
    events::STEPS,
    faults::STEPS,
    groups::STEPS,
    reading::STEPS,
    repairs::STEPS,
    timers::STEPS,
    topics::STEPS,
    transactions::STEPS,
    writing::STEPS,
];

pub(super) fn all() -> impl Iterator<Item = &'static Step> {
    SUBJECTS.into_iter().flatten()
}

/// The other steps leave a store closed, so that they can strike its open, or read what a crash has left.
pub(super) fn needs_store(step: &Step) -> bool {
    [&crashes::SOON, &faults::FAIL, &reading::FOLLOW, LAST].iter().all(|other| other.name != step.name)
}
