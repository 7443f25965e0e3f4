//! A subscription in async code, which answers each payment once. It works on any runtime.

use logstead::events::{Event, Events, Query};

/// After an error, such as a full disk, the next call continues with the same payment.
async fn thank_customers(events: &Events) -> logstead::Result<()> {
    let mut feed =
        events.subscribe("thanks", Query::stream_prefix("order-").with_kinds(["Paid"]))?.into_async();
    while let Some(paid) = feed.next().await {
        let paid = paid?;
        let stream = format!("thanks-{}/{}", paid.stream(), paid.bookmark());
        match events.append_async(stream, 0, [Event::new("Thanked", "")]).await {
            Err(error) if !error.is_conflict() => return Err(error),
            _ => {} // a conflict means that it was written before a crash
        }
    }
    Ok(())
}

#[tokio::main]
async fn main() -> logstead::Result<()> {
    let events = Events::open(&logstead::Store::in_memory()?, "shop")?;
    events.append_async("order-1", 0, [Event::new("Paid", "")]).await?;
    let mut thanks = events.follow(Query::kinds(["Thanked"]), None)?.into_async();
    tokio::select! {
        ended = thank_customers(&events) => ended?,
        Some(thanked) = thanks.next() => println!("{} is written", thanked?.stream()),
    }
    Ok(())
}
