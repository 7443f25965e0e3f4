//! Archives on the simulated disk: rounds, their history, restores and repairs.

mod archiver;
mod bad_day;
mod forks;
mod history;
mod hostile;
mod interference;
mod losses;
mod model;
mod repair;
mod restore;
pub(crate) mod support;
mod traps;
mod unsound;
