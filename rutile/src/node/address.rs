//! Determines a node's own address from its flags, its `--join` list and the machine's interfaces.

use std::net::{IpAddr, Ipv4Addr, Ipv6Addr, SocketAddr, UdpSocket};

use crate::config::NodeConfig;
use crate::error::{Error, Result};
use crate::ports::{DEFAULT_PD_PORT, join_host_port, resolve, split_host_port};

/// A node's listen and advertised addresses, and the addresses of the other nodes.
#[derive(Debug, PartialEq, Eq)]
pub(super) struct NodeAddresses {
    /// The host to listen on.
    pub host: String,
    /// The host that other processes connect to.
    pub advertised_host: String,
    /// The node's own entry of the `--join` list, or else its advertised PD address.
    pub listed_as: String,
    /// The other entries of the `--join` list, as `host:port`.
    pub others: Vec<String>,
}

/// Splits a `--join` entry into its host and port.
fn parse_entry(entry: &str) -> Result<(String, u16)> {
    match split_host_port(rutile_net::strip_scheme(entry.trim()), DEFAULT_PD_PORT) {
        Some((host, port)) => Ok((host.to_owned(), port)),
        None => Err(Error::Config(format!("--join must list HOST or HOST:PORT, not \"{entry}\""))),
    }
}

fn ip_of(host: &str) -> Option<IpAddr> {
    resolve(&join_host_port(host, 0)).ok().map(|address| address.ip())
}

/// Returns the address of the interface through which `peer` is reached. No packet is sent.
fn source_ip(peer: IpAddr) -> Option<IpAddr> {
    let any = if peer.is_ipv4() { IpAddr::from(Ipv4Addr::UNSPECIFIED) } else { Ipv6Addr::UNSPECIFIED.into() };
    let socket = UdpSocket::bind((any, 0)).ok()?;
    socket.connect(SocketAddr::new(peer, DEFAULT_PD_PORT)).ok()?;
    Some(socket.local_addr().ok()?.ip())
}

impl NodeAddresses {
    /// Resolves the addresses. Without a host, the node takes its entry of the `--join` list, or the
    /// interface that leads to the listed nodes, or 127.0.0.1.
    ///
    /// # Errors
    ///
    /// Fails with `Config` if an entry is malformed or the node's address is ambiguous.
    pub(super) fn resolve(config: &NodeConfig) -> Result<Self> {
        let entries = config.join.iter().filter(|entry| !entry.trim().is_empty());
        let entries: Vec<(String, u16)> = entries.map(|entry| parse_entry(entry)).collect::<Result<_>>()?;
        let is_wildcard = config.host.parse::<IpAddr>().is_ok_and(|ip| ip.is_unspecified());
        let specific_host = Some(&config.host).filter(|host| !host.is_empty() && !is_wildcard);
        let given = Some(&config.advertise_host).filter(|host| !host.is_empty()).or(specific_host);
        let is_own = |(host, port): &&(String, u16)| {
            *port == config.pd_port
                && match given {
                    Some(given) => given == host || ip_of(given).is_some_and(|ip| Some(ip) == ip_of(host)),
                    None => ip_of(host).is_some_and(|ip| UdpSocket::bind((ip, 0)).is_ok()),
                }
        };
        let mut own: Vec<&(String, u16)> = entries.iter().filter(is_own).collect();
        own.dedup();
        let ambiguous = |reason: &str| {
            Error::Config(format!("{reason}; pass this node's address with --host or --advertise-host"))
        };
        let advertised_host = match (own.as_slice(), given) {
            (_, Some(given)) if !config.advertise_host.is_empty() => given.clone(),
            ([(host, _)], _) | ([], Some(host)) => host.clone(),
            ([], None) if entries.is_empty() && !is_wildcard => Ipv4Addr::LOCALHOST.to_string(),
            ([], None) => {
                let ip = entries.iter().find_map(|(host, _)| source_ip(ip_of(host)?));
                ip.ok_or_else(|| ambiguous("no --join address shows how other nodes reach this one"))?
                    .to_string()
            }
            _ => return Err(ambiguous("several --join addresses belong to this machine")),
        };
        let format = |(host, port): &(String, u16)| join_host_port(host, *port);
        Ok(NodeAddresses {
            host: if config.host.is_empty() { advertised_host.clone() } else { config.host.clone() },
            listed_as: own
                .first()
                .map_or_else(|| join_host_port(&advertised_host, config.pd_port), |own| format(own)),
            others: entries.iter().filter(|entry| !own.contains(entry)).map(format).collect(),
            advertised_host,
        })
    }

    /// Returns the advertised address of a port.
    pub(super) fn advertised(&self, port: u16) -> String {
        join_host_port(&self.advertised_host, port)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Resolves a node with PD port 2379, and returns its host, advertised host and the other addresses.
    fn resolved(join: &str, host: &str, advertise_host: &str) -> Result<String> {
        let join = join.split(',').map(str::to_owned).collect();
        let config = NodeConfig {
            join,
            host: host.into(),
            advertise_host: advertise_host.into(),
            ..NodeConfig::default()
        };
        let addresses = NodeAddresses::resolve(&config)?;
        Ok(format!("{} {} {}", addresses.host, addresses.advertised_host, addresses.others.join(",")))
    }

    #[test]
    fn node_finds_itself_in_the_list() {
        for (join, host, advertise_host, expected) in [
            ("", "", "", "127.0.0.1 127.0.0.1 "),
            (
                "192.0.2.1,127.0.0.1,[2001:db8::1]:7",
                "",
                "",
                "127.0.0.1 127.0.0.1 192.0.2.1:2379,[2001:db8::1]:7",
            ),
            ("127.0.0.1:2000,https://127.0.0.1:2379", "0.0.0.0", "", "0.0.0.0 127.0.0.1 127.0.0.1:2000"),
            ("127.0.0.1,127.0.0.2", "127.0.0.2", "", "127.0.0.2 127.0.0.2 127.0.0.1:2379"),
            ("127.0.0.1:2000", "", "", "127.0.0.1 127.0.0.1 127.0.0.1:2000"),
            ("192.0.2.1,192.0.2.2", "0.0.0.0", "192.0.2.2", "0.0.0.0 192.0.2.2 192.0.2.1:2379"),
        ] {
            assert_eq!(resolved(join, host, advertise_host).unwrap(), expected, "{join}");
        }
    }

    #[test]
    fn bad_or_ambiguous_addresses_are_rejected() {
        for (join, host, words) in [
            ("127.0.0.1:port", "", "HOST:PORT"),
            (":2379", "", "HOST:PORT"),
            ("127.0.0.1,127.0.0.2", "", "several"),
            ("", "0.0.0.0", "--advertise-host"),
        ] {
            let error = resolved(join, host, "").unwrap_err().to_string();
            assert!(error.contains(words), "{join}: {error}");
        }
    }
}
