//! Archives in real directories: one that an earlier version wrote, and one of a broker's directory.
//!
//! `tests/fixtures/archive-1` has the format 1, and `archive-54085a6.tar.zst` has a store with its archive of that
//! commit. They are never replaced: a new format gets a new fixture beside them.

use std::io;
use std::path::Path;

use logstead::archive::{Archive, ArchiveConfig, Directory, Objects, Repair, Restore};
use logstead::{ErrorKind, IsolationLevel, ProducerConfig, Record, Store};

use crate::common::copy_dir;

fn values(store: &Store, topic: &str) -> Vec<String> {
    let partition =
        store.topic(topic).unwrap().partition(0).unwrap().isolation_level(IsolationLevel::ReadCommitted);
    let mut all = Vec::new();
    for records in partition.scan(partition.try_log_start_offset().unwrap()) {
        all.extend(
            records.unwrap().iter().map(|it| String::from_utf8_lossy(it.value().unwrap()).into_owned()),
        );
    }
    all
}

#[test]
fn an_archive_of_format_1_is_restored_and_continued() {
    let home = tempfile::tempdir().unwrap();
    copy_dir(
        &Path::new(env!("CARGO_MANIFEST_DIR")).join("tests/fixtures/archive-1"),
        &home.path().join("archive"),
    );
    let place = Directory::new(home.path().join("archive"));
    let archive = Archive::new(place.clone());
    let times = Vec::from_iter(archive.history().unwrap().rounds.iter().map(|round| round.time_ms));
    assert_eq!(times, [1, 2, 3, 4, 5].map(|n| 1_800_000_000_000 + n * 1_000));
    let restored = |name: &str, what| {
        archive.restore(home.path().join(name), what).unwrap();
        Store::open(home.path().join(name)).unwrap()
    };
    let orders = |numbers: &[u32]| Vec::from_iter(numbers.iter().map(|n| format!("order {n}")));

    let early = restored("early", Restore::at_ms(times[1]));
    assert_eq!((values(&early, "orders"), values(&early, "prices").len()), (orders(&[0, 2, 3, 5]), 6));
    assert_eq!(values(&early, "gone"), ["soon"]);
    let store = restored("latest", Restore::latest());
    assert_eq!(values(&store, "orders"), orders(&[8, 9, 11, 12, 14]));
    assert_eq!(values(&store, "prices"), ["price 10", "price 11", "price 12", "price 13", "price 14"]);
    assert_eq!(store.group("billing").committed().unwrap()[0].1.offset, 4);
    let import = store.producer_with(ProducerConfig::default().producer_name("import")).unwrap();
    assert!(import.last_offset("prices", 0).unwrap() == Some(14) && store.topic("gone").is_err());

    import.send(Record::to("orders").value("order 15")).unwrap().wait().unwrap();
    assert_eq!(
        store.archive_to(place, ArchiveConfig::default().take_over(true)).unwrap().stop().unwrap().number,
        6
    );
    assert_eq!(values(&restored("continued", Restore::latest()), "orders"), orders(&[8, 9, 11, 12, 14, 15]));
}

#[test]
fn topics_without_a_catalog_are_archived_restored_and_repaired_like_those_of_a_broker() {
    let home = tempfile::tempdir().unwrap();
    let [data, new] = ["data", "new"].map(|name| home.path().join(name));
    copy_dir(&Path::new(env!("CARGO_MANIFEST_DIR")).join("tests/fixtures/0.1/closed"), &data);
    ["logstead-topics", "meta.properties"]
        .iter()
        .for_each(|name| std::fs::remove_file(data.join(name)).unwrap());
    let (store, place) = (Store::open(&data).unwrap(), Directory::new(home.path().join("archive")));
    store.archive_to(place.clone(), ArchiveConfig::default()).unwrap().wait().unwrap();
    store.close().unwrap();
    let (archive, log) = (Archive::new(place), Path::new("orders-0").join("00000000000000000050.log"));
    assert_eq!(archive.restore(&new, Restore::latest()).unwrap().partitions, 3);
    assert_eq!(Store::verify(&new).unwrap(), Store::verify(&data).unwrap());
    let mut bytes = std::fs::read(data.join(&log)).unwrap();
    bytes[100] ^= 1;
    std::fs::write(data.join(&log), bytes).unwrap();
    assert!(Repair::from_archive(&archive).execute(&data).unwrap().is_complete());
    assert_eq!(std::fs::read(data.join(&log)).unwrap(), std::fs::read(new.join(&log)).unwrap());
}

#[test]
fn the_archive_of_an_earlier_version_is_restored_and_continued_by_its_store() {
    let home = tempfile::tempdir().unwrap();
    let packed = zstd::decode_all(&include_bytes!("../../fixtures/archive-54085a6.tar.zst")[..]).unwrap();
    tar::Archive::new(&packed[..]).unpack(home.path()).unwrap();
    let place = Directory::new(home.path().join("archive"));
    let archive = Archive::new(place.clone());
    let clock = logstead::clock::ManualClock::new(archive.latest().unwrap().time_ms as u64 + 1_000);
    let store = Store::options().clock(clock).open(home.path().join("data")).unwrap();
    // The second archiver reads the index of the first.
    for number in [64, 65] {
        store
            .producer()
            .unwrap()
            .send(Record::to("orders").value(&format!("order {number}")))
            .unwrap()
            .wait()
            .unwrap();
        let archiver = store.archive_to(place.clone(), ArchiveConfig::default().interval(None)).unwrap();
        assert_eq!(archiver.prune().unwrap().number, number);
        assert!(archiver.stats().failure.is_none() && archiver.stop().is_ok());
    }
    assert!(archive.verify(|_, _| ()).unwrap().is_empty() && !home.path().join("archive/keep").exists());
    let key = logstead::encryption::Key::from_bytes(std::array::from_fn(|at| if at == 31 { 7 } else { 0 }));
    for (round, prices) in [(39, 3), (63, 2), (65, 2)] {
        let dir = home.path().join(round.to_string());
        archive.restore(&dir, Restore::round(round)).unwrap();
        let restored = Store::options().keyring(key.clone()).open_read_only(dir).unwrap();
        assert_eq!(values(&restored, "orders"), Vec::from_iter((1..=round).map(|n| format!("order {n}"))));
        assert_eq!(
            (values(&restored, "prices").len(), values(&restored, "notes")),
            (prices, vec!["secret".into()])
        );
    }
}

#[test]
fn a_restore_names_a_round_that_is_missing() {
    let home = tempfile::tempdir().unwrap();
    let [place, new] = ["archive", "new"].map(|name| home.path().join(name));
    copy_dir(&Path::new(env!("CARGO_MANIFEST_DIR")).join("tests/fixtures/archive-1"), &place);
    std::fs::remove_file(place.join("rounds/00000000000000000004")).unwrap();
    let archive = Archive::new(Directory::new(place));
    let error = archive.restore(&new, Restore::at_ms(1_800_000_004_000)).unwrap_err();
    assert!(matches!(error.kind(), ErrorKind::ArchiveDamaged { .. }), "{error}");
    assert_eq!(archive.restore(&new, Restore::latest().accept_loss(true)).unwrap().skipped_rounds, [4, 5]);
}

/// An archive whose rounds and pieces are deleted just before a piece is read.
struct PrunedAtFirstPiece(Directory);

impl Objects for PrunedAtFirstPiece {
    fn location(&self) -> String {
        self.0.location()
    }

    fn put_new(&self, name: &str, bytes: &[u8]) -> io::Result<()> {
        self.0.put_new(name, bytes)
    }

    fn get(&self, name: &str, range: std::ops::Range<u64>) -> io::Result<Vec<u8>> {
        for folder in ["rounds", "pieces"].into_iter().filter(|_| name.starts_with("pieces/")) {
            self.list(folder)?.iter().try_for_each(|file| self.delete(&format!("{folder}/{file}")))?;
        }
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
fn a_round_that_is_pruned_during_its_restore_is_no_damage() {
    for accept_loss in [false, true] {
        let home = tempfile::tempdir().unwrap();
        let [place, new] = ["archive", "new"].map(|name| home.path().join(name));
        let store = Store::open(home.path().join("data")).unwrap();
        store.create_topic("t", logstead::TopicConfig::keep_all()).unwrap();
        store.producer().unwrap().send_all([Record::to("t").value("v")]).unwrap();
        store.archive_to(Directory::new(&place), ArchiveConfig::default()).unwrap().stop().unwrap();
        let archive = Archive::new(PrunedAtFirstPiece(Directory::new(place)));
        let error = archive.restore(&new, Restore::latest().accept_loss(accept_loss)).unwrap_err();
        assert!(error.to_string().contains("was pruned during the restore"), "{error}");
    }
}
