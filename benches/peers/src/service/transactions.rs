//! One thread commits durable transactions with one record in each of two topics or tables.

use std::time::Instant;

use logstead::{Producer, Record, Store, Topic, TopicConfig, Transaction};
use tokio::task::JoinSet;

use crate::step::{Cache, Group, Step, Workload, rate_in_threads, report};

pub const GROUP: Group = Group::of(&[Workload {
    id: "transactions",
    sides: || vec!["logstead", "logstead-async", "SQLite"],
    run,
}])
.with(Cache::AsIs);

const VALUE: &[u8] = &[7; 100];
/// The number of tasks of `logstead-async`. Each awaits its commit before it begins the next transaction.
const IN_FLIGHT: usize = 16;

fn run(step: &Step<'_>) {
    let rate = match step.side {
        "SQLite" => rate_in_threads(1, step.size.time, |_| {
            let mut db = super::sqlite(step.dir, true, "CREATE TABLE a (v); CREATE TABLE b (v)");
            move |_| {
                let txn = db.transaction().unwrap();
                for sql in ["INSERT INTO a VALUES (?1)", "INSERT INTO b VALUES (?1)"] {
                    txn.prepare_cached(sql).unwrap().execute([VALUE]).unwrap();
                }
                txn.commit().unwrap();
            }
        }),
        "logstead" => {
            let ledger = Ledger::open(step);
            rate_in_threads(1, step.size.time, |_| |_| ledger.begin().commit().unwrap())
        }
        _ => in_flight(step),
    };
    report("transactions", rate);
}

#[derive(Clone)]
struct Ledger {
    producer: Producer,
    topics: [Topic; 2],
}

impl Ledger {
    fn open(step: &Step<'_>) -> Ledger {
        let store = Store::open(step.dir).unwrap();
        let topics = ["a", "b"].map(|name| store.create_topic(name, TopicConfig::keep_all()).unwrap());
        Ledger { producer: store.producer().unwrap(), topics }
    }

    fn begin(&self) -> Transaction {
        let txn = self.producer.begin().unwrap();
        self.topics.iter().for_each(|topic| drop(txn.send(Record::to(topic).value(VALUE)).unwrap()));
        txn
    }
}

fn in_flight(step: &Step<'_>) -> f64 {
    let (ledger, time, start) = (Ledger::open(step), step.size.time, Instant::now());
    let task = |ledger: Ledger| async move {
        let mut count = 0;
        while start.elapsed() < time {
            ledger.begin().commit_async().await.unwrap();
            count += 1;
        }
        count
    };
    let runtime = tokio::runtime::Builder::new_current_thread().build().unwrap();
    let tasks = std::iter::repeat_n(ledger.clone(), IN_FLIGHT).map(task);
    let counts: Vec<u64> = runtime.block_on(async { tasks.collect::<JoinSet<_>>().join_all().await });
    counts.iter().sum::<u64>() as f64 / start.elapsed().as_secs_f64()
}
