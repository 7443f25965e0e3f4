//! Seven queries of the Nexmark benchmark, on JSON events of an auction site in one partition.
//!
//! Each side reads a topic and writes its results to another one. They must equal those of the loop by hand.

mod by_hand;
pub(super) mod kafka;
mod topologies;

use std::collections::BTreeMap;

use logstead::stream::Builder;
use logstead::{Record, Store, Topic, TopicConfig};
use nexmark::config::NexmarkConfig;
use nexmark::event::{Auction, Bid, Person};

use crate::step::{Group, Step, Workload, rate_of, report};

pub const GROUP: Group = Group::of(&[Workload { id: "nexmark", sides, run }]);

const QUERIES: [&str; 7] = ["q1", "q2", "q3", "q5", "q7", "q8", "q11"];
/// The time of the first event. 10,000 events follow in each second.
const START_MS: i64 = 1_700_000_000_000;
/// The size of windows, and the gap between sessions.
const WINDOW_MS: i64 = 10_000;
/// The distance between hopping windows.
const HOP_MS: i64 = 2_000;

fn sides() -> Vec<&'static str> {
    ["logstead", "by hand"].into_iter().chain(kafka::tools().map(|_| "Kafka Streams")).collect()
}

fn run(step: &Step<'_>) {
    let (store, count) = (Store::open(step.dir.join("store")).unwrap(), step.size.records);
    let topic = |name: &str| store.create_topic(name, TopicConfig::keep_all()).unwrap();
    let (input, producer) = (topic("events"), store.producer().unwrap());
    let config = NexmarkConfig { base_time: START_MS as u64, ..Default::default() };
    let mut end_ms = START_MS;
    for event in nexmark::EventGenerator::new(config).take(count as usize) {
        end_ms = event.timestamp() as i64;
        producer
            .send(Record::to(&input).value(&serde_json::to_vec(&event).unwrap()).timestamp_ms(end_ms))
            .unwrap();
    }
    producer.flush().unwrap();
    let theirs = (step.side == "Kafka Streams").then(|| kafka::run(step.dir, &input, &QUERIES));
    for query in QUERIES {
        let expected = topic(&format!("{query}-expected"));
        let by_hand = rate_of(count, || by_hand::run(query, &input, &expected, &producer));
        let expected = Results::of(&expected, end_ms);
        let (rate, found) = match &theirs {
            Some(theirs) => theirs.read(query, end_ms),
            None if step.side == "by hand" => (by_hand, expected.clone()),
            None => {
                let (app, output) = (Builder::new(query), topic(query));
                topologies::build(&app, query, input.name(), output.name());
                (super::rate_of_app(app, &store, count), Results::of(&output, end_ms))
            }
        };
        let (found, expected) = (found.rows, expected.rows);
        let wrong = expected.iter().find(|(key, value)| found.get(*key) != Some(value));
        assert!(
            !expected.is_empty() && found == expected,
            "{query}: {} results, and {wrong:?} is missing",
            found.len()
        );
        report(&format!("nexmark-{query}"), rate);
    }
}

/// The output of a query. A result without a key is counted. Of the others, the last value of each key is kept.
#[derive(Clone)]
struct Results {
    rows: BTreeMap<String, String>,
    closed_ms: i64,
}

impl Results {
    /// A key begins with the time at which its window closes. The windows of the last seconds are left out.
    fn new(end_ms: i64) -> Results {
        Results { rows: BTreeMap::new(), closed_ms: end_ms - 5_000 }
    }

    fn of(topic: &Topic, end_ms: i64) -> Results {
        let mut results = Results::new(end_ms);
        super::scan(topic, |record| {
            let text = |bytes: Option<_>| str::from_utf8(bytes.unwrap_or_default()).unwrap();
            results.add(text(record.key()), text(record.value()));
        });
        results
    }

    fn add(&mut self, key: &str, value: &str) {
        if key.is_empty() {
            self.rows.entry(value.to_owned()).or_default().push('+');
        } else if key.split(' ').next().unwrap().parse::<i64>().unwrap() <= self.closed_ms {
            self.rows.insert(key.to_owned(), value.to_owned());
        }
    }
}

// The functions of the queries, which the topologies and the loop by hand share.

fn in_euros(bid: &Bid) -> (usize, usize, usize, u64, String) {
    (bid.auction, bid.bidder, bid.price * 908 / 1_000, bid.date_time, bid.extra.clone())
}

fn selected(bid: &Bid) -> Option<(usize, usize)> {
    bid.auction.is_multiple_of(123).then_some((bid.auction, bid.price))
}

fn local_seller(person: &Person) -> Option<(u64, String)> {
    let Person { id, name, city, state, .. } = person;
    ["or", "id", "ca"].contains(&state.as_str()).then(|| (*id as u64, format!("{name},{city},{state}")))
}

fn sale_in_category(auction: &Auction) -> Option<(u64, u64)> {
    (auction.category == 10).then_some((auction.seller as u64, auction.id as u64))
}

fn window_end(time_ms: i64) -> i64 {
    (time_ms / WINDOW_MS + 1) * WINDOW_MS
}

fn person_in_window(time_ms: u64, person: usize) -> String {
    format!("{} {person}", window_end(time_ms as i64))
}

fn session_key(bidder: u64, start_ms: i64, end_ms: i64) -> String {
    format!("{} {start_ms} {bidder}", end_ms + WINDOW_MS)
}
