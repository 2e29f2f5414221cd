//! Structured logging to stderr, through a [queue](rutile_base::stderr) that never blocks the caller.

use std::backtrace::{Backtrace, BacktraceStatus};
use std::panic::PanicHookInfo;
use std::time::Duration;

use rutile_base::stderr::{self, QueuedStderr};
use tracing_subscriber::EnvFilter;
use tracing_subscriber::fmt::format::FmtSpan;

use crate::error::{Error, Result};

/// Maximum time that a panicking thread waits for its message to be written.
const PANIC_FLUSH_TIMEOUT: Duration = Duration::from_secs(1);

/// Initializes logging. `level` is a level or a filter such as `info,rutile_kv=debug`. `RUTILE_LOG` overrides
/// it.
///
/// # Errors
///
/// Fails with `Config` if the filter is invalid.
pub fn init(level: &str) -> Result<()> {
    let text = std::env::var("RUTILE_LOG").unwrap_or_else(|_| level.to_string());
    // With a plain level, silence raft-engine's messages about what it repairs or retries on its own.
    let text = if text.contains([',', '=']) { text } else { format!("{text},raft_engine=error") };
    let filter = EnvFilter::try_new(&text)
        .map_err(|e| Error::Config(format!("log level \"{text}\" is not valid: {e}")))?;
    let result = tracing_subscriber::fmt()
        .with_env_filter(filter)
        .with_writer(|| QueuedStderr)
        .with_ansi(false)
        .with_span_events(FmtSpan::NONE)
        .try_init();
    // A subscriber that is already installed belongs to a test, so keep it.
    if result.is_ok() {
        stderr::start();
        std::panic::set_hook(Box::new(log_panic));
    }
    Ok(())
}

/// Logs a panic. The standard hook would block on a hung log, and so keep the panic from reaching the supervisor.
fn log_panic(info: &PanicHookInfo<'_>) {
    let (thread, backtrace) = (std::thread::current(), Backtrace::capture());
    let mut text = format!("thread '{}' {info}\n", thread.name().unwrap_or("<unnamed>"));
    if backtrace.status() == BacktraceStatus::Captured {
        text += &backtrace.to_string();
    }
    stderr::write(text.as_bytes());
    // The panic may abort the process.
    stderr::flush(PANIC_FLUSH_TIMEOUT);
}
