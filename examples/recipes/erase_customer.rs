//! Erasing a customer from an event store and from its projections. The guide on encryption and erasure has the further
//! steps for backups and for the copies that a program has made.

use logstead::codec::Json;
use logstead::events::{Event, EventType, Events, Query, TypedView, ViewConfig};
use logstead::{Result, Store};
use serde::{Deserialize, Serialize};

#[derive(Serialize, Deserialize)]
enum Change {
    Registered { name: String },
}

impl EventType for Change {}

fn open_names(events: &Events) -> Result<TypedView<String, String>> {
    events.view_with("names", Query::stream_prefix("customer-"), ViewConfig::new(Json), |event, rows| {
        let Change::Registered { name } = event.decode()?;
        Ok(rows.put(event.stream(), &name)?)
    })
}

fn main() -> Result<()> {
    let events = Events::open(&Store::in_memory()?, "shop")?;
    let names = open_names(&events)?;
    events.append("customer-7", 0, [Event::encode(&Change::Registered { name: "Ada".into() })])?;
    assert_eq!(names.get("customer-7")?.as_deref(), Some("Ada"));

    events.erase(["customer-7"])?;
    assert_eq!(events.version("customer-7")?, 0);
    assert_eq!(names.get("customer-7")?, None);
    Ok(())
}
