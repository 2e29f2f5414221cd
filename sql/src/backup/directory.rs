//! Confines local backup locations to the server's backup directory.

use std::path::{Component, Path, PathBuf};

/// Returns whether `file` is within `directory` once symbolic links and `..` are resolved. Neither has to exist.
pub async fn contains(directory: &Path, file: &Path) -> bool {
    match (resolve(directory).await, resolve(file).await) {
        (Some(directory), Some(file)) => file.starts_with(directory),
        _ => false,
    }
}

/// Returns the canonical form of a path whose last components may not exist yet. Returns `None` if the path
/// leads through a broken link, or has `..` after a missing directory.
async fn resolve(path: &Path) -> Option<PathBuf> {
    let path = std::path::absolute(path).ok()?;
    for ancestor in path.ancestors() {
        if tokio::fs::symlink_metadata(ancestor).await.is_ok() {
            let resolved = tokio::fs::canonicalize(ancestor).await.ok()?;
            let missing = path.strip_prefix(ancestor).ok()?;
            let has_parent_dir = missing.components().any(|component| component == Component::ParentDir);
            return (!has_parent_dir).then(|| resolved.join(missing));
        }
    }
    None
}
