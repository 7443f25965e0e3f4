//! The client side of the inbox: submits a request to the writer and waits for the answer, or opens the store itself.
//!
//! Invariant: a call returns [`ErrorKind::RequestInDoubt`] unless the request is done, or no attempt can have been
//! executed. An attempt counts as possibly executed unless the caller has removed its file before it was claimed.

use std::path::{Path, PathBuf};
use std::time::{Duration, Instant};

use super::format::{self, ANSWER, Answer, Op, Outcome, REQUEST, Request, Ticket, refused};
use super::{apply, records};
use crate::admin::Maintenance;
use crate::base::error::{Error, ErrorKind, Result, if_found};
use crate::base::limits::{INBOX_FILES_MAX, REQUEST_BYTES_MAX};
use crate::base::random::random_bytes;
use crate::base::sync::{Mutex, callback};
use crate::base::sys::now_ms;
use crate::disk::{Open, Watch};
use crate::log::{origin, store_status};
use crate::store::ClosedStore;
use crate::store::inbox::{InboxDir, InboxRole, Opener, Stage};
use crate::{Store, StoreOptions};

/// How long a caller waits for an unknown holder of the store's lock, which may not have written its description yet.
const UNKNOWN_HOLDER_WAIT: Duration = Duration::from_millis(250);

/// How often a waiting caller checks that the writer is still alive.
const PAUSE_MAX: Duration = Duration::from_millis(20);

/// After this time the command line tool prints what it is waiting for.
const SILENCE_MAX: Duration = Duration::from_secs(5);

/// A request file is padded to this size, so that an error answer fits into it without allocating space.
const FILE_BYTES_MIN: usize = 1_024;

/// How many waiting calls get a file system watch. Watches are a scarce resource of the system, so further calls poll.
const WATCHES_MAX: usize = 8;

const NO_INBOX: &str =
    "open the store there with StoreOptions::inbox(true), so that it takes requests, or close it";

#[derive(Debug)]
pub(super) struct Caller {
    pub(super) dir: InboxDir,
    root: PathBuf,
    /// For opening the store.
    pub(super) options: StoreOptions,
    /// How long to wait for a program without an inbox.
    pub(super) lock_timeout: Duration,
    /// Prints a message about a long wait, for the command line tool. If it is set, a call also waits beyond its
    /// timeout for a request that is being executed.
    pub(super) tell: Option<fn(String)>,
    /// See [`Caller::check_not_replaced`].
    store_id: Mutex<Option<(u64, u64)>>,
    /// The pool of idle watches. `None` stands for one that was not created yet.
    watches: Mutex<Vec<Option<Box<dyn Watch>>>>,
}

/// The deadline of a call. `at_ms` is on the system clock, which the writer compares too. That clock can be set back,
/// so `latest` is a monotonic upper bound.
pub(super) struct Deadline {
    at_ms: i64,
    latest: Option<Instant>,
}

impl Deadline {
    pub(super) fn after(timeout: Duration) -> Deadline {
        let latest = Instant::now().checked_add(timeout.saturating_add(Duration::from_secs(1)));
        Deadline {
            at_ms: now_ms().saturating_add(timeout.as_millis().try_into().unwrap_or(i64::MAX)),
            latest,
        }
    }

    fn is_over(&self) -> bool {
        now_ms() >= self.at_ms || self.latest.is_some_and(|latest| Instant::now() >= latest)
    }
}

/// How an attempt has ended.
enum AttemptResult {
    Answered(Outcome),
    /// The request was removed before the writer claimed it.
    Withdrawn,
    /// The request was claimed, but its answer is lost. It may have been executed.
    Lost,
    /// The writer is still working on it.
    Running,
}

impl Caller {
    /// Creates a caller for the store at `root`, without opening the store.
    pub(super) fn new(options: StoreOptions, root: &Path) -> Result<Caller> {
        let closed = ClosedStore::new(&options, root)?;
        // `reach` waits for the store's lock itself, for `lock_timeout`. So the options get a timeout of zero, and each
        // attempt to open the store returns at once.
        let lock_timeout = closed.lock_timeout().max(UNKNOWN_HOLDER_WAIT);
        let mut options = options.maintenance(Maintenance::Manual).lock_timeout(Duration::ZERO);
        // A visitor opens the store for one call only.
        options.inbox = InboxRole::Visitor;
        options.opener = Opener::Tool { may_create: false };
        let dir = InboxDir::new(&closed.storage, &closed.root);
        let store_id = store_id(&dir).ok().flatten();
        Ok(Caller {
            dir,
            root: closed.root,
            options,
            lock_timeout,
            tell: None,
            store_id: Mutex::new(store_id),
            // A pool of file system watches, each of which is created on first use.
            watches: Mutex::new((0..WATCHES_MAX).map(|_| None).collect()),
        })
    }

    /// Submits a request until it has a definite outcome or the timeout expires. An attempt whose answer is lost is
    /// repeated. If the outcome stays unknown, the error carries a ticket for [`Caller::call_again`]. `id` identifies
    /// an earlier attempt that may still be running, which is awaited first.
    pub(super) fn call(&self, mut request: Request, id: Option<u128>, timeout: Duration) -> Result<Answer> {
        callback::check_outside("a call of Inbox")?;
        self.dir.storage.check_process()?;
        // The id of the request file that is in the inbox, if any. `attempt` sets it.
        let mut running = id;
        let mut deadline = Deadline::after(timeout);
        let start = Instant::now();
        // The last refusal for a full queue. It is returned in place of the timeout.
        let mut queue_full = None;
        loop {
            request.expires_ms = deadline.at_ms;
            let attempt = match running {
                Some(id) => Ok(self.wait(id, &deadline)),
                None => self.attempt(&request, &deadline, &mut running),
            };
            // Each arm returns, retries, or yields the error with which the request stays in doubt.
            let (error, is_running) = match attempt {
                Ok(AttemptResult::Answered(Outcome::Done { answer })) => return Ok(answer),
                // Retry on a full queue only if the answer came through the inbox, which `running` shows, because only
                // the consumers of a running program can free space. If this caller has opened the store itself,
                // `running` is `None`.
                Ok(AttemptResult::Answered(Outcome::Refused { error }))
                    if matches!(error.kind(), ErrorKind::QueueFull { .. })
                        && running.is_some()
                        && !deadline.is_over() =>
                {
                    running = None;
                    queue_full = Some(error);
                    std::thread::sleep(crate::log::poll_interval(start.elapsed()));
                    continue;
                }
                Ok(AttemptResult::Answered(Outcome::Refused { error })) => return Err(error),
                // Neither this attempt nor an earlier one was executed, so the error is definite.
                Ok(AttemptResult::Answered(Outcome::NotExecuted { error })) | Err(error)
                    if !request.is_repeat =>
                {
                    return Err(match queue_full {
                        Some(queue_full) if deadline.is_over() => queue_full,
                        _ => error,
                    });
                }
                // This attempt was not executed, but an earlier one may have been.
                Ok(AttemptResult::Answered(Outcome::NotExecuted { error })) | Err(error) => (error, false),
                Ok(AttemptResult::Answered(Outcome::InDoubt { error }))
                    if !matches!(error.kind(), ErrorKind::Closed) =>
                {
                    (error, false)
                }
                // The command line tool, which sets `tell`, waits as long as the writer is working on the request.
                Ok(AttemptResult::Running) if self.tell.is_some() => {
                    deadline = Deadline::after(timeout);
                    continue;
                }
                Ok(AttemptResult::Running) => (refused("the program has not finished it in time"), true),
                // The attempt was withdrawn, lost, or interrupted by the store's close.
                Ok(unfinished) => {
                    if !matches!(unfinished, AttemptResult::Withdrawn) {
                        request.is_repeat = true;
                    }
                    running = None;
                    std::thread::sleep(Duration::from_millis(1));
                    continue;
                }
            };
            request.is_repeat = true;
            let running = if is_running { running } else { None };
            return Err(in_doubt(&error, is_running, &Ticket { running, request }));
        }
    }

    pub(super) fn call_again(&self, ticket: &[u8], timeout: Duration) -> Result<Answer> {
        let Ticket { running, mut request } = format::decode(REQUEST, ticket, &self.dir.path)?;
        // A ticket has only batches, whose keys cannot be partitioned again. So a growth must not refuse them.
        request.seen.keyed.clear();
        self.call(request, running, timeout)
    }

    /// Makes one attempt: executes the request directly if the store can be opened, or else writes it to the inbox and
    /// waits. Stores the id of the file in `posted`. If this returns an error, nothing was executed.
    fn attempt(
        &self,
        request: &Request,
        deadline: &Deadline,
        posted: &mut Option<u128>,
    ) -> Result<AttemptResult> {
        let may_ask_to_close = true;
        if let Some(store) = self.reach(&self.options, deadline, may_ask_to_close)? {
            // The store is closed when it is dropped at this return. The result is already durable then, so an error of
            // the close does not concern the caller.
            return Ok(AttemptResult::Answered(apply::carry_out(&store, request)));
        }
        let mut bytes = format::encode(REQUEST, request);
        if bytes.len() > REQUEST_BYTES_MAX {
            return Err(records::too_large());
        }
        // Pad the file, so that an error answer can overwrite it without allocating space.
        bytes.resize(bytes.len().max(FILE_BYTES_MIN), 0);
        let id = *posted.insert(u128::from_be_bytes(random_bytes()?));
        // If the disk is full, a request other than a send may use the space of the store's reserve file.
        let may_use_reserve = !matches!(request.op, Op::Send { .. });
        let written = self.dir.write(id, &bytes, may_use_reserve);
        match written.and_then(|()| self.dir.rename(id, Stage::New, Stage::Request)) {
            Ok(()) => Ok(self.wait(id, deadline)),
            Err(error) => {
                let _ = self.dir.remove(id, Stage::New);
                // The writer is closing or opening the store.
                if error.is_not_found() { Ok(AttemptResult::Withdrawn) } else { Err(error) }
            }
        }
    }

    /// Returns the number of files in the inbox, or `None` if no writer is serving it.
    fn pending_if_served(&self) -> Result<Option<usize>> {
        let listing = self.dir.list()?;
        let is_served = listing.is_open && store_status::is_in_use(self.dir.storage.as_ref(), &self.root);
        Ok(is_served.then_some(listing.files.len()))
    }

    fn remember_store(&self) {
        if let Ok(id) = store_id(&self.dir) {
            *self.store_id.lock() = id;
        }
    }

    /// Returns an error if the store was replaced by another one that no program has open. That may be an incomplete
    /// copy, which opening it would truncate.
    fn check_not_replaced(&self) -> Result<()> {
        let expected_id = *self.store_id.lock();
        if expected_id.is_none()
            || expected_id == store_id(&self.dir)?
            || store_status::is_in_use(self.dir.storage.as_ref(), &self.root)
        {
            return Ok(());
        }
        let why = "it was removed or replaced since the inbox was opened; start its program, or open the inbox again";
        Err(ErrorKind::NotAStore { path: self.root.clone(), why: why.to_owned() }.into())
    }

    /// Waits until either a writer accepts requests, and returns `None`, or the store can be opened, and returns it. A
    /// stand-in is a process that keeps the store open only until another one asks for it. With `may_ask_to_close`,
    /// such a process is asked to close the store.
    pub(super) fn reach(
        &self,
        options: &StoreOptions,
        deadline: &Deadline,
        may_ask_to_close: bool,
    ) -> Result<Option<Store>> {
        let began = Instant::now();
        // Since when the lock has had a holder that is not known to serve the inbox or to close the store soon.
        let mut unknown_since = Instant::now();
        let mut asking = self.dir.asking();
        let mut report_wait = self.tell;
        while !deadline.is_over() {
            match self.pending_if_served() {
                // The inbox is full.
                Ok(Some(INBOX_FILES_MAX..)) => {}
                // A writer serves the inbox. Remember which store it has, for `check_not_replaced`.
                Ok(Some(_)) => {
                    self.remember_store();
                    return Ok(None);
                }
                // Try to open the store before returning an error of the listing, because the error of the open is more
                // precise.
                listing_result => {
                    self.check_not_replaced()?;
                    // The visibility in these options is for the case that another process writes the store.
                    let mut for_writer = options.clone();
                    for_writer.shows = None;
                    let opened = for_writer.open(&self.root);
                    let Err(ErrorKind::Locked { path, holder }) = opened.as_ref().map_err(Error::kind) else {
                        // The open of a store of version 0.1 replaces the file that identifies it.
                        return opened.inspect(|_| self.remember_store()).map(Some);
                    };
                    listing_result?;
                    // Print the message about a long wait, once.
                    if began.elapsed() >= SILENCE_MAX
                        && let Some(report_wait) = report_wait.take()
                    {
                        report_wait(format!(
                            "waiting for {}, which is in use by {holder}",
                            self.root.display()
                        ));
                    }
                    // `lock_timeout` begins anew while the holder of the lock is a stand-in that is asked to close, a
                    // server of the inbox, or a visitor, which has opened the store for one call only.
                    if may_ask_to_close && InboxRole::is_stand_in(holder) {
                        asking.ask()?;
                        unknown_since = Instant::now();
                    } else if InboxRole::is_server(holder) || InboxRole::is_visitor(holder) {
                        unknown_since = Instant::now();
                    } else if unknown_since.elapsed() >= self.lock_timeout {
                        let path = path.clone();
                        let holder = holder.clone();
                        return Err(Error::with_advice(ErrorKind::Locked { path, holder }, NO_INBOX));
                    }
                }
            }
            std::thread::sleep(Duration::from_millis(5));
        }
        Err(ErrorKind::RequestTimedOut { path: self.dir.path.clone() }.into())
    }

    /// Waits for the answer to the request `id`, with a watch on the inbox if one is available, and otherwise by
    /// polling.
    fn wait(&self, id: u128, deadline: &Deadline) -> AttemptResult {
        // The pool has a limited size. If it is empty, this call has no watch.
        let idle = self.watches.lock().pop();
        let watch = idle.map(|idle| idle.unwrap_or_else(|| self.dir.storage.watch()));
        let began = Instant::now();
        let mut checked_at = Instant::now();
        let mut report_wait = self.tell;
        let attempt = loop {
            if began.elapsed() >= SILENCE_MAX
                && let Some(report_wait) = report_wait.take()
            {
                report_wait(format!(
                    "waiting for the answer of the program that has {}",
                    self.root.display()
                ));
            }
            // A watch reports only the next rename, so it is renewed each time.
            let watching = watch.as_ref().filter(|watch| watch.watch_renames(&self.dir.path).is_some());
            // Every `PAUSE_MAX`, check the writer and the stage of the request. In between, only try to take the
            // answer.
            let is_check_due = checked_at.elapsed() >= PAUSE_MAX;
            let is_writer_gone = is_check_due && matches!(self.pending_if_served(), Ok(None));
            if is_check_due {
                checked_at = Instant::now();
            }
            let is_over = deadline.is_over();
            let progress = if is_check_due || is_over {
                self.check_request(id, is_writer_gone, is_over)
            } else {
                self.take_answer(id)
            };
            match progress {
                Ok(Some(attempt)) => break attempt,
                Err(error) if is_over => break AttemptResult::Answered(Outcome::InDoubt { error }),
                Ok(None) | Err(_) => {}
            }
            // Without a watch, poll with pauses that grow with the time waited.
            let pause = (began.elapsed() / 4).clamp(Duration::from_micros(100), PAUSE_MAX);
            match watching {
                Some(watch) => {
                    let _ = watch.wait(Some(PAUSE_MAX));
                }
                None => std::thread::sleep(pause),
            }
        };
        // Return the watch to the pool.
        self.watches.lock().extend(watch.map(Some));
        attempt
    }

    /// Determines the stage of the request `id`, and withdraws an unclaimed one if the writer is gone or the deadline
    /// is over. Returns `None` if the caller should keep waiting.
    ///
    /// The stages are checked in the order of the renames, so that a concurrent rename cannot hide the file.
    fn check_request(&self, id: u128, is_writer_gone: bool, is_over: bool) -> Result<Option<AttemptResult>> {
        let open = |stage| if_found(self.dir.storage.open(&self.dir.file(id, stage), Open::Read));
        // A successful removal proves that the request was never claimed.
        if is_writer_gone || is_over {
            if self.dir.remove(id, Stage::Request)? {
                return Ok(Some(AttemptResult::Withdrawn));
            }
        } else if open(Stage::Request)?.is_some() {
            return Ok(None);
        }
        if open(Stage::Claimed)?.is_some() {
            // A writer that is closing its store still answers. The claimed files of a dead one stay until the next
            // writer starts.
            let is_writer_dead =
                is_writer_gone && !store_status::is_in_use(self.dir.storage.as_ref(), &self.root);
            if is_writer_dead {
                return Ok(Some(AttemptResult::Lost));
            }
            return Ok(is_over.then_some(AttemptResult::Running));
        }
        Ok(Some(self.take_answer(id)?.unwrap_or(AttemptResult::Lost)))
    }

    /// Reads and removes the answer to the request `id`, if it exists. An answer that cannot be decoded counts as lost.
    fn take_answer(&self, id: u128) -> Result<Option<AttemptResult>> {
        let path = self.dir.file(id, Stage::Answer);
        let Some(file) = if_found(self.dir.storage.open(&path, Open::Read))? else { return Ok(None) };
        let bytes = format::read(file.as_ref())?;
        drop(file);
        // If this fails, the writer removes the file later.
        let _ = self.dir.remove(id, Stage::Answer);
        Ok(Some(format::decode(ANSWER, &bytes, &path).map_or(AttemptResult::Lost, AttemptResult::Answered)))
    }
}

/// Returns the error for a request whose outcome is unknown because of `cause`. It carries the ticket with which the
/// call can be continued.
fn in_doubt(cause: &Error, is_running: bool, ticket: &Ticket) -> Error {
    let why = match cause.kind() {
        ErrorKind::RequestRefused { why } => why.clone(),
        ErrorKind::RequestTimedOut { .. } => "its answer was lost, and nobody has taken it again".to_owned(),
        _ => cause.to_string(),
    };
    Error::with_request(ErrorKind::RequestInDoubt { why, is_running }, format::encode(REQUEST, ticket))
}

/// Returns the file id of `meta.properties`, which identifies the store because a store keeps that file.
fn store_id(dir: &InboxDir) -> Result<Option<(u64, u64)>> {
    Ok(if_found(dir.storage.open(&dir.path.with_file_name(origin::FILE_NAME), Open::Read))?
        .map(|file| file.id()))
}
