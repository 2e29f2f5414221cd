//! The master key of the process.
//!
//! With one, [temporary files](crate::temp_file) are encrypted, logs are [redacted](crate::redact), and other
//! processes can ask for the key's id and have it rotated. Data directories get the same key through their
//! configurations.

use std::sync::OnceLock;

use rutile_encryption::MasterKey;

static MASTER_KEY: OnceLock<MasterKey> = OnceLock::new();

/// Sets the master key, before any server starts. Only the first call counts.
pub fn install(key: MasterKey) {
    MASTER_KEY.get_or_init(|| key);
}

/// Returns the master key, if the process has one.
#[must_use]
pub fn master_key() -> Option<&'static MasterKey> {
    MASTER_KEY.get()
}

/// Returns whether the process has a master key.
#[must_use]
pub fn is_enabled() -> bool {
    master_key().is_some()
}
