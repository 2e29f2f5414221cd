//! Encryption of the log's records and of snapshots.
//!
//! A file's magic number says whether its payloads are sealed. Checksums cover the sealed bytes, so damage is
//! recognized without a key. Invariant: a key that does not fit intact bytes is never reported as
//! `Error::Corrupt`, which would make the member give up its log.

use std::borrow::Cow;
use std::path::Path;

use rutile_encryption::{DataKey, Error as KeyError, KEY_FILE};

use crate::error::{Error, Result};

/// The length of a magic number.
pub(super) const MAGIC_BYTES: usize = 8;

/// A kind of file.
pub(super) struct Format {
    name: &'static str,
    plain_magic: &'static [u8; MAGIC_BYTES],
    sealed_magic: &'static [u8; MAGIC_BYTES],
}

pub(super) const LOG: Format = Format { name: "log", plain_magic: b"RTLPDLG1", sealed_magic: b"RTLPDLGE" };
pub(super) const SNAPSHOT: Format =
    Format { name: "snapshot", plain_magic: b"RTLPDSN1", sealed_magic: b"RTLPDSNE" };

impl Format {
    pub(super) fn magic(&self, key: Option<&DataKey>) -> &'static [u8] {
        if key.is_some() { self.sealed_magic } else { self.plain_magic }
    }

    /// Checks that `content` is a file of this kind, and is sealed exactly if there is a key.
    pub(super) fn check_magic(&self, path: &Path, content: &[u8], key: Option<&DataKey>) -> Result<()> {
        if content.starts_with(self.magic(key)) {
            Ok(())
        } else if content.starts_with(self.sealed_magic) {
            Err(unfit_key(path))
        } else if content.starts_with(self.plain_magic) {
            Err(KeyError::NotEncrypted { dir: path.to_owned() }.into())
        } else {
            let reason = format!("not a PD {} file", self.name);
            Err(Error::Corrupt { path: path.into(), offset: 0, reason })
        }
    }

    pub(super) fn seal<'a>(&self, payload: &'a [u8], key: Option<&DataKey>) -> Cow<'a, [u8]> {
        key.map_or(Cow::Borrowed(payload), |key| Cow::Owned(key.seal(self.sealed_magic, payload)))
    }

    /// Returns the payload of bytes whose checksum matches.
    pub(super) fn unseal<'a>(
        &self,
        path: &Path,
        stored: &'a [u8],
        key: Option<&DataKey>,
    ) -> Result<Cow<'a, [u8]>> {
        let Some(key) = key else { return Ok(Cow::Borrowed(stored)) };
        key.unseal(self.sealed_magic, stored).map(Cow::Owned).ok_or_else(|| unfit_key(path))
    }
}

/// Returns the error for a sealed file in `<data directory>/raft` whose key file is missing or another
/// directory's.
fn unfit_key(path: &Path) -> Error {
    KeyError::DamagedKeyFile { path: path.ancestors().nth(2).unwrap_or(path).join(KEY_FILE) }.into()
}
