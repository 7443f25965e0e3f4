//! The caller's side: it brings a request to the writer and waits for the answer, or opens the store itself.
//!
//! Invariant: a call returns [`ErrorKind::RequestInDoubt`] unless the request is done, or no attempt can have been
//! carried out. An attempt can have been, unless the caller has removed its file before it was claimed.

use std::path::{Path, PathBuf};
use std::time::{Duration, Instant};

use super::format::{self, ANSWER, Answer, Op, Outcome, REQUEST, Request, Ticket, refused};
use super::{apply, records};
use crate::admin::Maintenance;
use crate::error::{Error, ErrorKind, Result};
use crate::limits::{INBOX_FILES_MAX, REQUEST_BYTES_MAX};
use crate::log::{origin, state};
use crate::storage::{Open, Watch};
use crate::store::ClosedStore;
use crate::store::inbox::{InboxDir, InboxRole, Opener, Stage, if_there};
use crate::sync::{Mutex, callback};
use crate::sys::now_ms;
use crate::{Store, StoreOptions};

/// How long a caller waits for an unknown holder of the lock, which may not have written its note yet.
const NOTE_TIME: Duration = Duration::from_millis(250);

/// How often a waiting caller checks that the writer is still there.
const PAUSE_MAX: Duration = Duration::from_millis(20);

/// After this time a command says what it waits for.
const SILENCE_MAX: Duration = Duration::from_secs(5);

/// A request is at least this long, so that its file has room for an error.
const FILE_BYTES_MIN: usize = 1_024;

/// How many waiting calls get a watch. The system has few for all programs, so further calls look at intervals.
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
    /// Tells the user of a command what it waits for. With this, a call waits beyond its timeout for a request that is
    /// being carried out.
    pub(super) tell: Option<fn(String)>,
    /// See [`Caller::check_not_replaced`].
    store_id: Mutex<Option<(u64, u64)>>,
    /// The watches that no call uses. `None` is one that was not needed yet.
    watches: Mutex<Vec<Option<Box<dyn Watch>>>>,
}

/// The end of a call. The writer goes by the system's clock, which may be set back.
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
enum Attempt {
    Answered(Outcome),
    /// Nobody has read it.
    Withdrawn,
    /// It may have been carried out.
    Lost,
    /// The writer is still working on it.
    Running,
}

impl Caller {
    pub(super) fn new(options: StoreOptions, root: &Path) -> Result<Caller> {
        let closed = ClosedStore::new(&options, root)?;
        let lock_timeout = closed.lock_timeout().max(NOTE_TIME);
        let mut options = options.maintenance(Maintenance::Manual).lock_timeout(Duration::ZERO);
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
            watches: Mutex::new((0..WATCHES_MAX).map(|_| None).collect()),
        })
    }

    /// `id` is that of an attempt that may still be running.
    pub(super) fn call(&self, mut request: Request, id: Option<u128>, timeout: Duration) -> Result<Answer> {
        callback::check_outside("a call of Inbox")?;
        self.dir.storage.check_process()?;
        let mut running = id;
        let mut deadline = Deadline::after(timeout);
        let start = Instant::now();
        let mut full = None;
        loop {
            request.expires_ms = deadline.at_ms;
            let attempt = match running {
                Some(id) => Ok(self.wait(id, &deadline)),
                None => self.attempt(&request, &deadline, &mut running),
            };
            let (error, is_running) = match attempt {
                Ok(Attempt::Answered(Outcome::Done { answer })) => return Ok(answer),
                // Only a running program can have readers that make room.
                Ok(Attempt::Answered(Outcome::Refused { error }))
                    if matches!(error.kind(), ErrorKind::QueueFull { .. })
                        && running.is_some()
                        && !deadline.is_over() =>
                {
                    running = None;
                    full = Some(error);
                    std::thread::sleep(crate::log::room_pause(start.elapsed()));
                    continue;
                }
                Ok(Attempt::Answered(Outcome::Refused { error })) => return Err(error),
                Ok(Attempt::Answered(Outcome::Unread { error })) | Err(error) if !request.is_repeat => {
                    return Err(match full {
                        Some(full) if deadline.is_over() => full,
                        _ => error,
                    });
                }
                Ok(Attempt::Answered(Outcome::Unread { error })) | Err(error) => (error, false),
                Ok(Attempt::Answered(Outcome::InDoubt { error }))
                    if !matches!(error.kind(), ErrorKind::Closed) =>
                {
                    (error, false)
                }
                Ok(Attempt::Running) if self.tell.is_some() => {
                    deadline = Deadline::after(timeout);
                    continue;
                }
                Ok(Attempt::Running) => (refused("the program has not finished it in time"), true),
                Ok(other) => {
                    if !matches!(other, Attempt::Withdrawn) {
                        request.is_repeat = true;
                    }
                    running = None;
                    std::thread::sleep(Duration::from_millis(1));
                    continue;
                }
            };
            let why = match error.kind() {
                ErrorKind::RequestRefused { why } => why.clone(),
                ErrorKind::RequestTimedOut { .. } => {
                    "its answer was lost, and nobody has taken it again".to_owned()
                }
                _ => error.to_string(),
            };
            request.is_repeat = true;
            let running = if is_running { running } else { None };
            let ticket = format::encode(REQUEST, &Ticket { running, request });
            return Err(Error::with_request(ErrorKind::RequestInDoubt { why, is_running }, ticket));
        }
    }

    pub(super) fn call_again(&self, ticket: &[u8], timeout: Duration) -> Result<Answer> {
        let Ticket { running, request } = format::decode(REQUEST, ticket, &self.dir.path)?;
        self.call(request, running, timeout)
    }

    /// After an error nothing was carried out.
    fn attempt(&self, request: &Request, deadline: &Deadline, posted: &mut Option<u128>) -> Result<Attempt> {
        if let Some(store) = self.reach(&self.options, deadline, true)? {
            // What is done is durable, so an error of closing does not concern the caller.
            return Ok(Attempt::Answered(apply::carry_out(&store, request)));
        }
        let mut bytes = format::encode(REQUEST, request);
        if bytes.len() > REQUEST_BYTES_MAX {
            return Err(records::too_large());
        }
        bytes.resize(bytes.len().max(FILE_BYTES_MIN), 0);
        let id = *posted.insert(u128::from_be_bytes(random()?));
        let written = self.dir.write(id, &bytes, !matches!(request.op, Op::Send { .. }));
        match written.and_then(|()| self.dir.rename(id, Stage::New, Stage::Request)) {
            Ok(()) => Ok(self.wait(id, deadline)),
            Err(error) => {
                let _ = self.dir.remove(id, Stage::New);
                // The writer is closing or opening the store.
                if error.is_not_found() { Ok(Attempt::Withdrawn) } else { Err(error) }
            }
        }
    }

    /// Returns the number of requests in the inbox, if a writer serves it.
    fn served(&self) -> Result<Option<usize>> {
        let listing = self.dir.list()?;
        let is_served = listing.is_open && state::is_in_use(self.dir.storage.as_ref(), &self.root);
        Ok(if is_served { Some(listing.files.len()) } else { None })
    }

    /// Returns an error if another store has taken the place of the one that this caller knows. It may be a copy that
    /// is not complete yet, which a recovery would cut.
    fn check_not_replaced(&self) -> Result<()> {
        let known = *self.store_id.lock();
        if known.is_none()
            || known == store_id(&self.dir)?
            || state::is_in_use(self.dir.storage.as_ref(), &self.root)
        {
            return Ok(());
        }
        let why = "it was removed or replaced since the inbox was opened; start its program, or open the inbox again";
        Err(ErrorKind::NotAStore { path: self.root.clone(), why: why.to_owned() }.into())
    }

    /// Waits until a writer takes requests, and returns `None`, or opens the store. With `may_ask`, a command that
    /// would keep the store is asked to close it.
    pub(super) fn reach(
        &self,
        options: &StoreOptions,
        deadline: &Deadline,
        may_ask: bool,
    ) -> Result<Option<Store>> {
        let began = Instant::now();
        let mut noted = Instant::now();
        let mut asking = self.dir.asking();
        let mut tell = self.tell;
        while !deadline.is_over() {
            match self.served() {
                Ok(Some(INBOX_FILES_MAX..)) => {}
                Ok(Some(_)) => {
                    if let Ok(id) = store_id(&self.dir) {
                        *self.store_id.lock() = id;
                    }
                    return Ok(None);
                }
                // Opening says better what is wrong with the directory of the store.
                served => {
                    self.check_not_replaced()?;
                    let opened = options.clone().open(&self.root);
                    let Err(ErrorKind::Locked { path, holder }) = opened.as_ref().map_err(Error::kind) else {
                        return opened.map(Some);
                    };
                    served?;
                    if let Some(tell) = tell.take_if(|_| began.elapsed() >= SILENCE_MAX) {
                        tell(format!("waiting for {}, which is in use by {holder}", self.root.display()));
                    }
                    if may_ask && InboxRole::is_stand_in(holder) {
                        asking.ask()?;
                        noted = Instant::now();
                    } else if InboxRole::is_server(holder) || InboxRole::is_visitor(holder) {
                        noted = Instant::now();
                    } else if noted.elapsed() >= self.lock_timeout {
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

    fn wait(&self, id: u128, deadline: &Deadline) -> Attempt {
        let idle = self.watches.lock().pop();
        let watch = idle.map(|idle| idle.unwrap_or_else(|| self.dir.storage.watch()));
        let began = Instant::now();
        let mut checked = Instant::now();
        let mut tell = self.tell;
        let attempt = loop {
            if let Some(tell) = tell.take_if(|_| began.elapsed() >= SILENCE_MAX) {
                tell(format!("waiting for the answer of the program that has {}", self.root.display()));
            }
            let watching = watch.as_ref().filter(|watch| watch.watch_renames(&self.dir.path).is_some());
            let is_due = checked.elapsed() >= PAUSE_MAX;
            let is_gone = is_due && matches!(self.served(), Ok(None));
            checked = if is_due { Instant::now() } else { checked };
            let is_over = deadline.is_over();
            match if is_due || is_over { self.look(id, is_gone, is_over) } else { self.take_answer(id) } {
                Ok(Some(attempt)) => break attempt,
                Err(error) if is_over => break Attempt::Answered(Outcome::InDoubt { error }),
                Ok(None) | Err(_) => {}
            }
            let pause = (began.elapsed() / 4).clamp(Duration::from_micros(100), PAUSE_MAX);
            match watching {
                Some(watch) => {
                    let _ = watch.wait(Some(PAUSE_MAX));
                }
                None => std::thread::sleep(pause),
            }
        };
        self.watches.lock().extend(watch.map(Some));
        attempt
    }

    /// Looks for the file in the order of the stages, so that a rename cannot hide it. Returns `None` to wait on.
    fn look(&self, id: u128, is_writer_gone: bool, is_over: bool) -> Result<Option<Attempt>> {
        let open = |stage| if_there(self.dir.storage.open(&self.dir.file(id, stage), Open::Read));
        if is_writer_gone || is_over {
            if self.dir.remove(id, Stage::Request)? {
                return Ok(Some(Attempt::Withdrawn));
            }
        } else if open(Stage::Request)?.is_some() {
            return Ok(None);
        }
        if open(Stage::Claimed)?.is_some() {
            // A writer that closes its store still answers. Only the next one removes the files of a dead one.
            let is_dead = is_writer_gone && !state::is_in_use(self.dir.storage.as_ref(), &self.root);
            if is_dead {
                return Ok(Some(Attempt::Lost));
            }
            return Ok(if is_over { Some(Attempt::Running) } else { None });
        }
        Ok(Some(self.take_answer(id)?.unwrap_or(Attempt::Lost)))
    }

    fn take_answer(&self, id: u128) -> Result<Option<Attempt>> {
        let path = self.dir.file(id, Stage::Answer);
        let Some(file) = if_there(self.dir.storage.open(&path, Open::Read))? else { return Ok(None) };
        let bytes = format::read(file.as_ref())?;
        drop(file);
        // If this fails, the writer removes the file later.
        let _ = self.dir.remove(id, Stage::Answer);
        Ok(Some(format::decode(ANSWER, &bytes, &path).map_or(Attempt::Lost, Attempt::Answered)))
    }
}

/// Returns the id of a file that a store never replaces.
fn store_id(dir: &InboxDir) -> Result<Option<(u64, u64)>> {
    Ok(if_there(dir.storage.open(&dir.path.with_file_name(origin::FILE_NAME), Open::Read))?
        .map(|file| file.id()))
}

fn random() -> Result<[u8; 16]> {
    let mut bytes = [0; 16];
    getrandom::fill(&mut bytes).map_err(|error| Error::io(Path::new("getrandom"), "read", &error.into()))?;
    Ok(bytes)
}
