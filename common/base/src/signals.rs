//! Shutdown signal handling.
#![allow(unsafe_code)]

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

/// Listens for SIGINT (Ctrl-C), SIGTERM and SIGHUP. If the process was started to ignore SIGHUP, as by
/// `nohup`, it still does.
pub struct StopSignals {
    interrupt: tokio::signal::unix::Signal,
    terminate: tokio::signal::unix::Signal,
    hang_up: Option<tokio::signal::unix::Signal>,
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
            hang_up: (!is_ignored(SignalKind::hangup())).then(|| on(SignalKind::hangup())).transpose()?,
        })
    }

    /// Waits for the next signal. Only SIGTERM, which service managers send, asks for a drain.
    pub async fn wait(&mut self) -> StopMode {
        let (name, mode) = tokio::select! {
            _ = self.interrupt.recv() => ("SIGINT", StopMode::Quick),
            _ = self.terminate.recv() => ("SIGTERM", StopMode::Drain),
            Some(()) = async { self.hang_up.as_mut()?.recv().await } => ("SIGHUP", StopMode::Quick),
        };
        tracing::info!("stopping: received {name}");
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

fn is_ignored(kind: SignalKind) -> bool {
    // SAFETY: A `sigaction` of zeros is valid. Without a new action, the call only writes the current one
    // into it.
    unsafe {
        let mut current: libc::sigaction = std::mem::zeroed();
        libc::sigaction(kind.as_raw_value(), std::ptr::null(), &raw mut current) == 0
            && current.sa_sigaction == libc::SIG_IGN
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn ignored_signal_is_recognized() {
        // Rust's runtime ignores SIGPIPE, and handles SIGSEGV to report stack overflows.
        assert!(is_ignored(SignalKind::pipe()));
        assert!(!is_ignored(SignalKind::from_raw(libc::SIGSEGV)));
    }
}
