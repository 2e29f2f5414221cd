//! Cancels the largest statement when the process nears its memory limit, like TiDB's
//! `tidb_server_memory_limit`.
//!
//! Quotas count only the memory that is charged to them, while the operating system counts all of it.
//! Statements are ranked by their charges. Small ones are never cancelled, because the memory is then held by
//! something else.

use std::sync::Arc;
use std::time::{Duration, Instant};

use rutile_base::memory::{self, Pressure};
use rutile_base::system_memory;

use super::Instance;

/// Interval between checks, ordinarily and while memory is short.
const TICK: Duration = Duration::from_millis(100);
const URGENT_TICK: Duration = Duration::from_millis(20);
/// A statement is large if it holds at least this much memory, or a 128th of the memory limit if that is
/// less. With a limit of 4 GiB, for example, the threshold is 32 MiB.
const LARGE_BYTES: usize = 128 << 20;
/// Time for which a cancelled statement may go on holding its memory before the next one is cancelled.
const STOP_TIMEOUT: Duration = Duration::from_secs(2);
/// Time in which freed memory returns to the operating system.
const RELEASE_TIME: Duration = Duration::from_millis(300);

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
    LARGE_BYTES.min(limit_bytes / 128)
}

/// Returns the connection whose statement must be cancelled, if any, and the next value of `last`.
fn decide(
    (pressure, limit_bytes): (Pressure, usize),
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
        _ if pressure < Pressure::Cancel => (None, None),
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
        let limit_bytes = memory::limit_bytes();
        let mut last = None::<Cancellation>;
        loop {
            tokio::time::sleep(if memory::pressure() >= Pressure::Spill { URGENT_TICK } else { TICK }).await;
            let pressure = memory::pressure();
            if pressure < Pressure::Cancel && last.is_none() {
                continue;
            }
            let statements: Vec<_> = self.connections.iter().map(|entry| entry.statement_memory()).collect();
            let (victim, next) = decide((pressure, limit_bytes), &statements, last, Instant::now());
            last = next;
            if let Some(connection) = victim.and_then(|id| self.connection(id))
                && connection.cancel_for_memory(large_bytes(limit_bytes))
            {
                tracing::warn!(
                    connection = connection.id,
                    resident_bytes = system_memory::resident_bytes(),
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
        let start = Instant::now();
        let mut last = None;
        // The millisecond, the pressure, the MiB of two statements, how many of them are cancelled, and the
        // victim.
        for (ms, pressure, sizes, cancelled, expected) in [
            (0, Pressure::Queue, [300_usize, 200], 0, None),
            (100, Pressure::Cancel, [4, 1], 0, None),
            (200, Pressure::Cancel, [300, 200], 0, Some(0)),
            // The victim has yet to stop, and then to return its memory.
            (1200, Pressure::Cancel, [300, 200], 1, None),
            (1400, Pressure::Cancel, [0, 200], 0, None),
            (1600, Pressure::Cancel, [0, 200], 0, Some(1)),
            (2000, Pressure::Cancel, [300, 200], 0, Some(0)),
            // This one does not stop.
            (3800, Pressure::Cancel, [300, 200], 1, None),
            (4200, Pressure::Cancel, [300, 200], 1, Some(1)),
        ] {
            let statement = |index: usize| StatementMemory {
                connection: index as u64,
                bytes: sizes[index] << 20,
                is_cancelled: index < cancelled,
            };
            let now = start + Duration::from_millis(ms);
            let (victim, next) = decide((pressure, 1000 << 20), &[0, 1].map(statement), last, now);
            assert_eq!(victim, expected, "at {ms} ms");
            last = next;
        }
    }
}
