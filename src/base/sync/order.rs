//! The order in which a thread takes locks.
//!
//! Debug builds panic if a thread takes locks in another order, even if this causes no deadlock at that moment.
//! In release builds locks have no rank, and this check costs nothing.

/// The lock hierarchy: a thread that holds a lock may take only locks that are listed after it. Locks without a rank of
/// their own are [`Rank::Other`], and a thread holds only one of them at a time.
///
/// The right to sync a log (`log::flush::group_commit::LeaderGuard`) is no lock and is not checked. A thread may wait
/// for it while it holds locks up to [`Rank::FileNames`]. The thread that has it takes only locks after that one.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) enum Rank {
    /// The state of the streams of an event store, during an append: `events::heads`.
    EventHeads,
    /// The metrics that were exported last: `store::metrics_export`.
    #[cfg(feature = "metrics")]
    Exported,
    /// The keys of the subjects of a store, while one is created or deleted: `encryption::subjects`.
    #[cfg(feature = "encryption")]
    SubjectKeys,
    /// The permission to decide transactions: `txn::waves`.
    Decisions,
    /// The journal of a store, while it is created, emptied or removed: `store::journal`.
    Journal,
    /// The topics of a store, while one of them is created, changed or deleted.
    Catalog,
    /// The groups of a store, by name.
    Groups,
    /// The commits of a group: `group::GroupCell`.
    Commits,
    /// A compaction of a log: `log::compact`.
    Compaction,
    /// The queues of a producer for topics that were recreated after a deletion: `producer::by_topic`.
    LaterTopics,
    /// A partition, while it is opened or closed: `topic::Slot`.
    Partition,
    /// The frames of the journal, while they are removed: `log::journal::turnover`.
    Turnover,
    /// The transactional ids of a store: `txn`.
    TransactionalIds,
    /// The transaction of one transactional id: `txn::slot`. A thread that drains a queue takes it, and may do so while
    /// it has the right to sync a log. Its holder waits at most for a sync of `__transaction_state`, which has no
    /// queues.
    Transaction,
    /// The file names of closed segments, while they are removed or given to other files: `log::Log`. Retention holds
    /// this lock for several logs at once.
    FileNames,
    /// The maintenance of the indexes by keys and headers: `store::maintenance::index`.
    Indexer,
    /// The index of a log by keys and headers, while its files are merged: `log::key_index`.
    KeyMerge,
    /// The index of a log by keys and headers, during any change other than a merge.
    KeyIndex,
    /// The committed offsets that were read from a partition: `group::replay`.
    Replay,
    /// The decisions of the writer that a read-only store has read: `txn::follow`.
    Followed,
    /// The atomic publication of the outcomes of transactions: `log::producers::stable_offset`.
    Outcomes,
    /// The state of the writer's log, as a read-only store follows it: `log::follower`.
    Follow,
    /// The batches of a producer for a partition: `producer::queue`.
    PartitionQueue,
    /// The next frame of the journal, until it is published: `log::journal::commit`.
    Frame,
    /// The file with the unsettled ends of a log: `log::unsettled`.
    Unsettled,
    /// The right to encrypt the next records of a log: `log::encryption`.
    Encryption,
    /// The end of a log, while something is appended: `log::Tail`.
    LogEnd,
    /// The producers that have written to a log: `log::producers`.
    LogProducers,
    /// The offsets that have to be moved back because logs have lost records: `group::moving_back`.
    PendingMoves,
    /// The times of the last maintenance of groups, and what it has found: `group::maintenance`.
    GroupUpkeep,
    /// The members of a group: `group::coordinator`.
    Coordinator,
    /// The number of partitions that a named producer knows of a topic: `producer::resume`.
    Spread,
    /// The file that records how a topic has grown: `topic::growth::promise`.
    Growth,
    /// The files with the names of producers: `log::producers::names`.
    ProducerNames,
    /// The files with the recovery points and starts of logs: `store::Shared`.
    OffsetFiles,
    /// The logs that are watched for waiting readers: `log::follower::watcher`.
    Watcher,
    /// The logs of a store that have unsynced data: `log::flush::unsynced`.
    UnsyncedLogs,
    /// The segments that were read last in a read-only store: `log::follower`.
    RecentSegments,
    /// The segments of a log: `log::segments`.
    Segments,
    /// The index of a segment.
    SegmentIndex,
    /// The memory map of a segment: `segment::read`.
    SegmentMap,
    /// The queues of a producer with batches that wait for `linger.ms`: `producer::lingering`.
    Lingering,
    /// When partitions are checked next: `store::maintenance::checks`.
    Deadlines,
    /// The last failures of deleting segments: `store::maintenance::retention`.
    Cleaner,
    /// The files of the reserve for a full disk: `log::space::reserve`.
    Reserve,
    /// A two-step replacement of a file that is in use: `disk::tolerant`.
    Replacing,
    /// The directories that a disk has locked: `disk::writer`.
    DirLocks,
    /// The file descriptors of a disk: `disk::descriptors`.
    Descriptors,
    /// One file descriptor, while it is used.
    Descriptor,
    /// The lock files of the process: `disk::lock`.
    LockFiles,
    /// The entries of an index by key: `log::key_index`.
    KeyEntries,
    /// Every lock that is created without a rank.
    Other,
    /// The truncations of a store: `log::env::truncations`. Caches look them up under their own locks.
    Truncations,
    /// The files that the process has mapped: `disk::mmap`. Records keep maps, and may be dropped while
    /// any other lock is held.
    Mapped,
}

#[cfg(all(test, debug_assertions))]
pub(crate) use checked::locks_taken_by;
#[cfg(debug_assertions)]
pub(super) use checked::{Held, LockOrder, Ranks, held, hold};
#[cfg(not(debug_assertions))]
pub(super) use unchecked::{Held, LockOrder, Ranks, held, hold};

#[cfg(debug_assertions)]
mod checked {
    use std::cell::Cell;
    #[cfg(test)]
    use std::{cell::RefCell, panic::Location};

    use super::Rank;
    use crate::base::sync::thread_local;

    thread_local! {
        /// The ranks of the locks that this thread holds, one bit for each.
        static HELD: Cell<u64> = const { Cell::new(0) };
    }

    #[cfg(test)]
    thread_local! {
        /// Where this thread took locks.
        static TAKEN: RefCell<Vec<&'static Location<'static>>> = const { RefCell::new(Vec::new()) };
    }

    /// Runs a function, and returns the source locations at which it took locks.
    #[cfg(test)]
    pub(crate) fn locks_taken_by(run: impl FnOnce()) -> Vec<&'static Location<'static>> {
        TAKEN.with(RefCell::take);
        run();
        TAKEN.with(RefCell::take)
    }

    const _: () = assert!((Rank::Mapped as u32) < u64::BITS);

    /// One bit for each rank.
    pub(in crate::base::sync) type Ranks = u64;

    /// The ranks of the locks that this thread holds. A thread that is about to end holds none.
    pub(in crate::base::sync) fn held() -> Ranks {
        HELD.try_with(Cell::get).unwrap_or(0)
    }

    /// Sets the ranks that this thread counts as holding.
    pub(in crate::base::sync) fn hold(held: Ranks) {
        let _ = HELD.try_with(|cell| cell.set(held));
    }

    /// The rank of a lock.
    #[derive(Clone, Copy, Debug)]
    pub(in crate::base::sync) struct LockOrder(Rank);

    impl LockOrder {
        pub(in crate::base::sync) const fn new(rank: Rank) -> Self {
            LockOrder(rank)
        }

        /// Must be called before a thread waits for the lock. Panics if that violates the lock order.
        #[track_caller]
        pub(in crate::base::sync) fn check(self) {
            let may_hold_several = self.0 == Rank::FileNames;
            self.check_above(self.0 as u32 + u32::from(may_hold_several));
        }

        /// Must be called before a thread releases the lock temporarily, to wait for a condition.
        #[track_caller]
        pub(in crate::base::sync) fn check_wait(self) {
            self.check_above(self.0 as u32 + 1);
        }

        /// Panics if this thread holds a lock of the rank `lowest` or a later one.
        #[track_caller]
        fn check_above(self, lowest: u32) {
            let later = held().checked_shr(lowest).unwrap_or(0);
            assert!(
                later == 0,
                "{:?} is locked by a thread that holds a later lock: sync::Rank lists the order",
                self.0
            );
        }

        /// Records that this thread has taken the lock, until the result is dropped.
        #[track_caller]
        pub(in crate::base::sync) fn note(self) -> Held {
            #[cfg(test)]
            let _ = TAKEN.try_with(|taken| taken.borrow_mut().push(Location::caller()));
            let held = held();
            let bit = 1 << self.0 as u32;
            hold(held | bit);
            // If the thread already holds a lock of this rank, the bit stays with the guard of that first lock.
            Held(bit & !held)
        }
    }

    /// The rank bit of a lock that this thread holds. Dropping it clears the bit.
    #[derive(Debug)]
    pub(in crate::base::sync) struct Held(u64);

    impl Held {
        pub(in crate::base::sync) fn nothing() -> Self {
            Held(0)
        }
    }

    impl Drop for Held {
        fn drop(&mut self) {
            hold(held() & !self.0);
        }
    }
}

#[cfg(not(debug_assertions))]
mod unchecked {
    use super::Rank;

    pub(in crate::base::sync) type Ranks = ();

    pub(in crate::base::sync) fn held() -> Ranks {}

    pub(in crate::base::sync) fn hold((): Ranks) {}

    #[derive(Clone, Copy, Debug)]
    pub(in crate::base::sync) struct LockOrder;

    impl LockOrder {
        pub(in crate::base::sync) const fn new(_: Rank) -> Self {
            LockOrder
        }

        #[inline(always)]
        pub(in crate::base::sync) fn check(self) {}

        #[inline(always)]
        pub(in crate::base::sync) fn check_wait(self) {}

        #[inline(always)]
        pub(in crate::base::sync) fn note(self) -> Held {
            Held
        }
    }

    #[derive(Debug)]
    pub(in crate::base::sync) struct Held;

    impl Held {
        pub(in crate::base::sync) fn nothing() -> Self {
            Held
        }
    }
}

#[cfg(all(test, debug_assertions, not(logstead_shuttle)))]
mod tests {
    use super::Rank;
    use crate::base::sync::{Condvar, Mutex, RwLock};

    #[test]
    fn locks_are_taken_in_the_order_of_their_ranks() {
        let first = Mutex::ranked(Rank::PartitionQueue, ());
        let second = RwLock::ranked(Rank::LogEnd, ());
        let last = Mutex::new(());
        let held = (first.lock(), second.read(), last.lock());
        drop(held);
        drop((second.write(), last.lock()));
        drop(first.lock());
    }

    #[test]
    #[should_panic(expected = "PartitionQueue is locked by a thread that holds a later lock")]
    fn a_wrong_order_panics() {
        let first = Mutex::ranked(Rank::PartitionQueue, ());
        let second = RwLock::ranked(Rank::LogEnd, ());
        let _second = second.read();
        drop(first.lock());
    }

    #[test]
    #[should_panic(expected = "Other is locked by a thread that holds a later lock")]
    fn nothing_is_locked_under_a_lock_without_a_rank() {
        let one = Mutex::new(());
        let other = Mutex::new(());
        let _one = one.lock();
        drop(other.lock());
    }

    #[test]
    #[should_panic(expected = "PartitionQueue is locked by a thread that holds a later lock")]
    fn a_thread_waits_only_on_the_last_lock_that_it_took() {
        let first = Mutex::ranked(Rank::PartitionQueue, ());
        let second = Mutex::new(());
        let mut first = first.lock();
        let _second = second.lock();
        Condvar::new().wait_until(&mut first, std::time::Instant::now());
    }

    #[test]
    fn a_lock_that_is_only_tried_may_be_taken_in_any_order() {
        let first = Mutex::ranked(Rank::PartitionQueue, ());
        let second = Mutex::ranked(Rank::LogEnd, ());
        let _second = second.lock();
        assert!(first.try_lock().is_some());
    }
}
