//! Each command that changes a store, and each call of `Inbox`, has the same result on a closed store, beside the
//! program, and when its requests are repeated after a later change by the program.

use std::fmt::Debug;
use std::fs;
use std::path::PathBuf;
use std::time::Duration;

use logstead::admin::Maintenance;
use logstead::groups::ResetTo;
use logstead::inbox::Inbox;
use logstead::pool::{HandlerError, OnError, PoolConfig};
use logstead::{CleanupPolicy, Record, Store, TopicConfig};

use crate::common::copy_dir;
use crate::shell::{Shell, flip_last_byte, words};

const HOUR: Duration = Duration::from_secs(3_600);

#[derive(Clone, Copy, Debug, PartialEq)]
enum Way {
    Closed,
    Beside,
    Repeated,
}

/// Describes the change that the program makes after the first request.
#[derive(Clone, Copy)]
struct Later {
    change: fn(&Store),
    leaves_doubt: bool,
}

const fn harmless(change: fn(&Store)) -> Later {
    Later { change, leaves_doubt: false }
}

const fn conflicting(change: fn(&Store)) -> Later {
    Later { change, leaves_doubt: true }
}

const OTHER_SETTING: Later = harmless(|store| {
    store.update_topic("t", TopicConfig::default().flush_interval(Duration::from_millis(7))).unwrap()
});
const GROWTH: Later =
    harmless(|store| store.update_topic("t", TopicConfig::default().partitions(5)).unwrap());
const SAME_NAME: Later = harmless(|store| drop(store.create_topic("c", TopicConfig::keep_all()).unwrap()));
const NEXT_COMMIT: Later = harmless(|store| store.group("g").commit_offsets([("t", 0, 0)]).unwrap());
const COMMIT: Later = conflicting(NEXT_COMMIT.change);
const KEEP_ALL: Later = conflicting(|store| store.update_topic("t", TopicConfig::keep_all()).unwrap());
const DELETION: Later = conflicting(|store| store.delete_topic("new").unwrap());
const SAME_TIMER: Later = conflicting(set_timer);
const ANY: Later = conflicting(OTHER_SETTING.change);

fn set_timer(store: &Store) {
    store.timers("later").unwrap().send_after("7", HOUR, Record::to("t")).unwrap();
}

fn template() -> Shell {
    let shell = Shell::new();
    let store = Store::options().maintenance(Maintenance::Manual).open(shell.store()).unwrap();
    store.create_topic("t", TopicConfig::keep_all().partitions(2)).unwrap();
    store.create_topic("dead", TopicConfig::keep_all()).unwrap();
    store.create_topic("c", TopicConfig::default().cleanup_policy(CleanupPolicy::COMPACT)).unwrap();
    store
        .producer()
        .unwrap()
        .send_all(["a", "b", "c"].map(|v| Record::to("t").partition(0).value(v)))
        .unwrap();
    let group = store.group("g").from_beginning();
    let mut consumer = group.consumer().unwrap();
    consumer.subscribe(["t"]).unwrap();
    let config = PoolConfig::default().on_error(OnError::dead_letter("dead"));
    let pool = group.run_with(consumer, config, |_| Err(HandlerError::permanent("bad"))).unwrap();
    assert!(pool.wait_caught_up(HOUR).unwrap());
    drop(pool);
    group.commit_offsets([("t", 0, 2)]).unwrap();
    set_timer(&store);
    store.close().unwrap();
    shell.file("rows.csv", "k,v\na,1\nb,2\nc,3\nd,4\n");
    shell
}

fn reader(shell: &Shell) -> Store {
    Store::open_read_only(shell.store()).unwrap()
}

/// Returns the settings, the records and the committed offsets.
fn content(shell: &Shell) -> Vec<String> {
    let store = reader(shell);
    let topics =
        store.topics().into_iter().map(|topic| format!("{} {:?}", topic.name(), topic.config().properties()));
    let records = shell.stored("t").into_iter().map(|it| format!("{:?}", (it.partition, it.key, it.value)));
    let timer = shell.stored("later.timers").pop().is_some_and(|last| last.value.is_some());
    topics.chain(records).chain([format!("{timer} {:?}", store.group("g").committed().unwrap())]).collect()
}

fn waiting_request(shell: &Shell) -> Option<PathBuf> {
    let mut files =
        fs::read_dir(shell.path("data/logstead-inbox")).unwrap().map(|entry| entry.unwrap().path());
    files.find(|file| file.extension().is_some_and(|stage| stage == "request"))
}

/// Returns the result of `act`, and the content of the store after the later change.
fn run(
    template: &Shell,
    way: Way,
    later: Later,
    act: &(dyn Fn(&Shell) -> String + Sync),
) -> (String, Vec<String>) {
    let (shell, mut change) = (Shell::new(), Some(later.change));
    copy_dir(template.dir.path(), shell.dir.path());
    let alone = (way == Way::Closed).then(|| act(&shell));
    let store = Store::options().maintenance(Maintenance::Manual).inbox(true).open(shell.store()).unwrap();
    let result = alone.unwrap_or_else(|| {
        std::thread::scope(|scope| {
            let (caller, mut count) = (scope.spawn(|| act(&shell)), 0);
            while !caller.is_finished() {
                let Some(request) = waiting_request(&shell) else {
                    std::thread::park_timeout(Duration::from_micros(200));
                    continue;
                };
                count += 1;
                let loses_answer = way == Way::Repeated && count % 2 == 1;
                if loses_answer {
                    // The program carries out the copy, and removes the file that the caller waits for.
                    fs::copy(&request, request.with_file_name(format!("{count:032x}.request"))).unwrap();
                    fs::rename(&request, request.with_extension("claimed")).unwrap();
                }
                // The damaged topic is an error of the maintenance too.
                let _ = store.maintain();
                change.take_if(|_| loses_answer).into_iter().for_each(|change| change(&store));
            }
            caller.join().unwrap()
        })
    });
    change.into_iter().for_each(|change| change(&store));
    store.close().unwrap();
    let name = shell.dir.path().file_name().unwrap().to_str().unwrap();
    (result.replace(name, ""), content(&shell))
}

#[track_caller]
fn compare(template: &Shell, expected: &str, later: Later, act: &(dyn Fn(&Shell) -> String + Sync)) {
    let [closed, beside, repeated] =
        [Way::Closed, Way::Beside, Way::Repeated].map(|way| run(template, way, later, act));
    assert!(closed.0.contains(expected), "{}", closed.0);
    assert_eq!(closed, beside);
    assert_eq!(closed.1, repeated.1);
    match later.leaves_doubt {
        true => assert!(repeated.0.contains("it is not known whether"), "{}", repeated.0),
        false => assert_eq!(closed.0, repeated.0),
    }
}

#[track_caller]
fn call<T: Debug>(
    template: &Shell,
    expected: &str,
    later: Later,
    call: impl Fn(&Inbox, &Store) -> logstead::Result<T> + Sync,
) {
    compare(template, expected, later, &|shell| match call(
        &Inbox::open(shell.store()).unwrap().timeout(HOUR),
        &reader(shell),
    ) {
        Ok(value) => format!("Ok({value:?})"),
        Err(error) => format!("{:?} {error} {:?}", error.kind(), error.resume_at()),
    });
}

#[test]
fn calls_for_records_and_topics_agree() {
    let (at, config) = (&template(), TopicConfig::default);
    call(at, "Ok", GROWTH, |inbox, _| {
        inbox.send_all(["a", "b", "c", "d"].map(|key| Record::to("t").key(key).timestamp_ms(1)))
    });
    call(at, "InvalidRecord", GROWTH, |inbox, _| inbox.send_all([Record::to("c")]));
    for later in [GROWTH, DELETION] {
        call(at, "Ok", later, |inbox, _| inbox.create_topic("new", config()));
    }
    call(at, "TopicExists", GROWTH, |inbox, _| inbox.create_topic("t", config()));
    call(at, "InvalidTopic", GROWTH, |inbox, _| inbox.create_topic("a/b", config()));
    for later in [GROWTH, KEEP_ALL] {
        call(at, "Ok", later, |inbox, _| inbox.update_topic("t", config().retention(HOUR)));
    }
    call(at, "InvalidConfig", ANY, |inbox, _| inbox.update_topic("t", config().partitions(1)));
    call(at, "Ok", SAME_NAME, |inbox, _| inbox.delete_topic("c"));
    call(at, "Ok(2)", GROWTH, |inbox, _| inbox.delete_records("t", 0, 2));
    call(at, "OffsetOutOfRange", GROWTH, |inbox, _| inbox.delete_records("t", 0, 9));
    call(at, "Ok", GROWTH, |inbox, _| inbox.compact_now("c"));
    call(at, "Ok", GROWTH, |inbox, _| inbox.run_retention_now().map(|run| run.segments));
}

#[test]
fn calls_for_groups_letters_timers_and_transactions_agree() {
    let at = &template();
    let plan = |store: &Store| store.group("g").plan_reset("t", ResetTo::Offset(1)).unwrap();
    for later in [GROWTH, COMMIT] {
        call(at, "Ok", later, |inbox, _| inbox.commit_offsets("g", [("t", 0, 3)]));
        call(at, "Ok", later, |inbox, _| inbox.delete_group("g"));
    }
    call(at, "Ok", GROWTH, |inbox, store| inbox.reset(&plan(store)));
    call(at, "Ok", COMMIT, |inbox, store| inbox.force_reset(&plan(store)));
    call(at, "Ok", NEXT_COMMIT, |inbox, store| {
        let mut consumer = store.group("g").consumer()?;
        consumer.assign_all(["t"])?;
        assert_eq!(consumer.poll(HOUR)?.len(), 1);
        inbox.commit(&mut consumer)
    });
    call(at, "Ok(3)", GROWTH, |inbox, _| inbox.send_back("dead").map(|it| it.sent + it.sent_before));
    call(at, "Ok(1)", GROWTH, |inbox, _| {
        inbox.send_back_if("dead", |letter| letter.record().offset() == 1).map(|it| it.sent + it.sent_before)
    });
    call(at, "Ok(true)", SAME_TIMER, |inbox, _| inbox.cancel_timer("later", "7"));
    call(at, "Ok(false)", ANY, |inbox, _| inbox.abort_transaction("none"));
}

#[test]
fn damage_arrives_as_damage() {
    let at = &template();
    let store = Store::options().maintenance(Maintenance::Manual).open(at.store()).unwrap();
    store.update_topic("c", TopicConfig::default().segment_bytes(100)).unwrap();
    for _ in 0..3 {
        store.producer().unwrap().send_all([Record::to("c").key("k").value("v")]).unwrap();
    }
    store.close().unwrap();
    flip_last_byte(&at.path("data/c-0/00000000000000000000.log"));
    call(at, "Corrupt", GROWTH, |inbox, _| inbox.compact_now("c"));
}

#[test]
fn commands_agree() {
    let at = &template();
    for (line, code, later) in [
        ("write t rows.csv --key k --header", 0, OTHER_SETTING),
        ("write t --key k --header", 0, OTHER_SETTING),
        ("create new", 0, DELETION),
        ("create t", 2, GROWTH),
        ("alter t retention.ms=3600000", 0, KEEP_ALL),
        ("delete c", 0, SAME_NAME),
        ("delete t --before 2", 0, OTHER_SETTING),
        ("compact t", 2, GROWTH),
        ("retention", 0, GROWTH),
        ("reset g --topic t --to 1 --execute", 0, COMMIT),
        ("groups --delete g", 0, GROWTH),
        ("dead-letters dead --send-back", 0, GROWTH),
        ("timers later --cancel 7", 0, SAME_TIMER),
        ("transactions --abort none", 2, GROWTH),
    ] {
        println!("{line}");
        compare(at, &format!("exit {code}"), later, &|shell| {
            let ran = shell.fed(&words(line), &fs::read(shell.path("rows.csv")).unwrap());
            format!("exit {} {}", ran.code, ran.err)
        });
    }
}
