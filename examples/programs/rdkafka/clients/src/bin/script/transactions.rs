//! Transactions, their errors, and what readers see of them.

use rdkafka::producer::Producer;

use crate::*;

fn send(producer: &FutureProducer, value: &str) -> String {
    let sent = block_on(producer.send(FutureRecord::<str, str>::to("out").payload(value), TIMEOUT));
    sent.map_or_else(|failed| code(&failed.0), |sent| format!("offset {}", sent.offset))
}

/// Waits until the markers are written, which a broker does after it has answered.
fn wait_for_end(reader: &Member, end: i64) -> Result {
    let began = Instant::now();
    while reader.fetch_watermarks("out", 0, TIMEOUT)?.1 != end && began.elapsed() < TIMEOUT {
        std::thread::sleep(Duration::from_millis(10));
    }
    Ok(())
}

pub fn run(cluster: &Cluster) -> Result {
    cluster.topic("in", &[3])?;
    let _admin = block_on(create_topic(&cluster.0, "out", 1, &[("max.message.bytes", "1000")]))?;
    let open = || config(&cluster.0, &[("transactional.id", "billing / host #1")]).create::<FutureProducer>();
    let (plain, producer): (FutureProducer, _) = (config(&cluster.0, &[]).create()?, open()?);
    println!("without an id: {}", outcome(plain.init_transactions(TIMEOUT)));
    println!("begin before init: {}", outcome(producer.begin_transaction()));
    producer.init_transactions(TIMEOUT)?;
    println!("init twice: {}", outcome(producer.init_transactions(TIMEOUT)));
    println!("send before begin: {}", send(&producer, "x"));
    println!("commit before begin: {}", outcome(producer.commit_transaction(TIMEOUT)));
    println!("abort before begin: {}", outcome(producer.abort_transaction(TIMEOUT)));

    let input = cluster.member("transactions", &[("enable.auto.commit", "false")])?;
    input.subscribe(&["in"])?;
    println!("{:?}", poll(&input, 3));
    let member = input.group_metadata().ok_or("no metadata")?;
    let reader =
        cluster.member("out", &[("enable.partition.eof", "true"), ("enable.auto.commit", "false")])?;
    for (offset, value) in [(1, "committed"), (2, "aborted")] {
        producer.begin_transaction()?;
        println!("begin twice: {}", outcome(producer.begin_transaction()));
        println!(
            "{value}: {}, stable {:?}",
            send(&producer, value),
            reader.fetch_watermarks("out", 0, TIMEOUT)?
        );
        producer.send_offsets_to_transaction(
            &list("in", &[(0, Offset::Offset(offset))]),
            &member,
            TIMEOUT,
        )?;
        let end = if offset == 1 {
            producer.commit_transaction(TIMEOUT)
        } else {
            producer.abort_transaction(TIMEOUT)
        };
        wait_for_end(&reader, 2 * offset)?;
        println!("{}, group at {}", outcome(end), shown(&input.committed(TIMEOUT)?));
    }
    reader.assign(&list("out", &[(0, Offset::Beginning)]))?;
    println!("read committed: {:?}, position {}", poll(&reader, 2), shown(&reader.position()?));
    let all =
        cluster.member("all", &[("isolation.level", "read_uncommitted"), ("enable.auto.commit", "false")])?;
    all.assign(&list("out", &[(0, Offset::Beginning)]))?;
    println!("read uncommitted: {:?}", poll(&all, 2));

    producer.begin_transaction()?;
    println!("a record that fails: {}", send(&producer, &"x".repeat(2_000)));
    println!("commit: {}", outcome(producer.commit_transaction(TIMEOUT)));
    println!("abort: {}", outcome(producer.abort_transaction(TIMEOUT)));

    input.unsubscribe();
    poll_until(&[&input], || is_empty(&input, "transactions"));
    producer.begin_transaction()?;
    let late = producer.send_offsets_to_transaction(&list("in", &[(0, Offset::Offset(3))]), &member, TIMEOUT);
    println!("offsets of a member that has left: {}", outcome(late));
    println!("abort: {}", outcome(producer.abort_transaction(TIMEOUT)));

    let producer = open()?;
    producer.init_transactions(TIMEOUT)?;
    producer.begin_transaction()?;
    send(&producer, "fenced");
    open()?.init_transactions(TIMEOUT)?;
    println!("fenced: {}", outcome(producer.commit_transaction(TIMEOUT)));
    println!("afterwards: {}, {}", outcome(producer.begin_transaction()), send(&producer, "x"));
    Ok(())
}
