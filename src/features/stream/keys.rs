//! Normalizes the key of an input record to the bytes that states use for it. Senders can encode one key in several
//! ways (*spellings*), such as JSON with other white space, and all of them have to reach the same task.

use std::any::{Any, TypeId};
use std::sync::Arc;

use super::serde::{JSON, Stored};
use crate::features::typed::TypedTopic;

/// Appends the bytes of [`Stored::store`] for a key. Returns `false` if the key has another type, is `None`, or cannot
/// be encoded.
pub(super) type Encode = fn(&dyn Any, &mut Vec<u8>) -> bool;

/// Normalizes a key: decodes it and appends it encoded again. Returns `false` if that fails. Without an [`Encode`], a
/// typed topic encodes with its codec.
pub(super) type Respell = Arc<dyn Fn(&[u8], Option<Encode>, &mut Vec<u8>) -> bool + Send + Sync>;

/// The type of the keys of a state.
pub(super) struct KeyType {
    /// The ids of the key type `K` and of `Option<K>`.
    pub(super) ids: [TypeId; 2],
    pub(super) encode: Encode,
}

impl KeyType {
    pub(super) fn of<K: Stored>() -> KeyType {
        let encode: Encode = |key, out| {
            let key = key.downcast_ref::<K>().or_else(|| key.downcast_ref::<Option<K>>()?.as_ref());
            key.is_some_and(|key| key.store(out).is_ok())
        };
        KeyType { ids: [TypeId::of::<K>(), TypeId::of::<Option<K>>()], encode }
    }
}

/// How a source reads the keys of a topic of the user.
pub(super) struct SourceKey {
    pub(super) id: TypeId,
    /// Whether the source uses the codec of a typed topic. In that case only a state knows the stored encoding of the
    /// keys.
    pub(super) is_typed: bool,
    pub(super) is_window: bool,
    /// `None` if each key has only one spelling.
    pub(super) respell: Option<Respell>,
}

impl SourceKey {
    /// Describes how a source reads keys of the type `K`. Senders can encode one key in several ways (spellings), such
    /// as JSON with other white space. All spellings must reach the same task, so `respell` decodes a key and encodes
    /// it again. It is left out if `K` has only one spelling and is not a window.
    pub(super) fn of<K: Stored>() -> SourceKey {
        let id = TypeId::of::<K>();
        // Raw bytes and the fixed encodings have one spelling. JSON can have several, and so can an encoding that the
        // program defines, whose name is empty.
        let has_one_spelling =
            id == TypeId::of::<Vec<u8>>() || K::encodings().iter().all(|name| !["", JSON].contains(name));
        let respell: Respell =
            Arc::new(|bytes, _, out| K::receive(bytes).is_ok_and(|key| key.store(out).is_ok()));
        let respell = (K::IS_WINDOW || !has_one_spelling).then_some(respell);
        SourceKey { id, is_typed: false, is_window: K::IS_WINDOW, respell }
    }

    /// Describes how a source reads the keys of a typed topic. Senders can encode one key in several ways, and all of
    /// them must reach the same task. So `respell` decodes a key with the topic's codec and appends it to `out` encoded
    /// again: with `encode`, the encoding of a state, if that is given, or else with the codec. It returns `false` if
    /// that fails.
    pub(super) fn of_typed<K: 'static, V: 'static>(topic: &TypedTopic<K, V>) -> SourceKey {
        let keys = Arc::clone(&topic.keys);
        let respell: Respell = Arc::new(move |bytes, encode, out| {
            keys.read(Some(bytes)).is_ok_and(|key| match encode {
                Some(encode) => encode(&key, out),
                None => keys.write(&key, out).unwrap_or(false),
            })
        });
        SourceKey { id: TypeId::of::<K>(), is_typed: true, is_window: false, respell: Some(respell) }
    }
}
