//! The programs of the guides that have an event store or a stream application.

use logstead::events::{Event, Events, Query};

use super::site::{Outcome, Site, piece_of};

/// Opens the event store as the worst crash leaves it: the subscription gets all events again.
fn open_without_position(site: &Site, subscription: &str) -> Outcome<Events> {
    let events = Events::open(&site.store, "shop")?;
    events.set_subscription_position(subscription, None)?;
    Ok(events)
}

fn append_orders(events: &Events, site: &Site, kind: &str, pieces: &[u32]) -> Outcome {
    for piece in pieces {
        events.append(format!("order-{piece}"), 0, [Event::new(kind, site.work.text(*piece))])?;
    }
    Ok(())
}

/// Returns each piece as often as the stream `{prefix}-order-{piece}` has events.
fn answers(events: &Events, site: &Site, prefix: &str) -> Outcome<Vec<u32>> {
    let submitted = site.work.state().submitted.clone();
    let mut pieces = Vec::new();
    for answer in events.read(&Query::stream_prefix(prefix), ..)? {
        let answer = answer?;
        let (order, _bookmark) = answer.stream().split_once('/').unwrap();
        pieces.push(piece_of(order));
    }
    pieces.retain(|piece| submitted.contains(piece));
    Ok(pieces)
}

pub(super) mod stream {
    include_guide::program!("docs/streams.md", "fn count_late_flights");

    use crate::guides::site::{Outcome, Program, Site, Started, piece_of};

    pub(in crate::guides) fn start(site: &Site) -> Started {
        Ok(Box::new(count_late_flights(&site.store)?))
    }

    impl Program for RunningApp {
        fn submit(&mut self, site: &Site, pieces: &[u32]) -> Outcome {
            let delay = |piece| if site.work.is_bad(piece) { "null" } else { "1" };
            let flight =
                |piece| format!(r#"{{"carrier": "{}", "delay": {}}}"#, site.work.text(piece), delay(piece));
            let flights = Vec::from_iter(pieces.iter().copied().map(flight));
            site.store
                .producer()?
                .send_all(flights.iter().map(|it| Record::to("flights").partition(0).value(it)))?;
            Ok(())
        }

        fn step(&mut self, _: &Site) -> Outcome {
            Ok(self.wait_caught_up(Duration::ZERO).map(drop)?)
        }

        fn done(&self, _: &Site) -> Outcome<Vec<u32>> {
            let rows = self.table::<String, u64>("late-flights")?.rows()?;
            Ok(rows.iter().flat_map(|row| vec![piece_of(&row.key); row.value as usize]).collect())
        }

        fn stop(self: Box<Self>) -> Outcome {
            Ok(RunningApp::stop(*self)?)
        }
    }
}

pub(super) mod deadlines {
    include_guide::program!("docs/events.md", "fn expiry");

    use logstead::events::Event;

    use crate::guides::days::HOUR;
    use crate::guides::site::{Outcome, Program, Site, Started, piece_of};

    const TIME_TO_PAY_MS: i64 = 15 * 60_000;

    /// Each second order is paid at once.
    struct Shop(Events, ProcessManager);

    fn is_paid(piece: &u32) -> bool {
        piece % 2 == 1
    }

    pub(in crate::guides) fn start(site: &Site) -> Started {
        let events = Events::open(&site.store, "shop")?;
        let manager = expiry(&events)?;
        Ok(Box::new(Shop(events, manager)))
    }

    impl Program for Shop {
        fn submit(&mut self, site: &Site, pieces: &[u32]) -> Outcome {
            for piece in pieces {
                let pay_by_ms = self.0.now_ms() + TIME_TO_PAY_MS;
                let mut changes = vec![Change::Placed { goods: site.work.text(*piece), pay_by_ms }];
                if is_paid(piece) {
                    changes.push(Change::Paid);
                }
                self.0.append(format!("order-{piece}"), 0, changes.iter().map(Event::encode))?;
            }
            Ok(())
        }

        fn step(&mut self, site: &Site) -> Outcome {
            self.1.catch_up()?;
            site.work.clock.advance(HOUR);
            Ok(self.1.catch_up().map(drop)?)
        }

        /// A paid order needs nothing, so it counts twice if it expires.
        fn done(&self, site: &Site) -> Outcome<Vec<u32>> {
            let submitted = site.work.state().submitted.clone();
            let mut done = Vec::from_iter(submitted.iter().copied().filter(is_paid));
            for expired in self.0.read(&Query::kinds(["Expired"]), ..)? {
                done.push(piece_of(expired?.stream()));
            }
            Ok(done)
        }
    }
}

pub(super) mod view {
    include_guide::program!("docs/events.md", "fn open_bookings");

    use crate::guides::site::{Outcome, Program, Site, Started};

    struct Hotel(Events, TypedView<(u32, u32), Booking>);

    pub(in crate::guides) fn start(site: &Site) -> Started {
        let events = Events::open(&site.store, "hotel")?;
        let bookings = open_bookings(&events)?;
        Ok(Box::new(Hotel(events, bookings)))
    }

    impl Program for Hotel {
        /// The bad piece is an event of another kind, which is no booking.
        fn submit(&mut self, site: &Site, pieces: &[u32]) -> Outcome {
            for &piece in pieces {
                let booking = Booking { room: piece, day: 1, guest: site.work.text(piece) };
                let mut event = Event::new("booked", serde_json::to_vec(&booking)?);
                if site.work.is_bad(piece) {
                    event = Event::new("cleaned", "");
                    site.work.state().refused.push(piece);
                }
                self.0.append(format!("room-{piece}"), 0, [event])?;
            }
            Ok(())
        }

        fn step(&mut self, _: &Site) -> Outcome {
            // Not even a full disk keeps the view from being opened and read.
            open_bookings(&self.0).unwrap().rows().take(1).unwrap();
            Ok(())
        }

        fn done(&self, _: &Site) -> Outcome<Vec<u32>> {
            self.1.rows().into_iter().map(|row| Ok(row?.1.room)).collect()
        }
    }
}

pub(super) mod emails {
    include_guide::recipe!(emails);

    use crate::guides::site::{Outcome, Program, Site, Started};

    struct Shop(Events);

    pub(in crate::guides) fn start(site: &Site) -> Started {
        Ok(Box::new(Shop(super::open_without_position(site, "emails")?)))
    }

    impl Program for Shop {
        fn submit(&mut self, site: &Site, pieces: &[u32]) -> Outcome {
            super::append_orders(&self.0, site, "placed", pieces)
        }

        fn step(&mut self, _: &Site) -> Outcome {
            Ok(write_emails(&self.0).map(drop)?)
        }

        fn done(&self, site: &Site) -> Outcome<Vec<u32>> {
            super::answers(&self.0, site, "email")
        }
    }

    #[test]
    fn an_order_with_the_name_of_an_erased_one_gets_its_email() {
        let events = Events::open(&Store::in_memory().unwrap(), "shop").unwrap();
        for _ in 0..2 {
            events.append("order-1", 0, [Event::new("placed", "2 apples")]).unwrap();
            assert_eq!(write_emails(&events).unwrap(), 1);
            events.erase(["order-1"]).unwrap();
        }
    }

    #[test]
    fn an_order_with_much_binary_data_gets_its_email() {
        let events = Events::open(&Store::in_memory().unwrap(), "shop").unwrap();
        events.append("order-1", 0, [Event::new("placed", vec![0xff_u8; 400_000])]).unwrap();
        assert_eq!(write_emails(&events).unwrap(), 1);
    }
}

pub(super) mod thanks {
    include_guide::recipe!(async_subscription);

    use std::pin::Pin;

    use crate::guides::site::{Outcome, Program, Site, Started};
    use crate::tasks::Task;

    type Thanking = Pin<Box<dyn Future<Output = logstead::Result<()>>>>;

    struct Shop(Events, Option<Task<Thanking>>);

    pub(in crate::guides) fn start(site: &Site) -> Started {
        Ok(Box::new(Shop(super::open_without_position(site, "thanks")?, None)))
    }

    impl Program for Shop {
        fn submit(&mut self, site: &Site, pieces: &[u32]) -> Outcome {
            super::append_orders(&self.0, site, "Paid", pieces)
        }

        fn step(&mut self, _: &Site) -> Outcome {
            let events = self.0.clone();
            let thank = async move { thank_customers(&events).await };
            let task = self.1.get_or_insert_with(|| Task::new(Box::pin(thank)));
            let Some(ended) = task.step() else { return Ok(()) };
            self.1 = None;
            Ok(ended?)
        }

        fn done(&self, site: &Site) -> Outcome<Vec<u32>> {
            super::answers(&self.0, site, "thanks")
        }
    }
}

mod forgetting {
    include_guide::program!("docs/encryption.md", "fn unlock_keys");

    #[test]
    fn the_second_start_has_the_keys_of_the_first() {
        let disk = logstead::testing::SimDisk::new(1);
        for version in 0..2 {
            // The lowest cost keeps the test short.
            let main_key = PassphraseKey::new().cost(32, 1);
            let vault = Store::options().disk(&disk).keyring(main_key.clone()).open("/vault").unwrap();
            let keys = unlock_keys(&vault, &main_key, "a passphrase").unwrap();
            let store = Store::options().disk(&disk).keyring(keys).open("/data").unwrap();
            let events = Events::open_with(&store, "shop", TopicConfig::default().encrypted()).unwrap();
            events.append("7/order-1", version, [Event::new("placed", "2 apples")]).unwrap();
            store.close().unwrap();
            vault.close().unwrap();
        }
    }
}
