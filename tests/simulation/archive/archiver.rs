//! What an archiver sends, when it answers, and how it behaves while its archive is slow or away.

use std::io;
use std::ops::Range;
use std::time::Duration;

use logstead::archive::{Archiver, Directory, Objects, Restore};
use logstead::testing::SimDisk;
use logstead::{Acks, Durability, ErrorKind, Record, Store, TopicConfig};

use super::support::{
    DATA, DAY, Fault, Faulty, Site, append, append_numbered, assert_same, directory, numbered, on_request,
    values,
};
use crate::tasks::{Task, block_on};

fn faulty(config: logstead::archive::ArchiveConfig) -> (Site, Store, Faulty, Archiver) {
    let site = Site::new();
    let (store, objects) = (site.open(), Faulty::new(directory(&site.disk)));
    let archiver = store.archive_to(objects.clone(), config).unwrap();
    (site, store, objects, archiver)
}

#[track_caller]
fn assert_unavailable<T: std::fmt::Debug>(result: logstead::Result<T>) {
    let error = result.unwrap_err();
    assert!(matches!(error.kind(), ErrorKind::ArchiveUnavailable { .. }), "{error}");
}

#[test]
fn an_idle_round_puts_nothing_and_one_record_among_many_partitions_is_one_small_put() {
    let (site, store, objects, archiver) = faulty(on_request());
    store.create_topic("wide", TopicConfig::keep_all().partitions(20)).unwrap();
    let first = archiver.wait().unwrap();
    let puts = objects.puts().len();
    assert_eq!((archiver.wait().unwrap(), objects.puts().len()), (first, puts));
    append(&store, "wide", "one");
    assert_eq!(archiver.wait().unwrap().number, 2);
    assert_eq!(objects.puts()[puts..], ["rounds/00000000000000000002"]);
    assert!(site.disk.read_file("/archive/rounds/00000000000000000002").unwrap().len() < 300);
}

#[test]
fn a_wait_in_another_process_reads_no_records_until_the_store_has_changed() {
    const RECORD_BYTES: usize = 100_000;
    let site = Site::new();
    let store = site.open();
    store.create_topic("large", TopicConfig::keep_all()).unwrap();
    append(&store, "large", &"x".repeat(RECORD_BYTES));
    let reader = site.options().open_read_only(DATA).unwrap();
    let archiver = reader.archive_to(directory(&site.disk), on_request()).unwrap();
    let first = archiver.wait().unwrap();
    archiver.wait().unwrap();
    let before = site.disk.counts().bytes_read;
    assert_eq!(archiver.wait().unwrap(), first);
    let read = site.disk.counts().bytes_read - before;
    assert!(read < RECORD_BYTES as u64 / 10, "{read}");

    append(&store, "large", "later");
    assert_eq!(archiver.wait().unwrap().number, first.number + 1);
    store.delete_records("large", 0, 1).unwrap();
    assert_eq!(archiver.wait().unwrap().number, first.number + 2);
}

#[test]
fn all_who_wait_share_the_next_round_and_appends_go_on_while_a_put_hangs() {
    let (site, store, objects, archiver) = faulty(on_request());
    archiver.wait().unwrap();
    append_numbered(&store, 0..1);
    objects.at_put(1, Fault::Hangs);
    assert_unavailable(archiver.wait_timeout(Duration::ZERO));
    objects.wait_until_it_hangs();
    let mut waiting = Vec::new();
    for n in 1..30 {
        append_numbered(&store, n..n + 1);
        waiting.push(Task::pending(archiver.wait_async()));
    }
    site.clock.advance(DAY / 2);
    assert_eq!(store.stats().archives[0].age, Some(DAY / 2));
    objects.heal();
    assert!(waiting.into_iter().all(|wait| wait.finish().unwrap().number == 3));
    assert_eq!(site.restore(Restore::round(2)).unwrap().values(), numbered(0..1));
    assert_eq!(site.restore(Restore::latest()).unwrap().values(), numbered(0..30));
    assert_eq!(archiver.stats().age, Some(Duration::ZERO));
}

#[test]
fn a_put_without_an_answer_keeps_the_store_from_closing_only_for_a_limited_time() {
    let (site, store, objects, archiver) = faulty(on_request().close_timeout(Duration::from_millis(1)));
    archiver.wait().unwrap();
    append_numbered(&store, 0..3);
    objects.at_put(1, Fault::Hangs);
    std::thread::scope(|scope| {
        scope.spawn(|| assert_unavailable(block_on(archiver.wait_async())));
        objects.wait_until_it_hangs();
        assert_unavailable(store.close());
    });
    assert!(matches!(archiver.wait().unwrap_err().kind(), ErrorKind::Closed));
    assert_unavailable(archiver.stop());
    // The put arrives after the next process has used its number.
    let (store, archiver) = site.archived(on_request());
    append_numbered(&store, 3..5);
    assert_eq!(archiver.wait().unwrap().number, 2);
    objects.heal();
    assert_eq!(site.restore(Restore::latest()).unwrap().values(), numbered(0..5));
}

#[test]
fn a_request_without_an_answer_fails_its_round_and_a_later_one_catches_up() {
    let (site, store, objects, archiver) = faulty(on_request().timeout(Duration::from_millis(100)));
    // On a slow machine other requests can be late too.
    let succeed = || std::iter::repeat_with(|| archiver.wait()).find_map(Result::ok).unwrap();
    succeed();
    append_numbered(&store, 0..3);
    objects.at_put(1, Fault::Hangs);
    assert_unavailable(archiver.wait());
    succeed();
    objects.heal();
    assert_eq!(site.restore(Restore::latest()).unwrap().values(), numbered(0..3));
}

#[test]
fn a_failed_request_is_repeated_within_its_round() {
    for fault in [Fault::Fails, Fault::FailsAfterIt, Fault::Panics] {
        let (site, store, objects, archiver) = faulty(on_request());
        for (number, nth) in [(1, 3), (2, 1)] {
            append_numbered(&store, 0..40);
            objects.at_put(nth, fault);
            assert_eq!(archiver.wait().unwrap().number, number);
        }
        assert_same(&site.restore(Restore::latest()).unwrap().contents(), &site.contents());
    }
}

#[test]
fn a_failed_round_is_in_the_statistics_and_the_next_one_sends_no_piece_again() {
    let (site, store, objects, archiver) = faulty(on_request());
    append_numbered(&store, 0..40);
    objects.at_put(3, Fault::Lasts);
    assert_unavailable(archiver.wait());
    let stats = store.stats();
    assert!(stats.archives[0].age.is_none() && stats.to_string().contains("FAILED: the archive"), "{stats}");
    archiver.wait().unwrap();
    assert!(store.stats().archives[0].failure.is_none());
    let pieces = objects.puts().iter().filter(|name| name.starts_with("pieces")).count();
    assert_eq!(pieces, site.files(DATA, ".log").len() + 6, "only the failed one is repeated");
    assert_same(&site.restore(Restore::latest()).unwrap().contents(), &site.contents());
}

#[test]
fn an_archive_that_is_away_or_full_does_not_keep_the_program_from_starting() {
    let (site, place) = (Site::new(), SimDisk::new(5));
    let store = site.open();
    place.set_capacity(Some(0));
    let archiver = store.archive_to(directory(&place), on_request()).unwrap();
    assert!(archiver.stats().failure.is_some());
    append_numbered(&store, 0..3);
    assert_unavailable(archiver.wait());
    place.set_capacity(None);
    archiver.wait().unwrap();
    assert_eq!(site.with(place).restore(Restore::latest()).unwrap().values(), numbered(0..3));
}

#[test]
fn closing_the_store_archives_the_rest_also_without_the_handle_and_without_hard_links() {
    let site = Site::new();
    site.disk.set_hard_links(false);
    let (store, archiver) = site.archived(on_request().interval(Duration::from_millis(1)));
    drop(archiver);
    store.create_topic("clicks", TopicConfig::keep_all().durability(Durability::PageCache)).unwrap();
    let producer = store.producer().unwrap();
    producer.send(Record::to("clicks").value("not flushed")).unwrap();
    store.close().unwrap();
    let restored = site.restore(Restore::latest()).unwrap().options().open(DATA).unwrap();
    assert_eq!(values(&restored, "clicks"), ["not flushed"]);
    assert!(site.files("/archive/writers", "").is_empty());
}

#[test]
fn an_archive_that_was_deleted_is_filled_again() {
    let (site, store, objects, archiver) = faulty(on_request());
    append_numbered(&store, 0..20);
    archiver.wait().unwrap();
    for folder in ["writers", "rounds", "pieces"] {
        objects
            .list(folder)
            .unwrap()
            .iter()
            .for_each(|name| objects.delete(&format!("{folder}/{name}")).unwrap());
    }
    append_numbered(&store, 20..21);
    archiver.wait().unwrap();
    assert_eq!(site.restore(Restore::latest()).unwrap().values(), numbered(0..21));
}

struct Overwrites(Directory);

impl Objects for Overwrites {
    fn location(&self) -> String {
        "careless".to_owned()
    }

    fn put_new(&self, name: &str, bytes: &[u8]) -> io::Result<()> {
        self.0.delete(name).and_then(|()| self.0.put_new(name, bytes))
    }

    fn get(&self, name: &str, range: Range<u64>) -> io::Result<Vec<u8>> {
        self.0.get(name, range)
    }

    fn list(&self, folder: &str) -> io::Result<Vec<String>> {
        self.0.list(folder)
    }

    fn delete(&self, name: &str) -> io::Result<()> {
        self.0.delete(name)
    }
}

#[test]
fn a_backend_that_overwrites_and_a_directory_inside_the_store_are_refused() {
    let site = Site::new();
    let store = site.open();
    let inside = Directory::with_options("/data/archive", site.options());
    let errors = [
        store.archive_to(Overwrites(directory(&site.disk)), on_request()),
        store.archive_to(inside, on_request()),
    ];
    for (error, why) in errors.map(Result::unwrap_err).into_iter().zip(["overwrites", "inside the store"]) {
        assert!(
            matches!(error.kind(), ErrorKind::ArchiveRefused { .. }) && error.to_string().contains(why),
            "{error}"
        );
    }
    assert!(site.files("/archive", "").is_empty() && store.stats().archives.is_empty());
}

#[test]
fn large_segments_become_pieces_and_no_object_is_much_larger_than_8_mib() {
    let (site, store, _, archiver) = faulty(on_request().rounds_per_level(2));
    let topic = store.create_topic("large", TopicConfig::keep_all().partitions(2)).unwrap();
    let value = vec![7; 900_000];
    archiver.wait().unwrap();
    for counts in [[5, 5], [6, 0], [1, 1]] {
        for (number, count) in (0..).zip(counts) {
            for _ in 0..count {
                topic
                    .partition(number)
                    .unwrap()
                    .append([Record::to(&topic).value(&value)], None, Acks::All)
                    .unwrap();
            }
        }
        archiver.wait().unwrap();
    }
    assert_eq!(["extra", "pieces"].map(|it| site.files(&format!("/archive/{it}"), "").len()), [1, 1]);
    assert!(site.files("/archive", "").iter().all(|it| site.disk.read_file(it).unwrap().len() < 8_400_000));
    assert_same(&site.restore(Restore::latest()).unwrap().contents(), &site.contents());
    archiver.drop_history().unwrap();
    assert!(
        site.files("/archive/extra", "").is_empty() && site.archive().verify(|_, _| ()).unwrap().is_empty()
    );
}

#[test]
fn the_time_of_the_oldest_round_is_known_after_a_pruning_that_deletes_nothing() {
    let (_store, archiver) = Site::new().archived(on_request());
    let first = archiver.wait().unwrap();
    archiver.prune().unwrap();
    let stats = archiver.stats();
    assert_eq!((stats.rounds_removed, stats.oldest_ms), (0, Some(first.time_ms)));
}

#[test]
fn a_delivery_hook_cannot_start_an_archiver() {
    let site = Site::new();
    let store = site.open();
    let producer = store.producer().unwrap();
    let (tell, outcomes) = std::sync::mpsc::channel();
    let start = move || store.archive_to(directory(&site.disk), on_request());
    producer.on_delivery(move |_| tell.send(start()).unwrap()).unwrap();
    producer.send_all([Record::to("t").value("v")]).unwrap();
    let error = outcomes.recv().unwrap().unwrap_err();
    assert!(matches!(error.kind(), ErrorKind::WouldWaitForItself { call: "Store::archive_to" }), "{error}");
}
