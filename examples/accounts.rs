//! Moves money between accounts while the program is killed again and again. The sum of all accounts never changes,
//! and every order is carried out once.
//!
//! ```text
//! cargo run --release --example accounts              # ten kills, in a temporary directory
//! cargo run --release --example accounts -- 100 data  # a hundred kills; the store is kept in data
//! ```
//!
//! The program starts itself as a worker. For each order, the worker writes one record that takes the money from an
//! account and one that gives it to another, in different partitions. Both belong to the same transaction as the
//! worker's position in the orders.

use std::error::Error;
use std::hash::{BuildHasher, Hasher, RandomState};
use std::io::{BufRead, BufReader};
use std::path::Path;
use std::process::{Command, Stdio};
use std::time::Duration;

use logstead::{ConsumerConfig, ProducerConfig, Record, Store, TopicConfig};

const ACCOUNTS: u64 = 100;
const ORDERS: u64 = if cfg!(test) { 4_000 } else { 20_000 };
/// The money in each account at the beginning.
const DEPOSIT: i64 = 1_000;

fn main() -> Result<(), Box<dyn Error>> {
    let args: Vec<String> = std::env::args().skip(1).collect();
    if let [word, dir] = &args[..]
        && word == "work"
    {
        return work(&Store::open(dir)?, true);
    }
    let kills = match args.first() {
        Some(kills) => kills.parse()?,
        None => 10,
    };
    let temporary = std::env::temp_dir().join(format!("accounts-{}", std::process::id()));
    let dir = args.get(1).map_or(temporary.as_path(), Path::new);

    let store = Store::open(dir)?;
    prepare(&store)?;
    store.close()?;
    for _ in 0..kills {
        let transactions = kill_a_worker(dir)?;
        let (sum, entries) = audit(&Store::open(dir)?)?;
        println!(
            "killed after {transactions:>3} more transactions: {:>5} orders done, sum {sum}",
            entries / 2
        );
        assert_eq!(sum, ACCOUNTS as i64 * DEPOSIT);
    }
    let store = Store::open(dir)?;
    work(&store, false)?;
    let (sum, entries) = audit(&store)?;
    println!("at the end: {} orders done, sum {sum}", entries / 2);
    assert_eq!((sum, entries), (ACCOUNTS as i64 * DEPOSIT, 2 * ORDERS));
    Ok(())
}

/// Creates the accounts and the orders, unless they exist.
fn prepare(store: &Store) -> Result<(), Box<dyn Error>> {
    store.declare_topic("accounts", TopicConfig::default().partitions(4))?;
    store.declare_topic("orders", TopicConfig::default())?;
    if store.topic("orders")?.partition(0)?.try_high_watermark()? > 0 {
        return Ok(());
    }
    let producer = store.producer()?;
    let deposits = producer.begin()?;
    for account in 0..ACCOUNTS {
        deposits.send(Record::to("accounts").key(&account.to_string()).value(&DEPOSIT.to_string()))?;
    }
    deposits.commit()?;
    for _ in 0..ORDERS {
        let order = format!("{} {} {}", random(ACCOUNTS), random(ACCOUNTS), random(50));
        producer.send(Record::to("orders").value(&order))?;
    }
    Ok(producer.flush()?)
}

/// Carries out orders until none is left. `reports`: prints a line for each transaction.
fn work(store: &Store, reports: bool) -> Result<(), Box<dyn Error>> {
    // If another worker still runs, the name keeps it from committing anything.
    let producer = store.producer_with(ProducerConfig::default().producer_name("bank"))?;
    let config = ConsumerConfig::default().max_poll_records(5);
    let mut consumer = store.group("bank").consumer_with(config)?;
    consumer.subscribe(["orders"])?;
    loop {
        let orders = consumer.poll(Duration::ZERO)?;
        if orders.is_empty() {
            return Ok(());
        }
        let transfers = producer.begin()?;
        for order in &orders {
            let order = std::str::from_utf8(order.value().unwrap_or_default())?;
            let [from, to, amount] = order.split(' ').collect::<Vec<_>>()[..] else {
                return Err(order.into());
            };
            transfers.send(Record::to("accounts").key(from).value(&format!("-{amount}")))?;
            transfers.send(Record::to("accounts").key(to).value(amount))?;
        }
        transfers.commit_offsets(&consumer)?;
        transfers.commit()?;
        if reports {
            println!("done");
        }
    }
}

/// Starts a worker, and kills it after a random number of transactions. Returns that number.
fn kill_a_worker(dir: &Path) -> Result<usize, Box<dyn Error>> {
    let mut command = Command::new(std::env::current_exe()?);
    let mut worker = command.arg("work").arg(dir).stdout(Stdio::piped()).spawn()?;
    let output = worker.stdout.take().ok_or("the worker has no output")?;
    let transactions = BufReader::new(output).lines().take(random(200) as usize).count();
    worker.kill()?;
    worker.wait()?;
    Ok(transactions)
}

/// Returns the sum of all accounts, and the number of their entries without the deposits.
fn audit(store: &Store) -> Result<(i64, u64), Box<dyn Error>> {
    let mut sum = 0;
    let mut entries = 0;
    let accounts = store.topic("accounts")?;
    for partition in 0..accounts.partitions() as i32 {
        let partition = accounts.partition(partition)?;
        for records in partition.scan(0) {
            for record in &records? {
                sum += std::str::from_utf8(record.value().unwrap_or_default())?.parse::<i64>()?;
                entries += 1;
            }
        }
    }
    Ok((sum, entries - ACCOUNTS))
}

fn random(below: u64) -> u64 {
    RandomState::new().build_hasher().finish() % below
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn every_order_is_carried_out_once_and_the_sum_stays() {
        let store = Store::in_memory().unwrap();
        prepare(&store).unwrap();
        assert_eq!(audit(&store).unwrap(), (ACCOUNTS as i64 * DEPOSIT, 0));
        work(&store, false).unwrap();
        assert_eq!(audit(&store).unwrap(), (ACCOUNTS as i64 * DEPOSIT, 2 * ORDERS));
    }
}
