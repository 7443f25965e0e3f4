//! Measures a program of the crate rdkafka, on a store or on a broker.
//!
//! ```text
//! speed SERVERS TOPIC first NANOSECONDS       # the time from this moment since 1970 to the first record of a group
//! speed SERVERS TOPIC rates COUNT [K=V]…      # records per second, in a topic with these settings
//! ```

use std::sync::atomic::{AtomicU64, Ordering};
use std::time::{Duration, Instant, SystemTime};

use clients::{Result, TIMEOUT, block_on, config, create_topic};
use rdkafka::ClientContext;
use rdkafka::consumer::{BaseConsumer, Consumer};
use rdkafka::error::{KafkaError, RDKafkaErrorCode};
use rdkafka::producer::Producer;
use rdkafka::producer::{
    BaseRecord, DeliveryResult, FutureProducer, FutureRecord, ProducerContext, ThreadedProducer,
};

const PARTITIONS: i32 = 4;

#[derive(Default)]
struct Delivered(AtomicU64);

impl ClientContext for Delivered {}

impl ProducerContext for Delivered {
    type DeliveryOpaque = ();

    fn delivery(&self, result: &DeliveryResult<'_>, (): ()) {
        assert!(result.is_ok(), "{result:?}");
        self.0.fetch_add(1, Ordering::Relaxed);
    }
}

fn main() -> Result {
    let arguments: Vec<String> = std::env::args().skip(1).collect();
    match &arguments.iter().map(String::as_str).collect::<Vec<_>>()[..] {
        [servers, topic, "first", start] => first(servers, topic, Duration::from_nanos(start.parse()?)),
        [servers, topic, "rates", count, settings @ ..] => {
            let settings: Vec<_> = settings.iter().filter_map(|setting| setting.split_once('=')).collect();
            let _admin = block_on(create_topic(servers, topic, PARTITIONS, &settings))?;
            let sent = send(servers, topic, count.parse()?)?;
            let read = read(servers, topic, count.parse()?)?;
            println!("{sent:.0} {read:.0} {:.0}", send_one_by_one(servers, topic)?);
            Ok(())
        }
        _ => Err("usage: speed SERVERS TOPIC first NANOSECONDS | rates COUNT [K=V]…".into()),
    }
}

fn subscribed(servers: &str, topic: &str) -> Result<BaseConsumer> {
    // With its default of a second, librdkafka pauses whenever the program is slower than the broker.
    let settings = [("group.id", topic), ("auto.offset.reset", "earliest"), ("fetch.queue.backoff.ms", "10")];
    let consumer: BaseConsumer = config(servers, &settings).create()?;
    consumer.subscribe(&[topic])?;
    Ok(consumer)
}

fn next(consumer: &BaseConsumer) -> Result {
    Ok(consumer.iter().next().ok_or("the iterator has no end")?.map(drop)?)
}

fn first(servers: &str, topic: &str, start: Duration) -> Result {
    let _admin = block_on(create_topic(servers, topic, 1, &[]))?;
    let producer: FutureProducer = config(servers, &[]).create()?;
    block_on(producer.send(FutureRecord::<str, str>::to(topic).payload("first"), TIMEOUT))
        .map_err(|failed| failed.0)?;
    let consumer = subscribed(servers, topic)?;
    next(&consumer)?;
    println!("{}", SystemTime::UNIX_EPOCH.elapsed()?.saturating_sub(start).as_millis());
    Ok(())
}

/// Sends records of 100 bytes with keys, and waits for all reports.
fn send(servers: &str, topic: &str, count: u64) -> Result<f64> {
    let producer: ThreadedProducer<Delivered> =
        config(servers, &[]).create_with_context(Delivered::default())?;
    producer.client().fetch_metadata(Some(topic), TIMEOUT)?;
    let began = Instant::now();
    for number in 0..count {
        let key = number.to_le_bytes();
        let value = [number as u8; 100];
        while let Err((error, _)) = producer.send(BaseRecord::to(topic).key(&key).payload(&value[..])) {
            if error != KafkaError::MessageProduction(RDKafkaErrorCode::QueueFull) {
                return Err(error.into());
            }
            std::thread::sleep(Duration::from_millis(1));
        }
    }
    // `flush` would round the time up to 100 ms.
    while producer.context().0.load(Ordering::Relaxed) < count {
        std::thread::sleep(Duration::from_millis(1));
    }
    Ok(count as f64 / began.elapsed().as_secs_f64())
}

/// Reads as a group. The time of joining it does not count.
fn read(servers: &str, topic: &str, count: u64) -> Result<f64> {
    let consumer = subscribed(servers, topic)?;
    next(&consumer)?;
    let began = Instant::now();
    for _ in 1..count {
        next(&consumer)?;
    }
    Ok(count as f64 / began.elapsed().as_secs_f64())
}

/// Waits for each record before it sends the next.
fn send_one_by_one(servers: &str, topic: &str) -> Result<f64> {
    const COUNT: u32 = 1_000;
    let producer: FutureProducer = config(servers, &[("linger.ms", "0")]).create()?;
    producer.client().fetch_metadata(Some(topic), TIMEOUT)?;
    block_on(async {
        let began = Instant::now();
        for _ in 0..COUNT {
            let record = FutureRecord::to(topic).key("key").payload(&[0; 100][..]);
            producer.send(record, TIMEOUT).await.map_err(|failed| failed.0)?;
        }
        Ok(f64::from(COUNT) / began.elapsed().as_secs_f64())
    })
}
