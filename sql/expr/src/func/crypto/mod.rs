//! Encryption, hash and compression functions (MySQL manual, "Encryption and Compression Functions").

pub(crate) mod aes;
pub(crate) mod compress;
pub mod hash;
