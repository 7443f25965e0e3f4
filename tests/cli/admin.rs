//! The commands that show and change topics, groups and transactions.

use logstead::{ProducerConfig, Record, Store};

use crate::common::copy_dir;
use crate::shell::{Shell, assert_has, orders, words};

#[test]
fn topics_and_their_partitions_are_listed() {
    let shell = orders();
    let table = shell.good(&["topics"]);
    assert!(table.lines().nth(1).unwrap().starts_with("orders"), "{table}");
    assert!(table.contains("segment.bytes=10000"), "{table}");
    let topics = shell.json(&["topics"]);
    assert_eq!((&topics[0]["topic"], &topics[0]["records"]), (&"orders".into(), &4.into()));
    assert_eq!(topics[0]["partitions"], 2);

    let topic = shell.json(&["describe", "orders"]);
    assert_eq!(
        (&topic["partitions"][0]["end_offset"], &topic["partitions"][0]["newest_ms"]),
        (&3.into(), &7_200_000.into())
    );
    assert_eq!(topic["settings"]["segment.bytes"], "10000");
    assert!(shell.good(&["describe", "orders"]).contains("1970-01-01 02:00:00"));
    assert!(shell.good(&["stats"]).contains("total"));
    assert_eq!(shell.json(&["stats", "orders"])[0]["segments"][0]["end_offset"], 3);
    let segments = shell.good(&["stats", "orders"]);
    let rows = Vec::from_iter(segments.lines().map(|row| Vec::from_iter(row.split_whitespace())));
    assert_eq!([&rows[1][..3], &rows[2][..3]], [["0", "0", "3"], ["1", "0", "1"]], "{segments}");
    assert_has(&segments, &["the topic has no retention limit"]);
}

#[test]
fn describe_says_whether_a_compaction_replaces_records_across_partitions() {
    let shell = orders();
    assert!(shell.json(&["describe", "orders"])["compaction"].is_null());
    shell.good(&["create", "table", "cleanup.policy=compact"]);
    assert_eq!(shell.json(&["describe", "table"])["compaction"], "each partition alone");
    shell.good(&["alter", "table", "--partitions", "2"]);
    assert!(shell.good(&["describe", "table"]).contains("compaction: across partitions"));
}

#[test]
fn topics_are_created_changed_and_deleted() {
    let shell = Shell::new();
    shell.good(&["create", "prices", "--partitions", "2", "cleanup.policy=compact"]);
    shell.good(&["alter", "prices", "--partitions", "3", "segment.ms=1000"]);
    let topic = &shell.json(&["topics"])[0];
    assert_eq!((&topic["partitions"], &topic["settings"]["segment.ms"]), (&3.into(), &"1000".into()));
    assert_eq!(topic["settings"]["cleanup.policy"], "compact");
    shell.good(&["compact", "prices"]);
    shell.good(&["retention"]);
    shell.good(&["delete", "prices"]);
    assert_eq!(shell.json(&["topics"]), serde_json::json!([]));

    let shell = orders();
    let starts = shell.json(&["delete", "orders", "--before", "2", "--partition", "0"]);
    assert_eq!(starts[0]["start_offset"], 2);
    assert_eq!(shell.good(&["read", "orders", "--format", "raw"]), "\x1b[31m\n3\n\n");
}

#[test]
fn of_the_commands_that_change_a_store_only_those_that_write_records_apply_retention() {
    let shell = Shell::new();
    let written_ms = 1_750_000_000_000;
    let clock = logstead::clock::ManualClock::new(written_ms);
    let store = crate::common::manual(&clock).open(shell.store()).unwrap();
    store.create_topic("old", logstead::TopicConfig::default()).unwrap();
    store.producer().unwrap().send(Record::to("old").value("v")).unwrap().wait().unwrap();
    store.close().unwrap();
    let segment =
        std::fs::File::options().write(true).open(shell.store().join("old-0/00000000000000000000.log"));
    segment
        .unwrap()
        .set_modified(std::time::UNIX_EPOCH + std::time::Duration::from_millis(written_ms))
        .unwrap();
    let store = Store::open(shell.store()).unwrap();
    store.trust_clock();
    store.close().unwrap();
    shell.good(&["create", "new"]);
    shell.good(&["alter", "old", "retention.ms=1000"]);
    shell.good(&["delete", "new"]);
    assert_eq!(shell.good(&["read", "old", "--format", "raw"]), "v\n");
    let input = shell.store().with_file_name("input.txt");
    std::fs::write(&input, "line\n").unwrap();
    shell.good(&["write", "new", "--create", input.to_str().unwrap()]);
    assert_eq!(shell.good(&["read", "old", "--format", "raw"]), "");
}

#[test]
fn a_group_is_moved_only_when_it_is_said() {
    let shell = orders();
    let store = Store::open(shell.store()).unwrap();
    store.group("billing").commit_offsets([("orders", 0, 1), ("orders", 1, 1)]).unwrap();
    store.close().unwrap();
    assert_eq!(
        shell.json(&["groups"]),
        serde_json::json!([{ "group": "billing", "topics": ["orders"], "lag": 2 }])
    );
    assert!(shell.good(&["lag", "billing"]).lines().next_back().unwrap().ends_with('2'));

    let said = shell.good(&["reset", "billing", "--to", "earliest"]);
    assert!(said.contains("nothing was changed: add --execute"), "{said}");
    assert_eq!(shell.json(&["lag", "billing"])["total"], 2);
    shell.good(&["reset", "billing", "--to", "earliest", "--execute"]);
    assert_eq!(shell.json(&["lag", "billing"])["total"], 4);
    let moved = shell.json(&["reset", "billing", "--to", "+2", "--partition", "0", "--execute"]);
    assert_eq!(
        moved["moves"],
        serde_json::json!([{ "topic": "orders", "partition": 0, "from": 0, "to": 2 }])
    );
    assert!(shell.good(&["reset", "billing", "--to", "2", "--partition", "0"]).contains("nothing to change"));
}

#[test]
fn a_store_with_transactions_is_backed_up_while_another_program_writes_to_it() {
    let shell = orders();
    let store = Store::open(shell.store()).unwrap();
    let producer = store.producer().unwrap();
    let txn = producer.begin().unwrap();
    txn.send(Record::to("orders").value("in a transaction")).unwrap().wait().unwrap();
    txn.commit().unwrap();
    shell.good(&["backup", "copy"]);
    assert!(shell.good(&["-d", "copy", "read", "orders"]).contains("in a transaction"));
}

#[test]
fn a_refused_change_has_changed_nothing() {
    let shell = orders();
    shell.good(&words("reset billing --topic orders --to 0 --execute"));
    for line in [
        "delete orders --before 1 -p 0,9",
        "reset billing --to 1 -p 0,9 --execute",
        "reset billing --to 1 --topic orders --topic missing --execute",
    ] {
        shell.bad(2, &words(line));
        assert_eq!(
            (shell.stored("orders").len(), &shell.json(&["lag", "billing"])["total"]),
            (4, &4.into()),
            "{line}"
        );
    }
    std::fs::remove_dir_all(shell.path("data/orders-1")).unwrap();
    shell.bad(1, &words("delete orders --before 1"));
    assert_eq!(shell.good(&words("read orders -p 0")).lines().count(), 3);
}

#[test]
fn an_append_only_topic_is_deleted_only_by_force() {
    let shell = Shell::new();
    shell.good(&words("create audit logstead.append.only=true"));
    assert_has(&shell.bad(2, &words("delete audit")), &["append-only", "--force"]);
    shell.good(&words("describe audit"));
    shell.good(&words("delete audit --force"));
    shell.bad(2, &words("describe audit"));
}

#[test]
fn a_group_is_deleted() {
    let shell = orders();
    shell.good(&words("reset billing --topic orders --to 0 --execute"));
    assert_eq!(shell.json(&words("groups --delete billing"))["deleted"], "billing");
    assert_eq!(shell.json(&["groups"]), serde_json::json!([]));
    assert_has(&shell.bad(2, &words("groups --delete billing")), &["there is no group"]);
}

#[test]
fn commands_that_write_wait_for_the_store_if_they_are_told_to() {
    let shell = orders();
    shell.file("a.txt", "a\n");
    let store = Store::open(shell.store()).unwrap();
    assert_has(&shell.bad(2, &words("retention --wait 20ms")), &["is in use by", "--wait"]);
    let lines = ["create new --wait 10m", "write orders a.txt --wait 10m", "alter orders -p 3 --wait 10m"];
    let mut waiting = lines.map(|line| shell.start(&words(line)));
    // This takes about as long as the others need to find the store in use.
    shell.bad(2, &["retention"]);
    assert!(waiting.iter_mut().all(|running| running.child.try_wait().unwrap().is_none()));
    store.close().unwrap();
    for mut running in waiting {
        let ran = running.wait();
        assert_eq!(ran.code, 0, "{}", ran.err);
    }
}

#[test]
fn open_transactions_are_listed_and_ended() {
    let shell = orders();
    assert_eq!(shell.json(&["transactions"]), serde_json::json!([]));
    let options = Store::options().maintenance(logstead::admin::Maintenance::Manual);
    let store = options.open(shell.store()).unwrap();
    let producer = store.producer_with(ProducerConfig::default().producer_name("billing")).unwrap();
    let txn = producer.begin().unwrap();
    txn.send(Record::to("orders").partition(1).value("unsure")).unwrap().wait().unwrap();
    assert_has(&shell.good(&["transactions"]), &["open", "orders-1"]);
    assert_has(&shell.good(&["report"]), &["Open transactions", "orders-1"]);
    let id = shell.json(&["transactions"])[0]["id"].as_str().unwrap().to_owned();
    assert_has(&shell.bad(2, &["transactions", "--abort", &id]), &["is in use by"]);

    // This is what a kill leaves.
    let killed = Shell::new();
    copy_dir(&shell.store(), &killed.store());
    assert_has(&killed.bad(2, &words("transactions --abort other")), &["no open transaction"]);
    assert_has(&killed.good(&["transactions", "--abort", &id]), &["aborted"]);
    assert_eq!(killed.json(&["transactions"]), serde_json::json!([]));
    assert_eq!(killed.good(&words("read orders -p 1 --uncommitted")), "committed\tnull\naborted\tunsure\n");
}

#[test]
fn a_time_without_hyphens_deletes_no_records_and_keys_are_deleted_only_by_force() {
    let shell = orders();
    for time in ["20260102", "1767312000", "1767312000000"] {
        assert_has(&shell.bad(2, &["delete", "orders", "--before", time]), &["offset", "2026-01-02"]);
    }
    assert_eq!(shell.good(&words("read orders -p 0")).lines().count(), 3);
    shell.good(&words("create passphrase-key"));
    assert_has(&shell.bad(2, &words("delete passphrase-key")), &["encrypted", "--force"]);
    shell.good(&words("delete passphrase-key --force"));
}

#[test]
fn the_empty_directory_of_a_partition_is_damage_that_the_backup_repairs() {
    let shell = orders();
    shell.good(&words("backup copy"));
    std::fs::remove_dir_all(shell.path("data/orders-0")).unwrap();
    std::fs::create_dir(shell.path("data/orders-0")).unwrap();
    for line in ["backup copy", "read orders -p 0", "delete orders --before 1"] {
        assert_has(&shell.bad(1, &words(line)), &["mounted"]);
    }
    shell.good(&words("repair --from copy --accept-loss --execute"));
    assert_eq!(shell.good(&words("read orders -p 0")).lines().count(), 3);
}

#[test]
fn a_shift_without_a_committed_offset_is_refused() {
    let shell = orders();
    shell.good(&words("create other"));
    shell.good(&words("reset billing --topic orders -p 0 --to 0 --execute"));
    let unknown_group = shell.bad(2, &words("lag biling"));
    for line in ["reset biling --topic orders --to +1", "reset biling --topic orders -p 0 --to +1"] {
        assert_eq!(shell.bad(2, &words(line)), unknown_group);
    }
    for line in ["reset billing --topic other --to +1", "reset billing -p 1 --to +1"] {
        assert_has(&shell.bad(2, &words(line)), &["for which group billing has committed"]);
    }
    assert_eq!(shell.json(&words("reset billing --to +1"))["moves"][0]["to"], 1);
}
