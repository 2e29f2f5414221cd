//! Shutdown signal handling.

use tokio::signal::unix::{SignalKind, signal};

/// A signal handler cannot be installed.
#[derive(Debug, thiserror::Error)]
#[error("cannot install a signal handler: {0}")]
pub struct SignalError(std::io::Error);

/// The treatment of clients when a SQL server stops.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum StopMode {
    /// Clients get time to finish their transactions and to move to other servers.
    Drain,
    /// Only running statements may finish.
    Quick,
}

/// Listens for SIGINT (Ctrl-C), SIGTERM and SIGHUP.
pub struct StopSignals {
    interrupt: tokio::signal::unix::Signal,
    terminate: tokio::signal::unix::Signal,
    hang_up: tokio::signal::unix::Signal,
}

impl StopSignals {
    /// Installs the handlers.
    ///
    /// # Errors
    ///
    /// Fails if a handler cannot be installed.
    pub fn install() -> Result<Self, SignalError> {
        let on = |kind| signal(kind).map_err(SignalError);
        Ok(StopSignals {
            interrupt: on(SignalKind::interrupt())?,
            terminate: on(SignalKind::terminate())?,
            hang_up: on(SignalKind::hangup())?,
        })
    }

    /// Waits for the next signal. Only SIGTERM, which service managers send, asks for a drain.
    pub async fn wait(&mut self) -> StopMode {
        let mode = tokio::select! {
            _ = self.interrupt.recv() => StopMode::Quick,
            _ = self.terminate.recv() => StopMode::Drain,
            _ = self.hang_up.recv() => StopMode::Quick,
        };
        crate::supervisor::note_stop_signal();
        mode
    }

    /// Runs a graceful shutdown. A second signal exits the process immediately.
    pub async fn stop(mut self, stop: impl Future<Output = ()>) {
        tokio::select! {
            () = stop => {}
            _ = self.wait() => {
                crate::exit::with_error("exiting immediately; recovery runs at the next start");
            }
        }
    }
}
