//! Runs long scans off the async threads.

use rutile_base::background;
use rutile_proto::kvrpcpb::CommandPri;

use crate::txn::error::{Error, Result};

/// Runs `work` on another thread, in the background if its priority is low.
///
/// # Errors
///
/// Fails if `work` panics or the store is stopping.
pub(crate) async fn run_blocking<T: Send + 'static>(
    priority: CommandPri,
    work: impl FnOnce() -> T + Send + 'static,
) -> Result<T> {
    // The simulation has one thread. Other tasks run in the meantime there too.
    #[cfg(test)]
    if crate::raftstore::sim_hooks::is_simulating() {
        tokio::time::sleep(std::time::Duration::from_millis(1)).await;
        return Ok(work());
    }
    let result = match priority {
        CommandPri::Low => background::run(work).await,
        _ => tokio::task::spawn_blocking(work).await.map_err(Into::into),
    };
    result.map_err(|e| Error::InvalidRequest(format!("scan stopped: {e}")))
}
