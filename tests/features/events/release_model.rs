//! Three releases of one shop take turns on a store, with kills between them. Each answer has the meaning that the
//! writer of an event gave it, or is an error that names a newer release.

use std::collections::BTreeSet;
use std::sync::{Arc, Mutex};
use std::time::Duration;

use logstead::clock::ManualClock;
use logstead::codec::{CodecError, Json};
use logstead::encryption::Key;
use logstead::events::{
    Aggregates, EventType, Events, Query, TypedAggregate, TypedView, Upgrade, ViewConfig,
};
use logstead::testing::SimDisk;
use logstead::{Error, Result, Store, TopicConfig};
use serde::{Deserialize, Serialize};

use crate::common::{Random, cases, manual, seed, telling};

const START_MS: u64 = 1_800_000_000_000;
const DAY_MS: i64 = 86_400_000;
const CUSTOMERS: u64 = 3;

/// What an event means, in any release.
#[derive(Clone, Copy, Debug, PartialEq)]
enum Fact {
    Placed { at_ms: i64, has_coupon: bool },
    Paid { cents: u64 },
    Refunded,
    Expired,
}

/// The event type of one release.
trait Release: EventType + Clone + Send + Sync + 'static {
    const NUMBER: u32;
    const DAYS_TO_PAY: i64;
    /// The query of the manager that ships.
    const SHIPPED: &[&str];

    /// Returns `None` if the release has no event for these facts.
    fn of(customer: u64, facts: &[Fact]) -> Option<Self>;
    fn facts(&self) -> (u64, Vec<Fact>);
    fn tags_of(customer: u64, fact: Fact) -> Vec<String>;
}

/// It has amounts in euros, and no tags.
#[derive(Clone, Serialize, Deserialize)]
enum First {
    Placed { customer: u64, at_ms: i64, has_coupon: bool },
    Paid { customer: u64, amount: u64 },
    Bought { customer: u64, at_ms: i64, euros: u64 },
    Expired { customer: u64 },
}

impl EventType for First {}

impl Release for First {
    const NUMBER: u32 = 1;
    const DAYS_TO_PAY: i64 = 30;
    const SHIPPED: &[&str] = &["Paid", "Bought"];

    fn of(customer: u64, facts: &[Fact]) -> Option<First> {
        Some(match *facts {
            [Fact::Placed { at_ms, has_coupon }] => First::Placed { customer, at_ms, has_coupon },
            [Fact::Paid { cents }] => First::Paid { customer, amount: cents / 100 },
            [Fact::Placed { at_ms, .. }, Fact::Paid { cents }] => {
                First::Bought { customer, at_ms, euros: cents / 100 }
            }
            [Fact::Expired] => First::Expired { customer },
            _ => return None,
        })
    }

    fn facts(&self) -> (u64, Vec<Fact>) {
        match *self {
            First::Placed { customer, at_ms, has_coupon } => {
                (customer, vec![Fact::Placed { at_ms, has_coupon }])
            }
            First::Paid { customer, amount } => (customer, vec![Fact::Paid { cents: amount * 100 }]),
            First::Bought { customer, at_ms, euros } => {
                (customer, vec![Fact::Placed { at_ms, has_coupon: false }, Fact::Paid { cents: euros * 100 }])
            }
            First::Expired { customer } => (customer, vec![Fact::Expired]),
        }
    }

    fn tags_of(_: u64, _: Fact) -> Vec<String> {
        Vec::new()
    }
}

/// Defines a release that has renamed `Paid`, converts its amounts to cents, splits `Bought`, and tags customers.
macro_rules! later_release {
    ($name:ident, $number:literal, $days:literal, $shipped:expr, $tags_coupons:literal $(, $refunded:ident)?) => {
        #[derive(Clone, Serialize, Deserialize)]
        enum $name {
            Placed { customer: u64, at_ms: i64, has_coupon: bool },
            Settled { customer: u64, amount: u64 },
            Expired { customer: u64 },
            $($refunded { customer: u64 },)?
        }

        impl EventType for $name {
            const RENAMED: &[(&str, &str)] = &[("Paid", "Settled")];
            const UPGRADES: &[Upgrade] = &[|kind, data| {
                if kind == "Paid" {
                    data["amount"] = (data["amount"].as_u64().unwrap() * 100).into();
                }
            }];

            fn split(kind: &str, data: &[u8]) -> Result<Option<Vec<Self>>, CodecError> {
                if kind != "Bought" {
                    return Ok(None);
                }
                let content: serde_json::Value = serde_json::from_slice(data)?;
                let (customer, facts) = serde_json::from_value::<First>(serde_json::json!({ kind: content }))?.facts();
                Ok(facts.iter().map(|fact| Self::of(customer, &[*fact])).collect())
            }

            fn tags(&self) -> Vec<String> {
                let (customer, facts) = self.facts();
                Self::tags_of(customer, facts[0])
            }
        }

        impl Release for $name {
            const NUMBER: u32 = $number;
            const DAYS_TO_PAY: i64 = $days;
            const SHIPPED: &[&str] = $shipped;

            fn of(customer: u64, facts: &[Fact]) -> Option<Self> {
                Some(match *facts {
                    [Fact::Placed { at_ms, has_coupon }] => Self::Placed { customer, at_ms, has_coupon },
                    [Fact::Paid { cents }] => Self::Settled { customer, amount: cents },
                    [Fact::Expired] => Self::Expired { customer },
                    $([Fact::Refunded] => Self::$refunded { customer },)?
                    _ => return None,
                })
            }

            fn facts(&self) -> (u64, Vec<Fact>) {
                match *self {
                    Self::Placed { customer, at_ms, has_coupon } => (customer, vec![Fact::Placed { at_ms, has_coupon }]),
                    Self::Settled { customer, amount } => (customer, vec![Fact::Paid { cents: amount }]),
                    Self::Expired { customer } => (customer, vec![Fact::Expired]),
                    $(Self::$refunded { customer } => (customer, vec![Fact::Refunded]),)?
                }
            }

            fn tags_of(customer: u64, fact: Fact) -> Vec<String> {
                let mut tags = vec![format!("customer:{customer}")];
                if $tags_coupons && matches!(fact, Fact::Placed { has_coupon: true, .. }) {
                    tags.push("coupon".to_owned());
                }
                tags
            }
        }
    };
}

later_release!(Second, 2, 7, &["Settled"], false);
later_release!(Third, 3, 14, &["Settled", "Refunded"], true, Refunded);

#[derive(Clone)]
struct Order<R> {
    customer: u64,
    facts: Vec<Fact>,
    release: std::marker::PhantomData<R>,
}

impl<R> Default for Order<R> {
    fn default() -> Self {
        Order { customer: 0, facts: Vec::new(), release: std::marker::PhantomData }
    }
}

impl<R: Release> TypedAggregate for Order<R> {
    type Event = R;

    fn apply(&mut self, event: &R) {
        let (customer, facts) = event.facts();
        self.customer = customer;
        self.facts.extend(facts);
    }
}

fn deadline<R: Release>(facts: &[Fact]) -> Option<i64> {
    match facts {
        [Fact::Placed { at_ms, .. }] => Some(at_ms + R::DAYS_TO_PAY * DAY_MS),
        _ => None,
    }
}

/// The row of an order in the view, which differs between releases.
fn row<R: Release>(facts: &[Fact]) -> u64 {
    let value = |fact: &Fact| if let Fact::Paid { cents } = fact { *cents } else { R::NUMBER.into() };
    facts.iter().map(value).sum()
}

#[derive(Clone, Debug)]
struct Written {
    position: i64,
    stream: String,
    customer: u64,
    facts: Vec<Fact>,
    writer: u32,
    stored_tags: Vec<String>,
}

struct Model {
    random: Random,
    disk: SimDisk,
    clock: ManualClock,
    is_encrypted: bool,
    written: Vec<Written>,
    orders: u64,
    /// The position and the amount of each payment that a handler has got.
    shipped: Arc<Mutex<BTreeSet<(i64, u64)>>>,
}

/// One run of a release.
struct Run<'m, R: Release> {
    model: &'m mut Model,
    events: Events,
    orders: Aggregates<Order<R>>,
    view: TypedView<String, u64>,
}

impl Model {
    fn run<R: Release>(&mut self, steps: u64) -> Result<()> {
        let options = manual(&self.clock).disk(&self.disk);
        let store: Store =
            if self.is_encrypted { options.keyring(Key::from_bytes([7; 32])) } else { options }.open("/s")?;
        let config =
            if self.is_encrypted { TopicConfig::default().encrypted() } else { TopicConfig::default() };
        let events = Events::open_with(&store, "shop", config)?;
        let orders = events.aggregates::<Order<R>>();
        let config = ViewConfig::new(Json).version(R::NUMBER);
        let view = events.view_with("sums", Query::all(), config, |event, rows| {
            let facts = Vec::from_iter(event.decode_all::<R>()?.iter().flat_map(|part| part.facts().1));
            let before = rows.get(event.stream())?.unwrap_or(0);
            Ok(rows.put(event.stream(), &(before + row::<R>(&facts)))?)
        })?;
        let mut run = Run { model: self, events, orders, view };
        for _ in 0..steps {
            run.step()?;
        }
        if steps == 0 {
            run.ship();
        }
        if self.random.one_in(2) {
            self.disk = self.disk.kill();
            return Ok(());
        }
        store.close()
    }

    fn facts_of(&self, stream: &str) -> Vec<Fact> {
        let of_stream = self.written.iter().filter(|written| written.stream == stream);
        of_stream.flat_map(|written| written.facts.clone()).collect()
    }
}

impl<R: Release> Run<'_, R> {
    fn step(&mut self) -> Result<()> {
        let random = &mut self.model.random;
        let at_ms = self.events.now_ms();
        let paid = Fact::Paid { cents: 100 * (1 + random.below(9)) };
        let order = random.below(self.model.orders);
        let tag = if random.one_in(3) {
            "coupon".to_owned()
        } else {
            format!("customer:{}", random.below(CUSTOMERS))
        };
        let has_coupon = random.one_in(3);
        match random.below(12) {
            0 | 1 => self.write(self.model.orders, &[Fact::Placed { at_ms, has_coupon }]),
            2 => self.write(self.model.orders, &[Fact::Placed { at_ms, has_coupon: false }, paid]),
            3 | 4 => self.write(order, &[paid]),
            5 => self.write(order, &[Fact::Refunded]),
            6 => self.model.clock.advance(Duration::from_millis(DAY_MS as u64) * random.below(12) as u32),
            7 => self.expire()?,
            8 => self.ship(),
            9 => self.check_view(&format!("order-{order}")),
            10 if R::NUMBER > 1 && tag != "coupon" && random.one_in(3) => {
                self.events.erase_tagged([tag.as_str()])?;
                self.model.written.retain(|written| tag != format!("customer:{}", written.customer));
            }
            _ => self.check_tag(&tag)?,
        }
        Ok(())
    }

    /// Returns the answer, or checks that a newer release has written to `stream`, or to any, and is named as the cause.
    fn unless_newer<T>(&self, stream: Option<&str>, answer: Result<T>) -> Option<T> {
        let is_cause =
            |written: &Written| written.writer > R::NUMBER && stream.is_none_or(|own| own == written.stream);
        if let Err(error) = &answer {
            assert!(
                self.model.written.iter().any(is_cause) && error.to_string().contains("newer release"),
                "{error}"
            );
        }
        answer.ok()
    }

    fn write(&mut self, order: u64, facts: &[Fact]) {
        let stream = format!("order-{order}");
        let customer = order % CUSTOMERS;
        let before = self.model.facts_of(&stream);
        let Some(event) = R::of(customer, facts) else { return };
        if before.is_empty() != matches!(facts[0], Fact::Placed { .. }) {
            return;
        }
        let outcome = self.orders.command(&stream).execute(|state| {
            assert_eq!(state.facts, before);
            Ok::<_, Error>([event.clone()])
        });
        if let Some(outcome) = self.unless_newer(Some(&stream), outcome) {
            self.model.orders = self.model.orders.max(order + 1);
            self.note(outcome.positions().start, stream, &event);
        }
    }

    fn note(&mut self, position: i64, stream: String, event: &R) {
        let (customer, facts) = event.facts();
        let stored_tags = event.tags();
        self.model.written.push(Written {
            position,
            stream,
            customer,
            facts,
            writer: R::NUMBER,
            stored_tags,
        });
    }

    fn check_view(&self, stream: &str) {
        if let Some(stored) = self.unless_newer(None, self.view.get(stream)) {
            let facts = self.model.facts_of(stream);
            assert_eq!(stored, (!facts.is_empty()).then(|| row::<R>(&facts)));
        }
    }

    fn check_tag(&self, tag: &str) -> Result<()> {
        let has_tag = |written: &&Written| {
            let of_today = written.facts.iter().flat_map(|fact| R::tags_of(written.customer, *fact));
            written.stored_tags.iter().cloned().chain(of_today).any(|own| own == tag)
        };
        let expected =
            Vec::from_iter(self.model.written.iter().filter(has_tag).map(|written| written.position));
        let found =
            self.events.read(&Query::tags([tag]), ..)?.map(|event| event.map(|event| event.position()));
        assert_eq!(found.collect::<Result<Vec<_>>>()?, expected, "{tag}");
        Ok(())
    }

    fn ship(&self) {
        let shipped = Arc::clone(&self.model.shipped);
        let manager = self.events.process_manager("shipping", Query::kinds(R::SHIPPED), move |event, _| {
            for fact in event.decode_all::<R>()?.iter().flat_map(|part| part.facts().1) {
                if let Fact::Paid { cents } = fact {
                    shipped.lock().unwrap().insert((event.position(), cents));
                }
            }
            Ok(())
        });
        self.unless_newer(None, manager.catch_up());
    }

    /// Exactly the orders that are overdue by this release's rule must expire, also beside streams that it cannot read.
    fn expire(&mut self) -> Result<()> {
        let next =
            |order: &Order<R>| Some((deadline::<R>(&order.facts)?, R::of(order.customer, &[Fact::Expired])?));
        let manager =
            self.orders.deadlines("expiry", Query::stream_prefix("order-"), next)?.version(R::NUMBER);
        let from = self.events.last_position()?.map_or(0, |last| last + 1);
        for _ in 0..2 {
            self.unless_newer(None, manager.catch_up());
        }
        let is_overdue = |stream: &String| {
            let is_due =
                deadline::<R>(&self.model.facts_of(stream)).is_some_and(|due| due <= self.events.now_ms());
            is_due && self.unless_newer(Some(stream), self.orders.load(stream)).is_some()
        };
        let overdue = BTreeSet::from_iter(
            (0..self.model.orders).map(|order| format!("order-{order}")).filter(is_overdue),
        );
        let expired = self.events.read(&Query::all(), from..)?.collect::<Result<Vec<_>>>()?;
        assert_eq!(BTreeSet::from_iter(expired.iter().map(|event| event.stream().to_owned())), overdue);
        assert_eq!(expired.len(), overdue.len());
        for event in expired {
            self.note(event.position(), event.stream().to_owned(), &event.decode()?);
        }
        Ok(())
    }
}

fn history(seed: u64) -> Result<()> {
    let mut model = Model {
        random: Random(seed),
        disk: SimDisk::new(seed),
        clock: ManualClock::new(START_MS),
        is_encrypted: seed.is_multiple_of(3),
        written: Vec::new(),
        orders: 0,
        shipped: Arc::default(),
    };
    for _ in 0..6 {
        let steps = 1 + model.random.below(16);
        match model.random.below(3) {
            0 => model.run::<First>(steps)?,
            1 => model.run::<Second>(steps)?,
            _ => model.run::<Third>(steps)?,
        }
    }
    model.run::<Third>(0)?;
    let payment = |written: &Written| match written.facts.last() {
        Some(Fact::Paid { cents }) => Some((written.position, *cents)),
        _ => None,
    };
    let mut shipped = model.shipped.lock().unwrap().clone();
    shipped.retain(|(position, _)| model.written.iter().any(|written| written.position == *position));
    assert_eq!(shipped, model.written.iter().filter_map(payment).collect());
    Ok(())
}

#[test]
fn releases_that_take_turns_keep_the_meaning_of_each_event() {
    let first = seed() * 1_000;
    for seed in first..first + cases(12, 400) {
        telling(|| format!("history {seed}"), || history(seed).unwrap());
    }
}
