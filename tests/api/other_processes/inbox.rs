//! Requests of other processes: each call, its errors, and the files of the inbox.

use std::path::{Path, PathBuf};
use std::sync::{Arc, Mutex, mpsc};
use std::time::Duration;

use logstead::clock::{Clock, ManualClock};
use logstead::encryption::Key;
use logstead::events::Events;
use logstead::groups::ResetTo;
use logstead::inbox::Inbox;
use logstead::pool::{HandlerError, OnError, PoolConfig};
use logstead::writing::TimestampType;
use logstead::{
    CleanupPolicy, Consumer, ConsumerConfig, Error, ErrorKind, Record, Result, Store, StoreOptions,
    TopicConfig, header,
};
use tempfile::TempDir;

use crate::common::{copy_dir, latest, manual};
use crate::tasks::Task;
use crate::waiting::{PATIENCE, until};

/// A program with an inbox and the topic `t`, and the inbox of another process.
fn start(options: StoreOptions) -> (TempDir, Store, Inbox) {
    let dir = tempfile::tempdir().unwrap();
    let store = options.inbox(true).open(&dir).unwrap();
    store.create_topic("t", TopicConfig::keep_all().plain()).unwrap();
    let inbox = Inbox::open(&dir).unwrap().timeout(PATIENCE);
    (dir, store, inbox)
}

fn send(inbox: &Inbox, values: &[&str]) -> Result<()> {
    inbox.send_all(values.iter().map(|value| Record::to("t").value(value))).map(drop)
}

fn texts(records: &logstead::Records) -> Vec<String> {
    records.iter().map(|record| String::from_utf8_lossy(record.value().unwrap()).into_owned()).collect()
}

fn values(store: &Store) -> Vec<String> {
    texts(&store.topic("t").unwrap().partition(0).unwrap().last(1_000).unwrap())
}

fn folder(dir: impl AsRef<Path>) -> PathBuf {
    dir.as_ref().join("logstead-inbox")
}

fn files(dir: &TempDir, extension: &str) -> Vec<PathBuf> {
    let all = std::fs::read_dir(folder(dir)).unwrap().map(|entry| entry.unwrap().path());
    all.filter(|path| path.extension().is_some_and(|found| found == extension) && path.is_file()).collect()
}

/// Makes a call to a store without threads. `meanwhile` runs while the request waits.
fn delayed<T: Send>(
    dir: &TempDir,
    store: &Store,
    call: impl FnOnce() -> T + Send,
    meanwhile: impl FnOnce(&Path),
) -> T {
    std::thread::scope(|scope| {
        let caller = scope.spawn(call);
        until(|| !files(dir, "request").is_empty());
        meanwhile(&files(dir, "request")[0]);
        until(|| store.maintain().is_ok() && caller.is_finished());
        caller.join().unwrap()
    })
}

#[test]
fn each_call_works_beside_a_program_and_without_one() {
    for is_running in [true, false] {
        let (dir, store, inbox) = start(Store::options());
        let timers = store.timers("later").unwrap();
        timers.send_after("7", Duration::from_secs(3_600), Record::to("t").value("late")).unwrap();
        drop(timers);
        let store = is_running.then_some(store);
        let read = || Store::open_read_only(&dir).unwrap();

        let config = TopicConfig::default().partitions(3).cleanup_policy(CleanupPolicy::COMPACT);
        let config = config
            .timestamp_type(TimestampType::LogAppendTime)
            .max_message_bytes(1_000)
            .hold_for(["a", "b"])
            .hold_max(Duration::from_millis(1));
        inbox.create_topic("c", config.clone()).unwrap();
        let changes = TopicConfig::default().retention(None).unset("logstead.hold.groups").unwrap();
        inbox.update_topic("c", changes).unwrap();
        assert_eq!(
            read().topic("c").unwrap().config(),
            config.unset("logstead.hold.groups").unwrap().retention(None)
        );

        let (keys, headers) =
            (Vec::from_iter((0..300).map(|n| (n % 20).to_string())), [header("by", "cron")]);
        let records = keys.iter().enumerate().map(|(n, key)| {
            Record::to(if n % 7 == 0 { "t" } else { "c" })
                .key(key)
                .value(key)
                .headers(&headers)
                .timestamp_ms(n as i64)
        });
        let (receipts, reader) = (inbox.send_all(records).unwrap(), read());
        assert_eq!(receipts.len(), 300);
        for (n, (receipt, key)) in receipts.iter().zip(&keys).enumerate() {
            let topic = reader.topic(if n % 7 == 0 { "t" } else { "c" }).unwrap();
            let stored =
                topic.partition(topic.partition_for_key(key)).unwrap().get(receipt.offset).unwrap().unwrap();
            let stored = stored.record();
            assert_eq!(
                (stored.value(), stored.headers().get("by")),
                (Some(key.as_bytes()), Some(&b"cron"[..]))
            );
            assert_eq!(
                (stored.partition(), stored.timestamp_ms()),
                (receipt.partition, receipt.timestamp_ms)
            );
            assert_eq!(receipt.timestamp_ms == n as i64, n % 7 == 0);
        }
        drop(reader);
        assert_eq!(inbox.send_all([]).unwrap(), []);
        assert_eq!(
            inbox.compact_now("c").unwrap().iter().map(|report| report.records_after).sum::<u64>(),
            20
        );

        inbox.commit_offsets("g", [("t", 0, 9)]).unwrap();
        inbox.reset(&read().group("g").plan_reset("t", ResetTo::Shift(-2)).unwrap()).unwrap();
        assert_eq!(read().group("g").committed().unwrap()[0].1.offset, 7);
        inbox.delete_group("g").unwrap();
        assert_eq!(read().group_names().unwrap(), [""; 0]);

        assert_eq!([(); 2].map(|()| inbox.cancel_timer("later", "7").unwrap()), [true, false]);
        assert!(!inbox.abort_transaction("none").unwrap());
        assert_eq!(inbox.delete_records("t", 0, 5).unwrap(), 5);
        inbox.update_topic("t", TopicConfig::default().retention(Duration::from_millis(1))).unwrap();
        inbox.run_retention_now().unwrap();
        assert_eq!(values(&read()), [""; 0]);
        inbox.delete_topic("c").unwrap();
        assert!(read().topic("c").is_err());
        drop(store);
        assert!(!folder(&dir).exists() && Store::verify(&dir).unwrap().is_sound());
    }
}

#[test]
fn a_refusal_is_that_of_the_ordinary_call_and_changes_nothing() {
    let (_dir, store, inbox) = start(Store::options());
    store
        .create_topic(
            "c",
            TopicConfig::default().cleanup_policy(CleanupPolicy::COMPACT).max_message_bytes(200),
        )
        .unwrap();
    let (producer, group) = (store.producer().unwrap(), store.group("g"));
    let same = |asked: Error, own: Error| assert_eq!(format!("{asked:#?}"), format!("{own:#?}"));
    for bad in [Record::to("missing"), Record::to("t").partition(1), Record::to("c")] {
        same(inbox.send_all([Record::to("t"), bad]).unwrap_err(), producer.send(bad).unwrap_err());
    }
    let large = inbox.send_all([Record::to("t"), Record::to("c").key("k").value(&[0; 300])]).unwrap_err();
    assert!(matches!(
        large.kind(),
        ErrorKind::RecordTooLarge { limit: 200, setting: "max.message.bytes", .. }
    ));
    let many = inbox.send_all(std::iter::repeat(Record::to("t"))).unwrap_err();
    assert!(many.to_string().contains("100,000"), "{many}");
    let config = TopicConfig::default;
    same(inbox.create_topic("t", config()).unwrap_err(), store.create_topic("t", config()).unwrap_err());
    same(inbox.create_topic("a/b", config()).unwrap_err(), store.create_topic("a/b", config()).unwrap_err());
    let none = || config().partitions(0);
    same(inbox.update_topic("t", none()).unwrap_err(), store.update_topic("t", none()).unwrap_err());
    same(inbox.compact_now("t").unwrap_err(), store.compact_now("t").unwrap_err());
    same(inbox.delete_records("c", 0, 0).unwrap_err(), store.delete_records("c", 0, 0).unwrap_err());
    same(inbox.delete_group("g").unwrap_err(), group.delete().unwrap_err());
    let beyond = inbox.commit_offsets("g", [("c", 0, 0), ("t", 0, 1)]).unwrap_err();
    same(beyond.clone(), group.commit_offsets([("t", 0, 1)]).unwrap_err());
    same(inbox.ask_again(&beyond).unwrap_err(), beyond);
    assert_eq!((values(&store).len(), group.committed().unwrap().len()), (0, 0));
}

#[test]
fn records_for_encrypted_topics_and_event_stores_never_reach_the_folder() {
    // Nobody serves this store, so a call that had written a request would wait.
    let (_dir, store, inbox) = start(manual(&ManualClock::new(1)).keyring(Key::from_bytes([7; 32])));
    store.create_topic("secret", TopicConfig::default().encrypted()).unwrap();
    drop(Events::open_with(&store, "bank", TopicConfig::default().plain()).unwrap());
    for (topic, why) in [("secret", "plain text"), ("bank", "event store")] {
        let error = inbox.send_all([Record::to(topic).key("k").value("v")]).unwrap_err();
        assert!(
            matches!(error.kind(), ErrorKind::InvalidTopic { .. }) && error.to_string().contains(why),
            "{error}"
        );
    }
}

#[test]
fn a_program_without_the_setting_has_no_folder_and_the_error_names_the_setting() {
    let (dir, store, inbox) = start(Store::options());
    let (killed, backup) = (tempfile::tempdir().unwrap(), tempfile::tempdir().unwrap());
    store.checkpoint(&backup).unwrap();
    assert!(!folder(&backup).exists() && Store::verify(&dir).unwrap().is_sound());
    store.close().unwrap();
    copy_dir(dir.path(), killed.path());
    std::fs::create_dir(folder(&killed)).unwrap();
    std::fs::write(folder(&killed).join("open"), "").unwrap();
    let _stores = [&dir, &killed].map(|dir| Store::open(dir).unwrap());
    assert!(!folder(&dir).exists() && !folder(&killed).exists());
    let error = send(&inbox, &["v"]).unwrap_err();
    assert!(
        matches!(error.kind(), ErrorKind::Locked { .. }) && error.to_string().contains("inbox(true)"),
        "{error}"
    );
}

#[test]
fn a_request_that_is_late_is_never_carried_out() {
    let (dir, store, inbox) = start(manual(&ManualClock::new(1)));
    let error = send(&inbox.clone().timeout(Duration::from_millis(30)), &["withdrawn"]).unwrap_err();
    assert!(matches!(error.kind(), ErrorKind::RequestTimedOut { .. }) && files(&dir, "request").is_empty());

    // The file of a caller that has died, which a second name keeps.
    let kept = dir.path().join(".kept");
    let inbox_for_a_moment = inbox.clone().timeout(Duration::from_millis(100));
    until(|| {
        std::thread::scope(|scope| {
            let caller = scope.spawn(|| send(&inbox_for_a_moment, &["expired"]).unwrap_err());
            until(|| {
                files(&dir, "request").iter().any(|file| std::fs::hard_link(file, &kept).is_ok())
                    || caller.is_finished()
            });
        });
        kept.exists()
    });
    std::fs::rename(&kept, folder(&dir).join(format!("{:032x}.request", 1))).unwrap();
    store.maintain().unwrap();
    assert_eq!((values(&store).len(), files(&dir, "answer").len()), (0, 1));

    let replace = |_: &Path| {
        store.delete_topic("t").unwrap();
        store.create_topic("t", TopicConfig::default()).unwrap();
    };
    for error in [
        delayed(&dir, &store, || inbox.delete_topic("t"), replace),
        delayed(&dir, &store, || send(&inbox, &["old"]), replace),
    ] {
        assert!(matches!(error.unwrap_err().kind(), ErrorKind::TopicDeleted { .. }));
    }
    assert_eq!(values(&store).len(), 0);
}

#[test]
fn damaged_and_foreign_files_block_nothing_and_those_of_dead_callers_are_removed() {
    let clock = ManualClock::new(1);
    let (dir, store, inbox) = start(manual(&clock));
    let damage = |file: &Path| {
        let mut bytes = std::fs::read(file).unwrap();
        bytes[40] ^= 1;
        std::fs::write(file, bytes).unwrap();
    };
    let error = delayed(&dir, &store, || send(&inbox, &["damaged"]), damage).unwrap_err();
    assert!(error.to_string().contains("checksum"), "{error}");
    delayed(&dir, &store, || send(&inbox, &["after"]), |_| std::fs::remove_dir_all(folder(&dir)).unwrap())
        .unwrap();

    let name = |id: u8, stage: &str| folder(&dir).join(format!("{id:032x}.{stage}"));
    let (notes, others) = (folder(&dir).join("notes.txt"), dir.path().join(".other"));
    for file in [&notes, &others, &name(1, "new"), &name(2, "request"), &name(3, "claimed")] {
        std::fs::write(file, "text").unwrap();
    }
    std::fs::create_dir(name(4, "request")).unwrap();
    std::fs::hard_link(&others, name(5, "request")).unwrap();
    #[cfg(unix)]
    {
        std::os::unix::fs::symlink(&others, name(6, "request")).unwrap();
        assert!(std::process::Command::new("mkfifo").arg(name(7, "request")).status().unwrap().success());
    }
    delayed(&dir, &store, || send(&inbox, &["beside"]), |_| ()).unwrap();
    for _ in 0..2 {
        clock.advance(Duration::from_secs(61));
        store.maintain().unwrap();
    }
    assert_eq!(["new", "claimed", "answer"].map(|stage| files(&dir, stage).len()), [0; 3]);
    assert_eq!(values(&store), ["after", "beside"]);
    store.close().unwrap();
    assert_eq!([notes, others].map(|file| std::fs::read_to_string(file).unwrap()), ["text"; 2]);
}

#[cfg(unix)]
#[test]
fn a_link_with_the_name_of_the_marker_is_not_followed() {
    let (dir, store, inbox) = start(Store::options());
    store.close().unwrap();
    let other = dir.path().join(".other");
    std::fs::write(&other, "text").unwrap();
    std::fs::create_dir(folder(&dir)).unwrap();
    std::os::unix::fs::symlink(&other, folder(&dir).join("open")).unwrap();
    let _store = Store::options().inbox(true).open(&dir).unwrap();
    send(&inbox, &["v"]).unwrap();
    assert_eq!(std::fs::read_to_string(other).unwrap(), "text");
}

#[test]
fn dropping_the_last_handle_closes_the_store_also_during_a_request() {
    /// Holds up the thread of the inbox while it appends, until the store is being closed.
    #[derive(Debug)]
    struct Slow(PathBuf, mpsc::Sender<()>);
    impl Clock for Slow {
        fn now_ms(&self) -> i64 {
            if std::thread::current().name() == Some("logstead-inbox") {
                let _ = self.1.send(());
                until(|| !self.0.exists());
            }
            1
        }
        fn monotonic(&self) -> Duration {
            Duration::ZERO
        }
    }
    let (dir, (enters, entered)) = (tempfile::tempdir().unwrap(), mpsc::channel());
    let store =
        Store::options().clock(Slow(folder(&dir).join("open"), enters)).inbox(true).open(&dir).unwrap();
    store.create_topic("t", TopicConfig::keep_all()).unwrap();
    let inbox = Inbox::open(&dir).unwrap();
    std::thread::scope(|scope| {
        scope.spawn(|| send(&inbox, &["v"]).unwrap());
        entered.recv().unwrap();
        drop(store);
        assert!(!folder(&dir).exists());
    });
    assert_eq!(values(&Store::open(&dir).unwrap()), ["v"]);
}

#[test]
fn a_consumer_in_another_process_has_a_lag_and_holds_records() {
    let (dir, store, inbox) = start(Store::options());
    let config = TopicConfig::default()
        .retention(Duration::from_millis(1))
        .hold_for(["export"])
        .hold_max_bytes(1 << 30)
        .segment_bytes(100);
    store.create_topic("held", config).unwrap();
    for _ in 0..4 {
        inbox.send_all([Record::to("held").value("v").timestamp_ms(1)]).unwrap();
    }
    for position in [0, 2] {
        let reader = Store::open_read_only(&dir).unwrap();
        let config = ConsumerConfig::default().max_poll_records(1);
        let mut consumer = reader.group("export").from_beginning().consumer_with(config).unwrap();
        consumer.assign_all(["held"]).unwrap();
        assert_eq!(consumer.poll(Duration::ZERO).unwrap().iter().next().unwrap().offset(), position);
        inbox.commit_offsets("export", [("held", 0, 2)]).unwrap();
    }
    inbox.run_retention_now().unwrap();
    let start = store.topic("held").unwrap().partition(0).unwrap().try_log_start_offset().unwrap();
    assert_eq!((store.group("export").lag().unwrap().total, start), (2, 2));
}

/// Returns a consumer of `t` in the group `g`, as another process has it.
fn outside(dir: &TempDir) -> Consumer {
    let mut consumer = Store::open_read_only(dir).unwrap().group("g").from_beginning().consumer().unwrap();
    consumer.assign_all(["t"]).unwrap();
    consumer
}

#[test]
fn the_commit_of_a_consumer_in_another_process_does_not_undo_a_reset() {
    let (dir, store, inbox) = start(Store::options());
    let committed = || store.group("g").committed().unwrap()[0].1.offset;
    let read_and_commit = |consumer: &mut Consumer| {
        let read = texts(&consumer.poll(Duration::ZERO).unwrap()).concat();
        inbox.commit(consumer).unwrap();
        (read, committed())
    };
    let mut consumer = outside(&dir);
    send(&inbox, &["a", "b"]).unwrap();
    assert_eq!(read_and_commit(&mut consumer), ("ab".to_owned(), 2));
    send(&inbox, &["c"]).unwrap();
    assert_eq!(read_and_commit(&mut consumer), ("c".to_owned(), 3));

    send(&inbox, &["d"]).unwrap();
    inbox.reset(&store.group("g").plan_reset("t", ResetTo::Offset(1)).unwrap()).unwrap();
    assert_eq!(read_and_commit(&mut consumer), ("d".to_owned(), 1));
    assert_eq!(read_and_commit(&mut consumer), ("bcd".to_owned(), 4));

    // A later run, which begins with a seek.
    let mut consumer = outside(&dir);
    consumer.seek("t", 0, 3).unwrap();
    send(&inbox, &["e"]).unwrap();
    assert_eq!(read_and_commit(&mut consumer), ("de".to_owned(), 5));
}

#[test]
fn the_position_of_a_consumer_in_another_process_is_not_committed_for_a_new_topic() {
    let (dir, store, inbox) = start(Store::options());
    send(&inbox, &["a"]).unwrap();
    let mut consumer = outside(&dir);
    assert_eq!(consumer.poll(Duration::ZERO).unwrap().len(), 1);
    store.delete_topic("t").unwrap();
    store.create_topic("t", TopicConfig::keep_all()).unwrap();
    send(&inbox, &["x", "y"]).unwrap();

    assert!(matches!(inbox.commit(&mut consumer).unwrap_err().kind(), ErrorKind::TopicDeleted { .. }));
    assert_eq!(texts(&outside(&dir).poll(Duration::ZERO).unwrap()), ["x", "y"]);
}

#[cfg(unix)]
#[test]
fn a_request_gets_the_mode_of_the_store() {
    use std::os::unix::fs::PermissionsExt;
    let (dir, store, inbox) = start(manual(&ManualClock::new(1)).file_mode(0o660));
    let mode = |path: &Path| path.metadata().unwrap().permissions().mode() & 0o777;
    let check = |file: &Path| assert_eq!((mode(file), mode(&folder(&dir))), (0o660, 0o770));
    delayed(&dir, &store, || send(&inbox, &["v"]), check).unwrap();
}

#[test]
fn programs_start_and_stop_while_callers_send() {
    let (dir, store, inbox) = start(Store::options());
    store.close().unwrap();
    let sent = std::thread::scope(|scope| {
        let callers = [(); 2].map(|()| scope.spawn(|| (0..8).for_each(|_| send(&inbox, &["v"]).unwrap())));
        while !callers.iter().all(|caller| caller.is_finished()) {
            Store::options().inbox(true).open(&dir).unwrap().close().unwrap();
            let before = values(&Store::open_read_only(&dir).unwrap()).len();
            until(|| {
                let is_over = callers.iter().all(|caller| caller.is_finished());
                is_over || values(&Store::open_read_only(&dir).unwrap()).len() > before
            });
        }
        callers.len() * 8
    });
    assert_eq!(values(&Store::open(&dir).unwrap()).len(), sent);
}

#[test]
fn members_continue_at_the_offsets_of_a_forced_reset_whatever_they_commit_before() {
    for (auto_commit, to, expected) in
        [(false, 1, &["b", "c"][..]), (true, 0, &["a", "b", "c"]), (true, 3, &[])]
    {
        let (_dir, store, inbox) = start(Store::options());
        send(&inbox, &["a", "b", "c"]).unwrap();
        let group = store.group("g").from_beginning();
        let config = ConsumerConfig::default().enable_auto_commit(auto_commit).max_poll_records(2);
        let mut consumer = group.consumer_with(config).unwrap();
        consumer.subscribe(["t"]).unwrap();
        assert_eq!(texts(&consumer.poll(Duration::ZERO).unwrap()), ["a", "b"]);

        let plan = group.plan_reset("t", ResetTo::Offset(to)).unwrap();
        assert!(matches!(inbox.reset(&plan).unwrap_err().kind(), ErrorKind::GroupNotEmpty { .. }));
        inbox.force_reset(&plan).unwrap();
        consumer.commit().unwrap();
        assert_eq!(group.committed().unwrap()[0].1.offset, to);
        assert_eq!([(); 2].map(|()| texts(&consumer.poll(Duration::ZERO).unwrap())).concat(), expected);
        consumer.commit().unwrap();
        assert_eq!(group.committed().unwrap()[0].1.offset, 3);

        let of_application = TopicConfig::from_properties([("logstead.role", "progress")]).unwrap();
        store.create_topic("g-stream-progress", of_application).unwrap();
        assert!(inbox.force_reset(&plan).unwrap_err().to_string().contains("stream application"));
    }
}

#[test]
fn a_running_pool_is_moved_past_a_bad_record_and_gets_its_dead_letters_back() {
    let (_dir, store, inbox) = start(Store::options());
    store.create_topic("dead", TopicConfig::keep_all()).unwrap();
    send(&inbox, &["stuck", "bad", "worse", "good"]).unwrap();
    let (group, seen) = (store.group("g").from_beginning(), Arc::new(Mutex::new(Vec::new())));
    let mut consumer = group.consumer().unwrap();
    consumer.subscribe(["t"]).unwrap();
    let config = PoolConfig::default().retries(u32::MAX).on_error(OnError::dead_letter("dead"));
    let handled = Arc::clone(&seen);
    let pool = group.run_with(consumer, config, move |record| {
        handled.lock().unwrap().push(record.offset());
        match record.offset() {
            0 => Err(HandlerError::from("try again")),
            // If a returned record failed again, the second call could find its new letter.
            1 | 2 if record.headers().get("logstead-sent-back").is_none() => {
                Err(HandlerError::permanent("bad"))
            }
            _ => Ok(()),
        }
    });
    let pool = pool.unwrap();
    until(|| !seen.lock().unwrap().is_empty());
    inbox.force_reset(&group.plan_reset("t", ResetTo::Offset(1)).unwrap()).unwrap();
    until(|| group.lag().unwrap().total == 0);

    assert_eq!(inbox.send_back_if("dead", |letter| letter.origin().unwrap().offset == 2).unwrap().sent, 1);
    let report = inbox.send_back("dead").unwrap();
    assert_eq!((report.sent, report.sent_before), (1, 1));
    until(|| seen.lock().unwrap().ends_with(&[1, 2, 3, 2, 1]));
    assert_eq!(values(&store).len(), 4);
    drop(pool);
}

#[test]
fn a_transaction_of_the_program_is_aborted() {
    let (_dir, store, inbox) = start(Store::options());
    let producer = store.producer().unwrap();
    let transaction = producer.begin().unwrap();
    transaction.send(Record::to("t").value("v")).unwrap().wait().unwrap();
    assert!(inbox.abort_transaction(&store.transactions().unwrap()[0].transactional_id).unwrap());
    assert!(transaction.commit().is_err());
}

#[cfg(unix)]
#[test]
fn a_call_neither_creates_a_store_nor_opens_a_copy_that_takes_its_place() {
    let ((dir, store, inbox), away) = (start(Store::options()), tempfile::tempdir().unwrap());
    let is_refused =
        |inbox: &Inbox| matches!(inbox.run_retention_now().unwrap_err().kind(), ErrorKind::NotAStore { .. });
    store.close().unwrap();
    std::fs::rename(&dir, &away).unwrap();
    assert!(is_refused(&inbox) && !dir.path().exists());
    std::fs::create_dir(&dir).unwrap();
    assert!(is_refused(&inbox) && is_refused(&Inbox::open(&dir).unwrap()));
    assert_eq!(dir.path().read_dir().unwrap().count(), 0);
    copy_dir(away.path(), dir.path());
    assert!(is_refused(&inbox));

    let store = Store::options().inbox(true).open(&dir).unwrap();
    send(&inbox, &["beside"]).unwrap();
    store.close().unwrap();
    send(&inbox, &["alone"]).unwrap();
}

#[test]
fn what_the_recovery_of_a_call_finds_is_reported_to_the_program_once() {
    let (dir, store, inbox) = start(Store::options());
    send(&inbox, &["v"]).unwrap();
    store.close().unwrap();
    let crash = || {
        let log = dir.path().join("t-0/00000000000000000000.log");
        std::fs::write(&log, [std::fs::read(&log).unwrap(), vec![7; 30]].concat()).unwrap();
        std::fs::remove_file(dir.path().join(".kafka_cleanshutdown")).unwrap();
    };
    let report = || Store::open(&dir).unwrap().recovery_report().clone();
    crash();
    let alone = report();
    assert_eq!((alone.clean, alone.partitions.len()), (false, 1));
    crash();
    (0..2).for_each(|_| send(&inbox, &["v"]).unwrap());
    assert_eq!(report(), alone);
    assert!(report().clean);

    for _ in 0..2 {
        crash();
        send(&inbox, &["v"]).unwrap();
    }
    assert_eq!(report().partitions[0].events.len(), 2);

    let file = dir.path().join("logstead-recovery");
    std::fs::write(&file, "damaged").unwrap();
    let damaged = report();
    assert_eq!((damaged.clean, damaged.unreadable_files), (false, vec![file]));
}

#[test]
fn keys_are_placed_again_if_the_topic_grows_while_their_request_waits() {
    for is_repeated in [false, true] {
        let (dir, store, inbox) = start(manual(&ManualClock::new(1)));
        let keys = ["a", "b", "c", "d", "e"];
        let send = || inbox.send_all(keys.map(|key| Record::to("t").key(key).timestamp_ms(1))).unwrap();
        let receipts = delayed(&dir, &store, send, |request| {
            if is_repeated {
                std::fs::remove_file(request).unwrap();
            }
            store.update_topic("t", TopicConfig::default().partitions(7)).unwrap()
        });
        let expected = keys.map(|key| store.topic("t").unwrap().partition_for_key(key));
        assert_eq!(Vec::from_iter(receipts.iter().map(|receipt| receipt.partition)), expected);
    }
}

#[test]
fn a_forced_reset_wakes_the_member_that_waits_at_the_end() {
    let (_dir, store, inbox) = start(Store::options());
    send(&inbox, &["again"]).unwrap();
    let group = store.group("g");
    let mut member = group.consumer_with(latest()).unwrap();
    member.subscribe(["t"]).unwrap();
    let mut task = Task::pending(member.recv_async());
    assert!(task.run().is_none());
    inbox.force_reset(&group.plan_reset("t", ResetTo::Offset(0)).unwrap()).unwrap();
    assert_eq!(texts(&task.finish().unwrap()), ["again"]);
}

#[test]
fn an_answer_of_another_kind_leaves_the_request_in_doubt() {
    let (dir, store, inbox) = start(manual(&ManualClock::new(1)));
    let mut other = Vec::new();
    let keep = |file: &Path| other = std::fs::read(file).unwrap();
    delayed(&dir, &store, || inbox.abort_transaction("none"), keep).unwrap();
    let replace = |file: &Path| std::fs::write(file, other).unwrap();
    let error = delayed(&dir, &store, || send(&inbox, &["v"]), replace).unwrap_err();
    assert!(matches!(error.kind(), ErrorKind::RequestInDoubt { is_running: false, .. }), "{error}");
    assert!(error.to_string().contains("that of another request"), "{error}");
}
