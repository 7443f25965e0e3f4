//! Notes the entries of the maps and the lists whose type `serde` hides, while a value is serialized on this thread.

use std::any::type_name;
use std::cell::{Cell, RefCell};

use serde::Serialize;

/// The JSON of a key of a map.
type Key = Vec<u8>;

thread_local! {
    static COUNT: Cell<usize> = const { Cell::new(0) };
    pub(super) static HAS_LIST: Cell<bool> = const { Cell::new(false) };
    /// `None` unless [`keys_in`] runs.
    static KEYS: RefCell<Option<Vec<Key>>> = const { RefCell::new(None) };
}

/// Notes an entry of a map that is serialized entry by entry. `V` is the type of its value.
#[inline]
pub(super) fn note<K: Serialize + ?Sized, V: ?Sized>(key: &K) -> serde_json::Result<()> {
    let is_tag_or_field = type_name::<K>() == type_name::<str>();
    let is_of_json_object = type_name::<(&K, &V)>() == type_name::<(&String, &serde_json::Value)>();
    if is_tag_or_field || is_of_json_object {
        return Ok(());
    }
    COUNT.set(COUNT.get().wrapping_add(1));
    if KEYS.with_borrow(Option::is_some) {
        let json = serde_json::to_vec(key)?;
        // JSON has numbers in quotes where they are keys.
        let json = if json.starts_with(b"\"") { json } else { [b"\"", &json[..], b"\""].concat() };
        KEYS.with_borrow_mut(|keys| keys.get_or_insert_default().push(json));
    }
    Ok(())
}

/// Notes a list of the type `L` if `serde` has copied it into its own `Content`, which hides whether it is a set.
#[inline]
pub(super) fn note_list<L>() {
    if type_name::<L>().ends_with("::Content>") {
        HAS_LIST.set(true);
    }
}

/// Returns the number of entries that `serialize` notes.
#[inline]
pub(super) fn count_in(serialize: impl FnOnce() -> serde_json::Result<()>) -> serde_json::Result<usize> {
    let before = COUNT.get();
    serialize()?;
    Ok(COUNT.get().wrapping_sub(before))
}

/// Returns the keys of the entries that `serialize` notes, in their order.
pub(super) fn keys_in(serialize: impl FnOnce() -> serde_json::Result<()>) -> serde_json::Result<Vec<Key>> {
    // The `Serialize` of a program can panic, or encode another value.
    let mut outer_keys = KEYS.replace(Some(Vec::new()));
    let _restore = scopeguard::guard((), |()| KEYS.set(outer_keys.take()));
    serialize()?;
    Ok(KEYS.take().unwrap_or_default())
}
