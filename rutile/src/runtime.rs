//! The async runtimes of a process.

use tokio::runtime::{Builder, Handle, Runtime};

use crate::error::{Error, Result};
use crate::liveness;

/// Builds a multi-threaded runtime whose workers have this name.
///
/// # Errors
///
/// Fails with `System` if its threads cannot be started.
pub fn build(thread_name: &str) -> Result<Runtime> {
    let runtime = Builder::new_multi_thread()
        .thread_name(thread_name)
        .thread_stack_size(rutile_base::checkpoint::THREAD_STACK_BYTES)
        .enable_all()
        .build()
        .map_err(|error| Error::System(format!("cannot start threads: {error}")))?;
    liveness::spawn_waker_thread(runtime.handle().clone());
    Ok(runtime)
}

/// Builds a further runtime, which runs until the process exits.
///
/// # Errors
///
/// Fails like [`build`].
pub fn spawn_background(thread_name: &str) -> Result<Handle> {
    Ok(Box::leak(Box::new(build(thread_name)?)).handle().clone())
}
