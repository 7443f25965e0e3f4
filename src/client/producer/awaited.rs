//! Awaiting a [`Delivery`] from async code. The task sleeps; the store's own threads append the batch and
//! sync the log.

use std::future::Future;
use std::pin::Pin;
use std::task::{Context, Poll};

use super::delivery::{Delivery, Receipt};
use crate::base::error::Result;

/// Awaiting a delivery does what [`Delivery::wait`] does, but blocks no thread: the store's own threads
/// append the batch at once, without waiting for `linger.ms`, and sync it together with all others that wait.
/// There is no time limit; use that of your async runtime. Dropping the future does not take the record back.
///
/// In a store with [`Maintenance::Manual`](crate::admin::Maintenance::Manual),
/// [`Store::maintain`](crate::Store::maintain) does this work.
///
/// ```
/// # use logstead::{Producer, Record, Topic};
/// async fn place_order(producer: &Producer, orders: &Topic, order: &str) -> logstead::Result<i64> {
///     let receipt = producer.send(Record::to(orders).value(order))?.await?;
///     Ok(receipt.offset)
/// }
/// ```
impl Future for Delivery {
    type Output = Result<Receipt>;

    fn poll(self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<Self::Output> {
        if let Some(done) = self.try_receipt() {
            return Poll::Ready(done);
        }
        self.cell.tasks.add(self.index, cx.waker());
        self.cell.advance();
        // The batch may have been delivered before the task was added.
        self.try_receipt().map_or(Poll::Pending, Poll::Ready)
    }
}
