//! The writer's side of the inbox: it claims requests, executes them, and answers them.
//!
//! Invariants:
//! - A request is claimed before it is read, and its expiry is checked after that. So a caller that has removed an
//!   expired request knows that it is not executed, also on Windows, where two renames of a file can both succeed.
//! - An answer overwrites its request, so a short one needs no space on a full disk.
//! - Each claimed file either becomes an answer, or is removed so that its caller repeats the request.

use std::collections::HashMap;
use std::panic::{AssertUnwindSafe, catch_unwind};
use std::thread::JoinHandle;
use std::time::{Duration, Instant};

use super::format::{self, ANSWER, Op, Outcome, REQUEST, Request};
use super::{apply, records};
use crate::base::error::{Error, ErrorKind, Result, op};
use crate::base::failures::Work;
use crate::base::limits::{INBOX_KEEP_TIME, REQUEST_BYTES_MAX};
use crate::base::sync::{Arc, AtomicBool, Mutex, Ordering, spawn};
use crate::disk::{Open, Watch};
use crate::store::Attachment;
use crate::store::inbox::{InboxDir, InboxRole, InboxServer, Listing, Stage};
use crate::{Store, StoreOptions};

/// The polling interval for an idle inbox.
const IDLE_PAUSE: Duration = Duration::from_secs(1);

/// How long closing a store waits for callers to take their answers.
const CLOSING_TIME: Duration = Duration::from_millis(250);

/// The limit on threads: one serves the inbox, and the others run long requests.
const THREADS_MAX: usize = 5;

impl StoreOptions {
    /// Whether other processes can send records and administer the store while it is open, with an
    /// [`Inbox`](super::Inbox) or the command `logstead`. Default `false`.
    ///
    /// The store then has the folder `logstead-inbox`, and the thread `logstead-inbox` carries out the requests in it.
    /// With [`Maintenance::Manual`](crate::admin::Maintenance::Manual), [`Store::maintain`] does that. Whoever can
    /// write to the folder can make any request; see [`StoreOptions::file_mode`].
    ///
    /// To admit the store's Unix group, use the mode `0o660`. To admit one further account on Linux, set no mode, stop
    /// the program, and run `setfacl -R -m u:NAME:rwX DIR`.
    #[must_use]
    pub fn inbox(mut self, on: bool) -> Self {
        self.inbox = if on { InboxRole::Server(start) } else { InboxRole::None };
        self
    }
}

struct Server {
    store: Store,
    dir: InboxDir,
    /// `None` if the store has no threads.
    watch: Option<Box<dyn Watch>>,
    threads: Mutex<Vec<JoinHandle<()>>>,
    is_stopped: AtomicBool,
    /// `None` while a thread is serving the inbox.
    state: Mutex<Option<ServerState>>,
}

#[derive(Default)]
struct ServerState {
    /// Whether the folder is set up, and the files of earlier writers are removed.
    is_open: bool,
    /// When each file that its caller must rename or remove was first seen. The key is the id, and whether the stage is
    /// `New`.
    waiting: HashMap<(u128, bool), Duration>,
}

/// Opens the inbox folder, and starts the serving thread if the store has threads.
fn start(store: &Store) -> Result<Arc<dyn InboxServer>> {
    let env = store.env();
    let dir = InboxDir::new(&env.storage, &env.root);
    let is_open = match dir.open() {
        // A full disk must not prevent the store from opening. The next scan of the inbox tries again to open the
        // folder.
        Err(error) if error.is_full() => false,
        opened => opened.map(|()| true)?,
    };
    let server = Arc::new(Server {
        store: store.without_ownership(),
        dir,
        watch: store.has_threads().then(|| env.storage.watch()),
        threads: Mutex::default(),
        is_stopped: AtomicBool::new(false),
        state: Mutex::new(Some(ServerState { is_open, ..ServerState::default() })),
    });
    // Restore the disk space that is reserved for writing a request on a full disk. If the listing fails here, the
    // first scan of the inbox does this.
    if is_open && let Ok(listing) = server.dir.list() {
        server.keep_reserve(&listing);
    }
    if server.watch.is_some() {
        let serving = Arc::clone(&server);
        let thread = spawn("logstead-inbox", move || serving.run());
        let failed = |error| Error::io(&server.dir.path, op::START_THREAD, &error);
        server.threads.lock().push(thread.map_err(failed).inspect_err(|_| server.dir.delete())?);
    }
    // Attach the server to the store, which can then call its `maintain`. A store has only one server, so the key is
    // always 0.
    Ok(store.attached(0, || Ok(RunningServer(server)))?)
}

impl Server {
    /// The body of the serving thread: serves the pending requests and then waits, until the server is stopped. A
    /// rename in the folder, by which a request arrives, ends the wait. If the system cannot report renames, the thread
    /// polls instead.
    fn run(self: &Arc<Self>) {
        // Only a store without threads has no `watch`, and it does not start this thread.
        let Some(watch) = &self.watch else { return };
        let mut last_work = Instant::now();
        while !self.is_stopped.load(Ordering::SeqCst) {
            // The watch reports only one rename, so it is renewed in each iteration. It is renewed before the requests
            // are served, so that a request that arrives during the serving ends the wait below.
            let is_watched = watch.watch_renames(&self.dir.path).is_some();
            // After an error or a panic, the callers repeat their requests or run out of time.
            let served = catch_unwind(AssertUnwindSafe(|| self.serve()))
                .unwrap_or_else(|_| Err(ErrorKind::Panicked { work: "served the inbox" }.into()));
            // The name of the activity is empty, because this result concerns the inbox as a whole.
            self.report("", &served);
            let has_claimed_request = matches!(served, Ok(true));
            if has_claimed_request {
                last_work = Instant::now();
            }
            // When polling, the pause is a quarter of the time since the last request. With a watch, `IDLE_PAUSE` is
            // only the longest wait.
            let pause = (last_work.elapsed() / 4).clamp(Duration::from_micros(100), IDLE_PAUSE);
            watch.wait(Some(if is_watched { IDLE_PAUSE } else { pause }));
        }
    }

    fn report<T>(&self, activity: &str, result: &Result<T>) {
        // Stopping shuts the folder, which can make a running round fail. Such errors are not reported.
        if !self.is_stopped.load(Ordering::SeqCst) {
            self.store.failures().report(Work::Inbox, activity, result);
        }
    }

    /// Restores the reserve file, which a caller may have released to write its request on a full disk.
    fn keep_reserve(&self, listing: &Listing) {
        // Wait until the inbox is empty, because a request may still need the space that its caller has freed.
        if listing.files.is_empty() {
            self.report("spare file", &self.store.env().space.keep_reserve_for_inbox());
        }
    }

    /// Serves the pending requests once. Returns whether it has claimed any.
    fn serve(self: &Arc<Self>) -> Result<bool> {
        let now = self.store.env().clock.monotonic();
        // Taking the state excludes other threads. If it is gone, another one is serving.
        let Some(mut state) = self.state.lock().take() else { return Ok(false) };
        let requests = self.scan_inbox(&mut state, now);
        let served = requests.map(|requests| self.serve_all(&requests));
        *self.state.lock() = Some(state);
        served
    }

    /// Returns the ids of the pending requests, and removes the files that dead callers have left.
    fn scan_inbox(&self, state: &mut ServerState, now: Duration) -> Result<Vec<u128>> {
        let listing = self.dir.list()?;
        if self.is_stopped.load(Ordering::SeqCst) {
            return Ok(Vec::new());
        }
        // The inbox folder is open if it has the marker file that tells callers that it is served. Open it anew if this
        // server has not opened it yet, or if the marker was removed. That discards the requests in it.
        if !(state.is_open && listing.is_open) {
            state.is_open = false;
            self.dir.open()?;
            state.is_open = true;
            return Ok(Vec::new());
        }
        // Restore the reserved disk space, which a caller may have released to write its request on a full disk.
        self.keep_reserve(&listing);
        let mut requests = Vec::new();
        let first_seen_times = std::mem::take(&mut state.waiting);
        let mut removal_result = Ok(true);
        // A request that is still being written, or an answer that is not taken, is removed after `INBOX_KEEP_TIME`.
        for (id, stage) in listing.files {
            let key = (id, stage == Stage::New);
            let first_seen = first_seen_times.get(&key).copied().unwrap_or(now);
            match stage {
                Stage::Request => requests.push(id),
                // A claimed file may belong to a long request that is still running.
                Stage::Claimed if self.is_running_long_request() => {}
                Stage::New | Stage::Answer if now.saturating_sub(first_seen) < INBOX_KEEP_TIME => {
                    state.waiting.insert(key, first_seen);
                }
                // The file is abandoned. All such files are removed, and the first error is kept.
                _ => removal_result = removal_result.and(self.dir.remove(id, stage)),
            }
        }
        self.report("old files", &removal_result);
        Ok(requests)
    }

    fn is_running_long_request(&self) -> bool {
        // The first thread is the one that serves the inbox.
        self.threads.lock().iter().skip(1).any(|job| !job.is_finished())
    }

    /// Claims and executes the requests `ids`, up to [`REQUEST_BYTES_MAX`] in total. The records of all sends share one
    /// round of syncs, and long requests get their own threads. Returns whether it has claimed any.
    fn serve_all(self: &Arc<Self>, ids: &[u128]) -> bool {
        let store = &self.store;
        // The sends that are appended, and wait for the shared commit below.
        let mut sends = Vec::new();
        let mut read_bytes = 0;
        let mut has_claimed = false;
        let mut claim_result = Ok(());
        for &id in ids {
            if read_bytes >= REQUEST_BYTES_MAX || self.is_stopped.load(Ordering::SeqCst) {
                break;
            }
            if let Err(error) = self.dir.rename(id, Stage::Request, Stage::Claimed) {
                // A missing file is no error, because a caller can withdraw its request.
                if !error.is_not_found() {
                    claim_result = Err(error);
                }
                continue;
            }
            has_claimed = true;
            match self.read(id, &mut read_bytes) {
                Err(error) => self.answer(id, &Outcome::NotExecuted { error }),
                Ok(request) => match &request.op {
                    Op::Send { send } => match catch_panic(|| records::append(store, &request, send)) {
                        Ok(Ok(parts)) => sends.push((id, parts)),
                        Ok(Err(outcome)) | Err(outcome) => self.answer(id, &outcome),
                    },
                    Op::Compact { .. } | Op::Retention | Op::SendBack { .. } | Op::Skip { .. }
                        if self.has_free_thread() =>
                    {
                        self.carry_out_on_new_thread(id, request);
                    }
                    _ => self.carry_out(id, &request),
                },
            }
        }
        self.report("requests", &claim_result);
        if !sends.is_empty() {
            // `records::answer` reports a failed commit for each request.
            let _ = catch_panic(|| records::commit(store, sends.iter().flat_map(|(_, parts)| parts)));
        }
        for (id, parts) in &sends {
            self.answer(*id, &catch_panic(|| records::answer(parts)).unwrap_or_else(|panicked| panicked));
        }
        has_claimed
    }

    /// Executes and answers a long request on a thread of its own, or on this one if none can be started. The other
    /// requests then wait, as they do when all threads are busy.
    fn carry_out_on_new_thread(self: &Arc<Self>, id: u128, request: Request) {
        let request = Arc::new(request);
        let server = Arc::clone(self);
        let request_for_thread = Arc::clone(&request);
        match spawn("logstead-request", move || server.carry_out(id, &request_for_thread)) {
            Ok(job) => self.threads.lock().push(job),
            Err(_) => self.carry_out(id, &request),
        }
    }

    fn has_free_thread(&self) -> bool {
        let mut threads = self.threads.lock();
        threads.retain(|thread| !thread.is_finished());
        self.watch.is_some() && threads.len() < THREADS_MAX
    }

    /// Reads a claimed request, and adds its size to `total`. Returns an error if it has expired.
    fn read(&self, id: u128, total: &mut usize) -> Result<Request> {
        let path = self.dir.file(id, Stage::Claimed);
        let bytes = format::read(self.dir.storage.open(&path, Open::Read)?.as_ref())?;
        *total += bytes.len();
        let request: Request = format::decode(REQUEST, &bytes, &path)?;
        if crate::base::sys::now_ms() < request.expires_ms {
            Ok(request)
        } else {
            Err(ErrorKind::RequestTimedOut { path: self.dir.path.clone() }.into())
        }
    }

    fn carry_out(&self, id: u128, request: &Request) {
        let outcome = catch_panic(|| apply::carry_out(&self.store, request));
        self.answer(id, &outcome.unwrap_or_else(|panicked| panicked));
    }

    /// Overwrites the claimed request with its answer, and renames the file so that the caller finds it.
    fn answer(&self, id: u128, outcome: &Outcome) {
        let file = self.dir.storage.open(&self.dir.file(id, Stage::Claimed), Open::Write);
        // If the write or the rename fails, the caller finds no file or no valid answer, and repeats the request.
        let written = file.and_then(|file| file.write_at(&format::encode(ANSWER, outcome), 0));
        let renamed = self.dir.rename(id, Stage::Claimed, Stage::Answer);
        if renamed.is_err() {
            // If the removal fails too, the next scan of the inbox removes the claimed file.
            let _ = self.dir.remove(id, Stage::Claimed);
        }
        self.report("answers", &written.and(renamed));
    }
}

/// Turns a panic of user code, such as the clock or the keyring, into an in-doubt outcome.
fn catch_panic<T>(work: impl FnOnce() -> T) -> Result<T, Outcome> {
    let error = || ErrorKind::Panicked { work: "carried out a request" }.into();
    catch_unwind(AssertUnwindSafe(work)).map_err(|_| Outcome::InDoubt { error: error() })
}

struct RunningServer(Arc<Server>);

impl Attachment for RunningServer {
    fn maintain(&self) -> Result<Option<Duration>> {
        if self.0.watch.is_some() {
            return Ok(None);
        }
        // Poll again soon after a request, because its caller often sends another one.
        Ok(Some(if self.0.serve()? { Duration::from_millis(1) } else { IDLE_PAUSE }))
    }
}

impl InboxServer for RunningServer {
    /// Stops accepting requests, and gives the callers up to [`CLOSING_TIME`] to take their answers.
    fn stop(&self) {
        let RunningServer(server) = self;
        let began = Instant::now();
        server.is_stopped.store(true, Ordering::SeqCst);
        if let Some(watch) = &server.watch {
            watch.wake();
        }
        // `shut` removes the marker file that tells callers that the inbox is served. Its error can be ignored: callers
        // also notice when the store's lock is released, and `finish` later deletes the whole folder.
        let _ = server.dir.shut();
        while began.elapsed() < CLOSING_TIME
            && server.dir.list().is_ok_and(|listing| !listing.files.is_empty())
        {
            std::thread::sleep(Duration::from_millis(1));
        }
    }

    /// Joins the threads and deletes the inbox folder.
    fn finish(&self) {
        // The closure releases the lock before each thread is joined.
        let next_thread = || self.0.threads.lock().pop();
        while let Some(thread) = next_thread() {
            // Do not join the current thread. The user's clock or keyring can drop the last store handle on one of
            // these threads.
            if thread.thread().id() != std::thread::current().id() {
                let _ = thread.join();
            }
        }
        let Server { dir, store, .. } = &*self.0;
        dir.delete();
        if dir.storage.list(&dir.path).is_ok() {
            let path = dir.path.display();
            store
                .failures()
                .warn(format_args!("{path} is left; remove it before a broker uses the directory"));
        }
    }
}
