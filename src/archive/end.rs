//! Where an archive ends, and whether it has the objects that its last round needs.

use super::format::{FULL, Header};
use super::known::Known;
use super::reader::{Archive, unless_damaged};
use super::state::{ObjectKind, ObjectName, State};
use crate::error::{Error, Result};
use crate::sorted::SortedSet;
use crate::sync::{Arc, Mutex};

/// A round with all that a restore reads for it.
#[derive(Clone)]
pub(super) struct Link {
    pub(super) header: Header,
    pub(super) state: Arc<State>,
    /// The rounds on which it builds, oldest first, and itself.
    pub(super) chain: Vec<u64>,
}

impl Link {
    /// Returns the objects that it needs, and that a listing lacks.
    pub(super) fn unlisted(&self, listed: &SortedSet<ObjectName>) -> SortedSet<ObjectName> {
        let rounds = self.chain.iter().map(|number| ObjectName::round(*number));
        rounds.chain(self.state.objects()).filter(|name| !listed.contains(name)).collect()
    }
}

#[derive(Default)]
pub(super) struct End {
    /// The number of the last round, or 0 if there is none.
    pub(super) number: u64,
    /// The store of the last round that can be read.
    pub(super) store: Option<u64>,
    /// For each level, the last round with that level or a higher one. Empty if the last round cannot be read.
    pub(super) links: Vec<Link>,
    /// The objects that the last round needs, and that are missing.
    pub(super) lost: SortedSet<ObjectName>,
    /// Whether all partitions were compared with the store.
    pub(super) is_compared: bool,
}

impl End {
    /// Reads the end of an archive with these rounds. The error says why the last one cannot be read.
    pub(super) fn read(
        archive: &Archive,
        numbers: &[u64],
        known: &Mutex<Known>,
    ) -> Result<(End, Option<Error>)> {
        known.lock().retain(|number| numbers.binary_search(&number).is_ok());
        let newest = known.lock().last();
        // The numbers may have been used again, after the loss of rounds.
        if let Some(newest) = newest
            && !archive.has_round(&newest)?
        {
            known.lock().retain(|_| false);
        }
        let mut end = End::default();
        let mut damage = None;
        for number in numbers.iter().rev() {
            let cached = known.lock().header(*number);
            let found = match cached {
                Some(header) => Ok(header),
                None => archive.header(*number),
            };
            let header = match unless_damaged(found)? {
                Ok(header) => header,
                Err(error) => {
                    damage.get_or_insert(error);
                    continue;
                }
            };
            let mut lists = Vec::new();
            let replayed = archive.replay(&header, known, |header, list, state| {
                end.add(*header, state.clone());
                lists.push((*header, list));
            });
            damage = damage.or(unless_damaged(replayed)?.err());
            if damage.is_some() {
                // The next round sends everything again.
                end.links.clear();
            }
            for (header, list) in lists {
                known.lock().add_last(header, list, end.chain());
            }
            end.store = Some(header.store);
            break;
        }
        end.number = numbers.last().copied().unwrap_or(0);
        Ok((end, damage))
    }

    pub(super) fn add(&mut self, header: Header, state: State) {
        let is_before = |number: &u64| header.parent.is_some_and(|parent| *number <= parent.number);
        let chain = self.chain().iter().copied().filter(is_before).chain([header.number]).collect();
        let link = Link { header, state: Arc::new(state), chain };
        self.links.resize(usize::from(FULL) + 1, link.clone());
        for older in self.links.iter_mut().take(usize::from(header.level) + 1) {
            *older = link.clone();
        }
        self.number = header.number;
        self.store = Some(header.store);
    }

    pub(super) fn last(&self) -> Option<&Link> {
        self.links.first()
    }

    pub(super) fn chain(&self) -> &[u64] {
        self.last().map_or(&[], |last| &last.chain)
    }
}

impl Archive {
    /// Returns these rounds, the extra objects and the pieces.
    pub(super) fn listing(&self, rounds: &[u64]) -> Result<SortedSet<ObjectName>> {
        let rounds = rounds.iter().map(|number| ObjectName::round(*number));
        Ok(rounds.chain(self.names(ObjectKind::Extra)?).chain(self.names(ObjectKind::Piece)?).collect())
    }

    /// Returns the objects that a round needs and that do not exist. A listing alone does not prove that.
    pub(super) fn missing(
        &self,
        link: &Link,
        listed: &SortedSet<ObjectName>,
    ) -> Result<SortedSet<ObjectName>> {
        let mut missing = SortedSet::new();
        for name in link.unlisted(listed) {
            if !self.has(name)? {
                missing.insert(name);
            }
        }
        Ok(missing)
    }
}
