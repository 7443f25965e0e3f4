//! The interface that each compared log implements, and the list of these logs.

use std::path::Path;

#[cfg(feature = "krabka-log")]
use super::krabka;
use super::{blocking, kv, ours, raw, tokio_logs};

/// How a log is opened.
#[derive(Clone, Copy, PartialEq)]
pub enum Mode {
    /// An append is acknowledged without a sync. Where the record is then depends on the log.
    Relaxed,
    /// An append is acknowledged when it is synced to the device.
    Durable,
}

/// The place of a record when a relaxed append returns.
#[derive(Clone, Copy, PartialEq)]
pub enum Place {
    /// A kill loses it.
    Process,
    /// A power loss loses it.
    PageCache,
    Device,
}

/// Passes the payloads that were added since the last call to the given function.
pub type Follower<'l> = Box<dyn FnMut(&mut dyn FnMut(&[u8])) + 'l>;

/// An open log. Logs whose methods need `&mut` are behind a mutex.
pub trait Peer: Send + Sync {
    /// Appends records without a sync.
    fn append(&self, batch: &[&[u8]]);
    /// Appends one record and returns when it is synced. Many threads call this at the same time.
    fn append_durable(&self, value: &[u8]);
    /// Writes everything to the operating system. This is part of the measured time.
    fn hand_over(&self) {}
    /// Makes all records visible to readers. This is not part of the measured time.
    fn settle(&self) {}
    /// Reads everything in order and looks at the last byte of each record. Returns the number of records.
    fn scan(&self) -> u64 {
        0
    }
    /// Whether the log has this number of records.
    fn holds(&self, count: u64) -> bool {
        self.scan() == count
    }
    /// Collects what the caller needs for random reads. This is not part of the measured time.
    fn prepare_reads(&self) {}
    /// Reads one record by its number. Returns its length.
    fn get(&self, _index: u64) -> usize {
        0
    }
    /// Returns a reader at the start of the log. It runs on another thread than the appends.
    fn follow(&self) -> Follower<'_> {
        unreachable!("`can.follow` says so")
    }
    fn close(self: Box<Self>);
}

/// The description of a log in the notes, and how to open it.
pub struct About {
    pub name: &'static str,
    pub open: fn(&Path, Mode) -> Box<dyn Peer>,
    /// The checksum, and whether readers verify it.
    pub checksum: &'static str,
    pub place: Place,
    /// The details of `place`.
    pub relaxed: &'static str,
    pub durable: &'static str,
    /// How a record is found by its number.
    pub index: &'static str,
    pub can: Can,
}

/// Tells whether an operation can be measured with a log, and if not, why.
#[derive(Clone, Copy)]
pub struct Can {
    pub durable: Result<(), &'static str>,
    pub scan: Result<(), &'static str>,
    pub get: Result<(), &'static str>,
    pub follow: Result<(), &'static str>,
}

pub const ALL: Can = Can { durable: Ok(()), scan: Ok(()), get: Ok(()), follow: Ok(()) };
const AFTER_SYNC: Result<(), &str> = Err("readers see only synced records");
const OF_ITS_OWN: Result<(), &str> = Err("a reader cannot continue where it stopped");
const ONLY_APPENDS: Result<(), &str> = Err("it is compared for appends");
const NEVER_SYNCS: Result<(), &str> = Err("no durable append");

pub fn all() -> Vec<About> {
    let mut peers = vec![
        About {
            name: "logstead",
            open: ours::producer,
            checksum: "CRC-32C per batch, checked on read",
            place: Place::Process,
            relaxed: "in the producer's memory for up to 5 ms, then the page cache",
            durable: "fdatasync, grouped",
            index: "sparse, 4 KiB",
            can: ALL,
        },
        About {
            name: "logstead-send-all",
            open: ours::send_all,
            checksum: "CRC-32C per batch, checked on read",
            place: Place::PageCache,
            relaxed: "page cache, one write per call and partition",
            durable: "fdatasync, grouped",
            index: "sparse, 4 KiB",
            can: Can { durable: ONLY_APPENDS, scan: ONLY_APPENDS, get: ONLY_APPENDS, follow: ONLY_APPENDS },
        },
        About {
            name: "logstead-partition",
            open: ours::partition,
            checksum: "CRC-32C per batch, checked on read",
            place: Place::PageCache,
            relaxed: "page cache, one write per call",
            durable: "fdatasync, grouped",
            index: "sparse, 4 KiB",
            can: ALL,
        },
        About {
            name: "plain file",
            open: raw::open,
            checksum: "CRC-32C per record, checked on read",
            place: Place::PageCache,
            relaxed: "page cache, one write per call",
            durable: "fdatasync per call, one at a time",
            index: "computed, since all records have the same size",
            can: ALL,
        },
        About {
            name: "commitlog",
            open: blocking::commitlog,
            checksum: "CRC-32C per message, checked by the benchmark on scan",
            place: Place::PageCache,
            relaxed: "page cache, one write per call",
            durable: "none",
            index: "dense",
            can: Can { durable: NEVER_SYNCS, ..ALL },
        },
        About {
            name: "seglog",
            open: blocking::seglog,
            checksum: "CRC-32C per record, checked on read",
            place: Place::Process,
            relaxed: "user-space buffer, lost on kill",
            durable: "fdatasync, one at a time",
            index: "none: the caller keeps byte offsets",
            can: Can { follow: AFTER_SYNC, ..ALL },
        },
        About {
            name: "khata-rs",
            open: blocking::khata,
            checksum: "CRC-16 per message, not checked on scan",
            place: Place::PageCache,
            relaxed: "page cache, through a map of fixed size",
            durable: "msync per call, one at a time",
            index: "sparse, in memory",
            can: Can { scan: ONLY_APPENDS, get: ONLY_APPENDS, follow: ONLY_APPENDS, ..ALL },
        },
        About {
            name: "wal-db",
            open: blocking::wal_db,
            checksum: "CRC-32C per record, checked on read",
            place: Place::PageCache,
            relaxed: "page cache, one write per record",
            durable: "fdatasync, grouped",
            index: "none: the caller keeps byte offsets",
            can: Can { follow: OF_ITS_OWN, ..ALL },
        },
        About {
            name: "logdb",
            open: blocking::logdb,
            checksum: "CRC-32C per record; damaged records are skipped",
            place: Place::Process,
            relaxed: "ring buffer in memory, lost on kill; syncing is off",
            durable: "fdatasync, grouped",
            index: "sparse, read again for each get",
            can: Can { follow: AFTER_SYNC, ..ALL },
        },
        About {
            name: "tephra",
            open: blocking::tephra,
            checksum: "CRC-32 per record, checked on read",
            place: Place::Process,
            relaxed: "queue in memory, lost on kill; synced later, in groups",
            durable: "fdatasync, grouped",
            index: "dense in memory, and by type",
            can: Can { follow: AFTER_SYNC, ..ALL },
        },
        About {
            name: "okaywal",
            open: blocking::okaywal,
            checksum: "CRC-32C per chunk",
            place: Place::Device,
            relaxed: "none: every commit is synced",
            durable: "fsync, shared",
            index: "none: it reads only during recovery",
            can: Can {
                scan: Err("it reads only during recovery"),
                get: Err("no random read"),
                follow: Err("it reads only during recovery"),
                ..ALL
            },
        },
        About {
            name: "mrecordlog",
            open: tokio_logs::mrecordlog,
            checksum: "CRC-32 per frame, checked at open only",
            place: Place::Process,
            relaxed: "user-space buffer, lost on kill; all records stay in memory",
            durable: "none: its sync does not reach the device",
            index: "all in memory, with the records",
            can: Can { durable: NEVER_SYNCS, ..ALL },
        },
        About {
            name: "kafko",
            open: tokio_logs::kafko,
            checksum: "CRC-32 per record, checked on read",
            place: Place::PageCache,
            relaxed: "page cache, one write per call",
            durable: "fdatasync of log and index per call, one at a time",
            index: "sparse, 4 KiB; each read copies the rest of the segment",
            can: Can {
                scan: Err("each read copies the rest of the segment"),
                follow: Err("each read copies the rest of the segment"),
                ..ALL
            },
        },
        About {
            name: "raft-engine",
            open: blocking::raft_engine,
            checksum: "CRC-32 per batch, checked on read",
            place: Place::PageCache,
            relaxed: "page cache",
            durable: "fdatasync, grouped",
            index: "all in memory",
            can: ALL,
        },
        About {
            name: "LMDB",
            open: kv::lmdb,
            checksum: "none",
            place: Place::PageCache,
            relaxed: "map, NOSYNC: a system crash can corrupt it",
            durable: "fdatasync per transaction",
            index: "B-tree",
            can: ALL,
        },
        About {
            name: "redb",
            open: kv::redb,
            checksum: "per page, checked only at recovery",
            place: Place::Process,
            relaxed: "memory until a durable commit",
            durable: "fsync per transaction",
            index: "B-tree",
            can: ALL,
        },
        About {
            name: "fjall",
            open: kv::fjall,
            checksum: "XXH3, checked on read",
            place: Place::PageCache,
            relaxed: "page cache (journal)",
            durable: "fdatasync, one at a time",
            index: "LSM",
            can: ALL,
        },
        About {
            name: "SQLite",
            open: kv::sqlite,
            checksum: "write-ahead frames only",
            place: Place::PageCache,
            relaxed: "page cache, synchronous=OFF",
            durable: "fsync per transaction, synchronous=FULL",
            index: "B-tree",
            can: ALL,
        },
    ];
    #[cfg(feature = "krabka-log")]
    peers.push(krabka::about());
    peers.extend(kv::rocksdb_about());
    peers
}

pub fn find(name: &str) -> Option<About> {
    all().into_iter().find(|peer| peer.name == name)
}
