//! Clients of the crate rdkafka share a store with the program that has opened it.

use std::time::Duration;

use logstead::{Record, Store, TopicConfig};
use rdkafka::consumer::{BaseConsumer, Consumer};
use rdkafka::producer::{BaseProducer, BaseRecord, Producer};
use rdkafka::{ClientConfig, Message};

fn main() -> Result<(), Box<dyn std::error::Error>> {
    let store = Store::in_memory()?;
    let orders = store.create_topic("orders", TopicConfig::default().partitions(8).index_keys(true))?;
    logstead_rdkafka::register("main", store.clone());
    let mut config = ClientConfig::new();
    config.set("bootstrap.servers", "main");

    // With this partitioner, keys are where logstead's own calls look for them.
    let producer: BaseProducer = config.clone().set("partitioner", "murmur2_random").create()?;
    producer.send(BaseRecord::to("orders").key("anna").payload("tea")).map_err(|failed| failed.0)?;
    producer.flush(Duration::from_secs(60))?;
    assert_eq!(orders.last_of("anna")?.ok_or("the key was not found")?.record().value(), Some(&b"tea"[..]));

    store.producer()?.send(Record::to("orders").key("anna").value("cake"))?.wait()?;
    let consumer: BaseConsumer =
        config.set("group.id", "shop").set("auto.offset.reset", "earliest").create()?;
    consumer.subscribe(&["orders"])?;
    for (message, expected) in consumer.iter().take(2).zip(["tea", "cake"]) {
        assert_eq!(message?.payload(), Some(expected.as_bytes()));
    }
    drop(consumer);
    assert_eq!(store.group("shop").lag()?.total, 0);
    println!("one binary with librdkafka {}", rdkafka::util::get_rdkafka_version().1);
    Ok(())
}
