//! Authentication of calls between SQL servers. It does not depend on TLS, because the status port asks for
//! no client certificate.
//!
//! Each process draws a [`Secret`] at startup and publishes it in its registry entry, so only those who can
//! read the catalog can call it, and a later process at the same address accepts nothing that was meant for
//! it.
//!
//! ```text
//! request ticket = sender ID, sequence number, SHA-256(body), HMAC(secret, those three, method)
//! response tag   = HMAC(secret, the ticket's HMAC, status, body)
//! ```
//!
//! The receiver checks the ticket before it reads the body. It accepts each sequence number of a sender once,
//! with a sliding window as in IPsec (RFC 4303, section 3.4.3).

use std::collections::{BTreeSet, HashMap};
use std::sync::atomic::{AtomicU64, Ordering};

use parking_lot::Mutex;
use ring::{digest, hmac};

use crate::registry::endpoint::Secret;

/// Number of later requests from the same sender that may overtake a request.
const REPLAY_WINDOW: usize = 4096;
/// Number of new senders after which all windows shrink to their highest number. Most senders have exited by
/// then.
const SHRINK_INTERVAL_SENDERS: usize = 256;
const DIGEST_BYTES: usize = 32;
const TICKET_BYTES: usize = 16 + 2 * DIGEST_BYTES;

/// The proof that a request comes from an SQL server of this cluster.
pub(super) struct Ticket([u8; TICKET_BYTES]);

impl Ticket {
    pub(super) fn encode(&self) -> String {
        hex::encode(self.0)
    }

    fn number(&self, offset: usize) -> u64 {
        u64::from_be_bytes(self.0[offset..offset + 8].try_into().expect("the slice has 8 bytes"))
    }

    fn signed_request(&self, method: &str) -> Vec<u8> {
        [b"request".as_slice(), &self.0[..16 + DIGEST_BYTES], method.as_bytes()].concat()
    }

    fn tag(&self) -> &[u8] {
        &self.0[16 + DIGEST_BYTES..]
    }

    /// Returns whether the ticket was issued for `body`.
    pub(super) fn covers(&self, body: &[u8]) -> bool {
        sha256(body).as_ref() == &self.0[16..16 + DIGEST_BYTES]
    }

    fn signed_response(&self, status: u16, body: &[u8]) -> Vec<u8> {
        [b"response".as_slice(), self.tag(), &status.to_be_bytes(), sha256(body).as_ref()].concat()
    }

    /// Returns whether `tag` proves that the owner of `key` gave this response to the ticket's request.
    pub(super) fn is_answered_by(&self, key: &hmac::Key, status: u16, body: &[u8], tag: &[u8]) -> bool {
        hex::decode(tag).is_ok_and(|tag| hmac::verify(key, &self.signed_response(status, body), &tag).is_ok())
    }
}

fn sha256(bytes: &[u8]) -> digest::Digest {
    digest::digest(&digest::SHA256, bytes)
}

/// The sequence numbers that have been accepted from one sender.
#[derive(Default)]
struct ReplayWindow {
    /// All numbers up to this one are refused.
    floor: u64,
    accepted: BTreeSet<u64>,
}

impl ReplayWindow {
    fn accept(&mut self, sequence: u64) -> bool {
        let is_new = sequence > self.floor && self.accepted.insert(sequence);
        if self.accepted.len() > REPLAY_WINDOW {
            self.floor = self.accepted.pop_first().expect("the window is full");
        }
        is_new
    }

    fn shrink(&mut self) {
        self.floor = std::mem::take(&mut self.accepted).pop_last().unwrap_or(self.floor);
    }
}

/// One process's state as a sender and as a receiver.
pub(super) struct Credentials {
    id: u64,
    key: hmac::Key,
    next_sequence: AtomicU64,
    windows: Mutex<HashMap<u64, ReplayWindow>>,
}

impl Credentials {
    pub(super) fn new(id: u64, secret: &Secret) -> Credentials {
        Credentials { id, key: secret.key(), next_sequence: AtomicU64::new(1), windows: Mutex::default() }
    }

    /// Issues the ticket for one request to the owner of `key`.
    pub(super) fn issue(&self, key: &hmac::Key, method: &str, body: &[u8]) -> Ticket {
        let mut ticket = Ticket([0; TICKET_BYTES]);
        ticket.0[..8].copy_from_slice(&self.id.to_be_bytes());
        ticket.0[8..16].copy_from_slice(&self.next_sequence.fetch_add(1, Ordering::Relaxed).to_be_bytes());
        ticket.0[16..16 + DIGEST_BYTES].copy_from_slice(sha256(body).as_ref());
        let tag = hmac::sign(key, &ticket.signed_request(method));
        ticket.0[16 + DIGEST_BYTES..].copy_from_slice(tag.as_ref());
        ticket
    }

    /// Decodes a ticket if it was issued for a call of `method` on this process, and has not been used.
    pub(super) fn redeem(&self, encoded: &[u8], method: &str) -> Option<Ticket> {
        let mut ticket = Ticket([0; TICKET_BYTES]);
        hex::decode_to_slice(encoded, &mut ticket.0).ok()?;
        hmac::verify(&self.key, &ticket.signed_request(method), ticket.tag()).ok()?;
        let sender = ticket.number(0);
        let sequence = ticket.number(8);
        let mut windows = self.windows.lock();
        if !windows.contains_key(&sender) && windows.len().is_multiple_of(SHRINK_INTERVAL_SENDERS) {
            windows.values_mut().for_each(ReplayWindow::shrink);
        }
        windows.entry(sender).or_default().accept(sequence).then_some(ticket)
    }

    /// Returns the tag of this process's response to the request of `ticket`.
    pub(super) fn sign_response(&self, ticket: &Ticket, status: u16, body: &[u8]) -> String {
        hex::encode(hmac::sign(&self.key, &ticket.signed_response(status, body)))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn process(id: u64) -> Credentials {
        Credentials::new(id, &Secret::random())
    }

    #[test]
    fn ticket_is_valid_once_for_one_process_method_and_body() {
        let sender = process(1);
        let receiver = process(2);
        let encoded = sender.issue(&receiver.key, "kill", b"7").encode();
        assert!(process(2).redeem(encoded.as_bytes(), "kill").is_none());
        assert!(receiver.redeem(encoded.as_bytes(), "list").is_none());
        for position in 0..encoded.len() {
            let mut forged = encoded.clone().into_bytes();
            forged[position] = if forged[position] == b'0' { b'1' } else { b'0' };
            assert!(receiver.redeem(&forged, "kill").is_none(), "{position}");
        }
        let ticket = receiver.redeem(encoded.as_bytes(), "kill").unwrap();
        assert!(ticket.covers(b"7") && !ticket.covers(b"8"));
        assert!(receiver.redeem(encoded.as_bytes(), "kill").is_none());
    }

    #[test]
    fn response_is_bound_to_its_request() {
        let sender = process(1);
        let receiver = process(2);
        let [first, second] = [(); 2].map(|()| sender.issue(&receiver.key, "next", b""));
        let tag = receiver.sign_response(&first, 200, b"1").into_bytes();
        assert!(first.is_answered_by(&receiver.key, 200, b"1", &tag));
        assert!(!first.is_answered_by(&receiver.key, 200, b"2", &tag));
        assert!(!first.is_answered_by(&receiver.key, 503, b"1", &tag));
        assert!(!second.is_answered_by(&receiver.key, 200, b"1", &tag));
    }

    #[test]
    fn window_allows_reordering_but_no_replay() {
        let mut window = ReplayWindow::default();
        let last = 2 * REPLAY_WINDOW as u64;
        assert!(window.accept(2) && window.accept(1));
        assert!((3..=last).all(|sequence| window.accept(sequence)));
        assert!((1..=last).all(|sequence| !window.accept(sequence)));
        window.shrink();
        assert!(!window.accept(last) && window.accept(last + 1));
    }
}
