//! Reads the head of an archive, its last round, and checks that the objects which it needs exist.

use std::collections::BTreeSet;

use super::format::{FULL, Header};
use super::known::RoundCache;
use super::reader::{Archive, catch_damage};
use super::state::{ObjectKind, ObjectName, RoundState};
use crate::base::error::{Error, Result};
use crate::base::sync::{Arc, Mutex};

/// A round with its state, and the chain of rounds that a restore reads for it.
#[derive(Clone)]
pub(super) struct ResolvedRound {
    pub(super) header: Header,
    pub(super) state: Arc<RoundState>,
    /// The rounds on which it builds, oldest first, and itself.
    pub(super) chain: Vec<u64>,
}

impl ResolvedRound {
    /// Returns the objects that the round needs and that are not in `listed`.
    pub(super) fn unlisted(&self, listed: &BTreeSet<ObjectName>) -> BTreeSet<ObjectName> {
        let rounds = self.chain.iter().map(|number| ObjectName::round(*number));
        rounds.chain(self.state.objects()).filter(|name| !listed.contains(name)).collect()
    }
}

/// The last rounds of an archive, on which the next round builds.
#[derive(Default)]
pub(super) struct ArchiveHead {
    /// The number of the last round, or 0 if there is none.
    pub(super) number: u64,
    /// The store id in the last readable round.
    pub(super) store: Option<u64>,
    /// For each level, the last round with that level or a higher one. Empty if the last round cannot be read.
    pub(super) last_by_level: Vec<ResolvedRound>,
    /// The objects that the last round needs, and that are missing.
    pub(super) lost: BTreeSet<ObjectName>,
    /// Whether all partitions were compared with the store.
    pub(super) is_compared: bool,
}

impl ArchiveHead {
    /// Reads the head of an archive, which is the last rounds on which the next round can build. `numbers` has the
    /// numbers of all rounds in ascending order, and `cache` is updated. If the last round is damaged, this also
    /// returns that error, and the head then has no round to build on.
    pub(super) fn read(
        archive: &Archive,
        numbers: &[u64],
        cache: &Mutex<RoundCache>,
    ) -> Result<(ArchiveHead, Option<Error>)> {
        // Forget the cached rounds that were pruned.
        cache.lock().retain(|number| numbers.binary_search(&number).is_ok());
        let newest = cache.lock().last();
        // Drop the whole cache if the archive does not have the newest cached round. The archive has then lost rounds,
        // and other rounds may have reused their numbers.
        if let Some(newest) = newest
            && !archive.has_round(&newest)?
        {
            cache.lock().retain(|_| false);
        }
        let mut head = ArchiveHead::default();
        let mut damage = None;
        // Find the newest round with a readable header, and replay its chain: the full round and all later rounds on
        // which it builds.
        for number in numbers.iter().rev() {
            let cached = cache.lock().header(*number);
            let read_header = match cached {
                Some(header) => Ok(header),
                None => archive.header(*number),
            };
            let header = match catch_damage(read_header)? {
                Ok(header) => header,
                Err(error) => {
                    damage.get_or_insert(error);
                    continue;
                }
            };
            let mut lists = Vec::new();
            let replayed = archive.replay(&header, cache, |header, list, state| {
                head.add(*header, state.clone());
                lists.push((*header, list));
            });
            if let Err(error) = catch_damage(replayed)? {
                damage.get_or_insert(error);
            }
            if damage.is_some() {
                // With nothing to build on, the next round is full and sends everything again.
                head.last_by_level.clear();
            }
            for (header, list) in lists {
                cache.lock().add_last(header, list, head.chain());
            }
            head.store = Some(header.store);
            break;
        }
        head.number = numbers.last().copied().unwrap_or(0);
        Ok((head, damage))
    }

    /// Adds the round of `header` to the head. As in incremental backups, each round has a level, and stores the
    /// changes since the last round with that level or a higher one. So this round becomes the last one for its own
    /// level and all lower levels.
    pub(super) fn add(&mut self, header: Header, state: RoundState) {
        // The chain of a round is the rounds that a restore reads for it. Here that is the current chain up to the
        // parent, followed by this round.
        let is_before = |number: &u64| header.parent.is_some_and(|parent| *number <= parent.number);
        let chain = self.chain().iter().copied().filter(is_before).chain([header.number]).collect();
        let round = ResolvedRound { header, state: Arc::new(state), chain };
        // `resize` only has an effect while the vector is empty: the first round then stands for all levels.
        self.last_by_level.resize(usize::from(FULL) + 1, round.clone());
        for last in self.last_by_level.iter_mut().take(usize::from(header.level) + 1) {
            *last = round.clone();
        }
        self.number = header.number;
        self.store = Some(header.store);
    }

    pub(super) fn last(&self) -> Option<&ResolvedRound> {
        self.last_by_level.first()
    }

    pub(super) fn chain(&self) -> &[u64] {
        self.last().map_or(&[], |last| &last.chain)
    }
}

impl Archive {
    /// Returns the names of `rounds`, together with all listed extra objects and pieces.
    pub(super) fn listing(&self, rounds: &[u64]) -> Result<BTreeSet<ObjectName>> {
        let rounds = rounds.iter().map(|number| ObjectName::round(*number));
        Ok(rounds.chain(self.names(ObjectKind::Extra)?).chain(self.names(ObjectKind::Piece)?).collect())
    }

    /// Returns the objects that a round needs and that do not exist. A listing can be incomplete, so each unlisted
    /// object is also requested.
    pub(super) fn missing(
        &self,
        round: &ResolvedRound,
        listed: &BTreeSet<ObjectName>,
    ) -> Result<BTreeSet<ObjectName>> {
        let mut missing = BTreeSet::new();
        for name in round.unlisted(listed) {
            if !self.has(name)? {
                missing.insert(name);
            }
        }
        Ok(missing)
    }
}
