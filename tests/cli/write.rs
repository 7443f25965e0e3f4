//! The command `write`: kinds of input, limits, and interruptions.

use std::io::Write;
use std::process::Stdio;

use crate::shell::{Shell, assert_has, ran, words};

#[test]
fn json_lines_and_standard_input_are_stored() {
    let shell = Shell::new();
    shell.file(
        "events.jsonl",
        "{\"user\":\"ann\",\"n\":1,\"at\":1357016400000}\r\n\n{\"user\":7,\"n\":2,\"at\":\"2013-01-01\"}\n",
    );
    shell.good(&["write", "events", "events.jsonl", "--key", "user", "--time", "at", "--create"]);
    let read = shell.good(&["read", "events", "--show", "time,key"]);
    let expected = "2013-01-01 05:00:00.000\tann\t{\"user\":\"ann\",\"n\":1,\"at\":1357016400000}\n\
                    2013-01-01 00:00:00.000\t7\t{\"user\":7,\"n\":2,\"at\":\"2013-01-01\"}\n";
    assert_eq!(read, expected);

    let mut command = shell.command(&["write", "events"]);
    let mut writer =
        command.stdin(Stdio::piped()).stdout(Stdio::piped()).stderr(Stdio::piped()).spawn().unwrap();
    writer.stdin.take().unwrap().write_all(b"one\ntwo\n\xff\nthree\n").unwrap();
    let ran = ran(writer.wait_with_output().unwrap());
    assert_eq!(ran.code, 1);
    assert!(
        ran.err.contains("line 3: not text") && ran.err.contains("the 2 records before it were stored"),
        "{}",
        ran.err
    );
    assert!(shell.good(&["read", "events"]).ends_with("one\ntwo\n"));
}

#[test]
fn an_interrupted_write_is_continued_and_a_whole_one_can_be_repeated() {
    let shell = Shell::new();
    let rows: String = (0..60_000).map(|n| format!("k{},{n}\n", n % 97)).collect();
    shell.file("rows.csv", format!("key,n\n{rows}"));
    shell.good(&["create", "t", "--partitions", "3"]);
    let line = ["write", "t", "rows.csv", "--key", "key"];
    let end = || {
        let topic = shell.json(&["describe", "t"]);
        topic["partitions"].as_array().unwrap().iter().map(|p| p["end_offset"].as_u64().unwrap()).sum::<u64>()
    };
    let mut writer = shell.command(&line).stdout(Stdio::null()).spawn().unwrap();
    while end() == 0 && writer.try_wait().unwrap().is_none() {}
    writer.kill().unwrap();
    writer.wait().unwrap();
    // Whether the process is killed before or after the last record, in the end every row is stored once.
    shell.good(&line);
    let mut read: Vec<String> = shell.good(&["read", "t"]).lines().map(str::to_owned).collect();
    let mut expected: Vec<&str> = rows.lines().collect();
    read.sort();
    expected.sort_unstable();
    assert!(read == expected || read.len() == 2 * expected.len(), "{} rows, {}", read.len(), expected.len());
    let before = end();
    shell.good(&line);
    assert_eq!(end(), before + 60_000);
}

#[test]
fn different_numbers_are_different_keys() {
    let shell = Shell::new();
    let ids = [
        "18446744073709551616",
        "18446744073709551617",
        "0.1000000000000000001",
        "0.1",
        "[18446744073709551617]",
    ];
    shell.file("a.jsonl", ids.map(|id| format!("{{\"id\": {id} }}\n")).concat());
    shell.good(&words("write t a.jsonl --key id --create"));
    assert!(shell.stored("t").into_iter().map(|record| record.key.unwrap()).eq(ids.map(str::as_bytes)));
}

#[test]
fn a_time_that_no_record_can_have_is_refused_before_anything_is_stored() {
    let shell = Shell::new();
    shell.good(&words("create t message.timestamp.after.max.ms=3600000"));
    for (time, said) in [
        ("-9223372036854775808", "before 1970"),
        ("1969-12-31", "before 1970"),
        ("2300-01-01", "further from now"),
        ("9223372036854775807", "seconds or milliseconds"),
    ] {
        shell.file("a.csv", format!("at\n1\n{time}\n"));
        assert_has(&shell.bad(1, &words("write t a.csv --time at")), &["line 3: ", said]);
    }
    assert_eq!(shell.stored("t"), []);
}

#[test]
fn a_row_can_be_as_large_as_its_topic_allows() {
    let shell = Shell::new();
    let line = "x".repeat(1_500_000);
    shell.file("a.txt", &line);
    let error = shell.bad(1, &words("write t a.txt --create"));
    let setting = error.split(' ').find(|word| word.starts_with("max.message.bytes=")).unwrap();
    shell.good(&["create", "t", setting]);
    shell.good(&words("write t a.txt"));
    assert_eq!(shell.fed(&words("write t"), line.as_bytes()).code, 0);
    assert!(shell.values("t") == [line.as_str(); 2]);
}

#[cfg(unix)]
#[test]
fn a_pipe_that_is_named_as_a_file_is_stored_whole() {
    let shell = Shell::new();
    let ran = shell.script("yes $(printf %0999d 0) | head -n 1000 | \"$L\" write t /dev/stdin --create");
    assert_eq!((ran.code, shell.stored("t").len()), (0, 1_000), "{}", ran.err);
}

#[cfg(unix)]
#[test]
fn endless_and_oversized_input_is_refused_within_512_mib() {
    let shell = Shell::new();
    shell.good(&words("create t"));
    let endless = |text: &str| format!("tr '\\0' '{text}' </dev/zero");
    let long = |text: &str| format!("yes '{text}' | head -c 9000000 | tr -d '\\n'");
    for (input, options, said) in [
        (endless("x"), "", "line 1: it is longer than 32 MiB"),
        (endless("x"), "--format jsonl", "line 1: it is longer than 32 MiB"),
        (format!("printf 'a;b\\n1;'; {}", endless("x")), "--key a", "line 2: it is longer than 32 MiB"),
        (
            "printf 'a,b\\n1,\"x\\n'; yes $(printf %0999d 0)".to_owned(),
            "--key a",
            "line 2: a quote is not closed",
        ),
        (
            format!("echo a,b; {}; echo", long(",,,,,,,,")),
            "--key a",
            "line 2: it has more than 65,536 fields",
        ),
        (
            format!("printf '{{\"a\":['; {}; echo '0]}}'", long("0,0,0,0,")),
            "--format jsonl",
            "line 1: it needs",
        ),
        ("yes $(printf %099999d 0)".to_owned(), "/dev/stdin", "pass them as standard input"),
    ] {
        let ran = shell.script(&format!("({input}) | (ulimit -v 524288; exec \"$L\" write t {options})"));
        assert_eq!(ran.code, 1, "{input}: {}", ran.err);
        assert_has(&ran.err, &[said]);
    }
    assert_eq!(shell.stored("t"), []);
}

#[test]
fn a_table_on_standard_input_is_stored_as_it_arrives() {
    let utf16 = |text: &str| text.encode_utf16().flat_map(u16::to_le_bytes).collect::<Vec<u8>>();
    for (options, start) in
        [("--format csv", b"a;b\n1;2\n".to_vec()), ("--key b", utf16("\u{feff}a,b\n1,2\n"))]
    {
        let shell = Shell::new();
        shell.good(&words("create t flush.ms=1"));
        let mut writer = shell.start(&words(&format!("write t {options}")));
        let mut input = writer.child.stdin.take().unwrap();
        input.write_all(&start).unwrap();
        shell.wait_for("t", 1);
        drop(input);
        assert_has(&writer.wait().out, &["stored 1 records", "header (line 1): a, b"]);
        assert_eq!(shell.values("t"), ["1,2"]);
    }
}

#[cfg(unix)]
#[test]
fn endless_standard_input_ends_when_the_store_takes_no_more() {
    let shell = Shell::new();
    shell.good(&words("create t"));
    let ran = shell.script("yes $(printf %0999d 0) | (trap '' XFSZ; ulimit -f 4000; exec \"$L\" write t)");
    assert_eq!(ran.code, 1);
    let stored = ran.err.rsplit("; ").next().unwrap().split(' ').next().unwrap().replace(',', "");
    assert_eq!(stored, shell.stored("t").len().to_string(), "{}", ran.err);
}

#[test]
fn spaces_are_kept_unless_trim_is_given_and_times_in_unknown_units_are_refused() {
    let shell = Shell::new();
    shell.file("spaces.csv", "id,note\n\" a\",\" x \"\n a , y \n");
    shell.good(&words("write t spaces.csv --key id --create"));
    assert_eq!(shell.values("t"), [" a, x ", " a , y "]);
    assert_eq!(shell.stored("t")[1].key.as_deref(), Some(&b" a "[..]));
    shell.good(&words("write trimmed spaces.csv --key id --trim --create"));
    assert_eq!(shell.values("trimmed"), ["a,x", "a,y"]);
    assert_eq!(shell.stored("trimmed")[1].key.as_deref(), Some(&b"a"[..]));
    for time in ["20261302030405", "639029196000000000"] {
        shell.file("times.csv", format!("id,at\na,{time}\n"));
        assert_has(
            &shell.bad(1, &words("write t times.csv --time at")),
            &["line 2", "seconds or milliseconds"],
        );
    }
}
