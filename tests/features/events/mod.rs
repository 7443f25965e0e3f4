//! Event stores and their views.

mod load;
mod panics;
mod resume;
mod store;
mod views;
