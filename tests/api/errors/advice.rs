//! The advice of an error works in each kind of topic where the error can occur, and loses no record.
//!
//! Each case provokes an error, looks for the advice in its text, and does what it says. Afterwards the records of a
//! month ago must still be there.

use std::path::PathBuf;
use std::time::Duration;

use logstead::archive::{Archive, ArchiveConfig, Directory, Repair, Restore};
use logstead::clock::ManualClock;
use logstead::encryption::{Key, LostKeys, PassphraseKey};
use logstead::events::{Event, Events, Expected};
use logstead::groups::ResetTo;
use logstead::testing::{FaultKind, FaultOp, SimDisk};
use logstead::{
    Acks, AutoOffsetReset, CleanupPolicy, ConsumerConfig, Error, ErrorKind, IsolationLevel, Partition,
    ProducerConfig, Record, Result, Store, StoreOptions, TopicConfig, header,
};

use crate::common::{manual, telling, used};

const NOW: i64 = 1_700_000_000_000;
const OLD_RECORDS: i64 = 3;

#[derive(Clone, Copy, Debug, PartialEq)]
enum Kind {
    Plain,
    Compacted,
    Buffer,
    Encrypted,
    AppendOnly,
    Events,
}

const KINDS: [Kind; 6] =
    [Kind::Plain, Kind::Compacted, Kind::Buffer, Kind::Encrypted, Kind::AppendOnly, Kind::Events];

/// A store with the topic `t`, which has some old records.
struct Site {
    kind: Kind,
    disk: SimDisk,
    clock: ManualClock,
    store: Store,
}

impl Site {
    fn new(kind: Kind) -> Site {
        let (disk, clock) = (SimDisk::new(1), ManualClock::new(NOW as _));
        let store = crate::common::with_key(&clock).disk(&disk).open("/s").unwrap();
        let config = match kind {
            Kind::Plain | Kind::Events => TopicConfig::keep_all(),
            Kind::Compacted => TopicConfig::default().cleanup_policy(CleanupPolicy::COMPACT),
            Kind::Buffer => TopicConfig::buffer_for("upload", 1 << 30),
            Kind::Encrypted => TopicConfig::keep_all().encrypted(),
            Kind::AppendOnly => TopicConfig::default().append_only(),
        };
        match kind {
            Kind::Events => drop(Events::open_with(&store, "t", TopicConfig::default().plain()).unwrap()),
            _ => drop(store.create_topic("t", crate::common::plain_by_default(config)).unwrap()),
        }
        let site = Site { kind, disk, clock, store };
        (0..OLD_RECORDS).for_each(|_| site.write(10).unwrap());
        site.clock.advance(Duration::from_secs(30 * 86_400));
        site
    }

    fn options(&self) -> StoreOptions {
        crate::common::with_key(&self.clock).disk(&self.disk)
    }

    fn reopen(&mut self, options: StoreOptions) {
        self.store.clone().close().unwrap();
        self.store = options.open("/s").unwrap();
    }

    fn partition(&self) -> Partition {
        self.store.topic("t").unwrap().partition(0).unwrap()
    }

    /// Adds a record with a new key.
    fn write(&self, bytes: usize) -> Result<()> {
        let (key, value) = (self.partition().try_log_end_offset()?.to_string(), vec![b'v'; bytes]);
        match self.kind {
            Kind::Events => Events::open(&self.store, "t")?
                .append(&key, Expected::Any, [Event::new("e", value)])
                .map(drop),
            _ => {
                self.partition().append([Record::to("t").key(&key).value(&value)], None, Acks::All).map(drop)
            }
        }
    }

    fn read(&self) -> Result<()> {
        self.partition().read(0, 1 << 20).map(drop)
    }

    fn update(&self, config: TopicConfig) {
        self.store.update_topic("t", config).unwrap();
    }
}

/// Returns the error of a call, whose text must have this advice.
#[track_caller]
pub(crate) fn told<T>(result: Result<T>, advice: &str) -> Error {
    let error = result.err().expect("the call succeeded");
    assert!(error.to_string().contains(advice), "no {advice:?} in: {error}");
    error
}

fn in_topics(kinds: &[Kind], case: fn(&mut Site)) {
    for &kind in kinds {
        telling(
            || format!("in a topic of the kind {kind:?}"),
            || {
                let mut site = Site::new(kind);
                case(&mut site);
                site.store.run_retention_now().unwrap();
                let old = site.partition().read(0, 1 << 20).unwrap();
                assert!(old.iter().map(|record| record.offset()).take(3).eq(0..OLD_RECORDS));
                site.write(10).unwrap();
            },
        );
    }
}

#[test]
fn a_topic_with_other_settings_is_updated_unless_the_error_says_that_it_cannot_be() {
    in_topics(&KINDS, |site| {
        let new = TopicConfig::default;
        let changes = [
            new().flush_interval(Duration::from_millis(5)),
            new().index_keys(false),
            new().cleanup_policy(CleanupPolicy::NONE),
            new().partitions(3),
            new().partitions(2),
            new().encrypted(),
            new().retention_bytes(1 << 40),
            new().append_only(),
        ];
        for (number, config) in changes.into_iter().enumerate() {
            let Err(error) = site.store.open_topic("t", config.clone()) else { continue };
            assert!(matches!(error.kind(), ErrorKind::TopicDiffers { .. }), "{error}");
            let is_advised = error.to_string().contains("change them with Store::update_topic");
            assert_eq!(site.store.update_topic("t", config.clone()).is_ok(), is_advised, "{error}");
            let name = if is_advised { "t".to_owned() } else { format!("another-{number}") };
            assert!(is_advised || error.to_string().contains("create another topic"), "{error}");
            let config = if is_advised { config } else { crate::common::plain_by_default(config) };
            site.store.open_topic(&name, config).unwrap();
        }
    });
}

#[test]
fn a_missing_or_existing_topic_or_partition_is_reached_as_the_error_says() {
    in_topics(&KINDS, |site| {
        let store = &site.store;
        told(store.create_topic("t", TopicConfig::default()), "Store::open_topic");
        told(
            store.open_topic("t", TopicConfig::default()).unwrap().partition(1),
            "0..1; choose one of these",
        );
        told(store.topic("u"), "create it with Store::open_topic");
        let deleted = store.create_topic("u", TopicConfig::default().plain()).unwrap();
        store.delete_topic("u").unwrap();
        store.create_topic("u", TopicConfig::default().plain()).unwrap();
        told(deleted.partition(0), "call Store::topic");
        store.topic("u").unwrap().partition(0).unwrap();
    });
}

#[test]
fn a_record_that_is_too_large_is_stored_after_the_named_limits_are_raised() {
    in_topics(&KINDS, |site| {
        site.update(TopicConfig::default().max_message_bytes(1_000).segment_bytes(2_000));
        for expected in ["max.message.bytes", "segment.bytes"] {
            let error = told(site.write(5_000), "raise the limit");
            let ErrorKind::RecordTooLarge { bytes, setting, .. } = error.kind() else { panic!("{error}") };
            assert_eq!(*setting, expected);
            site.update(TopicConfig::from_properties([(*setting, bytes.to_string().as_str())]).unwrap());
        }
        site.write(5_000).unwrap();
    });
}

#[test]
fn a_timestamp_or_an_offset_that_is_refused_is_accepted_after_the_advice() {
    in_topics(&KINDS[..5], |site| {
        let append =
            |end| site.partition().append([Record::to("t").key("k").timestamp_ms(NOW)], end, Acks::All);
        site.update(TopicConfig::default().timestamp_before_max(Duration::from_millis(1)));
        told(append(None), "the topic's message.timestamp.before.max.ms");
        site.update(TopicConfig::default().unset("message.timestamp.before.max.ms").unwrap());
        told(append(Some(1)), "read the new records");
        append(site.partition().read(1, 1 << 20).unwrap().next_offset()).unwrap();
        told(site.partition().read(9, 1), "use an offset in 0..=4");
        site.partition().read(4, 1).unwrap();
    });
}

#[test]
fn records_are_found_after_the_index_is_switched_on() {
    in_topics(&KINDS, |site| {
        told(
            site.partition().of_header("by", "me", ..),
            "TopicConfig::index_headers, with Store::update_topic",
        );
        site.update(TopicConfig::default().index_headers(["by"]));
        if site.kind != Kind::Events {
            told(site.partition().last_of("0"), "TopicConfig::index_keys");
            site.update(TopicConfig::default().index_keys(true));
            site.partition()
                .append([Record::to("t").key("k").headers(&[header("by", "me")])], None, Acks::All)
                .unwrap();
        }
        assert_eq!(
            site.partition().of_header("by", "me", ..).unwrap().count(),
            usize::from(site.kind != Kind::Events)
        );
        assert!(site.partition().last_of("0").unwrap().is_some());
    });
}

#[test]
fn a_compacted_topic_that_is_made_deletable_keeps_its_old_records() {
    in_topics(&[Kind::Compacted], |site| {
        told(site.store.delete_records("t", 0, 0), "add delete to the policy, and set retention.ms=-1");
        site.update(TopicConfig::keep_all().cleanup_policy(CleanupPolicy::COMPACT_DELETE));
        site.store.delete_records("t", 0, 0).unwrap();
        site.store.group("g").commit_offsets([("t", 0, 1)]).unwrap();
        let fixed = told(site.store.delete_records("__consumer_offsets", 0, 0), "cannot be deleted");
        assert!(!fixed.to_string().contains("add delete"), "{fixed}");
    });
}

#[test]
fn a_full_store_is_told_to_delete_records_only_where_that_works() {
    in_topics(&KINDS, |site| {
        site.reopen(site.options().max_store_bytes(64 << 10));
        let full = std::iter::repeat_with(|| site.write(10_000)).find(Result::is_err).unwrap();
        let is_advised =
            told(full, "raise the limit").to_string().contains("\"t\" with Store::delete_records");
        let (disk, clock) = (site.disk.kill(), site.clock.clone());
        let store = crate::common::with_key(&clock).disk(&disk).max_store_bytes(64 << 10).open("/s").unwrap();
        let copy = Site { kind: site.kind, disk, clock, store };
        let works = copy.store.delete_records("t", 0, -1).and_then(|_| copy.write(10_000)).is_ok();
        // The group of the buffer has not read its records.
        assert_eq!(works && site.kind != Kind::Buffer, is_advised);
        site.reopen(site.options().max_store_bytes(1 << 20));
        site.write(10_000).unwrap();
    });
}

#[test]
fn writing_continues_after_a_full_disk_and_a_failed_sync() {
    in_topics(&KINDS, |site| {
        site.disk.set_capacity(Some(used(&site.disk)));
        told(site.write(100_000), "free space, then repeat the call");
        site.disk.set_capacity(None);
        site.write(100_000).unwrap();
        site.disk.fail_nth(FaultOp::SyncData, 0, FaultKind::Io, true);
        told(site.write(10), "call Store::recover");
        site.disk.clear_faults();
        site.store.recover("t", 0).unwrap();
    });
}

#[test]
fn a_store_that_is_locked_read_only_or_closed_is_opened_as_the_error_says() {
    in_topics(&KINDS, |site| {
        told(site.options().open("/s"), "Store::open_read_only");
        site.store.clone().close().unwrap();
        told(site.store.create_topic("u", TopicConfig::default()), "open it again");
        site.store = site.options().open_read_only("/s").unwrap();
        site.read().unwrap();
        told(site.write(10), "write with Store::open");
        site.reopen(site.options());
    });
}

#[test]
fn damage_is_passed_or_repaired_as_the_error_says() {
    in_topics(&KINDS, |site| {
        site.disk.set_hard_links(false);
        told(site.store.checkpoint("/s/copy"), "use an empty or a new directory");
        site.store.checkpoint("/copy").unwrap();
        site.store.clone().close().unwrap();
        site.disk.rot("/s/t-0/00000000000000000000.log", 65, 1).unwrap();
        site.store = site.options().open("/s").unwrap();
        let error = told(site.read(), "run \"logstead repair\", or continue reading at offset 1");
        assert_eq!(site.partition().read(error.resume_at().unwrap().1, 1 << 20).unwrap().len(), 2);
        site.store.clone().close().unwrap();
        assert!(
            Repair::from_checkpoint("/copy").options(site.options()).execute("/s").unwrap().is_complete()
        );
        site.store = site.options().open("/s").unwrap();
    });
}

#[test]
fn a_consumer_and_its_group_continue_as_their_errors_say() {
    in_topics(&KINDS, |site| {
        let config = ConsumerConfig::default().auto_offset_reset(AutoOffsetReset::None);
        let mut alone = site.store.consumer_with(config).unwrap();
        told(alone.seek("t", 0, 0), "call Consumer::assign first");
        alone.assign([("t", 0)]).unwrap();
        told(alone.poll(Duration::ZERO), "call Consumer::seek first");
        alone.seek("t", 0, 0).unwrap();
        alone.waker().wake();
        told(alone.poll(Duration::ZERO), "poll again");
        assert_eq!(alone.poll(Duration::ZERO).unwrap().len(), 3);
        told(alone.commit(), "Group::consumer");

        let group = site.store.group("g").from_beginning();
        let mut member = group.consumer().unwrap();
        member.subscribe(["t"]).unwrap();
        told(member.seek("t", 1, 0), "use only the partitions of Consumer::assignment");
        while member.poll(Duration::ZERO).unwrap().is_empty() {}
        assert!(member.assignment().eq([("t", 0)]));
        member.seek("t", 0, 0).unwrap();
        member.commit().unwrap();
        told(group.delete(), "close their consumers first");
        member.close().unwrap();
        group.delete().unwrap();
    });
}

#[test]
fn a_named_producer_that_is_replaced_or_has_stopped_continues_as_the_error_says() {
    in_topics(&KINDS[..5], |site| {
        let open = || site.store.producer_with(ProducerConfig::default().producer_name("p")).unwrap();
        let send = |producer: &logstead::Producer, bytes| {
            producer.send(Record::to("t").key("k").value(&vec![7; bytes]))?.wait().map(drop)
        };
        let (old, new) = (open(), open());
        told(send(&old, 10), "use the new producer");
        send(&new, 10).unwrap();
        site.disk.set_capacity(Some(used(&site.disk)));
        send(&new, 100_000).unwrap_err();
        site.disk.set_capacity(None);
        told(send(&new, 10), "open the producer again and continue after Producer::last_offset");
        let again = open();
        assert_eq!(again.last_offset("t", 0).unwrap(), Some(OLD_RECORDS));
        send(&again, 100_000).unwrap();
    });
}

#[test]
fn an_encrypted_topic_is_used_again_with_the_key_that_the_error_asks_for() {
    in_topics(&[Kind::Encrypted], |site| {
        let (old, new) = (Key::from_bytes([7; 32]), Key::from_bytes([8; 32]));
        site.reopen(site.options().keyring(new.clone()));
        told(site.write(10), "add the old key after the new one");
        told(site.read(), "Name the key in LostKeys only if it is lost");
        site.reopen(site.options().keyring(LostKeys::new(new.clone(), [old.id()])));
        site.read().unwrap();
        site.reopen(site.options().keyring(vec![new, old]));
    });
}

#[test]
fn a_topic_that_is_restored_alone_is_read_with_its_passphrase() {
    let (disk, clock) = (SimDisk::new(1), ManualClock::new(NOW as _));
    let options = || manual(&clock).disk(&disk);
    let unlocked = |dir: &str, keys: PassphraseKey| {
        let keys = keys.cost(32, 1);
        let store = options().keyring(keys.clone()).open(dir).unwrap();
        (keys.unlock(&store, "secret").unwrap(), store)
    };
    let read = |store: &Store| store.topic("t")?.partition(0)?.read(0, 100).map(|records| records.len());
    let (_, store) = unlocked("/s", PassphraseKey::new());
    let topic = store.create_topic("t", TopicConfig::keep_all().encrypted()).unwrap();
    topic.partition(0).unwrap().append([Record::to("t").value("v")], None, Acks::All).unwrap();
    let archive = || Directory::with_options("/archive", options());
    store.archive_to(archive(), ArchiveConfig::default().interval(None)).unwrap().stop().unwrap();

    let restore = |dir| Archive::new(archive()).restore(dir, Restore::latest().topic("t").options(options()));
    told(restore("/s"), "use an empty or a new directory");
    restore("/backup").unwrap();
    assert_eq!(read(&unlocked("/backup", PassphraseKey::new()).1).unwrap(), 1);

    // Another store has a key of its own.
    let ((_, other), backup) =
        (unlocked("/other", PassphraseKey::new()), options().open_read_only("/backup").unwrap());
    other.restore_topic("t", &backup).unwrap();
    told(read(&other), "unlock that in the backup, and pass its key to PassphraseKey::older_keys");
    other.close().unwrap();
    let key = PassphraseKey::new().unlock(&backup, "secret").unwrap();
    assert_eq!(read(&unlocked("/other", PassphraseKey::new().older_keys([key])).1).unwrap(), 1);
}

#[test]
fn a_transaction_that_is_aborted_or_in_doubt_is_stored_once_after_the_advice() {
    in_topics(&KINDS[..5], |site| {
        let producer = site.store.producer().unwrap();
        let begin = || {
            let transaction = producer.begin().unwrap();
            transaction.send(Record::to("t").key("k").value("once")).unwrap().wait().unwrap();
            transaction
        };
        let count = || {
            let partition = site.partition().isolation_level(IsolationLevel::ReadCommitted);
            partition.scan(OLD_RECORDS).map(|records| records.unwrap().len()).sum::<usize>()
        };
        let aborted = begin();
        site.store.abort_transaction(&site.store.transactions().unwrap()[0].transactional_id).unwrap();
        told(aborted.commit(), "begin a new one and repeat its work");
        begin().commit().unwrap();
        assert_eq!(count(), 1);

        // One of the syncs of a commit is that of its decision.
        for nth in 0.. {
            let (before, transaction) = (count(), begin());
            site.disk.fail_nth(FaultOp::SyncData, nth, FaultKind::Io, false);
            let error = transaction.commit().expect_err("no sync has left the transaction in doubt");
            site.disk.clear_faults();
            site.store.recover("__transaction_state", 0).unwrap();
            site.store.recover("t", 0).unwrap();
            if matches!(error.kind(), ErrorKind::TransactionInDoubt { .. }) {
                told::<()>(Err(error), "call Store::recover(\"__transaction_state\", 0)");
                if count() == before {
                    begin().commit().unwrap();
                }
                assert_eq!(count(), before + 1);
                break;
            }
        }
    });
}

#[test]
fn a_partition_whose_files_are_missing_is_used_again_when_they_are_back() {
    in_topics(&KINDS, |site| {
        site.store.clone().close().unwrap();
        let (whole, is_lost) = (site.disk.clone(), |path: &PathBuf| path.starts_with("/s/t-0"));
        let copy = |to: &SimDisk, lost: bool| {
            for path in whole.files().iter().filter(|path| is_lost(path) == lost) {
                to.write_file(path, whole.read_file(path).unwrap()).unwrap();
            }
        };
        site.disk = SimDisk::new(2);
        copy(&site.disk, false);
        site.store = site.options().open("/s").unwrap();
        let partition = site.store.topic("t").unwrap().partition(0);
        told(
            partition.and_then(|partition| partition.read(0, 1)),
            "restore its files and call Store::recover",
        );
        copy(&site.disk, true);
        site.store.recover("t", 0).unwrap();
    });
}

#[test]
fn a_group_whose_offsets_are_damaged_continues_after_each_advice() {
    for advice in ["logstead repair", "seek and commit", "reset the group"] {
        let mut site = Site::new(Kind::Plain);
        site.store.group("g").commit_offsets([("t", 0, 2)]).unwrap();
        site.disk.set_hard_links(false);
        site.store.checkpoint("/copy").unwrap();
        site.store.clone().close().unwrap();
        site.disk.rot("/s/__consumer_offsets-0/00000000000000000000.log", 65, 1).unwrap();
        site.store = site.options().open("/s").unwrap();
        let assigned = |store: &Store| {
            let mut consumer = store.group("g").consumer().unwrap();
            consumer.assign([("t", 0)]).unwrap();
            consumer
        };
        let mut consumer = assigned(&site.store);
        told(consumer.poll(Duration::ZERO), advice);
        match advice {
            "seek and commit" => consumer.seek("t", 0, 2).and_then(|()| consumer.commit()).unwrap(),
            "reset the group" => {
                site.store.group("g").plan_reset("t", ResetTo::Offset(2)).unwrap().apply().unwrap()
            }
            _ => {
                site.store.clone().close().unwrap();
                Repair::from_checkpoint("/copy").options(site.options()).execute("/s").unwrap();
                site.store = site.options().open("/s").unwrap();
            }
        }
        assert_eq!(assigned(&site.store).poll(Duration::ZERO).unwrap().len(), 1, "{advice}");
    }
}

#[test]
fn an_archive_that_is_damaged_or_of_another_store_is_used_again_after_the_advice() {
    in_topics(&KINDS, |site| {
        let place = || Directory::with_options("/archive", site.options());
        let config = || ArchiveConfig::default().interval(None).without_pauses();
        let other = site.options().open("/other").unwrap();
        other.create_topic("u", TopicConfig::keep_all().plain()).unwrap();
        let replaced = other.archive_to(place(), config()).unwrap();
        replaced.wait().unwrap();
        told(site.store.archive_to(place(), config()), "ArchiveConfig::take_over");
        let archiver = site.store.archive_to(place(), config().take_over(true)).unwrap();
        let before = site.disk.files();
        archiver.wait().unwrap();
        other.create_topic("v", TopicConfig::keep_all().plain()).unwrap();
        told(replaced.stop(), "stop one of the two");

        let is_new = |path: &PathBuf| path.starts_with("/archive") && !before.contains(path);
        let len = |path: &PathBuf| site.disk.read_file(path).unwrap().len() as u64;
        let object = site.disk.files().into_iter().filter(is_new).max_by_key(len).unwrap();
        site.disk.rot(&object, len(&object) / 2, 1).unwrap();
        let restore = || Archive::new(place()).restore("/new", Restore::latest().options(site.options()));
        told(restore(), "--resend");
        archiver.resend().unwrap();
        restore().unwrap();
        archiver.stop().unwrap();
    });
}

#[test]
fn a_call_that_lacked_a_resource_succeeds_when_it_is_there() {
    in_topics(&KINDS, |site| {
        site.reopen(site.options());
        site.disk.fail_nth(FaultOp::Open, 0, FaultKind::TooManyFiles, true);
        told(site.store.topic("t").unwrap().partition(0).and_then(|it| it.read(0, 1)), "raise its limit");
        site.disk.clear_faults();
        site.read().unwrap();
    });
    in_topics(&[Kind::Encrypted], |site| {
        site.reopen(crate::common::options().clock(site.clock.clone()).disk(&site.disk));
        told(site.read(), "StoreOptions::keyring");
        site.reopen(site.options());
    });
}

#[test]
fn records_of_a_writer_are_stored_if_it_is_flushed_before_the_store_is_closed() {
    in_topics(&KINDS[..5], |site| {
        for flushes in [false, true] {
            let mut writer = site.partition().writer(ProducerConfig::default()).unwrap();
            writer.send(Record::to("t").key("k").value("v")).unwrap();
            match flushes {
                true => writer.flush().and_then(|_| site.store.clone().close()).unwrap(),
                false => drop(told(site.store.clone().close(), "call Writer::flush")),
            }
            site.store = site.options().open("/s").unwrap();
        }
        assert_eq!(site.partition().try_high_watermark().unwrap(), OLD_RECORDS + 1);
    });
}

#[test]
fn a_compaction_names_the_same_damaged_offsets_as_a_read() {
    let damaged_offsets = |error: Error| match error.kind() {
        ErrorKind::Corrupt { offsets, resume_at, .. } => (offsets.clone(), *resume_at),
        _ => panic!("{error}"),
    };
    // The length of the second batch, and the value of its record.
    for byte_in_batch in [9, 70] {
        let site = Site::new(Kind::Compacted);
        let file = "/s/t-0/00000000000000000000.log";
        let batch_bytes = site.partition().try_size_bytes().unwrap() / OLD_RECORDS as u64;
        site.write(10).unwrap();
        site.disk.rot(file, batch_bytes + byte_in_batch, 1).unwrap();
        let of_compaction = damaged_offsets(site.store.compact_now("t").unwrap_err());
        let of_read = damaged_offsets(site.partition().scan(0).find_map(Result::err).unwrap());
        assert_eq!((&of_compaction, &of_read), (&(1..2, 2), &(1..2, 2)));
    }
}
