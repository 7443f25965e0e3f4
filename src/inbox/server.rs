//! The writer's side: it claims requests, carries them out, and answers them.
//!
//! Invariants:
//! - A request is claimed before it is read, and its expiry is checked after that. So a caller that has removed an
//!   expired request knows that it is not carried out, also on Windows, where two renames of a file can both succeed.
//! - An answer overwrites its request, so a short one needs no space on a full disk.
//! - Each claimed file becomes an answer or is removed, and then its caller repeats the request.

use std::collections::HashMap;
use std::panic::{AssertUnwindSafe, catch_unwind};
use std::thread::JoinHandle;
use std::time::{Duration, Instant};

use super::format::{self, ANSWER, Op, Outcome, REQUEST, Request};
use super::{apply, records};
use crate::error::{Error, ErrorKind, Result};
use crate::failures::Work;
use crate::limits::{INBOX_KEEP_TIME, REQUEST_BYTES_MAX};
use crate::storage::{Open, Watch};
use crate::store::Attachment;
use crate::store::inbox::{InboxDir, InboxRole, InboxServer, Listing, Stage};
use crate::sync::{Arc, AtomicBool, Mutex, Ordering, spawn};
use crate::{Store, StoreOptions};

/// How often an idle inbox is looked at.
const IDLE_PAUSE: Duration = Duration::from_secs(1);

/// How long closing a store waits for callers to take their answers.
const CLOSING_TIME: Duration = Duration::from_millis(250);

/// The thread that serves the inbox, and those for long requests.
const THREADS_MAX: usize = 5;

impl StoreOptions {
    /// Whether other processes can send records and administer the store while it is open, with an
    /// [`Inbox`](super::Inbox) or the command `logstead`. Default `false`.
    ///
    /// The store then has the folder `logstead-inbox`, and the thread `logstead-inbox` carries out the requests in it.
    /// With [`Maintenance::Manual`](crate::admin::Maintenance::Manual), [`Store::maintain`] does that. Whoever can
    /// write to the folder can make any request; see [`StoreOptions::file_mode`].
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
    /// The thread that serves takes it out.
    state: Mutex<Option<State>>,
}

#[derive(Default)]
struct State {
    /// The files of earlier writers are removed.
    is_open: bool,
    /// When each file was first seen that waits for its caller.
    waiting: HashMap<(u128, bool), Duration>,
}

fn start(store: &Store) -> Result<Arc<dyn InboxServer>> {
    let env = store.env();
    let dir = InboxDir::new(&env.storage, &env.root);
    let is_open = match dir.open() {
        // On a full disk the store opens nevertheless. The next round tries again.
        Err(error) if error.is_full() => false,
        opened => opened.map(|()| true)?,
    };
    let server = Arc::new(Server {
        store: store.without_ownership(),
        dir,
        watch: if store.has_threads() { Some(env.storage.watch()) } else { None },
        threads: Mutex::default(),
        is_stopped: AtomicBool::new(false),
        state: Mutex::new(Some(State { is_open, ..State::default() })),
    });
    // After an error the first round tries again.
    if is_open && let Ok(listing) = server.dir.list() {
        server.keep_reserve(&listing);
    }
    if server.watch.is_some() {
        let own = Arc::clone(&server);
        let thread = spawn("logstead-inbox", move || own.run());
        let failed = |error| Error::io(&server.dir.path, "start thread", &error);
        server.threads.lock().push(thread.map_err(failed).inspect_err(|_| server.dir.delete())?);
    }
    Ok(store.attached(0, || Ok(Running(server)))?)
}

impl Server {
    fn run(self: &Arc<Self>) {
        let Some(watch) = &self.watch else { return };
        let mut last_work = Instant::now();
        while !self.is_stopped.load(Ordering::SeqCst) {
            let is_watched = watch.watch_renames(&self.dir.path).is_some();
            // After an error or a panic, the callers repeat their requests or run out of time.
            let served = catch_unwind(AssertUnwindSafe(|| self.serve()))
                .unwrap_or_else(|_| Err(ErrorKind::Panicked { work: "served the inbox" }.into()));
            self.report("", &served);
            if matches!(served, Ok(true)) {
                last_work = Instant::now();
            }
            let pause = (last_work.elapsed() / 4).clamp(Duration::from_micros(100), IDLE_PAUSE);
            watch.wait(Some(if is_watched { IDLE_PAUSE } else { pause }));
        }
    }

    fn report<T>(&self, place: &str, result: &Result<T>) {
        // Stopping shuts the folder, which a running round may notice.
        if !self.is_stopped.load(Ordering::SeqCst) {
            self.store.failures().report(Work::Inbox, place, result);
        }
    }

    fn keep_reserve(&self, listing: &Listing) {
        // A request may need the space that its caller has freed.
        if listing.files.is_empty() {
            self.report("spare file", &self.store.env().reserve.keep_for_inbox());
        }
    }

    /// Does one round. Returns true if it has claimed a request.
    fn serve(self: &Arc<Self>) -> Result<bool> {
        let now = self.store.env().clock.monotonic();
        let Some(mut state) = self.state.lock().take() else { return Ok(false) };
        let requests = self.look(&mut state, now);
        let served = requests.map(|requests| self.serve_all(&requests));
        *self.state.lock() = Some(state);
        served
    }

    /// Returns the requests that wait, and removes the files of callers that have died.
    fn look(&self, state: &mut State, now: Duration) -> Result<Vec<u128>> {
        let listing = self.dir.list()?;
        if self.is_stopped.load(Ordering::SeqCst) {
            return Ok(Vec::new());
        }
        // Somebody may have removed the folder.
        if !(state.is_open && listing.is_open) {
            state.is_open = false;
            self.dir.open()?;
            state.is_open = true;
            return Ok(Vec::new());
        }
        self.keep_reserve(&listing);
        let mut requests = Vec::new();
        let before = std::mem::take(&mut state.waiting);
        let mut removed = Ok(true);
        for (id, stage) in listing.files {
            let key = (id, stage == Stage::New);
            let seen = before.get(&key).copied().unwrap_or(now);
            match stage {
                Stage::Request => requests.push(id),
                Stage::Claimed if self.threads.lock().iter().skip(1).any(|job| !job.is_finished()) => {}
                Stage::New | Stage::Answer if now.saturating_sub(seen) < INBOX_KEEP_TIME => {
                    state.waiting.insert(key, seen);
                }
                _ => removed = removed.and(self.dir.remove(id, stage)),
            }
        }
        self.report("old files", &removed);
        Ok(requests)
    }

    fn serve_all(self: &Arc<Self>, ids: &[u128]) -> bool {
        let store = &self.store;
        let mut sends = Vec::new();
        let mut bytes = 0;
        let mut has_claimed = false;
        let mut claimed = Ok(());
        for &id in ids {
            if bytes >= REQUEST_BYTES_MAX || self.is_stopped.load(Ordering::SeqCst) {
                break;
            }
            if let Err(error) = self.dir.rename(id, Stage::Request, Stage::Claimed) {
                // A caller can withdraw its request.
                if !error.is_not_found() {
                    claimed = Err(error);
                }
                continue;
            }
            has_claimed = true;
            match self.read(id, &mut bytes) {
                Err(error) => self.answer(id, &Outcome::Unread { error }),
                Ok(request) => match &request.op {
                    Op::Send { send } => match guarded(|| records::append(store, &request, send)) {
                        Ok(Ok(parts)) => sends.push((id, parts)),
                        Ok(Err(outcome)) | Err(outcome) => self.answer(id, &outcome),
                    },
                    Op::Compact { .. } | Op::Retention | Op::SendBack { .. } if self.has_free_thread() => {
                        let request = Arc::new(request);
                        let server = Arc::clone(self);
                        let own = Arc::clone(&request);
                        match spawn("logstead-request", move || server.carry_out(id, &own)) {
                            Ok(job) => self.threads.lock().push(job),
                            // The other requests wait, as they do when all threads are busy.
                            Err(_) => self.carry_out(id, &request),
                        }
                    }
                    _ => self.carry_out(id, &request),
                },
            }
        }
        self.report("requests", &claimed);
        if !sends.is_empty() {
            // The answers have the errors.
            let _ = guarded(|| records::commit(store, sends.iter().flat_map(|(_, parts)| parts)));
        }
        for (id, parts) in &sends {
            self.answer(*id, &guarded(|| records::answer(parts)).unwrap_or_else(|panicked| panicked));
        }
        has_claimed
    }

    fn has_free_thread(&self) -> bool {
        let mut threads = self.threads.lock();
        threads.retain(|thread| !thread.is_finished());
        self.watch.is_some() && threads.len() < THREADS_MAX
    }

    /// Reads a claimed request, and adds its size to `total`.
    fn read(&self, id: u128, total: &mut usize) -> Result<Request> {
        let path = self.dir.file(id, Stage::Claimed);
        let bytes = format::read(self.dir.storage.open(&path, Open::Read)?.as_ref())?;
        *total += bytes.len();
        let request: Request = format::decode(REQUEST, &bytes, &path)?;
        if crate::sys::now_ms() < request.expires_ms {
            Ok(request)
        } else {
            Err(ErrorKind::RequestTimedOut { path: self.dir.path.clone() }.into())
        }
    }

    fn carry_out(&self, id: u128, request: &Request) {
        let outcome = guarded(|| apply::carry_out(&self.store, request));
        self.answer(id, &outcome.unwrap_or_else(|panicked| panicked));
    }

    fn answer(&self, id: u128, outcome: &Outcome) {
        let file = self.dir.storage.open(&self.dir.file(id, Stage::Claimed), Open::Write);
        // After an error the caller finds no valid answer in the file, or no file.
        let written = file.and_then(|file| file.write_at(&format::encode(ANSWER, outcome), 0));
        let renamed = self.dir.rename(id, Stage::Claimed, Stage::Answer);
        if renamed.is_err() {
            // If this fails too, the next round removes it.
            let _ = self.dir.remove(id, Stage::Claimed);
        }
        self.report("answers", &written.and(renamed));
    }
}

/// The program's clock, keyring and other functions can panic.
fn guarded<T>(work: impl FnOnce() -> T) -> Result<T, Outcome> {
    let error = || ErrorKind::Panicked { work: "carried out a request" }.into();
    catch_unwind(AssertUnwindSafe(work)).map_err(|_| Outcome::InDoubt { error: error() })
}

struct Running(Arc<Server>);

impl Attachment for Running {
    fn maintain(&self) -> Result<Option<Duration>> {
        if self.0.watch.is_some() {
            return Ok(None);
        }
        // A caller that has got its answer often has a next request.
        Ok(Some(if self.0.serve()? { Duration::from_millis(1) } else { IDLE_PAUSE }))
    }
}

impl InboxServer for Running {
    fn stop(&self) {
        let Running(server) = self;
        let began = Instant::now();
        server.is_stopped.store(true, Ordering::SeqCst);
        if let Some(watch) = &server.watch {
            watch.wake();
        }
        // If this fails, callers see that the lock is gone, and `finish` tries again.
        let _ = server.dir.shut();
        while began.elapsed() < CLOSING_TIME && server.dir.list().is_ok_and(|found| !found.files.is_empty()) {
            std::thread::sleep(Duration::from_millis(1));
        }
    }

    fn finish(&self) {
        let next = || self.0.threads.lock().pop();
        while let Some(thread) = next() {
            // The program's clock or keyring can drop the last handle on one of these threads.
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
