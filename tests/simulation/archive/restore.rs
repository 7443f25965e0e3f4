//! A restore gives the right store or an error, and overwrites nothing.

use logstead::archive::Restore;
use logstead::encryption::Key;
use logstead::testing::{FaultKind, FaultOp, SimDisk};
use logstead::{CleanupPolicy, ErrorKind, ProducerConfig, Record, TopicConfig};

use super::support::{
    DATA, Site, append, append_numbered, assert_same, directory, numbered, on_request, values,
};
use crate::common::{Random, cases, sample, seed};

/// A closed store whose last round builds on two others.
fn three_rounds() -> Site {
    let site = Site::new();
    let (store, archiver) = site.archived(on_request());
    for numbers in [0..12, 12..15, 15..24] {
        append_numbered(&store, numbers);
        archiver.wait().unwrap();
    }
    store.close().unwrap();
    site
}

#[test]
fn a_damaged_cut_or_missing_object_is_named_and_never_gives_a_wrong_store() {
    let (site, mut random) = (three_rounds(), Random(seed()));
    let last = site.files("/archive/rounds", "").pop().unwrap();
    for path in site.files("/archive", "") {
        let (good, name) = (site.disk.read_file(&path).unwrap(), path.file_name().unwrap().to_str().unwrap());
        let places =
            (0..cases(3, 30)).map(|_| random.below(good.len() as u64) as usize).chain([0, good.len() - 1]);
        let damaged = places.flat_map(|at| {
            let flipped = [&good[..at], &[good[at] ^ 4], &good[at + 1..]].concat();
            [Some(flipped), Some(good[..at].to_vec())]
        });
        // Nothing tells that the last round has existed.
        for bytes in damaged.chain((path != last).then_some(None)) {
            let site = site.without(|other| *other == path || other.starts_with(DATA));
            bytes.iter().for_each(|bytes| site.disk.write_file(&path, bytes).unwrap());
            let error = site.archive().restore(DATA, Restore::latest().options(site.options())).unwrap_err();
            let is_named = |error: &logstead::Error| matches!(error.kind(), ErrorKind::ArchiveDamaged { object, .. } if object.ends_with(name));
            assert!(is_named(&error), "{path:?}: {error}");
            assert!(site.archive().verify(|_, _| ()).unwrap().iter().any(is_named), "{path:?}");
            assert!(site.options().open_read_only(DATA).is_err());
        }
    }
}

#[test]
fn an_archiver_that_cannot_read_the_last_round_sends_everything_again() {
    let site = three_rounds();
    for lost in site.files("/archive/rounds", "") {
        let site = site.with(site.disk.kill());
        site.disk.rot(&lost, 20, 1).unwrap();
        assert_eq!(site.archived(on_request()).1.prune().unwrap().number, 4);
        assert_eq!(site.restore(Restore::latest()).unwrap().values(), numbered(0..24));
    }
}

#[test]
fn a_newer_format_is_refused_and_not_taken_for_damage() {
    let (site, path) = (three_rounds(), "/archive/rounds/00000000000000000003");
    let mut bytes = site.disk.read_file(path).unwrap();
    bytes[11] = 2;
    let sum = crc32fast::hash(&bytes[..69]);
    bytes[69..73].copy_from_slice(&sum.to_be_bytes());
    site.disk.write_file(path, bytes).unwrap();
    let started = site.open().archive_to(super::support::directory(&site.disk), on_request());
    for error in [site.archive().latest().unwrap_err(), started.unwrap_err()] {
        assert!(error.to_string().contains("has the format 2; use a newer version"), "{error}");
    }
}

#[test]
fn a_restore_overwrites_neither_a_store_nor_a_checkpoint_nor_other_files() {
    let site = three_rounds();
    site.open().checkpoint("/copy").unwrap();
    site.disk.write_file("/home/notes.txt", "mine").unwrap();
    let before = site.disk.content_hash();
    for dir in [DATA, "/copy", "/home", "/archive"] {
        let error = site.archive().restore(dir, Restore::latest().options(site.options())).unwrap_err();
        assert!(matches!(error.kind(), ErrorKind::RestoreRefused { .. }), "{error}");
    }
    for what in [Restore::round(9), Restore::latest().topic("other")] {
        let error = site.archive().restore("/new", what.options(site.options())).unwrap_err();
        assert!(matches!(error.kind(), ErrorKind::ArchiveRefused { .. }), "{error}");
    }
    assert_eq!(site.disk.content_hash(), before);
}

#[test]
fn an_interrupted_restore_leaves_no_part_of_a_store_and_can_be_repeated() {
    let (site, seed) = (three_rounds(), seed());
    let (target, whole) = (site.with(SimDisk::new(seed)), site.contents());
    target.disk.record_states(true);
    site.archive().restore(DATA, Restore::latest().options(target.options())).unwrap();
    let moments = target.disk.crash_points();
    for moment in sample(&moments, 10) {
        for crashed in moment.states(cases(1, 3), seed).map(|disk| site.with(disk)) {
            let has_topics =
                crashed.options().open_read_only(DATA).is_ok_and(|store| !store.topics().is_empty());
            if !has_topics {
                assert!(moment.op() < moments.last().unwrap().op(), "a finished restore is durable");
                site.archive().restore(DATA, Restore::latest().options(crashed.options())).unwrap();
            }
            assert_same(&crashed.contents(), &whole);
        }
    }
}

#[test]
fn a_named_producer_continues_in_a_restored_store_although_its_records_are_deleted() {
    let site = Site::new();
    let (store, archiver) = site.archived(on_request());
    let named = ProducerConfig::default().producer_name("import");
    store.producer_with(named.clone()).unwrap().send(Record::to("t").value("first")).unwrap().wait().unwrap();
    append_numbered(&store, 0..40);
    store.delete_records("t", 0, 17).unwrap();
    archiver.wait().unwrap();
    let restored = site.restore(Restore::latest()).unwrap();
    assert_eq!(restored.values(), numbered(16..40));
    assert_eq!(restored.open().producer_with(named).unwrap().last_offset("t", 0).unwrap(), Some(0));
}

#[test]
fn a_topic_that_windows_cannot_hold_is_refused_there_before_anything_is_written() {
    let site = Site::new().with(SimDisk::new(1));
    let (store, archiver) = site.archived(on_request());
    store.create_topic("aux.log", TopicConfig::keep_all()).unwrap();
    archiver.wait().unwrap();
    let windows = site.with(SimDisk::windows(1));
    let restore = |what: Restore| site.archive().restore(DATA, what.options(windows.options()));
    assert!(matches!(restore(Restore::latest()).unwrap_err().kind(), ErrorKind::InvalidTopic { .. }));
    assert!(windows.disk.files().is_empty() && restore(Restore::latest().topic("t")).is_ok());
}

#[test]
fn sending_the_store_again_replaces_a_damaged_piece_and_keeps_the_history() {
    let site = three_rounds();
    site.disk.rot(&site.files("/archive/pieces", "")[0], 70, 1).unwrap();
    assert!(site.restore(Restore::latest()).err().unwrap().to_string().contains("--resend"));
    site.archived(on_request()).1.resend().unwrap();
    assert_eq!(
        (site.rounds(), site.restore(Restore::latest()).unwrap().values()),
        (vec![1, 2, 3, 4], numbered(0..24))
    );
}

#[test]
fn the_archive_continues_after_a_restored_topic_is_taken_back_into_the_store() {
    let site = three_rounds();
    let (store, archiver) = site.archived(on_request());
    store.delete_topic("t").unwrap();
    site.archive().restore("/new", Restore::round(2).topic("t").options(site.options())).unwrap();
    store.take_from_broker("/new", "t", TopicConfig::keep_all()).unwrap();
    archiver.wait().unwrap();
    assert_eq!(site.restore(Restore::latest()).unwrap().values(), numbered(0..15));
}

#[test]
fn a_topic_that_is_restored_alone_brings_the_positions_of_its_groups_back() {
    let site = three_rounds();
    let (store, archiver) = site.archived(on_request());
    store.group("g").commit_offsets([("t", 0, 20)]).unwrap();
    let round = archiver.wait().unwrap();
    store.delete_topic("t").unwrap();
    let only_t = Restore::round(round.number).topic("t").options(site.options());
    site.archive().restore("/new", only_t).unwrap();
    store.restore_topic("t", &site.options().open_read_only("/new").unwrap()).unwrap();
    let committed = store.group("g").committed().unwrap();
    assert_eq!(Vec::from_iter(committed.iter().map(|(_, position)| position.offset)), [20]);
}

#[test]
fn a_restore_that_accepts_a_loss_has_all_records_that_it_does_not_list() {
    let (site, mut random) = (Site::new(), Random(seed()));
    let (store, archiver) = site.archived(on_request());
    store.create_topic("c", TopicConfig::default().cleanup_policy(CleanupPolicy::COMPACT)).unwrap();
    (0..12).for_each(|n| append(&store, "c", &format!("key {:03} {n}", n % 8)));
    store.compact_now("c").unwrap();
    for numbers in [0..15, 15..24] {
        append_numbered(&store, numbers);
        archiver.wait().unwrap();
    }
    let all = [("t", 0, values(&store, "t")), ("c", 4, values(&store, "c"))];
    for path in site.files("/archive/pieces", "") {
        let good = site.disk.read_file(&path).unwrap();
        // Byte 7 is in the base offset, which Kafka's checksum does not cover.
        let places = (0..cases(1, 30)).map(|_| random.below(good.len() as u64) as usize).chain([7]);
        let flipped = places.map(|at| Some([&good[..at], &[good[at] ^ 4], &good[at + 1..]].concat()));
        for bytes in flipped.chain([Some(good[..good.len() / 2].to_vec()), None]) {
            let site = site.without(|other| *other == path || other.starts_with(DATA));
            bytes.iter().for_each(|bytes| site.disk.write_file(&path, bytes).unwrap());
            let what = Restore::latest().accept_loss(true).options(site.options());
            let lost = site.archive().restore(DATA, what).unwrap().lost;
            let (restored, mut missing) = (site.open(), 0);
            for (topic, first, all) in &all {
                let is_lost =
                    |offset| lost.iter().any(|it| it.topic == *topic && it.offsets.contains(&offset));
                let kept =
                    Vec::from_iter((*first..).zip(all).filter(|it| !is_lost(it.0)).map(|it| it.1.clone()));
                assert_eq!(values(&restored, topic), kept, "{path:?}: {lost:?}");
                missing += if *topic == "t" { all.len() - kept.len() } else { 0 };
            }
            assert!(missing <= 1 || bytes.is_none_or(|bytes| bytes.len() < good.len()), "{lost:?}");
            restored.close().unwrap();
            assert!(site.options().verify(DATA).unwrap().is_sound());
        }
    }
}

#[test]
fn a_restore_that_accepts_a_loss_goes_back_to_a_round_that_can_be_read() {
    let site = three_rounds().without(|path| path.starts_with(DATA));
    site.disk.rot("/archive/rounds/00000000000000000002", 20, 1).unwrap();
    let restore =
        |what: Restore| site.archive().restore(DATA, what.accept_loss(true).options(site.options()));
    assert!(matches!(restore(Restore::round(3)).unwrap_err().kind(), ErrorKind::ArchiveDamaged { .. }));
    let report = restore(Restore::latest()).unwrap();
    assert_eq!((report.round.number, report.skipped_rounds, site.values()), (1, vec![2, 3], numbered(0..12)));
}

#[test]
fn a_topic_comes_back_encrypted_and_append_only() {
    for is_as_broker in [false, true] {
        let site = Site::new();
        let keyed = || site.options().keyring(Key::from_bytes([1; 32])).open(DATA).unwrap();
        let store = keyed();
        let config = TopicConfig::default().encrypted().append_only().segment_bytes(1_000);
        let config = store.create_topic("t", config).unwrap().config();
        let archiver = store.archive_to(directory(&site.disk), on_request()).unwrap();
        for numbers in [0..20, 20..30] {
            append_numbered(&store, numbers);
            archiver.wait().unwrap();
        }
        store.close().unwrap();
        site.archive().restore("/new", Restore::round(1).topic("t").options(site.options())).unwrap();
        let store = site.options().open(DATA).unwrap();
        store.delete_topic("t").unwrap();
        match is_as_broker {
            true => drop(store.take_from_broker("/new", "t", TopicConfig::keep_all()).unwrap()),
            false => store.restore_topic("t", &site.options().open_read_only("/new").unwrap()).unwrap(),
        }
        let has = |name| store.topic("t").unwrap().config().properties().contains(&(name, "true".to_owned()));
        assert!(has("logstead.encrypted") && has("logstead.append.only"));
        assert!(is_as_broker || store.topic("t").unwrap().config().properties() == config.properties());
        store.close().unwrap();
        let store = keyed();
        append_numbered(&store, 20..21);
        assert_eq!((values(&store, "t"), site.find(DATA, "record number")), (numbered(0..21), None));
        store.archive_to(directory(&site.disk), on_request()).unwrap().wait().unwrap();
    }
}

#[test]
fn after_a_crash_a_topic_that_was_brought_back_is_there_as_it_was_or_not_at_all() {
    let (site, seed) = (Site::new(), seed());
    let store = site.open();
    append_numbered(&store, 0..25);
    store.delete_records("t", 0, 14).unwrap();
    let producer = store.producer().unwrap();
    let txn = producer.begin().unwrap();
    txn.send(Record::to("t").value("aborted")).unwrap().wait().unwrap();
    let target = site.with(SimDisk::new(seed));
    let other = target.options().open(DATA).unwrap();
    assert!(matches!(
        other.restore_topic("t", &store).unwrap_err().kind(),
        ErrorKind::TransferRefused { .. }
    ));
    txn.abort().unwrap();
    store.group("g").commit_offsets([("t", 0, 20)]).unwrap();
    target.disk.record_states(true);
    other.restore_topic("t", &store).unwrap();
    assert!(matches!(other.restore_topic("t", &store).unwrap_err().kind(), ErrorKind::TopicExists { .. }));
    let moments = target.disk.crash_points();
    let states = sample(&moments, 10).into_iter().flat_map(|it| it.states(cases(1, 3), seed));
    for (disk, is_finished) in states.map(|disk| (disk, false)).chain([(target.disk.crash(seed), true)]) {
        let crashed = site.with(disk);
        let opened = crashed.options().open(DATA).unwrap();
        if opened.topic("t").is_err() && !is_finished {
            opened.restore_topic("t", &store).unwrap();
        }
        assert_eq!(values(&opened, "t"), numbered(14..25));
        let positions = opened.group("g").committed().unwrap();
        assert_eq!(Vec::from_iter(positions.iter().map(|(_, position)| position.offset)), [20]);
        opened.close().unwrap();
        assert!(crashed.options().verify(DATA).unwrap().is_sound());
    }
}

#[test]
fn a_restore_that_accepts_a_loss_reports_a_failed_write() {
    let saved = three_rounds();
    let damaged = saved.without(|path| path.starts_with("/archive/pieces"));
    for nth in 1..=8 {
        let target = damaged.with(SimDisk::new(1));
        target.disk.fail_nth(FaultOp::Write, nth, FaultKind::Io, false);
        let what = Restore::latest().accept_loss(true).options(target.options());
        let outcome = damaged.archive().restore(DATA, what);
        assert!(outcome.is_err(), "write {nth}: {outcome:?}");
    }
}
