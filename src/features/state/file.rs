//! The file of a database. It is accessed through `disk`, like every other file, and has one user at a time.

use std::io;
use std::path::PathBuf;
use std::time::Duration;

use parking_lot::{Condvar, Mutex};
use redb::{BackendError, StorageBackend};

use crate::base::sync::Arc;
use crate::wall::{File, Open, PartitionDirectory, remove_if_exists};
use crate::{Error, ErrorKind, Partition, Result};

/// The name of the file in the directory of a partition. A broker ignores it.
const FILE_NAME: &str = "logstead-state";

/// The identity of the topic, and the partition, of each file that is in use.
static LEASED: Mutex<Vec<(usize, i32)>> = Mutex::new(Vec::new());
static RELEASED: Condvar = Condvar::new();

/// The exclusive right to use the file of a partition in this process. The lock of the store keeps other processes out.
pub(super) struct FileLease {
    pub(super) partition: Partition,
    pub(super) path: PathBuf,
    dir: PartitionDirectory,
    /// The first I/O error. It is kept because redb reports later failures without their cause.
    failure: Arc<Mutex<Option<Error>>>,
}

fn id(partition: &Partition) -> (usize, i32) {
    (partition.topic().identity(), partition.number())
}

/// Removes the file of a partition durably. Waits up to `patience` for a user that is closing it.
#[cfg(feature = "events")]
pub(crate) fn remove_database(partition: &Partition, patience: Duration) -> Result<()> {
    let lease = FileLease::take(partition, patience)?;
    lease.remove()?;
    lease.dir.storage.sync_dir(&lease.dir.path)
}

impl FileLease {
    /// Takes the lease on the file of a partition. Waits up to `patience` for its current user, and then fails.
    pub(super) fn take(partition: &Partition, patience: Duration) -> Result<FileLease> {
        let topic = partition.topic();
        let dir = partition.directory()?;
        let path = dir.path.join(FILE_NAME);
        let mut leased = LEASED.lock();
        RELEASED.wait_while_for(&mut leased, |leased| leased.contains(&id(partition)), patience);
        if leased.contains(&id(partition)) {
            let why = "its database is in use by another handle; clone that handle, or drop it first";
            return Err(ErrorKind::InvalidTopic { topic: topic.name().to_owned(), why }.into());
        }
        leased.push(id(partition));
        Ok(FileLease { partition: partition.clone(), path, dir, failure: Arc::default() })
    }

    pub(super) fn open(&self, how: Open) -> Result<Backend> {
        self.dir.check_writable()?;
        let file = self.dir.storage.open(&self.path, how)?;
        *self.failure.lock() = None;
        Ok(Backend { file, dir: self.dir.clone(), failure: Arc::clone(&self.failure) })
    }

    pub(super) fn remove(&self) -> Result<()> {
        self.dir.check_writable()?;
        remove_if_exists(self.dir.storage.as_ref(), &self.path).map(drop)
    }

    pub(super) fn failure(&self) -> Option<Error> {
        self.failure.lock().clone()
    }
}

impl Drop for FileLease {
    fn drop(&mut self) {
        LEASED.lock().retain(|leased| *leased != id(&self.partition));
        RELEASED.notify_all();
    }
}

#[derive(Debug)]
pub(super) struct Backend {
    file: Arc<dyn File>,
    dir: PartitionDirectory,
    failure: Arc<Mutex<Option<Error>>>,
}

impl Backend {
    /// Converts an error for redb, and keeps the first one for [`FileLease::failure()`].
    fn report<T>(&self, result: Result<T>) -> Result<T, BackendError> {
        result.map_err(|error| {
            self.failure.lock().get_or_insert_with(|| error.clone());
            BackendError::Other(Box::new(error))
        })
    }

    /// Runs a change of the file, if the partition is still writable.
    fn change(&self, change: impl FnOnce() -> Result<()>) -> Result<(), BackendError> {
        self.report(self.dir.check_writable().and_then(|()| change()))
    }
}

impl StorageBackend for Backend {
    fn len(&self) -> Result<u64, BackendError> {
        self.report(self.file.len())
    }

    fn read(&self, offset: u64, out: &mut [u8]) -> Result<(), BackendError> {
        if self.report(self.file.read_at(out, offset))? == out.len() {
            Ok(())
        } else {
            Err(io::Error::from(io::ErrorKind::UnexpectedEof).into())
        }
    }

    fn set_len(&self, len: u64) -> Result<(), BackendError> {
        self.change(|| self.file.set_len(len))
    }

    fn sync_data(&self) -> Result<(), BackendError> {
        self.change(|| self.file.sync_data())
    }

    fn write(&self, offset: u64, data: &[u8]) -> Result<(), BackendError> {
        // A lost write fails the checksums of the next open, so the descriptor need not stay open until the sync.
        self.change(|| self.file.write_hint(data, offset))
    }
}
