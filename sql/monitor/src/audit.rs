//! The audit log: log-ins, refused ones too, and statements about accounts, privileges and backups. A line of JSON each, without secrets.

use std::io::Write;
use std::os::unix::fs::OpenOptionsExt;
use std::path::{Path, PathBuf};

use parking_lot::Mutex;
use serde::Serialize;

/// A longer file gets the ending `.1`, in place of the one before.
const FILE_BYTES_MAX: u64 = 256 << 20;
/// Strangers choose the names that they try.
const USER_BYTES_MAX: usize = 128;

/// What somebody has done, or tried.
#[derive(Serialize)]
pub struct Event<'a> {
    pub event: &'static str,
    pub user: &'a str,
    pub host: &'a str,
    /// MySQL's number; 0 is none.
    pub error: u16,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub statement: Option<&'a str>,
}

/// In a file, which may be moved away at any time, or in the server's log.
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
            Some(Err(error)) => tracing::error!(target: "audit", %error, "not in audit_log_file: {line}"),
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
