//! The queries as loops with hash maps. They keep no state on disk, and rely on the order of the events.

use std::collections::{HashMap, HashSet};

use logstead::{Producer, Record, Topic};
use nexmark::event::{Bid, Event};

use super::{
    HOP_MS, WINDOW_MS, in_euros, local_seller, person_in_window, sale_in_category, selected, session_key,
    window_end,
};

pub fn run(query: &str, input: &Topic, output: &Topic, producer: &Producer) {
    let send =
        |key: &str, value: &str| drop(producer.send(Record::to(output).key(key).value(value)).unwrap());
    match query {
        "q1" => bids(input, |bid| send("", &json(&in_euros(&bid)))),
        "q2" => bids(input, |bid| selected(&bid).iter().for_each(|row| send("", &json(row)))),
        "q3" => local_sales(input, send),
        "q5" => most_bids(input, send),
        "q7" => highest_bids(input, send),
        "q8" => new_sellers(input, send),
        _ => sessions(input, send),
    }
    producer.flush().unwrap();
}

fn json(row: &impl serde::Serialize) -> String {
    serde_json::to_string(row).unwrap()
}

fn events(input: &Topic, mut see: impl FnMut(Event)) {
    crate::service::scan(input, |record| see(serde_json::from_slice(record.value().unwrap()).unwrap()));
}

fn bids(input: &Topic, mut see: impl FnMut(Bid)) {
    events(input, |event| {
        if let Event::Bid(bid) = event {
            see(bid);
        }
    });
}

fn local_sales(input: &Topic, send: impl Fn(&str, &str)) {
    let mut sellers = HashMap::<u64, (Option<String>, Vec<u64>)>::new();
    events(input, |event| {
        let found = match event {
            Event::Person(person) => local_seller(&person).map(|(id, seller)| (id, Some(seller), None)),
            Event::Auction(auction) => sale_in_category(&auction).map(|(id, sale)| (id, None, Some(sale))),
            Event::Bid(_) => None,
        };
        let Some((id, seller, sale)) = found else { return };
        let (known, waiting) = sellers.entry(id).or_default();
        *known = known.take().or(seller);
        waiting.extend(sale);
        if let Some(seller) = known {
            waiting.drain(..).for_each(|sale| send("", &format!("{seller},{sale}")));
        }
    });
}

fn most_bids(input: &Topic, send: impl Fn(&str, &str)) {
    let mut windows = HashMap::<i64, HashMap<usize, u64>>::new();
    bids(input, |bid| {
        for hops in 1..=WINDOW_MS / HOP_MS {
            let end = (bid.date_time as i64 / HOP_MS + hops) * HOP_MS;
            *windows.entry(end).or_default().entry(bid.auction).or_default() += 1;
        }
    });
    for (end, counts) in windows {
        send(&end.to_string(), &json(&counts.into_iter().map(|(auction, count)| (count, auction)).max()));
    }
}

fn highest_bids(input: &Topic, send: impl Fn(&str, &str)) {
    let mut windows = HashMap::<i64, (usize, usize)>::new();
    bids(input, |bid| {
        let best = windows.entry(window_end(bid.date_time as i64)).or_default();
        *best = (bid.price, bid.auction).max(*best);
    });
    windows.iter().for_each(|(end, best)| send(&end.to_string(), &json(best)));
}

fn new_sellers(input: &Topic, send: impl Fn(&str, &str)) {
    let (mut names, mut sellers) = (Vec::new(), HashSet::new());
    events(input, |event| match event {
        Event::Person(person) => names.push((person_in_window(person.date_time, person.id), person.name)),
        Event::Auction(auction) => drop(sellers.insert(person_in_window(auction.date_time, auction.seller))),
        Event::Bid(_) => {}
    });
    names.iter().filter(|(key, _)| sellers.contains(key)).for_each(|(key, name)| send(key, name));
}

fn sessions(input: &Topic, send: impl Fn(&str, &str)) {
    let close =
        |bidder, (start, end, count): (i64, i64, u64)| send(&session_key(bidder, start, end), &json(&count));
    let mut open = HashMap::new();
    bids(input, |bid| {
        let (bidder, time) = (bid.bidder as u64, bid.date_time as i64);
        let session = open.entry(bidder).or_insert((time, time, 0));
        if time - session.1 > WINDOW_MS {
            close(bidder, std::mem::replace(session, (time, time, 0)));
        }
        *session = (session.0, time, session.2 + 1);
    });
    open.into_iter().for_each(|(bidder, session)| close(bidder, session));
}
