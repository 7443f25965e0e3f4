//! Queries of the Nexmark benchmark, on events of an auction site, give the results of a plain loop.

use std::collections::BTreeMap;
use std::time::Duration;

use logstead::Record;
use logstead::pool::HandlerError;
use logstead::stream::{
    AppConfig, Builder, Hopping, JoinWithin, Ranking, Serde, Session, Tumbling, Windowed,
};

use super::{run, store, values};
use crate::common::{Random, cases, seed, soak};

const GRACE_MS: u64 = 1_000;
/// The input covers 100 s. Windows that end after this time are not compared, because they may still be open.
const CLOSED: u64 = 98_000;

const PERSON: u64 = 0;
const AUCTION: u64 = 1;
const BID: u64 = 2;

#[derive(Clone, Copy)]
struct Event {
    kind: u64,
    time: u64,
    /// The new person, the seller, or the bidder.
    person: u64,
    auction: u64,
    /// The state of a person, the category of an auction, or the price of a bid.
    number: u64,
}

impl Serde for Event {
    fn encode(&self, out: &mut Vec<u8>) {
        [self.kind, self.time, self.person, self.auction, self.number]
            .iter()
            .for_each(|field| field.encode(out));
    }

    fn decode(bytes: &[u8]) -> Result<Self, HandlerError> {
        let field = |index: usize| u64::decode(&bytes[8 * index..][..8]);
        Ok(Event {
            kind: field(0)?,
            time: field(1)?,
            person: field(2)?,
            auction: field(3)?,
            number: field(4)?,
        })
    }
}

/// Of 50 events, one is a person and three are auctions. Most events concern the newest of these. An event can be up
/// to half of the grace period older than those before it.
fn events(count: u64, random: &mut Random) -> Vec<Event> {
    let event = |n: u64| {
        let (people, auctions) = (n / 50, n / 50 * 3 + (n % 50).min(3));
        let time = n * 100_000 / count + random.below(GRACE_MS / 2);
        let (person, auction) =
            (people.saturating_sub(random.below(6)), auctions.saturating_sub(random.below(10)));
        match n % 50 {
            0 => Event { kind: PERSON, time, person: people, auction: 0, number: random.below(6) },
            1..=3 => Event { kind: AUCTION, time, person, auction: auctions, number: 10 + random.below(3) },
            _ => Event { kind: BID, time, person, auction, number: random.below(1_000_000) },
        }
    };
    // Time advances in each task on its own, so the input ends with bids for all of them.
    let last = |n| Event { kind: BID, time: 100_500, person: count + n, auction: count + n, number: 1 };
    (0..count).map(event).chain((0..32).map(last)).collect()
}

fn window_end(time: u64) -> u64 {
    (time / 10_000 + 1) * 10_000
}

/// Each result has the query as its key. Its value begins with the end of its window, or with 0.
fn queries() -> Builder {
    let app = Builder::new("nexmark");
    let events = app.stream::<(), Event>("events");
    let [people, auctions, bids] =
        [PERSON, AUCTION, BID].map(|kind| events.filter(move |(), event| event.kind == kind));
    let line = |query: &str, text: String| (query.to_owned(), text);

    bids.map(move |(), bid| {
        line("q1", format!("0 {} {} {}", bid.auction, bid.person, bid.number * 908 / 1_000))
    })
    .to("out");
    let chosen = move |(): &(), bid: &Event| {
        bid.auction.is_multiple_of(23).then(|| line("q2", format!("0 {} {}", bid.auction, bid.number)))
    };
    bids.filter_map(chosen).to("out");

    let local = people.filter(|(), person| person.number < 3).select_key(|(), person| person.person);
    let offers = auctions.filter(|(), auction| auction.number == 10).select_key(|(), auction| auction.person);
    let suggestions =
        local.join(&offers, JoinWithin::of_hours(24).grace_ms(GRACE_MS), |_, offer| offer.auction);
    suggestions.map(move |person, auction| line("q3", format!("0 {person} {auction}"))).to("out");

    let hopping = Hopping::of_seconds(10).every_seconds(2).grace_ms(GRACE_MS);
    let by_auction =
        bids.group_by(|(), bid| bid.auction).windowed_by(hopping).retention(Duration::from_secs(200));
    by_auction.count().top(1, |auction, count| (*count, *auction)).named("q5");

    let tumbling = Tumbling::of_seconds(10).grace_ms(GRACE_MS);
    let prices =
        bids.map_values(|(), bid| bid.number).group_all().windowed_by(tumbling).emit_on_window_close();
    let highest = prices.reduce(|best, next| best.max(*next)).to_stream().flatten();
    highest.map(move |window, price| line("q7", format!("{} {price}", window.end))).to("out");

    let in_window = |(): &(), event: &Event| format!("{} {}", window_end(event.time), event.person);
    let within = JoinWithin::of_seconds(10).grace_ms(GRACE_MS);
    let new_sellers =
        people.select_key(in_window).join(&auctions.select_key(in_window), within, |_, new| new.auction);
    new_sellers.map(move |seller, auction| line("q8", format!("{seller} {auction}"))).to("out");

    let sessions = bids.group_by(|(), bid| bid.person).by_session(Session::of_seconds(10).grace_ms(GRACE_MS));
    let sessions = sessions.count().suppress_until_window_closes().to_stream().flatten();
    sessions
        .map(move |at, count| line("q11", format!("{} {} {} {count}", at.end + 10_000, at.start, at.key)))
        .to("out");
    app
}

fn plain_loop(events: &[Event]) -> BTreeMap<String, Vec<String>> {
    let mut results: BTreeMap<String, Vec<String>> = BTreeMap::new();
    let mut add = |query: &str, text: String| results.entry(query.to_owned()).or_default().push(text);
    let of_kind = |kind| events.iter().filter(move |event| event.kind == kind);
    let people: BTreeMap<u64, &Event> = of_kind(PERSON).map(|person| (person.person, person)).collect();
    for Event { time, person, auction, number, .. } in of_kind(AUCTION) {
        if *number == 10 && people[person].number < 3 {
            add("q3", format!("0 {person} {auction}"));
        }
        if window_end(*time) == window_end(people[person].time) {
            add("q8", format!("{} {person} {auction}", window_end(*time)));
        }
    }
    let (mut counts, mut prices) = (BTreeMap::<u64, BTreeMap<u64, u64>>::new(), BTreeMap::<u64, u64>::new());
    let mut times: BTreeMap<u64, Vec<u64>> = BTreeMap::new();
    for &Event { time, person, auction, number: price, .. } in of_kind(BID) {
        add("q1", format!("0 {auction} {person} {}", price * 908 / 1_000));
        if auction % 23 == 0 {
            add("q2", format!("0 {auction} {price}"));
        }
        for start in (0..=time).step_by(2_000).filter(|start| time < start + 10_000) {
            *counts.entry(start + 10_000).or_default().entry(auction).or_default() += 1;
        }
        let highest = prices.entry(window_end(time)).or_default();
        *highest = price.max(*highest);
        times.entry(person).or_default().push(time);
    }
    for (end, counts) in counts {
        let (count, auction) = counts.into_iter().map(|(auction, count)| (count, auction)).max().unwrap();
        add("q5", format!("{end} {auction} {count}"));
    }
    prices.into_iter().for_each(|(end, price)| add("q7", format!("{end} {price}")));
    for (person, mut times) in times {
        times.sort_unstable();
        for session in times.chunk_by(|a, b| b - a <= 10_000) {
            add(
                "q11",
                format!("{} {} {person} {}", session[session.len() - 1] + 10_000, session[0], session.len()),
            );
        }
    }
    results
}

fn closed(mut results: BTreeMap<String, Vec<String>>) -> BTreeMap<String, Vec<String>> {
    for lines in results.values_mut() {
        lines.retain(|line| line.split(' ').next().unwrap().parse::<u64>().unwrap() <= CLOSED);
        lines.sort();
    }
    results
}

#[test]
fn seven_queries_give_the_results_of_a_plain_loop_with_four_partitions_and_two_threads() {
    let mut random = Random(seed());
    let events = events(
        if soak() { 200_000 } else { crate::common::plain_or(1_000, cases(3_000, 30_000)) as u64 },
        &mut random,
    );
    let store = store(&[("events", 4), ("out", 4)]);
    let producer = store.producer().unwrap();
    for event in &events {
        let mut bytes = Vec::new();
        event.encode(&mut bytes);
        let record = Record::to("events").partition(random.below(4) as i32).timestamp_ms(event.time as i64);
        producer.send(record.value(&bytes)).unwrap();
    }
    producer.flush().unwrap();

    let running = run(queries(), &store, AppConfig::default().threads(2));
    let mut results = values(&store, "out");
    let hottest = running.table::<Windowed<()>, Ranking<u64, u64>>("q5").unwrap().rows().unwrap().into_iter();
    let hottest =
        hottest.map(|row| format!("{} {} {}", row.key.end, row.value.rows[0].0, row.value.rows[0].1));
    results.insert("q5".to_owned(), hottest.collect());
    let results = closed(results);
    assert_eq!((results.len(), running.skipped()), (7, 0));
    for (query, expected) in closed(plain_loop(&events)) {
        assert!(!expected.is_empty());
        assert_eq!(results[&query], expected, "{query}, LOGSTEAD_SEED={}", seed());
    }
}
