//! What the commands say about damaged stores, and `dump-log`.

use std::fs;

use logstead::{Record, Store, TopicConfig};

use crate::shell::{Shell, assert_has, flip_last_byte, orders, words};

#[test]
fn damage_is_found_and_named() {
    let shell = orders();
    assert!(shell.good(&["verify"]).ends_with("nothing is damaged\n"));
    shell.good(&["backup", "copy"]);
    assert_eq!(shell.good(&["-d", "copy", "read", "orders"]), shell.good(&["read", "orders"]));

    let log = shell.store().join("orders-0/00000000000000000000.log");
    let name = log.to_str().unwrap();
    assert!(shell.good(&["dump-log", name]).contains("baseOffset: 0 lastOffset: 2 count: 3"));
    flip_last_byte(&log);
    let ran = shell.run(&["verify"]);
    assert_eq!(ran.code, 1);
    assert!(ran.out.contains("damaged: ") && ran.out.contains("00000000000000000000.log"), "{}", ran.out);
    assert!(shell.run(&["dump-log", name]).out.contains("isvalid: false"));
    // The other partition is still read.
    let ran = shell.run(&["read", "orders"]);
    assert_eq!((ran.code, ran.out.as_str()), (1, "null\n"), "{}", ran.err);
}

#[test]
fn a_missing_partition_is_named_by_each_command_that_needs_it() {
    let shell = orders();
    shell.good(&words("reset billing --topic orders --to 0 --execute"));
    fs::remove_dir_all(shell.path("data/orders-1")).unwrap();
    let lines =
        ["read orders", "read orders -p 1", "topics", "describe orders", "stats", "groups", "lag billing"];
    for line in lines.into_iter().chain(["transactions", "dead-letters orders"]) {
        assert_has(&shell.bad(1, &words(line)), &["orders-1 is damaged"]);
    }
    assert_eq!(shell.run(&words("read orders")).out.lines().count(), 3);
    let json = |line| serde_json::from_str::<serde_json::Value>(&shell.run(&words(line)).out).unwrap();
    assert!(json("topics --json")[1]["records"].is_null() && json("groups --json")[0]["lag"].is_null());
    let described = &json("describe orders --json")["partitions"][1];
    assert!(described["end_offset"].is_null() && described["failure"].is_string(), "{described}");
    let report = shell.run(&["report"]);
    assert_eq!(report.code, 1);
    assert_has(&report.out, &["orders-1 is damaged", "<b>orders</b>", "2 apples"]);
}

#[test]
fn the_files_of_a_segment_are_dumped_as_json() {
    let shell = orders();
    let log = "data/orders-0/00000000000000000000.log";
    let dumped = shell.objects(&["dump-log", log, "--print-data-log"]);
    assert_eq!(
        (&dumped[0]["type"], &dumped[1]["type"], &dumped[1]["count"]),
        (&"file".into(), &"batch".into(), &3.into())
    );
    assert_eq!(dumped[1]["records"][0]["value"], "MiBhcHBsZXM=");
    shell.file("00000000000000000005.index", [0, 0, 0, 2, 0, 0, 0, 9]);
    let entry = &shell.objects(&["dump-log", "00000000000000000005.index"])[1];
    assert_eq!((&entry["offset"], &entry["position"]), (&7.into(), &9.into()));
    let time_index = "00000000000000000005.timeindex";
    shell.file(time_index, [0, 0, 0, 0, 0, 0, 1, 0, 0, 0, 0, 2]);
    let entry = &shell.objects(&["dump-log", time_index])[1];
    assert_eq!((&entry["offset"], &entry["timestamp"]), (&7.into(), &256.into()));
    assert_has(&shell.good(&["dump-log", time_index]), &["\ntimestamp: 256 offset: 7\n"]);

    flip_last_byte(&shell.path(log));
    shell.file(log, [fs::read(shell.path(log)).unwrap(), vec![1; 5]].concat());
    let ran = shell.run(&["dump-log", log, "--json"]);
    assert_eq!(ran.code, 1);
    assert_has(&ran.out, &[r#""valid":false"#, r#""bytes":5"#]);
}

#[test]
fn a_dump_explains_zeros_after_the_last_batch() {
    let shell = orders();
    let log = "data/orders-0/00000000000000000000.log";
    let with_zeros = [fs::read(shell.path(log)).unwrap(), vec![0; 100_000]].concat();
    shell.file(log, &with_zeros);
    assert_has(&shell.bad(1, &["dump-log", log]), &["ends with zeros", "logstead verify"]);
    flip_last_byte(&shell.path(log));
    let ran = shell.run(&["dump-log", log]);
    assert_eq!((ran.code, ran.err.as_str()), (1, ""));
}

#[test]
fn a_dump_says_how_each_transaction_has_ended() {
    let shell = Shell::new();
    let store = Store::open(shell.store()).unwrap();
    store.create_topic("t", TopicConfig::keep_all()).unwrap();
    let producer = store.producer().unwrap();
    for commits in [true, false] {
        let txn = producer.begin().unwrap();
        txn.send(Record::to("t").value("v")).unwrap().wait().unwrap();
        if commits { txn.commit().unwrap() } else { txn.abort().unwrap() }
    }
    store.close().unwrap();
    let line = words("dump-log data/t-0/00000000000000000000.log --deep-iteration");
    let batches = shell.objects(&line);
    let markers = Vec::from_iter(batches.iter().filter_map(|batch| batch["records"][0]["marker"].as_str()));
    assert_eq!(markers, ["COMMIT", "ABORT"]);
    assert_has(&shell.good(&line), &["endTxnMarker: COMMIT", "endTxnMarker: ABORT"]);
}

#[test]
fn lost_segments_are_named_and_a_backup_keeps_what_the_store_has_lost() {
    let shell = orders();
    shell.good(&words("create other"));
    shell.good(&words("backup old"));
    let records = shell.good(&words("read orders"));
    fs::remove_file(shell.path("data/orders-0/00000000000000000000.log")).unwrap();
    for line in ["topics", "describe orders --no-times", "backup old", "backup new"] {
        assert_has(&shell.bad(1, &words(line)), &["orders-0"]);
    }
    // Without the catalog, nothing tells a lost topic from a deleted one.
    fs::remove_file(shell.path("data/logstead-topics")).unwrap();
    fs::remove_file(shell.path("data/logstead-settings")).unwrap();
    ["data/orders-0", "data/orders-1"].iter().for_each(|dir| fs::remove_dir_all(shell.path(dir)).unwrap());
    assert_has(&shell.bad(1, &words("backup old")), &["orders", "logstead-topics"]);
    assert_eq!(shell.good(&words("-d old read orders")), records);
}

#[test]
fn the_exit_code_tells_of_damage_also_if_the_output_has_no_reader() {
    let shell = orders();
    flip_last_byte(&shell.store().join("orders-0/00000000000000000000.log"));
    for line in ["verify", "verify --json", "repair"] {
        let (reader, writer) = std::io::pipe().unwrap();
        drop(reader);
        assert_eq!(shell.command(&words(line)).stdout(writer).status().unwrap().code(), Some(1), "{line}");
    }
}
