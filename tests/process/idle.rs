//! Readers and archivers do not read the files of idle partitions, and still miss no change.

use std::cell::RefCell;
use std::future::poll_fn;
use std::time::{Duration, Instant};

use logstead::admin::Maintenance;
use logstead::archive::{ArchiveConfig, Directory};
use logstead::{Acks, Consumer, ConsumerConfig, ErrorKind, IsolationLevel, Record, Store, TopicConfig};

use crate::common::ran_alone;
use crate::tasks::Task;

const PARTITIONS: u32 = 100;
const HANG: Duration = Duration::from_secs(60);

const LEVELS: [IsolationLevel; 2] = [IsolationLevel::ReadUncommitted, IsolationLevel::ReadCommitted];

/// The read calls of this process.
fn reads() -> u32 {
    reads_in("/proc/self/io")
}

/// Returns the read calls of this thread during `work`.
fn own_reads_of(work: impl FnOnce()) -> u32 {
    let before = reads_in("/proc/thread-self/io");
    work();
    reads_in("/proc/thread-self/io") - before
}

fn reads_in(file: &str) -> u32 {
    let text = std::fs::read_to_string(file).unwrap();
    text.lines().find_map(|line| line.strip_prefix("syscr: ")?.parse().ok()).unwrap()
}

fn until(what: &str, mut is_done: impl FnMut() -> bool) {
    let began = Instant::now();
    while !is_done() {
        assert!(began.elapsed() < HANG, "{what}");
    }
}

#[test]
fn idle_partitions_are_not_read_and_each_change_is_seen() {
    if ran_alone(idle_partitions_are_not_read_and_each_change_is_seen) {
        return;
    }
    // This file system reports all changes, also in a container.
    let dir = tempfile::tempdir_in("/dev/shm").unwrap();
    let store = Store::open(dir.path().join("data")).unwrap();
    let topic = store.create_topic("t", TopicConfig::keep_all().partitions(PARTITIONS)).unwrap();
    let reader = Store::open_read_only(dir.path().join("data")).unwrap();
    let mut consumers = LEVELS.map(|level| {
        let mut consumer = reader.consumer_with(ConsumerConfig::default().isolation_level(level)).unwrap();
        consumer.assign_all(["t"]).unwrap();
        consumer.seek_to_beginning().unwrap();
        consumer
    });
    let archivers = [(&store, "inside"), (&reader, "outside")].map(|(store, name)| {
        let config = ArchiveConfig::default().interval(Some(Duration::from_millis(20)));
        let archiver = store.archive_to(Directory::new(dir.path().join(name)), config).unwrap();
        archiver.wait().unwrap();
        archiver
    });
    let changes: [&dyn Fn() -> usize; 3] = [
        &|| {
            topic
                .partition(77)
                .unwrap()
                .append([Record::to("t").value("v")], None, Acks::All)
                .map(|_| 1)
                .unwrap()
        },
        &|| store.delete_records("t", 77, 1).map(|_| 0).unwrap(),
        &|| store.update_topic("t", TopicConfig::default().retention_bytes(1 << 30)).map(|_| 0).unwrap(),
    ];
    for change in changes {
        until("the files of idle partitions are read", || {
            let before = reads();
            consumers
                .iter_mut()
                .for_each(|it| assert!(it.poll(Duration::from_millis(100)).unwrap().is_empty()));
            reads() - before < PARTITIONS
        });
        let (rounds, records) = (archivers.each_ref().map(|it| it.stats().round), change());
        consumers.iter_mut().for_each(|it| assert_eq!(it.poll(Duration::ZERO).unwrap().len(), records));
        until("an archiver has missed a change", || {
            consumers[0].poll(Duration::from_millis(10)).unwrap();
            archivers.iter().zip(rounds).all(|(it, round)| it.stats().round > round)
        });
    }
}

/// A writer, and a consumer of its topic `t` in a read-only store.
struct Pair {
    consumer: Consumer,
    writer: Store,
    dir: tempfile::TempDir,
}

impl Pair {
    /// The writer has a journal, and commits only when it is asked to.
    fn new(partitions: u32, level: IsolationLevel) -> Pair {
        let dir = tempfile::tempdir_in("/dev/shm").unwrap();
        let options = Store::options().maintenance(Maintenance::Manual).eager_journal(1 << 20, true);
        let writer = options.open(dir.path()).unwrap();
        let topic = writer.create_topic("t", TopicConfig::keep_all().partitions(partitions)).unwrap();
        // A partition gets the file that readers check when the writer opens it.
        (0..partitions.cast_signed()).for_each(|number| drop(topic.partition(number).unwrap()));
        let reader = Store::open_read_only(dir.path()).unwrap();
        let mut consumer = reader.consumer_with(ConsumerConfig::default().isolation_level(level)).unwrap();
        consumer.assign_all(["t"]).unwrap();
        consumer.seek_to_beginning().unwrap();
        Pair { consumer, writer, dir }
    }

    fn append(&self, partition: i32, acks: Acks) {
        let partition = self.writer.topic("t").unwrap().partition(partition).unwrap();
        partition.append([Record::to("t").value("v")], None, acks).unwrap();
    }

    /// Returns the partitions of the records that a poll finds without waiting, in ascending order.
    fn poll(&mut self) -> Vec<i32> {
        let records = self.consumer.poll(Duration::ZERO).unwrap();
        let mut partitions = Vec::from_iter(records.iter().map(|record| record.partition()));
        partitions.sort_unstable();
        partitions
    }

    /// Polls without ever waiting, until a poll leaves the files of the partitions alone.
    fn become_idle(&mut self) {
        until("each poll reads all partitions", || own_reads_of(|| assert_eq!(self.poll(), [0; 0])) < 20);
    }
}

#[test]
fn a_record_costs_no_more_reads_with_many_partitions_than_with_twenty() {
    for level in crate::common::every_nth(LEVELS, 2, 0) {
        let [few, some, many] = [20, 40, 400].map(|partitions| {
            let mut pair = Pair::new(partitions, level);
            if partitions > 20 {
                pair.become_idle();
            }
            // The median leaves out the polls that make the checks of each second.
            let mut reads = [0; 9].map(|_| {
                pair.append(7, Acks::All);
                own_reads_of(|| assert_eq!(pair.poll(), [7]))
            });
            reads.sort_unstable();
            reads[reads.len() / 2]
        });
        assert!(many <= few && many <= 2 * some, "{level:?}: {few}, {some} and {many} reads");
    }
}

#[test]
fn the_next_poll_has_all_of_a_transaction_in_idle_partitions() {
    let mut pair = Pair::new(PARTITIONS, IsolationLevel::ReadCommitted);
    let producer = pair.writer.producer().unwrap();
    pair.become_idle();
    for first in 0..30 {
        let partitions = [first, first + 30, first + 60];
        let transaction = producer.begin().unwrap();
        for partition in partitions {
            transaction.send(Record::to("t").partition(partition).value("v")).unwrap().wait().unwrap();
            assert_eq!(pair.poll(), [0; 0]);
        }
        transaction.commit().unwrap();
        assert_eq!(pair.poll(), partitions);
    }
}

#[test]
fn a_reader_with_idle_partitions_never_sees_a_part_of_a_transaction() {
    const TRANSACTIONS: i32 = 100;
    const WIDTH: i32 = 3;
    let mut pair = Pair::new((TRANSACTIONS * WIDTH).cast_unsigned(), IsolationLevel::ReadCommitted);
    let producer = pair.writer.producer().unwrap();
    pair.become_idle();
    std::thread::scope(|scope| {
        scope.spawn(|| {
            for number in 0..TRANSACTIONS {
                let transaction = producer.begin().unwrap();
                for partition in number * WIDTH..(number + 1) * WIDTH {
                    transaction.send(Record::to("t").partition(partition).value("v")).unwrap();
                }
                transaction.commit().unwrap();
            }
        });
        let mut seen = Vec::new();
        until("records are missing", || {
            seen.extend(pair.poll());
            assert!(seen.iter().copied().eq(0..seen.len() as i32 / WIDTH * WIDTH), "{seen:?}");
            seen.len() as i32 == TRANSACTIONS * WIDTH
        });
    });
}

/// The commit may reach the files without a report, so the write before it must keep the partition active.
#[test]
fn a_partition_with_uncommitted_records_does_not_become_idle() {
    let mut pair = Pair::new(PARTITIONS, IsolationLevel::ReadUncommitted);
    pair.append(7, Acks::Leader);
    pair.become_idle();
    // A write through a hard link in another directory is not reported.
    let dir = pair.dir.path().to_owned();
    let elsewhere = tempfile::tempdir_in("/dev/shm").unwrap();
    let link = elsewhere.path().join("link");
    pair.append(8, Acks::All);
    assert_eq!(pair.poll(), [8]);
    // Both partitions have one batch of the same size, so they have the same committed end.
    std::fs::hard_link(dir.join("t-7/logstead-committed"), &link).unwrap();
    std::fs::write(link, std::fs::read(dir.join("t-8/logstead-committed")).unwrap()).unwrap();
    assert_eq!(pair.poll(), [7]);
}

#[test]
fn idle_partitions_wake_a_task_and_show_new_partitions_and_a_replaced_topic() {
    for level in crate::common::every_nth(LEVELS, 2, 1) {
        let mut pair = Pair::new(PARTITIONS, level);
        // Parks a task, makes a change, and returns the first result of a poll that follows a wake-up.
        let result_after = |pair: &mut Pair, change: &dyn Fn(&Pair)| {
            pair.become_idle();
            let pair = RefCell::new(pair);
            let task = Task::pending(poll_fn(|cx| pair.borrow_mut().consumer.poll_ready(cx)));
            change(&pair.borrow());
            task.finish().map(|records| records.len())
        };
        assert_eq!(result_after(&mut pair, &|pair| pair.append(7, Acks::All)).unwrap(), 1);
        let grow = |pair: &Pair| {
            pair.writer.update_topic("t", TopicConfig::default().partitions(PARTITIONS + 1)).unwrap();
            pair.append(PARTITIONS.cast_signed(), Acks::All);
        };
        assert_eq!(result_after(&mut pair, &grow).unwrap(), 1);
        let replace = |pair: &Pair| {
            pair.writer.delete_topic("t").unwrap();
            pair.writer.create_topic("t", TopicConfig::keep_all().partitions(PARTITIONS)).unwrap();
            pair.append(7, Acks::All);
        };
        let error = result_after(&mut pair, &replace).unwrap_err();
        assert!(matches!(error.kind(), ErrorKind::TopicDeleted { .. }), "{error}");
    }
}
