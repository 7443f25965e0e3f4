//! The trait through which a consumer reports assigned and revoked partitions.

use super::Consumer;
use crate::base::error::Result;
use crate::base::types::TopicPartition;

/// Receives the partitions that a group gives to a consumer or takes from it. See [`Consumer::on_rebalance`].
///
/// The consumer calls the listener during [`Consumer::poll`], `unsubscribe` or `close`, with no lock held,
/// and passes itself. The listener can use it to commit, seek and pause. Calls that would wait for the
/// listener itself, such as `poll` and `unsubscribe`, return
/// [`ErrorKind::WouldWaitForItself`](crate::ErrorKind::WouldWaitForItself). If the listener returns an error,
/// `poll` returns it. The partitions move nevertheless, but new ones are read only after `assigned` has succeeded.
///
/// The calls contain only partitions that change, not those that stay. A consumer that is dropped without
/// [`Consumer::close`] does not call its listener.
///
/// After `assigned` has failed, each `poll` calls it again. With several members, this is the place to seek.
///
/// ```
/// use std::time::Duration;
/// use logstead::groups::RebalanceListener;
/// use logstead::{Consumer, Result, Store, TopicConfig, TopicPartition};
///
/// /// Commits before another consumer takes over.
/// struct CommitFirst;
///
/// impl RebalanceListener for CommitFirst {
///     fn revoked(&mut self, consumer: &mut Consumer, _partitions: &[TopicPartition]) -> Result<()> {
///         consumer.commit()
///     }
/// }
///
/// let store = Store::in_memory()?;
/// store.create_topic("orders", TopicConfig::default())?;
/// let mut consumer = store.group("billing").consumer()?;
/// consumer.on_rebalance(CommitFirst);
/// consumer.subscribe(["orders"])?;
/// consumer.poll(Duration::ZERO)?;
/// consumer.close()?;
/// # Ok::<(), logstead::Error>(())
/// ```
///
/// This listener continues at positions that are stored in a database, together with the results:
///
/// ```
/// use std::collections::HashMap;
/// use std::sync::{Arc, Mutex};
/// use std::time::Duration;
/// use logstead::groups::RebalanceListener;
/// use logstead::{Consumer, Record, Result, Store, TopicConfig, TopicPartition};
///
/// /// Stands for a database. One transaction changes the sum and the position.
/// #[derive(Clone, Default)]
/// struct Database(Arc<Mutex<(i64, HashMap<TopicPartition, i64>)>>);
///
/// impl RebalanceListener for Database {
///     fn assigned(&mut self, consumer: &mut Consumer, partitions: &[TopicPartition]) -> Result<()> {
///         for at in partitions {
///             let next = self.0.lock().unwrap().1.get(at).copied().unwrap_or(0);
///             consumer.seek(&at.topic, at.partition, next)?;
///         }
///         Ok(())
///     }
/// }
///
/// fn main() -> Result<()> {
///     let store = Store::in_memory()?;
///     store.open_topic("orders", TopicConfig::default())?;
///     store.producer()?.send_all(["1", "2", "3"].map(|amount| Record::to("orders").value(amount)))?;
///
///     let database = Database::default();
///     for _crash in 0..2 {
///         let mut consumer = store.group("billing").consumer()?;
///         consumer.on_rebalance(database.clone());
///         consumer.subscribe(["orders"])?;
///         for record in &consumer.poll(Duration::ZERO)? {
///             let amount: i64 = std::str::from_utf8(record.value().unwrap()).unwrap().parse().unwrap();
///             let at = TopicPartition::new(record.topic(), record.partition());
///             let mut transaction = database.0.lock().unwrap();
///             transaction.0 += amount;
///             transaction.1.insert(at, record.offset() + 1);
///         }
///         // The consumer is dropped without a commit. The next one continues at the position in the database.
///     }
///     assert_eq!(database.0.lock().unwrap().0, 6);
///     Ok(())
/// }
/// ```
pub trait RebalanceListener: Send {
    /// Called before these partitions move to other members. The consumer still owns them, so it can commit
    /// their offsets here. Other threads that process their records must finish before this returns.
    /// Otherwise another consumer reads the same records again.
    ///
    /// ```
    /// # use logstead::{Consumer, TopicPartition};
    /// use logstead::groups::RebalanceListener;
    ///
    /// struct CommitFirst;
    ///
    /// impl RebalanceListener for CommitFirst {
    ///     fn revoked(&mut self, consumer: &mut Consumer, _: &[TopicPartition]) -> logstead::Result<()> {
    ///         consumer.commit()
    ///     }
    /// }
    /// ```
    ///
    /// # Errors
    /// `poll` returns the error of this method.
    fn revoked(&mut self, consumer: &mut Consumer, partitions: &[TopicPartition]) -> Result<()> {
        let _ = (consumer, partitions);
        Ok(())
    }

    /// Called when the consumer has received these partitions. They start at the group's committed offsets,
    /// unless the listener seeks to other ones.
    ///
    /// # Errors
    /// `poll` returns the error of this method. Each later `poll` calls it again, and returns no records until it has
    /// succeeded. The same holds after a panic. If the partitions move on before that, the listener is not told.
    fn assigned(&mut self, consumer: &mut Consumer, partitions: &[TopicPartition]) -> Result<()> {
        let _ = (consumer, partitions);
        Ok(())
    }

    /// Called when the consumer has lost these partitions because it was removed from the group. Other
    /// members may already have read them, and commits are rejected. By default this calls
    /// [`RebalanceListener::revoked`], as in Kafka.
    ///
    /// # Errors
    /// The error of this method is ignored, because `poll` returns the reason for the loss.
    fn lost(&mut self, consumer: &mut Consumer, partitions: &[TopicPartition]) -> Result<()> {
        self.revoked(consumer, partitions)
    }
}
