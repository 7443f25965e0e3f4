//! Mutual exclusion between snapshot writes and erasures.
//!
//! Invariant: an erasure begins when no snapshot is being written, and none is written until it has ended. So it finds
//! all snapshots that can have the data of its events, and can remove them before these events. A snapshot writer never
//! waits: it skips the snapshot.

use crate::base::sync::{Condvar, Mutex};

#[derive(Debug, Default)]
pub(super) struct SnapshotGate {
    users: Mutex<Users>,
    written: Condvar,
}

#[derive(Debug, Default)]
struct Users {
    writers: usize,
    erasures: usize,
}

/// No erasure begins until this is dropped.
pub(super) struct Writing<'g>(&'g SnapshotGate);

/// No snapshot is written until this is dropped.
pub(super) struct Erasing<'g>(&'g SnapshotGate);

impl SnapshotGate {
    /// Returns `None` during an erasure.
    pub(super) fn begin_writing(&self) -> Option<Writing<'_>> {
        let mut users = self.users.lock();
        if users.erasures > 0 {
            return None;
        }
        users.writers += 1;
        Some(Writing(self))
    }

    /// Blocks new snapshot writes, and waits for those in progress.
    pub(super) fn begin_erasing(&self) -> Erasing<'_> {
        let mut users = self.users.lock();
        users.erasures += 1;
        while users.writers > 0 {
            self.written.wait(&mut users);
        }
        Erasing(self)
    }
}

impl Drop for Writing<'_> {
    fn drop(&mut self) {
        self.0.users.lock().writers -= 1;
        self.0.written.notify_all();
    }
}

impl Drop for Erasing<'_> {
    fn drop(&mut self) {
        self.0.users.lock().erasures -= 1;
    }
}
