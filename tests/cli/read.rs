//! The command `read`.

use std::io::{BufRead, BufReader, Read};
use std::process::Stdio;
use std::time::Duration;

use logstead::{Acks, ProducerConfig, Record, Store, TopicConfig};
use serde_json::json;

use crate::common::{self, Random};
use crate::shell::{Shell, assert_has, orders, words};

#[test]
fn records_are_chosen_by_offset_time_key_and_text() {
    let shell = orders();
    let escaped = "\\u{1b}[31m\\n3\n";
    assert_eq!(shell.good(&["read", "orders"]), format!("2 apples\n=1+1\n{escaped}null\n"));
    assert_eq!(shell.good(&["read", "orders", "--from", "2"]), escaped);
    assert_eq!(shell.good(&["read", "orders", "--to", "1970-01-01 01:00"]), "2 apples\n");
    assert_eq!(shell.good(&["read", "orders", "--from", "1970-01-01T01:45:00Z"]), escaped);
    assert_eq!(shell.good(&["read", "orders", "--from", "-1h"]), "");
    assert_eq!(shell.good(&["read", "orders", "--partition", "1"]), "null\n");
    assert_eq!(shell.good(&["read", "orders", "--key", "alice"]), format!("2 apples\n{escaped}"));
    assert_eq!(shell.good(&["read", "orders", "--grep", "appl"]), "2 apples\n");
    // The last records of both partitions by time.
    assert_eq!(shell.good(&["read", "orders", "--last", "2"]), format!("null\n{escaped}"));
    assert_eq!(shell.good(&["read", "orders", "--last", "1", "--key", "bob"]), "=1+1\n");
    assert_eq!(shell.good(&["read", "orders", "--last", "0"]), "");
}

#[test]
fn records_are_printed_in_four_formats() {
    let shell = orders();
    let line = shell.good(&["read", "orders", "--to", "1", "--partition", "0", "--show", "all"]);
    assert_eq!(line, "1970-01-01 00:00:00.000\t0\t0\talice\tby=shop\t2 apples\n");
    let line = shell.good(&["read", "orders", "--to", "1", "--partition", "0", "--format", "json"]);
    let expected = r#"{"type":"record","partition":"orders-0","offset":0,"timestamp":0,"key":"YWxpY2U=","value":"MiBhcHBsZXM=","headers":[["by","c2hvcA=="]],"timestamp_type":"CreateTime","committed":true}"#;
    assert_eq!(line.trim_end(), expected);
    let table = shell.good(&["read", "orders", "--format", "csv"]);
    let rows: Vec<csv::StringRecord> =
        csv::Reader::from_reader(table.as_bytes()).records().map(Result::unwrap).collect();
    assert_eq!(&rows[1], &["0", "1", "1970-01-01 01:00:00.000", "bob", "by=shop", "'=1+1"][..]);
    assert_eq!(&rows[2][5], "\\u{1b}[31m\n3");
    assert_eq!(shell.good(&["read", "orders", "--from", "2", "--format", "raw"]), "\x1b[31m\n3\n");
}

#[test]
fn a_reader_follows_the_program_that_writes() {
    let shell = orders();
    let store = Store::open(shell.store()).unwrap();
    let mut command = shell.command(&["read", "orders", "--last", "1", "--follow"]);
    let mut reader = command.stdout(Stdio::piped()).spawn().unwrap();
    let mut lines = BufReader::new(reader.stdout.take().unwrap()).lines();
    assert_eq!(lines.next().unwrap().unwrap(), "\\u{1b}[31m\\n3");
    let partition = store.topic("orders").unwrap().partition(1).unwrap();
    partition.append([Record::to("orders").value("news")], None, Acks::All).unwrap();
    assert_eq!(lines.next().unwrap().unwrap(), "news");
    reader.kill().unwrap();
    reader.wait().unwrap();

    // While the store is in use, a change is refused, and the error names the process.
    let said = shell.bad(2, &["delete", "orders"]);
    assert!(said.contains("is in use by") && said.contains("stop that program"), "{said}");
    shell.good(&["backup", "beside"]);
    assert_eq!(shell.good(&["-d", "beside", "read", "orders"]), shell.good(&["read", "orders"]));
}

#[test]
fn whoever_closes_the_pipe_has_read_enough() {
    let shell = Shell::new();
    let rows: String = (0..50_000).map(|n| format!("line {n}\n")).collect();
    shell.file("lines.txt", rows);
    shell.good(&["write", "lines", "lines.txt", "--create"]);
    let mut command = shell.command(&["read", "lines"]);
    let mut reader = command.stdout(Stdio::piped()).stderr(Stdio::piped()).spawn().unwrap();
    let mut first = [0; 6];
    reader.stdout.take().unwrap().read_exact(&mut first).unwrap();
    let output = reader.wait_with_output().unwrap();
    assert_eq!((&first, output.status.code()), (b"line 0", Some(0)));
    assert!(output.stderr.is_empty());
}

#[test]
fn times_choose_and_describe_records_in_any_order() {
    let (shell, mut random) = (Shell::new(), Random(common::seed()));
    let store = Store::open(shell.store()).unwrap();
    let topic = store.create_topic("t", TopicConfig::keep_all().segment_bytes(1_000)).unwrap();
    let seconds: Vec<u64> = (0..200).map(|_| 1 + random.below(58)).collect();
    for second in &seconds {
        let value = second.to_string();
        let record = Record::to(&topic).value(&value).timestamp_ms(*second as i64 * 1_000);
        topic.partition(0).unwrap().append([record], None, Acks::Leader).unwrap();
    }
    store.close().unwrap();
    for (from, to) in [(0, 10), (20, 31), (50, 59)] {
        let expected: Vec<_> =
            seconds.iter().filter(|s| (from..to).contains(*s)).map(u64::to_string).collect();
        let line = format!("read t --from 1970-01-01T00:00:{from:02}Z --to 1970-01-01T00:00:{to:02}Z");
        assert_eq!(Vec::from_iter(shell.good(&words(&line)).lines()), expected);
        let last = shell.good(&words(&format!("{line} --last 3")));
        assert_eq!(Vec::from_iter(last.lines()), expected[expected.len().saturating_sub(3)..]);
    }
    let described = &shell.json(&["describe", "t"])["partitions"][0];
    assert_eq!(described["oldest_ms"], seconds.iter().min().unwrap() * 1_000);
    assert_eq!(described["newest_ms"], seconds.iter().max().unwrap() * 1_000);
    assert!(shell.json(&words("describe t --no-times"))["partitions"][0]["newest_ms"].is_null());
}

#[test]
fn a_damaged_marker_is_an_error_and_no_open_transaction() {
    let shell = Shell::new();
    let store = Store::open(shell.store()).unwrap();
    for topic in ["t", "other"] {
        store.create_topic(topic, TopicConfig::keep_all()).unwrap();
    }
    let producer = store.producer().unwrap();
    // The later transactions replace the decision of the first one.
    for topic in ["t"].into_iter().chain(["other"; 10]) {
        let txn = producer.begin().unwrap();
        txn.send(Record::to(topic).value("paid")).unwrap();
        txn.commit().unwrap();
        store.sync().unwrap();
    }
    let log = shell.store().join("t-0/00000000000000000000.log");
    let mut bytes = std::fs::read(&log).unwrap();
    // Zeros may follow the marker, which is the last batch.
    *bytes.iter_mut().rfind(|byte| **byte != 0).unwrap() ^= 4;
    std::fs::write(log, bytes).unwrap();
    for line in ["read t", "read t --last 5"] {
        let error = shell.bad(1, &words(line));
        assert_has(&error, &["the transaction that begins at offset 0"]);
        assert_eq!(error.lines().count(), 1, "{error}");
    }
}

#[test]
fn records_that_are_not_committed_are_printed_only_with_a_mark() {
    let shell = Shell::new();
    let store = Store::open(shell.store()).unwrap();
    store.create_topic("t", TopicConfig::keep_all()).unwrap();
    let producer = store
        .producer_with(ProducerConfig::default().transaction_timeout(Duration::from_millis(i32::MAX as u64)))
        .unwrap();
    let begin = |value: &str| {
        let txn = producer.begin().unwrap();
        txn.send(Record::to("t").value(value)).unwrap().wait().unwrap();
        txn
    };
    begin("paid").commit().unwrap();
    begin("refused").abort().unwrap();
    let open = begin("unsure");
    for line in ["read t", "read t --format raw", "read t --last 5"] {
        let ran = shell.run(&words(line));
        assert_eq!((ran.code, ran.out.as_str()), (0, "paid\n"));
        assert_has(&ran.err, &["wait for an open transaction; --uncommitted"]);
    }
    assert_eq!(shell.run(&words("read t --format csv")).out.lines().count(), 2);
    assert_eq!(shell.run(&words("read t --json --committed")).out.lines().count(), 1);
    assert_eq!(
        shell.good(&words("read t --uncommitted")),
        "committed\tpaid\naborted\trefused\nwaiting\tunsure\n"
    );
    assert_has(
        &shell.good(&words("read t --uncommitted --format csv")),
        &["value,state\n", "refused,aborted\n"],
    );
    assert!(
        shell
            .objects(&["read", "t"])
            .iter()
            .map(|record| record["committed"] == true)
            .eq([true, false, false])
    );

    let mut reader = shell.start(&words("read t --follow"));
    assert_eq!(reader.line(), "paid");
    open.abort().unwrap();
    begin("later").commit().unwrap();
    assert_eq!(reader.line(), "later");
}

#[test]
fn a_reader_follows_into_new_partitions_and_ends_with_its_topic() {
    let shell = orders();
    let mut reader = shell.start(&words("read orders --last 1 --follow"));
    reader.line();
    let store = Store::open(shell.store()).unwrap();
    store.update_topic("orders", store.topic("orders").unwrap().config().partitions(4)).unwrap();
    for (partition, value) in [(3, "in a new one"), (0, "in an old one")] {
        store
            .producer()
            .unwrap()
            .send(Record::to("orders").partition(partition).value(value))
            .unwrap()
            .wait()
            .unwrap();
        assert_eq!(reader.line(), value);
    }
    store.delete_topic("orders").unwrap();
    let ran = reader.wait();
    assert!(ran.code > 0 && ran.err.contains("orders"), "{}", ran.err);
}

#[test]
fn keys_and_values_are_decoded_on_request() {
    let shell = Shell::new();
    let store = Store::open(shell.store()).unwrap();
    let topic = store.create_topic("t", TopicConfig::keep_all()).unwrap();
    let (key, float) = ((-5_i32).to_be_bytes(), (-1.5_f64).to_be_bytes());
    let values = [&b"{ \"id\": 12345678901234567890123,\n \"s\": \"a \\\" b\" }"[..], b"text", &float];
    topic
        .partition(0)
        .unwrap()
        .append(values.map(|v| Record::to(&topic).key(&key).value(v)), None, Acks::All)
        .unwrap();
    store.close().unwrap();
    let printed = shell.good(&words("read t --json --readable"));
    assert_has(&printed, &[r#""value":{"id":12345678901234567890123,"s":"a \" b"},"value_as":"json""#]);
    let kinds =
        shell.objects(&words("read t --readable")).into_iter().map(|record| record["value_as"].clone());
    assert_eq!(Vec::from_iter(kinds), ["json", "text", "base64"]);
    assert_eq!(shell.good(&words("read t --from 2 --show key --key-as i32 --value-as f64")), "-5\t-1.5\n");
    let record = &shell.objects(&words("read t --from 2 --key-as hex --value-as f64"))[0];
    assert_eq!((&record["key"], &record["value"]), (&json!("fffffffb"), &json!(-1.5)));
    let ran = shell.run(&words("read t --from 1 --value-as f64"));
    assert_eq!(ran.out, "text\n-1.5\n");
    assert_has(&ran.err, &["have another type"]);
}

#[cfg(target_os = "linux")]
#[test]
fn the_last_records_of_a_key_need_little_memory_and_only_their_batches_are_read_again() {
    const VALUE_BYTES: usize = 50_000;
    const RECORDS: usize = 1_500;
    let dir = tempfile::tempdir().unwrap();
    let store = Store::open(dir.path()).unwrap();
    let partition = store.create_topic("t", TopicConfig::keep_all()).unwrap().partition(0).unwrap();
    let value = "v".repeat(VALUE_BYTES);
    // Each megabyte has about one record with the key.
    for number in 0..RECORDS {
        let key = (number % 20).to_string();
        partition.append([Record::to("t").key(&key).value(&value)], None, Acks::Leader).unwrap();
    }
    store.close().unwrap();
    // The counters of the shell include those of the command once that has ended.
    let script = r#"ulimit -d 50000 && "$0" -d "$1" read t --key 7 --last 70 && grep rchar /proc/$$/io"#;
    let mut command = std::process::Command::new("sh");
    command.args(["-c", script, env!("CARGO_BIN_EXE_logstead")]).arg(dir.path());
    let output = command.output().unwrap();
    assert!(output.status.success(), "{}", String::from_utf8_lossy(&output.stderr));
    let output = String::from_utf8(output.stdout).unwrap();
    let (records, bytes_read) = output.split_once("rchar: ").unwrap();
    assert_eq!(records.lines().count(), 70);
    let bytes_read: usize = bytes_read.trim().parse().unwrap();
    assert!(bytes_read < RECORDS * VALUE_BYTES * 5 / 4, "{bytes_read}");
}

#[test]
fn no_cell_of_an_export_is_a_formula_wherever_a_spreadsheet_splits_it() {
    let shell = Shell::new();
    let store = Store::open(shell.store()).unwrap();
    let topic = store.create_topic("t", TopicConfig::default()).unwrap();
    let cells = [
        ("sum;=1+1", "sum;'=1+1"),
        ("sum\t@x;-5", "sum\t'@x;'-5"),
        ("a\r\n+b; \"=c\"", "a\r\n'+b;' \"=c\""),
        ("-inf", "'-inf"),
        ("-NaN", "'-NaN"),
        ("-1.5e3", "-1.5e3"),
        ("a;b=c", "a;b=c"),
    ];
    let records = cells.map(|(text, _)| Record::to(&topic).key(text).value(text));
    topic.partition(0).unwrap().append(records, None, Acks::All).unwrap();
    store.close().unwrap();
    let table = shell.good(&words("read t --format csv"));
    let rows = csv::Reader::from_reader(table.as_bytes()).into_records().map(Result::unwrap);
    let printed = Vec::from_iter(rows.map(|row| [row[3].to_owned(), row[5].to_owned()]));
    assert_eq!(printed, cells.map(|(_, cell)| [cell; 2]));
}

#[test]
fn a_key_cannot_reverse_its_line() {
    let shell = Shell::new();
    shell.file("a.csv", "user,amount\nann\u{202e},1250\n");
    shell.good(&words("write t a.csv --create --key user"));
    for line in ["read t --show key", "read t --format csv", "read t --json --readable", "report"] {
        let printed = shell.good(&words(line));
        assert!(printed.contains("202e") && !printed.contains('\u{202e}'), "{line}: {printed}");
    }
}

#[cfg(unix)]
#[test]
fn an_export_to_csv_ends_quietly_when_its_reader_has_enough() {
    let shell = Shell::new();
    shell.file("a.txt", format!("{:0999}\n", 0).repeat(1_000));
    shell.good(&words("write t a.txt --create"));
    let ran = shell.script("(\"$L\" read t --format csv; echo $? >&2) | head -n 1");
    assert_eq!((ran.out.as_str(), ran.err.as_str()), ("partition,offset,time,key,headers,value\n", "0\n"));
}
