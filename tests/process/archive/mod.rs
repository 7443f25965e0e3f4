//! A writer is killed and its directory deleted, again and again. Each time the next writer begins with a restore, which
//! has every record for which `Archiver::wait` has returned.

use std::io::Write;
use std::path::{Path, PathBuf};
use std::time::Duration;

use logstead::archive::{Archive, ArchiveConfig, Directory, Restore};
use logstead::{Acks, Durability, Record, Store, TopicConfig};

use crate::common::{CHILD_BEGINS, Random, prove, run_and_kill, seed, value};

const HOME: &str = "LOGSTEAD_ARCHIVE_HOME";

/// Appends records, and prints the end of the log whenever the archive has it.
#[test]
#[ignore = "the child process of the test below"]
fn writer() {
    let Some(home) = std::env::var_os(HOME).map(PathBuf::from) else { return };
    let store = Store::open(home.join("data")).unwrap();
    let config =
        ArchiveConfig::default().interval(Duration::from_millis(5)).take_over(true).rounds_per_level(2);
    let archiver =
        store.archive_to(Directory::new(home.join("archive")), config.keep(Duration::ZERO)).unwrap();
    let config = TopicConfig::keep_all().durability(Durability::PageCache).segment_bytes(20_000);
    let (partition, mut out) =
        (store.open_topic("t", config).unwrap().partition(0).unwrap(), std::io::stdout());
    out.write_all(CHILD_BEGINS).and_then(|()| out.flush()).unwrap();
    for offset in partition.try_log_end_offset().unwrap().. {
        let value = value(1, offset as u64, 200);
        partition.append([Record::to("t").value(&value)], Some(offset), Acks::All).unwrap();
        if offset % 3 == 0 {
            archiver.wait().unwrap();
            out.write_all(&(offset + 1).to_le_bytes()).and_then(|()| out.flush()).unwrap();
        }
    }
}

/// Checks all records of a store, and returns their number.
fn count(dir: &Path) -> i64 {
    let (store, mut count) = (Store::open_read_only(dir).unwrap(), 0);
    for records in store.topic("t").unwrap().partition(0).unwrap().scan(0) {
        for record in &records.unwrap() {
            assert_eq!(prove(1, record.value().unwrap()), count);
            count += 1;
        }
    }
    count as i64
}

#[test]
fn after_kills_and_lost_directories_no_record_is_missing_for_which_a_wait_has_returned() {
    let (home, mut random) = (tempfile::tempdir().unwrap(), Random(seed()));
    let (data, archive) =
        (home.path().join("data"), Archive::new(Directory::new(home.path().join("archive"))));
    for kill in 0..crate::common::plain_or(4, 30) {
        let (bytes, more) = (8 * (1 + random.below(3) as usize), Duration::from_micros(random.below(5_000)));
        let said = run_and_kill(writer, &[(HOME, home.path().display().to_string())], bytes, more);
        assert!(!said.ended, "the writer has failed");
        let promised = i64::from_le_bytes(*said.words.as_chunks().0.last().unwrap());
        std::fs::remove_dir_all(&data).unwrap();
        archive.restore(&data, Restore::latest()).unwrap();
        assert!(count(&data) >= promised, "kill {kill}: {promised} records were promised");
    }
    assert!(archive.verify(|_, _| ()).unwrap().is_empty() && Store::verify(&data).unwrap().is_sound());
}
