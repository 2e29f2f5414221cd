//! The timeouts of a connection, and its cancellation by KILL.

use std::io;
use std::time::Duration;

use tokio_util::sync::CancellationToken;

/// The limits on each wait for the socket.
#[derive(Debug, Clone)]
pub struct WaitLimits {
    /// `net_read_timeout`
    pub read_timeout: Duration,
    /// `net_write_timeout`
    pub write_timeout: Duration,
    /// Cancelled when the connection is killed.
    pub ended: CancellationToken,
}

impl WaitLimits {
    /// Completes an operation. An operation that need not wait succeeds even on a killed connection, and
    /// starts no timer.
    pub(super) async fn run<T>(
        &self,
        timeout: Duration,
        operation: impl Future<Output = io::Result<T>>,
    ) -> io::Result<T> {
        let expired = async {
            match self.ended.run_until_cancelled(tokio::time::sleep(timeout)).await {
                Some(()) => io::ErrorKind::TimedOut,
                None => io::ErrorKind::ConnectionAborted,
            }
        };
        tokio::select! {
            biased;
            result = operation => result,
            kind = expired => Err(kind.into()),
        }
    }
}
