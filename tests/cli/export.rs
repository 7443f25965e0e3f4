//! `write --format records` stores what `read --format json` has printed.

use logstead::inspect::{decode_headers, encode_headers};
use logstead::{Acks, IsolationLevel, Record, Store, TopicConfig};

use crate::common::{self, Random};
use crate::shell::{Shell, assert_has, orders, stored, words};

/// Null, empty, text or any bytes.
fn bytes(random: &mut Random) -> Option<Vec<u8>> {
    let (kind, length) = (random.below(5), random.below(200));
    let byte = |_| if kind == 2 { b'a' + random.below(26) as u8 } else { random.next() as u8 };
    (kind > 0).then(|| (0..length * u64::from(kind > 1)).map(byte).collect())
}

/// Fills a topic with plain records, committed and aborted transactions in all codecs, and deletes its start.
fn fill(store: &Store, random: &mut Random) {
    let partitions = 1 + random.below(4);
    store
        .create_topic("t-1", TopicConfig::keep_all().partitions(partitions as u32).segment_bytes(20_000))
        .unwrap();
    let codecs = common::codecs();
    let codec = codecs[random.below(codecs.len() as u64) as usize];
    let producer = store.producer_with(logstead::ProducerConfig::default().compression(codec)).unwrap();
    for _ in 0..random.below(5) {
        let txn = random.one_in(2).then(|| producer.begin().unwrap());
        for _ in 0..random.below(15) {
            let (key, value) = (bytes(random), bytes(random));
            let headers: Vec<_> =
                (0..random.below(4)).map(|_| (bytes(random).unwrap_or_default(), bytes(random))).collect();
            let headers = encode_headers(&headers);
            let time = [-1, 0, i64::MAX, random.below(1 << 41) as i64][random.below(4) as usize];
            let record = Record::to("t-1").partition(random.below(partitions) as i32).timestamp_ms(time);
            let record = record.copied_headers(decode_headers(&headers).unwrap());
            let record = key.as_ref().map_or(record, |key| record.key(key));
            let record = value.as_ref().map_or(record, |value| record.value(value));
            txn.as_ref()
                .map_or_else(|| producer.send(record), |txn| txn.send(record))
                .unwrap()
                .wait()
                .unwrap();
        }
        txn.map_or(Ok(()), |txn| if random.one_in(2) { txn.commit() } else { txn.abort() }).unwrap();
    }
    producer.close().unwrap();
    let end = store.topic("t-1").unwrap().partition(0).unwrap().try_high_watermark().unwrap();
    store.delete_records("t-1", 0, end.min(random.below(3) as i64)).unwrap();
}

#[test]
fn a_random_store_has_the_same_records_after_export_and_import() {
    let seed = common::seed();
    common::in_parallel(common::cases(12, 200), |case| {
        let (from, to, mut random) = (Shell::new(), Shell::new(), Random(seed << 32 | case as u64));
        let store = Store::open(from.store()).unwrap();
        fill(&store, &mut random);
        let expected = stored(&store, "t-1", IsolationLevel::ReadCommitted);
        store.close().unwrap();
        let export = from.good(&words("read t-1 --format json"));
        let file = if random.one_in(2) { "input" } else { "-" };
        let ran =
            to.fed(&["write", "copy", file, "--format", "records", "--create", "--json"], export.as_bytes());
        assert_eq!((ran.code, ran.err.as_str()), (0, ""), "case {case}");
        assert_eq!(to.stored("copy"), expected, "case {case}");
        let summary: serde_json::Value = serde_json::from_str(&ran.out).unwrap();
        assert_eq!(summary["left_out"]["uncommitted"], export.lines().count() - expected.len());
        assert_eq!(Store::open_read_only(to.store()).unwrap().topic_names(), ["copy"]);
    });
}

#[test]
fn a_record_that_just_fits_its_topic_is_imported() {
    let shell = Shell::new();
    let store = Store::open(shell.store()).unwrap();
    let config = TopicConfig::keep_all().max_message_bytes(300);
    let topic = store.create_topic("t", config.clone()).unwrap();
    store.create_topic("copy", config).unwrap();
    let headers = [logstead::header("name", "text")];
    let fits = |size: &usize| {
        let value = vec![b'x'; *size];
        topic
            .partition(0)
            .unwrap()
            .append([Record::to(&topic).value(&value).headers(&headers)], None, Acks::All)
            .is_ok()
    };
    (0..300).rev().find(fits).unwrap();
    store.close().unwrap();
    shell.file("export", shell.good(&words("read t --json")));
    shell.good(&words("write copy export --format records"));
    assert_eq!(shell.stored("copy"), shell.stored("t"));
}

#[test]
fn what_is_no_export_or_does_not_fit_is_refused() {
    let shell = orders();
    shell.good(&words("create copy"));
    let headers = format!(r#"{{"value":null,"headers":[{}["a",null]]}}"#, r#"["a",null],"#.repeat(1_000));
    for (text, said) in [
        (shell.good(&words("read orders --json")).as_str(), "line 4: it belongs to partition 1"),
        (&shell.good(&words("read orders --json --readable")), "line 1: its key or value is decoded"),
        (r#"{"user":"ann"}"#, "no field \"value\""),
        (r#"{"value":"2 apples"}"#, "its value is not base64"),
        (r#"{"value":null,"timestamp":-9223372036854775808}"#, "before 1970"),
        (r#"{"value":null,"partition":-1}"#, "\"partition\" is not"),
        (r#"{"value":null,"headers":[["a"]]}"#, "not a name and a value"),
        (&headers, "up to 1,000"),
    ] {
        shell.file("export", text);
        assert_has(
            &shell.bad(1, &words("write copy export --format records")),
            &[said, "nothing was stored"],
        );
    }
    assert_eq!(shell.stored("copy"), []);
}

#[cfg(unix)]
#[test]
fn an_import_continues_after_a_full_disk_even_if_its_records_were_deleted() {
    let shell = Shell::new();
    let value = "AAAA".repeat(300);
    let line = |n| format!("{{\"partition\":\"t-{}\",\"timestamp\":{n},\"value\":\"{value}\"}}\n", n % 2);
    shell.file("export", (0..3_000).map(line).collect::<String>());
    let full =
        shell.script("trap '' XFSZ; ulimit -f 2000; exec \"$L\" write t export --format records --create");
    assert_has(&full.err, &["repeat the command"]);
    let mut times: Vec<i64> = shell.stored("t").iter().map(|record| record.time_ms).collect();
    assert!((1..3_000).contains(&times.len()), "{}", times.len());
    shell.good(&words("delete t --before 3000"));
    assert_eq!(shell.json(&words("write t export --format records"))["stored_before"], times.len());
    times.extend(shell.stored("t").iter().map(|record| record.time_ms));
    times.sort_unstable();
    assert!(times.into_iter().eq(0..3_000));
}
