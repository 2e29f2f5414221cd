//! Which certificates a command uses, and when it may do without.

use std::path::PathBuf;

use rutile_net::{Role, tls};

use crate::cli::{ClusterArgs, CommonArgs};
use crate::error::{Error, Result};
use crate::ports;

/// What the flag says or, without it, the environment.
#[must_use]
pub fn folder(flag: &Option<PathBuf>) -> Option<PathBuf> {
    flag.clone().or_else(|| std::env::var_os("RUTILE_CERTS").filter(|dir| !dir.is_empty()).map(PathBuf::from))
}

fn install(flag: &Option<PathBuf>, needed: Role, command: &str) -> Result<()> {
    let Some(dir) = folder(flag) else { return Ok(()) };
    match tls::install(&dir).map_err(|error| Error::Config(error.to_string()))? {
        role if role >= needed => Ok(()),
        role => Err(Error::Config(format!(
            "{} has the certificate of a {}; this needs one from `rutile cert {command}`",
            dir.display(),
            role.unit()
        ))),
    }
}

/// For a process that will listen at these addresses.
pub fn of_server(args: &CommonArgs, addresses: &[&str]) -> Result<()> {
    if args.insecure {
        return Ok(());
    }
    install(&args.certs, Role::Node, "node")?;
    let is_beyond = |address: &&&str| {
        ports::resolve(address).is_ok_and(|address| !address.ip().to_canonical().is_loopback())
    };
    match addresses.iter().find(is_beyond).filter(|_| !tls::is_on()) {
        Some(address) => Err(Error::Config(format!(
            "{address} can be reached from other machines: give certificates with --certs (`rutile cert` makes them), or say --insecure"
        ))),
        None => Ok(()),
    }
}

/// For a command that administers a cluster.
pub fn of_operator(args: &ClusterArgs) -> Result<()> {
    install(&args.certs, Role::Admin, "admin")
}
