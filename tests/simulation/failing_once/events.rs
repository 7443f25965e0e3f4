//! Event stores: appends, subscriptions, views and erasure.

use std::collections::BTreeSet;
use std::time::Duration;

use logstead::codec::CodecError;
use logstead::events::{Aggregate, Event, Events, Query, RecordedEvent};
use logstead::testing::SimDisk;
use logstead::{Record, Result, TopicConfig, Transaction};

use super::Sweep;
use super::site::Site;
use crate::tasks::{Task, block_on};

#[derive(Clone, Default)]
struct Answers;

impl Aggregate for Answers {
    type Event = ();

    fn apply(&mut self, (): &()) {}

    fn encode((): &()) -> Event {
        Event::new("answered", "")
    }

    fn decode(_: &RecordedEvent) -> Result<(), CodecError> {
        Ok(())
    }
}

fn events(site: &Site) -> Result<Events> {
    Events::open_with(site.store(), "e", TopicConfig::default().plain())
}

/// Returns a closed store with an event in each of three streams.
fn with_events() -> SimDisk {
    let site = Site::with(TopicConfig::keep_all(), &[]);
    for (stream, data) in [("a", "first"), ("b", "secret"), ("c", "third")] {
        events(&site).unwrap().append(stream, 0, [Event::new("noted", data)]).unwrap();
    }
    events(&site).unwrap().set_subscription_position("s", None).unwrap();
    site.closed()
}

#[test]
fn appending_an_event() {
    Sweep::on(with_events()).with_optional(2).run(|site| {
        let events = events(site)?;
        if events.version("a")? == 1 {
            events.append("a", 1, [Event::new("noted", "next")])?;
        }
        events.version("a")
    });
}

#[test]
fn reading_a_subscription() {
    let prepare = |site: &mut Site| {
        site.open().unwrap();
        (events(site).unwrap().subscribe("s", Query::all()).unwrap(), BTreeSet::new())
    };
    Sweep::on(with_events()).with_optional(3).run_after(prepare, |site, (subscription, handled)| {
        while let Some(event) = subscription.next_within(Duration::ZERO)? {
            assert!(handled.insert(event.position()), "an event comes twice");
        }
        // A failed sync loses the position that was stored without waiting, and only a commit stores it again.
        if site.is_retry {
            subscription.commit()?;
        }
        Ok((handled.clone(), events(site)?.subscription_position("s")?))
    });
}

#[test]
fn letting_a_process_manager_catch_up() {
    // The optional changes are hints, and the lists of the group's members, for which nothing waits.
    Sweep::on(with_events()).with_optional(15).run(|site| {
        let events = events(site)?;
        let streams = events.aggregates::<Answers>();
        let manager = events.process_manager("s", Query::stream("b"), move |_, reaction| {
            Ok(reaction.execute(&streams, "answers", |_| [()])?)
        });
        // The second round passes over the answer.
        manager.catch_up()?;
        manager.catch_up()?;
        events.version("answers")
    });
}

#[test]
fn awaiting_and_committing_a_subscription() {
    let prepare = |site: &mut Site| {
        site.open().unwrap();
        (events(site).unwrap().subscribe("s", Query::all()).unwrap().into_async(), Vec::new())
    };
    Sweep::on(with_events()).with_optional(3).run_after(prepare, |site, (subscription, handled)| {
        while handled.len() < 3 {
            handled.push(block_on(subscription.next()).unwrap()?.position());
        }
        let mut commit = Task::new(subscription.commit());
        match commit.run() {
            Some(committed) => committed?,
            // A store without threads leaves the sync to another call.
            None => site.store().sync().and_then(|()| commit.finish())?,
        }
        Ok(handled.clone())
    });
}

#[test]
fn committing_a_subscription() {
    let prepare = |site: &mut Site| {
        site.open().unwrap();
        let mut subscription = events(site).unwrap().subscribe("s", Query::all()).unwrap();
        subscription.next().unwrap().unwrap();
        subscription
    };
    Sweep::on(with_events()).with_optional(1).run_after(prepare, |_, subscription| subscription.commit());
}

#[test]
fn handling_events_in_transactions() {
    let prepare = |site: &mut Site| {
        site.open().unwrap();
        site.write(&["commit a"]);
        events(site).unwrap().subscribe("s", Query::all()).unwrap()
    };
    Sweep::on(with_events()).with_optional(19).run_after(prepare, |_, subscription| {
        let copy = |events: &[RecordedEvent], transaction: &Transaction| {
            events.iter().try_for_each(|event| {
                transaction.send(Record::to("t").key(event.stream()).value(event.data())).map(drop)
            })
        };
        while subscription.next_batch_transactional(2, Duration::ZERO, copy)? > 0 {}
        Ok(())
    });
}

#[test]
fn building_a_view() {
    Sweep::on(with_events()).with_optional(10).run(|site| {
        let view = events(site)?.view("v", Query::all(), |event, rows| {
            let before = rows.get("all")?.unwrap_or_default().to_vec();
            rows.put("all", [&before, event.data()].concat());
            Ok(())
        })?;
        view.update()?;
        view.rows().take(2)
    });
}

#[test]
fn erasing_a_stream() {
    let mut site = Site::on(with_events());
    site.open().unwrap();
    events(&site).unwrap().erase(["unknown"]).unwrap();
    Sweep::on(site.closed()).erasing("secret").with_optional(12).run(|site| events(site)?.erase(["b"]));
}

#[test]
fn erasing_the_first_stream_of_a_store() {
    // This erasure also changes the catalog. Five changes replace its copy, which the next open repeats.
    Sweep::on(with_events()).erasing("secret").with_optional(12 + 5).run(|site| events(site)?.erase(["b"]));
}
