//! The calls that meet an outage.

use logstead::archive::{Archive, Repair, Restore};
use logstead::testing::{FaultKind, FaultOp};
use logstead::{Acks, ErrorKind, Record, Result};

use super::stores::{COPY, Ending, LATE, NEW, RETENTION, answers, archive, objects, restarted};
use super::{Failing, Outage, Outages};
use crate::common::plain_or;
use crate::failing_once::site::{DIR, Facts, Site, facts_without};

const TARGET: &str = "/target";

fn done<T>(result: Result<T>) -> Result<Facts> {
    result.map(|_| Facts::new())
}

fn open_reader(site: &mut Site) -> Result<Facts> {
    site.store = Some(site.options().open_read_only(DIR)?);
    Ok(Facts::new())
}

fn in_reader(call: fn(&mut Site) -> Result<Facts>) -> Outages {
    Outages { prepare: |site| drop(open_reader(site).unwrap()), ..Outages::without_store(call) }
}

/// A sample misses the worst cases of an open, so an outage begins at each of its operations. Three failed reads are
/// the fewest that hide a frame of the journal, which is read first.
fn at_each_operation(_: Ending, outage: &Outage) -> bool {
    const READS_OF_JOURNAL: u64 = 12;
    let is_at_journal = outage.failing == Failing::Reads && outage.after < READS_OF_JOURNAL;
    outage.length == 3 && plain_or(is_at_journal, true)
}

#[test]
fn opening() {
    let open = |site: &mut Site| {
        site.store = Some(site.options().open(DIR)?);
        Ok(Facts::new())
    };
    Outages { always: at_each_operation, ..Outages::without_store(open) }.sweep();
}

#[test]
fn opening_read_only() {
    Outages { always: at_each_operation, ..Outages::without_store(open_reader) }.sweep();
}

#[test]
fn the_first_reads() {
    Outages::in_open_store(|site| answers(site.store())).sweep();
}

#[test]
fn the_first_reads_of_a_read_only_store() {
    // The limits state that a reader waits at a transaction without a marker, while it cannot read the decision.
    in_reader(|site| facts_without(site.store(), &[LATE])).sweep();
}

#[test]
fn the_first_appends() {
    let append = |site: &mut Site| {
        for topic in ["t", "table", "secret"] {
            let record = Record::to(topic).key(NEW).value(NEW);
            site.store().topic(topic)?.partition(0)?.append([record], None, Acks::All)?;
        }
        Ok(Facts::new())
    };
    Outages::in_open_store(append).sweep();
}

#[test]
fn retention_and_compaction() {
    let maintain = |site: &mut Site| {
        site.maintain_after(2 * RETENTION)?;
        done(site.store().compact_now("table"))
    };
    Outages { changes_answers: true, ..Outages::in_open_store(maintain) }.sweep();
}

#[test]
fn recovering_a_partition_whose_records_are_only_in_the_journal() {
    let prepare = |site: &mut Site| {
        site.open().unwrap();
        let producer = site.store().producer().unwrap();
        let to = |number, value| Record::to("secret").partition(number).value(value);
        for value in ["i", "j"] {
            producer.send_all([to(0, value), to(1, value)]).unwrap();
        }
        site.disk.fail_nth(FaultOp::SyncData, 1, FaultKind::Io, false);
        producer.send_all([to(0, NEW)]).unwrap_err();
    };
    let recover = |site: &mut Site| done(site.store().recover("secret", 0));
    Outages { prepare, ..Outages::without_store(recover) }.sweep();
}

#[test]
fn refreshing_a_checkpoint() {
    let refresh = Outages::in_open_store(|site| done(site.store().checkpoint(COPY)));
    Outages { backup: |site| restarted(&site.disk, COPY), ..refresh }.sweep();
}

#[test]
fn a_checkpoint_of_a_read_only_store() {
    let checkpoint = in_reader(|site| done(site.store().checkpoint(TARGET)));
    Outages { backup: |site| restarted(&site.disk, TARGET), ..checkpoint }.sweep();
}

fn restore(site: &Site) -> Result<Facts> {
    match Archive::new(objects(site)).restore(TARGET, Restore::latest().options(site.options())) {
        // The first attempt has written the whole store, and has failed at its last steps.
        Err(error) if site.is_retry && matches!(error.kind(), ErrorKind::RestoreRefused { .. }) => {
            Ok(Facts::new())
        }
        restored => done(restored),
    }
}

#[test]
fn archiving() {
    let backup = |site: &Site| {
        restore(site).unwrap();
        restarted(&site.disk, TARGET)
    };
    Outages { backup, ..Outages::in_open_store(|site| done(archive(site))) }.sweep();
}

#[test]
fn restoring() {
    let restore = Outages::without_store(|site| restore(site));
    Outages { backup: |site| restarted(&site.disk, TARGET), ..restore }.sweep();
}

#[test]
fn repairing() {
    let prepare = |site: &mut Site| {
        for dir in ["/s/t-0", "/s/table-0"] {
            let mut files = site.disk.files().into_iter();
            let first = files.find(|file| file.starts_with(dir) && file.extension() == Some("log".as_ref()));
            let first = first.unwrap();
            let last_byte = site.disk.read_file(&first).unwrap().len() - 1;
            site.disk.rot(first, last_byte as u64, 1).unwrap();
        }
    };
    let repair = |site: &mut Site| {
        let report =
            Repair::from_archive(&Archive::new(objects(site))).options(site.options()).execute(DIR)?;
        if report.is_complete() {
            return Ok(Facts::new());
        }
        Err(ErrorKind::BadFile { file: DIR.into(), why: format!("{report:?}") }.into())
    };
    Outages { prepare, changes_answers: true, ..Outages::without_store(repair) }.sweep();
}

#[test]
fn closing() {
    let prepare = |site: &mut Site| {
        site.open().unwrap();
        site.write(&["abort i", "commit j"]);
    };
    let close = |site: &mut Site| done(site.store.take().map_or(Ok(()), |store| store.close()));
    Outages { prepare, ..Outages::without_store(close) }.sweep();
}
