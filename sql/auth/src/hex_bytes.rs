//! Serializes bytes as a hexadecimal string.

use serde::{Deserialize, Deserializer, Serializer, de::Error};

/// Writes the bytes as a hexadecimal string.
///
/// # Errors
///
/// Fails if the serializer does.
pub fn serialize<S: Serializer>(bytes: &[u8], serializer: S) -> Result<S::Ok, S::Error> {
    serializer.serialize_str(&hex::encode(bytes))
}

/// Reads the bytes from a hexadecimal string.
///
/// # Errors
///
/// Fails if the input is not a hexadecimal string.
pub fn deserialize<'de, D: Deserializer<'de>>(deserializer: D) -> Result<Vec<u8>, D::Error> {
    hex::decode(String::deserialize(deserializer)?).map_err(D::Error::custom)
}
