//! The commands `archive`, `history`, `restore` and `repair`.

use std::fs;

use logstead::{Acks, Record, Store};

use crate::shell::{assert_has, flip_last_byte, orders, words};

#[test]
fn a_deleted_topic_comes_back_from_an_earlier_round() {
    let shell = orders();
    let records = shell.good(&words("read orders"));
    assert_has(&shell.good(&words("archive safe")), &["safe is up to date: round 1 of "]);
    assert_eq!(shell.json(&words("archive safe"))["round"], 1);
    shell.good(&words("delete orders"));
    shell.good(&words("archive safe"));
    assert_has(&shell.good(&words("history safe --verify")), &["ROUND", "\n    2  ", "nothing is damaged"]);
    assert_eq!(shell.json(&words("history safe --round 1"))[0]["end_offset"], 3);

    // The records are from 1970.
    let ran = shell.run(&words("-d new restore safe --round 1 --topic orders"));
    assert_has(&ran.out, &["new is restored from round 1 of ", "2 partitions"]);
    assert_has(&ran.err, &["retention deletes records of orders", "--keep-all"]);
    assert_eq!(shell.good(&words("-d new read orders")), records);
    shell.good(&words("-d data from-kafka orders new"));
    assert_eq!(shell.good(&words("read orders")), records);
    assert_eq!(shell.json(&words("-d later restore safe --to 2999-01-01 --keep-all"))["round"], 2);

    assert_has(&shell.bad(1, &words("-d new archive safe")), &["another store", "--take-over"]);
    shell.good(&words("-d new archive safe --take-over --drop-history"));
    assert_eq!(shell.json(&words("history safe")).as_array().unwrap().len(), 1);
}

#[test]
fn what_can_not_be_done_with_an_archive_is_said() {
    let shell = orders();
    shell.good(&words("archive safe"));
    shell.file("file", "");
    for (line, said) in [
        ("restore safe", "a restore overwrites nothing"),
        ("-d new restore safe --to 1999-01-01", "all its rounds are later"),
        ("-d new restore safe --to 17", "name a round with --round"),
        ("-d new restore safe --topic other", "has no topic \"other\""),
        ("history nowhere", "it has no rounds"),
        ("history data", "is a store or a checkpoint, not an archive"),
        ("archive data/inside", "it is inside the store"),
        ("archive file", "check its name"),
        ("archive s3://bucket", "examples/programs/s3_archive"),
        ("-d nowhere repair --from safe", "nowhere is not a store"),
    ] {
        assert_has(&shell.bad(2, &words(line)), &[said]);
    }
    assert!(!shell.path("new").exists() && !shell.path("nowhere").exists());
    let piece = fs::read_dir(shell.path("safe/pieces")).unwrap().next().unwrap().unwrap();
    flip_last_byte(&piece.path());
    for line in ["history safe --verify", "-d new restore safe"] {
        assert_has(&shell.bad(1, &words(line)), &[piece.file_name().to_str().unwrap()]);
    }
}

#[test]
fn a_repair_shows_its_plan_and_acts_only_on_request() {
    let shell = orders();
    let (records, log) =
        (shell.good(&words("read orders")), shell.store().join("orders-0").join("00000000000000000000.log"));
    shell.good(&words("archive safe"));
    shell.good(&words("backup copy"));
    for from in ["safe", "copy"] {
        flip_last_byte(&log);
        assert_has(&shell.good(&["repair", "--from", from]), &["to repair: byte 0 of ", "add --execute"]);
        assert_has(&shell.bad(1, &words("read orders")), &["logstead repair"]);
        assert_has(&shell.run(&["verify"]).out, &["logstead repair --from"]);
        assert_has(&shell.good(&["repair", "--from", from, "--execute"]), &["nothing is damaged any more"]);
        assert_eq!(shell.good(&words("read orders")), records);
    }
    flip_last_byte(&log);
    let ran = shell.run(&words("repair --execute"));
    assert_eq!(ran.code, 1);
    assert_has(&ran.out, &["lost: orders-0: the offsets 0..3", "--accept-loss"]);
    assert_eq!(shell.json(&words("repair --execute --accept-loss"))["lost"][0]["end_offset"], 3);
    assert_eq!(shell.good(&["repair"]), "nothing is damaged\n");
}

#[test]
fn a_second_process_follows_a_writer_and_the_report_shows_what_the_archive_lacks() {
    let shell = orders();
    let store =
        Store::options().maintenance(logstead::admin::Maintenance::Manual).open(shell.store()).unwrap();
    let partition = store.topic("orders").unwrap().partition(1).unwrap();
    let append = || partition.append([Record::to("orders").value("more")], None, Acks::All).unwrap();
    let mut follower = shell.start(&words("archive safe --follow --every 20ms"));
    assert_eq!(follower.line(), "round 1");
    append();
    assert_eq!(follower.line(), "round 2");
    follower.kill();
    append();
    assert_eq!(shell.json(&words("report --archive safe"))["archive"]["lacking_offsets"], 1);
    assert_has(
        &shell.good(&words("report --archive safe")),
        &["<h2>Archive</h2>", "Round 2 of", "lacks the newest 1"],
    );
}
