//! Files as people really have them: joined, compressed, exported, or with a few bad rows. Each is read as it is meant,
//! or refused with the cause, as a file, as standard input and with `--follow`.

use crate::shell::{Ran, Shell, assert_has, orders, words};

/// Writes `bytes` to the topic `file` from a file, and to the topic `input` from standard input.
fn both_ways(shell: &Shell, bytes: impl AsRef<[u8]>, options: &str) -> [(&'static str, Ran); 2] {
    shell.file("rows", &bytes);
    let from_file = shell.run(&words(format!("write file rows --create {options}").trim_end()));
    let from_input = shell.fed(&words(format!("write input --create {options}").trim_end()), bytes.as_ref());
    [("file", from_file), ("input", from_input)]
}

#[track_caller]
fn assert_refused(bytes: impl AsRef<[u8]>, options: &str, said: &[&str]) {
    for (_, ran) in both_ways(&Shell::new(), bytes, options) {
        assert_eq!(ran.code, 1, "{}{}", ran.out, ran.err);
        assert_has(&ran.err, said);
    }
}

#[test]
fn a_time_with_two_readings_is_refused_until_its_format_is_named() {
    for (text, options) in
        [("id,at\na,202603140930\n", "--time at"), ("{\"at\":202603140930}\n", "--time at --format jsonl")]
    {
        assert_refused(text, options, &["2026-03-14T09:30", "1976-06-02", "--time-format %Y%m%d%H%M"]);
        let shell = Shell::new();
        for (topic, ran) in both_ways(&shell, text, &format!("{options} --time-format %Y%m%d%H%M")) {
            assert_eq!(shell.stored(topic)[0].time_ms, 1_773_480_600_000, "{}", ran.err);
        }
    }
}

#[test]
fn no_command_reads_or_prints_times_in_an_unknown_time_zone() {
    let shell = orders();
    shell.file("a.csv", "at\n2026-03-14 09:30\n");
    let run = |line, zone| crate::shell::ran(shell.command(&words(line)).env("TZ", zone).output().unwrap());
    let write = "write t a.csv --time at --create";
    for line in [write, "read orders --show time", "read orders --from -1d", "describe orders", "report"] {
        let ran = run(line, "Europe/Berlim");
        assert_eq!((ran.code, ran.out.as_str()), (2, ""), "{line}");
        assert_has(&ran.err, &["\"Europe/Berlim\" in TZ is not known"]);
    }
    assert_eq!(run(write, "Europe/Berlin").code, 0);
    assert!(shell.stored("t").iter().map(|record| record.time_ms).eq([1_773_477_000_000]));
}

#[test]
fn the_command_has_its_own_time_zones() {
    assert!(jiff::tz::TimeZoneDatabase::bundled().get("Europe/Berlin").is_ok());
}

#[test]
fn months_dotted_days_and_the_clocks_of_file_names_are_times() {
    const APRIL_MS: i64 = 1_775_001_600_000;
    for (times, options, ms) in [
        ("2026-04|2026/04|04/2026|Apr 2026|April 2026|01.04.2026|1.4.2026|1. 4. 2026", "", APRIL_MS),
        (
            "2026-04-01 10-05|2026-04-01T10-05-00|2026-04-01_10-05|1.4.2026 10.05.00",
            "",
            APRIL_MS + 36_300_000,
        ),
        ("2026-04-01T10-05:00|2026-04-01T10:00-05", "", APRIL_MS + 54_000_000),
        ("1775001600.750|1775001600.75", " --time-format %s%.f", APRIL_MS + 750),
    ] {
        let (shell, text) = (Shell::new(), format!("at\n{}\n", times.replace('|', "\n")));
        for (topic, ran) in both_ways(&shell, text, &format!("--time at{options}")) {
            let stored = Vec::from_iter(shell.stored(topic).iter().map(|record| record.time_ms));
            assert_eq!(stored, vec![ms; times.split('|').count()], "{times}: {}", ran.err);
        }
    }
    assert_refused("at\n03.04.2026\n03.14.2026\n", "--time at", &["line 3: ", "--time-format"]);
}

#[test]
fn keys_and_times_can_be_nested_in_json() {
    let text = r#"{"user":{"id":"ann"},"meta":{"at":"1970-01-02T00:00:00Z"}}
        {"user.id":"ann","user":{"id":"bob"},"meta":{"at":{"$date":"1970-01-02T00:00:00Z"}}}
        {"user":{"id":"ann"},"meta.at":{"$date":{"$numberLong":"86400000"}}}
        {"user":{"id":"ann"},"meta":{"at":{"$date":86400000}}}"#;
    let (shell, options) = (Shell::new(), "--format jsonl --key user.id --time meta.at");
    for (topic, ran) in both_ways(&shell, text, options) {
        let stored =
            Vec::from_iter(shell.stored(topic).into_iter().map(|record| (record.key, record.time_ms)));
        assert_eq!(stored, vec![(Some(b"ann".to_vec()), 86_400_000); 4], "{}", ran.err);
    }
    assert_refused(r#"{"user":"id","meta":{"at":1}}"#, options, &["line 1: it has no field \"user.id\""]);
}

#[test]
fn text_in_a_code_page_is_stored_only_if_the_user_names_it() {
    let text = b"id,text\n1,\xe8\xe1stka \xf8\xedjen\n";
    for (_, ran) in both_ways(&Shell::new(), text, "--key id") {
        assert_has(&ran.err, &["line 2: not text in a known encoding", "--encoding"]);
        assert!(ran.code == 1 && !ran.err.contains("125"), "{}", ran.err);
    }
    let shell = Shell::new();
    for (topic, ran) in both_ways(&shell, text, "--key id --encoding windows-1250") {
        assert_eq!(shell.values(topic), ["1,částka říjen"], "{}", ran.err);
    }
    assert_refused(b"id\n\x82\n", "--key id --encoding shift_jis", &["line 2: not text"]);
}

#[test]
fn spaces_beside_quotes_are_no_part_of_the_field() {
    let shell = Shell::new();
    let text = "\"id\", \"a\", \"b\"\n1, \" x, y\" , \"two\nlines\"\n\"2\" ,z, \",\"\n3,,";
    for (topic, ran) in both_ways(&shell, text, "--key id") {
        assert_eq!(shell.values(topic), ["1,\" x, y\",\"two\nlines\"", "2,z,\",\"", "3,,"], "{}", ran.err);
    }
}

#[test]
fn an_export_is_recognized_without_its_format() {
    let (from, to) = (orders(), Shell::new());
    let export = from.good(&words("read orders --format json"));
    for (topic, ran) in both_ways(&to, format!("\u{feff}\r\n{export}"), "") {
        assert_eq!(to.stored(topic), from.stored("orders"), "{}", ran.err);
    }
    to.file("a.jsonl", &export);
    to.good(&words("write named a.jsonl --create"));
    assert_eq!(to.stored("named"), from.stored("orders"));
    to.good(&words("write lines a.jsonl --create --format jsonl"));
    assert!(to.values("lines").iter().eq(export.lines()));
}

#[test]
fn an_export_that_would_lose_its_keys_is_refused() {
    let shell = orders();
    for (name, read, write, said) in [
        ("a.jsonl", "--json", " --key key", "--format records"),
        ("a.jsonl", "--json", " --follow", "--format records"),
        ("a.jsonl", "--json --readable", "", "--format jsonl"),
        ("a.csv", "--format csv", "", "--format json"),
    ] {
        shell.file(name, shell.good(&words(&format!("read orders {read}"))));
        assert_has(&shell.bad(1, &words(&format!("write copy {name} --create=2{write}"))), &[said]);
    }
    assert_eq!(shell.stored("copy"), []);
}

#[test]
fn files_that_were_joined_give_the_rows_of_each() {
    for text in [
        "id,n\na,1\nid,n\nb,2\n",
        "\u{feff}id;n\r\na;1\r\n\u{feff}\"ID\"; n\r\nb;2\r\n\x1a",
        "id,n\na,1\nid,n\nb,2\x1a",
        "Stock\n\nid,n,\na,1,\nid,n,\n\u{feff}b,2,\n",
    ] {
        let shell = Shell::new();
        for (topic, ran) in both_ways(&shell, text, "--key id --time n") {
            assert_has(&ran.out, &["left out: repetitions of the header: 1"]);
            assert_eq!(shell.values(topic), ["a,1", "b,2"]);
        }
    }
    let shell = Shell::new();
    for (topic, ran) in both_ways(&shell, "\u{feff}{}\r\n\u{feff}{}\r\n\x1a", "--format jsonl") {
        assert_eq!(shell.values(topic), ["{}", "{}"], "{}", ran.err);
    }
}

#[test]
fn a_row_with_some_names_of_columns_is_a_record() {
    let shell = Shell::new();
    for (topic, _) in both_ways(&shell, "id,no\nid,id\nno,\n", "--format csv") {
        assert_eq!(shell.values(topic), ["id,id", "no,"]);
    }
}

#[test]
fn a_header_that_comes_again_in_a_followed_file_is_no_record() {
    let shell = Shell::new();
    // Each run stops at the last line, so the second one continues in the middle of the file.
    for text in ["id,n\na,1\nend\n", "id,n\na,1\nid,n\nb,2\nend\n"] {
        shell.file("a.csv", text);
        assert_has(&shell.run(&words("write t a.csv --follow --create")).err, &["it has 1 fields"]);
    }
    assert_eq!(shell.values("t"), ["a,1", "b,2"]);
}

#[test]
fn tables_that_do_not_belong_together_are_refused_even_with_skip_invalid() {
    for (text, said) in [
        ("id,n\na,1\nn,id\n2,b\n", "line 3: it has the columns of the header in another order"),
        ("May,\nid,n\na,1\nJune,\n\nid,n\nb,2\n", "line 4: it can be a row, or the title"),
        ("id,id\na,1\n", "line 1: two columns are named \"id\""),
        ("id,n\na,\"1\nb,2\nc,\"3\" m\n", "line 2: a field has text after its closing quote"),
        ("id,n\na,\"1\nb,2\n", "line 2: a quote is never closed"),
    ] {
        assert_refused(text, "--key id --skip-invalid", &[said]);
    }
    let shell = Shell::new();
    shell.file("a.csv", "id,n\na,1\nn,id\n2,b\n");
    assert_has(&shell.bad(1, &words("write t a.csv --follow --create --skip-invalid")), &["another order"]);
    assert_eq!(shell.values("t"), ["a,1"]);
}

#[test]
fn the_name_of_a_single_column_is_not_dropped_on_a_guess() {
    assert_refused("id\na\nid\n", "--key id", &["line 3: it can be the header again, or a value"]);
}

#[test]
fn a_file_that_is_no_text_is_refused_even_with_skip_invalid() {
    const SAID: [&str; 2] = ["not text in a known encoding", "unpack a compressed file"];
    for bytes in [
        &b"\x1f\x8b\x08\0\0\0\0\0\0\x03"[..],
        b"\x28\xb5\x2f\xfd\x04\x58",
        b"\x04\x22\x4d\x18\x64\x40\xa7",
        b"\xfd7zXZ\0",
        b"BZh91AY&SY\xc1\xc0\x80\xe2\0",
        b"PK\x03\x04\x14\0",
        b"PAR1\x15\x04\x15\x80",
        b"a\0,\0b\0\n\0",
        b"\0a\0,\0b\0\n",
        b"\xff\xfe\0\0a\0\0\0",
    ] {
        let bytes = [bytes, b"\nab\ncd\n"].concat();
        assert_refused(&bytes, "--skip-invalid", &SAID);
        let shell = Shell::new();
        for name in ["a.csv", "a.log"] {
            shell.file(name, &bytes);
            assert_has(&shell.bad(1, &["write", "t", name, "--follow", "--create", "--skip-invalid"]), &SAID);
        }
    }
    assert_refused(b"\x2d\x4e\n\0", "", &["line 2: not text"]);
    assert_refused(b"id,n\na,1\nb\0,\x002\0", "--key id", &["line 3: not text"]);
    assert_refused(b"one\nt\0w\0o\0\n\0", "", &["line 2: not text"]);
}

#[test]
fn utf_16_cannot_be_followed() {
    let shell = Shell::new();
    shell.file("a.csv", b"\xff\xfea\0\n\0b\0\n\0");
    assert_has(&shell.bad(1, &words("write t a.csv --follow --create --skip-invalid")), &["as UTF-8"]);
}

#[test]
fn a_carriage_return_ends_a_row_but_no_plain_line() {
    let shell = Shell::new();
    for (topic, ran) in both_ways(&shell, "id,n\ra,\"1\r\"\r\nb,2\nc,3\r", "--key id") {
        assert_eq!(shell.values(topic), ["a,\"1\r\"", "b,2", "c,3"], "{}", ran.err);
    }
    shell.file("a.csv", "id,n\ra,1\rend\rb");
    assert_has(&shell.bad(1, &words("write t a.csv --follow --create")), &["line 3: it has 1 fields"]);
    assert_eq!(shell.values("t"), ["a,1"]);
    shell.file("a.log", "10%\r100%\ndone\n");
    shell.good(&words("write log a.log --create"));
    assert_eq!(shell.values("log"), ["10%\r100%", "done"]);
    assert_refused("one\rtwo\r", "", &["carriage returns but no line feed"]);
}

#[test]
fn skip_invalid_stores_the_valid_rows_and_lists_the_others() {
    let large = "x".repeat(2 << 20);
    let table = format!("id,at\na,1\nb,NA\nc\n{large},2\nd,3\n");
    let objects = format!("\n{{\"at\":1}}\n{{\"at\":null}}\n{{\n{{\"at\":2,\"{large}\":0}}\n{{\"at\":3}}\n");
    for (text, options) in [(table, "--time at"), (objects, "--time at --format jsonl")] {
        assert_refused(&text, options, &["line 3: ", "--skip-invalid"]);
        let shell = Shell::new();
        for (topic, ran) in both_ways(&shell, &text, &format!("{options} --skip-invalid")) {
            assert_has(&ran.err, &["line 3: at ", "line 4: ", "line 5: it needs"]);
            assert_has(&ran.out, &["stored 2 records", "left out: invalid rows: 3"]);
            assert!(shell.stored(topic).iter().map(|record| record.time_ms).eq([1_000, 3_000]));
        }
    }
}

#[test]
fn a_skipped_row_of_several_lines_is_listed_with_all_of_them() {
    for (_, ran) in both_ways(&Shell::new(), "id,n\n\"a,1\nb,2\nc,3\"\nd,4\n", "--key id --skip-invalid") {
        assert_has(&ran.err, &["lines 2 to 4 are left out"]);
    }
}

#[test]
fn a_file_without_a_valid_row_is_refused_even_with_skip_invalid() {
    let shell = Shell::new();
    shell.file("a.jsonl", "{\"id\":1}\n");
    assert_has(
        &shell.bad(1, &words("write t a.jsonl --key di --skip-invalid --create")),
        &["no row is valid"],
    );
    assert!(!shell.store().exists());
}

#[cfg(unix)]
#[test]
fn an_interrupted_import_with_skipped_rows_stores_each_valid_row_once() {
    let shell = Shell::new();
    let row = |n: usize| format!("{n:0900},{}\n", if n % 500 == 7 { "NA" } else { "1" });
    let part = |first: usize| "id,at\n".to_owned() + &(first..first + 1_000).map(row).collect::<String>();
    shell.file("a.csv", [0, 1_000, 2_000].map(part).concat());
    let line = "write t a.csv --time at --skip-invalid --create";
    let full = shell.script(&format!("trap '' XFSZ; ulimit -f 3000; exec \"$L\" {line}"));
    assert_has(&full.err, &["repeat the command"]);
    let ran = shell.run(&words(line));
    assert_has(&ran.out, &["were stored before", "invalid rows: 6"]);
    assert_eq!(ran.err.lines().count(), 6, "{}", ran.err);
    let valid = (0..3_000).filter(|n| n % 500 != 7).map(row);
    assert!(shell.values("t").into_iter().map(|value| value + "\n").eq(valid));
}

#[test]
fn a_week_is_not_taken_for_the_first_day_of_its_year() {
    assert_refused("id,at\n1,2026-11\n", "--time at --time-format %Y-%W", &["does not fit"]);
}

#[test]
fn the_inside_of_a_field_in_an_invalid_row_does_not_become_a_row() {
    let text = "id,a,b\n1,a,b\n2,\"x\"y,\"first\n9,inside,it\nlast\"\n";
    assert_refused(text, "--key id --skip-invalid", &["line 3"]);
}

#[test]
fn a_zone_is_never_taken_for_a_clock_nor_a_clock_for_a_zone() {
    const TEN_UTC_MS: i64 = 1_773_482_400_000;
    for (time, format) in [
        ("2026-03-14T10:00:00Z", Some("%Y-%m-%dT%H:%M:%SZ")),
        ("14/03/2026 10:00 UTC", Some("%d/%m/%Y %H:%M UTC")),
        ("Mar 14 10:00:00 UTC 2026", Some("%b %d %H:%M:%S UTC %Y")),
        ("2026-03-14 05:00 -0500", None),
        ("2026-03-14 06:00 America/New_York", None),
        ("2026-03-14 05:00:00-05:00", None),
        ("2026-03-14 05:00-05:00", Some("%Y-%m-%d %H:%M%:z")),
    ] {
        let shell = Shell::new();
        shell.file("a.csv", format!("at\n{time}\n"));
        let mut line = words("write t a.csv --time at --create");
        line.extend(format.into_iter().flat_map(|format| ["--time-format", format]));
        let ran = crate::shell::ran(shell.command(&line).env("TZ", "Europe/Berlin").output().unwrap());
        assert_eq!((ran.code, shell.stored("t")[0].time_ms), (0, TEN_UTC_MS), "{time}");
    }
    for slot in
        ["14:00-15:30", "09:00-10", "0900-1030", "9:00 AM-10:30", "09:00:00-10:00:00", "14:00:00-15:30"]
    {
        assert_refused(format!("at\n2026-03-14 {slot}\n"), "--time at", &["a second clock"]);
    }
}

#[test]
fn plain_lines_of_joined_files_lose_their_marks_and_mixed_encodings_are_refused() {
    let shell = Shell::new();
    for (topic, ran) in both_ways(&shell, "\u{feff}one\r\n\u{feff}two\r\n\x1a", "") {
        assert_eq!(shell.values(topic), ["one", "two"], "{}", ran.err);
    }
    let mut mixed = Vec::from_iter("\u{feff}one\r\n".encode_utf16().flat_map(u16::to_le_bytes));
    mixed.extend(b"four\r\n");
    assert_refused(mixed, "", &["line 2: ", "known encoding"]);
}
