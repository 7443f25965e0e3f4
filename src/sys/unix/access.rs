//! The owner and the mode of new files and directories, which decide who may read them.
//!
//! New files get the owner, mode and ACL that the existing files have, so that a store or a broker's directory
//! stays readable for the account that it belongs to, whoever opens it. A new store is readable only for the
//! account of the process, unless a mode is set.
//!
//! If a directory has no files yet, a process of root takes the owner from a directory: that of a new store if it
//! exists, and for a backup or a restore also its parent.

use std::fs::{File, Metadata};
use std::os::unix::fs::MetadataExt;
use std::path::{Path, PathBuf};

use rustix::fs::{Gid, Mode, Uid};
use rustix::io::Errno;

use super::acl::Acl;
use crate::error::{Error, Result};
use crate::sorted::SortedMap;
use crate::sync::{OnceLock, RwLock};
use crate::sys::{Copies, OpenMode, uninterrupted};

/// The mode of a file, and its owner if known.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct Access {
    owner: Option<(u32, u32)>,
    /// It grants the group no right that `acl` does not.
    mode: u32,
    acl: Option<Acl>,
}

const PRIVATE: Access = Access { owner: None, mode: 0o600, acl: None };

/// The owner and mode of new files and directories, for each locked directory.
#[derive(Debug, Default)]
pub(crate) struct AccessRules {
    /// The mode that was set for the store.
    mode: OnceLock<u32>,
    /// The first entry is the directory of the store itself. It also applies to paths that are in none of the
    /// directories, such as copies of the store.
    places: RwLock<Vec<(PathBuf, Access)>>,
    pub(crate) copies: Copies,
}

impl AccessRules {
    /// Sets the mode of the store's files. Only the first call has an effect.
    pub(crate) fn set_mode(&self, mode: Option<u32>) {
        mode.map(|mode| self.mode.get_or_init(|| mode));
    }

    /// Returns the owner and mode for a new file at `path`: those of the most recently registered directory that
    /// contains it, else those of the store, else the defaults.
    fn of(&self, path: &Path) -> Access {
        let registered = {
            let places = self.places.read();
            let containing_dir = places.iter().rev().find(|(dir, _)| path.starts_with(dir));
            let store_dir = places.first();
            containing_dir.or(store_dir).map(|(_, access)| access.clone())
        };
        if let Some(access) = registered {
            return access;
        }
        // Inside the target directories of backups and restores, and in their ancestors, a process that runs as root
        // gives a new file to the owner of its directory.
        let owner = match path.parent() {
            Some(dir) if self.copies.is_near(path) => owner_for_root(dir),
            _ => None,
        };
        Access { owner, mode: self.mode.get().copied().unwrap_or(PRIVATE.mode), acl: None }
    }

    /// Gives a new file the owner and mode that apply at its path.
    pub(crate) fn give(&self, path: &Path, file: &File) -> Result<()> {
        self.of(path).give(path, file, false)
    }

    pub(crate) fn give_dir(&self, dir: &Path) -> Result<()> {
        self.of(dir).give(dir, &open_dir(dir)?, false)
    }

    /// Determines and registers the owner and mode for new files in a directory that was just locked. If this is the
    /// store's own directory and a mode was set for the store, its existing files get that mode too.
    pub(crate) fn learn(&self, dir: &Path) -> Result<Access> {
        let files = files_of(dir)?;
        // The store's own directory is the first one that is registered, so it is `dir` unless another one is known.
        let is_store_dir = self.places.read().iter().all(|(place, _)| place == dir);
        // New files get the most common owner and mode of the existing files. In a directory without files, use the
        // rules that apply at its path.
        let mut access = most_common(&files)?.unwrap_or_else(|| {
            let access = self.of(dir);
            Access { owner: owner_for_root(dir).or(access.owner), ..access }
        });
        if is_store_dir && let Some(&mode) = self.mode.get() {
            access.mode = mode;
            access.acl = None;
            // Change the mode of the whole store only if a file in its root has another mode. `set_mode_of_store`
            // changes the root's files last, so if all of them have the mode, the partitions have it too.
            if files.iter().any(|(_, meta)| meta.mode() & 0o777 != mode) {
                access.set_mode_of_store(dir, &files)?;
            }
            access.add_rights_to_dir(dir)?;
        }
        let mut places = self.places.write();
        places.retain(|(place, _)| place != dir);
        places.push((dir.to_owned(), access.clone()));
        Ok(access)
    }

    /// Registers the owner and mode of the files in `dir` for new files there, without changing anything. Another
    /// process may have locked the directory.
    pub(crate) fn follow(&self, dir: &Path) -> Result<()> {
        let access = most_common(&files_of(dir)?)?;
        let mut places = self.places.write();
        places.retain(|(place, _)| place != dir);
        places.extend(access.map(|access| (dir.to_owned(), access)));
        Ok(())
    }

    /// Returns the user and group that own a directory's files, if this process cannot create files for them.
    pub(crate) fn foreign_owner(&self, dir: &Path) -> Result<Option<(u32, u32)>> {
        // The name is a placeholder: this asks for the owner that any new file in `dir` would get.
        let Some((uid, gid)) = self.of(&dir.join("file")).owner else { return Ok(None) };
        // Whether `fchown` is allowed depends on capabilities, user namespaces and file servers, so try it on a
        // temporary file.
        let path = dir.join("logstead-owner.tmp");
        let failed = |error| Error::io(&path, "create", &error);
        let file = super::fs::open(&path, OpenMode::Create).map_err(failed)?;
        // A filter of system calls may forbid `fchown`, so it is not called without need.
        let chown_result = match file.metadata() {
            Ok(meta) if (meta.uid(), meta.gid()) == (uid, gid) => Ok(()),
            _ => rustix::fs::fchown(&file, Some(Uid::from_raw(uid)), Some(Gid::from_raw(gid))),
        };
        uninterrupted(|| rustix::fs::unlink(&path)).map_err(failed)?;
        match chown_result {
            Ok(()) => Ok(None),
            // The process runs as that user and only cannot set the group.
            Err(Errno::PERM) if rustix::process::geteuid().as_raw() == uid => Ok(None),
            Err(Errno::PERM | Errno::INVAL) => Ok(Some((uid, gid))),
            Err(errno) => Err(failed(errno.into())),
        }
    }
}

impl Access {
    /// Sets the owner, the ACL and the mode of a file or directory. A missing permission to set the owner is ignored. A
    /// missing permission to set the mode is an error only if `strict` is set.
    pub(crate) fn give(&self, path: &Path, file: &File, strict: bool) -> Result<()> {
        let failed = |op, errno: Errno| Error::io(path, op, &errno.into());
        let meta = file.metadata().map_err(|error| Error::io(path, "stat", &error))?;
        if let Some((uid, gid)) = self.owner
            && (uid, gid) != (meta.uid(), meta.gid())
        {
            chown_if_permitted(file, Uid::from_raw(uid), Gid::from_raw(gid))
                .map_err(|errno| failed("set owner", errno))?;
        }
        if let Some(acl) = &self.acl {
            // If the file could not be given to the store's owner, add that user to the ACL, so that it can still use
            // the file.
            let extra_user = match self.owner {
                Some((uid, _)) if file.metadata().is_ok_and(|current| current.uid() != uid) => Some(uid),
                _ => None,
            };
            // The ACL sets the mode too. A backup can be on a file system without ACLs, and then gets only the mode.
            if acl.give(file, meta.is_dir(), extra_user).is_ok() {
                return Ok(());
            }
        }
        // A directory keeps its setuid, setgid and sticky bits.
        let mode = if meta.is_dir() { meta.mode() & 0o7000 | dir_mode(self.mode) } else { self.mode };
        if mode == meta.mode() & 0o7777 {
            return Ok(());
        }
        match rustix::fs::fchmod(file, Mode::from_raw_mode(mode as _)) {
            Err(Errno::PERM | Errno::OPNOTSUPP) if !strict => Ok(()),
            result => result.map_err(|errno| failed("set mode", errno)),
        }
    }

    /// Sets the mode of all partition directories of a store and of their files, and then of `files`, which are
    /// directly in its root.
    fn set_mode_of_store(&self, root: &Path, files: &[(PathBuf, Metadata)]) -> Result<()> {
        let mode_only = Access { owner: None, ..self.clone() };
        let failed = |error| Error::io(root, "list", &error);
        for entry in super::fs::read_dir(root).map_err(failed)? {
            let entry = entry.map_err(failed)?;
            // A partition's name contains a dash. Others, such as `lost+found`, are not the store's.
            let dir = entry.path();
            let name = entry.file_name();
            if !name.to_string_lossy().contains('-') || !dir.is_dir() {
                continue;
            }
            for (path, _) in files_of(&dir)? {
                mode_only.give_path(&path)?;
            }
            let strict = true;
            mode_only.give(&dir, &open_dir(&dir)?, strict)?;
        }
        for (path, _) in files {
            mode_only.give_path(path)?;
        }
        Ok(())
    }

    fn give_path(&self, path: &Path) -> Result<()> {
        match super::fs::open(path, OpenMode::Read) {
            Ok(file) => self.give(path, &file, true),
            Err(error) if error.kind() == std::io::ErrorKind::NotFound => Ok(()),
            Err(error) => Err(Error::io(path, "open", &error)),
        }
    }

    /// Adds the rights of this mode to the store's own directory, which another account may have created. So each
    /// account that may read the files can also list and search it.
    fn add_rights_to_dir(&self, dir: &Path) -> Result<()> {
        let file = open_dir(dir)?;
        let current_mode = file.metadata().map_err(|error| Error::io(dir, "stat", &error))?.mode() & 0o777;
        Access { mode: self.mode | current_mode, ..PRIVATE }.give(dir, &file, true)
    }
}

/// Sets the user and the group of a file. A missing permission, or missing support, is not an error.
fn chown_if_permitted(file: &File, uid: Uid, gid: Gid) -> std::result::Result<(), Errno> {
    // If the user cannot be set, set at least the group: its members may need to read the file.
    let result =
        rustix::fs::fchown(file, Some(uid), Some(gid)).or_else(|_| rustix::fs::fchown(file, None, Some(gid)));
    match result {
        Err(Errno::PERM | Errno::INVAL | Errno::OPNOTSUPP) => Ok(()),
        result => result,
    }
}

/// Returns the user and the group of a directory if this process runs as root and the directory belongs to another
/// user.
fn owner_for_root(dir: &Path) -> Option<(u32, u32)> {
    if !rustix::process::geteuid().is_root() {
        return None;
    }
    let meta = std::fs::metadata(dir).ok()?;
    if meta.uid() == 0 { None } else { Some((meta.uid(), meta.gid())) }
}

/// Returns the mode of a directory whose files have this mode, so that their readers can list it.
fn dir_mode(mode: u32) -> u32 {
    mode | (mode & 0o444) >> 2
}

fn open_dir(dir: &Path) -> Result<File> {
    super::fs::open_dir(dir).map_err(|error| Error::io(dir, "open directory", &error))
}

/// Returns the regular files in a directory. The lock file may belong to another account, and is left out.
fn files_of(dir: &Path) -> Result<Vec<(PathBuf, Metadata)>> {
    let failed = |error| Error::io(dir, "list", &error);
    let mut files = Vec::new();
    for entry in super::fs::read_dir(dir).map_err(failed)? {
        let entry = entry.map_err(failed)?;
        if !entry.file_type().map_err(failed)?.is_file() || entry.file_name() == ".lock" {
            continue;
        }
        match entry.metadata() {
            Err(error) if error.kind() == std::io::ErrorKind::NotFound => {}
            meta => files.push((entry.path(), meta.map_err(failed)?)),
        }
    }
    Ok(files)
}

/// Returns the most common combination of owner, mode and ACL among `files`, some of which other accounts may have
/// written.
fn most_common(files: &[(PathBuf, Metadata)]) -> Result<Option<Access>> {
    let mut counts = SortedMap::new();
    for (path, meta) in files {
        // The owner must be able to write the files, and none of them is executable.
        let mode = meta.mode() & 0o666 | PRIVATE.mode;
        // Without group bits an ACL grants no rights, so it is not read.
        let has_group_bits = mode & 0o070 != 0;
        let acl = if has_group_bits { Acl::of(path) } else { Ok(None) };
        let acl = match acl {
            Err(error) if error.kind() == std::io::ErrorKind::NotFound => continue,
            acl => acl.map_err(|error| Error::io(path, "read the ACL of", &error))?,
        };
        // With an ACL, the group bits of the mode are its mask. Reduce them to the real rights of the group.
        let mode = acl.as_ref().map_or(mode, |acl| acl.narrow(mode));
        *counts.entry((meta.uid(), meta.gid(), mode, acl)).or_insert(0_u32) += 1;
    }
    let most = counts.into_iter().max_by_key(|(_, count)| *count);
    Ok(most.map(|((uid, gid, mode, acl), _)| Access { owner: Some((uid, gid)), mode, acl }))
}
