//! Password authentication: scramble verification, password decryption and the digest cache of
//! `caching_sha2_password`. Stored password hashes are in `rutile_auth::password`.

use dashmap::DashMap;
use sha1::Sha1;
use sha2::{Digest, Sha256};

use rutile_auth::password::{constant_time_eq, verify};
use rutile_engine::instance::rsa_key::KeyPair;
use rutile_error::{Error, Result};

/// Bytes of the random challenge.
pub const NONCE_BYTES: usize = 20;

/// Generates the challenge for one connection. Its bytes are printable, so none is NUL.
pub fn random_nonce() -> [u8; NONCE_BYTES] {
    let mut nonce: [u8; NONCE_BYTES] = rand::random();
    for byte in &mut nonce {
        *byte = *byte % 94 + 33;
    }
    nonce
}

fn sha1(parts: &[&[u8]]) -> [u8; 20] {
    let mut hasher = Sha1::new();
    parts.iter().for_each(|part| hasher.update(part));
    hasher.finalize().into()
}

fn sha256(parts: &[&[u8]]) -> [u8; 32] {
    let mut hasher = Sha256::new();
    parts.iter().for_each(|part| hasher.update(part));
    hasher.finalize().into()
}

/// Whether `token` proves knowledge of the password stored as `*HEX`.
pub fn native_verify(stored: &str, nonce: &[u8], token: &[u8]) -> bool {
    let Some(Ok(stored)) = stored.strip_prefix('*').map(hex::decode) else { return false };
    if token.len() != 20 {
        return false;
    }
    let mask = sha1(&[nonce, &stored]);
    let stage1: Vec<u8> = token.iter().zip(mask).map(|(a, b)| a ^ b).collect();
    constant_time_eq(&sha1(&[&stage1]), &stored)
}

/// Whether `token` proves knowledge of the password whose SHA256(SHA256(password)) is `digest`.
pub fn caching_sha2_verify_fast(digest: &[u8; 32], nonce: &[u8], token: &[u8]) -> bool {
    if token.len() != 32 {
        return false;
    }
    let mask = sha256(&[digest, nonce]);
    let stage1: Vec<u8> = token.iter().zip(mask).map(|(a, b)| a ^ b).collect();
    constant_time_eq(&sha256(&[&stage1]), digest)
}

/// Authentication state shared by all connections.
#[derive(Default)]
pub struct AuthState {
    /// Maps a stored hash to SHA256(SHA256(password)) after a full authentication. A changed password has a
    /// different hash, so entries never need to be invalidated.
    digests: DashMap<Vec<u8>, [u8; 32]>,
}

/// Maximum number of cached digests. When it is reached the cache is cleared, forcing full authentication.
const DIGESTS_MAX: usize = 10_000;

impl AuthState {
    /// Fast authentication from the cache. Returns `None` if full authentication is required.
    pub fn verify_cached(&self, stored: &[u8], nonce: &[u8], token: &[u8]) -> Option<bool> {
        let digest = self.digests.get(stored)?;
        // A mismatch is not conclusive, so fall back to full authentication.
        caching_sha2_verify_fast(&digest, nonce, token).then_some(true)
    }

    /// Verifies a cleartext password and caches its digest for fast authentication. Takes milliseconds of CPU
    /// time.
    pub fn verify_full(&self, stored: &[u8], password: &[u8]) -> bool {
        let matches = verify(stored, password);
        if matches {
            if self.digests.len() >= DIGESTS_MAX {
                self.digests.clear();
            }
            self.digests.insert(stored.to_vec(), sha256(&[&sha256(&[password])]));
        }
        matches
    }
}

/// Decrypts the password sent by a client without TLS: the password XOR the challenge, encrypted with
/// RSA-OAEP.
///
/// # Errors
///
/// Returns `MalformedPacket` if decryption fails.
pub fn decrypt_password(key: &KeyPair, nonce: &[u8], encrypted: &[u8]) -> Result<Vec<u8>> {
    let plain = key.decrypt(encrypted).ok_or(Error::MalformedPacket)?;
    Ok(plain.iter().zip(nonce.iter().cycle()).map(|(a, b)| a ^ b).collect())
}

#[cfg(test)]
mod tests {
    use super::*;
    use rutile_auth::AuthPlugin;
    use rutile_auth::password::{hash_password, native_hash};

    const NONCE: &[u8; 20] = b"abcdefghij0123456789";

    fn native_token(password: &[u8]) -> Vec<u8> {
        let stage1 = sha1(&[password]);
        let mask = sha1(&[NONCE, &sha1(&[&stage1])]);
        stage1.iter().zip(mask).map(|(a, b)| a ^ b).collect()
    }

    fn sha2_token(password: &[u8]) -> Vec<u8> {
        let stage1 = sha256(&[password]);
        let mask = sha256(&[&sha256(&[&stage1]), NONCE]);
        stage1.iter().zip(mask).map(|(a, b)| a ^ b).collect()
    }

    #[test]
    fn native_password_matches_mysql() {
        assert_eq!(native_hash(b"password"), "*2470C0C06DEE42FD1618BB99005ADCA2EC9D1E19");
        let stored = native_hash(b"secret");
        assert!(native_verify(&stored, NONCE, &native_token(b"secret")));
        assert!(!native_verify(&stored, NONCE, &native_token(b"Secret")));
        assert!(!native_verify(&stored, NONCE, b""));
        assert!(!native_verify("*nonsense", NONCE, &native_token(b"secret")));
    }

    #[test]
    fn caching_sha2_uses_fast_auth_after_full_auth() {
        let state = AuthState::default();
        let stored = hash_password(AuthPlugin::CachingSha2Password, b"secret").unwrap();
        assert_eq!(stored.len(), 70);
        let token = sha2_token(b"secret");
        assert_eq!(state.verify_cached(&stored, NONCE, &token), None);
        assert!(!state.verify_full(&stored, b"wrong"));
        assert!(state.verify_full(&stored, b"secret"));
        assert_eq!(state.verify_cached(&stored, NONCE, &token), Some(true));
        assert_eq!(state.verify_cached(&stored, NONCE, &sha2_token(b"wrong")), None);
    }
}
