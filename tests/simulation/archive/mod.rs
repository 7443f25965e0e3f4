//! Archives on the simulated disk: rounds, their history, restores and repairs.

mod archiver;
mod history;
mod repair;
mod restore;
pub(crate) mod support;
mod traps;
