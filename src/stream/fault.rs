//! Why a record could not be processed.

use std::any::{Any, type_name};
use std::fmt::Display;

use crate::{Error, ErrorKind, HandlerError};

/// The result of a step for one record.
pub(super) type StepResult<T = ()> = Result<T, Box<Fault>>;

/// Why a key or a value cannot be written.
#[derive(Debug, thiserror::Error)]
#[error("{0}")]
pub struct Refusal(Box<str>);

impl Refusal {
    #[cold]
    pub(super) fn of<T>(why: &dyn Display) -> Refusal {
        Refusal(format!("a value of the type {} cannot be stored: {why}", type_name::<T>()).into())
    }
}

#[derive(Debug)]
pub(super) enum Fault {
    /// The record cannot be decoded, a value cannot be stored, or a function of the user panicked. The error policy
    /// decides.
    Record(String),
    /// A topic does not take a result, for example because it is too large. The error policy decides.
    Refused(Error),
    /// The state cannot be read or written. The application stops.
    State { table: String, why: String },
    /// The store returned an error. The application stops.
    Store(Error),
}

impl Fault {
    #[cold]
    pub(super) fn record(what: &str, error: &HandlerError) -> Box<Self> {
        Box::new(Fault::Record(format!("{what}: {error}")))
    }

    #[cold]
    pub(super) fn panicked(payload: &(dyn Any + Send)) -> Box<Self> {
        let text = payload.downcast_ref::<&str>().copied();
        let text = text.or_else(|| payload.downcast_ref::<String>().map(String::as_str));
        Box::new(Fault::Record(format!("a function panicked: {}", text.unwrap_or("without a message"))))
    }
}

impl Fault {
    /// Whether this concerns one record only, so that the application can go on without it.
    pub(super) fn is_of_record(&self) -> bool {
        matches!(self, Fault::Record(_) | Fault::Refused(_))
    }

    /// The error for the user. `place` is the record that was being processed, if it is known.
    pub(super) fn into_error(self, app: &str, place: Option<String>) -> Error {
        let why = match self {
            Fault::Store(error) | Fault::Refused(error) => return error,
            Fault::Record(why) => why,
            Fault::State { table, why } => format!("the state {table:?} cannot be used: {why}"),
        };
        let place = place.unwrap_or_else(|| "a record".to_owned());
        ErrorKind::StreamFailed { app: app.to_owned(), place, why }.into()
    }
}

impl From<Error> for Box<Fault> {
    #[cold]
    fn from(error: Error) -> Self {
        Box::new(Fault::Store(error))
    }
}

impl From<Refusal> for Box<Fault> {
    #[cold]
    fn from(refusal: Refusal) -> Self {
        Box::new(Fault::Record(refusal.0.into()))
    }
}

/// Turns the error of a conversion between a value and its bytes into a fault.
pub(super) fn stored<T>(result: Result<T, HandlerError>) -> StepResult<T> {
    result.map_err(|error| Fault::record("a key or value cannot be converted", &error))
}
