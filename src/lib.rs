//! An embedded commit log: topics, partitions, producers and consumers inside your program, stored in Apache
//! Kafka's file format. The API is synchronous, and there is no server.
//!
//! ```
//! use std::time::Duration;
//! use logstead::{Record, Store, TopicConfig};
//! # let dir = tempfile::tempdir().unwrap();
//! # let dir = dir.path().join("data");
//!
//! let store = Store::open(&dir)?;
//! store.open_topic("flights", TopicConfig::keep_all().partitions(4))?;
//!
//! let producer = store.producer()?;
//! let receipt = producer.send(Record::to("flights").key("N14228").value("EWR,IAH"))?.wait()?;
//!
//! let mut consumer = store.consumer()?;
//! consumer.assign_all(["flights"])?;
//! consumer.seek_to_beginning()?;
//! for record in &consumer.poll(Duration::ZERO)? {
//!     assert_eq!((record.offset(), record.key()), (receipt.offset, Some(b"N14228".as_slice())));
//! }
//! store.close()?;
//! # Ok::<(), logstead::Error>(())
//! ```
//!
//! # Guarantees
//!
//! - With the default settings ([`Acks::All`] and [`Durability::Disk`]), a record is synced to the device
//!   when its delivery completes. It survives a power failure.
//! - Consumers read only committed records. So with [`Durability::Disk`] a program never acts on a record that
//!   a crash can remove.
//! - A store opens after any crash, and [`Store::recovery_report`] tells what was found.
//! - Every batch is checked before its records are returned. If a batch is damaged, the error tells where
//!   reading can continue.
//! - A store has the directory layout of a Kafka broker's `log.dir`. Kafka's tools can read it, a broker can
//!   take it over, and this crate opens directories that a broker created.
//!
//! # Limits
//!
//! This crate is not a server, not a queue that deletes single messages, and not a database. It has no async
//! runtime, but a task can use [`Consumer::poll_ready`]. It is tested on Linux, and for Windows under Wine.
//! For macOS, iOS, Android and FreeBSD it compiles. [`guide::limits`] lists all limits.
//!
//! # How records are stored and read
//!
//! [`Producer::send`] chooses a partition by the record's key and adds the record to the open batch of that
//! partition. A full batch is compressed, gets a checksum, and is appended to the log, which assigns the
//! offsets. One sync commits the records of all threads that wait. Then the high watermark passes the record,
//! its [`Delivery`] completes, and consumers can read it.
//!
//! [`Consumer::poll`] visits its partitions in turn. It finds the segment and the batch with the next record,
//! checks the batch and decompresses it once. The returned [`Records`] own this memory, and each
//! [`RecordRef`] borrows from it.
//!
//! # Where to find what
//!
//! This page lists the types that most programs need. The others are in modules by subject. Settings have the names of
//! Kafka's properties, so a search for `linger.ms` finds [`ProducerConfig::linger_ms`].
//!
//! # Guides
//!
//! - [`guide::tutorial`]: a first program, in ten minutes
//! - [`guide::writing_and_reading`]: one way for each everyday task, and when to take another
//! - [`guide::stores`]: topics, files, and readers in other processes
//! - [`guide::inbox`]: sending and administering from another process
//! - [`guide::acks`]: which guarantee holds when, and who receives an error
//! - [`guide::exactly_once`]: how to store each record once, even if the program crashes
//! - [`guide::transactions`]: records in several partitions that count together or not at all
//! - [`typed`]: topics whose keys and values have types, with a [`codec`] such as JSON
//! - [`guide::groups`]: consumers that share topics and remember their positions
//! - [`guide::worker_pool`]: threads that handle the records of a group, with retries
//! - [`guide::timers`]: records that are sent at a later time
//! - [`guide::events`]: streams of events with expected versions, views, and aggregates (with the feature `events`)
//! - [`guide::changing_events`]: new fields, new names, and events that are split or corrected
//! - [`guide::views`]: rows in key order that follow the events, in memory or in a database
//! - [`guide::streams`]: tables, windows and joins that follow the topics (with the feature `stream`)
//! - [`guide::retention`]: when records are deleted
//! - [`guide::compaction`]: how to keep only the last record of each key
//! - [`guide::keys`]: how to find records by their keys and headers
//! - [`guide::encryption`]: encrypted topics, and how to forget a customer (with the feature `encryption`)
//! - [`guide::backup`]: checkpoints, archives, restoring to a time, and repair
//! - [`guide::running`]: limits, stopping and restarting, and what to do when something is wrong
//! - [`guide::kafka`]: how to exchange data with Kafka's tools and brokers
//! - [`guide::platforms`]: Windows, macOS, phones and 32-bit systems
//! - [`guide::metrics`]: metrics and `tracing` spans
//! - [`guide::glossary`]: the terms of these guides
//!
//! # Features
//!
//! - `lz4` and `zstd` (enabled by default), `snappy`, `gzip`: compression codecs
//! - `events`: event stores, with streams, expected versions, subscriptions and aggregates
//! - `encryption`: topics whose values and headers are encrypted
//! - `serde`: events, rows and records as JSON, for types with `Serialize` and `Deserialize`
//! - `futures`: subscriptions as a `futures_core::Stream`
//! - `database`: views and stream tables that are larger than memory
//! - `bytes`: returns keys and values as `bytes::Bytes`
//! - `metrics` and `tracing`: exports metrics and spans
//! - `cli`: the command `logstead`, which reads, checks, changes and copies stores from the shell
//! - `stream`: stream processing with tables, windows and joins
//! - `testing`: a simulated disk for tests of programs that use this crate

#![cfg_attr(docsrs, feature(doc_cfg))]

pub mod archive;
mod cipher;
pub mod codec;
mod config;
mod consumer;
#[cfg(feature = "encryption")]
pub mod encryption;
mod error;
#[cfg(feature = "events")]
pub mod events;
#[cfg(feature = "testing")]
#[doc(hidden)]
pub mod fuzzing;
mod group;
pub mod inbox;
#[cfg(feature = "cli")]
#[doc(hidden)]
pub mod inspect;
mod key_index;
mod limits;
mod log;
mod metrics;
pub mod pool;
mod producer;
mod record;
mod segment;
mod sorted;
#[cfg(any(feature = "events", feature = "stream"))]
pub mod state;
mod storage;
mod store;
#[cfg(feature = "stream")]
pub mod stream;
mod sync;
mod sys;
mod time;
pub mod timers;
mod topic;
mod txn;
pub mod typed;
mod types;
mod workers;

pub use config::{
    AutoOffsetReset, CleanupPolicy, ConsumerConfig, IsolationLevel, ProducerConfig, TopicConfig,
};
pub use consumer::Consumer;
pub use error::{Error, ErrorKind, Result};
pub use group::Group;
pub use log::{RecordRef, Records};
pub use producer::{Delivery, Producer, Receipt};
pub use record::{Header, Headers, header};
pub use store::{Store, StoreOptions, Transaction};
pub use topic::{Partition, Record, Topic};
pub use types::{Acks, Compression, Durability, Offset, TopicPartition};

// The items of these modules can also be imported from the root, where they were first.
#[cfg(feature = "testing")]
#[doc(hidden)]
pub use testing::*;
#[doc(hidden)]
pub use {
    admin::*, assignor::*, clock::*, groups::*, pool::*, reading::*, retention::*, stats::*, writing::*,
};

// The earlier names of types.
#[doc(hidden)]
pub use {
    AgeBasis as AgedBy, BreakerState as Breaker, CleanupPolicy as Cleanup, InFlight as InHand,
    KeyRecords as OfKey, MaintenanceReport as Maintained, PartitionMetrics as Figures,
    ReadVisibility as ReadOnly, RetentionDecision as Fate, StopHandle as Stopper, TopicRef as To,
    TransferReport as Transfer,
};

/// Running a store: recovery, verification, maintenance, checkpoints, open transactions, and the exchange of topics
/// with a broker.
///
/// These types belong to methods of [`Store`] and [`StoreOptions`]. See [`guide::stores`] and [`guide::kafka`].
pub mod admin {
    pub use crate::log::{Finding, PartitionReport, RecoveryEvent, VerifyReport};
    pub use crate::store::{
        Checkpoint, Maintenance, MaintenanceReport, OpenTransaction, ProducerDescription, RecoveryReport,
        TransactionDescription, TransactionState, TransferReport,
    };
}

/// How a consumer group assigns partitions to its members.
///
/// Choose one of Kafka's strategies with [`ConsumerConfig::partition_assignment_strategy`], or pass your own
/// [`Assignor`] to [`Group::assignor`].
pub mod assignor {
    pub use crate::config::AssignmentStrategy;
    pub use crate::group::{Assignor, GroupSpec, MemberSpec, PartitionIndex, TopicSpec};
}

/// The source of time of a store, which [`StoreOptions::clock`] sets. Tests use a clock that they move themselves.
pub mod clock {
    pub use crate::time::{Clock, ManualClock, SystemClock};
}

/// The members, offsets and lag of a consumer [`Group`], its rebalances, and resets of its offsets.
///
/// See [`guide::groups`].
pub mod groups {
    pub use crate::consumer::RebalanceListener;
    pub use crate::group::{
        GroupDescription, GroupLag, GroupMetadata, GroupState, MemberDescription, OffsetAndMetadata,
        OffsetMove, PartitionLag, ResetPlan, ResetTo,
    };
}

/// Iterators over records and batches, owned records, and other types for reading with a [`Consumer`] or from a
/// [`Partition`].
pub mod reading {
    pub use crate::consumer::{Batches, Gap, Waker};
    pub use crate::log::key_index::KeyRecords;
    pub use crate::log::{BatchRef, RecordsIter, SharedRecord, StoredBatch, StoredBatches};
    pub use crate::record::{ControlType, HeaderIter};
    pub use crate::storage::SendTarget;
    pub use crate::topic::Scan;
    pub use crate::types::ReadVisibility;
}

/// Reports of retention and compaction: which segments are deleted, and why the others are kept.
///
/// The settings are in [`TopicConfig`]. See [`guide::retention`] and [`guide::compaction`].
pub mod retention {
    pub use crate::error::HeldSpace;
    pub use crate::log::{AgeBasis, CompactionReport, GroupPositions, RetentionDecision};
    pub use crate::store::{PartitionRetention, RetentionReport, RetentionRun, SegmentRetention};
}

/// The sizes, counters and sync times that [`Store::stats`] returns.
///
/// See [`guide::metrics`].
pub mod stats {
    pub use crate::metrics::{SyncTimes, Traffic};
    pub use crate::store::{ArchiveStats, FailedPool, PartitionMetrics, PartitionStats, Stats, TopicStats};
}

/// A simulated disk with crashes and injected errors, for tests of programs that use this crate.
///
/// Pass it to [`StoreOptions::disk`]. It needs the feature `testing`.
#[cfg(feature = "testing")]
pub mod testing {
    pub use crate::storage::{CrashPoint, FaultKind, FaultOp, OpCounts, SimDisk};
}

/// Custom partitioners, a faster writer for one partition, and other types for writing with a [`Producer`] or to a
/// [`Partition`].
pub mod writing {
    pub use crate::config::Partitioner;
    pub use crate::producer::Writer;
    pub use crate::topic::{BatchReceipt, TopicRef};
    pub use crate::types::TimestampType;
}

/// Guides to topics that concern several types.
pub mod guide {
    // Markdown uses the first definition of a link, so those in `rustdoc-links.txt` replace the file names in the
    // guides. Doc tests go without them, so that a failure names the line in the guide.
    #[cfg_attr(not(doctest), doc = include_str!("../docs/rustdoc-links.txt"))]
    #[doc = include_str!("../docs/acks.md")]
    pub mod acks {}
    #[cfg_attr(not(doctest), doc = include_str!("../docs/rustdoc-links.txt"))]
    #[doc = include_str!("../docs/backup.md")]
    pub mod backup {}
    #[cfg_attr(not(doctest), doc = include_str!("../docs/rustdoc-links.txt"))]
    #[cfg_attr(any(not(doctest), all(feature = "events", feature = "serde")), doc = include_str!("../docs/changing-events.md"))]
    pub mod changing_events {}
    #[cfg_attr(not(doctest), doc = include_str!("../docs/rustdoc-links.txt"))]
    #[doc = include_str!("../docs/compaction.md")]
    pub mod compaction {}
    #[cfg_attr(not(doctest), doc = include_str!("../docs/rustdoc-links.txt"))]
    #[cfg_attr(any(not(doctest), all(feature = "encryption", feature = "events")), doc = include_str!("../docs/encryption.md"))]
    pub mod encryption {}
    #[cfg_attr(not(doctest), doc = include_str!("../docs/rustdoc-links.txt"))]
    #[cfg_attr(any(not(doctest), all(feature = "events", feature = "serde")), doc = include_str!("../docs/events.md"))]
    pub mod events {}
    #[cfg_attr(not(doctest), doc = include_str!("../docs/rustdoc-links.txt"))]
    #[doc = include_str!("../docs/exactly-once.md")]
    pub mod exactly_once {}
    #[cfg_attr(not(doctest), doc = include_str!("../docs/rustdoc-links.txt"))]
    #[doc = include_str!("../docs/glossary.md")]
    pub mod glossary {}
    #[cfg_attr(not(doctest), doc = include_str!("../docs/rustdoc-links.txt"))]
    #[doc = include_str!("../docs/groups.md")]
    pub mod groups {}
    #[cfg_attr(not(doctest), doc = include_str!("../docs/rustdoc-links.txt"))]
    #[doc = include_str!("../docs/inbox.md")]
    pub mod inbox {}
    #[cfg_attr(not(doctest), doc = include_str!("../docs/rustdoc-links.txt"))]
    #[doc = include_str!("../docs/kafka.md")]
    pub mod kafka {}
    #[cfg_attr(not(doctest), doc = include_str!("../docs/rustdoc-links.txt"))]
    #[doc = include_str!("../docs/kafka-streams.md")]
    pub mod kafka_streams {}
    #[cfg_attr(not(doctest), doc = include_str!("../docs/rustdoc-links.txt"))]
    #[doc = include_str!("../docs/keys.md")]
    pub mod keys {}
    #[cfg_attr(not(doctest), doc = include_str!("../docs/rustdoc-links.txt"))]
    #[doc = include_str!("../docs/limits.md")]
    pub mod limits {}
    #[cfg_attr(not(doctest), doc = include_str!("../docs/rustdoc-links.txt"))]
    #[doc = include_str!("../docs/metrics.md")]
    pub mod metrics {}
    #[cfg_attr(not(doctest), doc = include_str!("../docs/rustdoc-links.txt"))]
    #[doc = include_str!("../docs/platforms.md")]
    pub mod platforms {}
    #[cfg_attr(not(doctest), doc = include_str!("../docs/rustdoc-links.txt"))]
    #[doc = include_str!("../docs/retention.md")]
    pub mod retention {}
    #[cfg_attr(not(doctest), doc = include_str!("../docs/rustdoc-links.txt"))]
    #[doc = include_str!("../docs/running.md")]
    pub mod running {}
    #[cfg_attr(not(doctest), doc = include_str!("../docs/rustdoc-links.txt"))]
    #[doc = include_str!("../docs/stores.md")]
    pub mod stores {}
    #[cfg_attr(not(doctest), doc = include_str!("../docs/rustdoc-links.txt"))]
    #[cfg_attr(any(not(doctest), feature = "stream"), doc = include_str!("../docs/streams.md"))]
    pub mod streams {}
    #[cfg_attr(not(doctest), doc = include_str!("../docs/rustdoc-links.txt"))]
    #[cfg_attr(any(not(doctest), all(feature = "events", feature = "serde")), doc = include_str!("../docs/timers.md"))]
    pub mod timers {}
    #[cfg_attr(not(doctest), doc = include_str!("../docs/rustdoc-links.txt"))]
    #[doc = include_str!("../docs/transactions.md")]
    pub mod transactions {}
    #[cfg_attr(not(doctest), doc = include_str!("../docs/rustdoc-links.txt"))]
    #[cfg_attr(any(not(doctest), feature = "serde"), doc = include_str!("../docs/tutorial.md"))]
    pub mod tutorial {}
    #[cfg_attr(not(doctest), doc = include_str!("../docs/rustdoc-links.txt"))]
    #[cfg_attr(any(not(doctest), all(feature = "database", feature = "events", feature = "stream")), doc = include_str!("../docs/views.md"))]
    pub mod views {}
    #[cfg_attr(not(doctest), doc = include_str!("../docs/rustdoc-links.txt"))]
    #[doc = include_str!("../docs/worker-pool.md")]
    pub mod worker_pool {}
    #[cfg_attr(not(doctest), doc = include_str!("../docs/rustdoc-links.txt"))]
    #[doc = include_str!("../docs/writing-and-reading.md")]
    pub mod writing_and_reading {}
}

#[cfg(doctest)]
#[doc = include_str!("../README.md")]
struct ReadMe;

const _: () = {
    const fn shared<T: Send + Sync + 'static>() {}
    const fn sent<T: Send + 'static>() {}
    shared::<Store>();
    shared::<Topic>();
    shared::<Partition>();
    shared::<Producer>();
    shared::<Transaction>();
    shared::<Waker>();
    shared::<Error>();
    shared::<Records>();
    shared::<WorkerPool>();
    shared::<StopHandle>();
    shared::<SharedRecord>();
    shared::<Group>();
    shared::<ResetPlan>();
    shared::<archive::Archiver>();
    shared::<timers::Timers>();
    shared::<inbox::Inbox>();
    #[cfg(feature = "events")]
    shared::<events::Events>();
    #[cfg(feature = "stream")]
    shared::<stream::RunningApp>();
    sent::<Consumer>();
    sent::<Delivery>();
    sent::<KeyRecords>();
};
