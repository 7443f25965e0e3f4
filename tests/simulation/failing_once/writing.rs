//! Appends, transactions, the journal, and closing.

use std::time::Duration;

use logstead::testing::FaultOp;
use logstead::{Acks, Durability, ProducerConfig, Result, TopicConfig};

use super::Sweep;
use super::site::{DIR, Site, begin, record, small};

/// Returns a store with a journal and two partitions, whose next commit uses the journal.
pub(super) fn journaled() -> Site {
    let mut site = Site::on(Site::with(TopicConfig::keep_all().partitions(2), &[]).closed());
    open_with_journal(&mut site);
    site
}

fn open_with_journal(site: &mut Site) {
    site.has_journal = true;
    site.open().unwrap();
    send_to_both(site, "a").unwrap();
    send_to_both(site, "b").unwrap();
}

pub(super) fn send_to_both(site: &Site, name: &str) -> Result<()> {
    let missing = (0..2).filter(|number| !site.has_stored(&format!("t-{number} has {name} = {name}")));
    site.store().producer()?.send_all(missing.map(|number| record(name).partition(number))).map(drop)
}

fn close(site: &mut Site) -> Result<()> {
    if site.is_retry {
        site.open()?;
    }
    site.store.take().unwrap().close()
}

#[test]
fn appending_to_a_new_segment() {
    let prepare = |site: &mut Site| {
        site.open().unwrap();
        site.write(&["abort b"]);
    };
    Sweep::on(Site::with(small(), &["a"]).closed()).with_optional(3).run_after(prepare, |site, ()| {
        if !site.has_stored("next") {
            site.partition()?.append([record("next")], None, Acks::All)?;
        }
        Ok(())
    });
}

#[test]
fn flushing_a_producer_with_a_name() {
    Sweep::on(Site::with(small(), &["a", "b"]).closed()).with_optional(7).run(|site| {
        let producer = site.store().producer_with(ProducerConfig::default().producer_name("p"))?;
        if producer.last_offset("t", 0)?.is_none() {
            drop(producer.send(record("next"))?);
        }
        producer.flush()
    });
}

#[test]
fn resuming_a_producer_with_a_name() {
    let named = |site: &Site| site.store().producer_with(ProducerConfig::default().producer_name("p"));
    let site = Site::with(small(), &[]);
    for name in ["a", "b", "c"] {
        named(&site).unwrap().send_all([record(name)]).unwrap();
    }
    Sweep::on(site.killed()).only(FaultOp::Read).run_closed(|site| {
        site.open()?;
        named(site)?.last_offset("t", 0)
    });
}

#[test]
fn flushing_a_writer() {
    Sweep::on(Site::with(small(), &["a"]).closed()).with_optional(4).run(|site| {
        let mut writer = site.partition()?.writer(ProducerConfig::default().batch_size(150))?;
        for name in ["first", "second", "third"] {
            if !site.has_stored(name) {
                writer.send(record(name))?;
            }
        }
        writer.flush()
    });
}

#[test]
fn syncing_a_store() {
    let prepare = |site: &mut Site| {
        site.open().unwrap();
        site.write(&["b", "c"]);
    };
    let disk = Site::with(small().durability(Durability::PageCache), &["a"]).closed();
    Sweep::on(disk).with_optional(3).run_after(prepare, |site, ()| {
        for name in ["b", "c"] {
            if site.is_retry && !site.has_stored(&format!("= {name}")) {
                site.write(&[name]);
            }
        }
        site.store().sync()
    });
}

#[test]
fn committing_the_first_transaction() {
    Sweep::on(Site::with(small(), &["a"]).closed()).with_optional(6).run(|site| {
        if site.has_stored("next") {
            return Ok(());
        }
        begin(&site.store().producer()?, "next")?.commit()
    });
}

#[test]
fn committing_a_transaction_with_offsets() {
    let site = Site::with(TopicConfig::keep_all(), &["commit a"]);
    site.store().group("g").commit_offsets([("t", 0, 0)]).unwrap();
    Sweep::on(site.closed()).with_optional(10).run(|site| {
        if site.has_stored("next") {
            return Ok(());
        }
        let consumer = site.store().group("g").consumer()?;
        let transaction = site.store().producer()?.begin()?;
        drop(transaction.send(record("next"))?);
        transaction.commit_offsets_of(&consumer.group_metadata()?, [("t", 0, 1)])?;
        transaction.commit()
    });
}

#[test]
fn aborting_a_transaction() {
    Sweep::on(Site::with(TopicConfig::keep_all(), &["commit a"]).closed()).with_optional(13).run(|site| {
        let producer = site.store().producer()?;
        begin(&producer, "aborted")?.abort()?;
        if site.has_stored("next") {
            return Ok(());
        }
        begin(&producer, "next")?.commit()
    });
}

#[test]
fn aborting_a_transaction_whose_decision_may_be_lost() {
    const STATES: &str = "__transaction_state";
    let site = Site::with(TopicConfig::keep_all(), &[]);
    let producer = site.store().producer().unwrap();
    for name in ["a", "b"] {
        begin(&producer, name).unwrap().commit().unwrap();
    }
    let _open = begin(&producer, "c").unwrap();
    site.store().sync().unwrap();
    let disk = site.disk.kill();
    disk.rot(format!("{DIR}/{STATES}-0/00000000000000000000.log"), 70, 1).unwrap();
    let states_end = |site: &Site| site.store().topic(STATES)?.partition(0)?.try_high_watermark();
    let prepare = |site: &mut Site| {
        site.store = Some(site.options().open(DIR).unwrap());
        (site.store().transactions().unwrap().remove(0).transactional_id, states_end(site).unwrap())
    };
    Sweep::on(disk).unsampled().with_optional(5).run_after(prepare, |site, (id, end_before)| {
        let is_aborted = site.store().abort_transaction(id)?;
        // The abort has one record for its decision, and one for its end.
        assert!(site.is_retry || (is_aborted && states_end(site)? == *end_before + 2));
        Ok(())
    });
}

#[test]
fn committing_through_the_journal() {
    let disk = Site::with(TopicConfig::keep_all().partitions(2), &[]).closed();
    Sweep::on(disk).with_optional(8).run_after(open_with_journal, |site, ()| {
        send_to_both(site, "c")?;
        site.maintain_after(Duration::from_secs(6))
    });
}

#[test]
fn making_the_journal() {
    let disk = Site::with(TopicConfig::keep_all().partitions(2), &[]).closed();
    Sweep::on(disk).with_optional(8).run_after(
        |site| site.has_journal = true,
        |site, ()| {
            if site.store.is_none() {
                site.open()?;
            }
            send_to_both(site, "a")?;
            send_to_both(site, "b")
        },
    );
}

#[test]
fn closing() {
    let prepare = |site: &mut Site| {
        site.open().unwrap();
        site.write(&["abort b", "commit c"]);
        site.store().group("g").commit_offsets([("t", 0, 1)]).unwrap();
    };
    let disk = Site::with(TopicConfig::keep_all().index_interval_bytes(1), &["commit a"]).closed();
    Sweep::on(disk).with_optional(26).run_after(prepare, |site, ()| close(site));
}

#[test]
fn closing_with_a_journal() {
    let disk = Site::with(TopicConfig::keep_all().partitions(2), &[]).closed();
    Sweep::on(disk).with_optional(10).run_after(open_with_journal, |site, ()| close(site));
}
