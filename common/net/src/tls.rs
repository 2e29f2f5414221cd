//! The TLS identity of this process: a directory with `ca.crt`, `tls.crt` and `tls.key`, laid out like a
//! Kubernetes TLS secret.
//!
//! The files are checked for every new connection, so they can be rotated at runtime. If they are
//! inconsistent, for example in the middle of a rotation, the previous identity stays in use.

use std::path::{Path, PathBuf};
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, OnceLock};
use std::time::Duration;

use parking_lot::Mutex;
use rutile_base::clock;
use tokio::net::TcpStream;
use tokio_rustls::TlsAcceptor;
use tokio_rustls::rustls::client::verify_server_name;
use tokio_rustls::rustls::pki_types::pem::PemObject;
use tokio_rustls::rustls::pki_types::{CertificateDer, PrivateKeyDer, ServerName, UnixTime};
use tokio_rustls::rustls::server::{ParsedCertificate, WebPkiClientVerifier};
use tokio_rustls::rustls::time_provider::TimeProvider;
use tokio_rustls::rustls::{ClientConfig, RootCertStore, ServerConfig, crypto::aws_lc_rs};

use crate::client_certificate::{self, CertificateNames, TlsSession, deferred_verifier};

/// File with the trusted CA certificates.
pub const AUTHORITY_FILE: &str = "ca.crt";
/// File with this process's certificate chain.
pub const CERTIFICATE_FILE: &str = "tls.crt";
/// File with this process's private key.
pub const KEY_FILE: &str = "tls.key";

static CERT_DIR: OnceLock<Mutex<CertDir>> = OnceLock::new();
static IS_INSECURE: AtomicBool = AtomicBool::new(false);

/// Failure to load a certificate directory, with a one-line message for the operator.
#[derive(Debug, thiserror::Error)]
#[error("certificates in {dir}: {reason}; run `rutile cert` to create new ones")]
pub struct Error {
    dir: PathBuf,
    reason: String,
}

/// Authorization level of a caller. Each role includes the permissions of the preceding ones, except that
/// only proxies may relay.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum CertRole {
    /// A caller without a certificate.
    Anonymous,
    /// May relay the sessions of MySQL clients. On all other ports it counts as anonymous.
    Proxy,
    /// May read and write the keys that are not reserved for the SQL layer.
    Client,
    /// May inspect and administer the cluster.
    Admin,
    /// A cluster process.
    Node,
}

impl CertRole {
    /// Returns the organizational unit (OU) that identifies this role in a certificate subject. Any other OU
    /// means a client.
    #[must_use]
    pub fn organizational_unit(self) -> &'static str {
        match self {
            CertRole::Node => "rutile node",
            CertRole::Admin => "rutile admin",
            CertRole::Proxy => "rutile proxy",
            CertRole::Client | CertRole::Anonymous => "rutile client",
        }
    }

    /// Returns the role of a verified certificate.
    pub(crate) fn from_certificate(certificate: &CertificateDer<'_>) -> CertRole {
        let Some(certificate) = client_certificate::parse(certificate) else { return CertRole::Client };
        let is_named = |role: &CertRole| {
            let mut units = certificate.subject().iter_organizational_unit();
            units.any(|unit| unit.attr_value().data == role.organizational_unit().as_bytes())
        };
        [CertRole::Node, CertRole::Admin, CertRole::Proxy]
            .into_iter()
            .find(is_named)
            .unwrap_or(CertRole::Client)
    }
}

/// Client certificate requirement of a port.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum ClientAuth {
    /// Connections without a certificate are rejected.
    Required,
    /// A certificate is optional, because some paths are public.
    Optional,
    /// A certificate is optional and gives no role. A login may [verify](verify_client) it. Only certificates
    /// of the cluster's CAs are requested, so that browsers prompt only the users who have one.
    Deferred,
}

/// A loaded set of certificate, key and trusted CAs.
pub struct Identity {
    /// Role granted by this process's certificate.
    pub role: CertRole,
    /// Expiry of the certificate, or of the last CA if that is earlier, in Unix seconds.
    pub expires_s: u64,
    /// Server configuration for non-HTTP protocols. It leaves client certificates to [`verify_client`].
    pub server: Arc<ServerConfig>,
    /// HTTP server configurations, indexed by [`ClientAuth`].
    pub(crate) http_servers: [Arc<ServerConfig>; 3],
    /// Server configuration for the connections of proxies, which must have a certificate.
    for_proxies: Arc<ServerConfig>,
    pub(crate) client: Arc<ClientConfig>,
    certificate: CertificateDer<'static>,
    authorities: Vec<CertificateDer<'static>>,
}

struct CertDir {
    dir: PathBuf,
    /// File contents last read, whether valid or not.
    files: Files,
    identity: Arc<Identity>,
}

/// The time at which certificates must be valid. It is the cluster's, so that a wrong clock breaks no
/// connection.
#[derive(Debug)]
struct ClusterTime;

impl TimeProvider for ClusterTime {
    fn current_time(&self) -> Option<UnixTime> {
        Some(now())
    }
}

fn now() -> UnixTime {
    UnixTime::since_unix_epoch(Duration::from_millis(clock::now_ms()))
}

type Files = [Vec<u8>; 3];

fn read(dir: &Path) -> Result<Files, String> {
    let read = |name| std::fs::read(dir.join(name)).map_err(|error| format!("{name}: {error}"));
    Ok([read(AUTHORITY_FILE)?, read(CERTIFICATE_FILE)?, read(KEY_FILE)?])
}

fn certificates(name: &str, pem: &[u8]) -> Result<Vec<CertificateDer<'static>>, String> {
    let parsed = CertificateDer::pem_slice_iter(pem).collect::<Result<Vec<_>, _>>().ok();
    parsed.filter(|certs| !certs.is_empty()).ok_or_else(|| format!("{name} holds no certificate in PEM form"))
}

fn expires_s(certificate: &CertificateDer<'_>) -> u64 {
    let Some(certificate) = client_certificate::parse(certificate) else { return 0 };
    u64::try_from(certificate.validity().not_after.timestamp()).unwrap_or(0)
}

impl Identity {
    /// Returns whether clients that connect to `host`, a DNS name or an IP address, accept the certificate's
    /// names.
    #[must_use]
    pub fn covers(&self, host: &str) -> bool {
        let (Ok(certificate), Ok(name)) =
            (ParsedCertificate::try_from(&self.certificate), ServerName::try_from(host))
        else {
            return false;
        };
        verify_server_name(&certificate, &name).is_ok()
    }

    /// Performs the handshake with a caller that claims to be a proxy. Also returns the subject of its
    /// certificate, if that is a proxy's.
    ///
    /// # Errors
    ///
    /// Fails if the caller has no certificate of the cluster's CAs.
    pub async fn accept_proxy(
        &self,
        stream: TcpStream,
    ) -> std::io::Result<(tokio_rustls::server::TlsStream<TcpStream>, Option<Vec<u8>>)> {
        let stream = TlsAcceptor::from(Arc::clone(&self.for_proxies)).accept(stream).await?;
        let certificate = stream.get_ref().1.peer_certificates().and_then(<[_]>::first);
        let subject = certificate
            .filter(|certificate| CertRole::from_certificate(certificate) == CertRole::Proxy)
            .and_then(|certificate| {
                Some(client_certificate::parse(certificate)?.subject().as_raw().to_vec())
            });
        Ok((stream, subject))
    }

    fn from_files([authorities, chain, key]: &Files) -> Result<Identity, Box<dyn std::error::Error>> {
        let authorities = certificates(AUTHORITY_FILE, authorities)?;
        let chain = certificates(CERTIFICATE_FILE, chain)?;
        // Discard the parser's error message, which may quote the key.
        let key =
            PrivateKeyDer::from_pem_slice(key).map_err(|_| format!("{KEY_FILE} holds no key in PEM form"))?;
        let trusted_until_s = authorities.iter().map(expires_s).max().unwrap_or(0);
        let mut roots = RootCertStore::empty();
        authorities.iter().try_for_each(|authority| roots.add(authority.clone()))?;
        let roots = Arc::new(roots);
        let provider = Arc::new(aws_lc_rs::default_provider());

        let verifier = || WebPkiClientVerifier::builder_with_provider(roots.clone(), provider.clone());
        let required = verifier().build()?;
        let accepted = required.verify_client_cert(&chain[0], &chain[1..], now());
        accepted.map_err(|error| {
            format!("peers that trust {AUTHORITY_FILE} would refuse {CERTIFICATE_FILE} ({error})")
        })?;
        let server = |verifier, protocols: &[&str]| {
            let builder = ServerConfig::builder_with_provider(provider.clone())
                .with_safe_default_protocol_versions()?;
            builder.with_client_cert_verifier(verifier).with_single_cert(chain.clone(), key.clone_key()).map(
                |mut config| {
                    config.alpn_protocols = protocols.iter().map(|name| name.as_bytes().to_vec()).collect();
                    config.time_provider = Arc::new(ClusterTime);
                    Arc::new(config)
                },
            )
        };
        let http_server = |verifier| server(verifier, &["h2", "http/1.1"]);
        let client =
            ClientConfig::builder_with_provider(provider.clone()).with_safe_default_protocol_versions()?;
        let mut client = client
            .with_root_certificates(roots.clone())
            .with_client_auth_cert(chain.clone(), key.clone_key())?;
        client.time_provider = Arc::new(ClusterTime);
        Ok(Identity {
            role: CertRole::from_certificate(&chain[0]),
            expires_s: expires_s(&chain[0]).min(trusted_until_s),
            certificate: chain[0].clone(),
            authorities,
            server: server(deferred_verifier(Vec::new()), &[])?,
            for_proxies: server(required.clone(), &[])?,
            http_servers: [
                http_server(required)?,
                http_server(verifier().allow_unauthenticated().build()?)?,
                http_server(deferred_verifier(roots.subjects()))?,
            ],
            client: Arc::new(client),
        })
    }
}

/// Returns the certificate directory from the flag or, failing that, from `RUTILE_CERTS`.
#[must_use]
pub fn certs_dir(flag: &Option<PathBuf>) -> Option<PathBuf> {
    flag.clone().or_else(|| std::env::var_os("RUTILE_CERTS").filter(|dir| !dir.is_empty()).map(PathBuf::from))
}

/// Loads this process's identity from `dir` and returns its role. Call it once, before dialing or serving; a
/// second call panics.
///
/// # Errors
///
/// Fails if a file is unreadable or invalid, the certificate is not trusted by the CAs, or the key does not
/// match it.
pub fn install(dir: &Path) -> Result<CertRole, Error> {
    let failed = |reason| Error { dir: dir.to_owned(), reason };
    let files = read(dir).map_err(failed)?;
    let identity = Arc::new(Identity::from_files(&files).map_err(|error| failed(error.to_string()))?);
    let role = identity.role;
    let installed = CERT_DIR.set(Mutex::new(CertDir { dir: dir.to_owned(), files, identity }));
    assert!(installed.is_ok(), "the TLS identity is already installed");
    Ok(role)
}

/// Returns whether TLS is enabled, that is, whether an identity is installed.
#[must_use]
pub fn is_enabled() -> bool {
    CERT_DIR.get().is_some()
}

/// Records that the operator trusts the network (`--insecure`), so that callers on other machines need no
/// certificate.
pub fn trust_network() {
    IS_INSECURE.store(true, Ordering::Relaxed);
}

/// Returns whether [`trust_network`] has been called.
#[must_use]
pub fn is_network_trusted() -> bool {
    IS_INSECURE.load(Ordering::Relaxed)
}

/// Returns the identity for a new connection, reloading the files if they have changed.
#[must_use]
pub fn identity() -> Option<Arc<Identity>> {
    let mut cert_dir = CERT_DIR.get()?.lock();
    if let Some(files) = read(&cert_dir.dir).ok().filter(|files| *files != cert_dir.files) {
        match Identity::from_files(&files) {
            Ok(identity) => {
                tracing::info!(dir = %cert_dir.dir.display(), "new certificates are in use");
                cert_dir.identity = Arc::new(identity);
            }
            Err(error) => {
                tracing::warn!(dir = %cert_dir.dir.display(), %error, "the old certificates stay in use")
            }
        }
        cert_dir.files = files;
    }
    Some(Arc::clone(&cert_dir.identity))
}

/// Reads a file of CA certificates in PEM form.
///
/// # Errors
///
/// Returns a message that names the file if it is unreadable or has no certificate.
pub fn read_authorities(path: &Path) -> Result<Vec<CertificateDer<'static>>, String> {
    let name = path.display().to_string();
    certificates(&name, &std::fs::read(path).map_err(|error| format!("cannot read {name}: {error}"))?)
}

/// Returns the role of a caller on a port with [`ClientAuth::Deferred`]. It is `Anonymous` unless the caller
/// has a valid certificate of the cluster's CAs.
#[must_use]
pub fn verified_role(session: &TlsSession) -> CertRole {
    let certificate = session.chain.first().filter(|_| verify_client(session, None).is_ok());
    certificate.map_or(CertRole::Anonymous, CertRole::from_certificate)
}

/// Verifies a client's certificate with the CAs that are now in `authority_file`, or else with the cluster's
/// CAs.
///
/// # Errors
///
/// Returns the reason if the client has no certificate that is valid and trusted.
pub fn verify_client(
    session: &TlsSession,
    authority_file: Option<&Path>,
) -> Result<CertificateNames, String> {
    if session.chain.first().map(CertRole::from_certificate) == Some(CertRole::Proxy) {
        return Err("the certificate is that of a proxy".to_owned());
    }
    let authorities = match authority_file {
        Some(path) => read_authorities(path)?,
        None => identity().ok_or("no CA is trusted: set tls.ca, or pass --certs")?.authorities.clone(),
    };
    session.verify(&authorities, now()).map_err(|error| error.to_string())
}
