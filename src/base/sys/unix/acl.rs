//! The access control lists of Linux, which give single accounts rights to a file: see acl(5).
//!
//! If a file has an ACL, the group bits of its mode are the ACL's mask, and not the rights of the group. So that mode
//! must not be given to another file without the ACL.

use std::fs::File;
use std::io;
use std::path::Path;

const VERSION: [u8; 4] = 2_u32.to_le_bytes();

// The tags of entries, in the order in which they are stored.
const OWNER: u16 = 0x01;
const USER: u16 = 0x02;
const GROUP: u16 = 0x04;

const READ_WRITE: u16 = 0o6;

#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
struct Entry {
    tag: u16,
    id: u32,
    rights: u16,
}

/// An ACL, normalized so that the owner may read and write, and no account may execute.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(super) struct Acl(Vec<Entry>);

impl Acl {
    /// Reads the ACL of a file, and normalizes it: the owner may read and write, and no account may execute. Returns
    /// `None` if the file has no ACL.
    pub(super) fn of(path: &Path) -> io::Result<Option<Acl>> {
        let Some(bytes) = attribute::get(path)? else { return Ok(None) };
        // After the version, each entry has 8 little-endian bytes: the tag (2), the rights (2) and the id (4).
        let (entries, _) = bytes.strip_prefix(&VERSION).ok_or(io::ErrorKind::InvalidData)?.as_chunks::<8>();
        let entries = entries.iter().map(|&[t0, t1, rights, _, id @ ..]| {
            let tag = u16::from_le_bytes([t0, t1]);
            let rights = if tag == OWNER { READ_WRITE } else { u16::from(rights) & READ_WRITE };
            Entry { tag, id: u32::from_le_bytes(id), rights }
        });
        Ok(Some(Acl(entries.collect())))
    }

    /// Returns `mode` with its group bits reduced to the rights that this ACL gives the owning group.
    pub(super) fn narrow(&self, mode: u32) -> u32 {
        let group = self.0.iter().find(|entry| entry.tag == GROUP).map_or(0, |entry| entry.rights);
        mode & (0o707 | u32::from(group) << 3)
    }

    /// Gives a file this ACL, which also sets its mode. If `extra_user` is given, that user gets an additional entry to
    /// read and write.
    pub(super) fn give(&self, file: &File, is_dir: bool, extra_user: Option<u32>) -> io::Result<()> {
        let mut entries = self.0.clone();
        if let Some(id) = extra_user {
            entries.retain(|entry| (entry.tag, entry.id) != (USER, id));
            let added = Entry { tag: USER, id, rights: READ_WRITE };
            entries.insert(entries.partition_point(|entry| *entry < added), added);
        }
        let mut bytes = VERSION.to_vec();
        for Entry { tag, id, rights } in entries {
            // An account that may read a directory may also search it.
            let rights = if is_dir { rights | rights >> 2 } else { rights };
            bytes.extend([tag.to_le_bytes(), rights.to_le_bytes()].as_flattened());
            bytes.extend(id.to_le_bytes());
        }
        attribute::set(file, &bytes)
    }
}

#[cfg(target_os = "linux")]
mod attribute {
    use rustix::fs::{XattrFlags, fsetxattr, lgetxattr};
    use rustix::io::Errno;

    use super::{File, Path, io};

    const NAME: &str = "system.posix_acl_access";

    /// The kernel allows no longer attribute.
    const BYTES_MAX: usize = 64 * 1024;

    pub(super) fn get(path: &Path) -> io::Result<Option<Vec<u8>>> {
        let mut bytes = vec![0; BYTES_MAX];
        match lgetxattr(path, NAME, &mut bytes[..]) {
            Ok(len) => Ok(Some(bytes[..len].to_vec())),
            Err(Errno::NODATA | Errno::OPNOTSUPP | Errno::NOSYS) => Ok(None),
            Err(errno) => Err(errno.into()),
        }
    }

    pub(super) fn set(file: &File, bytes: &[u8]) -> io::Result<()> {
        Ok(fsetxattr(file, NAME, bytes, XattrFlags::empty())?)
    }
}

#[cfg(not(target_os = "linux"))]
mod attribute {
    use super::{File, Path, io};

    pub(super) fn get(_: &Path) -> io::Result<Option<Vec<u8>>> {
        Ok(None)
    }

    pub(super) fn set(_: &File, _: &[u8]) -> io::Result<()> {
        Err(io::ErrorKind::Unsupported.into())
    }
}
