//! Verifies the files of the index by keys and headers.

use std::path::Path;

use super::findings::VerifyReport;
use crate::error::Result;
use crate::key_index::{Run, range_of};
use crate::storage::Storage;

/// Adds damaged files to `report`. Only for a store that was closed in order: a crash can leave incomplete files.
pub(super) fn verify(storage: &dyn Storage, dir: &Path, report: &mut VerifyReport) -> Result<()> {
    for entry in storage.list(dir)? {
        if range_of(&entry.name).is_none() {
            continue;
        }
        let checked = match Run::open(storage, dir, &entry.name) {
            // The store was opened in the meantime.
            Err(error) if error.is_not_found() => continue,
            run => run?.map(|run| run.check()),
        };
        if !matches!(checked, Some(Ok(()))) {
            let why = "it is a damaged index; delete it while the store is closed, and it is built again";
            report.damage(&dir.join(&entry.name), 0, why);
        }
    }
    Ok(())
}
