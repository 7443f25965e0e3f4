//! A small store with each kind of file, and the questions that are asked of it.

use std::sync::LazyLock;
use std::time::Duration;

use logstead::archive::{ArchiveConfig, Directory};
use logstead::testing::SimDisk;
use logstead::{
    Acks, CleanupPolicy, ErrorKind, Producer, ProducerConfig, Record, Result, Store, TopicConfig,
};

use crate::common::after_power_cut;
use crate::failing_once::site::{Facts, Site, begin, facts_without, record, small};

/// An earlier checkpoint and an earlier archive of the store.
pub(super) const COPY: &str = "/copy";
const ARCHIVE: &str = "/archive";

/// The value of the records that a call appends, and that a failed attempt may have appended too.
pub(super) const NEW: &str = "new";

/// The value in the last transaction, whose marker a power cut loses.
pub(super) const LATE: &str = "late";

pub(super) const RETENTION: Duration = Duration::from_secs(3_600);

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Ending {
    Closed,
    Killed,
    CutOff,
}

impl Ending {
    pub(super) const ALL: [Ending; 3] = [Ending::Closed, Ending::Killed, Ending::CutOff];

    pub(super) fn site(self) -> Site {
        static DISKS: LazyLock<[SimDisk; 3]> = LazyLock::new(|| write_store().unwrap());
        Site { has_journal: true, ..Site::on(DISKS[self as usize].kill()) }
    }
}

pub(super) fn objects(site: &Site) -> Directory {
    Directory::with_options(ARCHIVE, site.options())
}

pub(super) fn archive(site: &Site) -> Result<()> {
    let config = ArchiveConfig::default().interval(None).without_pauses();
    site.store().archive_to(objects(site), config)?.stop().map(drop)
}

fn importer(store: &Store) -> Result<Producer> {
    store.producer_with(ProducerConfig::default().producer_name("import"))
}

fn write_store() -> Result<[SimDisk; 3]> {
    let mut site = Site::with(small().retention(RETENTION), &[]);
    let store = site.store();
    // After the deletion, only a snapshot knows this producer.
    importer(store)?.send_all([record("imported")])?;
    site.write(&["a", "b", "abort c", "commit d", "e"]);
    store.delete_records("t", 0, 3)?;
    let table = store.create_topic(
        "table",
        crate::common::plain_by_default(small().cleanup_policy(CleanupPolicy::COMPACT).index_keys(true)),
    )?;
    let put = |key: &str, version: usize| {
        let value = format!("{version:.<100}");
        table.partition(0)?.append([Record::to("table").key(key).value(&value)], None, Acks::All)
    };
    for (version, key) in ["x", "y", "x"].into_iter().enumerate() {
        put(key, version)?;
    }
    store.compact_now("table")?;
    put("y", 3)?;
    store.create_topic("secret", TopicConfig::keep_all().encrypted())?;
    store.update_topic("secret", TopicConfig::default().partitions(2))?;
    store.create_topic("gone", crate::common::plain_by_default(small()))?;
    store.delete_topic("gone")?;
    store.group("readers").commit_offsets([("t", 0, 3)])?;
    store.checkpoint(COPY)?;
    archive(&site)?;
    site.store.take().unwrap().close()?;

    site.has_journal = true;
    site.open()?;
    site.write(&["abort f"]);
    let producer = site.store().producer()?;
    for value in ["g", "h"] {
        producer.send_all([0, 1].map(|number| Record::to("secret").partition(number).value(value)))?;
    }
    begin(&producer, LATE)?.commit()?;
    let killed = site.disk.kill();
    let cut_off = after_power_cut(&site.disk);
    Ok([site.closed(), killed, cut_off])
}

pub(super) fn answers(store: &Store) -> Result<Facts> {
    let mut answers = facts_without(store, &[NEW])?;
    let importer = match importer(store) {
        Err(error) if matches!(error.kind(), ErrorKind::ReadOnly { .. }) => return Ok(answers),
        importer => importer?,
    };
    answers.insert(format!("the import has stored {:?}", importer.last_offset("t", 0)?));
    Ok(answers)
}

/// Returns the answers of the next run. Its open must report no loss, and `verify` must find nothing after it.
pub(super) fn restarted(disk: &SimDisk, dir: &str) -> Facts {
    let options = Site::on(disk.kill()).options();
    let store = options.clone().open(dir).unwrap();
    assert!(store.recovery_report().unreadable_files.is_empty(), "{:?}", store.recovery_report());
    let answers = answers(&store).unwrap();
    store.close().unwrap();
    let report = options.verify(dir).unwrap();
    assert!(report.is_sound(), "{report}");
    answers
}
