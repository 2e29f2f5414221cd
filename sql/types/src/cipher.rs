//! AES in the modes of `block_encryption_mode`, and key derivation. Source: NIST SP 800-38A.

use aes::cipher::block_padding::Pkcs7;
use aes::cipher::common::InnerInit;
use aes::cipher::consts::U16;
use aes::cipher::{
    BlockCipherDecrypt, BlockCipherEncrypt, BlockModeDecrypt, BlockModeEncrypt, BlockSizeUser, InnerIvInit,
    KeyInit, StreamCipher,
};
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

/// Encrypts `text`. ECB ignores `iv`.
#[must_use]
pub fn encrypt(mode: CipherMode, key: &[u8], iv: Block, text: &[u8]) -> Vec<u8> {
    apply(mode, key, iv, text, true).expect("only decryption can fail")
}

/// Decrypts `text`. Returns `None` if the length or padding is invalid, which usually means a wrong key.
#[must_use]
pub fn decrypt(mode: CipherMode, key: &[u8], iv: Block, text: &[u8]) -> Option<Vec<u8>> {
    apply(mode, key, iv, text, false)
}

fn apply(mode: CipherMode, key: &[u8], iv: Block, text: &[u8], encrypts: bool) -> Option<Vec<u8>> {
    const KEY_FITS: &str = "the key has the length of the mode";
    match mode.key_bytes {
        16 => chain(Aes128::new_from_slice(key).expect(KEY_FITS), mode, iv, text, encrypts),
        24 => chain(Aes192::new_from_slice(key).expect(KEY_FITS), mode, iv, text, encrypts),
        _ => chain(Aes256::new_from_slice(key).expect(KEY_FITS), mode, iv, text, encrypts),
    }
}

fn chain<C>(aes: C, mode: CipherMode, iv: Block, text: &[u8], encrypts: bool) -> Option<Vec<u8>>
where
    C: BlockCipherEncrypt + BlockCipherDecrypt + BlockSizeUser<BlockSize = U16>,
{
    let iv = &aes::Block::from(iv);
    // The modes without padding work in place.
    let mut out = if mode.pads() { Vec::new() } else { text.to_vec() };
    match (mode.chaining, encrypts) {
        (Chaining::Ecb, true) => out = ecb::Encryptor::<C>::inner_init(aes).encrypt_padded_vec::<Pkcs7>(text),
        (Chaining::Ecb, false) => {
            out = ecb::Decryptor::<C>::inner_init(aes).decrypt_padded_vec::<Pkcs7>(text).ok()?
        }
        (Chaining::Cbc, true) => {
            out = cbc::Encryptor::<C>::inner_iv_init(aes, iv).encrypt_padded_vec::<Pkcs7>(text)
        }
        (Chaining::Cbc, false) => {
            out = cbc::Decryptor::<C>::inner_iv_init(aes, iv).decrypt_padded_vec::<Pkcs7>(text).ok()?
        }
        (Chaining::Cfb8, true) => cfb8::Encryptor::<C>::inner_iv_init(aes, iv).encrypt(&mut out),
        (Chaining::Cfb8, false) => cfb8::Decryptor::<C>::inner_iv_init(aes, iv).decrypt(&mut out),
        (Chaining::Cfb128, true) => cfb_mode::Encryptor::<C>::inner_iv_init(aes, iv).encrypt(&mut out),
        (Chaining::Cfb128, false) => cfb_mode::Decryptor::<C>::inner_iv_init(aes, iv).decrypt(&mut out),
        (Chaining::Ofb, _) => {
            ofb::Ofb::<C>::from_core(ofb::OfbCore::<C>::inner_iv_init(aes, iv)).apply_keystream(&mut out)
        }
        // RustCrypto has no crate for this mode.
        (Chaining::Cfb1, _) => {
            let mut register = u128::from_be_bytes((*iv).into());
            for byte in &mut out {
                for shift in (0..8).rev() {
                    let input = *byte;
                    let mut block = aes::Block::from(register.to_be_bytes());
                    aes.encrypt_block(&mut block);
                    *byte ^= (block[0] >> 7) << shift;
                    let ciphertext = if encrypts { *byte } else { input };
                    register = (register << 1) | u128::from((ciphertext >> shift) & 1);
                }
            }
        }
    }
    Some(out)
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
