//! Event stores and their views.

mod load;
mod resume;
mod store;
mod views;
