//! `rutile recover`: unsafe recovery after a majority of PD members or replicas is permanently lost.

use rutile_kv::server::node;

use crate::cli::RecoverArgs;
use crate::error::{Error, Result};
use crate::playground::store_dir;

/// Runs the recovery. The store goes first, because it may reject the request and it supplies the store id
/// that PD needs.
///
/// # Errors
///
/// Fails if a directory is not a data directory, its process is still running, or recovery fails.
pub async fn run(args: &RecoverArgs) -> Result<()> {
    let kv_dir = args.kv_dir.clone().or(args.data_dir.as_ref().map(|dir| store_dir(dir, 1)));
    let pd_dir = args.pd_dir.clone().or(args.data_dir.as_ref().map(|dir| dir.join("pd")));
    for (dir, marker, component) in [(&kv_dir, "db", "store"), (&pd_dir, "member.toml", "placement driver")] {
        let Some(dir) = dir else { continue };
        if !dir.join(marker).exists() {
            return Err(Error::Ctl(format!("{} is not the data directory of a {component}", dir.display())));
        }
        if std::fs::File::open(dir.join("LOCK")).is_ok_and(|lock| lock.try_lock().is_err()) {
            return Err(Error::Ctl(format!(
                "the {component} on {} is running: stop it first",
                dir.display()
            )));
        }
    }
    let mut survivors = args.survivors.clone();
    if let Some(dir) = &kv_dir {
        let config = rutile_kv::Config { data_dir: dir.clone(), ..rutile_kv::Config::default() };
        let summary =
            node::recover(&config, &survivors).await.map_err(|error| Error::Kv(error.to_string()))?;
        say!(
            "Store {} recovered with {} regions. Add new stores with empty data directories.",
            summary.store_id,
            summary.regions
        );
        say!("Recent writes may be lost, including parts of transactions: run ADMIN CHECK TABLE.");
        survivors.push(summary.store_id);
    }
    if let Some(dir) = &pd_dir {
        rutile_pd::recover(dir, &survivors)?;
        let others = if args.data_dir.is_some() { "nodes with" } else { "the others with --replace and" };
        say!("This placement driver is now the only member. Add {others} empty data directories.");
    }
    say!("Restart this machine's processes. Never restart the lost ones.");
    Ok(())
}
