//! Sells the 10,000 seats of a concert to 64 buyers at once, and no seat twice, even if the program is killed.
//!
//! ```text
//! cargo run --release --features events,serde --example seats            # a store in memory
//! cargo run --release --features events,serde --example seats -- my-sale # continues after a kill
//! ```
//!
//! All sales are commands on one stream, so each decides on all sales before it. They share their syncs, and a buyer
//! gets a seat or a refusal only when that answer is durable.

use logstead::Store;
use logstead::events::{Aggregates, EventType, Events, TypedAggregate};
use serde::{Deserialize, Serialize};

/// The test is not optimized, and sells fewer.
const SEATS: u32 = if cfg!(test) { 1_000 } else { 10_000 };
const BUYERS: u32 = 64;
const CONCERT: &str = "concert-1";

#[derive(Serialize, Deserialize)]
struct Sold {
    seat: u32,
    buyer: u32,
}

impl EventType for Sold {}

#[derive(Clone, Default)]
struct Concert {
    sold: u32,
}

impl TypedAggregate for Concert {
    type Event = Sold;

    fn apply(&mut self, _: &Sold) {
        self.sold += 1;
    }
}

enum NoSeat {
    SoldOut,
    Store(logstead::Error),
}

impl From<logstead::Error> for NoSeat {
    fn from(error: logstead::Error) -> NoSeat {
        NoSeat::Store(error)
    }
}

/// Sells the next seat, and returns its number. A request that is repeated gets the same seat again.
fn buy(concerts: &Aggregates<Concert>, buyer: u32, request: u32) -> Result<u32, NoSeat> {
    let sale = concerts.command(CONCERT).once(format!("{buyer}-{request}")).execute(|concert| {
        if concert.sold == SEATS {
            return Err(NoSeat::SoldOut);
        }
        Ok([Sold { seat: concert.sold + 1, buyer }])
    })?;
    Ok(sale.events()[0].seat)
}

/// Lets each buyer ask for seats until there are none, and tells `confirm` each buyer and seat. After a restart the
/// buyers repeat their requests, because they may have missed an answer.
fn sell_out(store: &Store, confirm: impl Fn(u32, u32) + Sync) -> logstead::Result<()> {
    let concerts = Events::open(store, "tickets")?.aggregates::<Concert>();
    let buy_all = |buyer| {
        for request in 0.. {
            match buy(&concerts, buyer, request) {
                Ok(seat) => confirm(buyer, seat),
                Err(NoSeat::SoldOut) => break,
                Err(NoSeat::Store(error)) => return Err(error),
            }
        }
        Ok(())
    };
    std::thread::scope(|scope| {
        let buyers = Vec::from_iter((0..BUYERS).map(|buyer| scope.spawn(move || buy_all(buyer))));
        buyers.into_iter().try_for_each(|buyer| buyer.join().expect("a buyer has panicked"))
    })
}

fn main() -> logstead::Result<()> {
    let store = std::env::args_os().nth(1).map_or_else(Store::in_memory, Store::open)?;
    let began = std::time::Instant::now();
    sell_out(&store, |buyer, seat| {
        if seat % 1_000 == 0 {
            println!("buyer {buyer} has seat {seat}");
        }
    })?;
    println!("all {SEATS} seats are sold, after {:.2?}", began.elapsed());
    store.close()
}

#[cfg(test)]
#[allow(clippy::unwrap_used, reason = "a test may panic")]
mod tests {
    use std::io::{BufRead, BufReader};
    use std::process::{Command, Stdio};
    use std::sync::Mutex;

    use super::*;

    /// This is not a test. It is the process that sells seats until it is killed.
    #[test]
    #[ignore = "the child process of the next test"]
    fn sells_until_killed() {
        let Some(dir) = std::env::var_os("LOGSTEAD_SEATS") else { return };
        sell_out(&Store::open(dir).unwrap(), |buyer, seat| println!("\nsold {seat} {buyer}")).unwrap();
    }

    #[test]
    fn each_seat_is_sold_once_and_each_buyer_keeps_the_seats_from_before_a_kill() {
        let dir = tempfile::tempdir().unwrap();
        let mut child = Command::new(std::env::current_exe().unwrap())
            .args(["sells_until_killed", "--ignored", "--nocapture"])
            .env("LOGSTEAD_SEATS", dir.path())
            .stdout(Stdio::piped())
            .spawn()
            .unwrap();
        let mut lines = BufReader::new(child.stdout.take().unwrap()).lines();
        let sale = |line: String| {
            let (seat, buyer) = line.strip_prefix("sold ")?.split_once(' ')?;
            Some((seat.parse::<u32>().unwrap(), buyer.parse::<u32>().unwrap()))
        };
        let before_kill = Vec::from_iter(lines.by_ref().map(Result::unwrap).filter_map(sale).take(300));
        child.kill().unwrap();
        child.wait().unwrap();
        assert_eq!(before_kill.len(), 300);

        let store = Store::open(dir.path()).unwrap();
        let sales = Mutex::new(Vec::new());
        sell_out(&store, |buyer, seat| sales.lock().unwrap().push((seat, buyer))).unwrap();
        let mut sales = sales.into_inner().unwrap();
        sales.sort_unstable();
        assert!(sales.iter().map(|(seat, _)| *seat).eq(1..=SEATS));
        assert!(before_kill.iter().all(|sale| sales.binary_search(sale).is_ok()));
        assert_eq!(Events::open(&store, "tickets").unwrap().version(CONCERT).unwrap(), u64::from(SEATS));
    }
}
