//! Runs Kafka's classes, and writes and reads the directories that they check.

pub(crate) mod oracle;
pub(crate) mod reading;
pub(crate) mod stories;

use crate::dump;
