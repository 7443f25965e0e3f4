//! Compaction, retention, erasure and deletion.

use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use logstead::testing::{FaultKind, FaultOp};
use logstead::{Acks, CleanupPolicy, TopicConfig, header};

use super::Sweep;
use super::site::{Site, record, small};
use super::writing::{journaled, send_to_both};
use crate::common::after_power_cut;

#[test]
fn compacting() {
    let config = small().cleanup_policy(CleanupPolicy::COMPACT);
    let site = Site::with(config, &["a-replaced", "b", "abort c", "a", "d"]);
    site.store().update_topic("t", TopicConfig::default().segment_bytes(2_000)).unwrap();
    Sweep::on(site.closed())
        .unsampled()
        .with_optional(17)
        .run(|site| site.store().compact_now("t").map(drop));
}

#[test]
fn compacting_more_than_one_write_takes() {
    let site =
        Site::with(TopicConfig::keep_all().cleanup_policy(CleanupPolicy::COMPACT), &["a-replaced", "a"]);
    // Two batches fill the buffer of a write, and one is larger than it.
    for (name, bytes) in [("b", 70_000), ("c", 70_000), ("d", 1), ("e", 140_000)] {
        let padding = vec![b'.'; bytes];
        let headers = [header("padding", &padding)];
        site.partition().unwrap().append([record(name).headers(&headers)], None, Acks::All).unwrap();
    }
    Sweep::on(site.closed())
        .only(FaultOp::Write)
        .with_optional(3)
        .run(|site| site.store().compact_now("t").map(drop));
}

#[test]
fn compacting_an_indexed_topic_in_the_background() {
    let config = small().cleanup_policy(CleanupPolicy::COMPACT).index_keys(true);
    Sweep::on(Site::with(config, &["a-replaced", "a", "b"]).closed())
        .with_optional(6)
        .run(|site| site.maintain_after(Duration::from_secs(700)));
}

#[test]
fn running_retention() {
    let site = Site::with(small().retention_bytes(200), &["commit a-expired", "b-expired", "c", "d", "e"]);
    Sweep::on(site.closed()).run(|site| {
        site.store().run_retention_now()?;
        // Retention skips a partition that cannot be opened, and lists it.
        site.check_failures()
    });
}

#[test]
fn deleting_records() {
    for before in [3, -1] {
        let disk = Site::with(small(), &["a", "b", "c", "d"]).closed();
        Sweep::on(disk).run(|site| site.store().delete_records("t", 0, before));
    }
}

#[test]
fn erasing_records() {
    let site = Site::with(small().index_keys(true), &["a", "c-secret"]);
    site.disk.write_file("/s/t-0/quarantine-1", "secret").unwrap();
    Sweep::on(site.closed())
        .erasing("secret")
        .with_optional(6)
        .run(|site| site.store().erase_records("t", |record| record.key() == Some(b"c")).map(drop));
}

#[test]
fn erasing_records_that_are_in_the_journal() {
    let prepare = |site: &mut Site| {
        site.has_journal = true;
        site.open().unwrap();
        send_to_both(site, "c").unwrap();
        site.store().producer().unwrap().send_all([record("secret"), record("d").partition(1)]).unwrap();
    };
    Sweep::on(journaled().closed()).erasing("secret").with_optional(10).run_after(prepare, |site, ()| {
        site.store().erase_records("t", |record| record.key() == Some(b"s")).map(drop)
    });
}

#[test]
fn deleting_a_topic_and_creating_it_again() {
    let site = Site::with(small(), &["a"]);
    site.store().group("g").commit_offsets([("t", 0, 1)]).unwrap();
    // The second change of the catalog repeats a failed write of its copy.
    Sweep::on(site.closed()).with_optional(20).run(|site| {
        if site.store().topic("t").is_ok_and(|topic| topic.partitions() == 1) {
            site.store().delete_topic("t")?;
        }
        site.store().open_topic("t", crate::common::plain_by_default(small().partitions(2))).map(drop)
    });
}

#[test]
fn a_topic_is_deleted_although_an_erasure_removes_its_files_at_the_same_time() {
    let site = Site::with(small(), &["a", "b", "c"]);
    let disk = site.disk.clone();
    let has_removed = AtomicBool::new(false);
    site.disk.observe(move |op| {
        if op != FaultOp::Remove {
            return;
        }
        let mut files = disk.files();
        files.retain(|file| file.to_string_lossy().contains("-delete"));
        if !files.is_empty() && !has_removed.swap(true, Ordering::SeqCst) {
            files.iter().for_each(|file| disk.delete_file(file).unwrap());
        }
    });
    site.store().delete_topic("t").unwrap();
    assert_eq!(site.store().topic_names(), [""; 0]);
}

/// Without that mark, records that the first segment loses later would count as compacted away.
#[test]
fn an_erasure_in_a_later_segment_succeeds_only_after_it_has_marked_the_first_as_without_gaps() {
    const MARK: &str = "/s/t-0/seg-00000000000000000000.sum";
    let disk = Site::with(small(), &["a", "b", "c-secret", "d"]).closed();
    assert!(disk.read_file(MARK).is_err());
    for nth in 1.. {
        let mut site = Site::on(disk.kill());
        site.open().unwrap();
        let before = site.disk.counts().creates;
        site.disk.fail_nth(FaultOp::Create, nth, FaultKind::Io, false);
        let erased = site.store().erase_records("t", |record| record.key() == Some(b"c"));
        site.disk.clear_faults();
        let is_marked = after_power_cut(&site.disk).read_file(MARK).is_ok();
        assert!(erased.is_err() || is_marked, "creation {nth}");
        if site.disk.counts().creates - before + 1 < nth {
            erased.unwrap();
            break;
        }
    }
}
