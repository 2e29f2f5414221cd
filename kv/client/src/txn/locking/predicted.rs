//! Predicted locks: one round of requests for locks that a statement would otherwise take one after the
//! other, because each lock depends on what the previous locking reads have returned. An index entry, for
//! example, depends on its row.
//!
//! The caller [guesses](Locker::guess) the values from the replica in its own process, like a reconnaissance
//! query in Calvin (Thomson et al., SIGMOD 2012), and lists the locks that would follow. The statement then
//! runs as it always does, and finds its locks held. A guess thus decides only which locks are requested
//! early, and never what is read or written.
//!
//! Invariant: the locks that a prediction keeps are the first locks that the statement goes on to take.

use bytes::Bytes;
use futures::future::BoxFuture;
use rutile_proto::key::txn_pd_key;

use super::{KeyLock, LockedValue, Locker};
use crate::error::Result;
use crate::txn::TxnMode;

impl Locker {
    /// Returns whether [`Locker::lock_predicted`] has any effect. An autocommit statement has other ways to
    /// save lock requests, and TiKV cannot give every lock back.
    #[must_use]
    pub fn predicts_locks(&self) -> bool {
        self.txn.mode() == TxnMode::Pessimistic
            && !self.txn.options().autocommit
            && self.txn.uses_range_locks()
    }

    /// Returns the value that a lock on `key` will probably find. The value may be arbitrarily stale. Returns
    /// `None` unless the lock needs a request to another process and this process has a replica with the key.
    #[must_use]
    pub fn guess(&self, key: &Bytes) -> Option<Bytes> {
        if !self.predicts_locks()
            || self.txn.core().private_keys_for(key).is_some()
            || self.txn.with_state(|state| state.locks.get(key).is_some() || state.buffer.get(key).is_some())
        {
            return None;
        }
        let cluster = &self.txn.core().cluster;
        let leader = cluster.regions().cached(&txn_pd_key(key))?.leader_store()?;
        cluster.transport().peek(leader, key)
    }

    /// Acquires the predicted locks of a statement in the given order, without waiting. It keeps the locks
    /// before the first conflict, and up to and including the first key that is not as predicted:
    ///
    /// | Lock | Prediction |
    /// |---|---|
    /// | `Read` | The key exists, and has the value at the same position in `guesses`, if there is any |
    /// | `Reference` | The key exists |
    /// | `Insert` | The key is absent |
    ///
    /// Does nothing unless the prediction can save a request.
    ///
    /// # Errors
    ///
    /// Fails as [`Locker::try_lock_keys`] does.
    pub fn lock_predicted<'a>(
        &'a self,
        predicted: Vec<(Bytes, KeyLock)>,
        guesses: &'a [Bytes],
    ) -> BoxFuture<'a, Result<()>> {
        Box::pin(async move {
            // The locks of earlier writes come first, and may have to wait.
            if !self.predicts_locks() || self.has_unlocked_writes() {
                return Ok(());
            }
            let Some((keys, locks)) = self.round_for(predicted) else { return Ok(()) };
            let results = self.try_lock_each(&keys, &locks).await?;
            let wrong = (0..results.len())
                .find(|&index| !is_as_predicted(locks[index], guesses.get(index), &results[index]));
            let Some(wrong) = wrong else { return Ok(()) };
            let mut unneeded = Vec::new();
            for (key, result) in keys.into_iter().zip(results).skip(wrong + 1) {
                if result.acquired {
                    unneeded.push(key);
                }
            }
            self.unlock_keys(unneeded).await
        })
    }

    /// Returns the keys and locks to request for a prediction, or `None` if the statement needs at most one
    /// round anyway.
    fn round_for(&self, predicted: Vec<(Bytes, KeyLock)>) -> Option<(Vec<Bytes>, Vec<KeyLock>)> {
        let mut keys = Vec::<Bytes>::new();
        let mut locks = Vec::<KeyLock>::new();
        let mut new_locks = 0_usize;
        let mut has_new_read = false;
        for (key, lock) in predicted {
            let earlier = keys.iter().position(|other| *other == key).map(|index| locks[index]);
            let (held_is_shared, is_written) = self.txn.with_state(|state| {
                (state.locks.get(&key).map(|held| held.shared), state.buffer.get(&key).is_some())
            });
            // `None` if the key has no lock, neither a held lock nor an earlier lock of this round.
            let is_shared = held_is_shared.or(earlier.map(|earlier| earlier.options().shared));
            match is_shared {
                Some(false) if lock == KeyLock::Blind => continue,
                // A round has one lock for each key.
                _ if earlier.is_some() => break,
                // An upgrade could not be undone.
                Some(true) if !lock.options().shared => break,
                Some(_) => {}
                // A range lock covers the write, and the statement will not lock the key.
                None if is_written => break,
                None => {
                    new_locks += 1;
                    has_new_read |= lock != KeyLock::Blind;
                }
            }
            keys.push(key);
            locks.push(lock);
        }
        (new_locks > 1 && has_new_read).then_some((keys, locks))
    }
}

fn is_as_predicted(lock: KeyLock, guess: Option<&Bytes>, result: &LockedValue) -> bool {
    match lock {
        KeyLock::Read { .. } => result.exists && (guess.is_none() || guess == result.value.as_ref()),
        KeyLock::Reference => result.exists,
        KeyLock::Insert => !result.exists,
        KeyLock::Blind | KeyLock::Overwrite => true,
    }
}
