//! Confines the server files that statements name to a directory, such as `secure_file_priv` or `backup_dir`.

use std::path::{Component, Path, PathBuf};

/// Returns whether `file` is within `directory` once symbolic links and `..` are resolved. Neither has to
/// exist.
#[must_use]
pub fn contains(directory: &Path, file: &Path) -> bool {
    match (resolve(directory), resolve(file)) {
        (Some(directory), Some(file)) => file.starts_with(directory),
        _ => false,
    }
}

/// Returns the canonical form of a path whose last components may not exist yet. Returns `None` if the path
/// leads through a broken link, or has `..` after a missing directory.
fn resolve(path: &Path) -> Option<PathBuf> {
    let path = std::path::absolute(path).ok()?;
    for ancestor in path.ancestors() {
        if std::fs::symlink_metadata(ancestor).is_ok() {
            let resolved = std::fs::canonicalize(ancestor).ok()?;
            let missing = path.strip_prefix(ancestor).ok()?;
            let has_parent_dir = missing.components().any(|component| component == Component::ParentDir);
            return (!has_parent_dir).then(|| resolved.join(missing));
        }
    }
    None
}
