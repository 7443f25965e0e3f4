//! Failed reads in states that the store of the sweep does not have.

use std::time::Duration;

use logstead::clock::ManualClock;
use logstead::codec::Plain;
use logstead::encryption::Key;
use logstead::events::{Event, Events, Expected, Query, ViewConfig};
use logstead::state::StateStorage;
use logstead::testing::{FaultKind, FaultOp, SimDisk};
use logstead::{Acks, Durability, ErrorKind, IsolationLevel, Result, Store, TopicConfig};

use super::{Failing, Outage};
use crate::common::{after_power_cut, manual, telling};
use crate::failing_once::site::{DIR, NOW_MS, Site, facts, record, small};

const NO_TIMESTAMP: i64 = -1;
const LONGEST_PAUSE: Duration = Duration::from_secs(30);

/// Fails two reads of `call`, from each of its reads on, and then runs `check`.
fn at_each_read(disk: &SimDisk, call: impl Fn(&mut Site) -> Result<()>, check: impl Fn(&mut Site)) {
    for after in 0.. {
        let mut site = Site::on(disk.kill());
        let outage = Outage { failing: Failing::Reads, after, length: 2 };
        let (_result, reads) = outage.during(&site.disk.clone(), || call(&mut site));
        telling(|| format!("{outage:?}"), || check(&mut site));
        if reads <= after {
            return;
        }
    }
}

fn open_and_append(site: &mut Site) -> Result<()> {
    site.open()?;
    site.partition()?.append([record("next")], None, Acks::All).map(drop)
}

#[test]
fn a_wrong_key_stays_refused() {
    let append = |site: &mut Site| {
        if site.store.is_none() {
            site.store = Some(site.options().keyring(Key::from_bytes([1; 32])).open(DIR)?);
        }
        site.partition()?.append([record("b")], None, Acks::All).map(drop)
    };
    for records in [&[][..], &["a"]] {
        at_each_read(&Site::with(small().encrypted(), records).closed(), append, |site| {
            assert!(matches!(append(site).unwrap_err().kind(), ErrorKind::WrongKey { .. }));
        });
    }
}

#[test]
fn the_index_of_aborts_keeps_its_entries() {
    at_each_read(&Site::with(TopicConfig::keep_all(), &["abort a"]).closed(), open_and_append, |site| {
        site.store = None;
        let report = site.options().verify(DIR).unwrap();
        assert!(report.is_sound(), "{report}");
    });
}

#[test]
fn a_transaction_stays_aborted_if_a_failed_sync_takes_its_marker() -> Result<()> {
    const ROOM_FOR_TWO_TRANSACTIONS: u64 = 600;
    for rolls in [false, true] {
        let config = TopicConfig::keep_all().segment_bytes(ROOM_FOR_TWO_TRANSACTIONS);
        let mut site = Site::on(Site::with(config, &["abort a"]).closed());
        site.open()?;
        let transaction = site.store().producer()?.begin()?;
        transaction.send(record("b"))?.wait()?;
        site.store().sync()?;
        drop(transaction);
        if rolls {
            site.partition()?.append([record("c")], None, Acks::Leader)?;
        }
        let is_sticky = true;
        site.disk.fail_nth(FaultOp::SyncData, 1, FaultKind::Io, is_sticky);
        site.store().topic("t")?.sync().unwrap_err();
        let committed = site.partition()?.isolation_level(IsolationLevel::ReadCommitted);
        assert_eq!(committed.last_stable_offset()?, 3, "{rolls}");
        assert_eq!(committed.range(..)?.count(), 0, "{rolls}");
    }
    Ok(())
}

#[test]
fn a_reader_gets_no_aborted_record_from_a_segment_that_was_lost_and_written_again() -> Result<()> {
    let site = Site::with(small().durability(Durability::PageCache), &[]);
    // A transaction that is dropped is aborted without a sync.
    let abort = || -> Result<()> {
        let transaction = site.store().producer()?.begin()?;
        transaction.send(record("-"))?.wait().map(drop)
    };
    // Each segment takes two records and a marker.
    for name in ["a", "b"] {
        site.write(&[name]);
        abort()?;
    }
    let reader = site.options().open_read_only(DIR)?;
    let partition = reader.topic("t")?.partition(0)?.isolation_level(IsolationLevel::ReadCommitted);
    let values = || -> Result<Vec<u8>> {
        partition.range(..)?.map(|record| Ok(record?.value().unwrap()[0])).collect()
    };
    assert_eq!(values()?, b"ab");

    // The first segment is synced after its index of aborted transactions.
    let is_sticky = false;
    site.disk.fail_nth(FaultOp::SyncData, 2, FaultKind::Io, is_sticky);
    site.store().topic("t")?.sync().unwrap_err();
    site.store().recover("t", 0)?;
    assert_eq!(site.partition()?.try_log_end_offset()?, 0);
    for name in ["x", "y"] {
        abort()?;
        site.write(&[name]);
    }
    site.write(&["z"]);
    assert_eq!(values()?, b"xyz");
    Ok(())
}

#[test]
fn an_interrupted_rebuild_of_the_time_index_hides_no_record_from_a_search() -> Result<()> {
    let site = Site::with(TopicConfig::keep_all().index_interval_bytes(1), &["a"]);
    site.partition()?.append([record("b").timestamp_ms(NO_TIMESTAMP)], None, Acks::All)?;
    let closed = site.closed();
    let check = |site: &mut Site| {
        site.open().unwrap();
        let found = site.partition().unwrap().offset_for_time(NOW_MS).unwrap();
        assert_eq!(found, Some((0, NOW_MS)));
    };
    for unreadable in [&["timeindex"][..], &["index", "timeindex"]] {
        let mut site = Site::on(closed.kill());
        for extension in unreadable {
            site.disk.make_unreadable(format!("{DIR}/t-0/{:020}.{extension}", 0))?;
        }
        site.disk.record_states(true);
        check(&mut site);
        for point in site.disk.crash_points() {
            point.states(16, 1).for_each(|disk| check(&mut Site::on(disk)));
            let mut after_kill = Site::on(point.killed(1));
            check(&mut after_kill);
            let power_cut = after_kill.disk.crash_points().pop().unwrap();
            power_cut.states(16, 1).for_each(|disk| check(&mut Site::on(disk)));
        }
    }
    Ok(())
}

#[test]
fn a_corrupt_committed_batch_is_not_taken_for_a_torn_one() {
    const LOG: &str = "/s/t-0/00000000000000000000.log";
    const IN_THE_BATCH: u64 = 100;
    for durability in [Durability::Disk, Durability::PageCache] {
        let mut site = Site::with(small().durability(durability), &["a"]);
        if durability == Durability::PageCache {
            // Only the recovery point proves this batch.
            site.open().unwrap();
            site.store().create_topic("other", crate::common::plain_by_default(small())).unwrap();
        }
        let disk = site.killed();
        disk.rot(LOG, IN_THE_BATCH, 1).unwrap();
        at_each_read(&disk, Site::open, |site| {
            site.open().unwrap();
            assert!(site.partition().unwrap().get(0).unwrap_err().is_corrupt());
        });
    }
}

#[test]
fn deleted_segments_that_a_power_cut_has_left_stay_deleted() {
    let site = Site::with(small(), &["a", "b", "c"]);
    site.disk.record_states(true);
    site.store().delete_records("t", 0, 2).unwrap();
    let start = |site: &mut Site| {
        site.open().unwrap();
        site.partition().unwrap().try_log_start_offset().unwrap()
    };
    let mut disks = site.disk.crash_points().into_iter().map(|point| after_power_cut(&point.killed(1)));
    let first_with_deletion = disks.find(|disk| start(&mut Site::on(disk.kill())) == 2).unwrap();
    at_each_read(&first_with_deletion, Site::open, |site| assert_eq!(start(site), 2));
}

#[test]
fn a_topic_of_a_broker_keeps_its_start_and_its_id() {
    let site = Site::with(small(), &["a", "b"]);
    site.store().delete_records("t", 0, 1).unwrap();
    let id = site.store().topic("t").unwrap().id();
    let disk = site.closed();
    for file in ["/s/logstead-topics", "/s/logstead-settings", "/s/meta.properties", "/s/t-0/logstead-start"]
    {
        disk.delete_file(file).unwrap();
    }
    let read = |site: &mut Site| {
        site.open()?;
        let partition = site.partition()?;
        assert_eq!(partition.try_log_start_offset()?, 1);
        assert_eq!(partition.topic().id(), id);
        Ok(())
    };
    at_each_read(&disk, read, |site| read(site).unwrap());
}

#[test]
fn a_database_is_discarded_only_if_it_cannot_be_read() {
    let update_view = |site: &Site| -> Result<()> {
        let config = ViewConfig::<i64, i64>::new(Plain).storage(StateStorage::database(1 << 20));
        let events = Events::open(site.store(), "bank")?;
        let view =
            events.view_with("v", Query::all(), config, |event, rows| Ok(rows.put(event.position(), &1)?))?;
        view.update()?;
        assert_eq!(view.get(0)?, Some(1));
        Ok(())
    };
    let site = Site::with(small(), &[]);
    let events = Events::open_with(site.store(), "bank", TopicConfig::default().plain()).unwrap();
    events.append("ada", Expected::Any, [Event::new("opened", "")]).unwrap();
    update_view(&site).unwrap();
    let disk = site.closed();
    let counts_after = |fail: &dyn Fn(&SimDisk)| {
        let mut site = Site::on(disk.kill());
        site.open().unwrap();
        fail(&site.disk);
        let first_attempt = update_view(&site);
        site.disk.clear_faults();
        first_attempt.or_else(|_| update_view(&site)).unwrap();
        site.disk.counts()
    };
    let usual = counts_after(&|_| ());
    for nth in 1..=usual.opens {
        let counts = counts_after(&|disk| disk.fail_nth(FaultOp::Open, nth, FaultKind::TooManyFiles, false));
        assert_eq!(counts.removes, usual.removes, "open {nth}");
    }
    let file = disk.files().into_iter().find(|file| file.ends_with("logstead-state")).unwrap();
    assert!(counts_after(&|disk| disk.make_unreadable(&file).unwrap()).removes > usual.removes);
}

#[test]
fn readers_get_the_records_whose_end_the_writer_has_failed_to_publish() {
    let closed = Site::with(TopicConfig::keep_all(), &["a"]).closed();
    for durability in [Durability::Disk, Durability::PageCache] {
        let append = |site: &Site| {
            let partition = site.partition()?;
            site.store().update_topic("t", TopicConfig::default().durability(durability))?;
            partition.append([record("b")], None, Acks::All)
        };
        for after in 0.. {
            let mut site = Site::on(closed.kill());
            site.open().unwrap();
            let outage = Outage { failing: Failing::AllButSyncs, after, length: 1 };
            let (appended, operations) = outage.during(&site.disk, || append(&site));
            if appended.is_ok() {
                site.maintain_after(LONGEST_PAUSE).unwrap();
                let reader = site.options().open_read_only(DIR).unwrap();
                assert!(facts(&reader).unwrap().contains("t-0 has b = b"), "{durability:?}, {outage:?}");
            }
            if operations <= after {
                break;
            }
        }
    }
}

#[test]
fn the_retries_to_publish_an_end_read_no_transactions() {
    let mut site =
        Site::on(Site::with(TopicConfig::keep_all().durability(Durability::PageCache), &["a"]).closed());
    site.open().unwrap();
    let producer = site.store().producer().unwrap();
    let transaction = producer.begin().unwrap();
    transaction.send(record("b")).unwrap();
    transaction.commit().unwrap();
    site.store()
        .create_topic("u", TopicConfig::keep_all().durability(Durability::PageCache).plain())
        .unwrap();
    site.store().topic("u").unwrap().partition(0).unwrap().try_log_start_offset().unwrap();
    // A directory in its place keeps the file from being opened.
    site.disk.write_file(format!("{DIR}/u-0/logstead-committed/other"), "").unwrap();
    site.store().update_topic("u", TopicConfig::default().durability(Durability::Disk)).unwrap();
    site.maintain_after(LONGEST_PAUSE).unwrap();

    let reads = site.disk.counts().reads;
    site.maintain_after(LONGEST_PAUSE).unwrap();
    assert_eq!(site.disk.counts().reads, reads);
}

#[test]
fn readers_get_only_durable_records_before_the_writer_has_published_any_end() -> Result<()> {
    let first_of = |store: &Store| store.topic("t")?.partition(0)?.read(0, 1_000);
    for opens_early in [true, false] {
        let disk = SimDisk::new(1);
        let options = manual(&ManualClock::new(0));
        let store = options.clone().disk(&disk).open(DIR)?;
        let topic = store.create_topic("t", TopicConfig::keep_all())?;
        disk.fail_nth(FaultOp::Write, 1, FaultKind::NoSpace, true);
        let partition = topic.partition(0)?;
        partition.try_log_end_offset()?;
        disk.clear_faults();
        assert_eq!(disk.read_file(format!("{DIR}/t-0/logstead-committed"))?, b"");
        let reader = options.clone().disk(&disk).open_read_only(DIR)?;
        if opens_early {
            assert!(first_of(&reader)?.is_empty());
        }

        partition.append([record("a")], None, Acks::Leader)?;
        let seen = first_of(&reader)?.len();
        for seed in 0..8 {
            let restarted = options.clone().disk(&disk.crash(seed)).open(DIR)?;
            assert!(first_of(&restarted)?.len() >= seen, "opens early: {opens_early}");
        }
        store.sync()?;
        assert_eq!(first_of(&reader)?.len(), 1);
    }
    Ok(())
}
