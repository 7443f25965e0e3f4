//! An event store with aggregates, snapshots, a view and a subscription.

use std::collections::BTreeMap;
use std::error::Error;
use std::time::Duration;

use logstead::TopicConfig;
use logstead::events::{
    Aggregate, Aggregates, Append, Event, Events, Query, RecordedEvent, RowRange, Rows, Subscription, View,
};

use super::{Step, step};
use crate::outcome::{Outcome, Stop, refused_if, require, require_equal};
use crate::plan::{Dice, KEYS};
use crate::reference::{EventStore, StoredEvent};
use crate::world::{Side, World, complete, note};

pub(super) const STEPS: &[Step] = &[
    step!(
        append_event,
        3,
        "Events::open_with Events::open Events::append Events::append_async Events::commit Events::commit_async"
    ),
    step!(
        execute_command,
        2,
        "Events::aggregates Aggregates::snapshots Aggregates::cache_capacity Aggregates::execute Aggregates::command Events::last_position"
    ),
    step!(load_aggregate, 2, "Aggregates::load Aggregates::load_at_version Aggregates::load_at_time"),
    step!(read_stream, 1, "Events::read_stream Events::version"),
    step!(read_events, 1, "Events::read Events::streams Events::get Events::name"),
    step!(follow, 1, "Events::follow Events::follow_from"),
    step!(
        read_view,
        1,
        "Events::view Events::view_names Events::view_status View::update View::get View::all View::prefix View::range View::rows"
    ),
    step!(
        next_event,
        2,
        "Events::subscribe Subscription::next_within Subscription::commit Subscription::next_transactional Subscription::next_batch_transactional"
    ),
    step!(move_subscription, 1, "Events::set_subscription_position Events::subscription_position"),
    step!(erase_stream, 1, "Events::erase Events::erase_tagged"),
];

const NAME: &str = "shop";

/// The data of all events of a stream, one after the other.
#[derive(Clone, Debug, Default)]
struct History(String);

impl Aggregate for History {
    type Event = String;

    fn apply(&mut self, data: &String) {
        self.0 += data;
    }

    fn encode(data: &String) -> Event {
        let (stream, _) = data.split_once(' ').unwrap();
        Event::new("noted", data.as_str()).tag(stream)
    }

    fn decode(event: &RecordedEvent) -> Result<String, Box<dyn Error + Send + Sync>> {
        Ok(String::from_utf8(event.data().to_vec())?)
    }

    fn save(&self) -> Option<Vec<u8>> {
        Some(self.0.clone().into_bytes())
    }

    fn load(snapshot: &[u8]) -> Option<History> {
        String::from_utf8(snapshot.to_vec()).ok().map(History)
    }
}

pub(crate) struct KeptEvents {
    pub(crate) side: Side,
    events: Events,
    histories: Aggregates<History>,
    view: Option<View>,
    subscription: Option<Subscription>,
    /// Whether the subscription has returned an event, after which its position is known exactly.
    has_returned: bool,
}

/// Returns the index of a store's handles, which are made if it has none.
fn handles_of(world: &mut World, side: Side, dice: &mut Dice) -> Outcome<usize> {
    if let Some(index) = world.handles.events.iter().position(|kept| kept.side == side) {
        return Ok(index);
    }
    let store = world.store(side)?;
    let events = if world.reference(side).event_store.is_some() {
        Events::open(&store, NAME)?
    } else if side == Side::Writer {
        let config = TopicConfig::default().segment_bytes(dice.pick(&[500, 1 << 30]));
        let config = if dice.one_in(4) { config.encrypted() } else { config };
        let events = Events::open_with(&store, NAME, crate::common::plain_by_default(config))?;
        world.live.event_store = Some(EventStore::default());
        events
    } else {
        return Err(Stop::Impossible);
    };
    note!(world, "{side:?} opens the events");
    let histories = events.aggregates().cache_capacity(dice.pick(&[1, 100])).snapshots("histories", 2)?;
    let kept = KeptEvents { side, events, histories, view: None, subscription: None, has_returned: false };
    world.handles.events.push(kept);
    Ok(world.handles.events.len() - 1)
}

fn stream_of<'w>(world: &'w World, side: Side, stream: &str) -> Vec<&'w StoredEvent> {
    let events = &world.reference(side).event_store.as_ref().unwrap().events;
    events.iter().filter(|event| event.stream == stream).collect()
}

fn joined(events: &[&StoredEvent]) -> String {
    events.iter().map(|event| event.data.as_str()).collect()
}

fn add(world: &mut World, event: StoredEvent) -> Outcome {
    let events = &mut world.live.event_store.as_mut().unwrap().events;
    require(events.last().is_none_or(|last| last.position < event.position), "positions rise", &event)?;
    events.push(event);
    Ok(())
}

fn append_event(world: &mut World, dice: &mut Dice) -> Outcome {
    let index = handles_of(world, Side::Writer, dice)?;
    let stream = world.any_key(dice);
    let data = format!("{stream} {};", world.live.next_number());
    let version = stream_of(world, Side::Writer, stream).len() as u64;
    let expected = dice.pick(&[version, version, version, version + 1, version.saturating_sub(1)]);
    note!(world, "events.append({stream}, {expected}, {data})");
    let store = world.writer()?;
    let events = &world.handles.events[index].events;
    let new = [History::encode(&data)];
    let appended = match dice.below(4) {
        0 => events.append(stream, expected, new),
        1 => complete(&store, events.append_async(stream, expected, new)),
        2 => events.commit(Append::new().to(stream, expected, new)),
        _ => complete(&store, events.commit_async(Append::new().to(stream, expected, new))),
    };
    let position = refused_if(expected != version, appended, &["VersionConflict"])?.start;
    add(world, StoredEvent { position, stream, data, timestamp_ms: world.now_ms() })
}

fn execute_command(world: &mut World, dice: &mut Dice) -> Outcome {
    let index = handles_of(world, Side::Writer, dice)?;
    let stream = world.any_key(dice);
    let data = format!("{stream} {};", world.live.next_number());
    note!(world, "aggregates.execute({stream}, {data})");
    let kept = &world.handles.events[index];
    let mut decided_on = String::new();
    let mut decide = |history: &History| {
        decided_on.clone_from(&history.0);
        Ok::<_, logstead::Error>([data.clone()])
    };
    if dice.one_in(2) {
        kept.histories.execute(stream, decide)?;
    } else {
        for is_repeated in [false, true] {
            let outcome = kept.histories.command(stream).once(&data).execute(&mut decide)?;
            require_equal(outcome.is_repeated(), is_repeated, "a request with an id is carried out once")?;
        }
    }
    require_equal(decided_on, joined(&stream_of(world, Side::Writer, stream)), "a command sees all events")?;
    let position = kept.events.last_position()?.unwrap_or(-1);
    add(world, StoredEvent { position, stream, data, timestamp_ms: world.now_ms() })
}

fn load_aggregate(world: &mut World, dice: &mut Dice) -> Outcome {
    let side = world.any_side(dice);
    let index = handles_of(world, side, dice)?;
    let stream = world.any_key(dice);
    note!(world, "{side:?}.aggregates.load({stream})");
    let events = stream_of(world, side, stream);
    let histories = &world.handles.events[index].histories;
    let loaded = histories.load(stream)?;
    require_equal(
        (loaded.version(), loaded.0.clone()),
        (events.len() as u64, joined(&events)),
        "a load has all events",
    )?;
    let time_ms = world.now_ms() - dice.between(0, 30_000);
    let until_time = events.partition_point(|event| event.timestamp_ms <= time_ms);
    let at_time = histories.load_at_time(stream, time_ms)?;
    require_equal(
        at_time.0.clone(),
        joined(&events[..until_time]),
        "an earlier state has the earlier events",
    )?;
    let version = dice.below(events.len() + 1);
    let earlier = histories.load_at_version(stream, version as u64)?;
    require_equal(earlier.0.clone(), joined(&events[..version]), "an earlier state has the earlier events")
}

fn read_stream(world: &mut World, dice: &mut Dice) -> Outcome {
    let side = world.any_side(dice);
    let index = handles_of(world, side, dice)?;
    let stream = world.any_key(dice);
    note!(world, "{side:?}.events.read_stream({stream})");
    let events = &world.handles.events[index].events;
    let expected = Vec::from_iter(stream_of(world, side, stream).iter().map(|event| event.position).zip(1..));
    let mut found = Vec::new();
    for event in events.read_stream(stream, ..)? {
        let event = event?;
        found.push((event.position(), event.version()));
    }
    require_equal(events.version(stream)?, expected.len() as u64, "the version is the number of events")?;
    require_equal(found, expected, "a stream has its events")
}

/// Does nothing if there is no event store.
pub(super) fn check_all(world: &mut World, side: Side) -> Outcome {
    if world.reference(side).event_store.is_none() {
        return Ok(());
    }
    let index = handles_of(world, side, &mut Dice::new(0))?;
    note!(world, "{side:?}.events.read(all), streams()");
    let events = &world.handles.events[index].events;
    let stored = &world.reference(side).event_store.as_ref().unwrap().events;
    let mut found = Vec::new();
    for event in events.read(&Query::all(), ..)? {
        let event = event?;
        found.push((event.position(), event.data().to_vec()));
    }
    let expected =
        Vec::from_iter(stored.iter().map(|event| (event.position, event.data.clone().into_bytes())));
    require_equal(found, expected, "the event store has its events")?;
    require_equal(events.name(), NAME, "an event store has its name")?;
    if let Some(first) = stored.first() {
        require(events.get(first.position)?.is_some(), "an event is found by its position", first)?;
    }
    let versions = KEYS.map(|stream| (stream.to_owned(), stream_of(world, side, stream).len() as u64));
    let expected = Vec::from_iter(versions.into_iter().filter(|(_, version)| *version > 0));
    require_equal(events.streams("")?.collect::<Result<_, _>>()?, expected, "the streams are listed")
}

fn read_events(world: &mut World, dice: &mut Dice) -> Outcome {
    let side = world.any_side(dice);
    handles_of(world, side, dice)?;
    check_all(world, side)
}

fn follow(world: &mut World, dice: &mut Dice) -> Outcome {
    let side = world.any_side(dice);
    let index = handles_of(world, side, dice)?;
    let stored = world.reference(side).event_store.as_ref().unwrap().events.clone();
    let skipped = dice.below(stored.len() + 1);
    let after = stored[..skipped].last().map(|event| event.position);
    note!(world, "{side:?}.events.follow({after:?})");
    let events = &world.handles.events[index].events;
    let mut subscription = match after {
        Some(after) if dice.one_in(2) => {
            events.follow_from(Query::all(), events.get(after)?.map(|event| event.bookmark()))?
        }
        _ => events.follow(Query::all(), after)?,
    };
    let mut found = Vec::new();
    while let Some(event) = subscription.next_within(Duration::ZERO)? {
        found.push(event.position());
    }
    require_equal(
        found,
        stored[skipped..].iter().map(|event| event.position).collect(),
        "a subscription returns the next event",
    )
}

fn read_view(world: &mut World, dice: &mut Dice) -> Outcome {
    let index = handles_of(world, Side::Writer, dice)?;
    let stream = world.any_key(dice);
    note!(world, "view.get({stream})");
    let kept = &mut world.handles.events[index];
    if kept.view.is_none() {
        kept.view =
            Some(kept.events.view("histories", Query::all(), |event: &RecordedEvent, rows: &mut Rows| {
                let history = [rows.get(event.stream())?.unwrap_or_default(), event.data()].concat();
                rows.put(event.stream(), history);
                Ok(())
            })?);
    }
    let view = kept.view.as_ref().unwrap();
    let is_updated = dice.one_in(2);
    if is_updated {
        view.update()?;
    }
    let only_row = |rows: RowRange<String, Vec<u8>>| -> Outcome<_> {
        Ok(rows.into_iter().collect::<Result<BTreeMap<_, _>, _>>()?.remove(stream))
    };
    let found = match dice.below(5) {
        0 => view.get(stream)?,
        1 => view.all()?.remove(stream),
        2 => only_row(view.prefix(stream))?,
        3 => only_row(view.range(stream..))?,
        _ => only_row(view.rows())?,
    };
    require_equal(kept.events.view_names(), vec!["histories".to_owned()], "a view is listed")?;
    if is_updated {
        require_equal(
            kept.events.view_status("histories")?.lag,
            0,
            "an update stores the position of a view",
        )?;
    }
    let found = String::from_utf8(found.unwrap_or_default()).unwrap();
    let expected = joined(&stream_of(world, Side::Writer, stream));
    require_equal(found, expected, "each event takes effect once in a view")
}

fn next_event(world: &mut World, dice: &mut Dice) -> Outcome {
    let index = handles_of(world, Side::Writer, dice)?;
    let form = dice.below(4);
    note!(world, "subscription.next() in form {form}");
    let kept = &mut world.handles.events[index];
    if kept.subscription.is_none() {
        kept.subscription = Some(kept.events.subscribe("emails", Query::all())?);
    }
    let subscription = kept.subscription.as_mut().unwrap();
    let mut position = None;
    let mut note_position = |event: &RecordedEvent| {
        position = Some(event.position());
        Ok::<_, logstead::Error>(())
    };
    let mut is_committed = true;
    match form {
        0 => _ = subscription.next_transactional(Duration::ZERO, |event, _| note_position(event))?,
        1 => {
            _ = subscription
                .next_batch_transactional(1, Duration::ZERO, |events, _| note_position(&events[0]))?
        }
        _ => {
            position = subscription.next_within(Duration::ZERO)?.map(|event| event.position());
            is_committed = form == 2;
            if is_committed {
                subscription.commit()?;
            }
        }
    }
    let reference = world.live.event_store.as_mut().unwrap();
    let mut positions = reference.events.iter().map(|event| event.position);
    let first_new = positions.clone().find(|position| *position >= reference.returned_to);
    let lowest = if kept.has_returned { reference.returned_to } else { reference.committed_to };
    let is_repeated =
        positions.any(|old| Some(old) == position && (lowest..reference.returned_to).contains(&old));
    require(
        position == first_new || is_repeated,
        "a subscription returns the next event",
        (position, first_new),
    )?;
    if let Some(position) = position {
        reference.returned_to = position + 1;
        kept.has_returned = true;
        if is_committed {
            reference.committed_to = reference.returned_to;
        }
    }
    Ok(())
}

fn move_subscription(world: &mut World, dice: &mut Dice) -> Outcome {
    let index = handles_of(world, Side::Writer, dice)?;
    let reference = world.live.event_store.as_mut().unwrap();
    let after = reference.events[..dice.below(reference.events.len() + 1)].last().map(|event| event.position);
    reference.committed_to = after.map_or(0, |after| after + 1);
    reference.returned_to = reference.committed_to;
    note!(world, "events.set_subscription_position({after:?})");
    let kept = &mut world.handles.events[index];
    kept.subscription = None;
    kept.events.set_subscription_position("emails", after)?;
    require_equal(
        kept.events.subscription_position("emails")?,
        after,
        "a subscription has the position that was set",
    )
}

fn erase_stream(world: &mut World, dice: &mut Dice) -> Outcome {
    let index = handles_of(world, Side::Writer, dice)?;
    let stream = world.any_key(dice);
    note!(world, "events.erase({stream})");
    let events = &world.handles.events[index].events;
    if dice.one_in(2) {
        events.erase([stream])?
    } else {
        events.erase_tagged([stream])?
    }
    let reference = world.live.event_store.as_mut().unwrap();
    reference.events.retain(|event| event.stream != stream);
    Ok(())
}
