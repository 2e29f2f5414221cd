//! The named locks of release 0.2.0: pessimistic key locks in a transaction that writes nothing.
//!
//! While a server of that release is running, a session takes this lock before the replicated one, so that the
//! sessions of both releases exclude each other and the stores detect their deadlocks.

use std::collections::HashSet;
use std::sync::atomic::Ordering;
use std::time::{Duration, Instant};

use bytes::Bytes;
use rutile_client::{Client, Error, LockOptions, LockWait, Result, Transaction, TxnMode, TxnOptions};
use rutile_proto::codec;

use crate::instance::named_locks::{Acquisition, LockRequest};

/// Key prefix. It is followed by one of:
///
/// - `n` and the name: the key that is locked.
/// - `c` and the name: the id of the connection that holds the lock.
/// - `s` and the start timestamp: the primary key of a session's transaction.
const PREFIX: &[u8] = rutile_proto::reserved::NAMED_LOCKS;
/// Lock wait timeout of one request to the stores. The kill flag is checked between requests.
const KILL_CHECK_INTERVAL: Duration = Duration::from_millis(500);

/// The legacy locks of one session.
#[derive(Default)]
pub(super) struct LegacyLocks {
    txn: Option<Transaction>,
    names: HashSet<String>,
}

fn key(kind: u8, name: &[u8]) -> Bytes {
    [PREFIX, &[kind], name].concat().into()
}

fn options(wait: LockWait) -> LockOptions {
    LockOptions { wait, ..LockOptions::default() }
}

async fn begin(client: &Client) -> Result<Transaction> {
    client.begin(TxnOptions { mode: TxnMode::Pessimistic, ..TxnOptions::default() }).await
}

impl LegacyLocks {
    /// Acquires a lock. Unless the session goes on to hold it, [`LegacyLocks::release`] must follow.
    ///
    /// # Errors
    ///
    /// Fails if PD or a region stays unavailable. A timeout, a deadlock or a KILL is not an error.
    pub async fn acquire(&mut self, client: &Client, request: &LockRequest<'_>) -> Result<Acquisition<()>> {
        let txn = match self.txn.clone() {
            Some(txn) => txn,
            None => {
                let txn = begin(client).await?;
                // Lock a dedicated primary key first, so that each named lock can be released on its own.
                let primary = key(b's', &txn.start_ts().await?.0.to_be_bytes());
                txn.lock_keys(vec![primary], options(LockWait::NoWait)).await?;
                self.txn.insert(txn).clone()
            }
        };
        let name = request.name.as_bytes();
        loop {
            let timeout = request.deadline.map_or(KILL_CHECK_INTERVAL, |at| {
                at.saturating_duration_since(Instant::now()).min(KILL_CHECK_INTERVAL)
            });
            let wait = match timeout.as_millis() as u64 {
                0 => LockWait::NoWait,
                ms => LockWait::TimeoutMs(ms),
            };
            match txn.lock_keys(vec![key(b'n', name)], options(wait)).await {
                Ok(_) => break,
                Err(Error::LockWaitTimeout { .. } | Error::LockNoWait { .. }) => {}
                Err(Error::Deadlock { .. }) => return Ok(Acquisition::Deadlock),
                Err(error) => return Err(error),
            }
            if request.killed.load(Ordering::Relaxed) {
                return Ok(Acquisition::Killed);
            }
            if request.has_timed_out() {
                return Ok(Acquisition::TimedOut);
            }
        }
        self.names.insert(request.name.to_owned());
        let holder_txn = client.begin(TxnOptions::default()).await?;
        let mut connection = Vec::new();
        codec::encode_u64(&mut connection, request.connection.id);
        holder_txn.put(key(b'c', name), connection)?;
        holder_txn.commit().await?;
        Ok(Acquisition::Granted(()))
    }

    /// Releases a lock if it is held, and ends the transaction if no other is.
    pub async fn release(&mut self, name: &str) {
        let was_held = self.names.remove(name);
        let Some(txn) = self.txn.clone() else { return };
        let released = if self.names.is_empty() {
            self.txn = None;
            txn.rollback().await
        } else if was_held {
            txn.unlock_keys(vec![key(b'n', name.as_bytes())]).await
        } else {
            Ok(())
        };
        if let Err(error) = released {
            tracing::debug!(%error, "failed to release a named lock; it is held until it expires");
        }
    }
}

/// Returns the connection id of a lock's holder.
pub(super) async fn holder(client: &Client, name: &str) -> Result<Option<u64>> {
    let probe = begin(client).await?;
    let locked = probe.lock_keys(vec![key(b'n', name.as_bytes())], options(LockWait::NoWait)).await;
    probe.rollback().await?;
    match locked {
        Ok(_) => return Ok(None),
        Err(Error::LockNoWait { .. }) => {}
        Err(error) => return Err(error),
    }
    let snapshot = client.snapshot(client.timestamp().await?);
    let connection = snapshot.get(&key(b'c', name.as_bytes())).await?;
    Ok(Some(connection.and_then(|id| codec::decode_u64(&mut &id[..]).ok()).unwrap_or_default()))
}
