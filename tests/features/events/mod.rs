//! Event stores and their views.

mod load;
mod store;
mod views;
