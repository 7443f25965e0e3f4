//! Turns the key of an input record into the bytes that states have for it. Senders can spell one key in several ways,
//! and all of them have to reach the same task.

use std::any::{Any, TypeId};
use std::sync::Arc;

use super::serde::{JSON, Stored};
use crate::typed::TypedTopic;

/// Appends the bytes of [`Stored::store`]. Returns `false` if there are none.
pub(super) type Encode = fn(&dyn Any, &mut Vec<u8>) -> bool;

/// Decodes a key and appends its bytes. Returns `false` if that fails. Without an [`Encode`], a typed topic uses its
/// codec.
pub(super) type Respell = Arc<dyn Fn(&[u8], Option<Encode>, &mut Vec<u8>) -> bool + Send + Sync>;

/// The type of the keys of a state.
pub(super) struct KeyType {
    /// Those of the type, and of an `Option` of it.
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
    /// Whether it uses the codec of a typed topic. Then only a state knows how to encode the keys.
    pub(super) is_typed: bool,
    pub(super) is_window: bool,
    /// `None` if each key has only one spelling.
    pub(super) respell: Option<Respell>,
}

impl SourceKey {
    pub(super) fn of<K: Stored>() -> SourceKey {
        let id = TypeId::of::<K>();
        let is_plain =
            id == TypeId::of::<Vec<u8>>() || K::encodings().iter().all(|name| !["", JSON].contains(name));
        let respell: Respell =
            Arc::new(|bytes, _, out| K::receive(bytes).is_ok_and(|key| key.store(out).is_ok()));
        let respell = if K::IS_WINDOW || !is_plain { Some(respell) } else { None };
        SourceKey { id, is_typed: false, is_window: K::IS_WINDOW, respell }
    }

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
