//! The stamp of a data directory: a file that names the release which its cluster has enabled.
//!
//! An older release reads it before any other file, so that it changes nothing, and cannot take a new format
//! for damage and repair it. A directory without a stamp is still refused by the cluster. Release 0.5 needs
//! none, and writes none.

use std::fs::File;
use std::io::Write;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::Duration;

use rutile_kv_engine::Engine;
use rutile_net::http;
use rutile_pd::PdService;
use rutile_pd::members::Members;
use rutile_proto::release::Release;
use tokio::task::JoinHandle;

use crate::error::{Error, Result};

const STAMP_FILE: &str = "RELEASE";
const POLL_INTERVAL: Duration = Duration::from_secs(1);
/// The first release that reads the journal of the engine's lock buffer.
const HAS_LOCK_BUFFER: Release = Release(0, 6, 0);

fn read_stamp(dir: &Path) -> Release {
    let text = std::fs::read_to_string(dir.join(STAMP_FILE)).unwrap_or_default();
    Release::parse(text.trim()).unwrap_or(Release::OLDEST_COMPATIBLE)
}

fn write_stamp(dir: &Path, release: Release) -> std::io::Result<()> {
    let temporary = dir.join(STAMP_FILE).with_extension("tmp");
    let mut file = File::create(&temporary)?;
    writeln!(file, "{release}")?;
    file.sync_all()?;
    std::fs::rename(temporary, dir.join(STAMP_FILE))?;
    File::open(dir)?.sync_all()
}

/// Checks that this release can read a data directory. It changes nothing.
///
/// # Errors
///
/// Fails if the directory has the stamp of a later release, or a PD member of a release before 0.5.0.
pub fn check_directory(dir: &Path) -> Result<()> {
    // A separate member has the directory to itself. The member of a node or a playground has a subdirectory.
    if Members::is_from_old_release(dir) || Members::is_from_old_release(&dir.join("pd")) {
        return Err(Error::Config(format!(
            "data directory {} comes from a release before 0.5.0, whose data is not supported; dump it with Rutile \
             0.5.0, and load the dump into a new cluster",
            dir.display()
        )));
    }
    let checked = Release::current().check_reads(read_stamp(dir));
    checked.map_err(|refusal| Error::Config(format!("data directory {}: {refusal}", dir.display())))
}

/// Keeps the stamp at the release that `fetch` returns, until that is this binary's.
async fn keep_stamped<F>(dir: PathBuf, fetch: impl Fn() -> F)
where
    F: Future<Output = Option<Release>>,
{
    let mut stamped = read_stamp(&dir);
    while stamped < Release::current().series() {
        if let Some(enabled) = fetch().await.filter(|enabled| *enabled > stamped) {
            let dir = dir.clone();
            match tokio::task::spawn_blocking(move || write_stamp(&dir, enabled)).await {
                Ok(Ok(())) => stamped = enabled,
                Ok(Err(error)) => tracing::warn!(%error, "cannot write the release to the data directory"),
                Err(_) => return,
            }
        }
        tokio::time::sleep(POLL_INTERVAL).await;
    }
}

/// Stamps, in the background, the directory of a process that has a PD member.
pub(crate) fn follow_member(dir: &Path, pd: &Arc<PdService>) {
    let pd = Arc::downgrade(pd);
    let fetch = move || std::future::ready(pd.upgrade().and_then(|pd| pd.release()));
    tokio::spawn(keep_stamped(dir.to_owned(), fetch));
}

/// Stamps, in the background, the directory of a separate store.
pub(crate) fn follow_endpoints(dir: &Path, endpoints: Vec<String>) {
    tokio::spawn(keep_stamped(dir.to_owned(), move || ask_pd(endpoints.clone())));
}

/// Lets a store's engine use the formats that release 0.5 lacks, as soon as the stamp of `dir` allows them.
pub(crate) fn enable_formats_when_stamped(dir: &Path, engine: &Engine) -> JoinHandle<()> {
    let dir = dir.to_owned();
    let engine = engine.downgrade();
    tokio::spawn(async move {
        while read_stamp(&dir) < HAS_LOCK_BUFFER {
            tokio::time::sleep(POLL_INTERVAL).await;
        }
        if let Some(engine) = engine.upgrade() {
            engine.enable_lock_buffer();
        }
    })
}

async fn ask_pd(endpoints: Vec<String>) -> Option<Release> {
    for endpoint in endpoints {
        if let Ok(cluster) = http::call(&endpoint, "GET", "/pd/api/v1/cluster", None).await {
            return Release::parse(cluster["release"].as_str()?);
        }
    }
    None
}

/// Waits until a running member finds that a later release has been enabled, which can happen just as it
/// starts.
pub(crate) async fn outdated(pd: Arc<PdService>) -> Error {
    loop {
        if let Err(error) = pd.check_own_release() {
            return error.into();
        }
        tokio::time::sleep(POLL_INTERVAL).await;
    }
}

#[cfg(test)]
mod tests {
    use rutile_kv_engine::Cf;
    use rutile_kv_engine::config::EngineConfig;

    use super::*;

    /// Sets and removes a lock. Returns whether release 0.5 would have found it in the files meanwhile.
    fn writes_locks_in_the_old_format(engine: &Engine) -> bool {
        let mut batch = engine.batch();
        batch.put(Cf::Lock, b"zkey", b"lock");
        engine.write(batch).unwrap();
        engine.flush().unwrap();
        let is_found = engine.get_flushed(Cf::Lock, b"zkey").unwrap().is_some();
        let mut batch = engine.batch();
        batch.delete(Cf::Lock, b"zkey");
        engine.write(batch).unwrap();
        is_found
    }

    #[tokio::test]
    async fn lock_buffer_waits_for_the_stamp() {
        let dir = tempfile::tempdir().unwrap();
        let engine = Engine::open(&dir.path().join("db"), &EngineConfig::default()).unwrap();
        let task = enable_formats_when_stamped(dir.path(), &engine);
        tokio::task::yield_now().await;
        assert!(writes_locks_in_the_old_format(&engine));

        write_stamp(dir.path(), HAS_LOCK_BUFFER).unwrap();
        task.await.unwrap();
        assert!(!writes_locks_in_the_old_format(&engine));
    }
}
