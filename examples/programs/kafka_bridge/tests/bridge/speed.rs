//! Compares the bridge with a producer of `rdkafka` that sends the same records from memory to the same broker.
//!
//! ```text
//! cargo test --release -p kafka_bridge speed -- --ignored --nocapture
//! ```

use std::time::Instant;

use crate::broker::Broker;
use crate::common::{ANSWER, bridge, finish};
use logstead::{Record, Store, TopicConfig};
use rdkafka::error::{KafkaError, RDKafkaErrorCode};
use rdkafka::producer::{BaseRecord, DefaultProducerContext, Producer, ThreadedProducer};

const RECORDS: usize = 1_000_000;
const ROUNDS: usize = 5;
/// The bridge's defaults, as far as they matter without transactions. Only the bridge needs all delivery reports.
const SETTINGS: [(&str, &str); 4] = [
    ("enable.idempotence", "true"),
    ("linger.ms", "20"),
    ("queue.buffering.max.kbytes", "65536"),
    ("delivery.report.only.error", "true"),
];

#[test]
#[ignore = "measures the speed; run it by hand on an idle machine"]
fn the_bridge_sends_at_least_four_fifths_of_what_rdkafka_alone_sends() {
    let broker = Broker::alone();
    let dir = tempfile::tempdir().unwrap();
    let store = Store::open(dir.path()).unwrap();
    let row = |i: usize| {
        (format!("N{}", i % 5_000), format!("{i},EWR,IAH,{},UA,{}", i * 7 % 2_400, "on time ".repeat(9)))
    };
    let rows: Vec<_> = (0..RECORDS).map(row).collect();
    let mut ratios = Vec::new();
    for round in 0..ROUNDS {
        let alone = alone(&broker, &format!("alone-{round}"), &rows);

        let topic = format!("bridged-{round}");
        store.create_topic(&topic, TopicConfig::keep_all()).unwrap();
        let producer = store.producer().unwrap();
        for (key, value) in &rows {
            producer.send(Record::to(&topic).key(key).value(value)).unwrap();
        }
        producer.close().unwrap();
        let setting = format!("bootstrap.servers={}", broker.address);
        let said = finish(bridge(dir.path(), &["--to-kafka", &topic, "--set", &setting]));
        let rate = said
            .lines()
            .last()
            .and_then(|line| line.rsplit_once(", ")?.1.strip_suffix("/s")?.parse::<f64>().ok());
        let bridged = rate.unwrap_or_else(|| panic!("no rate in {said:?}"));
        println!("rdkafka alone {alone:.0}/s, bridge {bridged:.0}/s, ratio {:.2}", bridged / alone);
        ratios.push(bridged / alone);
    }
    ratios.sort_by(f64::total_cmp);
    let median = ratios[ROUNDS / 2];
    println!("ratio {median:.2} (median of {ROUNDS})");
    assert!(median >= 0.8);
}

/// Returns the records per second, from the first `send` until all are delivered.
fn alone(broker: &Broker, topic: &str, rows: &[(String, String)]) -> f64 {
    broker.create(topic, 1, &[]);
    let mut config = broker.client();
    for (name, value) in SETTINGS {
        config.set(name, value);
    }
    let producer: ThreadedProducer<DefaultProducerContext> = config.create().unwrap();
    // The producer connects and asks for the topic before the time starts, as the bridge does.
    producer.send(BaseRecord::to(topic).key("first").payload("first")).map_err(|(error, _)| error).unwrap();
    producer.flush(ANSWER).unwrap();
    let began = Instant::now();
    for (key, value) in rows {
        let mut record = BaseRecord::to(topic).partition(0).key(key.as_str()).payload(value.as_str());
        while let Err((error, back)) = producer.send(record) {
            assert_eq!(error, KafkaError::MessageProduction(RDKafkaErrorCode::QueueFull));
            producer.poll(std::time::Duration::from_millis(1));
            record = back;
        }
    }
    producer.flush(ANSWER).unwrap();
    rows.len() as f64 / began.elapsed().as_secs_f64()
}
