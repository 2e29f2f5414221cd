//! The part of a registry entry that other SQL servers need to call its server.

use ring::hmac;
use serde::{Deserialize, Serialize};

/// The address, secret and number of an SQL server.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct PeerEndpoint {
    /// The status port, as `host:port`.
    pub address: String,
    /// The MySQL port, as `host:port`. Release 0.5 does not write it.
    #[serde(default)]
    pub sql_address: Option<String>,
    pub(crate) secret: Secret,
    /// The server number, which is part of its connection ids.
    pub(crate) number: u32,
}

/// The key that authenticates the calls to one process.
#[derive(Clone, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct Secret(String);

impl Secret {
    pub(crate) fn random() -> Secret {
        Secret(hex::encode(rand::random::<[u8; 32]>()))
    }

    pub(crate) fn key(&self) -> hmac::Key {
        hmac::Key::new(hmac::HMAC_SHA256, self.0.as_bytes())
    }
}

impl std::fmt::Debug for Secret {
    fn fmt(&self, formatter: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        formatter.write_str("Secret")
    }
}
