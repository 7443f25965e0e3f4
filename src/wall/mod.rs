//! The wall between the log and its features: all that `features/` may use besides `base` and the public API.
//!
//! Features import these names from here. `tests/tidy/wall.txt` lists them together with the private methods that
//! features call, and may only shrink.

mod host;
mod partition;

// A consumer that a feature drives.
pub(crate) use crate::client::consumer::{CatchUp, DrivenConsumer, PollLimit, Polled, Truncation, TurnLimit};
pub(crate) use crate::client::group::returns::{has_group, has_source, is_returns, returns_of, stem_of};
pub(crate) use crate::client::group::seen_by::{SEEN_BY, is_seen, lists_group};
pub(crate) use crate::client::group::{DONE_AHEAD, NameUser};
pub(crate) use crate::log::{Handling, JobSource, TruncationCount};
pub(crate) use crate::topic::ReadOrigin;

// A raw partition.
pub(crate) use crate::client::producer::check_storable;
pub(crate) use crate::disk::{File, Open, remove_if_exists};
pub(crate) use crate::format::record::BatchBuilder;
pub(crate) use crate::format::record::varint::push_unsigned;
pub(crate) use crate::log::{
    LogPosition, LogVersion, Purpose, ReadAhead, Removal, Replay, Replayable, SearchTerm, record_sum,
};
pub(crate) use crate::topic::growth::{History, Period};
pub(crate) use crate::topic::partitioner::{murmur2, partition_of};
pub(crate) use partition::{OpenedPartition, PartitionDirectory, PartitionWatch};

// The host.
pub(crate) use crate::store::{Attachment, Deferred, FiresTimers};

// Keys.
pub(crate) use crate::format::cipher::hashed::{HASHED, HashedKey, ROW, is_hashed};
pub(crate) use crate::format::cipher::{ERASED, Prepared, SUBJECT, SharedKeyring};
#[cfg(feature = "encryption")]
pub use crate::format::cipher::{Key, KeyId, KeyLookup, Keyring, KeyringError};
#[cfg(feature = "encryption")]
pub(crate) use crate::{format::cipher::fingerprint, store::Forgets};
