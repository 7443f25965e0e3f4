//! `Group::consume` and `Group::catch_up`: they begin at the first record, and return only committed records.

use std::error::Error as _;
use std::panic::{AssertUnwindSafe, catch_unwind};
use std::time::Duration;

use logstead::clock::ManualClock;
use logstead::testing::{FaultKind, FaultOp, SimDisk};
use logstead::{
    Acks, CleanupPolicy, ErrorKind, Group, ProducerConfig, Record, RecordRef, Result, Store, TopicConfig,
};

use crate::common::{latest, manual};

fn store_on(disk: &SimDisk) -> Result<Store> {
    manual(&ManualClock::new(0)).disk(disk).open("/data")
}

/// Returns a store whose topic `t` has the numbers below `count`, in turn in its partitions.
fn numbers(disk: &SimDisk, partitions: u32, count: u32) -> Result<Store> {
    let store = store_on(disk)?;
    store.create_topic("t", TopicConfig::keep_all().partitions(partitions))?;
    let producer = store.producer()?;
    for number in 0..count {
        producer.send(Record::to("t").partition((number % partitions) as i32).value(&number.to_string()))?;
    }
    producer.close()?;
    Ok(store)
}

fn number_of(record: RecordRef<'_>) -> u32 {
    std::str::from_utf8(record.value().unwrap()).unwrap().parse().unwrap()
}

fn waiting(group: &Group) -> Result<Vec<u32>> {
    let mut numbers = Vec::new();
    let count = group.catch_up(["t"], |record| {
        numbers.push(number_of(record));
        Ok(())
    })?;
    assert_eq!(count, numbers.len());
    Ok(numbers)
}

fn polled(group: &Group) -> Result<Vec<u32>> {
    let mut consumer = group.consume(["t"])?;
    let mut numbers = Vec::new();
    while !consumer.is_caught_up()? {
        numbers.extend(consumer.poll(Duration::ZERO)?.iter().map(number_of));
    }
    consumer.commit()?;
    Ok(numbers)
}

#[test]
fn both_calls_begin_at_the_first_record_and_continue_at_the_commits() -> Result<()> {
    for read in [waiting, polled] {
        let store = store_on(&SimDisk::new(1))?;
        let group = store.group("g");
        assert!(matches!(read(&group).unwrap_err().kind(), ErrorKind::UnknownTopic { .. }));
        store.create_topic("t", TopicConfig::keep_all().cleanup_policy(CleanupPolicy::COMPACT_DELETE))?;
        assert_eq!(read(&store.group("early"))?, [0; 0]);

        let producer = store.producer()?;
        let record = |key, value| Record::to("t").key::<str>(key).value::<str>(value);
        producer.send_all([record("a", "0"), record("b", "1"), record("c", "2"), record("b", "3")])?;
        store.delete_records("t", 0, 1)?;
        store.compact_now("t")?;
        for (value, commits) in [("4", false), ("5", true), ("6", false)] {
            let transaction = producer.begin()?;
            transaction.send(record("d", value))?.wait()?;
            if commits { transaction.commit()? } else { transaction.abort()? }
        }
        let open = producer.begin()?;
        open.send(record("e", "7"))?.wait()?;
        assert_eq!(read(&group)?, [2, 3, 5]);
        assert_eq!(read(&group)?, [0; 0]);
        open.commit()?;
        assert_eq!(read(&group)?, [7]);
        assert_eq!(group.lag()?.total, 0);
    }
    Ok(())
}

#[test]
fn a_group_that_has_started_at_the_end_and_committed_nothing_gets_all_records() -> Result<()> {
    let store = numbers(&SimDisk::new(1), 1, 3)?;
    let mut consumer = store.group("g").consumer_with(latest())?;
    consumer.subscribe(["t"])?;
    assert!(consumer.poll(Duration::ZERO)?.is_empty());
    drop(consumer);
    assert_eq!(waiting(&store.group("g"))?, [0, 1, 2]);
    Ok(())
}

#[test]
fn catch_up_gets_what_was_sent_without_a_wait_and_nothing_that_comes_later() -> Result<()> {
    let store = numbers(&SimDisk::new(1), 2, 0)?;
    let other = store.create_topic("other", TopicConfig::keep_all())?.partition(0)?;
    let producer = store.producer_with(ProducerConfig::default().linger(Duration::from_secs(60)))?;
    let lingering = producer.begin()?;
    lingering.send(Record::to("t").partition(0).value("99"))?;
    for _ in 0..600 {
        producer.send(Record::to("t").partition(0).value("1"))?;
    }
    producer.send(Record::to("other").value("1"))?;
    let second = store.topic("t")?.partition(1)?;
    second.append([Record::to("t").value("1")], None, Acks::Leader)?;

    let handled = store.group("g").catch_up(["t"], |record| {
        assert_eq!(number_of(record), 1);
        for partition in store.topic("t")?.iter_partitions() {
            partition.append([Record::to("t").value("2")], None, Acks::All)?;
        }
        Ok(())
    })?;
    assert_eq!(handled, 601);
    assert_eq!(other.try_log_end_offset()?, 0);
    assert_eq!(waiting(&store.group("g"))?, [2; 1_202]);
    Ok(())
}

#[test]
fn after_a_failure_of_the_handler_the_next_call_begins_with_its_record() -> Result<()> {
    const COUNT: u32 = 1_200;
    let disk = SimDisk::new(1);
    let mut store = numbers(&disk, 3, COUNT)?;
    let mut handled = Vec::new();
    for (fails_at, panics) in [(0, false), (1, true), (450, false), (700, true), (1_199, false)] {
        let mut failed = None;
        let handler = |record: RecordRef<'_>| {
            if handled.len() < fails_at {
                handled.push(number_of(record));
                return Ok(());
            }
            failed = Some((record.partition(), record.offset()));
            assert!(!panics, "the handler panics");
            Err(std::io::Error::other("no paper").into())
        };
        let outcome = catch_unwind(AssertUnwindSafe(|| store.group("g").catch_up(["t"], handler)));
        assert_eq!(outcome.is_err(), panics);
        if let Ok(result) = outcome {
            let error = result.unwrap_err();
            let ErrorKind::HandlerFailed { partition, offset, .. } = error.kind() else { panic!("{error}") };
            assert_eq!(Some((*partition, *offset)), failed);
            assert!(error.to_string().ends_with("call Group::catch_up again, which begins with this record"));
            assert_eq!(error.source().unwrap().to_string(), "no paper");
        }
        store.close()?;
        store = store_on(&disk)?;
        assert_eq!(store.group("g").lag()?.total, u64::from(COUNT) - fails_at as u64);
    }
    handled.extend(waiting(&store.group("g"))?);
    for partition in 0..3 {
        let of_partition = handled.iter().copied().filter(|number| number % 3 == partition);
        assert!(of_partition.eq((partition..COUNT).step_by(3)));
    }
    Ok(())
}

#[test]
fn a_power_cut_repeats_only_the_records_of_one_poll() -> Result<()> {
    let disk = SimDisk::new(1);
    let store = numbers(&disk, 1, 1_200)?;
    let mut crashed = None;
    store.group("g").catch_up(["t"], |record| {
        if record.offset() == 1_100 {
            crashed = Some(disk.crash(1));
        }
        Ok(())
    })?;
    assert_eq!(waiting(&store_on(&crashed.unwrap())?.group("g"))?, Vec::from_iter(1_000..1_200));
    assert_eq!(waiting(&store_on(&disk.crash(1))?.group("g"))?, [0; 0]);
    Ok(())
}

#[test]
fn a_commit_that_fails_is_the_error_of_the_call() -> Result<()> {
    let disk = SimDisk::new(1);
    let store = numbers(&disk, 1, 2)?;
    let result = store.group("g").catch_up(["t"], |record| {
        disk.fail_nth(FaultOp::SyncData, 1, FaultKind::Io, true);
        if record.offset() == 0 { Ok(()) } else { Err("no paper".into()) }
    });
    assert!(matches!(result.unwrap_err().kind(), ErrorKind::Poisoned { .. }));
    Ok(())
}

#[test]
fn catch_up_refuses_a_group_that_has_a_member_or_gets_one() -> Result<()> {
    let store = numbers(&SimDisk::new(1), 1, 600)?;
    let group = store.group("g");
    let is_refused = |result: Result<_>| {
        result.is_err_and(|error| matches!(error.kind(), ErrorKind::GroupNotEmpty { .. }))
    };
    let mut member = group.consume(["t"])?;
    member.poll(Duration::ZERO)?.iter().for_each(drop);
    assert!(is_refused(waiting(&group).map(drop)));
    assert_eq!(member.poll(Duration::ZERO)?.len(), 100, "the refusal does not disturb the member");
    drop(member);

    let mut member = group.consume(["t"])?;
    let result = group.catch_up(["t"], |record| {
        if record.offset() == 0 {
            assert!(is_refused(waiting(&group).map(drop)));
            assert!(member.poll(Duration::ZERO)?.is_empty());
        }
        Ok(())
    });
    assert!(is_refused(result.map(drop)));
    assert!(member.poll(Duration::ZERO)?.iter().map(number_of).eq(500..600));
    Ok(())
}

#[test]
fn catch_up_notices_what_changes_while_it_runs() -> Result<()> {
    let store = numbers(&SimDisk::new(1), 1, 6)?;
    let mut handled = Vec::new();
    store.group("g").catch_up(["t"], |record| {
        if record.offset() == 0 {
            store.delete_records("t", 0, 2)?;
            store.erase_records("t", |record| record.offset() == 4)?;
            store.update_topic("t", TopicConfig::default().partitions(2))?;
            store.topic("t")?.partition(1)?.append([Record::to("t").value("6")], None, Acks::All)?;
        }
        handled.push(number_of(record));
        Ok(())
    })?;
    assert_eq!(handled, [0, 2, 3, 5]);
    assert_eq!(waiting(&store.group("g"))?, [6]);

    let result = store.group("other").catch_up(["t"], |_| Ok(store.delete_topic("t")?));
    assert!(matches!(result.unwrap_err().kind(), ErrorKind::TopicDeleted { .. }));
    Ok(())
}

#[test]
fn catch_up_stops_at_damage_until_the_group_is_moved_past_it() -> Result<()> {
    let disk = SimDisk::new(1);
    let store = numbers(&disk, 1, 0)?;
    let partition = store.topic("t")?.partition(0)?;
    for value in ["0", "1", "2"] {
        partition.append([Record::to("t").value(value)], None, Acks::All)?;
    }
    let middle = partition.try_size_bytes()? / 2;
    store.close()?;
    disk.rot("/data/t-0/00000000000000000000.log", middle, 1)?;

    let read_only = manual(&ManualClock::new(0)).disk(&disk).open_read_only("/data")?;
    assert!(matches!(waiting(&read_only.group("g")).unwrap_err().kind(), ErrorKind::ReadOnly { .. }));
    let group = store_on(&disk)?.group("g");
    let (at, offset) = waiting(&group).unwrap_err().resume_at().unwrap();
    assert_eq!(group.committed()?[0].1.offset, 1);
    group.commit_offsets([(&*at.topic, at.partition, offset)])?;
    assert_eq!(waiting(&group)?, [2]);
    Ok(())
}
