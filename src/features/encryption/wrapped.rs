//! A key that is encrypted with a passphrase, together with everything else that is needed to decrypt it.
//! `features/encryption/mod.rs` has its format. Each hash of a passphrase is used only once, so the nonce can be zero.

use argon2::{Algorithm, Argon2, Block, Params, Version};
use ring::aead;
use unicode_normalization::UnicodeNormalization;
use zeroize::Zeroizing;

use super::Key;
use crate::base::error::{Error, ErrorKind, Result};
use crate::base::random::random_bytes;

const VERSION: u8 = 1;
const SALT_AT: usize = 17;
const KEY_AT: usize = 33;
const TAG_AT: usize = 65;
const BYTES: usize = 81;

/// The parameters of Argon2id.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) struct Cost {
    pub(super) memory_kib: u32,
    pub(super) passes: u32,
    lanes: u32,
}

impl Default for Cost {
    /// The second recommendation of RFC 9106.
    fn default() -> Self {
        Cost { memory_kib: 64 * 1024, passes: 3, lanes: 4 }
    }
}

impl Cost {
    /// Returns `None` if the parameters are too small for Argon2, or so large that a changed file could exhaust the
    /// memory or keep a thread busy for hours.
    fn params(self) -> Option<Params> {
        const MEMORY_KIB_MAX: u32 = 2 * 1024 * 1024;
        const PASSES_MAX: u32 = 100;
        const LANES_MAX: u32 = 64;
        const KEY_BYTES: usize = 32;
        if self.memory_kib > MEMORY_KIB_MAX || self.passes > PASSES_MAX || self.lanes > LANES_MAX {
            return None;
        }
        Params::new(self.memory_kib, self.passes, self.lanes, Some(KEY_BYTES)).ok()
    }

    /// Derives the wrapping key from a passphrase, in Unicode's form NFKC, with Argon2id. The secrets in between are
    /// zeroized.
    fn derive(self, passphrase: &str, salt: &[u8]) -> Result<aead::LessSafeKey> {
        let params = self.params().ok_or_else(|| {
            let value = format!("{} KiB and {} passes", self.memory_kib, self.passes);
            let why = "the memory must be from 32 KiB to 2 GiB, and the passes from 1 to 100";
            ErrorKind::InvalidConfig { name: "PassphraseKey::cost", value, why }
        })?;
        // With the exact capacity the string never reallocates, which would leave a copy that is not zeroized.
        let mut normalized =
            Zeroizing::new(String::with_capacity(passphrase.nfkc().map(char::len_utf8).sum()));
        normalized.extend(passphrase.nfkc());
        let mut secret = Zeroizing::new([0; 32]);
        // The secret can be computed from Argon2's last blocks, so pass memory that is zeroized when it is freed.
        let mut blocks = Zeroizing::new(Vec::new());
        blocks.try_reserve_exact(params.block_count()).map_err(failed)?;
        blocks.resize(params.block_count(), Block::new());
        let argon2 = Argon2::new(Algorithm::Argon2id, Version::V0x13, params);
        argon2
            .hash_password_into_with_memory(normalized.as_bytes(), salt, &mut *secret, &mut *blocks)
            .map_err(failed)?;
        Ok(aead::LessSafeKey::new(aead::UnboundKey::new(&aead::AES_256_GCM, &*secret).map_err(failed)?))
    }
}

#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) struct Wrapped([u8; BYTES]);

impl Wrapped {
    /// Encrypts `key` with `passphrase` and a new salt. `changes` is how often the passphrase has been changed.
    pub(super) fn new(key: &Key, passphrase: &str, cost: Cost, changes: u32) -> Result<Wrapped> {
        let salt: [u8; KEY_AT - SALT_AT] = random_bytes()?;
        let wrapping_key = cost.derive(passphrase, &salt)?;
        let numbers = [changes, cost.memory_kib, cost.passes, cost.lanes].map(u32::to_be_bytes);
        // Only byte 0 keeps the version. All others are overwritten below.
        let mut bytes = [VERSION; BYTES];
        bytes[1..SALT_AT].copy_from_slice(numbers.as_flattened());
        bytes[SALT_AT..KEY_AT].copy_from_slice(&salt);
        let (head, rest) = bytes.split_at_mut(KEY_AT);
        let (secret, tag) = rest.split_at_mut(TAG_AT - KEY_AT);
        secret.copy_from_slice(key.secret());
        let sealed = wrapping_key.seal_in_place_separate_tag(nonce(), aead::Aad::from(head), secret);
        tag.copy_from_slice(sealed.map_err(failed)?.as_ref());
        Ok(Wrapped(bytes))
    }

    /// Returns `None` if the bytes have another format, or parameters that are not allowed.
    pub(super) fn parse(bytes: &[u8]) -> Option<Wrapped> {
        let wrapped = Wrapped(bytes.try_into().ok()?);
        let is_valid = wrapped.0[0] == VERSION && wrapped.cost().params().is_some();
        is_valid.then_some(wrapped)
    }

    pub(super) fn bytes(&self) -> &[u8] {
        &self.0
    }

    /// Returns one of the four numbers after the version: the changes, the memory, the passes or the lanes.
    fn number(&self, index: usize) -> u32 {
        u32::from_be_bytes(self.0[1..SALT_AT].as_chunks().0[index])
    }

    pub(super) fn changes(&self) -> u32 {
        self.number(0)
    }

    fn cost(&self) -> Cost {
        Cost { memory_kib: self.number(1), passes: self.number(2), lanes: self.number(3) }
    }

    /// Decrypts the key. Returns `None` if the passphrase is wrong.
    pub(super) fn open(&self, passphrase: &str) -> Result<Option<Key>> {
        let (head, sealed) = self.0.split_at(KEY_AT);
        let wrapping_key = self.cost().derive(passphrase, &head[SALT_AT..])?;
        let mut bytes = Zeroizing::new(sealed.to_vec());
        let secret = wrapping_key.open_in_place(nonce(), aead::Aad::from(head), &mut bytes).ok();
        Ok(secret.and_then(|secret| secret.first_chunk()).map(|secret| Key::from_bytes(*secret)))
    }
}

fn nonce() -> aead::Nonce {
    aead::Nonce::assume_unique_for_key([0; aead::NONCE_LEN])
}

fn failed(error: impl std::fmt::Display) -> Error {
    ErrorKind::KeyringFailed { why: format!("no key could be derived from the passphrase: {error}") }.into()
}
