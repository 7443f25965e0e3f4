//! The error type of handlers.

use std::any::{Any, type_name};
use std::error::Error;
use std::fmt;
use std::time::Duration;

/// The error of a handler that could not process a record.
///
/// Any error converts into this type with `?`, and text converts with `.into()`. The pool treats such a
/// failure as temporary and retries the record. Use [`HandlerError::permanent`] for a failure that no retry
/// can mend, such as a record that cannot be parsed.
///
/// This type does not implement [`Error`], so that every error type can convert into it.
///
/// ```
/// use logstead::pool::HandlerError;
///
/// fn handle(value: &[u8]) -> Result<u32, HandlerError> {
///     let text = std::str::from_utf8(value).map_err(HandlerError::permanent)?;
///     Ok(text.parse()?)
/// }
/// assert!(handle(b"\xff").unwrap_err().is_permanent());
/// assert!(!handle(b"twelve").unwrap_err().is_permanent());
/// ```
pub struct HandlerError {
    error: Box<dyn Error + Send + Sync>,
    kind: &'static str,
    permanent: bool,
    wait: Option<Duration>,
}

impl HandlerError {
    /// Creates an error for a failure that every attempt would repeat. The record is given up without
    /// retries, and the circuit breaker does not count the failure.
    pub fn permanent<E: Into<Box<dyn Error + Send + Sync>>>(error: E) -> Self {
        HandlerError { permanent: true, ..HandlerError::from(error) }
    }

    /// Creates an error for a failure that will last for `wait`, such as an HTTP answer with `Retry-After`. A worker
    /// pool tries the record again after this time instead of its own pause. That uses up one of the record's retries,
    /// but the circuit breaker does not count the failure.
    pub fn retry_after<E: Into<Box<dyn Error + Send + Sync>>>(wait: Duration, error: E) -> Self {
        HandlerError { wait: Some(wait), ..HandlerError::from(error) }
    }

    /// Returns the time that was passed to [`HandlerError::retry_after`].
    pub fn retry_wait(&self) -> Option<Duration> {
        self.wait
    }

    /// Creates the error for a record that is given up because it has crashed the process this often.
    pub(crate) fn crashed(crashes: u32) -> Self {
        let error = format!("the process ended {crashes} times while the handler had this record").into();
        HandlerError { error, kind: "crash", permanent: true, wait: None }
    }

    /// Returns `true` if retries are pointless.
    pub fn is_permanent(&self) -> bool {
        self.permanent
    }

    /// Creates the error for a panic with this payload.
    pub(crate) fn panicked(payload: &(dyn Any + Send)) -> Self {
        let text = payload.downcast_ref::<&str>().copied();
        let text = text.or_else(|| payload.downcast_ref::<String>().map(String::as_str));
        let error = text.unwrap_or("a panic without a message").into();
        HandlerError { error, kind: PANIC, permanent: false, wait: None }
    }

    pub(crate) fn is_panic(&self) -> bool {
        self.kind == PANIC
    }

    /// Returns the error that this one was made from, if it has this type.
    pub(crate) fn cause<E: Error + 'static>(&self) -> Option<&E> {
        self.error.downcast_ref()
    }

    /// The name of the type that this error was made from.
    pub(crate) fn kind(&self) -> &'static str {
        self.kind
    }

    /// The errors that caused this one, the most direct cause first.
    pub(crate) fn causes(&self) -> impl Iterator<Item = &(dyn Error + 'static)> {
        std::iter::successors(self.error.source(), |&error| error.source())
    }

    pub(crate) fn inner(&self) -> &(dyn Error + 'static) {
        &*self.error
    }
}

const PANIC: &str = "panic";

impl<E: Into<Box<dyn Error + Send + Sync>>> From<E> for HandlerError {
    fn from(error: E) -> Self {
        HandlerError { error: error.into(), kind: type_name::<E>(), permanent: false, wait: None }
    }
}

impl fmt::Display for HandlerError {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        fmt::Display::fmt(&self.error, f)
    }
}

impl fmt::Debug for HandlerError {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("HandlerError")
            .field("error", &self.error)
            .field("kind", &self.kind)
            .field("permanent", &self.permanent)
            .field("wait", &self.wait)
            .finish()
    }
}
