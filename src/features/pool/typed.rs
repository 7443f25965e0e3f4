//! Handlers that get the decoded records of a typed topic.

use crate::features::handlers::HandlerError;
use crate::features::typed::{TypedRecord, TypedTopic};
use crate::{RecordRef, Transaction};

impl<K: 'static, V: 'static> TypedTopic<K, V> {
    /// Makes a handler for [`Group::run_with`](crate::Group::run_with) from one that takes decoded records.
    ///
    /// A record that cannot be decoded fails with [`ErrorKind::Undecodable`](crate::ErrorKind::Undecodable) and is not
    /// retried. [`OnError`](super::OnError) decides whether the pool stops, skips it, or makes it a dead letter.
    /// Records whose encryption key was forgotten count as done, unless the values are optional.
    ///
    /// ```
    /// use std::time::Duration;
    /// use logstead::codec::Plain;
    /// use logstead::pool::PoolConfig;
    /// use logstead::typed::TypedTopic;
    /// use logstead::{Store, TopicConfig};
    ///
    /// let store = Store::in_memory()?;
    /// let orders = TypedTopic::<String, u32>::new("orders", Plain, Plain);
    /// store.create_topic(orders.name(), TopicConfig::default())?;
    /// orders.send(&store.producer()?, &"alice".to_owned(), &2)?.wait()?;
    ///
    /// let handler = orders.handler(|order| {
    ///     println!("{} pays for {} apples", order.key, order.value);
    ///     Ok(())
    /// });
    /// let group = store.group("billing");
    /// let pool = group.run_with(group.consume([orders.name()])?, PoolConfig::service(), handler)?;
    /// assert!(pool.wait_caught_up(Duration::from_secs(10))?);
    /// pool.stop()?;
    /// # Ok::<(), logstead::Error>(())
    /// ```
    pub fn handler<H>(
        &self,
        handler: H,
    ) -> impl Fn(RecordRef<'_>) -> Result<(), HandlerError> + Send + Sync + use<K, V, H>
    where
        H: Fn(TypedRecord<'_, K, V>) -> Result<(), HandlerError> + Send + Sync + 'static,
    {
        let topic = self.clone();
        move |record| topic.handle(record, &handler)
    }

    /// Like [`TypedTopic::handler`], for
    /// [`Group::run_transactional_with`](crate::Group::run_transactional_with).
    pub fn transactional_handler<H>(
        &self,
        handler: H,
    ) -> impl Fn(RecordRef<'_>, &Transaction) -> Result<(), HandlerError> + Send + Sync + use<K, V, H>
    where
        H: Fn(TypedRecord<'_, K, V>, &Transaction) -> Result<(), HandlerError> + Send + Sync + 'static,
    {
        let topic = self.clone();
        move |record, transaction| topic.handle(record, |record| handler(record, transaction))
    }

    /// Decodes a record and calls `handler` with it. A record that cannot be decoded fails permanently, so it is not
    /// retried.
    fn handle(
        &self,
        record: RecordRef<'_>,
        handler: impl FnOnce(TypedRecord<'_, K, V>) -> Result<(), HandlerError>,
    ) -> Result<(), HandlerError> {
        // Two kinds of records count as done without the handler: one whose encryption key was deleted, unless values
        // are optional, and the empty record that ends an erasure.
        if self.skips(&record) {
            return Ok(());
        }
        handler(self.decode(record).map_err(HandlerError::permanent)?)
    }
}
