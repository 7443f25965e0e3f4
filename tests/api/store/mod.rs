//! A store as a whole: its directory, its threads, its clock, its close, and stores of earlier versions.

mod bad_files;
mod idle_costs;
mod last_handle;
#[cfg(target_os = "linux")]
mod memory_maps;
mod own_clock;
mod ownership;
mod threads;
mod upgrade;
