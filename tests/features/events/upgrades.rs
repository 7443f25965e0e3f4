//! A step of `EventType::UPGRADES` converts only the events that were stored before it existed.

use logstead::events::{Append, Event, EventType, Events, Expected, Query, TypedAggregate, Upgrade};
use logstead::{Error, Result, Store};
use serde::{Deserialize, Serialize};

/// The event type of the release that has this many steps.
#[derive(Debug, PartialEq, Serialize, Deserialize)]
enum Billing<const STEPS: usize> {
    Issued { amount: u64 },
    Voided,
    Cancelled,
}

const ALL_STEPS: &[Upgrade] = &[
    |kind, data| {
        if kind == "Issued" {
            data["amount"] = (data["amount"].as_u64().unwrap() * 100).into();
        }
    },
    |kind, data| match kind.as_str() {
        "Issued" => data["amount"] = (data["amount"].as_u64().unwrap() + 1).into(),
        "Cancelled" => *kind = "Voided".to_owned(),
        _ => {}
    },
];

impl<const STEPS: usize> EventType for Billing<STEPS> {
    const UPGRADES: &[Upgrade] = ALL_STEPS.split_at(STEPS).0;
}

#[derive(Clone, Default)]
struct Amounts(Vec<u64>);

impl TypedAggregate for Amounts {
    type Event = Billing<2>;

    fn apply(&mut self, event: &Billing<2>) {
        if let Billing::Issued { amount } = event {
            self.0.push(*amount);
        }
    }
}

fn open() -> Result<Events> {
    Events::open(&Store::in_memory()?, "billing")
}

#[test]
fn an_event_takes_only_the_steps_that_were_added_after_it() -> Result<()> {
    let events = open()?;
    let stored = [
        Event::new("Issued", r#"{"amount":9}"#),
        Event::encode(&Billing::<0>::Issued { amount: 9 }),
        Event::encode(&Billing::<1>::Issued { amount: 900 }),
    ];
    events.append("invoice-1", 0, stored)?;
    let issue = |_: &Amounts| Ok::<_, Error>([Billing::Issued { amount: 901 }]);
    assert_eq!(events.aggregates().execute("invoice-1", issue)?.0, [901; 4]);
    assert_eq!(events.aggregates::<Amounts>().load("invoice-1")?.0, [901; 4]);
    // An older release lacks the step that has changed the newest event.
    assert!(events.get(3)?.unwrap().decode::<Billing<1>>().is_err());
    Ok(())
}

#[test]
fn a_copy_keeps_its_steps_and_an_encoded_event_ignores_those_of_another() -> Result<()> {
    let events = open()?;
    events.append("invoice-1", 0, [Event::encode(&Billing::<2>::Issued { amount: 901 })])?;
    let original = events.get(0)?.unwrap();
    let with_headers =
        |event: Event| original.headers().fold(event, |event, (name, value)| event.header(name, value));
    let copies =
        [Event::new(original.kind(), original.data()), Event::encode(&Billing::<0>::Issued { amount: 9 })];
    events.append("invoice-2", 0, copies.map(with_headers))?;
    assert_eq!(events.aggregates::<Amounts>().load("invoice-2")?.0, [901; 2]);
    Ok(())
}

#[test]
fn queries_and_conditions_convert_the_kinds_of_old_events_only() -> Result<()> {
    let events = open()?.with_type::<Billing<2>>();
    let unless_voided = || events.commit(Append::new().unless(Query::kinds(["Voided"]), None));
    unless_voided()?;
    events.append("invoice-1", Expected::Any, [Event::encode(&Billing::<2>::Cancelled)])?;
    unless_voided()?;
    events.append("invoice-2", Expected::Any, [Event::encode(&Billing::<1>::Cancelled)])?;
    assert!(unless_voided().unwrap_err().is_conflict());
    let voided = events.read(&Query::kinds(["Voided"]), ..)?.map(|event| event.unwrap().position());
    assert_eq!(Vec::from_iter(voided), [1]);
    Ok(())
}
