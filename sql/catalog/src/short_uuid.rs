//! UUID_SHORT(), whose values are cluster timestamps. They are unique, ascend on all servers and are below
//! 2^63.
//!
//! A statement that needs many values requests them in batches of 1, 2, 4, … The rest of a batch is discarded
//! when the next statement begins, so a statement's values are above the values of all statements that ended
//! before it.

use std::collections::VecDeque;
use std::pin::pin;
use std::time::{Duration, Instant};

use futures::FutureExt;
use parking_lot::Mutex;
use rutile_client::Client;
use rutile_expr::context::ShortUuids;

const BATCH_VALUES_MAX: usize = 1024;
/// Age at which a batch is discarded, so that the values of a slow statement keep up with the values of other
/// statements.
const BATCH_AGE_MAX: Duration = Duration::from_millis(20);

/// The UUID_SHORT() values of one session or schema job.
pub struct TimestampUuids {
    client: Client,
    batch: Mutex<Option<Batch>>,
}

struct Batch {
    /// The unused values, in ascending order.
    values: VecDeque<u64>,
    size: usize,
    received: Instant,
}

impl TimestampUuids {
    pub fn new(client: Client) -> TimestampUuids {
        TimestampUuids { client, batch: Mutex::new(None) }
    }

    /// Discards the values that earlier statements have left.
    pub fn begin_statement(&self) {
        *self.batch.lock() = None;
    }

    /// Returns `count` new timestamps in ascending order. If it has to wait, another thread takes over the
    /// tasks of this worker.
    fn request(&self, count: usize) -> rutile_client::Result<VecDeque<u64>> {
        let requests = futures::future::try_join_all((0..count).map(|_| self.client.timestamp()));
        let mut requests = pin!(tokio::task::coop::unconstrained(requests));
        let mut timestamps = match requests.as_mut().now_or_never() {
            Some(timestamps) => timestamps?,
            None => tokio::task::block_in_place(|| futures::executor::block_on(requests))?,
        };
        timestamps.sort_unstable();
        Ok(timestamps.into_iter().map(|ts| ts.0).collect())
    }
}

impl ShortUuids for TimestampUuids {
    fn next(&self) -> rutile_error::Result<u64> {
        let mut size = 1;
        if let Some(batch) =
            self.batch.lock().as_mut().filter(|batch| batch.received.elapsed() < BATCH_AGE_MAX)
        {
            match batch.values.pop_front() {
                Some(value) => return Ok(value),
                None => size = (batch.size * 2).min(BATCH_VALUES_MAX),
            }
        }
        // The lock is not held meanwhile, because threads that waited for it could occupy all workers.
        let mut values =
            self.request(size).map_err(|error| rutile_error::Error::internal(error.to_string()))?;
        let value = values.pop_front().expect("a batch is not empty");
        *self.batch.lock() = Some(Batch { values, size, received: Instant::now() });
        Ok(value)
    }
}

impl std::fmt::Debug for TimestampUuids {
    fn fmt(&self, formatter: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        formatter.write_str("TimestampUuids")
    }
}
