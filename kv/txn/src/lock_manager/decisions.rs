//! The decisions of async commits that a region's leader has noted, but not logged yet. See
//! [`deferred_commit`](crate::scheduler::deferred_commit) for the protocol.

use std::collections::BTreeMap;

use bytes::Bytes;
use rutile_kv_engine::in_unit_tests;
use rutile_proto::ids::Timestamp;
use tokio::sync::oneshot;

use super::span::{Bounds, KeySpan};
use crate::mvcc::key::Key;

/// Maximum number of keys with a decision in a region. This bounds what they add to a Raft entry.
fn keys_max() -> usize {
    if in_unit_tests!() { 8 } else { 256 }
}

/// The fact that a transaction has committed.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub struct Decision {
    pub start_ts: Timestamp,
    pub commit_ts: Timestamp,
}

/// Receives a message when the commit record of a key has been applied. It is closed without one if the note is
/// dropped for any other reason.
pub type Logged = oneshot::Receiver<()>;

struct Note {
    raw_key: Bytes,
    decision: Decision,
    logged: oneshot::Sender<()>,
}

/// The noted decisions of one region, by encoded key. Only a command that holds a key's latch may change its note.
#[derive(Default)]
pub struct Decisions(BTreeMap<Vec<u8>, Note>);

impl Decisions {
    /// Returns whether no key has a note.
    #[must_use]
    pub fn is_empty(&self) -> bool {
        self.0.is_empty()
    }

    /// Notes a decision for each of `keys`. Returns `None`, and notes nothing, if the table has no room.
    pub fn note(&mut self, keys: &[Key], decision: Decision) -> Option<Vec<Logged>> {
        if self.0.len() + keys.len() > keys_max() {
            return None;
        }
        let mut receivers = Vec::with_capacity(keys.len());
        for key in keys {
            let (logged, receiver) = oneshot::channel();
            self.0.insert(key.encoded().to_vec(), Note { raw_key: key.raw().clone(), decision, logged });
            receivers.push(receiver);
        }
        Some(receivers)
    }

    /// Returns the decision for an encoded key.
    #[must_use]
    pub fn get(&self, encoded: &[u8]) -> Option<Decision> {
        self.0.get(encoded).map(|note| note.decision)
    }

    /// Returns the encoded key, the raw key and the decision of each note in an encoded span.
    pub fn range<'a>(
        &'a self,
        span: Bounds<'_>,
    ) -> impl Iterator<Item = (&'a [u8], &'a Bytes, Decision)> + use<'a> {
        let notes = self.0.range::<[u8], _>(span);
        notes.map(|(encoded, note)| (encoded.as_slice(), &note.raw_key, note.decision))
    }

    /// Removes the note of an encoded key. `is_logged` tells that its commit record has been applied.
    pub fn remove(&mut self, encoded: &[u8], is_logged: bool) {
        if let Some(note) = self.0.remove(encoded).filter(|_| is_logged) {
            // The request may have stopped waiting.
            let _ = note.logged.send(());
        }
    }

    /// Removes the notes in an encoded span, and returns them.
    #[must_use]
    pub fn split_off(&mut self, span: &KeySpan) -> Decisions {
        let (inside, outside) =
            std::mem::take(&mut self.0).into_iter().partition(|(key, _)| span.contains(key));
        self.0 = outside;
        Decisions(inside)
    }
}
