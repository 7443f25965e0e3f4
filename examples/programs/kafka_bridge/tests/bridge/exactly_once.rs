//! The bridge and the broker are killed at random moments while both sides are written. Afterwards the target has every
//! record once, in order, and unchanged. While the broker is away, the progress shows that.

use std::process::Command;
use std::time::Duration;

use crate::broker::Broker;
use crate::common::{
    ANSWER, PARTITIONS, Plain, Random, bridge, check, finish, in_kafka, in_store, start, store_with, text,
    until, write,
};
use kafka_bridge::Running;
use logstead::{Store, TopicConfig};
use rdkafka::Offset;
use rdkafka::consumer::{BaseConsumer, Consumer};
use rdkafka::producer::{DefaultProducerContext, Producer, ThreadedProducer};

/// The bridge is killed this often in each direction. In every eighth of these runs the broker is killed first, and the
/// bridge has to continue when it is back.
fn kills(count: usize) {
    let mut broker = Broker::alone();
    let mut random = Random::new();
    to_kafka(&mut broker, count, &mut random);
    from_kafka(&mut broker, count, &mut random);
}

/// A bridge in this process, which shows what its progress says while the broker is away. It shares a restart with the
/// kills, because each one takes many seconds.
struct Outage {
    store: Store,
    running: Running,
    topics: [String; 2],
}

impl Outage {
    fn prepare(broker: &Broker, name: &str) -> Outage {
        let topics = [format!("{name}-out"), format!("{name}-in")];
        let store = store_with(&topics[0], "a");
        broker.create(&topics[1], 1, &[]);
        broker.write(&topics[1], 0, "1");
        let mut running =
            broker.bridge(&store, &topics[0]).to_kafka(&topics[0]).from_kafka(&topics[1]).start().unwrap();
        until(&mut running, |progress| progress.records == 1);
        Outage { store, running, topics }
    }

    fn restart(self, broker: &mut Broker) {
        let Outage { store, mut running, topics: [out, back] } = self;
        broker.kill();
        write(&store, &out, 0, "b c");
        let mut late = broker.bridge(&store, "late").to_kafka(&out).start().unwrap();
        until(&mut running, |progress| progress.problem.is_some());
        assert_eq!(
            running.progress().iter().map(|progress| progress.behind).collect::<Vec<_>>(),
            [Some(2), None]
        );
        until(&mut late, |progress| progress.problem.is_some());
        assert_eq!(late.progress()[0].behind, None);
        late.stop().unwrap();

        broker.start_again();
        broker.write(&back, 0, "2");
        let progress = running.finish().unwrap();
        assert!(
            progress.iter().all(|progress| progress.problem.is_none() && progress.behind == Some(0)),
            "{progress:?}"
        );
        assert_eq!([broker.values(&out), text(&in_store(&store, &back))], ["a b c", "1 2"]);
    }
}

/// Starts the bridge and kills it after it has written some records, again and again. `written` returns how many there
/// are, and `write` adds records to the source.
fn kill_often<T>(
    broker: &mut Broker,
    kills: usize,
    mut outage: Option<Outage>,
    random: &mut Random,
    bridge: impl Fn() -> Command,
    written: impl Fn() -> i64,
    mut write: impl FnMut(&mut Random) -> T,
) {
    for kill in 0..kills {
        let before = written();
        let enough = before + 1 + random.below(10_000) as i64;
        let running = start(bridge());
        let mut broker_runs = kill % 8 != 1;
        while written() < enough || !broker_runs {
            write(random);
            if !broker_runs && written() > before {
                if let Some(outage) = outage.take() {
                    outage.restart(broker);
                } else {
                    broker.kill();
                    broker.start_again();
                }
                broker_runs = true;
            }
        }
        drop(running);
    }
}

fn to_kafka(broker: &mut Broker, kills: usize, random: &mut Random) {
    let topic = &*format!("to-kafka-{kills}");
    let dir = tempfile::tempdir().unwrap();
    let store = Store::open(dir.path()).unwrap();
    store.create_topic(topic, TopicConfig::keep_all().partitions(PARTITIONS as u32)).unwrap();
    let producer = store.producer().unwrap();
    let mut counts = [0; PARTITIONS as usize];
    let mut write = |random: &mut Random| {
        for _ in 0..30 {
            let partition = random.below(counts.len());
            Plain::new(partition as i32, counts[partition]).send(&producer, topic, partition as i32);
            counts[partition] += 1;
        }
        producer.flush().unwrap();
        counts
    };
    let setting = format!("bootstrap.servers={}", broker.address);
    let args = ["--to-kafka", topic, "--name", topic, "--set", &setting];
    // This also counts records of transactions that are still open, so the kill can come at any point of one.
    let client: BaseConsumer = broker.client().set("isolation.level", "read_uncommitted").create().unwrap();
    let written = || -> i64 {
        let end = |partition| {
            client.fetch_watermarks(topic, partition, Duration::from_secs(1)).map_or(0, |(_, end)| end)
        };
        (0..PARTITIONS).map(end).sum()
    };
    let outage = Outage::prepare(broker, topic);
    kill_often(broker, kills, Some(outage), random, || bridge(dir.path(), &args), written, &mut write);
    let counts = write(random);
    print!("{}", finish(bridge(dir.path(), &args)));
    check(&in_kafka(&broker.client(), topic, Offset::Beginning), &counts);
    println!("{kills} kills, {counts:?} records in Kafka");
}

fn from_kafka(broker: &mut Broker, kills: usize, random: &mut Random) {
    let topic = &*format!("from-kafka-{kills}");
    // The records are older than the default retention.
    broker.create(topic, PARTITIONS, &[("retention.ms", "-1")]);
    let producer: ThreadedProducer<DefaultProducerContext> =
        broker.client().set("transactional.id", "writer").create().unwrap();
    producer.init_transactions(ANSWER).unwrap();
    let mut counts = [0; PARTITIONS as usize];
    // Every fourth transaction is aborted, and its records must not arrive.
    let mut write = |random: &mut Random| {
        let before = counts;
        let aborted = random.below(4) == 0;
        producer.begin_transaction().unwrap();
        for _ in 0..200 {
            let partition = random.below(counts.len());
            let record = Plain::new(partition as i32, if aborted { 1_000_000 } else { counts[partition] });
            producer.send(record.for_kafka(topic, partition as i32)).map_err(|(error, _)| error).unwrap();
            counts[partition] += 1;
        }
        if aborted {
            producer.flush(ANSWER).unwrap();
            producer.abort_transaction(ANSWER).unwrap();
            counts = before;
        } else {
            producer.commit_transaction(ANSWER).unwrap();
        }
        counts
    };
    let dir = tempfile::tempdir().unwrap();
    let setting = format!("bootstrap.servers={}", broker.address);
    let args = ["--from-kafka", topic, "--name", topic, "--set", &setting];
    let written = || -> i64 {
        // The bridge creates the topic when it runs for the first time.
        let topic = Store::open_read_only(dir.path()).and_then(|store| store.topic(topic)).ok();
        let partition = |number| topic.as_ref()?.partition(number).ok();
        let end =
            |number| partition(number).map_or(0, |partition| partition.try_log_end_offset().unwrap_or(0));
        (0..PARTITIONS).map(end).sum()
    };
    kill_often(broker, kills, None, random, || bridge(dir.path(), &args), written, &mut write);
    let counts = write(random);
    print!("{}", finish(bridge(dir.path(), &args)));
    check(&in_store(&Store::open(dir.path()).unwrap(), topic), &counts);
    println!("{kills} kills, {counts:?} records in the store");
}

#[test]
#[ignore = "starts a broker; .ci/run runs it"]
fn a_few_kills_lose_and_repeat_nothing() {
    kills(3);
}

#[test]
#[ignore = "takes minutes; .ci/soak runs it"]
fn thirty_kills_in_each_direction_lose_and_repeat_nothing() {
    kills(30);
}
