//! Structured logging to stderr.

use tracing_subscriber::EnvFilter;
use tracing_subscriber::fmt::format::FmtSpan;

use crate::error::{Error, Result};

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
        .with_writer(std::io::stderr)
        .with_ansi(false)
        .with_span_events(FmtSpan::NONE)
        .try_init();
    // A subscriber that is already installed belongs to a test, so keep it.
    drop(result);
    Ok(())
}
