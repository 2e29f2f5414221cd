//! Runs long scans off the async threads, and tells the CPU scheduler which requests are long work.

use std::sync::Arc;
use std::time::Duration;

use rutile_base::{background, cpu};
use rutile_kv_engine::in_unit_tests;
use rutile_proto::kvrpcpb::{CommandPri, Context};

use crate::error::{Error, Result};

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
    if in_unit_tests!() && rutile_kv_raftstore::sim_hooks::is_simulating() {
        tokio::time::sleep(std::time::Duration::from_millis(1)).await;
        return Ok(work());
    }
    let result = match priority {
        CommandPri::Low => background::run(work).await,
        _ => tokio::task::spawn_blocking(work).await.map_err(Into::into),
    };
    result.map_err(|e| Error::InvalidRequest(format!("scan stopped: {e}")))
}

/// Like [`run_blocking`], for the work of a request. The work of a long statement first waits a limited time
/// for a turn.
///
/// # Errors
///
/// Fails as [`run_blocking`] does.
pub(crate) async fn run_for<T: Send + 'static>(
    ctx: &Context,
    work: impl FnOnce() -> T + Send + 'static,
) -> Result<T> {
    // A background thread takes its own turns.
    let group = long_group(ctx).filter(|_| ctx.priority() != CommandPri::Low);
    let turn = match &group {
        Some(group) => cpu::turn(group).await,
        None => None,
    };
    let measured = move || {
        let (result, used) = cpu::measure(work);
        if let Some(group) = &group {
            cpu::charge(group, used);
        }
        drop(turn);
        (result, used)
    };
    let (result, used) = run_blocking(ctx.priority(), measured).await?;
    // The statement is the current task if it runs in this process.
    cpu::with_current(|task| task.add_store_time(used));
    Ok(result)
}

/// Returns the group of a request that is long work: background work, or part of a long statement.
pub fn long_group(ctx: &Context) -> Option<Arc<cpu::Group>> {
    if ctx.priority() == CommandPri::Low {
        return Some(cpu::background_group());
    }
    let control = ctx.resource_control_context.as_ref().filter(|control| control.is_long)?;
    Some(cpu::group(&control.resource_group_name, control.weight))
}

/// Reports CPU time that was used for a request with this [`long_group`].
pub fn account(group: Option<&Arc<cpu::Group>>, used: Duration) {
    match group {
        Some(group) => cpu::charge(group, used),
        None => cpu::record_short(used),
    }
}
