//! The store's side of the inbox: its folder, and waiting for a *visitor*, a process that has opened the store for one
//! call. The requests are in the module `inbox`.
//!
//! Invariants:
//! - Nothing in the folder is synced, so a power loss can bring back a request that was withdrawn. Therefore a writer
//!   removes the files that it finds at its start, and carries out none of them.
//! - Only regular files with the names of this module are read or removed.

use std::path::{Path, PathBuf};
use std::time::{Duration, Instant};

use super::{OpenState, Store, StoreHandle};
use crate::base::error::{Error, ErrorKind, Result, each, if_found};
use crate::base::sync::{Arc, Mutex};
use crate::disk::{EntryKind, Open, Storage, read_small};
use crate::format::record::crc32c;
use crate::log::LogEnv;
use crate::log::space::reserve::{ReserveFiles, is_disk_full};
use crate::log::store_status::StoreState;

pub(crate) const DIR_NAME: &str = "logstead-inbox";

/// An empty file that exists while the writer takes requests.
const MARKER: &str = "open";

/// An empty file with which a process asks a command to close the store.
const WANTED: &str = "wanted";

/// The file in which versions up to 0.1.5 reserved space for a full disk.
const EARLIER_SPARE: &str = "spare";

/// A larger request does not get the reserve, because it would leave too little for a deletion.
const SMALL_REQUEST_BYTES: usize = 32 * 1024;

/// How often a file is written again after a part of the reserve was freed for it. The store may take that part back.
const RESERVE_ATTEMPTS: usize = 16;

/// The texts that follow the name of the process in the lock file.
const SERVER_NOTE: &str = " with an inbox";
const VISITOR_NOTE: &str = " for one call";
const STAND_IN_NOTE: &str = " until its program starts";

/// How long a program with an inbox waits for an unknown holder of the lock, which may not have written its note yet.
const NOTE_TIME: Duration = Duration::from_secs(1);

/// The minimum time for which a program waits for a visitor to close the store. The visitor may be suspended.
const VISIT_TIME: Duration = Duration::from_secs(30);

/// Most visits end within this time, so a visitor is not asked to leave before.
const ASK_TIME: Duration = Duration::from_millis(50);

/// How often a process that waits for another program's lock checks who holds it.
const LOCK_POLL_INTERVAL: Duration = Duration::from_millis(200);

/// Says which kind of caller opens a store for writing.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(crate) enum Opener {
    #[default]
    Program,
    /// A command or a call of an inbox. What its recovery finds is kept for the program.
    Tool { may_create: bool },
}

/// The role of a process that opens a store, with regard to the inbox.
#[derive(Clone, Copy, Debug, Default)]
pub(crate) enum InboxRole {
    #[default]
    None,
    /// The process serves requests. The function pointer keeps the server's code out of programs without an inbox.
    Server(fn(&Store) -> Result<Arc<dyn InboxServer>>),
    /// The process opens the store for one call.
    Visitor,
    /// The process holds the store until a program with an inbox, a command or a call asks for it.
    StandIn,
}

pub(crate) trait InboxServer: Send + Sync {
    /// Takes no more requests. The store is still open.
    fn stop(&self);
    /// Ends the threads, and removes the folder. The store is closed and still locked.
    fn finish(&self);
}

impl InboxRole {
    pub(super) fn note(self) -> Option<&'static str> {
        match self {
            InboxRole::None => None,
            InboxRole::Server(_) => Some(SERVER_NOTE),
            InboxRole::Visitor => Some(VISITOR_NOTE),
            InboxRole::StandIn => Some(STAND_IN_NOTE),
        }
    }

    /// Returns true if `holder`, the text of the lock file, names a process that serves requests or is about to.
    pub(crate) fn is_server(holder: &str) -> bool {
        holder.contains(SERVER_NOTE)
    }

    pub(crate) fn is_visitor(holder: &str) -> bool {
        holder.contains(VISITOR_NOTE)
    }

    pub(crate) fn is_stand_in(holder: &str) -> bool {
        holder.contains(STAND_IN_NOTE)
    }

    /// Retries `open` while another process holds the lock of the store. The argument of `open` is how long it may
    /// itself wait for the lock.
    ///
    /// The retries last for `lock_timeout`, or for at least `VISIT_TIME` if the holder will release the lock soon. Such
    /// a holder is a visitor, which has opened the store for one call, or a stand-in, which holds it until its program
    /// starts. A server is a program that serves the requests of an inbox.
    pub(super) fn open_in_turn<T>(
        self,
        env: &LogEnv,
        opener: Opener,
        lock_timeout: Duration,
        open: impl Fn(Duration) -> Result<T>,
    ) -> Result<T> {
        let must_exist = opener == Opener::Tool { may_create: false } && !env.is_read_only();
        let dir = InboxDir::new(&env.storage, &env.root);
        let is_server = matches!(self, InboxRole::Server(_));
        let began = Instant::now();
        let mut waited_for_visitors = Duration::ZERO;
        let mut asking = dir.asking();
        let mut has_warned = false;
        // The first attempt does not wait, because the length of the wait depends on who holds the lock, which only the
        // error tells.
        let mut timeout = Duration::ZERO;
        loop {
            if must_exist && StoreState::of(env.storage.as_ref(), &env.root)? == StoreState::NoStore {
                let why = "it does not exist, or is empty".to_owned();
                return Err(ErrorKind::NotAStore { path: env.root.clone(), why }.into());
            }
            let opened = open(timeout);
            let waited = began.elapsed();
            let Err(ErrorKind::Locked { path, holder }) = opened.as_ref().map_err(Error::kind) else {
                return opened;
            };
            let is_leaving = self.waits_for_release_by(holder);
            if !is_leaving {
                // A server waits a little longer, because the holder may be a visitor that has not written its note
                // yet.
                let grace = if is_server { waited_for_visitors + NOTE_TIME } else { Duration::ZERO };
                let time_left = grace.max(lock_timeout).saturating_sub(waited);
                timeout = time_left.min(LOCK_POLL_INTERVAL);
                if timeout.is_zero() {
                    return opened;
                }
                continue;
            }
            if waited >= lock_timeout.max(VISIT_TIME) {
                let advice = "it has not closed the store in time, so end that process if it is suspended, or \
                              raise StoreOptions::lock_timeout";
                return Err(Error::with_advice(
                    ErrorKind::Locked { path: path.clone(), holder: holder.clone() },
                    advice,
                ));
            }
            // The holder will leave. A server asks it to close the store early. After `NOTE_TIME` the wait is logged,
            // once.
            let asked = if is_server && waited >= ASK_TIME { asking.ask() } else { Ok(()) };
            if waited >= NOTE_TIME && !has_warned {
                has_warned = true;
                let failure = asked.err().map(|error| format!(" ({error})")).unwrap_or_default();
                env.failures
                    .warn(format_args!("waiting for the store, which is in use by {holder}{failure}"));
                env.failures.log_waiting();
            }
            waited_for_visitors = waited;
            timeout = Duration::ZERO;
            // Pause for a hundredth of the time waited so far, between 1 and 20 ms.
            std::thread::sleep((waited / 100).clamp(Duration::from_millis(1), Duration::from_millis(20)));
        }
    }

    /// Returns `true` if the text of the lock file names a holder that will release the lock soon for this role. The
    /// text is the name of the process, followed by a note that says whether it is a visitor or a stand-in.
    fn waits_for_release_by(self, holder: &str) -> bool {
        match self {
            InboxRole::None => InboxRole::is_visitor(holder),
            InboxRole::Server(_) => InboxRole::is_visitor(holder) || InboxRole::is_stand_in(holder),
            // These roles have retry loops of their own.
            InboxRole::Visitor | InboxRole::StandIn => false,
        }
    }
}

/// A request that the command which holds the store close it. Dropping the value withdraws the request.
pub(crate) struct Asking<'d> {
    dir: &'d InboxDir,
    has_asked: bool,
}

impl Asking<'_> {
    /// Asks the process that holds the store to close it, by creating the file `wanted` in the inbox. Call this
    /// repeatedly, because each new holder of the lock removes the file.
    pub(crate) fn ask(&mut self) -> Result<()> {
        if !self.has_asked {
            // The owner of the store must be able to remove the file, whoever has started this process.
            if let Some(root) = self.dir.path.parent() {
                self.dir.storage.follow_access(root)?;
            }
            self.has_asked = true;
        }
        self.dir.create(WANTED)
    }
}

impl Drop for Asking<'_> {
    fn drop(&mut self) {
        let InboxDir { storage, path } = self.dir;
        // A folder with other files stays. After an error the next holder of the lock removes it.
        if self.has_asked && storage.remove_file(&path.join(WANTED)).is_ok() {
            let _ = storage.remove_dir(path);
        }
    }
}

/// The stage of a request, which is the extension of its file. It only moves forward.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Stage {
    /// The caller writes the file.
    New,
    Request,
    Claimed,
    /// The writer has replaced the content by its answer.
    Answer,
}

const STAGES: [(Stage, &str); 4] = [
    (Stage::New, "new"),
    (Stage::Request, "request"),
    (Stage::Claimed, "claimed"),
    (Stage::Answer, "answer"),
];

#[derive(Debug)]
pub(crate) struct InboxDir {
    pub(crate) storage: Arc<dyn Storage>,
    pub(crate) path: PathBuf,
}

#[derive(Debug, Default)]
pub(crate) struct Listing {
    pub(crate) is_open: bool,
    pub(crate) is_wanted: bool,
    has_earlier_spare: bool,
    /// The id and the stage of each request, oldest first.
    pub(crate) files: Vec<(u128, Stage)>,
}

impl InboxDir {
    pub(crate) fn new(storage: &Arc<dyn Storage>, root: &Path) -> InboxDir {
        InboxDir { storage: Arc::clone(storage), path: root.join(DIR_NAME) }
    }

    pub(crate) fn asking(&self) -> Asking<'_> {
        Asking { dir: self, has_asked: false }
    }

    pub(crate) fn file(&self, id: u128, stage: Stage) -> PathBuf {
        self.path.join(format!("{id:032x}.{}", STAGES[stage as usize].1))
    }

    pub(crate) fn rename(&self, id: u128, from: Stage, to: Stage) -> Result<()> {
        self.storage.rename(&self.file(id, from), &self.file(id, to))
    }

    /// Returns false if the file does not exist.
    pub(crate) fn remove(&self, id: u128, stage: Stage) -> Result<bool> {
        Ok(if_found(self.storage.remove_file(&self.file(id, stage)))?.is_some())
    }

    /// Lists the requests in the folder, the oldest first, and says which of the special files exist. Ignores files
    /// with other names, and requests with several hard links.
    pub(crate) fn list(&self) -> Result<Listing> {
        let mut entries = if_found(self.storage.list(&self.path))?.unwrap_or_default();
        entries.retain(|entry| entry.kind == EntryKind::File);
        entries.sort_by_key(|entry| entry.modified_ms);
        let files = entries
            .iter()
            .filter(|entry| entry.links <= 1)
            .filter_map(|entry| Self::parse_request_name(&entry.name));
        let has = |name| entries.iter().any(|entry| entry.name == name);
        Ok(Listing {
            is_open: has(MARKER),
            is_wanted: has(WANTED),
            has_earlier_spare: has(EARLIER_SPARE),
            files: files.collect(),
        })
    }

    /// Returns the id and the stage in a name of the form `<id as 32 lowercase hex digits>.<stage>`.
    fn parse_request_name(name: &str) -> Option<(u128, Stage)> {
        let (digits, extension) = name.split_once('.')?;
        let id = u128::from_str_radix(digits, 16).ok()?;
        if format!("{id:032x}") != digits {
            return None;
        }
        let (stage, _) = STAGES.iter().find(|(_, stage_extension)| *stage_extension == extension)?;
        Some((id, *stage))
    }

    /// Creates the folder, removes the requests to earlier writers, and creates the marker that says that it is served.
    pub(crate) fn open(&self) -> Result<()> {
        self.clear()?;
        self.with_reserve(&|| self.create(MARKER))
    }

    /// Writes a new request. With `may_use_reserve`, a small one needs no free space.
    pub(crate) fn write(&self, id: u128, bytes: &[u8], may_use_reserve: bool) -> Result<()> {
        let path = self.file(id, Stage::New);
        let write = || self.storage.open(&path, Open::Truncate)?.write_at(bytes, 0);
        if may_use_reserve && bytes.len() <= SMALL_REQUEST_BYTES {
            self.with_reserve(&write)
        } else {
            write()
        }
    }

    /// Calls `write`. While the disk is full, this frees a part of the store's reserve, and calls it again.
    fn with_reserve(&self, write: &dyn Fn() -> Result<()>) -> Result<()> {
        let mut written = write();
        for _ in 0..RESERVE_ATTEMPTS {
            if !is_disk_full(&written) || !self.reserve().give_up_for_request() {
                break;
            }
            written = write();
        }
        written
    }

    fn reserve(&self) -> ReserveFiles {
        ReserveFiles::new(&self.storage, self.path.parent().unwrap_or(&self.path))
    }

    fn create(&self, name: &str) -> Result<()> {
        self.storage.create_dir(&self.path)?;
        // The holder of the lock may be removing the folder. The caller then retries.
        if_found(self.storage.open(&self.path.join(name), Open::Truncate)).map(drop)
    }

    /// Removes the marker, which makes callers withdraw their requests.
    pub(crate) fn shut(&self) -> Result<()> {
        if_found(self.storage.remove_file(&self.path.join(MARKER))).map(drop)
    }

    /// Removes all requests, the marker that says that the writer takes requests, and the file that asks for the store
    /// to be closed. The spare file, in which earlier versions reserved disk space, becomes a file of the store's
    /// reserve if possible, and is removed if not.
    fn clear(&self) -> Result<()> {
        let listing = self.list()?;
        // Remove the marker even if it is not listed: a link or a pipe with its name would prevent creating it.
        self.shut()?;
        let spare = self.path.join(EARLIER_SPARE);
        if listing.has_earlier_spare && !self.reserve().adopt(&spare) {
            if_found(self.storage.remove_file(&spare))?;
        }
        if listing.is_wanted {
            if_found(self.storage.remove_file(&self.path.join(WANTED)))?;
        }
        each(listing.files.into_iter().map(|(id, stage)| self.remove(id, stage).map(drop)))
    }

    /// Removes the folder if it exists, because a broker would not start beside it. It stays if it has files of other
    /// programs, and after an error.
    pub(crate) fn delete(&self) {
        // Try several times: `clear` removes the marker that says that the writer takes requests, but a caller can add
        // a request before it notices that.
        for _ in 0..3 {
            // Stop if the folder cannot be listed, usually because it never existed or the previous attempt has removed
            // it.
            if self.storage.list(&self.path).is_err() {
                return;
            }
            let removed = self.clear().and_then(|()| self.storage.remove_dir(&self.path));
            if removed.is_ok()
                && let Some(root) = self.path.parent()
            {
                let _ = self.storage.sync_dir(root);
            }
        }
    }
}

impl Store {
    /// Returns a handle that neither keeps the store open nor closes it. So the program's last handle closes the store
    /// before its drop returns, also during a request.
    pub(crate) fn without_ownership(&self) -> Store {
        let open = Mutex::new(OpenState { resources: None, outcome: Ok(()) });
        Store(Arc::new(StoreHandle { shared: Arc::clone(self.shared()), open }))
    }

    pub(crate) fn env(&self) -> &Arc<LogEnv> {
        &self.shared().env
    }

    /// Returns a checksum of the list of deleted topics (`checkpoint/deleted.rs`), which each deletion changes.
    pub(crate) fn deletions_checksum(&self) -> Result<u32> {
        let list = read_small(self.env().storage.as_ref(), &self.env().root.join("logstead-removed"))?;
        Ok(crc32c(&list.unwrap_or_default()))
    }

    /// Starts the inbox of a store that was just opened for writing, or removes the one that a crash has left.
    pub(super) fn begin_inbox(&self, role: InboxRole) -> Result<()> {
        let InboxRole::Server(start) = role else {
            InboxDir::new(&self.env().storage, &self.env().root).delete();
            return Ok(());
        };
        let server = start(self)?;
        if let Some(resources) = &mut self.0.open.lock().resources {
            resources.inbox = Some(server);
        }
        Ok(())
    }
}
