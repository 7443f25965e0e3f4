//! The error type of handlers.

use std::any::{Any, type_name};
use std::error::Error;
use std::fmt;
use std::io;
use std::time::Duration;

use super::space::lacks_space;
use crate::{ErrorKind, Group, RecordRef};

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
    /// Creates an error for a failure that every attempt would repeat. The record is [given up](crate::pool::OnError)
    /// without retries, and the circuit breaker does not count the failure.
    pub fn permanent<E: Into<Box<dyn Error + Send + Sync>>>(error: E) -> Self {
        HandlerError { permanent: true, ..HandlerError::from(error) }
    }

    /// Creates an error for a failure that will last for `wait`, such as an HTTP answer with `Retry-After`. A worker
    /// pool tries the record again after this time instead of its own pause. That uses up one of the record's retries,
    /// but the circuit breaker does not count the failure.
    ///
    /// The pause does not count the time in which the machine sleeps, so on a laptop or a phone it can last much
    /// longer. If that matters, set a timer for the record and return `Ok`.
    ///
    /// ```
    /// # use std::time::Duration;
    /// use logstead::pool::HandlerError;
    ///
    /// fn check(status: u16) -> Result<(), HandlerError> {
    ///     match status {
    ///         200..300 => Ok(()),
    ///         429 => Err(HandlerError::retry_after(Duration::from_secs(30), "too many requests")),
    ///         _ => Err(format!("status {status}").into()),
    ///     }
    /// }
    /// ```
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
        let error = panic_message(payload).unwrap_or("a panic without a message").into();
        HandlerError { error, kind: PANIC, permanent: false, wait: None }
    }

    pub(crate) fn is_panic(&self) -> bool {
        self.kind == PANIC
    }

    /// Returns the error that this one was made from, if it has this type.
    pub(crate) fn cause<E: Error + 'static>(&self) -> Option<&E> {
        self.error.downcast_ref()
    }

    /// Returns `true` if this error or one of its causes says that a disk, a store or a queue is full.
    pub(crate) fn lacks_space(&self) -> bool {
        self.chain().any(|error| {
            error.downcast_ref().is_some_and(lacks_space)
                || error.downcast_ref::<io::Error>().is_some_and(|error| {
                    matches!(error.kind(), io::ErrorKind::StorageFull | io::ErrorKind::QuotaExceeded)
                })
        })
    }

    /// Makes the error permanent if it or one of its causes is [`ErrorKind::RecordTooLarge`], and it names no pause.
    pub(crate) fn permanent_if_too_large(mut self) -> Self {
        let is_too_large = |error: &crate::Error| matches!(error.kind(), ErrorKind::RecordTooLarge { .. });
        self.permanent |=
            self.wait.is_none() && self.chain().any(|error| error.downcast_ref().is_some_and(is_too_large));
        self
    }

    /// This error and its first causes. `source` skips the error that an `io::Error` wraps, which is included here.
    fn chain(&self) -> impl Iterator<Item = &(dyn Error + 'static)> {
        fn cause<'e>(&error: &&'e (dyn Error + 'static)) -> Option<&'e (dyn Error + 'static)> {
            match error.downcast_ref::<io::Error>().and_then(io::Error::get_ref) {
                Some(wrapped) => Some(wrapped),
                None => error.source(),
            }
        }
        std::iter::successors(Some(self.inner()), cause).take(1 + CAUSES_MAX)
    }

    /// The name of the type that this error was made from.
    pub(crate) fn kind(&self) -> &'static str {
        self.kind
    }

    /// Describes the error without quoting a record.
    pub(crate) fn without_data(&self) -> String {
        let of_type = || format!("an error of the type {}, whose text only the program shows", self.kind);
        self.cause().map_or_else(of_type, crate::Error::without_data)
    }

    /// The first errors that caused this one, the most direct cause first.
    pub(crate) fn causes(&self) -> impl Iterator<Item = &(dyn Error + 'static)> {
        std::iter::successors(self.error.source(), |&error| error.source()).take(CAUSES_MAX)
    }

    pub(crate) fn inner(&self) -> &(dyn Error + 'static) {
        &*self.error
    }
}

const PANIC: &str = "panic";

/// A chain of causes can be endless.
const CAUSES_MAX: usize = 16;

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

/// Returns the error for a record at which the handler of a group has failed.
pub(crate) fn handler_failed(group: &Group, record: RecordRef<'_>, attempts: u32, why: String) -> ErrorKind {
    let group = group.id().to_owned();
    let topic = record.topic().to_owned();
    ErrorKind::HandlerFailed {
        group,
        topic,
        partition: record.partition(),
        offset: record.offset(),
        attempts,
        why,
    }
}

pub(crate) fn panic_message(payload: &(dyn Any + Send)) -> Option<&str> {
    payload.downcast_ref::<&str>().copied().or_else(|| payload.downcast_ref::<String>().map(String::as_str))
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
