//! A read-only store next to a writer. It must see everything that is committed, across new segments,
//! deletions and crashes, and must change nothing.

use std::fs;
use std::io::Write;
use std::path::{Path, PathBuf};
use std::time::{Duration, Instant, SystemTime};

use logstead::admin::Maintenance;
use logstead::clock::ManualClock;
use logstead::reading::ReadVisibility;
use logstead::{
    Acks, AutoOffsetReset, Consumer, ConsumerConfig, Durability, ErrorKind, Partition, Record, Records,
    Store, Topic, TopicConfig,
};

use crate::common;
use crate::tasks::Task;

const LONG: Duration = Duration::from_secs(20);

const SIM: &str = "/s";

/// A writer and its directory. The value of each record is its number.
struct Writer {
    store: Store,
    topic: Topic,
    home: tempfile::TempDir,
    next: u64,
}

impl Writer {
    fn new(config: TopicConfig) -> Writer {
        let home = tempfile::tempdir().unwrap();
        // There are no background threads, so records without `Acks::All` stay uncommitted.
        let store = Store::options().maintenance(Maintenance::Manual).open(home.path().join("s")).unwrap();
        let topic = store.create_topic("t", config).unwrap();
        Writer { store, topic, home, next: 0 }
    }

    fn dir(&self) -> PathBuf {
        self.home.path().join("s")
    }

    fn partition(&self) -> Partition {
        self.topic.partition(0).unwrap()
    }

    fn append(&mut self, count: u64, acks: Acks) {
        for _ in 0..count {
            let value = value(self.next);
            self.partition().append([Record::to(&self.topic).value(&value)], None, acks).unwrap();
            self.next += 1;
        }
    }

    fn reader(&self) -> Store {
        Store::open_read_only(self.dir()).unwrap()
    }
}

/// Removes a file that is open. On Windows it may keep its name, so there it is moved to another directory.
fn remove_open_file(file: &Path, other_dir: &Path) {
    if cfg!(windows) { fs::rename(file, other_dir.join("removed")) } else { fs::remove_file(file) }.unwrap();
}

fn value(number: u64) -> Vec<u8> {
    let mut value = number.to_be_bytes().to_vec();
    value.resize(200, number as u8);
    value
}

fn small_segments() -> TopicConfig {
    TopicConfig::default().segment_bytes(1_000).index_interval_bytes(300)
}

fn consumer(store: &Store) -> Consumer {
    let config = ConsumerConfig::default().auto_offset_reset(AutoOffsetReset::Earliest);
    let mut consumer = store.consumer_with(config).unwrap();
    consumer.assign_all(["t"]).unwrap();
    consumer.seek_to_beginning().unwrap();
    consumer
}

/// Polls until it has seen the records `from..to`, each once and in order.
fn expect(consumer: &mut Consumer, from: u64, to: u64) {
    let (mut next, until) = (from, Instant::now() + LONG);
    while next < to {
        assert!(Instant::now() < until, "{next} of {to} came");
        let asked = Instant::now();
        let records = consumer.poll(LONG).unwrap();
        assert!(asked.elapsed() < LONG / 2, "nobody woke it");
        for record in &records {
            assert_eq!(record.offset(), next as i64);
            assert_eq!(record.value(), Some(&value(next)[..]));
            next += 1;
        }
    }
    assert_eq!(next, to);
    assert!(consumer.poll(Duration::ZERO).unwrap().is_empty());
}

/// All file names with their sizes, contents and times.
fn tree(dir: &Path) -> Vec<(PathBuf, Vec<u8>, std::time::SystemTime)> {
    let mut found = Vec::new();
    let mut todo = vec![dir.to_owned()];
    while let Some(dir) = todo.pop() {
        found.push((dir.clone(), Vec::new(), fs::metadata(&dir).unwrap().modified().unwrap()));
        for entry in fs::read_dir(&dir).unwrap() {
            let path = entry.unwrap().path();
            if path.is_dir() {
                todo.push(path);
            } else {
                let modified = fs::metadata(&path).unwrap().modified().unwrap();
                found.push((path.clone(), fs::read(path).unwrap(), modified));
            }
        }
    }
    found.sort();
    found
}

#[test]
fn a_reader_follows_appends_and_new_segments_with_any_durability() {
    for durability in [Durability::Disk, Durability::PageCache] {
        let mut writer = Writer::new(small_segments().durability(durability));
        let reader = writer.reader();
        let mut consumer = consumer(&reader);
        assert!(consumer.poll(Duration::ZERO).unwrap().is_empty());
        let mut seen = 0;
        for count in [1, 1, 2, 3, 20, 1, 0, 100, 4, 1] {
            writer.append(count, Acks::All);
            expect(&mut consumer, seen, seen + count);
            seen += count;
            let partition = reader.topic("t").unwrap().partition(0).unwrap();
            assert_eq!(partition.try_high_watermark().unwrap(), seen as i64);
            assert_eq!(partition.scan(0).map(|records| records.unwrap().len() as u64).sum::<u64>(), seen);
        }
        assert!(log_files(&writer.dir()).len() > 30);
    }
}

#[test]
fn a_poll_that_waits_is_woken_by_what_the_writer_commits() {
    for maintenance in [Maintenance::Threads, Maintenance::Manual] {
        for durability in [Durability::Disk, Durability::PageCache] {
            // Without threads, each wait takes ten milliseconds.
            let rounds = crate::common::fewer(if maintenance == Maintenance::Threads { 200 } else { 30 });
            let mut writer = Writer::new(small_segments().partitions(3).durability(durability));
            let reader = Store::options().maintenance(maintenance).open_read_only(writer.dir()).unwrap();
            let (asleep, sleeps) = std::sync::mpsc::sync_channel(0);
            std::thread::scope(|scope| {
                let reading = scope.spawn(|| {
                    let mut consumer = consumer(&reader);
                    for number in 0..rounds {
                        asleep.send(()).unwrap();
                        expect(&mut consumer, number, number + 1);
                    }
                });
                for _ in 0..rounds {
                    sleeps.recv().unwrap();
                    writer.append(1, Acks::All);
                }
                reading.join().unwrap();
            });
        }
    }
}

#[test]
fn uncommitted_records_are_shown_only_on_request() {
    let mut writer = Writer::new(small_segments());
    let reader = writer.reader();
    let written = Store::options().read_only(ReadVisibility::Written).open_read_only(writer.dir()).unwrap();
    let end = |store: &Store| store.topic("t").unwrap().partition(0).unwrap().try_high_watermark().unwrap();
    for round in 1..=20 {
        // These records start a new segment from time to time.
        writer.append(7, Acks::Leader);
        let committed = writer.partition().try_high_watermark().unwrap();
        assert_eq!(end(&reader), committed);
        assert_eq!(end(&writer.reader()), committed);
        assert_eq!(end(&written), 8 * round - 1);
        writer.append(1, Acks::All);
        assert_eq!((end(&reader), end(&written)), (8 * round, 8 * round));
    }
    expect(&mut consumer(&reader), 0, 160);
    expect(&mut consumer(&written), 0, 160);
}

#[test]
fn a_reader_changes_no_file_and_takes_no_lock() {
    for shows in [ReadVisibility::Committed, ReadVisibility::Written] {
        let mut writer = Writer::new(small_segments());
        writer.append(30, Acks::All);
        let reader = Store::options().read_only(shows).open_read_only(writer.dir()).unwrap();
        let mut consumer = consumer(&reader);
        expect(&mut consumer, 0, 30);
        writer.append(30, Acks::All);
        writer.append(1, Acks::Leader);
        let before = tree(&writer.dir());
        let shown = if shows == ReadVisibility::Written { 61 } else { 60 };
        expect(&mut consumer, 30, shown);
        assert!(consumer.poll(Duration::from_millis(30)).unwrap().is_empty());
        let again = writer.reader();
        again.topic("t").unwrap().partition(0).unwrap().offset_for_time(0).unwrap();
        again.maintain().unwrap();
        again.close().unwrap();
        reader.close().unwrap();
        assert_eq!(tree(&writer.dir()), before);
        writer.store.close().unwrap();
    }
}

#[test]
fn deleted_offsets_are_out_of_range_and_records_stay_usable() {
    for durability in [Durability::Disk, Durability::PageCache] {
        let mut writer = Writer::new(small_segments().durability(durability));
        writer.append(40, Acks::All);
        let clock = ManualClock::new(1);
        let reader = Store::options().clock(clock.clone()).open_read_only(writer.dir()).unwrap();
        let partition = reader.topic("t").unwrap().partition(0).unwrap();
        let held = partition.read(0, 1).unwrap();
        let mut earliest = consumer(&reader);
        let mut strict =
            reader.consumer_with(ConsumerConfig::default().auto_offset_reset(AutoOffsetReset::None));
        let strict = strict.as_mut().unwrap();
        strict.assign_all(["t"]).unwrap();
        strict.seek("t", 0, 6).unwrap();
        let kept = base(&log_files(&writer.dir())[5]);
        writer.store.delete_records("t", 0, kept).unwrap();
        // A reader may use its open files for up to a second.
        clock.advance(Duration::from_secs(1));
        let gone = |error: logstead::Error| matches!(error.kind(), ErrorKind::OffsetOutOfRange { requested: 6, valid, .. } if *valid == (kept..40));
        assert!(gone(partition.read(6, 1 << 20).unwrap_err()));
        assert!(gone(strict.poll(Duration::ZERO).unwrap_err()));
        assert_eq!(partition.try_log_start_offset().unwrap(), kept);
        assert_eq!(held.iter().next().unwrap().value(), Some(&value(0)[..]));
        let first = earliest.poll(LONG).unwrap();
        assert_eq!(first.iter().next().unwrap().offset(), kept);
        writer.append(3, Acks::All);
        assert_eq!(partition.read(40, 1 << 20).unwrap().iter().next().unwrap().offset(), 40);
    }
}

#[test]
fn a_reader_reports_the_records_of_a_lost_first_segment_as_the_writer_does() {
    for durability in [Durability::Disk, Durability::PageCache] {
        let mut writer = Writer::new(small_segments().durability(durability));
        writer.append(40, Acks::All);
        let clock = ManualClock::new(1);
        let before = Store::options().clock(clock.clone()).open_read_only(writer.dir()).unwrap();
        let partition = before.topic("t").unwrap().partition(0).unwrap();
        assert_eq!(partition.try_high_watermark().unwrap(), 40);
        let logs = log_files(&writer.dir());
        remove_open_file(&logs[0], writer.home.path());
        clock.advance(Duration::from_secs(1));
        let after = writer.reader();
        let dir = writer.dir();
        // This returns an error if the lost segment was not synced yet.
        let _ = writer.store.close();
        let writer = Store::open(dir).unwrap();
        for (store, which) in [(&before, "before"), (&after, "after"), (&writer, "writer")] {
            let partition = store.topic("t").unwrap().partition(0).unwrap();
            assert_eq!(partition.try_log_start_offset().unwrap(), 0, "{which}");
            let lost = partition.read(0, 1 << 20).unwrap_err();
            let ErrorKind::Corrupt { resume_at, .. } = lost.kind() else { panic!("{which}: {lost}") };
            assert_eq!(*resume_at, base(&logs[1]), "{which}");
            assert_eq!(partition.read(*resume_at, 1).unwrap().iter().next().unwrap().offset(), *resume_at);
            let polled = consumer(store).poll(Duration::ZERO).unwrap_err();
            assert!(matches!(polled.kind(), ErrorKind::Corrupt { .. }), "{which}: {polled}");
        }
    }
}

#[test]
fn a_reader_sees_a_new_start_with_and_without_deleted_segments() {
    for durability in [Durability::Disk, Durability::PageCache] {
        let mut writer = Writer::new(small_segments().durability(durability));
        writer.append(40, Acks::All);
        let clock = ManualClock::new(1);
        let reader = Store::options().clock(clock.clone()).open_read_only(writer.dir()).unwrap();
        let partition = reader.topic("t").unwrap().partition(0).unwrap();
        let held = partition.read(0, 1).unwrap();
        assert_eq!(partition.try_log_start_offset().unwrap(), 0);
        let mut earliest = consumer(&reader);
        // Inside the first segment, at the start of the second one, several segments later, and at the end of
        // the log.
        for before in [1, 2, 5, 23, 40] {
            assert_eq!(writer.store.delete_records("t", 0, before).unwrap(), before);
            clock.advance(Duration::from_secs(1));
            assert_eq!(partition.try_log_start_offset().unwrap(), before);
            let gone = partition.read(before - 1, 1).unwrap_err();
            let valid = before..40;
            assert!(
                matches!(gone.kind(), ErrorKind::OffsetOutOfRange { valid: told, .. } if *told == valid),
                "{gone}"
            );
            let found: Vec<_> = partition.scan(before).map(Result::unwrap).collect();
            assert_eq!(found.iter().map(|records| records.len()).sum::<usize>() as i64, 40 - before);
        }
        assert_eq!(held.iter().next().unwrap().value(), Some(&value(0)[..]));
        // A store that is opened now sees the new start at once. `late` was opened before the deletion and
        // sees it because it uses the partition for the first time.
        let late = writer.reader();
        writer.append(3, Acks::All);
        writer.store.delete_records("t", 0, 41).unwrap();
        assert_eq!(late.topic("t").unwrap().partition(0).unwrap().try_log_start_offset().unwrap(), 41);
        assert_eq!(
            writer.reader().topic("t").unwrap().partition(0).unwrap().try_log_start_offset().unwrap(),
            41
        );
        clock.advance(Duration::from_secs(1));
        let first = earliest.poll(LONG).unwrap();
        assert_eq!(first.iter().next().unwrap().offset(), 41);
    }
}

#[test]
fn a_reader_sees_topics_that_are_created_extended_deleted_and_recreated() {
    let mut writer = Writer::new(small_segments());
    writer.append(5, Acks::All);
    let clock = ManualClock::new(1);
    let reader = Store::options().clock(clock.clone()).open_read_only(writer.dir()).unwrap();
    let old = reader.topic("t").unwrap();
    let held = old.partition(0).unwrap().read(0, 1 << 20).unwrap();
    assert!(matches!(reader.topic("u").unwrap_err().kind(), ErrorKind::UnknownTopic { .. }));

    writer.store.create_topic("u", TopicConfig::default()).unwrap();
    let mut consumer = reader.consumer().unwrap();
    consumer.assign_all(["u"]).unwrap();
    assert_eq!(reader.topic_names(), ["t", "u"]);
    // This topic is deleted before anything was read from it.
    writer.store.create_topic("v", TopicConfig::default()).unwrap();
    let unread = reader.topic("v").unwrap();
    writer.store.delete_topic("v").unwrap();
    assert!(matches!(unread.partition(0).unwrap_err().kind(), ErrorKind::TopicDeleted { .. }));

    writer
        .store
        .update_topic("t", writer.topic.config().partitions(3).flush_interval(Duration::from_millis(77)))
        .unwrap();
    writer.topic.partition(2).unwrap().append([Record::to("t").value("new")], None, Acks::All).unwrap();
    assert_eq!(reader.topic("t").unwrap().partitions(), 3);
    assert_eq!(old.config(), writer.topic.config());
    assert_eq!(old.partition(2).unwrap().try_high_watermark().unwrap(), 1);

    // A consumer waits for this topic while it is deleted.
    std::thread::scope(|scope| {
        let asleep = scope.spawn(|| consumer.poll(LONG).unwrap_err());
        writer.store.delete_topic("u").unwrap();
        let deleted = asleep.join().unwrap();
        assert!(matches!(deleted.kind(), ErrorKind::TopicDeleted { .. }), "{deleted}");
    });
    assert_eq!(reader.topic_names(), ["t"]);

    writer.store.delete_topic("t").unwrap();
    writer.topic = writer.store.create_topic("t", small_segments()).unwrap();
    writer.append(2, Acks::All);
    assert_eq!(reader.topic("t").unwrap().partition(0).unwrap().try_high_watermark().unwrap(), 2);
    assert!(matches!(old.partition(0).unwrap_err().kind(), ErrorKind::TopicDeleted { .. }));
    assert_eq!(held.len(), 5);

    // A program that has only a handle of the partition notices the deletion from the directory.
    let handle = reader.topic("t").unwrap().partition(0).unwrap();
    writer.store.delete_topic("t").unwrap();
    writer.topic = writer.store.create_topic("t", small_segments()).unwrap();
    clock.advance(Duration::from_secs(1));
    let deleted = handle.read(0, 1).unwrap_err();
    assert!(matches!(deleted.kind(), ErrorKind::TopicDeleted { .. }), "{deleted}");
}

#[test]
fn a_reader_of_a_deleted_topic_gets_no_records_of_another_one_with_its_name() {
    for durability in [Durability::Disk, Durability::PageCache] {
        for (before, is_copy) in [(0, false), (10, false), (0, true), (10, true)] {
            let config = || TopicConfig::default().durability(durability);
            let mut writer = Writer::new(config());
            writer.append(before, Acks::All);
            let copy = writer.home.path().join("copy");
            let refresh = |writer: &Writer| {
                if is_copy {
                    writer.store.checkpoint(&copy).unwrap();
                }
            };
            refresh(&writer);
            let dir = if is_copy { copy.clone() } else { writer.dir() };
            let clock = ManualClock::new(1);
            let reader = Store::options().clock(clock.clone()).open_read_only(dir).unwrap();
            let partition = reader.topic("t").unwrap().partition(0).unwrap();
            assert_eq!(partition.read(0, 1 << 20).unwrap().len() as u64, before);

            writer.store.delete_topic("t").unwrap();
            writer.topic = writer.store.create_topic("t", config()).unwrap();
            writer.append(25, Acks::All);
            refresh(&writer);
            let mut looks = 0;
            let deleted = loop {
                match partition.read(before as i64, 1 << 20) {
                    Ok(records) => assert_eq!(records.len(), 0, "{durability:?}, {before}, copy: {is_copy}"),
                    Err(error) => break error,
                }
                looks += 1;
                assert!(
                    looks < 10,
                    "{durability:?}, {before}, copy: {is_copy}: nobody says that it was deleted"
                );
                clock.advance(Duration::from_millis(300));
            };
            assert!(matches!(deleted.kind(), ErrorKind::TopicDeleted { .. }), "{deleted}");
        }
    }
}

#[test]
fn a_reader_follows_a_topic_whose_durability_changes() {
    let mut writer = Writer::new(small_segments());
    let reader = writer.reader();
    let partition = reader.topic("t").unwrap().partition(0).unwrap();
    for _ in 0..3 {
        for (durability, shown) in [(Durability::PageCache, 4), (Durability::Disk, 0)] {
            writer.store.update_topic("t", writer.topic.config().durability(durability)).unwrap();
            let before = partition.try_high_watermark().unwrap();
            assert_eq!(before, writer.next as i64, "what was written before is committed");
            writer.append(4, Acks::Leader);
            assert_eq!(partition.try_high_watermark().unwrap(), before + shown, "{durability}");
            assert_eq!(writer.partition().try_high_watermark().unwrap(), before + shown);
        }
        writer.append(1, Acks::All);
    }
    expect(&mut consumer(&reader), 0, writer.next);
}

#[test]
fn a_reader_waits_for_an_incomplete_batch() {
    let mut writer = Writer::new(TopicConfig::default().durability(Durability::PageCache));
    writer.append(3, Acks::All);
    let image = writer.home.path().join("image");
    common::copy_dir(&writer.dir(), &image);
    let log = image.join("t-0/00000000000000000000.log");
    let whole = fs::read(&log).unwrap();
    let batch = whole.len() / 3;
    fs::write(&log, &whole[..batch]).unwrap();
    let reader = Store::open_read_only(&image).unwrap();
    let mut consumer = consumer(&reader);
    expect(&mut consumer, 0, 1);
    // The file grows byte by byte, as if the reader saw a write in progress.
    for len in batch..=whole.len() {
        fs::File::options().write(true).open(&log).unwrap().set_len(0).unwrap();
        fs::write(&log, &whole[..len]).unwrap();
        let end = reader.topic("t").unwrap().partition(0).unwrap().try_high_watermark().unwrap();
        assert_eq!(end as usize, len / batch, "{len} bytes");
    }
    expect(&mut consumer, 1, 3);
}

#[test]
fn lost_records_are_not_mixed_with_those_that_replaced_them() {
    let mut writer = Writer::new(TopicConfig::default());
    writer.append(2, Acks::All);
    writer.append(3, Acks::Leader);
    let image = writer.home.path().join("image");
    common::copy_dir(&writer.dir(), &image);
    // If the lock cannot be tested, readers must assume that the writer is still running.
    fs::remove_file(image.join(".lock")).and_then(|()| fs::create_dir(image.join(".lock"))).unwrap();
    let reader = Store::options().read_only(ReadVisibility::Written).open_read_only(&image).unwrap();
    let careful = Store::open_read_only(&image).unwrap();
    let mut consumers = [consumer(&reader), consumer(&careful)];
    expect(&mut consumers[0], 0, 5);
    expect(&mut consumers[1], 0, 2);
    fs::remove_dir(image.join(".lock")).unwrap();
    // A power cut loses two records, and the writer then writes three others.
    let log = image.join("t-0/00000000000000000000.log");
    let len = fs::metadata(&log).unwrap().len();
    fs::File::options().write(true).open(&log).unwrap().set_len(len / 5 * 3).unwrap();
    let again = Store::open(&image).unwrap();
    let topic = again.topic("t").unwrap();
    let end = |store: &Store| store.topic("t").unwrap().partition(0).unwrap().try_high_watermark().unwrap();
    assert_eq!((end(&reader), end(&careful)), (3, 3));
    let error = reader.topic("t").unwrap().partition(0).unwrap().read(5, 1).unwrap_err();
    assert!(matches!(error.kind(), ErrorKind::OffsetOutOfRange { valid, .. } if *valid == (0..3)), "{error}");
    for number in 10..13 {
        let value = value(number);
        topic.partition(0).unwrap().append([Record::to(&topic).value(&value)], None, Acks::All).unwrap();
    }
    for store in [&reader, &careful] {
        let records = store.topic("t").unwrap().partition(0).unwrap().read(0, 1 << 20).unwrap();
        let numbers: Vec<u8> = records.iter().map(|record| record.value().unwrap()[7]).collect();
        assert_eq!(numbers, [0, 1, 2, 10, 11, 12]);
    }
}

#[test]
fn a_replaced_segment_file_is_opened_again() {
    // With so few open files the reader has to close the old file in between.
    let mut writer = Writer::new(small_segments());
    writer.append(200, Acks::All);
    let reader = Store::options().max_open_files(16).open_read_only(writer.dir()).unwrap();
    let partition = reader.topic("t").unwrap().partition(0).unwrap();
    assert_eq!(partition.read(0, 1).unwrap().len(), 1);
    // Compaction replaces a segment in the same way: the new file has the same name.
    let first = &log_files(&writer.dir())[0];
    let swap = first.with_extension("swap");
    fs::copy(first, &swap).unwrap();
    remove_open_file(first, writer.home.path());
    fs::rename(&swap, first).unwrap();
    let all = partition.scan(1).map(|records| records.unwrap().len()).sum::<usize>();
    assert_eq!(all, 199);
    assert_eq!(partition.read(0, 1).unwrap().len(), 1);
}

#[test]
fn a_reader_keeps_its_segments_while_a_compaction_replaces_them() {
    let mut writer = Writer::new(small_segments().durability(Durability::PageCache));
    writer.append(20, Acks::All);
    let clock = ManualClock::new(1);
    let reader = Store::options().clock(clock.clone()).open_read_only(writer.dir()).unwrap();
    let partition = reader.topic("t").unwrap().partition(0).unwrap();
    let first = &log_files(&writer.dir())[0];
    let swap = PathBuf::from(format!("{}.swap", first.display()));
    fs::rename(first, &swap).unwrap();
    clock.advance(Duration::from_secs(1));
    assert_eq!((partition.try_log_start_offset().unwrap(), partition.try_high_watermark().unwrap()), (0, 20));
    let opened = writer.reader().topic("t").unwrap().partition(0).unwrap_err();
    assert!(opened.to_string().contains("compaction"), "{opened}");
    fs::rename(&swap, first).unwrap();
    clock.advance(Duration::from_secs(1));
    assert_eq!(partition.scan(0).map(|records| records.unwrap().len()).sum::<usize>(), 20);
}

#[test]
fn a_reader_always_ends_the_log_where_a_recovery_would() {
    let mut writer = Writer::new(small_segments().durability(Durability::PageCache));
    writer.append(20, Acks::All);
    for (machine_restarted, byte) in [(false, 7), (true, 7), (false, 0), (true, 0)] {
        let image = writer.home.path().join(format!("image-{machine_restarted}-{byte}"));
        common::copy_dir(&writer.dir(), &image);
        let logs = log_files(&image);
        assert!(logs.len() > 2);
        // Invalid bytes follow the last batch of the first segment. A killed process never leaves them before
        // complete segments, so they are damage, and the log continues after them. A restart of the machine
        // can leave them there, so the log ends before them. Zeros are no data, and nothing is missing there.
        let mut first = fs::OpenOptions::new().append(true).open(&logs[0]).unwrap();
        first.write_all(&[byte; 300]).unwrap();
        let mut end = 20;
        if machine_restarted {
            first.set_modified(SystemTime::UNIX_EPOCH + LONG).unwrap();
        }
        if machine_restarted && byte != 0 {
            end = logs[1].file_stem().unwrap().to_str().unwrap().parse().unwrap();
        }
        let clock = ManualClock::new(1);
        let reader = Store::options().clock(clock.clone()).open_read_only(&image).unwrap();
        let partition = reader.topic("t").unwrap().partition(0).unwrap();
        let values = || -> Vec<Vec<u8>> {
            let values = |records: &Records| -> Vec<_> {
                records.iter().map(|record| record.value().unwrap().to_vec()).collect()
            };
            partition.scan(0).flat_map(|records| values(&records.unwrap())).collect()
        };
        let expected: Vec<_> = (0..end as u64).map(value).collect();
        for _ in 0..3 {
            assert_eq!(partition.try_high_watermark().unwrap(), end);
            assert_eq!(values(), expected);
            // After a second the reader lists the directory again.
            clock.advance(Duration::from_secs(1));
        }
        let recovered = Store::open(&image).unwrap();
        assert_eq!(recovered.topic("t").unwrap().partition(0).unwrap().try_high_watermark().unwrap(), end);
        assert_eq!(partition.try_high_watermark().unwrap(), end);
        assert_eq!(values(), expected);
    }
}

#[test]
fn an_invalid_committed_end_is_ignored() {
    let mut writer = Writer::new(TopicConfig::default());
    writer.append(2, Acks::All);
    let reader = writer.reader();
    let partition = reader.topic("t").unwrap().partition(0).unwrap();
    writer.append(2, Acks::Leader);
    let slot = writer.dir().join("t-0/logstead-committed");
    let mut torn = fs::read(&slot).unwrap();
    torn[19] ^= 6;
    fs::write(&slot, torn).unwrap();
    assert_eq!(partition.try_high_watermark().unwrap(), 2);
    writer.append(1, Acks::All);
    assert_eq!(partition.try_high_watermark().unwrap(), 5);
}

#[test]
fn a_reader_that_started_before_the_writer_waits_for_complete_batches() {
    let home = tempfile::tempdir().unwrap();
    let dir = home.path().join("s");
    let config = TopicConfig::default().durability(Durability::PageCache);
    let store = Store::open(&dir).unwrap();
    store.create_topic("t", config).unwrap();
    store.close().unwrap();
    // The store was closed cleanly. Nothing was ever written to the partition, so the reader has no
    // information about it.
    let reader = Store::open_read_only(&dir).unwrap();
    assert!(reader.recovery_report().clean);
    let store = Store::open(&dir).unwrap();
    let topic = store.topic("t").unwrap();
    for number in 0..3 {
        let value = value(number);
        topic.partition(0).unwrap().append([Record::to(&topic).value(&value)], None, Acks::All).unwrap();
    }
    let log = dir.join("t-0/00000000000000000000.log");
    let whole = fs::read(&log).unwrap();
    // The reader first sees the file in the middle of a write.
    fs::write(&log, &whole[..whole.len() / 2]).unwrap();
    let mut consumer = consumer(&reader);
    expect(&mut consumer, 0, 1);
    fs::write(&log, &whole).unwrap();
    expect(&mut consumer, 1, 3);
}

#[test]
fn a_reader_follows_a_directory_without_files_of_logstead() {
    let mut writer = Writer::new(small_segments().durability(Durability::PageCache));
    writer.append(50, Acks::All);
    // The directory of a broker, which grows and has no files of logstead.
    let broker = writer.home.path().join("broker");
    fs::create_dir_all(broker.join("t-0")).unwrap();
    fs::write(broker.join("recovery-point-offset-checkpoint"), "0\n0\n").unwrap();
    let logs = log_files(&writer.dir());
    let target = |log: &Path| broker.join("t-0").join(log.file_name().unwrap());
    fs::write(target(&logs[0]), b"").unwrap();
    let reader = Store::open_read_only(&broker).unwrap();
    let mut consumer = consumer(&reader);
    let mut seen = 0;
    for log in &logs {
        let bytes = fs::read(log).unwrap();
        for len in (0..=bytes.len()).step_by(100).chain([bytes.len()]) {
            fs::write(target(log), &bytes[..len]).unwrap();
            let end = reader.topic("t").unwrap().partition(0).unwrap().try_high_watermark().unwrap() as u64;
            assert!(end >= seen);
            expect(&mut consumer, seen, end);
            seen = end;
        }
    }
    assert_eq!(seen, 50);
}

#[test]
fn without_file_events_a_waiting_reader_checks_every_ten_milliseconds() {
    for maintenance in [Maintenance::Threads, Maintenance::Manual] {
        let disk = logstead::testing::SimDisk::in_memory();
        let store = Store::options().disk(&disk).open(SIM).unwrap();
        let topic = store.create_topic("t", TopicConfig::default()).unwrap();
        topic.partition(0).unwrap();
        let reader = Store::options().disk(&disk).maintenance(maintenance).open_read_only(SIM).unwrap();
        let mut consumer = consumer(&reader);
        assert!(consumer.poll(Duration::ZERO).unwrap().is_empty());
        let mut reads_of_a_poll = || {
            let before = disk.counts().reads;
            assert!(consumer.poll(Duration::from_millis(200)).unwrap().is_empty());
            disk.counts().reads - before
        };
        // A machine that pauses the process can take all checks from one poll, but not from each.
        let reads = (0..3).map(|_| reads_of_a_poll()).max().unwrap();
        assert!((4..=150).contains(&reads), "{reads} reads in 200 ms");
        // No consumer waits any more. One check may still be running, but no further one starts.
        let before = disk.counts().reads;
        let (_nobody, news) = std::sync::mpsc::channel::<()>();
        assert!(news.recv_timeout(Duration::from_millis(100)).is_err());
        assert!(disk.counts().reads - before <= 8);
    }
}

#[test]
fn a_task_is_woken_by_the_thread_or_by_maintain() {
    for maintenance in [Maintenance::Threads, Maintenance::Manual] {
        let mut writer = Writer::new(TopicConfig::default());
        let reader = Store::options().maintenance(maintenance).open_read_only(writer.dir()).unwrap();
        let mut consumer = consumer(&reader);
        assert_eq!(reader.maintain().unwrap().next_due, None, "nobody waits");
        for number in 0..3 {
            let mut task = Task::pending(consumer.recv_async());
            let due = reader.maintain().unwrap().next_due;
            assert_eq!(due.is_some(), maintenance == Maintenance::Manual);
            assert!(!task.is_woken());
            writer.append(1, Acks::All);
            if maintenance == Maintenance::Manual {
                reader.maintain().unwrap();
            }
            task.wait_for_wake();
            let records = task.step().expect("woken for nothing");
            assert_eq!(records.unwrap().iter().next().unwrap().offset(), number);
        }
        // Dropping the consumer and the store ends the thread that watches the files.
        drop((consumer, reader));
    }
}

#[test]
fn a_waiting_reader_finds_changes_without_file_events() {
    for durability in [Durability::Disk, Durability::PageCache] {
        let mut writer = Writer::new(TopicConfig::default().durability(durability));
        writer.append(1, Acks::All);
        let dir = writer.dir().join("t-0");
        let files = ["00000000000000000000.log", "logstead-committed"];
        let read = || files.map(|name| fs::read(dir.join(name)).unwrap_or_default());
        let before = read();
        writer.append(1, Acks::All);
        let after = read();
        // The files are written through hard links in another directory. The operating system reports these
        // changes only there, so this imitates a file system that reports nothing.
        let write = |all: &[Vec<u8>; 2]| {
            for (name, bytes) in files.iter().zip(all) {
                let path = writer.home.path().join(name);
                if dir.join(name).exists() && !path.exists() {
                    fs::hard_link(dir.join(name), &path).unwrap();
                }
                if path.exists() {
                    fs::write(path, bytes).unwrap();
                }
            }
        };
        write(&before);
        let reader = writer.reader();
        let mut consumer = consumer(&reader);
        expect(&mut consumer, 0, 1);
        let mut task = Task::pending(consumer.recv_async());
        write(&after);
        task.wait_for_wake();
        drop(task);
        expect(&mut consumer, 1, 2);
    }
}

#[test]
fn closing_ends_a_wait_and_the_thread() {
    let writer = Writer::new(TopicConfig::default());
    let reader = writer.reader();
    let mut consumer = consumer(&reader);
    let (asleep, sleeps) = std::sync::mpsc::channel();
    std::thread::scope(|scope| {
        let waiting = scope.spawn(move || {
            asleep.send(()).unwrap();
            consumer.poll(LONG * 10).unwrap_err()
        });
        sleeps.recv().unwrap();
        reader.close().unwrap();
        assert!(matches!(waiting.join().unwrap().kind(), ErrorKind::Closed));
    });
}

/// The base offset in the name of a segment's file.
fn base(log: &Path) -> i64 {
    log.file_stem().unwrap().to_str().unwrap().parse().unwrap()
}

fn log_files(dir: &Path) -> Vec<PathBuf> {
    let entries = fs::read_dir(dir.join("t-0")).unwrap().map(|entry| entry.unwrap().path());
    let mut logs: Vec<PathBuf> =
        entries.filter(|path| path.extension().is_some_and(|e| e == "log")).collect();
    logs.sort();
    logs
}

#[test]
fn a_reader_without_a_committed_end_does_not_busy_wait() {
    for maintenance in [Maintenance::Threads, Maintenance::Manual] {
        let disk = logstead::testing::SimDisk::in_memory();
        let store = Store::options().disk(&disk).maintenance(Maintenance::Manual).open(SIM).unwrap();
        let topic = store.create_topic("t", TopicConfig::default()).unwrap();
        // The file `logstead-committed` cannot be created because the disk is full. The writer continues
        // without it.
        disk.fail_nth(logstead::testing::FaultOp::Create, 1, logstead::testing::FaultKind::NoSpace, false);
        let partition = topic.partition(0).unwrap();
        let reader = Store::options().disk(&disk).maintenance(maintenance).open_read_only(SIM).unwrap();
        let mut consumer = consumer(&reader);
        assert!(consumer.poll(Duration::ZERO).unwrap().is_empty());
        partition.append([Record::to(&topic).value("v")], None, Acks::Leader).unwrap();
        assert!(!disk.files().iter().any(|file| file.ends_with("logstead-committed")));
        let before = disk.counts().opens;
        assert!(consumer.poll(Duration::from_millis(200)).unwrap().is_empty());
        let opens = disk.counts().opens - before;
        assert!((4..=300).contains(&opens), "{opens} files were opened in 200 ms");
    }
}

#[test]
fn partitions_keep_their_numbers_if_an_earlier_one_is_missing() {
    let writer = Writer::new(TopicConfig::default().partitions(3));
    for p in 0..3 {
        let value = format!("{p}");
        let partition = writer.topic.partition(p).unwrap();
        partition.append([Record::to(&writer.topic).value(&value)], None, Acks::All).unwrap();
    }
    let (dir, home) = (writer.dir(), &writer.home);
    writer.store.clone().close().unwrap();
    // Without the catalog, the store takes the directory for one of a broker.
    fs::remove_file(dir.join("logstead-topics")).unwrap();
    fs::remove_file(dir.join("logstead-settings")).unwrap();
    for p in [1, 2] {
        fs::rename(dir.join(format!("t-{p}")), home.path().join(format!("away-{p}"))).unwrap();
    }
    let reader = Store::open_read_only(&dir).unwrap();
    assert_eq!(reader.topic("t").unwrap().partitions(), 1);
    fs::rename(home.path().join("away-2"), dir.join("t-2")).unwrap();
    let topic = reader.topic("t").unwrap();
    assert_eq!(topic.partitions(), 3);
    let missing = topic.partition(1).unwrap_err();
    assert!(matches!(missing.kind(), ErrorKind::UnknownPartition { .. }), "{missing}");
    let found = topic.partition(2).unwrap().get(0).unwrap().unwrap();
    assert_eq!(found.record().value(), Some(b"2".as_slice()));
}
