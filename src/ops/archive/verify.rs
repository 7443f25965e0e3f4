//! Checks all objects of an archive.

use std::collections::{BTreeMap, BTreeSet};

use super::keep;
use super::reader::{Archive, History, catch_damage};
use super::state::{Change, Extent, ObjectName};
use crate::base::error::{Error, Result};

impl Archive {
    /// Reads every byte that a [round](crate::archive::Round) or the pruning needs, and returns an
    /// [`ErrorKind::ArchiveDamaged`](crate::ErrorKind::ArchiveDamaged) for each object that is corrupt, cut or missing.
    /// `progress` gets the number of rounds that are done, and that of all rounds.
    ///
    /// # Errors
    /// Returns the errors of [`Archive::history`].
    pub fn verify(&self, progress: impl Fn(u64, u64)) -> Result<Vec<Error>> {
        let History { rounds, mut damaged } = self.history()?;
        let mut checked_objects = BTreeSet::new();
        for (done, round) in (0..).zip(&rounds) {
            progress(done, rounds.len() as u64);
            let mut round_damage = Vec::new();
            let changes = self.header(round.number).and_then(|header| self.changes(&header));
            // Group the extents that this round adds by their object. If the round's list of changes is damaged, record
            // that damage, and check no extents.
            let mut objects: BTreeMap<ObjectName, Vec<Extent>> = BTreeMap::new();
            let changes = match catch_damage(changes)? {
                Ok(changes) => changes,
                Err(error) => {
                    round_damage.push(error);
                    Vec::new()
                }
            };
            for change in changes {
                let Change::Segment(_, Some((_, added))) = change else { continue };
                for extent in added.extents {
                    objects.entry(extent.object).or_default().push(extent);
                }
            }
            // Read each object only for the first round that adds extents of it. `fetch` verifies the checksums.
            for (_, extents) in objects.into_iter().filter(|(object, _)| checked_objects.insert(*object)) {
                round_damage.extend(catch_damage(self.fetch(extents.iter(), |_, _| Ok(())))?.err());
            }
            // Report the damage only if the round still exists. An archiver may have pruned the round and its objects
            // meanwhile.
            if !round_damage.is_empty() && self.has(ObjectName::round(round.number))? {
                damaged.append(&mut round_damage);
            }
        }
        // Finally check the stored setting that says how much history the pruning keeps.
        damaged.extend(keep::damage(self)?);
        Ok(damaged)
    }
}
