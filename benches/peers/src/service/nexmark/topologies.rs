//! The queries as stream applications.

use logstead::stream::{Builder, Hopping, JoinWithin, Json, Session, Tumbling};
use nexmark::event::{Auction, Bid, Event, Person};
use serde::{Deserialize, Serialize};

use super::{
    HOP_MS, WINDOW_MS, in_euros, local_seller, person_in_window, sale_in_category, selected, session_key,
};

#[derive(Serialize, Deserialize)]
#[serde(transparent)]
struct Input(Event);

impl Json for Input {}

impl Input {
    fn person(&self) -> Option<&Person> {
        if let Event::Person(person) = &self.0 { Some(person) } else { None }
    }

    fn auction(&self) -> Option<&Auction> {
        if let Event::Auction(auction) = &self.0 { Some(auction) } else { None }
    }

    fn bid(&self) -> Option<&Bid> {
        if let Event::Bid(bid) = &self.0 { Some(bid) } else { None }
    }
}

pub fn build(app: &Builder, query: &str, input: &str, output: &str) {
    let (events, window_ms) = (app.stream::<(), Input>(input), WINDOW_MS as u64);
    let bids_by =
        |key: fn(&Bid) -> usize| events.filter_map(move |(), input| Some((key(input.bid()?) as u64, ())));
    match query {
        "q1" => events.filter_map_values(|(), input| input.bid().map(in_euros)).to(output),
        "q2" => events.filter_map_values(|(), input| input.bid().and_then(selected)).to(output),
        "q3" => {
            let sellers = events.filter_map(|(), input| local_seller(input.person()?));
            let sales = events.filter_map(|(), input| sale_in_category(input.auction()?));
            let joined = sellers.join(&sales, JoinWithin::of_hours(24).grace_ms(0), |seller, sale| {
                format!("{seller},{sale}")
            });
            joined.select_key(|_, _| ()).to(output);
        }
        "q5" => bids_by(|bid| bid.auction)
            .group_by_key()
            .windowed_by(Hopping::of_ms(window_ms).every_ms(HOP_MS as u64).grace_ms(0))
            .emit_on_window_close()
            .count()
            .to_stream()
            .filter_map(|window, count| Some((window.end.to_string(), ((*count)?, window.key))))
            .group_by_key()
            .reduce(|best, new| best.max(*new))
            .to_stream()
            .to(output),
        "q7" => events
            .filter_map_values(|(), input| input.bid().map(|bid| (bid.price, bid.auction)))
            .group_all()
            .windowed_by(Tumbling::of_ms(window_ms).grace_ms(0))
            .emit_on_window_close()
            .reduce(|best, new| best.max(*new))
            .to_stream()
            .select_key(|window, _| window.end.to_string())
            .to(output),
        "q8" => {
            let names = events.filter_map(|(), input| {
                input
                    .person()
                    .map(|person| (person_in_window(person.date_time, person.id), person.name.clone()))
            });
            let sellers = events.filter_map(|(), input| {
                input.auction().map(|auction| (person_in_window(auction.date_time, auction.seller), 0_u8))
            });
            names.join(&sellers, JoinWithin::of_ms(window_ms).grace_ms(0), |name, _| name.clone()).to(output);
        }
        _ => bids_by(|bid| bid.bidder)
            .group_by_key()
            .by_session(Session::of_ms(window_ms).grace_ms(0))
            .emit_on_window_close()
            .count()
            .to_stream()
            .filter_map(|window, count| {
                Some((session_key(window.key, window.start, window.end), (*count)?.to_string()))
            })
            .to(output),
    }
}
