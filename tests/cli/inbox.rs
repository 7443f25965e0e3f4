//! The commands that change a store, beside a program with an inbox.

use std::io::Write as _;
use std::time::Duration;

use logstead::pool::{HandlerError, OnError, PoolConfig};
use logstead::{Record, Store, TopicConfig};

use crate::common::{Random, cases, fewer, seed};
use crate::shell::{Shell, assert_has, words};

fn service(shell: &Shell) -> Store {
    Store::options().inbox(true).open(shell.store()).unwrap()
}

#[test]
fn topics_groups_timers_and_transactions_are_changed_beside_the_program() {
    let shell = Shell::new();
    let store = service(&shell);
    shell.file("a.txt", "a\nb\nc\n");
    assert_has(&shell.good(&words("write t a.txt --create")), &["stored 3 records"]);
    shell.good(&words("create c cleanup.policy=compact"));
    shell.good(&words("alter c -p 2"));
    assert_eq!(store.topic("c").unwrap().partitions(), 2);
    assert_has(&shell.bad(2, &words("compact t")), &["is not a compacted topic"]);
    assert_has(&shell.bad(2, &words("create t")), &["exists already"]);
    ["compact c", "retention", "delete c"].into_iter().for_each(|line| drop(shell.good(&words(line))));

    let mut consumer = store.group("g").from_beginning().consumer().unwrap();
    consumer.subscribe(["t"]).unwrap();
    assert_eq!(consumer.poll(Duration::ZERO).unwrap().len(), 3);
    assert_has(&shell.bad(2, &words("reset g --topic t --to 1 --execute")), &["has members", "--force"]);
    shell.good(&words("reset g --topic t --to 1 --execute --force"));
    assert_eq!(consumer.poll(Duration::ZERO).unwrap().len(), 2);

    store.create_topic("dead", TopicConfig::keep_all()).unwrap();
    consumer.seek("t", 0, 2).unwrap();
    let config = PoolConfig::default().on_error(OnError::dead_letter("dead"));
    let pool = store.group("g").run_with(consumer, config, |_| Err(HandlerError::permanent("bad"))).unwrap();
    assert!(pool.wait_caught_up(Duration::from_secs(120)).unwrap());
    drop(pool);
    assert_has(&shell.good(&words("dead-letters dead --cause bad --send-back")), &["sent back 1 records"]);
    shell.good(&words("groups --delete g"));
    assert_eq!(shell.values("t"), ["a", "b", "c"]);
    assert_eq!(shell.json(&words("delete t --before 2"))[0]["start_offset"], 2);

    let timers = store.timers("later").unwrap();
    timers.send_after("7", Duration::from_secs(3_600), Record::to("t")).unwrap();
    shell.good(&words("timers later --cancel 7"));
    assert!(timers.get("7").unwrap().is_none());
    let producer = store.producer().unwrap();
    let transaction = producer.begin().unwrap();
    transaction.send(Record::to("t")).unwrap().wait().unwrap();
    let id = shell.json(&["transactions"])[0]["id"].as_str().unwrap().to_owned();
    assert_has(&shell.good(&["transactions", "--abort", &id]), &["aborted"]);

    shell.file("key", "ab".repeat(32));
    let refused = shell.bad(2, &words("write secret a.txt --create --key-file key"));
    assert_has(&refused, &["plain text"]);
    store.close().unwrap();
    let _without = Store::open(shell.store()).unwrap();
    assert_has(&shell.bad(2, &words("retention")), &["is in use by", "inbox(true)"]);
}

#[test]
fn rows_of_standard_input_are_stored_as_they_arrive() {
    let shell = Shell::new();
    service(&shell).create_topic("t", TopicConfig::keep_all()).unwrap();
    let store = service(&shell);
    let mut writing = shell.start(&words("write t"));
    let mut input = writing.child.stdin.take().unwrap();
    input.write_all(b"a\nb\n").unwrap();
    shell.wait_for("t", 2);
    store.close().unwrap();
    input.write_all(b"c\n").unwrap();
    drop(input);
    assert!(writing.child.wait().unwrap().success());
    assert_eq!(shell.values("t"), ["a", "b", "c"]);
}

#[test]
fn each_line_of_a_followed_file_is_stored_once_while_both_sides_stop_and_start() {
    let (shell, mut random) = (Shell::new(), Random(seed()));
    shell.good(&words("create t -p 2"));
    let mut file = std::fs::File::create(shell.path("log")).unwrap();
    let follow = || shell.start(&words("write t --follow log"));
    let (mut following, mut store, mut lines, mut own) = (follow(), None::<Store>, 0, 0);
    for round in 0..cases(fewer(24), 200) {
        let text = String::from_iter((lines..lines + 1_500).map(|line| format!("{line}\n")));
        file.write_all(text.as_bytes()).unwrap();
        if let Some(store) = &store {
            own += store
                .producer()
                .unwrap()
                .send_all([0, 1].map(|p| Record::to("t").partition(p).value("own")))
                .unwrap()
                .len();
        }
        shell.wait_for("t", lines + own + 1);
        lines += 1_500;
        // The first program finds that the command has the store.
        match if round == 0 { 0 } else { random.below(3) } {
            0 => store = store.is_none().then(|| service(&shell)),
            _ => {
                drop(following);
                following = follow();
            }
        }
    }
    shell.wait_for("t", lines + own);
    drop((following, store));
    let mut stored = Vec::from_iter(shell.values("t").iter().filter_map(|value| value.parse::<usize>().ok()));
    stored.sort_unstable();
    assert_eq!(stored, Vec::from_iter(0..lines));
}

#[test]
fn a_file_that_a_full_store_has_interrupted_is_continued_between_the_records_of_the_program() {
    const ROWS: usize = 9_000;
    let rows = Vec::from_iter((0..ROWS).map(|row| format!("{row:01000}")));
    let source = Shell::new();
    source.file("rows.txt", rows.join("\n"));
    source.good(&words("write t rows.txt --create"));
    let export = source.good(&words("read t --format json"));
    for (line, input) in [("write t input", rows.join("\n")), ("write t input --format records", export)] {
        let shell = Shell::new();
        shell.file("input", input);
        let limited =
            |bytes| Store::options().inbox(true).max_store_bytes(bytes).open(shell.store()).unwrap();
        for (bytes, code) in [(6 << 20, 1), (u64::MAX, 0)] {
            let store = limited(bytes);
            store.open_topic("t", TopicConfig::keep_all()).unwrap();
            store.producer().unwrap().send_all([Record::to("t").value("own")]).unwrap();
            let ran = shell.run(&words(line));
            assert_eq!(ran.code, code, "{}", ran.err);
            assert!(code == 1 || ran.out.contains("were stored before"), "{}", ran.out);
        }
        assert!(shell.values("t").iter().filter(|value| *value != "own").eq(&rows));
    }
}

#[test]
fn a_write_from_standard_input_hands_the_store_to_other_commands_and_to_the_program() {
    let shell = Shell::new();
    shell.good(&words("create t"));
    let mut writing = shell.start(&words("write t"));
    let mut input = writing.child.stdin.take().unwrap();
    input.write_all(b"a\n").unwrap();
    shell.wait_for("t", 1);
    assert_eq!(shell.fed(&words("write t"), b"b\n").code, 0);
    input.write_all(b"c\n").unwrap();
    shell.wait_for("t", 3);
    let _store = Store::options().inbox(true).lock_timeout(Duration::MAX).open(shell.store()).unwrap();
    input.write_all(b"d\n").unwrap();
    drop(input);
    assert_has(&writing.wait().out, &["stored 3 records"]);
    assert_eq!(shell.values("t"), ["a", "b", "c", "d"]);
}

#[test]
fn a_followed_file_does_not_keep_other_commands_out() {
    let shell = Shell::new();
    shell.file("log", "a\n");
    let mut following = shell.start(&words("write t --follow log --create"));
    following.line();
    shell.wait_for("t", 1);
    assert_eq!(shell.fed(&words("write t"), b"b\n").code, 0);
    std::fs::File::options().append(true).open(shell.path("log")).unwrap().write_all(b"c\n").unwrap();
    shell.wait_for("t", 3);
    assert_eq!(shell.values("t"), ["a", "b", "c"]);
}

#[test]
fn each_row_of_a_file_is_stored_once_although_the_store_is_asked_for_again_and_again() {
    let (shell, rows) = (Shell::new(), Vec::from_iter((0..2_500).map(|row| format!("{row:01000}"))));
    shell.good(&words("create other"));
    shell.file("input", rows.join("\n"));
    for (topic, format) in [("t", "lines"), ("copy", "records")] {
        let mut writing = shell.start(&["write", topic, "input", "--create", "--format", format]);
        while writing.child.try_wait().unwrap().is_none() {
            // The command removes the folder each time it opens or closes the store.
            let _ = std::fs::create_dir(shell.path("data/logstead-inbox"));
            let _ = std::fs::write(shell.path("data/logstead-inbox/wanted"), "");
            std::thread::park_timeout(Duration::from_millis(1));
        }
        assert_has(&writing.wait().out, &[&format!("stored 2,500 records in {topic}\n")]);
        assert!(shell.values(topic) == rows);
        shell.file("input", shell.good(&words("read t --format json")));
    }
}

#[test]
fn a_refused_command_leaves_no_file() {
    let shell = Shell::new();
    std::fs::create_dir(shell.store()).unwrap();
    for line in
        ["create a/b", "write a/b --create", "write t --create=0", "delete t", "alter t -p 2", "to-kafka t k"]
    {
        shell.bad(2, &words(line));
        assert_eq!(shell.store().read_dir().unwrap().count(), 0, "{line}");
    }
    if cfg!(unix) {
        let _store =
            Store::options().maintenance(logstead::admin::Maintenance::Manual).open(shell.store()).unwrap();
        std::fs::remove_file(shell.path("data/.lock")).unwrap();
        assert_has(&shell.bad(2, &words("create t")), &["is in use by"]);
        assert!(!shell.path("data/.lock").exists());
    }
}

#[test]
fn the_program_learns_of_a_crash_that_a_command_has_found() {
    let shell = Shell::new();
    shell.good(&words("create t"));
    std::fs::remove_file(shell.path("data/.kafka_cleanshutdown")).unwrap();
    shell.good(&words("retention"));
    assert_eq!([(); 2].map(|()| service(&shell).recovery_report().clean), [false, true]);
}

#[cfg(unix)]
#[test]
#[ignore = "it waits for 30 seconds"]
fn nobody_waits_for_ever_for_a_suspended_command() {
    let shell = Shell::new();
    shell.file("log", "a\n");
    let mut following = shell.start(&words("write t --follow log --create"));
    following.line();
    shell.script(&format!("kill -STOP {}", following.child.id()));
    let (mut second, holder) = (shell.start(&["retention"]), format!("pid {}", following.child.id()));
    let error = Store::options().inbox(true).open(shell.store()).unwrap_err();
    assert_has(&error.to_string(), &[&holder, "suspended"]);
    assert_has(&second.wait().err, &["waiting for", &holder, "not carried out"]);
    assert!(!shell.path("data/logstead-inbox").exists());
}

#[cfg(target_os = "linux")]
#[test]
#[ignore = "it needs setfacl, and a file system with ACLs; .ci/run runs it"]
fn an_acl_for_one_account_passes_to_new_files_and_opens_nothing_to_the_group() {
    for list in ["u:41007:rwX", "u:41007:rwX,d:u:41007:rwX"] {
        let shell = Shell::new();
        assert_eq!(
            shell.script(&format!("mkdir -m 755 data && $L create t && setfacl -R -m {list} data")).code,
            0
        );
        let _store = service(&shell);
        shell.good(&words("create pay"));
        for (name, rights) in
            [("pay-0", "rwx"), ("pay-0/partition.metadata", "rw-"), ("logstead-inbox", "rwx")]
        {
            let expected =
                format!("user::{rights}\nuser:41007:{rights}\ngroup::---\nmask::{rights}\nother::---");
            assert_eq!(shell.script(&format!("getfacl -acn data/{name}")).out.trim(), expected);
        }
    }
}
