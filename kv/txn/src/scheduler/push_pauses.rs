//! Pauses of the pushes of `min_commit_ts`.
//!
//! A transaction validates its locks between taking a commit timestamp and committing its primary key. A
//! reader that pushes it meanwhile makes the attempt fail, so under steady reads a slow validation would
//! never succeed. The committer can therefore ask readers to wait for its next attempt. A pause only delays
//! requests, so it may be lost.

use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::time::Duration;

use bytes::Bytes;
use parking_lot::Mutex;
use rutile_proto::ids::Timestamp;
use tokio::sync::Semaphore;
use tokio::time::{Instant, timeout_at};

/// Maximum time for which a reader waits.
const DURATION_MAX: Duration = Duration::from_secs(2);
/// Maximum number of pauses of a store. Beyond it, the oldest one ends.
const PAUSES_MAX: usize = 1024;

struct Pause {
    start_ts: Timestamp,
    primary: Bytes,
    until: Instant,
    /// Has no permits. Closing it wakes the readers, in order.
    readers: Arc<Semaphore>,
}

impl Drop for Pause {
    fn drop(&mut self) {
        self.readers.close();
    }
}

/// The transactions of a store that readers may not push for the moment.
#[derive(Default)]
pub(crate) struct PushPauses {
    pauses: Mutex<Vec<Pause>>,
    /// The length of `pauses`, so that requests skip the mutex while there is none.
    count: AtomicUsize,
}

impl PushPauses {
    /// Starts a pause for the transaction with this raw primary key.
    pub fn start(&self, start_ts: Timestamp, primary: &Bytes, duration: Duration) {
        self.end(start_ts, std::slice::from_ref(primary));
        let mut pauses = self.pauses.lock();
        if pauses.len() >= PAUSES_MAX {
            pauses.remove(0);
        }
        let until = Instant::now() + duration.min(DURATION_MAX);
        pauses.push(Pause {
            start_ts,
            primary: primary.clone(),
            until,
            readers: Arc::new(Semaphore::new(0)),
        });
        self.count.store(pauses.len(), Ordering::Release);
    }

    /// Ends the transaction's pause if `keys` include its primary key, and forgets the expired pauses.
    pub fn end(&self, start_ts: Timestamp, keys: &[Bytes]) {
        if self.is_empty() {
            return;
        }
        let is_ended = |pause: &Pause| pause.start_ts == start_ts && keys.contains(&pause.primary);
        let mut pauses = self.pauses.lock();
        pauses.retain(|pause| !is_ended(pause) && Instant::now() < pause.until);
        self.count.store(pauses.len(), Ordering::Release);
    }

    /// Waits until the transaction's current pause, if any, has ended.
    pub async fn wait(&self, start_ts: Timestamp, primary: &Bytes) {
        if let Some((until, readers)) = self.find(start_ts, primary) {
            drop(timeout_at(until, readers.acquire()).await);
        }
    }

    fn is_empty(&self) -> bool {
        self.count.load(Ordering::Acquire) == 0
    }

    fn find(&self, start_ts: Timestamp, primary: &Bytes) -> Option<(Instant, Arc<Semaphore>)> {
        if self.is_empty() {
            return None;
        }
        let pauses = self.pauses.lock();
        let pause = pauses.iter().find(|pause| pause.start_ts == start_ts && pause.primary == *primary)?;
        Some((pause.until, Arc::clone(&pause.readers)))
    }
}
