//! Event stores and their views.

mod awaited;
mod commands;
mod load;
mod ordered;
mod panics;
mod reading;
mod resume;
mod room;
mod store;
#[path = "../../common/tasks.rs"]
mod tasks;
mod types;
mod views;
