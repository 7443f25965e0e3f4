//! The object storage in which an archive is kept.

use std::io;
use std::ops::Range;
use std::sync::Arc;

use crate::base::random::random_bytes;

/// Named objects that never change, such as the files of a [`Directory`](super::Directory) or the objects of a bucket.
///
/// A name is a folder, a slash, and lowercase letters, digits and dashes: `rounds/00000000000000000001`. The methods
/// are called from several threads. An archiver calls them on threads of its own, and stops waiting after
/// [`ArchiveConfig::timeout`](super::ArchiveConfig::timeout).
///
/// A request that fails is repeated five times within about a second, unless its kind of error is permanent.
/// Return [`io::ErrorKind::StorageFull`] if the storage is full. The archiver then deletes old history.
pub trait Objects: Send + Sync + 'static {
    /// Returns where the objects are, for errors and metrics. It must not contain secrets.
    fn location(&self) -> String;

    /// Creates an object. Others see all of it or nothing, and it is durable when this returns.
    ///
    /// # Errors
    /// Must return [`io::ErrorKind::AlreadyExists`] and change nothing if the name exists, even if two calls race.
    fn put_new(&self, name: &str, bytes: &[u8]) -> io::Result<()>;

    /// Returns the bytes of an object in a range that is not empty, as far as the object reaches.
    ///
    /// After a put has failed or timed out, the archiver calls this to learn whether the object was stored. So if this
    /// finds such an object, it must be durable.
    ///
    /// # Errors
    /// Must return [`io::ErrorKind::NotFound`] if there is no such object.
    fn get(&self, name: &str, range: Range<u64>) -> io::Result<Vec<u8>>;

    /// Returns the names of the objects in a folder, without the folder, in any order. An unknown folder is empty.
    /// Objects that are put or deleted during the call may be missing.
    ///
    /// # Errors
    /// Returns an error if the list may lack other objects.
    fn list(&self, folder: &str) -> io::Result<Vec<String>>;

    /// Deletes an object, durably.
    ///
    /// # Errors
    /// A missing object is no error.
    fn delete(&self, name: &str) -> io::Result<()>;
}

impl<T: Objects + ?Sized> Objects for Arc<T> {
    fn location(&self) -> String {
        T::location(self)
    }

    fn put_new(&self, name: &str, bytes: &[u8]) -> io::Result<()> {
        T::put_new(self, name, bytes)
    }

    fn get(&self, name: &str, range: Range<u64>) -> io::Result<Vec<u8>> {
        T::get(self, name, range)
    }

    fn list(&self, folder: &str) -> io::Result<Vec<String>> {
        T::list(self, folder)
    }

    fn delete(&self, name: &str) -> io::Result<()> {
        T::delete(self, name)
    }
}

/// Returns a random id for the name of an object, so that concurrent writers do not collide.
pub(super) fn random_id() -> crate::Result<u64> {
    random_bytes().map(u64::from_ne_bytes)
}

/// Returns whether `name` is a [`random_id`] as it appears in names: 16 hexadecimal digits.
pub(super) fn is_random_id(name: &str) -> bool {
    u64::from_str_radix(name, 16).is_ok_and(|id| format!("{id:016x}") == name)
}
