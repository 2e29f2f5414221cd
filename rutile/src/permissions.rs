//! File permissions: data, logs, keys and local backups are private to the server's user.
//!
//! New files get that from the umask. The permissions of existing data are the operator's choice, so they are
//! only reported. Access by the group is not reported, because backup agents and the `fsGroup` of Kubernetes
//! rely on it.

use std::fs::{self, Permissions};
use std::os::unix::fs::PermissionsExt;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::Duration;

use nix::sys::stat::{Mode, umask};
use parking_lot::Mutex;
use rutile_health::{Finding, Severity, checks};

/// The permission bits of the users who are neither the owner nor in the group.
const OTHERS: u32 = 0o007;
const CHECK_INTERVAL: Duration = Duration::from_secs(1);

/// Makes all files and directories that this process creates private to its user.
pub fn create_files_privately() {
    umask(Mode::S_IRWXG | Mode::S_IRWXO);
}

/// Closes a data directory that was prepared for the server and is still empty. If that fails, [`watch`]
/// reports it.
pub(crate) fn close_if_empty(dir: &Path) {
    let is_empty = fs::read_dir(dir).is_ok_and(|mut entries| entries.next().is_none());
    if is_empty && open_mode(dir).is_some() {
        let _ = fs::set_permissions(dir, Permissions::from_mode(0o700));
    }
}

/// Returns the permissions of a file or directory if they admit every user. A device, such as `/dev/null`,
/// holds no data.
fn open_mode(path: &Path) -> Option<u32> {
    let metadata = fs::metadata(path).ok().filter(|metadata| metadata.is_dir() || metadata.is_file())?;
    let mode = metadata.permissions().mode() & 0o777;
    (mode & OTHERS != 0).then_some(mode)
}

fn check(path: &Path) -> Option<Finding> {
    let mode = open_mode(path)?;
    let path = std::path::absolute(path).ok()?;
    let message = format!("{} is open to other users of the machine (mode {mode:o})", path.display());
    Some(checks::FILE_PERMISSIONS.finding(Severity::Warning, message))
}

/// Reports each of `paths` that is open to other users, until the process ends. The checks have a thread of
/// their own, because a source of findings must not wait for a disk.
pub(crate) fn watch(paths: Vec<PathBuf>) {
    let latest: Arc<Mutex<Vec<Finding>>> = Arc::default();
    let reported = Arc::clone(&latest);
    let spawned = std::thread::Builder::new().name("permissions".to_owned()).spawn(move || {
        let _registration =
            rutile_health::register(move |findings| findings.extend_from_slice(&reported.lock()));
        loop {
            let findings = paths.iter().filter_map(|path| check(path)).collect();
            *latest.lock() = findings;
            std::thread::sleep(CHECK_INTERVAL);
        }
    });
    if let Err(error) = spawned {
        tracing::warn!(%error, "cannot check the permissions of files");
    }
}
