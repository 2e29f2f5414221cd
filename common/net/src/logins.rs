//! Chooses the unfinished login that makes room for a new connection on a full server.
//!
//! The victim comes from the source with the most pending logins, so a host displaces only its own logins.
//! Among the logins of that source, a client that has not answered the greeting goes first, so idle sockets
//! displace only each other, even behind the same address.

use std::collections::HashMap;
use std::net::{IpAddr, Ipv4Addr, Ipv6Addr};
use std::time::Instant;

/// A connection whose client has not logged in yet.
pub struct PendingLogin {
    pub connection: u64,
    pub start: Instant,
    pub source: IpAddr,
    pub has_answered: bool,
}

/// Returns the address that stands for all clients of one party. An IPv6 address is reduced to its /64
/// network, because one party owns all of it: `2001:db8::7` becomes `2001:db8::`. A `host` that is not an
/// address counts as 127.0.0.1.
#[must_use]
pub fn source_of(host: &str) -> IpAddr {
    match host.parse::<IpAddr>() {
        Ok(IpAddr::V6(address)) => Ipv6Addr::from_bits(address.to_bits() & (u128::MAX << 64)).into(),
        address => address.unwrap_or(Ipv4Addr::LOCALHOST.into()),
    }
}

/// Returns the connection to close.
#[must_use]
pub fn victim(mut logins: Vec<PendingLogin>) -> Option<u64> {
    let mut counts: HashMap<IpAddr, usize> = HashMap::new();
    for login in &logins {
        *counts.entry(login.source).or_default() += 1;
    }
    let most = *counts.values().max()?;
    logins.retain(|login| counts[&login.source] == most);
    logins.sort_by_key(|login| login.start);
    // The younger half may not have had the time to answer.
    let older = &logins[..logins.len().div_ceil(2)];
    older.iter().min_by_key(|login| login.has_answered).map(|login| login.connection)
}

#[cfg(test)]
mod tests {
    use std::time::Duration;

    use super::*;

    /// Returns the position of the victim among logins by age, each with its host and whether it has
    /// answered.
    fn victim_among(logins: &[(&str, bool)]) -> Option<u64> {
        let now = Instant::now();
        let logins = logins.iter().zip(0..).map(|(&(host, has_answered), connection)| PendingLogin {
            connection,
            start: now + Duration::from_secs(connection),
            source: source_of(host),
            has_answered,
        });
        victim(logins.collect())
    }

    #[test]
    fn neither_one_host_nor_idle_sockets_displace_a_login() {
        assert_eq!(victim_among(&[("localhost", false), ("10.0.0.1", true), ("10.0.0.1", true)]), Some(1));
        assert_eq!(victim_among(&[("10.0.0.1", false), ("fd00::1", true), ("fd00::2", true)]), Some(1));
        assert_eq!(victim_among(&[("localhost", true), ("localhost", false), ("localhost", false)]), Some(1));
        assert_eq!(victim_among(&[("10.0.0.1", true), ("10.0.0.2", false), ("10.0.0.3", false)]), Some(1));
        // The last one has only just connected.
        assert_eq!(victim_among(&[("10.0.0.1", true), ("10.0.0.2", true), ("10.0.0.3", false)]), Some(0));
        assert_eq!(victim_among(&[]), None);
    }
}
