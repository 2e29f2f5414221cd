//! `rutile recover`.

use rutile_kv::server::node;

use crate::cli::RecoverArgs;
use crate::error::{Error, Result};

/// The store first: it may refuse, and knows its id.
pub async fn run(args: &RecoverArgs) -> Result<()> {
    for (dir, mark, what) in
        [(&args.kv_dir, "db", "store"), (&args.pd_dir, "member.toml", "placement driver")]
    {
        let Some(dir) = dir else { continue };
        if !dir.join(mark).exists() {
            return Err(Error::Ctl(format!("{} is not the data directory of a {what}", dir.display())));
        }
        if std::fs::File::open(dir.join("LOCK")).is_ok_and(|lock| lock.try_lock().is_err()) {
            return Err(Error::Ctl(format!("the {what} on {} runs: stop it first", dir.display())));
        }
    }
    let mut survivors = args.survivors.clone();
    if let Some(dir) = &args.kv_dir {
        let config = rutile_kv::Config { data_dir: dir.clone(), ..rutile_kv::Config::default() };
        let done = node::recover(&config, &survivors).await.map_err(|error| Error::Kv(error.to_string()))?;
        say!(
            "Store {} goes on alone with {} regions. Add stores on empty directories.",
            done.store_id,
            done.regions
        );
        say!("The last writes may be missing, also parts of transactions: run ADMIN CHECK TABLE.");
        survivors.push(done.store_id);
    }
    if let Some(dir) = &args.pd_dir {
        rutile_pd::recover(dir, &survivors)?;
        say!("This placement driver goes on alone. Add the others on empty directories with --replace.");
    }
    say!("Start this machine's processes as before, and never those that were lost.");
    Ok(())
}
