//! Bad input, panics and failures without a caller, and the advice that errors give.

mod advice;
mod advice_of_features;
mod bad_input;
mod changed_batches;
mod decisions;
mod failures;
mod panics;
mod warnings;
