//! An archive that is flaky, slow, full or loses objects, and that has a second archiver.

use std::sync::{Arc, Mutex, mpsc};
use std::time::Duration;

use logstead::archive::{Archive, ArchiveConfig, Archiver, Restore};
use logstead::{Acks, ErrorKind, Record, Store, TopicConfig};

use super::hostile::Hostile;
use super::support::{DATA, DAY, Site, append, append_numbered, directory, numbered, on_request, values};
use crate::common::{crash_disk, used};

const MINUTE: Duration = Duration::from_secs(60);

fn start(config: ArchiveConfig) -> (Site, Store, Hostile, Archiver) {
    let (site, objects) = (Site::new(), Hostile::new(1));
    let store = site.open();
    let archiver = store.archive_to(objects.clone(), config).unwrap();
    (site, store, objects, archiver)
}

/// Each round has one more of the numbered records.
fn start_with_five_rounds() -> (Site, Store, Hostile, Archiver) {
    let (site, store, objects, archiver) = start(on_request());
    for n in 0..5 {
        append_numbered(&store, n..n + 1);
        archiver.wait().unwrap();
    }
    (site, store, objects, archiver)
}

fn second(site: &Site, objects: &Hostile) -> Archiver {
    site.options().open_read_only(DATA).unwrap().archive_to(objects.other_client(), on_request()).unwrap()
}

/// Appends one record of this size to each of the first partitions of a topic.
fn fill(store: &Store, topic: &str, partitions: i32, bytes: usize) {
    let config = TopicConfig::keep_all().partitions(partitions as u32).max_message_bytes(8 << 20);
    let (topic, value) = (store.open_topic(topic, config).unwrap(), vec![7; bytes]);
    for partition in (0..partitions).map(|number| topic.partition(number).unwrap()) {
        partition.append([Record::to(&topic).value(&value)], None, Acks::All).unwrap();
    }
}

#[track_caller]
fn assert_sound(objects: &Hostile) {
    assert_eq!(
        Vec::from_iter(objects.archive().verify(|_, _| ()).unwrap().iter().map(ToString::to_string)),
        [""; 0]
    );
}

#[track_caller]
fn assert_reports_loss(archiver: &Archiver) {
    let failure = archiver.stats().failure.expect("the archive counts as healthy");
    assert!(matches!(failure.kind(), ErrorKind::ArchiveDamaged { .. }), "{failure}");
}

// ───────── It never destroys

#[test]
fn pruning_and_the_history_lose_nothing_of_rounds_that_a_listing_has_missed() {
    for keep in [Duration::ZERO, DAY] {
        let (site, store, objects, archiver) = start(on_request().keep(keep));
        archiver.wait().unwrap();
        let add_rounds = |bytes| {
            let (store, archiver) = (store.clone(), archiver.clone());
            move || {
                for bytes in [bytes, 1, 1] {
                    fill(&store, "large", 2, bytes);
                    archiver.wait().unwrap();
                }
            }
        };
        objects.during("list", "rounds", add_rounds(4_300_000));
        archiver.prune().unwrap();
        assert_eq!((objects.names("extra").len(), objects.rounds()), (1, vec![1, 2, 3, 4]));
        let reader = objects.other_client();
        reader.during("list", "rounds", add_rounds(1));
        let history = Archive::new(reader).history().unwrap();
        assert!(history.damaged.is_empty() && history.rounds.len() == 7, "{history:?}");
        objects.restore(&site, Restore::round(2)).unwrap();
    }
}

#[test]
fn a_directory_loses_neither_files_of_its_user_nor_those_that_another_archiver_is_writing() {
    let site = Site::new();
    site.disk.set_time_ms(0);
    let theirs = ["unfinished/novel.txt", "unfinished/2024", "writers/2024", "rounds/1", "pieces/cafe"];
    for name in theirs.into_iter().chain(["unfinished/00000000000000aa"]) {
        site.disk.write_file(format!("/archive/{name}"), "text").unwrap();
    }
    site.disk.set_time_ms(3_600_000);
    site.disk.write_file("/archive/unfinished/00000000000000bb", "text").unwrap();
    let (store, archiver) = site.archived(on_request());
    for n in 0..2 {
        append_numbered(&store, n..n + 1);
        archiver.prune().unwrap();
    }
    let exists = |name: &str| site.disk.read_file(format!("/archive/{name}")).is_ok();
    assert!(exists("unfinished/00000000000000bb"));
    assert!(!exists("unfinished/00000000000000aa"), "a killed process has left it an hour ago");
    archiver.drop_history().unwrap();
    assert!(!exists("unfinished/00000000000000bb"), "it can have records that were erased");
    assert!(theirs.into_iter().all(exists));
}

#[test]
fn an_archive_remembers_how_long_it_keeps_its_history() {
    let (site, store, objects, archiver) = start(on_request().keep(DAY * 90));
    archiver.stop().unwrap();
    let call = |config, n| {
        site.clock.advance(DAY * 40);
        append_numbered(&store, n..n + 1);
        let archiver = store.archive_to(objects.clone(), config).unwrap();
        let pruned = archiver.prune().map(|_| archiver.stats().rounds_removed);
        archiver.stop().and(pruned)
    };
    assert_eq!([0, 1, 2, 3].map(|n| call(on_request(), n).unwrap()), [0, 0, 0, 1]);
    assert_eq!((call(on_request().keep(DAY), 4).unwrap(), call(on_request(), 5).unwrap()), (3, 1));
    let name = objects.names("keep").pop().unwrap();
    objects.content().objects.insert(name, b"nonsense"[..].into());
    assert!(matches!(call(on_request(), 6).unwrap_err().kind(), ErrorKind::ArchiveDamaged { .. }));
    assert_eq!((objects.rounds(), call(on_request().keep(DAY), 7).unwrap()), (vec![6, 7, 8], 2));
}

#[test]
fn an_archiver_whose_rounds_another_one_has_dropped_leaves_a_sound_archive() {
    for is_during_put in [false, true] {
        let (site, store, objects, archiver) = start(on_request());
        archiver.wait().unwrap();
        let (other, writer) = (second(&site, &objects), store.clone());
        let drop_twice = move || {
            for n in 1..3 {
                append_numbered(&writer, n..n + 1);
                other.drop_history().unwrap();
            }
        };
        append_numbered(&store, 0..1);
        if is_during_put {
            objects.during("put", "rounds", drop_twice)
        } else {
            drop_twice()
        }
        archiver.prune().unwrap();
        assert_sound(&objects);
        assert!(archiver.stats().failure.is_none());
        assert_eq!(objects.restore(&site, Restore::at_ms(i64::MAX)).unwrap().values(), numbered(0..3));
    }
}

// ───────── It never claims more than it has

#[test]
fn the_next_round_of_an_idle_store_notices_that_the_archive_is_gone_and_goes_on_when_it_is_back() {
    let (site, store, objects, archiver) = start_with_five_rounds();
    let unmounted = std::mem::take(&mut objects.content().objects);
    assert_eq!(archiver.wait().unwrap().number, 1);
    assert_reports_loss(&archiver);
    assert_eq!(objects.restore(&site, Restore::latest()).unwrap().values(), numbered(0..5));
    site.clock.advance(DAY);
    assert!(archiver.stats().failure.is_none());

    objects.content().objects = unmounted;
    append_numbered(&store, 5..6);
    archiver.wait().unwrap();
    assert_eq!(objects.rounds(), [1, 2, 3, 4, 5, 6]);
    assert_eq!(objects.restore(&site, Restore::latest()).unwrap().values(), numbered(0..6));
}

#[test]
fn a_lost_object_is_reported_and_only_its_bytes_are_sent_again() {
    for (lost, how) in
        ["pieces", "rounds"].into_iter().flat_map(|it| [(it, "prune"), (it, "time"), (it, "start")])
    {
        let (site, store, objects, mut archiver) = start(on_request());
        for numbers in [0..40, 40..41] {
            append_numbered(&store, numbers);
            archiver.wait().unwrap();
        }
        let (name, before) = (objects.names(lost).remove(0), objects.count("put", "pieces"));
        objects.content().objects.remove(&name);
        match how {
            "prune" => drop(archiver.prune().unwrap()),
            "time" => site.clock.advance(MINUTE * 10),
            _ => archiver = store.archive_to(objects.clone(), on_request()).unwrap(),
        }
        assert_eq!(archiver.wait().unwrap().number, 3, "{lost}, {how}");
        assert_reports_loss(&archiver);
        assert!(lost == "rounds" || objects.count("put", "pieces") <= before + 2);
        assert_eq!(objects.restore(&site, Restore::latest()).unwrap().values(), numbered(0..41));
        archiver.drop_history().unwrap();
        assert!(archiver.stats().failure.is_none());
    }
}

#[test]
fn pruning_notices_a_stray_round_that_a_restore_would_take_for_the_latest() {
    let (site, _store, objects, archiver) = start_with_five_rounds();
    let (name, bytes) = std::mem::take(&mut objects.content().objects)
        .into_iter()
        .rfind(|it| it.0.starts_with("rounds"))
        .unwrap();
    archiver.wait().unwrap();
    objects.content().objects.insert(name, bytes);
    assert_eq!(archiver.prune().unwrap().number, 6);
    assert_eq!(objects.restore(&site, Restore::latest()).unwrap().values(), numbered(0..5));
}

#[test]
fn the_round_before_a_stray_one_is_refused_by_time_and_restored_by_number() {
    let (site, _store, objects, archiver) = start_with_five_rounds();
    let lost = std::mem::take(&mut objects.content().objects);
    site.clock.advance(MINUTE);
    let round = archiver.wait().unwrap();
    objects.content().objects.extend(lost.into_iter().rfind(|it| it.0.starts_with("rounds")));
    // The missing round 4 may be the right one, if the clock was set back after it.
    let error = objects.restore(&site, Restore::at_ms(round.time_ms)).err().unwrap().to_string();
    assert!(error.contains("rounds/00000000000000000004") && error.contains("use another round"), "{error}");
    assert_eq!(objects.rounds(), [round.number]);
    assert_eq!(objects.restore(&site, Restore::round(round.number)).unwrap().values(), numbered(0..5));
}

#[test]
fn closing_repeats_a_request_of_the_last_round_and_returns_the_error_if_it_keeps_failing() {
    for (failures, is_archived) in [(5, true), (6, false)] {
        let (site, store, objects, archiver) = start(on_request());
        archiver.wait().unwrap();
        append_numbered(&store, 0..1);
        let mut left = 0..failures;
        objects.content().fails = Some(Box::new(move |verb, _| verb == "put" && left.next().is_some()));
        assert_eq!(store.close().is_ok(), is_archived);
        assert_eq!(
            objects.restore(&site, Restore::latest()).unwrap().values().len(),
            usize::from(is_archived)
        );
        assert!(site.open().recovery_report().clean);
    }
}

#[test]
fn closing_a_read_only_store_makes_a_last_round_too() {
    let (site, objects) = (Site::new(), Hostile::new(1));
    let (store, reader) = (site.open(), site.options().open_read_only(DATA).unwrap());
    reader.archive_to(objects.clone(), on_request()).unwrap().wait().unwrap();
    let txn = store.producer().unwrap().begin().unwrap();
    txn.send(Record::to("t").value("paid")).unwrap();
    txn.commit().unwrap();
    reader.close().unwrap();
    assert_eq!(objects.restore(&site, Restore::latest()).unwrap().values(), ["paid"]);
}

// ───────── It keeps its progress

#[test]
fn a_round_that_fails_again_and_again_sends_each_extra_object_once_although_the_store_grows() {
    let (_site, store, objects, archiver) = start(on_request());
    archiver.wait().unwrap();
    fill(&store, "large", 3, 4_300_000);
    objects.content().fails = Some(Box::new(|verb, name| verb == "put" && name.starts_with("rounds")));
    for _ in 0..3 {
        fill(&store, "large", 3, 1);
        archiver.wait().unwrap_err();
    }
    objects.content().fails = None;
    archiver.wait().unwrap();
    assert_eq!((objects.count("put", "extra"), objects.names("extra").len()), (2, 2));
    assert_sound(&objects);
}

#[test]
fn a_new_process_uses_the_pieces_that_an_earlier_one_has_sent_and_removes_the_others() {
    let (site, store, objects, archiver) = start(on_request());
    append_numbered(&store, 0..35);
    objects.content().fails = Some(Box::new(|verb, name| verb == "put" && name.starts_with("rounds")));
    archiver.stop().unwrap_err();
    objects.content().fails = None;
    append_numbered(&store, 35..36);
    second(&site, &objects).wait().unwrap();
    let segments = site.files(DATA, ".log").len();
    assert_eq!((objects.count("put", "pieces"), objects.names("pieces").len()), (segments + 1, segments));
    assert_eq!(objects.restore(&site, Restore::latest()).unwrap().values(), numbered(0..36));
}

#[test]
fn sending_everything_again_succeeds_beside_an_archiver_that_takes_its_number() {
    let (site, store, objects, archiver) = start(on_request());
    append_numbered(&store, 0..35);
    archiver.wait().unwrap();
    let (client, pieces, writer) = (objects.other_client(), objects.names("pieces"), store.clone());
    let other =
        site.options().open_read_only(DATA).unwrap().archive_to(client.clone(), on_request()).unwrap();
    client.during("put", "rounds", move || {
        append_numbered(&writer, 35..36);
        archiver.wait().unwrap();
    });
    assert_eq!(other.resend().unwrap().number, 3);
    assert_eq!(objects.names("pieces").len(), 2 * pieces.len());
    objects.content().objects.retain(|name, _| !pieces.contains(name));
    assert_eq!(objects.restore(&site, Restore::latest()).unwrap().values(), numbered(0..36));
}

#[test]
fn a_full_archive_makes_room_by_deleting_what_has_expired_and_nothing_else() {
    // In the first case each round is a full one. In the others the last round builds on all earlier ones.
    for (pause, drops) in [(DAY, false), (MINUTE, false), (MINUTE, true)] {
        let (site, store, objects, archiver) = start(on_request().keep(DAY * 14));
        let replace_topic = || {
            let _ = store.delete_topic("today");
            fill(&store, "today", 1, 100_000);
        };
        for _ in 0..3 {
            replace_topic();
            archiver.prune().unwrap();
            site.clock.advance(pause);
        }
        archiver.stop().unwrap();
        replace_topic();
        let bytes = objects.content().bytes();
        objects.content().capacity = Some(bytes + if pause == DAY { 0 } else { 10_000 });
        let archiver = second(&site, &objects);
        assert!(archiver.prune().unwrap_err().to_string().contains("is full"));
        assert_eq!(objects.rounds(), [1, 2, 3]);
        assert_sound(&objects);
        site.clock.advance(if drops { MINUTE } else { DAY * 14 });
        let round = if drops { archiver.drop_history() } else { archiver.prune() };
        assert_eq!(round.unwrap().number, 4);
        assert_sound(&objects);
    }
}

#[test]
fn a_program_that_closes_its_store_at_once_makes_the_daily_round_and_prunes() {
    let (site, objects) = (Site::new(), Hostile::new(1));
    for n in 0..4 {
        let store = site.open();
        append_numbered(&store, n..n + 1);
        store.archive_to(objects.clone(), on_request().interval(DAY).keep(Duration::ZERO)).unwrap();
        store.close().unwrap();
        assert_eq!(objects.rounds().len(), 1);
        site.clock.advance(DAY);
    }
    assert_eq!(objects.restore(&site, Restore::latest()).unwrap().values(), numbered(0..4));
}

#[test]
fn a_wait_goes_before_the_daily_round_which_then_continues_with_its_pieces() {
    let (site, store, objects, archiver) = start(on_request());
    archiver.wait().unwrap();
    fill(&store, "wide", 20, 10);
    archiver.wait().unwrap();
    site.clock.advance(DAY);
    let (waiter, writer) = (archiver.clone(), store.clone());
    objects.during("put", "pieces", move || {
        append_numbered(&writer, 0..1);
        waiter.wait_timeout(Duration::ZERO).unwrap_err();
    });
    objects.content().requests.clear();
    assert_eq!(archiver.prune().unwrap().number, 4);
    let puts =
        Vec::from_iter(objects.content().requests.iter().filter(|it| it.0 == "put").map(|it| it.1.clone()));
    assert!(puts[1].starts_with("rounds") && puts.len() == 21 + 2, "{puts:?}");
    archiver.drop_history().unwrap();
    assert_eq!((objects.rounds(), objects.names("pieces").len()), (vec![4], 21));
    assert_sound(&objects);
}

#[test]
fn a_call_from_cron_makes_at_most_fifty_requests_whatever_its_index_says() {
    let (site, store, objects, archiver) = start(on_request().keep(DAY / 3));
    let change = |n| {
        site.clock.advance(MINUTE * 5);
        append(&store, "t", &format!("{n}"));
    };
    for n in 0..150 {
        change(n);
        archiver.wait().unwrap();
    }
    archiver.stop().unwrap();
    let call = |n| {
        change(n);
        objects.content().requests.clear();
        let archiver = store.archive_to(objects.clone(), on_request().keep(DAY / 3)).unwrap();
        archiver.prune().and(archiver.stop()).unwrap();
        objects.content().requests.len()
    };
    let requests = Vec::from_iter((150..170).map(call));
    assert!(requests.iter().all(|count| *count <= 50), "{requests:?}");
    assert_eq!((&objects.rounds()[..2], objects.names("index").len()), (&[1, 60][..], 1));
    let name = objects.names("index").remove(0);
    let good = objects.content().objects[&name].clone();
    for at in [20, good.len() - 1] {
        let damaged = [&good[..at], &[good[at] ^ 1], &good[at + 1..]].concat();
        objects.content().objects.retain(|name, _| !name.starts_with("index"));
        objects.content().objects.insert(name.clone(), damaged.into());
        call(170);
    }
    assert_eq!(objects.restore(&site, Restore::latest()).unwrap().values(), values(&store, "t"));
    second(&site, &objects).drop_history().unwrap();
    assert!(objects.names("index").is_empty());
}

#[test]
fn a_restore_repeats_requests_and_its_next_call_fetches_only_what_has_not_arrived() {
    let (site, store, objects, archiver) = start(on_request());
    append_numbered(&store, 0..100);
    archiver.wait().unwrap();
    let (target, pieces) = (site.with(crash_disk(2)), objects.names("pieces"));
    let restore = || Archive::new(objects.clone()).restore(DATA, Restore::latest().options(target.options()));
    let (last, mut requests) = (pieces.last().unwrap().clone(), 0);
    let bytes = objects.content().objects.remove(&last).unwrap();
    objects.content().fails = Some(Box::new(move |_, name| {
        requests += 1;
        name.starts_with("pieces") && requests % 5 == 0
    }));
    assert!(matches!(restore().unwrap_err().kind(), ErrorKind::ArchiveDamaged { .. }));
    target.rot(
        ["record number 000", "record number 099"][usize::from(target.find(DATA, "number 000").is_none())],
    );
    objects.content().objects.insert(last, bytes);
    let mut content = objects.content();
    (content.fails, content.requests) = (None, Vec::new());
    drop(content);
    restore().unwrap();
    // These are the missing one, the damaged one, and those that other threads had not begun.
    assert!((2..=5).contains(&objects.count("get", "pieces")) && pieces.len() > 8);
    assert_eq!(target.values(), numbered(0..100));
}

// ───────── It never harms the store

#[test]
fn segments_that_a_slow_round_holds_count_for_the_limit_and_are_given_up_for_appends() {
    for (limit, capacity) in [(Some(300_000), None), (None, Some(350_000))] {
        let (site, objects) = (Site::new(), Hostile::new(1));
        site.disk.set_capacity(capacity);
        let store =
            limit.into_iter().fold(site.options(), |it, limit| it.max_store_bytes(limit)).open(DATA).unwrap();
        store
            .create_topic("t", TopicConfig::default().segment_bytes(25_000).retention_bytes(150_000))
            .unwrap();
        let most = Arc::new(Mutex::new(0));
        let write = |records| {
            for _ in 0..records {
                append(&store, "t", &"x".repeat(10_000));
                store.run_retention_now().unwrap();
                let held = store.stats().archives.iter().map(|it| it.held_bytes.unwrap()).sum::<u64>();
                assert!(limit.is_none_or(|limit| store.stats().total().bytes + held <= limit), "{held}");
                let mut most = most.lock().unwrap();
                *most = held.max(*most);
            }
        };
        write(20);
        let ((began, has_begun), (go_on, may_go_on)) = (mpsc::channel(), mpsc::channel::<()>());
        objects.during("put", "pieces", move || _ = (began.send(()), may_go_on.recv()));
        let archiver = store.archive_to(objects.clone(), on_request()).unwrap();
        archiver.wait_timeout(Duration::ZERO).unwrap_err();
        has_begun.recv().unwrap();
        write(60);
        assert!(*most.lock().unwrap() > 50_000 && used(&site.disk) < 250_000);
        drop(go_on);
        archiver.wait().unwrap();
        assert_eq!(objects.restore(&site, Restore::latest()).unwrap().values(), values(&store, "t"));
    }
}

#[test]
fn a_second_process_gives_up_its_cut_when_the_writer_has_deleted_much_of_it() {
    let (site, objects) = (Site::new(), Hostile::new(1));
    let (store, client) = (site.open(), objects.other_client());
    fill(&store, "large", 3, 3_000_000);
    let reader = site.options().open_read_only(DATA).unwrap();
    let (archiver, clock) = (reader.archive_to(client.clone(), on_request()).unwrap(), site.clock.clone());
    client.during("put", "pieces", move || {
        store.delete_topic("large").unwrap();
        clock.advance(MINUTE);
    });
    let round = archiver.wait().unwrap();
    assert_eq!((round.bytes, objects.count("put", "pieces"), objects.names("pieces").len()), (0, 2, 0));
}

#[test]
fn an_archive_in_a_directory_that_is_full_is_pruned() {
    let (site, volume) = (Site::new(), crash_disk(5));
    let store = site.open();
    let archiver = store.archive_to(directory(&volume), on_request().keep(DAY)).unwrap();
    for _ in 0..6 {
        let _ = store.delete_topic("today");
        fill(&store, "today", 1, 100_000);
        volume.set_capacity(Some(250_000));
        site.clock.advance(DAY);
        archiver.prune().unwrap();
    }
    assert_eq!(site.with(volume).rounds(), [5, 6]);
}

#[test]
fn a_small_round_is_one_put_and_two_gets_and_an_idle_one_is_one_get() {
    let (_site, store, objects, archiver) = start(on_request());
    archiver.prune().unwrap();
    for (numbers, expected) in [(0..1, vec!["get", "put", "get"]), (1..1, vec!["get"])] {
        append_numbered(&store, numbers);
        objects.content().requests.clear();
        archiver.wait().unwrap();
        assert_eq!(Vec::from_iter(objects.content().requests.iter().map(|request| request.0)), expected);
    }
}
