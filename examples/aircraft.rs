//! An event-sourced fleet: every aircraft of the flights data is an aggregate with a stream of its own.
//!
//! ```text
//! cargo run --release --features events --example aircraft                # the sample in this repository
//! cargo run --release --features events --example aircraft -- flights.csv # the full set, with 336,776 flights
//! ```
//!
//! Each row of the file is a command for its aircraft. It becomes the event `flown` or `cancelled`. After every 50,000
//! miles the aircraft also needs an inspection: this rule depends on all earlier events of the stream.

// The crate itself may not read files in this way, but a program that uses it may.
#![allow(clippy::disallowed_methods, reason = "the input file does not belong to a store")]

use std::error::Error;
use std::time::Instant;

use logstead::events::{Aggregate, Event, Events, Query, RecordedEvent};
use logstead::{Durability, Store, TopicConfig};

const SAMPLE: &str = concat!(env!("CARGO_MANIFEST_DIR"), "/examples/data/flights-sample.csv");
const MILES_BETWEEN_INSPECTIONS: u64 = 50_000;

type Failure = Box<dyn Error + Send + Sync>;

#[derive(Clone, Debug, Default, PartialEq)]
struct Aircraft {
    flights: u64,
    cancelled: u64,
    miles: u64,
    inspections: u64,
}

/// The events of an aircraft.
enum Log {
    Flown { route: String, miles: u64 },
    Cancelled { route: String },
    InspectionDue,
}

/// A row of the file.
struct Flight<'r> {
    tail: &'r str,
    route: String,
    miles: u64,
    has_departed: bool,
}

impl<'r> Flight<'r> {
    /// Returns `None` for the few rows that name no aircraft.
    fn parse(row: &'r str) -> Result<Option<Flight<'r>>, Failure> {
        let fields: Vec<&str> = row.split(',').collect();
        let [_, _, _, departure, _, _, _, _, _, _, _, tail, from, to, _, miles, ..] = fields[..] else {
            return Err(format!("not a row of the flights data: {row}").into());
        };
        let is_given = |field: &str| !field.is_empty() && field != "NA";
        if !is_given(tail) {
            return Ok(None);
        }
        Ok(Some(Flight {
            tail,
            route: format!("{from}-{to}"),
            miles: miles.parse()?,
            has_departed: is_given(departure),
        }))
    }
}

impl Aircraft {
    fn take(&self, flight: &Flight<'_>) -> Vec<Log> {
        let route = flight.route.clone();
        if !flight.has_departed {
            return vec![Log::Cancelled { route }];
        }
        let mut events = vec![Log::Flown { route, miles: flight.miles }];
        if (self.miles + flight.miles) / MILES_BETWEEN_INSPECTIONS > self.inspections {
            events.push(Log::InspectionDue);
        }
        events
    }
}

impl Aggregate for Aircraft {
    type Event = Log;

    fn apply(&mut self, event: &Log) {
        match event {
            Log::Flown { miles, .. } => {
                self.flights += 1;
                self.miles += miles;
            }
            Log::Cancelled { .. } => self.cancelled += 1,
            Log::InspectionDue => self.inspections += 1,
        }
    }

    fn encode(event: &Log) -> Event {
        match event {
            Log::Flown { route, miles } => Event::new("flown", miles.to_string()).tag(route),
            Log::Cancelled { route } => Event::new("cancelled", "").tag(route),
            Log::InspectionDue => Event::new("inspection due", ""),
        }
    }

    fn decode(event: &RecordedEvent) -> Result<Log, Failure> {
        let route = event.tags().next().unwrap_or_default().to_owned();
        match event.kind() {
            "flown" => Ok(Log::Flown { route, miles: std::str::from_utf8(event.data())?.parse()? }),
            "cancelled" => Ok(Log::Cancelled { route }),
            "inspection due" => Ok(Log::InspectionDue),
            kind => Err(format!("{kind} is no event of an aircraft").into()),
        }
    }
}

/// Executes a command for each row, and returns the number of rows that name an aircraft.
fn fly(events: &Events, csv: &str) -> Result<usize, Failure> {
    let fleet = events.aggregates::<Aircraft>();
    let mut flights = 0;
    for row in csv.lines().skip(1) {
        if let Some(flight) = Flight::parse(row)? {
            fleet.execute(flight.tail, |aircraft| Ok::<_, Failure>(aircraft.take(&flight)))?;
            flights += 1;
        }
    }
    Ok(flights)
}

fn main() -> Result<(), Failure> {
    let file = std::env::args().nth(1).unwrap_or_else(|| SAMPLE.to_owned());
    let csv = std::fs::read_to_string(file)?;
    let store = Store::in_memory()?;
    let config = TopicConfig::default().durability(Durability::PageCache);
    let events = Events::open_with(&store, "aircraft", config)?;
    let start = Instant::now();
    let flights = fly(&events, &csv)?;
    println!("{flights} flights in {:.1?}", start.elapsed());

    // All flights of a route, whatever the aircraft.
    let route = Query::matching(["flown"], ["JFK-LAX"]);
    println!("{} of them from JFK to LAX", events.read(&route, ..)?.count());
    let tail = events.read(&route, ..)?.next_back().transpose()?;
    if let Some(tail) = tail.as_ref().map(RecordedEvent::stream) {
        let start = Instant::now();
        let aircraft = events.aggregates::<Aircraft>().load(tail)?;
        println!("the last one was {tail}, loaded in {:.1?}: {aircraft:?}", start.elapsed());
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use std::collections::HashMap;

    use super::*;

    #[test]
    fn each_aircraft_has_all_its_flights() {
        let csv = std::fs::read_to_string(SAMPLE).unwrap();
        let csv = csv.lines().take(3_000).collect::<Vec<_>>().join("\n");
        let events = Events::open(&Store::in_memory().unwrap(), "aircraft").unwrap();
        let flights = fly(&events, &csv).unwrap();
        let mut expected: HashMap<&str, Aircraft> = HashMap::new();
        for flight in csv.lines().skip(1).filter_map(|row| Flight::parse(row).unwrap()) {
            let aircraft = expected.entry(flight.tail).or_default();
            aircraft.flights += u64::from(flight.has_departed);
            aircraft.cancelled += u64::from(!flight.has_departed);
            aircraft.miles += if flight.has_departed { flight.miles } else { 0 };
            aircraft.inspections = aircraft.miles / MILES_BETWEEN_INSPECTIONS;
        }
        let fleet = events.aggregates::<Aircraft>();
        for (tail, aircraft) in &expected {
            assert_eq!(*fleet.load(tail).unwrap(), *aircraft, "{tail}");
        }
        assert_eq!(expected.values().map(|a| a.flights + a.cancelled).sum::<u64>(), flights as u64);
        assert!(flights > 100);
    }
}
