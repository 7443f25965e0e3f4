//! Deletes the history that is no longer kept.
//!
//! A round represents the store until the next round, so its age is that of the next one. It expires when no kept round
//! builds on it, and either it is older than `keep`, or it is *merged*: a round of a higher level has its changes, and
//! it is an hour and 3,600 rounds old (level 0), or a day and 86,400 rounds (level 1). A merged round must also span
//! less than a minute (level 0) or an hour (level 1), because the round of the higher level includes later changes.
//!
//! Invariants:
//! - The last round is never deleted. Rounds are deleted newest first, and before their objects. So each round that
//!   exists can be restored.
//! - Only rounds up to the writer's last one are considered. They all existed before the listing began, and a later
//!   round builds only on those of them that are in the chain of that last one.
//! - The registrations of other writers are deleted before any round, which fences them: see [`super::registration`].
//! - Ages follow the clock of retention, so a jump of the wall clock deletes nothing.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use super::directory::UNFINISHED;
use super::format::{FULL, Header};
use super::objects::is_random_id;
use super::reader::{Archive, catch_damage};
use super::registration::other_writers;
use super::state::{ObjectKind, ObjectName};
use super::writer::{ArchiverContext, Basis};
use crate::base::checked_clock::CheckedTime;
use crate::base::error::{ErrorKind, Result};
use crate::base::sync::Arc;

const HOUR: Duration = Duration::from_secs(3_600);

/// For levels 0 and 1: the minimum age at which a merged round expires, and the span from which it is kept
/// nevertheless.
const MERGED: [(Duration, Duration); 2] =
    [(HOUR, Duration::from_secs(60)), (Duration::from_secs(86_400), HOUR)];

/// Sixty rounds expire at once. The first pruning of an archiver deletes only this many of them, so that calls from
/// cron share the requests.
const FIRST_PRUNING_ROUNDS: usize = 8;

/// The first pruning deletes all expired rounds if one of them has been expired for longer than this.
const FIRST_PRUNING_DELAY: Duration = Duration::from_secs(6 * 3_600);

/// A delayed put can reuse the number of a pruned round. So the oldest round determines the needed pieces only if
/// another round builds on it. If none does, up to this many full rounds are read.
const FULL_ROUNDS_READ: usize = 3;

/// The rounds of an archive. A damaged one has no header.
type Rounds = BTreeMap<u64, Option<Header>>;

/// Why an archive is pruned.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) enum Urgency {
    Routine,
    /// A round has failed for lack of space.
    ArchiveFull,
}

pub(super) struct Pruner {
    archive: Archive,
    context: Arc<ArchiverContext>,
    /// The oldest round at the last garbage collection of pieces.
    collected_up_to: Option<Header>,
    has_pruned: bool,
    pub(super) rounds_removed: u64,
    pub(super) oldest_ms: Option<i64>,
}

impl Pruner {
    pub(super) fn new(archive: Archive, context: Arc<ArchiverContext>) -> Pruner {
        Pruner {
            archive,
            context,
            collected_up_to: None,
            has_pruned: false,
            rounds_removed: 0,
            oldest_ms: None,
        }
    }

    /// Deletes the expired rounds and those below `drop_before`, and then the objects that only they needed.
    ///
    /// The writer is the archiver that makes the rounds, and `basis.last` is its last round. Returns `false` and
    /// deletes nothing if the rounds in the archive do not fit that round. The result is also `false` if an object of
    /// that round is missing, unless the archive is full.
    pub(super) fn prune(
        &mut self,
        now: CheckedTime,
        basis: &Basis,
        drop_before: u64,
        urgency: Urgency,
    ) -> Result<bool> {
        let is_urgent = urgency == Urgency::ArchiveFull;
        let archive = &self.archive.clone();
        let last_header = basis.last.header;
        let mut numbers = Vec::from_iter(archive.names(ObjectKind::Round)?.iter().map(|name| name.round));
        // First check that this writer is still at the end of the archive. A newer round of another store means a
        // takeover.
        if let Some(&newest) = numbers.last().filter(|newest| **newest > last_header.number)
            && catch_damage(archive.header(newest))?.is_ok_and(|newest| newest.store != last_header.store)
        {
            return Err(ErrorKind::ArchiveTaken { archive: archive.location.to_string() }.into());
        }
        // Delete nothing if a later round exists, but the direct successor of the writer's last round does not. After
        // the loss of an archive, a delayed put can leave such a round far ahead, and a restore would take it for the
        // latest.
        if numbers.last() > Some(&last_header.number)
            && !archive.has(ObjectName::round(last_header.number + 1))?
        {
            return Ok(false);
        }
        let listed = archive.listing(&numbers)?;
        if !is_urgent && !archive.missing(&basis.last, &listed)?.is_empty() {
            return Ok(false);
        }
        // Consider only the rounds up to the writer's last one. The listing may have omitted that one.
        numbers.retain(|number| *number < last_header.number);
        numbers.push(last_header.number);
        let is_listed_or_newer =
            |number| number > last_header.number || numbers.binary_search(&number).is_ok();
        self.context
            .cache
            .lock()
            .retain(|number| is_listed_or_newer(number) || basis.last.chain.contains(&number));
        let headers = archive.headers(&numbers, &self.context.cache)?;
        let mut rounds: Rounds = headers.into_iter().map(|(number, header)| (number, header.ok())).collect();
        // The archive's round with this number is not the one that the writer has made.
        if rounds.get(&last_header.number) != Some(&Some(last_header)) {
            return Ok(false);
        }
        let expired = self.rounds_to_delete(&rounds, now, drop_before, urgency)?;
        // Fence the other writers before any round number becomes free.
        if !expired.is_empty() || is_urgent {
            archive.delete_all(other_writers(archive, basis.writer.as_deref())?)?;
        }
        self.delete_rounds(&expired, &mut rounds, last_header.number)?;
        self.collect_extras(&listed, &expired, &rounds, last_header.number)?;
        self.collect_indexes(&rounds, drop_before)?;
        self.collect_pieces(&rounds, basis, &listed).map(|()| true)
    }

    /// Returns the numbers of the rounds that this pruning deletes, newest first. The first pruning of an archiver
    /// deletes only a few, unless the archive is full or a round has been expired for more than `FIRST_PRUNING_DELAY`.
    fn rounds_to_delete(
        &mut self,
        rounds: &Rounds,
        now: CheckedTime,
        drop_before: u64,
        urgency: Urgency,
    ) -> Result<Vec<u64>> {
        let keep_for = self.context.keep.store_and_resolve(&self.archive)?;
        let mut expired = self.expired(rounds, now, keep_for, drop_before);
        let is_first = !self.has_pruned;
        self.has_pruned = true;
        if is_first && urgency == Urgency::Routine && keep_for > FIRST_PRUNING_DELAY {
            let overdue =
                self.expired(rounds, now, keep_for.saturating_add(FIRST_PRUNING_DELAY), drop_before);
            if overdue.is_empty() {
                expired.truncate(FIRST_PRUNING_ROUNDS);
            }
        }
        Ok(expired)
    }

    /// Deletes the `expired` rounds from the archive and from `rounds`, up to the first error. That is returned only
    /// after the cache and the statistics reflect the rounds that are gone.
    fn delete_rounds(&mut self, expired: &[u64], rounds: &mut Rounds, last_number: u64) -> Result<()> {
        let mut deleted = Ok(());
        for number in expired {
            deleted = self.archive.delete(ObjectName::round(*number));
            if deleted.is_err() {
                break;
            }
            rounds.remove(number);
            self.rounds_removed += 1;
        }
        self.context.cache.lock().retain(|number| number > last_number || rounds.contains_key(&number));
        self.oldest_ms = rounds.values().flatten().next().map(|oldest| oldest.time_ms);
        deleted
    }

    /// Deletes the extra objects in `listed` whose round no longer exists. They hold the bytes that did not fit into
    /// the object of their round. `deleted_rounds` is in descending order, and `rounds` are those that remain.
    fn collect_extras(
        &self,
        listed: &BTreeSet<ObjectName>,
        deleted_rounds: &[u64],
        rounds: &Rounds,
        last_number: u64,
    ) -> Result<()> {
        for name in listed.iter().filter(|name| name.kind == ObjectKind::Extra && name.round <= last_number) {
            let is_deleted = deleted_rounds.binary_search_by(|number| name.round.cmp(number)).is_ok();
            let is_unlisted = !rounds.contains_key(&name.round);
            // A round that is merely unlisted is requested once more, because a listing can be incomplete.
            if is_deleted || (is_unlisted && !self.archive.has(ObjectName::round(name.round))?) {
                self.archive.delete(name)?;
            }
        }
        Ok(())
    }

    /// The last resort for an archive that is still full after pruning: deletes the objects with records that only
    /// earlier rounds in the chain of the last round need. The objects of those rounds themselves stay, because they
    /// have the lists of changes on which the last round builds. The caller then adds a full round and drops the
    /// history.
    ///
    /// Returns whether anything was deleted. Deletes nothing unless the history is being dropped anyway or has expired.
    pub(super) fn strip(&mut self, now: CheckedTime, basis: &Basis, drops_history: bool) -> Result<bool> {
        let archive = &self.archive;
        let last_header = basis.last.header;
        let retention = self.context.keep.store_and_resolve(archive)?;
        let has_expired = |header: &Header| {
            now.age_ms(header.time_ms).and_then(|age| u128::try_from(age).ok()) >= Some(retention.as_millis())
        };
        let headers = archive.headers(&archive.numbers()?, &self.context.cache)?;
        let is_writer_at_end = headers.keys().next_back() == Some(&last_header.number);
        let may_lose_history = drops_history || headers.values().flatten().all(has_expired);
        if !is_writer_at_end || !may_lose_history {
            return Ok(false);
        }
        // Collect the objects of all rounds in the chain, less those that the last round needs.
        let mut unused = BTreeSet::new();
        archive.replay(&last_header, &self.context.cache, |_, _, state| unused.extend(state.objects()))?;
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

    /// Returns the numbers of the rounds to delete, newest first. A round is deleted if it is old, unless it is the
    /// last one or a kept round builds on it.
    ///
    /// A round represents the store until the next round, so it is old when that next round is older than `keep`.
    /// Rounds below `drop_before` are old too. A round can also be old before `keep` has passed, if it is merged: a
    /// round of a higher level has the changes of many rounds of the level below, and `is_merged` says when those may
    /// go.
    fn expired(&self, rounds: &Rounds, now: CheckedTime, keep: Duration, drop_before: u64) -> Vec<u64> {
        let last = rounds.keys().next_back().copied().unwrap_or(0);
        let ages = clamped_ages(rounds, now);
        let mut expired = Vec::new();
        // Walk from the newest round to the oldest. Only a round with a plausible time counts as the next one.
        let mut parents_of_kept = BTreeSet::new();
        let mut next_age = None;
        let mut next_ms = None;
        for ((&number, header), own_age) in rounds.iter().zip(ages).rev() {
            // The time to the next round is computed from the times of both, because the clamped ages hide a pause if
            // an earlier round has a later time.
            let span = match (header, next_ms) {
                (Some(header), Some(next_ms)) if own_age.is_some() => {
                    Duration::from_millis(i64::abs_diff(next_ms, header.time_ms))
                }
                _ => Duration::MAX,
            };
            let is_merged =
                |age| header.is_some_and(|header| self.is_merged(header.level, age, span, last - number));
            let is_old = number < drop_before || next_age.is_some_and(|age| age >= keep || is_merged(age));
            if is_old && number != last && !parents_of_kept.contains(&number) {
                expired.push(number);
            } else {
                parents_of_kept.extend(header.and_then(|header| header.parent).map(|parent| parent.number));
            }
            if let (Some(header), Some(_)) = (header, own_age) {
                next_age = own_age;
                next_ms = Some(header.time_ms);
            }
        }
        expired
    }

    /// Returns whether a round of `level` may expire early, because a round of a higher level has its changes. `span`
    /// is the time until the next round, and `later_rounds` its distance from the last one.
    fn is_merged(&self, level: u8, age: Duration, span: Duration, later_rounds: u64) -> bool {
        let Some(&(min_age, min_span)) = MERGED.get(usize::from(level)) else { return false };
        age >= min_age && span < min_span && later_rounds >= self.context.config.period(level + 2)
    }

    /// Deletes the index objects that are older than the oldest round. An index object is an archiver's saved cache of
    /// rounds. It has names and settings of topics, which must not outlive the rounds that they come from.
    fn collect_indexes(&self, rounds: &Rounds, drop_before: u64) -> Result<()> {
        let cached = self.context.cache.lock().indexes.clone();
        // When the history is dropped, list the archive, which can have indexes that the cache does not know.
        let mut indexes = if drop_before > 0 { self.archive.names(ObjectKind::Index)? } else { cached };
        let oldest = rounds.keys().next().copied().unwrap_or(0);
        indexes.retain(|name| name.round < oldest);
        self.archive.delete_all(&indexes)?;
        self.context.cache.lock().indexes.retain(|name| name.round >= oldest);
        Ok(())
    }

    /// Deletes the pieces that no round needs any more. A piece is unused if it was stored by the oldest round or an
    /// earlier one, and the oldest round does not reference it, because then no later round does either.
    fn collect_pieces(
        &mut self,
        rounds: &Rounds,
        basis: &Basis,
        listed: &BTreeSet<ObjectName>,
    ) -> Result<()> {
        // A damaged or missing round may refer to any piece, and the user may restore it. So no piece is deleted.
        let has_parent =
            |header: &Header| header.parent.is_none_or(|parent| rounds.contains_key(&parent.number));
        let Some(headers) =
            rounds.values().map(|header| header.filter(has_parent)).collect::<Option<Vec<Header>>>()
        else {
            return Ok(());
        };
        // Skip the work if the oldest round is the same as at the last collection.
        let Some(&oldest) = headers.first().filter(|oldest| Some(**oldest) != self.collected_up_to) else {
            return Ok(());
        };
        let is_old = |name: &&ObjectName| name.kind == ObjectKind::Piece && name.round <= oldest.number;
        let mut unused: BTreeSet<ObjectName> = listed.iter().filter(is_old).copied().collect();
        for name in basis.last.state.objects() {
            unused.remove(&name);
        }
        // Keep the pieces that the oldest full rounds reference, up to the first one on which another round builds. A
        // full round without a child may be a delayed put that has reused the number of a pruned round, and then it
        // does not show which pieces the later rounds need.
        for full in headers.iter().filter(|header| header.level == FULL).take(FULL_ROUNDS_READ) {
            if unused.is_empty() {
                break;
            }
            let Ok(state) = catch_damage(self.archive.state(full))? else { return Ok(()) };
            for name in state.objects() {
                unused.remove(&name);
            }
            let parent = Some(full.id());
            if headers.iter().any(|header| header.parent == parent) {
                break;
            }
        }
        // Keep the pieces if the listing has missed an even older round.
        if !unused.is_empty() && self.archive.has(ObjectName::round(oldest.number.saturating_sub(1)))? {
            return Ok(());
        }
        self.archive.delete_all(&unused)?;
        self.collected_up_to = Some(oldest);
        Ok(())
    }
}

/// Returns the age of each round, oldest first, or `None` if its header is damaged or its time is implausible. The
/// ages are clamped so that no round is older than an earlier one, even if the clock has jumped.
fn clamped_ages(rounds: &Rounds, now: CheckedTime) -> Vec<Option<Duration>> {
    let mut ages = Vec::new();
    let mut youngest_ms = i64::MAX;
    for header in rounds.values() {
        let Some(age_ms) = header.and_then(|header| now.age_ms(header.time_ms)) else {
            ages.push(None);
            continue;
        };
        youngest_ms = youngest_ms.min(age_ms);
        ages.push(Some(Duration::from_millis(u64::try_from(youngest_ms).unwrap_or(0))));
    }
    ages
}
