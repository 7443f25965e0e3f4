//! What a store needs for its inbox: the folder, and the wait for a process that has the store for one call. The module
//! `inbox` has the requests.
//!
//! Invariants:
//! - Nothing in the folder is synced, so a power cut can bring back a request that was withdrawn. Therefore a writer
//!   removes the files that it finds at its start, and carries out none of them.
//! - Only regular files with the names of this module are read or removed.

use std::path::{Path, PathBuf};
use std::time::{Duration, Instant};

use super::{OpenState, Store, StoreHandle};
use crate::error::{Error, ErrorKind, Result, each};
use crate::log::LogEnv;
use crate::sorted::sort_by_key;
use crate::storage::{EntryKind, Open, Storage};
use crate::sync::{Arc, Mutex};

pub(crate) const DIR_NAME: &str = "logstead-inbox";

/// An empty file that exists while the writer takes requests.
const MARKER: &str = "open";

/// An empty file with which a program asks a stand-in to leave.
const WANTED: &str = "wanted";

/// A file of zeros that becomes a request if the disk is full. It is then cut, so that a deletion has room for the
/// files that it writes first.
const SPARE: &str = "spare";
const SPARE_BYTES: usize = 64 * 1024;

/// The texts that follow the name of the process in the lock file.
const SERVER_NOTE: &str = " with an inbox";
const VISITOR_NOTE: &str = " for one call";
const STAND_IN_NOTE: &str = " until its program starts";

/// How long a program with an inbox waits for an unknown holder of the lock, which may not have written its note yet.
const NOTE_TIME: Duration = Duration::from_secs(1);

/// What a process that opens a store has to do with the inbox.
#[derive(Clone, Copy, Debug, Default)]
pub(crate) enum InboxRole {
    #[default]
    None,
    /// It takes requests. With a function, only programs that have an inbox contain its code.
    Server(fn(&Store) -> Result<Arc<dyn InboxServer>>),
    /// It has the store for one call.
    Visitor,
    /// It has the store until a program with an inbox wants it, and then uses that inbox.
    #[cfg_attr(not(feature = "cli"), allow(dead_code))]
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

    /// Returns true if this holder of the lock takes requests, or is going to.
    pub(crate) fn is_server(holder: &str) -> bool {
        holder.contains(SERVER_NOTE)
    }

    pub(crate) fn is_visitor(holder: &str) -> bool {
        holder.contains(VISITOR_NOTE)
    }

    /// Repeats `open` while the holder of the lock is going to leave.
    pub(super) fn after_visitors<T>(self, dir: &InboxDir, open: impl Fn() -> Result<T>) -> Result<T> {
        let mut seen = Instant::now();
        loop {
            let opened = open();
            let Err(ErrorKind::Locked { holder, .. }) = opened.as_ref().map_err(Error::kind) else {
                return opened;
            };
            match self {
                InboxRole::None | InboxRole::Server(_) if InboxRole::is_visitor(holder) => {
                    seen = Instant::now()
                }
                InboxRole::Server(_) if holder.contains(STAND_IN_NOTE) => {
                    // The stand-in must be able to remove the file, whoever has started this program.
                    dir.path.parent().map_or(Ok(()), |root| dir.storage.follow_access(root))?;
                    dir.create(WANTED)?;
                    seen = Instant::now();
                }
                InboxRole::Server(_) if seen.elapsed() < NOTE_TIME => {}
                _ => return opened,
            }
            std::thread::sleep(Duration::from_millis(1));
        }
    }
}

/// How far a request is, which is the extension of its file. It only moves forward.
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
    spare_bytes: u64,
    /// The id and the stage of each request, oldest first.
    pub(crate) files: Vec<(u128, Stage)>,
}

impl InboxDir {
    pub(crate) fn new(storage: &Arc<dyn Storage>, root: &Path) -> InboxDir {
        InboxDir { storage: Arc::clone(storage), path: root.join(DIR_NAME) }
    }

    pub(crate) fn file(&self, id: u128, stage: Stage) -> PathBuf {
        self.path.join(format!("{id:032x}.{}", STAGES[stage as usize].1))
    }

    pub(crate) fn rename(&self, id: u128, from: Stage, to: Stage) -> Result<()> {
        self.storage.rename(&self.file(id, from), &self.file(id, to))
    }

    /// Returns false if the file does not exist.
    pub(crate) fn remove(&self, id: u128, stage: Stage) -> Result<bool> {
        Ok(if_there(self.storage.remove_file(&self.file(id, stage)))?.is_some())
    }

    pub(crate) fn list(&self) -> Result<Listing> {
        let mut entries = if_there(self.storage.list(&self.path))?.unwrap_or_default();
        entries.retain(|entry| entry.kind == EntryKind::File);
        sort_by_key(&mut entries, |entry| entry.modified_ms);
        let parse = |name: &str| {
            let (digits, extension) = name.split_once('.')?;
            let id = u128::from_str_radix(digits, 16).ok().filter(|id| format!("{id:032x}") == digits)?;
            Some((id, STAGES.iter().find(|(_, known)| *known == extension)?.0))
        };
        let files = entries.iter().filter(|entry| entry.links <= 1).filter_map(|entry| parse(&entry.name));
        let has = |name| entries.iter().any(|entry| entry.name == name);
        let spare = entries.iter().find(|entry| entry.name == SPARE && entry.links <= 1);
        let spare_bytes = spare.map_or(0, |spare| spare.len);
        Ok(Listing { is_open: has(MARKER), is_wanted: has(WANTED), spare_bytes, files: files.collect() })
    }

    /// Makes the folder, without the requests of earlier writers, and tells callers that it is served.
    pub(crate) fn open(&self) -> Result<()> {
        self.clear()?;
        self.create(MARKER)?;
        self.keep_spare(&Listing::default());
        Ok(())
    }

    /// Makes the spare file again, unless a request may need its space. After an error the next call tries again.
    pub(crate) fn keep_spare(&self, listing: &Listing) {
        // A listing can lack a request that was renamed meanwhile. The next one has it.
        let is_idle = || listing.files.is_empty() && self.list().is_ok_and(|next| next.files.is_empty());
        if listing.spare_bytes == SPARE_BYTES as u64 || !is_idle() {
            return;
        }
        let path = self.path.join(SPARE);
        let _ = self.storage.remove_file(&path);
        let _ = self.storage.open(&path, Open::New).and_then(|file| file.write_at(&vec![0; SPARE_BYTES], 0));
    }

    /// Writes a new request. With `may_use_spare`, a small one needs no free space.
    pub(crate) fn write(&self, id: u128, bytes: &[u8], may_use_spare: bool) -> Result<()> {
        let path = self.file(id, Stage::New);
        let has_spare = || self.list().is_ok_and(|listing| listing.spare_bytes >= bytes.len() as u64);
        match self.storage.open(&path, Open::New).and_then(|file| file.write_at(bytes, 0)) {
            Err(full) if full.is_full() && may_use_spare && has_spare() => {
                self.storage.rename(&self.path.join(SPARE), &path).map_err(|_| full)?;
                let file = self.storage.open(&path, Open::Write)?;
                file.write_at(bytes, 0).and_then(|()| file.set_len(bytes.len() as u64))
            }
            written => written,
        }
    }

    fn create(&self, name: &str) -> Result<()> {
        self.storage.create_dir(&self.path)?;
        // Whoever has the lock may be removing the folder. The caller then tries again.
        if_there(self.storage.open(&self.path.join(name), Open::Truncate)).map(drop)
    }

    /// Tells callers to withdraw their requests.
    pub(crate) fn shut(&self) -> Result<()> {
        if_there(self.storage.remove_file(&self.path.join(MARKER))).map(drop)
    }

    fn clear(&self) -> Result<()> {
        let listing = self.list()?;
        // A link or a pipe with the name of the marker would keep it from being made.
        self.shut()?;
        let _ = self.storage.remove_file(&self.path.join(SPARE));
        if listing.is_wanted {
            self.storage.remove_file(&self.path.join(WANTED))?;
        }
        each(listing.files.into_iter().map(|(id, stage)| self.remove(id, stage).map(drop)))
    }

    /// Removes the folder if it exists, because a broker would not start beside it. It stays if it has files of other
    /// programs, and after an error.
    pub(crate) fn delete(&self) {
        // A caller can add a file before it sees that the folder is shut.
        for _ in 0..3 {
            if self.storage.list(&self.path).is_err() {
                return;
            }
            if self.clear().and_then(|()| self.storage.remove_dir(&self.path)).is_ok() {
                let _ = self.path.parent().map(|root| self.storage.sync_dir(root));
            }
        }
    }
}

/// Returns `None` for the error of a missing file.
pub(crate) fn if_there<T>(result: Result<T>) -> Result<Option<T>> {
    match result {
        Err(error) if error.is_not_found() => Ok(None),
        result => result.map(Some),
    }
}

impl Store {
    /// Returns a handle that neither keeps the store open nor closes it. So the program's last handle closes the store
    /// before its drop returns, also during a request.
    pub(crate) fn without_ownership(&self) -> Store {
        let open = Mutex::new(OpenState { parts: None, outcome: Ok(()) });
        Store(Arc::new(StoreHandle { shared: Arc::clone(self.shared()), open }))
    }

    pub(crate) fn env(&self) -> &Arc<LogEnv> {
        &self.shared().env
    }

    /// Starts the inbox of a store that was just opened for writing, or removes the one that a crash has left.
    pub(super) fn begin_inbox(&self, role: InboxRole) -> Result<()> {
        let InboxRole::Server(start) = role else {
            InboxDir::new(&self.env().storage, &self.env().root).delete();
            return Ok(());
        };
        let server = start(self)?;
        if let Some(parts) = &mut self.0.open.lock().parts {
            parts.inbox = Some(server);
        }
        Ok(())
    }
}
