//! TLS for MySQL connections, using a configured certificate and key or a self-signed pair generated at
//! startup.

use std::fs::File;
use std::path::Path;
use std::sync::Arc;

use tokio_rustls::TlsAcceptor;
use tokio_rustls::rustls::pki_types::pem::PemObject;
use tokio_rustls::rustls::pki_types::{CertificateDer, PrivateKeyDer, PrivatePkcs8KeyDer};
use tokio_rustls::rustls::server::WebPkiClientVerifier;
use tokio_rustls::rustls::{ServerConfig, crypto::aws_lc_rs};

use rutile_engine::config::TlsConfig;
use rutile_net::client_certificate::deferred_verifier;

/// Builds the TLS acceptor. Returns `None` if TLS is disabled.
///
/// # Errors
///
/// Returns a one-line message for the operator if only one of the certificate and key is configured, or if
/// either or the CA file is unreadable or invalid.
pub fn acceptor(config: &TlsConfig) -> Result<Option<TlsAcceptor>, String> {
    if !config.enabled {
        return Ok(None);
    }
    let (chain, key) = match (&config.cert, &config.key) {
        (Some(cert), Some(key)) => (read_chain(cert)?, read_key(key)?),
        (None, None) => self_signed()?,
        _ => return Err("tls: cert and key must be set together".to_owned()),
    };
    if let Some(path) = &config.ca {
        rutile_net::tls::read_authorities(path).map_err(|reason| format!("tls: {reason}"))?;
    }
    let verifier = if config.ca.is_some() || rutile_net::tls::is_enabled() {
        deferred_verifier(Vec::new())
    } else {
        WebPkiClientVerifier::no_client_auth()
    };
    let server = ServerConfig::builder_with_provider(Arc::new(aws_lc_rs::default_provider()))
        .with_safe_default_protocol_versions()
        .and_then(|builder| builder.with_client_cert_verifier(verifier).with_single_cert(chain, key))
        .map_err(|e| format!("tls: {e}"))?;
    Ok(Some(TlsAcceptor::from(Arc::new(server))))
}

/// Returns the acceptor for a new connection. It uses the node's current certificate unless the MySQL port is
/// configured with its own.
pub fn current(initial: &TlsAcceptor, config: &TlsConfig) -> TlsAcceptor {
    rutile_net::tls::identity()
        .filter(|_| config.cert.is_none())
        .map_or_else(|| initial.clone(), |node| node.server.clone().into())
}

fn read_chain(path: &Path) -> Result<Vec<CertificateDer<'static>>, String> {
    let file = File::open(path).map_err(|e| format!("tls: cannot read {}: {e}", path.display()))?;
    let chain: Result<Vec<_>, _> = CertificateDer::pem_reader_iter(file).collect();
    match chain {
        Ok(chain) if !chain.is_empty() => Ok(chain),
        Ok(_) => Err(format!("tls: {} contains no PEM certificate", path.display())),
        Err(e) => Err(format!("tls: {}: {e}", path.display())),
    }
}

fn read_key(path: &Path) -> Result<PrivateKeyDer<'static>, String> {
    let file = File::open(path).map_err(|e| format!("tls: cannot read {}: {e}", path.display()))?;
    PrivateKeyDer::from_pem_reader(file)
        .map_err(|e| format!("tls: {} contains no PEM private key: {e}", path.display()))
}

fn self_signed() -> Result<(Vec<CertificateDer<'static>>, PrivateKeyDer<'static>), String> {
    let names = vec!["localhost".to_owned(), "127.0.0.1".to_owned(), "::1".to_owned()];
    let pair = rcgen::generate_simple_self_signed(names)
        .map_err(|e| format!("tls: self-signed certificate: {e}"))?;
    let key = PrivatePkcs8KeyDer::from(pair.signing_key.serialize_der());
    Ok((vec![pair.cert.der().clone()], key.into()))
}
