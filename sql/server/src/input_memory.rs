//! The memory of large packets. A client whose packet has no room is not read from, so TCP holds it back.
//!
//! A statement needs many times the size of its text, and is parsed before it can be admitted. Large commands
//! therefore also pass a *window*, in order, which limits the total size of the large commands in progress. A
//! command that has waited for the window for `net_read_timeout` continues without it, so slow commands
//! cannot shut the others out.
//!
//! An account with limits has a window and a budget of its own. Its commands pass that window first, and soon
//! give up their places in the server's. Stalled commands therefore keep only their own account waiting.

use std::io;
use std::sync::Arc;
use std::time::Duration;

use rutile_base::{MemoryBudget, MemoryTracker, Reservation};
use rutile_engine::instance::connection::ConnectionHandle;
use rutile_engine::instance::input_window::InputWindow;
use tokio::sync::OwnedSemaphorePermit;
use tokio_util::sync::{CancellationToken, DropGuard};

use crate::error::PacketError;
use crate::wait_limits::WaitLimits;

/// Maximum payload size before authentication.
pub const LOGIN_PAYLOAD_BYTES_MAX: usize = 128 << 10;
/// Larger payloads are charged to the memory budget. Only a client that has logged in may send such a
/// payload.
const UNCHARGED_BYTES_MAX: usize = LOGIN_PAYLOAD_BYTES_MAX;
/// Interval at which a payload asks again for the memory that it was refused.
const CHARGE_RETRY_INTERVAL: Duration = Duration::from_millis(50);
/// Time for which a command of an account with limits keeps its place in the server's window.
const PLACE_TIME_MAX: Duration = Duration::from_secs(5);

/// The memory of one command's packets.
#[derive(Default)]
pub(super) struct InputMemory {
    connection: Option<Arc<ConnectionHandle>>,
    /// The server's window, if the command has yet to pass it.
    window: Option<&'static InputWindow>,
    /// The place in the account's window, or in the server's if the account has no limits.
    place: Option<OwnedSemaphorePermit>,
    /// Gives up the place in the server's window before [`PLACE_TIME_MAX`].
    timed_place: Option<DropGuard>,
    reservation: Option<Reservation>,
}

/// Waits for a place in a window. Returns `None` after the read timeout.
async fn enter(
    window: &InputWindow,
    bytes: usize,
    limits: &WaitLimits,
) -> io::Result<Option<OwnedSemaphorePermit>> {
    match limits.run(limits.read_timeout, window.enter(bytes)).await {
        Err(error) if error.kind() == io::ErrorKind::TimedOut => Ok(None),
        result => result.map(Some),
    }
}

/// Keeps a place until the guard is dropped, but for at most [`PLACE_TIME_MAX`].
fn keep_briefly(place: OwnedSemaphorePermit) -> DropGuard {
    let ended = CancellationToken::new();
    let guard = ended.clone().drop_guard();
    tokio::spawn(async move {
        ended.run_until_cancelled(tokio::time::sleep(PLACE_TIME_MAX)).await;
        drop(place);
    });
    guard
}

impl InputMemory {
    /// Starts a command. The command of a session that holds locks must not queue.
    pub(super) fn new(connection: Arc<ConnectionHandle>, may_queue: bool) -> InputMemory {
        InputMemory {
            connection: Some(connection),
            window: may_queue.then(InputWindow::of_process),
            ..InputMemory::default()
        }
    }

    /// Notes that the command's own payload has been read. A file that follows is sent while the statement
    /// holds locks.
    pub(super) fn end_queueing(&mut self) {
        self.window = None;
    }

    /// Waits until there is room for a payload of `bytes`.
    ///
    /// # Errors
    ///
    /// Fails if the memory budget has no room within the read timeout, or the connection is killed.
    pub(super) async fn charge(&mut self, bytes: usize, limits: &WaitLimits) -> Result<(), PacketError> {
        if bytes <= UNCHARGED_BYTES_MAX {
            return Ok(());
        }
        Box::pin(self.charge_large(bytes, limits)).await.map_err(|error| match error.kind() {
            io::ErrorKind::TimedOut | io::ErrorKind::OutOfMemory => PacketError::OutOfMemory,
            _ => PacketError::Io(error),
        })
    }

    async fn charge_large(&mut self, bytes: usize, limits: &WaitLimits) -> io::Result<()> {
        let share = self.connection.as_ref().and_then(|connection| connection.share());
        let share = share.filter(|share| share.is_limited());
        if share.as_ref().is_some_and(|share| bytes > share.input_memory.limit_bytes()) {
            return Err(io::ErrorKind::OutOfMemory.into());
        }
        if let Some(window) = self.window.take() {
            let first = share.as_ref().map_or(window, |share| &share.input_window);
            self.place = enter(first, bytes, limits).await?;
            if share.is_some() && self.place.is_some() {
                self.timed_place = enter(window, bytes, limits).await?.map(keep_briefly);
            }
        }
        let budget = share.as_ref().map_or(MemoryBudget::process(), |share| &share.input_memory);
        let memory = self
            .reservation
            .get_or_insert_with(|| Arc::new(MemoryTracker::with_budget(budget, usize::MAX)).reserve());
        let bytes = bytes.max(memory.bytes());
        let charged = async {
            while memory.resize(bytes).is_err() {
                tokio::time::sleep(CHARGE_RETRY_INTERVAL).await;
            }
            Ok(())
        };
        limits.run(limits.read_timeout, charged).await
    }
}

#[cfg(test)]
mod tests {
    use std::sync::LazyLock;

    use futures::FutureExt;

    use super::*;

    #[tokio::test]
    async fn large_commands_queue_unless_they_hold_locks_or_have_waited_too_long() {
        static SMALL_WINDOW: LazyLock<InputWindow> = LazyLock::new(|| InputWindow::new(2 << 20));
        let command = || InputMemory { window: Some(&*SMALL_WINDOW), ..InputMemory::default() };
        let timeout = Duration::from_secs(600);
        let limits =
            WaitLimits { read_timeout: timeout, write_timeout: timeout, ended: CancellationToken::new() };
        let mut first = command();
        let mut second = command();
        let mut third = command();
        first.charge(8 << 20, &limits).await.unwrap();
        second.charge(1 << 20, &limits).await.unwrap();
        let mut waiting = Box::pin(third.charge(1 << 20, &limits));
        assert!(waiting.as_mut().now_or_never().is_none());

        command().charge(1000, &limits).await.unwrap();
        InputMemory::default().charge(1 << 20, &limits).await.unwrap();
        let impatient = WaitLimits { read_timeout: Duration::from_millis(1), ..limits.clone() };
        command().charge(1 << 20, &impatient).await.unwrap();

        drop(first);
        waiting.await.unwrap();
    }
}
