//! A close lets the delivery hooks finish and send, refuses all other senders, and ends although a hook does not.

use std::sync::Arc;
use std::thread;
use std::time::Duration;

use logstead::testing::SimDisk;
use logstead::{Acks, Durability, ErrorKind, Producer, ProducerConfig, Record, Result, Store, TopicConfig};

use super::single::Gate;
use crate::common::options;

type Close = fn(Store, Producer) -> Result<()>;

const CLOSES: [Close; 2] = [|store, _| store.close(), |store, producer| producer.close().and(store.close())];

/// A producer whose hook passes a gate, and then sends one record to `audit` for each batch of `orders`.
struct Audited {
    disk: SimDisk,
    store: Store,
    producer: Producer,
    gate: Arc<Gate>,
}

impl Audited {
    fn new(durability: Durability, acks: Acks) -> Audited {
        let (disk, gate) = (SimDisk::new(1), Gate::new());
        let store = options().disk(&disk).open("/s").unwrap();
        for topic in ["orders", "audit"] {
            store.create_topic(topic, TopicConfig::keep_all().durability(durability)).unwrap();
        }
        let producer = store
            .producer_with(ProducerConfig::default().acks(acks).linger(Duration::from_secs(100)))
            .unwrap();
        let (own, in_hook) = (producer.clone(), Arc::clone(&gate));
        let hook = move |batch: &Result<logstead::writing::BatchReceipt>| {
            if batch.as_ref().unwrap().topic.as_ref() == "orders" {
                in_hook.pass();
                own.send(Record::to("audit").value("stored")).unwrap();
            }
        };
        producer.on_delivery(hook).unwrap();
        Audited { disk, store, producer, gate }
    }

    fn audit_records(&self) -> i64 {
        let store = options().disk(&self.disk).open("/s").unwrap();
        store.topic("audit").unwrap().partition(0).unwrap().try_log_end_offset().unwrap()
    }
}

fn order() -> Record<'static> {
    Record::to("orders").value("2 apples")
}

#[test]
fn hooks_that_lag_behind_still_send_while_a_close_refuses_all_other_senders() {
    const ORDERS: i64 = 100;
    for close in CLOSES {
        let site = Audited::new(Durability::PageCache, Acks::All);
        let other = site.store.producer_with(ProducerConfig::default()).unwrap();
        site.store.create_topic("probe", TopicConfig::keep_all()).unwrap();
        // The calls for the later orders queue behind the hook of another producer.
        let in_hook = Arc::clone(&site.gate);
        other.on_delivery(move |_| in_hook.pass()).unwrap();
        site.gate.arm();
        thread::scope(|scope| {
            scope.spawn(|| other.send(order()).unwrap().wait().unwrap());
            site.gate.wait_for_thread();
            for _ in 0..ORDERS {
                site.producer.send(order()).unwrap().wait().unwrap();
            }
            let closing = scope.spawn(|| close(site.store.clone(), site.producer.clone()));
            let refusal = (0..).find_map(|_: u64| {
                thread::yield_now();
                site.producer.send(Record::to("probe").value("v")).err()
            });
            site.gate.open();
            assert!(matches!(refusal.unwrap().kind(), ErrorKind::Closed));
            closing.join().unwrap().unwrap();
        });
        assert_eq!(site.audit_records(), ORDERS);
    }
}

#[test]
fn the_hook_of_a_batch_that_still_lingers_at_a_close_can_send() {
    for close in CLOSES {
        for durability in [Durability::Disk, Durability::PageCache] {
            for acks in [Acks::All, Acks::Leader] {
                let site = Audited::new(durability, acks);
                site.producer.send(order()).unwrap();
                close(site.store.clone(), site.producer.clone()).unwrap();
                assert_eq!(site.audit_records(), 1, "{durability:?}, {acks:?}");
            }
        }
    }
}

#[test]
fn a_close_of_a_producer_gives_up_on_a_hook_that_does_not_return() {
    let site = Audited::new(Durability::PageCache, Acks::All);
    let other = site.store.producer().unwrap();
    let in_hook = Arc::clone(&site.gate);
    other.on_delivery(move |_| in_hook.pass()).unwrap();
    site.gate.arm();
    thread::scope(|scope| {
        scope.spawn(|| other.send(order()).unwrap().wait().unwrap());
        site.gate.wait_for_thread();
        site.producer.send(order()).unwrap();
        site.producer.clone().close().unwrap();
        site.gate.open();
    });
    site.store.clone().close().unwrap();
    assert_eq!(site.audit_records(), 0, "the hook has run after the close of its producer");
}
