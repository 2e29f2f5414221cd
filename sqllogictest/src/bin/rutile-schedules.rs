//! Concurrent differential testing against the MySQL server in `MYSQL_PEER=host:port` (root, no password).
//!
//! - `rutile-schedules fuzz` compares Rutile with MySQL on generated schedules.
//! - `rutile-schedules update [FILE…]` records MySQL's outcomes in case files (default: all).
//! - `rutile-schedules check [FILE…]` replays case files on Rutile. It needs no MySQL.
//!
//! | Variable | Meaning | Default |
//! |---|---|---|
//! | `SCHEDULES` | Number of generated schedules | 1000 |
//! | `SCHEDULE_MIX` | `rows` or `metadata`: the locks that the schedules are about | `rows` for even seeds |
//! | `FUZZ_SEED` | Seed of the first schedule | The current time |
//! | `FUZZ_SECONDS`, `FUZZ_FINDINGS` | No schedule starts after this time or number of findings | Unlimited, 10 |
//! | `FUZZ_CASES` | Directory for the shrunk findings | `fuzz-cases` |
//! | `FUZZ_SHRINK` | `0` saves findings as they are | 1 |
//! | `RUTILE_SERVER` | `host:port` of each node of a running cluster, separated by commas | Three new nodes |

use std::path::{Path, PathBuf};
use std::process::ExitCode;
use std::time::{Instant, SystemTime, UNIX_EPOCH};

use anyhow::{Context, Result, bail};
use rutile_slt::schedules::{
    Case, Checker, Engine, Mix, Recorder, Server, Tally, Verdict, case_files, replay,
};
use rutile_slt::{address_from_env, number_from_env, parse_address};
use rutile_tests::deployment::BalancedCluster;

#[tokio::main(flavor = "current_thread")]
async fn main() -> Result<ExitCode> {
    let command = std::env::args().nth(1).unwrap_or_default();
    let named: Vec<PathBuf> = std::env::args_os().skip(2).map(PathBuf::from).collect();
    let files = || if named.is_empty() { case_files() } else { Ok(named.clone()) };
    let failures = match command.as_str() {
        "fuzz" => fuzz().await?,
        "check" => check(&files()?).await?,
        "update" => update(&files()?).await.map(|()| 0)?,
        _ => bail!("usage: rutile-schedules fuzz | check [FILE…] | update [FILE…]"),
    };
    Ok(ExitCode::from(u8::from(failures > 0)))
}

async fn connect_peer() -> Result<Recorder> {
    Recorder::connect(&address_from_env("MYSQL_PEER")?.context("set MYSQL_PEER=host:port")?).await
}

/// Connects to Rutile. The cluster, if one is started, must outlive the connections.
async fn connect_subject() -> Result<(Server, Option<BalancedCluster>)> {
    if let Ok(list) = std::env::var("RUTILE_SERVER") {
        let addresses =
            list.split(',').map(parse_address).collect::<Result<Vec<_>>>().context("RUTILE_SERVER")?;
        return Ok((Server::connect(&addresses, Engine::Rutile).await?, None));
    }
    let cluster = BalancedCluster::start("")?;
    Ok((Server::connect(&cluster.servers(), Engine::Rutile).await?, Some(cluster)))
}

/// Returns the number of findings.
async fn fuzz() -> Result<usize> {
    let first = number_from_env("FUZZ_SEED", SystemTime::now().duration_since(UNIX_EPOCH)?.as_secs())?;
    let schedules = number_from_env("SCHEDULES", 1000)?;
    let seconds = number_from_env("FUZZ_SECONDS", u64::MAX)?;
    let findings_max = number_from_env("FUZZ_FINDINGS", 10)?;
    let output_dir = PathBuf::from(std::env::var_os("FUZZ_CASES").unwrap_or_else(|| "fuzz-cases".into()));
    let mixes = match std::env::var("SCHEDULE_MIX").as_deref() {
        Err(_) => [Mix::Rows, Mix::Metadata],
        Ok("rows") => [Mix::Rows; 2],
        Ok("metadata") => [Mix::Metadata; 2],
        Ok(other) => bail!("SCHEDULE_MIX is {other}, not rows or metadata"),
    };
    let shrinks = number_from_env("FUZZ_SHRINK", 1)? != 0;
    let peer = connect_peer().await?;
    let (subject, cluster) = connect_subject().await?;
    let mut checker = Checker { subject, peer, tally: Tally::default(), shrinks };
    let start = Instant::now();
    let mut next = first;
    while next - first < schedules
        && start.elapsed().as_secs() < seconds
        && (checker.tally.findings as u64) < findings_max
    {
        let mix = mixes[usize::from(next % 2 == 1)];
        if let Some(case) = checker.check(mix, next).await.with_context(|| format!("seed {next}"))? {
            std::fs::create_dir_all(&output_dir)?;
            std::fs::write(output_dir.join(format!("schedule_{next}.txt")), case.to_string())?;
            println!("{case}");
        }
        next += 1;
    }
    println!("{} schedules from seed {first} in {:.0?}\n{}", next - first, start.elapsed(), checker.tally);
    checker.subject.drop_databases().await?;
    checker.peer.close().await?;
    cluster.as_ref().map(BalancedCluster::check).transpose()?;
    Ok(checker.tally.findings)
}

fn read_cases(file: &Path) -> Result<Vec<Case>> {
    Case::parse_all(&std::fs::read_to_string(file)?).with_context(|| file.display().to_string())
}

/// Returns the number of cases that differ.
async fn check(files: &[PathBuf]) -> Result<usize> {
    let (mut subject, _cluster) = connect_subject().await?;
    let mut passed = 0;
    let mut failed = 0;
    for file in files {
        for case in read_cases(file)? {
            let verdict = replay(&mut subject, &case).await.with_context(|| case.title.clone())?;
            if verdict == Verdict::OtherVictim {
                println!("cut short by another deadlock victim: {}", case.title);
            }
            if let Verdict::Differs { position, actual } = verdict {
                failed += 1;
                println!("FAIL {}\nexpected:\n{}actual:\n{actual}", case.title, case.steps[position]);
            } else {
                passed += 1;
            }
        }
    }
    println!("{passed} passed, {failed} failed");
    subject.drop_databases().await?;
    Ok(failed)
}

async fn update(files: &[PathBuf]) -> Result<()> {
    let mut peer = connect_peer().await?;
    for file in files {
        let mut texts = Vec::new();
        for mut case in read_cases(file)? {
            peer.update(&mut case).await.with_context(|| case.title.clone())?;
            texts.push(case.to_string());
        }
        std::fs::write(file, texts.join("\n"))?;
    }
    peer.close().await
}
