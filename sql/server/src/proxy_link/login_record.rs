//! The login of a proxied session, as its proxy holds it.

use std::net::SocketAddr;

use rutile_auth::AccountName;
use rutile_net::client_certificate::TlsSession;
use serde::{Deserialize, Serialize};

/// Everything about a login that another server needs in order to check it again.
#[derive(Clone, PartialEq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub(crate) struct LoginRecord {
    pub id: u64,
    pub client: SocketAddr,
    pub user: String,
    pub account: AccountName,
    /// The fingerprint of the password with which the client has logged in, or which it has set since.
    pub password: String,
    pub is_password_expired: bool,
    pub capabilities: u32,
    pub tls: Option<SavedTls>,
    pub attributes: Vec<(String, String)>,
}

/// The serialized form of a [`TlsSession`].
#[derive(Clone, PartialEq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub(crate) struct SavedTls {
    version: String,
    cipher: String,
    /// The certificates in hexadecimal.
    chain: Vec<String>,
}

impl SavedTls {
    pub(crate) fn of(TlsSession { version, cipher, chain }: TlsSession) -> SavedTls {
        SavedTls { version, cipher, chain: chain.iter().map(hex::encode).collect() }
    }

    pub(crate) fn restore(&self) -> TlsSession {
        let chain = self
            .chain
            .iter()
            .filter_map(|certificate| hex::decode(certificate).ok())
            .map(Into::into)
            .collect();
        TlsSession { version: self.version.clone(), cipher: self.cipher.clone(), chain }
    }
}
