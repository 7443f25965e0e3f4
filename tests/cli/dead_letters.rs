//! The command `dead-letters`.

use std::time::Duration;

use logstead::encryption::Key;
use logstead::pool::{HandlerError, OnError, PoolConfig};
use logstead::{IsolationLevel, Record, Store, TopicConfig, header};

use crate::shell::{KEY, Shell, assert_has, orders, stored, words};

/// Lets a group give up all records of `t` but those with the value `good`. The cause is the key.
fn fail(store: &Store, group: &str) {
    let group = store.group(group).from_beginning();
    let mut consumer = group.consumer().unwrap();
    consumer.subscribe(["t"]).unwrap();
    let config = PoolConfig::default().on_error(OnError::dead_letter("dead"));
    let pool = group.run_with(consumer, config, |record| match record.value() {
        Some(b"good") => Ok(()),
        _ => Err(HandlerError::permanent(format!(
            "no {}",
            String::from_utf8_lossy(record.key().unwrap_or(b"key"))
        ))),
    });
    let pool = pool.unwrap();
    assert!(pool.wait_caught_up(Duration::from_secs(120)).unwrap());
    pool.stop().unwrap();
}

/// Returns the values of `t` that wait for a group, in descending order.
fn returned(store: &Store, group: &str) -> Vec<String> {
    let mut values = Vec::new();
    let take = |record: logstead::RecordRef<'_>| {
        values.push(String::from_utf8(record.value().unwrap().to_vec())?);
        Ok(())
    };
    store.group(group).catch_up(["t"], take).unwrap();
    values.sort_by(|a, b| b.cmp(a));
    values
}

#[test]
fn dead_letters_are_listed_and_sent_back_once_as_they_were() {
    let shell = Shell::new();
    shell.file("key", KEY);
    let options = || Store::options().keyring(Key::from_bytes([7; 32]));
    let store = options().open(shell.store()).unwrap();
    store.create_topic("t", TopicConfig::keep_all().partitions(2).encrypted()).unwrap();
    store.create_topic("dead", TopicConfig::keep_all().max_message_bytes(2_000).encrypted()).unwrap();
    let (headers, large) = ([header("by", "shop")], "x".repeat(3_000));
    let records = [
        Record::to("t").partition(0).key("price").value("free").headers(&headers).timestamp_ms(5),
        Record::to("t").partition(1).key("room").value(&large).headers(&headers),
        Record::to("t").partition(1).value("good"),
    ];
    store.producer().unwrap().send_all(records).unwrap();
    fail(&store, "billing");
    fail(&store, "audit");
    let before = stored(&store, "t", IsolationLevel::ReadUncommitted);
    store.close().unwrap();

    assert_has(&shell.bad(2, &words("dead-letters dead")), &["--key-file"]);
    let line = |more| words("dead-letters dead --key-file key").into_iter().chain(more).collect::<Vec<_>>();
    assert_has(
        &shell.good(&line(vec![])),
        &["t-0 at 0", "billing", "no price", "t-1 at 0", "audit", "no room"],
    );
    assert_eq!(shell.json(&line(vec!["--cause", "price", "--send-back"]))["sent"], 2);
    for letter in shell.json(&line(vec![])).as_array().unwrap() {
        assert_eq!(letter["sent_back"], letter["cause"] == "no price");
    }
    assert_eq!(shell.json(&line(vec!["--send-back", "--to-group", "billing"]))["sent"], 1);
    assert_eq!(shell.good(&line(vec!["--send-back"])), "sent back 0 records; 4 were sent before\n");
    let store = options().open(shell.store()).unwrap();
    assert_eq!(stored(&store, "t", IsolationLevel::ReadUncommitted), before);
    assert_eq!(
        (returned(&store, "billing"), returned(&store, "audit")),
        (vec![large, "free".into()], vec!["free".into()])
    );
}

/// Stores letters as a pool does, for records of `t` whose values are their offsets.
fn letters(shell: &Shell, count: usize, topic: &str) {
    let store = Store::open(shell.store()).unwrap();
    store.open_topic("t", TopicConfig::keep_all().partitions(2)).unwrap();
    store.open_topic("dead", TopicConfig::keep_all().segment_bytes(100_000)).unwrap();
    store.open_topic("dead.sent-back", TopicConfig::keep_all()).unwrap();
    let producer = store.producer().unwrap();
    for number in 0..count {
        let (offset, partition, value) =
            (number.to_string(), (number % 2).to_string(), format!("{number:0900}"));
        let headers = [
            header("__connect.errors.topic", topic),
            header("__connect.errors.partition", &partition),
            header("__connect.errors.offset", &offset),
            header("__connect.errors.connector.name", "g"),
        ];
        producer.send(Record::to("dead").value(&value).headers(&headers)).unwrap();
    }
    producer.close().unwrap();
    store.close().unwrap();
}

#[test]
fn no_letter_is_sent_twice_after_a_full_disk_or_a_kill() {
    let shell = Shell::new();
    letters(&shell, 3_000, "t");
    let line = words("dead-letters dead --send-back");
    #[cfg(unix)]
    {
        let full = shell.script("trap '' XFSZ; ulimit -f 1200; exec \"$L\" dead-letters dead --send-back");
        assert_eq!(full.code, 1, "{}", full.err);
        assert_has(&shell.good(&words("dead-letters dead")), &[" no "]);
    }
    let sender = shell.start(&line);
    shell.wait_for("dead.sent-back", 1);
    sender.kill();
    shell.good(&line);
    let values = returned(&Store::open(shell.store()).unwrap(), "g");
    assert!(values.iter().rev().map(|value| value.parse::<usize>().unwrap()).eq(0..3_000));
}

#[test]
fn a_letter_that_cannot_be_sent_back_is_named_and_the_others_are_sent() {
    let shell = orders();
    assert_has(&shell.bad(1, &words("dead-letters orders")), &["is it a dead-letter topic?"]);
    letters(&shell, 1, "gone");
    letters(&shell, 2, "t");
    let ran = shell.run(&words("dead-letters dead --send-back"));
    assert_eq!((ran.code, ran.out.as_str()), (1, "sent back 2 records\n"));
    assert_has(&ran.err, &["dead-0 at 0 is not sent back: there is no topic \"gone\""]);
}
