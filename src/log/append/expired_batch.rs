//! The warning about a batch that is older than the retention of its topic when it is appended. The usual cause is a
//! timestamp in seconds.

use crate::base::failures::WarnOnce;
use crate::base::sync::Arc;
use crate::format::record::Sealed;
use crate::log::core::LogCore;

impl LogCore {
    /// Turns the warning on. `once` belongs to the topic.
    pub(crate) fn warn_of_expired_batches(&self, once: &Arc<WarnOnce>) {
        self.expired_batch_warning.get_or_init(|| Arc::clone(once));
    }

    /// Warns if retention may already delete one of the batches that were just appended.
    #[inline]
    pub(in crate::log) fn warn_if_expired(&self, appended: &[Sealed], now_ms: i64) {
        // A negative timestamp stands for none, and then the time of writing counts.
        let expired = 0..now_ms.saturating_sub_unsigned(self.settings.retention_ms());
        for batch in appended {
            if expired.contains(&batch.header().max_timestamp) {
                return self.warn_of_expired(batch.header().max_timestamp, now_ms);
            }
        }
    }

    #[cold]
    fn warn_of_expired(&self, timestamp_ms: i64, now_ms: i64) {
        let Some(once) = self.expired_batch_warning.get() else { return };
        self.env.failures.warn_once(
            once,
            format_args!(
                "{}-{} has got a batch that is older than its retention.ms of {}, and may soon be deleted: its \
                 newest timestamp is {timestamp_ms}, and the time is {now_ms}; give timestamps in milliseconds since \
                 1970, or raise the retention with Store::update_topic",
                self.topic,
                self.partition,
                self.settings.retention_ms()
            ),
        );
    }
}
