//! Tests what consumers guarantee beyond returning every record once.

use std::future::poll_fn;
use std::sync::{Arc, mpsc};
use std::task::{Context, Wake};
use std::time::{Duration, Instant};

use logstead::admin::Maintenance;
use logstead::testing::{FaultKind, FaultOp, SimDisk};
use logstead::{
    Acks, AutoOffsetReset, Consumer, ConsumerConfig, Durability, ErrorKind, IsolationLevel, ProducerConfig,
    Record, Records, Store, Topic, TopicConfig,
};

use crate::common::ran_alone;
use crate::tasks::Task;

/// A topic with `per_partition` records in each partition, each committed in a batch of its own.
fn filled(partitions: u32, per_partition: i64) -> (Store, Topic) {
    let store = Store::in_memory().unwrap();
    let topic = store.create_topic("t", TopicConfig::keep_all().partitions(partitions)).unwrap();
    for p in 0..partitions as i32 {
        for i in 0..per_partition {
            append(&topic, p, i);
        }
    }
    (store, topic)
}

fn append(topic: &Topic, p: i32, i: i64) {
    let value = format!("{p}/{i}");
    let record = Record::to(topic).value(&value).timestamp_ms(1_000 + i * 10);
    topic.partition(p).unwrap().append([record], None, Acks::All).unwrap();
}

fn reader(store: &Store, config: ConsumerConfig) -> Consumer {
    let mut consumer = store.consumer_with(config).unwrap();
    consumer.assign_all(["t"]).unwrap();
    consumer.seek_to_beginning().unwrap();
    consumer
}

fn places(records: &Records) -> Vec<(i32, i64)> {
    records.iter().map(|record| (record.partition(), record.offset())).collect()
}

#[test]
fn max_poll_records_slices_and_every_record_comes_once_in_order() {
    let store = Store::in_memory().unwrap();
    let topic = store.create_topic("t", TopicConfig::default()).unwrap();
    for batch in 0..4 {
        let records = (0..10).map(|_| Record::to(&topic).value("v"));
        let receipt = topic.partition(0).unwrap().append(records, None, Acks::All).unwrap();
        assert_eq!(receipt.offsets.start, batch * 10);
    }
    let mut consumer = reader(&store, ConsumerConfig::default().max_poll_records(7));
    let mut seen = Vec::new();
    loop {
        let records = consumer.poll(Duration::ZERO).unwrap();
        assert!(records.len() <= 7);
        if records.is_empty() {
            break;
        }
        seen.extend(records.iter().map(|r| r.offset()));
        assert_eq!(consumer.position("t", 0).unwrap(), seen.last().unwrap() + 1);
    }
    assert_eq!(seen, (0..40).collect::<Vec<_>>());
    consumer.seek("t", 0, 33).unwrap();
    assert_eq!(
        places(&consumer.poll(Duration::ZERO).unwrap())[0],
        (0, 33),
        "a seek forgets what was fetched ahead"
    );
}

#[test]
fn a_fast_partition_does_not_starve_the_others() {
    let (store, topic) = filled(3, 4);
    for i in 4..400 {
        append(&topic, 0, i);
    }
    let config = ConsumerConfig::default().max_poll_records(10).max_partition_fetch_bytes(500);
    let mut consumer = reader(&store, config);
    let mut polls_until_all = 0;
    let mut left = 8;
    while left > 0 {
        polls_until_all += 1;
        left -= places(&consumer.poll(Duration::ZERO).unwrap()).iter().filter(|(p, _)| *p != 0).count();
    }
    assert!(polls_until_all <= 4, "{polls_until_all}");
}

#[test]
fn a_record_larger_than_the_limits_is_still_delivered() {
    let store = Store::in_memory().unwrap();
    let topic = store.create_topic("t", TopicConfig::default()).unwrap();
    topic.partition(0).unwrap().append([Record::to(&topic).value(&[1; 10_000])], None, Acks::All).unwrap();
    let mut consumer =
        reader(&store, ConsumerConfig::default().fetch_max_bytes(10).max_partition_fetch_bytes(10));
    assert_eq!(consumer.poll(Duration::ZERO).unwrap().len(), 1);
}

#[test]
fn a_paused_partition_keeps_its_position_and_gives_nothing() {
    let (store, _topic) = filled(2, 3);
    let mut consumer = reader(&store, ConsumerConfig::default());
    consumer.pause("t", 0).unwrap();
    assert!(places(&consumer.poll(Duration::ZERO).unwrap()).iter().all(|(p, _)| *p == 1));
    assert_eq!(consumer.position("t", 0).unwrap(), 0);
    assert!(consumer.poll(Duration::ZERO).unwrap().is_empty());
    consumer.resume("t", 0).unwrap();
    assert_eq!(places(&consumer.poll(Duration::ZERO).unwrap()), [(0, 0), (0, 1), (0, 2)]);
    assert!(matches!(consumer.pause("t", 7).unwrap_err().kind(), ErrorKind::NotAssigned { .. }));
}

#[test]
fn a_partition_that_is_kept_alone_is_read_on() {
    let (store, topic) = filled(2, 1);
    for isolation_level in [IsolationLevel::ReadUncommitted, IsolationLevel::ReadCommitted] {
        let mut consumer = reader(&store, ConsumerConfig::default().isolation_level(isolation_level));
        let before = consumer.poll(Duration::ZERO).unwrap().len() as i64 / 2;
        consumer.assign([("t", 1)]).unwrap();
        append(&topic, 0, before);
        append(&topic, 1, before);
        assert_eq!(places(&consumer.poll(Duration::ZERO).unwrap()), [(1, before)]);
    }
}

#[test]
fn offsets_are_returned_for_unassigned_partitions_too() {
    let (store, _topic) = filled(2, 5);
    let consumer = store.consumer().unwrap();
    assert_eq!(consumer.beginning_offsets([("t", 0), ("t", 1)]).unwrap(), [0, 0]);
    assert_eq!(consumer.end_offsets([("t", 1)]).unwrap(), [5]);
    let found = consumer.offsets_for_times([("t", 0, 1_015), ("t", 1, 1_020), ("t", 0, 9_999)]).unwrap();
    assert_eq!(found, [Some((2, 1_020)), Some((2, 1_020)), None]);
    assert!(consumer.end_offsets([("u", 0)]).is_err());
}

#[test]
fn positions_follow_seek_by_time_and_reset_policy() {
    let (store, _topic) = filled(1, 5);
    let mut consumer = reader(&store, ConsumerConfig::default());
    consumer.seek_to_time(1_025).unwrap();
    assert_eq!(consumer.position("t", 0).unwrap(), 3);
    consumer.seek_to_time(9_999).unwrap();
    assert_eq!(consumer.position("t", 0).unwrap(), 5);
    for (reset, expected) in [(AutoOffsetReset::Earliest, 0), (AutoOffsetReset::Latest, 5)] {
        let mut consumer = store.consumer_with(ConsumerConfig::default().auto_offset_reset(reset)).unwrap();
        consumer.assign([("t", 0)]).unwrap();
        assert_eq!(consumer.position("t", 0).unwrap(), expected);
        consumer.seek("t", 0, 77).unwrap();
        consumer.poll(Duration::ZERO).unwrap().iter().for_each(drop);
        assert_eq!(consumer.position("t", 0).unwrap(), 5, "read from there to the end");
    }
    let mut strict =
        store.consumer_with(ConsumerConfig::default().auto_offset_reset(AutoOffsetReset::None)).unwrap();
    strict.assign([("t", 0)]).unwrap();
    assert!(matches!(strict.poll(Duration::ZERO).unwrap_err().kind(), ErrorKind::NoPosition { .. }));
    strict.seek("t", 0, 77).unwrap();
    assert!(matches!(strict.poll(Duration::ZERO).unwrap_err().kind(), ErrorKind::OffsetOutOfRange { .. }));
    strict.seek("t", 0, 4).unwrap();
    assert_eq!(strict.poll(Duration::ZERO).unwrap().len(), 1);
}

#[test]
fn fetch_min_bytes_is_waited_for_as_long_as_fetch_max_wait_ms() {
    let (store, _topic) = filled(1, 1);
    let config =
        ConsumerConfig::default().fetch_min_bytes(1_000_000).fetch_max_wait(Duration::from_millis(30));
    let mut consumer = reader(&store, config);
    let start = Instant::now();
    assert_eq!(consumer.poll(Duration::from_secs(100)).unwrap().len(), 1);
    assert!((Duration::from_millis(30)..Duration::from_secs(50)).contains(&start.elapsed()));
}

#[test]
fn read_your_writes_after_a_flush_or_a_receipt_the_next_poll_sees_the_record() {
    for durability in [Durability::Disk, Durability::PageCache] {
        let store = Store::in_memory().unwrap();
        let topic = store.create_topic("t", TopicConfig::default().durability(durability)).unwrap();
        let producer = store.producer().unwrap();
        let mut consumer = reader(&store, ConsumerConfig::default());
        for i in 0..50 {
            let delivery = producer.send(Record::to(&topic).value("v")).unwrap();
            if i % 2 == 0 {
                producer.flush().unwrap();
            } else {
                delivery.wait().unwrap();
            }
            assert_eq!(places(&consumer.poll(Duration::ZERO).unwrap()), [(0, i)]);
        }
    }
}

#[test]
fn shared_records_outlive_their_batch() {
    let (store, _topic) = filled(1, 3);
    let mut consumer = reader(&store, ConsumerConfig::default());
    let shared: Vec<_> = consumer.poll(Duration::ZERO).unwrap().iter().map(|record| record.share()).collect();
    drop((consumer, store));
    let values: Vec<_> = shared.iter().map(|s| s.record().value().unwrap().to_vec()).collect();
    assert_eq!(values, [b"0/0".to_vec(), b"0/1".to_vec(), b"0/2".to_vec()]);
}

#[test]
fn keys_and_values_come_as_bytes_without_a_copy() {
    let (store, topic) = filled(1, 1);
    topic.partition(0).unwrap().append([Record::to(&topic).key("k")], None, Acks::All).unwrap();
    let records = reader(&store, ConsumerConfig::default()).poll(Duration::ZERO).unwrap();
    let record = records.iter().next().unwrap();
    let bytes = record.value_bytes().unwrap();
    assert_eq!(bytes.as_ptr(), record.value().unwrap().as_ptr());
    assert_eq!(record.key_bytes(), None);
    let with_key = records.iter().nth(1).unwrap();
    let key = with_key.key_bytes().unwrap();
    assert_eq!(key.as_ptr(), with_key.key().unwrap().as_ptr());
    drop(records);
    assert_eq!(&bytes[..], b"0/0");
    assert_eq!(&key[..], b"k");
}

#[test]
fn the_last_records_can_be_read_without_the_others() {
    let (_store, topic) = filled(1, 5);
    let partition = topic.partition(0).unwrap();
    let offsets = |n| partition.last(n).unwrap().iter().map(|r| r.offset()).collect::<Vec<_>>();
    assert_eq!(offsets(2), [3, 4]);
    assert_eq!(offsets(0), [0_i64; 0]);
    assert_eq!(offsets(99), [0, 1, 2, 3, 4]);
}

#[test]
fn a_task_is_woken_when_there_is_more() {
    let (store, topic) = filled(1, 0);
    let mut consumer = reader(&store, ConsumerConfig::default());
    let waker = consumer.waker();
    let mut task = Task::pending(poll_fn(|cx| consumer.poll_ready(cx)));
    assert!(!task.is_woken());
    append(&topic, 0, 0);
    assert_eq!(task.step().unwrap().unwrap().len(), 1);
    let mut task = Task::pending(consumer.recv_async());
    waker.wake();
    assert!(matches!(task.step().unwrap().unwrap_err().kind(), ErrorKind::Woken));
}

#[test]
fn a_thousand_idle_consumers_cost_no_cpu() {
    if ran_alone(a_thousand_idle_consumers_cost_no_cpu) {
        return;
    }
    let (store, _topic) = filled(1, 0);
    let cpu_ms = || {
        let stat = std::fs::read_to_string("/proc/self/stat").unwrap_or_default();
        let fields: Vec<&str> = stat.rsplit(')').next().unwrap_or_default().split_whitespace().collect();
        let ticks = |i: usize| fields.get(i).and_then(|f| f.parse::<u64>().ok()).unwrap_or(0);
        (ticks(11) + ticks(12)) * 10
    };
    let consumers: Vec<Consumer> = (0..1_000).map(|_| reader(&store, ConsumerConfig::default())).collect();
    let wakers: Vec<_> = consumers.iter().map(Consumer::waker).collect();
    let arrived = Arc::new(std::sync::Barrier::new(1_001));
    std::thread::scope(|scope| {
        for mut consumer in consumers {
            let arrived = Arc::clone(&arrived);
            let thread = std::thread::Builder::new().stack_size(64 * 1024);
            let wait = move || {
                arrived.wait();
                consumer.poll(crate::waiting::PATIENCE).map(|records| records.len())
            };
            thread.spawn_scoped(scope, wait).unwrap();
        }
        arrived.wait();
        // Another waiting consumer measures the time, so this test does not sleep.
        let mut clock = reader(&store, ConsumerConfig::default());
        let mut measure = || {
            let before = cpu_ms();
            clock.poll(Duration::from_millis(500)).unwrap();
            cpu_ms() - before
        };
        // The threads use the processor until all of them wait, which takes longer on a busy machine.
        let deadline = Instant::now() + crate::waiting::PATIENCE;
        let mut used = measure();
        while used > 100 && Instant::now() < deadline {
            used = measure();
        }
        wakers.iter().for_each(logstead::reading::Waker::wake);
        assert!(used <= 100, "{used} ms of CPU in 500 ms of waiting");
    });
}

#[test]
fn with_threads_off_send_and_maintain_make_every_record_visible() {
    let clock = logstead::clock::ManualClock::new(0);
    let store = Store::options()
        .maintenance(Maintenance::Manual)
        .clock(clock.clone())
        .disk(&logstead::testing::SimDisk::new(3))
        .open("/s")
        .unwrap();
    let topic = store.create_topic("t", TopicConfig::default().partitions(2)).unwrap();
    let producer = store.producer().unwrap();
    let sent: Vec<_> =
        (0..20).map(|i| producer.send(Record::to(&topic).partition(i % 2).value("v")).unwrap()).collect();
    let mut slices = 0;
    while let Some(due) = store.maintain().unwrap().next_due {
        clock.advance(due.max(Duration::from_millis(1)));
        slices += 1;
        assert!(slices < 100, "work that never ends");
        if sent.iter().all(|delivery| matches!(delivery.try_receipt(), Some(Ok(_)))) {
            break;
        }
    }
    assert!(sent.iter().all(|delivery| delivery.try_receipt().is_some_and(|r| r.is_ok())));
    assert_eq!([0, 1].map(|p| topic.partition(p).unwrap().try_high_watermark().unwrap()), [10, 10]);
}

/// A topic with one committed record, on a disk that can be made to fail.
fn on_a_disk() -> (SimDisk, Store, Topic) {
    let disk = SimDisk::new(1);
    let store = Store::options().maintenance(Maintenance::Manual).disk(&disk).open("/s").unwrap();
    let topic = store.create_topic("t", TopicConfig::default()).unwrap();
    append(&topic, 0, 0);
    (disk, store, topic)
}

#[test]
fn a_poll_whose_commit_fails_returns_the_committed_records() {
    let (disk, store, topic) = on_a_disk();
    let mut consumer = reader(&store, ConsumerConfig::default().fetch_min_bytes(1_000));
    let record = Record::to(&topic).value("v").timestamp_ms(1_010);
    topic.partition(0).unwrap().append([record], None, Acks::Leader).unwrap();
    disk.fail_nth(FaultOp::SyncData, 1, FaultKind::Io, false);
    assert_eq!(places(&consumer.poll(Duration::ZERO).unwrap()), [(0, 0)]);
    assert_eq!(consumer.position("t", 0).unwrap(), 1);
}

#[test]
fn a_poll_accepts_the_longest_timeout() {
    let (store, _topic) = filled(1, 1);
    assert_eq!(reader(&store, ConsumerConfig::default()).poll(Duration::MAX).unwrap().len(), 1);
}

/// A task that uses the partition in the call that wakes it.
struct Eager(Topic, mpsc::Sender<bool>);

impl Wake for Eager {
    fn wake(self: Arc<Self>) {
        let record = Record::to(&self.0).value("v");
        let appended = self.0.partition(0).unwrap().append([record], None, Acks::Leader);
        self.1.send(appended.is_err()).unwrap();
    }
}

#[test]
fn a_task_that_a_failed_write_wakes_may_use_the_partition() {
    let (disk, store, topic) = on_a_disk();
    let mut consumer = reader(&store, ConsumerConfig::default());
    consumer.seek_to_end().unwrap();
    let (refused, heard) = mpsc::channel();
    let waker = Arc::new(Eager(topic.clone(), refused)).into();
    assert!(consumer.poll_ready(&mut Context::from_waker(&waker)).is_pending());
    // A part is written, and cannot be removed.
    disk.fail_nth(FaultOp::Any, 1, FaultKind::Io, true);
    disk.fail_write_short(1, FaultKind::Io, 10);
    std::thread::spawn(move || {
        let record = Record::to(&topic).value("v").timestamp_ms(1_010);
        topic.partition(0).unwrap().append([record], None, Acks::Leader)
    });
    assert!(heard.recv_timeout(Duration::from_secs(10)).unwrap());
}

#[test]
fn a_poll_goes_on_into_the_next_segments() {
    let store = Store::in_memory().unwrap();
    let topic = store.create_topic("t", TopicConfig::keep_all().segment_bytes(200)).unwrap();
    for i in 0..50 {
        append(&topic, 0, i);
    }
    let mut consumer = reader(&store, ConsumerConfig::default());
    assert_eq!(consumer.poll(Duration::ZERO).unwrap().len(), 50);
}

#[test]
fn a_reader_beside_a_writer_sees_what_is_committed_from_the_first_record_on() {
    let dir = tempfile::tempdir().unwrap();
    let options = Store::options().maintenance(Maintenance::Manual);
    let store = options.open(dir.path().join("s")).unwrap();
    let topic = store.create_topic("t", TopicConfig::default()).unwrap();
    let seen = || {
        let reader = Store::open_read_only(dir.path().join("s")).unwrap();
        reader.topic("t").unwrap().partition(0).unwrap().try_high_watermark().unwrap()
    };
    for i in 0..3 {
        topic.partition(0).unwrap().append([Record::to(&topic).value("v")], None, Acks::Leader).unwrap();
        assert_eq!(seen(), i, "not committed yet");
        store.producer().unwrap().flush().unwrap();
        let mut consumer = reader(&store, ConsumerConfig::default());
        consumer.seek_to_end().unwrap();
        consumer.poll(Duration::ZERO).unwrap();
        assert_eq!(seen(), i + 1);
    }
}

#[test]
fn unlimited_fetch_sizes_work() {
    let (store, topic) = filled(1, 5);
    assert_eq!(topic.partition(0).unwrap().read(1, usize::MAX).unwrap().len(), 4);
    let config = ConsumerConfig::default().fetch_max_bytes(usize::MAX).max_partition_fetch_bytes(usize::MAX);
    let mut consumer = reader(&store, config);
    consumer.seek("t", 0, 1).unwrap();
    assert_eq!(consumer.poll(Duration::ZERO).unwrap().len(), 4);
}

#[test]
fn a_poll_that_waits_commits_what_is_appended_meanwhile() {
    let store = Store::in_memory().unwrap();
    // No background sync happens during this test.
    let topic =
        store.create_topic("t", TopicConfig::default().flush_interval(Duration::from_secs(3_600))).unwrap();
    let mut consumer = reader(&store, ConsumerConfig::default());
    store.producer().unwrap().send(Record::to(&topic).value("lingers")).unwrap();
    assert_eq!(consumer.poll(Duration::from_secs(60)).unwrap().len(), 1);
}

// The offset exists but is not committed yet, so `auto.offset.reset` must not apply.
#[test]
fn a_seek_to_a_record_that_is_not_committed_yet_waits_for_it() {
    for reset in [AutoOffsetReset::Earliest, AutoOffsetReset::Latest, AutoOffsetReset::None] {
        let store =
            Store::options().maintenance(Maintenance::Manual).disk(&SimDisk::new(1)).open("/s").unwrap();
        let topic = store.create_topic("t", TopicConfig::default()).unwrap();
        let producer = store.producer_with(ProducerConfig::default().acks(Acks::Leader)).unwrap();
        for _ in 0..5 {
            producer.send(Record::to(&topic).value("v")).unwrap().wait().unwrap();
        }
        let mut consumer = store.consumer_with(ConsumerConfig::default().auto_offset_reset(reset)).unwrap();
        consumer.assign_all(["t"]).unwrap();
        consumer.seek("t", 0, 4).unwrap();
        let records = consumer.poll(Duration::from_millis(100)).unwrap();
        assert_eq!(records.iter().map(|record| record.offset()).collect::<Vec<_>>(), [4], "{reset:?}");
        assert!(matches!(consumer.seek("t", 0, -1).unwrap_err().kind(), ErrorKind::OffsetOutOfRange { .. }));
        assert_eq!(consumer.position("t", 0).unwrap(), 5);
        consumer.pause("t", 0).unwrap();
        assert_eq!(consumer.paused().collect::<Vec<_>>(), [("t", 0)]);
    }
}

// The directory of another program can contain a segment that starts at the largest possible offset. A fuzz
// target found this case.
#[test]
fn a_log_that_ends_at_the_last_offset_is_polled_without_an_overflow() {
    let disk = SimDisk::new(1);
    disk.write_file("/s/t-0/09223372036854775807.log", b"").unwrap();
    let store = Store::options().maintenance(Maintenance::Manual).disk(&disk).open("/s").unwrap();
    let topic = store.topic("t").unwrap();
    assert_eq!(topic.partition(0).unwrap().try_high_watermark().unwrap(), i64::MAX);
    let mut consumer = store.consumer().unwrap();
    consumer.assign_all(["t"]).unwrap();
    assert!(consumer.poll(Duration::ZERO).unwrap().is_empty());
}

// ───────── positions in a file

/// A store on the real disk, and a file next to it for the positions of its readers.
fn home() -> (tempfile::TempDir, std::path::PathBuf, std::path::PathBuf) {
    let home = tempfile::tempdir().unwrap();
    let (dir, file) = (home.path().join("data"), home.path().join("positions"));
    (home, dir, file)
}

/// Polls until everything is read, and saves the positions.
fn read_on(consumer: &mut Consumer, file: &std::path::Path) -> Vec<(i32, i64)> {
    let mut seen = Vec::new();
    while !consumer.is_caught_up().unwrap() {
        seen.extend(places(&consumer.poll(Duration::ZERO).unwrap()));
    }
    consumer.save_positions(file).unwrap();
    seen.sort_unstable();
    seen
}

#[test]
fn a_reader_in_another_process_continues_where_it_saved_its_positions() {
    let (_home, dir, file) = home();
    let writer = Store::open(&dir).unwrap();
    let topic = writer.create_topic("t", TopicConfig::keep_all().partitions(2)).unwrap();
    (0..3).for_each(|i| append(&topic, 0, i));
    let read = || {
        let store = Store::open_read_only(&dir).unwrap();
        let mut consumer = store.consumer().unwrap();
        consumer.assign_all(["t"]).unwrap();
        let found = consumer.load_positions(&file).unwrap();
        if !found {
            consumer.seek_to_beginning().unwrap();
        }
        (found, read_on(&mut consumer, &file))
    };
    assert_eq!(read(), (false, vec![(0, 0), (0, 1), (0, 2)]));
    assert_eq!(read(), (true, vec![]));
    append(&topic, 0, 3);
    append(&topic, 1, 0);
    // A partition that was added after the positions were saved is read from its start.
    writer.update_topic("t", topic.config().partitions(3)).unwrap();
    append(&topic, 2, 0);
    assert_eq!(read(), (true, vec![(0, 3), (1, 0), (2, 0)]));
    // A topic that was created again has other records under the same offsets.
    writer.delete_topic("t").unwrap();
    let topic = writer.create_topic("t", TopicConfig::keep_all()).unwrap();
    (0..5).for_each(|i| append(&topic, 0, i));
    assert_eq!(read(), (true, (0..5).map(|offset| (0, offset)).collect()));
}

#[test]
fn a_file_of_positions_is_refused_where_it_would_do_harm() {
    let (home, dir, file) = home();
    let writer = Store::open(&dir).unwrap();
    append(&writer.create_topic("t", TopicConfig::keep_all()).unwrap(), 0, 0);
    let store = Store::open_read_only(&dir).unwrap();
    let mut consumer = store.consumer().unwrap();
    let is_invalid = |error: logstead::Error| matches!(error.kind(), ErrorKind::InvalidConfig { .. });
    assert!(is_invalid(consumer.save_positions(&file).unwrap_err()), "nothing is assigned");
    consumer.assign([("t", 0)]).unwrap();
    consumer.seek("t", 0, 1).unwrap();
    for inside in [dir.join("logstead-topics"), dir.join("t-0/positions"), home.path().join("data/../data/x")]
    {
        assert!(is_invalid(consumer.save_positions(&inside).unwrap_err()), "{}", inside.display());
        assert!(is_invalid(consumer.load_positions(&inside).unwrap_err()), "{}", inside.display());
    }

    let is_bad =
        |error: logstead::Error| matches!(error.kind(), ErrorKind::BadFile { file: at, .. } if *at == file);
    std::fs::write(&file, "a letter").unwrap();
    let nowhere = consumer.save_positions(home.path().join("missing/file")).unwrap_err();
    assert!(
        nowhere
            .to_string()
            .replace('\\', "/")
            .contains("missing/file is invalid: its directory does not exist"),
        "{nowhere}"
    );
    assert!(is_bad(consumer.save_positions(&file).unwrap_err()));
    assert!(is_bad(consumer.load_positions(&file).unwrap_err()));
    assert_eq!(std::fs::read(&file).unwrap(), b"a letter");
    std::fs::remove_file(&file).unwrap();
    consumer.save_positions(&file).unwrap();
    let good = std::fs::read(&file).unwrap();
    consumer.seek("t", 0, 0).unwrap();
    for at in 0..good.len() - 1 {
        let mut bytes = good.clone();
        bytes[at] ^= 4;
        std::fs::write(&file, bytes).unwrap();
        assert!(is_bad(consumer.load_positions(&file).unwrap_err()), "byte {at}");
        assert_eq!(consumer.position("t", 0).unwrap(), 0, "byte {at}");
    }
    std::fs::write(&file, good).unwrap();
    assert!(consumer.load_positions(&file).unwrap());
    assert_eq!(consumer.position("t", 0).unwrap(), 1);
}
