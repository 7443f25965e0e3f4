//! A program for Kafka that runs unchanged on a directory and on a cluster.
//!
//! ```text
//! orders SERVERS place FIRST LAST   # sends the orders with these numbers
//! orders SERVERS bill COUNT         # reads this many orders as the group "billing"
//! orders SERVERS offsets            # prints where the group is
//! orders SERVERS continue OFFSET…   # lets the group continue there
//! ```
//!
//! `SERVERS` is `logstead:DIR` or `HOST:PORT`. `../README.md` shows how the program moves from one to the other.

use clients::{Result, TIMEOUT, block_on, config, create_topic};
use rdkafka::consumer::{BaseConsumer, CommitMode, Consumer, StreamConsumer};
use rdkafka::producer::{FutureProducer, FutureRecord};
use rdkafka::{Message, Offset, TopicPartitionList};

const TOPIC: &str = "orders";
const PARTITIONS: i32 = 3;
const GROUP: (&str, &str) = ("group.id", "billing");

fn main() -> Result {
    let arguments: Vec<String> = std::env::args().skip(1).collect();
    let words: Vec<&str> = arguments.iter().map(String::as_str).collect();
    let usage = "usage: orders SERVERS place FIRST LAST | bill COUNT | offsets | continue OFFSET…";
    let (servers, command) = words.split_first().ok_or(usage)?;
    block_on(async {
        let _admin = create_topic(servers, TOPIC, PARTITIONS, &[("retention.ms", "-1")]).await?;
        match command {
            ["place", first, last] => place(servers, first.parse()?, last.parse()?).await,
            ["bill", count] => bill(servers, count.parse()?).await,
            ["offsets"] => print_offsets(servers),
            ["continue", offsets @ ..] => set_offsets(servers, offsets),
            _ => Err(usage.into()),
        }
    })
}

async fn place(servers: &str, first: u64, last: u64) -> Result {
    let producer: FutureProducer = config(servers, &[("enable.idempotence", "true")]).create()?;
    for number in first..=last {
        let customer = format!("customer-{}", number % 7);
        let order = format!("order {number}");
        let record = FutureRecord::to(TOPIC).key(&customer).payload(&order);
        producer.send(record, TIMEOUT).await.map_err(|(error, _)| error)?;
    }
    Ok(())
}

async fn bill(servers: &str, count: u64) -> Result {
    let settings = [GROUP, ("auto.offset.reset", "earliest"), ("enable.auto.offset.store", "false")];
    let consumer: StreamConsumer = config(servers, &settings).create()?;
    consumer.subscribe(&[TOPIC])?;
    for _ in 0..count {
        let message = tokio::time::timeout(TIMEOUT, consumer.recv()).await??;
        let order = String::from_utf8_lossy(message.payload().unwrap_or_default());
        println!("{order} from partition {} at offset {}", message.partition(), message.offset());
        // The offset is committed later, and at the latest when the consumer is dropped.
        consumer.store_offset_from_message(&message)?;
    }
    Ok(())
}

fn print_offsets(servers: &str) -> Result {
    let consumer: BaseConsumer = config(servers, &[GROUP]).create()?;
    let mut partitions = TopicPartitionList::new();
    partitions.add_partition_range(TOPIC, 0, PARTITIONS - 1);
    for committed in consumer.committed_offsets(partitions, TIMEOUT)?.elements() {
        // Without a commit, the group begins with the first record.
        println!("{}", if let Offset::Offset(offset) = committed.offset() { offset } else { 0 });
    }
    Ok(())
}

fn set_offsets(servers: &str, offsets: &[&str]) -> Result {
    let consumer: BaseConsumer = config(servers, &[GROUP]).create()?;
    let mut partitions = TopicPartitionList::new();
    for (partition, offset) in (0..).zip(offsets) {
        partitions.add_partition_offset(TOPIC, partition, Offset::Offset(offset.parse()?))?;
    }
    Ok(consumer.commit(&partitions, CommitMode::Sync)?)
}
