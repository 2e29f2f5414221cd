//! Server numbers: small integers that tell the running SQL servers apart, for use in connection ids.
//!
//! A server claims its number at startup and keeps it until it exits, whatever happens to its lease. One
//! record lists the numbers in the order in which their owners were last seen in the registry, and a claim
//! takes an unused number or else the least recently seen. A number is therefore reused only after about
//! [`SERVER_NUMBERS`] servers have started while its owner was not registered, which covers both a restart
//! and a stall.

use rutile_error::{Error, Result};

use super::Peers;
use crate::records;

/// Number of distinct server numbers, and so the maximum number of SQL servers.
pub const SERVER_NUMBERS: u32 = 1 << 11;
const KEY: &[u8] = b"m/N";

/// The claimed numbers and the IDs of their owners, least recently seen first.
type Claims = Vec<(u32, u64)>;

/// Assigns a number to `server`. Returns `None` if all belong to `registered` servers.
fn claim(claims: &mut Claims, server: u64, registered: &[u64]) -> Option<u32> {
    claims.sort_by_key(|(_, owner)| registered.contains(owner));
    let number = match claims.len() as u32 {
        unused @ ..SERVER_NUMBERS => unused,
        _ if registered.contains(&claims[0].1) => return None,
        _ => claims.remove(0).0,
    };
    claims.push((number, server));
    Some(number)
}

impl Peers {
    /// Claims this server's number. It must be called once, before the server registers.
    ///
    /// # Errors
    ///
    /// Fails if the cluster is unavailable or has too many SQL servers.
    pub async fn claim_number(&self) -> Result<()> {
        self.refresh().await?;
        let registered = self.others();
        let mut number = None;
        records::update(&self.client, KEY, |claims: Option<Claims>| {
            let mut claims = claims.unwrap_or_default();
            number = claim(&mut claims, self.id, &registered);
            Some(claims)
        })
        .await?;
        let full = || Error::not_supported(format!("more than {SERVER_NUMBERS} SQL servers"));
        self.number.set(number.ok_or_else(full)?).expect("the number is claimed once");
        Ok(())
    }

    /// Returns this server's number.
    ///
    /// # Panics
    ///
    /// Panics before [`Peers::claim_number`].
    pub fn number(&self) -> u32 {
        *self.number.get().expect("the number is claimed at startup")
    }

    /// Returns the ID of the server that has this number: this one, or one in the cached registry.
    pub fn owner_of(&self, number: u32) -> Option<u64> {
        if number == self.number() {
            return Some(self.id);
        }
        let directory = self.directory.read();
        directory.servers.iter().find(|(_, peer)| peer.number() == number).map(|(id, _)| *id)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn number_is_not_reused_while_its_owner_runs_or_soon_after_it_was_last_seen() {
        let mut claims = Claims::new();
        let mut servers = 2..;
        assert_eq!(claim(&mut claims, 1, &[]), Some(0));
        let mut start = |registered: &[u64]| claim(&mut claims, servers.next().unwrap(), registered).unwrap();
        assert!((0..2 * SERVER_NUMBERS).all(|_| (1..SERVER_NUMBERS).contains(&start(&[1]))));
        // Server 1 stalls and drops out of the registry.
        assert!((0..SERVER_NUMBERS - 2).all(|_| start(&[]) != 0));
        assert_eq!(start(&[]), 0);
    }

    #[test]
    fn claim_fails_if_all_numbers_are_in_use() {
        let mut claims: Claims = (0..SERVER_NUMBERS).map(|number| (number, 1)).collect();
        assert_eq!(claim(&mut claims, 2, &[1]), None);
    }
}
