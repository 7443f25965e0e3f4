//! Event stores and their views.

mod awaited;
mod cached;
mod changes;
mod commands;
mod costs;
mod deciding;
mod erasing;
mod erasing_beside;
mod following;
mod index_model;
mod indexes;
mod load;
mod loadable;
mod model;
mod ordered;
mod panics;
mod parsing;
mod process;
mod reading;
mod refusals;
mod resume;
mod room;
mod store;
mod types;
mod upgrades;
mod views;
