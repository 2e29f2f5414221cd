//! The key of a member's data directory, and the conversion of an unencrypted directory.

use std::path::Path;

use rutile_encryption::{DataKey, DirectoryState, MasterKey};

use crate::config::Config;
use crate::error::{Error, Result};
use crate::members::Members;
use crate::replicated::conversion;

/// Returns the key of the locked data directory. A new directory gets one if there is a master key.
pub(super) fn open_key(config: &Config) -> Result<Option<DataKey>> {
    let dir = &config.data_dir;
    let master = config.master_key.as_ref();
    // A recovery leaves a directory without a member, but with the files that it has set aside.
    let has_data = master.is_some() && (Members::is_claimed(dir) || !conversion::list_files(dir)?.is_empty());
    Ok(rutile_encryption::open_directory(dir, master, has_data)?)
}

/// Checks that a directory without a key file has no sealed files in use.
///
/// # Errors
///
/// Fails if the key file is missing. Other damage is left to the member, which can have itself replaced.
pub fn check_key_file(dir: &Path) -> Result<()> {
    if DirectoryState::of(dir)? == DirectoryState::Plain
        && let Err(error @ Error::Encryption(_)) = conversion::check_plain(dir)
    {
        return Err(error);
    }
    Ok(())
}

/// Encrypts the data directory of a stopped member, which it locks meanwhile. After a crash, the member
/// refuses to start until this is called again. An encrypted directory stays as it is.
///
/// # Errors
///
/// Fails if the directory is in use, has another master key or a damaged log, or cannot be written.
pub fn encrypt_directory(dir: &Path, master: &MasterKey) -> Result<()> {
    let _lock = super::lock_dir(&Config { data_dir: dir.to_owned(), ..Config::default() })?;
    // A damaged member must still be able to start and have itself replaced.
    if DirectoryState::of(dir)? == DirectoryState::Plain {
        conversion::check_plain(dir)?;
    }
    if let Some(key) = rutile_encryption::begin_conversion(dir, master)? {
        conversion::seal_files(dir, &key)?;
        rutile_encryption::finish_conversion(dir)?;
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeMap;
    use std::fs;
    use std::path::PathBuf;

    use rutile_encryption::{KEY_FILE, KeySource};

    use super::*;
    use crate::Server;
    use crate::replicated::command::SystemBatch;

    const MARKER: &[u8] = b"the-marker";

    fn new_master() -> MasterKey {
        MasterKey::load(KeySource::Command(format!("echo {}", rutile_encryption::generate_key()))).unwrap()
    }

    async fn start(dir: &Path, master: Option<&MasterKey>) -> Result<Server> {
        Server::start(Config { data_dir: dir.to_owned(), master_key: master.cloned(), ..Config::default() })
            .await
    }

    /// Writes the marker to the snapshot and to the log. Returns whether the member had it before.
    async fn write_marker(dir: &Path, master: Option<&MasterKey>) -> bool {
        let server = start(dir, master).await.unwrap();
        let store = server.service().store.clone();
        let had_marker = store.system_get(b"a").is_some() && store.system_get(b"b").is_some();
        store.write_system(SystemBatch::default().put(&b"a"[..], MARKER.to_vec())).await.unwrap();
        store.rewrite_files().await.unwrap();
        store.write_system(SystemBatch::default().put(&b"b"[..], MARKER.to_vec())).await.unwrap();
        server.shutdown().await;
        had_marker
    }

    fn contents(dir: &Path) -> BTreeMap<PathBuf, Vec<u8>> {
        let files = conversion::list_files(dir).unwrap();
        files.into_iter().map(|path| (path.clone(), fs::read(path).unwrap())).collect()
    }

    fn count_marked(dir: &Path) -> usize {
        contents(dir).values().filter(|bytes| bytes.windows(MARKER.len()).any(|part| part == MARKER)).count()
    }

    async fn expect_key_error(dir: &Path, master: Option<&MasterKey>) {
        let before = contents(dir);
        assert!(matches!(start(dir, master).await, Err(Error::Encryption(_))));
        assert!(contents(dir) == before);
    }

    #[tokio::test(flavor = "multi_thread", worker_threads = 2)]
    async fn interrupted_conversion_resumes_and_leaves_no_plaintext() {
        let temporary = tempfile::tempdir().unwrap();
        let master = new_master();
        let dir = temporary.path();
        write_marker(dir, None).await;
        expect_key_error(dir, Some(&master)).await;
        let plain = contents(dir);

        // The crash leaves one file sealed, one not, and a temporary file.
        let key = rutile_encryption::begin_conversion(dir, &master).unwrap().unwrap();
        conversion::seal_files(dir, &key).unwrap();
        let (path, bytes) = plain.last_key_value().unwrap();
        fs::write(path, bytes).unwrap();
        fs::write(path.with_extension("tmp"), bytes).unwrap();
        fs::create_dir(dir.join("raft-retired-1")).unwrap();
        fs::write(dir.join("raft-retired-1/snapshot-0000000000000001"), bytes).unwrap();
        fs::write(dir.join("raft-retired-1/log-0000000000000001"), MARKER).unwrap();
        assert_eq!(count_marked(dir), 4);
        expect_key_error(dir, Some(&master)).await;
        expect_key_error(dir, None).await;

        encrypt_directory(dir, &master).unwrap();
        encrypt_directory(dir, &master).unwrap();
        assert_eq!((contents(dir).len(), count_marked(dir)), (3, 0));
        assert!(write_marker(dir, Some(&master)).await);
        assert_eq!(count_marked(dir), 0);
    }

    #[tokio::test(flavor = "multi_thread", worker_threads = 2)]
    async fn key_that_does_not_fit_is_not_taken_for_damage() {
        let temporary = tempfile::tempdir().unwrap();
        let master = new_master();
        let dir = temporary.path().join("pd");
        let other = temporary.path().join("other");
        write_marker(&dir, Some(&master)).await;
        expect_key_error(&dir, None).await;
        expect_key_error(&dir, Some(&new_master())).await;

        encrypt_directory(&other, &master).unwrap();
        fs::copy(other.join(KEY_FILE), dir.join(KEY_FILE)).unwrap();
        expect_key_error(&dir, Some(&master)).await;
        fs::remove_file(dir.join(KEY_FILE)).unwrap();
        expect_key_error(&dir, None).await;
        assert!(matches!(encrypt_directory(&dir, &master), Err(Error::Encryption(_))));
    }
}
