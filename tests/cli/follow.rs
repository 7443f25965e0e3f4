//! `write --follow` stores each line of a growing file once.

use std::fs::{self, File};
use std::io::Write;
use std::time::{Duration, Instant, SystemTime};

use logstead::{Record, Store};
use serde_json::json;

use crate::common::{self, Random};
use crate::shell::{Running, Shell, assert_has, words};

const FOLLOW: &str = "write t --follow app.log";

fn with_log(text: &str) -> Shell {
    let shell = Shell::new();
    shell.good(&words("create t"));
    shell.file("app.log", text);
    shell
}

/// Starts the command, and waits until it has found its file.
fn follow(shell: &Shell, options: &str) -> Running {
    let mut follower = shell.start(&words(format!("{FOLLOW} {options}").trim_end()));
    assert_has(&follower.line(), &["following"]);
    follower
}

fn append(shell: &Shell, name: &str, text: impl AsRef<[u8]>) {
    File::options()
        .append(true)
        .create(true)
        .open(shell.path(name))
        .unwrap()
        .write_all(text.as_ref())
        .unwrap();
}

#[track_caller]
fn expect(shell: &Shell, lines: &[&str]) {
    shell.wait_for("t", lines.len());
    assert_eq!(shell.values("t"), lines);
}

/// Rotates the log as logrotate does. The rotated files get times in the past, so that nothing waits for them.
fn rotate(shell: &Shell, number: u64, by_copy: bool) {
    for older in (1..number).rev() {
        fs::rename(shell.path(&format!("app.log.{older}")), shell.path(&format!("app.log.{}", older + 1)))
            .unwrap();
    }
    let (log, rotated) = (shell.path("app.log"), shell.path(if by_copy { "copy" } else { "app.log" }));
    if by_copy {
        fs::copy(&log, &rotated).unwrap();
    }
    let time = SystemTime::UNIX_EPOCH + Duration::from_secs(number);
    File::options().write(true).open(&rotated).unwrap().set_modified(time).unwrap();
    fs::rename(rotated, shell.path("app.log.1")).unwrap();
    File::create(log).unwrap();
}

#[test]
fn a_line_waits_for_its_end_also_over_a_restart() {
    let shell = with_log("\u{feff}one\r\ntw");
    let follower = follow(&shell, "");
    expect(&shell, &["one"]);
    append(&shell, "app.log", "o\nthr");
    expect(&shell, &["one", "two"]);
    follower.kill();
    append(&shell, "app.log", "ee\n");
    let _follower = follow(&shell, "");
    expect(&shell, &["one", "two", "three"]);
}

#[test]
fn rotated_files_are_read_to_their_ends_in_order() {
    for (by_copy, is_running) in [(false, true), (true, true), (false, false), (true, false)] {
        let shell = with_log("a\n");
        let follower = follow(&shell, "");
        expect(&shell, &["a"]);
        let follower = is_running.then_some(follower);
        append(&shell, "app.log", "b\nc without an end");
        rotate(&shell, 1, by_copy);
        // This file is longer than the part of the first one that was read.
        append(&shell, "app.log", "the second file\n");
        rotate(&shell, 2, by_copy);
        // After a pause the log can begin with the same line as before, and so can the log of another program.
        let last = if is_running { "d" } else { "a" };
        append(&shell, "app.log", format!("{last}\n"));
        append(&shell, "app-error.log", "a\nof another log\n");
        let follower = follower.unwrap_or_else(|| follow(&shell, ""));
        expect(&shell, &["a", "b", "c without an end", "the second file", last]);
        assert_eq!(follower.kill().err, "");
    }
}

#[test]
fn a_copy_is_not_read_while_the_log_still_has_its_lines() {
    let shell = with_log("a\n");
    let follower = follow(&shell, "");
    expect(&shell, &["a"]);
    follower.kill();
    append(&shell, "app.log", "b\n");
    rotate(&shell, 1, true);
    append(&shell, "app.log", "c\n");
    rotate(&shell, 2, true);
    // The second rotation has made its copy, and not yet truncated the log.
    shell.file("app.log", "c\n");
    let _follower = follow(&shell, "");
    expect(&shell, &["a", "b"]);
    shell.file("app.log", "d\n");
    expect(&shell, &["a", "b", "c", "d"]);
}

#[test]
fn a_renamed_file_is_read_until_its_program_opens_the_new_one() {
    let shell = with_log("a\n");
    let _follower = follow(&shell, "");
    expect(&shell, &["a"]);
    rotate(&shell, 1, false);
    append(&shell, "app.log.1", "late\n");
    expect(&shell, &["a", "late"]);
    append(&shell, "app.log", "new\n");
    expect(&shell, &["a", "late", "new"]);
}

#[test]
fn a_file_that_is_gone_with_its_lines_is_not_passed_in_silence() {
    let shell = with_log("a\n");
    let follower = follow(&shell, "");
    expect(&shell, &["a"]);
    follower.kill();
    fs::remove_file(shell.path("app.log")).unwrap();
    shell.file("app.log.1.gz", [0x1f, 0x8b]);
    shell.file("app.log", "b\n");
    assert_has(&shell.bad(1, &words(FOLLOW)), &["lines may be missing", "--skip-missing"]);
    let follower = follow(&shell, "--skip-missing");
    expect(&shell, &["a", "b"]);
    // A program that does not append continues at its old offset.
    shell.file("app.log", "\0\0c\n");
    expect(&shell, &["a", "b", "c"]);
    assert_has(&follower.kill().err, &["warning", "lines may be missing"]);
}

#[test]
fn rotated_files_that_are_missing_or_out_of_order_are_not_passed_in_silence() {
    for is_missing in [false, true] {
        let shell = with_log("a\n");
        let follower = follow(&shell, "");
        expect(&shell, &["a"]);
        follower.kill();
        for (number, line) in [(1, "b\n"), (2, "c\n")] {
            rotate(&shell, number, false);
            append(&shell, "app.log", line);
        }
        let set_time = |name, seconds| {
            let time = SystemTime::UNIX_EPOCH + Duration::from_secs(seconds);
            File::options().write(true).open(shell.path(name)).unwrap().set_modified(time).unwrap();
        };
        match is_missing {
            true => fs::rename(shell.path("app.log.1"), shell.path("away")).unwrap(),
            false => set_time("app.log.2", 3),
        }
        assert_has(&shell.bad(1, &words(FOLLOW)), &["app.log.2", "lines may be missing"]);
        match is_missing {
            true => fs::rename(shell.path("away"), shell.path("app.log.1")).unwrap(),
            false => set_time("app.log.1", 4),
        }
        let _follower = follow(&shell, "");
        expect(&shell, &["a", "b", "c"]);
    }
}

#[test]
fn an_invalid_line_stops_the_command_until_it_is_told_to_go_on() {
    let shell = with_log("");
    append(&shell, "app.log", b"a\n\xff\nb\n");
    for _ in 0..2 {
        assert_has(&shell.bad(1, &words(FOLLOW)), &["line 2: not text", "--skip-invalid"]);
        assert_eq!(shell.values("t"), ["a"]);
    }
    append(&shell, "app.log", "x".repeat(33 << 20) + "\nc\n");
    let follower = follow(&shell, "--skip-invalid");
    expect(&shell, &["a", "b", "c"]);
    assert_has(&follower.kill().err, &["line 2: not text", "line 4: it is longer than 32 MiB"]);
}

#[test]
fn a_table_keeps_its_header_over_restarts_and_rotations() {
    let shell = with_log("name;note\nann;a\nbob;\"b\n");
    let follower = follow(&shell, "--format csv");
    expect(&shell, &["ann,a"]);
    follower.kill();
    append(&shell, "app.log", "c\"\n");
    rotate(&shell, 1, false);
    append(&shell, "app.log", "name;note\ncat;d\n");
    let mut follower = follow(&shell, "--format csv");
    expect(&shell, &["ann,a", "bob,\"b\nc\"", "cat,d"]);
    rotate(&shell, 2, true);
    append(&shell, "app.log", "dan;e\neve;f\n");
    assert_has(&follower.wait().err, &["the new file begins with \"dan, e\"", "--no-header"]);
}

#[cfg(unix)]
#[test]
fn the_position_outlasts_a_full_disk_deleted_records_and_more_partitions() {
    let shell = Shell::new();
    shell.file("key", crate::shell::KEY);
    let lines: Vec<String> = (0..3_000).map(|n| format!("{{\"n\":{n},\"text\":\"{:0900}\"}}", 0)).collect();
    shell.file("app.log", lines.join("\n") + "\n");
    let options = "--format jsonl --key n --key-file key";
    let full =
        shell.script(&format!("trap '' XFSZ; ulimit -f 1200; exec \"$L\" {FOLLOW} {options} --create=2"));
    assert_eq!(full.code, 1, "{}", full.err);
    let read = || shell.good(&words("read t --key-file key")).lines().map(str::to_owned).collect::<Vec<_>>();
    let mut stored = read();
    assert!((1..3_000).contains(&stored.len()), "{}", stored.len());
    shell.good(&words("delete t --before 3000"));
    shell.good(&words("alter t -p 3"));
    // The command stops at this line, when everything before it is stored.
    append(&shell, "app.log", "the end\n");
    assert_has(&shell.bad(1, &words(&format!("{FOLLOW} {options}"))), &["line 3001: "]);
    stored.extend(read());
    assert!(common::sorted(stored) == common::sorted(lines));
    assert!(
        shell
            .json(&["topics"])
            .as_array()
            .unwrap()
            .iter()
            .all(|t| t["settings"]["logstead.encrypted"] == "true")
    );
}

#[test]
fn each_line_is_stored_once_whenever_the_command_is_killed() {
    let (shell, mut random) = (with_log(""), Random(common::seed()));
    shell.good(&words("alter t -p 3"));
    let (mut lines, mut rotations) = (Vec::new(), 0);
    for _ in 0..common::cases(10, 300) {
        let follower = follow(&shell, "--format jsonl --key n");
        for _ in 0..random.below(4) {
            let more = (lines.len()..).take(random.below(1_500) as usize).map(|n| format!("{{\"n\":{n}}}\n"));
            let more: String = more.collect();
            lines.extend(more.lines().map(str::to_owned));
            let (first, second) = more.split_at(random.below(more.len() as u64) as usize);
            append(&shell, "app.log", first);
            append(&shell, "app.log", second);
            if random.one_in(3) {
                rotations += 1;
                rotate(&shell, rotations, random.one_in(2));
            }
        }
        let until = Instant::now() + Duration::from_micros(random.below(150_000));
        while Instant::now() < until {
            std::thread::yield_now();
        }
        let ran = follower.kill();
        // On Windows a killed process has an exit code.
        assert_eq!((ran.code, ran.err.as_str()), (if cfg!(windows) { 1 } else { -1 }, ""));
    }
    append(&shell, "app.log", "the end\n");
    assert_has(&shell.bad(1, &words(&format!("{FOLLOW} --format jsonl --key n"))), &["not a JSON object"]);
    let stored = shell.values("t");
    assert_eq!(stored.len(), lines.len());
    assert!(common::sorted(stored) == common::sorted(lines));
}

#[test]
fn it_gives_the_warnings_of_the_other_modes() {
    let shell = with_log("at,weight\n2001-01-01,2\n\"2001-01-02\",\"3\n\"\nbad\n");
    let error = shell.bad(1, &words(&format!("{FOLLOW} --time at")));
    assert_has(&error, &["rows of several lines: 1"]);
    shell.file("other.log", "item,weight\n,kg\nnuts,2\ntotal,2\nbad\n");
    let error = shell.bad(1, &words("write t --follow other.log --format csv"));
    assert_has(&error, &["line 2 looks like the units", "line 4 looks like a row of totals"]);
}

#[test]
fn after_its_topic_is_restored_it_continues_behind_the_lines_that_the_topic_has() {
    let (shell, lines) = (with_log("1\n2\n"), ["1", "2", "3", "4"]);
    // The command stops at the invalid line, when everything before it is stored.
    let run = |count: usize| {
        shell.file("app.log", [lines[..count].join("\n").as_bytes(), b"\n\xff\n"].concat());
        assert_has(&shell.bad(1, &words(FOLLOW)), &["not text"]);
        assert_eq!(shell.values("t"), lines[..count]);
    };
    run(2);
    shell.good(&words("backup copy"));
    run(3);
    for line in ["delete t", "restore-topic t copy"] {
        shell.good(&words(line));
    }
    run(4);

    // A program restores only the topic itself, from a backup that has all lines or from an older one.
    shell.good(&words("backup newer"));
    let restore = |from: &str| {
        let store = Store::open(shell.store()).unwrap();
        store.delete_topic("t").unwrap();
        store.restore_topic("t", &Store::open_read_only(shell.path(from)).unwrap()).unwrap();
        store.close().unwrap();
    };
    restore("newer");
    run(4);
    restore("copy");
    assert_has(&shell.bad(1, &words(FOLLOW)), &["t was restored", "logstead restore-topic"]);

    // In a new store, and in a topic that was created again.
    fs::remove_dir_all(shell.store()).unwrap();
    for line in ["create other", "restore-topic t copy"] {
        shell.good(&words(line));
    }
    run(3);
    for line in ["delete t", "create t"] {
        shell.good(&words(line));
    }
    run(4);
}

#[test]
fn topics_with_long_names_that_begin_alike_keep_their_own_positions_through_a_restore() {
    let shell = Shell::new();
    let names = ["a", "b"].map(|end| format!("{}{end}", "t".repeat(200)));
    let lines = ["1", "2", "3"];
    // The command stops at the invalid line, when everything before it is stored.
    let run = |name: &str, count: usize| {
        shell.file("app.log", [lines[..count].join("\n").as_bytes(), b"\n\xff\n"].concat());
        assert_has(&shell.bad(1, &["write", name, "--follow", "app.log", "--create"]), &["not text"]);
        assert_eq!(shell.values(name), lines[..count]);
    };
    for count in [1, 2] {
        names.iter().for_each(|name| run(name, count));
    }
    shell.good(&words("backup copy"));
    fs::remove_dir_all(shell.store()).unwrap();
    shell.good(&words("create other"));
    for name in &names {
        shell.good(&["restore-topic", name, "copy"]);
    }
    names.iter().for_each(|name| run(name, 3));
}

#[test]
fn a_position_of_an_unknown_format_stops_the_command_until_its_topic_is_deleted() {
    let shell = with_log("");
    // The command stops at the invalid line, when everything before it is stored.
    append(&shell, "app.log", b"a\n\xff\n");
    let first_run = shell.run(&words(&format!("{FOLLOW} --json")));
    let store = Store::open(shell.store()).unwrap();
    let position = store.topic_names().into_iter().find(|name| name.starts_with("t.position.")).unwrap();
    let start: serde_json::Value = serde_json::from_str(first_run.out.lines().next().unwrap()).unwrap();
    assert_eq!(start, json!({ "topic": "t", "position": position, "line": 1 }));
    store.producer().unwrap().send_all([Record::to(&*position).key("position").value("{}")]).unwrap();
    store.close().unwrap();

    assert_has(&shell.bad(1, &words(FOLLOW)), &[&position, "unknown format", "delete this topic"]);
    assert_eq!(shell.values("t"), ["a"]);
    shell.good(&["delete", &position]);
    assert_has(&shell.bad(1, &words(FOLLOW)), &["not text"]);
    assert_eq!(shell.values("t"), ["a", "a"]);
}

#[cfg(unix)]
#[test]
fn a_log_that_cannot_be_opened_after_a_rotation_stops_the_command() {
    let shell = with_log("a\n");
    let mut follower = follow(&shell, "");
    expect(&shell, &["a"]);
    fs::rename(shell.path("app.log"), shell.path("app.log.1")).unwrap();
    // Not even root can open a link to itself.
    std::os::unix::fs::symlink("app.log", shell.path("app.log")).unwrap();
    let cause = File::open(shell.path("app.log")).unwrap_err();
    let ran = follower.wait();
    assert_eq!((ran.code, ran.err), (1, format!("logstead: app.log: {cause}\n")));
}
