//! Deletes the history that is no longer kept.
//!
//! A round stands for the time until the next one, so its age is that of the next one. It goes when no kept round
//! builds on it, and it is older than `keep`, or a round of a higher level has its changes and it is an hour and 3,600
//! rounds old (level 0), or a day and 86,400 rounds (level 1). In that case it must stand for less than a minute
//! (level 0) or an hour (level 1), because the round of the higher level has later changes too.
//!
//! Invariants:
//! - The last round stays. Rounds go newest first, and before their objects. So each one that exists can be restored.
//! - The objects of other writers go before any round: see [`super::writer`].
//! - Ages follow the clock of retention, so a jump of the wall clock deletes nothing.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use super::config::ArchiveConfig;
use super::format::{FULL, Header};
use super::reader::{Archive, unless_damaged};
use super::state::{ObjectKind, ObjectName};
use super::writer::WRITERS;
use crate::error::{ErrorKind, Result};
use crate::time::CheckedTime;

const HOUR: Duration = Duration::from_secs(3_600);

/// For the levels 0 and 1: how long a round is kept at least, and for how long it must stand to be kept beyond that.
const MERGED: [(Duration, Duration); 2] =
    [(HOUR, Duration::from_secs(60)), (Duration::from_secs(86_400), HOUR)];

pub(super) struct Pruner {
    archive: Archive,
    config: ArchiveConfig,
    /// The name of the writer's object.
    writer: String,
    /// The rounds that were seen. A damaged one has no header.
    rounds: BTreeMap<u64, Option<Header>>,
    /// The oldest round when pieces were deleted last.
    collected: u64,
}

impl Pruner {
    pub(super) fn new(archive: Archive, config: ArchiveConfig, writer: String) -> Pruner {
        Pruner { archive, config, writer, rounds: BTreeMap::new(), collected: 0 }
    }

    /// `own` is a round of this store. With `drops_history`, all rounds before it go too.
    pub(super) fn prune(&mut self, now: CheckedTime, own: &Header, drops_history: bool) -> Result<()> {
        let mut numbers = self.archive.numbers()?;
        self.rounds.retain(|number, header| header.is_some() && numbers.binary_search(number).is_ok());
        numbers.retain(|number| !self.rounds.contains_key(number));
        let headers = self.archive.headers(&numbers)?;
        self.rounds.extend(headers.into_iter().map(|(number, header)| (number, header.ok())));
        let Some((&last, header)) = self.rounds.last_key_value() else { return Ok(()) };
        if header.is_some_and(|header| header.store != own.store) {
            return Err(ErrorKind::ArchiveTaken { archive: self.archive.location.to_string() }.into());
        }
        let expired = self.expired(now, last, if drops_history { own.number } else { 0 });
        if !expired.is_empty() {
            self.remove_other_writers()?;
        }
        for number in expired {
            self.archive.delete(ObjectName::round(number))?;
            self.rounds.remove(&number);
        }
        let extra = self.archive.names(ObjectKind::Extra)?;
        let mut unused =
            extra.iter().filter(|name| name.round <= last && !self.rounds.contains_key(&name.round));
        unused.try_for_each(|name| self.archive.delete(name))?;
        self.collect_pieces()
    }

    /// Returns the rounds that go, newest first.
    fn expired(&self, now: CheckedTime, last: u64, before: u64) -> Vec<u64> {
        // A round is no older than an earlier one, whatever the clock has said. An impossible time says nothing.
        let ages = self.rounds.values().scan(i64::MAX, |youngest, header| {
            let age = header.and_then(|header| now.age_ms(header.time_ms));
            *youngest = age.map_or(*youngest, |age| age.min(*youngest));
            Some(age.map(|_| Duration::from_millis(u64::try_from(*youngest).unwrap_or(0))))
        });
        let ages: Vec<Option<Duration>> = ages.collect();
        let (mut expired, mut needed, mut next_age) = (Vec::new(), BTreeSet::new(), None);
        for ((&number, header), own_age) in self.rounds.iter().zip(ages).rev() {
            let is_merged = |age: Duration| {
                header.is_some_and(|Header { level, .. }| {
                    let lasted = own_age.map_or(Duration::MAX, |own| own.saturating_sub(age));
                    MERGED
                        .get(usize::from(level))
                        .is_some_and(|(after, brief)| age >= *after && lasted < *brief)
                        && last - number >= self.config.period(level + 2)
                })
            };
            let is_old =
                number < before || next_age.is_some_and(|age| age >= self.config.keep || is_merged(age));
            if is_old && number != last && !needed.contains(&number) {
                expired.push(number);
            } else {
                needed.extend(header.and_then(|header| header.parent).map(|(parent, _)| parent));
            }
            next_age = own_age.or(next_age);
        }
        expired
    }

    fn remove_other_writers(&self) -> Result<()> {
        let files = self
            .archive
            .objects
            .list(WRITERS)
            .map_err(|error| self.archive.failed("list", WRITERS, &error))?;
        let names = files.iter().filter(|file| u64::from_str_radix(file, 16).is_ok());
        let mut others = names.map(|file| format!("{WRITERS}/{file}")).filter(|name| *name != self.writer);
        others.try_for_each(|name| self.archive.delete(name))
    }

    /// Deletes the pieces that are no newer than the oldest round, and that no full round names. No other one does.
    fn collect_pieces(&mut self) -> Result<()> {
        let Some(&oldest) = self.rounds.keys().next().filter(|oldest| **oldest != self.collected) else {
            return Ok(());
        };
        let pieces = self.archive.names(ObjectKind::Piece)?;
        let mut unused: BTreeSet<ObjectName> =
            pieces.into_iter().filter(|name| name.round <= oldest).collect();
        for header in self.rounds.values() {
            // A damaged or missing round may refer to any piece, and the user may restore it. So no piece is deleted.
            let has_parent =
                |header: &Header| header.parent.is_none_or(|parent| self.rounds.contains_key(&parent.0));
            let Some(header) = header.filter(has_parent) else { return Ok(()) };
            if header.level == FULL && !unused.is_empty() {
                let Ok(state) = unless_damaged(self.archive.state(&header))? else { return Ok(()) };
                let segments = state.partitions.values().flat_map(|partition| partition.segments.values());
                for extent in segments.flat_map(|segment| &segment.extents) {
                    unused.remove(&extent.object);
                }
            }
        }
        unused.iter().try_for_each(|name| self.archive.delete(name))?;
        self.collected = oldest;
        Ok(())
    }
}
