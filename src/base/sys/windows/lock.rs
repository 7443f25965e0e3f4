//! The locks on a lock file and on a directory.
//!
//! A broker locks all bytes of its lock file. Other processes cannot read locked bytes, so a store locks only two bytes
//! far after the name of the holder.

use std::fs::File;
use std::io;
use std::os::windows::io::{AsRawHandle, HandleOrNull, OwnedHandle};
use std::path::Path;
use std::time::Duration;

use windows_sys::Win32::Foundation::{ERROR_ACCESS_DENIED, ERROR_ALREADY_EXISTS, ERROR_LOCK_VIOLATION};
use windows_sys::Win32::Storage::FileSystem::{
    LOCKFILE_EXCLUSIVE_LOCK, LOCKFILE_FAIL_IMMEDIATELY, LockFileEx, SYNCHRONIZE, UnlockFile,
};
use windows_sys::Win32::System::IO::OVERLAPPED;
use windows_sys::Win32::System::Threading::{CreateEventW, OpenEventW};

use crate::base::sys::{DirInUse, DirUse, Locking};

/// The process that locks this byte owns the directory.
const OWNER_BYTE: u32 = 1 << 30;

/// The owner locks this byte too. On Windows the only way to test a lock is to take it, and readers test this byte, so
/// that they are never mistaken for an owner.
const PROBED_BYTE: u32 = OWNER_BYTE + 1;

/// How long an owner waits for readers to release that byte, in milliseconds.
const PATIENCE_MS: u32 = 1_000;

/// Locks one byte without waiting. Returns false if another handle has locked it.
fn lock_byte(file: &File, byte: u32, flags: u32) -> io::Result<bool> {
    let mut place = OVERLAPPED::default();
    place.Anonymous.Anonymous.Offset = byte;
    let flags = flags | LOCKFILE_FAIL_IMMEDIATELY;
    // SAFETY: the handle is open and not asynchronous, so `place` is only used during the call.
    // The arguments after `flags` are a reserved 0, and the length of one byte as its low and its high 32 bits.
    if unsafe { LockFileEx(file.as_raw_handle(), flags, 0, 1, 0, &raw mut place) } != 0 {
        return Ok(true);
    }
    if last_error_is(ERROR_LOCK_VIOLATION) { Ok(false) } else { Err(io::Error::last_os_error()) }
}

fn unlock_byte(file: &File, byte: u32) {
    // SAFETY: the handle is open, and the other arguments are numbers.
    unsafe { UnlockFile(file.as_raw_handle(), byte, 0, 1, 0) };
}

fn last_error_is(code: u32) -> bool {
    io::Error::last_os_error().raw_os_error() == Some(code.cast_signed())
}

/// Locks a lock file until [`unlock`] is called or the process ends. Does not wait for another owner.
pub(crate) fn try_lock(file: &File) -> io::Result<Locking> {
    // The owner locks two bytes. `OWNER_BYTE` decides who the owner is. Readers test for an owner by locking
    // `PROBED_BYTE`, so they are never mistaken for one.
    if !lock_byte(file, OWNER_BYTE, LOCKFILE_EXCLUSIVE_LOCK)? {
        return Ok(Locking::Refused);
    }
    // A reader holds `PROBED_BYTE` only for a moment, so retry. If it stays locked, another program has it.
    for _ in 0..PATIENCE_MS {
        if lock_byte(file, PROBED_BYTE, LOCKFILE_EXCLUSIVE_LOCK)? {
            return Ok(Locking::Taken);
        }
        std::thread::sleep(Duration::from_millis(1));
    }
    unlock_byte(file, OWNER_BYTE);
    Ok(Locking::RefusedByOtherProgram)
}

/// Releases the lock at once. After a handle is closed, the system may take its time.
pub(crate) fn unlock(file: &File) {
    unlock_byte(file, PROBED_BYTE);
    unlock_byte(file, OWNER_BYTE);
}

/// Returns true if a store or a broker has locked the file through another handle.
pub(crate) fn is_locked(file: &File) -> io::Result<bool> {
    let is_free = lock_byte(file, PROBED_BYTE, 0)?;
    if is_free {
        unlock_byte(file, PROBED_BYTE);
    }
    Ok(!is_free)
}

/// A lock on a directory for one use, on this machine. Windows cannot lock directories, so it is an event object whose
/// name contains the id of the directory. The object exists as long as a process has it open.
#[derive(Debug)]
pub(crate) struct Claim {
    _event: OwnedHandle,
}

impl Claim {
    /// Locks `dir` for the purpose `use_`. Windows cannot lock directories, so the lock is a named event object, whose
    /// name has the directory's id and the purpose. Fails if the object of a conflicting purpose exists. Returns `None`
    /// if such objects are not available.
    pub(crate) fn take(dir: &Path, use_: DirUse) -> Result<Option<Claim>, DirInUse> {
        let Ok(info) = super::fs::info_of_target(dir) else { return Ok(None) };
        let name = |use_: DirUse| event_name(info.id, use_ as u8);
        // Only the existence of the event matters, so it is created below with default security (null), automatic reset
        // (0) and unsignaled (0).
        let own_name = name(use_);
        // SAFETY: the name ends with a zero and outlives the call. The result is null or a new handle.
        let event =
            unsafe { HandleOrNull::from_raw_handle(CreateEventW(std::ptr::null(), 0, 0, own_name.as_ptr())) };
        // The call above has created the object of this use, so only its error code says whether that existed before.
        let existed = last_error_is(ERROR_ALREADY_EXISTS);
        let is_used = |conflicting_use: &DirUse| {
            if *conflicting_use == use_ { existed } else { exists(&name(*conflicting_use)) }
        };
        match OwnedHandle::try_from(event) {
            Ok(_) if use_.conflicts().iter().any(is_used) => Err(DirInUse),
            Ok(event) => Ok(Some(Claim { _event: event })),
            // The creation has failed. That happens if another account owns the object, which counts as a conflict
            // below. But in a sandbox every name looks like such an object, even `NO_USE`, which no process creates.
            Err(_) if exists(&event_name(info.id, NO_USE)) => Ok(None),
            Err(_) if use_.conflicts().iter().any(|conflicting_use| exists(&name(*conflicting_use))) => {
                Err(DirInUse)
            }
            Err(_) => Ok(None),
        }
    }

    /// Returns true if a store has locked this directory as its root. It does not disturb that store.
    pub(crate) fn is_taken_by_store(dir: &Path) -> bool {
        super::fs::info_of_target(dir).is_ok_and(|info| {
            exists(&event_name(info.id, DirUse::Store as u8)) && !exists(&event_name(info.id, NO_USE))
        })
    }

    /// Does nothing: the directory is released when this is dropped, and no other process has a copy of it.
    pub(crate) fn release(&self) {}
}

/// A number that no [`DirUse`] has.
const NO_USE: u8 = u8::MAX;

fn event_name(dir: (u64, u64), use_: u8) -> Vec<u16> {
    format!("Global\\logstead-{:x}-{:x}-{use_}\0", dir.0, dir.1).encode_utf16().collect()
}

/// Returns true if an event object has this name, which ends with a zero.
fn exists(name: &[u16]) -> bool {
    // SAFETY: the name ends with a zero and outlives the call. The result is null or a new handle.
    let event = unsafe { HandleOrNull::from_raw_handle(OpenEventW(SYNCHRONIZE, 0, name.as_ptr())) };
    // The objects of other accounts cannot be opened.
    let is_foreign = last_error_is(ERROR_ACCESS_DENIED);
    OwnedHandle::try_from(event).is_ok() || is_foreign
}

#[cfg(test)]
mod tests {
    use windows_sys::Win32::Security::{
        ACL, ACL_REVISION, InitializeAcl, InitializeSecurityDescriptor, SECURITY_ATTRIBUTES,
        SECURITY_DESCRIPTOR, SetSecurityDescriptorDacl,
    };

    use super::*;

    /// Creates an event that nobody may open. That is how the event of another account looks.
    fn foreign_event(name: &[u16]) -> OwnedHandle {
        let (mut nobody, mut descriptor) = ([0_u32; 2], SECURITY_DESCRIPTOR::default());
        let (list, descriptor) = (nobody.as_mut_ptr().cast::<ACL>(), (&raw mut descriptor).cast());
        let attributes = SECURITY_ATTRIBUTES {
            nLength: size_of::<SECURITY_ATTRIBUTES>() as u32,
            lpSecurityDescriptor: descriptor,
            bInheritHandle: 0,
        };
        // SAFETY: the list has room for its header, and all pointers outlive the calls.
        unsafe {
            assert_ne!(InitializeAcl(list, size_of::<ACL>() as u32, ACL_REVISION), 0);
            assert_ne!(InitializeSecurityDescriptor(descriptor, 1), 0);
            assert_ne!(SetSecurityDescriptorDacl(descriptor, 1, list, 0), 0);
            let event = CreateEventW(&raw const attributes, 0, 0, name.as_ptr());
            HandleOrNull::from_raw_handle(event).try_into().unwrap()
        }
    }

    #[test]
    fn a_directory_that_another_account_uses_is_refused() {
        let dir = tempfile::tempdir().unwrap();
        let id = crate::base::sys::fs::info_of_target(dir.path()).unwrap().id;
        for use_ in [DirUse::Store, DirUse::Linked, DirUse::HoldsLinked] {
            for other in use_.conflicts() {
                let event = foreign_event(&event_name(id, *other as u8));
                assert!(Claim::take(dir.path(), use_).is_err(), "{use_:?} beside {other:?}");
                drop(event);
                assert!(matches!(Claim::take(dir.path(), use_), Ok(Some(_))));
            }
        }
    }
}
