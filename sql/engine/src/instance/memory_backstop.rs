//! Cancels the largest statement when the process nears its memory limit, like TiDB's `tidb_server_memory_limit`.
//!
//! Quotas count only the memory that is charged to them, while the operating system counts all of it. Statements are ranked by
//! their charges. Small ones are never cancelled, because the memory is then held by something else.

use std::sync::Arc;
use std::time::{Duration, Instant};

use rutile_base::system_memory;

use super::Instance;

/// Interval between checks.
const TICK: Duration = Duration::from_millis(50);
/// Share of the limit above which statements are cancelled.
const RESIDENT_PERCENT_MAX: usize = 90;
/// A statement is large from this size, or from a twentieth of the limit if that is less.
const LARGE_BYTES: usize = 128 << 20;
/// Time for which a cancelled statement may go on holding its memory before the next one is cancelled.
const STOP_TIMEOUT: Duration = Duration::from_secs(10);
/// Time in which freed memory returns to the operating system.
const RELEASE_TIME: Duration = Duration::from_millis(1500);

/// The memory that is charged to a running statement.
#[derive(Debug, Clone, Copy)]
pub(super) struct StatementMemory {
    pub connection: u64,
    pub bytes: usize,
    pub is_cancelled: bool,
}

/// The last cancellation.
#[derive(Debug, Clone, Copy)]
struct Cancellation {
    at: Instant,
    /// When a cancelled statement was last seen to hold its memory.
    held_at: Instant,
}

fn large_bytes(limit_bytes: usize) -> usize {
    LARGE_BYTES.min(limit_bytes / 20)
}

/// Returns the connection whose statement must be cancelled, if any, and the next value of `last`.
fn decide(
    (resident_bytes, limit_bytes): (usize, usize),
    statements: &[StatementMemory],
    last: Option<Cancellation>,
    now: Instant,
) -> (Option<u64>, Option<Cancellation>) {
    let large = || statements.iter().filter(move |statement| statement.bytes >= large_bytes(limit_bytes));
    let is_held = large().any(|statement| statement.is_cancelled);
    match last {
        Some(last) if is_held && now - last.at < STOP_TIMEOUT => {
            (None, Some(Cancellation { held_at: now, ..last }))
        }
        Some(last) if now - last.held_at < RELEASE_TIME => (None, Some(last)),
        _ if resident_bytes < limit_bytes / 100 * RESIDENT_PERCENT_MAX => (None, None),
        _ => {
            let largest =
                large().filter(|statement| !statement.is_cancelled).max_by_key(|statement| statement.bytes);
            largest.map(|statement| (statement.connection, Cancellation { at: now, held_at: now })).unzip()
        }
    }
}

impl Instance {
    /// Cancels large statements while the process is short of memory, until the task is aborted.
    pub async fn watch_memory(self: Arc<Self>) {
        let (limit_bytes, mut last) = (system_memory::memory_bytes(), None);
        loop {
            tokio::time::sleep(TICK).await;
            if self.memory.used_bytes() < large_bytes(limit_bytes) {
                continue;
            }
            let statements: Vec<_> = self.connections.iter().map(|entry| entry.statement_memory()).collect();
            let resident_bytes = system_memory::resident_bytes();
            let (victim, next) = decide((resident_bytes, limit_bytes), &statements, last, Instant::now());
            last = next;
            if let Some(connection) = victim.and_then(|id| self.connection(id))
                && connection.cancel_for_memory(large_bytes(limit_bytes))
            {
                tracing::warn!(
                    connection = connection.id,
                    resident_bytes,
                    limit_bytes,
                    "cancelled the largest statement"
                );
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn cancels_large_statements_one_at_a_time() {
        let (start, mut last) = (Instant::now(), None);
        // The second, the resident MiB of 1,000, the MiB of two statements, how many of them are cancelled, and the victim.
        for (second, resident, sizes, cancelled, expected) in [
            (0, 890_usize, [300_usize, 200], 0, None),
            (1, 990, [40, 10], 0, None),
            (2, 910, [300, 200], 0, Some(0)),
            // The victim has yet to stop, and then to return its memory.
            (7, 990, [300, 200], 1, None),
            (8, 990, [0, 200], 0, None),
            (9, 990, [0, 200], 0, Some(1)),
            (11, 990, [300, 200], 0, Some(0)),
            // This one does not stop.
            (20, 990, [300, 200], 1, None),
            (22, 990, [300, 200], 1, Some(1)),
        ] {
            let statement = |index: usize| StatementMemory {
                connection: index as u64,
                bytes: sizes[index] << 20,
                is_cancelled: index < cancelled,
            };
            let now = start + Duration::from_secs(second);
            let (victim, next) = decide((resident << 20, 1000 << 20), &[0, 1].map(statement), last, now);
            assert_eq!(victim, expected, "second {second}");
            last = next;
        }
    }
}
