//! Deletes the history that is no longer kept.
//!
//! A round stands for the time until the next one, so its age is that of the next one. It goes when no kept round
//! builds on it, and it is older than `keep`, or a round of a higher level has its changes and it is an hour and 3,600
//! rounds old (level 0), or a day and 86,400 rounds (level 1). In that case it must stand for less than a minute
//! (level 0) or an hour (level 1), because the round of the higher level has later changes too.
//!
//! Invariants:
//! - The last round stays. Rounds go newest first, and before their objects. So each one that exists can be restored.
//! - Only rounds up to the writer's last one are looked at. They all existed before the listing began, and a later
//!   round builds on none of them on which that one does not build.
//! - The objects of other writers go before any round: see [`super::registration`].
//! - Ages follow the clock of retention, so a jump of the wall clock deletes nothing.

use std::time::Duration;

use super::directory::UNFINISHED;
use super::format::{FULL, Header};
use super::objects::is_random_id;
use super::reader::{Archive, unless_damaged};
use super::registration::other_writers;
use super::state::{ObjectKind, ObjectName};
use super::writer::{Basis, Common};
use crate::error::{ErrorKind, Result};
use crate::sorted::{SortedMap, SortedSet};
use crate::sync::Arc;
use crate::time::CheckedTime;

const HOUR: Duration = Duration::from_secs(3_600);

/// For the levels 0 and 1: how long a round is kept at least, and for how long it must stand to be kept beyond that.
const MERGED: [(Duration, Duration); 2] =
    [(HOUR, Duration::from_secs(60)), (Duration::from_secs(86_400), HOUR)];

/// Sixty rounds expire at once. The first pruning of an archiver deletes only this many of them, so that calls from
/// cron share the requests.
const FIRST_PRUNING_ROUNDS: usize = 8;

/// The first pruning deletes all expired rounds if one of them has been expired for longer than this.
const FIRST_PRUNING_DELAY: Duration = Duration::from_secs(6 * 3_600);

/// A put that arrives very late can take the number of a pruned round. So the oldest round says which pieces are needed
/// only if another one builds on it, and otherwise up to this many full rounds are read.
const FULL_ROUNDS_READ: usize = 3;

/// The rounds of an archive. A damaged one has no header.
type Rounds = SortedMap<u64, Option<Header>>;

pub(super) struct Pruner {
    archive: Archive,
    common: Arc<Common>,
    /// The oldest round when pieces were deleted last.
    collected: Option<Header>,
    has_pruned: bool,
    pub(super) rounds_removed: u64,
    pub(super) oldest_ms: Option<i64>,
}

impl Pruner {
    pub(super) fn new(archive: Archive, common: Arc<Common>) -> Pruner {
        Pruner { archive, common, collected: None, has_pruned: false, rounds_removed: 0, oldest_ms: None }
    }

    /// Deletes what has expired, and the rounds below `before`. Returns false, and deletes nothing, if the last round
    /// lacks an object, or if the writer is not at the end of the archive. `is_urgent`: the archive is full.
    pub(super) fn prune(
        &mut self,
        now: CheckedTime,
        basis: &Basis,
        before: u64,
        is_urgent: bool,
    ) -> Result<bool> {
        let archive = &self.archive.clone();
        let own = basis.last.header;
        let mut numbers = Vec::from_iter(archive.names(ObjectKind::Round)?.iter().map(|name| name.round));
        if let Some(&newest) = numbers.last().filter(|newest| **newest > own.number)
            && unless_damaged(archive.header(newest))?.is_ok_and(|newest| newest.store != own.store)
        {
            return Err(ErrorKind::ArchiveTaken { archive: archive.location.to_string() }.into());
        }
        // After the loss of an archive, a late put can leave a round far ahead. A restore takes that for the latest.
        if numbers.last() > Some(&own.number) && !archive.has(ObjectName::round(own.number + 1))? {
            return Ok(false);
        }
        let listed = archive.listing(&numbers)?;
        if !is_urgent && !archive.missing(&basis.last, &listed)?.is_empty() {
            return Ok(false);
        }
        numbers.retain(|number| *number < own.number);
        numbers.push(own.number);
        let stays = |number| number > own.number || numbers.binary_search(&number).is_ok();
        self.common.known.lock().retain(|number| stays(number) || basis.last.chain.contains(&number));
        let headers = archive.headers(&numbers, &self.common.known)?;
        let mut rounds: Rounds = headers.into_iter().map(|(number, header)| (number, header.ok())).collect();
        if rounds.get(&own.number) != Some(&Some(own)) {
            return Ok(false);
        }
        let keep = self.common.keep.settle(archive)?;
        let mut expired = self.expired(&rounds, now, keep, before);
        let is_first = !self.has_pruned;
        self.has_pruned = true;
        if is_first
            && !is_urgent
            && keep > FIRST_PRUNING_DELAY
            && self.expired(&rounds, now, keep.saturating_add(FIRST_PRUNING_DELAY), before).is_empty()
        {
            expired.truncate(FIRST_PRUNING_ROUNDS);
        }
        if !expired.is_empty() || is_urgent {
            archive.delete_all(other_writers(archive, basis.writer.as_deref())?)?;
        }
        let mut deleted = Ok(());
        for number in &expired {
            deleted = archive.delete(ObjectName::round(*number));
            if deleted.is_err() {
                break;
            }
            rounds.remove(number);
            self.rounds_removed += 1;
        }
        self.common.known.lock().retain(|number| number > own.number || rounds.contains_key(&number));
        self.oldest_ms = rounds.values().flatten().next().map(|oldest| oldest.time_ms);
        deleted?;
        for name in listed.iter().filter(|name| name.kind == ObjectKind::Extra && name.round <= own.number) {
            let is_deleted = expired.binary_search_by(|number| name.round.cmp(number)).is_ok();
            if is_deleted
                || !rounds.contains_key(&name.round) && !archive.has(ObjectName::round(name.round))?
            {
                archive.delete(name)?;
            }
        }
        self.collect_indexes(&rounds, before)?;
        self.collect_pieces(&rounds, basis, &listed).map(|()| true)
    }

    /// For an archive that is still full after pruning: deletes the records that only the rounds before the last one
    /// need, although it builds on their lists. The caller then adds a full round and drops the history. Returns false,
    /// and deletes nothing, unless that history is dropped anyway or has expired.
    pub(super) fn strip(&mut self, now: CheckedTime, basis: &Basis, drops_history: bool) -> Result<bool> {
        let archive = &self.archive;
        let own = basis.last.header;
        let keep = self.common.keep.settle(archive)?;
        let has_expired = |header: &Header| {
            now.age_ms(header.time_ms).and_then(|age| u128::try_from(age).ok()) >= Some(keep.as_millis())
        };
        let headers = archive.headers(&archive.numbers()?, &self.common.known)?;
        let is_last = headers.keys().next_back() == Some(&own.number);
        if !is_last || !drops_history && !headers.values().flatten().all(has_expired) {
            return Ok(false);
        }
        let mut unused = SortedSet::new();
        archive.replay(&own, &self.common.known, |_, _, state| unused.extend(state.objects()))?;
        for name in basis.last.state.objects() {
            unused.remove(&name);
        }
        unused.retain(|name| name.kind != ObjectKind::Round);
        archive.delete_all(&unused)?;
        Ok(!unused.is_empty())
    }

    /// Returns the objects that are being written, or that a killed process has left incomplete.
    pub(super) fn unfinished(&self) -> Result<Vec<String>> {
        let files = self.archive.list(UNFINISHED)?.into_iter().filter(|file| is_random_id(file));
        Ok(files.map(|file| format!("{UNFINISHED}/{file}")).collect())
    }

    pub(super) fn delete(&self, names: &[String]) -> Result<()> {
        self.archive.delete_all(names)
    }

    /// Returns the rounds that go, newest first.
    fn expired(&self, rounds: &Rounds, now: CheckedTime, keep: Duration, before: u64) -> Vec<u64> {
        let last = rounds.keys().next_back().copied().unwrap_or(0);
        // A round is no older than an earlier one, whatever the clock has said. An impossible time says nothing.
        let ages = rounds.values().scan(i64::MAX, |youngest, header| {
            let age = header.and_then(|header| now.age_ms(header.time_ms));
            *youngest = age.map_or(*youngest, |age| age.min(*youngest));
            Some(age.map(|_| Duration::from_millis(u64::try_from(*youngest).unwrap_or(0))))
        });
        let ages: Vec<Option<Duration>> = ages.collect();
        let mut expired = Vec::new();
        let mut needed = SortedSet::new();
        let mut next_age = None;
        let mut next_ms = None;
        for ((&number, header), own_age) in rounds.iter().zip(ages).rev() {
            let is_merged = |age: Duration| {
                header.is_some_and(|Header { level, time_ms, .. }| {
                    // The ages hide a pause if an earlier round has a later time.
                    let lasted = match next_ms {
                        Some(next_ms) if own_age.is_some() => {
                            Duration::from_millis(i64::abs_diff(next_ms, time_ms))
                        }
                        _ => Duration::MAX,
                    };
                    MERGED
                        .get(usize::from(level))
                        .is_some_and(|(after, brief)| age >= *after && lasted < *brief)
                        && last - number >= self.common.config.period(level + 2)
                })
            };
            let is_old = number < before || next_age.is_some_and(|age| age >= keep || is_merged(age));
            if is_old && number != last && !needed.contains(&number) {
                expired.push(number);
            } else {
                needed.extend(header.and_then(|header| header.parent).map(|parent| parent.number));
            }
            next_age = own_age.or(next_age);
            next_ms = own_age.and(*header).map(|header| header.time_ms).or(next_ms);
        }
        expired
    }

    /// Deletes the indexes of rounds that are gone, because they have the names and settings of topics.
    fn collect_indexes(&self, rounds: &Rounds, before: u64) -> Result<()> {
        let known = self.common.known.lock().indexes.clone();
        let mut indexes = if before > 0 { self.archive.names(ObjectKind::Index)? } else { known };
        let oldest = rounds.keys().next().copied().unwrap_or(0);
        indexes.retain(|name| name.round < oldest);
        self.archive.delete_all(&indexes)?;
        self.common.known.lock().indexes.retain(|name| name.round >= oldest);
        Ok(())
    }

    /// Deletes the pieces that are no newer than the oldest round, and that it does not name. No later round does.
    fn collect_pieces(
        &mut self,
        rounds: &Rounds,
        basis: &Basis,
        listed: &SortedSet<ObjectName>,
    ) -> Result<()> {
        // A damaged or missing round may refer to any piece, and the user may restore it. So no piece is deleted.
        let has_parent =
            |header: &Header| header.parent.is_none_or(|parent| rounds.contains_key(&parent.number));
        let headers: Option<Vec<Header>> = rounds.values().map(|header| header.filter(has_parent)).collect();
        let headers = headers.unwrap_or_default();
        let Some(&oldest) = headers.first().filter(|oldest| Some(**oldest) != self.collected) else {
            return Ok(());
        };
        let is_old = |name: &&ObjectName| name.kind == ObjectKind::Piece && name.round <= oldest.number;
        let mut unused: SortedSet<ObjectName> = listed.iter().filter(is_old).copied().collect();
        for name in basis.last.state.objects() {
            unused.remove(&name);
        }
        for full in headers.iter().filter(|header| header.level == FULL).take(FULL_ROUNDS_READ) {
            if unused.is_empty() {
                break;
            }
            let Ok(state) = unless_damaged(self.archive.state(full))? else { return Ok(()) };
            for name in state.objects() {
                unused.remove(&name);
            }
            let parent = Some(full.id());
            if headers.iter().any(|header| header.parent == parent) {
                break;
            }
        }
        if !unused.is_empty() && self.archive.has(ObjectName::round(oldest.number.saturating_sub(1)))? {
            return Ok(());
        }
        self.archive.delete_all(&unused)?;
        self.collected = Some(oldest);
        Ok(())
    }
}
