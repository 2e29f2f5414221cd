//! Encryption at rest: keys and ciphers. All cryptography comes from AWS-LC.
//!
//! ```text
//! MasterKey            from a file or a command, never in the data directory
//!  └─ DataKey          one for each directory, wrapped in its key file
//!      ├─ StreamCipher AES-256-CTR, with a key for each file
//!      └─ seal, unseal AES-256-GCM, with a key for each time that the directory is opened
//! ```
//!
//! See `docs/internals/encryption.md`.

mod cipher;
mod directory;
mod error;
mod key_file;
mod master;
mod source;

pub use self::cipher::{DataKey, SEAL_OVERHEAD_BYTES, Salt, StreamCipher, new_salt};
pub use self::directory::{begin_conversion, check_directory, finish_conversion, open_directory};
pub use self::error::{Error, Result};
pub use self::key_file::{CONVERTING_KEY_FILE, DirectoryState, KEY_FILE};
pub use self::master::{MasterKey, Rotation};
pub use self::source::{KeySource, generate_key};
