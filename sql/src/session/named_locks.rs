//! User-level locks (`GET_LOCK()`): named locks that are held by a session and visible to all SQL servers.
//!
//! Each is a pessimistic key lock in a transaction that writes nothing. The stores therefore handle waiting
//! and deadlock detection, and the locks of a dead server are released when their lock TTL expires. A session
//! that holds a named lock holds back garbage collection.

use std::collections::HashMap;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::{Duration, Instant};

use bytes::Bytes;
use rutile_client::{Client, Error as ClientError, LockOptions, LockWait, Transaction, TxnMode, TxnOptions};
use rutile_expr::context::NamedLocks;
use rutile_expr::{Error, Result};
use rutile_proto::codec;
use tokio::sync::Mutex;

/// Key prefix. It is followed by one of:
///
/// - `n` and the name: the key that is locked.
/// - `c` and the name: the id of the connection that holds the lock.
/// - `s` and the start timestamp: the primary key of a session's transaction.
const PREFIX: &[u8] = rutile_proto::reserved::NAMED_LOCKS;
/// Lock wait timeout of one request to the stores. The kill flag is checked between requests.
const KILL_CHECK_INTERVAL: Duration = Duration::from_millis(500);

/// The named locks of one session.
pub struct SessionLocks {
    client: Client,
    connection: u64,
    held: Mutex<HeldLocks>,
}

#[derive(Default)]
struct HeldLocks {
    txn: Option<Transaction>,
    /// Number of times that each lock was acquired.
    counts: HashMap<String, u64>,
}

fn key(kind: u8, name: &[u8]) -> Bytes {
    [PREFIX, &[kind], name].concat().into()
}

fn to_eval_error(error: &ClientError) -> Error {
    match error {
        ClientError::Deadlock { .. } => Error::LockDeadlock,
        other => Error::Unreachable { message: other.to_string() },
    }
}

fn options(wait: LockWait) -> LockOptions {
    LockOptions { wait, ..LockOptions::default() }
}

impl std::fmt::Debug for SessionLocks {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        write!(f, "named locks of connection {}", self.connection)
    }
}

impl SessionLocks {
    pub fn new(client: Client, connection: u64) -> SessionLocks {
        SessionLocks { client, connection, held: Mutex::default() }
    }

    /// Releases all locks when the session is closed or reset.
    pub async fn reset(&self) {
        if let Err(error) = self.held.lock().await.release_all().await {
            tracing::debug!(connection = self.connection, %error, "failed to release named locks; they are held until they expire");
        }
    }

    async fn begin(&self) -> Result<Transaction, ClientError> {
        self.client.begin(TxnOptions { mode: TxnMode::Pessimistic, ..TxnOptions::default() }).await
    }

    async fn acquire_lock(
        &self,
        name: &str,
        wait: Option<Duration>,
        killed: &AtomicBool,
    ) -> Result<Option<bool>, ClientError> {
        let mut held = self.held.lock().await;
        if let Some(count) = held.counts.get_mut(name) {
            *count += 1;
            return Ok(Some(true));
        }
        if held.txn.is_none() {
            let txn = self.begin().await?;
            // Lock a dedicated primary key first, so that each named lock can be released on its own.
            let primary = key(b's', &txn.start_ts().await?.0.to_be_bytes());
            txn.lock_keys(vec![primary], options(LockWait::NoWait)).await?;
            held.txn = Some(txn);
        }
        let HeldLocks { txn: Some(txn), counts } = &mut *held else { return Ok(None) };
        let deadline = wait.map(|wait| Instant::now() + wait);
        loop {
            let timeout = deadline.map_or(KILL_CHECK_INTERVAL, |at| {
                at.saturating_duration_since(Instant::now()).min(KILL_CHECK_INTERVAL)
            });
            let wait = if timeout.is_zero() {
                LockWait::NoWait
            } else {
                LockWait::TimeoutMs(timeout.as_millis() as u64)
            };
            match txn.lock_keys(vec![key(b'n', name.as_bytes())], options(wait)).await {
                Ok(_) => break,
                Err(ClientError::LockWaitTimeout { .. } | ClientError::LockNoWait { .. }) => {}
                Err(error) => return Err(error),
            }
            if killed.load(Ordering::Relaxed) {
                return Ok(None);
            }
            if deadline.is_some_and(|deadline| Instant::now() >= deadline) {
                return Ok(Some(false));
            }
        }
        counts.insert(name.to_owned(), 1);
        let holder_txn = self.client.begin(TxnOptions { autocommit: true, ..TxnOptions::default() }).await?;
        let mut connection = Vec::new();
        codec::encode_u64(&mut connection, self.connection);
        holder_txn.put(key(b'c', name.as_bytes()), connection)?;
        holder_txn.commit().await?;
        Ok(Some(true))
    }

    async fn release_lock(&self, name: &str) -> Result<Option<bool>, ClientError> {
        let mut held = self.held.lock().await;
        let last = held.counts.len() == 1;
        let Some(count) = held.counts.get_mut(name) else {
            drop(held);
            return Ok(self.find_holder(name).await?.map(|_| false));
        };
        *count -= 1;
        if *count > 0 {
            return Ok(Some(true));
        }
        if last {
            held.release_all().await?;
            return Ok(Some(true));
        }
        held.counts.remove(name);
        if let Some(txn) = &held.txn {
            txn.unlock_keys(vec![key(b'n', name.as_bytes())]).await?;
        }
        Ok(Some(true))
    }

    async fn find_holder(&self, name: &str) -> Result<Option<u64>, ClientError> {
        if self.held.lock().await.counts.contains_key(name) {
            return Ok(Some(self.connection));
        }
        let probe = self.begin().await?;
        let locked = probe.lock_keys(vec![key(b'n', name.as_bytes())], options(LockWait::NoWait)).await;
        probe.rollback().await?;
        match locked {
            Ok(_) => return Ok(None),
            Err(ClientError::LockNoWait { .. }) => {}
            Err(error) => return Err(error),
        }
        let snapshot = self.client.snapshot(self.client.timestamp().await?);
        let connection = snapshot.get(&key(b'c', name.as_bytes())).await?;
        Ok(Some(connection.and_then(|id| codec::decode_u64(&mut &id[..]).ok()).unwrap_or_default()))
    }
}

impl HeldLocks {
    async fn release_all(&mut self) -> Result<(), ClientError> {
        self.counts.clear();
        match self.txn.take() {
            Some(txn) => txn.rollback().await,
            None => Ok(()),
        }
    }
}

/// Runs a lock operation from a function call. The statement's task cannot yield here, so the operation must not
/// depend on the task's cooperative budget, which only a yield refills.
fn block_on<F: Future>(operation: F) -> F::Output {
    futures::executor::block_on(tokio::task::coop::unconstrained(operation))
}

impl NamedLocks for SessionLocks {
    fn acquire(&self, name: &str, wait: Option<Duration>, killed: &AtomicBool) -> Result<Option<bool>> {
        block_on(self.acquire_lock(name, wait, killed)).map_err(|error| to_eval_error(&error))
    }

    fn release(&self, name: &str) -> Result<Option<bool>> {
        block_on(self.release_lock(name)).map_err(|error| to_eval_error(&error))
    }

    fn release_all(&self) -> Result<u64> {
        let release = async {
            let mut held = self.held.lock().await;
            let count = held.counts.values().sum();
            held.release_all().await.map(|()| count)
        };
        block_on(release).map_err(|error| to_eval_error(&error))
    }

    fn holder(&self, name: &str) -> Result<Option<u64>> {
        block_on(self.find_holder(name)).map_err(|error| to_eval_error(&error))
    }
}
