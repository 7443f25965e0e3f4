//! A command stores only what can be loaded again, and a name stands for one thing. Random commands, some with events
//! that cannot be applied, run against lists of numbers, between restarts, releases with other fields, and appends of
//! others.

use std::collections::HashSet;
use std::error::Error as StdError;
use std::panic::{AssertUnwindSafe, catch_unwind, resume_unwind};
use std::time::Duration;

use logstead::codec::Json;
use logstead::events::{
    Aggregate, Aggregates, Append, Event, EventType, Events, Expected, Query, RecordedEvent, TypedAggregate,
    View,
};
use logstead::testing::SimDisk;
use logstead::{Error, ErrorKind, Store};
use serde::{Deserialize, Serialize};

use super::room::open_manual;
use crate::common::{Random, cases, seed, telling};

const STREAMS: [&str; 3] = ["cart-0", "cart-1", "cart-2"];

/// An article that no [`Audit`] can count.
const UNCOUNTABLE: u32 = 13;

#[derive(Clone, Copy, Debug, PartialEq, Serialize, Deserialize)]
enum Change {
    Added(u32),
    /// The number of a line.
    Removed(usize),
}

impl EventType for Change {}

/// Panics without a message.
fn fail() -> ! {
    resume_unwind(Box::new("this panic is a part of the test"))
}

/// Returns `false` if the change cannot be applied.
fn change(lines: &mut Vec<u32>, change: Change) -> bool {
    match change {
        Change::Added(article) => lines.push(article),
        Change::Removed(line) if line < lines.len() => drop(lines.remove(line)),
        Change::Removed(_) => return false,
    }
    true
}

#[derive(Clone, Default, PartialEq, Serialize, Deserialize)]
struct Cart(Vec<u32>);

impl TypedAggregate for Cart {
    type Event = Change;

    fn apply(&mut self, event: &Change) {
        if !change(&mut self.0, *event) {
            fail();
        }
    }
}

/// The same state with its own encoding. Its snapshots cannot be saved when it has three lines.
#[derive(Clone, Default)]
struct OwnCart(Vec<u32>);

impl Aggregate for OwnCart {
    type Event = Change;

    fn apply(&mut self, event: &Change) {
        if !change(&mut self.0, *event) {
            fail();
        }
    }

    fn encode(event: &Change) -> Event {
        Event::encode(event)
    }

    fn decode(event: &RecordedEvent) -> Result<Change, Box<dyn StdError + Send + Sync>> {
        Ok(event.decode()?)
    }

    fn save(&self) -> Option<Vec<u8>> {
        if self.0.len() == 3 { fail() } else { serde_json::to_vec(&self.0).ok() }
    }

    fn load(snapshot: &[u8]) -> Option<Self> {
        serde_json::from_slice(snapshot).ok().map(OwnCart)
    }
}

/// All articles that were ever added. Its snapshots look like those of a cart, and have the same name.
#[derive(Clone, Default, PartialEq, Serialize, Deserialize)]
struct History(Vec<u32>);

impl TypedAggregate for History {
    type Event = Change;

    fn apply(&mut self, event: &Change) {
        if let Change::Added(article) = event {
            self.0.push(*article);
        }
    }
}

/// The number of events with the tag `audited`, in any stream.
#[derive(Clone, Default)]
struct Audit(usize);

impl TypedAggregate for Audit {
    type Event = Change;

    fn apply(&mut self, event: &Change) {
        if *event == Change::Added(UNCOUNTABLE) { fail() } else { self.0 += 1 }
    }
}

/// Loads a stream in each of several releases of a program, whose types have the same name. Each stores snapshots, and
/// must get the state of the events whatever the release before it has stored.
fn load_in_releases(events: &Events, stream: &str, random: &mut Random) {
    macro_rules! release {
        ($($(#[$form:meta])* $field:ident),*) => {{
            #[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
            struct Details { $($(#[$form])* $field: Option<u32>),* }

            #[derive(Clone, Default, Serialize, Deserialize)]
            struct Summary { details: Details, articles: HashSet<u32>, #[serde(skip)] applied: u32 }

            impl PartialEq for Summary {
                fn eq(&self, other: &Summary) -> bool {
                    (&self.details, &self.articles) == (&other.details, &other.articles)
                }
            }

            impl TypedAggregate for Summary {
                type Event = Change;

                fn apply(&mut self, event: &Change) {
                    self.applied += 1;
                    if let Change::Added(article) = *event {
                        self.articles.insert(article);
                        $(self.details.$field = (stringify!($field) != "never").then_some(article);)*
                    }
                }
            }
            let load = || events.aggregates::<Summary>().snapshots_with("summary", 1, Json).unwrap().load(stream);
            assert_eq!(load().unwrap().details, events.aggregates::<Summary>().load(stream).unwrap().details);
            assert_eq!(load().unwrap().applied, 0, "its own snapshot is not used");
        }};
    }
    for _ in 0..2 {
        match random.below(5) {
            0 => release!(),
            1 => release!(last),
            2 => release!(last, top),
            3 => release!(
                #[serde(skip_serializing_if = "Option::is_none")]
                newest
            ),
            _ => release!(
                #[serde(skip_serializing_if = "Option::is_none")]
                never
            ),
        }
    }
}

struct Program {
    carts: Aggregates<Cart>,
    own_carts: Aggregates<OwnCart>,
    histories: Aggregates<History>,
    audits: Aggregates<Audit>,
    /// It changes only with some events.
    removals: View,
    events: Events,
    _store: Store,
}

impl Program {
    fn open(disk: &SimDisk) -> Program {
        let (_store, events) = open_manual(disk);
        let removals = events.view("removals", Query::kinds(["Removed"]), |event, rows| {
            rows.put(event.stream(), event.data());
            Ok(())
        });
        Program {
            carts: events.aggregates().snapshots_with("state", 2, Json).unwrap(),
            own_carts: events.aggregates().snapshots("own", 1).unwrap(),
            histories: events.aggregates().snapshots_with("state", 3, Json).unwrap(),
            audits: events.aggregates(),
            removals: removals.unwrap(),
            events,
            _store,
        }
    }
}

/// What the store must have.
#[derive(Clone, Default)]
struct Model {
    streams: [Vec<Change>; STREAMS.len()],
    audited: usize,
}

impl Model {
    /// Returns `None` if the stream cannot be loaded.
    fn lines(&self, stream: usize) -> Option<Vec<u32>> {
        let mut lines = Vec::new();
        self.streams[stream].iter().all(|event| change(&mut lines, *event)).then_some(lines)
    }

    fn check(&self, program: &Program, stream: usize) {
        let (name, lines) = (STREAMS[stream], self.lines(stream).unwrap());
        assert_eq!(program.events.version(name).unwrap(), self.streams[stream].len() as u64);
        let added = self.streams[stream].iter().filter_map(|event| match event {
            Change::Added(article) => Some(*article),
            Change::Removed(_) => None,
        });
        assert_eq!(program.histories.load(name).unwrap().0, Vec::from_iter(added));
        assert_eq!(program.carts.load(name).unwrap().0, lines);
        assert_eq!(program.own_carts.load(name).unwrap().0, lines);
    }
}

fn some_changes(random: &mut Random) -> Vec<Change> {
    let count = random.below(3);
    let one = |_| match random.below(5) {
        0 | 1 => Change::Removed(random.below(3) as usize),
        _ => Change::Added(UNCOUNTABLE - random.below(6) as u32),
    };
    (0..count).map(one).collect()
}

/// Executes a random command. It must succeed if and only if every state can still be loaded with its events.
fn execute(program: &Program, model: &mut Model, random: &mut Random) -> bool {
    let Program { carts, own_carts, audits, events, .. } = program;
    let own = random.below(3) as usize;
    let other = (own + 1 + random.below(2) as usize) % STREAMS.len();
    let (route, loads, has_own_encoding) = (random.below(5), random.one_in(2), random.one_in(2));
    let (for_own, mut for_other) = (some_changes(random), [some_changes(random), some_changes(random)]);
    if route < 2 {
        for_other = Default::default();
    }
    // Somebody else removes a line from the other stream after the first decision.
    let mut interferes =
        route >= 2 && random.one_in(3) && model.lines(other).is_some_and(|lines| !lines.is_empty());
    let mut expected = model.clone();
    let mut decide = |others: &mut logstead::events::OtherStreams<'_>| {
        if loads {
            others.load(carts, STREAMS[other])?;
        }
        for changes in for_other.iter().filter(|changes| !changes.is_empty()) {
            match has_own_encoding {
                true => others.append(own_carts, STREAMS[other], changes.clone())?,
                false => others.append(carts, STREAMS[other], changes.clone())?,
            }
        }
        if std::mem::take(&mut interferes) {
            events.append(STREAMS[other], Expected::Any, [Event::encode(&Change::Removed(0))])?;
            model.streams[other].push(Change::Removed(0));
        }
        Ok::<_, Error>(for_own.clone())
    };
    let is_done = catch_unwind(AssertUnwindSafe(|| match route {
        0 => carts.execute(STREAMS[own], |_| Ok::<_, Error>(for_own.clone())).map(|cart| cart.0.clone()),
        1 => own_carts.execute(STREAMS[own], |_| Ok::<_, Error>(for_own.clone())).map(|cart| cart.0.clone()),
        2 => {
            carts.command(STREAMS[own]).execute_across(|_, others| decide(others)).map(|cart| cart.0.clone())
        }
        3 => own_carts
            .command(STREAMS[own])
            .execute_across(|_, others| decide(others))
            .map(|cart| cart.0.clone()),
        _ => {
            let command = audits.command_over(Query::tags(["audited"])).tag("audited");
            command.execute_across(|_, others| decide(others)).map(|audit| vec![audit.0 as u32])
        }
    }));
    // The events must fit the other stream as it was at each decision.
    expected.streams[other].extend(for_other.concat());
    let fitted = expected.lines(other).is_some();
    expected = model.clone();
    expected.streams[other].extend(for_other.concat());
    let all = [for_own.clone(), for_other.concat()].concat();
    let state = match route {
        4 => {
            expected.audited += all.len();
            (!all.contains(&Change::Added(UNCOUNTABLE))).then(|| vec![expected.audited as u32])
        }
        _ => {
            expected.streams[own].extend(for_own);
            expected.lines(own)
        }
    };
    let state = state.filter(|_| fitted && expected.lines(other).is_some());
    assert_eq!(is_done.ok().map(Result::unwrap), state, "route {route}");
    if state.is_some() {
        *model = expected;
    }
    state.is_some()
}

#[test]
fn a_command_stores_its_events_if_and_only_if_every_state_can_be_loaded_with_them() {
    let (first, mut outcomes) = (seed() * 1_000, [0; 2]);
    for seed in first..first + crate::common::plain_or(3, cases(12, 300)) {
        let (mut random, mut model, mut disk) = (Random(seed), Model::default(), SimDisk::new(seed));
        let mut program = Program::open(&disk);
        telling(
            || format!("seed {seed}"),
            || {
                for _ in 0..60 {
                    match random.below(16) {
                        0 => {
                            disk = if random.one_in(2) { disk.kill() } else { disk.crash(seed) };
                            program = Program::open(&disk);
                        }
                        1 | 2 => {
                            if random.one_in(2) {
                                program.removals.get(STREAMS[0]).unwrap();
                            }
                            program.removals.update().unwrap();
                            assert_eq!(program.events.view_status("removals").unwrap().lag, 0);
                        }
                        3..6 => model.check(&program, random.below(3) as usize),
                        6 => {
                            load_in_releases(&program.events, STREAMS[random.below(3) as usize], &mut random)
                        }
                        _ => outcomes[usize::from(execute(&program, &mut model, &mut random))] += 1,
                    }
                }
                let program = Program::open(&disk.kill());
                (0..STREAMS.len()).for_each(|stream| model.check(&program, stream));
                let audit =
                    program.audits.command_over(Query::tags(["audited"])).execute(|_| Ok::<_, Error>([]));
                assert_eq!(audit.unwrap().0, model.audited);
            },
        );
    }
    assert!(outcomes.iter().all(|count| *count > 10), "{outcomes:?}");
}

#[test]
fn a_command_appends_to_a_stream_that_also_has_events_of_another_type() {
    let Program { carts, events, _store, .. } = Program::open(&SimDisk::new(1));
    events.append("mixed", 0, [Event::new("Noted", "")]).unwrap();
    let command = carts
        .command("cart")
        .execute_across(|_, others| others.append(&carts, "mixed", [Change::Removed(0)]).map(|()| []));
    assert_eq!((command.unwrap().positions(), events.version("mixed").unwrap()), (1..2, 2));
}

#[test]
fn a_snapshot_that_names_no_type_is_not_loaded_by_an_aggregate() {
    let (_store, events) = open_manual(&SimDisk::new(1));
    events.append("cart", 0, [Event::encode(&Change::Added(1))]).unwrap();
    events.snapshots("state").unwrap().save("cart", 1, b"[2]").unwrap();
    let load = || events.aggregates::<Cart>().snapshots_with("state", 9, Json).unwrap().load("cart").unwrap();
    assert_eq!(load().0, [1]);
}

#[test]
fn a_snapshot_that_cannot_be_stored_is_a_failure_until_the_next_one_is() {
    let Program { own_carts, _store: store, .. } = Program::open(&SimDisk::new(1));
    let failures = [1, 2, 3, 4].map(|article| {
        own_carts.execute("cart", |_| Ok::<_, Error>([Change::Added(article)])).unwrap();
        store.stats().failures.into_iter().map(|failure| failure.place).collect::<String>()
    });
    assert_eq!(failures, ["", "", "hotel: writing snapshots own", ""]);
}

/// Declares a type of events with one variant, and the kinds that it has renamed.
macro_rules! event_type {
    ($(#[$form:meta])* $name:ident::$variant:ident, $($renamed:expr),*) => {
        #[derive(Serialize, Deserialize)]
        $(#[$form])*
        enum $name { $variant {} }

        impl EventType for $name {
            const RENAMED: &[(&str, &str)] = &[$($renamed),*];
        }
    };
}

event_type!(Order::Placed, ("Created", "Placed"));
event_type!(OrderSummary::Placed, ("Created", "Placed"));
event_type!(Customer::Created,);
event_type!(
    #[serde(tag = "is")]
    Supplier::Created,
);
event_type!(Clerk::Hired, ("Created", "Hired"));

#[derive(Serialize, Deserialize)]
struct Created {}

impl EventType for Created {}

#[test]
fn a_query_is_refused_if_a_renamed_kind_does_not_tell_whose_event_it_is() {
    type MakeKnown = fn(Events) -> Events;
    let others: [(MakeKnown, bool); 5] = [
        (Events::with_type::<OrderSummary>, false),
        (Events::with_type::<Customer>, true),
        (Events::with_type::<Supplier>, true),
        (Events::with_type::<Clerk>, true),
        (Events::with_type::<Created>, true),
    ];
    for ((other, is_confused), is_first) in
        others.into_iter().flat_map(|other| [(other, false), (other, true)])
    {
        let (_store, events) = open_manual(&SimDisk::new(1));
        for stream in ["order-1", "other-1"] {
            events.append(stream, 0, [Event::new("Created", "{}")]).unwrap();
        }
        let mut types = [Events::with_type::<Order>, other];
        types.rotate_left(is_first.into());
        let events = types[0](events);
        let placed = Query::kinds(["Placed"]);
        let mut opened_before = events.follow(placed.clone(), None).unwrap();
        let events = types[1](events);
        let unless = Append::new().to("order-2", 0, [Event::new("Placed", "{}")]).unless(placed.clone(), 1);
        let results = [
            events.read(&placed, ..).map(drop),
            events.read(&Query::kinds(["Created"]), ..).map(drop),
            opened_before.next_within(Duration::ZERO).map(drop),
            events.view("placed", placed.clone(), |_, _| Ok(())).unwrap().update(),
            events.commit(unless).map(drop),
        ];
        for result in results {
            let is_refused = |error: &Error| {
                matches!(error.kind(), ErrorKind::InvalidConfig { name: "query", .. })
                    && error.to_string().contains("::Order")
            };
            assert!(result.as_ref().map_or_else(is_refused, |()| !is_confused), "{result:?}");
            assert_eq!(result.is_err(), is_confused);
        }
        let of_orders = Query::stream_prefix("order-").with_kinds(["Placed"]);
        assert_eq!(events.read(&of_orders, ..2).unwrap().count(), 1);
    }
}
