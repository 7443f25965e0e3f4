//! A store with the state that the library derives for a program: views, snapshots, the deadlines and positions of
//! process managers, and the table of a stream application. Some of it is encrypted, and some includes customers that
//! were erased or forgotten later.

use std::time::Duration;

use logstead::clock::ManualClock;
use logstead::codec::Json;
use logstead::encryption::{Key, SubjectKeys};
use logstead::events::{
    Aggregates, EventType, Events, ProcessManager, Query, TypedAggregate, TypedView, ViewConfig,
};
use logstead::pool::HandlerError;
use logstead::state::StateStorage;
use logstead::stream::{Builder, RunningApp};
use logstead::testing::SimDisk;
use logstead::{Error, Record, Result, Store, TopicConfig};
use serde::{Deserialize, Serialize};

use super::program::{CUSTOMERS, NOW_MS, PATIENCE, Texts, options};
use crate::waiting::until;

pub(super) const DIRS: [&str; 2] = ["/home/billing", "/home/keys"];
/// The invoices of `ada` and `dan`.
const EVENTS_OF_OTHERS: u64 = 6;
const TIME_TO_PAY: Duration = Duration::from_secs(15 * 60);

#[derive(Serialize, Deserialize)]
enum AccountEvent {
    Billed { cents: u64 },
    Paid,
    Reminded,
    Thanked,
}

impl EventType for AccountEvent {}

#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
struct Account {
    owed_cents: u64,
    reminders: u32,
    thanks: u32,
}

impl TypedAggregate for Account {
    type Event = AccountEvent;

    fn apply(&mut self, event: &AccountEvent) {
        match event {
            AccountEvent::Billed { cents } => self.owed_cents += cents,
            AccountEvent::Paid => self.owed_cents = 0,
            AccountEvent::Reminded => self.reminders += 1,
            AccountEvent::Thanked => self.thanks += 1,
        }
    }
}

/// An event store with its aggregates and views.
struct Books {
    events: Events,
    accounts: Aggregates<Account>,
    views: Vec<(&'static str, TypedView<String, u64>)>,
}

impl Books {
    fn open(store: &Store, name: &str, config: TopicConfig, storage: StateStorage) -> Result<Books> {
        let events = Events::open_with(store, name, crate::common::plain_by_default(config))?;
        let accounts = events.aggregates().snapshots_with("accounts", 2, Json)?;
        let total = sums(&events, "total", ViewConfig::new(Json).version(1), |_| "all".to_owned())?;
        let by_stream = sums(&events, "by-stream", ViewConfig::new(Json).storage(storage), str::to_owned)?;
        let by_email = sums(&events, "by-email", ViewConfig::new(Json), email_of)?;
        let views = vec![("total", total), ("by-stream", by_stream), ("by-email", by_email)];
        Ok(Books { events, accounts, views })
    }

    fn bill_everybody(&self) -> Result<()> {
        for (customer, cents) in CUSTOMERS.into_iter().zip([1, 10, 100, 1_000]) {
            for _ in 0..3 {
                self.accounts.execute(customer, |_| Ok::<_, Error>([AccountEvent::Billed { cents }]))?;
            }
        }
        self.views.iter().try_for_each(|(_, view)| view.update())
    }

    /// Reminds a customer who has not paid in time.
    fn dunning(&self) -> Result<ProcessManager> {
        let manager = self.events.process_manager("dunning", Query::kinds(["Billed"]), |_, reaction| {
            Ok(reaction.set_deadline_after_event(TIME_TO_PAY)?)
        });
        let accounts = self.accounts.clone();
        manager.on_deadline(move |event, reaction| {
            let remind = |account: &Account| (account.owed_cents > 0).then_some(AccountEvent::Reminded);
            Ok(reaction.execute(&accounts, event.stream(), remind)?)
        })
    }

    /// Thanks a customer some time after each invoice. It fails for `unreachable`.
    fn thanking(&self, unreachable: Option<&'static str>) -> Result<ProcessManager> {
        let manager =
            self.events.process_manager("thanking", Query::kinds(["Billed"]), move |event, reaction| {
                if unreachable == Some(event.stream()) {
                    return Err(HandlerError::from("the mail server is down"));
                }
                Ok(reaction.set_deadline_after_event(TIME_TO_PAY)?)
            });
        let accounts = self.accounts.clone();
        let manager = manager.concurrent(2, |event| Ok(event.stream().to_owned()));
        manager.on_deadline(move |event, reaction| {
            Ok(reaction.execute(&accounts, event.stream(), |_| [AccountEvent::Thanked])?)
        })
    }

    fn note(&self, name: &str, answers: &mut Texts) -> Result<()> {
        for customer in CUSTOMERS {
            let account = self.accounts.load(customer)?;
            answers.insert(format!("{name}: account of {customer}"), format!("{:?}", *account));
        }
        for (view_name, view) in &self.views {
            for key in ["all", "ada", "bob", "ada@example.com", "bob@example.com"] {
                answers.insert(format!("{name}: row {key} of {view_name}"), format!("{:?}", view.get(key)?));
            }
        }
        Ok(())
    }
}

fn email_of(customer: &str) -> String {
    format!("{customer}@example.com")
}

/// Sums up the invoices, by a key that follows from the stream.
fn sums(
    events: &Events,
    name: &str,
    config: ViewConfig<String, u64>,
    key_of: fn(&str) -> String,
) -> Result<TypedView<String, u64>> {
    events.view_with(name, Query::kinds(["Billed"]), config, move |event, rows| {
        let AccountEvent::Billed { cents } = event.decode()? else { return Ok(()) };
        let key = key_of(event.stream());
        let before = rows.get(&key)?.unwrap_or(0);
        Ok(rows.put(&key, &(before + cents))?)
    })
}

pub(super) struct Billing {
    store: Store,
    vault: Store,
    keys: SubjectKeys,
    clock: ManualClock,
    plain: Books,
    encrypted: Books,
}

impl Billing {
    fn open(disk: &SimDisk) -> Result<Billing> {
        let clock = ManualClock::new(NOW_MS as u64);
        let vault = options(disk).keyring(Key::from_bytes([7; 32])).open(DIRS[1])?;
        let keys = SubjectKeys::open(&vault)?;
        let store = options(disk).clock(clock.clone()).keyring(keys.clone()).open(DIRS[0])?;
        let plain = Books::open(&store, "plain", TopicConfig::default(), StateStorage::database(1 << 20))?;
        let encrypted = TopicConfig::default().encrypted();
        let encrypted = Books::open(&store, "encrypted", encrypted, StateStorage::memory())?;
        Ok(Billing { store, vault, keys, clock, plain, encrypted })
    }

    pub(super) fn close(self) -> Result<()> {
        self.store.close()?;
        self.vault.close()
    }

    /// Adds a login of each customer, and counts all logins by a part of their encrypted values.
    fn count_logins(&self) -> Result<RunningApp> {
        let emails = CUSTOMERS.map(email_of);
        let logins = emails.iter().map(|email| Record::to("logins").key("site").value(email));
        self.store.producer()?.send_all(logins)?;
        self.start_counting()
    }

    fn start_counting(&self) -> Result<RunningApp> {
        let app = Builder::new("security");
        app.stream::<String, String>("logins").group_by(|_, email| email.clone()).count().named("by-email");
        let running = app.start(&self.store)?;
        assert!(running.wait_caught_up(PATIENCE)?);
        Ok(running)
    }
}

/// Returns the stores while they are still open. All deadlines are pending, and the concurrent manager has handled the
/// events after those of `bob`, for which it fails. `cyd` is erased from the plain books, and forgotten in the others.
pub(super) fn work(disk: &SimDisk) -> Result<Billing> {
    let billing = Billing::open(disk)?;
    let Billing { store, plain, encrypted, .. } = &billing;
    plain.bill_everybody()?;
    encrypted.bill_everybody()?;
    plain.events.erase(["cyd"])?;
    billing.keys.forget("cyd")?;

    plain.dunning()?.catch_up()?;
    plain.accounts.execute("ada", |_| Ok::<_, Error>([AccountEvent::Paid]))?;
    let thanking = plain.thanking(Some("bob"))?.start()?;
    until(|| thanking.progress().handled >= EVENTS_OF_OTHERS);
    thanking.stop()?;

    store.open_topic("logins", TopicConfig::keep_all().encrypted())?;
    billing.count_logins()?.stop()?;

    // The topic has the default retention of the version that creates it.
    store.open_topic("audit", TopicConfig::default().plain())?;
    store.producer()?.send_all(CUSTOMERS.map(|customer| Record::to("audit").value(customer)))?;
    store.group("auditors").commit_offsets([("audit", 0, 1)])?;
    Ok(billing)
}

/// Starts the program, and returns the counts of the logins and the failures of the store. `prepare` is called before
/// the application starts.
pub(super) fn logins(disk: &SimDisk, prepare: impl FnOnce()) -> Result<(Vec<u64>, String)> {
    let billing = Billing::open(disk)?;
    prepare();
    let running = billing.start_counting()?;
    let rows = running.table::<String, u64>("by-email")?.rows()?;
    let failures = format!("{:?}", billing.store.stats().failures);
    running.stop()?;
    Ok((rows.iter().map(|row| row.value).collect(), failures))
}

/// Lets the deadlines come, and returns the state that follows.
pub(super) fn answers(disk: &SimDisk) -> Result<Texts> {
    let billing = Billing::open(disk)?;
    let mut answers = Texts::new();
    billing.plain.note("plain", &mut answers)?;
    billing.encrypted.note("encrypted", &mut answers)?;

    let managers = [billing.plain.dunning()?, billing.plain.thanking(None)?];
    for _ in 0..2 {
        for manager in &managers {
            manager.catch_up()?;
        }
        billing.clock.advance(2 * TIME_TO_PAY);
    }
    drop(managers);
    billing.plain.note("plain, after the deadlines", &mut answers)?;

    let running = billing.count_logins()?;
    for row in running.table::<String, u64>("by-email")?.rows()? {
        answers.insert(format!("logins of {}", row.key), row.value.to_string());
    }
    running.stop()?;
    let unread = billing.store.group("auditors").catch_up(["audit"], |_| Ok(()))?;
    answers.insert("unread records of the audit".to_owned(), unread.to_string());
    billing.close()?;
    Ok(answers)
}
