//! A shop that shows its figures in Prometheus and Grafana.
//!
//! ```text
//! cargo run -p dashboard                 # writes orders to a store, and serves its figures until you stop it
//! prometheus --config.file=dashboard/prometheus.yml --web.listen-address=127.0.0.1:9090 --storage.tsdb.path=/tmp/prom
//! ```
//!
//! It teaches how to monitor a program that uses logstead. Your own program needs only the file `exporter.rs`.
//! `prometheus.yml` reads its figures and loads the alerts in `alerts.yml`. Import `grafana.json` in Grafana to see the
//! throughput, the lag of each group, what uses the disk and why it is kept, the times of syncs and commits, and
//! errors.
//!
//! In this shop the group `billing` handles each order at once, and `reports` only a few now and then. So its lag
//! grows, and the store keeps old orders for it.

mod exporter;

use std::net::{Ipv4Addr, SocketAddr};
use std::thread;
use std::time::Duration;

use logstead::{Record, Store, TopicConfig};

type Error = Box<dyn std::error::Error + Send + Sync>;

fn main() -> Result<(), Error> {
    let port = std::env::args().nth(1).map_or(Ok(9464), |port| port.parse())?;
    let dir = tempfile::tempdir()?;
    let store = Store::open(dir.path())?;
    let config =
        TopicConfig::default().partitions(2).segment_bytes(1 << 18).retention(Duration::from_secs(10));
    store.create_topic("orders", config.hold_for(["reports"]).hold_max_bytes(1 << 30))?;
    store.create_topic("invoices", TopicConfig::default())?;

    let address = exporter::serve(&store, dir.path(), SocketAddr::from((Ipv4Addr::LOCALHOST, port)))?;
    println!("figures: http://{address}/metrics");
    println!("orders are written to {} until you press Ctrl-C", dir.path().display());

    let shop = [take_orders, write_invoices, write_reports].map(|work| {
        let store = store.clone();
        thread::spawn(move || work(&store))
    });
    for work in shop {
        work.join().map_err(|_| "a thread has panicked")??;
    }
    Ok(())
}

fn take_orders(store: &Store) -> logstead::Result<()> {
    let producer = exporter::TimedProducer::new(store.producer()?, "orders", 17)?;
    for number in 0_u64.. {
        let customer = format!("customer-{}", number * 7 % 1_000);
        let order = format!("order {number}: {} apples", number % 12 + 1);
        producer.send(Record::to("orders").key(&customer).value(&order))?;
        if number % 100 == 0 {
            producer.flush()?;
            thread::sleep(Duration::from_millis(20));
        }
    }
    Ok(())
}

fn write_invoices(store: &Store) -> logstead::Result<()> {
    let producer = store.producer()?;
    let mut billing = store.group("billing").consumer()?;
    billing.subscribe(["orders"])?;
    loop {
        let orders = billing.poll(Duration::from_secs(1))?;
        let txn = producer.begin()?;
        for order in &orders {
            txn.send(Record::to("invoices").key(order.key().unwrap_or_default()).value("12 €"))?;
        }
        txn.commit_offsets(&billing)?;
        txn.commit()?;
    }
}

fn write_reports(store: &Store) -> logstead::Result<()> {
    let mut reports = store.group("reports").consumer()?;
    reports.subscribe(["orders"])?;
    loop {
        // The reports stand for a slow group, which does nothing with its records.
        reports.poll(Duration::from_secs(1))?.iter().for_each(drop);
        reports.commit()?;
        thread::sleep(Duration::from_secs(1));
    }
}
