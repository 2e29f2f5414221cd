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

use rutile_net::http;
use rutile_pd::PdService;
use rutile_pd::members::Members;
use rutile_proto::release::Release;

use crate::error::{Error, Result};

const STAMP_FILE: &str = "RELEASE";
const POLL_INTERVAL: Duration = Duration::from_secs(1);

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
