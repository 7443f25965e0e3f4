//! The lock of a directory. It keeps out other stores and Kafka brokers.
//!
//! - A lock on the lock file keeps out other stores and a broker.
//! - A lock on the directory itself ([`Claim`]) keeps out other stores if the lock file is removed or
//!   replaced. [`DirLock::check`], which is called before anything is acknowledged, then creates the lock
//!   file again, to keep out a broker.
//! - On file systems where record locks belong to the process, closing *any* descriptor of the file releases them.
//!   So the process opens a lock file only once, and never through [`Storage::open`](super::Storage::open).
#![allow(clippy::disallowed_types, clippy::disallowed_methods, reason = "only storage uses the file system")]

use std::collections::HashMap;
use std::fs::{File, canonicalize, read_dir};
use std::io;
use std::path::{Path, PathBuf};
use std::time::Duration;

use super::{parent, trash};
use crate::base::error::{Error, ErrorKind, Result, op};
use crate::base::sync::{AtomicU64, Mutex, OnceLock, Ordering, Process, Rank};
use crate::base::sys::access::Access;
use crate::base::sys::fs::{info_of, info_of_name, info_of_target};
use crate::base::sys::lock::Claim;
use crate::base::sys::{self, DirInUse, DirUse, FileInfo, Locking, OpenMode};

/// How often opening the lock file is tried. A broker removes its lock file when it stops, so the file that
/// was just locked may no longer be the one at that path.
const ATTEMPTS: usize = 10;

/// How long to wait, in milliseconds, for another store that has locked a new lock file. It releases the file
/// when it finds that the directory is in use.
const RELOCK_WAIT_MS: u32 = 100;

type FileId = (u64, u64);

/// For each locked file or directory: the process that holds the lock, and its note.
type Held = HashMap<FileId, (Process, &'static str)>;

/// The lock files and directories that this process has locked, each with the process id. A forked process inherits the
/// map but not the locks, and recognizes this by the id. The mutex is held whenever a lock file is opened or closed.
fn held() -> &'static Mutex<Held> {
    static HELD: OnceLock<Mutex<Held>> = OnceLock::new();
    HELD.get_or_init(|| Mutex::ranked(Rank::LockFiles, HashMap::new()))
}

fn is_held(held: &Held, id: FileId) -> bool {
    held.get(&id).is_some_and(|(process, _)| process.is_current())
}

/// All locks of a directory. Dropping it releases them.
#[derive(Debug)]
pub(super) struct DirLock {
    path: PathBuf,
    root: FileId,
    /// The process that took the locks. A copy in a forked process must not release them.
    process: Process,
    file: Mutex<LockFile>,
    /// The id of `file`, which is compared before each sync and so can be read without a lock.
    id: (AtomicU64, AtomicU64),
    claims: Vec<Claim>,
    /// The owner and mode of the lock file, once they are known.
    access: OnceLock<Access>,
}

/// A lock file that is locked.
#[derive(Debug)]
struct LockFile {
    file: File,
    id: FileId,
}

impl LockFile {
    /// Releases the lock explicitly: closing the file would not be enough if a forked process shares the descriptor.
    fn release(&self) {
        sys::lock::unlock(&self.file);
    }
}

impl Drop for DirLock {
    fn drop(&mut self) {
        // A forked child has a copy of this value, and must not release the locks of its parent.
        if !self.process.is_current() {
            return;
        }
        let mut held = held().lock();
        let file = self.file.lock();
        for claim in self.claims.drain(..) {
            claim.release();
        }
        file.release();
        held.remove(&self.root);
        held.remove(&file.id);
    }
}

/// Why a directory is no longer locked.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Lost {
    /// The path leads to another directory, or to none. Open files still belong to this store.
    Moved,
    /// The lock file was removed, and another program has locked a new one since.
    Taken,
}

impl DirLock {
    /// Returns the locked directory.
    pub(super) fn dir(&self) -> &Path {
        parent(&self.path)
    }

    /// Gives the lock file the owner and mode of the directory's other files.
    pub(super) fn keep_as(&self, access: Access) -> Result<()> {
        let access = self.access.get_or_init(|| access);
        access.give(&self.path, &self.file.lock().file, false)
    }

    /// Gives an existing file or directory the mode that [`DirLock::keep_as`] has set.
    pub(super) fn set_mode(&self, path: &Path) -> Result<()> {
        self.access.get().map_or(Ok(()), |access| access.set_mode(self.dir(), path))
    }

    /// Adds a text to the name of the holder.
    pub(super) fn note(&self, note: &'static str) {
        held().lock().insert(self.root, (self.process, note));
        // A store must open on a full disk.
        let _ = sys::fs::write_at(&self.file.lock().file, holder_line(note).as_bytes(), 0);
    }

    pub(super) fn path(&self) -> &Path {
        &self.path
    }

    /// Checks that the directory is still locked. If the lock file was removed, creates and locks it again.
    pub(super) fn check(&self) -> Result<(), Lost> {
        match info_of_name(&self.path) {
            Ok(info) if info.id == self.id() => Ok(()),
            // An error other than "not found" does not prove that the lock is lost.
            Err(error) if error.kind() != io::ErrorKind::NotFound => Ok(()),
            _ => self.restore(),
        }
    }

    fn id(&self) -> FileId {
        (self.id.0.load(Ordering::Acquire), self.id.1.load(Ordering::Acquire))
    }

    /// Creates and locks the lock file again, after it was removed or replaced. Fails only if the directory has moved,
    /// or if another program keeps the new lock file locked. Other errors are left to the next check.
    #[cold]
    fn restore(&self) -> Result<(), Lost> {
        let mut held = held().lock();
        if info_of_name(&self.path).is_ok_and(|info| info.id == self.id()) {
            // Another thread has restored it while this one waited for the mutex.
            return Ok(());
        }
        // Each attempt that finds the new file locked sleeps for a millisecond.
        for _ in 0..RELOCK_WAIT_MS {
            // The path must still lead to the directory that was locked.
            match info_of_target(self.dir()) {
                Ok(info) if info.id == self.root => {}
                Err(error) if error.kind() != io::ErrorKind::NotFound => return Ok(()),
                _ => return Err(Lost::Moved),
            }
            match open_and_lock(&self.path, &held) {
                Ok(new) => {
                    self.switch_to(new, &mut held);
                    return Ok(());
                }
                // The holder is either another store, which will soon release the file, or a program that keeps it.
                Err(error) if matches!(error.kind(), ErrorKind::Locked { .. }) => {
                    std::thread::sleep(Duration::from_millis(1));
                }
                // For example, the disk is full. The next check tries again.
                Err(_) => return Ok(()),
            }
        }
        Err(Lost::Taken)
    }

    /// Makes the locked file `new` the lock file, in this lock and in the process-wide registry `held`, and releases
    /// the old one.
    fn switch_to(&self, new: LockFile, held: &mut Held) {
        // The lock works without the owner, the mode and the holder's name, so errors in setting them are ignored.
        if let Some(access) = self.access.get() {
            let strict = false;
            let _ = access.give(&self.path, &new.file, strict);
        }
        // The note is a text that follows the holder's name in the file. The registry keeps it in the entry of the
        // directory, so the entry of the file has an empty one.
        let note = held.get(&self.root).map_or("", |(_, note)| note);
        let _ = sys::fs::write_at(&new.file, holder_line(note).as_bytes(), 0);
        held.insert(new.id, (self.process, ""));
        let (device, inode) = new.id;
        self.id.0.store(device, Ordering::Release);
        self.id.1.store(inode, Ordering::Release);
        let old = std::mem::replace(&mut *self.file.lock(), new);
        old.release();
        held.remove(&old.id);
    }
}

/// Locks the lock file `path` and its directory, without waiting. If either is taken, the error names the holder.
pub(super) fn lock(path: &Path) -> Result<DirLock> {
    // The mutex stays locked during the whole call.
    let mut held = held().lock();
    let root = parent(path);
    let root = info_of_target(root).map_err(|error| Error::io(root, op::STAT, &error))?.id;
    if is_held(&held, root) {
        // The second field of the entry is the holder's note, a text that follows its name.
        return Err(locked(path, &format!("this process{}", held[&root].1)));
    }
    let is_new = info_of_name(path).is_err();
    let file = open_and_lock(path, &held)?;
    let claims = lock_directories(path).inspect_err(|_| {
        // Remove a lock file that this call has created. It belongs to the account of this process, so the owner of the
        // store might be unable to open it.
        if is_new {
            let _ = std::fs::remove_file(path);
        }
        file.release();
    })?;
    let process = Process::current();
    // The notes are empty until `DirLock::note` sets one.
    held.extend([(root, (process, "")), (file.id, (process, ""))]);
    let access = OnceLock::new();
    let id = (AtomicU64::new(file.id.0), AtomicU64::new(file.id.1));
    Ok(DirLock { path: path.to_owned(), root, process, file: Mutex::new(file), id, claims, access })
}

/// Returns false only if it is certain that no process holds the lock whose file is `path`. If that file was removed
/// or replaced, its holder still has the lock on the directory.
pub(super) fn may_be_locked(path: &Path) -> bool {
    let held = held().lock();
    let is_inconclusive = |error: io::Error| error.kind() != io::ErrorKind::NotFound;
    // A lock file that this process holds counts as locked without being opened, because closing a second descriptor
    // could release the lock. Anything that is not a regular file counts as locked too.
    let is_file_locked = |info: FileInfo| {
        if !info.is_file || is_held(&held, info.id) {
            Ok(true)
        } else {
            sys::fs::open(path, OpenMode::Read).and_then(|file| sys::lock::is_locked(&file))
        }
    };
    // In each test, an error other than "not found" counts as locked.
    let is_locked_by_this_process =
        info_of_target(parent(path)).map_or_else(is_inconclusive, |root| is_held(&held, root.id));
    if is_locked_by_this_process {
        return true;
    }
    let is_lock_file_locked = info_of_name(path).and_then(is_file_locked).unwrap_or_else(is_inconclusive);
    // The last test finds a store in another process that has locked the directory itself.
    is_lock_file_locked || Claim::is_taken_by_store(parent(path))
}

/// Locks the directory of the lock file `path` itself, and the partitions that symbolic links in it lead to. A copy of
/// the directory contains the same links and would write to the same files.
fn lock_directories(path: &Path) -> Result<Vec<Claim>> {
    let root = parent(path);
    let store_holder =
        "another store whose lock file was removed or replaced, or that has a partition in this directory";
    let mut claims = Vec::from_iter(Claim::take(root, DirUse::Store).map_err(in_use(path, store_holder))?);
    let failed = |error| Error::io(root, op::LIST, &error);
    for entry in read_dir(root).map_err(failed)? {
        let entry = entry.map_err(failed)?;
        let link = entry.path();
        if !entry.file_type().map_err(failed)?.is_symlink() || !link.is_dir() {
            continue;
        }
        let link_holder = "another store or partition with a symbolic link to the same directory (replace the link \
                      by a copy of the directory)";
        claims.extend(Claim::take(&link, DirUse::Linked).map_err(in_use(&link, link_holder))?);
        let target = canonicalize(&link).map_err(|error| Error::io(&link, "resolve", &error))?;
        // Also lock the directory that contains the target, so that it cannot be the root of another store. If it is
        // this store's root, it is locked already.
        let target_parent = parent(&target);
        let is_target_in_root = info_of_target(target_parent)
            .is_ok_and(|target_parent| info_of_target(root).is_ok_and(|root| root.id == target_parent.id));
        if !is_target_in_root {
            let parent_holder = "the store that contains it (replace the link by a copy of the partition)";
            claims.extend(
                Claim::take(target_parent, DirUse::HoldsLinked).map_err(in_use(&link, parent_holder))?,
            );
        }
    }
    Ok(claims)
}

/// Opens the lock file, creating it if necessary, locks it, and writes the holder's name into it. Starts again if
/// another process unlinks or replaces the file meanwhile.
fn open_and_lock(path: &Path, held: &Held) -> Result<LockFile> {
    for _ in 0..ATTEMPTS {
        // Check before opening: closing a second descriptor could release a lock of this process.
        match info_of_name(path) {
            Ok(info) => {
                check_regular_file(path, &info)?;
                if is_held(held, info.id) {
                    return Err(locked(path, &describe_holder(&info, "this process")));
                }
            }
            Err(error) if error.kind() == io::ErrorKind::NotFound => {}
            Err(error) => return Err(Error::io(path, op::STAT, &error)),
        }
        let file = open(path, OpenMode::Create)?;
        let info = info_of(&file).map_err(|error| Error::io(path, op::STAT, &error))?;
        let id = info.id;
        if is_held(held, id) {
            // The file was moved to this path after the check above. This descriptor is never closed, because
            // that could release the lock that the process holds through another one.
            std::mem::forget(file);
            return Err(locked(path, "this process"));
        }
        // Another process has unlinked the file since it was opened.
        if info.links == 0 {
            continue;
        }
        check_regular_file(path, &info)?;
        try_lock(path, &file, &info)?;
        // The lock counts only if the path still leads to the locked file.
        match info_of_name(path) {
            Ok(now) if now.id == id => {}
            _ => continue,
        }
        let mut lock_file = LockFile { file, id };
        // The file is also the lock file of another directory.
        if info.links > 1 {
            lock_file = unshare_lock_file(path, &lock_file)?;
        }
        write_holder_name(&lock_file.file);
        return Ok(lock_file);
    }
    Err(locked(path, "a process that replaces it again and again"))
}

/// Replaces the content of a lock file by the name of this process. The name is only for error messages, so errors are
/// ignored: a store must open on a full disk.
fn write_holder_name(file: &File) {
    let line = holder_line("");
    // Overwrite, then truncate. Emptying the file first would make ext4 write it to the device when it is closed.
    let written = sys::fs::write_at(file, line.as_bytes(), 0).unwrap_or(0);
    let _ = file.set_len(written as u64);
}

/// Replaces a lock file that is hard-linked with that of another directory, as in a copy made by `cp -al`, by a new
/// one. The new file is locked before it gets the name, and `shared` is released afterwards.
fn unshare_lock_file(path: &Path, shared: &LockFile) -> Result<LockFile> {
    let tmp = path.with_extension("lock.tmp");
    let failed = |op| move |error| Error::io(path, op, &error);
    // Remove what an interrupted earlier attempt has left.
    match std::fs::remove_file(&tmp) {
        Err(error) if error.kind() != io::ErrorKind::NotFound => return Err(failed("remove")(error)),
        _ => {}
    }
    let file = open(&tmp, OpenMode::CreateNew)?;
    let info = info_of(&file).map_err(|error| Error::io(&tmp, op::STAT, &error))?;
    try_lock(path, &file, &info)?;
    let mut renamed = std::fs::rename(&tmp, path);
    if sys::HAS_WINDOWS_RULES && renamed.is_err() {
        // Windows cannot replace the open file, but can move it away. If another store creates a new lock file between
        // the two renames, the second rename fails.
        let old = trash::name_in(parent(path));
        renamed = std::fs::rename(path, &old).and_then(|()| std::fs::rename(&tmp, path));
        let _ = std::fs::remove_file(old);
    }
    renamed.map_err(failed("rename"))?;
    shared.release();
    Ok(LockFile { file, id: info.id })
}

fn open(path: &Path, mode: OpenMode) -> Result<File> {
    sys::fs::open(path, mode).map_err(|error| Error::io(path, op::OPEN, &error))
}

/// Locks an open lock file without waiting. If another holder has the lock, the error names that holder.
fn try_lock(path: &Path, file: &File, info: &FileInfo) -> Result<()> {
    let holder = match sys::lock::try_lock(file).map_err(|error| Error::io(path, "lock", &error))? {
        Locking::Taken => return Ok(()),
        Locking::Refused => read_holder(file),
        Locking::RefusedByOtherProgram => None,
    };
    Err(locked(
        path,
        &describe_holder(info, holder.as_deref().unwrap_or("another process (a Kafka broker?)")),
    ))
}

fn check_regular_file(path: &Path, info: &FileInfo) -> Result<()> {
    if info.is_file { Ok(()) } else { Err(Error::bad_file(path, "it is not a regular file")) }
}

/// Describes the holder of a lock file. With several names, any of their directories may be in use.
fn describe_holder(info: &FileInfo, holder: &str) -> String {
    if info.links < 2 {
        return holder.to_owned();
    }
    format!(
        "{holder}, or the directory from which it was copied is in use (the lock file is a hard link; delete it \
         here if only the other directory is in use)"
    )
}

fn holder_line(note: &str) -> String {
    let name = std::env::current_exe().ok();
    let name = name.as_deref().and_then(Path::file_name).unwrap_or_default();
    format!("pid {} ({}){note}\n", std::process::id(), name.to_string_lossy())
}

/// Returns the holder's name from the first line of a lock file, if that is printable text.
fn read_holder(file: &File) -> Option<String> {
    let mut bytes = [0; 256];
    let read = sys::fs::read_at(file, &mut bytes, 0).ok()?;
    let text = String::from_utf8_lossy(&bytes[..read]);
    let line = text.lines().next()?.trim();
    if line.is_empty() || line.contains(char::is_control) {
        return None;
    }
    Some(line.to_owned())
}

fn in_use<'a>(path: &'a Path, holder: &'a str) -> impl Fn(DirInUse) -> Error + 'a {
    move |DirInUse| locked(path, holder)
}

#[cold]
fn locked(path: &Path, holder: &str) -> Error {
    ErrorKind::Locked { path: path.to_owned(), holder: holder.to_owned() }.into()
}

#[cfg(test)]
mod tests {
    use super::*;
    use std::io::{BufRead, BufReader, Write};
    use std::path::PathBuf;
    use std::process::{Child, Command, Stdio};

    fn holder(path: &Path) -> String {
        let error = lock(path).unwrap_err();
        match error.kind() {
            ErrorKind::Locked { holder, path: named } => {
                assert!(named.starts_with(parent(path)), "{}", named.display());
                holder.clone()
            }
            _ => panic!("{error}"),
        }
    }

    #[cfg(unix)]
    fn lock_like_a_broker(file: &File) -> io::Result<()> {
        Ok(rustix::fs::fcntl_lock(file, rustix::fs::FlockOperation::NonBlockingLockExclusive)?)
    }

    #[cfg(windows)]
    fn lock_like_a_broker(file: &File) -> io::Result<()> {
        Ok(file.try_lock()?)
    }

    /// Not a test: this is the program of the child process. It prints `held` or the error, and waits for its
    /// input to end.
    #[test]
    #[ignore = "the child process of another test"]
    fn child() {
        let Ok(path) = std::env::var("LOGSTEAD_TEST_LOCK") else { return };
        let path = PathBuf::from(path);
        let posix_only = std::env::var("LOGSTEAD_TEST_POSIX").is_ok();
        let (guard, file);
        let said = if posix_only {
            file = File::options().read(true).write(true).create(true).truncate(false).open(&path).unwrap();
            let locked = lock_like_a_broker(&file);
            locked.map_or_else(|errno| errno.to_string(), |()| "held".to_owned())
        } else {
            guard = lock(&path);
            guard.as_ref().map_or_else(ToString::to_string, |_| "held".to_owned())
        };
        println!("\n>{said}");
        std::io::stdout().flush().unwrap();
        let _ = std::io::stdin().read_line(&mut String::new());
    }

    fn spawn(path: &Path, posix_only: bool) -> (Child, String) {
        let mut command = Command::new(std::env::current_exe().unwrap());
        command.args(["--ignored", "--exact", "disk::lock::tests::child", "--nocapture", "--test-threads=1"]);
        command.env("LOGSTEAD_TEST_LOCK", path).stdin(Stdio::piped()).stdout(Stdio::piped());
        if posix_only {
            command.env("LOGSTEAD_TEST_POSIX", "1");
        }
        let mut child = command.spawn().unwrap();
        let mut said = BufReader::new(child.stdout.take().unwrap()).lines();
        let first =
            said.by_ref().map(Result::unwrap).find_map(|l| l.strip_prefix('>').map(str::to_owned)).unwrap();
        // Reads the rest of the output, so that the child never writes to a closed pipe.
        std::thread::spawn(move || said.count());
        (child, first)
    }

    fn stop(mut child: Child) {
        drop(child.stdin.take());
        assert!(child.wait().unwrap().success());
    }

    #[test]
    fn a_second_lock_in_this_process_is_refused_and_the_first_one_stays() {
        let dir = tempfile::tempdir().unwrap();
        let path = dir.path().join(".lock");
        let guard = lock(&path).unwrap();
        assert_eq!(holder(&path), "this process");
        // The failed attempt did not release the record lock: the child finds the directory locked.
        let (child, said) = spawn(&path, false);
        assert!(said.contains(&format!("pid {}", std::process::id())), "{said}");
        stop(child);
        drop(guard);
        drop(lock(&path).unwrap());
    }

    #[test]
    fn another_process_is_named_and_its_death_releases_the_lock() {
        let dir = tempfile::tempdir().unwrap();
        let path = dir.path().join(".lock");
        let (mut child, said) = spawn(&path, false);
        assert_eq!(said, "held");
        assert!(holder(&path).starts_with(&format!("pid {}", child.id())));
        assert!(may_be_locked(&path));
        std::fs::rename(&path, dir.path().join("moved")).unwrap();
        assert!(may_be_locked(&path), "the directory is still locked");
        child.kill().unwrap();
        child.wait().unwrap();
        assert!(!may_be_locked(&path), "readers learn that the writer is dead");
        drop(lock(&path).unwrap());
    }

    #[test]
    fn a_posix_lock_of_a_broker_keeps_stores_out() {
        let dir = tempfile::tempdir().unwrap();
        let path = dir.path().join(".lock");
        std::fs::File::create(&path).unwrap();
        let (child, said) = spawn(&path, true);
        assert_eq!(said, "held");
        assert_eq!(holder(&path), "another process (a Kafka broker?)");
        assert_eq!(
            path.symlink_metadata().unwrap().len(),
            0,
            "nothing is written before both locks are held"
        );
        stop(child);
        drop(lock(&path).unwrap());
    }

    #[cfg(unix)]
    #[test]
    fn links_are_refused() {
        let dir = tempfile::tempdir().unwrap();
        let (path, target) = (dir.path().join(".lock"), dir.path().join("target"));
        std::os::unix::fs::symlink(&target, &path).unwrap();
        assert!(matches!(lock(&path).unwrap_err().kind(), ErrorKind::BadFile { .. }));
        assert!(!target.exists());
    }

    #[test]
    fn a_copy_made_of_hard_links_gets_a_lock_file_of_its_own() {
        let dir = tempfile::tempdir().unwrap();
        let paths = ["a", "b"].map(|name| dir.path().join(name).join(".lock"));
        paths.iter().for_each(|path| std::fs::create_dir(parent(path)).unwrap());
        File::create(&paths[0]).unwrap();
        std::fs::hard_link(&paths[0], &paths[1]).unwrap();
        let first = lock(&paths[0]).unwrap();
        let second = lock(&paths[1]).unwrap();
        assert_eq!(
            (holder(&paths[0]), holder(&paths[1])),
            ("this process".to_owned(), "this process".to_owned())
        );
        drop((first, second));

        // The link is created while the store is open, so either directory may be in use.
        let first = lock(&paths[0]).unwrap();
        std::fs::remove_file(&paths[1]).unwrap();
        std::fs::hard_link(&paths[0], &paths[1]).unwrap();
        assert!(holder(&paths[1]).contains("hard link"));
        std::fs::rename(&paths[1], dir.path().join("away")).unwrap();
        drop((first, lock(&paths[1]).unwrap()));
    }

    /// Returns whether another store and a broker, each in its own process, get the lock.
    fn others(path: &Path) -> (bool, bool) {
        let others = [false, true].map(|posix_only| spawn(path, posix_only));
        let held = others.each_ref().map(|(_, said)| said == "held");
        others.into_iter().for_each(|(child, _)| stop(child));
        (held[0], held[1])
    }

    #[test]
    fn reading_the_lock_file_does_not_release_the_lock() {
        let dir = tempfile::tempdir().unwrap();
        let path = dir.path().join(".lock");
        let guard = lock(&path).unwrap();
        std::fs::read(&path).unwrap();
        assert_eq!(others(&path), (false, false));
        drop(guard);
    }

    #[test]
    fn a_lock_file_that_was_moved_away_lets_no_second_store_in_and_is_put_back() {
        let dir = tempfile::tempdir().unwrap();
        let path = dir.path().join(".lock");
        let guard = lock(&path).unwrap();
        std::fs::rename(&path, dir.path().join("away")).unwrap();
        let (child, said) = spawn(&path, false);
        assert!(said.contains("in use by another store"), "{said}");
        stop(child);
        assert_eq!((guard.check(), others(&path)), (Ok(()), (false, false)));
    }

    #[cfg(unix)]
    #[test]
    fn a_removed_or_replaced_lock_file_lets_no_second_store_in_and_is_put_back() {
        let dir = tempfile::tempdir().unwrap();
        let (path, other) = (dir.path().join(".lock"), dir.path().join("other"));
        let guard = lock(&path).unwrap();
        for replaced in [false, true] {
            if replaced {
                File::create(&other).unwrap();
                std::fs::rename(&other, &path).unwrap();
            } else {
                std::fs::remove_file(&path).unwrap();
            }
            let (child, said) = spawn(&path, false);
            assert!(said.contains("in use by another store"), "{said}");
            stop(child);
            assert_eq!(holder(&path), "this process");
            assert_eq!(guard.check(), Ok(()));
            assert_eq!(others(&path), (false, false), "the lock file is locked again");
        }
        drop(guard);
        drop(lock(&path).unwrap());
    }

    #[cfg(unix)]
    #[test]
    fn threads_that_find_the_lock_file_removed_at_the_same_time_all_keep_the_lock() {
        let dir = tempfile::tempdir().unwrap();
        let path = dir.path().join(".lock");
        let guard = lock(&path).unwrap();
        for _ in 0..20 {
            std::fs::remove_file(&path).unwrap();
            let together = std::sync::Barrier::new(4);
            std::thread::scope(|scope| {
                for _ in 0..4 {
                    scope.spawn(|| {
                        together.wait();
                        assert_eq!(guard.check(), Ok(()));
                    });
                }
            });
        }
    }

    #[cfg(unix)]
    #[test]
    fn a_lost_directory_is_detected() {
        let dir = tempfile::tempdir().unwrap();
        let root = dir.path().join("data");
        let path = root.join(".lock");
        std::fs::create_dir(&root).unwrap();
        let guard = lock(&path).unwrap();
        std::fs::remove_file(&path).unwrap();
        let (broker, said) = spawn(&path, true);
        assert_eq!((said.as_str(), guard.check()), ("held", Err(Lost::Taken)));
        stop(broker);
        assert_eq!(guard.check(), Ok(()));

        let moved = dir.path().join("moved");
        std::fs::rename(&root, &moved).unwrap();
        assert_eq!(guard.check(), Err(Lost::Moved));
        std::fs::create_dir(&root).unwrap();
        assert_eq!(guard.check(), Err(Lost::Moved));
        let other = lock(&path).unwrap();
        assert_eq!(holder(&moved.join(".lock")), "this process");
        drop((guard, other));
    }

    #[cfg(unix)]
    #[test]
    fn a_partition_behind_a_symbolic_link_belongs_to_one_store() {
        let dir = tempfile::tempdir().unwrap();
        let at = |name: &str| dir.path().join(name);
        let link = |from: &str, to: &str| std::os::unix::fs::symlink(at(from), at(to)).unwrap();
        for name in ["disk/t-0", "disk/u-0", "a", "copy", "b/v-0", "c"] {
            std::fs::create_dir_all(at(name)).unwrap();
        }
        link("disk/t-0", "a/t-0");
        link("disk/u-0", "c/u-0");
        let first = lock(&at("a/.lock")).unwrap();
        // A link to another partition on the same disk is allowed.
        drop(lock(&at("c/.lock")).unwrap());
        link("disk/t-0", "copy/t-0");
        assert!(holder(&at("copy/.lock")).contains("symbolic link"), "a copy with the same links");
        link("b/v-0", "c/v-0");
        let linked = lock(&at("c/.lock")).unwrap();
        assert!(holder(&at("b/.lock")).contains("another store"), "its partition is in use by link");
        drop(linked);
        let owner = lock(&at("b/.lock")).unwrap();
        assert!(holder(&at("c/.lock")).contains("the store that contains it"), "the other way round");
        drop((first, owner));
    }
}
