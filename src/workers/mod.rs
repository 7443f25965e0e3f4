//! The parts that worker pools and stream applications have in common: their threads, the errors of the user's
//! functions, and dead letters.

mod dead_letter;
mod handler_error;
mod on_error;
mod thread_group;

pub(crate) use dead_letter::{DeadLetters, FailureReport};
pub use handler_error::HandlerError;
pub use on_error::OnError;
pub(crate) use thread_group::{StopSignal, Stoppable, ThreadGroup};
