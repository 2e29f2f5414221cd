//! Selects the TLS certificates for a command, and decides when it may run without them.

use std::path::PathBuf;

use rutile_net::{CertRole, tls};

use crate::cli::{ClusterArgs, CommonArgs, ProxyArgs};
use crate::error::{Error, Result};
use crate::ports;

fn install(flag: &Option<PathBuf>, required: CertRole, command: &str) -> Result<()> {
    let Some(dir) = tls::certs_dir(flag) else { return Ok(()) };
    match tls::install(&dir).map_err(|error| Error::Config(error.to_string()))? {
        role if role == required || (role > required && required != CertRole::Proxy) => Ok(()),
        role => Err(Error::Config(format!(
            "{} has the certificate of a {}; this needs one from `rutile cert {command}`",
            dir.display(),
            role.organizational_unit()
        ))),
    }
}

/// Installs the node certificate for a server that will listen on `addresses`.
///
/// # Errors
///
/// Fails with `Config` if the certificate is unusable, or if a non-loopback address is used with neither
/// certificates nor `--insecure`.
pub fn init_server_tls(args: &CommonArgs, addresses: &[&str]) -> Result<()> {
    if args.insecure {
        tls::trust_network();
        return Ok(());
    }
    install(&args.certs, CertRole::Node, "node")?;
    check_local_or_secure(addresses)
}

/// Installs the certificate of a proxy that will listen on or connect to `addresses`.
///
/// # Errors
///
/// Fails as [`init_server_tls`] does.
pub fn init_proxy_tls(args: &ProxyArgs, addresses: &[&str]) -> Result<()> {
    if args.insecure {
        return Ok(());
    }
    install(&args.certs, CertRole::Proxy, "proxy")?;
    check_local_or_secure(addresses)
}

fn check_local_or_secure(addresses: &[&str]) -> Result<()> {
    let is_external = |address: &&&str| {
        ports::resolve(address).is_ok_and(|address| !address.ip().to_canonical().is_loopback())
    };
    match addresses.iter().find(is_external).filter(|_| !tls::is_enabled()) {
        Some(address) => Err(Error::Config(format!(
            "{address} can be reached from other machines: pass --certs (create certificates with `rutile cert`) or --insecure"
        ))),
        None => Ok(()),
    }
}

/// Checks that other processes will accept the installed certificate, if any, when they connect to `host`.
///
/// # Errors
///
/// Fails with `Config` if the certificate does not name the host.
pub fn check_advertised_host(host: &str) -> Result<()> {
    if tls::identity().is_none_or(|identity| identity.covers(host.trim_matches(['[', ']']))) {
        return Ok(());
    }
    Err(Error::Config(format!(
        "the certificate in --certs is not valid for this node's address {host}; create one with `rutile cert node \
         DIR {host}`, or correct --advertise-host"
    )))
}

/// Installs the certificate for an administrative command.
///
/// # Errors
///
/// Fails with `Config` if the certificate is unusable or lacks the admin role.
pub fn init_admin_tls(args: &ClusterArgs) -> Result<()> {
    install(&args.certs, CertRole::Admin, "admin")
}
