//! The audit log: successful and failed logins, and statements on accounts, privileges and backups. Each
//! event is one line of JSON with secrets redacted.

use std::io::Write;
use std::os::unix::fs::OpenOptionsExt;
use std::path::{Path, PathBuf};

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
pub struct AuditLog(Option<Mutex<PathBuf>>);

impl AuditLog {
    pub fn new(file: Option<PathBuf>) -> AuditLog {
        AuditLog(file.map(Mutex::new))
    }

    pub fn add(&self, event: Event<'_>) {
        let user = &event.user[..event.user.floor_char_boundary(USER_BYTES_MAX)];
        let mut line = serde_json::json!(Event { user, ..event });
        line["time"] = chrono::Utc::now().to_rfc3339().into();
        match self.0.as_ref().map(|file| append(&file.lock(), &format!("{line}\n"))) {
            Some(Ok(())) => {}
            Some(Err(error)) => {
                tracing::error!(target: "audit", %error, "failed to write to audit-log-file: {line}")
            }
            None => tracing::info!(target: "audit", "{line}"),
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
