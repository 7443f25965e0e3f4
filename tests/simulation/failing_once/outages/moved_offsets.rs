//! Offsets of groups that are beyond the end of their partition, and that the store could not move back at once.

use std::sync::Mutex;
use std::sync::mpsc::channel;
use std::thread;
use std::time::Duration;

use logstead::testing::{FaultKind, FaultOp, SimDisk};
use logstead::{
    Acks, Consumer, Durability, ErrorKind, Producer, Record, Result, Store, TopicConfig, Transaction,
};

use super::{Failing, Outage};
use crate::common::after_power_cut;
use crate::failing_once::site::{DIR, RETRY_PAUSE, Site, record};

/// Calls `check` with each store whose open has survived an outage of reads.
fn with_each_outage_of_an_open(
    disk: &SimDisk,
    check: impl Fn(&mut Site, Outage) -> Result<()>,
) -> Result<()> {
    for after in 0.. {
        let mut site = Site::on(disk.kill());
        let disk = site.disk.clone();
        let outage = Outage { failing: Failing::Reads, after, length: 10 };
        let (_, operations) = outage.during(&disk, || site.open());
        if site.store.is_some() {
            check(&mut site, outage)?;
        }
        if operations <= after {
            break;
        }
    }
    Ok(())
}

#[test]
fn offsets_that_an_open_could_not_read_are_compared_before_the_next_commit() -> Result<()> {
    let site = Site::with(TopicConfig::keep_all(), &["a"]);
    site.store().group("g").commit_offsets([("t", 0, 1)])?;
    with_each_outage_of_an_open(&site.killed(), |site, outage| {
        site.partition()?.append([record("b")], None, Acks::All)?;
        let group = site.store().group("g");
        group.commit_offsets([("t", 0, 2)])?;
        // Each log that is opened starts a comparison.
        site.store().create_topic("other", TopicConfig::keep_all().plain())?.partition(0)?;
        assert_eq!(group.lag_of(["t"])?.partitions[0].committed, Some(2), "{outage:?}");
        Ok(())
    })
}

/// Calls `check` after each open that survives an outage of reads. The group `g` has committed the offset 2, and a
/// power cut has emptied its partition, which has got two new records since the open.
fn with_offset_beyond_a_lost_tail(
    config: TopicConfig,
    check: impl Fn(&mut Site, Outage) -> Result<()>,
) -> Result<()> {
    let site = Site::with(config.durability(Durability::PageCache), &["lost", "lost"]);
    site.store().group("g").commit_offsets([("t", 0, 2)])?;
    with_each_outage_of_an_open(&after_power_cut(&site.killed()), |site, outage| {
        let appended = site.partition()?.append([record("a"), record("b")], None, Acks::All)?;
        assert_eq!(appended.offsets, 0..2, "{outage:?}");
        check(site, outage)
    })
}

fn read_both_new_records(site: &mut Site, outage: Outage) -> Result<()> {
    let mut consumer = site.store().group("g").consume(["t"])?;
    assert_eq!(consumer.poll(Duration::ZERO)?.len(), 2, "{outage:?}");
    Ok(())
}

#[test]
fn offsets_that_an_open_could_not_read_are_compared_before_a_group_reads_them() -> Result<()> {
    with_offset_beyond_a_lost_tail(TopicConfig::keep_all(), read_both_new_records)
}

#[test]
fn offsets_that_an_open_could_not_read_are_compared_before_a_checkpoint_copies_them() -> Result<()> {
    with_offset_beyond_a_lost_tail(TopicConfig::keep_all(), |site, outage| {
        site.store().checkpoint("/copy")?;
        site.store = Some(site.options().open("/copy")?);
        read_both_new_records(site, outage)
    })
}

#[test]
fn a_commit_of_the_offset_that_was_beyond_the_end_is_not_moved_back() -> Result<()> {
    with_offset_beyond_a_lost_tail(TopicConfig::keep_all(), |site, outage| {
        let group = site.store().group("g");
        group.commit_offsets([("t", 0, 2)])?;
        assert_eq!(group.lag_of(["t"])?.partitions[0].committed, Some(2), "{outage:?}");
        Ok(())
    })
}

#[test]
fn offsets_that_an_open_could_not_read_are_compared_after_a_kill() -> Result<()> {
    with_offset_beyond_a_lost_tail(TopicConfig::keep_all(), |site, outage| {
        let mut restarted = Site::on(site.disk.kill());
        restarted.open()?;
        read_both_new_records(&mut restarted, outage)
    })
}

#[test]
fn a_commit_after_a_late_comparison_survives_a_power_cut() -> Result<()> {
    with_offset_beyond_a_lost_tail(TopicConfig::keep_all(), |site, outage| {
        site.store().topic("t")?.sync()?;
        site.store().group("g").commit_offsets([("t", 0, 2)])?;
        let mut restarted = Site::on(after_power_cut(&site.disk));
        restarted.open()?;
        let committed = restarted.store().group("g").lag_of(["t"])?.partitions[0].committed;
        assert_eq!(committed, Some(2), "{outage:?}");
        Ok(())
    })
}

#[test]
fn offsets_that_an_open_could_not_read_are_compared_by_the_close() -> Result<()> {
    with_offset_beyond_a_lost_tail(TopicConfig::keep_all(), |site, outage| {
        site.store().clone().close()?;
        site.open()?;
        read_both_new_records(site, outage)
    })
}

#[test]
fn offsets_that_an_open_could_not_read_are_compared_by_the_maintenance() -> Result<()> {
    with_offset_beyond_a_lost_tail(TopicConfig::keep_all(), |site, outage| {
        site.clock.advance(RETRY_PAUSE);
        site.store().maintain()?;
        let mut restarted = Site::on(site.disk.kill());
        restarted.open()?;
        read_both_new_records(&mut restarted, outage)
    })
}

#[test]
fn offsets_that_an_open_could_not_read_are_compared_before_retention_relies_on_them() -> Result<()> {
    with_offset_beyond_a_lost_tail(TopicConfig::queue_for("g", 1 << 20), |site, outage| {
        site.store().run_retention_now()?;
        assert_eq!(site.partition()?.try_log_start_offset()?, 0, "{outage:?}");
        Ok(())
    })
}

/// Calls `check` with each store whose open has survived one failed sync.
fn with_each_failed_sync_of_an_open(
    disk: &SimDisk,
    check: impl Fn(&mut Site, u64) -> Result<()>,
) -> Result<()> {
    const SYNCS_OF_THE_OPEN_MAX: u64 = 16;
    for nth in 1..=SYNCS_OF_THE_OPEN_MAX {
        let mut site = Site::on(disk.kill());
        let is_sticky = false;
        site.disk.fail_nth(FaultOp::SyncData, nth, FaultKind::Io, is_sticky);
        let _failed = site.open();
        site.disk.clear_faults();
        if site.store.is_some() {
            check(&mut site, nth)?;
        }
    }
    Ok(())
}

#[test]
fn offsets_whose_log_an_open_could_not_sync_are_moved_back_by_the_next_one() -> Result<()> {
    let site = Site::with(page_cache(), &["lost", "lost"]);
    site.store().group("g").commit_offsets([("t", 0, 2)])?;
    with_each_failed_sync_of_an_open(&after_power_cut(&site.killed()), |site, nth| {
        if site.partition().and_then(|partition| partition.append([record("a")], None, Acks::All)).is_err() {
            return Ok(());
        }
        let failures = site.store().stats().failures;
        let is_poisoned =
            failures.iter().any(|failure| matches!(failure.error.kind(), ErrorKind::Poisoned { .. }));
        assert_eq!(site.store().clone().close().is_err(), is_poisoned, "{nth}");
        site.open()?;
        let committed = site.store().group("g").lag_of(["t"])?.partitions[0].committed;
        assert_eq!(committed, Some(0), "{nth}");
        Ok(())
    })
}

#[test]
fn a_group_gets_no_outdated_offset_while_the_decisions_cannot_be_read() -> Result<()> {
    let copier = Copier::new(TopicConfig::keep_all())?;
    copier.site.store().sync()?;
    copier.begin(2)?.commit()?;
    with_each_failed_sync_of_an_open(&after_power_cut(&copier.site.disk), |site, nth| {
        if let Ok(committed) = site.store().group("g").committed() {
            assert_eq!(committed[0].1.offset, 2, "{nth}");
        }
        let offsets_log = site.store().topic("__consumer_offsets")?.partition(0);
        let is_offsets_log_open = offsets_log.and_then(|log| log.try_log_end_offset()).is_ok();
        if is_offsets_log_open {
            assert!(site.store().group("unrelated").committed()?.is_empty());
        }
        Ok(())
    })
}

fn page_cache() -> TopicConfig {
    TopicConfig::keep_all().durability(Durability::PageCache)
}

#[test]
fn a_member_that_is_kept_over_a_recovery_commits_its_old_offset_for_new_records() -> Result<()> {
    let is_sticky = false;
    for is_in_transaction in [false, true] {
        let site = Site::with(page_cache(), &[]);
        let store = site.store();
        // A log that is opened after the recovery would repeat the move.
        let producer = store.producer()?;
        store.create_topic("out", TopicConfig::keep_all().plain())?;
        let transaction = producer.begin()?;
        transaction.send(Record::to("out").value("earlier"))?;
        transaction.commit()?;
        site.write(&["lost", "lost"]);
        let mut member = store.group("g").from_beginning().consume(["t"])?;
        assert_eq!(member.poll(Duration::ZERO)?.len(), 2);
        member.commit()?;
        store.topic("out")?.partition(0)?.append([Record::to("out").value("syncs")], None, Acks::All)?;
        site.disk.fail_nth(FaultOp::SyncData, 1, FaultKind::Io, is_sticky);
        store.sync().unwrap_err();
        site.disk.fail_nth(FaultOp::Write, 1, FaultKind::Io, is_sticky);
        store.recover("t", 0)?;

        site.write(&["a", "b"]);
        assert_eq!(member.poll(Duration::ZERO)?.len(), 2);
        if is_in_transaction {
            let transaction = producer.begin()?;
            transaction.commit_offsets(&member)?;
            transaction.commit()?;
        } else {
            member.commit()?;
        }
        assert_eq!(store.group("g").lag_of(["t"])?.partitions[0].committed, Some(2), "{is_in_transaction}");
    }
    Ok(())
}

#[test]
fn a_delivery_hook_commits_in_another_partition_while_an_offset_is_not_moved_back_yet() -> Result<()> {
    let site = Site::with(page_cache(), &["lost", "lost"]);
    site.store().create_topic("other", TopicConfig::keep_all().plain())?;
    site.store().group("g").commit_offsets([("t", 0, 2)])?;
    let mut site = Site::on(after_power_cut(&site.killed()));
    site.disk.set_capacity(Some(site.disk.used_bytes()));
    site.store = Some(site.options().open(DIR)?);
    let mut consumer = site.store().group("g").consumer()?;
    consumer.assign([("other", 0)])?;
    site.store().topic("other")?.partition(0)?.try_log_end_offset()?;
    site.disk.set_capacity(None);

    let consumer = Mutex::new(consumer);
    let producer = site.store().producer()?;
    producer.on_delivery(move |_| drop(consumer.lock().unwrap().commit_offsets_async([("other", 0, 1)])))?;
    producer.send(Record::to("other").value("a"))?;
    producer.close()?;
    assert_eq!(site.store().group("g").lag_of(["other"])?.partitions[0].committed, Some(1));
    Ok(())
}

#[test]
fn a_delivery_hook_that_opens_a_partition_keeps_the_offset_that_it_commits_there() -> Result<()> {
    let site = Site::with(page_cache(), &["a"]);
    site.store().create_topic("other", crate::common::plain_by_default(page_cache()))?;
    site.store().group("g").commit_offsets([("t", 0, 1)])?;
    let mut site = Site::on(site.closed());
    site.open()?;
    let topic = site.store().topic("t")?;
    let consumer = Mutex::new(site.store().group("g").consumer()?);
    let producer = site.store().producer()?;
    producer.on_delivery(move |_| {
        topic.partition(0).unwrap().append([record("b")], None, Acks::Leader).unwrap();
        consumer.lock().unwrap().commit_offsets_async([("t", 0, 2)]).unwrap();
    })?;
    producer.send(Record::to("other").value("a"))?;
    producer.close()?;
    site.store().sync()?;

    let mut restarted = Site::on(site.disk.kill());
    restarted.open()?;
    for site in [site, restarted] {
        assert_eq!(site.store().group("g").lag_of(["t"])?.partitions[0].committed, Some(2));
    }
    Ok(())
}

/// A member of the group `g` that commits in transactions. Its partition has two records that are not synced.
struct Copier {
    site: Site,
    member: Consumer,
    producer: Producer,
    syncs_of_a_commit: u64,
}

impl Copier {
    fn new(config: TopicConfig) -> Result<Copier> {
        let site = Site::with(config.durability(Durability::PageCache), &[]);
        let producer = site.store().producer()?;
        let mut member = site.store().group("g").from_beginning().consume(["t"])?;
        member.poll(Duration::ZERO)?;
        let mut copier = Copier { site, member, producer, syncs_of_a_commit: 0 };
        // The first commit also creates the internal topics.
        copier.begin(0)?.commit()?;
        let syncs_before = copier.site.disk.counts().syncs;
        copier.begin(0)?.commit()?;
        copier.syncs_of_a_commit = copier.site.disk.counts().syncs - syncs_before;
        copier.site.write(&["lost", "lost"]);
        Ok(copier)
    }

    fn begin(&self, offset: i64) -> Result<Transaction> {
        let transaction = self.producer.begin()?;
        transaction.commit_offsets_of(&self.member.group_metadata()?, [("t", 0, offset)])?;
        Ok(transaction)
    }

    fn fail_sync(&self) -> Result<()> {
        let is_sticky = false;
        self.site.disk.fail_nth(FaultOp::SyncData, 1, FaultKind::Io, is_sticky);
        self.site.store().topic("t")?.sync().unwrap_err();
        Ok(())
    }

    fn recover_without_writes(&self) -> Result<()> {
        let is_sticky = true;
        self.site.disk.fail_nth(FaultOp::Write, 1, FaultKind::Io, is_sticky);
        self.site.store().recover("t", 0)?;
        self.site.disk.clear_faults();
        Ok(())
    }

    /// Commits the offset 2, and calls `interrupt` before the last sync, when the transaction is still undecided.
    fn commit_interrupted(&self, interrupt: impl FnOnce(&Store)) -> Result<()> {
        let (is_stopped, stopped) = channel();
        let (resume, resumed) = channel::<()>();
        let stop = Mutex::new((self.syncs_of_a_commit, Some(resumed)));
        let transaction = self.begin(2)?;
        self.site.disk.observe(move |op| {
            let resumed = {
                let (syncs_left, resumed) = &mut *stop.lock().unwrap();
                *syncs_left = syncs_left.saturating_sub(u64::from(op == FaultOp::SyncData));
                resumed.take_if(|_| *syncs_left == 0)
            };
            if let Some(resumed) = resumed {
                is_stopped.send(()).unwrap();
                resumed.recv().unwrap()
            }
        });
        let committing = thread::spawn(|| transaction.commit());
        stopped.recv().unwrap();
        interrupt(self.site.store());
        resume.send(()).unwrap();
        committing.join().unwrap()
    }

    /// Lets a recovery drop both records while their offset is being committed, and appends two new ones.
    fn recover_inside_a_commit(&self) -> Result<()> {
        self.fail_sync()?;
        self.commit_interrupted(|store| drop(store.recover("t", 0).unwrap()))?;
        let appended = self.site.partition()?.append([record("a"), record("b")], None, Acks::All)?;
        assert_eq!(appended.offsets, 0..2);
        Ok(())
    }

    fn committed(&self) -> Result<Option<i64>> {
        Ok(self.site.store().group("g").lag_of(["t"])?.partitions[0].committed)
    }
}

#[test]
fn an_offset_that_is_undecided_during_a_recovery_is_moved_back_after_its_commit() -> Result<()> {
    let copier = Copier::new(TopicConfig::keep_all())?;
    copier.recover_inside_a_commit()?;
    assert_eq!(copier.committed()?, Some(0));
    Ok(())
}

#[test]
fn an_offset_that_is_undecided_during_a_recovery_is_moved_back_after_a_kill() -> Result<()> {
    let copier = Copier::new(TopicConfig::keep_all())?;
    copier.recover_inside_a_commit()?;
    let mut restarted = Site::on(copier.site.disk.kill());
    restarted.open()?;
    assert_eq!(restarted.store().group("g").lag_of(["t"])?.partitions[0].committed, Some(0));
    Ok(())
}

#[test]
fn retention_does_not_rely_on_an_offset_that_was_undecided_during_a_recovery() -> Result<()> {
    let copier = Copier::new(TopicConfig::queue_for("g", 1 << 20))?;
    copier.recover_inside_a_commit()?;
    copier.site.store().run_retention_now()?;
    assert_eq!(copier.site.partition()?.try_log_start_offset()?, 0);
    Ok(())
}

#[test]
fn a_late_move_does_not_replace_the_offset_of_an_undecided_transaction() -> Result<()> {
    let copier = Copier::new(TopicConfig::keep_all())?;
    copier.begin(2)?.commit()?;
    copier.fail_sync()?;
    copier.recover_without_writes()?;
    copier.site.write(&["a", "b"]);
    copier.site.clock.advance(RETRY_PAUSE);
    copier.commit_interrupted(|store| drop(store.maintain()))?;
    assert_eq!(copier.committed()?, Some(2));
    Ok(())
}

#[test]
fn the_lower_end_counts_if_a_partition_is_recovered_again_before_the_move() -> Result<()> {
    let copier = Copier::new(TopicConfig::keep_all())?;
    copier.begin(2)?.commit()?;
    copier.fail_sync()?;
    copier.recover_without_writes()?;
    copier.site.write(&["unread"]);
    copier.site.store().topic("t")?.sync()?;
    copier.site.store().recover("t", 0)?;
    assert_eq!(copier.committed()?, Some(0));
    Ok(())
}
