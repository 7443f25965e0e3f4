//! The process belongs to the program. Under its limits and filters a store works in a smaller way, or returns an error
//! that names the limit. Only child processes get them.
#![cfg(target_os = "linux")]

mod conditions;
mod pools;
mod small;
mod workload;

use std::fs::{read_dir, read_link, read_to_string};
use std::time::{Duration, Instant};

use logstead::admin::Maintenance;
use logstead::inbox::Inbox;
use logstead::{CleanupPolicy, ConsumerConfig, Durability, Record, Store, TopicConfig};

use crate::common::{only, ran_alone};
use conditions::{CALL_FILTER, Condition, LITTLE_MEMORY, LOCKED_MEMORY};
use workload::{Backlog, count};

const TASK: &str = "LOGSTEAD_HOST_TASK";
const SMALL: Backlog = Backlog { records: 2_000, keys: 500 };

#[test]
#[ignore = "the child process of the tests below"]
fn service() {
    let Ok(task) = std::env::var(TASK) else { return };
    let [name, records, keys] = Vec::from_iter(task.split('/'))[..] else { panic!("{task}") };
    let condition =
        conditions::ALL.iter().chain([&LOCKED_MEMORY]).find(|condition| condition.name == name).unwrap();
    let backlog = Backlog { records: records.parse().unwrap(), keys: keys.parse().unwrap() };
    (condition.before)();
    let result = workload::run(backlog, condition.started, condition.done);
    match condition.error {
        None => result.unwrap(),
        Some(words) => {
            let error = result.unwrap_err().to_string();
            assert!(error.contains(words), "{error}");
        }
    }
}

/// Returns what went wrong.
fn run_under(condition: &Condition, backlog: Backlog) -> Option<String> {
    let (home, name) = (tempfile::tempdir().unwrap(), condition.name);
    workload::prepare(home.path(), backlog).unwrap();
    let task = format!("{name}/{}/{}", backlog.records, backlog.keys);
    // A backtrace needs more memory than some conditions allow.
    let ended = only(service).env(TASK, task).env("RUST_BACKTRACE", "0").current_dir(&home).output().unwrap();
    if !ended.status.success() {
        return Some(format!("{name}: {}\n{}", ended.status, String::from_utf8_lossy(&ended.stderr)));
    }
    assert_eq!(home.path().join("restored").exists(), condition.error.is_none(), "{name}");
    if condition.error.is_some() {
        let store = Store::open(home.path().join("data")).unwrap();
        store.compact_now("sensors").unwrap();
        assert_eq!(count(&store, "sensors").unwrap(), backlog.keys as usize, "{name}");
        store.close().unwrap();
        assert!(Store::verify(home.path().join("data")).unwrap().is_sound(), "{name}");
    }
    None
}

#[test]
fn under_each_condition_a_service_works_or_gets_an_error_that_names_the_limit() {
    // They mostly wait for syncs.
    let start = |condition| std::thread::spawn(move || run_under(condition, SMALL));
    let runs = Vec::from_iter(crate::common::every_nth(conditions::ALL.iter(), 3, 0).into_iter().map(start));
    let failures = Vec::from_iter(runs.into_iter().filter_map(|run| run.join().unwrap()));
    assert!(failures.is_empty(), "{}", failures.join("\n"));
}

#[test]
#[ignore = "one row of the test above; .ci/run traces its system calls"]
fn a_service_works_with_a_filter_of_system_calls() {
    assert_eq!(run_under(&CALL_FILTER, SMALL), None);
}

#[test]
#[ignore = "it needs the right to lock any amount of memory; .ci/run runs it"]
fn a_service_that_locks_its_memory_locks_no_segment() {
    assert_eq!(run_under(&LOCKED_MEMORY, SMALL), None);
}

#[test]
#[ignore = "it needs an optimized library; .ci/run runs it"]
fn four_million_records_are_compacted_within_64_mib() {
    // The second number of keys needs several passes.
    for keys in [50_000, 1_000_000] {
        assert_eq!(run_under(&LITTLE_MEMORY, Backlog { records: 4_000_000, keys }), None);
    }
}

#[test]
#[ignore = "it needs root; .ci/run runs it"]
fn the_store_of_another_user_is_written_where_chown_is_denied() {
    const USER: u32 = 65_534;
    if ran_alone(the_store_of_another_user_is_written_where_chown_is_denied) {
        return;
    }
    let dir = tempfile::tempdir().unwrap();
    std::os::unix::fs::chown(dir.path(), Some(USER), None).unwrap();
    Store::options().file_mode(0o660).open(dir.path()).unwrap().close().unwrap();
    conditions::deny_chown();
    write_and_read(dir.path());
}

#[test]
#[ignore = "the child process of the test below"]
fn small_program() {
    write_and_read(tempfile::tempdir().unwrap().path());
}

#[test]
#[ignore = "it needs valgrind; .ci/run runs it"]
fn a_store_works_under_valgrind() {
    let program = only(small_program);
    let mut valgrind = std::process::Command::new("valgrind");
    valgrind.args(["--quiet", "--tool=none"]).arg(program.get_program()).args(program.get_args());
    let ended = valgrind.output().unwrap();
    assert!(ended.status.success(), "{ended:?}");
}

fn write_and_read(dir: &std::path::Path) {
    let store = Store::open(dir).unwrap();
    store.create_topic("t", TopicConfig::default()).unwrap();
    store.producer().unwrap().send_all([Record::to("t").value("v")]).unwrap();
    assert_eq!(count(&store, "t").unwrap(), 1);
    store.close().unwrap();
}

#[test]
fn an_open_store_works_when_it_gets_no_further_thread() {
    if ran_alone(an_open_store_works_when_it_gets_no_further_thread) {
        return;
    }
    let dir = tempfile::tempdir().unwrap();
    let store = Store::options().inbox(true).open(dir.path()).unwrap();
    conditions::refuse_threads();
    store
        .create_topic("t", TopicConfig::default().partitions(8).cleanup_policy(CleanupPolicy::COMPACT))
        .unwrap();
    let records = (0..80).map(|n| Record::to("t").partition(n % 8).key("k").value(&[7; 50_000][..]));
    store.producer().unwrap().send_all(records).unwrap();
    Inbox::open(dir.path()).unwrap().compact_now("t").unwrap();
    assert_eq!(count(&store, "t").unwrap(), 8);
    store.close().unwrap();
}

#[test]
fn maps_take_at_most_an_eighth_of_the_address_limit() {
    const LIMIT: u64 = 512 << 20;
    if ran_alone(maps_take_at_most_an_eighth_of_the_address_limit) {
        return;
    }
    conditions::limit_addresses(LIMIT);
    let dir = tempfile::tempdir().unwrap();
    let store = Store::options().maintenance(Maintenance::Manual).open(dir.path()).unwrap();
    store
        .create_topic("t", TopicConfig::default().durability(Durability::PageCache).segment_bytes(8 << 20))
        .unwrap();
    store.producer().unwrap().send_all((0..800).map(|_| Record::to("t").value(&[7; 100_000][..]))).unwrap();
    assert_eq!(count(&store, "t").unwrap(), 800);
    let size = |map| conditions::field(map, "Size:").trim_end_matches(" kB").parse::<u64>().unwrap() << 10;
    let maps = read_to_string("/proc/self/smaps").unwrap();
    let mapped: u64 = maps.split(".log\n").skip(1).map(size).sum();
    assert!((1..=LIMIT / 8).contains(&mapped), "{mapped}");
}

#[test]
fn waiting_calls_leave_inotify_instances_for_other_programs() {
    const CALLS: usize = 20;
    if ran_alone(waiting_calls_leave_inotify_instances_for_other_programs) {
        return;
    }
    let dir = tempfile::tempdir().unwrap();
    let store = Store::options().inbox(true).maintenance(Maintenance::Manual).open(dir.path()).unwrap();
    let (inbox, began) = (Inbox::open(dir.path()).unwrap(), Instant::now());
    let files = || read_dir(dir.path().join("logstead-inbox")).unwrap().count();
    let before = files();
    std::thread::scope(|scope| {
        let calls = [(); CALLS].map(|()| scope.spawn(|| inbox.run_retention_now().unwrap()));
        while files() < before + CALLS {
            assert!(began.elapsed() < Duration::from_secs(60));
            std::thread::yield_now();
        }
        while !calls.iter().all(|call| call.is_finished()) {
            store.maintain().unwrap();
        }
    });
    let open = read_dir("/proc/self/fd").unwrap().filter_map(|entry| read_link(entry.ok()?.path()).ok());
    assert!(open.filter(|target| target.as_os_str() == "anon_inode:inotify").count() <= 8);
}

#[test]
fn a_paused_partition_keeps_no_deleted_segment_in_use() {
    for policy in [CleanupPolicy::DELETE, CleanupPolicy::COMPACT] {
        let dir = tempfile::tempdir().unwrap();
        let store = Store::options().maintenance(Maintenance::Manual).open(dir.path()).unwrap();
        store.create_topic("t", TopicConfig::default().cleanup_policy(policy)).unwrap();
        let records = (0..2_000).map(|_| Record::to("t").key("k").value(&[7; 1_000][..]));
        store.producer().unwrap().send_all(records).unwrap();
        let mut consumer = store.consumer_with(ConsumerConfig::default().max_poll_records(1)).unwrap();
        consumer.assign_all(["t"]).and_then(|()| consumer.seek_to_beginning()).unwrap();
        assert_eq!(consumer.poll(Duration::ZERO).unwrap().len(), 1);
        consumer.pause("t", 0).unwrap();
        match policy == CleanupPolicy::DELETE {
            true => _ = store.delete_records("t", 0, 2_000).unwrap(),
            false => _ = store.compact_now("t").unwrap(),
        }
        store.run_retention_now().unwrap();
        let is_deleted = |map: &str| map.contains(dir.path().to_str().unwrap()) && map.ends_with("(deleted)");
        let is_in_use = || read_to_string("/proc/self/maps").unwrap().lines().any(is_deleted);
        assert!(is_in_use(), "{policy}");
        assert!(consumer.poll(Duration::ZERO).unwrap().is_empty());
        assert!(!is_in_use(), "{policy}");
    }
}

#[test]
fn a_hook_that_owns_another_producer_does_not_keep_the_store_open() {
    let dir = tempfile::tempdir().unwrap();
    let store = Store::options().maintenance(Maintenance::Manual).open(dir.path()).unwrap();
    store.create_topic("t", TopicConfig::keep_all()).unwrap();
    let (producer, audit) = (store.producer().unwrap(), store.producer().unwrap());
    producer.on_delivery(move |_| drop(audit.send(Record::to("t").value("stored")))).unwrap();
    producer.send(Record::to("t").value("2 apples")).unwrap();
    drop((producer, store));
    assert_eq!(count(&Store::open(dir.path()).unwrap(), "t").unwrap(), 2);
}
