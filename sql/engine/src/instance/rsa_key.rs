//! The cluster's RSA key pair, with which clients encrypt their password on a connection without TLS.
//!
//! Generating it takes a large part of a second, so the first server that needs it does so. It never changes.

use std::sync::Arc;
use std::time::Duration;

use aws_lc_rs::encoding::AsDer;
use aws_lc_rs::rsa::{KeySize, OAEP_SHA1_MGF1SHA1, OaepPrivateDecryptingKey, PrivateDecryptingKey};
use pem::{EncodeConfig, LineEnding, Pem};
use rutile_catalog::meta;
use rutile_client::Client;
use rutile_cluster::records;
use rutile_error::{Error, Result};
use tokio::sync::OnceCell;

/// Maximum time that a client which accepts any public key waits for the cluster's.
const LOAD_TIMEOUT: Duration = Duration::from_secs(3);

/// The status variables that show the public key.
pub const STATUS_VARIABLES: [&str; 2] = ["Caching_sha2_password_rsa_public_key", "Rsa_public_key"];

/// An RSA key pair.
pub struct KeyPair {
    private: OaepPrivateDecryptingKey,
    /// The public key in PEM format.
    pub public_pem: String,
}

impl KeyPair {
    /// Decrypts an RSA-OAEP message in constant time. Returns `None` if it is invalid.
    pub fn decrypt(&self, encrypted: &[u8]) -> Option<Vec<u8>> {
        let mut buffer = vec![0; self.private.min_output_size()];
        self.private
            .decrypt(&OAEP_SHA1_MGF1SHA1, encrypted, &mut buffer, None)
            .ok()
            .map(|plain| plain.to_vec())
    }
}

/// A server's copy of the cluster's key pair.
pub struct RsaKey {
    client: Client,
    pair: OnceCell<Arc<KeyPair>>,
    /// A key pair of this server alone, for logins while the cluster's cannot be loaded.
    substitute: OnceCell<Arc<KeyPair>>,
}

impl RsaKey {
    /// Creates the handle, without I/O.
    pub fn new(client: Client) -> Arc<RsaKey> {
        Arc::new(RsaKey { client, pair: OnceCell::new(), substitute: OnceCell::new() })
    }

    /// Returns the public key in PEM format, or an empty string if it has not been loaded.
    pub fn cached_public_pem(&self) -> String {
        self.pair.get().map(|pair| pair.public_pem.clone()).unwrap_or_default()
    }

    /// Returns the key pair, which it loads or creates if necessary. That continues if the future is dropped.
    ///
    /// # Errors
    ///
    /// Fails if the cluster is unavailable.
    pub async fn get(self: &Arc<Self>) -> Result<Arc<KeyPair>> {
        if let Some(pair) = self.pair.get() {
            return Ok(Arc::clone(pair));
        }
        let key = Arc::clone(self);
        let loading = async move { key.pair.get_or_try_init(|| key.load_or_create()).await.cloned() };
        tokio::spawn(loading).await.map_err(failed)?
    }

    /// Returns the key pair for a client that has asked for the public key. It falls back to one of this
    /// server, because an administrator must be able to log in while the cluster is unavailable.
    ///
    /// # Errors
    ///
    /// Fails if no key can be generated.
    pub async fn get_or_substitute(self: &Arc<Self>, is_cluster_available: bool) -> Result<Arc<KeyPair>> {
        let limit = if is_cluster_available { LOAD_TIMEOUT } else { Duration::ZERO };
        if let Ok(Ok(pair)) = tokio::time::timeout(limit, self.get()).await {
            return Ok(pair);
        }
        let create = || async { decode(&tokio::task::spawn_blocking(generate).await.map_err(failed)??) };
        self.substitute.get_or_try_init(create).await.cloned()
    }

    /// Loads the key pair if the cluster has one, so that later logins need not reach the cluster for it.
    pub async fn preload(self: Arc<Self>) {
        if let Ok(Some(pem)) = self.read().await
            && let Ok(pair) = decode(&pem)
        {
            let _ = self.pair.set(pair);
        }
    }

    async fn read(&self) -> Result<Option<String>> {
        let stored = self.client.snapshot(self.client.timestamp().await?).get(meta::RSA_KEY).await?;
        stored.map(|value| records::decode(meta::RSA_KEY, &value)).transpose()
    }

    async fn load_or_create(&self) -> Result<Arc<KeyPair>> {
        if let Some(pem) = self.read().await? {
            return decode(&pem);
        }
        let generated = tokio::task::spawn_blocking(generate).await.map_err(failed)??;
        let mut pem = String::new();
        let stored = records::update(&self.client, meta::RSA_KEY, |stored| {
            pem = stored.unwrap_or_else(|| generated.clone());
            Some(pem.clone())
        });
        stored.await?;
        decode(&pem)
    }
}

/// Returns a new private key in PEM format.
fn generate() -> Result<String> {
    let private = PrivateDecryptingKey::generate(KeySize::Rsa2048).map_err(failed)?;
    Ok(to_pem("PRIVATE KEY", private.as_der().map_err(failed)?.as_ref()))
}

fn decode(pem: &str) -> Result<Arc<KeyPair>> {
    let private =
        PrivateDecryptingKey::from_pkcs8(pem::parse(pem).map_err(failed)?.contents()).map_err(failed)?;
    let public_pem = to_pem("PUBLIC KEY", private.public_key().as_der().map_err(failed)?.as_ref());
    Ok(Arc::new(KeyPair { private: OaepPrivateDecryptingKey::new(private).map_err(failed)?, public_pem }))
}

fn to_pem(label: &str, der: &[u8]) -> String {
    pem::encode_config(&Pem::new(label, der), EncodeConfig::new().set_line_ending(LineEnding::LF))
}

fn failed(error: impl std::fmt::Display) -> Error {
    Error::internal(format!("cannot provide the RSA key: {error}"))
}

#[cfg(test)]
mod tests {
    use aws_lc_rs::rsa::{OaepPublicEncryptingKey, PublicEncryptingKey};

    use super::*;

    #[test]
    fn key_pair_decrypts_what_its_public_key_encrypts() {
        let pair = decode(&generate().unwrap()).unwrap();
        let public = PublicEncryptingKey::from_der(pem::parse(&pair.public_pem).unwrap().contents()).unwrap();
        let public = OaepPublicEncryptingKey::new(public).unwrap();
        let mut buffer = [0; 256];
        let encrypted = public.encrypt(&OAEP_SHA1_MGF1SHA1, b"secret", &mut buffer, None).unwrap();
        assert_eq!(pair.decrypt(encrypted).unwrap(), b"secret");
        assert_eq!(pair.decrypt(b"junk"), None);
    }
}
