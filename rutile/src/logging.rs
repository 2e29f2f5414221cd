//! Structured logging to stderr, through a [queue](rutile_base::stderr) that never blocks the caller.
//!
//! A process with a master key [redacts](rutile_base::redact) every event and panic here.

use std::backtrace::{Backtrace, BacktraceStatus};
use std::fmt;
use std::panic::PanicHookInfo;
use std::time::Duration;

use rutile_base::redact::{self, UserData};
use rutile_base::stderr::{self, QueuedStderr};
use tracing::field::{Field, Visit};
use tracing_subscriber::EnvFilter;
use tracing_subscriber::field::RecordFields;
use tracing_subscriber::filter::LevelFilter;
use tracing_subscriber::fmt::format::{DefaultFields, FmtSpan, FormatFields, Writer};
use tracing_subscriber::layer::SubscriberExt;
use tracing_subscriber::util::SubscriberInitExt;

use crate::diagnostics;
use crate::error::{Error, Result};

/// Maximum time that a panicking thread waits for its message to be written.
const PANIC_FLUSH_TIMEOUT: Duration = Duration::from_secs(1);

/// Initializes logging. `level` is a level or a filter such as `info,rutile_pd=debug`. `RUTILE_LOG` overrides
/// it.
///
/// # Errors
///
/// Fails with `Config` if the filter is invalid.
pub fn init(level: &str) -> Result<()> {
    let text = std::env::var("RUTILE_LOG").unwrap_or_else(|_| level.to_string());
    let filter = EnvFilter::try_new(directives(&text))
        .map_err(|e| Error::Config(format!("log level \"{text}\" is not valid: {e}")))?;
    let result = tracing_subscriber::fmt()
        .fmt_fields(Fields)
        .with_env_filter(filter)
        .with_writer(|| QueuedStderr)
        .with_ansi(false)
        .with_span_events(FmtSpan::NONE)
        .finish()
        .with(diagnostics::RecentLog)
        .try_init();
    // A subscriber that is already installed belongs to a test, so keep it.
    if result.is_ok() {
        stderr::start();
        std::panic::set_hook(Box::new(log_panic));
    }
    Ok(())
}

/// Returns the filter that a level stands for, and any other filter as it is.
///
/// A level leaves out raft-engine's messages about what it repairs or retries on its own. It also leaves out the
/// libraries' debug messages, which describe every network frame and would displace Rutile's own.
fn directives(level: &str) -> String {
    match level.parse::<LevelFilter>() {
        Ok(level) => format!("{},rutile={level},raft_engine=error", level.min(LevelFilter::INFO)),
        Err(_) => level.to_owned(),
    }
}

/// Formats the fields of events and spans.
struct Fields;

impl<'w> FormatFields<'w> for Fields {
    fn format_fields<R: RecordFields>(&self, mut writer: Writer<'w>, fields: R) -> fmt::Result {
        if !rutile_base::encryption::is_enabled() {
            return DefaultFields::new().format_fields(writer, fields);
        }
        let mut texts = FieldTexts::default();
        fields.record(&mut texts);
        writer.write_str(&texts.redacted())
    }
}

/// The names and values of fields.
#[derive(Default)]
struct FieldTexts(Vec<(&'static str, String)>);

impl Visit for FieldTexts {
    fn record_str(&mut self, field: &Field, value: &str) {
        self.0.push((field.name(), value.to_owned()));
    }

    fn record_debug(&mut self, field: &Field, value: &dyn fmt::Debug) {
        self.0.push((field.name(), format!("{value:?}")));
    }
}

impl FieldTexts {
    /// Rutile's own messages keep their quotes, because their values are in fields. The messages of libraries
    /// that use the `log` crate do not.
    fn redacted(&self) -> String {
        let is_metadata = |name: &str| name.starts_with("log.");
        let is_from_library = self.0.iter().any(|(name, _)| is_metadata(name));
        let fields = self.0.iter().filter(|(name, _)| !is_metadata(name)).map(|(name, value)| match *name {
            "message" if is_from_library => redact::without_values(value),
            "message" => redact::without_keys(value),
            _ => format!("{name}={}", redact::without_values(value)),
        });
        fields.collect::<Vec<_>>().join(" ").replace(char::is_control, " ")
    }
}

/// Logs a panic. The standard hook would block on a hung log, and so keep the panic from reaching the
/// supervisor.
fn log_panic(info: &PanicHookInfo<'_>) {
    let thread = std::thread::current();
    let backtrace = Backtrace::capture();
    let name = thread.name().unwrap_or("<unnamed>");
    // Only a formatted message can hold values.
    let mut text = match (info.location(), info.payload().downcast_ref::<String>()) {
        (Some(location), Some(message)) => {
            format!("thread '{name}' panicked at {location}:\n{}\n", UserData(message))
        }
        _ => format!("thread '{name}' {info}\n"),
    };
    if backtrace.status() == BacktraceStatus::Captured {
        text += &backtrace.to_string();
    }
    stderr::write(text.as_bytes());
    diagnostics::record_panic(info);
    // The panic may abort the process.
    stderr::flush(PANIC_FLUSH_TIMEOUT);
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn verbose_levels_apply_only_to_rutile() {
        // Whether the debug messages of Rutile and of a library, and the library's warnings, are logged.
        let enabled = |level: &str| {
            let subscriber = tracing_subscriber::registry().with(EnvFilter::new(directives(level)));
            tracing::subscriber::with_default(subscriber, || {
                [
                    tracing::enabled!(target: "rutile_pd::server", tracing::Level::DEBUG),
                    tracing::enabled!(target: "h2::codec", tracing::Level::DEBUG),
                    tracing::enabled!(target: "h2::codec", tracing::Level::WARN),
                ]
            })
        };
        assert_eq!(enabled("error"), [false, false, false]);
        assert_eq!(enabled("info"), [false, false, true]);
        assert_eq!(enabled("debug"), [true, false, true]);
        assert_eq!(enabled("trace"), [true, false, true]);
        assert_eq!(enabled("info,h2=debug"), [false, true, true]);
    }

    #[test]
    fn fields_and_messages_of_libraries_are_redacted() {
        let redacted = |fields: &[(&'static str, &str)]| {
            FieldTexts(fields.iter().map(|(name, value)| (*name, value.to_string())).collect()).redacted()
        };
        let own = [("message", "run `it`"), ("job", "7"), ("error", "Duplicate entry 'a' for key 'k'")];
        assert_eq!(redacted(&own), "run `it` job=7 error=Duplicate entry <redacted>");
        assert_eq!(redacted(&[("message", "got \"a\""), ("log.line", "1")]), "got <redacted>");
    }
}
