//! The commands `archive`, `history`, `restore` and `repair`.

use std::fs;

use logstead::{Acks, Record, Store};

use crate::shell::{assert_has, flip_last_byte, orders, words};

#[test]
fn a_deleted_topic_comes_back_from_an_earlier_round() {
    let shell = orders();
    shell.good(&words("alter orders retention.bytes=0"));
    let records = shell.good(&words("read orders"));
    assert_has(&shell.good(&words("archive safe")), &["safe is up to date: round 1 of "]);
    assert_eq!(shell.json(&words("archive safe"))["round"], 1);
    shell.good(&words("delete orders"));
    shell.good(&words("archive safe"));
    assert_has(&shell.good(&words("history safe --verify")), &["ROUND", "\n    2  ", "nothing is damaged"]);
    assert_eq!(shell.json(&words("history safe --round 1"))[0]["end_offset"], 3);

    let ran = shell.run(&words("-d new restore safe --round 1 --topic orders"));
    assert_has(&ran.out, &["new is restored from round 1 of ", "2 partitions"]);
    assert_has(&ran.err, &["retention deletes records of orders", "--keep-all"]);
    assert_eq!(shell.good(&words("-d new read orders")), records);
    for line in ["from-kafka orders new", "restore-topic orders new"] {
        shell.run(&words("delete orders"));
        let ran = shell.run(&words(line));
        assert_eq!(ran.code, 0, "{}", ran.err);
        assert_has(&ran.err, &["retention deletes records of orders"]);
        assert_eq!(shell.good(&words("read orders")), records);
        assert_eq!(shell.good(&["topics"]), shell.good(&words("-d new topics")));
    }
    assert_eq!(shell.json(&words("-d later restore safe --to 2999-01-01 --keep-all"))["round"], 2);

    assert_has(&shell.bad(1, &words("-d new archive safe")), &["another store", "--take-over"]);
    assert_has(
        &shell.good(&words("-d new archive safe --take-over --drop-history")),
        &["2 rounds were removed"],
    );
    assert_eq!(shell.json(&words("history safe")).as_array().unwrap().len(), 1);
}

#[test]
fn what_can_not_be_done_with_an_archive_is_said() {
    let shell = orders();
    shell.good(&words("archive safe"));
    shell.file("file", "");
    fs::create_dir(shell.path("unmounted")).unwrap();
    for (line, said) in [
        ("restore safe", "a restore overwrites nothing"),
        ("-d new restore safe --to 1999-01-01", "all its rounds are later"),
        ("-d new restore safe --to 17", "name a round with --round"),
        ("-d new restore safe --topic other", "has no topic \"other\""),
        ("history nowhere", "it has no rounds"),
        ("history data", "is a store or a checkpoint, not an archive"),
        ("archive data/inside", "it is inside the store"),
        ("-d unmounted archive other", "it is empty"),
        ("archive safe --keep 6mo", "in days"),
        ("-d new restore safe --to 2026-01-02T15:04[Europe/Berln]", "offset from UTC"),
        ("restore-topic other data", "there is no topic \"other\""),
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

#[test]
fn a_damaged_archive_is_restored_with_a_list_of_the_losses_and_a_lost_object_is_sent_again() {
    let shell = orders();
    shell.good(&words("archive safe"));
    let pieces = fs::read_dir(shell.path("safe/pieces")).unwrap().map(|file| file.unwrap().path());
    let piece = pieces.max_by_key(|path| fs::metadata(path).unwrap().len()).unwrap();
    flip_last_byte(&piece);
    assert_has(&shell.bad(1, &words("-d new restore safe")), &["--accept-loss"]);
    let ran = shell.run(&words("-d new restore safe --accept-loss --keep-all"));
    assert_eq!((ran.code, ran.err.as_str()), (0, "logstead: lost: orders-0: the offsets 0..3\n"));
    assert_eq!(shell.objects(&words("-d new read orders")).len(), 1);

    fs::remove_file(piece).unwrap();
    assert_has(&shell.bad(1, &words("archive safe")), &["missing"]);
    shell.good(&words("archive safe"));
    shell.good(&words("-d whole restore safe --keep-all"));
    assert_eq!(shell.good(&words("-d whole read orders")), shell.good(&words("read orders")));
}

#[cfg(unix)]
#[test]
fn following_outlives_the_reader_of_its_output_and_ends_with_a_last_round() {
    let shell = orders();
    // The pipe has no reader from the start. The archive has its first round when `history` succeeds.
    let ran = shell.script(
        "mkfifo pipe; exec 3<>pipe 4>pipe 3<&-; $L archive safe --follow --every 1h >&4 & \
         until $L history safe >/dev/null 2>&1; do :; done; \
         echo last | $L write late --create; kill -TERM $!; wait $!",
    );
    assert_eq!(ran.code, 0, "{}", ran.err);
    shell.good(&words("-d new restore safe --keep-all"));
    assert_eq!(shell.good(&words("-d new read late")), "last\n");
}

#[cfg(unix)]
#[test]
fn a_link_into_the_store_and_a_time_in_an_unknown_zone_are_refused() {
    let shell = orders();
    assert_has(&shell.script("ln -s data link; $L archive link/safe").err, &["it is inside the store"]);
    assert_has(
        &shell.script("TZ=Europe/Berln $L -d new restore safe --to 2026-01-02").err,
        &["TZ is not known"],
    );
}

#[cfg(unix)]
#[test]
#[ignore = "it needs root; .ci/run runs it"]
fn what_root_writes_belongs_to_the_owner_of_the_directory() {
    let shell = orders();
    fs::create_dir(shell.path("service")).unwrap();
    std::os::unix::fs::chown(shell.path("service"), Some(65_534), Some(65_534)).unwrap();
    let ran = shell.script(
        "$L archive service/safe --keep 9d && $L backup service/copy && \
         $L -d service/new restore service/safe --keep-all && echo others: && find service ! -uid 65534",
    );
    assert!(ran.out.ends_with("others:\n"), "{} {}", ran.out, ran.err);
}

#[test]
fn a_damaged_setting_of_how_long_history_is_kept_is_reported() {
    let shell = orders();
    shell.good(&words("archive safe --keep 7d"));
    shell.good(&words("history safe --verify"));
    fs::write(fs::read_dir(shell.path("safe/keep")).unwrap().next().unwrap().unwrap().path(), "logstead")
        .unwrap();
    assert_has(&shell.bad(1, &words("history safe --verify")), &["keep/", "nothing is pruned"]);
}
