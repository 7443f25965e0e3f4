//! A store as a whole: its directory, its threads, its clock, its close, and stores of earlier versions.

mod idle_costs;
mod last_handle;
mod own_clock;
mod ownership;
mod threads;
mod upgrade;
