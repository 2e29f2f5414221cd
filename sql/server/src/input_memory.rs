//! The memory of large packets. A client whose packet has no room is not read from, so TCP holds it back.
//!
//! A statement needs many times the size of its text, and is parsed before it can be admitted. Large commands therefore also
//! pass a *window*, in order, which limits the total size of those in progress. A command that has waited for the window for
//! `net_read_timeout` continues without it, so slow commands cannot shut the others out.

use std::io;
use std::sync::{Arc, LazyLock};
use std::time::Duration;

use rutile_base::{Reservation, memory};
use tokio::sync::{OwnedSemaphorePermit, Semaphore};

use super::login::LOGIN_PAYLOAD_BYTES_MAX;
use super::packet::{PacketError, WaitLimits};

/// Larger payloads are charged to the memory budget. Only a client that has logged in may send one.
const UNCHARGED_BYTES_MAX: usize = LOGIN_PAYLOAD_BYTES_MAX;
/// Interval at which a payload asks again for the memory that it was refused.
const CHARGE_RETRY_INTERVAL: Duration = Duration::from_millis(50);

/// A limit on the total size of the large commands in progress.
struct Window {
    /// One permit for each KiB.
    permits: Arc<Semaphore>,
    size_kib: usize,
}

impl Window {
    fn new(size_bytes: usize) -> Window {
        let size_kib = size_bytes >> 10;
        Window { permits: Arc::new(Semaphore::new(size_kib)), size_kib }
    }

    /// Waits for room. One command takes at most half of the window.
    async fn enter(&self, bytes: usize) -> io::Result<OwnedSemaphorePermit> {
        let kib = (bytes >> 10).min(self.size_kib / 2);
        Arc::clone(&self.permits).acquire_many_owned(kib as u32).await.map_err(io::Error::other)
    }
}

/// A statement is charged up to 66 times the size of its text, so a full window takes at most about half of the budget.
static WINDOW: LazyLock<Window> = LazyLock::new(|| Window::new(memory::limit_bytes() / 256));

/// The memory of one command's packets.
#[derive(Default)]
pub(super) struct InputMemory {
    /// The window that the command has yet to pass if it is large.
    window: Option<&'static Window>,
    place: Option<OwnedSemaphorePermit>,
    reservation: Option<Reservation>,
}

impl InputMemory {
    /// Starts a command. That of a session which holds locks must not queue.
    pub(super) fn new(may_queue: bool) -> InputMemory {
        InputMemory { window: may_queue.then(|| &*WINDOW), ..InputMemory::default() }
    }

    /// Notes that the command's own payload has been read. A file that follows is sent while the statement holds locks.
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
            io::ErrorKind::TimedOut => PacketError::OutOfMemory,
            _ => PacketError::Io(error),
        })
    }

    async fn charge_large(&mut self, bytes: usize, limits: &WaitLimits) -> io::Result<()> {
        if let Some(window) = self.window.take() {
            match limits.run(limits.read_timeout, window.enter(bytes)).await {
                Ok(place) => drop(self.place.replace(place)),
                Err(error) if error.kind() == io::ErrorKind::TimedOut => {}
                Err(error) => return Err(error),
            }
        }
        let memory = self.reservation.get_or_insert_with(Reservation::in_process);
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
    use futures::FutureExt;
    use tokio_util::sync::CancellationToken;

    use super::*;

    #[tokio::test]
    async fn large_commands_queue_unless_they_hold_locks_or_have_waited_too_long() {
        static SMALL_WINDOW: LazyLock<Window> = LazyLock::new(|| Window::new(2 << 20));
        let command = || InputMemory { window: Some(&*SMALL_WINDOW), ..InputMemory::default() };
        let timeout = Duration::from_secs(600);
        let limits =
            WaitLimits { read_timeout: timeout, write_timeout: timeout, ended: CancellationToken::new() };
        let (mut first, mut second, mut third) = (command(), command(), command());
        first.charge(8 << 20, &limits).await.unwrap();
        second.charge(1 << 20, &limits).await.unwrap();
        let mut waiting = Box::pin(third.charge(1 << 20, &limits));
        assert!(waiting.as_mut().now_or_never().is_none());

        command().charge(1000, &limits).await.unwrap();
        InputMemory::new(false).charge(1 << 20, &limits).await.unwrap();
        let impatient = WaitLimits { read_timeout: Duration::from_millis(1), ..limits.clone() };
        command().charge(1 << 20, &impatient).await.unwrap();

        drop(first);
        waiting.await.unwrap();
    }
}
