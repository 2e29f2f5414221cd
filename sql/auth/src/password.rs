//! Password hashes in the formats of `mysql.user.authentication_string`:
//!
//! - `mysql_native_password`: `*` and 40 hexadecimal digits of SHA1(SHA1(password)).
//! - `caching_sha2_password`: `$A$005$`, 20 bytes of salt and 43 characters of SHA-256-crypt with 5000
//!   rounds.
//! - `sha256_password`: the same salt and digest after `$5$`.

use rand::RngExt;
use rutile_error::{Error, Result};
use sha1::{Digest, Sha1};
use sha2::Sha256;

use super::account::AuthPlugin;

/// Bytes of salt in a stored caching_sha2_password.
pub const CRYPT_SALT_BYTES: usize = 20;
const CRYPT_ROUNDS: usize = 5000;
/// Maximum length of a password for SHA-256-crypt, as in MySQL. The time to hash it grows with the square of
/// its length.
const CRYPT_PASSWORD_BYTES_MAX: usize = 256;

/// Generates a password of `length` letters and digits, without easily confused characters.
pub fn random_password(length: usize) -> String {
    const LETTERS: &[u8] = b"abcdefghijkmnopqrstuvwxyzABCDEFGHJKLMNPQRSTUVWXYZ23456789";
    let mut random = rand::rng();
    (0..length).map(|_| char::from(LETTERS[random.random_range(0..LETTERS.len())])).collect()
}

/// Hashes a password for storage. An empty password gives an empty hash.
///
/// # Errors
///
/// Returns `PasswordTooLong` if the plugin does not accept that many bytes.
pub fn hash_password(plugin: AuthPlugin, password: &[u8]) -> Result<Vec<u8>> {
    Ok(match plugin {
        _ if password.is_empty() => Vec::new(),
        AuthPlugin::NativePassword => native_hash(password).into_bytes(),
        _ if password.len() > CRYPT_PASSWORD_BYTES_MAX => {
            return Err(Error::PasswordTooLong { bytes_max: CRYPT_PASSWORD_BYTES_MAX });
        }
        AuthPlugin::CachingSha2Password => caching_sha2_crypt(password, &random_salt(), CRYPT_ROUNDS),
        AuthPlugin::Sha256Password => sha2_crypt(password, &random_salt()),
    })
}

/// Generates a printable salt without `$`, the field separator.
fn random_salt() -> [u8; CRYPT_SALT_BYTES] {
    let mut random = rand::rng();
    std::array::from_fn(|_| random.random_range(b'%'..=b'~'))
}

/// Compares two byte strings in constant time.
pub fn constant_time_eq(a: &[u8], b: &[u8]) -> bool {
    a.len() == b.len() && a.iter().zip(b).fold(0, |acc, (x, y)| acc | (x ^ y)) == 0
}

/// Returns whether a password matches a stored hash.
pub fn verify(stored: &[u8], password: &[u8]) -> bool {
    if stored.starts_with(b"$") && password.len() > CRYPT_PASSWORD_BYTES_MAX {
        return false;
    }
    if let Some(rest) = stored.strip_prefix(b"$A$") {
        let (Some(rounds), Some(salt)) = (rest.get(..3), rest.get(4..4 + CRYPT_SALT_BYTES)) else {
            return false;
        };
        let rounds = std::str::from_utf8(rounds).ok().and_then(|hex| usize::from_str_radix(hex, 16).ok());
        return rounds.is_some_and(|rounds| {
            constant_time_eq(&caching_sha2_crypt(password, salt, rounds * 1000), stored)
        });
    }
    if let Some(rest) = stored.strip_prefix(b"$5$") {
        return rest
            .get(..CRYPT_SALT_BYTES)
            .is_some_and(|salt| constant_time_eq(&sha2_crypt(password, salt), stored));
    }
    if stored.is_empty() {
        password.is_empty()
    } else {
        constant_time_eq(native_hash(password).as_bytes(), stored)
    }
}

/// Returns whether `stored` has the format of a password hash for the plugin.
pub fn is_hash(plugin: AuthPlugin, stored: &[u8]) -> bool {
    const DIGEST: usize = 43;
    match plugin {
        AuthPlugin::NativePassword => {
            stored.len() == 41 && stored[0] == b'*' && stored[1..].iter().all(u8::is_ascii_hexdigit)
        }
        AuthPlugin::CachingSha2Password => {
            stored.starts_with(b"$A$") && stored.len() == 7 + CRYPT_SALT_BYTES + DIGEST && stored[6] == b'$'
        }
        AuthPlugin::Sha256Password => {
            stored.starts_with(b"$5$") && stored.len() == 4 + CRYPT_SALT_BYTES + DIGEST
        }
    }
}

/// `*` and SHA1(SHA1(password)) in hex.
pub fn native_hash(password: &[u8]) -> String {
    format!("*{}", hex::encode_upper(Sha1::digest(Sha1::digest(password))))
}

/// `$A$rounds$salt` and the SHA-256-crypt digest.
pub fn caching_sha2_crypt(password: &[u8], salt: &[u8], rounds: usize) -> Vec<u8> {
    let mut stored = format!("$A${:03X}$", rounds / 1000).into_bytes();
    stored.extend_from_slice(salt);
    stored.extend_from_slice(&sha256_crypt(password, salt, rounds));
    stored
}

/// `$5$salt$` and the SHA-256-crypt digest, of sha256_password.
pub fn sha2_crypt(password: &[u8], salt: &[u8]) -> Vec<u8> {
    [b"$5$", salt, b"$", &sha256_crypt(password, salt, CRYPT_ROUNDS)].concat()
}

/// Ulrich Drepper's SHA-256-crypt, for any length of salt.
fn sha256_crypt(password: &[u8], salt: &[u8], rounds: usize) -> Vec<u8> {
    let b = Sha256::new().chain_update(password).chain_update(salt).chain_update(password).finalize();
    let mut a = Sha256::new().chain_update(password).chain_update(salt);
    a.update(repeat_to(&b, password.len()));
    let mut bits = password.len();
    while bits > 0 {
        if bits & 1 == 1 {
            a.update(b)
        } else {
            a.update(password)
        }
        bits >>= 1;
    }
    let mut a = a.finalize();
    let p_digest = (0..password.len()).fold(Sha256::new(), |acc, _| acc.chain_update(password)).finalize();
    let p = repeat_to(&p_digest, password.len());
    let s_digest =
        (0..16 + usize::from(a[0])).fold(Sha256::new(), |acc, _| acc.chain_update(salt)).finalize();
    let s = repeat_to(&s_digest, salt.len());
    for round in 0..rounds {
        let mut c = Sha256::new();
        if round % 2 == 1 {
            c.update(&p)
        } else {
            c.update(a)
        }
        if round % 3 != 0 {
            c.update(&s);
        }
        if round % 7 != 0 {
            c.update(&p);
        }
        if round % 2 == 1 {
            c.update(a)
        } else {
            c.update(&p)
        }
        a = c.finalize();
    }
    crypt_base64(&a)
}

fn repeat_to(bytes: &[u8], length: usize) -> Vec<u8> {
    bytes.iter().copied().cycle().take(length).collect()
}

fn crypt_base64(digest: &[u8]) -> Vec<u8> {
    const ALPHABET: &[u8; 64] = b"./0123456789ABCDEFGHIJKLMNOPQRSTUVWXYZabcdefghijklmnopqrstuvwxyz";
    let mut out = Vec::with_capacity(43);
    let mut put = |bits: u32, count: usize| {
        (0..count).for_each(|i| out.push(ALPHABET[(bits >> (6 * i)) as usize & 63]));
    };
    let mut i = 0usize;
    let mut j = 10usize;
    let mut k = 20usize;
    for _ in 0..10 {
        put(u32::from(digest[i]) << 16 | u32::from(digest[j]) << 8 | u32::from(digest[k]), 4);
        (i, j, k) = (k + 1, i + 1, j + 1);
    }
    put(u32::from(digest[31]) << 8 | u32::from(digest[30]), 3);
    out
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn sha256_crypt_matches_reference_vector() {
        let digest = sha256_crypt(b"Hello world!", b"saltstring", 5000);
        assert_eq!(digest, b"5B8vYYiY.CVt1RlTTf8KbXBH3hsxY/GNooZaBBGWEc5");
    }

    #[test]
    fn hashed_password_verifies() {
        for plugin in
            [AuthPlugin::NativePassword, AuthPlugin::CachingSha2Password, AuthPlugin::Sha256Password]
        {
            let stored = hash_password(plugin, b"secret").unwrap();
            assert!(is_hash(plugin, &stored) && verify(&stored, b"secret") && !verify(&stored, b"Secret"));
        }
        assert!(verify(b"", b"") && !verify(b"", b"x"));
    }
}
