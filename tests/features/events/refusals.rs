//! A command on a stream of another type, and a rule that can never match, are refused with their cause.

use std::marker::PhantomData;

use logstead::codec::Json;
use logstead::events::{Aggregates, Event, EventType, Events, Query, TypedAggregate};
use logstead::testing::SimDisk;
use logstead::{Error, ErrorKind, Result};
use serde::{Deserialize, Serialize};

use super::room::open_manual;

#[derive(Serialize, Deserialize)]
enum OfUser {
    Closed,
}

#[derive(Serialize, Deserialize)]
enum OfOrder {
    Closed,
    Settled,
}

#[derive(Serialize, Deserialize)]
enum Tolerant {
    Closed,
    #[serde(other)]
    Unknown,
}

impl EventType for OfUser {}
impl EventType for Tolerant {}
impl EventType for OfOrder {
    const RENAMED: &[(&str, &str)] = &[("Paid", "Settled")];
}

#[derive(Serialize, Deserialize)]
#[serde(bound = "")]
struct Count<E>(u32, PhantomData<E>);

impl<E> PartialEq for Count<E> {
    fn eq(&self, other: &Self) -> bool {
        self.0 == other.0
    }
}

impl<E> Default for Count<E> {
    fn default() -> Self {
        Count(0, PhantomData)
    }
}

impl<E> Clone for Count<E> {
    fn clone(&self) -> Self {
        Count(self.0, PhantomData)
    }
}

impl<E: EventType> TypedAggregate for Count<E> {
    type Event = E;

    fn apply(&mut self, _: &E) {
        self.0 += 1;
    }
}

fn add<E: EventType>(counts: &Aggregates<Count<E>>, stream: &str, event: fn() -> E) -> Result<u32> {
    Ok(counts.execute(stream, |_| Ok::<_, Error>([event()]))?.0)
}

#[track_caller]
fn assert_refused<T>(result: Result<T>, words: &[&str]) {
    let error = result.err().expect("it is refused");
    assert!(matches!(error.kind(), ErrorKind::InvalidConfig { .. }), "{error}");
    assert!(words.iter().all(|word| error.to_string().contains(word)), "{error}");
}

#[test]
fn closing_an_order_does_not_close_the_user_with_its_id() -> Result<()> {
    let (_store, events) = open_manual(&SimDisk::new(1));
    let users = events.aggregates::<Count<OfUser>>();
    let orders = || events.aggregates::<Count<OfOrder>>().snapshots_with("orders", 1, Json).unwrap();
    add(&users, "1", || OfUser::Closed)?;
    assert_refused(add(&orders(), "1", || OfOrder::Closed), &["OfUser", "OfOrder", "prefix"]);
    // The load stores a snapshot, so the next command does not replay the first event.
    assert_eq!(orders().load("1")?.0, 1);
    assert_refused(add(&orders(), "1", || OfOrder::Closed), &["OfUser"]);
    assert_eq!(add(&users, "1", || OfUser::Closed)?, 2);
    assert_eq!(events.get(0)?.unwrap().headers().count(), 0);
    Ok(())
}

#[test]
fn a_command_across_streams_begins_and_respects_their_types() -> Result<()> {
    let (_store, events) = open_manual(&SimDisk::new(1));
    let (users, orders) = (events.aggregates::<Count<OfUser>>(), events.aggregates::<Count<OfOrder>>());
    let close_user = |stream: &str| {
        orders
            .command("order-1")
            .execute_across(|_, others| others.append(&users, stream, [OfUser::Closed]).map(|()| None))
    };
    close_user("1")?;
    assert_refused(add(&orders, "1", || OfOrder::Closed), &["OfUser"]);
    // A user can decode the first of these streams, and not the second.
    add(&orders, "2", || OfOrder::Closed)?;
    add(&orders, "3", || OfOrder::Settled)?;
    assert_refused(close_user("2"), &["OfOrder"]);
    assert_refused(close_user("3"), &["OfOrder"]);
    let both = orders.command("order-1").execute_across(|_, others| {
        others.append(&orders, "4", [OfOrder::Settled])?;
        others.append(&users, "4", [OfUser::Closed]).map(|()| None)
    });
    assert_refused(both, &["OfOrder"]);
    Ok(())
}

#[test]
fn a_stream_of_a_type_that_no_aggregate_has_takes_commands() -> Result<()> {
    let disk = SimDisk::new(1);
    let (store, events) = open_manual(&disk);
    add(&events.aggregates(), "1", || OfUser::Closed)?;
    events.append("2", 0, [Event::encode(&OfUser::Closed)])?;
    store.close()?;

    let (_store, events) = open_manual(&disk);
    let events: Events = events.with_type::<OfUser>();
    let orders = events.aggregates();
    assert_eq!(add(&orders, "1", || OfOrder::Closed)?, 2);
    events.aggregates::<Count<OfUser>>();
    assert_eq!(add(&orders, "2", || OfOrder::Closed)?, 2);
    Ok(())
}

#[test]
fn a_rule_over_a_kind_that_the_type_cannot_have_is_refused() -> Result<()> {
    let (_store, events) = open_manual(&SimDisk::new(1));
    let orders = events.aggregates::<Count<OfOrder>>();
    let settle_once = |kind| {
        let decide = |count: &Count<OfOrder>| Ok::<_, Error>((count.0 == 0).then_some(OfOrder::Settled));
        orders.command_over(Query::kinds([kind])).execute(decide).map(|outcome| outcome.events().len())
    };
    assert_refused(settle_once("Setled"), &["Setled", "Settled"]);
    assert_eq!([settle_once("Paid")?, settle_once("Paid")?, settle_once("Settled")?], [1, 0, 0]);
    let tolerant = events.aggregates::<Count<Tolerant>>();
    tolerant.command_over(Query::kinds(["Newer"])).execute(|_| Ok::<_, Error>([Tolerant::Closed])).map(drop)
}

#[test]
fn the_old_name_of_a_kind_finds_new_events_and_a_manager_must_name_both() -> Result<()> {
    let (_store, events) = open_manual(&SimDisk::new(1));
    let events = events.with_type::<OfOrder>();
    events.append("1", 0, [Event::new("Paid", ""), Event::encode(&OfOrder::Settled)])?;
    assert_eq!(events.read(&Query::kinds(["Paid"]), ..)?.count(), 2);
    let manager = |kinds: &[&str]| events.process_manager("shipping", Query::kinds(kinds), |_, _| Ok(()));
    assert_refused(manager(&["Paid"]).catch_up(), &["Paid", "Settled"]);
    assert_refused(manager(&["Paid"]).start(), &["Paid", "Settled"]);
    assert_eq!(manager(&["Paid", "Settled"]).catch_up()?, 2);
    Ok(())
}
