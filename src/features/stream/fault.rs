//! Why a record could not be processed.

use std::any::{Any, type_name};
use std::fmt::Display;

use super::ids::StateId;
use crate::features::codec::reason;
use crate::features::handlers::{HandlerError, panic_message};
use crate::{Error, ErrorKind};

/// The result of a step for one record.
pub(super) type StepResult<T = ()> = Result<T, Box<Fault>>;

/// Why a key or a value cannot be written.
#[derive(Debug, thiserror::Error)]
#[error("{}", .0.full)]
pub struct Refusal(Box<FaultText>);

impl Refusal {
    #[cold]
    pub(super) fn of<T>(why: &dyn Display) -> Refusal {
        let safe = format!("a value of the type {} cannot be stored", type_name::<T>());
        Refusal(Box::new(FaultText { full: format!("{safe}: {why}"), safe }))
    }
}

/// The text of a fault in two forms: `full`, and `safe` for encrypted data, without the parts that can quote a value.
#[derive(Debug)]
pub(super) struct FaultText {
    full: String,
    safe: String,
}

impl FaultText {
    /// Builds the text for an error of a codec, with `what` as its prefix.
    #[cold]
    pub(super) fn of(what: Option<&str>, error: &HandlerError) -> FaultText {
        let start = what.map_or_else(String::new, |what| format!("{what}: "));
        FaultText { full: format!("{start}{error}"), safe: start + &reason(error.inner(), true) }
    }

    pub(super) fn text(self, is_encrypted: bool) -> String {
        if is_encrypted { self.safe } else { self.full }
    }
}

impl From<String> for FaultText {
    fn from(text: String) -> FaultText {
        FaultText { full: text.clone(), safe: text }
    }
}

#[derive(Debug)]
pub(super) enum Fault {
    /// The record cannot be decoded, a value cannot be stored, or a function of the user panicked. The error policy
    /// decides.
    Record(FaultText),
    /// A topic rejects a result, for example because it is too large. The error policy decides.
    Refused(Error),
    /// The state cannot be read or written. The application stops.
    State { table: String, why: FaultText },
    /// The store returned an error. The application stops.
    Store(Error),
    /// An encryption key was deleted. The application starts again from its last commit.
    KeyDeleted,
    /// Two tasks have stored a row with the same key in this state. The application restarts with another plan.
    DuplicateRow(StateId),
}

impl Fault {
    #[cold]
    pub(super) fn record(what: &str, error: &HandlerError) -> Box<Self> {
        Box::new(Fault::Record(FaultText::of(Some(what), error)))
    }

    #[cold]
    pub(super) fn panicked(payload: &(dyn Any + Send)) -> Box<Self> {
        let text = panic_message(payload).unwrap_or("without a message");
        Box::new(Fault::Record(format!("a function panicked: {text}").into()))
    }
}

impl Fault {
    /// Whether the fault concerns one record only, so that the application can skip that record.
    pub(super) fn is_of_record(&self) -> bool {
        matches!(self, Fault::Record(_) | Fault::Refused(_))
    }

    /// Converts the fault into the error for the user. `place` names the record that was being processed, if it is
    /// known.
    pub(super) fn into_error(self, app: &str, place: Option<String>, is_encrypted: bool) -> Error {
        let why = match self {
            Fault::Store(error) | Fault::Refused(error) => return error,
            Fault::Record(why) => why.text(is_encrypted),
            Fault::State { table, why } => {
                format!("the state {table:?} cannot be used: {}", why.text(is_encrypted))
            }
            Fault::DuplicateRow(_) => "two tasks have the same row".to_owned(),
            Fault::KeyDeleted => "an encryption key was deleted".to_owned(),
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
        Box::new(Fault::Record(*refusal.0))
    }
}

/// Turns the error of a conversion between a value and its bytes into a fault.
pub(super) fn stored<T>(result: Result<T, HandlerError>) -> StepResult<T> {
    result.map_err(|error| Fault::record("a key or value cannot be converted", &error))
}
