//! The user-level locks (`GET_LOCK()`) that a session holds. A session may acquire a lock several times, and
//! must then release it as often. `crate::instance::named_locks` stores the locks in the cluster.

use std::collections::HashMap;
use std::sync::Arc;
use std::sync::atomic::AtomicBool;
use std::time::{Duration, Instant};

use parking_lot::Mutex;
use rutile_base::{MemoryTracker, Reservation};
use rutile_expr::context::NamedLocks;

use crate::instance::Instance;
use crate::instance::connection::ConnectionHandle;
use crate::instance::named_locks::{Acquisition, LockRequest, NamedLock, NamedLockManager};
use rutile_error::{Error, Result};

/// Memory charged for a lock, whose name has at most 64 characters.
const LOCK_BYTES: usize = 1 << 10;

/// The named locks of one session.
pub struct SessionLocks {
    manager: Arc<NamedLockManager>,
    connection: Arc<ConnectionHandle>,
    memory: Arc<MemoryTracker>,
    /// Each lock with the number of times that it was acquired.
    held: Mutex<HashMap<String, (NamedLock, u64, Reservation)>>,
    /// Serializes the session's acquisitions and releases, which parallel operators may attempt at once.
    turn: tokio::sync::Mutex<()>,
}

impl std::fmt::Debug for SessionLocks {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        write!(f, "named locks of connection {}", self.connection.id)
    }
}

impl SessionLocks {
    pub fn new(
        instance: &Instance,
        connection: Arc<ConnectionHandle>,
        memory: Arc<MemoryTracker>,
    ) -> SessionLocks {
        SessionLocks {
            manager: Arc::clone(&instance.named_locks),
            connection,
            memory,
            held: Mutex::default(),
            turn: tokio::sync::Mutex::default(),
        }
    }

    /// Releases all locks, and returns the number of acquisitions that this undoes.
    pub async fn reset(&self) -> u64 {
        let _turn = self.turn.lock().await;
        let held = std::mem::take(&mut *self.held.lock());
        let mut total = 0;
        for (lock, count, _) in held.into_values() {
            lock.release().await;
            total += count;
        }
        total
    }

    async fn acquire_lock(
        &self,
        name: &str,
        wait: Option<Duration>,
        killed: &AtomicBool,
        reservation: Reservation,
    ) -> Result<Acquisition<()>> {
        let _turn = self.turn.lock().await;
        if let Some((_, count, _)) = self.held.lock().get_mut(name) {
            *count += 1;
            return Ok(Acquisition::Granted(()));
        }
        let holds = || -> Vec<(String, u64)> {
            self.held.lock().iter().map(|(name, (lock, ..))| (name.clone(), lock.ticket())).collect()
        };
        let deadline = wait.and_then(|wait| Instant::now().checked_add(wait));
        let request = LockRequest { name, connection: &self.connection, holds: &holds, deadline, killed };
        Ok(match self.manager.acquire(&request).await? {
            Acquisition::Granted(lock) => {
                self.held.lock().insert(request.name.to_owned(), (lock, 1, reservation));
                Acquisition::Granted(())
            }
            Acquisition::TimedOut => Acquisition::TimedOut,
            Acquisition::Killed => Acquisition::Killed,
            Acquisition::Deadlock => Acquisition::Deadlock,
        })
    }

    async fn release_lock(&self, name: &str) -> Result<Option<bool>> {
        let _turn = self.turn.lock().await;
        let held = self.held.lock().remove_entry(name);
        match held {
            Some((_, (lock, 1, _))) => lock.release().await,
            Some((name, (lock, count, reservation))) => {
                drop(self.held.lock().insert(name, (lock, count - 1, reservation)))
            }
            None => return Ok(self.find_holder(name).await?.map(|_| false)),
        }
        Ok(Some(true))
    }

    async fn find_holder(&self, name: &str) -> Result<Option<u64>> {
        if self.held.lock().contains_key(name) {
            return Ok(Some(self.connection.id));
        }
        self.manager.holder(name).await
    }
}

/// Runs a lock operation from a function call. The statement's task cannot yield here, so the operation must
/// not depend on the task's cooperative budget, which only a yield refills.
fn block_on<F: Future>(operation: F) -> F::Output {
    futures::executor::block_on(tokio::task::coop::unconstrained(operation))
}

fn to_eval_error(error: &Error) -> Error {
    Error::internal(error.to_string())
}

impl NamedLocks for SessionLocks {
    fn acquire(&self, name: &str, wait: Option<Duration>, killed: &AtomicBool) -> Result<Option<bool>> {
        let mut reservation = self.memory.reserve();
        reservation.grow(LOCK_BYTES)?;
        match block_on(self.acquire_lock(name, wait, killed, reservation))
            .map_err(|error| to_eval_error(&error))?
        {
            Acquisition::Granted(()) => Ok(Some(true)),
            Acquisition::TimedOut => Ok(Some(false)),
            Acquisition::Killed => Ok(None),
            Acquisition::Deadlock => Err(Error::LockDeadlock),
        }
    }

    fn release(&self, name: &str) -> Result<Option<bool>> {
        block_on(self.release_lock(name)).map_err(|error| to_eval_error(&error))
    }

    fn release_all(&self) -> Result<u64> {
        Ok(block_on(self.reset()))
    }

    fn holder(&self, name: &str) -> Result<Option<u64>> {
        block_on(self.find_holder(name)).map_err(|error| to_eval_error(&error))
    }

    fn held(&self) -> HashMap<String, u64> {
        self.held.lock().iter().map(|(name, (_, count, _))| (name.clone(), *count)).collect()
    }
}
