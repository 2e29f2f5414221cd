//! AES in the modes of `block_encryption_mode`, and key derivation. Source: NIST SP 800-38A.

use aes::cipher::{BlockDecrypt, BlockEncrypt, KeyInit};
use aes::{Aes128, Aes192, Aes256};
use hkdf::Hkdf;
use sha2::Sha512;

/// AES block size, which is independent of the key size.
pub const BLOCK_BYTES: usize = 16;
type Block = [u8; BLOCK_BYTES];

/// Block cipher mode of operation.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Chaining {
    Ecb,
    Cbc,
    Cfb1,
    Cfb8,
    Cfb128,
    Ofb,
}

/// A value of `block_encryption_mode`.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct CipherMode {
    pub key_bytes: usize,
    pub chaining: Chaining,
}

impl Default for CipherMode {
    fn default() -> CipherMode {
        CipherMode { key_bytes: 16, chaining: Chaining::Ecb }
    }
}

impl CipherMode {
    /// Parses a mode name such as `aes-256-cbc`.
    #[must_use]
    pub fn parse(name: &str) -> Option<CipherMode> {
        let (bits, chaining) = name.strip_prefix("aes-")?.split_once('-')?;
        let key_bytes = match bits {
            "128" => 16,
            "192" => 24,
            "256" => 32,
            _ => return None,
        };
        let chaining = match chaining {
            "ecb" => Chaining::Ecb,
            "cbc" => Chaining::Cbc,
            "cfb1" => Chaining::Cfb1,
            "cfb8" => Chaining::Cfb8,
            "cfb128" => Chaining::Cfb128,
            "ofb" => Chaining::Ofb,
            _ => return None,
        };
        Some(CipherMode { key_bytes, chaining })
    }

    /// Returns true if the plaintext is padded to whole blocks.
    #[must_use]
    pub fn pads(self) -> bool {
        matches!(self.chaining, Chaining::Ecb | Chaining::Cbc)
    }
}

/// AES with one key.
enum Aes {
    Bits128(Aes128),
    Bits192(Aes192),
    Bits256(Aes256),
}

impl Aes {
    fn new(key: &[u8]) -> Aes {
        match key.len() {
            16 => Aes::Bits128(Aes128::new(key.into())),
            24 => Aes::Bits192(Aes192::new(key.into())),
            _ => Aes::Bits256(Aes256::new(key.into())),
        }
    }

    fn encrypt(&self, block: Block) -> Block {
        let mut block = block.into();
        match self {
            Aes::Bits128(aes) => aes.encrypt_block(&mut block),
            Aes::Bits192(aes) => aes.encrypt_block(&mut block),
            Aes::Bits256(aes) => aes.encrypt_block(&mut block),
        }
        block.into()
    }

    fn decrypt(&self, block: Block) -> Block {
        let mut block = block.into();
        match self {
            Aes::Bits128(aes) => aes.decrypt_block(&mut block),
            Aes::Bits192(aes) => aes.decrypt_block(&mut block),
            Aes::Bits256(aes) => aes.decrypt_block(&mut block),
        }
        block.into()
    }
}

fn xor(mut block: Block, other: &[u8]) -> Block {
    block.iter_mut().zip(other).for_each(|(byte, other)| *byte ^= other);
    block
}

/// Encrypts `text`. ECB ignores `iv`.
#[must_use]
pub fn encrypt(mode: CipherMode, key: &[u8], iv: Block, text: &[u8]) -> Vec<u8> {
    let aes = Aes::new(key);
    if !mode.pads() {
        return stream(mode.chaining, &aes, iv, text, true);
    }
    let fill = BLOCK_BYTES - text.len() % BLOCK_BYTES;
    let padded: Vec<u8> = text.iter().copied().chain(std::iter::repeat_n(fill as u8, fill)).collect();
    let mut previous = iv;
    let mut out = Vec::with_capacity(padded.len());
    for chunk in padded.chunks_exact(BLOCK_BYTES) {
        let chained = if mode.chaining == Chaining::Cbc { previous } else { [0; BLOCK_BYTES] };
        previous = aes.encrypt(xor(chained, chunk));
        out.extend_from_slice(&previous);
    }
    out
}

/// Decrypts `text`. Returns `None` if the length or padding is invalid, which usually means a wrong key.
#[must_use]
pub fn decrypt(mode: CipherMode, key: &[u8], iv: Block, text: &[u8]) -> Option<Vec<u8>> {
    let aes = Aes::new(key);
    if !mode.pads() {
        return Some(stream(mode.chaining, &aes, iv, text, false));
    }
    if text.is_empty() || !text.len().is_multiple_of(BLOCK_BYTES) {
        return None;
    }
    let mut previous = iv;
    let mut out = Vec::with_capacity(text.len());
    for chunk in text.chunks_exact(BLOCK_BYTES) {
        let block: Block = std::array::from_fn(|i| chunk[i]);
        let chained = if mode.chaining == Chaining::Cbc { previous } else { [0; BLOCK_BYTES] };
        out.extend_from_slice(&xor(aes.decrypt(block), &chained));
        previous = block;
    }
    let fill = usize::from(*out.last()?);
    let length = out.len().checked_sub(fill).filter(|_| (1..=BLOCK_BYTES).contains(&fill))?;
    let is_padding_valid = out[length..].iter().all(|byte| usize::from(*byte) == fill);
    out.truncate(length);
    is_padding_valid.then_some(out)
}

/// Encrypts or decrypts in the stream modes, CFB and OFB.
fn stream(chaining: Chaining, aes: &Aes, iv: Block, text: &[u8], encrypts: bool) -> Vec<u8> {
    let mut register = iv;
    let mut out = Vec::with_capacity(text.len());
    match chaining {
        Chaining::Cfb8 => {
            for byte in text {
                let output = byte ^ aes.encrypt(register)[0];
                out.push(output);
                register.rotate_left(1);
                register[BLOCK_BYTES - 1] = if encrypts { output } else { *byte };
            }
        }
        Chaining::Cfb1 => {
            for byte in text {
                let mut output_byte = 0;
                for shift in (0..8).rev() {
                    let bit = byte >> shift & 1;
                    let output_bit = bit ^ aes.encrypt(register)[0] >> 7;
                    output_byte |= output_bit << shift;
                    let feedback = if encrypts { output_bit } else { bit };
                    register = (u128::from_be_bytes(register) << 1 | u128::from(feedback)).to_be_bytes();
                }
                out.push(output_byte);
            }
        }
        _ => {
            for chunk in text.chunks(BLOCK_BYTES) {
                let key = aes.encrypt(register);
                let output = xor(key, chunk);
                out.extend_from_slice(&output[..chunk.len()]);
                register = match (chaining, encrypts) {
                    (Chaining::Ofb, _) => key,
                    (_, true) => output,
                    // Only the last block can be partial.
                    (_, false) => std::array::from_fn(|i| chunk.get(i).copied().unwrap_or(0)),
                };
            }
        }
    }
    out
}

/// Folds a key of any length to `length` bytes with XOR, as MySQL does.
#[must_use]
pub fn folded_key(key: &[u8], length: usize) -> Vec<u8> {
    let mut folded = vec![0; length];
    key.iter().enumerate().for_each(|(i, byte)| folded[i % length] ^= byte);
    folded
}

/// HKDF with SHA-512. The derived key is never longer than one hash output.
#[must_use]
pub fn hkdf(key: &[u8], salt: &[u8], info: &[u8], length: usize) -> Vec<u8> {
    let mut derived = vec![0; length];
    Hkdf::<Sha512>::new(Some(salt), key)
        .expand(info, &mut derived)
        .expect("key length is within the HKDF output limit");
    derived
}

/// PBKDF2 with HMAC and SHA-512.
#[must_use]
pub fn pbkdf2(key: &[u8], salt: &[u8], iterations: u32, length: usize) -> Vec<u8> {
    let mut derived = vec![0; length];
    pbkdf2::pbkdf2_hmac::<Sha512>(key, salt, iterations, &mut derived);
    derived
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn all_modes_round_trip() {
        for name in ["ecb", "cbc", "cfb1", "cfb8", "cfb128", "ofb"] {
            let mode = CipherMode::parse(&format!("aes-192-{name}")).unwrap();
            for length in [0, 1, 15, 16, 17, 50] {
                let text = vec![7; length];
                let ciphertext = encrypt(mode, &[3; 24], [9; 16], &text);
                assert_eq!(decrypt(mode, &[3; 24], [9; 16], &ciphertext), Some(text), "{name} {length}");
            }
        }
    }
}
