//! The signatures on everything that a proxy holds for a server.
//!
//! Each session has its own key, which is derived from the cluster's key, the subject of the proxy's certificate and a
//! random number. A proxy can therefore present only values that a server has given it for the same session and entry.
//!
//! ```text
//! login entry:  random number (16 B) | LoginRecord as JSON | signature (32 B)
//! other values: value | signature (32 B)
//! ```

use ring::hmac;
use rutile_catalog::meta;
use rutile_client::Client;
use rutile_cluster::records;
use rutile_engine::instance::proxied::StateEntry;
use rutile_error::{Error, Result};
use rutile_proxy::protocol::{Entry, LOGIN_KEY};
use tokio::sync::OnceCell;

use super::login_record::LoginRecord;
use super::refused;

const SIGNATURE_BYTES: usize = 32;
/// The names under which values are signed that are no entries. The keys of entries are JSON.
pub(crate) const COMMIT_KEY: &[u8] = b"commit";
const PASSWORD_KEY: &[u8] = b"password";

/// A server's copy of the cluster's key, which the first lease loads or creates.
#[derive(Default)]
pub(crate) struct ClusterKey(OnceCell<hmac::Key>);

impl ClusterKey {
    pub(crate) fn get(&self) -> Option<&hmac::Key> {
        self.0.get()
    }

    pub(crate) async fn load(&self, client: &Client) -> Result<()> {
        let load = || async {
            let stored = client.snapshot(client.timestamp().await?).get(meta::PROXY_KEY).await?;
            let mut secret: Option<[u8; 32]> =
                stored.map(|value| records::decode(meta::PROXY_KEY, &value)).transpose()?;
            if secret.is_none() {
                let create = |stored: Option<[u8; 32]>| {
                    secret = stored.or_else(|| Some(rand::random()));
                    secret
                };
                records::update(client, meta::PROXY_KEY, create).await?;
            }
            let secret = secret.ok_or_else(|| Error::internal("the key for proxies was not created"))?;
            Ok(hmac::Key::new(hmac::HMAC_SHA256, &secret))
        };
        self.0.get_or_try_init(load).await.map(drop)
    }
}

/// The key of one session.
pub(crate) struct Seal {
    session: u128,
    key: hmac::Key,
}

impl Seal {
    /// Creates the key of a new session of the proxy whose certificate has this `subject`.
    pub(crate) fn new(cluster: &hmac::Key, subject: &[u8]) -> Seal {
        Seal::derive(cluster, subject, rand::random())
    }

    fn derive(cluster: &hmac::Key, subject: &[u8], session: u128) -> Seal {
        let secret = hmac::sign(cluster, &[&session.to_le_bytes(), subject].concat());
        Seal { session, key: hmac::Key::new(hmac::HMAC_SHA256, secret.as_ref()) }
    }

    pub(crate) fn session(&self) -> u128 {
        self.session
    }

    fn signature(&self, key: &[u8], value: &[u8]) -> hmac::Tag {
        let mut context = hmac::Context::with_key(&self.key);
        context.update(&(key.len() as u64).to_le_bytes());
        context.update(key);
        context.update(value);
        context.sign()
    }

    pub(crate) fn sign(&self, key: &[u8], mut value: Vec<u8>) -> Vec<u8> {
        let signature = self.signature(key, &value);
        value.extend_from_slice(signature.as_ref());
        value
    }

    /// Returns a value without its signature.
    pub(crate) fn verify(&self, key: &[u8], mut signed: Vec<u8>) -> Result<Vec<u8>> {
        let signature = signed.split_off(signed.len().saturating_sub(SIGNATURE_BYTES));
        if rutile_auth::password::constant_time_eq(&signature, self.signature(key, &signed).as_ref()) {
            Ok(signed)
        } else {
            Err(refused("the session was not saved for this proxy by this cluster"))
        }
    }

    pub(crate) fn sign_entries(&self, entries: Vec<StateEntry>) -> Vec<Entry> {
        let sign =
            |StateEntry { key, value }| Entry { value: value.map(|value| self.sign(&key, value)), key };
        entries.into_iter().map(sign).collect()
    }

    pub(crate) fn verify_entries(&self, entries: Vec<Entry>) -> Result<Vec<StateEntry>> {
        let verify = |Entry { key, value }| {
            Ok(StateEntry { value: value.map(|value| self.verify(&key, value)).transpose()?, key })
        };
        entries.into_iter().map(verify).collect()
    }

    /// Returns what stands for a password's stored hash in a login record. It reveals nothing about the password.
    pub(crate) fn fingerprint(&self, password_hash: &[u8]) -> String {
        hex::encode(self.signature(PASSWORD_KEY, password_hash))
    }

    pub(crate) fn sign_login(&self, login: &LoginRecord) -> Entry {
        let record = serde_json::to_vec(login).expect("a login record has no maps");
        let value = [&self.session.to_le_bytes(), &self.sign(LOGIN_KEY, record)[..]].concat();
        Entry { key: LOGIN_KEY.to_vec(), value: Some(value) }
    }

    /// Returns the key and the login of a session from the value of its login entry.
    pub(crate) fn open_login(
        cluster: &hmac::Key,
        subject: &[u8],
        value: &[u8],
    ) -> Result<(Seal, LoginRecord)> {
        let malformed = || refused("the session's login cannot be read");
        let (session, signed) = value.split_first_chunk().ok_or_else(malformed)?;
        let seal = Seal::derive(cluster, subject, u128::from_le_bytes(*session));
        let login =
            serde_json::from_slice(&seal.verify(LOGIN_KEY, signed.to_vec())?).map_err(|_| malformed())?;
        Ok((seal, login))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn value_is_valid_only_for_its_cluster_proxy_session_and_key() {
        let cluster = |secret: &[u8]| hmac::Key::new(hmac::HMAC_SHA256, secret);
        let seal = Seal::derive(&cluster(b"a"), b"proxy", 1);
        let signed = seal.sign(b"key", b"value".to_vec());
        assert_eq!(seal.verify(b"key", signed.clone()).unwrap(), b"value");
        for other in [
            Seal::derive(&cluster(b"b"), b"proxy", 1),
            Seal::derive(&cluster(b"a"), b"other", 1),
            Seal::derive(&cluster(b"a"), b"proxy", 2),
        ] {
            assert!(other.verify(b"key", signed.clone()).is_err());
        }
        assert!(seal.verify(b"ke", [b"y", &signed[..]].concat()).is_err());
        for position in 0..signed.len() {
            let mut changed = signed.clone();
            changed[position] ^= 1;
            assert!(seal.verify(b"key", changed).is_err());
            assert!(seal.verify(b"key", signed[..position].to_vec()).is_err());
        }
    }
}
