//! The rule for topics to which the library sends a stored record later: that of a timer, or of a request.

use crate::{ErrorKind, Result, Topic};

/// Refuses the topic of an event store. A record that is not appended as an event would bypass its versions.
pub(crate) fn check_destination(topic: &Topic) -> Result<()> {
    if topic.settings().is_event_store() {
        let why = "it is an event store, which takes only new events with their versions; use another topic, and \
                   append the event from a worker pool";
        return Err(ErrorKind::InvalidTopic { topic: topic.name().to_owned(), why }.into());
    }
    Ok(())
}
