//! Three versions of a program use one event store in turn, with restarts and erasures. After each step, what commands,
//! conditions and readers see is compared with a list of the facts that were stored.

use std::marker::PhantomData;
use std::time::Duration;

use logstead::codec::{CodecError, Json};
use logstead::events::{Append, EventType, Events, Query, TypedAggregate, Upgrade};
use logstead::testing::SimDisk;
use logstead::{Error, Offset};
use serde::{Deserialize, Serialize};

use super::room::{Failure, open_manual};
use crate::common::{Random, cases, seed, telling};

const CUSTOMERS: u64 = 4;
const WELCOMES_MAX: usize = 3;

/// What an event says about a customer, in whichever form it is stored.
#[derive(Clone, Copy, Debug, PartialEq, Serialize, Deserialize)]
enum Fact {
    Welcome(u64),
    Name(u64),
    City(u64),
}

trait Version: EventType + Clone + Send + 'static {
    /// The kinds that have the facts `Welcome` and `City`.
    const KINDS: [&str; 2];

    fn welcome(customer: u64) -> Self;
    fn sign_up(customer: u64) -> Vec<Self>;
    fn facts(&self) -> Vec<Fact>;
}

#[derive(Clone, Serialize, Deserialize)]
enum First {
    Greeted { who: u64 },
    SignedUp(u64),
    Pinged,
}

impl EventType for First {}

impl Version for First {
    const KINDS: [&str; 2] = ["Greeted", "SignedUp"];

    fn welcome(who: u64) -> First {
        First::Greeted { who }
    }

    fn sign_up(customer: u64) -> Vec<First> {
        vec![First::SignedUp(customer), First::Pinged]
    }

    fn facts(&self) -> Vec<Fact> {
        match *self {
            First::Greeted { who } => vec![Fact::Welcome(who)],
            First::SignedUp(customer) => vec![Fact::Name(customer), Fact::City(customer)],
            First::Pinged => Vec::new(),
        }
    }
}

/// It renames a kind and a field in `upgrade`, and gives fields to a variant.
#[derive(Clone, Serialize, Deserialize)]
enum Second {
    Welcomed { customer: u64 },
    SignedUp(u64),
    Pinged { from: Option<String> },
}

impl EventType for Second {
    const UPGRADES: &[Upgrade] = &[|kind, data| {
        if kind == "Greeted" {
            (*kind, data["customer"]) = ("Welcomed".into(), data["who"].take());
        }
    }];
}

impl Version for Second {
    const KINDS: [&str; 2] = ["Welcomed", "SignedUp"];

    fn welcome(customer: u64) -> Second {
        Second::Welcomed { customer }
    }

    fn sign_up(customer: u64) -> Vec<Second> {
        vec![Second::SignedUp(customer), Second::Pinged { from: Some("web".into()) }]
    }

    fn facts(&self) -> Vec<Fact> {
        match *self {
            Second::Welcomed { customer } => vec![Fact::Welcome(customer)],
            Second::SignedUp(customer) => vec![Fact::Name(customer), Fact::City(customer)],
            Second::Pinged { .. } => Vec::new(),
        }
    }
}

/// It renames the kind again, splits one, and drops one.
#[derive(Clone, Serialize, Deserialize)]
enum Third {
    Offered { customer: u64 },
    Registered(u64),
    Moved(u64),
}

impl EventType for Third {
    const RENAMED: &[(&str, &str)] = &[("Greeted", "Welcomed"), ("Welcomed", "Offered")];

    const UPGRADES: &[Upgrade] = Second::UPGRADES;

    fn split(kind: &str, data: &[u8]) -> Result<Option<Vec<Third>>, CodecError> {
        Ok(match kind {
            "SignedUp" => Some(Third::sign_up(serde_json::from_slice(data)?)),
            "Pinged" => Some(Vec::new()),
            _ => None,
        })
    }
}

impl Version for Third {
    const KINDS: [&str; 2] = ["Offered", "Moved"];

    fn welcome(customer: u64) -> Third {
        Third::Offered { customer }
    }

    fn sign_up(customer: u64) -> Vec<Third> {
        vec![Third::Registered(customer), Third::Moved(customer)]
    }

    fn facts(&self) -> Vec<Fact> {
        vec![match *self {
            Third::Offered { customer } => Fact::Welcome(customer),
            Third::Registered(customer) => Fact::Name(customer),
            Third::Moved(customer) => Fact::City(customer),
        }]
    }
}

#[derive(Clone, Serialize, Deserialize)]
#[serde(bound = "")]
struct Facts<V>(Vec<Fact>, #[serde(skip)] PhantomData<V>);

impl<V> PartialEq for Facts<V> {
    fn eq(&self, other: &Self) -> bool {
        self.0 == other.0
    }
}

impl<V> Default for Facts<V> {
    fn default() -> Self {
        Facts(Vec::new(), PhantomData)
    }
}

impl<V: Version> TypedAggregate for Facts<V> {
    type Event = V;

    fn apply(&mut self, event: &V) {
        self.0.extend(event.facts());
    }
}

/// A command that has appended events.
struct Stored {
    position: Offset,
    customer: u64,
    request: u64,
    /// `None` for a welcome, which has no stream.
    stream: Option<u64>,
}

impl Stored {
    fn facts(&self) -> Vec<Fact> {
        match self.stream {
            Some(_) => vec![Fact::Name(self.customer), Fact::City(self.customer)],
            None => vec![Fact::Welcome(self.customer)],
        }
    }
}

fn facts(model: &[Stored], is_meant: impl Fn(&Stored) -> bool) -> Vec<Fact> {
    model.iter().filter(|stored| is_meant(stored)).flat_map(Stored::facts).collect()
}

/// Runs one version of the program until it is killed.
fn live<V: Version>(disk: &SimDisk, model: &mut Vec<Stored>, random: &mut Random) -> SimDisk {
    let (_store, events) = open_manual(disk);
    let all = events.aggregates::<Facts<V>>().snapshots_with("facts", 2, Json).unwrap();
    let [welcomes, cities] = V::KINDS.map(|kind| Query::kinds([kind]));
    let state_of =
        |query: &Query| all.command_over(query.clone()).execute(|_| Ok::<_, Error>([])).unwrap().0.clone();
    for _ in 0..30 {
        let (customer, request, stream) = (random.below(CUSTOMERS), random.below(4), random.below(3));
        let (tag, name) = (format!("customer:{customer}"), format!("stream-{stream}"));
        let of_customer = welcomes.clone().with_tags([&tag]);
        match random.below(12) {
            0 => {
                events.erase([name.as_str()]).unwrap();
                model.retain(|stored| stored.stream != Some(stream));
            }
            1 => {
                events.erase_tagged([tag.as_str()]).unwrap();
                model.retain(|stored| stored.customer != customer);
            }
            step => {
                let stream = (step < 7).then_some(stream);
                let is_meant = |stored: &Stored| {
                    stored.stream == stream && (stream.is_some() || stored.customer == customer)
                };
                let before = facts(model, is_meant);
                let command =
                    if stream.is_some() { all.command(&name) } else { all.command_over(of_customer.clone()) };
                let outcome = command.tag(&tag).once(request.to_string()).execute(|state| {
                    assert_eq!(state.0, before);
                    match stream {
                        Some(_) => Ok(V::sign_up(customer)),
                        None if state.0.len() < WELCOMES_MAX => Ok(vec![V::welcome(customer)]),
                        None => Err(Failure::from("no more")),
                    }
                });
                let first = model.iter().find(|stored| is_meant(stored) && stored.request == request);
                let first = first.map(|first| first.position);
                match outcome {
                    Ok(outcome) => {
                        let position = outcome.positions().start;
                        assert_eq!(outcome.is_repeated().then_some(position), first);
                        model.extend(first.is_none().then_some(Stored {
                            position,
                            customer,
                            request,
                            stream,
                        }));
                        assert_eq!(
                            outcome.0,
                            facts(model, |stored| is_meant(stored) && stored.position <= position)
                        );
                    }
                    Err(error) => assert!(first.is_none() && before.len() == WELCOMES_MAX, "{error}"),
                }
            }
        }
        let welcomed = facts(model, |stored| stored.stream.is_none());
        assert_eq!(state_of(&welcomes), welcomed);
        let is_city = |fact: &&Fact| matches!(fact, Fact::City(_));
        assert!(state_of(&cities).iter().filter(is_city).eq(facts(model, |_| true).iter().filter(is_city)));
        assert_eq!(all.load(&name).unwrap().0, facts(model, |stored| stored.stream == Some(stream)));
        let condition = events.commit(Append::new().unless(of_customer, None));
        assert_eq!(condition.is_err(), welcomed.contains(&Fact::Welcome(customer)));
    }
    check_readers::<V>(&events, &welcomes, &facts(model, |stored| stored.stream.is_none()), random.next());
    disk.crash(random.next())
}

/// Checks that a new subscription and a new view get these facts.
fn check_readers<V: Version>(events: &Events, query: &Query, expected: &[Fact], name: u64) {
    let mut subscription = events.subscribe(&name.to_string(), query.clone()).unwrap();
    let followed = std::iter::from_fn(|| subscription.next_within(Duration::ZERO).unwrap());
    assert_eq!(Vec::from_iter(followed.flat_map(|event| event.decode::<V>().unwrap().facts())), expected);
    let view = events.view(&name.to_string(), query.clone(), |event, rows| {
        rows.put(format!("{:09}", event.position()), serde_json::to_vec(&event.decode::<V>()?.facts()[0])?);
        Ok(())
    });
    let rows = view.unwrap().all().unwrap().into_values();
    assert_eq!(Vec::from_iter(rows.map(|row| serde_json::from_slice::<Fact>(&row).unwrap())), expected);
}

#[test]
fn each_version_of_a_program_sees_all_facts_that_were_stored_and_not_erased() {
    for seed in (seed()..).take(crate::common::fewer(cases(3, 200))) {
        let (mut disk, mut model, mut random) = (SimDisk::new(seed), Vec::new(), Random(seed));
        for life in [live::<First>, live::<Second>, live::<Second>, live::<Third>, live::<Third>] {
            disk = telling(|| format!("LOGSTEAD_SEED={seed}"), || life(&disk, &mut model, &mut random));
        }
    }
}
