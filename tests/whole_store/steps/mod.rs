//! The steps. Each makes a few calls, compares their answers with the reference, and then updates the reference.

mod audit;
mod cleaning;
mod consumers;
mod copies;
mod events;
mod groups;
mod interruptions;
mod reading;
mod searches;
mod timers;
mod topics;
mod transactions;
mod writing;

pub(crate) use consumers::KeptConsumer;
pub(crate) use events::KeptEvents;
pub(crate) use transactions::KeptTransaction;
pub(crate) use writing::KeptWriter;

use crate::outcome::Outcome;
use crate::plan::Dice;
use crate::world::World;

pub(crate) struct Step<W = World> {
    pub(crate) name: &'static str,
    /// How often it is drawn, relative to the others.
    pub(crate) weight: u64,
    /// The public calls whose answers it checks, separated by spaces.
    pub(crate) calls: &'static str,
    pub(crate) run: fn(&mut W, &mut Dice) -> Outcome,
}

/// Makes the [`Step`] of a function, with its weight and its calls.
macro_rules! step {
    ($run:ident, $weight:literal) => {
        step!($run, $weight, "")
    };
    ($run:ident, $weight:literal, $calls:literal) => {
        super::Step { name: stringify!($run), weight: $weight, calls: $calls, run: $run }
    };
}
pub(crate) use step;

/// Each run begins with this step, for some of its topics.
pub(crate) const FIRST: &Step = &topics::CREATE;

/// No run leaves these out, because without records the other steps would check nothing.
pub(crate) const ALWAYS: [&Step; 30] = [&writing::SEND; 30];

/// Each run ends with this step.
pub(crate) const LAST: &Step = &audit::FINAL;

pub(crate) fn all() -> impl Iterator<Item = &'static Step> {
    let tables = [
        audit::STEPS,
        cleaning::STEPS,
        consumers::STEPS,
        copies::STEPS,
        events::STEPS,
        groups::STEPS,
        interruptions::STEPS,
        reading::STEPS,
        searches::STEPS,
        timers::STEPS,
        topics::STEPS,
        transactions::STEPS,
        writing::STEPS,
    ];
    tables.into_iter().flatten()
}
