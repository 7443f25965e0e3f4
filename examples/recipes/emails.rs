//! One email for each order, from a subscription that can return an order twice.
//!
//! The shop writes down that an email is due, in a stream that can have only one event. The name of that stream has the
//! `Bookmark` of the order's event, because names and versions can come again after an erasure, and positions after a
//! restore.
//!
//! Another subscription sends what is due. A program that dies between sending and `Subscription::commit` sends that
//! email again, so use the name of its stream as the `Message-ID`.

use logstead::events::{Event, Events, Query};
use logstead::{Result, Store};
use std::time::Duration;

/// Writes down the emails for new orders, and returns how many there are.
fn write_emails(events: &Events) -> Result<usize> {
    let mut orders = events.subscribe("emails", Query::matching(["placed"], []))?;
    let mut written = 0;
    while let Some(order) = orders.next_within(Duration::ZERO)? {
        // A copy of the order could be too large for an event, and would stop this loop for good.
        let email = Event::new("email due", order.stream());
        match events.append(format!("email-{}/{}", order.stream(), order.bookmark()), 0, [email]) {
            Ok(_) => written += 1,
            Err(error) if error.is_conflict() => {} // written before a crash
            Err(error) => return Err(error),
        }
    }
    Ok(written)
}

fn main() -> Result<()> {
    let store = Store::in_memory()?;
    let events = Events::open(&store, "shop")?;
    events.append("order-1", 0, [Event::new("placed", "2 apples")])?;
    assert_eq!(write_emails(&events)?, 1);
    assert_eq!(write_emails(&events)?, 0);
    // As if the position had been lost in a crash: the order is returned again, but the email is there already.
    events.set_subscription_position("emails", None)?;
    assert_eq!(write_emails(&events)?, 0);
    Ok(())
}
