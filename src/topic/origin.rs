//! Tells whether a record that was read ahead is still in its log.

use super::TopicInner;
use crate::base::error::Result;
use crate::base::sync::Arc;
use crate::base::types::Offset;
use crate::log::{LogVersion, Removal};

/// The topic from which records were read ahead, and the state of their partition before that.
#[derive(Clone, Debug)]
pub(crate) struct ReadOrigin {
    pub(crate) topic: Arc<TopicInner>,
    pub(crate) version: LogVersion,
}

impl ReadOrigin {
    pub(crate) fn new(topic: &Arc<TopicInner>, version: LogVersion) -> ReadOrigin {
        ReadOrigin { topic: Arc::clone(topic), version }
    }

    /// See [`LogVersion::removal`].
    pub(crate) fn removal(&self, partition: i32, offset: Offset) -> Result<Option<Removal>> {
        self.version.removal(&*self.topic.log(partition)?, offset)
    }
}
