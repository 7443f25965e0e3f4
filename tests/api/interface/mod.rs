//! The form of the public API: a first program, names and conversions.

mod first_program;
mod idioms;
mod names;
mod setters;
