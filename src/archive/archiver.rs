//! The archiver: a thread that makes rounds, one that prunes, and the handle with which a program waits for them.
//!
//! Invariants:
//! - A caller gets the outcome of a round that began after its call. All who wait at that time share it.
//! - The threads wait for no request longer than its timeout, so stopping them takes a limited time.
//! - No lock is held while a caller is woken, or while the program's clock is asked.

use std::fmt;
use std::panic::{AssertUnwindSafe, catch_unwind};
use std::path::Path;
use std::thread::{Builder, JoinHandle};
use std::time::{Duration, Instant};

use super::config::ArchiveConfig;
use super::format::Header;
use super::objects::{Objects, random_id};
use super::prune::Pruner;
use super::reader::{Archive, Round};
use super::timeout::WithTimeout;
use super::writer::{WRITERS, Wanted, Writer};
use crate::error::{Error, ErrorKind, Result};
use crate::store::{ArchiveStats, ArchivedStore, Store, StoreArchiver};
use crate::sync::{Arc, Condvar, Mutex, Oneshot, callback};

/// How often old history is deleted.
const PRUNE_INTERVAL: Duration = Duration::from_secs(600);

/// The longest single wait. A longer time may not fit into an `Instant`.
const LONG: Duration = Duration::from_secs(86_400);

impl Store {
    /// Starts to copy the store to an archive: what is new every second, with a history of 30 days.
    ///
    /// Each round has what a kill of the process would have left at one instant. It syncs the topics with
    /// [`Durability::PageCache`](crate::Durability::PageCache) too. Appends never wait for the archive. If it is slow
    /// or away, [`Archiver::stats`] shows its age and the error, and the archiver catches up later. This also works for
    /// a store that was opened read-only, so a second process can do the archiving.
    ///
    /// The archiver has threads of its own, also with [`Maintenance::Manual`](crate::admin::Maintenance::Manual). It
    /// runs until the store is closed or [`Archiver::stop`] is called, even if its handle is dropped.
    ///
    /// ```
    /// use logstead::archive::{Archive, ArchiveConfig, Directory, Restore};
    /// use logstead::{Record, Store, TopicConfig};
    /// # let dir = tempfile::tempdir().unwrap();
    /// # let dir = dir.path();
    ///
    /// let store = Store::open(dir.join("data"))?;
    /// let archiver = store.archive_to(Directory::new(dir.join("archive")), ArchiveConfig::default())?;
    /// store.create_topic("orders", TopicConfig::keep_all())?;
    /// store.producer()?.send(Record::to("orders").value("2 apples"))?.wait()?;
    /// archiver.wait()?;
    ///
    /// Archive::new(Directory::new(dir.join("archive"))).restore(dir.join("new"), Restore::latest())?;
    /// assert_eq!(Store::open(dir.join("new"))?.topic("orders")?.partition(0)?.high_watermark(), 1);
    /// # store.close()?;
    /// # Ok::<(), logstead::Error>(())
    /// ```
    ///
    /// # Errors
    /// This waits until the end of the archive was read, but an archive that is not available is no error here.
    /// - [`ErrorKind::ArchiveDiverged`] if the archive has the history of another store, or records that this one lacks
    /// - [`ErrorKind::ArchiveRefused`] if the objects can be overwritten, are inside the store, or may not be written
    /// - [`ErrorKind::InvalidConfig`], [`ErrorKind::Closed`] or [`ErrorKind::WouldWaitForItself`]
    pub fn archive_to(&self, objects: impl Objects, config: ArchiveConfig) -> Result<Archiver> {
        callback::check_outside("Store::archive_to")?;
        config.validate()?;
        let (store, objects) = (ArchivedStore::of(self), Arc::new(objects) as Arc<dyn Objects>);
        let limited = || Arc::new(WithTimeout::new(Arc::clone(&objects), config.timeout));
        let (round_requests, prune_requests) = (limited(), limited());
        let archive = Archive::new(Arc::clone(&round_requests));
        if Path::new(archive.location()).starts_with(&store.env().root) {
            return Err(archive.refused("it is inside the store; use another directory"));
        }
        let name = format!("{WRITERS}/{:016x}", random_id()?);
        let pruner = Pruner::new(Archive::new(Arc::clone(&prune_requests)), config.clone(), name.clone());
        let shared = Arc::new(Shared {
            location: archive.location().to_owned(),
            config: config.clone(),
            round_requests,
            prune_requests,
            pruner: Mutex::new(pruner),
            control: Mutex::default(),
            changed: Condvar::new(),
            threads: Mutex::default(),
        });
        let archiver = Archiver { store: self.clone(), shared };
        let checked = archiver.start(Writer::new(archive, store, config, name));
        match checked.and_then(|checked| receive(&checked, Duration::MAX).unwrap_or(Ok(()))) {
            Err(error) if is_permanent(&error) => {
                // It has ended without a round.
                let _ = archiver.stop();
                Err(error)
            }
            _ => Ok(archiver),
        }
    }
}

/// Returns true if an archiver that has this error at its start is of no use.
fn is_permanent(error: &Error) -> bool {
    use ErrorKind::{ArchiveDiverged, ArchiveRefused, Closed, Io, Panicked};
    matches!(
        error.kind(),
        ArchiveDiverged { .. }
            | ArchiveRefused { .. }
            | Closed
            | Panicked { .. }
            | Io { op: "start thread", .. }
    )
}

/// The handle of an archiver, from [`Store::archive_to`]. It is cheap to clone, and keeps the store open.
#[derive(Clone)]
pub struct Archiver {
    store: Store,
    shared: Arc<Shared>,
}

type Outcome = Oneshot<Result<Header>>;
type ThreadBody = dyn FnOnce(&Shared, &ArchivedStore) + Send;

struct Shared {
    location: String,
    config: ArchiveConfig,
    round_requests: Arc<WithTimeout>,
    prune_requests: Arc<WithTimeout>,
    /// Held during requests. No thread waits for it while it holds another lock.
    pruner: Mutex<Pruner>,
    control: Mutex<Control>,
    changed: Condvar,
    /// Held while the threads are started or joined. They never take it.
    threads: Mutex<Vec<JoinHandle<()>>>,
}

#[derive(Default)]
struct Control {
    /// Those who wait for the next round.
    waiting: Vec<Arc<Outcome>>,
    wanted: Wanted,
    is_stopping: bool,
    /// The outcome of the last round of all.
    ended: Option<Result<Header>>,
    /// The last round that has succeeded, and when it began on the store's monotonic clock.
    latest: Option<(Header, Duration)>,
    round_failure: Option<Error>,
    prune_failure: Option<Error>,
}

impl Archiver {
    /// Waits until the archive has everything that was committed before the call, and returns the round with it.
    ///
    /// This begins a round at once. All callers that wait at the same time share it.
    ///
    /// # Errors
    /// After an error the records are still in the store, and a later round archives them.
    /// - [`ErrorKind::ArchiveUnavailable`] if a request fails, or has no answer within [`ArchiveConfig::timeout`]
    /// - [`ErrorKind::ArchiveTaken`] if another store has written to the archive
    /// - [`ErrorKind::Damaged`] or [`ErrorKind::Poisoned`] if a partition of the store cannot be read
    /// - [`ErrorKind::Closed`] if the archiver has ended, and the other errors of [`Store::archive_to`]
    pub fn wait(&self) -> Result<Round> {
        self.wait_timeout(Duration::MAX)
    }

    /// Like [`Archiver::wait`], with a limit for the whole call. The round continues after that.
    ///
    /// # Errors
    /// Returns [`ErrorKind::ArchiveUnavailable`] if the time is up, and the errors of [`Archiver::wait`].
    pub fn wait_timeout(&self, timeout: Duration) -> Result<Round> {
        self.round(Wanted::Any, timeout).map(|header| Round::of(&header))
    }

    /// Like [`Archiver::wait`], for an async task. It works with any runtime.
    ///
    /// # Errors
    /// Returns the errors of [`Archiver::wait`].
    pub async fn wait_async(&self) -> Result<Round> {
        self.shared.ask(&self.store, Wanted::Any)?.receive().await.map(|header| Round::of(&header))
    }

    /// Returns the age of the archive and the last error, as in [`Stats::archives`](crate::stats::Stats::archives).
    pub fn stats(&self) -> ArchiveStats {
        self.shared.stats(self.store.clock().monotonic())
    }

    /// Makes a round, and deletes the history that is older than [`ArchiveConfig::keep`]. An archiver with an
    /// [interval](ArchiveConfig::interval) does this every ten minutes.
    ///
    /// # Errors
    /// Returns the errors of [`Archiver::wait`].
    pub fn prune(&self) -> Result<Round> {
        self.round_and_prune(false)
    }

    /// Makes a round that needs no earlier one, and deletes all earlier ones. Then the archive has nothing that was
    /// erased, compacted or deleted in the store before the call.
    ///
    /// # Errors
    /// Returns the errors of [`Archiver::wait`]. Call it again then.
    pub fn drop_history(&self) -> Result<Round> {
        self.round_and_prune(true)
    }

    /// Makes a round that sends the whole store again, and keeps the history. Call this after [`Archive::verify`] or a
    /// restore has found a damaged object: later rounds would go on using it.
    ///
    /// # Errors
    /// Returns the errors of [`Archiver::wait`]. Call it again then.
    pub fn resend(&self) -> Result<Round> {
        self.round(Wanted::Resent, Duration::MAX).map(|header| Round::of(&header))
    }

    /// Makes a last round and ends the archiver, as closing the store does. It waits at most for
    /// [`ArchiveConfig::close_timeout`]. After the store was closed, it returns the outcome of the round made then.
    ///
    /// # Errors
    /// Returns the error of that round. The archiver has ended nevertheless.
    pub fn stop(self) -> Result<Round> {
        callback::check_outside("Archiver::stop")?;
        let (shared, store) = (self.shared.as_ref(), ArchivedStore::of(&self.store));
        store.env().check_process()?;
        shared.begin_stop();
        // The outcome below has its error.
        let _ = shared.join();
        store.remove(shared);
        let ended = shared.control.lock().ended.clone();
        ended.unwrap_or_else(|| Err(ErrorKind::Closed.into())).map(|header| Round::of(&header))
    }

    fn round(&self, wanted: Wanted, timeout: Duration) -> Result<Header> {
        callback::check_outside("waiting for an archiver")?;
        receive(self.shared.ask(&self.store, wanted)?.as_ref(), timeout).unwrap_or_else(|| {
            let (archive, why) =
                (self.shared.location.clone(), format!("no round has ended within {timeout:?}"));
            Err(ErrorKind::ArchiveUnavailable { archive, why }.into())
        })
    }

    fn round_and_prune(&self, drops_history: bool) -> Result<Round> {
        let header = self.round(if drops_history { Wanted::Full } else { Wanted::Any }, Duration::MAX)?;
        self.shared.prune(&ArchivedStore::of(&self.store), &header, drops_history)?;
        Ok(Round::of(&header))
    }

    /// Starts the threads. Returns where the outcome of [`Writer::check`] arrives.
    fn start(&self, writer: Writer) -> Result<Arc<Oneshot<Result<()>>>> {
        let (store, checked) = (ArchivedStore::of(&self.store), Arc::new(Oneshot::default()));
        let mut threads = self.shared.threads.lock_apart();
        store.add(Arc::clone(&self.shared) as Arc<dyn StoreArchiver>)?;
        let mut spawn = |name: &str, run: Box<ThreadBody>| {
            let (shared, store) = (Arc::clone(&self.shared), store.clone());
            let thread = Builder::new().name(name.to_owned()).spawn(move || {
                callback::belong_to_store();
                run(&shared, &store);
            });
            thread
                .map(|thread| threads.push(thread))
                .map_err(|error| Error::io(name.as_ref(), "start thread", &error))
        };
        if self.shared.config.interval.is_some() {
            spawn("logstead-prune", Box::new(Shared::run_pruner))?;
        }
        let told = Arc::clone(&checked);
        spawn("logstead-rounds", Box::new(move |shared, store| shared.run_rounds(store, writer, &told)))?;
        Ok(checked)
    }
}

impl fmt::Debug for Archiver {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_tuple("Archiver").field(&self.shared.location).finish()
    }
}

/// Returns `None` if the time is up.
fn receive<T>(value: &Oneshot<T>, timeout: Duration) -> Option<T> {
    let began = Instant::now();
    loop {
        let left = timeout.saturating_sub(began.elapsed());
        match value.receive_until(Instant::now() + left.min(LONG)) {
            None if left > LONG => {}
            value => return value,
        }
    }
}

/// Turns a panic, for example of the program's clock, into an error.
fn without_panic<T>(work: impl FnOnce() -> Result<T>) -> Result<T> {
    let panicked = |_| Err(ErrorKind::Panicked { work: "worked for an archive" }.into());
    catch_unwind(AssertUnwindSafe(work)).unwrap_or_else(panicked)
}

impl Shared {
    fn ask(&self, store: &Store, wanted: Wanted) -> Result<Arc<Outcome>> {
        // After a fork, the threads exist only in the parent process.
        ArchivedStore::of(store).env().check_process()?;
        let outcome = Arc::new(Outcome::default());
        let mut control = self.control.lock();
        if control.ended.is_some() {
            return Err(ErrorKind::Closed.into());
        }
        control.waiting.push(Arc::clone(&outcome));
        control.wanted = control.wanted.max(wanted);
        self.changed.notify_all();
        Ok(outcome)
    }

    fn run_rounds(&self, store: &ArchivedStore, mut writer: Writer, checked: &Oneshot<Result<()>>) {
        let outcome = without_panic(|| writer.check());
        let is_useless = outcome.as_ref().is_err_and(is_permanent);
        self.control.lock().round_failure = outcome.clone().err();
        checked.set(outcome);
        let mut due = self.config.interval.map(|_| Instant::now());
        let last = loop {
            let (waiting, wanted, is_last) = {
                let mut control = self.control.lock();
                while control.waiting.is_empty() && !control.is_stopping && !is_useless {
                    if !self.changed.wait_until(&mut control, due) {
                        break;
                    }
                }
                (
                    std::mem::take(&mut control.waiting),
                    std::mem::take(&mut control.wanted),
                    control.is_stopping,
                )
            };
            if is_useless {
                break Err(ErrorKind::Closed.into());
            }
            due = self.config.interval.and_then(|interval| Instant::now().checked_add(interval));
            let outcome = self.round(store, &mut writer, wanted);
            waiting.iter().for_each(|waiting| waiting.set(outcome.clone()));
            if is_last {
                break outcome;
            }
        };
        let late = {
            let mut control = self.control.lock();
            control.ended = Some(last);
            std::mem::take(&mut control.waiting)
        };
        // These have asked after the last round began.
        late.iter().for_each(|waiting| waiting.set(Err(ErrorKind::Closed.into())));
        writer.leave();
    }

    fn round(&self, store: &ArchivedStore, writer: &mut Writer, wanted: Wanted) -> Result<Header> {
        let outcome = without_panic(|| {
            let began = store.env().clock.monotonic();
            Ok((writer.round(wanted)?, began))
        });
        let mut control = self.control.lock();
        if control.latest.is_none() {
            // The first pruning waits for this.
            self.changed.notify_all();
        }
        control.latest = outcome.as_ref().ok().copied().or(control.latest);
        control.round_failure = outcome.as_ref().err().cloned();
        outcome.map(|(header, _)| header)
    }

    fn run_pruner(&self, store: &ArchivedStore) {
        let mut due = None;
        loop {
            let own = {
                let mut control = self.control.lock();
                while !control.is_stopping && due.map_or(control.latest.is_none(), |due| Instant::now() < due)
                {
                    self.changed.wait_until(&mut control, due);
                }
                if control.is_stopping {
                    return;
                }
                // While rounds fail, the history may be all that is left of the store.
                control.latest.filter(|_| control.round_failure.is_none())
            };
            if let Some((own, _)) = own {
                // The statistics have the error.
                let _ = self.prune(store, &own, false);
            }
            due = Some(Instant::now() + PRUNE_INTERVAL);
        }
    }

    fn prune(&self, store: &ArchivedStore, own: &Header, drops_history: bool) -> Result<()> {
        let pruned = without_panic(|| {
            let now = store.env().checked_now();
            self.pruner.lock_apart().prune(now, own, drops_history)
        });
        let mut control = self.control.lock();
        control.prune_failure = pruned.clone().err().filter(|_| !control.is_stopping);
        pruned
    }
}

impl StoreArchiver for Shared {
    fn stats(&self, now: Duration) -> ArchiveStats {
        let control = self.control.lock();
        ArchiveStats {
            location: self.location.clone(),
            round: control.latest.map(|(header, _)| header.number),
            age: control.latest.map(|(_, began)| now.saturating_sub(began)),
            failure: control.round_failure.clone().or_else(|| control.prune_failure.clone()),
        }
    }

    fn begin_stop(&self) {
        self.control.lock().is_stopping = true;
        self.round_requests.stop_after(self.config.close_timeout);
        self.prune_requests.stop_after(Duration::ZERO);
        self.changed.notify_all();
    }

    fn join(&self) -> Result<()> {
        // The threads catch their panics.
        self.threads.lock_apart().drain(..).for_each(|thread| drop(thread.join()));
        self.control.lock().ended.clone().map_or(Ok(()), |ended| ended.map(drop))
    }
}
