//! The audit log: successful and failed logins, and statements on accounts, privileges and backups. Each
//! event is one line of JSON with secrets redacted.

use std::io::Write;
use std::os::unix::fs::OpenOptionsExt;
use std::path::{Path, PathBuf};
use std::sync::Arc;

use parking_lot::Mutex;
use serde::Serialize;

/// Size at which the file is rotated to the suffix `.1`, replacing the previous one.
const FILE_BYTES_MAX: u64 = 256 << 20;
/// User names are truncated because unauthenticated clients choose them.
const USER_BYTES_MAX: usize = 128;

/// An audited action or attempt.
#[derive(Serialize)]
pub struct Event<'a> {
    pub event: &'static str,
    pub user: &'a str,
    pub host: &'a str,
    /// The MySQL error number, or 0 on success.
    pub error: u16,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub statement: Option<&'a str>,
}

/// Writes audit events to a file, which may be rotated externally at any time, or else to the server log.
pub struct AuditLog(Option<Arc<Mutex<PathBuf>>>);

impl AuditLog {
    pub fn new(file: Option<PathBuf>) -> AuditLog {
        AuditLog(file.map(|file| Arc::new(Mutex::new(file))))
    }

    /// Records an event, on another thread so that a hung disk blocks no worker. The caller awaits the result before it
    /// answers the client. The event is recorded even if the future is dropped.
    pub fn add(&self, event: Event<'_>) -> impl Future<Output = ()> + Send + use<> {
        let user = &event.user[..event.user.floor_char_boundary(USER_BYTES_MAX)];
        let mut line = serde_json::json!(Event { user, ..event });
        let now = chrono::DateTime::from_timestamp_micros(rutile_net::now_us()).unwrap_or_default();
        line["time"] = now.to_rfc3339().into();
        let writing = match self.0.clone() {
            Some(file) => Some(tokio::task::spawn_blocking(move || {
                let appended = append(&file.lock(), &format!("{line}\n"));
                if let Err(error) = appended {
                    tracing::error!(target: "audit", %error, "failed to write to audit-log-file: {line}");
                }
            })),
            None => {
                tracing::info!(target: "audit", "{line}");
                None
            }
        };
        async move {
            if let Some(writing) = writing {
                let _ = writing.await;
            }
        }
    }
}

fn append(path: &Path, line: &str) -> std::io::Result<()> {
    let mut file = std::fs::File::options().create(true).append(true).mode(0o600).open(path)?;
    file.write_all(line.as_bytes())?;
    if file.metadata()?.len() > FILE_BYTES_MAX {
        std::fs::rename(path, path.with_added_extension("1"))?;
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test]
    async fn stuck_file_does_not_block_the_caller() {
        let log = AuditLog::new(Some("/dev/null".into()));
        let written = {
            let _stuck = log.0.as_ref().unwrap().lock();
            log.add(Event { event: "login", user: "ada", host: "h", error: 0, statement: None })
        };
        written.await;
    }
}
