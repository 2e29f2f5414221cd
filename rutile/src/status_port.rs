//! The listeners of the status port.
//!
//! Up to release 0.5 the default was `FORMER_DEFAULT`, which browsers refuse. Load balancers still probe it
//! and firewalls admit it, so unless a port is configured, a cluster that was created before 0.6 listens
//! there too, for good.
//!
//! | Process | Opens the former default |
//! |---|---|
//! | Node or playground whose data directory is from before 0.6 | At the start |
//! | Any other node, and a separate SQL server | Once the catalog shows that the cluster is from before 0.6 |
//!
//! Such a process gives the former default to the other SQL servers, and runs as long as one of the two ports
//! is free.

use std::fs::File;
use std::net::{SocketAddr, TcpListener};
use std::path::Path;

use rutile_base::signals::StopSignals;
use rutile_catalog::service::upgrade;
use rutile_client::Client;
use rutile_proto::release::Release;

use crate::error::{Error, Result};
use crate::ports::{self, Port};
use crate::waiting;

const FORMER_DEFAULT: u16 = 10080;
/// The release that moved the default.
const MOVED_IN: Release = Release(0, 6, 0);
/// An empty file in each data directory of a node or playground that was created with that release or a later
/// one.
const MARKER_FILE: &str = "CREATED-SINCE-0.6";
const SERVICE: &str = "HTTP status";

/// Marks the data directory of a node or playground if it has no data yet, and returns whether it is from
/// before 0.6.
pub(crate) fn is_old_directory(dir: &Path) -> Result<bool> {
    let marker = dir.join(MARKER_FILE);
    if marker.exists() {
        return Ok(false);
    }
    if dir.join("pd").exists() || dir.join("kv-1").exists() {
        return Ok(true);
    }
    let written = File::create(marker).and_then(|_| File::open(dir)?.sync_all());
    written
        .map(|()| false)
        .map_err(|error| Error::DataDir { path: dir.display().to_string(), reason: error.to_string() })
}

/// Binds the status port, followed by the former default if `with_former` is set. The result is not empty.
pub(crate) fn claim(host: &str, port: u16, with_former: bool) -> Result<Vec<Port>> {
    let bind = |port| Port::claim(&ports::join_host_port(host, port), SERVICE, "--status-port");
    if !with_former {
        return Ok(vec![bind(port)?]);
    }
    match (bind(port), bind(FORMER_DEFAULT)) {
        (Ok(current), Ok(former)) => Ok(vec![current, former]),
        (Ok(only), Err(error)) | (Err(error), Ok(only)) => {
            warn_unavailable(&error);
            Ok(vec![only])
        }
        (Err(error), Err(_)) => Err(error),
    }
}

fn warn_unavailable(error: &Error) {
    tracing::warn!(%error, "listening on only one of the two default status ports");
}

/// The listeners of the status port: at least one, and the former default last.
pub struct StatusListeners(Vec<TcpListener>);

impl StatusListeners {
    /// Starts accepting connections on `ports`, of which there must be at least one.
    pub(crate) fn listen(ports: Vec<Port>) -> Result<StatusListeners> {
        assert!(!ports.is_empty(), "a SQL server needs a status port");
        Ok(StatusListeners(ports.into_iter().map(Port::listen_std).collect::<Result<_>>()?))
    }

    pub(crate) fn all(&self) -> &[TcpListener] {
        &self.0
    }

    /// Returns the address to show to people.
    pub(crate) fn console_address(&self) -> Result<SocketAddr> {
        address_of(&self.0[0])
    }

    /// Returns the address to give to the other SQL servers.
    pub(crate) fn peer_address(&self) -> Result<SocketAddr> {
        address_of(&self.0[self.0.len() - 1])
    }

    /// Also listens on the former default if the cluster is from before 0.6. Returns `None` if a stop signal
    /// arrives before the catalog can be read.
    pub(crate) async fn follow_cluster(
        mut self,
        client: &Client,
        signals: &mut StopSignals,
    ) -> Result<Option<StatusListeners>> {
        let mut address = self.peer_address()?;
        if address.port() == FORMER_DEFAULT {
            return Ok(Some(self));
        }
        let read = async || upgrade::first_release(client).await;
        let Some(first_release) = waiting::until("the catalog", self.all(), signals, read).await? else {
            return Ok(None);
        };
        if first_release < MOVED_IN {
            address.set_port(FORMER_DEFAULT);
            match Port::claim(&address.to_string(), SERVICE, "--status-port").and_then(Port::listen_std) {
                Ok(listener) => self.0.push(listener),
                Err(error) => warn_unavailable(&error),
            }
        }
        Ok(Some(self))
    }

    /// Registers the listeners with the current runtime.
    pub(crate) fn register(self) -> Result<Vec<tokio::net::TcpListener>> {
        self.0.into_iter().map(ports::register).collect()
    }
}

fn address_of(listener: &TcpListener) -> Result<SocketAddr> {
    listener.local_addr().map_err(|error| Error::System(format!("{SERVICE}: {error}")))
}
