//! A bank in an event store: threads transfer money between accounts, and no money is lost, even if the program is
//! killed.
//!
//! ```text
//! cargo run --release --features events --example bank            # a store in memory
//! cargo run --release --features events --example bank -- my-bank # continues after a kill
//! ```
//!
//! A transfer appends one event to each of two accounts, both or none. If another thread has used the account in the
//! meantime, the append is refused as a conflict, and the transfer is decided again on the new balance. A view has the
//! balance of each account.

use std::collections::BTreeMap;
use std::error::Error;

use logstead::Store;
use logstead::events::{Aggregate, Aggregates, Append, Event, Events, Expected, Query, RecordedEvent, View};

const ACCOUNTS: u64 = 5;
const DEPOSIT: u64 = 1_000;
const THREADS: u64 = 4;

type Failure = Box<dyn Error + Send + Sync>;

#[derive(Clone, Debug, Default, PartialEq)]
struct Account {
    is_open: bool,
    balance: u64,
}

#[derive(Debug, PartialEq)]
enum Change {
    Opened,
    Deposited(u64),
    Withdrawn(u64),
}

/// The rules. Each command returns the events that happen, or the reason why it is refused.
impl Account {
    fn open(&self, deposit: u64) -> Result<Vec<Change>, Failure> {
        // Opening an account again changes nothing, so a program that was killed can simply repeat it.
        Ok(if self.is_open { Vec::new() } else { vec![Change::Opened, Change::Deposited(deposit)] })
    }

    fn withdraw(&self, amount: u64) -> Result<Change, &'static str> {
        if amount > self.balance { Err("the balance is too low") } else { Ok(Change::Withdrawn(amount)) }
    }
}

impl Aggregate for Account {
    type Event = Change;

    fn apply(&mut self, change: &Change) {
        match change {
            Change::Opened => self.is_open = true,
            Change::Deposited(amount) => self.balance += amount,
            Change::Withdrawn(amount) => self.balance -= amount,
        }
    }

    fn encode(change: &Change) -> Event {
        match change {
            Change::Opened => Event::new("opened", ""),
            Change::Deposited(amount) => Event::new("deposited", amount.to_string()),
            Change::Withdrawn(amount) => Event::new("withdrawn", amount.to_string()),
        }
    }

    fn decode(event: &RecordedEvent) -> Result<Change, Failure> {
        let amount = || number(event.data());
        match event.kind() {
            "opened" => Ok(Change::Opened),
            "deposited" => Ok(Change::Deposited(amount()?)),
            "withdrawn" => Ok(Change::Withdrawn(amount()?)),
            kind => Err(format!("{kind} is no event of an account").into()),
        }
    }
}

fn account(number: u64) -> String {
    format!("account-{}", number % ACCOUNTS)
}

/// Moves money, and returns how many conflicts there were. A refused transfer moves nothing.
fn transfer(
    events: &Events,
    accounts: &Aggregates<Account>,
    from: &str,
    to: &str,
    amount: u64,
) -> logstead::Result<u64> {
    for conflicts in 0.. {
        let payer = accounts.load(from)?;
        let Ok(withdrawn) = payer.withdraw(amount) else { return Ok(conflicts) };
        let deposited = Change::Deposited(amount);
        let append = Append::new().to(from, payer.version(), [Account::encode(&withdrawn)]).to(
            to,
            Expected::Exists,
            [Account::encode(&deposited)],
        );
        match events.commit(append) {
            Err(error) if error.is_conflict() => {}
            Err(error) => return Err(error),
            Ok(_) => return Ok(conflicts),
        }
    }
    Ok(0)
}

type Balances = BTreeMap<String, u64>;

fn number(text: &[u8]) -> Result<u64, Failure> {
    Ok(std::str::from_utf8(text)?.parse()?)
}

/// Opens the view with the balance of each account.
fn balances(events: &Events) -> logstead::Result<View> {
    events.view("balances", Query::all(), |event, rows| {
        let before = match rows.get(event.stream())? {
            Some(bytes) => number(bytes)?,
            None => 0,
        };
        let balance = match Account::decode(event)? {
            Change::Opened => 0,
            Change::Deposited(amount) => before + amount,
            Change::Withdrawn(amount) => before - amount,
        };
        rows.put(event.stream(), balance.to_string());
        Ok(())
    })
}

/// Opens the accounts, makes transfers, and returns the balances that the view has then.
fn run(store: &Store, transfers: u64) -> Result<Balances, Failure> {
    let events = Events::open(store, "bank")?;
    let accounts = events.aggregates::<Account>();
    for number in 0..ACCOUNTS {
        accounts.execute(&account(number), |account| account.open(DEPOSIT))?;
    }

    let conflicts = std::thread::scope(|scope| {
        let threads: Vec<_> = (0..THREADS)
            .map(|thread| {
                let events = &events;
                let accounts = &accounts;
                scope.spawn(move || {
                    let moves = (thread..transfers).step_by(THREADS as usize);
                    let amount = |n: u64| n * 7919 % 400;
                    moves
                        .map(|n| transfer(events, accounts, &account(n), &account(n * n + 1), amount(n)))
                        .sum::<logstead::Result<u64>>()
                })
            })
            .collect();
        let ended = threads
            .into_iter()
            .map(|thread| thread.join().map_err(|_| "a thread panicked")?.map_err(Failure::from));
        ended.sum::<Result<u64, Failure>>()
    })?;

    println!("{transfers} transfers, {conflicts} conflicts");
    balances(&events)?.all()?.into_iter().map(|(account, balance)| Ok((account, number(&balance)?))).collect()
}

fn main() -> Result<(), Failure> {
    let store = match std::env::args().nth(1) {
        Some(dir) => Store::open(dir)?,
        None => Store::in_memory()?,
    };
    let balances = run(&store, 2_000)?;
    for (account, balance) in &balances {
        println!("{account} {balance:>5}");
    }
    println!("together  {:>5}, and {} were deposited", balances.values().sum::<u64>(), ACCOUNTS * DEPOSIT);
    store.close()?;
    Ok(())
}

#[cfg(test)]
mod tests {
    use std::io::Read;
    use std::process::{Command, Stdio};

    use super::*;
    use logstead::events::given;

    #[test]
    fn nobody_withdraws_more_than_there_is() {
        let rich = || given::<Account>([Change::Opened, Change::Deposited(50)]);
        assert_eq!(rich().withdraw(50), Ok(Change::Withdrawn(50)));
        assert_eq!(rich().withdraw(51), Err("the balance is too low"));
    }

    fn check(balances: &Balances) {
        assert_eq!(balances.len() as u64, ACCOUNTS);
        assert_eq!(balances.values().sum::<u64>(), ACCOUNTS * DEPOSIT, "{balances:?}");
    }

    #[test]
    fn transfers_neither_make_nor_lose_money() {
        check(&run(&Store::in_memory().unwrap(), 400).unwrap());
    }

    /// This is not a test. It is the process that makes transfers until it is killed.
    #[test]
    #[ignore = "the child process of the next test"]
    fn transfers_until_killed() {
        let Some(dir) = std::env::var_os("LOGSTEAD_BANK") else { return };
        let store = Store::open(dir).unwrap();
        loop {
            run(&store, 40).unwrap();
        }
    }

    #[test]
    fn transfers_that_are_killed_neither_make_nor_lose_money() {
        let dir = tempfile::tempdir().unwrap();
        for life in 1..4 {
            let mut child = Command::new(std::env::current_exe().unwrap())
                .args(["transfers_until_killed", "--ignored", "--nocapture"])
                .env("LOGSTEAD_BANK", dir.path())
                .stdout(Stdio::piped())
                .spawn()
                .unwrap();
            // Each run prints a line when it ends. The kill comes in the middle of a later one.
            let mut out = child.stdout.take().unwrap();
            out.read_exact(&mut vec![0; 100 * life]).unwrap();
            child.kill().unwrap();
            child.wait().unwrap();
            check(&run(&Store::open(dir.path()).unwrap(), 0).unwrap());
        }
    }
}
