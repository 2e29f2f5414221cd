//! `rutile-fuzz`: runs random statements against its own playground, and compares the results with the MySQL
//! server in `MYSQL_PEER=host:port` if that is set.
//!
//! `FUZZ_SEED` defaults to the current time and `FUZZ_SECONDS` to 60. Differences are saved as cases in the
//! directory `FUZZ_CASES` (default `fuzz-cases`).

use std::path::PathBuf;
use std::time::{Duration, Instant, SystemTime, UNIX_EPOCH};

use anyhow::{Context, Result};
use rutile_slt::fuzz::{FuzzTarget, compare, fuzz_mutations, partition};
use rutile_tests::process::Playground;

fn setting(name: &str, default: u64) -> Result<u64> {
    match std::env::var(name) {
        Ok(value) => value.parse().with_context(|| format!("{name} is not a number")),
        Err(_) => Ok(default),
    }
}

#[tokio::main(flavor = "current_thread")]
async fn main() -> Result<()> {
    let clock = SystemTime::now().duration_since(UNIX_EPOCH)?.as_secs();
    let (first, seconds) = (setting("FUZZ_SEED", clock)?, setting("FUZZ_SECONDS", 60)?);
    let cases_dir = std::env::var_os("FUZZ_CASES").map_or_else(|| PathBuf::from("fuzz-cases"), PathBuf::from);
    let playground = Playground::start()?;
    let subject = FuzzTarget::new("127.0.0.1", playground.ports.sql);
    let peer = match std::env::var("MYSQL_PEER") {
        Ok(peer) => {
            let (host, port) = peer.rsplit_once(':').context("MYSQL_PEER is not host:port")?;
            Some(FuzzTarget::new(host, port.parse().context("MYSQL_PEER's port is not a number")?))
        }
        Err(_) => {
            println!("no MYSQL_PEER=host:port: the server is compared with itself only");
            None
        }
    };
    let start = Instant::now();
    let (mut rounds, mut differences) = (0, 0);
    for seed in first.. {
        if start.elapsed() > Duration::from_secs(seconds) {
            break;
        }
        rounds += 1;
        if let Some(mismatch) = partition(&subject, seed).await? {
            differences += 1;
            println!("{mismatch}\n");
        }
        for failed in fuzz_mutations(&subject, seed).await? {
            differences += 1;
            println!("seed {seed}: {failed}\n");
        }
        let Some(peer) = &peer else { continue };
        if let Some(case) = compare(&subject, peer, seed).await? {
            differences += 1;
            std::fs::create_dir_all(&cases_dir)?;
            let file = cases_dir.join(format!("seed_{seed}.slt"));
            std::fs::write(&file, &case)?;
            println!("{}:\n{case}", file.display());
        }
    }
    println!("{rounds} rounds from seed {first}, {differences} differences");
    std::process::exit(i32::from(differences > 0));
}
