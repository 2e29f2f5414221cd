//! Seats, which let different servers lead different counters.
//!
//! Each *seat* has an [election](super::election) of its own, and each counter is assigned to one seat. All counters
//! begin in the shared seat. A node has a seat for the counters of the databases whose home it is. The number of
//! leases to renew therefore grows with the nodes, not with the databases.
//!
//! Only the leader of a counter's seat changes its assignment, in a transaction that also writes its bound. Every
//! transaction that raises the bound checks the assignment, so it precedes that transfer or conflicts with it.

use std::sync::Arc;

use bytes::Bytes;
use parking_lot::RwLock;
use rutile_client::Client;
use rutile_error::Result;
use rutile_proto::codec;
use rutile_proto::ids::StoreId;
use serde::{Deserialize, Serialize};

use super::CounterId;
use super::election::Election;
use super::leader::Term;
use super::sequence::{self, Sequence};

/// Identifies an election. Any server may lead any seat.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Seat(u64);

impl Seat {
    /// The seat of the counters that were never transferred.
    pub const SHARED: Seat = Seat(0);

    /// Returns the seat that a node tries to lead.
    pub fn of_node(store: StoreId) -> Seat {
        Seat(store.get())
    }

    pub(super) fn is_shared(&self) -> bool {
        *self == Seat::SHARED
    }

    /// Returns the key of the record of its leader.
    pub(super) fn leader_key(self) -> Bytes {
        let mut key = b"m/i".to_vec();
        if !self.is_shared() {
            codec::encode_u64(&mut key, self.0);
        }
        key.into()
    }

    /// Returns the key of a counter's assignment.
    pub(super) fn assignment_key(id: CounterId) -> Bytes {
        let mut key = sequence::key(id.table, Sequence::Increment { epoch: id.epoch });
        key.push(b's');
        key.into()
    }

    pub(super) fn encode(self) -> Vec<u8> {
        sequence::encode_bound(self.0)
    }

    /// Decodes a counter's assignment, which is the shared seat if there is none.
    ///
    /// # Errors
    ///
    /// Fails if the value is corrupt.
    pub(super) fn decode(value: Option<&Bytes>) -> Result<Seat> {
        sequence::decode_bound(value).map(Seat)
    }
}

/// One server's part in the elections of the seats that it has met.
pub(super) struct Elections {
    client: Client,
    server: u64,
    known: RwLock<Vec<Arc<Election>>>,
}

impl Elections {
    pub fn new(client: Client, server: u64) -> Elections {
        Elections { client, server, known: RwLock::default() }
    }

    /// Returns the election of a seat.
    pub fn of(&self, seat: Seat) -> Arc<Election> {
        let find = |known: &[Arc<Election>]| known.iter().find(|election| election.seat == seat).cloned();
        if let Some(election) = find(&self.known.read()) {
            return election;
        }
        let mut known = self.known.write();
        find(&known).unwrap_or_else(|| {
            let election = Arc::new(Election::new(self.client.clone(), self.server, seat));
            known.push(Arc::clone(&election));
            election
        })
    }

    pub fn all(&self) -> Vec<Arc<Election>> {
        self.known.read().clone()
    }

    /// Calls `f` with each term that this server leads, until it returns a value.
    pub fn find_in_terms<T>(&self, f: impl Fn(&Arc<Term>) -> Option<T>) -> Option<T> {
        self.known.read().iter().find_map(|election| election.with_term(&f))
    }
}
