//! Settings, delivery reports and partitioners.

use rdkafka::Timestamp;
use rdkafka::message::{Header, OwnedHeaders};
use rdkafka::producer::{BaseProducer, BaseRecord, Producer, PurgeConfig};

use crate::*;

pub fn settings(cluster: &Cluster) -> Result {
    let producers: [&[(&str, &str)]; 9] = [
        &[("no.such.setting", "1")],
        &[("linger.ms", "-1")],
        &[("linger.ms", "0.5"), ("acks", "all"), ("compression.codec", "lz4")],
        &[("compression.type", "brotli")],
        &[("enable.idempotence", "perhaps")],
        &[("enable.idempotence", "true"), ("acks", "1")],
        &[("transactional.id", "t"), ("enable.idempotence", "false")],
        &[("transactional.id", "t"), ("message.timeout.ms", "70000")],
        &[("linger.ms", "100"), ("message.timeout.ms", "50")],
    ];
    for settings in producers {
        println!("{settings:?}: {}", outcome(config(&cluster.0, settings).create::<BaseProducer>()));
    }
    let consumers: [&[(&str, &str)]; 5] = [
        &[("max.poll.interval.ms", "1000")],
        &[("partition.assignment.strategy", "range,cooperative-sticky")],
        &[("partition.assignment.strategy", "lottery")],
        &[("group.protocol", "consumer"), ("session.timeout.ms", "10000")],
        &[("topic.auto.offset.reset", "smallest")],
    ];
    for settings in consumers {
        println!(
            "{settings:?}: {}",
            outcome(config(&cluster.0, settings).set("group.id", "g").create::<BaseConsumer>())
        );
    }
    let native =
        config(&cluster.0, &[("queue.buffering.max.ms", "7"), ("check.crcs", "1")]).create_native_config()?;
    for name in ["linger.ms", "check.crcs", "isolation.level", "enable.auto.commit", "batch.size"] {
        println!("{name} = {}", native.get(name)?);
    }
    Ok(())
}

fn send(producer: &FutureProducer, record: FutureRecord<'_, [u8], [u8]>) -> String {
    match block_on(producer.send(record, TIMEOUT)) {
        Ok(sent) if sent.timestamp == Timestamp::CreateTime(5_000) => {
            format!("{}@{} at 5000", sent.partition, sent.offset)
        }
        Ok(sent) => format!("{}@{} {}", sent.partition, sent.offset, kind(sent.timestamp)),
        Err((error, _)) => code(&error),
    }
}

fn kind(timestamp: Timestamp) -> String {
    format!("{timestamp:?}").split('(').next().unwrap_or_default().to_owned()
}

pub fn reports(cluster: &Cluster) -> Result {
    let topics: [(&str, &[(&str, &str)]); 3] = [
        ("plain", &[("max.message.bytes", "2000"), ("retention.ms", "-1")]),
        ("compacted", &[("cleanup.policy", "compact")]),
        ("stamped", &[("message.timestamp.type", "LogAppendTime")]),
    ];
    let admins = topics.map(|(name, settings)| block_on(create_topic(&cluster.0, name, 1, settings)));
    let producer: FutureProducer = config(&cluster.0, &[("message.max.bytes", "10000")]).create()?;
    let headers = [("a", Some("1")), ("a", Some("")), ("", None)].map(|(key, value)| Header { key, value });
    let headers = headers.into_iter().fold(OwnedHeaders::new(), OwnedHeaders::insert);
    let to = FutureRecord::<[u8], [u8]>::to;
    let records = [
        ("nulls", to("plain")),
        ("empty", to("plain").key(b"").payload(b"")),
        ("headers", to("plain").key(b"k").payload(b"\0\xff").headers(headers).timestamp(5_000)),
        ("too large for the topic", to("plain").payload(&[0; 5_000])),
        ("too large for the client", to("plain").payload(&[0; 20_000])),
        ("no such partition", to("plain").partition(1)),
        ("after errors", to("plain").payload(b"v")),
        ("no key for compaction", to("compacted").payload(b"v")),
        ("append time", to("stamped").timestamp(5_000)),
        ("new topic", to("made-by-a-send").payload(b"v")),
        ("invalid topic", to("no spaces")),
    ];
    for (name, record) in records {
        println!("{name}: {}", send(&producer, record));
    }
    let reader = cluster.member("sending", &[])?;
    reader.assign(&list("plain", &[(0, Offset::Beginning)]))?;
    println!("{:?}", poll(&reader, 4));
    reader.assign(&list("stamped", &[(0, Offset::Beginning)]))?;
    println!("{}", kind(reader.iter().next().ok_or("no record")??.timestamp()));

    let slow = [("linger.ms", "60000"), ("queue.buffering.max.messages", "2")];
    let slow: BaseProducer = config(&cluster.0, &slow).create()?;
    let sent =
        [(); 3].map(|()| outcome(slow.send(BaseRecord::<str, str>::to("plain")).map_err(|failed| failed.0)));
    println!("a queue of two: {sent:?}");
    slow.purge(PurgeConfig::default().queue());
    println!("purged: {}, {:?}", outcome(slow.flush(TIMEOUT)), reader.fetch_watermarks("plain", 0, TIMEOUT)?);
    admins.into_iter().try_for_each(|admin| admin.map(drop))
}

pub fn partitioners(cluster: &Cluster) -> Result {
    cluster.topic("keys", &[0; 7])?;
    let keys =
        ["a", "ab", "abc", "abcd", "abcde", "zähler", "customer-1", "customer-2", "the quick brown fox"];
    for name in ["consistent_random", "consistent", "murmur2", "murmur2_random", "fnv1a", "fnv1a_random"] {
        let producer: FutureProducer =
            config(&cluster.0, &[("partitioner", name), ("linger.ms", "0")]).create()?;
        let without = if name.ends_with("random") { vec![] } else { vec![None, Some("")] };
        let partition = |key| {
            let record = FutureRecord::<str, str> { key, ..FutureRecord::to("keys") };
            block_on(producer.send(record, TIMEOUT)).map(|sent| sent.partition).map_err(|failed| failed.0)
        };
        println!(
            "{name}: {:?}",
            keys.map(Some).into_iter().chain(without).map(partition).collect::<KafkaResult<Vec<_>>>()?
        );
    }
    Ok(())
}
