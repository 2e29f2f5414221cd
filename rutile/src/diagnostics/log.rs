//! A bounded copy of the recent log, without user data.
//!
//! Errors quote keys, values and statements, so the copy keeps only those parts of an event that cannot come
//! from a user: numbers, the fields in [`SHOWN_FIELDS`], and text that is compiled into the executable.
//!
//! A formatter passes the literal parts of a format string to its writer as slices of the executable's
//! read-only data. Text that was received, read or computed at run time cannot have such an address. So the
//! error `Duplicate entry 'alice' for key 'name'` is kept as `Duplicate entry '…' for key '…'`, and an error
//! that has been turned into a `String` as `…`.

use std::collections::VecDeque;
use std::fmt::{self, Write};
use std::ops::Range;
use std::panic::PanicHookInfo;
use std::sync::LazyLock;

use parking_lot::Mutex;
use tracing::field::{Field, Visit};
use tracing::{Event, Subscriber};
use tracing_subscriber::layer::{Context, Layer};

use super::WITHHELD;

const LOG_BYTES_MAX: usize = 1 << 20;
/// Constant words below this length are withheld too. An encoder may take each byte's form from a constant
/// table, such as `%41` for `A`.
const CONSTANT_BYTES_MIN: usize = 4;
/// The fields whose whole text is kept. They must hold only ids, timestamps, releases and servers' addresses.
const SHOWN_FIELDS: &[&str] = &[
    "address",
    "learners",
    "peer_id",
    "peers",
    "region_id",
    "release",
    "safe_point",
    "start_ts",
    "store",
    "store_id",
    "voters",
];

static LOG: Mutex<Lines> = Mutex::new(Lines { lines: VecDeque::new(), bytes: 0 });
/// The addresses of the executable's constants. If they are unknown, all text is withheld.
static CONSTANTS: LazyLock<Range<usize>> = LazyLock::new(|| find_constants().unwrap_or_default());

/// Returns the read-only mapping that contains a string literal.
fn find_constants() -> Option<Range<usize>> {
    let literal = WITHHELD.as_ptr().addr();
    let maps = std::fs::read("/proc/self/maps").ok()?;
    String::from_utf8_lossy(&maps).lines().find_map(|line| {
        let (range, permissions) = line.split_once(' ')?;
        let (start, end) = range.split_once('-')?;
        let range = usize::from_str_radix(start, 16).ok()?..usize::from_str_radix(end, 16).ok()?;
        (range.contains(&literal) && permissions.starts_with("r-")).then_some(range)
    })
}

/// Appends constant text to a line, and [`WITHHELD`] in place of all other text.
struct ConstantsOnly<'a>(&'a mut String);

impl Write for ConstantsOnly<'_> {
    fn write_str(&mut self, text: &str) -> fmt::Result {
        let may_be_encoded = text.len() < CONSTANT_BYTES_MIN && text.contains(char::is_alphanumeric);
        if CONSTANTS.contains(&text.as_ptr().addr()) && !may_be_encoded {
            self.0.push_str(text);
        } else if !text.is_empty() && !self.0.ends_with(WITHHELD) {
            self.0.push_str(WITHHELD);
        }
        Ok(())
    }
}

/// Appends the fields of an event to a line.
struct Fields<'a>(&'a mut String);

impl Fields<'_> {
    fn add(&mut self, field: &Field, value: fmt::Arguments<'_>, is_number: bool) {
        self.0.push(' ');
        if field.name() != "message" {
            self.0.push_str(field.name());
            self.0.push('=');
        }
        // A value that fails to format leaves the rest of the line intact.
        let _ = if is_number || SHOWN_FIELDS.contains(&field.name()) {
            self.0.write_fmt(value)
        } else {
            ConstantsOnly(self.0).write_fmt(value)
        };
    }
}

impl Visit for Fields<'_> {
    fn record_i64(&mut self, field: &Field, value: i64) {
        self.add(field, format_args!("{value}"), true);
    }

    fn record_u64(&mut self, field: &Field, value: u64) {
        self.add(field, format_args!("{value}"), true);
    }

    fn record_u128(&mut self, field: &Field, value: u128) {
        self.add(field, format_args!("{value}"), true);
    }

    fn record_f64(&mut self, field: &Field, value: f64) {
        self.add(field, format_args!("{value}"), true);
    }

    fn record_str(&mut self, field: &Field, value: &str) {
        self.add(field, format_args!("{value}"), false);
    }

    fn record_debug(&mut self, field: &Field, value: &dyn fmt::Debug) {
        self.add(field, format_args!("{value:?}"), false);
    }
}

/// The most recent lines, up to [`LOG_BYTES_MAX`].
#[derive(Default)]
struct Lines {
    lines: VecDeque<String>,
    bytes: usize,
}

impl Lines {
    fn push(&mut self, line: String) {
        self.bytes += line.len();
        self.lines.push_back(line);
        while self.bytes > LOG_BYTES_MAX
            && let Some(oldest) = self.lines.pop_front()
        {
            self.bytes -= oldest.len();
        }
    }
}

/// Adds a line, with the time of the system clock as in the full log.
fn record(text: &str) {
    let now = chrono::DateTime::from_timestamp_micros(rutile_base::clock::system_us()).unwrap_or_default();
    let line = format!("{} {}", now.format("%Y-%m-%dT%H:%M:%S%.6fZ"), text.replace(char::is_control, " "));
    LOG.lock().push(line);
}

/// The layer that copies events to the recent log.
pub(crate) struct RecentLog;

impl<S: Subscriber> Layer<S> for RecentLog {
    fn on_event(&self, event: &Event<'_>, _: Context<'_, S>) {
        let metadata = event.metadata();
        // Nothing would be left of an audit event, and they could displace all others.
        if metadata.target() == "audit" && *metadata.level() == tracing::Level::INFO {
            return;
        }
        let source = metadata.file().unwrap_or(metadata.target());
        let mut text = format!("{} {source}:{}:", metadata.level(), metadata.line().unwrap_or_default());
        event.record(&mut Fields(&mut text));
        record(&text);
    }
}

/// Adds the location of a panic to the recent log, and its message if that is constant.
pub(crate) fn record_panic(info: &PanicHookInfo<'_>) {
    let location = info.location().map(ToString::to_string).unwrap_or_default();
    let mut text = format!("ERROR {location}: panicked: ");
    let _ = ConstantsOnly(&mut text).write_str(info.payload_as_str().unwrap_or_default());
    record(&text);
}

/// Returns the recent log, oldest line first.
pub(super) fn lines() -> Vec<String> {
    LOG.lock().lines.iter().cloned().collect()
}

#[cfg(test)]
mod tests {
    use tracing_subscriber::layer::SubscriberExt;

    use super::*;

    #[derive(Debug, thiserror::Error)]
    #[error("Duplicate entry '{0}' for key {1}, {2}")]
    struct Duplicate(String, u64, &'static str);

    #[test]
    fn text_from_run_time_is_withheld() {
        let secret = String::from("alice");
        let error = Duplicate(secret.clone(), 4711, "%41");
        tracing::subscriber::with_default(tracing_subscriber::registry().with(RecentLog), || {
            let user = secret.as_str();
            tracing::warn!(%error, user, key = ?secret.as_bytes(), job = 7, store_id = %3, "cannot log {secret} now");
        });
        let line = lines().into_iter().find(|line| line.contains("cannot log")).unwrap();
        let expected = ": cannot log … now error=Duplicate entry '…' for key …, … user=… \
                        key=[…, …, …, …, …] job=7 store_id=3";
        assert!(line.contains(" WARN rutile/src/diagnostics/log.rs:") && line.ends_with(expected), "{line}");
    }

    #[test]
    fn oldest_lines_are_dropped() {
        let mut log = Lines::default();
        for letter in ["a", "b", "c"] {
            log.push(letter.repeat(LOG_BYTES_MAX / 2));
        }
        assert_eq!(log.lines.iter().map(|line| &line[..1]).collect::<String>(), "bc");
    }
}
