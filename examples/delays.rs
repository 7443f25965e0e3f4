//! A live table of the delays of each carrier, from real flight data.
//!
//! ```text
//! cargo run --release --features stream --example delays
//! cargo run --release --features stream --example delays -- my-flights.csv data-directory
//! ```
//!
//! One thread writes the flights into a topic, as an airport would over a year. The application sums up the
//! delays of each carrier while the flights come in. The table is printed again and again until all flights are
//! counted. With a data directory, a second run continues with the sums of the first one.

// The crate itself may not read files in this way, but a program that uses it may.
#![allow(clippy::disallowed_methods, reason = "the input file does not belong to a store")]

use std::error::Error;
use std::time::Duration;

use logstead::stream::{Builder, Json};
use logstead::{Record, Store, TopicConfig};
use serde::{Deserialize, Serialize};

const SAMPLE: &str = concat!(env!("CARGO_MANIFEST_DIR"), "/examples/data/flights-sample.csv");

/// A row of the file.
#[derive(Serialize, Deserialize)]
struct Flight {
    carrier: String,
    /// In minutes. `None` if the flight was cancelled.
    delay: Option<i64>,
}

/// The flights of a carrier that departed.
#[derive(Clone, Default, Debug, PartialEq, Serialize, Deserialize)]
struct Delays {
    flights: u64,
    minutes: i64,
    /// The longest delay.
    worst: i64,
}

impl Json for Flight {}
impl Json for Delays {}

impl Delays {
    fn add(mut self, flight: &Flight) -> Self {
        self.flights += 1;
        let delay = flight.delay.unwrap_or_default();
        self.minutes += delay;
        self.worst = self.worst.max(delay);
        self
    }

    fn mean(&self) -> f64 {
        self.minutes as f64 / self.flights.max(1) as f64
    }
}

fn main() -> Result<(), Box<dyn Error>> {
    let mut args = std::env::args().skip(1);
    let csv = std::fs::read_to_string(args.next().unwrap_or_else(|| SAMPLE.to_owned()))?;
    let store = args.next().map_or_else(Store::in_memory, Store::open)?;
    store.declare_topic("flights", TopicConfig::default().partitions(4))?;
    run(&store, &csv, |carriers| {
        println!("\ncarrier   flights   mean delay      longest");
        for (carrier, delays) in carriers {
            println!("{carrier:<7} {:>9} {:>8.1} min {:>8} min", delays.flights, delays.mean(), delays.worst);
        }
    })?;
    store.close()?;
    Ok(())
}

fn topology() -> Builder {
    let app = Builder::new("delays");
    app.stream::<(), Flight>("flights")
        .filter(|_, flight| flight.delay.is_some())
        .group_by(|_, flight| flight.carrier.clone())
        .aggregate(Delays::default, |_, flight, delays| delays.add(flight))
        .named("carriers");
    app
}

/// Writes the flights, and shows the table until all of them are counted.
fn run(
    store: &Store,
    csv: &str,
    mut show: impl FnMut(&[(String, Delays)]),
) -> Result<Vec<(String, Delays)>, Box<dyn Error>> {
    let running = topology().start(store)?;
    let delays = running.table::<String, Delays>("carriers")?;
    std::thread::scope(|scope| {
        let writer = scope.spawn(|| write(store, csv).map_err(|error| error.to_string()));
        loop {
            let written = writer.is_finished();
            let counted = running.wait_caught_up(Duration::from_millis(100))?;
            let rows = delays.rows()?.into_iter();
            let mut carriers: Vec<_> = rows.map(|row| (row.key, row.value)).collect();
            carriers.sort_by(|a, b| a.0.cmp(&b.0));
            show(&carriers);
            if written && counted {
                writer.join().map_err(|_| "the writer panicked")??;
                running.stop()?;
                return Ok(carriers);
            }
        }
    })
}

/// Sends every row of the file, with the hour of its departure as its timestamp.
fn write(store: &Store, csv: &str) -> Result<(), Box<dyn Error>> {
    let producer = store.producer()?;
    for row in csv.lines().skip(1) {
        let fields: Vec<&str> = row.split(',').collect();
        let [_, _, _, _, _, delay, _, _, _, carrier, _, _, _, _, _, _, _, _, hour] = fields[..] else {
            return Err(format!("{} fields, not 19: {row}", fields.len()).into());
        };
        let hour: jiff::Timestamp = hour.parse()?;
        let flight = Flight { carrier: carrier.to_owned(), delay: delay.parse().ok() };
        let value = serde_json::to_vec(&flight)?;
        producer.send(Record::to("flights").value(&value).timestamp_ms(hour.as_millisecond()))?;
    }
    producer.close()?;
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn every_flight_that_departed_is_counted_once() {
        let csv = std::fs::read_to_string(SAMPLE).unwrap();
        let delays = csv.lines().skip(1).filter_map(|row| row.split(',').nth(5)?.parse::<i64>().ok());
        let (flights, minutes) =
            delays.fold((0, 0), |(flights, minutes), delay| (flights + 1, minutes + delay));
        let store = Store::in_memory().unwrap();
        store.create_topic("flights", TopicConfig::default().partitions(4)).unwrap();
        let carriers = run(&store, &csv, |_| ()).unwrap();
        assert_eq!(carriers.iter().map(|(_, delays)| delays.flights).sum::<u64>(), flights);
        assert_eq!(carriers.iter().map(|(_, delays)| delays.minutes).sum::<i64>(), minutes);
    }
}
