//! Adds rounds to an archive: reads its head, checks that the store continues it, and commits the next round.
//!
//! A round is an incremental backup: a cut of the store, stored as the changes since its parent. The object with its
//! number can be created only once, and creating it commits the round.
//!
//! Invariants:
//! - Whenever the last round is in doubt, the head is read again before the next cut is taken.
//! - A round that puts something, or that has a waiter, first checks that the last round still exists.
//! - If objects of the last round are missing, the next round is full, and uploads again what the store has of them.

use std::collections::BTreeSet;
use std::time::{Duration, Instant};

use super::capture::Capture;
use super::config::ArchiveConfig;
use super::end::{ArchiveHead, ResolvedRound};
use super::format::{FULL, Header, RoundId, encode_list};
use super::held::HeldSegments;
use super::keep::Keep;
use super::known::{INDEX_BYTES_MAX, RoundCache};
use super::objects::random_id;
use super::plan::{ComparedCut, Planner, compare};
use super::reader::{Archive, catch_damage, is_full};
use super::registration::{Registration, other_writers};
use super::sent::SentObjects;
use super::state::{Change, ObjectKind, ObjectName, RoundState};
use super::upload::{Pace, Upload, UploadJob};
use crate::base::error::{Error, ErrorKind, Result};
use crate::base::sync::{Arc, Mutex};
use crate::store::{ArchivedStore, ChangingPartitions};

/// How often old history is pruned, and the existence of the last round's objects is audited.
pub(super) const CHECK_INTERVAL: Duration = Duration::from_secs(600);

/// How often the archiver of an idle store checks that the last round still exists.
const IDLE_CHECK_INTERVAL: Duration = Duration::from_secs(10);

/// A full round is due after this time, so that what the store has deleted can expire.
const FULL_AFTER_MS: u64 = 86_400_000;

/// A round whose chain would have this many rounds is made full, even if a caller waits for it. Only an archive that is
/// never pruned gets there.
const CHAIN_MAX: usize = 200;

/// How often a round begins again because the store or the archive has changed meanwhile.
const ATTEMPTS: u32 = 10;

/// How often a read-only store checks whether its writer has deleted the segments that are being uploaded.
const DELETED_INTERVAL: Duration = Duration::from_secs(1);

/// The kind of round that is requested. Each kind also satisfies the kinds before it.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord)]
pub(super) enum RoundKind {
    #[default]
    Any,
    /// It is full if the daily full round is due.
    Daily,
    /// It builds on no other round.
    Full,
    /// It uses no object that the archive has.
    Resent,
}

/// What the writer and the pruner of an archiver share.
pub(super) struct ArchiverContext {
    pub(super) config: ArchiveConfig,
    pub(super) cache: Mutex<RoundCache>,
    pub(super) keep: Keep,
    pub(super) held: HeldSegments,
}

/// The last round of an archive that the store is known to continue. Pruning starts from it.
#[derive(Clone)]
pub(super) struct Basis {
    pub(super) last: ResolvedRound,
    /// The name of the writer's registration.
    pub(super) writer: Option<String>,
}

enum RoundAttempt<T> {
    Done(T),
    /// The archive has changed, and must be read again.
    Retry,
}

/// Which unused objects of failed attempts are deleted.
#[derive(Clone, Copy, PartialEq, Eq)]
enum Leftovers {
    /// Pieces are kept, because a later attempt can reuse them.
    Extras,
    ExtrasAndPieces,
}

pub(super) struct Writer {
    archive: Archive,
    store: ArchivedStore,
    context: Arc<ArchiverContext>,
    registration: Registration,
    /// Set if the archive was too full for the registration. It can still be compared and pruned.
    registration_error: Option<Error>,
    /// The cached head of the archive. `None` if it must be read again.
    head: Option<ArchiveHead>,
    sent: SentObjects,
    changing: ChangingPartitions,
    /// The round that [`Writer::round`] has returned last.
    last_returned: Option<Header>,
    /// A round that was put, but after which the registration was not confirmed. It may have reused the number of a
    /// pruned round.
    in_doubt: Option<Header>,
    /// When the last audit found all objects of the last round, on the store's monotonic clock. `None` if an audit is
    /// due.
    audited_at: Option<Duration>,
    /// When the existence of the last round was last checked.
    confirmed_at: Instant,
    /// Whether the current round defers that check until it has something to put.
    is_confirmation_deferred: bool,
    /// The round that contains everything that the store had at the last call of `may_have_changed`.
    up_to_date_round: Option<Header>,
    has_read_index: bool,
    /// Whether a round of this writer has succeeded, so the archive has had the state of this store.
    has_succeeded: bool,
    /// Set after a round, even one that has failed because the archive is full.
    pub(super) basis: Option<Basis>,
    /// The error that describes a detected loss of objects. The caller takes it for the statistics.
    pub(super) loss: Option<Error>,
}

impl Writer {
    pub(super) fn new(archive: Archive, store: ArchivedStore, context: Arc<ArchiverContext>) -> Writer {
        let registration = Registration::default();
        let sent = SentObjects::default();
        let changing = ChangingPartitions::default();
        Writer {
            archive,
            store,
            context,
            registration,
            registration_error: None,
            head: None,
            sent,
            changing,
            last_returned: None,
            in_doubt: None,
            audited_at: None,
            confirmed_at: Instant::now(),
            is_confirmation_deferred: false,
            up_to_date_round: None,
            has_read_index: false,
            has_succeeded: false,
            basis: None,
            loss: None,
        }
    }

    /// Checks that this writer can register and that the store continues the archive. Adds no round.
    pub(super) fn check(&mut self) -> Result<()> {
        self.with_retries(|writer, head| {
            // Any store may continue an empty archive.
            if head.number > 0 {
                writer.compare(head)?;
            }
            match &writer.registration_error {
                Some(error) => Err(error.clone()),
                None => Ok(RoundAttempt::Done(())),
            }
        })
    }

    /// Makes the next round audit all objects that the last one needs.
    pub(super) fn request_audit(&mut self) {
        self.audited_at = None;
    }

    /// Declares that the next round has no waiter. If the store is idle and the last round was confirmed recently, that
    /// round makes no request.
    pub(super) fn expect_no_caller(&mut self) {
        self.is_confirmation_deferred = self.confirmed_at.elapsed() < IDLE_CHECK_INTERVAL;
    }

    /// Returns a round that has everything that was committed before the call. A full round asks `pace` during its
    /// upload whether to go on. Returns `None` if `pace` has interrupted it, and the next call then continues it.
    pub(super) fn round(&mut self, wanted: RoundKind, pace: &dyn Fn() -> Pace) -> Result<Option<Header>> {
        // An audit checks that all objects of the last round still exist. If no interval between rounds is configured,
        // there is no pruner thread to request audits, so request one here when it is due.
        let is_audit_due = |audited_at| self.now().saturating_sub(audited_at) >= CHECK_INTERVAL;
        if self.context.config.interval.is_none() && self.audited_at.is_some_and(is_audit_due) {
            self.request_audit();
        }
        let up_to_date_round = self.up_to_date_round.take();
        // `may_have_changed` opens the partitions, which does not pay off for a single round. So it is called only if
        // rounds are periodic, or if the previous call has returned a round.
        let has_many_rounds = self.context.config.interval.is_some() || up_to_date_round.is_some();
        let is_idle = has_many_rounds && wanted == RoundKind::Any && !self.store.may_have_changed();
        // If nothing has changed, the previous round still has the whole store. If it is also the archive's last one
        // and lacks no object, it is returned without taking a new snapshot of the store.
        let unchanged_round = if is_idle { up_to_date_round } else { None };
        let outcome = self.with_retries(|writer, head| {
            let is_complete = head.is_compared && head.lost.is_empty();
            if is_complete
                && unchanged_round.is_some()
                && unchanged_round == head.last().map(|last| last.header)
            {
                Ok(RoundAttempt::Done(unchanged_round))
            } else {
                writer.try_round(head, wanted, pace)
            }
        });
        self.up_to_date_round = outcome.as_ref().ok().copied().flatten();
        self.is_confirmation_deferred = false;
        match &outcome {
            // Interrupted.
            Ok(None) => {}
            Ok(Some(header)) => {
                self.last_returned = Some(*header);
                self.has_succeeded = true;
                if self.context.keep.needs_storing() {
                    // Ignore an error: the next round retries, and pruning reports it.
                    let _ = self.context.keep.store_and_resolve(&self.archive);
                }
            }
            // The archive has no space left.
            Err(error) if is_full(error) => {
                let last = self.basis.as_ref().map_or(0, |basis| basis.last.header.number);
                // Free what the failed attempts have uploaded. Ignore an error, because that of the round is returned.
                let _ = self.remove_leftovers(last, Leftovers::ExtrasAndPieces);
            }
            // The basis is the last round that the store is known to continue, from which pruning starts. Clear it, so
            // that nothing is pruned until that is known again.
            Err(_) => self.basis = None,
        }
        outcome
    }

    /// Called when the archiver stops. If that is worthwhile, stores the cached rounds as an index object, which saves
    /// the next archiver requests, and deletes the older indexes. Then deletes the registration. Errors are ignored,
    /// because the archive is valid whether or not these steps succeed.
    pub(super) fn leave(self) {
        let (index, older_indexes) = {
            let cache = self.context.cache.lock();
            let index = if self.has_succeeded { cache.index() } else { None };
            (index, cache.indexes.clone())
        };
        if let (Some((round, bytes)), Ok(id)) = (index, random_id())
            && self.archive.put(ObjectName { kind: ObjectKind::Index, round, id }, &bytes).is_ok()
        {
            let _ = self.archive.delete_all(&older_indexes);
        }
        self.registration.leave(&self.archive);
    }

    fn now(&self) -> Duration {
        self.store.env().clock.monotonic()
    }

    /// Calls `attempt` with the confirmed head of the archive, which describes its last rounds. Retries up to
    /// [`ATTEMPTS`] times if the store or the archive changes meanwhile.
    fn with_retries<T>(
        &mut self,
        attempt: impl Fn(&mut Writer, &mut ArchiveHead) -> Result<RoundAttempt<T>>,
    ) -> Result<T> {
        let mut last_error = None;
        for _ in 0..ATTEMPTS {
            let Some(mut head) = self.confirmed_head()? else { continue };
            let outcome = attempt(self, &mut head);
            // Unpin the segments that the attempt has read.
            self.context.held.release(self.store.env());
            let is_head_valid = match &outcome {
                Ok(attempt) => matches!(attempt, RoundAttempt::Done(_)),
                // After a failed request the head is in doubt, because a put without an answer may have taken effect.
                Err(error) => !is_request_error(error),
            };
            // Cache the head for the next call, unless it is in doubt or the writer could not register.
            self.head = if is_head_valid && self.registration_error.is_none() { Some(head) } else { None };
            match outcome {
                Ok(RoundAttempt::Done(done)) => return Ok(done),
                Ok(RoundAttempt::Retry) => last_error = None,
                Err(error) if self.is_temporary(&error) => last_error = Some(error),
                Err(error) => return Err(error),
            }
        }
        // All attempts are used up. If the last one has no error, the archive had changed.
        match (last_error, &self.head) {
            (Some(error), Some(head)) if error.is_not_found() => {
                self.remove_leftovers(head.number, Leftovers::ExtrasAndPieces)?;
                Err(self
                    .archive
                    .unavailable(format!("the store deletes segments before they are sent ({error})")))
            }
            (Some(error), _) if matches!(error.kind(), ErrorKind::Closed) && self.store.is_open() => {
                Err(self.archive.unavailable("partitions of the store change before they can be read"))
            }
            (Some(error), _) => Err(error),
            (None, _) => Err(self.archive.unavailable("another archiver adds rounds all the time")),
        }
    }

    /// Returns whether `error` means that a partition was recovered, deleted or replaced after the cut, so a new cut
    /// can succeed.
    fn is_temporary(&self, error: &Error) -> bool {
        matches!(error.kind(), ErrorKind::Closed | ErrorKind::TopicDeleted { .. })
            || error.is_not_found()
            || (error.is_moved() && self.store.env().is_read_only())
    }

    /// Returns the head of the archive, which describes its last rounds. If the cached head cannot be used, this
    /// registers the writer, reads the head from the archive, and records any loss of objects. Returns `None` if the
    /// writer must try again because it was fenced: another archiver has deleted its registration.
    fn confirmed_head(&mut self) -> Result<Option<ArchiveHead>> {
        // Use the cached head if no audit (a check that all objects of the last round exist) is due, and if `confirm`
        // finds that its last round still exists. A round for which no caller waits can defer `confirm` until it has
        // something to upload.
        if let Some(head) = self.head.take()
            && self.audited_at.is_some()
            && (self.is_confirmation_deferred || self.confirm(&head)?)
        {
            return Ok(Some(head));
        }
        self.is_confirmation_deferred = false;
        self.register()?;
        self.read_index()?;
        let numbers = self.archive.numbers()?;
        let (mut head, damage) = ArchiveHead::read(&self.archive, &numbers, &self.context.cache)?;
        self.roll_back_in_doubt_round(&numbers)?;
        // Three kinds of loss: this writer's last round has `vanished`, the archive's last round has `damage`, or
        // objects that it needs are `lost`.
        let vanished = self.check_vanished(&numbers)?;
        if vanished.is_some() {
            self.audited_at = None;
        }
        let lost = self.audit(&mut head, &numbers)?;
        if let Some(loss) = vanished.or(damage).or(lost) {
            // If the registration is gone too, the writer was fenced, and another archiver may have pruned these
            // objects. Report no loss then, and try again.
            if self.registration_error.is_none() && !self.registration.exists(&self.archive)? {
                return Ok(None);
            }
            self.loss = Some(loss);
            self.last_returned = None;
        }
        Ok(Some(head))
    }

    /// Returns whether the last round of `head` still exists.
    fn confirm(&mut self, head: &ArchiveHead) -> Result<bool> {
        self.confirmed_at = Instant::now();
        self.is_confirmation_deferred = false;
        match head.last() {
            Some(last) => self.archive.has_round(&last.header),
            None => Ok(true),
        }
    }

    /// Creates this writer's registration, unless that still exists. If the archive is too full for it, the error is
    /// stored in `registration_error` and not returned.
    fn register(&mut self) -> Result<()> {
        let mut registered = Ok(());
        if !self.registration.exists(&self.archive)? {
            // If a registration has disappeared, other objects may have too. So make an audit of the objects due.
            self.audited_at = None;
            registered = self.registration.renew(&self.archive);
        }
        // `test` checks once that the storage refuses to overwrite an object.
        self.registration_error = match registered.and_then(|()| self.registration.test(&self.archive)) {
            Err(error) if !is_full(&error) => return Err(error),
            registered => registered.err(),
        };
        Ok(())
    }

    /// Fills the cache from the newest index object, once.
    fn read_index(&mut self) -> Result<()> {
        if self.has_read_index {
            return Ok(());
        }
        let indexes = self.archive.names(ObjectKind::Index)?;
        let bytes = match indexes.last() {
            Some(newest) => self.archive.get_if_exists(newest, 0..INDEX_BYTES_MAX)?,
            None => None,
        };
        // An index only saves requests, so a missing or damaged one gives an empty cache.
        let mut cache = bytes.and_then(|bytes| RoundCache::of_index(&bytes)).unwrap_or_default();
        cache.indexes = indexes;
        *self.context.cache.lock() = cache;
        self.has_read_index = true;
        Ok(())
    }

    /// Resolves the round that is in doubt. Its object may have been stored, but the writer could not confirm
    /// afterwards that its registration still existed. Another archiver deletes registrations before it prunes, so the
    /// round may have taken the number of a pruned one.
    ///
    /// The round is deleted if that has happened, which shows in three things together: later rounds exist, objects
    /// that it needs are gone, and no round builds on it.
    fn roll_back_in_doubt_round(&mut self, numbers: &[u64]) -> Result<()> {
        let archive = &self.archive;
        if let Some(header) = self.in_doubt.filter(|header| numbers.last() > Some(&header.number))
            && archive.has_round(&header)?
        {
            let is_complete = match catch_damage(archive.state(&header))? {
                Ok(state) => {
                    let round = ResolvedRound { header, state: Arc::new(state), chain: Vec::new() };
                    archive.missing(&round, &archive.listing(numbers)?)?.is_empty()
                }
                Err(_) => false,
            };
            let has_child = || -> Result<bool> {
                let headers = archive.headers(numbers, &self.context.cache)?;
                let parent = header.id();
                Ok(headers.values().flatten().any(|other| other.parent == Some(parent)))
            };
            if !is_complete && !has_child()? {
                archive.delete(ObjectName::round(header.number))?;
                self.context.cache.lock().retain(|number| number != header.number);
            }
        }
        self.in_doubt = None;
        Ok(())
    }

    /// Returns an error to report if the round that `Writer::round` has returned last has disappeared or was replaced,
    /// other than by pruning. `numbers` are the rounds that the archive has, in ascending order.
    fn check_vanished(&self, numbers: &[u64]) -> Result<Option<Error>> {
        let Some(own) = self.last_returned else { return Ok(None) };
        // If the cache of headers has this very header, it need not be read from the archive for the comparison.
        let is_cached = self.context.cache.lock().header(own.number) == Some(own);
        let is_archive_shorter = numbers.last() < Some(&own.number);
        let is_replaced = || -> Result<bool> {
            Ok(!is_cached
                && catch_damage(self.archive.header(own.number))?.is_ok_and(|archived| archived != own))
        };
        if !is_archive_shorter && !is_replaced()? {
            return Ok(None);
        }
        let why = "it is gone with its history, as if the archive was deleted or its volume unmounted, and the \
                   archiver goes on without that history";
        Ok(Some(self.archive.damaged(ObjectName::round(own.number), why)))
    }

    /// If an audit is due, checks that all objects of the last round exist, and puts the missing ones into `head.lost`.
    /// Returns an error to report if some are missing.
    fn audit(&mut self, head: &mut ArchiveHead, numbers: &[u64]) -> Result<Option<Error>> {
        let is_audit_due = self.audited_at.is_none();
        if !is_audit_due {
            return Ok(None);
        }
        let now = self.now();
        let listed = self.archive.listing(numbers)?;
        // A later attempt may reuse uploads. Forget those that the archive no longer lists, and add the listed objects
        // that earlier attempts have uploaded for rounds that are not committed yet.
        self.sent.forget(|name| !listed.contains(name));
        self.sent.uploaded.extend(listed.iter().filter(|name| name.round > head.number));
        head.lost = match head.last() {
            Some(last) => self.archive.missing(last, &listed)?,
            None => BTreeSet::new(),
        };
        if head.lost.is_empty() {
            self.audited_at = Some(now);
        }
        Ok(head.lost.first().map(|name| {
            let why = format!(
                "it is one of {} objects that are missing, perhaps by a rule of the bucket, so the history before \
                 round {} is not whole; the archiver sends again what the store still has",
                head.lost.len(),
                head.number.saturating_add(1)
            );
            self.archive.damaged(*name, why)
        }))
    }

    /// Takes a cut, pins its segments in `context.held`, and compares it with the last round. Returns an error if the
    /// store has diverged from the archive and may not take it over.
    fn compare(&mut self, head: &mut ArchiveHead) -> Result<ComparedCut> {
        let last = head.last().map(|last| Arc::clone(&last.state)).unwrap_or_default();
        let empty_state = RoundState::default();
        self.context.held.begin(self.store.env());
        // Reuse archived producer snapshots only if an earlier comparison has shown that the archive has the history of
        // this store (`is_compared`). That flag is false whenever the head was just read from the archive.
        let archived = if head.is_compared { &last } else { &empty_state };
        let mut capture = self.store.env().retried_after_skip(|| {
            let capture = Capture::take(&self.store, &mut self.changing, archived)?;
            // A partition that could not be captured fails the whole cut, and is marked as changing for the next one.
            let Some((_, error)) = capture.failed.first() else { return Ok(capture) };
            self.changing.extend(capture.failed.iter().map(|(id, _)| id.key()));
            Err(error.clone())
        })?;
        let is_other_store = head.store.is_some_and(|store| store != capture.store());
        let held = std::mem::take(&mut capture.held);
        let mut compared = compare(capture, &last, head.is_compared)?;
        self.context.held.keep(held);
        if is_other_store {
            compared.difference = Some("its last round is of another store".to_owned());
        }
        let archive = self.archive.location.to_string();
        match compared.difference.clone() {
            // This writer has made rounds before, and the head was read again since: another store has written to it.
            Some(_) if self.has_succeeded && !head.is_compared => {
                Err(ErrorKind::ArchiveTaken { archive }.into())
            }
            // `take_over` permits a different history only for the first round.
            Some(why) if self.has_succeeded || !self.context.config.take_over => {
                Err(ErrorKind::ArchiveDiverged { archive, why }.into())
            }
            // The store continues the archive, or is allowed to take it over.
            difference => {
                head.is_compared = difference.is_none();
                // Record the last round as the one from which pruning starts.
                self.update_basis(head);
                Ok(compared)
            }
        }
    }

    fn update_basis(&mut self, head: &ArchiveHead) {
        let writer = self.registration.name().map(str::to_owned);
        self.basis = head.last().map(|last| Basis { last: last.clone(), writer });
    }

    /// Returns the level of the next round, given that it can build on the last one. A round of level 0 has the changes
    /// since the last round, and one of a higher level repeats the changes of more rounds. A round of level `FULL`
    /// builds on none. Returns `None` if no round is needed, because the last one satisfies the request.
    fn level(
        &self,
        head: &ArchiveHead,
        number: u64,
        compared: &ComparedCut,
        wanted: RoundKind,
    ) -> Option<u8> {
        let config = &self.context.config;
        let last = head.last()?.header;
        // The last entry is that of the highest level: the last full round.
        let last_full = head.last_by_level.last()?.header;
        let is_daily_full_due = compared.capture.time_ms.abs_diff(last_full.time_ms) >= FULL_AFTER_MS
            || number - last_full.number >= config.period(FULL);
        let wants_full = match wanted {
            RoundKind::Any => false,
            RoundKind::Daily => is_daily_full_due,
            RoundKind::Full => true,
            RoundKind::Resent => return Some(FULL),
        };
        // An unchanged store needs no round, unless a full one is wanted and the last one is not full. A round is also
        // made full if the chain of rounds that build on each other has become too long.
        if !compared.is_changed && (!wants_full || last.level == FULL) {
            None
        } else if wants_full || head.chain().len() >= CHAIN_MAX {
            Some(FULL)
        } else {
            // The highest level whose period divides the number. Level 0 has the period 1, so there always is one.
            (0..FULL).rfind(|level| number.is_multiple_of(config.period(*level)))
        }
    }

    /// Makes one attempt at the next round: takes a cut, chooses the level, uploads the new bytes, and commits. The
    /// level says on which earlier round the new one builds, and one of level `FULL` builds on none. The result is the
    /// last round if no new one is needed, and `None` if `pace` has interrupted the upload.
    fn try_round(
        &mut self,
        head: &mut ArchiveHead,
        wanted: RoundKind,
        pace: &dyn Fn() -> Pace,
    ) -> Result<RoundAttempt<Option<Header>>> {
        let compared = self.compare(head)?;
        let number =
            head.number.checked_add(1).ok_or_else(|| self.archive.refused("it has no free number"))?;
        let can_build_on_last = head.lost.is_empty() && compared.difference.is_none();
        let usable_last = if can_build_on_last { head.last().map(|last| last.header) } else { None };
        let level = match usable_last {
            Some(_) => match self.level(head, number, &compared, wanted) {
                Some(level) => level,
                None => return Ok(RoundAttempt::Done(usable_last)),
            },
            None => FULL,
        };
        // If the check that the last round still exists was deferred, it is needed now, before anything is uploaded.
        if self.is_confirmation_deferred && !self.confirm(head)? {
            return Ok(RoundAttempt::Retry);
        }
        if let Some(error) = &self.registration_error {
            return Err(error.clone());
        }
        let ComparedCut { capture, mut reusable, .. } = compared;
        let resends = wanted == RoundKind::Resent;
        self.select_reusable(head, &capture, &mut reusable, (number, level), wanted);
        // Delete the unused extra objects of failed attempts. They hold new bytes that did not fit into a round's own
        // object.
        self.remove_leftovers(head.number, Leftovers::Extras)?;
        // Plan the round against its parent, which is the last round of this level or a higher one.
        let parent = if level < FULL { head.last_by_level.get(usize::from(level)) } else { None };
        let parent_state = parent.map(|parent| Arc::clone(&parent.state)).unwrap_or_default();
        let planner =
            Planner { reusable: &reusable, parent: &parent_state, sent: &self.sent, level, resends };
        let (mut state, jobs) = planner.plan(&capture)?;
        let held = &self.context.held;
        let env = self.store.env();
        // Keep only the segments pinned that have bytes to upload.
        held.retain(&jobs.iter().map(|job| job.captured.segment.as_ptr()).collect());
        // The upload calls `pace` between pieces. A read-only store uses these calls to release the segments that its
        // writer has deleted.
        let checked_at = std::cell::Cell::new(self.now());
        let pace = || {
            if env.is_read_only() && env.clock.monotonic() >= checked_at.get() + DELETED_INTERVAL {
                held.release_if_deleted(env);
                checked_at.set(env.clock.monotonic());
            }
            // Let the caller's `pace` interrupt only a full round, and only if there is a usable last round, on which
            // an ordinary round could be built first.
            if usable_last.is_some() && level == FULL { pace() } else { Pace::Steady }
        };
        // Upload the segments, and add each to the state.
        let progress = self.context.config.progress.counter(jobs.iter().map(UploadJob::bytes).sum());
        let mut upload =
            Upload::new(&self.archive, &mut self.sent, (number, capture.store()), &jobs, progress, &pace);
        for job in &jobs {
            let (partition_id, base) = &job.id;
            // After an error the partition counts as changing for the next cut.
            let uploaded =
                upload.upload_segment(job).inspect_err(|_| self.changing.extend([partition_id.key()]))?;
            let Some(segment) = uploaded else { return Ok(RoundAttempt::Done(None)) };
            let partition = Arc::make_mut(state.partitions.entry(partition_id.clone()).or_default());
            partition.segments.insert(*base, segment);
        }
        // Commit the round. `finish` fills in the `list_` fields of the header.
        let mut header = Header {
            level,
            number,
            parent: parent.map(|parent| parent.header.id()),
            time_ms: capture.time_ms,
            store: capture.store(),
            bytes: state.bytes(),
            list_position: 0,
            list_len: 0,
            list_sum: 0,
        };
        let list: Arc<[u8]> = encode_list(&state.changes_since(&parent_state)).into();
        let round_bytes = upload.finish(&mut header, &list)?;
        held.release(env);
        if !self.commit(&header, &round_bytes)? {
            return Ok(RoundAttempt::Retry);
        }
        self.remove_unreferenced(&header, &state);
        if resends {
            self.sent.is_resending = false;
        }
        if level == FULL {
            self.sent.pieces_left = None;
        }
        self.advance_head(head, header, state, list);
        Ok(RoundAttempt::Done(Some(header)))
    }

    /// Decides which uploaded bytes the round with this number and level can reuse, and removes the others from two
    /// places. `reusable` says where earlier rounds have stored the batches of each segment. `self.sent` has the
    /// uploads of earlier attempts that were not committed.
    fn select_reusable(
        &mut self,
        head: &ArchiveHead,
        capture: &Capture,
        reusable: &mut RoundState,
        (number, level): (u64, u8),
        wanted: RoundKind,
    ) {
        // Pruning can delete unreferenced uploads from before the last full round, so `begin` forgets all uploads if
        // that round has changed.
        let last_full = match head.last_by_level.last() {
            Some(full) => full.header.id(),
            // No full round is readable, so use a placeholder.
            None => RoundId { number: head.number, sum: 0 },
        };
        self.sent.begin(last_full, number, level);
        // Forget the uploads of segments that the store no longer has.
        self.sent.retain(|(id, base)| {
            capture.partitions.get(id).is_some_and(|partition| partition.segments.contains_key(base))
        });
        // A `Resent` round uses no object that the archive had before.
        if wanted == RoundKind::Resent {
            *reusable = RoundState::default();
            // Only the first attempt at such a round forgets the uploads. Later attempts continue with what the first
            // has sent.
            if !self.sent.is_resending {
                self.sent.is_resending = true;
                self.sent.forget(|_| true);
            }
        } else if !head.lost.is_empty() {
            // Objects are missing from the archive. Reuse each segment only up to its first batch in a missing object.
            reusable.truncate_before(&head.lost);
        }
    }

    /// Makes a committed round the last one of `head`, and caches the round's `list` of changes.
    fn advance_head(&mut self, head: &mut ArchiveHead, header: Header, state: RoundState, list: Arc<[u8]>) {
        head.add(header, state);
        self.context.cache.lock().add_last(header, list, head.chain());
        // If objects were missing, the new round has replaced them. That counts as a successful audit.
        if !head.lost.is_empty() {
            head.lost = BTreeSet::new();
            self.audited_at = Some(self.now());
        }
        // The archive now has the history of this store, and pruning can start from the new round.
        head.is_compared = true;
        self.update_basis(head);
    }

    /// Commits a round by storing `round`, the bytes of its object, under the round's number, which only one writer can
    /// do. Returns `false` if another writer has taken the number, or if this writer was fenced: another archiver has
    /// deleted its registration, the object that announces it as a writer.
    fn commit(&mut self, header: &Header, round: &[u8]) -> Result<bool> {
        let archive = &self.archive;
        // A fenced writer must not commit a round with objects that it has uploaded before, because another archiver
        // may have deleted them as unused.
        if !self.sent.uploaded.is_empty() && !self.registration.exists(archive)? {
            return Ok(false);
        }
        // Pruning makes the numbers of old rounds free again, but fences the other writers first. So the put counts
        // only if the registration still exists after it. Until then the round is in doubt, and
        // `roll_back_in_doubt_round` resolves it later if this call does not.
        self.in_doubt = Some(*header);
        // If the object exists already and has this header, it is from an earlier attempt of this put. If not, another
        // writer has taken the number. Then delete this writer's extra objects for the round.
        if !archive.put(ObjectName::round(header.number), round)? && !archive.has_round(header)? {
            self.remove_extra_of_loser(header.number)?;
            return Ok(false);
        }
        let is_committed = self.registration.exists(archive)?;
        if is_committed {
            self.in_doubt = None;
        }
        Ok(is_committed)
    }

    /// Deletes the objects that were uploaded for the committed round `header`, and that it does not reference.
    fn remove_unreferenced(&mut self, header: &Header, state: &RoundState) {
        // The candidates are the extra objects of this round. Pieces are candidates only after a full round, because
        // until then another writer may still use them.
        let is_unused = |name: &ObjectName| {
            name.round == header.number && (name.kind == ObjectKind::Extra || header.level == FULL)
        };
        let mut unused: BTreeSet<_> =
            std::mem::take(&mut self.sent.uploaded).into_iter().filter(is_unused).collect();
        unused.remove(&ObjectName::round(header.number));
        if !unused.is_empty() {
            for name in state.objects() {
                unused.remove(&name);
            }
        }
        // Ignore an error, because the remaining objects are deleted when the round expires.
        let _ = self.archive.delete_all(&unused);
    }

    /// Called when another writer has committed the round `number` first. Deletes the extra objects that were uploaded
    /// for this number, unless the other writer's round references them. An extra object holds new bytes that did not
    /// fit into a round's own object.
    fn remove_extra_of_loser(&mut self, number: u64) -> Result<()> {
        let is_extra = |name: &ObjectName| (name.kind, name.round) == (ObjectKind::Extra, number);
        let mut unused: BTreeSet<_> = self.sent.uploaded.iter().copied().filter(is_extra).collect();
        self.sent.uploaded.retain(|name| !is_extra(name));
        if unused.is_empty() {
            return Ok(());
        }
        let changes = self.archive.header(number).and_then(|header| self.archive.changes(&header));
        let Ok(changes) = catch_damage(changes)? else { return Ok(()) };
        for change in changes {
            if let Change::Segment(_, Some((_, added))) = change {
                for extent in &added.extents {
                    unused.remove(&extent.object);
                }
            }
        }
        self.archive.delete_all(&unused)
    }

    /// Deletes the unused objects that earlier attempts have uploaded for rounds after `last`, unless another writer
    /// may be using them. Extra objects are always included. Pieces, which a later attempt can reuse, are included only
    /// if `leftovers` says so.
    fn remove_leftovers(&mut self, last: u64, leftovers: Leftovers) -> Result<()> {
        let with_pieces = leftovers == Leftovers::ExtrasAndPieces;
        let archive = &self.archive;
        let mut unused = self.sent.unused(last);
        let is_deletable = |kind| kind == ObjectKind::Extra || (kind == ObjectKind::Piece && with_pieces);
        unused.retain(|name| is_deletable(name.kind));
        // Delete nothing while another writer is registered, or if the archive no longer ends at `last`.
        if unused.is_empty()
            || !other_writers(archive, self.registration.name())?.is_empty()
            || archive.numbers()?.last().is_some_and(|newest| *newest != last)
        {
            return Ok(());
        }
        // Make the next round audit the archive. A writer whose registration is just being deleted can still commit a
        // round with these objects.
        self.audited_at = None;
        for name in unused {
            archive.delete(name)?;
            self.sent.uploaded.remove(&name);
        }
        Ok(())
    }
}

fn is_request_error(error: &Error) -> bool {
    use ErrorKind::{ArchiveDamaged, ArchiveRefused, ArchiveUnavailable};
    matches!(error.kind(), ArchiveUnavailable { .. } | ArchiveRefused { .. } | ArchiveDamaged { .. })
}
