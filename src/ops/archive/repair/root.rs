//! Repairs the files in the root directory of a store: the catalog, the names of producers and the store's id.

use std::collections::{BTreeMap, BTreeSet};

use super::RepairReport;
use super::backup::Backup;
use crate::base::error::{ErrorKind, Result, unless_lost};
use crate::base::types::TopicName;
use crate::disk::{read_unless_lost, replace};
use crate::log::producers::names::{self, ProducerNames};
use crate::log::{Finding, VerifyReport, journal, origin};
use crate::ops::archive::capture::{parse_catalog, store_id};
use crate::ops::archive::state::PartitionId;
use crate::store::{ClosedStore, METADATA};
use crate::topic::catalog::{self, Catalog, CatalogEntry, TopicId, TopicState};

pub(super) const LOST_SETTINGS: &str =
    "the settings of this topic are lost, and the backup lacks them; set them again with Store::update_topic";

pub(super) struct RootRepair<'r> {
    pub(super) store: &'r ClosedStore,
    pub(super) backup: &'r Backup,
    pub(super) verified: &'r VerifyReport,
    pub(super) writes: bool,
    pub(super) report: RepairReport,
}

impl RootRepair<'_> {
    fn damage_of(&self, name: &str) -> Option<&Finding> {
        self.verified.damaged.iter().find(|finding| finding.file == self.store.root.join(name))
    }

    /// Writes the backup's file `name` to the root directory as `to`. Returns its content, or `None` if the backup
    /// lacks it.
    fn restore_file(&mut self, name: &str, to: &str) -> Result<Option<&[u8]>> {
        let Some(bytes) = self.backup.files.get(name) else { return Ok(None) };
        self.report.note(self.store.root.join(name), 0, "it is taken from the backup");
        if self.writes {
            replace(self.store.storage.as_ref(), &self.store.root.join(to), bytes)?;
        }
        Ok(Some(bytes))
    }

    /// Returns the catalog, after restoring the lost settings of topics from the backup. Returns an error if the
    /// catalog is damaged and cannot be restored.
    pub(super) fn repair_catalog(&mut self) -> Result<Catalog> {
        let storage = self.store.storage.as_ref();
        let root = &self.store.root;
        let mut catalog = match Catalog::read(storage, root) {
            Err(error) if error.is_corrupt() => Catalog::empty(root),
            catalog => catalog?,
        };
        let partition_dirs = self.store.partitions(&catalog)?;
        let mut is_changed = false;
        for (name, entry) in
            parse_catalog(&self.backup.files, root).into_iter().flat_map(|saved| saved.topics)
        {
            // Take a topic's settings from the backup if the catalog lacks the topic or takes it for a broker's, and if
            // its directory has the topic id of the backup.
            let metadata = read_unless_lost(storage, &root.join(format!("{name}-0")).join(METADATA))?;
            let has_same_id = metadata.and_then(|metadata| TopicId::of_metadata(&metadata)) == Some(entry.id);
            let has_lost_settings = match catalog.topics.get(&name) {
                Some(own) => own.state == TopicState::Foreign && entry.state == TopicState::Ready,
                None => true,
            };
            if has_lost_settings && has_same_id {
                let how = format!("the settings of topic {name} are taken from the backup");
                self.report.note(root.join(catalog::FILE_NAME), 0, how);
                // The topic may have got partitions since.
                let partitions_on_disk =
                    partition_dirs.get(&name).and_then(BTreeSet::last).map_or(0, |last| last + 1);
                let mut config = entry.config.clone();
                config.partitions = partitions_on_disk.max(config.partitions);
                catalog.topics.insert(name, CatalogEntry { config, ..entry });
                is_changed = true;
            }
        }
        if is_changed {
            self.report_lost_settings(&catalog, &partition_dirs)?;
        }
        if is_changed && self.writes {
            catalog.write(storage)?;
        }
        // Fail if the catalog file is damaged, nothing has replaced it, and partitions exist that need their settings.
        // The backup has replaced it if `is_changed`. The catalog's second file has replaced it if `catalog.damage` is
        // set, which names the file that the read has done without.
        if !is_changed
            && catalog.damage.is_none()
            && let Some(Finding { file, why, .. }) = self.damage_of(catalog::FILE_NAME)
            && !partition_dirs.is_empty()
        {
            let advice = "it has the settings of the topics, and no backup has replaced it; repeat the repair with \
                          a backup that has them, or open the store and set them again with Store::update_topic";
            return Err(ErrorKind::BadFile { file: file.clone(), why: format!("{why}; {advice}") }.into());
        }
        Ok(catalog)
    }

    /// Reports the topics that the restored `catalog` lacks because they are newer than the backup. Once that catalog
    /// is written, nothing else tells them from a broker's topics.
    fn report_lost_settings(
        &mut self,
        catalog: &Catalog,
        partition_dirs: &BTreeMap<TopicName, BTreeSet<u32>>,
    ) -> Result<()> {
        for (topic, numbers) in partition_dirs {
            let Some(first) = numbers.first() else { continue };
            let id = PartitionId { topic: topic.clone(), number: first.cast_signed() };
            let dir = self.store.root.join(id.to_string());
            let metadata = read_unless_lost(self.store.storage.as_ref(), &dir.join(METADATA))?;
            let in_backup = self.backup.partition(&id, metadata.as_deref());
            let never_had_settings = in_backup.is_some_and(|in_backup| !in_backup.summary.is_ours);
            if !catalog.topics.contains_key(topic) && !never_had_settings {
                self.report.remaining.push(Finding { file: dir, position: 0, why: LOST_SETTINGS.to_owned() });
            }
        }
        Ok(())
    }

    /// Reads the names of producers. They are stored in `logstead-producers`, the main file, and in the spare file
    /// `logstead-names`. If both are lost, the backup's main file is restored as the spare file. The producer epochs in
    /// the backup may be outdated, and a name that is read from the spare file gets a new producer id.
    pub(super) fn repair_names(&mut self) -> Result<ProducerNames> {
        let storage = self.store.storage.as_ref();
        let names = ProducerNames::default();
        let is_read = unless_lost(names.read(storage, &self.store.root))?.is_some();
        let exists = read_unless_lost(storage, &self.store.root.join(names::FILE_NAME))?.is_some();
        // Restore only if no names were found, and the main file is missing or corrupt.
        if names.text().is_none()
            && !(is_read && exists)
            && self.restore_file(names::FILE_NAME, names::SPARE_NAME)?.is_some()
        {
            // The main file is still lost, and the names come from the spare file.
            unless_lost(names.read(storage, &self.store.root))?;
        }
        Ok(names)
    }

    /// Restores `meta.properties`, which has the store's id, from the backup if it is missing or damaged. Returns
    /// whether the store and the backup have the same id afterwards. They differ if the backup is of another store that
    /// merely shares topics with this one.
    pub(super) fn repair_meta_properties(&mut self) -> Result<bool> {
        let path = self.store.root.join(origin::FILE_NAME);
        let own = read_unless_lost(self.store.storage.as_ref(), &path)?;
        if let Some(own) = own
            && self.damage_of(origin::FILE_NAME).is_none()
        {
            let from_backup = self.backup.files.get(origin::FILE_NAME);
            return Ok(from_backup.is_some_and(|from_backup| store_id(from_backup) == store_id(&own)));
        }
        Ok(self.restore_file(origin::FILE_NAME, origin::FILE_NAME)?.is_some())
    }

    /// Adds to the report the damaged files of the root directory that the earlier steps have not handled. Such a file
    /// counts as repaired, because opening the store rewrites it. A damaged journal has lost commits, so it counts as
    /// repaired only with `accept_loss`.
    pub(super) fn finish(mut self, accept_loss: bool) -> RepairReport {
        let root = Some(self.store.root.as_path());
        let is_root_file = |finding: &&Finding| {
            // Exclude the directories of partitions, whose names end with a digit.
            finding.file.parent() == root
                && !finding.file.to_string_lossy().ends_with(|c: char| c.is_ascii_digit())
        };
        // Each note concerns a whole file, so its byte position is 0.
        for finding in self.verified.damaged.iter().filter(is_root_file) {
            if finding.file.ends_with(journal::DIR_NAME) {
                if accept_loss {
                    self.report.note(finding.file.clone(), 0, "the commits that it has lost are given up");
                } else {
                    self.report.remaining.push(finding.clone());
                }
            } else if self.report.repaired.iter().all(|repaired| repaired.file != finding.file) {
                // Only a backup has the id of the store.
                if finding.why == origin::WRONG_SUM {
                    self.report.remaining.push(finding.clone());
                } else {
                    self.report.note(finding.file.clone(), 0, "it is written again");
                }
            }
        }
        self.report
    }
}
