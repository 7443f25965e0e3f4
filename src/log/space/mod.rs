//! The rules for space: what a store may write when a queue, the store or its disk is full. `docs/reference.md` has the
//! promises to users. The fractions in these modules are no promises.
//!
//! | file | decides |
//! |---|---|
//! | `quota` | the size limits of the store, and what counts for them |
//! | `measure` | when the disk is queried, and when space is freed |
//! | `purpose` | which writes may exceed a limit |
//! | `capacity` | whether one batch fits, and how space is freed for it |
//! | `capacity::claim` | what a sender does if it does not fit; all senders enter here |
//! | `capacity::bounded` | which topics are exempt from the default headroom, because their own limit fits |
//! | `capacity::replaced` | whether a limit puts a compaction off, and by how much the topic may exceed it instead |
//! | `queues` | which groups read a queue, and when they commit early |
//! | `reserve` | the space that is kept for a file system that refuses writes |
//!
//! A record meets these checks on its way. They run at different times and under different locks, and no size limit
//! refuses a batch that it has accepted.
//!
//! | when | check | on refusal |
//! |---|---|---|
//! | `send` | the limit of the queue, `max_store_bytes`, the headroom | frees space, waits or fails |
//! | `send` | `buffer.memory` | drains or waits |
//! | around the write | the reserve | releases a part of it and retries, or fails |
//! | with the tail locked | the ceiling of a buffer, the window of unsynced bytes | `AppendOutcome::MustWait` |

pub(super) mod capacity;
mod measure;
pub(super) mod purpose;
mod queues;
mod quota;
pub(crate) mod reserve;

use std::path::Path;

use crate::base::error::Result;
use crate::base::failures::Failures;
use crate::base::sync::{Arc, Mutex};
use crate::disk::Storage;
use capacity::wait::WaitingSenders;
use measure::Refusal;
use purpose::Purpose;
use queues::Queues;
use quota::Quota;
use reserve::Reserve;

/// The state of these rules that all logs of a store share. Only `log` and `store` use its fields.
pub(crate) struct StoreSpace {
    pub(crate) quota: Arc<Quota>,
    pub(crate) reserve: Reserve,
    pub(super) queues: Queues,
    pub(crate) senders: WaitingSenders,
    /// `None` unless the store's failures list a refusal.
    refusal: Mutex<Option<Refusal>>,
}

impl StoreSpace {
    /// `disk` is `None` for a store that needs no reserve, because it is read-only or in memory.
    pub(super) fn new(disk: Option<&Arc<dyn Storage>>, root: &Path, failures: &Failures) -> StoreSpace {
        let quota = Arc::new(Quota::default());
        let reserve = Reserve::new(disk, root, failures, &quota);
        StoreSpace {
            quota,
            reserve,
            queues: Queues::default(),
            senders: WaitingSenders::default(),
            refusal: Mutex::default(),
        }
    }

    /// See [`Reserve::write`].
    #[inline]
    pub(crate) fn with_reserve<T>(
        &self,
        purpose: Purpose<'_>,
        write: impl FnMut() -> Result<T>,
    ) -> Result<T> {
        self.reserve.write(purpose, write)
    }

    /// See [`Reserve::keep_for_inbox`].
    pub(crate) fn keep_reserve_for_inbox(&self) -> Result<()> {
        self.reserve.keep_for_inbox()
    }

    /// Returns a number that changes whenever the store frees space.
    #[inline]
    pub(crate) fn removals(&self) -> u64 {
        self.quota.removals()
    }

    /// See [`Quota::hold`].
    pub(crate) fn hold_deleted(&self) {
        self.quota.hold();
    }

    /// See [`Quota::release`].
    pub(crate) fn release_deleted(&self) -> bool {
        self.quota.release()
    }
}
