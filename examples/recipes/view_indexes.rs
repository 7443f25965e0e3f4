//! A projection of support tickets, with an index for each list of the application.
//!
//! Select rows with `rows`, `equal`, `prefix` or `range`. `prefix("ann")` also finds "anna", so use `equal` for one
//! value. Floats cannot be keys, so use integers, such as cents.

use logstead::Store;
use logstead::codec::Json;
use logstead::events::{Event, Events, Expected, Query, TypedView, ViewConfig, ViewIndex};
use serde::{Deserialize, Serialize};

#[derive(Serialize, Deserialize)]
struct Ticket {
    owner: u32,
    opened: u64,
    status: String,
    due: Option<u64>,
    tags: Vec<String>,
}

struct Lists {
    tickets: TypedView<String, Ticket>,
    by_owner: ViewIndex<(u32, u64), String, Ticket>,
    by_status: ViewIndex<String, String, Ticket>,
    by_due: ViewIndex<u64, String, Ticket>,
    by_tag: ViewIndex<String, String, Ticket>,
}

fn open_lists(events: &Events) -> logstead::Result<Lists> {
    let config = ViewConfig::<String, Ticket>::new(Json);
    let tickets = events.view_with("tickets", Query::kinds(["saved"]), config, |event, rows| {
        Ok(rows.put(event.stream(), &serde_json::from_slice(event.data())?)?)
    })?;
    let lists = Lists {
        by_owner: tickets.index_by(|_, ticket| [(ticket.owner, ticket.opened)]),
        by_status: tickets.index_by(|_, ticket| [ticket.status.clone()]),
        by_due: tickets.index_by(|_, ticket| ticket.due),
        by_tag: tickets.index_by(|_, ticket| ticket.tags.clone()),
        tickets,
    };
    // This also derives the four indexes, in one scan of the rows.
    match lists.tickets.update() {
        Err(error) if !error.is_full() => Err(error),
        _ => Ok(lists),
    }
}

fn main() -> Result<(), Box<dyn std::error::Error>> {
    let events = Events::open(&Store::in_memory()?, "support")?;
    let lists = open_lists(&events)?;
    for (opened, owner, due) in [(1, 7, None), (2, 8, Some(30)), (3, 7, Some(50)), (4, 7, None)] {
        let ticket = Ticket { owner, opened, status: "open".into(), due, tags: vec!["printer".into()] };
        let saved = Event::new("saved", serde_json::to_vec(&ticket)?);
        events.append(format!("ticket-{opened}"), Expected::Any, [saved])?;
    }
    // The tickets of one owner, newest first. The cursor is the pair of the index key and the key of the row.
    let first = lists.by_owner.prefix((7,)).rev().take(2)?;
    let cursor = first.last().map(|(keys, _)| keys.clone());
    assert_eq!(cursor, Some(((7, 3), "ticket-3".to_owned())));
    let second = lists.by_owner.prefix((7,)).rev().after(cursor).take(2)?;
    assert_eq!((second.len(), second[0].1.opened), (1, 1));

    assert_eq!(lists.by_status.equal("open").count()?, 4);
    assert_eq!(lists.by_due.range(..40).take(20)?[0].1.owner, 8);
    assert_eq!(lists.by_tag.equal("printer").take(20)?.len(), 4);
    Ok(())
}
