//! Real files are deleted, replaced and cut while readers use them, which Windows makes hard.
//!
//! `.ci/platforms short` builds this file alone for Windows. So it uses nothing but `std` and the crate without features.

use std::io::{BufRead, BufReader};
use std::path::PathBuf;
use std::process::{Command, Stdio};
use std::time::Duration;

use logstead::admin::Maintenance;
use logstead::{Acks, CleanupPolicy, ErrorKind, Record, Records, Store, TopicConfig};

/// A directory that is removed after the test.
struct Home(PathBuf);

impl Home {
    fn new(test: &str) -> Home {
        let dir = std::env::temp_dir().join(format!("logstead-{test}-{}", std::process::id()));
        let _ = std::fs::remove_dir_all(&dir);
        Home(dir)
    }

    /// Returns the names in a directory that are there only because files were in use.
    fn leftovers(&self, dir: &str) -> Vec<String> {
        let names = std::fs::read_dir(self.0.join(dir)).unwrap().map(|entry| entry.unwrap().file_name());
        let names = names.map(|name| name.into_string().unwrap());
        names.filter(|name| name.contains(".logstead-") || name.ends_with("-delete")).collect()
    }
}

impl Drop for Home {
    fn drop(&mut self) {
        let _ = std::fs::remove_dir_all(&self.0);
    }
}

fn small() -> TopicConfig {
    TopicConfig::keep_all().segment_bytes(2_000).file_delete_delay(Duration::ZERO)
}

fn value_at(offset: i64) -> String {
    format!("{offset:300}")
}

fn append(store: &Store, topic: &str, records: usize) {
    let partition = store.topic(topic).unwrap().partition(0).unwrap();
    for offset in (partition.try_log_end_offset().unwrap()..).take(records) {
        partition.append([Record::to(topic).key("k").value(&value_at(offset))], None, Acks::All).unwrap();
    }
}

fn read(store: &Store, topic: &str) -> Vec<Records> {
    let partition = store.topic(topic).unwrap().partition(0).unwrap();
    partition.scan(partition.try_log_start_offset().unwrap()).map(Result::unwrap).collect()
}

/// Checks the values of records, and returns their offsets.
fn offsets(all: &[Records]) -> Vec<i64> {
    let records = all.iter().flatten();
    let checked =
        records.inspect(|record| assert_eq!(record.value().unwrap(), value_at(record.offset()).as_bytes()));
    checked.map(|record| record.offset()).collect()
}

#[test]
fn segments_topics_and_copies_are_changed_while_readers_keep_their_records() {
    let home = Home::new("changes");
    let (dir, copy) = (home.0.join("data"), home.0.join("copy"));
    // Nothing may be compacted before the readers have their records.
    let store = Store::options().maintenance(Maintenance::Manual).open(&dir).unwrap();
    let topics = [
        ("compacted", CleanupPolicy::COMPACT),
        ("deleted", CleanupPolicy::DELETE),
        ("shortened", CleanupPolicy::DELETE),
    ];
    for (topic, cleanup) in topics {
        store.create_topic(topic, small().cleanup_policy(cleanup)).unwrap();
        append(&store, topic, 12);
    }
    store.checkpoint(&copy).unwrap();
    let readers = [&dir, &copy].map(|dir| Store::open_read_only(dir).unwrap());
    let held: Vec<_> =
        readers.iter().chain([&store]).flat_map(|of| topics.map(|(topic, _)| read(of, topic))).collect();

    store.compact_now("compacted").unwrap();
    store.delete_records("shortened", 0, 10).unwrap();
    store.delete_topic("deleted").unwrap();
    store.create_topic("deleted", small()).unwrap();
    append(&store, "deleted", 1);
    append(&store, "shortened", 4);
    store.checkpoint(&copy).unwrap();
    store.close().unwrap();

    for dir in [&dir, &copy] {
        let store = Store::open(dir).unwrap();
        append(&store, "deleted", 1);
        let [compacted, deleted, shortened] = topics.map(|(topic, _)| offsets(&read(&store, topic)));
        assert!(compacted.len() < 12 && compacted.ends_with(&[11]), "{compacted:?}");
        assert_eq!((deleted, shortened), (vec![0, 1], Vec::from_iter(10..16)));
        store.close().unwrap();
    }
    assert!(held.iter().all(|all| offsets(all) == Vec::from_iter(0..12)));
    drop((held, readers));
    for name in ["data", "copy"] {
        Store::open(home.0.join(name)).unwrap().close().unwrap();
        assert_eq!(home.leftovers(name), [""; 0]);
        assert!(Store::verify(home.0.join(name)).unwrap().is_sound());
    }
}

#[test]
fn a_topic_with_an_unusual_name_works_or_is_refused_with_the_cause() {
    let home = Home::new("names");
    let store = Store::open(&home.0).unwrap();
    for name in ["con", "NUL", "dot.", &"x".repeat(249), "Orders", "orders", "aux.events"] {
        match store.create_topic(name, small()) {
            Ok(_) => append(&store, name, 1),
            Err(error) if name == "orders" => assert!(error.to_string().contains("lower case"), "{error}"),
            Err(error) => assert!(name == "aux.events" && error.to_string().contains("device"), "{error}"),
        }
    }
    store.close().unwrap();
    let store = Store::open(&home.0).unwrap();
    for name in store.topic_names() {
        assert_eq!(offsets(&read(&store, &name)), [0], "{name}");
        store.delete_topic(&name).unwrap();
    }
}

const WRITER_DIR: &str = "LOGSTEAD_TEST_IN_USE";

/// The program of the child process. It appends records, and waits to be killed.
#[test]
#[ignore = "started by another test"]
fn writer() {
    let Some(dir) = std::env::var_os(WRITER_DIR) else { return };
    let store = Store::open(dir).unwrap();
    append(&store, "t", 7);
    println!("\nwritten");
    std::io::stdin().read_line(&mut String::new()).unwrap();
}

#[test]
fn a_reader_follows_writers_that_have_the_store_one_at_a_time_and_are_killed() {
    let home = Home::new("kills");
    Store::open(&home.0).unwrap().create_topic("t", small()).unwrap();
    let reader = Store::open_read_only(&home.0).unwrap();
    let mut consumer = reader.consumer().unwrap();
    consumer.assign([("t", 0)]).unwrap();
    consumer.seek_to_beginning().unwrap();
    let name = std::any::type_name_of_val(&writer).split_once("::").unwrap().1;
    let (mut held, mut seen) = (Vec::new(), Vec::new());
    for round in 1..=3 {
        let mut command = Command::new(std::env::current_exe().unwrap());
        command.args([name, "--exact", "--ignored", "--nocapture"]).env(WRITER_DIR, &home.0);
        let mut child = command.stdin(Stdio::piped()).stdout(Stdio::piped()).spawn().unwrap();
        let mut said = BufReader::new(child.stdout.take().unwrap()).lines();
        assert!(said.any(|line| line.unwrap() == "written"));
        let error = Store::open(&home.0).unwrap_err();
        assert!(matches!(error.kind(), ErrorKind::Locked { .. }), "{error}");
        assert!(error.to_string().contains(&format!("pid {}", child.id())), "{error}");
        while seen.len() < 7 * round {
            let records = consumer.poll(Duration::from_secs(120)).unwrap();
            assert!(!records.is_empty());
            seen.extend(records.iter().map(|record| record.offset()));
        }
        held.push(read(&reader, "t"));
        child.kill().unwrap();
        child.wait().unwrap();
    }
    assert_eq!(seen, Vec::from_iter(0..21));
    assert_eq!(offsets(&read(&Store::open(&home.0).unwrap(), "t")), seen);
    assert_eq!(held.iter().map(|all| offsets(all).len()).collect::<Vec<_>>(), [7, 14, 21]);
}
