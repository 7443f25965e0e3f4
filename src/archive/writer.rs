//! Adds rounds to an archive: reads where it ends, checks that the store continues it, and commits the next round.
//!
//! Invariants:
//! - After any doubt about the last round, the archive is read again, and only then is the next cut taken.
//! - A round that puts something, or for which somebody waits, first checks that the last round still exists.
//! - If the last round lacks objects, the next one is full, and sends again what the store has of them.

use std::time::{Duration, Instant};

use super::capture::Capture;
use super::config::ArchiveConfig;
use super::end::{End, Link};
use super::format::{FULL, Header, RoundId, encode_list};
use super::held::Held;
use super::keep::Keep;
use super::known::{INDEX_BYTES_MAX, Known};
use super::objects::random_id;
use super::plan::{Compared, Planner, compare};
use super::reader::{Archive, is_full, unless_damaged};
use super::registration::{Registration, other_writers};
use super::sent::Sent;
use super::state::{Change, ObjectKind, ObjectName, State};
use super::upload::{Job, Pace, Upload};
use crate::error::{Error, ErrorKind, Result};
use crate::sorted::SortedSet;
use crate::store::{ArchivedStore, ChangingPartitions};
use crate::sync::{Arc, Mutex};

/// How often old history is deleted, and the objects of the last round are looked for.
pub(super) const CHECK_INTERVAL: Duration = Duration::from_secs(600);

/// How often the archiver of an idle store checks that the last round still exists.
const IDLE_CHECK_INTERVAL: Duration = Duration::from_secs(10);

/// A full round is due after this time, so that what the store has deleted can expire.
const FULL_AFTER_MS: u64 = 86_400_000;

/// A round that would build on this many others is full, whoever waits for it. Only an archive that is not pruned gets
/// so far.
const CHAIN_MAX: usize = 200;

/// How often a round begins again because the store or the archive has changed meanwhile.
const ATTEMPTS: u32 = 10;

/// How often a read-only store looks whether its writer has deleted the segments that it is sending.
const DELETED_INTERVAL: Duration = Duration::from_secs(1);

/// What kind of round is asked for. Each kind is also one of those before it.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord)]
pub(super) enum Wanted {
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
pub(super) struct Common {
    pub(super) config: ArchiveConfig,
    pub(super) known: Mutex<Known>,
    pub(super) keep: Keep,
    pub(super) held: Held,
}

/// The last round of an archive that the store continues.
#[derive(Clone)]
pub(super) struct Basis {
    pub(super) last: Link,
    /// The name of the writer's object.
    pub(super) writer: Option<String>,
}

enum Attempt<T> {
    Done(T),
    /// The archive has changed, and must be read again.
    Again,
}

pub(super) struct Writer {
    archive: Archive,
    store: ArchivedStore,
    common: Arc<Common>,
    registration: Registration,
    /// Set if the archive has had no room for the registration. It can be compared and pruned nevertheless.
    unregistered: Option<Error>,
    end: Option<End>,
    sent: Sent,
    busy: ChangingPartitions,
    /// The round that was returned last.
    returned: Option<Header>,
    /// A round that was put without a registration. Its number may have been that of a pruned one.
    doubtful: Option<Header>,
    /// When the objects of the last round were found, on the store's monotonic clock. `None` if they are to be looked
    /// for.
    audited: Option<Duration>,
    /// When the last round was last found.
    confirmed_at: Instant,
    /// Whether the current round has put off that check until it has something to put.
    is_unconfirmed: bool,
    /// The round that has all that the store had when it was last asked for changes.
    up_to_date: Option<Header>,
    has_read_index: bool,
    /// Whether the archive has had the state of this store.
    has_succeeded: bool,
    /// Set after a round, also if it has failed for lack of room.
    pub(super) basis: Option<Basis>,
    /// What the archive was found to have lost. The caller takes it.
    pub(super) loss: Option<Error>,
}

impl Writer {
    pub(super) fn new(archive: Archive, store: ArchivedStore, common: Arc<Common>) -> Writer {
        let (registration, sent, busy) = Default::default();
        Writer {
            archive,
            store,
            common,
            registration,
            unregistered: None,
            end: None,
            sent,
            busy,
            returned: None,
            doubtful: None,
            audited: None,
            confirmed_at: Instant::now(),
            is_unconfirmed: false,
            up_to_date: None,
            has_read_index: false,
            has_succeeded: false,
            basis: None,
            loss: None,
        }
    }

    /// Returns an error if rounds cannot succeed. This adds no round.
    pub(super) fn check(&mut self) -> Result<()> {
        self.repeat(|writer, end| {
            // An empty archive continues every store.
            if end.number > 0 {
                writer.compare(end)?;
            }
            match &writer.unregistered {
                Some(error) => Err(error.clone()),
                None => Ok(Attempt::Done(())),
            }
        })
    }

    /// Lets the next round look for all objects that the last one needs.
    pub(super) fn request_check(&mut self) {
        self.audited = None;
    }

    /// Notes that no caller waits for the next round. In an idle store it then makes no request.
    pub(super) fn expect_no_caller(&mut self) {
        self.is_unconfirmed = self.confirmed_at.elapsed() < IDLE_CHECK_INTERVAL;
    }

    /// Returns a round that has everything that was committed before the call. Returns `None` if `pace` has
    /// interrupted a full round. The next call continues it.
    pub(super) fn round(&mut self, wanted: Wanted, pace: &dyn Fn() -> Pace) -> Result<Option<Header>> {
        // Without an interval nothing else looks for lost objects.
        let is_old = |audited| self.now().saturating_sub(audited) >= CHECK_INTERVAL;
        if self.common.config.interval.is_none() && self.audited.is_some_and(is_old) {
            self.request_check();
        }
        let up_to_date = self.up_to_date.take();
        // Asking for changes opens the partitions, which would not pay for a single round.
        let has_many_rounds = self.common.config.interval.is_some() || up_to_date.is_some();
        let is_idle = has_many_rounds && wanted == Wanted::Any && !self.store.may_have_changed();
        let known = if is_idle { up_to_date } else { None };
        let outcome = self.repeat(|writer, end| {
            let is_whole = end.is_compared && end.lost.is_empty();
            if is_whole && known.is_some() && known == end.last().map(|last| last.header) {
                Ok(Attempt::Done(known))
            } else {
                writer.try_round(end, wanted, pace)
            }
        });
        self.up_to_date = outcome.as_ref().ok().copied().flatten();
        self.is_unconfirmed = false;
        match &outcome {
            Ok(None) => {}
            Ok(Some(header)) => {
                self.returned = Some(*header);
                self.has_succeeded = true;
                if self.common.keep.is_to_store() {
                    // The next round tries again, and pruning reports the error.
                    let _ = self.common.keep.settle(&self.archive);
                }
            }
            Err(error) if is_full(error) => {
                let last = self.basis.as_ref().map_or(0, |basis| basis.last.header.number);
                // The error of the round is the one to report.
                let _ = self.remove_leftovers(last, true);
            }
            Err(_) => self.basis = None,
        }
        outcome
    }

    /// Leaves an index for the next archiver, and ends the registration. Nothing depends on either.
    pub(super) fn leave(self) {
        let (index, older) = {
            let known = self.common.known.lock();
            let index = if self.has_succeeded { known.index() } else { None };
            (index, known.indexes.clone())
        };
        if let (Some((round, bytes)), Ok(id)) = (index, random_id())
            && self.archive.put(ObjectName { kind: ObjectKind::Index, round, id }, &bytes).is_ok()
        {
            let _ = self.archive.delete_all(&older);
        }
        self.registration.leave(&self.archive);
    }

    fn now(&self) -> Duration {
        self.store.env().clock.monotonic()
    }

    /// Repeats an attempt while the store or the archive changes.
    fn repeat<T>(&mut self, attempt: impl Fn(&mut Writer, &mut End) -> Result<Attempt<T>>) -> Result<T> {
        let mut failure = None;
        for _ in 0..ATTEMPTS {
            let Some(mut end) = self.confirmed_end()? else { continue };
            let outcome = attempt(self, &mut end);
            self.common.held.release(self.store.env());
            let is_known = match &outcome {
                Ok(attempt) => matches!(attempt, Attempt::Done(_)),
                // A put without an answer may have happened.
                Err(error) => !is_of_request(error),
            };
            self.end = if is_known && self.unregistered.is_none() { Some(end) } else { None };
            match outcome {
                Ok(Attempt::Done(done)) => return Ok(done),
                Ok(Attempt::Again) => failure = None,
                Err(error) if self.is_temporary(&error) => failure = Some(error),
                Err(error) => return Err(error),
            }
        }
        match (failure, &self.end) {
            (Some(error), Some(end)) if error.is_not_found() => {
                self.remove_leftovers(end.number, true)?;
                Err(self
                    .archive
                    .unavailable(format!("the store deletes segments before they are sent ({error})")))
            }
            (Some(error), _) => Err(error),
            (None, _) => Err(self.archive.unavailable("another archiver adds rounds all the time")),
        }
    }

    /// Returns true if a partition was recovered, deleted or replaced after the cut.
    fn is_temporary(&self, error: &Error) -> bool {
        matches!(error.kind(), ErrorKind::Closed | ErrorKind::TopicDeleted { .. })
            || error.is_not_found()
            || error.is_moved() && self.store.env().is_read_only()
    }

    /// Returns the end that is known if its round still exists, or reads it. Returns `None` if it has to be read again.
    fn confirmed_end(&mut self) -> Result<Option<End>> {
        if let Some(end) = self.end.take()
            && self.audited.is_some()
            && (self.is_unconfirmed || self.confirm(&end)?)
        {
            return Ok(Some(end));
        }
        self.is_unconfirmed = false;
        self.register()?;
        self.read_index()?;
        let numbers = self.archive.numbers()?;
        let (mut end, damage) = End::read(&self.archive, &numbers, &self.common.known)?;
        self.retract(&numbers)?;
        let vanished = self.vanished(&numbers)?;
        if vanished.is_some() {
            self.audited = None;
        }
        let lost = self.audit(&mut end, &numbers)?;
        if let Some(loss) = vanished.or(damage).or(lost) {
            // Another archiver may have pruned these objects meanwhile.
            if self.unregistered.is_none() && !self.registration.lasts(&self.archive)? {
                return Ok(None);
            }
            self.loss = Some(loss);
            self.returned = None;
        }
        Ok(Some(end))
    }

    fn confirm(&mut self, end: &End) -> Result<bool> {
        self.confirmed_at = Instant::now();
        self.is_unconfirmed = false;
        match end.last() {
            Some(last) => self.archive.has_round(&last.header),
            None => Ok(true),
        }
    }

    fn register(&mut self) -> Result<()> {
        let mut registered = Ok(());
        if !self.registration.lasts(&self.archive)? {
            // If the object was there before, others may be gone too.
            self.audited = None;
            registered = self.registration.renew(&self.archive);
        }
        self.unregistered = match registered.and_then(|()| self.registration.test(&self.archive)) {
            Err(error) if !is_full(&error) => return Err(error),
            registered => registered.err(),
        };
        Ok(())
    }

    fn read_index(&mut self) -> Result<()> {
        if !self.has_read_index {
            let indexes = self.archive.names(ObjectKind::Index)?;
            let bytes =
                indexes.last().map(|name| self.archive.get_some(name, 0..INDEX_BYTES_MAX)).transpose()?;
            let mut known = bytes.flatten().and_then(|bytes| Known::of_index(&bytes)).unwrap_or_default();
            known.indexes = indexes;
            *self.common.known.lock() = known;
            self.has_read_index = true;
        }
        Ok(())
    }

    /// Deletes a round that this writer has put in the place of a pruned one, if what it needs is pruned too and no
    /// round builds on it.
    fn retract(&mut self, numbers: &[u64]) -> Result<()> {
        let archive = &self.archive;
        if let Some(header) = self.doubtful.filter(|header| numbers.last() > Some(&header.number))
            && archive.has_round(&header)?
        {
            let is_whole = match unless_damaged(archive.state(&header))? {
                Ok(state) => {
                    let link = Link { header, state: Arc::new(state), chain: Vec::new() };
                    archive.missing(&link, &archive.listing(numbers)?)?.is_empty()
                }
                Err(_) => false,
            };
            let has_child = || -> Result<bool> {
                let headers = archive.headers(numbers, &self.common.known)?;
                let parent = header.id();
                Ok(headers.values().flatten().any(|other| other.parent == Some(parent)))
            };
            if !is_whole && !has_child()? {
                archive.delete(ObjectName::round(header.number))?;
                self.common.known.lock().retain(|number| number != header.number);
            }
        }
        self.doubtful = None;
        Ok(())
    }

    /// Returns an error to report if the round that was returned last is gone, and was not pruned.
    fn vanished(&self, numbers: &[u64]) -> Result<Option<Error>> {
        let Some(own) = self.returned else { return Ok(None) };
        let is_known = self.common.known.lock().header(own.number) == Some(own);
        let is_gone = numbers.last() < Some(&own.number)
            || !is_known && unless_damaged(self.archive.header(own.number))?.is_ok_and(|found| found != own);
        if !is_gone {
            return Ok(None);
        }
        let why = "it is gone with its history, as if the archive was deleted or its volume unmounted, and the \
                   archiver goes on without that history";
        Ok(Some(self.archive.damaged(ObjectName::round(own.number), why)))
    }

    /// If that is due, looks for the objects that the last round needs. Returns an error to report if some are missing.
    fn audit(&mut self, end: &mut End, numbers: &[u64]) -> Result<Option<Error>> {
        if self.audited.is_some() {
            return Ok(None);
        }
        let now = self.now();
        let listed = self.archive.listing(numbers)?;
        self.sent.forget(|name| !listed.contains(name));
        self.sent.arrived.extend(listed.iter().filter(|name| name.round > end.number));
        end.lost = match end.last() {
            Some(last) => self.archive.missing(last, &listed)?,
            None => SortedSet::new(),
        };
        if end.lost.is_empty() {
            self.audited = Some(now);
        }
        Ok(end.lost.first().map(|name| {
            let why = format!(
                "it is one of {} objects that are missing, perhaps by a rule of the bucket, so the history before \
                 round {} is not whole; the archiver sends again what the store still has",
                end.lost.len(),
                end.number.saturating_add(1)
            );
            self.archive.damaged(*name, why)
        }))
    }

    /// Takes a cut. Returns an error if the store may not add it to the archive.
    fn compare(&mut self, end: &mut End) -> Result<Compared> {
        let last = end.last().map(|last| Arc::clone(&last.state)).unwrap_or_default();
        let none = State::default();
        self.common.held.begin(self.store.env());
        // Snapshots of another history must not be used.
        let known = if end.is_compared { &last } else { &none };
        let mut capture = self.store.env().retried_after_skip(|| {
            let capture = Capture::take(&self.store, &mut self.busy, known)?;
            let Some((id, error)) = capture.failed.first() else { return Ok(capture) };
            self.busy.insert(id.key());
            Err(error.clone())
        })?;
        let is_other = end.store.is_some_and(|store| store != capture.store());
        let held = std::mem::take(&mut capture.held);
        let mut compared = compare(capture, &last, end.is_compared)?;
        self.common.held.keep(held);
        if is_other {
            compared.difference = Some("its last round is of another store".to_owned());
        }
        let archive = self.archive.location.to_string();
        match compared.difference.clone() {
            Some(_) if self.has_succeeded && !end.is_compared => {
                Err(ErrorKind::ArchiveTaken { archive }.into())
            }
            Some(why) if self.has_succeeded || !self.common.config.take_over => {
                Err(ErrorKind::ArchiveDiverged { archive, why }.into())
            }
            difference => {
                end.is_compared = difference.is_none();
                self.note_basis(end);
                Ok(compared)
            }
        }
    }

    fn note_basis(&mut self, end: &End) {
        let writer = self.registration.name().map(str::to_owned);
        self.basis = end.last().map(|last| Basis { last: last.clone(), writer });
    }

    /// Returns the level of a round that can build on the last one, or `None` if that one will do.
    fn level(&self, end: &End, number: u64, compared: &Compared, wanted: Wanted) -> Option<u8> {
        let config = &self.common.config;
        let last = end.last()?.header;
        let full = end.links.last()?.header;
        let is_due = compared.capture.time_ms.abs_diff(full.time_ms) >= FULL_AFTER_MS
            || number - full.number >= config.period(FULL);
        let is_full = match wanted {
            Wanted::Any => false,
            Wanted::Daily => is_due,
            Wanted::Full => true,
            Wanted::Resent => return Some(FULL),
        };
        if !compared.is_changed && (!is_full || last.level == FULL) {
            None
        } else if is_full || end.chain().len() >= CHAIN_MAX {
            Some(FULL)
        } else {
            (0..FULL).rfind(|level| number.is_multiple_of(config.period(*level)))
        }
    }

    fn try_round(
        &mut self,
        end: &mut End,
        wanted: Wanted,
        pace: &dyn Fn() -> Pace,
    ) -> Result<Attempt<Option<Header>>> {
        let compared = self.compare(end)?;
        let number =
            end.number.checked_add(1).ok_or_else(|| self.archive.refused("it has no free number"))?;
        let can_build_on_last = end.lost.is_empty() && compared.difference.is_none();
        let last = if can_build_on_last { end.last().map(|last| last.header) } else { None };
        let level = match last {
            Some(_) => match self.level(end, number, &compared, wanted) {
                Some(level) => level,
                None => return Ok(Attempt::Done(last)),
            },
            None => FULL,
        };
        if self.is_unconfirmed && !self.confirm(end)? {
            return Ok(Attempt::Again);
        }
        if let Some(error) = &self.unregistered {
            return Err(error.clone());
        }
        let Compared { capture, mut known, .. } = compared;
        let resends = wanted == Wanted::Resent;
        let full = match end.links.last() {
            Some(full) => full.header.id(),
            None => RoundId { number: end.number, sum: 0 },
        };
        self.sent.begin(full, number, level);
        self.sent.retain(|(id, base)| {
            capture.partitions.get(id).is_some_and(|partition| partition.segments.contains_key(base))
        });
        if resends {
            known = State::default();
            if !self.sent.is_resending {
                self.sent.is_resending = true;
                self.sent.forget(|_| true);
            }
        } else if !end.lost.is_empty() {
            known.cut_before(&end.lost);
        }
        self.remove_leftovers(end.number, false)?;
        let parent = if level < FULL { end.links.get(usize::from(level)) } else { None };
        let parent_state = parent.map(|parent| Arc::clone(&parent.state)).unwrap_or_default();
        let planner = Planner { known: &known, parent: &parent_state, sent: &self.sent, level, resends };
        let (mut state, jobs) = planner.plan(&capture)?;
        let held = &self.common.held;
        let env = self.store.env();
        held.retain(&jobs.iter().map(|job| job.captured.segment.as_ptr()).collect());
        let looked = std::cell::Cell::new(self.now());
        let pace = || {
            if env.is_read_only() && env.clock.monotonic() >= looked.get() + DELETED_INTERVAL {
                held.release_if_deleted(env);
                looked.set(env.clock.monotonic());
            }
            // Nothing can go before a round that the archive needs in any case.
            if last.is_some() && level == FULL { pace() } else { Pace::Steady }
        };
        let progress = self.common.config.progress.counter(jobs.iter().map(Job::bytes).sum());
        let mut upload =
            Upload::new(&self.archive, &mut self.sent, (number, capture.store()), progress, &pace);
        for job in &jobs {
            let sent = upload.segment(job).inspect_err(|_| self.busy.extend([job.id.0.key()]))?;
            let Some(segment) = sent else { return Ok(Attempt::Done(None)) };
            let partition = Arc::make_mut(state.partitions.entry(job.id.0.clone()).or_default());
            partition.segments.insert(job.id.1, segment);
        }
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
        let round = upload.finish(&mut header, &list)?;
        held.release(env);
        if !self.commit(&header, &round)? {
            return Ok(Attempt::Again);
        }
        self.remove_unnamed(&header, &state);
        end.add(header, state);
        self.common.known.lock().add_last(header, list, end.chain());
        if !std::mem::take(&mut end.lost).is_empty() {
            self.audited = Some(self.now());
        }
        if resends {
            self.sent.is_resending = false;
        }
        end.is_compared = true;
        self.note_basis(end);
        Ok(Attempt::Done(Some(header)))
    }

    /// Puts a round. Returns false if it does not count.
    fn commit(&mut self, header: &Header, round: &[u8]) -> Result<bool> {
        let archive = &self.archive;
        // Without a registration, another archiver takes the new objects for leftovers.
        if !self.sent.arrived.is_empty() && !self.registration.lasts(archive)? {
            return Ok(false);
        }
        self.doubtful = Some(*header);
        if !archive.put(ObjectName::round(header.number), round)? && !archive.has_round(header)? {
            self.remove_extra_of_loser(header.number)?;
            return Ok(false);
        }
        let counts = self.registration.lasts(archive)?;
        self.doubtful.take_if(|_| counts);
        Ok(counts)
    }

    /// Deletes the objects that have arrived for a round that this writer has committed, and that it does not name.
    fn remove_unnamed(&mut self, header: &Header, state: &State) {
        // Another writer may still use a piece, unless the round is full.
        let is_unused = |name: &ObjectName| {
            name.round == header.number && (name.kind == ObjectKind::Extra || header.level == FULL)
        };
        let mut unused: SortedSet<_> =
            std::mem::take(&mut self.sent.arrived).into_iter().filter(is_unused).collect();
        unused.remove(&ObjectName::round(header.number));
        if !unused.is_empty() {
            for name in state.objects() {
                unused.remove(&name);
            }
        }
        // What stays is deleted when the round expires.
        let _ = self.archive.delete_all(&unused);
    }

    /// Deletes the extra objects that have arrived for a number, and that the round with this number does not name.
    fn remove_extra_of_loser(&mut self, number: u64) -> Result<()> {
        let is_extra = |name: &ObjectName| (name.kind, name.round) == (ObjectKind::Extra, number);
        let mut unused: SortedSet<_> = self.sent.arrived.iter().copied().filter(is_extra).collect();
        self.sent.arrived.retain(|name| !is_extra(name));
        if unused.is_empty() {
            return Ok(());
        }
        let changes = self.archive.header(number).and_then(|header| self.archive.changes(&header));
        let Ok(changes) = unless_damaged(changes)? else { return Ok(()) };
        for change in changes {
            if let Change::Segment(_, Some((_, added))) = change {
                for extent in &added.extents {
                    unused.remove(&extent.object);
                }
            }
        }
        self.archive.delete_all(&unused)
    }

    /// Deletes what earlier attempts have left for the round after `last`, unless another writer may be using it. A
    /// piece can be of use later, so it goes only `with_pieces`.
    fn remove_leftovers(&mut self, last: u64, with_pieces: bool) -> Result<()> {
        let archive = &self.archive;
        let mut unused = self.sent.unused(last);
        let goes = |kind| kind == ObjectKind::Extra || kind == ObjectKind::Piece && with_pieces;
        unused.retain(|name| goes(name.kind));
        if unused.is_empty()
            || !other_writers(archive, self.registration.name())?.is_empty()
            || archive.numbers()?.last().is_some_and(|found| *found != last)
        {
            return Ok(());
        }
        // A writer that is just losing its registration can still commit a round with these objects.
        self.audited = None;
        for name in unused {
            archive.delete(name)?;
            self.sent.arrived.remove(&name);
        }
        Ok(())
    }
}

fn is_of_request(error: &Error) -> bool {
    use ErrorKind::{ArchiveDamaged, ArchiveRefused, ArchiveUnavailable};
    matches!(error.kind(), ArchiveUnavailable { .. } | ArchiveRefused { .. } | ArchiveDamaged { .. })
}
