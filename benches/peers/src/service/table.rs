//! A key-value table with a thousand rows and with a million: reads, durable writes, and the first read after an open.

use std::hint::black_box;
use std::sync::Mutex;

use logstead::codec::Plain;
use logstead::typed::Table;
use logstead::{Store, TopicConfig};
use rusqlite::Connection;

use crate::step::{Group, Step, Workload, rate_in_threads, rate_of, report, scatter, values};

pub const GROUP: Group = Group::of(&[Workload { id: "table", sides: || vec!["logstead", "SQLite"], run }]);

const VALUE_BYTES: usize = 100;
const ROWS_PER_TRANSACTION: usize = 1_000;
const READS: u64 = 500_000;
/// With this cache SQLite has all rows in memory, as the table has them in the page cache.
const SCHEMA: &str = "PRAGMA cache_size = -524288; \
    CREATE TABLE IF NOT EXISTS rows (key TEXT PRIMARY KEY, value BLOB) WITHOUT ROWID";

trait Rows: Sync + Sized {
    fn open(dir: &std::path::Path) -> Self;
    fn put_all(&self, rows: &[(String, &Vec<u8>)]);
    #[allow(clippy::ptr_arg, reason = "it is the type of the table's values")]
    fn put(&self, key: &str, value: &Vec<u8>);
    fn get(&self, key: &str) -> Vec<u8>;
}

fn run(step: &Step<'_>) {
    for (size, rows) in [("small", 1_000), ("large", step.size.records)] {
        match step.side {
            "SQLite" => measure::<Mutex<Connection>>(step, size, rows),
            _ => measure::<(Store, Table<String, Vec<u8>>)>(step, size, rows),
        }
    }
}

fn measure<T: Rows>(step: &Step<'_>, size: &str, rows: u64) {
    let dir = step.dir.join(size);
    std::fs::create_dir_all(&dir).unwrap();
    let values = values(VALUE_BYTES);
    let row = |number: u64| (format!("{:016x}", scatter(number)), &values[number as usize % values.len()]);
    let table = T::open(&dir);
    Vec::from_iter((0..rows).map(row)).chunks(ROWS_PER_TRANSACTION).for_each(|rows| table.put_all(rows));
    let check = |table: &T, number| {
        let (key, value) = row(scatter(number) % rows);
        assert_eq!(&black_box(table.get(&key)), value);
    };
    check(&table, 0);
    drop(table);

    let mut table = None;
    report(&format!("table-open-{size}"), 1e3 / rate_of(1, || check(table.insert(T::open(&dir)), 1)));
    let table = &table.unwrap();
    // The first reads fill the caches.
    (READS..2 * READS).for_each(|number| check(table, number));
    report(
        &format!("table-get-{size}"),
        rate_of(READS, || (0..READS).for_each(|number| check(table, number))),
    );
    for threads in [1, 8] {
        let rate = rate_in_threads(threads, step.size.time, |thread| {
            move |count| {
                // The value differs from the stored one, because SQLite does not write a page that stays the same.
                let number = scatter(count << 8 | (threads << 4 | thread) as u64);
                let mut value = row(number).1.clone();
                value[..8].copy_from_slice(&number.to_be_bytes());
                table.put(&row(number % rows).0, &value);
            }
        });
        report(&format!("table-put-{threads}-{size}"), rate);
    }
}

impl Rows for (Store, Table<String, Vec<u8>>) {
    fn open(dir: &std::path::Path) -> Self {
        let store = Store::open(dir).unwrap();
        let table = Table::open(&store, "rows", Plain, TopicConfig::default()).unwrap();
        (store, table)
    }

    fn put_all(&self, rows: &[(String, &Vec<u8>)]) {
        let transaction = self.0.producer().unwrap().begin().unwrap();
        rows.iter().for_each(|(key, value)| self.1.put_in(&transaction, key, value).unwrap());
        transaction.commit().unwrap();
    }

    fn put(&self, key: &str, value: &Vec<u8>) {
        self.1.put(key, value).unwrap();
    }

    fn get(&self, key: &str) -> Vec<u8> {
        self.1.get(key).unwrap().unwrap()
    }
}

/// The threads share one connection. With one each, they would sleep while they wait for the lock of the database.
impl Rows for Mutex<Connection> {
    fn open(dir: &std::path::Path) -> Self {
        Mutex::new(super::sqlite(dir, true, SCHEMA))
    }

    fn put_all(&self, rows: &[(String, &Vec<u8>)]) {
        self.lock().unwrap().execute_batch("BEGIN").unwrap();
        rows.iter().for_each(|(key, value)| self.put(key, value));
        self.lock().unwrap().execute_batch("COMMIT").unwrap();
    }

    fn put(&self, key: &str, value: &Vec<u8>) {
        let sql = "INSERT INTO rows VALUES (?1, ?2) ON CONFLICT DO UPDATE SET value = ?2";
        self.lock().unwrap().prepare_cached(sql).unwrap().execute((key, value)).unwrap();
    }

    fn get(&self, key: &str) -> Vec<u8> {
        let sql = "SELECT value FROM rows WHERE key = ?1";
        self.lock().unwrap().prepare_cached(sql).unwrap().query_row([key], |row| row.get(0)).unwrap()
    }
}
