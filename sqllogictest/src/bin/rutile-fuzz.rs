//! `rutile-fuzz [FILE…]`: runs random statements, and variants of those in the `.slt` files (default: all),
//! against its own playground. Compares results with the MySQL server in `MYSQL_PEER=host:port` if that is
//! set.
//!
//! | Variable | Meaning | Default |
//! |---|---|---|
//! | `FUZZ_SEED` | Seed of the first round | The current time |
//! | `FUZZ_SECONDS`, `FUZZ_ROUNDS` | No round starts after this time or number of rounds | 60, unlimited |
//! | `FUZZ_SCALE` | Maximum length of scaled lists and depth of scaled nesting; wide values grow with it | 20000 |
//! | `FUZZ_LATENCY_MS` | Limit for KILL, and for the response to another connection | 1000 |
//! | `FUZZ_CASES` | Directory for the scripts that reproduce the findings | `fuzz-cases` |

use std::path::PathBuf;
use std::process::ExitCode;
use std::time::{Duration, Instant, SystemTime, UNIX_EPOCH};

use anyhow::{Context, Result};
use rutile_slt::fuzz::{Corpus, FuzzTarget, Limits, compare, compare_fast_paths, fuzz_mutations, partition};
use rutile_slt::{address_from_env, cases_dir, files, number_from_env};
use rutile_tests::process::Playground;

#[tokio::main(flavor = "current_thread")]
async fn main() -> Result<ExitCode> {
    let clock = SystemTime::now().duration_since(UNIX_EPOCH)?.as_secs();
    let first = number_from_env("FUZZ_SEED", clock)?;
    let seconds = number_from_env("FUZZ_SECONDS", 60)?;
    let output_dir =
        std::env::var_os("FUZZ_CASES").map_or_else(|| PathBuf::from("fuzz-cases"), PathBuf::from);
    let save = |name: String, script: &str| -> Result<PathBuf> {
        std::fs::create_dir_all(&output_dir)?;
        let file = output_dir.join(name);
        std::fs::write(&file, script)?;
        Ok(file)
    };
    let mut paths: Vec<PathBuf> = std::env::args_os().skip(1).map(PathBuf::from).collect();
    if paths.is_empty() {
        paths = files(&cases_dir())?;
    }
    let corpus = Corpus::load(&paths)?;
    let mut limits = Limits::default();
    limits.scale = number_from_env("FUZZ_SCALE", limits.scale as u64)? as usize;
    limits.latency =
        Duration::from_millis(number_from_env("FUZZ_LATENCY_MS", limits.latency.as_millis() as u64)?);
    let mut playground = Playground::start()?;
    let subject = |playground: &Playground| FuzzTarget::new("127.0.0.1", playground.ports.sql);
    let peer = address_from_env("MYSQL_PEER")?.map(|(host, port)| FuzzTarget::new(&host, port));
    if peer.is_none() {
        println!("no MYSQL_PEER=host:port: the server is compared with itself only");
    }
    let start = Instant::now();
    let mut rounds = 0;
    let mut statements = 0;
    let mut findings = 0;
    for seed in first..first.saturating_add(number_from_env("FUZZ_ROUNDS", u64::MAX)?) {
        if start.elapsed() > Duration::from_secs(seconds) {
            break;
        }
        rounds += 1;
        if let Some(mismatch) = partition(&subject(&playground), seed).await? {
            findings += 1;
            println!("{mismatch}\n");
        }
        let difference =
            compare_fast_paths(&playground, seed).await.with_context(|| format!("seed {seed}"))?;
        let report = fuzz_mutations(&mut playground, &corpus, limits, seed).await;
        let report = report.with_context(|| format!("seed {seed}"))?;
        statements += report.statements;
        for (number, finding) in difference.iter().chain(&report.findings).enumerate() {
            findings += 1;
            let file = save(format!("seed_{seed}_{number}.sql"), &finding.script())?;
            println!("{}: {finding}\n", file.display());
        }
        let Some(peer) = &peer else { continue };
        if let Some(case) = compare(&subject(&playground), peer, seed).await? {
            findings += 1;
            println!("{}:\n{case}", save(format!("seed_{seed}.slt"), &case)?.display());
        }
    }
    println!(
        "{rounds} rounds from seed {first}, {statements} statements in mutation rounds, {findings} findings"
    );
    Ok(ExitCode::from(u8::from(findings > 0)))
}
