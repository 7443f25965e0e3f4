//! A reader never guesses what another release meant, and a name has one user while the store is open.

use std::time::Duration;

use logstead::events::{Event, EventType, Events, Query, TypedAggregate, Upgrade};
use logstead::stream::Builder;
use logstead::{Error, ErrorKind, Result, Store, TopicConfig};
use serde::{Deserialize, Serialize};

use crate::waiting::until;

#[derive(Debug, PartialEq, Serialize, Deserialize)]
enum Old {
    Lent { days: u64 },
    Late { fee: u64 },
    Returned,
}

impl EventType for Old {}

#[derive(Debug, PartialEq, Serialize, Deserialize)]
enum New {
    Lent { days: u64, branch: String },
    Late { fee: u64 },
    BroughtBack,
}

impl EventType for New {
    const RENAMED: &[(&str, &str)] = &[("Returned", "BroughtBack")];
    const UPGRADES: &[Upgrade] = &[|kind, data| match kind.as_str() {
        "Late" => data["fee"] = (data["fee"].as_u64().unwrap() * 100).into(),
        "Lent" => data["branch"] = "main".into(),
        _ => {}
    }];
}

#[track_caller]
fn assert_says<T>(result: Result<T>, words: &str) {
    let error = result.err().expect("an error");
    assert!(error.to_string().contains(words), "{error}");
}

/// Has three events of the old release, and then three of the new one.
fn after_rollback(store: &Store) -> Result<Events> {
    let events = Events::open(store, "library")?;
    events.append(
        "book-1",
        0,
        [Old::Lent { days: 7 }, Old::Late { fee: 2 }, Old::Returned].iter().map(Event::encode),
    )?;
    let new = [New::Lent { days: 9, branch: "east".into() }, New::Late { fee: 300 }, New::BroughtBack];
    events.append("book-2", 0, new.iter().map(Event::encode))?;
    Ok(events)
}

#[test]
fn an_older_release_reads_unchanged_events_and_refuses_converted_ones() -> Result<()> {
    let events = after_rollback(&Store::in_memory()?)?;
    assert_eq!(events.get(3)?.unwrap().decode::<Old>()?, Old::Lent { days: 9 });
    let late = events.get(4)?.unwrap();
    assert_says(late.decode::<Old>(), "a newer release has stored it, after a step");
    let copy = late
        .headers()
        .fold(Event::new(late.kind(), late.data()), |copy, (name, value)| copy.header(name, value));
    events.append("copy", 0, [copy])?;
    assert_says(events.get(6)?.unwrap().decode::<Old>(), "a newer release has stored it, after a step");
    Ok(())
}

#[test]
fn the_steps_that_an_event_needs_do_not_pass_to_another_kind_with_its_headers() -> Result<()> {
    let events = after_rollback(&Store::in_memory()?)?;
    let late = events.get(4)?.unwrap();
    let effect =
        late.headers().fold(Event::new("Returned", ""), |effect, (name, value)| effect.header(name, value));
    events.append("book-3", 0, [effect])?;
    events.get(6)?.unwrap().decode::<Old>().map(drop)
}

#[test]
fn a_step_counts_if_it_changes_a_null_in_an_untagged_variant() -> Result<()> {
    #[derive(Serialize, Deserialize)]
    enum Card<const STEPS: usize> {
        Lost,
        #[serde(untagged)]
        Issued {
            limit: Option<u32>,
        },
    }
    impl EventType for Card<0> {}
    impl EventType for Card<1> {
        const UPGRADES: &[Upgrade] =
            &[|_, data| data["limit"] = data["limit"].as_u64().unwrap_or(100).into()];
    }
    let events = Events::open(&Store::in_memory()?, "library")?;
    events.append("card-1", 0, [Event::encode(&Card::<0>::Issued { limit: None })])?;
    events.append("card-2", 0, [Event::encode(&Card::<1>::Issued { limit: None })])?;
    let newest = events.read(&events.query_of::<Card<0>>(), ..)?.next_back().unwrap()?;
    assert_says(newest.decode::<Card<0>>(), "after a step");
    Ok(())
}

#[test]
fn a_converted_event_is_refused_under_a_name_that_a_newer_release_has_taken_back() -> Result<()> {
    let events = Events::open(&Store::in_memory()?, "library")?;
    events.append("book-1", 0, [Event::new("Returned", "").header("logstead-needs", "2 Returned")])?;
    assert_says(events.get(0)?.unwrap().decode::<New>(), "after a step");
    Ok(())
}

#[test]
fn an_older_manager_stops_at_a_renamed_event_and_is_listed() -> Result<()> {
    let store = Store::in_memory()?;
    let events = after_rollback(&store)?;
    let manager = events.process_manager("shelving", Query::kinds(["Returned"]), |event, _| {
        event.decode::<Old>()?;
        Ok(())
    });
    let pool = manager.start()?;
    until(|| {
        store.stats().failures.iter().any(|failure| failure.error.to_string().contains("newer release"))
    });
    pool.stop()?;
    // The newer release comes back, and does not know the old type.
    drop(events);
    let events = Events::open(&store, "library")?;
    assert_eq!(events.process_manager("shelving", events.query_of::<New>(), |_, _| Ok(())).catch_up()?, 1);
    Ok(())
}

#[test]
fn a_step_that_knows_only_the_new_name_of_a_kind_is_an_error() -> Result<()> {
    #[derive(Serialize, Deserialize)]
    enum Forgetful {
        Overdue { fee: u64 },
    }
    impl EventType for Forgetful {
        const RENAMED: &[(&str, &str)] = &[("Late", "Overdue")];
        const UPGRADES: &[Upgrade] = &[|kind, data| {
            if kind == "Overdue" {
                data["fee"] = (data["fee"].as_u64().unwrap() * 100).into();
            }
        }];
    }
    let events = after_rollback(&Store::in_memory()?)?;
    assert_says(events.get(1)?.unwrap().decode::<Forgetful>(), "but not its former name");
    Ok(())
}

#[test]
fn a_manager_that_has_passed_an_event_of_a_type_that_was_registered_late_fails() -> Result<()> {
    let events = after_rollback(&Store::in_memory()?)?;
    let manager = events.process_manager("shelving", Query::kinds(["BroughtBack"]), |_, _| Ok(()));
    assert_eq!(manager.catch_up()?, 1);
    let _events = events.with_type::<New>();
    assert_says(manager.catch_up(), "Returned at position 2");
    Ok(())
}

macro_rules! aggregate {
    ($state:ident, $event:ident, $first:ident) => {
        #[derive(Serialize, Deserialize)]
        enum $event {
            $first,
            Cancelled,
        }
        impl EventType for $event {}
        #[derive(Clone, Default)]
        struct $state;
        impl TypedAggregate for $state {
            type Event = $event;
            fn apply(&mut self, _: &$event) {}
        }
    };
}

#[test]
fn an_event_that_only_shares_its_kind_is_not_decoded_as_that_of_another_aggregate() -> Result<()> {
    aggregate!(Order, OfOrder, Placed);
    aggregate!(Plan, OfPlan, Started);
    let events = Events::open(&Store::in_memory()?, "shop")?;
    let _orders = events.aggregates::<Order>();
    events
        .aggregates::<Plan>()
        .execute("plan-1", |_| Ok::<_, Error>([OfPlan::Started, OfPlan::Cancelled]))?;
    let cancelled = events.read(&Query::kinds(["Cancelled"]), ..)?.next().unwrap()?;
    assert_says(cancelled.decode::<OfOrder>(), "name the streams in the query");
    cancelled.decode::<OfPlan>().map(drop)
}

#[test]
fn a_release_can_give_the_name_of_an_event_type_to_another_one() -> Result<()> {
    let store = Store::in_memory()?;
    {
        aggregate!(User, Change, SignedUp);
        Events::open(&store, "app")?
            .aggregates::<User>()
            .execute("user-1", |_| Ok::<_, Error>([Change::SignedUp]))?;
    }
    {
        aggregate!(User, OfUser, SignedUp);
        aggregate!(Team, Change, Founded);
        let events = Events::open(&store, "app")?;
        let _teams = events.aggregates::<Team>();
        events.aggregates::<User>().execute("user-1", |_| Ok::<_, Error>([OfUser::Cancelled])).map(drop)
    }
}

fn is_taken<T>(result: Result<T>) -> bool {
    result.is_err_and(|error| matches!(error.kind(), ErrorKind::InvalidConfig { name: "name", .. }))
}

#[test]
fn a_name_has_one_query_until_its_position_is_set() -> Result<()> {
    let store = Store::in_memory()?;
    let events = after_rollback(&store)?;
    let subscribe = |kinds: &[&str]| events.subscribe("mail", Query::kinds(kinds));
    subscribe(&["Lent"])?.next_within(Duration::ZERO)?;
    assert!(is_taken(subscribe(&["Late"])));
    assert!(is_taken(events.process_manager("mail", Query::kinds(["Late"]), |_, _| Ok(())).catch_up()));
    assert!(is_taken(store.group("mail").consume(["library"])));
    assert!(is_taken(store.group("mail").consumer()?.subscribe_matching(|_| true)));
    Events::open(&store, "another")?.set_subscription_position("mail", None)?;
    assert!(is_taken(subscribe(&["Late"])));
    subscribe(&["Lent", "Late"])?;
    subscribe(&["Late"])?;
    events.set_subscription_position("mail", None)?;
    subscribe(&["Returned"]).map(drop)
}

#[test]
fn a_stream_application_does_not_take_the_records_of_a_consumer() -> Result<()> {
    let store = Store::in_memory()?;
    store.create_topic("orders", TopicConfig::default())?;
    store.group("billing").catch_up(["orders"], |_| Ok(()))?;
    drop(store.group("billing").consume(["orders"])?);
    let app = Builder::new("billing");
    app.stream::<String, String>("orders").group_by_key().count();
    assert!(is_taken(app.start(&store)));
    Ok(())
}

#[test]
fn two_functions_cannot_have_one_view_open() -> Result<()> {
    let events = after_rollback(&Store::in_memory()?)?;
    let _first = events.view("last", Query::all(), |_, _| Ok(()))?;
    assert_says(events.view("last", Query::all(), |_, _| Err("another".into())), "another query or function");
    Ok(())
}

#[test]
fn an_older_release_reads_a_kind_that_no_step_changes_and_that_another_type_has_too() -> Result<()> {
    let events = Events::open(&Store::in_memory()?, "library")?;
    events.append("tool-1", 0, [Event::new("Lent", r#"{"to":"ada"}"#)])?;
    events.append("book-1", 0, [Event::encode(&New::Lent { days: 9, branch: "east".into() })])?;
    assert_eq!(events.get(1)?.unwrap().decode::<Old>()?, Old::Lent { days: 9 });
    Ok(())
}
