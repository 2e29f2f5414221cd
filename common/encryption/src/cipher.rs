//! The ciphers. Each has a key of its own, which HKDF-SHA256 derives from a secret and a random salt.

use std::fmt;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};

use aws_lc_rs::aead::{AES_256_GCM, Aad, LessSafeKey, NONCE_LEN, Nonce, UnboundKey};
use aws_lc_rs::cipher::{AES_256, EncryptingKey, EncryptionContext, UnboundCipherKey};
use aws_lc_rs::hkdf::{HKDF_SHA256, Prk};

const SALT_BYTES: usize = 16;
const BLOCK_BYTES: usize = 16;
const TAG_BYTES: usize = 16;
/// The number of bytes by which a sealed record is longer than its contents.
pub const SEAL_OVERHEAD_BYTES: usize = SALT_BYTES + NONCE_LEN + TAG_BYTES;

/// A random value that selects a derived key. It is not secret.
pub type Salt = [u8; SALT_BYTES];
/// The bytes of a master key or a data key.
pub(crate) type Secret = [u8; 32];

pub(crate) fn random<const N: usize>() -> [u8; N] {
    let mut bytes = [0; N];
    aws_lc_rs::rand::fill(&mut bytes).expect("the system supplies random numbers");
    bytes
}

/// Returns a random salt.
#[must_use]
pub fn new_salt() -> Salt {
    random()
}

/// AES-256-CTR for a file that is read at any offset. It keeps the length, and does not detect changes.
///
/// An offset must be encrypted only once: a file that is truncated or rewritten needs another cipher.
#[derive(Debug)]
pub struct StreamCipher(EncryptingKey);

impl StreamCipher {
    /// Returns a cipher whose random key exists only in memory, for a temporary file.
    #[must_use]
    pub fn throwaway() -> StreamCipher {
        let secret: Secret = random();
        StreamCipher::new(UnboundCipherKey::new(&AES_256, &secret).expect("the length fits AES-256"))
    }

    fn new(key: UnboundCipherKey) -> StreamCipher {
        StreamCipher(EncryptingKey::ctr(key).expect("AES supports CTR"))
    }

    /// Encrypts or decrypts the bytes that are at `offset` in the file.
    pub fn apply(&self, offset: u64, bytes: &mut [u8]) {
        let apply_from = |block: u64, bytes: &mut [u8]| {
            let counter = u128::from(block).to_be_bytes();
            self.0
                .less_safe_encrypt(bytes, EncryptionContext::Iv128(counter.into()))
                .expect("a valid counter");
        };
        let block = offset / BLOCK_BYTES as u64;
        let skipped = offset as usize % BLOCK_BYTES;
        if skipped == 0 {
            return apply_from(block, bytes);
        }
        let head_len = bytes.len().min(BLOCK_BYTES - skipped);
        let (head, rest) = bytes.split_at_mut(head_len);
        let mut padded = [0; BLOCK_BYTES];
        padded[skipped..skipped + head_len].copy_from_slice(head);
        apply_from(block, &mut padded);
        head.copy_from_slice(&padded[skipped..skipped + head_len]);
        apply_from(block + 1, rest);
    }
}

/// The key of a directory. Cheap to clone.
#[derive(Clone)]
pub struct DataKey(Arc<Inner>);

struct Inner {
    secret: Prk,
    /// The salt of the records that this instance seals. It is random, so no restart, lost tail or restored
    /// copy of a directory repeats a nonce under one key.
    salt: Salt,
    sealing: LessSafeKey,
    sealed_count: AtomicU64,
}

fn record_key(secret: &Prk, salt: &Salt) -> LessSafeKey {
    let info: [&[u8]; 2] = [b"rutile record", salt];
    LessSafeKey::new(UnboundKey::from(secret.expand(&info, &AES_256_GCM).expect("a short key")))
}

impl DataKey {
    pub(crate) fn new(secret: &Secret) -> DataKey {
        let secret = Prk::new_less_safe(HKDF_SHA256, secret);
        let salt = new_salt();
        let sealing = record_key(&secret, &salt);
        DataKey(Arc::new(Inner { secret, salt, sealing, sealed_count: AtomicU64::new(0) }))
    }

    /// Returns a random key that exists only in memory.
    #[must_use]
    pub fn throwaway() -> DataKey {
        DataKey::new(&random())
    }

    /// Returns a name for the key that reveals nothing about it: 16 hexadecimal digits.
    #[must_use]
    pub fn id(&self) -> String {
        let info: [&[u8]; 1] = [b"rutile id"];
        let mut id: Secret = [0; 32];
        self.0.secret.expand(&info, HKDF_SHA256).and_then(|key| key.fill(&mut id)).expect("a short key");
        hex::encode(&id[..8])
    }

    /// Returns the cipher of the file with this salt. Each new file needs a [new salt](new_salt).
    #[must_use]
    pub fn file_cipher(&self, salt: &Salt) -> StreamCipher {
        let info: [&[u8]; 2] = [b"rutile file", salt];
        StreamCipher::new(UnboundCipherKey::from(self.0.secret.expand(&info, &AES_256).expect("a short key")))
    }

    /// Encrypts and authenticates a record. `context` is not stored, and must be the same when it is
    /// unsealed.
    ///
    /// The result consists of the salt, the nonce, the ciphertext and the tag.
    #[must_use]
    pub fn seal(&self, context: &[u8], contents: &[u8]) -> Vec<u8> {
        let mut nonce = [0; NONCE_LEN];
        nonce[..8].copy_from_slice(&self.0.sealed_count.fetch_add(1, Ordering::Relaxed).to_le_bytes());
        let mut sealed = Vec::with_capacity(contents.len() + SEAL_OVERHEAD_BYTES);
        sealed.extend_from_slice(&self.0.salt);
        sealed.extend_from_slice(&nonce);
        sealed.extend_from_slice(contents);
        let nonce = Nonce::assume_unique_for_key(nonce);
        let body = &mut sealed[SALT_BYTES + NONCE_LEN..];
        let tag = self.0.sealing.seal_in_place_separate_tag(nonce, Aad::from(context), body);
        sealed.extend_from_slice(tag.expect("a record is smaller than 64 GiB").as_ref());
        sealed
    }

    /// Returns the contents of a sealed record, or `None` if it has changed or has another key or context.
    #[must_use]
    pub fn unseal(&self, context: &[u8], sealed: &[u8]) -> Option<Vec<u8>> {
        let (salt, rest) = sealed.split_first_chunk::<SALT_BYTES>()?;
        let (nonce, body) = rest.split_first_chunk::<NONCE_LEN>()?;
        let earlier = (*salt != self.0.salt).then(|| record_key(&self.0.secret, salt));
        let key = earlier.as_ref().unwrap_or(&self.0.sealing);
        let nonce = Nonce::assume_unique_for_key(*nonce);
        let mut contents = body.to_vec();
        let len = key.open_in_place(nonce, Aad::from(context), &mut contents).ok()?.len();
        contents.truncate(len);
        Some(contents)
    }
}

/// This lets a configuration hold a key.
impl PartialEq for DataKey {
    fn eq(&self, other: &DataKey) -> bool {
        self.id() == other.id()
    }
}

impl fmt::Debug for DataKey {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("DataKey")
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn stream_cipher_decrypts_any_part() {
        let key = DataKey::throwaway();
        let salt = new_salt();
        let plain: Vec<u8> = (0..100).collect();
        let mut file = plain.clone();
        key.file_cipher(&salt).apply(0, &mut file);
        assert_ne!(file, plain);
        let cipher = key.file_cipher(&salt);
        for start in 0..40 {
            for end in start..100 {
                let mut part = file[start..end].to_vec();
                cipher.apply(start as u64, &mut part);
                assert_eq!(part, plain[start..end]);
            }
        }
        let mut other_file = plain;
        key.file_cipher(&new_salt()).apply(0, &mut other_file);
        assert_ne!(other_file, file);
    }

    #[test]
    fn sealed_records_never_repeat_and_detect_changes() {
        let key = DataKey::new(&[7; 32]);
        let restarted = DataKey::new(&[7; 32]);
        let sealed = key.seal(b"a", b"some contents");
        assert_eq!(sealed.len(), 13 + SEAL_OVERHEAD_BYTES);
        for again in [key.seal(b"a", b"some contents"), restarted.seal(b"a", b"some contents")] {
            assert_ne!(again[SALT_BYTES + NONCE_LEN..][..13], sealed[SALT_BYTES + NONCE_LEN..][..13]);
        }
        assert_eq!(key.unseal(b"a", &sealed).unwrap(), b"some contents");
        assert_eq!(restarted.unseal(b"a", &sealed).unwrap(), b"some contents");
        assert_eq!(key.unseal(b"b", &sealed), None);
        assert_eq!(DataKey::throwaway().unseal(b"a", &sealed), None);
        for position in 0..sealed.len() {
            let mut changed = sealed.clone();
            changed[position] ^= 1;
            assert_eq!(key.unseal(b"a", &changed), None);
            assert_eq!(key.unseal(b"a", &sealed[..position]), None);
        }
    }
}
