//! The text of each kind of error. It says what happened, where, and what to do next.

use std::borrow::Cow;
use std::fmt;

use super::ErrorKind;

impl std::error::Error for ErrorKind {}

impl fmt::Display for ErrorKind {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            // ───────── Topics and settings
            Self::UnknownTopic { topic } => {
                write!(f, "topic {topic:?} does not exist; create it with Store::create_topic")
            }
            Self::TopicDeleted { topic } => write!(
                f,
                "topic {topic:?} was deleted; call Store::topic to get the current topic with this name"
            ),
            Self::TopicExists { topic } => {
                write!(f, "topic {topic:?} already exists; open it with Store::open_topic")
            }
            Self::TopicDiffers { topic, settings } => write!(
                f,
                "topic {topic:?} exists with other settings: {settings}; change the topic with Store::alter_topic, \
                 or open it without these settings"
            ),
            Self::InvalidTopic { topic, why } => write!(f, "topic {topic:?} is refused: {why}"),
            Self::UnknownPartition { topic, partition, partitions } => write!(
                f,
                "topic {topic:?} has no partition {partition}, only 0..{partitions}; add partitions with \
                 Store::alter_topic"
            ),
            Self::InvalidConfig { name, value, why } => {
                write!(f, "{name} = {} is invalid: {why}", quoted(value))
            }
            // ───────── Records and offsets
            Self::RecordTooLarge { bytes, limit, setting } => write!(
                f,
                "a record of {bytes} bytes exceeds the limit of {limit} bytes ({setting}); make the record smaller \
                 or raise the limit"
            ),
            Self::InvalidRecord { why } => write!(f, "the record cannot be stored: {why}"),
            Self::InvalidTimestamp { topic, records, now_ms } => write!(
                f,
                "the timestamps of records {records:?} are too far from the current time ({now_ms}) for topic \
                 {topic:?}; change them, or the topic's message.timestamp.before.max.ms and \
                 message.timestamp.after.max.ms"
            ),
            Self::OffsetOutOfRange { topic, partition, requested, valid } => write!(
                f,
                "offset {requested} of {topic}-{partition} is out of range; seek to an offset in {}..={}",
                valid.start, valid.end
            ),
            Self::OffsetMismatch { topic, partition, expected, actual } => write!(
                f,
                "{topic}-{partition} ends at offset {actual}, but {expected} was expected; read the new records and \
                 decide again"
            ),
            Self::NotIndexed { topic, by } => write!(
                f,
                "the records of topic {topic:?} cannot be found by {by}, because they are not indexed; set \
                 TopicConfig::index_keys or TopicConfig::index_headers with Store::alter_topic"
            ),
            Self::IndexBehind { topic, partition, indexed_to, end } => write!(
                f,
                "the index of {topic}-{partition} has only the records below offset {indexed_to} of {end}, and \
                 completing it needs too much memory; open the store for writing with free disk space, or raise \
                 StoreOptions::index_memory_bytes"
            ),
            Self::NotDeletable { topic, policy } => write!(
                f,
                "the records of topic {topic:?} cannot be deleted, because its cleanup.policy is {policy:?}; add \
                 delete to the policy"
            ),
            // ───────── Producers
            Self::OutOfOrderSequence { topic, partition, producer_id, expected, actual } => write!(
                f,
                "{topic}-{partition} expected sequence number {expected} from producer {producer_id}, but got \
                 {actual}, because an earlier batch was not stored; create a new producer"
            ),
            Self::InvalidProducerEpoch { topic, partition, producer_id, epoch, current } => write!(
                f,
                "{topic}-{partition} refused a batch with the old epoch {epoch} of producer {producer_id}; use the \
                 producer with the current epoch {current}"
            ),
            Self::InvalidTxnState { topic, partition, producer_id } => write!(
                f,
                "{topic}-{partition} refused a batch outside of a transaction, because producer {producer_id} has an \
                 open transaction; end it first"
            ),
            Self::ProducerFenced { producer } => write!(
                f,
                "producer {producer:?} was replaced, because its name was opened again; use the new producer, or \
                 choose another name"
            ),
            Self::TransactionAborted { transactional_id, why } => write!(
                f,
                "the transaction of {transactional_id:?} was aborted: {why}; begin a new one and repeat its work"
            ),
            Self::TransactionInDoubt { transactional_id, why } => write!(
                f,
                "it is not known whether the transaction of {transactional_id:?} is committed ({why}); call \
                 Store::recover(\"__transaction_state\", 0) or open the store again, then look whether its records \
                 are there"
            ),
            Self::TimersUnknown { topic, offset } => write!(
                f,
                "the timers in {topic:?} are not known, because the transaction at offset {offset} has not ended; \
                 try again, end it with Store::abort_transaction, or open the store for writing if its program has \
                 crashed"
            ),
            Self::TransactionsInCopy { path } => write!(
                f,
                "another program commits transactions or deletes records in {} all the time, so a copy could have a \
                 part of that; try again, or call Store::checkpoint in that program",
                path.display()
            ),
            Self::ProducerStopped { producer, topic, partition, last_offset, why } => write!(
                f,
                "producer {producer:?} has stopped in {topic}-{partition}: {} was not stored ({why}), so later \
                 records are refused; open the producer again and continue after Producer::last_offset",
                behind(*last_offset)
            ),
            Self::KeysMoved { producer, topic, before, partitions } => write!(
                f,
                "producer {producer:?} stored records in topic {topic:?} when it had {before} partitions instead of \
                 {partitions}, so keys can belong to other partitions now, and records could be stored twice or left \
                 out; get the partition of each record from Producer::partition_for_key, and set it with \
                 Record::partition"
            ),
            Self::BufferFull { waited } => write!(
                f,
                "the producer's buffer was full for {waited:?}, because records are sent faster than they are \
                 written; send again later, or raise buffer.memory"
            ),
            // ───────── Encrypted topics
            Self::NoKeyring { topic, why } => {
                write!(f, "topic {topic:?} is encrypted, and there are no keys for it: {why}")
            }
            Self::KeyNotFound { topic, partition, offset, key } => write!(
                f,
                "the record at offset {offset} of {topic}-{partition} is encrypted with the key {key}, which is not \
                 in the keyring; add this key to it or, if it is lost, name it in LostKeys"
            ),
            Self::WrongKey { topic, key } => write!(
                f,
                "topic {topic:?} is encrypted with the key {key}, and the keyring has none of its keys; check the \
                 passphrase or key, or add the old key after the new one"
            ),
            Self::WrongPassphrase { path } => {
                write!(f, "the passphrase of {} is another one; try again", path.display())
            }
            Self::Forged { topic, partition, offset } => write!(
                f,
                "the record at offset {offset} of {topic}-{partition} was changed after it was encrypted, or comes \
                 from another place; restore the store from a backup, or continue reading at the next offset"
            ),
            Self::KeyringFailed { why } => write!(f, "the keyring returned no key: {why}"),
            // ───────── Files
            Self::Corrupt { file, position, offsets, resume_at, why } => write!(
                f,
                "{} is damaged at byte {position} (offsets {}..{}): {why}; run \"logstead repair\", or continue \
                 reading at offset {resume_at}",
                file.display(),
                offsets.start,
                offsets.end
            ),
            Self::BadFile { file, why } => write!(f, "{} cannot be used: {why}", file.display()),
            Self::UnsupportedMagic { file, position, magic } => write!(
                f,
                "{} has a batch in the unknown format {magic} at byte {position}; run \"logstead repair\", or seek \
                 to the next segment",
                file.display()
            ),
            Self::CodecMissing { codec } => {
                write!(f, "the codec {codec} is not in this build; enable the feature {codec:?} of logstead")
            }
            Self::UnpackedTooLarge { file, position, needed, limit } => write!(
                f,
                "the batch at byte {position} of {} needs {needed} bytes when it is decompressed, but only {limit} \
                 are allowed; open the store with StoreOptions::max_unpacked_bytes({needed})",
                file.display()
            ),
            Self::Poisoned { topic, partition, from, why } => write!(
                f,
                "{topic}-{partition} accepts no more records, and those from offset {from} on may be lost: {why}; \
                 call Store::recover, or open the store again"
            ),
            Self::Damaged { topic, partition, why } => write!(
                f,
                "{topic}-{partition} is damaged: {why}; close the store and run \"logstead repair\", or restore its \
                 files and call Store::recover"
            ),
            Self::Full { path } => write!(
                f,
                "there is no space left for {}; free space, then repeat the call, or open the store again",
                path.display()
            ),
            Self::TooManyOpenFiles { path } => write!(
                f,
                "{} could not be opened, because the process has too many open files; raise its limit, or lower \
                 StoreOptions::max_open_files",
                path.display()
            ),
            Self::ReadOnly { path } => write!(
                f,
                "{} cannot be changed, because the store was opened with Store::open_read_only or its file system is \
                 read-only; write with Store::open on a writable file system, or read with Store::open_read_only",
                path.display()
            ),
            Self::Panicked { work } => write!(
                f,
                "a thread panicked while it {work}, so the result is not known; close the store and open it again"
            ),
            Self::Io { path, op, kind, code } => write!(
                f,
                "could not {} {}: {kind}{}",
                in_words(op),
                path.display(),
                code.map(|c| format!(" (os error {c})")).unwrap_or_default()
            ),
            // ───────── The store and its directory
            Self::StoreFull { max_store_bytes, used_bytes, held } => write!(
                f,
                "the store is full: it has {used_bytes} bytes of records, and the limit is {max_store_bytes} \
                 (max_store_bytes){}; shorten the retention, call Store::delete_records, or raise the limit",
                held.iter().map(|held| format!("; {held}")).collect::<String>()
            ),
            Self::Locked { path, holder } => write!(
                f,
                "{} is in use by {holder}; close the store there, or open it here with Store::open_read_only, to \
                 read it or to back it up",
                path.display()
            ),
            Self::LockLost { path, why } => {
                write!(f, "this process can no longer write to {}: {why}", path.display())
            }
            Self::NotAStore { path, why } => {
                write!(f, "{:?} cannot be used as a store: {why}", path.display())
            }
            Self::NotACheckpoint { path, why } => write!(
                f,
                "no checkpoint can be written to {}: {why}; use an empty or a new directory",
                path.display()
            ),
            Self::TransferRefused { topic, path, why } => {
                write!(f, "topic {topic:?} cannot be copied between the store and {}: {why}", path.display())
            }
            // ───────── Archives
            Self::ArchiveUnavailable { archive, why } => write!(
                f,
                "the archive {archive} is not available: {why}; check that it can be reached, and try again"
            ),
            Self::ArchiveDiverged { archive, why } => write!(
                f,
                "the store does not continue the archive {archive}: {why}; use a new archive, or take this one over \
                 with ArchiveConfig::take_over, or run \"logstead repair\" if the store has lost records"
            ),
            Self::ArchiveTaken { archive } => write!(
                f,
                "another store has taken over the archive {archive}; stop one of the two, or give it an archive of \
                 its own"
            ),
            Self::ArchiveDamaged { archive, object, why } => write!(
                f,
                "the object {object} of the archive {archive} cannot be used: {why}; use another round or another \
                 backup, and if the store still exists, send it again with \"logstead archive --resend\""
            ),
            Self::ArchiveRefused { archive, why } => {
                write!(f, "the archive {archive} cannot be used for this: {why}")
            }
            Self::RestoreRefused { path, why } => write!(
                f,
                "no store can be restored to {}: {why}; use an empty or a new directory",
                path.display()
            ),
            // ───────── Consumers, groups and worker pools
            Self::NotAssigned { topic, partition } => {
                write!(f, "{topic}-{partition} is not assigned to this consumer; call Consumer::assign first")
            }
            Self::NoPosition { topic, partition } => write!(
                f,
                "{topic}-{partition} has no position, and auto.offset.reset is none; call Consumer::seek first"
            ),
            Self::NoGroup => {
                write!(f, "the consumer has no group; create it with Group::consumer, or set group.id")
            }
            Self::RemovedFromGroup { group, member } => write!(
                f,
                "{member} was removed from group {group:?}, because it did not poll for max.poll.interval.ms; poll \
                 again to join the group and continue at the committed offsets"
            ),
            Self::FencedInstance { group, instance_id } => write!(
                f,
                "another consumer of group {group:?} has taken over the group.instance.id {instance_id:?}; close \
                 this consumer"
            ),
            Self::NotOwner { group, topic, partition } => write!(
                f,
                "group {group:?} refused a commit for {topic}-{partition}, because this consumer does not have that \
                 partition (any more); its new consumer continues at the last committed offset"
            ),
            Self::InconsistentStrategies { group, strategies } => write!(
                f,
                "the members of group {group:?} have none of the strategies {strategies} in common; give all of them \
                 the same partition.assignment.strategy"
            ),
            Self::GroupNotEmpty { group, members } => write!(
                f,
                "group {group:?} still has members ({}); close their consumers first",
                members.join(", ")
            ),
            Self::UnknownGroup { group } => {
                write!(f, "group {group:?} does not exist; Store::group_names lists the existing groups")
            }
            Self::OffsetMetadataTooLarge { group, topic, partition, bytes } => write!(
                f,
                "the metadata that group {group:?} commits for {topic}-{partition} has {bytes} bytes, but at most \
                 4096 are allowed (offset.metadata.max.bytes); make it shorter"
            ),
            Self::OffsetsDamaged { group, topic, partition, file, position, why } => write!(
                f,
                "the committed offset of group {group:?} for {topic}-{partition} is unknown, because {} is damaged \
                 at byte {position} ({why}); run \"logstead repair\", seek and commit, or reset the group",
                file.display()
            ),
            Self::InvalidAssignment { group, assignor, why } => write!(
                f,
                "the assignor {assignor:?} of group {group:?} returned an invalid assignment: {why}; all members \
                 keep their partitions until it is fixed"
            ),
            Self::HandlerFailed { group, topic, partition, offset, attempts, why } => write!(
                f,
                "the handler of group {group:?} failed {attempts} times for offset {offset} of {topic}-{partition}: \
                 {why}; fix the cause and start the pool again, or choose an OnError that skips such records or sends \
                 them to a dead-letter topic"
            ),
            // ───────── Stream processing
            Self::InvalidTopology { app, why } => write!(f, "the topology of {app:?} is invalid: {why}"),
            Self::PartitionsDiffer { app, topics } => write!(
                f,
                "{app:?} joins topics with different numbers of partitions ({}); give them the same number with \
                 Store::alter_topic, or call Stream::repartition before the join",
                topics
                    .iter()
                    .map(|(topic, partitions)| format!("{topic}: {partitions}"))
                    .collect::<Vec<_>>()
                    .join(", ")
            ),
            Self::AppRuns { app } => write!(
                f,
                "an application named {app:?} already runs on this store; stop it first, or use another name"
            ),
            Self::AppChanged { app, why } => write!(
                f,
                "{app:?} cannot continue: {why}. stream::reset deletes its state and makes it process its topics \
                 again"
            ),
            Self::AppStopped { app } => write!(
                f,
                "{app:?} has stopped, so its tables cannot be read; start it again and call RunningApp::table"
            ),
            Self::StreamFailed { app, place, why } => {
                write!(f, "{app:?} stopped at {place}: {why}; fix the cause and start it again")
            }
            Self::UnknownTable { app, table, known } => write!(
                f,
                "{app:?} has no table {table:?}, only {}; name a table with Table::named",
                known.join(", ")
            ),
            // ───────── Event stores
            Self::VersionConflict { store, stream, expected, actual } => write!(
                f,
                "stream {stream:?} of event store {store:?} has {actual} events, but {} expected; read its new \
                 events and decide again",
                expected.map_or_else(|| "at least one was".to_owned(), |expected| format!("{expected} were"))
            ),
            Self::ConditionFailed { store, position } => write!(
                f,
                "the event at position {position} of event store {store:?} fails a condition of the append; read the \
                 new events and decide again"
            ),
            Self::UnknownBookmark { store, position } => write!(
                f,
                "event store {store:?} does not have the event that was read at position {position}, so it was \
                 restored from a backup or has lost events; discard the results, and follow it from the first event"
            ),
            Self::UnencodableEvent { event_type, why } => write!(
                f,
                "an event of the type {event_type} cannot be stored: {why}; change the value or the type"
            ),
            Self::UnknownEvent { store, position, kind, why } => write!(
                f,
                "the event at position {position} of event store {store:?} (kind {kind:?}) cannot be decoded: {why}; \
                 make Aggregate::decode or EventType::upgrade accept every kind and form of event that was ever \
                 stored"
            ),
            Self::ViewFailed { view, position, why } => write!(
                f,
                "the function of view {view:?} failed for the event at position {position}: {why}; correct the \
                 function, and open the view again"
            ),
            // ───────── Codecs
            Self::Undecodable { topic, partition, offset, why } => write!(
                f,
                "the record at offset {offset} of {topic}-{partition} cannot be decoded: {why}; use a codec that \
                 reads this form, or skip the record"
            ),
            Self::Unencodable { topic, why } => write!(
                f,
                "a record for topic {topic:?} cannot be encoded: {why}; change the value or the codec"
            ),
            Self::UndecodableRow { view, key, why } => write!(
                f,
                "the row {key:?} of view {view:?} cannot be decoded: {why}; if its types have changed, give the view \
                 a new version"
            ),
            // ───────── Any call
            Self::TimedOut { waited } => write!(
                f,
                "the call timed out after {waited:?}, but the operation continues; wait for it with flush, or call \
                 Delivery::wait_timeout again"
            ),
            Self::Closed => write!(f, "the store or this handle was closed; open it again"),
            Self::Woken => write!(f, "Waker::wake ended this poll; poll again to continue"),
            Self::WouldWaitForItself { call } => write!(
                f,
                "{call} would wait for itself, because it was called from inside a callback of the store (a delivery \
                 hook, a rebalance listener, a handler, or the decision of a command); do this after the callback, or \
                 on another thread"
            ),
        }
    }
}

/// Puts a value in quotes if it would not be recognized as one without them.
fn quoted(value: &str) -> Cow<'_, str> {
    match value.is_empty() || value.contains(char::is_whitespace) {
        true => format!("{value:?}").into(),
        false => value.into(),
    }
}

/// Returns words for an operation whose name is that of a system call.
fn in_words(op: &'static str) -> &'static str {
    match op {
        "resolve" => "find",
        "stat" => "read the size and the times of",
        "flock" | "fcntl lock" => "lock",
        "list" | "open directory" => "open the directory",
        "create directory" => "create the directory",
        "remove directory" => "remove the directory",
        "sync directory" => "sync the directory",
        "set length" => "change the length of",
        "set time" => "change the time of",
        "drop cache" => "drop the cached pages of",
        "start thread" => "start a thread for",
        op => op,
    }
}

/// Describes the record that was not stored.
fn behind(last_offset: Option<i64>) -> String {
    last_offset
        .map_or_else(|| "the first record".to_owned(), |last| format!("the record after offset {last}"))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_text_of_an_error_shows_empty_values_and_names_operations_in_plain_words() {
        let setting = |value: &str| {
            let (name, why) = ("group.id", "it needs at least one character");
            ErrorKind::InvalidConfig { name, value: value.to_owned(), why }.to_string()
        };
        assert_eq!(setting(""), "group.id = \"\" is invalid: it needs at least one character");
        assert!(setting("a b").starts_with("group.id = \"a b\" is invalid"));
        assert!(setting("ab").starts_with("group.id = ab is invalid"));
        let kind = std::io::ErrorKind::PermissionDenied;
        let failed = |op| ErrorKind::Io { path: "/data".into(), op, kind, code: Some(13) }.to_string();
        assert_eq!(failed("resolve"), "could not find /data: permission denied (os error 13)");
        assert_eq!(failed("write"), "could not write /data: permission denied (os error 13)");
    }
}
