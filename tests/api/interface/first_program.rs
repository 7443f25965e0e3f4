//! Writes and reads a few records, as the first program of a new user does, and reads records by their offsets.

use std::time::Duration;

use logstead::{Acks, Record, Result, Store, TopicConfig, header};

#[test]
fn the_first_program_runs() -> Result<()> {
    let dir = tempfile::tempdir().unwrap();
    let (row, ms) = (String::from("2013,1,1"), 1_357_034_400_000);
    let store = Store::open(dir.path().join("data"))?;
    let flights = store.create_topic("flights", TopicConfig::keep_all().partitions(4))?;
    let producer = store.producer()?;
    let headers = [header("source", "csv")];
    let record = Record::to(&flights).key("N14228").value(&row).headers(&headers).timestamp_ms(ms);
    let receipt = producer.send(record)?.wait()?;
    assert_eq!((receipt.offset, receipt.timestamp_ms), (0, ms));
    // The timestamps are the same, because a record that is seven days newer would start a new segment, and
    // one poll returns records of one segment per partition.
    producer.send(Record::to("flights").value(b"fire and forget").timestamp_ms(ms))?;
    producer.flush()?;

    let mut consumer = store.consumer()?;
    consumer.assign_all(["flights"])?;
    consumer.seek_to_beginning()?;
    let records = consumer.poll(Duration::from_millis(100))?;
    assert_eq!(records.len(), 2);
    let first = records.iter().find(|record| record.key().is_some()).unwrap();
    assert_eq!((first.key(), first.value()), (Some(b"N14228".as_slice()), Some(row.as_bytes())));
    assert_eq!(first.headers().into_iter().map(|h| h.key).collect::<Vec<_>>(), ["source"]);

    let partition = flights.partition(receipt.partition)?;
    let end = partition.try_high_watermark().unwrap();
    let two = [Record::to(&flights).value("a"), Record::to(&flights).value("b")];
    let appended = partition.append(two, Some(end), Acks::All)?;
    assert_eq!(appended.offsets, end..end + 2);
    store.close()?;

    let store = Store::open(dir.path().join("data"))?;
    assert!(store.recovery_report().clean, "{}", store.recovery_report());
    let partition = store.topic("flights")?.partition(receipt.partition)?;
    assert_eq!(partition.try_high_watermark().unwrap(), end + 2);
    assert_eq!(partition.read(end, 1 << 20)?.len(), 2);
    Ok(())
}

/// Returns the size of a record's value.
type Size = fn(i64) -> usize;

/// The first read of a batch checks it, and later ones find their record in another way.
#[test]
fn every_record_is_found_by_its_offset_however_often_its_batch_was_read() -> Result<()> {
    let dir = tempfile::tempdir().unwrap();
    let mut store = Store::open(dir.path().join("data"))?;
    // Values of one size, of many sizes, and a few that are larger than all records around them.
    let sizes: [(&str, Size); 3] = [
        ("even", |_| 100),
        ("uneven", |i| (i * 37 % 300) as usize),
        ("large", |i| if i % 50 == 7 { 5_000 } else { 20 }),
    ];
    let value = |i: i64, size: Size| format!("{i:08}{}", ".".repeat(size(i)));
    let batches = [1, 100, 1_000, 3, 200, 1, 1, 1, 64, 65, 700];
    let end: i64 = batches.iter().sum();
    for (name, size) in sizes {
        let topic = store.create_topic(name, TopicConfig::default().segment_bytes(256 * 1024))?;
        let mut next = 0;
        for batch in batches {
            let values: Vec<String> = (next..next + batch).map(|i| value(i, size)).collect();
            let records = values.iter().map(|value| Record::to(&topic).key("k").value(value));
            topic.partition(0)?.append(records, None, Acks::All)?;
            next += batch;
        }
    }
    for _ in 0..2 {
        for (name, size) in sizes {
            let partition = store.topic(name)?.partition(0)?;
            for offset in (0..end).chain((0..end).rev()) {
                let found = partition.get(offset)?.unwrap();
                let record = found.record();
                let expected = value(offset, size);
                assert_eq!((record.offset(), record.value()), (offset, Some(expected.as_bytes())), "{name}");
            }
            assert!(partition.get(end).is_err() && partition.get(-1).is_err());
        }
        store.close()?;
        store = Store::open(dir.path().join("data"))?;
    }
    Ok(())
}
