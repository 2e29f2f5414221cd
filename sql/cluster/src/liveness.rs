//! The server's liveness lease.
//!
//! Row locks name the lease, and a commit checks them itself. Named locks and metadata locks name the server
//! instead, and last as long as its entry in the registry. Other servers delete that entry only when the
//! lease has ended and their timestamps have passed the last timestamp at which the server may commit. A
//! server that finds its entry deleted starts a new *generation*, in which the sessions that held such locks
//! commit nothing.

use std::path::Path;

use rutile_base::supervisor;
use rutile_client::Client;
use rutile_error::{Error, Result};
use rutile_proto::ids::LeaseId;
use tokio_util::sync::CancellationToken;

/// Takes the client's liveness lease, if the cluster has such leases, and renews it on a thread until `stop`.
///
/// The lease's id is saved in `file`, and the lease that the file named before ends at once. The caller must
/// therefore hold the lock on the file's directory, which proves that the previous process is dead. Returns
/// that earlier lease.
///
/// # Errors
///
/// Fails if the lease cannot be taken or the thread cannot start.
pub async fn start(client: &Client, file: Option<&Path>, stop: CancellationToken) -> Result<Option<LeaseId>> {
    let predecessor = file.and_then(|file| std::fs::read_to_string(file).ok()?.parse::<LeaseId>().ok());
    let Some(lease) = client.take_lease(predecessor).await? else { return Ok(None) };
    if let Some(file) = file
        && let Err(error) = std::fs::write(file, lease.id().to_string())
    {
        tracing::warn!(%error, file = %file.display(), "cannot save the id of the liveness lease");
    }
    spawn_thread("rutile-liveness", async move {
        stop.run_until_cancelled(lease.keep_alive()).await;
    })?;
    Ok(predecessor)
}

/// Runs `work` on a thread of its own, where statements cannot delay it.
///
/// # Errors
///
/// Fails if the thread or its runtime cannot be created.
pub fn spawn_thread(name: &'static str, work: impl Future<Output = ()> + Send + 'static) -> Result<()> {
    let failed = |error: std::io::Error| Error::internal(format!("cannot start a thread: {error}"));
    let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build().map_err(failed)?;
    std::thread::Builder::new()
        .name(name.to_owned())
        .spawn(move || runtime.block_on(supervisor::task(name, work)))
        .map_err(failed)?;
    Ok(())
}
