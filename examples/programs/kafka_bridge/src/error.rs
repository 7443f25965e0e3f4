//! The errors of the bridge, and which of them can pass without anybody's help.

use std::ops::Range;

use logstead::ErrorKind;
use rdkafka::error::{KafkaError, RDKafkaErrorCode as Code};

/// The result of the bridge's functions.
pub type Result<T> = std::result::Result<T, Error>;

/// Why the bridge has ended, or a group was not moved. No record is lost or repeated by it: remove the cause, and start
/// again.
#[derive(Clone, Debug, thiserror::Error)]
#[non_exhaustive]
pub enum Error {
    /// A setting or the name of a topic is wrong.
    #[error("{0}")]
    Settings(String),
    /// The store has returned an error.
    #[error(transparent)]
    Store(#[from] logstead::Error),
    /// The cluster or its client has returned an error.
    #[error("cannot {doing}: {cause}{}", advice(.cause))]
    Kafka {
        /// What the bridge was doing.
        doing: String,
        /// The client's error.
        cause: KafkaError,
    },
    /// The store does not take a record from Kafka. All records before it are copied.
    #[error("offset {offset} of {partition} is refused: {cause}. To skip it, add --continue-at {partition}={}", offset + 1)]
    Refused {
        /// The topic and the number of the partition.
        partition: String,
        /// The offset in Kafka.
        offset: i64,
        /// The store's error.
        cause: logstead::Error,
    },
    /// Another bridge with the same name was started.
    #[error(
        "another bridge with the name {name} has taken over. If both should run, give each its own --name."
    )]
    Replaced {
        /// The name.
        name: String,
    },
    /// To continue at the saved position would skip or repeat records.
    #[error(
        "{topic}-{partition}: {why}. To continue with the first record that exists, add --set \
         auto.offset.reset=earliest. To continue at another one, add --continue-at {topic}-{partition}=OFFSET."
    )]
    Position {
        /// The topic.
        topic: String,
        /// The partition.
        partition: i32,
        /// What has happened to the source or the target.
        why: Mismatch,
    },
    /// A record in the topic with the positions is not a position.
    #[error(
        "the record with the key {key:?} in {topic} is not a position of the bridge: choose another --name"
    )]
    NotAPosition {
        /// The topic with the positions.
        topic: String,
        /// The key of the record.
        key: String,
    },
    /// The positions of a group cannot be carried over.
    #[error("the group {group} was not moved: {why}")]
    Group {
        /// The group.
        group: String,
        /// The cause, and what to do.
        why: String,
    },
    /// A thread of the bridge has panicked.
    #[error("a thread of the bridge has panicked")]
    Panicked,
}

/// Why a saved position does not fit the topics as they are now.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
#[non_exhaustive]
pub enum Mismatch {
    /// The store's topic has another id than the one with which the position was saved.
    #[error(
        "the saved position belongs to another topic of this name. Either the topic was created again in the store, or \
         the bridge of another store has the same name; then give this one its own --name"
    )]
    OtherTopic,
    /// The source does not have the last record that was copied, or has another one at its offset.
    #[error(
        "the source no longer has the records that were copied, before offset {0}. It was restored from a backup, or \
         created again"
    )]
    SourceChanged(i64),
    /// The target does not have the last record that was copied.
    #[error(
        "the target no longer has the records that were copied, before offset {0} of the source. It was created again"
    )]
    TargetChanged(i64),
    /// Retention has deleted these offsets of the source.
    #[error("the offsets {0:?} were deleted before they were copied")]
    Deleted(Range<i64>),
    /// There is no position, but the last record of the target is a copy of the record before this offset.
    #[error(
        "no position is saved, but the target ends with a copy of the record before offset {0} of the source. The topic \
         with the positions was deleted, or the bridge has another --name than before"
    )]
    AlreadyCopied(i64),
}

/// Adds to an error of the client what the bridge was doing.
pub(crate) fn cannot(doing: impl Into<String>) -> impl FnOnce(KafkaError) -> Error {
    |cause| Error::Kafka { doing: doing.into(), cause }
}

impl Error {
    pub(crate) fn code(&self) -> Option<Code> {
        match self {
            Error::Kafka { cause, .. } => code_of(cause),
            _ => None,
        }
    }

    /// Whether the source has changed under the reader. The next attempt finds out how, when it checks the positions.
    pub(crate) fn is_of_position(&self) -> bool {
        match self {
            Error::Store(error) => {
                matches!(error.kind(), ErrorKind::OffsetOutOfRange { .. } | ErrorKind::TopicDeleted { .. })
            }
            _ => self.code() == Some(Code::AutoOffsetReset),
        }
    }

    /// Whether a consumer has met a batch whose checksum is wrong. The client does not tell in which partition.
    pub(crate) fn is_corrupt_batch(&self) -> bool {
        matches!(self, Error::Kafka { cause: KafkaError::MessageConsumption(Code::BadMessage), .. })
    }

    /// Whether another attempt, with new clients, can succeed.
    pub(crate) fn may_pass(&self) -> bool {
        match self {
            Error::Store(error) => {
                error.is_retriable() || matches!(error.kind(), ErrorKind::TransactionAborted { .. })
            }
            _ => self.code().is_some_and(|code| is_outage(code) || is_lost_state(code) || is_fenced(code)),
        }
    }
}

fn code_of(error: &KafkaError) -> Option<Code> {
    match error {
        KafkaError::AdminOp(code) => Some(*code),
        other => other.rdkafka_error_code(),
    }
}

/// A broker is away or busy, or another one is about to take over.
pub(crate) fn is_outage(code: Code) -> bool {
    use Code::*;
    matches!(
        code,
        AllBrokersDown
            | BrokerDestroy
            | BrokerNotAvailable
            | BrokerTransportFailure
            | DestroyBroker
            | Resolve
            | SSL
    ) || matches!(
        code,
        MessageTimedOut | NetworkException | OperationTimedOut | RequestTimedOut | TimedOutQueue
    ) || matches!(
        code,
        CoordinatorLoadInProgress | CoordinatorNotAvailable | NotCoordinator | WaitingForCoordinator
    ) || matches!(code, FencedLeaderEpoch | LeaderNotAvailable | NotLeaderForPartition | UnknownLeaderEpoch)
        || matches!(
            code,
            KafkaStorageError | NotEnoughReplicas | NotEnoughReplicasAfterAppend | ReplicaNotAvailable
        )
        || matches!(code, ConcurrentTransactions | NotController | OffsetNotAvailable | UnstableOffsetCommit)
        || matches!(code, RebootstrapRequired | Retry | ThrottlingQuotaExceeded | WaitCache)
}

/// What the client knows about a topic or its transaction is out of date.
fn is_lost_state(code: Code) -> bool {
    use Code::*;
    matches!(
        code,
        InconsistentTopicId | UnknownPartition | UnknownTopic | UnknownTopicId | UnknownTopicOrPartition
    ) || matches!(code, InvalidProducerIdMapping | OutOfOrderSequenceNumber | UnknownProducerId)
        || matches!(code, Inconsistent | InvalidTransactionalState | State | TransactionAbortable)
        || matches!(code, Outdated | PurgeInflight | PurgeQueue)
}

/// The cluster says this after another producer has taken the transactional id, and also after a transaction timed out.
pub(crate) fn is_fenced(code: Code) -> bool {
    matches!(code, Code::Fenced | Code::ProducerFenced | Code::InvalidProducerEpoch)
}

fn advice(cause: &KafkaError) -> &'static str {
    match code_of(cause) {
        Some(Code::MessageSizeTooLarge | Code::MessageBatchTooLarge) => {
            ". Raise max.message.bytes of the topic in Kafka, or add --set compression.type=zstd"
        }
        Some(Code::InvalidTimestamp) => {
            ". Raise message.timestamp.after.max.ms or message.timestamp.before.max.ms of the topic in Kafka"
        }
        Some(Code::InvalidRecord) => ". A topic with compaction takes only records with a key",
        Some(Code::BadMessage) if matches!(cause, KafkaError::MessageConsumption(_)) => {
            ". A batch is corrupt. Make a broker with an intact copy the leader of the partition. If there is none, see \
             \"When the bridge ends\" in the bridge's README"
        }
        Some(
            Code::TopicAuthorizationFailed
            | Code::GroupAuthorizationFailed
            | Code::TransactionalIdAuthorizationFailed,
        ) => ". Give the account the ACLs under \"Permissions\" in the bridge's README",
        _ => "",
    }
}
