//! Event stores: reads, queries, commands, claims, deadlines and erasures.

use std::collections::HashMap;
use std::hint::black_box;
use std::time::Duration;

use logstead::events::{Append, Event, EventType, Events, Expected, Query, RecordedEvent, TypedAggregate};
use logstead::{Error, Store, TopicConfig};
use serde::{Deserialize, Serialize};

use crate::floor::{self, Frames, drain, each};
use crate::input::{Pair, Parcel, json, parcels, picks};
use crate::run::{Result, Run, block_on, new_name};

const SHORT_READS: usize = 100;
pub const EVENTS_PER_IMPORT: usize = 500;

#[derive(Clone, Serialize, Deserialize)]
enum Change {
    Posted(Parcel),
    Weighed { grams: u64 },
    Lost,
}

impl EventType for Change {
    fn tags(&self) -> Vec<String> {
        if let Change::Posted(parcel) = self { vec![parcel.depot.clone()] } else { Vec::new() }
    }
}

#[derive(Clone, Default)]
struct Weight(u64);

impl TypedAggregate for Weight {
    type Event = Change;

    fn apply(&mut self, change: &Change) {
        if let Change::Posted(Parcel { grams, .. }) | Change::Weighed { grams } = change {
            self.0 += grams;
        }
    }
}

/// The events, each with its stream, and their JSON in a file.
struct History {
    changes: Vec<(String, Change)>,
    frames: Frames,
}

impl History {
    fn new(run: &Run) -> Result<History> {
        let change_of = |parcel: Parcel| match parcel.number {
            number if number % 1_000 == 700 => Change::Lost,
            number if number % 3 == 0 => Change::Weighed { grams: parcel.grams },
            _ => Change::Posted(parcel),
        };
        let changes = parcels(run.size).into_iter().map(|parcel| (parcel.sender.clone(), change_of(parcel)));
        let changes = Vec::from_iter(changes);
        let frames = Frames::new(&run.path("frames"), &Vec::from_iter(encoded(&changes)))?;
        Ok(History { changes, frames })
    }

    fn positions_where(&self, is_wanted: impl Fn(&str, &Change) -> bool) -> Vec<usize> {
        let is_at = |position: &usize| is_wanted(&self.changes[*position].0, &self.changes[*position].1);
        (0..self.changes.len()).filter(is_at).collect()
    }

    /// Reads and decodes the events at these positions by hand.
    fn fetch(&self, positions: impl IntoIterator<Item = usize>) -> Result {
        for position in positions {
            black_box(serde_json::from_slice::<Change>(&self.frames.get(position))?);
        }
        Ok(())
    }
}

fn encoded(changes: &[(String, Change)]) -> impl Iterator<Item = Pair> + Clone {
    changes.iter().map(|(stream, change)| (stream.clone(), json(change)))
}

fn decode_all<T: EventType>(events: impl Iterator<Item = logstead::Result<RecordedEvent>>) -> Result {
    each(events, |event| event?.decode::<T>())
}

/// The first query by a tag that the events were stored without.
fn late_tags(run: &mut Run, store: &Store, history: &History) -> Result {
    let events = Events::open_with(store, "untagged", run.config(TopicConfig::default()))?;
    for part in history.changes.chunks(EVENTS_PER_IMPORT) {
        let untagged = |(_, change): &(String, Change)| match change {
            Change::Posted(parcel) => Event::new("Posted", json(parcel)),
            other => Event::encode(other),
        };
        events.append("all", Expected::Any, part.iter().map(untagged))?;
    }
    let events = events.with_type::<Change>();
    let first_query = || drain(events.read(&Query::tags(["depot-07"]), ..)?);
    let decode = |_: &[u8], value: &[u8]| drop(black_box(serde_json::from_slice::<Change>(value)));
    run.once("late-tags", history.changes.len(), first_query, || history.frames.scan(decode))
}

pub fn rows(run: &mut Run) -> Result {
    let store = run.store()?;
    let config = run.config(TopicConfig::default());
    let events = Events::open_with(&store, "parcels", config.clone())?;
    let imported = Events::open_with(&store, "imported", config)?;
    let history = History::new(run)?;
    let changes = &history.changes;
    let path = run.path("floor");

    let append =
        || each(changes, |(stream, change)| events.append(stream, Expected::Any, [Event::encode(change)]));
    run.once("append", changes.len(), append, || floor::write_each(&path, encoded(changes)))?;
    let import = |part: &[(String, Change)]| {
        let mut append = Append::new();
        for (stream, change) in part {
            append = append.to(stream, Expected::Any, [Event::encode(change)]);
        }
        imported.commit(append)
    };
    let write_all = || floor::write_all(&path, &Vec::from_iter(encoded(changes)));
    run.once("import", changes.len(), || each(changes.chunks(EVENTS_PER_IMPORT), import), write_all)?;

    late_tags(run, &store, &history)?;
    scans(run, &events, &history)?;
    queries(run, &events, &history)?;
    loads(run, [("load", &events), ("load-imported", &imported)], &history)?;
    commands(run, &events, &changes[..changes.len() / 10])?;
    run.once("erase", changes.len(), || Ok(events.erase([&*changes[0].0])?), || history.frames.copy())
}

fn scans(run: &mut Run, events: &Events, history: &History) -> Result {
    let count = history.changes.len();
    let all = Query::all();
    let skim = || history.frames.skim();
    run.row("read", count, || drain(events.read(&all, ..)?), skim)?;
    run.row("read-rev", count, || drain(events.read(&all, ..)?.rev()), skim)?;
    let replay = || history.frames.scan(|_, json| drop(black_box(serde_json::from_slice::<Change>(json))));
    run.row("read-typed", count, || decode_all::<Change>(events.read(&all, ..)?), replay)?;
    let subscribe = || {
        let mut subscription = events.subscribe(&new_name(), Query::all())?;
        each(0..count, |_| subscription.next_within(Duration::ZERO).map(Option::unwrap))
    };
    run.row("subscribe", count, subscribe, skim)?;
    let pass_all = || drain([events.process_manager(&new_name(), Query::all(), |_, _| Ok(())).catch_up()]);
    run.row("manager-idle", count, pass_all, skim)?;

    let starts = picks(SHORT_READS, count - 10);
    let fetch_ten = || history.fetch(starts.iter().flat_map(|start| *start..start + 10));
    let take_ten = |start: &usize| decode_all::<Change>(events.read(&all, *start as i64..)?.take(10));
    run.row("take-10", SHORT_READS, || starts.iter().try_for_each(take_ten), fetch_ten)?;
    let newest_ten = |_| decode_all::<Change>(events.read(&all, ..)?.rev().take(10));
    let fetch_newest = || history.fetch(starts.iter().flat_map(|_| count - 10..count));
    run.row("newest-10", SHORT_READS, || starts.iter().try_for_each(newest_ten), fetch_newest)?;
    let get_last = || history.frames.get_each(starts.iter().map(|_| count - 1));
    run.row("last_position", SHORT_READS, || each(&starts, |_| events.last_position()), get_last)
}

fn queries(run: &mut Run, events: &Events, history: &History) -> Result {
    const PREFIX: &str = "sender-00002";
    const DEPOT: &str = "depot-07";
    let lost = history.positions_where(|_, change| matches!(change, Change::Lost));
    let posted = history.positions_where(|_, change| matches!(change, Change::Posted(_)));
    let tagged = history.positions_where(|_, change| change.tags() == [DEPOT]);
    let prefixed = history.positions_where(|stream, _| stream.starts_with(PREFIX));
    for (name, query, positions) in [
        ("rare-kind", Query::kinds(["Lost"]), lost),
        ("common-kind", Query::kinds(["Posted"]), posted),
        ("tag", Query::tags([DEPOT]), tagged),
        ("prefix", Query::stream_prefix(PREFIX), prefixed),
    ] {
        let read = || decode_all::<Change>(events.read(&query, ..)?);
        run.row(name, positions.len(), read, || history.fetch(positions.iter().copied()))?;
    }
    Ok(())
}

fn loads(run: &mut Run, stores: [(&str, &Events); 2], history: &History) -> Result {
    let mut by_stream = HashMap::<&str, Vec<usize>>::new();
    for (position, (stream, _)) in history.changes.iter().enumerate() {
        by_stream.entry(stream).or_default().push(position);
    }
    let picked = picks(SHORT_READS, history.changes.len());
    let streams = Vec::from_iter(picked.iter().map(|position| &*history.changes[*position].0));
    for (name, events) in stores {
        let load = || {
            let weights = events.aggregates::<Weight>();
            each(&streams, |stream| weights.load(stream))
        };
        let fetch = || history.fetch(streams.iter().flat_map(|stream| by_stream[stream].iter().copied()));
        run.row(name, SHORT_READS, load, fetch)?;
    }
    Ok(())
}

/// The floor of these rows only writes the events, and neither loads a state nor checks a rule.
fn commands(run: &mut Run, events: &Events, changes: &[(String, Change)]) -> Result {
    const FAR_FUTURE_MS: i64 = 4_000_000_000_000;
    let count = changes.len();
    let path = run.path("floor");
    let write = || floor::write_each(&path, encoded(changes));
    let weights = events.aggregates::<Weight>();
    let decide = |change: &Change| Ok::<_, Error>([change.clone()]);
    // The row `load` has the cost of the first command of a stream.
    each(changes, |(stream, change)| weights.execute(stream, |_| decide(change)))?;

    let execute = || each(changes, |(stream, change)| weights.execute(stream, |_| decide(change)));
    run.once("execute", count, execute, write)?;
    let await_each =
        || each(changes, |(stream, change)| block_on(weights.command(stream).run(|_| decide(change))));
    run.once("execute-async", count, await_each, write)?;
    let claim = |number: usize, (stream, change): &(String, Change)| {
        weights.command(stream).claim("label", number.to_string()).execute(|_| decide(change))
    };
    run.once(
        "claim",
        count,
        || each(changes.iter().enumerate(), |(number, change)| claim(number, change)),
        write,
    )?;
    let frames = Frames::new(&run.path("claims"), &Vec::from_iter(encoded(changes)))?;
    let look_up = || each(0..count, |number| events.claimed_by("label", &number.to_string()));
    run.row("claimed_by", count, look_up, || frames.get_each(0..count))?;

    let event_count = events.last_position()?.unwrap() as usize + 1;
    let next = |weight: &Weight| Some((FAR_FUTURE_MS + weight.0 as i64, Change::Lost));
    let set_deadlines = || drain([weights.deadlines("calendar", Query::all(), next)?.catch_up()]);
    let write_as_many = || floor::write_each(&path, encoded(changes).cycle().take(event_count));
    run.once("deadlines", event_count, set_deadlines, write_as_many)
}

/// Replays events of each representation that `serde` has for enums.
pub fn enums(run: &mut Run) -> Result {
    #[derive(Serialize, Deserialize)]
    #[serde(tag = "type")]
    enum Internal {
        Posted(Parcel),
    }
    impl EventType for Internal {}

    #[derive(Serialize, Deserialize)]
    #[serde(tag = "type", content = "data")]
    enum Adjacent {
        Posted(Parcel),
    }
    impl EventType for Adjacent {}

    replay(run, "external", Change::Posted)?;
    replay(run, "internal", Internal::Posted)?;
    replay(run, "adjacent", Adjacent::Posted)
}

fn replay<T: EventType>(run: &mut Run, name: &str, event_of: fn(Parcel) -> T) -> Result {
    let events = Events::open(&run.store()?, name)?;
    let all = Vec::from_iter(parcels(run.size).into_iter().map(event_of));
    each(all.chunks(EVENTS_PER_IMPORT), |part| {
        events.append("all", Expected::Any, part.iter().map(Event::encode))
    })?;
    let texts = Vec::from_iter(all.iter().map(json));
    let parse = || {
        for text in &texts {
            black_box(serde_json::from_slice::<T>(text)?);
        }
        Ok(())
    };
    run.row(name, all.len(), || decode_all::<T>(events.read(&Query::all(), ..)?), parse)
}
