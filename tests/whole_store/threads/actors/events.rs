//! An event store with commands that race for two streams, a view, and a subscription that copies the events.

use std::error::Error as StdError;
use std::sync::Arc;
use std::sync::atomic::Ordering::SeqCst;
use std::time::Duration;

use logstead::codec::Plain;
use logstead::events::{
    Aggregate, Event, Events, Expected, Query, RecordedEvent, Subscription, TypedView, ViewConfig,
};
use logstead::{Durability, Error, Record, Result, TopicConfig, Transaction};

use super::{Actor, DEFAULT, two_if_rivals};
use crate::tasks::block_on;
use crate::threads::ledger::{Certainty, Id, Times, ids_in, repeated};
use crate::threads::life::Life;

pub(super) const COMMANDS: Actor = Actor {
    name: "commands",
    threads: |_| 2,
    work: run_commands,
    settle: |life| stored_ids(life).map(drop),
    ..DEFAULT
};

pub(super) const VIEW: Actor =
    Actor { name: "view", threads: two_if_rivals, work: read_view, settle: settle_view, ..DEFAULT };

pub(super) const SUBSCRIPTION: Actor = Actor {
    name: "subscription",
    percent: 25,
    topics: &[COPIES],
    work: subscribe,
    settle: settle_copies,
    ..DEFAULT
};

const COPIES: &str = "event-copies";
const STREAMS: u64 = 2;
const SNAPSHOT_INTERVAL: u64 = 3;

/// The ids of one stream.
#[derive(Clone, Default)]
pub(super) struct Ids(pub(super) Vec<Id>);

impl Aggregate for Ids {
    type Event = Id;

    fn apply(&mut self, id: &Id) {
        self.0.push(*id);
    }

    fn encode(id: &Id) -> Event {
        Event::new("added", id.to_string())
    }

    fn decode(event: &RecordedEvent) -> Result<Id, Box<dyn StdError + Send + Sync>> {
        Ok(ids_in(event.data())[0])
    }

    fn save(&self) -> Option<Vec<u8>> {
        serde_json::to_vec(&self.0).ok()
    }

    fn load(bytes: &[u8]) -> Option<Ids> {
        serde_json::from_slice(bytes).ok().map(Ids)
    }
}

fn open(life: &Life) -> Result<Events> {
    let config = TopicConfig::default().durability(life.plan.durability);
    Events::open_with(&life.store, "events", life.plan.topic(config))
}

fn stream_of(id: Id) -> String {
    format!("stream-{}", id % STREAMS)
}

/// Appends an event without a command, so that each reader has work in each run.
fn append_one(life: &Life, events: &Events) {
    let id = life.new_id(&life.commands);
    if life.attempt(events.append(stream_of(id), Expected::Any, [Ids::encode(&id)])).is_some() {
        life.acknowledge(&life.commands, id);
    }
}

/// Checks that a state has the events that were acknowledged before it was asked for, and none twice.
fn check_state(life: &Life, rule: &str, state: &[Id], acknowledged: Vec<Id>) {
    let least = if life.had_failed_sync.load(SeqCst) { Certainty::Durable } else { Certainty::Written };
    let mut missing = acknowledged;
    missing.retain(|id| !state.contains(id) && life.commands.get(*id) >= least);
    let repeated = repeated(state);
    let detail = format_args!("it lacks {missing:?} and repeats {repeated:?}");
    life.require(missing.is_empty() && repeated.is_empty(), rule, detail);
}

fn run_commands(life: &Arc<Life>) -> Result<()> {
    let aggregates = open(life)?.aggregates::<Ids>().snapshots("snapshots", SNAPSHOT_INTERVAL)?;
    while life.keeps_handles(20) {
        let id = life.new_id(&life.commands);
        let decide = |_: &Ids| Ok::<_, Error>([id]);
        let mut expected = life.commands.at_least(Certainty::Written);
        expected.retain(|other| other % STREAMS == id % STREAMS);
        expected.push(id);
        // A client asks again if it has missed the answer.
        for _ in 0..2 {
            let command = aggregates.command(stream_of(id)).once(id.to_string());
            let result = if life.one_in(2) { command.execute(decide) } else { block_on(command.run(decide)) };
            if let Some(state) = life.attempt(result) {
                life.acknowledge(&life.commands, id);
                check_state(life, "an aggregate has each event once", &state.0, expected.clone());
            }
        }
    }
    Ok(())
}

/// Returns the ids of all events, after checking them.
fn stored_ids(life: &Life) -> Result<Vec<Id>> {
    let mut ids = Vec::new();
    for event in open(life)?.read(&Query::all(), ..)? {
        ids.extend(ids_in(event?.data()));
    }
    life.commands.check("the events", &ids, Times::Once);
    life.commands.confirm(&ids);
    Ok(ids)
}

fn open_view(events: &Events) -> Result<TypedView<String, String>> {
    events.view_with("ids", Query::all(), ViewConfig::<String, String>::new(Plain), |event, rows| {
        let row = rows.get(event.stream())?.unwrap_or_default();
        let id = ids_in(event.data())[0];
        Ok(rows.put(event.stream(), &format!("{row} {id}"))?)
    })
}

/// Returns the ids of one stream after the other. A range and a single key are read from different places.
fn ids_in_view(life: &Life, view: &TypedView<String, String>) -> Result<Vec<Id>> {
    if life.one_in(2) {
        let rows = view.rows().take(STREAMS as usize)?;
        return Ok(rows.iter().flat_map(|(_, row)| ids_in(row)).collect());
    }
    let mut ids = Vec::new();
    for stream in (0..STREAMS).map(stream_of) {
        ids.extend(ids_in(view.get(&stream)?.unwrap_or_default()));
    }
    Ok(ids)
}

fn read_view(life: &Arc<Life>) -> Result<()> {
    let events = open(life)?;
    let view = open_view(&events)?;
    while life.keeps_handles(60) {
        if life.one_in(5) {
            append_one(life, &events);
        }
        let acknowledged = life.commands.at_least(Certainty::Written);
        if let Some(ids) = life.attempt(ids_in_view(life, &view)) {
            check_state(life, "a view has each event once", &ids, acknowledged);
        }
    }
    Ok(())
}

fn settle_view(life: &Arc<Life>) -> Result<()> {
    let mut stored = stored_ids(life)?;
    stored.sort_by_key(|id| id % STREAMS);
    let view = open_view(&open(life)?)?;
    assert_eq!(ids_in_view(life, &view)?, stored, "a view is the fold of its events");
    Ok(())
}

/// Copies a few events, and returns their number.
fn copy_batch(subscription: &mut Subscription) -> Result<usize> {
    subscription.next_batch_transactional(
        5,
        Duration::ZERO,
        |events: &[RecordedEvent], transaction: &Transaction| {
            events
                .iter()
                .try_for_each(|event| transaction.send(Record::to(COPIES).value(event.data())).map(drop))
        },
    )
}

fn subscribe(life: &Arc<Life>) -> Result<()> {
    let events = open(life)?;
    let mut subscription = events.subscribe(SUBSCRIPTION.name, Query::all())?;
    while life.keeps_handles(30) {
        append_one(life, &events);
        life.attempt(copy_batch(&mut subscription));
    }
    Ok(())
}

fn settle_copies(life: &Arc<Life>) -> Result<()> {
    let stored = stored_ids(life)?;
    let mut subscription = open(life)?.subscribe(SUBSCRIPTION.name, Query::all())?;
    while copy_batch(&mut subscription)? > 0 {}
    let copies = life.read(COPIES)?;
    // The copy of an event outlasts its loss in a `PageCache` topic, and a repeated command then stores it again.
    life.commands.check("the copies of the events", &copies, Times::AtLeastOnce);
    if life.plan.durability == Durability::Disk {
        assert_eq!(copies.len(), stored.len(), "each event is copied once");
    }
    Ok(())
}
