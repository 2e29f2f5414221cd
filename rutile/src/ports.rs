//! Port reservation. Ports are bound before anything starts, so that a conflict is reported immediately.

use std::net::{Ipv6Addr, SocketAddr, ToSocketAddrs};

use tokio::net::{TcpListener, TcpSocket};

use crate::error::{Error, Result};

/// The port of a PD address that names none.
pub const DEFAULT_PD_PORT: u16 = 2379;
/// Maximum number of connections waiting to be accepted.
const BACKLOG: u32 = 4096;

/// A port that is bound but does not accept connections yet.
pub struct Port {
    socket: TcpSocket,
    address: String,
    service: &'static str,
    flag: &'static str,
}

impl Port {
    /// Binds `host:port`. `service` and `flag` name the service and its flag in error messages.
    ///
    /// # Errors
    ///
    /// Fails with `PortInUse` if the port is in use, or with `Address` if it cannot be resolved or bound.
    pub fn claim(address: &str, service: &'static str, flag: &'static str) -> Result<Self> {
        let fail = |reason: String| Error::Address { address: address.into(), service, reason, flag };
        let resolved = resolve(address).map_err(&fail)?;
        let socket = if resolved.is_ipv4() { TcpSocket::new_v4() } else { TcpSocket::new_v6() };
        let socket = socket.map_err(|e| fail(e.to_string()))?;
        let port = Port { socket, address: address.into(), service, flag };
        port.socket
            .set_reuseaddr(true)
            .and_then(|()| port.socket.bind(resolved))
            .map_err(|e| port.bind_error(&e))?;
        Ok(port)
    }

    /// Returns the bound address, including the port that was assigned for port 0.
    ///
    /// # Errors
    ///
    /// Fails with `Address` if the socket cannot be queried.
    pub fn local_addr(&self) -> Result<SocketAddr> {
        self.socket.local_addr().map_err(|e| self.bind_error(&e))
    }

    /// Starts accepting connections.
    ///
    /// # Errors
    ///
    /// Fails with `PortInUse` or `Address` if the socket cannot listen.
    pub fn listen(self) -> Result<TcpListener> {
        let Port { socket, address, service, flag } = self;
        socket.listen(BACKLOG).map_err(|error| bind_error(&error, &address, service, flag))
    }

    /// Starts accepting connections, on a listener that belongs to no runtime and can be duplicated.
    ///
    /// # Errors
    ///
    /// Fails like [`Port::listen`].
    pub fn listen_std(self) -> Result<std::net::TcpListener> {
        let service = self.service;
        self.listen()?.into_std().map_err(|error| Error::System(format!("{service}: {error}")))
    }

    fn bind_error(&self, error: &std::io::Error) -> Error {
        bind_error(error, &self.address, self.service, self.flag)
    }
}

/// Checks that the value of `--host` is an address of this machine, so that no port's flag is blamed for it.
///
/// # Errors
///
/// Fails with `Config` if the host cannot be resolved or bound.
pub fn check_host(host: &str) -> Result<()> {
    match std::net::TcpListener::bind((host.trim_matches(['[', ']']), 0)) {
        Ok(_) => Ok(()),
        Err(error) => Err(Error::Config(format!(
            "cannot listen on {host}: {error}; pass an address of this machine with --host, or 0.0.0.0 for all"
        ))),
    }
}

/// Registers a listener from [`Port::listen_std`] with the current runtime.
///
/// # Errors
///
/// Fails with `System` if the runtime rejects it.
pub fn register(listener: std::net::TcpListener) -> Result<TcpListener> {
    TcpListener::from_std(listener)
        .map_err(|error| Error::System(format!("cannot register a listener: {error}")))
}

/// Formats `host:port`, with brackets around an IPv6 host.
#[must_use]
pub fn join_host_port(host: &str, port: u16) -> String {
    if host.contains(':') && !host.starts_with('[') {
        format!("[{host}]:{port}")
    } else {
        format!("{host}:{port}")
    }
}

/// Splits `HOST[:PORT]` into its host, without brackets, and its port. Returns `None` if it is malformed.
#[must_use]
pub fn split_host_port(address: &str, default_port: u16) -> Option<(&str, u16)> {
    let (host, port) = match address.rsplit_once(':') {
        Some((host, port)) if address.parse::<Ipv6Addr>().is_err() && !address.ends_with(']') => {
            (host, port.parse::<u16>().ok().filter(|port| *port != 0)?)
        }
        _ => (address, default_port),
    };
    let host = host.trim_matches(['[', ']']);
    (!host.is_empty() && !host.contains(['/', ' '])).then_some((host, port))
}

/// Resolves `host:port` to its first address.
///
/// # Errors
///
/// Returns a message if the name cannot be resolved.
pub fn resolve(address: &str) -> std::result::Result<SocketAddr, String> {
    let mut addresses = address.to_socket_addrs().map_err(|e| e.to_string())?;
    addresses.next().ok_or_else(|| "the name has no address".into())
}

fn bind_error(error: &std::io::Error, address: &str, service: &'static str, flag: &'static str) -> Error {
    let address = address.to_string();
    if error.kind() == std::io::ErrorKind::AddrInUse {
        return Error::PortInUse { address, service, flag };
    }
    Error::Address { address, service, reason: error.to_string(), flag }
}
