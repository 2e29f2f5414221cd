//! The window that large commands pass, in order, before they are read.

use std::io;
use std::sync::{Arc, LazyLock};

use rutile_base::memory;
use tokio::sync::{OwnedSemaphorePermit, Semaphore};

/// A limit on the total size of the large commands in progress.
pub struct InputWindow {
    /// One permit for each KiB.
    permits: Arc<Semaphore>,
    command_kib_max: usize,
}

impl InputWindow {
    /// Creates a window of which one command takes at most half.
    pub fn new(size_bytes: usize) -> InputWindow {
        let size_kib = size_bytes >> 10;
        InputWindow { permits: Arc::new(Semaphore::new(size_kib)), command_kib_max: size_kib / 2 }
    }

    /// Returns the window of the process. It is small, because the syntax tree and the plan of a statement
    /// can take many times the size of its text.
    pub fn of_process() -> &'static InputWindow {
        static WINDOW: LazyLock<InputWindow> =
            LazyLock::new(|| InputWindow::new(memory::limit_bytes() / 256));
        &WINDOW
    }

    /// Creates the window that an account's commands pass before the server's window (`self`), so that
    /// together they take at most half of the server's window.
    pub(super) fn for_account(&self) -> InputWindow {
        InputWindow {
            permits: Arc::new(Semaphore::new(self.command_kib_max)),
            command_kib_max: self.command_kib_max,
        }
    }

    /// Waits for room for a command of this size.
    ///
    /// # Errors
    ///
    /// Fails if the semaphore has been closed, which is a bug.
    pub async fn enter(&self, bytes: usize) -> io::Result<OwnedSemaphorePermit> {
        let kib = (bytes >> 10).min(self.command_kib_max);
        Arc::clone(&self.permits).acquire_many_owned(kib as u32).await.map_err(io::Error::other)
    }
}
