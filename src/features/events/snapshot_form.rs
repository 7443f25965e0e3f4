//! Converts the states of aggregates to snapshots and back.
//!
//! Invariants:
//! - A snapshot is used only if this program would have written the same one. A decoder fills a missing field with a
//!   default, which can contradict the events. Encoding the decoded state again detects that.
//! - A panic in the user's codec counts as a failure, because it would otherwise abort every load of the stream.

use std::panic::{AssertUnwindSafe, catch_unwind};

use super::snapshot::Snapshot;
use crate::features::codec::{self, Codec, CodecError, Fixed};

/// The bytes of a state, and the result of [`Codec::omitted_fields`].
pub(super) type Encoded = (Vec<u8>, u64);

/// Unlike `dyn Codec<A>`, this does not need `A: 'static`.
pub(super) trait SnapshotCodec<A>: Send + Sync {
    /// Returns `None` if the state has no snapshot.
    fn save(&self, state: &A) -> Result<Option<Encoded>, CodecError>;
    fn load(&self, snapshot: &[u8]) -> Option<A>;
    /// Returns `false` if loading `snapshot` is known to give another state.
    fn gives_back(&self, snapshot: &[u8], state: &A) -> bool {
        let _ = (snapshot, state);
        true
    }
}

pub(super) struct WithCodec<C>(pub(super) C);

impl<A: PartialEq, C: Codec<A>> SnapshotCodec<A> for WithCodec<C> {
    fn save(&self, state: &A) -> Result<Option<Encoded>, CodecError> {
        Ok(Some((codec::written(&self.0, state)?, self.0.omitted_fields(state)?)))
    }

    fn load(&self, snapshot: &[u8]) -> Option<A> {
        self.0.decode(snapshot).ok()
    }

    fn gives_back(&self, snapshot: &[u8], state: &A) -> bool {
        self.load(snapshot).as_ref() == Some(state)
    }
}

/// Encodes a state for a new snapshot. Returns an error if that would not give what a replay of the events does.
pub(super) fn encode_to_store<A>(
    codec: &dyn SnapshotCodec<A>,
    state: &A,
) -> Result<Option<Encoded>, CodecError> {
    let encoded = encode(codec, state)?;
    let gives_back =
        |bytes| catch_unwind(AssertUnwindSafe(|| codec.gives_back(bytes, state))).unwrap_or(false);
    if encoded.as_ref().is_some_and(|(bytes, _)| !gives_back(bytes)) {
        return Err(Fixed::error(
            "it would be loaded as another state, as with a field that the codec skips",
        ));
    }
    Ok(encoded)
}

fn encode<A>(codec: &dyn SnapshotCodec<A>, state: &A) -> Result<Option<Encoded>, CodecError> {
    catch_unwind(AssertUnwindSafe(|| codec.save(state)))
        .unwrap_or_else(|_| Err(Fixed::error("saving it panicked")))
}

/// Decodes a snapshot. Returns `None` if that fails, or if encoding the state again gives a different result, which
/// means that the type has changed since the snapshot was saved. The order of the bytes does not count, because a hash
/// map serializes its entries in any order.
pub(super) fn decode<A>(codec: &dyn SnapshotCodec<A>, snapshot: &Snapshot) -> Option<A> {
    let state = catch_unwind(AssertUnwindSafe(|| codec.load(&snapshot.state))).ok()??;
    // An aggregate that implements `load` but not `save` must validate its snapshots itself.
    let Some((reencoded, omitted)) = encode(codec, &state).ok()? else { return Some(state) };
    if reencoded.len() != snapshot.state.len() || omitted != snapshot.omitted {
        return None;
    }
    if have_same_byte_counts(&reencoded, &snapshot.state) {
        return Some(state);
    }
    // If a codec adds random bytes, as encryption does, only the length can be compared.
    let (once_more, _) = encode(codec, &state).ok()??;
    let adds_random_bytes = !have_same_byte_counts(&reencoded, &once_more);
    adds_random_bytes.then_some(state)
}

/// Compares two encodings and ignores the order of their bytes, because a hash map serializes its entries in any order.
fn have_same_byte_counts(one: &[u8], other: &[u8]) -> bool {
    let counts = |bytes: &[u8]| {
        let mut counts = [0_usize; 256];
        for byte in bytes {
            counts[usize::from(*byte)] += 1;
        }
        counts
    };
    one == other || counts(one) == counts(other)
}
