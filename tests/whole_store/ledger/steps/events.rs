//! An event store, with a view and a subscription that are kept. The data of an event is its index in the ledger.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use logstead::events::{Event, Events, Expected, Query, RecordedEvent, Subscription, TypedView, ViewConfig};
use logstead::state::StateStorage;
use logstead::{Record, TopicConfig, codec};

use super::{Step, faults, step};
use crate::ledger::answers::is_one_of;
use crate::ledger::entries::{self, Certainty};
use crate::ledger::plan::Switch;
use crate::ledger::world::{Health, World, add};
use crate::outcome::{Outcome, require, require_equal};
use crate::plan::Dice;

pub(super) const STEPS: &[Step] = &[
    step!(append_events, 5),
    step!(read_view, 3),
    step!(copy_event, 2),
    step!(erase_stream, 1),
    step!(fail_sync_under_view, 1),
];

const NAME: &str = "events";
const COPIES: &str = "copied-events";
const PREFIX: &str = "order-";

/// The stream that is erased, and so is not in the ledger.
const PRIVATE_STREAM: &str = "private";

/// For each stream, the data of its events, each followed by a comma.
type Rows = BTreeMap<String, String>;

#[derive(Default)]
pub(crate) struct KeptEvents {
    store: Option<Events>,
    view: Option<TypedView<String, String>>,
    subscription: Option<Subscription>,
}

fn events(world: &mut World) -> Outcome<Events> {
    if world.handles.events.store.is_none() {
        let store = world.store();
        world.call("open_topic", store.open_topic(COPIES, TopicConfig::keep_all().plain()))?;
        let mut config =
            TopicConfig::default().segment_bytes(1_500).durability(world.settings.event_durability);
        if world.has(Switch::EncryptedFeatures) {
            config = config.encrypted();
        }
        world.handles.events.store = Some(
            world.call("events", Events::open_with(&store, NAME, crate::common::plain_by_default(config)))?,
        );
    }
    Ok(world.handles.events.store.clone().unwrap())
}

fn append_events(world: &mut World, dice: &mut Dice) -> Outcome {
    let events = events(world)?;
    let stream = format!("{PREFIX}{}", dice.below(2));
    let expected =
        if dice.one_in(2) { Expected::Any } else { world.call("version", events.version(&stream))?.into() };
    let first = world.ledger.events.len();
    let ids = first..first + dice.pick(&[1, 2]);
    world
        .ledger
        .events
        .resize(ids.end, entries::Event { stored: Certainty::Maybe, position: None, append: first });
    add!(world, "{stream} {ids:?}");
    let appended = events.append(&stream, expected, ids.map(|id| Event::new("noted", id.to_string())));
    match world.attempt("append", appended)? {
        Ok(positions) => {
            for (event, position) in world.ledger.events[first..].iter_mut().zip(positions) {
                event.stored = Certainty::of_commit(world.settings.event_durability);
                event.position = Some(position);
            }
        }
        Err(error) if error.is_conflict() => {
            require(world.health != Health::Sound, "only an append in doubt causes a conflict", error)?;
            for event in &mut world.ledger.events[first..] {
                event.stored = Certainty::Never;
            }
        }
        Err(_) => {}
    }
    Ok(())
}

fn erase_stream(world: &mut World, dice: &mut Dice) -> Outcome {
    let events = events(world)?;
    world.call("append", events.append(PRIVATE_STREAM, Expected::Any, [Event::new("noted", "secret")]))?;
    if dice.one_in(2) {
        world.call("erase", events.erase([PRIVATE_STREAM]))?;
    }
    Ok(())
}

/// Reads all events, compares them with the ledger, and returns what a view of them must have.
fn fold(world: &mut World) -> Outcome<Rows> {
    let all = events(world)?.read(&Query::all(), ..).and_then(Iterator::collect);
    let all: Vec<RecordedEvent> = world.call("read", all)?;
    let mut rows = Rows::new();
    let mut found = BTreeSet::new();
    for event in all.iter().filter(|event| event.stream() != PRIVATE_STREAM) {
        let id: usize = String::from_utf8_lossy(event.data()).parse().unwrap();
        let entry = &mut world.ledger.events[id];
        require(
            entry.stored != Certainty::Never && found.insert(id),
            "an accepted event is read, and once",
            id,
        )?;
        require_equal(
            event.position(),
            *entry.position.get_or_insert(event.position()),
            "an event has one position",
        )?;
        entry.stored.raise(Certainty::of_commit(world.settings.event_durability));
        let row = rows.entry(event.stream().to_owned()).or_default();
        row.push_str(&format!("{id},"));
        require_equal(event.version() as usize, row.matches(',').count(), "versions count the events")?;
    }
    let entries = &world.ledger.events;
    let least_required = if world.may_have_lost_pages { Certainty::Durable } else { Certainty::Written };
    for (id, missing) in entries.iter().enumerate().filter(|(id, _)| !found.contains(id)) {
        require(missing.stored < least_required, "no event is lost", id)?;
        require(
            found.iter().all(|other| entries[*other].append != missing.append),
            "an append is atomic",
            id,
        )?;
    }
    Ok(rows)
}

fn open_view(world: &mut World) -> Outcome<TypedView<String, String>> {
    const CACHE_BYTES: usize = 1 << 18;
    let mut config = ViewConfig::new(codec::Plain);
    if world.has(Switch::ViewInDatabase) {
        config = config.storage(StateStorage::database(CACHE_BYTES).allow_plain_values());
    }
    let view = events(world)?.view_with("lists", Query::stream_prefix(PREFIX), config, |event, rows| {
        let row: String = rows.get(event.stream())?.unwrap_or_default();
        Ok(rows.put(event.stream(), &format!("{row}{},", String::from_utf8_lossy(event.data())))?)
    });
    world.call("view", view)
}

fn rows_of_view(world: &mut World) -> Outcome<Rows> {
    const MOST_ROWS: usize = 100;
    let may_have_lost_events =
        world.has_recovered && world.may_have_lost_pages && world.handles.events.view.is_some();
    let view = match world.handles.events.view.take() {
        Some(view) => view,
        None => open_view(world)?,
    };
    let rows = view.rows().take(MOST_ROWS);
    // A view with events that a recovery has dropped must be opened again.
    if may_have_lost_events && rows.as_ref().is_err_and(|error| is_one_of(error, "InvalidTopic TopicDeleted"))
    {
        drop(view);
        return rows_of_view(world);
    }
    world.handles.events.view = Some(view);
    Ok(Rows::from_iter(world.call("rows", rows)?))
}

fn read_view(world: &mut World, _: &mut Dice) -> Outcome {
    let rows = rows_of_view(world)?;
    let expected = fold(world)?;
    // An append that has failed can be committed between the two reads.
    let is_earlier =
        rows.iter().all(|(stream, row)| expected.get(stream).is_some_and(|all| all.starts_with(row)));
    let is_right = rows == expected || is_earlier && world.health != Health::Sound;
    require(is_right, "a view is the fold of the events", (rows, expected))
}

fn fail_sync_under_view(world: &mut World, dice: &mut Dice) -> Outcome {
    append_events(world, dice)?;
    read_view(world, dice)?;
    faults::fail_sync(world, dice)
}

/// Returns false if no event waits.
fn copy_next(world: &mut World) -> Outcome<bool> {
    let events = events(world)?;
    let mut subscription = match world.handles.events.subscription.take() {
        Some(subscription) => subscription,
        None => world.call("subscribe", events.subscribe("copier", Query::stream_prefix(PREFIX)))?,
    };
    let copied = subscription.next_transactional(Duration::ZERO, |event, transaction| {
        transaction.send(Record::to(COPIES).value(event.data())).map(drop)
    });
    world.handles.events.subscription = Some(subscription);
    world.call("next_transactional", copied)
}

fn copy_event(world: &mut World, dice: &mut Dice) -> Outcome {
    if dice.one_in(5) {
        world.handles.events.subscription = None;
    }
    copy_next(world).map(drop)
}

/// On a sound disk, the handles that were kept take another event, and have each event once.
pub(super) fn finish_events(world: &mut World, dice: &mut Dice) -> Outcome {
    if world.store().topic(NAME).is_err() {
        return Ok(());
    }
    append_events(world, dice)?;
    read_view(world, dice)?;
    while copy_next(world)? {}
    let mut copies = Vec::new();
    for record in world.store().topic(COPIES)?.partition(0)?.range(..)? {
        copies.push(String::from_utf8_lossy(record?.value().unwrap()).into_owned());
    }
    for id in fold(world)?.values().flat_map(|row| row.split_terminator(',')) {
        let count = copies.iter().filter(|copy| *copy == id).count();
        require(count == 1, "a subscription copies each event once", (id, &copies))?;
    }
    Ok(())
}
