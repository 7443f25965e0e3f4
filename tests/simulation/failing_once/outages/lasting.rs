//! Each file stays unreadable, and the steps of "Unreadable blocks" in `docs/backup.md` lead back into service.

use std::path::Path;

use logstead::archive::{Archive, Repair};
use logstead::{Acks, Record, Result};

use super::stores::{Ending, NEW, answers, archive, objects, restarted};
use crate::common::{every_nth, telling, with_slashes};
use crate::failing_once::assert_same;
use crate::failing_once::site::{DIR, Facts, Site};

/// Reads all records, and appends to each partition.
fn serve(site: &Site) -> Result<Facts> {
    let store = site.options().open(DIR)?;
    let answers = answers(&store)?;
    for topic in ["t", "table", "secret"] {
        for partition in store.topic(topic)?.iter_partitions() {
            partition.append([Record::to(topic).key(NEW).value(NEW)], None, Acks::All)?;
        }
    }
    store.close()?;
    Ok(answers)
}

fn is_segment(file: &Path) -> bool {
    file.extension() == Some("log".as_ref())
}

fn is_journal(file: &Path) -> bool {
    file.starts_with("/s/logstead-journal")
}

/// Calls `check` for each file, with a store whose archive is current, and the right answers.
fn with_each_unreadable_file(shift: usize, check: impl Fn(&Site, &Path, &Facts)) {
    for ending in Ending::ALL {
        let mut sound = ending.site();
        sound.store = Some(sound.options().open_read_only(DIR).unwrap());
        archive(&sound).unwrap();
        let expected = restarted(&sound.disk, DIR);
        let files = sound.disk.files().into_iter().filter(|file| file.starts_with(DIR));
        for file in every_nth(files, 32, shift + ending as usize) {
            let site = Site::on(sound.disk.kill());
            site.disk.make_unreadable(&file).unwrap();
            telling(|| format!("{ending:?}, {file:?}"), || check(&site, &file, &expected));
        }
    }
}

#[test]
fn a_store_answers_rightly_or_names_the_file() {
    with_each_unreadable_file(0, |site, file, expected| match serve(site) {
        Ok(answers) => assert_same(&answers, expected, "beside the file"),
        Err(error) => assert!(with_slashes(&error).contains(&with_slashes(file.display())), "{error}"),
    });
}

#[test]
fn a_repair_from_a_backup_gives_every_answer_back() {
    with_each_unreadable_file(3, |site, file, expected| {
        let has_records = is_segment(file) || is_journal(file);
        if !has_records {
            site.disk.delete_file(file).unwrap();
        }
        let repair = Repair::from_archive(&Archive::new(objects(site))).options(site.options());
        let report = repair.accept_loss(has_records).execute(DIR).unwrap();
        assert!(report.remaining.is_empty(), "{report:?}");
        assert_same(&serve(site).unwrap(), expected, "after the repair");
    });
}

#[test]
fn without_a_backup_the_store_serves_again_and_each_loss_is_reported() {
    with_each_unreadable_file(6, |site, file, expected| {
        if !is_segment(file) && !is_journal(file) {
            site.disk.delete_file(file).unwrap();
        }
        let report = Repair::default().options(site.options()).accept_loss(true).execute(DIR).unwrap();
        assert!(report.remaining.is_empty(), "{report:?}");
        let answers = serve(site).unwrap();
        let lacks_records = expected.difference(&answers).any(|fact| fact.contains(" = "));
        let names_journal = report.repaired.iter().any(|finding| is_journal(&finding.file));
        assert!(!lacks_records || names_journal || !report.lost.is_empty(), "{report:?}");
    });
}
