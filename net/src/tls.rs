//! The identity of this process: a folder with `ca.crt`, `tls.crt` and `tls.key`, as Kubernetes mounts a secret.
//!
//! The files are looked at for every new connection, so they can be replaced while the process runs. What does not fit together, as in
//! the middle of a replacement, leaves the identity as it was.

use std::path::{Path, PathBuf};
use std::sync::{Arc, OnceLock};

use parking_lot::Mutex;
use tokio_rustls::rustls::pki_types::pem::PemObject;
use tokio_rustls::rustls::pki_types::{CertificateDer, PrivateKeyDer, UnixTime};
use tokio_rustls::rustls::server::WebPkiClientVerifier;
use tokio_rustls::rustls::{ClientConfig, RootCertStore, ServerConfig, crypto::ring};
use x509_cert::Certificate;
use x509_cert::der::Decode;
use x509_cert::der::oid::db::rfc4519::ORGANIZATIONAL_UNIT_NAME;

/// The authorities that are trusted.
pub const AUTHORITY_FILE: &str = "ca.crt";
/// The own certificate, and what leads from it to an authority.
pub const CERTIFICATE_FILE: &str = "tls.crt";
/// Its key.
pub const KEY_FILE: &str = "tls.key";

static FOLDER: OnceLock<Mutex<Folder>> = OnceLock::new();

/// Why a folder is no identity; one line for the operator.
#[derive(Debug, thiserror::Error)]
#[error("certificates in {dir}: {reason}; `rutile cert` makes new ones")]
pub struct Error {
    dir: PathBuf,
    reason: String,
}

/// What a caller may do; each may what those before it may.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum Role {
    /// Has shown no certificate.
    Anybody,
    /// Reads and writes keys.
    Client,
    /// Looks at the cluster and changes it.
    Admin,
    /// A process of the cluster.
    Node,
}

impl Role {
    /// The organizational unit in the subject of such a certificate. Any other one is a client's.
    #[must_use]
    pub fn unit(self) -> &'static str {
        match self {
            Role::Node => "rutile node",
            Role::Admin => "rutile admin",
            Role::Client | Role::Anybody => "rutile client",
        }
    }

    /// Of a certificate that has been verified.
    pub(crate) fn of(certificate: &CertificateDer<'_>) -> Role {
        let Ok(certificate) = Certificate::from_der(certificate) else { return Role::Client };
        let is_named = |role: &Role| {
            let mut parts = certificate.tbs_certificate.subject.0.iter().flat_map(|part| part.0.iter());
            parts.any(|part| {
                part.oid == ORGANIZATIONAL_UNIT_NAME && part.value.value() == role.unit().as_bytes()
            })
        };
        [Role::Node, Role::Admin].into_iter().find(is_named).unwrap_or(Role::Client)
    }
}

/// Whether callers show a certificate.
#[derive(Clone, Copy, Debug)]
pub enum Certificates {
    /// Without one there is no connection.
    Required,
    /// Some paths are open to anybody.
    Optional,
    /// Browsers would ask their users for one.
    NotAsked,
}

/// Certificate, key and authorities at one time.
pub struct Identity {
    pub role: Role,
    /// When the certificate ends, or the last of the authorities if that is sooner: seconds since 1970.
    pub expires_s: u64,
    /// For what is not HTTP; asks for no certificate.
    pub server: Arc<ServerConfig>,
    /// By [`Certificates`].
    pub(crate) doors: [Arc<ServerConfig>; 3],
    pub(crate) client: Arc<ClientConfig>,
}

struct Folder {
    dir: PathBuf,
    /// What was found last, good or not.
    files: Files,
    identity: Arc<Identity>,
}

type Files = [Vec<u8>; 3];

fn read(dir: &Path) -> Result<Files, String> {
    let read = |name| std::fs::read(dir.join(name)).map_err(|error| format!("{name}: {error}"));
    Ok([read(AUTHORITY_FILE)?, read(CERTIFICATE_FILE)?, read(KEY_FILE)?])
}

fn certificates(name: &str, pem: &[u8]) -> Result<Vec<CertificateDer<'static>>, String> {
    let found = CertificateDer::pem_slice_iter(pem).collect::<Result<Vec<_>, _>>().ok();
    found.filter(|found| !found.is_empty()).ok_or_else(|| format!("{name} holds no certificate in PEM form"))
}

fn expires_s(certificate: &CertificateDer<'_>) -> u64 {
    Certificate::from_der(certificate)
        .map_or(0, |it| it.tbs_certificate.validity.not_after.to_unix_duration().as_secs())
}

impl Identity {
    fn of([authorities, chain, key]: &Files) -> Result<Identity, Box<dyn std::error::Error>> {
        let (authorities, chain) =
            (certificates(AUTHORITY_FILE, authorities)?, certificates(CERTIFICATE_FILE, chain)?);
        // The parser's own words may quote the key.
        let key =
            PrivateKeyDer::from_pem_slice(key).map_err(|_| format!("{KEY_FILE} holds no key in PEM form"))?;
        let trusted_until_s = authorities.iter().map(expires_s).max().unwrap_or(0);
        let mut roots = RootCertStore::empty();
        authorities.into_iter().try_for_each(|authority| roots.add(authority))?;
        let (roots, provider) = (Arc::new(roots), Arc::new(ring::default_provider()));

        let verifier = || WebPkiClientVerifier::builder_with_provider(roots.clone(), provider.clone());
        let required = verifier().build()?;
        let accepted = required.verify_client_cert(&chain[0], &chain[1..], UnixTime::now());
        accepted.map_err(|error| {
            format!("whoever trusts {AUTHORITY_FILE} would refuse {CERTIFICATE_FILE} ({error})")
        })?;
        let server = |verifier, protocols: &[&str]| {
            let builder = ServerConfig::builder_with_provider(provider.clone())
                .with_safe_default_protocol_versions()?;
            builder.with_client_cert_verifier(verifier).with_single_cert(chain.clone(), key.clone_key()).map(
                |mut config| {
                    config.alpn_protocols = protocols.iter().map(|name| name.as_bytes().to_vec()).collect();
                    Arc::new(config)
                },
            )
        };
        let door = |verifier| server(verifier, &["h2", "http/1.1"]);
        let client =
            ClientConfig::builder_with_provider(provider.clone()).with_safe_default_protocol_versions()?;
        Ok(Identity {
            role: Role::of(&chain[0]),
            expires_s: expires_s(&chain[0]).min(trusted_until_s),
            server: server(WebPkiClientVerifier::no_client_auth(), &[])?,
            doors: [
                door(required)?,
                door(verifier().allow_unauthenticated().build()?)?,
                door(WebPkiClientVerifier::no_client_auth())?,
            ],
            client: Arc::new(client.with_root_certificates(roots).with_client_auth_cert(chain, key)?),
        })
    }
}

/// Gives the process its identity; once, before anything is dialled or served.
pub fn install(dir: &Path) -> Result<Role, Error> {
    let failed = |reason| Error { dir: dir.to_owned(), reason };
    let files = read(dir).map_err(failed)?;
    let identity = Arc::new(Identity::of(&files).map_err(|error| failed(error.to_string()))?);
    let role = identity.role;
    let installed = FOLDER.set(Mutex::new(Folder { dir: dir.to_owned(), files, identity }));
    assert!(installed.is_ok(), "a process has one identity");
    Ok(role)
}

/// Whether the process has an identity.
#[must_use]
pub fn is_on() -> bool {
    FOLDER.get().is_some()
}

/// The identity for a new connection.
#[must_use]
pub fn identity() -> Option<Arc<Identity>> {
    let mut folder = FOLDER.get()?.lock();
    if let Some(files) = read(&folder.dir).ok().filter(|files| *files != folder.files) {
        match Identity::of(&files) {
            Ok(identity) => {
                tracing::info!(dir = %folder.dir.display(), "new certificates are in use");
                folder.identity = Arc::new(identity);
            }
            Err(error) => {
                tracing::warn!(dir = %folder.dir.display(), %error, "the old certificates stay in use")
            }
        }
        folder.files = files;
    }
    Some(Arc::clone(&folder.identity))
}
