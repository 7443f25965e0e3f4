//! The kinds of errors, grouped by area. Their texts are in `text.rs`.

use std::fmt;
use std::ops::Range;
use std::path::PathBuf;
use std::sync::Arc;
use std::time::Duration;

/// The kind of an error, with its details.
///
/// `std::io::Error` cannot be cloned, so [`ErrorKind::Io`] has its kind and its code instead.
#[derive(Debug)]
#[non_exhaustive]
pub enum ErrorKind {
    // ───────── Topics and settings
    /// The topic does not exist.
    UnknownTopic {
        /// The requested name.
        topic: String,
    },
    /// The topic was deleted. A new topic with the same name does not replace it.
    TopicDeleted {
        /// The name of the topic.
        topic: String,
    },
    /// A topic with this name already exists.
    TopicExists {
        /// The requested name.
        topic: String,
    },
    /// The topic exists with other settings than those that were passed to `Store::open_topic`.
    TopicDiffers {
        /// The name of the topic.
        topic: String,
        /// The settings that differ, each with the value of the topic and the requested value.
        settings: String,
    },
    /// The name is not valid for a topic, or the call is not possible for this topic.
    InvalidTopic {
        /// The requested name.
        topic: String,
        /// The reason.
        why: &'static str,
    },
    /// The topic has no partition with this number.
    UnknownPartition {
        /// The topic.
        topic: String,
        /// The requested partition.
        partition: i32,
        /// The number of partitions.
        partitions: u32,
    },
    /// A setting is invalid, or contradicts another one.
    InvalidConfig {
        /// Kafka's name of the setting, or that of logstead if Kafka has none.
        name: &'static str,
        /// The given value.
        value: String,
        /// The rule that it violates.
        why: &'static str,
    },

    // ───────── Records and offsets
    /// The record, or the batch that contains it, is larger than the limit.
    RecordTooLarge {
        /// The largest size that the record can have when it is stored.
        bytes: usize,
        /// The limit.
        limit: usize,
        /// The setting with the limit.
        setting: &'static str,
    },
    /// The record cannot be stored.
    InvalidRecord {
        /// The reason.
        why: &'static str,
    },
    /// The timestamps of some records are further from the current time than the topic allows.
    InvalidTimestamp {
        /// The topic.
        topic: String,
        /// The indexes of these records in the call, starting at 0.
        records: Vec<u32>,
        /// The current time, in milliseconds since 1970.
        now_ms: i64,
    },
    /// There is no record at this offset: it was deleted, or is not committed yet.
    OffsetOutOfRange {
        /// The topic.
        topic: String,
        /// The partition.
        partition: i32,
        /// The requested offset.
        requested: i64,
        /// From the first offset to one past the last committed one. A read can also start at the end of the
        /// range.
        valid: Range<i64>,
    },
    /// The partition did not end at the offset that the caller expected.
    OffsetMismatch {
        /// The topic.
        topic: String,
        /// The partition.
        partition: i32,
        /// The expected end.
        expected: i64,
        /// The actual end.
        actual: i64,
    },
    /// The topic has no index by which these records could be found.
    NotIndexed {
        /// The topic.
        topic: String,
        /// What is not indexed: `key`, or the header with its name.
        by: String,
    },
    /// The index of a partition is too far behind, and this store cannot complete it: it was opened read-only, or its
    /// disk is full.
    IndexBehind {
        /// The topic.
        topic: String,
        /// The partition.
        partition: i32,
        /// The first offset that is not indexed.
        indexed_to: i64,
        /// The end of the committed records.
        end: i64,
    },
    /// Records cannot be deleted, because the topic is only compacted.
    NotDeletable {
        /// The topic.
        topic: String,
        /// The `cleanup.policy` of the topic.
        policy: String,
    },

    // ───────── Producers
    /// A batch does not continue where the last batch of its producer ended, because a batch in between is
    /// missing.
    OutOfOrderSequence {
        /// The topic.
        topic: String,
        /// The partition.
        partition: i32,
        /// The id of the producer.
        producer_id: i64,
        /// The expected sequence number.
        expected: i32,
        /// The sequence number of the batch.
        actual: i32,
    },
    /// A batch has an old epoch: its producer, or the coordinator of its transaction, was replaced.
    InvalidProducerEpoch {
        /// The topic.
        topic: String,
        /// The partition.
        partition: i32,
        /// The id of the producer.
        producer_id: i64,
        /// The epoch of the batch.
        epoch: i32,
        /// The current epoch.
        current: i32,
    },
    /// A producer with an open transaction sent a batch outside of it.
    InvalidTxnState {
        /// The topic.
        topic: String,
        /// The partition.
        partition: i32,
        /// The id of the producer.
        producer_id: i64,
    },
    /// The producer was replaced, because its name was opened again.
    ProducerFenced {
        /// The name of the producer.
        producer: String,
    },
    /// The transaction was aborted. None of its records counts, and no offset that it would have committed.
    TransactionAborted {
        /// The id of the transaction, as in [`Store::transactions`](crate::Store::transactions).
        transactional_id: String,
        /// The reason.
        why: String,
    },
    /// It is not known whether the transaction is committed, because the decision was written but could not be
    /// synced. It is either committed completely or aborted completely, and until that is known,
    /// [`ReadCommitted`](crate::IsolationLevel::ReadCommitted) readers wait before its records.
    TransactionInDoubt {
        /// The id of the transaction, as in [`Store::transactions`](crate::Store::transactions).
        transactional_id: String,
        /// The error of the sync.
        why: String,
    },
    /// It is not known which timers wait, because a transaction in their topic has not ended.
    TimersUnknown {
        /// The topic of the timers.
        topic: String,
        /// The first offset that cannot be read yet.
        offset: i64,
    },
    /// A read-only store could not make a copy with whole transactions only: between two commits of another program
    /// there was never enough time to note where all partitions end.
    TransactionsInCopy {
        /// The directory of the store.
        path: PathBuf,
    },
    /// A named producer could not store a record in a partition. It stores nothing there any more, so that no
    /// record is missing in between.
    ProducerStopped {
        /// The name of the producer.
        producer: String,
        /// The topic.
        topic: String,
        /// The partition.
        partition: i32,
        /// The offset of the last record that is stored there under this name, or `None` if there is none.
        /// The record that was sent after it is the first missing one.
        last_offset: Option<i64>,
        /// The reason why that record was not stored.
        why: String,
    },
    /// A named producer continues in a topic that got more partitions since it stored something. A key can
    /// belong to another partition now, so it is not known whether its record is stored.
    KeysMoved {
        /// The name of the producer.
        producer: String,
        /// The topic.
        topic: String,
        /// The number of partitions when the producer stored its records.
        before: u32,
        /// The current number of partitions.
        partitions: u32,
    },
    /// The producer's buffer was full for `max.block.ms`.
    BufferFull {
        /// How long the call waited.
        waited: Duration,
    },

    // ───────── Encrypted topics
    /// The topic is encrypted, and the store has no keys.
    NoKeyring {
        /// The topic.
        topic: String,
        /// Why there are no keys, or how to give them to the store.
        why: &'static str,
    },
    /// A record was encrypted with a key that the keyring does not have.
    KeyNotFound {
        /// The topic.
        topic: String,
        /// The partition.
        partition: i32,
        /// The offset of the record.
        offset: i64,
        /// The id of the key.
        key: String,
    },
    /// The keyring has none of the keys of an encrypted topic, so nothing was written to it.
    WrongKey {
        /// The topic.
        topic: String,
        /// The id of one of the topic's keys.
        key: String,
    },
    /// The passphrase is not that of the store.
    WrongPassphrase {
        /// The directory of the store.
        path: PathBuf,
    },
    /// An encrypted record was changed, or it was encrypted for another place than this one.
    Forged {
        /// The topic.
        topic: String,
        /// The partition.
        partition: i32,
        /// The offset of the record.
        offset: i64,
    },
    /// The keyring returned an error instead of a key.
    KeyringFailed {
        /// The error of the keyring.
        why: String,
    },

    // ───────── Files
    /// Bytes of a log are damaged.
    Corrupt {
        /// The file.
        file: PathBuf,
        /// The position in the file.
        position: u64,
        /// The offsets that cannot be read.
        offsets: Range<i64>,
        /// The next offset that can be read. [`Error::resume_at`](crate::Error::resume_at) also has the partition.
        resume_at: i64,
        /// A description of the damage.
        why: String,
    },
    /// A file other than a log is damaged, or not the expected one.
    BadFile {
        /// The file.
        file: PathBuf,
        /// The reason.
        why: String,
    },
    /// A batch has a format that does not exist in any version of Kafka.
    UnsupportedMagic {
        /// The file.
        file: PathBuf,
        /// The position in the file.
        position: u64,
        /// The format.
        magic: i8,
    },
    /// A batch is compressed with a codec that is not in this build.
    CodecMissing {
        /// The name of the codec, and of the feature that adds it.
        codec: &'static str,
    },
    /// The records of a compressed batch need more memory than allowed.
    UnpackedTooLarge {
        /// The file.
        file: PathBuf,
        /// The position in the file.
        position: u64,
        /// The number of bytes that decompressing the batch needs, or slightly more.
        needed: u64,
        /// The limit, from [`StoreOptions::max_unpacked_bytes`](crate::StoreOptions::max_unpacked_bytes).
        limit: usize,
    },
    /// A sync failed, or a write that could not be undone. Records that are not committed may be lost, and
    /// the partition accepts no more records.
    Poisoned {
        /// The topic.
        topic: String,
        /// The partition.
        partition: i32,
        /// The first offset that may be lost.
        from: i64,
        /// The error that has stopped the partition.
        why: String,
    },
    /// The files of a partition cannot be used.
    Damaged {
        /// The topic.
        topic: String,
        /// The partition.
        partition: i32,
        /// The reason.
        why: String,
    },
    /// The file system is full, or a disk quota is reached.
    Full {
        /// The file that could not be written.
        path: PathBuf,
    },
    /// The process has no free file descriptors.
    TooManyOpenFiles {
        /// The file that could not be opened.
        path: PathBuf,
    },
    /// The store was opened read-only, or the file system is read-only.
    ReadOnly {
        /// The file or directory that should have been changed.
        path: PathBuf,
    },
    /// Another thread panicked while it did work for this call, for example in the program's [`Clock`](crate::Clock).
    /// The work may or may not be done.
    Panicked {
        /// What the thread was doing.
        work: &'static str,
    },
    /// The operating system returned an error.
    Io {
        /// The file or directory.
        path: PathBuf,
        /// The operation.
        op: &'static str,
        /// The kind of error.
        kind: std::io::ErrorKind,
        /// The error code of the operating system.
        code: Option<i32>,
    },

    // ───────── The store and its directory
    /// The store has reached its size limit, and retention may delete nothing.
    StoreFull {
        /// [`StoreOptions::max_store_bytes`](crate::StoreOptions::max_store_bytes).
        max_store_bytes: u64,
        /// The bytes of records in the store.
        used_bytes: u64,
        /// The partitions that need the most space, and why their records are kept.
        held: Arc<[HeldSpace]>,
    },
    /// Another store or a broker has the directory open.
    Locked {
        /// The lock file.
        path: PathBuf,
        /// The process that holds the lock, if it is known.
        holder: String,
    },
    /// This process can no longer write to the store. Nothing was written.
    LockLost {
        /// The store's directory, or the file that should have been written.
        path: PathBuf,
        /// What happened, and what to do.
        why: String,
    },
    /// The directory cannot be used as a store.
    NotAStore {
        /// The directory.
        path: PathBuf,
        /// The reason.
        why: String,
    },
    /// A checkpoint cannot be written to this directory.
    NotACheckpoint {
        /// The directory.
        path: PathBuf,
        /// The reason.
        why: String,
    },
    /// A topic cannot be copied between a store and a broker's directory, at least not without losing
    /// something.
    TransferRefused {
        /// The topic.
        topic: String,
        /// The broker's directory.
        path: PathBuf,
        /// The reason, and what to do.
        why: String,
    },

    // ───────── Archives
    /// A request to an archive has failed, or got no answer in time. The store is not affected.
    ArchiveUnavailable {
        /// Where the archive is.
        archive: String,
        /// The request and its error.
        why: String,
    },
    /// The archive has another history than the store. Nothing was added to it.
    ArchiveDiverged {
        /// Where the archive is.
        archive: String,
        /// The first difference.
        why: String,
    },
    /// Another store has written to the archive since this archiver did.
    ArchiveTaken {
        /// Where the archive is.
        archive: String,
    },
    /// An object of an archive is damaged, cut or missing.
    ArchiveDamaged {
        /// Where the archive is.
        archive: String,
        /// The name of the object.
        object: String,
        /// What is wrong with it.
        why: String,
    },
    /// The place cannot be used as an archive, or does not have what was asked for.
    ArchiveRefused {
        /// Where the archive is.
        archive: String,
        /// The reason, and what to do.
        why: String,
    },
    /// A store cannot be restored to this directory. Nothing was changed there.
    RestoreRefused {
        /// The directory.
        path: PathBuf,
        /// The reason.
        why: String,
    },

    // ───────── Consumers, groups and worker pools
    /// The partition is not assigned to this consumer.
    NotAssigned {
        /// The topic.
        topic: String,
        /// The partition.
        partition: i32,
    },
    /// The partition has no position, and `auto.offset.reset` is `none`.
    NoPosition {
        /// The topic.
        topic: String,
        /// The partition.
        partition: i32,
    },
    /// The consumer has no group.
    NoGroup,
    /// The consumer did not poll in time and is no longer a member of its group. Other members may read its
    /// partitions.
    RemovedFromGroup {
        /// The group.
        group: String,
        /// The id of the member.
        member: String,
    },
    /// Another consumer has taken over the id of this static member.
    FencedInstance {
        /// The group.
        group: String,
        /// The `group.instance.id` of both.
        instance_id: String,
    },
    /// The consumer committed an offset for a partition that the group did not give to it, or has given to
    /// another one since.
    NotOwner {
        /// The group.
        group: String,
        /// The topic.
        topic: String,
        /// The partition.
        partition: i32,
    },
    /// The consumer has no assignment strategy in common with the other members.
    InconsistentStrategies {
        /// The group.
        group: String,
        /// The strategies of this consumer.
        strategies: String,
    },
    /// The group has members, so the change is not possible.
    GroupNotEmpty {
        /// The group.
        group: String,
        /// The ids of the members.
        members: Vec<String>,
    },
    /// The group does not exist.
    UnknownGroup {
        /// The group.
        group: String,
    },
    /// The metadata of a committed offset is too long.
    OffsetMetadataTooLarge {
        /// The group.
        group: String,
        /// The topic.
        topic: String,
        /// The partition.
        partition: i32,
        /// The length of the metadata.
        bytes: usize,
    },
    /// The offset that a group committed for a partition is unknown, because its record is or may be damaged.
    OffsetsDamaged {
        /// The group.
        group: String,
        /// The topic.
        topic: String,
        /// The partition.
        partition: i32,
        /// The file.
        file: PathBuf,
        /// The position in the file.
        position: u64,
        /// A description of the damage.
        why: String,
    },
    /// An assignor returned an invalid assignment.
    InvalidAssignment {
        /// The group.
        group: String,
        /// The name of the assignor.
        assignor: String,
        /// What is wrong with the assignment.
        why: String,
    },
    /// The handler of a worker pool failed for a record after all retries, and the pool has stopped.
    HandlerFailed {
        /// The group.
        group: String,
        /// The topic.
        topic: String,
        /// The partition.
        partition: i32,
        /// The offset of the record, which is not committed.
        offset: i64,
        /// The number of attempts.
        attempts: u32,
        /// The last error of the handler.
        why: String,
    },

    // ───────── Stream processing
    /// The topology of an application contains a mistake.
    InvalidTopology {
        /// The name of the application.
        app: String,
        /// The mistake.
        why: String,
    },
    /// Topics whose records an application joins have different numbers of partitions, so that records with
    /// the same key can be in different partitions.
    PartitionsDiffer {
        /// The name of the application.
        app: String,
        /// The topics, with their numbers of partitions.
        topics: Vec<(String, u32)>,
    },
    /// An application with this name already runs on this store.
    AppRuns {
        /// The name of the application.
        app: String,
    },
    /// An application cannot continue with the state that it has stored, because its topology or its topics have
    /// changed. Nothing was deleted.
    AppChanged {
        /// The name of the application.
        app: String,
        /// What has changed, and what can be done about it.
        why: String,
    },
    /// A table was read after its application had ended.
    AppStopped {
        /// The name of the application.
        app: String,
    },
    /// An application could not process a record.
    StreamFailed {
        /// The name of the application.
        app: String,
        /// The record: its topic, partition and offset, if they are known.
        place: String,
        /// The reason.
        why: String,
    },
    /// The application has no table with this name.
    UnknownTable {
        /// The name of the application.
        app: String,
        /// The requested name.
        table: String,
        /// The names of its tables.
        known: Vec<String>,
    },

    // ───────── Event stores
    /// A stream does not have the version that an append to an event store expected. Nothing was appended.
    VersionConflict {
        /// The name of the event store.
        store: String,
        /// The stream.
        stream: String,
        /// The expected number of events, or `None` if any number except 0 was expected.
        expected: Option<u64>,
        /// The actual number of events. All of them are committed.
        actual: u64,
    },
    /// An event store has an event that a condition of the append forbids. Nothing was appended.
    ConditionFailed {
        /// The name of the event store.
        store: String,
        /// The position of the event, which is committed.
        position: i64,
    },
    /// The event of a bookmark is not in the event store.
    UnknownBookmark {
        /// The name of the event store.
        store: String,
        /// The position of the bookmark.
        position: i64,
    },
    /// An event could not be encoded. Nothing was appended.
    UnencodableEvent {
        /// The name of the Rust type.
        event_type: &'static str,
        /// The error of the encoding.
        why: String,
    },
    /// An aggregate could not decode an event that is stored.
    UnknownEvent {
        /// The name of the event store.
        store: String,
        /// The position of the event.
        position: i64,
        /// The kind of the event.
        kind: String,
        /// The error of the aggregate.
        why: String,
    },
    /// The function of a view failed. The view does not continue after this event.
    ViewFailed {
        /// The topic of the view.
        view: String,
        /// The position of the event.
        position: i64,
        /// The error of the function.
        why: String,
    },

    // ───────── Codecs
    /// A codec cannot read the key or the value of a record.
    Undecodable {
        /// The topic.
        topic: String,
        /// The partition.
        partition: i32,
        /// The offset of the record.
        offset: i64,
        /// The error of the codec.
        why: String,
    },
    /// A codec cannot write a key or a value.
    Unencodable {
        /// The topic.
        topic: String,
        /// The error of the codec.
        why: String,
    },
    /// A codec cannot read a row of a view.
    UndecodableRow {
        /// The topic of the view.
        view: String,
        /// The bytes of the key, with escapes.
        key: String,
        /// The error of the codec.
        why: String,
    },

    // ───────── Any call
    /// The timeout of a call has passed.
    TimedOut {
        /// How long the call waited.
        waited: Duration,
    },
    /// The handle or its store was closed.
    Closed,
    /// Another thread called [`Waker::wake`](crate::Waker::wake).
    Woken,
    /// The call would wait for the callback from which it was made.
    WouldWaitForItself {
        /// The name of the call.
        call: &'static str,
    },
}

/// A partition that uses much space, and the reason why its records are kept: see [`ErrorKind::StoreFull`].
#[derive(Clone, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub struct HeldSpace {
    /// The topic.
    pub topic: String,
    /// The partition.
    pub partition: i32,
    /// The size of its segments in bytes.
    pub bytes: u64,
    /// The reason why its oldest segment is kept.
    pub why: String,
}

impl HeldSpace {
    pub(crate) fn new(topic: &str, partition: i32, bytes: u64, why: String) -> Self {
        HeldSpace { topic: topic.to_owned(), partition, bytes, why }
    }
}

impl fmt::Display for HeldSpace {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}-{} has {} bytes ({})", self.topic, self.partition, self.bytes, self.why)
    }
}
