//! A second implementation, in Python, reads what logstead has encrypted, and logstead reads what it has encrypted.
//!
//! `LOGSTEAD_PYTHON` names a Python that must have the package `cryptography`. Without it `python3` is used.

use std::io::Write;
use std::path::Path;
use std::process::{Command, Stdio};

use logstead::encryption::Key;
use logstead::{Acks, Record, Store, TopicConfig, header};
use serde_json::{Value, json};

const PASSPHRASE: &str = "correct horse battery staple";
const SALT: &str = "notes of ada";

/// Runs `encryption_python.py` on the file of partition 1 of the topic `notes`.
fn run(python: &str, command: &str, store: &Path, input: &str) -> String {
    let mut child = Command::new(python)
        .arg(concat!(env!("CARGO_MANIFEST_DIR"), "/tests/features/encryption/python.py"))
        .args([command, PASSPHRASE, SALT, "notes", "1"])
        .arg(store.join("notes-1/00000000000000000000.log"))
        .stdin(Stdio::piped())
        .stdout(Stdio::piped())
        .spawn()
        .unwrap();
    child.stdin.take().unwrap().write_all(input.as_bytes()).unwrap();
    let output = child.wait_with_output().unwrap();
    assert!(output.status.success(), "encryption_python.py {command}: {}", output.status);
    String::from_utf8(output.stdout).unwrap()
}

fn lines(records: &[Value]) -> String {
    records.iter().map(|record| format!("{record}\n")).collect()
}

/// The records of partition 1, as the script prints them.
fn records(store: &Store) -> Vec<Value> {
    let text = |bytes: Option<&[u8]>| bytes.map(|bytes| String::from_utf8(bytes.to_vec()).unwrap());
    let read = store.topic("notes").unwrap().partition(1).unwrap().read(0, 1 << 20).unwrap();
    let record = |record: logstead::RecordRef<'_>| {
        let headers: Vec<_> =
            record.headers().iter().map(|header| (header.key.to_owned(), text(header.value))).collect();
        json!({
            "offset": record.offset(), "time": record.timestamp_ms(), "key": text(record.key()),
            "value": text(record.value()), "headers": headers,
        })
    };
    read.iter().map(record).collect()
}

#[test]
#[ignore = "needs Python with the package cryptography; .ci/run runs it"]
fn a_second_implementation_reads_and_writes_the_same_records() {
    let python = std::env::var("LOGSTEAD_PYTHON").unwrap_or_else(|_| "python3".to_owned());
    let dir = tempfile::tempdir().unwrap();
    let key = Key::from_passphrase(PASSPHRASE, SALT.as_bytes());
    let open = || Store::options().keyring(key.clone()).open(dir.path()).unwrap();
    let store = open();
    let topic = store.create_topic("notes", TopicConfig::keep_all().partitions(2).encrypted()).unwrap();
    let partition = topic.partition(1).unwrap();
    let long = "long ".repeat(100);
    let headers = [header("by", "ada"), header("to", "bob")];
    partition
        .append([Record::to(&topic).value("hello").timestamp_ms(1_700_000_000_005)], None, Acks::All)
        .unwrap();
    let others = [
        Record::to(&topic).key("k").value(&long).headers(&headers).timestamp_ms(1_700_000_000_000),
        Record::to(&topic).key("k").headers(&headers[..1]).timestamp_ms(1_600_000_000_000),
        Record::to(&topic).key("").value("").timestamp_ms(-1),
    ];
    partition.append(others, None, Acks::All).unwrap();
    let mut expected = records(&store);
    assert_eq!(expected.len(), 4);
    drop((partition, topic));
    store.close().unwrap();

    let read = run(&python, "read", dir.path(), "");
    let read: Vec<Value> = read.lines().map(|line| serde_json::from_str(line).unwrap()).collect();
    assert_eq!(read, expected);

    let new = [
        json!({"offset": 4, "time": 7, "key": "k", "value": "from Python", "headers": [["by", "eve"], ["to", null]]}),
        json!({"offset": 5, "time": 3, "key": "k", "value": null, "headers": [["by", "eve"]]}),
        json!({"offset": 6, "time": 9, "key": null, "value": long, "headers": []}),
    ];
    run(&python, "append", dir.path(), &lines(&new));
    // Without this file the store takes up what is behind the end that it knows.
    std::fs::remove_file(dir.path().join(".kafka_cleanshutdown")).unwrap();
    expected.extend(new);
    assert_eq!(records(&open()), expected);
}
