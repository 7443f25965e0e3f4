//! `logstead-losses`: what a repair or a restore has begun, and no report has returned yet.
//!
//! A call that is interrupted returns no report, and its repetition finds nothing where records were given up. So the
//! repetition continues with this text file in the root:
//! ```text
//! logstead-losses 1
//! restore 17
//! repair orders 0
//! removed orders 0
//! lost orders 0 5 9
//! lost orders 0 3 5 1000
//! crc32 0a1b2c3d
//! ```
//! Invariants:
//! - A line is durable before the change that it describes.
//! - Lines are removed last, when the report is ready.

use std::collections::BTreeSet;
use std::str::Lines;

use super::Loss;
use crate::base::error::Result;
use crate::base::types::Offset;
use crate::disk::{TextFile, remove_if_exists};
use crate::store::ClosedStore;

const FILE_NAME: &str = "logstead-losses";
const FILE: TextFile = TextFile(FILE_NAME);

#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub(in crate::ops::archive) struct Unreported {
    /// The round that a restore has put into the directory.
    pub(in crate::ops::archive) restored_round: Option<u64>,
    /// The partitions under repair. A verification may find nothing in them, although their derived files are not
    /// written or not durable.
    pub(super) under_repair: BTreeSet<(String, i32)>,
    /// The partitions in which deleted or erased records may have come back.
    pub(super) with_removed_records: BTreeSet<(String, i32)>,
    pub(in crate::ops::archive) lost: Vec<Loss>,
}

impl Unreported {
    pub(in crate::ops::archive) fn of_restore(round: u64) -> Unreported {
        Unreported { restored_round: Some(round), ..Unreported::default() }
    }

    /// Reads the file. A missing or corrupt one counts as empty.
    pub(in crate::ops::archive) fn read(store: &ClosedStore) -> Result<Unreported> {
        match FILE.read(store.storage.as_ref(), &store.root, parse) {
            Err(error) if error.is_corrupt() || error.is_not_a_directory() => Ok(Unreported::default()),
            read => Ok(read?.unwrap_or_default()),
        }
    }

    pub(super) fn add_loss(&mut self, loss: &Loss) {
        if !self.lost.contains(loss) {
            self.lost.push(loss.clone());
        }
    }

    pub(in crate::ops::archive) fn write(&self, store: &ClosedStore) -> Result<()> {
        let round = self.restored_round.iter().map(|round| format!("restore {round}\n"));
        let repairs = self.under_repair.iter().map(|(topic, number)| format!("repair {topic} {number}\n"));
        let removed =
            self.with_removed_records.iter().map(|(topic, number)| format!("removed {topic} {number}\n"));
        let lost = self.lost.iter().map(|Loss { topic, partition, offsets, transaction }| {
            let producer = transaction.map(|id| format!(" {id}")).unwrap_or_default();
            format!("lost {topic} {partition} {} {}{producer}\n", offsets.start, offsets.end)
        });
        let lines: String = round.chain(repairs).chain(removed).chain(lost).collect();
        FILE.write(store.storage.as_ref(), &store.root, &lines)
    }

    /// Removes the file after a repair. Losses without a known end stay until they are accepted, because the partition
    /// no longer shows them, and a repair from another backup would call itself complete.
    pub(super) fn finish(store: &ClosedStore, accepts_loss: bool) {
        let mut lost = Unreported::read(store).unwrap_or_default().lost;
        lost.retain(|loss| !accepts_loss && loss.offsets.end == Offset::MAX);
        if lost.is_empty() {
            return Unreported::remove(store);
        }
        // As in `remove`, the file that stays after an error only lists more.
        let _ = Unreported { lost, ..Unreported::default() }.write(store);
    }

    /// Removes the file. Errors are ignored, because an error would take the place of the report. If the file stays,
    /// the next repair lists its losses again.
    pub(in crate::ops::archive) fn remove(store: &ClosedStore) {
        if matches!(remove_if_exists(store.storage.as_ref(), &store.root.join(FILE_NAME)), Ok(true)) {
            let _ = store.storage.sync_dir(&store.root);
        }
    }
}

fn parse(lines: Lines<'_>) -> Option<Unreported> {
    let mut unreported = Unreported::default();
    let key = |topic: &str, number: &str| Some((topic.to_owned(), number.parse().ok()?));
    for line in lines {
        match *Vec::from_iter(line.split(' ')) {
            ["restore", round] => unreported.restored_round = Some(round.parse().ok()?),
            ["repair", topic, number] => unreported.under_repair.extend([key(topic, number)?]),
            ["removed", topic, number] => unreported.with_removed_records.extend([key(topic, number)?]),
            ["lost", topic, number, start, end, ref producer @ ..] => {
                let (topic, partition) = key(topic, number)?;
                let offsets = start.parse().ok()?..end.parse().ok()?;
                let transaction = producer.first().map(|id| id.parse()).transpose().ok()?;
                unreported.lost.push(Loss { topic, partition, offsets, transaction });
            }
            _ => return None,
        }
    }
    Some(unreported)
}
