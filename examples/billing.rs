//! A billing service: customers sign up with a unique email address, get a trial that can be extended, and then pay
//! each month. A declined payment is tried again, and the third decline ends the subscription.
//!
//! ```text
//! cargo run --features events,serde --example billing             # a store in memory
//! cargo run --features events,serde --example billing -- my-store # continues after a kill
//! ```
//!
//! A day lasts ten milliseconds here, so the program lives through a year in four seconds.

use std::io;
use std::time::Duration;

use logstead::events::{Aggregates, EventType, Events, ProcessManager, Query, TypedAggregate};
use logstead::{Error, ErrorKind, Store};
use serde::{Deserialize, Serialize};

const DAY_MS: i64 = 10;
const TRIAL_MS: i64 = 14 * DAY_MS;
const MONTH_MS: i64 = 30 * DAY_MS;
const RETRY_MS: i64 = 3 * DAY_MS;
const BOOKED_MONTHS: u32 = 12;
const DECLINES_MAX: u32 = 3;

#[derive(Debug, thiserror::Error)]
enum Refusal {
    #[error("this customer has signed up already")]
    Exists,
    #[error("another customer has this email address")]
    EmailTaken,
    #[error("this customer is not in a trial")]
    NoTrial,
    #[error(transparent)]
    Store(Error),
}

impl From<Error> for Refusal {
    fn from(error: Error) -> Refusal {
        if let ErrorKind::Claimed { .. } = error.kind() { Refusal::EmailTaken } else { Refusal::Store(error) }
    }
}

#[derive(Debug, Serialize, Deserialize)]
enum Change {
    SignedUp { email: String, trial_end_ms: i64 },
    TrialExtended { trial_end_ms: i64 },
    Billed,
    Paid,
    Declined { retry_ms: i64 },
    Ended,
}

impl EventType for Change {}

#[derive(Clone, Copy, Debug, Default, PartialEq)]
enum Phase {
    #[default]
    Unknown,
    Trial,
    /// The payment provider has not answered yet.
    Charging,
    PaidUp,
    Overdue {
        retry_ms: i64,
    },
    Ended,
}

#[derive(Clone, Debug, Default)]
struct Customer {
    email: String,
    phase: Phase,
    /// The end of the trial, or of the last month that is paid.
    covered_until_ms: i64,
    paid_months: u32,
    declines: u32,
}

impl TypedAggregate for Customer {
    type Event = Change;

    fn apply(&mut self, change: &Change) {
        match change {
            Change::SignedUp { email, trial_end_ms } => {
                self.email.clone_from(email);
                self.covered_until_ms = *trial_end_ms;
                self.phase = Phase::Trial;
            }
            Change::TrialExtended { trial_end_ms } => self.covered_until_ms = *trial_end_ms,
            Change::Billed => self.phase = Phase::Charging,
            Change::Paid => {
                self.covered_until_ms += MONTH_MS;
                self.paid_months += 1;
                self.declines = 0;
                self.phase = Phase::PaidUp;
            }
            Change::Declined { retry_ms } => {
                self.declines += 1;
                self.phase = Phase::Overdue { retry_ms: *retry_ms };
            }
            Change::Ended => self.phase = Phase::Ended,
        }
    }
}

impl Customer {
    fn sign_up(&self, email: &str, now_ms: i64) -> Result<[Change; 1], Refusal> {
        if self.phase != Phase::Unknown {
            return Err(Refusal::Exists);
        }
        Ok([Change::SignedUp { email: email.to_owned(), trial_end_ms: now_ms + TRIAL_MS }])
    }

    fn extend_trial(&self, days: i64) -> Result<[Change; 1], Refusal> {
        if self.phase != Phase::Trial {
            return Err(Refusal::NoTrial);
        }
        Ok([Change::TrialExtended { trial_end_ms: self.covered_until_ms + days * DAY_MS }])
    }

    fn after_charge(&self, is_paid: bool, now_ms: i64) -> [Change; 1] {
        if is_paid {
            [Change::Paid]
        } else if self.declines + 1 < DECLINES_MAX {
            [Change::Declined { retry_ms: now_ms + RETRY_MS }]
        } else {
            [Change::Ended]
        }
    }

    /// Returns the event that happens by itself unless the state changes first, with its time.
    fn next(&self) -> Option<(i64, Change)> {
        match self.phase {
            Phase::PaidUp if self.paid_months == BOOKED_MONTHS => {
                Some((self.covered_until_ms, Change::Ended))
            }
            Phase::Trial | Phase::PaidUp => Some((self.covered_until_ms, Change::Billed)),
            Phase::Overdue { retry_ms } => Some((retry_ms, Change::Billed)),
            Phase::Unknown | Phase::Charging | Phase::Ended => None,
        }
    }
}

/// Charges a customer for a month, and returns whether that is paid. For a key that it has had before, it must repeat
/// its answer and charge nothing.
type Provider = fn(key: &str, customer: &Customer) -> io::Result<bool>;

#[derive(Clone)]
struct Billing {
    events: Events,
    customers: Aggregates<Customer>,
}

impl Billing {
    fn open(store: &Store) -> logstead::Result<Billing> {
        let events = Events::open(store, "billing")?;
        Ok(Billing { customers: events.aggregates(), events })
    }

    fn sign_up(&self, request: &str, customer: &str, email: &str) -> Result<(), Refusal> {
        let command = self.customers.command(customer).once(request).claim("email", email.to_lowercase());
        command.execute(|customer| customer.sign_up(email, self.events.now_ms())).map(drop)
    }

    fn extend_trial(&self, request: &str, customer: &str, days: i64) -> Result<(), Refusal> {
        self.customers
            .command(customer)
            .once(request)
            .execute(|customer| customer.extend_trial(days))
            .map(drop)
    }

    fn log_in(&self, email: &str) -> logstead::Result<Option<String>> {
        self.events.claimed_by("email", &email.to_lowercase())
    }

    fn calendar(&self) -> logstead::Result<ProcessManager> {
        self.customers.deadlines("calendar", Query::all(), Customer::next)
    }

    fn payments(&self, charge: Provider) -> ProcessManager {
        let Billing { events, customers } = self.clone();
        self.events.process_manager("payments", Query::kinds(["Billed"]), move |billed, reaction| {
            let customer = customers.load_at_version(billed.stream(), billed.version())?;
            let is_paid = charge(&billed.bookmark().to_string(), &customer)?;
            let answer = |customer: &Customer| customer.after_charge(is_paid, events.now_ms());
            Ok(reaction.execute(&customers, billed.stream(), answer)?)
        })
    }
}

/// Stands in for a payment provider. The card of Bob has expired after two months.
fn charge(_key: &str, customer: &Customer) -> io::Result<bool> {
    Ok(!customer.email.starts_with("bob") || customer.paid_months < 2)
}

fn main() -> Result<(), Box<dyn std::error::Error>> {
    let store = std::env::args_os().nth(1).map_or_else(Store::in_memory, Store::open)?;
    let billing = Billing::open(&store)?;

    // The ids of the requests let a program that was killed repeat them.
    billing.sign_up("request-1", "customer-1", "ada@example.org")?;
    billing.sign_up("request-2", "customer-2", "bob@example.org")?;
    billing.extend_trial("request-3", "customer-1", 7)?;
    if let Err(refusal) = billing.sign_up("request-4", "customer-3", "Ada@example.org") {
        println!("customer-3 is refused: {refusal}");
    }
    println!("Ada logs in as {}", billing.log_in("ADA@example.org")?.ok_or("Ada has no account")?);

    let pools = [billing.calendar()?.start()?, billing.payments(charge).start()?];
    let mut history = billing.events.follow(billing.events.query_of::<Change>(), None)?;
    let mut active = 2;
    while active > 0 {
        let event =
            history.next_within(Duration::from_secs(60))?.ok_or("nothing has happened for a minute")?;
        println!("{}: {}", event.stream(), event.kind());
        active -= u32::from(matches!(event.decode()?, Change::Ended));
    }
    pools.into_iter().try_for_each(|pool| pool.stop())?;
    Ok(store.close()?)
}

#[cfg(test)]
mod tests {
    use logstead::clock::ManualClock;
    use logstead::testing::SimDisk;

    use super::*;

    const CUSTOMERS: [&str; 2] = ["customer-1", "customer-2"];

    struct Test {
        disk: SimDisk,
        clock: ManualClock,
        billing: Billing,
    }

    impl Test {
        fn new() -> Test {
            let test = Test::on(SimDisk::new(1), ManualClock::new(1_800_000_000_000));
            test.billing.sign_up("1", "customer-1", "ada@example.org").unwrap();
            test.billing.sign_up("2", "customer-2", "bob@example.org").unwrap();
            test
        }

        fn on(disk: SimDisk, clock: ManualClock) -> Test {
            let store = Store::options().disk(&disk).clock(clock.clone()).open("/data").unwrap();
            Test { billing: Billing::open(&store).unwrap(), disk, clock }
        }

        fn pass_days(&self, days: i64) {
            self.clock.advance(Duration::from_millis((days * DAY_MS).cast_unsigned()));
            let calendar = self.billing.calendar().unwrap();
            let payments = self.billing.payments(charge);
            while calendar.catch_up().unwrap() + payments.catch_up().unwrap() > 0 {}
        }

        fn paid_months(&self) -> [u32; 2] {
            CUSTOMERS.map(|customer| self.billing.customers.load(customer).unwrap().paid_months)
        }
    }

    #[test]
    fn an_email_address_belongs_to_one_customer() {
        let billing = Test::new().billing;
        assert!(matches!(billing.sign_up("3", "customer-3", "BOB@example.org"), Err(Refusal::EmailTaken)));
        assert_eq!(billing.log_in("Bob@example.org").unwrap().as_deref(), Some("customer-2"));
    }

    #[test]
    fn an_extended_trial_is_billed_at_its_new_end() {
        let test = Test::new();
        test.pass_days(13);
        test.billing.extend_trial("3", "customer-1", 7).unwrap();
        test.pass_days(7);
        assert_eq!(test.paid_months(), [0, 1]);
        test.pass_days(1);
        assert_eq!(test.paid_months(), [1, 1]);
        assert!(matches!(test.billing.extend_trial("4", "customer-1", 7), Err(Refusal::NoTrial)));
    }

    #[test]
    fn kills_and_downtime_change_no_bill() {
        let mut test = Test::new();
        for _ in 0..10 {
            test.pass_days(40);
            test = Test::on(test.disk.kill(), test.clock);
        }
        assert_eq!(test.paid_months(), [BOOKED_MONTHS, 2]);
        let count = |kind| test.billing.events.read(&Query::kinds([kind]), ..).unwrap().count();
        assert_eq!([count("Billed"), count("Declined"), count("Ended")], [17, 2, 2]);
    }
}
