//! How a step ends.

use std::fmt::Debug;

use logstead::{Error, ErrorKind};

pub(crate) type Outcome<T = ()> = Result<T, Stop>;

/// Why a step has not reached its end.
#[derive(Debug)]
pub(crate) enum Stop {
    /// The world lacks what the step needs, such as an open transaction.
    Impossible,
    /// The call has returned the error that the manual names for this state.
    Refused,
    /// The simulated process has crashed during the call, so its outcome is in doubt.
    Crashed,
    /// The call has returned an error that the step does not expect.
    Failed(Error),
    /// The answer breaks a rule. Failures are counted by their rule.
    Wrong { rule: &'static str, detail: String },
}

impl From<Error> for Stop {
    fn from(error: Error) -> Stop {
        Stop::Failed(error)
    }
}

pub(crate) fn require(holds: bool, rule: &'static str, detail: impl Debug) -> Outcome {
    if holds { Ok(()) } else { Err(Stop::Wrong { rule, detail: format!("{detail:?}") }) }
}

pub(crate) fn require_equal<T: PartialEq + Debug>(found: T, expected: T, rule: &'static str) -> Outcome {
    require(found == expected, rule, format_args!("{found:?} instead of {expected:?}"))
}

/// Returns the name of the error's variant, such as `TopicDeleted`.
pub(crate) fn name_of(kind: &ErrorKind) -> String {
    format!("{kind:?}").chars().take_while(char::is_ascii_alphanumeric).collect()
}

/// Ends the step with [`Stop::Refused`] if `result` is an error with one of these names.
pub(crate) fn may_refuse<T>(result: logstead::Result<T>, errors: &[&str]) -> Outcome<T> {
    match result {
        Err(error) if errors.contains(&name_of(error.kind()).as_str()) => Err(Stop::Refused),
        result => Ok(result?),
    }
}

/// Requires one of these errors if `is_due`, and a success otherwise.
pub(crate) fn refused_if<T>(is_due: bool, result: logstead::Result<T>, errors: &[&str]) -> Outcome<T> {
    if !is_due {
        return Ok(result?);
    }
    may_refuse(result, errors)?;
    Err(Stop::Wrong { rule: "a call returns the error of its state", detail: format!("no {errors:?}") })
}
