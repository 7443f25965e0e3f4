//! A group does not get past records that its program has not looked at, or has put only into an aborted transaction.

use std::time::Duration;

use logstead::codec::Plain;
use logstead::testing::SimDisk;
use logstead::typed::TypedTopic;
use logstead::{
    Consumer, ConsumerConfig, ErrorKind, Offset, Producer, Record, Records, Store, TopicConfig, Transaction,
};

const RECORDS: Offset = 6;

/// Returns a store with `RECORDS` records in each partition of `in`, and a consumer of them.
fn begin(partitions: i32, config: ConsumerConfig) -> (Store, Producer, Consumer) {
    let store = Store::options().disk(&SimDisk::new(1)).open("/data").unwrap();
    store.create_topic("in", TopicConfig::default().partitions(partitions.cast_unsigned())).unwrap();
    store.create_topic("out", TopicConfig::default()).unwrap();
    let producer = store.producer().unwrap();
    for _ in 0..RECORDS / 2 {
        let batches = (0..partitions).flat_map(|partition| [Record::to("in").partition(partition); 2]);
        producer.send_all(batches).unwrap();
    }
    let mut consumer = store.group("g").consumer_with(config).unwrap();
    consumer.subscribe(["in"]).unwrap();
    (store, producer, consumer)
}

fn in_pairs() -> ConsumerConfig {
    ConsumerConfig::default().max_poll_records(2)
}

fn poll(consumer: &mut Consumer) -> Records {
    consumer.poll(Duration::ZERO).unwrap()
}

fn offsets(consumer: &mut Consumer) -> Vec<Offset> {
    poll(consumer).iter().map(|record| record.offset()).collect()
}

fn lag(store: &Store) -> u64 {
    store.group("g").lag().unwrap().total
}

/// Polls, and returns a transaction with an output for each record.
fn process(producer: &Producer, consumer: &mut Consumer) -> Transaction {
    let records = poll(consumer);
    let transaction = producer.begin().unwrap();
    for record in &records {
        transaction.send(Record::to("out").timestamp_ms(record.offset())).unwrap();
    }
    transaction
}

/// Processes all input, and checks that each record has had its effect once.
#[track_caller]
fn finish(store: &Store, producer: &Producer, consumer: &mut Consumer) {
    for _ in 0..RECORDS {
        let transaction = process(producer, consumer);
        transaction.commit_offsets(consumer).unwrap();
        transaction.commit().unwrap();
    }
    let output = store.topic("out").unwrap().partition(0).unwrap().last(99).unwrap();
    assert_eq!(Vec::from_iter(output.iter().map(|record| record.timestamp_ms())), Vec::from_iter(0..RECORDS));
}

/// Like [`finish`], if the first transaction may be refused.
#[track_caller]
fn finish_after_refusal(store: &Store, producer: &Producer, consumer: &mut Consumer) {
    let transaction = process(producer, consumer);
    if transaction.commit_offsets(consumer).is_ok() {
        transaction.commit().unwrap();
    } else {
        drop(transaction);
    }
    finish(store, producer, consumer);
}

#[test]
fn a_commit_covers_the_records_that_any_iterator_has_returned() {
    let ways: [fn(Records, usize); 3] = [
        |records, count| records.iter().take(count).for_each(drop),
        |records, count| records.into_shared().take(count).for_each(drop),
        |records, count| records.by_partition().flat_map(|(_, _, part)| part).take(count).for_each(drop),
    ];
    let total = 2 * RECORDS as usize;
    for look_at in ways {
        for count in 1..=total {
            let (store, _, mut consumer) = begin(2, ConsumerConfig::default());
            look_at(poll(&mut consumer), count);
            consumer.commit().unwrap();
            assert_eq!(lag(&store) as usize, total - count);
            assert_eq!(poll(&mut consumer).len(), total - count);
        }
    }
}

#[test]
fn a_program_can_commit_after_each_record() {
    let (store, _, mut consumer) = begin(1, ConsumerConfig::default());
    for record in &poll(&mut consumer) {
        consumer.commit().unwrap();
        assert_eq!(lag(&store).cast_signed(), RECORDS - record.offset() - 1);
    }
    assert!(poll(&mut consumer).is_empty());
}

#[test]
fn a_poll_that_is_not_read_record_by_record_counts_as_a_whole() {
    let ways: [fn(&Records); 2] =
        [|records| _ = records.len(), |records| _ = (records.iter().next(), records.batches().count())];
    for look_at in ways {
        let (store, _, mut consumer) = begin(1, ConsumerConfig::default());
        look_at(&poll(&mut consumer));
        consumer.commit().unwrap();
        assert_eq!(lag(&store), 0);
    }
}

#[test]
fn a_commit_or_a_position_before_the_iteration_covers_a_poll_that_the_program_holds() {
    let (store, _, mut consumer) = begin(1, in_pairs());
    let records = poll(&mut consumer);
    assert_eq!(consumer.position("in", 0).unwrap(), 2);
    drop(records);
    assert_eq!(consumer.position("in", 0).unwrap(), 0);
    let records = poll(&mut consumer);
    consumer.commit().unwrap();
    drop(records);
    assert_eq!(lag(&store), 4);
    assert_eq!(offsets(&mut consumer), [2, 3]);
}

#[test]
fn a_program_that_stops_commits_nothing_of_a_poll_that_it_has_dropped_unread() {
    for config in [in_pairs(), in_pairs().enable_auto_commit(true)] {
        let (store, _, mut consumer) = begin(1, config);
        assert_eq!(offsets(&mut consumer), [0, 1]);
        poll(&mut consumer);
        consumer.commit().unwrap();
        consumer.close().unwrap();
        assert_eq!(lag(&store), 4);
    }
}

#[test]
fn a_loop_that_drops_its_polls_and_commits_skips_the_backlog() {
    let (store, _, mut consumer) = begin(2, in_pairs());
    for _ in 0..2 * RECORDS {
        poll(&mut consumer);
        assert!(!consumer.is_caught_up().unwrap());
        consumer.commit().unwrap();
    }
    assert!(consumer.is_caught_up().unwrap());
    assert_eq!(lag(&store), 0);
}

#[test]
fn the_record_at_which_a_loop_is_left_comes_again_unless_it_may_be_committed() {
    let next_after_first = |consumer: &mut Consumer, then: fn(&mut Consumer)| {
        poll(consumer).iter().next().unwrap();
        then(consumer);
        offsets(consumer)[0]
    };
    let member = || begin(1, in_pairs()).2;
    assert_eq!(next_after_first(&mut member(), |_| ()), 0);
    assert_eq!(next_after_first(&mut member(), |member| member.commit_offsets([("in", 0, 0)]).unwrap()), 0);
    assert_eq!(next_after_first(&mut member(), |member| member.commit_offsets([("in", 0, 1)]).unwrap()), 1);
    assert_eq!(next_after_first(&mut member(), |member| member.commit().unwrap()), 1);
    assert_eq!(next_after_first(&mut member(), |member| drop(member.group_metadata().unwrap())), 1);

    let (store, _, mut automatic) = begin(1, in_pairs().enable_auto_commit(true));
    assert_eq!(next_after_first(&mut automatic, |_| ()), 1);
    let mut without_group = store.consumer().unwrap();
    without_group.assign_all(["in"]).unwrap();
    without_group.seek_to_beginning().unwrap();
    assert_eq!(next_after_first(&mut without_group, |_| ()), 1);
}

#[test]
fn a_transaction_that_may_have_got_a_record_twice_is_refused() {
    let (store, producer, mut consumer) = begin(1, in_pairs());
    let transaction = producer.begin().unwrap();
    for _ in 0..2 {
        let offset = poll(&mut consumer).iter().next().unwrap().offset();
        transaction.send(Record::to("out").timestamp_ms(offset)).unwrap();
    }
    let error = transaction.commit_offsets(&consumer).unwrap_err();
    assert!(error.to_string().contains("call commit_offsets before each further poll"), "{error}");
    drop(transaction);
    finish(&store, &producer, &mut consumer);
}

#[test]
fn a_typed_topic_without_records_in_a_poll_leaves_the_other_topics_uncommitted() {
    let (store, _, mut consumer) = begin(1, in_pairs());
    let records = poll(&mut consumer);
    assert_eq!(TypedTopic::<(), i32>::without_keys("out", Plain).read(&records).count(), 0);
    consumer.commit().unwrap();
    assert_eq!(lag(&store).cast_signed(), RECORDS);
}

#[test]
fn a_topic_that_a_file_of_positions_lacks_begins_at_its_first_record() {
    let (store, producer, _) = begin(1, in_pairs());
    producer.send_all([Record::to("out")]).unwrap();
    let run = |topics: &[&str], config| {
        let mut consumer = store.consumer_with(config).unwrap();
        consumer.assign_all(topics.iter().copied()).unwrap();
        consumer.load_positions("/positions").unwrap();
        (poll(&mut consumer).len(), consumer)
    };
    assert_eq!(run(&["in"], crate::common::latest()).0, 0);
    let (count, mut consumer) = run(&["in"], ConsumerConfig::default());
    assert_eq!(count, RECORDS as usize);
    consumer.save_positions("/positions").unwrap();
    assert_eq!(run(&["in", "out"], ConsumerConfig::default()).0, 1);
}

#[test]
fn the_rest_of_a_poll_does_not_come_again_while_the_program_holds_it_or_after_a_seek() {
    let (_store, _, mut consumer) = begin(1, in_pairs());
    let held = poll(&mut consumer);
    held.iter().next().unwrap();
    assert_eq!(poll(&mut consumer).iter().next().unwrap().offset(), 2);
    consumer.seek("in", 0, 5).unwrap();
    assert_eq!(offsets(&mut consumer), [5]);
}

#[test]
fn closing_commits_only_the_seen_records_automatically() {
    let (store, _, mut consumer) = begin(1, ConsumerConfig::default().enable_auto_commit(true));
    poll(&mut consumer).iter().next().unwrap();
    consumer.close().unwrap();
    assert_eq!(lag(&store), 5);
}

#[test]
fn a_transaction_and_a_file_of_positions_cover_only_the_seen_records() {
    let (store, producer, mut consumer) = begin(1, ConsumerConfig::default());
    let records = poll(&mut consumer);
    records.iter().nth(1).unwrap();
    let transaction = producer.begin().unwrap();
    transaction.commit_offsets(&consumer).unwrap();
    transaction.commit().unwrap();
    assert_eq!(lag(&store), 4);

    let assigned = || {
        let mut consumer = store.consumer().unwrap();
        consumer.assign_all(["in"]).unwrap();
        consumer.seek_to_beginning().unwrap();
        consumer
    };
    let mut saving = assigned();
    poll(&mut saving).iter().nth(3).unwrap();
    saving.save_positions("/positions").unwrap();
    let mut loading = assigned();
    loading.load_positions("/positions").unwrap();
    assert_eq!(offsets(&mut loading), [4, 5]);
}

#[test]
fn an_abort_gives_the_input_back() {
    let ends: [fn(Transaction); 2] = [drop, |transaction| transaction.abort().unwrap()];
    for end in ends {
        let (store, producer, mut consumer) = begin(1, in_pairs());
        let transaction = process(&producer, &mut consumer);
        transaction.commit_offsets(&consumer).unwrap();
        end(transaction);
        assert!(!consumer.is_caught_up().unwrap());
        finish(&store, &producer, &mut consumer);
    }
}

#[test]
fn no_transaction_commits_past_the_input_of_one_that_never_got_the_consumer() {
    let (store, producer, mut consumer) = begin(1, in_pairs());
    drop(process(&producer, &mut consumer));
    let next = process(&producer, &mut consumer);
    let error = next.commit_offsets(&consumer).unwrap_err();
    assert!(matches!(error.kind(), ErrorKind::TransactionAborted { .. }), "{error}");
    assert!(error.to_string().ends_with("input; drop the records that you hold, and poll again"), "{error}");
    next.commit().unwrap_err();
    finish(&store, &producer, &mut consumer);
}

#[test]
fn an_abort_after_the_next_poll_stops_the_transaction_of_that_poll() {
    let (store, producer, mut consumer) = begin(1, in_pairs());
    let first = process(&producer, &mut consumer);
    first.commit_offsets(&consumer).unwrap();
    let second = process(&producer, &mut consumer);
    second.commit_offsets(&consumer).unwrap();
    drop(first);
    second.commit().unwrap_err();
    finish(&store, &producer, &mut consumer);
}

#[test]
fn a_commit_after_an_abort_skips_the_input() {
    let (_store, producer, mut consumer) = begin(1, in_pairs());
    let transaction = process(&producer, &mut consumer);
    transaction.commit_offsets(&consumer).unwrap();
    drop(transaction);
    consumer.commit().unwrap();
    assert_eq!(offsets(&mut consumer), [2, 3]);
}

#[test]
fn a_filter_that_drops_its_unused_transactions_moves_on() {
    let (store, producer, mut consumer) = begin(1, in_pairs());
    for _ in 0..2 {
        assert_eq!(offsets(&mut consumer).len(), 2);
        drop(producer.begin().unwrap());
    }
    let transaction = process(&producer, &mut consumer);
    transaction.commit_offsets(&consumer).unwrap();
    transaction.commit().unwrap();
    assert_eq!(lag(&store), 0);
}

#[test]
fn a_transaction_whose_input_was_given_back_by_the_abort_of_a_later_one_is_refused() {
    let (store, producer, mut consumer) = begin(1, in_pairs());
    let first = process(&producer, &mut consumer);
    first.commit_offsets(&consumer).unwrap();
    let second = process(&producer, &mut consumer);
    second.commit_offsets(&consumer).unwrap();
    drop(second);
    assert_eq!(offsets(&mut consumer), [0, 1]);
    first.commit().unwrap_err();
    consumer.seek_to_committed().unwrap();
    finish(&store, &producer, &mut consumer);
}

#[test]
fn input_that_is_repeated_in_a_new_transaction_does_not_come_again() {
    let (store, producer, mut consumer) = begin(1, in_pairs());
    process(&producer, &mut consumer).commit_offsets(&consumer).unwrap();
    let repeated = producer.begin().unwrap();
    for offset in 0..2 {
        repeated.send(Record::to("out").timestamp_ms(offset)).unwrap();
    }
    repeated.commit_offsets(&consumer).unwrap();
    let next = process(&producer, &mut consumer);
    repeated.commit().unwrap();
    next.commit_offsets(&consumer).unwrap();
    next.commit().unwrap();
    finish(&store, &producer, &mut consumer);
}

#[test]
fn one_transaction_for_each_record_skips_none_after_an_abort() {
    for bad in 0..RECORDS {
        for [leaves_loop, gets_consumer] in [[false, false], [false, true], [true, false], [true, true]] {
            let (store, producer, mut consumer) = begin(1, ConsumerConfig::default());
            for record in &poll(&mut consumer) {
                let is_bad = record.offset() == bad;
                let transaction = producer.begin().unwrap();
                transaction.send(Record::to("out").timestamp_ms(record.offset())).unwrap();
                let is_taken = (gets_consumer || !is_bad) && transaction.commit_offsets(&consumer).is_ok();
                if is_taken && !is_bad {
                    transaction.commit().unwrap();
                } else if leaves_loop {
                    break;
                }
            }
            finish_after_refusal(&store, &producer, &mut consumer);
        }
    }
}

#[test]
fn a_commit_or_a_seek_in_one_partition_does_not_skip_the_other_input_of_an_abort() {
    let skips: [fn(&mut Consumer) -> logstead::Result<()>; 2] = [
        |consumer| consumer.commit_offsets([("in", 1, RECORDS)]),
        |consumer| consumer.seek("in", 1, RECORDS),
    ];
    for skip_second_partition in skips {
        let (store, producer, mut consumer) = begin(2, ConsumerConfig::default());
        drop(process(&producer, &mut consumer));
        skip_second_partition(&mut consumer).unwrap();
        finish_after_refusal(&store, &producer, &mut consumer);
    }
}

#[test]
fn an_abort_does_not_cancel_a_replay() {
    let (store, producer, mut consumer) = begin(1, ConsumerConfig::default());
    offsets(&mut consumer);
    consumer.commit().unwrap();
    consumer.seek_to_beginning().unwrap();
    process(&producer, &mut consumer).commit_offsets(&consumer).unwrap();
    finish(&store, &producer, &mut consumer);
}

#[test]
fn a_new_producer_does_not_skip_the_input_of_the_one_that_it_replaces() {
    let (store, producer, mut consumer) = begin(1, in_pairs());
    drop(process(&producer, &mut consumer));
    // A delivery outlasts its producer, as the work of the store's threads can.
    let _delivery = producer.send(Record::to(&store.create_topic("other", TopicConfig::default()).unwrap()));
    drop(producer);
    finish_after_refusal(&store, &store.producer().unwrap(), &mut consumer);
}
