//! The audit log: logins, administrative changes and refused attempts at them. Each event is one line of
//! JSON.
//!
//! No client can push events out of the log:
//!
//! - An event has a bounded size.
//! - The events that any client can cause have a token bucket for each account. Beyond it, they are only
//!   counted.
//! - A full file is renamed, and never replaced or deleted.

use std::borrow::Cow;
use std::collections::BTreeMap;
use std::io::Write;
use std::os::unix::fs::OpenOptionsExt;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::Duration;

use parking_lot::Mutex;
use serde_json::{Value, json};

/// Size at which the file is renamed and a new one is begun.
const FILE_BYTES_MAX: u64 = 256 << 20;
/// User names are truncated because unauthenticated clients choose them.
const USER_BYTES_MAX: usize = 128;
/// Maximum length of the statement of an administrative change.
const CHANGE_BYTES_MAX: usize = 8 << 10;
/// Maximum length of the statement of any other event.
pub const STATEMENT_BYTES_MAX: usize = 1 << 10;
/// Number of events of one series that can be written in a row.
const BURST_EVENTS_MAX: u32 = 100;
/// Time between two calls of [`AuditLog::tick`].
pub const TICK_INTERVAL: Duration = Duration::from_secs(5);
/// Number of further events of one series that each tick admits.
const EVENTS_PER_TICK: u32 = 5;

/// An audited action or attempt.
pub struct Event<'a> {
    pub event: &'static str,
    pub user: &'a str,
    pub host: &'a str,
    /// The MySQL error number, or 0 on success.
    pub error: u16,
    /// The statement, without its secrets.
    pub statement: Option<&'a str>,
    /// Whether the action is an administrative change. One that succeeds is always written.
    pub is_change: bool,
}

/// The events that share a rate limit.
#[derive(PartialEq, Eq, PartialOrd, Ord)]
struct Series {
    /// The user and host of the account. `None` stands for all clients that match no account.
    account: Option<(String, String)>,
    event: &'static str,
    has_failed: bool,
}

/// The token bucket of a series.
#[derive(Default)]
struct Bucket {
    /// The tokens that have been taken and not yet refilled.
    taken: u32,
    /// The events since the last tick that were not written.
    suppressed: u64,
}

/// Writes audit events to a file, which may be rotated externally at any time, or else to the server log.
pub struct AuditLog {
    file: Option<Arc<Mutex<PathBuf>>>,
    buckets: Mutex<BTreeMap<Series, Bucket>>,
}

impl AuditLog {
    pub fn new(file: Option<PathBuf>) -> AuditLog {
        AuditLog { file: file.map(|file| Arc::new(Mutex::new(file))), buckets: Mutex::default() }
    }

    /// Records an event of a client that matches the account with this user and host. The caller awaits the
    /// result before it answers the client. The event is recorded even if the future is dropped.
    pub fn add(
        &self,
        event: &Event<'_>,
        account: Option<(String, String)>,
    ) -> impl Future<Output = ()> + Send + use<> {
        let has_failed = event.error != 0;
        let is_change = event.is_change && !has_failed;
        let mut lines = Vec::new();
        if is_change || self.take_token(Series { account, event: event.event, has_failed }) {
            let user = &event.user[..event.user.floor_char_boundary(USER_BYTES_MAX)];
            let mut line =
                json!({ "event": event.event, "user": user, "host": event.host, "error": event.error });
            if let Some(statement) = event.statement {
                let bytes_max = if is_change { CHANGE_BYTES_MAX } else { STATEMENT_BYTES_MAX };
                line["statement"] = shortened(statement, bytes_max).into();
            }
            lines.push(line);
        }
        self.write(lines)
    }

    /// Returns whether an event of the series may be written, and counts it otherwise.
    fn take_token(&self, series: Series) -> bool {
        let mut buckets = self.buckets.lock();
        let bucket = buckets.entry(series).or_default();
        if bucket.taken == BURST_EVENTS_MAX {
            bucket.suppressed += 1;
            return false;
        }
        bucket.taken += 1;
        true
    }

    /// Writes the numbers of the suppressed events, and refills the buckets.
    pub async fn tick(&self) {
        let mut lines = Vec::new();
        self.buckets.lock().retain(|series, bucket| {
            let count = std::mem::take(&mut bucket.suppressed);
            if count > 0 {
                let (user, host) = series.account.clone().unzip();
                lines.push(json!({
                    "event": "suppressed",
                    "user": user,
                    "host": host,
                    "kind": series.event,
                    "failed": series.has_failed,
                    "count": count,
                }));
            }
            bucket.taken = bucket.taken.saturating_sub(EVENTS_PER_TICK);
            bucket.taken > 0
        });
        self.write(lines).await;
    }

    /// Adds the time to the lines and writes them, on another thread so that a hung disk blocks no worker.
    fn write(&self, mut lines: Vec<Value>) -> impl Future<Output = ()> + Send + use<> {
        let now = chrono::DateTime::from_timestamp_micros(rutile_base::clock::now_us()).unwrap_or_default();
        for line in &mut lines {
            line["time"] = now.to_rfc3339().into();
            if self.file.is_none() {
                tracing::info!(target: "audit", "{line}");
            }
        }
        let file = self.file.clone().filter(|_| !lines.is_empty());
        let writing = file.map(|file| {
            tokio::task::spawn_blocking(move || {
                let path = file.lock();
                for line in lines {
                    if let Err(error) = append(&path, &format!("{line}\n")) {
                        tracing::error!(target: "audit", %error, "failed to write to audit-log-file: {line}");
                    }
                }
            })
        });
        async move {
            if let Some(writing) = writing {
                let _ = writing.await;
            }
        }
    }
}

/// Keeps at most `bytes_max` of a text, from its start and its end, and notes how much is left out between
/// them.
pub fn shortened(text: &str, bytes_max: usize) -> Cow<'_, str> {
    if text.len() <= bytes_max {
        return Cow::Borrowed(text);
    }
    let start = text.floor_char_boundary(bytes_max / 2);
    let end = text.ceil_char_boundary(text.len() - bytes_max / 2);
    Cow::Owned(format!("{}<{} bytes omitted>{}", &text[..start], end - start, &text[end..]))
}

fn append(path: &Path, line: &str) -> std::io::Result<()> {
    let mut file = std::fs::File::options().create(true).append(true).mode(0o600).open(path)?;
    file.write_all(line.as_bytes())?;
    if file.metadata()?.len() > FILE_BYTES_MAX {
        let mut number = 1u64;
        while path.with_added_extension(number.to_string()).try_exists()? {
            number += 1;
        }
        std::fs::rename(path, path.with_added_extension(number.to_string()))?;
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test]
    async fn stuck_file_does_not_block_the_caller() {
        let log = AuditLog::new(Some("/dev/null".into()));
        let event =
            Event { event: "login", user: "ada", host: "h", error: 0, statement: None, is_change: false };
        let written = {
            let _stuck = log.file.as_ref().unwrap().lock();
            log.add(&event, None)
        };
        written.await;
    }
}
