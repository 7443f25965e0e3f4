//! Customers of a shop that are in one database, go through a topic, and are kept up to date in a second database.
//!
//! ```sh
//! cd examples/programs && cargo run -p database
//! ```
//!
//! It teaches how to copy data between a database and a topic exactly once. The copying itself is in the library. To copy
//! tables of your own:
//!
//! ```sh
//! cargo run -p database -- to-topic DATABASE TABLE STORE [COLUMN]   # the column has the time of the last change
//! cargo run -p database -- to-table STORE TOPIC DATABASE TABLE insert|upsert
//! ```
//!
//! Both end when everything is copied, and continue there the next time.

use std::process::ExitCode;

use database::{Result, Write, to_table, to_topic};
use logstead::{Record, Store};
use rusqlite::Connection;

fn main() -> ExitCode {
    let Err(error) = run() else { return ExitCode::SUCCESS };
    eprintln!("Error: {error}");
    ExitCode::FAILURE
}

fn run() -> Result<()> {
    let args: Vec<String> = std::env::args().skip(1).collect();
    let words: Vec<&str> = args.iter().map(String::as_str).collect();
    let report = |count| println!("{count} copied");
    match words[..] {
        [] => demonstrate(),
        ["to-topic", database, table, store, ref column @ ..] if column.len() < 2 => {
            let mut database = Connection::open(database)?;
            let store = Store::open(store)?;
            to_topic(&mut database, table, column.first().copied(), &store, report)?;
            Ok(store.close()?)
        }
        ["to-table", store, topic, database, table, write @ ("insert" | "upsert")] => {
            let write = if write == "insert" { Write::Insert } else { Write::Upsert };
            let mut database = Connection::open(database)?;
            to_table(&Store::open_read_only(store)?, topic, &mut database, table, write, report)?;
            Ok(())
        }
        _ => Err("usage: database [to-topic DATABASE TABLE STORE [COLUMN]]\n       \
                  database [to-table STORE TOPIC DATABASE TABLE insert|upsert]"
            .into()),
    }
}

fn demonstrate() -> Result<()> {
    let home = tempfile::tempdir()?;
    let store = Store::open(home.path().join("store"))?;
    let mut shop = Connection::open(home.path().join("shop.db"))?;
    let mut copy = Connection::open(home.path().join("copy.db"))?;
    // The triggers keep the time of the last change, whoever changes a row.
    shop.execute_batch(
        "CREATE TABLE customers (id INTEGER PRIMARY KEY, name TEXT, city TEXT, changed INTEGER);
         CREATE INDEX by_change ON customers (changed);
         CREATE TRIGGER inserted AFTER INSERT ON customers BEGIN
             UPDATE customers SET changed = round(unixepoch('subsec') * 1000) WHERE id = new.id; END;
         CREATE TRIGGER updated AFTER UPDATE OF name, city ON customers BEGIN
             UPDATE customers SET changed = round(unixepoch('subsec') * 1000) WHERE id = new.id; END;
         WITH RECURSIVE numbers (n) AS (SELECT 1 UNION ALL SELECT n + 1 FROM numbers WHERE n < 2000)
             INSERT INTO customers (id, name, city) SELECT n, 'customer ' || n, 'Oslo' FROM numbers;",
    )?;
    copy.execute_batch(
        "CREATE TABLE customers (id INTEGER PRIMARY KEY, name TEXT, city TEXT, changed INTEGER)",
    )?;

    let mut copy_all = |what: &str, shop: &mut Connection| -> Result<()> {
        let rows = to_topic(shop, "customers", Some("changed"), &store, |_| ())?;
        let records = to_table(&store, "customers", &mut copy, "customers", Write::Upsert, |_| ())?;
        let cities = "SELECT count(*), count(*) FILTER (WHERE city = 'Rome') FROM customers";
        let (count, in_rome): (i64, i64) =
            copy.query_row(cities, [], |row| Ok((row.get(0)?, row.get(1)?)))?;
        println!(
            "{what:<36} {rows:>4} rows to the topic, {records:>4} records to the copy: {count} customers, {in_rome} in Rome"
        );
        Ok(())
    };
    copy_all("the first run:", &mut shop)?;
    copy_all("nothing has changed:", &mut shop)?;
    shop.execute("UPDATE customers SET city = 'Rome' WHERE id % 100 = 0", [])?;
    shop.execute("INSERT INTO customers (name, city) VALUES ('a new one', 'Rome')", [])?;
    copy_all("20 have moved, and one is new:", &mut shop)?;
    // A deleted row leaves nothing behind that could be copied, so whoever deletes it says so in the topic.
    shop.execute("DELETE FROM customers WHERE id = 100", [])?;
    store.producer()?.send(Record::to("customers").key("100"))?.wait()?;
    copy_all("one is deleted:", &mut shop)?;
    Ok(store.close()?)
}
