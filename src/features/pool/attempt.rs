//! The number of the current attempt, which a handler can query.

use std::cell::Cell;

thread_local! {
    static ATTEMPT: Cell<Option<u32>> = const { Cell::new(None) };
}

/// In the handler of a worker pool, returns how often the handler was called for its record, including this call. For a
/// batch it is the largest number of its records. Returns `None` on other threads.
///
/// A new pool begins at 1 again, plus the crashes that it has counted for the record.
///
/// ```
/// use std::time::Duration;
/// use logstead::pool::current_attempt;
/// use logstead::pool::HandlerError;
/// use logstead::RecordRef;
///
/// fn handle(_: RecordRef<'_>) -> Result<(), HandlerError> {
///     let minutes = u64::from(current_attempt().unwrap_or(1));
///     Err(HandlerError::retry_after(Duration::from_secs(60 * minutes), "the mailbox is full"))
/// }
/// ```
pub fn current_attempt() -> Option<u32> {
    ATTEMPT.get()
}

pub(super) fn set(attempt: u32) {
    ATTEMPT.set(Some(attempt));
}
